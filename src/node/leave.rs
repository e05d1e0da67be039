//! Leaving the cluster.
//!
//! `swarmd leave` connects to a socket that every node serves in its state directory. A manager
//! first demotes itself, which fails if the cluster would lose its quorum. The node then stops
//! and erases its state. If it crashes before erasing, it can be restarted and leave again.
//!
//! A forced leave also tries the demotion, so that the raft group is not left with an unreachable
//! voter, but proceeds if it fails.
//!
//! The node object stays in the cluster, marked down, until an operator removes it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::control::{get_node, update_node};
use super::error::LeaveError;
use super::supervisor::RunningManager;
use crate::api::admin::node_server::{Node as NodeApi, NodeServer};
use crate::api::admin::{LeaveNodeRequest, LeaveNodeResponse, RecoverRequest, RecoverResponse};
use crate::api::roles::Role;
use crate::api::types::NodeRole;
use crate::docker_api::lifecycle::{Command, Lifecycle};
use crate::identity::SecurityConfig;
use crate::services::rpc::control::error::METADATA_VERSION_STORED;
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::{InterimServer, Listener};

/// Name of the socket in the state directory.
const SOCKET: &str = "node.sock";
/// The time the leader has to accept a demotion. Without a quorum, a forced leave takes this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time an accepted demotion has to take effect on this node.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Status updates also change the node's version, so a demotion may need retries.
const DEMOTION_ATTEMPTS: u32 = 10;

/// Returns the path of the socket that accepts leave requests.
pub fn socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join(SOCKET)
}

/// Returns the path of the socket for `swarmctl cluster recover`. The control socket cannot serve
/// that request, because it closes with the manager.
pub fn socket_beside(control_socket: &Path) -> PathBuf {
    let mut path = control_socket.as_os_str().to_owned();
    path.push(".node");
    path.into()
}

/// Starts serving leave and recovery requests. A bind failure, such as an overlong path, is only
/// logged, because the node works without this socket.
pub(super) fn serve(
    path: &Path,
    group: Option<u32>,
    security: Arc<SecurityConfig>,
    lifecycle: Lifecycle,
) -> Option<InterimServer> {
    let socket = ControlSocket::bind(path, group)
        .inspect_err(|error| tracing::warn!(%error, "cannot serve leave and recovery requests"))
        .ok()?;
    let routes = Routes::new(NodeServer::new(NodeService(lifecycle)));
    Some(InterimServer::start(
        Listener::Control(socket),
        security,
        |_| routes,
    ))
}

struct NodeService(Lifecycle);

#[tonic::async_trait]
impl NodeApi for NodeService {
    async fn recover(
        &self,
        request: Request<RecoverRequest>,
    ) -> Result<Response<RecoverResponse>, Status> {
        let command = if request.get_ref().dry_run {
            Command::PreviewRecovery
        } else {
            Command::ForceNewCluster(None)
        };
        let outcome = self.0.execute(command).await;
        let outcome = outcome.map_err(|error| Status::failed_precondition(error.message))?;
        let preview = outcome.preview;
        Ok(Response::new(RecoverResponse { preview }))
    }

    async fn leave(
        &self,
        request: Request<LeaveNodeRequest>,
    ) -> Result<Response<LeaveNodeResponse>, Status> {
        let force = request.into_inner().force;
        let outcome = self.0.execute(Command::Leave { force }).await;
        let outcome = outcome.map_err(|error| Status::failed_precondition(error.message))?;
        Ok(Response::new(LeaveNodeResponse {
            node_id: outcome.node_id,
        }))
    }
}

/// Demotes this node and waits until its manager has stopped. Does nothing on a worker.
pub(super) async fn demote(
    security: &SecurityConfig,
    running: &watch::Receiver<Option<RunningManager>>,
) -> Result<(), LeaveError> {
    let credentials = security.current();
    let Some(channel) = running.borrow().clone().map(|manager| manager.channel) else {
        return match credentials.role() {
            Role::Worker => Ok(()),
            Role::Manager => Err(LeaveError::NotRunning),
        };
    };

    let request = request_demotion(channel, credentials.node_id());
    tokio::time::timeout(REQUEST_TIMEOUT, request)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response from a leader")))
        .map_err(|status| LeaveError::Demotion(status.message().to_owned()))?;

    // The demotion takes effect when the worker certificate arrives and the manager stops.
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

async fn request_demotion(manager: Channel, node_id: &str) -> Result<(), Status> {
    for attempt in 1.. {
        let mut node = get_node(&manager, node_id).await?;
        let spec = node.spec.get_or_insert_default();
        if spec.desired_role() == NodeRole::Worker {
            break;
        }

        spec.set_desired_role(NodeRole::Worker);
        match update_node(&manager, node).await {
            Err(status) if attempt < DEMOTION_ATTEMPTS && is_version_conflict(&status) => {}
            result => return result,
        }
    }
    Ok(())
}

fn is_version_conflict(status: &Status) -> bool {
    status.metadata().contains_key(METADATA_VERSION_STORED)
}
