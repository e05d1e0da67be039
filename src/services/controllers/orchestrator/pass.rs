//! One pass of an orchestrator: a round of transactions that processes its queued work.
//!
//! A pass removes the tasks of deleted services, retries the blocked tasks that are due, advances
//! updates, handles changed nodes and restarts tasks. It reconciles whole services last, so that
//! the replacements are counted as replicas. Each step is its own transaction within a batch, and
//! rereads the slot and the service.

use std::sync::Arc;

use prost_types::Timestamp;

use super::mode::{Pass, ServiceMode};
use super::wakeups::{AT_ONCE, DueTask};
use super::{status_check, updater};
use crate::api::task;
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::{
    read, read_tasks, skip_object_error, update_in_batches, update_items,
};
use crate::services::model::facts::TaskFacts;
use crate::services::model::rollout::dependencies::Readiness;
use crate::services::model::slot::{self, Input, Request, Slot, Step, StopCause, stop_task};
use crate::services::model::tasks::lifecycle::{self, SlotKey, TaskFactory};
use crate::services::model::wait::Cause;
use crate::services::model::workload::iteration;
use crate::storage::{Batch, By, ReadTx, Store, StoreError, Tx};

/// Maximum number of tasks created per service and pass, so that a large service does not delay the
/// restarts of others. It is low in unit tests, so that they cover scale-ups of several passes.
pub(crate) const CREATIONS_MAX: u64 = if cfg!(test) { 16 } else { 10_000 };

/// Number of applied log entries after which a pass leaves its remaining services to the next pass.
/// Passes must be short, because a task that fails during one is restarted only by the next, and
/// because the updater buffers all task events until the pass ends.
const PASS_ENTRIES_MAX: u64 = 200;

pub(crate) async fn run<M: ServiceMode>(
    store: Store,
    mut pass: Pass<M>,
) -> Result<Pass<M>, StoreError> {
    remove_ownerless_tasks(&store, &mut pass).await?;

    let mut disk_full = DeferredDiskFull::default();
    disk_full.defer(advance_tasks(&store, &mut pass).await)?;
    reconcile_services(&store, &mut pass, &mut disk_full).await?;
    if let DeferredDiskFull(Some(error)) = disk_full {
        return Err(error);
    }

    let status_checks = std::mem::take(&mut pass.status_checks);
    pass.status_checks = status_check::perform(&store, status_checks, pass.factory.now).await?;
    Ok(pass)
}

/// A disk-full error that is held back until the end of the pass, so that the other work can run.
///
/// On a nearly full disk, tasks can be stopped but not created. A service that waits for a new task
/// must not keep the operator from scaling down another.
#[derive(Default)]
struct DeferredDiskFull(Option<StoreError>);

impl DeferredDiskFull {
    /// Stores a disk-full error for later. Any other error is returned at once.
    fn defer(&mut self, result: Result<(), StoreError>) -> Result<(), StoreError> {
        match result {
            Err(error) if error.is_refused_for_space() => self.0 = Some(error),
            result => result?,
        }
        Ok(())
    }
}

/// Starts, updates and restarts single tasks.
async fn advance_tasks<M: ServiceMode>(
    store: &Store,
    pass: &mut Pass<M>,
) -> Result<(), StoreError> {
    let due = std::mem::take(&mut pass.due_tasks);
    advance_slots(store, pass, due, /* may_restart */ false).await?;

    let steps = std::mem::take(&mut pass.update_steps);
    pass.update_results = updater::execute(store, steps, &pass.factory).await?;

    let nodes = std::mem::take(&mut pass.pending.nodes);
    if !nodes.is_empty() {
        M::reconcile_nodes(store, pass, nodes).await?;
    }

    // Restart tasks after the update steps. If those have rolled a service back, the replacements
    // get the restored spec.
    let ids = std::mem::take(&mut pass.pending.tasks);
    let due = ids.into_iter().map(|id| DueTask {
        id,
        has_settled: false,
    });
    advance_slots(store, pass, due.collect(), /* may_restart */ true).await
}

