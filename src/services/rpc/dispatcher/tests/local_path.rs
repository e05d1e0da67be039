//! Sessions of an Engine that is paired with a manager.

use super::*;
use crate::api::pair;
use crate::api::types::{NodeRole, issuance_status};
use crate::manager::restore::begin_restore;
use crate::services::model::restore;

const LOCAL: &str = "127.0.0.1:2378";

/// The state of the host of `m2` and `e2`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Host {
    Answers,
    Silent,
    /// Only the kernel runs.
    Refuses,
}

/// Starts a leader, with the Engine `e2` paired with the follower `m2`.
pub(super) async fn paired(host: Host, autolock: bool) -> Harness {
    paired_with(without_rate_limit(), host, autolock).await
}

pub(super) async fn paired_with(mut settings: Settings, host: Host, autolock: bool) -> Harness {
    match host {
        Host::Answers => settings.is_host_dead = |_| Box::pin(async { false }),
        Host::Refuses => settings.is_host_dead = |_| Box::pin(async { true }),
        Host::Silent => {
            settings.is_host_dead = |_| Box::pin(tokio::time::sleep(seconds(3)).map(|()| true))
        }
    }
    let mut harness = Harness::new(settings, &[("worker", NodeState::Ready)]).await;
    let (mut swarmd, mut engine) = (node("m2", NodeState::Ready), node("e2", NodeState::Ready));
    swarmd.set_role(NodeRole::Manager);
    pair::link(&mut swarmd, &mut engine);
    pair::set_addresses(&mut engine, None, Some(LOCAL));
    harness.create(swarmd).await;
    harness.create(engine).await;
    harness
        .managers
        .send_modify(|managers| managers.push(manager("m2", "10.0.0.2:2378")));
    let set_autolock = |cluster: &mut Cluster| {
        let config = &mut cluster.spec.get_or_insert_default().encryption_config;
        config.get_or_insert_default().auto_lock_managers = autolock;
    };
    harness.change(CLUSTER, set_autolock).await;
    harness.lead().await;
    harness
}

