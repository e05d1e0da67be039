//! The replacement of a running task, for an update, a rollback, a drain or a rebalance.
//!
//! The successor is prepared while its predecessor serves. With stop-first, the scheduler may give it
//! the predecessor's place, since the two never run together. Some things cannot be shared in this
//! way, such as the last address of a subnet. Only then does the predecessor stop early.

use std::sync::Arc;

use prost_types::Timestamp;

use super::{Change, Changes, Disruption, Input, Slot, Step, Wake, predecessors};
use crate::api::network::is_ingress_port;
use crate::api::stack;
use crate::api::task::{self, READY, RUNNING};
use crate::api::types::{Node, PortConfig, Service, Task};
use crate::services::model::facts::{
    Order, StopReason, Succession, TaskFacts, Trigger, record_run, was_evicted,
};
use crate::services::model::filters::Requirements;
use crate::services::model::progress::is_unplaceable;
use crate::services::model::rollout;
use crate::services::model::rollout::fallback::{is_fallback, is_restarted_fallback};
use crate::services::model::rollout::outdated::differs;
use crate::services::model::rollout::policy::stops_before_pull;
use crate::services::model::rollout::target::{self, NewTaskReason};
use crate::services::model::tasks::draining;
use crate::services::model::tasks::lifecycle::TaskFactory;
use crate::services::model::volumes::class::{DataUse, Writers, writes_to_mount};
use crate::services::model::wait::Cause;
use crate::storage::{By, Source, StoreError};

/// Maximum number of running tasks for which a drain checks that it is not stopping a service's
/// last replica. The check reads all tasks of the service for every stop.
const SEARCHED_TASKS_MAX: u64 = 256;

/// Returns true if an old task is kept until its successor can take over, rather than stopped at
/// once.
pub(super) fn is_kept(task: &Task) -> bool {
    task::is_serving(task) || is_restarted_fallback(task)
}

/// Creates the successor of `old`, if its slot should get one.
pub(super) fn begin(
    source: &impl Source,
    service: &Service,
    old: &Task,
    trigger: Trigger,
    factory: &TaskFactory,
) -> Changes {
    let Some(mut new) = successor(source, service, old, factory)? else {
        return Ok(Vec::new());
    };

    plan(source, service, old, &new, trigger)?.record(&mut new);
    if trigger == Trigger::Update && stack::has_dependencies(service.spec()) {
        TaskFacts::edit(&mut new, |facts| facts.is_deferred = true);
    }
    if !is_outdated(source, service, old)? {
        inherit_run(&mut new, old, service, factory.now);
    }

    Ok(create(service, old, new))
}

/// Returns the writes that create `new` as the replacement of `old`. They also mark the service as
/// updating, if `new` is the first use of its spec.
pub(super) fn create(service: &Service, old: &Task, new: Task) -> Vec<Change> {
    let mut changes = Vec::new();
    if rollout::begins_by_replacing(service, old) {
        changes.push(Change::BeginUpdate);
    }
    changes.push(Change::Create(new.into()));
    changes
}

/// Builds the task that is to take over from `old`, if its slot should get one.
pub(super) fn successor(
    source: &impl Source,
    service: &Service,
    old: &Task,
    factory: &TaskFactory,
) -> Result<Option<Task>, StoreError> {
    let target = target::of(source, service, NewTaskReason::Successor(old))?;
    Ok(target.successor(service, old, factory))
}

/// Begins to move a serving task to another node, unless the task already has a successor, is
/// outdated, or its service is being updated.
pub(super) fn rebalance(
    source: &impl Source,
    slot: &Slot,
    old: &Task,
    factory: &TaskFactory,
) -> Changes {
    if !task::is_serving(old)
        || slot.runnable().count() > 1
        || rollout::has_unfinished_update(&slot.service)
        || is_outdated(source, &slot.service, old)?
    {
        return Ok(Vec::new());
    }
    begin(source, &slot.service, old, Trigger::Rebalance, factory)
}

