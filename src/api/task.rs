//! Task states, and predicates on tasks, services and nodes.
//!
//! States are compared as integers, so that unknown states from newer agents keep their order. A
//! task's service, slot, spec and iteration never change, its node is set once, and its desired and
//! observed states only increase.
//!
//! A task is *runnable* until it is told to stop, whatever its observed state. Its *slot* is the
//! replica that it stands for. A job's *iteration* is a counter that increases
//! each time the job is run again.

use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use crate::api::labels::SCHEDULE_LABEL;
use crate::api::types::node_spec::Availability;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::{
    Node, Resources, Service, Task, TaskSpec, TaskState, TaskStatus, node_status,
};
use crate::api::{defaults, time};

pub(crate) const NEW: i32 = TaskState::New as i32;
pub(crate) const PENDING: i32 = TaskState::Pending as i32;
pub(crate) const ASSIGNED: i32 = TaskState::Assigned as i32;
pub(crate) const READY: i32 = TaskState::Ready as i32;
pub(crate) const RUNNING: i32 = TaskState::Running as i32;
pub(crate) const COMPLETE: i32 = TaskState::Complete as i32;
pub(crate) const SHUTDOWN: i32 = TaskState::Shutdown as i32;
pub(crate) const FAILED: i32 = TaskState::Failed as i32;
pub(crate) const REJECTED: i32 = TaskState::Rejected as i32;
pub(crate) const REMOVE: i32 = TaskState::Remove as i32;
pub(crate) const ORPHANED: i32 = TaskState::Orphaned as i32;

/// The label that holds a task's [`creation_key`], if that is not its creation time.
pub(crate) const ORDER_LABEL: &str = "swarmmanager.order";

/// Returns the last reported state.
pub(crate) fn observed_state(task: &Task) -> i32 {
    task.status.as_ref().map_or(NEW, |status| status.state)
}

/// Returns true if the observed state is past RUNNING.
pub fn is_terminal(task: &Task) -> bool {
    observed_state(task) > RUNNING
}

pub fn reservations(task: &Task) -> &Resources {
    task.spec().resources().reservations()
}

/// Returns the IDs of the secrets and configs that a spec refers to.
pub fn data_references(spec: &TaskSpec) -> impl Iterator<Item = &String> {
    let secrets = &spec.container().secrets;
    let configs = &spec.container().configs;
    let secret_ids = secrets.iter().map(|secret| &secret.secret_id);
    secret_ids.chain(configs.iter().map(|config| &config.config_id))
}

/// Returns true if the task has not been told to stop. A job's task runs with desired state
/// COMPLETE.
pub fn is_runnable(task: &Task) -> bool {
    task.desired_state <= COMPLETE
}

/// Returns the desired state with which the task is told to start.
pub(crate) fn started_state(task: &Task) -> i32 {
    if task.job_iteration.is_some() {
        COMPLETE
    } else {
        RUNNING
    }
}

/// Returns true if the task is running and has not been told to stop.
pub(crate) fn is_serving(task: &Task) -> bool {
    is_runnable(task) && observed_state(task) == RUNNING
}

/// Returns whether the task of a standalone container (one outside any service) has been accepted
/// by its node and waits for the allocator to set its desired state to `RUNNING`.
pub(crate) fn awaits_start(task: &Task) -> bool {
    let accepted = TaskState::Accepted as i32;
    task.service_id.is_empty() && task.desired_state == accepted && observed_state(task) == accepted
}

/// Returns true if a status says that the task is still being prepared, but has met an error.
pub(crate) fn is_failing_to_prepare(status: &TaskStatus) -> bool {
    status.state() == TaskState::Preparing && !status.err.is_empty()
}

/// Returns true if the task failed or was rejected.
pub fn has_failed(task: &Task) -> bool {
    matches!(observed_state(task), FAILED | REJECTED)
}

/// Returns true for a job task that has completed.
pub fn is_completed_job_task(task: &Task) -> bool {
    task.job_iteration.is_some() && observed_state(task) == COMPLETE
}

