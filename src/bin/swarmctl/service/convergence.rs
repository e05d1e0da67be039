//! Assessment of whether a service has converged, that is, whether its tasks match its spec.
//!
//! A command that waits for a service polls it, and passes each [`View`] to a
//! [`ConvergenceTracker`]. *The wait* is the time since the tracker's first view of the spec.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use swarm_manager::api::naming::{node_name, short_task_name};
use swarm_manager::api::task;
use swarm_manager::api::types::restart_policy::RestartCondition;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::update_status::UpdateState;
use swarm_manager::api::types::*;
use swarm_manager::api::{defaults, time};
use swarm_manager::services::orchestrator::eligibility::{Eligibility, NodeRequirements};
use swarm_manager::services::orchestrator::updater::is_outdated;

/// Number of restarts of one slot during the wait that counts as a crash loop.
pub const CRASH_LOOP_RESTARTS: usize = 3;

/// The place of one task and its replacements: `(replica number, "")` in a replicated service, or
/// `(0, node ID)` in a global one.
type Slot = (u64, String);

/// The progress of a service towards its spec.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Phase {
    /// Tasks are starting, stopping or being updated.
    Progressing,
    /// All tasks are running, but some for less than the given monitor period.
    Monitoring(Duration),
    Converged,
    /// Nothing is starting or stopping, yet tasks are surplus or missing (e.g. unschedulable).
    Blocked,
    /// The missing tasks have exited without a replacement, or a job has no eligible node.
    Abandoned,
    /// A slot has been restarted [`CRASH_LOOP_RESTARTS`] times during the wait.
    CrashLoop,
}

/// The result of one poll.
#[derive(Debug)]
pub struct Assessment {
    pub phase: Phase,
    /// Slots with an up-to-date running task or, in a job, a completed one.
    pub done: u64,
    pub total: u64,
    /// Number of up-to-date tasks seen during the wait; a restart increases it.
    pub tasks_seen: usize,
    /// A description of the main obstacle, usually one task's state and error; may be empty.
    pub reason: String,
}

/// A service with its tasks and all nodes by ID.
pub struct View {
    pub service: Service,
    pub tasks: Vec<Task>,
    pub nodes: BTreeMap<String, Node>,
}

impl View {
    /// Names the nodes that a global service leaves out because they are paused or not ready.
    pub fn skipped_nodes(&self) -> Vec<String> {
        if !task::is_global(&self.service) {
            return Vec::new();
        }
        let requirements = NodeRequirements::of(&self.service);
        let skipped = self.nodes.values().filter_map(|node| {
            // Pretend that the node is ready, to tell a down node from one that never qualifies.
            let mut ready_node = node.clone();
            let status = ready_node.status.get_or_insert_default();
            status.set_state(node_status::State::Ready);
            let reason = match requirements.eligibility(&ready_node) {
                Eligibility::Paused => "paused",
                Eligibility::Eligible if !requirements.can_create_on(node) => "not ready",
                _ => return None,
            };
            Some(format!("{} ({reason})", node_name(node)))
        });
        skipped.collect()
    }

    /// Groups the tasks of the current spec by slot, oldest first. A global service has a slot for
    /// each eligible node.
    fn slots(&self) -> BTreeMap<Slot, Vec<&Task>> {
        let service = &self.service;
        let (is_global, is_job) = (task::is_global(service), task::is_job(service));
        let requirements = NodeRequirements::of(service);
        let nodes = self
            .nodes
            .values()
            .filter(|node| is_global && requirements.can_create_on(node));
        let mut slots: BTreeMap<Slot, Vec<_>> = nodes
            .map(|node| ((0, node.id.clone()), Vec::new()))
            .collect();
        for task in &self.tasks {
            let slot = if is_global {
                (0, task.node_id.clone())
            } else {
                (task.slot, String::new())
            };
            let is_current = !task::is_stale_iteration(task, service)
                && !is_outdated(service, task, self.nodes.get(&task.node_id));
            let has_slot =
                !is_global || slots.contains_key(&slot) || (is_job && task::is_runnable(task));
            if is_current && has_slot && task.desired_state() != TaskState::Remove {
                slots.entry(slot).or_default().push(task);
            }
        }
        for tasks in slots.values_mut() {
            tasks.sort_by_key(|task| task::slot_order_key(task));
        }
        slots
    }

    /// Returns true if the task is running on a node that is not down.
    fn is_running(&self, task: &Task) -> bool {
        let node = self.nodes.get(&task.node_id);
        task.status().state() == TaskState::Running && node.is_some_and(|node| !task::is_down(node))
    }

    /// Counts the running tasks of any spec version, except a global service's on paused nodes.
    fn running_count(&self) -> u64 {
        let is_paused = |node: &Node| node.spec().availability() == node_spec::Availability::Pause;
        let is_skipped = |task: &Task| {
            task::is_global(&self.service) && self.nodes.get(&task.node_id).is_some_and(is_paused)
        };
        let running = self.tasks.iter().filter(|task| self.is_running(task));
        running.filter(|task| !is_skipped(task)).count() as u64
    }

