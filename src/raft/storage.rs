//! The raft log as seen by the raft loop ([`LogStore`]) and by raft-rs ([`LogView`]).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, StorageError};
use raft_engine::env::FileSystem;

use super::convert;
use crate::storage::Membership;
use crate::storage::crypto::seal::DekRing;
use crate::storage::log::{self, LogPosition, RaftLog};
use crate::storage::store::proposal::HistoryError;

pub(crate) const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The size of the entry cache.
const CACHE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The memory used by an entry besides its data.
const ENTRY_OVERHEAD_BYTES: u64 = 128;
/// Entry bytes per history read, limited to keep the raft loop responsive.
const HISTORY_PART_BYTES: u64 = 1024 * 1024;
/// The marker (a named string stored with the log) that holds `LogStore::lost_position` as
/// `raft_id:index:term`. It is ignored if the log now has another raft ID.
const ROLLBACK_MARKER: &str = "rolled-back";
/// The marker that holds the raft ID under which this member's state differed from a majority's.
const DIVERGED_MARKER: &str = "diverged";

/// A failed read or write of the log or the state machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DiskError {
    /// The disk is full. Nothing was acknowledged, and the write can be retried.
    #[error("{0}")]
    Full(String),
    /// The disk is full, and the write can be retried only after reopening the database.
    #[error("{0}")]
    NeedsReopen(String),
    /// Corruption or an I/O error.
    #[error("{0}")]
    Broken(String),
}

/// A durable raft log. Only the raft loop uses it.
pub(crate) trait LogStore: Send + 'static {
    /// Returns the index after the last compacted entry; 1 if the log was never compacted.
    fn first_index(&self) -> u64;
    /// Returns the last index, or `first_index() - 1` if the log is empty.
    fn last_index(&self) -> u64;
    /// Returns the term of an entry in `first_index() - 1..=last_index()`.
    fn term(&self, index: u64) -> Result<u64, DiskError>;
    /// Returns the entries of `[low, high)` that fit into `bytes_max`, but always at least one.
    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, DiskError>;
    fn hard_state(&self) -> HardState;
    /// Writes entries and the hard state atomically and durably, replacing any conflicting suffix.
    /// A change of only the commit index may stay in memory until the next write.
    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), DiskError>;
    /// Makes a commit index that is only in memory durable.
    fn sync_commit(&mut self) -> Result<(), DiskError>;
    /// Drops the entries up to and including `index`, which must be durable in the state machine.
    fn compact(&mut self, index: u64) -> Result<(), DiskError>;
    /// Durably drops all entries and restarts the log after an installed snapshot.
    fn reset(&mut self, index: u64, term: u64) -> Result<(), DiskError>;
    /// Frees the disk space of dropped entries.
    fn purge(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
    /// Re-encrypts the log with the ring's current key. A log that is too long to rewrite is first
    /// compacted, up to the first index in `targets` that makes it short enough. Returns the number
    /// of entries rewritten, or `None` if the log is still too long.
    fn reseal(&mut self, _ring: &DekRing, _targets: &[u64]) -> Result<Option<u64>, DiskError> {
        Ok(Some(0))
    }
    /// Returns the position up to which a disk rollback lost acknowledged entries; index 0 if none.
    fn lost_position(&self) -> Result<LogPosition, DiskError>;
    /// Durably sets [`LogStore::lost_position`].
    fn set_lost_position(&mut self, lost: LogPosition) -> Result<(), DiskError>;
    /// Returns whether [`LogStore::mark_diverged`] was called under the current raft ID.
    fn is_marked_diverged(&self) -> Result<bool, DiskError>;
    /// Durably records that this member's state differs from a majority's.
    fn mark_diverged(&mut self) -> Result<(), DiskError>;
    /// Returns the size of the log files.
    fn size_bytes(&self) -> u64;
    /// Records the end of the log (the watermark), so that the next start can detect a lost tail.
    /// Does not wait for the disk.
    fn update_watermark(&mut self) -> Result<(), DiskError> {
        Ok(())
    }
    /// Writes what is still in memory. No call may follow.
    fn close(&mut self) -> Result<(), DiskError>;
}