/// Returns the first message of a session that `e2` opens from the address `from`.
pub(super) async fn connect(
    harness: &Harness,
    from: &str,
    through: Option<&str>,
) -> SessionMessage {
    let mut request = request_from("e2", SessionRequest::default());
    let caller = request.extensions_mut().get_mut::<Caller>().unwrap();
    caller.remote_addr = Some(format!("{from}:40000").parse().unwrap());
    caller.forwarded_by = through.map(str::to_owned);
    let mut feed = harness
        .dispatcher
        .session(request)
        .await
        .unwrap()
        .into_inner();
    feed.next().await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn engine_is_sent_to_its_manager_and_keeps_the_address_of_the_host() {
    let harness = paired(Host::Answers, false).await;
    for (from, through) in [("10.0.0.2", None), ("127.0.0.1", Some("m2"))] {
        let message = connect(&harness, from, through).await;
        let peers = message.managers.iter().map(WeightedPeer::peer);
        let peers: Vec<_> = peers.map(|peer| (&*peer.node_id, &*peer.addr)).collect();
        assert_eq!(peers, [(LEADER, "10.0.0.1:2377"), ("e2", LOCAL)]);
        assert_eq!(message.node.unwrap().status().addr, "10.0.0.2");
    }
}

#[tokio::test(start_paused = true)]
async fn autolock_admits_only_the_local_path() {
    let harness = paired(Host::Answers, true).await;
    for (from, through) in [
        ("10.0.0.2", None),
        ("10.0.0.9", Some("m2")),
        ("127.0.0.1", None),
        ("127.0.0.1", Some("m3")),
    ] {
        let mut message = connect(&harness, from, through).await;
        assert_eq!(message.managers.pop().unwrap().peer().addr, LOCAL);
        message.managers.clear();
        assert_eq!(message, SessionMessage::default(), "{from} {through:?}");
    }
    assert_ne!(
        connect(&harness, "127.0.0.1", Some("m2")).await.session_id,
        ""
    );
}

#[tokio::test(start_paused = true)]
async fn restore_awaits_the_manager_of_an_engine_that_autolock_turns_away() {
    for autolock in [false, true] {
        let harness = paired(Host::Answers, autolock).await;
        begin_restore(&harness.store, None).await.unwrap();
        let is_awaited = || {
            let nodes = harness.store.view(restore::nodes).unwrap();
            nodes.iter().any(|node| node.awaits_its_manager())
        };
        assert!(!is_awaited());
        connect(&harness, "10.0.0.2", None).await;
        assert_eq!(is_awaited(), autolock);
    }
}

#[tokio::test(start_paused = true)]
async fn engine_that_waits_for_an_unlock_is_down_only_after_two_minutes() {
    let harness = paired(Host::Answers, true).await;
    connect(&harness, "127.0.0.1", Some("m2")).await;
    // Further attempts do not extend the time.
    for expected in [
        NodeState::Disconnected,
        NodeState::Disconnected,
        NodeState::Down,
    ] {
        connect(&harness, "10.0.0.2", None).await;
        tokio::time::sleep(seconds(60)).await;
        assert_eq!(harness.node_status("e2").0, expected);
    }
}

/// Lets `e2` call the leader with this session ID for some time. Returns how it is then stored: as
/// down, and as locked out.
async fn call_for(harness: &Harness, session_id: &str, duration: Duration) -> (bool, bool) {
    let end = tokio::time::Instant::now() + duration;
    while tokio::time::Instant::now() < end {
        let request = SessionRequest {
            session_id: session_id.to_owned(),
            ..SessionRequest::default()
        };
        let response = harness.dispatcher.session(request_from("e2", request));
        let message = response.await.unwrap().into_inner().next().await;
        assert_eq!(message.unwrap().unwrap().node, None);
        tokio::time::sleep(seconds(8)).await;
    }

    let engine = harness.get::<Node>("e2");
    (
        crate::api::task::is_down(&engine),
        pair::is_locked_out(&engine),
    )
}

#[tokio::test(start_paused = true)]
async fn engine_is_locked_out_while_it_calls_with_its_old_session() {
    let mut harness = paired(Host::Answers, true).await;
    let session = connect(&harness, "127.0.0.1", Some("m2")).await.session_id;
    assert_eq!(
        call_for(&harness, &session, seconds(100)).await,
        (false, false)
    );
    assert_eq!(
        call_for(&harness, &session, seconds(50)).await,
        (true, true)
    );

    // Neither time nor a new leader changes the node, not even for a moment.
    let version = harness.get::<Node>("e2").version();
    call_for(&harness, &session, seconds(600)).await;
    harness.step_down().await;
    harness.lead().await;
    tokio::time::sleep(seconds(45)).await;
    call_for(&harness, &session, seconds(600)).await;
    assert_eq!(harness.get::<Node>("e2").version(), version);

    // The Engine is cut off for a while.
    tokio::time::sleep(seconds(70)).await;
    assert!(!pair::is_locked_out(&harness.get::<Node>("e2")));
    assert_eq!(call_for(&harness, &session, seconds(1)).await, (true, true));

    connect(&harness, "127.0.0.1", Some("m2")).await;
    assert_eq!(harness.node_status("e2"), (NodeState::Ready, String::new()));
}

#[tokio::test(start_paused = true)]
async fn engine_that_has_restarted_is_not_locked_out() {
    for locked_for in [20, 200] {
        let harness = paired(Host::Answers, true).await;
        let session = connect(&harness, "127.0.0.1", Some("m2")).await.session_id;
        call_for(&harness, &session, seconds(locked_for)).await;
        assert_eq!(call_for(&harness, "", seconds(120)).await, (true, false));
    }
}

#[tokio::test(start_paused = true)]
async fn autolocked_engine_is_told_to_renew_with_its_own_manager() {
    let harness = paired(Host::Answers, true).await;
    let rotate = |node: &mut Node| {
        let status = &mut node.certificate.get_or_insert_default().status;
        status
            .get_or_insert_default()
            .set_state(issuance_status::State::Rotate);
    };
    harness.change("e2", rotate).await;
    let managers = connect(&harness, "127.0.0.1", Some("m2")).await.managers;
    let addresses = Vec::from_iter(managers.iter().map(|manager| &manager.peer().addr));
    assert_eq!(addresses, [LOCAL]);
}

/// An Engine moves a manager's weight halfway towards the listed one with each message, and towards
/// -10 when its session with that manager ends.
#[tokio::test(start_paused = true)]
async fn one_message_restores_the_weight_of_a_manager() {
    let harness = paired(Host::Answers, false).await;
    let observe = |weight: i64, observation: i64| (weight + observation + 1).div_euclid(2);
    for listed in connect(&harness, "10.0.0.2", None).await.managers {
        let mut weight = listed.weight;
        for _ in 0..10 {
            weight = observe(weight, -10);
            assert!(weight <= 0, "a failed manager is avoided: {listed:?}");
            weight = observe(weight, listed.weight);
            assert!(weight > 0, "{listed:?}");
        }
    }
}
