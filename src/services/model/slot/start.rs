//! The conditions under which a task may start, and the creation of a task in an empty slot.

use std::sync::Arc;
use std::time::Duration;

use super::replace::Replacement;
use super::{Change, Changes, Input, Slot, Step, Wake, predecessors};
use crate::api::release::is_attempt;
use crate::api::stack;
use crate::api::task::{self, READY};
use crate::api::types::{Node, Task};
use crate::services::model::facts::TaskFacts;
use crate::services::model::rollout::dependencies::RECHECK_INTERVAL;
use crate::services::model::rollout::target::{self, NewTaskReason, Target};
use crate::services::model::tasks::failures::inherit_one_shot;
use crate::services::model::tasks::lifecycle::TaskFactory;
use crate::services::model::tasks::preparation;
use crate::services::model::volumes::tasks::silent_home;
use crate::services::model::volumes::{awaited, claims, moves};
use crate::services::model::wait::Cause;
use crate::services::model::{release, rollout};
use crate::storage::{Source, StoreError};

/// Polling interval for a volume that is awaited after a restore. A change of the volume's record
/// does not trigger reconciliation.
const VOLUME_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the step for a task whose node reports an error while it prepares the task: a wait for
/// the error to pass, then the task's abandonment, and then a wait for the node's report.
pub(super) fn failed_preparation(
    source: &impl Source,
    task: &Arc<Task>,
    input: &Input,
) -> Result<Option<Step>, StoreError> {
    if !task::is_failing_to_prepare(task.status()) && !preparation::is_abandoned(task) {
        return Ok(None);
    }

    // A task that has a stop reason is abandoned already, or is about to be evicted.
    let node = source.get::<Node>(&task.node_id)?;
    let left = node
        .filter(|_| TaskFacts::stop_detail(task).is_none())
        .and_then(|node| preparation::time_left(task, &node, input.now));
    if left == Some(Duration::ZERO) {
        return Ok(Some(Step::Change(vec![Change::Abandon(Arc::clone(task))])));
    }

    let watched = [&task.id, &task.node_id, &task.service_id].map(String::clone);
    Ok(Some(Step::wait(
        task,
        None,
        Wake::OnChange(watched.into(), left),
    )))
}

/// Returns a wait if the task's data is being moved. Likewise if, after a restore, its volume is not
/// yet known to have its data, or the node with that data has not reported.
pub(super) fn unready_data(source: &impl Source, task: &Task) -> Result<Option<Step>, StoreError> {
    let may_get = |node_id: &str| awaited::may_belong_on(source, task, node_id);
    let cause = if let Some(stored) = moves::blocking(source, task, may_get)? {
        Cause::Move(stored.into())
    } else if let Some(volume) = awaited::of_task(source, task)? {
        Cause::AwaitedVolume(volume)
    } else if let Some(node) = silent_home(source, task)? {
        Cause::SilentHome(node)
    } else {
        return Ok(None);
    };
    let wake = Wake::OnChange(vec![task.id.clone()], Some(VOLUME_INTERVAL));
    Ok(Some(Step::wait(task, Some(cause), wake)))
}

/// Keeps each new task from being scheduled if, after a restore, its volume is not yet known to
/// have its data.
pub(super) fn defer_for_volumes(source: &impl Source, mut changes: Vec<Change>) -> Changes {
    for change in &mut changes {
        if let Change::Create(task) = change
            && unready_data(source, task)?.is_some()
        {
            task.desired_state = READY;
            TaskFacts::edit(task, |facts| facts.is_deferred = true);
        }
    }
    Ok(changes)
}

