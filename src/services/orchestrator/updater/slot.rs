//! The update step for one slot.
//!
//! A step depends only on the stored tasks, so it can be repeated or resumed by another leader.

use std::sync::Arc;
use std::time::Duration;

use super::dirty::is_dirty;
use super::policy::is_rolling_back;
use crate::api::types::{Node, Service, Task};
use crate::services::orchestrator::delays::{DelayedStart, OldTask};
use crate::services::orchestrator::global::is_eligible;
use crate::services::orchestrator::stop::StopReason;
use crate::services::orchestrator::task::{
    self, ORPHANED, READY, REMOVE, RUNNING, SHUTDOWN, SlotKey, TaskMaker,
};
use crate::storage::{By, ReadTx, StoreError, Tx};

/// The state of a slot after a step.
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    Done,
    /// The slot is waiting for this task to run.
    Awaits {
        task_id: String,
        /// The step created the task.
        created: bool,
        /// How it comes to run, unless somebody has seen to that already.
        start: Option<DelayedStart>,
    },
    /// The candidate terminated while the old task is still serving.
    Ended {
        task_id: String,
    },
}

/// Performs the next step of updating a slot.
pub fn advance(
    tx: &mut Tx,
    service: &Service,
    key: &SlotKey,
    start_first: bool,
    maker: &TaskMaker,
) -> Result<Progress, StoreError> {
    let tasks = tasks_of(key, |by| tx.find::<Task>(by))?;
    let live: Vec<Arc<Task>> = tasks
        .iter()
        .filter(|task| task::is_runnable(task))
        .cloned()
        .collect();
    if live.is_empty() {
        // A task that may not restart occupies its slot until the spec changes.
        let last = tasks.iter().filter(|task| task.desired_state < REMOVE);
        let last = last.max_by_key(|task| task::sequence(task));
        return match last {
            Some(last) if is_outdated(tx, service, last)? => {
                replace(tx, service, key, &[], false, maker)
            }
            _ => Ok(Progress::Done),
        };
    }
    match up_to_date(tx, service, &live)? {
        Some(task) if task::is_terminal(task) => Ok(ended(task, &live)),
        Some(task) => keep(tx, service, task, &live, start_first),
        None => replace(tx, service, key, &live, start_first, maker),
    }
}

/// Like [`advance`], but never creates a task. Used after a candidate has terminated.
pub fn follow(
    tx: &mut Tx,
    service: &Service,
    key: &SlotKey,
    start_first: bool,
) -> Result<Progress, StoreError> {
    let mut live = tasks_of(key, |by| tx.find::<Task>(by))?;
    live.retain(|task| task::is_runnable(task));
    match up_to_date(tx, service, &live)? {
        Some(_) if live.len() == 1 => Ok(Progress::Done),
        Some(task) if task::is_terminal(task) => Ok(ended(task, &live)),
        Some(task) => keep(tx, service, task, &live, start_first),
        None => Ok(Progress::Done),
    }
}

/// Leaves a terminated task to the restart policy.
fn ended(task: &Task, live: &[Arc<Task>]) -> Progress {
    match live.len() {
        1 => Progress::Done,
        _ => Progress::Ended {
            task_id: task.id.clone(),
        },
    }
}

/// Returns the most advanced task that matches the spec.
fn up_to_date<'a>(
    tx: &Tx,
    service: &Service,
    live: &'a [Arc<Task>],
) -> Result<Option<&'a Arc<Task>>, StoreError> {
    let mut best = None;
    for task in live {
        if !is_outdated(tx, service, task)? {
            best = better(best, task);
        }
    }
    Ok(best)
}

/// Returns the task that is closer to running.
fn better<'a>(best: Option<&'a Arc<Task>>, task: &'a Arc<Task>) -> Option<&'a Arc<Task>> {
    let rank = |task: &Task| {
        (
            !task::is_terminal(task),
            task.desired_state,
            task::observed(task),
        )
    };
    match best {
        Some(best) if rank(best) >= rank(task) => Some(best),
        _ => Some(task),
    }
}

fn is_outdated(tx: &Tx, service: &Service, task: &Task) -> Result<bool, StoreError> {
    let node = if task.node_id.is_empty() {
        None
    } else {
        tx.get::<Node>(&task.node_id)?
    };
    Ok(is_dirty(service, task, node.as_deref()))
}

/// One task of the slot is as it should be: the others have to go.
fn keep(
    tx: &mut Tx,
    service: &Service,
    kept: &Task,
    live: &[Arc<Task>],
    start_first: bool,
) -> Result<Progress, StoreError> {
    let others: Vec<Arc<Task>> = live
        .iter()
        .filter(|task| task.id != kept.id)
        .cloned()
        .collect();
    let runs = task::observed(kept) == RUNNING;
    let covered = others.iter().any(|task| task::observed(task) == RUNNING);
    if start_first && covered && !runs {
        return Ok(Progress::Awaits {
            task_id: kept.id.clone(),
            created: false,
            start: None,
        });
    }
    let old = shut_down(tx, service, &others)?;
    if runs {
        return Ok(Progress::Done);
    }
    let is_held_back = kept.desired_state < RUNNING && !others.is_empty();
    Ok(Progress::Awaits {
        task_id: kept.id.clone(),
        created: false,
        start: is_held_back.then(|| start(&kept.id, old)),
    })
}

