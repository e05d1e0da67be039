//! Moving a running task to another node on request.
//!
//! A move creates a second task for the same replica (slot). The old task is stopped either before
//! the new one starts (stop-first) or once the new one has run for the settling time (start-first).
//! Labels on the new task name the old one, so any leader can finish the move. If the new task
//! fails while the old one still runs, the move is abandoned and the old task stays.

use crate::api::labels::{MOVED_NODE_LABEL, MOVED_TASK_LABEL};
use crate::api::task::{self, PENDING, READY, REMOVE, RUNNING, SETTLING_TIME, SHUTDOWN};
use crate::api::types::{Node, Service, Task};
use crate::services::model::rollout::{has_unfinished_update, is_outdated};
use crate::services::model::tasks::lifecycle::{self, SlotKey, TaskFactory};
use crate::services::model::tasks::slots::moved_task_id;
use crate::services::model::tasks::start::DelayedStart;
use crate::services::model::tasks::stop::StopReason;
use crate::storage::{StoreError, Tx};

/// Starts moving a task. Returns `false` and does nothing if the task is not running, does not
/// match its service's spec or is already being replaced, or if its service is not replicated or
/// has an unfinished update.
pub(crate) fn begin(
    tx: &mut Tx,
    task_id: &str,
    stop_first: bool,
    factory: &TaskFactory,
) -> Result<bool, StoreError> {
    let Some(old) = tx.get::<Task>(task_id)? else {
        return Ok(false);
    };
    let service = tx.get::<Service>(&old.service_id)?;
    let Some(service) = service.filter(|service| task::is_replicated(service)) else {
        return Ok(false);
    };
    let node = tx.get::<Node>(&old.node_id)?;
    let is_running = old.desired_state == RUNNING && task::observed_state(&old) == RUNNING;
    if !is_running
        || has_unfinished_update(&service)
        || is_outdated(&service, &old, node.as_deref())
    {
        return Ok(false);
    }
    let in_slot = SlotKey::of(&old, &service).tasks(|by| tx.find::<Task>(by))?;
    for other in in_slot.iter().filter(|other| other.id != old.id) {
        if task::is_runnable(other)
            || task::may_be_running(other, tx.get::<Node>(&other.node_id)?.as_deref())
        {
            return Ok(false);
        }
    }
    let mut new = factory.new_task(&service, old.slot, "");
    let labels = &mut new.annotations.get_or_insert_default().labels;
    labels.insert(MOVED_TASK_LABEL.to_owned(), old.id.clone());
    labels.insert(MOVED_NODE_LABEL.to_owned(), old.node_id.clone());
    if stop_first {
        new.desired_state = READY;
    }
    tx.create(new)?;
    if stop_first {
        lifecycle::raise_desired(tx, task_id, SHUTDOWN, &StopReason::Rebalance)?;
    }
    Ok(true)
}

/// Returns true if `task` is the new task of a move and is running, terminated or unschedulable.
pub(crate) fn can_finish_move(task: &Task) -> bool {
    let state = task::observed_state(task);
    let unschedulable = state == PENDING && !task.status().err.is_empty();
    task::is_runnable(task) && (state >= RUNNING || unschedulable) && moved_task_id(task).is_some()
}

/// Returns the delay for which [`finish`] must wait if `task` is the running new task of a move.
/// Like any start delay, it postpones the repair of the task.
pub(super) fn settling_delay(task: &Task) -> Option<DelayedStart> {
    let is_running = can_finish_move(task) && task::observed_state(task) == RUNNING;
    is_running.then(|| DelayedStart::after(&task.id, SETTLING_TIME))
}

/// Ends a move: stops the old task if `new` is running and may stay on its node, and otherwise
/// stops `new`. Does nothing and returns `false` if the old task has stopped or been told to stop.
pub(crate) fn finish(tx: &mut Tx, new: &Task) -> Result<bool, StoreError> {
    let Some(old_id) = moved_task_id(new) else {
        return Ok(false);
    };
    let old = tx.get::<Task>(old_id)?;
    let Some(old) = old.filter(|old| task::is_runnable(old) && !task::is_terminal(old)) else {
        return Ok(false);
    };
    let node = tx.get::<Node>(&new.node_id)?;
    let must_leave_node = task::was_evicted(new)
        || (!new.node_id.is_empty() && task::has_lost_node(new, node.as_deref()));
    if task::observed_state(new) == RUNNING && !must_leave_node {
        lifecycle::raise_desired(tx, &old.id, SHUTDOWN, &StopReason::Rebalance)?;
    } else {
        let reason = match new.node_id.as_str() {
            "" => StopReason::Surplus,
            _ => lifecycle::stop_reason(tx, new)?,
        };
        // A task that no agent is running is marked for removal instead of being shut down.
        let desired = if task::has_stopped(new) {
            REMOVE
        } else {
            SHUTDOWN
        };
        lifecycle::raise_desired(tx, &new.id, desired, &reason)?;
    }
    Ok(true)
}
