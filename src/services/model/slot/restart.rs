//! The restart of a task that has ended or must leave its node.

use std::sync::Arc;
use std::time::Duration;

use super::replace::{self, Replacement, is_outdated};
use super::{Change, Changes, Slot};
use crate::api::task::{self, COMPLETE, FAILED, ORPHANED, READY, REJECTED, RUNNING, SHUTDOWN};
use crate::api::types::{Node, Service, Task};
use crate::api::{stack, time};
use crate::services::model::budget::Shortage;
use crate::services::model::drain;
use crate::services::model::facts::{StopReason, Succession, TaskFacts, Trigger, was_evicted};
use crate::services::model::rollout::fallback::{is_fallback, is_restarted_fallback};
use crate::services::model::rollout::policy::{blocks_replacement, is_rolling_back};
use crate::services::model::rollout::revoked::revoked_secret;
use crate::services::model::rollout::target::{self, Occasion};
use crate::services::model::tasks::delay;
use crate::services::model::tasks::failures::Failures;
use crate::services::model::tasks::history::{RestartHistory, generation, is_own_failure};
use crate::services::model::tasks::lifecycle::{self, TaskFactory};
use crate::services::model::volumes::tasks::{Binding, binding};
use crate::services::model::workload::{Goal, Workload, is_stale_iteration};
use crate::storage::{Source, StoreError};

/// A task that ran this long before failing resets the count of consecutive failures.
const STABLE_LIFETIME: Duration = Duration::from_secs(600);

/// A task's need for a restart.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    None,
    /// The task has ended, was evicted or is not with its data.
    AfterDelay,
    /// The task has lost its node, or would start with a removed secret.
    AtOnce,
}

/// Determines whether a runnable task must be stopped, and perhaps replaced.
///
/// A task that requires its home stays while that node is unreachable. A replacement could run
/// nowhere else, and would restart a container that may have kept running.
pub(super) fn need(source: &impl Source, slot: &Slot, task: &Task) -> Result<Need, StoreError> {
    if is_revoked(source, slot, task)? {
        return Ok(Need::AtOnce);
    }
    let (node, binding) = (source.get::<Node>(&task.node_id)?, binding(source, task)?);
    let has_lost_node = match node.as_deref() {
        None => !task.node_id.is_empty(),
        // A global task stays on a disconnected node even if it has not been accepted.
        node if task::is_global(&slot.service) => task::is_down_drained_or_removed(node),
        Some(node) if binding == Binding::Required => task::is_drained(node),
        node => lifecycle::has_lost_node(task, node),
    };
    let is_unfit = node.is_some() && (was_evicted(task) || binding == Binding::Misplaced);
    Ok(
        if !lifecycle::needs_restart(task, has_lost_node || is_unfit) {
            Need::None
        } else if has_lost_node {
            Need::AtOnce
        } else {
            Need::AfterDelay
        },
    )
}

/// Returns true if a task has yet to start, and needs a secret that has been removed.
fn is_revoked(source: &impl Source, slot: &Slot, task: &Task) -> Result<bool, StoreError> {
    Ok(task::observed_state(task) <= READY
        && revoked_secret(source, task.spec(), slot.service.spec())?.is_some())
}

/// Stops a global task whose node is not eligible, unless a drain gives it more time.
pub(super) fn vacate(source: &impl Source, task: &Arc<Task>) -> Changes {
    let stop = Change::Stop(Arc::clone(task), stop_reason(source, task)?);
    Ok(Vec::from_iter(
        (!drain::spares(source, task)?).then_some(stop),
    ))
}

