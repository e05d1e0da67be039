//! The main loop of `swarmd`: starts, stops and replaces the node while the Docker API stays up.
//!
//! ```text
//! Inactive ──init, join──▶ Starting ──▶ Running ──force-new-cluster──▶ Starting
//! Locked ─────unlock─────▶    │ ▲
//!                             ▼ │ retry, force-new-cluster
//!                           Failed
//! ```
//!
//! `leave` returns to `Inactive` from any phase, or exits if there is no Docker API. The daemon
//! holds the state directory's lock throughout and executes one command at a time. While it is
//! `Inactive`, `force-new-cluster` restores the backup in the Engine's directory; see `archive`.

mod archive;
mod launch;
mod left_backups;
mod mounts;
mod pair_record;
mod pairing;
mod restored_address;
pub(super) mod settings;
mod status;
mod volumes;

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::LocalBoxFuture;
use http::StatusCode;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::disposal::{self, Cause};
use super::error::{LeaveError, NodeError};
use super::interim::{StartFailure, ephemeral_credentials};
use super::leave;
use super::locked::{self, LockedServer};
use super::running::checked_identity;
use super::{Node, NodeConfig, offline};
use crate::api::roles::Role;
use crate::api::types::node_spec::Availability;
use crate::docker_api::lifecycle::{Command, Lifecycle, NodeOptions, Outcome, Reply};
use crate::docker_api::proxy::{self, Upstream};
use crate::docker_api::{
    Api, Capacity, Error, ListenAddress, Listener, ListenerSetting, LocalNode, NodeState,
};
use crate::identity::UnlockKey;
use crate::identity::enroll::join::JoinError;
use crate::identity::enroll::start::{StartError, read_subject};
use crate::node::preflight::open_state_dir;
use crate::raft::RecoveryRequest;
use crate::runtime::blocking;
use crate::storage::backup::restore::discard_interrupted;
use crate::storage::dir::remedy::is_systemd_unit;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::dir::{ballast, quarantine};
use crate::storage::open::OPEN_BYTES_MIN;
use archive::Archive;
use launch::Launch;
pub use mounts::stale_containers;
use pairing::Pairing;
pub use restored_address::{Adopted, adopt_address};
use settings::Settings;
pub use settings::{check_settings, engine_data_root, start_remedy};
use status::StatusTask;

/// The process exits if a graceful stop takes longer. A leader whose peers have just fallen silent
/// needs up to 12 s, and its disk may stall too.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The name of the main Docker socket in the history. Other listeners are known by their address.
const MAIN_LISTENER: &str = "docker";
const START_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Settings of the process, as opposed to those of its node.
#[derive(Default)]
pub struct DaemonConfig {
    /// Wait for `init` or `join` if the state directory is empty, and retry after a failure.
    pub wait_for_init: bool,
    pub api_sockets: Vec<ApiSocket>,
    /// The socket of the Docker Engine to pair with, so that clients see the two as one node.
    pub engine_socket: Option<PathBuf>,
    /// The systemd unit of that Engine, if a connection to its socket would start it.
    pub engine_unit: Option<String>,
}

/// A socket of the Docker API.
pub struct ApiSocket {
    pub setting: ListenerSetting,
    /// The ID of the group that may use the socket. Ignored for an inherited socket.
    pub group: u32,
    /// A listener on the path in `setting`, passed by the service manager.
    pub inherited: Option<UnixListener>,
}

/// A state of the main loop; see the module's diagram. The diagram's `Running` has no variant: it is
/// the second half of `Starting`.
enum Phase {
    Inactive,
    /// The start that follows the unlocking, and the recovery that it carries out.
    Locked(Box<Launch>, Option<RecoveryRequest>),
    Starting(Box<StartRequest>),
    /// The start to retry, and the error to show meanwhile.
    Failed(Box<Launch>, StartFailure),
    /// A preview of a recovery while `Failed`, and the client that requested it.
    Previewing(Box<Launch>, StartFailure, Reply),
    /// A forced `leave` while no node runs, and the client that requested it.
    Leaving(Reply),
    Exit,
}

struct StartRequest {
    launch: Launch,
    /// Consumed by this start: no retry repeats it.
    recovery: Option<RecoveryRequest>,
    /// The client that requested this start.
    reply: Option<Reply>,
    on_failure: OnFailure,
}

/// The action to take if a start fails.
enum OnFailure {
    /// Keep the state; exit or retry.
    Keep,
    /// Return to the empty state directory that `init` or `join` began with.
    Erase,
    /// Restart with the parameters from before the failed `force-new-cluster`.
    Resume(Box<Launch>),
}

impl Phase {
    fn start(launch: Launch, reply: Option<Reply>, on_failure: OnFailure) -> Phase {
        Phase::Starting(Box::new(StartRequest {
            launch,
            recovery: None,
            reply,
            on_failure,
        }))
    }

