//! The judgement of a spec by its stored tasks.
//!
//! A task has *passed* once it has outlasted the monitor period or succeeded. A spec is good if one
//! of its tasks has passed, no outdated task is left on an active node, and the slots that have
//! only failed are within the failure ratio.
//!
//! A spec that has served, and has not failed, is also good once the next release arrives, even
//! within its monitor period. If release 2 has upgraded a database and release 3 is mistyped, the
//! rollback must not start release 1. One replica is enough to have upgraded the data. A database
//! does that before its health check passes, so a task with a writable mount need only have started.
//!
//! A failure does not count against such a spec once its slot has *recovered*: a later task has
//! outlasted the monitor period and still serves, and the slot is in no crash loop. For example, the
//! first task of release 2 exits because its database is restarting, and the next one serves.

use std::time::Duration;

use prost_types::Timestamp;

use super::outdated::differs;
use super::policy::{Policy, configured_monitor};
use crate::api::admin::stored_rollout::Proof;
use crate::api::task::{self, COMPLETE, FAILED, READY, RUNNING};
use crate::api::types::{Node, Service, Task, TaskState};
use crate::services::model::facts::TaskFacts;
use crate::services::model::tasks::eligibility::is_eligible;
use crate::services::model::tasks::failures::{CRASH_LOOP_FAILURES, STABLE_AFTER, has_succeeded};
use crate::services::model::tasks::history::is_own_failure;
use crate::services::model::tasks::lifecycle::{SETTLING_TIME, SlotKey, group_by};
use crate::services::model::volumes::spec::data_mounts;
use crate::services::model::workload::{Phase, Workload};
use crate::storage::{By, Source, StoreError};

/// The facts about a spec that the service's tasks show at one time.
pub(crate) struct Evidence {
    pub proof: Proof,
    /// Whether every slot runs a task of the spec that has passed and no other, or has succeeded.
    pub is_complete: bool,
    /// Whether a task of the spec has settled, and every slot that has failed has recovered.
    pub is_healthy: bool,
    /// Whether a task of the spec has started with data to write to, no failure counts, and no
    /// outdated task is left that a rollback would replace with it.
    pub has_written: bool,
    /// Whether the last task of every slot has succeeded with the spec.
    pub has_succeeded: bool,
    /// The time after which a task that is running now may have passed.
    pub changes_in: Option<Duration>,
}

/// The facts about the spec in one slot.
#[derive(Default)]
struct Slot {
    has_passed: bool,
    has_failed: bool,
    has_recovered: bool,
    has_succeeded: bool,
    /// Whether a task that has passed is still running.
    is_serving: bool,
    has_outdated_task: bool,
}

