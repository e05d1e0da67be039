//! Builds one manager and runs it.
//!
//! [`Manager::start`] opens the state, binds the listeners, starts the raft member and serves;
//! [`Manager::ended`] waits for a failure; [`Manager::stop`] ends everything in order within ten seconds.
//! Leader-gated services run inside the term loop of [`terms`]; everything else answers at all times. A
//! manager without raft data first gets into the group ([`join`]), unless it is the first of its cluster.

pub mod expired;
mod join;
pub mod recovery;
mod terms;
mod wiring;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::api::network::NetworkConfig;
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::{JoinResponse, RaftMember};
use crate::identity::SecurityConfig;
use crate::identity::auth::authorize::Authorizer;
use crate::identity::enroll::join::JoinStage;
use crate::identity::enroll::renewal::RenewNow;
use crate::raft::transport::handshake;
use crate::raft::{self, ForceError, Handle, QuorumStatus, RaftError, Transport};
use crate::services::admin::backups::{BackupOptions, BackupParts, Backups};
use crate::services::admin::checkpoints::CheckpointKeeper;
use crate::services::keys::autolock::Autolock;
use crate::services::keys::rekey::Rekey;
use crate::services::server::control_socket::{ControlSocket, ControlSocketError};
use crate::services::server::health::{self, HealthService, Liveness};
use crate::services::server::metrics::{self, Metrics};
use crate::services::server::proxy::{LeaderLookup, Proxy};
use crate::services::server::{self, Listener, ServeError};
use crate::storage::backup::checkpoints::Checkpoints;
use crate::storage::inspect::state_hash::{FingerprintTaker, Fingerprints};
use crate::storage::log::{Identity, LogError, RaftLog};
use crate::storage::recovery::{EngineOptions, Engines, OpenError};
use crate::storage::snapshot::Incoming;
use crate::storage::state_dir::StateDir;
use crate::storage::{Store, StoreError};
use join::progress::Arrival;
use join::rejoin::RejoinError;
use join::{JoinGroupError, Joiner};

/// Longest wait for another leader before an orderly stop.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);

/// How a manager gets into a raft group when it has no raft data.
#[derive(Debug, Clone)]
pub enum StartMode {
    /// It is the first of a new group.
    Bootstrap,
    /// It asks these managers, `host:port`.
    Join(Vec<String>),
}

/// How a manager is run.
pub struct ManagerConfig {
    /// Held exclusively by the caller for as long as the manager runs.
    pub state_dir: Arc<StateDir>,
    pub security: Arc<SecurityConfig>,
    /// The remote port, already bound.
    pub remote: Listener,
    /// Where others reach the remote port; never an unspecified address.
    pub advertise: SocketAddr,
    pub control_socket: PathBuf,
    /// Group that may use the control socket, as a numeric ID.
    pub control_group: Option<u32>,
    pub metrics: Option<SocketAddr>,
    pub raft_tick: Duration,
    pub heartbeat_ticks: u32,
    pub election_ticks: u32,
    /// Of this node, when it founds a cluster.
    pub availability: Availability,
    /// Network settings, used only when this node creates a cluster.
    pub network: NetworkConfig,
    pub entry: StartMode,
    /// The manager to join through that somebody has named; a member needs none, and says so.
    pub join_addr: Option<String>,
    /// Make a group of one out of this member: the others are lost for good.
    pub force_new_cluster: bool,
    /// When that is done, drop the log entries whose outcome is not known.
    pub discard_uncommitted: bool,
    /// Give the raft data up and get a copy from the group, under another raft ID.
    pub rejoin: bool,
    /// Start although the log lost entries; the manager must be alone.
    pub accept_log_loss: bool,
    pub backups: BackupOptions,
    /// A new cluster locks its managers.
    pub autolock: bool,
    /// Allows joining a raft group of Docker Engine managers.
    pub allow_engine_managers: bool,
    /// Enables the gossip rendezvous.
    pub gossip: bool,
    /// Has the certificate of this node renewed.
    pub renew: RenewNow,
    /// The node stops: nobody waits any longer to be let into a group.
    pub stop: CancellationToken,
}