/// A new task takes over. The write order is: the new task, then the old ones.
fn replace(
    tx: &mut Tx,
    service: &Service,
    key: &SlotKey,
    live: &[Arc<Task>],
    start_first: bool,
    maker: &TaskMaker,
) -> Result<Progress, StoreError> {
    if !key.node_id.is_empty() {
        let node = tx.get::<Node>(&key.node_id)?;
        if !node.is_some_and(|node| is_eligible(service, &node)) {
            return Ok(Progress::Done);
        }
    }
    let mut new = maker.make(service, key.slot, &key.node_id);
    new.desired_state = READY;
    let new = tx.create(new)?;
    // What no agent has in its hands covers for nobody.
    let covered = live.iter().any(|task| !task::is_inactive(task));
    let old = if start_first && covered {
        None
    } else {
        let told = shut_down(tx, service, live)?;
        if start_first {
            told
        } else {
            // What never ran is gone at once, perhaps long before what it was to take over from.
            still_running(tx, key)?.or(told)
        }
    };
    Ok(Progress::Awaits {
        task_id: new.id.clone(),
        created: true,
        start: Some(start(&new.id, old)),
    })
}

/// An update's replacement waits for nothing but its predecessor.
fn start(task_id: &str, old: Option<OldTask>) -> DelayedStart {
    DelayedStart {
        task_id: task_id.to_owned(),
        delay: Duration::ZERO,
        old,
    }
}

/// Tells tasks to stop. Returns one of them that an agent has yet to stop.
fn shut_down(
    tx: &mut Tx,
    service: &Service,
    tasks: &[Arc<Task>],
) -> Result<Option<OldTask>, StoreError> {
    let mut waited_for = None;
    for task in tasks {
        let reason = match is_outdated(tx, service, task)? {
            true if is_rolling_back(service) => StopReason::Rollback,
            true => StopReason::Update,
            false => StopReason::Surplus,
        };
        task::raise_desired(tx, &task.id, SHUTDOWN, &reason)?;
        if waited_for.is_some() || task::is_inactive(task) {
            continue;
        }
        let node = tx.get::<Node>(&task.node_id)?;
        waited_for = OldTask::on(node.as_deref(), task);
    }
    Ok(waited_for)
}

/// A task of the slot that was told to stop and, as far as anybody knows, still runs.
pub fn still_running(tx: &Tx, key: &SlotKey) -> Result<Option<OldTask>, StoreError> {
    for task in tasks_of(key, |by| tx.find::<Task>(by))? {
        let runs = task::observed(&task) > READY && !task::is_terminal(&task);
        if !runs || task::is_runnable(&task) {
            continue;
        }
        let node = tx.get::<Node>(&task.node_id)?;
        if let Some(old) = OldTask::on(node.as_deref(), &task) {
            return Ok(Some(old));
        }
    }
    Ok(None)
}

/// The tasks of a slot, history included; `find` looks them up.
pub fn tasks_of(
    key: &SlotKey,
    find: impl FnOnce(By) -> Result<Vec<Arc<Task>>, StoreError>,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut tasks = find(if key.node_id.is_empty() {
        By::Slot {
            service_id: key.service_id.clone(),
            slot: key.slot,
        }
    } else {
        By::NodeId(key.node_id.clone())
    })?;
    tasks.retain(|task| task.service_id == key.service_id);
    Ok(tasks)
}

/// The reason why nothing runs in a slot.
#[derive(Debug, PartialEq)]
pub enum Vacancy {
    /// The previous task was stopped by an update or a user.
    Cleared,
    /// The previous task exited or failed.
    Ended(Arc<Task>),
    /// There was no previous task, or its node was lost.
    Other,
}

/// Classifies a slot by its last stopped task.
pub fn vacancy(view: &ReadTx, key: &SlotKey) -> Result<Vacancy, StoreError> {
    let tasks = tasks_of(key, |by| view.find::<Task>(by))?;
    let placed = tasks
        .into_iter()
        .filter(|task| !task::is_runnable(task) && task::is_placed(task));
    let Some(last) = placed.max_by_key(|task| task::creation(task)) else {
        return Ok(Vacancy::Other);
    };
    let state = task::observed(&last);
    if state == ORPHANED || task::is_invalid_node(view.get::<Node>(&last.node_id)?.as_deref()) {
        return Ok(Vacancy::Other);
    }
    Ok(if state <= RUNNING || state == SHUTDOWN {
        Vacancy::Cleared
    } else {
        Vacancy::Ended(last)
    })
}