/// Returns true if the task's agent has reported its end, or it was never assigned.
///
/// A down node, a timer or the removal of its service says nothing about a container. The only
/// terminal state that a manager gives an assigned task is ORPHANED: when its node is removed or,
/// unless the task writes to a mount, has been down for a day.
pub fn has_stopped(task: &Task) -> bool {
    is_terminal(task) || observed_state(task) < ASSIGNED
}

/// Returns true if the scheduler has assigned the task. A global task has a node ID before that.
pub fn is_placed(task: &Task) -> bool {
    !task.node_id.is_empty() && observed_state(task) >= ASSIGNED
}

/// Returns the time of the last status as a sort key, in Unix nanoseconds. It is at least the
/// [`creation_key`], so that a new task sorts last in its slot even if the clock was set back.
pub(crate) fn status_time_key(task: &Task) -> Option<i128> {
    let reported = status_time(task).as_ref().map(time::timestamp_nanos);
    reported.max(creation_key(task))
}

/// Returns the time at which the manager stored the last status, or else the status's own time.
pub(crate) fn status_time(task: &Task) -> Option<Timestamp> {
    let status = task.status.as_ref()?;
    status.applied_at.or(status.timestamp)
}

/// Returns the time that has [elapsed](time::elapsed) since the last status.
pub(crate) fn time_in_state(task: &Task, now: Timestamp) -> Duration {
    time::elapsed(status_time(task).unwrap_or_default(), now)
}

/// Returns the time at which the task was created, by the leader's clock.
pub(crate) fn creation_time(task: &Task) -> Timestamp {
    task.meta().created_at.unwrap_or_default()
}

/// Returns a key that sorts the tasks of a slot in the order of their creation.
///
/// The key is a hybrid logical clock. It is normally the creation time in Unix nanoseconds, as for
/// the tasks of Docker and of earlier versions. If the clock was set back, a new task gets a label
/// with a key above all others in its slot instead. So does a task that exits for good after its
/// successors were withdrawn. Never use the key as a time.
pub(crate) fn creation_key(task: &Task) -> Option<i128> {
    if let Some(text) = task.annotations().labels.get(ORDER_LABEL)
        && let Ok(key) = text.parse()
    {
        return Some(key);
    }
    task.meta().created_at.as_ref().map(time::timestamp_nanos)
}

/// Returns a key that sorts the tasks of a slot from oldest to newest. Status time only breaks
/// ties, because an older task may report last when its node reconnects.
pub fn slot_order_key(task: &Task) -> [Option<i128>; 2] {
    [creation_key(task), status_time_key(task)]
}

/// Returns the newest of a slot's tasks that is not marked for removal.
pub(crate) fn last_in_slot(tasks: &[Arc<Task>]) -> Option<&Arc<Task>> {
    let tasks = tasks.iter().filter(|task| task.desired_state < REMOVE);
    tasks.max_by_key(|task| slot_order_key(task))
}

/// Returns true for a replicated service that is not a job.
pub fn is_replicated(service: &Service) -> bool {
    matches!(service.spec().mode, Some(Mode::Replicated(_)))
}

/// Returns true for a replicated or global job.
pub fn is_job(service: &Service) -> bool {
    let mode = service.spec().mode;
    matches!(mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_)))
}

/// Returns true for a global service or job.
pub fn is_global(service: &Service) -> bool {
    matches!(
        service.spec().mode,
        Some(Mode::Global(_) | Mode::GlobalJob(_))
    )
}

/// Returns the schedule of a job, or `None` for any other service.
pub fn schedule(service: &Service) -> Option<&str> {
    let text = service.spec().annotations().labels.get(SCHEDULE_LABEL)?;
    is_job(service).then_some(text.as_str())
}

/// Returns the replica count of a replicated service, or 0 for other modes.
pub fn replicas(service: &Service) -> u64 {
    match service.spec().mode {
        Some(Mode::Replicated(replicated)) => replicated.replicas,
        _ => 0,
    }
}

/// Returns true if the node (`None` if removed) loses its tasks. Paused, unknown and disconnected
/// nodes keep theirs.
pub(crate) fn is_down_drained_or_removed(node: Option<&Node>) -> bool {
    node.is_none_or(|node| is_down(node) || is_drained(node))
}

