//! The client side of joining a raft group.
//!
//! The leader dials a joiner before admitting it, but the joiner's raft member is not running yet.
//! During the request, a stub server on the remote port reports the joiner's capabilities and drops
//! raft messages, which the leader sends again. The joiner also adopts the group's epoch: the ID of
//! its raft history, which changes with each forced recovery.
//!
//! During a migration the leader may be a Docker Engine, which has no learners and makes the joiner
//! a voter at once. See "Groups with Docker Engines" in `docs/design/membership.md`.

pub(super) mod progress;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use super::probe::collect_within;
use crate::api::raftpb::{Message, MessageType};
use crate::api::types::control_client::ControlClient;
use crate::api::types::raft_membership_client::RaftMembershipClient;
use crate::api::types::raft_server::{Raft, RaftServer};
use crate::api::types::{
    GetNodeRequest, JoinRequest, ListNodesRequest, ManagerStatus, NodeRole,
    ProcessRaftMessageRequest, ProcessRaftMessageResponse, RaftMember, ResolveAddressRequest,
    ResolveAddressResponse, StreamRaftMessageRequest, StreamRaftMessageResponse,
    list_nodes_request,
};
use crate::identity::enroll::join::{JoinStage, request_kek};
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::tls::connect::{ConnectError, connect_manager};
use crate::identity::{Kek, SecurityConfig};
use crate::raft::membership::epoch::Epoch;
use crate::raft::transport::handshake::{self, Capabilities, Hello, PeerDirectory};
use crate::raft::transport::server::{METADATA_NO_RETRY, PeerService};
use crate::raft::{Handle, RaftError};
use crate::runtime::blocking;
use crate::services::server::health::{HealthService, RAFT};
use crate::services::server::proxy::NO_LEADER;
use crate::services::server::{InterimServer, Listener, MESSAGE_BYTES_MAX, ServeError};
use crate::storage::log::{LogError, RaftLog};

/// Rounds over the known managers before a join fails.
pub(super) const ROUNDS_MAX: usize = 5;
/// The delay between rounds.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The timeout of a join request, which includes committing a configuration change.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(25);
/// The timeout for asking a member for its epoch.
const EPOCH_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that [`JoinClient::admission_by_vote`] still gets after all rounds have failed. A
/// leaderless Engine campaigns every 10 to 20 seconds.
const VOTE_TIMEOUT: Duration = Duration::from_secs(45);
/// A marker stored in the raft log when this node finds itself missing from the member list. It
/// proves that any raft ID listed for this node later was issued for this log. If the group's only
/// member was an Engine (a "sole Engine"), the marker holds that Engine's `raft_id:address`.
pub(super) const UNLISTED_MARKER: &str = "unlisted";
/// The log marker of an admission to a group that may have Docker Engines. It holds the members'
/// addresses by raft ID, as JSON.
pub(super) const ADMITTED_MARKER: &str = "admitted";

/// The group's response to a successful join.
pub(crate) struct Admission {
    pub raft_id: u64,
    pub members: Vec<RaftMember>,
    pub epoch: Epoch,
    /// The address of the manager that took the request.
    pub via: String,
    /// Whether the group may be unable to elect a leader until this member runs.
    pub is_needed_for_quorum: bool,
}

