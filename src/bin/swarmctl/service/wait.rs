//! Waiting for a service to converge.

use std::time::Duration;

use anyhow::bail;
use tokio::time::Instant;

use super::flags::BoolFlagExt as _;
use super::updates;
use crate::context::Context;
use crate::errors::{RETRY_TIMEOUT, retry_transient};
use crate::progress::Progress;
use crate::resolve;
use swarm_manager::api::admin::service_progress::Phase;
use swarm_manager::api::admin::{GetProgressRequest, ServiceProgress};
use swarm_manager::api::task::is_job;
use swarm_manager::api::types::*;
use swarm_manager::note;
use swarm_manager::services::model::tasks::failures::CRASH_LOOP_FAILURES;
use swarm_manager::services::model::workload::{self, Workload, monitor_period};

/// Interval for polling the manager.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The default timeout of a wait.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The default time for which a service may stay [`Phase::Blocked`] without any change.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);

/// Time that the orchestrator gets to replace exited tasks before the wait fails.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(3);

/// The error of a wait during a migration. A Docker Engine does not report a service's progress.
#[derive(Debug, thiserror::Error)]
#[error("cannot wait while a Docker Engine is the leader; see `swarmctl service ps SERVICE`")]
pub struct EngineLeads;

#[derive(clap::Args, Default)]
pub struct WaitOptions {
    /// Exit without waiting for the service to converge
    #[arg(short, long, docker_bool())]
    detach: Option<bool>,
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    /// Give up waiting after this time (default: 24h, or 1m if tasks cannot be scheduled)
    #[arg(long, env = "SWARM_WAIT_TIMEOUT", value_parser = humantime::parse_duration)]
    wait_timeout: Option<Duration>,
}

impl WaitOptions {
    pub fn with_timeout(wait_timeout: Option<Duration>) -> WaitOptions {
        WaitOptions {
            wait_timeout,
            ..Default::default()
        }
    }

    /// Unless `--detach` is set, waits until all tasks have run for the update monitor period or,
    /// in a job, completed. Fails on a crash loop, a failed update or a timeout. `requested` is the
    /// service as the create or update request returned it.
    pub async fn until_converged(
        &self,
        context: &mut Context,
        requested: &Service,
    ) -> anyhow::Result<()> {
        if self.detach == Some(true) || !Workload::of(requested).goal.has_tasks() {
            return Ok(());
        }

        let name = resolve::service_name(requested);
        let goal = if is_job(requested) {
            "complete"
        } else {
            "running"
        };
        let mut display = (!self.quiet).then(|| Progress::new(goal));

        let mut fewest_failures = u64::MAX;
        let started = Instant::now();
        let mut last_state = None;
        let mut changed_at = started;
        loop {
            let polled_at = Instant::now();
            let (progress, service) = load(context, &requested.id).await?;
            ensure_update_not_failed(context, requested, &service).await?;

            // Note when the progress last changed. Several of the limits below count from then.
            let phase = progress.phase();
            let done = progress.done;
            let total = progress.total;
            let failures = progress.failures;
            let period = monitor_period(&service);
            let state = Some((phase, done, failures));
            if last_state != state {
                last_state = state;
                changed_at = Instant::now();
            }

            // Failures from before the wait do not end it, since their cause may be gone.
            fewest_failures = fewest_failures.min(failures);
            let is_crash_loop = failures > fewest_failures && failures >= CRASH_LOOP_FAILURES;

            let detail = match (phase, workload::Phase::of(&service)) {
                (Phase::Monitoring, _) if !is_crash_loop => format!("monitoring for {period:?}"),
                (_, workload::Phase::RollingBack) if progress.obstacle.is_empty() => {
                    "rolling back".into()
                }
                _ => progress.obstacle,
            };
            if let Some(display) = &mut display {
                display.show(done, total, &detail);
            }

            let unchanged_for = polled_at.saturating_duration_since(changed_at);
            // Task timestamps may come from an earlier leader whose clock was ahead. The monitor
            // period therefore also ends once it has elapsed locally.
            if phase == Phase::Converged || (phase == Phase::Monitoring && unchanged_for >= period)
            {
                display.inspect(Progress::finish);
                self.report(&service, &progress.skipped_nodes);
                return Ok(());
            }

            // Give up, or else poll again.
            let outcome = if is_crash_loop {
                "and one keeps exiting".to_owned()
            } else if phase == Phase::Abandoned && unchanged_for >= ABANDONED_TIMEOUT {
                "and no more will start".to_owned()
            } else if self.has_timed_out(phase, started, unchanged_for) {
                let seconds = started.elapsed().as_secs();
                format!("after {seconds} s; the manager keeps trying")
            } else {
                // Sleep at least as long as the poll took, to limit the load on the leader.
                tokio::time::sleep(POLL_INTERVAL.max(polled_at.elapsed())).await;
                continue;
            };

            let separator = if detail.is_empty() { "" } else { ": " };
            bail!(
                "{done} of {total} tasks are {goal} {outcome}{separator}{detail}; see `swarmctl \
                 service explain {name}`"
            );
        }
    }

