//! Property test of the updater's invariants under random operator actions, slow and failing
//! tasks, node changes and leader changes. Agents behave as Engines do: they repeat and skip states,
//! and report RUNNING just before an exit. Events also occur during reconciliation passes. A
//! failure prints the event log and the seed; set `SWARM_TEST_SEED` to replay it.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::api::defaults::update_config;
use crate::api::task::{self, ASSIGNED, COMPLETE, FAILED, RUNNING, SETTLING_TIME, SHUTDOWN};
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::{FailureAction, UpdateOrder};
use crate::api::types::update_status::UpdateState;
use crate::api::types::{
    GlobalService, Node, ReplicatedService, Service, Task, UpdateConfig, Version,
};
use crate::services::control::service::update::roll_back;
use crate::services::orchestrator::lifecycle::SlotKey;
use crate::services::orchestrator::stop::reason_of;
use crate::services::orchestrator::updater::{is_outdated, is_paused};
use crate::services::testutil::{Agents, World, objects, scaled};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const MONITOR_PERIOD: Duration = Duration::from_secs(10);
const ACTIONS_MAX: usize = 120;

struct Simulation {
    seed: u64,
    rng: StdRng,
    world: World,
    start_first: bool,
    /// IDs of the tasks that the manager has told to run.
    started_tasks: HashSet<String>,
    /// The slot and `force_update` value of each task that has run for the monitor period. That
    /// value identifies the update that created the task.
    passed_monitoring: HashSet<(SlotKey, u64)>,
    /// IDs of the tasks that were running and runnable at the previous invariant check.
    serving_tasks: HashSet<String>,
    /// Whether the update or rollback had completed at the previous invariant check.
    was_complete: bool,
    /// Nodes that have changed since the leader services were last idle. The updater may have
    /// decided to complete the update before it saw these changes.
    changed_nodes: HashSet<String>,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut rng = StdRng::seed_from_u64(seed);
        let start_first = rng.random_bool(0.5);
        let config = UpdateConfig {
            parallelism: rng.random_range(0..3),
            monitor: Some(time::from_std(MONITOR_PERIOD)),
            failure_action: [
                FailureAction::Pause,
                FailureAction::Rollback,
                FailureAction::Continue,
            ][rng.random_range(0..3)] as i32,
            order: [UpdateOrder::StopFirst, UpdateOrder::StartFirst][usize::from(start_first)]
                as i32,
            ..update_config()
        };
        let mut service = objects::service("web");
        service.spec_version = Some(Version::default());
        let spec = service.spec.get_or_insert_default();
        (spec.update, spec.rollback) = (Some(config), Some(config));
        if rng.random_bool(0.3) {
            spec.mode = Some(Mode::Global(GlobalService {}));
        }
        let history_limit = rng.random_range(0..4);
        let mut world = World::with_nodes(&NODES, history_limit);
        world.interleave = true;
        world.agents = Agents::Silent;
        world.put(service);
        Simulation {
            seed,
            rng,
            world,
            start_first,
            started_tasks: HashSet::new(),
            passed_monitoring: HashSet::new(),
            serving_tasks: HashSet::new(),
            was_complete: false,
            changed_nodes: HashSet::new(),
        }
    }

    fn service(&self) -> Service {
        self.world.get("web").unwrap()
    }

    fn log(&mut self, action: &str) {
        self.world.trace.push_str(&format!("> {action}\n"));
    }

    fn update(&mut self) {
        self.log("update");
        let update_id = self.rng.random();
        self.world.update_service_spec("web", |spec| {
            spec.task.get_or_insert_default().force_update = update_id
        });
    }

    fn set_node(&mut self, id: &str, state: State, availability: Availability) {
        self.log(&format!("node {id} {state:?} {availability:?}"));
        let mut node: Node = self.world.get(id).unwrap();
        node.status.get_or_insert_default().set_state(state);
        node.spec
            .get_or_insert_default()
            .set_availability(availability);
        self.world.put(node);
        self.changed_nodes.insert(id.to_owned());
    }

    /// Returns true if the task is assigned, has not terminated, and its node is not down.
    fn is_active(&self, task: &Task) -> bool {
        (ASSIGNED..=RUNNING).contains(&task::observed_state(task))
            && self
                .world
                .get::<Node>(&task.node_id)
                .is_some_and(|node| !task::is_down(&node))
    }

    /// Performs one random action and lets the leader services run. The width of each match arm is
    /// the action's weight.
    fn perform_random_action(&mut self) {
        let node = NODES[self.rng.random_range(0..NODES.len())];
        match self.rng.random_range(0..34) {
            0 | 1 => self.update(),
            2 => {
                let mut service = self.service();
                if roll_back(&mut service).is_ok() {
                    self.log("rollback");
                    service.update_status.get_or_insert_default().started_at =
                        Some(self.world.now().wall);
                    self.world.put(service);
                }
            }
            3 | 4 if task::is_replicated(&self.service()) => {
                let replicas = self.rng.random_range(0..4);
                self.log(&format!("scale {replicas}"));
                self.world.update_service_spec("web", |spec| {
                    spec.mode = Some(Mode::Replicated(ReplicatedService { replicas }))
                });
            }
            5 => self.set_node(node, State::Ready, Availability::Drain),
            6 => self.set_node(node, State::Down, Availability::Active),
            7..=10 => self.set_node(node, State::Ready, Availability::Active),
            11 | 12 => {
                self.log("new leader");
                self.world.change_leader();
            }
            13 => self.set_node(node, State::Disconnected, Availability::Active),
            14 => self.set_node(node, State::Ready, Availability::Pause),
            _ => self.report_random_task_states(),
        }
        // Either advance by a few steps, which may leave a pass unfinished, or let time pass.
        if self.rng.random_bool(0.5) {
            for _ in 0..self.rng.random_range(1..10) {
                self.world.step_all();
                self.check_invariants();
            }
            return;
        }
        // These durations fall on both sides of the restart delay (5 s) and the monitor period.
        let millis = [1, 100, 3_000, 7_000, 90_000][self.rng.random_range(0..5)];
        self.run_for(Duration::from_millis(millis));
    }

    /// Lets a random subset of the tasks start, stop or fail.
    fn report_random_task_states(&mut self) {
        for task in self.world.tasks() {
            // Time may pass in this loop.
            let Some(task) = self.world.get::<Task>(&task.id) else {
                continue;
            };
            if !self.is_active(&task) || self.rng.random_bool(0.4) {
                continue;
            }
            if task.desired_state > RUNNING {
                self.world.report(&task.id, SHUTDOWN, "");
            } else if self.rng.random_bool(0.1) {
                self.world.report(&task.id, FAILED, "unhealthy");
            } else if task::observed_state(&task) < task.desired_state {
                self.world.report(&task.id, task.desired_state, "");
                if task.desired_state == RUNNING && self.rng.random_bool(0.2) {
                    self.run_for(SETTLING_TIME / 2);
                    if self.world.get::<Task>(&task.id).is_some() {
                        self.world.report(&task.id, COMPLETE, "");
                    }
                }
            } else {
                self.world.report(&task.id, task::observed_state(&task), "");
            }
        }
    }

    fn run_for(&mut self, duration: Duration) {
        let until = self.world.elapsed + duration;
        for _ in 0..10_000 {
            let busy = self.world.step_all();
            self.check_invariants();
            if busy {
                continue;
            }
            self.changed_nodes.clear();
            if self.world.elapsed == until {
                return;
            }
            self.world.elapsed = self.world.next_due().map_or(until, |due| due.min(until));
        }
        self.require(false, "the orchestrator does not settle");
    }

    /// Fails the test with the trace, the seed and the `violation` unless `holds` is true.
    fn require(&self, holds: bool, violation: &str) {
        assert!(holds, "{}seed {}: {violation}", self.world.trace, self.seed);
    }

    fn check_invariants(&mut self) {
        let service = self.service();
        let state = service.update_status.as_ref().map(|status| status.state());
        let complete = matches!(
            state,
            Some(UpdateState::Completed | UpdateState::RollbackCompleted)
        );
        let just_completed = complete && !self.was_complete;
        self.was_complete = complete;

        let tasks_per_slot_max = if self.start_first { 2 } else { 1 };
        let mut slots: BTreeMap<SlotKey, Vec<Arc<Task>>> = BTreeMap::new();
        for task in self.world.tasks() {
            slots
                .entry(SlotKey::of(&task, &service))
                .or_default()
                .push(task);
        }
        for (key, tasks) in slots {
            self.check_settling(&tasks);
            let runnable: Vec<_> = tasks
                .iter()
                .filter(|task| task::is_runnable(task))
                .collect();
            self.require(
                runnable.len() <= tasks_per_slot_max,
                "too many tasks in a slot",
            );
            for task in runnable {
                if task.desired_state == RUNNING && self.started_tasks.insert(task.id.clone()) {
                    let others = tasks.iter().filter(|other| {
                        other.id != task.id
                            && self.started_tasks.contains(&other.id)
                            && self.is_active(other)
                    });
                    self.require(
                        others.count() < tasks_per_slot_max,
                        "task started before its predecessor stopped",
                    );
                }
                let slot_and_update = (key.clone(), task.spec.as_ref().unwrap().force_update);
                if task::observed_state(task) == RUNNING
                    && task::time_in_state(task, self.world.now().wall) >= MONITOR_PERIOD
                {
                    self.passed_monitoring.insert(slot_and_update.clone());
                }
                self.require(
                    task::observed_state(task) != ASSIGNED
                        || task.status.as_ref().unwrap().err.is_empty(),
                    "stale scheduling error",
                );
                if just_completed && !self.updater_may_skip(&key) {
                    self.require(
                        !is_outdated(&service, task, None),
                        "completed with an outdated task",
                    );
                    self.require(
                        self.passed_monitoring.contains(&slot_and_update),
                        "completed before the monitor period",
                    );
                }
            }
        }
    }

    /// Checks that start-first stops a slot's last serving task only for one that has settled.
    fn check_settling(&mut self, tasks: &[Arc<Task>]) {
        let now = self.world.now().wall;
        let is_serving =
            |task: &Task| task::is_runnable(task) && task::observed_state(task) == RUNNING;
        let has_settled =
            |task: &Arc<Task>| is_serving(task) && task::time_in_state(task, now) >= SETTLING_TIME;
        for task in tasks {
            if is_serving(task) {
                self.serving_tasks.insert(task.id.clone());
            } else if self.serving_tasks.remove(&task.id)
                && self.start_first
                // It may have exited by itself since the previous check.
                && matches!(task::observed_state(task), RUNNING | SHUTDOWN)
                && matches!(reason_of(task), Some(("update" | "rollback", _)))
            {
                let is_older = |other: &Arc<Task>| is_serving(other) && other.id < task.id;
                self.require(
                    tasks
                        .iter()
                        .any(|other| has_settled(other) || is_older(other)),
                    "stopped a task for one that has not settled",
                );
            }
        }
    }

    /// Returns whether an update may complete without this slot of a global service.
    fn updater_may_skip(&self, slot: &SlotKey) -> bool {
        self.changed_nodes.contains(&slot.node_id)
            || self
                .world
                .get::<Node>(&slot.node_id)
                .is_some_and(|node| task::is_paused(&node))
    }

    /// Checks that once nodes and tasks are healthy, all work ends without operator action,
    /// and a further update reaches every slot.
    fn check_liveness(&mut self) {
        for id in NODES {
            let node: Node = self.world.get(id).unwrap();
            // Leave healthy nodes alone. A needless write would wake the leader services and could
            // hide that they had missed an earlier event.
            if task::is_down_drained_or_removed(Some(&node))
                || task::is_disconnected(&node)
                || task::is_paused(&node)
            {
                self.set_node(id, State::Ready, Availability::Active);
            }
        }
        self.world.agents = Agents::Normal;
        self.run_for(Duration::from_secs(120));
        let is_waiting =
            |task: &Arc<Task>| task::is_runnable(task) && task::observed_state(task) != RUNNING;
        self.require(
            !self.world.tasks().iter().any(is_waiting),
            "a task never started",
        );
        if !is_paused(&self.service()) {
            self.require_converged();
        }
        self.update();
        self.run_for(Duration::from_secs(120));
        self.require_converged();
    }

    fn require_converged(&self) {
        let service = self.service();
        let mut tasks = self.world.tasks();
        tasks.retain(|task| self.is_active(task));
        let desired = if task::is_replicated(&service) {
            task::replicas(&service) as usize
        } else {
            NODES.len()
        };
        let updated = |task: &Arc<Task>| {
            task::observed_state(task) == RUNNING && !is_outdated(&service, task, None)
        };
        self.require(
            tasks.len() == desired && tasks.iter().all(updated),
            "the service did not converge",
        );
        self.require(
            self.was_complete || service.update_status.is_none(),
            "the update did not complete",
        );
    }
}

