//! A simulated disk that holds a raft log and a state machine, with their durability rules.
//!
//! A write that is missing or late loses data only if the power fails at just that moment, which few
//! seeds achieve. Each step that relies on an earlier write therefore asserts that it is durable.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft::eraftpb::{Entry, EntryType, HardState};

use crate::api::admin::Epoch;
use crate::api::raftpb::{Message, MessageType};
use crate::raft::apply::{InstallOutcome, StateMachine};
use crate::raft::config::Retention;
use crate::raft::convert::{self, ChangeKind};
use crate::raft::membership::Members;
use crate::raft::storage::{DiskError, LogStore};
use crate::storage::log::LogPosition;
use crate::storage::{CommittedEntry, Membership, Payload, ProposeError};

/// A log retention small enough that most runs compact the log and send snapshots.
pub(crate) const RETENTION: Retention = Retention {
    interval: 20,
    slow_follower_entries: 5,
};
/// The error of a log write that [`Fault::PowerLoss`] interrupts.
pub(crate) const POWER_LOSS: &str = "power loss";

/// A state machine's content. Each client write is identified by a unique number.
#[derive(Clone, Default)]
pub(crate) struct State {
    pub applied: LogPosition,
    /// A hash of all applied entries.
    pub hash: u64,
    /// The applied client writes, in order.
    pub writes: Vec<u64>,
    pub membership: Membership,
    /// Whether this state is from a snapshot whose installation has not finished. The log may not
    /// have been reset to the snapshot's position yet.
    installing: bool,
}

/// A member's raft data.
#[derive(Clone, Default)]
pub(crate) struct Data {
    /// 0 while the host has no raft data.
    pub raft_id: u64,
    pub epoch: Epoch,
    /// The position just before the first of `entries`.
    pub truncated: LogPosition,
    pub entries: Vec<Entry>,
    pub hard_state: HardState,
    pub state: State,
    /// The index of an unreadable entry.
    pub corrupt_index: Option<u64>,
    /// The position up to which a disk rollback lost acknowledged entries. Index 0 means none.
    pub lost: LogPosition,
    /// The raft ID under which the member was marked as diverged.
    diverged_as: Option<u64>,
    /// The commit index that survives a crash.
    synced_commit: u64,
    /// The state that survives a power loss.
    synced_state: State,
}

impl Data {
    pub(crate) fn last(&self) -> LogPosition {
        let position = |entry: &Entry| LogPosition {
            index: entry.index,
            term: entry.term,
        };
        self.entries.last().map_or(self.truncated, position)
    }

    /// Returns all client writes that the state machine or the log contains.
    pub(crate) fn writes(&self) -> BTreeSet<u64> {
        let normal_entries = self
            .entries
            .iter()
            .filter(|entry| entry.entry_type == EntryType::EntryNormal);
        let logged_writes = normal_entries.filter_map(|entry| decode_write(&entry.data));
        logged_writes
            .chain(self.state.writes.iter().copied())
            .collect()
    }

    /// Returns the configuration at the end of the log.
    pub(crate) fn members_at_log_end(&self) -> Members {
        let mut members = Members::from(&self.state.membership);
        for entry in &self.entries {
            if entry.index > self.state.applied.index && entry.entry_type != EntryType::EntryNormal
            {
                let (kind, change) = convert::decode_conf_change(0, &entry.data).unwrap();
                members.apply_change(kind, &change);
            }
        }
        members
    }

    /// Durably appends `entries`, replacing any from their first index on, and stores `hard_state`.
    pub(crate) fn write(&mut self, entries: &[Entry], hard_state: &HardState) {
        if let Some(first) = entries.first() {
            assert!(
                first.index > self.hard_state.commit,
                "committed entry overwritten"
            );
            self.entries.retain(|entry| entry.index < first.index);
            assert_eq!(first.index, self.last().index + 1, "gap in the log");
        }
        self.entries.extend_from_slice(entries);
        self.hard_state = hard_state.clone();
        self.synced_commit = hard_state.commit;
    }

