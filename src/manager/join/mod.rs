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
pub(super) mod rejoin;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use prost::Message as _;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::{ManagerConfig, ManagerError};
use crate::api::types::raft_membership_client::RaftMembershipClient;
use crate::api::types::raft_server::{Raft, RaftServer};
use crate::api::types::{
    JoinRequest, JoinResponse, ProcessRaftMessageRequest, ProcessRaftMessageResponse, RaftMember,
    ResolveAddressRequest, ResolveAddressResponse, StreamRaftMessageRequest,
    StreamRaftMessageResponse,
};
use crate::identity::auth::authorize::Authorizer;
use crate::identity::enroll::join::ask_kek;
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::tls::connect::{ConnectError, connect_manager};
use crate::identity::{Kek, SecurityConfig, UnlockKey};
use crate::raft::transport::handshake::{self, Capabilities};
use crate::raft::transport::server::{METADATA_NO_RETRY, PeerService};
use crate::raft::{Handle, RaftError};
use crate::services::server::health::{HealthService, RAFT};
use crate::services::server::{self, Listener, MESSAGE_BYTES_MAX, ServeError};
use crate::storage::Store;
use crate::storage::log::{LogError, RaftLog};

/// Rounds over all known managers before joining is given up.
pub(super) const ROUNDS_MAX: usize = 5;
/// Pause between two rounds.
pub(super) const ROUND_PAUSE: Duration = Duration::from_secs(2);
/// Longest wait for the leader's answer: it commits a change of the group.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(25);
/// Longest wait for the stand-in to let go of its connections.
const STAND_IN_END_TIMEOUT: Duration = Duration::from_secs(1);

/// In the log: the leader's answer, until the state of the group is there.
const ADMISSION_MARKER: &str = "admission";

/// What the leader has answered when it let this member in, if the state of the group has not come since.
pub(super) fn admission(log: &RaftLog) -> Result<Option<JoinResponse>, LogError> {
    let text = log.marker(ADMISSION_MARKER)?;
    let bytes = text.and_then(|text| HEXLOWER.decode(text.as_bytes()).ok());
    Ok(bytes.and_then(|bytes| JoinResponse::decode(&*bytes).ok()))
}

/// Keeps the answer for the next start, or forgets the last one.
pub(super) fn remember(log: &mut RaftLog, answer: Option<&JoinResponse>) -> Result<(), LogError> {
    let text = answer.map(|answer| HEXLOWER.encode(&answer.encode_to_vec()));
    match log.marker(ADMISSION_MARKER)? == text {
        true => Ok(()),
        false => log.set_marker(ADMISSION_MARKER, text.as_deref()),
    }
}

/// Whether a member has nobody to hear from. After a power loss the tables may be behind all of a short log; what is
/// committed there names members, and is applied as soon as this one runs.
pub(super) fn knows_nobody(log: &RaftLog, store: &Store) -> bool {
    store.membership().members.is_empty() && log.hard_state().commit == 0
}

/// Why a manager did not get into the group.
#[derive(Debug, thiserror::Error)]
pub enum JoinGroupError {
    #[error(
        "this node has a manager's certificate but no raft data, and knows no manager to join \
         through: start it with --join-addr and the address of a manager of its cluster"
    )]
    NoManager,
    #[error(
        "cannot join as a manager: {0} is a Docker Engine, and mixed raft groups are meant for \
         migrations only; pass --allow-engine-managers to proceed"
    )]
    EngineManager(String),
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
            JoinGroupError::Stopped | JoinGroupError::EngineManager(_) => true,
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
    pub about: Capabilities,
    /// Allows joining through a Docker Engine.
    pub allow_engine_managers: bool,
    /// Ends the attempt, which may take minutes while nobody leads.
    pub stop: &'a CancellationToken,
}

