//! Rule 4 of a slot: the restart of a task that has ended or must leave its node.
//!
//! A *slot* is the place of one replica, such as `web.1`. A task never runs twice, so to restart a
//! task is to stop it and to create another in its slot. A *successor* is a task that is prepared
//! while the task that it will replace, its *predecessor*, still serves.
//!
//! The rule has five parts, each with a table of cases under its name in `tests.rs`. It also
//! repairs a successor, as the last section explains. The [parent module](super) lists all nine
//! rules.
//!
//! # When the rule applies
//!
//! [`need`] selects a task for one of these reasons, and [`restart`] then applies the rule:
//!
//! - The task has exited or was rejected. A job's task that has completed is left alone.
//! - Its node is down, drained or removed. A replica whose volumes tie it to a down node stays
//!   there, because it could run nowhere else. A job's task that has started, and a writer on a
//!   locked host, [stay too](lifecycle::stays_on_down_node), because they must not run twice.
//! - Its node disconnected before accepting it, and the task could run on another node.
//! - It was evicted, as by a constraint, or its data is on another node.
//! - It has yet to start, and needs a secret that has been removed.
//!
//! A task that is still within its own restart delay waits for the end of that delay first
//! (rule 3), unless it has lost its node or its secret.
//!
//! # 4a. Restart by policy
//!
//! The task is stopped. The slot gets a new task if the restart policy allows that, and if no other
//! task fills the slot already. For example, `web.1` exits with code 1. Its next task is created at
//! once, and starts after the default delay of 5 seconds. The policy has three settings:
//!
//! - **The condition** also applies to the loss of a node: with `--restart-condition none`, the
//!   slot stays empty after a crash and after a drain alike.
//! - **The attempts** are used up only by a task's own failures. A lost node and a restarted Engine
//!   use none. Neither do the first two rejections of a successor, which are retried at once.
//! - **The delay** is skipped for those retries, after a drain, if the node never accepted the
//!   task, and if a rollback replaces the failed revision. [`delay::after`] also shortens it by the
//!   time for which a down node was silent, and lengthens it if the service asks for a backoff.
//!
//! The policy is about the program, so some tasks are replaced whatever it says: a task that was
//! evicted, is not with its data or has lost a secret; one that its node never accepted, or whose
//! creation its Engine cancelled; and one that was still waiting for a predecessor or a dependency,
//! and has not failed by itself.
//!
//! Three kinds of task are never replaced: a global task whose node is no longer eligible, which
//! [`vacate`] stops too; a task of a job's earlier run, which is removed; and a job's task whose
//! slot another task has completed. For example, the node of `import.0` is cut off and drained, and
//! the job finishes there. Its replacement fails, because the rows exist already. Once the node has
//! returned and reported the success, that failure is the last.
//!
//! A task that exits and is not restarted becomes the last of its slot, even if a successor was
//! created and withdrawn in the meantime ([`has_outlived_newer_tasks`]).
//!
//! # 4b. Move before stopping
//!
//! During `swarmctl node drain`, a task that serves is not stopped yet. It gets a successor first,
//! so that the time for pulling the image is no outage. This lasts until the drain's deadline at
//! most. `docker node update --availability drain` gives no such time: rule 4a applies at once.
//!
//! For example, `web.1` serves on node a while node b pulls the image. It stops once b has created
//! the container or, with start-first, once that container has stayed running.
//!
//! Some tasks get no successor:
//!
//! - A global task cannot move. It runs on until the node's replicas have stopped.
//! - A release command runs on, because a migration may not survive an interruption.
//! - Any other task of a job, and a replica with the restart condition `none`, are left to rule 4a.
//!
//! # 4c. Give up a failed move
//!
//! If a replica cannot move, it is stopped all the same, because the operator has asked for an
//! empty node. A move can fail in two ways:
//!
//! - **The successor fails** ([`give_up_failed_move`]). For example, the image of `web.1` was built
//!   on node a and never pushed. Once the other nodes have rejected the successor and its two
//!   retries, `web.1` stops on a, because the next successor would probably fail too. The failed
//!   successor is itself restarted by rule 4a.
//! - **The successor finds no node** ([`stop_stranded`]). For example, `db.1` has its volume on
//!   node a. It serves until every replica that can leave a has been told to stop, and any release
//!   command there has ended. Then `db.1` stops too, and its successor goes on waiting for a node.
//!
//! The predecessor serves on if its service's disruption budget cannot spare it, or if the drain
//! has `--start-first` without `--force`. Such a drain fails rather than cause an outage.
//!
//! If the successor has a new spec and rule 4d still allows the old one, only the new spec may be
//! at fault. After a failed successor, the predecessor then serves on, and can still move with its
//! own spec. After a successor that finds no node, it is stopped and restarted with its own spec.
//!
//! # 4d. Keep the last good spec
//!
//! An old task is restarted with its own spec until any task of the new spec has been ready, or the
//! new release command has succeeded. From then on, the old revision may be unable to read the
//! data. Such a restart is a *fallback*; [`target`] has the exceptions, such as a removed secret.
//!
//! If the fallback keeps failing while the update is paused, a task of the new spec is prepared
//! beside it, because that may be the fix. The same happens when the slot returns to an old
//! revision that had ended by itself during the update ([`prepare_fix`]).
//!
//! For example, an update from `web:1` to `web:2` pauses, because the registry lacks `web:2`. When
//! `web.1` crashes, it returns with `web:1`. When it crashes a second time in a row, it returns
//! with `web:1` again, and also gets a successor with `web:2`, which takes over if the pull now
//! succeeds.
//!
//! # 4e. Return after a rejection
//!
//! After a node has rejected a task, the restart prefers the node of the slot's last task that was
//! not rejected. That node may be the only one with the image, or with a directory that the task
//! mounts. This does not apply to a successor whose predecessor still serves.
//!
//! For example, `web.1` crashes on node a, where its image was built. The scheduler puts the
//! restart on node b, which cannot pull the image. The next restart prefers a.
//!
//! # A successor that must begin again
//!
//! The scheduler can give a successor what its predecessor holds, such as a host port, only if the
//! successor names that task and has not been told to start. Any other successor that still has no
//! node is removed, and [`Replacement::begin_again`] creates a proper one. The predecessor serves
//! on, and the restart policy is not asked.
//!
//! For example, a cluster is migrated during a start-first update. Docker's manager has created a
//! task for `web.1` that names no predecessor, and would wait forever for the old task's host port.

