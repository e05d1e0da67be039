//! `swarmd`: argument parsing, logging and signal handling around the node daemon.

// Rustdoc mistakes HOST[:PORT] in help texts for a link.
#![allow(rustdoc::broken_intra_doc_links)]

mod args;
mod config_file;
#[cfg(feature = "failpoints")]
mod crash;
mod dev;
mod jemalloc;
mod leave;
mod notify;
#[cfg(test)]
#[path = "../../testutil/reference/commands.rs"]
mod reference;
mod runtime;
mod settings;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory as _, Parser as _};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

use args::{Cli, Command, KeyFlags, LogLevel};
use swarm_manager::cli::layout;
use swarm_manager::cli::mistakes::{self, Redirect};
use swarm_manager::cli::output::{error_chain, print_completion, print_line};
use swarm_manager::identity::enroll::start::StartError;
use swarm_manager::node::daemon::{Daemon, DaemonConfig, run_proxy};
use swarm_manager::node::{NodeConfig, NodeError, PreflightError, offline};
use swarm_manager::note;
use swarm_manager::plan;
use swarm_manager::raft::RecoveryRequest;
use swarm_manager::spawn::raise_open_files_limit;
use swarm_manager::storage::dir::state_dir::{StateDir, StateDirError};
use swarm_manager::storage::external::helper;

