//! Forwarding between two managers over real connections, and leader lookup in virtual time.

mod hostile;
mod table;

use std::pin::Pin;

use bytes::Bytes;
use futures::FutureExt as _;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::server::NamedService;
use tonic::service::Routes;

use super::*;
use crate::api::roles::Role;
use crate::api::types::control_client::ControlClient;
use crate::api::types::dispatcher_client::DispatcherClient;
use crate::api::types::log_broker_client::LogBrokerClient;
use crate::api::types::node_ca_client::NodeCaClient;
use crate::api::types::raft_membership_client::RaftMembershipClient;
use crate::api::types::{
    HeartbeatRequest, IssueNodeCertificateRequest, JoinRequest, ListNodesRequest,
    PublishLogsMessage, SessionRequest, UpdateNodeRequest,
};
use crate::identity::auth::authorize::Authorizer;
use crate::identity::testutil::{TestCluster, TestNode};
use crate::identity::tls::connect;
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::turn::BACKLOG_MAX;
use crate::services::server::{Listener, bind_remote, serve};
use crate::services::testutil::group::FakeGroup;

/// A request as received by a service.
struct Received {
    path: String,
    caller: Caller,
    /// The address of the TCP connection, which tells a follower's links apart.
    peer: Option<std::net::SocketAddr>,
    headers: HeaderMap,
    bytes: usize,
}

/// The response behavior of a [`Recorder`].
#[derive(Clone, Default)]
struct Behavior {
    /// Never respond.
    hang: bool,
    /// Respond only once this is cancelled.
    until: Option<CancellationToken>,
    /// Send one message and keep the stream open.
    keep_open: bool,
    /// Extra bytes after the message.
    extra_bytes: usize,
    /// Fail with this status.
    error: Option<Status>,
}

/// A stand-in for every service that records requests and responds with an empty message.
#[derive(Clone)]
struct Recorder {
    received: mpsc::UnboundedSender<Received>,
    behavior: Arc<Mutex<Behavior>>,
}

/// A body that yields `frames` from last to first, and can stay open afterwards.
struct FakeBody {
    frames: Vec<Frame<Bytes>>,
    keep_open: bool,
}

impl HttpBody for FakeBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        match self.frames.pop() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None if self.keep_open => Poll::Pending,
            None => Poll::Ready(None),
        }
    }
}

impl Recorder {
    async fn respond(self, request: Request<Body>) -> Response<Body> {
        let (parts, mut body) = request.into_parts();
        let mut bytes = 0;
        while let Some(Ok(frame)) =
            std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
        {
            bytes += frame.data_ref().map_or(0, Bytes::len);
        }

        let _ = self.received.send(Received {
            path: parts.uri.path().to_owned(),
            caller: parts.extensions.get::<Caller>().unwrap().clone(),
            peer: parts.extensions.get::<Connection>().unwrap().remote_addr,
            headers: parts.headers,
            bytes,
        });

        let behavior = self.behavior.lock().clone();
        if behavior.hang {
            std::future::pending::<()>().await;
        }
        if let Some(until) = behavior.until {
            until.cancelled().await;
        }
        if let Some(status) = behavior.error {
            return status.into_http();
        }

        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers).unwrap();
        // Five zero bytes are the gRPC prefix of an empty message.
        let mut frames = vec![Frame::data(vec![0_u8; 5 + behavior.extra_bytes].into())];
        if !behavior.keep_open {
            frames.insert(0, Frame::trailers(trailers));
        }
        let body = FakeBody {
            frames,
            keep_open: behavior.keep_open,
        };
        let response = Response::builder().header("content-type", "application/grpc");
        response.body(Body::new(body)).unwrap()
    }
}

macro_rules! named_recorder {
    ($($name:ident = $service:literal;)+) => {
        $(#[derive(Clone)]
        struct $name(Recorder);

        impl NamedService for $name {
            const NAME: &'static str = $service;
        }

        impl Service<Request<Body>> for $name {
            type Response = Response<Body>;
            type Error = !;
            type Future = BoxFuture<'static, Result<Response<Body>, !>>;

            fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: Request<Body>) -> Self::Future {
                let recorder = self.0.clone();
                Box::pin(async move { Ok(recorder.respond(request).await) })
            }
        })+
    };
}

named_recorder! {
    DispatcherRecorder = "docker.swarmkit.v1.Dispatcher";
    NodeCaRecorder = "docker.swarmkit.v1.NodeCA";
    LogBrokerRecorder = "docker.swarmkit.v1.LogBroker";
    MembershipRecorder = "docker.swarmkit.v1.RaftMembership";
    ControlRecorder = "docker.swarmkit.v1.Control";
}

