//! The state of the local node, which determines the routes that are available.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Weak;

use tonic::transport::Channel;

use super::error::{Error, Result};
use crate::api::types::Peer;
use crate::services::rpc::control::DirectReader;

/// The node that serves the API.
#[derive(Clone, Debug, Default)]
pub struct LocalNode {
    pub state: NodeState,
    /// Whether this process has started from the stored state of a node.
    pub is_restarted: bool,
    /// The node ID; empty until it is known.
    pub id: String,
    /// The advertised host, without a port; empty until it is known.
    pub addr: String,
    /// The known managers. Used only when the cluster's node list is unavailable.
    pub managers: Vec<Peer>,
    /// The reason why pairing with the host's Engine (see `api::pair`) failed, shown by `/info`.
    pub pairing_error: Option<String>,
    /// The names of the containers that mount a former Docker socket.
    pub stale_mounts: Vec<String>,
    /// The directories in which this node, although it is no manager, still has backups.
    pub left_backups: BTreeSet<PathBuf>,
    /// In-process reads that bypass gRPC. Available only while this node runs a manager.
    pub reader: Weak<DirectReader>,
}

/// Swarm membership and role of the local node.
#[derive(Clone, Debug, Default)]
pub enum NodeState {
    /// Not part of a swarm.
    #[default]
    Inactive,
    /// Starting or joining.
    Pending,
    /// Waiting for the unlock key.
    Locked,
    /// Stopped with the given error.
    Failed(String),
    /// An active worker.
    Worker,
    /// An active manager, with a channel to its control socket.
    Manager(Channel),
}

impl NodeState {
    /// Returns the value of the `Swarm` header of `/_ping`.
    pub(crate) fn swarm_header(&self) -> &'static str {
        match self {
            NodeState::Inactive => "inactive",
            NodeState::Pending => "pending",
            NodeState::Locked => "locked",
            NodeState::Failed(_) => "error",
            NodeState::Worker => "active/worker",
            NodeState::Manager(_) => "active/manager",
        }
    }

    /// Returns the manager's channel, or status 503 with Docker's message for this state.
    pub fn channel(&self) -> Result<Channel> {
        Err(Error::unavailable(match self {
            NodeState::Manager(channel) => return Ok(channel.clone()),
            NodeState::Inactive => {
                "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm \
                 join\" to connect this node to swarm and try again."
            }
            NodeState::Pending => {
                "This node is not a swarm manager. Manager is being prepared or has trouble \
                 connecting to the cluster."
            }
            NodeState::Locked => {
                "Swarm is encrypted and needs to be unlocked before it can be used. Please use \
                 \"docker swarm unlock\" to unlock it."
            }
            NodeState::Failed(error) => error.as_str(),
            NodeState::Worker => {
                "This node is not a swarm manager. Worker nodes can't be used to view or modify \
                 cluster state. Please run this command on a manager node or promote the current \
                 node to a manager."
            }
        }))
    }
}
