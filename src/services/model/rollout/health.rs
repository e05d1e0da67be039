//! The health of a service's current revision, judged by its stored tasks.
//!
//! A task has passed once it has run for the update's monitor period, or has succeeded. A revision
//! is good, and can become the rollback target, if one of its tasks has passed, no outdated task is
//! left on an active node, and the slots that have only failed are within the failure ratio.
//!
//! A revision that has served without failing also counts as good once the next revision arrives,
//! even within its monitor period. If revision 2 has upgraded a database and revision 3 is
//! mistyped, the rollback must not start revision 1. One replica is enough to have upgraded the
//! data. A database does that before its health check passes, so a task with a writable mount need
//! only have started.
//!
//! A failure does not count against such a revision once its slot has recovered: a later task has
//! outlasted the monitor period and still serves, and the slot is in no crash loop. For example,
//! the first task of revision 2 exits because its database is restarting, and the next task serves.

use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use super::outdated::differs;
use super::policy::{Policy, configured_monitor};
use crate::api::admin::stored_rollout::RevisionState;
use crate::api::task::{self, COMPLETE, FAILED, READY, RUNNING};
use crate::api::types::{Node, Service, Task, TaskState};
use crate::services::model::facts::TaskFacts;
use crate::services::model::tasks::eligibility::is_eligible;
use crate::services::model::tasks::failures::{CRASH_LOOP_FAILURES, STABLE_AFTER, has_succeeded};
use crate::services::model::tasks::history::is_own_failure;
use crate::services::model::tasks::lifecycle::{SETTLING_TIME, SlotKey, group_by};
use crate::services::model::volumes::class::DataUse;
use crate::services::model::workload::{Phase, Workload};
use crate::storage::{By, Source, StoreError};

/// The health of a service's current revision at one point in time.
pub(crate) struct RevisionHealth {
    pub state: RevisionState,
    /// Whether every slot is done: it has no outdated task, and its up-to-date task has either
    /// succeeded or has run for the monitor period and still runs.
    pub is_complete: bool,
    /// Whether an up-to-date task has run for [`SETTLING_TIME`], and every slot that has failed has
    /// recovered.
    pub is_healthy: bool,
    /// Whether the revision may have changed its data, because an up-to-date task with a writable
    /// mount has started. False while a failed slot has not recovered, or an outdated task is left
    /// on an active node.
    pub has_written: bool,
    /// Whether the last task of every slot is up to date and has succeeded.
    pub has_succeeded: bool,
    /// The time until the next running task reaches the end of its monitor period.
    pub changes_in: Option<Duration>,
}

impl RevisionHealth {
    /// Reads all tasks of a service that is not a job.
    pub(crate) fn read(
        source: &impl Source,
        service: &Service,
        now: Timestamp,
    ) -> Result<RevisionHealth, StoreError> {
        let policy = Policy::of(service, 0);
        let tasks = source.find::<Task>(By::ServiceId(service.id.clone()))?;
        let was_tried = tasks.iter().any(|task| has_tried_later_spec(service, task));

        let mut slots = Vec::new();
        for tasks in group_by(tasks, |task| SlotKey::of(task, service)).into_values() {
            slots.extend(SlotHealth::read(
                source,
                service,
                &tasks,
                policy.monitor,
                now,
            )?);
        }

        // A replica that has once outlasted the monitor period or succeeded no longer counts
        // towards the update's failure ratio.
        let failed_slots = slots
            .iter()
            .filter(|slot| slot.has_failed && !slot.has_passed)
            .count();
        let runs_outdated_task = slots.iter().any(|slot| slot.is_outdated_on_active_node);
        let is_good = !runs_outdated_task
            && slots.iter().any(|slot| slot.has_passed)
            && failed_slots as f32 / slots.len() as f32 <= policy.max_failure_ratio;
        let state = if is_good {
            RevisionState::Good
        } else if was_tried {
            RevisionState::Tried
        } else {
            RevisionState::Untried
        };

        let has_all_slots = slots.len() as u64 >= task::replicas(service).max(1);
        let is_complete = has_all_slots && slots.iter().all(SlotHealth::is_done);
        let has_failed = slots
            .iter()
            .any(|slot| slot.has_failed && !slot.has_recovered);
        let has_settled = slots.iter().any(|slot| slot.has_settled);
        let has_written = slots.iter().any(|slot| slot.has_written);

        Ok(RevisionHealth {
            state,
            is_complete,
            is_healthy: has_settled && !has_failed,
            has_written: has_written && !has_failed && !runs_outdated_task,
            has_succeeded: is_complete && slots.iter().all(|slot| slot.has_succeeded),
            changes_in: slots.iter().filter_map(|slot| slot.passes_in).min(),
        })
    }
}

