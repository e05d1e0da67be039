//! The raft thread: one turn after another over the consensus library and the log.
//!
//! A turn takes everything that waits in the inbox, lets the library process it, and then handles what
//! the library has ready: one batch for the log with one fsync, messages, committed entries. Only this thread calls the library and the log.
//!
//! The order within a turn matters. Messages are stepped before the clock ticks, so that a member that
//! was paused hears its leader before it suspects him. Proposals become one library message, so that a
//! turn costs one append per follower however many transactions it carries.
//!
//! Ticks come from deadlines, not from a counter: those missed during a pause or a slow fsync are
//! dropped, never made up for.
//!
//! What the library has ready: entries for the log, messages for others, committed entries.
//!
//! The rule is to persist before promising: entries and hard state of one
//! turn go into the log as one batch, and answers to other members leave only when it is durable. A
//! leader's own messages may leave before, because a follower's fsync can then overlap with its own.
//!
//! A commit index alone is never worth an fsync, nor a write of its own: it travels with the next batch.
//!
//! Taking over the state of the group: what the log no longer holds comes as a whole.
//!
//! The transport has spooled it and the library has accepted it. The applier puts it in place while this thread
//! answers requests and nothing else; the leader's messages wait. Then the log begins behind it. Nothing is
//! acknowledged before that; a kill in between is made good by the next start.

pub(super) mod compaction;
mod disk_space;
pub(super) mod inbox;
mod leadership;
mod read_index;
pub(super) mod start;
pub(super) mod watchdog;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{LightReady, RawNode, Ready, StateRole};

use super::apply::{Handed, SendError, Task, TaskSender};
use super::convert::{self, ChangeKind};
use super::error::Fatal;
use super::handle::{Leadership, Shared};
use super::membership::conf_change::{LeaderTransfer, Pending, Removal};
use super::membership::{Members, Outcome};
use super::metrics::{LEADERS, LOG_WRITES};
use super::storage::{DiskError, LogStore, LogView, RETRY_AFTER, entry_cost};
use super::transport::Outbox;
use crate::api::raftpb;
use crate::storage::metrics::observe;
use crate::storage::snapshot::Incoming;
use crate::storage::{Membership, Proposal, ProposeError};
use compaction::{LogLife, Upkeep};
use disk_space::Space;
use inbox::{InboxBatch, WakeOn};
use leadership::{Effect, Phase};
use read_index::Reads;
use watchdog::Wedge;

/// Bytes of entries that may be handed to the applier and not be applied yet, 32 MiB. Beyond it,
/// committed entries stay in the log until the applier has caught up.
const APPLY_BACKLOG_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Tasks that may wait for the applier; the gate shuts early enough for the markers of a turn.
pub(super) const APPLY_TASKS_MAX: usize = 1024;
const APPLY_TASKS_GATE: usize = APPLY_TASKS_MAX - 64;
/// Bytes of proposals in the log but not yet handed to the applier, beyond which no new ones are taken.
const UNCOMMITTED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// An orderly stop waits this long for queued proposals to be committed; alone it takes milliseconds.
const STOP_WAIT_MAX: Duration = Duration::from_secs(2);

/// Pause between two complaints about the same trouble.
const TELL_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Lets the same trouble be told now and then.
#[derive(Debug, Default)]
pub(super) struct LogRateLimiter(Option<Instant>);

