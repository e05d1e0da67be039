//! The interface to a running member.

use super::config::{Config, Verify, VerifyScope};
use super::convert::ChangeKind;
use super::error::RaftError;
use super::inbox::{ApplyProgress, Inbox, Request};
use super::membership::conf_change::{Change, ChangeError};
use super::membership::learners::CatchUp;
use super::membership::{Members, QuorumStatus};
use super::storage::HistoryPart;
use super::watchdog::{POLLS_PER_ELECTION_TIMEOUT, StallDetector};
use crate::api::admin::{CapabilitiesResponse, RaftHealth};
use crate::api::types::RaftMember;
use crate::runtime::{STALL_TIMEOUT, blocking};
use crate::storage::crypto::seal::DekRing;
use crate::storage::dek_rotation::{LogKeys, RotationError};
use crate::storage::store::proposal::HistoryError;
use crate::storage::{Position, Proposal, ProposeError, Proposer};
use parking_lot::Mutex;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// The most bytes that one `changes_between` call returns.
const HISTORY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The delay before retrying a configuration change while another is in flight.
const CHANGE_BACKOFF: Duration = Duration::from_millis(50);
/// The timeout for a configuration change. A live quorum needs less than a second.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The wait for a new leader before a transfer is retried.
const TRANSFER_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);

/// This member's role as announced to the services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leadership {
    /// This member is leader, has applied its whole log, and accepts transactions.
    Leader { term: u64 },
    /// This member is not serving as leader. `leader` is the leader's raft ID, if known.
    Follower { leader: Option<u64> },
}

impl Leadership {
    /// Returns the raft term if this member is leader.
    pub fn term(self) -> Option<u64> {
        match self {
            Leadership::Leader { term } => Some(term),
            Leadership::Follower { .. } => None,
        }
    }
}

/// The local view of one member.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MemberView {
    pub raft_id: u64,
    pub node_id: String,
    /// The member's advertised address, `host:port`.
    pub addr: String,
    pub leader: bool,
    /// The member is still catching up and does not count towards the quorum.
    pub learner: bool,
    /// A learner's progress. Only the leader knows it.
    pub catch_up: Option<CatchUp>,
    pub reachable: bool,
    /// The member is known not to run: its host refuses connections, or it is waiting to start. A
    /// member that is neither reachable nor stopped may only be cut off from this one.
    pub stopped: bool,
    /// The member reports a storage fault; see [`Status::storage_error`].
    pub faulty: bool,
    /// The voter lacks entries, and has stored none for a long time or reports that it cannot.
    pub stalled: bool,
    /// See [`RaftHealth::diverged`].
    pub diverged: bool,
    /// The highest index that the member is known to store; 0 unless this node leads.
    pub match_index: u64,
    /// The highest index that the member may have acknowledged to this or an earlier leader. A
    /// shorter log means that it has lost entries. 0 unless this node leads.
    pub max_acked_index: u64,
    /// The member is known to be a Docker Engine.
    pub engine: bool,
    /// The capabilities that the peer last reported.
    pub capabilities: Option<Arc<CapabilitiesResponse>>,
}

impl MemberView {
    /// Returns whether the voters among `members` that meet `condition` form a quorum.
    pub(crate) fn is_quorum(
        members: &[MemberView],
        condition: impl Fn(&MemberView) -> bool,
    ) -> bool {
        let voters = members.iter().filter(|member| !member.learner);
        QuorumStatus::of(voters.map(condition)).has_quorum()
    }
}

