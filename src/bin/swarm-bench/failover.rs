//! `swarm-bench failover`: measures write unavailability after the leader is lost.
//!
//! Each run causes an [`Event`], retries a write through another manager until it succeeds, then
//! restarts the missing managers and waits for them to catch up.

use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::cluster::{Cluster, ClusterArgs};
use crate::disk::DiskSpeed;
use crate::requests::{LEADER_TIMEOUT, probe_write};
use crate::timing::{percentiles, retry};
use swarm_manager::cli::output::Format;

/// The time without a quorum before a restart, after which the survivors dial at their slowest.
const QUORUM_OUTAGE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Event {
    /// The leader gets SIGKILL
    Kill,
    /// The leader gets SIGTERM; measures the longest wait for a write until it has exited
    Stop,
    /// A majority is killed; measures from the restart that completes the quorum
    Restart,
}

#[derive(clap::Args)]
pub struct FailoverArgs {
    /// Number of managers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=7))]
    managers: u8,
    /// The event to measure
    #[arg(long, value_enum, default_value = "kill")]
    event: Event,
    /// Number of times to cause it
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    runs: u16,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(format: Format, args: FailoverArgs) -> anyhow::Result<()> {
    let FailoverArgs {
        managers,
        runs,
        event,
        ..
    } = args;
    args.cluster.isolate_if_engine()?;
    let disk = DiskSpeed::measure(&args.cluster.dir)?;
    let mut cluster = Cluster::start(&args.cluster, managers).await?;

    let mut outages = Vec::new();
    for run in 1..=runs {
        let outage = measure_outage(&mut cluster, event).await?;
        eprintln!("run {run} of {runs}: {outage:.2?}");
        outages.push(outage);
    }

    let [min, median, max] = percentiles(outages, [0, 50, 100]);
    let text = format!(
        "{managers} managers, {event:?} {runs} times: next acknowledged write after \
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

/// Returns the time from `event` to the next acknowledged write.
async fn measure_outage(cluster: &mut Cluster, event: Event) -> anyhow::Result<Duration> {
    // A write through every manager proves that the one restarted by the previous run is back.
    for manager in &cluster.managers {
        cluster
            .retry(LEADER_TIMEOUT, async || {
                probe_write(&mut manager.control().await?).await
            })
            .await?;
    }
    let leader = cluster.wait_healthy().await?;

    // The leader comes first, and the manager that takes the writes last.
    let managers = &mut cluster.managers;
    managers.swap(0, leader);
    let count = managers.len();
    let mut control = managers[count - 1].control().await?;
    let mut next_write = async |since: Instant| {
        let written = retry(LEADER_TIMEOUT, async || probe_write(&mut control).await).await;
        written.with_context(|| format!("cannot write after the event {event:?}"))?;
        anyhow::Ok(since.elapsed())
    };

    let start = Instant::now();
    let outage = match event {
        Event::Kill => {
            managers[0].kill();
            next_write(start).await?
        }
        Event::Stop => {
            managers[0].terminate()?;

            // A graceful stop takes a while, so keep writing during it and report the slowest
            // write.
            let mut longest = Duration::ZERO;
            // `/proc` reports no usage for a process that has exited.
            while managers[0].usage().is_ok() && start.elapsed() < LEADER_TIMEOUT {
                longest = longest.max(next_write(Instant::now()).await?);
            }
            managers[0].kill();
            longest.max(next_write(Instant::now()).await?)
        }
        Event::Restart => {
            // Kill enough managers to lose the quorum, and measure from the restart that restores
            // it.
            for manager in &mut managers[..count.div_ceil(2)] {
                manager.kill();
            }
            tokio::time::sleep(QUORUM_OUTAGE).await;
            managers[0].spawn()?;
            next_write(Instant::now()).await?
        }
    };

    // Restart the stopped managers for the next run.
    for manager in managers.iter_mut().filter(|manager| manager.pid().is_err()) {
        manager.spawn()?;
    }
    Ok(outage)
}
