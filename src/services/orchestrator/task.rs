//! Task predicates, creation and state changes.
//!
//! States are compared as integers, so that unknown states from newer agents keep their order. A
//! task's service, slot, spec and iteration never change, its node is set once, and its desired and
//! observed states only increase.
//!
//! A task is *runnable* until it is told to stop, whatever its observed state. Its *slot* is the
//! replica that it stands for; see [`SlotKey`]. A job's *iteration* is a counter that increases
//! each time the job is run again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tracing::warn;

use super::stop::StopReason;
use crate::api::ids::new_id;
use crate::api::types::node_spec::Availability;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::{
    Cluster, Endpoint, Meta, Node, Resources, Service, Task, TaskState, TaskStatus, Version,
    node_status,
};
use crate::api::{defaults, time};
use crate::storage::{By, StoreError, Tx};

pub const NEW: i32 = TaskState::New as i32;
pub(crate) const PENDING: i32 = TaskState::Pending as i32;
pub(crate) const ASSIGNED: i32 = TaskState::Assigned as i32;
pub(crate) const READY: i32 = TaskState::Ready as i32;
pub(crate) const RUNNING: i32 = TaskState::Running as i32;
pub(crate) const COMPLETE: i32 = TaskState::Complete as i32;
pub(crate) const SHUTDOWN: i32 = TaskState::Shutdown as i32;
pub(crate) const FAILED: i32 = TaskState::Failed as i32;
pub(crate) const REJECTED: i32 = TaskState::Rejected as i32;
pub const REMOVE: i32 = TaskState::Remove as i32;
pub(crate) const ORPHANED: i32 = TaskState::Orphaned as i32;

/// Returns the last reported state.
pub fn observed_state(task: &Task) -> i32 {
    task.status.as_ref().map_or(NEW, |status| status.state)
}

/// Returns true if the observed state is past RUNNING.
pub fn is_terminal(task: &Task) -> bool {
    observed_state(task) > RUNNING
}

/// Status message of an evicted task, as in SwarmKit.
pub(crate) const EVICTED_MESSAGE: &str = "task rejected by constraint enforcer";

/// Returns true if the constraint enforcer evicted the task because it no longer fits its node. An
/// eviction does not count as a failure.
pub fn was_evicted(task: &Task) -> bool {
    observed_state(task) == REJECTED && task.status().message == EVICTED_MESSAGE
}

pub fn reservations(task: &Task) -> &Resources {
    task.spec().resources().reservations()
}

/// Returns true if the task has not been told to stop. A job's task runs with desired state
/// COMPLETE.
pub fn is_runnable(task: &Task) -> bool {
    task.desired_state <= COMPLETE
}

/// Returns true if the task failed or was rejected, even by an eviction.
pub fn has_failed(task: &Task) -> bool {
    matches!(observed_state(task), FAILED | REJECTED)
}

/// Returns true for a job task that has completed.
pub fn is_completed_job_task(task: &Task) -> bool {
    task.job_iteration.is_some() && observed_state(task) == COMPLETE
}

/// Returns true if the task must be stopped and perhaps replaced: it is runnable, but has
/// terminated or must leave its node. This never applies to a completed job task.
pub(crate) fn needs_repair(task: &Task, must_leave_node: bool) -> bool {
    is_runnable(task) && !is_completed_job_task(task) && (is_terminal(task) || must_leave_node)
}

/// Returns true if no agent runs the task: it has terminated or was never assigned.
pub fn is_inactive(task: &Task) -> bool {
    is_terminal(task) || observed_state(task) < ASSIGNED
}

/// Returns true if the task is running, or may have started without the manager knowing yet. A task
/// that was told to stop does not count if its node is down or removed (`None`).
pub(crate) fn may_be_running(task: &Task, node: Option<&Node>) -> bool {
    if is_runnable(task) {
        return task.desired_state > READY && !is_terminal(task);
    }
    !is_inactive(task) && node.is_some_and(|node| !is_down(node))
}

