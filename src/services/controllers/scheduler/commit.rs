//! Commits scheduling decisions, revalidating the task, node and volumes in each transaction.
//!
//! Since the decision, the task may have been told to stop, or the node may have been drained. Such
//! a stale placement is rejected, and the scheduler gets the task as it is now stored so that it
//! can correct its model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost_types::Timestamp;
use tracing::debug;

use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task::{self, ASSIGNED, PENDING, READY, SHUTDOWN};
use crate::api::types::{GenericResource, Node, Task, TaskStatus, VolumeAttachment};
use crate::services::leader::reconcile::update_in_batches;
use crate::services::model::cluster::default_cluster;
use crate::services::model::csi::{claims, owners};
use crate::services::model::facts::{Succession, TaskFacts};
use crate::services::model::filters::Requirements;
use crate::services::model::rollout::status::note_turns;
use crate::services::model::slot::{self, Input, Request};
use crate::services::model::tasks::draining;
use crate::services::model::tasks::lifecycle::{self, IdSource, TaskFactory};
use crate::storage::{ReadTx, Store, StoreError, Tx};

const ASSIGNED_MESSAGE: &str = "scheduler assigned task to node";
const CONFIRMED_MESSAGE: &str = "scheduler confirmed task can run on preassigned node";

/// A scheduling decision for one task.
#[derive(Debug, Clone)]
pub struct Decision {
    pub task_id: Arc<str>,
    pub kind: DecisionKind,
}

impl Decision {
    /// Returns the ID of the drained node on which this decision stops a task.
    fn drained_id(&self) -> Option<&String> {
        match &self.kind {
            DecisionKind::StopPredecessor { drained_id } => drained_id.as_ref(),
            _ => None,
        }
    }
}

impl AsRef<str> for Decision {
    /// Returns the task ID, which is logged if the decision cannot be written.
    fn as_ref(&self) -> &str {
        &self.task_id
    }
}

/// The change that a decision makes to its task.
#[derive(Debug, Clone)]
pub enum DecisionKind {
    /// Assign the task to this node.
    Assign(Placement),
    /// Confirm the task's preassigned node.
    Confirm(Placement),
    /// Record why the task is pending. `node_id` is its preassigned node, or empty.
    KeepPending { node_id: String, reason: String },
    /// Record that the task waits for another service's update to free resources. `None` clears
    /// that.
    AwaitRoom { service_id: Option<String> },
    /// Shut down a task that was told to stop before it was placed.
    ShutDown,
    /// Stop the running task that this task replaces. If the reason is a drain, `drained_id` is the
    /// old task's node, and the stop is skipped if that node is no longer drained.
    StopPredecessor { drained_id: Option<String> },
}

/// A node and the resources that a task claims on it.
#[derive(Debug, Clone)]
pub struct Placement {
    pub node_id: Arc<str>,
    pub requirements: Arc<Requirements>,
    /// The generic resources, such as GPUs, that were chosen for the task.
    pub generic: Vec<GenericResource>,
    /// The cluster volume that was chosen for each claim.
    pub volumes: Vec<VolumeAttachment>,
    /// A note for the operator if this placement leaves a volume's data behind on another node.
    pub volume_note: Option<String>,
    /// The ID of the task being replaced, if the new task takes over its ports and resources.
    pub in_place_of: Option<String>,
}

/// The result of committing a decision.
#[derive(Debug, Clone)]
pub enum CommitResult {
    /// The scheduling decision was stored, or was not an assignment and has become unnecessary.
    Done,
    /// The placement is stale or the write failed. Holds the current task, if it still exists.
    Rejected(Option<Arc<Task>>),
}

