//! The worker of a simulated node: all its tasks in one state machine, with one timer and without a disk.
//!
//! It takes the same requests as the worker that runs real tasks, asks the same machine which step is due,
//! and hands statuses to the same reporter. Steps that take no time are done at once and only the state that
//! they lead to is reported, as everywhere where states follow each other faster than they are sent.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::controller::{exit, outcome};
use super::plan::{Course, Plan};
use super::{SimExecutor, container_id, plan_of};
use crate::agent::exec::TaskError;
use crate::agent::reporter::Reporter;
use crate::agent::task::machine::{self, Step};
use crate::agent::worker::{self, Left, ListKind, Request, Worker};
use crate::api::time;
use crate::api::types::task_status::RuntimeStatus;
use crate::api::types::{AssignmentChange, ContainerStatus, Task, TaskState, TaskStatus};

/// Starts the worker of a node without tasks.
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
            () = until(tasks.next_due()) => {
                tasks.pass_time(Instant::now(), &report);
                continue;
            }
        };
        // Who asked may have been cancelled; what was asked stands all the same.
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
                for id in tasks.assign(ListKind::Complete, Vec::new(), Instant::now(), &report) {
                    reporter.forget(&id);
                }
                let _ = reply.send(Left::Clean);
            }
            Some(Request::Stop(reply)) => {
                let _ = reply.send(());
                return;
            }
        }
    }
}

async fn until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

/// A task as far as it matters here.
struct SimTask {
    desired_state: i32,
    status: TaskStatus,
    /// The status has not been told yet.
    changed: bool,
    course: Course,
    /// The step under way and when it ends.
    under_way: Option<(Step, Instant)>,
}

/// All tasks of a node. Time comes in as an argument, statuses go out through a function.
struct SimTasks {
    plan: Plan,
    tasks: HashMap<Arc<str>, SimTask>,
    /// Ends of steps. One that is no longer under way by then means nothing.
    timers: BinaryHeap<Reverse<(Instant, Arc<str>)>>,
}

type Report<'a> = &'a dyn Fn(&str, &TaskStatus);

impl SimTasks {
    fn next_due(&self) -> Option<Instant> {
        self.timers.peek().map(|Reverse((due, _))| *due)
    }

    /// Takes a list of assignments. Returns the tasks that are gone.
    fn assign(
        &mut self,
        kind: ListKind,
        changes: Vec<AssignmentChange>,
        now: Instant,
        report: Report<'_>,
    ) -> Vec<Arc<str>> {
        let (updates, removals) = worker::split(changes);
        let mut gone: Vec<Arc<str>> = Vec::new();
        for id in &removals {
            gone.extend(self.tasks.remove_entry(id.as_str()).map(|(id, _)| id));
        }
        if kind == ListKind::Complete {
            self.tasks.retain(|id, _| {
                let keep = updates.contains_key(&**id);
                if !keep {
                    gone.push(id.clone());
                }
                keep
            });
        }
        for (id, task) in updates {
            let id = self.put(id, &task);
            self.advance(&id, now, report);
        }
        gone
    }

    fn put(&mut self, id: String, task: &Task) -> Arc<str> {
        if let Some((id, known)) = self.tasks.get_key_value(id.as_str()) {
            let (id, desired) = (id.clone(), known.desired_state.max(task.desired_state));
            if let Some(known) = self.tasks.get_mut(&id) {
                known.desired_state = desired;
            }
            return id;
        }
        let status = task.status.clone().unwrap_or_default();
        let (plan, rejected) = match plan_of(task, &self.plan) {
            Ok(plan) => (plan, None),
            Err(error) => (
                Plan::default(),
                machine::unresolvable(&status, &error.to_string()),
            ),
        };
        let id: Arc<str> = Arc::from(id);
        let task = SimTask {
            desired_state: task.desired_state,
            changed: rejected.is_some(),
            status: rejected.unwrap_or(status),
            course: plan.course(&id),
            under_way: None,
        };
        self.tasks.insert(id.clone(), task);
        id
    }

    /// Ends the steps whose time has come.
    fn pass_time(&mut self, now: Instant, report: Report<'_>) {
        while let Some(Reverse((due, _))) = self.timers.peek()
            && *due <= now
            && let Some(Reverse((_, id))) = self.timers.pop()
        {
            self.advance(&id, now, report);
        }
    }

