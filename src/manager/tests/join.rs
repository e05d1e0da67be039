//! The checks of a manager that joins a group, and the data that it keeps of its admission.

use std::time::Duration;

use raft::eraftpb::{Entry, HardState};
use tokio_util::sync::CancellationToken;

use super::fake_peer::{FakePeer, PEER_ID};
use super::{EPOCH, Host, OWN_ID, TIMEOUT, in_own_process, listen, stop, stop_member, wait_until};
use crate::api::raftpb::{Message, MessageType};
use crate::api::types::raft_client::RaftClient;
use crate::api::types::{JoinResponse, NodeRole, StreamRaftMessageRequest};
use crate::identity::tls::connect::connect_manager;
use crate::manager::join::progress::JoinProgress;
use crate::manager::join::{self, ADMITTED_MARKER, Admission, Joiner, UNLISTED_MARKER};
use crate::manager::startup::start_member;
use crate::manager::{JoinGroupError, ManagerError};
use crate::raft::membership::epoch::Epoch;
use crate::raft::transport::handshake::{Capabilities, instance_id};
use crate::storage::dir::safety::Marker;
use crate::storage::log::RaftLog;
use crate::storage::snapshot::Incoming;
use crate::storage::testutil::TestStore;
use crate::storage::{CommittedEntry, Membership, Payload};

/// A raft ID that a leader chooses in place of [`OWN_ID`].
const ISSUED_ID: u64 = 8;

/// Asks `peer` once to admit `host`. With a `log`, the group may have Docker Engines.
async fn ask(
    host: &Host,
    peer: &FakePeer,
    log: Option<&mut RaftLog>,
) -> Result<Admission, JoinGroupError> {
    let joiner = Joiner {
        security: &host.security,
        remote: &host.remote,
        advertise: host.remote.local_addr().unwrap(),
        capabilities: Capabilities {
            raft_id: OWN_ID,
            ..Capabilities::default()
        },
        allow_engine_managers: log.is_some(),
        log,
        stop: &CancellationToken::new(),
    };
    Box::pin(join::join(joiner, std::slice::from_ref(&peer.addr), 1)).await
}

/// Asks like [`ask`], and names the outcome.
async fn outcome(host: &Host, peer: &FakePeer, log: Option<&mut RaftLog>) -> &'static str {
    let result = ask(host, peer, log).await;
    let has_asked = peer.script().joins.pop().is_some();
    match (result, has_asked) {
        (Ok(admission), true) if !admission.is_needed_for_quorum => "admitted",
        (Ok(admission), false) if admission.is_needed_for_quorum => "already a voter",
        (Err(JoinGroupError::OldRaftId), true) => "offered old ID",
        (Err(JoinGroupError::OldRaftId), false) => "has old ID",
        (Err(JoinGroupError::Demoted), false) => "demoted",
        (Err(JoinGroupError::EngineManager(_)), false) => "Engine",
        (Err(JoinGroupError::OwnAddress(_)), false) => "own address",
        (Err(JoinGroupError::AlsoJoining(_)), false) => "also joining",
        (result, _) => panic!("error: {:?}, has asked: {has_asked}", result.err()),
    }
}

#[tokio::test]
async fn joiner_asks_neither_itself_nor_a_joiner_nor_an_engine() {
    let host = Host::new().await;
    let own_id = host.member(OWN_ID).node_id;
    let peer = FakePeer::engine(&host).await;
    peer.admit_as(OWN_ID);
    assert_eq!(outcome(&host, &peer, None).await, "Engine");

    for (node_id, instance, expected) in [
        (own_id.as_str(), instance_id(), "own address"),
        (own_id.as_str(), !instance_id(), "admitted"),
        ("peer", instance_id(), "admitted"),
    ] {
        peer.report(|peer| (peer.node_id, peer.instance) = (node_id.to_owned(), instance));
        assert_eq!(outcome(&host, &peer, None).await, expected, "{node_id}");
    }

    for (epoch, last_index, expected) in [
        (None, 0, "also joining"),
        (None, 1, "admitted"),
        (Some(Epoch::new(EPOCH)), 0, "admitted"),
    ] {
        peer.report(|peer| (peer.epoch, peer.last_index) = (epoch, last_index));
        assert_eq!(outcome(&host, &peer, None).await, expected, "{last_index}");
    }

    // The joiner checks its own role only if the peer's leader may be an Engine.
    peer.script().desired_role = Some(NodeRole::Worker);
    for (allows_engines, expected) in [(false, "admitted"), (true, "demoted")] {
        peer.report(|peer| peer.allows_engine_managers = allows_engines);
        assert_eq!(outcome(&host, &peer, None).await, expected);
    }
}

