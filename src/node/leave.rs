//! Leaving the cluster.
//!
//! `swarmd leave` connects to a socket that every node serves in its state directory. A manager
//! first demotes itself, which fails if the cluster would lose its quorum. The node then removes
//! its tasks, which may take a minute, and finally erases its state. If it crashes before erasing,
//! it can be restarted and leave again.
//!
//! The node object stays in the cluster, marked down, until an operator removes it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::error::LeaveError;
use super::supervisor::RunningManager;
use crate::api::admin::node_server::{Node as NodeApi, NodeServer};
use crate::api::admin::{LeaveNodeRequest, LeaveNodeResponse};
use crate::api::roles::Role;
use crate::api::types::control_client::ControlClient;
use crate::api::types::{GetNodeRequest, NodeRole, UpdateNodeRequest};
use crate::docker_api::lifecycle::{Command, Lifecycle};
use crate::identity::SecurityConfig;
use crate::identity::auth::authorize::Authorizer;
use crate::services::control::error::METADATA_VERSION_STORED;
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::{self, Listener};
use crate::storage::quarantine;
use crate::storage::state_dir::StateDir;

/// Name of the socket in the state directory.
const SOCKET: &str = "node.sock";
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Status updates also change the node's version, so a demotion may need retries.
const DEMOTION_ATTEMPTS: u32 = 10;
/// The time allowed for in-flight responses at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the path of the socket that accepts leave requests.
pub fn socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join(SOCKET)
}

/// The server for leave requests.
pub struct NodeSocket {
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

impl NodeSocket {
    /// Starts serving. A bind failure, such as an overlong path, is only logged, because the node
    /// works without this socket.
    pub fn start(
        state_dir: &StateDir,
        security: &Arc<SecurityConfig>,
        lifecycle: Lifecycle,
    ) -> Option<NodeSocket> {
        let socket = match ControlSocket::bind(&socket_path(state_dir.path()), None) {
            Ok(socket) => socket,
            Err(error) => {
                tracing::warn!(%error, "cannot bind the socket for `swarmd leave`");
                return None;
            }
        };
        let stop = CancellationToken::new();
        let serving = tokio::spawn(server::serve(
            Listener::Control(socket),
            security.clone(),
            Arc::new(Authorizer::new(security.clone(), |_| Ok(false))),
            None,
            Routes::new(NodeServer::new(NodeService(lifecycle))),
            stop.clone(),
        ));
        Some(NodeSocket { stop, serving })
    }

    /// Finishes in-flight responses and stops.
    pub async fn stop(self) {
        server::shutdown(self.serving, &self.stop, DRAIN_TIMEOUT).await;
    }
}

struct NodeService(Lifecycle);

#[tonic::async_trait]
impl NodeApi for NodeService {
    async fn leave(
        &self,
        request: Request<LeaveNodeRequest>,
    ) -> Result<Response<LeaveNodeResponse>, Status> {
        let force = request.into_inner().force;
        let outcome = self.0.execute(Command::Leave { force }).await;
        let outcome = outcome.map_err(|error| Status::failed_precondition(error.message))?;
        Ok(Response::new(LeaveNodeResponse {
            node_id: outcome.node_id,
            tasks_left: u32::try_from(outcome.tasks_left).unwrap_or(u32::MAX),
        }))
    }
}

/// Demotes this node and waits until its manager has stopped. Does nothing on a worker.
pub(super) async fn demote(
    security: &SecurityConfig,
    running: &watch::Receiver<Option<RunningManager>>,
) -> Result<(), LeaveError> {
    let credentials = security.current();
    let manager = running.borrow().clone();
    let Some(manager) = manager else {
        return match credentials.role() {
            Role::Worker => Ok(()),
            Role::Manager => Err(LeaveError::NotRunning),
        };
    };
    let rejected = |status: Status| LeaveError::Demotion(status.message().to_owned());
    let mut control = ControlClient::new(manager.channel.clone());
    drop(manager);
    let node_id = credentials.node_id().to_owned();
    let request = GetNodeRequest {
        node_id: node_id.clone(),
    };
    for attempt in 1.. {
        let response = control.get_node(request.clone()).await.map_err(rejected)?;
        let node = response.into_inner().node.unwrap_or_default();
        let mut spec = node.spec.unwrap_or_default();
        if spec.desired_role() == NodeRole::Worker {
            break;
        }
        spec.set_desired_role(NodeRole::Worker);
        let request = UpdateNodeRequest {
            node_id: node_id.clone(),
            node_version: node.meta.and_then(|meta| meta.version),
            spec: Some(spec),
        };
        match control.update_node(request).await {
            Ok(_) => break,
            Err(status) if attempt < DEMOTION_ATTEMPTS && is_version_conflict(&status) => {}
            Err(status) => return Err(rejected(status)),
        }
    }
    let mut running = running.clone();
    let mut credential_updates = security.subscribe();
    let demoted = async {
        let _ = credential_updates
            .wait_for(|credentials| credentials.role() == Role::Worker)
            .await;
        let _ = running.wait_for(Option::is_none).await;
    };
    tokio::time::timeout(DEMOTION_TIMEOUT, demoted)
        .await
        .map_err(|_| LeaveError::DemotionTimeout(DEMOTION_TIMEOUT))
}

fn is_version_conflict(status: &Status) -> bool {
    status.metadata().contains_key(METADATA_VERSION_STORED)
}

/// Erases the state of a node that has left its cluster; see [`quarantine::erase_node`]. Blocks.
pub(crate) fn erase_state(state_dir: &StateDir) -> Result<(), LeaveError> {
    quarantine::erase_node(state_dir).map_err(LeaveError::StateDir)
}
