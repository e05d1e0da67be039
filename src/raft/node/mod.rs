//! The raft loop: a state machine around raft-rs and the log.
//!
//! [`Node::step`] runs one iteration. It takes a batch from the inbox and the current time, and it
//! never sleeps or waits for another thread. The raft thread (`start`) and the simulator both drive
//! it. Each submodule owns one part of the state. Most only return actions, which `Node` carries
//! out. But the functions of `election` change the raft-rs state that `Node` lends them, and
//! `divergence` and `rollback` write their own markers to the log.
//!
//! The order within an iteration matters:
//!
//! * Messages are stepped before the tick, so a member that was paused sees its leader's heartbeats
//!   before its election timer fires. Missed ticks are dropped.
//! * All proposals become one raft-rs message, one log batch and one fsync.
//! * Responses are sent only after that fsync. A leader sends its appends first, so that the
//!   followers' fsyncs overlap with its own.

mod compaction;
mod disk_space;
mod divergence;
mod election;
mod first_election;
mod leadership;
mod read_index;
pub(super) mod recent;
mod replication;
mod resignation;
mod rollback;
pub(super) mod start;

use super::apply::{Applier, ApplyEntry, ApplyQueue, ApplyTask, InstallOutcome, StateMachine};
use super::config::{Config, CorruptionCheck, INFLIGHT_MAX, Retention};
use super::convert::{self, ChangeKind};
use super::error::{Fatal, RaftError};
use super::handle::{Handle, Leadership, MemberView, Shared, Status};
use super::inbox::{ApplyProgress, InboxBatch, Request, WakeOn};
use super::logging::{self, LogRateLimiter};
use super::membership::conf_change::{Change, ChangeError, ConfChanges};
use super::membership::learners::{self, LEARNER_INFLIGHT_MAX, Learners};
use super::membership::{Members, Voter};
use super::metrics::{LEADER_CHANGES, LOG_WRITE_LATENCY};
use super::storage::{DISK_FULL_RETRY_INTERVAL, DiskError, LogStore, LogView};
use super::transport::Outbox;
use super::watchdog::{ApplyWatchdog, StarvationDetector, TRANSFER_BACKOFF};
use crate::api::admin::RaftHealth;
use crate::api::types::RaftMember;
use crate::storage::crypto::seal::DekRing;
use crate::storage::metrics::observe;
use crate::storage::store::proposal::HistoryError;
use crate::storage::{Membership, Proposal, ProposeError};
use compaction::{Compactor, PeerLimits};
use crossbeam_channel::{Receiver, TryRecvError};
use disk_space::DiskSpace;
use divergence::DivergenceMark;
use election::ElectionTimer;
use first_election::FirstElection;
use leadership::{
    COMMIT_TIMEOUT, Effect, LeaderState, LeaderTransfer, TransferReply, URGENT_COMMIT_TIMEOUT,
};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{ProgressState, RawNode, Ready, SnapshotStatus, StateRole};
use read_index::ReadIndex;
use recent::Recent;
use replication::{Connection, Replication};
use resignation::Resignation;
use rollback::RollbackGuard;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Proposals stay in the inbox while this many bytes are uncommitted.
const UNCOMMITTED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How long a graceful stop waits for queued proposals to commit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The state machine's position when the member starts.
pub(crate) struct Applied {
    pub index: u64,
    pub membership: Membership,
    pub retention: Retention,
}

/// The outcome of one iteration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Continue,
    /// The member stopped gracefully and closed its log.
    Stopped,
}

/// A `Ready` that is not durable yet. While one exists, raft-rs is neither stepped nor ticked.
struct PendingReady {
    ready: Ready,
    stage: Stage,
    /// When to retry a write to a full disk, or to poll a snapshot install.
    retry_at: Instant,
}

/// The next step in persisting a `Ready`. Without a snapshot, only `Append` is needed. After a
/// crash, the next start completes the steps; nothing is acknowledged before the last step.
enum Stage {
    /// Persist the term and vote, then send the snapshot to the applier.
    SaveVote,
    /// Wait for the applier to install the snapshot.
    Install(Receiver<InstallOutcome>),
    /// Restart the log after the snapshot's index.
    ResetLog(Membership),
    /// Write the entries and the hard state.
    Append,
}

/// One member of a raft group.
pub(super) struct Node<L: LogStore> {
    raw: RawNode<LogView<L>>,
    outbox: Box<dyn Outbox>,
    shared: Arc<Shared>,
    members: Members,
    apply: ApplyQueue,
    timer: ElectionTimer,
    rollback: RollbackGuard,
    divergence: DivergenceMark,
    replication: Replication,
    resignation: Resignation,
    /// `None` once this member has caught up with a leader.
    first_election: Option<FirstElection>,
    leader_state: LeaderState,
    transfer: LeaderTransfer,
    reads: ReadIndex,
    conf_changes: ConfChanges,
    learners: Learners,
    compactor: Compactor,
    disk_space: DiskSpace,
    corruption_check: CorruptionCheck,
    /// The term and time of the last leader transfer for a disk fault or starvation.
    last_fault_transfer: Option<(u64, Instant)>,
    /// The last term that is known to have begun with a leadership transfer.
    transferred_term: Option<u64>,
    /// The last term in which this member led.
    led_term: Option<u64>,
    watchdog: ApplyWatchdog,
    starvation: StarvationDetector,
    slow_disk_log: LogRateLimiter,
    recent: Recent,
    pending: Option<PendingReady>,
    /// The commit index that the log is known to hold durably.
    synced_commit: u64,
    /// Set once a graceful stop was requested.
    drain_deadline: Option<Instant>,
    removed: bool,
    /// Whether the last iteration was a poll that found this member alone, leading and without
    /// work. Its status is then current, and only an input can give it something to do.
    is_idle: bool,
}

impl<L: LogStore> Node<L> {
    /// Creates a member and its applier. The log and its commit index must reach `applied.index`;
    /// raft-rs panics otherwise.
    pub(crate) fn new<M: StateMachine>(
        config: &Config,
        log: LogView<L>,
        machine: M,
        applied: Applied,
        mut outbox: Box<dyn Outbox>,
        now: Instant,
    ) -> Result<(Node<L>, Applier<M>), Fatal> {
        let members = Members::from(&applied.membership);
        outbox.set_members(&members);

        let progress = ApplyProgress {
            applied: applied.index,
            retention: applied.retention,
            ..ApplyProgress::default()
        };
        let shared = Arc::new(Shared::new(config, progress, members.clone()));
        let (apply, applier) = ApplyQueue::new(
            machine,
            config.verify.clone(),
            shared.inbox.clone(),
            applied.index,
        );

        let truncated = log.log().first_index() - 1;
        let mut node = Node {
            outbox,
            shared,
            apply,
            timer: ElectionTimer::new(config, log.log().hard_state().term, now),
            rollback: RollbackGuard::load(log.log())?,
            divergence: DivergenceMark::load(log.log())?,
            replication: Replication::new(config.wedge_timeout),
            resignation: Resignation::new(config.progress_timeouts, now),
            first_election: Some(FirstElection::new(config.election_timeout())),
            leader_state: LeaderState::new(log.log().hard_state().term),
            transfer: LeaderTransfer::default(),
            reads: ReadIndex::default(),
            conf_changes: ConfChanges::default(),
            learners: Learners::new(config.election_timeout(), config.learner_timeout),
            compactor: Compactor::new(truncated, applied.retention, config.log_bytes_max, now),
            disk_space: DiskSpace::new(config.state_dir.clone(), config.reserve_bytes, now),
            watchdog: ApplyWatchdog::new(config.wedge_timeout, applied.index, now),
            starvation: StarvationDetector::default(),
            slow_disk_log: LogRateLimiter::default(),
            recent: Recent::new(now),
            corruption_check: config.corruption.clone(),
            last_fault_transfer: None,
            transferred_term: None,
            led_term: None,
            pending: None,
            synced_commit: log.log().hard_state().commit,
            drain_deadline: None,
            is_idle: false,
            removed: members.is_removed(config.raft_id),
            members,
            raw: RawNode::new(&config.to_raft_rs(applied.index), log, &logging::logger())?,
        };

        node.limit_inflight();
        node.disk_space.poll(now);
        node.publish_indexes();
        node.publish_disk_space();
        Ok((node, applier))
    }