/// Decides the trigger and the order with which `new` replaces `old`. If `old` is on a draining
/// node, the replacement counts as part of the drain, whatever caused it.
pub(super) fn plan(
    source: &impl Source,
    service: &Service,
    old: &Task,
    new: &Task,
    trigger: Trigger,
) -> Result<Succession<'static>, StoreError> {
    let drain = draining::in_progress(source, &old.node_id)?;
    let trigger = if drain.is_some() {
        Trigger::Drain
    } else {
        trigger
    };

    let (old_data, data) = (DataUse::of_task(old), DataUse::of(service.spec()));
    let is_exclusive =
        old_data.has_exclusive_volume(&DataUse::of_task(new), task::replicas(service) == 1);
    // On two nodes, two tasks that write to files would each miss what the other writes.
    let writes = writes_to_mount(old) || writes_to_mount(new);
    // An image that replaces a server's may be a server too, although we do not know it.
    let is_server =
        data.writers() == Writers::OneServer || (old_data.is_database() && !data.is_unguarded());
    let starts_first = !is_server
        && match trigger {
            Trigger::Update => rollout::is_start_first(service),
            Trigger::Drain if drain.as_ref().is_some_and(|drain| drain.start_first) => {
                !is_exclusive && data.writers() == Writers::Many
            }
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

/// Carries the uptime of `old` over to `new`, which has the same spec, during an update. A slot
/// that has outlasted the monitor period then cannot fail the update.
pub(super) fn inherit_run(new: &mut Task, old: &Task, service: &Service, now: Timestamp) {
    if rollout::is_in_progress(service) {
        record_run(new, TaskFacts::longest_run(old));
        if task::observed_state(old) == RUNNING {
            record_run(new, task::time_in_state(old, now));
        }
    }
}

/// A pair of an old task, which has not been told to stop, and the new task that is to replace it.
pub(crate) struct Replacement<'a> {
    slot: &'a Slot,
    pub old: &'a Arc<Task>,
    new: &'a Arc<Task>,
    /// The link from `new` to `old`. It is missing if a leader of Docker or version 0.3 created
    /// `new`, or if the linked task has since been restarted as `old`.
    succession: Option<Succession<'a>>,
    trigger: Trigger,
    /// The reason for stopping `old`, or `None` if the replacement is no longer needed.
    pub(super) reason: Option<StopReason>,
}

impl<'a> Replacement<'a> {
    /// Pairs the live task `new` with the old task that it is to replace, if there is one.
    pub(crate) fn of(
        source: &impl Source,
        slot: &'a Slot,
        new: &'a Arc<Task>,
    ) -> Result<Option<Self>, StoreError> {
        let service = &*slot.service;
        if task::is_job(service) {
            return Ok(None);
        }
        let Some(old) = predecessor(source, slot, new)? else {
            return Ok(None);
        };
        let succession = Succession::of(new).filter(|link| link.predecessor_id == old.id);
        let trigger = succession
            .as_ref()
            .map_or(Trigger::Update, |link| link.trigger);

        // Derive the reason from the current state, not from the trigger. The update may have been
        // rolled back, or the node activated, since the successor was created.
        let node = source.get::<Node>(&old.node_id)?;
        let reason = if !is_fallback(new) && is_outdated(source, service, new)? {
            None
        } else if node.as_deref().is_some_and(task::is_drained) {
            Some(StopReason::NodeDrained(old.node_id.clone()))
        } else if !is_fallback(new) && is_outdated(source, service, old)? {
            Some(stop_reason(source, service, old)?)
        } else if trigger == Trigger::Rebalance && !is_unplaceable(new) {
            Some(StopReason::Rebalance)
        } else {
            None
        };

        Ok(Some(Replacement {
            slot,
            old,
            new,
            succession,
            trigger,
            reason,
        }))
    }

    /// Returns true if this is an update, and the old task can keep serving for as long as it takes
    /// because its node is not drained.
    pub(super) fn old_can_serve(&self) -> bool {
        self.trigger == Trigger::Update && !self.is_off_drained_node()
    }

    pub(super) fn is_off_drained_node(&self) -> bool {
        matches!(self.reason, Some(StopReason::NodeDrained(_)))
    }

    fn stops_first(&self) -> bool {
        self.succession
            .as_ref()
            .is_some_and(|link| link.order != Order::StartFirst)
    }

