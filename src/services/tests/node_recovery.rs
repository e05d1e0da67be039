//! Scenarios in which nodes fail and return, or tasks fail repeatedly, with and without an update
//! in progress.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tonic::Request;

use crate::api::admin::ListUpdatesRequest;
use crate::api::admin::orchestration_server::Orchestration as _;
use crate::api::defaults::update_config;
use crate::api::labels::DELAY_MAX_LABEL;
use crate::api::task::{self, FAILED, READY, RUNNING};
use crate::api::time;
use crate::api::types::assignment::Item;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::update_config::{FailureAction, UpdateOrder};
use crate::api::types::update_status::UpdateState;
use crate::api::types::{
    Config, ContainerSpec, GlobalService, Node, ReplicatedService, ResourceRequirements, Resources,
    RestartPolicy, Secret, Service, Shared, Task, TaskSpec, UpdateConfig, Version,
};
use crate::services::model::facts::start_delay;
use crate::services::rpc::dispatcher::assignments::{AssignmentSet, DependencySource};
use crate::services::rpc::explain::Explainer;
use crate::services::testutil::objects::{node, service};
use crate::services::testutil::{Agents, World, scaled};
use crate::storage::store::proposal::MAX_REQUEST_BYTES;
use crate::storage::{By, StoreError};

const SECOND: Duration = Duration::from_secs(1);

/// Starts a cluster with one service, and runs it for a second.
fn start_world(nodes: &[&str], service: Service) -> World {
    let mut world = World::with_nodes(nodes, /* history_limit */ 5);
    world.put(service);
    world.advance(SECOND);
    world
}

fn replicated(replicas: u64) -> Service {
    let mut service = service("web");
    let spec = service.spec.get_or_insert_default();
    spec.mode = Some(Mode::Replicated(ReplicatedService { replicas }));
    service
}

fn set_node_state(world: &mut World, id: &str, state: NodeState) {
    let mut node = world.get::<Node>(id).expect("the node exists");
    node.status.get_or_insert_default().state = state as i32;
    world.put(node);
}

fn running_on(world: &World, id: &str) -> usize {
    let tasks = world.tasks();
    let running = tasks
        .iter()
        .filter(|task| task.node_id == id && task::observed_state(task) == RUNNING);
    running.count()
}

/// Terminated tasks do not count as load, so the returned node receives rescheduled tasks.
#[test]
fn a_returned_node_gets_its_share() {
    let mut world = start_world(&["n1", "n2", "n3", "n4"], replicated(16));
    for (id, state) in [
        ("n1", NodeState::Down),
        ("n1", NodeState::Ready),
        ("n2", NodeState::Down),
    ] {
        set_node_state(&mut world, id, state);
        world.advance(30 * SECOND);
    }
    let counts = ["n1", "n3", "n4"].map(|id| running_on(&world, id));
    assert_eq!(counts.iter().sum::<usize>(), 16, "{counts:?}");
    // An even share of 16 tasks on three nodes.
    assert!((5..=6).contains(&counts[0]), "{counts:?}");
}

struct NoDependencies;

impl DependencySource for NoDependencies {
    fn credential(&self, _task: &Task) -> Result<Option<String>, StoreError> {
        Ok(None)
    }

    fn environment(&self, task: &Task) -> Result<Vec<String>, StoreError> {
        Ok(task.spec().container().env.clone())
    }

    fn secret(&self, _id: &str) -> Result<Option<Arc<Secret>>, StoreError> {
        Ok(None)
    }

    fn config(&self, _id: &str) -> Result<Option<Arc<Config>>, StoreError> {
        Ok(None)
    }
}

/// Returns the IDs of the tasks that the node would be told to run if it registered now.
fn assigned_tasks(world: &World, id: &str) -> BTreeSet<String> {
    let tasks = world
        .store
        .view(|view| view.find::<Task>(By::NodeId(id.to_owned())));
    let mut set = AssignmentSet::default();
    let tasks: Result<_, StoreError> = tasks;
    set.resync(&tasks.expect("the tasks can be read"), &NoDependencies)
        .expect("the assignments are computed");
    let changes = set.take_message().unwrap().changes.into_iter();
    let items = changes.filter_map(|change| change.assignment?.item);
    let desired = items.filter_map(|item| match item {
        Item::Task(task) if task::is_runnable(&task) => Some(task.id),
        _ => None,
    });
    desired.collect()
}