/// Why a manager did not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    #[error(
        "there is nothing to recover: this node is a manager by its certificate, but it has no raft data. \
         Restore a backup, or start without --force-new-cluster"
    )]
    NothingToRecover,
    #[error("can't initialize raft node: {0}")]
    Open(#[from] OpenError),
    #[error("can't initialize raft node: {0}")]
    Log(#[from] LogError),
    #[error("can't initialize raft node: {0}")]
    Raft(#[from] RaftError),
    #[error("cannot open the store: {0}")]
    Store(#[from] StoreError),
    #[error("cannot read the data key of the raft log: {0}")]
    Key(String),
    #[error(transparent)]
    Control(#[from] ControlSocketError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error("cannot listen on {address} for metrics: {source}")]
    Metrics {
        address: SocketAddr,
        source: std::io::Error,
    },
    #[error("joining failed at stage {stage}: {0}", stage = JoinStage::RaftJoin)]
    Join(#[from] JoinGroupError),
    #[error(transparent)]
    Rejoin(#[from] RejoinError),
    #[error("cannot make a new cluster: {0}")]
    Force(#[from] ForceError),
    /// It would meet its former self, or members that know what it has forgotten.
    #[error(
        "this state directory was restored from {0}: start it once with --force-new-cluster, as a cluster \
         of its own; the other managers then join it anew"
    )]
    Restored(String),
    /// It would be a second cluster with the same identity.
    #[error(
        "--force-new-cluster is refused and nothing was changed: the other managers are not lost, the one at {0} has \
         a leader. Start without the flag, and this manager takes part again; or stop the others first"
    )]
    GroupLives(String),
    /// A new cluster was to be made, and what came of it is something else.
    #[error("the new cluster cannot be used: {0}")]
    NotForced(String),
    /// The state directory is a copy, and its original is alive.
    #[error(
        "this manager already runs at {0}: this state directory is a copy of the one that is used there, and \
         two processes with one identity would endanger what the group has stored. To add a manager start with \
         an empty state directory and a join token"
    )]
    RunsElsewhere(String),
    /// The other managers have taken this one out of the raft group.
    #[error("{}", RaftError::MemberRemoved)]
    Removed,
    /// The state of the group was received; the next start puts it in place.
    #[error("{}", RaftError::RestartRequired)]
    RestartRequired,
    #[error("{0} ended unexpectedly: {1}")]
    Ended(&'static str, String),
}

/// Why a running manager cannot go on.
#[derive(Debug, Clone)]
enum Failure {
    Removed,
    RestartRequired,
    Other(String),
}

/// A running manager.
pub struct Manager {
    member: Handle,
    store: Store,
    rekey: Rekey,
    backups: Backups,
    checkpoints: CheckpointKeeper,
    fingerprints: FingerprintTaker,
    control_socket: PathBuf,
    proxy: Arc<Proxy>,
    /// Ends the listeners.
    stop_serving: CancellationToken,
    /// Ends the current term and the loop that starts terms.
    stop_terms: CancellationToken,
    terms: JoinHandle<()>,
    serving: Vec<JoinHandle<Result<(), ServeError>>>,
    /// The first failure of a part that should run for ever.
    failed: watch::Receiver<Option<Failure>>,
}

impl Manager {
    /// Opens the state, founds a cluster if there is none, and serves.
    pub async fn start(config: ManagerConfig) -> Result<Manager, ManagerError> {
        let started = Instant::now();
        let unlock_key = join::founding_key(&config)?;
        let control = ControlSocket::bind(&config.control_socket, config.control_group)?;
        // Before the group counts on this member: a port that is taken may not cost it the quorum.
        let page = bind_metrics(config.metrics).await?;
        let Started {
            member,
            store,
            incoming,
            lost,
            told,
        } = start_member(&config).await?;
        let (failure, failed) = watch::channel(None);
        let stop_serving = CancellationToken::new();
        if !told.is_empty() {
            let arrival = Arrival {
                node_id: config.security.current().node_id().to_owned(),
                address: config.advertise.to_string(),
                store: store.clone(),
                incoming: incoming.clone(),
            };
            let stop = stop_serving.clone();
            tokio::spawn(async move { stop.run_until_cancelled(arrival.follow()).await });
        }
        let (watched, watching) = (member.clone(), stop_serving.clone());
        tokio::spawn(async move { watching.run_until_cancelled(watched.watch_turns()).await });
        let liveness = Liveness::start(member.clone(), store.clone(), stop_serving.clone());
        let running = metrics::Running {
            store: store.clone(),
            liveness: liveness.clone(),
            state_dir: config.state_dir.path().to_owned(),
        };
        let metrics = start_metrics(&config, page, running, &stop_serving);
        let checkpoints = Arc::new(Checkpoints::open(&config.state_dir).map_err(OpenError::from)?);
        let rekey = Rekey::start(
            config.security.key_file().clone(),
            store.clone(),
            member.clone(),
            checkpoints.clone(),
        );
        let state_dir = config.state_dir.path().to_owned();
        let checkpoints = CheckpointKeeper::start(checkpoints, store.clone(), state_dir);
        let backups = Backups::start(BackupParts {
            options: config.backups.clone(),
            state_dir: config.state_dir.clone(),
            cluster_id: config.security.current().cluster_id().to_owned(),
            node_id: config.security.current().node_id().to_owned(),
            address: config.advertise.to_string(),
            keys: config.security.key_file().clone(),
            store: store.clone(),
            member: member.clone(),
        });
        let (fingerprints, taker) = Fingerprints::start(&store);
        let stop_terms = CancellationToken::new();
        let remote_health = HealthService::of(liveness.clone());
        remote_health.set_serving(health::RAFT, true);
        let control_health = HealthService::of(liveness.clone());
        control_health.set_serving(health::CONTROL_API, true);

        let parts = wiring::Parts::new(
            &config,
            &member,
            &store,
            wiring::Upkeep {
                rekey: &rekey,
                backups: &backups,
                fingerprints: &fingerprints,
                liveness: &liveness,
            },
            started,
            wiring::managers(&config, &member),
            incoming,
        )
        .told_of(&told);
        if config.gossip {
            let rendezvous = wiring::rendezvous(&config, &member, &store);
            tokio::spawn(
                stop_serving
                    .clone()
                    .run_until_cancelled_owned(rendezvous.run()),
            );
        }
        let authorizer = Arc::new(Authorizer::new(
            config.security.clone(),
            wiring::removed_nodes(&store),
        ));
        let lookup = LeaderLookup::new(
            Arc::new(member.clone()),
            config.raft_tick,
            wiring::node_names(&store),
        );
        let proxy = Proxy::new(lookup, config.security.clone());
        let serve = |listener, routes, name: &'static str| {
            let serving = server::serve(
                listener,
                config.security.clone(),
                authorizer.clone(),
                Some(proxy.clone()),
                routes,
                stop_serving.clone(),
            );
            let failure = failure.clone();
            tokio::spawn(async move {
                let result = serving.await;
                if let Err(error) = &result {
                    failure.send_replace(Some(Failure::Other(format!("{name}: {error}"))));
                }
                result
            })
        };
        let serving = vec![
            serve(
                Listener::Control(control),
                parts.control_routes(&control_health, &stop_serving),
                "the control socket",
            ),
            serve(
                config.remote,
                parts.remote_routes(&remote_health, &stop_serving),
                "the remote port",
            ),
        ];
        let terms = tokio::spawn(terms::run(
            terms::Terms {
                member: member.clone(),
                store: store.clone(),
                security: config.security.clone(),
                root_key: parts.root_key(),
                unlock_key,
                services: parts.leader_services(),
                availability: config.availability,
                network: config.network.clone(),
                heartbeat_ticks: config.heartbeat_ticks,
                election_ticks: config.election_ticks,
                state_dir: config.state_dir.path().to_owned(),
                metrics,
                liveness,
            },
            stop_terms.clone(),
        ));
        let autolock = Autolock {
            store: store.clone(),
            security: config.security.clone(),
            rekey: rekey.clone(),
            renew: config.renew.clone(),
        };
        tokio::spawn(autolock.run(stop_serving.clone()));
        let address = join::keep_address(
            member.clone(),
            config.security.clone(),
            config.advertise,
            stop_serving.clone(),
        );
        let refused = failure.clone();
        tokio::spawn(async move {
            if let Err(error) = address.await {
                refused.send_replace(Some(Failure::Other(error.to_string())));
            }
        });
        let (security, watching) = (config.security.clone(), stop_serving.clone());
        tokio::spawn(recovery::split_brain::watch(
            security,
            member.clone(),
            lost,
            watching,
        ));
        watch_member(member.clone(), failure, stop_serving.clone());
        Ok(Manager {
            member,
            store,
            rekey,
            backups,
            checkpoints,
            fingerprints: taker,
            control_socket: config.control_socket,
            proxy,
            stop_serving,
            stop_terms,
            terms,
            serving,
            failed,
        })
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    pub fn member(&self) -> &Handle {
        &self.member
    }

    /// The exchange of this manager's data key.
    pub fn rekey(&self) -> &Rekey {
        &self.rekey
    }

    /// Waits for the failure of a part that should run for ever, and says which.
    pub async fn ended(&self) -> ManagerError {
        let mut failed = self.failed.clone();
        let failure = match failed.wait_for(Option::is_some).await {
            Ok(failure) => failure.clone(),
            Err(_) => None,
        };
        match failure {
            Some(Failure::Removed) => ManagerError::Removed,
            Some(Failure::RestartRequired) => ManagerError::RestartRequired,
            Some(Failure::Other(reason)) => ManagerError::Ended("the manager", reason),
            None => ManagerError::Ended("the manager", "its parts are gone".to_owned()),
        }
    }

    /// Hands leadership to another member, so that nobody waits for an election. Alone there is nobody.
    async fn hand_over(&self) {
        let leads = self.member.leadership().borrow().term().is_some();
        if !leads || self.member.is_sole_voter() {
            return;
        }
        let handing = self.member.transfer_leadership();
        match tokio::time::timeout(HAND_OVER_TIMEOUT, handing).await {
            Ok(Ok(())) => tracing::info!("another manager leads now"),
            Ok(Err(error)) => tracing::warn!(%error, "stopping as the leader"),
            Err(_) => tracing::warn!("stopping as the leader: nobody took over in time"),
        }
    }

    /// Says so if the others have no quorum without this manager. That is no reason to stay: the machine may be going down.
    fn tell_shortage(&self) {
        let status = self.member.status();
        let others = status.members.iter().filter(|member| !member.learner);
        let others = others.map(|other| other.reachable && other.raft_id != status.raft_id);
        let rest = QuorumStatus::of(others);
        if rest.members > 1 && !rest.holds() {
            tracing::warn!(
                "the managers have no quorum while this one is stopped ({rest}): tasks go on running, but nothing can \
                 be changed until it or another one is back"
            );
        }
    }

    /// Ends everything: leadership goes to another member; no new calls, running ones finish; the term's services in reverse order; the raft
    /// member last, with everything on disk. Takes at most ten seconds.
    pub async fn stop(self) -> Result<(), ManagerError> {
        self.tell_shortage();
        self.hand_over().await;
        self.stop_serving.cancel();
        self.proxy.end_streams();
        self.stop_terms.cancel();
        self.rekey.stop();
        self.backups.stop().await;
        self.checkpoints.stop().await;
        self.fingerprints.stop().await;
        if let Err(error) = self.terms.await {
            tracing::error!(%error, "the term loop ended badly");
        }
        for serving in self.serving {
            match serving.await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "a listener ended badly"),
                Err(error) => tracing::error!(%error, "a listener's task ended badly"),
            }
        }
        // The socket may have been replaced by a newer process only if it did not answer; it answered.
        let _ = std::fs::remove_file(&self.control_socket);
        let end = self.member.stop().await;
        self.store.close();
        Ok(end?)
    }
}

