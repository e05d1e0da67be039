//! Managers that respond but do no work: a frozen disk, and a link that drops large packets.

use std::time::{Duration, Instant};

use swarm_manager::api::types::CreateConfigRequest;

use crate::harness::group::Group;
use crate::harness::members::{config_spec, create_config};
use crate::harness::network::Link;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, wait_for};

/// Waits until the output of a `swarmctl` command contains `text`.
fn wait_output(node: &Swarmd, args: &[&str], text: &str) {
    wait_for(text, TIMEOUT, || {
        let output = node.ctl_output(args);
        let is_found = String::from_utf8_lossy(&output.stdout).contains(text);
        is_found.then_some(()).ok_or(format!("{output:?}"))
    });
}

/// Waits until every manager's status says `tolerance` about further failures.
fn wait_tolerance(group: &Group, tolerance: &str) {
    let text = format!("3 of 3 reachable, 2 needed; {tolerance}");
    for node in &group.nodes {
        wait_output(node, &["cluster", "status"], &text);
    }
}

/// Returns the name by which findings refer to a manager.
async fn name_of(group: &Group, index: usize) -> String {
    let status = group.wait_status(index).await;
    let own = status
        .members
        .iter()
        .find(|member| member.raft_id == status.raft_id);
    own.expect("manager is a member").name.clone()
}

/// Creates a config of 4 kB, and returns whether that succeeded promptly.
async fn try_large_write(node: &Swarmd, name: &str) -> bool {
    let spec = Some(config_spec(name, vec![1; 4096]));
    let mut request = tonic::Request::new(CreateConfigRequest { spec });
    request.set_timeout(Duration::from_secs(3));
    node.control().await.create_config(request).await.is_ok()
}

/// Asserts that a large write through `node` succeeds within 30 s.
async fn assert_large_writes_resume(node: &Swarmd) {
    let broken_at = Instant::now();
    let mut attempt = 0;
    while !try_large_write(node, &format!("large{attempt}")).await {
        assert!(broken_at.elapsed() < TIMEOUT, "writes have not resumed");
        attempt += 1;
    }
    println!("writes resumed after {:?}", broken_at.elapsed());
    assert_within(broken_at.elapsed(), Duration::from_secs(30));
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn follower_with_a_frozen_disk_is_named_on_every_manager() {
        let mut group = Group::start_with_slow_elections(3).await;
        let leader = group.wait_leader().await;
        let frozen = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        group.nodes[frozen].hold_at("log::before_append");
        group.nodes[frozen].release();
        group.kill_and_restart(frozen).await;
        wait_tolerance(&group, "1 may fail");
        let name = name_of(&group, frozen).await;

        group.nodes[frozen].hold();
        let frozen_at = Instant::now();
        create_config(&group.nodes[leader], "one").await;
        let finding = format!("manager {name} responds, but stores no new log entries");
        for node in &group.nodes {
            wait_output(node, &["doctor", "--quiet"], &finding);
        }
        wait_tolerance(&group, "no further manager may fail");
        assert_within(frozen_at.elapsed(), Duration::from_secs(60));
        let check = group.nodes[other].ctl_output(&["cluster", "check-stop"]);
        assert!(!check.status.success(), "{check:?}");

        group.nodes[frozen].release();
        wait_tolerance(&group, "1 may fail");
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn leader_whose_link_drops_large_packets_is_replaced() {
        let group = Group::start_with_slow_elections(3).await;
        let leader = group.wait_leader().await;
        let others = [(leader + 1) % 3, (leader + 2) % 3];

        for other in others {
            group.network().set(leader, other, Link::SmallPacketsOnly);
        }
        assert_large_writes_resume(&group.nodes[others[0]]).await;
    }
}
