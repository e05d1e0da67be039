//! The nodes of a plan. Those that are ready do what they are told, and all others do nothing.
//!
//! Their reports are stored by the dispatcher's own writes, but without its sessions. Those would
//! send each node all of its tasks and configs, and need heartbeats throughout a long update.
//!
//! Every node takes the same time for a step. Replicas that may be replaced together are therefore
//! down together, which is the worst case.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::task::{self, ASSIGNED, COMPLETE, READY, RUNNING, SHUTDOWN};
use crate::api::time;
use crate::api::types::volume_publish_status::State;
use crate::api::types::{Node, Task, TaskStatus, Volume};
use crate::services::leader::reconcile::{Now, Reconciler, update_in_batches};
use crate::services::model::csi::state::{confirm_unpublished, is_in_state};
use crate::services::rpc::dispatcher::{TaskReport, Write};
use crate::storage::{By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx};

/// The time in which a node prepares, starts, completes or stops a task, or unmounts a volume.
const STEP_TIME: Duration = Duration::from_secs(1);

/// An operation that a simulated node has begun, and that ends after [`STEP_TIME`].
pub(super) enum Step {
    /// Brings a task to this state.
    Task { id: String, state: i32 },
    /// Mounts or unmounts a cluster volume, as its publish statuses ask.
    Volume { id: String },
}

impl AsRef<str> for Step {
    fn as_ref(&self) -> &str {
        match self {
            Step::Task { id, .. } | Step::Volume { id } => id,
        }
    }
}

/// The control loop that simulates the agents of all nodes.
#[derive(Default)]
pub(super) struct SimulatedNodes {
    /// The operations in progress, by the time at which they end.
    steps: BTreeMap<Instant, Vec<Step>>,
}

impl SimulatedNodes {
    fn begin(&mut self, step: Step, now: Now) {
        self.steps
            .entry(now.instant + STEP_TIME)
            .or_default()
            .push(step);
    }

    fn observe_task(&mut self, task: &Task, now: Now) {
        // A standalone container ends when its owner says so, and no action concerns it.
        if !task.service_id.is_empty()
            && let Some(state) = next_state(task.desired_state, task::observed_state(task))
        {
            let id = task.id.clone();
            self.begin(Step::Task { id, state }, now);
        }
    }

    fn observe_volume(&mut self, volume: &Volume, now: Now) {
        let id = volume.id.clone();
        self.begin(Step::Volume { id }, now);
    }
}

impl Reconciler for SimulatedNodes {
    type Work = Vec<Step>;
    type Outcome = ();
    const NAME: &'static str = "nodes";

    fn interests(&self) -> Vec<Interest> {
        vec![Interest::Table(Table::Task), Interest::Table(Table::Volume)]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        view.each_task_in_states(
            |desired, observed| next_state(desired, observed).is_some(),
            |task| self.observe_task(task, now),
        )?;
        view.each::<Volume>(By::All, |volume| self.observe_volume(volume, now))
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            if let Some(task) = change.get::<Task>() {
                self.observe_task(task, now);
            } else if let Some(volume) = change.get::<Volume>() {
                self.observe_volume(volume, now);
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.steps.keys().next().copied()
    }

    fn plan(&mut self, now: Now) -> Option<Vec<Step>> {
        let mut due = Vec::new();
        while let Some(entry) = self.steps.first_entry()
            && *entry.key() <= now.instant
        {
            due.extend(entry.remove());
        }
        Some(due)
    }

    async fn perform(store: Store, steps: Vec<Step>) -> Result<(), StoreError> {
        let end = |tx: &mut Tx, step: &Step| match step {
            Step::Task { id, state } => report_task(tx, id, *state),
            Step::Volume { id } => report_volume(tx, id),
        };
        update_in_batches(&store, steps, "store a report", end).await?;
        Ok(())
    }
}

/// Returns the next state that a node reports for a task, or `None` if it has nothing to do.
fn next_state(desired: i32, observed: i32) -> Option<i32> {
    if !(ASSIGNED..=RUNNING).contains(&observed) {
        return None;
    }
    if desired >= SHUTDOWN {
        return Some(SHUTDOWN);
    }
    [READY, RUNNING, COMPLETE]
        .into_iter()
        .find(|state| observed < *state && *state <= desired)
}

fn is_ready(tx: &Tx, node_id: &str) -> Result<bool, StoreError> {
    Ok(tx
        .get::<Node>(node_id)?
        .is_some_and(|node| task::is_ready(&node)))
}

/// Reports that a task has reached `state`, if that is still its next one.
fn report_task(tx: &mut Tx, id: &str, state: i32) -> Result<(), StoreError> {
    let Some(task) = tx.get::<Task>(id)? else {
        return Ok(());
    };
    let next = next_state(task.desired_state, task::observed_state(&task));
    if next != Some(state) || !is_ready(tx, &task.node_id)? {
        return Ok(());
    }

    // A task is prepared only once its cluster volumes are attached to its node.
    if state == READY {
        for attachment in &task.volumes {
            let volume = tx.get::<Volume>(&attachment.id)?.unwrap_or_default();
            if !is_in_state(&volume, &task.node_id, State::Published) {
                return Ok(());
            }
        }
    }

    let report = TaskReport {
        node_id: task.node_id.as_str().into(),
        task_id: task.id.clone(),
        status: TaskStatus {
            state,
            timestamp: Some(time::now()),
            ..TaskStatus::default()
        },
    };
    Write::Task(report).apply_without_session(tx)
}

/// Unmounts a volume where that is asked for, and prepares the tasks that have waited for it.
fn report_volume(tx: &mut Tx, id: &str) -> Result<(), StoreError> {
    let volume = tx.get::<Volume>(id)?.unwrap_or_default();
    for status in &volume.publish_status {
        if is_ready(tx, &status.node_id)? {
            confirm_unpublished(tx, id, &status.node_id)?;
        }
    }

    for task in tx.find::<Task>(By::VolumeAttachment(id.to_owned()))? {
        report_task(tx, &task.id, READY)?;
    }
    Ok(())
}
