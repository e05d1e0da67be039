//! One node: its identity, its addresses, and the supervision of its agent and its manager.
//!
//! Every node runs an agent; a node whose certificate says *manager* also runs a manager, from the moment
//! it gets such a certificate to the moment it gets another ([`supervisor`]). A manager's own agent talks to
//! it over the control socket, any other agent to the managers it knows of. Stopping a node leaves its tasks
//! running, so that a manager can be upgraded without restarting work.

pub mod addresses;
mod changes;
pub mod daemon;
pub mod leave;
pub mod locked;
mod preflight;
mod remotes;
pub mod simulated;
mod supervisor;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::agent::connect::Broker;
use crate::agent::exec::Executor;
use crate::agent::exec::dependencies::Dependencies;
use crate::agent::key::{KeyError, WorkerKey};
use crate::agent::remotes::{Remote, SharedRemotes, load};
use crate::agent::worker::Left;
use crate::agent::{Agent, AgentConfig, AgentError, AgentHandle};
use crate::api::network::NetworkConfig;
use crate::api::roles::Role;
use crate::api::types::node_spec::Availability;
use crate::identity::enroll::renewal::Renewer;
use crate::identity::enroll::start::{StartError, StartOptions, has_certificate, load_or_create};
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::tls::connect::ConnectError;
use crate::identity::{CaPassphrases, JoinToken, SecurityConfig, UnlockKey};
use crate::manager::ManagerError;
use crate::services::admin::backups::BackupOptions;
use crate::services::server::ServeError;
use crate::storage::quarantine;
use crate::storage::safety::OneShotFlag;
use crate::storage::state_dir::{StateDir, StateDirError, create_dir};
use addresses::AddressError;
use changes::Changes;
use leave::LeaveError;
use locked::WrongKey;
use preflight::{IdentityState, PreflightError};
use remotes::{NodeDialer, NodeManagers};
use supervisor::{ManagerSettings, Supervisor};

pub use supervisor::RunningManager;

/// How a node is run.
#[derive(Clone)]
pub struct NodeConfig {
    pub state_dir: PathBuf,
    /// A manager to join through, `HOST[:PORT]`; without one a node without identity founds a cluster.
    pub join_addr: Option<String>,
    pub join_token: Option<String>,
    /// Reported instead of the machine's name.
    pub hostname: Option<String>,
    pub listen_remote: SocketAddr,
    pub advertise_remote: Option<String>,
    pub control_socket: PathBuf,
    pub control_group: Option<u32>,
    pub metrics: Option<SocketAddr>,
    pub availability: Availability,
    /// Network settings, used only when this node creates a cluster.
    pub network: NetworkConfig,
    pub raft_tick: Duration,
    pub heartbeat_ticks: u32,
    pub election_ticks: u32,
    pub accept_log_loss: bool,
    /// Allows joining a raft group of Docker Engine managers.
    pub allow_engine_managers: bool,
    /// Enables the gossip rendezvous.
    pub gossip: bool,
    /// Backups that a manager makes by itself.
    pub backups: BackupOptions,
    /// Make a cluster with this node as its only manager: the others are lost for good.
    pub force_new_cluster: bool,
    /// When that is done, drop the log entries whose outcome is not known.
    pub discard_uncommitted: bool,
    /// Give the raft data up and get a copy from the group.
    pub rejoin: bool,
    /// What wraps this node's keys, and those of the cluster.
    pub keys: NodeKeys,
    /// Makes what runs the tasks, once the state directory is locked.
    pub executor: ExecutorMaker,
}

/// Keys and passphrases over other keys.
#[derive(Debug, Default, Clone)]
pub struct NodeKeys {
    /// A new cluster locks its managers: with the unlock key, or else with one that it makes.
    pub autolock: bool,
    /// Opens the keys of a manager that is locked; [`locked::resolve_key`] finds it.
    pub unlock_key: Option<UnlockKey>,
    /// Over the key of the root CA in the cluster object.
    pub ca_passphrases: Arc<CaPassphrases>,
}

/// What an executor is made of.
pub struct ExecutorParts {
    pub node_id: String,
    /// `<state directory>/worker`.
    pub worker_dir: PathBuf,
    pub worker_key: WorkerKey,
    /// Secrets and configs that the node's tasks are given.
    pub dependencies: Arc<Dependencies>,
}

/// Makes the executor once the node knows who it is.
pub type ExecutorMaker =
    Arc<dyn Fn(ExecutorParts) -> anyhow::Result<Arc<dyn Executor>> + Send + Sync>;