/// A failed attempt to join the raft group.
#[derive(Debug, thiserror::Error)]
pub enum JoinGroupError {
    #[error(
        "this manager has no raft data and knows no manager to join; start it with \
         --join-addr, or restore a backup"
    )]
    NoManager,
    #[error(
        "cannot join as a manager: {0} is a Docker Engine, and mixed raft groups are meant for \
         migrations only; pass --allow-engine-managers to proceed"
    )]
    EngineManager(String),
    #[error("manager {0} is on another side of a forced recovery")]
    OtherEpoch(String),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("manager {address} rejected the join request: {}", reason(.status))]
    Refused {
        address: String,
        status: Box<Status>,
    },
    #[error("cannot get the unlock key from manager {address}: {status}", status = .status.message())]
    UnlockKey {
        address: String,
        status: Box<Status>,
    },
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("this node was demoted and has no worker certificate yet")]
    Demoted,
    #[error("manager {0} responded without a raft ID")]
    NoRaftId(String),
    #[error(
        "the leader kept this node's old raft ID, as Docker Engines do; demote the node and \
         promote it again. In a group of two, first force a new cluster on the Engine"
    )]
    OldRaftId,
    #[error("{0} is this node's own address; name another manager with --join-addr")]
    OwnAddress(String),
    #[error(
        "manager {0} has no leader, and joining needs a quorum without this node; run `swarmctl \
         cluster status` there"
    )]
    NoQuorum(String),
    #[error("manager {0} is itself joining or recovering; try again when it has finished")]
    AlsoJoining(String),
    #[error("configuration change failed: {0}")]
    Change(RaftError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error("node is stopping")]
    Stopped,
}

/// Returns the message of `status`, or describes its code if it has none.
fn reason(status: &Status) -> &str {
    match status.message() {
        "" => status.code().description(),
        message => message,
    }
}

impl JoinGroupError {
    /// Converts the error response of the manager at `address`.
    fn from_response(address: &str, status: Status) -> JoinGroupError {
        let address = address.to_owned();
        // Replace the peer's text: it advises a forced recovery of "this manager", which the
        // operator would take to mean the joiner.
        if status.message().starts_with(NO_LEADER)
            || status.message() == RaftError::LostLeadership.to_string()
        {
            return JoinGroupError::NoQuorum(address);
        }

        let status = Box::new(status);
        JoinGroupError::Refused { address, status }
    }

    /// Returns whether a retry would fail in the same way.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            JoinGroupError::Refused { status, .. } => {
                status.metadata().contains_key(METADATA_NO_RETRY)
            }
            JoinGroupError::Stopped
            | JoinGroupError::EngineManager(_)
            | JoinGroupError::Demoted
            | JoinGroupError::OldRaftId => true,
            _ => false,
        }
    }
}

/// A manager that joins a group.
pub(crate) struct Joiner<'a> {
    pub security: &'a Arc<SecurityConfig>,
    /// The remote port.
    pub remote: &'a Listener,
    pub advertise: SocketAddr,
    /// What the stub server reports to the leader, including the requested raft ID.
    pub capabilities: Capabilities,
    /// The log that the new member will use.
    pub log: Option<&'a mut RaftLog>,
    /// Whether joining through a Docker Engine is allowed.
    pub allow_engine_managers: bool,
    /// Cancels the attempt, which can take minutes without a leader.
    pub stop: &'a CancellationToken,
}

/// Requests admission from each of `managers` in turn, for up to `rounds` rounds. Any manager
/// forwards the request to the leader.
pub(crate) async fn join(
    joiner: Joiner<'_>,
    managers: &[String],
    rounds: usize,
) -> Result<Admission, JoinGroupError> {
    if managers.is_empty() {
        return Err(JoinGroupError::NoManager);
    }
    JoinStage::RaftJoin.begin();

    // The leader dials back before it admits anyone. Raft is not running yet, so a stub server
    // answers, and passes on any vote requests.
    let (vote_tx, votes) = mpsc::channel(1);
    let security = joiner.security;
    let capabilities = joiner.capabilities;
    let client = JoinClient {
        security,
        advertise: joiner.advertise,
        raft_id: capabilities.raft_id,
        hello: None,
        log: joiner.log.map(Mutex::new),
        allow_engine_managers: joiner.allow_engine_managers,
    };
    let stub = start_stub(joiner.remote, security, capabilities, Some(vote_tx))?;

    let request = async {
        let result = try_each(managers, rounds, |address| client.request(address)).await;
        if result.as_ref().is_err_and(|error| !error.is_permanent())
            && client.sole_engine().is_some()
        {
            // Give `admission_by_vote` time to succeed.
            tokio::time::sleep(VOTE_TIMEOUT).await;
        }
        result
    };

    // A sole Engine can lose its quorum by adding this node, and fail to respond. Its vote request
    // then proves the admission.
    let result = tokio::select! {
        () = joiner.stop.cancelled() => Err(JoinGroupError::Stopped),
        Some(admission) = client.admission_by_vote(votes) => Ok(admission),
        result = request => result,
    };

    stub.stop().await;
    result
}

