//! The manager half of a node: runs while the node's certificate says *manager*, and only then.
//!
//! A worker that gets a manager's certificate becomes a manager: it joins the raft group through a manager
//! that it knows. A manager that gets a worker's certificate, or that was taken out of the raft group, stops
//! its manager and erases its raft data; until it is known to be a worker, whoever was taken
//! out of the group only moves them aside. The agent and its tasks are not touched by
//! either: the agent only looks for its managers elsewhere.
//!
//! Guarantees: at most one manager runs at a time; raft data is erased only after the manager has ended; a
//! node that loses its role for a time founds no second group.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::{NodeConfig, NodeError, addresses};
use crate::agent::remotes::SharedRemotes;
use crate::api::network::NetworkConfig;
use crate::api::roles::Role;
use crate::api::types::node_spec::Availability;
use crate::identity::SecurityConfig;
use crate::identity::enroll::renewal::{RenewNow, Renewal};
use crate::identity::tls::connect::connect_control;
use crate::manager::{Manager, ManagerConfig, ManagerError};
use crate::raft::membership::start_mode::StartError;
use crate::services::admin::backups::BackupOptions;
use crate::services::server::bind_remote;
use crate::storage::Store;
use crate::storage::quarantine::{self, Kind};
use crate::storage::state_dir::StateDir;

/// Longest wait for another certificate after a manager was taken out of the group; waited for twice, with
/// a renewal asked for in between.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(16);
/// After a renewal with the old role: the role manager may be about to write the new one.
const ROLE_SETTLE_TIME: Duration = Duration::from_secs(1);
/// The time the group has to confirm a removal after the worker certificate has arrived.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after the first start that failed while the node runs; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(1);
/// Longest pause between two tries: whoever looks finds the reason in the log every minute.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// How the manager of a node is run.
#[derive(Debug, Clone)]
pub struct ManagerSettings {
    join_addr: Option<String>,
    listen_remote: SocketAddr,
    advertise_remote: Option<String>,
    control_socket: PathBuf,
    control_group: Option<u32>,
    metrics: Option<SocketAddr>,
    availability: Availability,
    network: NetworkConfig,
    raft_tick: Duration,
    heartbeat_ticks: u32,
    election_ticks: u32,
    accept_log_loss: bool,
    allow_engine_managers: bool,
    gossip: bool,
    backups: BackupOptions,
    force_new_cluster: bool,
    discard_uncommitted: bool,
    rejoin: bool,
    autolock: bool,
}

impl From<&NodeConfig> for ManagerSettings {
    fn from(config: &NodeConfig) -> ManagerSettings {
        ManagerSettings {
            join_addr: config
                .join_addr
                .as_deref()
                .map(addresses::with_default_port),
            listen_remote: config.listen_remote,
            advertise_remote: config.advertise_remote.clone(),
            control_socket: config.control_socket.clone(),
            control_group: config.control_group,
            metrics: config.metrics,
            availability: config.availability,
            network: config.network.clone(),
            raft_tick: config.raft_tick,
            heartbeat_ticks: config.heartbeat_ticks,
            election_ticks: config.election_ticks,
            accept_log_loss: config.accept_log_loss,
            allow_engine_managers: config.allow_engine_managers,
            gossip: config.gossip,
            backups: config.backups.clone(),
            force_new_cluster: config.force_new_cluster,
            discard_uncommitted: config.discard_uncommitted,
            rejoin: config.rejoin,
            autolock: config.keys.autolock,
        }
    }
}

/// A manager that runs, as the rest of the node sees it.
#[derive(Clone)]
pub struct RunningManager {
    store: Store,
    advertise: SocketAddr,
    /// Its control socket.
    pub(super) channel: Channel,
}

impl RunningManager {
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Where others reach it.
    pub fn advertise(&self) -> SocketAddr {
        self.advertise
    }
}

/// Starts and stops the manager of a node.
pub struct Supervisor {
    pub settings: ManagerSettings,
    pub state_dir: Arc<StateDir>,
    pub security: Arc<SecurityConfig>,
    pub remotes: SharedRemotes,
    pub renew: RenewNow,
    /// What became of renewals.
    pub renewals: watch::Receiver<Renewal>,
    /// Shows the manager while it runs.
    pub running: watch::Sender<Option<RunningManager>>,
    pub cancel: CancellationToken,
}

/// Why a manager is not to run any longer.
enum StopReason {
    /// The node stops.
    Stopping,
    /// The node has a worker's certificate.
    Demoted,
    /// The raft group has let this member go.
    Removed,
    /// The manager is to be started again.
    Again,
    Failed(ManagerError),
}

