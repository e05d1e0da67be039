//! The probes of other managers, on which the refusal of a forced recovery depends.

use std::collections::BTreeSet;

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;

use super::{Host, TIMEOUT, in_own_process, listen, stop, update_cluster};
use crate::api::admin::LogEnd;
use crate::api::roles::Role;
use crate::identity::testutil::{TestCluster, TestNode};
use crate::identity::tls::connect::NotServing;
use crate::manager::join::start_stub;
use crate::manager::probe::probe_all;
use crate::raft::membership::epoch::Epoch;
use crate::raft::membership::start_mode::{OpaquePeer, Removal, Responses};
use crate::raft::transport::handshake::{Capabilities, Hello, instance_id};
use crate::services::server::Listener;

async fn probe(caller: &TestNode, remote: &Listener) -> Responses {
    let addrs = BTreeSet::from([remote.local_addr().unwrap().to_string()]);
    probe_all(&caller.security, &Hello::default(), &addrs, TIMEOUT).await
}

/// Probes a server that has the certificate of `peer` and gives this answer.
async fn probe_stub(caller: &TestNode, peer: &TestNode, answer: Capabilities) -> Responses {
    let remote = listen().await;
    let stub = start_stub(&remote, &peer.security, answer, None).unwrap();
    let responses = probe(caller, &remote).await;
    stub.stop().await;
    responses
}

/// Returns the answer of a follower in another process.
fn follower() -> Capabilities {
    Capabilities {
        node_id: "peer".to_owned(),
        instance: instance_id().wrapping_add(1),
        epoch: Some(Epoch::new(9)),
        raft_id: 2,
        leader: 3,
        last_term: 4,
        last_index: 50,
        ..Capabilities::default()
    }
}

#[tokio::test]
async fn probe_tells_members_from_rivals_joiners_and_itself() {
    let cluster = TestCluster::new();
    let caller = cluster.node("caller", Role::Manager);
    let peer = cluster.node("peer", Role::Manager);

    let responses = probe_stub(&caller, &peer, follower()).await;
    let report = &responses.peers[0];
    assert_eq!((report.epoch.id, report.raft_id), (9, 2));
    assert_eq!((report.last.term, report.last.index), (4, 50));
    assert_eq!((report.leader, report.removal), (Some(3), Removal::None));
    assert!(!report.is_same_node);

    let leaderless = Capabilities {
        leader: 0,
        caller_removed: true,
        ..follower()
    };
    let responses = probe_stub(&caller, &peer, leaderless).await;
    let report = &responses.peers[0];
    assert_eq!((report.leader, report.removal), (None, Removal::Member));

    let rival = Capabilities {
        recovering: Some(LogEnd { term: 5, index: 60 }),
        last_index: 0,
        ..follower()
    };
    let responses = probe_stub(&caller, &peer, rival).await;
    let report = &responses.rivals[0];
    assert_eq!((report.last.term, report.last.index), (5, 60));

    let joiner = Capabilities {
        last_index: 0,
        ..follower()
    };
    let itself = Capabilities {
        instance: instance_id(),
        ..follower()
    };
    for answer in [joiner, itself] {
        assert!(probe_stub(&caller, &peer, answer).await.peers.is_empty());
    }
}

#[tokio::test]
async fn untrusted_manager_counts_only_if_it_names_this_cluster() {
    let cluster = TestCluster::new();
    let caller = cluster.node("caller", Role::Manager);

    let mut other_root = TestCluster::new();
    let stranger = other_root.node("peer", Role::Manager);
    let responses = probe_stub(&caller, &stranger, follower()).await;
    assert!(responses.peers.is_empty() && responses.opaque.is_empty());

    other_root.id.clone_from(&cluster.id);
    let peer = other_root.node("peer", Role::Manager);
    let responses = probe_stub(&caller, &peer, follower()).await;
    assert!(responses.peers.is_empty());
    assert_eq!(
        responses.opaque.values().next(),
        Some(&OpaquePeer::Untrusted)
    );
}

#[tokio::test]
async fn manager_that_waits_to_start_is_not_taken_for_lost() {
    let caller = TestCluster::new().node("caller", Role::Manager);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addrs = BTreeSet::from([listener.local_addr().unwrap().to_string()]);
    let hello = Hello::default();

    for (reason, expected) in [
        (NotServing::Locked, OpaquePeer::Locked),
        (NotServing::DiskFull, OpaquePeer::DiskFull),
    ] {
        let refuse = async {
            let mut open_streams = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                stream.write_all(&reason.alert()).await.unwrap();
                open_streams.push(stream);
            }
        };
        let responses = tokio::select! {
            () = refuse => panic!("cannot accept a connection"),
            responses = probe_all(&caller.security, &hello, &addrs, TIMEOUT) => responses,
        };
        assert_eq!(responses.opaque.values().next(), Some(&expected));
    }
}

#[test]
fn manager_denies_a_removed_node_and_names_its_epoch() {
    in_own_process(async {
        let host = Host::new().await;
        let removed = host.authority().node("removed", Role::Manager);

        let manager = host.lead().await;
        update_cluster(manager.store(), |stored| {
            let revoked = &mut stored.blacklisted_certificates;
            revoked.insert("removed".to_owned(), Default::default());
        })
        .await;
        let responses = probe(&removed, &host.remote).await;
        stop(manager).await;

        assert_eq!(responses.peers[0].removal, Removal::Node);
        assert_eq!(Some(responses.peers[0].epoch.id), host.security.epoch());
    });
}
