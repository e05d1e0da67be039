//! Clocks that jump: what a member believes the time to be decides nothing about leadership or heartbeats,
//! and an hour of difference is within what certificates allow.

use super::failover::{create, names};
use crate::harness::group::Group;
use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, wait_for};
use std::time::{Duration, Instant};

const HOUR_SECS: i64 = 3600;
/// How long a member is watched after a jump: whoever measures with this clock has it in the next tick. All jumps
/// together take longer than an election timeout, and than an agent may be silent.
const WATCH: Duration = Duration::from_secs(1);

/// States of all nodes, as one manager lists them.
fn states(node: &Swarmd) -> Vec<String> {
    let nodes = node.ctl_json(&["node", "ls"]);
    let nodes = nodes.as_array().expect("a list").iter();
    nodes
        .map(|node| node["status"].as_str().unwrap_or_default().to_string())
        .collect()
}

/// While the clock of one member is off: writes through all, no election, all nodes ready.
async fn watch(group: &Group, label: &str) {
    let leader = group.wait_leader().await;
    let term = group.status(leader).await.expect("a status").term;
    let (begin, mut number) = (Instant::now(), 0);
    while begin.elapsed() < WATCH {
        for (at, node) in group.nodes.iter().enumerate() {
            number += 1;
            let mut control = node.control().await;
            let name = format!("{label}-{at}-{number}");
            create(&mut control, &name).await.expect("a write");
            let states = tokio::task::block_in_place(|| states(node));
            assert!(states.iter().all(|state| state == "READY"), "{states:?}");
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(group.leader().await, Some(leader), "{label}");
    let after = group.status(leader).await.expect("a status").term;
    assert_eq!(after, term, "{label}: an election");
}

/// A worker that joins through this manager, ready.
fn join(manager: &Swarmd) -> Swarmd {
    let (address, token) = (manager.remote(), manager.token("worker"));
    let flags = [
        "--executor",
        "none",
        "--join-addr",
        &address,
        "--join-token",
        &token,
    ];
    Swarmd::start(&flags)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs the test clock")]
async fn a_clock_that_jumps_disturbs_nobody() {
    // An authority that is older than the jumps are wide.
    let mut group = Group::start_at(3, -2 * HOUR_SECS).await;
    for node in &group.nodes {
        node.set_clock(0);
    }
    let leader = group.wait_leader().await;
    group.nodes[leader].ctl(&["cluster", "update", "--heartbeatperiod", "1s"]);
    let follower = (leader + 1) % 3;
    let mut workers = Vec::new();
    for (who, offset_secs) in [
        (follower, HOUR_SECS),
        (follower, -HOUR_SECS),
        (leader, HOUR_SECS),
        (leader, -HOUR_SECS),
    ] {
        group.nodes[who].set_clock(offset_secs);
        // A certificate made meanwhile holds at once, also for those whose clock is right.
        workers.push(tokio::task::block_in_place(|| join(&group.nodes[who])));
        wait_for("all nodes are ready", SOON, || {
            match states(&group.nodes[follower]) {
                states if states.iter().all(|state| state == "READY") => Ok(()),
                states => Err(format!("{states:?}")),
            }
        });
        watch(&group, &format!("{who}-{offset_secs}")).await;
        // The next jump is another one, or back to the right time.
        if offset_secs < 0 {
            group.nodes[who].set_clock(0);
            watch(&group, &format!("{who}-back")).await;
        }
    }
    // New connections are made with the same certificates.
    group.nodes[follower].set_clock(HOUR_SECS);
    group.kill_and_restart(follower).await;
    group.nodes[leader].set_clock(-HOUR_SECS);
    group.kill_and_restart(leader).await;
    group.wait_whole().await;
    let expected = names(&group.nodes[leader]).await.expect("a list");
    assert!(!expected.is_empty());
    for node in &group.nodes {
        assert_eq!(names(node).await.expect("a list"), expected);
    }
}
