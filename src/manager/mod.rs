//! The manager: a raft member, its store and the services on top of them.
//!
//! [`Manager::start`] opens the state, starts the member and begins serving. [`Manager::ended`]
//! waits for a failure, and [`Manager::stop`] shuts down within ten seconds. Leader services run
//! only while this manager leads (see `terms`); all other services run for the life of the manager.

mod config;
mod error;
mod join;
pub mod offline_renewal;
mod probe;
pub mod recovery;
mod startup;
mod terms;
mod verify;
mod wiring;

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::identity::UnlockKey;
use crate::identity::auth::authorize::Authorizer;
use crate::raft::membership::start_mode::StartError;
use crate::raft::transport::handshake::PeerDirectory;
use crate::raft::{Handle, QuorumStatus, RaftError};
use crate::services::admin::backups::{BackupParts, Backups};
use crate::services::admin::diagnostics::Diagnostics;
use crate::services::admin::reclaim;
use crate::services::control::{DirectReader, removed_node_predicate};
use crate::services::keys::dek_rotation::DekRotator;
use crate::services::keys::kek_rotation::Autolock;
use crate::services::monitor::http::Listeners;
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::health::{self, HealthService, Liveness};
use crate::services::server::proxy::{LeaderLookup, Proxy};
use crate::services::server::{self, Listener};
use crate::storage::Store;
use crate::storage::dir::safety::{EpochHistory, OneShotFlag};
use crate::storage::inspect::state_hash::{StateHasher, StateHashes};
use join::progress::JoinProgress;
use recovery::monitor::{MembershipLoss, PeerMonitor};
use startup::{StartedMember, start_member};

pub(crate) use config::ManagerConfig;
pub(crate) use error::ManagerError;
pub(crate) use join::JoinGroupError;

/// The longest that a leadership transfer delays shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a running manager must stop.
#[derive(Debug, Clone)]
enum Failure {
    Membership(MembershipLoss),
    RestartRequired,
    Other(String),
}

/// A running manager.
pub struct Manager {
    member: Handle,
    store: Store,
    dek_rotator: DekRotator,
    backups: Backups,
    state_hasher: StateHasher,
    control_socket: PathBuf,
    proxy: Arc<Proxy>,
    reader: Arc<DirectReader>,
    /// Stops the listeners and background tasks.
    stop_serving: CancellationToken,
    /// Stops the leader services and the loop that restarts them.
    stop_terms: CancellationToken,
    terms: JoinHandle<()>,
    /// The task that reclaims disk space.
    reclaim: JoinHandle<()>,
    /// The HTTP servers for metrics and the UI.
    monitoring: JoinHandle<()>,
    listeners: Vec<JoinHandle<()>>,
    /// Set when a component fails.
    failure_rx: watch::Receiver<Option<Failure>>,
}