/// Updates this member's address in the configuration until it matches `advertise`. Fails only on a
/// permanent rejection, such as another process running as this member.
pub(crate) async fn update_address(
    member: Handle,
    security: Arc<SecurityConfig>,
    directory: Arc<PeerDirectory>,
    advertise: SocketAddr,
) -> Result<(), JoinGroupError> {
    let addr = advertise.to_string();
    let client = JoinClient {
        security: &security,
        advertise,
        raft_id: member.raft_id(),
        hello: Some(directory.hello()),
        log: None,
        allow_engine_managers: true,
    };

    let mut leadership = member.leadership();
    loop {
        let is_leader = leadership.borrow_and_update().term().is_some();
        let members = member.configuration();

        // A joiner is not listed until it has applied the entry that adds it.
        let own = members.member(member.raft_id());
        if own.is_some_and(|own| own.addr == addr) {
            return Ok(());
        }

        // Other members may have moved too, so prefer the addresses that they have announced.
        let others: Vec<String> = members
            .members()
            .filter(|other| other.raft_id != member.raft_id())
            .map(|other| {
                directory
                    .announced_addr(other.raft_id)
                    .unwrap_or_else(|| other.addr.clone())
            })
            .collect();

        // Even after a success, pause and let the next round confirm the change.
        let attempt = async {
            if let Some(own) = own {
                try_address_update(&member, &client, own, &others, is_leader).await?;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            Ok::<(), JoinGroupError>(())
        };

        // Start over when leadership changes. If this member has become the leader, the peers would
        // forward the pending request to this member's old address.
        tokio::select! {
            Ok(()) = leadership.changed() => {}
            result = attempt => result?,
        }
    }
}

/// Makes one attempt to replace the address in `own`, this member's entry in the configuration.
/// A transient failure is only logged, since the caller tries again.
async fn try_address_update(
    member: &Handle,
    client: &JoinClient<'_>,
    own: &RaftMember,
    others: &[String],
    is_leader: bool,
) -> Result<(), JoinGroupError> {
    if !is_leader && others.is_empty() {
        return Ok(());
    }
    let addr = client.advertise.to_string();
    tracing::info!(from = own.addr, to = addr, "updating advertised address");

    // A leader changes the configuration itself, and any other member asks its peers.
    let result = if is_leader {
        let moved = RaftMember {
            addr,
            ..own.clone()
        };
        member
            .update_member(moved)
            .await
            .map_err(JoinGroupError::Change)
    } else {
        try_each(others, 1, |address| client.request(address))
            .await
            .map(drop)
    };

    match result {
        Err(error) if error.is_permanent() => return Err(error),
        Err(error) => tracing::warn!(%error, "address update failed"),
        Ok(()) => {}
    }
    Ok(())
}

/// Calls `request` with each of `managers` until it succeeds, for up to `rounds` rounds.
async fn try_each<'a, T, F: Future<Output = Result<T, JoinGroupError>>>(
    managers: &'a [String],
    rounds: usize,
    request: impl Fn(&'a str) -> F,
) -> Result<T, JoinGroupError> {
    let mut last_error = JoinGroupError::NoManager;
    for round in 0..rounds {
        if round > 0 {
            tokio::time::sleep(RETRY_DELAY).await;
        }

        for address in managers {
            match request(address).await {
                Ok(response) => return Ok(response),
                Err(error) if error.is_permanent() => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, round, "join attempt failed");

                    // Report a manager's refusal in preference to a later failure to connect,
                    // because the refusal tells the operator more.
                    let has_response = !matches!(
                        last_error,
                        JoinGroupError::NoManager | JoinGroupError::Connect(_)
                    );
                    if !has_response || !matches!(error, JoinGroupError::Connect(_)) {
                        last_error = error;
                    }
                }
            }
        }
    }
    Err(last_error)
}

