//! TLS, authorization, limits and shutdown over real connections.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Instant;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use super::control_socket::{ControlSocket, ControlSocketError};
use super::*;
use crate::api::roles::Role;
use crate::api::types::ca_client::CaClient;
use crate::api::types::ca_server::{Ca, CaServer};
use crate::api::types::control_client::ControlClient;
use crate::api::types::dispatcher_client::DispatcherClient;
use crate::api::types::health_check_response::ServingStatus;
use crate::api::types::health_client::HealthClient;
use crate::api::types::health_server::{Health, HealthServer};
use crate::api::types::raft_membership_client::RaftMembershipClient;
use crate::api::types::{
    GetRootCaCertificateRequest, GetRootCaCertificateResponse, GetUnlockKeyRequest,
    GetUnlockKeyResponse, HealthCheckRequest, HealthCheckResponse, HeartbeatRequest, JoinRequest,
    ListNodesRequest,
};
use crate::identity::testutil::{TestCluster, TestNode, openssl};
use crate::identity::tls::connect::{self, Address, Connection, PeerName, TransportSecurity};
use crate::identity::tls::{self};
use crate::identity::{Caller, CertAndKey, Clock};

/// A gRPC service that reports each caller to the test. A health check for "hang" never returns.
#[derive(Clone)]
struct Recorder {
    received: mpsc::UnboundedSender<(Caller, Connection)>,
}

#[tonic::async_trait]
impl Health for Recorder {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let connection = request.extensions().get::<Connection>().cloned();
        let received = (Caller::of(&request)?, connection.unwrap());
        self.received.send(received).unwrap();
        if request.get_ref().service == "hang" {
            std::future::pending::<()>().await;
        }
        Ok(Response::new(HealthCheckResponse {
            status: ServingStatus::Serving as i32,
        }))
    }
}

#[tonic::async_trait]
impl Ca for Recorder {
    async fn get_root_ca_certificate(
        &self,
        request: Request<GetRootCaCertificateRequest>,
    ) -> Result<Response<GetRootCaCertificateResponse>, Status> {
        let connection = request.extensions().get::<Connection>().cloned();
        let received = (Caller::of(&request)?, connection.unwrap());
        self.received.send(received).unwrap();
        Ok(Response::new(Default::default()))
    }

    async fn get_unlock_key(
        &self,
        _request: Request<GetUnlockKeyRequest>,
    ) -> Result<Response<GetUnlockKeyResponse>, Status> {
        Ok(Response::new(Default::default()))
    }
}