    fn with_recovery(mut self, recovery: Option<RecoveryRequest>) -> Phase {
        if let Phase::Starting(start) = &mut self {
            start.recovery = recovery;
        }
        self
    }

    /// Returns the start of a recovery that a client requested. If it fails, `current` resumes.
    fn recover(forced: Launch, current: Launch, reply: Reply) -> Phase {
        Phase::start(forced, Some(reply), OnFailure::Resume(current.into()))
            .with_recovery(Some(RecoveryRequest::Command))
    }
}

/// The reason for stopping a running node.
enum StopReason {
    Shutdown,
    Failure(anyhow::Error),
    Leave { force: bool, reply: Reply },
    Restart(Phase),
}

/// The owner of a process's node.
pub struct Daemon {
    /// The configuration from the command line.
    config: NodeConfig,
    wait_for_init: bool,
    state_dir: Arc<StateDir>,
    status: watch::Sender<LocalNode>,
    lifecycle: Lifecycle,
    commands: tokio::sync::Mutex<mpsc::Receiver<(Command, Reply)>>,
    api_servers: Vec<AbortOnDropHandle<!>>,
    pairing: Option<Pairing>,
    shutdown: CancellationToken,
}

impl Daemon {
    /// Locks the state directory and starts serving the Docker API.
    pub fn new(
        mut config: NodeConfig,
        daemon: DaemonConfig,
        shutdown: CancellationToken,
    ) -> anyhow::Result<Daemon> {
        // Discard an interrupted restore, so that this process starts and the operator can repeat
        // the command. That is safe only with `wait_for_init`: otherwise the empty directory would
        // become a new cluster.
        if daemon.wait_for_init {
            discard_interrupted(&config.state_dir)?;
        }
        let state_dir = Arc::new(open_state_dir(&config.state_dir)?);

        let is_restarted = locked::has_node(&state_dir);
        let status = watch::Sender::new(LocalNode {
            is_restarted,
            ..LocalNode::default()
        });
        if is_restarted || !daemon.wait_for_init {
            status.send_modify(|status| status.state = NodeState::Pending);
        }
        let (lifecycle, commands) = Lifecycle::channel();
        let engine = daemon.engine_socket.map(Upstream::engine);

        // Serve each socket. All share one `Api`, but a listener with a limited role gets its own,
        // smaller capacity.
        let mut api = None;
        let mut api_paths = Vec::new();
        let mut api_servers = Vec::new();
        for socket in daemon.api_sockets {
            let ListenerSetting { address, scope, .. } = socket.setting.clone();
            let name = match address.path() {
                Some(_) if api_servers.is_empty() && scope.is_none() => MAIN_LISTENER.into(),
                _ => address.to_string(),
            };
            let mut listener = listen(socket, engine.iter().map(Upstream::socket))
                .with_context(|| format!("cannot serve the Docker API at {address}"))?;
            if let Some(engine) = &engine
                && scope.is_none()
            {
                listener.pass_http2_to(engine.clone());
            }

            let api = api.get_or_insert_with(|| {
                Api::new(status.subscribe(), lifecycle.clone()).with_state_dir(state_dir.path())
            });
            let capacity = match scope {
                Some(_) => {
                    Capacity::limited().context("cannot start a thread for the Docker API")?
                }
                None => Capacity::full(),
            };
            let router = Api::clone(api).router(engine.clone(), scope);
            let server = listener.serve(name, router, capacity);
            api_servers.push(AbortOnDropHandle::new(tokio::spawn(server)));
            api_paths.extend(address.path().map(Path::to_owned));
        }

        let engine = engine.map(|engine| engine.without_starting(daemon.engine_unit));
        if let Some(engine) = &engine {
            config.plugins = config.plugins.with_engine(Arc::new(engine.clone()));
        }

        Ok(Daemon {
            config,
            wait_for_init: daemon.wait_for_init,
            pairing: engine.map(|engine| Pairing::new(engine, state_dir.clone(), api_paths)),
            state_dir,
            status,
            lifecycle,
            commands: commands.into(),
            api_servers,
            shutdown,
        })
    }

    /// Subscribes to changes of the node's state.
    pub fn status(&self) -> watch::Receiver<LocalNode> {
        self.status.subscribe()
    }

    /// Runs until shutdown or a fatal error. `flag` is the request of `--force-new-cluster`. Calls
    /// `unlock_keys` only if a key is needed.
    pub async fn run(
        mut self,
        flag: Option<RecoveryRequest>,
        unlock_keys: impl FnOnce() -> anyhow::Result<Vec<UnlockKey>>,
    ) -> anyhow::Result<()> {
        locked::resolve_key(&mut self.config, &self.state_dir, unlock_keys)?;
        self.serve(flag).await
    }

