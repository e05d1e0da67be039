//! Interrupted joins. A manager joins in stages (CA, certificate, raft join, snapshot, promotion),
//! and must report the stage at which it fails or stalls.

use std::process::Command;

use crate::harness::group::Group;
use crate::harness::members::{
    create_config, kill_together, rejoin, salvage, start_managers, wait_applied, wait_compacted,
    wait_converged,
};
use crate::harness::network::Link;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, free_port, output_text, wait_for};
use crate::recovery::failpoints::kill_at_failpoint;
use crate::recovery::mistakes::{
    FORCE, create_large_config, quarantined_copies, set_flags, wait_config,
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
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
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
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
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
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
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
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn rejoin_killed_after_admission_completes_on_restart() {
    let mut nodes = start_managers(2);
    kill_together(&mut nodes);
    nodes[0].flags.push("--force-new-cluster".to_owned());
    nodes[0].start_and_wait_for_socket();
    rejoin(&nodes[1], Some(&nodes[0]));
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
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn corrupt_snapshot_is_sent_again() {
    let mut nodes = start_managers(2);
    nodes[0].compact_often().await;
    for number in 0..40 {
        create_config(&nodes[0], &format!("c{number}")).await;
    }
    nodes.iter().for_each(wait_compacted);
    let (address, token) = (nodes[0].remote(), nodes[0].token("manager"));
    let mut node = Swarmd::prepare(&[]);
    let flags = ["--join-addr", &address, "--join-token", &token];
    node.flags.extend(flags.map(str::to_owned));
    node.hold_at("snapshot::after_move");
    node.spawn();
    let received_file = node.state_dir().join("raft/db/2/CURRENT");
    wait_for("the snapshot is received", TIMEOUT, || {
        if received_file.exists() {
            Ok(())
        } else {
            Err("not yet".to_owned())
        }
    });
    std::fs::write(&received_file, [0; 64]).unwrap();
    node.release();
    node.wait_line("snapshot is unusable");
    nodes.push(node);
    wait_converged(&nodes);
}

/// The survivor of a forced recovery is lost while another manager rejoins it.
#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn manager_that_has_not_caught_up_recovers_from_its_previous_data() {
    for (failpoint, refusal) in [
        ("join::admitted", "has no raft data"),
        ("log::after_entries", "had not caught up"),
    ] {
        let mut nodes = start_managers(2);
        // This does not fit in the first append message.
        create_large_config(&nodes[0], "acknowledged");
        wait_applied(&nodes);
        kill_together(&mut nodes);
        set_flags(&mut nodes[1], &[FORCE]);
        nodes[1].start_and_wait_for_socket();
        let mut node = nodes.remove(0);
        rejoin(&node, None);
        kill_at_failpoint(&mut node, failpoint, 1);
        node.spawn();
        node.wait_exit();
        node.env.clear();
        drop(nodes);

        set_flags(&mut node, &[FORCE]);
        assert_contains(&node.start_expecting_failure(), refusal);
        let copy = quarantined_copies(&node).remove(0);
        let mut in_place = Command::new(env!("CARGO_BIN_EXE_swarmd"));
        let in_place = in_place.args([FORCE, "--state-dir"]).arg(&copy).output();
        assert_contains(&output_text(&in_place.unwrap()), "is a quarantined copy");

        salvage(&node);
        node.start_and_wait_for_socket();
        wait_config(&node, "acknowledged");
    }
}

/// After a forced recovery, a manager crashes while it moves from the old group to the new one.
#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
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
    rejoin(&node, Some(&recovered));
    kill_at_failpoint(&mut node, "join::admitted", 1);
    node.spawn();
    assert!(!node.wait_ready_or_exit());
    node.wait_exit();
    recovered.kill();

    nodes.iter_mut().for_each(Swarmd::start_and_wait_for_socket);
    // Drop the failpoint, and point the node at the old group.
    node.env.clear();
    node.flags
        .extend(["--join-addr".to_owned(), nodes[0].remote()]);
    node.spawn();
    node.wait_line("cannot connect");
    node.kill();
    drop(nodes);

    recovered.start_and_wait_for_socket();
    node.start_and_wait_for_socket();
    wait_converged(&[recovered, node]);
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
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
}
