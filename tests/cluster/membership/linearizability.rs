//! Client histories stay linearizable while managers are killed, frozen and partitioned.

use crate::harness::checker::is_linearizable;
use crate::harness::group::Group;
use crate::harness::history::{History, Load, OpResult};
use crate::harness::network::Link;
use crate::harness::registers::docker_request;
use crate::harness::{TIMEOUT, eventually, short_or_full};
use http_body_util::BodyExt as _;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use std::time::{Duration, Instant};

const CALLERS_PER_MANAGER: usize = 8;
/// The writes that a history has at least under each of three leaders.
const WRITES_PER_TERM: usize = 60;
/// The delay between a caller's requests.
const CALL_INTERVAL: Duration = Duration::from_millis(1);
/// The delay between faults.
const FAULT_INTERVAL: Duration = Duration::from_millis(1_500);

/// Checks each object separately, since linearizability is compositional, and then the watches.
pub fn assert_linearizable(history: History) {
    let call_count: usize = history.calls.values().map(Vec::len).sum();
    let count = |outcome: fn(&OpResult) -> bool| {
        let all = history.calls.values().flatten();
        all.filter(|call| outcome(&call.outcome)).count()
    };
    println!(
        "{call_count} calls on {} keys: {} done, {} refused, {} of unknown outcome",
        history.calls.len(),
        count(|outcome| *outcome == OpResult::Done),
        count(|outcome| *outcome == OpResult::Rejected),
        count(|outcome| *outcome == OpResult::Unknown),
    );

    let started = Instant::now();
    for (key, calls) in &history.calls {
        if !is_linearizable(calls) {
            let mut calls = calls.clone();
            calls.sort_by_key(|call| call.start_ns);
            let lines: Vec<String> = calls.iter().map(|call| format!("{call:?}")).collect();
            panic!("key {key} is not linearizable:\n{}", lines.join("\n"));
        }
    }

    let mut events = 0;
    let mut resumptions = 0;
    for watch in &history.watches {
        events += watch.check(history.calls.values().flatten()).unwrap();
        resumptions += watch.resumptions;
    }
    println!(
        "{events} events in {} watches, resumed {resumptions} times",
        history.watches.len()
    );
    assert!(events > 0, "the watches delivered nothing");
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

async fn assert_linearizable_under_faults(manager_count: usize, call_count: usize) {
    let mut group = Group::start_with_docker_api(manager_count).await;
    let load = Load::start(&group.nodes, CALLERS_PER_MANAGER, CALL_INTERVAL);

    // Random faults may spare the leader, so first replace it twice, with writes in each term.
    wait_for_writes(&load, manager_count).await;
    let leader = group.wait_leader().await;
    group.kill_and_restart(leader).await;
    wait_for_writes(&load, manager_count).await;

    let leader = group.wait_leader().await;
    let others: Vec<usize> = (0..manager_count)
        .filter(|other| *other != leader)
        .collect();
    group.network().set_links_of(leader, Link::Lost);
    group.wait_leader_among(&others).await;
    wait_for_writes(&load, manager_count).await;
    group.network().heal();

    let last_call = load.calls_started() + call_count;
    let mut faults = 0;
    while load.calls_started() < last_call {
        inject_fault(&mut group).await;
        faults += 1;
    }

    load.stop();
    group.wait_converged().await;
    println!("{manager_count} managers, {faults} faults");
    assert_linearizable(load.finish().await);
}

/// Waits until [`WRITES_PER_TERM`] further writes have been acknowledged.
async fn wait_for_writes(load: &Load, manager_count: usize) {
    let total = || -> usize {
        (0..manager_count)
            .map(|manager| load.acknowledged(manager))
            .sum()
    };
    let target = total() + WRITES_PER_TERM;
    eventually("writes are acknowledged", || async {
        match target.saturating_sub(total()) {
            0 => Ok(()),
            missing => Err(format!("{missing} are missing")),
        }
    })
    .await;
}

/// Starts a light workload that runs until it is stopped.
async fn start_light_load(group: &Group) -> Load {
    let load = Load::start(&group.nodes, 2, Duration::from_millis(5));
    wait_for_creates(&load, 1).await;
    load
}

/// Waits until `count` further objects have been created.
async fn wait_for_creates(load: &Load, count: usize) {
    let target = load.created() + count;
    eventually("objects are created", || async {
        match target.saturating_sub(load.created()) {
            0 => Ok(()),
            missing => Err(format!("{missing} are missing")),
        }
    })
    .await;
}

/// A leader that wakes up still believes that it leads, and lacks what its successor has created.
#[tokio::test(flavor = "multi_thread")]
async fn thawed_leader_finds_the_objects_of_its_successor() {
    const OBJECTS: usize = 4;
    let group = Group::start_with_docker_api(3).await;
    let load = start_light_load(&group).await;
    // The reads race with the leader's noticing that it was frozen.
    for _ in 0..3 {
        let leader = group.wait_converged().await;
        let mut readers = Vec::new();
        for age in 0..OBJECTS {
            let callers = load.idle_callers(leader).await;
            readers.extend(callers.into_iter().map(|caller| (caller, age)));
        }
        group.network().set_links_of(leader, Link::Lost);
        group.nodes[leader].freeze();
        wait_for_creates(&load, OBJECTS).await;
        let mut reads = tokio::task::JoinSet::new();
        for (mut caller, age) in readers {
            reads.spawn(async move { caller.get_recent(age).await });
        }
        wait_for_creates(&load, 1).await;
        group.nodes[leader].thaw();
        wait_for_creates(&load, 1).await;
        group.network().heal();
        reads.join_all().await;
    }
    load.stop();
    group.wait_converged().await;
    assert_linearizable(load.finish().await);
}

/// A follower that catches up from a snapshot never learns the changes that led to it.
#[tokio::test(flavor = "multi_thread")]
async fn watches_end_with_an_error_when_their_manager_needs_a_snapshot() {
    let mut group = Group::start_with_docker_api(3).await;
    group.nodes[0].compact_often().await;
    let follower = (group.wait_converged().await + 1) % 3;
    let socket = group.nodes[follower].docker_api_socket();
    let load = start_light_load(&group).await;
    let response = docker_request(&socket, "GET", "/events", None).await;
    let mut events = response.unwrap().into_body();
    let first = tokio::time::timeout(TIMEOUT, events.frame()).await;
    assert!(matches!(first, Ok(Some(Ok(_)))), "no event: {first:?}");
    let events = tokio::spawn(events.collect());

    // A link that only holds data back would deliver the missed entries when it heals.
    group.network().set_links_of(follower, Link::Cut);
    let others = [(follower + 1) % 3, (follower + 2) % 3];
    wait_for_creates(&load, 10).await;
    let missed_index = group.wait_status(others[0]).await.commit_index;
    for other in others {
        eventually("the log is compacted", || async {
            let first_index = group.wait_status(other).await.first_index;
            if first_index <= missed_index {
                return Err(format!("it begins at {first_index}"));
            }
            Ok(())
        })
        .await;
    }
    group.network().heal();
    group.wait_converged().await;
    tokio::task::block_in_place(|| group.nodes[follower].wait_line("installed snapshot"));
    wait_for_creates(&load, 5).await;
    load.stop();
    assert_linearizable(load.finish().await);

    let end = tokio::time::timeout(TIMEOUT, events).await;
    let end = end.expect("`docker events` goes on after a gap").unwrap();
    assert!(end.is_err(), "`docker events` ends as if it were complete");
}

/// A restarted manager cannot tell the changes that it has missed from older ones.
#[tokio::test(flavor = "multi_thread")]
async fn events_of_a_restarted_manager_miss_no_removal_silently() {
    let mut group = Group::start_with_docker_api(3).await;
    let leader = group.wait_converged().await;
    let follower = (leader + 1) % 3;
    let socket = group.nodes[follower].docker_api_socket();
    let on_leader = |group: &Group, args: &[&str]| {
        tokio::task::block_in_place(|| group.nodes[leader].ctl(args));
    };
    on_leader(&group, &["network", "create", "gone"]);

    group.nodes[follower].kill();
    let stopped_at = swarm_manager::api::time::now();
    on_leader(&group, &["network", "rm", "gone"]);

    // A stream that is opened before the manager has reached a leader ends with an error.
    group.network().set_links_of(follower, Link::Cut);
    group.nodes[follower].spawn();
    let early = eventually("the Docker API answers", || async {
        let response = docker_request(&socket, "GET", "/events", None).await;
        response.map_err(|error| error.to_string())
    })
    .await;
    group.network().heal();
    let end = tokio::time::timeout(TIMEOUT, early.into_body().collect()).await;
    assert!(end.expect("the stream stays open").is_err());

    // The client resumes from the time of the stop.
    let uri = format!(
        "/events?since={}.{:09}&filters=%7B%22event%22:%5B%22remove%22%5D%7D",
        stopped_at.seconds, stopped_at.nanos
    );
    let response = docker_request(&socket, "GET", &uri, None).await;
    let first = tokio::time::timeout(TIMEOUT, response.unwrap().body_mut().frame()).await;
    let first = first.expect("the removal is missing").unwrap().unwrap();
    let event: serde_json::Value = serde_json::from_slice(first.data_ref().unwrap()).unwrap();
    assert_eq!(event["Actor"]["Attributes"]["name"], "gone");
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
