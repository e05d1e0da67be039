//! Reconciliation of global services on changed nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::create::create_missing;
use super::{GlobalMode, occupants};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{read, update_in_batches};
use crate::services::orchestrator::eligibility::NodeRequirements;
use crate::services::orchestrator::mode::{Pass, ServiceMode as _};
use crate::services::orchestrator::task;
use crate::services::orchestrator::updater::{is_dirty, is_in_progress};
use crate::storage::{By, ReadTx, Store, StoreError};

/// Creates missing tasks on the nodes and queues the tasks of down, drained or removed nodes for
/// repair. Deletes the tasks of global services on removed nodes.
pub async fn reconcile(
    store: &Store,
    pass: &mut Pass<GlobalMode>,
    nodes: BTreeSet<String>,
) -> Result<(), StoreError> {
    let services = read(store, global_services).await?;
    if services.is_empty() {
        return Ok(());
    }
    for node_id in nodes {
        let id = node_id.clone();
        let loaded = read(store, move |view| {
            Ok((view.get::<Node>(&id)?, view.find::<Task>(By::NodeId(id))?))
        });
        let (node, tasks) = loaded.await?;
        if task::is_down_drained_or_removed(node.as_deref()) {
            let live = tasks.iter().filter(|task| task::is_runnable(task));
            pass.pending.tasks.extend(live.map(|task| task.id.clone()));
        }
        let Some(node) = node else {
            delete_tasks_of_removed_node(store, tasks, &services).await?;
            continue;
        };
        let mut by_service: BTreeMap<String, Vec<Arc<Task>>> = BTreeMap::new();
        for task in tasks {
            let tasks = by_service.entry(task.service_id.clone()).or_default();
            tasks.push(task);
        }
        let mut missing = Vec::new();
        for (service, requirements) in services.values() {
            let tasks = by_service.remove(&service.id).unwrap_or_default();
            if !requirements.can_create_on(&node) {
                continue;
            }
            let in_slot = occupants(service, tasks, pass);
            if in_slot.is_empty() {
                missing.push((Arc::clone(service), node_id.clone()));
            } else if is_in_progress(service)
                || in_slot.len() > 1
                || in_slot
                    .iter()
                    .any(|task| is_dirty(service, task, Some(&*node)))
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
    update_in_batches(
        store,
        ids,
        "delete a task of a removed node",
        |tx, id: &String| match tx.get::<Task>(id)? {
            Some(task) if tx.get::<Node>(&task.node_id)?.is_none() => tx.delete::<Task>(id),
            _ => Ok(()),
        },
    )
    .await?;
    Ok(())
}
