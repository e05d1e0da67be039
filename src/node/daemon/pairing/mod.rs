//! Pairing with the Docker Engine on this host, so that clients see it and `swarmd` as one node.
//!
//! An Engine in no swarm ("inactive") joins as a paused worker, so that it gets no tasks meant
//! for workers. One transaction then records the pair and unpauses the Engine. An Engine that is
//! already a member of this cluster is only recorded, and an Engine of another cluster is never
//! touched. Each step is idempotent, and the sequence repeats after either process restarts.
//!
//! After a restore, the Engine instead joins as the node that the backup has for this host.
//!
//! [`decision`] says whether the Engine joins, leaves or is refused, and why. This module gathers
//! the facts for that, acts on the result, and has [`Saved`] keep it in a [`PairRecord`].

mod decision;
pub(super) mod error;
mod requests;
mod saved;
mod swarm_info;
mod volume_watch;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, bail, ensure};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use super::launch::{Launch, find_manager};
use super::mounts::{self, text};
use super::pair_record::PairRecord;
use super::settings::Settings;
use super::volumes::VolumeChecker;
use crate::api::admin::nodes_client::NodesClient;
use crate::api::admin::{PairEngineRequest, StaleAddress};
use crate::api::pair::{self, JOIN_ADDR_UNKNOWN};
use crate::docker_api::engine_config::EngineConfig;
use crate::docker_api::proxy::Upstream;
use crate::docker_api::proxy::data_root::{DataRoot, SWARM_STATE_FILE};
use crate::identity::enroll::join::request_kek;
use crate::identity::{Clock, SecurityConfig, UnlockKey};
use crate::manager::offline_renewal::InvalidEngineCertificate;
use crate::node::control::{RPC_TIMEOUT, get_node};
use crate::node::{NodeConfig, addresses};
use crate::services::plugins;
use crate::services::server::bind_remote;
use crate::storage::backup::mirror;
use crate::storage::dir::files;
use crate::storage::dir::remedy::shell_word;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::external;
use decision::{Decision, Fact, LeaderFacts, Question};
use error::{PairError, RESTART_ENGINE};
use requests::{
    engine_token, lacks_leader, manager_status, redirect_tasks, replacement_token, worker_token,
};
use saved::Saved;
use swarm_info::SwarmInfo;

/// The list of the Engine's containers that belong to tasks, including stopped ones.
const TASK_CONTAINERS_URI: &str =
    "/containers/json?all=1&filters=%7B%22label%22:%5B%22com.docker.swarm.task.id%22%5D%7D";

impl plugins::Engine for Upstream {
    fn list_plugins(&self) -> BoxFuture<'_, Result<Value, String>> {
        Box::pin(async { self.get("/plugins").await.map_err(|e| e.to_string()) })
    }
}

/// The pairing operations on this host's Engine.
pub(crate) struct Pairing {
    engine: Upstream,
    state_dir: Arc<StateDir>,
    saved: Saved,
    /// The paths of this process's Docker API sockets.
    api_sockets: Vec<PathBuf>,
    migrating: AtomicBool,
    /// Whether the last attempt to mark the data root failed, so that only the first is logged.
    has_mark_failed: AtomicBool,
    /// From the last `/info`. That request is costly: the Engine runs several programs for it.
    authorization_plugins: Mutex<Vec<String>>,
    stale_address: Mutex<Option<StaleAddress>>,
}

impl Pairing {
    pub(crate) fn new(
        engine: Upstream,
        state_dir: Arc<StateDir>,
        api_sockets: Vec<PathBuf>,
    ) -> Pairing {
        Pairing {
            engine,
            saved: Saved::new(Arc::clone(&state_dir)),
            state_dir,
            api_sockets,
            migrating: AtomicBool::new(false),
            has_mark_failed: AtomicBool::new(false),
            authorization_plugins: Mutex::default(),
            stale_address: Mutex::default(),
        }
    }

    pub(crate) fn engine_socket(&self) -> String {
        self.engine.socket().display().to_string()
    }

    pub(crate) async fn check_reachable(&self) -> anyhow::Result<()> {
        self.swarm_info().await.map(drop)
    }

    /// Fails if the Engine is in no swarm. A `swarmd` worker saves no token to join it with later.
    pub(crate) async fn check_joined(&self) -> anyhow::Result<()> {
        ensure!(
            !self.check_worker().await?.is_inactive(),
            "it has not joined, and a worker has no token for it; promote this node, or leave and \
             join again"
        );
        Ok(())
    }

