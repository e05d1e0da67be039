//! Getting into a raft group that exists: the first steps of a manager that has no raft data.
//!
//! The leader checks that a newcomer can be reached before it admits it, so the
//! remote port must already answer. Until the raft ID is known there is no member to answer with; a small
//! server stands in on the same port, says that the node is there, and drops raft messages, as a node does
//! that is not a member. When the leader has answered it makes room for the real one. Raft repairs what
//! was dropped.
//!
//! Nothing is written here: whoever is killed before the answer was stored asks again at the next start,
//! and is recognised by its node ID.
//!
//! The unlock key of a manager that founds a cluster, or joins one.

pub(super) mod progress;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::config::ManagerConfig;
use crate::api::types::raft_membership_client::RaftMembershipClient;
use crate::api::types::raft_server::{Raft, RaftServer};
use crate::api::types::{
    JoinRequest, ProcessRaftMessageRequest, ProcessRaftMessageResponse, RaftMember,
    ResolveAddressRequest, ResolveAddressResponse, StreamRaftMessageRequest,
    StreamRaftMessageResponse,
};
use crate::identity::auth::authorize::Authorizer;
use crate::identity::enroll::join::{JoinStage, ask_kek};
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::tls::connect::{ConnectError, connect_manager};
use crate::identity::{Kek, SecurityConfig, UnlockKey};
use crate::raft::membership::epoch::Epoch;
use crate::raft::transport::handshake::{self, Capabilities, Hello, PeerDirectory};
use crate::raft::transport::server::{METADATA_NO_RETRY, PeerService};
use crate::raft::{Handle, RaftError};
use crate::services::server::health::{HealthService, RAFT};
use crate::services::server::{self, Listener, MESSAGE_BYTES_MAX, ServeError};

/// Rounds over all known managers before joining is given up.
pub(super) const ROUNDS_MAX: usize = 5;
/// Pause between two rounds.
pub(super) const ROUND_PAUSE: Duration = Duration::from_secs(2);
/// Longest wait for the leader's answer: it commits a change of the group.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(25);
/// Longest wait for the stand-in to let go of its connections.
const STAND_IN_END_TIMEOUT: Duration = Duration::from_secs(1);

/// The group's response to a successful join.
pub struct Admission {
    pub raft_id: u64,
    pub members: Vec<RaftMember>,
    pub epoch: Epoch,
}

/// Why a manager did not get into the group.
#[derive(Debug, thiserror::Error)]
pub enum JoinGroupError {
    #[error(
        "this node has a manager's certificate but no raft data, and knows no manager to join \
         through: start it with --join-addr and the address of a manager of its cluster"
    )]
    NoManager,
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("manager {address} did not let this node into the raft group: {status}", status = .status.message())]
    Refused {
        address: String,
        status: Box<Status>,
    },
    #[error("manager {address} did not tell the unlock key of the cluster: {status}", status = .status.message())]
    UnlockKey {
        address: String,
        status: Box<Status>,
    },
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    #[error("the manager {0} answered without a raft ID")]
    NoRaftId(String),
    #[error("the raft group was not changed: {0}")]
    Change(RaftError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error("this node stops")]
    Stopped,
}

impl JoinGroupError {
    /// Whether asking again would be in vain.
    pub fn is_final(&self) -> bool {
        match self {
            JoinGroupError::Refused { status, .. } => {
                status.metadata().contains_key(METADATA_NO_RETRY)
            }
            JoinGroupError::Stopped => true,
            _ => false,
        }
    }
}

/// Who wants to join.
pub struct Joiner<'a> {
    pub security: &'a Arc<SecurityConfig>,
    /// Its remote port, and where others reach it.
    pub remote: &'a Listener,
    pub advertise: SocketAddr,
    /// What it tells the leader, who asks at that address: its raft ID, 0 without raft data, most of all.
    pub capabilities: Capabilities,
    /// Ends the attempt, which may take minutes while nobody leads.
    pub stop: &'a CancellationToken,
}