/// Returns true if the scheduler has assigned the task. A global task has a node ID before that.
pub fn is_placed(task: &Task) -> bool {
    !task.node_id.is_empty() && observed_state(task) >= ASSIGNED
}

/// Returns the time of the last status as a sort key, in Unix nanoseconds.
pub fn status_time_key(task: &Task) -> Option<i128> {
    status_time(task).as_ref().map(time::timestamp_nanos)
}

/// Returns the time at which the manager stored the last status, or else the status's own time.
pub(crate) fn status_time(task: &Task) -> Option<Timestamp> {
    let status = task.status.as_ref()?;
    status.applied_at.or(status.timestamp)
}

/// Returns the time since the last status, or zero if clock skew puts it in the future.
pub fn time_in_state(task: &Task, now: Timestamp) -> Duration {
    let since = status_time(task).unwrap_or_default();
    time::to_std(&time::between(&since, &now)).unwrap_or_default()
}

/// Returns the creation time as a sort key, in Unix nanoseconds.
pub(crate) fn creation_key(task: &Task) -> Option<i128> {
    task.meta().created_at.as_ref().map(time::timestamp_nanos)
}

/// Returns a key that sorts the tasks of a slot from oldest to newest. Status time only breaks
/// ties, because an older task may report last when its node reconnects.
pub fn slot_order_key(task: &Task) -> [Option<i128>; 2] {
    [creation_key(task), status_time_key(task)]
}

/// Returns the newest of a slot's tasks that is not marked for removal.
pub(super) fn last_in_slot(tasks: &[Arc<Task>]) -> Option<&Arc<Task>> {
    let tasks = tasks.iter().filter(|task| task.desired_state < REMOVE);
    tasks.max_by_key(|task| slot_order_key(task))
}

/// Groups tasks by `key`, preserving their order within each group.
pub(super) fn group_by<K: Ord>(
    tasks: Vec<Arc<Task>>,
    key: impl Fn(&Task) -> K,
) -> BTreeMap<K, Vec<Arc<Task>>> {
    let mut groups: BTreeMap<K, Vec<Arc<Task>>> = BTreeMap::new();
    for task in tasks {
        groups.entry(key(&task)).or_default().push(task);
    }
    groups
}

pub fn mode(service: &Service) -> Option<&Mode> {
    service.spec.as_ref()?.mode.as_ref()
}

/// Returns true for a replicated service that is not a job.
pub(crate) fn is_replicated(service: &Service) -> bool {
    matches!(mode(service), Some(Mode::Replicated(_)))
}

/// Returns true for a replicated or global job.
pub fn is_job(service: &Service) -> bool {
    let mode = mode(service);
    matches!(mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)))
}

/// Returns true for a global service or job.
pub fn is_global(service: &Service) -> bool {
    matches!(mode(service), Some(Mode::Global(_) | Mode::GlobalJob(_)))
}

/// Returns a job's current iteration, or `None` for other modes.
pub fn iteration(service: &Service) -> Option<Version> {
    let iteration = service.job_status().job_iteration;
    is_job(service).then(|| iteration.unwrap_or_default())
}

/// Returns true if the task does not belong to its job's current iteration.
pub fn is_stale_iteration(task: &Task, service: &Service) -> bool {
    task.job_iteration != iteration(service)
}

/// Returns the replica count of a replicated service, or 0 for other modes.
pub fn replicas(service: &Service) -> u64 {
    match mode(service) {
        Some(Mode::Replicated(replicated)) => replicated.replicas,
        _ => 0,
    }
}

/// Returns true if the node (`None` if removed) loses its tasks. Paused, unknown and disconnected
/// nodes keep theirs.
pub(crate) fn is_down_drained_or_removed(node: Option<&Node>) -> bool {
    node.is_none_or(|node| is_down(node) || is_drained(node))
}

/// Returns true if the task's node is down, drained or removed, or if the node disconnected before
/// it accepted the task.
pub(crate) fn must_leave(task: &Task, node: Option<&Node>) -> bool {
    is_down_drained_or_removed(node) || is_unaccepted_on_disconnected_node(task, node)
}