    /// Returns the state of a worker's Engine. Fails if the Engine lacks its data root.
    async fn check_worker(&self) -> anyhow::Result<SwarmInfo> {
        let swarm = self.swarm_info().await?;
        let settings = self.saved.read()?;
        if swarm.is_inactive() {
            // Only a manager can pair with an Engine that was joined by hand.
            let commands = [
                "docker swarm leave",
                "docker swarm join --token TOKEN MANAGER",
            ];
            swarm
                .check_may_rejoin(&settings, commands.map(String::from).into())
                .await?;
        } else if settings.pair.is_node(&swarm.node_id) {
            // The pair may date from a version that made no mark.
            self.record_engine(swarm.clone()).await?;
        }
        Ok(swarm)
    }

    /// Returns whether the Engine is itself a manager.
    pub(crate) async fn is_manager(&self) -> bool {
        self.swarm_info()
            .await
            .is_ok_and(|swarm| swarm.control_available)
    }

    /// Returns whether, at the last pairing, this Engine was a manager or the leader was an Engine.
    /// An Engine leader cannot record the pair, and erases the record when it updates either node.
    pub(crate) fn is_migrating(&self) -> bool {
        self.migrating.load(Ordering::Relaxed)
    }

    /// Returns the Engine's `--swarm-default-advertise-addr`.
    pub(crate) async fn default_advertise_addr(&self) -> Option<String> {
        EngineConfig::read(self.engine.socket())
            .await?
            .default_advertise_addr()
    }

    /// Returns the Engine's authorization plugins, as of the last pairing.
    pub(crate) fn authorization_plugins(&self) -> Vec<String> {
        self.authorization_plugins.lock().clone()
    }

    /// Returns an address that this host advertises but is not reached at, as of the last pairing.
    pub(crate) fn stale_address(&self) -> Option<StaleAddress> {
        self.stale_address.lock().clone()
    }

    /// Returns the interfaces of the Engine's networks that were given a name.
    pub(crate) async fn named_bridges(&self) -> Vec<String> {
        let networks = self.engine.get("/networks").await.unwrap_or_default();
        let networks = networks.as_array().into_iter().flatten();
        let names = networks
            .filter_map(|network| network["Options"]["com.docker.network.bridge.name"].as_str());
        names.map(str::to_owned).collect()
    }

    /// Returns the Engine's swarm directory, and the addresses of the managers that it knows.
    pub(crate) async fn swarm_dir_and_managers(&self) -> anyhow::Result<(PathBuf, Vec<String>)> {
        let swarm = self.swarm_info().await?;
        Ok((swarm.swarm_dir(), swarm.manager_addrs()))
    }

    /// Fails unless the Engine can join a new cluster.
    pub(crate) async fn check_inactive(&self) -> anyhow::Result<()> {
        let swarm = self.swarm_info().await?;
        ensure!(
            !swarm.control_available,
            "the Docker Engine on this host manages a swarm; to move it to swarmd, run `swarmctl \
             migrate`"
        );

        let root = &swarm.data_root;
        let state_dir = self.state_dir.path();
        if let Some(advice) = root.explain_missing_state(state_dir, &swarm.node_id).await {
            // Both a leave and a failed join would make the Engine delete a backup.
            let first_step = match root.find_backup().await {
                Some(_) => "move that backup elsewhere".to_owned(),
                None => format!(
                    "run `docker -H unix://{} swarm leave`",
                    self.engine_socket()
                ),
            };
            bail!("{advice}. To create an empty cluster instead, first {first_step}");
        }

        ensure!(swarm.is_inactive(), self.other_swarm_message());
        Ok(())
    }

    /// Validates the join of a `swarmd` whose Engine is a manager. This is done up front, because a
    /// join that fails midway leaves a stray node in the swarm.
    pub(crate) async fn check_migration_join(&self, launch: &Launch) -> anyhow::Result<()> {
        ensure!(
            launch.config.allow_engine_managers,
            "cannot join beside a Docker Engine manager; restart swarmd with --allow-engine-managers"
        );

        if let Err(error) = bind_remote(launch.listen_addr()).await {
            bail!("{error}; choose a free port, such as --listen-addr 0.0.0.0:2378");
        }
        let advertise = launch.check_advertise_addr()?;
        ensure!(
            advertise.port() == launch.listen_addr().port()
                || !self
                    .swarm_info()
                    .await?
                    .manager_addrs()
                    .contains(&advertise.to_string()),
            "cannot advertise {advertise}: another manager has that address; omit the port"
        );

        let swarm = self.engine.get("/swarm").await?;
        ensure!(
            launch.config.join_token.as_deref() != swarm["JoinTokens"]["Worker"].as_str(),
            "cannot join as a worker beside a Docker Engine manager; use the manager token"
        );
        Ok(())
    }

