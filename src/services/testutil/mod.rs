//! A small world in virtual time, for stories about leader services.
//!
//! A store, the services under test, and simulated agents take turns, one after the other, until nothing is
//! left to do; then the clock jumps to the next moment at which something is due. Nothing happens at the
//! same time as anything else, so the same story always ends the same way. [`super::tests::script`] makes stories of text
//! files, which show every change of a task, entry by entry; [`super::tests::update_leader_change`] has leaders change everywhere.

pub mod objects;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::allocator::Allocation;
use super::leader::reconcile::{Now, Reconciler};
use super::orchestrator::enforcer::Enforcer;
use super::orchestrator::global::Global;
use super::orchestrator::jobs::ReplicatedJobs;
use super::orchestrator::reaper::Reaper;
use super::orchestrator::replicated::Replicated;
use super::orchestrator::stop::reason_of;
use super::orchestrator::task::{
    self, ASSIGNED, COMPLETE, FAILED, IdSource, READY, RUNNING, SHUTDOWN,
};
use super::scheduler::{SchedulerView, Scheduling};
use crate::api::time;
use crate::api::types::task_spec::Runtime as TaskRuntime;
use crate::api::types::{Node, Service, Task, TaskStatus, node_status};
use crate::storage::testutil::TestStore;
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, Store, StoreError, Subscription, Tx,
};

/// Turns after which a story is taken for endless.
const TURNS_MAX: usize = 10_000;

/// When nothing is due for so long, a story is over.
const QUIET: Duration = Duration::from_secs(600);

/// When virtual time begins, in seconds since 1970.
const BEGINNING: i64 = 1_700_000_000;

/// Counts of a test, scaled down for everyday runs.
pub fn scaled(count: usize) -> usize {
    let scale = std::env::var("SWARM_TEST_SCALE");
    let scale: f64 = scale.ok().and_then(|text| text.parse().ok()).unwrap_or(0.1);
    ((count as f64 * scale) as usize).max(1)
}

thread_local! {
    pub static IDS: Cell<usize> = const { Cell::new(0) };
}

/// IDs in the order in which tasks are created, so that the same story ends the same way.
pub fn next_id() -> String {
    let number = IDS.replace(IDS.get() + 1);
    format!("task{number:06}")
}

/// A service under test.
pub trait Machine {
    fn hear(&mut self, now: Now);
    fn due(&self) -> Option<Instant>;
    fn work(&mut self, store: &Store, runtime: &Runtime, now: Now);
}

pub struct Running<R: Reconciler> {
    pub machine: R,
    pub news: Subscription,
}

impl<R: Reconciler> Running<R> {
    pub fn start(mut machine: R, store: &Store, now: Now) -> Box<dyn Machine> {
        let interests = machine.interests();
        let (loaded, news) = store.view_and_watch(&interests, |view| machine.load(view, now));
        loaded.expect("loading");
        Box::new(Running { machine, news })
    }
}

impl<R: Reconciler> Machine for Running<R> {
    fn hear(&mut self, now: Now) {
        while let Some(batch) = self.news.try_recv().expect("news") {
            self.machine.observe(&batch, now);
        }
    }

    fn due(&self) -> Option<Instant> {
        self.machine.next_due()
    }

    fn work(&mut self, store: &Store, runtime: &Runtime, now: Now) {
        if let Some(work) = self.machine.plan(now) {
            let outcome = runtime.block_on(R::perform(store.clone(), work));
            self.machine.settle(outcome.expect("work"), now);
        }
    }
}

/// How the simulated agents behave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agents {
    /// They do what they are told, at once.
    Obedient,
    /// They start what they are told, but never stop anything.
    Stubborn,
    /// They do nothing by themselves.
    Silent,
}

/// What becomes of a task that is told to run.
pub enum Fate {
    Runs,
    /// It runs for a moment.
    Crashes,
    Completes,
    Fails,
}

/// The fate is in the image: `crashes`, `fails`, or `odd`, which fails in every other slot.
pub fn fate(task: &Task) -> Fate {
    match image(task).unwrap_or_default() {
        "crashes" => Fate::Crashes,
        "completes" => Fate::Completes,
        "fails" => Fate::Fails,
        "odd" if task.slot % 2 == 1 => Fate::Fails,
        _ => Fate::Runs,
    }
}

/// The image of a task, unless it is the one that all tasks have.
pub fn image(task: &Task) -> Option<&str> {
    match task.spec.as_ref()?.runtime.as_ref()? {
        TaskRuntime::Container(container) if container.image != "image" => Some(&container.image),
        _ => None,
    }
}

/// A store, services and agents.
pub struct World {
    pub store: TestStore,
    pub runtime: Runtime,
    pub machines: Vec<Box<dyn Machine>>,
    pub scheduler: SchedulerView,
    pub agents: Agents,
    pub started: Instant,
    pub passed: Duration,
    pub log: Subscription,
    pub story: String,
    /// What tasks are called in stories.
    pub names: BTreeMap<String, String>,
    pub counts: BTreeMap<String, usize>,
}

