//! Batched writes of node and task statuses.
//!
//! After an idle period the first report is written immediately. Later ones are batched for as long
//! as the previous write took, up to [`BATCH_DELAY_MAX`]. Reports for the same object are
//! merged, and callers wait when too many task reports are queued.
//!
//! Writes that fail transiently stay queued. The queue is dropped when the leadership term ends,
//! since agents report everything again to the next leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;
use tracing::{error, warn};

use super::error::DispatcherError;
use super::registry::Registry;
use super::settings::AGENT_TIMEOUT;
use super::writes::{NodeUpdate, Outcome, TaskReport, Write, WriteContext};
use crate::api::time;
use crate::api::types::{Task, TaskState};
use crate::services::leader::Term;
use crate::services::leader::waits::Wait;
use crate::services::model::restore::Inventory;
use crate::storage::{By, ProposeError, Store, StoreError};

/// The name of the flush loop in metrics.
const LOOP_NAME: &str = "status-writer";
/// Maximum time from the end of a successful flush to the start of the next, if writes are queued.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(20);
/// Number of queued task or node writes that triggers an immediate flush.
const BATCH_WRITES_MAX: usize = 10_000;
/// Size of the queued status reports above which callers wait.
const QUEUED_BYTES_MAX: usize = 64 * 1024 * 1024;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Task reports are written in chunks of this many, which fill four raft entries.
const REPORTS_PER_CHUNK: usize = 800;

#[derive(Default)]
struct WriteQueue {
    tasks: BTreeMap<String, TaskReport>,
    task_bytes: usize,
    nodes: BTreeMap<Arc<str>, NodeUpdate>,
    nodes_to_orphan: BTreeSet<Arc<str>>,
    /// Node ID and volume ID, at most once for each stored publish status.
    unpublished: BTreeSet<(Arc<str>, String)>,
    inventories: BTreeMap<Arc<str>, Inventory>,
}

impl WriteQueue {
    fn is_empty(&self) -> bool {
        self.tasks.is_empty()
            && self.nodes.is_empty()
            && self.nodes_to_orphan.is_empty()
            && self.unpublished.is_empty()
            && self.inventories.is_empty()
    }

    fn has_full_batch(&self) -> bool {
        self.tasks.len().max(self.nodes.len()) >= BATCH_WRITES_MAX
    }

    /// Queues a report unless one with a later state is already queued.
    fn put_task(&mut self, report: TaskReport) {
        match self.tasks.get(&report.task_id) {
            Some(queued) if queued.status.state > report.status.state => return,
            Some(queued) => self.task_bytes -= queued.bytes(),
            None => {}
        }
        self.task_bytes += report.bytes();
        self.tasks.insert(report.task_id.clone(), report);
    }

    /// Requeues a failed write. A write to the same object that was queued in the meantime takes
    /// precedence, unless it would move a task to an earlier state.
    fn requeue(&mut self, write: Write) {
        match write {
            Write::Node(node_id, older) => {
                let update = match self.nodes.remove(&node_id) {
                    Some(newer) => NodeUpdate::merge(older, newer),
                    None => older,
                };
                self.nodes.insert(node_id, update);
            }
            Write::Task(report) => {
                let newer = self.tasks.get(&report.task_id);
                if newer.is_none_or(|newer| newer.status.state < report.status.state) {
                    self.put_task(report);
                }
            }
            Write::Orphan(node_id, _) => {
                self.nodes_to_orphan.insert(node_id);
            }
            Write::Inventory(node_id, older) => {
                self.inventories.entry(node_id).or_insert(older);
            }
            Write::Unpublished(node_id, volume_id) => {
                self.unpublished.insert((node_id, volume_id));
            }
        }
    }
}

/// The write queue and its flush loop.
pub(crate) struct Writer {
    store: Store,
    queued_reports_max: usize,
    /// This leader's node ID, recorded in task statuses.
    applied_by: String,
    registry: Arc<Mutex<Registry>>,
    queued: Mutex<WriteQueue>,
    flush_needed: Notify,
    /// Notified when a flush starts and empties the queue.
    drained: Notify,
    /// True while a full batch is waiting to be written.
    backlogged: watch::Sender<bool>,
}

