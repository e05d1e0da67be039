//! The progress of a service towards its spec: the one definition that `service ls`, waiting,
//! `service explain`, doctor and the status page share.
//!
//! [`Progress`] has the counts, which are cheap. [`TaskScan`] reads the service's tasks for the
//! causes. A *slot* is a replica, a completion of a replicated job, or a node of a global service.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use super::facts::{StopKind, TaskFacts};
use super::restore::unreported_task_ids;
use super::rollout::earlier::EarlierReplicas;
use super::rollout::status::state_name;
use super::rollout::{has_unfinished_update, is_outdated};
use super::tasks::eligibility::{Eligibility, NodeRequirements};
use super::tasks::failures::{Failures, has_succeeded};
use super::tasks::history::has_exited;
use super::tasks::lifecycle::SlotKey;
use super::workload::{Workload, is_stale_iteration, iteration};
use crate::api::task::{self, ASSIGNED, COMPLETE, FAILED, READY, REJECTED, REMOVE, RUNNING};
use crate::api::types::service_spec::Mode;
use crate::api::types::{Node, Service, Task, TaskState};
use crate::storage::tables::counts::TaskCounts;
use crate::storage::{By, ReadTx, StoreError};

/// Time in which a ready node must respond: accept a task, which it does before it pulls the image,
/// or report the end of a task whose grace period is over.
pub(super) const RESPONSE_MAX: Duration = Duration::from_secs(2 * 60);

/// The nodes of one store view, read once for any number of services.
#[derive(Default)]
pub(crate) struct Nodes {
    by_id: HashMap<String, Arc<Node>>,
    /// The IDs of the paused nodes on which a service has a runnable task, by service ID.
    paused_by_service: HashMap<String, HashSet<String>>,
    /// The number of tasks that run only according to a restored backup, by service ID. Those on
    /// down nodes are left out, because they never count as running.
    unreported_by_service: HashMap<String, u64>,
}

impl Nodes {
    /// Counts the tasks that run according to a restored backup, but that are missing from their
    /// nodes' reports. That is enough to compute running counts, and is empty except after a
    /// restore.
    pub(crate) fn read_unreported(view: &ReadTx) -> Result<Nodes, StoreError> {
        let mut nodes = Nodes::default();
        for id in unreported_task_ids(view)? {
            if let Some(task) = view.get::<Task>(&id)?
                && task::observed_state(&task) == RUNNING
                && view.down_node_ids()?.binary_search(&task.node_id).is_err()
            {
                *nodes
                    .unreported_by_service
                    .entry(task.service_id.clone())
                    .or_default() += 1;
            }
        }
        Ok(nodes)
    }

    pub(crate) fn read(view: &ReadTx) -> Result<Nodes, StoreError> {
        let mut nodes = Nodes::read_unreported(view)?;
        for node in view.find::<Node>(By::All)? {
            if task::is_paused(&node) {
                view.each::<Task>(By::NodeId(node.id.clone()), |task| {
                    if task::is_runnable(task) {
                        let paused = nodes.paused_by_service.entry(task.service_id.clone());
                        paused.or_default().insert(node.id.clone());
                    }
                })?;
            }
            nodes.by_id.insert(node.id.clone(), node);
        }
        Ok(nodes)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Node> {
        self.by_id.values().map(AsRef::as_ref)
    }

    pub(crate) fn of_task(&self, task: &Task) -> Option<&Node> {
        self.by_id.get(&task.node_id).map(AsRef::as_ref)
    }

    /// Returns whether a task's node should run a task of the global service or job.
    fn is_eligible(&self, task: &Task, requirements: &NodeRequirements) -> bool {
        let node = self.of_task(task);
        node.is_some_and(|node| requirements.eligibility(node) == Eligibility::Eligible)
    }
}

/// The task counts of a service. Those of a job cover only its current iteration.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    /// The number of replicas or completions. A global service has a slot on each node where it may
    /// create a task, and on each node where it keeps a task.
    pub slots: u64,
    /// Tasks that should be running now. In a job, completions and the concurrency limit make this
    /// less than `slots`.
    pub desired: u64,
    /// Running tasks of any spec, including those that are stopping. A task on a down node keeps
    /// its last reported state, but does not count. Nor does a task that is missing from its node's
    /// report during a restore.
    pub running: u64,
    /// Completed tasks of a job.
    pub completed: u64,
    /// Tasks that have neither been told to stop nor completed.
    pub active: u64,
}

