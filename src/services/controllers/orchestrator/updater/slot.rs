//! The update step for one slot, which holds the old and new tasks of one replica.
//!
//! A step depends only on the stored tasks, so it can be repeated or resumed by another leader. A
//! task is *runnable* until it is told to stop, and *outdated* if it differs from the spec.

use std::sync::Arc;

use crate::api::task::{self, RUNNING, SHUTDOWN};
use crate::api::time::timestamp_nanos;
use crate::api::types::{Node, Service, Task};
use crate::services::model::facts::{StopReason, Trigger};
use crate::services::model::rollout::is_outdated;
use crate::services::model::rollout::policy::{changes_resolution_mode, is_in_progress};
use crate::services::model::tasks::eligibility::is_eligible;
use crate::services::model::tasks::failures::has_succeeded;
use crate::services::model::tasks::history::is_own_failure;
use crate::services::model::tasks::lifecycle::{self, SlotKey, TaskFactory};
use crate::services::model::tasks::replace::{self, is_kept, without_move};
use crate::services::model::workload::started_at;
use crate::storage::{StoreError, Tx};

/// The state of a slot after a step.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Done,
    /// The slot is waiting for this task to run.
    Waiting {
        task_id: String,
        /// Whether this step created the task.
        created: bool,
    },
    /// This task is running, but has not settled.
    Settling {
        task_id: String,
    },
    /// The new task terminated while the old task has not been stopped.
    Terminated {
        task_id: String,
    },
}

/// Performs the next step of updating a slot. `settled_id` names the task, if any, that has been
/// seen running for the settling time.
pub(crate) fn advance(
    tx: &mut Tx,
    service: &Service,
    key: &SlotKey,
    settled_id: Option<&str>,
    factory: &TaskFactory,
) -> Result<Progress, StoreError> {
    let tasks = key.tasks(&*tx)?;
    let mut runnable = tasks.clone();
    runnable.retain(|task| task::is_runnable(task));
    let mut runnable = without_move(&*tx, service, runnable)?;
    let Some(last) = task::last_in_slot(&tasks) else {
        return Ok(Progress::Done);
    };
    if has_succeeded(last) && !is_outdated_on_its_node(tx, service, last)? {
        runnable.retain(|task| task.id != last.id);
        shut_down(tx, service, &runnable, /* spare_one */ false)?;
        return Ok(Progress::Done);
    }
    // The slot's last task has stopped and was not restarted. Only a later update replaces it.
    if runnable.is_empty()
        && !is_retried(service, last)
        && !is_outdated_on_its_node(tx, service, last)?
    {
        return Ok(Progress::Done);
    }
    match best_up_to_date(tx, service, &runnable)? {
        Some(task) => keep_and_stop_others(tx, service, task, &runnable, settled_id),
        None => create_task(tx, service, last, &runnable, factory),
    }
}

/// Returns true if `last` failed for good before the update in progress began, or was resumed. The
/// update replaces it even if it matches the spec, and thus cannot complete with its slot empty.
pub(super) fn is_retried(service: &Service, last: &Task) -> bool {
    let update_start = started_at(service);
    is_in_progress(service)
        && !task::is_runnable(last)
        && is_own_failure(last)
        && task::creation_key(last) < update_start.map(timestamp_nanos)
}

/// Like [`advance`], but never creates a task. Used after a new task has terminated, to stop the
/// slot's old task once the restarted task has settled.
pub(crate) fn follow_restart(
    tx: &mut Tx,
    service: &Service,
    key: &SlotKey,
) -> Result<Progress, StoreError> {
    let mut runnable = key.tasks(&*tx)?;
    runnable.retain(|task| task::is_runnable(task));
    let runnable = without_move(&*tx, service, runnable)?;
    match best_up_to_date(tx, service, &runnable)? {
        Some(task) if runnable.len() > 1 => {
            keep_and_stop_others(tx, service, task, &runnable, None)
        }
        _ => Ok(Progress::Done),
    }
}

