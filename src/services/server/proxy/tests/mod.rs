//! Two managers with real connections between them: what is passed on, as whom, and what happens when the
//! leader goes away; and the look-up alone, in virtual time.

mod table;

use std::convert::Infallible;
use std::pin::Pin;

use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::server::NamedService;
use tonic::service::Routes;
use tower::ServiceExt as _;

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
use crate::identity::Caller;
use crate::identity::auth::authorize::Authorizer;
use crate::identity::testutil::{TestCluster, TestNode};
use crate::identity::tls::connect;
use crate::raft::Leadership;
use crate::services::control::Member;
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::{Listener, bind_remote, serve};

/// A group that is what the test says.
struct FakeGroup {
    raft_id: u64,
    leadership: watch::Sender<Leadership>,
    members: Mutex<Option<Vec<Member>>>,
}

impl FakeGroup {
    fn new(raft_id: u64) -> Arc<FakeGroup> {
        Arc::new(FakeGroup {
            raft_id,
            leadership: watch::Sender::new(Leadership::Follower { leader: None }),
            members: Mutex::new(Some(Vec::new())),
        })
    }

    fn leader_is(&self, leader: Option<u64>) {
        self.leadership
            .send_replace(Leadership::Follower { leader });
    }

    fn leads(&self) {
        self.leadership.send_replace(Leadership::Leader { term: 3 });
    }

    fn knows(&self, raft_id: u64, addr: &str, reachable: bool) {
        let member = Member {
            raft_id,
            node_id: format!("node{raft_id}"),
            addr: addr.to_owned(),
            leader: false,
            learner: false,
            reachable,
        };
        let mut members = self.members.lock();
        let members = members.get_or_insert_default();
        members.retain(|known| known.raft_id != raft_id);
        members.push(member);
    }
}

impl Group for FakeGroup {
    fn raft_id(&self) -> u64 {
        self.raft_id
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    fn members(&self) -> Option<Vec<Member>> {
        self.members.lock().clone()
    }
}

/// One request as a service saw it.
struct Seen {
    path: String,
    caller: Caller,
    headers: HeaderMap,
    bytes: usize,
}

/// How the services of a manager answer.
#[derive(Clone, Default)]
struct Behaviour {
    /// No answer at all.
    hang: bool,
    /// Answers with one message and keeps the stream open.
    open: bool,
    /// Bytes that follow the message.
    more: usize,
}

/// Every service of a manager: notes who asks, and answers with an empty message.
#[derive(Clone)]
struct Witness {
    seen: mpsc::UnboundedSender<Seen>,
    behaviour: Arc<Mutex<Behaviour>>,
}

/// An answer of one empty message.
struct Answer {
    frames: Vec<Frame<Bytes>>,
    open: bool,
}

impl HttpBody for Answer {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.frames.pop() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None if self.open => Poll::Pending,
            None => Poll::Ready(None),
        }
    }
}

impl Witness {
    async fn answer(self, request: Request<Body>) -> Response<Body> {
        let (parts, mut body) = request.into_parts();
        let mut bytes = 0;
        while let Some(Ok(frame)) =
            std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
        {
            bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        let _ = self.seen.send(Seen {
            path: parts.uri.path().to_owned(),
            caller: parts.extensions.get::<Caller>().unwrap().clone(),
            headers: parts.headers,
            bytes,
        });
        let behaviour = self.behaviour.lock().clone();
        if behaviour.hang {
            std::future::pending::<()>().await;
        }
        let mut trailers = HeaderMap::new();
        Status::ok("").add_header(&mut trailers).unwrap();
        let mut frames = vec![Frame::data(vec![0_u8; 5 + behaviour.more].into())];
        if !behaviour.open {
            frames.insert(0, Frame::trailers(trailers));
        }
        let body = Answer {
            frames,
            open: behaviour.open,
        };
        let response = Response::builder().header("content-type", "application/grpc");
        response.body(Body::new(body)).unwrap()
    }
}

macro_rules! named_witness {
    ($($name:ident = $service:literal;)+) => {
        $(#[derive(Clone)]
        struct $name(Witness);

        impl NamedService for $name {
            const NAME: &'static str = $service;
        }

        impl Service<Request<Body>> for $name {
            type Response = Response<Body>;
            type Error = Infallible;
            type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

            fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: Request<Body>) -> Self::Future {
                let witness = self.0.clone();
                Box::pin(async move { Ok(witness.answer(request).await) })
            }
        })+
    };
}

