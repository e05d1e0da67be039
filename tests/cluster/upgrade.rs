//! Mixed-version clusters during a rolling upgrade.

use crate::failover::{Writer, names};
use crate::harness::group::Group;
use crate::harness::{SOON, assert_within, scaled};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use swarm_manager::api::types::ListNodesRequest;
use swarm_manager::api::types::node_status::State;

/// The version and feature level that a manager advertises.
const OLD: &str = "0.1.0:1";
const NEW: &str = "0.2.0:2";
const VARIABLE: &str = "SWARM_TEST_RELEASE";
/// The expected convergence time. A loaded machine occasionally exceeds it.
const AGREE_WITHIN: Duration = Duration::from_secs(2);

/// Restarts a manager as `release`.
fn start_as(group: &mut Group, at: usize, release: &str) {
    let node = &mut group.nodes[at];
    node.stop();
    node.variables.retain(|(name, _)| name != VARIABLE);
    node.variables.push((VARIABLE.into(), release.into()));
    node.restart_manager();
}

/// A manager's view: the leader, each member's release, and the active feature level.
type View = (u64, Vec<(u64, String, u32)>, u32);

async fn view(group: &Group, at: usize) -> Option<View> {
    let status = group.status(at).await?;
    let releases = status.members.into_iter();
    let releases = releases.map(|member| (member.raft_id, member.version, member.feature_level));
    Some((
        status.leader_raft_id,
        releases.collect(),
        status.feature_level,
    ))
}

/// Waits until all managers agree on a leader and all members. Returns the active level and the
/// elapsed time, and adds every observed level to `seen`.
async fn agree(group: &Group, seen: &mut BTreeSet<u32>) -> (u32, Duration) {
    let begin = Instant::now();
    loop {
        let mut views = Vec::new();
        for at in 0..group.nodes.len() {
            views.extend(view(group, at).await);
        }
        seen.extend(views.iter().map(|(_, _, level)| *level));
        let is_converged = |(leader, releases, _): &View| {
            *leader != 0 && releases.iter().all(|(_, _, level)| *level != 0)
        };
        if views.len() == group.nodes.len()
            && is_converged(&views[0])
            && views.iter().all(|v| *v == views[0])
        {
            return (views[0].2, begin.elapsed());
        }
        assert!(begin.elapsed() < SOON, "{views:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

// Two new managers and one old one run under load, with changing leaders.
#[tokio::test(flavor = "multi_thread")]
async fn oldest_release_limits_feature_level() {
    let mut group = Group::start(3).await;
    for (at, release) in [OLD, NEW, NEW].into_iter().enumerate() {
        start_as(&mut group, at, release);
        group.wait_converged().await;
    }
    let begin = Instant::now();
    let writer = Writer::start(&group.nodes[0], "w", begin);
    let term = group.wait_status(0).await.term;
    let mut seen = BTreeSet::new();
    let (rounds, mut times) = (scaled(100), Vec::new());
    for _ in 0..rounds {
        let leader = group.wait_leader().await;
        let release = if leader == 0 { OLD } else { NEW };
        start_as(&mut group, leader, release);
        times.push(agree(&group, &mut seen).await.1);
        let mut control = group.nodes[leader].control().await;
        let nodes = control.list_nodes(ListNodesRequest::default()).await;
        for node in nodes.expect("a list").into_inner().nodes {
            let state = node.status.as_ref().map(|status| status.state());
            assert_ne!(state, Some(State::Down), "{node:?}");
        }
    }
    let terms = group.wait_status(0).await.term - term;
    println!("{rounds} changes of leader took {terms} terms; agreed after {times:?}");
    times.sort();
    assert_within(times[rounds / 2], AGREE_WITHIN);
    assert_eq!(seen, BTreeSet::from([1]), "feature levels");
    let text = group.nodes[1].ctl(&["cluster", "status"]);
    let line = text.lines().find(|line| line.starts_with("Upgrade:"));
    let line = line.unwrap_or_else(|| panic!("{text}"));
    for part in ["in progress: 0.1.0 on ", "0.2.0 on ", "feature level 1 "] {
        assert!(line.contains(part), "{part}: {text}");
    }

    start_as(&mut group, 0, NEW);
    assert_eq!(agree(&group, &mut seen).await.0, 2);
    let text = group.nodes[1].ctl(&["cluster", "status"]);
    assert!(!text.contains("Upgrade:"), "{text}");
    let (done, _) = writer.end().await;
    group.wait_converged().await;
    let stored = names(&group.nodes[1]).await;
    assert!(!done.is_empty() && done.iter().all(|name| stored.contains(name)));
}
