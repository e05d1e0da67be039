//! One pass of an orchestrator.
//!
//! A pass removes the tasks of deleted services, starts tasks whose delay has ended, advances
//! updates, handles changed nodes and replaces failed tasks. It reconciles whole services last, so
//! that the replacements count as replicas. Each change is its own transaction within a batch, and
//! rereads the task and service it depends on.

use tracing::{debug, info};

use super::mode::{Pass, ServiceMode};
use super::restart::RestartContext;
use super::start::{self, DelayedStart};
use super::stop::StopReason;
use super::task::{self, REMOVE, TaskFactory};
use super::{rebalance, updater};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{read, skip_object_error, update_items};
use crate::storage::{Batch, By, ReadTx, Store, StoreError, Tx};

/// Maximum number of tasks created per service and pass, so that a large service does not delay the
/// restarts of others. It is low in unit tests, so that they cover scale-ups of several passes.
pub const CREATIONS_MAX: u64 = if cfg!(test) { 16 } else { 10_000 };

/// Number of applied log entries after which a pass leaves its remaining services to the next one.
/// Restarts wait for the end of a pass, and the updater buffers task events until then.
const PASS_ENTRIES_MAX: u64 = 200;

pub async fn run<M: ServiceMode>(store: Store, mut pass: Pass<M>) -> Result<Pass<M>, StoreError> {
    remove_ownerless_tasks(&store, &mut pass).await?;
    pass.waiting = start_tasks(&store, &mut pass).await?;
    let updates = std::mem::take(&mut pass.updates);
    pass.update_results = updater::execute(&store, updates, &pass.factory).await?;

    let nodes = std::mem::take(&mut pass.pending.nodes);
    if !nodes.is_empty() {
        M::reconcile_nodes(&store, &mut pass, nodes).await?;
    }
    let replacements = repair_tasks(&store, &mut pass).await?;
    pass.waiting.extend(replacements);
    reconcile_services(&store, &mut pass).await?;
    Ok(pass)
}

/// Reconciles the queued services in round-robin order. Those not reached stay queued.
async fn reconcile_services<M: ServiceMode>(
    store: &Store,
    pass: &mut Pass<M>,
) -> Result<(), StoreError> {
    let mut lower_ids = std::mem::take(&mut pass.pending.services);
    let higher_ids = lower_ids.split_off(&std::mem::take(&mut pass.first_service_id));
    let mut service_ids = higher_ids.into_iter().chain(lower_ids).peekable();
    let end_index = store.applied() + PASS_ENTRIES_MAX;
    let mut batch = store.batch();
    for service_id in &mut service_ids {
        M::reconcile(store, &mut batch, pass, &service_id).await?;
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
        let ids = read(store, move |view| task_ids(view, by)).await?;
        let action = "remove a task of a removed service";
        update_items(&mut batch, action, &ids, |tx, id| {
            match tx.get::<Task>(id)? {
                Some(task) if task::is_inactive(&task) => tx.delete::<Task>(id),
                _ => task::raise_desired(tx, id, REMOVE, &StopReason::ServiceRemoved).map(drop),
            }
        })
        .await?;
        pass.history.forget(service_id);
        pass.mode.forget(service_id);
    }
    let ownerless: Vec<&String> = pass.pending.ownerless.iter().collect();
    let action = "clear a task without a service";
    update_items(&mut batch, action, &ownerless, |tx, id| {
        remove_if_ownerless(tx, id)
    })
    .await?;
    batch.commit().await
}

/// Tries the delayed starts that are due and returns those that are still blocked. Tasks that
/// failed or lost their node while waiting are queued for repair.
async fn start_tasks<M>(
    store: &Store,
    pass: &mut Pass<M>,
) -> Result<Vec<DelayedStart>, StoreError> {
    let mut batch = store.batch();
    let now = pass.factory.now;
    let ids: Vec<&String> = pass.starts.iter().map(|due| &due.task_id).collect();
    let blocked = update_items(&mut batch, "start a task", &ids, |tx, id| {
        start::try_start(tx, id, now)
    })
    .await?;
    batch.commit().await?;
    let restarts = pass.starts.iter().filter(|due| due.restart);
    pass.pending
        .tasks
        .extend(restarts.map(|due| due.task_id.clone()));
    Ok(blocked.into_iter().flatten().flatten().collect())
}

