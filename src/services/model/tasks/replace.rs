//! The replacement of a running task, for an update, a rollback, a drain or a rebalance.
//!
//! A running task is not stopped for a successor that cannot start yet. A slow pull thus costs no
//! availability, and neither does an image that does not exist. The steps are:
//!
//! 1. [`begin`] creates the successor with desired state READY. An update *defers* the further
//!    steps until the service's dependencies are ready, because step 2 may stop the old task.
//! 2. The scheduler gives it a node. With stop-first, that may be the old task's place, since the
//!    two never run together. If the old task holds something that cannot be shared in this way,
//!    such as the last address of a subnet, the scheduler or the allocator calls [`make_room`].
//! 3. The agent pulls the image, creates the container and reports READY. If it rejects the task,
//!    [`restart`](super::restart) creates another successor.
//! 4. With stop-first, [`advance`] stops the old task, and [starts](start) the successor once the
//!    old task's end is reported. With start-first, it stops the old task once the successor has
//!    *settled*: stayed running for [`lifecycle::SETTLING_TIME`] on a node that is ready.
//!
//! Until the old task is told to stop, the replacement can be called off, as by a rollback or by
//! activating a drained node. Every step reads only stored objects, so any leader can take the next.

use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use super::lifecycle::{self, SlotKey, TaskFactory};
use super::predecessors;
use super::start::{self, DelayedStart, DueStart, StartCondition, StartOutcome};
use crate::api::stack;
use crate::api::task::{self, READY, REMOVE, RUNNING, SHUTDOWN};
use crate::api::types::{Node, Service, Task};
use crate::services::model::facts::{
    Order, StopReason, Succession, TaskFacts, Trigger, record_run, was_evicted,
};
use crate::services::model::filters::Requirements;
use crate::services::model::progress::is_unplaceable;
use crate::services::model::rollout::dependencies::{Readiness, may_have_dependencies};
use crate::services::model::rollout::fallback::{is_fallback, is_stand_in};
use crate::services::model::rollout::outdated::differs;
use crate::services::model::rollout::status::note_early_stop;
use crate::services::model::rollout::target::{self, Occasion};
use crate::services::model::volumes::spec::has_exclusive_volume;
use crate::services::model::volumes::tasks::{Binding, binding};
use crate::services::model::workload::Workload;
use crate::services::model::{drain, rollout};
use crate::storage::{By, Source, StoreError, Tx};

/// Number of running tasks up to which a drain reads all tasks of a service for each that it stops.
const SEARCHED_TASKS_MAX: u64 = 256;

/// Returns true if a task stays until its successor can take over. Any other is stopped at once.
pub(crate) fn is_kept(task: &Task) -> bool {
    task::is_serving(task) || is_stand_in(task)
}

/// Creates the successor of `old`, if its slot should get one.
pub(crate) fn begin(
    tx: &mut Tx,
    service: &Service,
    old: &Task,
    trigger: Trigger,
    factory: &TaskFactory,
) -> Result<Option<Arc<Task>>, StoreError> {
    let Some(mut new) = successor(tx, service, old, factory)? else {
        return Ok(None);
    };
    plan(tx, service, old, &new, trigger)?.record(&mut new);
    if trigger == Trigger::Update && stack::has_dependencies(service.spec()) {
        TaskFacts::edit(&mut new, |facts| facts.is_deferred = true);
    }
    if !is_outdated(&*tx, service, old)? {
        inherit_run(&mut new, old, service, factory.now);
    }
    rollout::begin_if_outdated(tx, service, old, factory.now)?;
    tx.create(new).map(Some)
}

/// Builds the task that is to take over from `old`, if its slot should get one.
pub(crate) fn successor(
    tx: &Tx,
    service: &Service,
    old: &Task,
    factory: &TaskFactory,
) -> Result<Option<Task>, StoreError> {
    let target = target::of(tx, service, Occasion::Successor(old))?;
    Ok(target.successor(service, old, factory))
}

/// Begins to move a replica to another node. Returns its successor, or `None` if it has one already.
pub(crate) fn begin_move(
    tx: &mut Tx,
    service: &Service,
    old: &Task,
    trigger: Trigger,
    factory: &TaskFactory,
) -> Result<Option<Arc<Task>>, StoreError> {
    let slot = SlotKey::of(old, service).tasks(&*tx)?;
    if slot
        .iter()
        .any(|it| it.id != old.id && task::is_runnable(it))
    {
        return Ok(None);
    }
    begin(tx, service, old, trigger, factory)
}

