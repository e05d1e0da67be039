//! The start of a manager's raft member.
//!
//! The disk alone does not say how to start. For example, `--force-new-cluster` is right if the
//! other managers are lost, but splits the cluster if they have a leader. So we open the local
//! data, *probe* the known managers for their state, and let [`start_mode::choose`] pick a mode:
//!
//! - Bootstrap: there is no data and no cluster to join, so create a cluster.
//! - Join: there is no data, so ask a leader to admit this manager.
//! - Resume: continue as the member that the log describes. This is an ordinary restart.
//! - Force: become the only member of a new epoch, because the quorum is lost.
//!
//! The choice also says what becomes of the pause, the fence and the flag's marker, and whether the
//! nodes get extra time. This module only carries that out, in an order that survives a crash:
//! [`prepare`] writes to the disk, [`launch`] starts the member, and [`finish`] commits the pause.
//!
//! A refused start leaves the raft data unchanged, so the operator can still try another remedy.
//! `docs/design/membership.md` has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::config::ManagerConfig;
use super::error::ManagerError;
use super::join::{self, ADMITTED_MARKER, Admission, Joiner};
use super::probe::probe_all;
use super::recovery::Preview;
use super::recovery::stored_fence::StoredFence;
use super::restore::begin_restore;
use super::verify::{self, verifier};
use crate::api::admin::{Actor, LogEnd};
use crate::api::pair;
use crate::api::types::Node;
use crate::api::types::RaftMember;
use crate::identity::enroll::join::JoinStage;
use crate::raft::membership::epoch::{Epoch, new_epoch_id};
use crate::raft::membership::recovery::members_at_end;
use crate::raft::membership::start_mode::{
    self, Choice, Grace, LocalLog, OpaquePeer, Pause, PeerReport, RaftData, RecoveryRequest,
    StartError, StartFacts, StartMode, Startup,
};
use crate::raft::transport::handshake::{self, Capabilities, Hello, PeerDirectory};
use crate::raft::{self, Handle, Transport};
use crate::runtime::blocking;
use crate::services::keys::autolock;
use crate::services::model::history::{self, ClusterEvent};
use crate::services::model::restore;
use crate::services::rpc::dispatcher::ColdStart;
use crate::services::server::InterimServer;
use crate::storage::dir::safety::{Marker, PendingJoin, PendingPause};
use crate::storage::dir::{ballast, quarantine};
use crate::storage::log::{Identity, RESTORED_MARKER, RaftLog};
use crate::storage::snapshot::Incoming;
use crate::storage::{RaftStoreOptions, RaftStores, Store, StoreError};

/// The probe timeout of an ordinary start. An unresponsive peer delays the start by this much.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The probe timeout of a forced start, or of a start at a new address. It is longer because a slow
/// peer must not be taken for a lost one: a forced start would split the cluster, and a cloned VM
/// would run beside its original under the same raft ID.
const RECOVERY_PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval between probes while a forced start waits for the peers to lose or elect a leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The time a member has to apply its log and elect itself after a forced recovery.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// A running raft member and its state.
pub(crate) struct StartedMember {
    pub member: Handle,
    pub store: Store,
    /// The receiver of snapshots from other members.
    pub incoming: Arc<Incoming>,
    pub directory: Arc<PeerDirectory>,
    pub fence: StoredFence,
    /// Whether the member has yet to catch up after a join.
    pub joined: bool,
    /// Set if nodes get extra time before they are marked down; see [`Grace`].
    pub cold_start: Option<ColdStart>,
}

/// The open raft data.
struct OpenData {
    log: RaftLog,
    store: Store,
    /// The members at the end of the log, or in the leader's response to a join.
    members: Vec<RaftMember>,
}