pub(crate) fn is_unaccepted_on_disconnected_node(task: &Task, node: Option<&Node>) -> bool {
    observed_state(task) == ASSIGNED && node.is_some_and(is_disconnected)
}

/// Returns true if the node has missed a heartbeat but is not down yet.
pub(crate) fn is_disconnected(node: &Node) -> bool {
    node.status().state == node_status::State::Disconnected as i32
}

pub fn is_down(node: &Node) -> bool {
    node.status().state == node_status::State::Down as i32
}

pub fn is_drained(node: &Node) -> bool {
    node.spec().availability == Availability::Drain as i32
}

pub(crate) fn is_paused(node: &Node) -> bool {
    node.spec().availability == Availability::Pause as i32
}

/// Returns true if a node's state or scheduling attributes changed.
pub(crate) fn eligibility_changed(old: &Node, new: &Node) -> bool {
    let state = |node: &Node| node.status.as_ref().map(|status| status.state);
    state(old) != state(new) || attributes_changed(old, new)
}

/// Returns true if the nodes differ in a field that constraints or reservations depend on.
pub(crate) fn attributes_changed(old: &Node, new: &Node) -> bool {
    old.status().addr != new.status().addr
        || old.role != new.role
        || old.spec != new.spec
        || old.description != new.description
}

/// Returns the restart condition. A missing policy or an unknown condition means `Any`.
pub fn restart_condition(task: &Task) -> RestartCondition {
    let policy = task.spec().restart.as_ref();
    let condition = policy.and_then(|policy| policy.condition.try_into().ok());
    condition.unwrap_or(RestartCondition::Any)
}

/// Returns the policy's restart delay, or the default if it is absent or negative.
pub fn restart_delay(task: &Task) -> Duration {
    let delay = task.spec().restart().delay.as_ref().and_then(time::to_std);
    delay.unwrap_or_else(|| time::to_std_or_zero(Some(&defaults::RESTART_DELAY)))
}

/// The label that holds a replacement task's backoff, which overrides the policy's restart delay.
pub(crate) const DELAY_LABEL: &str = "swarmmanager.restart-delay";

/// Returns the delay before this replacement task starts.
pub(crate) fn start_delay(task: &Task) -> Duration {
    backoff(task).unwrap_or_else(|| restart_delay(task))
}

/// Returns the backoff stored in [`DELAY_LABEL`], if the task has one.
pub(crate) fn backoff(task: &Task) -> Option<Duration> {
    time::duration_label(task.annotations.as_ref(), DELAY_LABEL)
}

/// The identity of a slot: a replica number, or a node for global services.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotKey {
    pub service_id: String,
    /// 0 for global services and global jobs.
    pub slot: u64,
    /// Empty for replicated services and replicated jobs.
    pub node_id: String,
}

impl SlotKey {
    /// Returns all tasks of the slot, including stopped ones. `find` queries the store.
    pub fn tasks(
        &self,
        find: impl FnOnce(By) -> Result<Vec<Arc<Task>>, StoreError>,
    ) -> Result<Vec<Arc<Task>>, StoreError> {
        let mut tasks = find(if self.node_id.is_empty() {
            By::Slot {
                service_id: self.service_id.clone(),
                slot: self.slot,
            }
        } else {
            By::NodeId(self.node_id.clone())
        })?;
        tasks.retain(|task| task.service_id == self.service_id);
        Ok(tasks)
    }

    /// Returns the slot of a task of `service`.
    pub fn of(task: &Task, service: &Service) -> SlotKey {
        let (slot, node_id) = if is_global(service) {
            (0, task.node_id.clone())
        } else {
            (task.slot, String::new())
        };
        SlotKey {
            service_id: task.service_id.clone(),
            slot,
            node_id,
        }
    }
}

/// A generator of task IDs. Random by default; tests use a counter.
#[derive(Debug, Clone, Copy)]
pub struct IdSource(pub fn() -> String);

impl Default for IdSource {
    fn default() -> IdSource {
        IdSource(new_id)
    }
}