/// Reconciles the queued services in round-robin order. Those not reached stay queued.
async fn reconcile_services<M: ServiceMode>(
    store: &Store,
    pass: &mut Pass<M>,
    disk_full: &mut DeferredDiskFull,
) -> Result<(), StoreError> {
    let mut lower_ids = std::mem::take(&mut pass.pending.services);
    let higher_ids = lower_ids.split_off(&std::mem::take(&mut pass.first_service_id));
    let mut service_ids = higher_ids.into_iter().chain(lower_ids).peekable();

    let end_index = store.applied() + PASS_ENTRIES_MAX;
    let mut batch = store.batch();
    for service_id in &mut service_ids {
        disk_full.defer(M::reconcile(store, &mut batch, pass, &service_id).await)?;
        if store.applied() >= end_index {
            break;
        }
    }
    batch.commit().await?;

    pass.first_service_id = service_ids.peek().cloned().unwrap_or_default();
    pass.pending.services.extend(service_ids);
    Ok(())
}

/// Removes the tasks of services that were just deleted, then any others found without a service.
async fn remove_ownerless_tasks<M: ServiceMode>(
    store: &Store,
    pass: &mut Pass<M>,
) -> Result<(), StoreError> {
    let mut batch = store.batch();
    for service_id in &pass.pending.removed_services {
        let by = By::ServiceId(service_id.clone());
        let ids = read_tasks(store, service_id, move |view| task_ids(view, by)).await?;
        let action = "remove a task of a removed service";
        update_items(&mut batch, action, &ids, |tx, id| {
            remove_with_service(tx, id)
        })
        .await?;

        pass.history.forget(service_id);
        pass.mode.forget(service_id);
    }

    let ids: Vec<&String> = pass.pending.ownerless_tasks.iter().collect();
    let action = "remove a task without a service";
    update_items(&mut batch, action, &ids, |tx, id| {
        match tx.get::<Task>(id)? {
            Some(task) if !tx.exists::<Service>(&task.service_id)? => remove_with_service(tx, id),
            _ => Ok(()),
        }
    })
    .await?;
    batch.commit().await
}

/// Runs one reconciliation step for the replica of each task, and records when to requeue the task.
/// Skips tasks that belong to another service mode, and those that have been told to stop, unless
/// they have completed a job's slot all the same.
async fn advance_slots<M: ServiceMode>(
    store: &Store,
    pass: &mut Pass<M>,
    tasks: Vec<DueTask>,
    may_restart: bool,
) -> Result<(), StoreError> {
    let factory = &pass.factory;
    let readiness = Readiness::at(factory.now).after_load(pass.loaded_at);

    // The batch may undo and repeat a call, so a restart is counted only after its last call.
    let mut uncounted: Option<(String, Arc<Task>, SlotKey)> = None;
    let mut batch = store.batch();
    let outcomes = update_items(&mut batch, "advance a task", &tasks, |tx, due| {
        if let Some((old_id, new, key)) = uncounted.take()
            && old_id != due.id
        {
            pass.history.record(&new, key, factory.now);
        }

        let Some(task) = tx
            .get::<Task>(&due.id)?
            .filter(|task| task::is_runnable(task) || lifecycle::is_late_result(task))
        else {
            return Ok(None);
        };
        let service = tx.get::<Service>(&task.service_id)?;
        let Some(service) = service.filter(|service| M::owns(service)) else {
            return Ok(None);
        };

        let slot = Slot::read(&*tx, &service, SlotKey::of(&task, &service))?;
        let request = if may_restart {
            Request::Restart(factory, &pass.history)
        } else {
            Request::Continue
        };
        let mut input = Input::new(factory.now, request);
        input.settled_id = due.has_settled.then_some(&due.id);
        input.readiness = Some(&readiness);
        let mut outcome = slot::advance(tx, &slot, &input)?;
        if let Some(wait) = outcome.waits.iter().find(|wait| wait.task_id == task.id) {
            pass.wait_log.record(&task, wait.cause.as_ref());
        }

        // A task that is alone in its slot needs no further step after its start or stop.
        outcome.is_changed &= slot.runnable().count() > 1 || TaskFacts::is_deferred(&task);
        if let Some(new) = outcome.created.take()
            && outcome.uses_attempt
        {
            uncounted = Some((due.id.clone(), new, slot.key));
        }
        Ok(Some(outcome))
    })
    .await?;
    if let Some((_, new, key)) = uncounted {
        pass.history.record(&new, key, factory.now);
    }

    // Requeue each task: for a restart, for the end of its wait, or at once if more may be
    // possible.
    for (due, outcome) in tasks.into_iter().zip(outcomes) {
        let outcome = outcome.flatten().unwrap_or_default();
        match outcome
            .waits
            .into_iter()
            .find(|wait| wait.task_id == due.id)
        {
            Some(wait) if matches!(wait.cause, Some(Cause::Restart)) => pass.restarts.push(due.id),
            Some(wait) => pass.waits.push((wait.task_id, wait.wake)),
            None if outcome.is_changed => pass.waits.push((due.id, AT_ONCE)),
            None => {}
        }
    }
    batch.commit().await
}