/// Opens the raft data, prepares it as the start mode requires, and starts the member.
pub(crate) async fn start_member(
    config: &ManagerConfig,
    request: Option<RecoveryRequest>,
) -> Result<StartedMember, ManagerError> {
    for path in quarantine::foreign_entries(&config.state_dir) {
        tracing::warn!(path = %path.display(), "ignoring unknown entry in the raft directory");
    }

    // Announce a forced recovery before opening the data, which can be slow, so that another
    // manager that attempts one sees ours.
    let opening = request.map(|_| announce_recovery(config, 0, LogEnd::default()));
    let mut stubs: Vec<InterimServer> = opening.transpose()?.into_iter().collect();

    // The block catches early returns, so that the announcing servers are always stopped below.
    let started = async {
        let data = match open(config).await {
            Err(error) if !error.is_corruption() => return Err(error),
            data => data,
        };
        let condition = describe_data(config, &data)?;

        // Now that the end of the log is known, replace the announcement. The new server starts
        // before the old one stops, so that a probing peer always gets an answer.
        let opening = stubs.pop();
        if let (Some(_), RaftData::Intact(LocalLog { raft_id, last, .. })) = (request, condition) {
            let end = LogEnd {
                term: last.term,
                index: last.index,
            };
            stubs.push(announce_recovery(config, raft_id, end)?);
        }
        if let Some(stub) = opening {
            stub.stop().await;
        }

        choose_and_start(config, request, data, condition).await
    }
    .await;

    for stub in stubs {
        stub.stop().await;
    }
    started
}

/// Starts a server that tells probing peers that this manager is forcing a recovery.
///
/// If an operator forces two survivors at once, each would otherwise take the other for lost, and
/// both would create a cluster. Instead they compare the `end` of their logs, and the manager with
/// the earlier log gives up. `raft_id` is 0 until the data is open and the end is known.
///
/// We announce a last index of 0 whatever the log holds. Ordinary members defer their election to a
/// peer with a longer log, and this manager is not going to stand in that election.
fn announce_recovery(
    config: &ManagerConfig,
    raft_id: u64,
    end: LogEnd,
) -> Result<InterimServer, ManagerError> {
    let announcement = Capabilities {
        recovering: Some(end),
        ..capabilities(config, raft_id, 0)
    };
    let stub = join::start_stub(&config.remote, &config.security, announcement, None);
    Ok(stub?)
}

/// Chooses how to start, and does so. Corrupt `data` is passed in as an error, because the remedy
/// depends on the probes: rejoin if a peer responds, and otherwise salvage.
async fn choose_and_start(
    config: &ManagerConfig,
    request: Option<RecoveryRequest>,
    data: Result<OpenData, ManagerError>,
    condition: RaftData,
) -> Result<StartedMember, ManagerError> {
    let dir = &config.state_dir;
    let members = data.as_ref().map(|data| data.members.clone());
    let members = members.unwrap_or_default();
    let pending_join = PendingJoin::read(dir)?;

    // Verify the database before probing. Verification reads everything, and if it came second, the
    // other managers could return and elect a leader after we had found them lost.
    let (data, preview) = match (data, request, condition) {
        (Ok(data), Some(_), RaftData::Intact(_)) => {
            tracing::info!("verifying the database");
            let dir = dir.clone();
            blocking(move || {
                let preview = Preview::new(&dir, &data.log, &data.store);
                (Ok(data), preview)
            })
            .await
        }
        (data, ..) => (data, Err(ManagerError::from(StartError::NothingToRecover))),
    };

    let (startup, mut peers) =
        match probe_and_choose(config, request, condition, &members, pending_join).await {
            Ok(choice) => choice,
            Err(refusal) => return Err(explain_refusal(config, &refusal, data)),
        };
    tracing::info!(mode = ?startup.mode, "starting raft member");

    // The probes concern this manager's former identity, and must not raise the fence again.
    if startup.clears_fence {
        peers.clear();
    }

    let data = prepare(config, &startup, data?, preview).await?;
    let mut started = launch(config, data, &peers).await?;
    started.cold_start = cold_start(config, startup.grace, members);
    finish(config, &startup, &started).await?;
    Ok(started)
}