/// The next step in joining a group that may have Docker Engine managers.
enum MixedJoin {
    /// An earlier `Join` has succeeded, although its response was lost.
    Admitted(Admission),
    /// Call `Join`. `unsafe_id` is a raft ID that the group lists for an earlier log of this node.
    Request { unsafe_id: Option<u64> },
}

/// A client for the `Join` RPC, which adds this node or updates its address.
struct JoinClient<'a> {
    security: &'a SecurityConfig,
    advertise: SocketAddr,
    /// The raft ID stored in the log.
    raft_id: u64,
    /// The handshake of a running member that updates its address.
    hello: Option<&'a Hello>,
    log: Option<Mutex<&'a mut RaftLog>>,
    allow_engine_managers: bool,
}

impl JoinClient<'_> {
    /// Returns whether the `offered` raft ID is safe. `unsafe_id` is one that the group lists for
    /// an earlier log of this node.
    ///
    /// An Engine leader ignores the requested ID, and gives a known node its old ID even if the
    /// node has lost the log that went with it. The joiner could then vote twice in a term, or
    /// elect a leader that lacks entries which it has acknowledged.
    fn accepts_id(&self, offered: u64, unsafe_id: Option<u64>) -> bool {
        offered == self.raft_id || unsafe_id != Some(offered)
    }

    fn marker(&self, name: &str) -> Result<Option<String>, LogError> {
        self.log
            .as_ref()
            .map_or(Ok(None), |log| log.lock().marker(name))
    }

    /// Records that `members` do not include this node, before it asks to be added.
    fn mark_unlisted(&self, members: &[RaftMember], via_engine: bool) -> Result<(), LogError> {
        let Some(log) = &self.log else { return Ok(()) };
        let marker = match members {
            [engine] if via_engine => format!("{}:{}", engine.raft_id, engine.addr),
            _ => String::new(),
        };
        log.lock().set_marker(UNLISTED_MARKER, Some(&marker))
    }

    /// Returns the Engine named in [`UNLISTED_MARKER`], which may have added this node. Returns
    /// `None` once [`ADMITTED_MARKER`] is set.
    fn sole_engine(&self) -> Option<RaftMember> {
        let marker = self.marker(UNLISTED_MARKER).ok()??;
        let (raft_id, addr) = marker.split_once(':')?;
        let engine = RaftMember {
            raft_id: raft_id.parse().ok()?,
            addr: addr.to_owned(),
            ..RaftMember::default()
        };
        matches!(self.marker(ADMITTED_MARKER), Ok(None)).then_some(engine)
    }

    /// Waits for a vote request from a sole Engine that added this node and then lost its quorum.
    ///
    /// Without a quorum the Engine cannot answer `Join`, but it addresses its vote requests to the
    /// raft ID that it chose for this node. Requests from other senders are ignored, because they
    /// may be meant for an earlier member at this address.
    async fn admission_by_vote(&self, mut votes: mpsc::Receiver<Message>) -> Option<Admission> {
        loop {
            let vote = votes.recv().await?;
            if let Some(engine) = self.sole_engine()
                && engine.raft_id == vote.from()
                && vote.to() != 0
            {
                return Some(Admission {
                    raft_id: vote.to(),
                    via: engine.addr.clone(),
                    members: vec![engine],
                    epoch: Epoch::default(),
                    is_needed_for_quorum: true,
                });
            }
        }
    }

    /// Checks that this node may join through the manager at `address`. Returns that manager's
    /// capabilities, or `None` for a Docker Engine.
    async fn check_manager(
        &self,
        address: &str,
        channel: &Channel,
    ) -> Result<Option<Capabilities>, JoinGroupError> {
        let fetch = handshake::fetch_capabilities(channel.clone());
        let peer = tokio::time::timeout(JOIN_TIMEOUT, fetch)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")))
            .map_err(|status| JoinGroupError::from_response(address, status))?;

        // Refuse a Docker Engine unless those are allowed, this very process, another joiner, and a
        // manager of another epoch.
        let address = address.to_owned();
        match &peer {
            None if !self.allow_engine_managers => Err(JoinGroupError::EngineManager(address)),
            Some(peer)
                if peer.instance == handshake::instance_id()
                    && peer.node_id == self.security.current().node_id() =>
            {
                Err(JoinGroupError::OwnAddress(address))
            }
            // The stub server of another joiner reports neither an epoch nor entries.
            Some(peer) if peer.epoch.is_none() && peer.last_index == 0 => {
                Err(JoinGroupError::AlsoJoining(address))
            }
            Some(peer)
                if self.hello.is_some_and(|own| {
                    own.epoch != peer.epoch.as_ref().map_or(0, |epoch| epoch.id)
                }) =>
            {
                Err(JoinGroupError::OtherEpoch(address))
            }
            _ => Ok(peer),
        }
    }

    /// Prepares to join a group whose leader may be a Docker Engine. Such a leader makes none of
    /// the checks that `swarmd` does, so the joiner makes them against the member list.
    async fn check_mixed_group(
        &self,
        address: &str,
        channel: &Channel,
        via_engine: bool,
    ) -> Result<MixedJoin, JoinGroupError> {
        let refused = |status| JoinGroupError::from_response(address, status);
        let members = list_members(channel.clone()).await.map_err(refused)?;

        // If this node is already listed, its raft ID may belong to an earlier log. Reusing that ID
        // would forget the votes and entries that it has acknowledged.
        let own_id = own_raft_id(self.security, &members);
        let is_issued_for_this_log = self.marker(UNLISTED_MARKER)?.is_some();
        let unsafe_id = if is_issued_for_this_log { None } else { own_id };
        let can_reuse_id = own_id.is_some_and(|id| self.accepts_id(id, unsafe_id));

        // An Engine leader admits any node with a manager certificate, and would keep it as a voter
        // after it has become a worker.
        if !can_reuse_id && is_demoted(self.security, channel).await.map_err(refused)? {
            return Err(JoinGroupError::Demoted);
        }

        match own_id {
            None => self.mark_unlisted(&members, via_engine)?,
            // A sole Engine that has made this node a voter has no quorum to answer `Join` again.
            Some(raft_id) if via_engine && members.len() == 2 => {
                if !can_reuse_id {
                    return Err(JoinGroupError::OldRaftId);
                }
                return Ok(MixedJoin::Admitted(Admission {
                    raft_id,
                    members,
                    epoch: Epoch::default(),
                    via: address.to_owned(),
                    is_needed_for_quorum: true,
                }));
            }
            Some(_) => {}
        }
        Ok(MixedJoin::Request { unsafe_id })
    }

    /// Calls `Join` on the manager at `address`.
    async fn request(&self, address: &str) -> Result<Admission, JoinGroupError> {
        let channel = connect_manager(self.security, address).await?;
        let refused = |status| JoinGroupError::from_response(address, status);

        // SwarmKit's join response has no field for the epoch, so it is fetched separately.
        let peer = self.check_manager(address, &channel).await?;
        let is_engine = peer.is_none();
        let may_have_engines = self.allow_engine_managers
            || peer
                .as_ref()
                .is_some_and(|peer| peer.allows_engine_managers);
        let epoch = peer.map(|peer| peer.epoch.unwrap_or_default());

        // A new member checks for itself what an Engine leader would not. A running member, which
        // has a `hello`, only updates its address.
        let mut unsafe_id = None;
        if may_have_engines && self.hello.is_none() {
            match self.check_mixed_group(address, &channel, is_engine).await? {
                MixedJoin::Admitted(admission) => return Ok(admission),
                MixedJoin::Request { unsafe_id: id } => unsafe_id = id,
            }
        }

        let mut hello = self.hello.cloned();
        if let Some(epoch) = &epoch {
            // The request may be forwarded, so the leader checks the epoch again.
            hello.get_or_insert_default().epoch = epoch.id;
        }

        let message = JoinRequest {
            addr: self.advertise.to_string(),
        };
        let mut request = match hello {
            Some(hello) => hello.request(message),
            None => Request::new(message),
        };
        request.set_timeout(JOIN_TIMEOUT);

        let mut client =
            RaftMembershipClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let response = client.join(request).await.map_err(refused)?.into_inner();
        if response.raft_id == 0 {
            return Err(JoinGroupError::NoRaftId(address.to_owned()));
        }
        if !self.accepts_id(response.raft_id, unsafe_id) {
            return Err(JoinGroupError::OldRaftId);
        }

        // A Docker Engine reports no epoch, but another member of its group may.
        let epoch = match epoch {
            Some(epoch) => epoch,
            None => epoch_of_any(self.security, &response.members)
                .await
                .unwrap_or_default(),
        };

        Ok(Admission {
            raft_id: response.raft_id,
            members: response.members,
            epoch,
            via: address.to_owned(),
            is_needed_for_quorum: false,
        })
    }
}