    pub(crate) fn handle(&self) -> Handle {
        Handle {
            shared: self.shared.clone(),
        }
    }

    /// Returns the inbox events that the next iteration can process.
    pub(crate) fn wake_on(&self) -> WakeOn {
        if self.pending.is_some() {
            return WakeOn {
                messages: false,
                proposals: false,
                progress: true,
            };
        }

        WakeOn {
            messages: true,
            proposals: self.apply.has_capacity()
                && self.raw.raft.uncommitted_size() < UNCOMMITTED_BYTES_MAX
                && self.raw.raft.lead_transferee.is_none()
                && !self.transfer.is_pending(),
            progress: !self.apply.has_capacity()
                || self.drain_deadline.is_some()
                || self.timer.is_starting()
                || self.transfer.is_pending()
                || self.leader_state.awaits_applier()
                || self.reads.awaits_applier()
                || self.compactor.awaits_applier(),
        }
    }

    /// Returns the time of the next iteration if the inbox stays empty.
    pub(crate) fn deadline(&self, now: Instant) -> Instant {
        match &self.pending {
            Some(pending) => pending.retry_at,
            None if self.apply.has_capacity() && self.raw.has_ready() => now,
            None if self.is_idle => self.timer.idle_deadline(),
            None => self.timer.deadline(),
        }
    }

    /// Records a wait for a batch. Waking long after `deadline` is a sign of too little CPU time.
    pub(crate) fn observe_sleep(&mut self, sleep: Range<Instant>, deadline: Instant) {
        self.starvation.observe_sleep(sleep, deadline);
    }

    /// Runs one iteration on a batch that was taken according to [`Node::wake_on`].
    pub(crate) fn step(&mut self, batch: InboxBatch, now: Instant) -> Result<Step, Fatal> {
        self.shared.stall_detector.lock().begin_iteration();

        if batch.progress.needs_reopen {
            self.shut_down()?;
            return Err(Fatal::RestartRequired);
        }
        if batch.stop {
            self.drain_deadline.get_or_insert(now + DRAIN_TIMEOUT);
        }

        // raft-rs must not be stepped while a `Ready` waits for the disk, so only serve requests
        // and retry the write then.
        if let Some(pending) = self.pending.take() {
            self.observe_store_space(&batch.progress)?;
            self.handle_requests(batch.requests, now);
            self.persist(pending, now)?;
            self.publish_status();
        } else {
            self.iterate(batch, now)?;
        }

        self.stop_if_due(now)
    }

    /// Passes a batch to raft-rs, persists the result, and then runs the work that is due.
    fn iterate(&mut self, batch: InboxBatch, now: Instant) -> Result<(), Fatal> {
        self.is_idle = false;
        let has_requests = !batch.requests.is_empty();

        let resigned = self.shared.stall_detector.lock().take_resigned();
        if resigned && self.is_leader() {
            // This thread stalled, so its handle told the services that leadership has ended.
            // Step down to match.
            self.step_down();
        }

        // Step the messages before the timers. After a pause of this process, the leader's queued
        // heartbeats must arrive before this member concludes that the leader is silent.
        self.observe_applier(&batch.progress, now)?;
        for message in batch.messages {
            self.step_message(message, now);
        }
        if self.rollback.has_conflicting_log() {
            // A member whose log contradicts the group's must not lead.
            self.step_down();
        }

        let since_last_poll =
            self.timer
                .poll_if_due(&mut self.raw, &self.members, &*self.outbox, now);
        if let Some(elapsed) = since_last_poll {
            self.poll_replication(elapsed);
            self.poll_resignation(now);
            self.transfer_if_starved(now);
        }

        // Queue everything that adds to the log, so that a single fsync covers it.
        let polled = since_last_poll.is_some();
        if (polled || !batch.proposals.is_empty()) && self.disk_space.poll(now) {
            self.publish_disk_space();
        }
        self.propose(batch.proposals)?;
        self.handle_requests(batch.requests, now);
        if self.divergence.is_set() {
            // A request may just have marked this leader, which must stop serving at once.
            self.end_term(ProposeError::LostLeadership)?;
        }
        self.propose_conf_change(now);

        // Store new restrictions, and then the entries. The remaining steps use raft-rs, so they
        // are skipped if the write has to wait.
        self.rollback.persist(self.raw.mut_store().log_mut())?;
        self.divergence.persist(self.raw.mut_store().log_mut())?;
        if self.raw.has_ready() {
            self.handle_ready(now)?;
            if self.pending.is_some() {
                return Ok(());
            }
        }

        // A new leader accepts writes once the applier has been given its whole log.
        if let Some(effect) = self
            .leader_state
            .observe_dispatched(self.apply.dispatched_index())
        {
            self.apply_effect(effect, ProposeError::LostLeadership)?;
        }

        if self
            .timer
            .should_campaign(&self.raw.raft, &self.members, now)
        {
            self.campaign_if_allowed(now)?;
        }

        // Run the periodic work. A sole leader with no requests and nothing left to apply counts as
        // idle.
        self.poll_transfer(now);
        if polled {
            self.on_poll(now)?;
            self.is_idle = !has_requests
                && self.members.members().count() == 1
                && self.leader_state.is_announced()
                && self.apply.applied() == self.raw.raft.raft_log.last_index();
        }
        Ok(())
    }

    fn campaign_if_allowed(&mut self, now: Instant) -> Result<(), Fatal> {
        if self.rollback.has_conflicting_log() || self.is_fenced() {
            // This also abandons a campaign from before the fence.
            self.step_down();
            return Ok(());
        }

        let is_marked = self.divergence.is_set();
        let election_timeout = self.timer.election_timeout(&self.members, &*self.outbox);
        if self
            .resignation
            .defers_campaign(is_marked, election_timeout, now)
        {
            // This is repeated, because a connection that an entry blocks loses its messages.
            if self.resignation.has_resigned_in(self.raw.raft.term) {
                election::announce_resignation(&mut self.raw.raft, &self.members);
            }
            return Ok(());
        }

        // A marked member campaigns only to pass its log on.
        if !is_marked || self.possible_successors().next().is_some() {
            self.raw.campaign()?;
        }
        Ok(())
    }