/// Asks the managers, one after the other, to let this node into the group; any of them passes the
/// request on to the leader. All of them are asked up to `rounds` times.
pub async fn join(
    newcomer: Joiner<'_>,
    managers: &[String],
    rounds: usize,
) -> Result<JoinResponse, JoinGroupError> {
    let Joiner {
        security,
        remote,
        advertise,
        about,
        allow_engine_managers,
        stop: stopping,
    } = newcomer;
    if managers.is_empty() {
        return Err(JoinGroupError::NoManager);
    }
    let stop = CancellationToken::new();
    let stand_in = tokio::spawn(server::serve(
        remote.duplicate()?,
        security.clone(),
        Arc::new(Authorizer::new(security.clone(), |_| false)),
        None,
        stand_in_routes(about, stop.clone()),
        stop.clone(),
    ));
    let asking = ask_all(security, advertise, managers, rounds, allow_engine_managers);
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
                    .map(|other| other.addr.clone())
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
                        false => ask_all(&security, advertise, &others, ROUNDS_MAX, true)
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
    managers: &[String],
    rounds: usize,
    allow_engine_managers: bool,
) -> Result<JoinResponse, JoinGroupError> {
    let mut last = JoinGroupError::NoManager;
    for round in 0..rounds {
        if round > 0 {
            tokio::time::sleep(ROUND_PAUSE).await;
        }
        for address in managers {
            match ask(security, advertise, address, allow_engine_managers).await {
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
    address: &str,
    allow_engine_managers: bool,
) -> Result<JoinResponse, JoinGroupError> {
    let channel = connect_manager(security, address).await?;
    let refused = |status| JoinGroupError::Refused {
        address: address.to_owned(),
        status: Box::new(status),
    };
    if !allow_engine_managers {
        let asked = tokio::time::timeout(JOIN_TIMEOUT, handshake::ask(channel.clone())).await;
        let asked = asked.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
        asked
            .map_err(refused)?
            .ok_or_else(|| JoinGroupError::EngineManager(address.to_owned()))?;
    }
    let mut request = Request::new(JoinRequest {
        addr: advertise.to_string(),
    });
    request.set_timeout(JOIN_TIMEOUT);
    let answer = RaftMembershipClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .join(request)
        .await
        .map_err(refused)?
        .into_inner();
    match answer.raft_id {
        0 => Err(JoinGroupError::NoRaftId(address.to_owned())),
        _ => Ok(answer),
    }
}

fn stand_in_routes(about: Capabilities, stop: CancellationToken) -> Routes {
    let health = HealthService::default();
    health.set_serving(RAFT, true);
    Routes::new(health.server())
        .add_service(PeerService::new(move || about.clone(), None, stop).server())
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
pub(super) fn founding_key(config: &ManagerConfig) -> Result<Option<UnlockKey>, ManagerError> {
    if !config.autolock {
        return Ok(None);
    }
    let kek = config.security.key_file().kek();
    match kek.key().and_then(UnlockKey::from_bytes) {
        Some(given) => Ok(Some(given)),
        None => UnlockKey::generate()
            .map(Some)
            .map_err(|error| ManagerError::Key(error.to_string())),
    }
}

/// Takes the unlock key over that the group has now. The one of this node may be from a time that the group has
/// gone back behind, for instance to a backup, and nobody could look it up any more. `members` has the group with
/// this one. The second of two asks once: if nobody leads it is because this member does not run yet.
pub(super) async fn adopt_unlock_key(
    security: &SecurityConfig,
    managers: &[String],
    members: usize,
) -> Result<(), JoinGroupError> {
    let is_second = members == 2;
    let rounds = if is_second { 1 } else { ROUNDS_MAX };
    let mut last = JoinGroupError::NoManager;
    for round in 0..rounds {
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
    if !is_second {
        return Err(last);
    }
    tracing::warn!(
        "going on with the unlock key of this node; that of the group comes with its state"
    );
    Ok(())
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
    use crate::storage::crypto::seal::{Dek, DekRing};
    use crate::storage::log::Identity;
    use crate::storage::recovery::{EngineOptions, Engines};
    use crate::storage::state_dir::StateDir;

    fn open(dir: &StateDir) -> (RaftLog, Store) {
        let ring = DekRing::single(Dek::from_bytes(&[7; 32]).unwrap());
        let Engines { db, log, .. } = Engines::open(dir, &ring, &EngineOptions::default()).unwrap();
        (log, Store::open(db).unwrap())
    }

    // The tables hold nothing yet, as after a power loss soon after the founding.
    #[test]
    fn who_has_founded_a_group_asks_nobody() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let (mut log, store) = open(&dir);
        crate::raft::bootstrap(&mut log, "node", "cluster", "10.0.0.1:2377").unwrap();
        drop((log, store));
        let (log, store) = open(&dir);
        assert_eq!(store.applied(), 0);
        assert!(!knows_nobody(&log, &store));
    }

    #[test]
    fn who_was_let_in_and_has_heard_nothing_asks_again() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let (mut log, store) = open(&dir);
        let identity = Identity {
            raft_id: 2,
            node_id: "node".into(),
            cluster_id: "cluster".into(),
            address: "10.0.0.2:2377".into(),
            created_unix_s: 1,
        };
        log.claim(identity, &Default::default(), &[]).unwrap();
        assert!(knows_nobody(&log, &store));
    }

    #[test]
    fn the_answer_of_a_large_group_is_remembered() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let (mut log, store) = open(&dir);
        let members = (1..=50).map(|at| RaftMember {
            raft_id: u64::MAX - at,
            node_id: "n".repeat(25),
            addr: format!("[2001:db8:1234:5678:216:3eff:fe12:34{at}]:2377"),
            status: None,
        });
        let answer = JoinResponse {
            raft_id: u64::MAX - 50,
            members: members.collect(),
            ..Default::default()
        };
        remember(&mut log, Some(&answer)).unwrap();
        drop((log, store));
        assert_eq!(admission(&open(&dir).0).unwrap(), Some(answer));
    }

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
            allow_engine_managers: false,
            security: &node.security,
            remote: &remote,
            advertise: remote.local_addr().unwrap(),
            about: Capabilities::default(),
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