/// Writes the raft data and the markers for `startup`. Only a forced recovery uses `preview`.
async fn prepare(
    config: &ManagerConfig,
    startup: &Startup,
    data: OpenData,
    preview: Result<Preview, ManagerError>,
) -> Result<OpenData, ManagerError> {
    let dir = &config.state_dir;

    // Refuse damaged or incomplete data before the first write. A pending pause would outlive the
    // refusal, and act at the next ordinary start.
    let preview = match (&startup.mode, preview) {
        (StartMode::Force { .. }, Err(error)) => return Err(error),
        (_, preview) => preview,
    };

    // The marker comes first, because a forced recovery removes the log's own mark of a restore. If
    // we crashed between that and the commit of the pause, the next start would otherwise serve the
    // old state. A marker that is already set keeps its value.
    match startup.pause {
        Pause::Set => PendingPause::read(dir)?.unwrap_or_default().write(dir)?,
        Pause::Clear => Marker::PausePending.clear(dir)?,
        Pause::Keep => {}
    }

    let data = match &startup.mode {
        StartMode::Bootstrap => bootstrap(config, data)?,
        StartMode::Join(addr) => join(config, data, addr.as_deref()).await?,
        StartMode::Force { detached } => {
            force_new_cluster(config, data, preview?, *detached).await?
        }
        StartMode::Resume => data,
    };

    // The fence goes only now that this manager has a new raft ID. If the file stayed and were
    // damaged, it would fence the new member too.
    if startup.clears_fence {
        Marker::Fence.clear(dir)?;
    }
    if startup.marks_flag_used {
        mark_force_flag_used(config, &startup.mode)?;
    }
    if startup.mode != StartMode::Bootstrap {
        log_ignored_bootstrap_flags(config);
    }

    ballast::reserve(dir.path());
    Ok(data)
}

/// Returns the dispatcher's form of `grace`. `members` are those from before the start.
fn cold_start(config: &ManagerConfig, grace: Grace, members: Vec<RaftMember>) -> Option<ColdStart> {
    match grace {
        Grace::None => None,
        Grace::NoLeader => Some(ColdStart::default()),
        Grace::LostManagers => {
            let credentials = config.security.current();
            let node_ids = members.into_iter().map(|member| member.node_id);
            let lost = node_ids.filter(|id| id != credentials.node_id());
            Some(ColdStart::after_recovery(lost.collect()))
        }
    }
}

/// Takes the steps that need a running member, and must be done before anything is served.
async fn finish(
    config: &ManagerConfig,
    startup: &Startup,
    started: &StartedMember,
) -> Result<(), ManagerError> {
    let is_forced = matches!(startup.mode, StartMode::Force { .. });
    if is_forced {
        await_leadership(&started.member).await?;
    }

    if let Some(pending) = PendingPause::read(&config.state_dir)? {
        commit_pending_pause(config, &started.member, &started.store, pending).await?;
    }

    if is_forced {
        record_recovery(config, &started.store).await;
    }
    Ok(())
}

/// Adds a forced recovery to the history, with this host as its actor. A failure, as on a full disk,
/// is only logged, because the cluster needs its manager more than it needs the record.
async fn record_recovery(config: &ManagerConfig, store: &Store) {
    let actor = Actor {
        node_id: config.security.current().node_id().to_owned(),
        ..Actor::default()
    };
    let write =
        store.update(|tx| history::record_event(tx, ClusterEvent::ForcedRecovery, Some(actor)));
    if let Err(error) = await_write("writing the history", write).await {
        tracing::warn!(%error, "cannot record the forced recovery");
    }
}

/// Waits for a write of a member that has just elected itself. `step` names it in the error.
async fn await_write(
    step: &'static str,
    write: impl Future<Output = Result<(), StoreError>>,
) -> Result<(), ManagerError> {
    let result = tokio::time::timeout(LEADER_TIMEOUT, write).await;
    Ok(result.map_err(|error| ManagerError::Ended(step, error.to_string()))??)
}

/// Turns a refusal to start into the error for the operator, with its remedy if there is one.
fn explain_refusal(
    config: &ManagerConfig,
    refusal: &StartError,
    data: Result<OpenData, ManagerError>,
) -> ManagerError {
    // Prefer the error from opening the data, which names the corrupt file.
    let error: ManagerError = match (data, refusal) {
        (Err(corruption), StartError::Corrupt { .. }) => corruption,
        _ => refusal.clone().into(),
    };

    match refusal.remedy() {
        Some(remedy) => error.advise(remedy, config.state_dir.path()),
        None => error,
    }
}

/// Keeps a `--force-new-cluster` that was left in the unit from acting at every restart.
///
/// If we crash before writing the marker, the next start repeats the recovery. That is safe: the
/// new cluster has accepted no writes.
fn mark_force_flag_used(config: &ManagerConfig, mode: &StartMode) -> Result<(), ManagerError> {
    Marker::ForceFlagUsed.set(&config.state_dir, "")?;
    if *mode == StartMode::Resume {
        tracing::warn!("--force-new-cluster not used: the cluster has a leader; remove the flag");
    }
    Ok(())
}

