//! Cut, one-way, slow and flapping links between managers.

use crate::harness::group::Group;
use crate::harness::network::Link;
use crate::harness::{TIMEOUT, assert_within, scaled};
use crate::membership::failover::{config_names, try_create_config};
use std::time::{Duration, Instant};
use swarm_manager::api::types::ListConfigsRequest;

/// Failure detection and election take about two seconds. The rest is slack for a loaded machine.
const FAILOVER_WITHIN: Duration = Duration::from_secs(10);

/// Performs a linearizable list. A timeout is returned as an error.
async fn list_configs(
    group: &Group,
    index: usize,
    timeout: Duration,
) -> Result<Vec<String>, String> {
    let call = async {
        let mut control = group.nodes[index].control().await;
        let mut request = tonic::Request::new(ListConfigsRequest::default());
        request.set_timeout(timeout);
        let response = control.list_configs(request).await;
        let response = response.map_err(|status| status.to_string())?;
        let configs = response.into_inner().configs.into_iter();
        let annotations = |config: swarm_manager::api::types::Config| config.spec?.annotations;
        Ok(configs
            .filter_map(annotations)
            .map(|annotations| annotations.name)
            .collect())
    };
    let result = tokio::time::timeout(timeout * 2, call).await;
    result.unwrap_or_else(|_| Err("no answer".into()))
}

