//! How long a group of managers takes no writes after its leader was killed.
//!
//! Kills the leader of a throw-away group with SIGKILL, writes through another manager until a write is
//! acknowledged, starts the killed manager again, waits until it has caught up, and so on.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use tonic::transport::Channel;

use crate::group::{Group, Plan};
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use swarm_manager::cli::connect::control_socket;

/// How long one failover may take before the run is given up.
const FAILOVER_WITHIN: Duration = Duration::from_secs(60);
/// How long one write may take; a call that waits for a dead leader is given up after this.
const WRITE_WITHIN: Duration = Duration::from_millis(500);
/// Pause between two refused writes: the resolution of the figures.
const PAUSE: Duration = Duration::from_millis(5);

/// The times from the kill of the leader to the next acknowledged write, in the order of the runs.
/// `progress` is told after each run.
pub async fn measure(
    plan: &Plan,
    runs: usize,
    mut progress: impl FnMut(usize, Duration),
) -> anyhow::Result<Vec<Duration>> {
    anyhow::ensure!(
        plan.managers >= 3,
        "a group that survives its leader has at least 3 managers"
    );
    let mut group = Group::start(plan).await?;
    let mut times = Vec::with_capacity(runs);
    for run in 0..runs {
        let leader = group.wait_complete().await?;
        let members = &mut group.members;
        // The next one, so that every follower has its turn.
        let other = (leader + 1) % members.len();
        let mut control = ControlClient::new(control_socket(&members[other].socket).await?);
        write(&mut control)
            .await
            .with_context(|| format!("a write through manager {}", members[other].number))?;
        members[leader].kill()?;
        let killed = Instant::now();
        while let Err(error) = write(&mut control).await {
            anyhow::ensure!(
                killed.elapsed() < FAILOVER_WITHIN,
                "no write for {FAILOVER_WITHIN:?} after the leader was killed: {error}"
            );
            tokio::time::sleep(PAUSE).await;
        }
        times.push(killed.elapsed());
        progress(run, killed.elapsed());
        members[leader].start_again(&plan.swarmd)?;
    }
    Ok(times)
}

/// Creates one small object.
pub async fn write(control: &mut ControlClient<Channel>) -> Result<(), tonic::Status> {
    let mut request = tonic::Request::new(CreateConfigRequest {
        spec: Some(ConfigSpec {
            annotations: Some(Annotations {
                name: format!("bench-{}", new_id()),
                ..Default::default()
            }),
            data: vec![b'x'],
            ..Default::default()
        }),
    });
    request.set_timeout(WRITE_WITHIN);
    control.create_config(request).await.map(drop)
}