impl World {
    pub fn new() -> World {
        IDS.set(0);
        let store = TestStore::new();
        let log = store.watch(&[Interest::All]);
        World {
            runtime: tokio::runtime::Builder::new_current_thread()
                .build()
                .expect("runtime"),
            machines: Vec::new(),
            scheduler: SchedulerView::default(),
            agents: Agents::Obedient,
            started: Instant::now(),
            passed: Duration::ZERO,
            log,
            story: String::new(),
            names: BTreeMap::new(),
            counts: BTreeMap::new(),
            store,
        }
    }

    /// A cluster with these nodes that keeps so many old tasks, and all services at work.
    pub fn with_nodes(ids: &[impl AsRef<str>], history: i64) -> World {
        let mut world = World::new();
        for id in ids {
            world.put(objects::node(id.as_ref()));
        }
        world.put_cluster(history);
        world.start(&super::tests::script::ALL_SERVICES);
        world
    }

    pub fn now(&self) -> Now {
        let since = time::from_std(self.passed);
        let beginning = prost_types::Timestamp {
            seconds: BEGINNING,
            nanos: 0,
        };
        Now {
            instant: self.started + self.passed,
            wall: time::add(&beginning, &since),
        }
    }

    /// Starts services, in the order of a term.
    pub fn start(&mut self, names: &[&str]) {
        let now = self.now();
        let store = self.store.store();
        for name in names {
            self.machines.push(match *name {
                "allocator" => Running::start(Allocation::default(), &store, now),
                "scheduler" => {
                    Running::start(Scheduling::sharing(self.scheduler.clone()), &store, now)
                }
                "enforcer" => Running::start(Enforcer::new("leader"), &store, now),
                "reaper" => Running::start(Reaper::default(), &store, now),
                "replicated" => Running::start(Replicated::new(IdSource(next_id)), &store, now),
                "jobs" => Running::start(ReplicatedJobs::new(IdSource(next_id)), &store, now),
                "global" => Running::start(Global::new(IdSource(next_id)), &store, now),
                other => panic!("no service {other}"),
            });
        }
    }

    pub fn stop(&mut self) {
        self.machines.clear();
    }

    pub fn update(&self, f: impl FnOnce(&mut Tx) -> Result<(), StoreError> + Send) {
        let updated = self.runtime.block_on(self.store.update(f));
        updated.expect("update");
    }

    pub fn tasks(&self) -> Vec<Arc<Task>> {
        self.store
            .view(|view| view.find::<Task>(By::All))
            .expect("tasks")
    }

    /// Everybody takes turns until nobody has anything to do now.
    pub fn settle(&mut self) {
        for _ in 0..TURNS_MAX {
            if !self.turn() {
                return;
            }
        }
        panic!("the services never come to rest");
    }

    /// One turn of every service, or else of every agent. `false` if nobody had anything to do.
    pub fn turn(&mut self) -> bool {
        let now = self.now();
        let mut idle = true;
        for machine in &mut self.machines {
            machine.hear(now);
            if machine.due().is_some_and(|due| due <= now.instant) {
                idle = false;
                machine.work(&self.store, &self.runtime, now);
            }
        }
        self.listen();
        !idle || self.run_agents()
    }

    /// How much time has passed when a service is due next.
    pub fn next_due(&self) -> Option<Duration> {
        let due = self.machines.iter().filter_map(|machine| machine.due());
        due.min().map(|due| due.duration_since(self.started))
    }

    /// Lets everybody live on, with a new leader before each of these turns, until nothing is due for ten minutes.
    /// Returns the number of turns.
    pub fn live_through(
        &mut self,
        takeovers: &[usize],
        mut check: impl FnMut(&World, usize),
    ) -> usize {
        for turn in 0.. {
            if takeovers.contains(&turn) {
                self.stop();
                self.start(&super::tests::script::ALL_SERVICES);
            }
            let busy = self.turn();
            check(self, turn);
            if busy {
                continue;
            }
            match self.next_due() {
                Some(due) if due < self.passed + QUIET => self.passed = self.passed.max(due),
                _ => return turn,
            }
        }
        unreachable!("stories have an end")
    }

    /// Lets time pass.
    pub fn advance(&mut self, span: Duration) {
        let until = self.passed + span;
        loop {
            self.settle();
            match self.next_due() {
                Some(due) if due <= until => self.passed = self.passed.max(due),
                _ => break,
            }
        }
        self.passed = until;
        self.settle();
    }

    /// Lets every agent do one step. `false` if there was nothing to do.
    pub fn run_agents(&mut self) -> bool {
        let mut busy = false;
        for task in self.tasks() {
            if let Some(state) = self.next_state(&task) {
                self.report(&task.id, state, "");
                busy = true;
            }
        }
        busy
    }

