//! The receiving side of the transport: SwarmKit's `Raft` service and our `Peer` service.
//!
//! Messages are validated before they reach raft-rs. Most invalid ones are dropped without an
//! error, because raft retransmits and the sender could do nothing else. A sender that was removed
//! from the group gets an error that says so.
//!
//! `Peer.Messages` carries all messages from one peer in a single stream, which costs far less than
//! a call per message. Its periodic acknowledgements double as a liveness signal.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use raft::eraftpb;
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::admission::{MembershipService, Nodes, unknown_status};
use super::fragments::Assembler;
use super::handshake::{self, Capabilities, Hello, PeerDirectory, Rejection};
use super::resumable::{self, PartialSnapshot, ReceiveSlot};
use super::snapshot::{ChunkError, validate_next_chunk};
use crate::api::admin::peer_server::{Peer, PeerServer};
use crate::api::admin::{
    CapabilitiesRequest, PeerAck, PeerMessage, SendSnapshotResponse, SnapshotChunk,
};
use crate::api::raftpb;
use crate::api::roles::MESSAGE_BYTES_MAX;
use crate::api::types::raft_membership_server::RaftMembershipServer;
use crate::api::types::raft_server::{Raft, RaftServer};
use crate::api::types::{
    ProcessRaftMessageRequest, ProcessRaftMessageResponse, ResolveAddressRequest,
    ResolveAddressResponse, StreamRaftMessageRequest, StreamRaftMessageResponse,
};
use crate::identity::Caller;
use crate::raft::convert::{self, ConvertError};
use crate::raft::error::RaftError;
use crate::raft::handle::Handle;
use crate::raft::inbox;
use crate::raft::membership::Members;
use crate::runtime::blocking;
use crate::storage::snapshot::{Incoming, SnapshotError, Transfer};

pub(crate) use super::admission::{DialBack, METADATA_NO_RETRY, SecureDialBack};

/// The most concurrent dial-backs, which check that a candidate is reachable. At this limit, vote
/// requests that need a dial-back are dropped.
const DIAL_BACKS_MAX: usize = 8;

/// The `Raft` service of one member.
#[derive(Clone)]
pub(crate) struct RaftRpc {
    member: Handle,
    dial_back_permits: Arc<Semaphore>,
    dial_back: Arc<dyn DialBack>,
    /// Stores received snapshots on disk.
    incoming: Arc<Incoming>,
    /// The snapshot being received.
    receiving: Arc<ReceiveSlot>,
    directory: Arc<PeerDirectory>,
    allow_engine_managers: bool,
}

impl RaftRpc {
    /// Creates the service. Handshakes are checked against `directory`.
    pub(crate) fn new(
        member: Handle,
        dial_back: Arc<dyn DialBack>,
        incoming: Arc<Incoming>,
        directory: Arc<PeerDirectory>,
        allow_engine_managers: bool,
    ) -> RaftRpc {
        RaftRpc {
            member,
            dial_back_permits: Arc::new(Semaphore::new(DIAL_BACKS_MAX)),
            dial_back,
            incoming,
            receiving: Arc::default(),
            directory,
            allow_engine_managers,
        }
    }

    /// Checks the handshake of a request that carries raft messages, and returns its caller. A
    /// caller without a handshake is taken for a Docker Engine if those are allowed, and otherwise
    /// for a member of epoch 0.
    pub(in crate::raft) fn accept<T>(&self, request: &Request<T>) -> Result<Caller, Status> {
        let caller = Caller::of(request)?;
        let members = self.member.configuration();
        let hello = match Hello::from_request(request)? {
            None if self.allow_engine_managers => {
                self.directory.engine_hello(&members, &caller.node_id)
            }
            hello => hello.unwrap_or_default(),
        };
        self.directory.accept(&members, &hello, &caller.node_id)?;
        Ok(caller)
    }