/// A member's state, at most 100 ms old, or a second if the member is alone and idle. The indexes
/// are not read atomically.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Status {
    pub raft_id: u64,
    pub term: u64,
    /// The leader's raft ID, if known. A member that is marked as diverged is never named here.
    pub leader: Option<u64>,
    /// True once this member has announced its leadership.
    pub is_leader: bool,
    /// The first index in the log.
    pub first: u64,
    /// The last index in the log.
    pub last: u64,
    /// The term of the last entry.
    pub last_term: u64,
    pub commit: u64,
    pub applied: u64,
    /// All voters and learners, ordered by raft ID.
    pub members: Vec<MemberView>,
    /// This member's storage fault: it is out of space, corrupt or diverged, or has detected that a
    /// disk was rolled back to an older state.
    pub storage_error: Option<String>,
    /// The further faults that this member reports to its peers.
    pub health: RaftHealth,
    /// The applier or the raft thread has stalled for a reason other than a full disk.
    pub wedged: bool,
    /// The last log corruption that was repaired by compaction since the member started.
    pub log_repair: Option<String>,
    /// Whether this member knows that a disk was rolled back, so that its group may lack some of
    /// its committed entries.
    pub is_rolled_back: bool,
    /// The state directory, if its data is corrupt, diverged or rolled back. Every manager names it
    /// in the remedy.
    pub damaged_dir: Option<String>,
    /// The number of new leaders that this member has seen in the last minutes, apart from those
    /// that another leader has handed over to.
    pub recent_elections: u32,
    /// The slowest write and fsync of the log in that time.
    pub slowest_recent_write: Duration,
    /// Whether each of the last writes of the log took seconds.
    pub is_disk_slow: bool,
}

/// A member's exit status.
pub(crate) type ExitStatus = Result<(), RaftError>;

/// The state shared between the raft loop and its handles.
pub(super) struct Shared {
    raft_id: u64,
    tick: Duration,
    pub poll_interval: Duration,
    pub election_timeout: Duration,
    pub inbox: Arc<Inbox>,
    /// Weak because the callback holds the store, which holds a handle. The applier owns it.
    verify: Weak<Verify>,
    /// Held during [`Handle::verify`], so that repeated requests do not run concurrently.
    verify_lock: Arc<tokio::sync::Mutex<()>>,
    leadership: watch::Sender<Leadership>,
    /// The raft term of the announced leadership, or 0. A lock-free copy for the write path.
    leader_term: AtomicU64,
    /// The commit index and the last log index, which change more often than `status`.
    commit: AtomicU64,
    last: AtomicU64,
    /// See [`Handle::set_fenced`].
    pub is_fenced: AtomicBool,
    pub status: Mutex<Status>,
    pub members: watch::Sender<Arc<Members>>,
    /// Node IDs; see [`Handle::set_force_demotion`].
    pub forced_demotions: Mutex<BTreeSet<String>>,
    pub stall_detector: Mutex<StallDetector>,
    /// `None` while the member runs.
    ended: watch::Sender<Option<ExitStatus>>,
}

impl Shared {
    pub(crate) fn new(config: &Config, progress: ApplyProgress, members: Members) -> Shared {
        Shared {
            raft_id: config.raft_id,
            tick: config.tick,
            poll_interval: config.poll_interval(),
            election_timeout: config.election_timeout(),
            inbox: Arc::new(Inbox::new(progress)),
            verify: Arc::downgrade(&config.verify),
            verify_lock: Arc::default(),
            leadership: watch::Sender::new(Leadership::Follower { leader: None }),
            leader_term: AtomicU64::new(0),
            commit: AtomicU64::new(0),
            last: AtomicU64::new(0),
            is_fenced: AtomicBool::new(config.is_fenced),
            status: Mutex::default(),
            members: watch::Sender::new(Arc::new(members)),
            forced_demotions: Mutex::default(),
            stall_detector: Mutex::default(),
            ended: watch::Sender::new(None),
        }
    }

    pub(crate) fn set_indexes(&self, last: u64, commit: u64) {
        self.last.store(last, Ordering::Release);
        self.commit.store(commit, Ordering::Release);
    }

    pub(crate) fn announce(&self, leadership: Leadership) {
        self.leader_term
            .store(leadership.term().unwrap_or(0), Ordering::Release);
        self.leadership.send_replace(leadership);
    }

