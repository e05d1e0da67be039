//! A strict CSI driver. It records every call, refuses those that are out of order, and fails or
//! hangs on request.
//!
//! It runs in the test's process, with one socket per host and one storage service behind them. A
//! disk is a directory, and publishing links it to the path from which the Engine mounts it.

mod disks;
mod ext4;
mod messages;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message;
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::runtime::Runtime;
use tonic::Status;
use tonic::body::Body;

use super::machine::Machine;
use super::plugin::Plugin;
use super::{TIMEOUT, wait_for};
use disks::{Checked, Disks, disk_id};
use messages::*;

/// The message of a call that fails because of [`Fault::Fail`].
pub const FAILURE: &str = "the storage service is out of order";

/// A call that concerns a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Call {
    Create,
    Attach,
    Stage,
    Publish,
    Unpublish,
    Unstage,
    Detach,
    Delete,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    /// The call has no effect, and returns an error.
    Fail,
    /// The call takes effect, and is never answered.
    Hang,
}

#[derive(Default)]
struct State {
    disks: Disks,
    is_staging_only: bool,
    faults: HashMap<Call, Fault>,
    /// The calls since [`Driver::take_calls`], with the node that each concerns, if any.
    calls: Vec<(Call, String)>,
    violations: Vec<String>,
}

pub struct Driver {
    runtime: Runtime,
    state: Arc<Mutex<State>>,
    call_time: Duration,
    /// Holds the disks and the sockets.
    dir: TempDir,
}

impl Driver {
    /// Creates a driver in which each [`Call`] takes `call_time`.
    pub fn new(call_time: Duration) -> Driver {
        Driver {
            runtime: Runtime::new().expect("a runtime"),
            state: Arc::default(),
            call_time,
            dir: super::cleanup::directory(),
        }
    }

    /// Creates a driver that does not attach, and whose disks have a real file system.
    pub fn staging_only() -> Driver {
        let driver = Driver::new(Duration::ZERO);
        driver.state.lock().is_staging_only = true;
        driver
    }

    /// Installs the driver on a machine as the managed plugin `disk:latest`. Its node ID there is
    /// the hostname.
    pub fn install(&self, machine: &Machine) -> Plugin {
        let node = &machine.host.name;
        let socket = self.dir.path().join(format!("{node}.sock"));
        let types = ["docker.csicontroller/1.0", "docker.csinode/1.0"];
        let plugin = Plugin::create(machine, "disk", &types, &socket);
        self.serve(&socket, node, &plugin.published_dir());
        machine.sh("docker plugin enable disk");
        plugin
    }

    /// Serves the driver for one node, which publishes its volumes in `published_dir`.
    pub fn serve(&self, socket: &Path, node: &str, published_dir: &Path) {
        let endpoint = Arc::new(Endpoint {
            state: self.state.clone(),
            call_time: self.call_time,
            node: node.to_owned(),
            disks_dir: self.dir.path().to_owned(),
            published_dir: published_dir.to_owned(),
        });
        let _context = self.runtime.enter();
        let listener = UnixListener::bind(socket).expect("the socket is free");
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let endpoint = endpoint.clone();
                let service = hyper::service::service_fn(move |request| {
                    let endpoint = endpoint.clone();
                    async move { Ok::<_, !>(endpoint.route(request).await) }
                });
                let server = http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
            }
        });
    }

    pub fn inject(&self, call: Call, fault: Fault) {
        self.state.lock().faults.insert(call, fault);
    }

    /// Ends all faults. Calls that hang stay unanswered.
    pub fn heal(&self) {
        self.state.lock().faults.clear();
    }

    /// Allows disks to be detached from a node that has not unmounted them.
    pub fn abandon(&self, node: &str) {
        self.state.lock().disks.abandon(node);
    }

    pub fn disk_ids(&self) -> Vec<String> {
        self.state.lock().disks.ids()
    }

    pub fn attachment_count(&self) -> usize {
        self.state.lock().disks.attachment_count()
    }

    /// Returns the lines of a file on a disk, separated by spaces.
    pub fn read(&self, volume: &str, file: &str) -> String {
        let path = self.dir.path().join(disk_id(volume)).join(file);
        let text = std::fs::read_to_string(path).unwrap_or_default();
        Vec::from_iter(text.lines()).join(" ")
    }

    /// Waits for a call that [`Driver::take_calls`] has not returned yet.
    #[track_caller]
    pub fn wait_for_call(&self, call: Call) {
        wait_for(&format!("the call {call:?}"), TIMEOUT, || {
            let calls = &self.state.lock().calls;
            let has_come = calls.iter().any(|(each, _)| *each == call);
            has_come.then_some(()).ok_or_else(|| format!("{calls:?}"))
        });
    }

    /// Returns the new calls as in `Create, Attach host1`, without repetitions. Asserts that no
    /// call has been refused.
    #[track_caller]
    pub fn take_calls(&self) -> String {
        let mut state = self.state.lock();
        assert!(state.violations.is_empty(), "{:?}", state.violations);
        let mut calls = Vec::new();
        for (call, node) in state.calls.drain(..) {
            let text = format!("{call:?} {node}").trim_end().to_owned();
            if !calls.contains(&text) {
                calls.push(text);
            }
        }
        calls.join(", ")
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let state = self.state.lock();
            eprintln!("last calls of the driver: {:?}", state.calls);
            eprintln!("refused calls: {:?}", state.violations);
        }
    }
}

/// The driver on one node.
struct Endpoint {
    state: Arc<Mutex<State>>,
    call_time: Duration,
    node: String,
    disks_dir: PathBuf,
    published_dir: PathBuf,
}