impl Evidence {
    /// Reads all tasks of a service that is not a job.
    pub(crate) fn read(
        source: &impl Source,
        service: &Service,
        now: Timestamp,
    ) -> Result<Evidence, StoreError> {
        let (policy, hold) = (Policy::of(service, 0), Workload::of(service).hold);
        let tasks = source.find::<Task>(By::ServiceId(service.id.clone()))?;
        let was_tried = tasks.iter().any(|task| has_tried_later_spec(service, task));
        let (mut slots, mut waits) = (Vec::new(), Vec::new());
        let (mut runs_outdated_task, mut has_settled, mut has_written) = (false, false, false);
        for tasks in group_by(tasks, |task| SlotKey::of(task, service)).into_values() {
            let Some(last) = task::last_in_slot(&tasks) else {
                continue;
            };
            if task::is_global(service)
                && !source
                    .get::<Node>(&last.node_id)?
                    .is_some_and(|node| is_eligible(service, &node))
            {
                continue;
            }
            let mut slot = Slot::default();
            for task in &tasks {
                let node = source.get::<Node>(&task.node_id)?;
                let node = node.as_deref();
                // No task speaks for a held spec, even if only the release command is new.
                if hold.is_some() || differs(service, task, node) {
                    slot.has_outdated_task |= task::is_runnable(task);
                    runs_outdated_task |= task::is_runnable(task) && is_active(node);
                    continue;
                }
                if task::is_serving(task) {
                    let run = known_run(task, node, now);
                    let wait = policy.monitor.saturating_sub(run);
                    // The last report counts here, even if the node has yet to reconnect.
                    has_settled |= task::time_in_state(task, now) >= SETTLING_TIME;
                    slot.has_recovered |= run >= recovery_time(service, task);
                    slot.is_serving |= wait.is_zero();
                    waits.push(wait);
                }
                has_settled |= TaskFacts::longest_run(task) >= SETTLING_TIME;
                has_written |= data_mounts(task.spec()).next().is_some()
                    && matches!(
                        task.status().state(),
                        TaskState::Starting | TaskState::Running
                    );
                slot.has_succeeded |= task.id == last.id && has_succeeded(task);
                slot.has_passed |= slot.is_serving
                    || has_succeeded(task)
                    || TaskFacts::longest_run(task) >= policy.monitor;
                slot.has_failed |= is_own_failure(task) || TaskFacts::failures(task).is_some();
            }
            slots.push(slot);
        }
        let failed = slots
            .iter()
            .filter(|slot| slot.has_failed && !slot.has_passed);
        let is_good = !runs_outdated_task
            && slots.iter().any(|slot| slot.has_passed)
            && failed.count() as f32 / slots.len() as f32 <= policy.max_failure_ratio;
        let is_done =
            |slot: &Slot| (slot.is_serving || slot.has_succeeded) && !slot.has_outdated_task;
        let is_full = slots.len() as u64 >= task::replicas(service).max(1);
        let is_complete = is_full && slots.iter().all(is_done);
        let has_failed = slots
            .iter()
            .any(|slot| slot.has_failed && !slot.has_recovered);
        Ok(Evidence {
            proof: if is_good {
                Proof::Good
            } else if was_tried {
                Proof::Tried
            } else {
                Proof::Untried
            },
            is_complete,
            is_healthy: has_settled && !has_failed,
            has_written: has_written && !has_failed && !runs_outdated_task,
            has_succeeded: is_complete && slots.iter().all(|slot| slot.has_succeeded),
            changes_in: waits.into_iter().filter(|wait| !wait.is_zero()).min(),
        })
    }
}

/// Returns true if the service shows no status, and its task counts suggest that all its tasks have
/// succeeded. This spares other services the reading of their tasks.
pub(crate) fn awaits_success_status(source: &impl Source, service: &Service) -> bool {
    let counts = source.task_counts(&service.id);
    matches!(Phase::of(service), Phase::Pending | Phase::Unchanged)
        && counts.observed(TaskState::Complete) > 0
        && counts.sum(|desired, _| desired <= RUNNING) == 0
}

/// Returns true if the task has a later spec than the previous one, and is known to have been ready.
/// An agent rejects a task that it cannot prepare, and reports only later errors as failures.
pub(super) fn has_tried_later_spec(service: &Service, task: &Task) -> bool {
    let previous_version = service.previous_spec_version.unwrap_or_default();
    task.spec_version.unwrap_or_default().index > previous_version.index
        && matches!(task::observed_state(task), READY..=COMPLETE | FAILED)
}

/// Returns the time for which a task must serve to make up for the failures before it.
fn recovery_time(service: &Service, task: &Task) -> Duration {
    let monitor = configured_monitor(service);
    if TaskFacts::failures(task).unwrap_or(0) >= CRASH_LOOP_FAILURES {
        return monitor.max(STABLE_AFTER);
    }
    monitor
}

/// Returns how long a running task has run. A node that is not ready may be withholding its exit.
fn known_run(task: &Task, node: Option<&Node>, now: Timestamp) -> Duration {
    let ready_node = node.filter(|node| task::is_ready(node));
    ready_node.map_or(Duration::ZERO, |_| task::time_in_state(task, now))
}

fn is_active(node: Option<&Node>) -> bool {
    !task::is_down_drained_or_removed(node) && !node.is_some_and(task::is_paused)
}