impl LogRateLimiter {
    /// Whether it may be told now.
    pub fn may_tell(&mut self, now: Instant) -> bool {
        let told = self.0;
        let is_due = told.is_none_or(|told| now.duration_since(told) >= TELL_AGAIN_AFTER);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}

/// The raft thread's state.
pub(super) struct Node<L: LogStore> {
    pub raw: RawNode<LogView<L>>,
    pub outbox: Box<dyn Outbox>,
    pub applier: TaskSender<Task>,
    pub shared: Arc<Shared>,
    pub book: Members,
    pub phase: Phase,
    /// The term this member led in last, and the index of the entry that opened it.
    pub opening: (u64, u64),
    /// The newest term in which it knew a leader, or the one that it started in.
    pub seen_term: u64,
    /// Members that it has let in during that term: before, they had promised nothing to anybody.
    pub newcomers: BTreeSet<u64>,
    /// Begin markers sent to the applier.
    pub begins: u64,
    /// Last index handed to the applier, and the cost of all that was handed since the start.
    pub handed: u64,
    pub handed_bytes: u64,
    /// What the applier has reported.
    pub applied: u64,
    pub applied_bytes: u64,
    /// Campaign without waiting for an election timeout, if this member is alone.
    pub campaign: bool,
    pub reads: Reads,
    /// The change of the group under way, and the number of the last one.
    pub change: Option<Pending>,
    pub last_change: u64,
    /// When this member stands for election because its leader's process has ended.
    pub early: Option<Instant>,
    /// A removal that is not proposed yet.
    pub removal: Option<Removal>,
    /// Leadership is about to be handed over, as soon as everything in the log is applied.
    pub handing: Option<LeaderTransfer>,
    /// It was handed over with nothing under way: what waited had not been begun.
    pub handed_over: bool,
    /// This member was removed from the group.
    pub removed: bool,
    /// That this member's data does not fit what its leader knows.
    pub data_loss: LogRateLimiter,
    /// The last committed entry that this member once had and does not have any more, as its leader knows.
    pub lost: u64,
    /// That the disk is slow.
    pub slow_disk: LogRateLimiter,
    /// Where snapshots of other members arrive.
    pub incoming: Option<Arc<Incoming>>,
    pub upkeep: Upkeep,
    pub space: Space,
    pub wedge: Wedge,
    pub tick: Duration,
    pub next_tick: Instant,
}

/// What follows a turn.
enum Next {
    Turn,
    /// An orderly stop was asked for.
    Stop,
    /// The same, while a write waits for space on the disk: it will never be made.
    Abandon,
    /// This member is not one of the group any more.
    Removed,
}

impl<L: LogStore> Node<L> {
    /// Runs until an orderly stop.
    pub fn run(&mut self) -> Result<(), Fatal> {
        self.publish();
        loop {
            let deadline = match self.has_work() {
                true => Instant::now(),
                false => self.next_tick.min(self.early.unwrap_or(self.next_tick)),
            };
            let intake = self.shared.inbox.wait(self.wishes(), deadline);
            match self.turn(intake)? {
                Next::Turn => {}
                Next::Stop => return self.finish(),
                Next::Abandon => return self.end_threads(false),
                Next::Removed => {
                    tracing::warn!("this manager was removed from the raft group");
                    self.end_threads(true)?;
                    return Err(Fatal::Removed);
                }
            }
        }
    }

    /// Whether the library has something to handle that does not wait for the applier.
    fn has_work(&self) -> bool {
        self.gate_open() && self.raw.has_ready()
    }

    pub(super) fn gate_open(&self) -> bool {
        self.handed_bytes - self.applied_bytes < APPLY_BACKLOG_BYTES_MAX
            && self.applier.len() < APPLY_TASKS_GATE
    }

    fn wishes(&self) -> WakeOn {
        WakeOn {
            proposals: self.takes_proposals(),
            progress: !self.gate_open()
                || self.campaign
                || self.handing.is_some()
                || self.phase.waits()
                || self.reads.wait_for_apply()
                || self.upkeep.waits_for_sync(),
            all: true,
        }
    }

    /// Proposals wait in the inbox while too much is under way, and during a leadership transfer.
    fn takes_proposals(&self) -> bool {
        self.gate_open()
            && self.raw.raft.uncommitted_size() < UNCOMMITTED_BYTES_MAX
            && self.raw.raft.lead_transferee.is_none()
            && self.handing.is_none()
    }

