//! `swarmd`: argument parsing, logging and signal handling around the node daemon.

// Rustdoc mistakes HOST[:PORT] in help texts for a link.
#![allow(rustdoc::broken_intra_doc_links)]

mod args;
mod config_file;
#[cfg(feature = "failpoints")]
mod crash;
mod dev;
mod executor;
mod leave;
mod notify;
mod preview;

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::{CommandFactory as _, Parser as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use args::{BackupFlags, Cli, Command, KeyFlags, LogLevel, NodeFlags};
use swarm_manager::agent::exec::process::spawn::raise_open_files_limit;
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::cli::output::{error_chain, print_completion};
use swarm_manager::identity::CaPassphrases;
use swarm_manager::identity::enroll::start::StartError;
use swarm_manager::node::addresses::{advertise, all_addresses, parse_socket_addr};
use swarm_manager::node::daemon::{ApiSocket, Daemon, DaemonConfig, claim_flag};
use swarm_manager::node::{NodeConfig, NodeError, NodeKeys};
use swarm_manager::services::admin::backups::{BackupOptions, read_passphrase};
use swarm_manager::storage::safety::OneShotFlag;

/// The shortest `--backup-interval`, apart from 0, which disables the schedule.
const BACKUP_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The exit code that clap uses for usage errors. The systemd unit does not restart after it.
const EXIT_USAGE: u8 = 2;
const TOKEN_HINT: &str = "A join token looks like SWMTKN-1-<digest>-<secret>. To get one, run `swarmctl cluster \
     tokens` or `swarmctl token create` on a manager.";

/// The minimum number of tokio workers. The raft loop and the applier have their own threads.
const WORKER_THREADS_MIN: usize = 2;

fn main() -> ExitCode {
    // RocksDB and raft-engine create files with the default mode; keep them private. Sockets and
    // task processes set their own modes.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    #[cfg(feature = "failpoints")]
    crash::arm_failpoints();
    let cli = match config_file::extend_args(std::env::args_os().collect()) {
        Ok(args) => Cli::parse_from(args),
        Err(error) => {
            eprintln!("Error: {error:#}");
            return ExitCode::from(EXIT_USAGE);
        }
    };
    let result = match cli.unsupported_flag() {
        Some(flag) => Err(anyhow::anyhow!("{flag} is not supported")),
        None => dispatch(cli),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            eprintln!("Error: {}", error_chain(&error));
            if let Some(NodeError::Identity(StartError::Token(_))) = error.downcast_ref() {
                eprintln!("{TOKEN_HINT}");
                return ExitCode::from(EXIT_USAGE);
            }
            ExitCode::FAILURE
        }
    }
}

fn dispatch(cli: Cli) -> anyhow::Result<ExitCode> {
    match cli.command {
        Some(Command::Shim { .. }) => Ok(swarm_manager::agent::exec::process::shim_main()),
        Some(Command::Completion { shell }) => {
            print_completion::<Cli>(shell, "swarmd")?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::ManPages { dir }) => {
            clap_mangen::generate_to(Cli::command(), dir)?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Leave {
            state_dir, force, ..
        }) => {
            build_runtime()?.block_on(leave::run(&state_dir, force))?;
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Dev {
            state_dir,
            listen_control_api,
            log_level,
        }) => {
            start_logging(log_level, false)?;
            build_runtime()?.block_on(dev::run(state_dir, listen_control_api))?;
            Ok(ExitCode::SUCCESS)
        }
        None => {
            start_logging(cli.node.log_level, cli.node.log_json)?;
            raise_open_files_limit();
            if cli.node.dry_run {
                preview::print(&cli.node, &cli.keys)?;
                return Ok(ExitCode::SUCCESS);
            }
            if let Err(error) = validate_flags(&cli.node, &cli.backups) {
                eprintln!("Error: {}", error_chain(&error));
                return Ok(ExitCode::from(EXIT_USAGE));
            }
            let claimed_flag = claim_recovery_flag(&cli.node)?;
            let backups = backup_options(cli.backups)?;
            let daemon = daemon_config(&cli.node)?;
            build_runtime()?.block_on(run_node(daemon, cli.node, claimed_flag, backups, cli.keys))
        }
    }
}

