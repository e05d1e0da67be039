//! The dispatcher's store mutations.
//!
//! Each is applied to the current object inside a transaction, so it can be retried, merged or
//! split. No-op writes are skipped, because agents report every status again after a leadership
//! change.

use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use prost_types::Timestamp;
use tokio::sync::oneshot;

use super::counters::SCHEDULING_DELAY;
use super::error::DispatcherError;
use super::registry::Registry;
use super::registry::duplicate_node::Duplicate;
use crate::api::pair::DownReason;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::{Node, NodeDescription, NodeStatus, Task, TaskState, TaskStatus};
use crate::api::{task, time};
use crate::services::model::csi::state::confirm_unpublished;
use crate::services::model::facts::{Interruption, TaskFacts};
use crate::services::model::restore::Inventory;
use crate::services::model::tasks::lifecycle::with_status;
use crate::services::model::tasks::preparation;
use crate::services::model::volumes::class::writes_to_mount;
use crate::services::model::volumes::tasks::before_report;
use crate::storage::metrics::observe;
use crate::storage::{StoreError, Tx};

/// Time after an agent's start within which a reported task exit is attributed to that restart.
const LOSS_REPORT_SECS: u64 = 30;

/// An Engine's error for a task whose container it has removed, as it does when it shuts down.
const NO_CONTAINER_ERROR: &str = "No such container";

/// A task status reported by a node.
#[derive(Debug, Clone)]
pub(crate) struct TaskReport {
    pub node_id: Arc<str>,
    pub task_id: String,
    pub status: TaskStatus,
}

impl TaskReport {
    /// Returns the approximate size in the queue.
    pub(crate) fn bytes(&self) -> usize {
        self.status.encoded_len() + self.task_id.len()
    }
}

/// A change to a node's status and description.
#[derive(Debug, Default)]
pub(crate) struct NodeUpdate {
    pub state: NodeState,
    pub message: &'static str,
    /// `None` keeps the stored address.
    pub addr: Option<String>,
    /// `None` keeps the stored description.
    pub description: Option<NodeDescription>,
    /// Callers to notify after the commit, at most one per pending registration.
    pub waiters: Vec<oneshot::Sender<Result<(), DispatcherError>>>,
}

impl NodeUpdate {
    /// Returns an update that sets only the state and its message.
    pub(crate) fn new(state: NodeState, message: &'static str) -> NodeUpdate {
        NodeUpdate {
            state,
            message,
            ..NodeUpdate::default()
        }
    }

    pub(crate) fn ready() -> NodeUpdate {
        NodeUpdate::new(NodeState::Ready, "")
    }

    /// Merges two updates. Fields set in `newer` win. Keeps the waiters of both that still listen.
    pub(crate) fn merge(older: NodeUpdate, mut newer: NodeUpdate) -> NodeUpdate {
        newer.addr = newer.addr.or(older.addr);
        newer.description = newer.description.or(older.description);
        newer.waiters.extend(older.waiters);
        newer.waiters.retain(|waiter| !waiter.is_closed());
        newer
    }
}

/// A mutation of one object.
#[derive(Debug)]
pub(crate) enum Write {
    Node(Arc<str>, NodeUpdate),
    Task(TaskReport),
    /// A node ID and the ID of its task to orphan. Skipped if the node is no longer down.
    Orphan(Arc<str>, String),
    /// A node ID and the ID of a volume that the node no longer has mounted.
    Unpublished(Arc<str>, String),
    /// A node ID and the tasks that the node has listed after a restore.
    Inventory(Arc<str>, Inventory),
}

/// The effect of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The write was applied, or skipped as redundant or outdated.
    Done,
    /// The object no longer exists.
    NotFound,
}

/// Inputs shared by the writes of a batch.
pub(crate) struct WriteContext<'a> {
    /// Node ID of the leader.
    pub applied_by: &'a str,
    pub now: Timestamp,
    /// Tells whether two hosts share a node's identity, and whether a down node has returned.
    pub registry: &'a Mutex<Registry>,
}

impl Write {
    /// Describes the write for logging.
    pub(crate) fn describe(&self) -> String {
        match self {
            Write::Node(node_id, _) => format!("status of node {node_id}"),
            Write::Task(report) => format!("status of task {}", report.task_id),
            Write::Orphan(_, task_id) => format!("orphaned state of task {task_id}"),
            Write::Unpublished(_, volume_id) => format!("status of volume {volume_id}"),
            Write::Inventory(node_id, _) => format!("tasks of node {node_id}"),
        }
    }