named_witness! {
    DispatcherWitness = "docker.swarmkit.v1.Dispatcher";
    NodeCaWitness = "docker.swarmkit.v1.NodeCA";
    LogBrokerWitness = "docker.swarmkit.v1.LogBroker";
    MembershipWitness = "docker.swarmkit.v1.RaftMembership";
    ControlWitness = "docker.swarmkit.v1.Control";
}

/// A manager that serves, with its proxy.
struct Manager {
    group: Arc<FakeGroup>,
    node: TestNode,
    address: String,
    socket: std::path::PathBuf,
    seen: mpsc::UnboundedReceiver<Seen>,
    behaviour: Arc<Mutex<Behaviour>>,
    proxy: Arc<Proxy>,
    stop: CancellationToken,
}

impl Manager {
    async fn start(cluster: &TestCluster, raft_id: u64) -> Manager {
        let node = cluster.node(&format!("node{raft_id}"), Role::Manager);
        let group = FakeGroup::new(raft_id);
        let (sender, seen) = mpsc::unbounded_channel();
        let behaviour = Arc::<Mutex<Behaviour>>::default();
        let witness = Witness {
            seen: sender,
            behaviour: behaviour.clone(),
        };
        let routes = Routes::new(DispatcherWitness(witness.clone()))
            .add_service(NodeCaWitness(witness.clone()))
            .add_service(LogBrokerWitness(witness.clone()))
            .add_service(MembershipWitness(witness.clone()))
            .add_service(ControlWitness(witness));
        let stop = CancellationToken::new();
        let removed = |node_id: &str| node_id == "removed";
        let authorizer = Arc::new(Authorizer::new(node.security.clone(), removed));
        let tick = Duration::from_millis(100);
        let lookup = LeaderLookup::new(group.clone(), tick, str::to_owned);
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
                stop.clone(),
            ));
        }
        Manager {
            group,
            node,
            address,
            socket,
            seen,
            behaviour,
            proxy,
            stop,
        }
    }

    async fn dial(&self, node: &TestNode) -> tonic::transport::Channel {
        let dialled = connect::connect_manager(&node.security, &self.address).await;
        dialled.unwrap()
    }

    async fn saw(&mut self) -> Seen {
        self.seen.recv().await.unwrap()
    }
}

/// A leader, 1, and a follower, 2, which knows it.
async fn pair() -> (TestCluster, Manager, Manager) {
    let cluster = TestCluster::new();
    let leader = Manager::start(&cluster, 1).await;
    let follower = Manager::start(&cluster, 2).await;
    leader.group.leads();
    follower.group.knows(1, &leader.address, true);
    follower.group.leader_is(Some(1));
    (cluster, leader, follower)
}

fn heartbeat() -> HeartbeatRequest {
    HeartbeatRequest {
        session_id: "s".into(),
    }
}

// A unary call, a server stream and a client stream; the worker stays that worker.
#[tokio::test]
async fn every_kind_of_call_is_passed_on_as_its_caller() {
    let (cluster, mut leader, follower) = pair().await;
    let worker = cluster.node("worker", Role::Worker);
    let channel = follower.dial(&worker).await;

    let mut dispatcher = DispatcherClient::new(channel.clone());
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    let seen = leader.saw().await;
    assert_eq!(seen.path, "/docker.swarmkit.v1.Dispatcher/Heartbeat");
    assert_eq!(seen.caller.node_id, "worker");
    assert_eq!(seen.caller.forwarded_by.as_deref(), Some("node2"));
    assert_eq!(
        seen.caller.remote_addr.unwrap().ip().to_string(),
        "127.0.0.1"
    );
    assert_eq!(seen.bytes, 5 + 3, "one message");

    let session = dispatcher.session(SessionRequest::default()).await.unwrap();
    let mut messages = session.into_inner();
    assert!(messages.message().await.unwrap().is_some());
    assert!(messages.message().await.unwrap().is_none());
    assert_eq!(leader.saw().await.caller.node_id, "worker");

    let logs = (0..3).map(|_| PublishLogsMessage::default());
    LogBrokerClient::new(channel)
        .publish_logs(futures::stream::iter(logs))
        .await
        .unwrap();
    let seen = leader.saw().await;
    assert_eq!((seen.caller.node_id.as_str(), seen.bytes), ("worker", 15));
}