/// A running server with its proxy.
struct Manager {
    group: Arc<FakeGroup>,
    node: TestNode,
    address: String,
    socket: std::path::PathBuf,
    received: mpsc::UnboundedReceiver<Received>,
    behavior: Arc<Mutex<Behavior>>,
    proxy: Arc<Proxy>,
    stop: CancellationToken,
}

impl Manager {
    async fn start(cluster: &TestCluster, raft_id: u64) -> Manager {
        let node = cluster.node(&format!("node{raft_id}"), Role::Manager);
        let group = FakeGroup::new(raft_id);
        let (sender, received) = mpsc::unbounded_channel();
        let behavior = Arc::<Mutex<Behavior>>::default();
        let recorder = Recorder {
            received: sender,
            behavior: behavior.clone(),
        };

        let routes = Routes::new(DispatcherRecorder(recorder.clone()))
            .add_service(NodeCaRecorder(recorder.clone()))
            .add_service(LogBrokerRecorder(recorder.clone()))
            .add_service(MembershipRecorder(recorder.clone()))
            .add_service(ControlRecorder(recorder));

        let stop = CancellationToken::new();
        let removed = |node_id: &str| Ok(node_id == "removed");
        let authorizer = Arc::new(Authorizer::new(node.security.clone(), removed));
        let lookup = LeaderLookup::new(group.clone(), Duration::from_secs(1), String::new);
        let proxy = Proxy::new(lookup, node.security.clone());

        let remote = bind_remote("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = remote.local_addr().unwrap().to_string();
        let socket = node.dir.path().join("control.sock");
        let control = Listener::Control(ControlSocket::bind(&socket, None).unwrap());
        for listener in [remote, control] {
            tokio::spawn(serve(
                listener,
                node.security.clone(),
                authorizer.clone(),
                Some(proxy.clone()),
                routes.clone(),
                None,
                stop.clone(),
            ));
        }

        Manager {
            group,
            node,
            address,
            socket,
            received,
            behavior,
            proxy,
            stop,
        }
    }

    async fn dial(&self, node: &TestNode) -> tonic::transport::Channel {
        let channel = connect::connect_manager(&node.security, &self.address).await;
        channel.unwrap()
    }

    async fn next_request(&mut self) -> Received {
        self.received.recv().await.unwrap()
    }
}

/// Starts a leader (raft ID 1) and a follower (2).
async fn leader_and_follower() -> (TestCluster, Manager, Manager) {
    let cluster = TestCluster::new();
    let leader = Manager::start(&cluster, 1).await;
    let follower = Manager::start(&cluster, 2).await;
    leader.group.become_leader();
    follower.group.put_member(1, &leader.address, true);
    follower.group.set_leader(Some(1));
    (cluster, leader, follower)
}

fn heartbeat() -> HeartbeatRequest {
    HeartbeatRequest {
        session_id: "s".into(),
    }
}

/// The recorder stands for a service that does not confirm its leadership itself.
#[tokio::test]
async fn unconfirmed_leader_returns_neither_the_answer_nor_the_error_of_a_read() {
    let (_cluster, leader, _follower) = leader_and_follower().await;
    let mut control = ControlClient::new(connect::control_channel(&leader.socket));
    for error in [None, Some(Status::not_found("no such node"))] {
        let own_code = error.as_ref().map(Status::code);
        leader.behavior.lock().error = error;
        for (read_from, expected) in [
            (ReadFrom::Leader, own_code),
            (ReadFrom::Local, Some(Code::Unavailable)),
        ] {
            *leader.group.read_from.lock() = Ok(read_from);
            let result = control.list_nodes(ListNodesRequest::default()).await;
            assert_eq!(result.err().map(|status| status.code()), expected);
        }
    }
}

/// The recorder stands for a service that finds out during the read that its manager is deposed.
#[tokio::test]
async fn deposed_leader_discards_the_result_of_its_local_read() {
    let (_cluster, leader, _follower) = leader_and_follower().await;
    let mut stale = Status::not_found("no such node");
    let metadata = stale.metadata_mut();
    metadata.insert(METADATA_READ, READ_LOCAL.parse().unwrap());
    leader.behavior.lock().error = Some(stale);

    let mut control = ControlClient::new(connect::control_channel(&leader.socket));
    let result = control.list_nodes(ListNodesRequest::default()).await;
    assert_eq!(result.unwrap_err().code(), Code::Unavailable);
}

// Covers unary, server-streaming and client-streaming calls.
#[tokio::test]
async fn forwarded_calls_keep_caller_identity() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let worker = cluster.node("worker", Role::Worker);
    let channel = follower.dial(&worker).await;