    /// Returns true if a stop-first update takes a writable mount away from the old task.
    pub(super) fn gives_up_data(&self) -> bool {
        self.stops_first() && DataUse::of_task(self.old).gives_up_data(&DataUse::of_task(self.new))
    }

    pub(super) fn may_overlap(&self) -> bool {
        predecessors::may_overlap(&self.slot.service, self.new)
    }

    /// Returns true if the successor has no node yet and must be recreated. The scheduler can give
    /// a successor the old task's resources only if it links to that task, and has not been told to
    /// start.
    pub(super) fn must_begin_again(&self) -> bool {
        self.reason.is_some()
            && !task::is_placed(self.new)
            && (self.new.desired_state > READY || self.succession.is_none())
    }

    pub(super) fn begin_again(&self, source: &impl Source, factory: &TaskFactory) -> Changes {
        let service = &*self.slot.service;
        let mut changes = self.withdraw(source)?;
        changes.extend(begin(source, service, self.old, self.trigger, factory)?);
        Ok(changes)
    }

    /// Cancels the replacement by stopping the successor. A successor that never had a node is
    /// removed instead, since it is not worth keeping in the task history.
    pub(super) fn withdraw(&self, source: &impl Source) -> Changes {
        let service = &*self.slot.service;
        if task::is_placed(self.new) {
            return Ok(vec![stop(source, service, self.new)?]);
        }
        let reason = stop_reason(source, service, self.new)?;
        Ok(vec![Change::Remove(Arc::clone(self.new), reason)])
    }

    /// Stops the old task, unless the replacement is no longer needed.
    pub(super) fn stop_old(&self) -> Vec<Change> {
        let Some(reason) = self.reason.clone() else {
            return Vec::new();
        };
        let old = Arc::clone(self.old);
        vec![Change::Stop(old, reason, Disruption::Voluntary)]
    }

    /// Stops the old task on a drained node although its successor cannot start. A start-first drain
    /// keeps the task and fails instead, because the operator has asked for no outage.
    pub(super) fn give_up(&self, source: &impl Source) -> Changes {
        if draining::must_move(source, &self.old.node_id)? {
            return Ok(Vec::new());
        }
        Ok(self.stop_old())
    }

    /// Stops the old task once nothing else would keep the prepared successor from starting.
    pub(super) fn stop_first(&self, source: &impl Source) -> Result<Step, StoreError> {
        let mut awaited = predecessors::awaited(source, self.slot, self.new)?;
        awaited.retain(|other| !task::is_runnable(other) || !self.slot.tasks.contains(other));
        let skips_preparation = self.old_can_serve() && stops_before_pull(&self.slot.service);
        let is_due = skips_preparation || has_reached(source, self.new, READY)?;
        if !awaited.is_empty() || !is_due {
            awaited.extend([self.old, self.new].map(Arc::clone));
            return predecessors::wait(source, self.new, &awaited);
        }

        let replicas = self.awaited_replicas(source)?;
        if let Some(cause) = replicas.last().cloned().map(Cause::OtherReplica) {
            let tasks = replicas
                .iter()
                .chain([self.old, self.new])
                .map(|task| &**task);
            return Ok(Step::wait(self.new, Some(cause), Wake::on(tasks)));
        }

        Ok(Step::Change(self.stop_old()))
    }

    /// Returns the other replicas that are about to run, if the old task is the only serving one.
    /// A drain moves all replicas at once, and would otherwise take the whole service down.
    fn awaited_replicas(&self, source: &impl Source) -> Result<Vec<Arc<Task>>, StoreError> {
        let counts = source.task_counts(&self.new.service_id);
        let running = counts.sum(|desired, observed| desired == RUNNING && observed == RUNNING);
        if self.trigger != Trigger::Drain || running > SEARCHED_TASKS_MAX {
            return Ok(Vec::new());
        }

        let mut others = source.find::<Task>(By::ServiceId(self.new.service_id.clone()))?;
        others.retain(|other| {
            other.slot != self.old.slot && task::is_runnable(other) && !is_unplaceable(other)
        });
        if others.iter().any(|other| task::is_serving(other)) {
            others.clear();
        }
        Ok(others)
    }