    /// Asserts that a power loss could not take back what a message tells its receiver.
    pub(crate) fn assert_backs(&self, message: &Message) {
        let HardState { term, vote, .. } = self.hard_state;
        // A later term supersedes the votes and entries of an earlier one.
        let is_stored =
            |is_in_log: bool| term > message.term() || (term == message.term() && is_in_log);

        // A forgotten vote could elect two leaders, and a forgotten entry would break its quorum. A
        // leader may send entries before its own sync, but not the commit of a removal, on which
        // the removed member discards its data.
        let is_backed = match message.r#type() {
            MessageType::MsgVote => is_stored(vote == self.raft_id),
            MessageType::MsgVoteResp => is_stored(message.reject() || vote == message.to()),
            MessageType::MsgAppResp => {
                is_stored(message.reject() || message.index() <= self.last().index)
            }
            MessageType::MsgHeartbeatResp => is_stored(true),
            MessageType::MsgApp | MessageType::MsgHeartbeat => {
                !self.may_forget_removal(message.commit())
            }
            _ => true,
        };
        assert!(is_backed, "sent before it was durable: {message:?}");
    }

    /// Returns true if a power loss would undo the commit of a removal at or before `commit`. A sole
    /// voter would commit it again.
    fn may_forget_removal(&self, commit: u64) -> bool {
        let unsynced = self
            .entries
            .iter()
            .rev()
            .take_while(|entry| entry.index > self.synced_commit);
        let mut changes = unsynced
            .filter(|entry| entry.index <= commit && entry.entry_type != EntryType::EntryNormal);
        self.state.membership.conf_state.voters.len() > 1
            && changes.any(|entry| {
                convert::decode_conf_change(0, &entry.data).unwrap().0 == ChangeKind::Remove
            })
    }

    pub(crate) fn sync_state(&mut self) {
        self.synced_state = self.state.clone();
    }

    /// Drops the unsynced data that a crash loses, then mimics the recovery in `RaftStores::open`.
    pub(crate) fn crash(&mut self, kind: Crash) {
        if kind == Crash::PowerLoss {
            self.state = self.synced_state.clone();
        }

        // A start completes an installation that the crash has interrupted.
        if std::mem::take(&mut self.state.installing) {
            if self.truncated != self.state.applied {
                self.reset(self.state.applied);
            }
            self.sync_state();
        }

        // An applied entry was committed, even if the log has not recorded that.
        self.hard_state.commit = self.synced_commit.max(self.state.applied.index);
    }

    /// Empties the log, so that it continues after `at`.
    fn reset(&mut self, at: LogPosition) {
        assert!(
            self.synced_state.applied == at,
            "log reset before the snapshot was durable"
        );
        self.entries.clear();
        self.truncated = at;
        (self.hard_state.commit, self.synced_commit) = (at.index, at.index);
    }

    fn entry(&self, index: u64) -> Result<&Entry, DiskError> {
        if self.corrupt_index == Some(index) {
            return Err(DiskError::Broken(format!("entry {index} is corrupt")));
        }
        Ok(&self.entries[(index - self.truncated.index - 1) as usize])
    }
}

fn decode_write(data: &[u8]) -> Option<u64> {
    data.try_into().ok().map(u64::from_be_bytes)
}

/// The way in which a manager stops without shutting down.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Crash {
    /// The state machine keeps its unsynced writes, and peers notice the exit at once.
    ProcessExit,
    /// The state machine loses its unsynced writes, and peers are not notified.
    PowerLoss,
}

/// An injected disk failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    LogFull,
    StoreFull,
    /// The power fails during the next log write, after a leader has sent its entries.
    PowerLoss,
}

/// A disk, and the volatile state of the store on it.
#[derive(Default)]
pub(crate) struct DiskState {
    pub data: Data,
    pub fault: Option<Fault>,
    /// The last snapshot that was received, until it is installed.
    pub received_snapshot: Option<State>,
    /// Writes whose clients wait for a response.
    pub unacked_writes: BTreeSet<u64>,
    /// Writes acknowledged since `Cluster::check_applied` last ran.
    pub acked: Vec<u64>,
    /// The index and state hash of each entry applied since `Cluster::check_applied` last ran.
    pub hashes: Vec<(u64, u64)>,
}

/// A shared handle to a disk.
#[derive(Clone, Default)]
pub(crate) struct Disk(Arc<Mutex<DiskState>>);

impl Disk {
    pub(crate) fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }

    fn write_log(&self, write: impl FnOnce(&mut Data)) -> Result<(), DiskError> {
        let mut disk = self.lock();
        match disk.fault {
            Some(Fault::LogFull) => return Err(DiskError::Full("log is full".into())),
            Some(Fault::PowerLoss) => return Err(DiskError::Broken(POWER_LOSS.into())),
            Some(Fault::StoreFull) | None => write(&mut disk.data),
        }
        Ok(())
    }

    fn write_store<T>(&self, write: impl FnOnce(&mut DiskState) -> T) -> Result<T, DiskError> {
        let mut disk = self.lock();
        if disk.fault == Some(Fault::StoreFull) {
            return Err(DiskError::Full("store is full".into()));
        }
        Ok(write(&mut disk))
    }
}

impl LogStore for Disk {
    fn first_index(&self) -> u64 {
        self.lock().data.truncated.index + 1
    }

    fn last_index(&self) -> u64 {
        self.lock().data.last().index
    }

    fn term(&self, index: u64) -> Result<u64, DiskError> {
        let data = &self.lock().data;
        if index == data.truncated.index {
            return Ok(data.truncated.term);
        }
        Ok(data.entry(index)?.term)
    }

