//! The tasks that must stop before another one may start.
//!
//! Two containers that write to the same files can corrupt them. A task therefore starts only after
//! the nodes have reported the end of all its *predecessors*. There are four kinds:
//!
//! - The other tasks of its slot. The new `db.1` waits while the old `db.1` writes its last pages.
//! - Tasks outside the slot that are stopping for good and write to the same data. After
//!   `docker stack rm` and an immediate deploy, the new database belongs to another service than the
//!   old one, but mounts the same volume.
//! - For a database, each task that has a [claim](claims) on its files, whatever its service.
//! - All old tasks of the service, if an update switches between a virtual IP and DNS round robin.
//!   An Engine keeps the old mode until the last task that has it is gone.
//!
//! There are two exceptions:
//!
//! - With start-first, the operator has asked for an overlap, so other tasks of the slot may run.
//!   That does not extend to a task that is already stopping and writes to the same files: it serves
//!   no requests, so the overlap would risk the data for nothing.
//! - A predecessor on a down node does not delay a task on another node, or no replica could ever
//!   fail over. Whether a task may leave its data behind is the scheduler's decision. A writer on a
//!   locked host does delay it, because that host is known to be running. So does a database on a share.
//!
//! The wait has no timeout, because a timeout could start a database beside one that still writes.
//! It needs none either: an agent kills a container after its grace period, and a node that stops
//! answering is marked down. Until then we even wait for the tasks that the node has not accepted,
//! since it may have started them without its reports reaching us.

use std::sync::Arc;

use super::{Slot, Step, Wake};
use crate::api::task::{self, ASSIGNED, ORPHANED, RUNNING};
use crate::api::types::{Node, Service, Task};
use crate::services::model::facts::{Order, Succession, Trigger};
use crate::services::model::rollout;
use crate::services::model::rollout::fallback;
use crate::services::model::tasks::eligibility::NodeRequirements;
use crate::services::model::tasks::lifecycle::{SlotKey, may_be_running, writes_on_locked_host};
use crate::services::model::volumes::claims;
use crate::services::model::volumes::class::writes_to_mount;
use crate::services::model::volumes::spec::write_to_same_volume;
use crate::services::model::wait::Cause;
use crate::storage::{By, Source, StoreError};

/// Maximum number of tasks of a service that are searched for predecessors. In a larger service
/// only the task's own slot is, so that deploying it again takes linear time.
const SEARCHED_TASKS_MAX: u64 = 64;

/// Builds the decision that `task` must wait for the `awaited` tasks. The reason shown to users is
/// an awaited task that is stopping. If none is stopping, `task` itself must make progress first.
pub(super) fn wait(
    source: &impl Source,
    task: &Task,
    awaited: &[Arc<Task>],
) -> Result<Step, StoreError> {
    let mut cause = None;
    if let Some(task) = awaited
        .iter()
        .find(|other| !task::is_runnable(other))
        .cloned()
    {
        let node = source.get::<Node>(&task.node_id)?;
        cause = node.map(|node| {
            if writes_on_locked_host(&task, &node) {
                return Cause::LockedHost(node);
            }
            Cause::Predecessor { task, node }
        });
    }

    // A database of another replica does not stop by itself.
    let is_other = |it: &&Arc<Task>| {
        let is_own = (&it.service_id, it.slot) == (&task.service_id, task.slot)
            && (task.slot != 0 || it.node_id == task.node_id);
        !is_own && task::is_runnable(it)
    };
    if let Some(rival) = claims::rivals(source, task)?.iter().find(is_other) {
        cause = Some(Cause::Rival(Arc::clone(rival)));
    }

    let mut watched: Vec<&Task> = awaited.iter().map(|other| &**other).collect();
    // The wait may also end when the task gets a node.
    if !task::is_placed(task) {
        watched.push(task);
    }
    Ok(Step::wait(task, cause, Wake::on(watched)))
}

/// Returns the predecessors that keep `task` from starting.
pub(super) fn awaited(
    source: &impl Source,
    slot: &Slot,
    task: &Task,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let service = &*slot.service;
    if let Some(other) = in_other_resolution_mode(source, service, task)? {
        return Ok(vec![other]);
    }

    // Wait for the other tasks of the slot, unless start-first allows an overlap.
    let mut awaited = Vec::new();
    for other in slot.tasks.iter().filter(|other| other.id != task.id) {
        let is_predecessor = other.job_iteration == task.job_iteration || share_data(other, task);
        if is_predecessor && may_run_beside(source, other, task)? {
            awaited.push(Arc::clone(other));
        }
    }
    if may_overlap(service, task) && awaited.iter().all(|other| is_overlap_useful(other, task)) {
        awaited.clear();
    }

    // Even with start-first, wait for the tasks of removed services or replicas that write to the
    // same data.
    for other in retired_writers(source, service, task)? {
        if may_run_beside(source, &other, task)? {
            awaited.push(other);
        }
    }
    awaited.extend(claims::rivals(source, task)?);
    Ok(awaited)
}