    // Boxed, because an `async fn` is compiled in the crate that polls it. Most of the library would
    // otherwise be compiled again for `swarmd`.
    #[inline(never)]
    fn serve(&self, flag: Option<RecoveryRequest>) -> LocalBoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let security = ephemeral_credentials().map_err(NodeError::EphemeralCredentials)?;
            let sockets = [
                (leave::socket_path(self.state_dir.path()), None),
                (
                    leave::socket_beside(&self.config.control_socket),
                    self.config.control_group,
                ),
            ];
            let servers = sockets.map(|(path, group)| {
                leave::serve(&path, group, security.clone(), self.lifecycle.clone())
            });

            let left_backups = left_backups::report(
                &self.state_dir,
                self.config.backups.directory.clone(),
                self.pairing.as_ref(),
                &self.status,
            );
            let result = tokio::select! {
                result = self.run_phases(flag) => result,
                never = left_backups => match never {},
            };

            for server in servers.into_iter().flatten() {
                server.stop().await;
            }
            result
        })
    }

    async fn run_phases(&self, flag: Option<RecoveryRequest>) -> anyhow::Result<()> {
        let mut phase = self.first_phase(flag).await?;
        while !self.shutdown.is_cancelled() {
            phase = match phase {
                Phase::Inactive if !self.api_servers.is_empty() => self.while_inactive().await,
                Phase::Inactive | Phase::Exit => break,
                Phase::Locked(launch, flag) => self.while_locked(*launch, flag).await?,
                Phase::Starting(start) => self.while_starting(*start).await?,
                Phase::Failed(launch, failure) => self.while_failed(*launch, failure).await,
                Phase::Previewing(launch, failure, reply) => {
                    self.preview(&launch, reply).await;
                    Phase::Failed(launch, failure)
                }
                Phase::Leaving(reply) => self.leave_while_stopped(reply).await?,
            };
        }
        Ok(())
    }

    /// Chooses the phase in which the process starts, from its flags and the state directory.
    async fn first_phase(&self, mut flag: Option<RecoveryRequest>) -> anyhow::Result<Phase> {
        let config = self.config.clone();
        quarantine::resume(&self.state_dir)?;

        // `--force-new-cluster` acts once, and is ignored until a start without it. The exception
        // is an empty directory, where ignoring the flag would create a new, empty cluster.
        let would_bootstrap =
            !locked::has_node(&self.state_dir) && config.join_addr.is_none() && !self.wait_for_init;
        if flag.is_none() {
            Marker::ForceFlagUsed.clear(&self.state_dir)?;
        } else if !would_bootstrap && Marker::ForceFlagUsed.is_set(&self.state_dir)? {
            tracing::warn!(
                remedy = "remove it; to recover again, run `swarmctl cluster recover`",
                "--force-new-cluster was already used; ignoring it"
            );
            flag = None;
        }

        // A forced recovery may have to restore a copied backup first.
        if flag.is_some()
            && let Some(archive) = self.find_archive().await?
        {
            self.restore_archive(archive, None).await?;
        }

        // Without a node, wait for `init` or `join` if so configured. A locked node waits for its
        // key.
        let settings = if locked::has_node(&self.state_dir) {
            Settings::load(&self.state_dir)?
        } else if self.wait_for_init && flag.is_none() {
            return Ok(Phase::Inactive);
        } else {
            Settings::default()
        };

        let launch = Launch::new(config, settings);
        if launch.config.keys.unlock_key.is_none() && locked::is_locked(&self.state_dir) {
            return Ok(Phase::Locked(launch.into(), flag));
        }
        Ok(Phase::start(launch, None, OnFailure::Keep).with_recovery(flag))
    }

    async fn while_inactive(&self) -> Phase {
        tracing::info!("waiting for `docker swarm init` or `docker swarm join`");
        while let Some((command, reply)) = self.next_command().await {
            let error = match command {
                Command::PreviewRecovery => {
                    let _ = reply.send(self.preview_archive().await);
                    continue;
                }
                Command::ForceNewCluster(options) => {
                    let restore = async {
                        let archive = self.require_archive().await?;
                        self.restore_archive(archive, options).await
                    };
                    match restore.await {
                        Ok(forced) => return Phase::recover(forced.clone(), forced, reply),
                        Err(error) => error,
                    }
                }
                command => match self.plan_new_node(command).await {
                    Ok(launch) => return Phase::start(launch, Some(reply), OnFailure::Erase),
                    Err(error) => error,
                },
            };
            send_error(reply, error);
        }
        Phase::Exit
    }

    /// Returns the backup in the paired Engine's directory, if this node has no state of its own.
    async fn find_archive(&self) -> anyhow::Result<Option<Archive>> {
        if let Some(pairing) = &self.pairing
            && !locked::has_node(&self.state_dir)
        {
            return Archive::find(pairing, &self.state_dir).await;
        }
        Ok(None)
    }

    async fn require_archive(&self) -> Result<Archive, Error> {
        self.require_no_node()?;
        let archive = self.find_archive().await.map_err(unavailable)?;
        archive.ok_or_else(|| {
            Error::unavailable(format!(
                "cannot force a new cluster: this node has no swarm state to recover; mount the \
                 disk of {} and restart swarmd, restore a backup with `swarm-db restore` or, to \
                 create a cluster, omit --force-new-cluster",
                self.state_dir.path().display()
            ))
        })
    }

    async fn preview_archive(&self) -> Result<Outcome, Error> {
        let archive = self.require_archive().await?;
        let dir = self.state_dir.clone();
        let preview = blocking(move || archive.preview(&dir)).await;
        Ok(Outcome {
            preview: preview.map_err(unavailable)?,
            ..Outcome::default()
        })
    }

    /// Restores `archive`, and returns the parameters of its forced start. If the `options` of that
    /// start are invalid, nothing changes.
    async fn restore_archive(
        &self,
        archive: Archive,
        options: Option<NodeOptions>,
    ) -> Result<Launch, Error> {
        let dir = self.state_dir.clone();
        let config = self.config.clone();
        blocking(move || {
            let staging = archive.restore(&dir).map_err(unavailable)?;
            let staged = StateDir::open_shared(staging.path()).map_err(unavailable)?;
            let settings = Settings::load(&staged).map_err(unavailable)?;
            let launch = Launch::new(config, settings).force_new_cluster(options)?;
            staging.commit().map_err(unavailable)?;
            Ok(launch)
        })
        .await
    }

    /// Fails if a node's files were copied into the state directory while the daemon was inactive.
    fn require_no_node(&self) -> Result<(), Error> {
        if locked::has_node(&self.state_dir) {
            return Err(Error::unavailable(
                "the state directory is not empty; restart swarmd or, if this is an older copy, \
                 stop swarmd, move the copy elsewhere and give it to `swarm-db restore`",
            ));
        }
        Ok(())
    }

    /// Validates a command received while inactive. Only `init` and `join` are valid.
    async fn plan_new_node(&self, command: Command) -> Result<Launch, Error> {
        // A failed start erases the directory, so it must not hold files copied in since startup.
        self.require_no_node()?;

        let launch = Launch::new(self.config.clone(), Settings::default());
        let mut launch = launch.without_one_shot_options();
        if !launch.config.keys.autolock {
            launch.config.keys.unlock_key = None;
        }

        let mut default_addr = None;
        match command {
            Command::Init(node, cluster) => {
                let mut bridges = Vec::new();
                if let Some(pairing) = &self.pairing {
                    pairing.check_inactive().await.map_err(unavailable)?;
                    default_addr = pairing.default_advertise_addr().await;
                    bridges = pairing.named_bridges().await;
                }

                let launch = launch.init(node, cluster, default_addr, &bridges)?;
                // This marker keeps a removed node from creating a cluster by accident. `init` asks
                // for one explicitly.
                Marker::JoinPending
                    .clear(&self.state_dir)
                    .map_err(unavailable)?;
                Ok(launch)
            }
            Command::Join {
                node,
                managers,
                token,
            } => {
                if let Some(pairing) = &self.pairing {
                    pairing.check_reachable().await.map_err(unavailable)?;
                    default_addr = pairing.default_advertise_addr().await;
                }

                let launch = launch.join(node, &managers, token, default_addr).await?;
                if let Some(pairing) = &self.pairing
                    && pairing.is_manager().await
                {
                    pairing
                        .check_migration_join(&launch)
                        .await
                        .map_err(unavailable)?;
                }
                Ok(launch)
            }
            command => Err(self.rejection(&command)),
        }
    }

    async fn while_locked(
        &self,
        mut launch: Launch,
        flag: Option<RecoveryRequest>,
    ) -> anyhow::Result<Phase> {
        self.set_state(NodeState::Locked);
        let mut server =
            LockedServer::start(&launch.config, launch.listen_addr(), &self.state_dir)?;
        let unlocked = move |key, reply| {
            tracing::info!("node unlocked");
            launch.config.keys.unlock_key = Some(key);
            Phase::start(launch, reply, OnFailure::Keep).with_recovery(flag)
        };

        // The key may arrive through the control socket or the Docker API.
        let next = loop {
            let command = tokio::select! {
                Some(key) = server.wait_for_key() => break unlocked(key, None),
                command = self.next_command() => command,
            };
            match command {
                None => break Phase::Exit,
                Some((Command::Unlock(text), reply)) => match self.verify_key(&text) {
                    Ok(key) => break unlocked(key, Some(reply)),
                    Err(error) => send_error(reply, error),
                },
                Some((Command::Leave { force: true }, reply)) => break Phase::Leaving(reply),
                Some((command, reply)) => send_error(reply, self.rejection(&command)),
            }
        };

        server.stop().await;
        Ok(next)
    }

    fn verify_key(&self, text: &str) -> Result<UnlockKey, Error> {
        let key =
            UnlockKey::parse(text.trim()).map_err(|_| Error::invalid("invalid key string"))?;
        locked::select_key(self.state_dir.path(), &[key]).map_err(|_| {
            tracing::warn!("rejected wrong unlock key");
            Error::new(
                StatusCode::UNAUTHORIZED,
                "swarm could not be unlocked: invalid key provided",
            )
        })
    }

    async fn while_starting(&self, start: StartRequest) -> anyhow::Result<Phase> {
        let StartRequest {
            mut launch,
            recovery,
            mut reply,
            on_failure,
        } = start;
        self.set_state(NodeState::Pending);
        let is_new_node = !locked::has_node(&self.state_dir);

        // A forced leave or a shutdown cancels the start, which may be waiting for a manager.
        let cancel = CancellationToken::new();
        let started = {
            let mut starting = pin!(self.start_node(&mut launch, recovery, &cancel));
            tokio::select! {
                started = &mut starting => started,
                leave = self.wait_for_forced_leave() => {
                    // The start may still succeed despite the cancellation. That node must be
                    // stopped.
                    cancel.cancel();
                    let aborted = tokio::time::timeout(STOP_TIMEOUT, starting).await;
                    if let Ok(node) = aborted.context("timed out cancelling startup")? {
                        stop(node).await?;
                    }
                    return Ok(leave.map_or(Phase::Exit, Phase::Leaving));
                }
            }
        };

        let error = match started {
            Ok(node) => {
                // Unlocking must not wait for a quorum: the other managers may still be locked.
                let unlock_reply = reply.take_if(|_| matches!(on_failure, OnFailure::Keep));
                return self
                    .while_running(node, launch, is_new_node, reply, unlock_reply)
                    .await;
            }
            Err(error) => error,
        };

        cancel.cancel();
        // Exit if `--force-new-cluster` was refused. A retry would force the recovery unattended,
        // as soon as the other managers happen to be down.
        if recovery == Some(RecoveryRequest::Flag) {
            return Err(error);
        }
        self.after_failed_start(launch, reply, on_failure, error)
    }

    async fn start_node(
        &self,
        launch: &mut Launch,
        recovery: Option<RecoveryRequest>,
        cancel: &CancellationToken,
    ) -> anyhow::Result<Node> {
        let waited = cancel.run_until_cancelled(launch.wait_for_manager()).await;
        waited.context("the join was cancelled")??;
        launch.settings.apply(&mut launch.config, &self.state_dir);

        // A worker needs the space too, because it may be promoted at any time.
        ballast::require_space(&self.state_dir, OPEN_BYTES_MIN)?;

        let mut config = launch.config.clone();
        let dir = self.state_dir.clone();
        // During a migration a Docker Engine may lead. It knows nothing of pairs, and would
        // schedule containers on this `swarmd` node.
        if !locked::has_node(&dir)
            && let Some(pairing) = &self.pairing
            && pairing.is_manager().await
        {
            launch.settings.initial_availability = Some(config.availability.into());
            config.availability = Availability::Drain;
        }

        // Save the settings before the node gets its identity, so that a restart never finds a node
        // without them.
        if let Ok(addr) = launch.check_advertise_addr() {
            launch.settings.record_advertised(addr.ip());
        }

        // The node will trust the file, so compare with that, and not with an earlier node's memory.
        dir.settings().load();
        launch.settings.save(&dir)?;

        let creates_cluster = !locked::has_node(&dir) && config.join_addr.is_none();
        let identity = cancel.run_until_cancelled(checked_identity(&config, &dir, recovery));
        let identity = identity.await.ok_or(NodeError::Interrupted)??;
        let started = Node::start_in(config, dir, identity.clone(), recovery, cancel.clone()).await;
        let (security, is_new) = identity;

        // Undo a failed join, so that the cluster keeps no stray node. A join that was interrupted
        // by a shutdown is kept, because the next start continues it.
        if started.is_err()
            && is_new
            && !self.shutdown.is_cancelled()
            && launch.withdraw(&security).await
        {
            disposal::give_up(&self.state_dir, Cause::FailedJoin)?;
        }

        // Likewise undo a new cluster that has never run, as when Docker's manager has the port.
        // Its certificates would keep this host from joining or migrating.
        if started.is_err() && creates_cluster && !self.state_dir.has_raft_data() {
            disposal::give_up(&self.state_dir, Cause::FailedInit)?;
        }
        Ok(started?)
    }

    /// Reports a failed start and returns the next phase, or the error if the process must exit.
    fn after_failed_start(
        &self,
        launch: Launch,
        mut reply: Option<Reply>,
        on_failure: OnFailure,
        error: anyhow::Error,
    ) -> anyhow::Result<Phase> {
        let failure = StartFailure::new(&error, &self.state_dir);

        // A systemd unit cannot be given `--force-new-cluster` for one start, so with restored
        // state it waits for `swarmctl cluster recover` instead.
        let awaits_recovery = failure.awaits_recovery
            && (self.wait_for_init || is_systemd_unit(self.state_dir.path()));
        let can_wait = self.wait_for_init || failure.is_disk_full || awaits_recovery;

        // Unlocking a restored backup has succeeded; its recovery is the next command.
        let is_unlocked = awaits_recovery && matches!(on_failure, OnFailure::Keep);
        if let Some(reply) = reply.take_if(|_| is_unlocked) {
            let _ = reply.send(Ok(Outcome::default()));
        }

        // An existing node keeps its data, and a failed recovery returns to the previous
        // configuration. A new node is erased, unless it may have joined the raft group.
        let is_recovery = matches!(on_failure, OnFailure::Resume(_));
        let next = match on_failure {
            OnFailure::Keep if reply.is_none() && !can_wait => {
                return Err(error);
            }
            OnFailure::Keep => Phase::Failed(launch.into(), failure),
            OnFailure::Resume(previous) => Phase::start(*previous, None, OnFailure::Keep),
            // The node could not withdraw, so the group may already count it as a voter.
            OnFailure::Erase
                if launch.config.join_token.is_some() && self.state_dir.has_raft_data() =>
            {
                Phase::Failed(launch.into(), failure)
            }
            OnFailure::Erase => {
                let cause = match launch.config.join_token {
                    Some(_) => Cause::FailedJoin,
                    None => Cause::FailedInit,
                };
                disposal::give_up(&self.state_dir, cause)?;
                self.status.send_replace(LocalNode::default());
                Phase::Inactive
            }
        };

        if awaits_recovery {
            tracing::info!(
                next = "swarmctl cluster recover",
                "restored state awaits recovery"
            );
        } else {
            tracing::error!(%error, "cannot start node");
        }
        if let Some(reply) = reply {
            send_error(reply, start_error(&error, is_recovery));
        }
        Ok(next)
    }

    /// Rejects commands until a forced leave, and returns its reply channel, or `None` on shutdown.
    async fn wait_for_forced_leave(&self) -> Option<Reply> {
        loop {
            match self.next_command().await? {
                (Command::Leave { force: true }, reply) => return Some(reply),
                (command, reply) => send_error(reply, self.rejection(&command)),
            }
        }
    }

    async fn while_failed(&self, launch: Launch, failure: StartFailure) -> Phase {
        self.set_state(NodeState::Failed(failure.message.clone()));

        // The retry drops this future, so it leaves all slow work to the next phase.
        let commands = async {
            while let Some((command, reply)) = self.next_command().await {
                let error = match command {
                    Command::Leave { force: true } => return Phase::Leaving(reply),
                    Command::ForceNewCluster(options) => match launch.force_new_cluster(options) {
                        Ok(forced) => return Phase::recover(forced, launch.clone(), reply),
                        Err(error) => error,
                    },
                    Command::PreviewRecovery => {
                        return Phase::Previewing(launch.clone().into(), failure.clone(), reply);
                    }
                    command => self.rejection(&command),
                };
                send_error(reply, error);
            }
            Phase::Exit
        };

        let remote = launch.listen_addr();
        let next = failure
            .wait_to_retry(&launch.config, remote, START_RETRY_DELAY, commands)
            .await;
        next.unwrap_or_else(|| Phase::start(launch, None, OnFailure::Keep))
    }

    /// Serves commands until the node must stop. `on_started` is answered at once, and `on_ready`
    /// when the node has registered and any pairing with an Engine has succeeded or keeps failing.
    async fn while_running(
        &self,
        node: Node,
        launch: Launch,
        is_new_node: bool,
        on_ready: Option<Reply>,
        on_started: Option<Reply>,
    ) -> anyhow::Result<Phase> {
        // Docker clients know a paired host by its Engine's node ID.
        let credentials = node.security().current();
        let engine_id = self.pairing.as_ref().and(launch.settings.pair.node_id());
        let id = engine_id.unwrap_or(credentials.node_id()).to_owned();
        self.status.send_modify(|status| status.id = id);

        let status_task = StatusTask {
            node: &node,
            config: &launch.config,
            status: &self.status,
            pairing: self.pairing.as_ref(),
            has_worker_token: is_new_node && credentials.role() == Role::Worker,
        };
        let commands = async {
            // `status_task` is polled first, so the client already sees the new state.
            if let Some(reply) = on_started {
                let _ = reply.send(Ok(Outcome::default()));
            }
            self.serve_commands(&node, &launch).await
        };

        let reason = tokio::select! {
            biased;
            () = self.shutdown.cancelled() => StopReason::Shutdown,
            error = node.failed() => StopReason::Failure(error.into()),
            never = status_task.run(on_ready) => match never {},
            reason = commands => reason,
        };

        self.set_state(NodeState::Pending);
        match reason {
            StopReason::Shutdown => {
                tracing::info!("stopping");
                stop(node).await.map(|()| Phase::Exit)
            }
            StopReason::Failure(error) => {
                tracing::error!(%error, "stopping after a failure");
                let relaunch = self.plan_restart(&node, &launch);
                let stopped = tokio::time::timeout(STOP_TIMEOUT, node.stop()).await;
                match (stopped, relaunch) {
                    // Exiting would also disconnect the clients of the paired Engine.
                    (Ok(_), Ok(launch)) if self.wait_for_init => {
                        let failure = StartFailure::new(&error, &self.state_dir);
                        Ok(Phase::Failed(launch.into(), failure))
                    }
                    _ => Err(error),
                }
            }
            StopReason::Restart(next) => stop(node).await.map(|()| next),
            StopReason::Leave { force, reply } => {
                self.make_engine_leave().await;

                // If the host still reports this node's ID instead of the Engine's, pairing has
                // never succeeded. The leave then rolls back the join, and withdraws the node.
                let is_failed_join = is_new_node
                    && self.pairing.is_some()
                    && self.status.borrow().id == credentials.node_id();

                let security = node.security().clone();
                let left = node.leave(force).await;
                if is_failed_join {
                    launch.withdraw(&security).await;
                }
                self.finish_leave(reply, left.map_err(Into::into))
            }
        }
    }

    /// Handles commands until one requires the node to stop.
    async fn serve_commands(&self, node: &Node, launch: &Launch) -> StopReason {
        while let Some((command, reply)) = self.next_command().await {
            let is_manager = node.security().current().role() == Role::Manager;

            // An accepted command leaves the match early. A refused one yields its error, and the
            // node keeps running.
            let error = match command {
                Command::Leave { force: true } => {
                    if let Err(error) = node.demote().await {
                        tracing::warn!(%error, "leaving without a demotion");
                    }
                    return StopReason::Leave { force: true, reply };
                }
                Command::Leave { force } => match self.prepare_leave(node).await {
                    Ok(()) => return StopReason::Leave { force, reply },
                    Err(error) => unavailable(error),
                },
                Command::ForceNewCluster(options) if is_manager => {
                    // Keep the current configuration too, to return to it if the recovery fails.
                    let launches = self.plan_restart(node, launch).and_then(|current| {
                        let forced = current.force_new_cluster(options)?;
                        Ok((forced, current))
                    });
                    match launches {
                        Ok((forced, current)) => {
                            return StopReason::Restart(Phase::recover(forced, current, reply));
                        }
                        Err(error) => error,
                    }
                }
                Command::PreviewRecovery if is_manager => match self.plan_restart(node, launch) {
                    Ok(current) => {
                        self.preview(&current, reply).await;
                        continue;
                    }
                    Err(error) => error,
                },
                command => self.rejection(&command),
            };
            send_error(reply, error);
        }
        StopReason::Shutdown
    }

    /// Answers [`Command::PreviewRecovery`] from the files, as for a stopped manager.
    async fn preview(&self, launch: &Launch, reply: Reply) {
        let dir = self.state_dir.clone();
        let key = launch.config.keys.unlock_key.clone();
        let preview = blocking(move || {
            // A running manager may replace a file while it is read, so a failure is retried.
            const ATTEMPTS_MAX: usize = 3;
            let mut attempts = 0;
            loop {
                let result = offline::preview(&dir, key.as_slice());
                attempts += 1;
                if result.is_ok() || attempts == ATTEMPTS_MAX {
                    return result;
                }
            }
        });

        let outcome = preview.await.map(|preview| Outcome {
            preview: preview.to_string(),
            ..Outcome::default()
        });
        let _ = reply.send(outcome.map_err(unavailable));
    }

    /// Returns the parameters for restarting `node`, including its current unlock key.
    fn plan_restart(&self, node: &Node, launch: &Launch) -> Result<Launch, Error> {
        let mut launch = launch.clone().without_one_shot_options();
        launch.settings = Settings::load(&self.state_dir).map_err(unavailable)?;
        let kek = node.security().key_file().kek();
        launch.config.keys.unlock_key = kek.key().and_then(UnlockKey::from_bytes);
        Ok(launch)
    }

    async fn prepare_leave(&self, node: &Node) -> anyhow::Result<()> {
        if let Some(pairing) = &self.pairing {
            pairing.check_reachable().await?;
        }
        Ok(node.demote().await?)
    }

    async fn make_engine_leave(&self) {
        if let Some(pairing) = &self.pairing
            && let Err(error) = pairing.leave().await
        {
            tracing::warn!(%error, "Docker Engine did not leave the swarm");
        }
    }

    async fn leave_while_stopped(&self, reply: Reply) -> anyhow::Result<Phase> {
        if let Some(subject) = read_subject(self.state_dir.path()) {
            self.status
                .send_modify(|status| status.id = subject.node_id);
        }

        self.make_engine_leave().await;
        let dir = self.state_dir.clone();
        let erased =
            blocking(move || disposal::give_up(&dir, Cause::Left { is_forced: true })).await;
        self.finish_leave(reply, erased.map(drop).map_err(Into::into))
    }

    /// Answers a `leave`.
    fn finish_leave(&self, reply: Reply, result: anyhow::Result<()>) -> anyhow::Result<Phase> {
        if let Some(handover) = &self.config.keys.handover {
            handover.hold(&[]);
        }

        let node_id = self.status.send_replace(LocalNode::default()).id;
        let outcome = result.as_ref().map(|()| Outcome {
            node_id,
            ..Outcome::default()
        });
        let _ = reply.send(outcome.map_err(|error| Error::internal(error.to_string())));

        result?;
        tracing::info!("left the cluster");
        Ok(Phase::Inactive)
    }

    /// Returns the error for a command that is not valid in the current state.
    fn rejection(&self, command: &Command) -> Error {
        let state = self.status.borrow().state.clone();
        match (command, &state, state.channel()) {
            (Command::Leave { .. }, NodeState::Inactive, _) => {
                Error::unavailable("This node is not part of a swarm")
            }
            (Command::Leave { .. }, NodeState::Locked, _) => unavailable(LeaveError::Locked),
            (Command::Leave { .. }, ..) => unavailable(LeaveError::NotRunning),
            (Command::ForceNewCluster(_) | Command::PreviewRecovery, _, Err(error))
            | (Command::Unlock(_), NodeState::Inactive, Err(error)) => error,
            (Command::Unlock(_), ..) => Error::new(StatusCode::CONFLICT, "swarm is not locked"),
            _ => Error::unavailable(
                "This node is already part of a swarm. Use \"docker swarm leave\" to leave this \
                 swarm and join another one.",
            ),
        }
    }

    /// Returns the next command, or `None` on shutdown.
    async fn next_command(&self) -> Option<(Command, Reply)> {
        self.shutdown
            .run_until_cancelled(self.commands.lock().await.recv())
            .await?
    }

    fn set_state(&self, state: NodeState) {
        self.status.send_modify(|status| status.state = state);
    }
}

