//! A transport and the services of its peer, connected over TLS.
//!
//! Neither member has a raft thread, so their inboxes keep everything that they are told.

use std::collections::VecDeque;

use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Code, Response, Status};

use super::admission::{DialBack as _, SecureDialBack};
use super::handshake::local_capabilities;
use super::server::{PeerService, RaftRpc};
use super::testutil::{directory, serve};
use super::*;
use crate::api::admin::peer_client::PeerClient;
use crate::api::admin::{Epoch, PeerMessage};
use crate::api::roles::Role;
use crate::api::types::health_check_response::ServingStatus;
use crate::api::types::health_server::{Health, HealthServer};
use crate::api::types::{
    Annotations, Config, ConfigSpec, HealthCheckRequest, HealthCheckResponse, RaftMember,
};
use crate::identity::Caller;
use crate::identity::testutil::TestCluster;
use crate::identity::tls::connect::connect_manager;
use crate::raft::MemberView;
use crate::raft::apply::{InstallOutcome, StateMachine as _, StoreMachine};
use crate::raft::inbox::{InboxBatch, WakeOn};
use crate::raft::testutil::{TIMEOUT, Watched};
use crate::storage::dir::state_dir::StateDir;
use crate::storage::snapshot::Incoming;
use crate::storage::testutil::TestStore;
use crate::storage::{CommittedEntry, Payload};

const TERM: u64 = 1;

/// Returns a group in which the node ID of member N is `nodeN`.
fn group(voters: &[u64], removed: &[u64]) -> Members {
    let voters = voters.iter().map(|&raft_id| RaftMember {
        raft_id,
        node_id: format!("node{raft_id}"),
        ..RaftMember::default()
    });
    Members::new(voters.collect(), removed.to_vec())
}

/// Returns a member of the group of 1 and 2, in [`TERM`].
fn idle_member(raft_id: u64) -> Handle {
    let config = crate::raft::Config::new(raft_id, Default::default());
    let shared = crate::raft::handle::Shared::new(&config, Default::default(), group(&[1, 2], &[]));
    shared.status.lock().term = TERM;
    Handle {
        shared: Arc::new(shared),
    }
}

fn take_inputs(member: &Handle) -> InboxBatch {
    let wake_on = WakeOn {
        proposals: false,
        progress: false,
        messages: true,
    };
    member.shared.inbox.wait(wake_on, Instant::now())
}