    let mut dispatcher = DispatcherClient::new(channel.clone());
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    let received = leader.next_request().await;
    assert_eq!(received.path, "/docker.swarmkit.v1.Dispatcher/Heartbeat");
    assert_eq!(received.caller.node_id, "worker");
    assert_eq!(received.caller.forwarded_by.as_deref(), Some("node2"));
    assert_eq!(
        received.caller.remote_addr.unwrap().ip().to_string(),
        "127.0.0.1"
    );
    assert_eq!(received.bytes, 5 + 3, "the prefix and a 3-byte message");

    let session = dispatcher.session(SessionRequest::default()).await.unwrap();
    let mut messages = session.into_inner();
    assert!(messages.message().await.unwrap().is_some());
    assert!(messages.message().await.unwrap().is_none());
    assert_eq!(leader.next_request().await.caller.node_id, "worker");

    let logs = (0..3).map(|_| PublishLogsMessage::default());
    LogBrokerClient::new(channel)
        .publish_logs(futures::stream::iter(logs))
        .await
        .unwrap();
    let received = leader.next_request().await;
    // Three empty messages, each with its 5-byte gRPC prefix.
    assert_eq!(
        (received.caller.node_id.as_str(), received.bytes),
        ("worker", 15)
    );
}

#[tokio::test]
async fn session_is_in_the_backlog_of_both_managers_only_while_it_waits() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let backlogs = [leader.proxy.backlog.clone(), follower.proxy.backlog.clone()];
    let has_room = |backlog: &Backlog| backlog.wait_for_room().now_or_never().is_some();
    let _others: Vec<_> = (1..BACKLOG_MAX)
        .map(|_| backlogs.each_ref().map(Backlog::enter))
        .collect();
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);

    leader.behavior.lock().keep_open = true;
    let _open = dispatcher.session(SessionRequest::default()).await.unwrap();
    leader.next_request().await;
    assert_eq!(backlogs.each_ref().map(has_room), [true, true]);

    leader.behavior.lock().hang = true;
    let request = SessionRequest::default();
    let call = tokio::spawn(async move { dispatcher.session(request).await.is_ok() });
    leader.next_request().await;
    assert_eq!(backlogs.each_ref().map(has_room), [false, false]);

    call.abort();
    for backlog in &backlogs {
        let room = tokio::time::timeout(Duration::from_secs(30), backlog.wait_for_room());
        room.await.expect("a cancelled call leaves the backlog");
    }
}

// An anonymous caller must not inherit the follower's identity.
#[tokio::test]
async fn anonymous_caller_stays_anonymous() {
    let (_cluster, mut leader, follower) = leader_and_follower().await;
    let clock = follower.node.security.clock().clone();
    let anonymous = connect::TransportSecurity::unverified(&clock).unwrap();
    let address = connect::Address::tcp(&follower.address);
    let channel = connect::connect(&address, anonymous).await.unwrap();
    let request = IssueNodeCertificateRequest {
        token: "token".into(),
        ..Default::default()
    };
    let mut client = NodeCaClient::new(channel);
    client.issue_node_certificate(request).await.unwrap();
    let received = leader.next_request().await;
    assert_eq!(
        (received.caller.role, received.caller.node_id.as_str()),
        (None, "")
    );
    assert_eq!(received.caller.forwarded_by.as_deref(), Some("node2"));
}

