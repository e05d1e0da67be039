//! Unauthorized callers on a manager's remote (TCP) port get the expected error, write nothing, and
//! do not disrupt the manager.
//!
//! The test holds the CA key, so it can present certificates that a cluster would never issue.

use crate::harness::authority::{Authority, Identity, TlsOptions, handshake};
use crate::harness::members::config_spec;
use crate::harness::swarmd::Swarmd;
use crate::harness::{assert_within, eventually, wait_for};
use rustls::version::{TLS12, TLS13};
use rustls::{AlertDescription, SupportedProtocolVersion};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant, SystemTime};
use swarm_manager::api::admin::StatusRequest;
use swarm_manager::api::roles::{self, Role};
use swarm_manager::api::types::ca_client::CaClient;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::dispatcher_client::DispatcherClient;
use swarm_manager::api::types::node_ca_client::NodeCaClient;
use swarm_manager::api::types::watch_client::WatchClient;
use swarm_manager::api::types::*;
use swarm_manager::identity::pki::issue::signing_request;
use swarm_manager::identity::pki::private_key::PrivateKey;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Exceeds the test CA's 90-day certificate lifetime.
const BEYOND_CERTIFICATE_LIFETIME: Duration = Duration::from_secs(100 * 86_400);
const IDLE_CLIENTS: usize = 100;
/// The latency that the idle connections may add for another client.
const ADDED_LATENCY_MAX: Duration = Duration::from_millis(100);
/// The time within which the manager closes a silent connection: its handshake timeout plus slack.
const CLOSED_WITHIN: Duration = Duration::from_secs(15);
/// The number of invalid tokens after which an address is blocked for up to a minute.
const WRONG_TOKENS_MAX: usize = 10;

/// Several times the longest delay with which the manager batches its own writes.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
/// Each supported TLS version on its own.
static TLS_VERSIONS: [&[&SupportedProtocolVersion]; 2] = [&[&TLS12], &[&TLS13]];

/// A manager whose certificate comes from the test CA.
struct Manager {
    node: Swarmd,
    authority: Authority,
    /// The applied index that `wait_idle` last recorded. Unauthorized calls must not raise it.
    idle_index: u64,
}

impl Manager {
    async fn start() -> Manager {
        let authority = Authority::new();
        let mut node = Swarmd::prepare(&[]);
        authority.install(&node.state_dir());
        node.spawn();
        node.wait_ready();
        wait_for(
            "the manager's node is ready",
            crate::harness::TIMEOUT,
            || match &node.ctl_json(&["node", "ls"])[0] {
                node if node["status"] == "READY" && node["engine"] != "" => Ok(()),
                node => Err(node.to_string()),
            },
        );
        let mut manager = Manager {
            node,
            authority,
            idle_index: 0,
        };
        manager.wait_idle().await;
        manager
    }

    /// Records the applied index once the background services have stopped writing.
    async fn wait_idle(&mut self) {
        self.idle_index = eventually("the manager is idle", || async {
            let before = self.applied_index().await;
            tokio::time::sleep(QUIET_PERIOD).await;
            let after = self.applied_index().await;
            (before == after)
                .then_some(after)
                .ok_or(format!("at index {after}"))
        })
        .await;
    }

    async fn applied_index(&self) -> u64 {
        let status = self.node.admin().await.status(StatusRequest {}).await;
        status.expect("get the status").into_inner().applied_index
    }

    async fn dial(&self, identity: Option<&Identity>) -> Channel {
        self.authority.dial(&self.node.remote(), identity).await
    }

    async fn handshake(
        &self,
        identity: &Identity,
        options: &TlsOptions,
    ) -> Result<(), AlertDescription> {
        let config = self.authority.client_config(Some(identity), options);
        handshake(&self.node.remote(), config).await
    }

    /// Asserts that nothing was written and that authorized callers are still served.
    async fn assert_undisturbed(&self) {
        assert_eq!(
            self.applied_index().await,
            self.idle_index,
            "something was written"
        );
        let manager = self.authority.issue(Role::Manager);
        let nodes = ControlClient::new(self.dial(Some(&manager)).await)
            .list_nodes(ListNodesRequest::default())
            .await
            .expect("a manager is served");
        assert_eq!(nodes.into_inner().nodes.len(), 1);
    }
}

