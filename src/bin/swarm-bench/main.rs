//! `swarm-bench`: benchmarks for managers.
//!
//! Each benchmark has a module named after its subcommand. Most start a temporary [`cluster`]; a
//! [`testbed`] adds simulated nodes to it. `docs/benchmarks.md` has the results.

mod agents;
mod churn;
mod cluster;
mod disk;
mod failover;
#[path = "../swarmd/jemalloc.rs"]
mod jemalloc;
mod join;
mod orchestrate;
mod plan;
mod requests;
mod services;
mod stacks;
mod storage;
mod testbed;
mod timing;
mod train;
mod writes;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use swarm_manager::cli::output::Format;
use swarm_manager::spawn::raise_open_files_limit;

const EXAMPLES: &str = "\
Examples:
  swarm-bench writes --callers 64 --count 20000
  swarm-bench writes --managers 3 --callers 64
  swarm-bench failover --managers 3 --runs 20
  swarm-bench join --state-mb 150 --mbit 50
  swarm-bench storage --etcd
  swarm-bench agents 1000
  swarm-bench orchestrate --work mix --engine
  swarm-bench plan --nodes 100 --tasks 30000 --configs-mb 500
  swarm-bench churn --duration 30m";

#[derive(Parser)]
#[command(name = "swarm-bench", version, about = "Benchmark a manager", after_help = EXAMPLES)]
struct Cli {
    /// Output format
    #[arg(long, global = true, value_enum, default_value_t)]
    format: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure acknowledged writes per second by creating configs in a temporary cluster
    Writes(writes::WritesArgs),
    /// Measure write unavailability after an event that ends the leader of a temporary cluster
    Failover(failover::FailoverArgs),
    /// Measure write latency while a manager joins over a slow link, is killed or is frozen
    Join(join::JoinArgs),
    /// Measure backups, restores, joins and writes, beside etcd or another build
    Storage(storage::StorageArgs),
    /// Join simulated nodes to a running manager
    Agents(agents::AgentsArgs),
    /// Measure how fast services converge on simulated nodes
    Orchestrate(orchestrate::OrchestrateArgs),
    /// Measure how long the plan of a deploy takes (needs docker on PATH)
    Plan(plan::PlanArgs),
    /// Check that memory and disk use level off under constant change
    Churn(churn::ChurnArgs),
    /// Check that short-lived stacks with unique names leave nothing in memory
    Stacks(stacks::StacksArgs),
    /// Exercise an instrumented swarmd, for the profile-guided optimisation of `make dist`
    Train(train::TrainArgs),
}

// One thread uses the least CPU per request, which leaves the most for the managers.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    raise_open_files_limit();
    let command_handles_signals = matches!(cli.command, Command::Agents(_));

    // On a signal, dropping the benchmark's future kills its child processes and removes their
    // directories.
    let result = tokio::select! {
        result = run(cli) => result,
        signal_result = shutdown_signal(), if !command_handles_signals => {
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

async fn run(Cli { format, command }: Cli) -> anyhow::Result<()> {
    match command {
        Command::Writes(args) => writes::run(format, args).await,
        Command::Failover(args) => failover::run(format, args).await,
        Command::Join(args) => join::run(format, args).await,
        Command::Storage(args) => storage::run(format, args).await,
        Command::Agents(args) => agents::run(format, args, shutdown_signal()).await,
        Command::Orchestrate(args) => orchestrate::run(format, args).await,
        Command::Plan(args) => plan::run(format, args).await,
        Command::Churn(args) => churn::run(format, args).await,
        Command::Stacks(args) => stacks::run(format, args).await,
        Command::Train(args) => train::run(args).await,
    }
}