fn task_ids(view: &ReadTx, by: By) -> Result<Vec<String>, StoreError> {
    let mut ids = Vec::new();
    view.each::<Task>(by, |task| ids.push(task.id.clone()))?;
    Ok(ids)
}

/// Deletes a task whose service does not exist. A task that is still stopping keeps its resources
/// and is left to the reaper. One that was never told to stop is deleted at once, as in SwarmKit;
/// its agent stops it when the assignment is removed.
fn remove_if_ownerless(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    let Some(task) = tx.get::<Task>(id)? else {
        return Ok(());
    };
    if tx.get::<Service>(&task.service_id)?.is_some() {
        return Ok(());
    }
    if task::is_runnable(&task) || task::is_inactive(&task) {
        let service = &task.service_id;
        info!(task = id, service, "deleting a task whose service is gone");
        tx.delete::<Task>(id)
    } else {
        task::raise_desired(tx, id, REMOVE, &StopReason::ServiceRemoved).map(|_| ())
    }
}

/// Repairs tasks that have terminated or must leave their node. Returns the delayed starts.
async fn repair_tasks<M: ServiceMode>(
    store: &Store,
    pass: &mut Pass<M>,
) -> Result<Vec<DelayedStart>, StoreError> {
    let mut context = RestartContext {
        history: &mut pass.history,
        factory: &pass.factory,
    };
    let mut batch = store.batch();
    let ids: Vec<&String> = pass.pending.tasks.iter().collect();
    let replacements = update_items(&mut batch, "replace a task", &ids, |tx, id| {
        repair_if_needed::<M>(tx, id, &mut context)
    });
    let replacements = replacements.await?;
    batch.commit().await?;
    Ok(replacements.into_iter().flatten().flatten().collect())
}

fn repair_if_needed<M: ServiceMode>(
    tx: &mut Tx,
    id: &str,
    context: &mut RestartContext<'_>,
) -> Result<Option<DelayedStart>, StoreError> {
    let Some(task) = tx.get::<Task>(id)? else {
        return Ok(None);
    };
    if M::SUPPORTS_REBALANCE
        && rebalance::is_ready_to_finish(&task)
        && rebalance::finish(tx, &task)?
    {
        return Ok(None);
    }
    let misplaced = match task.node_id.as_str() {
        "" => false,
        id if M::NODE_BOUND => task::is_down_drained_or_removed(tx.get::<Node>(id)?.as_deref()),
        id => task::must_leave(&task, tx.get::<Node>(id)?.as_deref()),
    };
    if !task::needs_repair(&task, misplaced) {
        return Ok(None);
    }
    let service = tx.get::<Service>(&task.service_id)?;
    let Some(service) = service.filter(|service| M::owns(service)) else {
        return Ok(None);
    };
    let slot = task.slot;
    debug!(task = id, service = service.id, slot, "replacing task");
    if task::is_stale_iteration(&task, &service) {
        return task::raise_desired(tx, id, REMOVE, &StopReason::NextIteration).map(|_| None);
    }
    M::repair_task(tx, &task, &service, context)
}

/// Creates a task in each of the slots. Returns the slots for which that did not fail.
pub async fn create_in_slots(
    batch: &mut Batch,
    service: &Service,
    slots: &[u64],
    factory: &TaskFactory,
) -> Result<Vec<u64>, StoreError> {
    let results = batch.update_each(slots, |tx, &slot| {
        create_in_slot(tx, service, slot, factory).map(|()| slot)
    });
    let mut filled = Vec::new();
    for result in results.await? {
        filled.extend(skip_object_error(result, "create a task", &service.id)?);
    }
    Ok(filled)
}

/// Creates a task in a slot. Does nothing if the slot is occupied (a write with an unknown outcome
/// may have committed), the service is gone, or the job has started another iteration.
fn create_in_slot(
    tx: &mut Tx,
    earlier_copy: &Service,
    slot: u64,
    factory: &TaskFactory,
) -> Result<(), StoreError> {
    let service = tx.get::<Service>(&earlier_copy.id)?;
    let same_iteration =
        |service: &Service| task::iteration(service) == task::iteration(earlier_copy);
    let Some(service) = service.filter(|service| same_iteration(service)) else {
        return Ok(());
    };
    let service_id = service.id.clone();
    let in_slot = tx.find::<Task>(By::Slot { service_id, slot })?;
    let task = factory.new_task(&service, slot, "");
    start::create(tx, &service, task, &in_slot, factory.now)
}