use std::sync::Arc;
use std::time::Duration;

use super::replace::{self, Replacement, is_outdated};
use super::{Change, Changes, Disruption, Slot};
use crate::api::task::{
    self, COMPLETE, FAILED, ORPHANED, PENDING, READY, REJECTED, RUNNING, SHUTDOWN,
};
use crate::api::types::{Node, Service, Task};
use crate::api::{stack, time};
use crate::services::model::budget::Shortage;
use crate::services::model::facts::{
    StopReason, Succession, TaskFacts, Trigger, was_evicted, was_interrupted,
};
use crate::services::model::progress::is_unplaceable;
use crate::services::model::rollout::fallback::{is_fallback, is_restarted_fallback};
use crate::services::model::rollout::policy::{blocks_replacement, is_rolling_back};
use crate::services::model::rollout::revoked::revoked_secret;
use crate::services::model::rollout::target::{self, NewTaskReason};
use crate::services::model::tasks::delay;
use crate::services::model::tasks::draining;
use crate::services::model::tasks::eligibility::NodeRequirements;
use crate::services::model::tasks::failures::Failures;
use crate::services::model::tasks::history::{
    RestartHistory, generation, has_exited, is_own_failure,
};
use crate::services::model::tasks::lifecycle::{self, TaskFactory};
use crate::services::model::volumes::tasks::{Binding, binding};
use crate::services::model::workload::{Goal, Workload, is_stale_iteration};
use crate::storage::{Source, StoreError};

/// A task that ran this long before failing resets the count of consecutive failures.
const STABLE_LIFETIME: Duration = Duration::from_secs(600);

