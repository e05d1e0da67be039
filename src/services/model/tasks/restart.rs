//! Replacement of a task that has terminated or must leave its node.
//!
//! The replacement takes the old task's slot (see [`SlotKey`]) and waits in the desired state READY
//! until the restart delay has passed.

use std::sync::Arc;
use std::time::Duration;

use crate::api::stack;
use crate::api::task::{self, READY, REJECTED, RUNNING, SHUTDOWN};
use crate::api::types::{Node, Service, Task};
use crate::services::model::facts::{StopReason, Succession, TaskFacts, Trigger};
use crate::services::model::rollout;
use crate::services::model::rollout::fallback::{is_fallback, is_stand_in};
use crate::services::model::rollout::target::{self, Occasion, is_outdated};
use crate::services::model::tasks::delay;
use crate::services::model::tasks::failures::{Failures, has_succeeded};
use crate::services::model::tasks::history::{RestartHistory, generation, is_own_failure};
use crate::services::model::tasks::lifecycle::{self, SlotKey, TaskFactory};
use crate::services::model::tasks::replace;
use crate::services::model::tasks::start::DelayedStart;
use crate::services::model::volumes::tasks::{Binding, binding};
use crate::services::model::workload::{Goal, Workload, is_stale_iteration};
use crate::storage::{StoreError, Tx};

/// A task that ran this long before failing resets the count of consecutive failures.
const STABLE_LIFETIME: Duration = Duration::from_secs(600);

/// The inputs of a restart that are not in the store.
pub(crate) struct RestartContext<'a> {
    pub history: &'a mut RestartHistory,
    pub factory: &'a TaskFactory,
}

/// Stops a task and creates its replacement. Returns the delayed start for the caller to schedule
/// after the commit, or `None` if the task was already told to stop, the restart policy forbids a
/// replacement, or another task fills the slot. If `task` is itself a replacement, the caller must
/// wait until its restart delay has ended.
pub(crate) fn restart(
    tx: &mut Tx,
    task: &Task,
    service: &Service,
    context: &mut RestartContext<'_>,
) -> Result<Option<DelayedStart>, StoreError> {
    if !task::is_runnable(task) {
        return Ok(None);
    }
    let binding = binding(&*tx, task)?;
    let is_misplaced = matches!(binding, Binding::Misplaced) && !task::is_terminal(task);
    let reason = if is_misplaced {
        StopReason::Volume
    } else {
        lifecycle::stop_reason(tx, task)?
    };
    lifecycle::raise_desired(tx, &task.id, SHUTDOWN, &reason)?;

    let node = tx.get::<Node>(&task.node_id)?;
    // A task that its node did not accept before disconnecting is replaced regardless of the
    // restart policy, and without delay.
    let is_unaccepted = lifecycle::is_unaccepted_on_disconnected_node(task, node.as_deref());
    let key = SlotKey::of(task, service);
    let slot = key.tasks(&*tx)?;
    let target = target::of(&*tx, service, Occasion::Restart(task, &slot))?;
    let keeps_spec = target.keeps_spec_of(task);
    // The successor of an update in progress may never start, so it does not fill the slot.
    let is_filled = if keeps_spec && Workload::of(service).goal == Goal::Run {
        is_moving(task, &slot)
    } else {
        has_successor(tx, service, &slot)?
    };
    if is_filled {
        return Ok(None);
    }
    let history = &mut context.history;
    let policy_allows = history.should_restart(task, &key);
    let counts_as_exit = is_own_failure(task);
    let is_retried = delay::is_retried_at_once(task);
    // The restart policy is about the program, which a task that had to wait has not got to run.
    let is_unused = (Succession::of(task).is_some() || stack::has_dependencies(service.spec()))
        && (is_retried || (task.desired_state == READY && !counts_as_exit));
    if !is_unaccepted && !is_misplaced && !is_unused && !policy_allows {
        return Ok(None);
    }
    let kept = slot
        .iter()
        .find(|old| replace::is_kept(old) && !task::is_job(service));
    let replacement = match kept {
        Some(old) => replace::successor(tx, service, old, context.factory)?,
        None => target.successor(service, task, context.factory),
    };
    let Some(mut replacement) = replacement else {
        return Ok(None);
    };
    if let Some(old) = kept {
        let mut succession = replace::plan(tx, service, old, &replacement, Trigger::Update)?;
        succession.rejected_on = Succession::of(task).map_or([None, None], |it| it.rejected_on);
        if task::observed_state(task) == REJECTED {
            succession.rejected_on.rotate_right(1);
            succession.rejected_on[0] = Some(task.node_id.as_str().into());
        }
        succession.record(&mut replacement);
    }
    let delay = delay::after(task, node.as_deref(), service, context.factory);
    TaskFacts::edit(&mut replacement, |facts| facts.own_delay = Some(delay));
    // Carry the count of consecutive failures over to the replacement, unless it has a new spec.
    let has_same_spec = if is_fallback(&replacement) {
        keeps_spec
    } else {
        !is_outdated(service, task, node.as_deref())
    };
    if counts_as_exit && has_same_spec {
        let mut failures = Failures::up_to_and_including(task);
        if delay::lifetime(task) >= STABLE_LIFETIME {
            failures.count = 1;
        }
        failures.record(&mut replacement);
    }
    if has_same_spec {
        replace::inherit_run(&mut replacement, task, service, context.factory.now);
    }
    rollout::begin_if_outdated(tx, service, task, context.factory.now)?;
    let replacement = tx.create(replacement)?;
    if is_stand_in(&replacement) {
        replace::pass_on_successor(tx, task, &replacement, &slot)?;
    }

    // The first task of a spec version is no restart, as a new leader would count it too.
    if counts_as_exit && generation(task) == generation(&replacement) {
        history.record(&replacement, key, context.factory.now);
    }
    Ok(Some(DelayedStart::after(&replacement.id, delay)))
}

/// Returns true if `last`, the newest task of a slot in which all were told to stop, keeps the slot
/// from being refilled. It does if the restart policy forbids a replacement, except during a
/// rollback, which refills such slots unless their task has succeeded.
pub(crate) fn keeps_slot(last: &Task, service: &Service, history: &mut RestartHistory) -> bool {
    let is_refilled = rollout::is_rolling_back(service) && !has_succeeded(last);
    !is_refilled && !history.should_refill(last, &SlotKey::of(last, service))
}

/// Returns true if the slot needs no replacement, because it has a task that has not been told to
/// stop and is either starting (with any spec) or running with the current spec where it can stay. A
/// stand-in for the old task does not end the attempts to start the new spec.
fn has_successor(tx: &Tx, service: &Service, slot: &[Arc<Task>]) -> Result<bool, StoreError> {
    for task in slot {
        if !task::is_runnable(task) || task::is_terminal(task) || is_stale_iteration(task, service)
        {
            continue;
        }
        let node = tx.get::<Node>(&task.node_id)?;
        let node = node.as_deref();
        let can_stay = !is_outdated(service, task, node) && !node.is_some_and(task::is_drained);
        if (task::observed_state(task) < RUNNING && !is_stand_in(task)) || can_stay {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if a drain has already given `old` a successor with the last good spec.
fn is_moving(old: &Task, slot: &[Arc<Task>]) -> bool {
    let moves = slot
        .iter()
        .filter(|it| is_fallback(it) && task::is_runnable(it));
    moves
        .filter_map(|it| Succession::of(it))
        .any(|it| it.predecessor_id == old.id)
}