    /// Applies the write for a node that `swarmctl plan` simulates, which has no session.
    pub(crate) fn apply_without_session(&self, tx: &mut Tx) -> Result<(), StoreError> {
        let registry = Mutex::default();
        let context = WriteContext {
            applied_by: "",
            now: time::now(),
            registry: &registry,
        };
        self.apply(tx, &context).map(drop)
    }

    /// Applies the write within a transaction.
    pub(crate) fn apply(
        &self,
        tx: &mut Tx,
        context: &WriteContext<'_>,
    ) -> Result<Outcome, StoreError> {
        match self {
            Write::Node(id, update) => {
                let duplicate = context.registry.lock().duplicate(id);
                update_if_changed(tx, id, |node| updated_node(node, update, duplicate))
            }
            Write::Task(report) => store_report(tx, report, context),
            Write::Orphan(node_id, task_id) if context.registry.lock().is_down(node_id) => {
                update_if_changed(tx, task_id, |task| orphaned_task(task, node_id))
            }
            Write::Orphan(..) => Ok(Outcome::Done),
            Write::Inventory(node_id, inventory) => {
                inventory.store(tx, node_id).map(|()| Outcome::Done)
            }
            Write::Unpublished(node_id, volume_id) => {
                confirm_unpublished(tx, volume_id, node_id).map(|()| Outcome::Done)
            }
        }
    }
}

fn store_report(
    tx: &mut Tx,
    report: &TaskReport,
    context: &WriteContext<'_>,
) -> Result<Outcome, StoreError> {
    let Some(task) = tx.get::<Task>(&report.task_id)? else {
        return Ok(Outcome::NotFound);
    };
    let Some(mut changed) = updated_task(&task, report, context) else {
        return Ok(Outcome::Done);
    };

    if preparation::is_cancellation(&*tx, &task, changed.status())? {
        let interruption = Some(Interruption::BeforeStart);
        TaskFacts::edit(&mut changed, |facts| facts.interruption = interruption);
    }
    before_report(tx, &task, changed.status())?;
    tx.update(changed)?;
    Ok(Outcome::Done)
}

fn update_if_changed<T: crate::storage::StoreObject>(
    tx: &mut Tx,
    id: &str,
    change: impl FnOnce(&T) -> Option<T>,
) -> Result<Outcome, StoreError> {
    let Some(object) = tx.get::<T>(id)? else {
        return Ok(Outcome::NotFound);
    };
    if let Some(changed) = change(&object) {
        tx.update(changed)?;
    }
    Ok(Outcome::Done)
}

/// Returns the updated node, or `None` if nothing changes. A `duplicate` replaces the message,
/// except the one that keeps the writers of a locked host from being replaced.
pub(crate) fn updated_node(
    node: &Node,
    update: &NodeUpdate,
    duplicate: Option<Duplicate>,
) -> Option<Node> {
    let old_status = node.status();
    let new_addr = update.addr.as_ref().filter(|addr| !addr.is_empty());
    let is_locked_out = DownReason::decode(update.message) == Some(DownReason::LockedOut);
    let status = NodeStatus {
        state: update.state as i32,
        message: match duplicate {
            Some(duplicate) if !is_locked_out => duplicate.to_string(),
            _ => update.message.to_owned(),
        },
        addr: new_addr.unwrap_or(&old_status.addr).clone(),
    };

    let same_description = update.description.is_none() || update.description == node.description;
    if same_description && status == *old_status {
        return None;
    }

    let mut node = node.clone();
    node.status = Some(status);
    if update.description.is_some() {
        node.description = update.description.clone();
    }
    Some(node)
}

/// Returns whether a reported status has a later state than the stored one, or revises it.
pub(crate) fn supersedes(reported: &TaskStatus, stored: &TaskStatus) -> bool {
    let as_stored = || TaskStatus {
        applied_by: stored.applied_by.clone(),
        applied_at: stored.applied_at,
        ..reported.clone()
    };
    reported.state > stored.state || (reported.state == stored.state && as_stored() != *stored)
}

