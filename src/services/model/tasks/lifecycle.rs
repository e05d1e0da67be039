//! The construction of tasks, and edits that leave the desired state alone. [`crate::api::task`]
//! defines the states, and only `slot` changes the desired one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use super::failures::inherit_one_shot;
use crate::api::ids::new_id;
use crate::api::task::{
    ASSIGNED, COMPLETE, NEW, READY, RUNNING, SHUTDOWN, has_stopped, is_completed_job_task,
    is_disconnected, is_down, is_down_drained_or_removed, is_drained, is_failing_to_prepare,
    is_global, is_job, is_runnable, is_terminal, observed_state,
};
use crate::api::types::{Cluster, Endpoint, Meta, Node, Service, Shared, Task, TaskStatus};
use crate::api::{pair, time};
use crate::services::model::facts::{
    StopKind, TaskFacts, record_run, was_evicted, was_interrupted,
};
use crate::services::model::volumes::class::writes_to_mount;
use crate::services::model::volumes::tasks::{Verdict, before_edit};
use crate::services::model::workload::iteration;
use crate::storage::{By, Source, StoreError, Tx};

/// Time for which a task must stay RUNNING before it replaces another. An Engine reports RUNNING
/// even for a container that never became healthy, if it then exited with code 0; COMPLETE follows
/// within milliseconds.
pub const SETTLING_TIME: Duration = Duration::from_millis(500);

/// Status error of an evicted task, as in SwarmKit.
const EVICTED_ERROR: &str = "assigned node no longer meets constraints";

/// Groups tasks by `key`, preserving their order within each group.
pub(crate) fn group_by<K: Ord>(
    tasks: Vec<Arc<Task>>,
    key: impl Fn(&Task) -> K,
) -> BTreeMap<K, Vec<Arc<Task>>> {
    let mut groups: BTreeMap<K, Vec<Arc<Task>>> = BTreeMap::new();
    for task in tasks {
        groups.entry(key(&task)).or_default().push(task);
    }
    groups
}

/// The identity of a slot: a replica number, or a node for global services.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SlotKey {
    pub service_id: String,
    /// The replica number, which is 0 for global services and global jobs.
    pub slot: u64,
    /// The node of a global task. Empty for replicated services and replicated jobs.
    pub node_id: String,
}

