//! Joining says which stage it waits in, and what becomes of it when the link to the managers is cut there.

use crate::failpoints::arm;
use crate::harness::group::Group;
use crate::harness::members::{IDLE, create, group, status, wait_whole};
use crate::harness::network::Link;
use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, wait_for};

/// A manager that is about to join and stops at a failpoint; its number in the network is the next one.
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

// Without a link nobody gets in, and the stage is in the error. Once it is back the next start does the rest.
#[tokio::test(flavor = "multi_thread")]
async fn joining_fails_with_the_name_of_its_stage() {
    const STAGES: [(&str, &str); 3] = [
        ("join::Ca", "CA"),
        ("join::Certificate", "certificate"),
        ("join::RaftJoin", "raft join"),
    ];
    let group = Group::start_apart(1).await;
    let mut nodes = STAGES.map(|(point, _)| joiner(&group, point));
    for (at, (_, stage)) in STAGES.iter().enumerate() {
        nodes[at].wait_line(&format!("joining, stage {stage}: waiting for"));
        group.network().between(0, at + 1, Link::Cut);
        nodes[at].release();
    }
    for (node, (_, stage)) in nodes.iter_mut().zip(STAGES) {
        assert!(!node.ready_or_ended(), "{stage}");
        assert!(!node.wait_end().success(), "{stage}");
        let said = node.drain().join("\n");
        let error = format!("joining failed at stage {stage}: ");
        assert!(said.contains(&error), "{said}");
    }
    group.network().heal();
    for node in &mut nodes {
        node.restart();
    }
}

// A member whose link is cut goes on by itself, and says meanwhile which stage it hangs in.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_cannot_catch_up_names_its_stage() {
    for (point, stage) in [("join::Snapshot", "snapshot"), ("node::agent", "promotion")] {
        let mut group = Group::start_apart(1).await;
        let mut node = joiner(&group, point);
        node.wait_line(&format!("joining, stage {stage}: waiting for"));
        group.network().between(0, 1, Link::Cut);
        node.release();
        node.wait_line(&format!("joining hangs at stage {stage}: "));
        group.network().heal();
        node.wait_line("join completed");
        group.nodes.push(node);
        group.wait_whole().await;
    }
}

// A group of one lets a second member in, which dies before it has the state. Nobody can be elected without it; its
// next start brings both back.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_member_that_dies_at_once_comes_back() {
    let mut group = Group::start_apart(1).await;
    let mut node = joiner(&group, "join::Snapshot");
    node.wait_line("joining, stage snapshot: waiting for");
    node.kill();
    node.release();
    create(&group.nodes[0], "written-without-the-learner").await;
    node.spawn();
    node.wait_line("join completed");
    group.nodes.push(node);
    group.wait_whole().await;
}

// The same when the first one did not wait for it and went on alone: the second one was struck off before it had heard
// anything, and joins under another raft ID.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_member_that_was_struck_off_at_once_joins_again() {
    let mut group = Group::start_apart(1).await;
    let mut node = joiner(&group, "join::Snapshot");
    node.wait_line("joining, stage snapshot: waiting for");
    node.kill();
    node.release();
    let first = &mut group.nodes[0];
    first.kill();
    first.extra.push("--force-new-cluster".to_owned());
    first.revive();
    node.spawn();
    node.wait_line("join completed");
    group.nodes.push(node);
    group.wait_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_member_that_dies_while_it_rejoins_comes_back() {
    let mut nodes = group(2);
    for node in &mut nodes {
        node.kill();
    }
    nodes[0].extra.push("--force-new-cluster".to_owned());
    nodes[0].revive();
    let address = nodes[0].remote();
    let flags = ["--rejoin", "--join-addr", &address];
    nodes[1].extra.extend(flags.map(str::to_owned));
    arm(&mut nodes[1], "join::admitted", 1);
    nodes[1].spawn();
    assert!(!nodes[1].ready_or_ended());
    nodes[1].wait_end();
    create(&nodes[0], "written-without-the-learner").await;
    nodes[1].variables.clear();
    nodes[1].spawn();
    nodes[1].wait_line("join completed");
    wait_whole(&nodes);
}

/// A newcomer whose copy of the state is damaged starts its manager again, and is sent another one.
#[tokio::test(flavor = "multi_thread")]
async fn a_newcomer_with_a_damaged_state_gets_another_copy() {
    let mut nodes = group(2);
    nodes[0].compact_often().await;
    for number in 0..40 {
        create(&nodes[0], &format!("c{number}")).await;
    }
    wait_for("compacted logs", SOON, || {
        let first = |node: &Swarmd| status(node)["firstIndex"].as_u64();
        match nodes.iter().all(|node| first(node) > Some(1)) {
            true => Ok(()),
            false => Err("they begin at the first entry".to_owned()),
        }
    });
    let (address, token) = (nodes[0].remote(), nodes[0].token("manager"));
    let mut node = Swarmd::prepare(IDLE);
    let flags = ["--join-addr", &address, "--join-token", &token];
    node.extra.extend(flags.map(str::to_owned));
    node.hold_at("snapshot::after_accept");
    node.spawn();
    let accepted = node.state_dir().join("raft/incoming/accepted");
    wait_for("the state has come", SOON, || match accepted.exists() {
        true => Ok(()),
        false => Err("it has not".to_owned()),
    });
    std::fs::write(&accepted, [0; 64]).unwrap();
    node.release();
    node.wait_line("snapshot is unusable");
    nodes.push(node);
    wait_whole(&nodes);
}