    /// Publishes the current leader's raft ID, unless this member is serving as leader.
    pub(crate) fn set_known_leader(&self, leader: Option<u64>) {
        self.leadership.send_if_modified(|current| match current {
            Leadership::Follower {
                leader: known_leader,
            } => std::mem::replace(known_leader, leader) != leader,
            Leadership::Leader { .. } => false,
        });
    }

    /// Marks the member as stopped.
    pub(crate) fn close(&self, exit_status: ExitStatus) {
        self.inbox.close();
        self.announce(Leadership::Follower { leader: None });
        self.ended.send_replace(Some(exit_status));
    }

    /// Returns whether the member's node is being demoted by force.
    pub(crate) fn is_removal_forced(&self, raft_id: u64) -> bool {
        let members = self.members.borrow();
        let member = members.member(raft_id);
        member.is_some_and(|member| self.forced_demotions.lock().contains(&member.node_id))
    }

    fn leader_term(&self) -> Option<u64> {
        Some(self.leader_term.load(Ordering::Acquire)).filter(|term| *term != 0)
    }
}

/// A handle to a raft member.
///
/// It is cheap to clone and blocks only to read history or re-encrypt the log. It stays valid after
/// the member has stopped; calls then fail.
#[derive(Clone)]
pub struct Handle {
    pub(super) shared: Arc<Shared>,
}

impl Handle {
    pub fn raft_id(&self) -> u64 {
        self.shared.raft_id
    }

    /// Returns the tick interval.
    pub(crate) fn tick(&self) -> Duration {
        self.shared.tick
    }

