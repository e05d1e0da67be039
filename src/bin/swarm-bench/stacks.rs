//! `swarm-bench stacks`: checks that short-lived stacks leave nothing in a manager's memory.
//!
//! Every stack has a new name, so any map that is keyed by a name or an ID and never pruned grows
//! with the run. The first half of the run fills whatever has a bound. In the second half, the heap
//! outside the store's caches must not grow by more than 5 MB.
//!
//! The heap is the manager's anonymous resident memory. Each tenth of the run is represented by its
//! lowest sample, because compactions and sweeps of the history take memory only for a moment.
//!
//! With `--volumes`, each stack also has a local volume, whose node the managers remember after the
//! removal. The heap then grows until there are 100,000 such records.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::cluster::{ClusterArgs, Manager};
use crate::services::{self, Stack};
use crate::testbed::Testbed;
use swarm_manager::cells;
use swarm_manager::cli::output::{Format, Row, print_rows};

const NODES: u64 = 3;
const CONCURRENT_STACKS: usize = 25;
const STACKS_PER_SAMPLE: u64 = 100;
/// The number of equal periods of the run. Each is a row of the result.
const PERIODS: u64 = 10;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub struct StacksArgs {
    /// Number of stacks. A short run fails, because bounded tables are still filling
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(PERIODS..=10_000_000))]
    count: u64,
    /// Megabytes by which the heap outside the caches may grow in the second half of the run
    #[arg(long, default_value_t = 5)]
    max_growth_mb: u64,
    /// Give each stack a local volume. Its data outlives the stack, and so does the manager's
    /// record of its node, so expect growth for the first 100,000 stacks
    #[arg(long)]
    volumes: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// The manager's memory at a time when no stack is deployed.
#[derive(serde::Serialize)]
struct Sample {
    /// The number of stacks that have come and gone.
    stacks: u64,
    heap_mb: u64,
    /// The block cache, the memtables and the object cache, which all have a fixed capacity.
    caches_mb: u64,
    outside_caches_mb: u64,
    /// The manager's CPU time since its start.
    cpu_seconds: u64,
}

impl Sample {
    async fn take(manager: &Manager, stacks: u64) -> Result<Sample> {
        let cache_bytes = manager.metric("swarm_store_cache_bytes").await?;
        let caches_mb = cache_bytes.context("the manager reports no cache sizes")? >> 20;
        let usage = manager.usage()?;
        Ok(Sample {
            stacks,
            heap_mb: usage.heap_mb,
            caches_mb,
            outside_caches_mb: usage.heap_mb.saturating_sub(caches_mb),
            cpu_seconds: usage.cpu.as_secs(),
        })
    }
}

impl Row for Sample {
    const COLUMNS: &'static [&'static str] =
        &["STACKS", "HEAP", "CACHES", "OUTSIDE CACHES", "MANAGER CPU"];

    fn cells(&self) -> Vec<String> {
        let sizes = [self.heap_mb, self.caches_mb, self.outside_caches_mb];
        let [heap, caches, outside] = sizes.map(|size| format!("{size} MB"));
        let cpu = format!("{} s", self.cpu_seconds);
        cells![self.stacks, heap, caches, outside, cpu]
    }
}

pub async fn run(format: Format, args: StacksArgs) -> Result<()> {
    args.cluster.require_swarmd()?;
    let mut testbed = Testbed::start(&args.cluster, 1, CONVERGENCE_TIMEOUT).await?;
    services::enlarge_ingress(&testbed.control).await?;
    testbed.add_nodes(NODES).await?;

    let mut rows = Vec::new();
    for period in 0..PERIODS {
        let start = args.count * period / PERIODS;
        let end = args.count * (period + 1) / PERIODS;
        let row = run_period(&testbed, &args, start, end).await?;
        eprintln!("{}", row.cells().join("  "));
        rows.push(row);
    }
    print_rows(format, &rows)?;

    let halfway_mb = rows[rows.len() / 2 - 1].outside_caches_mb;
    let final_mb = rows[rows.len() - 1].outside_caches_mb;
    ensure!(
        final_mb.saturating_sub(halfway_mb) <= args.max_growth_mb,
        "the heap outside the caches grew from {halfway_mb} to {final_mb} MB in the second half"
    );
    Ok(())
}

/// Runs the stacks with the numbers `start..end`. Returns the sample with the least memory outside
/// the caches: a leak raises that too, but a compaction or a sweep of the history does not.
async fn run_period(testbed: &Testbed, args: &StacksArgs, start: u64, end: u64) -> Result<Sample> {
    let mut samples = Vec::new();
    for first in (start..end).step_by(STACKS_PER_SAMPLE as usize) {
        let done = end.min(first + STACKS_PER_SAMPLE);
        stream::iter(first..done)
            .map(|_| deploy_and_remove(testbed, args.volumes))
            .buffer_unordered(CONCURRENT_STACKS)
            .try_collect::<()>()
            .await?;
        samples.push(Sample::take(testbed.leader(), done).await?);
    }

    let lowest = samples
        .into_iter()
        .min_by_key(|sample| sample.outside_caches_mb);
    lowest.context("the period has no stacks")
}

async fn deploy_and_remove(testbed: &Testbed, has_volume: bool) -> Result<()> {
    let stack = Stack::deploy_preview(&testbed.control, has_volume).await?;
    let replicas = stack.service_ids.len() as u64;
    testbed.wait_running(&stack.service_ids, replicas).await?;
    stack.remove(&testbed.control).await
}
