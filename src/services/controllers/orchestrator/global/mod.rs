//! Global services and global jobs, which run one task on every eligible node.
//!
//! A node is eligible if it is active and not down, satisfies the constraints and can run the
//! spec. A node change reconciles all services on that node; a service change reconciles that
//! service on all nodes. Restart policies apply as for replicated services, but a replacement stays
//! on the same node.
//!
//! A service's tasks on one node form a slot.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;
use tracing::info;

use super::jobs::{is_expired, slot_state, stop_unwanted_tasks};
use super::mode::{Pass, Pending, ServiceMode, read_node_and_tasks};
use super::reconciler::Orchestrator;
use crate::api::task;
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{read, update_in_batches, update_item};
use crate::services::model::facts::{StopKind, TaskFacts};
use crate::services::model::rollout::stored::delete_task;
use crate::services::model::rollout::{is_in_progress, is_outdated};
use crate::services::model::slot::{self, Input, Request, Slot, StopCause, stop_task};
use crate::services::model::tasks::eligibility::{Eligibility, NodeRequirements};
use crate::services::model::tasks::lifecycle::{self, SlotKey, TaskFactory};
use crate::services::model::tasks::slots::{self, keeps_slot};
use crate::services::model::workload::{Goal, Workload, is_stale_iteration};
use crate::storage::{Action, Batch, By, ReadTx, Store, StoreError, Tx};

/// Limits on the tasks created in one transaction (a *chunk*), which keep its raft entry below the
/// maximum of 1.5 MiB. A task's size is estimated by the size of its service.
const CHUNK_TASKS_MAX: usize = 200;
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// The leader's control loop for global services and jobs.
pub(crate) type GlobalOrchestrator = Orchestrator<GlobalMode>;

/// The mode of services with one task per node.
#[derive(Debug, Default)]
pub(crate) struct GlobalMode {
    /// The IDs of the services whose current revision no node can run. Their old tasks keep
    /// running, and every node change reconciles these services again.
    unschedulable: BTreeSet<String>,
}

impl ServiceMode for GlobalMode {
    const NAME: &'static str = "global-orchestrator";
    const NODE_BOUND: bool = true;

    fn owns(service: &Service) -> bool {
        task::is_global(service)
    }

    /// Queues a node if its task was deleted or removed by a client, so that it gets a new task.
    fn queue_for_task(pending: &mut Pending, task: &Task, action: Action) {
        let is_deleted_early = action == Action::Remove && task::is_runnable(task);
        let is_removed = || TaskFacts::stop(task) == Some(StopKind::TaskRemoved);
        if task.slot == 0 && (is_deleted_early || is_removed()) {
            pending.nodes.insert(task.node_id.clone());
        }
    }

    fn forget(&mut self, service_id: &str) {
        self.unschedulable.remove(service_id);
    }

    /// Creates missing tasks on the nodes and queues the tasks of down, drained or removed nodes
    /// for a restart. Deletes the tasks of global services on removed nodes.
    async fn reconcile_nodes(
        store: &Store,
        pass: &mut Pass<GlobalMode>,
        nodes: BTreeSet<String>,
    ) -> Result<(), StoreError> {
        let services = read(store, global_services).await?;
        if services.is_empty() {
            return Ok(());
        }

        // One of the changed nodes may be able to run a revision that was unschedulable so far.
        pass.pending.services.append(&mut pass.mode.unschedulable);

        for node_id in nodes {
            let (node, tasks) = read_node_and_tasks(store, node_id.clone()).await?;
            if task::is_down_drained_or_removed(node.as_deref()) {
                let runnable = tasks.iter().filter(|task| task::is_runnable(task));
                let ids = runnable.map(|task| task.id.clone());
                pass.pending.tasks.extend(ids);
            }

            let Some(node) = node else {
                delete_tasks_of_removed_node(store, tasks, &services).await?;
                continue;
            };

            let vacant_slots = check_slots_on_node(&node, tasks, &services, pass);
            fill_slots(store, &pass.factory, By::NodeId(node_id), vacant_slots).await?;
        }
        Ok(())
    }

