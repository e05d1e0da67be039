//! A deterministic, virtual-time simulation of the leader services.
//!
//! The services and simulated agents run in sequence against a test store until all are idle; the
//! clock then jumps to the next deadline. Nothing runs concurrently, so every run is reproducible.
//!
//! [`World`] is the simulated cluster, and one *step* of it is a call to [`World::step_all`]. A
//! *pass* is one round of a leader service's work; see [`Reconciler`]. The *trace* is a log of all
//! task changes, which golden scripts compare and failing tests print.

pub(crate) mod arguments;
pub(crate) mod group;
pub(crate) mod objects;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::leader::reconcile::{Now, Reconciler};
use crate::api::task::{self, ASSIGNED, COMPLETE, FAILED, READY, RUNNING, SHUTDOWN};
use crate::api::time;
use crate::api::types::task_spec::Runtime as TaskRuntime;
use crate::api::types::{Node, Service, Task, TaskStatus, node_status};
use crate::services::controllers::allocator::AllocatorLoop;
use crate::services::controllers::orchestrator::enforcer::Enforcer;
use crate::services::controllers::orchestrator::global::GlobalOrchestrator;
use crate::services::controllers::orchestrator::jobs::JobOrchestrator;
use crate::services::controllers::orchestrator::reaper::Reaper;
use crate::services::controllers::orchestrator::replicated::ReplicatedOrchestrator;
use crate::services::controllers::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::model::facts::reason_of;
use crate::services::model::tasks::lifecycle::{IdSource, with_status};
use crate::services::model::workload::{Goal, Workload};
use crate::storage::testutil::TestStore;
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, Store, StoreError, Subscription, Tx,
};
pub(crate) use crate::testutil::scale::scaled;

/// Number of steps after which a scenario is considered not to converge.
const STEPS_MAX: usize = 10_000;

/// A scenario ends when no work is due within this much virtual time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The virtual start time, in Unix seconds.
pub(crate) const START_UNIX_SECS: i64 = 1_700_000_000;

thread_local! {
    pub(crate) static NEXT_TASK_ID: Cell<usize> = const { Cell::new(0) };
}

/// Returns sequential task IDs, for reproducibility.
pub(crate) fn next_id() -> String {
    let number = NEXT_TASK_ID.replace(NEXT_TASK_ID.get() + 1);
    format!("task{number:06}")
}

/// A leader service under test.
pub(crate) trait SimulatedService {
    /// Delivers the queued store events to the service.
    fn drain_events(&mut self, now: Now);
    /// Returns when the service next has work.
    fn due(&self) -> Option<Instant>;
    /// Runs the next phase of a pass: planning, performing or settling. Returns true if the pass is
    /// unfinished.
    fn run_phase(&mut self, store: &Store, runtime: &Runtime, now: Now) -> bool;

    /// Runs a pass to its end.
    fn run_pass(&mut self, store: &Store, runtime: &Runtime, now: Now) {
        while self.run_phase(store, runtime, now) {}
    }
}

/// The progress of an unfinished pass.
enum Phase<R: Reconciler> {
    Planned(R::Work),
    Performed(R::Outcome),
}

/// A reconciler with its subscription and its unfinished pass.
pub(crate) struct ReconcilerDriver<R: Reconciler> {
    reconciler: R,
    events: Subscription,
    /// The time at which the pass last advanced, and its phase. `None` between passes.
    pass: Option<(Instant, Phase<R>)>,
}

impl<R: Reconciler> ReconcilerDriver<R> {
    pub(crate) fn start(mut reconciler: R, store: &Store, now: Now) -> Box<dyn SimulatedService> {
        let interests = reconciler.interests();
        let (loaded, events) = store.view_and_watch(&interests, |view| reconciler.load(view, now));
        loaded.expect("load the reconciler");
        Box::new(ReconcilerDriver {
            reconciler,
            events,
            pass: None,
        })
    }
}

