//! Client histories stay linearizable while managers are killed, frozen and partitioned.

use crate::harness::checker::is_linearizable;
use crate::harness::group::Group;
use crate::harness::history::{History, Load, OpResult};
use crate::harness::network::Link;
use crate::harness::short_or_full;
use rand::Rng as _;
use rand::seq::IndexedRandom as _;
use std::time::{Duration, Instant};

const CALLERS_PER_MANAGER: usize = 8;
/// The delay between a caller's requests.
const CALL_INTERVAL: Duration = Duration::from_millis(1);
/// The delay between faults.
const FAULT_INTERVAL: Duration = Duration::from_millis(1_500);

/// Checks each object separately, since linearizability is compositional.
pub fn assert_linearizable(history: History) {
    let call_count: usize = history.values().map(Vec::len).sum();
    let count = |outcome: fn(&OpResult) -> bool| {
        let all = history.values().flatten();
        all.filter(|call| outcome(&call.outcome)).count()
    };
    println!(
        "{call_count} calls on {} keys: {} done, {} refused, {} of unknown outcome",
        history.len(),
        count(|outcome| *outcome == OpResult::Done),
        count(|outcome| *outcome == OpResult::Rejected),
        count(|outcome| *outcome == OpResult::Unknown),
    );
    let started = Instant::now();
    for (key, mut calls) in history {
        if !is_linearizable(&calls) {
            calls.sort_by_key(|call| call.start_ns);
            let lines: Vec<String> = calls.iter().map(|call| format!("{call:?}")).collect();
            panic!("key {key} is not linearizable:\n{}", lines.join("\n"));
        }
    }
    println!("checked in {:?}", started.elapsed());
}

/// Injects a random kill, freeze or network fault, and heals it before returning.
async fn inject_fault(group: &mut Group) {
    let manager_count = group.nodes.len();
    let (victim, fault_choice, duration) = {
        let mut rng = rand::rng();
        let duration = Duration::from_millis(rng.random_range(100..1_500));
        (
            rng.random_range(0..manager_count),
            rng.random_range(0..6),
            duration,
        )
    };
    let leader = group.leader().await.unwrap_or(victim);
    let other = (victim + 1) % manager_count;
    match fault_choice {
        0 => group.kill_and_restart(victim).await,
        1 => group.kill_and_restart(leader).await,
        2 => {
            let victim = *[victim, leader]
                .choose(&mut rand::rng())
                .expect("not empty");
            group.nodes[victim].freeze();
            tokio::time::sleep(duration).await;
            group.nodes[victim].thaw();
        }
        3 => {
            group.network().set_links_of(leader, Link::Lost);
            tokio::time::sleep(duration).await;
        }
        4 => {
            group.network().set(victim, other, Link::Lost);
            tokio::time::sleep(duration).await;
        }
        _ => {
            let slow = Link::Slow(Duration::from_millis(100));
            group.network().set_links_of(victim, slow);
            group
                .network()
                .set_both_ways(other, (victim + 2) % manager_count, Link::Lost);
            tokio::time::sleep(duration).await;
        }
    }
    group.network().heal();
    tokio::time::sleep(FAULT_INTERVAL).await;
}

async fn assert_linearizable_under_faults(manager_count: usize, call_limit: usize) {
    let mut group = Group::start_with_proxies(manager_count).await;
    let load = Load::start(&group.nodes, CALLERS_PER_MANAGER, call_limit, CALL_INTERVAL);
    let mut faults = 0;
    while load.is_running() {
        inject_fault(&mut group).await;
        faults += 1;
    }
    group.wait_converged().await;
    println!("{manager_count} managers, {faults} faults");
    assert_linearizable(load.finish().await);
}

mod counted {
    use super::*;

    /// No acknowledged write is lost, and no stale read is served as current.
    #[tokio::test(flavor = "multi_thread")]
    async fn three_managers_are_linearizable() {
        assert_linearizable_under_faults(3, short_or_full(1_500, 30_000)).await;
    }
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow: make soak"]
        async fn five_managers_are_linearizable() {
            assert_linearizable_under_faults(5, short_or_full(1_000, 20_000)).await;
        }
    }
}