#[test]
fn invariants_hold_under_random_events() {
    let first = std::env::var("SWARM_TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    for seed in first..first + scaled(1_000) as u64 {
        let mut simulation = Simulation::new(seed);
        // Vary the length: in a long run, later events can hide that a leader service missed one.
        for _ in 0..simulation.rng.random_range(1..ACTIONS_MAX) {
            simulation.perform_random_action();
        }
        simulation.check_liveness();
    }
}

/// Tasks that have outlasted the monitor period, and their replacements, fail at random while
/// leaders change. The release is good, so it completes.
#[test]
fn late_failures_never_fail_an_update() {
    for seed in 0..scaled(300) as u64 {
        let mut simulation = Simulation::new(seed);
        simulation.world.agents = Agents::Normal;
        simulation.world.update_service_spec("web", |spec| {
            spec.update.get_or_insert_default().delay = Some(time::from_std(MONITOR_PERIOD * 2));
            if let Some(Mode::Replicated(mode)) = &mut spec.mode {
                mode.replicas = 4;
            }
        });
        simulation.run_for(Duration::from_secs(1));
        simulation.update();
        let mut passed_slots = HashSet::new();
        for _ in 0..30 {
            let service = simulation.service();
            let now = simulation.world.now().wall;
            for task in simulation.world.tasks() {
                if !simulation.is_active(&task) || is_outdated(&service, &task, None) {
                    continue;
                }
                // The monitor period is raised to one second more than the delay.
                let slot = SlotKey::of(&task, &service);
                if task::time_in_state(&task, now) > MONITOR_PERIOD * 2 + Duration::from_secs(1) {
                    passed_slots.insert(slot.clone());
                }
                if passed_slots.contains(&slot) && simulation.rng.random_bool(0.3) {
                    simulation.world.report(&task.id, FAILED, "killed");
                }
            }
            for _ in 0..simulation.rng.random_range(0..6) {
                simulation.world.step_all();
            }
            if simulation.rng.random_bool(0.1) {
                simulation.log("new leader");
                simulation.world.change_leader();
            }
            simulation.run_for(Duration::from_secs(3));
        }
        simulation.run_for(Duration::from_secs(120));
        let state = simulation.service().update_status().state();
        simulation.require(state == UpdateState::Completed, "a good release failed");
    }
}