impl Writer {
    pub(crate) fn new(
        term: &Term,
        registry: Arc<Mutex<Registry>>,
        queued_reports_max: usize,
    ) -> Writer {
        Writer {
            store: term.store.clone(),
            queued_reports_max,
            applied_by: term.node_id.clone(),
            registry,
            queued: Mutex::default(),
            flush_needed: Notify::new(),
            drained: Notify::new(),
            backlogged: watch::Sender::new(false),
        }
    }

    /// Returns a flag that is set while at least `BATCH_WRITES_MAX` task or node writes wait.
    pub(crate) fn backlogged(&self) -> watch::Receiver<bool> {
        self.backlogged.subscribe()
    }

    /// Queues a node update.
    pub(crate) fn update_node(&self, node_id: Arc<str>, update: NodeUpdate) {
        self.with_queue(|queued| {
            let update = match queued.nodes.remove(&node_id) {
                Some(older) => NodeUpdate::merge(older, update),
                None => update,
            };
            queued.nodes.insert(node_id, update);
        });
    }

    /// Queues a node update. The receiver completes when it is committed.
    pub(crate) fn update_node_with_ack(
        &self,
        node_id: &str,
        mut update: NodeUpdate,
    ) -> oneshot::Receiver<Result<(), DispatcherError>> {
        let (sender, receiver) = oneshot::channel();
        update.waiters.push(sender);
        self.update_node(node_id.into(), update);
        receiver
    }

    /// Queues the orphaning of a node's tasks.
    pub(crate) fn orphan_tasks_of(&self, node_id: Arc<str>) {
        self.with_queue(|queued| queued.nodes_to_orphan.insert(node_id));
    }

    /// Queues the report that a node no longer has a volume mounted.
    pub(crate) fn confirm_unpublished(&self, node_id: Arc<str>, volume_id: String) {
        self.with_queue(|queued| queued.unpublished.insert((node_id, volume_id)));
    }

    /// Queues the tasks that a node has listed after a restore.
    pub(crate) fn store_inventory(&self, node_id: &Arc<str>, inventory: Inventory) {
        self.with_queue(|queued| queued.inventories.insert(node_id.clone(), inventory));
    }

    /// Queues all of the reports or none, waiting up to [`AGENT_TIMEOUT`] for capacity.
    pub(crate) async fn report_tasks(
        &self,
        mut reports: Vec<TaskReport>,
    ) -> Result<(), DispatcherError> {
        let deadline = Instant::now() + AGENT_TIMEOUT;

        // The queue takes all reports if it is below its limits, even if it then exceeds them.
        let mut try_queue = |queued: &mut WriteQueue| {
            let has_capacity = queued.tasks.len() < self.queued_reports_max
                && queued.task_bytes < QUEUED_BYTES_MAX;
            if has_capacity {
                reports.drain(..).for_each(|report| queued.put_task(report));
            }
            has_capacity
        };

        loop {
            let drained = self.drained.notified();
            if self.with_queue(&mut try_queue) {
                return Ok(());
            }
            tokio::time::timeout_at(deadline, drained)
                .await
                .map_err(|_| DispatcherError::Busy("task statuses".to_owned()))?;
        }
    }

    /// Lets `change` modify the queue, and wakes the flush loop if the queue became non-empty or
    /// now holds a full batch.
    fn with_queue<R>(&self, change: impl FnOnce(&mut WriteQueue) -> R) -> R {
        let mut queued = self.queued.lock();
        let was_empty = queued.is_empty();
        let was_full = queued.has_full_batch();
        let result = change(&mut queued);

        let is_full = queued.has_full_batch();
        if is_full != was_full {
            self.backlogged.send_replace(is_full);
        }
        if (was_empty && !queued.is_empty()) || (is_full && !was_full) {
            self.flush_needed.notify_one();
        }
        result
    }

    /// Flushes the queue until the future is dropped. Fails only if the store is unusable.
    pub(crate) async fn run(&self) -> anyhow::Result<()> {
        let mut next_flush = Instant::now();
        loop {
            self.wait_for_batch(next_flush).await;

            let started = Instant::now();
            let flushed = Wait::Commit.measure(LOOP_NAME, self.flush()).await;
            // Slower writes benefit from larger batches.
            next_flush = Instant::now() + started.elapsed().min(BATCH_DELAY_MAX);

            if let Err(error) = flushed {
                if matches!(error, StoreError::Closed | StoreError::Disk(..)) {
                    return Err(error).context("cannot write status reports");
                }
                warn!(%error, "cannot write status reports; retrying");
                next_flush = Instant::now() + RETRY_DELAY;
                tokio::time::sleep_until(next_flush).await;
            }
        }
    }

