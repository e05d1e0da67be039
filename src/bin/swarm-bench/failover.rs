//! `swarm-bench failover`: measures write unavailability after the leader is killed.
//!
//! Each run kills the leader with SIGKILL, retries a write through another manager until it
//! succeeds, then restarts the old leader and waits for it to catch up.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use tonic::transport::Channel;

use crate::group::{Group, Plan, config_request};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::cli::connect::control_socket;

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Short, so that a write forwarded to the dead leader is abandoned quickly.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay between write attempts; determines the resolution of the measurement.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns each run's time from the kill to the next acknowledged write.
pub async fn measure(
    plan: &Plan,
    runs: usize,
    mut progress: impl FnMut(usize, Duration),
) -> anyhow::Result<Vec<Duration>> {
    anyhow::ensure!(plan.managers >= 3, "failover needs at least 3 managers");
    let mut group = Group::start(plan).await?;
    let mut times = Vec::with_capacity(runs);
    for run in 0..runs {
        let leader = group.wait_healthy().await?;
        let members = &mut group.members;
        // Rotate through the followers.
        let other = (leader + 1) % members.len();
        let mut control = ControlClient::new(control_socket(&members[other].socket).await?);
        write(&mut control)
            .await
            .with_context(|| format!("cannot write through manager {}", members[other].number))?;
        members[leader].kill()?;
        let killed = Instant::now();
        while let Err(error) = write(&mut control).await {
            anyhow::ensure!(
                killed.elapsed() < FAILOVER_TIMEOUT,
                "no write for {FAILOVER_TIMEOUT:?} after the leader was killed: {error}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        times.push(killed.elapsed());
        progress(run, killed.elapsed());
        members[leader].restart(&plan.swarmd)?;
    }
    Ok(times)
}

/// Creates one small object.
pub async fn write(control: &mut ControlClient<Channel>) -> Result<(), tonic::Status> {
    let mut request = tonic::Request::new(config_request(vec![b'x']));
    request.set_timeout(WRITE_TIMEOUT);
    control.create_config(request).await.map(drop)
}
