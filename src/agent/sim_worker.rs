//! The worker of a simulated node: one tokio task runs all its Swarm tasks, in memory only.
//!
//! It uses the same request type, task state machine and reporter as the real worker. If several
//! steps in a row take no time, it reports only the last state, as a real worker does under load.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::exec::sim::controller::{container_status, exit_result, stage_result};
use super::exec::sim::plan::{Plan, Timeline};
use super::exec::sim::{SimExecutor, plan_for_task};
use crate::agent::exec::TaskError;
use crate::agent::machine::{self, Step};
use crate::agent::reporter::Reporter;
use crate::agent::worker::{self, AssignmentKind, Request, Worker};
use crate::api::time;
use crate::api::types::task_status::RuntimeStatus;
use crate::api::types::{AssignmentChange, Task, TaskState, TaskStatus};
use crate::runtime::sleep_until;

/// Starts a worker with no tasks.
pub(crate) fn start(executor: &SimExecutor, reporter: Arc<Reporter>) -> (Worker, JoinHandle<()>) {
    let (worker, inbox) = Worker::channel();
    let tasks = SimTasks {
        plan: executor.plan.clone(),
        tasks: HashMap::new(),
        timers: BinaryHeap::new(),
    };
    (worker, tokio::spawn(run(tasks, reporter, inbox)))
}

async fn run(mut tasks: SimTasks, reporter: Arc<Reporter>, mut inbox: mpsc::Receiver<Request>) {
    let report = |id: &str, status: &TaskStatus| reporter.put(id, status);
    loop {
        let request = tokio::select! {
            request = inbox.recv() => request,
            () = sleep_until(tasks.next_deadline()) => {
                tasks.tick(Instant::now(), &report);
                continue;
            }
        };
        // A reply fails if the caller has been cancelled. The request takes effect all the same.
        match request {
            None => return,
            Some(Request::Assign {
                kind,
                changes,
                reply,
            }) => {
                for id in tasks.assign(kind, changes, Instant::now(), &report) {
                    reporter.forget(&id);
                }
                let _ = reply.send(Ok(()));
            }
            Some(Request::Statuses(reply)) => {
                let _ = reply.send(tasks.statuses());
            }
            Some(Request::Tasks(reply)) => {
                let _ = reply.send(Vec::new());
            }
            Some(Request::Leave { reply, .. }) => {
                for (id, _) in tasks.tasks.drain() {
                    reporter.forget(&id);
                }
                let _ = reply.send(0);
            }
            Some(Request::Stop(reply)) => {
                let _ = reply.send(());
                return;
            }
        }
    }
}

struct SimTask {
    desired_state: i32,
    status: TaskStatus,
    needs_report: bool,
    /// The duration and outcome of each step.
    timeline: Timeline,
    /// The step in progress and its deadline.
    in_progress: Option<(Step, Instant)>,
}

/// The tasks of a node, as a state machine without I/O.
struct SimTasks {
    /// The default behavior of tasks, which their labels can override.
    plan: Plan,
    tasks: HashMap<Arc<str>, SimTask>,
    /// Step deadlines with their task IDs, earliest first. A stale entry is harmless:
    /// `SimTask::in_progress` has the real deadline.
    timers: BinaryHeap<Reverse<(Instant, Arc<str>)>>,
}

/// A callback that receives a task's ID and its new status.
type Report<'a> = &'a dyn Fn(&str, &TaskStatus);

impl SimTasks {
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
        let (updates, removals) = worker::split_changes(changes);
        let mut removed: Vec<Arc<str>> = Vec::new();
        for id in &removals {
            removed.extend(self.tasks.remove_entry(id.as_str()).map(|(id, _)| id));
        }
        if kind == AssignmentKind::Complete {
            let unlisted = self.tasks.extract_if(|id, _| !updates.contains_key(&**id));
            removed.extend(unlisted.map(|(id, _)| id));
        }
        for (id, task) in updates {
            let entry = self.tasks.entry(id.into());
            let id = entry.key().clone();
            let simulated = entry.or_insert_with(|| SimTask::new(&task, &self.plan));
            simulated.desired_state = simulated.desired_state.max(task.desired_state);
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

    /// Runs a task's steps until one has to wait, and reports the resulting state.
    fn advance(&mut self, id: &Arc<str>, now: Instant, report: Report<'_>) {
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        while let Some(deadline) = task.step(id, now) {
            if deadline > now {
                self.timers.push(Reverse((deadline, id.clone())));
                break;
            }
        }
        if std::mem::take(&mut task.needs_report) {
            task.status.timestamp = Some(time::now());
            report(id, &task.status);
        }
    }

    fn statuses(&self) -> Vec<(String, TaskStatus)> {
        let statuses = self.tasks.iter();
        statuses
            .map(|(id, task)| (id.to_string(), task.status.clone()))
            .collect()
    }
}

impl SimTask {
    fn new(task: &Task, node_plan: &Plan) -> SimTask {
        let plan = plan_for_task(task, node_plan);
        let rejection = match &plan {
            Ok(_) => None,
            Err(error) => machine::controller_failed(task.status(), &error.to_string()),
        };
        SimTask {
            desired_state: task.desired_state,
            needs_report: rejection.is_some(),
            status: rejection.unwrap_or_else(|| task.status().clone()),
            timeline: plan.unwrap_or_default().timeline(&task.id),
            in_progress: None,
        }
    }