/// Asks the managers, one after the other, to let this node into the group; any of them passes the
/// request on to the leader. All of them are asked up to `rounds` times.
pub async fn join(
    newcomer: Joiner<'_>,
    managers: &[String],
    rounds: usize,
) -> Result<Admission, JoinGroupError> {
    let Joiner {
        security,
        remote,
        advertise,
        capabilities,
        stop: stopping,
    } = newcomer;
    if managers.is_empty() {
        return Err(JoinGroupError::NoManager);
    }
    JoinStage::RaftJoin.begin();
    let stop = CancellationToken::new();
    let stand_in = tokio::spawn(server::serve(
        remote.duplicate()?,
        security.clone(),
        Arc::new(Authorizer::new(security.clone(), |_| false)),
        None,
        stand_in_routes(capabilities, stop.clone()),
        stop.clone(),
    ));
    let asking = ask_all(security, advertise, None, managers, rounds);
    let result = stopping.run_until_cancelled(asking).await;
    server::end(stand_in, &stop, STAND_IN_END_TIMEOUT).await;
    result.unwrap_or(Err(JoinGroupError::Stopped))
}

/// Tells the group when this member is reached at another address than the group knows, for instance after a
/// start on a machine that was renumbered. Ends when they agree, or with `stop`. An error is a refusal for good:
/// another process is this member.
pub async fn keep_address(
    member: Handle,
    security: Arc<SecurityConfig>,
    directory: Arc<PeerDirectory>,
    advertise: SocketAddr,
    stop: CancellationToken,
) -> Result<(), JoinGroupError> {
    let addr = advertise.to_string();
    loop {
        let book = member.book();
        let own = book.member(member.raft_id()).cloned();
        match own {
            Some(own) if own.addr == addr => return Ok(()),
            // It has not read of its own admission yet.
            None => {}
            Some(own) => {
                let others: Vec<String> = book
                    .members()
                    .filter(|other| other.raft_id != own.raft_id)
                    .map(|other| {
                        directory
                            .announced(other.raft_id)
                            .unwrap_or_else(|| other.addr.clone())
                    })
                    .collect();
                tracing::info!(
                    from = own.addr,
                    to = addr,
                    "this manager has another address"
                );
                let mut leadership = member.leadership();
                let leads = leadership.borrow_and_update().term().is_some();
                if others.is_empty() && !leads {
                    // Alone it tells itself, as soon as it leads.
                    tokio::select! {
                        () = stop.cancelled() => return Ok(()),
                        changed = leadership.changed() => match changed {
                            Ok(()) => continue,
                            Err(_) => return Ok(()),
                        },
                    }
                }
                let told = async {
                    match leads {
                        true => {
                            let moved = RaftMember {
                                addr: addr.clone(),
                                ..own
                            };
                            let moved = member.update_member(moved).await;
                            moved.map_err(JoinGroupError::Change)
                        }
                        false => ask_all(
                            &security,
                            advertise,
                            Some(directory.hello()),
                            &others,
                            ROUNDS_MAX,
                        )
                        .await
                        .map(drop),
                    }
                };
                match stop.run_until_cancelled(told).await {
                    Some(Err(error)) if error.is_final() => return Err(error),
                    Some(Err(error)) => {
                        tracing::warn!(%error, "the group does not know the new address yet");
                    }
                    Some(Ok(())) | None => {}
                }
            }
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(ROUND_PAUSE) => {}
        }
    }
}