/// Returns true if a task may start beside the other tasks of its slot. The successor of a
/// running task must get a node first, because it may turn out to need the old task's host port.
pub(super) fn may_overlap(service: &Service, task: &Task) -> bool {
    let Some(succession) = Succession::of(task) else {
        return rollout::is_start_first(service);
    };
    succession.order == Order::StartFirst
        && task::is_placed(task)
        && (succession.trigger != Trigger::Update || rollout::is_start_first(service))
}

/// Returns false if a start-first task would share its files with a predecessor that no longer
/// serves. Another node is no protection, since the files may be on shared storage.
fn is_overlap_useful(predecessor: &Task, task: &Task) -> bool {
    !share_data(predecessor, task) || (!task.node_id.is_empty() && task::is_runnable(predecessor))
}

/// Returns true if `predecessor` could run at the same time as `task`, were `task` started now.
///
/// A container on a down node may still be running. That matters only if `task` has the same node,
/// or has none yet: the node could return and be given `task`.
fn may_run_beside(
    source: &impl Source,
    predecessor: &Task,
    task: &Task,
) -> Result<bool, StoreError> {
    // A successor also waits while its predecessor is being restarted with the last good spec.
    let is_named =
        || Succession::of(task).is_some_and(|link| link.predecessor_id == predecessor.id);
    if fallback::is_restarted_fallback(predecessor)
        || (task::is_runnable(predecessor) && is_named())
    {
        return Ok(true);
    }

    let is_orphaned = task::observed_state(predecessor) == ORPHANED;
    if task::has_stopped(predecessor) && !task::is_runnable(predecessor) && !is_orphaned {
        return Ok(false);
    }

    let node = source.get::<Node>(&predecessor.node_id)?;
    let may_share_node = task.node_id.is_empty() || task.node_id == predecessor.node_id;
    if task::is_runnable(predecessor) || !may_share_node {
        return Ok(may_be_running(predecessor, node.as_deref()));
    }
    Ok(match node {
        Some(_) => !is_orphaned,
        // The node was removed, but that may be undone before `task` is placed elsewhere or
        // replaced.
        None => writes_to_mount(predecessor),
    })
}

/// Returns the tasks of removed services that write to the same data as `task`, and so must stop
/// first. After a scale-down to one replica, that includes the tasks of the removed replicas.
fn retired_writers(
    source: &impl Source,
    service: &Service,
    task: &Task,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut writers = Vec::new();
    if !writes_to_mount(task) {
        return Ok(writers);
    }

    let own_id = if task::replicas(service) == 1 {
        Some(service.id.as_str())
    } else {
        None
    };
    let may_run = |observed: i32| (ASSIGNED..=RUNNING).contains(&observed) || observed == ORPHANED;
    for service_id in source.removed_service_ids().chain(own_id) {
        let counts = source.task_counts(service_id);
        if counts.sum(|_, observed| may_run(observed)) == 0 {
            continue;
        }

        // To bound the cost, search a large service only for the same replica.
        let service_id = service_id.to_owned();
        let mut others = if counts.total() <= SEARCHED_TASKS_MAX {
            source.find::<Task>(By::ServiceId(service_id))?
        } else {
            let slot = SlotKey {
                service_id,
                ..SlotKey::of(task, service)
            };
            slot.tasks(source)?
        };

        others.retain(|other| {
            let is_retired = other.service_id != service.id
                || (other.slot != task.slot && !task::is_runnable(other));
            is_retired && share_data(other, task)
        });
        writers.append(&mut others);
    }
    Ok(writers)
}

/// Returns true if two tasks write to the same local volume or host directory, or are the same
/// replica by name and have writable mounts.
fn share_data(a: &Task, b: &Task) -> bool {
    let is_same_replica = a.service_annotations().name == b.service_annotations().name
        && a.slot == b.slot
        && (a.slot != 0 || a.job_iteration.is_some() || a.node_id == b.node_id);
    if is_same_replica {
        return writes_to_mount(a) && writes_to_mount(b);
    }
    write_to_same_volume(a, b)
}

/// Returns a task of any slot that must stop first because the update changes the endpoint mode.
fn in_other_resolution_mode(
    source: &impl Source,
    service: &Service,
    task: &Task,
) -> Result<Option<Arc<Task>>, StoreError> {
    if !rollout::changes_resolution_mode(service) || !rollout::is_in_progress(service) {
        return Ok(None);
    }

    let requirements = NodeRequirements::of(service);
    for other in source.find::<Task>(By::ServiceId(service.id.clone()))? {
        if other.endpoint().spec().mode == task.endpoint().spec().mode {
            continue;
        }

        let node = source.get::<Node>(&other.node_id)?;
        let node = node.as_deref();
        // Wait even for an outdated task that the update has yet to stop, since a restart can come
        // first. Do not wait for a task on a paused node, which the update may skip.
        let will_stop = !task::is_runnable(&other)
            || (rollout::is_outdated(service, &other, node)
                && node.is_some_and(|node| requirements.can_create_on(node)));
        if will_stop && may_be_running(&other, node) {
            return Ok(Some(other));
        }
    }
    Ok(None)
}
