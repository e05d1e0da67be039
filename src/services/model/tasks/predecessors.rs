//! The tasks that must stop before another one may start.
//!
//! A task's *predecessors* are the other tasks of its slot, and any task that is being stopped for
//! good and writes to the same data, as when a service is removed and created again. A task waits
//! until each of them [has stopped](task::has_stopped), with two exceptions:
//!
//! - With the update order start-first, one other task of the slot may be running, unless it has
//!   been told to stop and writes to the same files.
//! - A predecessor on a down node does not delay a task that is assigned to another node. Whether a
//!   task may leave its data is the scheduler's decision.
//!
//! There is no timeout. An agent reports on every task that it is told to stop, even one that it
//! never received, and kills the container after its grace period. An unresponsive node is marked
//! down. Until then, even the tasks that it has not accepted count, since it may have started them.

use std::sync::Arc;

use super::eligibility::NodeRequirements;
use super::lifecycle::{SlotKey, may_be_running};
use crate::api::task::{self, ASSIGNED, ORPHANED, RUNNING};
use crate::api::types::{Node, Service, Task};
use crate::services::model::facts::{Order, Succession, Trigger};
use crate::services::model::rollout;
use crate::services::model::rollout::fallback;
use crate::services::model::volumes::spec::write_to_same_volume;
use crate::storage::{By, Source, StoreError};

/// Maximum number of tasks of a service that are searched for predecessors. In a larger service
/// only the task's own slot is, so that deploying it again takes linear time.
const SEARCHED_TASKS_MAX: u64 = 64;

/// Returns the predecessors that keep `task` from starting.
pub(crate) fn awaited(
    source: &impl Source,
    service: &Service,
    task: &Task,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let slot = SlotKey::of(task, service).tasks(source)?;
    awaited_given_slot(source, service, task, &slot)
}

/// Like [`awaited`], for a caller that has read the tasks of the `slot`.
pub(crate) fn awaited_given_slot(
    source: &impl Source,
    service: &Service,
    task: &Task,
    slot: &[Arc<Task>],
) -> Result<Vec<Arc<Task>>, StoreError> {
    if let Some(other) = in_other_resolution_mode(source, service, task)? {
        return Ok(vec![other]);
    }
    let mut awaited = Vec::new();
    for other in slot.iter().filter(|other| other.id != task.id) {
        let is_predecessor = other.job_iteration == task.job_iteration || share_data(other, task);
        if is_predecessor && may_run_beside(source, other, task)? {
            awaited.push(Arc::clone(other));
        }
    }
    if may_overlap(service, task)
        && matches!(awaited.as_slice(), [only] if is_overlap_useful(only, task))
    {
        awaited.clear();
    }
    for other in retired_writers(source, service, task)? {
        if may_run_beside(source, &other, task)? {
            awaited.push(other);
        }
    }
    Ok(awaited)
}

/// Returns true if a task may start beside one other task of its slot. For the successor of a
/// running task that is open until it has a node, since it may need that task's place.
pub(super) fn may_overlap(service: &Service, task: &Task) -> bool {
    let Some(succession) = Succession::of(task) else {
        return rollout::is_start_first(service);
    };
    succession.order == Order::StartFirst
        && task::is_placed(task)
        && (succession.trigger != Trigger::Update || rollout::is_start_first(service))
}

/// Returns false if a start-first task would share its files with a predecessor that no longer
/// serves. That is not known until the task has a node.
fn is_overlap_useful(predecessor: &Task, task: &Task) -> bool {
    if !share_data(predecessor, task) {
        return true;
    }
    !task.node_id.is_empty()
        && (task.node_id != predecessor.node_id || task::is_runnable(predecessor))
}

/// Returns true if `predecessor` may be running on a node that is up, or on the one that `task` has
/// or may yet get.
fn may_run_beside(
    source: &impl Source,
    predecessor: &Task,
    task: &Task,
) -> Result<bool, StoreError> {
    // A successor also waits while its predecessor is being restarted with the last good spec.
    let is_named = || Succession::of(task).is_some_and(|it| it.predecessor_id == predecessor.id);
    if fallback::is_stand_in(predecessor) || (task::is_runnable(predecessor) && is_named()) {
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
        // The node may be restored before `task` gets another one, or is replaced.
        None => task::writes_to_mount(predecessor),
    })
}

/// Returns the predecessors of `task` outside its slot: tasks of removed services, and the replicas
/// that its own service has given up by scaling down to one.
fn retired_writers(
    source: &impl Source,
    service: &Service,
    task: &Task,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut writers = Vec::new();
    if !task::writes_to_mount(task) {
        return Ok(writers);
    }
    let own_id = (task::replicas(service) == 1).then_some(service.id.as_str());
    let may_run = |observed: i32| (ASSIGNED..=RUNNING).contains(&observed) || observed == ORPHANED;
    for service_id in source.removed_service_ids().chain(own_id) {
        let counts = source.task_counts(service_id);
        if counts.sum(|_, observed| may_run(observed)) == 0 {
            continue;
        }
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

/// Returns true if two tasks write to the same local volume, or are the same replica by name and
/// have writable mounts. A common bind mount alone does not count: it is often a socket.
fn share_data(a: &Task, b: &Task) -> bool {
    let is_same_replica = a.service_annotations().name == b.service_annotations().name
        && a.slot == b.slot
        && (a.slot != 0 || a.job_iteration.is_some() || a.node_id == b.node_id);
    if is_same_replica {
        return task::writes_to_mount(a) && task::writes_to_mount(b);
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
        // A restart can precede the update's first step. The update may skip a paused node.
        let will_stop = !task::is_runnable(&other)
            || (rollout::is_outdated(service, &other, node)
                && node.is_some_and(|node| requirements.can_create_on(node)));
        if will_stop && may_be_running(&other, node) {
            return Ok(Some(other));
        }
    }
    Ok(None)
}
