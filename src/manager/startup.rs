//! Starting the raft member.
//!
//! Startup opens the local data, probes the known managers, lets [`start_mode::choose`] pick a
//! mode, and runs the function for that mode. A refused start leaves the raft data unchanged. The
//! glossary in `ARCHITECTURE.md` defines epoch, fork point, quarantine and rollback.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::config::ManagerConfig;
use super::error::ManagerError;
use super::join::{self, ADMITTED_MARKER, Admission, JoinGroupError, Joiner, RaftIdPolicy};
use super::probe::{Responses, probe_all};
use super::verify::verifier;
use crate::api::admin::VerifyRequest;
use crate::api::types::RaftMember;
use crate::identity::enroll::join::JoinStage;
use crate::raft::membership::epoch::{Epoch, new_epoch_id};
use crate::raft::membership::recovery::members_at;
use crate::raft::membership::start_mode::{
    self, JoinTarget, LocalLog, OpaquePeer, RaftData, RecoveryRequest, StartError, StartFacts,
    StartMode,
};
use crate::raft::transport::handshake::{self, Hello, PeerDirectory};
use crate::raft::transport::verify_manager;
use crate::raft::{self, ForcePlan, Handle, ROLLBACK_MARKER, Transport};
use crate::runtime::blocking;
use crate::storage::dir::quarantine::{self, Kind};
use crate::storage::dir::safety::{EpochHistory, OneShotFlag};
use crate::storage::log::{FORCED_MARKER, Identity, RESTORED_MARKER, RaftLog};
use crate::storage::snapshot::Incoming;
use crate::storage::{RaftStoreOptions, RaftStores, Store};

/// The probe timeout of an ordinary start. An unresponsive peer delays the start by this much.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The probe timeout with a recovery flag or at a new address, where overlooking a slow peer causes
/// a split brain or lets a copied state directory run beside its original.
const RECOVERY_PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval between probes while a forced start waits for the peers to lose or elect a leader.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The time a member has to apply its log and elect itself after a forced recovery.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Rounds over the known managers before a rejoin fails.
const REJOIN_ROUNDS: usize = 2;

/// A running raft member and its state.
pub struct StartedMember {
    pub member: Handle,
    pub store: Store,
    /// The spool for snapshots from other members.
    pub incoming: Arc<Incoming>,
    pub directory: Arc<PeerDirectory>,
    pub history: EpochHistory,
    /// Whether the member joined in this start and has yet to catch up.
    pub joined: bool,
    /// The quarantined copy that is superseded once the member has caught up.
    pub covered_copy: Option<PathBuf>,
}

/// The open raft data.
struct OpenData {
    log: RaftLog,
    store: Store,
    /// The members at the end of the log, or in the leader's response to a join.
    members: Vec<RaftMember>,
}

/// Opens the raft data, prepares it as the start mode requires, and starts the member.
pub async fn start_member(config: &ManagerConfig) -> Result<StartedMember, ManagerError> {
    for path in quarantine::foreign_entries(&config.state_dir) {
        tracing::warn!(path = %path.display(), "ignoring unknown entry in the raft directory");
    }
    let mut data = match open(config).await {
        Err(error) if !error.is_corruption() => return Err(error),
        data => data,
    };
    let request = requested_recovery(config, data.as_mut().ok())?;
    let (data_state, addrs) = describe_data(config, &data)?;
    let members = data
        .as_ref()
        .map(|data| data.members.clone())
        .unwrap_or_default();
    let history = EpochHistory::load(&config.state_dir)?;
    let mode = match choose_mode(config, request, data_state, &history, &members, addrs).await {
        // The error from opening names the corrupt file.
        Err(error @ StartError::Corrupt) => {
            return Err(with_used_flag_hint(
                config,
                data.err().unwrap_or(error.into()),
            ));
        }
        mode => mode?,
    };
    tracing::info!(?mode, "starting raft member");
    if let StartMode::Rejoin(JoinTarget::Peer { addr, epoch }) = &mode {
        // `--rejoin` skips this: it is an explicit command, and its copy outlives a demotion.
        if request == RecoveryRequest::None {
            verify_successor(config, addr, *epoch).await?;
        }
        // The peer's epoch covers the whole local log, so trust its managers from now on. They may
        // demote this node instead of admitting it.
        config.security.set_epoch(Some(*epoch));
    }
    let mut covered_copy = None;
    let data = match &mode {
        StartMode::Bootstrap => bootstrap(config, data?)?,
        StartMode::Join(target) => join(config, data?, target, &history).await?,
        StartMode::Resume => data?,
        StartMode::Force { detached } => force_new_cluster(config, data?, *detached).await?,
        StartMode::Rejoin(target) => {
            let (data, copy) = rejoin(config, data, target, &history, request).await?;
            covered_copy = copy;
            data
        }
    };
    if request == RecoveryRequest::Rejoin {
        OneShotFlag::Rejoin.mark_used(&config.state_dir)?;
    }
    if mode != StartMode::Bootstrap {
        log_ignored_bootstrap_flags(config);
    }
    let joined = matches!(mode, StartMode::Join(_) | StartMode::Rejoin(_));
    let started = launch(config, data, joined, covered_copy).await?;
    if let StartMode::Force { .. } = mode {
        await_leadership(&started.member).await?;
    }
    Ok(started)
}