/// The exit code that clap uses for usage errors. The systemd unit does not restart after it.
const EXIT_USAGE: u8 = 2;
/// The time for which a stopped node waits for its remaining blocking calls. One that hangs, as on
/// Docker's disk, must not keep the process alive.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const TOKEN_HINT: &str = "A join token looks like SWMTKN-1-<digest>-<secret>. To get one, run `swarmctl cluster \
     tokens` or `swarmctl token create` on a manager.";
const PORT_HINT: &str = "If Docker manages a swarm on this host, take it over with `swarmctl migrate`. \
     Otherwise choose another address with --listen-addr.";
const REDIRECTS: &[Redirect] = &[
    (
        &["init", "join"],
        "with the package, run `docker swarm init` on the first host, and `docker swarm join` on \
         the others; to try it out, run `swarmd dev`",
    ),
    (
        &["status", "doctor"],
        "run `swarmctl cluster status` or `swarmctl doctor`; for the process, run `systemctl status \
         swarmd`",
    ),
    (
        &["start", "stop", "restart", "reload"],
        "systemd runs swarmd, as with `systemctl restart swarmd`",
    ),
    (
        &["backup", "restore"],
        "run `swarmctl backup create`, or see `swarm-db restore --help`",
    ),
];

fn main() -> ExitCode {
    swarm_manager::spawn::disable_core_dumps();
    // RocksDB and raft-engine create files with the default mode; keep them private. Sockets and
    // task processes set their own modes.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    #[cfg(feature = "failpoints")]
    crash::arm_failpoints();

    layout::enable();
    let args = match config_file::extend_args(std::env::args_os().collect()) {
        Ok(args) => args,
        Err(error) => return usage_error(error),
    };
    let cli = Cli::try_parse_from(&args)
        .map_err(|error| mistakes::redirect(error, &Cli::command(), &args, REDIRECTS))
        .unwrap_or_else(|error| error.exit());

    dispatch(cli).unwrap_or_else(|error| {
        note!("Error: {}", error_chain(&error));
        if let Some(NodeError::Identity(StartError::Token(_))) = error.downcast_ref() {
            note!("{TOKEN_HINT}");
            return ExitCode::from(EXIT_USAGE);
        }
        if let Some(NodeError::Listen(_)) = error.downcast_ref() {
            note!("{PORT_HINT}");
        }
        if matches!(error.downcast_ref(), Some(NodeError::Manager(error)) if error.is_copy()) {
            return ExitCode::from(EXIT_USAGE);
        }
        ExitCode::FAILURE
    })
}

/// Prints an error that a restart would not resolve, and returns its exit code.
fn usage_error(error: anyhow::Error) -> ExitCode {
    note!("Error: {}", error_chain(&error));
    ExitCode::from(EXIT_USAGE)
}

fn dispatch(cli: Cli) -> anyhow::Result<ExitCode> {
    match cli.command {
        Some(Command::Completion { shell }) => print_completion::<Cli>(shell, "swarmd")?,
        Some(Command::ManPages { dir }) => clap_mangen::generate_to(Cli::command(), dir)?,
        Some(Command::RunPlan) => plan::run()?,
        Some(Command::RunHelper) => helper::run()?,
        Some(Command::Leave {
            state_dir, force, ..
        }) => runtime::build()?.block_on(leave::run(&state_dir, force))?,
        Some(Command::Dev {
            state_dir,
            listen_control_api,
            log_level,
        }) => {
            start_logging(log_level, /* json */ false)?;
            let run =
                async { dev::run(state_dir, listen_control_api, shutdown_on_signal()?).await };
            runtime::build()?.block_on(run)?;
        }
        Some(Command::Proxy {
            listen,
            engine,
            manager,
        }) => {
            start_logging(LogLevel::default(), /* json */ false)?;
            let mut socket = settings::api_socket(listen.into(), None)?;
            socket.inherited = notify::Inherited::take()?.socket;

            // One thread is enough to copy bytes, and keeps the process small.
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(run_proxy(socket, engine, manager))?;
        }
        None => return start_node(cli),
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `swarmd` without a subcommand.
fn start_node(cli: Cli) -> anyhow::Result<ExitCode> {
    start_logging(cli.node.log_level, cli.node.log_json)?;
    raise_open_files_limit();
    helper::enable();

    if cli.node.dry_run {
        let dir = StateDir::open_shared(&cli.node.state_dir)
            .map_err(|error| advise_recover(error.into(), "swarmctl cluster recover --dry-run"))?;
        print_line(
            offline::preview(&dir, &cli.keys.read()?)?
                .to_string()
                .trim_end(),
        )?;
        return Ok(ExitCode::SUCCESS);
    }

    if let Err(error) = settings::validate_flags(&cli.node, &cli.backups) {
        return Ok(usage_error(error));
    }
    let request = cli.node.force_new_cluster.then_some(RecoveryRequest::Flag);
    let configs = settings::load(cli.node, cli.backups, cli.keys.autolock);
    if cli.check_config {
        let checked = configs.and_then(|(_, config)| {
            settings::check_join_token(&config)?;
            settings::check_optional_files(&config)
        });
        return Ok(checked.map_or_else(usage_error, |()| ExitCode::SUCCESS));
    }
    let (mut daemon, mut config) = configs?;

    // Take over what systemd has passed in: the Docker API's socket, and the unlock key of the
    // previous process.
    let inherited = notify::Inherited::take()?;
    if let Some(first) = daemon.api_sockets.first_mut() {
        first.inherited = inherited.socket;
    }
    config.keys.handover = notify::key_handover(inherited.key_memory).map(Into::into);

    // Raft's messages get their own runtime, so that heartbeats do not queue behind requests.
    let runtime = runtime::build()?;
    let raft_runtime = runtime::build_for_raft()?;
    config.raft_runtime = Some(raft_runtime.handle().clone());
    let result = runtime.block_on(run_node(daemon, config, request, cli.keys));

    drop(raft_runtime);
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    result
}

/// Sends logs to standard error. `RUST_LOG` overrides the level.
fn start_logging(level: LogLevel, json: bool) -> anyhow::Result<()> {
    let filter = EnvFilter::builder()
        .with_default_directive(level.to_string().parse()?)
        .from_env_lossy()
        .add_directive("raft_engine::engine=warn".parse()?)
        // h2 warns of each abusive connection, at a rate that the client chooses.
        .add_directive("h2=error".parse()?)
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
    config: NodeConfig,
    request: Option<RecoveryRequest>,
    keys: KeyFlags,
) -> anyhow::Result<ExitCode> {
    let daemon = match Daemon::new(config, daemon, shutdown_on_signal()?) {
        Err(error) if request.is_some() => {
            return Err(advise_recover(error, "swarmctl cluster recover"));
        }
        result => result?,
    };
    let status = daemon.status();

    // The daemon is polled first, so that its sockets are bound before systemd is told it is ready.
    let result = tokio::select! {
        biased;
        result = daemon.run(request, || keys.read()) => result,
        never = notify::report(status.clone()) => match never {},
    };

    let has_started = !status.borrow().id.is_empty();
    match result {
        // Tell systemd not to retry a refused `--force-new-cluster`. A retry would force the
        // recovery unattended, as soon as the other managers happen to be down.
        Err(error) if request.is_some() && !has_started => Ok(usage_error(error)),
        result => result.map(|()| ExitCode::SUCCESS),
    }
}

/// Rewords the error of a `--force-new-cluster` beside a running manager, which can do the same by
/// `command` without being stopped.
fn advise_recover(error: anyhow::Error, command: &str) -> anyhow::Error {
    let cause = match error.downcast_ref() {
        Some(PreflightError::StateDir(cause)) => Some(cause),
        _ => error.downcast_ref(),
    };
    let Some(StateDirError::InUse { path, lock_holder }) = cause else {
        return error;
    };
    anyhow::anyhow!(
        "cannot force a new cluster: the state directory {path} is in use by {lock_holder}; if that \
         is swarmd, run `{command}` instead"
    )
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
            note!("Error: interrupted while stopping");
            std::process::exit(1);
        }
    });
    Ok(token)
}
