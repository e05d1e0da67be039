//! One pass of an orchestrator: a round of transactions that processes its queued work.
//!
//! A pass removes the tasks of deleted services, starts tasks whose delay has ended, advances
//! updates, handles changed nodes and *repairs* tasks: it stops and replaces those that have
//! terminated or must leave their node. It reconciles whole services last, so that the replacements
//! are counted as replicas. Each change is its own transaction within a batch, and rereads the task
//! and service it depends on.

use std::sync::Arc;

use tracing::debug;

use super::mode::{Pass, ServiceMode};
use super::{review, updater};
use crate::api::task::{self, REMOVE};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{
    read, read_tasks, skip_object_error, update_in_batches, update_items,
};
use crate::services::model::drain;
use crate::services::model::facts::{StopReason, Trigger, was_evicted};
use crate::services::model::rollout::dependencies::Readiness;
use crate::services::model::tasks::lifecycle::{self, SlotKey, TaskFactory};
use crate::services::model::tasks::replace::{self, Replacement};
use crate::services::model::tasks::restart::RestartContext;
use crate::services::model::tasks::start::{self, DelayedStart, StartOutcome};
use crate::services::model::tasks::suspend;
use crate::services::model::volumes::tasks::{Binding, binding};
use crate::services::model::workload::{is_stale_iteration, iteration};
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
    let mut refusal = Refusal::default();
    refusal.defer(advance_tasks(&store, &mut pass).await)?;
    reconcile_services(&store, &mut pass, &mut refusal).await?;
    if let Refusal(Some(error)) = refusal {
        return Err(error);
    }
    let reviews = std::mem::take(&mut pass.reviews);
    pass.reviews = review::perform(&store, reviews, pass.factory.now).await?;
    Ok(pass)
}

/// A write that was refused for lack of disk space, and fails its pass only at the end.
///
/// On a nearly full disk, tasks can be stopped but not created. A service that waits for a new task
/// must not keep the operator from scaling down another.
#[derive(Default)]
struct Refusal(Option<StoreError>);

impl Refusal {
    /// Keeps `result` if it is such a refusal, and returns any other error.
    fn defer(&mut self, result: Result<(), StoreError>) -> Result<(), StoreError> {
        match result {
            Err(error) if error.is_refused_for_space() => self.0 = Some(error),
            result => result?,
        }
        Ok(())
    }
}

/// Starts, updates and repairs single tasks.
async fn advance_tasks<M: ServiceMode>(
    store: &Store,
    pass: &mut Pass<M>,
) -> Result<(), StoreError> {
    pass.delayed_starts = start_tasks(store, pass).await?;
    let steps = std::mem::take(&mut pass.update_steps);
    pass.update_results = updater::execute(store, steps, &pass.factory).await?;

    let nodes = std::mem::take(&mut pass.pending.nodes);
    if !nodes.is_empty() {
        M::reconcile_nodes(store, pass, nodes).await?;
    }
    let replacements = repair_tasks(store, pass).await?;
    pass.delayed_starts.extend(replacements);
    Ok(())
}