// An anonymous joiner is not taken for the follower that passes its call on.
#[tokio::test]
async fn a_stranger_stays_a_stranger() {
    let (_cluster, mut leader, follower) = pair().await;
    let clock = follower.node.security.clock().clone();
    let anonymous = connect::Protection::unverified(&clock).unwrap();
    let address = connect::Address::tcp(&follower.address);
    let channel = connect::connect(&address, anonymous).await.unwrap();
    let request = IssueNodeCertificateRequest {
        token: "token".into(),
        ..Default::default()
    };
    let mut client = NodeCaClient::new(channel);
    client.issue_node_certificate(request).await.unwrap();
    let seen = leader.saw().await;
    assert_eq!((seen.caller.role, seen.caller.node_id.as_str()), (None, ""));
    assert_eq!(seen.caller.forwarded_by.as_deref(), Some("node2"));
}

// Whoever reaches the port can begin large requests and never end them.
#[tokio::test]
async fn strangers_take_no_room_from_members() {
    let (cluster, _leader, follower) = pair().await;
    let clock = follower.node.security.clock().clone();
    let anonymous = connect::Protection::unverified(&clock).unwrap();
    let address = connect::Address::tcp(&follower.address);
    let mut channel = connect::connect(&address, anonymous).await.unwrap();
    // The announced length, and half of what it says.
    let mut begun = vec![0; 5 + 2 * 1024 * 1024];
    begun[1..5].copy_from_slice(&(4_u32 * 1024 * 1024).to_be_bytes());
    let body = Answer {
        frames: vec![Frame::data(begun.into())],
        open: true,
    };
    let request = Request::post(HEARTBEAT)
        .header("content-type", "application/grpc")
        .body(Body::new(body))
        .unwrap();
    let stranger = tokio::spawn(async move { channel.ready().await.unwrap().call(request).await });
    let kept = || body::STRANGERS_KIB_MAX - follower.proxy.kept_of_strangers.left();
    let arrived = async {
        while kept() < 2 * 1024 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let arrived = tokio::time::timeout(Duration::from_secs(10), arrived);
    arrived.await.expect("the request is kept where it belongs");
    assert_eq!(follower.proxy.kept.left(), body::KEPT_KIB_MAX);
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    stranger.abort();
}

/// Begins so many requests of nearly 4 MiB that never end. Each task returns what it is answered.
fn begin_without_end(
    channel: &tonic::transport::Channel,
    path: &'static str,
    count: usize,
) -> tokio::task::JoinSet<Status> {
    // The length of the longest message, and nearly all of it.
    let mut begun = vec![0; 4 * 1024 * 1024];
    begun[1..5].copy_from_slice(&(4_u32 * 1024 * 1024).to_be_bytes());
    let begun = Bytes::from(begun);
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..count {
        let body = Answer {
            frames: vec![Frame::data(begun.clone())],
            open: true,
        };
        let request = Request::post(path)
            .header("content-type", "application/grpc")
            .body(Body::new(body))
            .unwrap();
        let mut channel = channel.clone();
        calls.spawn(async move {
            let answer = channel.ready().await.unwrap().call(request).await;
            Status::from_header_map(answer.unwrap().headers()).unwrap()
        });
    }
    calls
}

/// The first answer to one of these.
async fn first_answer(calls: &mut tokio::task::JoinSet<Status>) -> Status {
    let answer = tokio::time::timeout(Duration::from_secs(30), calls.join_next()).await;
    answer.expect("an answer").unwrap().unwrap()
}

// The leader has no other manager before it that would keep them.
#[tokio::test]
async fn requests_that_never_end_do_not_fill_the_leader() {
    let (cluster, leader, _follower) = pair().await;
    let clock = leader.node.security.clock().clone();
    let anonymous = connect::Protection::unverified(&clock).unwrap();
    let address = connect::Address::tcp(&leader.address);
    let stranger = connect::connect(&address, anonymous).await.unwrap();
    let worker = leader.dial(&cluster.node("worker", Role::Worker)).await;
    // What is open to everybody is open to it too.
    let removed = leader.dial(&cluster.node("removed", Role::Manager)).await;
    let join = "/docker.swarmkit.v1.NodeCA/IssueNodeCertificate";
    let mut begun = Vec::new();
    for (channel, path, kib_max) in [
        (stranger, join, body::STRANGERS_KIB_MAX),
        (worker, HEARTBEAT, body::KEPT_KIB_MAX),
        (removed, join, body::KEPT_KIB_MAX),
    ] {
        let mut calls = begin_without_end(&channel, path, kib_max / 4096 + 1);
        let refused = first_answer(&mut calls).await;
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
        begun.push(calls);
    }
    // There is room for the others meanwhile.
    assert!(leader.proxy.kept.left() >= body::KEPT_KIB_MAX / 2);
    let other = cluster.node("other", Role::Worker);
    let mut dispatcher = DispatcherClient::new(leader.dial(&other).await);
    dispatcher.heartbeat(heartbeat()).await.unwrap();
}

// A node that has gone mad, or whoever has its certificate.
#[tokio::test]
async fn one_worker_leaves_room_for_the_others() {
    let (cluster, _leader, follower) = pair().await;
    let [mad, other] = ["mad", "other"].map(|id| cluster.node(id, Role::Worker));
    let mad = follower.dial(&mad).await;
    let mut calls = begin_without_end(&mad, HEARTBEAT, body::KEPT_KIB_MAX / 4 / 4096 + 1);
    let refused = first_answer(&mut calls).await;
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(follower.proxy.kept.left() >= body::KEPT_KIB_MAX / 4 * 3);
    let mut dispatcher = DispatcherClient::new(follower.dial(&other).await);
    dispatcher.heartbeat(heartbeat()).await.unwrap();
}

// The leader judges, also what a worker claims to be.
#[tokio::test]
async fn a_worker_gains_nothing_through_a_follower() {
    let (cluster, mut leader, follower) = pair().await;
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
    let mut through = RaftMembershipClient::new(follower.dial(&worker).await);
    let refused = through.join(join()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(refused.message().contains("unauthorized forwarded role"));

    let mut direct = RaftMembershipClient::new(leader.dial(&worker).await);
    let refused = direct.join(join()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(refused.message().contains("unauthorized forwarder role"));

    // What it may call it calls as itself.
    let mut heartbeat = tonic::Request::new(heartbeat());
    *heartbeat.metadata_mut() = join().metadata().clone();
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    dispatcher.heartbeat(heartbeat).await.unwrap();
    assert_eq!(leader.saw().await.caller.node_id, "worker");
}

// A removed node is refused on the leader and through a follower.
#[tokio::test]
async fn a_removed_node_is_refused_through_a_follower() {
    let (cluster, leader, follower) = pair().await;
    let removed = cluster.node("removed", Role::Worker);
    for manager in [&leader, &follower] {
        let mut dispatcher = DispatcherClient::new(manager.dial(&removed).await);
        let refused = dispatcher.heartbeat(heartbeat()).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied);
        assert!(
            refused.message().contains("removed from swarm"),
            "{refused}"
        );
    }
}

// A call is passed on once.
#[tokio::test]
async fn a_call_is_not_passed_on_twice() {
    let (cluster, mut leader, follower) = pair().await;
    let manager = cluster.node("node3", Role::Manager);
    let mut request = tonic::Request::new(JoinRequest::default());
    let redirect = "192.0.2.1:1".parse().unwrap();
    request.metadata_mut().insert("redirect", redirect);
    let mut client = RaftMembershipClient::new(follower.dial(&manager).await);
    let refused = client.join(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_eq!(
        refused.message(),
        "more than one redirect to leader from: 192.0.2.1:1"
    );
    // A follower whose leader turns out to be none looks again, until it is told who is.
    let third = Manager::start(&cluster, 3).await;
    third.group.knows(1, &leader.address, true);
    third.group.leader_is(Some(1));
    follower.group.knows(3, &third.address, true);
    follower.group.leader_is(Some(3));
    let call = tokio::spawn(async move { client.join(JoinRequest::default()).await });
    let changes = follower.group.clone();
    tokio::time::sleep(Duration::from_millis(20)).await;
    changes.leader_is(Some(1));
    call.await.unwrap().unwrap();
    let seen = leader.saw().await;
    assert_eq!(seen.caller.node_id, "node3");
}

// Control calls are local on the remote port and go to the leader from the control socket.
#[tokio::test]
async fn the_control_socket_speaks_as_its_manager() {
    let (cluster, mut leader, mut follower) = pair().await;
    let channel = connect::connect_control(&follower.socket).await.unwrap();
    let mut control = ControlClient::new(channel);
    let mut request = tonic::Request::new(UpdateNodeRequest::default());
    let lie = "true".parse().unwrap();
    request.metadata_mut().insert("forwarded_cert", lie);
    control.update_node(request).await.unwrap();
    let seen = leader.saw().await;
    assert_eq!(seen.caller.node_id, "node2");
    assert_eq!(seen.caller.forwarded_by, None);
    assert!(!seen.headers.contains_key("redirect"));

    let manager = cluster.node("node3", Role::Manager);
    let mut remote = ControlClient::new(follower.dial(&manager).await);
    remote
        .list_nodes(ListNodesRequest::default())
        .await
        .unwrap();
    assert_eq!(follower.saw().await.caller.node_id, "node3");

    // A reader that takes old answers gets them here; a writer does not get around the leader.
    let stale = |path: &str| {
        let mut request = Request::builder().uri(path).body(()).unwrap();
        request
            .headers_mut()
            .insert(METADATA_READ, READ_LOCAL.parse().unwrap());
        let local = Connection::local(CancellationToken::new());
        request.extensions_mut().insert(local);
        for_the_leader(&request).is_none()
    };
    assert!(stale("/docker.swarmkit.v1.Control/ListNodes"));
    assert!(!stale("/docker.swarmkit.v1.Control/UpdateNode"));
}

// The leader is lost while it works on a call.
#[tokio::test]
async fn a_call_whose_leader_dies_is_finished_by_the_next() {
    let (cluster, mut leader, mut follower) = pair().await;
    let worker = cluster.node("worker", Role::Worker);
    leader.behaviour.lock().hang = true;
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let call = tokio::spawn(async move { dispatcher.heartbeat(heartbeat()).await });
    leader.saw().await;
    // It is here that leadership goes to: the call is answered by the local services.
    follower.group.leads();
    call.await.unwrap().unwrap();
    let seen = follower.saw().await;
    assert_eq!(seen.caller.node_id, "worker");
    assert_eq!(seen.caller.forwarded_by, None);
}

#[tokio::test]
async fn a_write_whose_outcome_is_unknown_is_not_repeated() {
    let (_cluster, mut leader, mut follower) = pair().await;
    leader.behaviour.lock().hang = true;
    let channel = connect::connect_control(&follower.socket).await.unwrap();
    let mut control = ControlClient::new(channel);
    let call = tokio::spawn(async move { control.update_node(UpdateNodeRequest::default()).await });
    leader.saw().await;
    follower.group.leads();
    let failed = call.await.unwrap().unwrap_err();
    assert_eq!(failed.code(), Code::Unavailable);
    assert!(
        failed.message().contains("UpdateNode is not known"),
        "{failed}"
    );
    assert!(follower.seen.try_recv().is_err(), "it was done once");
}

#[tokio::test]
async fn a_call_waits_for_a_leader_that_cannot_be_reached() {
    let (cluster, mut leader, follower) = pair().await;
    let worker = cluster.node("worker", Role::Worker);
    // Nobody listens there.
    follower.group.knows(4, "127.0.0.1:1", true);
    follower.group.leader_is(Some(4));
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let call = tokio::spawn(async move { dispatcher.heartbeat(heartbeat()).await });
    tokio::time::sleep(Duration::from_millis(20)).await;
    follower.group.leader_is(Some(1));
    call.await.unwrap().unwrap();
    assert_eq!(leader.saw().await.caller.node_id, "worker");
}

// A machine that is gone answers nothing, and what comes for the next leader waits behind the attempt to reach it.
#[tokio::test]
async fn a_leader_that_is_silent_holds_nobody_up_when_another_one_leads() {
    let (cluster, _leader, follower) = pair().await;
    let worker = cluster.node("worker", Role::Worker);
    // The system takes connections, and nobody answers on them.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    follower.group.knows(4, &address, true);
    follower.group.leader_is(Some(4));
    let dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let calls = (0..3).map(|_| {
        let mut dispatcher = dispatcher.clone();
        tokio::spawn(async move { dispatcher.heartbeat(heartbeat()).await })
    });
    let calls: Vec<_> = calls.collect();
    tokio::time::sleep(Duration::from_millis(100)).await;
    follower.group.leader_is(Some(1));
    let answers = futures::future::join_all(calls);
    let answers = tokio::time::timeout(connect::DIAL_TIMEOUT / 2, answers).await;
    for answer in answers.expect("nobody waits for the silent one") {
        answer.unwrap().unwrap();
    }
}

/// Passes connections on to a manager. Over those that there are when it is interrupted nothing comes any more, and
/// neither end is told.
async fn passage(manager: &str, interrupted: CancellationToken) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let manager = manager.to_owned();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = tokio::net::TcpStream::connect(&manager).await.unwrap();
            let until = match interrupted.is_cancelled() {
                true => CancellationToken::new(),
                false => interrupted.clone(),
            };
            tokio::spawn(async move {
                let passing = tokio::io::copy_bidirectional(&mut near, &mut far);
                if until.run_until_cancelled(passing).await.is_none() {
                    std::future::pending::<()>().await;
                }
            });
        }
    });
    address
}

