//! Leader changes at every step of a drain, a job, scaling and a global service. Each must converge
//! without ever running too many tasks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::api::task::{self, COMPLETE, RUNNING};
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    ContainerSpec, GlobalJob, GlobalService, JobStatus, Node, ReplicatedJob, ReplicatedService,
    Service, Shared, Task, TaskSpec, Version,
};
use crate::services::testutil::World;
use crate::services::testutil::objects::{node, service};

/// A service on nodes n1 to n3, and an `event` that affects it, such as a drain.
struct Scenario {
    mode: Mode,
    /// If true, the tasks exit successfully and `event` happens before the first of them starts.
    /// Otherwise they keep running, and `event` happens after they have started.
    is_job: bool,
    event: fn(&World),
    /// Maximum concurrently running tasks, in total and per node.
    running_max: usize,
    running_per_node_max: usize,
    check_final_state: fn(&World),
}

impl Scenario {
    /// Runs the scenario with a leader change at each listed step. Returns the number of steps.
    fn run(&self, leader_changes: &[usize]) -> usize {
        let mut world = World::with_nodes(&["n1", "n2", "n3"], /* history_limit */ 5);
        let mut service = service("web");
        service.spec_version = Some(Version::default());
        let spec = service.spec.get_or_insert_default();
        spec.mode = Some(self.mode);
        if self.is_job {
            spec.task = Some(Shared::new(TaskSpec {
                runtime: Some(Runtime::Container(ContainerSpec {
                    image: "completes".to_owned(),
                    ..ContainerSpec::default()
                })),
                ..TaskSpec::default()
            }));
            service.job_status = Some(JobStatus::default());
        }

        world.put(service);
        if !self.is_job {
            world.advance(Duration::from_secs(1));
        }
        (self.event)(&world);

        // After every step, no more tasks may run than the scenario allows.
        let steps = world.run_with_leader_changes(leader_changes, |world, step| {
            let tasks = world.tasks();
            let running: Vec<&Arc<Task>> = tasks
                .iter()
                .filter(|task| task::observed_state(task) == RUNNING)
                .collect();
            let nodes = running.iter().map(|task| &task.node_id);
            let most_on_one_node = nodes
                .clone()
                .map(|id| nodes.clone().filter(|other| *other == id).count());
            let most_on_one_node = most_on_one_node.max().unwrap_or_default();
            assert!(
                running.len() <= self.running_max && most_on_one_node <= self.running_per_node_max,
                "{leader_changes:?}, step {step}: {} tasks run, {most_on_one_node} on one node\n{}",
                running.len(),
                world.trace
            );
        });
        (self.check_final_state)(&world);
        steps
    }

    fn run_with_leader_change_at_every_step(&self) {
        let steps = self.run(&[]);
        // Guard against a scenario that ends before a leader change could matter.
        assert!(steps > 3, "{steps}");
        for first in 0..steps {
            self.run(&[first]);
            // Also follow the change with one at the next step, and another four steps later.
            self.run(&[first, first + 1, first + 5]);
        }
    }
}

/// Sets a node's state and availability, creating the node if it does not exist.
fn set_node(world: &World, id: &str, state: NodeState, availability: Availability) {
    let mut node = world.get::<Node>(id).unwrap_or_else(|| node(id));
    node.status.get_or_insert_default().state = state as i32;
    node.spec.get_or_insert_default().availability = availability as i32;
    world.put(node);
}

/// Returns the nodes of the runnable tasks, asserting that all are in `state`.
fn nodes_of_tasks_in(world: &World, state: i32) -> Vec<String> {
    let mut nodes = Vec::new();
    for task in world.tasks() {
        if task::is_runnable(&task) {
            assert_eq!(
                task::observed_state(&task),
                state,
                "{}\n{}",
                task.id,
                world.trace
            );
            nodes.push(task.node_id.clone());
        }
    }
    nodes.sort();
    nodes
}

#[test]
fn drain_converges() {
    Scenario {
        mode: Mode::Replicated(ReplicatedService { replicas: 6 }),
        is_job: false,
        event: |world| set_node(world, "n1", NodeState::Ready, Availability::Drain),
        running_max: 6,
        running_per_node_max: 6,
        check_final_state: |world| {
            let nodes = nodes_of_tasks_in(world, RUNNING);
            assert_eq!(nodes.len(), 6, "{nodes:?}\n{}", world.trace);
            assert!(
                !nodes.contains(&"n1".to_owned()),
                "{nodes:?}\n{}",
                world.trace
            );
        },
    }
    .run_with_leader_change_at_every_step();
}

fn scale(world: &World, replicas: u64) {
    let mut service = world.get::<Service>("web").expect("service");
    let spec = service.spec.get_or_insert_default();
    spec.mode = Some(Mode::Replicated(ReplicatedService { replicas }));
    world.put(service);
}

#[test]
fn scale_up_converges() {
    Scenario {
        mode: Mode::Replicated(ReplicatedService { replicas: 2 }),
        is_job: false,
        event: |world| scale(world, 7),
        running_max: 7,
        running_per_node_max: 3,
        check_final_state: |world| assert_eq!(nodes_of_tasks_in(world, RUNNING).len(), 7),
    }
    .run_with_leader_change_at_every_step();
}

#[test]
fn scale_down_converges() {
    Scenario {
        mode: Mode::Replicated(ReplicatedService { replicas: 7 }),
        is_job: false,
        event: |world| scale(world, 2),
        running_max: 7,
        running_per_node_max: 3,
        check_final_state: |world| {
            assert_eq!(nodes_of_tasks_in(world, RUNNING).len(), 2);
            assert_eq!(world.tasks().len(), 2, "{}", world.trace);
        },
    }
    .run_with_leader_change_at_every_step();
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn job_converges() {
        Scenario {
            mode: Mode::ReplicatedJob(ReplicatedJob {
                max_concurrent: 2,
                total_completions: 5,
            }),
            is_job: true,
            event: |world| set_node(world, "n2", NodeState::Ready, Availability::Drain),
            running_max: 2,
            running_per_node_max: 2,
            check_final_state: |world| {
                let tasks = world.tasks();
                let complete = tasks
                    .iter()
                    .filter(|task| task::observed_state(task) == COMPLETE);
                let slots: Vec<u64> = complete.map(|task| task.slot).collect();
                let distinct: BTreeSet<u64> = slots.iter().copied().collect();
                assert_eq!((slots.len(), distinct.len()), (5, 5), "{}", world.trace);
            },
        }
        .run_with_leader_change_at_every_step();
    }

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn global_job_converges() {
        Scenario {
            mode: Mode::GlobalJob(GlobalJob {}),
            is_job: true,
            event: |world| set_node(world, "n4", NodeState::Ready, Availability::Active),
            running_max: 4,
            running_per_node_max: 1,
            check_final_state: |world| {
                assert_eq!(nodes_of_tasks_in(world, COMPLETE), ["n1", "n2", "n3", "n4"])
            },
        }
        .run_with_leader_change_at_every_step();
    }

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn global_service_converges() {
        Scenario {
            mode: Mode::Global(GlobalService {}),
            is_job: false,
            event: |world| {
                set_node(world, "n1", NodeState::Ready, Availability::Drain);
                set_node(world, "n2", NodeState::Ready, Availability::Pause);
                set_node(world, "n4", NodeState::Ready, Availability::Active);
            },
            running_max: 4,
            running_per_node_max: 1,
            check_final_state: |world| {
                assert_eq!(nodes_of_tasks_in(world, RUNNING), ["n2", "n3", "n4"])
            },
        }
        .run_with_leader_change_at_every_step();
    }
}