    /// Returns the `Raft` server, which is never proxied.
    pub(crate) fn raft_server(&self) -> RaftServer<RaftRpc> {
        RaftServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns the `RaftMembership` server, which belongs behind the leader proxy. It admits only
    /// nodes that exist: a removed node's certificate is normally denied, but that entry expires.
    pub(crate) fn membership_server(
        &self,
        nodes: Arc<dyn Nodes>,
    ) -> RaftMembershipServer<MembershipService> {
        RaftMembershipServer::new(MembershipService {
            member: self.member.clone(),
            epoch: self.directory.epoch().id,
            dial_back: self.dial_back.clone(),
            nodes,
            allow_engine_managers: self.allow_engine_managers,
            change_lock: Default::default(),
        })
    }

    /// Writes a streamed snapshot to a new database. Returns the message without data.
    async fn receive_snapshot(
        &self,
        mut first: raftpb::Message,
        mut chunks: Streaming<StreamRaftMessageRequest>,
    ) -> Result<raftpb::Message, Status> {
        let mut guard = self.receiving.clone().try_lock_owned().map_err(|_| {
            Status::resource_exhausted("another snapshot is being received; try again later")
        })?;
        *guard = None; // Discards any partly received snapshot.

        // The lock travels with the transfer, so that it stays held during a blocking write even if
        // this call is cancelled.
        let header = without_data(&first);
        let metadata = header.snapshot.as_ref().and_then(|s| s.metadata.clone());
        let metadata = metadata.unwrap_or_default();
        let incoming = self.incoming.clone();
        let started = blocking(move || {
            Ok(LockedTransfer {
                transfer: incoming.begin(&metadata)?,
                _guard: guard,
            })
        });

        let mut locked = append_chunk(started.await.map_err(snapshot_status)?, &mut first).await?;
        while let Some(chunk) = chunks.message().await? {
            let mut message = validate_next_chunk(header.index(), chunk.message)?;
            if !is_snapshot(&message) {
                return Err(ChunkError::NotSnapshot.into());
            }
            locked = append_chunk(locked, &mut message).await?;
        }

        // A cancelled stream ends just like a complete one. Yield, so that the server can drop this
        // future if the call was cancelled. Otherwise a partial snapshot would be taken as whole.
        tokio::task::yield_now().await;
        let incoming = self.incoming.clone();
        blocking(move || {
            let LockedTransfer { transfer, _guard } = locked;
            resumable::finish(transfer, &incoming)
        })
        .await
        .map_err(snapshot_status)?;
        Ok(header)
    }

    /// Validates a message and passes it to raft-rs.
    pub(crate) fn process(
        &self,
        caller: &Caller,
        message: Option<raftpb::Message>,
    ) -> Result<(), Status> {
        let Some(message) = message else {
            return Ok(());
        };

        // A removed sender is told so, which makes it stop. Other unwanted messages are dropped
        // silently, as raft tolerates loss.
        let members = self.member.configuration();
        let from = message.from();
        if members.is_removed(from) {
            return Err(Rejection::Removed.into());
        }
        if let Some(reason) = self.reason_to_drop(&members, caller, &message) {
            tracing::debug!(from = format!("{from:x}"), reason, "raft message dropped");
            return Ok(());
        }

        match convert::message_from_wire(message) {
            Ok(message) if message.msg_type == eraftpb::MessageType::MsgRequestVote => {
                self.step_vote(&members, message)
            }
            Ok(message) => self.member.step(message),
            // SwarmKit also accepts and ignores this.
            Err(ConvertError::NoSnapshot) => tracing::debug!("empty raft snapshot dropped"),
            Err(error) => return Err(Status::invalid_argument(error.to_string())),
        }
        Ok(())
    }

    /// Passes a vote request to raft-rs once the candidate is known to be reachable. A candidate
    /// that can only send could disrupt the group but not lead it. Without recent contact, the
    /// candidate is dialed in the background.
    ///
    /// A candidate that is not in `members` is exempt. Contact with it is not tracked, so it would
    /// need a dial-back in every election, and on a slow link all would time out. A pre-vote needs
    /// no check either, because it changes no term and succeeds only if the responses arrive.
    fn step_vote(&self, members: &Members, message: eraftpb::Message) {
        let Some(candidate) = members.member(message.from) else {
            return self.member.step(message);
        };
        if self.member.is_reachable(message.from) {
            return self.member.step(message);
        }

        let announced = self.directory.announced_addr(message.from);
        let addr = announced.unwrap_or_else(|| candidate.addr.clone());
        let Ok(permit) = self.dial_back_permits.clone().try_acquire_owned() else {
            return tracing::debug!("vote request dropped: too many dial-backs in flight");
        };

        let member = self.member.clone();
        let dial_back = self.dial_back.clone();
        // A vote that is sent after this timeout would miss the election.
        let timeout = member.shared.election_timeout / 2;
        tokio::spawn(async move {
            let _permit = permit;
            let from = format!("{:x}", message.from);
            match tokio::time::timeout(timeout, dial_back.probe(addr)).await {
                Ok(Ok(_)) => member.step(message),
                Ok(Err(error)) => {
                    let error = error.message();
                    tracing::warn!(from, error, "vote request dropped: candidate unreachable");
                }
                Err(_) => tracing::warn!(from, "vote request dropped: dial-back timed out"),
            }
        });
    }

    fn reason_to_drop(
        &self,
        members: &Members,
        caller: &Caller,
        message: &raftpb::Message,
    ) -> Option<&'static str> {
        match members.member(message.from()) {
            // A manager must not impersonate another.
            Some(sender) if sender.node_id != caller.node_id => {
                return Some("the raft ID belongs to another node");
            }
            None if is_vote_request(message)
                && self.directory.announced_addr(message.from()).is_none() =>
            {
                return Some("the candidate is unknown");
            }
            _ => {}
        }

        if message.r#type == Some(raftpb::MessageType::MsgProp as i32) {
            return Some("members do not forward proposals");
        }
        if !self.member.is_running() {
            return Some("this node is not a member");
        }
        // A wiped node keeps receiving messages for its previous raft ID.
        if message.to() != self.member.raft_id() {
            return Some("it is meant for another raft ID");
        }
        (message.from() == self.member.raft_id()).then_some("it claims to come from this member")
    }

    /// Reads one message from a stream of chunks. Snapshot data goes to the disk.
    async fn assemble(
        &self,
        caller: &Caller,
        mut chunks: Streaming<StreamRaftMessageRequest>,
    ) -> Result<raftpb::Message, Status> {
        let first = chunks.message().await?;
        let first = first.and_then(|chunk| chunk.message);
        let first = first.ok_or(ChunkError::NoMessage)?;

        if is_snapshot(&first) {
            let members = self.member.configuration();
            if self.reason_to_drop(&members, caller, &first).is_some() {
                return Ok(without_data(&first));
            }
            return self.receive_snapshot(first, chunks).await;
        }

        // Only a snapshot without metadata, which is dropped, may go on.
        while let Some(chunk) = chunks.message().await? {
            validate_next_chunk(first.index(), chunk.message)?;
        }
        Ok(first)
    }
}

