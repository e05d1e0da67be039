//! The order in which the rules for starting, stopping and replacing a replica's tasks are tried.
//! The [parent module](super) explains each rule.

use std::sync::Arc;
use std::time::Duration;

use super::replace::{self, Replacement};
use super::{
    Change, Changes, Disruption, Input, Request, Slot, State, Step, Waiting, Wake, predecessors,
    restart, start, update,
};
use crate::api::task::{self, READY, REMOVE};
use crate::api::types::Task;
use crate::services::model::budget::Shortage;
use crate::services::model::facts::{StopReason, Succession, TaskFacts};
use crate::services::model::rollout::policy::blocks_replacement;
use crate::services::model::tasks::delay;
use crate::services::model::tasks::draining;
use crate::services::model::wait::Cause;
use crate::services::model::workload::{Goal, Workload};
use crate::storage::{Source, StoreError};

/// Polling interval for an exhausted disruption budget. A change to any task or node of the service
/// can free the budget.
const BUDGET_INTERVAL: Duration = Duration::from_secs(1);

/// Decides which changes a replica's tasks need next, or what they wait for. Writes nothing.
pub(crate) fn next(source: &impl Source, slot: &Slot, input: &Input) -> Result<Step, StoreError> {
    match propose(source, slot, input)? {
        Step::Change(changes) => {
            let changes = start::defer_for_volumes(source, changes)?;
            keep_budget(source, slot, input, changes)
        }
        wait => Ok(wait),
    }
}

/// Returns true if a task would be told to start, were it not for predecessors on the nodes with
/// these sorted IDs.
///
/// For example, `web.1` is pinned to a node that is down. Its replacement finds no other node, and
/// must not start on that one before the old container is known to have stopped.
pub(crate) fn waits_only_for_down_nodes(
    source: &impl Source,
    task: &Task,
    down_node_ids: &[String],
    input: &Input,
) -> Result<bool, StoreError> {
    let Some(mut slot) = Slot::of(source, task)? else {
        return Ok(false);
    };
    let is_on_down_node = |other: &Arc<Task>| down_node_ids.binary_search(&other.node_id).is_ok();
    let awaited = predecessors::awaited(source, &slot, task)?;
    if awaited.is_empty() || !awaited.iter().all(is_on_down_node) {
        return Ok(false);
    }

    // Ask the rules what else the task waits for, such as a delay or a dependency. They still see
    // the predecessors outside the slot, but those are the last thing that a task waits for.
    slot.tasks.retain(|other| !is_on_down_node(other));
    Ok(match next(source, &slot, input)? {
        Step::Change(changes) => matches!(&changes[..], [Change::Start(new)] if new.id == task.id),
        Step::Wait(waits) => waits.iter().any(|wait| {
            wait.task_id == task.id && matches!(wait.cause, Some(Cause::Predecessor { .. }))
        }),
    })
}

/// Applies the disruption budget to the changes that the rules call for.
///
/// Suppose that one member of `etcd` may be unavailable, and `etcd.2` is down. An update of
/// `etcd.1` may then create a successor, but only a deferred one. A step that would admit that
/// successor, or stop `etcd.1` [voluntarily](Disruption::Voluntary), waits until `etcd.2` is back.
fn keep_budget(
    source: &impl Source,
    slot: &Slot,
    input: &Input,
    mut changes: Vec<Change>,
) -> Result<Step, StoreError> {
    let serving = slot.runnable().filter(|task| task::is_serving(task));
    let Some(old) = serving.min_by_key(|task| task::creation_key(task)) else {
        return Ok(Step::Change(changes));
    };
    let Some(shortage) = Shortage::without(source, &slot.service, old, None, input.now)? else {
        return Ok(Step::Change(changes));
    };

    // The budget is used up. Only changes that do not endanger the running task may go ahead,
    // unless that task is lost anyway.
    defer_successors(&mut changes);
    let needs_budget = changes.iter().any(|change| uses_budget(change, old));
    if !needs_budget || is_lost(source, slot, old)? {
        return Ok(Step::Change(changes));
    }

    // The step must wait, but two kinds of successor are withdrawn instead. One that needs its
    // predecessor to stop early could mount a disk that is still in use. One of a paused update
    // would keep a retry from beginning with the failed replica.
    if let Some(new) = slot.runnable().find(|task| task.desired_state == READY)
        && let Some(replacement) = Replacement::of(source, slot, new)?
    {
        let is_paused = replacement.old_can_serve() && blocks_replacement(&slot.service);
        if input.request.is_for_placement() || is_paused {
            return replacement.withdraw(source).map(Step::Change);
        }
    }

    let watched = vec![slot.service.id.clone(), old.id.clone(), old.node_id.clone()];
    let waits = slot.runnable().map(|task| Waiting {
        task_id: task.id.clone(),
        cause: Some(Cause::Budget(shortage.clone())),
        wake: Wake::OnChange(watched.clone(), Some(BUDGET_INTERVAL)),
    });
    Ok(Step::Wait(waits.collect()))
}