#[tokio::test]
async fn worker_cannot_escalate_through_follower() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let worker = cluster.node("worker", Role::Worker);
    let join = || {
        let mut request = tonic::Request::new(JoinRequest::default());
        for (key, value) in [
            ("forwarded_cert", "true"),
            ("forwarded_cert_cn", "node1"),
            ("forwarded_cert_org", cluster.id.as_str()),
            ("forwarded_cert_ou", "swarm-manager"),
            ("redirect", "192.0.2.1:1"),
        ] {
            request.metadata_mut().insert(key, value.parse().unwrap());
        }
        request
    };
    let mut via_follower = RaftMembershipClient::new(follower.dial(&worker).await);
    let rejected = via_follower.join(join()).await.unwrap_err();
    assert_eq!(rejected.code(), Code::PermissionDenied);
    assert!(rejected.message().contains("unauthorized forwarder role"));

    let mut direct = RaftMembershipClient::new(leader.dial(&worker).await);
    let rejected = direct.join(join()).await.unwrap_err();
    assert_eq!(rejected.code(), Code::PermissionDenied);
    assert!(rejected.message().contains("unauthorized forwarder role"));

    let mut forged = tonic::Request::new(heartbeat());
    *forged.metadata_mut() = join().metadata().clone();
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let rejected = dispatcher.heartbeat(forged).await.unwrap_err();
    assert_eq!(rejected.code(), Code::PermissionDenied);

    // Open methods ignore the metadata, and the follower overwrites it.
    let mut forged = tonic::Request::new(IssueNodeCertificateRequest::default());
    *forged.metadata_mut() = join().metadata().clone();
    let mut ca = NodeCaClient::new(follower.dial(&worker).await);
    ca.issue_node_certificate(forged).await.unwrap();
    assert_eq!(leader.next_request().await.caller.node_id, "worker");
}

#[tokio::test]
async fn removed_node_is_denied_directly_and_through_follower() {
    let (cluster, leader, follower) = leader_and_follower().await;
    let removed = cluster.node("removed", Role::Worker);
    for manager in [&leader, &follower] {
        let mut dispatcher = DispatcherClient::new(manager.dial(&removed).await);
        let rejected = dispatcher.heartbeat(heartbeat()).await.unwrap_err();
        assert_eq!(rejected.code(), Code::PermissionDenied);
        assert!(
            rejected.message().contains("removed from swarm"),
            "{rejected}"
        );
    }
}

#[tokio::test]
async fn call_is_not_forwarded_twice() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let manager = cluster.node("node3", Role::Manager);
    let mut request = tonic::Request::new(JoinRequest::default());
    let redirect = "192.0.2.1:1".parse().unwrap();
    request.metadata_mut().insert("redirect", redirect);
    let mut client = RaftMembershipClient::new(follower.dial(&manager).await);
    let rejected = client.join(request).await.unwrap_err();
    assert_eq!(rejected.code(), Code::ResourceExhausted);
    assert_eq!(
        rejected.message(),
        "more than one redirect to leader from: 192.0.2.1:1"
    );
    // The follower takes `third` for the leader, which does not forward the call again. The
    // follower retries until it learns of the real leader.
    let third = Manager::start(&cluster, 3).await;
    third.group.put_member(1, &leader.address, true);
    third.group.set_leader(Some(1));
    follower.group.put_member(3, &third.address, true);
    follower.group.set_leader(Some(3));
    let call = tokio::spawn(async move { client.join(JoinRequest::default()).await });
    let group = follower.group.clone();
    tokio::time::sleep(Duration::from_millis(20)).await;
    group.set_leader(Some(1));
    call.await.unwrap().unwrap();
    let received = leader.next_request().await;
    assert_eq!(received.caller.node_id, "node3");
}

/// A Docker Engine names the worker for which it forwards a call, but may send no `redirect`.
#[tokio::test]
async fn call_that_an_engine_has_forwarded_never_becomes_its_own() {
    let (cluster, mut leader, former_leader) = leader_and_follower().await;
    let engine = cluster.node("engine", Role::Manager);
    let call_through = async |manager: &Manager| {
        let mut request = tonic::Request::new(IssueNodeCertificateRequest::default());
        for (key, value) in [
            ("forwarded_cert", "true"),
            ("forwarded_cert_cn", "worker"),
            ("forwarded_cert_org", cluster.id.as_str()),
            ("forwarded_cert_ou", "swarm-worker"),
        ] {
            request.metadata_mut().insert(key, value.parse().unwrap());
        }
        let mut client = NodeCaClient::new(manager.dial(&engine).await);
        client.issue_node_certificate(request).await
    };

    let refused = call_through(&former_leader).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert!(leader.received.try_recv().is_err());

    call_through(&leader).await.unwrap();
    assert_eq!(leader.next_request().await.caller.node_id, "worker");
}