    fn turn(&mut self, intake: InboxBatch) -> Result<Next, Fatal> {
        let given_up = self.shared.begin_turn();
        if given_up && self.raw.raft.state == StateRole::Leader {
            // As after a lost quorum: the services here have ended, and whoever leads next does so in another term.
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
        self.take_progress(&intake)?;
        for message in intake.messages {
            self.step(message);
        }
        let now = Instant::now();
        let tick = now >= self.next_tick;
        if tick {
            self.next_tick = now + self.tick;
            self.raw.tick();
        }
        if !intake.proposals.is_empty() {
            self.look_at_space(now);
        }
        self.propose(intake.proposals)?;
        self.serve(intake.requests);
        self.decide_removal(now);
        if self.raw.has_ready() && !self.handle_ready()? {
            return Ok(Next::Abandon);
        }
        self.begin_if_complete()?;
        self.campaign_if_alone()?;
        self.campaign_early(now)?;
        self.hand_over_when_quiet(now);
        if tick {
            self.keep_up(now)?;
            self.look_at_applier(now);
            self.make_way_while_full(now);
            self.publish();
        }
        Ok(match (self.removed, intake.stop) {
            (true, _) => Next::Removed,
            (false, true) => Next::Stop,
            (false, false) => Next::Turn,
        })
    }

    fn take_progress(&mut self, intake: &InboxBatch) -> Result<(), Fatal> {
        let progress = &intake.progress;
        if progress.applied > self.applied {
            self.applied = progress.applied;
            self.applied_bytes = progress.applied_bytes;
            self.raw.advance_apply_to(self.applied);
            self.reads.applied(self.applied);
        }
        self.tables_are_full(progress)?;
        if let Some(effect) = self.phase.began(progress.begun == self.begins) {
            self.take_effect(effect, ProposeError::LostLeadership)?;
        }
        self.compact(progress)
    }

    /// Hands a message to the library, unless it would end the process.
    fn step(&mut self, message: Message) {
        let kind = message.get_msg_type();
        let from = message.from;
        if self.book.is_alone(self.raw.raft.id) {
            // Nobody can lead a group of one but its member: whoever else writes is mistaken, and a
            // higher term of his must not depose it.
            tracing::debug!(
                from = format!("{from:x}"),
                ?kind,
                "raft message of a stranger dropped"
            );
            return;
        }
        if kind == MessageType::MsgHeartbeat && message.commit > self.raw.raft.raft_log.last_index()
        {
            self.lost = self.lost.max(message.commit);
            // The leader repeats itself ten times a second.
            if !self.data_loss.may_tell(Instant::now()) {
                return;
            }
            tracing::error!(
                from = format!("{from:x}"),
                commit = message.commit,
                last = self.raw.raft.raft_log.last_index(),
                "the leader believes that this manager holds log entries it does not have: its raft \
                 data was lost or replaced, or another process runs with a copy of its state directory. It \
                 takes no part in the group; start it with --rejoin"
            );
            return;
        }
        if kind == MessageType::MsgSnapshot && self.incoming.is_none() {
            tracing::warn!(
                from = format!("{from:x}"),
                "dropping a raft snapshot: this member has no place for it"
            );
            return;
        }
        if self.would_forget(&message) {
            if self.data_loss.may_tell(Instant::now()) {
                tracing::error!(
                    from = format!("{from:x}"),
                    last = self.raw.raft.raft_log.last_index(),
                    lost = self.lost,
                    "no leader is elected without the log entries that this manager has lost: start a manager that \
                     has them. To give them up, restart this one"
                );
            }
            return;
        }
        self.note_answer(&message);
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(from = format!("{from:x}"), ?kind, %error, "raft message refused");
        }
    }

