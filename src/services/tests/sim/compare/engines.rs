//! Real Engines as the workers of a story, to check the model hosts against.
//!
//! All images are the same busybox, and `container.sh` behaves as the image's name says. Each host
//! has a registry mirror that takes as long as a model host's pull. The Engines' events tell what
//! their containers do. Every host has the memory of this machine, not that of the model.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::Router;
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use http::{Method, StatusCode, header};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use super::super::host::{Phase, is_in_registry, pull_time};
use super::super::operator::container_mut;
use super::real_time::{Machine, Program, script, script_command};
use super::story::Story;
use super::workers::{Change, Sighting, Switch, Workers};
use crate::api::time;
use crate::api::types::{GetTaskRequest, ServiceSpec};

const MANIFEST_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";

#[derive(Default)]
struct HostState {
    /// The ID of the host's busybox image.
    image_id: String,
    images: BTreeSet<String>,
    pushed_images: BTreeSet<String>,
    /// By task ID.
    containers: BTreeMap<String, Sighting>,
}

type SharedState = Arc<Mutex<HostState>>;

/// An Engine that is on.
struct Engine {
    _machine: Machine,
    _events: AbortOnDropHandle<()>,
}

pub(super) struct Engines {
    manager: Program,
    hosts: BTreeMap<String, SharedState>,
    running: RefCell<BTreeMap<String, Engine>>,
}

impl Engines {
    pub(super) async fn join(story: &Story, token: &str, manager: Program) -> Result<Engines> {
        ensure!(
            !story.line().contains("needs="),
            "only model hosts have a health check that needs another service"
        );
        let names = story.host_names().into_iter();
        let engines = Engines {
            manager,
            hosts: names.map(|name| (name, SharedState::default())).collect(),
            running: RefCell::default(),
        };
        for (name, state) in &engines.hosts {
            let mirror_address = script(&["add-host", name]).await?;
            let listener = TcpListener::bind(mirror_address).await?;
            let mirror = Router::new()
                .route("/v2/", get(|| async {}))
                .route("/v2/library/{image}/manifests/{tag}", get(serve_manifest))
                .with_state(state.clone());
            tokio::spawn(axum::serve(listener, mirror).into_future());
            engines.boot(name);
            let image_id = script(&["join", name, token]).await?;
            state.lock().image_id = image_id;
        }
        Ok(engines)
    }

    fn power_off(&self, host: &str) {
        self.running.borrow_mut().remove(host);
        self.hosts[host].lock().containers.clear();
    }

    fn boot(&self, host: &str) {
        self.power_off(host);
        let events = follow_events(host.to_owned(), self.hosts[host].clone(), self.manager);
        let engine = Engine {
            _machine: Machine::boot(host, "worker"),
            _events: AbortOnDropHandle::new(tokio::spawn(async {
                events.await.expect("follow the events")
            })),
        };
        self.running.borrow_mut().insert(host.to_owned(), engine);
    }
}

impl Workers for Engines {
    fn containers(&self) -> Vec<Sighting> {
        let mut sightings = Vec::new();
        for state in self.hosts.values() {
            sightings.extend(state.lock().containers.values().cloned());
        }
        sightings
    }

    fn change(&self, host: &str, change: Change<'_>) {
        let run = |args: &[&str]| {
            let status = script_command(args).status().expect("run setpriv");
            assert!(status.success(), "{args:?} failed");
        };
        match change {
            Change::Switch(Switch::Unplug) => run(&["unplug", host]),
            Change::Switch(Switch::PlugIn) => run(&["plug-in", host]),
            Change::Switch(Switch::ShutDown) => run(&["shut-down", host]),
            Change::Switch(Switch::PowerOff) => {
                run(&["unplug", host]);
                self.power_off(host);
            }
            Change::Switch(Switch::Boot) => self.boot(host),
            Change::Build(image) => {
                self.hosts[host].lock().images.insert(image.to_owned());
                run(&["build", host, image]);
            }
            Change::Push(image) => self.hosts[host]
                .lock()
                .pushed_images
                .extend([image.to_owned()]),
            Change::Crash(service) => run(&["crash", host, service]),
            Change::Break { service, image } => run(&["break", host, service, image]),
            Change::ManagerOff | Change::ManagerOn => {}
        }
    }

    fn complete_spec(&self, spec: &mut ServiceSpec) {
        let service = spec.annotations().name.clone();
        let container = container_mut(spec);
        let mut start_seconds = 0;
        if let Some(check) = &mut container.healthcheck {
            // The first check begins at once, and takes the whole start period.
            start_seconds = time::to_std_or_zero(check.start_period.as_ref()).as_secs();
            check.test = vec!["CMD-SHELL".to_owned(), format!("sleep {start_seconds}")];
            check.start_interval = Some(time::from_std(Duration::from_millis(50)));
        }
        if container.stop_grace_period.is_none() {
            container.stop_signal = "SIGKILL".to_owned();
        }
        container.command = vec![
            "/container.sh".to_owned(),
            service,
            container.image.clone(),
            start_seconds.to_string(),
        ];
    }
}

/// Answers with a manifest of the image that the Engine has, so that it downloads nothing else.
async fn serve_manifest(
    State(state): State<SharedState>,
    Path((image, _tag)): Path<(String, String)>,
    method: Method,
) -> Response {
    let exists = is_in_registry(&image, &state.lock().pushed_images);
    let has_image = state.lock().images.contains(&image);

    // A pull begins with one HEAD request.
    if method == Method::HEAD && !has_image {
        tokio::time::sleep(pull_time(&image)).await;
    }
    if !exists {
        return StatusCode::NOT_FOUND.into_response();
    }

    let mut state = state.lock();
    state.images.insert(image);
    let manifest = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": {
            "mediaType": "application/vnd.docker.container.image.v1+json",
            "digest": state.image_id,
        },
        "layers": [],
    });
    let manifest = manifest.to_string();

    let hash = ring::digest::digest(&ring::digest::SHA256, manifest.as_bytes());
    let digest = format!("sha256:{}", data_encoding::HEXLOWER.encode(hash.as_ref()));
    let headers = [
        (header::CONTENT_TYPE.as_str(), MANIFEST_TYPE),
        ("docker-content-digest", digest.as_str()),
    ];
    (headers, manifest).into_response()
}

/// Keeps a host's list of containers current, until its Engine exits.
async fn follow_events(host: String, state: SharedState, manager: Program) -> Result<()> {
    let mut command = tokio::process::Command::from(script_command(&["events", &host]));
    let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("no pipe")?).lines();

    while let Some(line) = lines.next_line().await? {
        let (id, action) = line.split_once(' ').context("malformed event")?;
        if action == "start" {
            let request = GetTaskRequest {
                task_id: id.to_owned(),
            };
            let response = manager.connect().await?.get_task(request).await?;
            let task = Arc::new(response.into_inner().task.unwrap_or_default());
            let has_check = task.spec().container().healthcheck.is_some();
            let phase = if has_check {
                Phase::Starting
            } else {
                Phase::Running
            };
            state.lock().containers.insert(
                id.to_owned(),
                Sighting {
                    host: host.clone(),
                    task,
                    phase,
                },
            );
        }

        let mut state = state.lock();
        match (action, state.containers.get_mut(id)) {
            ("health_status: healthy", Some(it)) if it.phase == Phase::Starting => {
                it.phase = Phase::Running
            }
            ("kill", Some(it)) => it.phase = Phase::Stopping,
            ("die", _) => drop(state.containers.remove(id)),
            _ => {}
        }
    }

    state.lock().containers.clear();
    Ok(())
}
