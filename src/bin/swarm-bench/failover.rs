//! `swarm-bench failover`: measures write unavailability after the leader is killed.
//!
//! Each run kills the leader with SIGKILL, retries a write through another manager until it
//! succeeds, then restarts the old leader and waits for it to catch up.

use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::cluster::{Cluster, ClusterArgs};
use crate::disk::DiskSpeed;
use crate::requests::{LEADER_TIMEOUT, probe_write};
use crate::timing::{percentiles, retry};
use swarm_manager::cli::output::Format;

#[derive(clap::Args)]
pub struct FailoverArgs {
    /// Number of managers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=7))]
    managers: u8,
    /// Number of times to kill the leader
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    runs: u16,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(format: Format, args: FailoverArgs) -> anyhow::Result<()> {
    let FailoverArgs { managers, runs, .. } = args;
    args.cluster.isolate_if_engine()?;
    let disk = DiskSpeed::measure(&args.cluster.dir)?;
    let mut cluster = Cluster::start(&args.cluster, managers).await?;
    let mut outages = Vec::new();
    for run in 1..=runs {
        let outage = measure_outage(&mut cluster).await?;
        eprintln!("run {run} of {runs}: {outage:.2?}");
        outages.push(outage);
    }
    let [min, median, max] = percentiles(outages, [0, 50, 100]);
    let text = format!(
        "{managers} managers, leader killed {runs} times: next acknowledged write after \
         min {min:.2?}, median {median:.2?}, max {max:.2?}"
    );
    let json = serde_json::json!({
        "managers": managers,
        "runs": runs,
        "min_ms": min.as_millis() as u64,
        "median_ms": median.as_millis() as u64,
        "max_ms": max.as_millis() as u64,
    });
    disk.print_with_result(format, &text, json)
}

/// Returns the time from killing the leader to the next acknowledged write.
async fn measure_outage(cluster: &mut Cluster) -> anyhow::Result<Duration> {
    // A write through every manager proves that the one restarted by the previous run is back.
    for manager in &cluster.managers {
        cluster
            .retry(LEADER_TIMEOUT, async || {
                probe_write(&mut manager.control().await?).await
            })
            .await?;
    }
    let leader = cluster.wait_healthy().await?;
    let follower = (leader + 1) % cluster.managers.len();
    let mut control = cluster.managers[follower].control().await?;
    let killed_at = Instant::now();
    cluster.managers[leader].kill();
    retry(LEADER_TIMEOUT, async || probe_write(&mut control).await)
        .await
        .context("cannot write after the leader was killed")?;
    let outage = killed_at.elapsed();
    cluster.managers[leader].spawn()?;
    Ok(outage)
}