    /// Whether this message could make somebody leader without entries that were acknowledged. This member was one of
    /// the majority that held them; with one that never did it would now be a majority without them.
    fn would_forget(&self, message: &Message) -> bool {
        if self.raw.raft.raft_log.last_index() >= self.lost {
            return false;
        }
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                message.index < self.lost
            }
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                !message.reject
            }
            _ => false,
        }
    }

    /// Appends proposals as one message.
    fn propose(&mut self, proposals: Vec<Proposal>) -> Result<(), Fatal> {
        let raft = &self.raw.raft;
        let leads = raft.state == StateRole::Leader && self.phase.term() == Some(raft.term);
        if proposals.is_empty() || !leads {
            // Leadership was lost in this very turn; the end of the term fails them.
            return Ok(());
        }
        self.handed_over = false;
        let entries = proposals.into_iter().map(|proposal| Entry {
            data: proposal.data.into(),
            ..Entry::default()
        });
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(entries.collect::<Vec<_>>().into());
        if let Err(error) = self.raw.raft.step(message) {
            // Later transactions are built on the refused ones, so all that are under way fail.
            tracing::warn!(%error, "the consensus library refused proposals");
            self.interrupt(ProposeError::Dropped)?;
        }
        Ok(())
    }

    /// Once after the start: a member that is alone need not wait for an election timeout. Everything
    /// committed is applied first, because the configuration may change by it.
    fn campaign_if_alone(&mut self) -> Result<(), Fatal> {
        let log = &self.raw.raft.raft_log;
        if !self.campaign || self.book.is_empty() || log.applied < log.committed {
            return Ok(());
        }
        self.campaign = false;
        if self.book.is_alone(self.raw.raft.id) && self.raw.raft.promotable() {
            self.raw.campaign()?;
        }
        Ok(())
    }

    // ------------------------------------------------------------------------------- leadership

    /// Follows the library's role. Called before committed entries are handed on, so that the end of a
    /// term comes before the entries of the next one.
    pub(super) fn follow_role(&mut self) -> Result<(), Fatal> {
        if let Some(effect) = self.observe_role() {
            let why = match std::mem::take(&mut self.handed_over) {
                true => ProposeError::NotLeader,
                false => ProposeError::LostLeadership,
            };
            self.take_effect(effect, why)?;
        }
        let leader = self.leader();
        let term = self.raw.raft.term;
        if leader.is_some() && self.seen_term != term {
            self.seen_term = term;
            if let Some(leaders) = &*LEADERS {
                leaders.inc();
            }
        }
        self.shared.leadership.send_if_modified(|now| match now {
            Leadership::Follower { leader: known } if *known != leader => {
                *known = leader;
                true
            }
            _ => false,
        });
        Ok(())
    }

    fn observe_role(&mut self) -> Option<Effect> {
        let raft = &self.raw.raft;
        let leads = (raft.state == StateRole::Leader).then_some(raft.term);
        let effect = self.phase.observe(leads, raft.raft_log.last_index());
        if let Phase::Elected { term, through } = self.phase
            && term != self.opening.0
        {
            self.opening = (term, through);
            self.newcomers.clear();
        }
        effect
    }

    /// Begins the term once everything up to the election is on its way to the state machine.
    fn begin_if_complete(&mut self) -> Result<(), Fatal> {
        match self.phase.handed(self.handed) {
            Some(effect) => self.take_effect(effect, ProposeError::LostLeadership),
            None => Ok(()),
        }
    }

    /// Fails everything under way in this term and begins the term again, without losing leadership.
    pub(super) fn interrupt(&mut self, why: ProposeError) -> Result<(), Fatal> {
        if let Some(Effect::Lose { began: true }) = self.phase.lose() {
            self.shared.inbox.accept(None);
            self.send_task(Task::EndTerm(why))?;
        }
        self.observe_role();
        Ok(())
    }

    pub(super) fn take_effect(&mut self, effect: Effect, why: ProposeError) -> Result<(), Fatal> {
        match effect {
            Effect::Begin { term } => {
                self.shared.inbox.accept(Some(term));
                self.begins += 1;
                self.send_task(Task::BeginTerm(term))
            }
            Effect::Signal { term } => {
                // No other member knows better where they are, and what one has said before may be old. A leader would
                // not notice: it looks for nobody.
                self.outbox.follow(&self.book);
                self.shared.signalled.store(term, Ordering::Release);
                self.publish();
                self.shared
                    .leadership
                    .send_replace(Leadership::Leader { term });
                tracing::info!(term, "this manager leads the raft group");
                Ok(())
            }
            Effect::Lose { began } => {
                self.shared.inbox.accept(None);
                self.shared.signalled.store(0, Ordering::Release);
                self.publish();
                let leader = self.leader();
                self.shared
                    .leadership
                    .send_replace(Leadership::Follower { leader });
                self.reads.fail(&ProposeError::LostLeadership);
                self.fail_change();
                match began {
                    true => self.send_task(Task::EndTerm(why)),
                    false => Ok(()),
                }
            }
        }
    }

    /// Whether the services were told that this member leads.
    pub(super) fn is_signalled(&self) -> bool {
        matches!(self.phase, Phase::Signalled { .. })
    }

    /// The leader's raft ID, if one is known.
    pub(super) fn leader(&self) -> Option<u64> {
        let id = self.raw.raft.leader_id;
        (id != raft::INVALID_ID).then_some(id)
    }

    /// Queues a task. The gate keeps room for markers, which are few.
    pub(super) fn send_task(&self, task: Task) -> Result<(), Fatal> {
        self.applier.try_send(task).map_err(|error| match error {
            SendError::Closed => Fatal::ThreadGone("apply"),
            SendError::Full => {
                Fatal::Library("the queue of the apply thread is full in spite of its gate".into())
            }
        })
    }

    // ------------------------------------------------------------------------------------- stop

    /// Commits what was queued before the stop, as far as a quorum answers, and ends.
    fn finish(&mut self) -> Result<(), Fatal> {
        let deadline = Instant::now() + STOP_WAIT_MAX;
        while self.unfinished() && Instant::now() < deadline {
            let until = match self.has_work() {
                true => Instant::now(),
                false => self.next_tick.min(deadline),
            };
            let mut wishes = self.wishes();
            wishes.progress = true;
            let intake = self.shared.inbox.wait(wishes, until);
            match self.turn(intake)? {
                Next::Abandon => return self.end_threads(false),
                Next::Removed => break,
                Next::Turn | Next::Stop => {}
            }
        }
        self.end_threads(true)
    }

    /// Ends the term, the applier and the log. `complete` says that the log has everything that the
    /// library knows of.
    pub(super) fn end_threads(&mut self, complete: bool) -> Result<(), Fatal> {
        if let Some(effect) = self.phase.lose() {
            self.take_effect(effect, ProposeError::Stopped)?;
        }
        self.send_task(Task::Stop)?;
        self.close_log(complete)
    }

    fn unfinished(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        self.shared.inbox.has_proposals()
            || (self.raw.raft.state == StateRole::Leader && log.committed < log.last_index())
            || self.handed < log.committed
    }
}

