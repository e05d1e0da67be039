//! The attacks, and the measurements that are taken meanwhile.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use bytes::Bytes;
use prost::Message;
use rustls::ClientConfig;
use swarm_manager::api::ids::new_id;
use swarm_manager::api::roles::Role;
use swarm_manager::api::types::dispatcher_client::DispatcherClient;
use swarm_manager::api::types::node_ca_client::NodeCaClient;
use swarm_manager::api::types::{
    CreateConfigRequest, IssueNodeCertificateRequest, ListNodesRequest, NodeDescription,
    SessionRequest, node_status,
};
use swarm_manager::identity::pki::issue::signing_request;
use swarm_manager::identity::pki::private_key::PrivateKey;
use swarm_manager::identity::tls::connect::{Address, PeerName, TransportSecurity, connect};
use swarm_manager::node::simulated::{Fleet, FleetConfig};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::harness::authority::{Authority, TlsOptions};
use crate::harness::members::config_spec;
use crate::harness::process::memory_mb;
use crate::harness::swarmd::Swarmd;

const FLOOD_TIME: Duration = Duration::from_secs(60);
/// Time after a flood in which the managers return memory.
const SETTLE_TIME: Duration = Duration::from_secs(20);
const GROWTH_MB_MAX: u64 = 100;
/// Delay before an attacker replaces a connection that was closed.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// Runs both floods, prints the results, and panics if a goal is missed.
pub(crate) fn run() {
    let authority = Authority::new();
    let mut leader = Swarmd::prepare(&[]);
    authority.install(&leader.state_dir());
    leader.start_and_wait_ready();
    let (address, token) = (leader.remote(), leader.token("manager"));
    let follower = Swarmd::start(&["--join-addr", &address, "--join-token", &token]);
    let token = leader.token("worker");
    let runtime = Runtime::new().expect("start a runtime");
    let _bystanders = runtime
        .block_on(join(&leader, &token, 5))
        .expect("nodes join");
    let mut goals_met = true;
    for (name, target) in [("leader", &leader), ("follower", &follower)] {
        println!("flooding the {name} for {FLOOD_TIME:?}");
        let managers = [("leader", &leader), ("follower", &follower)];
        let before = managers.map(|(_, manager)| resident_mb(manager));
        // The attackers have their own thread, so that they do not delay the other clients.
        let mut attackers = Builder::new_multi_thread();
        let attackers = attackers.worker_threads(1).enable_all().build();
        let attackers = attackers.expect("start a runtime");
        let worker_id = attackers.block_on(start_attacks(&authority, target));
        let mut peak = before;
        let watch_memory = async {
            let started = Instant::now();
            while started.elapsed() < FLOOD_TIME {
                for (peak, (_, manager)) in peak.iter_mut().zip(managers) {
                    *peak = resident_mb(manager).max(*peak);
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let join_late = async {
            tokio::time::sleep(FLOOD_TIME / 2).await;
            let started = Instant::now();
            let joined = tokio::time::timeout(FLOOD_TIME / 2, join(target, &token, 1)).await;
            anyhow::Ok((joined??, started.elapsed()))
        };
        let ((), undisturbed, joined) = runtime
            .block_on(async { tokio::join!(watch_memory, write(target, &worker_id), join_late) });
        attackers.shutdown_background();
        match &joined {
            Ok((_, time)) => println!("  a new node joined in {time:.1?}"),
            Err(error) => println!("  a new node did not join: {error}"),
        }
        goals_met &= undisturbed && joined.is_ok();
        std::thread::sleep(SETTLE_TIME);
        for (index, (name, manager)) in managers.into_iter().enumerate() {
            let (before, peak, after) = (before[index], peak[index], resident_mb(manager));
            println!("  {name}: {before} MB before, {peak} MB at the peak, {after} MB after");
            goals_met &= peak - before <= GROWTH_MB_MAX && after <= before + GROWTH_MB_MAX / 4;
        }
        let joined_ids = joined.iter().flat_map(|(fleet, _)| fleet.node_ids());
        for id in joined_ids.chain([worker_id.as_str()]) {
            target.ctl(&["node", "rm", "--force", id]);
        }
    }
    assert!(goals_met, "a goal was missed");
}

/// Returns the resident memory that is not backed by a file, such as the program.
fn resident_mb(manager: &Swarmd) -> u64 {
    memory_mb(manager.pid(), "RssAnon") as u64
}

/// Joins simulated nodes from 127.0.0.1.
async fn join(manager: &Swarmd, token: &str, count: usize) -> Result<Fleet> {
    let config = FleetConfig {
        count,
        name: new_id(),
        join_addr: manager.remote(),
        join_token: token.to_owned(),
    };
    Fleet::start(config, |_| {}).await
}

/// Writes and watches the nodes during a flood. Returns true if no write failed, and no node other
/// than the attacker went down.
async fn write(manager: &Swarmd, attacker_id: &str) -> bool {
    let mut control = manager.control().await;
    let (mut writes, mut failed, mut slowest) = (0, 0, Duration::ZERO);
    let mut down = std::collections::BTreeSet::new();
    let started = Instant::now();
    while started.elapsed() < FLOOD_TIME {
        let spec = Some(config_spec(&new_id(), vec![7; 100]));
        let sent = Instant::now();
        if let Err(status) = control.create_config(CreateConfigRequest { spec }).await {
            println!("  a write failed: {status}");
            failed += 1;
        }
        writes += 1;
        slowest = slowest.max(sent.elapsed());
        let nodes = control.list_nodes(ListNodesRequest::default()).await;
        for node in nodes.into_iter().flat_map(|nodes| nodes.into_inner().nodes) {
            if node.status().state() == node_status::State::Down && node.id != attacker_id {
                down.insert(node.id);
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    println!("  {failed} of {writes} writes failed; the slowest took {slowest:.1?}");
    println!("  {} nodes went down", down.len());
    failed == 0 && down.is_empty()
}

/// The behavior of an attacker on one connection.
#[derive(Clone)]
enum Attack {
    /// Sends the start of a large ClientHello.
    StallHandshake,
    /// Completes the handshake and sends nothing.
    StaySilent,
    /// Repeats calls in turn, each with as much metadata as is allowed.
    Call(Vec<(&'static str, Bytes, Then)>),
}

/// The step that follows the data of a call.
#[derive(Clone, Copy, PartialEq)]
enum Then {
    Stall,
    NeverRead,
    Cancel,
    AwaitHeaders,
}

/// Returns a gRPC message.
fn message(bytes: &[u8]) -> Bytes {
    let length = (bytes.len() as u32).to_be_bytes();
    [&[0][..], &length, bytes].concat().into()
}

/// Returns a gRPC message without its last byte.
fn partial(length: usize) -> Bytes {
    message(&vec![0; length]).slice(..length + 4)
}

/// Returns a message whose first field is a string of `length` bytes.
fn long_id(length: usize) -> Bytes {
    message(&"\"".repeat(length).encode_to_vec())
}

/// Spawns the attackers on the current runtime, and returns the ID of the hostile worker.
async fn start_attacks(authority: &Authority, target: &Swarmd) -> String {
    use Then::{AwaitHeaders, Cancel, NeverRead, Stall};
    const ROOT: &str = "CA/GetRootCACertificate";
    const ISSUE: &str = "NodeCA/IssueNodeCertificate";
    const POLL: &str = "NodeCA/NodeCertificateStatus";
    const STATUS: &str = "Dispatcher/UpdateTaskStatus";
    const PUBLISH: &str = "LogBroker/PublishLogs";

    let key = PrivateKey::generate().expect("generate a key");
    let request = |token: String| IssueNodeCertificateRequest {
        csr: signing_request(&key).expect("create a CSR"),
        token,
        ..Default::default()
    };
    let mut ca = NodeCaClient::new(authority.dial(&target.remote(), None).await);
    let joined = ca.issue_node_certificate(request(target.token("worker")));
    let id = joined.await.expect("the worker joins").into_inner().node_id;
    let identity = authority.issue_for(Role::Worker, &id, &authority.cluster_id, SystemTime::now());
    let worker = authority.client_config(Some(&identity), &TlsOptions::default());
    let anonymous = authority.client_config(None, &TlsOptions::default());
    let address: SocketAddr = target.remote().parse().expect("a socket address");
    let guess = message(&request("SWMTKN-1-x-y".into()).encode_to_vec());
    let empty = || message(&[]);
    // Field 3 of the request is the list of updates.
    let updates = |count| message(&[0x1a, 0].repeat(count));
    let call = |path, data, then| Attack::Call(vec![(path, data, then)]);

    // Together, these exceed the handshakes and the connections of one address.
    let anonymous_attacks = [
        (20, call(ROOT, empty(), NeverRead)),
        (32, call(ISSUE, partial(8 << 10), Stall)),
        (1, call(POLL, long_id(1 << 20), AwaitHeaders)),
        (1, call(POLL, long_id(1000), AwaitHeaders)),
        (1, call(ISSUE, guess.clone(), AwaitHeaders)),
        (1, call(POLL, long_id(25), Cancel)),
        (1, call("Control/ListNodes", empty(), AwaitHeaders)),
        (16, Attack::StaySilent),
        (120, Attack::StallHandshake),
    ];
    for host in 2..6 {
        for (count, attack) in &anonymous_attacks {
            for _ in 0..*count {
                tokio::spawn(repeat(host, address, anonymous.clone(), attack.clone()));
            }
        }
    }
    for attack in [
        call(STATUS, updates((2 << 20) - 8), AwaitHeaders),
        call(STATUS, updates(32_768), AwaitHeaders),
        call("Dispatcher/Session", partial(3 << 20), Stall),
        call(PUBLISH, partial(16 << 10), Stall),
        call(ISSUE, guess, AwaitHeaders),
        Attack::Call(vec![
            ("Dispatcher/Heartbeat", long_id(1000), NeverRead),
            ("LogBroker/ListenSubscriptions", empty(), NeverRead),
            ("ResourceAllocator/AttachNetwork", partial(4 << 10), Stall),
            ("ResourceAllocator/DetachNetwork", long_id(1000), NeverRead),
        ]),
        call(PUBLISH, long_id(25), Cancel),
    ] {
        tokio::spawn(repeat(6, address, worker.clone(), attack));
    }
    tokio::spawn(async move {
        loop {
            let _ = redescribe(address, worker.clone()).await;
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    });
    id
}

/// Resumes a session again and again, each time with another large description.
async fn redescribe(address: SocketAddr, config: Arc<ClientConfig>) -> Result<()> {
    let transport = TransportSecurity::Tls(config, PeerName::Manager);
    let channel = connect(&Address::tcp(&address.to_string()), transport).await?;
    let mut dispatcher = DispatcherClient::new(channel);
    let mut session_id = String::new();
    loop {
        let description = Some(NodeDescription {
            hostname: new_id().repeat(36_000),
            ..Default::default()
        });
        let request = SessionRequest {
            description,
            session_id,
        };
        let mut messages = dispatcher.session(request).await?.into_inner();
        session_id = messages.message().await?.unwrap_or_default().session_id;
    }
}

/// Runs an attack from 127.0.0.`host`, on one connection after another.
async fn repeat(host: u8, address: SocketAddr, config: Arc<ClientConfig>, attack: Attack) {
    loop {
        // Errors are expected: the manager refuses and closes connections.
        let _ = attack_once(host, address, &config, &attack).await;
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn attack_once(
    host: u8,
    address: SocketAddr,
    config: &Arc<ClientConfig>,
    attack: &Attack,
) -> Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::new(127, 0, 0, host), 0).into())?;
    let mut stream = socket.connect(address).await?;
    stream.set_nodelay(true)?;
    if let Attack::StallHandshake = attack {
        let mut hello = vec![22, 3, 1, 0x40, 0, 1, 0, 0xf0, 0];
        hello.resize(16_000, 0);
        stream.write_all(&hello).await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        return Ok(());
    }
    let name = rustls_pki_types::ServerName::try_from("swarm-manager")?;
    let connector = TlsConnector::from(config.clone());
    let mut stream = connector.connect(name, stream).await?;
    if let Attack::Call(calls) = attack {
        return make_calls(stream, calls).await;
    }
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Makes up to 60,000 calls on one connection, with a receive window of one byte.
async fn make_calls(
    stream: TlsStream<TcpStream>,
    calls: &[(&'static str, Bytes, Then)],
) -> Result<()> {
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(1).initial_max_send_streams(1);
    let (mut client, connection) = builder.handshake::<_, Bytes>(stream).await?;
    tokio::spawn(connection);
    let padding = http::HeaderValue::try_from("x".repeat(3500))?;
    let mut held = Vec::new();
    for number in 0..60_000 {
        let (path, data, then) = &calls[number % calls.len()];
        let request = http::Request::post(format!("https://swarm/docker.swarmkit.v1.{path}"))
            .header("content-type", "application/grpc")
            .header("padding", padding.clone())
            .body(())?;
        client = client.ready().await?;
        let (response, mut body) = client.send_request(request, false)?;
        // The manager may have refused the call already.
        let _ = body.send_data(data.clone(), *then != Then::Stall);
        tokio::task::yield_now().await;
        match then {
            Then::Stall | Then::NeverRead => held.push((response, body)),
            Then::Cancel => body.send_reset(h2::Reason::CANCEL),
            Then::AwaitHeaders => drop(response.await),
        }
    }
    tokio::time::sleep(FLOOD_TIME).await;
    Ok(())
}
