//! The tasks of a stopped service.
//!
//! Unlike scaling to zero, a stop keeps the service's slots. The tasks that hold them are marked as
//! *suspended*, and outlast the history limit. A start fills the same slots again, whatever the
//! restart policy, so replicas 1 and 3 return as 1 and 3 and find their volumes.

use std::sync::Arc;

use super::lifecycle::{self, SlotKey};
use crate::api::task::{self, REMOVE, SHUTDOWN};
use crate::api::types::{Service, Task};
use crate::services::model::facts::{StopReason, TaskFacts};
use crate::services::model::workload::{Goal, Workload};
use crate::storage::{By, Source, StoreError, Tx};

/// Returns true if a slot has had no new task since its service was stopped.
pub(crate) fn is_suspended_slot(tasks: &[Arc<Task>]) -> bool {
    task::last_in_slot(tasks).is_some_and(|last| TaskFacts::is_suspended(last))
}

/// Returns the IDs of the tasks that a stop has yet to [`suspend`]. A job keeps its results.
pub(crate) fn remaining(
    source: &impl Source,
    service: &Service,
) -> Result<Vec<String>, StoreError> {
    let mut tasks = source.find::<Task>(By::ServiceId(service.id.clone()))?;
    if task::is_job(service) {
        tasks.retain(|task| task::is_runnable(task) && !task::is_terminal(task));
    }
    let mut ids = Vec::new();
    for slot in lifecycle::group_by(tasks, |task| SlotKey::of(task, service)).into_values() {
        let is_scaled_away = slot.iter().any(|task| task.desired_state == REMOVE)
            && !slot.iter().any(|task| task::is_runnable(task));
        let last = task::last_in_slot(&slot).filter(|_| !is_scaled_away);
        for task in slot.iter().filter(|task| !TaskFacts::is_suspended(task)) {
            if task::is_runnable(task) || last.is_some_and(|last| last.id == task.id) {
                ids.push(task.id.clone());
            }
        }
    }
    Ok(ids)
}

/// Stops and marks a task, unless its service has been started again.
pub(crate) fn suspend(tx: &mut Tx, service_id: &str, id: &str) -> Result<(), StoreError> {
    let service = tx.get::<Service>(service_id)?;
    if service.is_some_and(|it| Workload::of(&it).goal == Goal::Stopped) {
        lifecycle::edit(tx, id, |task| {
            if task::is_runnable(task) {
                task.desired_state = SHUTDOWN;
                StopReason::Stopped.record(task);
            }
            TaskFacts::edit(task, |facts| facts.is_suspended = true);
            true
        })?;
    }
    Ok(())
}