    /// Returns true if the wait has lasted too long. Without an explicit timeout, a blocked service
    /// fails early.
    fn has_timed_out(&self, phase: Phase, started: Instant, unchanged_for: Duration) -> bool {
        match (self.wait_timeout, phase) {
            (None, Phase::Blocked) => unchanged_for >= BLOCKED_TIMEOUT,
            (limit, _) => started.elapsed() >= limit.unwrap_or(TIMEOUT),
        }
    }

    /// Prints the outcome of the update, and the paused or down nodes that a global service skips.
    fn report(&self, service: &Service, skipped: &[String]) {
        let has_outcome = workload::Phase::of(service) != workload::Phase::Unchanged;
        if has_outcome
            && !self.quiet
            && let Some(status) = &service.update_status
        {
            note!("{}", status.message);
        }
        if !skipped.is_empty() {
            note!("Warning: skipped nodes: {}", skipped.join(", "));
        }
    }
}

/// Fails if a job's run has failed, or the update has paused or was rolled back unasked.
async fn ensure_update_not_failed(
    context: &mut Context,
    requested: &Service,
    current: &Service,
) -> anyhow::Result<()> {
    use workload::Phase::*;
    let phases = [requested, current].map(workload::Phase::of);
    // A completed rollback has its own history record, newer than that of the failed update.
    let (outcome, newer_records) = match phases {
        [_, Failed] => bail!(current.update_status().message.clone()),
        [_, Paused] => ("update paused", 0),
        [_, RollbackPaused] => ("rollback paused", 0),
        [Pending | Unchanged | Updating, RolledBack] => ("the update was rolled back", 1),
        _ => return Ok(()),
    };

    let cause = updates::failure_text(context, &current.id, newer_records).await;
    let message = current.update_status().message.clone();
    match cause {
        None if message.starts_with(outcome) => bail!(message),
        cause => bail!("{outcome}: {}", cause.unwrap_or(message)),
    }
}

/// Reads a service and its progress, retrying for up to [`RETRY_TIMEOUT`].
pub async fn load(
    context: &mut Context,
    service_id: &str,
) -> anyhow::Result<(ServiceProgress, Service)> {
    retry_transient(RETRY_TIMEOUT, async || {
        let request = GetProgressRequest {
            service_id: service_id.to_owned(),
        };
        let progress = match context.orchestration.get_progress(request).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => bail!(EngineLeads),
            result => result?.into_inner(),
        };
        // Read the service last, so that it is at least as new as its progress.
        Ok((progress, resolve::service(context, service_id).await?))
    })
    .await
}

pub async fn until_tasks_deleted(
    context: &mut Context,
    service_id: &str,
    limit: Duration,
) -> anyhow::Result<()> {
    crate::cluster::restore::ensure_running(context).await?;
    let deadline = Instant::now() + limit;
    loop {
        let count = resolve::service_tasks(context, service_id).await?.len();
        if count == 0 {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!("{count} tasks still exist after {} s", limit.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