/// Runs `swarmd proxy`, which serves `socket` in front of an Engine and the manager paired with it.
// Boxed for the same reason as `Daemon::serve`.
#[inline(never)]
pub fn run_proxy(
    socket: ApiSocket,
    engine: PathBuf,
    manager: PathBuf,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let mut listener = listen(socket, [engine.as_path(), manager.as_path()])?;
        listener.pass_http2_to(Upstream::engine(engine.clone()));
        let router = proxy::standalone::router(engine, manager);
        let mut terminate = signal(SignalKind::terminate())?;
        listener
            .serve_until(MAIN_LISTENER.into(), router, terminate.recv())
            .await;
        Ok(())
    })
}

/// Opens the socket. Fails if it is one of the `upstreams` that requests are forwarded to.
fn listen<'a>(
    socket: ApiSocket,
    upstreams: impl IntoIterator<Item = &'a Path>,
) -> anyhow::Result<Listener> {
    let path = match &socket.setting.address {
        ListenAddress::Unix(path) => path,
        ListenAddress::Tcp(address, files) => return Listener::bind_tls(address, files.clone()),
    };

    // With socket activation the socket is already open, and must be the configured one.
    let listener = match socket.inherited {
        Some(listener) => {
            let addr = listener.local_addr()?;
            let matches = addr
                .as_pathname()
                .is_some_and(|bound| is_same_file(bound, path));
            ensure!(
                matches,
                "the inherited socket {addr:?} is not {}",
                path.display()
            );
            Listener::inherit(listener)?
        }
        None => Listener::bind(path, socket.group)?,
    };

    ensure!(
        !upstreams.into_iter().any(|other| is_same_file(other, path)),
        "cannot forward requests from {} to the same socket; give each process its own",
        path.display()
    );
    Ok(listener)
}