/// Extends a corruption error with a hint if a recovery flag is given but was already used.
fn with_used_flag_hint(config: &ManagerConfig, error: ManagerError) -> ManagerError {
    let flags = [
        (OneShotFlag::Rejoin, config.rejoin),
        (OneShotFlag::AcceptLogLoss, config.accept_log_loss),
    ];
    for (flag, is_given) in flags {
        if is_given && flag.is_disarmed(&config.state_dir).unwrap_or_default() {
            return ManagerError::FlagUsed {
                error: error.into(),
                flag,
                rearm: flag.rearm_command(config.state_dir.path()),
            };
        }
    }
    error
}

/// Has a manager of the successor `epoch` verify its files before the local data is given up for
/// them. A corrupt manager cannot send a snapshot, and may be the only member of its epoch.
async fn verify_successor(
    config: &ManagerConfig,
    addr: &str,
    epoch: u64,
) -> Result<(), ManagerError> {
    tracing::info!(addr, "verifying the recovered cluster before rejoining");
    let hello = Hello {
        epoch,
        ..Hello::default()
    };
    let request = hello.request(VerifyRequest {
        require_voter: true,
    });
    let verification = verify_manager(&config.security, addr, request);
    let result = config.stop.run_until_cancelled(verification).await;
    let result = result.ok_or(ManagerError::Rejoin(JoinGroupError::Stopped))?;
    result.map_err(|reason| ManagerError::UnverifiedSuccessor {
        addr: addr.to_owned(),
        reason,
    })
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
        accept_log_loss: config.accept_log_loss && !OneShotFlag::AcceptLogLoss.is_disarmed(&dir)?,
        ..Default::default()
    };
    blocking(move || {
        quarantine::resume(&dir)?;
        let RaftStores { db, log, loss, .. } = RaftStores::open(&dir, &ring, &options)?;
        if let Some(loss) = loss {
            tracing::warn!(%loss, "accepted raft log loss");
        } else if options.accept_log_loss {
            tracing::warn!("raft log is intact; --accept-log-loss now counts as used");
        }
        if options.accept_log_loss {
            OneShotFlag::AcceptLogLoss.mark_used(&dir)?;
        }
        if let Some(owner) = log
            .identity()
            .filter(|owner| owner.node_id != credentials.node_id())
        {
            return Err(ManagerError::DataOfOtherNode(owner.node_id.clone()));
        }
        let store = Store::open(db)?;
        let members = members_at(&log, &store.membership(), store.applied(), log.last_index())?;
        Ok(OpenData {
            log,
            store,
            members,
        })
    })
    .await
}

