//! Moving running tasks on request: onto a new node to even out the load, or off a drained one.

use std::time::Duration;

use tonic::Request;

use crate::api::admin::orchestration_server::Orchestration as _;
use crate::api::admin::{RebalanceRequest, RebalanceResponse};
use crate::api::defaults::update_config;
use crate::api::task::{self, RUNNING};
use crate::api::types::node_spec::Availability;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::{Node, ReplicatedService, Service, UpdateConfig};
use crate::services::model::drain;
use crate::services::model::facts::reason_of;
use crate::services::model::tasks::lifecycle::SETTLING_TIME;
use crate::services::rpc::explain::Explainer;
use crate::services::testutil::objects::{node, service};
use crate::services::testutil::{Agents, World};

const REPLICAS: usize = 12;

/// Starts twelve tasks on two nodes and adds an empty third node.
fn start_world(update: Option<UpdateConfig>) -> World {
    let mut world = World::with_nodes(&["n1", "n2"], /* history_limit */ 5);
    let mut service = service("web");
    let spec = service.spec.get_or_insert_default();
    spec.update = update;
    spec.mode = Some(Mode::Replicated(ReplicatedService {
        replicas: REPLICAS as u64,
    }));
    world.put(service);
    world.advance(Duration::from_secs(1));
    world.put(node("n3"));
    world.advance(Duration::from_secs(1));
    assert_eq!(running_per_node(&world), [6, 6, 0]);
    world
}

fn running_per_node(world: &World) -> [usize; 3] {
    let tasks = world.tasks();
    ["n1", "n2", "n3"].map(|id| {
        let on_node = tasks.iter().filter(|task| task.node_id == id);
        on_node
            .filter(|task| task::observed_state(task) == RUNNING)
            .count()
    })
}

fn request_rebalance(world: &World, parallelism_max: u32, dry_run: bool) -> RebalanceResponse {
    let explainer = Explainer::new(world.store.store(), world.scheduler.clone());
    let request = RebalanceRequest {
        parallelism_max,
        dry_run,
        ..RebalanceRequest::default()
    };
    let response = world
        .runtime
        .block_on(explainer.rebalance(Request::new(request)));
    response.unwrap().into_inner()
}

/// Requests a rebalance before each step of the simulation until done, changing leaders
/// at the given steps. Returns the minimum and maximum running task counts and the number of steps.
fn rebalance_until_done(world: &mut World, leader_changes: &[usize]) -> (usize, usize, usize) {
    let (mut fewest, mut most) = (REPLICAS, REPLICAS);
    for step in 0..10_000 {
        if leader_changes.contains(&step) {
            world.change_leader();
        }
        let response = request_rebalance(world, 2, /* dry_run */ false);
        assert!(response.in_progress <= 2, "{response:?}");
        let busy = world.step_all();
        let running = running_per_node(world).iter().sum();
        (fewest, most) = (fewest.min(running), most.max(running));
        if busy {
            continue;
        }
        match world.next_due() {
            Some(due) if due < world.elapsed + Duration::from_secs(100) => {
                world.elapsed = world.elapsed.max(due);
            }
            _ if response.moves.is_empty() && response.in_progress == 0 => {
                return (fewest, most, step);
            }
            _ => {}
        }
    }
    panic!("rebalancing does not finish\n{}", world.trace);
}

/// The running tasks satisfy the new constraint, so they are not updated and their specs lack it.
/// A move must obey it all the same.
#[test]
fn moves_respect_new_constraints() {
    let mut world = start_world(None);
    world.update_service_spec("web", |spec| {
        let task = spec.task.get_or_insert_default();
        let placement = task.placement.get_or_insert_default();
        placement.constraints.push("node.id!=n3".to_owned());
    });
    world.advance(Duration::from_secs(1));
    assert_eq!(running_per_node(&world), [6, 6, 0]);
    let plan = request_rebalance(&world, 2, /* dry_run */ true);
    assert!(plan.moves.is_empty(), "{plan:?}");
}

#[test]
fn failed_move_keeps_old_task() {
    let mut world = start_world(None);
    world.agents = Agents::Silent;
    assert_eq!(request_rebalance(&world, 1, /* dry_run */ false).started, 1);
    world.advance(Duration::from_secs(1));
    assert_eq!(
        request_rebalance(&world, 1, /* dry_run */ false).started,
        0,
        "one at a time"
    );
    let new = world
        .tasks()
        .into_iter()
        .find(|task| task.node_id == "n3" && task::is_runnable(task));
    let new = new.expect("the move created a task on n3");
    world.report(&new.id, task::FAILED, "no such image");
    world.agents = Agents::Normal;
    world.advance(Duration::from_secs(30));
    assert_eq!(running_per_node(&world), [6, 6, 0]);
    assert_eq!(
        request_rebalance(&world, 1, /* dry_run */ true).moves.len(),
        4
    );
}

