//! Commands that change the local node's swarm membership. The API decodes them; the daemon that
//! owns the node executes them one at a time.

use tokio::sync::{mpsc, oneshot};

use super::error::{Error, Result};
use crate::api::types::node_spec::Availability;

/// The HTTP status of a command that started the node but could not pair it with the host's Docker
/// Engine (see `api::pair`).
pub(crate) const PAIRING_FAILED: http::StatusCode = http::StatusCode::BAD_GATEWAY;

/// The channel on which the daemon sends the outcome of a [`Command`].
pub type Reply = oneshot::Sender<Result<Outcome>>;

/// The sending side of the daemon's command queue.
#[derive(Clone)]
pub struct Lifecycle(mpsc::Sender<(Command, Reply)>);

impl Lifecycle {
    /// Creates both sides of the queue.
    pub fn channel() -> (Lifecycle, mpsc::Receiver<(Command, Reply)>) {
        let (sender, receiver) = mpsc::channel(1);
        (Lifecycle(sender), receiver)
    }

    /// Waits for the outcome of a command. Dropping the future does not cancel a queued command.
    pub async fn execute(&self, command: Command) -> Result<Outcome> {
        let stopped = || Error::unavailable("the node stopped before the operation completed");
        let (reply, outcome) = oneshot::channel();
        self.0.send((command, reply)).await.map_err(|_| stopped())?;
        outcome.await.map_err(|_| stopped())?
    }
}

/// The result of a successful [`Command`].
#[derive(Default)]
pub struct Outcome {
    /// The ID of the node that started or left, as the Docker API shows it.
    pub node_id: String,
    /// The result of [`Command::PreviewRecovery`].
    pub preview: String,
}

/// A membership change.
pub enum Command {
    /// Creates a cluster.
    Init(NodeOptions, ClusterOptions),
    /// Restarts this manager as the only member of its cluster, with new settings if any are given.
    ForceNewCluster(Option<NodeOptions>),
    /// Describes the data that `ForceNewCluster` would keep.
    PreviewRecovery,
    /// Joins through the first reachable manager, given as `HOST[:PORT]`.
    Join {
        node: NodeOptions,
        managers: Vec<String>,
        token: String,
    },
    /// Leaves the cluster and erases the node's state.
    Leave { force: bool },
    /// Starts a locked manager with a key in `SWMKEY-1-` format.
    Unlock(String),
}

/// Node settings of `init` and `join`. Each address is an IP or an interface name, not yet
/// validated, or empty if the client gave none.
pub struct NodeOptions {
    /// Address of the remote API, with an optional port.
    pub listen_addr: String,
    /// Address announced to other nodes, with an optional port.
    pub advertise_addr: String,
    /// Address of the paired Engine's overlay traffic.
    pub data_path_addr: String,
    /// Initial availability.
    pub availability: Option<Availability>,
}

/// Settings that apply when a cluster is created. Empty or zero selects the default.
pub struct ClusterOptions {
    /// Whether managers encrypt their keys with an unlock key.
    pub autolock: bool,
    /// Address pools for overlay networks, in CIDR notation.
    pub address_pools: Vec<String>,
    /// Prefix length of the subnets taken from the pools.
    pub subnet_size: u32,
    /// UDP port of overlay traffic.
    pub data_path_port: u32,
}