/// Calls a method with an empty request. Authorization does not depend on the body.
async fn call(channel: &Channel, path: &'static str) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.expect("connect");
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let path = http::uri::PathAndQuery::from_static(path);
    client
        .unary(Request::new(()), path, codec)
        .await
        .map(|_| ())
}

fn assert_denied(result: Result<(), Status>, text: &str, case: &str) {
    let status = result.expect_err(case);
    let actual = (status.code(), status.message());
    assert_eq!(actual, (Code::PermissionDenied, text), "{case}");
}

/// Returns SwarmKit's error text for denying a direct call, as opposed to a forwarded one.
fn denial_message(reason: &str) -> String {
    let nested = format!("rpc error: code = PermissionDenied desc = {reason}");
    format!("Permission denied: unauthorized peer role: {nested}")
}

const NO_CERTIFICATE: &str = "no client certificates in request";
const NOT_A_MANAGER: &str =
    "Permission denied: remote certificate not part of OUs: [swarm-manager]";

/// Calls every protected gRPC method on the remote port without the role that it needs. Each call
/// must be denied with SwarmKit's error text, and must write nothing. Denials are logged. The test
/// also covers a certificate of another cluster, a method that the remote port does not serve, and
/// a public method.
#[tokio::test]
async fn every_method_rejects_unauthorized_callers() {
    // Connect once without a certificate, and once with that of a worker. `authority` is the
    // cluster's root CA, with which the test can issue any certificate.
    let mut manager = Manager::start().await;
    let anonymous = manager.dial(None).await;
    let worker = manager.authority.issue(Role::Worker);
    let worker = manager.dial(Some(&worker)).await;

    // An anonymous caller is denied every protected method, and a worker those for managers.
    // `roles::all` lists the gRPC methods, of which the `insecure` ones need no certificate.
    let protected_methods: Vec<_> = roles::all()
        .iter()
        .filter(|method| !method.insecure)
        .collect();
    for method in &protected_methods {
        let text = denial_message(NO_CERTIFICATE);
        assert_denied(call(&anonymous, method.path).await, &text, method.path);
        if !method.allows(Some(Role::Worker)) {
            let text = denial_message(NOT_A_MANAGER);
            assert_denied(call(&worker, method.path).await, &text, method.path);
        }
    }

    // The loop would prove little if the table of methods were nearly empty.
    assert!(
        protected_methods.len() > 50,
        "only {} methods",
        protected_methods.len()
    );

    // The manager logs the method, the caller's address and the reason of the first denial.
    // `wait_line` reads the log only up to the first match, so that is the last line read.
    manager.node.wait_line("RPC denied");
    let line = manager.node.log_lines.last().expect("non-empty log");
    for part in [protected_methods[0].path, "127.0.0.1", NO_CERTIFICATE] {
        assert!(line.contains(part), "{part}: {line}");
    }

    // A certificate for another cluster, with the ID "elsewhere", is denied, although our own root
    // has signed it. A worker of this cluster may call `heartbeat`.
    let now = SystemTime::now();
    let foreign = manager
        .authority
        .issue_for(Role::Worker, "node", "elsewhere", now);
    let result = DispatcherClient::new(manager.dial(Some(&foreign)).await)
        .heartbeat(HeartbeatRequest::default())
        .await;
    let cluster_id = &manager.authority.cluster_id;
    let reason =
        format!("Permission denied: remote certificate not part of organization: {cluster_id}");
    assert_denied(
        result.map(|_| ()),
        &denial_message(&reason),
        "another cluster",
    );

    // `swarmctl plan` is served only on the control socket, so not even a manager can call it here.
    let peer = manager.authority.issue(Role::Manager);
    let peer = manager.dial(Some(&peer)).await;
    let plan = call(&peer, "/swarmmanager.v1.Plans/Plan").await;
    assert_eq!(plan.unwrap_err().code(), Code::Unimplemented);

    // Public methods remain accessible.
    let root = CaClient::new(anonymous)
        .get_root_ca_certificate(GetRootCaCertificateRequest {})
        .await
        .expect("get the root certificate");
    assert!(root.into_inner().certificate.starts_with(b"-----BEGIN"));

    // None of the calls has written anything, and a manager is still served.
    manager.assert_undisturbed().await;
}