impl<L: LogStore> Node<L> {
    /// One round with the library. False when a stop was asked for while the disk was full.
    pub(super) fn handle_ready(&mut self) -> Result<bool, Fatal> {
        self.raw.store().set_gate(self.gate_open());
        let mut ready = self.raw.ready();
        self.raw.store().set_gate(true);
        if !ready.snapshot().is_empty() {
            let metadata = ready.snapshot().get_metadata();
            let (index, term) = (metadata.index, metadata.term);
            if !self.install(index, term)? {
                return Ok(false);
            }
        }
        self.send(ready.take_messages());
        let entries = ready.take_entries();
        if !self.persist(&entries, ready.must_sync())? {
            return Ok(false);
        }
        self.send(ready.take_persisted_messages());
        self.follow_role()?;
        let committed = ready.take_committed_entries();
        self.hand_on(committed)?;
        self.reads.ready(ready.take_read_states(), self.applied);
        let mut light = self.advance(ready);
        self.send(light.take_messages());
        let committed = light.take_committed_entries();
        self.hand_on(committed)?;
        Ok(true)
    }

    fn advance(&mut self, ready: Ready) -> LightReady {
        self.raw.store().set_gate(self.gate_open());
        let light = self.raw.advance_append(ready);
        self.raw.store().set_gate(true);
        light
    }

    fn send(&mut self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        let messages = messages.into_iter().filter_map(convert::message_to_wire);
        self.outbox.send(messages.collect());
    }

    // -------------------------------------------------------------------------------- persisting

    /// Writes one batch if something in it matters; see the module's comment. Tries again for as long
    /// as the disk is full, and returns false if a stop was asked for meanwhile.
    fn persist(&mut self, entries: &[Entry], sync: bool) -> Result<bool, Fatal> {
        if !sync && entries.is_empty() {
            return Ok(true);
        }
        let hard_state = self.raw.raft.hard_state();
        let begin = Instant::now();
        let mut stalled = false;
        loop {
            match self.raw.mut_store().append(entries, &hard_state) {
                Ok(()) => break,
                Err(DiskError::Broken(reason)) => return Err(Fatal::Log(reason)),
                Err(DiskError::Full(reason)) if !stalled => {
                    stalled = true;
                    tracing::error!(%reason, "the raft log cannot be written; retrying until there is space");
                    self.log_is_full(Some(reason))?;
                }
                Err(DiskError::Full(_)) => {}
            }
            if !self.wait_for_space() {
                return Ok(false);
            }
        }
        self.upkeep.wrote();
        let took = begin.elapsed();
        observe(&LOG_WRITES, took);
        if stalled {
            tracing::info!("the raft log can be written again");
            self.log_is_full(None)?;
        } else {
            self.look_at_disk(took);
        }
        Ok(true)
    }

    /// Tells of a disk so slow that the others may take this member for dead: it says nothing while it writes.
    fn look_at_disk(&mut self, took: Duration) {
        if took >= self.shared.election_timeout / 2 && self.slow_disk.may_tell(Instant::now()) {
            tracing::warn!(
                ?took,
                "writing the raft log took so long that elections may follow: the disk is slow, or others keep it \
                 busy"
            );
        }
    }

