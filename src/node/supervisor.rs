//! The supervisor, which runs a manager while the node's certificate has the manager role.
//!
//! A promoted worker joins the raft group through a known manager. A manager that is demoted or
//! removed from the group stops and gives up its raft data, by the rules of [`disposal`]. The agent
//! and its tasks keep running throughout.
//!
//! At most one manager runs at a time, raft data is moved only after it has stopped, and a node
//! that regains the role never bootstraps a second group.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::addresses;
use super::config::NodeConfig;
use super::disposal::{self, Cause};
use super::error::NodeError;
use super::interim::StartFailure;
use crate::agent::remotes::SharedRemotes;
use crate::api::admin::HostFacts;
use crate::api::naming::is_docker_engine;
use crate::api::roles::Role;
use crate::api::types::{Node, NodeRole};
use crate::identity::SecurityConfig;
use crate::identity::enroll::renewal::{RenewalStatus, RenewalTrigger};
use crate::identity::tls::connect::control_channel;
use crate::manager::{JoinGroupError, Manager, ManagerConfig, ManagerError};
use crate::raft::RecoveryRequest;
use crate::raft::membership::start_mode::StartError;
use crate::runtime::{Backoff, blocking};
use crate::services::backups::protection::disposal::delete_earlier;
use crate::services::rpc::control::DirectReader;
use crate::services::server::bind_remote;
use crate::storage::backup::{Author, mirror};
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::{By, Store};

/// The timeout of each renewal by which a removed member checks whether it was demoted.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(16);
/// The delay after a renewal that failed or kept the old role, which may be about to change.
const ROLE_SETTLE_TIME: Duration = Duration::from_secs(1);
/// The time the group has to confirm a removal after the worker certificate has arrived.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial backoff after a failed start; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(1);
/// The maximum backoff, so that the cause of a failing start is logged once a minute.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// A handle to the running manager.
#[derive(Clone)]
pub struct RunningManager {
    store: Store,
    advertise: SocketAddr,
    /// A channel to the control socket.
    pub(super) channel: Channel,
    pub(super) reader: Weak<DirectReader>,
    pub(super) host_facts: Arc<parking_lot::Mutex<HostFacts>>,
}

impl RunningManager {
    pub fn store(&self) -> &Store {
        &self.store
    }

    pub fn advertise(&self) -> SocketAddr {
        self.advertise
    }
}

/// Starts and stops the manager of a node.
pub(crate) struct Supervisor {
    pub config: NodeConfig,
    pub state_dir: Arc<StateDir>,
    pub security: Arc<SecurityConfig>,
    pub remotes: SharedRemotes,
    pub renew: RenewalTrigger,
    /// The outcome of certificate renewals.
    pub renewals: watch::Receiver<RenewalStatus>,
    /// Publishes the running manager.
    pub running: watch::Sender<Option<RunningManager>>,
    pub cancel: CancellationToken,
}

/// The trigger of a manager start.
#[derive(PartialEq)]
enum StartReason {
    /// The node starts. Only then may it create a cluster.
    NodeStart,
    /// The node starts for a forced recovery.
    Recovery(RecoveryRequest),
    /// The node was promoted, or its manager has stopped.
    Later,
}

enum StopReason {
    Shutdown,
    /// The node has a worker certificate.
    Demoted,
    /// The member was removed from the raft group.
    Removed,
    /// The manager must reopen its storage, after an unusable snapshot or a full disk.
    Restart,
    Failed(ManagerError),
}

/// The managers that carry on after this one.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Successors {
    Swarmd,
    /// Some may be Docker Engines, as in a revert. They keep neither the history nor backups, so
    /// this node's backups may be the last.
    MaybeEngines,
}

impl Successors {
    fn read(store: &Store) -> Successors {
        match store.view(|view| view.find::<Node>(By::Role(NodeRole::Manager))) {
            Ok(managers) if !managers.iter().any(|node| is_docker_engine(node)) => {
                Successors::Swarmd
            }
            _ => Successors::MaybeEngines,
        }
    }
}