#[tokio::test]
async fn only_managers_may_forward_calls() {
    let manager = Manager::start().await;
    let worker = manager.authority.issue(Role::Worker);
    let forged_request = || {
        let mut request = Request::new(ListNodesRequest::default());
        let metadata = request.metadata_mut();
        for (key, value) in [
            ("forwarded_cert", "true"),
            ("forwarded_cert_cn", "other-node"),
            ("forwarded_cert_org", manager.authority.cluster_id.as_str()),
            ("forwarded_cert_ou", "swarm-manager"),
            ("remote_addr", "192.0.2.1:2377"),
        ] {
            metadata.insert(key, value.parse().expect("ASCII value"));
        }
        request
    };
    for (identity, reason) in [(Some(&worker), NOT_A_MANAGER), (None, NO_CERTIFICATE)] {
        let mut control = ControlClient::new(manager.dial(identity).await);
        let result = control.list_nodes(forged_request()).await.map(|_| ());
        let text = denial_message(reason).replace("peer", "forwarder");
        assert_denied(result, &text, "a forged forward");
    }
    manager.assert_undisturbed().await;
}

#[tokio::test]
async fn bad_certificates_fail_the_handshake() {
    let manager = Manager::start().await;
    let now = SystemTime::now();
    let authority = &manager.authority;
    let valid = authority.issue(Role::Worker);
    let foreign = Authority::new().issue_for(Role::Manager, "node", &authority.cluster_id, now);
    let expired = authority.issue_for(
        Role::Manager,
        "node",
        &authority.cluster_id,
        now - BEYOND_CERTIFICATE_LIFETIME,
    );
    let not_yet_valid = authority.issue_for(
        Role::Manager,
        "node",
        &authority.cluster_id,
        now + BEYOND_CERTIFICATE_LIFETIME,
    );
    for versions in TLS_VERSIONS {
        let options = TlsOptions {
            versions,
            protocol: "h2",
        };
        let version = versions[0].version;
        assert_eq!(
            manager.handshake(&valid, &options).await,
            Ok(()),
            "{version:?}"
        );
        for (identity, alert) in [
            // The foreign root has the same subject as ours, so the signature check is what fails.
            (&foreign, AlertDescription::DecryptError),
            (&expired, AlertDescription::CertificateExpired),
            (&not_yet_valid, AlertDescription::CertificateExpired),
        ] {
            let result = manager.handshake(identity, &options).await;
            assert_eq!(result, Err(alert), "{version:?}");
        }
        let http1 = TlsOptions {
            versions,
            protocol: "http/1.1",
        };
        let result = manager.handshake(&valid, &http1).await;
        assert_eq!(result, Err(AlertDescription::NoApplicationProtocol));
    }
    // The same ClientHello is accepted as TLS 1.2 (`[3, 3]`) and rejected as TLS 1.1 (`[3, 2]`).
    let remote = manager.node.remote();
    assert_eq!(send_client_hello(&remote, [3, 3]).first(), Some(&HANDSHAKE));
    let alert = send_client_hello(&remote, [3, 2]);
    assert_eq!(alert.first(), Some(&ALERT));
    let description = alert.last().copied().map(AlertDescription::from);
    assert_eq!(description, Some(AlertDescription::ProtocolVersion));
    manager.assert_undisturbed().await;
}

/// TLS record types.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;