struct TestServer {
    cluster: TestCluster,
    manager: TestNode,
    address: String,
    received: mpsc::UnboundedReceiver<(Caller, Connection)>,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

async fn server() -> TestServer {
    server_with(None).await
}

async fn server_with(raft_runtime: Option<Handle>) -> TestServer {
    let listener = bind_remote("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    serve_on(listener, address, raft_runtime)
}

fn serve_on(listener: Listener, address: String, raft_runtime: Option<Handle>) -> TestServer {
    let cluster = TestCluster::new();
    let manager = cluster.node("manager", Role::Manager);
    let (sender, received) = mpsc::unbounded_channel();
    let recorder = Recorder { received: sender };
    let routes =
        Routes::new(HealthServer::new(recorder.clone())).add_service(CaServer::new(recorder));
    let stop = CancellationToken::new();
    let is_removed = |node_id: &str| Ok(node_id == "removed");
    let authorizer = Arc::new(Authorizer::new(manager.security.clone(), is_removed));
    let security = manager.security.clone();
    let serving = tokio::spawn(serve(
        listener,
        security,
        authorizer,
        None,
        routes,
        raft_runtime,
        stop.clone(),
    ));
    TestServer {
        cluster,
        manager,
        address,
        received,
        stop,
        serving,
    }
}

impl TestServer {
    async fn dial(&self, node: &TestNode) -> Channel {
        connect::connect_manager(&node.security, &self.address)
            .await
            .unwrap()
    }

    async fn dial_as(&self, node_id: &str, role: Role) -> Channel {
        self.dial(&self.cluster.node(node_id, role)).await
    }

    /// Connects with server verification but no client certificate.
    async fn dial_anonymously(&self) -> Channel {
        let config = tls::anonymous_client_config(&self.cluster.root, &Clock::system()).unwrap();
        let transport = TransportSecurity::Tls(Arc::new(config), PeerName::Ca);
        connect::connect(&Address::tcp(&self.address), transport)
            .await
            .unwrap()
    }

    /// Runs `openssl s_client` against the server. Returns its output and whether it succeeded.
    fn openssl(&self, arguments: &[&str]) -> (String, bool) {
        let mut all = vec!["s_client", "-connect", &self.address];
        all.extend_from_slice(arguments);
        openssl(self.manager.dir.path(), &all)
    }
}

async fn check_health(channel: Channel) -> Result<ServingStatus, Status> {
    let request = HealthCheckRequest::default();
    let response = HealthClient::new(channel).check(request).await?;
    Ok(response.into_inner().status())
}

#[tokio::test]
async fn only_raft_connections_of_managers_are_served_while_the_workers_are_blocked() {
    let raft_runtime = tokio::runtime::Runtime::new().unwrap();
    let server = server_with(Some(raft_runtime.handle().clone())).await;
    for (role, wait, is_served) in [
        (Role::Manager, Duration::from_secs(20), true),
        (Role::Worker, Duration::from_millis(200), false),
    ] {
        let security = server.cluster.node("peer", role).security;
        let address = server.address.clone();
        let connected = raft_runtime.spawn(async move {
            let channel = connect::connect_raft(&security, &address, Arc::new(|| ())).await;
            let channel = channel.unwrap();
            // Any answer, also a refusal, shows that the connection is being served.
            let _answer = check_health(channel.clone()).await;
            channel
        });
        let channel = connected.await.unwrap();

        let (answer, answered) = std::sync::mpsc::channel();
        raft_runtime.spawn(async move { answer.send(check_health(channel).await) });
        // This blocks the server's only ordinary thread.
        assert_eq!(answered.recv_timeout(wait).is_ok(), is_served, "{role:?}");
    }
    raft_runtime.shutdown_background();
}

fn denial_message(status: Status) -> String {
    assert_eq!(status.code(), Code::PermissionDenied, "{status:?}");
    status.message().to_owned()
}

const NO_CERTIFICATE: &str = "Permission denied: unauthorized peer role: rpc error: code = \
                              PermissionDenied desc = no client certificates in request";

#[tokio::test]
async fn anonymous_callers_reach_only_open_methods() {
    let mut server = server().await;
    let unverified = TransportSecurity::unverified(&Clock::system()).unwrap();
    let address = Address::tcp(&server.address);
    let unverified = connect::connect(&address, unverified).await.unwrap();
    for channel in [server.dial_anonymously().await, unverified] {
        let request = GetRootCaCertificateRequest {};
        CaClient::new(channel.clone())
            .get_root_ca_certificate(request)
            .await
            .unwrap();
        let (caller, connection) = server.received.recv().await.unwrap();
        assert_eq!((caller.role, caller.local), (None, false));
        assert!(caller.remote_addr.is_some() && !connection.has_certificate());

        let heartbeat = HeartbeatRequest::default();
        let rejected = DispatcherClient::new(channel.clone())
            .heartbeat(heartbeat)
            .await;
        assert_eq!(denial_message(rejected.unwrap_err()), NO_CERTIFICATE);
        let list = ListNodesRequest::default();
        let rejected = ControlClient::new(channel.clone()).list_nodes(list).await;
        assert_eq!(denial_message(rejected.unwrap_err()), NO_CERTIFICATE);
        let join = JoinRequest::default();
        let rejected = RaftMembershipClient::new(channel.clone()).join(join).await;
        assert_eq!(denial_message(rejected.unwrap_err()), NO_CERTIFICATE);
        assert_eq!(
            denial_message(check_health(channel).await.unwrap_err()),
            NO_CERTIFICATE
        );
    }
}

#[tokio::test]
async fn handlers_see_the_certificate_chain() {
    let mut server = server().await;
    let peer = server.cluster.node("peer", Role::Manager);
    assert_eq!(
        check_health(server.dial(&peer).await).await.unwrap(),
        ServingStatus::Serving
    );
    let (caller, connection) = server.received.recv().await.unwrap();
    assert_eq!(caller.node_id, "peer");
    assert_eq!(caller.organization, server.cluster.id);
    assert!(!caller.local && caller.remote_addr.is_some());
    let pem = std::fs::read(peer.security.key_file().certificate_path()).unwrap();
    let leaf = crate::identity::pki::pem::first(&pem).unwrap();
    assert_eq!(connection.chain.len(), 1);
    assert_eq!(connection.chain[0].as_ref(), leaf.der.as_slice());
}

#[tokio::test]
async fn foreign_certificates_are_rejected() {
    let mut server = server().await;
    let other = TestCluster::new();
    let foreign = other.cert_and_key("peer", Role::Manager);
    let trusted_root = server.cluster.root.without_signer();
    let chain = chain_and_key(&foreign);
    let config =
        tls::fixed_client_config(&trusted_root, chain.0, chain.1, &Clock::system()).unwrap();
    let transport = TransportSecurity::Tls(Arc::new(config), PeerName::Manager);
    let address = Address::tcp(&server.address);
    // With TLS 1.3, the rejection arrives after the client finishes the handshake.
    if let Ok(channel) = connect::connect(&address, transport).await {
        check_health(channel).await.unwrap_err();
    }
    assert!(server.received.try_recv().is_err(), "no request was served");

    let pair = server
        .cluster
        .cert_and_key_in_organization("peer", Role::Worker, "another");
    let node = server.cluster.node_with(&pair, Clock::system());
    let heartbeat = HeartbeatRequest::default();
    let channel = server.dial(&node).await;
    let rejected = DispatcherClient::new(channel).heartbeat(heartbeat).await;
    let text = denial_message(rejected.unwrap_err());
    let inner = format!(
        "Permission denied: remote certificate not part of organization: {}",
        server.cluster.id
    );
    assert!(text.ends_with(&inner), "{text}");
}

// The manager also counts handshakes that the client rejects.
#[tokio::test]
async fn verification_failures_are_counted() {
    let server = server().await;
    let count = |reason: &str| {
        let failures = super::handshake_error::FAILURES.as_ref().unwrap();
        failures.with_label_values(&[reason]).get()
    };
    const DAY: i64 = 24 * 3600;
    // In 100 days, the manager's 90-day certificate has expired.
    for (root, offset_secs, reason) in [
        (&server.cluster.root, 100 * DAY, "clock"),
        (&TestCluster::new().root, 0, "authority"),
    ] {
        let before = count(reason);
        let clock = Clock::with_offset(offset_secs);
        let config = tls::anonymous_client_config(root, &clock).unwrap();
        let transport = TransportSecurity::Tls(Arc::new(config), PeerName::Manager);
        let address = Address::tcp(&server.address);
        let error = connect::connect(&address, transport).await.unwrap_err();
        assert!(error.is_untrusted(), "{error}");
        while count(reason) == before {
            tokio::task::yield_now().await;
        }
    }
}

type ChainAndKey = (
    Vec<rustls_pki_types::CertificateDer<'static>>,
    rustls_pki_types::PrivateKeyDer<'static>,
);

fn chain_and_key(pair: &CertAndKey) -> ChainAndKey {
    let chain = crate::identity::pki::pem::blocks(&pair.certificate_pem)
        .map(|block| block.der.to_vec().into())
        .collect();
    let key = rustls_pki_types::PrivatePkcs8KeyDer::from(pair.key.der().to_vec());
    (chain, key.into())
}

#[tokio::test]
async fn foreign_manager_is_not_trusted() {
    let server = server().await;
    let outsider = TestCluster::new().node("peer", Role::Worker);
    let error = connect::connect_manager(&outsider.security, &server.address).await;
    let error = error.unwrap_err();
    assert!(error.is_untrusted(), "{error}");
    let closed_port = connect::connect_manager(&outsider.security, "127.0.0.1:1").await;
    assert!(!closed_port.unwrap_err().is_untrusted());
}

#[tokio::test]
async fn wrong_role_and_removed_node_are_denied() {
    let server = server().await;
    let worker = server.dial_as("worker", Role::Worker).await;
    assert_eq!(
        denial_message(check_health(worker.clone()).await.unwrap_err()),
        "Permission denied: unauthorized peer role: rpc error: code = PermissionDenied desc = \
         Permission denied: remote certificate not part of OUs: [swarm-manager]"
    );
    // A worker may send heartbeats, but this test server has no dispatcher.
    let heartbeat = HeartbeatRequest::default();
    let authorized = DispatcherClient::new(worker)
        .heartbeat(heartbeat.clone())
        .await;
    assert_eq!(authorized.unwrap_err().code(), Code::Unimplemented);

    let removed = server.dial_as("removed", Role::Worker).await;
    let rejected = DispatcherClient::new(removed).heartbeat(heartbeat).await;
    let text = denial_message(rejected.unwrap_err());
    assert!(
        text.ends_with("Permission denied: node removed was removed from swarm"),
        "{text}"
    );
}

#[tokio::test]
async fn unknown_methods_are_unimplemented() {
    let server = server().await;
    for channel in [
        server.dial_anonymously().await,
        server.dial_as("peer", Role::Manager).await,
    ] {
        let mut client = tonic::client::Grpc::new(channel);
        client.ready().await.unwrap();
        let path = http::uri::PathAndQuery::from_static("/docker.swarmkit.v1.Control/NoSuch");
        let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
        let request = Request::new(HealthCheckRequest::default());
        let rejected = client.unary(request, path, codec).await.unwrap_err();
        assert_eq!(
            (rejected.code(), rejected.message()),
            (Code::Unimplemented, "")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_tls_1_2_and_1_3_with_http2_are_negotiated() {
    let mut server = server().await;
    let peer = server.cluster.cert_and_key("peer", Role::Manager);
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let (chain, key) = chain_and_key(&peer);
        let mut config = rustls::ClientConfig::builder_with_provider(Arc::new(
            crate::identity::tls::crypto_provider(),
        ))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(server.cluster.root.roots().to_store())
        .with_client_auth_cert(chain, key)
        .unwrap();
        config.alpn_protocols = vec![tls::ALPN.to_vec()];
        let transport = TransportSecurity::Tls(Arc::new(config), PeerName::Manager);
        let address = Address::tcp(&server.address);
        let channel = connect::connect(&address, transport).await.unwrap();
        check_health(channel).await.unwrap();
        assert_eq!(server.received.recv().await.unwrap().0.node_id, "peer");
    }

    let negotiates_h2 = |output: &(String, bool)| output.0.contains("ALPN protocol: h2");
    assert!(negotiates_h2(&server.openssl(&["-alpn", "h2", "-tls1_2"])));
    assert!(negotiates_h2(&server.openssl(&[
        "-alpn",
        "h2,http/1.1",
        "-tls1_3"
    ])));
    let tls_1_2_output = server.openssl(&["-alpn", "h2", "-tls1_2"]).0;
    assert!(
        !tls_1_2_output.contains("session ticket:"),
        "{tls_1_2_output}"
    );
    let (old, success) = server.openssl(&["-tls1_1", "-cipher", "DEFAULT@SECLEVEL=0"]);
    assert!(!success && old.contains("SSL alert number"), "{old}");
    let (http, success) = server.openssl(&["-alpn", "http/1.1"]);
    assert!(
        !success && http.contains("no application protocol"),
        "{http}"
    );
    let (no_alpn, _) = server.openssl(&[]);
    assert!(no_alpn.contains("No ALPN negotiated"), "{no_alpn}");
    // The list of acceptable CA names is empty.
    assert!(
        no_alpn.contains("No client certificate CA names sent"),
        "{no_alpn}"
    );
}

#[tokio::test(start_paused = true)]
async fn silent_clients_do_not_delay_others() {
    // tokio does not auto-advance the paused clock while a blocking task runs. Keeping one running
    // stops real I/O from triggering timeouts. Its 120 s limit only ends a failing test.
    let (clock_guard, released) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || released.recv_timeout(Duration::from_secs(120)));
    let server = server().await;
    let started = tokio::time::Instant::now();
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(&server.address).await.unwrap());
    }
    let node = server.cluster.node("peer", Role::Manager);
    check_health(server.dial(&node).await).await.unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);