impl Manager {
    /// Opens the state, starts the raft member and begins serving.
    pub async fn start(config: ManagerConfig) -> Result<Manager, ManagerError> {
        let started_at = Instant::now();
        let unlock_key = initial_unlock_key(&config)?;
        let control = ControlSocket::bind(&config.control_socket, config.control_group)?;
        // Bind first, so that a busy port fails the start before the group admits this member.
        let monitoring = Listeners::bind(config.metrics, config.ui).await?;
        let StartedMember {
            member,
            store,
            incoming,
            directory,
            history,
            joined,
            covered_copy,
        } = start_member(&config).await?;
        let stop_serving = CancellationToken::new();
        if joined {
            let progress = JoinProgress {
                node_id: config.security.current().node_id().to_owned(),
                raft_id: member.raft_id(),
                address: config.advertise.to_string(),
                store: store.clone(),
                incoming: incoming.clone(),
                state_dir: config.state_dir.clone(),
                covered_copy,
            };
            spawn_until(&stop_serving, progress.run());
        }
        let handle = member.clone();
        spawn_until(&stop_serving, async move { handle.detect_stalls().await });

        // Start the services that run regardless of leadership.
        let liveness = Liveness::start(member.clone(), store.clone(), stop_serving.clone());
        let dek_rotator = DekRotator::start(
            config.security.key_file().clone(),
            store.clone(),
            member.clone(),
        );
        let backups = Backups::start(BackupParts {
            options: config.backups.clone(),
            epoch: directory.epoch().id,
            state_dir: config.state_dir.clone(),
            cluster_id: config.security.current().cluster_id().to_owned(),
            node_id: config.security.current().node_id().to_owned(),
            address: config.advertise.to_string(),
            key_file: config.security.key_file().clone(),
            store: store.clone(),
            member: member.clone(),
        });
        let (state_hashes, state_hasher) = StateHashes::start(&store);
        let stop_terms = CancellationToken::new();
        let remote_health = HealthService::with_liveness(liveness.clone());
        remote_health.set_serving(health::RAFT, true);
        let control_health = HealthService::with_liveness(liveness.clone());
        control_health.set_serving(health::CONTROL_API, true);

        // Build the gRPC services and serve them.
        let diagnostics = Diagnostics {
            member: member.clone(),
            store: store.clone(),
            peers: directory.clone(),
            rearm_force_command: config
                .force_new_cluster
                .then(|| OneShotFlag::ForceNewCluster.rearm_command(config.state_dir.path())),
        };
        let lookup = LeaderLookup::new(
            Arc::new(diagnostics.clone()),
            config.raft_tick,
            wiring::node_formatter(&store),
        );
        let services = wiring::Services::new(
            &config,
            &member,
            &store,
            wiring::LocalServices {
                dek_rotator: &dek_rotator,
                backups: &backups,
                state_hashes: &state_hashes,
                liveness: &liveness,
                diagnostics: &diagnostics,
                lookup: &lookup,
            },
            started_at,
            wiring::watch_managers(&config, &member),
            incoming,
        );
        let monitoring = tokio::spawn(monitoring.serve(services.collector(), stop_serving.clone()));
        if config.gossip {
            let rendezvous = wiring::rendezvous(&config, &member, &store);
            spawn_until(&stop_serving, rendezvous.run());
        }
        let authorizer = Arc::new(
            Authorizer::new(config.security.clone(), removed_node_predicate(&store))
                .with_epoch(directory.epoch().id),
        );
        let reader = DirectReader::new(services.control(), lookup.clone());
        let proxy = Proxy::new(lookup, config.security.clone());
        let failure_rx = watch_failures(&config, &member, directory, history, &stop_serving);
        let serve = |listener, routes| {
            tokio::spawn(server::serve(
                listener,
                config.security.clone(),
                authorizer.clone(),
                Some(proxy.clone()),
                routes,
                stop_serving.clone(),
            ))
        };
        let listeners = vec![
            serve(
                Listener::Control(control),
                services.control_routes(&control_health, &stop_serving),
            ),
            serve(
                config.remote,
                services.remote_routes(&remote_health, &stop_serving),
            ),
        ];
        let terms = tokio::spawn(terms::run(
            terms::LeaderTermContext {
                member: member.clone(),
                store: store.clone(),
                security: config.security.clone(),
                root_key: services.root_key(),
                unlock_key,
                services: services.leader_services(),
                availability: config.availability,
                network: config.network.clone(),
                heartbeat_ticks: config.heartbeat_ticks,
                election_ticks: config.election_ticks,
                state_dir: config.state_dir.path().to_owned(),
                liveness,
            },
            stop_terms.clone(),
        ));
        let autolock = Autolock {
            store: store.clone(),
            security: config.security.clone(),
            dek_rotator: dek_rotator.clone(),
            renewal: config.renew.clone(),
        };
        tokio::spawn(autolock.run(stop_serving.clone()));

        Ok(Manager {
            monitoring,
            reclaim: tokio::spawn(reclaim::run(store.clone(), stop_serving.clone())),
            member,
            store,
            dek_rotator,
            backups,
            state_hasher,
            control_socket: config.control_socket,
            proxy,
            reader,
            stop_serving,
            stop_terms,
            terms,
            listeners,
            failure_rx,
        })
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns a handle for in-process reads, valid until the manager stops.
    pub(crate) fn reader(&self) -> Weak<DirectReader> {
        Arc::downgrade(&self.reader)
    }

    pub fn member(&self) -> &Handle {
        &self.member
    }

    /// Returns the data key rotation service.
    pub fn dek_rotator(&self) -> &DekRotator {
        &self.dek_rotator
    }

    /// Waits until a component fails, and returns the reason.
    pub async fn ended(&self) -> ManagerError {
        let mut failure_rx = self.failure_rx.clone();
        let failure = match failure_rx.wait_for(Option::is_some).await {
            Ok(failure) => failure.clone(),
            Err(_) => None,
        };
        match failure {
            Some(Failure::Membership(MembershipLoss::NodeRemoved(addr))) => {
                StartError::NodeRemoved(addr).into()
            }
            Some(Failure::Membership(MembershipLoss::Superseded(addr))) => {
                ManagerError::Superseded(addr)
            }
            Some(Failure::Membership(MembershipLoss::MemberRemoved)) => ManagerError::Removed,
            Some(Failure::RestartRequired) => ManagerError::RestartRequired,
            Some(Failure::Other(reason)) => ManagerError::Ended("the manager", reason),
            None => ManagerError::Ended("the manager", "all tasks exited".to_owned()),
        }
    }

    /// Transfers leadership, if there is another voter, to spare the group an election timeout.
    async fn transfer_leadership(&self) {
        let transfer = terms::transfer_leadership(&self.member);
        if tokio::time::timeout(TRANSFER_TIMEOUT, transfer)
            .await
            .is_err()
        {
            tracing::warn!("leadership transfer timed out");
        }
    }

    /// Warns if stopping costs the group its quorum. The manager stops regardless, because the host
    /// may be shutting down.
    fn warn_if_quorum_lost(&self) {
        let status = self.member.status();
        let voters = status.members.iter().filter(|member| !member.learner);
        let stays_up = voters.map(|voter| voter.reachable && voter.raft_id != status.raft_id);
        let remaining = QuorumStatus::of(stays_up);
        if remaining.voters > 1 && !remaining.has_quorum() {
            tracing::warn!("stopping this manager loses the quorum ({remaining})");
        }
    }

    /// Transfers leadership, drains requests, stops the leader services in reverse order, and
    /// finally stops the member with its data synced. Takes at most ten seconds.
    pub async fn stop(self) -> Result<(), ManagerError> {
        self.warn_if_quorum_lost();
        self.transfer_leadership().await;
        self.stop_serving.cancel();
        drop(self.reader);
        self.proxy.end_streams();
        self.stop_terms.cancel();
        self.dek_rotator.stop();
        self.backups.stop().await;
        self.state_hasher.stop().await;
        if let Err(error) = self.terms.await {
            tracing::error!(%error, "term loop panicked");
        }
        for listener in self.listeners {
            if let Err(error) = listener.await {
                tracing::error!(%error, "listener panicked");
            }
        }
        // The path is still ours: another process replaces only a socket that does not respond.
        let _ = std::fs::remove_file(&self.control_socket);
        let exit_status = self.member.stop().await;
        if let Err(error) = self.monitoring.await {
            tracing::error!(%error, "monitoring server panicked");
        }
        if let Err(error) = self.reclaim.await {
            tracing::error!(%error, "space reclamation failed");
        }
        self.store.close();
        Ok(exit_status?)
    }
}

/// Returns the unlock key for a new cluster with autolock: the one that already protects the key
/// file, or else a new one. A new key must be committed to the store before it encrypts the file.
/// Otherwise a crash would leave the file locked with a lost key.
fn initial_unlock_key(config: &ManagerConfig) -> Result<Option<UnlockKey>, ManagerError> {
    if !config.autolock {
        return Ok(None);
    }
    let kek = config.security.key_file().kek();
    let key = kek.key().and_then(UnlockKey::from_bytes);
    let key = key.map_or_else(UnlockKey::generate, Ok);
    key.map(Some).map_err(ManagerError::key)
}

/// Runs `task` in the background until it returns or `stop` fires.
fn spawn_until<T: Send + 'static>(
    stop: &CancellationToken,
    task: impl Future<Output = T> + Send + 'static,
) {
    tokio::spawn(stop.clone().run_until_cancelled_owned(task));
}

