//! The choice of the revision that a slot should run.
//!
//! The [`Goal`] decides for a service as a whole, and [`of`] for one slot. All code that creates or
//! replaces tasks uses these two, so any new reason to withhold a revision belongs here.
//!
//! After a deploy with a mistyped image, the old tasks run on. If they were restarted with the new
//! spec, the next crash or reboot would take the service down after all. So they are restarted with
//! their own spec, until a later revision has had a ready task or its release command has
//! succeeded. From then on the new revision may have changed the data in a way that the old one
//! cannot read. With a disruption budget, only the tasks of the same slot count.
//!
//! The secrets, configs and registry credentials of the last good spec still exist, since they are
//! kept for a rollback. Its ingress ports are kept only while the new spec waits for its release
//! command, and may later belong to another service.
//!
//! An old spec is not restarted if its secret was [removed](super::revoked), or if it writes to a
//! volume that the update has dropped, where another service may be writing by now. The slot then
//! gets the newest revision that is not waiting for a release command.

use std::sync::Arc;

use super::health::has_tried_later_spec;
use super::outdated::{differs, differs_on_any_node, task_of_previous_spec};
use super::policy::{blocks_replacement, budget_limit, has_unfinished_update};
use super::revoked::{removed_network, revoked_secret};
use super::{records, status, stored};
use crate::api::admin::stored_rollout::RevisionState;
use crate::api::network::{attachments, is_ingress_port};
use crate::api::types::{EndpointSpec, Node, Service, Task};
use crate::api::{release, task};
use crate::services::model::facts::{Origin, Succession, TaskFacts, was_evicted};
use crate::services::model::tasks::draining;
use crate::services::model::tasks::eligibility::is_eligible;
use crate::services::model::tasks::lifecycle::{SlotKey, TaskFactory};
use crate::services::model::volumes::class::DataUse;
use crate::services::model::workload::{Goal, Workload};
use crate::storage::{Source, StoreError, StoreObject as _};

/// Returns true if an update must replace the task. `node` is the task's node, if known.
pub(crate) fn is_outdated(service: &Service, task: &Task, node: Option<&Node>) -> bool {
    differs(service, task, node) && Workload::of(service).goal != Goal::Held
}