    /// Pairs the Engine with the local manager and returns the Engine's node ID.
    pub(crate) async fn pair(
        &self,
        manager: Channel,
        node_id: &str,
        advertise: SocketAddr,
        config: &NodeConfig,
    ) -> anyhow::Result<String> {
        let mut listen = config.listen_remote;
        if listen.port() == 0 {
            listen.set_port(advertise.port());
        }
        let local_addr = addresses::loopback_or_bound(listen);
        let swarm = self
            .prepare_engine(&manager, config, listen, local_addr, advertise)
            .await?;

        // Record what the Engine reports. It can be paired only once it has a node ID.
        let mut settings = self.saved.set_data_root(swarm.data_root.path())?;
        *self.stale_address.lock() = swarm.stale_address(&settings, advertise.ip());

        if swarm.node_id.is_empty() && swarm.local_node_state == "error" {
            return Err(self.engine_failure(swarm).await.into());
        }
        ensure!(
            !swarm.node_id.is_empty(),
            "its state is {}",
            swarm.local_node_state
        );

        // Ask the leader to record the pair.
        let request = self
            .pair_request(
                &manager,
                node_id,
                &swarm,
                &mut settings,
                local_addr,
                advertise,
            )
            .await?;
        let mut request = tonic::Request::new(request);
        request.set_timeout(RPC_TIMEOUT);

        self.migrating
            .store(swarm.control_available, Ordering::Relaxed);
        let paired = match NodesClient::new(manager.clone()).pair_engine(request).await {
            // During a migration the leader may be an Engine, which cannot record a pair.
            Err(status) if status.code() == Code::Unimplemented && config.allow_engine_managers => {
                self.migrating.store(true, Ordering::Relaxed);
                let redirect = redirect_tasks(manager.clone(), node_id, &swarm.node_id, &settings);
                tokio::time::timeout(RPC_TIMEOUT, redirect).await?
            }
            result => result.map(drop),
        };

        // On success, finish the local part. Without a leader, a pair that was recorded earlier is
        // merely unconfirmed.
        match paired {
            Ok(()) => {
                self.finish_pairing(manager, swarm, &settings, local_addr)
                    .await
            }
            Err(status) if status.code() == Code::NotFound => bail!(self.other_swarm_message()),
            Err(status) if lacks_leader(&status) && settings.pair.is_node(&swarm.node_id) => {
                Err(PairError::Unconfirmed(status.message().to_owned()).into())
            }
            Err(status) => bail!("{}", status.message()),
        }
    }

    /// Does to the Engine what [`decision::choose`] says, and returns the Engine's state afterwards.
    async fn prepare_engine(
        &self,
        manager: &Channel,
        config: &NodeConfig,
        listen: SocketAddr,
        local_addr: SocketAddr,
        advertise: SocketAddr,
    ) -> anyhow::Result<SwarmInfo> {
        let ip = advertise.ip();
        let swarm = self.swarm_info().await?;
        let settings = self.saved.read()?;
        let decision = self
            .decide(manager, &settings.pair, &swarm, config, local_addr, ip)
            .await;

        let token = match decision {
            Decision::Keep => return Ok(swarm),
            Decision::Unlock => return self.unlock(manager.clone()).await,
            Decision::Refuse(refusal) => {
                let commands = self.replacement_commands(&settings, listen, ip)?;
                return Err(swarm.explain(refusal, &settings.pair, commands));
            }
            Decision::JoinAsNewNode => {
                tokio::time::timeout(RPC_TIMEOUT, worker_token(manager.clone())).await??
            }
            Decision::JoinAsRestoredNode(token) => {
                // A removal that hangs may finish later, so the Engine must not get its new key
                // meanwhile.
                swarm.data_root.access(remove_copied_state).await?;
                token
            }
            Decision::LeaveAndJoin(token) => {
                self.engine.post("/swarm/leave", None).await?;
                token
            }
        };

        // After a join through loopback, the Engine would bind its overlays to 127.0.0.1. It joins
        // paused, so that it gets no task for workers before the pair is recorded.
        let addr = addresses::on_interface(listen, ip)?.to_string();
        self.join(config, &addr, &ip.to_string(), &token, "pause")
            .await
    }