    tokio::time::advance(accept::HANDSHAKE_TIMEOUT * 2).await;
    for stream in &mut silent {
        let read = tokio::time::timeout(accept::HANDSHAKE_TIMEOUT, stream.read_u8()).await;
        assert!(read.expect("the server closes the connection").is_err());
    }
    drop(clock_guard);
}

#[tokio::test]
async fn garbage_on_the_port_is_dropped() {
    let server = server().await;
    let mut stream = TcpStream::connect(&server.address).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    assert!(response.len() < 16, "at most a TLS alert: {response:?}");
    check_health(server.dial_as("peer", Role::Manager).await)
        .await
        .unwrap();
}

#[tokio::test]
async fn shutdown_closes_idle_connections() {
    let server = server().await;
    let channel = server.dial_as("peer", Role::Manager).await;
    check_health(channel.clone()).await.unwrap();
    server.stop.cancel();
    server.serving.await.unwrap();
    assert_eq!(
        check_health(channel).await.unwrap_err().code(),
        Code::Unavailable
    );
}

#[tokio::test]
async fn shutdown_aborts_hanging_calls() {
    let mut server = server().await;
    let channel = server.dial_as("peer", Role::Manager).await;
    let hanging = tokio::spawn(async move {
        let request = HealthCheckRequest {
            service: "hang".into(),
        };
        HealthClient::new(channel).check(request).await
    });
    server.received.recv().await.unwrap();
    server.stop.cancel();
    let started = Instant::now();
    server.serving.await.unwrap();
    let elapsed = started.elapsed();
    assert!(elapsed >= DRAIN_TIMEOUT, "{elapsed:?}");
    assert!(elapsed < 2 * DRAIN_TIMEOUT, "{elapsed:?}");
    assert!(hanging.await.unwrap().is_err());
}