// A follower forwards Control calls from its control socket, but serves them itself if they arrive
// on its remote port.
#[tokio::test]
async fn control_socket_calls_use_manager_identity() {
    let (cluster, mut leader, mut follower) = leader_and_follower().await;
    let channel = connect::control_channel(&follower.socket);
    let mut control = ControlClient::new(channel);
    let mut request = tonic::Request::new(UpdateNodeRequest::default());
    let forged = "true".parse().unwrap();
    request.metadata_mut().insert("forwarded_cert", forged);
    control.update_node(request).await.unwrap();
    let received = leader.next_request().await;
    assert_eq!(received.caller.node_id, "node2");
    assert_eq!(received.caller.forwarded_by, None);
    assert!(!received.headers.contains_key("redirect"));

    let manager = cluster.node("node3", Role::Manager);
    let mut remote = ControlClient::new(follower.dial(&manager).await);
    remote
        .list_nodes(ListNodesRequest::default())
        .await
        .unwrap();
    assert_eq!(follower.next_request().await.caller.node_id, "node3");

    // Only reads can opt out of forwarding.
    let is_served_locally = |path: &str| {
        let mut request = Request::builder().uri(path).body(()).unwrap();
        request
            .headers_mut()
            .insert(METADATA_READ, READ_LOCAL.parse().unwrap());
        let local = Connection::local(CancellationToken::new());
        request.extensions_mut().insert(local);
        leader_only_method(&request).is_none()
    };
    assert!(is_served_locally("/docker.swarmkit.v1.Control/ListNodes"));
    assert!(!is_served_locally("/docker.swarmkit.v1.Control/UpdateNode"));
}

#[tokio::test]
async fn idempotent_call_is_retried_on_next_leader() {
    let (cluster, mut leader, mut follower) = leader_and_follower().await;
    let worker = cluster.node("worker", Role::Worker);
    leader.behavior.lock().hang = true;
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let call = tokio::spawn(async move { dispatcher.heartbeat(heartbeat()).await });
    leader.next_request().await;
    // The follower becomes the leader and serves the call itself.
    follower.group.become_leader();
    call.await.unwrap().unwrap();
    let received = follower.next_request().await;
    assert_eq!(received.caller.node_id, "worker");
    assert_eq!(received.caller.forwarded_by, None);
}

#[tokio::test]
async fn only_an_idempotent_call_moves_to_a_new_connection_after_the_link_was_down() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let worker = cluster.node("worker", Role::Worker);
    leader.behavior.lock().hang = true;
    let mut control = ControlClient::new(connect::control_channel(&follower.socket));
    let write =
        tokio::spawn(async move { control.update_node(UpdateNodeRequest::default()).await });
    leader.next_request().await;
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    tokio::spawn(async move { dispatcher.heartbeat(heartbeat()).await });
    let first = leader.next_request().await;
    let address = leader.address.clone();
    let flap = async {
        for reachable in [false, true].into_iter().cycle() {
            follower.group.put_member(1, &address, reachable);
            tokio::time::sleep(Duration::from_millis(600)).await;
        }
    };
    let second = tokio::select! {
        request = leader.next_request() => request,
        () = flap => unreachable!(),
    };
    assert_eq!(second.path, first.path);
    assert_ne!(second.peer, first.peer);
    assert!(!write.is_finished());
}

#[tokio::test]
async fn write_with_unknown_outcome_is_not_retried() {
    let (_cluster, mut leader, mut follower) = leader_and_follower().await;
    leader.behavior.lock().hang = true;
    let channel = connect::control_channel(&follower.socket);
    let mut control = ControlClient::new(channel);
    let call = tokio::spawn(async move { control.update_node(UpdateNodeRequest::default()).await });
    leader.next_request().await;
    follower.group.put_member(1, &leader.address, false);
    follower.group.become_leader();
    let failed = tokio::time::timeout(crate::runtime::STALL_TIMEOUT, call).await;
    let failed = failed.expect("a silent leader is given up early");
    let failed = failed.unwrap().unwrap_err();
    assert_eq!(failed.code(), Code::Unavailable);
    assert!(
        failed.message().contains("UpdateNode is not known"),
        "{failed}"
    );
    assert!(follower.received.try_recv().is_err(), "must not be retried");
}

#[tokio::test]
async fn write_gets_the_late_reply_of_a_leader_that_has_handed_over() {
    let (_cluster, mut leader, follower) = leader_and_follower().await;
    let reply = CancellationToken::new();
    leader.behavior.lock().until = Some(reply.clone());
    let mut control = ControlClient::new(connect::control_channel(&follower.socket));
    let call = tokio::spawn(async move { control.update_node(UpdateNodeRequest::default()).await });
    leader.next_request().await;

    follower.group.become_leader();
    tokio::time::sleep(Duration::from_secs(1)).await;
    reply.cancel();
    call.await.unwrap().unwrap();
}

