//! Startup and shutdown of a node: identity first, then the manager, then the agent.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::changes::ChangeHandler;
use super::config::NodeConfig;
use super::disposal::{self, Cause};
use super::error::{LeaveError, NodeError, PreflightError};
use super::preflight::IdentityState;
use super::remotes::{NodeDialer, NodeManagers};
use super::supervisor::{RunningManager, Supervisor};
use super::{addresses, leave, preflight};
use crate::agent::connect::Broker;
use crate::agent::remotes::{Remote, SharedRemotes, load};
use crate::agent::{Agent, AgentConfig, AgentError};
use crate::api::roles::Role;
use crate::api::types::NodeDescription;
use crate::identity::enroll::renewal::Renewer;
use crate::identity::enroll::start::{StartError, StartOptions, has_certificate, load_or_create};
use crate::identity::keys::earlier::EarlierKeys;
use crate::identity::keys::quarantined::QuarantinedKeys;
use crate::identity::{JoinToken, SecurityConfig};
use crate::raft::RecoveryRequest;
use crate::runtime::blocking;
use crate::storage::dir::quarantine;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;

/// A running node: its agent, and its manager while it has that role.
pub struct Node {
    agent: Agent,
    security: Arc<SecurityConfig>,
    /// The manager, if one is running.
    running: watch::Receiver<Option<RunningManager>>,
    supervision: JoinHandle<()>,
    /// The supervisor's fatal error.
    failed: watch::Receiver<Option<Arc<NodeError>>>,
    remotes: SharedRemotes,
    /// Stops the supervisor, certificate renewal and other background tasks.
    cancel: CancellationToken,
    /// Holds the directory lock until all writers have stopped.
    state_dir: Arc<StateDir>,
}

impl Node {
    /// Locks the state directory, obtains an identity and starts the components for its role.
    pub async fn start(config: NodeConfig) -> Result<Node, NodeError> {
        let state_dir = Arc::new(preflight::open_state_dir(&config.state_dir)?);
        let identity = checked_identity(&config, &state_dir, None).await?;
        Node::start_in(config, state_dir, identity, None, CancellationToken::new()).await
    }