#[tokio::test]
async fn closing_one_connection_leaves_others() {
    let mut server = server().await;
    let one = server.dial_as("one", Role::Manager).await;
    let two = server.dial_as("two", Role::Manager).await;
    check_health(one.clone()).await.unwrap();
    let (_, connection) = server.received.recv().await.unwrap();
    let hanging = tokio::spawn(async move {
        let request = HealthCheckRequest {
            service: "hang".into(),
        };
        HealthClient::new(one).check(request).await
    });
    server.received.recv().await.unwrap();
    connection.close.cancel();
    assert!(hanging.await.unwrap().is_err());
    check_health(two).await.unwrap();
}

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

fn control_server(path: &Path) -> TestServer {
    let socket = ControlSocket::bind(path, None).unwrap();
    serve_on(Listener::Control(socket), String::new(), None)
}

#[tokio::test]
async fn control_socket_accepts_plaintext_and_tls() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("run/swarm/control.sock");
    let mut server = control_server(&path);
    assert_eq!(mode(&path), 0o600);
    assert_eq!(mode(path.parent().unwrap()), 0o700);
    let unverified = TransportSecurity::unverified(&Clock::system()).unwrap();
    for transport in [TransportSecurity::Plain, unverified] {
        let address = Address::Unix(path.clone());
        let channel = connect::connect(&address, transport).await.unwrap();
        check_health(channel).await.unwrap();
        let (caller, connection) = server.received.recv().await.unwrap();
        assert!(caller.local && connection.local && !connection.has_certificate());
        assert_eq!(caller.node_id, "manager");
        assert_eq!(caller.organization, server.cluster.id);
        assert_eq!(caller.remote_addr, None);
    }
    server.stop.cancel();
    server.serving.await.unwrap();
    assert!(!path.exists(), "the socket file is removed");
}

