//! The connection to one peer.
//!
//! Messages travel in order over one stream, and the peer periodically acknowledges their count.
//! A background task sends them, and reconnects if acknowledgements stop or the connection closes.
//! A peer without the streaming RPC gets one call per message.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::send_queue::Queue;
use super::{Contact, Shared, fragments, handshake, snapshot};
use crate::api::admin::PeerMessage;
use crate::api::admin::peer_client::PeerClient;
use crate::api::raftpb;
use crate::api::types::ProcessRaftMessageRequest;
use crate::api::types::raft_client::RaftClient;
use crate::identity::tls::connect::{ConnectError, OnClose, connect_raft};
use crate::raft::error::RaftError;
use crate::raft::inbox::Request;
use crate::runtime::Backoff;

/// The timeout for sending a message, including connecting. It is shorter than a stall on purpose:
/// after a link was down for 8 s, TCP would not retransmit for another 5 s, but a new connection
/// works at once. Raft repeats what was lost.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The additional time for each unacknowledged byte, so that a fragment can cross a thin
/// link instead of being sent again and again.
const SEND_TIME_PER_BYTE: Duration = Duration::from_micros(16);
/// The limit on both together, which leaves time to reconnect within the default election timeout.
const SEND_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// The interval between checks for overdue acknowledgements.
const ACK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The idle time after which an empty message is sent as a keepalive. It exceeds the default tick,
/// or a keepalive would precede every heartbeat.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(1250);
/// Dial attempts after a connection closes. A dying process closes its sockets one by one, so it
/// may still accept a connection and then reset it.
const REDIAL_ATTEMPTS: u32 = 3;
const REDIAL_DELAY: Duration = Duration::from_millis(5);
/// The longest delay between a stream error and the close notification that explains it.
const CLOSE_NOTICE_TIMEOUT: Duration = Duration::from_millis(20);
/// The initial backoff after a failure. Messages are dropped during a backoff.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The time allowed for flushing messages to a removed member.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// A handle to a peer's task, which stops when this is dropped.
pub(crate) struct Peer {
    link: Arc<PeerLink>,
    _task: AbortOnDropHandle<()>,
}

/// The state shared by a [`Peer`] and its task.
struct PeerLink {
    shared: Arc<Shared>,
    raft_id: u64,
    addr: String,
    queue: Queue,
    /// Whether the last attempt to reach the peer failed.
    failing: AtomicBool,
    /// Whether the last acknowledgement on the open stream was for a part of a message.
    receiving: AtomicBool,
}

impl Peer {
    pub(crate) fn start(shared: Arc<Shared>, raft_id: u64, addr: &str) -> Peer {
        let link = Arc::new(PeerLink {
            shared,
            raft_id,
            addr: addr.to_owned(),
            queue: Queue::default(),
            failing: AtomicBool::new(false),
            receiving: AtomicBool::new(false),
        });
        let task = PeerTask {
            link: link.clone(),
            responded: false,
            backoff: Backoff::new(BACKOFF_MIN, BACKOFF_MAX),
        };
        let _task = AbortOnDropHandle::new(link.shared.raft_runtime.spawn(task.run()));
        Peer { link, _task }
    }

    pub(crate) fn addr(&self) -> &str {
        &self.link.addr
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.link.failing.load(Ordering::Relaxed)
    }

    pub(crate) fn is_receiving(&self) -> bool {
        self.link.receiving.load(Ordering::Relaxed)
    }

    /// Queues a message, or returns false if the queue is full. Snapshots bypass the queue, because
    /// it is cleared when the connection fails, and raft-rs must learn each snapshot's outcome.
    pub(crate) fn send(&self, message: raftpb::Message) -> bool {
        if message.snapshot.is_some() {
            self.link.send_snapshot(message);
            return true;
        }
        self.link.queue.push(message)
    }

    /// Stops the task after a grace period for queued messages.
    pub(crate) fn stop_after_grace_period(self) {
        self.link.shared.runtime.clone().spawn(async move {
            tokio::time::sleep(STOP_GRACE_PERIOD).await;
            drop(self);
        });
    }
}

