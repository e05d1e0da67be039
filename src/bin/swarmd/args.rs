//! Command-line flags.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use ipnet::Ipv4Net;

use swarm_manager::agent::exec::Executor;
use swarm_manager::api::network::NetworkConfig;
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::cli::connect::DEFAULT_SOCKET;
use swarm_manager::cli::unlock::{self, UnlockArgs};
use swarm_manager::docker_api::ListenerSetting;
use swarm_manager::identity::UnlockKey;
use swarm_manager::storage::dir::remedy::PACKAGED_DIR;

const EXAMPLES: &str = "\
Examples:
  swarmd dev
      Start a temporary one-node cluster
  swarmd --wait-for-init --listen-docker-api /run/docker.sock \\
    --pair-engine /run/docker-engine.sock
      Pair with this host's Docker Engine and wait for `docker swarm init` or
      `join`
  swarmd --state-dir /var/lib/swarmd --advertise-addr 10.0.0.5
      Create a cluster, or restart its first manager
  swarmd --join-addr 10.0.0.5 --join-token SWMTKN-1-...
      Join that cluster
  swarmd --backup-dir /var/backups/swarmd --backup-interval 6h --backup-keep 28
      Back up every six hours and keep a week of backups
  swarmd --unlock-key-file /run/secrets/swarm.key
      Start a locked manager without waiting for `swarmctl unlock`";

#[derive(Parser)]
#[command(name = "swarmd", version, about = "Run a Swarm manager or worker", after_help = EXAMPLES)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Cli {
    #[command(flatten)]
    config: ConfigFlag,
    /// Check the flags, the environment and the configuration file, and exit. `systemctl reload
    /// swarmd` runs this check before it restarts swarmd
    #[arg(long)]
    pub check_config: bool,
    #[command(flatten)]
    pub node: NodeFlags,
    #[command(flatten)]
    pub backups: BackupFlags,
    #[command(flatten)]
    pub keys: KeyFlags,
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Args)]
pub struct ConfigFlag {
    /// TOML file whose keys are long flag names; the command line overrides it (default:
    /// /etc/swarmd/swarmd.toml, if it exists)
    #[arg(
        long,
        value_name = "FILE",
        env = "SWARMD_CONFIG",
        hide_env_values = true
    )]
    config: Option<PathBuf>,
}