impl<R: Reconciler> SimulatedService for ReconcilerDriver<R> {
    fn drain_events(&mut self, now: Now) {
        while let Some(batch) = self.events.try_recv().expect("receive events") {
            self.reconciler.observe(&batch, now);
        }
    }

    fn due(&self) -> Option<Instant> {
        self.pass
            .as_ref()
            .map(|(since, _)| *since)
            .or_else(|| self.reconciler.next_due())
    }

    fn run_phase(&mut self, store: &Store, runtime: &Runtime, now: Now) -> bool {
        let next = match self.pass.take() {
            None => self.reconciler.plan(now).map(Phase::Planned),
            Some((_, Phase::Planned(work))) => Some(Phase::Performed(
                runtime
                    .block_on(R::perform(store.clone(), work))
                    .expect("perform the pass"),
            )),
            Some((_, Phase::Performed(outcome))) => {
                // As in production, the events of a pass arrive before its outcome.
                self.drain_events(now);
                self.reconciler.settle(outcome, now);
                None
            }
        };
        self.pass = next.map(|phase| (now.instant, phase));
        self.pass.is_some()
    }
}

/// The behaviour of the simulated agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Agents {
    /// Start and stop tasks immediately. [`task_outcome`] decides how a started task behaves.
    Normal,
    /// Start tasks but never stop them.
    NeverStop,
    /// Report nothing.
    Silent,
}

/// The outcome of starting a task.
pub(crate) enum TaskOutcome {
    Runs,
    /// Runs briefly, then fails.
    Crashes,
    Completes,
    /// Fails without ever running.
    Fails,
}

/// Derives the outcome from the image: `crashes`, `completes`, `fails`, or `odd`, which fails in
/// odd-numbered slots. Any other image runs.
pub(crate) fn task_outcome(task: &Task) -> TaskOutcome {
    match image(task).unwrap_or_default() {
        "crashes" => TaskOutcome::Crashes,
        "completes" => TaskOutcome::Completes,
        "fails" => TaskOutcome::Fails,
        "odd" if task.slot % 2 == 1 => TaskOutcome::Fails,
        _ => TaskOutcome::Runs,
    }
}

/// Returns a task's image, or `None` if it has the default image of [`objects::service`].
pub(crate) fn image(task: &Task) -> Option<&str> {
    match task.spec().runtime.as_ref()? {
        TaskRuntime::Container(container) if container.image != "image" => Some(&container.image),
        _ => None,
    }
}

/// A simulated cluster: a store, the leader services and the agents.
pub(crate) struct World {
    pub store: TestStore,
    pub runtime: Runtime,
    pub services: Vec<Box<dyn SimulatedService>>,
    pub scheduler: SchedulerView,
    pub agents: Agents,
    /// Spreads each pass over several steps, so that other writes can interleave with it.
    pub interleave: bool,
    pub started: Instant,
    /// Virtual time since `started`.
    pub elapsed: Duration,
    /// The amount by which the wall clock has been set forward.
    pub clock_offset_secs: i64,
    pub trace_events: Subscription,
    pub trace: String,
    /// Task display names, by ID.
    pub names: BTreeMap<String, String>,
    /// The number of display names given out per slot, including those of deleted tasks.
    pub tasks_per_slot: BTreeMap<String, usize>,
}

impl World {
    pub(crate) fn new() -> World {
        NEXT_TASK_ID.set(0);
        let store = TestStore::on_tmpfs();
        let trace_events = store.watch(&[Interest::All]);
        World {
            runtime: tokio::runtime::Builder::new_current_thread()
                .build()
                .expect("build the runtime"),
            services: Vec::new(),
            scheduler: SchedulerView::default(),
            agents: Agents::Normal,
            interleave: false,
            started: Instant::now(),
            elapsed: Duration::ZERO,
            clock_offset_secs: 0,
            trace_events,
            trace: String::new(),
            names: BTreeMap::new(),
            tasks_per_slot: BTreeMap::new(),
            store,
        }
    }