    async fn reconcile(
        store: &Store,
        _batch: &mut Batch,
        pass: &mut Pass<GlobalMode>,
        service_id: &str,
    ) -> Result<(), StoreError> {
        if let Some(service) = store.view(|view| view.get::<Service>(service_id))? {
            stop_unwanted_tasks(store, &service, pass.factory.now).await?;
        }

        let id = service_id.to_owned();
        let loaded = read(store, move |view| {
            let service = view.get::<Service>(&id)?;
            let Some(service) = service.filter(|service| needs_tasks(service)) else {
                return Ok(None);
            };
            let tasks = view.find::<Task>(By::ServiceId(id))?;
            let mut nodes = view.find::<Node>(By::All)?;
            nodes.sort_by(|a, b| a.id.cmp(&b.id));
            Ok(Some((service, tasks, nodes)))
        })
        .await?;
        let Some((service, tasks, nodes)) = loaded else {
            return Ok(());
        };

        let plan = plan(&service, tasks, nodes, pass);

        // Let the updater look for outdated tasks. Jobs are run again instead of being updated.
        if !task::is_job(&service) {
            pass.survey(store, &service, plan.occupied_slots).await?;
        }

        let scope = By::ServiceId(service.id.clone());
        let vacant_slots = plan
            .vacant_nodes
            .into_iter()
            .map(|node_id| (Arc::clone(&service), node_id))
            .collect();
        fill_slots(store, &pass.factory, scope, vacant_slots).await?;

        let now = pass.factory.now;
        update_in_batches(store, plan.tasks_to_stop, "stop a task", |tx, id| {
            slot::advance_task(tx, id, &Input::new(now, Request::Vacate(id))).map(drop)
        })
        .await?;
        update_in_batches(store, plan.tasks_to_remove, "remove a task", |tx, id| {
            stop_task(tx, id, StopCause::EarlierRun)
        })
        .await?;
        Ok(())
    }
}

/// Returns the (service, node ID) of each task that `node` lacks, given all `tasks` on the node.
/// Queues a service for a full reconciliation if its tasks there may need an update or a stop.
fn check_slots_on_node(
    node: &Node,
    tasks: Vec<Arc<Task>>,
    services: &GlobalServices,
    pass: &mut Pass<GlobalMode>,
) -> Vec<(Arc<Service>, String)> {
    let mut by_service = lifecycle::group_by(tasks, |task| task.service_id.clone());
    let mut vacant_slots = Vec::new();
    for (service, requirements) in services.values() {
        let tasks = by_service.remove(&service.id).unwrap_or_default();

        if !requirements.can_create_on(node) {
            // Whether a task on an unsupported node must stop depends on the other nodes.
            let is_unsupported =
                matches!(requirements.eligibility(node), Eligibility::Unsupported(_));
            if is_unsupported && runnable_ids(&tasks).next().is_some() {
                pass.pending.services.insert(service.id.clone());
            }
            continue;
        }

        let in_slot = occupants(service, tasks, pass);
        if in_slot.is_empty() {
            vacant_slots.push((Arc::clone(service), node.id.clone()));
        } else if is_in_progress(service)
            || in_slot.len() > 1
            || in_slot
                .iter()
                .any(|task| is_outdated(service, task, Some(node)))
        {
            // Have the updater examine the service: its update may have skipped this node while the
            // node was paused.
            pass.pending.services.insert(service.id.clone());
        }
    }
    vacant_slots
}

/// Returns true for a global service or job, unless it is stopped or waits for its next run.
fn needs_tasks(service: &Service) -> bool {
    GlobalMode::owns(service) && Workload::of(service).goal.has_tasks()
}

