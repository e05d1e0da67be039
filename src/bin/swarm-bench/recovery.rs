//! `swarm-bench recovery`: measures recovery time with `--force-new-cluster`.
//!
//! Fills a temporary cluster, kills all managers, restarts one as a new cluster and retries a write
//! until it succeeds.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::group::{Group, Plan};
use crate::{
    CALIBRATION, ClusterArgs, calibrate, calibration_json, calibration_text, create_configs,
    failover, plan,
};
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::ListConfigsRequest;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::cli::connect::control_socket;
use swarm_manager::cli::output::{Format, print_json, print_text};

/// Number of clients that create the objects.
const CALLERS: usize = 64;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Delay between write attempts; determines the resolution of the measurement.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum response size when listing the objects.
const LIST_BYTES_MAX: usize = 1 << 30;

#[derive(clap::Args)]
pub struct RecoveryArgs {
    /// Number of managers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=7))]
    managers: u64,
    /// Number of objects
    #[arg(long, default_value_t = 100_000)]
    objects: usize,
    /// Payload size of each object
    #[arg(long, default_value_t = 1024)]
    bytes: usize,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

pub async fn run(format: Format, args: RecoveryArgs) -> anyhow::Result<()> {
    let (managers, objects) = (args.managers, args.objects);
    let calibration = calibrate(&args.cluster_args.dir, CALIBRATION)?;
    let plan = plan(managers, args.cluster_args)?;
    let elapsed = measure(&plan, objects, args.bytes).await?;
    match format {
        Format::Json => print_json(&serde_json::json!({
            "disk": calibration_json(&calibration),
            "managers": managers,
            "objects": objects,
            "first_write_ms": elapsed.as_millis() as u64,
        }))?,
        Format::Table => print_text(&format!(
            "{}{objects} objects, 1 survivor of {managers}: first acknowledged write {elapsed:.2?} after its start\n",
            calibration_text(&calibration),
        ))?,
    }
    Ok(())
}

/// Returns the time from starting the survivor to the first acknowledged write.
async fn measure(plan: &Plan, objects: usize, bytes: usize) -> anyhow::Result<Duration> {
    let mut group = Group::start(plan).await?;
    let leader = group.wait_healthy().await?;
    let control = ControlClient::new(control_socket(&group.members[leader].socket).await?);
    let (run, next) = (new_id(), Arc::new(AtomicUsize::new(0)));
    let callers = (0..CALLERS).map(|_| {
        let create = create_configs(control.clone(), run.clone(), next.clone(), objects, bytes);
        tokio::spawn(create)
    });
    for caller in callers.collect::<Vec<_>>() {
        caller.await??;
    }
    group.wait_healthy().await?;
    for member in &mut group.members {
        member.kill()?;
    }
    // Prefer a former follower.
    let survivor = (leader + 1) % group.members.len();
    let survivor = &mut group.members[survivor];
    survivor.restart_with(&plan.swarmd, &["--force-new-cluster"])?;
    let started = Instant::now();
    loop {
        let wrote = async {
            let mut control = ControlClient::new(control_socket(&survivor.socket).await?);
            anyhow::Ok(failover::write(&mut control).await?)
        };
        match wrote.await {
            Ok(()) => break,
            Err(error) => anyhow::ensure!(
                started.elapsed() < RECOVERY_TIMEOUT,
                "no write for {RECOVERY_TIMEOUT:?} after the start: {error:#}"
            ),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let elapsed = started.elapsed();
    let control = ControlClient::new(control_socket(&survivor.socket).await?);
    let mut control = control.max_decoding_message_size(LIST_BYTES_MAX);
    let response = control.list_configs(ListConfigsRequest::default()).await;
    let found = response
        .context("counting the objects")?
        .into_inner()
        .configs;
    anyhow::ensure!(
        found.len() > objects,
        "{} of {objects} objects are left",
        found.len()
    );
    Ok(elapsed)
}