impl Supervisor {
    /// Gives up the state of a former manager. Does nothing unless the node is a worker.
    ///
    /// Erases the data key. Raft data that is still in place is quarantined: this member's removal
    /// was never confirmed, so the group may lack some of that data.
    pub(crate) async fn quarantine_raft_data_if_worker(&self) -> Result<(), NodeError> {
        if self.security.current().role() != Role::Worker {
            return Ok(());
        }

        self.security.set_epoch(None);
        let state_dir = self.state_dir.clone();
        let key_file = self.security.key_file().clone();
        blocking(move || {
            disposal::give_up(
                &state_dir,
                Cause::Demoted {
                    is_confirmed: false,
                },
            )?;
            mirror::remove(&state_dir);
            Marker::EarlierUnlockKeys.clear(&state_dir)?;
            if key_file.dek().is_some() {
                key_file.clear_manager_keys().map_err(NodeError::DataKey)?;
            }
            Ok(Marker::JoinPending.clear(&state_dir)?)
        })
        .await
    }

    /// Starts the manager when the node starts, unless the node turns out to be demoted.
    pub(crate) async fn start_initial_manager(
        &self,
        request: Option<RecoveryRequest>,
    ) -> Result<Option<Manager>, NodeError> {
        let reason = request.map_or(StartReason::NodeStart, StartReason::Recovery);
        match self.start_handling_removal(reason).await {
            Err(NodeError::Demoted) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Starts the manager. A joiner that was removed before it had a committed entry starts over.
    async fn start_handling_removal(&self, reason: StartReason) -> Result<Manager, NodeError> {
        let mut result = self.start(reason).await;
        if let Err(NodeError::Manager(ManagerError::Removed)) = result {
            tracing::info!("removed from the raft group; joining again");
            self.give_up_raft_data(Cause::JoinAbandoned).await?;
            result = self.start(StartReason::Later).await;
        }

        match result {
            Err(NodeError::Manager(ManagerError::Join(JoinGroupError::Demoted))) => {
                self.give_up_raft_data(Cause::JoinAbandoned).await?;
                Err(NodeError::Demoted)
            }
            result => result,
        }
    }

    async fn start(&self, reason: StartReason) -> Result<Manager, NodeError> {
        let config = &self.config;
        // Reject an ambiguous address before binding.
        let usable = addresses::usable_addresses().map_err(NodeError::Interfaces)?;
        let configured = config.advertise_remote.as_deref();
        addresses::advertise(configured, config.listen_remote, &usable)?;

        // Resolve the address again after binding, when the port is known even if 0 was configured.
        let remote = bind_remote(config.listen_remote).await?;
        let bound = remote.local_addr().unwrap_or(config.listen_remote);
        let advertise = addresses::advertise(configured, bound, &usable)?;

        let all = addresses::all_addresses().map_err(NodeError::Interfaces)?;
        if let Some(hint) = addresses::non_local_warning(advertise.ip(), &all) {
            tracing::warn!("{hint}");
        }

        let managers = self.other_managers();
        let request = match reason {
            StartReason::Recovery(request) => Some(request),
            StartReason::NodeStart | StartReason::Later => None,
        };
        // The node that created the cluster holds the CA key until the cluster object is stored.
        let can_bootstrap = reason == StartReason::NodeStart
            && managers.is_empty()
            && self.security.current().root().can_sign();

        let manager_config = ManagerConfig {
            state_dir: self.state_dir.clone(),
            security: self.security.clone(),
            remote,
            advertise,
            control_socket: config.control_socket.clone(),
            control_group: config.control_group,
            metrics: config.metrics,
            ui: config.ui,
            raft_tick: config.raft_tick,
            raft_runtime: config.raft_runtime.clone(),
            heartbeat_ticks: config.heartbeat_ticks,
            election_ticks: config.election_ticks,
            availability: config.availability,
            network: config.network.clone(),
            can_bootstrap,
            managers,
            allow_engine_managers: config.allow_engine_managers,
            gossip: config.gossip,
            backups: config.backups.clone(),
            notifier: config.notifier.clone(),
            plugins: config.plugins.clone(),
            plans: config.plans.clone(),
            autolock: config.keys.autolock,
            renew: self.renew.clone(),
            stop: self.cancel.clone(),
        };

        let manager = Manager::start(manager_config, request).await?;
        self.running.send_replace(Some(RunningManager {
            store: manager.store().clone(),
            advertise,
            channel: control_channel(&config.control_socket),
            reader: manager.reader(),
            host_facts: manager.host_facts(),
        }));
        Ok(manager)
    }

    /// Returns the addresses of the other known managers.
    fn other_managers(&self) -> Vec<String> {
        let credentials = self.security.current();
        let remotes = self.remotes.list().into_iter();
        remotes
            .filter(|remote| remote.node_id != credentials.node_id() && !remote.addr.is_empty())
            .map(|remote| remote.addr)
            .collect()
    }

    /// Starts and stops the manager as the role changes, until the node stops or the manager fails.
    pub(crate) async fn run(self, mut initial: Option<Manager>) -> Result<(), NodeError> {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        while self.wait_for_role(Role::Manager).await {
            // Take over the initial manager, or start one. A failed start is retried, unless the
            // node turns out to be demoted or removed.
            let started = match initial.take() {
                Some(manager) => Ok(manager),
                None => self.start_handling_removal(StartReason::Later).await,
            };
            let manager = match started {
                Ok(manager) => manager,
                Err(_) if self.cancel.is_cancelled() => return Ok(()),
                Err(NodeError::Demoted) => {
                    self.await_demotion().await;
                    self.quarantine_raft_data_if_worker().await?;
                    continue;
                }
                Err(
                    error @ NodeError::Manager(ManagerError::Start(StartError::NodeRemoved(_))),
                ) => return Err(error),
                Err(error) => {
                    self.back_off(error, &mut backoff).await;
                    continue;
                }
            };
            backoff.reset();

            // Withdraw the manager from its users before stopping it, so that they release its
            // store.
            let reason = self.wait_for_stop(&manager).await;
            self.running.send_replace(None);
            let is_rolled_back = manager.member().status().is_rolled_back;
            let successors = Successors::read(manager.store());
            let stopped = manager.stop().await;

            match reason {
                StopReason::Shutdown => return Ok(stopped?),
                StopReason::Failed(error) => {
                    if let Err(error) = stopped {
                        tracing::warn!(%error, "failed manager did not stop cleanly");
                    }
                    return Err(error.into());
                }
                StopReason::Restart => {}
                StopReason::Demoted => {
                    tracing::info!("demoted to worker");
                    self.quarantine_raft_data_if_worker().await?;
                }
                StopReason::Removed => {
                    tracing::info!("removed from the raft group");
                    self.after_removal(is_rolled_back, successors).await?;
                }
            }
        }

        // The node may stop before the loop has taken over the initial manager.
        if let Some(manager) = initial {
            self.running.send_replace(None);
            manager.stop().await?;
        }
        Ok(())
    }

    /// Logs a failed start and waits until the next attempt. With a full disk, the delay does not
    /// grow.
    async fn back_off(&self, error: NodeError, backoff: &mut Backoff) {
        let failure = StartFailure::new(&error.into(), &self.state_dir);
        if failure.is_disk_full {
            backoff.reset();
        }
        let config = &self.config;
        let delay = backoff.next_delay();
        tracing::error!(error = %failure.message, retry_in = ?delay, "cannot start manager");
        failure
            .wait_to_retry(config, config.listen_remote, delay, self.cancel.cancelled())
            .await;
    }

    async fn wait_for_stop(&self, manager: &Manager) -> StopReason {
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => StopReason::Shutdown,
            is_worker = self.wait_for_role(Role::Worker) => {
                if !is_worker {
                    return StopReason::Shutdown;
                }
                match tokio::time::timeout(REMOVAL_TIMEOUT, manager.ended()).await {
                    Ok(ManagerError::Removed) => StopReason::Removed,
                    _ => StopReason::Demoted,
                }
            }
            error = manager.ended() => match error {
                ManagerError::Removed => StopReason::Removed,
                ManagerError::RestartRequired => StopReason::Restart,
                error => StopReason::Failed(error),
            },
        }
    }

    /// Waits for a certificate with `role`. Returns false if the node stops first.
    async fn wait_for_role(&self, role: Role) -> bool {
        let mut credentials = self.security.subscribe();
        let reached = credentials.wait_for(|credentials| credentials.role() == role);
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => false,
            reached = reached => reached.is_ok(),
        }
    }