    /// Updates the voters' progress.
    fn poll_replication(&mut self, elapsed: Duration) {
        let Some(leader) = self.leader() else { return };

        // Only the leader sees the match indexes, so a follower relies on its report.
        if !self.is_leader() {
            let report = self.health_of(leader);
            self.replication.set_stalled(&report.stalled_voters);
            return;
        }

        // A voter cannot answer the heartbeats that wait behind a large entry. Its transport
        // acknowledges the fragments, which must keep raft-rs from taking it for silent.
        for (&id, progress) in self.raw.raft.mut_prs().iter_mut() {
            progress.recent_active |= self.outbox.is_receiving(id);
        }

        // The leader records for how long each voter has stored nothing new.
        let raft = &self.raw.raft;
        let last_index = raft.raft_log.last_index();
        self.replication.retain_followers(&self.members, leader);
        for (&id, progress) in raft.prs().iter() {
            if id != leader && self.members.is_voter(id) {
                let connection = self.connection_to(id);
                self.replication
                    .observe(id, progress, last_index, connection, elapsed);
            }
        }
    }

    /// Makes an elected member step down if it cannot commit, or is marked as diverged.
    fn poll_resignation(&mut self, now: Instant) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader {
            if raft.leader_id != raft::INVALID_ID {
                self.resignation.observe_other_leader(now);
            }
            return;
        }

        let election_timeout = self.timer.election_timeout(&self.members, &*self.outbox);
        let last_index = raft.raft_log.last_index();
        if self.divergence.is_set() {
            let successors: Vec<u64> = self.possible_successors().collect();
            if !self
                .resignation
                .is_handover_over(raft, &successors, election_timeout, now)
            {
                return;
            }
            tracing::info!(last_index, "diverged manager cannot serve; stepping down");
        } else {
            let is_stuck = |id, limit| self.replication.is_stuck(id, limit);
            if !self.resignation.is_due(
                raft,
                &self.members,
                is_stuck,
                &*self.outbox,
                election_timeout,
                now,
            ) {
                return;
            }
            tracing::error!(last_index, "no quorum stores new entries; stepping down");
        }

