//! The scheduler, which assigns pending tasks to nodes.
//!
//! An assignment is permanent. A task with a preassigned node, such as a global task, is only
//! checked against that node. A task that fits nowhere stays pending with the reason in its status,
//! and is retried after a relevant change.
//!
//! The scheduler keeps an in-memory model of the cluster ([`State`]). Each scheduling round, or
//! *pass*, makes decisions on the model without I/O, and the decisions are then revalidated and
//! committed in batches.
//!
//! - [`state`]: the model of tasks, on top of the node usage and filters of
//!   [`crate::services::model::filters`].
//! - [`queue`]: pending tasks, in groups of interchangeable ones.
//! - [`placement`], [`failures`]: node ranking.
//! - `volumes`: the node affinity that follows from a task's local volumes.
//! - `successors`: tasks that replace a running one.
//! - [`debounce`], [`pass`], [`commit`]: timing, making and committing decisions.
//! - [`survey`], [`rebalance`], [`forecast`]: queries for explanations, rebalancing and drains.
//!
//! A task's cluster volumes are chosen with its node, from [`Reservations`]. The transaction that
//! assigns the task also requests their attachment.

pub mod commit;
mod debounce;
mod failures;
pub(crate) mod forecast;
mod load;
mod pass;
mod placement;
mod queue;
pub(crate) mod rebalance;
pub mod state;
mod successors;
pub(crate) mod survey;
#[cfg(test)]
mod tests;
mod volumes;

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prost_types::Timestamp;
use tokio::time::Instant;

use crate::api::task::{PENDING, RUNNING};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{Now, Reconciler, update_in_batches};
use crate::services::leader::scan::{TaskLoader, load_alone};
use crate::services::leader::waits::Wait;
use crate::services::model::csi::reservations::Reservations;
use crate::services::model::filters::nodes::Nodes;
use crate::services::model::volumes::homes::Homes;
use crate::services::model::volumes::maintenance::{self, MaintenanceOp};
use crate::storage::{By, EventBatch, Interest, ReadTx, RecordTable, Store, StoreError, Table};
use commit::{CommitResult, Decision};
use state::State;

/// Time for which edits of volume records accumulate before a pass stores them.
const RECORD_DELAY: Duration = Duration::from_millis(50);

/// A read-only handle to the scheduler's model. It outlives leadership terms and refers to the
/// model of the current one. Its queries return `None` while no model is loaded.
#[derive(Debug, Default, Clone)]
pub(crate) struct SchedulerView(Arc<Mutex<Weak<Mutex<State>>>>);

impl SchedulerView {
    fn state(&self) -> Arc<Mutex<State>> {
        let state = self.0.lock().upgrade();
        state.unwrap_or_default()
    }

    /// Copies the model without its individual tasks, or returns `None` if it is not loaded.
    fn copy(&self) -> Option<State> {
        let state = self.state();
        let state = state.lock();
        if !state.loaded {
            return None;
        }
        Some(State::new(
            state.nodes.copy(|_| true),
            state.failures.clone(),
        ))
    }

    /// Returns the model's node usage counters, for comparison with a recount.
    #[cfg(test)]
    pub(crate) fn counts(&self) -> Vec<String> {
        self.state().lock().nodes.counts()
    }
}

/// The scheduler's reconciler.
#[derive(Debug, Default)]
pub(crate) struct SchedulerLoop {
    /// Each leadership term has its own model, because the previous term's `load` may still be
    /// running on the blocking pool and writing to the old one.
    state: Arc<Mutex<State>>,
    /// The time of the next pass if nothing changes.
    next_pass_at: Option<Instant>,
}

impl SchedulerLoop {
    /// Creates a reconciler whose model is visible through `view`.
    pub(crate) fn with_view(view: SchedulerView) -> SchedulerLoop {
        let scheduler = SchedulerLoop::default();
        *view.0.lock() = Arc::downgrade(&scheduler.state);
        scheduler
    }
}

/// The task assignments and other writes that one scheduling round has decided on.
pub struct Pass {
    decisions: Vec<Decision>,
    maintenance_ops: Vec<MaintenanceOp>,
    now: Timestamp,
}

