//! A task never runs beside its predecessor, whatever ends the old one.

use std::time::Duration;

use crate::api::task::{self, RUNNING};
use crate::api::types::task_spec::Runtime;
use crate::api::types::{Mount, Service};
use crate::services::controllers::orphans;
use crate::services::testutil::{World, format_states, objects};
use crate::storage::{ReadTx, Source};

/// Runs commands of the golden scripts, separated by semicolons, and then lets ten seconds pass.
fn run(world: &mut World, commands: &str) {
    let script = format!("{}\nadvance 10s\n---\n", commands.replace("; ", "\n"));
    println!("{}", goldenscript::generate(world, &script).unwrap());
}

/// Returns a cluster whose default is `require`, with the service `db` on `n1`, and an empty `n2`.
fn with_db(settings: &str) -> World {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(&mut world, "default-affinity require; node n1 label.db=yes");
    run(&mut world, &format!("service db version=1 {settings}"));
    run(&mut world, "node n2");
    world
}

/// Asserts the tasks that have not terminated, also a minute later and under another leader.
#[track_caller]
fn assert_live(world: &mut World, expected: &[&str]) {
    for _ in 0..2 {
        let mut live = Vec::new();
        for task in world.tasks().iter().filter(|task| !task::is_terminal(task)) {
            let line = format!(
                "{} {} {}",
                world.name(task),
                format_states(task),
                task.node_id
            );
            live.push(line.trim_end().to_owned());
        }
        live.sort();
        assert_eq!(live, expected, "{}", world.trace);
        world.change_leader();
        world.advance(Duration::from_secs(60));
    }
}

fn update_message(world: &World) -> String {
    let service = world.get::<Service>("db").unwrap();
    service.update_status().message.clone()
}

#[test]
fn lost_link_restarts_nothing() {
    let mut world = with_db("volume=data");
    for state in ["disconnected", "down", "ready"] {
        run(&mut world, &format!("node n1 {state}"));
        assert_live(&mut world, &["db.1a RUNNING/RUNNING n1"]);
    }
}

#[test]
fn kept_task_is_replaced_once_it_may_move() {
    for change in [
        "update db affinity=prefer",
        "update db affinity=none",
        "default-affinity prefer",
    ] {
        let mut world = with_db("volume=data");
        run(&mut world, "node n1 down");
        run(&mut world, change);
        assert_live(
            &mut world,
            &["db.1a RUNNING/SHUTDOWN n1", "db.1b RUNNING/RUNNING n2"],
        );
    }
}

#[test]
fn successor_on_the_same_node_waits_for_the_report() {
    for (settings, change) in [
        ("constraint=\"node.id==n1\"", "advance 1s"),
        ("volume=data", "update db force=1"),
        (
            "volume=data update.order=start-first",
            "node n1 drain; node n1 active",
        ),
        (
            "volume=data update.order=start-first max-replicas=1",
            "update db force=1; node n1 ready; advance 30s",
        ),
        ("volume=data", "node n1 drain; node n1 active"),
        ("volume=data", "update db replicas=0; update db replicas=1"),
    ] {
        let mut world = with_db(settings);
        run(
            &mut world,
            &format!("agents never-stop; node n1 down; {change}"),
        );
        run(&mut world, "node n1 ready");
        let desired = if change.contains("replicas") {
            "REMOVE"
        } else {
            "SHUTDOWN"
        };
        let old = format!("db.1a RUNNING/{desired} n1");
        assert_live(&mut world, &[&old, "db.1b READY/READY n1"]);
        run(&mut world, "agents normal");
        assert_live(&mut world, &["db.1b RUNNING/RUNNING n1"]);
    }
}

#[test]
fn stateless_task_starts_elsewhere_as_soon_as_it_is_assigned() {
    let mut world = with_db("");
    let script = "node n1 down\nadvance 100ms\n---\n";
    let trace = goldenscript::generate(&mut world, script).unwrap();
    assert!(
        trace.contains("| db.1b ASSIGNED/READY → ASSIGNED/RUNNING"),
        "{trace}"
    );
}

#[test]
fn service_that_is_created_again_waits_for_the_removed_one() {
    // The first two are the same service by name. The last one is another user of the volume.
    for (name, is_bind) in [("db", false), ("db", true), ("renamed", false)] {
        let mut world = with_db("volume=data constraint=\"node.id==n1\" replicas=0");
        world.update_service_spec("db", |spec| {
            let runtime = &mut spec.task.get_or_insert_default().runtime;
            if let (true, Some(Runtime::Container(container))) = (is_bind, runtime) {
                container.mounts = vec![Mount {
                    source: "/srv/db".to_owned(),
                    ..Mount::default()
                }];
            }
        });
        run(&mut world, "update db replicas=1");
        let mut again = objects::service("again");
        again.spec = world.get::<Service>("db").unwrap().spec;
        let spec = again.spec.get_or_insert_default();
        spec.annotations.get_or_insert_default().name = name.to_owned();

        run(
            &mut world,
            "agents never-stop; node n1 down; remove-service db",
        );
        world.put(again);
        run(&mut world, "advance 1s; node n1 ready");
        let live = world.tasks().into_iter();
        let started = live.filter(|task| task.desired_state == RUNNING);
        assert_eq!(started.count(), 0, "{name} {is_bind}");
        run(&mut world, "stop; start; advance 10s; agents normal");
        let tasks = world.tasks();
        let last = tasks.last().unwrap();
        assert_eq!(
            (&*last.service_id, task::observed_state(last)),
            ("again", RUNNING)
        );
    }
}