    /// Waits until the queue holds a full batch, or is non-empty and `next_flush` has passed.
    async fn wait_for_batch(&self, next_flush: Instant) {
        let mut queued_since = None;
        loop {
            let (empty, full) = {
                let queued = self.queued.lock();
                (queued.is_empty(), queued.has_full_batch())
            };
            if !empty {
                let now = Instant::now();
                let queued_since = *queued_since.get_or_insert(now);
                if full || now >= next_flush {
                    Wait::Cooldown.record(LOOP_NAME, now - queued_since);
                    return;
                }
            }

            tokio::select! {
                biased;
                () = self.flush_needed.notified() => {}
                () = tokio::time::sleep_until(next_flush), if !empty => {}
            }
        }
    }

    /// Writes the queue. Node updates go first, because a registering agent waits for its update.
    /// Those that arrive during the flush are written between the chunks of task reports.
    async fn flush(&self) -> Result<(), StoreError> {
        let queued = self.with_queue(std::mem::take);
        self.drained.notify_waiters();

        // Keep going after a failure, so that every write is either stored or requeued.
        let mut nodes = queued.nodes;
        let mut reports = queued.tasks.into_values().map(Write::Task);
        let mut result = Ok(());
        loop {
            let updates = nodes
                .into_iter()
                .map(|(id, update)| Write::Node(id, update))
                .collect();
            result = result.and(self.write_or_requeue(updates).await);

            let chunk = reports.by_ref().take(REPORTS_PER_CHUNK).collect();
            result = result.and(self.write_or_requeue(chunk).await);
            if reports.len() == 0 {
                break;
            }
            nodes = self.with_queue(|queued| std::mem::take(&mut queued.nodes));
        }

        let unpublished = queued
            .unpublished
            .into_iter()
            .map(|(node_id, id)| Write::Unpublished(node_id, id));
        result = result.and(self.write_or_requeue(unpublished.collect()).await);

        // After a restore, a stored inventory lets the node get its first assignments. Those depend
        // on the task statuses that it reported, so the inventory must not be stored before them.
        let inventories = queued
            .inventories
            .into_iter()
            .map(|(node_id, inventory)| Write::Inventory(node_id, inventory));
        if result.is_ok() {
            result = self.write_or_requeue(inventories.collect()).await;
        } else {
            self.requeue(inventories);
        }

        for node_id in queued.nodes_to_orphan {
            result = result.and(self.orphan(node_id).await);
        }
        result
    }

    /// Orphans a node's unfinished tasks if the node is still down.
    async fn orphan(&self, node_id: Arc<str>) -> Result<(), StoreError> {
        let tasks = self
            .store
            .view(|tx| tx.find::<Task>(By::NodeId(node_id.to_string())));
        let writes = tasks?
            .iter()
            .filter(|task| task.status().state <= TaskState::Running as i32)
            .map(|task| Write::Orphan(Arc::clone(&node_id), task.id.clone()))
            .collect();

        self.write_or_requeue(writes).await?;
        self.registry.lock().mark_orphaned(&node_id);
        Ok(())
    }

    async fn write_or_requeue(&self, writes: Vec<Write>) -> Result<(), StoreError> {
        if writes.is_empty() {
            return Ok(());
        }
        match self.write_batch(&writes).await {
            Ok(outcomes) => {
                writes.into_iter().zip(outcomes).for_each(notify_waiters);
                Ok(())
            }
            Err(StoreError::Propose(ProposeError::TooLarge(_))) => {
                self.write_individually(writes).await
            }
            Err(error) => {
                self.requeue(writes.into_iter());
                Err(error)
            }
        }
    }

    fn requeue(&self, writes: impl Iterator<Item = Write>) {
        self.with_queue(|queued| writes.for_each(|write| queued.requeue(write)));
    }