/// Returns whether this node's desired role is "worker".
async fn is_demoted(security: &SecurityConfig, channel: &Channel) -> Result<bool, Status> {
    let node_id = security.current().node_id().to_owned();
    let mut request = Request::new(GetNodeRequest { node_id });
    request.set_timeout(JOIN_TIMEOUT);

    let node = match ControlClient::new(channel.clone()).get_node(request).await {
        Err(status) if status.code() == tonic::Code::NotFound => None,
        response => response?.into_inner().node,
    };
    Ok(node.is_some_and(|node| node.spec().desired_role() == NodeRole::Worker))
}

fn own_raft_id(security: &SecurityConfig, members: &[RaftMember]) -> Option<u64> {
    let credentials = security.current();
    let own = members
        .iter()
        .find(|member| member.node_id == credentials.node_id());
    own.map(|member| member.raft_id)
}

/// Lists the raft members through the control API, which an Engine leader serves without a quorum.
async fn list_members(channel: Channel) -> Result<Vec<RaftMember>, Status> {
    let filters = Some(list_nodes_request::Filters {
        roles: vec![NodeRole::Manager.into()],
        ..Default::default()
    });
    let mut request = Request::new(ListNodesRequest { filters });
    request.set_timeout(JOIN_TIMEOUT);
    let response = ControlClient::new(channel).list_nodes(request).await?;

    let members = response.into_inner().nodes.into_iter().filter_map(|node| {
        let ManagerStatus { raft_id, addr, .. } = node.manager_status?;
        Some(RaftMember {
            raft_id,
            node_id: node.id,
            addr,
            status: None,
        })
    });
    Ok(members.collect())
}