fn is_vote_request(message: &raftpb::Message) -> bool {
    let kind = message.r#type.unwrap_or_default();
    kind == raftpb::MessageType::MsgVote as i32 || kind == raftpb::MessageType::MsgPreVote as i32
}

fn is_snapshot(message: &raftpb::Message) -> bool {
    let metadata = message
        .snapshot
        .as_ref()
        .and_then(|snapshot| snapshot.metadata.as_ref());
    message.r#type == Some(raftpb::MessageType::MsgSnap as i32)
        && metadata.is_some_and(|metadata| metadata.index() > 0)
}

/// Strips the snapshot data, which is written to disk and never passed to raft-rs.
fn without_data(message: &raftpb::Message) -> raftpb::Message {
    let mut message = message.clone();
    if let Some(snapshot) = &mut message.snapshot {
        snapshot.data = None;
    }
    message
}

/// A transfer and the lock on it. They move together, because a blocking write may outlive the
/// call that started it and must keep the lock until it ends.
struct LockedTransfer {
    transfer: Transfer,
    _guard: OwnedMutexGuard<Option<PartialSnapshot>>,
}

/// Moves the message's snapshot data to the transfer, on the blocking pool.
async fn append_chunk(
    mut locked: LockedTransfer,
    message: &mut raftpb::Message,
) -> Result<LockedTransfer, Status> {
    let snapshot = message.snapshot.take().ok_or(ChunkError::NoSnapshot)?;
    let data = snapshot.data.unwrap_or_default();
    blocking(move || locked.transfer.push(data.into()).map(|()| locked))
        .await
        .map_err(snapshot_status)
}

