//! One other member: its queue, and the task that keeps in contact with it.
//!
//! All messages for a member go through one long call, in their order. The member tells now and then how many
//! have arrived; when it falls silent, or its connection ends, the task begins anew. A manager that does not know
//! such calls gets a call for each message.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::send_queue::Queue;
use super::server::MESSAGE_BYTES_MAX;
use super::{Shared, handshake, snapshot};
use crate::api::admin::PeerMessage;
use crate::api::admin::peer_client::PeerClient;
use crate::api::raftpb;
use crate::api::types::ProcessRaftMessageRequest;
use crate::api::types::raft_client::RaftClient;
use crate::identity::tls::connect::{ConnectError, OnClose, connect_watched};
use crate::raft::error::RaftError;

/// Longest time for sending one message, connecting included.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// How often it is looked whether what was sent has arrived.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// A member to which nothing was sent for this long gets an empty message, and has to confirm it.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often, and after which pause, a member whose connection was closed is dialled: the sockets of a process
/// that dies are closed one after another, so that a new connection may still be taken, and cut off again.
const LOOKS: u32 = 3;
const LOOK_PAUSE: Duration = Duration::from_millis(5);
/// How much later than the error that it causes the end of a connection may be noticed.
const CLOSED_WITHIN: Duration = Duration::from_millis(20);
/// Pause after a failure, in which messages are dropped; doubles up to the second one.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long the last messages for a removed member are still tried (spec 03 section 9 allows 16 s).
const RETIRE_AFTER: Duration = Duration::from_secs(2);
/// Snapshots under way at a time, over all members: each reads the whole state.
pub const SNAPSHOTS_MAX: usize = 2;

/// One member. Its task ends when this is dropped.
pub struct Peer {
    line: Arc<PeerLink>,
    cancel: CancellationToken,
    retired: bool,
}

/// What leads to one member.
struct PeerLink {
    shared: Arc<Shared>,
    raft_id: u64,
    addr: String,
    queue: Queue,
    /// Whether the last attempt to reach the peer failed.
    failing: AtomicBool,
}

impl Peer {
    pub fn start(shared: Arc<Shared>, raft_id: u64, addr: &str) -> Peer {
        let line = Arc::new(PeerLink {
            shared,
            raft_id,
            addr: addr.to_owned(),
            queue: Queue::default(),
            failing: AtomicBool::new(false),
        });
        let worker = Worker {
            line: line.clone(),
            heard: false,
            pause: PAUSE_MIN,
        };
        let cancel = CancellationToken::new();
        let stop = cancel.clone();
        line.shared.runtime.spawn(async move {
            stop.run_until_cancelled(worker.run()).await;
        });
        Peer {
            line,
            cancel,
            retired: false,
        }
    }

    pub fn addr(&self) -> &str {
        &self.line.addr
    }

    pub fn is_failing(&self) -> bool {
        self.line.failing.load(Ordering::Relaxed)
    }

    /// Queues a message; false if it had to be dropped. A snapshot is never in the queue, which is emptied when
    /// there is no contact: the library waits until it is told what became of it.
    pub fn send(&self, message: raftpb::Message) -> bool {
        if message.snapshot.is_some() {
            self.line.send_snapshot(message);
            return true;
        }
        self.line.queue.push(message)
    }

    /// Lets what waits go out, for a moment.
    pub fn retire(mut self) {
        self.retired = true;
        let cancel = self.cancel.clone();
        self.line.shared.runtime.spawn(async move {
            tokio::time::sleep(RETIRE_AFTER).await;
            cancel.cancel();
        });
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        if !self.retired {
            self.cancel.cancel();
        }
    }
}

impl PeerLink {
    fn send_snapshot(&self, message: raftpb::Message) {
        let (shared, addr) = (self.shared.clone(), self.addr.clone());
        let runtime = shared.runtime.clone();
        runtime.spawn(snapshot::send(shared, self.raft_id, addr, message));
    }
}

struct Worker {
    line: Arc<PeerLink>,
    /// Whether the member has answered on this connection.
    heard: bool,
    pause: Duration,
}

/// A channel, and what tells that its connection has ended. Each has its own: that one which was given up is
/// closed says nothing about the next.
struct Connected {
    channel: Channel,
    closed: CancellationToken,
}

/// Why there is no contact any more.
enum End {
    /// The member has closed the connection.
    Closed,
    /// It says that this member was removed from the group.
    Removed,
    Failed(Status),
}

impl Worker {
    /// Keeps in contact until this member is told that it was removed.
    async fn run(mut self) {
        let mut is_closed = false;
        loop {
            let connected = match is_closed {
                true => self.look_again().await,
                false => within(async { self.connect().await.map_err(unavailable) }).await,
            };
            let end = match connected {
                Ok(connected) => self.talk(&connected).await,
                Err(status) => End::Failed(status),
            };
            is_closed = matches!(end, End::Closed);
            match end {
                End::Closed => {}
                End::Removed => return self.line.shared.removed(),
                End::Failed(status) => self.rest(&status).await,
            }
        }
    }

