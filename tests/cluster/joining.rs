//! Interrupted joins, and the stage that they report.

use crate::failpoints::arm;
use crate::harness::group::Group;
use crate::harness::members::{
    IDLE, create, group, kill_together, status, wait_applied, wait_converged,
};
use crate::harness::network::Link;
use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, free_port, wait_for};

/// Spawns a joiner that pauses at a failpoint. It takes the next index in the network.
fn joiner(group: &Group, point: &str) -> Swarmd {
    let first = &group.nodes[0];
    let mut node = group.prepare();
    let (address, token) = (group.address(first), first.token("manager"));
    let flags = ["--join-addr", &address, "--join-token", &token];
    node.extra.extend(flags.map(str::to_owned));
    node.hold_at(point);
    node.spawn();
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_join_names_its_stage_and_can_be_repeated() {
    const STAGES: [(&str, &str); 3] = [
        ("join::Ca", "CA"),
        ("join::Certificate", "certificate"),
        ("join::RaftJoin", "raft join"),
    ];
    let group = Group::start_with_proxies(1).await;
    let mut nodes = STAGES.map(|(point, _)| joiner(&group, point));
    for (at, (_, stage)) in STAGES.iter().enumerate() {
        nodes[at].wait_line(&format!("joining, stage {stage}: waiting for"));
        group.network().set_both_ways(0, at + 1, Link::Cut);
        nodes[at].release();
    }
    for (node, (_, stage)) in nodes.iter_mut().zip(STAGES) {
        assert!(!node.wait_ready_or_exit(), "{stage}");
        assert!(!node.wait_exit().success(), "{stage}");
        let output = node.drain().join("\n");
        let error = format!("joining failed at stage {stage}: ");
        assert!(output.contains(&error), "{output}");
    }
    group.network().heal();
    for node in &mut nodes {
        node.restart();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_join_names_its_stage_and_resumes() {
    for (point, stage) in [("join::Snapshot", "snapshot"), ("node::agent", "promotion")] {
        let mut group = Group::start_with_proxies(1).await;
        let mut node = joiner(&group, point);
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
    let mut node = joiner(&group, "join::Snapshot");
    node.wait_line("joining, stage snapshot: waiting for");
    node.kill();
    node.release();
    create(&group.nodes[0], "written-without-the-learner").await;
    node.spawn();
    node.wait_line("join completed");
    group.nodes.push(node);
    group.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_joins_again_after_a_forced_recovery() {
    let mut group = Group::start_with_proxies(1).await;
    let mut node = joiner(&group, "join::Snapshot");
    node.wait_line("joining, stage snapshot: waiting for");
    node.kill();
    node.release();
    let first = &mut group.nodes[0];
    first.kill();
    first.extra.push("--force-new-cluster".to_owned());
    first.restart_manager();
    node.spawn();
    node.wait_line("join completed");
    group.nodes.push(node);
    group.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejoin_killed_after_admission_completes_on_restart() {
    let mut nodes = group(2);
    kill_together(&mut nodes);
    nodes[0].extra.push("--force-new-cluster".to_owned());
    nodes[0].restart_manager();
    let address = nodes[0].remote();
    let flags = ["--rejoin", "--join-addr", &address];
    nodes[1].extra.extend(flags.map(str::to_owned));
    arm(&mut nodes[1], "join::admitted", 1);
    nodes[1].spawn();
    assert!(!nodes[1].wait_ready_or_exit());
    nodes[1].wait_exit();
    create(&nodes[0], "written-without-the-learner").await;
    nodes[1].variables.clear();
    nodes[1].spawn();
    nodes[1].wait_line("join completed");
    wait_converged(&nodes);
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_snapshot_is_sent_again() {
    let mut nodes = group(2);
    nodes[0].compact_often().await;
    for number in 0..40 {
        create(&nodes[0], &format!("c{number}")).await;
    }
    wait_for("compacted logs", SOON, || {
        let first = |node: &Swarmd| status(node)["firstIndex"].as_u64();
        if nodes.iter().all(|node| first(node) > Some(1)) {
            Ok(())
        } else {
            Err("they begin at the first entry".to_owned())
        }
    });
    let (address, token) = (nodes[0].remote(), nodes[0].token("manager"));
    let mut node = Swarmd::prepare(IDLE);
    let flags = ["--join-addr", &address, "--join-token", &token];
    node.extra.extend(flags.map(str::to_owned));
    node.hold_at("snapshot::after_accept");
    node.spawn();
    let accepted = node.state_dir().join("raft/incoming/accepted");
    wait_for("the state has come", SOON, || {
        if accepted.exists() {
            Ok(())
        } else {
            Err("it has not".to_owned())
        }
    });
    std::fs::write(&accepted, [0; 64]).unwrap();
    node.release();
    node.wait_line("snapshot is unusable");
    nodes.push(node);
    wait_converged(&nodes);
}

#[test]
fn interrupted_rejoin_never_returns_to_the_abandoned_side() {
    let mut nodes = group(3);
    wait_applied(&nodes);
    kill_together(&mut nodes);
    // The chosen side moves, so that only the abandoned one is among the known managers.
    let mut chosen = nodes.remove(0);
    chosen.port = free_port();
    chosen.extra.push("--force-new-cluster".to_owned());
    chosen.restart_manager();

    let mut node = nodes.remove(0);
    node.extra
        .extend(["--rejoin", "--join-addr", &chosen.remote()].map(str::to_owned));
    arm(&mut node, "join::quarantined", 1);
    node.spawn();
    assert!(!node.wait_ready_or_exit());
    node.wait_exit();
    chosen.kill();

    nodes.iter_mut().for_each(Swarmd::restart_manager);
    node.variables.clear();
    node.extra.truncate(IDLE.len());
    node.extra
        .extend(["--join-addr".to_owned(), nodes[0].remote()]);
    node.spawn();
    node.wait_line("is on another side of a forced recovery");
    node.kill();
    drop(nodes);

    chosen.restart_manager();
    node.restart_manager();
    wait_converged(&[chosen, node]);
}