impl Endpoint {
    async fn route(&self, http: http::Request<Incoming>) -> http::Response<Body> {
        let node = self.node.as_str();
        let path = http.uri().path().to_owned();
        let is_staging_only = self.state.lock().is_staging_only;
        match path.trim_start_matches("/csi.v1.") {
            "Identity/Probe" => constant(http, ()).await,
            // The controller service; create and attach; staging.
            "Identity/GetPluginCapabilities" => constant(http, Capabilities::new(&[1])).await,
            "Controller/ControllerGetCapabilities" => {
                let types: &[_] = if is_staging_only { &[1] } else { &[1, 2] };
                constant(http, Capabilities::new(types)).await
            }
            "Node/NodeGetCapabilities" => constant(http, Capabilities::new(&[1])).await,
            "Node/NodeGetInfo" => {
                let node_id = node.to_owned();
                constant(http, NodeInfo { node_id }).await
            }

            "Controller/CreateVolume" => {
                let call = |request| self.call(Call::Create, "", |disks| disks.create(request));
                unary(http, call).await
            }
            "Controller/DeleteVolume" => {
                let call = |request| self.call(Call::Delete, "", |disks| disks.delete(request));
                unary(http, call).await
            }
            "Controller/ControllerPublishVolume" => {
                let call = |request: AttachRequest| {
                    let node = request.node_id.clone();
                    self.call(Call::Attach, &node, |disks| disks.attach(request))
                };
                unary(http, call).await
            }
            "Controller/ControllerUnpublishVolume" => {
                let call = |request: DetachRequest| {
                    let node = request.node_id.clone();
                    self.call(Call::Detach, &node, |disks| disks.detach(request))
                };
                unary(http, call).await
            }

            "Node/NodeStageVolume" if is_staging_only => {
                let dir = &self.disks_dir;
                let call =
                    |request| self.call(Call::Stage, node, |it| it.connect(node, request, dir));
                unary(http, call).await
            }
            "Node/NodeStageVolume" => {
                let call =
                    |request| self.call(Call::Stage, node, |disks| disks.stage(node, request));
                unary(http, call).await
            }
            "Node/NodeUnstageVolume" => {
                let call =
                    |request| self.call(Call::Unstage, node, |disks| disks.unstage(node, request));
                unary(http, call).await
            }
            "Node/NodePublishVolume" => {
                let call =
                    |request| self.call(Call::Publish, node, |disks| self.publish(disks, request));
                unary(http, call).await
            }
            "Node/NodeUnpublishVolume" => {
                let call = |request| {
                    self.call(Call::Unpublish, node, |disks| {
                        self.unpublish(disks, request)
                    })
                };
                unary(http, call).await
            }
            _ => Status::unimplemented(path).into_http(),
        }
    }

    /// Records a call and performs it, unless it is to fail.
    fn call<T>(
        &self,
        call: Call,
        node: &str,
        perform: impl FnOnce(&mut Disks) -> Checked<T>,
    ) -> Answer<T> {
        let mut state = self.state.lock();
        state.calls.push((call, node.to_owned()));
        let fault = state.faults.get(&call).copied();
        if fault == Some(Fault::Fail) {
            return Answer::After(self.call_time, Err(Status::internal(FAILURE)));
        }
        let result = perform(&mut state.disks).map_err(|violation| {
            let violation = format!("{call:?} {node}: {violation}");
            state.violations.push(violation.clone());
            Status::failed_precondition(violation)
        });
        if fault == Some(Fault::Hang) {
            return Answer::Never;
        }
        Answer::After(self.call_time, result)
    }

    fn publish(&self, disks: &mut Disks, request: PublishRequest) -> Checked<()> {
        let mounted = disks.publish(&self.node, &request.volume_id)?;
        let disk = mounted.unwrap_or_else(|| self.disks_dir.join(request.volume_id));
        std::fs::create_dir_all(&disk).expect("the disk's directory is created");
        let link = self.host_path(&request.target_path)?;
        if !link.is_symlink() {
            std::os::unix::fs::symlink(disk, link).expect("the disk is linked");
        }
        Ok(())
    }

    fn unpublish(&self, disks: &mut Disks, request: UnmountRequest) -> Checked<()> {
        disks.unpublish(&self.node, &request.volume_id);
        let link = self.host_path(&request.path)?;
        if link.is_symlink() {
            std::fs::remove_file(link).expect("the link is removed");
        }
        Ok(())
    }

    /// Returns the host's path for a target path in the plugin's container.
    fn host_path(&self, target_path: &str) -> Checked<PathBuf> {
        let name = Path::new(target_path).file_name().ok_or("no target path")?;
        Ok(self.published_dir.join(name))
    }
}

enum Answer<T> {
    After(Duration, Result<T, Status>),
    Never,
}

/// Serves one gRPC request.
async fn unary<Request, Response>(
    http: http::Request<Incoming>,
    answer: impl FnOnce(Request) -> Answer<Response>,
) -> http::Response<Body>
where
    Request: Message + Default + 'static,
    Response: Message + 'static,
{
    let mut answer = Some(answer);
    let service = tower::service_fn(|request: tonic::Request<Request>| {
        let answer = answer.take().expect("one request")(request.into_inner());
        async move {
            let Answer::After(delay, result) = answer else {
                return std::future::pending().await;
            };
            tokio::time::sleep(delay).await;
            result.map(tonic::Response::new)
        }
    });
    let codec = tonic_prost::ProstCodec::<Response, Request>::default();
    tonic::server::Grpc::new(codec).unary(service, http).await
}

async fn constant(
    http: http::Request<Incoming>,
    response: impl Message + 'static,
) -> http::Response<Body> {
    unary(http, |()| Answer::After(Duration::ZERO, Ok(response))).await
}
