//! `swarm-bench orchestrate`: measures how fast real managers converge, with simulated nodes.
//!
//! Each [`Workload`] gets a new cluster and is timed from the first request until the store shows
//! the desired state. All processes share the same CPUs, so the manager's CPU time is more
//! meaningful than wall-clock time. Counters are polled every 5 ms, or every 1% of the time waited
//! if that is longer.
//!
//! The nodes run the session code of the `swarmd` agent, and batch their reports when more than
//! eight wait. The manager and the node process each need one file descriptor per node. Run as
//! root, the nodes take precedence over the managers for the CPU; otherwise thousands of them may
//! time out on a small machine. Any session beyond one for each node and manager has ended, as
//! after a timeout, and begun again.
//!
//! At its default size, `new-leader` stays below two limits that a larger run meets. A node that
//! the limit on handshakes does not admit loses 5 s. A node that gets no turn to register within
//! 4 s backs off for up to 8 s, and needs another handshake.

mod measurement;
mod workloads;

use std::path::PathBuf;
use std::time::Duration;

use crate::cluster::{ClusterArgs, sibling_program};
use crate::disk::DiskSpeed;
use crate::testbed::Testbed;
use measurement::Measurement;
use swarm_manager::cli::output::{Format, Row, table};
use workloads::Run;

const EXAMPLES: &str = "\
Examples:
  swarm-bench orchestrate
      the default workloads, in about a minute
  swarm-bench orchestrate --work create --tasks 5000 --engine
      5,000 replicas on a Docker Engine manager
  swarm-bench orchestrate --work million --scale 0.1
      100,000 tasks on 1,000 nodes";

/// A benchmark workload. The descriptions give the default sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Workload {
    /// Start 10,000 replicas on 100 nodes
    Create,
    /// As `create`, then replace all tasks at once, then remove the service
    Lifecycle,
    /// Update 50 tasks one at a time, and report the average time per task
    Step,
    /// As `create`, with the tasks attached to an overlay network
    Overlay,
    /// Start 30,000 replicas on 1,000 nodes
    Wide,
    /// Start 2,000 small services with overlays, ports and secrets: 5,000 tasks on 100 nodes
    Mix,
    /// Latency of creating and listing services, with up to 5,000 on one overlay
    Services,
    /// 10,000 idle nodes, then a manager crash and restart
    Crowd,
    /// Start 1,000,000 tasks on 10,000 nodes
    Million,
    /// Kill the leader of three managers, then schedule a task: 100,000 tasks on 1,000 nodes
    NewLeader,
    /// Kill and restart the only manager, then schedule a task: 30,000 tasks on 100 nodes
    Restart,
    /// Kill and restart the only manager, which has 500 MB of configs
    RestartConfigs,
    /// `swarmctl config ls` with 100 MB of configs
    ConfigList,
    /// Time from a ready dependency to the start of its dependent, while 1,000 services wait
    After,
}

impl Workload {
    fn default_tasks(self) -> u64 {
        match self {
            Self::Crowd | Self::ConfigList | Self::RestartConfigs => 0,
            Self::Step => 50,
            Self::After => 1_000,
            Self::Mix | Self::Services => 5_000,
            Self::Create | Self::Lifecycle | Self::Overlay => 10_000,
            Self::Wide | Self::Restart => 30_000,
            Self::NewLeader => 100_000,
            Self::Million => 1_000_000,
        }
    }

    fn default_nodes(self) -> u64 {
        match self {
            Self::Wide | Self::NewLeader => 1_000,
            Self::Crowd | Self::Million => 10_000,
            _ => 100,
        }
    }
}

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct OrchestrateArgs {
    /// Workloads to run, separated by commas
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_value = "lifecycle,step,overlay,wide,mix")]
    work: Vec<Workload>,
    /// Multiply the default sizes by this factor
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Number of tasks, instead of the workload's default
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    tasks: Option<u64>,
    /// Number of simulated nodes, instead of the workload's default
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..=100_000))]
    nodes: Option<u64>,
    /// With --work crowd: how long to measure the idle nodes
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    idle: Duration,
    /// With --work config-list: path to swarmctl [default: next to this program]
    #[arg(long)]
    swarmctl: Option<PathBuf>,
    /// Time allowed for each step to converge
    #[arg(long, default_value = "30m", value_parser = humantime::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(format: Format, args: OrchestrateArgs) -> anyhow::Result<()> {
    anyhow::ensure!(
        args.scale > 0.0 && args.scale <= 10.0,
        "--scale must be above 0 and at most 10"
    );
    args.cluster.isolate_if_engine()?;
    let disk = DiskSpeed::measure(&args.cluster.dir)?;

    let mut rows = Vec::new();
    for workload in &args.work {
        rows.extend(measure(*workload, &args).await?);
    }
    let text = table(Measurement::COLUMNS, rows.iter().map(Row::cells));
    disk.print_with_result(format, &text, serde_json::json!({ "rows": rows }))
}

/// Runs one workload on a new cluster.
async fn measure(workload: Workload, args: &OrchestrateArgs) -> anyhow::Result<Vec<Measurement>> {
    let scaled = |size: u64| ((size as f64 * args.scale).round() as u64).max(2);
    let tasks = args.tasks.unwrap_or(scaled(workload.default_tasks()));
    let nodes = args.nodes.unwrap_or(scaled(workload.default_nodes()));
    let managers = if workload == Workload::NewLeader {
        3
    } else {
        1
    };

    let testbed = Testbed::start(&args.cluster, managers, args.timeout).await?;
    let mut run = Run::new(testbed, tasks, nodes);
    match workload {
        Workload::Create | Workload::Wide => run.create_one_service(None).await.map(drop)?,
        Workload::Lifecycle => run.lifecycle().await?,
        Workload::Step => run.serial_update().await?,
        Workload::Overlay => run.create_on_overlay().await?,
        Workload::After => {
            args.cluster.require_swarmd()?;
            run.start_after_dependency().await?;
        }
        Workload::Mix => run.deploy_stacks().await?,
        Workload::Services => run.service_latency().await?,
        Workload::Crowd => run.idle_then_restart(args.idle).await?,
        Workload::Million => run.create_large_services().await?,
        Workload::NewLeader => run.new_leader().await?,
        Workload::Restart => run.restart_with_tasks().await?,
        Workload::RestartConfigs => run.restart_with_configs(scaled(500)).await?,
        Workload::ConfigList => {
            args.cluster.require_swarmd()?;
            let swarmctl = args
                .swarmctl
                .clone()
                .unwrap_or(sibling_program("swarmctl")?);
            let total_mb = scaled(100);
            run.list_configs(&swarmctl, total_mb).await?;
        }
    }
    Ok(run.into_rows())
}