impl Supervisor {
    /// Clears a worker's directory of raft data and drops its data key. Does nothing on a manager.
    ///
    /// Data that is still in place was not released by its group, so it is quarantined.
    pub async fn tidy(&self) -> Result<(), NodeError> {
        if self.security.current().role() != Role::Worker {
            return Ok(());
        }
        let (state_dir, key_file) = (self.state_dir.clone(), self.security.key_file().clone());
        tokio::task::spawn_blocking(move || {
            if state_dir.has_raft_data() {
                quarantine::create(&state_dir, Kind::Raft)?;
            }
            if key_file.dek().is_some() {
                key_file.release().map_err(NodeError::DataKey)?;
            }
            Ok(quarantine::erase_superseded(&state_dir)?)
        })
        .await
        .map_err(|_| NodeError::Interrupted)?
    }

    /// Starts the manager when the node starts.
    pub async fn start_first(&self) -> Result<Manager, NodeError> {
        self.start_or_join_anew(true, None).await
    }

    /// Starts the manager. One that was removed and did not hear of it before it stopped begins anew.
    async fn start_or_join_anew(
        &self,
        is_first: bool,
        successor: Option<String>,
    ) -> Result<Manager, NodeError> {
        match self.start(is_first, successor).await {
            Err(NodeError::Manager(ManagerError::Removed)) => {
                tracing::info!("this manager was taken out of the raft group; joining it again");
                self.set_aside().await?;
                self.start(false, None).await
            }
            result => result,
        }
    }

    /// Starts the manager. Only the first start of a process may found a group.
    async fn start(&self, is_first: bool, successor: Option<String>) -> Result<Manager, NodeError> {
        let settings = &self.settings;
        // Checked before anything is bound: with several addresses the operator has to choose.
        let usable = addresses::usable_addresses().map_err(NodeError::Interfaces)?;
        let flag = settings.advertise_remote.as_deref();
        addresses::advertise(flag, settings.listen_remote, &usable)?;
        let remote = bind_remote(settings.listen_remote).await?;
        let bound = remote.local_addr().unwrap_or(settings.listen_remote);
        let advertise = addresses::advertise(flag, bound, &usable)?;
        let all = addresses::all_addresses().map_err(NodeError::Interfaces)?;
        if let Some(hint) = addresses::foreign_hint(advertise.ip(), &all) {
            tracing::warn!("{hint}");
        }
        let mut managers = self.other_managers();
        managers.extend(successor);
        // The node that created the cluster holds the CA key until the cluster object is stored.
        let can_bootstrap =
            is_first && managers.is_empty() && self.security.current().root().can_sign();
        let manager = Manager::start(ManagerConfig {
            state_dir: self.state_dir.clone(),
            security: self.security.clone(),
            remote,
            advertise,
            control_socket: settings.control_socket.clone(),
            control_group: settings.control_group,
            metrics: settings.metrics,
            raft_tick: settings.raft_tick,
            heartbeat_ticks: settings.heartbeat_ticks,
            election_ticks: settings.election_ticks,
            availability: settings.availability,
            network: settings.network.clone(),

            can_bootstrap,
            managers,
            join_addr: settings.join_addr.clone().filter(|_| is_first),
            accept_log_loss: settings.accept_log_loss && is_first,
            allow_engine_managers: settings.allow_engine_managers,
            gossip: settings.gossip,
            backups: settings.backups.clone(),
            force_new_cluster: settings.force_new_cluster && is_first,
            discard_uncommitted: settings.discard_uncommitted,
            rejoin: settings.rejoin && is_first,
            autolock: settings.autolock,
            renew: self.renew.clone(),
            stop: self.cancel.clone(),
        })
        .await?;
        let channel = match connect_control(&settings.control_socket).await {
            Ok(channel) => channel,
            Err(error) => {
                // It would go on by itself, and keep its ports and its data from the next one.
                manager.stop().await?;
                return Err(error.into());
            }
        };
        self.running.send_replace(Some(RunningManager {
            store: manager.store().clone(),
            advertise,
            channel,
        }));
        Ok(manager)
    }

    /// Returns the addresses of the other known managers.
    fn other_managers(&self) -> Vec<String> {
        let credentials = self.security.current();
        let known = self.remotes.watch().borrow().clone();
        known
            .into_iter()
            .filter(|remote| remote.node_id != credentials.node_id() && !remote.addr.is_empty())
            .map(|remote| remote.addr)
            .collect()
    }

