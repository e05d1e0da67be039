//! The raft services, called over a connection.

use futures::future::BoxFuture;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Code;
use tonic::transport::{Channel, Server};

use super::*;
use crate::api::admin::peer_client::PeerClient;
use crate::api::admin::{CapabilitiesRequest, PeerMessage, RaftHealth, SnapshotChunk};
use crate::api::raftpb::{Message, MessageType, Snapshot, SnapshotMetadata};
use crate::api::types::raft_client::RaftClient;
use crate::api::types::raft_membership_client::RaftMembershipClient;
use crate::api::types::{
    JoinRequest, LeaveRequest, ProcessRaftMessageRequest, ResolveAddressRequest,
    StreamRaftMessageRequest,
};
use crate::raft::convert::ChangeKind;
use crate::raft::testutil::Recording;
use crate::raft::transport::admission;
use crate::raft::transport::handshake::{self, Capabilities};
use crate::raft::transport::server::{DialBack, METADATA_NO_RETRY, PeerService, RaftRpc};
use crate::services::members::Group;
use crate::services::rpc::admin::diagnostics::Diagnostics;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::snapshot::Incoming;
use crate::storage::testutil::TestStore;

/// The raft ID that the test leader lists as removed.
const REMOVED_ID: u64 = 66;

/// A fake for the dial-back: the connection to a caller's advertised address, with which a member
/// verifies that caller. At 10.0.0.N the fake finds node N, without raft data. Ports 1 to 7 select
/// other outcomes.
struct FakeDialBack;

impl DialBack for FakeDialBack {
    fn probe(
        &self,
        addr: String,
    ) -> futures::future::BoxFuture<'_, Result<Option<Capabilities>, tonic::Status>> {
        let (host, port) = addr.rsplit_once(':').unwrap();
        let number = host.rsplit_once('.').unwrap().1;
        let mut capabilities = handshake::local_capabilities(&format!("node{number}"), 0, 0, TICK);

        let result = match port {
            "1" => Err(tonic::Status::unavailable("connection refused")),
            // A Docker Engine.
            "2" => Ok(None),
            // A manager with a shorter tick.
            "3" => {
                capabilities.raft_tick_ms = 5;
                Ok(Some(capabilities))
            }
            // Another node.
            "4" => {
                capabilities.node_id = "node3".into();
                Ok(Some(capabilities))
            }
            // Another process of the same node.
            "5" => {
                capabilities.instance ^= 1;
                Ok(Some(capabilities))
            }
            // Member N, with an intact log.
            "6" => {
                capabilities.raft_id = number.parse().unwrap();
                capabilities.last_index = 1000;
                Ok(Some(capabilities))
            }
            "7" => Err(tonic::Status::unknown(handshake::NOT_SERVING)),
            _ => Ok(Some(capabilities)),
        };
        Box::pin(std::future::ready(result))
    }
}

/// An interceptor that authenticates requests as the given node, unless the request metadata
/// `by-node` names another.
#[derive(Clone)]
struct AuthenticateAs(&'static str);

impl tonic::service::Interceptor for AuthenticateAs {
    fn call(
        &mut self,
        mut request: tonic::Request<()>,
    ) -> Result<tonic::Request<()>, tonic::Status> {
        let other = request.metadata().get("by-node");
        let node_id = other.and_then(|name| name.to_str().ok()).unwrap_or(self.0);
        let node_id = node_id.to_owned();
        request.extensions_mut().insert(crate::identity::Caller {
            node_id,
            organization: String::new(),
            role: None,
            remote_addr: Some("192.0.2.7:4000".parse().unwrap()),
            forwarded_by: None,
            local: false,
        });
        Ok(request)
    }
}

/// A member and a connection to its services.
struct TestServer {
    node: TestMember,
    channel: Channel,
    incoming: Arc<Incoming>,
    nodes: Arc<Watched<FakeNodes>>,
    _storage: (TestStore, tempfile::TempDir),
}

/// Serves the leader of a group of one.
async fn serve() -> TestServer {
    serve_member(leader().await).await
}

/// Starts the leader of a group of one, which lists `REMOVED_ID` as removed.
async fn leader() -> TestMember {
    leader_with(NoPeers).await
}

/// Like [`leader`]. The member goes on leading if it gets voters that never respond.
async fn leader_with(outbox: impl Outbox) -> TestMember {
    let (hard_state, entries) = initial_log(&[raft_member(1)]);
    let machine = RecordingMachine(Watched::new(Recording::default()));
    machine
        .0
        .with(|recording| recording.membership.removed = vec![REMOVED_ID]);
    let log = MemLog::new(hard_state, entries);
    let node = TestMember::start_with(1, log, machine, Box::new(outbox), |config| {
        config.election_ticks = ENDLESS_ELECTION_TICKS;
    });
    let mut leadership = node.member.leadership();
    let role = leadership.wait_for(|role| role.term().is_some()).await;
    role.unwrap();
    node
}

async fn serve_member(node: TestMember) -> TestServer {
    serve_with(node, /* allow_engines */ false).await
}

/// Serves a member. The node ID "removed" counts as removed from the cluster.
async fn serve_with(node: TestMember, allow_engines: bool) -> TestServer {
    let (dir, store) = (tempfile::tempdir().unwrap(), TestStore::new());
    let incoming = Incoming::new(StateDir::open(dir.path()).unwrap().into(), store.store());
    let incoming = Arc::new(incoming);
    let nodes = Watched::new(FakeNodes::default());
    let rpc = RaftRpc::new(
        node.member.clone(),
        Arc::new(FakeDialBack),
        incoming.clone(),
        Arc::default(),
        allow_engines,
    );
    let capabilities = || handshake::local_capabilities("node1", 1, 0, TICK);
    let peer = PeerService::new(capabilities, Some(rpc.clone()), Default::default());

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder()
        .layer(tonic::service::InterceptorLayer::new(AuthenticateAs(
            "node2",
        )))
        .add_service(rpc.raft_server())
        .add_service(rpc.membership_server(nodes.clone()))
        .add_service(peer.server())
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);

    let channel = Channel::from_shared(format!("http://{address}")).unwrap();
    TestServer {
        node,
        channel: channel.connect().await.unwrap(),
        incoming,
        nodes,
        _storage: (store, dir),
    }
}