/// The tasks to create, keep, stop and remove for one global service.
#[derive(Default)]
struct TaskChanges {
    /// IDs of the eligible nodes whose slot needs a new task.
    vacant_nodes: Vec<String>,
    /// The tasks that occupy the slots on eligible nodes, one list per node.
    occupied_slots: Vec<Vec<Arc<Task>>>,
    /// IDs of the tasks to stop, because their node is ineligible or removed.
    tasks_to_stop: Vec<String>,
    /// IDs of the tasks to remove, because they belong to an earlier run (iteration) of the job.
    tasks_to_remove: Vec<String>,
}

/// Compares a service's tasks with the nodes on which it should run.
fn plan(
    service: &Service,
    tasks: Vec<Arc<Task>>,
    nodes: Vec<Arc<Node>>,
    pass: &mut Pass<GlobalMode>,
) -> TaskChanges {
    let mut plan = TaskChanges::default();

    // The tasks of a job's earlier runs do not count, and are removed once they have expired.
    let (mut stale, current): (Vec<_>, _) = tasks
        .into_iter()
        .partition(|task| is_stale_iteration(task, service));
    stale.retain(|task| is_expired(task, service, pass.factory.cluster.as_deref()));
    plan.tasks_to_remove
        .extend(stale.iter().map(|task| task.id.clone()));

    let mut by_node = lifecycle::group_by(current, |task| task.node_id.clone());
    let requirements = NodeRequirements::of(service);

    // If no node can run the new revision, as with an image for another platform, the old tasks
    // keep running.
    let can_run_anywhere = nodes.iter().any(|node| requirements.can_create_on(node));
    for node in nodes {
        let mut tasks = by_node.remove(&node.id).unwrap_or_default();
        match requirements.eligibility(&node) {
            // The new revision waits for its release command, so its constraints stop no task yet.
            // The enforcer still evicts a task whose own constraints exclude the node.
            Eligibility::Ineligible if Workload::of(service).goal == Goal::Held => {}
            Eligibility::Ineligible => plan.tasks_to_stop.extend(runnable_ids(&tasks)),
            Eligibility::Paused => {}
            Eligibility::Unsupported(_) => {
                if !can_run_anywhere && runnable_ids(&tasks).next().is_some() {
                    pass.mode.unschedulable.insert(service.id.clone());
                }
                tasks.retain(|task| {
                    !task::is_placed(task) || (can_run_anywhere && is_outdated(service, task, None))
                });
                plan.tasks_to_stop.extend(runnable_ids(&tasks));
            }
            Eligibility::Eligible => {
                let occupants = occupants(service, tasks, pass);
                if !occupants.is_empty() {
                    plan.occupied_slots.push(occupants);
                } else if requirements.can_create_on(&node) {
                    plan.vacant_nodes.push(node.id.clone());
                }
            }
        }
    }

    // The remaining tasks are on removed nodes.
    plan.tasks_to_stop
        .extend(by_node.values().flat_map(|tasks| runnable_ids(tasks)));
    plan
}

/// Returns the IDs of runnable tasks, except completed job tasks.
fn runnable_ids(tasks: &[Arc<Task>]) -> impl Iterator<Item = String> {
    tasks
        .iter()
        .filter(|task| task::is_runnable(task) && !task::is_completed_job_task(task))
        .map(|task| task.id.clone())
}

/// Returns the tasks that occupy the service's slot on a node. A terminated task that must not be
/// restarted still occupies it.
fn occupants(
    service: &Service,
    tasks: Vec<Arc<Task>>,
    pass: &mut Pass<GlobalMode>,
) -> Vec<Arc<Task>> {
    if task::is_job(service) {
        return match slot_state(&tasks, service, &pass.history) {
            Some(_) => tasks,
            None => Vec::new(),
        };
    }
    slots::occupants(&tasks, |last| keeps_slot(last, service, &pass.history))
}

