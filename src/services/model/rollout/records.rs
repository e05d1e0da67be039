//! The update history of a service, which outlives the tasks involved.
//!
//! The transaction that ends an update appends to the history, which is removed together with the
//! service.

use prost_types::Timestamp;

use crate::api::admin::{StoredUpdates, UpdateRecord};
use crate::api::naming::{node_name, short_task_name};
use crate::api::release::command;
use crate::api::task;
use crate::api::types::{Node, Service, Task, Version};
use crate::services::model::facts::TaskFacts;
use crate::services::model::tasks::failures::{self, Failures};
use crate::services::model::tasks::history::has_exited;
use crate::services::model::workload::{Phase, phase_message, started_at};
use crate::storage::{Source, StoreError, Tx};

/// Number of updates kept per service.
const UPDATES_MAX: usize = 10;

/// The outcome of an update that has failed and is rolled back automatically.
pub(crate) const ROLLED_BACK: &str = "rolled back";

/// The outcome of an update that has completed although every slot has failed.
pub(super) const FAILED: &str = "failed";

/// Appends the outcome of an update. `before` and `after` are the service before and after the
/// status change that ends the update. `has_failed` means that every slot has failed.
pub(crate) fn append(
    tx: &mut Tx,
    before: &Service,
    after: &Service,
    has_failed: bool,
    failed_task: Option<&Task>,
    now: Timestamp,
) -> Result<(), StoreError> {
    let mut stored = get(&*tx, &after.id)?;
    let updates = &mut stored.updates;
    let last = updates.last().cloned().unwrap_or_default();

    let mut record = new_record(before, after, has_failed, now);
    if record.from_version == 0 && record.from_image.is_empty() {
        // An automatic rollback clears `previous_spec`. The rollback starts from the spec that the
        // failed update was moving to, which the last record has.
        record.from_version = last.to_version;
        record.from_image = last.to_image;
    }

    if let Some(task) = failed_task {
        record.task = short_task_name(task);
        let node = tx.get::<Node>(&task.node_id)?;
        record.node = node.map_or_else(|| task.node_id.clone(), |node| node_name(&node));
        record.error = failure_cause(task);
    }

    updates.push(record);
    let surplus = updates.len().saturating_sub(UPDATES_MAX);
    updates.drain(..surplus);

    tx.put_record(&stored, &after.id)
}

/// Returns why a task failed an update: its own error, its predecessor's error if the task is a
/// restart that has not exited, or the state in which it missed the update deadline.
pub(crate) fn failure_cause(task: &Task) -> String {
    if let Some(earlier) = Failures::before(task) {
        return if has_exited(task) {
            failures::cause(task)
        } else {
            earlier.error
        };
    }

    if task::observed_state(task) == task::RUNNING {
        return "started too late for the update deadline".to_owned();
    }
    if TaskFacts::is_deferred(task) {
        return "its dependencies, volumes or other replicas were not ready at the update deadline"
            .to_owned();
    }
    if TaskFacts::room_holder_id(task).is_some() {
        return "another replacement had not freed room on a node at the update deadline"
            .to_owned();
    }
    if task::is_terminal(task) {
        return failures::cause(task);
    }

    let state = task.status().state().as_str_name().to_lowercase();
    let overdue = format!("still {state} at the update deadline");
    match failures::cause(task).as_str() {
        "" => overdue,
        error => format!("{overdue}: {error}"),
    }
}

/// Returns a service's stored update history, which is empty if it is missing or unreadable.
pub(crate) fn get(source: &impl Source, service_id: &str) -> Result<StoredUpdates, StoreError> {
    source.record_or_default(service_id)
}

fn new_record(before: &Service, after: &Service, has_failed: bool, now: Timestamp) -> UpdateRecord {
    UpdateRecord {
        from_version: before.previous_spec_version.unwrap_or_default().index,
        to_version: before.spec_version.unwrap_or_default().index,
        from_image: before.previous_spec().task().container().image.clone(),
        to_image: before.spec().task().container().image.clone(),
        started_unix_seconds: started_at(after).map_or(0, |at| at.seconds),
        ended_unix_seconds: now.seconds,
        outcome: match Phase::of(after) {
            Phase::Completed if has_failed => FAILED,
            Phase::Completed => "completed",
            Phase::Paused => "paused",
            // The update ends when its rollback starts. The rollback gets a record of its own.
            Phase::RollingBack => ROLLED_BACK,
            Phase::RollbackPaused => "rollback paused",
            Phase::RolledBack => "rollback completed",
            _ => "",
        }
        .to_owned(),
        message: phase_message(after).to_owned(),
        ..UpdateRecord::default()
    }
}

/// If the release command of the service's previous spec never succeeded, returns the number of the
/// run for which that spec waits.
pub(super) fn previous_hold(
    source: &impl Source,
    service: &Service,
) -> Result<Option<u64>, StoreError> {
    if command(service.previous_spec()).is_none() {
        return Ok(None);
    }
    let hold = get(source, &service.id)?.previous_hold;
    Ok((hold != 0).then_some(hold))
}

/// Forbids restarts and automatic rollbacks to use any revision before the service's current one.
pub(crate) fn bar_earlier_specs(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    let mut stored = get(&*tx, &service.id)?;
    stored.barred_before = service.spec_version.unwrap_or_default().index;
    tx.put_record(&stored, &service.id)
}

/// Returns true if restarts and automatic rollbacks must not use the spec with this version,
/// because it has been superseded since the restore of a backup.
pub(crate) fn is_barred(
    source: &impl Source,
    service_id: &str,
    version: Option<Version>,
) -> Result<bool, StoreError> {
    Ok(version.unwrap_or_default().index < get(source, service_id)?.barred_before)
}
