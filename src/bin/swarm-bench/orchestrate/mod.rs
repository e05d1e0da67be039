//! `swarm-bench orchestrate`: measures service convergence with one real manager and simulated
//! nodes in separate processes.
//!
//! Each [`Workload`] is timed from the request until the store shows the desired state. All
//! processes share the same CPUs, so the manager's CPU time is more meaningful than wall-clock
//! time.

mod testbed;
mod usage;

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

use crate::group::Plan;
use swarm_manager::cli::calibrate::Calibration;
use swarm_manager::cli::output::{Format, Row, print_json, print_text, table};
use testbed::Testbed;
use usage::Usage;

const EXAMPLES: &str = "\
Examples:
  swarm-bench orchestrate
      every row, about two minutes
  swarm-bench orchestrate --work create --work update --dir /var/lib
      two of them, on another disk
  swarm-bench orchestrate --work crowd --rest 10m
      ten thousand nodes on one manager: what they cost at rest, and how fast they are back after a crash
  swarm-bench orchestrate --scale 0.01 --format json
      a hundredth of the tasks and nodes, as a smoke test";

/// Number of replicas in the one-at-a-time update.
const STEPS: usize = 50;

/// A benchmark workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// 10,000 replicas on 100 nodes, until all run
    Create,
    /// Rolling update of all 10,000 at once
    Update,
    /// Removal of the service with its 10,000 tasks
    Remove,
    /// One step of an update that replaces one task at a time
    Step,
    /// Rescheduling after 10 of 100 nodes fail, with 10,000 tasks
    Vanish,
    /// As `create`, with the tasks attached to an overlay network
    Overlay,
    /// Create and list latency with up to 5,000 services on one overlay (not run by default)
    Services,
    /// 10,000 replicas on 10 nodes
    Dense,
    /// 30,000 replicas on 1,000 nodes
    Wide,
    /// 10,000 idle nodes, then a manager crash and restart (not run by default)
    Crowd,
}

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct OrchestrateArgs {
    /// Workloads to run; repeatable
    #[arg(long, value_enum)]
    work: Vec<Workload>,
    /// Scale factor for task and node counts
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// With --work crowd: how long to measure the idle nodes
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    rest: Duration,
    /// Path to swarmd [default: next to this program]
    #[arg(long)]
    pub swarmd: Option<PathBuf>,
    /// Parent directory for the temporary state directory
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
    /// Extra swarmd flags, after `--`
    #[arg(last = true)]
    pub flags: Vec<String>,
}

/// One row of the result.
#[derive(serde::Serialize)]
pub struct Measurement {
    work: String,
    tasks: usize,
    nodes: usize,
    seconds: f64,
    /// CPU time of the manager.
    cpu_seconds: f64,
    /// Peak RSS of the manager during the workload.
    peak_rss_mb: u64,
    /// Entries that the manager wrote to its log.
    log_entries: u64,
}

impl Row for Measurement {
    const COLUMNS: &'static [&'static str] =
        &["WORK", "TIME", "MANAGER CPU", "PEAK MEMORY", "LOG ENTRIES"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.work.clone(),
            format!("{:.3} s", self.seconds),
            format!("{:.2} s", self.cpu_seconds),
            format!("{} MB", self.peak_rss_mb),
            self.log_entries.to_string(),
        ]
    }
}

/// A scale factor for task and node counts.
#[derive(Clone, Copy)]
struct Scale(f64);

impl Scale {
    /// Scales `count`, with a lower bound of `min`.
    fn of(self, count: usize, min: usize) -> usize {
        ((count as f64 * self.0).round() as usize).max(min)
    }
}