/// Sends a ClientHello for `version` (at most TLS 1.2) and returns the first response record.
fn send_client_hello(remote: &str, version: [u8; 2]) -> Vec<u8> {
    const CLIENT_HELLO: u8 = 1;
    let extensions: [&[u8]; 4] = [
        &[0, 10, 0, 4, 0, 2, 0, 23],         // groups: P-256
        &[0, 11, 0, 2, 1, 0],                // point formats: uncompressed
        &[0, 13, 0, 4, 0, 2, 4, 3],          // signatures: ECDSA with SHA-256
        &[0, 16, 0, 5, 0, 3, 2, b'h', b'2'], // protocols: HTTP/2
    ];
    let extensions = extensions.concat();
    let mut hello = version.to_vec();
    hello.extend([7; 32]); // random
    hello.push(0); // no session
    hello.extend([0, 2, 0xc0, 0x2b]); // ECDHE, ECDSA, AES-128-GCM
    hello.extend([1, 0]); // no compression
    hello.extend([0, extensions.len() as u8]);
    hello.extend(extensions);
    let mut message = vec![CLIENT_HELLO, 0, 0, hello.len() as u8];
    message.extend(hello);
    let mut record = vec![HANDSHAKE, 3, 1, 0, message.len() as u8];
    record.extend(message);

    let mut stream = TcpStream::connect(remote).expect("connect");
    let limit = Some(CLOSED_WITHIN);
    stream
        .set_read_timeout(limit)
        .expect("set the read timeout");
    stream.write_all(&record).expect("write");
    let mut response = vec![0; 5];
    stream.read_exact(&mut response).expect("read a TLS record");
    let length = usize::from(response[3]) << 8 | usize::from(response[4]);
    response.resize(5 + length, 0);
    stream
        .read_exact(&mut response[5..])
        .expect("read a TLS record");
    response
}

#[tokio::test]
async fn removed_node_is_denied() {
    let mut manager = Manager::start().await;
    let node_id = join(&manager, &manager.node.token("worker"))
        .await
        .expect("join");
    let now = SystemTime::now();
    let authority = &manager.authority;
    let identities = [Role::Worker, Role::Manager]
        .map(|role| authority.issue_for(role, &node_id, &authority.cluster_id, now));
    let heartbeat = |channel| async move {
        let mut dispatcher = DispatcherClient::new(channel);
        let response = dispatcher.heartbeat(HeartbeatRequest::default()).await;
        response.map(|_| ()).expect_err("no session").code()
    };
    let channels = [
        manager.dial(Some(&identities[0])).await,
        manager.dial(Some(&identities[1])).await,
    ];
    for channel in channels.clone() {
        assert_ne!(heartbeat(channel).await, Code::PermissionDenied);
    }

    // The cluster object holds the keys. The first message only says that the watch is established.
    let request = WatchRequest {
        entries: vec![watch_request::WatchEntry {
            kind: "cluster".into(),
            action: WatchActionKind::WatchActionUpdate as i32,
            ..Default::default()
        }],
        ..Default::default()
    };
    let watch = WatchClient::new(channels[1].clone()).watch(request).await;
    let mut watch = watch.expect("open a watch").into_inner();
    watch.message().await.expect("the watch is established");

    manager.node.ctl(&["node", "rm", "--force", &node_id]);
    // The removal causes this write within seconds, and the next one only after a minute.
    manager.node.wait_line("rotated network keys");
    manager.wait_idle().await;
    let reason = format!("Permission denied: node {node_id} was removed from swarm");
    assert_denied(watch.message().await.map(drop), &reason, "an open watch");

    let text = denial_message(&reason);
    for channel in channels {
        // Existing connections are denied. The next loop checks new ones.
        let path = "/docker.swarmkit.v1.Dispatcher/Heartbeat";
        assert_denied(call(&channel, path).await, &text, "an open connection");
    }
    for method in roles::all().iter().filter(|method| !method.insecure) {
        let channel = manager.dial(Some(&identities[1])).await;
        assert_denied(call(&channel, method.path).await, &text, method.path);
    }
    manager.assert_undisturbed().await;
}