async fn wait_for_request(member: &Handle, is_expected: impl Fn(&Request) -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !take_inputs(member).requests.iter().any(&is_expected) {
        assert!(Instant::now() < deadline, "the request was not made");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn message(kind: raftpb::MessageType, to: u64) -> raftpb::Message {
    raftpb::Message {
        r#type: Some(kind as i32),
        from: Some(1),
        to: Some(to),
        term: Some(TERM),
        ..Default::default()
    }
}

#[tonic::async_trait]
impl Health for Handle {
    async fn check(
        &self,
        _: tonic::Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let status = if self.is_running() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        Ok(Response::new(HealthCheckResponse {
            status: status as i32,
        }))
    }
}

/// The transport of member 1, and the server of member 2.
struct Link {
    transport: Transport,
    sender: Handle,
    sender_store: TestStore,
    receiver: Handle,
    receiver_store: TestStore,
    incoming: Arc<Incoming>,
    addr: String,
    /// The outcomes of the next calls. A call with `Code::Ok` reaches its service.
    outcomes: Arc<Watched<VecDeque<Code>>>,
    _dir: tempfile::TempDir,
}

impl Link {
    async fn new() -> Link {
        let cluster = TestCluster::new();
        let security = |node_id: &str| cluster.node(node_id, Role::Manager).security;
        let (sender, sender_store) = (idle_member(1), TestStore::on_tmpfs());
        let (transport, attach) =
            Transport::new(directory(1), security("node1"), sender_store.store(), None);
        attach.attach(&sender);

        let (receiver, receiver_store) = (idle_member(2), TestStore::on_tmpfs());
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::open(dir.path()).unwrap();
        let incoming = Arc::new(Incoming::new(state_dir.into(), receiver_store.store()));
        let rpc = RaftRpc::new(
            receiver.clone(),
            Arc::new(SecureDialBack(security("node2"))),
            incoming.clone(),
            directory(2),
            /* allow_engine_managers */ false,
        );
        let capabilities = || local_capabilities("node2", 2, 0, Duration::from_secs(1));
        let routes = Routes::new(rpc.raft_server())
            .add_service(PeerService::new(capabilities, Some(rpc), Default::default()).server())
            .add_service(HealthServer::new(receiver.clone()));

        let outcomes = Watched::new(VecDeque::new());
        let next_outcomes = outcomes.clone();
        let intercept = move |request| match next_outcomes.with(VecDeque::pop_front) {
            None | Some(Code::Ok) => Ok(from_node("node1", request)),
            Some(code) => Err(Status::new(code, "injected")),
        };
        let never = CancellationToken::new();
        let (addr, _) = serve(routes, intercept, security("node2"), &never).await;

        Link {
            transport,
            sender,
            sender_store,
            receiver,
            receiver_store,
            incoming,
            addr,
            outcomes,
            _dir: dir,
        }
    }

    /// Gives the sender a state with `members`, and with configs that fill more than half a chunk.
    async fn fill_store(&self, members: &Members, config_ids: &[&str]) {
        let store = &self.sender_store;
        for &id in config_ids {
            let spec = ConfigSpec {
                annotations: Some(Annotations {
                    name: id.into(),
                    ..Default::default()
                }),
                data: vec![7; 600_000],
                ..Default::default()
            };
            let config = Config {
                id: id.into(),
                spec: Some(spec),
                ..Default::default()
            };
            store.update(|tx| tx.create(config)).await.unwrap();
        }

        store.proposer().commit(vec![CommittedEntry {
            index: store.applied() + 1,
            term: TERM,
            payload: Payload::Membership(members.to_membership()),
        }]);
    }

    /// Sends a snapshot in a resumable transfer, and returns the code of the result.
    async fn send_snapshot(&self, to: u64) -> Code {
        let message = message(raftpb::MessageType::MsgSnap, to);
        let result = resumable::send(&self.transport.shared, &self.addr, message).await;
        result.map_or_else(|status| status.code(), |_| Code::Ok)
    }

    /// Returns the indexes of the snapshots that the receiver has passed on to raft.
    fn received_snapshots(&self) -> Vec<u64> {
        let messages = take_inputs(&self.receiver).messages.into_iter();
        let indexes = messages.map(|message| message.get_snapshot().get_metadata().index);
        indexes.collect()
    }
}

fn from_node<T>(node_id: &str, mut request: tonic::Request<T>) -> tonic::Request<T> {
    request.extensions_mut().insert(Caller {
        node_id: node_id.into(),
        organization: String::new(),
        role: None,
        remote_addr: None,
        forwarded_by: None,
        local: false,
    });
    request
}

#[tokio::test]
async fn transfer_resumes_only_after_a_connection_error_behind_its_first_chunk() {
    let link = Link::new().await;
    link.fill_store(&group(&[1, 2], &[]), &["a", "b"]).await;
    let index = link.sender_store.applied();

    for (outcomes, result, received) in [
        (vec![Code::Unavailable], Code::Unavailable, vec![]),
        (vec![Code::Ok, Code::Aborted], Code::Aborted, vec![]),
        (vec![Code::Ok, Code::Unavailable], Code::Ok, vec![index]),
    ] {
        link.outcomes.with(|next| next.extend(outcomes.clone()));
        assert_eq!(link.send_snapshot(2).await, result, "{outcomes:?}");
        assert_eq!(link.received_snapshots(), received, "{outcomes:?}");
    }
    let is_progress = |it: &Request| matches!(it, Request::SnapshotProgress { raft_id: 2, .. });
    wait_for_request(&link.sender, is_progress).await;

    // Only this snapshot can be installed.
    let mut machine = StoreMachine::new(link.receiver_store.store(), Some(link.incoming.clone()));
    let other = machine.install(index + 1, TERM);
    assert!(matches!(other, Ok(InstallOutcome::Unusable)));
    let sent = machine.install(index, TERM);
    assert!(matches!(sent, Ok(InstallOutcome::Done(_))));
    for id in ["a", "b"] {
        let config = link.receiver_store.view(|tx| tx.get::<Config>(id));
        assert!(config.unwrap().is_some(), "{id}");
    }
}

#[tokio::test]
async fn snapshot_goes_only_to_a_member_and_only_in_its_term() {
    let link = Link::new().await;
    link.fill_store(&group(&[1], &[]), &[]).await;
    assert_eq!(
        link.send_snapshot(2).await,
        Code::Unavailable,
        "not admitted"
    );

    let mut membership = group(&[1, 2], &[]).to_membership();
    membership.conf_state.learners = vec![2];
    let members = Members::from(&membership);
    link.fill_store(&members, &[]).await;
    assert_eq!(link.send_snapshot(2).await, Code::Ok, "learner");
    assert_eq!(link.received_snapshots().len(), 1);

    let sender = &link.sender.shared;
    sender.status.lock().term = TERM + 1;
    assert_eq!(link.send_snapshot(2).await, Code::Aborted, "later term");
    sender.status.lock().term = TERM;

    sender.members.send_replace(group(&[1], &[2]).into());
    assert_eq!(link.send_snapshot(2).await, Code::Aborted, "removed");
    sender.members.send_replace(members.into());

    sender.close(Ok(()));
    assert_eq!(link.send_snapshot(2).await, Code::Aborted, "stopped");
    assert!(link.received_snapshots().is_empty());
}

#[tokio::test]
async fn engine_gets_a_stream_and_raft_learns_its_outcome() {
    let link = Link::new().await;
    link.fill_store(&group(&[1, 2], &[]), &[]).await;
    let index = link.sender_store.applied();

    // A Docker Engine lacks the resumable call.
    for (stream, outcome, received) in [
        (Code::Ok, raft::SnapshotStatus::Finish, vec![index]),
        (Code::Aborted, raft::SnapshotStatus::Failure, vec![]),
    ] {
        link.outcomes
            .with(|next| next.extend([Code::Unimplemented, stream]));
        let shared = link.transport.shared.clone();
        let message = message(raftpb::MessageType::MsgSnap, 2);
        snapshot::send(shared, 2, link.addr.clone(), message).await;

        let is_outcome = |request: &Request| {
            matches!(request, Request::SnapshotSent { raft_id: 2, status }
                if *status == outcome)
        };
        wait_for_request(&link.sender, is_outcome).await;
        assert_eq!(link.received_snapshots(), received);
    }

    // A machine without a receiver cannot install it.
    for (incoming, is_installed) in [(None, false), (Some(link.incoming.clone()), true)] {
        let mut machine = StoreMachine::new(link.receiver_store.store(), incoming);
        let outcome = machine.install(index, TERM).unwrap();
        assert_eq!(matches!(outcome, InstallOutcome::Done(_)), is_installed);
    }
}

#[tokio::test]
async fn member_learns_of_its_removal_from_a_peer() {
    let mut link = Link::new().await;
    let members = &link.receiver.shared.members;
    members.send_replace(group(&[2], &[1]).into());

    link.transport.connect(2, &link.addr);
    wait_for_request(&link.sender, |it| matches!(it, Request::Removed)).await;
}

#[tokio::test]
async fn fragments_of_a_large_entry_count_as_signs_of_life() {
    let link = Link::new().await;
    let channel = connect_manager(&link.transport.shared.security, &link.addr).await;
    let fragment = PeerMessage {
        fragment: vec![7],
        ..Default::default()
    };
    let stream = futures::StreamExt::chain(tokio_stream::once(fragment), tokio_stream::pending());
    let response = PeerClient::new(channel.unwrap()).messages(stream).await;
    let mut acks = response.unwrap().into_inner();

    assert!(acks.message().await.unwrap().unwrap().is_receiving);
    let is_fragment = |it: &Request| matches!(it, Request::FragmentArrived { raft_id: 1 });
    wait_for_request(&link.receiver, is_fragment).await;
}

#[tokio::test]
async fn peer_is_connecting_until_it_has_responded() {
    let mut link = Link::new().await;
    link.transport.connect(2, &link.addr);
    assert!(link.transport.is_connecting(2));
    assert_eq!(link.transport.is_reachable(2), Some(false));

    wait_for_request(&link.sender, |it| matches!(it, Request::Reconnected)).await;
    assert!(!link.transport.is_connecting(2));
    assert_eq!(link.transport.is_reachable(2), Some(true));
}

#[tokio::test]
async fn dial_back_accepts_only_a_manager_that_serves() {
    let link = Link::new().await;
    let dial_back = SecureDialBack(link.transport.shared.security.clone());
    let probe = async |outcomes: [Code; 2]| {
        link.outcomes.with(|next| next.extend(outcomes));
        let result = dial_back.probe(link.addr.clone()).await;
        let node_id = result.map(|found| found.map(|manager| manager.node_id));
        node_id.map_err(|status| status.message().to_owned())
    };

    // The first call checks the health, and the second fetches the capabilities.
    let docker_engine = Ok(None);
    assert_eq!(probe([Code::Ok; 2]).await, Ok(Some("node2".into())));
    assert_eq!(probe([Code::Ok, Code::Unimplemented]).await, docker_engine);
    assert_eq!(
        probe([Code::Ok, Code::Internal]).await,
        Err("injected".into())
    );

    link.receiver.shared.close(Ok(()));
    assert_eq!(
        probe([Code::Ok; 2]).await,
        Err(handshake::NOT_SERVING.into())
    );
}

#[tokio::test]
async fn caller_without_a_handshake_must_be_an_allowed_engine_of_this_epoch() {
    let link = Link::new().await;
    let left_behind = group(&[3], &[]).members().cloned().collect::<Vec<_>>();
    let epoch = Epoch::new(0).fork(7, &left_behind);

    for (allow_engines, node_id, is_accepted) in [
        (true, "node1", true),
        (true, "node3", false),
        (false, "node1", false),
    ] {
        let rpc = RaftRpc::new(
            link.receiver.clone(),
            Arc::new(SecureDialBack(link.transport.shared.security.clone())),
            link.incoming.clone(),
            Arc::new(PeerDirectory::new(epoch.clone(), 2, String::new())),
            allow_engines,
        );
        let result = rpc.accept(&from_node(node_id, tonic::Request::new(())));
        assert_eq!(result.is_ok(), is_accepted, "{node_id} {allow_engines}");
    }
}

#[tokio::test]
async fn reachable_candidate_needs_no_dial_back() {
    let link = Link::new().await;
    let rpc = RaftRpc::new(
        link.receiver.clone(),
        Arc::new(SecureDialBack(link.transport.shared.security.clone())),
        link.incoming.clone(),
        directory(2),
        /* allow_engine_managers */ false,
    );
    let caller = rpc.accept(&from_node("node1", tonic::Request::new(())));
    let caller = caller.unwrap();

    for reachable in [false, true] {
        link.receiver.shared.status.lock().members = vec![MemberView {
            raft_id: 1,
            reachable,
            ..Default::default()
        }];
        let vote = message(raftpb::MessageType::MsgVote, 2);
        rpc.process(&caller, Some(vote)).unwrap();
        let is_stepped = !take_inputs(&link.receiver).messages.is_empty();
        assert_eq!(is_stepped, reachable);
    }
}