    /// Gathers the facts that [`decision::choose`] asks for, each at most once, until it decides.
    async fn decide(
        &self,
        manager: &Channel,
        record: &PairRecord,
        swarm: &SwarmInfo,
        config: &NodeConfig,
        local_addr: SocketAddr,
        advertised_ip: IpAddr,
    ) -> Decision {
        let mut engine = swarm.facts(config, advertised_ip);
        let mut leader = LeaderFacts::default();
        let describe = |error: anyhow::Error| format!("{error:#}");

        loop {
            match decision::choose(record, &engine, &leader) {
                Ok(decision) => return decision,
                Err(Question::TaskContainers) => {
                    let answer = self.has_task_containers().await;
                    engine.has_task_containers = Fact::Asked(answer.map_err(describe));
                }
                Err(Question::DataRoot) => {
                    engine.data_root = Fact::Asked(swarm.read_data_root(record).await);
                }
                Err(Question::ReplacementToken) => {
                    let answer =
                        replacement_token(manager.clone(), local_addr, advertised_ip).await;
                    leader.replacement_token = Fact::Asked(answer.map_err(describe));
                }
                Err(Question::ManagerStatus) => {
                    leader.status = Fact::Asked(manager_status(manager.clone()).await);
                }
            }
        }
    }

    /// Returns false only if the Engine lists no container of a task.
    async fn has_task_containers(&self) -> anyhow::Result<bool> {
        let containers = self.engine.get(TASK_CONTAINERS_URI).await?;
        Ok(!containers.as_array().is_some_and(Vec::is_empty))
    }