/// Returns a wait if the task must wait for a dependency that is not ready. The predecessor keeps
/// serving meanwhile, unless its node is drained and the dependency is stuck.
pub(super) fn precondition(
    source: &impl Source,
    slot: &Slot,
    task: &Task,
    replacement: Option<&Replacement>,
    input: &Input,
) -> Result<Option<Step>, StoreError> {
    if !stack::has_dependencies(slot.service.spec()) && !is_attempt(task) {
        return Ok(None);
    }
    let Some(readiness) = input.readiness else {
        return Ok(Some(Step::REST));
    };

    let old_can_serve = replacement.is_some_and(Replacement::old_can_serve);
    let awaited = readiness.awaited_by(source, &slot.service, task, old_can_serve)?;
    let Some(awaited) = awaited else {
        return Ok(None);
    };

    let mut ids: Vec<String> = awaited.watched.iter().cloned().collect();
    let mut timeout = awaited.changes_in;
    ids.push(task.id.clone());
    if let Some(replacement) = replacement {
        ids.extend([replacement.old.id.clone(), replacement.old.node_id.clone()]);

        // A drain must not wait for a dependency that cannot start, such as a database whose data
        // is on the drained node.
        if replacement.is_off_drained_node() {
            if readiness.is_stuck(source, &awaited)? {
                let changes = replacement.give_up(source)?;
                if !changes.is_empty() {
                    return Ok(Some(Step::Change(changes)));
                }
            }
            timeout = timeout.into_iter().chain([RECHECK_INTERVAL]).min();
        }
    }

    let wake = Wake::OnChange(ids, timeout);
    Ok(Some(Step::wait(
        task,
        Some(Cause::Dependency(awaited)),
        wake,
    )))
}

/// Returns a wait if another task must end before this one starts: a predecessor, or another
/// release command of the same stack.
pub(super) fn obstacle(
    source: &impl Source,
    slot: &Slot,
    task: &Task,
) -> Result<Option<Step>, StoreError> {
    let awaited = predecessors::awaited(source, slot, task)?;
    if !awaited.is_empty() {
        return predecessors::wait(source, task, &awaited).map(Some);
    }

    // Only its node decides which files a database has, and whether a task would get a partial copy.
    if !task::is_placed(task)
        && (claims::is_exclusive(source, task)? || !moves::concerning(source, task)?.is_empty())
    {
        return Ok(Some(Step::wait(task, None, Wake::on([task]))));
    }

    // The remaining conditions apply only to release commands.
    if !is_attempt(task) {
        return Ok(None);
    }
    let (cause, wake) = if !release::needs_attempt(source, &slot.service)? {
        // Another update may call for the command again before its run is cancelled.
        (
            Some(Cause::Cancellation),
            Wake::After(Duration::from_secs(1)),
        )
    } else if !task::is_placed(task) {
        (None, Wake::on([task]))
    } else if let Some(holder) = release::turn_holder(source, &slot.service)? {
        (Some(Cause::Turn(holder.clone())), Wake::on([&*holder]))
    } else {
        return Ok(None);
    };

    Ok(Some(Step::wait(task, cause, wake)))
}

/// Gives a vacant slot a task. To save a write, a task that need not wait is created as started.
pub(super) fn fill(
    source: &impl Source,
    slot: &Slot,
    input: &Input,
    factory: &TaskFactory,
) -> Changes {
    if slot.is_occupied() {
        return Ok(Vec::new());
    }

    let service = &*slot.service;
    let last = task::last_in_slot(&slot.tasks);
    let task = match target::of(source, service, NewTaskReason::Vacancy(&slot.tasks))? {
        Target::Current => Some(factory.new_task(service, slot.key.slot, &slot.key.node_id)),
        other => last.and_then(|last| other.successor(service, last, factory)),
    };
    let Some(mut task) = task else {
        return Ok(Vec::new());
    };

    // A task that has anything to wait for is only prepared now, and is started later.
    if task.desired_state == READY
        || unready_data(source, &task)?.is_some()
        || precondition(source, slot, &task, None, input)?.is_some()
        || obstacle(source, slot, &task)?.is_some()
    {
        task.desired_state = READY;
        // Mark a slot's first task even if the service has no dependencies now. An update may add
        // some while the task waits, and only a first task waits for them without a time limit.
        let is_first =
            last.is_none_or(|last| TaskFacts::is_suspended(last) || TaskFacts::is_first(last));
        TaskFacts::edit(&mut task, |facts| {
            facts.own_delay = Some(Duration::ZERO);
            facts.is_first = is_first;
        });
    }
    if let Some(last) = last {
        inherit_one_shot(&mut task, last);
    }

    let mut changes = Vec::new();
    if rollout::begins_with_new_task(service) {
        changes.push(Change::BeginUpdate);
    }
    changes.push(Change::Create(task.into()));
    Ok(changes)
}
