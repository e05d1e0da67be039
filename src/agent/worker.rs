//! The tasks that are assigned to this node, in memory only.
//!
//! One tokio task drives all of them, so that a process can simulate thousands of nodes. If several
//! steps in a row take no time, only the last state is reported, as an Engine does under load.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::exec::output::Output;
use super::exec::process::Supervisors;
use super::exec::{Executor, Progress, Runner};
use super::machine::{self, Next, TaskError};
use super::reporter::Reporter;
use crate::api::time;
use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::task_status::RuntimeStatus;
use crate::api::types::{AssignmentChange, Task, TaskState, TaskStatus};
use crate::runtime::sleep_until;

/// Time after which a stopping worker kills its processes, whatever their grace periods. It must be
/// shorter than the time that the daemon gives the whole node to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AssignmentKind {
    /// The message lists all of the node's assignments, so unlisted ones are removed.
    Complete,
    Incremental,
}

/// The owner of a node's tasks.
pub(super) struct Worker {
    tasks: Mutex<Tasks>,
    reporter: Arc<Reporter>,
    /// Notified after assignments, which may have added an earlier deadline.
    assigned: Notify,
}

impl Worker {
    pub(super) fn new(executor: Executor, reporter: Arc<Reporter>) -> Worker {
        Worker {
            tasks: Mutex::new(Tasks::new(executor)),
            reporter,
            assigned: Notify::new(),
        }
    }

    /// Applies an assignment message.
    pub(super) fn assign(&self, kind: AssignmentKind, changes: Vec<AssignmentChange>) {
        let report = |id: &str, status: &TaskStatus| self.reporter.put(id, status);
        let mut tasks = self.tasks.lock();
        for id in tasks.assign(kind, changes, Instant::now(), &report) {
            self.reporter.forget(&id);
        }
        self.assigned.notify_one();
    }

    /// Advances the tasks as their deadlines pass and their processes change. Never returns.
    pub(super) async fn run(&self) {
        let report = |id: &str, status: &TaskStatus| self.reporter.put(id, status);
        let process_changed = self.tasks.lock().supervisors.changed.clone();
        loop {
            let deadline = self.tasks.lock().next_deadline();
            tokio::select! {
                () = self.assigned.notified() => {}
                () = sleep_until(deadline) => self.tasks.lock().tick(Instant::now(), &report),
                () = process_changed.notified() => {
                    self.tasks.lock().advance_all(Instant::now(), &report);
                }
            }
        }
    }

    /// Returns the ID and status of each task.
    pub(super) fn statuses(&self) -> Vec<(String, TaskStatus)> {
        let tasks = self.tasks.lock();
        let entries = tasks.entries.iter();
        entries
            .map(|(id, entry)| (id.to_string(), entry.status.clone()))
            .collect()
    }

    /// Returns the output of each task that has any.
    pub(super) fn outputs(&self) -> Vec<Arc<Output>> {
        let tasks = self.tasks.lock();
        let entries = tasks.entries.values();
        entries.filter_map(|entry| entry.runner.output()).collect()
    }

    /// Stops all tasks and waits for their processes.
    pub(super) async fn stop(&self) {
        self.assign(AssignmentKind::Complete, Vec::new());
        let supervisors = std::mem::take(&mut self.tasks.lock().supervisors);
        // A timeout drops the supervisors, which kills the remaining processes.
        let _ = tokio::time::timeout(STOP_TIMEOUT, supervisors.join()).await;
    }
}

/// The tasks of a node, as a state machine that never blocks.
struct Tasks {
    executor: Executor,
    entries: HashMap<Arc<str>, Entry>,
    /// Step deadlines with their task IDs, earliest first. A stale or duplicate timer is harmless,
    /// because the runner has the real deadline.
    timers: BinaryHeap<Reverse<(Instant, Arc<str>)>>,
    supervisors: Supervisors,
}

struct Entry {
    desired_state: i32,
    status: TaskStatus,
    runner: Runner,
}

/// A callback that receives a task's ID and its new status.
type Report<'a> = &'a dyn Fn(&str, &TaskStatus);

impl Tasks {
    fn new(executor: Executor) -> Tasks {
        Tasks {
            executor,
            entries: HashMap::new(),
            timers: BinaryHeap::new(),
            supervisors: Supervisors::default(),
        }
    }

    fn next_deadline(&self) -> Option<Instant> {
        self.timers.peek().map(|Reverse((deadline, _))| *deadline)
    }