/// Returns the epoch that one of `members` reports. Docker Engines have none.
async fn epoch_of_any(security: &SecurityConfig, members: &[RaftMember]) -> Option<Epoch> {
    let probes = members.iter().map(|member| async move {
        let channel = connect_manager(security, &member.addr).await.ok()?;
        handshake::fetch_capabilities(channel).await.ok()??.epoch
    });
    collect_within(EPOCH_PROBE_TIMEOUT, probes.collect())
        .await
        .pop()
}

/// Serves the remote port while no raft member runs. It only reports capabilities, and passes vote
/// requests to `votes`.
pub(super) fn start_stub(
    remote: &Listener,
    security: &Arc<SecurityConfig>,
    capabilities: Capabilities,
    votes: Option<mpsc::Sender<Message>>,
) -> Result<InterimServer, ServeError> {
    let routes = |stop: &CancellationToken| {
        let health = HealthService::default();
        health.set_serving(RAFT, true);
        let peer = PeerService::new(move || capabilities.clone(), None, stop.clone());
        let raft = RaftServer::new(RaftStub(votes)).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Routes::new(health.server())
            .add_service(peer.server())
            .add_service(raft)
    };

    let listener = remote.duplicate()?;
    Ok(InterimServer::start(listener, security.clone(), routes))
}

/// The `Raft` service of a node that is not a member yet. It passes vote requests to
/// [`JoinClient::admission_by_vote`] and drops all other messages.
struct RaftStub(Option<mpsc::Sender<Message>>);

