//! `swarm-bench writes`: measures acknowledged writes per second through the gRPC control API.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio_util::sync::CancellationToken;

use crate::cluster::{Cluster, ClusterArgs};
use crate::disk::DiskSpeed;
use crate::requests::{BULK_CONCURRENCY, Control, create_configs};
use crate::timing::percentiles;
use swarm_manager::api::types::RemoveConfigRequest;
use swarm_manager::cli::connect::{DEFAULT_SOCKET, control_socket};
use swarm_manager::cli::output::Format;

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("temporary").multiple(true).requires("managers")
    .args(["follower", "swarmd", "engine", "flags"])))]
pub struct WritesArgs {
    /// Control socket of a running manager
    #[arg(short, long, env = "SWARM_SOCKET", default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Number of concurrent writes, which share one connection
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    callers: u16,
    /// Total number of writes
    #[arg(long, default_value_t = 10_000)]
    count: usize,
    /// Payload size of each write
    #[arg(long, default_value_t = 1024)]
    bytes: usize,
    /// Start a temporary cluster of this many managers instead of using --socket
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=7))]
    pub managers: Option<u8>,
    /// With --managers: write through a follower
    #[arg(long)]
    follower: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(format: Format, args: WritesArgs, stop: &CancellationToken) -> anyhow::Result<()> {
    let callers = usize::from(args.callers);
    anyhow::ensure!(args.count >= callers, "--count must be at least --callers");
    anyhow::ensure!(
        !args.follower || args.managers > Some(1),
        "--follower needs at least 2 managers"
    );
    args.cluster.isolate_if_engine()?;
    let disk = DiskSpeed::measure_briefly(&args.cluster.dir)?;
    // Declared here to keep the managers running until the function returns.
    let cluster;
    let control = match args.managers {
        None => Control::new(control_socket(&args.socket).await?),
        Some(count) => {
            cluster = Cluster::start(&args.cluster, count).await?;
            let leader = cluster.wait_healthy().await?;
            let target = (leader + usize::from(args.follower)) % cluster.managers.len();
            cluster.managers[target].control().await?
        }
    };

    let (data, mut ids) = (vec![b'x'; args.bytes], Vec::new());
    let start = Instant::now();
    let latencies = create_configs(&control, args.count, &data, callers, stop, &mut ids).await;
    let rate = args.count as f64 / start.elapsed().as_secs_f64();
    if args.managers.is_none() {
        remove_configs(&control, ids)
            .await
            .context("cannot remove the configs named bench-*")?;
    }

    let ratio_to_disk = rate / disk.syncs_per_second;
    let [p50, p90, p99] = percentiles(latencies?, [50, 90, 99]);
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

async fn remove_configs(control: &Control, ids: Vec<String>) -> tonic::Result<()> {
    let removals = futures::stream::iter(ids).map(async |config_id| {
        let request = RemoveConfigRequest { config_id };
        control.clone().remove_config(request).await.map(drop)
    });
    removals
        .buffer_unordered(BULK_CONCURRENCY)
        .try_collect()
        .await
}
