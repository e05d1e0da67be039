//! Handlers for `/_ping`, `/version`, `/info` and `/events`.

use std::future::ready;
use std::io;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use futures::{StreamExt, TryStreamExt as _, stream};
use http::Method;
use serde_json::{Value, json};

use super::response::{json, json_stream, line};
use super::{Context, with_deadline};
use crate::agent::host;
use crate::api::types::{Cluster, Node, Peer};
use crate::api::{pair, time};
use crate::docker_api::error::{Error, Result};
use crate::docker_api::filters::Filters;
use crate::docker_api::models::{Fields, Writer};
use crate::docker_api::request::{ApiVersion, Call};
use crate::docker_api::state::{LocalNode, NodeState};
use crate::runtime::STALL_TIMEOUT;
use crate::services::model::restore::PAUSED;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const TWO_MANAGERS_WARNING: &str =
    "WARNING: a swarm with two managers loses its quorum when either fails; add a third manager";

pub(crate) fn ping(cx: &Context, call: &Call) -> Response {
    let headers = [
        ("cache-control", "no-cache, no-store, must-revalidate"),
        ("pragma", "no-cache"),
        ("swarm", cx.node.borrow().state.swarm_header()),
    ];
    let is_head = call.method == Method::HEAD;
    (headers, if is_head { "" } else { "OK" }).into_response()
}

pub(crate) fn version() -> Response {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let details = json!({
        "ApiVersion": ApiVersion::MAX.to_string(),
        "MinAPIVersion": ApiVersion::MIN.to_string(),
        "Os": "linux",
        "Arch": arch,
        "KernelVersion": kernel_version(),
        "GitCommit": "",
        "GoVersion": "",
    });

    let mut body = details.clone();
    body["Version"] = VERSION.into();
    body["Platform"] = json!({ "Name": "swarmd" });
    // Without a component named "Engine", the Docker CLI would add one of its own.
    body["Components"] = json!([{ "Name": "Engine", "Version": VERSION, "Details": details }]);
    json(&body)
}

fn kernel_version() -> String {
    rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned()
}

pub(crate) async fn info(cx: &Context) -> Result<Response> {
    let local = cx.node.borrow().clone();
    let read = async {
        let client = cx.client()?;
        tokio::try_join!(client.cluster(), client.managers_and_node_count())
    };
    // `/info` must also respond without a quorum.
    let cluster = with_deadline(STALL_TIMEOUT, read).await;
    Ok(json(&Info {
        host: host_info(),
        is_paused: local.reader.upgrade().is_some_and(|it| it.is_paused()),
        local,
        cluster,
    }))
}

fn host_info() -> Value {
    let host = host::describe();
    let platform = host.platform();
    let resources = host.resources();
    json!({
        "ID": host.hostname,
        "Name": host.hostname,
        "ServerVersion": VERSION,
        "SystemTime": time::rfc3339_nano(&time::now()),
        "KernelVersion": kernel_version(),
        "OperatingSystem": platform.os,
        "OSType": platform.os,
        "Architecture": platform.architecture,
        "NCPU": resources.nano_cpus / 1_000_000_000,
        "MemTotal": resources.memory_bytes,
        "IndexServerAddress": "https://index.docker.io/v1/",
        "Plugins": { "Volume": [], "Network": ["overlay"], "Authorization": null, "Log": [] },
        "RegistryConfig": {},
        "Runtimes": {},
        "Labels": [],
        "SecurityOptions": [],
        // Zero values for the container runtime's fields, which clients expect to be present.
        "Containers": 0, "ContainersRunning": 0, "ContainersPaused": 0, "ContainersStopped": 0,
        "Images": 0,
        "Driver": "", "DriverStatus": null, "LoggingDriver": "", "CgroupDriver": "",
        "DefaultRuntime": "", "DockerRootDir": "",
        "Debug": false, "ExperimentalBuild": false, "LiveRestoreEnabled": false,
        "ContainerdCommit": { "ID": "" }, "RuncCommit": { "ID": "" }, "InitCommit": { "ID": "" },
    })
}

/// The response of `/info`.
struct Info {
    host: Value,
    is_paused: bool,
    local: LocalNode,
    /// The cluster object, the managers and the number of nodes.
    cluster: Result<(Cluster, (Vec<Node>, usize))>,
}

