//! The manager: a raft member, its store and the services on top of them.
//!
//! [`Manager::start`] opens the state, starts the member and begins serving. [`Manager::ended`]
//! waits for a failure, and [`Manager::stop`] shuts down within 12 seconds. Leader services run
//! only while this manager leads (see `terms`); all other services run for the life of the manager.

mod config;
mod engine_port;
mod error;
mod join;
pub mod offline_renewal;
pub(crate) mod plan;
mod probe;
pub mod recovery;
pub(crate) mod restore;
mod startup;
mod terms;
#[cfg(test)]
mod tests;
mod verify;
pub(crate) mod wiring;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::service::Routes;

use crate::api::admin::HostFacts;
use crate::identity::UnlockKey;
use crate::identity::auth::authorize::Authorizer;
use crate::raft::membership::start_mode::{RecoveryRequest, StartError};
use crate::raft::transport::handshake::PeerDirectory;
use crate::raft::{Handle, MemberView, QuorumStatus, RaftError, Status, contact};
use crate::runtime::TaskSet;
use crate::services::bootstrap::BootstrapConfig;
use crate::services::model::engine_key;
use crate::services::monitor::http::Listeners;
use crate::services::rpc::admin::reclaim;
use crate::services::rpc::control::{DirectReader, removed_node_predicate};
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::health::{self, HealthService};
use crate::services::server::proxy::Proxy;
use crate::services::server::{self, Listener};
use crate::storage::Store;
use engine_port::EnginePort;
use join::progress::JoinProgress;
use recovery::monitor::PeerMonitor;
use recovery::stored_fence::StoredFence;
use startup::start_member;
use wiring::Services;

pub(crate) use config::ManagerConfig;
pub use config::PlanOptions;
pub(crate) use error::ManagerError;
pub(crate) use join::JoinGroupError;

/// The longest that a leadership transfer delays shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// A running manager.
pub struct Manager {
    member: Handle,
    /// The time at which the member started.
    started_at: Instant,
    store: Store,
    proxy: Arc<Proxy>,
    reader: Arc<DirectReader>,
    host: Arc<Mutex<HostFacts>>,
    /// The listeners and services. They end before the member stops.
    tasks: TaskSet,
    /// The tasks that may be slow to end, and must not delay the member's last sync.
    slow_tasks: TaskSet,
    /// Gets the error of the first component that fails.
    failure_rx: tokio::sync::Mutex<mpsc::Receiver<ManagerError>>,
}