impl LogStore for RaftLog {
    fn first_index(&self) -> u64 {
        RaftLog::first_index(self)
    }

    fn last_index(&self) -> u64 {
        RaftLog::last_index(self)
    }

    fn term(&self, index: u64) -> Result<u64, DiskError> {
        Ok(RaftLog::term(self, index)?)
    }

    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, DiskError> {
        Ok(RaftLog::entries(self, low, high, bytes_max)?)
    }

    fn hard_state(&self) -> HardState {
        RaftLog::hard_state(self)
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), DiskError> {
        Ok(RaftLog::append(self, entries, Some(hard_state))?)
    }

    fn sync_commit(&mut self) -> Result<(), DiskError> {
        Ok(RaftLog::sync_commit(self)?)
    }

    fn compact(&mut self, index: u64) -> Result<(), DiskError> {
        Ok(RaftLog::compact(self, index)?)
    }

    fn reset(&mut self, index: u64, term: u64) -> Result<(), DiskError> {
        Ok(RaftLog::reset(self, LogPosition { index, term })?)
    }

    fn purge(&mut self) -> Result<(), DiskError> {
        Ok(RaftLog::purge(self)?)
    }

    fn reseal(&mut self, ring: &DekRing, targets: &[u64]) -> Result<Option<u64>, DiskError> {
        Ok(RaftLog::reseal(self, ring.clone(), targets)?)
    }

    fn lost_position(&self) -> Result<LogPosition, DiskError> {
        let marker = self.marker(ROLLBACK_MARKER)?.unwrap_or_default();
        let parse = || {
            let (index, term) = marker
                .strip_prefix(&raft_id_prefix(self))?
                .split_once(':')?;
            Some(LogPosition {
                index: index.parse().ok()?,
                term: term.parse().ok()?,
            })
        };
        Ok(parse().unwrap_or_default())
    }

    fn set_lost_position(&mut self, lost: LogPosition) -> Result<(), DiskError> {
        let LogPosition { index, term } = lost;
        let marker = (index != 0).then(|| format!("{}{index}:{term}", raft_id_prefix(self)));
        Ok(self.set_marker(ROLLBACK_MARKER, marker.as_deref())?)
    }

    fn is_marked_diverged(&self) -> Result<bool, DiskError> {
        Ok(has_diverged_marker(self)?)
    }

    fn mark_diverged(&mut self) -> Result<(), DiskError> {
        let raft_id = self.identity().map(|identity| identity.raft_id.to_string());
        Ok(self.set_marker(DIVERGED_MARKER, raft_id.as_deref())?)
    }

    fn size_bytes(&self) -> u64 {
        RaftLog::size_bytes(self)
    }

    fn update_watermark(&mut self) -> Result<(), DiskError> {
        Ok(self.update_watermark_in_background()?)
    }

    fn close(&mut self) -> Result<(), DiskError> {
        Ok(RaftLog::close(self)?)
    }
}

/// Implements [`LogStore::is_marked_diverged`], also for a log that was opened read-only.
pub(super) fn has_diverged_marker<F: FileSystem>(log: &RaftLog<F>) -> Result<bool, log::LogError> {
    let Some(identity) = log.identity() else {
        return Ok(false);
    };
    Ok(log.marker(DIVERGED_MARKER)? == Some(identity.raft_id.to_string()))
}

/// The end of the error of a write that finds the disk full. Its entry is retried once there is room.
pub(super) const UNKNOWN_OUTCOME: &str = "; a request that was under way may still take effect";

impl From<log::LogError> for DiskError {
    fn from(error: log::LogError) -> DiskError {
        let text = error.to_string();
        match error {
            log::LogError::NoSpace { .. } => DiskError::Full(text + UNKNOWN_OUTCOME),
            _ => DiskError::Broken(text),
        }
    }
}

fn raft_id_prefix(log: &RaftLog) -> String {
    format!("{}:", log.identity().map_or(0, |identity| identity.raft_id))
}

/// The cause of a failed log read. raft-rs then panics, and this text replaces the panic message.
pub(crate) type ReadFailure = Arc<Mutex<Option<String>>>;