/// The health of the current revision in one slot.
#[derive(Default)]
struct SlotHealth {
    has_settled: bool,
    has_written: bool,
    has_passed: bool,
    has_failed: bool,
    has_recovered: bool,
    has_succeeded: bool,
    /// Whether a task has outlasted the monitor period and is still running.
    is_serving: bool,
    has_outdated_task: bool,
    is_outdated_on_active_node: bool,
    /// The time until a running task reaches the end of its monitor period.
    passes_in: Option<Duration>,
}

impl SlotHealth {
    /// Judges the tasks of one slot. Returns `None` if the slot does not count, because it is being
    /// removed or is on a node where the global service should not run.
    fn read(
        source: &impl Source,
        service: &Service,
        tasks: &[Arc<Task>],
        monitor: Duration,
        now: Timestamp,
    ) -> Result<Option<SlotHealth>, StoreError> {
        let Some(last) = task::last_in_slot(tasks) else {
            return Ok(None);
        };
        if task::is_global(service)
            && !source
                .get::<Node>(&last.node_id)?
                .is_some_and(|node| is_eligible(service, &node))
        {
            return Ok(None);
        }

        let is_held = Workload::of(service).hold.is_some();
        let mut slot = SlotHealth::default();
        for task in tasks {
            let node = source.get::<Node>(&task.node_id)?;
            let node = node.as_deref();

            // While the revision waits for its release command, every task counts as outdated, even
            // if only that command has changed.
            if is_held || differs(service, task, node) {
                slot.has_outdated_task |= task::is_runnable(task);
                slot.is_outdated_on_active_node |= task::is_runnable(task) && is_active(node);
                continue;
            }

            if task::is_serving(task) {
                // The short minimum uptime is judged by the task's last status, even if its node
                // has yet to reconnect.
                slot.has_settled |= task::time_in_state(task, now) >= SETTLING_TIME;

                let run = known_run(task, node, now);
                slot.has_recovered |= run >= recovery_time(service, task);
                let wait = monitor.saturating_sub(run);
                if wait.is_zero() {
                    slot.is_serving = true;
                } else if slot.passes_in.is_none_or(|other| wait < other) {
                    slot.passes_in = Some(wait);
                }
            }

            slot.has_settled |= TaskFacts::longest_run(task) >= SETTLING_TIME;
            slot.has_written |= DataUse::of_task(task).written().next().is_some()
                && matches!(
                    task.status().state(),
                    TaskState::Starting | TaskState::Running
                );
            slot.has_succeeded |= task.id == last.id && has_succeeded(task);
            slot.has_passed |=
                slot.is_serving || has_succeeded(task) || TaskFacts::longest_run(task) >= monitor;
            slot.has_failed |= is_own_failure(task) || TaskFacts::failures(task).is_some();
        }
        Ok(Some(slot))
    }

    fn is_done(&self) -> bool {
        (self.is_serving || self.has_succeeded) && !self.has_outdated_task
    }
}

/// Returns true if the service shows no update status, and its task counts suggest that all its
/// tasks have succeeded. This cheap check avoids reading the tasks of every other service.
pub(crate) fn awaits_success_status(source: &impl Source, service: &Service) -> bool {
    let counts = source.task_counts(&service.id);
    matches!(Phase::of(service), Phase::Pending | Phase::Unchanged)
        && counts.observed(TaskState::Complete) > 0
        && counts.sum(|desired, _| desired <= RUNNING) == 0
}

/// Returns true if the task's revision is newer than the service's previous spec, and the task's
/// container is known to have been created. FAILED implies that, because an agent reports REJECTED
/// for a task that it cannot prepare.
pub(super) fn has_tried_later_spec(service: &Service, task: &Task) -> bool {
    let previous_version = service.previous_spec_version.unwrap_or_default();
    task.spec_version.unwrap_or_default().index > previous_version.index
        && matches!(task::observed_state(task), READY..=COMPLETE | FAILED)
}

/// Returns the time for which a task must serve before the earlier failures in its slot no longer
/// count.
fn recovery_time(service: &Service, task: &Task) -> Duration {
    let monitor = configured_monitor(service);
    if TaskFacts::failures(task).unwrap_or(0) >= CRASH_LOOP_FAILURES {
        return monitor.max(STABLE_AFTER);
    }
    monitor
}

/// Returns how long a running task is known to have run. That is zero on a node that is not ready,
/// where the task may have exited without a report.
fn known_run(task: &Task, node: Option<&Node>, now: Timestamp) -> Duration {
    if node.is_some_and(task::is_ready) {
        task::time_in_state(task, now)
    } else {
        Duration::ZERO
    }
}

fn is_active(node: Option<&Node>) -> bool {
    !task::is_down_drained_or_removed(node) && !node.is_some_and(task::is_paused)
}