impl Progress {
    /// Computes the counts from the store's counters. Only a job's tasks are read, because the
    /// counters do not tell its iterations apart. `nodes` must be complete only for `slots` and
    /// `desired` of a global service or job.
    pub(crate) fn of(
        view: &ReadTx,
        service: &Service,
        nodes: &Nodes,
    ) -> Result<Progress, StoreError> {
        let is_job = task::is_job(service);
        let (counts, kept_nodes) = if is_job {
            count_job_tasks(view, service, nodes)?
        } else {
            let paused = nodes.paused_by_service.get(&service.id).cloned();
            (
                view.task_counts_of_service(&service.id),
                paused.unwrap_or_default(),
            )
        };

        // Work out how many tasks the service should have, in total and at the same time.
        let Workload { mode, goal, .. } = Workload::of(service);
        let (slots, concurrency) = match mode {
            Some(Mode::ReplicatedJob(job)) => (job.total_completions, job.max_concurrent),
            Some(Mode::Global(_) | Mode::GlobalJob(_)) => {
                let requirements = NodeRequirements::of(service);
                let others = nodes.iter().filter(|node| {
                    requirements.can_create_on(node) && !kept_nodes.contains(&node.id)
                });
                ((kept_nodes.len() + others.count()) as u64, u64::MAX)
            }
            _ => (task::replicas(service), u64::MAX),
        };
        let concurrency = if goal.has_tasks() { concurrency } else { 0 };

        let is_completed = |state| is_job && state == COMPLETE;
        let completed = counts.sum(|_, state| is_completed(state));

        // The counters include stale RUNNING statuses, from down nodes and from a restored backup.
        let key = (
            service.id.clone(),
            iteration(service).map(|version| version.index),
        );
        let on_down_nodes = view.running_on_down_nodes()?.get(&key).unwrap_or(&0);
        let unreported = nodes.unreported_by_service.get(&service.id).unwrap_or(&0);

        Ok(Progress {
            slots,
            desired: slots.saturating_sub(completed).min(concurrency),
            running: counts
                .observed(TaskState::Running)
                .saturating_sub(on_down_nodes + unreported),
            completed,
            active: counts.sum(|desired, state| desired <= COMPLETE && !is_completed(state)),
        })
    }

    /// Returns the number of desired tasks that do not exist: they are being created, or the
    /// restart policy leaves their slots empty.
    pub(crate) fn unfilled(self) -> u64 {
        self.desired.saturating_sub(self.active)
    }
}

/// Finds the replicas that are still on an earlier revision, cheaply enough for a list of all
/// services. Tasks are read only if an update is unfinished, or may have skipped a replica because
/// of a failed or waiting task or a paused node.
pub(crate) fn earlier_replicas(
    view: &ReadTx,
    service: &Service,
    nodes: &Nodes,
) -> Result<Option<EarlierReplicas>, StoreError> {
    let troubled = view
        .task_counts_of_service(&service.id)
        .sum(|desired, state| {
            matches!(state, COMPLETE | FAILED | REJECTED) || (desired <= RUNNING && state < RUNNING)
        });
    let was_updated = service.previous_spec.is_some() || state_name(service).is_some();
    let has_obstacle = troubled > 0 || nodes.paused_by_service.contains_key(&service.id);
    if has_unfinished_update(service) || (was_updated && has_obstacle) {
        return EarlierReplicas::read(view, service);
    }
    Ok(None)
}

/// Counts the tasks of a job's current iteration. Also returns the IDs of the nodes that count as a
/// slot even while not ready: those with an active or completed task, and eligible nodes with any
/// task.
///
/// A slot counts as completed only once. It has two completed tasks if a node that was cut off has
/// finished the work, and so has the replacement on another node.
fn count_job_tasks(
    view: &ReadTx,
    job: &Service,
    nodes: &Nodes,
) -> Result<(TaskCounts, HashSet<String>), StoreError> {
    let requirements = NodeRequirements::of(job);
    let mut counts = TaskCounts::default();
    let mut node_ids = HashSet::new();
    let mut completed_slots = HashSet::new();
    view.each::<Task>(By::ServiceId(job.id.clone()), |task| {
        if is_stale_iteration(task, job) {
            return;
        }

        if !task::is_completed_job_task(task) || completed_slots.insert(SlotKey::of(task, job)) {
            counts.add(task);
        }
        if fills_slot(task) || nodes.is_eligible(task, &requirements) {
            node_ids.insert(task.node_id.clone());
        }
    })?;
    Ok((counts, node_ids))
}