/// The result of [`LogView::history`].
pub(crate) struct HistoryPart {
    /// The index and data of each non-empty normal entry.
    pub requests: Vec<(u64, Vec<u8>)>,
    /// The index of the last entry read.
    pub through: u64,
}

/// The [`raft::Storage`] adapter for a [`LogStore`].
///
/// It caches recent entries, withholds committed entries while the applier is behind, and hides
/// corruption in applied entries from raft-rs until a compaction has dropped them.
pub(crate) struct LogView<L> {
    log: L,
    cache: Cache,
    conf_state: ConfState,
    applied: u64,
    withhold_committed: bool,
    corruption: RefCell<Option<String>>,
    failure: ReadFailure,
}

impl<L: LogStore> LogView<L> {
    /// Wraps a log. `membership` is the configuration at index `applied`.
    pub(crate) fn new(log: L, applied: u64, membership: &Membership) -> LogView<L> {
        LogView {
            log,
            cache: Cache::default(),
            conf_state: convert::conf_state_to_raft_rs(membership.conf_state.clone()),
            applied,
            withhold_committed: false,
            corruption: RefCell::default(),
            failure: ReadFailure::default(),
        }
    }

    pub(crate) fn log(&self) -> &L {
        &self.log
    }

    pub(crate) fn log_mut(&mut self) -> &mut L {
        &mut self.log
    }

    pub(crate) fn read_failure(&self) -> ReadFailure {
        self.failure.clone()
    }

    pub(crate) fn set_applied(&mut self, applied: u64) {
        self.applied = applied;
    }

    /// Drops the applied entries before `replicated`, the last index that every member has, from the
    /// cache. Only a resumed watch or a new member reads them again.
    pub(crate) fn evict_replicated(&mut self, replicated: u64) {
        // raft-rs keeps asking for the term of the entry that precedes the next one.
        let first_needed = replicated.min(self.applied);
        self.cache.compact(first_needed.saturating_sub(1));
    }

    /// Sets whether raft-rs is denied committed entries to apply. Replication is unaffected.
    pub(crate) fn withhold_committed(&mut self, withhold: bool) {
        self.withhold_committed = withhold;
    }

    /// Takes the latest error from reading an applied entry. Compacting the entry repairs the log.
    pub(crate) fn take_corruption(&self) -> Option<String> {
        self.corruption.take()
    }

    /// See [`LogStore::append`].
    pub(crate) fn append(
        &mut self,
        entries: &[Entry],
        hard_state: &HardState,
    ) -> Result<(), DiskError> {
        let last = self.log.last_index();
        self.log.append(entries, hard_state)?;
        if let Some(first) = entries.first().filter(|first| first.index <= last) {
            tracing::warn!(
                first = first.index,
                last,
                "leader replaced uncommitted log entries"
            );
        }

        self.cache.append(entries);
        Ok(())
    }

    /// See [`LogStore::compact`]. Compaction needs the term of the entry at `index`. If that entry
    /// is corrupt, only saves the error for `take_corruption`, which leads to a later compaction.
    pub(crate) fn compact(&mut self, index: u64) -> Result<(), DiskError> {
        if let Err(error) = self.log.term(index) {
            return self.schedule_repair(index, error);
        }
        self.log.compact(index)?;
        self.cache.compact(index);
        Ok(())
    }

    /// See [`LogStore::purge`]. It rewrites live entries, and so may find corruption.
    pub(crate) fn purge(&mut self) -> Result<(), DiskError> {
        self.log
            .purge()
            .or_else(|error| self.schedule_repair(self.log.first_index(), error))
    }

    /// See [`LogStore::reset`].
    pub(crate) fn reset(
        &mut self,
        index: u64,
        term: u64,
        membership: &Membership,
    ) -> Result<(), DiskError> {
        self.log.reset(index, term)?;
        self.cache = Cache::default();
        self.conf_state = convert::conf_state_to_raft_rs(membership.conf_state.clone());
        Ok(())
    }

