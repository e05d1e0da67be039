//! Leaving the cluster: a node ends for good, in an order in which nothing is lost that others need.
//!
//! Whoever may enter the state directory asks over a socket in it, whatever the node's role. A manager first
//! has itself demoted, which the cluster refuses if too few managers would be left; then the tasks of the
//! node are removed, which may take a minute; last goes what the node keeps on disk. A kill in between
//! leaves a node that can be started, and asked to leave, again.
//!
//! The node's object stays in the cluster, as *down*, until somebody removes it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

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
use crate::services::server::{self, Listener, ServeError};
use crate::storage::quarantine;
use crate::storage::state_dir::{StateDir, StateDirError};

/// Name of the socket in the state directory.
const SOCKET: &str = "node.sock";
/// Longest wait for the demotion of a manager that leaves.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the wish is written anew because the node's object has changed meanwhile: it also holds what the
/// managers observe.
const DEMOTION_ATTEMPTS: u32 = 10;
/// How long the last answer may take to get out.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a node does not leave.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    #[error("this manager is just starting or stopping; try again in a moment, or use --force")]
    NotRunning,
    #[error("this node is a manager and cannot be demoted: {0}; use --force to leave all the same")]
    Demotion(String),
    #[error(
        "this manager is to be demoted, but that is not done after {} s; it goes on, so leave again \
         later, or use --force",
        DEMOTION_TIMEOUT.as_secs()
    )]
    Slow,
    #[error(
        "{0} tasks of this node could not be removed; leave again later, or use --force to leave them \
         behind"
    )]
    Tasks(usize),
    #[error(
        "this manager is locked, so it cannot have itself demoted first: unlock it with `swarmctl unlock`, or use \
         --force. Nothing is disclosed by that: what the node keeps stays sealed, and is moved aside"
    )]
    Locked,
    #[error(transparent)]
    Aside(StateDirError),
}

/// Path of the node's socket.
pub fn socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join(SOCKET)
}

/// The socket, served.
pub struct NodeSocket {
    stop: CancellationToken,
    serving: JoinHandle<Result<(), ServeError>>,
}

impl NodeSocket {
    /// Serves until stopped. A socket that cannot be made, for instance because its path is too long, is
    /// only logged: a node that cannot be asked to leave can still work.
    pub fn start(
        state_dir: &StateDir,
        security: &Arc<SecurityConfig>,
        lifecycle: Lifecycle,
    ) -> Option<NodeSocket> {
        let socket = match ControlSocket::bind(&socket_path(state_dir.path()), None) {
            Ok(socket) => socket,
            Err(error) => {
                tracing::warn!(%error, "this node cannot be asked to leave");
                return None;
            }
        };
        let stop = CancellationToken::new();
        let serving = tokio::spawn(server::serve(
            Listener::Control(socket),
            security.clone(),
            Arc::new(Authorizer::new(security.clone(), |_| false)),
            None,
            Routes::new(NodeServer::new(NodeService(lifecycle))),
            stop.clone(),
        ));
        Some(NodeSocket { stop, serving })
    }

    /// Lets the last answer out and ends.
    pub async fn stop(self) {
        server::end(self.serving, &self.stop, ANSWER_TIMEOUT).await;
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

/// Has the manager of this node demoted and waits until it is gone. Nothing to do on a worker.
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
    let refused = |status: Status| LeaveError::Demotion(status.message().to_owned());
    let mut control = ControlClient::new(manager.channel.clone());
    drop(manager);
    let node_id = credentials.node_id().to_owned();
    let request = GetNodeRequest {
        node_id: node_id.clone(),
    };
    for attempt in 1.. {
        let answer = control.get_node(request.clone()).await.map_err(refused)?;
        let node = answer.into_inner().node.unwrap_or_default();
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
            Err(status) if attempt < DEMOTION_ATTEMPTS && is_stale(&status) => {}
            Err(status) => return Err(refused(status)),
        }
    }
    let mut running = running.clone();
    let mut role = security.subscribe();
    let demoted = async {
        let _ = role
            .wait_for(|credentials| credentials.role() == Role::Worker)
            .await;
        let _ = running.wait_for(Option::is_none).await;
    };
    tokio::time::timeout(DEMOTION_TIMEOUT, demoted)
        .await
        .map_err(|_| LeaveError::Slow)
}

/// Whether an update was refused because it was made on an older version.
fn is_stale(status: &Status) -> bool {
    status.metadata().contains_key(METADATA_VERSION_STORED)
}

/// Erases the state of a node that has left; see [`quarantine::erase_node`]. Blocks.
pub fn wipe(state_dir: &StateDir) -> Result<(), LeaveError> {
    quarantine::erase_node(state_dir).map_err(LeaveError::Aside)
}