/// Claims the one-shot flag, if any, that could discard acknowledged writes, so that it takes effect
/// only in this process (see [`claim_flag`]). `--rejoin` carries that risk only with `--join-addr`.
fn claim_recovery_flag(flags: &NodeFlags) -> anyhow::Result<Option<OneShotFlag>> {
    if flags.force_new_cluster {
        claim_flag(&flags.state_dir, OneShotFlag::ForceNewCluster)
    } else if flags.rejoin && flags.join_addr.is_some() {
        claim_flag(&flags.state_dir, OneShotFlag::Rejoin)
    } else {
        Ok(None)
    }
}

/// Builds the runtime, naming its workers `net` and its blocking threads `blocking`. Tokio does not
/// say which kind a thread is, but it starts all workers first.
fn build_runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let threads = std::thread::available_parallelism().map_or(WORKER_THREADS_MIN, |n| n.get());
    let threads = threads.max(WORKER_THREADS_MIN);
    let threads_started = AtomicUsize::new(0);
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name_fn(move || {
            let is_worker = threads_started.fetch_add(1, Ordering::Relaxed) < threads;
            if is_worker { "net" } else { "blocking" }.to_owned()
        })
        .enable_all()
        .build()
        .context("cannot start the async runtime")
}

/// Sends logs to standard error. `RUST_LOG` overrides the level.
fn start_logging(level: LogLevel, json: bool) -> anyhow::Result<()> {
    let filter = EnvFilter::builder()
        .with_default_directive(level.directive().parse()?)
        .from_env_lossy()
        .add_directive("raft_engine::engine=warn".parse()?)
        // raft-engine mistakes preallocated zeros for corruption; our log scan finds real cases.
        .add_directive("raft_engine::file_pipe_log::pipe_builder=error".parse()?);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr);
    let result = if json {
        builder.json().try_init()
    } else {
        builder.try_init()
    };
    result.map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))
}

async fn run_node(
    daemon: DaemonConfig,
    flags: NodeFlags,
    claimed_flag: Option<OneShotFlag>,
    backups: BackupOptions,
    keys: KeyFlags,
) -> anyhow::Result<ExitCode> {
    let has_one_shot_flag = flags.force_new_cluster || claimed_flag.is_some();
    let config = NodeConfig {
        claimed_flag,
        backups,
        keys: NodeKeys {
            autolock: keys.autolock,
            unlock_key: None,
            ca_passphrases: Arc::new(CaPassphrases::from_env()?),
        },
        ..node_config(flags)?
    };
    let daemon = Daemon::new(config, daemon, shutdown_on_signal()?)?;
    let status = daemon.status();
    // The daemon is polled first, so that its sockets are bound before systemd is told it is ready.
    let result = tokio::select! {
        biased;
        result = daemon.run(|| keys.read()) => result,
        never = notify::report(status.clone()) => match never {},
    };
    let has_started = !status.borrow().id.is_empty();
    match result {
        // The one-shot flag is used up, so another start would fail too. Tell systemd not to retry.
        Err(error) if has_one_shot_flag && !has_started => {
            eprintln!("Error: {}", error_chain(&error));
            Ok(ExitCode::from(EXIT_USAGE))
        }
        result => result.map(|()| ExitCode::SUCCESS),
    }
}

/// Builds the daemon's configuration. Must run before any thread is started, because taking the
/// socket that systemd has passed in modifies the environment.
fn daemon_config(flags: &NodeFlags) -> anyhow::Result<DaemonConfig> {
    let mut api_socket = None;
    if let Some(path) = flags.listen_docker_api.clone() {
        let own_group = rustix::process::getegid().as_raw();
        let group = match &flags.docker_api_group {
            Some(name) => group_id(name)?,
            None if rustix::process::geteuid().is_root() => group_id("docker").unwrap_or(own_group),
            None => own_group,
        };
        let inherited = listenfd::ListenFd::from_env().take_unix_listener(0);
        let inherited = inherited.context("cannot use the inherited socket")?;
        api_socket = Some(ApiSocket {
            path,
            group,
            inherited,
        });
    }
    Ok(DaemonConfig {
        wait_for_init: flags.wait_for_init,
        api_socket,
        engine_socket: flags.pair_engine.clone(),
    })
}