    /// See [`LogStore::reseal`].
    pub(crate) fn reseal(
        &mut self,
        ring: &DekRing,
        targets: &[u64],
    ) -> Result<Option<u64>, DiskError> {
        let resealed = self.log.reseal(ring, targets);
        let first = self.log.first_index();
        self.cache.compact(first - 1);
        resealed.or_else(|error| self.schedule_repair(first, error).map(|()| None))
    }

    /// Returns a bounded prefix of the normal entries in `(from, to]`.
    pub(crate) fn history(
        &self,
        from: u64,
        to: u64,
        committed: u64,
    ) -> Result<HistoryPart, HistoryError> {
        if from >= to || to > committed.min(self.log.last_index()) {
            return Err(HistoryError::OutOfBounds);
        }
        let low = from + 1;
        if low < self.log.first_index() {
            return Err(HistoryError::Compacted);
        }

        // A repair drops a corrupt entry by compaction, so the caller is told the same as it would
        // be afterwards.
        let entries = self
            .read(low, to + 1, HISTORY_PART_BYTES)
            .map_err(|error| match self.schedule_repair(low, error) {
                Ok(()) => HistoryError::Compacted,
                Err(error) => HistoryError::Log(error.to_string()),
            })?;
        let Some(last) = entries.last() else {
            return Err(HistoryError::Log(format!("entry {low} is missing")));
        };
        let through = last.index;

        // `through` also covers the entries that are filtered out here, so that the caller always
        // advances.
        let requests = entries
            .into_iter()
            .filter(|entry| entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty())
            .map(|entry| (entry.index, entry.data.to_vec()))
            .collect();
        Ok(HistoryPart { requests, through })
    }

    /// Returns the stored entry at `index`, unless it is absent or unreadable.
    pub(crate) fn entry(&self, index: u64) -> Option<Entry> {
        if index < self.log.first_index() || index > self.log.last_index() {
            return None;
        }
        self.read(index, index + 1, u64::MAX).ok()?.pop()
    }

    fn read(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, DiskError> {
        let cached_from = self.cache.first().unwrap_or(u64::MAX);
        if low >= cached_from {
            return Ok(self.cache.range(low, high, bytes_max));
        }
        self.log.entries(low, high.min(cached_from), bytes_max)
    }

    /// Saves the error of a read that started at `index` for `take_corruption`, which leads to a
    /// compaction. Returns the error instead if the disk is full or `index` is unapplied. If a
    /// later entry is the corrupt one, the read may fail again after the compaction.
    fn schedule_repair(&self, index: u64, error: DiskError) -> Result<(), DiskError> {
        match error {
            DiskError::Broken(text) if index <= self.applied => {
                self.corruption.replace(Some(text));
                Ok(())
            }
            error => Err(error),
        }
    }

    fn record_fatal(&self, operation: String, error: DiskError) -> Error {
        let reason = format!("{operation}: {error}");
        *self.failure.lock() = Some(reason.clone());
        Error::Store(StorageError::Other(reason.into()))
    }
}

impl<L: LogStore> raft::Storage for LogView<L> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            self.log.hard_state(),
            self.conf_state.clone(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.log.first_index() {
            return Err(Error::Store(StorageError::Compacted));
        }

        // raft-rs sets `can_async` only when it reads entries to send to a peer, so this withholds
        // the entries that it reads to apply.
        if self.withhold_committed && !context.can_async() {
            return Ok(Vec::new());
        }

        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        self.read(low, high, bytes_max)
            .map_err(|error| match self.schedule_repair(low, error) {
                Ok(()) => Error::Store(StorageError::LogTemporarilyUnavailable),
                Err(error) => {
                    self.record_fatal(format!("reading entries {low} to {}", high - 1), error)
                }
            })
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if let Some(term) = self.cache.term(index) {
            return Ok(term);
        }

        if index + 1 < self.log.first_index() {
            return Err(Error::Store(StorageError::Compacted));
        }
        if index > self.log.last_index() {
            return Err(Error::Store(StorageError::Unavailable));
        }

        self.log
            .term(index)
            .map_err(|error| match self.schedule_repair(index, error) {
                Ok(()) => Error::Store(StorageError::Compacted),
                Err(error) => {
                    self.record_fatal(format!("reading the term of entry {index}"), error)
                }
            })
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.log.first_index())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.log.last_index())
    }

    /// Returns a placeholder. The transport sends the current state with its own metadata.
    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let index = self.log.first_index() - 1;
        if index == 0 {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }

        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = raft::Storage::term(self, index)?;
        metadata.set_conf_state(self.conf_state.clone());
        Ok(snapshot)
    }
}