    /// Finds out whether a removal from the raft group was a demotion, by renewing the certificate.
    /// Renews twice if needed, because the leader changes the role only after the removal.
    async fn await_demotion(&self) {
        for _ in 0..2 {
            let mut renewals = self.renewals.clone();
            let before = renewals.borrow_and_update().renewed;
            self.renew.request();
            let renewed = async {
                while renewals.changed().await.is_ok() {
                    if renewals.borrow_and_update().renewed > before {
                        break;
                    }
                    // The renewal failed; another manager may be reachable.
                    tokio::time::sleep(ROLE_SETTLE_TIME).await;
                    self.renew.request();
                }
                tokio::time::sleep(ROLE_SETTLE_TIME).await;
            };
            tokio::select! {
                _ = self.wait_for_role(Role::Worker) => return,
                _ = tokio::time::timeout(ROLE_CHANGE_TIMEOUT, renewed) => {}
            }
        }
        tracing::warn!("still a manager after removal; joining the raft group again");
    }

    /// Gives up the raft data of a member that its group has removed. Data that may be the last copy
    /// of a write stays in place until the node knows whether it was demoted.
    async fn after_removal(
        &self,
        is_rolled_back: bool,
        successors: Successors,
    ) -> Result<(), NodeError> {
        self.give_up_raft_data(Cause::MemberRemoved { is_rolled_back })
            .await?;

        self.await_demotion().await;
        if self.state_dir.has_raft_data() {
            if self.security.current().role() == Role::Worker {
                tracing::info!("demoted to worker");
                fail::fail_point!("supervisor::demoted");

                // The backups go first. After a crash in between, the raft data is quarantined, so
                // those that remain are no more readable than the state.
                if successors == Successors::Swarmd {
                    self.give_up_backups().await;
                }
                self.give_up_raft_data(Cause::Demoted { is_confirmed: true })
                    .await?;
            } else if !self.cancel.is_cancelled() {
                self.give_up_raft_data(Cause::StillManager).await?;
            }
        }

        self.quarantine_raft_data_if_worker().await
    }