    /// Stops the old task once the successor, which has been told to start, has settled.
    pub(super) fn start_first(
        &self,
        source: &impl Source,
        input: &Input,
    ) -> Result<Step, StoreError> {
        if !has_reached(source, self.new, RUNNING)? {
            let wake = Wake::on([&**self.old, &**self.new]);
            return Ok(Step::wait(self.new, None, wake));
        }
        if input.settled_id != Some(&self.new.id) {
            return Ok(Step::wait(self.new, None, Wake::Settled));
        }
        Ok(Step::Change(self.stop_old()))
    }

    /// Returns true if the successor has a new spec, but the replica could still be restarted
    /// elsewhere with the old task's spec.
    pub(super) fn may_fall_back(&self, source: &impl Source) -> Result<bool, StoreError> {
        let service = &*self.slot.service;
        let old = self.old;
        Ok(!is_fallback(self.new)
            && is_outdated(source, service, old)?
            && target::of(source, service, NewTaskReason::Restart(old, &[]))?.keeps_spec_of(old))
    }

    /// Stops the old task early, because a successor cannot be prepared while it runs.
    pub(super) fn make_room(&self, source: &impl Source) -> Changes {
        if self.reason.is_none() {
            return self.withdraw(source);
        }

        if self.is_off_drained_node() && !task::is_placed(self.new) {
            // Perhaps only the new spec is unschedulable. The old task then stays until the drain
            // restarts it with its own spec.
            if self.may_fall_back(source)? {
                return Ok(Vec::new());
            }
            // A replica with a cluster volume can be scheduled once the old task has stopped.
            // Without such a volume, stopping does not help, so the move has failed.
            if self.old.volumes.is_empty() {
                return self.give_up(source);
            }
        }

        let mut changes = self.stop_old();
        if matches!(self.reason, Some(StopReason::Update | StopReason::Rollback)) {
            changes.push(Change::NoteEarlyStop);
        }
        Ok(changes)
    }

    /// Stops the old task if it publishes a port that has passed to another service. That service
    /// must not wait for this update, which may fail or may itself be waiting for that service.
    /// With start-first the old task stays, as in Docker, unless the update awaits a dependency.
    pub(super) fn free_ports(
        &self,
        source: &impl Source,
        claims: &[(String, PortConfig)],
    ) -> Changes {
        if !is_fallback(self.new)
            && (self.stops_first() || TaskFacts::is_deferred(self.new))
            && blocks_claim(source, self.old, claims)?
        {
            return self.make_room(source);
        }
        Ok(Vec::new())
    }

    /// Stops the old task early if it holds an address in each of the exhausted networks that the
    /// successor needs. A start-first update waits instead, since the previous slot may be about to
    /// free an address.
    pub(super) fn free_address(&self, source: &impl Source, network_ids: &[String]) -> Changes {
        let old = self.old;
        let has_address = |id: &String| {
            old.networks
                .iter()
                .any(|attachment| attachment.network().id == *id)
        };
        if network_ids.iter().all(has_address)
            && (self.trigger == Trigger::Drain
                || (self.stops_first() && fits_any_node(source, self.new, old)?))
        {
            return self.make_room(source);
        }
        Ok(Vec::new())
    }
}

/// Adjusts a replacement once the successor has a node. If the two tasks cannot coexist there, the
/// old task stops early or the order changes to stop-first.
pub(super) fn after_assignment(
    source: &impl Source,
    slot: &Slot,
    new: &Arc<Task>,
    is_in_place: bool,
) -> Changes {
    let Some(mut link) = Succession::of(new) else {
        return Ok(Vec::new());
    };

    // The two tasks share a volume that only one node may have, and are on different nodes.
    if link.order == Order::Exclusive
        && let Some(replacement) = Replacement::of(source, slot, new)?
        && replacement.succession.is_some()
        && task::is_placed(replacement.old)
        && replacement.old.node_id != new.node_id
    {
        return replacement.make_room(source);
    }

    // The successor was given what its predecessor still holds, such as a host port.
    if link.order == Order::StartFirst && is_in_place {
        link.order = Order::StopFirst;
        let change = Change::Link(Arc::clone(new), link.into_owned().into());
        return Ok(vec![change, Change::NoteEarlyStop]);
    }
    Ok(Vec::new())
}

