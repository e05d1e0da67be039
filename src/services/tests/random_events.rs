//! Under random events, the leader services' in-memory state matches the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::script::ALL_LEADER_SERVICES;
use crate::api::task::{self, ASSIGNED, COMPLETE, FAILED, RUNNING};
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    ContainerSpec, GlobalService, JobStatus, Node, ReplicatedJob, ReplicatedService, Service, Task,
    TaskState, Version,
};
use crate::services::control::service::update::replace_spec;
use crate::services::orchestrator::jobs::schedule::start_run;
use crate::services::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::testutil::objects::{node, service};
use crate::services::testutil::{ReconcilerDriver, World, scaled};
use crate::storage::{By, StoreError};

const NODES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
/// `agent` is a global service, `import` is a replicated job, and the rest are replicated services.
const SERVICES: [&str; 5] = ["agent", "import", "api", "db", "web"];
const CPU: i64 = 1_000_000_000;

/// A deterministic random event generator.
struct EventGenerator(StdRng);

impl EventGenerator {
    fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.choose(&mut self.0)
    }

    /// Applies a random event and returns its description. The size of each match arm's range is
    /// the event's weight.
    fn apply_random_event(&mut self, world: &mut World) -> String {
        match self.0.random_range(0..20) {
            0..=3 => self.change_node(world),
            4..=7 => self.change_service(world),
            8..=13 => self.terminate_task(world),
            14 => {
                world.change_leader();
                "leader changes".to_owned()
            }
            15 => {
                // Skip the global service's tasks (slot 0): it does not replace deleted ones.
                let mut tasks = world.tasks();
                tasks.retain(|task| task.slot != 0);
                let Some(task) = self.pick(&tasks) else {
                    return String::new();
                };
                world.remove::<Task>(&task.id);
                format!("task {} is deleted", task.id)
            }
            _ => {
                let duration = Duration::from_millis(self.0.random_range(1..5_000));
                world.advance(duration);
                format!("clock advances by {duration:?}")
            }
        }
    }

    fn change_node(&mut self, world: &World) -> String {
        let id = NODES[self.0.random_range(0..NODES.len())];
        let stored = world.get::<Node>(id);
        if stored.is_some() && self.0.random_bool(0.1) {
            // The Control API orphans the node's tasks in the same transaction.
            world.update(|tx| {
                for task in tx.find::<Task>(By::NodeId(id.to_owned()))? {
                    if task::observed_state(&task) < COMPLETE {
                        let mut task = Task::clone(&task);
                        task.status.get_or_insert_default().state = TaskState::Orphaned as i32;
                        tx.update(task)?;
                    }
                }
                tx.delete::<Node>(id)
            });
            return format!("node {id} is removed");
        }
        let mut node = stored.unwrap_or_else(|| node(id));
        // `Ready` and `Active` are listed twice to make them more likely.
        let state = [
            NodeState::Ready,
            NodeState::Ready,
            NodeState::Down,
            NodeState::Unknown,
        ];
        let state = state[self.0.random_range(0..state.len())];
        let availability = [
            Availability::Active,
            Availability::Active,
            Availability::Drain,
        ];
        let availability = availability[self.0.random_range(0..availability.len())];
        node.status.get_or_insert_default().state = state as i32;
        node.spec.get_or_insert_default().availability = availability as i32;
        let description = node.description.get_or_insert_default();
        let cpus = self.0.random_range(2..20);
        description.resources.get_or_insert_default().nano_cpus = cpus * CPU;
        world.put(node);
        format!("node {id}: {state:?} {availability:?} {cpus} cpus")
    }

    fn change_service(&mut self, world: &World) -> String {
        let id = SERVICES[self.0.random_range(0..SERVICES.len())];
        let stored = world.get::<Service>(id);
        if stored.is_some() && self.0.random_bool(0.15) {
            world.remove::<Service>(id);
            return format!("service {id} is removed");
        }
        let replicas = self.0.random_range(0..8);
        let image = ["v1", "v2", "v3"][self.0.random_range(0..3)];
        let mut spec = service(id).spec.unwrap_or_default();
        spec.mode = Some(match id {
            "agent" => Mode::Global(GlobalService {}),
            "import" => Mode::ReplicatedJob(ReplicatedJob {
                max_concurrent: 2,
                total_completions: replicas,
            }),
            _ => Mode::Replicated(ReplicatedService { replicas }),
        });
        let task = spec.task.get_or_insert_default();
        task.runtime = Some(Runtime::Container(ContainerSpec {
            image: image.to_owned(),
            ..ContainerSpec::default()
        }));
        let resources = task.resources.get_or_insert_default();
        resources.reservations.get_or_insert_default().nano_cpus = CPU;
        let mut service = stored.unwrap_or_else(|| Service {
            id: id.to_owned(),
            spec: Some(spec.clone()),
            spec_version: Some(Version::default()),
            job_status: (id == "import").then(JobStatus::default),
            ..Service::default()
        });
        // Only a stored service has metadata. Update it as the Control API would.
        if service.meta.is_some() {
            let version = service.meta.unwrap_or_default().version;
            start_run(&mut service, crate::api::time::now());
            replace_spec(&mut service, spec, version.unwrap_or_default());
        }
        world.put(service);
        format!("service {id}: {replicas} of {image}")
    }

    fn terminate_task(&mut self, world: &World) -> String {
        let mut tasks = world.tasks();
        tasks.retain(|task| (ASSIGNED..=RUNNING).contains(&task::observed_state(task)));
        let Some(task) = self.pick(&tasks) else {
            return String::new();
        };
        let state = if self.0.random_bool(0.5) {
            FAILED
        } else {
            COMPLETE
        };
        world.report(&task.id, state, "");
        format!("task {} ends: {state}", task.id)
    }
}