    /// Waits a little after a failure.
    async fn rest(&mut self, status: &Status) {
        let line = &self.line;
        tracing::debug!(addr = line.addr, error = status.message(), "no contact");
        line.failing.store(true, Ordering::Relaxed);
        line.shared.note(line.raft_id, false);
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        // What has gathered meanwhile is old; the library sends anew.
        line.queue.clear();
    }

    /// The member has answered.
    fn hear(&mut self) {
        self.heard = true;
        self.line.failing.store(false, Ordering::Relaxed);
        self.pause = PAUSE_MIN;
        self.line.shared.note(self.line.raft_id, true);
    }

    /// Its connection was closed. If the system of a member says that nobody listens there any more, its process
    /// has ended; one that only does not answer may be busy, or the way to it is interrupted.
    async fn look_again(&mut self) -> Result<Connected, Status> {
        for _ in 0..LOOKS {
            match tokio::time::timeout(SEND_TIMEOUT, self.connect()).await {
                Ok(Ok(connected)) => return Ok(connected),
                Ok(Err(error)) if error.is_refused() => {
                    self.line.shared.gone(self.line.raft_id);
                    return Err(unavailable(error));
                }
                Ok(Err(_)) => tokio::time::sleep(LOOK_PAUSE).await,
                Err(_) => break,
            }
        }
        Err(Status::unavailable("its connection was closed"))
    }

    async fn connect(&self) -> Result<Connected, ConnectError> {
        let closed = CancellationToken::new();
        let told = closed.clone();
        let told: OnClose = Arc::new(move || told.cancel());
        let line = &self.line;
        let channel = connect_watched(&line.shared.security, &line.addr, told).await?;
        Ok(Connected { channel, closed })
    }

    /// Sends what is queued for as long as the connection lasts.
    async fn talk(&mut self, connected: &Connected) -> End {
        self.heard = false;
        let (shared, raft_id) = (self.line.shared.clone(), self.line.raft_id);
        let ended = match within(handshake::ask(connected.channel.clone())).await {
            // A node that is not a member yet has none, and is about to learn its own.
            Ok(Some(found)) if found.raft_id != 0 && found.raft_id != raft_id => {
                Err(Status::unavailable("another member answers at its address"))
            }
            Ok(Some(found)) => {
                shared.learn(raft_id, found);
                self.stream(connected).await
            }
            Ok(None) => self.calls(connected).await,
            Err(status) => Err(status),
        };
        match ended {
            Err(status) if is_removal(&status) => End::Removed,
            ended => {
                let closed = tokio::time::timeout(CLOSED_WITHIN, connected.closed.cancelled());
                match closed.await {
                    // One that never answers is not dialled again at once.
                    Ok(()) if self.heard => End::Closed,
                    _ => End::Failed(match ended {
                        Err(status) => status,
                        Ok(()) => Status::unavailable("it has ended the call"),
                    }),
                }
            }
        }
    }

    /// One call for all messages.
    async fn stream(&mut self, connected: &Connected) -> Result<(), Status> {
        let stop = CancellationToken::new();
        // Else a call that was given up would go on taking messages from the queue.
        let _stop = stop.clone().drop_guard();
        let sent = Arc::new(AtomicU64::new(0));
        let outgoing = Outgoing {
            line: self.line.clone(),
            sent: sent.clone(),
            idle: Duration::ZERO,
        };
        let messages = stream::unfold(outgoing, |mut outgoing| async {
            let message = outgoing.next().await;
            Some((message, outgoing))
        });
        let messages = messages.take_until(stop.cancelled_owned());
        let mut client = PeerClient::new(connected.channel.clone());
        let request = self.line.shared.directory.request(messages);
        let mut receipts = within(client.messages(request)).await?.into_inner();
        let mut debt = Unacked::new(Instant::now());
        let mut looks = tokio::time::interval(LOOK_INTERVAL);
        loop {
            tokio::select! {
                biased;
                receipt = receipts.message() => match receipt? {
                    Some(receipt) => {
                        debt.received = receipt.received;
                        self.line.shared.set_fault(self.line.raft_id, receipt.fault);
                        self.hear();
                    }
                    None => return Ok(()),
                },
                () = connected.closed.cancelled() => return Ok(()),
                _ = looks.tick() => {
                    if debt.is_overdue(sent.load(Ordering::Relaxed), Instant::now()) {
                        return Err(no_answer());
                    }
                }
            }
        }
    }