/// Decides how `new` replaces `old`. Off a draining node, every replacement is part of the drain.
pub(super) fn plan(
    tx: &Tx,
    service: &Service,
    old: &Task,
    new: &Task,
    trigger: Trigger,
) -> Result<Succession<'static>, StoreError> {
    let drain = drain::in_progress(tx, &old.node_id)?;
    let trigger = drain.as_ref().map_or(trigger, |_| Trigger::Drain);
    let is_exclusive = has_exclusive_volume(service, old, new);
    // On two nodes, two tasks that write to files would each miss what the other writes.
    let writes = task::writes_to_mount(old) || task::writes_to_mount(new);
    let starts_first = match trigger {
        Trigger::Update => rollout::is_start_first(service),
        Trigger::Drain if drain.as_ref().is_some_and(|drain| drain.start_first) => !is_exclusive,
        Trigger::Rebalance if service.spec().update.is_none() => !writes,
        Trigger::Drain | Trigger::Rebalance => rollout::is_start_first(service) && !writes,
    };
    let order = if starts_first {
        Order::StartFirst
    } else if is_exclusive {
        Order::Exclusive
    } else {
        Order::StopFirst
    };
    Ok(Succession::new(old.id.clone(), trigger, order))
}

/// Credits `new` with the time for which `old`, of the same spec, has run during an update. A slot
/// that has outlasted the monitor period then cannot fail the update.
pub(super) fn inherit_run(new: &mut Task, old: &Task, service: &Service, now: Timestamp) {
    if rollout::is_in_progress(service) {
        record_run(new, TaskFacts::longest_run(old));
        if task::observed_state(old) == RUNNING {
            record_run(new, task::time_in_state(old, now));
        }
    }
}

/// Makes the successor that is being prepared for `old` name its `stand_in` instead. The successor
/// may hold the host port or the room that the stand-in needs, and the two can then share it.
pub(super) fn pass_on_successor(
    tx: &mut Tx,
    old: &Task,
    stand_in: &Task,
    slot: &[Arc<Task>],
) -> Result<(), StoreError> {
    for new in slot {
        if new.desired_state == READY
            && task::is_placed(new)
            && let Some(mut succession) = Succession::of(new)
            && succession.predecessor_id == old.id
        {
            succession.predecessor_id = stand_in.id.as_str().into();
            succession.trigger = Trigger::Update;
            lifecycle::edit(tx, &new.id, |new| succession.record(new))?;
        }
    }
    Ok(())
}

/// A replacement whose old task has not been told to stop.
pub(crate) struct Replacement {
    service: Arc<Service>,
    pub old: Arc<Task>,
    new: Arc<Task>,
    /// `None` if `new` does not name `old`, because a leader of Docker or release 0.3 created it, or
    /// because `old` stands in for the task that it names.
    succession: Option<Succession<'static>>,
}

impl Replacement {
    /// Returns the replacement in which the task with this ID is the successor.
    pub(crate) fn read(source: &impl Source, id: &str) -> Result<Option<Replacement>, StoreError> {
        let new = source.get::<Task>(id)?;
        let Some(new) = new.filter(|new| task::is_runnable(new)) else {
            return Ok(None);
        };
        let service = source.get::<Service>(&new.service_id)?;
        let service = service.filter(|it| !task::is_job(it) && Workload::of(it).goal.has_tasks());
        let Some(service) = service else {
            return Ok(None);
        };
        // This runs after each change of a successor, so avoid the search of the slot if possible.
        if let Some(succession) = Succession::of(&new)
            && let Some(old) = source.get::<Task>(&succession.predecessor_id)?
            && is_kept(&old)
        {
            return Ok(Some(Replacement {
                succession: Some(succession.into_owned()),
                service,
                old,
                new,
            }));
        }
        let slot = SlotKey::of(&new, &service).tasks(source)?;
        for old in slot.into_iter().filter(|old| is_kept(old) && old.id != id) {
            let is_older = is_stand_in(&old) || task::creation_key(&old) < task::creation_key(&new);
            if is_older && differs(&service, &old, source.get::<Node>(&old.node_id)?.as_deref()) {
                return Ok(Some(Replacement {
                    service,
                    old,
                    new,
                    succession: None,
                }));
            }
        }
        Ok(None)
    }