/// The node's tasks are replaced during each outage and are not reassigned when it returns.
#[test]
fn flapping_node_runs_no_duplicates() {
    let mut world = start_world(&["n1", "n2"], replicated(4));
    for round in 0..5 {
        let before_outage = assigned_tasks(&world, "n1");
        set_node_state(&mut world, "n1", NodeState::Down);
        world.advance(60 * SECOND);
        assert_eq!(
            running_on(&world, "n1"),
            before_outage.len(),
            "a down node cannot report that its tasks have stopped"
        );
        let assigned = assigned_tasks(&world, "n1");
        assert!(
            assigned.is_disjoint(&before_outage),
            "round {round}: {assigned:?} of {before_outage:?}"
        );
        set_node_state(&mut world, "n1", NodeState::Ready);
        world.advance(SECOND);
        let running = [running_on(&world, "n1"), running_on(&world, "n2")];
        assert_eq!(running.iter().sum::<usize>(), 4, "round {round}");
        // Move tasks back to the node for the next round.
        set_node_state(&mut world, "n2", NodeState::Down);
        world.advance(60 * SECOND);
        set_node_state(&mut world, "n2", NodeState::Ready);
        world.advance(SECOND);
        assert_eq!(running_on(&world, "n1"), 4, "round {round}");
        // Four slots, each within the history limit.
        assert!(world.tasks().len() <= 4 * 5, "{}", world.tasks().len());
    }
}

#[test]
fn rollback_reason_outlives_the_failed_tasks() {
    let mut world = start_world(&["n1"], replicated(2));
    // Keep no task history, so that the failed task is deleted.
    world.put_cluster(/* history_limit */ 0);
    world.update_service_spec("web", |spec| {
        spec.update = Some(UpdateConfig {
            failure_action: FailureAction::Rollback as i32,
            ..update_config()
        });
        spec.task.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
            image: "v2".to_owned(),
            ..ContainerSpec::default()
        }));
    });
    world.agents = Agents::Silent;
    world.settle();
    let is_updated = |task: &&Arc<Task>| crate::services::testutil::image(task) == Some("v2");
    world.advance(SECOND);
    let tasks = world.tasks();
    let new = tasks.iter().find(is_updated).expect("a new task exists");
    // Let the first old task stop, and then fail its replacement.
    world.report(&new.id, task::READY, "");
    world.advance(SECOND);
    world.report(&new.id, task::FAILED, "exit code 3: no configuration");
    world.agents = Agents::Normal;
    world.advance(60 * SECOND);
    assert!(!world.tasks().iter().any(|task| task.id == new.id));

    let explainer = Explainer::new(world.store.store(), world.scheduler.clone());
    let request = ListUpdatesRequest {
        service_id: "web".to_owned(),
    };
    let updates = world
        .runtime
        .block_on(explainer.list_updates(Request::new(request)));
    let updates = updates.unwrap().into_inner().updates;
    let outcomes: Vec<&str> = updates
        .iter()
        .map(|update| update.outcome.as_str())
        .collect();
    assert_eq!(outcomes, ["rolled back", "rollback completed"]);
    assert_eq!(
        (updates[0].from_image.as_str(), updates[0].to_image.as_str()),
        ("image", "v2")
    );
    assert_eq!(
        (updates[1].from_image.as_str(), updates[1].to_image.as_str()),
        ("v2", "image")
    );
    assert_eq!(updates[0].error, "exit code 3: no configuration");
    assert_eq!(
        (updates[0].task.as_str(), updates[0].node.as_str()),
        ("web.1", "n1")
    );
}

/// Returns a service of one replica whose restart delay grows from `delay` to `delay_max`.
fn with_backoff(delay: Duration, delay_max: &str) -> Service {
    let mut service = replicated(1);
    let spec = service.spec.get_or_insert_default();
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert(DELAY_MAX_LABEL.to_owned(), delay_max.to_owned());
    spec.task.get_or_insert_default().restart = Some(RestartPolicy {
        condition: RestartCondition::Any as i32,
        delay: Some(time::from_std(delay)),
        ..RestartPolicy::default()
    });
    service
}

fn find_by_desired_state(world: &World, state: i32) -> Option<Arc<Task>> {
    let mut tasks = world.tasks().into_iter();
    tasks.find(|task| task.desired_state == state)
}