fn fills_slot(task: &Task) -> bool {
    task::is_runnable(task) || task::is_completed_job_task(task)
}

/// The state of a service's tasks, with one example of each reason for a delay. A task is *current*
/// if it is active and has the service's spec.
#[derive(Default)]
pub(crate) struct TaskScan {
    /// The number of running tasks that have the service's current spec.
    pub updated: u64,
    /// The IDs of the paused nodes on which a global service has an active task. Updates skip them,
    /// so their tasks are not current.
    pub paused_nodes: HashSet<String>,
    /// The number of a global service's tasks that run on paused nodes and were not told to stop.
    pub running_on_paused: u64,
    /// Whether an up-to-date task is running, but started too recently to count as stable.
    pub is_unstable: bool,
    /// Whether a current task is on its way to running or, in a job, to completion.
    pub is_advancing: bool,
    /// A current task that is stuck while starting, or whose node is down.
    pub slow: Option<Arc<Task>>,
    /// A current task that has not been told to start.
    pub prepared: Option<Arc<Task>>,
    /// An up-to-date task that the allocator, the scheduler or a volume's driver has refused.
    pub blocked: Option<Arc<Task>>,
    /// A task that has been told to stop, but is still running.
    pub stopping: Option<Arc<Task>>,
    /// The up-to-date task whose replica has failed most often in a row, with those failures. Tasks
    /// that have since run long enough to be stable are left out.
    pub restarting: Option<(Arc<Task>, Failures)>,
    /// The task that exited last.
    pub last_exit: Option<Arc<Task>>,
    /// The number of replicas that have no task now because their last, up-to-date task succeeded.
    pub succeeded: u64,
    /// The last task of a replica that has no live task now, preferably a failed one.
    pub ended: Option<Arc<Task>>,
    /// The task in `ended`, if it is up to date and exited without success. Its replica then has no
    /// task because the restart policy allows no restart.
    pub abandoned: Option<Arc<Task>>,
}

impl TaskScan {
    /// Scans a service's tasks. A task is *stable* once it has been running for `stable_after`.
    pub(crate) fn read(
        view: &ReadTx,
        service: &Service,
        nodes: &Nodes,
        progress: Progress,
        stable_after: Duration,
        now: Timestamp,
    ) -> Result<TaskScan, StoreError> {
        let mut scan = TaskScan::default();
        view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
            let is_stable = task::time_in_state(task, now) >= stable_after;
            scan.add(service, task, nodes.of_task(task), is_stable, now);
        })?;
        if progress.unfilled() > 0 || !Workload::of(service).goal.has_tasks() {
            scan.add_ended(view, service, nodes)?;
        }
        Ok(scan)
    }

    fn add(
        &mut self,
        service: &Service,
        task: &Arc<Task>,
        node: Option<&Node>,
        is_stable: bool,
        now: Timestamp,
    ) {
        let state = task::observed_state(task);
        let is_running = state == RUNNING && !node.is_some_and(task::is_down);

        let status_time = task::status_time_key;
        if has_exited(task)
            && self
                .last_exit
                .as_deref()
                .is_none_or(|last| status_time(last) < status_time(task))
        {
            self.last_exit = Some(task.clone());
        }
        if is_running && !task::is_runnable(task) {
            self.stopping = Some(task.clone());
        }

        // The remaining fields concern only active, up-to-date tasks.
        if !is_active(task, service) {
            return;
        }
        if task::is_global(service) && !task::is_job(service) && node.is_some_and(task::is_paused) {
            self.paused_nodes.insert(task.node_id.clone());
            self.running_on_paused += u64::from(is_running);
            return;
        }
        if is_outdated(service, task, node) {
            return;
        }

        self.updated += u64::from(is_running && Workload::of(service).hold.is_none());
        self.is_unstable |= is_running && !is_stable;
        if is_refused(task) {
            self.blocked.get_or_insert_with(|| task.clone());
        } else {
            self.is_advancing |= !is_running || task::is_job(service);
        }
        if task.desired_state == READY {
            self.prepared.get_or_insert_with(|| task.clone());
        }
        if is_slow(task, node.is_some_and(task::is_down), now) {
            self.slow.get_or_insert_with(|| task.clone());
        }

        // Remember the worst crash loop among the replicas that have not become stable.
        if !(is_running && is_stable)
            && let Some(failures) = Failures::before(task)
            && self
                .restarting
                .as_ref()
                .is_none_or(|(_, worst)| worst.count < failures.count)
        {
            self.restarting = Some((task.clone(), failures));
        }
    }

    /// Examines how the replicas without a live task have ended. Counts those that succeeded, and
    /// picks one last task to report, preferably a failed one.
    fn add_ended(
        &mut self,
        view: &ReadTx,
        service: &Service,
        nodes: &Nodes,
    ) -> Result<(), StoreError> {
        let ends = find_ends(view, service, nodes)?;
        self.succeeded = ends.iter().filter(|end| end.has_succeeded).count() as u64;
        let last = ends
            .iter()
            .max_by_key(|end| (end.has_failed, !end.has_succeeded, end.order));
        self.ended = last.map_or(Ok(None), |end| view.get(&end.task_id))?;
        self.abandoned = self.ended.clone().filter(|task| {
            let node = nodes.of_task(task);
            has_exited(task) && !has_succeeded(task) && !is_outdated(service, task, node)
        });
        Ok(())
    }
}