/// Reconciles the queued services in round-robin order. Those not reached stay queued.
async fn reconcile_services<M: ServiceMode>(
    store: &Store,
    pass: &mut Pass<M>,
    refusal: &mut Refusal,
) -> Result<(), StoreError> {
    let mut lower_ids = std::mem::take(&mut pass.pending.services);
    let higher_ids = lower_ids.split_off(&std::mem::take(&mut pass.first_service_id));
    let mut service_ids = higher_ids.into_iter().chain(lower_ids).peekable();
    let end_index = store.applied() + PASS_ENTRIES_MAX;
    let mut batch = store.batch();
    for service_id in &mut service_ids {
        refusal.defer(M::reconcile(store, &mut batch, pass, &service_id).await)?;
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

/// Tries the delayed starts that are due and returns those that are still blocked. Tasks that
/// failed or lost their node during their delay are queued for repair.
async fn start_tasks<M>(
    store: &Store,
    pass: &mut Pass<M>,
) -> Result<Vec<DelayedStart>, StoreError> {
    let mut batch = store.batch();
    let factory = &pass.factory;
    let mut readiness = Readiness::at(factory.now).after_load(pass.loaded_at);
    let outcomes = update_items(&mut batch, "start a task", &pass.due_starts, |tx, due| {
        if due.needs_repair
            && tx
                .get::<Task>(&due.task_id)?
                .is_some_and(|it| task::is_terminal(&it))
        {
            return Ok(StartOutcome::Refused);
        }
        replace::advance(tx, due, &mut readiness, factory)
    })
    .await?;
    batch.commit().await?;
    let mut blocked = Vec::new();
    for (due, outcome) in pass.due_starts.iter().zip(outcomes) {
        if due.needs_repair || matches!(outcome, Some(StartOutcome::Refused)) {
            pass.pending.tasks.insert(due.task_id.clone());
        }
        if let Some(StartOutcome::Blocked(start)) = outcome {
            blocked.push(start);
        }
    }
    Ok(blocked)
}

/// Stops the tasks of a stopped service.
pub(super) async fn suspend_tasks(store: &Store, service: &Arc<Service>) -> Result<(), StoreError> {
    let stopped = Arc::clone(service);
    let ids = read(store, move |view| suspend::remaining(view, &stopped)).await?;
    update_in_batches(store, ids, "stop a task", |tx, id: &String| {
        suspend::suspend(tx, &service.id, id)
    })
    .await?;
    Ok(())
}

fn task_ids(view: &ReadTx, by: By) -> Result<Vec<String>, StoreError> {
    let mut ids = Vec::new();
    view.each::<Task>(by, |task| ids.push(task.id.clone()))?;
    Ok(ids)
}

/// Deletes a task of a removed service if it has stopped. Any other is marked for removal, and keeps
/// its resources until the reaper deletes it.
fn remove_with_service(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    match tx.get::<Task>(id)? {
        Some(task) if task::has_stopped(&task) => tx.delete::<Task>(id),
        _ => lifecycle::raise_desired(tx, id, REMOVE, &StopReason::ServiceRemoved).map(drop),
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
    if !lifecycle::needs_repair(&task, must_leave_node::<M>(tx, &task)?) {
        return Ok(None);
    }
    let service = tx.get::<Service>(&task.service_id)?;
    let Some(service) = service.filter(|service| M::owns(service)) else {
        return Ok(None);
    };
    // A successor is not worth moving while the task that it replaces still runs.
    if drain::spares(&*tx, &task)? && Replacement::read(&*tx, id)?.is_none() {
        if !M::NODE_BOUND {
            replace::begin_move(tx, &service, &task, Trigger::Drain, context.factory)?;
        }
        return Ok(None);
    }
    let slot = task.slot;
    debug!(task = id, service = service.id, slot, "replacing task");
    if is_stale_iteration(&task, &service) {
        return lifecycle::raise_desired(tx, id, REMOVE, &StopReason::NextIteration).map(|_| None);
    }
    M::repair_task(tx, &task, &service, context)
}

/// Returns true if a task cannot stay on its node.
///
/// A task that requires its home stays while that node is unreachable. A replacement could run
/// nowhere else, and would restart a container that may have kept running.
fn must_leave_node<M: ServiceMode>(tx: &Tx, task: &Task) -> Result<bool, StoreError> {
    if task.node_id.is_empty() {
        return Ok(false);
    }
    let Some(node) = tx.get::<Node>(&task.node_id)? else {
        return Ok(true);
    };
    if was_evicted(task) || task::is_drained(&node) {
        return Ok(true);
    }
    // A global task stays on a disconnected node even if it has not been accepted.
    if M::NODE_BOUND {
        return Ok(task::is_down(&node));
    }
    Ok(match binding(tx, task)? {
        Binding::Required => false,
        Binding::Misplaced => true,
        Binding::Free | Binding::Preferred => lifecycle::has_lost_node(task, Some(&node)),
    })
}

/// Creates a task in each of the slots (replica numbers). Returns the slots that are now filled,
/// omitting those that should stay empty or for which the store rejected the task.
pub(crate) async fn create_in_slots(
    batch: &mut Batch,
    service: &Service,
    slots: &[u64],
    factory: &TaskFactory,
) -> Result<Vec<u64>, StoreError> {
    let results = batch.update_each(slots, |tx, &slot| {
        create_in_slot(tx, service, slot, factory).map(|is_filled| is_filled.then_some(slot))
    });
    let mut filled = Vec::new();
    for result in results.await? {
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
    let same_iteration = |service: &Service| iteration(service) == iteration(earlier_copy);
    let Some(service) = service.filter(|service| same_iteration(service)) else {
        return Ok(false);
    };
    let key = SlotKey {
        service_id: service.id.clone(),
        slot,
        node_id: String::new(),
    };
    let in_slot = key.tasks(&*tx)?;
    start::create(tx, &service, &key, &in_slot, factory)
}