#[test]
fn shortened_delay_after_a_node_failure_is_not_a_backoff() {
    let mut world = start_world(&["n1", "n2"], with_backoff(60 * SECOND, "1h"));
    let lost = find_by_desired_state(&world, RUNNING).expect("a task is running");
    set_node_state(&mut world, &lost.node_id, NodeState::Down);
    world.advance(55 * SECOND);
    let failing = find_by_desired_state(&world, RUNNING).expect("the task was replaced");
    world.report(&failing.id, FAILED, "");
    world.settle();
    let next = find_by_desired_state(&world, READY).expect("the task was replaced again");
    assert_eq!(start_delay(&next), 60 * SECOND);
}

/// The backoff survives leader changes and resets after a task has run long enough.
#[test]
fn crash_loop_backs_off() {
    let mut world = start_world(&["n1"], with_backoff(2 * SECOND, "12s"));
    // Seconds for which a task runs before it fails, and the restart delay that must follow.
    for (ran_s, delay_s) in [(1, 2), (1, 4), (1, 8), (1, 12), (1, 12), (60, 2), (1, 4)] {
        world.advance(ran_s * SECOND);
        let failing = find_by_desired_state(&world, RUNNING).expect("a task is running");
        world.report(&failing.id, FAILED, "");
        world.settle();
        let next = find_by_desired_state(&world, READY).expect("the task was replaced");
        let labels = &next
            .annotations
            .as_ref()
            .expect("the task has labels")
            .labels;
        assert_eq!(labels["swarmmanager.restart-delay"], format!("{delay_s}s"));
        world.change_leader();
        world.advance(delay_s * SECOND - SECOND / 2);
        assert!(
            find_by_desired_state(&world, RUNNING).is_none(),
            "before {delay_s} s"
        );
        world.advance(SECOND);
    }
}

/// Nodes paused during an update are updated once they are active again.
#[test]
fn paused_nodes_catch_up_with_an_update() {
    let mut global = service("global");
    global.spec.get_or_insert_default().mode = Some(Mode::Global(GlobalService {}));
    let mut world = start_world(&["n1", "n2", "n3"], global);
    let set_availability = |world: &mut World, id: &str, availability: Availability| {
        let mut node = world.get::<Node>(id).expect("the node exists");
        node.spec.get_or_insert_default().availability = availability as i32;
        world.put(node);
        world.advance(SECOND);
    };
    for id in ["n2", "n3"] {
        set_availability(&mut world, id, Availability::Pause);
    }
    world.update_service_spec("global", |spec| {
        spec.task.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
            image: "v2".to_owned(),
            ..ContainerSpec::default()
        }));
    });
    world.advance(30 * SECOND);
    assert_eq!(running_with_image(&world, Some("v2")), 1);
    for id in ["n2", "n3"] {
        set_availability(&mut world, id, Availability::Active);
    }
    world.advance(30 * SECOND);
    assert_eq!(running_with_image(&world, Some("v2")), 3);
    assert_eq!(running_with_image(&world, None), 0);
}

/// Each task reserves a CPU, and `n1` has none. The other nodes are updated regardless. When `n1`
/// gains a CPU, it runs the latest image, even under a new leader.
#[test]
fn full_node_does_not_block_global_update() {
    const CPU: i64 = 1_000_000_000;
    let add_capacity = |world: &World, id: &str| {
        let mut node = world.get::<Node>(id).expect("the node exists");
        let description = node.description.get_or_insert_default();
        description.resources.get_or_insert_default().nano_cpus = CPU;
        world.put(node);
    };
    let mut global = service("global");
    let spec = global.spec.get_or_insert_default();
    spec.mode = Some(Mode::Global(GlobalService {}));
    spec.task.get_or_insert_default().resources = Some(ResourceRequirements {
        reservations: Some(Resources {
            nano_cpus: CPU,
            ..Resources::default()
        }),
        ..ResourceRequirements::default()
    });
    let mut world = World::with_nodes(&["n1", "n2", "n3"], /* history_limit */ 5);
    for id in ["n2", "n3"] {
        add_capacity(&world, id);
    }
    world.put(global);
    world.advance(SECOND);
    assert_eq!(running_with_image(&world, None), 2);
    for image in ["v2", "v3"] {
        world.update_service_spec("global", |spec| {
            spec.task.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
                image: image.to_owned(),
                ..ContainerSpec::default()
            }));
        });
        world.advance(30 * SECOND);
        assert_eq!(
            running_with_image(&world, Some(image)),
            2,
            "{}",
            world.trace
        );
    }
    world.change_leader();
    add_capacity(&world, "n1");
    world.advance(30 * SECOND);
    assert_eq!(running_with_image(&world, Some("v3")), 3, "{}", world.trace);
    let service = world.get::<Service>("global").expect("the service exists");
    let state = service.update_status.map(|status| status.state());
    assert_eq!(state, Some(UpdateState::Completed));
}