/// Returns true unless a task was told to stop, or is a job task that has completed or belongs to
/// an earlier run.
pub(crate) fn is_active(task: &Task, service: &Service) -> bool {
    task::is_runnable(task)
        && !task::is_completed_job_task(task)
        && !is_stale_iteration(task, service)
}

/// Returns true if the allocator or the scheduler has refused the task for now.
pub(crate) fn is_unplaceable(task: &Task) -> bool {
    is_refused(task) && !task::is_placed(task)
}

/// Returns true if the allocator, the scheduler or a volume's driver has refused the task.
pub(crate) fn is_refused(task: &Task) -> bool {
    let state = task::observed_state(task);
    // An assigned task is held back until its cluster volumes are attached.
    let is_held = state < ASSIGNED || (state == ASSIGNED && !task.volumes.is_empty());
    is_held && !task.status().err.is_empty()
}

/// Returns true if a live task's node is down, or if the task has been stuck in one state of its
/// start for [`RESPONSE_MAX`]. The status of such a task shows no error.
pub(crate) fn is_slow(task: &Task, is_node_down: bool, now: Timestamp) -> bool {
    let state = task::observed_state(task);
    let is_starting = state < task.desired_state.min(RUNNING);
    task::is_runnable(task)
        && (ASSIGNED..=RUNNING).contains(&state)
        && (is_node_down || (is_starting && task::time_in_state(task, now) >= RESPONSE_MAX))
}

/// The outcome of the last task of a replica that has no live task now.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct SlotEnd {
    order: [Option<i128>; 2],
    has_failed: bool,
    has_succeeded: bool,
    task_id: String,
}

/// Finds the last task of each unfilled slot. Two passes keep the memory proportional to the number
/// of slots that have a terminal task.
fn find_ends(view: &ReadTx, service: &Service, nodes: &Nodes) -> Result<Vec<SlotEnd>, StoreError> {
    let requirements = NodeRequirements::of(service);
    let has_slot = |task: &Task| {
        task.desired_state < REMOVE
            && !is_stale_iteration(task, service)
            && (!task::is_global(service) || nodes.is_eligible(task, &requirements))
    };

    let mut last_by_slot: HashMap<SlotKey, SlotEnd> = HashMap::new();
    view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
        if has_slot(task) && !fills_slot(task) && task::is_terminal(task) {
            let candidate = SlotEnd {
                // A task can outlive a newer one, such as the successor from a failed update.
                order: if TaskFacts::stop(task) == Some(StopKind::Terminated) {
                    [task::status_time_key(task), task::creation_key(task)]
                } else {
                    task::slot_order_key(task)
                },
                has_failed: task::has_failed(task),
                has_succeeded: has_succeeded(task)
                    && !is_outdated(service, task, nodes.of_task(task)),
                task_id: task.id.clone(),
            };
            let last = last_by_slot.entry(SlotKey::of(task, service)).or_default();
            *last = candidate.max(std::mem::take(last));
        }
    })?;

    // Leave out the replicas that also have a live task, or a completed task of a job.
    view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
        if has_slot(task) && fills_slot(task) {
            last_by_slot.remove(&SlotKey::of(task, service));
        }
    })?;
    Ok(last_by_slot.into_values().collect())
}
