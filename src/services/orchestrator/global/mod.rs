//! Global services and global jobs, which run one task on every eligible node.
//!
//! A node is eligible if it is active and not down, satisfies the constraints and has an executor
//! for the image. A node change reconciles all services on that node; a service change reconciles
//! that service on all nodes. Restart policies apply as for replicated services, but a replacement
//! stays on the same node.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message as _;
use tracing::info;

use super::eligibility::{Eligibility, NodeRequirements, is_eligible};
use super::jobs::slot_state;
use super::mode::{Pass, ServiceMode, read_node_and_tasks};
use super::reconciler::Orchestrator;
use super::restart::{RestartContext, keeps_slot, restart};
use super::start::DelayedStart;
use super::stop::StopReason;
use super::task::{self, REMOVE, SHUTDOWN, TaskFactory};
use super::updater::{is_dirty, is_in_progress};
use super::{slots, start};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{read, update_in_batches, update_item};
use crate::storage::{Batch, By, ReadTx, Store, StoreError, Tx};

/// Limits per transaction, which keep a raft entry below its maximum of 1.5 MiB.
const CHUNK_TASKS_MAX: usize = 200;
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// The leader's control loop for global services and jobs.
pub type GlobalOrchestrator = Orchestrator<GlobalMode>;

/// The mode of services with one task per node.
#[derive(Debug, Default)]
pub struct GlobalMode;

impl ServiceMode for GlobalMode {
    const NAME: &'static str = "global-orchestrator";
    const NODE_BOUND: bool = true;

    fn owns(service: &Service) -> bool {
        task::is_global(service)
    }

    /// Restarts the task on its own node, or only stops it if that node is not eligible.
    fn repair_task(
        tx: &mut Tx,
        task: &Task,
        service: &Service,
        context: &mut RestartContext<'_>,
    ) -> Result<Option<DelayedStart>, StoreError> {
        let node = tx.get::<Node>(&task.node_id)?;
        if node.is_some_and(|node| is_eligible(service, &node)) {
            return restart(tx, task, service, context);
        }
        let reason = task::stop_reason(tx, task)?;
        task::raise_desired(tx, &task.id, SHUTDOWN, &reason).map(|_| None)
    }

    /// Creates missing tasks on the nodes and queues the tasks of down, drained or removed nodes
    /// for repair. Deletes the tasks of global services on removed nodes.
    async fn reconcile_nodes(
        store: &Store,
        pass: &mut Pass<GlobalMode>,
        nodes: BTreeSet<String>,
    ) -> Result<(), StoreError> {
        let services = read(store, global_services).await?;
        if services.is_empty() {
            return Ok(());
        }
        for node_id in nodes {
            let (node, tasks) = read_node_and_tasks(store, node_id.clone()).await?;
            if task::is_down_drained_or_removed(node.as_deref()) {
                let live = tasks.iter().filter(|task| task::is_runnable(task));
                pass.pending.tasks.extend(live.map(|task| task.id.clone()));
            }
            let Some(node) = node else {
                delete_tasks_of_removed_node(store, tasks, &services).await?;
                continue;
            };
            let mut by_service = task::group_by(tasks, |task| task.service_id.clone());
            let mut missing = Vec::new();
            for (service, requirements) in services.values() {
                let tasks = by_service.remove(&service.id).unwrap_or_default();
                if !requirements.can_create_on(&node) {
                    continue;
                }
                let in_slot = occupants(service, tasks, pass);
                let needs_update = |task: &Arc<Task>| is_dirty(service, task, Some(&*node));
                if in_slot.is_empty() {
                    missing.push((Arc::clone(service), node_id.clone()));
                } else if is_in_progress(service)
                    || in_slot.len() > 1
                    || in_slot.iter().any(needs_update)
                {
                    // An update may have skipped the node while it was paused.
                    pass.pending.services.insert(service.id.clone());
                }
            }
            let scope = By::NodeId(node_id);
            create_missing(store, &pass.factory, scope, missing).await?;
        }
        Ok(())
    }

    async fn reconcile(
        store: &Store,
        _batch: &mut Batch,
        pass: &mut Pass<GlobalMode>,
        service_id: &str,
    ) -> Result<(), StoreError> {
        let id = service_id.to_owned();
        let loaded = read(store, move |view| {
            let service = view.get::<Service>(&id)?;
            let Some(service) = service.filter(|service| GlobalMode::owns(service)) else {
                return Ok(None);
            };
            let tasks = view.find::<Task>(By::ServiceId(id))?;
            let mut nodes = view.find::<Node>(By::All)?;
            nodes.sort_by(|a, b| a.id.cmp(&b.id));
            Ok(Some((service, tasks, nodes)))
        });
        let Some((service, tasks, nodes)) = loaded.await? else {
            return Ok(());
        };
        let plan = plan(&service, tasks, nodes, pass);
        if !task::is_job(&service) {
            pass.update_results
                .survey(store, &service, plan.occupied)
                .await?;
        }
        let scope = By::ServiceId(service.id.clone());
        let vacant_nodes = plan.vacant_nodes.into_iter();
        let missing = vacant_nodes.map(|node_id| (Arc::clone(&service), node_id));
        create_missing(store, &pass.factory, scope, missing.collect()).await?;
        update_in_batches(store, plan.misplaced, "stop a task", |tx, id| {
            let Some(task) = tx.get::<Task>(id)? else {
                return Ok(());
            };
            let reason = task::stop_reason(tx, &task)?;
            task::raise_desired(tx, id, SHUTDOWN, &reason).map(|_| ())
        })
        .await?;
        update_in_batches(store, plan.stale, "remove a task", |tx, id| {
            task::raise_desired(tx, id, REMOVE, &StopReason::NextIteration)
        })
        .await?;
        Ok(())
    }
}