    async fn give_up_backups(&self) {
        let directory = self.config.backups.directory.clone();
        let node_id = self.security.current().node_id().to_owned();
        let author = Author::new(&node_id, self.state_dir.path(), self.security.epoch());
        if let Some(last) = delete_earlier(&self.state_dir, directory, author).await {
            let managers = self.other_managers();
            last.delete_if_redundant(&self.security, &managers).await;
        }
    }

    async fn give_up_raft_data(&self, cause: Cause) -> Result<(), NodeError> {
        let dir = self.state_dir.clone();
        blocking(move || disposal::give_up(&dir, cause)).await?;
        if !self.state_dir.has_raft_data() {
            self.security.set_epoch(None);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn backups_outlast_a_demotion_in_favour_of_an_engine() {
        let store = TestStore::new();
        for (role, version, expected) in [
            (NodeRole::Manager, "swarmd/0.9.0", Successors::Swarmd),
            (NodeRole::Worker, "28.5.1", Successors::Swarmd),
            (NodeRole::Manager, "28.5.2", Successors::MaybeEngines),
        ] {
            let mut node = Node {
                id: crate::api::ids::new_id(),
                role: role as i32,
                ..Default::default()
            };
            let description = node.description.get_or_insert_default();
            description.engine.get_or_insert_default().engine_version = version.into();
            store.update(|tx| tx.create(node)).await.unwrap();
            assert_eq!(Successors::read(&store.store()), expected, "{version}");
        }
    }
}