    fn trigger(&self) -> Trigger {
        self.succession
            .as_ref()
            .map_or(Trigger::Update, |it| it.trigger)
    }

    /// Returns true for an update whose old task can stay for any length of time.
    pub(crate) fn is_covered_update(&self, source: &impl Source) -> Result<bool, StoreError> {
        let node = source.get::<Node>(&self.old.node_id)?;
        Ok(self.trigger() == Trigger::Update && !node.as_deref().is_some_and(task::is_drained))
    }

    /// Returns the reason for stopping the old task, or `None` if the replacement is called off.
    fn reason(&self, tx: &Tx) -> Result<Option<StopReason>, StoreError> {
        let is_fallback = is_fallback(&self.new);
        if !is_fallback && is_outdated(tx, &self.service, &self.new)? {
            return Ok(None);
        }
        let node = tx.get::<Node>(&self.old.node_id)?;
        Ok(if node.as_deref().is_some_and(task::is_drained) {
            Some(StopReason::NodeDrained(self.old.node_id.clone()))
        } else if !is_fallback && is_outdated(tx, &self.service, &self.old)? {
            Some(update_reason(&self.service))
        } else {
            let is_moving = self.trigger() == Trigger::Rebalance && !is_unplaceable(&self.new);
            is_moving.then_some(StopReason::Rebalance)
        })
    }

    /// Stops the successor. Without a node it has no history worth keeping.
    fn withdraw(&self, tx: &mut Tx) -> Result<(), StoreError> {
        let desired = if task::is_placed(&self.new) {
            SHUTDOWN
        } else {
            REMOVE
        };
        let reason = if is_outdated(&*tx, &self.service, &self.new)? {
            update_reason(&self.service)
        } else {
            StopReason::Surplus
        };
        lifecycle::raise_desired(tx, &self.new.id, desired, &reason).map(drop)
    }

    /// Returns true if the successor is in `state` and may stay on its node. A node without a
    /// session, as after a leader change, may be withholding the task's end.
    fn has_reached(&self, tx: &Tx, state: i32) -> Result<bool, StoreError> {
        let is_open = |node: Arc<Node>| task::is_ready(&node) && !task::is_drained(&node);
        Ok(task::observed_state(&self.new) == state
            && !was_evicted(&self.new)
            && tx.get::<Node>(&self.new.node_id)?.is_some_and(is_open))
    }

    /// Waits for a change to either task or to one of the `others`.
    fn wait(&self, mut others: Vec<Arc<Task>>) -> StartOutcome {
        others.extend([Arc::clone(&self.old), Arc::clone(&self.new)]);
        start::retry_at(&self.new.id, StartCondition::Changed(others))
    }

    fn stop_first(&self, tx: &mut Tx, reason: &StopReason) -> Result<StartOutcome, StoreError> {
        if !self.has_reached(tx, READY)? {
            return Ok(self.wait(Vec::new()));
        }
        if binding(&*tx, &self.new)? == Binding::Misplaced {
            return Ok(StartOutcome::Refused);
        }
        let mut awaited = predecessors::awaited(&*tx, &self.service, &self.new)?;
        awaited.retain(|other| !task::is_runnable(other));
        awaited.extend(self.awaited_replicas(&*tx)?);
        if !awaited.is_empty() {
            return Ok(self.wait(awaited));
        }
        lifecycle::raise_desired(tx, &self.old.id, SHUTDOWN, reason)?;
        start::try_start(tx, &self.new.id)
    }

    /// Returns the other replicas that are about to run, if the old task is the only one that does.
    /// A drain moves all replicas at once, and would otherwise leave the service without any.
    pub(crate) fn awaited_replicas(
        &self,
        source: &impl Source,
    ) -> Result<Vec<Arc<Task>>, StoreError> {
        let counts = source.task_counts(&self.service.id);
        let running = counts.sum(|desired, observed| desired == RUNNING && observed == RUNNING);
        if self.trigger() != Trigger::Drain || running > SEARCHED_TASKS_MAX {
            return Ok(Vec::new());
        }
        let mut others = source.find::<Task>(By::ServiceId(self.service.id.clone()))?;
        others
            .retain(|it| it.slot != self.old.slot && task::is_runnable(it) && !is_unplaceable(it));
        if others.iter().any(|other| task::is_serving(other)) {
            others.clear();
        }
        Ok(others)
    }