    /// Subscribes to leadership changes. A slow receiver sees only the latest state.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.subscribe()
    }

    /// Returns the last published status, with the current last and commit indexes.
    pub fn status(&self) -> Status {
        let mut status = self.shared.status.lock().clone();
        status.last = status.last.max(self.shared.last.load(Ordering::Acquire));
        status.commit = status
            .commit
            .max(self.shared.commit.load(Ordering::Acquire));
        if status.is_leader
            && let Some(own) = status.members.iter_mut().find(|member| member.leader)
        {
            own.match_index = status.last;
        }
        status
    }

    pub fn is_running(&self) -> bool {
        self.shared.ended.borrow().is_none()
    }

    /// Returns the latest committed configuration.
    pub(crate) fn configuration(&self) -> Arc<Members> {
        self.shared.members.borrow().clone()
    }

    /// Subscribes to the committed configuration.
    pub(crate) fn watch_configuration(&self) -> watch::Receiver<Arc<Members>> {
        self.shared.members.subscribe()
    }

    /// Returns whether a peer was reachable at the last poll.
    pub(crate) fn is_reachable(&self, raft_id: u64) -> bool {
        let status = self.shared.status.lock();
        status
            .members
            .iter()
            .any(|member| member.raft_id == raft_id && member.reachable)
    }

    /// Queues a peer's message, or drops it if the inbox is full.
    pub fn step(&self, message: Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            self.follow_if_stalled(message.from, message.term);
        }
        if !self.shared.inbox.push_message(message) {
            tracing::debug!("raft message dropped: inbox full or closed");
        }
    }

    /// Confirms leadership with a quorum and returns a read index. A reader that has applied the
    /// log up to that index sees every write acknowledged before the call.
    pub(crate) async fn confirm_leader(&self) -> Result<u64, ProposeError> {
        if !self.is_running() {
            return Err(ProposeError::Stopped);
        }
        if self.shared.leader_term().is_none() {
            return Err(ProposeError::LostLeadership);
        }

        // A sole voter cannot be deposed, so it needs no round of heartbeats.
        if self.is_sole_voter() {
            return Ok(self.shared.commit.load(Ordering::Acquire));
        }

        let (reply, response) = oneshot::channel();
        if !self.shared.inbox.push_request(Request::ReadIndex { reply }) {
            return Err(ProposeError::Busy);
        }
        let mut leadership = self.leadership();
        tokio::select! {
            biased;
            result = response => result.unwrap_or(Err(ProposeError::Stopped)),
            // A stalled raft thread does not respond.
            _ = leadership.wait_for(|state| state.term().is_none()) => {
                Err(ProposeError::LostLeadership)
            }
        }
    }

    /// Returns whether no other member could become leader.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.shared.members.borrow().is_sole_voter(self.raft_id())
    }

    /// Changes a member's address, and returns once the change is committed.
    pub(crate) async fn update_member(&self, member: RaftMember) -> Result<(), RaftError> {
        self.change(ChangeKind::Update, member).await
    }

    /// Removes a member, and returns once the change is committed. Unless the removal is forced, it
    /// first checks that the member may give up its data, which takes a read of the whole database.
    /// Dropping the future during the checks cancels the removal. They fail with:
    ///
    /// * [`RaftError::Unverified`] unless this member has verified its copy;
    /// * [`RaftError::CannotRemoveMember`] if no healthy, caught-up quorum would remain;
    /// * [`RaftError::LostLeadership`] after a leadership transfer, if the member is this one. The
    ///   next leader can then remove it.
    pub(crate) async fn remove_member(&self, raft_id: u64) -> Result<(), RaftError> {
        if !self.shared.is_removal_forced(raft_id) {
            self.configuration().validate(ChangeKind::Remove, raft_id)?;
            if raft_id == self.raft_id() {
                self.transfer_leadership().await?;
                return Err(RaftError::LostLeadership);
            }
            self.verify().await?;
        }

        let member = RaftMember {
            raft_id,
            ..RaftMember::default()
        };
        self.change(ChangeKind::Remove, member).await
    }

    /// Checks that this member's copy of the state is intact; see [`Verify`].
    pub(crate) async fn verify(&self) -> Result<(), RaftError> {
        let guard = self.shared.verify_lock.clone().lock_owned().await;
        let verify = self.shared.verify.upgrade();
        let verify = verify.ok_or(RaftError::NoRaftMember)?;
        let verified = blocking(move || {
            let _guard = guard;
            verify(VerifyScope::All)
        });
        verified.await.map_err(RaftError::Unverified)
    }

    /// Makes a configuration change. After a timeout or lost leadership it may still commit.
    pub(super) async fn change(
        &self,
        kind: ChangeKind,
        member: RaftMember,
    ) -> Result<(), RaftError> {
        let attempts = async {
            loop {
                let (change, result) = Change::new(kind, member.clone());
                self.shared.inbox.push_request(Request::Change(change));
                match result.await.map_err(|_| RaftError::NoRaftMember)? {
                    Ok(()) => return Ok(()),
                    Err(ChangeError::Failed(error)) => return Err(error),
                    Err(ChangeError::Busy) => tokio::time::sleep(CHANGE_BACKOFF).await,
                }
            }
        };

        let result = tokio::time::timeout(CHANGE_TIMEOUT, attempts).await;
        result.unwrap_or(Err(RaftError::NoClusterLeader))
    }

    /// Sets whether removing a node's members skips the checks of [`Handle::remove_member`], until
    /// this member stops leading. The last voter can never be removed.
    pub(crate) fn set_force_demotion(&self, node_id: &str, force: bool) {
        let mut forced_demotions = self.shared.forced_demotions.lock();
        if force {
            forced_demotions.insert(node_id.to_owned());
        } else {
            forced_demotions.remove(node_id);
        }
    }

    /// Returns the setting of [`Handle::set_force_demotion`].
    pub(crate) fn is_demotion_forced(&self, node_id: &str) -> bool {
        self.shared.forced_demotions.lock().contains(node_id)
    }

    /// Transfers leadership to a reachable voter (see `Node::transferee`), and waits for the new
    /// leader.
    pub(crate) async fn transfer_leadership(&self) -> Result<(), RaftError> {
        self.transfer(/* is_urgent */ false).await
    }

    /// Like [`Handle::transfer_leadership`], but waits only briefly for the writes in flight.
    pub(crate) async fn transfer_leadership_urgently(&self) -> Result<(), RaftError> {
        self.transfer(/* is_urgent */ true).await
    }

    async fn transfer(&self, is_urgent: bool) -> Result<(), RaftError> {
        let mut deadline = None;
        let mut leadership = self.leadership();
        loop {
            let (reply, response) = oneshot::channel();
            self.shared
                .inbox
                .push_request(Request::Transfer { reply, is_urgent });
            let has_stepped_down = match response.await.unwrap_or(Err(RaftError::NoRaftMember)) {
                Ok(()) => false,
                // An earlier attempt or another caller's transfer may have just taken effect.
                Err(RaftError::LostLeadership) => true,
                Err(error) => return Err(error),
            };

            // The first reply may have waited long for the log to commit.
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + STALL_TIMEOUT);
            let replaced = leadership.wait_for(|state| {
                matches!(state, Leadership::Follower { leader: Some(id) } if *id != self.raft_id())
            });
            match tokio::time::timeout(TRANSFER_ATTEMPT_TIMEOUT, replaced).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(_)) => return Err(RaftError::NoRaftMember),
                Err(_) if has_stepped_down => return Err(RaftError::LostLeadership),
                Err(_) if Instant::now() >= deadline => return Err(RaftError::NoClusterLeader),
                Err(_) => {}
            }
        }
    }

    /// Asks the leader, which may be a Docker Engine, to transfer leadership to this member.
    pub(crate) fn request_leadership(&self) {
        self.shared.inbox.push_request(Request::TakeLeadership);
    }

    /// Requests a compaction of all applied entries. A busy member may ignore the request.
    pub(crate) fn drop_applied_entries(&self) {
        self.shared.inbox.push_request(Request::DropApplied);
    }

    /// Bars this member from serving, because its state differs from a majority's. Returns whether
    /// the mark became durable in time.
    pub(crate) async fn mark_diverged(&self) -> bool {
        let (reply, stored) = oneshot::channel();
        self.shared
            .inbox
            .push_request(Request::MarkDiverged { reply });
        let result = tokio::time::timeout(STALL_TIMEOUT, stored).await;
        matches!(result, Ok(Ok(())))
    }

    /// Reports a stalled raft thread, and announces the end of its leadership. Never returns.
    pub(crate) async fn detect_stalls(&self) {
        loop {
            tokio::time::sleep(self.shared.election_timeout / POLLS_PER_ELECTION_TIMEOUT).await;
            // Holding the lock keeps the raft thread from starting an iteration in between.
            let mut detector = self.shared.stall_detector.lock();
            if detector.poll() && !self.is_sole_voter() {
                self.resign(&mut detector);
                self.report_own_stall();
            }
        }
    }

    /// Adds the stall to the last status of the raft thread, which replaces it when it resumes.
    fn report_own_stall(&self) {
        let mut status = self.shared.status.lock();
        status.health.stalled = true;
        for member in &mut status.members {
            member.stalled |= member.raft_id == self.raft_id();
        }
    }

    /// Announces the end of this member's leadership, if any, on behalf of the stalled raft thread.
    fn resign(&self, detector: &mut StallDetector) {
        if self.shared.leader_term().is_none() {
            return;
        }

        tracing::error!("raft thread stalled, probably in a disk write; stepping down");
        detector.mark_resigned();
        let mut status = self.shared.status.lock();
        status.is_leader = false;
        status.leader = None;
        status.wedged = true;
        drop(status);
        self.shared.announce(Leadership::Follower { leader: None });
    }

    /// Announces a new leader that a stalled raft thread cannot learn of. Forwarding needs no disk,
    /// so a manager whose disk hangs goes on serving its clients and its Engine.
    fn follow_if_stalled(&self, leader: u64, term: u64) {
        let mut detector = self.shared.stall_detector.lock();
        if !detector.is_stalled() || self.is_sole_voter() {
            return;
        }

        if term > self.shared.status.lock().term {
            self.resign(&mut detector);
            let mut status = self.shared.status.lock();
            status.term = term;
            status.leader = Some(leader);
            for member in &mut status.members {
                member.leader = member.raft_id == leader;
                member.reachable |= member.leader;
            }
            drop(status);
            self.shared.set_known_leader(Some(leader));
        }
    }

    /// Stops the member gracefully: waits briefly for queued proposals to commit, applies those
    /// that did, syncs, and joins the raft and apply threads. Idempotent.
    pub async fn stop(&self) -> ExitStatus {
        self.shared.inbox.stop();
        self.ended().await
    }

    /// Waits until the member has stopped for any reason.
    pub async fn ended(&self) -> ExitStatus {
        let mut ended = self.shared.ended.subscribe();
        match ended.wait_for(Option::is_some).await {
            Ok(exit_status) => exit_status.clone().unwrap_or(Ok(())),
            Err(_) => Err(RaftError::NoRaftMember),
        }
    }

    /// Reports an event of the transport.
    pub(super) fn report(&self, event: Request) {
        self.shared.inbox.push_request(event);
    }

    /// Reports that a peer lists this member as removed.
    pub(crate) fn report_removed(&self) {
        self.shared.inbox.push_request(Request::Removed);
    }

    /// Raises or lifts the fence. A fenced member neither campaigns nor votes, but still follows a
    /// leader; see [`Fence`](super::membership::fence::Fence).
    pub(crate) fn set_fenced(&self, is_fenced: bool) {
        self.shared.is_fenced.store(is_fenced, Ordering::Release);
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.shared.is_fenced.load(Ordering::Acquire)
    }

    fn history(&self, from: u64, to: u64) -> Result<HistoryPart, HistoryError> {
        let (reply, response) = crossbeam_channel::bounded(1);
        self.shared
            .inbox
            .push_request(Request::History { from, to, reply });
        response
            .recv()
            .map_err(|_| HistoryError::Log(ProposeError::Stopped.to_string()))?
    }
}