    /// Applies `writes` in as few raft entries as possible, and returns their outcomes in order.
    async fn write_batch(&self, writes: &[Write]) -> Result<Vec<Outcome>, StoreError> {
        let context = WriteContext {
            applied_by: &self.applied_by,
            now: time::now(),
            registry: &self.registry,
        };

        let mut batch = self.store.batch();
        let results = batch
            .update_each(writes, |tx, write| write.apply(tx, &context))
            .await?;

        let mut outcomes = Vec::with_capacity(writes.len());
        for (write, result) in writes.iter().zip(results) {
            match result {
                Ok(outcome) => outcomes.push(outcome),
                Err(error) if is_transaction_error(&error) => return Err(error),
                Err(error) => {
                    error!(%error, write = write.describe(), "cannot store status report");
                    outcomes.push(Outcome::Done);
                }
            }
        }

        batch.commit().await?;
        Ok(outcomes)
    }

    /// Applies writes one by one, so that only an oversized one is dropped. If a transaction fails
    /// for another reason, requeues the remaining writes.
    async fn write_individually(&self, writes: Vec<Write>) -> Result<(), StoreError> {
        let mut writes = writes.into_iter();
        while let Some(write) = writes.next() {
            let outcome = match self.write_batch(std::slice::from_ref(&write)).await {
                Ok(outcomes) => outcomes[0],
                Err(StoreError::Propose(ProposeError::TooLarge(_))) => {
                    error!(
                        write = write.describe(),
                        "status report is too large to store"
                    );
                    Outcome::Done
                }
                Err(error) => {
                    self.requeue(std::iter::once(write).chain(writes));
                    return Err(error);
                }
            };
            notify_waiters((write, outcome));
        }
        Ok(())
    }
}

/// Returns whether an error affects the whole transaction, not only one object.
fn is_transaction_error(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::Propose(_) | StoreError::Closed | StoreError::Disk(..)
    )
}

fn notify_waiters((write, outcome): (Write, Outcome)) {
    if let Write::Node(_, update) = write {
        for waiter in update.waiters {
            // The caller may have stopped waiting.
            let _ = waiter.send(match outcome {
                Outcome::Done => Ok(()),
                Outcome::NotFound => Err(DispatcherError::NodeNotFound),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::TaskStatus;
    use crate::api::types::node_status::State as NodeState;

    fn report(state: TaskState, message: &str) -> TaskReport {
        TaskReport {
            node_id: Arc::from("n1"),
            task_id: "t1".to_owned(),
            status: TaskStatus {
                state: state as i32,
                message: message.to_owned(),
                ..Default::default()
            },
        }
    }

    fn message(queued: &WriteQueue) -> &str {
        &queued.tasks["t1"].status.message
    }

    #[test]
    fn newer_report_wins_unless_state_decreases() {
        let mut queued = WriteQueue::default();
        for (state, text, expected) in [
            (TaskState::Starting, "starting", "starting"),
            (TaskState::Running, "first", "first"),
            (TaskState::Running, "second", "second"),
            (TaskState::Starting, "late", "second"),
        ] {
            queued.put_task(report(state, text));
            assert_eq!(message(&queued), expected);
        }
        assert_eq!(queued.tasks.len(), 1);
        assert_eq!(queued.task_bytes, queued.tasks["t1"].bytes());
    }

    #[test]
    fn requeued_write_yields_to_newer_one_unless_state_decreases() {
        let mut queued = WriteQueue::default();
        queued.put_task(report(TaskState::Running, "newer"));
        queued.requeue(Write::Task(report(TaskState::Running, "older")));
        assert_eq!(message(&queued), "newer");
        queued.requeue(Write::Task(report(
            TaskState::Failed,
            "older, but a later state",
        )));
        assert_eq!(message(&queued), "older, but a later state");

        let update = |state, addr: Option<&str>| NodeUpdate {
            state,
            addr: addr.map(str::to_owned),
            ..Default::default()
        };
        let node_id: Arc<str> = Arc::from("n1");
        let down = update(NodeState::Down, None);
        queued.nodes.insert(Arc::clone(&node_id), down);
        let older = update(NodeState::Ready, Some("10.0.0.1"));
        queued.requeue(Write::Node(Arc::clone(&node_id), older));
        let merged = &queued.nodes[&node_id];
        assert_eq!(merged.state, NodeState::Down);
        assert_eq!(merged.addr.as_deref(), Some("10.0.0.1"));
    }
}