/// The changes that one service needs.
#[derive(Default)]
struct Plan {
    /// Eligible nodes without a task.
    vacant_nodes: Vec<String>,
    /// The tasks on eligible nodes, grouped by node.
    occupied: Vec<Vec<Arc<Task>>>,
    /// Tasks on ineligible or removed nodes.
    misplaced: Vec<String>,
    /// A job's tasks that do not belong to its current iteration.
    stale: Vec<String>,
}

fn plan(
    service: &Service,
    tasks: Vec<Arc<Task>>,
    nodes: Vec<Arc<Node>>,
    pass: &mut Pass<GlobalMode>,
) -> Plan {
    let mut plan = Plan::default();
    let is_stale = |task: &Arc<Task>| task::is_stale_iteration(task, service);
    let (mut stale, current): (Vec<_>, _) = tasks.into_iter().partition(is_stale);
    stale.retain(|task| task.desired_state < REMOVE);
    plan.stale.extend(stale.iter().map(|task| task.id.clone()));
    let mut by_node = task::group_by(current, |task| task.node_id.clone());
    let requirements = NodeRequirements::of(service);
    for node in nodes {
        let tasks = by_node.remove(&node.id).unwrap_or_default();
        match requirements.eligibility(&node) {
            Eligibility::Ineligible => plan.misplaced.extend(runnable_ids(&tasks)),
            Eligibility::Paused => {}
            Eligibility::Eligible => {
                let occupants = occupants(service, tasks, pass);
                if !occupants.is_empty() {
                    plan.occupied.push(occupants);
                } else if requirements.can_create_on(&node) {
                    plan.vacant_nodes.push(node.id.clone());
                }
            }
        }
    }
    // The remaining tasks are on removed nodes.
    plan.misplaced
        .extend(by_node.values().flat_map(|tasks| runnable_ids(tasks)));
    plan
}

/// Returns the IDs of runnable tasks, except completed job tasks.
fn runnable_ids(tasks: &[Arc<Task>]) -> impl Iterator<Item = String> {
    let live = tasks
        .iter()
        .filter(|task| task::is_runnable(task) && !task::is_completed_job_task(task));
    live.map(|task| task.id.clone())
}

/// Returns the tasks that occupy the service's slot on a node. A terminated task that must not be
/// restarted still occupies it.
fn occupants(
    service: &Service,
    tasks: Vec<Arc<Task>>,
    pass: &mut Pass<GlobalMode>,
) -> Vec<Arc<Task>> {
    if task::is_job(service) {
        return match slot_state(&tasks, service, &mut pass.history) {
            Some(_) => tasks,
            None => Vec::new(),
        };
    }
    slots::occupants(&tasks, |last| keeps_slot(last, service, &mut pass.history))
}

/// Global services and their node requirements, by service ID.
type GlobalServices = BTreeMap<String, (Arc<Service>, NodeRequirements)>;

fn global_services(view: &ReadTx) -> Result<GlobalServices, StoreError> {
    let mut services = GlobalServices::new();
    view.each::<Service>(By::All, |service| {
        if GlobalMode::owns(service) {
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
            Some(task) if tx.get::<Node>(&task.node_id)?.is_none() => tx.delete::<Task>(id),
            _ => Ok(()),
        }
    })
    .await?;
    Ok(())
}

/// Creates a task for each (service, node ID) in `missing` if the node is still eligible and has no
/// runnable task of the service. `scope` must select all existing tasks of these slots.
async fn create_missing(
    store: &Store,
    factory: &TaskFactory,
    scope: By,
    missing: Vec<(Arc<Service>, String)>,
) -> Result<(), StoreError> {
    if missing.is_empty() {
        return Ok(());
    }
    let count = missing.len();
    info!(count, ?scope, "creating tasks on nodes that have none");
    let mut batch = store.batch();
    let mut missing = missing.into_iter().peekable();
    while missing.peek().is_some() {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while let Some((service, node_id)) = missing.next_if(|(service, _)| {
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

fn create_chunk(
    tx: &mut Tx,
    factory: &TaskFactory,
    scope: By,
    missing: &[(String, String)],
) -> Result<(), StoreError> {
    let tasks = tx.find::<Task>(scope)?;
    let mut slots = task::group_by(tasks, |task| {
        (task.service_id.clone(), task.node_id.clone())
    });
    for (service_id, node_id) in missing {
        let service = tx.get::<Service>(service_id)?;
        let node = tx.get::<Node>(node_id)?;
        let (Some(service), Some(node)) = (service, node) else {
            continue;
        };
        let slot = slots
            .remove(&(service_id.clone(), node_id.clone()))
            .unwrap_or_default();
        if task::is_global(&service) && NodeRequirements::of(&service).can_create_on(&node) {
            let task = factory.new_task(&service, 0, node_id);
            start::create(tx, &service, task, &slot, factory.now)?;
        }
    }
    Ok(())
}