    /// Creates a cluster with these nodes and task history limit, and starts all leader services.
    pub(crate) fn with_nodes(ids: &[impl AsRef<str>], history_limit: i64) -> World {
        let mut world = World::new();
        for id in ids {
            world.put(objects::node(id.as_ref()));
        }
        world.put_cluster(history_limit);
        world.start(&super::tests::script::ALL_LEADER_SERVICES);
        world
    }

    pub(crate) fn now(&self) -> Now {
        let since = time::from_std(self.elapsed);
        let beginning = prost_types::Timestamp {
            seconds: START_UNIX_SECS + self.clock_offset_secs,
            nanos: 0,
        };
        Now {
            instant: self.started + self.elapsed,
            wall: time::add(&beginning, &since),
        }
    }

    /// Starts the named leader services.
    pub(crate) fn start(&mut self, names: &[&str]) {
        let now = self.now();
        let store = self.store.store();
        for name in names {
            self.services.push(match *name {
                "allocator" => ReconcilerDriver::start(AllocatorLoop::default(), &store, now),
                "scheduler" => ReconcilerDriver::start(
                    SchedulerLoop::with_view(self.scheduler.clone()),
                    &store,
                    now,
                ),
                "enforcer" => ReconcilerDriver::start(Enforcer::default(), &store, now),
                "reaper" => ReconcilerDriver::start(Reaper::default(), &store, now),
                "replicated" => ReconcilerDriver::start(
                    ReplicatedOrchestrator::new(IdSource(next_id)),
                    &store,
                    now,
                ),
                "jobs" => {
                    ReconcilerDriver::start(JobOrchestrator::new(IdSource(next_id)), &store, now)
                }
                "global" => {
                    ReconcilerDriver::start(GlobalOrchestrator::new(IdSource(next_id)), &store, now)
                }
                other => panic!("no service {other}"),
            });
        }
    }

    pub(crate) fn stop(&mut self) {
        self.services.clear();
    }

    /// Restarts all leader services from the store, as a new leader would.
    pub(crate) fn change_leader(&mut self) {
        self.stop();
        self.start(&super::tests::script::ALL_LEADER_SERVICES);
    }

    pub(crate) fn update(&self, f: impl FnOnce(&mut Tx) -> Result<(), StoreError> + Send) {
        let updated = self.runtime.block_on(self.store.update(f));
        updated.expect("commit the transaction");
    }

    pub(crate) fn tasks(&self) -> Vec<Arc<Task>> {
        self.store
            .view(|view| view.find::<Task>(By::All))
            .expect("list the tasks")
    }

    /// Runs leader services and agents until all are idle, without advancing the clock.
    pub(crate) fn settle(&mut self) {
        for _ in 0..STEPS_MAX {
            if !self.step_all() {
                return;
            }
        }
        panic!("the services never become idle");
    }

    /// Steps every leader service or, if all are idle, every agent. Returns false if nothing
    /// happened.
    pub(crate) fn step_all(&mut self) -> bool {
        let now = self.now();
        let mut idle = true;
        for service in &mut self.services {
            service.drain_events(now);
            if service.due().is_some_and(|due| due <= now.instant) {
                idle = false;
                if self.interleave {
                    service.run_phase(&self.store, &self.runtime, now);
                } else {
                    service.run_pass(&self.store, &self.runtime, now);
                }
            }
        }
        self.record_trace();
        !idle || self.run_agents()
    }