#[derive(Subcommand)]
pub enum Command {
    /// Start a temporary one-node cluster on loopback, and print the commands to deploy a stack
    #[command(after_help = "Example:\n  swarmd dev --state-dir ./try")]
    Dev {
        /// State directory (default: a temporary directory)
        #[arg(short = 'd', long)]
        state_dir: Option<PathBuf>,
        /// Control socket (default: control.sock in the state directory)
        #[arg(long)]
        listen_control_api: Option<PathBuf>,
        #[arg(short, long, value_enum, default_value_t = LogLevel::Warn)]
        log_level: LogLevel,
    },
    /// Leave the cluster, erasing this node's state
    #[command(after_help = "\
Example:
  swarmd leave --state-dir /var/lib/swarmd

Run this while swarmd is running. The node stays listed as down until
`swarmctl node rm`.")]
    Leave {
        #[command(flatten)]
        config: ConfigFlag,
        /// State directory of the node
        #[arg(short = 'd', long, default_value = PACKAGED_DIR)]
        state_dir: PathBuf,
        /// Leave even if the cluster would lose its quorum. A manager that cannot be demoted
        /// moves its state to the quarantine directory
        #[arg(short, long)]
        force: bool,
    },
    /// Serve the Docker socket, so that commands like `docker ps` work while the manager is down
    #[command(after_help = "\
Example:
  swarmd proxy --listen /run/docker.sock --engine /run/docker-engine.sock \\
    --manager /run/swarmd-docker.sock")]
    Proxy {
        /// Socket to serve, which systemd may pass in
        #[arg(long, value_name = "PATH")]
        listen: PathBuf,
        /// Socket of the Docker Engine
        #[arg(long, value_name = "PATH")]
        engine: PathBuf,
        /// Socket that the manager serves with --listen-docker-api
        #[arg(long, value_name = "PATH")]
        manager: PathBuf,
    },
    /// Print a completion script for a shell
    Completion { shell: clap_complete::Shell },
    /// Write the man pages into a directory
    #[command(hide = true)]
    ManPages { dir: PathBuf },
    /// Make a plan for the manager that has started this process
    #[command(hide = true)]
    RunPlan,
    /// Use a share for the manager that has started this process
    #[command(hide = true)]
    RunHelper,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, ValueEnum, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub enum LogLevel {
    Trace,
    Debug,
    #[default]
    Info,
    Warn,
    #[value(alias = "fatal", alias = "panic")]
    Error,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum GossipMode {
    /// Listen unless an Engine of this cluster runs on this host
    #[default]
    Auto,
    /// Never listen
    Off,
}

#[derive(Args)]
pub struct NodeFlags {
    /// Log level; logs go to standard error
    #[arg(short, long, value_enum, default_value_t)]
    pub log_level: LogLevel,
    /// Write logs as JSON
    #[arg(long)]
    pub log_json: bool,
    /// Directory for certificates and raft data
    #[arg(short = 'd', long, default_value = PACKAGED_DIR)]
    pub state_dir: PathBuf,
    /// Manager to join through, HOST[:PORT]
    #[arg(long)]
    pub join_addr: Option<String>,
    /// Worker or manager join token
    #[arg(long, env = "SWARM_JOIN_TOKEN", hide_env_values = true)]
    pub join_token: Option<String>,
    /// Hostname to report (default: the system's; with --pair-engine, HOSTNAME-swarmd)
    #[arg(long)]
    pub hostname: Option<String>,
    /// Address to advertise to other nodes: an IP or interface, with an optional port
    #[arg(long, alias = "advertise-remote-api")]
    pub advertise_addr: Option<String>,
    /// Listen address for cluster traffic; the default covers IPv4 and IPv6
    #[arg(long, alias = "listen-remote-api", default_value = "[::]:2377")]
    pub listen_addr: String,
    /// Control socket for swarmctl
    #[arg(long, default_value = DEFAULT_SOCKET)]
    pub listen_control_api: PathBuf,
    /// Group that may use the control socket
    #[arg(long)]
    pub control_group: Option<String>,
    /// Serve the Docker Engine API on PATH or tcp://HOST:PORT; repeatable. Options follow after
    /// commas: role=admin|deploy|view, stack=NAME and network=NAME for deploy, group=GROUP for a
    /// path, and cacert=FILE, cert=FILE and key=FILE for TCP. systemd may pass in the first socket
    #[arg(long, value_name = "ADDRESS[,OPTION]...", help_heading = "Docker")]
    pub listen_docker_api: Vec<ListenerSetting>,
    /// Group of the Docker API sockets without a group= option (default for root: docker, if it
    /// exists)
    #[arg(
        long,
        value_name = "GROUP",
        help_heading = "Docker",
        requires = "listen_docker_api"
    )]
    pub docker_api_group: Option<String>,
    /// If the state directory is empty, wait for `docker swarm init` or `docker swarm join`
    #[arg(
        long,
        help_heading = "Docker",
        requires = "listen_docker_api",
        conflicts_with = "join_token"
    )]
    pub wait_for_init: bool,
    /// Pair with the Docker Engine at this socket: it runs the containers, and both act as one node
    #[arg(
        long,
        value_name = "SOCKET",
        help_heading = "Docker",
        conflicts_with = "executor"
    )]
    pub pair_engine: Option<PathBuf>,
    /// systemd unit of the paired Engine; while it is stopped, swarmd does not use the Engine's
    /// socket, which would start it
    #[arg(
        long,
        value_name = "UNIT",
        help_heading = "Docker",
        requires = "pair_engine"
    )]
    pub pair_engine_unit: Option<String>,
    /// Listen address for /metrics and /healthz, such as 127.0.0.1:9325
    #[arg(long)]
    pub listen_metrics: Option<std::net::SocketAddr>,
    /// Loopback address for the read-only status page, such as 127.0.0.1:9324
    #[arg(long, value_parser = loopback_address)]
    pub listen_ui: Option<std::net::SocketAddr>,
    /// Webhook, such as Slack's, that gets findings and automatic rollbacks as JSON. Set it in the
    /// configuration file, because every user can read a command line
    // A string, because clap would quote an invalid value with its token.
    #[arg(long, value_name = "URL", help_heading = "Notifications")]
    pub notify_url: Option<String>,
    /// Shell command that gets the same JSON on standard input
    #[arg(long, value_name = "COMMAND", help_heading = "Notifications")]
    pub notify_command: Option<String>,
    /// How swarmd itself runs tasks, for development and tests; Docker Engines run the containers
    #[arg(long, value_enum, default_value_t)]
    pub executor: Executor,
    /// Initial availability: active, pause or drain
    #[arg(long, default_value = "active", value_parser = availability)]
    pub availability: Availability,
    #[command(flatten)]
    pub network: NetworkFlags,
    /// Duration of a raft tick. A shorter one replaces a silent leader sooner, but lets a slow disk
    /// or link fail requests
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    pub raft_tick: Duration,
    /// Raft heartbeat interval, in ticks
    #[arg(long, default_value_t = 1)]
    pub heartbeat_tick: u32,
    /// Election timeout, in ticks
    #[arg(long, default_value_t = 10)]
    pub election_tick: u32,
    /// Make this the only manager, as `swarmctl cluster recover` does for a running one. Acts once:
    /// to use the flag again, first start without it
    #[arg(long)]
    pub force_new_cluster: bool,
    /// Show what --force-new-cluster would do, without changing anything
    #[arg(long, requires = "force_new_cluster")]
    pub dry_run: bool,
    /// Allow Docker Engines to be managers alongside swarmd, as `swarmctl migrate` requires
    #[arg(long, env = "SWARMD_ALLOW_ENGINE_MANAGERS")]
    pub allow_engine_managers: bool,
    /// Gossip listener on port 7946, through which Engines find each other for overlay networks
    #[arg(long, value_enum, default_value_t)]
    pub gossip: GossipMode,
}