/// Commits the decisions and returns the result for each task.
pub async fn write(
    store: Store,
    mut decisions: Vec<Decision>,
    now: Timestamp,
) -> Result<Vec<(Arc<str>, CommitResult)>, StoreError> {
    store.view(|view| postpone_stranded(view, &mut decisions))?;

    let action = "write a scheduling decision";
    let outcomes = update_in_batches(&store, decisions, action, move |tx, decision| {
        apply(tx, decision, now)
    })
    .await?;

    let mut results = Vec::with_capacity(outcomes.len());
    for (decision, outcome) in outcomes {
        let id = decision.task_id;
        let outcome = match outcome {
            Some(outcome) => outcome,
            None => CommitResult::Rejected(store.view(|view| view.get::<Task>(&id))?),
        };
        results.push((id, outcome));
    }
    Ok(results)
}

/// Drops the decisions that would stop an unschedulable replica on a draining node while
/// [other replicas are still moving](draining::keeps_stranded). Stopping the last of those triggers
/// another pass, which makes the dropped decisions again.
fn postpone_stranded(view: &ReadTx, decisions: &mut Vec<Decision>) -> Result<(), StoreError> {
    let mut stranded_by_node: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for decision in decisions.iter() {
        if let Some(node_id) = decision.drained_id()
            && let Some(successor) = view.get::<Task>(&decision.task_id)?
            && let Some(succession) = Succession::of(&successor)
        {
            let stranded_ids = stranded_by_node.entry(node_id.clone()).or_default();
            stranded_ids.insert(succession.predecessor_id.to_string());
        }
    }

    for (node_id, stranded_ids) in &stranded_by_node {
        if draining::keeps_stranded(view, node_id, stranded_ids)? {
            decisions.retain(|decision| decision.drained_id() != Some(node_id));
        }
    }
    Ok(())
}

fn apply(tx: &mut Tx, decision: &Decision, now: Timestamp) -> Result<CommitResult, StoreError> {
    let id = &decision.task_id;
    match &decision.kind {
        DecisionKind::Assign(placement) => {
            return place(tx, id, placement, "", ASSIGNED_MESSAGE, now);
        }
        DecisionKind::Confirm(placement) => {
            return place(
                tx,
                id,
                placement,
                &placement.node_id,
                CONFIRMED_MESSAGE,
                now,
            );
        }
        DecisionKind::KeepPending { node_id, reason } => {
            let edited = edit_pending(tx, id, node_id, |task| set_reason(task, reason, now))?;
            if let Some(task) = edited {
                debug!(
                    target: "decision",
                    slot = short_task_name(&task),
                    task = task.id,
                    reason,
                    "task stays pending"
                );
            }
        }
        DecisionKind::StopPredecessor {
            drained_id: Some(node_id),
        } => stop_stranded(tx, id, node_id, now)?,
        DecisionKind::StopPredecessor { drained_id: None } => {
            slot::advance_task(tx, id, &Input::new(now, Request::Room(id)))?;
        }
        DecisionKind::AwaitRoom { service_id } => await_room(tx, id, service_id.as_deref())?,
        DecisionKind::ShutDown => {
            edit_pending(tx, id, "", |task| shut_down(task, now))?;
        }
    }
    Ok(CommitResult::Done)
}

/// Binds a pending task to a node, unless the placement has become stale. `current_node_id` is the
/// task's preassigned node, or empty.
fn place(
    tx: &mut Tx,
    id: &str,
    placement: &Placement,
    current_node_id: &str,
    message: &str,
    now: Timestamp,
) -> Result<CommitResult, StoreError> {
    let node = tx.get::<Node>(&placement.node_id)?;
    let status = TaskStatus {
        state: ASSIGNED,
        timestamp: Some(now),
        message: message.to_owned(),
        err: claims::attach_error(&*tx, &placement.volumes, &placement.node_id)?,
        ..TaskStatus::default()
    };

    // The decision was made on the in-memory model, so check the node, the volumes and the task
    // against the store.
    let requirements = &placement.requirements;
    let in_place_of = placement.in_place_of.as_deref();
    if let Some(node) = node.filter(|node| requirements.static_rejection(node).is_none())
        && claims::can_reserve(
            &*tx,
            &requirements.claims,
            &placement.volumes,
            &node,
            in_place_of,
        )?
        && owners::allow(&*tx, id, &placement.volumes)?
        && let Some(task) = edit_pending(tx, id, current_node_id, |task| {
            assign(task, placement, status)
        })?
    {
        claims::reserve(tx, &placement.volumes, &node)?;
        owners::assign(tx, id, &placement.volumes)?;
        debug!(
            target: "decision",
            slot = short_task_name(&task),
            task = id,
            node = node_display_name(&node),
            in_place_of,
            "placing a task"
        );

        // Start a replacement in this transaction if possible. The orchestrator would do so a
        // moment later, but an Engine pauses for a second if a task changes while it is being
        // prepared.
        if task.desired_state == READY {
            let is_in_place = in_place_of.is_some();
            let request = Request::Assigned { id, is_in_place };
            slot::advance_task(tx, id, &Input::new(now, request))?;
        }
        return Ok(CommitResult::Done);
    }

    Ok(CommitResult::Rejected(tx.get::<Task>(id)?))
}

