//! The update of one slot. The updater decides when, and monitors the result.
//!
//! Suppose that `web.1` runs revision 1, and the service now asks for revision 2. The first step
//! creates a task of revision 2. It spares the task that serves, and stops any other in the slot.
//! The spared task stops later: with stop-first once the new task is ready, and with start-first
//! once the new task has settled.

use std::sync::Arc;

use prost_types::Timestamp;

use super::replace::{self, has_reached, is_kept, is_outdated};
use super::{Change, Changes, Input, Slot};
use crate::api::task::{self, RUNNING};
use crate::api::time;
use crate::api::types::{Service, Task};
use crate::services::model::facts::{Succession, Trigger};
use crate::services::model::rollout::target::{self, NewTaskReason, can_follow};
use crate::services::model::rollout::{changes_resolution_mode, is_in_progress, is_start_first};
use crate::services::model::tasks::failures::has_succeeded;
use crate::services::model::tasks::history::is_own_failure;
use crate::services::model::tasks::lifecycle::TaskFactory;
use crate::services::model::workload::{Phase, started_at};
use crate::storage::{Source, StoreError};

/// A replica's live tasks, split into the best up-to-date task and all others.
pub(crate) struct Candidates {
    /// The task that is closest to running among those that have the service's spec.
    pub best: Option<Arc<Task>>,
    pub others: Vec<Arc<Task>>,
}

impl Candidates {
    pub(crate) fn of(source: &impl Source, slot: &Slot) -> Result<Candidates, StoreError> {
        let mut others = without_move(source, &slot.service, slot.runnable().cloned().collect())?;

        let rank = |task: &Task| {
            (
                !task::is_terminal(task),
                task.desired_state,
                task.status().state,
            )
        };
        let mut best: Option<usize> = None;
        for (position, task) in others.iter().enumerate() {
            if !is_outdated(source, &slot.service, task)?
                && best.is_none_or(|best| rank(&others[best]) < rank(task))
            {
                best = Some(position);
            }
        }

        let best = best.map(|position| others.remove(position));
        Ok(Candidates { best, others })
    }
}

/// Reconciles the slot towards one up-to-date task. One old task is kept until the new task has
/// taken over.
pub(super) fn update(
    source: &impl Source,
    slot: &Slot,
    input: &Input,
    factory: &TaskFactory,
) -> Changes {
    let service = &*slot.service;
    let Some(last) = task::last_in_slot(&slot.tasks) else {
        return Ok(Vec::new());
    };
    let is_last_up_to_date = !is_outdated(source, service, last)?;
    let Candidates { best, others } = Candidates::of(source, slot)?;

    // A one-off command that has succeeded replaces the old tasks without ever serving.
    if is_last_up_to_date && has_succeeded(last) {
        return stop_all_except(source, service, &others, Some(last));
    }
    let mut spared = task_to_spare(service, &others);

    // The slot already has a task of the service's spec.
    if let Some(best) = best {
        // The restart policy decides about a task that has ended.
        if task::is_terminal(&best) {
            return Ok(Vec::new());
        }
        if input.settled_id == Some(&best.id) && has_reached(source, &best, RUNNING)? {
            spared = None;
        }
        return stop_all_except(source, service, &others, spared);
    }

    // The slot has had a task of the service's spec, and has no old task left to replace.
    if is_last_up_to_date && others.is_empty() && !is_retried(service, last, input.now) {
        return Ok(Vec::new());
    }
    // Once the update has tolerated a failure, only the restart policy grants further attempts.
    let has_update_ended = matches!(Phase::of(service), Phase::Completed | Phase::RolledBack);
    if is_last_up_to_date && is_own_failure(last) && has_update_ended {
        return Ok(Vec::new());
    }
    if !can_follow(source, service, last)? {
        return Ok(Vec::new());
    }

    // The slot needs a new task. If it can get none, the old tasks stay.
    let mut changes = Vec::new();
    if let Some(old) = spared {
        changes = replace::begin(source, service, old, Trigger::Update, factory)?;
    } else if is_worth_keeping(source, slot, last)? {
        spared = Some(last);
        changes = replace::begin(source, service, last, Trigger::Update, factory)?;
        changes.push(Change::Keep(Arc::clone(last)));
    } else if let Some(new) = replace::successor(source, service, last, factory)? {
        changes.push(Change::Create(new.into()));
    }
    if !changes.is_empty() {
        changes.extend(stop_all_except(source, service, &others, spared)?);
    }
    Ok(changes)
}

/// Returns the old task that stays until the new one can take over. None stays if the endpoint mode
/// changes, because no new task can start until all old ones have stopped.
fn task_to_spare<'a>(service: &Service, tasks: &'a [Arc<Task>]) -> Option<&'a Arc<Task>> {
    if changes_resolution_mode(service) {
        return None;
    }
    let kept = tasks.iter().filter(|task| is_kept(task));
    kept.min_by_key(|task| task::creation_key(task))
}

/// Stops each of the `tasks` other than `spared`.
fn stop_all_except(
    source: &impl Source,
    service: &Service,
    tasks: &[Arc<Task>],
    spared: Option<&Arc<Task>>,
) -> Changes {
    let mut changes = Vec::new();
    for task in tasks {
        if spared.is_none_or(|spared| spared.id != task.id) {
            changes.push(replace::stop(source, service, task)?);
        }
    }
    Ok(changes)
}

/// Returns true if a start-first update finds a task of the last good spec about to run, as after a
/// crash. If the new image is mistyped, that task is the only one that can serve.
fn is_worth_keeping(source: &impl Source, slot: &Slot, old: &Task) -> Result<bool, StoreError> {
    Ok(is_start_first(&slot.service)
        && task::is_runnable(old)
        && !task::has_stopped(old)
        && Succession::of(old).is_none()
        && target::of(
            source,
            &slot.service,
            NewTaskReason::Restart(old, &slot.tasks),
        )?
        .keeps_spec_of(old))
}

/// Returns true if `last` failed for good before the update in progress began, or was resumed. The
/// update replaces it even if it matches the spec, and thus cannot complete with its slot empty.
pub(crate) fn is_retried(service: &Service, last: &Task, now: Timestamp) -> bool {
    let Some(&update_start) = started_at(service) else {
        return false;
    };
    is_in_progress(service)
        && !task::is_runnable(last)
        && is_own_failure(last)
        && time::precedes(task::creation_time(last), update_start, now)
}

/// Returns the runnable tasks of a slot, without the successor of an up-to-date task that is moving
/// to another node. An update has nothing to do there, unless that successor is outdated.
pub(crate) fn without_move(
    source: &impl Source,
    service: &Service,
    tasks: Vec<Arc<Task>>,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let moves = |new: &Task, old: &Task| {
        Succession::of(new)
            .is_some_and(|link| link.trigger != Trigger::Update && link.predecessor_id == old.id)
    };
    if let [first, second] = tasks.as_slice() {
        for (new, old) in [(first, second), (second, first)] {
            if moves(new, old)
                && !is_outdated(source, service, old)?
                && !is_outdated(source, service, new)?
            {
                return Ok(vec![Arc::clone(old)]);
            }
        }
    }
    Ok(tasks)
}