impl TaskLoader for SchedulerLoop {
    /// The scheduler's new cache of the cluster. It is built without the lock, so that no query
    /// waits for the load.
    type Partial = State;

    fn loads_tasks_in(_desired: i32, observed: i32) -> bool {
        (PENDING..=RUNNING).contains(&observed)
    }

    fn begin_load(&mut self, view: &ReadTx, _now: Now) -> Result<State, StoreError> {
        let old = std::mem::take(&mut *self.state.lock());
        // Keep the record of recent task failures, which cannot be rebuilt from the store.
        let mut state = State::new(Nodes::default(), old.failures);

        state.volumes = Homes::read_records(view)?;
        state.nodes.reservations = Reservations::read(view)?;
        view.each::<Service>(By::All, |service| {
            state.observe_service(service);
        })?;
        Ok(state)
    }

    fn load_task(&mut self, state: &mut State, task: &Arc<Task>, now: Now) {
        state.observe_task(task, now.instant);
    }

    fn finish_load(&mut self, mut state: State, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        view.each::<Node>(By::All, |node| {
            state.observe_node(node);
        })?;
        state.finish_load();

        *self.state.lock() = state;
        self.next_pass_at = Some(now.instant);
        Ok(())
    }
}

impl Reconciler for SchedulerLoop {
    type Work = Pass;
    type Outcome = Vec<(Arc<str>, CommitResult)>;
    const NAME: &'static str = "scheduler";

    /// The pause between scheduling rounds during a burst is long enough for each node to get
    /// several tasks per round. They then share an assignment message, and the allocator attaches
    /// the node to all their networks in one write.
    const BURST_COOLDOWN: Duration = Duration::from_millis(500);

    fn interests(&self) -> Vec<Interest> {
        use RecordTable::{ClusterVolume, LocalVolume, SharedDirectories, VolumePin};
        use Table::{Cluster, Node, Service, Task, Volume};
        let objects = [Task, Node, Service, Cluster, Volume].map(Interest::Table);
        let records =
            [ClusterVolume, LocalVolume, SharedDirectories, VolumePin].map(Interest::Records);
        objects.into_iter().chain(records).collect()
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        load_alone(self, view, now)
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        let mut state = self.state.lock();
        for change in &batch.changes {
            state.observe(change, now.instant);
        }

        // Volume records change whenever tasks start. They have their own timer, because resetting
        // the debounce for each would delay the placement of other tasks.
        if state.volumes.needs_maintenance() {
            let due = now.instant + RECORD_DELAY;
            self.next_pass_at = Some(self.next_pass_at.map_or(due, |at| at.min(due)));
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let debounce_due = self.state.lock().debounce.due();
        debounce_due.into_iter().chain(self.next_pass_at).min()
    }

    fn plan(&mut self, now: Now) -> Option<Pass> {
        let mut state = self.state.lock();
        if let Some(delay) = state.debounce.clear() {
            Wait::Debounce.record(Self::NAME, delay);
        }
        debug_assert!(
            state.usage_matches_recount(),
            "node usage differs from the sum of its tasks"
        );

        let (decisions, next_pass_at) = state.pass(now.instant);
        self.next_pass_at = next_pass_at;

        let maintenance_ops = state.volumes.take_maintenance();
        (!decisions.is_empty() || !maintenance_ops.is_empty()).then_some(Pass {
            decisions,
            maintenance_ops,
            now: now.wall,
        })
    }

    async fn perform(store: Store, work: Pass) -> Result<Self::Outcome, StoreError> {
        // Write the volume records first, because the decisions are validated against them.
        update_in_batches(
            &store,
            work.maintenance_ops,
            "record a volume",
            maintenance::apply,
        )
        .await?;
        commit::write(store, work.decisions, work.now).await
    }

    fn settle(&mut self, results: Vec<(Arc<str>, CommitResult)>, now: Now) {
        let mut state = self.state.lock();
        for (task_id, result) in results {
            if let CommitResult::Rejected(task) = result {
                state.undo_decision(&task_id, task.as_deref(), now.instant);
            }
        }
    }
}