fn loopback_address(text: &str) -> anyhow::Result<std::net::SocketAddr> {
    let address: std::net::SocketAddr = text.parse()?;
    anyhow::ensure!(
        address.ip().is_loopback(),
        "the status page has no authentication; use a loopback address and an SSH tunnel"
    );
    Ok(address)
}

fn availability(text: &str) -> Result<Availability, &'static str> {
    Availability::from_str_name(&text.to_uppercase()).ok_or("expected active, pause or drain")
}

const NETWORK_HEADING: &str = "Networks (new cluster only)";

#[derive(Args)]
pub struct NetworkFlags {
    /// Address pool for the subnets of overlay networks; repeatable (default: 10.0.0.0/8)
    #[arg(long, value_name = "CIDR", value_delimiter = ',', help_heading = NETWORK_HEADING)]
    default_addr_pool: Vec<Ipv4Net>,
    /// Prefix length of the subnets taken from the address pools (default: 24)
    #[arg(long, value_name = "BITS", help_heading = NETWORK_HEADING)]
    default_addr_pool_mask_length: Option<u32>,
    /// Subnet of the ingress network. Every node, published service and task of such a service
    /// uses one address (default: the first subnet of the pools)
    #[arg(long, value_name = "CIDR", help_heading = NETWORK_HEADING)]
    ingress_subnet: Option<Ipv4Net>,
    /// UDP port for overlay traffic, 1024 to 49151 (default: 4789)
    #[arg(long, value_name = "PORT", help_heading = NETWORK_HEADING)]
    data_path_port: Option<u32>,
}