    /// Returns the next deadline, measured from `started` like `elapsed`.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        let due = self.services.iter().filter_map(|service| service.due());
        due.min().map(|due| due.duration_since(self.started))
    }

    /// Runs until nothing is due within [`IDLE_TIMEOUT`]. Changes the leader before each step whose
    /// number is in `leader_changes`, and calls `check` after every step. Returns the last step's
    /// number, counted from 0.
    pub(crate) fn run_with_leader_changes(
        &mut self,
        leader_changes: &[usize],
        mut check: impl FnMut(&World, usize),
    ) -> usize {
        for step in 0.. {
            if leader_changes.contains(&step) {
                self.change_leader();
            }
            let busy = self.step_all();
            check(self, step);
            if busy {
                continue;
            }
            match self.next_due() {
                Some(due) if due < self.elapsed + IDLE_TIMEOUT => {
                    self.elapsed = self.elapsed.max(due)
                }
                _ => return step,
            }
        }
        unreachable!("the loop only ends by returning")
    }

    /// Advances the clock, running everything that becomes due.
    pub(crate) fn advance(&mut self, duration: Duration) {
        let until = self.elapsed + duration;
        loop {
            self.settle();
            match self.next_due() {
                Some(due) if due <= until => self.elapsed = self.elapsed.max(due),
                _ => break,
            }
        }
        self.elapsed = until;
        self.settle();
    }

    /// Steps every agent. Returns false if nothing happened.
    pub(crate) fn run_agents(&mut self) -> bool {
        let mut busy = false;
        for task in self.tasks() {
            if let Some(state) = self.next_state(&task) {
                self.report(&task.id, state, "");
                busy = true;
            }
        }
        busy
    }

    /// Returns the state that the task's agent would report next, if any.
    pub(crate) fn next_state(&self, task: &Task) -> Option<i32> {
        let state = task::observed_state(task);
        if self.agents == Agents::Silent || !(ASSIGNED..=RUNNING).contains(&state) {
            return None;
        }
        let node = self
            .store
            .view(|view| view.get::<Node>(&task.node_id))
            .expect("read the node");
        if node?.status.as_ref()?.state != node_status::State::Ready as i32 {
            return None;
        }
        match task.desired_state {
            desired if desired >= SHUTDOWN => (self.agents == Agents::Normal).then_some(SHUTDOWN),
            RUNNING | COMPLETE => match task_outcome(task) {
                TaskOutcome::Runs => (state < RUNNING).then_some(RUNNING),
                TaskOutcome::Crashes => Some(if state < RUNNING { RUNNING } else { FAILED }),
                TaskOutcome::Completes => Some(if state < RUNNING { RUNNING } else { COMPLETE }),
                TaskOutcome::Fails => Some(FAILED),
            },
            READY => (state < READY).then_some(READY),
            _ => None,
        }
    }

    /// Reports a task status as an agent would.
    pub(crate) fn report(&self, task_id: &str, state: i32, err: &str) {
        let now = self.now().wall;
        self.update(|tx| {
            let task = tx.get::<Task>(task_id)?.expect("the task exists");
            let status = TaskStatus {
                state,
                timestamp: Some(now),
                applied_at: Some(now),
                err: err.to_owned(),
                ..TaskStatus::default()
            };
            crate::services::model::volumes::tasks::before_report(tx, &task, &status)?;
            tx.update(with_status(Task::clone(&task), status))
                .map(|_| ())
        });
    }

    /// Returns the trace since the last call, and clears it.
    pub(crate) fn take_trace(&mut self) -> String {
        self.record_trace();
        std::mem::take(&mut self.trace)
    }

    /// Appends the changes since the last call to the trace.
    pub(crate) fn record_trace(&mut self) {
        let mut trace = std::mem::take(&mut self.trace);
        while let Some(batch) = self.trace_events.try_recv().expect("trace events") {
            self.trace_batch(&batch, &mut trace);
        }
        self.trace = trace;
    }

    /// Appends a line per change. `+` marks the first task change of a transaction, `|` its other
    /// task changes, and `*` a service's update status.
    pub(crate) fn trace_batch(&mut self, batch: &EventBatch, trace: &mut String) {
        let mut first = true;
        for change in &batch.changes {
            let task = match &change.object {
                AnyObject::Task(task) => task,
                AnyObject::Service(service) => {
                    if let Some(text) = self.describe_update(change.old().map(Arc::as_ref), service)
                    {
                        trace.push_str(&format!("{:>6.2}s * {text}\n", self.elapsed.as_secs_f64()));
                    }
                    continue;
                }
                _ => continue,
            };

            let name = self.name(task);
            let text = match change.action {
                Action::Create => {
                    let image = image(task).map_or(String::new(), |image| format!(" ({image})"));
                    format!("{name} created {}{image}", format_states(task))
                }
                Action::Remove => format!("{name} deleted {}", format_states(task)),
                Action::Update => {
                    let old = change.old::<Task>().expect("an update has the old task");
                    format!(
                        "{name} {} → {}",
                        format_states(old),
                        describe_change(old, task)
                    )
                }
            };

            let mark = if first { '+' } else { '|' };
            trace.push_str(&format!(
                "{:>6.2}s {mark} {text}\n",
                self.elapsed.as_secs_f64()
            ));
            first = false;
        }
    }

    /// Describes a change in a service's update status, using task display names.
    pub(crate) fn describe_update(
        &self,
        old: Option<&Service>,
        service: &Service,
    ) -> Option<String> {
        let status = service.update_status.as_ref()?;
        if old.and_then(|old| old.update_status.as_ref()) == Some(status) {
            return None;
        }
        let mut message = status.message.clone();
        if let Some((before, task_id)) = message.split_once("of task ") {
            let id_end = task_id.find(';').unwrap_or(task_id.len());
            let (task_id, after) = task_id.split_at(id_end);
            let name = self.names.get(task_id)?;
            message = format!("{before}of task {name}{after}");
        }
        let state = status.state().as_str_name();
        Some(format!("{} {state} {message:?}", service.id))
    }

    /// Returns a task's display name, assigning one on first use: service, slot or node, and a
    /// letter that counts the slot's tasks. For example, `web.1b` is the second task in slot 1 of
    /// `web`.
    pub(crate) fn name(&mut self, task: &Task) -> String {
        if let Some(name) = self.names.get(&task.id) {
            return name.clone();
        }
        let slot = match task.slot {
            0 if !task.node_id.is_empty() => format!("{}.{}", task.service_id, task.node_id),
            slot => format!("{}.{slot}", task.service_id),
        };
        let count = self.tasks_per_slot.entry(slot.clone()).or_default();
        let letter = char::from(b'a' + (*count % 26) as u8);
        *count += 1;
        let name = format!("{slot}{letter}");
        self.names.insert(task.id.clone(), name.clone());
        name
    }

    /// Returns the ID of the task with this display name.
    pub(crate) fn task_id(&self, name: &str) -> Option<String> {
        let mut names = self.names.iter();
        names
            .find(|(_, task_name)| *task_name == name)
            .map(|(id, _)| id.clone())
    }
}