/// Runs the selected workloads, calling `progress` with each result.
pub async fn measure(
    plan: &Plan,
    args: &OrchestrateArgs,
    mut progress: impl FnMut(&Measurement),
) -> anyhow::Result<Vec<Measurement>> {
    anyhow::ensure!(
        args.scale > 0.0 && args.scale <= 10.0,
        "--scale must be above 0 and at most 10"
    );
    let scale = Scale(args.scale);
    let selected = |work: Workload| args.work.is_empty() || args.work.contains(&work);
    let mut rows = Vec::new();
    let mut record = |row: Measurement| {
        progress(&row);
        rows.push(row);
    };
    let shared = [
        Workload::Create,
        Workload::Update,
        Workload::Remove,
        Workload::Step,
        Workload::Vanish,
    ];
    if shared.into_iter().any(selected) {
        let (vanishing, staying) = (scale.of(10, 1), scale.of(90, 2));
        let mut testbed = Testbed::start(plan, &[staying, vanishing]).await?;
        run_shared_workloads(&mut testbed, scale, selected, &mut record).await?;
    }
    if selected(Workload::Overlay) {
        let mut testbed = Testbed::start(plan, &[scale.of(90, 2), scale.of(10, 1)]).await?;
        testbed.add_overlay().await?;
        let mut row = testbed.create(scale.of(10_000, 10)).await?;
        row.work.push_str(", on an overlay");
        record(row);
    }
    for (work, tasks, nodes) in [
        (Workload::Dense, 10_000, 10),
        (Workload::Wide, 30_000, 1_000),
    ] {
        if selected(work) {
            let mut testbed = Testbed::start(plan, &[scale.of(nodes, 2)]).await?;
            record(testbed.create(scale.of(tasks, 10)).await?);
        }
    }
    if args.work.contains(&Workload::Services) {
        let mut testbed = Testbed::start(plan, &[scale.of(100, 2)]).await?;
        testbed.add_overlay().await?;
        let step = scale.of(500, 2);
        for numbers in [0..step, step..9 * step, 9 * step..10 * step] {
            record(testbed.create_services(numbers).await?);
        }
        record(testbed.list_services().await?);
    }
    if args.work.contains(&Workload::Crowd) {
        let mut testbed = Testbed::start(plan, &[scale.of(10_000, 2)]).await?;
        record(testbed.rest(args.rest).await?);
        record(testbed.restart_manager(plan).await?);
    }
    Ok(rows)
}

/// Runs the workloads that share one set of nodes, in dependency order.
async fn run_shared_workloads(
    testbed: &mut Testbed,
    scale: Scale,
    selected: impl Fn(Workload) -> bool,
    record: &mut impl FnMut(Measurement),
) -> anyhow::Result<()> {
    let tasks = scale.of(10_000, 10);
    if [Workload::Create, Workload::Update, Workload::Remove]
        .into_iter()
        .any(&selected)
    {
        let created = testbed.create(tasks).await?;
        if selected(Workload::Create) {
            record(created);
        }
        if selected(Workload::Update) {
            record(testbed.update_at_once().await?);
        }
        let removed = testbed.remove().await?;
        if selected(Workload::Remove) {
            record(removed);
        }
    }
    if selected(Workload::Step) {
        testbed.create(scale.of(STEPS, 5)).await?;
        record(testbed.update_in_steps().await?);
        testbed.remove().await?;
    }
    if selected(Workload::Vanish) {
        testbed.create(tasks).await?;
        record(testbed.kill_nodes().await?);
    }
    Ok(())
}

fn row(work: String, tasks: usize, nodes: usize, time: Duration, used: Usage) -> Measurement {
    Measurement {
        work,
        tasks,
        nodes,
        seconds: time.as_secs_f64(),
        cpu_seconds: used.cpu.as_secs_f64(),
        peak_rss_mb: used.peak_rss_bytes >> 20,
        log_entries: used.log_entries,
    }
}

pub fn print(
    format: Format,
    calibration: &Calibration,
    disk_text: &str,
    rows: &[Measurement],
) -> anyhow::Result<()> {
    match format {
        Format::Json => print_json(&serde_json::json!({
            "syncs_per_second": calibration.syncs_per_second,
            "rows": rows,
        }))?,
        Format::Table => {
            let cells = rows.iter().map(Row::cells);
            print_text(&format!(
                "{disk_text}{}",
                table(Measurement::COLUMNS, cells)
            ))?;
        }
    }
    Ok(())
}