/// Losing the node of a just-updated task is not an update failure.
#[test]
fn update_survives_node_removal() {
    for is_down_before_removal in [false, true] {
        let mut world = start_world(&["n1", "n2", "n3"], replicated(3));
        world.agents = Agents::Silent;
        world.update_service_spec("web", |spec| {
            spec.task.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
                image: "v2".to_owned(),
                ..ContainerSpec::default()
            }));
        });
        world.advance(SECOND);
        let mut tasks = world.tasks();
        tasks.retain(|task| crate::services::testutil::image(task) == Some("v2"));
        let lost_node = tasks[0].node_id.clone();
        if is_down_before_removal {
            set_node_state(&mut world, &lost_node, NodeState::Down);
            world.advance(SECOND);
        }
        // The Control API orphans the node's tasks in the same transaction.
        world.update(|tx| {
            for task in tx.find::<Task>(By::NodeId(lost_node.clone()))? {
                if task::observed_state(&task) < task::COMPLETE {
                    let mut task = Task::clone(&task);
                    task.status.get_or_insert_default().state = task::ORPHANED;
                    tx.update(task)?;
                }
            }
            tx.delete::<Node>(&lost_node)
        });
        world.agents = Agents::Normal;
        world.advance(60 * SECOND);
        let service = world.get::<Service>("web").expect("the service exists");
        let state = service.update_status.map(|status| status.state());
        assert_eq!(state, Some(UpdateState::Completed), "{}", world.trace);
        assert_eq!(running_with_image(&world, Some("v2")), 3, "{}", world.trace);
    }
}

/// Starts a start-first update that continues on failure.
fn update_with_continue(world: &World, restart_delay: Duration) {
    world.update_service_spec("web", |spec| {
        spec.update = Some(UpdateConfig {
            failure_action: FailureAction::Continue as i32,
            order: UpdateOrder::StartFirst as i32,
            ..update_config()
        });
        let task = spec.task.get_or_insert_default();
        task.runtime = Some(Runtime::Container(ContainerSpec {
            image: "v2".to_owned(),
            ..ContainerSpec::default()
        }));
        task.restart = Some(RestartPolicy {
            condition: RestartCondition::Any as i32,
            delay: Some(time::from_std(restart_delay)),
            ..RestartPolicy::default()
        });
    });
}

/// The old task keeps running until the new one starts, on its fourth attempt.
#[test]
fn late_starting_task_replaces_old_task() {
    let mut world = start_world(&["n1"], replicated(1));
    update_with_continue(&world, 5 * SECOND);
    world.agents = Agents::Silent;
    for _ in 0..3 {
        world.advance(10 * SECOND);
        let mut tasks = world.tasks();
        tasks.retain(|task| {
            task.desired_state == RUNNING && crate::services::testutil::image(task) == Some("v2")
        });
        world.report(&tasks[0].id, task::FAILED, "unhealthy");
    }
    world.advance(20 * SECOND);
    assert_eq!(running_with_image(&world, None), 1, "{}", world.trace);
    world.agents = Agents::Normal;
    world.advance(30 * SECOND);
    assert_eq!(running_with_image(&world, Some("v2")), 1, "{}", world.trace);
    assert_eq!(running_with_image(&world, None), 0, "{}", world.trace);
}

/// The new task is rejected for a missing image, and its restarts go on after the update has ended.
#[test]
fn old_task_serves_until_missing_image_is_available() {
    let mut world = start_world(&["n1"], replicated(1));
    update_with_continue(&world, 20 * SECOND);
    world.agents = Agents::Silent;
    // Reject the new task, its two retries, and the next one during its restart delay.
    for desired in [RUNNING, RUNNING, RUNNING, task::READY] {
        world.advance(SECOND);
        let mut tasks = world.tasks();
        tasks.retain(|task| {
            task.desired_state == desired && crate::services::testutil::image(task) == Some("v2")
        });
        world.report(&tasks[0].id, task::REJECTED, "no such image");
    }
    world.advance(10 * SECOND);
    let service = world.get::<Service>("web").expect("the service exists");
    let state = service.update_status.map(|status| status.state());
    assert_eq!(state, Some(UpdateState::Completed), "{}", world.trace);
    assert_eq!(running_with_image(&world, None), 1, "{}", world.trace);
    world.agents = Agents::Normal;
    world.advance(60 * SECOND);
    assert_eq!(running_with_image(&world, Some("v2")), 1, "{}", world.trace);
    assert_eq!(running_with_image(&world, None), 0, "{}", world.trace);
}