/// Returns the recovery flag that acts in this start.
fn requested_recovery(
    config: &ManagerConfig,
    data: Option<&mut OpenData>,
) -> Result<RecoveryRequest, ManagerError> {
    // A flag that has left its marker in the log acted in an earlier start, which then crashed.
    let already_acted = match data {
        Some(data) => move_used_flag_markers(config, &mut data.log)?,
        None => Vec::new(),
    };
    let (request, flag) = if config.force_new_cluster {
        (
            RecoveryRequest::ForceNewCluster,
            OneShotFlag::ForceNewCluster,
        )
    } else if config.rejoin {
        (RecoveryRequest::Rejoin, OneShotFlag::Rejoin)
    } else {
        return Ok(RecoveryRequest::None);
    };
    // A claimed flag is one that this process has disarmed on disk. It still acts in this start.
    let is_claimed = config.claimed_flag == Some(flag) && !already_acted.contains(&flag);
    let is_armed = is_claimed || !flag.is_disarmed(&config.state_dir)?;
    Ok(if is_armed {
        request
    } else {
        RecoveryRequest::None
    })
}

/// Moves the record of a used `--force-new-cluster` from the log, where it is written atomically
/// with its effect, to the `safety/` directory, which outlives the log. Returns the flag if it did.
fn move_used_flag_markers(
    config: &ManagerConfig,
    log: &mut RaftLog,
) -> Result<Vec<OneShotFlag>, ManagerError> {
    if log.marker(FORCED_MARKER)?.is_none() {
        return Ok(Vec::new());
    }
    let flag = OneShotFlag::ForceNewCluster;
    flag.mark_used(&config.state_dir)?;
    if !config.force_new_cluster {
        flag.mark_omitted(&config.state_dir)?;
    }
    log.set_marker(FORCED_MARKER, None)?;
    Ok(vec![flag])
}

/// Returns the condition of the raft data and the addresses to probe.
fn describe_data(
    config: &ManagerConfig,
    data: &Result<OpenData, ManagerError>,
) -> Result<(RaftData, BTreeSet<String>), ManagerError> {
    let mut addrs: BTreeSet<String> = config.managers.iter().cloned().collect();
    let Ok(OpenData {
        log,
        store,
        members,
    }) = data
    else {
        return Ok((RaftData::Corrupt, addrs));
    };
    // After a power loss the store may be empty although the log has committed entries.
    let committed = log.hard_state().commit.max(store.applied());
    let Some(identity) = log.identity().filter(|_| committed > 0) else {
        return Ok((RaftData::Empty, addrs));
    };
    let epoch = log.epoch()?;
    let advertise = config.advertise.to_string();
    let local = LocalLog {
        epoch: epoch.id,
        raft_id: identity.raft_id,
        last: log.last(),
        sole_member: members
            .iter()
            .all(|member| member.raft_id == identity.raft_id),
        restored: log.marker(RESTORED_MARKER)?.is_some(),
        new_address: members.iter().all(|member| member.addr != advertise),
    };
    addrs.extend(members.iter().map(|member| member.addr.clone()));
    if config.rejoin {
        addrs.extend(epoch.former_members.into_iter().map(|member| member.addr));
    }
    Ok((RaftData::Intact(local), addrs))
}