impl LogKeys for Handle {
    fn reseal(&self, ring: DekRing, durable: u64) -> Result<Option<u64>, RotationError> {
        let (reply, response) = crossbeam_channel::bounded(1);
        self.shared.inbox.push_request(Request::Reseal {
            ring,
            durable,
            reply,
        });
        response
            .recv()
            .map_err(|_| RotationError::Log(ProposeError::Stopped.to_string()))?
            .map_err(|error| RotationError::Log(error.to_string()))
    }
}

impl Proposer for Handle {
    fn propose(&self, proposal: Proposal) -> Result<(), ProposeError> {
        self.shared.inbox.propose(proposal)
    }

    fn position(&self) -> Option<Position> {
        self.is_running().then(|| Position {
            leader_term: self.shared.leader_term(),
            commit: self.shared.commit.load(Ordering::Acquire),
            last: self.shared.last.load(Ordering::Acquire),
            shortage: self.shared.inbox.shortage(),
        })
    }

    fn changes_between(&self, from: u64, to: u64) -> Result<Vec<(u64, Vec<u8>)>, HistoryError> {
        if from > to {
            return Err(HistoryError::OutOfOrder);
        }
        if !self.is_running() {
            return Err(HistoryError::NoVersion);
        }
        if to > self.shared.commit.load(Ordering::Acquire) {
            return Err(HistoryError::OutOfBounds);
        }

        // Read in parts, so that the raft thread can do other work in between.
        let mut requests = Vec::new();
        let mut bytes = 0;
        let mut last_read = from;
        while last_read < to {
            let part = self.history(last_read, to)?;
            bytes += part
                .requests
                .iter()
                .map(|(_, data)| data.len())
                .sum::<usize>();
            if bytes > HISTORY_BYTES_MAX {
                return Err(HistoryError::Log(format!(
                    "the changes between {from} and {to} exceed {HISTORY_BYTES_MAX} bytes: \
                     request a smaller range"
                )));
            }

            last_read = part.through;
            requests.extend(part.requests);
        }
        Ok(requests)
    }
}