#[tonic::async_trait]
impl Raft for RaftStub {
    async fn process_raft_message(
        &self,
        _request: Request<ProcessRaftMessageRequest>,
    ) -> Result<Response<ProcessRaftMessageResponse>, Status> {
        Ok(Response::new(ProcessRaftMessageResponse {}))
    }

    async fn stream_raft_message(
        &self,
        request: Request<Streaming<StreamRaftMessageRequest>>,
    ) -> Result<Response<StreamRaftMessageResponse>, Status> {
        let mut chunks = request.into_inner();
        while let Some(chunk) = chunks.message().await? {
            if let Some(message) = chunk.message
                && message.r#type() == MessageType::MsgVote
                && let Some(votes) = &self.0
            {
                let _ = votes.try_send(message);
            }
        }
        Ok(Response::new(StreamRaftMessageResponse {}))
    }

    async fn resolve_address(
        &self,
        _request: Request<ResolveAddressRequest>,
    ) -> Result<Response<ResolveAddressResponse>, Status> {
        Err(Status::unknown(RaftError::NoRaftMember.to_string()))
    }
}

/// Adopts the group's unlock key. The local key may be newer than a restored group's, in which case
/// `swarmctl unlock-key` would print a key that does not unlock this node.
pub(super) async fn adopt_unlock_key(
    security: &SecurityConfig,
    admission: &Admission,
) -> Result<(), JoinGroupError> {
    let mut managers = vec![admission.via.clone()];
    for member in &admission.members {
        if member.raft_id != admission.raft_id && member.addr != admission.via {
            managers.push(member.addr.clone());
        }
    }

    let kek = try_each(&managers, ROUNDS_MAX, |address| {
        request_unlock_key(security, address)
    })
    .await?;

    let keys = security.key_file().clone();
    Ok(blocking(move || keys.adopt_kek(kek)).await?)
}