impl Manager {
    /// Opens the state, starts the raft member and begins serving.
    pub async fn start(
        config: ManagerConfig,
        request: Option<RecoveryRequest>,
    ) -> Result<Manager, ManagerError> {
        let unlock_key = initial_unlock_key(&config)?;

        // Bind first, so that a busy socket fails the start before the group admits this member.
        let control = ControlSocket::bind(&config.control_socket, config.control_group)?;
        let monitoring = Listeners::bind(config.metrics, config.ui).await;
        let started = start_member(&config, request).await?;

        let mut tasks = TaskSet::default();
        let mut slow_tasks = TaskSet::default();
        let services = Services::start(&config, &started, &mut tasks);
        let member = started.member;
        let store = started.store;
        let directory = started.directory;

        // Start the background tasks that every manager runs, whether or not it leads.
        if started.joined {
            let progress = JoinProgress {
                node_id: config.security.current().node_id().to_owned(),
                raft_id: member.raft_id(),
                address: config.advertise.to_string(),
                store: store.clone(),
                incoming: started.incoming,
                state_dir: config.state_dir.clone(),
            };
            tasks.spawn_abortable("join progress", progress.run());
        }
        let handle = member.clone();
        tasks.spawn_abortable(
            "stall detector",
            async move { handle.detect_stalls().await },
        );
        Self::spawn_slow_tasks(&mut slow_tasks, monitoring, &services, &store);

        let authorizer = Arc::new(Self::new_authorizer(&config, &services, &store, &directory));

        // Requests for the leader go through the proxy.
        let host = services.collector.host.clone();
        let lookup = &services.admin.leader_lookup;
        let reader = DirectReader::new(services.control.clone(), lookup.clone());
        let proxy = Proxy::new(lookup.clone(), config.security.clone());
        let failure_rx = watch_failures(&config, &member, directory, started.fence, &mut tasks);

        // The control socket and the remote port each have their own routes and health service.
        let serving = |service| {
            let health = HealthService::with_liveness(services.admin.liveness.clone());
            health.set_serving(service, true);
            health
        };
        let stop = tasks.stop_token();
        let control_routes = services.control_routes(&serving(health::CONTROL_API), &stop);
        let remote_routes = services.remote_routes(&serving(health::RAFT), &stop);

        // The listeners differ only in their routes. All of them authorize each request, and
        // forward it to the leader if necessary.
        let server_of = |routes: Routes| {
            let security = config.security.clone();
            let proxy = Some(proxy.clone());
            let authorizer = authorizer.clone();
            let raft_runtime = config.raft_runtime.clone();
            move |listener, stop| {
                server::serve(
                    listener,
                    security.clone(),
                    authorizer.clone(),
                    proxy.clone(),
                    routes.clone(),
                    raft_runtime.clone(),
                    stop,
                )
            }
        };
        let serve_control = server_of(control_routes);
        let serve_remote = server_of(remote_routes);

        if let Some(port) = EnginePort::new(&config, &store) {
            tasks.spawn("Engine's port", |stop| port.run(serve_remote.clone(), stop));
        }
        tasks.spawn("control socket", |stop| {
            serve_control(Listener::Control(control), stop)
        });
        tasks.spawn("remote port", |stop| serve_remote(config.remote, stop));

        // Finally, run the leader services during each term in which this member leads.
        let term_context = terms::LeaderTermContext {
            member: member.clone(),
            store: store.clone(),
            bootstrap: BootstrapConfig {
                credentials: config.security.current(),
                availability: config.availability,
                network: config.network,
                heartbeat_ticks: config.heartbeat_ticks,
                election_ticks: config.election_ticks,
                ca_passphrases: config.security.ca_passphrases().clone(),
                unlock_key,
            },
            security: config.security,
            root_key: services.admin.root_key.clone(),
            services: services.leader_services(),
            state_dir: config.state_dir.path().to_owned(),
            liveness: services.admin.liveness.clone(),
        };
        tasks.spawn("leader services", |stop| terms::run(term_context, stop));

        Ok(Manager {
            member,
            started_at: services.admin.diagnostics.started,
            store,
            proxy,
            reader,
            host,
            tasks,
            slow_tasks,
            failure_rx: failure_rx.into(),
        })
    }

    fn spawn_slow_tasks(
        slow_tasks: &mut TaskSet,
        monitoring: Listeners,
        services: &Services,
        store: &Store,
    ) {
        slow_tasks.spawn("monitoring", |stop| {
            monitoring.serve(services.collector.clone(), stop)
        });
        slow_tasks.spawn_abortable("notifications", services.collector.clone().notify());
        slow_tasks.spawn("space reclamation", |stop| {
            reclaim::run(store.clone(), stop)
        });
        slow_tasks.spawn("database verification", |stop| {
            verify::verify_after_start(store.clone(), stop)
        });
    }

