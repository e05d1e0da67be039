//! `swarm-bench`: benchmarks for disks and managers.
//!
//! Manager results are printed with the disk's sync rate, measured in the same run.

mod agents;
mod elections;
mod failover;
mod group;
mod join;
mod orchestrate;
mod recovery;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use group::{Group, Plan};
use swarm_manager::agent::exec::process::spawn::raise_open_files_limit;
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use swarm_manager::cli::calibrate::{Calibration, sync_rate};
use swarm_manager::cli::connect::{self, DEFAULT_SOCKET};
use swarm_manager::cli::output::{Format, Row as _, print_completion, print_json, print_text};

/// Duration of the disk measurement before each run.
const CALIBRATION: Duration = Duration::from_secs(2);

/// Maximum number of CPU-bound threads.
const BUSY_MAX: usize = 256;

/// Maximum number of clients. Each has one call in flight on a shared connection.
const CALLERS_MAX: usize = 4096;

const EXAMPLES: &str = "\
Examples:
  swarm-bench disk /var/lib/swarmd
  swarm-bench writes --callers 64 --count 20000
  swarm-bench writes --managers 3 --callers 64
  swarm-bench failover --managers 3 --runs 20
  swarm-bench elections --duration 30m
  swarm-bench recovery --objects 100000
  swarm-bench join --state-mb 150 --mbit 50
  swarm-bench agents 1000
  swarm-bench orchestrate";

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
    Writes {
        /// Control socket of the manager
        #[arg(short, long, env = "SWARM_SOCKET", default_value = DEFAULT_SOCKET)]
        socket: PathBuf,
        /// Number of concurrent clients
        #[arg(long, default_value_t = 64)]
        callers: usize,
        /// Total number of writes
        #[arg(long, default_value_t = 10_000)]
        count: usize,
        /// Payload size of each write
        #[arg(long, default_value_t = 1024)]
        bytes: usize,
        /// Directory whose file system is measured for comparison: the manager's state directory
        #[arg(long, default_value = ".")]
        disk: PathBuf,
        /// Start a temporary cluster of this many managers under --disk instead of using --socket
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=7))]
        managers: Option<u64>,
        /// With --managers: write through a follower
        #[arg(long, requires = "managers")]
        follower: bool,
        /// With --managers: path to swarmd [default: next to this program]
        #[arg(long, requires = "managers")]
        swarmd: Option<PathBuf>,
    },
    /// Measure write unavailability after killing the leader of a temporary cluster
    Failover {
        /// Number of managers
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=7))]
        managers: u64,
        /// Number of times to kill the leader
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1000))]
        runs: u64,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Count spurious elections in a temporary cluster under CPU and write load
    Elections {
        /// Number of managers
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=7))]
        managers: u64,
        /// Duration of the run
        #[arg(long, default_value = "30m", value_parser = humantime::parse_duration)]
        duration: Duration,
        /// Number of CPU-bound threads [default: one per CPU]
        #[arg(long)]
        busy: Option<usize>,
        /// Number of clients writing through each manager
        #[arg(long, default_value_t = 8)]
        callers: usize,
        #[command(flatten)]
        cluster_args: ClusterArgs,
    },
    /// Measure the time from --force-new-cluster to the first acknowledged write
    Recovery(recovery::RecoveryArgs),
    /// Measure write latency while a manager joins over a slow link, is killed or is frozen
    Join(join::JoinArgs),
    /// Join simulated nodes to a running manager
    Agents(agents::AgentsArgs),
    /// Measure how fast services converge on simulated nodes
    Orchestrate(orchestrate::OrchestrateArgs),
    /// Print a completion script for a shell
    Completion { shell: clap_complete::Shell },
}