// A system that has sent in vain for a minute waits about as long before it tries again.
#[tokio::test]
async fn a_leader_that_was_out_of_sight_gets_a_new_connection() {
    let (cluster, leader, follower) = pair().await;
    let interrupted = CancellationToken::new();
    let address = passage(&leader.address, interrupted.clone()).await;
    follower.group.knows(1, &address, true);
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    interrupted.cancel();
    follower.group.leader_is(None);
    tokio::task::yield_now().await;
    follower.group.leader_is(Some(1));
    let answer = tokio::time::timeout(Duration::from_secs(5), dispatcher.heartbeat(heartbeat()));
    answer.await.expect("an answer").unwrap();
}

#[tokio::test]
async fn a_call_for_the_leader_before_does_not_cut_off_the_present_one() {
    let (cluster, leader, follower) = pair().await;
    leader.behaviour.lock().open = true;
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let session = dispatcher.session(SessionRequest::default()).await.unwrap();
    let mut messages = session.into_inner();
    assert!(messages.message().await.unwrap().is_some());
    let before = Manager::start(&cluster, 3).await;
    let before = lookup::Peer {
        raft_id: 3,
        addr: before.address,
    };
    let late = follower
        .proxy
        .link
        .send(&before, Request::new(Body::empty()));
    assert!(matches!(late.await, Sent::NotDelivered(_)));
    let next = tokio::time::timeout(Duration::from_millis(100), messages.message());
    assert!(next.await.is_err(), "the session goes on");
    leader.stop.cancel();
}

