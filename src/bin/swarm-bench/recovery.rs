//! How soon the last survivor of a group takes writes again with `--force-new-cluster`.
//!
//! Fills a throw-away group with objects, kills all its managers at once, starts one of them alone as a new cluster,
//! and writes until a write is acknowledged.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use crate::group::{Group, Plan};
use crate::{
    CALIBRATION, Place, calibrate, calibration_json, calibration_text, create_some, failover, plan,
};
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::ListConfigsRequest;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::cli::connect::control_socket;
use swarm_manager::cli::output::{Format, print_json, print_text};

/// Callers that create the objects.
const CALLERS: usize = 64;
/// How long the new cluster may take to accept a write before the run is given up.
const RECOVERY_WITHIN: Duration = Duration::from_secs(120);
/// Pause between two attempts: the resolution of the figure.
const PAUSE: Duration = Duration::from_millis(5);
/// Largest answer taken when the objects are counted.
const LIST_BYTES_MAX: usize = 1 << 30;

/// The group that is lost.
#[derive(clap::Args)]
pub struct Lost {
    /// Managers that it has
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=7))]
    managers: u64,
    /// Objects that it holds
    #[arg(long, default_value_t = 100_000)]
    objects: usize,
    /// Payload of one object
    #[arg(long, default_value_t = 1024)]
    bytes: usize,
    #[command(flatten)]
    place: Place,
}

pub async fn run(format: Format, lost: Lost) -> anyhow::Result<()> {
    let (managers, objects) = (lost.managers, lost.objects);
    let found = calibrate(&lost.place.dir, CALIBRATION)?;
    let plan = plan(managers, lost.place)?;
    let took = measure(&plan, objects, lost.bytes).await?;
    match format {
        Format::Json => print_json(&serde_json::json!({
            "disk": calibration_json(&found),
            "managers": managers,
            "objects": objects,
            "first_write_ms": took.as_millis() as u64,
        }))?,
        Format::Table => print_text(&format!(
            "{}{objects} objects, 1 survivor of {managers}: first acknowledged write {took:.2?} after its start\n",
            calibration_text(&found),
        ))?,
    }
    Ok(())
}

/// The time from the start of the survivor's process to the first acknowledged write.
async fn measure(plan: &Plan, objects: usize, bytes: usize) -> anyhow::Result<Duration> {
    let mut group = Group::start(plan).await?;
    let leader = group.wait_complete().await?;
    let control = ControlClient::new(control_socket(&group.members[leader].socket).await?);
    let (run, next) = (new_id(), Arc::new(AtomicUsize::new(0)));
    let callers = (0..CALLERS).map(|_| {
        let create = create_some(control.clone(), run.clone(), next.clone(), objects, bytes);
        tokio::spawn(create)
    });
    for caller in callers.collect::<Vec<_>>() {
        caller.await??;
    }
    group.wait_complete().await?;
    for member in &mut group.members {
        member.kill()?;
    }
    // One that did not lead, if there is one.
    let survivor = (leader + 1) % group.members.len();
    let survivor = &mut group.members[survivor];
    survivor.start_again_with(&plan.swarmd, &["--force-new-cluster"])?;
    let started = Instant::now();
    loop {
        let wrote = async {
            let mut control = ControlClient::new(control_socket(&survivor.socket).await?);
            anyhow::Ok(failover::write(&mut control).await?)
        };
        match wrote.await {
            Ok(()) => break,
            Err(error) => anyhow::ensure!(
                started.elapsed() < RECOVERY_WITHIN,
                "no write for {RECOVERY_WITHIN:?} after the start: {error:#}"
            ),
        }
        tokio::time::sleep(PAUSE).await;
    }
    let took = started.elapsed();
    let control = ControlClient::new(control_socket(&survivor.socket).await?);
    let mut control = control.max_decoding_message_size(LIST_BYTES_MAX);
    let answer = control.list_configs(ListConfigsRequest::default()).await;
    let found = answer.context("counting the objects")?.into_inner().configs;
    anyhow::ensure!(
        found.len() > objects,
        "{} of {objects} objects are left",
        found.len()
    );
    Ok(took)
}