impl PeerLink {
    fn send_snapshot(&self, message: raftpb::Message) {
        let shared = self.shared.clone();
        let addr = self.addr.clone();
        let runtime = shared.runtime.clone();
        runtime.spawn(snapshot::send(shared, self.raft_id, addr, message));
    }
}

/// The task that connects to the peer and drains its queue.
struct PeerTask {
    link: Arc<PeerLink>,
    /// Whether the peer has responded on this connection.
    responded: bool,
    backoff: Backoff,
}

/// A channel with its own close notification, which an earlier connection cannot trigger.
struct Connection {
    channel: Channel,
    closed: CancellationToken,
}

/// The reason why a connection ended.
enum Disconnect {
    /// The peer closed it.
    Closed,
    /// The peer rejected this member as removed.
    Removed,
    /// The peer does not run, so the connection never opened.
    Stopped(Status),
    Failed(Status),
}

impl PeerTask {
    /// Reconnects until the peer reports this member's removal.
    async fn run(mut self) {
        let mut closed_by_peer = false;
        loop {
            let attempts = if closed_by_peer { REDIAL_ATTEMPTS } else { 1 };
            let disconnect = match self.dial(attempts).await {
                Ok(connection) => self.serve(&connection).await,
                Err(disconnect) => disconnect,
            };
            closed_by_peer = matches!(disconnect, Disconnect::Closed);
            match disconnect {
                Disconnect::Closed => {}
                Disconnect::Removed => return self.link.shared.report(Request::Removed),
                Disconnect::Stopped(status) => self.back_off(Contact::Stopped, &status).await,
                Disconnect::Failed(status) => self.back_off(Contact::Failed, &status).await,
            }
        }
    }

    /// Marks the peer unreachable and backs off.
    async fn back_off(&mut self, contact: Contact, status: &Status) {
        let link = &self.link;
        tracing::debug!(
            addr = link.addr,
            error = status.message(),
            "peer connection failed"
        );

        link.failing.store(true, Ordering::Relaxed);
        link.shared.set_contact(link.raft_id, contact);

        if status.code() == Code::DeadlineExceeded {
            // The attempt has waited already, and a link that returns must be found soon.
            self.backoff.reset();
        }
        tokio::time::sleep(self.backoff.next_delay()).await;
        // The queued messages are stale, and raft-rs retransmits.
        link.queue.clear();
    }

    /// Marks the peer reachable.
    fn on_response(&mut self) {
        self.responded = true;
        self.link.failing.store(false, Ordering::Relaxed);
        self.backoff.reset();
        self.link
            .shared
            .set_contact(self.link.raft_id, Contact::Reachable);
    }