#[tokio::test]
async fn a_stream_ends_when_another_member_leads() {
    let (cluster, leader, follower) = pair().await;
    leader.behaviour.lock().open = true;
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let session = dispatcher.session(SessionRequest::default()).await.unwrap();
    let mut messages = session.into_inner();
    assert!(messages.message().await.unwrap().is_some());
    // Between two leaders nothing happens to it.
    follower.group.leader_is(None);
    follower.group.leader_is(Some(1));
    let next = messages.message();
    tokio::pin!(next);
    assert!(futures::poll!(&mut next).is_pending());
    follower.group.knows(3, "127.0.0.1:1", true);
    follower.group.leader_is(Some(3));
    let ended = next.await.unwrap_err();
    assert_eq!(ended.code(), Code::Unavailable);
    leader.stop.cancel();
}

// Hung agents, say. All calls share one connection to the leader.
#[tokio::test]
async fn readers_that_stand_still_hold_up_nobody_else() {
    let (cluster, leader, follower) = pair().await;
    let worker = cluster.node("worker", Role::Worker);
    leader.behaviour.lock().more = 8 * 1024 * 1024;
    let mut unread = Vec::new();
    for _ in 0..4 {
        let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
        let session = dispatcher.session(SessionRequest::default()).await.unwrap();
        unread.push((dispatcher, session));
    }
    // Until as much is under way as there is room for.
    tokio::time::sleep(Duration::from_millis(500)).await;
    leader.behaviour.lock().more = 0;
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let answer = tokio::time::timeout(Duration::from_secs(5), dispatcher.heartbeat(heartbeat()));
    answer.await.expect("an answer").unwrap();
    drop(unread);
}

