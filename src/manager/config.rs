//! The configuration of a manager.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::api::network::NetworkConfig;
use crate::api::types::node_spec::Availability;
use crate::identity::SecurityConfig;
use crate::identity::enroll::renewal::RenewalTrigger;
use crate::services::backups::BackupOptions;
use crate::services::monitor::notify::Notifier;
use crate::services::plugins::Plugins;
use crate::services::server::Listener;
use crate::storage::dir::state_dir::StateDir;

/// The settings and resources of one manager.
pub struct ManagerConfig {
    /// The state directory, locked exclusively while the manager runs.
    pub state_dir: Arc<StateDir>,
    pub security: Arc<SecurityConfig>,
    /// The listener for other nodes (the remote port), already bound.
    pub remote: Listener,
    /// The address at which other nodes reach the remote port. Never `0.0.0.0` or `::`.
    pub advertise: SocketAddr,
    /// The path of the control socket.
    pub control_socket: PathBuf,
    /// The numeric ID of the Unix group that may use the control socket.
    pub control_group: Option<u32>,
    /// The address of the metrics endpoint.
    pub metrics: Option<SocketAddr>,
    /// The loopback address of the status page.
    pub ui: Option<SocketAddr>,
    /// The duration of a raft tick.
    pub raft_tick: Duration,
    /// The runtime for raft messages, if it is not the caller's.
    pub raft_runtime: Option<tokio::runtime::Handle>,
    /// Ticks between the leader's heartbeats.
    pub heartbeat_ticks: u32,
    /// Ticks without a heartbeat before an election.
    pub election_ticks: u32,
    /// The availability of this node if it bootstraps the cluster.
    pub availability: Availability,
    /// The network settings of a new cluster.
    pub network: NetworkConfig,
    /// Whether to create a raft group if there is no raft data.
    pub can_bootstrap: bool,
    /// The other known managers, as `host:port`.
    pub managers: Vec<String>,
    /// The backup schedule.
    pub backups: BackupOptions,
    /// `None` if notifications have no receiver.
    pub notifier: Option<Arc<Notifier>>,
    /// The volume and secret plugins of this host.
    pub plugins: Plugins,
    /// `None` if this manager makes no plans.
    pub plans: Option<PlanOptions>,
    /// Whether a new cluster locks its managers.
    pub autolock: bool,
    /// Whether the raft group may have Docker Engine managers.
    pub allow_engine_managers: bool,
    /// Whether to run the gossip rendezvous, through which Docker Engines find each other.
    pub gossip: bool,
    /// The trigger for renewing this node's certificate.
    pub renew: RenewalTrigger,
    /// Cancels a pending join when the node stops.
    pub stop: CancellationToken,
}

/// The settings for `swarmctl plan`.
#[derive(Clone)]
pub struct PlanOptions {
    /// The socket of the paired Engine, which looks up images and knows the local networks.
    pub engine_socket: Option<PathBuf>,
    /// The systemd unit of that Engine, which a plan must not start.
    pub engine_unit: Option<String>,
}

impl ManagerConfig {
    pub(super) fn election_timeout(&self) -> Duration {
        self.raft_tick * self.election_ticks
    }
}