    /// Opens a connection. A refusal proves that the process has exited, whereas a timeout may be
    /// load or a partition.
    async fn dial(&mut self, mut attempts: u32) -> Result<Connection, Disconnect> {
        loop {
            attempts -= 1;
            match tokio::time::timeout(SEND_TIMEOUT, self.connect()).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) if error.is_refused() || error.not_serving().is_some() => {
                    return Err(Disconnect::Stopped(unavailable(error)));
                }
                Ok(Err(error)) if error.is_timeout() => {
                    return Err(Disconnect::Failed(timed_out()));
                }
                Ok(Err(_)) if attempts > 0 => tokio::time::sleep(REDIAL_DELAY).await,
                Ok(Err(error)) => return Err(Disconnect::Failed(unavailable(error))),
                Err(_) => return Err(Disconnect::Failed(timed_out())),
            }
        }
    }

    async fn connect(&self) -> Result<Connection, ConnectError> {
        let closed = CancellationToken::new();
        let on_close = closed.clone();
        let on_close: OnClose = Arc::new(move || on_close.cancel());
        let link = &self.link;
        let channel = connect_raft(&link.shared.security, &link.addr, on_close).await?;
        Ok(Connection { channel, closed })
    }

    /// Sends queued messages until the connection ends.
    async fn serve(&mut self, connection: &Connection) -> Disconnect {
        self.responded = false;
        let shared = self.link.shared.clone();
        let raft_id = self.link.raft_id;

        // The capabilities tell a swarmd, which accepts a stream, from a Docker Engine.
        let capabilities =
            with_send_timeout(handshake::fetch_capabilities(connection.channel.clone())).await;
        let result = match capabilities {
            // A manager without raft data reports raft ID 0.
            Ok(Some(capabilities))
                if capabilities.raft_id != 0 && capabilities.raft_id != raft_id =>
            {
                Err(Status::unavailable("address is used by another member"))
            }
            Ok(Some(capabilities)) => {
                shared.set_capabilities(raft_id, Some(capabilities));
                let result = self.stream(connection).await;
                self.link.receiving.store(false, Ordering::Relaxed);
                result
            }
            Ok(None) => {
                shared.set_capabilities(raft_id, None);
                self.send_unary(connection).await
            }
            Err(status) => Err(status),
        };

        match result {
            Err(status) if is_removal(&status) => Disconnect::Removed,
            result => {
                // A call can fail just before its connection is reported closed, so wait briefly to
                // tell the two cases apart.
                let closed =
                    tokio::time::timeout(CLOSE_NOTICE_TIMEOUT, connection.closed.cancelled());
                match closed.await {
                    // Redial without backoff only if the peer responded on this connection.
                    Ok(()) if self.responded => Disconnect::Closed,
                    _ => Disconnect::Failed(match result {
                        Err(status) => status,
                        Ok(()) => Status::unavailable("stream closed by peer"),
                    }),
                }
            }
        }
    }

    /// Sends messages over one stream.
    async fn stream(&mut self, connection: &Connection) -> Result<(), Status> {
        let stop = CancellationToken::new();
        // Ends the stream on return, or it would keep taking messages from the queue.
        let _stop = stop.clone().drop_guard();
        let sent = Arc::new(Mutex::new(Sent::default()));
        let outgoing = Outgoing {
            link: self.link.clone(),
            sent: sent.clone(),
            idle: Duration::ZERO,
            pending: VecDeque::new(),
        };
        let messages = stream::unfold(outgoing, |mut outgoing| async {
            let message = outgoing.next().await;
            Some((message, outgoing))
        });
        let messages = messages.take_until(stop.cancelled_owned());

        let mut client = PeerClient::new(connection.channel.clone());
        let request = self.link.shared.directory.request(messages);
        let mut acks = with_send_timeout(client.messages(request))
            .await?
            .into_inner();

        // The gRPC client drives the outgoing stream. This task only watches the acknowledgements.
        let mut unacked = Unacked::new(Instant::now());
        let mut checks = tokio::time::interval(ACK_CHECK_INTERVAL);
        loop {
            tokio::select! {
                biased;
                ack = acks.message() => match ack? {
                    Some(ack) => {
                        unacked.acknowledge(ack.received, Instant::now());
                        self.link.receiving.store(ack.is_receiving, Ordering::Relaxed);
                        self.link.shared.set_fault(self.link.raft_id, ack);
                        self.on_response();
                    }
                    None => return Ok(()),
                },
                () = connection.closed.cancelled() => return Ok(()),
                _ = checks.tick() => {
                    if unacked.is_overdue(*sent.lock(), Instant::now()) {
                        return Err(timed_out());
                    }
                }
            }
        }
    }

    /// Sends each message in its own call. Health checks serve as keepalives.
    async fn send_unary(&mut self, connection: &Connection) -> Result<(), Status> {
        let link = self.link.clone();
        let mut idle = Duration::ZERO;
        loop {
            let channel = connection.channel.clone();
            let sending = async {
                match tokio::time::timeout(idle, link.queue.next()).await {
                    Ok(message) => with_send_timeout(deliver(channel, message))
                        .await
                        .map(|()| true),
                    Err(_) => with_send_timeout(handshake::is_serving(channel)).await,
                }
            };
            let is_serving = tokio::select! {
                biased;
                () = connection.closed.cancelled() => return Ok(()),
                sent = sending => sent?,
            };

            if !is_serving {
                return Err(Status::unavailable(handshake::NOT_SERVING));
            }
            self.on_response();
            idle = KEEPALIVE_INTERVAL;
        }
    }
}

/// The totals of one stream.
#[derive(Clone, Copy, Default)]
struct Sent {
    messages: u64,
    bytes: u64,
}

