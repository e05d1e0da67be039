//! Node configuration.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::agent::exec::Executor;
use crate::api::network::NetworkConfig;
use crate::api::types::node_spec::Availability;
use crate::identity::{CaPassphrases, KeyHandover, UnlockKey};
use crate::manager::PlanOptions;
use crate::services::backups::BackupOptions;
use crate::services::monitor::notify::Notifier;
use crate::services::plugins::Plugins;

/// The configuration of a node.
#[derive(Clone)]
pub struct NodeConfig {
    /// The directory with the node's certificates and raft data.
    pub state_dir: PathBuf,
    /// A manager to join through, as `HOST[:PORT]`. Without one, a new node creates a cluster.
    pub join_addr: Option<String>,
    /// The token that admits a new node.
    pub join_token: Option<String>,
    /// Overrides the system's hostname.
    pub hostname: Option<String>,
    /// The listen address of the manager's remote API.
    pub listen_remote: SocketAddr,
    /// The address announced to other nodes: an IP or interface, with an optional port.
    pub advertise_remote: Option<String>,
    /// The path of the manager's control socket.
    pub control_socket: PathBuf,
    /// The ID of a Unix group that may use the control socket.
    pub control_group: Option<u32>,
    /// The listen address of `/metrics` and `/healthz`.
    pub metrics: Option<SocketAddr>,
    /// The listen address of the status page. It must be a loopback address.
    pub ui: Option<SocketAddr>,
    /// The initial availability of a new node.
    pub availability: Availability,
    /// Network settings, used only when this node creates a cluster.
    pub network: NetworkConfig,
    /// The duration of one raft tick.
    pub raft_tick: Duration,
    /// The runtime that sends and receives raft messages. With `None`, raft shares a runtime with
    /// all node sessions, and thousands of those can delay it until the leader loses its quorum.
    pub raft_runtime: Option<tokio::runtime::Handle>,
    /// The raft leader's heartbeat interval, in ticks.
    pub heartbeat_ticks: u32,
    /// The election timeout, in ticks.
    pub election_ticks: u32,
    /// Allows a raft group with Docker Engine managers.
    pub allow_engine_managers: bool,
    /// Enables the gossip rendezvous, through which Docker Engines find each other.
    pub gossip: bool,
    pub backups: BackupOptions,
    /// `None` if notifications have no receiver.
    pub notifier: Option<Arc<Notifier>>,
    /// The volume and secret plugins of this host.
    pub plugins: Plugins,
    /// Enables plans. Each plan runs the current executable as a child process with the argument
    /// `run-plan`, and the executable must then call [`plan::run`](crate::plan::run).
    pub plans: Option<PlanOptions>,
    /// Key-encryption settings.
    pub keys: NodeKeys,
    pub executor: Executor,
}

impl NodeConfig {
    /// Returns the configuration of a node that creates a cluster, unless `state_dir` already holds
    /// one. It has the default timing, runs no tasks, makes no backups and opens no other port.
    pub fn new(
        state_dir: PathBuf,
        control_socket: PathBuf,
        listen_remote: SocketAddr,
    ) -> NodeConfig {
        NodeConfig {
            state_dir,
            join_addr: None,
            join_token: None,
            hostname: None,
            listen_remote,
            advertise_remote: None,
            control_socket,
            control_group: None,
            metrics: None,
            ui: None,
            availability: Availability::Active,
            network: NetworkConfig::default(),
            raft_tick: Duration::from_secs(1),
            raft_runtime: None,
            heartbeat_ticks: 1,
            election_ticks: 10,
            allow_engine_managers: false,
            gossip: false,
            backups: BackupOptions::default(),
            notifier: None,
            plugins: Plugins::default(),
            plans: None,
            keys: NodeKeys::default(),
            executor: Executor::None,
        }
    }
}

/// The keys and passphrases that encrypt other keys.
#[derive(Debug, Default, Clone)]
pub struct NodeKeys {
    /// Enables autolock in a new cluster, with `unlock_key` or a generated key.
    pub autolock: bool,
    /// The key that decrypts the TLS key and data key of a manager with autolock.
    pub unlock_key: Option<UnlockKey>,
    /// Passes the unlock key to the next process, if a service manager runs this one.
    pub handover: Option<Arc<KeyHandover>>,
    /// The passphrases of the root CA key in the cluster object.
    pub ca_passphrases: Arc<CaPassphrases>,
}
