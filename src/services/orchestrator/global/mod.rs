//! Global services and global jobs: one task on every node that suits.
//!
//! Tasks exist only where they can run: on nodes that satisfy the service's constraints, take tasks and have
//! an executor for the image. A node that changes gets or loses the tasks of all services; a service that
//! changes is looked at on all nodes. What a task has ended or failed for is decided as for replicated
//! services, but a replacement never leaves its node.

mod place;
#[cfg(test)]
mod tests;
mod visit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::delays::DelayedStart;
use super::jobs::slot_of;
use super::mode::{FamilyService, Orchestrator, Pass, ServiceMode};
use super::restart::{RestartContext, restart};
use super::slots;
use super::stop::StopReason;
use super::task::{self, REMOVE, SHUTDOWN, SlotKey};
use super::updater::is_rolling_back;
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{each_in_batches, read};
use crate::storage::{By, ReadTx, Store, StoreError, Tx};
use place::{Place, Wants, create_where_free};

/// The leader service.
pub type GlobalOrchestrator = FamilyService<PerNode>;

/// The machine behind it.
pub type Global = Orchestrator<PerNode>;

/// The family of services with one task per node. What it needs to know is in the store.
#[derive(Debug, Default)]
pub struct PerNode;

impl ServiceMode for PerNode {
    const NAME: &'static str = "global-orchestrator";
    const FOLLOWS_NODES: bool = true;

    fn owns(service: &Service) -> bool {
        task::is_by_node(service)
    }

    /// A task is replaced on its own node or not at all.
    fn mend(
        tx: &mut Tx,
        task: &Task,
        service: &Service,
        context: &mut RestartContext<'_>,
    ) -> Result<Option<DelayedStart>, StoreError> {
        let node = tx.get::<Node>(&task.node_id)?;
        if node.is_some_and(|node| is_open(service, &node)) {
            return restart(tx, task, service, context);
        }
        let why = StopReason::of_loss(tx, task)?;
        task::raise_desired(tx, &task.id, SHUTDOWN, &why).map(|_| None)
    }

    async fn visit_nodes(
        store: &Store,
        pass: &mut Pass<PerNode>,
        nodes: BTreeSet<String>,
    ) -> Result<(), StoreError> {
        visit::nodes(store, pass, nodes).await
    }

    async fn reconcile(
        store: &Store,
        pass: &mut Pass<PerNode>,
        service_id: &str,
    ) -> Result<bool, StoreError> {
        let id = service_id.to_owned();
        let Some(found) = read(store, move |view| Found::load(view, id)).await? else {
            return Ok(false);
        };
        let service = Arc::clone(&found.service);
        let plan = found.plan(pass);
        if !task::is_job(&service) {
            pass.updated.survey(store, &service, plan.held).await?;
        }
        let near = By::ServiceId(service.id.clone());
        let free = plan.free.into_iter();
        let openings = free.map(|node_id| (Arc::clone(&service), node_id));
        create_where_free(store, &pass.maker, near, openings.collect()).await?;
        each_in_batches(store, plan.misplaced, "stop a task", |tx, id| {
            let Some(task) = tx.get::<Task>(id)? else {
                return Ok(());
            };
            let why = StopReason::of_loss(tx, &task)?;
            task::raise_desired(tx, id, SHUTDOWN, &why).map(|_| ())
        })
        .await?;
        each_in_batches(store, plan.outlived, "remove a task", |tx, id| {
            task::raise_desired(tx, id, REMOVE, &StopReason::NextIteration)
        })
        .await?;
        Ok(false)
    }
}

/// Whether a service has a task on this node, and a new one if that ends.
pub fn is_open(service: &Service, node: &Node) -> bool {
    Wants::of(service).place(node) == Place::Open
}

/// A service, its tasks and all nodes.
struct Found {
    service: Arc<Service>,
    tasks: Vec<Arc<Task>>,
    nodes: Vec<Arc<Node>>,
}

/// What one look at a service has shown.
#[derive(Default)]
struct Plan {
    /// Nodes that want a task.
    free: Vec<String>,
    /// The tasks that hold the service's place on the others.
    held: Vec<Vec<Arc<Task>>>,
    /// Tasks that have no business where they are.
    misplaced: Vec<String>,
    /// Tasks of other iterations of a job.
    outlived: Vec<String>,
}

impl Found {
    /// `None` if the service is gone, or none of ours.
    fn load(view: &ReadTx, service_id: String) -> Result<Option<Found>, StoreError> {
        let service = view.get::<Service>(&service_id)?;
        let Some(service) = service.filter(|service| PerNode::owns(service)) else {
            return Ok(None);
        };
        let mut nodes = view.find::<Node>(By::All)?;
        nodes.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(Some(Found {
            service,
            tasks: view.find::<Task>(By::ServiceId(service_id))?,
            nodes,
        }))
    }

    fn plan(self, pass: &mut Pass<PerNode>) -> Plan {
        let mut plan = Plan::default();
        let mut by_node: BTreeMap<String, Vec<Arc<Task>>> = BTreeMap::new();
        for task in self.tasks {
            if !task::is_outlived(&task, &self.service) {
                by_node.entry(task.node_id.clone()).or_default().push(task);
            } else if task.desired_state < REMOVE {
                plan.outlived.push(task.id.clone());
            }
        }
        let wants = Wants::of(&self.service);
        for node in self.nodes {
            let tasks = by_node.remove(&node.id).unwrap_or_default();
            match wants.place(&node) {
                Place::Unfit => plan.misplaced.extend(live(&tasks)),
                Place::Closed => {}
                Place::Open => {
                    let holders = holders(&self.service, tasks, pass);
                    if !holders.is_empty() {
                        plan.held.push(holders);
                    } else if wants.opens_on(&node) {
                        plan.free.push(node.id.clone());
                    }
                }
            }
        }
        // What is left is on nodes that do not exist.
        plan.misplaced
            .extend(by_node.values().flat_map(|tasks| live(tasks)));
        plan
    }
}

/// IDs of the tasks that are meant to go on and have not done their work yet.
fn live(tasks: &[Arc<Task>]) -> impl Iterator<Item = String> {
    let live = tasks
        .iter()
        .filter(|task| task::is_runnable(task) && !task::is_done(task));
    live.map(|task| task.id.clone())
}

/// The tasks that hold a service's place on a node; none if the place is free.
fn holders(service: &Service, tasks: Vec<Arc<Task>>, pass: &mut Pass<PerNode>) -> Vec<Arc<Task>> {
    if task::is_job(service) {
        return match slot_of(&tasks, service, &mut pass.history) {
            Some(_) => tasks,
            None => Vec::new(),
        };
    }
    // A rollback replaces whatever it finds, so a task that has ended for good does not count.
    let refill = is_rolling_back(service);
    let held = slots::holders(tasks, |last| {
        let key = SlotKey::of(last, service);
        !refill && !pass.history.should_restart(last, &key, false)
    });
    held.unwrap_or_default()
}