/// Returns the task with the reported status, or `None` if the report is redundant, outdated or
/// from another node. Also records the scheduling delay of a task that starts running.
pub(crate) fn updated_task(
    task: &Task,
    report: &TaskReport,
    context: &WriteContext<'_>,
) -> Option<Task> {
    let stored_state = task.status().state;
    if task.node_id.as_str() != &*report.node_id || !supersedes(&report.status, task.status()) {
        return None;
    }

    let mut status = report.status.clone();
    status.applied_by = context.applied_by.to_owned();
    status.applied_at = Some(context.now);

    if status.state() == TaskState::Running
        && stored_state < status.state
        && let Some(created_at) = task.meta().created_at
        && let Some(delay) = time::to_std(&time::between(&created_at, &context.now))
    {
        observe(&SCHEDULING_DELAY, delay);
    }

    // Record an interruption now, because the new status overwrites the state that the task had
    // reached.
    let is_interrupted = is_interruption(task, &status, context);
    let mut task = task.clone();
    if is_interrupted {
        let interruption = match stored_state {
            ..task::RUNNING => Interruption::BeforeStart,
            _ => Interruption::WhileRunning,
        };
        TaskFacts::edit(&mut task, |facts| facts.interruption = Some(interruption));
    }
    preparation::reject_if_abandoned(&mut task, &mut status);
    Some(with_status(task, status))
}

/// Returns true if a task ended because its Engine restarted. After a crash or a power cut, the
/// Engine reports an ordinary exit, so the only sign is that the report closely follows its start.
fn is_interruption(task: &Task, status: &TaskStatus, context: &WriteContext<'_>) -> bool {
    match status.state() {
        TaskState::Failed if status.err.contains(NO_CONTAINER_ERROR) => return true,
        TaskState::Failed => {}
        TaskState::Complete if task.job_iteration.is_none() => {}
        _ => return false,
    }

    let Some(agent_start) = context.registry.lock().agent_started_at(&task.node_id) else {
        return false;
    };
    let reported_at = task::status_time(task).unwrap_or_default();
    matches!(
        task.status().state(),
        TaskState::Starting | TaskState::Running
    ) && time::precedes(reported_at, agent_start, context.now)
        && time::elapsed(agent_start, context.now).as_secs() < LOSS_REPORT_SECS
}