/// The member that was started, and what belongs to it.
struct Started {
    member: Handle,
    store: Store,
    /// Where snapshots of other members arrive.
    incoming: Arc<Incoming>,
    /// The members that this start has struck off.
    lost: Vec<RaftMember>,
    /// The members that this one was told of if the group has let it in at this start.
    told: Vec<RaftMember>,
}

/// Opens log and database and starts the raft member on them.
async fn start_member(config: &ManagerConfig) -> Result<Started, ManagerError> {
    let keys = config.security.key_file().data_keys();
    let ring = keys.map_err(|error| ManagerError::Key(error.to_string()))?;
    let credentials = config.security.current();
    let options = EngineOptions {
        cluster_id: Some(credentials.cluster_id().to_owned()),
        accept_log_loss: config.accept_log_loss,
        ..Default::default()
    };
    let state_dir = config.state_dir.clone();
    let (node_id, cluster_id) = (
        credentials.node_id().to_owned(),
        credentials.cluster_id().to_owned(),
    );
    let mut raft_config = raft::Config::new(0, state_dir.path().to_owned());
    raft_config.tick = config.raft_tick;
    raft_config.heartbeat_ticks = config.heartbeat_ticks as usize;
    raft_config.election_ticks = config.election_ticks as usize;
    let rejoined = join::rejoin::rejoin(config, &ring, &options).await?;
    // Opening reads and checks the log: it blocks.
    let Engines { db, log, loss, .. } =
        blocking(move || Ok(Engines::open(&state_dir, &ring, &options)?)).await?;
    if let Some(loss) = loss {
        tracing::warn!(%loss, "started on what was left of the log");
    }
    let advertise = config.advertise.to_string();
    let store = Store::open(db.clone())?;
    let lost = recovery::split_brain::lost(config, &log, &store)?;
    recovery::split_brain::check(config, &lost).await?;
    let (mut log, forced) = recovery::force(config, log, &store, &advertise).await?;
    let own_id = log.identity().map_or(0, |identity| identity.raft_id);
    if let Some(own) = store
        .membership()
        .members
        .iter()
        .find(|m| m.raft_id == own_id)
        && !forced
    {
        recovery::duplicate_member::check(&config.security, own, config.advertise).await?;
    }
    // A member that has not read of its own admission knows nobody yet, so it asks again.
    let knows_nobody = join::knows_nobody(&log, &store);
    let stored = log.identity().map(|identity| identity.raft_id);
    let joined = match &config.entry {
        StartMode::Join(managers) if rejoined.is_some() => {
            if let Some(answer) = &rejoined {
                admitted(config, managers, &mut log, answer).await?;
            }
            rejoined
        }
        StartMode::Join(managers) if stored.is_none() || knows_nobody => {
            let newcomer = Joiner {
                allow_engine_managers: config.allow_engine_managers,
                security: &config.security,
                remote: &config.remote,
                advertise: config.advertise,
                about: handshake::own(&node_id, own_id, log.last_index(), config.raft_tick),
                stop: &config.stop,
            };
            JoinStage::RaftJoin.begin();
            let asked = join::join(newcomer, managers, join::ROUNDS_MAX).await;
            let answer = match (asked, join::admission(&log)?) {
                // The other one of two has no quorum, and nobody leads who could say it again.
                (Err(error), Some(admission)) if !error.is_final() => {
                    tracing::warn!(%error, "going on as the member that the group has let in before");
                    admission
                }
                (asked, _) => {
                    let answer = asked?;
                    admitted(config, managers, &mut log, &answer).await?;
                    answer
                }
            };
            match log.identity().filter(|own| own.raft_id != answer.raft_id) {
                // It has heard nothing under its former ID and goes on under the new one. Joining once more would leave
                // a member behind that never runs, which costs a group of two its quorum.
                Some(former) if log.last_index() == 0 => {
                    let identity = Identity {
                        raft_id: answer.raft_id,
                        address: advertise.clone(),
                        ..former.clone()
                    };
                    log.set_identity(identity)?;
                }
                Some(_) => return Err(ManagerError::Removed),
                None => {}
            }
            tracing::info!(
                raft_id = format!("{:x}", answer.raft_id),
                members = answer.members.len(),
                "joined the raft group"
            );
            Some(answer)
        }
        _ => {
            if let Some(addr) = &config.join_addr {
                tracing::warn!(
                    addr,
                    "--join-addr is not used: this manager has raft data and goes on with its own group. To join \
                     another cluster start with an empty state directory; for a fresh copy of the data, with \
                     --rejoin"
                );
            }
            None
        }
    };
    let stored = log.identity().map(|identity| identity.raft_id);
    let told = joined.as_ref().map_or(&[][..], |answer| &answer.members);
    let (told, rejoin) = (told.to_vec(), config.rejoin);
    let (log, raft_id) = blocking(move || {
        join::remember(&mut log, joined.as_ref())?;
        let raft_id = match (stored, joined.map(|answer| answer.raft_id)) {
            (Some(stored), _) => stored,
            (None, None) => raft::bootstrap(&mut log, &node_id, &cluster_id, &advertise)?,
            (None, Some(raft_id)) => {
                let identity = Identity {
                    raft_id,
                    node_id,
                    cluster_id,
                    address: advertise,
                    created_unix_s: u64::try_from(time::now().seconds).unwrap_or_default(),
                };
                // Everything, its own admission included, comes from the leader.
                log.claim(identity, &Default::default(), &[])?;
                raft_id
            }
        };
        join::rejoin::remember(&mut log, rejoin)?;
        Ok((log, raft_id))
    })
    .await?;
    if !told.is_empty() {
        JoinStage::Snapshot.begin();
    }
    raft_config.raft_id = raft_id;
    let incoming = Arc::new(Incoming::new(config.state_dir.clone(), store.clone()));
    raft_config.incoming = Some(incoming.clone());
    let security = config.security.clone();
    let (transport, attach) = Transport::new(raft_id, security, store.clone(), &told);
    let opened = store.clone();
    let member = blocking(move || {
        let outbox = Box::new(transport);
        Ok(raft::start(raft_config, log, opened, outbox)?)
    })
    .await?;
    attach.attach(&member);
    if forced {
        recovery::confirm(&member).await?;
    }
    Ok(Started {
        member,
        store,
        incoming,
        lost,
        told,
    })
}