    fn entries(&self, low: u64, high: u64, _: u64) -> Result<Vec<Entry>, DiskError> {
        let data = &self.lock().data;
        (low..high)
            .map(|index| data.entry(index).cloned())
            .collect()
    }

    fn hard_state(&self) -> HardState {
        self.lock().data.hard_state.clone()
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), DiskError> {
        let stored_state = self.hard_state();
        // A change of only the commit index is not synced, so a crash can lose it.
        if entries.is_empty()
            && (stored_state.term, stored_state.vote) == (hard_state.term, hard_state.vote)
        {
            self.lock().data.hard_state.commit = hard_state.commit;
            return Ok(());
        }
        self.write_log(|data| data.write(entries, hard_state))
    }

    fn compact(&mut self, index: u64) -> Result<(), DiskError> {
        let term = self.term(index)?;
        self.write_log(|data| {
            assert!(
                index <= data.synced_state.applied.index,
                "compacted unsynced entries"
            );
            data.entries.retain(|entry| entry.index > index);
            data.truncated = LogPosition { index, term };
        })
    }

    fn reset(&mut self, index: u64, term: u64) -> Result<(), DiskError> {
        self.write_log(|data| data.reset(LogPosition { index, term }))
    }

    fn lost_position(&self) -> Result<LogPosition, DiskError> {
        Ok(self.lock().data.lost)
    }

    fn set_lost_position(&mut self, lost: LogPosition) -> Result<(), DiskError> {
        self.write_log(|data| data.lost = lost)
    }

    fn is_marked_diverged(&self) -> Result<bool, DiskError> {
        let data = &self.lock().data;
        Ok(data.diverged_as == Some(data.raft_id))
    }

    fn mark_diverged(&mut self) -> Result<(), DiskError> {
        self.write_log(|data| data.diverged_as = Some(data.raft_id))
    }

    fn size_bytes(&self) -> u64 {
        0
    }

    fn close(&mut self) -> Result<(), DiskError> {
        self.sync_commit()
    }

    fn sync_commit(&mut self) -> Result<(), DiskError> {
        self.write_log(|data| data.synced_commit = data.hard_state.commit)
    }
}

impl StateMachine for Disk {
    fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<(), DiskError> {
        self.write_store(|disk| {
            // Otherwise a power loss could leave the state ahead of the log.
            if let Some(last) = entries.last() {
                let mut logged = disk.data.entries.iter().rev();
                let is_logged = logged.any(|it| (it.index, it.term) == (last.index, last.term));
                assert!(is_logged, "entry applied before it was durable");
            }

            let state = &mut disk.data.state;
            for CommittedEntry {
                index,
                term,
                payload,
            } in entries
            {
                assert_eq!(
                    index,
                    state.applied.index + 1,
                    "entries applied out of order"
                );

                // Each hash covers the previous one, so equal hashes mean equal histories.
                let mut hasher = DefaultHasher::new();
                (state.hash, term).hash(&mut hasher);
                match payload {
                    Payload::Empty => {}
                    Payload::Membership(membership) => {
                        let conf = &membership.conf_state;
                        (&conf.voters, &conf.learners).hash(&mut hasher);
                        state.membership = membership;
                    }
                    Payload::Request(data) => {
                        let write = decode_write(&data).unwrap();
                        write.hash(&mut hasher);
                        state.writes.push(write);
                        disk.acked.extend(disk.unacked_writes.take(&write));
                    }
                }
                (state.applied, state.hash) = (LogPosition { index, term }, hasher.finish());
                disk.hashes.push((index, state.hash));
            }
        })
    }

    fn begin_term(&mut self, _: u64) {}

    fn end_term(&mut self, _: ProposeError) {
        self.lock().unacked_writes.clear();
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.write_store(|disk| disk.data.sync_state())
    }

    fn retention(&mut self) -> Retention {
        RETENTION
    }

    fn install(&mut self, index: u64, term: u64) -> Result<InstallOutcome, DiskError> {
        self.write_store(|disk| {
            assert!(
                disk.data.hard_state.term >= term,
                "snapshot installed before its term was durable"
            );

            // A later snapshot may have replaced the one that raft-rs has accepted.
            let position = LogPosition { index, term };
            let Some(state) = disk
                .received_snapshot
                .take_if(|state| state.applied == position)
            else {
                return InstallOutcome::Unusable;
            };

            disk.hashes.push((index, state.hash));
            disk.data.state = State {
                installing: true,
                ..state
            };
            disk.data.sync_state();
            InstallOutcome::Done(disk.data.state.membership.clone())
        })
    }

    fn finish_install(&mut self) -> Result<(), DiskError> {
        self.write_store(|disk| {
            assert!(
                disk.data.truncated == disk.data.state.applied,
                "installation finished before the log was reset"
            );
            disk.data.state.installing = false;
            disk.data.sync_state();
        })
    }
}