/// A task's need for a restart.
///
/// The delay meant here is the one with which this task was itself created, and which may not be
/// over yet (rule 3). The task that replaces it gets a delay of its own from [`delay::after`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    None,
    /// The task has ended, was evicted or is on another node than its data.
    AfterDelay,
    /// The task has lost its node, or would start with a removed secret.
    AtOnce,
}

/// Determines whether a runnable task must be stopped, and perhaps replaced.
///
/// A task that requires the node with its data stays there while that node is unreachable. A
/// replacement could run nowhere else, and would restart a container that may have kept running.
pub(super) fn need(source: &impl Source, slot: &Slot, task: &Task) -> Result<Need, StoreError> {
    if is_revoked(source, slot, task)? {
        return Ok(Need::AtOnce);
    }

    let node = source.get::<Node>(&task.node_id)?;
    let binding = binding(source, task)?;
    let is_lost = has_lost_node(&slot.service, task, node.as_deref(), &binding);
    let is_unfit = binding == Binding::Misplaced || (node.is_some() && was_evicted(task));
    if !lifecycle::needs_restart(task, is_lost || is_unfit) {
        return Ok(Need::None);
    }
    if is_lost {
        return Ok(Need::AtOnce);
    }
    Ok(Need::AfterDelay)
}

/// Returns true if a task cannot stay on its `node`, which is `None` if the task has no node yet or
/// the node was removed.
fn has_lost_node(service: &Service, task: &Task, node: Option<&Node>, binding: &Binding) -> bool {
    let Some(node) = node else {
        return !task.node_id.is_empty();
    };
    if lifecycle::stays_on_down_node(task, node) {
        return false;
    }

    // A global task stays on a disconnected node even if it has not been accepted.
    if task::is_global(service) {
        return task::is_down_drained_or_removed(Some(node));
    }
    if *binding == Binding::Required {
        return task::is_drained(node);
    }
    lifecycle::has_lost_node(task, Some(node))
}

/// Returns true if a task has yet to start, and needs a secret that has been removed.
fn is_revoked(source: &impl Source, slot: &Slot, task: &Task) -> Result<bool, StoreError> {
    Ok(task::observed_state(task) <= READY
        && revoked_secret(source, task.spec(), slot.service.spec())?.is_some())
}

/// Stops a global task whose node is not eligible, unless a drain gives it more time, or the node
/// is merely down and keeps the task.
pub(super) fn vacate(source: &impl Source, slot: &Slot, task: &Arc<Task>) -> Changes {
    let stays = source.get::<Node>(&task.node_id)?.is_some_and(|node| {
        lifecycle::stays_on_down_node(task, &node)
            && !NodeRequirements::of(&slot.service).excludes(&node)
    });
    if stays || draining::spares(source, task)? {
        return Ok(Vec::new());
    }
    let reason = stop_reason(source, task)?;
    Ok(vec![stop(source, task, reason)?])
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

    // Rule 4b: during a drain, create the replacement before stopping the task. If `old` is itself
    // the replacement of a task that still runs, it is not worth moving.
    if draining::spares(source, old)? && Replacement::of(source, slot, old)?.is_none() {
        // A global task cannot move, and a slot with a second task is already being replaced.
        if task::is_global(service) || slot.runnable().count() > 1 {
            return Ok(Vec::new());
        }
        // A replica that can get no successor stops now, but a release command may finish.
        let changes = replace::begin(source, service, old, Trigger::Drain, factory)?;
        if !changes.is_empty() || task::is_job(service) {
            return Ok(changes);
        }
    }

    // A task of a job's earlier run is never restarted.
    if is_stale_iteration(old, service) {
        return Ok(vec![Change::Remove(old.clone(), StopReason::NextIteration)]);
    }

    // Rule 4a: stop the task, and create a new one if the restart policy allows. Rules 4d and 4e
    // choose the new task's spec and preferred node.
    let reason = if is_revoked(source, slot, old)? {
        StopReason::Update
    } else {
        stop_reason(source, old)?
    };
    let is_allowed = may_restart(source, slot, old, &reason, history)?;
    if !is_allowed && has_outlived_newer_tasks(source, slot, old)? {
        return Ok(vec![Change::StopAsLast(Arc::clone(old), reason)]);
    }
    let mut changes = vec![stop(source, old, reason)?];
    if is_allowed && target::can_follow(source, service, old)? {
        changes.extend(create_restart(source, slot, old, factory)?);
    }

    // Rule 4c: if the failed task was to replace one on a drained node, that one may have to stop
    // without a replacement.
    if is_own_failure(old) {
        changes.extend(give_up_failed_move(source, slot, old, factory)?);
    }
    Ok(changes)
}