/// Pauses the cluster after a restore. The marker is cleared last, so that the next start repeats
/// the pause if we crash here.
async fn commit_pending_pause(
    config: &ManagerConfig,
    member: &Handle,
    store: &Store,
    pending: PendingPause,
) -> Result<(), ManagerError> {
    let node_id = config.security.current().node_id().to_owned();
    pause(member, store, &node_id).await?;
    keep_unlock_key(config, store).await?;
    if let Some(backup_unix_s) = pending.archive_unix_s {
        hold_pause(store, backup_unix_s).await?;
    }

    Marker::PausePending.clear(&config.state_dir)?;
    Ok(())
}

/// Pauses a cluster that starts from older state, before this manager accepts any call.
async fn pause(member: &Handle, store: &Store, node_id: &str) -> Result<(), ManagerError> {
    await_leadership(member).await?;
    fail::fail_point!("manager::pause");

    let node = store.view(|view| view.get::<Node>(node_id))?;
    let engine_id = node.as_deref().and_then(pair::engine_id);
    await_write(
        "pausing the restored cluster",
        begin_restore(store, engine_id),
    )
    .await?;

    tracing::info!(
        next = "swarmctl cluster resume",
        "restored cluster is paused"
    );
    Ok(())
}

/// Keeps the restored cluster from returning to an unlock key that its backup no longer needed.
async fn keep_unlock_key(config: &ManagerConfig, store: &Store) -> Result<(), ManagerError> {
    let kek = config.security.key_file().kek();
    let write = store.update(|tx| autolock::keep_key_of_backup(tx, &kek));
    await_write("storing the unlock key of the backup", write).await
}

/// Leaves the end of the pause to the operator; see [`restore::hold`].
async fn hold_pause(store: &Store, backup_unix_s: i64) -> Result<(), ManagerError> {
    let write = store.update(|tx| restore::hold(tx, backup_unix_s));
    await_write("pausing the restored cluster", write).await
}

fn log_ignored_bootstrap_flags(config: &ManagerConfig) {
    if config.autolock && config.security.key_file().kek().key().is_none() {
        tracing::warn!(
            remedy = "swarmctl cluster update --autolock",
            "--autolock not used: the cluster already exists"
        );
    }
    if !config.network.default_address_pool.is_empty() {
        tracing::info!("--default-addr-pool not used: the cluster already exists");
    }
}

/// Opens the raft data, and checks that it belongs to this node.
async fn open(config: &ManagerConfig) -> Result<OpenData, ManagerError> {
    let ring = config
        .security
        .key_file()
        .data_keys()
        .map_err(ManagerError::key)?;
    let credentials = config.security.current();
    let dir = config.state_dir.clone();
    let options = RaftStoreOptions {
        cluster_id: Some(credentials.cluster_id().to_owned()),
        ..Default::default()
    };

    blocking(move || {
        quarantine::resume(&dir)?;
        let RaftStores { db, log, .. } = RaftStores::open(&dir, &ring, &options)?;
        if let Some(owner) = log
            .identity()
            .filter(|owner| owner.node_id != credentials.node_id())
        {
            return Err(ManagerError::DataOfOtherNode(owner.node_id.clone()));
        }

        // Take the members from the end of the log, which may have changes that the store has not
        // applied.
        verify::verify_after_abort(&dir, &db)?;
        let store = Store::open(db)?;
        let members = members_at_end(&log, &store.membership(), store.applied())?;
        let members = members.members().cloned().collect();
        Ok(OpenData {
            log,
            store,
            members,
        })
    })
    .await
}

/// Summarizes the raft data for [`start_mode::choose`].
fn describe_data(
    config: &ManagerConfig,
    data: &Result<OpenData, ManagerError>,
) -> Result<RaftData, ManagerError> {
    let Ok(OpenData {
        log,
        store,
        members,
    }) = data
    else {
        return Ok(RaftData::Corrupt);
    };

    // Ask the log too. The store is not synced at each write, so after a power cut it may be empty
    // although the log has committed entries. Such a manager must resume, not create a cluster.
    let committed = log.hard_state().commit.max(store.applied());
    let Some(identity) = log.identity().filter(|_| committed > 0) else {
        return Ok(RaftData::Empty);
    };

    let advertise = config.advertise.to_string();
    let others = members
        .iter()
        .filter(|member| member.node_id != identity.node_id);
    Ok(RaftData::Intact(LocalLog {
        epoch: log.epoch()?.id,
        raft_id: identity.raft_id,
        last: log.last(),
        other_members: others.count(),
        restored: log.marker(RESTORED_MARKER)?.is_some(),
        new_address: !members.is_empty() && members.iter().all(|member| member.addr != advertise),
    }))
}