/// Returns the task that `new` is to replace: the task to which it links, or else an older task of
/// the slot that is outdated.
fn predecessor<'a>(
    source: &impl Source,
    slot: &'a Slot,
    new: &Task,
) -> Result<Option<&'a Arc<Task>>, StoreError> {
    let mut unnamed = None;
    for old in slot
        .runnable()
        .filter(|old| old.id != new.id && is_kept(old))
    {
        if Succession::of(new).is_some_and(|link| link.predecessor_id == old.id) {
            return Ok(Some(old));
        }

        let is_older =
            is_restarted_fallback(old) || task::creation_key(old) < task::creation_key(new);
        let node = source.get::<Node>(&old.node_id)?;
        if is_older && differs(&slot.service, old, node.as_deref()) {
            unnamed.get_or_insert(old);
        }
    }
    Ok(unnamed)
}

/// Returns true if a successor is in `state` and may stay on its node. The node must be ready:
/// without a session, as after a leader change, the task's status may be stale.
pub(super) fn has_reached(
    source: &impl Source,
    new: &Task,
    state: i32,
) -> Result<bool, StoreError> {
    let is_open = |node: Arc<Node>| task::is_ready(&node) && !task::is_drained(&node);
    Ok(task::observed_state(new) == state
        && !was_evicted(new)
        && source.get::<Node>(&new.node_id)?.is_some_and(is_open))
}

/// Returns true if `old` publishes a claimed port. Two host-mode ports conflict only if the claiming
/// service could run on the node of `old`.
fn blocks_claim(
    source: &impl Source,
    old: &Task,
    claims: &[(String, PortConfig)],
) -> Result<bool, StoreError> {
    let key = |port: &PortConfig| (port.protocol, port.published_port);
    for own in &old.endpoint().ports {
        for (service_id, claimed) in claims.iter().filter(|(_, port)| key(port) == key(own)) {
            if is_ingress_port(own) || is_ingress_port(claimed) {
                return Ok(true);
            }
            if let Some(claimant) = source.get::<Service>(service_id)?
                && let Some(node) = source.get::<Node>(&old.node_id)?
                && Requirements::of_spec(claimant.spec().task()).may_fit_on(&node)
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns false if no node could take `new`, so that stopping `old` would leave the slot empty.
fn fits_any_node(source: &impl Source, new: &Task, old: &Task) -> Result<bool, StoreError> {
    let requirements = Requirements::of(new);
    let fits = |node: &Arc<Node>| requirements.may_fit_on(node);
    Ok(source.get::<Node>(&old.node_id)?.iter().any(fits)
        || (new.node_id.is_empty() && source.find::<Node>(By::All)?.iter().any(fits)))
}

/// Stops a task that is being replaced, or is surplus in its slot.
pub(super) fn stop(
    source: &impl Source,
    service: &Service,
    task: &Arc<Task>,
) -> Result<Change, StoreError> {
    let reason = stop_reason(source, service, task)?;
    let disruption = if reason == StopReason::Surplus {
        Disruption::Surplus
    } else {
        Disruption::Voluntary
    };
    Ok(Change::Stop(Arc::clone(task), reason, disruption))
}

/// Returns the stop reason of a task that is being replaced, or is surplus in its slot.
fn stop_reason(
    source: &impl Source,
    service: &Service,
    task: &Task,
) -> Result<StopReason, StoreError> {
    Ok(if !is_outdated(source, service, task)? {
        StopReason::Surplus
    } else if rollout::is_rolling_back(service) {
        StopReason::Rollback
    } else {
        StopReason::Update
    })
}

/// Returns true if an update must replace the task. Reads its node only if the answer depends on
/// it.
pub(crate) fn is_outdated(
    source: &impl Source,
    service: &Service,
    task: &Task,
) -> Result<bool, StoreError> {
    Ok(rollout::is_outdated(service, task, None)
        && rollout::is_outdated(service, task, source.get::<Node>(&task.node_id)?.as_deref()))
}