/// The source of a message stream.
struct Outgoing {
    link: Arc<PeerLink>,
    sent: Arc<Mutex<Sent>>,
    /// The idle time before the next keepalive. Initially zero, to get an early acknowledgement.
    idle: Duration,
    /// The rest of the message that was last taken from the queue.
    pending: VecDeque<PeerMessage>,
}

impl Outgoing {
    async fn next(&mut self) -> PeerMessage {
        if self.pending.is_empty()
            && let Ok(message) = tokio::time::timeout(self.idle, self.link.queue.next()).await
        {
            self.pending.extend(fragments::split(message));
        }

        // If the queue stayed empty, send an empty message as a keepalive.
        let message = self.pending.pop_front().unwrap_or_default();
        self.idle = KEEPALIVE_INTERVAL;

        let mut sent = self.sent.lock();
        sent.messages += 1;
        sent.bytes += message.encoded_len() as u64;
        message
    }
}

/// A detector for overdue acknowledgements.
struct Unacked {
    /// The number of messages that the peer has acknowledged.
    received: u64,
    /// The messages that are being waited for. Until all are acknowledged, each acknowledgement
    /// must come within `timeout` of the last progress, which was at `since`.
    expected: Sent,
    timeout: Duration,
    since: Instant,
}

impl Unacked {
    fn new(now: Instant) -> Unacked {
        Unacked {
            received: 0,
            expected: Sent::default(),
            timeout: SEND_TIMEOUT,
            since: now,
        }
    }

    fn acknowledge(&mut self, received: u64, now: Instant) {
        self.received = received;
        self.since = now;
    }

    /// Returns whether the peer has owed an acknowledgement for too long.
    fn is_overdue(&mut self, sent: Sent, now: Instant) -> bool {
        if self.received >= self.expected.messages {
            let bytes = u32::try_from(sent.bytes - self.expected.bytes).unwrap_or(u32::MAX);
            self.timeout = SEND_TIMEOUT_MAX.min(SEND_TIMEOUT + SEND_TIME_PER_BYTE * bytes);
            self.expected = sent;
            self.since = now;
        }
        self.received < self.expected.messages && now.duration_since(self.since) >= self.timeout
    }
}

/// Sends one message in SwarmKit's unary call.
async fn deliver(channel: Channel, message: raftpb::Message) -> Result<(), Status> {
    let mut client = RaftClient::new(channel);
    let request = ProcessRaftMessageRequest {
        message: Some(message),
    };
    client.process_raft_message(request).await.map(drop)
}

fn unavailable(error: ConnectError) -> Status {
    Status::unavailable(error.to_string())
}

fn timed_out() -> Status {
    Status::deadline_exceeded("peer timed out")
}

pub(super) async fn with_send_timeout<T>(
    future: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::time::timeout(SEND_TIMEOUT, future)
        .await
        .unwrap_or_else(|_| Err(timed_out()))
}