impl TestServer {
    async fn process(&self, message: Option<Message>) -> Result<(), tonic::Status> {
        self.process_as("node2", message).await
    }

    async fn process_as(
        &self,
        node_id: &'static str,
        message: Option<Message>,
    ) -> Result<(), tonic::Status> {
        let mut request = tonic::Request::new(ProcessRaftMessageRequest { message });
        let node_id = tonic::metadata::MetadataValue::from_static(node_id);
        request.metadata_mut().insert("by-node", node_id);
        let mut client = RaftClient::new(self.channel.clone());
        client.process_raft_message(request).await.map(drop)
    }

    async fn stream(&self, chunks: Vec<Option<Message>>) -> Result<(), tonic::Status> {
        let chunks = chunks
            .into_iter()
            .map(|message| StreamRaftMessageRequest { message });
        let mut client = RaftClient::new(self.channel.clone());
        let stream = tokio_stream::iter(chunks.collect::<Vec<_>>());
        client.stream_raft_message(stream).await.map(drop)
    }

    /// Calls `Join` as node 2, and returns the raft ID that it is given.
    async fn join(&self, addr: &str) -> Result<u64, tonic::Status> {
        let mut client = RaftMembershipClient::new(self.channel.clone());
        let response = client.join(JoinRequest { addr: addr.into() }).await?;
        Ok(response.into_inner().raft_id)
    }

    fn term(&self) -> u64 {
        self.node.member.leadership().borrow().term().unwrap()
    }
}

/// Returns a message to member 1, with a term high enough to depose that member.
fn message(kind: MessageType, from: u64) -> Message {
    Message {
        r#type: Some(kind as i32),
        from: Some(from),
        to: Some(1),
        term: Some(100),
        ..Default::default()
    }
}

/// Returns a snapshot chunk with `bytes` bytes of data, in a message with the log index `index`.
fn chunk(index: u64, bytes: usize) -> Option<Message> {
    Some(Message {
        index: Some(index),
        snapshot: Some(Snapshot {
            data: Some(vec![1; bytes]),
            metadata: None,
        }),
        ..message(MessageType::MsgSnap, 5)
    })
}

/// A cluster that has every node except "removed".
#[derive(Default)]
struct FakeNodes {
    is_migration_over: bool,
    /// Whether the cluster uses a feature that Docker Engines lack.
    has_obstacle: bool,
    removed_newcomers: Vec<String>,
}

impl admission::Nodes for Watched<FakeNodes> {
    fn exists(&self, node_id: &str) -> bool {
        node_id != "removed"
    }

    fn is_migrating(&self) -> bool {
        self.with(|nodes| !nodes.is_migration_over)
    }

    fn obstacle_to_engine(&self) -> Option<String> {
        let has_obstacle = self.with(|nodes| nodes.has_obstacle);
        has_obstacle.then(|| "a feature is in use".into())
    }