/// Stops a task on a draining node although its replacement, `id`, is unschedulable. Does nothing
/// if the drain has been cancelled.
fn stop_stranded(
    tx: &mut Tx,
    id: &str,
    drained_id: &str,
    now: Timestamp,
) -> Result<(), StoreError> {
    let node = tx.get::<Node>(drained_id)?;
    if node.is_some_and(|node| !task::is_drained(&node)) {
        return Ok(());
    }

    let factory = TaskFactory {
        cluster: default_cluster(&*tx)?,
        ids: IdSource::default(),
        now,
    };
    slot::advance_task(tx, id, &Input::new(now, Request::Stranded(&factory, id)))?;
    Ok(())
}

/// Records on a pending task which service's update will free the resources that it needs, and
/// mentions that service in the task's own update status.
fn await_room(tx: &mut Tx, id: &str, holder_id: Option<&str>) -> Result<(), StoreError> {
    let edited = lifecycle::edit(tx, id, |task| {
        task::observed_state(task) == PENDING
            && task::is_runnable(task)
            && TaskFacts::edit(task, |facts| {
                facts.room_holder_id = holder_id.map(|id| id.to_owned().into());
            })
    })?;

    match edited {
        Some(task) => note_turns(tx, &task.service_id, holder_id),
        None => Ok(()),
    }
}

/// Edits a task if it is still pending and still has `node_id`, where empty means no node. The edit
/// is written only if `change` returns true.
fn edit_pending(
    tx: &mut Tx,
    id: &str,
    node_id: &str,
    change: impl FnOnce(&mut Task) -> bool,
) -> Result<Option<Arc<Task>>, StoreError> {
    lifecycle::edit(tx, id, |task| {
        task::observed_state(task) == PENDING && task.node_id == node_id && change(task)
    })
}

/// Assigns the task. Returns false, so that nothing is written, if it has been told to stop or is
/// about to be replaced.
fn assign(task: &mut Task, placement: &Placement, status: TaskStatus) -> bool {
    task.node_id = placement.node_id.to_string();
    task.assigned_generic_resources
        .clone_from(&placement.generic);
    task.volumes.clone_from(&placement.volumes);

    TaskFacts::edit(task, |facts| {
        facts.preferred_nodes = None;
        facts.room_holder_id = None;
        if let Some(note) = &placement.volume_note {
            facts.note = Some(note.clone().into());
        }
    });

    task.status = Some(status);
    task::is_runnable(task) && !TaskFacts::is_released(task)
}

/// Marks a task as shut down. Returns false, so that nothing is written, unless it was told to
/// stop.
fn shut_down(task: &mut Task, now: Timestamp) -> bool {
    let status = task.status.get_or_insert_default();
    status.state = SHUTDOWN;
    status.timestamp = Some(now);
    status.err.clear();
    task.desired_state >= SHUTDOWN
}

/// Stores the reason for staying pending as the task's error. Returns whether it changed.
fn set_reason(task: &mut Task, reason: &str, now: Timestamp) -> bool {
    let status = task.status.get_or_insert_default();
    if status.err == reason {
        return false;
    }

    status.err = reason.to_owned();
    status.timestamp = Some(now);
    true
}
