//! Node errors.

use std::path::PathBuf;
use std::sync::Arc;

use super::addresses::AddressError;
use crate::agent::AgentError;
use crate::identity::enroll::start::StartError;
use crate::identity::keys::key_file::KeyFileError;
use crate::manager::ManagerError;
use crate::services::server::ServeError;
use crate::storage::dir::state_dir::StateDirError;

/// An error that prevents a node from starting or stops it.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error("this node was demoted and has no worker certificate yet")]
    Demoted,
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    #[error(transparent)]
    Identity(#[from] StartError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("cannot list the network interfaces: {0}")]
    Interfaces(std::io::Error),
    #[error(transparent)]
    Listen(#[from] ServeError),
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error("cannot read the list of managers: {0}")]
    Remotes(std::io::Error),
    #[error("agent stopped: {0}")]
    Agent(#[from] AgentError),
    #[error("cannot read the unlock key: {0:#}")]
    UnlockKey(anyhow::Error),
    #[error(transparent)]
    WrongKey(#[from] WrongKey),
    #[error("cannot generate credentials for the local sockets: {0}")]
    EphemeralCredentials(anyhow::Error),
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    #[error("cannot drop the data key of the erased raft data: {0}")]
    DataKey(KeyFileError),
    #[error(transparent)]
    Leave(#[from] LeaveError),
    #[error("the node was interrupted")]
    Interrupted,
    /// The error that ended the tokio task that supervises the manager.
    #[error("{0}")]
    Supervisor(Arc<NodeError>),
}

/// A flag that contradicts the node's identity.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    #[error(
        "cannot force a new cluster: nothing to recover in {}; check --state-dir and its mount",
        .0.display()
    )]
    NoIdentity(PathBuf),
    #[error(
        "cannot start in {}: it is a quarantined copy, which its node may erase; run `swarm-db \
         salvage` on that node's state directory",
        .0.display()
    )]
    QuarantinedCopy(PathBuf),
    /// Holds the remedy.
    #[error("cannot force a new cluster: this node is a worker; {0}")]
    Worker(String),
    #[error(
        "cannot join the cluster at {addr}: this node belongs to another cluster, {cluster_id}; \
         run `swarmd leave` first, or start without --join-addr and --join-token"
    )]
    OtherCluster { addr: String, cluster_id: String },
    #[error(
        "cannot create a cluster: this node was removed from its cluster and has not joined again; \
         give --join-addr and a current --join-token, or run `swarmd leave --force` first"
    )]
    JoinPending,
    #[error("cannot check this node's removal against its raft data: {0}")]
    UnreadableLog(Box<ManagerError>),
}

/// An error that prevents a node from leaving.
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    #[error("cannot leave: the node is not fully started; try again, or use --force")]
    NotRunning,
    #[error("cannot demote this manager: {0}; use --force to leave anyway")]
    Demotion(String),
    #[error("demotion is still in progress after {0:?}; see `swarmctl cluster status`")]
    DemotionTimeout(std::time::Duration),
    #[error(
        "cannot demote this manager: it is locked; run `swarmctl unlock`, or use --force to \
         quarantine its encrypted state"
    )]
    Locked,
    #[error(transparent)]
    StateDir(#[from] StateDirError),
}

/// None of the given keys unlocks the node.
#[derive(Debug, thiserror::Error)]
#[error(
    "the unlock key is wrong: this manager needs the one that was valid at {written_at}, when \
     it last wrote its key file; `swarmctl unlock-key` on a manager with a quorum shows the \
     current one"
)]
pub struct WrongKey {
    pub(super) written_at: String,
}