async fn ask_all(
    security: &SecurityConfig,
    advertise: SocketAddr,
    hello: Option<&Hello>,
    managers: &[String],
    rounds: usize,
) -> Result<Admission, JoinGroupError> {
    let mut last = JoinGroupError::NoManager;
    for round in 0..rounds {
        if round > 0 {
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        for address in managers {
            match ask(security, advertise, hello, address).await {
                Ok(response) => return Ok(response),
                Err(error) if error.is_final() => return Err(error),
                Err(error) => {
                    tracing::warn!(%error, round, "not in the raft group yet");
                    last = error;
                }
            }
        }
    }
    Err(last)
}

async fn ask(
    security: &SecurityConfig,
    advertise: SocketAddr,
    hello: Option<&Hello>,
    address: &str,
) -> Result<Admission, JoinGroupError> {
    let channel = connect_manager(security, address).await?;
    let message = JoinRequest {
        addr: advertise.to_string(),
    };
    let mut request = match hello {
        Some(hello) => hello.request(message),
        None => Request::new(message),
    };
    request.set_timeout(JOIN_TIMEOUT);
    let refused = |status| JoinGroupError::Refused {
        address: address.to_owned(),
        status: Box::new(status),
    };
    let mut client =
        RaftMembershipClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let response = client.join(request).await.map_err(refused)?.into_inner();
    if response.raft_id == 0 {
        return Err(JoinGroupError::NoRaftId(address.to_owned()));
    }
    // SwarmKit's response has no field for the epoch.
    let peer = tokio::time::timeout(JOIN_TIMEOUT, handshake::ask(channel))
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")))
        .map_err(refused)?;
    Ok(Admission {
        raft_id: response.raft_id,
        members: response.members,
        epoch: peer.and_then(|peer| peer.epoch).unwrap_or_default(),
    })
}

fn stand_in_routes(capabilities: Capabilities, stop: CancellationToken) -> Routes {
    let health = HealthService::default();
    health.set_serving(RAFT, true);
    Routes::new(health.server())
        .add_service(PeerService::new(move || capabilities.clone(), None, stop).server())
        .add_service(RaftServer::new(StandIn).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// `Raft` of a node that is not a member yet.
struct StandIn;

#[tonic::async_trait]
impl Raft for StandIn {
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
        while chunks.message().await?.is_some() {}
        Ok(Response::new(StreamRaftMessageResponse {}))
    }

    async fn resolve_address(
        &self,
        _request: Request<ResolveAddressRequest>,
    ) -> Result<Response<ResolveAddressResponse>, Status> {
        Err(Status::unknown(RaftError::NoRaftMember.to_string()))
    }
}

/// The key that a cluster founded by this manager locks its managers with, if it is to. One that was given is in
/// the key file already. Without one the key file is in clear until the key is safely stored: it would be lost
/// for ever with a kill before that.
pub(super) fn founding_key(config: &ManagerConfig) -> Result<Option<UnlockKey>, String> {
    if !config.autolock {
        return Ok(None);
    }
    let kek = config.security.key_file().kek();
    match kek.key().and_then(UnlockKey::from_bytes) {
        Some(given) => Ok(Some(given)),
        None => UnlockKey::generate()
            .map(Some)
            .map_err(|error| error.to_string()),
    }
}

/// Takes the unlock key over that the group has now. The one of this node may be from a time that the group has
/// gone back behind, for instance to a backup, and nobody could look it up any more. `members` has the group with
/// this one. The second of two asks once: if nobody leads it is because this member does not run yet.
pub(super) async fn adopt_unlock_key(
    security: &SecurityConfig,
    managers: &[String],
) -> Result<(), JoinGroupError> {
    let mut last = JoinGroupError::NoManager;
    for round in 0..ROUNDS_MAX {
        if round > 0 {
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        for address in managers {
            match request_unlock_key(security, address).await {
                Ok(kek) => return adopt(security, kek).await,
                Err(error) => {
                    tracing::warn!(%error, round, "the unlock key of the group is not known yet");
                    last = error;
                }
            }
        }
    }
    Err(last)
}

async fn request_unlock_key(
    security: &SecurityConfig,
    address: &str,
) -> Result<Kek, JoinGroupError> {
    let channel = connect_manager(security, address).await?;
    let kek = ask_kek(channel, JOIN_TIMEOUT).await;
    kek.map_err(|status| JoinGroupError::UnlockKey {
        address: address.to_owned(),
        status: Box::new(status),
    })
}

async fn adopt(security: &SecurityConfig, kek: Kek) -> Result<(), JoinGroupError> {
    let keys = security.key_file().clone();
    match tokio::task::spawn_blocking(move || keys.adopt_kek(kek)).await {
        Ok(adopted) => Ok(adopted?),
        Err(_) => Err(JoinGroupError::NoManager),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::roles::Role;
    use crate::identity::testutil::TestCluster;

    #[tokio::test]
    async fn who_is_stopped_waits_for_no_manager() {
        let node = TestCluster::new().node("node", Role::Manager);
        let remote = server::bind_remote("127.0.0.1:0".parse().unwrap());
        let remote = remote.await.unwrap();
        // It takes connections and says nothing.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let managers = [silent.local_addr().unwrap().to_string()];
        let stop = CancellationToken::new();
        let newcomer = Joiner {
            security: &node.security,
            remote: &remote,
            advertise: remote.local_addr().unwrap(),
            capabilities: Capabilities::default(),
            stop: &stop,
        };
        let joining = join(newcomer, &managers, ROUNDS_MAX);
        tokio::pin!(joining);
        let pause = Duration::from_millis(100);
        assert!(tokio::time::timeout(pause, &mut joining).await.is_err());
        stop.cancel();
        // One attempt alone would take five seconds.
        let joined = tokio::time::timeout(Duration::from_secs(4), joining).await;
        let refused = joined.expect("the end of the attempt").err();
        assert!(matches!(refused, Some(JoinGroupError::Stopped)));
    }
}