/// Why a node did not start, or ended.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    #[error(transparent)]
    Identity(#[from] StartError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error("cannot list the network interfaces: {0}")]
    Interfaces(std::io::Error),
    #[error(transparent)]
    Listen(#[from] ServeError),
    #[error("manager stopped: {0}")]
    Manager(#[from] ManagerError),
    #[error("cannot reach the own control socket: {0}")]
    Control(#[from] ConnectError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("cannot read the list of managers: {0}")]
    Remotes(std::io::Error),
    #[error("agent stopped: {0}")]
    Agent(#[from] AgentError),
    #[error("the task executor cannot be used: {0:#}")]
    Executor(anyhow::Error),
    #[error("the unlock key was not found: {0:#}")]
    UnlockKey(anyhow::Error),
    #[error(transparent)]
    WrongKey(#[from] WrongKey),
    #[error("the node is locked, and cannot be asked for its unlock key: {0}")]
    Locked(String),
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    #[error("cannot drop the data key of the erased raft data: {0}")]
    DataKey(KeyFileError),
    #[error(transparent)]
    Leave(#[from] LeaveError),
    #[error("the node was interrupted")]
    Interrupted,
    #[error("{0}")]
    Ended(Arc<NodeError>),
}

/// A running node.
pub struct Node {
    agent: AgentHandle,
    security: Arc<SecurityConfig>,
    /// The manager, while there is one.
    running: watch::Receiver<Option<RunningManager>>,
    /// Supervises the manager until the node stops.
    supervision: JoinHandle<()>,
    /// Why the supervision ended by itself.
    failed: watch::Receiver<Option<Arc<NodeError>>>,
    remotes: SharedRemotes,
    /// Ends renewal and the background tasks of the node.
    cancel: CancellationToken,
    /// Held until everything that writes has ended.
    state_dir: Arc<StateDir>,
}

impl Node {
    /// Locks the state directory, obtains an identity and starts what the role asks for.
    pub async fn start(config: NodeConfig) -> Result<Node, NodeError> {
        let state_dir = Arc::new(StateDir::open(&config.state_dir)?);
        Node::start_in(config, state_dir, CancellationToken::new()).await
    }

    /// Starts a node in a locked state directory. `cancel` aborts a join that is in progress.
    pub(super) async fn start_in(
        config: NodeConfig,
        state_dir: Arc<StateDir>,
        cancel: CancellationToken,
    ) -> Result<Node, NodeError> {
        let (security, is_new) = cancel
            .run_until_cancelled(checked_identity(&config, &state_dir))
            .await
            .ok_or(NodeError::Interrupted)??;
        let worker_key = open_worker_key(&state_dir, &security)?;
        let remotes = known_managers(&config, &state_dir, is_new)?;
        let settings = ManagerSettings::from(&config);
        // Before the manager: a group that counts on it would lose its quorum to a wrong flag.
        let work = Work::new(config.executor, &state_dir, worker_key, &security)?;
        let (running, seen) = watch::channel(None);
        let socket = config.control_socket.clone();
        let node_id = security.current().node_id().to_owned();
        let managers = NodeManagers::new(node_id, remotes.clone(), seen.clone(), socket);
        let renewer = Renewer::new(security.clone(), Arc::new(managers));
        let renew = renewer.trigger();
        let supervisor = Supervisor {
            settings,
            state_dir: state_dir.clone(),
            security: security.clone(),
            remotes: remotes.clone(),
            renew: renew.clone(),
            renewals: renewer.outcome(),
            running,
            cancel: cancel.clone(),
        };
        supervisor.tidy().await?;
        let manager = match security.current().role() {
            Role::Manager => Some(supervisor.start_first().await?),
            Role::Worker => None,
        };
        fail::fail_point!("node::agent");
        tokio::spawn(renewer.run(cancel.clone()));
        let dialer = Arc::new(NodeDialer(security.clone()));
        let broker = Broker::new(
            remotes.clone(),
            dialer,
            own_channel(seen.clone(), cancel.clone()),
        );
        let agent_settings = AgentSettings {
            hostname: config.hostname.unwrap_or_default(),
            // A node that is of the cluster already does not give up for one manager that is not.
            fail_if_untrusted: config.join_addr.is_some() && is_new,
        };
        let agent = start_agent(agent_settings, &state_dir, work, &security, broker, &cancel).await;
        let agent = match agent {
            Ok(agent) => agent,
            Err(error) => {
                cancel.cancel();
                if let Some(manager) = manager {
                    manager.stop().await?;
                }
                return Err(error);
            }
        };
        let changes = Changes {
            security: security.clone(),
            renew,
        };
        tokio::spawn(changes.follow(agent.changes(), cancel.clone()));
        let (failure, failed) = watch::channel(None);
        let supervision = tokio::spawn(async move {
            if let Err(error) = supervisor.run(manager).await {
                failure.send_replace(Some(Arc::new(error)));
            }
        });
        Ok(Node {
            agent,
            running: seen,
            supervision,
            failed,
            remotes,
            security,
            cancel,
            state_dir,
        })
    }

    /// Waits until the node is registered with a manager.
    pub async fn ready(&self) -> Result<(), NodeError> {
        Ok(self.agent.ready().await?)
    }

    pub fn security(&self) -> &Arc<SecurityConfig> {
        &self.security
    }

    /// This node's manager, while it is one.
    pub fn manager(&self) -> Option<RunningManager> {
        self.running.borrow().clone()
    }

    /// Waits until a part of the node has ended by itself, and says why.
    pub async fn failed(&self) -> NodeError {
        let mut failed = self.failed.clone();
        let manager = async {
            match failed.wait_for(Option::is_some).await {
                Ok(failure) => failure.clone(),
                // It ended in order, because the node stops.
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            error = manager => error.map_or(NodeError::Interrupted, NodeError::Ended),
            result = self.agent.ended() => match result {
                Ok(()) => AgentError::Stopped.into(),
                Err(error) => error.into(),
            },
        }
    }

    pub(super) fn watch_manager(&self) -> watch::Receiver<Option<RunningManager>> {
        self.running.clone()
    }

    pub(super) fn watch_remotes(&self) -> watch::Receiver<Vec<Remote>> {
        self.remotes.watch()
    }

    /// Demotes this node and waits until its manager has stopped. Does nothing on a worker.
    pub(super) async fn demote(&self) -> Result<(), LeaveError> {
        leave::demote(&self.security, &self.running).await
    }

    /// Removes the node's tasks, stops it and erases its state. Tasks that cannot be removed are an
    /// error unless `force` is set, in which case their number is returned.
    pub(super) async fn leave(self, force: bool) -> Result<usize, NodeError> {
        let tasks_left = match self.agent.leave().await? {
            Left::Clean => 0,
            Left::Remaining(count) => count,
        };
        let state_dir = self.state_dir.clone();
        if let Err(error) = self.end(Ok(())).await {
            tracing::warn!(%error, "node did not stop cleanly");
        }
        if tasks_left > 0 && !force {
            return Err(LeaveError::Tasks(tasks_left).into());
        }
        let wiped = tokio::task::spawn_blocking(move || leave::wipe(&state_dir)).await;
        wiped.map_err(|_| NodeError::Interrupted)??;
        Ok(tasks_left)
    }

    /// Stops the agent, then the manager. Tasks keep running.
    pub async fn stop(self) -> Result<(), NodeError> {
        let agent = self.agent.stop().await;
        self.end(agent).await
    }

    /// Waits for the manager and tells how everything ended.
    async fn end(self, agent: Result<(), AgentError>) -> Result<(), NodeError> {
        self.cancel.cancel();
        self.supervision.await.map_err(|_| NodeError::Interrupted)?;
        if let Some(error) = self.failed.borrow().clone() {
            return Err(NodeError::Ended(error));
        }
        Ok(agent?)
    }
}

/// The channel to this node's own manager, for its agent. It is never closed while the node runs.
fn own_channel(
    mut running: watch::Receiver<Option<RunningManager>>,
    cancel: CancellationToken,
) -> watch::Receiver<Option<Channel>> {
    let channel_of =
        |running: &Option<RunningManager>| running.as_ref().map(|running| running.channel.clone());
    let sender = watch::Sender::new(channel_of(&running.borrow_and_update()));
    let receiver = sender.subscribe();
    tokio::spawn(async move {
        while let Some(Ok(())) = cancel.run_until_cancelled(running.changed()).await {
            sender.send_replace(channel_of(&running.borrow_and_update()));
        }
        cancel.cancelled().await;
    });
    receiver
}

/// Returns each one-shot flag and whether it is given.
fn one_shot_flags(config: &NodeConfig) -> [(OneShotFlag, bool); 3] {
    [
        (OneShotFlag::ForceNewCluster, config.force_new_cluster),
        (OneShotFlag::Rejoin, config.rejoin),
        (OneShotFlag::AcceptLogLoss, config.accept_log_loss),
    ]
}

/// Loads or obtains the node's identity and checks the flags against it. Also returns whether the
/// identity is new.
async fn checked_identity(
    config: &NodeConfig,
    state_dir: &StateDir,
) -> Result<(Arc<SecurityConfig>, bool), NodeError> {
    quarantine::resume(state_dir)?;
    let pending = preflight::pending_flag(state_dir, one_shot_flags(config))?;
    if !has_certificate(state_dir.path()) {
        // Even a used flag must not create a new cluster in place of a missing one.
        let given = one_shot_flags(config)
            .into_iter()
            .find_map(|(flag, given)| given.then_some(flag));
        if let Some(flag) = pending.or(given.filter(|_| config.join_addr.is_none()))
            && !state_dir.has_raft_data()
        {
            let dir = config.state_dir.clone();
            return Err(PreflightError::NoIdentity { flag, dir }.into());
        }
        return Ok((identity(config, state_dir).await?, true));
    }
    let security = identity(config, state_dir).await?;
    if let Some(flag) = pending
        && security.current().role() == Role::Worker
    {
        return Err(PreflightError::Worker(flag).into());
    }
    if let (Some(addr), Some(token)) = (&config.join_addr, &config.join_token) {
        let (addr, token) = (
            addresses::with_default_port(addr),
            JoinToken::parse(token).map_err(StartError::Token)?,
        );
        let state = preflight::check_token(state_dir, &security, &addr, &token, pending.is_none());
        if state.await? == IdentityState::Quarantined {
            return Ok((identity(config, state_dir).await?, true));
        }
    }
    Ok((security, false))
}

async fn identity(
    config: &NodeConfig,
    state_dir: &StateDir,
) -> Result<Arc<SecurityConfig>, NodeError> {
    let options = StartOptions {
        join_addr: config.join_addr.clone(),
        join_token: config.join_token.clone(),
        availability: config.availability as i32,
        force_new_cluster: config.force_new_cluster,
        unlock_key: config.keys.unlock_key.clone(),
        autolock: config.keys.autolock,
        ca_passphrases: config.keys.ca_passphrases.clone(),
        ..StartOptions::new(state_dir.path())
    };
    Ok(load_or_create(&options).await?)
}

/// The managers remembered from earlier, or the one to join through.
///
/// A flag stays in the unit file of a node for years, and the manager that it names may be long gone. So a node that
/// has joined before falls back on those it remembers.
fn known_managers(
    config: &NodeConfig,
    state_dir: &StateDir,
    is_new: bool,
) -> Result<SharedRemotes, NodeError> {
    let remembered = || load(&state_dir.state_json());
    let Some(addr) = &config.join_addr else {
        let initial = match remembered() {
            Err(_) if config.force_new_cluster => Vec::new(),
            list => list.map_err(NodeError::Remotes)?,
        };
        return Ok(SharedRemotes::new(initial));
    };
    let given = SharedRemotes::new([Remote {
        node_id: String::new(),
        addr: addresses::with_default_port(addr),
    }]);
    if !is_new {
        // A list that cannot be read is one reason to name a manager.
        given.add_spare(remembered().unwrap_or_default());
    }
    Ok(given)
}

/// The key of the agent's files. From here on it changes its wrapping together with the node key, so nothing may
/// change that one before.
fn open_worker_key(
    state_dir: &StateDir,
    security: &SecurityConfig,
) -> Result<WorkerKey, NodeError> {
    let worker_dir = state_dir.worker();
    create_dir(&worker_dir)?;
    let path = worker_dir.join("key");
    let key_file = security.key_file();
    let key = WorkerKey::open_or_create(&path, &key_file.kek())?;
    key_file.set_follower(key.follower(&path));
    Ok(key)
}

/// What runs the tasks of this node.
struct Work {
    worker_key: WorkerKey,
    executor: Arc<dyn Executor>,
    /// The same that the executor has.
    dependencies: Arc<Dependencies>,
}

impl Work {
    fn new(
        make: ExecutorMaker,
        state_dir: &StateDir,
        worker_key: WorkerKey,
        security: &SecurityConfig,
    ) -> Result<Work, NodeError> {
        let dependencies = Dependencies::new();
        let executor = make(ExecutorParts {
            node_id: security.current().node_id().to_owned(),
            worker_dir: state_dir.worker(),
            worker_key: worker_key.clone(),
            dependencies: dependencies.clone(),
        });
        Ok(Work {
            worker_key,
            executor: executor.map_err(NodeError::Executor)?,
            dependencies,
        })
    }
}

/// How the agent is run.
struct AgentSettings {
    hostname: String,
    fail_if_untrusted: bool,
}

async fn start_agent(
    settings: AgentSettings,
    state_dir: &StateDir,
    work: Work,
    security: &Arc<SecurityConfig>,
    broker: Broker,
    cancel: &CancellationToken,
) -> Result<AgentHandle, NodeError> {
    let (tls_info, tls_info_seen) = watch::channel(Some(security.current().tls_info()));
    let mut credentials = security.subscribe();
    let cancel = cancel.clone();
    tokio::spawn(async move {
        while let Some(Ok(())) = cancel.run_until_cancelled(credentials.changed()).await {
            tls_info.send_replace(Some(credentials.borrow_and_update().tls_info()));
        }
    });
    Ok(Agent::start(AgentConfig {
        hostname: settings.hostname,
        worker_dir: state_dir.worker(),
        worker_key: work.worker_key,
        state_file: state_dir.state_json(),
        broker,
        executor: work.executor,
        dependencies: work.dependencies,
        tls_info: tls_info_seen,
        fail_if_untrusted: settings.fail_if_untrusted,
    })
    .await?)
}