impl SlotKey {
    /// Returns all tasks of the slot, including stopped ones.
    pub(crate) fn tasks(&self, source: &impl Source) -> Result<Vec<Arc<Task>>, StoreError> {
        let mut tasks = source.find::<Task>(if self.node_id.is_empty() {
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
    /// The cluster object, which supplies the default log driver.
    pub cluster: Option<Arc<Cluster>>,
    pub ids: IdSource,
    pub now: Timestamp,
}

impl TaskFactory {
    /// Builds a task from the current spec. A global task has slot 0 and a `node_id`. The desired
    /// state is RUNNING, or COMPLETE for a job.
    pub(crate) fn new_task(&self, service: &Service, slot: u64, node_id: &str) -> Task {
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
            service_annotations: spec.annotations.map(Shared::new),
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

    /// Builds the task that follows `old` in its slot, with the desired state READY and no delay.
    pub(crate) fn successor(&self, service: &Service, old: &Task) -> Task {
        let key = SlotKey::of(old, service);
        let mut task = self.new_task(service, key.slot, &key.node_id);
        task.desired_state = READY;
        inherit_one_shot(&mut task, old);
        TaskFacts::edit(&mut task, |facts| {
            facts.is_first = TaskFacts::is_first(old);
            facts.own_delay = Some(Duration::ZERO);
        });
        task
    }
}

/// Applies `change` to a stored task, whose desired state it must leave alone. Writes nothing if
/// `change` returns `false`, lowers the observed state, or would start the task away from its data.
/// Returns the task if it was written.
pub fn edit(
    tx: &mut Tx,
    id: &str,
    change: impl FnOnce(&mut Task) -> bool,
) -> Result<Option<Arc<Task>>, StoreError> {
    let Some(stored) = tx.get::<Task>(id)? else {
        return Ok(None);
    };

    let mut task = Task::clone(&stored);
    if !change(&mut task)
        || observed_state(&task) < observed_state(&stored)
        || before_edit(tx, &stored, &task)? == Verdict::Refuse
    {
        return Ok(None);
    }
    tx.update(task).map(Some)
}

/// Returns the task with a status that its agent reported. A repeated RUNNING keeps the timestamp
/// of the first report, and so does a repeated error during the preparation. If a task exits while
/// its desired state is RUNNING, and not because its Engine or host restarted, its uptime is
/// recorded. That uses the agent's clock, since the report may be late.
pub(crate) fn with_status(mut task: Task, mut status: TaskStatus) -> Task {
    let old = task.status.take().unwrap_or_default();
    if old.state == RUNNING && status.state == RUNNING {
        status.timestamp = old.timestamp;
        status.applied_at = old.applied_at;
    } else if is_failing_to_prepare(&old) && is_failing_to_prepare(&status) {
        status.applied_at = old.applied_at;
    } else if old.state == RUNNING
        && task.desired_state == RUNNING
        && !was_interrupted(&task)
        && let Some((start, end)) = old.timestamp.zip(status.timestamp)
    {
        record_run(&mut task, time::elapsed(start, end));
    }

    // Put the manager's explanations into the error, the only text that `docker service ps` prints.
    if status.state == RUNNING
        && let Some(note) = TaskFacts::note(&task)
    {
        status.err = note.into_owned();
    }
    if status.state == SHUTDOWN && was_evicted(&task) {
        status.err = match (TaskFacts::stop(&task), TaskFacts::stop_detail(&task)) {
            (Some(StopKind::ClusterVolume), Some(detail)) => detail.into_owned(),
            _ => EVICTED_ERROR.to_owned(),
        };
    }

    task.status = Some(status);
    task
}

/// Returns true if the task must be stopped and perhaps replaced: it is runnable, but has
/// terminated or must leave its node. This never applies to a completed job task.
pub(crate) fn needs_restart(task: &Task, must_leave_node: bool) -> bool {
    is_runnable(task) && !is_completed_job_task(task) && (is_terminal(task) || must_leave_node)
}

/// Returns true for a job's task that has completed although it was told to stop, as on a node that
/// was cut off. The task may have a replacement.
pub(crate) fn is_late_result(task: &Task) -> bool {
    is_completed_job_task(task) && task.desired_state == SHUTDOWN
}

/// Returns true if the task is running, or may have started without the manager knowing yet. A task
/// that was told to stop does not count if its node is down or removed (`None`), unless it
/// [writes on a locked host](writes_on_locked_host).
pub(crate) fn may_be_running(task: &Task, node: Option<&Node>) -> bool {
    if is_runnable(task) {
        return task.desired_state > READY && !is_terminal(task);
    }
    !has_stopped(task)
        && node.is_some_and(|node| !is_down(node) || writes_on_locked_host(task, node))
}

/// Returns true if a task keeps its slot although its node is down, because a replacement would run
/// beside it. A drain of the node is the operator's order to replace the task all the same.
pub(crate) fn stays_on_down_node(task: &Task, node: &Node) -> bool {
    is_started_job_on_down_node(task, node)
        || (task.desired_state > READY && writes_on_locked_host(task, node))
}

/// Returns true if a job's task was told to start, and its node has accepted it and then gone down.
///
/// The node may only be cut off. It then finishes the task, or even begins it after a long pull, so
/// a replacement would send the same invoices again. An Engine that has joined again as a new node
/// has lost its containers.
pub(crate) fn is_started_job_on_down_node(task: &Task, node: &Node) -> bool {
    task.desired_state == COMPLETE
        && observed_state(task) > ASSIGNED
        && !is_terminal(task)
        && is_down(node)
        && !is_drained(node)
        && !pair::is_retired(node)
}

/// Returns true if a task may be writing to a mount on an Engine that is
/// [locked out](pair::is_locked_out), and not drained.
///
/// Other down nodes may be dead, and shared storage exists so that their tasks can fail over. This
/// node is known to be alive, so a second writer would be certain.
pub(crate) fn writes_on_locked_host(task: &Task, node: &Node) -> bool {
    pair::is_locked_out(node) && !is_drained(node) && writes_to_mount(task) && !has_stopped(task)
}

/// Returns true if the task's node is down, drained or removed, or if the node disconnected before
/// it accepted the task.
pub(crate) fn has_lost_node(task: &Task, node: Option<&Node>) -> bool {
    is_down_drained_or_removed(node) || is_unaccepted_on_disconnected_node(task, node)
}

pub(crate) fn is_unaccepted_on_disconnected_node(task: &Task, node: Option<&Node>) -> bool {
    observed_state(task) == ASSIGNED && node.is_some_and(is_disconnected)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::task::{FAILED, REMOVE, status_time};
    use crate::api::types::{
        Annotations, ClusterSpec, Driver, EndpointSpec, TaskDefaults, Version,
    };
    use crate::services::model::slot::{StopCause, stop_task};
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

    /// Returns the task factory of a cluster whose default log driver is "from-cluster".
    fn factory_with_log_driver() -> TaskFactory {
        let cluster = Cluster {
            spec: Some(ClusterSpec {
                task_defaults: Some(TaskDefaults {
                    log_driver: driver("from-cluster"),
                }),
                ..ClusterSpec::default()
            }),
            ..Cluster::default()
        };
        TaskFactory {
            cluster: Some(Arc::new(cluster)),
            ids: IdSource::default(),
            now: NOW,
        }
    }

    #[test]
    fn new_task_copies_service_spec() {
        // The service has a spec version, an endpoint and a label.
        let mut service = objects::service("web");
        service.spec_version = Some(Version { index: 7 });
        let spec = service.spec.get_or_insert_default();
        spec.endpoint = Some(EndpointSpec::default());
        let annotations = spec.annotations.get_or_insert_with(Annotations::default);
        annotations
            .labels
            .insert("key".to_owned(), "value".to_owned());

        // Its new task is meant to run in the given slot, but has no node yet and is no job.
        let task =
            factory_with_log_driver().new_task(&service, /* slot */ 3, /* node_id */ "");
        assert!(crate::api::ids::is_valid_id(&task.id));
        assert_eq!((observed_state(&task), task.desired_state), (NEW, RUNNING));
        assert_eq!(
            task.status.as_ref().map(|status| status.message.as_str()),
            Some("created")
        );
        assert_eq!(status_time(&task), Some(NOW));
        assert_eq!((task.slot, task.node_id.as_str()), (3, ""));
        assert_eq!(task.job_iteration, None);

        // The task has a copy of each part of the service's spec.
        let spec = service.spec.clone().unwrap_or_default();
        assert_eq!(task.service_annotations(), spec.annotations());
        assert_eq!(task.spec, spec.task);
        assert_eq!(task.spec_version, service.spec_version);
        assert_eq!(task.endpoint().spec, spec.endpoint);
    }

    #[test]
    fn log_driver_of_a_service_overrides_that_of_the_cluster() {
        let factory = factory_with_log_driver();
        let log_driver = |service: &Service| factory.new_task(service, 1, "").log_driver;
        let mut service = objects::service("web");
        assert_eq!(log_driver(&service), driver("from-cluster"));

        let spec = service.spec.get_or_insert_default();
        spec.task.get_or_insert_default().log_driver = driver("own");
        assert_eq!(log_driver(&service), driver("own"));
    }

    #[test]
    fn task_of_an_empty_service_in_no_cluster_still_has_an_endpoint() {
        let without_cluster = TaskFactory {
            cluster: None,
            ..factory_with_log_driver()
        };
        let task = without_cluster.new_task(&Service::default(), 0, "node");
        assert_eq!(task.endpoint, Some(Endpoint::default()));
        assert_eq!((task.node_id.as_str(), task.log_driver), ("node", None));
    }

    #[test]
    fn run_is_measured_by_the_agent_from_its_first_report() {
        let report = |task: &Task, state, seconds| {
            let status = TaskStatus {
                state,
                timestamp: Some(Timestamp { seconds, nanos: 0 }),
                applied_at: Some(time::now()),
                ..TaskStatus::default()
            };
            with_status(task.clone(), status)
        };
        let new = Task {
            desired_state: RUNNING,
            ..Task::default()
        };
        let running = report(&report(&new, RUNNING, 10), RUNNING, 15);
        assert_eq!(
            TaskFacts::longest_run(&report(&running, FAILED, 17)).as_secs(),
            7
        );
        // The task never ran, or the agent's clock was set back a little.
        assert_eq!(
            TaskFacts::longest_run(&report(&new, FAILED, 17)),
            Duration::ZERO
        );
        assert_eq!(
            TaskFacts::longest_run(&report(&running, FAILED, 3)),
            Duration::ZERO
        );
    }

    #[tokio::test]
    async fn states_never_decrease_and_only_the_executor_raises_the_desired_one() {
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
                let lower = edit(tx, "task", |task| {
                    task.status.get_or_insert_default().state = READY;
                    true
                })?;
                assert_eq!(lower, None);
                for desired in [RUNNING, REMOVE] {
                    let bypass = edit(tx, "task", |task| {
                        task.desired_state = desired;
                        true
                    });
                    assert!(matches!(bypass, Err(StoreError::Rule(_))));
                }
                stop_task(tx, "gone", StopCause::ScaledDown)?;
                stop_task(tx, "task", StopCause::ScaledDown)?;
                stop_task(tx, "task", StopCause::Deadline)?;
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