/// Returns true if rule 4a allows a new task after `old`, which is being stopped for `reason`.
///
/// The restart policy is about the program, so it is not asked if the program had no chance to run,
/// or if the manager itself has ruled the task out.
fn may_restart(
    source: &impl Source,
    slot: &Slot,
    old: &Task,
    reason: &StopReason,
    history: &RestartHistory,
) -> Result<bool, StoreError> {
    // Another task has done the job's work.
    if slot.is_completed() {
        return Ok(false);
    }

    // The task waited for a predecessor or a dependency, and never started.
    let had_to_wait = Succession::of(old).is_some() || stack::has_dependencies(slot.service.spec());
    let is_unused =
        delay::is_retried_at_once(old) || (old.desired_state == READY && !is_own_failure(old));
    if had_to_wait && is_unused {
        return Ok(true);
    }

    // The Engine cancelled the creation of the container.
    if task::observed_state(old) == REJECTED && was_interrupted(old) {
        return Ok(true);
    }

    // The node disconnected before it accepted the task.
    let node = source.get::<Node>(&old.node_id)?;
    if lifecycle::is_unaccepted_on_disconnected_node(old, node.as_deref()) {
        return Ok(true);
    }

    // The task is on another node than its data, or needs a secret that has been removed.
    if matches!(reason, StopReason::Volume | StopReason::Update) {
        return Ok(true);
    }

    Ok(history.should_restart(old, &slot.key))
}

/// Returns true if `old` has exited with the service's spec, and its slot has newer tasks that have
/// all been told to stop.
///
/// The last task of a slot decides whether the slot is filled again, so `old` must become that
/// task. Suppose that an update of a one-off command is rolled back during the pull, and the
/// command then succeeds. If the withdrawn successor stayed last, the next leader would run the
/// command again.
fn has_outlived_newer_tasks(
    source: &impl Source,
    slot: &Slot,
    old: &Task,
) -> Result<bool, StoreError> {
    Ok(has_exited(old)
        && !task::is_job(&slot.service)
        && slot.runnable().all(|task| task.id == old.id)
        && task::last_in_slot(&slot.tasks).is_some_and(|last| last.id != old.id)
        && !is_outdated(source, &slot.service, old)?)
}

/// Creates the task that follows `old`, with its restart delay, if the slot needs one.
fn create_restart(source: &impl Source, slot: &Slot, old: &Task, factory: &TaskFactory) -> Changes {
    let service = &*slot.service;
    let Some(mut new) = build_restart(source, slot, old, factory)? else {
        return Ok(Vec::new());
    };

    // The failure of a bad revision is no reason to delay the revision that a rollback restores.
    let delay = if is_rolling_back(service) && is_outdated(source, service, old)? {
        Duration::ZERO
    } else {
        let node = source.get::<Node>(&old.node_id)?;
        delay::after(old, node.as_deref(), service, factory)
    };
    TaskFacts::edit(&mut new, |facts| facts.own_delay = Some(delay));

    let mut changes = Vec::new();
    // The first task of a new revision uses no restart attempt. That matches how a new leader
    // rebuilds the count.
    if is_own_failure(old) && generation(old) == generation(&new) {
        changes.push(Change::UseAttempt);
    }

    // A prepared replacement of the ended task may now have to replace the restarted task instead.
    let links: Vec<Change> = slot
        .runnable()
        .filter_map(|task| relink(task, old, &new))
        .collect();
    let fix = prepare_fix(source, slot, &new, factory)?;
    changes.extend(replace::create(service, old, new));
    changes.extend(fix);
    changes.extend(links);
    Ok(changes)
}