    fn start_first(
        &self,
        tx: &mut Tx,
        reason: &StopReason,
        has_settled: bool,
    ) -> Result<StartOutcome, StoreError> {
        if !self.has_reached(tx, RUNNING)? {
            return Ok(match start::try_start(tx, &self.new.id)? {
                StartOutcome::Refused => StartOutcome::Refused,
                _ => self.wait(predecessors::awaited(&*tx, &self.service, &self.new)?),
            });
        }
        if !has_settled {
            return Ok(start::retry_at(&self.new.id, StartCondition::Settled));
        }
        lifecycle::raise_desired(tx, &self.old.id, SHUTDOWN, reason)?;
        Ok(StartOutcome::Done)
    }
}

/// Takes the next step for a task that is prepared, or that runs beside the task that it replaces.
pub(crate) fn advance(
    tx: &mut Tx,
    due: &DueStart,
    readiness: &mut Readiness,
    factory: &TaskFactory,
) -> Result<StartOutcome, StoreError> {
    let Some(replacement) = Replacement::read(&*tx, &due.task_id)? else {
        return match await_dependencies(tx, &due.task_id, None, readiness)? {
            Some(start) => Ok(StartOutcome::Blocked(start)),
            None => start::try_start(tx, &due.task_id),
        };
    };
    let Replacement {
        service, old, new, ..
    } = &replacement;
    let Some(reason) = replacement.reason(tx)? else {
        replacement.withdraw(tx)?;
        return Ok(StartOutcome::Done);
    };
    let is_started = new.desired_state > READY;
    if !task::is_placed(new) && (is_started || replacement.succession.is_none()) {
        // As an older leader has left this task, it could not be given the old task's place.
        replacement.withdraw(tx)?;
        begin(tx, service, old, replacement.trigger(), factory)?;
        return Ok(StartOutcome::Done);
    }
    if let Some(start) = await_dependencies(tx, &new.id, Some(&replacement), readiness)? {
        return Ok(StartOutcome::Blocked(start));
    }
    if is_started || predecessors::may_overlap(service, new) {
        replacement.start_first(tx, &reason, due.has_settled)
    } else {
        replacement.stop_first(tx, &reason)
    }
}

/// Returns the next attempt for a task that must wait for a dependency. Ends the deferral of a task
/// once it no longer protects an old one.
fn await_dependencies(
    tx: &mut Tx,
    id: &str,
    replacement: Option<&Replacement>,
    readiness: &mut Readiness,
) -> Result<Option<DelayedStart>, StoreError> {
    let Some(task) = tx
        .get::<Task>(id)?
        .filter(|task| task.desired_state == READY)
    else {
        return Ok(None);
    };
    let service = tx.get::<Service>(&task.service_id)?.unwrap_or_default();
    let is_covered = replacement.map_or(Ok(false), |it| it.is_covered_update(&*tx))?;
    let awaited = readiness.awaited_by(&*tx, &service, &task, is_covered)?;
    if TaskFacts::is_deferred(&task) && (awaited.is_none() || !is_covered) {
        let resume = |task: &mut Task| TaskFacts::edit(task, |facts| facts.is_deferred = false);
        lifecycle::edit(tx, id, resume)?;
    }
    let Some(awaited) = awaited else {
        return Ok(None);
    };
    let mut blockers = Vec::from_iter(awaited.watched);
    blockers.push(task.id.clone());
    if let Some(Replacement { old, .. }) = replacement {
        blockers.extend([old.id.clone(), old.node_id.clone()]);
    }
    Ok(Some(DelayedStart {
        task_id: id.to_owned(),
        until: StartCondition::Watched {
            blockers,
            timeout: awaited.changes_in,
        },
    }))
}