    /// Creates the authorizer of all listeners. Besides the caller's role, it checks that the
    /// caller is no replaced host, and that a paired Engine calls by the permitted path.
    fn new_authorizer(
        config: &ManagerConfig,
        services: &Services,
        store: &Store,
        directory: &PeerDirectory,
    ) -> Authorizer {
        let nodes = store.clone();
        let own_id = config.security.current().node_id().to_owned();
        let old_hosts = services.old_hosts.clone();

        Authorizer::new(config.security.clone(), removed_node_predicate(store))
            .with_path_check(move |method, caller, connection| {
                nodes.view(|view| old_hosts.check_key(view, caller, connection))?;
                engine_key::check_path(&nodes, &own_id, method, caller, connection)
            })
            .with_epoch(directory.epoch().id)
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the facts about this host that `swarmctl doctor` checks, for the node to set.
    pub(crate) fn host_facts(&self) -> Arc<Mutex<HostFacts>> {
        self.host.clone()
    }

    /// Returns a handle for in-process reads, valid until the manager stops.
    pub(crate) fn reader(&self) -> Weak<DirectReader> {
        Arc::downgrade(&self.reader)
    }

    pub(crate) fn member(&self) -> &Handle {
        &self.member
    }

    /// Waits until a component fails or panics, and returns the reason, once. Cancel-safe.
    pub async fn ended(&self) -> ManagerError {
        let mut failure_rx = self.failure_rx.lock().await;
        let task = tokio::select! {
            biased;
            failure = failure_rx.recv() => {
                return failure.unwrap_or_else(|| ended("all tasks exited"));
            }
            task = self.tasks.panicked() => task,
            task = self.slow_tasks.panicked() => task,
        };
        ended(format!("the background task {task:?} panicked"))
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
        let uptime = self.started_at.elapsed();
        if let Some(remaining) = quorum_lost_by_stop(&self.member.status(), uptime) {
            tracing::warn!("stopping this manager loses the quorum ({remaining})");
        }
    }

    /// Transfers leadership, drains requests, stops the leader services in reverse order, and
    /// finally stops the member with its data synced. Takes at most 12 seconds.
    pub async fn stop(self) -> Result<(), ManagerError> {
        self.warn_if_quorum_lost();
        self.transfer_leadership().await;

        self.tasks.cancel();
        self.slow_tasks.cancel();
        drop(self.reader);
        self.proxy.end_streams();
        self.tasks.shutdown().await;

        // Stop the member before waiting for the slow tasks, so that they cannot delay its last
        // sync.
        let exit_status = self.member.stop().await;
        self.slow_tasks.shutdown().await;
        self.store.close();
        Ok(exit_status?)
    }
}

/// Returns the remaining voters if stopping this member loses a quorum that the group has now.
///
/// While `uptime` is within the start period, a silent voter counts as running.
/// A demoted member is no voter, and the only manager leaves no group behind.
fn quorum_lost_by_stop(status: &Status, uptime: Duration) -> Option<QuorumStatus> {
    let voters = status.members.iter().filter(|member| !member.learner);
    let is_own = |voter: &MemberView| voter.raft_id == status.raft_id;
    let may_run =
        |voter: &MemberView| voter.reachable || (uptime < contact::START_PERIOD && !voter.stopped);

    let before = QuorumStatus::of(voters.clone().map(may_run));
    let after = QuorumStatus::of(voters.map(|voter| may_run(voter) && !is_own(voter)));
    (before.voters > 1 && before.has_quorum() && !after.has_quorum()).then_some(after)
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

/// Starts updating this member's address in the raft configuration, and starts the [`PeerMonitor`].
/// The returned channel gets the first failure of either, or of the raft member.
fn watch_failures(
    config: &ManagerConfig,
    member: &Handle,
    directory: Arc<PeerDirectory>,
    fence: StoredFence,
    tasks: &mut TaskSet,
) -> mpsc::Receiver<ManagerError> {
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
        state_dir: config.state_dir.clone(),
        stored: fence,
    };

    let (sender, receiver) = mpsc::channel(1);
    let member = member.clone();
    tasks.spawn_abortable("failure watch", async move {
        let failure = tokio::select! {
            biased;
            exit_status = member.ended() => match exit_status {
                Err(RaftError::MemberRemoved) => ManagerError::Removed,
                Err(RaftError::RestartRequired) => ManagerError::RestartRequired,
                Ok(()) => ended("the raft member ended"),
                Err(error) => ended(format!("the raft member: {error}")),
            },
            Err(error) = update_address => ended(error),
            addr = peer_monitor.run() => StartError::NodeRemoved(addr).into(),
        };
        let _ = sender.try_send(failure);
    });
    receiver
}

fn ended(reason: impl ToString) -> ManagerError {
    ManagerError::Ended("the manager", reason.to_string())
}
