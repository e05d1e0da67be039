//! Hostile clients on real connections, directly and through a follower.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::Channel;

use super::*;
use crate::api::types::NodeCertificateStatusRequest;
use crate::identity::{Clock, tls};
use crate::runtime::processors;
use crate::services::server::DRAIN_TIMEOUT;
use crate::services::server::accept::{
    ANONYMOUS, HANDSHAKE_BYTES_MAX, HANDSHAKES_PER_ADDRESS, WORKER,
};
use crate::services::server::turn::ADMISSION_BURST_PER_PROCESSOR;

const STATUS: &str = "/docker.swarmkit.v1.NodeCA/NodeCertificateStatus";

fn anonymous_config(cluster: &TestCluster) -> Arc<rustls::ClientConfig> {
    Arc::new(tls::anonymous_client_config(&cluster.root, &Clock::system()).unwrap())
}

async fn dial_anonymously(manager: &Manager) -> NodeCaClient<Channel> {
    let transport = connect::TransportSecurity::unverified(&Clock::system()).unwrap();
    let address = connect::Address::tcp(&manager.address);
    NodeCaClient::new(connect::connect(&address, transport).await.unwrap())
}

/// Connects from 127.0.0.`host`.
async fn tcp_from(host: u8, manager: &Manager) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    let source = SocketAddr::from((Ipv4Addr::new(127, 0, 0, host), 0));
    socket.bind(source).unwrap();
    let address = manager.address.parse().unwrap();
    socket.connect(address).await.unwrap()
}

async fn tls_from(
    host: u8,
    manager: &Manager,
    config: &Arc<rustls::ClientConfig>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let stream = tcp_from(host, manager).await;
    let name = rustls_pki_types::ServerName::try_from("swarm-manager").unwrap();
    let connector = TlsConnector::from(config.clone());
    connector.connect(name, stream).await
}

/// Opens silent connections until one is refused, and returns the others.
async fn fill(
    host: u8,
    manager: &Manager,
    config: &Arc<rustls::ClientConfig>,
) -> Vec<TlsStream<TcpStream>> {
    let mut streams = Vec::new();
    loop {
        let mut stream = tls_from(host, manager, config).await.unwrap();
        // The server sends its HTTP/2 settings on a connection that it serves.
        if stream.read_u8().await.is_err() {
            return streams;
        }
        streams.push(stream);
        assert!(streams.len() < 1000, "connections are not limited");
    }
}

/// Stops the clock until the result is dropped: tokio does not auto-advance a paused clock while a
/// blocking task runs. The 120 s limit only ends a failing test.
fn hold_clock() -> std::sync::mpsc::Sender<()> {
    let (guard, released) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || released.recv_timeout(Duration::from_secs(120)));
    guard
}

fn certificate_status(node_id: String) -> NodeCertificateStatusRequest {
    NodeCertificateStatusRequest { node_id }
}

#[tokio::test]
async fn large_requests_and_errors_leave_the_link_intact() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let worker = follower.dial(&cluster.node("worker", Role::Worker)).await;
    let mut dispatcher = DispatcherClient::new(worker);
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    let link = leader.next_request().await.peer;

    let mut anonymous = dial_anonymously(&follower).await;
    let huge = "x".repeat(1 << 20);
    let request = certificate_status(huge.clone());
    let refused = anonymous.node_certificate_status(request).await;
    assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
    assert!(leader.received.try_recv().is_err(), "it is not forwarded");

    leader.behavior.lock().error = Some(Status::not_found(format!("node {huge} not found")));
    let failed = dispatcher.heartbeat(heartbeat()).await.unwrap_err();
    assert_eq!(failed.code(), Code::NotFound);
    assert!(failed.message().len() <= 2048 && failed.message().ends_with("x not found"));
    leader.next_request().await;

    leader.behavior.lock().error = None;
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    assert_eq!(leader.next_request().await.peer, link);
}

#[tokio::test]
async fn anonymous_calls_have_their_own_link() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let worker = follower.dial(&cluster.node("worker", Role::Worker)).await;
    let mut links = Vec::new();
    for mut client in [NodeCaClient::new(worker), dial_anonymously(&follower).await] {
        let request = certificate_status("node".into());
        client.node_certificate_status(request).await.unwrap();
        links.push(leader.next_request().await.peer);
    }
    assert_ne!(links[0], links[1]);
}

#[tokio::test]
async fn expired_deadline_opens_no_new_link() {
    let (cluster, mut leader, follower) = leader_and_follower().await;
    let worker = cluster.node("worker", Role::Worker);
    let mut dispatcher = DispatcherClient::new(follower.dial(&worker).await);
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    let link = leader.next_request().await.peer;
    leader.behavior.lock().hang = true;
    let peer = lookup::Peer {
        raft_id: 1,
        addr: leader.address.clone(),
    };
    let request = Request::post(HEARTBEAT).header("grpc-timeout", "1n");
    let request = request.body(Body::empty()).unwrap();
    let outcome = follower.proxy.link.send(&peer, request, Repeat::Safe).await;
    assert!(matches!(outcome, SendOutcome::Unknown(_)));
    leader.behavior.lock().hang = false;
    dispatcher.heartbeat(heartbeat()).await.unwrap();
    let last = std::iter::from_fn(|| leader.received.try_recv().ok()).last();
    assert_eq!(last.unwrap().peer, link);
}