    /// Describes a task's node, state and error.
    fn describe(&self, task: &Task) -> String {
        let mut text = format!("task {}", short_task_name(task));
        if let Some(node) = self.nodes.get(&task.node_id) {
            text += &format!(" on node {}", node_name(node));
        }
        text += &match task.status().state() {
            TaskState::Running if !task::is_runnable(task) => " is stopping".to_owned(),
            TaskState::Complete => " exited with code 0".to_owned(),
            TaskState::Failed => " failed".to_owned(),
            state => format!(" is {}", state.as_str_name().to_lowercase()),
        };
        match error(task) {
            "" => text,
            error => format!("{text}: {error}"),
        }
    }
}

/// The state of all slots: each one's latest task, and one example of each kind of problem.
#[derive(Default)]
struct SlotSummary<'a> {
    /// The latest tasks that are running or, in a job, completed. `pending` has the other ones.
    done: Vec<&'a Task>,
    pending: Vec<&'a Task>,
    /// A task that exited and is being replaced.
    failed: Option<&'a Task>,
    /// A task that exited and has no replacement.
    abandoned: Option<&'a Task>,
    /// A task of a slot in a crash loop.
    crash_looping: Option<&'a Task>,
}

/// The tasks seen while waiting for one version of a spec.
#[derive(Default)]
pub struct ConvergenceTracker {
    spec_version: Option<Version>,
    /// The IDs of tasks that had ended before the wait, whose errors are not reported. `None` until
    /// the first view.
    ended_before_wait: Option<HashSet<String>>,
    /// The IDs of the tasks seen in each slot, except those in `ended_before_wait`.
    task_ids_by_slot: HashMap<Slot, HashSet<String>>,
}

impl ConvergenceTracker {
    pub fn assess(&mut self, view: &View, now: prost_types::Timestamp) -> Assessment {
        let service = &view.service;
        let (is_job, monitor) = (task::is_job(service), monitor_period(service));
        let is_stable = |task: &Task| {
            task::is_completed_job_task(task)
                || (view.is_running(task) && task::time_in_state(task, now) >= monitor)
        };
        let slots = view.slots();
        let total = match task::mode(service) {
            Some(Mode::Replicated(mode)) => mode.replicas,
            Some(Mode::ReplicatedJob(job)) => job.total_completions,
            _ => slots.len() as u64,
        };
        let summary = self.summarize(view, slots, is_stable);
        let done = summary.done.len() as u64;
        let abandoned = summary.abandoned.filter(|_| done < total);
        let is_stopping = |task: &&Task| !task::is_runnable(task) && view.is_running(task);
        let stopping = view.tasks.iter().find(is_stopping);
        let is_blocked =
            |task: &&Task| task.status().state() < TaskState::Assigned && !error(task).is_empty();
        let blocked = summary.pending.iter().copied().find(is_blocked);
        let is_changing = stopping.is_some() || !summary.pending.iter().all(is_blocked);
        let state = update_state(service);
        let is_updating = matches!(state, UpdateState::Updating | UpdateState::RollbackStarted);
        let has_no_node = total == 0 && task::is_global(service);

        let phase = if summary.crash_looping.is_some() && !is_updating {
            Phase::CrashLoop
        } else if is_changing || (is_updating && blocked.is_none()) {
            Phase::Progressing
        } else if blocked.is_none() && (abandoned.is_some() || (is_job && has_no_node)) {
            Phase::Abandoned
        } else if blocked.is_some() || done < total || view.running_count() > total {
            Phase::Blocked
        } else if summary.done.into_iter().all(is_stable) {
            Phase::Converged
        } else {
            Phase::Monitoring(monitor)
        };
        // The tasks that could explain a delay, most serious first.
        let causes = [
            summary.crash_looping,
            blocked,
            summary.failed,
            abandoned,
            stopping,
        ];
        Assessment {
            phase,
            done,
            total,
            tasks_seen: self.task_ids_by_slot.values().map(HashSet::len).sum(),
            reason: match causes.into_iter().flatten().next() {
                Some(task) => view.describe(task),
                None if has_no_node => "no node is eligible".to_owned(),
                None => String::new(),
            },
        }
    }

    fn summarize<'a>(
        &mut self,
        view: &View,
        slots: BTreeMap<Slot, Vec<&'a Task>>,
        is_stable: impl Fn(&Task) -> bool,
    ) -> SlotSummary<'a> {
        if self.spec_version != view.service.spec_version {
            *self = ConvergenceTracker {
                spec_version: view.service.spec_version,
                ..Default::default()
            };
        }
        let ended_before_wait = self.ended_before_wait.get_or_insert_with(|| {
            let ended = view.tasks.iter().filter(|task| task::is_terminal(task));
            ended.map(|task| task.id.clone()).collect()
        });
        let mut summary = SlotSummary::default();
        for (slot, tasks) in slots {
            let mut tasks = tasks.iter().copied();
            let mut recent = tasks
                .clone()
                .filter(|task| !ended_before_wait.contains(&task.id));
            let task_ids = self.task_ids_by_slot.entry(slot).or_default();
            task_ids.extend(recent.clone().map(|task| task.id.clone()));
            let occupies_slot =
                |task: &&Task| task::is_runnable(task) || task::is_completed_job_task(task);
            let Some(task) = tasks.clone().rfind(occupies_slot) else {
                let last = tasks.next_back().filter(|task| may_stay_stopped(task));
                summary.abandoned = summary.abandoned.or(last);
                continue;
            };
            let exited = recent.rfind(|task| has_exited(task));
            if task::is_completed_job_task(task)
                || (task.job_iteration.is_none() && view.is_running(task))
            {
                summary.done.push(task);
            } else {
                summary.pending.push(task);
                summary.failed = summary.failed.or(exited);
            }
            // With a restart limit, restarts end by themselves, so they are not reported as a loop.
            let restarts_forever = task.spec().restart().max_attempts == 0;
            if task_ids.len() > CRASH_LOOP_RESTARTS && restarts_forever && !is_stable(task) {
                summary.crash_looping.get_or_insert(exited.unwrap_or(task));
            }
        }
        summary
    }
}

