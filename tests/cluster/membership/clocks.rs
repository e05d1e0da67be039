//! Wall clock jumps affect neither leadership nor heartbeats, and certificates tolerate an hour of
//! skew.

use crate::harness::group::Group;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};
use crate::membership::failover::{config_names, try_create_config};
use crate::membership::nodes::join_worker;
use std::time::{Duration, Instant};

const HOUR_SECS: i64 = 3600;
/// Observation time per jump. A timer that used the wall clock would fire on the next tick. The
/// total over all jumps exceeds both the election timeout and the heartbeat timeout.
const OBSERVATION_TIME: Duration = Duration::from_secs(1);

/// Returns all node states as listed by `node`.
fn node_states(node: &Swarmd) -> Vec<String> {
    let nodes = node.ctl_json(&["node", "ls"]);
    let nodes = nodes.as_array().expect("`node ls` prints an array").iter();
    nodes
        .map(|node| node["status"].as_str().unwrap_or_default().to_string())
        .collect()
}

/// Asserts that every manager accepts writes, no election occurs, and all nodes stay ready.
async fn assert_stable(group: &Group, label: &str) {
    let leader = group.wait_leader().await;
    let term = group.wait_status(leader).await.term;
    let (started, mut number) = (Instant::now(), 0);
    while started.elapsed() < OBSERVATION_TIME {
        for (index, node) in group.nodes.iter().enumerate() {
            number += 1;
            let mut control = node.control().await;
            let name = format!("{label}-{index}-{number}");
            try_create_config(&mut control, &name)
                .await
                .expect("create a config");
            let states = tokio::task::block_in_place(|| node_states(node));
            assert!(states.iter().all(|state| state == "READY"), "{states:?}");
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert_eq!(group.leader().await, Some(leader), "{label}");
    let term_after = group.wait_status(leader).await.term;
    assert_eq!(term_after, term, "{label}: unexpected election");
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn clock_jumps_cause_no_disruption() {
        // Create the CA in the past, so that its certificate is still valid after a backward jump.
        let mut group = Group::start_with_clock_offset(3, -2 * HOUR_SECS).await;
        for node in &group.nodes {
            node.set_clock(0);
        }
        let leader = group.wait_leader().await;
        group.nodes[leader].ctl(&["cluster", "update", "--dispatcher-heartbeat", "1s"]);
        let follower = (leader + 1) % 3;
        let mut workers = Vec::new();
        for (skewed, offset_secs) in [
            (follower, HOUR_SECS),
            (follower, -HOUR_SECS),
            (leader, HOUR_SECS),
            (leader, -HOUR_SECS),
        ] {
            group.nodes[skewed].set_clock(offset_secs);
            // A certificate issued now is immediately valid on nodes with a correct clock.
            workers.push(tokio::task::block_in_place(|| {
                join_worker(&group.nodes[skewed], &[])
            }));
            wait_for("all nodes are ready", TIMEOUT, || {
                match node_states(&group.nodes[follower]) {
                    states if states.iter().all(|state| state == "READY") => Ok(()),
                    states => Err(format!("{states:?}")),
                }
            });
            assert_stable(&group, &format!("{skewed}-{offset_secs}")).await;
            // Reset the clock after each node's last jump, which is the backward one.
            if offset_secs < 0 {
                group.nodes[skewed].set_clock(0);
                assert_stable(&group, &format!("{skewed}-back")).await;
            }
        }
        // Restarts force new TLS handshakes, which must accept the certificates despite the skew.
        group.nodes[follower].set_clock(HOUR_SECS);
        group.kill_and_restart(follower).await;
        group.nodes[leader].set_clock(-HOUR_SECS);
        group.kill_and_restart(leader).await;
        group.wait_converged().await;
        let expected = config_names(&group.nodes[leader]).await;
        assert!(!expected.is_empty());
        for node in &group.nodes {
            assert_eq!(config_names(node).await, expected);
        }
    }
}