/// Probes `addrs` and chooses the start mode. A forced start probes again until the peers have had
/// time to lose or elect a leader.
async fn choose_mode(
    config: &ManagerConfig,
    request: RecoveryRequest,
    data: RaftData,
    history: &EpochHistory,
    members: &[RaftMember],
    mut addrs: BTreeSet<String>,
) -> Result<StartMode, StartError> {
    // Skip this manager's own address: this process holds that port, so no other runs there.
    if is_local(config.advertise.ip()) {
        addrs.remove(&config.advertise.to_string());
    }
    let has_moved = matches!(data, RaftData::Intact(log) if log.new_address);
    let timeout = if request == RecoveryRequest::None && !has_moved {
        PROBE_TIMEOUT
    } else {
        RECOVERY_PROBE_TIMEOUT
    };
    let is_member = |addr: &str| members.iter().any(|member| member.addr == addr);
    let hello = Hello::default();
    // Peers need up to two election timeouts to notice that they have lost the quorum.
    let election_timeout_max = config.raft_tick * config.election_ticks * 2;
    let start = Instant::now();
    loop {
        let elapsed = start.elapsed();
        let Responses { peers, mut opaque } =
            probe_all(&config.security, &hello, &addrs, timeout).await;
        // `opaque` holds the peers whose logs cannot be compared. Keep an Engine only under its
        // member address, so that it does not count twice towards the quorum.
        opaque.retain(|addr, peer| *peer != OpaquePeer::Engine || is_member(addr));
        let facts = StartFacts {
            request,
            data,
            can_bootstrap: config.can_bootstrap,
            has_join_addr: config.join_addr.is_some(),
            history,
            peers: &peers,
        };
        match start_mode::choose(&facts) {
            // The leader that a peer names may be gone already.
            Err(StartError::ClusterAlive(_)) if elapsed < election_timeout_max => {}
            // A majority without a leader may be about to elect one. Allow for one split vote.
            Ok(StartMode::Force { detached: false })
                if peers.len() > members.len() / 2 && elapsed < election_timeout_max * 2 => {}
            Ok(StartMode::Force { detached: false }) => {
                return start_mode::check_force_against_opaque(&facts, &opaque, members.len());
            }
            result => return result,
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Returns whether `ip` belongs to this host, or true if that cannot be determined.
fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback()
        || if_addrs::get_if_addrs()
            .map_or(true, |all| all.iter().any(|interface| interface.ip() == ip))
}

fn bootstrap(config: &ManagerConfig, mut data: OpenData) -> Result<OpenData, ManagerError> {
    let credentials = config.security.current();
    let addr = config.advertise.to_string();
    raft::bootstrap(
        &mut data.log,
        credentials.node_id(),
        credentials.cluster_id(),
        &addr,
    )?;
    // A crash here leaves epoch 0, which is as valid as any other first epoch.
    data.log.set_epoch(&Epoch::new(new_epoch_id()))?;
    Ok(data)
}

/// Joins with a log that has no committed entries. The raft ID is stored first, which makes the
/// request idempotent.
async fn join(
    config: &ManagerConfig,
    mut data: OpenData,
    target: &JoinTarget,
    history: &EpochHistory,
) -> Result<OpenData, ManagerError> {
    let raft_id = data
        .log
        .identity()
        .map_or_else(raft::new_raft_id, |own| own.raft_id);
    store_raft_id(config, &mut data.log, raft_id)?;
    let managers = join_addrs(config, target, history, &[]);
    let was_admitted = data.log.marker(ADMITTED_MARKER)?.is_some();
    let id_policy = RaftIdPolicy {
        requested: raft_id,
        previous: history.last_raft_id(),
    };
    let joiner = joiner(config, id_policy, Some(&mut data.log));
    let accepts_epoch = |epoch| target.accepts(epoch, history);
    let can_resume = was_admitted && *target == JoinTarget::Known;
    let rounds = if can_resume { 1 } else { join::ROUNDS_MAX };
    let admission = match join::join(joiner, &managers, &accepts_epoch, rounds).await {
        // In an earlier start, a group with Engines admitted this node as a voter. The group may
        // have no quorum to answer the request until this node runs.
        Err(error) if can_resume && !error.is_permanent() => {
            tracing::info!("resuming an earlier admission");
            return Ok(data);
        }
        admission => admission?,
    };
    fail::fail_point!("join::responded");
    EpochHistory::record_epoch(&config.state_dir, admission.epoch.id, Some(&admission.via))?;
    let id_or_epoch_changed =
        admission.raft_id != raft_id || admission.epoch.id != data.log.epoch()?.id;
    if id_or_epoch_changed && data.log.last_index() > 0 {
        return Err(ManagerError::Removed);
    }
    store_admission(config, data, admission).await
}

/// Replaces the raft data with a copy from the group.
///
/// The node takes a new raft ID, because it cannot honour the votes and acknowledgements of the
/// old one. It joins before it quarantines the data, so a rejected request changes nothing.
///
/// Also returns the path of the quarantined copy, if the group holds all its entries and no operator
/// requested the rejoin.
async fn rejoin(
    config: &ManagerConfig,
    old: Result<OpenData, ManagerError>,
    target: &JoinTarget,
    history: &EpochHistory,
    request: RecoveryRequest,
) -> Result<(OpenData, Option<PathBuf>), ManagerError> {
    let mut id_policy = RaftIdPolicy {
        requested: raft::new_raft_id(),
        previous: history.last_raft_id(),
    };
    let is_requested = request == RecoveryRequest::Rejoin;
    // The old log's epoch and last entry, unless it is corrupt or a disk rollback was detected.
    let old_log = old.as_ref().ok().and_then(|OpenData { log, .. }| {
        let is_consistent = log.marker(ROLLBACK_MARKER).ok()?.is_none();
        is_consistent.then_some((log.epoch().ok()?.id, log.last()))
    });
    let is_incomplete = old.as_ref().is_ok_and(|OpenData { log, store, .. }| {
        let plan = ForcePlan::new(log, &store.membership(), store.applied(), false);
        plan.is_ok_and(|plan| plan.check_complete().is_err())
    });
    let members = match old {
        Ok(OpenData {
            log,
            store,
            members,
        }) => {
            store.close();
            id_policy.previous = id_policy.previous.or(log.identity().map(|own| own.raft_id));
            // If the data is from a backup, the history lacks its epoch.
            if history.current().is_none() {
                EpochHistory::record_epoch(&config.state_dir, log.epoch()?.id, None)?;
            }
            members
        }
        Err(error) => {
            tracing::warn!(%error, "replacing unusable raft data");
            Vec::new()
        }
    };
    let managers = join_addrs(config, target, history, &members);
    let accepts_epoch = |epoch| target.accepts(epoch, history);
    let joiner = joiner(config, id_policy, None);
    let admission = join::join(joiner, &managers, &accepts_epoch, REJOIN_ROUNDS)
        .await
        .map_err(ManagerError::Rejoin)?;
    EpochHistory::record_epoch(&config.state_dir, admission.epoch.id, Some(&admission.via))?;
    let joined = &admission.epoch;
    let group_holds_all_entries =
        old_log.is_some_and(|(epoch, last)| joined.was_forked_in(epoch, last.term));
    // The remains of an interrupted join must not evict the complete copy that it has left. But on
    // another side of a split brain, they may hold the only copy of some writes.
    let is_same_history =
        old_log.is_some_and(|(epoch, last)| joined.id == epoch || joined.covers(epoch, last));
    let kind = if is_incomplete && is_same_history {
        Kind::Superseded
    } else {
        Kind::Raft
    };
    let dir = config.state_dir.clone();
    let copy = blocking(move || {
        if is_requested {
            quarantine::evict_oldest(&dir, kind)?;
        }
        quarantine::create(&dir, kind)
    })
    .await?;
    if is_requested {
        // The old data is gone, so after a crash an ordinary start completes the join.
        OneShotFlag::Rejoin.mark_used(&config.state_dir)?;
    }
    fail::fail_point!("join::quarantined");
    let data = store_admission(config, open(config).await?, admission).await?;
    let is_covered = kind == Kind::Raft && group_holds_all_entries && !is_requested;
    Ok((data, is_covered.then_some(copy)))
}

/// Returns the addresses through which to join `target`, in order of preference.
fn join_addrs(
    config: &ManagerConfig,
    target: &JoinTarget,
    history: &EpochHistory,
    members: &[RaftMember],
) -> Vec<String> {
    match target {
        JoinTarget::Peer { addr, .. } => vec![addr.clone()],
        JoinTarget::JoinAddr => Vec::from_iter(config.join_addr.clone()),
        JoinTarget::Known | JoinTarget::Epoch(_) => {
            let mut seen = BTreeSet::from([config.advertise.to_string()]);
            let candidates = config.managers.iter().chain(history.join_addr());
            candidates
                .chain(members.iter().map(|member| &member.addr))
                .filter(|&addr| seen.insert(addr.clone()))
                .cloned()
                .collect()
        }
    }
}

fn joiner<'a>(
    config: &'a ManagerConfig,
    id_policy: RaftIdPolicy,
    log: Option<&'a mut RaftLog>,
) -> Joiner<'a> {
    let credentials = config.security.current();
    Joiner {
        security: &config.security,
        remote: &config.remote,
        advertise: config.advertise,
        capabilities: handshake::local_capabilities(
            credentials.node_id(),
            id_policy.requested,
            log.as_ref().map_or(0, |log| log.last_index()),
            config.raft_tick,
        ),
        id_policy,
        allow_engine_managers: config.allow_engine_managers,
        log,
        stop: &config.stop,
    }
}

