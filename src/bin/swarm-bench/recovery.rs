//! `swarm-bench recovery`: measures recovery time with `--force-new-cluster`.
//!
//! Fills a temporary cluster, kills all managers, restarts one as a new cluster and retries a write
//! until it succeeds.

use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::cluster::{Cluster, ClusterArgs, Manager};
use crate::disk::DiskSpeed;
use crate::requests::{BULK_CONCURRENCY, LEADER_TIMEOUT, create_configs, probe_write};
use crate::timing::retry;
use swarm_manager::cli::output::Format;

#[derive(clap::Args)]
pub struct RecoveryArgs {
    /// Number of managers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=7))]
    managers: u8,
    /// Number of objects (configs) to create before the recovery
    #[arg(long, default_value_t = 100_000)]
    objects: usize,
    /// Payload size of each object
    #[arg(long, default_value_t = 1024)]
    bytes: usize,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(format: Format, args: RecoveryArgs) -> anyhow::Result<()> {
    let RecoveryArgs {
        managers, objects, ..
    } = args;
    args.cluster.require_swarmd()?;
    let disk = DiskSpeed::measure_briefly(&args.cluster.dir)?;
    let elapsed = measure(&args).await?;
    let text = format!(
        "{objects} objects, 1 survivor of {managers}: first acknowledged write {elapsed:.2?} \
         after its start"
    );
    let json = serde_json::json!({
        "managers": managers,
        "objects": objects,
        "first_write_ms": elapsed.as_millis() as u64,
    });
    disk.print_with_result(format, &text, json)
}

/// Returns the time from starting the survivor to the first acknowledged write.
async fn measure(args: &RecoveryArgs) -> anyhow::Result<Duration> {
    let mut cluster = Cluster::start(&args.cluster, args.managers).await?;
    let leader = cluster.wait_healthy().await?;
    let control = cluster.managers[leader].control().await?;
    create_configs(
        &control,
        args.objects,
        &vec![b'x'; args.bytes],
        BULK_CONCURRENCY,
        &Default::default(),
        &mut Vec::new(),
    )
    .await?;
    let leader = cluster.wait_healthy().await?;
    cluster.managers.iter_mut().for_each(Manager::kill);

    // The survivor is a former follower, if there is one.
    let survivor = &mut cluster.managers[(leader + 1) % usize::from(args.managers)];
    survivor.spawn(&["--force-new-cluster"])?;
    let start = Instant::now();
    retry(LEADER_TIMEOUT, async || {
        probe_write(&mut survivor.control().await?).await
    })
    .await
    .context("cannot write after the recovery")?;
    let elapsed = start.elapsed();

    // The count includes the config that `probe_write` created.
    let configs = survivor.object_count("config").await?;
    anyhow::ensure!(
        configs > args.objects as u64,
        "only {configs} objects survived"
    );
    Ok(elapsed)
}