fn snapshot_status(error: SnapshotError) -> Status {
    match error {
        _ if error.is_disk_full() => Status::resource_exhausted(error.to_string()),
        SnapshotError::Corrupt(_) => Status::invalid_argument(error.to_string()),
        _ => Status::internal(error.to_string()),
    }
}

#[tonic::async_trait]
impl Raft for RaftRpc {
    async fn process_raft_message(
        &self,
        request: Request<ProcessRaftMessageRequest>,
    ) -> Result<Response<ProcessRaftMessageResponse>, Status> {
        let caller = self.accept(&request)?;
        self.process(&caller, request.into_inner().message)?;
        Ok(Response::new(ProcessRaftMessageResponse {}))
    }

    async fn stream_raft_message(
        &self,
        request: Request<Streaming<StreamRaftMessageRequest>>,
    ) -> Result<Response<StreamRaftMessageResponse>, Status> {
        let caller = self.accept(&request)?;
        let message = self.assemble(&caller, request.into_inner()).await?;
        self.process(&caller, Some(message))?;
        Ok(Response::new(StreamRaftMessageResponse {}))
    }

    async fn resolve_address(
        &self,
        request: Request<ResolveAddressRequest>,
    ) -> Result<Response<ResolveAddressResponse>, Status> {
        if !self.member.is_running() {
            return Err(unknown_status(RaftError::NoRaftMember));
        }
        let raft_id = request.into_inner().raft_id;
        match self.member.configuration().member(raft_id) {
            Some(member) => Ok(Response::new(ResolveAddressResponse {
                addr: member.addr.clone(),
            })),
            None => Err(Status::not_found(format!("member {raft_id:x} not found"))),
        }
    }
}

/// The minimum interval between acknowledgements on one stream.
const ACK_INTERVAL: Duration = Duration::from_millis(100);

/// The `Peer` service of one manager.
#[derive(Clone)]
pub(crate) struct PeerService {
    capabilities: Arc<dyn Fn() -> Capabilities + Send + Sync>,
    /// `None` while the node is joining; messages are then dropped.
    raft: Option<RaftRpc>,
    /// Ends the streams, which would otherwise block the server's shutdown.
    stop: CancellationToken,
}

impl PeerService {
    pub(crate) fn new(
        capabilities: impl Fn() -> Capabilities + Send + Sync + 'static,
        raft: Option<RaftRpc>,
        stop: CancellationToken,
    ) -> PeerService {
        PeerService {
            capabilities: Arc::new(capabilities),
            raft,
            stop,
        }
    }