impl NetworkFlags {
    /// Returns the validated settings.
    pub fn config(&self) -> anyhow::Result<NetworkConfig> {
        let config = NetworkConfig {
            default_address_pool: self.default_addr_pool.clone(),
            subnet_size: self.default_addr_pool_mask_length.unwrap_or_default(),
            data_path_port: self.data_path_port.unwrap_or_default(),
            ingress_subnet: self.ingress_subnet,
        };
        config.validate()?;
        Ok(config)
    }
}

/// Scheduled backups.
#[derive(Args)]
#[command(next_help_heading = "Backups")]
pub struct BackupFlags {
    /// Backup directory, outside the state directory and preferably on another disk (default:
    /// /var/backups/swarmd, unless you start swarmd by hand with another state directory than
    /// the host's)
    #[arg(long)]
    pub backup_dir: Option<PathBuf>,
    /// Interval between backups; 0s disables the schedule
    #[arg(long, default_value = "24h", value_parser = humantime::parse_duration, requires = "backup_dir")]
    pub backup_interval: Duration,
    /// Scheduled backups to keep: 7 keeps the newest seven, and the first of each of the last seven
    /// intervals. The others are deleted after a scheduled backup is verified
    #[arg(long, default_value = "7", requires = "backup_dir")]
    pub backup_keep: std::num::NonZeroUsize,
    /// File with the passphrase that encrypts backups; read before each backup
    #[arg(long, requires = "backup_dir")]
    pub backup_passphrase_file: Option<PathBuf>,
    /// Shell command that runs after each verified backup, with its path in $BACKUP
    #[arg(long, value_name = "COMMAND", requires = "backup_dir")]
    pub backup_command: Option<String>,
}

/// The unlock key and its sources.
#[derive(Args)]
#[command(next_help_heading = "Autolock")]
pub struct KeyFlags {
    /// Enable autolock in a new cluster, with the given unlock key or a generated one (see
    /// `swarmctl unlock-key`)
    #[arg(long)]
    pub autolock: bool,
    #[command(flatten)]
    pub unlock: UnlockArgs,
    /// Shell command that prints the unlock key; it runs only if the key is needed
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["unlock_key", "unlock_key_file"])]
    pub unlock_key_command: Option<String>,
}

impl KeyFlags {
    /// Reads the unlock keys, if any were given.
    pub fn read(&self) -> anyhow::Result<Vec<UnlockKey>> {
        match &self.unlock_key_command {
            Some(command) => unlock::from_command(command),
            None => self.unlock.read(),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::builder::Resettable;
    use clap::{CommandFactory as _, FromArgMatches as _};

    use super::*;

    /// A packaged host leaves `--executor` at its default, so no listed flag may depend on it.
    #[test]
    fn help_lists_only_flags_that_a_packaged_host_can_use() {
        assert!(Cli::parse_from(["swarmd"]).node.executor == Executor::None);
        let command = Cli::command();
        let listed = command.get_arguments().filter(|flag| !flag.is_hide_set());
        for flag in listed.filter(|flag| flag.get_id() != "executor") {
            let name = flag.get_long().unwrap();
            let help = flag.get_help().unwrap().to_string();
            assert!(!help.contains("executor"), "--{name}: {help}");
            // Parse the flag alone, with the first of these values that suits it.
            let values =
                ["", "=1", "=1s", "=127.0.0.1:1", "=10.0.0.0/8", "=pause"].map(str::to_owned);
            let choices = flag.get_possible_values();
            let choices = choices.iter().map(|value| format!("={}", value.get_name()));
            let matches = values.into_iter().chain(choices).find_map(|value| {
                let command = Cli::command().mut_args(|flag| flag.requires(Resettable::Reset));
                let args = ["swarmd".to_owned(), format!("--{name}{value}")];
                command.try_get_matches_from(args).ok()
            });
            Cli::from_arg_matches(&matches.expect(name)).unwrap();
        }
    }
}
