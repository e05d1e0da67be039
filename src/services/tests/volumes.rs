//! Volume affinity: rebalancing, the bound on records, and leader changes in an update.
//! `scripts/volumes*` cover placement.

use std::time::Duration;

use tonic::Request;

use crate::api::admin::orchestration_server::Orchestration as _;
use crate::api::admin::{RebalanceRequest, RebalanceResponse};
use crate::api::types::{Node, Service};
use crate::services::explain::Explainer;
use crate::services::scheduler::volumes::RECORDS_MAX;
use crate::services::scheduler::volumes::stored::{self, Edit, Write};
use crate::services::testutil::World;

/// Runs commands of the golden scripts, and then lets a second pass.
fn run(world: &mut World, commands: &str) {
    goldenscript::generate(world, &format!("{commands}\n---\n")).unwrap();
    world.advance(Duration::from_secs(1));
}

fn dry_run(world: &World, drain_node_id: &str) -> RebalanceResponse {
    let explainer = Explainer::new(world.store.store(), world.scheduler.clone());
    let request = Request::new(RebalanceRequest {
        drain_node_id: drain_node_id.to_owned(),
        dry_run: true,
        ..Default::default()
    });
    let response = world.runtime.block_on(explainer.rebalance(request));
    response.unwrap().into_inner()
}

#[test]
fn rebalance_leaves_a_database_alone_unless_it_has_no_affinity() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(
        &mut world,
        "service db volume=data\nservice db2 volume=more",
    );
    run(&mut world, "node n2");
    let plan = dry_run(&world, "");
    assert!(plan.moves.is_empty(), "{plan:?}");
    assert_eq!(
        plan.notes[0],
        "skipping db: the data in its local volumes would stay behind"
    );
    run(&mut world, "update db affinity=none");
    assert_eq!(dry_run(&world, "").moves[0].name, "db.1");
}

#[test]
fn start_first_drain_is_blocked_only_by_a_required_volume() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    let services = "service cache volume=a\nservice db volume=b affinity=require";
    run(&mut world, services);
    run(&mut world, "node n2\nnode n1 pause");
    assert_eq!(
        dry_run(&world, "n1").notes,
        ["db.1: no suitable node: 1 without the data of volume b, 1 paused"]
    );
}

#[test]
fn oldest_unused_records_are_dropped_at_the_bound() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(&mut world, "service db volume=oldest");
    for number in 0..RECORDS_MAX * 2 {
        run(&mut world, &format!("service s{number} volume=v{number}"));
        world.remove::<Service>(&format!("s{number}"));
        assert!(world.volumes().unwrap().lines().count() <= RECORDS_MAX);
    }
    let records = world.volumes().unwrap();
    let newest_unused = format!("v{}/1", RECORDS_MAX * 2 - 2);
    assert!(records.contains("oldest/1") && records.contains(&newest_unused));
    assert!(!records.contains("v0/1"), "{records}");
}

#[test]
fn replacement_node_inherits_the_records() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(
        &mut world,
        "service db volume=data affinity=require delay=0s",
    );
    run(&mut world, "node n1 down\nnode n2\nnode n3");
    let edit = Edit::ReplaceNode("n1".into(), "n3".into());
    let (store, write) = (world.store.store(), Write(("data".into(), 1), edit));
    let written = world.runtime.block_on(stored::write(&store, vec![write]));
    written.unwrap();
    world.remove::<Node>("n1");
    world.advance(Duration::from_secs(10));
    assert_eq!(world.volumes().unwrap(), "data/1: db@n3\n");
    assert_eq!(world.tasks().last().unwrap().node_id, "n3");
}

/// Without affinity, both orders would choose an empty node. In a stop-first update, the new task
/// must also wait for the port of its predecessor.
#[test]
fn update_keeps_the_node_whenever_the_leader_changes() {
    for settings in [
        "update.order=start-first",
        "update.order=stop-first port=\"host:80\"",
    ] {
        for step in (0..24).step_by(3) {
            let mut world = World::with_nodes(&["n3"], /* history_limit */ 5);
            let services = format!("service db volume=data version=1 {settings}\nservice other");
            run(&mut world, &services);
            run(&mut world, "node n1\nnode n2");
            world.interleave = true;
            world.update_service_spec("db", |spec| {
                spec.task.get_or_insert_default().force_update = 1;
            });
            world.run_with_leader_changes(&[step], |_, _| {});
            let nodes = Vec::from_iter(world.tasks().into_iter().map(|task| task.node_id.clone()));
            assert_eq!(nodes, ["n3"; 3], "{settings} {step}\n{}", world.trace);
            assert_eq!(world.volumes().unwrap(), "data/1: db@n3\n");
        }
    }
}