#[tokio::test]
async fn own_write_of_a_leader_that_hands_over_goes_to_its_successor() {
    let (_cluster, mut leader, mut follower) = leader_and_follower().await;
    let reply = CancellationToken::new();
    let not_proposed = crate::storage::ProposeError::NotLeader.into();
    *leader.behavior.lock() = Behavior {
        until: Some(reply.clone()),
        error: Some(crate::services::server::store_status(not_proposed)),
        ..Behavior::default()
    };
    let mut control = ControlClient::new(connect::control_channel(&leader.socket));
    let call = tokio::spawn(async move { control.update_node(UpdateNodeRequest::default()).await });
    leader.next_request().await;

    follower.group.become_leader();
    leader.group.put_member(2, &follower.address, true);
    leader.group.set_leader(Some(2));
    reply.cancel();
    call.await.unwrap().unwrap();
    assert_eq!(follower.next_request().await.caller.node_id, "node1");
}

#[tokio::test]
async fn call_is_retried_while_leader_is_unreachable() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let worker = cluster.node("worker", Role::Worker);
    // A closed port.
    follower.group.put_member(4, "127.0.0.1:1", true);
    follower.group.set_leader(Some(4));
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let call = tokio::spawn(async move { dispatcher.heartbeat(heartbeat()).await });
    tokio::time::sleep(Duration::from_millis(20)).await;
    follower.group.set_leader(Some(1));
    call.await.unwrap().unwrap();
    assert_eq!(leader.next_request().await.caller.node_id, "worker");
}

#[tokio::test]
async fn hanging_dial_is_aborted_on_leader_change() {
    let (cluster, _leader, follower) = leader_and_follower().await;
    let worker = cluster.node("worker", Role::Worker);
    // The kernel accepts connections, but no handshake follows.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    follower.group.put_member(4, &address, true);
    follower.group.set_leader(Some(4));
    let dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let calls = (0..3).map(|_| {
        let mut dispatcher = dispatcher.clone();
        tokio::spawn(async move { dispatcher.heartbeat(heartbeat()).await })
    });
    let calls: Vec<_> = calls.collect();
    tokio::time::sleep(Duration::from_millis(100)).await;
    follower.group.set_leader(Some(1));
    let responses = futures::future::join_all(calls);
    let responses = tokio::time::timeout(connect::DIAL_TIMEOUT / 2, responses).await;
    for response in responses.expect("calls do not wait for the dial timeout") {
        response.unwrap().unwrap();
    }
}

/// Starts a TCP relay to `manager` and returns its address. When `interrupted` is cancelled, the
/// open connections silently stop carrying data. Later connections work.
async fn tcp_relay(manager: &str, interrupted: CancellationToken) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let manager = manager.to_owned();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut upstream = tokio::net::TcpStream::connect(&manager).await.unwrap();
            let until = if interrupted.is_cancelled() {
                CancellationToken::new()
            } else {
                interrupted.clone()
            };
            tokio::spawn(async move {
                let relaying = tokio::io::copy_bidirectional(&mut client, &mut upstream);
                if until.run_until_cancelled(relaying).await.is_none() {
                    std::future::pending::<()>().await;
                }
            });
        }
    });
    address
}

// The follower must dial again even if the same leader returns. After a network outage, TCP
// retransmission backoff could stall the old connection for a long time.
#[tokio::test]
async fn reconnects_after_leaderless_period() {
    let (cluster, leader, follower) = leader_and_follower().await;
    let interrupted = CancellationToken::new();
    let address = tcp_relay(&leader.address, interrupted.clone()).await;
    follower.group.put_member(1, &address, true);
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    interrupted.cancel();
    follower.group.set_leader(None);
    tokio::task::yield_now().await;
    follower.group.set_leader(Some(1));
    let response = tokio::time::timeout(Duration::from_secs(5), dispatcher.heartbeat(heartbeat()));
    response.await.expect("a response").unwrap();
}

#[tokio::test]
async fn reconnects_after_an_outage_that_interrupted_no_call() {
    let (cluster, leader, follower) = leader_and_follower().await;
    let interrupted = CancellationToken::new();
    let address = tcp_relay(&leader.address, interrupted.clone()).await;
    follower.group.put_member(1, &address, true);
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    dispatcher.heartbeat(heartbeat()).await.unwrap();

    // The only call of the outage arrives when the leader is already known to be unreachable.
    interrupted.cancel();
    follower.group.put_member(1, &address, false);
    let route = follower.proxy.leader.route(HEARTBEAT, Instant::now());
    route.await.unwrap_err();

    follower.group.put_member(1, &address, true);
    let response = tokio::time::timeout(Duration::from_secs(5), dispatcher.heartbeat(heartbeat()));
    response.await.expect("a response").unwrap();
}

