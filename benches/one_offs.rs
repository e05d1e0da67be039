//! The cost of a pipeline's launcher, on a real `swarmd` process with a simulated node.
//!
//! The launcher makes a service for each run, with one replica, the restart condition `none` and one
//! named volume. It removes the service once its task has started.
//!
//! Goal: the last of 20,000 runs cost at most twice the bytes and the CPU time of those from the
//! hundredth on. A numeric argument sets the number of runs.

#[path = "../tests/harness/mod.rs"]
mod harness;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::restart_policy::RestartCondition;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::task_spec::Runtime;
use swarm_manager::api::types::*;
use tonic::transport::Channel;

use harness::process::cpu_time;
use harness::swarmd::Swarmd;

/// Number of runs that are measured together. The kernel counts CPU time in steps of 10 ms.
const WINDOW: usize = 500;
const WARM_UP: usize = 100;
/// Number of runs that are launched at once.
const CONCURRENT_RUNS: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(60);

fn run_spec(number: usize) -> ServiceSpec {
    let mut spec = ServiceSpec {
        mode: Some(Mode::Replicated(ReplicatedService { replicas: 1 })),
        ..ServiceSpec::default()
    };
    spec.annotations.get_or_insert_default().name = format!("pipeline-run-{number:048}");

    let task = spec.task.get_or_insert_default();
    let restart = task.restart.get_or_insert_default();
    restart.set_condition(RestartCondition::None);
    task.runtime = Some(Runtime::Container(ContainerSpec {
        image: "sim".to_owned(),
        mounts: vec![Mount {
            r#type: mount::Type::Volume as i32,
            source: "storage".to_owned(),
            target: "/storage".to_owned(),
            ..Mount::default()
        }],
        ..ContainerSpec::default()
    }));
    spec
}

/// Creates the service of a run, waits for its task, and removes it.
async fn launch(mut control: ControlClient<Channel>, number: usize) -> Result<()> {
    let spec = Some(run_spec(number));
    let created = control
        .create_service(CreateServiceRequest { spec })
        .await?;
    let service_id = created.into_inner().service.context("no service")?.id;

    let start = Instant::now();
    let services = vec![service_id.clone()];
    let request = ListServiceStatusesRequest { services };
    loop {
        let response = control.list_service_statuses(request.clone()).await?;
        let statuses = response.into_inner().statuses;
        if statuses.iter().any(|status| status.running_tasks == 1) {
            break;
        }
        ensure!(start.elapsed() < TIMEOUT, "run {number} did not start");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    control
        .remove_service(RemoveServiceRequest { service_id })
        .await?;
    Ok(())
}

/// Returns the CPU time of a process in milliseconds, and the bytes that it has passed to `write`.
fn usage(pid: u32) -> Result<[f64; 2]> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let written = io.lines().find_map(|line| line.strip_prefix("wchar: "));
    let bytes = written.context("no count of written bytes")?.parse()?;
    Ok([cpu_time(pid).as_secs_f64() * 1000.0, bytes])
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let runs = std::env::args().find_map(|arg| arg.parse().ok());
    let runs: usize = runs.unwrap_or(20_000).max(WARM_UP + 2 * WINDOW);
    let mut manager = Swarmd::prepare_for_bench();
    manager.flags.push("--executor=sim".into());
    manager.start_and_wait_ready();
    let control = manager.control().await;

    // Measure the window after the warm-up, and the last one.
    let bounds = [0, WARM_UP, WARM_UP + WINDOW, runs - WINDOW, runs];
    let mut costs = Vec::new();
    for range in bounds.windows(2) {
        let before = usage(manager.pid())?;
        for numbers in Vec::from_iter(range[0]..range[1]).chunks(CONCURRENT_RUNS) {
            let launches = numbers
                .iter()
                .map(|number| launch(control.clone(), *number));
            futures::future::try_join_all(launches).await?;
        }
        let after = usage(manager.pid())?;
        costs.push([0, 1].map(|kind| (after[kind] - before[kind]) / WINDOW as f64));
    }

    println!("{runs} runs have started");
    for (kind, unit) in ["ms of CPU time", "bytes written"].iter().enumerate() {
        let (early, late) = (costs[1][kind], costs[3][kind]);
        let ratio = late / early;
        println!("{unit} per run: {early:.2} at first, {late:.2} at the end ({ratio:.2}x)");
    }
    Ok(())
}