/// Returns the task in state `ORPHANED`, or `None` if it is not on the node, has stopped, or must
/// stay until its agent reports on it. That includes a job's task that keeps its slot, which would
/// otherwise be repeated.
pub(crate) fn orphaned_task(task: &Task, node_id: &str) -> Option<Task> {
    let awaits_report = writes_to_mount(task) || task.desired_state == task::COMPLETE;
    if task.node_id != node_id || task::has_stopped(task) || awaits_report {
        return None;
    }
    let mut task = task.clone();
    task.status.get_or_insert_default().state = TaskState::Orphaned as i32;
    Some(task)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{ContainerSpec, Mount};

    fn node() -> Node {
        Node {
            id: "n1".to_owned(),
            status: Some(NodeStatus {
                state: NodeState::Unknown as i32,
                message: "since a change of leader".to_owned(),
                addr: "10.0.0.1".to_owned(),
            }),
            description: Some(description("old")),
            ..Default::default()
        }
    }

    fn description(hostname: &str) -> NodeDescription {
        NodeDescription {
            hostname: hostname.to_owned(),
            ..Default::default()
        }
    }

    fn task(state: TaskState) -> Task {
        Task {
            id: "t1".to_owned(),
            node_id: "n1".to_owned(),
            desired_state: TaskState::Running as i32,
            status: Some(TaskStatus {
                message: "stored".to_owned(),
                ..status(state)
            }),
            ..Default::default()
        }
    }

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus {
            state: state as i32,
            ..Default::default()
        }
    }

    fn report(node_id: &str, status: TaskStatus) -> TaskReport {
        TaskReport {
            node_id: Arc::from(node_id),
            task_id: "t1".to_owned(),
            status,
        }
    }

    fn context() -> WriteContext<'static> {
        WriteContext {
            applied_by: "leader",
            now: Timestamp {
                seconds: 7,
                nanos: 0,
            },
            registry: Box::leak(Box::default()),
        }
    }

    #[test]
    fn ready_update_sets_address_and_description_and_clears_message() {
        let update = NodeUpdate {
            state: NodeState::Ready,
            addr: Some("10.0.0.2".to_owned()),
            description: Some(description("new")),
            ..Default::default()
        };
        let ready = updated_node(&node(), &update, None).unwrap();
        let status = ready.status.clone().unwrap();
        assert_eq!(status.state(), NodeState::Ready);
        assert_eq!(
            (status.message.as_str(), status.addr.as_str()),
            ("", "10.0.0.2")
        );
        assert_eq!(ready.description, Some(description("new")));
        assert_eq!(updated_node(&ready, &update, None), None);
    }

    #[test]
    fn missing_address_or_description_is_preserved() {
        for addr in [None, Some(String::new())] {
            let update = NodeUpdate {
                state: NodeState::Down,
                message: "heartbeat failure",
                addr,
                ..Default::default()
            };
            let down = updated_node(&node(), &update, None).unwrap();
            assert_eq!(down.status.unwrap().addr, "10.0.0.1");
            assert_eq!(down.description, Some(description("old")));
        }
    }

    #[tokio::test]
    async fn merge_keeps_older_fields_and_waiters() {
        let (waiter, receiver) = oneshot::channel();
        let (closed_waiter, _) = oneshot::channel();
        let ready = NodeUpdate {
            state: NodeState::Ready,
            addr: Some("10.0.0.2".to_owned()),
            description: Some(description("new")),
            waiters: vec![waiter, closed_waiter],
            ..Default::default()
        };
        let down = NodeUpdate {
            state: NodeState::Down,
            message: "heartbeat failure",
            ..Default::default()
        };
        let mut merged = NodeUpdate::merge(ready, down);
        assert_eq!(
            (merged.state, merged.message),
            (NodeState::Down, "heartbeat failure")
        );
        assert_eq!(merged.description, Some(description("new")));
        assert_eq!(merged.addr.as_deref(), Some("10.0.0.2"));
        assert_eq!(merged.waiters.len(), 1, "the closed waiter must be dropped");
        merged.waiters.pop().unwrap().send(Ok(())).unwrap();
        assert!(receiver.await.unwrap().is_ok());
    }

    #[test]
    fn report_replaces_status_and_records_leader() {
        let reported = TaskStatus {
            applied_by: "other".to_owned(),
            ..status(TaskState::Running)
        };
        let updated = updated_task(
            &task(TaskState::Starting),
            &report("n1", reported),
            &context(),
        );
        let updated = updated.unwrap();
        let status = updated.status.clone().unwrap();
        assert_eq!(status.state(), TaskState::Running);
        assert_eq!(status.message, "", "the whole status is replaced");
        assert_eq!(status.applied_by, "leader");
        assert_eq!(status.applied_at, Some(context().now));
        assert_eq!(updated.desired_state(), TaskState::Running);
    }

    #[test]
    fn outdated_or_foreign_report_is_ignored() {
        let stored = task(TaskState::Shutdown);
        let earlier = report("n1", status(TaskState::Running));
        assert_eq!(updated_task(&stored, &earlier, &context()), None);
        let foreign = report("n2", status(TaskState::Failed));
        assert_eq!(updated_task(&stored, &foreign, &context()), None);
        let same_state = report("n1", status(TaskState::Shutdown));
        assert!(updated_task(&stored, &same_state, &context()).is_some());
    }

    #[test]
    fn duplicate_report_is_ignored() {
        let same = report("n1", status(TaskState::Running));
        let stored = updated_task(&task(TaskState::Starting), &same, &context()).unwrap();
        assert_eq!(updated_task(&stored, &same, &context()), None);
    }

    #[test]
    fn only_active_tasks_of_node_are_orphaned() {
        for (state, expected) in [
            (TaskState::New, false),
            (TaskState::Pending, false),
            (TaskState::Assigned, true),
            (TaskState::Running, true),
            (TaskState::Complete, false),
            (TaskState::Rejected, false),
            (TaskState::Orphaned, false),
        ] {
            let result = orphaned_task(&task(state), "n1");
            assert_eq!(result.is_some(), expected, "{state:?}");
            if let Some(task) = result {
                let status = task.status.unwrap();
                assert_eq!(status.state(), TaskState::Orphaned);
                assert_eq!(status.message, "stored");
            }
        }
        assert_eq!(orphaned_task(&task(TaskState::Running), "n2"), None);
    }

    #[test]
    fn task_that_writes_to_a_mount_is_not_orphaned() {
        for readonly in [false, true] {
            let mut task = task(TaskState::Running);
            task.spec.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
                mounts: vec![Mount {
                    source: "/srv/data".to_owned(),
                    readonly,
                    ..Mount::default()
                }],
                ..ContainerSpec::default()
            }));
            assert_eq!(orphaned_task(&task, "n1").is_some(), readonly);
        }
    }
}
