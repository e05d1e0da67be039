//! The interface between the generic orchestrator and a service mode (replicated, global or job).
//!
//! The orchestrator queues work in [`Pending`] and performs it in passes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use prost_types::Timestamp;

use super::status_check::StatusCheck;
use super::updater::{PlannedStep, UpdateResults};
use super::wakeups::{AT_ONCE, DueTask};
use crate::api::task;
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::read;
use crate::services::model::slot::{WaitLog, Wake};
use crate::services::model::tasks::history::RestartHistory;
use crate::services::model::tasks::lifecycle::{TaskFactory, has_lost_node, needs_restart};
use crate::storage::{Action, Batch, By, Store, StoreError};

/// The mode-specific part of an orchestrator. The value holds state that is cached between passes
/// and reset on reload.
pub(crate) trait ServiceMode: Debug + Default + Send + Sync + 'static {
    /// Short name for log messages.
    const NAME: &'static str;
    /// Whether this mode removes the tasks whose service no longer exists. Exactly one
    /// mode does so, on behalf of all modes.
    const REMOVES_OWNERLESS_TASKS: bool = false;
    /// Whether tasks are bound to nodes, so that a change to a healthy node may require new tasks.
    const NODE_BOUND: bool = false;

    /// Returns true if the service has this mode.
    fn owns(service: &Service) -> bool;

    /// Queues mode-specific work for a task event.
    fn queue_for_task(_pending: &mut Pending, _task: &Task, _action: Action) {}

    /// Drops the cached state of a service that has been removed.
    fn forget(&mut self, _service_id: &str) {}

    /// Handles changed nodes. By default, queues those of their tasks that may need a restart.
    fn reconcile_nodes(
        store: &Store,
        pass: &mut Pass<Self>,
        nodes: BTreeSet<String>,
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        async move {
            for node_id in nodes {
                let (node, tasks) = read_node_and_tasks(store, node_id).await?;
                for task in tasks {
                    if needs_restart(&task, has_lost_node(&task, node.as_deref())) {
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

/// Queued work, as sets of object IDs. Its size is bounded by the number of stored objects.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Pending {
    /// Services to reconcile.
    pub services: BTreeSet<String>,
    pub removed_services: BTreeSet<String>,
    /// Tasks whose service was missing when the state was loaded.
    pub ownerless_tasks: BTreeSet<String>,
    /// Tasks that may need a restart, or whose late result may have made their replacement needless.
    pub tasks: BTreeSet<String>,
    /// Nodes that have changed.
    pub nodes: BTreeSet<String>,
    /// Job slots (replica numbers) whose state must be recomputed, by service ID.
    pub slots: BTreeMap<String, BTreeSet<u64>>,
}

impl Pending {
    pub(super) fn is_empty(&self) -> bool {
        *self == Pending::default()
    }
}

/// The input, working state and result of one round of an orchestrator's reconciliation.
pub(crate) struct Pass<M> {
    /// The work to do. The services and job slots that remain in it afterwards need another pass.
    pub pending: Pending,
    /// The position in the round-robin over `pending.services`: the service to begin with, or empty
    /// for the one with the lowest ID. The pass sets it to the first service that it did not reach.
    pub first_service_id: String,
    /// Input: the blocked tasks whose timer has expired, or whose blocking object has changed.
    pub due_tasks: Vec<DueTask>,
    /// Result: the IDs of the tasks to requeue, each with the timer or event that requeues it.
    pub waits: Vec<(String, Wake)>,
    /// Result: the IDs of the tasks that the next pass should restart. The updater must see a
    /// failure first, because it may roll the service back and so change the spec of the
    /// replacement.
    pub restarts: Vec<String>,
    pub history: RestartHistory,
    pub wait_log: WaitLog,
    pub mode: M,
    /// Input: the steps of rolling updates that are due.
    pub update_steps: Vec<PlannedStep>,
    /// Result: the outcomes of `update_steps`, and the outdated slots that the pass found.
    pub update_results: UpdateResults,
    /// The service status checks that are due. The pass fills in their results.
    pub status_checks: Vec<StatusCheck>,
    pub factory: TaskFactory,
    /// The time at which the orchestrator last loaded its state.
    pub loaded_at: Timestamp,
}

impl<M> Pass<M> {
    /// Has the updater look for outdated tasks in `slots`, which lists the occupants of each slot.
    /// Also resumes the start-first replacements there, which another leader may have begun.
    pub(super) async fn survey(
        &mut self,
        store: &Store,
        service: &Arc<Service>,
        slots: Vec<Vec<Arc<Task>>>,
    ) -> Result<(), StoreError> {
        let overlapping = slots.iter().filter(|tasks| tasks.len() > 1).flatten();
        let started = overlapping.filter(|task| task.desired_state == task::RUNNING);
        self.waits
            .extend(started.map(|task| (task.id.clone(), AT_ONCE)));

        let now = self.factory.now;
        self.update_results.survey(store, service, slots, now).await
    }
}

/// Reads a node (`None` if it was removed) and all tasks on it.
pub(crate) async fn read_node_and_tasks(
    store: &Store,
    id: String,
) -> Result<(Option<Arc<Node>>, Vec<Arc<Task>>), StoreError> {
    read(store, move |view| {
        Ok((view.get(&id)?, view.find(By::NodeId(id))?))
    })
    .await
}
