//! `swarm-bench`: how fast a disk and a running manager are.
//!
//! Figures of a manager are printed beside the disk's own sync rate, measured in the same run.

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

/// How long the disk is measured before a run.
const CALIBRATION: Duration = Duration::from_secs(2);

/// Most threads that only compute.
const BUSY_MAX: usize = 256;

/// Most callers at once; each is a task with one call in flight on one connection.
const CALLERS_MAX: usize = 4096;

const EXAMPLES: &str = "\
Examples:
  swarm-bench disk /var/lib/swarmd
  swarm-bench writes --callers 64 --count 20000
  swarm-bench writes --managers 3 --callers 64
  swarm-bench failover --managers 3 --runs 20
  swarm-bench elections --length 30m
  swarm-bench recovery --objects 100000
  swarm-bench join --state-mb 150 --mbit 50
  swarm-bench agents 1000
  swarm-bench orchestrate";

#[derive(Parser)]
#[command(name = "swarm-bench", version, about = "Measures a disk or a running manager", after_help = EXAMPLES)]
struct Cli {
    /// How to print the result
    #[arg(long, global = true, value_enum, default_value_t)]
    format: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Appends of 4 KiB with a sync per second, on the file system of a directory
    Disk {
        #[arg(default_value = ".")]
        dir: PathBuf,
        /// How long to measure
        #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
        length: Duration,
    },
    /// Acknowledged writes per second through the control socket: configs are created and removed again
    Writes {
        /// Control socket of the manager
        #[arg(short, long, env = "SWARM_SOCKET", default_value = DEFAULT_SOCKET)]
        socket: PathBuf,
        /// Calls in flight at a time
        #[arg(long, default_value_t = 64)]
        callers: usize,
        /// Writes altogether
        #[arg(long, default_value_t = 10_000)]
        count: usize,
        /// Payload of one write
        #[arg(long, default_value_t = 1024)]
        bytes: usize,
        /// Directory whose file system is measured for comparison: the manager's state directory
        #[arg(long, default_value = ".")]
        disk: PathBuf,
        /// Start a throw-away group of so many managers under --disk and write through its leader, instead
        /// of --socket
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..=7))]
        managers: Option<u64>,
        /// With --managers: write through a manager that does not lead
        #[arg(long, requires = "managers")]
        follower: bool,
        /// With --managers: the program to start [default: the one beside this program]
        #[arg(long, requires = "managers")]
        swarmd: Option<PathBuf>,
    },
    /// Time without acknowledged writes after the leader of a throw-away group on this machine is killed
    Failover {
        /// Managers of the group
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=7))]
        managers: u64,
        /// How often the leader is killed
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1000))]
        runs: u64,
        #[command(flatten)]
        place: Place,
    },
    /// Elections of a throw-away group on this machine while nothing fails and the machine is loaded
    Elections {
        /// Managers of the group
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=7))]
        managers: u64,
        /// How long to watch
        #[arg(long, default_value = "30m", value_parser = humantime::parse_duration)]
        length: Duration,
        /// Threads that keep processors busy [default: one for each processor]
        #[arg(long)]
        busy: Option<usize>,
        /// Callers at each manager that write without pause
        #[arg(long, default_value_t = 8)]
        callers: usize,
        #[command(flatten)]
        place: Place,
    },
    /// Time from the start of a group's last survivor with --force-new-cluster to its first acknowledged write
    Recovery(recovery::Lost),
    /// Write latency while a manager joins over a slow link, is killed or is frozen
    Join(join::JoinArgs),
    /// Simulated nodes that join a running manager, to see how large a cluster it can lead
    Agents(agents::AgentsArgs),
    /// How fast a throw-away manager makes services converge on simulated nodes
    Orchestrate(orchestrate::OrchestrateArgs),
    /// Print a completion script for a shell
    Completion { shell: clap_complete::Shell },
}