        self.resignation.record(raft, now);
        self.step_down();
    }

    /// Makes a leader whose process hardly runs pass its leadership on.
    fn transfer_if_starved(&mut self, now: Instant) {
        // All managers may be starved, for example if they share a hypervisor.
        let is_backing_off = self
            .last_fault_transfer
            .is_some_and(|(_, time)| now < time + TRANSFER_BACKOFF);
        if !self.starvation.is_starved() || is_backing_off {
            return;
        }
        let Ok(target) = self.transferee() else {
            return;
        };

        // An ordinary transfer waits for the target's responses. They may never arrive, because
        // this process is too slow to accept a connection.
        tracing::warn!(
            to = format!("{target:x}"),
            "process gets too little CPU time; transferring leadership"
        );
        self.last_fault_transfer = Some((self.raw.raft.term, now));
        self.raw.raft.send_timeout_now(target);

        // That request may be lost too. This member could then win again in one short burst, and
        // would lead until the backoff ends. Recording a resignation delays its next campaign, so
        // that another member wins.
        self.resignation.record(&self.raw.raft, now);
        self.step_down();
    }

    fn connection_to(&self, raft_id: u64) -> Connection {
        if self.outbox.is_receiving(raft_id) {
            Connection::Receiving
        } else if self.is_reachable(raft_id) {
            Connection::Up
        } else {
            Connection::Down
        }
    }

    /// Runs the periodic maintenance, and publishes the status.
    fn on_poll(&mut self, now: Instant) -> Result<(), Fatal> {
        self.recent.advance(now);
        self.compactor.tick(self.raw.mut_store(), now)?;
        self.poll_learners(now);

        // Heartbeats go on despite a wedged applier or a disk fault, so the followers would never
        // replace this leader by themselves.
        let can_transfer = self.is_leader() && !self.is_sole_voter();
        let committed = self.apply.dispatched_index();
        let applied = self.apply.applied();
        if self.watchdog.observe(committed, applied, can_transfer, now) {
            tracing::error!(
                applied,
                committed,
                "applier is wedged; transferring leadership"
            );
            self.transfer.request(None, now + URGENT_COMMIT_TIMEOUT);
        }

        if can_transfer
            && let Some(error) = self.disk_error()
            && self.is_fault_transfer_due(now)
        {
            tracing::warn!(error, "disk fault; transferring leadership");
            self.last_fault_transfer = Some((self.raw.raft.term, now));
            self.transfer.request(None, now + URGENT_COMMIT_TIMEOUT);
        }

        self.publish_status();
        Ok(())
    }

    /// Returns whether a leader with a disk fault should transfer leadership now. Transfers back
    /// off, because they may fail and all voters may be faulty. The backoff is skipped if this
    /// member was elected again since its last transfer, and a healthy voter can take over.
    fn is_fault_transfer_due(&self, now: Instant) -> bool {
        let Ok(transferee) = self.transferee() else {
            return false;
        };
        self.last_fault_transfer.is_none_or(|(term, time)| {
            now >= time + TRANSFER_BACKOFF
                || (term != self.raw.raft.term && !self.is_faulty(transferee))
        })
    }

    /// Returns whether this member is elected and may act on that. If a marked member is elected,
    /// raft-rs replicates its log, but in all other respects the group still has no leader.
    fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && !self.divergence.is_set()
    }

    /// Returns whether a member is marked as diverged, as far as this one knows.
    fn is_diverged(&self, raft_id: u64) -> bool {
        if raft_id == self.raw.raft.id {
            return self.divergence.is_set();
        }
        let peer = self.outbox.capabilities(raft_id);
        peer.is_some_and(|peer| peer.health.as_ref().is_some_and(|health| health.diverged))
    }

    fn is_fenced(&self) -> bool {
        self.shared.is_fenced.load(Ordering::Acquire)
    }

    fn step_down(&mut self) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, raft::INVALID_ID);
    }

    fn is_sole_voter(&self) -> bool {
        self.members.is_sole_voter(self.raw.raft.id)
    }

    /// Returns the elected member, unless it is marked as diverged. Such a member must not attract
    /// requests, silence the alarm of a lost quorum, or prevent a forced recovery.
    fn leader(&self) -> Option<u64> {
        Some(self.raw.raft.leader_id).filter(|id| *id != raft::INVALID_ID && !self.is_diverged(*id))
    }

    fn is_reachable(&self, raft_id: u64) -> bool {
        if raft_id == self.raw.raft.id {
            return true;
        }
        if let Some(is_reachable) = self.outbox.is_reachable(raft_id) {
            return is_reachable;
        }

        // The transport does not know. raft-rs tracks the peers' activity only on a leader.
        let progress = self.raw.raft.prs().get(raft_id);
        !self.is_leader() || progress.is_some_and(|progress| progress.recent_active)
    }

    /// Returns whether a member has a storage fault, as far as this one knows.
    fn is_faulty(&self, raft_id: u64) -> bool {
        if raft_id == self.raw.raft.id {
            return self.storage_error().is_some();
        }
        let peer = self.outbox.capabilities(raft_id);
        peer.is_some_and(|peer| !peer.fault.is_empty())
    }

    /// Returns the faults that a member reports to its peers.
    fn health_of(&self, raft_id: u64) -> RaftHealth {
        if raft_id != self.raw.raft.id {
            let peer = self.outbox.capabilities(raft_id);
            return peer
                .and_then(|peer| peer.health.clone())
                .unwrap_or_default();
        }

        let mut stalled_voters = Vec::new();
        if self.is_leader() {
            stalled_voters.extend(self.replication.stalled().iter().copied());
        }
        let unreachable_voters = self.members.voters().filter(|id| !self.is_reachable(*id));
        RaftHealth {
            stalled_voters,
            unreachable_voters: unreachable_voters.collect(),
            stalled: self.disk_space.restriction().error.is_some() || self.watchdog.is_wedged(),
            diverged: self.divergence.is_set(),
        }
    }

    /// Returns whether a voter stores no entries, according to the leader or to the voter itself.
    fn is_stalled(&self, raft_id: u64) -> bool {
        self.replication.stalled().contains(&raft_id) || self.health_of(raft_id).stalled
    }

    // Inputs

    fn observe_applier(&mut self, progress: &ApplyProgress, now: Instant) -> Result<(), Fatal> {
        if self.apply.advance(progress) {
            self.raw.advance_apply_to(progress.applied);
            self.raw.mut_store().set_applied(progress.applied);
            let members = self.raw.raft.prs().iter();
            let replicated = members.map(|(_, member)| member.matched).min();
            let log = self.raw.mut_store();
            log.evict_replicated(replicated.unwrap_or(0));
            self.reads.observe_applied(progress.applied);
        }

        self.observe_store_space(progress)?;
        if let Some(effect) = self
            .leader_state
            .observe_terms_started(progress.terms_started)
        {
            self.apply_effect(effect, ProposeError::LostLeadership)?;
        }

        self.compact(progress, now)
    }

    /// Steps a peer's message, unless it is unsafe or would make raft-rs panic.
    fn step_message(&mut self, message: Message, now: Instant) {
        let kind = message.get_msg_type();
        let from = message.from;

        // A sole voter that hears from another leader has a disk from before the group grew.
        if self.is_sole_voter()
            && self.is_leader()
            && self.leader_state.is_announced()
            && !self.members.is_removed(from)
        {
            self.rollback.check_no_other_leader(&message);
        }

        // A sole voter is the only possible leader; an unknown peer must not depose it.
        let is_unknown_peer = self.is_sole_voter() && self.members.member(from).is_none();
        let is_barred_transfer = kind == MessageType::MsgTimeoutNow && self.divergence.is_set();
        if is_unknown_peer
            || is_barred_transfer
            || (self.is_fenced() && is_election_message(&message))
        {
            return tracing::debug!(from = format!("{from:x}"), ?kind, "raft message dropped");
        }

        election::observe_campaign(&mut self.raw.raft, &message);
        self.transferred_term = election::transferred_term(&message).or(self.transferred_term);

        // Raft assumes that disks keep synced writes. These filters protect the acknowledged writes
        // if a disk was rolled back.
        let last_index = self.raw.raft.raft_log.last_index();
        self.rollback.check_leader_log(&message, &self.raw.raft);
        if !self.rollback.allows(&message, last_index, now) {
            return;
        }
        if let Some(filter) = &mut self.first_election
            && !filter.allows(&message, &self.raw.raft, &self.members, &*self.outbox, now)
        {
            return;
        }

        if self.is_leader() && message.term == self.raw.raft.term {
            // A configuration change first probes which peers are alive. Do not count an
            // unreachable peer: it may have died after responding.
            if self.conf_changes.is_probing() && self.outbox.is_reachable(from) != Some(false) {
                self.conf_changes.observe(&message);
            }
            if self.learners.observe(&message, now) {
                self.change_learner(ChangeKind::Add, from, now);
            }

            // raft-rs would start this transfer at once, and drop the proposals of this batch.
            if kind == MessageType::MsgTransferLeader {
                return self.transfer.request_for(from, now);
            }
        }

        if let Err(error) = self.raw.step(message) {
            tracing::debug!(from = format!("{from:x}"), ?kind, %error, "raft message rejected");
        }
    }

    fn propose(&mut self, proposals: Vec<Proposal>) -> Result<(), Fatal> {
        let is_leading = self.is_leader() && self.leader_state.term() == Some(self.raw.raft.term);
        if proposals.is_empty() || !is_leading {
            // If leadership was lost in this iteration, ending the term fails the proposals.
            return Ok(());
        }

        // These proposals enter the log, so `observe_role` must no longer report that a retry is
        // safe, even if the last leader transfer began with the whole log committed.
        self.transfer.take_drained();

        let entries = proposals.into_iter().map(|proposal| Entry {
            data: proposal.data.into(),
            ..Entry::default()
        });
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(entries.collect());

        if let Err(error) = self.raw.raft.step(message) {
            // Later transactions build on the dropped ones, so all in flight must fail.
            tracing::warn!(%error, "proposals dropped");
            self.restart_term(ProposeError::Dropped)?;
        }
        Ok(())
    }

    /// Dispatches requests. Also runs while a `Ready` is pending, so it must not append entries.
    fn handle_requests(&mut self, requests: Vec<Request>, now: Instant) {
        let mut readers = Vec::new();
        for request in requests {
            match request {
                Request::History { from, to, reply } => {
                    // While a snapshot is installed, the commit index is already the snapshot's,
                    // but the stored log may still end with entries that never committed.
                    let committed = self.raw.raft.raft_log.committed;
                    let history = match self.raw.snap() {
                        Some(_) => Err(HistoryError::Compacted),
                        None => self.raw.store().history(from, to, committed),
                    };
                    let _ = reply.send(history);
                }
                Request::Reseal {
                    ring,
                    durable,
                    reply,
                } => {
                    let _ = reply.send(self.reseal(&ring, durable));
                }
                Request::ReadIndex { reply } => readers.push(reply),
                Request::Change(change) => self.begin_conf_change(change, now),
                Request::Transfer { reply, is_urgent } => {
                    self.begin_transfer(reply, is_urgent, now)
                }
                Request::TakeLeadership if self.pending.is_none() && !self.divergence.is_set() => {
                    self.raw.transfer_leader(self.raw.raft.id)
                }
                Request::TakeLeadership => {}
                Request::DropApplied => self.compactor.request_drop_applied(),
                Request::Unreachable { raft_id } => self.raw.report_unreachable(raft_id),
                Request::Reconnected => self.raw.ping(),
                Request::PeerExited { raft_id } => {
                    election::give_up_leader(&mut self.raw.raft, raft_id, "it has exited");
                }
                Request::SnapshotProgress { raft_id, bytes } => {
                    self.learners.record_snapshot_progress(raft_id, bytes, now);
                    self.replication.record_chunk(raft_id, bytes);
                }
                Request::SnapshotOverdue { raft_id } => {
                    self.learners.record_snapshot_overdue(raft_id, now);
                    self.replication.record_overdue_chunk(raft_id);
                }
                Request::SnapshotSent { raft_id, status } => {
                    if status == SnapshotStatus::Finish {
                        self.learners.record_snapshot_delivered(raft_id);
                    }
                    self.replication.record_transfer(raft_id, status);
                    self.raw.report_snapshot(raft_id, status);
                }
                Request::FragmentArrived { raft_id } => {
                    election::observe_fragment(&mut self.raw.raft, raft_id);
                }
                Request::MarkDiverged { reply } => {
                    tracing::error!("state differs from the majority; this manager will not serve");
                    self.divergence = DivergenceMark::Unstored(reply);
                }
                Request::Removed => self.removed = true,
            }
        }

        // All reads of this batch share one round of heartbeats.
        if let Some(context) = self.reads.begin_round(readers, self.is_leader()) {
            self.raw.read_index(context);
        }
    }

    /// Re-encrypts the raft log. If it is too large, first compacts it, at most up to `durable`,
    /// the last index that the store has flushed.
    fn reseal(&mut self, ring: &DekRing, durable: u64) -> Result<Option<u64>, DiskError> {
        let slow_follower_entries = self.shared.inbox.retention().slow_follower_entries;
        let durable = durable.min(self.apply.applied());
        let targets = [durable.saturating_sub(slow_follower_entries), durable];
        self.raw.mut_store().reseal(ring, &targets)
    }

    // Ready

    fn handle_ready(&mut self, now: Instant) -> Result<(), Fatal> {
        let mut ready = self.with_backpressure(RawNode::ready);

        // A leader sends its appends before its own fsync, so that the followers' fsyncs overlap.
        if !self.commits_conf_change(&ready) {
            self.send(ready.take_messages());
        }

        let stage = if ready.snapshot().is_empty() {
            Stage::Append
        } else {
            self.observe_role()?;
            Stage::SaveVote
        };

        let pending = PendingReady {
            ready,
            stage,
            retry_at: now,
        };
        self.persist(pending, now)
    }

    /// Returns whether a configuration change was committed since the last sync. The commit index
    /// must then be durable before any peer learns it: a removed peer discards its data, and a
    /// member that forgot the removal in a power loss could wait for that peer's vote forever.
    fn commits_conf_change(&self, ready: &Ready) -> bool {
        let raft = &self.raw.raft;
        let newly_committed = self.synced_commit + 1..=raft.raft_log.committed;
        let changes = ready
            .committed_entries()
            .iter()
            .filter(|entry| entry.entry_type != EntryType::EntryNormal);

        // Check `pending_conf_index` too: under backpressure, `ready` may omit a committed change
        // although its messages carry the new commit index.
        changes
            .map(|entry| entry.index)
            .chain([raft.pending_conf_index])
            .any(|index| newly_committed.contains(&index))
    }

    /// Calls raft-rs, withholding committed entries if the apply queue is full.
    fn with_backpressure<T>(&mut self, call: impl FnOnce(&mut RawNode<LogView<L>>) -> T) -> T {
        let is_full = !self.apply.has_capacity();
        self.raw.mut_store().withhold_committed(is_full);
        let result = call(&mut self.raw);
        self.raw.mut_store().withhold_committed(false);
        result
    }

    /// Persists a `Ready` as far as possible, and keeps it in `self.pending` if it has to wait.
    fn persist(&mut self, mut pending: PendingReady, now: Instant) -> Result<(), Fatal> {
        if self.disk_space.is_log_full() && now < pending.retry_at {
            self.pending = Some(pending);
            return Ok(());
        }

        let metadata = pending.ready.snapshot().get_metadata();
        let index = metadata.index;
        let term = metadata.term;
        loop {
            // Make the write of the current stage. On a full disk, the same stage is retried later.
            let write_result = match &pending.stage {
                Stage::SaveVote => self.save_vote(),
                Stage::Install(_) => Ok(()),
                Stage::ResetLog(membership) => self.raw.mut_store().reset(index, term, membership),
                Stage::Append => self.append(&pending.ready, now),
            };
            self.observe_log_write(write_result)?;
            if self.disk_space.is_log_full() {
                break;
            }

            // Move to the next stage. A snapshot passes through all four, and any other `Ready`
            // only needs `Append`.
            pending.stage = match &pending.stage {
                Stage::SaveVote => {
                    tracing::info!(index, term, "installing snapshot");
                    Stage::Install(self.apply.install(index, term)?)
                }
                Stage::Install(result) => match result.try_recv() {
                    Ok(InstallOutcome::Done(membership)) => Stage::ResetLog(membership),
                    Ok(InstallOutcome::Unusable) => {
                        // raft-rs has already adopted the snapshot, and only a restart undoes that.
                        // The leader then sends it again.
                        tracing::warn!(index, "snapshot is unusable; restarting without it");
                        self.pending = Some(pending);
                        self.shut_down()?;
                        return Err(Fatal::RestartRequired);
                    }
                    Err(TryRecvError::Empty | TryRecvError::Disconnected) => break,
                },
                Stage::ResetLog(membership) => {
                    self.apply.finish_install(index)?;
                    self.compactor
                        .on_log_reset(index, self.shared.inbox.retention());
                    self.members = Members::from(membership);
                    self.members_changed();
                    tracing::info!(index, term, "installed snapshot");
                    Stage::Append
                }
                Stage::Append => return self.advance(pending.ready),
            };
        }

        // The disk is full, or the snapshot is still being installed. Resume at this stage later.
        pending.retry_at = now + DISK_FULL_RETRY_INTERVAL;
        self.pending = Some(pending);
        Ok(())
    }

    fn save_vote(&mut self) -> Result<(), DiskError> {
        let mut hard_state = self.raw.raft.hard_state();
        let store = self.raw.mut_store();
        // The new commit index refers to the snapshot, not to the entries in the old log.
        hard_state.commit = store.log().hard_state().commit;
        store.append(&[], &hard_state)
    }

    /// Writes one batch. A commit index alone is deferred unless it commits a configuration change.
    fn append(&mut self, ready: &Ready, now: Instant) -> Result<(), DiskError> {
        if !ready.must_sync() && !self.commits_conf_change(ready) {
            return Ok(());
        }

        let hard_state = self.raw.raft.hard_state();
        // The real clock only feeds the metric, the status and the warning.
        let started = Instant::now();
        self.raw.mut_store().append(ready.entries(), &hard_state)?;
        if ready.entries().is_empty() {
            self.raw.mut_store().log_mut().sync_commit()?;
        }
        self.synced_commit = hard_state.commit;

        let took = started.elapsed();
        observe(&LOG_WRITE_LATENCY, took);
        self.recent.record_write(took);
        if took >= self.shared.election_timeout / 2 && self.slow_disk_log.allow(now) {
            tracing::warn!(?took, "slow raft log write may cause elections");
        }
        Ok(())
    }

    /// Completes a `Ready` that is durable.
    fn advance(&mut self, mut ready: Ready) -> Result<(), Fatal> {
        self.send(ready.take_messages());
        self.send(ready.take_persisted_messages());

        // The applier must see the end of a term before the next term's entries.
        self.observe_role()?;
        self.dispatch(ready.take_committed_entries())?;
        self.reads
            .confirm(ready.take_read_states(), self.apply.applied());

        // The write may have committed further entries, as it always does on a sole voter.
        let mut light = self.with_backpressure(|raw| raw.advance_append(ready));
        self.send(light.take_messages());
        self.dispatch(light.take_committed_entries())
    }

    fn send(&mut self, mut messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }

        // Add this member's reports, in fields that raft leaves unused.
        if !self.members.is_voter(self.raw.raft.id) {
            let out_of_space = self.disk_space.error().is_some();
            for message in &mut messages {
                learners::attach_report(message, self.apply.applied(), out_of_space);
            }
        }
        for message in &mut messages {
            rollback::attach_commit(message, self.raw.raft.raft_log.committed);
        }

        // A snapshot would spread a diverged state.
        if self.divergence.is_set() {
            messages.retain(|message| message.get_msg_type() != MessageType::MsgSnapshot);
        }

        // SwarmKit's forced recovery panics on an entry that adds a learner. Withhold it from
        // Engines and compact the log, so that they get a snapshot instead.
        messages.retain(|message| {
            let is_withheld =
                message.entries.iter().any(adds_learner) && self.outbox.is_engine(message.to);
            if is_withheld {
                self.compactor.request_drop_applied();
            }
            !is_withheld
        });

        let messages = messages.into_iter().filter_map(convert::message_to_wire);
        self.outbox.send(messages.collect());
    }

    /// Sends committed entries to the applier. Configuration changes take effect here, in log
    /// order; the applier stores the resulting membership with the entry.
    fn dispatch(&mut self, committed: Vec<Entry>) -> Result<(), Fatal> {
        // Object versions come from the published last index, which must not trail the applied one.
        self.publish_indexes();

        let mut batch = Vec::with_capacity(committed.len());
        for entry in committed {
            let membership = match entry.get_entry_type() {
                EntryType::EntryNormal => None,
                EntryType::EntryConfChange if entry.data.is_empty() => None,
                EntryType::EntryConfChange => Some(self.apply_conf_change(&entry)?),
                EntryType::EntryConfChangeV2 => {
                    return Err(unsupported_entry(&entry, "version 2 configuration change"));
                }
            };
            batch.push(ApplyEntry { entry, membership });
        }
        self.apply.dispatch(batch)
    }

    // Membership

    fn begin_conf_change(&mut self, change: Change, now: Instant) {
        if !self.is_leader() || !self.leader_state.is_announced() {
            return change.fail(RaftError::LostLeadership.into());
        }

        let force = self.shared.is_removal_forced(change.member.raft_id);
        let committed = self.raw.raft.raft_log.committed;
        let deadline = now + self.shared.election_timeout;
        if self
            .conf_changes
            .begin(change, &self.members, force, committed, deadline)
        {
            self.raw.ping();
        }
    }

    fn propose_conf_change(&mut self, now: Instant) {
        if !self.is_leader() {
            return;
        }

        // Only a removal needs the voters, and this runs in every iteration.
        let voters = if self.conf_changes.is_probing() {
            self.voters_with_match_index()
        } else {
            Vec::new()
        };
        let raft = &mut self.raw.raft;
        let Some(entry) = self.conf_changes.poll(raft.id, voters, now) else {
            return;
        };

        // `MsgPropose` would reject the entry: raft-rs cannot decode SwarmKit's number for
        // AddLearner. These are the same steps without the decoding.
        let is_busy = raft.has_pending_conf() || raft.lead_transferee.is_some();
        if is_busy || !raft.append_entry(&mut [entry]) {
            return self.conf_changes.abort(ChangeError::Busy);
        }
        raft.pending_conf_index = raft.raft_log.last_index();
        raft.bcast_append();
    }

    fn voters_with_match_index(&self) -> Vec<(Voter, u64)> {
        let describe = |raft_id| {
            let voter = Voter {
                raft_id,
                reachable: self.is_reachable(raft_id),
                faulty: self.is_faulty(raft_id),
            };
            let progress = self.raw.raft.prs().get(raft_id);
            (voter, progress.map_or(0, |progress| progress.matched))
        };
        self.members.voters().map(describe).collect()
    }

    fn apply_conf_change(&mut self, entry: &Entry) -> Result<Membership, Fatal> {
        let (kind, change) = convert::decode_conf_change(entry.index, &entry.data)
            .map_err(|error| unsupported_entry(entry, error))?;
        let is_reconfigured = self.members.apply_change(kind, &change);

        // Skip the first entry, which only adds the manager that created the cluster.
        if entry.index > 1 {
            tracing::info!(
                index = entry.index,
                ?kind,
                raft_id = format!("{:x}", change.node_id()),
                applied = is_reconfigured,
                "raft membership change"
            );
        }

        if is_reconfigured
            && let Some(change) = convert::conf_change_to_raft_rs(kind, change.node_id())
        {
            let applied = self.raw.apply_conf_change(&change);
            applied.map_err(|error| unsupported_entry(entry, error))?;
        }

        self.members_changed();
        self.conf_changes.observe_applied(&change);
        Ok(self.members.to_membership())
    }

    fn members_changed(&mut self) {
        self.shared
            .members
            .send_replace(self.members.clone().into());
        self.outbox.set_members(&self.members);

        if let Some(leader) = self.leader().filter(|id| self.members.is_removed(*id)) {
            election::give_up_leader(&mut self.raw.raft, leader, "it was removed");
        }
        self.removed |= self.members.is_removed(self.raw.raft.id);

        self.limit_inflight();
        self.publish_status();
    }

    fn limit_inflight(&mut self) {
        for member in self.members.members() {
            let is_learner = self.members.is_learner(member.raft_id);
            let limit = if is_learner {
                LEARNER_INFLIGHT_MAX
            } else {
                INFLIGHT_MAX
            };
            self.raw
                .raft
                .adjust_max_inflight_msgs(member.raft_id, limit);
        }
    }

    fn poll_learners(&mut self, now: Instant) {
        if !self.leader_state.is_announced() {
            return;
        }

        let committed = self.raw.raft.raft_log.committed;
        let is_connected = |raft_id| self.outbox.is_reachable(raft_id) == Some(true);
        if let Some(stalled) = self
            .learners
            .tick(&self.members, committed, is_connected, now)
        {
            self.change_learner(ChangeKind::Remove, stalled, now);
        }
    }

    /// Promotes or removes a learner. If another change is in flight, a later poll tries again.
    fn change_learner(&mut self, kind: ChangeKind, raft_id: u64, now: Instant) {
        if self.members.is_learner(raft_id)
            && let Some(member) = self.members.member(raft_id)
        {
            let (change, _) = Change::new(kind, member.clone());
            self.begin_conf_change(change, now);
        }
    }

    // Leadership

    /// Brings the leader state in line with the raft-rs role.
    fn observe_role(&mut self) -> Result<(), Fatal> {
        let term = self.raw.raft.term;
        let last_index = self.raw.raft.raft_log.last_index();
        let leader_term = self.is_leader().then_some(term);
        self.led_term = leader_term.or(self.led_term);
        if let Some(effect) = self.leader_state.observe(leader_term, last_index) {
            // If the transfer began with the whole log committed, the applier completes those
            // entries first, and no proposal that then waits is in the log. `NotLeader` tells the
            // callers that a retry is safe.
            let error = if self.transfer.take_drained() {
                ProposeError::NotLeader
            } else {
                ProposeError::LostLeadership
            };
            self.apply_effect(effect, error)?;
        }

        if let Some(leader) = self.leader()
            && self.leader_state.record_term_has_leader(term)
        {
            tracing::info!(term, leader = format!("{leader:x}"), "raft leader elected");
            if self.counts_as_election(term) {
                self.recent.record_election();
            }
            if let Some(counter) = &*LEADER_CHANGES {
                counter.inc();
            }
        }

        // An entry of the current term shows that this member has caught up with a leader.
        if self.leader().is_some() && self.raw.raft.raft_log.term(last_index) == Ok(term) {
            self.first_election = None;
        }

        self.shared.set_known_leader(self.leader());
        Ok(())
    }

    /// Returns whether the start of `term` counts as a recent election. A transfer counts only on the
    /// former leader. One that is stopped or demoted takes that count with it; a faulty one keeps it.
    fn counts_as_election(&self, term: u64) -> bool {
        self.transferred_term != Some(term) || self.led_term == term.checked_sub(1)
    }

    /// Fails the transactions in flight, then accepts proposals again in the same raft term.
    fn restart_term(&mut self, error: ProposeError) -> Result<(), Fatal> {
        if self
            .leader_state
            .restart(self.raw.raft.raft_log.last_index())
        {
            self.shared.inbox.set_accepted_term(None);
            self.apply.send(ApplyTask::EndTerm(error))?;
        }
        Ok(())
    }

    fn end_term(&mut self, error: ProposeError) -> Result<(), Fatal> {
        match self.leader_state.lose() {
            Some(effect) => self.apply_effect(effect, error),
            None => Ok(()),
        }
    }

    /// Carries out a step in gaining or losing leadership. On a loss, waiting proposals fail with
    /// `error`.
    fn apply_effect(&mut self, effect: Effect, error: ProposeError) -> Result<(), Fatal> {
        match effect {
            Effect::Begin { term } => {
                self.shared.inbox.set_accepted_term(Some(term));
                self.apply.send(ApplyTask::BeginTerm(term))?;
            }
            Effect::Announce { term } => {
                self.outbox.set_members(&self.members);
                self.publish_status();
                self.shared.announce(Leadership::Leader { term });
                tracing::debug!(term, "became raft leader");
            }
            Effect::Lose { began } => {
                self.shared.inbox.set_accepted_term(None);
                self.learners.clear();
                self.replication.end_term();
                self.publish_status();
                self.shared.announce(Leadership::Follower {
                    leader: self.leader(),
                });

                // Fail the requests that only a leader can complete.
                self.shared.forced_demotions.lock().clear();
                self.reads.fail(&ProposeError::LostLeadership);
                self.conf_changes.abort(RaftError::LostLeadership.into());
                if began {
                    self.apply.send(ApplyTask::EndTerm(error))?;
                }
            }
        }
        Ok(())
    }

    fn begin_transfer(&mut self, reply: TransferReply, is_urgent: bool, now: Instant) {
        let wait = if is_urgent {
            URGENT_COMMIT_TIMEOUT
        } else {
            COMMIT_TIMEOUT
        };
        match self.transferee() {
            Ok(_) => self.transfer.request(Some(reply), now + wait),
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    /// Starts a requested transfer once the applier has been given the whole log, or after a timeout.
    fn poll_transfer(&mut self, now: Instant) {
        let drained = self.apply.dispatched_index() == self.raw.raft.raft_log.last_index();
        if !self.transfer.is_due(drained || !self.is_leader(), now) {
            return;
        }

        let target = match self.transfer.requester() {
            Some(requester) if self.is_leader() => Ok(requester),
            _ => self.transferee(),
        };
        let result = target.map(|target| {
            tracing::info!(to = format!("{target:x}"), "transferring leadership");
            // raft-rs would ignore a second attempt for a whole election timeout.
            self.raw.raft.abort_leader_transfer();
            self.raw.transfer_leader(target);
        });
        self.transfer.finish(&result, drained);
    }

    /// Returns the other voters that are reachable and not marked as diverged.
    fn possible_successors(&self) -> impl Iterator<Item = u64> {
        self.members
            .voters()
            .filter(move |id| *id != self.raw.raft.id && !self.is_diverged(*id))
            .filter(move |id| self.outbox.is_reachable(*id) != Some(false))
    }

    /// Chooses the target of a leadership transfer: the possible successor with the longest log. A
    /// Docker Engine ranks below the others, and a voter with a fault ranks last.
    fn transferee(&self) -> Result<u64, RaftError> {
        if !self.is_leader() {
            return Err(RaftError::LostLeadership);
        }

        let raft = &self.raw.raft;
        let matched = |id| raft.prs().get(id).map(|progress| progress.matched);
        self.possible_successors()
            // Ties break differently in each term, so that no voter is skipped forever.
            .max_by_key(|id| {
                (
                    !self.is_stalled(*id),
                    !self.is_faulty(*id),
                    !self.outbox.is_engine(*id),
                    matched(*id),
                    id.wrapping_mul(raft.term | 1),
                )
            })
            .ok_or(RaftError::NoClusterLeader)
    }

    // Disk

    /// Advances the repair and the compaction of the log, which both need work from the applier.
    fn compact(&mut self, progress: &ApplyProgress, now: Instant) -> Result<(), Fatal> {
        if let Some(reason) = self.raw.store().take_corruption() {
            self.compactor.request_repair(reason);
        }
        if let Some(task) = self.compactor.poll_repair(self.raw.mut_store(), now)? {
            self.apply.send(task)?;
        }

        if self.compactor.awaits_applier() {
            let limits = self.peer_limits();
            self.compactor
                .finish(self.raw.mut_store(), progress, limits, now)?;
        }

        let is_corrupt = (self.corruption_check)().is_some();
        if self.compactor.start(progress, is_corrupt) {
            self.apply.send(ApplyTask::Flush)?;
        }
        Ok(())
    }

    fn peer_limits(&self) -> PeerLimits {
        let mut limits = PeerLimits::NONE;
        if !self.is_leader() {
            return limits;
        }

        for (id, progress) in self.raw.raft.prs().iter() {
            let sent = progress.next_idx.saturating_sub(1);
            if progress.state == ProgressState::Snapshot || self.members.is_learner(*id) {
                limits.catching_up = limits.catching_up.min(sent);
            } else if *id != self.raw.raft.id && self.is_reachable(*id) {
                limits.followers = limits.followers.min(sent);
            }
        }
        limits
    }

    fn observe_log_write(&mut self, result: Result<(), DiskError>) -> Result<(), Fatal> {
        let full = match result {
            Ok(()) => None,
            Err(DiskError::Full(reason)) => Some(reason),
            Err(error) => return Err(error.into()),
        };
        let event = self.disk_space.observe_log(full);
        self.handle_disk_event(event)
    }

    fn observe_store_space(&mut self, progress: &ApplyProgress) -> Result<(), Fatal> {
        let event = self.disk_space.observe_store(progress);
        self.handle_disk_event(event)
    }

    fn handle_disk_event(&mut self, event: Option<disk_space::Event>) -> Result<(), Fatal> {
        let Some(event) = event else { return Ok(()) };
        self.publish_disk_space();
        match event {
            disk_space::Event::Resumed => Ok(()),
            disk_space::Event::WriteFailed(error) if self.is_sole_voter() => {
                self.restart_term(error)
            }
            disk_space::Event::WriteFailed(error) => self.end_term(error),
        }
    }

    // Status

    fn disk_error(&self) -> Option<String> {
        let no_space = self.disk_space.error().map(|error| error.to_string());
        no_space.or_else(|| self.corruption())
    }

    fn corruption(&self) -> Option<String> {
        self.compactor
            .repair_error()
            .or_else(&*self.corruption_check)
    }

    fn storage_error(&self) -> Option<String> {
        let errors = [
            self.rollback.error(),
            self.divergence.error(),
            self.disk_error(),
        ];
        let errors = errors.into_iter().flatten();
        errors.reduce(|first, second| format!("{first}; {second}"))
    }

    fn publish_disk_space(&self) {
        self.publish_status();
        self.shared.inbox.restrict(self.disk_space.restriction());
    }

    fn publish_indexes(&self) {
        let log = &self.raw.raft.raft_log;
        self.shared.set_indexes(log.last_index(), log.committed);
    }

    fn publish_status(&self) {
        let raft = &self.raw.raft;
        let is_damaged = self.corruption().is_some()
            || self.rollback.error().is_some()
            || self.divergence.is_set();

        let status = Status {
            raft_id: raft.id,
            term: raft.term,
            leader: self.leader(),
            is_leader: self.leader_state.is_announced(),
            first: self.raw.store().log().first_index(),
            last: raft.raft_log.last_index(),
            last_term: raft
                .raft_log
                .term(raft.raft_log.last_index())
                .unwrap_or(raft.term),
            commit: raft.raft_log.committed,
            applied: self.apply.applied(),
            members: self
                .members
                .members()
                .map(|member| self.member_view(member))
                .collect(),
            wedged: self.watchdog.is_wedged() && self.disk_error().is_none(),
            storage_error: self.storage_error(),
            health: self.health_of(raft.id),
            damaged_dir: is_damaged.then(|| self.disk_space.dir().display().to_string()),
            is_rolled_back: self.rollback.error().is_some(),
            recent_elections: self.recent.elections(),
            slowest_recent_write: self.recent.slowest_write(),
            is_disk_slow: self.recent.is_disk_slow(),
            log_repair: self.compactor.last_repair().map(str::to_owned),
        };
        *self.shared.status.lock() = status;
    }

    fn member_view(&self, member: &RaftMember) -> MemberView {
        let raft_id = member.raft_id;
        let learner = self.members.is_learner(raft_id);

        // Only the leader knows how far the other members' logs reach.
        let mut matched = None;
        if self.is_leader()
            && let Some(progress) = self.raw.raft.prs().get(raft_id)
        {
            matched = Some(progress.matched);
        }
        let catch_up = if learner {
            self.learners.progress(raft_id)
        } else {
            None
        };

        MemberView {
            raft_id,
            node_id: member.node_id.clone(),
            addr: member.addr.clone(),
            leader: self.leader() == Some(raft_id),
            learner,
            catch_up,
            reachable: self.is_reachable(raft_id),
            stopped: self.outbox.is_stopped(raft_id),
            faulty: self.is_faulty(raft_id),
            stalled: self.is_stalled(raft_id),
            diverged: self.is_diverged(raft_id),
            match_index: matched.unwrap_or(0),
            max_acked_index: match matched {
                // No ack in this term yet. Assume the voter acknowledged every entry before this
                // term's first.
                Some(0) if !learner => self.leader_state.term_start().saturating_sub(1),
                matched => matched.unwrap_or(0),
            },
            engine: self.outbox.is_engine(raft_id),
            capabilities: self.outbox.capabilities(raft_id),
        }
    }

    // Shutdown

    fn stop_if_due(&mut self, now: Instant) -> Result<Step, Fatal> {
        if self.removed {
            tracing::info!("this manager was removed from the raft group");
            // The last status decides whether the raft data may be erased.
            self.publish_status();
            self.shut_down()?;
            return Err(Fatal::Removed);
        }

        // A graceful stop gives the writes in flight until the deadline to commit.
        let Some(deadline) = self.drain_deadline else {
            return Ok(Step::Continue);
        };
        let log = &self.raw.raft.raft_log;
        let in_flight = self.shared.inbox.has_proposals()
            || (self.is_leader() && log.committed < log.last_index())
            || self.apply.dispatched_index() < log.committed;
        if in_flight && now < deadline && !self.disk_space.is_log_full() {
            return Ok(Step::Continue);
        }

        self.shut_down()?;
        Ok(Step::Stopped)
    }

    /// Fails the transactions in flight, stops the applier and closes the raft log.
    fn shut_down(&mut self) -> Result<(), Fatal> {
        // This also interrupts an applier that is waiting for space.
        self.shared.inbox.stop();
        self.end_term(ProposeError::Stopped)?;
        self.apply.send(ApplyTask::Stop)?;

        let hard_state = self.raw.raft.hard_state();
        let store = self.raw.mut_store();
        // With a pending `Ready`, the commit index may refer to entries that are not in the log.
        let save_result = if self.pending.is_some() {
            Ok(())
        } else {
            store.append(&[], &hard_state)
        };
        match save_result.and_then(|()| store.log_mut().close()) {
            Err(DiskError::Full(reason)) => {
                tracing::warn!(%reason, "stopping without saving the commit index");
                Ok(())
            }
            result => Ok(result?),
        }
    }
}

/// Returns whether a message would let its receiver vote in an election or advance its own. A
/// leadership transfer does not count, because that group has a leader.
fn is_election_message(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgRequestPreVote | MessageType::MsgRequestPreVoteResponse => true,
        MessageType::MsgRequestVote => message.context != raft::CAMPAIGN_TRANSFER,
        _ => false,
    }
}

fn adds_learner(entry: &Entry) -> bool {
    entry.entry_type == EntryType::EntryConfChange
        && matches!(
            convert::decode_conf_change(entry.index, &entry.data),
            Ok((ChangeKind::AddLearner, _))
        )
}

fn unsupported_entry(entry: &Entry, reason: impl ToString) -> Fatal {
    Fatal::UnsupportedEntry {
        index: entry.index,
        term: entry.term,
        reason: reason.to_string(),
    }
}