/// Keeps each new replacement task from allocation and scheduling, so that it takes no address and
/// no node capacity from the task that it replaces.
fn defer_successors(changes: &mut [Change]) {
    for change in changes {
        if let Change::Create(new) = change
            && Succession::of(new).is_some()
        {
            TaskFacts::edit(new, |facts| facts.is_deferred = true);
        }
    }
}

/// Returns true if a change needs disruption budget: it stops the `serving` task voluntarily, or
/// lets a replacement be scheduled that may need that task's resources.
fn uses_budget(change: &Change, serving: &Task) -> bool {
    match change {
        Change::Stop(task, _, Disruption::Voluntary) => task.id == serving.id,
        Change::Admit(_) => true,
        _ => false,
    }
}

/// Returns true if a task is lost whatever the budget says, as on a down node. Waiting would then
/// only hold up its replacement.
fn is_lost(source: &impl Source, slot: &Slot, task: &Task) -> Result<bool, StoreError> {
    if restart::need(source, slot, task)? == restart::Need::None {
        return Ok(false);
    }
    Ok(draining::in_progress(source, &task.node_id)?.is_none())
}

/// Tries a replica's reconciliation rules in order. Returns the changes of the first rule that
/// calls for any, or else what each task waits for.
fn propose(source: &impl Source, slot: &Slot, input: &Input) -> Result<Step, StoreError> {
    let changes = match Workload::of(&slot.service).goal {
        Goal::Stopped => suspend(slot),
        Goal::Run | Goal::Held | Goal::Idle => grant(source, slot, input)?,
    };
    if !changes.is_empty() {
        return Ok(Step::Change(changes));
    }

    let mut waits = Vec::new();
    for task in slot.runnable() {
        match next_for_task(source, slot, task, input)? {
            Step::Change(changes) if changes.is_empty() => {}
            Step::Change(changes) => return Ok(Step::Change(changes)),
            Step::Wait(waiting) => waits.extend(waiting),
        }
    }
    Ok(Step::Wait(waits))
}

/// Suspends the tasks of a stopped service (rule 1). A job's finished tasks keep their results.
fn suspend(slot: &Slot) -> Vec<Change> {
    let is_scaled_away =
        !slot.is_occupied() && slot.tasks.iter().any(|task| task.desired_state == REMOVE);
    let last = if is_scaled_away {
        None
    } else {
        task::last_in_slot(&slot.tasks)
    };

    let mut changes = Vec::new();
    for task in &slot.tasks {
        let state = State::of(task);
        if state == State::Suspended {
            continue;
        }

        let holds_slot = if task::is_job(&slot.service) {
            task::is_runnable(task) && !task::is_terminal(task)
        } else {
            state != State::Stopped || last.is_some_and(|last| last.id == task.id)
        };
        if holds_slot {
            changes.push(Change::Suspend(Arc::clone(task)));
        }
    }
    changes
}

/// Returns the changes that carry out a controller's request, such as to update this replica, if
/// the replica's current tasks still allow it (rule 2).
fn grant(source: &impl Source, slot: &Slot, input: &Input) -> Changes {
    let for_task = |id: &str, rule: &dyn Fn(&Arc<Task>) -> Changes| {
        let task = slot.runnable().find(|task| task.id == id);
        task.map_or(Ok(Vec::new()), rule)
    };
    let for_successor = |id: &str, rule: &dyn Fn(Replacement) -> Changes| {
        for_task(id, &|new| {
            Replacement::of(source, slot, new)?.map_or(Ok(Vec::new()), rule)
        })
    };

    match input.request {
        Request::Continue | Request::Restart(..) => Ok(Vec::new()),
        Request::Fill(factory) => start::fill(source, slot, input, factory),
        Request::Update(factory) => update::update(source, slot, input, factory),
        Request::Rebalance(factory, id) => {
            for_task(id, &|old| replace::rebalance(source, slot, old, factory))
        }
        Request::Vacate(id) => for_task(id, &|task| restart::vacate(source, slot, task)),
        Request::Room(id) => for_successor(id, &|replacement| replacement.make_room(source)),
        Request::Stranded(factory, id) => for_successor(id, &|replacement| {
            restart::stop_stranded(source, slot, &replacement, factory)
        }),
        Request::Address { id, network_ids } => for_successor(id, &|replacement| {
            replacement.free_address(source, network_ids)
        }),
        Request::Ports { id, claims } => {
            for_successor(id, &|replacement| replacement.free_ports(source, claims))
        }
        Request::Assigned { id, is_in_place } => for_task(id, &|new| {
            replace::after_assignment(source, slot, new, is_in_place)
        }),
    }
}