/// Stores this manager's raft ID and the epoch of the group that admitted it. Also adopts the
/// group's unlock key, unless the group may have no leader until this manager runs.
async fn store_admission(
    config: &ManagerConfig,
    mut data: OpenData,
    admission: Admission,
) -> Result<OpenData, ManagerError> {
    store_raft_id(config, &mut data.log, admission.raft_id)?;
    data.log.set_epoch(&admission.epoch)?;
    config.security.set_epoch(Some(admission.epoch.id));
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

/// Makes this manager the only member of a new epoch. `detached` means that it runs a backup as a
/// separate copy of a live cluster.
async fn force_new_cluster(
    config: &ManagerConfig,
    mut data: OpenData,
    detached: bool,
) -> Result<OpenData, ManagerError> {
    if detached {
        tracing::warn!("original cluster is still running; starting the backup as a separate copy");
    }
    let (addr, discard) = (config.advertise.to_string(), config.discard_uncommitted);
    let accept_corruption = config.accept_corruption;
    let mut data = blocking(move || -> Result<OpenData, ManagerError> {
        fail::fail_point!("manager::force");
        tracing::info!("verifying the database");
        let detached = match data.store.db().verify_tables() {
            Ok(()) => detached,
            // The other survivors must not give up their data for this copy.
            Err(_) if accept_corruption => true,
            Err(error) => return Err(ManagerError::CorruptSurvivor(error)),
        };
        let plan = ForcePlan::new(
            &data.log,
            &data.store.membership(),
            data.store.applied(),
            discard,
        )?;
        plan.execute(&mut data.log, &addr, detached)?;
        tracing::warn!(
            fork_index = plan.fork.index,
            former_members = plan.members.len(),
            uncommitted = plan.uncertain_entries,
            discarded = discard,
            "forced a new cluster"
        );
        Ok(data)
    })
    .await?;
    move_used_flag_markers(config, &mut data.log)?;
    data.members.clear();
    Ok(data)
}

async fn launch(
    config: &ManagerConfig,
    data: OpenData,
    joined: bool,
    covered_copy: Option<PathBuf>,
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
    // A log that ends before the entry that adds this member may not list the leader either. Use
    // the addresses that were saved at the admission.
    if members.iter().all(|member| member.raft_id != raft_id)
        && let Some(json) = log.marker(ADMITTED_MARKER)?
    {
        let addrs: BTreeMap<u64, String> = serde_json::from_str(&json).unwrap_or_default();
        for (peer, addr) in addrs {
            directory.record_address(peer, &addr);
        }
    }
    let history = EpochHistory::record_start(&config.state_dir, directory.epoch().id, raft_id)?;
    let incoming = Arc::new(Incoming::new(config.state_dir.clone(), store.clone()));
    let mut raft_config = raft::Config::new(raft_id, config.state_dir.path().to_owned());
    raft_config.tick = config.raft_tick;
    raft_config.heartbeat_ticks = config.heartbeat_ticks as usize;
    raft_config.election_ticks = config.election_ticks as usize;
    raft_config.incoming = Some(incoming.clone());
    raft_config.verify = verifier(config, store.clone());

    let (transport, attach) =
        Transport::new(directory.clone(), config.security.clone(), store.clone());
    let machine = store.clone();
    let member =
        blocking(move || raft::start(raft_config, log, machine, Box::new(transport))).await?;
    attach.attach(&member);
    Ok(StartedMember {
        member,
        store,
        incoming,
        directory,
        history,
        joined,
        covered_copy,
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