/// Returns the task that is closest to running among those that match the spec.
fn best_up_to_date<'a>(
    tx: &Tx,
    service: &Service,
    runnable: &'a [Arc<Task>],
) -> Result<Option<&'a Arc<Task>>, StoreError> {
    let rank = |task: &Task| {
        let state = task::observed_state(task);
        (!task::is_terminal(task), task.desired_state, state)
    };
    let mut best: Option<&Arc<Task>> = None;
    for task in runnable {
        if !is_outdated_on_its_node(tx, service, task)?
            && best.is_none_or(|best| rank(best) < rank(task))
        {
            best = Some(task);
        }
    }
    Ok(best)
}

/// Like [`is_outdated`], but looks up the task's node.
pub(super) fn is_outdated_on_its_node(
    tx: &Tx,
    service: &Service,
    task: &Task,
) -> Result<bool, StoreError> {
    let node = tx.get::<Node>(&task.node_id)?;
    Ok(is_outdated(service, task, node.as_deref()))
}

/// Keeps `new_task`, which is up to date, and stops the others. Until `new_task` has settled, one
/// running task is left to [`replace::advance`]. A terminated `new_task` is left to the restart policy.
fn keep_and_stop_others(
    tx: &mut Tx,
    service: &Service,
    new_task: &Task,
    runnable: &[Arc<Task>],
    settled_id: Option<&str>,
) -> Result<Progress, StoreError> {
    let task_id = new_task.id.clone();
    if task::is_terminal(new_task) {
        return Ok(match runnable.len() {
            1 => Progress::Done,
            _ if is_own_failure(new_task) => Progress::Terminated { task_id },
            _ => Progress::Waiting {
                task_id,
                created: false,
            },
        });
    }
    let mut others = runnable.to_vec();
    others.retain(|task| task.id != new_task.id);
    let is_running = task::observed_state(new_task) == RUNNING;
    // A node without a session, as after a leader change, may be withholding the task's exit.
    let node = tx.get::<Node>(&new_task.node_id)?;
    let is_reporting = node.is_some_and(|node| task::is_ready(&node));
    let has_settled = is_running && is_reporting && settled_id == Some(task_id.as_str());
    shut_down(tx, service, &others, !has_settled)?;
    Ok(if has_settled {
        Progress::Done
    } else if is_running {
        Progress::Settling { task_id }
    } else {
        let created = false;
        Progress::Waiting { task_id, created }
    })
}

/// Creates a task with desired state READY and stops the old ones, except for one that runs.
fn create_task(
    tx: &mut Tx,
    service: &Service,
    last: &Task,
    runnable: &[Arc<Task>],
    factory: &TaskFactory,
) -> Result<Progress, StoreError> {
    // A global service's slot is skipped if its node cannot take a new task.
    if task::is_global(service) {
        let node = tx.get::<Node>(&last.node_id)?;
        if !node.is_some_and(|node| is_eligible(service, &node)) {
            return Ok(Progress::Done);
        }
    }
    let new = match spared(service, runnable) {
        Some(old) => replace::begin(tx, service, old, Trigger::Update, factory)?,
        None => replace::successor(tx, service, last, factory)?
            .map(|new| tx.create(new))
            .transpose()?,
    };
    let Some(new) = new else {
        return Ok(Progress::Done);
    };
    shut_down(tx, service, runnable, /* spare_one */ true)?;
    Ok(Progress::Waiting {
        task_id: new.id.clone(),
        created: true,
    })
}

/// Returns the old task that runs on until its successor can take over.
fn spared<'a>(service: &Service, tasks: &'a [Arc<Task>]) -> Option<&'a Arc<Task>> {
    let kept = tasks
        .iter()
        .filter(|task| is_kept(task) && !changes_resolution_mode(service));
    kept.min_by_key(|task| task::creation_key(task))
}

/// Stops `tasks`, with `spare_one` except for the one that is [`spared`].
fn shut_down(
    tx: &mut Tx,
    service: &Service,
    tasks: &[Arc<Task>],
    spare_one: bool,
) -> Result<(), StoreError> {
    let spared = spared(service, tasks).filter(|_| spare_one);
    for task in tasks {
        if spared.is_some_and(|spared| spared.id == task.id) {
            continue;
        }
        let reason = if is_outdated_on_its_node(tx, service, task)? {
            replace::update_reason(service)
        } else {
            StopReason::Surplus
        };
        lifecycle::raise_desired(tx, &task.id, SHUTDOWN, &reason)?;
    }
    Ok(())
}