#[test]
fn removed_services_with_tasks_are_known_after_a_restart() {
    let mut world = with_db("volume=data");
    run(&mut world, "service web; service old");
    run(&mut world, "remove-service old");
    run(&mut world, "node n1 down; remove-service db; stop");
    let removed = |view: &ReadTx| Vec::from_iter(view.removed_service_ids().map(String::from));
    assert_eq!(world.store.view(removed), ["db"]);
    drop(world.trace_events);
    assert_eq!(world.store.reopen().view(removed), ["db"]);
}

#[test]
fn next_run_of_a_job_waits_for_one_that_writes_to_its_volume() {
    let mut world = with_db("mode=1/1 volume=data constraint=\"node.id==n1\"");
    run(&mut world, "agents never-stop; service db iteration=1");
    assert_live(
        &mut world,
        &["db.0a RUNNING/REMOVE n1", "db.0b READY/READY n1"],
    );
    run(&mut world, "agents normal");
    assert_live(&mut world, &["db.0b RUNNING/COMPLETE n1"]);
}

#[test]
fn restored_node_must_report_the_end_of_its_tasks() {
    let mut world = with_db("volume=data");
    run(&mut world, "cluster history=0; default-affinity require");
    run(
        &mut world,
        "agents never-stop; node n1 down; remove-node n1",
    );
    let store = world.store.store();
    world.runtime.block_on(orphans::sweep(&store)).unwrap();
    run(&mut world, "advance 1s");
    assert_live(&mut world, &["db.1b PENDING/READY"]);
    world.update(|tx| {
        tx.create(objects::node("n1"))?;
        orphans::await_reports_again(tx, "n1")
    });
    run(&mut world, "advance 1s");
    assert_live(
        &mut world,
        &["db.1a RUNNING/SHUTDOWN n1", "db.1b READY/READY n1"],
    );
    run(&mut world, "agents normal");
    assert_live(&mut world, &["db.1b RUNNING/RUNNING n1"]);
}

#[test]
fn evicted_task_is_awaited_beyond_its_grace_period() {
    let mut world = with_db("constraint=\"node.labels.db==yes\" condition=none");
    run(
        &mut world,
        "agents never-stop; node n2 label.db=yes; node n1 label.db=no",
    );
    assert_live(
        &mut world,
        &["db.1a RUNNING/SHUTDOWN n1", "db.1b READY/READY n2"],
    );
    run(&mut world, "agents normal");
    assert_live(&mut world, &["db.1b RUNNING/RUNNING n2"]);
}

#[test]
fn start_first_shares_the_volume_unless_the_service_has_the_label() {
    for (label, new) in [
        ("", "db.1b RUNNING/RUNNING n1"),
        ("affinity=require", "db.1b READY/READY n1"),
    ] {
        let mut world = with_db(&format!("volume=data update.order=start-first {label}"));
        run(&mut world, "agents never-stop; update db force=1");
        assert_live(&mut world, &["db.1a RUNNING/SHUTDOWN n1", new]);
    }
}

#[test]
fn start_first_stops_first_if_only_the_predecessor_is_in_the_way() {
    for settings in [
        "volume=data",
        "volume=data affinity=prefer",
        "constraint=\"node.id==n1\"",
    ] {
        let mut world = with_db(&format!(
            "{settings} port=\"host:80\" update.order=start-first"
        ));
        run(&mut world, "update db force=1");
        assert_live(&mut world, &["db.1b RUNNING/RUNNING n1"]);
        let message = update_message(&world);
        assert!(
            message.starts_with("update completed; old tasks stopped first"),
            "{message}"
        );
    }
}

#[test]
fn start_first_keeps_a_predecessor_whose_end_would_not_help() {
    let mut world = with_db("volume=data port=\"host:80\" update.order=start-first");
    run(&mut world, "update db memory=100");
    assert_live(
        &mut world,
        &["db.1a RUNNING/RUNNING n1", "db.1b PENDING/READY"],
    );
    run(&mut world, "node n1 memory=100; advance 30s");
    assert_live(&mut world, &["db.1b RUNNING/RUNNING n1"]);
}

#[test]
fn start_first_waits_for_the_port_of_a_replica_that_is_stopping() {
    let mut world = with_db("replicas=2 port=\"host:80\" update.order=start-first");
    run(&mut world, "node n3; agents never-stop; update db force=1");
    run(&mut world, "agents normal");
    assert_eq!(update_message(&world), "update completed");
}

#[test]
fn host_that_boots_late_gets_its_share_back() {
    let mut world = World::with_nodes(&["n1", "n2", "n3"], /* history_limit */ 5);
    run(
        &mut world,
        "default-affinity require; service db volume=data",
    );
    run(&mut world, "service web replicas=6");
    let placement = |world: &World| {
        let running = world
            .tasks()
            .into_iter()
            .filter(|task| task::observed_state(task) == RUNNING);
        let mut all =
            Vec::from_iter(running.map(|task| format!("{} {}", task.service_id, task.node_id)));
        all.sort();
        all
    };
    let (before, tasks) = (placement(&world), world.tasks());
    run(
        &mut world,
        "stop; node n1 unknown; node n2 unknown; node n3 unknown; start",
    );
    for node_id in ["n2", "n3", "n1"] {
        run(&mut world, &format!("node {node_id} ready"));
        for task in tasks.iter().filter(|task| task.node_id == node_id) {
            world.report(&task.id, task::FAILED, "");
        }
        run(&mut world, "advance 10s");
    }
    assert_eq!(placement(&world), before);
}