/// Stops a task that [needs](need) a restart. Creates its replacement, unless the restart policy
/// forbids that or another task fills the slot.
pub(super) fn restart(
    source: &impl Source,
    slot: &Slot,
    old: &Arc<Task>,
    factory: &TaskFactory,
    history: &RestartHistory,
) -> Changes {
    let service = &*slot.service;
    // A successor is not worth moving while the task that it replaces still runs.
    if drain::spares(source, old)? && Replacement::of(source, slot, old)?.is_none() {
        if task::is_global(service) || slot.runnable().count() > 1 {
            return Ok(Vec::new());
        }
        // A replica that can get no successor stops now, but a release command may finish.
        let changes = replace::begin(source, service, old, Trigger::Drain, factory)?;
        if !changes.is_empty() || task::is_job(service) {
            return Ok(changes);
        }
    }
    if is_stale_iteration(old, service) {
        return Ok(vec![Change::Remove(old.clone(), StopReason::NextIteration)]);
    }
    let reason = if is_revoked(source, slot, old)? {
        StopReason::Update
    } else {
        stop_reason(source, old)?
    };
    let node = source.get::<Node>(&old.node_id)?;
    // The restart policy is about the program, which these tasks have not got to run.
    let had_to_wait = Succession::of(old).is_some() || stack::has_dependencies(service.spec());
    let is_unused =
        delay::is_retried_at_once(old) || (old.desired_state == READY && !is_own_failure(old));
    let is_allowed = (had_to_wait && is_unused)
        || lifecycle::is_unaccepted_on_disconnected_node(old, node.as_deref())
        || matches!(reason, StopReason::Volume | StopReason::Update)
        || history.should_restart(old, &slot.key);

    let mut changes = vec![Change::Stop(Arc::clone(old), reason)];
    if is_allowed
        && target::can_follow(source, service, old)?
        && let Some(mut new) = replacement(source, slot, old, factory)?
    {
        // The failure of a bad release is no reason to delay the one that a rollback restores.
        let delay = if is_rolling_back(service) && is_outdated(source, service, old)? {
            Duration::ZERO
        } else {
            delay::after(old, node.as_deref(), service, factory)
        };
        TaskFacts::edit(&mut new, |facts| facts.own_delay = Some(delay));
        // The first task of a spec version is no restart, as a new leader would count it too.
        if is_own_failure(old) && generation(old) == generation(&new) {
            changes.push(Change::UseAttempt);
        }
        let links = Vec::from_iter(slot.runnable().filter_map(|it| relink(it, old, &new)));
        let fix = prepare_fix(source, slot, &new, factory)?;
        changes.extend(replace::create(service, old, new));
        changes.extend(fix);
        changes.extend(links);
    }
    if is_own_failure(old)
        && let Some(it) = Replacement::of(source, slot, old)?
        && it.is_off_drained_node()
        && !it.may_fall_back(source)?
        && Shortage::without(source, service, it.old, None, factory.now)?.is_none()
    {
        changes.extend(it.give_up(source)?);
    }
    Ok(changes)
}

/// Prepares the service's spec beside the `restart` of an old release that keeps failing. A paused
/// update begins no slot, in order to protect the replicas that serve. This one does not serve, and
/// the new spec may be its fix, deployed a moment before the registry had the image.
///
/// The same goes for an old release that returns after it has ended by itself during the update. Only
/// one that was stopped for its successor would be stopped again by a further attempt.
fn prepare_fix(
    source: &impl Source,
    slot: &Slot,
    restart: &Task,
    factory: &TaskFactory,
) -> Changes {
    let service = &*slot.service;
    let earlier = slot.tasks.iter().filter(|it| it.spec == restart.spec);
    let last = earlier.max_by_key(|it| task::creation_key(it));
    let had_ended = last.is_some_and(|it| {
        !task::is_runnable(it) && matches!(task::observed_state(it), COMPLETE | FAILED)
    });
    if is_restarted_fallback(restart)
        && (had_ended || TaskFacts::failures(restart) > Some(1))
        && slot.runnable().count() == 1
        && blocks_replacement(service)
        && is_outdated(source, service, restart)?
    {
        return replace::begin(source, service, restart, Trigger::Update, factory);
    }
    Ok(Vec::new())
}

/// Builds the task that follows `old`, if the slot needs one once `old` has been told to stop.
fn replacement(
    source: &impl Source,
    slot: &Slot,
    old: &Task,
    factory: &TaskFactory,
) -> Result<Option<Task>, StoreError> {
    let (service, mut tasks) = (&*slot.service, slot.tasks.clone());
    for task in tasks.iter_mut().filter(|task| task.id == old.id) {
        Arc::make_mut(task).desired_state = SHUTDOWN;
    }
    let target = target::of(source, service, Occasion::Restart(old, &tasks))?;
    let keeps_spec = target.keeps_spec_of(old);
    // The successor of an update in progress may never start, so it does not fill the slot.
    let is_filled = if keeps_spec && Workload::of(service).goal == Goal::Run {
        is_moving(old, &tasks)
    } else {
        has_successor(source, service, &tasks)?
    };
    let kept = tasks
        .iter()
        .find(|task| replace::is_kept(task) && !task::is_job(service));
    let new = match kept {
        _ if is_filled => None,
        Some(kept) => replace::successor(source, service, kept, factory)?,
        None => target.successor(service, old, factory),
    };
    let Some(mut new) = new else {
        return Ok(None);
    };
    if let Some(kept) = kept {
        let mut succession = replace::plan(source, service, kept, &new, Trigger::Update)?;
        succession.rejected_on = Succession::of(old).map_or([None, None], |it| it.rejected_on);
        if task::observed_state(old) == REJECTED {
            succession.rejected_on.rotate_right(1);
            succession.rejected_on[0] = Some(old.node_id.as_str().into());
        }
        succession.record(&mut new);
    }
    if let Some(id) = node_to_return_to(slot, old).filter(|_| kept.is_none()) {
        TaskFacts::edit(&mut new, |facts| facts.preferred_nodes = Some(id.into()));
    }
    // Carry the count of consecutive failures over to the replacement, unless it has a new spec.
    let has_same_spec = if is_fallback(&new) {
        keeps_spec
    } else {
        !is_outdated(source, service, old)?
    };
    if has_same_spec && is_own_failure(old) {
        let mut failures = Failures::up_to_and_including(old);
        if delay::lifetime(old) >= STABLE_LIFETIME {
            failures.count = 1;
        }
        failures.record(&mut new);
    }
    if has_same_spec {
        replace::inherit_run(&mut new, old, service, factory.now);
    }
    Ok(Some(new))
}