#[tokio::test]
async fn call_for_old_leader_keeps_current_connection() {
    let (cluster, leader, follower) = leader_and_follower().await;
    leader.behavior.lock().keep_open = true;
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let session = dispatcher.session(SessionRequest::default()).await.unwrap();
    let mut messages = session.into_inner();
    assert!(messages.message().await.unwrap().is_some());
    let old_leader = Manager::start(&cluster, 3).await;
    let old_leader = lookup::Peer {
        raft_id: 3,
        addr: old_leader.address,
    };
    // A delayed call that was routed before the leader changed.
    let late = follower
        .proxy
        .link
        .send(&old_leader, Request::new(Body::empty()), Repeat::Safe);
    assert!(matches!(late.await, SendOutcome::NotDelivered(_)));
    let next = tokio::time::timeout(Duration::from_millis(100), messages.message());
    assert!(next.await.is_err(), "the session stays open");
    leader.stop.cancel();
}

#[tokio::test]
async fn stream_ends_on_leader_change() {
    let (cluster, leader, follower) = leader_and_follower().await;
    leader.behavior.lock().keep_open = true;
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let session = dispatcher.session(SessionRequest::default()).await.unwrap();
    let mut messages = session.into_inner();
    assert!(messages.message().await.unwrap().is_some());
    // Re-electing the same leader does not affect the stream.
    follower.group.set_leader(None);
    follower.group.set_leader(Some(1));
    let next = messages.message();
    tokio::pin!(next);
    assert!(futures::poll!(&mut next).is_pending());
    follower.group.put_member(3, "127.0.0.1:1", true);
    follower.group.set_leader(Some(3));
    let ended = next.await.unwrap_err();
    assert_eq!(ended.code(), Code::Unavailable);
    leader.stop.cancel();
}

// Sessions and heartbeats share one connection to the leader, so unread session messages must not
// use up its flow control window.
#[tokio::test]
async fn stalled_readers_do_not_block_other_calls() {
    let (cluster, leader, follower) = leader_and_follower().await;
    let worker = cluster.node("worker", Role::Worker);
    leader.behavior.lock().extra_bytes = 8 * 1024 * 1024;
    let mut unread = Vec::new();
    for _ in 0..4 {
        let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
        let session = dispatcher.session(SessionRequest::default()).await.unwrap();
        unread.push((dispatcher, session));
    }
    // Let the flow control windows fill.
    tokio::time::sleep(Duration::from_millis(500)).await;
    leader.behavior.lock().extra_bytes = 0;
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let response = tokio::time::timeout(Duration::from_secs(5), dispatcher.heartbeat(heartbeat()));
    response.await.expect("a response").unwrap();
    drop(unread);
}

#[tokio::test]
async fn shutdown_ends_streams_but_not_unary_calls() {
    let (cluster, leader, follower) = leader_and_follower().await;
    leader.behavior.lock().keep_open = true;
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let session = dispatcher.session(SessionRequest::default()).await.unwrap();
    let mut messages = session.into_inner();
    assert!(messages.message().await.unwrap().is_some());
    follower.proxy.end_streams();
    let ended = messages.message().await.unwrap_err();
    assert_eq!(ended.code(), Code::Unavailable);
    leader.behavior.lock().keep_open = false;
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    leader.stop.cancel();
}

#[tokio::test]
async fn oversized_message_is_rejected_early() {
    let (_cluster, leader, follower) = leader_and_follower().await;
    let channel = connect::control_channel(&follower.socket);
    let request = UpdateNodeRequest {
        node_id: "x".repeat(5 * 1024 * 1024),
        ..Default::default()
    };
    let mut control = ControlClient::new(channel);
    let rejected = control.update_node(request).await.unwrap_err();
    assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected}");
    assert!(rejected.message().contains("larger than max"), "{rejected}");
    drop(leader);
}

fn lookup(group: &Arc<FakeGroup>) -> LeaderLookup {
    let explain = || format!("{NO_LEADER} Two are missing");
    LeaderLookup::new(group.clone(), Duration::from_secs(1), explain)
}

const HEARTBEAT: &str = "/docker.swarmkit.v1.Dispatcher/Heartbeat";

async fn route_within(lookup: &LeaderLookup, limit: Duration) -> Result<Route, Status> {
    lookup.route(HEARTBEAT, Instant::now() + limit).await
}