/// Global services and their node requirements, by service ID.
type GlobalServices = BTreeMap<String, (Arc<Service>, NodeRequirements)>;

fn global_services(view: &ReadTx) -> Result<GlobalServices, StoreError> {
    let mut services = GlobalServices::new();
    view.each::<Service>(By::All, |service| {
        if needs_tasks(service) {
            let requirements = NodeRequirements::of(service);
            services.insert(service.id.clone(), (Arc::clone(service), requirements));
        }
    })?;
    Ok(services)
}

/// Deletes the tasks of global services on a removed node. Job tasks are kept as the job's result.
async fn delete_tasks_of_removed_node(
    store: &Store,
    mut tasks: Vec<Arc<Task>>,
    services: &GlobalServices,
) -> Result<(), StoreError> {
    tasks.retain(|task| {
        let service = services.get(&task.service_id);
        service.is_some_and(|(service, _)| !task::is_job(service))
    });

    let ids = tasks.iter().map(|task| task.id.clone()).collect();
    let action = "delete a task of a removed node";
    update_in_batches(store, ids, action, |tx, id: &String| {
        match tx.get::<Task>(id)? {
            Some(task) if tx.get::<Node>(&task.node_id)?.is_none() => delete_task(tx, &task),
            _ => Ok(()),
        }
    })
    .await?;
    Ok(())
}

/// Creates a task for each (service, node ID) in `vacant_slots` if the node is still eligible and
/// has no runnable task of the service. The query `scope` must find all tasks of these slots.
async fn fill_slots(
    store: &Store,
    factory: &TaskFactory,
    scope: By,
    vacant_slots: Vec<(Arc<Service>, String)>,
) -> Result<(), StoreError> {
    if vacant_slots.is_empty() {
        return Ok(());
    }

    let count = vacant_slots.len();
    info!(count, ?scope, "creating tasks on nodes that have none");

    let mut batch = store.batch();
    let mut vacant_slots = vacant_slots.into_iter().peekable();
    while vacant_slots.peek().is_some() {
        // Take as many slots as fit into one raft entry, but at least one.
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while let Some((service, node_id)) = vacant_slots.next_if(|(service, _)| {
            let fits = bytes + service.encoded_len() <= CHUNK_BYTES_MAX;
            chunk.is_empty() || (fits && chunk.len() < CHUNK_TASKS_MAX)
        }) {
            bytes += service.encoded_len();
            chunk.push((service.id.clone(), node_id));
        }

        update_item(&mut batch, "create tasks on nodes", &chunk[0].0, |tx| {
            create_chunk(tx, factory, scope.clone(), &chunk)
        })
        .await?;
    }
    batch.commit().await
}

/// Creates a task for each (service ID, node ID) in one transaction, if the node is still eligible
/// and has no live task of the service.
fn create_chunk(
    tx: &mut Tx,
    factory: &TaskFactory,
    scope: By,
    vacant_slots: &[(String, String)],
) -> Result<(), StoreError> {
    let tasks = tx.find::<Task>(scope)?;
    let mut slots = lifecycle::group_by(tasks, |task| {
        (task.service_id.clone(), task.node_id.clone())
    });

    for (service_id, node_id) in vacant_slots {
        let service = tx.get::<Service>(service_id)?;
        let node = tx.get::<Node>(node_id)?;
        let (Some(service), Some(node)) = (service, node) else {
            continue;
        };

        let tasks = slots
            .remove(&(service_id.clone(), node_id.clone()))
            .unwrap_or_default();
        if task::is_global(&service) && NodeRequirements::of(&service).can_create_on(&node) {
            let key = SlotKey {
                service_id: service_id.clone(),
                slot: 0,
                node_id: node_id.clone(),
            };
            let slot = Slot {
                service,
                key,
                tasks,
            };
            slot::advance(tx, &slot, &Input::new(factory.now, Request::Fill(factory)))?;
        }
    }
    Ok(())
}