/// Creates a config through a manager, retrying until it exists.
async fn write(group: &Group, index: usize, name: &str) {
    let mut control = group.nodes[index].control().await;
    let started = Instant::now();
    while let Err(status) = try_create_config(&mut control, name).await {
        if status.message().contains("conflicts") || status.code() == tonic::Code::AlreadyExists {
            return;
        }
        if started.elapsed() > TIMEOUT {
            let mut statuses = Vec::new();
            for index in 0..group.nodes.len() {
                statuses.push(group.status(index).await);
            }
            panic!("{name} through {index}: {status}: {statuses:#?}");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn raft_term(group: &Group, index: usize) -> u64 {
    group.wait_status(index).await.term
}

/// Waits until a manager steps down, and returns how long that took.
async fn wait_deposed(group: &Group, index: usize) -> Duration {
    let started = Instant::now();
    loop {
        match group.status(index).await {
            Some(status) if status.is_leader => {}
            Some(_) => return started.elapsed(),
            None => {}
        }
        assert!(started.elapsed() < TIMEOUT, "the leader did not step down");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the other two members of a group of three.
fn others(index: usize) -> [usize; 2] {
    [(index + 1) % 3, (index + 2) % 3]
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_leader_steps_down_and_serves_no_stale_reads() {
    let group = Group::start_with_proxies(3).await;
    let old_leader = group.wait_leader().await;
    write(&group, old_leader, "before").await;
    group.network().set_links_of(old_leader, Link::Lost);
    let cut_at = Instant::now();

    // It still believes that it leads, but cannot know that its data is current.
    let early = list_configs(&group, old_leader, Duration::from_millis(500)).await;
    assert!(early.is_err(), "the isolated leader answered {early:?}");

    let new_leader = group.wait_leader_among(&others(old_leader)).await;
    write(&group, new_leader, "after").await;
    assert_within(cut_at.elapsed(), FAILOVER_WITHIN);
    for _ in 0..3 {
        if let Ok(names) = list_configs(&group, old_leader, Duration::from_secs(3)).await {
            panic!("the old leader answered {names:?}");
        }
    }
    wait_deposed(&group, old_leader).await;
    // Writes through the old leader fail too.
    let mut control = group.nodes[old_leader].control().await;
    let result = tokio::time::timeout(TIMEOUT, try_create_config(&mut control, "alone")).await;
    assert!(matches!(result, Ok(Err(_))), "{result:?}");

    group.network().heal();
    group.wait_converged().await;
    for node in &group.nodes {
        let names = config_names(node).await;
        assert!(!names.contains("alone"), "{names:?}");
        for name in ["before", "after"] {
            assert!(names.contains(name), "{names:?}");
        }
    }
}

/// Waits until a manager reports that it knows the leader but can reach only itself.
async fn wait_peers_unreachable(group: &Group, index: usize) {
    let started = Instant::now();
    loop {
        let status = group.wait_status(index).await;
        let reachable = status.members.iter().filter(|member| member.reachable);
        if reachable.count() == 1 && status.leader_raft_id != 0 {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "{status:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn check_one_way_links(group: &Group, leader: usize) {
    let [follower, _] = others(leader);
    let term_before = raft_term(group, leader).await;
    for (index, (from, to)) in [(leader, follower), (follower, leader)]
        .into_iter()
        .enumerate()
    {
        group.network().set(from, to, Link::Lost);
        // Keep writing for the longest randomized election timeout.
        let until = Instant::now() + Duration::from_secs(2);
        let mut number = 0;
        while Instant::now() < until {
            number += 1;
            write(group, leader, &format!("w{index}-{number}")).await;
        }
        group.network().heal();
        group.wait_converged().await;
    }
    assert_eq!(group.leader().await, Some(leader));
    assert_eq!(raft_term(group, leader).await, term_before);
}

async fn check_slow_links(group: &Group, leader: usize) {
    let term_before = raft_term(group, leader).await;
    let slow = Link::Slow(Duration::from_millis(100));
    group.network().set_links_of(leader, slow);
    let [follower, _] = others(leader);
    for number in 0..10 {
        let started = Instant::now();
        write(group, follower, &format!("slow-{number}")).await;
        // Two round trips of 200 ms: one to the leader, and one from the leader to a quorum.
        assert!(started.elapsed() >= Duration::from_millis(400));
        assert_within(started.elapsed(), FAILOVER_WITHIN);
    }
    // Concurrent reads share a round trip to the quorum. Forty separate ones would take 8 s.
    let started = Instant::now();
    let lists = (0..40).map(|_| list_configs(group, follower, TIMEOUT));
    for list in futures::future::join_all(lists).await {
        // The ten configs above, plus those of `check_one_way_links`.
        assert!(list.expect("list configs").len() > 10);
    }
    assert_within(started.elapsed(), Duration::from_secs(3));
    assert_eq!(raft_term(group, leader).await, term_before);
    group.network().heal();
    group.wait_converged().await;
}

mod slow {
    use super::*;

    /// The leader can only send or only receive. The others elect a new leader, and the old one
    /// steps down.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn leader_with_one_way_links_steps_down() {
        let group = Group::start_with_proxies(3).await;
        for drops_inbound in [true, false] {
            let old_leader = group.wait_leader().await;
            for other in others(old_leader) {
                if drops_inbound {
                    group.network().set(other, old_leader, Link::Lost)
                } else {
                    group.network().set(old_leader, other, Link::Lost)
                }
            }
            let cut_at = Instant::now();
            let new_leader = group.wait_leader_among(&others(old_leader)).await;
            write(&group, new_leader, &format!("after-{drops_inbound}")).await;
            assert_within(cut_at.elapsed(), FAILOVER_WITHIN);
            wait_deposed(&group, old_leader).await;
            if !drops_inbound {
                wait_peers_unreachable(&group, old_leader).await;
            }
            group.network().heal();
            group.wait_converged().await;
            write(&group, old_leader, &format!("healed-{drops_inbound}")).await;
        }
    }

    /// Covers a link between leader and follower that is cut in either direction, and slow links.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn degraded_links_cause_no_election() {
        let group = Group::start_with_proxies(3).await;
        let leader = group.wait_leader().await;
        check_one_way_links(&group, leader).await;
        check_slow_links(&group, leader).await;
    }

    mod counted {
        use super::*;

        /// Docker Engine's ten-second election timeout tolerates repeated two-second network
        /// stalls.
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn network_stalls_cause_no_election() {
            let group = Group::start_with_slow_elections(3).await;
            let leader = group.wait_leader().await;
            let term_before = raft_term(&group, leader).await;
            for round in 0..scaled(10) {
                for member in 0..3 {
                    group.network().set_links_of(member, Link::Lost);
                }
                tokio::time::sleep(Duration::from_secs(2)).await;
                group.network().heal();
                write(&group, leader, &format!("thawed-{round}")).await;
                group.wait_converged().await;
            }
            assert_eq!(group.leader().await, Some(leader));
            assert_eq!(raft_term(&group, leader).await, term_before);
        }

        /// A follower that is repeatedly isolated neither deposes the leader nor misses a write.
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn a_flapping_follower_causes_no_election() {
            let group = Group::start_with_proxies(3).await;
            let leader = group.wait_leader().await;
            let [flapping_follower, _] = others(leader);
            let term_before = raft_term(&group, leader).await;
            let rounds = scaled(30);
            for round in 0..rounds {
                group.network().set_links_of(flapping_follower, Link::Lost);
                // Outlast the shortest randomized election timeout (1 s), so the follower can
                // campaign.
                let until = Instant::now() + Duration::from_millis(1_500);
                write(&group, leader, &format!("cut-{round}")).await;
                tokio::time::sleep_until(until.into()).await;
                group.network().heal();
                write(&group, leader, &format!("open-{round}")).await;
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            group.wait_converged().await;
            assert_eq!(
                raft_term(&group, leader).await,
                term_before,
                "the term changed"
            );
            for node in &group.nodes {
                assert_eq!(config_names(node).await.len(), rounds * 2);
            }
        }
    }
}