/// Stops the tasks of a stopped service, and keeps their slots for the next start.
pub(super) async fn suspend_tasks(
    store: &Store,
    service: &Arc<Service>,
    now: Timestamp,
) -> Result<(), StoreError> {
    let service = Arc::clone(service);
    let input = Input::new(now, Request::Continue);

    // Find the replicas that need a change in a read-only snapshot, so that the others cost no
    // write transaction.
    let ids = read(store, move |view| {
        let tasks = view.find::<Task>(By::ServiceId(service.id.clone()))?;
        let mut ids = Vec::new();
        for (key, tasks) in lifecycle::group_by(tasks, |task| SlotKey::of(task, &service)) {
            let slot = Slot {
                service: Arc::clone(&service),
                key,
                tasks,
            };
            if let Step::Change(_) = slot::next(view, &slot, &input)? {
                ids.extend(task::last_in_slot(&slot.tasks).map(|task| task.id.clone()));
            }
        }
        Ok(ids)
    })
    .await?;

    update_in_batches(store, ids, "stop a task", |tx, id: &String| {
        slot::advance_task(tx, id, &input).map(drop)
    })
    .await?;
    Ok(())
}

fn task_ids(view: &ReadTx, by: By) -> Result<Vec<String>, StoreError> {
    let mut ids = Vec::new();
    view.each::<Task>(by, |task| ids.push(task.id.clone()))?;
    Ok(ids)
}

/// Deletes a task of a removed service if it has stopped. A task that may still run is only marked
/// for removal, and keeps its resources until the reaper deletes it.
fn remove_with_service(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    match tx.get::<Task>(id)? {
        Some(task) if task::has_stopped(&task) => tx.delete::<Task>(id),
        _ => stop_task(tx, id, StopCause::ServiceRemoved),
    }
}

/// Creates a task in each of the slots (replica numbers). Returns the slots that are now filled,
/// omitting those that should stay empty or for which the store rejected the task.
pub(crate) async fn create_in_slots(
    batch: &mut Batch,
    service: &Service,
    slots: &[u64],
    factory: &TaskFactory,
) -> Result<Vec<u64>, StoreError> {
    let results = batch
        .update_each(slots, |tx, &slot| {
            create_in_slot(tx, service, slot, factory).map(|is_filled| is_filled.then_some(slot))
        })
        .await?;

    let mut filled = Vec::new();
    for result in results {
        filled.extend(skip_object_error(result, "create a task", &service.id)?.flatten());
    }
    Ok(filled)
}

/// Creates a task in a slot. Does nothing if the service is gone, if it is a job that has started
/// another iteration since `earlier_copy` was read, or if the slot is occupied. The slot can be
/// occupied by an earlier attempt that committed although its outcome was reported as unknown.
fn create_in_slot(
    tx: &mut Tx,
    earlier_copy: &Service,
    slot: u64,
    factory: &TaskFactory,
) -> Result<bool, StoreError> {
    let service = tx.get::<Service>(&earlier_copy.id)?;
    let Some(service) = service.filter(|service| iteration(service) == iteration(earlier_copy))
    else {
        return Ok(false);
    };

    let key = SlotKey {
        service_id: service.id.clone(),
        slot,
        node_id: String::new(),
    };
    let slot = Slot::read(&*tx, &service, key)?;
    let outcome = slot::advance(tx, &slot, &Input::new(factory.now, Request::Fill(factory)))?;
    Ok(slot.is_occupied() || outcome.created.is_some())
}
