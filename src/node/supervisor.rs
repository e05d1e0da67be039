//! The supervisor, which runs a manager while the node's certificate has the manager role.
//!
//! A promoted worker joins the raft group through a known manager. A manager that is demoted or
//! removed from the group stops and quarantines (moves aside) its raft data; that copy is erased
//! only if the group has confirmed the removal and the node holds a worker certificate. The agent
//! and its tasks keep running throughout.
//!
//! At most one manager runs at a time, raft data is moved only after it has stopped, and a node
//! that regains the role never bootstraps a second group.

use std::mem::take;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::addresses;
use super::config::NodeConfig;
use super::error::NodeError;
use super::preflight::read_log;
use super::retry::StartFailure;
use crate::agent::remotes::SharedRemotes;
use crate::api::roles::Role;
use crate::identity::SecurityConfig;
use crate::identity::enroll::renewal::{RenewalStatus, RenewalTrigger};
use crate::identity::tls::connect::connect_control;
use crate::manager::{JoinGroupError, Manager, ManagerConfig, ManagerError};
use crate::raft::ROLLBACK_MARKER;
use crate::raft::membership::start_mode::StartError;
use crate::runtime::{Backoff, blocking};
use crate::services::control::DirectReader;
use crate::services::server::bind_remote;
use crate::storage::Store;
use crate::storage::dir::quarantine::{self, Kind};
use crate::storage::dir::safety::EpochHistory;
use crate::storage::dir::state_dir::StateDir;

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
pub struct Supervisor {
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

/// The occasion of a manager start.
#[derive(Default)]
enum StartReason {
    /// The node starts. Only then do bootstrapping and one-shot flags apply.
    NodeStart,
    /// The node was promoted, or its manager has stopped.
    #[default]
    Later,
    /// The forced recovery of the manager at this address has superseded this member's group.
    Superseded(String),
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

impl Supervisor {
    /// Gives up the state of a former manager. Does nothing unless the node is a worker.
    ///
    /// Erases the data key, the epoch history and the quarantined copies whose writes the group is
    /// known to hold. Raft data that is still in place is quarantined instead: this member's
    /// removal was never confirmed, so the group may lack some of that data.
    pub async fn quarantine_raft_data_if_worker(&self) -> Result<(), NodeError> {
        if self.security.current().role() != Role::Worker {
            return Ok(());
        }
        self.security.set_epoch(None);
        let (state_dir, key_file) = (self.state_dir.clone(), self.security.key_file().clone());
        blocking(move || {
            if state_dir.has_raft_data() {
                quarantine::create(&state_dir, Kind::Raft)?;
            }
            if key_file.dek().is_some() {
                key_file.clear_manager_keys().map_err(NodeError::DataKey)?;
            }
            EpochHistory::erase(&state_dir)?;
            Ok(quarantine::erase_superseded(&state_dir)?)
        })
        .await
    }