#[tokio::test]
async fn joiner_takes_no_raft_id_of_a_lost_log_from_an_engine() {
    use NodeRole::{Manager, Worker};
    const THIS_LOG: Option<&str> = Some("");
    const LOST_LOG: Option<&str> = None;

    let host = Host::new().await;
    let mut log = host.open_stores().log;
    let engine = FakePeer::engine(&host).await;
    engine.admit_as(ISSUED_ID);

    // The group lists this node under `listed_id`, which the marker may prove to be for this log.
    for (group_size, listed_id, marker, role, expected) in [
        (3, ISSUED_ID, LOST_LOG, Manager, "offered old ID"),
        (3, ISSUED_ID + 1, LOST_LOG, Manager, "admitted"),
        (3, ISSUED_ID, THIS_LOG, Manager, "admitted"),
        (3, ISSUED_ID, LOST_LOG, Worker, "demoted"),
        (3, ISSUED_ID, THIS_LOG, Worker, "admitted"),
        (2, ISSUED_ID, LOST_LOG, Manager, "has old ID"),
        (2, ISSUED_ID, THIS_LOG, Manager, "already a voter"),
        (2, OWN_ID, LOST_LOG, Manager, "already a voter"),
    ] {
        let others = (1..group_size).map(|raft_id| engine.member(raft_id));
        engine.script().members = others.chain([host.member(listed_id)]).collect();
        engine.script().desired_role = Some(role);
        log.set_marker(UNLISTED_MARKER, marker).unwrap();

        let row = format!("{group_size} {listed_id} {marker:?} {role:?}");
        assert_eq!(
            outcome(&host, &engine, Some(&mut log)).await,
            expected,
            "{row}"
        );
        assert_eq!(
            log.marker(UNLISTED_MARKER).unwrap().as_deref(),
            marker,
            "{row}"
        );
    }

    // A `swarmd` in a group of two is asked all the same, because it has learners.
    engine.report(|_| {});
    assert_eq!(outcome(&host, &engine, Some(&mut log)).await, "admitted");
}

#[tokio::test]
async fn unlisted_joiner_remembers_only_a_sole_engine() {
    let host = Host::new().await;
    let mut log = host.open_stores().log;
    let engine = FakePeer::engine(&host).await;
    let swarmd = FakePeer::start(&host).await;

    let sole_engine = format!("{PEER_ID}:{}", engine.addr);
    for (peer, group_size, expected) in [
        (&engine, 1, sole_engine.as_str()),
        (&engine, 2, ""),
        (&swarmd, 1, ""),
    ] {
        peer.admit_as(ISSUED_ID);
        peer.script().members = (1..=group_size).map(|id| peer.member(id)).collect();
        log.set_marker(UNLISTED_MARKER, None).unwrap();

        assert_eq!(outcome(&host, peer, Some(&mut log)).await, "admitted");
        assert_eq!(log.marker(UNLISTED_MARKER).unwrap().unwrap(), expected);
    }

    engine.script().desired_role = Some(NodeRole::Worker);
    assert_eq!(outcome(&host, &engine, Some(&mut log)).await, "demoted");
}

#[tokio::test]
async fn joiner_learns_the_epoch_from_another_member_than_an_engine() {
    let host = Host::new().await;
    let mut log = host.open_stores().log;
    let engine = FakePeer::engine(&host).await;
    let swarmd = FakePeer::start(&host).await;
    engine.script().join = Ok(JoinResponse {
        raft_id: ISSUED_ID,
        members: vec![swarmd.member(1), engine.member(2)],
        ..JoinResponse::default()
    });

    let admission = ask(&host, &engine, Some(&mut log)).await.unwrap();
    assert_eq!((admission.raft_id, admission.epoch.id), (ISSUED_ID, EPOCH));
}