    /// Serves reads until it is time for another attempt; false if the member is to stop.
    pub(super) fn wait_for_space(&mut self) -> bool {
        let until = Instant::now() + RETRY_AFTER;
        while Instant::now() < until {
            if self.shared.inbox.is_stopping() {
                return false;
            }
            let intake = self.shared.inbox.wait(WakeOn::ONLY_REQUESTS, until);
            self.serve(intake.requests);
        }
        true
    }

    /// Closes the log, with everything known now unless a write had to be given up: the hard state may
    /// then speak of entries that the log does not hold.
    pub(super) fn close_log(&mut self, complete: bool) -> Result<(), Fatal> {
        let hard_state = self.raw.raft.hard_state();
        let store = self.raw.mut_store();
        let known = match complete {
            true => store.append(&[], &hard_state),
            false => Ok(()),
        };
        match known.and_then(|()| store.log_mut().close()) {
            Ok(()) => Ok(()),
            // The commit index is all that is missing; the next start finds it out by itself.
            Err(DiskError::Full(reason)) => {
                tracing::warn!(%reason, "stopping without the last commit index");
                Ok(())
            }
            Err(DiskError::Broken(reason)) => Err(Fatal::Log(reason)),
        }
    }

    // --------------------------------------------------------------------------------- committed

    /// Passes committed entries to the applier. The library learns of configuration changes here, in
    /// log order; the applier records the outcome together with the entry.
    fn hand_on(&mut self, committed: Vec<Entry>) -> Result<(), Fatal> {
        self.publish_indexes();
        let Some(last) = committed.last().map(|entry| entry.index) else {
            return Ok(());
        };
        let mut batch = Vec::with_capacity(committed.len());
        for entry in committed {
            let membership = match entry.get_entry_type() {
                EntryType::EntryNormal => None,
                EntryType::EntryConfChange if entry.data.is_empty() => None,
                EntryType::EntryConfChange => Some(self.change_configuration(&entry)?),
                EntryType::EntryConfChangeV2 => {
                    return Err(unknown(&entry, "it is a version 2 configuration change"));
                }
            };
            self.handed_bytes += entry_cost(&entry);
            batch.push(Handed { entry, membership });
        }
        self.handed = last;
        self.send_task(Task::Entries(batch))
    }

    /// Processes a committed configuration change and returns where it leads.
    fn change_configuration(&mut self, entry: &Entry) -> Result<Membership, Fatal> {
        let (kind, change) = convert::decode_conf_change(entry.index, &entry.data)
            .map_err(|error| unknown(entry, &error.to_string()))?;
        if let Err(verdict) = self.book.validate(kind, &change) {
            tracing::debug!(index = entry.index, %verdict, "configuration change without effect");
        }
        let outcome = self.book.process(kind, &change);
        tracing::info!(index = entry.index, ?outcome, "raft configuration change");
        if let Outcome::Added(member) = &outcome
            && entry.term == self.opening.0
        {
            self.newcomers.insert(member.raft_id);
        }
        self.shared.book.store(self.book.clone().into());
        let conf_state = self.apply_to_library(entry, kind, &change)?;
        self.outbox.follow(&self.book);
        self.change_applied(&change);
        if self.book.is_removed(self.raw.raft.id) {
            self.removed = true;
        }
        Ok(Membership {
            conf_state: convert::conf_state_from_library(conf_state),
            members: self.book.members().cloned().collect(),
            removed: self.book.removed().collect(),
        })
    }

    /// Changes the library's configuration. It never hears of an update: its own change of that number
    /// would take the member's vote away.
    fn apply_to_library(
        &mut self,
        entry: &Entry,
        kind: ChangeKind,
        change: &raftpb::ConfChange,
    ) -> Result<raft::eraftpb::ConfState, Fatal> {
        let unchanged = self.raw.raft.prs().conf().to_conf_state();
        if kind == ChangeKind::Update || change.node_id.unwrap_or_default() == raft::INVALID_ID {
            return Ok(unchanged);
        }
        match convert::conf_change_to_library(change) {
            Some(change) => self
                .raw
                .apply_conf_change(&change)
                .map_err(|error| unknown(entry, &error.to_string())),
            None => Ok(unchanged),
        }
    }

    /// Publishes where the log stands. This comes before the entries are handed on: whoever sees an
    /// entry applied must see an end of the log that is not before it, because the next transaction is
    /// stamped with it.
    pub(super) fn publish_indexes(&self) {
        let log = &self.raw.raft.raft_log;
        self.shared.last.store(log.last_index(), Ordering::Release);
        self.shared.commit.store(log.committed, Ordering::Release);
    }
}