    /// Applies an assignment set and returns the IDs of the removed tasks.
    fn assign(
        &mut self,
        kind: AssignmentKind,
        changes: Vec<AssignmentChange>,
        now: Instant,
        report: Report<'_>,
    ) -> Vec<Arc<str>> {
        let changes = task_changes(changes);
        let mut removed: Vec<Arc<str>> = Vec::new();

        // A complete set implicitly removes every task that it does not list.
        if kind == AssignmentKind::Complete {
            let unlisted = self.entries.extract_if(|id, _| !changes.contains_key(id));
            removed.extend(unlisted.map(|(id, _)| id));
        }

        for (id, (action, task)) in changes {
            if action == AssignmentAction::Remove {
                removed.extend(self.entries.remove(&id).map(|_| id));
                continue;
            }

            // A known task keeps its local status, and its desired state never moves backwards.
            let entry = self.entries.entry(id.clone()).or_insert_with(|| Entry {
                desired_state: task.desired_state,
                status: task.status().clone(),
                runner: self.executor.runner(&task),
            });
            entry.desired_state = entry.desired_state.max(task.desired_state);
            self.advance(&id, now, report);
        }
        removed
    }

    /// Completes the steps whose deadline has passed.
    fn tick(&mut self, now: Instant, report: Report<'_>) {
        while let Some(Reverse((deadline, _))) = self.timers.peek()
            && *deadline <= now
            && let Some(Reverse((_, id))) = self.timers.pop()
        {
            self.advance(&id, now, report);
        }
    }

    fn advance_all(&mut self, now: Instant, report: Report<'_>) {
        let ids: Vec<Arc<str>> = self.entries.keys().cloned().collect();
        for id in ids {
            self.advance(&id, now, report);
        }
    }

    /// Runs a task's steps until one has to wait, and reports the resulting state.
    fn advance(&mut self, id: &Arc<str>, now: Instant, report: Report<'_>) {
        let Some(task) = self.entries.get_mut(id) else {
            return;
        };

        let state_before = task.status.state;
        loop {
            match machine::next(task.desired_state, task.status.state) {
                Next::Pause => break,
                Next::Enter(state, message) => machine::enter(&mut task.status, state, message),
                Next::Perform(step) => match task.runner.poll(step, now, &mut self.supervisors) {
                    Progress::Done(result) => {
                        machine::finish(&mut task.status, step, &result);
                        task.record_container(id, &result);
                    }
                    Progress::Until(deadline) => {
                        self.timers.push(Reverse((deadline, id.clone())));
                        break;
                    }
                    Progress::Waiting => break,
                },
            }
        }

        if task.status.state != state_before {
            task.status.timestamp = Some(time::now());
            report(id, &task.status);
        }
    }
}

impl Entry {
    /// Adds the container to the status if the step with `result` has started or failed it.
    fn record_container(&mut self, id: &str, result: &Result<(), TaskError>) {
        let exit_code = match result {
            Ok(()) if self.status.state() == TaskState::Running => 0,
            Err(TaskError::Exit(code)) => *code,
            _ => return,
        };
        if let Some(mut container) = self.runner.container(id) {
            container.exit_code = exit_code;
            self.status.runtime_status = Some(RuntimeStatus::Container(container));
        }
    }
}