fn is_same_file(a: &Path, b: &Path) -> bool {
    let inode = |path: &Path| path.metadata().map(|file| (file.dev(), file.ino()));
    matches!((inode(a), inode(b)), (Ok(a), Ok(b)) if a == b)
}

async fn stop(node: Node) -> anyhow::Result<()> {
    let stopped = tokio::time::timeout(STOP_TIMEOUT, node.stop()).await;
    Ok(stopped.with_context(|| format!("the node did not stop within {STOP_TIMEOUT:?}"))??)
}

/// Converts a failed start to the HTTP status and message prefix that Docker uses. A refused
/// recovery omits the prefix "manager stopped", because the manager keeps running.
fn start_error(error: &anyhow::Error, is_recovery: bool) -> Error {
    match error.downcast_ref() {
        Some(NodeError::Listen(_) | NodeError::Manager(_)) if !is_recovery => {
            Error::internal(format!("manager stopped: {error}"))
        }
        Some(NodeError::Identity(StartError::Join { source, .. })) => match source {
            JoinError::Call { status, .. } => tonic::Status::clone(status).into(),
            _ => Error::internal(source.to_string()),
        },
        _ => Error::internal(error.to_string()),
    }
}

fn unavailable(error: impl std::fmt::Display) -> Error {
    Error::unavailable(format!("{error:#}"))
}

fn send_error(reply: Reply, error: Error) {
    let _ = reply.send(Err(error));
}