async fn request_unlock_key(
    security: &SecurityConfig,
    address: &str,
) -> Result<Kek, JoinGroupError> {
    let channel = connect_manager(security, address).await?;
    let kek = request_kek(channel, security.epoch(), JOIN_TIMEOUT).await;
    kek.map_err(|status| JoinGroupError::UnlockKey {
        address: address.to_owned(),
        status: Box::new(status),
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::raft_membership_server::{RaftMembership, RaftMembershipServer};
    use crate::api::types::{JoinResponse, LeaveRequest, LeaveResponse};
    use crate::identity::testutil::TestCluster;
    use crate::identity::tls::connect::{Address, TransportSecurity, connect};

    #[tokio::test]
    async fn join_is_cancelled_on_shutdown() {
        let node = TestCluster::new().node("node", Role::Manager);
        let remote = crate::services::server::bind_remote("127.0.0.1:0".parse().unwrap());
        let remote = remote.await.unwrap();
        // Accepts connections and never responds.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let managers = [silent.local_addr().unwrap().to_string()];
        let stop = CancellationToken::new();
        let joiner = Joiner {
            security: &node.security,
            remote: &remote,
            advertise: remote.local_addr().unwrap(),
            capabilities: Capabilities::default(),
            log: None,
            allow_engine_managers: false,
            stop: &stop,
        };
        let joining = join(joiner, &managers, ROUNDS_MAX);
        tokio::pin!(joining);
        let pause = Duration::from_millis(100);
        assert!(tokio::time::timeout(pause, &mut joining).await.is_err());
        stop.cancel();
        // Without cancellation, the first attempt alone would take `DIAL_TIMEOUT` (5 s).
        let joined = tokio::time::timeout(Duration::from_secs(4), joining).await;
        let error = joined.expect("join is cancelled").err();
        assert!(matches!(error, Some(JoinGroupError::Stopped)));
    }

    #[tokio::test]
    async fn client_refuses_an_old_raft_id_and_a_manager_of_another_epoch() {
        let node = TestCluster::new().node("node", Role::Manager);
        let remote = crate::services::server::bind_remote("127.0.0.1:0".parse().unwrap());
        let remote = remote.await.unwrap();
        let advertise = remote.local_addr().unwrap();
        let hello = Hello {
            epoch: 1,
            ..Hello::default()
        };
        let client = JoinClient {
            security: &node.security,
            advertise,
            raft_id: 7,
            hello: Some(&hello),
            log: None,
            allow_engine_managers: false,
        };

        // The group may list an ID whose log this node has lost.
        assert!(!client.accepts_id(8, Some(8)));
        assert!(client.accepts_id(9, Some(8)));
        assert!(client.accepts_id(7, Some(7)));

        let recovered = Capabilities {
            epoch: Some(Epoch::new(2)),
            ..Capabilities::default()
        };
        let stub = start_stub(&remote, &node.security, recovered, None).unwrap();
        let error = client.request(&advertise.to_string()).await.err();
        stub.stop().await;
        assert!(
            matches!(error, Some(JoinGroupError::OtherEpoch(_))),
            "{error:?}"
        );
    }

    /// A leader that answers `Join` without a raft ID.
    struct LeaderWithoutIds;

    #[tonic::async_trait]
    impl RaftMembership for LeaderWithoutIds {
        async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
            Ok(Response::new(JoinResponse::default()))
        }

        async fn leave(&self, _: Request<LeaveRequest>) -> Result<Response<LeaveResponse>, Status> {
            Err(Status::unimplemented("leave"))
        }
    }

    #[tokio::test]
    async fn client_refuses_a_response_without_a_raft_id() {
        let node = TestCluster::new().node("node", Role::Manager);
        let remote = crate::services::server::bind_remote("127.0.0.1:0".parse().unwrap());
        let remote = remote.await.unwrap();
        let advertise = remote.local_addr().unwrap();
        let routes = |stop: &CancellationToken| {
            let health = HealthService::default();
            health.set_serving(RAFT, true);
            let capabilities = || Capabilities {
                last_index: 1,
                ..Capabilities::default()
            };
            let peer = PeerService::new(capabilities, None, stop.clone());
            Routes::new(health.server())
                .add_service(peer.server())
                .add_service(RaftMembershipServer::new(LeaderWithoutIds))
        };
        let listener = remote.duplicate().unwrap();
        let leader = InterimServer::start(listener, node.security.clone(), routes);

        let client = JoinClient {
            security: &node.security,
            advertise,
            raft_id: 7,
            hello: None,
            log: None,
            allow_engine_managers: false,
        };
        let error = client.request(&advertise.to_string()).await.err();
        leader.stop().await;
        assert!(
            matches!(error, Some(JoinGroupError::NoRaftId(_))),
            "{error:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_end_at_a_success_or_a_permanent_error() {
        let nowhere = Address::Unix("/nonexistent".into());
        let unreachable = connect(&nowhere, TransportSecurity::Plain)
            .await
            .unwrap_err();

        // Each manager responds as its name says.
        for (managers, expected_requests, expected) in [
            (["busy", "admits"], 2, "admitted"),
            (["demotes", "admits"], 1, "was demoted"),
            (["down", "down"], 2 * ROUNDS_MAX, "cannot connect"),
            (["busy", "down"], 2 * ROUNDS_MAX, "busy has no leader"),
        ] {
            let managers = managers.map(str::to_owned);
            let requests = Cell::new(0);
            let result = try_each(&managers, ROUNDS_MAX, |manager| {
                requests.set(requests.get() + 1);
                let no_leader = Status::unknown(NO_LEADER);
                std::future::ready(match manager {
                    "admits" => Ok("admitted".to_owned()),
                    "demotes" => Err(JoinGroupError::Demoted),
                    "down" => Err(unreachable.clone().into()),
                    _ => Err(JoinGroupError::from_response(manager, no_leader)),
                })
            });

            let outcome = result.await.unwrap_or_else(|error| error.to_string());
            assert!(outcome.contains(expected), "{managers:?}: {outcome}");
            assert_eq!(requests.get(), expected_requests, "{managers:?}");
        }
    }
}