/// Returns the ID of the node on which a replica last was, if another node has now rejected it.
/// That node may be the only one with its image, or with the directory that it mounts.
fn node_to_return_to(slot: &Slot, ended: &Task) -> Option<String> {
    let is_rejected = |task: &Task| task::observed_state(task) == REJECTED;
    let tasks = slot.tasks.iter();
    let accepted = tasks.filter(|it| task::is_placed(it) && !is_rejected(it));
    let last = accepted.max_by_key(|it| task::creation_key(it))?;
    (is_rejected(ended) && last.node_id != ended.node_id).then(|| last.node_id.clone())
}

/// Makes a `task` that is being prepared to succeed `old` name its restart instead. The task may
/// hold the host port or the room that the restart needs, and the two can then share it.
fn relink(task: &Arc<Task>, old: &Task, restart: &Task) -> Option<Change> {
    let mut link = Succession::of(task).filter(|it| it.predecessor_id == old.id)?;
    (link.predecessor_id, link.trigger) = (restart.id.as_str().into(), Trigger::Update);
    (is_restarted_fallback(restart) && task.desired_state == READY && task::is_placed(task))
        .then(|| Change::Link(Arc::clone(task), link.into_owned().into()))
}

/// Returns true if the slot needs no replacement, because it has a task that has not been told to
/// stop and is either starting (with any spec) or running with the current spec where it can stay. A
/// restarted fallback does not end the attempts to start the new spec.
fn has_successor(
    source: &impl Source,
    service: &Service,
    slot: &[Arc<Task>],
) -> Result<bool, StoreError> {
    for task in slot {
        if !task::is_runnable(task) || task::is_terminal(task) || is_stale_iteration(task, service)
        {
            continue;
        }
        let node = source.get::<Node>(&task.node_id)?;
        let node = node.as_deref();
        let can_stay =
            !target::is_outdated(service, task, node) && !node.is_some_and(task::is_drained);
        if (task::observed_state(task) < RUNNING && !is_restarted_fallback(task)) || can_stay {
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

/// Returns the stop reason for a runnable task that has terminated or must leave its node.
fn stop_reason(source: &impl Source, task: &Task) -> Result<StopReason, StoreError> {
    let id = task.node_id.clone();
    if !task::is_terminal(task) && binding(source, task)? == Binding::Misplaced {
        return Ok(StopReason::Volume);
    }
    if was_evicted(task) {
        return Ok(StopReason::Constraint(id));
    }
    if task::is_terminal(task) && task::observed_state(task) != ORPHANED {
        return Ok(StopReason::Terminated);
    }
    let Some(node) = source.get::<Node>(&id)? else {
        return Ok(StopReason::NodeRemoved(id));
    };
    Ok(if task::is_down(&node) {
        StopReason::NodeDown(describe_outage(&node))
    } else if task::is_drained(&node) {
        StopReason::NodeDrained(id)
    } else if task::is_disconnected(&node) {
        StopReason::NodeDisconnected(id)
    } else {
        StopReason::Constraint(id)
    })
}

fn describe_outage(node: &Node) -> String {
    let updated_at = node.meta().updated_at;
    let since = updated_at.map_or(String::new(), |at| {
        format!(" since {}", time::rfc3339_nano(&at))
    });
    let message = match node.status().message.as_str() {
        "" => String::new(),
        message => format!(" ({message})"),
    };
    format!("{} is down{since}{message}", node.id)
}