/// The inputs, other than the service, from which new tasks are built.
#[derive(Debug, Clone)]
pub struct TaskFactory {
    /// Supplies the default log driver.
    pub cluster: Option<Arc<Cluster>>,
    pub ids: IdSource,
    pub now: Timestamp,
}

impl TaskFactory {
    /// Builds a task from the current spec. A global task has slot 0 and a `node_id`. The desired
    /// state is RUNNING, or COMPLETE for a job.
    pub fn new_task(&self, service: &Service, slot: u64, node_id: &str) -> Task {
        let spec = service.spec.clone().unwrap_or_default();
        let cluster = self.cluster.as_ref();
        let cluster_default = || cluster?.spec().task_defaults().log_driver.clone();
        let log_driver = spec.task().log_driver.clone().or_else(cluster_default);
        Task {
            id: (self.ids.0)(),
            meta: Some(Meta {
                created_at: Some(self.now),
                ..Meta::default()
            }),
            spec: spec.task,
            spec_version: service.spec_version,
            service_id: service.id.clone(),
            slot,
            node_id: node_id.to_owned(),
            service_annotations: spec.annotations,
            status: Some(TaskStatus {
                state: NEW,
                timestamp: Some(self.now),
                message: "created".to_owned(),
                ..TaskStatus::default()
            }),
            desired_state: if is_job(service) { COMPLETE } else { RUNNING },
            job_iteration: iteration(service),
            endpoint: Some(Endpoint {
                spec: spec.endpoint,
                ..Endpoint::default()
            }),
            log_driver,
            ..Task::default()
        }
    }
}

/// The outcome of [`edit`].
#[derive(Debug)]
pub enum EditOutcome {
    Written,
    /// The closure found nothing to change.
    Unchanged,
    NotFound,
    /// The change would have lowered the desired or the observed state.
    WouldLowerState,
}

/// Applies `change` to a stored task and writes it, unless `change` returns `false` or lowers a
/// state. The orchestrators and the scheduler make all task updates through this function.
pub fn edit(
    tx: &mut Tx,
    id: &str,
    change: impl FnOnce(&mut Task) -> bool,
) -> Result<EditOutcome, StoreError> {
    let Some(stored) = tx.get::<Task>(id)? else {
        return Ok(EditOutcome::NotFound);
    };
    let mut task = Task::clone(&stored);
    if !change(&mut task) {
        return Ok(EditOutcome::Unchanged);
    }
    if task.desired_state < stored.desired_state || observed_state(&task) < observed_state(&stored)
    {
        warn!(
            task = id,
            desired = stored.desired_state,
            requested_desired = task.desired_state,
            observed = observed_state(&stored),
            requested_observed = observed_state(&task),
            "ignoring task update that would lower its state"
        );
        return Ok(EditOutcome::WouldLowerState);
    }
    tx.update(task)?;
    Ok(EditOutcome::Written)
}

/// Raises a task's desired state to `desired` and records the reason.
pub(crate) fn raise_desired(
    tx: &mut Tx,
    id: &str,
    desired: i32,
    reason: &StopReason,
) -> Result<EditOutcome, StoreError> {
    edit(tx, id, |task| {
        let raises = task.desired_state < desired;
        if raises {
            task.desired_state = desired;
            reason.record(task);
        }
        raises
    })
}

/// Raises a task's desired state from READY to RUNNING, or COMPLETE for a job.
pub(crate) fn start_now(tx: &mut Tx, id: &str) -> Result<EditOutcome, StoreError> {
    edit(tx, id, |task| {
        let is_job = task.job_iteration.is_some();
        let is_prepared = task.desired_state < RUNNING;
        if is_prepared {
            task.desired_state = if is_job { COMPLETE } else { RUNNING };
        }
        is_prepared
    })
}

