//! Leaders change at every step of a drain, a job, a change of scale, and of a global service that follows its nodes.
//!
//! What is asked for comes true all the same, and on the way there is never more of it than there should be.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    ContainerSpec, GlobalJob, GlobalService, JobStatus, Node, ReplicatedJob, ReplicatedService,
    Service, Task, TaskSpec, Version,
};
use crate::services::orchestrator::task::{self, COMPLETE, RUNNING};
use crate::services::testutil::World;
use crate::services::testutil::objects::{node, service};

/// A service that runs, or is about to, when something happens to its nodes.
struct Story {
    mode: Mode,
    /// Its tasks complete by themselves.
    completes: bool,
    happens: fn(&World),
    /// Most tasks that run at a time, on all nodes and on one.
    running_max: usize,
    running_per_node_max: usize,
    ends: fn(&World),
}

impl Story {
    fn tell(&self, takeovers: &[usize]) -> usize {
        let mut world = World::with_nodes(&["n1", "n2", "n3"], 5);
        let mut service = service("web");
        service.spec_version = Some(Version::default());
        let spec = service.spec.get_or_insert_default();
        spec.mode = Some(self.mode);
        if self.completes {
            spec.task = Some(TaskSpec {
                runtime: Some(Runtime::Container(ContainerSpec {
                    image: "completes".to_owned(),
                    ..ContainerSpec::default()
                })),
                ..TaskSpec::default()
            });
            service.job_status = Some(JobStatus::default());
        }
        world.put(service);
        if !self.completes {
            world.advance(Duration::from_secs(1));
        }
        (self.happens)(&world);
        let turns = world.live_through(takeovers, |world, turn| {
            let tasks = world.tasks();
            let running: Vec<&Arc<Task>> = tasks
                .iter()
                .filter(|task| task::observed(task) == RUNNING)
                .collect();
            let nodes = running.iter().map(|task| &task.node_id);
            let fullest = nodes
                .clone()
                .map(|id| nodes.clone().filter(|other| *other == id).count());
            let fullest = fullest.max().unwrap_or_default();
            assert!(
                running.len() <= self.running_max && fullest <= self.running_per_node_max,
                "{takeovers:?}, turn {turn}: {} tasks run, {fullest} on one node\n{}",
                running.len(),
                world.story
            );
        });
        (self.ends)(&world);
        turns
    }

    fn tell_all(&self) {
        let turns = self.tell(&[]);
        assert!(turns > 3, "{turns}");
        for first in 0..turns {
            self.tell(&[first]);
            // A second leader comes right after the first, or when the first has got somewhere.
            self.tell(&[first, first + 1, first + 5]);
        }
    }
}

fn set(world: &World, id: &str, state: NodeState, availability: Availability) {
    let mut node = world.get::<Node>(id).unwrap_or_else(|| node(id));
    node.status.get_or_insert_default().state = state as i32;
    node.spec.get_or_insert_default().availability = availability as i32;
    world.put(node);
}

/// Nodes of the tasks that are meant to go on, and in this state; there are no others.
fn nodes_of(world: &World, state: i32) -> Vec<String> {
    let mut nodes = Vec::new();
    for task in world.tasks() {
        if task::is_runnable(&task) {
            assert_eq!(task::observed(&task), state, "{}\n{}", task.id, world.story);
            nodes.push(task.node_id.clone());
        }
    }
    nodes.sort();
    nodes
}

#[test]
fn a_drain() {
    Story {
        mode: Mode::Replicated(ReplicatedService { replicas: 6 }),
        completes: false,
        happens: |world| set(world, "n1", NodeState::Ready, Availability::Drain),
        running_max: 6,
        running_per_node_max: 6,
        ends: |world| {
            let nodes = nodes_of(world, RUNNING);
            assert_eq!(nodes.len(), 6, "{nodes:?}\n{}", world.story);
            assert!(
                !nodes.contains(&"n1".to_owned()),
                "{nodes:?}\n{}",
                world.story
            );
        },
    }
    .tell_all();
}

#[test]
fn a_job() {
    Story {
        mode: Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent: 2,
            total_completions: 5,
        }),
        completes: true,
        happens: |world| set(world, "n2", NodeState::Ready, Availability::Drain),
        running_max: 2,
        running_per_node_max: 2,
        ends: |world| {
            let tasks = world.tasks();
            let complete = tasks.iter().filter(|task| task::observed(task) == COMPLETE);
            let slots: Vec<u64> = complete.map(|task| task.slot).collect();
            let distinct: BTreeSet<u64> = slots.iter().copied().collect();
            assert_eq!((slots.len(), distinct.len()), (5, 5), "{}", world.story);
        },
    }
    .tell_all();
}

#[test]
fn a_global_service_that_follows_its_nodes() {
    Story {
        mode: Mode::Global(GlobalService {}),
        completes: false,
        happens: |world| {
            set(world, "n1", NodeState::Ready, Availability::Drain);
            set(world, "n2", NodeState::Ready, Availability::Pause);
            set(world, "n4", NodeState::Ready, Availability::Active);
        },
        running_max: 4,
        running_per_node_max: 1,
        ends: |world| assert_eq!(nodes_of(world, RUNNING), ["n2", "n3", "n4"]),
    }
    .tell_all();
}

#[test]
fn a_global_job() {
    Story {
        mode: Mode::GlobalJob(GlobalJob {}),
        completes: true,
        happens: |world| set(world, "n4", NodeState::Ready, Availability::Active),
        running_max: 4,
        running_per_node_max: 1,
        ends: |world| assert_eq!(nodes_of(world, COMPLETE), ["n1", "n2", "n3", "n4"]),
    }
    .tell_all();
}

fn scale(world: &World, replicas: u64) {
    let mut service = world.get::<Service>("web").expect("service");
    let spec = service.spec.get_or_insert_default();
    spec.mode = Some(Mode::Replicated(ReplicatedService { replicas }));
    world.put(service);
}

#[test]
fn a_service_that_grows() {
    Story {
        mode: Mode::Replicated(ReplicatedService { replicas: 2 }),
        completes: false,
        happens: |world| scale(world, 7),
        running_max: 7,
        running_per_node_max: 3,
        ends: |world| assert_eq!(nodes_of(world, RUNNING).len(), 7),
    }
    .tell_all();
}

#[test]
fn a_service_that_shrinks() {
    Story {
        mode: Mode::Replicated(ReplicatedService { replicas: 7 }),
        completes: false,
        happens: |world| scale(world, 2),
        running_max: 7,
        running_per_node_max: 3,
        ends: |world| {
            assert_eq!(nodes_of(world, RUNNING).len(), 2);
            assert_eq!(world.tasks().len(), 2, "{}", world.story);
        },
    }
    .tell_all();
}