/// Probes the known managers until a start can be chosen, and returns that choice with the peers'
/// last reports. A forced recovery takes several rounds, since the peers may be in an election.
async fn probe_and_choose(
    config: &ManagerConfig,
    request: Option<RecoveryRequest>,
    data: RaftData,
    members: &[RaftMember],
    pending_join: Option<PendingJoin>,
) -> Result<(Startup, Vec<PeerReport>), StartError> {
    let rejoin_addr = pending_join.as_ref().and_then(|join| join.addr.as_deref());
    let mut addrs: BTreeSet<String> = config.managers.iter().cloned().collect();
    addrs.extend(members.iter().map(|member| member.addr.clone()));
    addrs.extend(rejoin_addr.map(str::to_owned));
    // Do not probe ourselves. An advertised address of another host is probed, though: if this
    // state directory is a copy, the original manager may be running there.
    if is_local(config.advertise.ip()) {
        addrs.remove(&config.advertise.to_string());
    }

    // Wait longer in a forced recovery or at a new address. Overlooking a slow peer could split the
    // cluster, or let a cloned host run beside its original.
    let has_moved = matches!(data, RaftData::Intact(log) if log.new_address);
    let timeout = if request.is_none() && !has_moved {
        PROBE_TIMEOUT
    } else {
        RECOVERY_PROBE_TIMEOUT
    };

    let is_member = |addr: &str| members.iter().any(|member| member.addr == addr);
    let start = Instant::now();
    loop {
        let waited = start.elapsed();
        let mut responses = probe_all(&config.security, &Hello::default(), &addrs, timeout).await;
        // An Engine's response does not say which member it is. Keep only the responses from
        // members' addresses, or an Engine with two addresses would count twice towards the quorum.
        let opaque = &mut responses.opaque;
        opaque.retain(|addr, peer| *peer != OpaquePeer::Engine || is_member(addr));

        let facts = StartFacts {
            request,
            data,
            can_bootstrap: config.can_bootstrap,
            pending_join: pending_join.as_ref(),
            responses: &responses,
            waited,
            election_timeout: config.election_timeout(),
        };
        match start_mode::choose(&facts)? {
            Choice::Start(startup) => return Ok((startup, responses.peers)),
            Choice::Wait => tokio::time::sleep(PROBE_INTERVAL).await,
        }
    }
}

/// Returns whether `ip` belongs to this host, or true if that cannot be determined.
fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback()
        || if_addrs::get_if_addrs()
            .map_or(true, |all| all.iter().any(|interface| interface.ip() == ip))
}

/// Writes the log of a new cluster, whose only member is this manager.
fn bootstrap(config: &ManagerConfig, mut data: OpenData) -> Result<OpenData, ManagerError> {
    let credentials = config.security.current();
    let addr = config.advertise.to_string();
    raft::bootstrap(
        &mut data.log,
        credentials.node_id(),
        credentials.cluster_id(),
        &addr,
    )?;

    // If we crash before this write, the next start resumes in epoch 0. That is safe: an epoch only
    // has to differ from the later epochs of the same cluster.
    data.log.set_epoch(&Epoch::new(new_epoch_id()))?;
    Ok(data)
}