#[tokio::test]
async fn only_a_vote_request_of_the_sole_engine_proves_an_admission() {
    let host = Host::new().await;
    let mut log = host.open_stores().log;
    let engine = FakePeer::engine(&host).await;
    engine.script().members = vec![engine.member(PEER_ID)];

    // The Engine adds the joiner, and loses its quorum before it can respond.
    let campaign = async {
        wait_until("the joiner asks", || !engine.script().joins.is_empty()).await;
        let channel = connect_manager(&host.security, &host.addr()).await.unwrap();
        for (kind, from, to) in [
            (MessageType::MsgHeartbeat, PEER_ID, ISSUED_ID + 1),
            (MessageType::MsgVote, PEER_ID + 1, ISSUED_ID + 2),
            (MessageType::MsgVote, PEER_ID, 0),
            (MessageType::MsgVote, PEER_ID, ISSUED_ID),
        ] {
            let message = Some(Message {
                r#type: Some(kind.into()),
                from: Some(from),
                to: Some(to),
                ..Message::default()
            });
            let chunks = futures::stream::iter([StreamRaftMessageRequest { message }]);
            // The joiner may close its port before it has responded.
            let _ = RaftClient::new(channel.clone())
                .stream_raft_message(chunks)
                .await;
        }
    };
    let (admission, ()) = tokio::join!(ask(&host, &engine, Some(&mut log)), campaign);

    let admission = admission.unwrap();
    assert_eq!(admission.raft_id, ISSUED_ID);
    assert!(admission.is_needed_for_quorum);

    // The joiner waits for no vote after a permanent refusal, or once it has been admitted.
    let busy = engine.script().join.clone();
    engine.refuse_permanently();
    let asking = tokio::time::timeout(TIMEOUT / 2, ask(&host, &engine, Some(&mut log)));
    assert!(asking.await.unwrap().is_err());

    engine.script().join = busy;
    log.set_marker(ADMITTED_MARKER, Some("{}")).unwrap();
    let asking = tokio::time::timeout(TIMEOUT / 2, ask(&host, &engine, Some(&mut log)));
    assert!(asking.await.unwrap().is_err());
}

#[test]
fn admitted_manager_adopts_the_raft_id_epoch_and_unlock_key_of_its_group() {
    in_own_process(async {
        const UNLOCK_KEY: &[u8] = &[5; 32];
        let host = Host::new().await;
        let leader = FakePeer::start(&host).await;
        leader.admit_as(ISSUED_ID);
        leader.script().unlock_key = UNLOCK_KEY.to_vec();

        // `swarm-db rejoin` has named the leader. The fence is that of the former member.
        Marker::JoinPending.set(&host.dir, &leader.addr).unwrap();
        Marker::Fence.set(&host.dir, "").unwrap();
        let started = Box::pin(start_member(&host.config(), None)).await.unwrap();
        assert!(started.joined && !started.member.is_fenced());
        stop_member(started).await;

        let (hello, addr) = leader.script().joins.pop().unwrap();
        assert_eq!((hello.unwrap().epoch, addr), (EPOCH, host.addr()));
        assert_eq!(host.security.key_file().kek().key(), Some(UNLOCK_KEY));

        let log = host.open_stores().log;
        assert_eq!(log.identity().unwrap().raft_id, ISSUED_ID);
        assert_eq!(log.epoch().unwrap().id, EPOCH);
        assert_eq!(log.marker(ADMITTED_MARKER).unwrap(), None);
    });
}