impl Fields for Info {
    fn write_fields(&self, w: &mut Writer) {
        for (key, value) in self.host.as_object().into_iter().flatten() {
            w.always(key, value);
        }

        // If the cluster cannot be read, fall back to the managers that this node knows.
        let as_peer = |node: &Node| {
            Some(Peer {
                addr: node.manager_status.as_ref()?.addr.clone(),
                node_id: node.id.clone(),
            })
        };
        let managers = match &self.cluster {
            Ok((_, (managers, _))) => managers.iter().filter_map(as_peer).collect(),
            Err(_) => self.local.managers.clone(),
        };

        let pairing_error = self.local.pairing_error.iter();
        let warnings: Vec<String> = pairing_error
            .map(|error| format!("WARNING: cannot pair with the Docker Engine: {error}"))
            .chain(self.is_paused.then(|| format!("WARNING: {PAUSED}")))
            .chain(self.local.stale_mounts.iter().map(|name| {
                let command = pair::stale_mount_command(name);
                format!("WARNING: container {name} mounts a former Docker socket; run `{command}`")
            }))
            .chain(self.local.left_backups.iter().map(|directory| {
                format!(
                    "WARNING: this node is no manager, but {} has backups with the cluster's secrets \
                     and keys; once a manager has a backup, move or delete them, unless a manager \
                     uses that directory",
                    directory.display()
                )
            }))
            .chain(
                (self.cluster.is_ok() && managers.len() == 2).then(|| TWO_MANAGERS_WARNING.into()),
            )
            .collect();

        // Failing to read the cluster is no error for a node that is not expected to.
        let state = &self.local.state;
        let error = match (state, &self.cluster) {
            (NodeState::Inactive | NodeState::Pending | NodeState::Worker, _) | (_, Ok(_)) => "",
            (_, Err(error)) => &error.message,
        };

        w.object("Swarm", |w| {
            w.always("NodeID", &self.local.id);
            w.always("NodeAddr", &self.local.addr);
            w.always("LocalNodeState", &state.swarm_header().split('/').next());
            w.always("ControlAvailable", &matches!(state, NodeState::Manager(_)));
            w.always("Error", &error);
            w.nullable("RemoteManagers", &managers);
            if let Ok((cluster, (_, node_count))) = &self.cluster {
                w.always("Nodes", &(*node_count as u64));
                w.always("Managers", &(managers.len() as u64));
                w.always("Cluster", cluster);
            } else if matches!(state, NodeState::Manager(_)) {
                // Clients assume that a manager always reports a cluster.
                w.always("Cluster", &Cluster::default());
            }
            w.optional("Warnings", &warnings);
        });
        w.nullable("Warnings", &warnings);
    }
}

/// Streams events. If the client would miss some, because it or this manager has fallen too far
/// behind, the response is aborted. After a regular end, `docker events` would report success.
pub(crate) fn events(cx: &Context, call: &Call) -> Result<Response> {
    let filters = Filters::parse(call.param("filters"))?;
    let since = call.time("since")?;
    let until = call.time("until")?;

    // Without either time, only new events are sent. With only `until`, all past ones are too.
    let wants_past = since.or(until).is_some();
    let since = since.or_else(|| until.is_none().then(time::now));
    let window = since.as_ref().map_or(i128::MIN, time::timestamp_nanos)
        ..=until.as_ref().map_or(i128::MAX, time::timestamp_nanos);
    if window.is_empty() {
        return Err(Error::invalid("`since` time cannot be after `until` time"));
    }

    let (mut past, receiver) = cx.events.subscribe();
    past.retain(|event| wants_past && event.may_be_within(&window));

    let remaining = until.map_or(Duration::MAX, |until| {
        time::to_std_or_zero(Some(&time::between(&time::now(), &until)))
    });
    let live = stream::try_unfold(receiver, |mut receiver| async {
        let event = receiver.recv().await.map_err(io::Error::other)?;
        io::Result::Ok(Some((event, receiver)))
    });
    // Shortly after startup, the event log is refilled with past events from the raft log. Those
    // arrive on the live stream too, and are sent only if they fall within the requested times.
    let live = live.try_filter(move |event| ready(!event.replayed || event.may_be_within(&window)));

    // Send the past events, and then the live ones up to `until`.
    let lines = stream::iter(past)
        .map(io::Result::Ok)
        .chain(live.take_until(tokio::time::sleep(remaining)))
        .try_filter(move |event| ready(event.matches(&filters)))
        .map_ok(|event| line(&*event));
    Ok(json_stream(call, lines.boxed()))
}