#[tokio::test]
async fn untrusted_call_keeps_only_needed_metadata() {
    let (cluster, mut leader, _follower) = leader_and_follower().await;
    for (role, is_trusted) in [(Role::Worker, false), (Role::Manager, true)] {
        let mut request = tonic::Request::new(heartbeat());
        for (key, value) in [
            ("grpc-timeout", "500S".to_owned()),
            ("padding", "x".to_owned()),
            ("swarm-engine-token", "x".repeat(129)),
        ] {
            request.metadata_mut().insert(key, value.parse().unwrap());
        }
        let mut dispatcher = DispatcherClient::new(leader.dial(&cluster.node("n", role)).await);
        dispatcher.heartbeat(request).await.unwrap();
        let headers = leader.next_request().await.headers;
        assert_eq!(headers["grpc-timeout"], "500S");
        assert_eq!(headers.contains_key("padding"), is_trusted);
        assert_eq!(headers.contains_key("swarm-engine-token"), is_trusted);
    }
}

#[tokio::test]
async fn refused_log_stream_reports_the_cause_through_a_follower() {
    let (cluster, _leader, follower) = leader_and_follower().await;
    let worker = follower.dial(&cluster.node("worker", Role::Worker)).await;
    let oversized = PublishLogsMessage {
        subscription_id: "x".repeat(5 << 20),
        ..Default::default()
    };
    let messages = futures::stream::iter([PublishLogsMessage::default(), oversized]);
    let refused = LogBrokerClient::new(worker).publish_logs(messages).await;
    assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
}

#[tokio::test(start_paused = true)]
async fn anonymous_connection_holds_few_unread_responses() {
    let _clock = hold_clock();
    let (cluster, mut leader, _follower) = leader_and_follower().await;
    let stream = tls_from(2, &leader, &anonymous_config(&cluster)).await;
    let mut builder = h2::client::Builder::new();
    // With a window of one byte, the server accepts a response for sending but cannot finish.
    builder.initial_window_size(1).initial_max_send_streams(1);
    let handshake = builder.handshake::<_, Bytes>(stream.unwrap());
    let (mut client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let mut send = |metadata_bytes: usize| {
        let request = Request::post(format!("https://swarm-ca{STATUS}"));
        let request = request.header("padding", "x".repeat(metadata_bytes));
        let request = request.body(()).unwrap();
        client.send_request(request, true).unwrap().0
    };
    let refused = send(ANONYMOUS.header_bytes as usize).await;
    assert!(refused.is_err() || refused.unwrap().status() == 431);
    let mut unread = Vec::new();
    for _ in 0..ANONYMOUS.streams {
        unread.push(send(1).await.unwrap());
        leader.next_request().await;
    }
    assert_eq!(client.current_max_send_streams(), unread.len());
    assert!(leader.received.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn silent_connections_are_limited_and_closed() {
    let clock = hold_clock();
    let (cluster, leader, _follower) = leader_and_follower().await;
    let config = anonymous_config(&cluster);
    let mut silent = Vec::new();
    for host in 2..6 {
        silent.extend(fill(host, &leader, &config).await);
    }
    assert_eq!(silent.len(), 4 * ANONYMOUS.per_client);
    let mut joining = dial_anonymously(&leader).await;
    let request = IssueNodeCertificateRequest::default();
    joining.issue_node_certificate(request).await.unwrap();

    drop(clock);
    let lifetime = ANONYMOUS.lifetime.unwrap() + DRAIN_TIMEOUT;
    tokio::time::sleep(lifetime + Duration::from_secs(1)).await;
    let _clock = hold_clock();
    for mut stream in silent {
        let mut rest = Vec::new();
        let read = tokio::time::timeout(Duration::from_secs(1), stream.read_to_end(&mut rest));
        assert!(read.await.is_ok(), "the server closes the connection");
    }
}

#[tokio::test(start_paused = true)]
async fn crowd_delays_new_clients_but_not_known_managers() {
    let _clock = hold_clock();
    let (cluster, leader, _follower) = leader_and_follower().await;
    let config = cluster.node("peer", Role::Manager).security.client_config();
    let mut first = tls_from(2, &leader, &config).await.unwrap();
    first.read_u8().await.unwrap();
    for _ in 1..ADMISSION_BURST_PER_PROCESSOR * processors() {
        let mut stream = tcp_from(3, &leader).await;
        stream.write_all(b"not TLS").await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
    tokio::select! {
        biased;
        _ = tls_from(4, &leader, &config) => panic!("a new address did not wait"),
        known = tls_from(2, &leader, &config) => drop(known.unwrap()),
    }
}

#[tokio::test]
async fn worker_has_few_connections() {
    let (cluster, leader, _follower) = leader_and_follower().await;
    let [greedy, other] = ["greedy", "other"].map(|id| cluster.node(id, Role::Worker));
    let held = fill(1, &leader, &greedy.security.client_config()).await;
    assert_eq!(held.len(), WORKER.per_client);
    let mut dispatcher = DispatcherClient::new(leader.dial(&other).await);
    dispatcher.heartbeat(heartbeat()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn handshakes_are_limited_in_number_and_size() {
    let _clock = hold_clock();
    let (cluster, leader, _follower) = leader_and_follower().await;
    let config = anonymous_config(&cluster);
    let mut stalled = Vec::new();
    for _ in 0..HANDSHAKES_PER_ADDRESS {
        stalled.push(tcp_from(2, &leader).await);
    }
    assert!(tls_from(2, &leader, &config).await.is_err());
    assert!(tls_from(3, &leader, &config).await.is_ok());

    // A full TLS record with the start of a ClientHello of 60 KiB.
    let mut hello = vec![22, 3, 1, 0x40, 0, 1, 0, 0xf0, 0];
    hello.resize(HANDSHAKE_BYTES_MAX as usize, 0);
    let mut stream = tcp_from(3, &leader).await;
    stream.write_all(&hello).await.unwrap();
    let closed = tokio::time::timeout(Duration::from_secs(1), stream.read_u8());
    assert!(closed.await.is_ok(), "the server closes the connection");
}