    /// Does every step of a task that is due and tells the state it leads to.
    fn advance(&mut self, id: &Arc<str>, now: Instant, report: Report<'_>) {
        let Some(task) = self.tasks.get_mut(id) else {
            return;
        };
        while let Some(due) = task.step(id, now) {
            if due > now {
                self.timers.push(Reverse((due, id.clone())));
                break;
            }
        }
        if std::mem::take(&mut task.changed) {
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
    /// Begins or ends the step that is due. Returns when it ends, or `None` if there is nothing to wait for.
    fn step(&mut self, id: &str, now: Instant) -> Option<Instant> {
        let step = machine::next(self.desired_state, self.status.state);
        let due = match self.under_way {
            Some((under_way, due)) if under_way == step => due,
            _ => now + self.takes(step)?,
        };
        if due > now {
            // One that is under way already has its timer, but the caller cannot know; a second is harmless.
            self.under_way = Some((step, due));
            return Some(due);
        }
        self.under_way = None;
        let result = self.result(step);
        let exit_code = match &result {
            Err(TaskError::Exit { code, .. }) => *code,
            _ => 0,
        };
        self.status = machine::after(step, &self.status, result, 0).status;
        self.changed = true;
        let is_started = self.status.state >= TaskState::Starting as i32;
        if exit_code != 0 || (is_started && self.status.runtime_status.is_none()) {
            self.status.runtime_status = Some(RuntimeStatus::Container(ContainerStatus {
                container_id: container_id(id),
                exit_code,
                ..Default::default()
            }));
        }
        Some(now)
    }

    /// How long a step takes; `None` for ever.
    fn takes(&self, step: Step) -> Option<Duration> {
        match step {
            Step::Pause => None,
            Step::Advance(..) => Some(Duration::ZERO),
            Step::Prepare => Some(self.course.prepare.takes),
            Step::Start => Some(self.course.start.takes),
            Step::Wait => self.course.run,
            Step::Shutdown => Some(self.course.stop),
        }
    }

    fn result(&self, step: Step) -> Result<(), TaskError> {
        match step {
            Step::Prepare => outcome(self.course.prepare, "prepare"),
            Step::Start => outcome(self.course.start, "start"),
            Step::Wait => exit(self.course.exit),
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

    /// The tasks of a node, its clock, and what it has reported since the last look.
    struct Node {
        tasks: SimTasks,
        now: Instant,
        told: RefCell<Vec<String>>,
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
                told: RefCell::default(),
            }
        }

        fn told(&self) -> String {
            std::mem::take(&mut *self.told.borrow_mut()).join(", ")
        }

        fn assign(&mut self, kind: ListKind, changes: Vec<AssignmentChange>) -> Vec<Arc<str>> {
            let told = &self.told;
            self.tasks.assign(kind, changes, self.now, &|id, status| {
                note(told, id, status)
            })
        }

        fn want(&mut self, id: &str, desired: TaskState) -> String {
            self.assign(ListKind::Incremental, vec![update(id, desired, &[])]);
            self.told()
        }

        fn after(&mut self, time: Duration) -> String {
            self.now += time;
            let told = &self.told;
            self.tasks
                .pass_time(self.now, &|id, status| note(told, id, status));
            self.told()
        }
    }

    fn note(told: &RefCell<Vec<String>>, id: &str, status: &TaskStatus) {
        assert!(status.timestamp.is_some());
        let code = match &status.runtime_status {
            Some(RuntimeStatus::Container(container)) if container.exit_code != 0 => {
                format!(" {}", container.exit_code)
            }
            _ => String::new(),
        };
        let state = status.state().as_str_name();
        told.borrow_mut().push(format!("{id} {state}{code}"));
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
    fn steps_without_time_are_one_report() {
        let mut node = Node::new(&[]);
        assert_eq!(node.want("a", TaskState::Ready), "a READY");
        assert_eq!(node.want("a", TaskState::Running), "a RUNNING");
        assert_eq!(node.want("a", TaskState::Running), "");
        assert_eq!(node.after(3600 * SECOND), "");
        assert_eq!(node.want("a", TaskState::Shutdown), "a SHUTDOWN");
        assert_eq!(node.tasks.next_due(), None);
    }

    #[test]
    fn steps_take_their_time_and_give_way_to_newer_wishes() {
        let mut node = Node::new(&["prepare=2s", "run=5s", "exit=3", "stop=1s"]);
        assert_eq!(node.want("a", TaskState::Running), "a PREPARING");
        assert_eq!(node.want("b", TaskState::Running), "b PREPARING");
        assert_eq!(node.after(SECOND), "");
        assert_eq!(node.after(SECOND), "a RUNNING, b RUNNING");
        assert_eq!(node.after(4 * SECOND), "");
        assert_eq!(node.want("b", TaskState::Shutdown), "");
        assert_eq!(node.after(SECOND), "a FAILED 3, b SHUTDOWN");
        assert_eq!(node.after(3600 * SECOND), "");
    }

    #[test]
    fn a_complete_list_removes_what_is_not_in_it() {
        let mut node = Node::new(&[]);
        node.want("a", TaskState::Running);
        node.want("b", TaskState::Running);
        let gone = node.assign(
            ListKind::Complete,
            vec![update("b", TaskState::Running, &[])],
        );
        assert_eq!(gone, [Arc::from("a")]);
        assert_eq!(node.told(), "", "nothing new about the other");
        let statuses = node.tasks.statuses();
        assert_eq!(statuses.len(), 1);
        assert_eq!(statuses[0].1.state(), TaskState::Running);
    }

    #[test]
    fn a_wrong_label_is_a_rejected_task() {
        let mut node = Node::new(&[]);
        let change = update("a", TaskState::Running, &[("sim.run", "soon")]);
        node.assign(ListKind::Incremental, vec![change]);
        assert_eq!(node.told(), "a REJECTED");
        let (_, status) = node.tasks.statuses().remove(0);
        assert!(status.err.contains("is no value for run"), "{}", status.err);
    }
}