/// A task and its replacement together exceed the size limit of a raft entry.
#[test]
fn oversized_task_does_not_block_other_services() {
    let mut large = service("large");
    large.spec.get_or_insert_default().task = Some(Shared::new(TaskSpec {
        runtime: Some(Runtime::Container(ContainerSpec {
            image: "fails".to_owned(),
            env: vec!["x".repeat(MAX_REQUEST_BYTES / 2)],
            ..ContainerSpec::default()
        })),
        ..TaskSpec::default()
    }));
    let mut world = start_world(&["n1"], large);
    world.put(replicated(3));
    world.advance(SECOND);
    assert_eq!(running_on(&world, "n1"), 3);
}

/// An update moves one task per minute. A new leader must not evict the rest at once.
#[test]
fn new_leader_does_not_evict_tasks_that_await_a_constraint_update() {
    let mut world = start_world(&["n1", "n2"], replicated(8));
    world.update_service_spec("web", |spec| {
        spec.update = Some(UpdateConfig {
            delay: Some(time::from_std(60 * SECOND)),
            ..update_config()
        });
        let task = spec.task.get_or_insert_default();
        task.placement.get_or_insert_default().constraints = vec!["node.id == n2".to_owned()];
    });
    world.advance(SECOND);
    // The first of n1's four tasks has moved.
    assert_eq!(running_on(&world, "n1"), 3);
    world.change_leader();
    world.advance(SECOND);
    let running = ["n1", "n2"].map(|id| running_on(&world, id));
    // The new leader may move one more task without waiting for the update delay.
    assert!(running[0] >= 2, "{running:?}");
    assert_eq!(running.iter().sum::<usize>(), 8, "{running:?}");
    world.advance(600 * SECOND);
    assert_eq!(running_on(&world, "n2"), 8);
}

#[test]
fn node_loss_does_not_consume_restart_attempts() {
    let mut service = replicated(1);
    service.spec_version = Some(Version::default());
    let spec = service.spec.get_or_insert_default();
    spec.task.get_or_insert_default().restart = Some(RestartPolicy {
        condition: RestartCondition::OnFailure as i32,
        delay: Some(time::from_std(SECOND)),
        max_attempts: 1,
        window: Some(time::from_std(120 * SECOND)),
    });
    let mut world = start_world(&["n1", "n2"], service);
    let running = |world: &World| {
        let mut tasks = world.tasks();
        tasks.retain(|task| task::is_runnable(task) && task::observed_state(task) == RUNNING);
        tasks.pop().expect("a task is running")
    };
    // Use up the only restart attempt. The task must still be replaced after each node failure.
    let first = running(&world).id.clone();
    world.report(&first, task::FAILED, "");
    world.advance(10 * SECOND);
    for _ in 0..4 {
        let node_id = running(&world).node_id.clone();
        set_node_state(&mut world, &node_id, NodeState::Down);
        world.advance(10 * SECOND);
        set_node_state(&mut world, &node_id, NodeState::Ready);
        world.advance(SECOND);
        world.change_leader();
    }
    assert_ne!(running(&world).id, first);
}

#[test]
fn task_completed_elsewhere_is_not_rerun() {
    let mut once = replicated(1);
    let spec = once.spec.get_or_insert_default();
    spec.task.get_or_insert_default().restart = Some(RestartPolicy {
        condition: RestartCondition::OnFailure as i32,
        ..RestartPolicy::default()
    });
    let mut world = start_world(&["n1", "n2"], once);
    let lost_node = world.tasks()[0].node_id.clone();
    set_node_state(&mut world, &lost_node, NodeState::Down);
    world.advance(10 * SECOND);
    let mut tasks = world.tasks();
    tasks.retain(|task| task::is_runnable(task));
    world.report(&tasks[0].id, task::COMPLETE, "");
    world.advance(SECOND);

    set_node_state(&mut world, &lost_node, NodeState::Ready);
    world.advance(SECOND);
    world.change_leader();
    world.advance(10 * SECOND);
    // Only the original task and its completed replacement.
    assert_eq!(world.tasks().len(), 2, "{}", world.trace);
}