/// Returns true if the node has missed a heartbeat but is not down yet.
pub(crate) fn is_disconnected(node: &Node) -> bool {
    node.status().state == node_status::State::Disconnected as i32
}

pub fn is_ready(node: &Node) -> bool {
    node.status().state == node_status::State::Ready as i32
}

pub fn is_down(node: &Node) -> bool {
    node.status().state == node_status::State::Down as i32
}

/// Returns true if the node is drained. The `swarmd` of a pair always is, whatever it reports:
/// clients do not see it, so they could not drain it.
pub fn is_drained(node: &Node) -> bool {
    node.spec().availability == Availability::Drain as i32 || super::pair::engine_id(node).is_some()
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

/// Returns whether the task's spec has a health check. The test `NONE` turns the check off.
pub(crate) fn has_health_check(task: &Task) -> bool {
    let check = task.spec().container().healthcheck.as_ref();
    check.is_some_and(|check| check.test != ["NONE"])
}

/// The error of a task whose image could not be pulled, on Engines before 29.7.
pub(crate) const MISSING_IMAGE: &str = "No such image";

/// The part of a node's error which shows that a disk is full.
pub(crate) const FULL_DISK: &str = "no space left on device";

/// Returns whether a node's error is known to mean that the node could not pull the task's image.
/// The caller must check for a [full disk](is_full_disk) first.
pub(crate) fn is_missing_image(error: &str) -> bool {
    // From version 29.7 on, an Engine reports why the pull failed. These are the beginnings of its
    // errors. Later in an error, the same words can come from a log driver or a plugin.
    const PULL_ERRORS: &[&str] = &[
        MISSING_IMAGE,
        // The registry lacks the repository, or the tag, platform or a layer.
        "pull access denied for ",
        "manifest for ",
        "manifest unknown",
        "name unknown",
        "unknown blob",
        "blob unknown",
        "no matching manifest for ",
        "no match for platform in manifest",
        // It refuses the login, or limits the rate of pulls.
        "unauthorized: ",
        "denied: ",
        "toomanyrequests",
        // A request to it has failed, as for lack of a connection or a login.
        "Get \"http",
        "Head \"http",
        "received unexpected HTTP status",
        "error parsing HTTP ",
        "error pulling image configuration",
        // The same faults with containerd's image store.
        "failed to resolve reference ",
        "failed to authorize",
        "failed to do request",
        "failed to copy",
        "unexpected status ",
        "error from registry: ",
    ];
    // These come from filling a new volume with the image's files.
    const VOLUME_ERRORS: [&str; 2] = ["failed to copy file", "failed to copy xattr"];

    let begins_with_any = |starts: &[&str]| starts.iter().any(|start| begins_with(error, start));
    begins_with_any(PULL_ERRORS) && !begins_with_any(&VOLUME_ERRORS)
}

/// Returns whether a node's error means that one of the node's disks is full.
pub(crate) fn is_full_disk(error: &str) -> bool {
    error.contains(FULL_DISK) || error.contains("disk quota exceeded")
}

/// Returns the part of a node's error which shows that a layer of the image arrived incomplete, or
/// could not be unpacked. The caller must check for a [full disk](is_full_disk) first.
pub(crate) fn broken_layer(error: &str) -> Option<&'static str> {
    const LAYER_ERRORS: [&str; 4] = [
        "short read",
        "failed to extract layer",
        "failed to register layer",
        "filesystem layer verification failed",
    ];

    // Another error of a pull may wrap these.
    let is_pull = is_missing_image(error);
    let is_found = |part: &&str| begins_with(error, part) || (is_pull && error.contains(part));
    LAYER_ERRORS.into_iter().find(is_found)
}

/// Returns true if an error begins with `start`, perhaps after a class of errors. containerd puts
/// one in front, such as `unknown: ` or `NotFound: `.
fn begins_with(error: &str, start: &str) -> bool {
    let is_class = |word: &str| word.chars().all(|c| c.is_ascii_alphabetic());
    let mut classified = error.split_once(": ").into_iter();
    error.starts_with(start)
        || classified.any(|(class, rest)| is_class(class) && rest.starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{NodeSpec, NodeStatus, RestartPolicy};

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
}