/// Rejects values that no restart can make valid. Addresses and files are not checked here, because
/// a missing one may exist by the next start.
fn validate_flags(flags: &NodeFlags, backups: &BackupFlags) -> anyhow::Result<()> {
    if flags.join_token.is_some() && flags.join_addr.is_none() {
        bail!("--join-token needs --join-addr: the address of a manager of the cluster");
    }
    if flags.raft_tick.is_zero() {
        bail!("--raft-tick must be longer than zero");
    }
    if flags.heartbeat_tick == 0 || flags.election_tick <= flags.heartbeat_tick {
        bail!("--election-tick must be larger than --heartbeat-tick, which must be at least 1");
    }
    let interval = backups.backup_interval;
    if !interval.is_zero() && interval < BACKUP_INTERVAL_MIN {
        bail!("--backup-interval must be 0s or at least {BACKUP_INTERVAL_MIN:?}");
    }
    if backups.backup_keep == 0 {
        bail!("--backup-keep must be at least 1");
    }
    parse_availability(&flags.availability)?;
    flags.network.config()?;
    executor::factory(flags).map(drop)
}

fn node_config(flags: NodeFlags) -> anyhow::Result<NodeConfig> {
    // The paired Engine is a node too and reports the plain hostname; keep the two names distinct.
    let paired_hostname = flags.pair_engine.is_some().then(|| {
        format!(
            "{}-swarmd",
            rustix::system::uname().nodename().to_string_lossy()
        )
    });
    let control_group = flags.control_group.as_deref().map(group_id).transpose()?;
    let listen_remote = parse_socket_addr("--listen-addr", &flags.listen_addr)?;
    if let Some(address) = &flags.advertise_addr {
        // Validate it now: a worker would otherwise notice a bad address only once it is promoted.
        advertise(Some(address), listen_remote, &all_addresses()?)?;
    }
    Ok(NodeConfig {
        listen_remote,
        availability: parse_availability(&flags.availability)?,
        network: flags.network.config()?,
        executor: executor::factory(&flags)?,
        state_dir: flags.state_dir,
        join_addr: flags.join_addr,
        join_token: flags.join_token,
        hostname: flags.hostname.or(paired_hostname),
        advertise_remote: flags.advertise_addr,
        control_socket: flags.listen_control_api,
        control_group,
        metrics: flags.listen_metrics,
        ui: flags.listen_ui,
        raft_tick: flags.raft_tick,
        heartbeat_ticks: flags.heartbeat_tick,
        election_ticks: flags.election_tick,
        accept_log_loss: flags.accept_log_loss,
        allow_engine_managers: flags.allow_engine_managers,
        gossip: flags.gossip == args::GossipMode::Auto && flags.pair_engine.is_none(),
        backups: BackupOptions::default(),
        force_new_cluster: flags.force_new_cluster,
        discard_uncommitted: flags.discard_uncommitted,
        rejoin: flags.rejoin,
        claimed_flag: None,
        keys: NodeKeys::default(),
    })
}

fn backup_options(flags: BackupFlags) -> anyhow::Result<BackupOptions> {
    let interval = flags.backup_interval;
    let absolute = |path: PathBuf| {
        std::path::absolute(&path).with_context(|| format!("cannot use {}", path.display()))
    };
    if let Some(path) = &flags.backup_passphrase_file {
        // Fail at startup rather than at the first backup.
        read_passphrase(path)?;
    }
    Ok(BackupOptions {
        interval: (flags.backup_dir.is_some() && !interval.is_zero()).then_some(interval),
        directory: flags.backup_dir.map(absolute).transpose()?,
        keep: flags.backup_keep as usize,
        passphrase_file: flags.backup_passphrase_file.map(absolute).transpose()?,
    })
}

fn parse_availability(text: &str) -> anyhow::Result<Availability> {
    match text {
        "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        other => bail!("invalid --availability {other:?}: active, pause or drain"),
    }
}

/// Resolves a group name or number to its ID.
fn group_id(group: &str) -> anyhow::Result<u32> {
    if let Ok(id) = group.parse() {
        return Ok(id);
    }
    let groups = std::fs::read_to_string("/etc/group").context("cannot read /etc/group")?;
    groups
        .lines()
        .filter_map(|line| {
            let mut fields = line.split(':');
            (fields.next() == Some(group)).then(|| fields.nth(1)?.parse().ok())?
        })
        .next()
        .with_context(|| format!("this system has no group {group:?}"))
}

/// Returns a token that SIGINT or SIGTERM cancels. A further SIGINT exits immediately.
fn shutdown_on_signal() -> anyhow::Result<CancellationToken> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let shutdown = CancellationToken::new();
    let token = shutdown.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        shutdown.cancel();
        if interrupt.recv().await.is_some() {
            eprintln!("Error: interrupted while stopping");
            std::process::exit(1);
        }
    });
    Ok(token)
}