    /// Follows the node's role until the node stops. An error is one that a running manager met.
    pub async fn run(self, mut first: Option<Manager>) -> Result<(), NodeError> {
        let mut retry = RETRY_MIN;
        let mut successor = None;
        while self.has_role(Role::Manager).await {
            let manager = match first.take() {
                Some(manager) => manager,
                None => match self.start_or_join_anew(false, successor.take()).await {
                    Ok(manager) => manager,
                    Err(_) if self.cancel.is_cancelled() => return Ok(()),
                    Err(
                        error @ NodeError::Manager(ManagerError::Start(StartError::NodeRemoved(_))),
                    ) => return Err(error),
                    Err(error) => {
                        tracing::error!(%error, again_in = ?retry, "this node is to be a manager, but cannot");
                        tokio::select! {
                            () = tokio::time::sleep(retry) => {}
                            () = self.cancel.cancelled() => return Ok(()),
                        }
                        let disk_full =
                            matches!(&error, NodeError::Manager(error) if error.is_disk_full());
                        retry = if disk_full {
                            RETRY_MIN
                        } else {
                            (retry * 2).min(RETRY_MAX)
                        };
                        continue;
                    }
                },
            };
            retry = RETRY_MIN;
            let why = self.watch(&manager).await;
            self.running.send_replace(None);
            let stopped = manager.stop().await;
            match why {
                StopReason::Stopping => return Ok(stopped?),
                StopReason::Failed(ManagerError::Superseded(addr)) => successor = Some(addr),
                StopReason::Failed(error) => {
                    if let Err(error) = stopped {
                        tracing::warn!(%error, "the manager that failed did not stop in order");
                    }
                    return Err(error.into());
                }
                StopReason::Again => {}
                StopReason::Demoted => {
                    tracing::info!("this node is a worker now");
                    self.tidy().await?;
                }
                StopReason::Removed => {
                    tracing::warn!("removed from the raft group");
                    self.set_aside().await?;
                    if self.await_worker().await {
                        self.tidy().await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn watch(&self, manager: &Manager) -> StopReason {
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => StopReason::Stopping,
            is_worker = self.has_role(Role::Worker) => {
                if !is_worker {
                    return StopReason::Stopping;
                }
                match tokio::time::timeout(REMOVAL_TIMEOUT, manager.ended()).await {
                    Ok(ManagerError::Removed) => StopReason::Removed,
                    _ => StopReason::Demoted,
                }
            }
            error = manager.ended() => match error {
                ManagerError::Removed => StopReason::Removed,
                ManagerError::RestartRequired => StopReason::Again,
                error => StopReason::Failed(error),
            },
        }
    }

    /// Waits for a certificate of this role; false when the node stops.
    async fn has_role(&self, role: Role) -> bool {
        let mut credentials = self.security.subscribe();
        let reached = credentials.wait_for(|credentials| credentials.role() == role);
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => false,
            reached = reached => reached.is_ok(),
        }
    }

    /// After a removal a worker's certificate is to be expected. If the managers issue one of a manager
    /// instead, twice, the node was not demoted, or was promoted again, and joins anew. Says whether it is a
    /// worker.
    async fn await_worker(&self) -> bool {
        for _ in 0..2 {
            let mut renewals = self.renewals.clone();
            let before = renewals.borrow_and_update().renewed;
            self.renew.request();
            let renewed = async {
                while renewals.changed().await.is_ok() {
                    if renewals.borrow_and_update().renewed > before {
                        break;
                    }
                    // The manager that was asked may be gone, and the next one be there.
                    tokio::time::sleep(ROLE_SETTLE_TIME).await;
                    self.renew.request();
                }
                tokio::time::sleep(ROLE_SETTLE_TIME).await;
            };
            tokio::select! {
                is_worker = self.has_role(Role::Worker) => return is_worker,
                _ = tokio::time::timeout(ROLE_CHANGE_TIMEOUT, renewed) => {}
            }
        }
        tracing::warn!("this node still has a manager's certificate; joining the raft group again");
        false
    }

    /// Quarantines the raft data of a member that its group has removed.
    async fn set_aside(&self) -> Result<(), NodeError> {
        let state_dir = self.state_dir.clone();
        tokio::task::spawn_blocking(move || quarantine::create(&state_dir, Kind::Superseded))
            .await
            .map_err(|_| NodeError::Interrupted)??;
        Ok(())
    }
}