/// Returns the stop reason for a runnable task that has terminated or must leave its node.
pub(crate) fn stop_reason(tx: &Tx, task: &Task) -> Result<StopReason, StoreError> {
    let id = task.node_id.clone();
    if was_evicted(task) {
        return Ok(StopReason::Constraint(id));
    }
    if is_terminal(task) && observed_state(task) != ORPHANED {
        return Ok(StopReason::Terminated);
    }
    let Some(node) = tx.get::<Node>(&id)? else {
        return Ok(StopReason::NodeRemoved(id));
    };
    Ok(if is_down(&node) {
        StopReason::NodeDown(describe_outage(&node))
    } else if is_drained(&node) {
        StopReason::NodeDrained(id)
    } else if is_disconnected(&node) {
        StopReason::NodeDisconnected(id)
    } else {
        StopReason::Constraint(id)
    })
}

fn describe_outage(node: &Node) -> String {
    let updated_at = node.meta().updated_at;
    let since = updated_at.map_or(String::new(), |at| {
        format!(" since {}", time::rfc3339_nano(&at))
    });
    let message = match node.status().message.as_str() {
        "" => String::new(),
        message => format!(" ({message})"),
    };
    format!("{} is down{since}{message}", node.id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{
        Annotations, ClusterSpec, Driver, EndpointSpec, NodeSpec, NodeStatus, RestartPolicy,
        TaskDefaults, Version,
    };
    use crate::services::testutil::objects;
    use crate::storage::testutil::TestStore;

    const NOW: Timestamp = Timestamp {
        seconds: 1_700_000_000,
        nanos: 5,
    };

    fn driver(name: &str) -> Option<Driver> {
        Some(Driver {
            name: name.to_owned(),
            ..Driver::default()
        })
    }

    #[test]
    fn new_task_copies_service_spec() {
        let cluster = Cluster {
            spec: Some(ClusterSpec {
                task_defaults: Some(TaskDefaults {
                    log_driver: driver("from-cluster"),
                }),
                ..ClusterSpec::default()
            }),
            ..Cluster::default()
        };
        let mut service = objects::service("web");
        service.spec_version = Some(Version { index: 7 });
        let spec = service.spec.get_or_insert_default();
        spec.endpoint = Some(EndpointSpec::default());
        let annotations = spec.annotations.get_or_insert_with(Annotations::default);
        annotations
            .labels
            .insert("key".to_owned(), "value".to_owned());
        let factory = TaskFactory {
            cluster: Some(Arc::new(cluster)),
            ids: IdSource::default(),
            now: NOW,
        };
        let task = factory.new_task(&service, 3, "");
        let spec = service.spec.clone().unwrap_or_default();
        assert!(crate::api::ids::is_valid_id(&task.id));
        assert_eq!((observed_state(&task), task.desired_state), (NEW, RUNNING));
        assert_eq!(
            task.status.as_ref().map(|status| status.message.as_str()),
            Some("created")
        );
        assert_eq!(status_time(&task), Some(NOW));
        assert_eq!((task.slot, task.node_id.as_str()), (3, ""));
        assert_eq!(
            (task.service_annotations.clone(), task.spec.clone()),
            (spec.annotations, spec.task)
        );
        assert_eq!(task.spec_version, Some(Version { index: 7 }));
        assert_eq!(
            task.endpoint.clone().and_then(|endpoint| endpoint.spec),
            spec.endpoint
        );
        assert_eq!(task.log_driver, driver("from-cluster"));
        assert_eq!(task.job_iteration, None);

        let task_spec = service
            .spec
            .get_or_insert_default()
            .task
            .get_or_insert_default();
        task_spec.log_driver = driver("own");
        assert_eq!(factory.new_task(&service, 1, "").log_driver, driver("own"));
        let without_cluster = TaskFactory {
            cluster: None,
            ..factory
        };
        let task = without_cluster.new_task(&Service::default(), 0, "node");
        assert_eq!(task.endpoint, Some(Endpoint::default()));
        assert_eq!((task.node_id.as_str(), task.log_driver), ("node", None));
    }

    #[test]
    fn removed_down_and_drained_nodes_lose_their_tasks() {
        let node = |state: node_status::State, availability: Availability| Node {
            status: Some(NodeStatus {
                state: state as i32,
                ..NodeStatus::default()
            }),
            spec: Some(NodeSpec {
                availability: availability as i32,
                ..NodeSpec::default()
            }),
            ..Node::default()
        };
        use node_status::State;
        assert!(is_down_drained_or_removed(None));
        assert!(is_down_drained_or_removed(Some(&node(
            State::Down,
            Availability::Active
        ))));
        assert!(is_down_drained_or_removed(Some(&node(
            State::Ready,
            Availability::Drain
        ))));
        for state in [State::Ready, State::Unknown, State::Disconnected] {
            for availability in [Availability::Active, Availability::Pause] {
                let node = node(state, availability);
                assert!(!is_down_drained_or_removed(Some(&node)));
            }
        }
    }

    #[test]
    fn restart_condition_and_delay_defaults() {
        let mut task = Task::default();
        assert_eq!(restart_condition(&task), RestartCondition::Any);
        assert_eq!(restart_delay(&task), Duration::from_secs(5));
        let policy = |delay| RestartPolicy {
            delay,
            ..RestartPolicy::default()
        };
        let spec = task.spec.get_or_insert_default();
        spec.restart = Some(policy(Some(prost_types::Duration {
            seconds: -1,
            nanos: 0,
        })));
        // The policy's default condition is `RestartCondition::None`. A negative delay is ignored.
        assert_eq!(restart_condition(&task), RestartCondition::None);
        assert_eq!(restart_delay(&task), Duration::from_secs(5));
        task.spec.get_or_insert_default().restart = Some(policy(Some(prost_types::Duration {
            seconds: 0,
            nanos: 0,
        })));
        assert_eq!(restart_delay(&task), Duration::ZERO);
    }

    #[test]
    fn status_time_prefers_manager_clock_and_missing_sorts_first() {
        let key = |applied: Option<i64>, reported: Option<i64>| {
            let at = |seconds| Timestamp { seconds, nanos: 0 };
            status_time_key(&Task {
                status: Some(TaskStatus {
                    applied_at: applied.map(at),
                    timestamp: reported.map(at),
                    ..TaskStatus::default()
                }),
                ..Task::default()
            })
        };
        assert!(key(None, None) < key(None, Some(i64::MIN)));
        assert!(key(Some(5), Some(1)) > key(None, Some(4)));
    }

    #[tokio::test]
    async fn states_never_decrease() {
        let store = TestStore::new();
        let task = Task {
            id: "task".to_owned(),
            desired_state: SHUTDOWN,
            status: Some(TaskStatus {
                state: RUNNING,
                ..TaskStatus::default()
            }),
            ..Task::default()
        };
        let result: Result<(), StoreError> = store
            .update(|tx: &mut Tx| {
                tx.create(task)?;
                assert!(matches!(
                    raise_desired(tx, "gone", REMOVE, &StopReason::Scale)?,
                    EditOutcome::NotFound
                ));
                assert!(matches!(
                    raise_desired(tx, "task", RUNNING, &StopReason::Scale)?,
                    EditOutcome::Unchanged
                ));
                assert!(matches!(start_now(tx, "task")?, EditOutcome::Unchanged));
                let lower = edit(tx, "task", |task| {
                    task.desired_state = RUNNING;
                    true
                })?;
                assert!(matches!(lower, EditOutcome::WouldLowerState));
                let lower = edit(tx, "task", |task| {
                    task.status.get_or_insert_default().state = READY;
                    true
                })?;
                assert!(matches!(lower, EditOutcome::WouldLowerState));
                assert!(matches!(
                    raise_desired(tx, "task", REMOVE, &StopReason::Scale)?,
                    EditOutcome::Written
                ));
                Ok(())
            })
            .await;
        result.expect("transaction");
        let stored = store
            .view(|view| view.get::<Task>("task"))
            .expect("read")
            .expect("task");
        assert_eq!(
            (stored.desired_state, observed_state(&stored)),
            (REMOVE, RUNNING)
        );
    }
}