/// Applies rule 4c: stops the task on a drained node that `failed` was to replace, if there is one.
///
/// That predecessor serves on in three cases:
///
/// - The successor had a new spec, and the replica may still move with its last good spec.
/// - The service's disruption budget cannot spare the replica.
/// - The operator has asked for a drain that fails rather than cause an outage, which
///   [`Replacement::give_up`] checks.
fn give_up_failed_move(
    source: &impl Source,
    slot: &Slot,
    failed: &Arc<Task>,
    factory: &TaskFactory,
) -> Changes {
    let Some(replacement) = Replacement::of(source, slot, failed)? else {
        return Ok(Vec::new());
    };
    if !replacement.is_off_drained_node() || replacement.may_fall_back(source)? {
        return Ok(Vec::new());
    }

    let shortage = Shortage::without(source, &slot.service, replacement.old, None, factory.now)?;
    if shortage.is_some() {
        return Ok(Vec::new());
    }
    replacement.give_up(source)
}

/// Applies rule 4c: stops a task on a drained node, although its successor has found no other node.
///
/// Perhaps only an update's spec is unschedulable, as with a mistyped constraint. The task is then
/// restarted with its own spec, by rule 4d. If it stayed instead, it would hold up the drain while
/// the node's database is already down.
pub(super) fn stop_stranded(
    source: &impl Source,
    slot: &Slot,
    replacement: &Replacement,
    factory: &TaskFactory,
) -> Changes {
    let may_move_with_own_spec = replacement.is_off_drained_node()
        && !task::is_global(&slot.service)
        && draining::spares(source, replacement.old)?
        && replacement.may_fall_back(source)?;
    if !may_move_with_own_spec {
        return replacement.make_room(source);
    }

    let mut changes = replacement.give_up(source)?;
    if !changes.is_empty() {
        changes.extend(create_restart(source, slot, replacement.old, factory)?);
    }
    Ok(changes)
}