#[test]
fn joiner_keeps_its_entries_only_under_the_same_raft_id_and_epoch() {
    in_own_process(async {
        let host = Host::new().await;
        let entry = Entry {
            term: 1,
            index: 1,
            ..Entry::default()
        };
        let uncommitted = HardState {
            term: 1,
            ..HardState::default()
        };
        host.write_log(&uncommitted, &[entry]);
        let leader = FakePeer::start(&host).await;
        Marker::JoinPending.set(&host.dir, &leader.addr).unwrap();

        for (raft_id, epoch) in [(ISSUED_ID, EPOCH), (OWN_ID, EPOCH + 1)] {
            leader.admit_as(raft_id);
            leader.report(|leader| leader.epoch = Some(Epoch::new(epoch)));
            let error = host.start(None).await.err().unwrap();
            assert!(matches!(error, ManagerError::Removed), "{error}");
        }

        leader.report(|_| {});
        stop_member(Box::pin(start_member(&host.config(), None)).await.unwrap()).await;
    });
}

#[test]
fn voter_that_an_engine_needs_starts_without_a_response() {
    in_own_process(async {
        let host = Host::new().await;
        host.write_log(&HardState::default(), &[]);
        let engine = FakePeer::engine(&host).await;
        let mut config = host.config();
        config.allow_engine_managers = true;
        Marker::JoinPending.set(&host.dir, &engine.addr).unwrap();

        // The Engine has added this node. Without a quorum, it could not tell the unlock key.
        engine.script().members = vec![engine.member(PEER_ID), host.member(OWN_ID)];
        stop_member(Box::pin(start_member(&config, None)).await.unwrap()).await;

        // After a restart, the empty log does not say where the Engine is.
        engine.script().members.clear();
        let started = Box::pin(start_member(&config, None)).await.unwrap();
        let engine_addr = started.directory.announced_addr(PEER_ID);
        stop_member(started).await;
        assert_eq!(engine_addr.as_ref(), Some(&engine.addr));
        assert_eq!(engine.script().joins.len(), 1);

        engine.refuse_permanently();
        let error = Box::pin(start_member(&config, None)).await.err().unwrap();
        assert!(matches!(error, ManagerError::Join(_)), "{error}");
    });
}

#[tokio::test(start_paused = true)]
async fn join_is_pending_until_the_manager_has_applied_its_admission() {
    let host = Host::new().await;
    let store = TestStore::without_proposer();
    Marker::JoinPending.set(&host.dir, "").unwrap();

    for (raft_id, is_pending) in [(PEER_ID, true), (OWN_ID, false)] {
        let membership = Membership {
            members: vec![host.member(raft_id)],
            ..Membership::default()
        };
        let entry = CommittedEntry {
            index: store.applied() + 1,
            term: 1,
            payload: Payload::Membership(membership),
        };
        store.apply(vec![entry]).unwrap();

        let progress = JoinProgress {
            node_id: String::new(),
            raft_id: OWN_ID,
            address: host.addr(),
            store: store.store(),
            incoming: Incoming::new(host.dir.clone(), store.store()).into(),
            state_dir: host.dir.clone(),
        };
        let _ = tokio::time::timeout(Duration::from_secs(1), progress.run()).await;
        assert_eq!(Marker::JoinPending.is_set(&host.dir).unwrap(), is_pending);
    }
}

#[test]
fn moved_leader_updates_its_address() {
    in_own_process(async {
        let mut host = Host::new().await;
        host.write_group(&[]);
        host.remote = listen().await;

        let manager = host.lead().await;
        wait_until("the address is updated", || {
            let members = manager.member().configuration();
            members
                .member(OWN_ID)
                .is_some_and(|own| own.addr == host.addr())
        })
        .await;
        stop(manager).await;
    });
}

#[test]
fn moved_follower_ends_if_the_leader_refuses_its_address_for_good() {
    in_own_process(async {
        let mut host = Host::new().await;
        let leader = FakePeer::start(&host).await;
        leader.refuse_permanently();

        host.write_group(&[leader.member(PEER_ID)]);
        host.remote = listen().await;

        let manager = host.start(None).await.unwrap();
        let error = tokio::time::timeout(TIMEOUT, manager.ended())
            .await
            .unwrap();
        stop(manager).await;

        assert!(error.to_string().contains("refused for good"), "{error}");
        let (hello, addr) = leader.script().joins.pop().unwrap();
        assert_eq!((hello.unwrap().raft_id, addr), (OWN_ID, host.addr()));
    });
}