/// Returns whether `status` reports this member's removal.
fn is_removal(status: &Status) -> bool {
    status.code() == Code::NotFound && status.message() == RaftError::MemberRemoved.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::RaftMember;
    use crate::identity::testutil::TestCluster;
    use crate::raft::membership::Members;
    use crate::raft::testutil::TIMEOUT;
    use crate::raft::transport::testutil::directory;
    use crate::raft::transport::{Outbox as _, Transport};
    use crate::storage::testutil::TestStore;

    // A snapshot dropped with the queue would stall the follower forever.
    #[tokio::test]
    async fn snapshot_bypasses_the_queue() {
        let cluster = TestCluster::new();
        let security = cluster.node("one", Role::Manager).security;
        let store = TestStore::new();
        let (transport, _attach) = Transport::new(directory(1), security, store.store(), None);
        let peer = Peer::start(transport.shared.clone(), 2, "127.0.0.1:1");
        let message = |commit, snapshot| raftpb::Message {
            commit: Some(commit),
            snapshot,
            ..Default::default()
        };
        assert!(peer.send(message(1, Some(raftpb::Snapshot::default()))));
        assert!(peer.send(message(2, None)));
        assert_eq!(peer.link.queue.next().await, message(2, None));
    }

    // The remaining member cannot lead until it learns that the removal is committed, so the
    // removed leader must still deliver its queued messages.
    #[tokio::test]
    async fn removed_leader_keeps_its_peer_tasks_running() {
        let cluster = TestCluster::new();
        let security = cluster.node("one", Role::Manager).security;
        let store = TestStore::new();
        let (mut transport, _attach) = Transport::new(directory(1), security, store.store(), None);
        let member = |raft_id: u64| RaftMember {
            raft_id,
            addr: format!("127.0.0.1:{raft_id}"),
            ..Default::default()
        };
        transport.set_members(&Members::new(vec![member(1), member(2)], Vec::new()));
        let sending = transport.peers[&2]._task.abort_handle();
        transport.set_members(&Members::new(vec![member(2)], vec![1]));
        drop(transport);
        tokio::task::yield_now().await;
        assert!(!sending.is_finished());
    }

    #[tokio::test]
    async fn reconnects_to_a_failing_peer_back_off() {
        let cluster = TestCluster::new();
        let security = cluster.node("one", Role::Manager).security;
        let store = TestStore::new();
        let (transport, _attach) = Transport::new(directory(1), security, store.store(), None);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();

        let started = Instant::now();
        let _peer = Peer::start(transport.shared.clone(), 2, &addr);
        for _ in 0..5 {
            let accepted = tokio::time::timeout(TIMEOUT, listener.accept()).await;
            drop(accepted.expect("the peer is dialed again").unwrap());
        }

        // A slow machine only lengthens the four delays.
        assert!(started.elapsed() >= Duration::from_millis(50 + 100 + 200 + 400));
    }

    #[test]
    fn silent_peer_times_out_but_slow_peer_does_not() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let sent = |messages, bytes| Sent { messages, bytes };
        let mut unacked = Unacked::new(begin);
        assert!(!unacked.is_overdue(sent(0, 0), at(60_000)));
        assert!(!unacked.is_overdue(sent(5, 0), at(60_200)));
        assert!(!unacked.is_overdue(sent(9, 0), at(62_100)));
        // The peer lags but makes progress.
        unacked.acknowledge(2, at(62_150));
        assert!(!unacked.is_overdue(sent(9, 0), at(64_100)));
        assert!(unacked.is_overdue(sent(9, 0), at(64_200)));
        unacked.acknowledge(9, at(65_000));
        assert!(!unacked.is_overdue(sent(9, 0), at(90_000)));
        // A large message gets 4 s more.
        assert!(!unacked.is_overdue(sent(10, 250_000), at(90_000)));
        assert!(!unacked.is_overdue(sent(10, 250_000), at(95_900)));
        assert!(unacked.is_overdue(sent(10, 250_000), at(96_000)));
    }

    /// A member that takes an error for its removal gives up its raft data.
    #[test]
    fn removal_needs_both_its_code_and_its_text() {
        let text = RaftError::MemberRemoved.to_string();
        assert!(is_removal(&handshake::Rejection::Removed.into()));
        assert!(!is_removal(&Status::unknown(text)));
        assert!(!is_removal(&Status::not_found("member 2 not found")));
    }

    #[tokio::test]
    async fn only_a_failing_link_moves_to_the_announced_address() {
        let cluster = TestCluster::new();
        let security = cluster.node("one", Role::Manager).security;
        let store = TestStore::new();
        let (mut transport, _attach) = Transport::new(directory(1), security, store.store(), None);
        let (configured, announced) = ("127.0.0.1:2", "127.0.0.1:3");
        let peer = RaftMember {
            raft_id: 2,
            addr: configured.into(),
            ..Default::default()
        };
        transport.set_members(&Members::new(vec![peer], Vec::new()));
        transport.shared.directory.record_address(2, announced);

        // The test never yields, so the peer's task does not run.
        for (is_failing, addr) in [(false, configured), (true, announced), (true, configured)] {
            let link = &transport.peers[&2].link;
            link.failing.store(is_failing, Ordering::Relaxed);
            transport.next_reroute = std::time::Instant::now();
            transport.send(Vec::new());
            assert_eq!(transport.peers[&2].addr(), addr);
        }
    }
}
