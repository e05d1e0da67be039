//! `swarm-bench writes`: measures acknowledged writes per second through the gRPC control API.

use std::time::Instant;

use futures::{StreamExt as _, TryStreamExt as _};

use crate::cluster::{Cluster, ClusterArgs};
use crate::disk::DiskSpeed;
use crate::requests::create_config;
use crate::timing::percentiles;
use swarm_manager::cli::output::Format;

/// The payload size of each write.
const PAYLOAD_BYTES: usize = 1024;

#[derive(clap::Args)]
pub struct WritesArgs {
    /// Number of concurrent writes, which share one connection
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    callers: u16,
    /// Total number of writes
    #[arg(long, default_value_t = 10_000)]
    count: usize,
    /// Number of managers
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    managers: u8,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(format: Format, args: WritesArgs) -> anyhow::Result<()> {
    let callers = usize::from(args.callers);
    anyhow::ensure!(args.count >= callers, "--count must be at least --callers");
    args.cluster.isolate_if_engine()?;
    let disk = DiskSpeed::measure(&args.cluster.dir)?;
    let cluster = Cluster::start(&args.cluster, args.managers).await?;
    let leader = cluster.wait_healthy().await?;
    let control = cluster.managers[leader].control().await?;

    let start = Instant::now();
    let writes = futures::stream::iter(0..args.count).map(async |_| {
        let start = Instant::now();
        create_config(&mut control.clone(), vec![b'x'; PAYLOAD_BYTES]).await?;
        anyhow::Ok(start.elapsed())
    });
    let latencies: Vec<_> = writes.buffer_unordered(callers).try_collect().await?;
    let rate = args.count as f64 / start.elapsed().as_secs_f64();

    let ratio_to_disk = rate / disk.syncs_per_second;
    let [p50, p90, p99] = percentiles(latencies, [50, 90, 99]);
    let text = format!(
        "{callers} callers: {rate:.0} acknowledged writes/s, {ratio_to_disk:.2} times the disk's \
         sync rate (p50 {p50:.1?}, p90 {p90:.1?}, p99 {p99:.1?})"
    );
    let json = serde_json::json!({
        "managers": args.managers,
        "callers": callers,
        "writes": args.count,
        "writes_per_second": rate,
        "ratio_to_disk": ratio_to_disk,
        "p50_us": p50.as_micros() as u64,
        "p90_us": p90.as_micros() as u64,
        "p99_us": p99.as_micros() as u64,
    });
    disk.print_with_result(format, &text, json)
}
