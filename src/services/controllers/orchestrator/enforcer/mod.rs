//! The constraint enforcer, which evicts a task if its node no longer meets its requirements.
//!
//! When the labels, role or capacity of an active node change, tasks that no longer fit get a stop
//! reason. Their orchestrator then tells them to stop and replaces them, in one transaction. The
//! enforcer does not change a task's state: only an agent can tell that a container has stopped.

mod eviction;
#[cfg(test)]
mod tests;
pub(crate) mod volumes;

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::time::Instant;
use tracing::info;

use crate::api::task;
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Task};
use crate::services::leader::reconcile::{Now, Reconciler, read, update_in_batches};
use crate::services::leader::scan::{TaskLoader, load_alone};
use crate::services::model::facts::StopReason;
use crate::services::model::tasks::lifecycle;
use crate::storage::{
    Action, AnyObject, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx,
};
use eviction::{Evictor, NodeSearch, is_evictable};

/// Number of nodes checked per store view.
const NODES_PER_VIEW: usize = 64;

/// The state of the controller that evicts tasks which no longer fit their node. Each round checks
/// the nodes that have changed since the last round.
#[derive(Debug, Default)]
pub(crate) struct Enforcer {
    changed_nodes: BTreeSet<String>,
    /// The time of the next pass, or `None` if no node has changed.
    due: Option<Instant>,
}

impl TaskLoader for Enforcer {
    type Partial = NodeSearch;

    fn begin_load(&mut self, view: &ReadTx, _now: Now) -> Result<NodeSearch, StoreError> {
        NodeSearch::new(view)
    }

    fn load_task(&mut self, search: &mut NodeSearch, task: &Arc<Task>, _now: Now) {
        search.add(task);
    }

    fn finish_load(
        &mut self,
        search: NodeSearch,
        _view: &ReadTx,
        now: Now,
    ) -> Result<(), StoreError> {
        self.changed_nodes = search.into_node_ids();
        self.due = (!self.changed_nodes.is_empty()).then_some(now.instant);
        Ok(())
    }
}

impl Reconciler for Enforcer {
    /// The IDs of the nodes to check.
    type Work = Vec<String>;
    type Outcome = ();
    const NAME: &'static str = "constraint-enforcer";

    fn interests(&self) -> Vec<Interest> {
        vec![Interest::Table(Table::Node)]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        load_alone(self, view, now)
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            let AnyObject::Node(node) = &change.object else {
                continue;
            };

            let old = change.old::<Node>();
            let changed = old.is_none_or(|old| task::attributes_changed(old, node));
            if change.action != Action::Remove && changed {
                self.changed_nodes.insert(node.id.clone());
                self.due.get_or_insert(now.instant);
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.due
    }

    fn plan(&mut self, _now: Now) -> Option<Vec<String>> {
        self.due.take()?;
        Some(
            std::mem::take(&mut self.changed_nodes)
                .into_iter()
                .collect(),
        )
    }

    async fn perform(store: Store, node_ids: Vec<String>) -> Result<(), StoreError> {
        for nodes in node_ids.chunks(NODES_PER_VIEW) {
            let nodes = nodes.to_vec();
            let tasks_to_evict =
                read(&store, move |view| find_tasks_to_evict(view, &nodes)).await?;
            if tasks_to_evict.is_empty() {
                continue;
            }

            info!(
                count = tasks_to_evict.len(),
                "evicting tasks whose nodes no longer meet their requirements"
            );
            update_in_batches(&store, tasks_to_evict, "evict a task", |tx, id| {
                evict(tx, id)
            })
            .await?;
        }
        Ok(())
    }
}

/// Returns the IDs of the tasks to evict from these nodes. Skips paused and drained nodes.
fn find_tasks_to_evict(view: &ReadTx, node_ids: &[String]) -> Result<Vec<String>, StoreError> {
    // An evictor caches constraints. Use a new one per view, so that they are as recent as the
    // tasks.
    let mut evictor = Evictor::default();

    let mut task_ids = Vec::new();
    for node_id in node_ids {
        if let Some(node) = view.get::<Node>(node_id)?
            && node.spec().availability == Availability::Active as i32
        {
            task_ids.extend(evictor.tasks_to_evict(view, &node)?);
        }
    }
    Ok(task_ids)
}

/// Marks a task as evicted, unless it has terminated or is already shutting down.
fn evict(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    lifecycle::edit(tx, id, |task: &mut Task| {
        if !is_evictable(task) {
            return false;
        }
        StopReason::Constraint(task.node_id.clone()).record(task);
        true
    })
    .map(|_| ())
}