/// Asks a leader to admit this manager, through `addr` or else any known manager. The log must have
/// no committed entries.
///
/// We store the raft ID before sending it. If the response is lost or we crash, the next start
/// repeats the request with the same ID, and the leader does not add a second member.
async fn join(
    config: &ManagerConfig,
    mut data: OpenData,
    addr: Option<&str>,
) -> Result<OpenData, ManagerError> {
    let pending = PendingJoin {
        addr: addr.map(str::to_owned),
    };
    pending.write(&config.state_dir)?;

    let raft_id = data
        .log
        .identity()
        .map_or_else(raft::new_raft_id, |own| own.raft_id);
    store_raft_id(config, &mut data.log, raft_id)?;

    let mut managers = addr.map_or_else(|| config.managers.clone(), |addr| vec![addr.to_owned()]);
    managers.retain(|addr| *addr != config.advertise.to_string());
    let was_admitted = data.log.marker(ADMITTED_MARKER)?.is_some();
    let joiner = Joiner {
        security: &config.security,
        remote: &config.remote,
        advertise: config.advertise,
        capabilities: capabilities(config, raft_id, data.log.last_index()),
        allow_engine_managers: config.allow_engine_managers,
        log: Some(&mut data.log),
        stop: &config.stop,
    };

    let rounds = if was_admitted { 1 } else { join::ROUNDS_MAX };
    let admission = match join::join(joiner, &managers, rounds).await {
        // In an earlier start, a group with Engines admitted this manager as a voter. If that made
        // a group of two, it has no quorum to answer us until we run. So start without an answer.
        Err(error) if was_admitted && !error.is_permanent() => {
            tracing::info!("resuming an earlier admission");
            return Ok(data);
        }
        admission => admission?,
    };
    fail::fail_point!("join::responded");

    // Entries that were received under another raft ID or epoch cannot be kept.
    let id_or_epoch_changed =
        admission.raft_id != raft_id || admission.epoch.id != data.log.epoch()?.id;
    if id_or_epoch_changed && data.log.last_index() > 0 {
        return Err(ManagerError::Removed);
    }
    store_admission(config, data, admission).await
}

fn capabilities(config: &ManagerConfig, raft_id: u64, last_index: u64) -> Capabilities {
    let credentials = config.security.current();
    handshake::local_capabilities(credentials.node_id(), raft_id, last_index, config.raft_tick)
}

/// Stores this manager's raft ID and the epoch of the group that admitted it.
///
/// Also adopts the group's unlock key, which may differ from ours if the group was restored from a
/// backup. Only a leader can tell us that key, so we skip it if the group needs our vote to have a
/// leader.
async fn store_admission(
    config: &ManagerConfig,
    mut data: OpenData,
    admission: Admission,
) -> Result<OpenData, ManagerError> {
    store_raft_id(config, &mut data.log, admission.raft_id)?;
    data.log.set_epoch(&admission.epoch)?;
    config.security.set_epoch(Some(admission.epoch.id));

    // Engines do not announce their addresses, so save them for a restart during the catch-up.
    if config.allow_engine_managers {
        let members = admission.members.iter();
        let addrs: BTreeMap<_, _> = members.map(|peer| (peer.raft_id, &peer.addr)).collect();
        let json = serde_json::json!(addrs).to_string();
        data.log.set_marker(ADMITTED_MARKER, Some(&json))?;
    }
    fail::fail_point!("join::admitted");

    if !admission.is_needed_for_quorum {
        join::adopt_unlock_key(&config.security, &admission).await?;
    }

    tracing::info!(
        raft_id = format!("{:x}", admission.raft_id),
        members = admission.members.len(),
        "joined the raft group"
    );
    JoinStage::Snapshot.begin();
    data.members = admission.members;
    Ok(data)
}

fn store_raft_id(
    config: &ManagerConfig,
    log: &mut RaftLog,
    raft_id: u64,
) -> Result<(), ManagerError> {
    let credentials = config.security.current();
    let addr = config.advertise.to_string();
    let identity = Identity::new(
        raft_id,
        credentials.node_id(),
        credentials.cluster_id(),
        &addr,
    );

    match log.identity() {
        None => log.claim(identity, &Default::default(), &[])?,
        Some(stored) if stored.raft_id != raft_id => log.set_identity(identity)?,
        Some(_) => {}
    }
    Ok(())
}

/// Makes this manager the only member of a new epoch. `detached` marks a drill: a backup runs
/// beside its live cluster, and must not fence that cluster's managers.
async fn force_new_cluster(
    config: &ManagerConfig,
    mut data: OpenData,
    preview: Preview,
    detached: bool,
) -> Result<OpenData, ManagerError> {
    if detached {
        tracing::warn!("original cluster is still running; starting the backup as a separate copy");
    }

    let addr = config.advertise.to_string();
    blocking(move || {
        fail::fail_point!("manager::force");
        for line in preview.to_string().lines() {
            tracing::info!("{line}");
        }

        preview.plan.execute(&mut data.log, &addr, detached)?;
        tracing::info!("forced a new cluster");
        data.members.clear();
        Ok(data)
    })
    .await
}

