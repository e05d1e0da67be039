//! Validation of the flags, and their conversion to the configuration of the node.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};

use crate::args::{BackupFlags, GossipMode, NodeFlags};
use swarm_manager::docker_api::{ListenAddress, ListenerSetting};
use swarm_manager::identity::{CaPassphrases, JoinToken};
use swarm_manager::manager::PlanOptions;
use swarm_manager::node::addresses::{advertise, all_addresses, parse_socket_addr};
use swarm_manager::node::daemon::{ApiSocket, DaemonConfig};
use swarm_manager::node::{NodeConfig, NodeKeys};
use swarm_manager::services::backups::{BackupOptions, read_passphrase};
use swarm_manager::services::monitor::notify::{Notifier, Receivers};
use swarm_manager::services::plugins::Plugins;

/// The shortest `--backup-interval`, apart from 0, which disables the schedule.
const BACKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Builds the configuration of the daemon and its node, without opening the state directory or any
/// socket.
pub fn load(
    flags: NodeFlags,
    backups: BackupFlags,
    autolock: bool,
) -> anyhow::Result<(DaemonConfig, NodeConfig)> {
    let api_socket = |setting| api_socket(setting, flags.docker_api_group.as_deref());
    let api_sockets = flags.listen_docker_api.iter().cloned().map(api_socket);
    let daemon = DaemonConfig {
        wait_for_init: flags.wait_for_init,
        api_sockets: api_sockets.collect::<anyhow::Result<_>>()?,
        engine_socket: flags.pair_engine.clone(),
        engine_unit: flags.pair_engine_unit.clone(),
    };

    let mut node = node_config(flags)?;
    node.backups = backup_options(backups, daemon.engine_socket.is_some())?;
    node.keys.autolock = autolock;
    node.keys.ca_passphrases = CaPassphrases::from_env()?.into();
    Ok((daemon, node))
}

/// Checks the join token, which a start reads only once it has locked the state directory.
pub fn check_join_token(config: &NodeConfig) -> anyhow::Result<()> {
    if let Some(token) = &config.join_token {
        JoinToken::parse(token).context("cannot use --join-token")?;
    }
    Ok(())
}

/// Checks the files that only backups need. A reload refuses a mistyped name, but a start must not
/// depend on a file that may be on a missing mount.
pub fn check_optional_files(config: &NodeConfig) -> anyhow::Result<()> {
    if let Some(path) = &config.backups.passphrase_file {
        read_passphrase(path)?;
    }
    Ok(())
}

/// Describes a Docker API socket.
pub fn api_socket(setting: ListenerSetting, group: Option<&str>) -> anyhow::Result<ApiSocket> {
    if let ListenAddress::Tcp(_, files) = &setting.address {
        files.check()?;
    }

    let own_group = rustix::process::getegid().as_raw();
    let group = match setting.group.as_deref().or(group) {
        Some(name) => group_id(name)?,
        None if rustix::process::geteuid().is_root() => group_id("docker").unwrap_or(own_group),
        None => own_group,
    };
    Ok(ApiSocket {
        setting,
        group,
        inherited: None,
    })
}

/// Rejects values that no restart can make valid. Addresses and files are not checked here, because
/// a missing one may exist by the next start.
pub fn validate_flags(flags: &NodeFlags, backups: &BackupFlags) -> anyhow::Result<()> {
    if flags.join_token.is_some() && flags.join_addr.is_none() {
        bail!("--join-token needs --join-addr: the address of a manager of the cluster");
    }

    let mut addresses = HashSet::new();
    for ListenerSetting { address, scope, .. } in &flags.listen_docker_api {
        if !addresses.insert(address.to_string()) {
            bail!("--listen-docker-api: {address} is given twice in the flags and the file");
        }
        // Writes are authorized by the leader, and an Engine would allow them all.
        if flags.allow_engine_managers && scope.as_ref().is_some_and(|s| !s.stacks.is_empty()) {
            bail!(
                "--listen-docker-api {address}: an Engine manager would not enforce role=deploy; \
                 remove this listener or --allow-engine-managers, which `swarmctl migrate` sets in \
                 /etc/swarmd/migration.env"
            );
        }
    }

    if flags.raft_tick.is_zero() {
        bail!("--raft-tick must be longer than zero");
    }
    if flags.heartbeat_tick == 0 || flags.election_tick <= flags.heartbeat_tick {
        bail!(
            "--election-tick ({}) must be larger than --heartbeat-tick ({}), which must be at least 1",
            flags.election_tick,
            flags.heartbeat_tick
        );
    }

    let interval = backups.backup_interval;
    if !interval.is_zero() && interval < BACKUP_INTERVAL_MIN {
        bail!("--backup-interval must be 0s or at least {BACKUP_INTERVAL_MIN:?}");
    }

    receivers(flags)?;
    flags.network.config().map(drop)
}

