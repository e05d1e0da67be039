//! What becomes of the tasks of a node that has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::place::{Wants, create_where_free};
use super::{PerNode, holders};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{each_in_batches, read};
use crate::services::orchestrator::mode::{Pass, ServiceMode as _};
use crate::services::orchestrator::task;
use crate::services::orchestrator::updater::is_dirty;
use crate::storage::{By, ReadTx, Store, StoreError};

/// A node as it is now, and its tasks.
struct Visited {
    node: Option<Arc<Node>>,
    tasks: Vec<Arc<Task>>,
}

/// Gives nodes the tasks they lack, and has those looked at that have to go. The tasks that global services had
/// on a node that was removed are deleted with it.
pub async fn nodes(
    store: &Store,
    pass: &mut Pass<PerNode>,
    nodes: BTreeSet<String>,
) -> Result<(), StoreError> {
    let services = read(store, own_services).await?;
    if services.is_empty() {
        return Ok(());
    }
    for node_id in nodes {
        let id = node_id.clone();
        let visited = read(store, move |view| visit(view, &id)).await?;
        if task::is_invalid_node(visited.node.as_deref()) {
            let live = visited.tasks.iter().filter(|task| task::is_runnable(task));
            pass.pending.tasks.extend(live.map(|task| task.id.clone()));
        }
        let Some(node) = visited.node else {
            forget_tasks(store, visited.tasks, &services).await?;
            continue;
        };
        let mut by_service: BTreeMap<String, Vec<Arc<Task>>> = BTreeMap::new();
        for task in visited.tasks {
            let tasks = by_service.entry(task.service_id.clone()).or_default();
            tasks.push(task);
        }
        let mut openings = Vec::new();
        for (service, wants) in services.values() {
            let tasks = by_service.remove(&service.id).unwrap_or_default();
            if !wants.opens_on(&node) {
                continue;
            }
            let held = holders(service, tasks, pass);
            if held.is_empty() {
                openings.push((Arc::clone(service), node_id.clone()));
            } else if held
                .iter()
                .all(|task| is_dirty(service, task, Some(&*node)))
            {
                // An update may have passed the node by while it was paused.
                pass.pending.services.insert(service.id.clone());
            }
        }
        let near = By::NodeId(node_id);
        create_where_free(store, &pass.maker, near, openings).await?;
    }
    Ok(())
}

/// The family's services, and what they ask of nodes.
type Services = BTreeMap<String, (Arc<Service>, Wants)>;

fn own_services(view: &ReadTx) -> Result<Services, StoreError> {
    let mut services = Services::new();
    view.each::<Service>(By::All, |service| {
        if PerNode::owns(service) {
            let wants = Wants::of(service);
            services.insert(service.id.clone(), (Arc::clone(service), wants));
        }
    })?;
    Ok(services)
}

fn visit(view: &ReadTx, node_id: &str) -> Result<Visited, StoreError> {
    Ok(Visited {
        node: view.get::<Node>(node_id)?,
        tasks: view.find::<Task>(By::NodeId(node_id.to_owned()))?,
    })
}

/// Deletes the tasks of global services on a node that is gone. Those of jobs stay: they are its result.
async fn forget_tasks(
    store: &Store,
    mut tasks: Vec<Arc<Task>>,
    services: &Services,
) -> Result<(), StoreError> {
    let is_ours = |task: &Task| {
        let service = services.get(&task.service_id);
        service.is_some_and(|(service, _)| !task::is_job(service))
    };
    tasks.retain(|task| is_ours(task));
    let ids = tasks.iter().map(|task| task.id.clone()).collect();
    each_in_batches(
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