/// Options for a temporary cluster.
#[derive(clap::Args)]
struct ClusterArgs {
    /// Path to swarmd [default: next to this program]
    #[arg(long)]
    swarmd: Option<PathBuf>,
    /// Parent directory for the temporary state directories
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Extra swarmd flags, after `--`
    #[arg(last = true)]
    flags: Vec<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    let handles_signals = matches!(cli.command, Command::Agents(_));
    // Dropping the future kills its child processes and removes their directories.
    let result = tokio::select! {
        result = run(cli) => result,
        signal_result = shutdown_signal(), if !handles_signals => {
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

async fn run(cli: Cli) -> anyhow::Result<()> {
    match cli.command {
        Command::Disk { dir, duration } => {
            let calibration = calibrate(&dir, duration)?;
            match cli.format {
                Format::Json => print_json(&calibration_json(&calibration))?,
                Format::Table => print_text(&calibration_text(&calibration))?,
            }
        }
        Command::Writes {
            socket,
            callers,
            count,
            bytes,
            disk,
            managers,
            follower,
            swarmd,
        } => {
            anyhow::ensure!(
                (1..=CALLERS_MAX).contains(&callers),
                "--callers must be 1 to {CALLERS_MAX}"
            );
            anyhow::ensure!(count >= callers, "--count must be at least --callers");
            let calibration = calibrate(&disk, CALIBRATION)?;
            // Keep the cluster alive until the measurement ends.
            let (socket, _group) = match managers {
                None => (socket, None),
                Some(managers) => {
                    let cluster_args = ClusterArgs {
                        swarmd,
                        dir: disk,
                        flags: Vec::new(),
                    };
                    let plan = plan(managers, cluster_args)?;
                    let group = Group::start(&plan).await?;
                    let leader = group.wait_healthy().await?;
                    let through = (leader + usize::from(follower)) % group.members.len();
                    (group.members[through].socket.clone(), Some(group))
                }
            };
            let channel = connect::control_socket(&socket).await?;
            let result = writes(ControlClient::new(channel), callers, count, bytes).await?;
            print_writes(cli.format, &calibration, callers, managers, &result)?;
        }
        Command::Failover {
            managers,
            runs,
            cluster_args,
        } => {
            let calibration = calibrate(&cluster_args.dir, CALIBRATION)?;
            let plan = plan(managers, cluster_args)?;
            let times = failover::measure(&plan, runs as usize, |run, time| {
                eprintln!("run {} of {runs}: {time:.2?}", run + 1);
            })
            .await?;
            print_failover(cli.format, &calibration, managers, times)?;
        }
        Command::Elections {
            managers,
            duration,
            busy,
            callers,
            cluster_args,
        } => {
            anyhow::ensure!(
                callers <= CALLERS_MAX,
                "--callers must be at most {CALLERS_MAX}"
            );
            let processors = std::thread::available_parallelism().map_or(1, usize::from);
            let load = elections::Load {
                duration,
                busy: busy.unwrap_or(processors),
                callers,
            };
            anyhow::ensure!(load.busy <= BUSY_MAX, "--busy must be at most {BUSY_MAX}");
            let calibration = calibrate(&cluster_args.dir, CALIBRATION)?;
            let plan = plan(managers, cluster_args)?;
            let result = elections::measure(&plan, &load, |after, elections| {
                eprintln!("after {:.0}s: {elections} elections", after.as_secs_f64());
            })
            .await?;
            print_elections(cli.format, &calibration, managers, &load, &result)?;
        }
        Command::Recovery(args) => recovery::run(cli.format, args).await?,
        Command::Join(args) => join::run(cli.format, args).await?,
        Command::Agents(args) => agents::run(cli.format, args).await?,
        Command::Orchestrate(args) => {
            raise_open_files_limit();
            let calibration = calibrate(&args.dir, CALIBRATION)?;
            let cluster_args = ClusterArgs {
                swarmd: args.swarmd.clone(),
                dir: args.dir.clone(),
                flags: args.flags.clone(),
            };
            let plan = plan(1, cluster_args)?;
            let rows =
                orchestrate::measure(&plan, &args, |row| eprintln!("{}", row.cells().join("  ")));
            orchestrate::print(
                cli.format,
                &calibration,
                &calibration_text(&calibration),
                &rows.await?,
            )?;
        }
        Command::Completion { shell } => {
            print_completion::<Cli>(shell, "swarm-bench")?;
        }
    }
    Ok(())
}

/// Builds the cluster configuration, defaulting to the `swarmd` next to this program.
fn plan(managers: u64, cluster_args: ClusterArgs) -> anyhow::Result<Plan> {
    let swarmd = match cluster_args.swarmd {
        Some(swarmd) => swarmd,
        None => std::env::current_exe()
            .context("cannot locate this executable; use --swarmd")?
            .with_file_name("swarmd"),
    };
    Ok(Plan {
        managers: managers as usize,
        swarmd,
        dir: cluster_args.dir,
        flags: cluster_args.flags,
    })
}

fn calibrate(dir: &Path, duration: Duration) -> anyhow::Result<Calibration> {
    sync_rate(dir, duration)
        .with_context(|| format!("cannot measure the disk under {}", dir.display()))
}

fn calibration_text(calibration: &Calibration) -> String {
    format!(
        "disk: F = {:.0} appends of 4 KiB with fdatasync per second (median {:?}, p99 {:?})\n",
        calibration.syncs_per_second, calibration.median, calibration.p99
    )
}

fn calibration_json(calibration: &Calibration) -> serde_json::Value {
    serde_json::json!({
        "syncs_per_second": calibration.syncs_per_second,
        "median_us": calibration.median.as_micros() as u64,
        "p99_us": calibration.p99.as_micros() as u64,
    })
}

/// Sorted write latencies and the total run time.
struct Writes {
    times: Vec<Duration>,
    total: Duration,
}

/// Returns a percentile of sorted durations.
fn percentile(times: &[Duration], percent: usize) -> Duration {
    let at = times.len() * percent / 100;
    times
        .get(at.min(times.len().saturating_sub(1)))
        .copied()
        .unwrap_or_default()
}

async fn writes(
    client: ControlClient<tonic::transport::Channel>,
    callers: usize,
    count: usize,
    bytes: usize,
) -> anyhow::Result<Writes> {
    let run = new_id();
    let next = Arc::new(AtomicUsize::new(0));
    let start = Instant::now();
    let tasks: Vec<_> = (0..callers)
        .map(|_| {
            tokio::spawn(create_configs(
                client.clone(),
                run.clone(),
                next.clone(),
                count,
                bytes,
            ))
        })
        .collect();
    let mut times = Vec::with_capacity(count);
    let mut ids = Vec::with_capacity(count);
    for task in tasks {
        let (client_times, client_ids) = task.await??;
        times.extend(client_times);
        ids.extend(client_ids);
    }
    let total = start.elapsed();
    remove(client, ids).await?;
    times.sort_unstable();
    Ok(Writes { times, total })
}

/// Creates configs one at a time until the shared counter reaches `count`.
async fn create_configs(
    mut client: ControlClient<tonic::transport::Channel>,
    run: String,
    next: Arc<AtomicUsize>,
    count: usize,
    bytes: usize,
) -> anyhow::Result<(Vec<Duration>, Vec<String>)> {
    let (mut times, mut ids) = (Vec::new(), Vec::new());
    loop {
        let number = next.fetch_add(1, Ordering::Relaxed);
        if number >= count {
            return Ok((times, ids));
        }
        let request = CreateConfigRequest {
            spec: Some(ConfigSpec {
                annotations: Some(Annotations {
                    name: format!("bench-{run}-{number}"),
                    ..Default::default()
                }),
                data: vec![b'x'; bytes],
                ..Default::default()
            }),
        };
        let write_start = Instant::now();
        let created = client.create_config(request).await?.into_inner().config;
        times.push(write_start.elapsed());
        ids.push(created.unwrap_or_default().id);
    }
}

/// Removes the configs that the run created.
async fn remove(
    client: ControlClient<tonic::transport::Channel>,
    ids: Vec<String>,
) -> anyhow::Result<()> {
    const REMOVAL_CONCURRENCY: usize = 64;
    for chunk in ids.chunks(REMOVAL_CONCURRENCY) {
        let removals = chunk.iter().map(|id| {
            let mut client = client.clone();
            let request = RemoveConfigRequest {
                config_id: id.clone(),
            };
            async move { client.remove_config(request).await }
        });
        futures::future::try_join_all(removals).await?;
    }
    Ok(())
}

fn print_failover(
    format: Format,
    calibration: &Calibration,
    managers: u64,
    mut times: Vec<Duration>,
) -> anyhow::Result<()> {
    times.sort_unstable();
    let [min, median, max] = [0, 50, 100].map(|percent| percentile(&times, percent));
    match format {
        Format::Json => print_json(&serde_json::json!({
            "disk": calibration_json(calibration),
            "managers": managers,
            "runs": times.len(),
            "min_ms": min.as_millis() as u64,
            "median_ms": median.as_millis() as u64,
            "max_ms": max.as_millis() as u64,
        }))?,
        Format::Table => print_text(&format!(
            "{}{managers} managers, leader killed {} times: next acknowledged write after min {min:.2?}, median {median:.2?}, max {max:.2?}\n",
            calibration_text(calibration),
            times.len(),
        ))?,
    }
    Ok(())
}

fn print_elections(
    format: Format,
    calibration: &Calibration,
    managers: u64,
    load: &elections::Load,
    result: &elections::ElectionStats,
) -> anyhow::Result<()> {
    let rate = result.writes as f64 / result.duration.as_secs_f64();
    match format {
        Format::Json => print_json(&serde_json::json!({
            "disk": calibration_json(calibration),
            "managers": managers,
            "busy_threads": load.busy,
            "callers_per_manager": load.callers,
            "seconds": result.duration.as_secs(),
            "elections": result.elections,
            "writes": result.writes,
            "writes_per_second": rate,
            "failed_writes": result.failed,
            "silence_max_ms": result.silence_max.as_millis() as u64,
        }))?,
        Format::Table => print_text(&format!(
            "{}{managers} managers, {} busy threads, {} callers at each: {} elections in {:.0?}; {rate:.0} acknowledged writes/s, {} failed, longest silence {:.2?}\n",
            calibration_text(calibration),
            load.busy,
            load.callers,
            result.elections,
            result.duration,
            result.failed,
            result.silence_max,
        ))?,
    }
    Ok(())
}

fn print_writes(
    format: Format,
    calibration: &Calibration,
    callers: usize,
    managers: Option<u64>,
    result: &Writes,
) -> anyhow::Result<()> {
    let group = managers.map_or_else(String::new, |count| {
        format!("{count} managers on one disk, ")
    });
    let rate = result.times.len() as f64 / result.total.as_secs_f64();
    let ratio = rate / calibration.syncs_per_second;
    let [p50, p90, p99] = [50, 90, 99].map(|percent| percentile(&result.times, percent));
    match format {
        Format::Json => print_json(&serde_json::json!({
            "disk": calibration_json(calibration),
            "managers": managers,
            "callers": callers,
            "writes": result.times.len(),
            "writes_per_second": rate,
            "ratio_to_disk": ratio,
            "p50_us": p50.as_micros() as u64,
            "p90_us": p90.as_micros() as u64,
            "p99_us": p99.as_micros() as u64,
        }))?,
        Format::Table => print_text(&format!(
            "{}{group}{callers} callers: {rate:.0} acknowledged writes/s = {ratio:.2} F (p50 {p50:.1?}, p90 {p90:.1?}, p99 {p99:.1?})\n",
            calibration_text(calibration)
        ))?,
    }
    Ok(())
}