    /// Starts the manager when the node starts, unless the node turns out to be demoted.
    pub async fn start_initial_manager(&self) -> Result<Option<Manager>, NodeError> {
        match self.start_handling_removal(StartReason::NodeStart).await {
            Err(NodeError::Demoted) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Starts the manager. A member that was removed while it was down joins again.
    async fn start_handling_removal(&self, reason: StartReason) -> Result<Manager, NodeError> {
        let mut result = self.start(reason).await;
        if let Err(NodeError::Manager(ManagerError::Removed)) = result {
            tracing::info!("removed from the raft group; joining again");
            self.quarantine_after_removal().await?;
            result = self.start(StartReason::Later).await;
        }
        match result {
            Err(NodeError::Manager(ManagerError::Join(JoinGroupError::Demoted))) => {
                self.quarantine_after_removal().await?;
                Err(NodeError::Demoted)
            }
            Err(NodeError::Manager(ManagerError::Rejoin(JoinGroupError::Demoted))) => {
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
        let remote = bind_remote(config.listen_remote).await?;
        let bound = remote.local_addr().unwrap_or(config.listen_remote);
        let advertise = addresses::advertise(configured, bound, &usable)?;
        let all = addresses::all_addresses().map_err(NodeError::Interfaces)?;
        if let Some(hint) = addresses::non_local_warning(advertise.ip(), &all) {
            tracing::warn!("{hint}");
        }
        let mut managers = self.other_managers();
        let is_node_start = matches!(reason, StartReason::NodeStart);
        if let StartReason::Superseded(addr) = reason {
            managers.push(addr);
        }
        // The node that created the cluster holds the CA key until the cluster object is stored.
        let can_bootstrap =
            is_node_start && managers.is_empty() && self.security.current().root().can_sign();
        let manager = Manager::start(ManagerConfig {
            state_dir: self.state_dir.clone(),
            security: self.security.clone(),
            remote,
            advertise,
            control_socket: config.control_socket.clone(),
            control_group: config.control_group,
            metrics: config.metrics,
            ui: config.ui,
            raft_tick: config.raft_tick,
            heartbeat_ticks: config.heartbeat_ticks,
            election_ticks: config.election_ticks,
            availability: config.availability,
            network: config.network.clone(),
            can_bootstrap,
            managers,
            join_addr: config
                .join_addr
                .as_deref()
                .filter(|_| is_node_start)
                .map(addresses::with_default_port),
            accept_log_loss: config.accept_log_loss && is_node_start,
            allow_engine_managers: config.allow_engine_managers,
            gossip: config.gossip,
            backups: config.backups.clone(),
            force_new_cluster: config.force_new_cluster && is_node_start,
            discard_uncommitted: config.discard_uncommitted,
            accept_corruption: config.accept_corruption,
            rejoin: config.rejoin && is_node_start,
            claimed_flag: config.claimed_flag,
            autolock: config.keys.autolock,
            renew: self.renew.clone(),
            stop: self.cancel.clone(),
        })
        .await?;
        let channel = match connect_control(&config.control_socket).await {
            Ok(channel) => channel,
            Err(error) => {
                // A dropped manager would keep running and hold its ports and data.
                manager.stop().await?;
                return Err(error.into());
            }
        };
        self.running.send_replace(Some(RunningManager {
            store: manager.store().clone(),
            advertise,
            channel,
            reader: manager.reader(),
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
    pub async fn run(self, mut initial: Option<Manager>) -> Result<(), NodeError> {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let mut next_start = StartReason::Later;
        while self.wait_for_role(Role::Manager).await {
            let started = match initial.take() {
                Some(manager) => Ok(manager),
                None => self.start_handling_removal(take(&mut next_start)).await,
            };
            let manager = match started {
                Ok(manager) => manager,
                Err(_) if self.cancel.is_cancelled() => return Ok(()),
                Err(NodeError::Demoted) => {
                    self.complete_demotion().await?;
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
            let reason = self.wait_for_stop(&manager).await;
            self.running.send_replace(None);
            let stopped = manager.stop().await;
            match reason {
                StopReason::Shutdown => return Ok(stopped?),
                StopReason::Failed(ManagerError::Superseded(addr)) => {
                    next_start = StartReason::Superseded(addr);
                }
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
                    tracing::warn!("removed from the raft group");
                    self.quarantine_after_removal().await?;
                    self.complete_demotion().await?;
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
        let (config, delay) = (&self.config, backoff.next_delay());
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
    /// Renews twice if needed, because the leader changes the role only after the removal. If a
    /// worker certificate arrives, gives up the manager's state. Otherwise the caller joins the
    /// group again.
    async fn complete_demotion(&self) -> Result<(), NodeError> {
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
                is_worker = self.wait_for_role(Role::Worker) => {
                    if is_worker {
                        self.quarantine_raft_data_if_worker().await?;
                    }
                    return Ok(());
                }
                _ = tokio::time::timeout(ROLE_CHANGE_TIMEOUT, renewed) => {}
            }
        }
        tracing::warn!("still a manager after removal; joining the raft group again");
        Ok(())
    }

    /// Quarantines the raft data of a member that its group has removed. If the member has detected
    /// a disk rollback, the group may lack some of its committed entries, so the copy is kept even
    /// after a demotion.
    async fn quarantine_after_removal(&self) -> Result<(), NodeError> {
        let (state_dir, security) = (self.state_dir.clone(), self.security.clone());
        blocking(move || {
            let kind = match read_log(&state_dir, &security, |log| log.marker(ROLLBACK_MARKER)) {
                Ok(None) => Kind::Superseded,
                Ok(Some(_)) => Kind::Raft,
                Err(error) => {
                    tracing::warn!(%error, "cannot check raft data for a rollback; keeping it");
                    Kind::Raft
                }
            };
            quarantine::create(&state_dir, kind)
        })
        .await?;
        self.security.set_epoch(None);
        Ok(())
    }
}
