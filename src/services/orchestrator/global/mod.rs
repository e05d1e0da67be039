//! Global services and global jobs, which run one task on every eligible node.
//!
//! A node is eligible if it is active and not down, satisfies the constraints and has an executor
//! for the image. A node change reconciles all services on that node; a service change reconciles
//! that service on all nodes. Restart policies apply as for replicated services, but a replacement
//! stays on the same node.

mod create;
mod nodes;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::eligibility::{Eligibility, NodeRequirements, is_eligible};
use super::jobs::slot_state;
use super::mode::{Pass, ServiceMode};
use super::reconciler::Orchestrator;
use super::restart::{RestartContext, restart};
use super::slots;
use super::start::DelayedStart;
use super::stop::StopReason;
use super::task::{self, REMOVE, SHUTDOWN, SlotKey};
use super::updater::is_rolling_back;
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{read, update_in_batches};
use crate::storage::{Batch, By, Store, StoreError, Tx};
use create::create_missing;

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

    async fn reconcile_nodes(
        store: &Store,
        pass: &mut Pass<GlobalMode>,
        nodes: BTreeSet<String>,
    ) -> Result<(), StoreError> {
        nodes::reconcile(store, pass, nodes).await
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
    let mut by_node: BTreeMap<String, Vec<Arc<Task>>> = BTreeMap::new();
    for task in tasks {
        if !task::is_stale_iteration(&task, service) {
            by_node.entry(task.node_id.clone()).or_default().push(task);
        } else if task.desired_state < REMOVE {
            plan.stale.push(task.id.clone());
        }
    }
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
    // A rollback also refills slots whose restart policy is exhausted.
    let refill = is_rolling_back(service);
    let occupied = slots::occupants(tasks, |last| {
        let key = SlotKey::of(last, service);
        !refill && !pass.history.should_restart(last, &key)
    });
    occupied.unwrap_or_default()
}