/// Decides whether one task that has not been told to stop should wait, restart, start or take over
/// from an old task (rules 3 to 9).
fn next_for_task(
    source: &impl Source,
    slot: &Slot,
    task: &Arc<Task>,
    input: &Input,
) -> Result<Step, StoreError> {
    // Rule 5 comes first for a job: its work is done, so there is nothing to wait for or to retry.
    if slot.is_completed() && is_unstarted(task) {
        let withdrawal = Change::Remove(Arc::clone(task), StopReason::Surplus);
        return Ok(Step::Change(vec![withdrawal]));
    }

    // Rule 3: wait out the restart delay, unless the task must be replaced at once.
    let left = delay::left(source, &slot.key, task, input.now)?;
    let need = restart::need(source, slot, task)?;
    if !left.is_zero() && need != restart::Need::AtOnce {
        return Ok(Step::wait(
            task,
            Some(delay_cause(slot, left)),
            Wake::After(left),
        ));
    }

    // Rule 4: restart a task that has ended or must leave its node, and recreate a successor that
    // the scheduler cannot place.
    let replacement = Replacement::of(source, slot, task)?;
    let to_recreate = replacement
        .as_ref()
        .filter(|replacement| replacement.must_begin_again());
    if need != restart::Need::None || to_recreate.is_some() {
        let Request::Restart(factory, history) = input.request else {
            return Ok(Step::wait(task, Some(Cause::Restart), Wake::on([&**task])));
        };
        if need == restart::Need::None
            && let Some(replacement) = to_recreate
        {
            return replacement.begin_again(source, factory).map(Step::Change);
        }
        return restart::restart(source, slot, task, factory, history).map(Step::Change);
    }

    // Rule 5: withdraw a successor that is no longer needed.
    if let Some(replacement) = &replacement
        && replacement.reason.is_none()
    {
        return replacement.withdraw(source).map(Step::Change);
    }

    // The exception to rules 6 and 7: an old task that loses a writable mount stops at once,
    // because another service may be about to write there.
    if let Some(replacement) = &replacement
        && replacement.gives_up_data()
    {
        return Ok(Step::Change(replacement.stop_old()));
    }

    // A task that its node fails to prepare can neither start nor take over.
    if let Some(step) = start::failed_preparation(source, task, input)? {
        return Ok(step);
    }

    // After a restore, wait until the task's volumes are known to have their data.
    if let Some(wait) = start::unready_data(source, task)? {
        return Ok(wait);
    }

    // Rule 6: wait for the services that this one depends on. That keeps a task from being
    // scheduled only while the task that it replaces can keep serving.
    let state = State::of(task);
    if let State::Deferred | State::Prepared = state
        && let Some(wait) = start::precondition(source, slot, task, replacement.as_ref(), input)?
        && (state == State::Prepared
            || replacement.as_ref().is_some_and(Replacement::old_can_serve))
    {
        return Ok(wait);
    }

    // Rules 7 to 9: stop the old task and start the new one, in the configured order.
    match (state, replacement) {
        (State::Deferred, _) => Ok(Step::Change(vec![Change::Admit(Arc::clone(task))])),
        (State::Prepared, Some(replacement)) if !replacement.may_overlap() => {
            replacement.stop_first(source)
        }
        (State::Starting | State::Serving, Some(replacement)) => {
            replacement.start_first(source, input)
        }
        (State::Prepared, _) => {
            let start = Step::Change(vec![Change::Start(Arc::clone(task))]);
            Ok(start::obstacle(source, slot, task)?.unwrap_or(start))
        }
        _ => Ok(Step::REST),
    }
}

/// Returns true if the task was not told to start, or its node has yet to begin the start.
fn is_unstarted(task: &Task) -> bool {
    task.desired_state <= READY || task::observed_state(task) <= READY
}

fn delay_cause(slot: &Slot, left: Duration) -> Cause {
    let ended = slot
        .tasks
        .iter()
        .filter(|task| task::is_terminal(task) || !task::is_runnable(task));
    let last = ended.max_by_key(|task| task::slot_order_key(task));
    Cause::RestartDelay {
        left,
        follows_failure: last.is_some_and(|task| task::has_failed(task)),
    }
}