    pub fn next_state(&self, task: &Task) -> Option<i32> {
        let state = task::observed(task);
        if self.agents == Agents::Silent || !(ASSIGNED..=RUNNING).contains(&state) {
            return None;
        }
        let node = self
            .store
            .view(|view| view.get::<Node>(&task.node_id))
            .expect("node");
        if node?.status.as_ref()?.state != node_status::State::Ready as i32 {
            return None;
        }
        match task.desired_state {
            desired if desired >= SHUTDOWN => (self.agents == Agents::Obedient).then_some(SHUTDOWN),
            RUNNING | COMPLETE => match fate(task) {
                Fate::Runs => (state < RUNNING).then_some(RUNNING),
                Fate::Crashes => Some(if state < RUNNING { RUNNING } else { FAILED }),
                Fate::Completes => Some(if state < RUNNING { RUNNING } else { COMPLETE }),
                Fate::Fails => Some(FAILED),
            },
            READY => (state < READY).then_some(READY),
            _ => None,
        }
    }

    /// An agent reports a state.
    pub fn report(&self, task_id: &str, state: i32, err: &str) {
        let now = self.now().wall;
        self.update(|tx| {
            let mut task = Task::clone(&*tx.get::<Task>(task_id)?.expect("task"));
            task.status = Some(TaskStatus {
                state,
                timestamp: Some(now),
                applied_at: Some(now),
                err: err.to_owned(),
                ..TaskStatus::default()
            });
            tx.update(task).map(|_| ())
        });
    }

    /// What has happened to tasks since the last call, entry by entry.
    pub fn story(&mut self) -> String {
        self.listen();
        std::mem::take(&mut self.story)
    }

    pub fn listen(&mut self) {
        let mut story = std::mem::take(&mut self.story);
        while let Some(batch) = self.log.try_recv().expect("log") {
            self.tell(&batch, &mut story);
        }
        self.story = story;
    }

    pub fn tell(&mut self, batch: &EventBatch, story: &mut String) {
        let mut first = true;
        for change in &batch.changes {
            let task = match &change.object {
                AnyObject::Task(task) => task,
                AnyObject::Service(service) => {
                    if let Some(text) = self.update_news(change.old().map(Arc::as_ref), service) {
                        story.push_str(&format!("{:>6.2}s * {text}\n", self.passed.as_secs_f64()));
                    }
                    continue;
                }
                _ => continue,
            };
            let name = self.name(task);
            let text = match change.action {
                Action::Create => {
                    let image = image(task).map_or(String::new(), |image| format!(" ({image})"));
                    format!("{name} created {}{image}", states(task))
                }
                Action::Remove => format!("{name} deleted {}", states(task)),
                Action::Update => {
                    let old = change.old::<Task>().expect("old task");
                    format!("{name} {} → {}", states(old), news(old, task))
                }
            };
            let mark = if first { '+' } else { '|' };
            story.push_str(&format!(
                "{:>6.2}s {mark} {text}\n",
                self.passed.as_secs_f64()
            ));
            first = false;
        }
    }

    /// What is new about a service's update. Tasks in its message go by the names they have in stories.
    pub fn update_news(&self, old: Option<&Service>, service: &Service) -> Option<String> {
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

    /// A task is called after its service and slot, or node, and by a letter after its turn there.
    pub fn name(&mut self, task: &Task) -> String {
        if let Some(name) = self.names.get(&task.id) {
            return name.clone();
        }
        let slot = match task.slot {
            0 if !task.node_id.is_empty() => format!("{}.{}", task.service_id, task.node_id),
            slot => format!("{}.{slot}", task.service_id),
        };
        let count = self.counts.entry(slot.clone()).or_default();
        let letter = char::from(b'a' + (*count % 26) as u8);
        *count += 1;
        let name = format!("{slot}{letter}");
        self.names.insert(task.id.clone(), name.clone());
        name
    }

    pub fn task_id(&self, name: &str) -> Option<String> {
        let mut names = self.names.iter();
        names
            .find(|(_, known)| *known == name)
            .map(|(id, _)| id.clone())
    }
}

/// Observed and desired state.
pub fn states(task: &Task) -> String {
    format!(
        "{}/{}",
        state_name(task::observed(task)),
        state_name(task.desired_state)
    )
}

/// What is new about a task.
pub fn news(old: &Task, task: &Task) -> String {
    let mut news = states(task);
    if task.node_id != old.node_id {
        news.push_str(&format!(" on {:?}", task.node_id));
    }
    let err = |task: &Task| {
        task.status
            .as_ref()
            .map_or(String::new(), |status| status.err.clone())
    };
    if err(task) != err(old) {
        news.push_str(&format!(" {:?}", err(task)));
    }
    if let (None, Some((reason, _))) = (reason_of(old), reason_of(task)) {
        news.push_str(&format!(" for {reason}"));
    }
    news
}

pub fn state_name(state: i32) -> String {
    crate::api::types::TaskState::try_from(state)
        .map_or(state.to_string(), |state| state.as_str_name().to_owned())
}
