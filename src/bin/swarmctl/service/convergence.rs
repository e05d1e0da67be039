//! Assessment of whether a service has reached its spec, from successive views of its tasks.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use swarm_manager::api::naming::{node_name, short_task_name};
use swarm_manager::api::types::restart_policy::RestartCondition;
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::update_status::UpdateState;
use swarm_manager::api::types::*;
use swarm_manager::api::{defaults, time};
use swarm_manager::services::orchestrator::eligibility::{Eligibility, NodeRequirements};
use swarm_manager::services::orchestrator::task;
use swarm_manager::services::orchestrator::updater::is_dirty;

/// Number of restarts of one slot during the wait that counts as a crash loop.
pub const CRASH_LOOP_RESTARTS: usize = 3;

/// A replica number, or the node ID for a global service.
type Slot = (u64, String);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Phase {
    /// Tasks are starting, stopping or being updated.
    Progressing,
    /// All tasks run, but not yet for this monitor period.
    Monitoring(Duration),
    Converged,
    /// The missing tasks cannot be scheduled or allocated.
    Blocked,
    /// The missing tasks will not be created, or not again.
    Abandoned,
    CrashLoop,
}

#[derive(Debug)]
pub struct Assessment {
    pub phase: Phase,
    /// Slots with an up-to-date running task or, in a job, a completed one.
    pub done: u64,
    pub total: u64,
    /// Number of tasks started during the wait.
    pub started: usize,
    /// The task that best explains why slots are not done; may be empty.
    pub reason: String,
}

/// A service with its tasks and all nodes by ID.
pub struct View {
    pub service: Service,
    pub tasks: Vec<Task>,
    pub nodes: BTreeMap<String, Node>,
}