    /// Starts a node in a state directory whose lock is held, with the result of
    /// [`checked_identity`]. `cancel` aborts a join that is in progress.
    pub(super) async fn start_in(
        config: NodeConfig,
        state_dir: Arc<StateDir>,
        (security, is_new_identity): (Arc<SecurityConfig>, bool),
        request: Option<RecoveryRequest>,
        cancel: CancellationToken,
    ) -> Result<Node, NodeError> {
        if is_new_identity {
            Marker::JoinPending.clear(&state_dir)?;
        }
        if let Some(handover) = &config.keys.handover {
            handover.follow(security.key_file());
        }
        QuarantinedKeys::keep_encrypted(&state_dir, security.key_file());
        EarlierKeys::new(&state_dir).follow(security.key_file());
        let remotes = known_managers(&config, &state_dir, is_new_identity, request)?;

        // While no node ran, an operator or a restore may have changed these files.
        state_dir.settings().load();
        state_dir.manager_list().load();

        // Create the certificate renewer first, because the manager needs its trigger.
        let (running, manager_rx) = watch::channel(None);
        let managers = NodeManagers {
            node_id: security.current().node_id().to_owned(),
            remotes: remotes.clone(),
            local: manager_rx.clone(),
            local_socket: config.control_socket.clone(),
        };
        let renewer = Renewer::new(security.clone(), Arc::new(managers));
        let renew = renewer.trigger();

        // Start the first manager here, so that its failure fails the node's start.
        let supervisor = Supervisor {
            config: config.clone(),
            state_dir: state_dir.clone(),
            security: security.clone(),
            remotes: remotes.clone(),
            renew: renew.clone(),
            renewals: renewer.status(),
            running,
            cancel: cancel.clone(),
        };
        supervisor.quarantine_raft_data_if_worker().await?;
        let manager = match security.current().role() {
            Role::Manager => supervisor.start_initial_manager(request).await?,
            Role::Worker => None,
        };
        fail::fail_point!("node::agent");
        tokio::spawn(renewer.run(cancel.clone()));

        // Start the agent. It can use the local manager while that runs, and reports a new
        // description whenever the credentials change.
        let dialer = Arc::new(NodeDialer {
            security: security.clone(),
            loopback_source: None,
        });
        let local_channel = map_watch(manager_rx.clone(), &cancel, |running| {
            running.as_ref().map(|running| running.channel.clone())
        });
        let mut host = config.executor.describe();
        if let Some(hostname) = config.hostname.filter(|name| !name.is_empty()) {
            host.hostname = hostname;
        }
        let description = map_watch(security.subscribe(), &cancel, move |new| NodeDescription {
            tls_info: Some(new.tls_info()),
            ..host.clone()
        });
        let agent = Agent::start(AgentConfig {
            state_file: Some(state_dir.manager_list().clone()),
            broker: Broker::new(remotes.clone(), dialer, local_channel),
            executor: config.executor,
            description,
            // A node that has joined before skips a manager of another cluster instead of failing.
            fail_if_untrusted: config.join_addr.is_some() && is_new_identity,
        });

        // From here on, background tasks follow the changes of the node's role, and start or stop
        // the manager to match.
        let changes = ChangeHandler {
            security: security.clone(),
            renew,
        };
        tokio::spawn(changes.run(agent.changes(), cancel.clone()));

        let (failure, failed) = watch::channel(None);
        let supervision = tokio::spawn(async move {
            if let Err(error) = supervisor.run(manager).await {
                failure.send_replace(Some(Arc::new(error)));
            }
        });

        Ok(Node {
            agent,
            running: manager_rx,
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

    pub fn manager(&self) -> Option<RunningManager> {
        self.running.borrow().clone()
    }

    /// Waits until the agent or the manager fails.
    pub(crate) async fn failed(&self) -> NodeError {
        let mut failed = self.failed.clone();
        let manager = async { failed.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            // `None` means that the supervisor stopped without an error.
            Some(error) = manager => NodeError::Supervisor(error),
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

    /// Stops the node and erases its state. With `force`, quarantines a manager's state instead.
    pub(super) async fn leave(self, force: bool) -> Result<(), NodeError> {
        let state_dir = self.state_dir.clone();
        if let Err(error) = self.stop().await {
            tracing::warn!(%error, "node did not stop cleanly");
        }

        let cause = Cause::Left { is_forced: force };
        blocking(move || disposal::give_up(&state_dir, cause)).await?;
        Ok(())
    }

    /// Stops the agent, then the manager.
    pub async fn stop(self) -> Result<(), NodeError> {
        let agent_result = self.agent.stop().await;
        self.stop_manager().await?;
        Ok(agent_result?)
    }

    /// Stops the background tasks, and waits for the supervisor to stop the manager, if one runs.
    async fn stop_manager(self) -> Result<(), NodeError> {
        self.cancel.cancel();
        self.supervision.await.map_err(|_| NodeError::Interrupted)?;
        if let Some(error) = self.failed.borrow().clone() {
            return Err(NodeError::Supervisor(error));
        }
        Ok(())
    }
}

/// Returns a channel that follows `source` through `map` until `cancel` fires.
fn map_watch<T: Send + Sync + 'static, U: Send + Sync + 'static>(
    mut source: watch::Receiver<T>,
    cancel: &CancellationToken,
    map: impl Fn(&T) -> U + Send + 'static,
) -> watch::Receiver<U> {
    let (sender, receiver) = watch::channel(map(&source.borrow_and_update()));
    tokio::spawn(cancel.clone().run_until_cancelled_owned(async move {
        while source.changed().await.is_ok() {
            sender.send_replace(map(&source.borrow_and_update()));
        }
    }));
    receiver
}

/// Loads or obtains the node's identity and checks the flags against it. Also returns whether the
/// identity is new.
pub(super) async fn checked_identity(
    config: &NodeConfig,
    state_dir: &StateDir,
    request: Option<RecoveryRequest>,
) -> Result<(Arc<SecurityConfig>, bool), NodeError> {
    quarantine::resume(state_dir)?;
    if request.is_some() {
        preflight::check_recoverable(state_dir)?;
        return Ok((load_identity(config, state_dir, request).await?, false));
    }

    if !has_certificate(state_dir.path()) {
        if config.join_addr.is_none() && Marker::JoinPending.is_set(state_dir)? {
            return Err(PreflightError::JoinPending.into());
        }
        return Ok((load_identity(config, state_dir, None).await?, true));
    }

    let security = load_identity(config, state_dir, None).await?;
    if let (Some(addr), Some(token)) = (&config.join_addr, &config.join_token) {
        let addr = addresses::with_default_port(addr);
        let token = JoinToken::parse(token).map_err(StartError::Token)?;
        let backup_dir = config.backups.directory.clone();
        let saved = load(&state_dir.state_json()).unwrap_or_default();
        let state =
            preflight::check_join_flags(state_dir, backup_dir, &security, &addr, &token).await?;
        if let IdentityState::Quarantined(last_backup) = state {
            let security = load_identity(config, state_dir, None).await?;

            // The managers answer only the new identity.
            if let Some(last_backup) = last_backup {
                let mut managers = BTreeSet::from([addr]);
                managers.extend(saved.into_iter().map(|remote| remote.addr));
                let managers = Vec::from_iter(managers);
                last_backup.delete_if_redundant(&security, &managers).await;
            }
            return Ok((security, true));
        }
    }
    Ok((security, false))
}

async fn load_identity(
    config: &NodeConfig,
    state_dir: &StateDir,
    request: Option<RecoveryRequest>,
) -> Result<Arc<SecurityConfig>, NodeError> {
    let options = StartOptions {
        join_addr: config.join_addr.clone(),
        join_token: config.join_token.clone(),
        availability: config.availability as i32,
        force_new_cluster: request.is_some(),
        unlock_key: config.keys.unlock_key.clone(),
        autolock: config.keys.autolock,
        ca_passphrases: config.keys.ca_passphrases.clone(),
        ..StartOptions::new(state_dir.path())
    };
    Ok(load_or_create(&options).await?)
}

/// Returns the managers to contact at startup.
///
/// `--join-addr` may stay in a unit file long after that manager is gone, so a node that has joined
/// before also keeps its saved list as a fallback.
fn known_managers(
    config: &NodeConfig,
    state_dir: &StateDir,
    is_new_identity: bool,
    request: Option<RecoveryRequest>,
) -> Result<SharedRemotes, NodeError> {
    let saved = || load(&state_dir.state_json());
    let Some(addr) = &config.join_addr else {
        let initial = match saved() {
            Err(_) if request.is_some() => Vec::new(),
            list => list.map_err(NodeError::Remotes)?,
        };
        return Ok(SharedRemotes::new(initial));
    };

    let remotes = SharedRemotes::new([Remote::at(addresses::with_default_port(addr))]);
    if !is_new_identity {
        // Ignore an unreadable list, because `--join-addr` is the remedy for one.
        remotes.add_fallbacks(saved().unwrap_or_default());
    }
    Ok(remotes)
}