/// Requests a certificate with a join token, as a new node does. Returns the node ID.
async fn join(manager: &Manager, token: &str) -> Result<String, Status> {
    let key = PrivateKey::generate().expect("generate a key");
    let csr = signing_request(&key).expect("create a CSR");
    let request = IssueNodeCertificateRequest {
        csr,
        token: token.to_owned(),
        ..Default::default()
    };
    let response = NodeCaClient::new(manager.dial(None).await)
        .issue_node_certificate(request)
        .await?;
    Ok(response.into_inner().node_id)
}

#[tokio::test]
async fn wrong_tokens_are_rejected_and_rate_limited() {
    let manager = Manager::start().await;
    let valid = manager.node.token("manager");
    let mut wrong = valid.clone();
    let last = wrong.pop().expect("non-empty token");
    wrong.push(if last == '0' { '1' } else { '0' });
    let guesses = [wrong.as_str(), "SWMTKN-1-x-y"].into_iter().cycle();
    // A missing token is rejected too, but does not count as a guess.
    for token in std::iter::once("").chain(guesses.take(WRONG_TOKENS_MAX)) {
        let status = join(&manager, token).await.expect_err("a wrong token");
        let actual = (status.code(), status.message());
        let text = "A valid join token is necessary to join this cluster";
        assert_eq!(actual, (Code::InvalidArgument, text), "{token:?}");
    }
    let status = join(&manager, &valid)
        .await
        .expect_err("the address is blocked");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    manager.assert_undisturbed().await;
}

#[tokio::test]
async fn oversized_message_is_rejected() {
    let manager = Manager::start().await;
    let identity = manager.authority.issue(Role::Manager);
    let request = || CreateConfigRequest {
        spec: Some(config_spec("big", vec![7; 5 << 20])),
    };
    let mut control = ControlClient::new(manager.dial(Some(&identity)).await);
    let status = control.create_config(request()).await.expect_err("5 MiB");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    assert!(
        status
            .message()
            .starts_with("grpc: received message larger than max ("),
        "{status:?}"
    );

    // Authorization is checked before size.
    let worker = manager.authority.issue(Role::Worker);
    let mut control = ControlClient::new(manager.dial(Some(&worker)).await);
    let result = control.create_config(request()).await.map(|_| ());
    assert_denied(result, &denial_message(NOT_A_MANAGER), "a worker");
    manager.assert_undisturbed().await;
}

/// Returns the fastest of several handshakes, to filter out scheduling noise.
async fn fastest_handshake(manager: &Manager, identity: &Identity) -> Duration {
    let mut fastest = Duration::MAX;
    for _ in 0..5 {
        let started = Instant::now();
        let result = manager.handshake(identity, &TlsOptions::default()).await;
        fastest = fastest.min(started.elapsed());
        assert_eq!(result, Ok(()));
    }
    fastest
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: make test-slow"]
    async fn idle_connections_time_out_without_delaying_others() {
        let manager = Manager::start().await;
        let worker = manager.authority.issue(Role::Worker);
        let baseline = fastest_handshake(&manager, &worker).await;
        let started = Instant::now();
        let idle_streams: Vec<TcpStream> = (0..IDLE_CLIENTS)
            .map(|number| {
                let mut stream = TcpStream::connect(manager.node.remote()).expect("connect");
                if number % 2 == 0 {
                    // Half of the clients stall after a TLS record header and one byte of
                    // ClientHello.
                    stream.write_all(&[22, 3, 1, 1, 0, 1]).expect("write");
                }
                stream
            })
            .collect();
        let with_idle_clients = fastest_handshake(&manager, &worker).await;
        assert_within(with_idle_clients, baseline + ADDED_LATENCY_MAX);
        for mut stream in idle_streams {
            let remaining = crate::harness::TIMEOUT.saturating_sub(started.elapsed());
            stream
                .set_read_timeout(Some(remaining.max(Duration::from_millis(1))))
                .expect("set the read timeout");
            let mut response = Vec::new();
            let result = stream.read_to_end(&mut response);
            let is_closed = match &result {
                Ok(_) => true,
                Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
            };
            assert!(
                is_closed,
                "still open after {:?}: {result:?}",
                started.elapsed()
            );
        }
        manager.assert_undisturbed().await;
    }
}