/// No replacement starts until the original task has stopped, even if the first replacement is
/// itself replaced, by a drain or another update, before it runs.
#[test]
fn replacement_waits_for_slow_stopping_task() {
    for (by_update, changes_leader) in [(false, false), (true, false), (false, true), (true, true)]
    {
        let mut world = start_world(&["n1", "n2", "n3"], replicated(1));
        world.agents = Agents::Silent;
        let runnable_task = |world: &World| {
            let mut tasks = world.tasks();
            tasks.retain(|task| task::is_runnable(task));
            assert_eq!(tasks.len(), 1);
            tasks.remove(0)
        };
        let replace = |world: &mut World, task: &Task, image: &str| {
            if by_update {
                world.update_service_spec("web", |spec| {
                    spec.task.get_or_insert_default().runtime =
                        Some(Runtime::Container(ContainerSpec {
                            image: image.to_owned(),
                            ..ContainerSpec::default()
                        }));
                });
            } else {
                let mut node = world.get::<Node>(&task.node_id).expect("the node exists");
                node.spec.get_or_insert_default().availability = Availability::Drain as i32;
                world.put(node);
            }
            world.advance(SECOND);
        };
        let first = runnable_task(&world);
        replace(&mut world, &first, "v2");
        let prepared = world.tasks().into_iter().find(|task| task.id != first.id);
        world.report(&prepared.expect("a successor").id, task::READY, "");
        world.advance(SECOND);
        let second = runnable_task(&world);
        replace(&mut world, &second, "v3");
        if changes_leader {
            world.change_leader();
        }
        world.report(&second.id, task::SHUTDOWN, "");
        world.advance(10 * SECOND);
        assert_eq!(
            runnable_task(&world).desired_state,
            task::READY,
            "{by_update}"
        );
        world.report(&first.id, task::SHUTDOWN, "");
        world.advance(10 * SECOND);
        assert_eq!(runnable_task(&world).desired_state, RUNNING, "{by_update}");
    }
}

/// Counts running tasks with this image, or with the default image for `None`.
fn running_with_image(world: &World, image: Option<&str>) -> usize {
    let tasks = world.tasks();
    let running = tasks
        .iter()
        .filter(|task| task::observed_state(task) == RUNNING);
    running
        .filter(|task| crate::services::testutil::image(task) == image)
        .count()
}

#[test]
fn tasks_leave_more_failed_nodes_than_one_pass_reads() {
    let ids = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "survivor"];
    let mut world = start_world(&ids, replicated(11));
    for id in &ids[..10] {
        set_node_state(&mut world, id, NodeState::Down);
    }
    world.advance(10 * SECOND);
    assert_eq!(running_on(&world, "survivor"), 11);
}

mod counted {
    use super::*;

    /// The task reserves the node's only CPU and exits immediately, so each restart can be
    /// scheduled only if its predecessor has released the CPU.
    #[test]
    fn terminated_tasks_release_resources() {
        const CPU: i64 = 1_000_000_000;
        let mut service = replicated(1);
        service.spec.get_or_insert_default().task = Some(Shared::new(TaskSpec {
            runtime: Some(Runtime::Container(ContainerSpec {
                image: "crashes".to_owned(),
                ..ContainerSpec::default()
            })),
            resources: Some(ResourceRequirements {
                reservations: Some(Resources {
                    nano_cpus: CPU,
                    ..Resources::default()
                }),
                ..ResourceRequirements::default()
            }),
            restart: Some(RestartPolicy {
                condition: RestartCondition::Any as i32,
                delay: Some(time::from_std(SECOND)),
                ..RestartPolicy::default()
            }),
            ..TaskSpec::default()
        }));
        let mut world = start_world(&[], service);
        let mut node = node("n1");
        let description = node.description.get_or_insert_default();
        description.resources.get_or_insert_default().nano_cpus = CPU;
        world.put(node);
        let cycles = scaled(1_000);
        let duration = SECOND * u32::try_from(cycles).expect("the count fits in u32") * 2;
        world.advance(duration);
        let created = crate::services::testutil::NEXT_TASK_ID.get();
        assert!(created > cycles, "{created} tasks in {duration:?}");
        // End the crash loop. The last task must be the only one that reserves the CPU.
        world.agents = Agents::Silent;
        world.advance(10 * SECOND);
        let counts = world.scheduler.counts();
        // `cpus` is the unreserved amount.
        assert!(counts[0].starts_with("n1 known=true cpus=0 "), "{counts:?}");
    }
}