#[tokio::test(start_paused = true)]
async fn call_fails_before_the_election_timeout_only_if_the_others_are_stopped() {
    for (stopped, seconds) in [(true, 3), (false, 10)] {
        let group = FakeGroup::of(&[true, false, false]);
        for member in group.members.lock().iter_mut().flatten().skip(1) {
            member.stopped = stopped;
        }
        let lookup = LeaderLookup::new(group, Duration::from_secs(10), String::new);
        let start = Instant::now();
        lookup
            .route(HEARTBEAT, lookup.deadline())
            .await
            .unwrap_err();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_the_successor_of_an_unreachable_leader() {
    let group = FakeGroup::of(&[true, false, true]);
    group.set_leader(Some(2));
    let lookup = lookup(&group);
    let (route, ()) = tokio::join!(lookup.route(HEARTBEAT, lookup.deadline()), async {
        tokio::time::sleep(Duration::from_secs(12)).await;
        group.become_leader();
    });
    assert_eq!(route.unwrap(), Route::Local);
}

#[tokio::test(start_paused = true)]
async fn quorum_loss_fails_fast_with_the_reason() {
    let group = FakeGroup::new(2);
    for (id, reachable) in [(1, false), (2, true), (3, false)] {
        group.put_member(id, &format!("10.0.0.{id}:2377"), reachable);
    }
    let lookup = lookup(&group);
    tokio::task::yield_now().await;
    let start = Instant::now();
    let lost = route_within(&lookup, Duration::from_secs(30)).await;
    let waited = start.elapsed();
    assert!(
        waited >= QUORUM_LOSS_DELAY && waited < QUORUM_LOSS_DELAY + Duration::from_millis(300),
        "{waited:?}"
    );
    let lost = lost.unwrap_err();
    assert_eq!(lost.code(), Code::Unknown);
    assert_eq!(lost.message(), format!("{NO_LEADER} Two are missing"));
    // Later callers fail immediately.
    let start = Instant::now();
    route_within(&lookup, Duration::from_secs(30))
        .await
        .unwrap_err();
    assert!(start.elapsed().is_zero());
    // Finding a leader resets the time without one, so the next lookup waits the full delay again.
    group.put_member(1, "10.0.0.1:2377", true);
    group.set_leader(Some(1));
    let leader = Route::Leader(lookup::Peer {
        raft_id: 1,
        addr: "10.0.0.1:2377".into(),
    });
    assert_eq!(
        route_within(&lookup, QUORUM_LOSS_DELAY).await.unwrap(),
        leader
    );
    tokio::task::yield_now().await;
    group.set_leader(None);
    tokio::task::yield_now().await;
    let start = Instant::now();
    route_within(&lookup, Duration::from_secs(30))
        .await
        .unwrap_err();
    assert!(start.elapsed() >= QUORUM_LOSS_DELAY);
}

/// Time without a leader after which lookups fail if the quorum is lost.
const QUORUM_LOSS_DELAY: Duration = Duration::from_secs(3);

#[tokio::test(start_paused = true)]
async fn lookup_waits_for_ready_leader_with_address() {
    let group = FakeGroup::new(2);
    let lookup = lookup(&group);
    // This node is elected, but not yet ready to serve.
    group.set_leader(Some(2));
    let waiting = tokio::spawn({
        let lookup = lookup.clone();
        async move { route_within(&lookup, Duration::from_secs(30)).await }
    });
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!waiting.is_finished());
    group.become_leader();
    assert_eq!(waiting.await.unwrap().unwrap(), Route::Local);
    // The leader's address is not known yet.
    group.set_leader(Some(7));
    let late = route_within(&lookup, Duration::from_secs(1)).await;
    assert_eq!(late.unwrap_err().code(), Code::Unavailable);
    group.put_member(7, "10.0.0.7:1", true);
    assert!(matches!(
        route_within(&lookup, QUORUM_LOSS_DELAY).await.unwrap(),
        Route::Leader(peer) if peer.addr == "10.0.0.7:1"
    ));
    // This node is not a member.
    *group.members.lock() = None;
    let rejected = route_within(&lookup, QUORUM_LOSS_DELAY).await.unwrap_err();
    assert_eq!(rejected.code(), Code::Unavailable);
    let join = "/docker.swarmkit.v1.RaftMembership/Join";
    let rejected = lookup
        .route(join, Instant::now() + QUORUM_LOSS_DELAY)
        .await
        .unwrap_err();
    assert_eq!(rejected.code(), Code::FailedPrecondition);
    assert_eq!(
        rejected.message(),
        "raft: node is not yet part of a raft cluster"
    );
}