    /// Collects what the leader stores about the pair. The first call also saves the availability
    /// of the `swarmd` node in `settings`.
    async fn pair_request(
        &self,
        manager: &Channel,
        node_id: &str,
        swarm: &SwarmInfo,
        settings: &mut Settings,
        local_addr: SocketAddr,
        advertise: SocketAddr,
    ) -> anyhow::Result<PairEngineRequest> {
        // The join address is optional, so failing to read it is no error.
        let join_addr = self.join_addr(swarm).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot read the join address of the Docker Engine");
            Some(JOIN_ADDR_UNKNOWN.to_owned())
        });

        if settings.initial_availability.is_none() {
            let swarmd = tokio::time::timeout(RPC_TIMEOUT, get_node(manager, node_id)).await??;
            *settings = self
                .saved
                .set_initial_availability(swarmd.spec().availability)?;
        }

        // If the state directory has moved to another host, the former Engine may still be running.
        let former_engine_id = match &settings.pair.paired {
            Some(former)
                if former.node_id != swarm.node_id && swarm.has_data_of(former).await? =>
            {
                former.node_id.clone()
            }
            _ => String::new(),
        };

        Ok(PairEngineRequest {
            engine_id: swarm.node_id.clone(),
            activate: settings.pair.is_joining,
            join_addr: join_addr.unwrap_or_default(),
            initial_availability: settings.initial_availability.unwrap_or_default(),
            local_addr: local_addr.to_string(),
            advertised_ip: advertise.ip().to_string(),
            former_engine_id,
            daemon_id: swarm.daemon_id.clone(),
        })
    }

    /// Does the local part of a pairing that the leader has accepted. Returns the Engine's node ID.
    async fn finish_pairing(
        &self,
        manager: Channel,
        swarm: SwarmInfo,
        settings: &Settings,
        local_addr: SocketAddr,
    ) -> anyhow::Result<String> {
        let swarm_dir = swarm.swarm_dir();
        if let Err(error) = mirror::set_swarm_dir(&self.state_dir, &swarm_dir) {
            tracing::warn!(%error, "cannot record Docker's swarm directory");
        }

        // An Engine that has just joined has a session, and is about to get `local_addr` from it.
        if !settings.pair.is_joining {
            self.check_knows_a_manager(&swarm, local_addr).await?;
        }

        // Check the volumes of a new host before saving the Engine's ID, which erases the
        // evidence that the host is new. Hosts cloned from one disk image share a daemon
        // ID, so an Engine that has just joined also counts as new.
        if !settings.pair.is_daemon(&swarm.daemon_id) || settings.pair.is_joining {
            let checker = VolumeChecker {
                engine: self.engine.clone(),
                manager,
                node_id: swarm.node_id.clone(),
                data_root: swarm.data_root.path().to_owned(),
                is_new_host: true,
            };
            checker
                .check_due()
                .await
                .context("cannot check its volumes")?;
            let is_restored = settings.pair.is_node(&swarm.node_id);
            if is_restored && let Err(error) = checker.register_others().await {
                tracing::warn!(%error, "cannot list the copied volumes");
            }
        }

        self.record_engine(swarm).await
    }

    /// Returns the commands that join the Engine as [`Pairing::join`] would, and give it the labels
    /// and homes of its former node. They hold no token, because notifications include them.
    fn replacement_commands(
        &self,
        settings: &Settings,
        listen: SocketAddr,
        advertised_ip: IpAddr,
    ) -> anyhow::Result<Vec<String>> {
        let mut flags = format!("--advertise-addr {advertised_ip}");
        if !listen.ip().is_unspecified() {
            let addr = SocketAddr::new(listen.ip(), pair::ENGINE_PORT);
            flags += &format!(" --listen-addr {}", shell_word(&addr.to_string()));
        }
        if let Some(addr) = &settings.data_path_addr {
            flags += &format!(" --data-path-addr {}", shell_word(addr));
        }

        let docker = format!("docker -H unix://{}", shell_word(&self.engine_socket()));
        let token = "$(docker swarm join-token -q worker)";
        let manager = shell_word(&addresses::on_interface(listen, advertised_ip)?.to_string());
        let former_id = settings.pair.node_id().unwrap_or_default();
        Ok(vec![
            format!("{docker} swarm join --token {token} {flags} {manager}"),
            format!(
                "swarmctl node replace {former_id} $({docker} info -f '{{{{.Swarm.NodeID}}}}')"
            ),
        ])
    }

    async fn engine_failure(&self, swarm: SwarmInfo) -> PairError {
        let find = |root: &Path| Ok(InvalidEngineCertificate::find(root, &Clock::system()));
        let mut command = RESTART_ENGINE.to_owned();
        if let Ok(Some(_)) = swarm.data_root.access(find).await {
            let dir = shell_word(&self.state_dir.path().to_string_lossy());
            command = format!(
                "systemctl stop swarmd && swarm-db renew-certs {dir} && systemctl start swarmd && \
                 {command}"
            );
        }
        PairError::EngineFailed {
            error: swarm.error,
            command,
        }
    }

    /// Joins an inactive Engine with the token that has just admitted this node as a worker. An
    /// Engine that has already joined stays a separate node until this node is promoted.
    /// Returns the Engine's node ID if this call joined it.
    pub(crate) async fn join_as_worker(
        &self,
        config: &NodeConfig,
        security: &SecurityConfig,
    ) -> anyhow::Result<Option<String>> {
        let (Some(manager), Some(token)) = (&config.join_addr, &config.join_token) else {
            return Ok(None);
        };
        if !self.check_worker().await?.is_inactive() {
            return Ok(None);
        }

        let token =
            tokio::time::timeout(RPC_TIMEOUT, engine_token(security, manager, token)).await??;
        let advertise = config.advertise_remote.as_deref().unwrap_or_default();
        let availability = config.availability.as_str_name().to_lowercase();
        let swarm = self
            .join(config, manager, advertise, &token, &availability)
            .await?;
        self.record_engine(swarm).await.map(Some)
    }

    /// Makes the Engine leave if it is a worker of this node's cluster.
    pub(crate) async fn leave(&self) -> anyhow::Result<()> {
        let record = self.saved.read()?.pair;
        let swarm = self.swarm_info().await?;
        let is_ours = record.is_joining || record.is_node(&swarm.node_id);
        if is_ours && !swarm.is_inactive() && !swarm.control_available {
            self.engine.post("/swarm/leave", None).await?;
        }

        if let Err(error) = swarm.data_root.remove_mark().await {
            tracing::warn!(%error, "cannot remove the mark in Docker's directory");
        }
        Ok(())
    }

    /// Tells `manager` of each volume that is removed, until the Engine exits. Returns at once if
    /// the Engine is unreachable.
    pub(crate) async fn watch_engine(&self, manager: Option<Channel>) {
        volume_watch::report_removals(&self.engine, &self.state_dir, manager).await;
    }

    /// Checks the volumes that the leader awaits on this host. Never returns.
    pub(crate) async fn check_volumes(&self, manager: Option<Channel>) -> ! {
        volume_watch::check_awaited(&self.engine, &self.state_dir, manager).await
    }

    /// Kills the tasks that mount a dead Docker socket, so that they are replaced. Returns the names
    /// of the other containers that mount a former one.
    pub(crate) async fn kill_tasks_with_dead_socket(
        &self,
        manager: Option<Channel>,
    ) -> anyhow::Result<Vec<String>> {
        mounts::kill_tasks_with_dead_socket(&self.engine, &self.api_sockets, manager).await
    }

    async fn join(
        &self,
        config: &NodeConfig,
        manager: &str,
        advertise: &str,
        token: &str,
        availability: &str,
    ) -> anyhow::Result<SwarmInfo> {
        // Record the join first. After a crash, this tells our pause from an operator's.
        let settings = self.saved.set_joining(true)?;

        let mut listen = SocketAddr::new(config.listen_remote.ip(), pair::ENGINE_PORT);
        if listen.ip().is_unspecified() {
            // The Engine's own default, which it applies to both address families.
            listen.set_ip(std::net::Ipv4Addr::UNSPECIFIED.into());
        }
        let request = json!({
            // A worker binds only the gossip port on this address. The port given here is for
            // after a promotion.
            "ListenAddr": listen,
            "AdvertiseAddr": advertise,
            "DataPathAddr": settings.data_path_addr,
            "RemoteAddrs": [manager],
            "JoinToken": token,
            "Availability": availability,
        });

        if let Err(error) = self.engine.post("/swarm/join", Some(request)).await {
            // After a timeout, the Engine continues to join in the background.
            let is_joining = !self.swarm_info().await?.is_inactive();
            self.saved.set_joining(is_joining)?;
            return Err(error.into());
        }
        fail::fail_point!("pair::joined");
        self.swarm_info().await
    }

    /// Fails if the Engine knows only manager addresses that are unreachable. An Engine learns new
    /// addresses only from a manager. Making it join again would stop its tasks and change its ID,
    /// so that is left to the operator.
    async fn check_knows_a_manager(
        &self,
        engine: &SwarmInfo,
        local_addr: SocketAddr,
    ) -> anyhow::Result<()> {
        let addrs = engine.manager_addrs();
        ensure!(
            addrs.is_empty()
                || addrs.contains(&local_addr.to_string())
                || matches!(find_manager(&addrs).await, Ok(Some(_))),
            "the Engine knows only the former manager address {}; listen there again or, to have \
             it join as a new node, run `docker -H unix://{} swarm leave`",
            addrs.join(", "),
            self.engine.socket().display()
        );
        Ok(())
    }

    /// Gives the Engine the cluster's unlock key, if there is one, and returns the Engine's state.
    async fn unlock(&self, manager: Channel) -> anyhow::Result<SwarmInfo> {
        let kek = request_kek(manager, None, RPC_TIMEOUT).await?;
        if let Some(key) = kek.key().and_then(UnlockKey::from_bytes) {
            let request = json!({ "UnlockKey": key.text().as_str() });
            self.engine.post("/swarm/unlock", Some(request)).await?;
            tracing::info!("unlocked the Docker Engine");
        }
        self.swarm_info().await
    }

    /// Records the pair in Docker's directory and in the settings. Returns the Engine's node ID.
    async fn record_engine(&self, swarm: SwarmInfo) -> anyhow::Result<String> {
        // A pair works without a mark, so a full or read-only disk only postpones the mark.
        let marked = swarm.data_root.mark(&swarm.node_id).await;
        let had_failed = self
            .has_mark_failed
            .swap(marked.is_err(), Ordering::Relaxed);
        if let Err(error) = &marked
            && !had_failed
        {
            tracing::warn!(path = ?swarm.data_root.path(), %error, "cannot mark Docker's directory");
        }

        self.saved.set_paired(&swarm, marked.is_ok())?;
        Ok(swarm.node_id)
    }

    /// Returns the address that the Engine joined through, unless `dockerd` has restarted since.
    /// The Docker API reports neither fact, so this reads the Engine's swarm directory.
    async fn join_addr(&self, swarm: &SwarmInfo) -> anyhow::Result<Option<String>> {
        // The `worker` directory was last modified by the join, which creates its only file. The
        // default bridge dates from the last start, because `dockerd` recreates it.
        let modified = |root: &Path| root.join("swarm/worker").metadata()?.modified();
        let joined_at = swarm.data_root.access(modified).await?;
        if let Ok(bridge) = self.engine.get("/networks/bridge").await
            && let Ok(started_at) = text(&bridge["Created"]).parse::<jiff::Timestamp>()
            && started_at > jiff::Timestamp::try_from(joined_at)?
        {
            return Ok(None);
        }

        let read = |root: &Path| external::file::read(&root.join(SWARM_STATE_FILE));
        let state = swarm.data_root.access(read).await?;
        let state: Value = serde_json::from_slice(&state)?;
        Ok(state["RemoteAddr"].as_str().map(str::to_owned))
    }

    async fn swarm_info(&self) -> anyhow::Result<SwarmInfo> {
        let info = self.engine.get("/info").await?;
        *self.authorization_plugins.lock() =
            Vec::deserialize(&info["Plugins"]["Authorization"]).unwrap_or_default();
        let swarm = SwarmInfo::deserialize(&info["Swarm"]);
        Ok(SwarmInfo {
            data_root: DataRoot::of(&info),
            daemon_id: text(&info["ID"]).into(),
            ..swarm.context("cannot decode the Engine's swarm state")?
        })
    }

    fn other_swarm_message(&self) -> String {
        format!(
            "the Docker Engine on this host is part of another swarm; to pair it, run `docker -H \
             unix://{} swarm leave`",
            self.engine.socket().display()
        )
    }
}