    fn remove_newcomer<'a>(&'a self, node_id: &'a str) -> BoxFuture<'a, ()> {
        self.with(|nodes| nodes.removed_newcomers.push(node_id.into()));
        Box::pin(async {})
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn messages_are_checked_before_they_are_stepped() {
    let server = serve().await;
    let term = server.term();
    server.process(None).await.unwrap();
    let removed = server
        .process(Some(message(MessageType::MsgHeartbeat, REMOVED_ID)))
        .await;
    let removed = removed.unwrap_err();
    assert_eq!(removed.code(), Code::NotFound);
    assert_eq!(
        removed.message(),
        "raft: member was removed from the cluster"
    );
    // Dropped: an unknown candidate, a proposal, a wrong recipient, and this member's own ID.
    let vote = message(MessageType::MsgVote, 9);
    server.process(Some(vote)).await.unwrap();
    let proposal = message(MessageType::MsgProp, 9);
    server.process(Some(proposal)).await.unwrap();
    let mut misaddressed = message(MessageType::MsgHeartbeat, 9);
    misaddressed.to = Some(2);
    server.process(Some(misaddressed)).await.unwrap();
    let from_self = message(MessageType::MsgHeartbeat, 1);
    server.process(Some(from_self)).await.unwrap();
    let mut unknown = message(MessageType::MsgHeartbeat, 9);
    // etcd's `MsgStorageAppend`, which raft-rs does not have.
    unknown.r#type = Some(19);
    let error = server.process(Some(unknown)).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    // A heartbeat from an unknown member has no effect either.
    let heartbeat = message(MessageType::MsgHeartbeat, 9);
    server.process(Some(heartbeat)).await.unwrap();
    assert_eq!(
        server.term(),
        term,
        "none of these messages may depose the leader"
    );
    server.node.member.stop().await.unwrap();
    let after_stop = message(MessageType::MsgHeartbeat, 9);
    server.process(Some(after_stop)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn message_stream_acknowledges_and_reports_removal() {
    let server = serve().await;
    let mut peer = PeerClient::new(server.channel.clone());
    let (messages, outgoing) = tokio::sync::mpsc::channel(10);
    let stream = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let mut acks = peer.messages(stream).await.unwrap().into_inner();
    let send = async |message| {
        let item = PeerMessage {
            message,
            ..PeerMessage::default()
        };
        messages.send(item).await.unwrap();
    };
    send(None).await;
    assert_eq!(acks.message().await.unwrap().unwrap().received, 1);
    for _ in 0..5 {
        send(Some(message(MessageType::MsgProp, 9))).await;
    }
    // Six messages in all: the keepalive and five proposals.
    let mut count = 0;
    while acks.message().await.unwrap().unwrap().received < 6 {
        count += 1;
    }
    assert!(count < 5, "acknowledgements are not batched");
    send(Some(message(MessageType::MsgHeartbeat, REMOVED_ID))).await;
    let removed = acks.message().await.unwrap_err();
    assert_eq!(
        (removed.code(), removed.message()),
        (Code::NotFound, "raft: member was removed from the cluster")
    );
    server.node.member.stop().await.unwrap();
    let stream = tokio_stream::once(PeerMessage::default());
    let mut acks = peer.messages(stream).await.unwrap().into_inner();
    let error = acks.message().await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable);
}

/// An outbox that records messages and reports all peers as unreachable.
#[derive(Clone)]
struct RecordingOutbox(Arc<Watched<Vec<Message>>>);

impl Outbox for RecordingOutbox {
    fn send(&mut self, messages: Vec<Message>) {
        self.0.with(|sent| sent.extend(messages));
    }

    fn is_reachable(&self, _raft_id: u64) -> Option<bool> {
        Some(false)
    }
}

/// Waits for a condition on which a member sends no notification, such as its published status.
async fn wait_until(description: &str, is_reached: impl Fn() -> bool) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !is_reached() {
        assert!(std::time::Instant::now() < deadline, "{description}");
        tokio::time::sleep(TICK).await;
    }
}

/// Serves member 1 of a group of three. It has no leader yet, and does not campaign.
async fn serve_follower(outbox: impl Outbox + 'static) -> TestServer {
    let (hard_state, entries) = initial_log(&[raft_member(1), raft_member(2), raft_member(3)]);
    let log = MemLog::new(hard_state, entries);
    let node = TestMember::start_with(1, log, Default::default(), Box::new(outbox), |config| {
        config.election_ticks = ENDLESS_ELECTION_TICKS;
    });

    let has_members = || node.member.status().applied >= 3;
    wait_until("the members are added", has_members).await;
    serve_member(node).await
}

/// A sole voter ignores all other senders, so only a larger group depends on these checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn forged_and_misaddressed_messages_do_not_reach_a_follower() {
    let outbox = RecordingOutbox(Watched::new(Vec::new()));
    let server = serve_follower(outbox.clone()).await;

    // Each of these would raise the member's term to 100.
    let misaddressed = Message {
        to: Some(7),
        ..message(MessageType::MsgHeartbeat, 2)
    };
    for (node_id, message) in [
        ("node2", misaddressed),
        ("node2", message(MessageType::MsgProp, 2)),
        ("node2", message(MessageType::MsgHeartbeat, 3)),
        ("node1", message(MessageType::MsgHeartbeat, 1)),
        ("node9", message(MessageType::MsgVote, 9)),
    ] {
        server.process_as(node_id, Some(message)).await.unwrap();
    }

    // Messages are stepped in order, so the response to this one has the term after all of them.
    let heartbeat = Message {
        term: Some(50),
        ..message(MessageType::MsgHeartbeat, 2)
    };
    server.process(Some(heartbeat)).await.unwrap();
    let term = outbox.0.wait("a response", |sent| {
        let mut responses = sent.iter().filter(|message| {
            matches!(
                message.r#type(),
                MessageType::MsgHeartbeatResp | MessageType::MsgAppResp
            )
        });
        responses.next().map(Message::term)
    });
    assert_eq!(term, 50);
    server.node.member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn snapshot_of_a_former_leader_or_an_impostor_is_refused() {
    let server = serve_follower(NoPeers).await;
    let heartbeat = message(MessageType::MsgHeartbeat, 2);
    server.process(Some(heartbeat)).await.unwrap();
    let member = &server.node.member;
    wait_until("the term is 100", || member.status().term == 100).await;

    let mut peer = PeerClient::new(server.channel.clone());
    for (from, term, reason) in [
        (2, 99, "the sender is no longer the leader"),
        (3, 100, "the raft ID belongs to another node"),
    ] {
        let metadata = SnapshotMetadata {
            index: Some(1000),
            ..Default::default()
        };
        let message = Message {
            term: Some(term),
            snapshot: Some(Snapshot {
                data: None,
                metadata: Some(metadata),
            }),
            ..message(MessageType::MsgSnap, from)
        };
        let chunk = SnapshotChunk {
            message: Some(message),
            ..Default::default()
        };
        let error = peer.send_snapshot(chunk).await.unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::Aborted, reason));
    }
    member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn diverged_member_stores_its_mark_and_tells_its_peers() {
    let server = serve_follower(NoPeers).await;
    let member = &server.node.member;
    assert!(Group::mark_diverged(member).await);
    assert!(server.node.log.0.with(|log| log.is_marked_diverged));
    wait_until("the mark is published", || member.status().health.diverged).await;

    // A peer learns it when it connects, and with each acknowledgement.
    let mut peer = PeerClient::new(server.channel.clone());
    let response = peer.capabilities(CapabilitiesRequest::default()).await;
    let capabilities = response.unwrap().into_inner();
    assert!(capabilities.health.unwrap().diverged);
    assert!(capabilities.fault.contains("differs"));
    assert!(capabilities.damaged_dir.is_some());

    let (messages, outgoing) = tokio::sync::mpsc::channel(1);
    messages.send(PeerMessage::default()).await.unwrap();
    let stream = tokio_stream::wrappers::ReceiverStream::new(outgoing);
    let mut acks = peer.messages(stream).await.unwrap().into_inner();
    let ack = acks.message().await.unwrap().unwrap();
    assert!(ack.health.unwrap().diverged);
    assert!(ack.fault.contains("differs"));
    assert!(ack.damaged_dir.is_some());
    member.stop().await.unwrap();
}

/// An outbox whose peers report faults: member 2 that member 3 is stalled, and
/// member 3 its own state.
struct FaultyPeers;

impl Outbox for FaultyPeers {
    fn send(&mut self, _: Vec<Message>) {}