fn receivers(flags: &NodeFlags) -> anyhow::Result<Receivers> {
    Receivers::parse(flags.notify_url.as_deref(), flags.notify_command.as_deref())
}

/// Builds the node's configuration. The caller must fill in `backups` and `keys`.
pub fn node_config(flags: NodeFlags) -> anyhow::Result<NodeConfig> {
    // The paired Engine is a node too and reports the plain hostname; keep the two names distinct.
    let system = rustix::system::uname();
    let system_name = system.nodename().to_string_lossy();
    let paired_hostname = flags
        .pair_engine
        .is_some()
        .then(|| format!("{system_name}-swarmd"));

    let host = flags.hostname.as_deref().unwrap_or(&system_name);
    let notifier = Notifier::new(host.to_owned(), receivers(&flags)?);
    let control_group = flags.control_group.as_deref().map(group_id).transpose()?;

    let listen_remote = parse_socket_addr("--listen-addr", &flags.listen_addr)?;
    if let Some(address) = &flags.advertise_addr {
        // Validate it now: a worker would otherwise notice a bad address only once it is promoted.
        advertise(Some(address), listen_remote, &all_addresses()?)?;
    }

    Ok(NodeConfig {
        listen_remote,
        availability: flags.availability,
        network: flags.network.config()?,
        executor: flags.executor,
        state_dir: flags.state_dir,
        join_addr: flags.join_addr,
        // A token that was pasted, or comes from a file with CRLF, ends with white space.
        join_token: flags.join_token.map(|token| token.trim().to_owned()),
        hostname: flags.hostname.or(paired_hostname),
        advertise_remote: flags.advertise_addr,
        control_socket: flags.listen_control_api,
        control_group,
        metrics: flags.listen_metrics,
        ui: flags.listen_ui,
        raft_tick: flags.raft_tick,
        raft_runtime: None,
        heartbeat_ticks: flags.heartbeat_tick,
        election_ticks: flags.election_tick,
        allow_engine_managers: flags.allow_engine_managers,
        gossip: flags.gossip == GossipMode::Auto && flags.pair_engine.is_none(),
        backups: BackupOptions::default(),
        notifier,
        plugins: Plugins::default(),
        plans: Some(PlanOptions {
            engine_socket: flags.pair_engine,
            engine_unit: flags.pair_engine_unit,
        }),
        keys: NodeKeys::default(),
    })
}

fn backup_options(flags: BackupFlags, is_paired: bool) -> anyhow::Result<BackupOptions> {
    let interval = flags.backup_interval;
    let absolute = |path: PathBuf| {
        std::path::absolute(&path).with_context(|| format!("cannot use {}", path.display()))
    };

    Ok(BackupOptions {
        interval: (flags.backup_dir.is_some() && !interval.is_zero()).then_some(interval),
        directory: flags.backup_dir.map(absolute).transpose()?,
        command: flags.backup_command,
        is_paired,
        keep: flags.backup_keep.get(),
        passphrase_file: flags.backup_passphrase_file.map(absolute).transpose()?,
    })
}

/// Resolves a group name or number to its ID.
fn group_id(group: &str) -> anyhow::Result<u32> {
    let by_name = || Some(uzers::get_group_by_name(group)?.gid());
    let id = group.parse().ok().or_else(by_name);
    id.with_context(|| format!("this system has no group {group:?}"))
}