/// Returns the last change to each task, by ID. Ignores secrets, configs and volumes.
fn task_changes(changes: Vec<AssignmentChange>) -> BTreeMap<Arc<str>, (AssignmentAction, Task)> {
    let mut tasks = BTreeMap::new();
    for change in changes {
        let action = change.action();
        if let Some(Item::Task(task)) = change.assignment.and_then(|assignment| assignment.item) {
            tasks.insert(task.id.as_str().into(), (action, task));
        }
    }
    tasks
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::agent::testutil::{remove, update};

    const SECOND: Duration = Duration::from_secs(1);

    /// A simulated node with a manual clock and a log of its reports.
    struct Node {
        tasks: Tasks,
        /// The container labels of the tasks that `set_desired` assigns.
        labels: &'static [(&'static str, &'static str)],
        now: Instant,
        reported: RefCell<Vec<String>>,
    }

    impl Node {
        fn new(labels: &'static [(&'static str, &'static str)]) -> Node {
            Node {
                tasks: Tasks::new(Executor::Sim),
                labels,
                now: Instant::now(),
                reported: RefCell::default(),
            }
        }

        fn take_reports(&self) -> String {
            std::mem::take(&mut *self.reported.borrow_mut()).join(", ")
        }

        fn assign(
            &mut self,
            kind: AssignmentKind,
            changes: Vec<AssignmentChange>,
        ) -> Vec<Arc<str>> {
            let reported = &self.reported;
            self.tasks.assign(kind, changes, self.now, &|id, status| {
                record(reported, id, status)
            })
        }

        fn set_desired(&mut self, id: &str, desired: TaskState) -> String {
            let change = update(id, desired, self.labels);
            self.assign(AssignmentKind::Incremental, vec![change]);
            self.take_reports()
        }

        fn advance_clock(&mut self, time: Duration) -> String {
            self.now += time;
            let reported = &self.reported;
            self.tasks
                .tick(self.now, &|id, status| record(reported, id, status));
            self.take_reports()
        }
    }

    /// Records a report as "ID STATE", followed by the exit code unless that is 0.
    fn record(reported: &RefCell<Vec<String>>, id: &str, status: &TaskStatus) {
        assert!(status.timestamp.is_some());
        let code = match &status.runtime_status {
            Some(RuntimeStatus::Container(container)) if container.exit_code != 0 => {
                format!(" {}", container.exit_code)
            }
            _ => String::new(),
        };
        let state = status.state().as_str_name();
        reported.borrow_mut().push(format!("{id} {state}{code}"));
    }

    #[test]
    fn instant_steps_produce_one_report() {
        let mut node = Node::new(&[]);
        assert_eq!(node.set_desired("a", TaskState::Ready), "a READY");
        assert_eq!(node.set_desired("a", TaskState::Running), "a RUNNING");
        assert_eq!(node.set_desired("a", TaskState::Running), "");
        assert_eq!(node.advance_clock(3600 * SECOND), "");
        assert_eq!(node.set_desired("a", TaskState::Shutdown), "a SHUTDOWN");
        assert_eq!(node.tasks.next_deadline(), None);
    }

    #[test]
    fn timed_steps_are_interrupted_by_new_desired_state() {
        // A task prepares for 2 s, runs for 5 s and exits with code 3. A shutdown takes 1 s.
        let mut node = Node::new(&[
            ("sim.prepare", "2s"),
            ("sim.run", "5s"),
            ("sim.exit", "3"),
            ("sim.stop", "1s"),
        ]);
        assert_eq!(node.set_desired("a", TaskState::Running), "a PREPARING");
        assert_eq!(node.set_desired("b", TaskState::Running), "b PREPARING");
        assert_eq!(node.advance_clock(SECOND), "");
        assert_eq!(node.advance_clock(SECOND), "a RUNNING, b RUNNING");
        assert_eq!(node.advance_clock(4 * SECOND), "");
        assert_eq!(node.set_desired("b", TaskState::Shutdown), "");
        assert_eq!(node.advance_clock(SECOND), "a FAILED 3, b SHUTDOWN");
        assert_eq!(node.advance_clock(3600 * SECOND), "");
    }

    #[test]
    fn complete_set_removes_unlisted_tasks() {
        let mut node = Node::new(&[]);
        node.set_desired("a", TaskState::Running);
        node.set_desired("b", TaskState::Running);
        let removed = node.assign(
            AssignmentKind::Complete,
            vec![update("b", TaskState::Running, &[])],
        );
        assert_eq!(removed, [Arc::from("a")]);
        assert_eq!(node.take_reports(), "", "the other task is unchanged");
        assert_eq!(node.tasks.entries.len(), 1);
    }

    #[test]
    fn last_change_to_a_task_wins() {
        let mut node = Node::new(&[]);
        node.set_desired("a", TaskState::Running);
        let running = |id| update(id, TaskState::Running, &[]);
        let changes = vec![
            running("a"),
            remove("a"),
            remove("b"),
            running("b"),
            remove("c"),
        ];
        let removed = node.assign(AssignmentKind::Incremental, changes);
        assert_eq!(removed, [Arc::from("a")]);
        assert_eq!(node.take_reports(), "b RUNNING");
    }

    #[test]
    fn desired_state_never_moves_backwards() {
        let mut node = Node::new(&[("sim.stop", "1s")]);
        node.set_desired("a", TaskState::Running);
        node.set_desired("a", TaskState::Shutdown);
        node.set_desired("a", TaskState::Running);
        assert_eq!(node.advance_clock(SECOND), "a SHUTDOWN");
    }

    #[test]
    fn other_labels_are_ignored() {
        let mut node = Node::new(&[]);
        let labels = [("sim.run", "2s"), ("sim.exit", "3"), ("color", "red")];
        let change = update("a", TaskState::Running, &labels);
        node.assign(AssignmentKind::Incremental, vec![change]);
        assert_eq!(node.advance_clock(2 * SECOND), "a RUNNING, a FAILED 3");
    }

    #[test]
    fn node_without_executor_rejects_tasks() {
        let mut node = Node::new(&[]);
        node.tasks.executor = Executor::None;
        assert_eq!(node.set_desired("a", TaskState::Running), "a REJECTED");
        assert_eq!(node.set_desired("b", TaskState::Shutdown), "b SHUTDOWN");
    }

    #[test]
    fn invalid_label_rejects_task() {
        let mut node = Node::new(&[]);
        let change = update("a", TaskState::Running, &[("sim.run", "soon")]);
        node.assign(AssignmentKind::Incremental, vec![change]);
        assert_eq!(node.take_reports(), "a REJECTED");
        let status = &node.tasks.entries["a"].status;
        assert!(
            status.err.contains("invalid value \"soon\" for run"),
            "{}",
            status.err
        );
    }
}
