//! `swarm-bench`: benchmarks for disks and managers.
//!
//! Each benchmark has a module named after its subcommand. Most start a temporary [`cluster`]; a
//! [`testbed`] adds simulated nodes to it. `docs/benchmarks.md` describes the method.

mod agents;
mod churn;
mod cluster;
mod disk;
mod failover;
mod join;
mod orchestrate;
mod requests;
mod services;
mod testbed;
mod timing;
mod writes;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use disk::DiskSpeed;
use swarm_manager::cli::output::{Format, print_completion, print_json, print_line};
use swarm_manager::spawn::raise_open_files_limit;

const EXAMPLES: &str = "\
Examples:
  swarm-bench disk /var/lib/swarmd
  swarm-bench writes --callers 64 --count 20000
  swarm-bench writes --managers 3 --callers 64
  swarm-bench failover --managers 3 --runs 20
  swarm-bench join --state-mb 150 --mbit 50
  swarm-bench agents 1000
  swarm-bench orchestrate --work mix --engine
  swarm-bench churn --duration 30m";

#[derive(Parser)]
#[command(name = "swarm-bench", version, about = "Benchmark a disk or a manager", after_help = EXAMPLES)]
struct Cli {
    /// Output format
    #[arg(long, global = true, value_enum, default_value_t)]
    format: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure synced 4 KiB appends per second in a directory
    Disk {
        #[arg(default_value = ".")]
        dir: PathBuf,
        /// How long to measure
        #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
        duration: Duration,
    },
    /// Measure acknowledged writes per second by creating temporary configs
    Writes(writes::WritesArgs),
    /// Measure write unavailability after killing the leader of a temporary cluster
    Failover(failover::FailoverArgs),
    /// Measure write latency while a manager joins over a slow link, is killed or is frozen
    Join(join::JoinArgs),
    /// Join simulated nodes to a running manager
    Agents(agents::AgentsArgs),
    /// Measure how fast services converge on simulated nodes
    Orchestrate(orchestrate::OrchestrateArgs),
    /// Check that memory and disk use level off under constant change
    Churn(churn::ChurnArgs),
    /// Print a completion script for a shell
    Completion { shell: clap_complete::Shell },
}

// One thread uses the least CPU per request, which leaves the most for the managers.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    raise_open_files_limit();
    let command_handles_signals = matches!(cli.command, Command::Agents(_));
    // On an existing cluster, the first signal only stops the writes, so that they can be undone.
    let must_clean_up = matches!(&cli.command, Command::Writes(args) if args.managers.is_none());
    let stop = CancellationToken::new();
    let abort_signal = async {
        if must_clean_up {
            shutdown_signal().await?;
            eprintln!("Removing the benchmark's configs; interrupt again to leave them.");
            stop.cancel();
        }
        shutdown_signal().await
    };
    // On a signal, dropping the benchmark's future kills its child processes and removes their
    // directories.
    let result = tokio::select! {
        result = run(cli, &stop) => result,
        signal_result = abort_signal, if !command_handles_signals => {
            signal_result.and_then(|()| Err(anyhow::anyhow!("stopped by a signal: nothing was measured")))
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Waits for SIGINT or SIGTERM.
async fn shutdown_signal() -> anyhow::Result<()> {
    let mut terminated = signal(SignalKind::terminate()).context("cannot wait for signals")?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.context("cannot wait for Ctrl-C"),
        _ = terminated.recv() => Ok(()),
    }
}

async fn run(Cli { format, command }: Cli, stop: &CancellationToken) -> anyhow::Result<()> {
    match command {
        Command::Disk { dir, duration } => {
            let speed = DiskSpeed::measure(&dir, duration)?;
            match format {
                Format::Json => print_json(&speed),
                Format::Table => print_line(speed),
            }
        }
        Command::Writes(args) => writes::run(format, args, stop).await,
        Command::Failover(args) => failover::run(format, args).await,
        Command::Join(args) => join::run(format, args).await,
        Command::Agents(args) => agents::run(format, args, shutdown_signal()).await,
        Command::Orchestrate(args) => orchestrate::run(format, args).await,
        Command::Churn(args) => churn::run(format, args).await,
        Command::Completion { shell } => print_completion::<Cli>(shell, "swarm-bench"),
    }
}