/// Applies the second half of rule 4d: if `restart` has the old revision and keeps failing, also
/// prepares a task of the new revision, which may be the fix.
///
/// A paused update replaces no further replicas, in order to protect those that serve. This replica
/// does not serve, so there is nothing to protect.
///
/// The same goes for an old revision that is restarted after it has exited by itself during the
/// update. It does not go for a revision that was stopped for its successor, because each further
/// attempt would stop that revision again.
fn prepare_fix(
    source: &impl Source,
    slot: &Slot,
    restart: &Task,
    factory: &TaskFactory,
) -> Changes {
    let service = &*slot.service;
    let with_same_spec = slot.tasks.iter().filter(|task| task.spec == restart.spec);
    let last = with_same_spec.max_by_key(|task| task::creation_key(task));
    let had_ended = last.is_some_and(|task| {
        !task::is_runnable(task) && matches!(task::observed_state(task), COMPLETE | FAILED)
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
fn build_restart(
    source: &impl Source,
    slot: &Slot,
    old: &Task,
    factory: &TaskFactory,
) -> Result<Option<Task>, StoreError> {
    let service = &*slot.service;
    // Base the decision on the replica's tasks as they will be once `old` is told to stop.
    let mut tasks = slot.tasks.clone();
    for task in tasks.iter_mut().filter(|task| task.id == old.id) {
        Arc::make_mut(task).desired_state = SHUTDOWN;
    }

    // Rule 4d: restart with the last spec known to work, while the new spec is untried.
    let target = target::of(source, service, NewTaskReason::Restart(old, &tasks))?;
    let keeps_spec = target.keeps_spec_of(old);
    // The successor of an update in progress may never start, so it does not fill the slot.
    let is_filled = if keeps_spec && Workload::of(service).goal == Goal::Run {
        is_moving(old, &tasks)
    } else {
        has_successor(source, service, &tasks)?
    };
    if is_filled {
        return Ok(None);
    }

    // If an older task still serves, as after the failure of its successor, the new task becomes
    // that older task's next successor.
    let kept = if task::is_job(service) {
        None
    } else {
        tasks.iter().find(|task| replace::is_kept(task))
    };
    let new = match kept {
        Some(kept) => replace::successor(source, service, kept, factory)?,
        None => target.successor(service, old, factory),
    };
    let Some(mut new) = new else {
        return Ok(None);
    };

    if let Some(kept) = kept {
        let mut succession = replace::plan(source, service, kept, &new, Trigger::Update)?;
        // Remember which nodes have rejected a successor, so that the retry can avoid them.
        succession.rejected_on = Succession::of(old).map_or([None, None], |link| link.rejected_on);
        if task::observed_state(old) == REJECTED {
            succession.rejected_on.rotate_right(1);
            succession.rejected_on[0] = Some(old.node_id.as_str().into());
        }
        succession.record(&mut new);
    } else if let Some(id) = node_to_return_to(slot, old) {
        // Rule 4e: after a node has rejected the task, prefer the replica's previous node.
        TaskFacts::edit(&mut new, |facts| facts.preferred_nodes = Some(id.into()));
    }

    // If the task failed by its own fault, carry the count of consecutive failures over to a
    // replacement that has the same spec.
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
fn node_to_return_to(slot: &Slot, ended: &Task) -> Option<String> {
    let is_rejected = |task: &Task| task::observed_state(task) == REJECTED;
    if !is_rejected(ended) {
        return None;
    }

    let last = slot
        .tasks
        .iter()
        .filter(|task| task::is_placed(task) && !is_rejected(task))
        .max_by_key(|task| task::creation_key(task))?;
    if last.node_id == ended.node_id {
        return None;
    }
    Some(last.node_id.clone())
}

/// Links `task`, if it is the scheduled, unstarted successor of `old`, to the `restart` of `old`
/// instead. This applies only if that restart keeps an earlier spec. The successor may hold the
/// host port or the resources that the restart needs, and linked tasks can share those.
///
/// An update's unschedulable successor is kept too. If it were recreated with each restart, a crash
/// loop would keep resetting its age: doctor would never report it, and the update would never
/// reach its deadline.
fn relink(task: &Arc<Task>, old: &Task, restart: &Task) -> Option<Change> {
    let mut link = Succession::of(task).filter(|link| link.predecessor_id == old.id)?;
    if !is_restarted_fallback(restart) || task.desired_state != READY {
        return None;
    }

    let blocks_update = link.trigger == Trigger::Update && is_unschedulable(task);
    if !task::is_placed(task) && !blocks_update {
        return None;
    }

    link.predecessor_id = restart.id.as_str().into();
    link.trigger = Trigger::Update;
    Some(Change::Link(Arc::clone(task), link.into_owned().into()))
}

/// Returns true if a successor is unschedulable even with the resources of its predecessor.
///
/// That excludes a task that waits for an address, or for its turn on a full node. Such a task
/// would take what the predecessor has freed, and leave nothing for the restart.
fn is_unschedulable(successor: &Task) -> bool {
    task::observed_state(successor) == PENDING
        && is_unplaceable(successor)
        && TaskFacts::room_holder_id(successor).is_none()
}

/// Returns true if the slot needs no replacement, because it has a task that has not been told to
/// stop and is either starting (with any spec) or running with the current spec where it can stay.
/// A restart with the last good spec does not count, so the new spec is still retried.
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
    slot.iter()
        .filter(|task| is_fallback(task) && task::is_runnable(task))
        .filter_map(|task| Succession::of(task))
        .any(|link| link.predecessor_id == old.id)
}

/// Stops a task that has ended or must leave its node. Only `swarmctl node drain` leaves a choice
/// of when: `docker node update --availability drain` stops the tasks at once.
fn stop(source: &impl Source, task: &Arc<Task>, reason: StopReason) -> Result<Change, StoreError> {
    let can_wait = matches!(reason, StopReason::NodeDrained(_))
        && draining::in_progress(source, &task.node_id)?.is_some();
    let disruption = if can_wait {
        Disruption::Voluntary
    } else {
        Disruption::Involuntary
    };
    Ok(Change::Stop(Arc::clone(task), reason, disruption))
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