// Agents look for another manager at once; calls that are about to be answered are.
#[tokio::test]
async fn streams_do_not_hold_up_a_manager_that_stops() {
    let (cluster, leader, follower) = pair().await;
    leader.behaviour.lock().open = true;
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    let session = dispatcher.session(SessionRequest::default()).await.unwrap();
    let mut messages = session.into_inner();
    assert!(messages.message().await.unwrap().is_some());
    follower.proxy.end_streams();
    let ended = messages.message().await.unwrap_err();
    assert_eq!(ended.code(), Code::Unavailable);
    leader.behaviour.lock().open = false;
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    leader.stop.cancel();
}

#[tokio::test]
async fn a_message_that_is_too_large_is_refused_before_all_of_it_came() {
    let (_cluster, leader, follower) = pair().await;
    let channel = connect::connect_control(&follower.socket).await.unwrap();
    let request = UpdateNodeRequest {
        node_id: "x".repeat(5 * 1024 * 1024),
        ..Default::default()
    };
    let mut control = ControlClient::new(channel);
    let refused = control.update_node(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(refused.message().contains("larger than max"), "{refused}");
    drop(leader);
}

fn lookup(group: &Arc<FakeGroup>) -> LeaderLookup {
    let names = |id: &str| format!("host of {id}");
    LeaderLookup::new(group.clone(), Duration::from_millis(100), names)
}

const HEARTBEAT: &str = "/docker.swarmkit.v1.Dispatcher/Heartbeat";

async fn route_within(lookup: &LeaderLookup, limit: Duration) -> Result<Route, Status> {
    lookup.route(HEARTBEAT, Instant::now() + limit).await
}

// No leader for long: told at once, with what is missing.
#[tokio::test(start_paused = true)]
async fn a_lost_quorum_is_told_at_once() {
    let group = FakeGroup::new(2);
    for (id, reachable) in [(1, false), (2, true), (3, false)] {
        group.knows(id, &format!("10.0.0.{id}:2377"), reachable);
    }
    let lookup = lookup(&group);
    tokio::task::yield_now().await;
    let begin = Instant::now();
    let lost = route_within(&lookup, Duration::from_secs(30)).await;
    let waited = begin.elapsed();
    assert!(
        waited >= LOST && waited < LOST + Duration::from_millis(300),
        "{waited:?}"
    );
    let lost = lost.unwrap_err();
    assert_eq!(lost.code(), Code::Unknown);
    for part in [
        "The swarm does not have a leader.",
        "1 of 3 managers reachable, 2 needed",
        "missing: host of node1 at 10.0.0.1:2377, host of node3 at 10.0.0.3:2377",
        "--force-new-cluster",
    ] {
        assert!(lost.message().contains(part), "{part}: {}", lost.message());
    }
    // Whoever comes later does not wait.
    let begin = Instant::now();
    route_within(&lookup, Duration::from_secs(30))
        .await
        .unwrap_err();
    assert!(begin.elapsed().is_zero());
    // A leader ends it, and the next loss counts from its own beginning.
    group.leader_is(Some(1));
    let leader = Route::Leader(lookup::Peer {
        raft_id: 1,
        addr: "10.0.0.1:2377".into(),
    });
    assert_eq!(route_within(&lookup, LOST).await.unwrap(), leader);
    tokio::task::yield_now().await;
    group.leader_is(None);
    tokio::task::yield_now().await;
    let begin = Instant::now();
    route_within(&lookup, Duration::from_secs(30))
        .await
        .unwrap_err();
    assert!(begin.elapsed() >= LOST);
}

const LOST: Duration = Duration::from_secs(3);

#[tokio::test(start_paused = true)]
async fn the_lookup_waits_for_what_it_needs() {
    let group = FakeGroup::new(2);
    let lookup = lookup(&group);
    // Elected, but not ready.
    group.leader_is(Some(2));
    let waiting = tokio::spawn({
        let lookup = lookup.clone();
        async move { route_within(&lookup, Duration::from_secs(30)).await }
    });
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(!waiting.is_finished());
    group.leads();
    assert_eq!(waiting.await.unwrap().unwrap(), Route::Here);
    // A leader whose address is still on its way.
    group.leader_is(Some(7));
    let late = route_within(&lookup, Duration::from_secs(1)).await;
    assert_eq!(late.unwrap_err().code(), Code::Unavailable);
    group.knows(7, "10.0.0.7:1", true);
    assert!(matches!(
        route_within(&lookup, LOST).await.unwrap(),
        Route::Leader(peer) if peer.addr == "10.0.0.7:1"
    ));
    // Not one of the group.
    *group.members.lock() = None;
    let outside = route_within(&lookup, LOST).await.unwrap_err();
    assert_eq!(outside.code(), Code::Unavailable);
    let join = "/docker.swarmkit.v1.RaftMembership/Join";
    let outside = lookup.route(join, Instant::now() + LOST).await.unwrap_err();
    assert_eq!(outside.code(), Code::FailedPrecondition);
    assert_eq!(
        outside.message(),
        "raft: node is not yet part of a raft cluster"
    );
}