/// Checks index lookups against a full scan.
fn check_indexes(world: &World) {
    let all = world.tasks();
    // Each selector with the task IDs that it should find, keyed by its debug text.
    let mut expected_by_selector: BTreeMap<String, (By, BTreeSet<&str>)> = BTreeMap::new();
    for task in &all {
        let state = |state| TaskState::try_from(state).expect("a known state");
        for selector in [
            By::ServiceId(task.service_id.clone()),
            By::NodeId(task.node_id.clone()),
            By::TaskState(state(task::observed_state(task))),
            By::DesiredState(state(task.desired_state)),
            By::Slot {
                service_id: task.service_id.clone(),
                slot: task.slot,
            },
        ] {
            if matches!(&selector, By::NodeId(id) if id.is_empty()) {
                continue;
            }
            let entry = expected_by_selector.entry(format!("{selector:?}"));
            let (_, ids) = entry.or_insert_with(|| (selector, BTreeSet::new()));
            ids.insert(&task.id);
        }
    }
    for (name, (selector, expected)) in expected_by_selector {
        let actual: Result<_, StoreError> = world.store.view(|view| view.find::<Task>(selector));
        let actual = actual.expect("tasks");
        let actual: BTreeSet<&str> = actual.iter().map(|task| task.id.as_str()).collect();
        assert_eq!(actual, expected, "{name}");
    }
}

/// Checks the scheduler's counts against a freshly loaded scheduler.
fn check_scheduler(world: &World) {
    let fresh = SchedulerView::default();
    let scheduler = SchedulerLoop::with_view(fresh.clone());
    let _running = ReconcilerDriver::start(scheduler, &world.store.store(), world.now());
    assert_eq!(world.scheduler.counts(), fresh.counts());
}

/// Checks that all services but the job converge once every node is available, and that a new
/// leader changes nothing.
fn check_convergence(world: &mut World) {
    for id in NODES {
        world.put(with_ample_resources(
            world.get::<Node>(id).unwrap_or_else(|| node(id)),
        ));
    }
    // Run until idle, without any leader change.
    world.run_with_leader_changes(&[], |_, _| {});
    let tasks = world.tasks();
    for id in SERVICES {
        let running = tasks
            .iter()
            .filter(|task| task.service_id == id && task::observed_state(task) == RUNNING);
        let desired = world.get::<Service>(id).map_or(0, |service| match id {
            "agent" => NODES.len() as u64,
            "import" => 0,
            _ => task::replicas(&service),
        });
        let running = running.filter(|task| task::is_runnable(task)).count();
        if id != "import" {
            assert_eq!(running as u64, desired, "{id}");
        }
    }
    // Discard the changes traced so far.
    world.take_trace();
    world.change_leader();
    world.settle();
    assert_eq!(world.take_trace(), "");
}

/// Makes a node ready and active, with ample resources.
fn with_ample_resources(mut node: Node) -> Node {
    node.status.get_or_insert_default().state = NodeState::Ready as i32;
    node.spec.get_or_insert_default().availability = Availability::Active as i32;
    let description = node.description.get_or_insert_default();
    description.resources.get_or_insert_default().nano_cpus = 100 * CPU;
    node
}

/// Applies 10,000 events at full scale (`SWARM_TEST_SCALE=1`).
#[test]
fn in_memory_state_matches_store_under_random_events() {
    let mut generator = EventGenerator(StdRng::seed_from_u64(6));
    let mut world = World::new();
    world.put_cluster(/* history_limit */ 2);
    world.start(&ALL_LEADER_SERVICES);
    let events = scaled(10_000);
    let mut event_log = EventLog::default();
    for number in 0..events {
        event_log.0.push(generator.apply_random_event(&mut world));
        world.settle();
        check_scheduler(&world);
        if number % 50 == 49 {
            check_indexes(&world);
        }
        if number % 250 == 249 {
            check_convergence(&mut world);
            event_log.0.clear();
        }
    }
}

/// An event log that is printed if the test fails.
#[derive(Default)]
struct EventLog(Vec<String>);

impl Drop for EventLog {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let from = self.0.len().saturating_sub(30);
            eprintln!("{}", self.0[from..].join("\n"));
        }
    }
}