#[test]
fn move_keeps_old_task_if_the_new_one_exits_at_once() {
    for changes_leader in [false, true] {
        let mut world = start_world(None);
        world.agents = Agents::Silent;
        assert_eq!(request_rebalance(&world, 1, /* dry_run */ false).started, 1);
        world.advance(Duration::from_secs(1));
        let new = world.tasks().into_iter().find(|task| task.node_id == "n3");
        let new = new.expect("the move created a task on n3");
        world.report(&new.id, task::RUNNING, "");
        if changes_leader {
            world.change_leader();
        }
        world.advance(SETTLING_TIME / 2);
        world.report(&new.id, task::COMPLETE, "");
        world.agents = Agents::Normal;
        world.advance(Duration::from_secs(30));
        assert_eq!(running_per_node(&world), [6, 6, 0], "{}", world.trace);
    }
}

mod integration {
    use super::*;

    /// Drains both nodes that have replicas. With stop-first, one replica runs throughout.
    #[test]
    #[ignore = "heavy: make test-integration"]
    fn drain_survives_a_leader_change_at_every_step() {
        for (start_first, allowed) in [(false, 1..=REPLICAS), (true, REPLICAS..=2 * REPLICAS)] {
            let options = drain::Options {
                start_first,
                ..Default::default()
            };
            let run = |leader_changes: &[usize]| {
                let mut world = start_world(Some(update_config()));
                for id in ["n1", "n2"] {
                    let mut node: Node = world.get(id).unwrap();
                    node.spec
                        .get_or_insert_default()
                        .set_availability(Availability::Drain);
                    world.update(|tx| {
                        tx.update(node)?;
                        drain::begin(tx, id, options, Availability::Active)
                    });
                }
                let steps = world.run_with_leader_changes(leader_changes, |world, _| {
                    let running: usize = running_per_node(world).iter().sum();
                    assert!(allowed.contains(&running), "{}", world.trace);
                });
                assert_eq!(
                    running_per_node(&world),
                    [0, 0, REPLICAS],
                    "{}",
                    world.trace
                );
                assert_eq!(world.get::<Service>("web").unwrap().update_status, None);
                steps
            };
            for step in 0..run(&[]) {
                run(&[step]);
            }
        }
    }

    /// A dry run plans four moves. They then run two at a time, across leader changes.
    #[test]
    #[ignore = "heavy: make test-integration"]
    fn a_new_node_gets_its_share() {
        let stop_first = UpdateConfig {
            order: UpdateOrder::StopFirst as i32,
            parallelism: 0,
            ..update_config()
        };
        // Two concurrent moves add at most two running tasks. With stop-first they remove at most two.
        for (update, fewest_allowed, most_allowed) in [(None, 12, 14), (Some(stop_first), 10, 12)] {
            let mut world = start_world(update);
            let plan = request_rebalance(&world, 2, /* dry_run */ true);
            assert_eq!(
                (plan.moves.len(), plan.started, plan.in_progress),
                (4, 0, 0)
            );
            assert!(plan.moves.iter().all(|planned| planned.to_node == "n3"));
            world.settle();
            assert_eq!(running_per_node(&world), [6, 6, 0]);

            let (fewest, most, steps) = rebalance_until_done(&mut world, &[]);
            assert_eq!(running_per_node(&world), [4, 4, 4], "{}", world.trace);
            assert!(
                fewest >= fewest_allowed && most <= most_allowed,
                "{fewest} {most}"
            );
            let tasks = world.tasks();
            let moved = tasks.iter().filter_map(|task| reason_of(task));
            assert!(moved.filter(|(reason, _)| *reason == "rebalance").count() >= 4);
            let status = world
                .get::<Service>("web")
                .and_then(|service| service.update_status);
            assert_eq!(status, None, "a rebalance must not start a service update");

            // Repeat with leader changes at two successive steps. To save time, `first` is always even.
            for first in (0..steps).step_by(2) {
                let mut world = start_world(update);
                let (fewest, most, _) = rebalance_until_done(&mut world, &[first, first + 1]);
                assert_eq!(
                    running_per_node(&world),
                    [4, 4, 4],
                    "{first}\n{}",
                    world.trace
                );
                assert!(
                    fewest >= fewest_allowed && most <= most_allowed,
                    "{fewest} {most}"
                );
            }
        }
    }
}