/// The reason why a slot needs a new task. The slices contain all tasks of the slot.
#[derive(Clone, Copy)]
pub(crate) enum NewTaskReason<'a> {
    /// The slot is new, or its tasks have all been stopped, as those of a global service are when
    /// their node is down.
    Vacancy(&'a [Arc<Task>]),
    /// This task has ended, or must leave its node at once.
    Restart(&'a Task, &'a [Arc<Task>]),
    /// This task is to be replaced, for an update or a move to another node.
    Successor(&'a Task),
}

/// The spec of a slot's next task.
pub(crate) enum Target {
    Current,
    /// An earlier revision, as a copy of the service with that task template and endpoint.
    Earlier(Box<Service>),
    /// The slot gets no task.
    Nothing,
}

impl Target {
    /// Builds the task that follows `old` in its slot, with the desired state READY.
    pub(crate) fn successor(
        &self,
        service: &Service,
        old: &Task,
        factory: &TaskFactory,
    ) -> Option<Task> {
        match self {
            Target::Current => Some(factory.successor(service, old)),
            Target::Earlier(earlier) => {
                let mut task = factory.successor(earlier, old);
                TaskFacts::edit(&mut task, |facts| facts.origin = Origin::EarlierSpec);
                Some(task)
            }
            Target::Nothing => None,
        }
    }

    /// Returns true if the target is an earlier spec, and `task` has it.
    pub(crate) fn keeps_spec_of(&self, task: &Task) -> bool {
        matches!(self, Target::Earlier(earlier) if has_template(earlier, task))
    }
}

/// Returns the spec of a slot's next task.
pub(crate) fn of(
    source: &impl Source,
    service: &Service,
    reason: NewTaskReason<'_>,
) -> Result<Target, StoreError> {
    let goal = Workload::of(service).goal;
    if !goal.has_tasks() {
        return Ok(Target::Nothing);
    }

    let old = match reason {
        // The successor of a job's task would do its work a second time.
        NewTaskReason::Successor(_) if task::is_job(service) => return Ok(Target::Nothing),
        NewTaskReason::Vacancy(slot) => task::last_in_slot(slot).map(|last| &**last),
        NewTaskReason::Restart(old, _) | NewTaskReason::Successor(old) => Some(old),
    };

    // Keep the replica on an earlier revision if the new one is untried or awaits its release
    // command, provided that the earlier revision can still run.
    if let Some(old) = old
        && let Some(earlier) = last_good_for(source, service, old, reason)?
            .or_else(|| kept_while_held(service, old, reason))
        && let Some(earlier) = unless_revoked(source, service, earlier)?
        && can_follow(source, &earlier, old)?
        && removed_network(source, attachments(earlier.spec()))?.is_none()
        && !records::is_barred(source, &service.id, earlier.spec_version)?
    {
        return Ok(Target::Earlier(Box::new(earlier)));
    }

    Ok(match goal {
        Goal::Run => Target::Current,
        Goal::Held | Goal::Idle | Goal::Stopped => Target::Nothing,
    })
}

/// Returns the `earlier` revision, unless it needs a removed secret. In that case, returns the
/// service's previous spec if that is newer than `earlier` and can run.
fn unless_revoked(
    source: &impl Source,
    service: &Service,
    earlier: Service,
) -> Result<Option<Service>, StoreError> {
    if revoked_secret(source, earlier.spec().task(), service.spec())?.is_none() {
        return Ok(Some(earlier));
    }

    let previous = with_previous_spec(service);
    let version = |revision: &Service| revision.spec_version.unwrap_or_default().index;
    let is_usable = version(&previous) > version(&earlier)
        && records::previous_hold(source, service)?.is_none()
        && revoked_secret(source, previous.spec().task(), service.spec())?.is_none();
    Ok(is_usable.then_some(previous))
}

/// Returns the service with the spec of `old`, if the slot should keep that spec while the service
/// waits for its release command.
fn kept_while_held(service: &Service, old: &Task, reason: NewTaskReason<'_>) -> Option<Service> {
    let hold = Workload::of(service).hold?;

    // If the new revision was deployed while the service was stopped, its migration may rely on the
    // old revision not running.
    if TaskFacts::is_suspended(old) && old.version() <= hold {
        return None;
    }

    // A node that was down for several revisions must not bring back code for a former schema.
    let previous = with_previous_spec(service);
    let is_obsolete = matches!(reason, NewTaskReason::Vacancy(_))
        && old.spec_version.unwrap_or_default().index
            < previous.spec_version.unwrap_or_default().index
        && !has_template(&previous, old);
    (!is_obsolete).then(|| with_spec_of(service, old))
}

/// Returns the service with the last good spec, if the replacement of `old` should get that spec.
fn last_good_for(
    source: &impl Source,
    service: &Service,
    old: &Task,
    reason: NewTaskReason<'_>,
) -> Result<Option<Service>, StoreError> {
    let (last_good, was_replaced) = match reason {
        // The task with the last good spec may have been deleted. If `old` was created to replace a
        // running task, that shows that the slot had such a task.
        NewTaskReason::Vacancy(slot) => (
            last_good(source, service, old, slot)?,
            Succession::of(old).is_some() || Workload::of(service).hold.is_some(),
        ),
        // Once the update has ended, the new constraints would evict a task of the old spec again.
        NewTaskReason::Restart(..) if was_evicted(old) && !has_unfinished_update(service) => {
            return Ok(None);
        }
        NewTaskReason::Restart(_, slot) => (
            last_good(source, service, old, slot)?,
            abandons_new_spec(service, old, slot),
        ),
        // While an update is paused, a drain does not wait for a spec that no node could prepare.
        NewTaskReason::Successor(_)
            if blocks_replacement(service) && draining::spares(source, old)? =>
        {
            let slot = SlotKey::of(old, service).tasks(source)?;
            (last_good(source, service, old, &slot)?, false)
        }
        NewTaskReason::Successor(_) => return Ok(None),
    };
    if was_replaced || last_good.is_none() {
        return Ok(last_good);
    }

    // If only the constraints have changed and the node of `old` meets them, use the new spec. The
    // old constraints could only hinder the restart.
    let node = source.get::<Node>(&old.node_id)?;
    let is_behind = Workload::of(service).hold.is_some() || differs(service, old, node.as_deref());
    if !is_behind {
        return Ok(None);
    }
    Ok(last_good.filter(|revision| has_template(revision, old)))
}

/// Returns true if the slot should return to the last good spec, because the update is paused and a
/// node has rejected the new task `ended` after the old task had to stop early. That happens in a
/// move to another node with a volume. Each further attempt would stop the old task again.
fn abandons_new_spec(service: &Service, ended: &Task, slot: &[Arc<Task>]) -> bool {
    let previous_version = service.previous_spec_version.unwrap_or_default().index;
    let is_later = |task: &Task| task.spec_version.unwrap_or_default().index > previous_version;
    task::observed_state(ended) == task::REJECTED
        && blocks_replacement(service)
        && slot.iter().all(|task| !task::is_runnable(task))
        && slot
            .iter()
            .any(|task| is_later(task) && Succession::of(task).is_some())
}

/// Returns the service with the last good spec, if no later spec has been tried.
fn last_good(
    source: &impl Source,
    service: &Service,
    old: &Task,
    slot: &[Arc<Task>],
) -> Result<Option<Service>, StoreError> {
    let Some(previous) = &service.previous_spec else {
        return Ok(None);
    };

    // The old spec cannot run with another endpoint mode than the service has now.
    if previous.endpoint().mode != published_endpoint(service).mode {
        return Ok(None);
    }

    // Another service may already be writing to a volume that the update has dropped.
    if Workload::of(service).hold.is_none()
        && DataUse::of(previous).gives_up_data(&DataUse::of(service.spec()))
    {
        return Ok(None);
    }

    // The stored state lags a moment behind the tasks, so check the slot's own tasks first.
    if slot.iter().any(|task| has_tried_later_spec(service, task)) {
        return Ok(None);
    }

    // Under a disruption budget, a spec that only other replicas have tried can still count as
    // untried for a replica that the update has not reached.
    let state = stored::revision_state(source, service)?;
    let is_untried_in_slot = state == RevisionState::Untried
        || (state == RevisionState::Tried && awaits_turn(service, old));
    if !is_untried_in_slot {
        return Ok(None);
    }

    // A spec whose release command never succeeded must not run.
    if records::previous_hold(source, service)?.is_some() {
        return Ok(None);
    }
    Ok(Some(with_previous_spec(service)))
}

/// Returns true if `old` belongs to a service with a disruption budget, and the update has not
/// reached it. If a bad revision has broken one etcd member, a reboot must not spread that revision
/// to a second member. After a stop or a release command, however, the data of all members may have
/// been converted.
fn awaits_turn(service: &Service, old: &Task) -> bool {
    budget_limit(service).is_some()
        && release::command(service.spec()).is_none()
        && !TaskFacts::is_suspended(old)
        && has_template(&with_previous_spec(service), old)
}

fn with_previous_spec(service: &Service) -> Service {
    Service {
        spec_version: service.previous_spec_version,
        ..with_spec_of(service, &task_of_previous_spec(service))
    }
}

/// Returns a copy of the service with the template and ports of `task`, except for ingress ports
/// that the service no longer publishes.
fn with_spec_of(service: &Service, task: &Task) -> Service {
    let mut earlier = service.clone();
    status::clear_hold(&mut earlier);
    earlier.spec_version = task.spec_version;

    let spec = earlier.spec.get_or_insert_default();
    spec.task.clone_from(&task.spec);
    spec.endpoint.clone_from(&task.endpoint().spec);
    if let Some(endpoint) = &mut spec.endpoint {
        let published = &published_endpoint(service).ports;
        endpoint
            .ports
            .retain(|port| !is_ingress_port(port) || published.contains(port));
    }
    earlier
}

/// Returns the endpoint that is in effect. A service keeps its old endpoint while it waits for its
/// release command.
fn published_endpoint(service: &Service) -> &EndpointSpec {
    match &service.endpoint {
        Some(allocated) if Workload::of(service).hold.is_some() => allocated.spec(),
        _ => service.spec().endpoint(),
    }
}

/// Returns false if `old` is a global task on a node that the `service` does not allow. Its
/// successor could not move, so it would wait forever.
pub(crate) fn can_follow(
    source: &impl Source,
    service: &Service,
    old: &Task,
) -> Result<bool, StoreError> {
    if !task::is_global(service) {
        return Ok(true);
    }
    let node = source.get::<Node>(&old.node_id)?;
    Ok(node.is_some_and(|node| is_eligible(service, &node)))
}

/// Returns true if the task has the template of `earlier`, and was not made from a later spec.
fn has_template(earlier: &Service, task: &Task) -> bool {
    let version = earlier.spec_version.unwrap_or_default();
    let template = Task {
        spec: task.spec.clone(),
        ..Task::default()
    };
    task.spec_version.unwrap_or_default().index <= version.index
        && !differs_on_any_node(earlier, &template)
}
