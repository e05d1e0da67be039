//! The interface between an orchestrator and its service mode.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use super::history::RestartHistory;
use super::restart::{RestartContext, restart};
use super::start::{DelayedStart, DueStart};
use super::task::{self, TaskFactory};
use super::updater::{PlannedStep, UpdateResults};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::read;
use crate::storage::{Action, Batch, By, Store, StoreError, Tx};

/// The mode-specific part of an orchestrator. The value holds state that is cached between passes
/// and reset on reload.
pub trait ServiceMode: Debug + Default + Send + Sync + 'static {
    /// Short name for log messages.
    const NAME: &'static str;
    /// Whether this mode removes the tasks of deleted services of any mode. Exactly one does.
    const REMOVES_OWNERLESS_TASKS: bool = false;
    /// Whether tasks are bound to nodes, so that a change to a healthy node may require new tasks.
    const NODE_BOUND: bool = false;
    /// Whether this mode supports [`super::rebalance`].
    const SUPPORTS_REBALANCE: bool = false;

    /// Returns true if the service has this mode.
    fn owns(service: &Service) -> bool;

    /// Queues mode-specific work for a task event.
    fn queue_for_task(_pending: &mut Pending, _task: &Task, _action: Action) {}

    /// Drops the cached state of a service that has been removed.
    fn forget(&mut self, _service_id: &str) {}

    /// Handles a runnable task that has terminated or must leave its node. Restarts it by default.
    fn repair_task(
        tx: &mut Tx,
        task: &Task,
        service: &Service,
        context: &mut RestartContext<'_>,
    ) -> Result<Option<DelayedStart>, StoreError> {
        restart(tx, task, service, context)
    }

    /// Handles changed nodes. By default, queues their tasks that have terminated or must move.
    fn reconcile_nodes(
        store: &Store,
        pass: &mut Pass<Self>,
        nodes: BTreeSet<String>,
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        async move {
            for node_id in nodes {
                let (node, tasks) = read_node_and_tasks(store, node_id).await?;
                for task in tasks {
                    if task::needs_repair(&task, task::must_leave(&task, node.as_deref())) {
                        pass.pending.tasks.insert(task.id.clone());
                    }
                }
            }
            Ok(())
        }
    }

    /// Reconciles one service. Queues it in `pass.pending` again if work remains.
    ///
    /// Writes to `batch` are committed at the end of the pass, so that services share raft entries.
    fn reconcile(
        store: &Store,
        batch: &mut Batch,
        pass: &mut Pass<Self>,
        service_id: &str,
    ) -> impl Future<Output = Result<(), StoreError>> + Send;
}

/// Queued work, bounded by the number of stored objects.
#[derive(Debug, Default, PartialEq)]
pub struct Pending {
    pub services: BTreeSet<String>,
    pub removed_services: BTreeSet<String>,
    /// Tasks whose service was missing when the state was loaded.
    pub ownerless: BTreeSet<String>,
    /// Tasks that may need repair.
    pub tasks: BTreeSet<String>,
    /// IDs of the nodes that have changed.
    pub nodes: BTreeSet<String>,
    /// Job slots whose state must be recomputed, by service ID.
    pub slots: BTreeMap<String, BTreeSet<u64>>,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        *self == Pending::default()
    }
}

/// The input, working state and result of one pass.
pub struct Pass<M> {
    /// The work to do. The services and slots that remain afterwards need another pass.
    pub pending: Pending,
    /// The service to begin with, or empty for the one with the lowest ID. Afterwards, the
    /// first service that the pass did not reach.
    pub first_service_id: String,
    /// Tasks whose start was delayed and should be tried now.
    pub starts: Vec<DueStart>,
    /// Tasks whose start this pass has delayed or found blocked.
    pub waiting: Vec<DelayedStart>,
    pub history: RestartHistory,
    pub mode: M,
    /// Update steps that are due.
    pub updates: Vec<PlannedStep>,
    /// Results of update steps, and the outdated slots found in the reconciled services.
    pub update_results: UpdateResults,
    pub factory: TaskFactory,
}

/// Reads a node (`None` if it was removed) and all tasks on it.
pub async fn read_node_and_tasks(
    store: &Store,
    id: String,
) -> Result<(Option<Arc<Node>>, Vec<Arc<Task>>), StoreError> {
    read(store, move |view| {
        Ok((view.get(&id)?, view.find(By::NodeId(id))?))
    })
    .await
}