/// Stops the predecessor of the task with this ID early, because a successor cannot be prepared
/// while it runs.
pub(crate) fn make_room(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    let Some(replacement) = Replacement::read(&*tx, id)? else {
        return Ok(());
    };
    let Some(reason) = replacement.reason(tx)? else {
        return replacement.withdraw(tx);
    };
    let Replacement {
        service, old, new, ..
    } = &replacement;
    // Perhaps only the new spec fits nowhere. The old task then stays until the drain's deadline,
    // which restarts it with its own spec.
    if matches!(reason, StopReason::NodeDrained(_))
        && !task::is_placed(new)
        && !is_fallback(new)
        && is_outdated(&*tx, service, old)?
        && target::of(&*tx, service, Occasion::Restart(old, &[]))?.keeps_spec_of(old)
    {
        return Ok(());
    }
    lifecycle::raise_desired(tx, &old.id, SHUTDOWN, &reason)?;
    if matches!(reason, StopReason::Update | StopReason::Rollback) {
        note_early_stop(tx, &service.id)?;
    }
    Ok(())
}

/// Makes room for a task that finds no address in a network, if its predecessor has one there. A
/// start-first update waits instead, since the previous slot may be about to free an address.
pub(crate) fn free_address(tx: &mut Tx, id: &str, network_id: &str) -> Result<(), StoreError> {
    if let Some(Replacement {
        old,
        new,
        succession: Some(succession),
        ..
    }) = Replacement::read(&*tx, id)?
        && (succession.order != Order::StartFirst || succession.trigger == Trigger::Drain)
        && old.networks.iter().any(|it| it.network().id == network_id)
        && (succession.trigger == Trigger::Drain || suits_a_node(tx, &new, &old)?)
    {
        make_room(tx, id)?;
    }
    Ok(())
}

/// Returns false if no node could take `new`, so that stopping `old` would leave the slot empty.
fn suits_a_node(tx: &Tx, new: &Task, old: &Task) -> Result<bool, StoreError> {
    let requirements = Requirements::of(new);
    let suits = |node: &Arc<Node>| requirements.may_fit_on(node);
    Ok(tx.get::<Node>(&old.node_id)?.iter().any(suits)
        || (new.node_id.is_empty() && tx.find::<Node>(By::All)?.iter().any(suits)))
}

/// Continues in the transaction that gives a task its node. `is_in_place` means that the task was
/// given what its predecessor holds, and so cannot run beside it.
pub(crate) fn after_assignment(tx: &mut Tx, id: &str, is_in_place: bool) -> Result<(), StoreError> {
    let Some(new) = tx.get::<Task>(id)? else {
        return Ok(());
    };
    if let Some(mut succession) = Succession::of(&new)
        && let Some(old) = tx.get::<Task>(&succession.predecessor_id)?
    {
        match succession.order {
            Order::Exclusive if task::is_placed(&old) && old.node_id != new.node_id => {
                make_room(tx, id)?
            }
            Order::StartFirst if is_in_place => {
                succession.order = Order::StopFirst;
                lifecycle::edit(tx, id, |new| succession.record(new))?;
                note_early_stop(tx, &new.service_id)?;
            }
            _ => {}
        }
    }
    // The orchestrator would start the task a moment later, but an Engine pauses for a second when
    // a task changes while it is being prepared. Dependencies are left to the orchestrator.
    if TaskFacts::own_delay(&new) == Some(Duration::ZERO) && !may_have_dependencies(&new) {
        start::try_start(tx, id)?;
    }
    Ok(())
}

/// Returns the runnable tasks of a slot, without the successor of an up-to-date task that is moving
/// to another node. An update has nothing to do there, unless that successor is outdated.
pub(crate) fn without_move(
    source: &impl Source,
    service: &Service,
    mut tasks: Vec<Arc<Task>>,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let moves = |new: &Task, old: &Task| {
        Succession::of(new)
            .is_some_and(|it| it.trigger != Trigger::Update && it.predecessor_id == old.id)
    };
    match tasks.as_slice() {
        [new, old] | [old, new]
            if moves(new, old)
                && !is_outdated(source, service, old)?
                && !is_outdated(source, service, new)? =>
        {
            tasks = vec![Arc::clone(old)];
        }
        _ => {}
    }
    Ok(tasks)
}

/// Returns the reason for stopping an outdated task of the service.
pub(crate) fn update_reason(service: &Service) -> StopReason {
    if rollout::is_rolling_back(service) {
        StopReason::Rollback
    } else {
        StopReason::Update
    }
}

fn is_outdated(source: &impl Source, service: &Service, task: &Task) -> Result<bool, StoreError> {
    let node = source.get::<Node>(&task.node_id)?;
    Ok(rollout::is_outdated(service, task, node.as_deref()))
}
