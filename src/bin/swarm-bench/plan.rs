//! `swarm-bench plan`: measures `swarmctl plan stack deploy`, from its start to its exit.
//!
//! The plan gives a new image to each of a stack's ten running services. It is made on the leader,
//! where it could disturb the cluster most. The benchmark fails if there is an election meanwhile.
//!
//! The time includes the `docker` CLI, which asks no registry. With
//! `--nodes 100 --tasks 30000 --configs-mb 500`, the stack is part of a large cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::cluster::{ClusterArgs, sibling_program};
use crate::requests::fill_with_configs;
use crate::services::{STACK_REPLICAS, bare_container, create_service, service_spec};
use crate::testbed::Testbed;
use crate::timing::percentiles;
use swarm_manager::api::naming::STACK_LABEL;
use swarm_manager::cells;
use swarm_manager::cli::output::{Format, Row, print_rows};

const STACK: &str = "shop";
/// The size of each service outside the stack.
const OTHER_REPLICAS: u64 = 100;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(clap::Args)]
pub struct PlanArgs {
    /// Number of managers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=7))]
    managers: u8,
    /// Number of simulated nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    nodes: u64,
    /// Number of running tasks outside the stack
    #[arg(long, default_value_t = 0)]
    tasks: u64,
    /// Megabytes of configs outside the stack
    #[arg(long, default_value_t = 0)]
    configs_mb: u32,
    /// Number of plans
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(serde::Serialize)]
struct Report {
    other_tasks: u64,
    configs_mb: u32,
    median_seconds: f64,
    slowest_seconds: f64,
    elections: u64,
}

impl Row for Report {
    const COLUMNS: &'static [&'static str] =
        &["OTHER TASKS", "CONFIGS", "MEDIAN", "SLOWEST", "ELECTIONS"];

    fn cells(&self) -> Vec<String> {
        let configs = format!("{} MB", self.configs_mb);
        let median = format!("{:.2} s", self.median_seconds);
        let slowest = format!("{:.2} s", self.slowest_seconds);
        cells![self.other_tasks, configs, median, slowest, self.elections]
    }
}

pub async fn run(format: Format, args: PlanArgs) -> Result<()> {
    args.cluster.require_swarmd()?;
    let mut testbed = Testbed::start(&args.cluster, args.managers, CONVERGENCE_TIMEOUT).await?;
    testbed.add_nodes(args.nodes).await?;

    eprintln!("filling the cluster");
    fill_with_configs(&mut testbed.control, u64::from(args.configs_mb) * 1_000_000).await?;
    start_services(&testbed, args.tasks).await?;
    testbed.connect_to_leader(args.managers.into()).await?;
    let file = tempfile::NamedTempFile::new_in(&args.cluster.dir)?;
    std::fs::write(file.path(), updated_stack().to_string())?;

    // The raft term shows whether the plans have disturbed the leader enough to cause an election.
    let first_term = testbed.leader().status().await?.term;
    let mut times = Vec::new();
    for run in 1..=args.runs {
        let time = time_plan(&testbed.leader().control_socket, file.path()).await?;
        eprintln!("plan {run} of {}: {time:.2?}", args.runs);
        times.push(time);
    }
    let last_term = testbed.leader().status().await?.term;

    let [median, slowest] = percentiles(times, [50, 100]);
    let report = Report {
        other_tasks: args.tasks,
        configs_mb: args.configs_mb,
        median_seconds: median.as_secs_f64(),
        slowest_seconds: slowest.as_secs_f64(),
        elections: last_term.saturating_sub(first_term),
    };
    print_rows(format, &[report])?;
    ensure!(
        last_term == first_term,
        "there was an election during the plans"
    );
    Ok(())
}

/// Starts the stack's services, and others with `other_tasks` replicas in all.
async fn start_services(testbed: &Testbed, other_tasks: u64) -> Result<()> {
    let mut service_ids = Vec::new();
    for created in (0..other_tasks).step_by(OTHER_REPLICAS as usize) {
        let replicas = OTHER_REPLICAS.min(other_tasks - created);
        let spec = service_spec(replicas, bare_container(), None);
        service_ids.push(create_service(&testbed.control, spec).await?);
    }

    for (number, replicas) in STACK_REPLICAS.into_iter().enumerate() {
        let mut spec = service_spec(replicas, bare_container(), None);
        let annotations = spec.annotations.get_or_insert_default();
        annotations.name = format!("{STACK}_app{number}");
        annotations.labels = [(STACK_LABEL.to_owned(), STACK.to_owned())].into();
        service_ids.push(create_service(&testbed.control, spec).await?);
    }

    let tasks = other_tasks + STACK_REPLICAS.iter().sum::<u64>();
    testbed.wait_running(&service_ids, tasks).await
}

/// Returns the stack file to plan. Its services have the default update policy.
fn updated_stack() -> Value {
    let mut services = serde_json::Map::new();
    for (number, replicas) in STACK_REPLICAS.into_iter().enumerate() {
        let service = json!({ "image": "sim:2", "deploy": { "replicas": replicas } });
        services.insert(format!("app{number}"), service);
    }
    json!({ "version": "3.8", "services": services })
}

/// Makes one plan, and checks that it replaces every replica of the stack.
async fn time_plan(socket: &Path, stack_file: &Path) -> Result<Duration> {
    let mut command = Command::new(sibling_program("swarmctl")?);
    command
        .env("SWARM_SOCKET", socket)
        .args(["plan", "stack", "deploy", STACK])
        .args(["--format=json", "--resolve-image=never", "--compose-file"])
        .arg(stack_file)
        .kill_on_drop(true);

    let start = Instant::now();
    let output = command.output().await.context("cannot run swarmctl")?;
    let time = start.elapsed();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the plan failed: {stdout}{stderr}");

    let plan: Value = serde_json::from_str(&stdout)?;
    let services = plan["services"].as_array().into_iter().flatten();
    let replaced: Vec<u64> = services
        .filter_map(|service| service["replaced"].as_u64())
        .collect();
    ensure!(
        replaced == STACK_REPLICAS,
        "the plan does not replace exactly the stack's replicas: {stdout}"
    );
    Ok(time)
}
