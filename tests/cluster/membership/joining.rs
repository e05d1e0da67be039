//! Interrupted joins. A manager joins in stages (CA, certificate, raft join, snapshot, promotion),
//! and must report the stage at which it fails or stalls.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::harness::group::Group;
use crate::harness::members::{
    NO_EXECUTOR, create_config, kill_together, start_managers, status, wait_applied, wait_converged,
};
use crate::harness::network::Link;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, free_port, output_text, wait_for};
use crate::recovery::failpoints::kill_at_failpoint;
use crate::recovery::mistakes::{
    FORCE, create_large_config, kill_and_order_by_log, quarantined_copies, set_flags, swarm_db,
    wait_config,
};

/// Spawns a joining manager that pauses at a failpoint until `release`. The group's `Network` knows
/// it by the next unused member index.
fn spawn_joiner(group: &Group, point: &str) -> Swarmd {
    let first = &group.nodes[0];
    let mut node = group.prepare();
    let (address, token) = (group.address(first), first.token("manager"));
    let flags = ["--join-addr", &address, "--join-token", &token];
    node.flags.extend(flags.map(str::to_owned));
    node.hold_at(point);
    node.spawn();
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_join_names_its_stage_and_can_be_repeated() {
    // Each stage's failpoint, and its name in log messages.
    const STAGES: [(&str, &str); 3] = [
        ("join::Ca", "CA"),
        ("join::Certificate", "certificate"),
        ("join::RaftJoin", "raft join"),
    ];
    let group = Group::start_with_proxies(1).await;
    let mut nodes = STAGES.map(|(point, _)| spawn_joiner(&group, point));
    for (index, (_, stage)) in STAGES.iter().enumerate() {
        nodes[index].wait_line(&format!("joining, stage {stage}: waiting for"));
        group.network().set_both_ways(0, index + 1, Link::Cut);
        nodes[index].release();
    }
    for (node, (_, stage)) in nodes.iter_mut().zip(STAGES) {
        assert!(!node.wait_ready_or_exit(), "{stage}");
        assert!(!node.wait_exit().success(), "{stage}");
        let output = node.read_log().join("\n");
        let error = format!("joining failed at stage {stage}: ");
        assert!(output.contains(&error), "{output}");
    }
    group.network().heal();
    for node in &mut nodes {
        node.start_and_wait_ready();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_join_names_its_stage_and_resumes() {
    for (point, stage) in [("join::Snapshot", "snapshot"), ("node::agent", "promotion")] {
        let mut group = Group::start_with_proxies(1).await;
        let mut node = spawn_joiner(&group, point);
        node.wait_line(&format!("joining, stage {stage}: waiting for"));
        group.network().set_both_ways(0, 1, Link::Cut);
        node.release();
        node.wait_line(&format!("joining hangs at stage {stage}: "));
        group.network().heal();
        node.wait_line("join completed");
        group.nodes.push(node);
        group.wait_converged().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_learner_does_not_block_writes() {
    let mut group = Group::start_with_proxies(1).await;
    let mut node = spawn_joiner(&group, "join::Snapshot");
    node.wait_line("joining, stage snapshot: waiting for");
    node.kill();
    node.release();
    create_config(&group.nodes[0], "written-without-the-learner").await;
    node.spawn();
    node.wait_line("join completed");
    group.nodes.push(node);
    group.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_joins_again_after_a_forced_recovery() {
    let mut group = Group::start_with_proxies(1).await;
    let mut node = spawn_joiner(&group, "join::Snapshot");
    node.wait_line("joining, stage snapshot: waiting for");
    node.kill();
    node.release();
    let first = &mut group.nodes[0];
    first.kill();
    first.flags.push("--force-new-cluster".to_owned());
    first.start_and_wait_for_socket();
    node.spawn();
    node.wait_line("join completed");
    group.nodes.push(node);
    group.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejoin_killed_after_admission_completes_on_restart() {
    let mut nodes = start_managers(2);
    kill_together(&mut nodes);
    nodes[0].flags.push("--force-new-cluster".to_owned());
    nodes[0].start_and_wait_for_socket();
    let address = nodes[0].remote();
    let flags = ["--rejoin", "--join-addr", &address];
    nodes[1].flags.extend(flags.map(str::to_owned));
    kill_at_failpoint(&mut nodes[1], "join::admitted", 1);
    nodes[1].spawn();
    assert!(!nodes[1].wait_ready_or_exit());
    nodes[1].wait_exit();
    create_config(&nodes[0], "written-without-the-learner").await;
    // Remove the failpoint.
    nodes[1].env.clear();
    nodes[1].spawn();
    nodes[1].wait_line("join completed");
    wait_converged(&nodes);
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_snapshot_is_sent_again() {
    let mut nodes = start_managers(2);
    nodes[0].compact_often().await;
    for number in 0..40 {
        create_config(&nodes[0], &format!("c{number}")).await;
    }
    wait_for("compacted logs", TIMEOUT, || {
        let first_index = |node: &Swarmd| status(node)["firstIndex"].as_u64();
        if nodes.iter().all(|node| first_index(node) > Some(1)) {
            Ok(())
        } else {
            Err("a log still starts at index 1".to_owned())
        }
    });
    let (address, token) = (nodes[0].remote(), nodes[0].token("manager"));
    let mut node = Swarmd::prepare(NO_EXECUTOR);
    let flags = ["--join-addr", &address, "--join-token", &token];
    node.flags.extend(flags.map(str::to_owned));
    node.hold_at("snapshot::after_accept");
    node.spawn();
    let accepted_file = node.state_dir().join("raft/incoming/accepted");
    wait_for("the snapshot is received", TIMEOUT, || {
        if accepted_file.exists() {
            Ok(())
        } else {
            Err("not yet".to_owned())
        }
    });
    std::fs::write(&accepted_file, [0; 64]).unwrap();
    node.release();
    node.wait_line("snapshot is unusable");
    nodes.push(node);
    wait_converged(&nodes);
}

/// The survivor of a forced recovery is lost while another manager rejoins it.
#[tokio::test(flavor = "multi_thread")]
async fn manager_that_has_not_caught_up_recovers_from_its_previous_data() {
    for (failpoint, refusal) in [
        ("join::admitted", "has no raft data"),
        ("log::after_entries", "had not caught up"),
    ] {
        let mut nodes = start_managers(2);
        // This does not fit in the first append message.
        create_large_config(&nodes[0], "acknowledged");
        kill_and_order_by_log(&mut nodes);
        set_flags(&mut nodes[1], &[FORCE]);
        nodes[1].start_and_wait_for_socket();
        let mut node = nodes.remove(0);
        kill_at_failpoint(&mut node, failpoint, 1);
        node.spawn();
        node.wait_exit();
        node.env.clear();
        drop(nodes);

        set_flags(&mut node, &[FORCE]);
        assert_contains(&node.start_expecting_failure(), refusal);
        let copy = quarantined_copies(&node).remove(0);
        // A demotion would erase a `superseded-*` copy.
        assert_contains(copy.to_str().unwrap(), "quarantine/raft-");
        let plan = swarm_db("recover", &[Path::new("--plan"), &node.state_dir()]);
        assert_contains(&output_text(&plan), &format!("cp -a {}", copy.display()));
        let mut in_place = Command::new(env!("CARGO_BIN_EXE_swarmd"));
        let in_place = in_place.args([FORCE, "--state-dir"]).arg(&copy).output();
        assert_contains(&output_text(&in_place.unwrap()), "is a quarantined copy");

        let moved = node.dir.path().join("moved");
        std::fs::rename(copy, &moved).unwrap();
        std::fs::remove_dir_all(node.state_dir()).unwrap();
        std::fs::rename(moved, node.state_dir()).unwrap();
        node.start_and_wait_for_socket();
        wait_config(&node, "acknowledged");
    }
}

#[test]
fn interrupted_rejoins_do_not_evict_the_complete_copy() {
    let mut nodes = start_managers(3);
    // This does not fit in the first append message.
    create_large_config(&nodes[0], "acknowledged");
    wait_applied(&nodes);
    let mut node = nodes.remove(2);
    node.kill();
    set_flags(&mut node, &["--rejoin"]);
    kill_at_failpoint(&mut node, "log::after_entries", 1);
    // Three copies of each kind are kept.
    for _ in 0..4 {
        swarm_db("rearm", &[&node.state_dir(), Path::new("rejoin")]);
        node.spawn();
        node.wait_exit();
    }

    let copies = quarantined_copies(&node);
    assert_eq!(copies.len(), 4, "{copies:?}");
    let is_kept = |copy: &&PathBuf| copy.to_str().unwrap().contains("quarantine/raft-");
    let complete = copies.iter().find(is_kept).unwrap();
    let configs = swarm_db("ls", &[complete, Path::new("config")]);
    assert_contains(&output_text(&configs), "acknowledged");
    let plan = swarm_db("recover", &[Path::new("--plan"), &node.state_dir()]);
    assert_contains(
        &output_text(&plan),
        &format!("cp -a {}", complete.display()),
    );
    let inspection = swarm_db("inspect", &[&node.state_dir()]);
    assert_contains(&output_text(&inspection), "had not caught up");
}

#[test]
fn partial_log_of_an_abandoned_side_is_not_superseded() {
    let mut nodes = start_managers(3);
    // This does not fit in the first append message.
    create_large_config(&nodes[0], "acknowledged");
    kill_and_order_by_log(&mut nodes);
    let mut node = nodes.remove(0);
    set_flags(&mut nodes[1], &[FORCE]);
    nodes[1].start_and_wait_for_socket();
    kill_at_failpoint(&mut node, "log::after_entries", 1);
    node.spawn();
    node.wait_exit();
    node.env.clear();
    nodes[1].kill();

    set_flags(&mut nodes[0], &[FORCE]);
    nodes[0].start_and_wait_for_socket();
    set_flags(&mut node, &["--rejoin", "--join-addr", &nodes[0].remote()]);
    node.start_and_wait_for_socket();
    wait_config(&node, "acknowledged");
    let copies = quarantined_copies(&node);
    assert_eq!(copies.len(), 2, "{copies:?}");
    for copy in copies {
        assert_contains(copy.to_str().unwrap(), "quarantine/raft-");
    }
}

#[test]
fn plan_prefers_a_successor_epoch_that_covers_the_other_logs() {
    let mut nodes = start_managers(2);
    kill_and_order_by_log(&mut nodes);
    set_flags(&mut nodes[1], &[FORCE]);
    nodes[1].start_and_wait_ready();
    nodes[1].kill();
    let (old, new) = (nodes[0].state_dir(), nodes[1].state_dir());
    let plan = || output_text(&swarm_db("recover", &[Path::new("--plan"), &old, &new]));
    assert_contains(&plan(), "1 of 1 managers are available");

    set_flags(&mut nodes[0], &[FORCE]);
    nodes[0].start_and_wait_ready();
    nodes[0].kill();
    assert_contains(&plan(), "different recovery epochs");
}

/// After a forced recovery, a manager crashes while it moves from the old group to the new one.
#[test]
fn interrupted_rejoin_never_returns_to_the_old_group() {
    let mut nodes = start_managers(3);
    wait_applied(&nodes);
    kill_together(&mut nodes);
    // The recovered manager changes its port, so the addresses that the rejoining node has stored
    // lead only to the old group.
    let mut recovered = nodes.remove(0);
    recovered.port = free_port();
    recovered.flags.push("--force-new-cluster".to_owned());
    recovered.start_and_wait_for_socket();

    let mut node = nodes.remove(0);
    node.flags
        .extend(["--rejoin", "--join-addr", &recovered.remote()].map(str::to_owned));
    kill_at_failpoint(&mut node, "join::quarantined", 1);
    node.spawn();
    assert!(!node.wait_ready_or_exit());
    node.wait_exit();
    recovered.kill();

    nodes.iter_mut().for_each(Swarmd::start_and_wait_for_socket);
    // Drop the failpoint and `--rejoin`, and point the node at the old group.
    node.env.clear();
    node.flags.truncate(NO_EXECUTOR.len());
    node.flags
        .extend(["--join-addr".to_owned(), nodes[0].remote()]);
    node.spawn();
    node.wait_line("is on another side of a forced recovery");
    node.kill();
    drop(nodes);

    recovered.start_and_wait_for_socket();
    node.start_and_wait_for_socket();
    wait_converged(&[recovered, node]);
}
