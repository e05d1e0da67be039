//! How fast services converge: one manager with its real store and log, and simulated nodes in processes of
//! their own.
//!
//! Every row is a piece of work of [`Work`]; its time runs from the request to the moment at which the store
//! shows the wanted state. Manager and nodes share this machine's processors, so the processor time of the
//! manager tells more than the clock.

mod scene;
mod usage;

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

use crate::group::Plan;
use scene::Scene;
use swarm_manager::cli::calibrate::Calibration;
use swarm_manager::cli::output::{Format, Row, print_json, print_text, table};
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
      a hundredth of the tasks and nodes, for a look at whether it works";

/// Replicas of a service whose tasks are replaced one after another.
const STEPS: usize = 50;

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Work {
    /// 10,000 replicas on 100 nodes, until all run
    Create,
    /// Rolling update of all 10,000 at once
    Update,
    /// Removal of the service with its 10,000 tasks
    Remove,
    /// One step of an update that replaces one task at a time
    Step,
    /// 10 of 100 nodes vanish with a tenth of 10,000 tasks, until others run in their place
    Vanish,
    /// As `create`, with the tasks attached to an overlay network
    Overlay,
    /// 10,000 replicas on 10 nodes
    Dense,
    /// 30,000 replicas on 1,000 nodes
    Wide,
    /// Only if asked for: 10,000 nodes at rest, then their manager is killed and started again
    Crowd,
}

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct OrchestrateArgs {
    /// Only these rows; repeatable
    #[arg(long, value_enum)]
    work: Vec<Work>,
    /// Part of the tasks and nodes that the rows name
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// With --work crowd: how long the nodes are watched at rest
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    rest: Duration,
    /// The program to start [default: the one beside this program]
    #[arg(long)]
    pub swarmd: Option<PathBuf>,
    /// Where to keep the state directory meanwhile: its disk is measured too
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
    /// Further flags of the manager, after `--`
    #[arg(last = true)]
    pub flags: Vec<String>,
}

/// One row of the result.
#[derive(serde::Serialize)]
pub struct Measured {
    work: String,
    tasks: usize,
    nodes: usize,
    seconds: f64,
    /// Processor time of the manager.
    cpu_seconds: f64,
    /// Largest memory of the manager during the work.
    peak_rss_mb: u64,
    /// Entries that the manager wrote to its log.
    log_entries: u64,
}

impl Row for Measured {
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

/// Numbers of tasks and nodes at the wanted scale.
#[derive(Clone, Copy)]
struct Scale(f64);

impl Scale {
    /// At least `least`, however small the scale.
    fn of(self, count: usize, least: usize) -> usize {
        ((count as f64 * self.0).round() as usize).max(least)
    }
}

/// Does the work row by row; `progress` is told each result.
pub async fn measure(
    plan: &Plan,
    args: &OrchestrateArgs,
    mut progress: impl FnMut(&Measured),
) -> anyhow::Result<Vec<Measured>> {
    anyhow::ensure!(
        args.scale > 0.0 && args.scale <= 10.0,
        "--scale must be above 0 and at most 10"
    );
    let scale = Scale(args.scale);
    let wanted = |work: Work| args.work.is_empty() || args.work.contains(&work);
    let mut rows = Vec::new();
    let mut keep = |row: Measured| {
        progress(&row);
        rows.push(row);
    };
    let ordinary = [
        Work::Create,
        Work::Update,
        Work::Remove,
        Work::Step,
        Work::Vanish,
    ];
    if ordinary.into_iter().any(wanted) {
        let (vanishing, staying) = (scale.of(10, 1), scale.of(90, 2));
        let mut scene = Scene::start(plan, &[staying, vanishing]).await?;
        ordinary_rows(&mut scene, scale, wanted, &mut keep).await?;
    }
    if wanted(Work::Overlay) {
        let mut scene = Scene::start(plan, &[scale.of(90, 2), scale.of(10, 1)]).await?;
        scene.add_overlay().await?;
        let mut row = scene.create(scale.of(10_000, 10)).await?;
        row.work.push_str(", on an overlay");
        keep(row);
    }
    for (work, tasks, nodes) in [(Work::Dense, 10_000, 10), (Work::Wide, 30_000, 1_000)] {
        if wanted(work) {
            let mut scene = Scene::start(plan, &[scale.of(nodes, 2)]).await?;
            keep(scene.create(scale.of(tasks, 10)).await?);
        }
    }
    if args.work.contains(&Work::Crowd) {
        let mut scene = Scene::start(plan, &[scale.of(10_000, 2)]).await?;
        keep(scene.rest(args.rest).await?);
        keep(scene.come_back(plan).await?);
    }
    Ok(rows)
}

/// The rows that share one set of nodes, in an order in which each finds what it needs.
async fn ordinary_rows(
    scene: &mut Scene,
    scale: Scale,
    wanted: impl Fn(Work) -> bool,
    keep: &mut impl FnMut(Measured),
) -> anyhow::Result<()> {
    let tasks = scale.of(10_000, 10);
    if [Work::Create, Work::Update, Work::Remove]
        .into_iter()
        .any(&wanted)
    {
        let created = scene.create(tasks).await?;
        if wanted(Work::Create) {
            keep(created);
        }
        if wanted(Work::Update) {
            keep(scene.update_at_once().await?);
        }
        let removed = scene.remove().await?;
        if wanted(Work::Remove) {
            keep(removed);
        }
    }
    if wanted(Work::Step) {
        scene.create(scale.of(STEPS, 5)).await?;
        keep(scene.update_in_steps().await?);
        scene.remove().await?;
    }
    if wanted(Work::Vanish) {
        scene.create(tasks).await?;
        keep(scene.vanish().await?);
    }
    Ok(())
}

/// What was done to a manager: its usage before and after.
fn row(work: String, tasks: usize, nodes: usize, time: Duration, used: Usage) -> Measured {
    Measured {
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
    found: &Calibration,
    disk_text: &str,
    rows: &[Measured],
) -> anyhow::Result<()> {
    match format {
        Format::Json => print_json(&serde_json::json!({
            "syncs_per_second": found.syncs_per_second,
            "rows": rows,
        }))?,
        Format::Table => {
            let cells = rows.iter().map(Row::cells);
            print_text(&format!("{disk_text}{}", table(Measured::COLUMNS, cells)))?;
        }
    }
    Ok(())
}