/// Where and how a throw-away group is started.
#[derive(clap::Args)]
struct Place {
    /// The program to start [default: the one beside this program]
    #[arg(long)]
    swarmd: Option<PathBuf>,
    /// Where to keep the state directories meanwhile
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Further flags of the managers, after `--`
    #[arg(last = true)]
    flags: Vec<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    let ends_itself = matches!(cli.command, Command::Agents(_));
    // Whatever was started ends, and what it has written is removed, when the run is dropped.
    let result = tokio::select! {
        result = run(cli) => result,
        told = told_to_stop(), if !ends_itself => {
            told.and_then(|()| Err(anyhow::anyhow!("stopped by a signal: nothing was measured")))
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

/// Waits for a signal that asks the program to end.
async fn told_to_stop() -> anyhow::Result<()> {
    let mut terminated = signal(SignalKind::terminate()).context("cannot wait for signals")?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.context("cannot wait for Ctrl-C"),
        _ = terminated.recv() => Ok(()),
    }
}

async fn run(cli: Cli) -> anyhow::Result<()> {
    match cli.command {
        Command::Disk { dir, length } => {
            let found = calibrate(&dir, length)?;
            match cli.format {
                Format::Json => print_json(&calibration_json(&found))?,
                Format::Table => print_text(&calibration_text(&found))?,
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
            let found = calibrate(&disk, CALIBRATION)?;
            // A group lives until everything was measured.
            let (socket, _group) = match managers {
                None => (socket, None),
                Some(managers) => {
                    let place = Place {
                        swarmd,
                        dir: disk,
                        flags: Vec::new(),
                    };
                    let plan = plan(managers, place)?;
                    let group = Group::start(&plan).await?;
                    let leader = group.wait_complete().await?;
                    let through = (leader + usize::from(follower)) % group.members.len();
                    (group.members[through].socket.clone(), Some(group))
                }
            };
            let channel = connect::control_socket(&socket).await?;
            let result = writes(ControlClient::new(channel), callers, count, bytes).await?;
            print_writes(cli.format, &found, callers, managers, &result)?;
        }
        Command::Failover {
            managers,
            runs,
            place,
        } => {
            let found = calibrate(&place.dir, CALIBRATION)?;
            let plan = plan(managers, place)?;
            let times = failover::measure(&plan, runs as usize, |run, time| {
                eprintln!("run {} of {runs}: {time:.2?}", run + 1);
            })
            .await?;
            print_failover(cli.format, &found, managers, times)?;
        }
        Command::Elections {
            managers,
            length,
            busy,
            callers,
            place,
        } => {
            anyhow::ensure!(
                callers <= CALLERS_MAX,
                "--callers must be at most {CALLERS_MAX}"
            );
            let processors = std::thread::available_parallelism().map_or(1, usize::from);
            let load = elections::Load {
                length,
                busy: busy.unwrap_or(processors),
                callers,
            };
            anyhow::ensure!(load.busy <= BUSY_MAX, "--busy must be at most {BUSY_MAX}");
            let found = calibrate(&place.dir, CALIBRATION)?;
            let plan = plan(managers, place)?;
            let seen = elections::measure(&plan, &load, |after, elections| {
                eprintln!("after {:.0}s: {elections} elections", after.as_secs_f64());
            })
            .await?;
            print_elections(cli.format, &found, managers, &load, &seen)?;
        }
        Command::Recovery(lost) => recovery::run(cli.format, lost).await?,
        Command::Join(args) => join::run(cli.format, args).await?,
        Command::Agents(args) => agents::run(cli.format, args).await?,
        Command::Orchestrate(args) => {
            raise_open_files_limit();
            let found = calibrate(&args.dir, CALIBRATION)?;
            let place = Place {
                swarmd: args.swarmd.clone(),
                dir: args.dir.clone(),
                flags: args.flags.clone(),
            };
            let plan = plan(1, place)?;
            let rows =
                orchestrate::measure(&plan, &args, |row| eprintln!("{}", row.cells().join("  ")));
            orchestrate::print(cli.format, &found, &calibration_text(&found), &rows.await?)?;
        }
        Command::Completion { shell } => {
            print_completion::<Cli>(shell, "swarm-bench")?;
        }
    }
    Ok(())
}

/// A group of the `swarmd` that is given, or else lies beside this program.
fn plan(managers: u64, place: Place) -> anyhow::Result<Plan> {
    let swarmd = match place.swarmd {
        Some(swarmd) => swarmd,
        None => std::env::current_exe()
            .context("cannot tell where this program is; use --swarmd")?
            .with_file_name("swarmd"),
    };
    Ok(Plan {
        managers: managers as usize,
        swarmd,
        dir: place.dir,
        flags: place.flags,
    })
}

fn calibrate(dir: &Path, length: Duration) -> anyhow::Result<Calibration> {
    sync_rate(dir, length)
        .with_context(|| format!("cannot measure the disk under {}", dir.display()))
}

fn calibration_text(found: &Calibration) -> String {
    format!(
        "disk: F = {:.0} appends of 4 KiB with fdatasync per second (median {:?}, p99 {:?})\n",
        found.syncs_per_second, found.median, found.p99
    )
}

fn calibration_json(found: &Calibration) -> serde_json::Value {
    serde_json::json!({
        "syncs_per_second": found.syncs_per_second,
        "median_us": found.median.as_micros() as u64,
        "p99_us": found.p99.as_micros() as u64,
    })
}

/// Times of all acknowledged writes, sorted, and of the whole run.
struct Writes {
    times: Vec<Duration>,
    total: Duration,
}

/// A percentile of sorted times.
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
    let begin = Instant::now();
    let tasks: Vec<_> = (0..callers)
        .map(|_| {
            tokio::spawn(create_some(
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
        let (some_times, some_ids) = task.await??;
        times.extend(some_times);
        ids.extend(some_ids);
    }
    let total = begin.elapsed();
    remove(client, ids).await?;
    times.sort_unstable();
    Ok(Writes { times, total })
}

/// One caller: takes the next number until all are taken, one call at a time.
async fn create_some(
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
        let one = Instant::now();
        let created = client.create_config(request).await?.into_inner().config;
        times.push(one.elapsed());
        ids.push(created.unwrap_or_default().id);
    }
}

/// Removes what the run created, many at a time.
async fn remove(
    client: ControlClient<tonic::transport::Channel>,
    ids: Vec<String>,
) -> anyhow::Result<()> {
    const AT_ONCE: usize = 64;
    for some in ids.chunks(AT_ONCE) {
        let removals = some.iter().map(|id| {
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
    found: &Calibration,
    managers: u64,
    mut times: Vec<Duration>,
) -> anyhow::Result<()> {
    times.sort_unstable();
    let [min, median, max] = [0, 50, 100].map(|percent| percentile(&times, percent));
    match format {
        Format::Json => print_json(&serde_json::json!({
            "disk": calibration_json(found),
            "managers": managers,
            "runs": times.len(),
            "min_ms": min.as_millis() as u64,
            "median_ms": median.as_millis() as u64,
            "max_ms": max.as_millis() as u64,
        }))?,
        Format::Table => print_text(&format!(
            "{}{managers} managers, leader killed {} times: next acknowledged write after min {min:.2?}, median {median:.2?}, max {max:.2?}\n",
            calibration_text(found),
            times.len(),
        ))?,
    }
    Ok(())
}

fn print_elections(
    format: Format,
    found: &Calibration,
    managers: u64,
    load: &elections::Load,
    seen: &elections::Seen,
) -> anyhow::Result<()> {
    let rate = seen.writes as f64 / seen.length.as_secs_f64();
    match format {
        Format::Json => print_json(&serde_json::json!({
            "disk": calibration_json(found),
            "managers": managers,
            "busy_threads": load.busy,
            "callers_per_manager": load.callers,
            "seconds": seen.length.as_secs(),
            "elections": seen.elections,
            "writes": seen.writes,
            "writes_per_second": rate,
            "failed_writes": seen.failed,
            "silence_max_ms": seen.silence_max.as_millis() as u64,
        }))?,
        Format::Table => print_text(&format!(
            "{}{managers} managers, {} busy threads, {} callers at each: {} elections in {:.0?}; {rate:.0} acknowledged writes/s, {} failed, longest silence {:.2?}\n",
            calibration_text(found),
            load.busy,
            load.callers,
            seen.elections,
            seen.length,
            seen.failed,
            seen.silence_max,
        ))?,
    }
    Ok(())
}

fn print_writes(
    format: Format,
    found: &Calibration,
    callers: usize,
    managers: Option<u64>,
    result: &Writes,
) -> anyhow::Result<()> {
    let group = managers.map_or_else(String::new, |count| {
        format!("{count} managers on one disk, ")
    });
    let rate = result.times.len() as f64 / result.total.as_secs_f64();
    let ratio = rate / found.syncs_per_second;
    let [p50, p90, p99] = [50, 90, 99].map(|percent| percentile(&result.times, percent));
    match format {
        Format::Json => print_json(&serde_json::json!({
            "disk": calibration_json(found),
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
            calibration_text(found)
        ))?,
    }
    Ok(())
}
