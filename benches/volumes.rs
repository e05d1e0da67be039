//! The cost of volume affinity, on a real `swarmd` process with 100 simulated nodes.
//!
//! Each run creates a service of 10,000 replicas on a new cluster, removes it, and creates it
//! again. With a volume per slot, the first creation records the homes and the second follows them.
//!
//! Goal: tasks with a volume converge within 1.3 times the time of those without. A numeric
//! argument sets the number of replicas.

#[path = "../tests/harness/mod.rs"]
mod harness;

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use swarm_manager::api::admin::StatusRequest;
use swarm_manager::api::types::ListServiceStatusesRequest;

use harness::process::Process;
use harness::swarmd::Swarmd;

/// Number of runs per case. The median is reported.
const RUNS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

async fn wait_until(what: &str, mut is_done: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    while !is_done().await? {
        ensure!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the seconds that the first and the second creation of a service take to converge.
async fn run(replicas: u64, flags: &str) -> Result<[f64; 2]> {
    let mut manager = Swarmd::prepare_for_bench();
    manager.start_and_wait_ready();
    let agents = Command::new(env!("CARGO_BIN_EXE_swarm-bench"))
        .args(["agents", "100", "--socket"])
        .arg(manager.socket())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let mut agents = Process(agents);
    let mut lines = BufReader::new(agents.0.stdout.take().context("no output")?).lines();
    lines.next().context("the nodes did not join")??;

    let mut admin = manager.admin().await;
    let mut control = manager.control().await;
    let mut times = [0.0; 2];
    for time in &mut times {
        let start = Instant::now();
        let create = format!("service create -d --name db --replicas {replicas} {flags} sim");
        let id = manager.ctl(&Vec::from_iter(create.split_whitespace()));
        let services = vec![id.trim().to_owned()];
        let request = ListServiceStatusesRequest { services };
        wait_until("the tasks to run", async || {
            let response = control.list_service_statuses(request.clone()).await?;
            let statuses = response.into_inner().statuses;
            Ok(statuses
                .iter()
                .any(|status| status.running_tasks == replicas))
        })
        .await?;
        *time = start.elapsed().as_secs_f64();
        manager.ctl(&["service", "rm", "db"]);
        wait_until("the tasks to be deleted", async || {
            let status = admin.status(StatusRequest {}).await?.into_inner();
            Ok(*status.object_counts.get("task").context("no task count")? == 0)
        })
        .await?;
    }
    Ok(times)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let replicas = std::env::args().find_map(|arg| arg.parse().ok());
    let replicas: u64 = replicas.unwrap_or(10_000);
    let (mut without, mut with) = (Vec::new(), Vec::new());
    for _ in 0..RUNS {
        without.push(run(replicas, "").await?);
        let mount = "--mount type=volume,source=data{{.Task.Slot}},target=/data";
        with.push(run(replicas, mount).await?);
    }
    for (step, name) in ["first creation", "second creation"].iter().enumerate() {
        let [without, with] = [&without, &with].map(|runs| {
            let mut times = Vec::from_iter(runs.iter().map(|times| times[step]));
            times.sort_by(f64::total_cmp);
            times[RUNS / 2]
        });
        let ratio = with / without;
        println!("{name}: {without:.2} s without a volume, {with:.2} s with one ({ratio:.2}x)");
    }
    Ok(())
}