/// The group has let this member in. That is kept before anything else can fail: from now on the group may need it.
async fn admitted(
    config: &ManagerConfig,
    managers: &[String],
    log: &mut RaftLog,
    answer: &JoinResponse,
) -> Result<(), ManagerError> {
    join::remember(log, Some(answer))?;
    fail::fail_point!("join::admitted");
    let members = answer.members.len();
    Ok(join::adopt_unlock_key(&config.security, managers, members).await?)
}

/// Runs what blocks beside the network.
async fn blocking<R: Send + 'static>(
    work: impl FnOnce() -> Result<R, ManagerError> + Send + 'static,
) -> Result<R, ManagerError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| ManagerError::Ended("opening the state", error.to_string()))?
}

/// Takes the port of the metrics page, if there is to be one.
async fn bind_metrics(address: Option<SocketAddr>) -> Result<Option<TcpListener>, ManagerError> {
    let Some(address) = address else {
        return Ok(None);
    };
    match TcpListener::bind(address).await {
        Ok(listener) => Ok(Some(listener)),
        Err(source) => Err(ManagerError::Metrics { address, source }),
    }
}

/// Serves the metrics page if it has a port; the gauges are kept in any case.
fn start_metrics(
    config: &ManagerConfig,
    page: Option<TcpListener>,
    running: metrics::Running,
    stop: &CancellationToken,
) -> Option<Arc<Metrics>> {
    let metrics = match Metrics::of_process() {
        Ok(metrics) => metrics,
        Err(error) => {
            tracing::warn!(%error, "metrics are not shown");
            return None;
        }
    };
    let credentials = config.security.current();
    metrics.identify(credentials.cluster_id(), credentials.node_id());
    metrics.manager.set(1);
    if let Some(listener) = page {
        let serving = metrics::serve(listener, metrics.clone(), Some(running), stop.clone());
        tokio::spawn(async move {
            if let Err(error) = serving.await {
                tracing::error!(%error, "the metrics page is gone");
            }
        });
    }
    Some(metrics)
}

/// Reports when the member ends by itself: a manager without raft must not go on answering.
fn watch_member(
    member: Handle,
    failure: watch::Sender<Option<Failure>>,
    stopping: CancellationToken,
) {
    tokio::spawn(async move {
        let end = member.ended().await;
        if !stopping.is_cancelled() {
            let reason = match end {
                Err(RaftError::MemberRemoved) => Failure::Removed,
                Err(RaftError::RestartRequired) => Failure::RestartRequired,
                Ok(()) => Failure::Other("the raft member ended".to_owned()),
                Err(error) => Failure::Other(format!("the raft member: {error}")),
            };
            failure.send_replace(Some(reason));
        }
    });
}