/// Starts updating this member's address in the raft configuration, and starts the [`PeerMonitor`].
/// The returned channel gets the first failure of either, or of the raft member.
fn watch_failures(
    config: &ManagerConfig,
    member: &Handle,
    directory: Arc<PeerDirectory>,
    history: EpochHistory,
    stop: &CancellationToken,
) -> watch::Receiver<Option<Failure>> {
    let update_address = join::update_address(
        member.clone(),
        config.security.clone(),
        directory.clone(),
        config.advertise,
    );
    let peer_monitor = PeerMonitor {
        security: config.security.clone(),
        member: member.clone(),
        directory,
        managers: config.managers.clone(),
        history,
    };
    let (sender, receiver) = watch::channel(None);
    let (member, stop) = (member.clone(), stop.clone());
    tokio::spawn(async move {
        let failure = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            exit_status = member.ended() => match exit_status {
                Err(RaftError::MemberRemoved) => Failure::Membership(MembershipLoss::MemberRemoved),
                Err(RaftError::RestartRequired) => Failure::RestartRequired,
                Ok(()) => Failure::Other("the raft member ended".to_owned()),
                Err(error) => Failure::Other(format!("the raft member: {error}")),
            },
            Err(error) = update_address => Failure::Other(error.to_string()),
            loss = peer_monitor.run() => Failure::Membership(loss),
        };
        sender.send_replace(Some(failure));
    });
    receiver
}
