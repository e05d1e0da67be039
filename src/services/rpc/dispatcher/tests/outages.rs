//! Repeated failures of the manager `m2`, through which a worker and its own Engine are connected.
//!
//! The nodes are as unlucky as an Engine can reasonably be: each tries the failed manager once more
//! before it chooses another. `tests/engine/host_failure.rs` has the same faults with real Engines.

use futures::future::join_all;
use tokio::time::{sleep, sleep_until};

use super::local_path::{Host, paired};
use super::settings::AGENT_TIMEOUT;
use super::*;
use crate::storage::{Interest, Table};

const ROUNDS: u32 = 20;
const ELECTION_TIME: Duration = Duration::from_secs(2);
/// An Engine's longest backoff after its first and its second failure.
const BACKOFF: Duration = Duration::from_millis(100 + 300);
/// The duration of a fault, which exceeds every grace.
const FAULT_TIME: Duration = Duration::from_secs(45);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Frozen,
    Killed,
    /// The host is cut off, together with its Engine.
    Partitioned,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Role {
    Leader,
    Follower,
}

/// Keeps a session until `end`. Returns its stream and the time of its next heartbeat.
async fn stay_connected(
    harness: &Harness,
    node_id: &str,
    forwarder: Option<&str>,
    end: Instant,
) -> (Feed<SessionMessage>, Instant) {
    let mut request = request_from(node_id, SessionRequest::default());
    let caller = request.extensions_mut().get_mut::<Caller>().unwrap();
    caller.forwarded_by = forwarder.map(str::to_owned);
    let response = harness.dispatcher.session(request).await;
    let mut feed = response.unwrap().into_inner();
    let session_id = next(&mut feed).await.session_id;
    let mut heartbeat_at = Instant::now();
    while heartbeat_at < end {
        sleep_until(heartbeat_at).await;
        heartbeat_at += harness.heartbeat(node_id, &session_id).await.unwrap();
    }
    sleep_until(end).await;
    (feed, heartbeat_at)
}

/// Connects all nodes through `m2`, lets it fail at `fault_at`, and reconnects the `healthy` ones.
async fn run_round(
    harness: &mut Harness,
    (fault, role): (Fault, Role),
    fault_at: Instant,
    healthy: &[&str],
) {
    let forwarder = (role == Role::Follower).then_some("m2");
    let connect = |id| stay_connected(harness, id, forwarder, fault_at);
    let (sessions, (manager_feed, _)) = tokio::join!(
        join_all(healthy.iter().copied().map(connect)),
        stay_connected(harness, "m2", None, fault_at),
    );
    let (mut feeds, heartbeats): (Vec<_>, Vec<_>) = sessions.into_iter().unzip();
    feeds.push(manager_feed);

    if fault == Fault::Killed {
        feeds.clear();
    }
    if role == Role::Leader {
        harness.step_down().await;
        sleep(ELECTION_TIME).await;
        harness.lead().await;
    }

    let harness = &*harness;
    let reconnect = async |(id, heartbeat_at): (&&str, Instant)| {
        let second_failure = match fault {
            Fault::Killed => fault_at,
            Fault::Frozen | Fault::Partitioned => heartbeat_at + 2 * AGENT_TIMEOUT,
        };
        sleep_until(second_failure + BACKOFF).await;
        stay_connected(harness, id, None, fault_at + FAULT_TIME).await
    };
    join_all(healthy.iter().zip(heartbeats).map(reconnect)).await;
}

async fn assert_healthy_nodes_stay_up(fault: Fault) {
    let (host, healthy): (_, &[&str]) = match fault {
        Fault::Frozen | Fault::Killed => (Host::Answers, &["worker", "e2"]),
        Fault::Partitioned => (Host::Silent, &["worker"]),
    };
    for role in [Role::Leader, Role::Follower] {
        let mut harness = paired(host, false).await;
        let mut events = harness.store.watch(&[Interest::Table(Table::Node)]);
        for round in 0..ROUNDS {
            // Each round has the fault at another point between two heartbeats.
            let fault_at = Instant::now() + seconds(60) + seconds(5) * round / ROUNDS;
            run_round(&mut harness, (fault, role), fault_at, healthy).await;
            let mut down = Vec::new();
            while let Some(batch) = events.try_recv().unwrap() {
                let nodes = batch.changes.iter().filter_map(|it| it.get::<Node>());
                let nodes = nodes.filter(|node| node.status().state() == NodeState::Down);
                down.extend(nodes.map(|node| node.id.clone()));
            }
            let context = format!("round {round}, {role:?}: {down:?} were marked down");
            let was_down = |id: &&str| down.iter().any(|it| it == id);
            assert!(
                was_down(&"m2") && !healthy.iter().any(was_down),
                "{context}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn healthy_nodes_outlast_a_frozen_manager() {
    assert_healthy_nodes_stay_up(Fault::Frozen).await;
}

#[tokio::test(start_paused = true)]
async fn healthy_nodes_outlast_a_killed_manager() {
    assert_healthy_nodes_stay_up(Fault::Killed).await;
}

#[tokio::test(start_paused = true)]
async fn healthy_nodes_outlast_a_partitioned_manager() {
    assert_healthy_nodes_stay_up(Fault::Partitioned).await;
}