/// Formats the observed and desired state.
pub(crate) fn format_states(task: &Task) -> String {
    format!(
        "{}/{}",
        state_name(task::observed_state(task)),
        state_name(task.desired_state)
    )
}

/// Describes a changed task: its states, and its node, error and stop reason if they are new.
pub(crate) fn describe_change(old: &Task, task: &Task) -> String {
    let mut description = format_states(task);
    if task.node_id != old.node_id {
        description.push_str(&format!(" on {:?}", task.node_id));
    }
    let err = |task: &Task| task.status().err.clone();
    if err(task) != err(old) {
        description.push_str(&format!(" {:?}", err(task)));
    }
    if let (None, Some((reason, _))) = (reason_of(old), reason_of(task)) {
        description.push_str(&format!(" for {reason}"));
    }
    description
}

pub(crate) fn state_name(state: i32) -> String {
    crate::api::types::TaskState::try_from(state)
        .map_or(state.to_string(), |state| state.as_str_name().to_owned())
}

pub(crate) fn is_stopped(service: &Service) -> bool {
    Workload::of(service).goal == Goal::Stopped
}

pub(crate) fn is_idle(service: &Service) -> bool {
    !Workload::of(service).goal.has_tasks()
}

pub(crate) fn is_held(service: &Service) -> bool {
    Workload::of(service).hold.is_some()
}