#[tokio::test]
async fn listener_is_closed_when_serve_returns() {
    let (dir, cluster) = (tempfile::tempdir().unwrap(), TestCluster::new());
    let path = dir.path().join("control.sock");
    let listener = Listener::Control(ControlSocket::bind(&path, None).unwrap());
    let node = cluster.node("manager", Role::Manager);
    let (security, stop) = (node.security.clone(), CancellationToken::new());
    let authorizer = Arc::new(Authorizer::new(security.clone(), |_| Ok(false)));
    stop.cancel();
    // Not spawned, which would give the accept loop time to end.
    serve(
        listener,
        security,
        authorizer,
        None,
        Routes::default(),
        None,
        stop,
    )
    .await;
    ControlSocket::bind(&path, None).unwrap();
}

#[tokio::test]
async fn live_control_socket_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let server = control_server(&path);
    let error = ControlSocket::bind(&path, None).unwrap_err();
    assert!(matches!(error, ControlSocketError::InUse(_)), "{error}");
    check_health(connect::control_channel(&path)).await.unwrap();
    drop(server);
}

#[tokio::test]
async fn stale_control_socket_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists());
    let _server = control_server(&path);
    check_health(connect::control_channel(&path)).await.unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn invalid_control_socket_paths_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "precious").unwrap();
    let error = ControlSocket::bind(&file, None).unwrap_err();
    assert!(
        matches!(error, ControlSocketError::NotASocket(_)),
        "{error}"
    );
    assert_eq!(std::fs::read(&file).unwrap(), b"precious");
    let long = dir.path().join("x".repeat(120));
    let error = ControlSocket::bind(&long, None).unwrap_err();
    assert!(
        matches!(error, ControlSocketError::TooLong { .. }),
        "{error}"
    );
    assert_eq!(
        mode(dir.path()),
        0o755,
        "an existing directory is unchanged"
    );
    // A valid path works, and naming a group gives that group access.
    let group = ControlSocket::bind(
        &dir.path().join("s"),
        Some(rustix::process::getegid().as_raw()),
    );
    assert_eq!(mode(group.unwrap().path()), 0o660);
}

#[tokio::test]
async fn silent_control_client_is_disconnected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let _server = control_server(&path);
    let mut stream = UnixStream::connect(&path).await.unwrap();
    let limit = accept::HANDSHAKE_TIMEOUT + Duration::from_secs(5);
    let read = tokio::time::timeout(limit, stream.read_u8()).await;
    assert!(read.expect("the server should disconnect").is_err());
}