/// A contiguous suffix of the log, limited to [`CACHE_BYTES_MAX`].
#[derive(Default)]
struct Cache {
    entries: VecDeque<Entry>,
    bytes: u64,
}

impl Cache {
    fn first(&self) -> Option<u64> {
        self.entries.front().map(|entry| entry.index)
    }

    /// Returns the offset in `entries` of the entry at log index `index`, if it is cached.
    fn position(&self, index: u64) -> Option<usize> {
        let position = index.checked_sub(self.first()?)?;
        usize::try_from(position)
            .ok()
            .filter(|at| *at < self.entries.len())
    }

    fn term(&self, index: u64) -> Option<u64> {
        self.position(index).map(|at| self.entries[at].term)
    }

    fn range(&self, low: u64, high: u64, bytes_max: u64) -> Vec<Entry> {
        let Some(from) = self.position(low) else {
            return Vec::new();
        };

        let mut bytes = 0u64;
        let entries = self.entries.iter().skip(from);
        let fitting = entries.take_while(|entry| {
            let first = bytes == 0;
            bytes += entry_memory_bytes(entry);
            entry.index < high && (first || bytes <= bytes_max)
        });
        fitting.cloned().collect()
    }

    fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else {
            return;
        };

        // The new entries replace any conflicting suffix.
        while self
            .entries
            .back()
            .is_some_and(|last| last.index >= first.index)
        {
            self.drop_back();
        }

        // The cache must stay contiguous.
        if self
            .entries
            .back()
            .is_some_and(|last| last.index + 1 != first.index)
        {
            self.entries.clear();
            self.bytes = 0;
        }

        for entry in entries {
            self.bytes += entry_memory_bytes(entry);
            self.entries.push_back(entry.clone());
        }
        while self.bytes > CACHE_BYTES_MAX {
            self.drop_front();
        }
    }

    fn compact(&mut self, through: u64) {
        while self.first().is_some_and(|first| first <= through) {
            self.drop_front();
        }
    }

    fn drop_back(&mut self) {
        if let Some(entry) = self.entries.pop_back() {
            self.bytes -= entry_memory_bytes(&entry);
        }
    }

    fn drop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry_memory_bytes(&entry);
        }
    }
}