    /// Starts or completes the next step. Returns its deadline (`now` if it completed), or `None`
    /// if only a new desired state can advance the task.
    fn step(&mut self, id: &str, now: Instant) -> Option<Instant> {
        let step = machine::next_step(self.desired_state, self.status.state);
        let deadline = match self.in_progress {
            Some((in_progress, deadline)) if in_progress == step => deadline,
            _ => now + self.duration(step)?,
        };
        if deadline > now {
            // The caller may add a duplicate timer for a running step, which is harmless.
            self.in_progress = Some((step, deadline));
            return Some(deadline);
        }
        self.in_progress = None;
        let result = self.result(step);
        let exit_code = match &result {
            Err(TaskError::Exit { code, .. }) => *code,
            _ => 0,
        };
        let prior_failures = 0;
        self.status = machine::apply_result(step, &self.status, result, prior_failures).status;
        self.needs_report = true;
        let is_started = self.status.state >= TaskState::Starting as i32;
        if exit_code != 0 || (is_started && self.status.runtime_status.is_none()) {
            let container = container_status(id, exit_code);
            self.status.runtime_status = Some(RuntimeStatus::Container(container));
        }
        Some(now)
    }

    /// Returns the duration of a step, or `None` if it never ends.
    fn duration(&self, step: Step) -> Option<Duration> {
        match step {
            Step::Pause => None,
            Step::Advance(..) => Some(Duration::ZERO),
            Step::Prepare => Some(self.timeline.prepare.duration),
            Step::Start => Some(self.timeline.start.duration),
            Step::Wait => self.timeline.run,
            Step::Shutdown => Some(self.timeline.stop),
        }
    }

    fn result(&self, step: Step) -> Result<(), TaskError> {
        match step {
            Step::Prepare => stage_result(self.timeline.prepare, "prepare"),
            Step::Start => stage_result(self.timeline.start, "start"),
            Step::Wait => exit_result(self.timeline.exit),
            Step::Pause | Step::Advance(..) | Step::Shutdown => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::api::types::assignment::Item;
    use crate::api::types::assignment_change::AssignmentAction;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{Assignment, ContainerSpec, TaskSpec};

    const SECOND: Duration = Duration::from_secs(1);

    /// A simulated node with a manual clock and a log of its reports.
    struct Node {
        tasks: SimTasks,
        now: Instant,
        reported: RefCell<Vec<String>>,
    }

    impl Node {
        fn new(settings: &[&str]) -> Node {
            Node {
                tasks: SimTasks {
                    plan: Plan::with_settings(settings).unwrap(),
                    tasks: HashMap::new(),
                    timers: BinaryHeap::new(),
                },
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
            self.assign(AssignmentKind::Incremental, vec![update(id, desired, &[])]);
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

    fn update(id: &str, desired: TaskState, labels: &[(&str, &str)]) -> AssignmentChange {
        let labels = labels.iter();
        let container = ContainerSpec {
            labels: labels
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect(),
            ..Default::default()
        };
        let task = Task {
            id: id.to_owned(),
            desired_state: desired as i32,
            status: Some(TaskStatus {
                state: TaskState::Assigned as i32,
                ..Default::default()
            }),
            spec: Some(TaskSpec {
                runtime: Some(Runtime::Container(container)),
                ..Default::default()
            }),
            ..Default::default()
        };
        AssignmentChange {
            assignment: Some(Assignment {
                item: Some(Item::Task(task)),
            }),
            action: AssignmentAction::Update as i32,
        }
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
        let mut node = Node::new(&["prepare=2s", "run=5s", "exit=3", "stop=1s"]);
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
        let statuses = node.tasks.statuses();
        assert_eq!(statuses.len(), 1);
        assert_eq!(statuses[0].1.state(), TaskState::Running);
    }

    #[test]
    fn invalid_label_rejects_task() {
        let mut node = Node::new(&[]);
        let change = update("a", TaskState::Running, &[("sim.run", "soon")]);
        node.assign(AssignmentKind::Incremental, vec![change]);
        assert_eq!(node.take_reports(), "a REJECTED");
        let (_, status) = node.tasks.statuses().remove(0);
        assert!(
            status.err.contains("invalid value \"soon\" for run"),
            "{}",
            status.err
        );
    }
}