    /// A call for each message, one after the other.
    async fn calls(&mut self, connected: &Connected) -> Result<(), Status> {
        let line = self.line.clone();
        let mut idle = Duration::ZERO;
        loop {
            let channel = connected.channel.clone();
            let sending = async {
                match tokio::time::timeout(idle, line.queue.next()).await {
                    Ok(message) => within(deliver(channel, message)).await.map(|()| true),
                    Err(_) => within(handshake::serves(channel)).await,
                }
            };
            let serves = tokio::select! {
                biased;
                () = connected.closed.cancelled() => return Ok(()),
                sent = sending => sent?,
            };
            if !serves {
                return Err(Status::unavailable(handshake::NOT_SERVING));
            }
            self.hear();
            idle = PROBE_INTERVAL;
        }
    }
}

/// The messages of one long call.
struct Outgoing {
    line: Arc<PeerLink>,
    /// How many there were.
    sent: Arc<AtomicU64>,
    /// How long there may be none.
    idle: Duration,
}

impl Outgoing {
    async fn next(&mut self) -> PeerMessage {
        let message = tokio::time::timeout(self.idle, self.line.queue.next()).await;
        let message = message.ok();
        self.idle = PROBE_INTERVAL;
        self.sent.fetch_add(1, Ordering::Relaxed);
        PeerMessage { message }
    }
}

/// What a member has yet to confirm: everything up to `upto`, which was sent before `since`.
struct Unacked {
    received: u64,
    upto: u64,
    since: Instant,
}

impl Unacked {
    fn new(now: Instant) -> Unacked {
        Unacked {
            received: 0,
            upto: 0,
            since: now,
        }
    }

    /// Whether something is not confirmed that was sent a long time ago.
    fn is_overdue(&mut self, sent: u64, now: Instant) -> bool {
        if self.received >= self.upto {
            (self.upto, self.since) = (sent, now);
        }
        self.received < self.upto && now.duration_since(self.since) >= SEND_TIMEOUT
    }
}

fn unavailable(error: ConnectError) -> Status {
    Status::unavailable(error.to_string())
}

fn no_answer() -> Status {
    Status::deadline_exceeded("no answer in time")
}

/// Delivers a message with a call of its own.
pub(super) async fn deliver(channel: Channel, message: raftpb::Message) -> Result<(), Status> {
    let mut client = RaftClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let request = ProcessRaftMessageRequest {
        message: Some(message),
    };
    client.process_raft_message(request).await.map(drop)
}

pub(super) async fn within<T>(
    trying: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::time::timeout(SEND_TIMEOUT, trying)
        .await
        .unwrap_or_else(|_| Err(no_answer()))
}

/// Whether the answer says that this member was removed from the group.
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
    use crate::raft::transport::testutil::directory;
    use crate::raft::transport::{Outbox as _, Transport};
    use crate::storage::testutil::TestStore;

    // A snapshot that went with the queue of a member without contact left the member without a state for ever.
    #[tokio::test]
    async fn a_snapshot_does_not_wait_in_the_queue() {
        let cluster = TestCluster::new();
        let security = cluster.node("one", Role::Manager).security;
        let store = TestStore::new();
        let (transport, _attach) = Transport::new(directory(1), security, store.store());
        let peer = Peer::start(transport.shared.clone(), 2, "127.0.0.1:1");
        let message = |commit, snapshot| raftpb::Message {
            commit: Some(commit),
            snapshot,
            ..Default::default()
        };
        assert!(peer.send(message(1, Some(raftpb::Snapshot::default()))));
        assert!(peer.send(message(2, None)));
        assert_eq!(peer.line.queue.next().await, message(2, None));
    }

    // The second of two members cannot lead before it has heard that the first one, which led, is out.
    #[tokio::test]
    async fn the_last_words_of_a_member_that_has_left_go_out() {
        let cluster = TestCluster::new();
        let security = cluster.node("one", Role::Manager).security;
        let store = TestStore::new();
        let (mut transport, _attach) = Transport::new(directory(1), security, store.store());
        let member = |raft_id: u64| RaftMember {
            raft_id,
            addr: format!("127.0.0.1:{raft_id}"),
            ..Default::default()
        };
        transport.follow(&Members::new(vec![member(1), member(2)], Vec::new()));
        let sending = transport.peers[&2].cancel.clone();
        transport.follow(&Members::new(vec![member(2)], vec![1]));
        drop(transport);
        assert!(!sending.is_cancelled());
    }

    #[test]
    fn silence_is_noticed_and_slowness_is_not() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut debt = Unacked::new(begin);
        assert!(!debt.is_overdue(0, at(60_000)), "nothing was sent");
        assert!(!debt.is_overdue(5, at(60_200)));
        assert!(!debt.is_overdue(9, at(62_100)));
        // A little behind all the time.
        debt.received = 6;
        assert!(!debt.is_overdue(12, at(62_150)));
        assert!(!debt.is_overdue(15, at(64_100)));
        debt.received = 13;
        assert!(!debt.is_overdue(20, at(64_200)));
        assert!(!debt.is_overdue(20, at(66_100)));
        assert!(debt.is_overdue(20, at(66_200)));
        // All that was sent is there.
        debt.received = 20;
        assert!(!debt.is_overdue(20, at(90_000)));
    }
}