    fn capabilities(&self, raft_id: u64) -> Option<Arc<Capabilities>> {
        let health = match raft_id {
            2 => RaftHealth {
                stalled_voters: vec![3],
                ..RaftHealth::default()
            },
            3 => RaftHealth {
                diverged: true,
                ..RaftHealth::default()
            },
            _ => return None,
        };
        Some(Arc::new(Capabilities {
            health: Some(health),
            ..Capabilities::default()
        }))
    }
}

/// Doctor's findings are made from this status, on any manager.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn status_of_a_follower_has_the_faults_that_its_peers_report() {
    let server = serve_follower(FaultyPeers).await;
    let member = &server.node.member;
    let heartbeat = message(MessageType::MsgHeartbeat, 2);
    server.process(Some(heartbeat)).await.unwrap();
    let has_report = || member.status().members.iter().any(|view| view.stalled);
    wait_until("the leader's report is adopted", has_report).await;

    let store = TestStore::new();
    let diagnostics = Diagnostics {
        started: std::time::Instant::now(),
        member: member.clone(),
        store: store.store(),
        peers: Arc::default(),
        allow_engine_managers: false,
        state_dir: Default::default(),
    };
    let members = diagnostics.status().members;
    let stalled = members.iter().filter(|member| member.stalled);
    assert_eq!(Vec::from_iter(stalled.map(|member| member.raft_id)), [3]);
    let diverged = members.iter().filter(|member| member.diverged);
    assert_eq!(Vec::from_iter(diverged.map(|member| member.raft_id)), [3]);
    member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_candidate_gets_no_vote() {
    // `FakeDialBack` refuses connections to port 1.
    let unreachable = RaftMember {
        addr: "10.0.0.2:1".into(),
        ..raft_member(2)
    };
    let (hard_state, entries) = initial_log(&[raft_member(1), unreachable, raft_member(3)]);
    let log = MemLog::new(hard_state, entries);
    let outbox = RecordingOutbox(Watched::new(Vec::new()));
    let machine = RecordingMachine::default();
    let node = TestMember::start_as(1, log, machine, Box::new(outbox.clone()));
    let server = serve_member(node).await;
    // The first three entries add the members.
    let has_applied = |recording: &mut Recording| (recording.applied >= 3).then_some(());
    server
        .node
        .machine
        .0
        .wait("the members to be added", has_applied);
    let vote = |from| Message {
        index: Some(1000),
        log_term: Some(99),
        ..message(MessageType::MsgVote, from)
    };
    server.process(Some(vote(2))).await.unwrap();
    // `process` calls as node 2, which gets no vote under node 3's raft ID either. Node 3 does.
    server.process(Some(vote(3))).await.unwrap();
    server.process_as("node3", Some(vote(3))).await.unwrap();
    let kind = Some(MessageType::MsgVoteResp as i32);
    let responses = |sent: &mut Vec<Message>| {
        let responses = sent.iter().filter(|message| message.r#type == kind);
        let responses: Vec<_> = responses.map(|m| (m.to(), m.reject())).collect();
        (!responses.is_empty()).then_some(responses)
    };
    assert_eq!(outbox.0.wait("a vote", responses), [(3, false)]);
    server.node.member.stop().await.unwrap();
    assert_eq!(outbox.0.wait("a vote", responses), [(3, false)]);
}

/// Candidate 2 is not in the member's configuration, so it gets a vote although it is unreachable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlisted_candidate_needs_no_dial_back() {
    let (hard_state, entries) = initial_log(&[raft_member(1), raft_member(3)]);
    let log = MemLog::new(hard_state, entries);
    let outbox = RecordingOutbox(Watched::new(Vec::new()));
    let machine = RecordingMachine::default();
    let server = serve_member(TestMember::start_as(
        1,
        log,
        machine,
        Box::new(outbox.clone()),
    ))
    .await;
    let hello = handshake::Hello {
        epoch: 0,
        raft_id: 2,
        // `FakeDialBack` fails on port 1.
        addr: "10.0.0.2:1".into(),
    };
    let mut client = RaftClient::new(server.channel.clone());
    for (request, response) in [
        (MessageType::MsgPreVote, MessageType::MsgPreVoteResp),
        (MessageType::MsgVote, MessageType::MsgVoteResp),
    ] {
        let message = Some(Message {
            index: Some(1000),
            log_term: Some(99),
            ..message(request, 2)
        });
        let request = hello.request(ProcessRaftMessageRequest { message });
        client.process_raft_message(request).await.unwrap();
        outbox.0.wait("a granted vote", |sent| {
            sent.iter()
                .position(|message| message.r#type() == response && !message.reject())
        });
    }
    server.node.member.stop().await.unwrap();
}

/// A member whose disk was rolled back has lost entries that it had acknowledged, and that may be
/// committed. It must not help to elect a leader that lacks them, and so not itself either.
#[test]
fn rolled_back_member_votes_only_for_a_candidate_that_has_its_lost_entries() {
    // Start member 1 of three, and let it apply the three entries that add the members.
    let (hard_state, entries) = initial_log(&[raft_member(1), raft_member(2), raft_member(3)]);
    let outbox = RecordingOutbox(Watched::new(Vec::new()));
    let (log, machine) = (
        MemLog::new(hard_state, entries),
        RecordingMachine::default(),
    );
    // The member campaigns only on `MsgTimeoutNow`.
    let slow_elections = |config: &mut Config| config.election_ticks = ENDLESS_ELECTION_TICKS;
    let node = TestMember::start_with(1, log, machine, Box::new(outbox.clone()), slow_elections);
    let deadline = std::time::Instant::now() + TIMEOUT;
    while node.member.status().applied < 3 {
        assert!(std::time::Instant::now() < deadline, "nothing is applied");
        std::thread::yield_now();
    }

    // The test plays the members 2 and 3. It hands their messages to `step`, and finds the answers
    // in the outbox. `message` builds one from the given sender, in term 100 unless `of_term` sets
    // another.
    let step = |message| {
        let message = crate::raft::convert::message_from_wire(message);
        node.member.step(message.unwrap());
    };
    let of_term = |term, kind, from| Message {
        term: Some(term),
        ..message(kind, from)
    };

    // Returns a closure that lists the `(recipient, term)` of each sent message of one kind. It
    // gives `None` if there is none, which makes `wait` go on waiting.
    let sent_of_kind = |kind: MessageType| {
        move |sent: &mut Vec<Message>| {
            let sent = sent
                .iter()
                .filter(|message| message.r#type == Some(kind as i32));
            let sent: Vec<_> = sent.map(|message| (message.to(), message.term())).collect();
            (!sent.is_empty()).then_some(sent)
        }
    };

    // The commit index in a heartbeat never exceeds what the member has acknowledged. This
    // heartbeat therefore reveals that the member has lost the entries up to 1000.
    step(Message {
        commit: Some(1000),
        ..of_term(1, MessageType::MsgHeartbeat, 2)
    });

    // Told to campaign, it asks both peers for their votes.
    step(of_term(1, MessageType::MsgTimeoutNow, 2));
    let vote_requests = outbox
        .0
        .wait("vote requests", sent_of_kind(MessageType::MsgVote));
    assert_eq!(vote_requests.len(), 2);

    // Both peers grant their votes, which would make any other member the leader.
    for (voter, term) in vote_requests {
        step(of_term(term, MessageType::MsgVoteResp, voter));
    }

    // Member 3 asks for a vote twice, in term 100. Its log first ends one entry short of those that
    // were lost, and then has them all. The term of its last entry, 99, is later than the
    // heartbeat's, so only the index decides.
    for last in [999, 1000] {
        step(Message {
            index: Some(last),
            log_term: Some(99),
            ..message(MessageType::MsgVote, 3)
        });
    }
    outbox
        .0
        .wait("a vote", sent_of_kind(MessageType::MsgVoteResp));
    node.stop();

    // The member has answered only once: to member 3, in term 100. It drops the request of a
    // candidate that lacks entries, without even a rejection.
    let votes = outbox.0.with(sent_of_kind(MessageType::MsgVoteResp));
    assert_eq!(
        votes,
        Some(vec![(3, 100)]),
        "only the candidate with all entries gets a vote"
    );

    // It has ignored the votes for itself, since a new leader would have sent entries.
    let appends_sent = outbox.0.with(sent_of_kind(MessageType::MsgApp));
    assert_eq!(appends_sent, None, "the member must not become leader");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn streams_are_assembled_or_rejected() {
    let server = serve().await;
    server.stream(vec![chunk(0, 2 << 20)]).await.unwrap();
    server
        .stream(vec![chunk(0, 1000), chunk(0, 1000)])
        .await
        .unwrap();
    let mixed_indexes = server
        .stream(vec![chunk(0, 1), chunk(1, 1)])
        .await
        .unwrap_err();
    assert_eq!(mixed_indexes.code(), Code::InvalidArgument);
    assert_eq!(
        mixed_indexes.message(),
        "Raft message chunk with index 1 is different from the previously received raft message index 0"
    );
    let append = || Some(message(MessageType::MsgApp, 5));
    let appends = server.stream(vec![append(), append()]).await.unwrap_err();
    // Type 7 is `MsgSnap`: only a snapshot may have several chunks.
    assert_eq!(appends.message(), "Raft message chunk is not of type 7");
    let empty = server.stream(Vec::new()).await.unwrap_err();
    assert_eq!(empty.code(), Code::InvalidArgument);
    let no_message = server.stream(vec![None]).await.unwrap_err();
    assert_eq!(no_message.code(), Code::InvalidArgument);
    server.node.member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn allowed_engine_joins_as_a_voter() {
    let server = serve_with(leader().await, /* allow_engines */ true).await;
    let mut membership = RaftMembershipClient::new(server.channel.clone());
    // `FakeDialBack` finds a Docker Engine on port 2.
    let addr = "10.0.0.2:2".to_owned();
    let response = membership
        .join(JoinRequest { addr })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.members.len(), 2);
    assert!(
        server
            .node
            .member
            .configuration()
            .is_voter(response.raft_id)
    );
    server.node.member.stop().await.unwrap();
}

/// A Docker Engine cannot process the entries that add or promote a learner.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn engine_does_not_join_beside_a_learner() {
    let server = serve_with(leader().await, /* allow_engines */ true).await;
    let member = &server.node.member;
    let change = member.change(ChangeKind::AddLearner, raft_member(3));
    change.await.unwrap();

    let mut membership = RaftMembershipClient::new(server.channel.clone());
    let addr = "10.0.0.2:2".to_owned();
    let error = membership.join(JoinRequest { addr }).await.unwrap_err();
    assert!(error.message().contains("is catching up"), "{error}");
    assert_eq!(member.configuration().members().count(), 2);
    member.stop().await.unwrap();
}

/// An Engine that is already a member may repeat its `Join` even without a leader, but only with
/// the same address and only if its node has not been removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn engine_may_repeat_only_an_unchanged_join_without_a_leader() {
    for (node_id, addr, expected) in [
        ("node2", "10.0.0.2:2377", Some(2)),
        ("node2", "10.0.0.9:2377", None),
        ("removed", "10.0.0.2:2377", None),
    ] {
        let engine = RaftMember {
            node_id: node_id.into(),
            ..raft_member(2)
        };
        let (hard_state, entries) = initial_log(&[raft_member(1), engine]);
        let node = TestMember::start(MemLog::new(hard_state, entries), Default::default());
        let has_applied = |recording: &mut Recording| (recording.applied >= 2).then_some(());
        node.machine.0.wait("the members to be added", has_applied);
        let server = serve_with(node, /* allow_engines */ true).await;
        let mut request = tonic::Request::new(JoinRequest { addr: addr.into() });
        request
            .metadata_mut()
            .insert("by-node", node_id.parse().unwrap());
        let mut membership = RaftMembershipClient::new(server.channel.clone());
        let response = membership.join(request).await.ok();
        let raft_id = response.map(|response| response.into_inner().raft_id);
        assert_eq!(raft_id, expected, "{node_id} at {addr}");
        server.node.member.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn only_the_leader_changes_the_group() {
    let (hard_state, entries) = initial_log(&[raft_member(1), raft_member(2), raft_member(3)]);
    let log = MemLog::new(hard_state, entries);
    // Without peers it never becomes leader.
    let server = serve_member(TestMember::start(log, RecordingMachine::default())).await;
    let mut membership = RaftMembershipClient::new(server.channel.clone());
    let text = "raft: failed to process the request: node lost leader status";
    let addr = "10.0.0.2:2377".to_owned();
    let join = membership.join(JoinRequest { addr }).await.unwrap_err();
    assert_eq!(
        (join.code(), join.message()),
        (Code::FailedPrecondition, text)
    );
    let target = Some(raft_member(2));
    let leave = membership
        .leave(LeaveRequest { node: target })
        .await
        .unwrap_err();
    assert_eq!((leave.code(), leave.message()), (Code::Unknown, text));
    server.node.member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn only_the_address_of_a_member_is_resolved() {
    let server = serve().await;
    let mut raft = RaftClient::new(server.channel.clone());
    let response = raft
        .resolve_address(ResolveAddressRequest { raft_id: 1 })
        .await;
    assert_eq!(response.unwrap().into_inner().addr, "10.0.0.1:2377");
    let unknown = raft
        .resolve_address(ResolveAddressRequest { raft_id: 0xab })
        .await;
    let unknown = unknown.unwrap_err();
    assert_eq!(
        (unknown.code(), unknown.message()),
        (Code::NotFound, "member ab not found")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn join_with_an_unusable_address_is_rejected() {
    let server = serve().await;
    let mut membership = RaftMembershipClient::new(server.channel.clone());
    // The port selects the outcome of `FakeDialBack`.
    for (addr, is_permanent, code, text) in [
        (
            "bad",
            false,
            Code::InvalidArgument,
            "invalid address bad in raft join request",
        ),
        (
            "10.0.0.2:1",
            false,
            Code::Unavailable,
            "could not connect to prospective new cluster member using its advertised address: \
             connection refused",
        ),
        (
            "10.0.0.2:2",
            true,
            Code::FailedPrecondition,
            "a Docker Engine cannot be a manager of this cluster; join with a worker token, or \
             start every swarmd manager with --allow-engine-managers",
        ),
        (
            "10.0.0.2:3",
            true,
            Code::FailedPrecondition,
            "the managers of this cluster have raft ticks of 10 ms, this node of 5 ms: start it with \
             --raft-tick 10ms",
        ),
        (
            "10.0.0.2:4",
            false,
            Code::Unavailable,
            "could not connect to prospective new cluster member using its advertised address: node \
             node3 answers there",
        ),
    ] {
        let addr = addr.to_owned();
        let error = membership.join(JoinRequest { addr }).await.unwrap_err();
        assert_eq!((error.code(), error.message()), (code, text));
        assert_eq!(
            error.metadata().contains_key(METADATA_NO_RETRY),
            is_permanent
        );
    }
    assert_eq!(server.node.member.configuration().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn join_of_a_copied_or_removed_node_is_rejected() {
    let server = serve().await;
    let mut membership = RaftMembershipClient::new(server.channel.clone());

    // A second process with the identity of a running member.
    let addr = "10.0.0.1:5".to_owned();
    let mut duplicate_request = tonic::Request::new(JoinRequest { addr });
    let node_id = tonic::metadata::MetadataValue::from_static("node1");
    duplicate_request.metadata_mut().insert("by-node", node_id);
    let error = membership.join(duplicate_request).await.unwrap_err();
    assert!(error.metadata().contains_key(METADATA_NO_RETRY));
    let text = error.message();
    assert!(
        text.starts_with("node node1 runs at 10.0.0.1:2377: a copy"),
        "{text}"
    );

    // A removed node is refused even if its certificate is no longer on the revocation list.
    let addr = "10.0.0.2:2377".to_owned();
    let mut removed = tonic::Request::new(JoinRequest { addr });
    let node_id = tonic::metadata::MetadataValue::from_static("removed");
    removed.metadata_mut().insert("by-node", node_id);
    let error = membership.join(removed).await.unwrap_err();
    assert!(error.metadata().contains_key(METADATA_NO_RETRY));
    assert!(error.message().contains("it was removed"), "{error}");
    assert_eq!(server.node.member.configuration().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn invalid_leave_is_rejected() {
    let server = serve().await;
    let mut membership = RaftMembershipClient::new(server.channel.clone());

    let missing = membership
        .leave(LeaveRequest { node: None })
        .await
        .unwrap_err();
    assert_eq!(missing.code(), Code::InvalidArgument);
    assert_eq!(missing.message(), "no node information provided");
    for (raft_id, text) in [
        (
            1,
            "raft: member cannot be removed, because removing it may result in loss of quorum",
        ),
        (2, "membership: member not found in cluster list"),
        (
            REMOVED_ID,
            "membership: node was removed during cluster lifetime",
        ),
    ] {
        let target = Some(raft_member(raft_id));
        let error = membership
            .leave(LeaveRequest { node: target })
            .await
            .unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::Unknown, text));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn stopped_member_rejects_membership_requests() {
    let server = serve().await;
    let mut raft = RaftClient::new(server.channel.clone());
    let mut membership = RaftMembershipClient::new(server.channel.clone());

    server.node.member.stop().await.unwrap();
    let message = "raft: node is not yet part of a raft cluster";
    let addr = "10.0.0.2:2377".to_owned();
    let join = membership.join(JoinRequest { addr }).await.unwrap_err();
    assert_eq!(
        (join.code(), join.message()),
        (Code::FailedPrecondition, message)
    );
    let error = raft
        .resolve_address(ResolveAddressRequest { raft_id: 1 })
        .await
        .unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::Unknown, message));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn streamed_snapshot_is_kept_only_if_it_is_whole_and_from_its_sender() {
    const INDEX: u64 = 1000;
    let server = serve_follower(NoPeers).await;
    let valid = |from| {
        let metadata = SnapshotMetadata {
            index: Some(INDEX),
            ..Default::default()
        };
        Message {
            snapshot: Some(Snapshot {
                // The format's version.
                data: Some(vec![8, 0]),
                metadata: Some(metadata),
            }),
            ..message(MessageType::MsgSnap, from)
        }
    };
    let other_index = Message {
        index: Some(1),
        ..valid(2)
    };

    // The caller is node 2. Like any unwanted message, an impostor's is dropped without an error.
    for (case, chunks, is_ok, is_kept) in [
        ("aborted", [Some(valid(2)), Some(other_index)], false, false),
        ("no metadata", [Some(valid(2)), chunk(0, 10)], false, false),
        ("no message", [Some(valid(2)), None], false, false),
        ("impostor", [Some(valid(3)), Some(valid(3))], true, false),
        ("whole", [Some(valid(2)), Some(valid(2))], true, true),
    ] {
        let result = server.stream(chunks.into()).await;
        assert_eq!(result.is_ok(), is_ok, "{case}: {result:?}");
        let installed = server.incoming.install(INDEX, 0).unwrap();
        assert_eq!(installed.is_some(), is_kept, "{case}");
    }
    server.node.member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_call_from_another_epoch_is_rejected() {
    let server = serve().await;
    let mut raft = RaftClient::new(server.channel.clone());
    let mut peer = PeerClient::new(server.channel.clone());
    let mut membership = RaftMembershipClient::new(server.channel.clone());
    let hello = |epoch, raft_id| handshake::Hello {
        epoch,
        raft_id,
        addr: "10.0.0.2:2377".into(),
    };

    let other = hello(9, REMOVED_ID);
    let message = other.request(ProcessRaftMessageRequest::default());
    let chunks = other.request(tokio_stream::empty::<StreamRaftMessageRequest>());
    let messages = other.request(tokio_stream::empty::<PeerMessage>());
    let snapshot = other.request(SnapshotChunk::default());
    let join = other.request(JoinRequest::default());
    let leave = other.request(LeaveRequest::default());
    for (call, error) in [
        ("message", raft.process_raft_message(message).await.err()),
        ("chunks", raft.stream_raft_message(chunks).await.err()),
        ("messages", peer.messages(messages).await.err()),
        ("snapshot", peer.send_snapshot(snapshot).await.err()),
        ("join", membership.join(join).await.err()),
        ("leave", membership.leave(leave).await.err()),
    ] {
        assert_eq!(
            error.expect(call).message(),
            "recovery epoch mismatch",
            "{call}"
        );
    }

    // A probe is answered, but only a member of this epoch is told of its removal.
    for (epoch, raft_id, is_removed) in
        [(9, REMOVED_ID, false), (0, REMOVED_ID, true), (0, 2, false)]
    {
        let probe = hello(epoch, raft_id).request(CapabilitiesRequest::default());
        let response = peer.capabilities(probe).await.unwrap().into_inner();
        assert_eq!(response.caller_removed, is_removed, "{raft_id} of {epoch}");
    }
    server.node.member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn feature_that_engines_lack_keeps_out_only_them() {
    let server = serve_with(leader().await, /* allow_engines */ true).await;
    let member = &server.node.member;
    server.nodes.with(|nodes| nodes.has_obstacle = true);

    // `FakeDialBack` finds a Docker Engine on port 2.
    let error = server.join("10.0.0.2:2").await.unwrap_err();
    assert!(error.message().ends_with("a feature is in use"), "{error}");
    assert!(error.metadata().contains_key(METADATA_NO_RETRY));
    assert_eq!(member.configuration().len(), 1);

    let raft_id = server.join("10.0.0.2:2377").await.unwrap();
    assert!(member.configuration().is_learner(raft_id));

    // The short tick of port 3 does not keep a member out.
    server.join("10.0.0.2:3").await.unwrap();
    assert!(member.configuration().is_removed(raft_id));
    member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn after_a_migration_only_an_engine_that_is_a_member_may_join() {
    let server = serve_with(leader().await, /* allow_engines */ true).await;
    let member = &server.node.member;
    server.nodes.with(|nodes| nodes.is_migration_over = true);

    let error = server.join("10.0.0.2:2").await.unwrap_err();
    assert!(error.message().contains("swarmd-pair enable"), "{error}");
    assert_eq!(member.configuration().len(), 1);

    // A learner stands in for the Engine, so that the leader can commit without it.
    member
        .change(ChangeKind::AddLearner, raft_member(2))
        .await
        .unwrap();
    assert_eq!(server.join("10.0.0.2:2").await.unwrap(), 2);
    assert_eq!(member.configuration().member(2).unwrap().addr, "10.0.0.2:2");

    let removed = server.nodes.with(|nodes| nodes.removed_newcomers.clone());
    assert_eq!(removed, ["node2"]);
    member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn member_moves_only_if_no_other_process_runs_at_its_old_address() {
    let server = serve().await;
    let member = &server.node.member;
    member
        .change(ChangeKind::AddLearner, raft_member(2))
        .await
        .unwrap();

    let new_addr = "10.0.0.2:6";
    for (found, old_addr, moves) in [
        ("nothing", "10.0.0.2:1", true),
        ("the same process", "10.0.0.2:2377", true),
        ("another node", "10.0.0.9:5", true),
        ("the original", "10.0.0.2:5", false),
        ("an unhealthy process", "10.0.0.2:7", false),
    ] {
        let at_old_addr = RaftMember {
            addr: old_addr.into(),
            ..raft_member(2)
        };
        member.update_member(at_old_addr).await.unwrap();

        assert_eq!(
            server.join(new_addr).await.ok(),
            moves.then_some(2),
            "{found}"
        );
        let has_moved = member.configuration().member(2).unwrap().addr == new_addr;
        assert_eq!(has_moved, moves, "{found}");
    }
    member.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn wiped_voter_of_two_is_refused_before_its_removal_is_proposed() {
    let server = serve().await;
    let member = &server.node.member;
    member
        .change(ChangeKind::Add, raft_member(2))
        .await
        .unwrap();
    let last_index = member.status().last;

    let error = server.join("10.0.0.2:2377").await.unwrap_err();
    assert!(error.message().starts_with("a group of two"), "{error}");
    assert_eq!(member.status().last, last_index);
    member.stop().await.unwrap();
}

/// An outbox for which member 3 is a Docker Engine.
struct EnginePeer {
    is_reachable: bool,
}

impl Outbox for EnginePeer {
    fn send(&mut self, _: Vec<Message>) {}

    fn is_reachable(&self, _raft_id: u64) -> Option<bool> {
        Some(self.is_reachable)
    }

    fn is_engine(&self, raft_id: u64) -> bool {
        raft_id == 3
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn joiner_beside_an_engine_votes_at_once_unless_a_member_is_down() {
    for is_reachable in [true, false] {
        let server = serve_member(leader_with(EnginePeer { is_reachable }).await).await;
        let member = &server.node.member;
        // A learner stands in for the Engine, so that the leader can commit without it.
        member
            .change(ChangeKind::AddLearner, raft_member(3))
            .await
            .unwrap();

        let result = server.join("10.0.0.2:2377").await;
        assert_eq!(result.is_ok(), is_reachable, "{result:?}");
        let voters = member.configuration().voters().count();
        assert_eq!(voters, 1 + usize::from(is_reachable));
        member.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn only_an_allowed_engine_in_a_group_of_two_may_join_without_a_leader() {
    for (case, allow_engines, is_swarmd, voters) in [
        ("Engines are not allowed", false, false, 2),
        ("not an Engine", true, true, 2),
        ("group of three", true, false, 3),
    ] {
        let (hard_state, entries) = initial_log(&Vec::from_iter((1..=voters).map(raft_member)));
        let node = TestMember::start(MemLog::new(hard_state, entries), Default::default());
        wait_until(case, || node.member.status().applied >= voters).await;
        let server = serve_with(node, allow_engines).await;

        let addr = raft_member(2).addr;
        let request = if is_swarmd {
            handshake::Hello::default().request(JoinRequest { addr })
        } else {
            tonic::Request::new(JoinRequest { addr })
        };
        let mut membership = RaftMembershipClient::new(server.channel.clone());
        let error = membership.join(request).await.expect_err(case);
        assert_eq!(error.code(), Code::FailedPrecondition, "{case}");
        server.node.member.stop().await.unwrap();
    }
}