impl View {
    /// Names the nodes that a global service leaves out because they are paused or down.
    pub fn skipped_nodes(&self) -> Vec<String> {
        let requirements = NodeRequirements::of(&self.service);
        let nodes = self
            .nodes
            .values()
            .filter(|_| task::is_global(&self.service));
        let skipped = nodes.filter_map(|node| {
            let mut if_ready = node.clone();
            if_ready
                .status
                .get_or_insert_default()
                .set_state(node_status::State::Ready);
            let reason = match requirements.place(&if_ready) {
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
                && !is_dirty(service, task, self.nodes.get(&task.node_id));
            let is_wanted =
                !is_global || slots.contains_key(&slot) || (is_job && task::is_runnable(task));
            if is_current && is_wanted && task.desired_state() != TaskState::Remove {
                slots.entry(slot).or_default().push(task);
            }
        }
        for tasks in slots.values_mut() {
            tasks.sort_by_key(|task| task::sequence(task));
        }
        slots
    }

    /// Returns true if the task is running on a node that is not down.
    fn is_running(&self, task: &Task) -> bool {
        let node = self.nodes.get(&task.node_id);
        observed(task) == TaskState::Running && node.is_some_and(|node| !task::is_down(node))
    }

    /// Describes a task's node, state and error.
    fn describe(&self, task: &Task) -> String {
        let mut text = format!("task {}", short_task_name(task));
        if let Some(node) = self.nodes.get(&task.node_id) {
            text += &format!(" on node {}", node_name(node));
        }
        text += &match observed(task) {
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

/// The tasks seen during one wait.
#[derive(Default)]
pub struct Tracker {
    /// Tasks that had ended before the wait; their errors are not reported as new.
    history: Option<HashSet<String>>,
    started: HashMap<Slot, HashSet<String>>,
}

impl Tracker {
    pub fn assess(&mut self, view: &View, now: prost_types::Timestamp) -> Assessment {
        let service = &view.service;
        let is_job = task::is_job(service);
        let slots = view.slots();
        let total = match task::mode(service) {
            Some(Mode::Replicated(mode)) => mode.replicas,
            Some(Mode::ReplicatedJob(job)) => job.total_completions,
            _ => slots.len() as u64,
        };
        let history = self.history.get_or_insert_with(|| {
            let ended = view.tasks.iter().filter(|task| task::is_terminal(task));
            ended.map(|task| task.id.clone()).collect()
        });

        let (mut done, mut pending) = (Vec::new(), Vec::new());
        let (mut abandoned, mut failed, mut looping) = (None, None, None);
        for (slot, tasks) in slots {
            let mut recent = tasks
                .iter()
                .copied()
                .filter(|task| !history.contains(&task.id));
            let started = self.started.entry(slot).or_default();
            started.extend(recent.clone().map(|task| task.id.clone()));
            let exited = recent.rfind(|task| has_exited(task));
            let is_current = |task: &&Task| task::is_runnable(task) || task::is_done(task);
            let Some(task) = tasks.iter().copied().rfind(is_current) else {
                abandoned = abandoned.or(tasks.last().copied().filter(|task| is_final(task)));
                continue;
            };
            if task::is_done(task) || (!is_job && view.is_running(task)) {
                done.push(task);
            } else {
                pending.push(task);
                failed = failed.or(exited);
            }
            // A limited number of attempts is awaited to its end.
            let is_unlimited = task::restart_attempts_max(task.spec.as_ref()) == 0;
            let is_stable =
                view.is_running(task) && task::time_in_state(task, now) >= monitor_period(service);
            if started.len() > CRASH_LOOP_RESTARTS
                && is_unlimited
                && !is_stable
                && !task::is_done(task)
            {
                // Tasks that later updates replaced have not exited by themselves.
                looping = looping.or(exited).or((tasks.len() == 1).then_some(task));
            }
        }

        let stopping = view
            .tasks
            .iter()
            .find(|task| !task::is_runnable(task) && view.is_running(task));
        let is_blocked =
            |task: &Task| observed(task) < TaskState::Assigned && !error(task).is_empty();
        let blocked = pending.iter().copied().find(|task| is_blocked(task));
        let is_active = stopping.is_some() || !pending.iter().all(|task| is_blocked(task));
        let state = update_state(service);
        let is_updating = matches!(state, UpdateState::Updating | UpdateState::RollbackStarted);
        let monitor = monitor_period(service);
        let phase = if looping.is_some() && !is_updating {
            Phase::CrashLoop
        } else if is_active || (is_updating && blocked.is_none()) {
            Phase::Progressing
        } else if blocked.is_some() {
            Phase::Blocked
        } else if done.len() as u64 != total {
            abandoned.map_or(Phase::Blocked, |_| Phase::Abandoned)
        } else if total == 0 && is_job && task::is_global(service) {
            Phase::Abandoned
        } else if is_job
            || done
                .iter()
                .all(|task| task::time_in_state(task, now) >= monitor)
        {
            Phase::Converged
        } else {
            Phase::Monitoring(monitor)
        };
        let abandoned = abandoned.filter(|_| (done.len() as u64) < total);
        let cause = looping.or(blocked).or(failed).or(abandoned).or(stopping);
        Assessment {
            phase,
            done: done.len() as u64,
            total,
            started: self.started.values().map(HashSet::len).sum(),
            reason: match cause {
                Some(task) => view.describe(task),
                None if total == 0 && task::is_global(service) => "no node is eligible".to_owned(),
                None => String::new(),
            },
        }
    }
}

/// Returns the time for which a new task must run to count as started.
fn monitor_period(service: &Service) -> Duration {
    let config = service
        .spec
        .as_ref()
        .and_then(|spec| match update_state(service) {
            UpdateState::RollbackCompleted => spec.rollback,
            _ => spec.update,
        });
    let period = config.and_then(|config| config.monitor);
    time::to_std_or_zero(Some(&period.unwrap_or(defaults::UPDATE_MONITOR)))
}

/// Returns true if the task ended without being told to.
fn has_exited(task: &Task) -> bool {
    (task::has_failed(task) && !task::was_evicted(task)) || observed(task) == TaskState::Complete
}

/// Returns true if the task has exited and its restart policy may forbid a replacement.
fn is_final(task: &Task) -> bool {
    let always_restarts = task::restart_condition(task) == RestartCondition::Any
        && task::restart_attempts_max(task.spec.as_ref()) == 0;
    has_exited(task) && !always_restarts
}

fn error(task: &Task) -> &str {
    task.status.as_ref().map_or("", |status| &status.err)
}

/// Returns the task's observed state.
pub fn observed(task: &Task) -> TaskState {
    task.status
        .as_ref()
        .map_or(TaskState::New, TaskStatus::state)
}

/// Returns the state of the last update, or `Unknown` if there is none.
pub fn update_state(service: &Service) -> UpdateState {
    service
        .update_status
        .as_ref()
        .map_or(UpdateState::Unknown, UpdateStatus::state)
}