fn unknown(entry: &Entry, reason: &str) -> Fatal {
    Fatal::Entry {
        index: entry.index,
        term: entry.term,
        reason: reason.to_owned(),
    }
}

/// Time between two looks at requests.
const LOOK_EVERY: Duration = Duration::from_millis(20);

impl<L: LogStore> Node<L> {
    /// Makes the accepted snapshot of this place in the log the state of this member. False when a stop was
    /// asked for first.
    pub(super) fn install(&mut self, index: u64, term: u64) -> Result<bool, Fatal> {
        // What this member has promised is kept; what its log holds is not needed any more.
        let mut hard_state = self.raw.raft.hard_state();
        let log = self.raw.mut_store().log_mut();
        hard_state.commit = hard_state.commit.min(log.last_index());
        let kept = log.append(&[], &hard_state);
        kept.map_err(|error| Fatal::Log(error.to_string()))?;
        let incoming = self.incoming.as_ref().ok_or_else(|| {
            Fatal::Library("it accepted a snapshot although none was stepped".into())
        })?;
        let accepted = incoming.accept(index, term);
        if !accepted.map_err(|error| Fatal::Log(error.to_string()))? {
            return self.begin_anew("it was replaced by another");
        }
        tracing::info!(index, "taking over the state of the group");
        let (done, installed) = bounded(1);
        self.send_task(Task::Install(index, done))?;
        let membership = match self.await_installation(&installed)? {
            Some(Some(membership)) => membership,
            Some(None) => return self.begin_anew("it cannot be used"),
            None => return Ok(false),
        };
        if !self.begin_log_behind(index, term, &membership)? {
            return Ok(false);
        }
        self.send_task(Task::LogFollowed)?;
        self.follow(index, membership);
        tracing::info!(index, "this member has the state of the group");
        Ok(true)
    }

    /// The library believes in a state that is not there: it has to start again. Nothing was answered yet, so
    /// the leader sends again.
    fn begin_anew(&mut self, reason: &str) -> Result<bool, Fatal> {
        tracing::warn!(reason, "starting anew without the received state");
        self.end_threads(false)?;
        Err(Fatal::RestartRequired)
    }

    /// `None` if the member is to stop.
    fn await_installation(
        &mut self,
        installed: &Receiver<Option<Membership>>,
    ) -> Result<Option<Option<Membership>>, Fatal> {
        loop {
            match installed.recv_timeout(LOOK_EVERY) {
                Ok(membership) => return Ok(Some(membership)),
                Err(RecvTimeoutError::Disconnected) => return Ok(None),
                Err(RecvTimeoutError::Timeout) => {}
            }
            let intake = self
                .shared
                .inbox
                .wait(WakeOn::ONLY_REQUESTS, Instant::now());
            self.tables_are_full(&intake.progress)?;
            self.serve(intake.requests);
        }
    }

    /// False when a stop was asked for while the disk was full; the next start does it.
    fn begin_log_behind(
        &mut self,
        index: u64,
        term: u64,
        membership: &Membership,
    ) -> Result<bool, Fatal> {
        let conf_state = convert::conf_state_to_library(membership.conf_state.clone());
        loop {
            let store = self.raw.mut_store();
            match store.reset(index, term, conf_state.clone()) {
                Ok(()) => return Ok(true),
                Err(DiskError::Broken(reason)) => return Err(Fatal::Log(reason)),
                Err(DiskError::Full(_)) if self.wait_for_space() => {}
                Err(DiskError::Full(_)) => return Ok(false),
            }
        }
    }

    /// Everything that this thread counts and knows is as of the installed state.
    fn follow(&mut self, index: u64, membership: Membership) {
        self.book = Members::new(membership.members, membership.removed);
        self.shared.book.store(self.book.clone().into());
        self.outbox.follow(&self.book);
        self.removed |= self.book.is_removed(self.raw.raft.id);
        self.handed = index;
        self.upkeep.life = LogLife::new(index, self.shared.inbox.retention());
        self.upkeep.wrote();
        self.publish_indexes();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_is_told_now_and_then() {
        let begin = Instant::now();
        let mut seldom = LogRateLimiter::default();
        let told = |second: &u64| seldom.may_tell(begin + Duration::from_secs(*second));
        let told: Vec<u64> = (0..25).filter(told).collect();
        assert_eq!(told, [0, 10, 20]);
    }
}