/// Returns the time for which a new task must run to count as stable.
pub fn monitor_period(service: &Service) -> Duration {
    let config = match update_state(service) {
        UpdateState::RollbackCompleted => service.spec().rollback(),
        _ => service.spec().update(),
    };
    time::to_std_or_zero(Some(&config.monitor.unwrap_or(defaults::UPDATE_MONITOR)))
}

/// Returns true if the task failed or completed by itself, rather than being stopped or evicted.
fn has_exited(task: &Task) -> bool {
    (task::has_failed(task) && !task::was_evicted(task))
        || task.status().state() == TaskState::Complete
}

/// Returns true if the task has exited and its restart policy may forbid a replacement.
fn may_stay_stopped(task: &Task) -> bool {
    let always_restarts = task::restart_condition(task) == RestartCondition::Any
        && task.spec().restart().max_attempts == 0;
    has_exited(task) && !always_restarts
}

fn error(task: &Task) -> &str {
    task.status().err.as_str()
}

/// Returns the state of the last update, or `Unknown` if there is none.
pub fn update_state(service: &Service) -> UpdateState {
    service.update_status().state()
}

#[cfg(test)]
mod tests {
    use super::TaskState::{Failed, Pending, Running, Shutdown};
    use super::*;

    const OLD: u64 = 1;
    const CURRENT: u64 = 2;

    /// Builds a service with one replica from the spec version, desired state and observed state of
    /// its tasks, which have been in that state since time 0.
    fn view(tasks: &[(u64, TaskState, TaskState)]) -> View {
        let mut service = Service {
            spec_version: Some(Version { index: CURRENT }),
            ..Default::default()
        };
        let spec = service.spec.get_or_insert_default();
        spec.mode = Some(Mode::Replicated(ReplicatedService { replicas: 1 }));
        spec.task = Some(TaskSpec::default());
        let tasks = tasks
            .iter()
            .enumerate()
            .map(|(id, &(index, desired, state))| Task {
                id: id.to_string(),
                slot: 1,
                spec_version: Some(Version { index }),
                desired_state: desired.into(),
                status: Some(TaskStatus {
                    state: state.into(),
                    err: if state == Running { "" } else { "cause" }.into(),
                    ..Default::default()
                }),
                ..Default::default()
            });
        View {
            service,
            tasks: tasks.collect(),
            // One node with an empty ID, which matches the tasks' empty `node_id`.
            nodes: [Default::default()].into(),
        }
    }

    /// Assesses `view` at time `seconds`. The default monitor period is 5 s.
    fn assess(view: &View, seconds: i64) -> Assessment {
        ConvergenceTracker::default().assess(view, prost_types::Timestamp { seconds, nanos: 0 })
    }

    #[test]
    fn start_first_counts_slots_and_waits_for_the_old_task() {
        let blocked = assess(
            &view(&[(OLD, Running, Running), (CURRENT, Running, Pending)]),
            9,
        );
        assert_eq!(
            (blocked.phase, blocked.done, blocked.total),
            (Phase::Blocked, 0, 1)
        );
        assert!(blocked.reason.ends_with("is pending: cause"), "{blocked:?}");
        for desired in [Running, Shutdown] {
            let both = view(&[(OLD, desired, Running), (CURRENT, Running, Running)]);
            assert_ne!(assess(&both, 9).phase, Phase::Converged);
        }
    }

    #[test]
    fn recovered_slot_converges_after_the_monitor_period_without_its_old_error() {
        let mut tasks = vec![(CURRENT, Shutdown, Failed); 4];
        tasks.push((CURRENT, Running, Running));
        assert_eq!(
            assess(&view(&tasks), 4).phase,
            Phase::Monitoring(Duration::from_secs(5))
        );
        let later = assess(&view(&tasks), 5);
        assert_eq!((later.phase, &*later.reason), (Phase::Converged, ""));
    }

    #[test]
    fn task_on_a_down_node_is_not_running() {
        let mut view = view(&[(CURRENT, Running, Running)]);
        for node in view.nodes.values_mut() {
            node.status
                .get_or_insert_default()
                .set_state(node_status::State::Down);
        }
        assert_eq!(assess(&view, 9).done, 0);
    }
}
