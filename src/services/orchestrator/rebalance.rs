//! Moving a task that runs to a better node, because somebody asked for it.
//!
//! A task never changes its node: another one is created in its slot, and takes over. Usually it runs first, and then
//! the old one is told to stop; a service that wants no two tasks in a slot has the old one stopped first. The new task
//! bears the name of the old one, so any leader can go on from what is stored. A move that fails is given up: the old
//! task stays.

use std::sync::Arc;
use std::time::Duration;

use super::delays::{DelayedStart, OldTask};
use super::stop::StopReason;
use super::task::{self, PENDING, READY, REMOVE, RUNNING, SHUTDOWN, TaskMaker};
use super::updater::{is_busy, is_dirty};
use crate::api::types::{Node, Service, Task};
use crate::storage::{By, StoreError, Tx};

/// Labels with the task that a new one takes over from, and its node.
const TASK_LABEL: &str = "swarmmanager.moved-task";
const NODE_LABEL: &str = "swarmmanager.moved-node";

/// Begins to move a task. `false`: it does not run any more as its service wants it, or is being replaced.
pub fn begin(
    tx: &mut Tx,
    task_id: &str,
    stop_first: bool,
    maker: &TaskMaker,
) -> Result<bool, StoreError> {
    let Some(old) = tx.get::<Task>(task_id)? else {
        return Ok(false);
    };
    let service = tx.get::<Service>(&old.service_id)?;
    let Some(service) = service.filter(|service| task::is_replicated(service)) else {
        return Ok(false);
    };
    let node = tx.get::<Node>(&old.node_id)?;
    let runs = old.desired_state == RUNNING && task::observed(&old) == RUNNING;
    if !runs || is_busy(&service) || is_dirty(&service, &old, node.as_deref()) {
        return Ok(false);
    }
    let in_slot = tx.find::<Task>(By::Slot {
        service_id: service.id.clone(),
        slot: old.slot,
    })?;
    if in_slot
        .iter()
        .any(|task| task.id != old.id && task::is_runnable(task))
    {
        return Ok(false);
    }
    let mut new = maker.make(&service, old.slot, "");
    let labels = [(TASK_LABEL, &old.id), (NODE_LABEL, &old.node_id)];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.clone()));
    let annotations = new.annotations.get_or_insert_default();
    annotations.labels.extend(labels);
    if stop_first {
        new.desired_state = READY;
    }
    tx.create(new)?;
    if stop_first {
        task::raise_desired(tx, task_id, SHUTDOWN, &StopReason::Rebalance)?;
    }
    Ok(true)
}

/// The task that this one takes over from.
fn predecessor(task: &Task) -> Option<OldTask> {
    let labels = &task.annotations.as_ref()?.labels;
    Some(OldTask {
        id: labels.get(TASK_LABEL)?.clone(),
        node_id: labels.get(NODE_LABEL)?.clone(),
    })
}

/// Whether a task is to take over from another one and does not run yet.
pub fn is_under_way(task: &Task) -> bool {
    task::is_runnable(task) && task::observed(task) < RUNNING && predecessor(task).is_some()
}

/// The wait of a task that has just been created and may start when its predecessor has stopped.
pub fn wait_of(task: &Task) -> Option<DelayedStart> {
    let old = predecessor(task).filter(|_| task.desired_state == READY)?;
    Some(DelayedStart {
        task_id: task.id.clone(),
        delay: Duration::ZERO,
        old: Some(old),
    })
}

/// Whether a move may have come to its end with this task: it runs, has ended, or found no node.
pub fn is_decided(task: &Task) -> bool {
    let refused = |status: &crate::api::types::TaskStatus| !status.err.is_empty();
    let state = task::observed(task);
    let stuck = state == PENDING && task.status.as_ref().is_some_and(refused);
    task::is_runnable(task) && (state >= RUNNING || stuck) && predecessor(task).is_some()
}

/// Ends a move, one way or the other, if the old task is still there. `false`: the new one is a task like any other.
pub fn settle(tx: &mut Tx, new: &Task) -> Result<bool, StoreError> {
    let Some(old) = predecessor(new) else {
        return Ok(false);
    };
    let old = tx.get::<Task>(&old.id)?;
    let Some(old) = old.filter(|old| task::is_runnable(old) && !task::is_terminal(old)) else {
        return Ok(false);
    };
    let node = tx.get::<Node>(&new.node_id)?;
    let misplaced = !new.node_id.is_empty() && task::must_leave(new, node.as_deref());
    if task::observed(new) == RUNNING && !misplaced {
        task::raise_desired(tx, &old.id, SHUTDOWN, &StopReason::Rebalance)?;
    } else {
        let why = match new.node_id.as_str() {
            "" => StopReason::Surplus,
            _ => StopReason::of_loss(tx, new)?,
        };
        let state = if task::is_in_no_hands(new) {
            REMOVE
        } else {
            SHUTDOWN
        };
        task::raise_desired(tx, &new.id, state, &why)?;
    }
    Ok(true)
}

/// The tasks that count in a slot: while one takes over from another, only the old one.
pub fn without_successor(tasks: Vec<Arc<Task>>) -> Vec<Arc<Task>> {
    let takes_over = |new: &Arc<Task>| {
        let old = predecessor(new);
        old.is_some_and(|old| tasks.iter().any(|task| task.id == old.id))
    };
    match tasks.iter().position(takes_over) {
        Some(at) if tasks.len() == 2 => vec![Arc::clone(&tasks[1 - at])],
        _ => tasks,
    }
}