/// Starts the raft member. The member is fenced, and so takes part in no election, if it was fenced
/// before or if one of `peers` has been recovered without it.
async fn launch(
    config: &ManagerConfig,
    data: OpenData,
    peers: &[PeerReport],
) -> Result<StartedMember, ManagerError> {
    let OpenData {
        log,
        store,
        members,
    } = data;
    let raft_id = log.identity().map_or(0, |identity| identity.raft_id);
    let directory = Arc::new(PeerDirectory::new(
        log.epoch()?,
        raft_id,
        config.advertise.to_string(),
    ));
    config.security.set_epoch(Some(directory.epoch().id));

    // Engines do not announce their address, so start with the listed ones.
    for member in &members {
        directory.record_address(member.raft_id, &member.addr);
    }

    // A joiner that restarts while it catches up has only the beginning of the log, which may list
    // neither the joiner nor today's leader. To answer that leader, use the addresses that were
    // saved at the admission.
    if members.iter().all(|member| member.raft_id != raft_id)
        && let Some(json) = log.marker(ADMITTED_MARKER)?
    {
        let addrs: BTreeMap<u64, String> = serde_json::from_str(&json).unwrap_or_default();
        for (peer, addr) in addrs {
            directory.record_address(peer, &addr);
        }
    }

    // Settle the fence before raft starts, so that a fenced member never votes.
    let mut stored =
        StoredFence::load(config.state_dir.clone(), directory.epoch().clone(), raft_id);
    stored.fence.observe(false, peers);
    stored.save().await;

    let joined = Marker::JoinPending.is_set(&config.state_dir)?;
    let incoming = Arc::new(Incoming::new(config.state_dir.clone(), store.clone()));
    let mut raft_config = raft::Config::new(raft_id, config.state_dir.path().to_owned());
    raft_config.tick = config.raft_tick;
    raft_config.heartbeat_ticks = config.heartbeat_ticks as usize;
    raft_config.election_ticks = config.election_ticks as usize;
    raft_config.is_fenced = stored.fence.record().is_raised();
    raft_config.incoming = Some(incoming.clone());
    raft_config.verify = verifier(config, store.clone());
    raft_config.on_apply_failure = Arc::new({
        let dir = config.state_dir.view();
        let store = store.clone();
        move || verify::prepare_abort(&dir, &store)
    });

    // The member and its transport need each other, so the transport gets the member's handle
    // afterwards.
    let (transport, attach) = Transport::new(
        directory.clone(),
        config.security.clone(),
        store.clone(),
        config.raft_runtime.clone(),
    );
    let machine = store.clone();
    let member =
        blocking(move || raft::start(raft_config, log, machine, Box::new(transport))).await?;
    attach.attach(&member);

    Ok(StartedMember {
        member,
        store,
        incoming,
        directory,
        fence: stored,
        joined,
        cold_start: None,
    })
}

/// Waits until the member accepts writes after a forced recovery.
async fn await_leadership(member: &Handle) -> Result<(), ManagerError> {
    let mut leadership = member.leadership();
    tokio::select! {
        Ok(_) = leadership.wait_for(|state| state.term().is_some()) => return Ok(()),
        end = member.ended() => end?,
        () = tokio::time::sleep(LEADER_TIMEOUT) => {}
    }

    Err(ManagerError::Ended(
        "forced recovery",
        "member did not become leader".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A copy of a state directory finds its original only by a probe of the advertised address.
    #[test]
    fn only_the_addresses_of_this_host_are_local() {
        // An interface may go away meanwhile, such as the bridge of a container network.
        let interfaces = || if_addrs::get_if_addrs().unwrap();
        for ip in interfaces().iter().map(|interface| interface.ip()) {
            let is_gone = || interfaces().iter().all(|interface| interface.ip() != ip);
            assert!(is_local(ip) || is_gone(), "{ip}");
        }
        assert!(is_local([127, 0, 0, 2].into()));
        assert!(!is_local([203, 0, 113, 77].into()));
    }
}