/// Removes the key and the tasks from the data root `root`. If the old host's directory was copied
/// here while Docker ran, the Engine would take them from there, and ignore its token.
fn remove_copied_state(root: &Path) -> std::io::Result<()> {
    for name in ["swarm/certificates", "swarm/worker"] {
        let path = root.join(name);
        if let Err(error) = files::remove_directory(&path) {
            tracing::warn!(?path, %error, "cannot remove copied state of the Docker Engine");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;
    use crate::node::daemon::pair_record::Paired;

    /// The Engine of the node `n1` and its data root, as a pairing leaves them.
    struct Host {
        pairing: Pairing,
        engine: SwarmInfo,
        root: PathBuf,
        _temp: TempDir,
    }

    impl Host {
        /// Returns a host whose Engine has joined, and has yet to be recorded.
        fn new() -> Host {
            let temp = tempfile::tempdir().unwrap();
            let root = temp.path().join("docker");
            fs::create_dir_all(root.join("swarm")).unwrap();
            fs::write(root.join(SWARM_STATE_FILE), "{}").unwrap();

            let swarm =
                json!({ "NodeID": "n1", "LocalNodeState": "active", "ControlAvailable": false });
            let engine = SwarmInfo {
                data_root: DataRoot::of(&json!({ "DockerRootDir": root })),
                daemon_id: "daemon".into(),
                ..SwarmInfo::deserialize(&swarm).unwrap()
            };
            let state_dir = StateDir::open(temp.path().join("swarmd")).unwrap();
            let upstream = Upstream::engine("/unused".into());
            Host {
                pairing: Pairing::new(upstream, state_dir.into(), Vec::new()),
                engine,
                root,
                _temp: temp,
            }
        }

        async fn pair(&self) {
            self.pairing
                .record_engine(self.engine.clone())
                .await
                .unwrap();
        }

        fn sh(&self, script: &str) {
            let mut shell = std::process::Command::new("sh");
            shell.args(["-ec", script]).current_dir(&self.root);
            assert!(shell.status().unwrap().success(), "{script}");
        }

        /// Returns what would happen if the Engine now turned out to be inactive.
        async fn verdict(&self) -> &'static str {
            let settings = Settings::load(&self.pairing.state_dir).unwrap();
            let Err(error) = self.engine.check_may_rejoin(&settings, Vec::new()).await else {
                return "joins";
            };

            assert!(
                error.to_string().contains(self.root.to_str().unwrap()),
                "{error}"
            );
            match error.downcast_ref() {
                Some(PairError::DataRootMissing(_)) => "missing",
                Some(PairError::DataRootLate(_)) => "mounted late",
                Some(PairError::DaemonChanged { .. }) => "cloned",
                _ => "unreadable",
            }
        }
    }

    #[tokio::test]
    async fn engine_joins_again_only_on_its_own_data_root() {
        for (fault, expected) in [
            ("rm -r swarm", "joins"),
            ("rm -r *", "missing"),
            ("rm -r ../docker", "missing"),
            ("rm -r swarm; printf n0 >swarmd-pair", "missing"),
            ("rm -r *; mkdir swarmd-pair", "unreadable"),
            ("true", "mounted late"),
        ] {
            let host = Host::new();
            host.pair().await;
            host.sh(fault);
            assert_eq!(host.verdict().await, expected, "{fault}");

            // The same holds if the Engine ran on for a while after the fault.
            host.pair().await;
            assert_eq!(host.verdict().await, expected, "{fault}, paired again");
        }
    }

    #[tokio::test]
    async fn pairing_passes_no_damage_of_the_settings_on_to_backups() {
        use crate::storage::dir::cached::Repairs;
        use crate::storage::dir::quarantine::erase_node;

        for damage in ["rm", "truncate -s 9", "sed -i s/192.0/193.0/"] {
            let host = Host::new();
            let dir = &host.pairing.state_dir;
            let settings = Settings {
                advertise_addr: Some("192.0.2.1".into()),
                ..Settings::default()
            };
            settings.save(dir).unwrap();
            host.pair().await;
            let intact = fs::read(dir.node_json()).unwrap();

            host.sh(&format!("{damage} ../swarmd/node.json"));
            host.pair().await;
            let mut repairs = Repairs::default();
            assert_eq!(
                dir.settings().repair(&mut repairs),
                Some(intact),
                "{damage}"
            );
            assert!(repairs.repaired.contains(&dir.node_json()), "{damage}");

            // The settings do not outlast the node.
            erase_node(dir).unwrap();
            assert_eq!(Settings::load(dir).unwrap().advertise_addr, None);
        }
    }

    #[tokio::test]
    async fn daemon_id_decides_until_the_mark_can_be_written() {
        let mut host = Host::new();
        host.sh("mkdir swarmd-pair");
        host.pair().await;
        host.sh("rmdir swarmd-pair; mv swarm ..");
        assert_eq!(host.verdict().await, "joins");
        host.engine.daemon_id = "other".into();
        assert_eq!(host.verdict().await, "missing");

        host.sh("mv ../swarm .");
        host.pair().await;
        host.sh("rm -r *");
        assert_eq!(host.verdict().await, "missing");
    }

    #[tokio::test]
    async fn new_daemon_id_is_told_from_a_missing_disk_by_the_mark() {
        for (fault, expected) in [("rm -r swarm", "cloned"), ("rm -r *", "missing")] {
            let mut host = Host::new();
            host.pair().await;
            host.sh(fault);
            host.engine.daemon_id = "other".into();
            assert_eq!(host.verdict().await, expected, "{fault}");
        }
    }

    #[test]
    fn record_keeps_the_keys_of_earlier_versions() {
        let stored = json!({
            "engine_id": "n1",
            "engine_daemon_id": "daemon",
            "engine_data_root": "/data",
            "is_data_root_marked": true,
            "engine_joining": true,
            "initial_availability": 1,
        });
        let settings = Settings::deserialize(&stored).unwrap();
        let mut paired = Paired {
            node_id: "n1".into(),
            daemon_id: Some("daemon".into()),
            is_marked: true,
        };
        assert_eq!(settings.pair.paired.as_ref(), Some(&paired));

        let saved = serde_json::to_value(&settings).unwrap();
        for (key, value) in stored.as_object().unwrap() {
            assert_eq!(saved[key], *value, "{key}");
        }

        // The first versions saved only the node ID.
        let settings = Settings::deserialize(&json!({ "engine_id": "n1" })).unwrap();
        (paired.daemon_id, paired.is_marked) = (None, false);
        assert_eq!(settings.pair.paired, Some(paired));
        let saved = serde_json::to_value(&settings).unwrap();
        assert_eq!(saved["engine_daemon_id"], "");
    }

    #[test]
    fn engine_that_is_left_on_loopback_gets_the_address_of_its_manager() {
        let state = |ip: IpAddr| {
            json!({ "AdvertiseAddr": SocketAddr::new(ip, 2377), "LocalAddr": ip }).to_string()
        };
        for addresses in [
            ["127.0.0.1", "192.0.2.1"],
            ["::1", "192.0.2.1"],
            ["127.0.0.1", "fd00::1"],
        ] {
            let [old, new] = addresses.map(|ip| ip.parse::<IpAddr>().unwrap());
            let mut host = Host::new();
            host.engine.node_addr = old.to_string();
            let file = host.root.join(SWARM_STATE_FILE);
            fs::write(&file, state(old)).unwrap();
            assert_eq!(host.engine.stale_address(&Settings::default(), old), None);

            let stale = host
                .engine
                .stale_address(&Settings::default(), new)
                .unwrap();
            host.sh(&stale.engine_command().replace(RESTART_ENGINE, "true"));
            assert_eq!(fs::read_to_string(file).unwrap(), state(new));
        }
    }

    mod integration {
        use super::*;

        #[tokio::test]
        #[ignore = "heavy: make test-integration"]
        async fn hung_data_root_is_named_and_fails_no_existing_pair() {
            let host = Host::new();
            host.pair().await;

            // Opening a FIFO blocks, like any call to a disk that hangs.
            host.sh("rm -r *; mkfifo swarmd-pair");
            let (verdict, ()) = tokio::join!(host.verdict(), host.pair());
            assert_eq!(verdict, "unreadable");
        }
    }
}