    pub(crate) fn server(self) -> PeerServer<PeerService> {
        PeerServer::new(self).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn handle_message(
        &self,
        caller: &Caller,
        message: Option<raftpb::Message>,
    ) -> Result<(), Status> {
        match &self.raft {
            Some(raft) if !raft.member.is_running() => {
                Err(Status::unavailable(handshake::NOT_SERVING))
            }
            Some(raft) => raft.process(caller, message),
            None => Ok(()),
        }
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn capabilities(
        &self,
        request: Request<CapabilitiesRequest>,
    ) -> Result<Response<Capabilities>, Status> {
        let mut capabilities = (self.capabilities)();
        if let Some(raft) = &self.raft {
            capabilities.epoch = Some(raft.directory.epoch().clone());
            capabilities.last_write_unix_s = raft.directory.last_write_unix_s();
            let status = raft.member.status();
            capabilities.fault = status.storage_error.unwrap_or_default();
            capabilities.damaged_dir = status.damaged_dir;
            capabilities.health = Some(status.health);
            capabilities.allows_engine_managers = raft.allow_engine_managers;
            capabilities.peer_addrs = raft.directory.addresses();
            if let Some(hello) = Hello::from_request(&request)? {
                let node_id = Caller::of(&request)?.node_id;
                let accepted =
                    raft.directory
                        .accept(&raft.member.configuration(), &hello, &node_id);
                capabilities.caller_removed = accepted == Err(Rejection::Removed);
            }
        }
        Ok(Response::new(capabilities))
    }

    async fn send_snapshot(
        &self,
        request: Request<SnapshotChunk>,
    ) -> Result<Response<SendSnapshotResponse>, Status> {
        let not_serving = || Status::aborted(handshake::NOT_SERVING);
        let raft = self.raft.as_ref().ok_or_else(not_serving)?;
        let caller = raft.accept(&request)?;
        let chunk = request.into_inner();
        let message = chunk.message.clone().filter(is_snapshot);
        let message = message.ok_or(ChunkError::NotSnapshot)?;

        if let Some(reason) = raft.reason_to_drop(&raft.member.configuration(), &caller, &message) {
            return Err(Status::aborted(reason));
        }
        if message.term() < raft.member.status().term {
            return Err(Status::aborted("the sender is no longer the leader"));
        }

        let complete = chunk.last.then_some(message);
        resumable::receive(&raft.receiving, raft.incoming.clone(), chunk).await?;
        raft.process(&caller, complete)?;
        Ok(Response::new(SendSnapshotResponse {}))
    }

    type MessagesStream = BoxStream<'static, Result<PeerAck, Status>>;

    async fn messages(
        &self,
        request: Request<Streaming<PeerMessage>>,
    ) -> Result<Response<Self::MessagesStream>, Status> {
        let inbound = InboundStream {
            caller: match &self.raft {
                Some(raft) => raft.accept(&request)?,
                None => Caller::of(&request)?,
            },
            service: self.clone(),
            incoming: request.into_inner(),
            assembler: Assembler::default(),
            received: 0,
            acked: 0,
            next_ack_at: Instant::now(),
        };
        // Polling for the next acknowledgement drives the stream, so it needs no task or queue.
        let acks = stream::unfold(inbound, |mut inbound| async {
            let ack = inbound.next_ack().await?;
            Some((ack, inbound))
        });
        Ok(Response::new(acks.boxed()))
    }
}

/// One stream of messages.
struct InboundStream {
    service: PeerService,
    caller: Caller,
    incoming: Streaming<PeerMessage>,
    assembler: Assembler,
    /// The number of messages received, and the number acknowledged.
    received: u64,
    acked: u64,
    /// The earliest time for the next acknowledgement.
    next_ack_at: Instant,
}

impl InboundStream {
    /// Returns an acknowledgement, which also tells the peer of this member's current faults.
    fn ack(&self) -> PeerAck {
        let raft = self.service.raft.as_ref();
        let status = raft.map(|raft| raft.member.status()).unwrap_or_default();
        PeerAck {
            received: self.received,
            fault: status.storage_error.unwrap_or_default(),
            damaged_dir: status.damaged_dir,
            health: Some(status.health),
            is_receiving: self.assembler.is_incomplete(),
        }
    }

    /// Tells the raft member that the peer is alive, although its heartbeats are held up.
    fn report_fragment(&self) {
        let Some(raft) = &self.service.raft else {
            return;
        };

        let members = raft.member.configuration();
        let sender = members
            .members()
            .find(|member| member.node_id == self.caller.node_id);
        if let Some(sender) = sender {
            let raft_id = sender.raft_id;
            raft.member
                .report(inbox::Request::FragmentArrived { raft_id });
        }
    }

    fn receive(&mut self, item: PeerMessage) -> Result<(), Status> {
        let message = self.assembler.push(item)?;
        self.service.handle_message(&self.caller, message)
    }

    /// Processes messages until an acknowledgement is due. Returns `None` when the stream ends.
    async fn next_ack(&mut self) -> Option<Result<PeerAck, Status>> {
        let stop = self.service.stop.clone();
        loop {
            let has_unacked = self.received > self.acked;
            tokio::select! {
                biased;
                () = stop.cancelled() => return None,
                () = tokio::time::sleep_until(self.next_ack_at), if has_unacked => {
                    self.acked = self.received;
                    self.next_ack_at = Instant::now() + ACK_INTERVAL;
                    if self.assembler.is_incomplete() {
                        self.report_fragment();
                    }
                    return Some(Ok(self.ack()));
                }
                message = self.incoming.message() => {
                    let message = match message {
                        Ok(message) => message?,
                        Err(status) => return Some(Err(status)),
                    };
                    if let Err(status) = self.receive(message) {
                        return Some(Err(status));
                    }
                    self.received += 1;
                }
            }
        }
    }
}