pub(crate) fn entry_memory_bytes(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use raft::Storage as _;

    use super::*;
    use crate::raft::testutil::MemLog;

    /// Returns a log with the entries 1 to 5, of which the first three are applied.
    fn open_log() -> (LogView<MemLog>, MemLog) {
        let stored = MemLog::with_terms(&[1; 5]);
        let log = LogView::new(stored.clone(), 3, &Membership::default());
        (log, stored)
    }

    #[test]
    fn only_an_applied_entry_is_repaired_and_any_other_is_fatal() {
        type Read = fn(&mut LogView<MemLog>, u64) -> bool;
        let reads: [(_, Read); 4] = [
            ("entries", |log, index| {
                let read = log.entries(index, index + 1, None, GetEntriesContext::empty(true));
                read == Err(Error::Store(StorageError::LogTemporarilyUnavailable))
            }),
            ("term", |log, index| {
                log.term(index) == Err(Error::Store(StorageError::Compacted))
            }),
            ("history", |log, index| {
                matches!(
                    log.history(index - 1, index, 5),
                    Err(HistoryError::Compacted)
                )
            }),
            ("compaction", |log, index| log.compact(index).is_ok()),
        ];

        for (case, is_tolerated) in reads {
            for (index, is_applied) in [(3, true), (4, false)] {
                let (mut log, stored) = open_log();
                stored.0.with(|stored| {
                    stored.entries.retain(|entry| entry.index != index);
                    stored.read_error = Some("checksum mismatch".into());
                });

                assert_eq!(is_tolerated(&mut log, index), is_applied, "{case} {index}");
                assert_eq!(
                    log.take_corruption().is_some(),
                    is_applied,
                    "{case} {index}"
                );
                assert_eq!(stored.first_index(), 1, "{case} {index}");
            }
        }
    }

    #[test]
    fn failed_reseal_leads_to_a_repair_unless_the_disk_is_full() {
        let full = DiskError::Full("full".into());
        for (error, result) in [
            (DiskError::Broken("checksum mismatch".into()), Ok(None)),
            (full.clone(), Err(full)),
        ] {
            let (mut log, stored) = open_log();
            stored.0.with(|stored| stored.write_error = Some(error));
            assert_eq!(log.reseal(&crate::storage::testutil::ring(), &[]), result);
            assert_eq!(log.take_corruption().is_some(), result.is_ok());
        }
    }

    #[test]
    fn real_log_restarts_after_a_snapshot() {
        use crate::storage::dir::state_dir::StateDir;
        use crate::storage::{RaftStores, testutil};

        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let stores = RaftStores::open(&dir, &testutil::ring(), &Default::default());
        let mut stored = stores.unwrap().log;
        crate::raft::bootstrap(&mut stored, "node", "cluster", "a:1").unwrap();

        let mut log = LogView::new(stored, 0, &Membership::default());
        log.reset(40, 1, &Membership::default()).unwrap();
        assert_eq!((log.first_index(), log.last_index()), (Ok(41), Ok(40)));
        assert_eq!(log.term(40), Ok(1));
    }

    #[test]
    fn history_has_only_committed_entries_that_are_still_stored() {
        let (mut log, _) = open_log();
        log.compact(2).unwrap();
        for (from, to, committed, expected) in [
            (2, 4, 4, "through 4"),
            (1, 4, 4, "compacted"),
            (4, 4, 4, "out of bounds"),
            (2, 5, 4, "out of bounds"),
            (2, 6, 6, "out of bounds"),
        ] {
            let outcome = match log.history(from, to, committed) {
                Ok(part) => format!("through {}", part.through),
                Err(error) => error.to_string(),
            };
            assert!(outcome.ends_with(expected), "{from} to {to}: {outcome}");
        }
    }

    #[test]
    fn raft_rs_gets_no_entry_outside_the_log() {
        let (mut log, _) = open_log();
        let error = |error| Some(Error::Store(error));
        let no_snapshot = error(StorageError::SnapshotTemporarilyUnavailable);
        assert_eq!(log.snapshot(0, 2).err(), no_snapshot);

        log.compact(2).unwrap();
        let read = log.entries(2, 4, None, GetEntriesContext::empty(true));
        assert_eq!(read.err(), error(StorageError::Compacted));
        assert_eq!(log.term(1).err(), error(StorageError::Compacted));
        assert_eq!(log.term(2), Ok(1));
        assert_eq!(log.term(6).err(), error(StorageError::Unavailable));
        assert_eq!(log.take_corruption(), None);
    }

    #[test]
    fn withheld_entries_are_replicated_but_not_applied() {
        let (mut log, _) = open_log();
        log.withhold_committed(true);
        for (is_for_a_peer, count) in [(true, 2), (false, 0)] {
            let read = log.entries(4, 6, None, GetEntriesContext::empty(is_for_a_peer));
            assert_eq!(read.unwrap().len(), count);
        }
    }

    #[test]
    fn cache_returns_no_entry_that_was_replaced() {
        let entry = |index, term| Entry {
            index,
            term,
            ..Entry::default()
        };
        let mut cache = Cache::default();
        cache.append(&[entry(1, 1), entry(2, 1), entry(3, 1)]);

        cache.append(&[entry(2, 2)]);
        assert_eq!(cache.range(1, 9, u64::MAX), [entry(1, 1), entry(2, 2)]);

        // Entries are found by their offset, so those before a gap must go.
        cache.append(&[entry(5, 3)]);
        assert_eq!(
            [2, 3, 5].map(|index| cache.term(index)),
            [None, None, Some(3)]
        );
        assert_eq!(cache.bytes, ENTRY_OVERHEAD_BYTES);
    }
}
