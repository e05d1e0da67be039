//! The raft log: sealed entries and metadata records, stored in raft-engine.
//!
//! [`RaftLog::append`] writes entries and hard state as one batch with one sync. **Every write is
//! synced.** A change to only the commit index is deferred to the next batch. As a result a crash
//! can tear only the last batch, which lets [`scan`] distinguish a torn write from corruption.
//!
//! A failed sync panics, because the page cache can no longer be trusted. A full disk is an
//! ordinary error: nothing was acknowledged and the append can be retried.
//!
//! Indexes are validated here because raft-engine panics on gaps. A record of the last compacted
//! entry (`truncated`) defines where the log starts. A new log is *claimed* by writing a member's
//! identity to it. The *watermark* is a separate file that records how far the log was synced, so
//! that startup can detect a lost tail.

mod block_cache;
mod error;
mod files;
mod open;
mod records;
mod repair;
mod reseal;
mod restore;
pub(crate) mod scan;
#[cfg(test)]
mod tests;
mod watermark;

use std::path::{Path, PathBuf};

use raft::eraftpb::{Entry, HardState};
use raft_engine::env::FileSystem;
use raft_engine::{Command, Engine, LogBatch, MessageExt};

use super::codec::{self, CodecError, Record};
use super::crypto::seal::{KeyId, Sealer};
use crate::storage::failure::FailureKind;
use block_cache::CacheScope;
use records::{HardStateRecord, key};

pub(crate) use error::LogError;
pub(super) use files::Disk;
pub(crate) use files::Overlay;
pub use records::{Identity, LogPosition};
pub(super) use reseal::{RESEALED_MARKER, STARTUP_REWRITE_BYTES_MAX};
pub use restore::FORCED_MARKER;
pub(crate) use restore::RESTORED_MARKER;
pub(super) use watermark::{Watermark, WatermarkError, WatermarkFile};

/// raft-engine supports many raft groups; a manager has one.
const GROUP: u64 = 1;

/// Sizes of the log's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// Size at which a log file is rotated.
    pub file_bytes: u64,
    /// Log size above which files with compacted entries are purged.
    pub purge_bytes: u64,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            file_bytes: 16 << 20,
            purge_bytes: 32 << 20,
        }
    }
}

/// The entry type adapter for raft-engine.
struct EntryFormat;

impl MessageExt for EntryFormat {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// The open log. Used by one thread.
pub struct RaftLog<F: FileSystem = Disk> {
    dir: PathBuf,
    engine: Engine<F>,
    /// Isolates raft-engine's block cache. Every `engine` call that reads entries must run in it.
    cache: CacheScope,
    sealer: Sealer,
    watermark_path: PathBuf,
    /// `None` until the log is claimed, and when opened read-only.
    watermark: Option<WatermarkFile>,
    purge_bytes: u64,
    identity: Option<Identity>,
    truncated: LogPosition,
    last: LogPosition,
    /// The last applied entry when the log was opened. Raft needs that entry's term even if the
    /// entry is corrupt.
    applied_at_open: LogPosition,
    hard_state: HardStateRecord,
    /// True if the commit index in memory is newer than the one on disk.
    commit_unwritten: bool,
    /// True if entries were compacted or overwritten since the last purge.
    needs_purge: bool,
    /// The sealing salt, persisted when the log is claimed.
    salt: Vec<u8>,
}

impl<F: FileSystem> RaftLog<F> {
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the member that owns this log, or `None` before [`RaftLog::claim`].
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// Returns the position of the last compacted entry.
    pub(crate) fn last_compacted(&self) -> LogPosition {
        self.truncated
    }

    /// Returns the position of the last entry, or of the last compacted one if the log is empty.
    pub fn last(&self) -> LogPosition {
        self.last
    }

    /// Returns the index after the last compacted entry.
    pub fn first_index(&self) -> u64 {
        self.truncated.index + 1
    }

    /// Returns the last index, or `first_index() - 1` if the log is empty.
    pub fn last_index(&self) -> u64 {
        self.last.index
    }

    /// Returns the hard state, including a commit index that is not yet persisted.
    pub fn hard_state(&self) -> HardState {
        HardState {
            term: self.hard_state.term,
            vote: self.hard_state.vote,
            commit: self.hard_state.commit,
            ..HardState::default()
        }
    }

    /// Returns the total size of the log files.
    pub fn size_bytes(&self) -> u64 {
        super::files::total_file_bytes(&self.dir, "")
    }

    /// Returns the term of an entry or of the last compacted entry.
    pub fn term(&self, index: u64) -> Result<u64, LogError> {
        if index == self.truncated.index {
            return Ok(self.truncated.term);
        }
        if index == self.last.index {
            return Ok(self.last.term);
        }
        self.check_range(index, index + 1)?;
        self.read_term(index)
    }

    fn read_term(&self, index: u64) -> Result<u64, LogError> {
        match self.read_entry(index) {
            Err(_) if index == self.applied_at_open.index => Ok(self.applied_at_open.term),
            entry => Ok(entry?.term),
        }
    }

    /// Reads entries in `[low, high)`, up to `bytes_max` of data but always at least one.
    pub fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, LogError> {
        if high <= low {
            return Ok(Vec::new());
        }
        self.check_range(low, high)?;
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let mut entries = Vec::new();
        self.cache
            .run(|| {
                self.engine.fetch_entries_to::<EntryFormat>(
                    GROUP,
                    low,
                    high,
                    Some(bytes_max),
                    &mut entries,
                )
            })
            .map_err(|error| self.read_error(low + entries.len() as u64, error.to_string()))?;
        // raft-engine limits by stored size, but compressed entries can expand a thousandfold.
        let (mut bytes, mut count) = (0, 0);
        for entry in &mut entries {
            self.unseal(entry)?;
            bytes += entry.data.len();
            if count > 0 && bytes > bytes_max {
                break;
            }
            count += 1;
        }
        entries.truncate(count);
        Ok(entries)
    }

    fn check_range(&self, low: u64, high: u64) -> Result<(), LogError> {
        if low < self.first_index() {
            return Err(LogError::Compacted {
                index: low,
                first: self.first_index(),
            });
        }
        if high > self.last.index + 1 {
            return Err(LogError::Unavailable {
                index: high - 1,
                last: self.last.index,
            });
        }
        Ok(())
    }

    /// Reads an entry without decrypting it.
    fn read_entry(&self, index: u64) -> Result<Entry, LogError> {
        self.cache
            .run(|| self.engine.get_entry::<EntryFormat>(GROUP, index))
            .map_err(|error| self.read_error(index, error.to_string()))?
            .ok_or_else(|| self.read_error(index, "entry is missing".into()))
    }

    fn unseal(&self, entry: &mut Entry) -> Result<(), LogError> {
        let context = SealContext::of(entry);
        let opened = self
            .sealer
            .open(&context.parts(), 0, &entry.data)
            .map_err(|error| self.read_error(entry.index, error.to_string()))?;
        entry.data = opened.body.into();
        Ok(())
    }

    /// Builds a read error that names the entry's file and offset, if they can be found.
    fn read_error(&self, index: u64, reason: String) -> LogError {
        let reason = format!("entry {index} cannot be read: {reason}");
        match scan::locate(&self.dir, index) {
            Some(location) => LogError::Corrupt(scan::Corruption { location, reason }),
            None => LogError::corrupt("read from", &self.dir, reason),
        }
    }

    /// Returns the ID of the data key that sealed the last entry, if any.
    pub(crate) fn last_entry_key_id(&self) -> Option<KeyId> {
        let entry = self
            .cache
            .run(|| self.engine.get_entry::<EntryFormat>(GROUP, self.last.index))
            .ok()??;
        Some(Sealer::peek(0, &entry.data).ok()?.key_id)
    }

    /// Reads a marker: a named string stored in the log, unrelated to the watermark.
    pub fn marker(&self, name: &str) -> Result<Option<String>, LogError> {
        let marker: Option<records::Marker> = self.record(&marker_key(name))?;
        Ok(marker.map(|marker| marker.0))
    }

    fn record<R: Record>(&self, key: &[u8]) -> Result<Option<R>, LogError> {
        self.engine
            .get(GROUP, key)
            .map(|bytes| codec::decode(&bytes))
            .transpose()
            .map_err(|error| self.record_error(key, error))
    }

    fn record_error(&self, key: &[u8], error: CodecError) -> LogError {
        LogError::Record {
            record: String::from_utf8_lossy(key).into_owned(),
            dir: self.dir.display().to_string(),
            error,
        }
    }
}

impl RaftLog {
    /// Initializes the log with a member's identity, hard state and initial entries (none when
    /// joining), in one synced batch.
    pub fn claim(
        &mut self,
        identity: Identity,
        hard_state: &HardState,
        entries: &[Entry],
    ) -> Result<(), LogError> {
        self.claim_after(identity, LogPosition::default(), hard_state, entries, None)
    }

    /// Durably replaces the identity, for a new raft ID or address.
    pub fn set_identity(&mut self, identity: Identity) -> Result<(), LogError> {
        let mut batch = LogBatch::default();
        self.put_record(&mut batch, key::IDENTITY, &identity)?;
        self.write(batch, "write the identity of")?;
        self.identity = Some(identity);
        Ok(())
    }

    /// Durably sets or removes a marker.
    pub fn set_marker(&mut self, name: &str, text: Option<&str>) -> Result<(), LogError> {
        let mut batch = LogBatch::default();
        match text {
            Some(text) => self.put_marker(&mut batch, name, text)?,
            None => batch.delete(GROUP, marker_key(name)),
        }
        self.write(batch, "write a marker of")
    }

    /// Writes entries and hard state in one synced batch, replacing any conflicting suffix. If only
    /// the commit index changed, the write is deferred to the next batch.
    pub fn append(
        &mut self,
        entries: &[Entry],
        hard_state: Option<&HardState>,
    ) -> Result<(), LogError> {
        if self.identity.is_none() {
            return Err(LogError::Unclaimed {
                dir: self.dir.display().to_string(),
            });
        }
        let next = hard_state.map_or(self.hard_state, HardStateRecord::of);
        let must_sync = (next.term, next.vote) != (self.hard_state.term, self.hard_state.vote);
        if entries.is_empty() && !must_sync {
            self.commit_unwritten |= next.commit != self.hard_state.commit;
            self.hard_state = next;
            return Ok(());
        }
        let mut batch = LogBatch::default();
        let last = self.add_entries(&mut batch, entries)?;
        if next != self.hard_state || self.commit_unwritten {
            self.put_record(&mut batch, key::HARD_STATE, &next)?;
        }
        if let Some(first) = entries
            .first()
            .filter(|first| first.index <= self.last.index)
        {
            self.lower_watermark(first.index - 1)?;
        }
        self.write(batch, "append to")?;
        self.last = last.unwrap_or(self.last);
        self.hard_state = next;
        self.commit_unwritten = false;
        Ok(())
    }

    /// Durably discards entries up to and including `index`. The caller must have synced the state
    /// machine up to it.
    pub fn compact(&mut self, index: u64) -> Result<(), LogError> {
        if index <= self.truncated.index {
            return Ok(());
        }
        let truncated = LogPosition {
            index,
            term: self.term(index)?,
        };
        let mut batch = LogBatch::default();
        self.put_record(&mut batch, key::TRUNCATED, &truncated)?;
        batch.add_command(GROUP, Command::Compact { index: index + 1 });
        fail::fail_point!("log::before_compact");
        self.write(batch, "compact")?;
        fail::fail_point!("log::after_compact");
        self.truncated = truncated;
        self.needs_purge = true;
        Ok(())
    }

    /// Durably discards all entries and restarts the log after the snapshot position `at`.
    pub fn reset(&mut self, at: LogPosition) -> Result<(), LogError> {
        let hard_state = self.hard_state.after_reset(at);
        let index = at.index.max(self.last.index) + 1;
        let mut batch = LogBatch::default();
        self.put_record(&mut batch, key::TRUNCATED, &at)?;
        self.put_record(&mut batch, key::HARD_STATE, &hard_state)?;
        batch.add_command(GROUP, Command::Compact { index });
        if let Some(watermark) = self.watermark.as_ref().map(WatermarkFile::watermark)
            && watermark.last.index >= at.index
        {
            self.set_watermark(Watermark {
                last: at,
                ..watermark
            })?;
        }
        self.write(batch, "reset")?;
        (self.truncated, self.last) = (at, at);
        self.hard_state = hard_state;
        self.commit_unwritten = false;
        self.needs_purge = true;
        Ok(())
    }

    /// Reclaims the disk space of compacted entries. Call it after compaction and every minute.
    pub fn purge(&mut self) -> Result<(), LogError> {
        // Repeated purges without compaction make raft-engine rewrite most of the log, which takes
        // seconds.
        if !self.needs_purge || (self.engine.get_used_size() as u64) <= self.purge_bytes {
            return Ok(());
        }
        // Rewrite the metadata records so that they do not pin old files.
        self.write(self.all_records()?, "purge")?;
        self.commit_unwritten = false;
        self.cache
            .run(|| self.engine.purge_expired_files())
            .map_err(|error| self.engine_error("purge", &error))?;
        self.needs_purge = false;
        Ok(())
    }

    /// Builds a batch that rewrites all metadata records.
    fn all_records(&self) -> Result<LogBatch, LogError> {
        let mut batch = LogBatch::default();
        self.put_record(&mut batch, key::HARD_STATE, &self.hard_state)?;
        let mut result = Ok(());
        self.engine
            .scan_raw_messages(GROUP, None, None, false, |key, value| {
                if key != key::HARD_STATE {
                    result = batch.put(GROUP, key.to_vec(), value.to_vec());
                }
                result.is_ok()
            })
            .and(result)
            .map_err(|error| self.engine_error("read from", &error))?;
        Ok(batch)
    }

    /// Advances the watermark to the end of the log. Call it about once a second and at shutdown.
    pub fn update_watermark(&mut self) -> Result<(), LogError> {
        self.set_watermark(Watermark {
            last: self.last,
            hard_state_term: self.hard_state.term,
        })
    }

    /// Persists the deferred commit index and the watermark at shutdown.
    pub fn close(&mut self) -> Result<(), LogError> {
        self.sync_commit()?;
        self.update_watermark()
    }

    /// Durably writes a commit index that is only in memory.
    pub(crate) fn sync_commit(&mut self) -> Result<(), LogError> {
        if self.commit_unwritten {
            let mut batch = LogBatch::default();
            self.put_record(&mut batch, key::HARD_STATE, &self.hard_state)?;
            self.write(batch, "write the commit index of")?;
            self.commit_unwritten = false;
        }
        Ok(())
    }

    /// Lowers the watermark to at most `index`. Call it before dropping the entries after `index`.
    fn lower_watermark(&mut self, index: u64) -> Result<(), LogError> {
        if let Some(mut watermark) = self.watermark.as_ref().map(WatermarkFile::watermark)
            && watermark.last.index > index
        {
            let term = self.term(index)?;
            watermark.last = LogPosition { index, term };
            self.set_watermark(watermark)?;
        }
        Ok(())
    }

    fn set_watermark(&mut self, watermark: Watermark) -> Result<(), LogError> {
        match &mut self.watermark {
            Some(file) if file.watermark() != watermark => Ok(file.write(watermark)?),
            _ => Ok(()),
        }
    }

    /// Seals entries into a batch and returns the position of the last one.
    fn add_entries(
        &self,
        batch: &mut LogBatch,
        entries: &[Entry],
    ) -> Result<Option<LogPosition>, LogError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Ok(None);
        };
        let contiguous = entries
            .windows(2)
            .all(|pair| pair[0].index + 1 == pair[1].index);
        let starts_in_range = (self.first_index()..=self.last.index + 1).contains(&first.index);
        if !contiguous || !starts_in_range {
            return Err(LogError::Gap {
                first: first.index,
                last: last.index,
                log_first: self.first_index(),
                log_last: self.last.index,
            });
        }
        let sealed = entries
            .iter()
            .map(|entry| self.seal(entry))
            .collect::<Result<Vec<_>, _>>()?;
        batch
            .add_entries::<EntryFormat>(GROUP, &sealed)
            .map_err(|error| self.engine_error("append to", &error))?;
        Ok(Some(LogPosition {
            index: last.index,
            term: last.term,
        }))
    }

    /// Seals an entry's data and drops the fields that SwarmKit's entry format lacks.
    fn seal(&self, entry: &Entry) -> Result<Entry, LogError> {
        let context = SealContext::of(entry);
        let data = self
            .sealer
            .seal(&context.parts(), b"", &entry.data)
            .map_err(|error| LogError::Seal {
                index: entry.index,
                error,
            })?;
        Ok(Entry {
            entry_type: entry.entry_type,
            term: entry.term,
            index: entry.index,
            data: data.into(),
            ..Entry::default()
        })
    }

    fn put_record<R: Record>(
        &self,
        batch: &mut LogBatch,
        key: &[u8],
        record: &R,
    ) -> Result<(), LogError> {
        let bytes = codec::encode(record).map_err(|error| self.record_error(key, error))?;
        self.put(batch, key, bytes)
    }

    fn put(&self, batch: &mut LogBatch, key: &[u8], bytes: Vec<u8>) -> Result<(), LogError> {
        batch
            .put(GROUP, key.to_vec(), bytes)
            .map_err(|error| self.engine_error("write to", &error))
    }

    /// Writes and syncs a batch. `operation` is a verb phrase for error messages.
    fn write(&self, mut batch: LogBatch, operation: &'static str) -> Result<(), LogError> {
        fail::fail_point!("log::before_append");
        self.engine
            .write(&mut batch, true)
            .map_err(|error| self.engine_error(operation, &error))?;
        fail::fail_point!("log::after_append");
        Ok(())
    }

    fn engine_error(&self, operation: &'static str, error: &raft_engine::Error) -> LogError {
        match error {
            raft_engine::Error::Io(io) if io.kind() == std::io::ErrorKind::StorageFull => {
                LogError::NoSpace {
                    dir: self.dir.display().to_string(),
                    reason: io.to_string(),
                }
            }
            error => LogError::disk(
                operation,
                &self.dir,
                FailureKind::of_raft_engine(error),
                error,
            ),
        }
    }
}

fn marker_key(name: &str) -> Vec<u8> {
    [key::MARKER, name.as_bytes()].concat()
}

/// The associated data of a sealed entry.
struct SealContext {
    group: [u8; 8],
    index: [u8; 8],
    term: [u8; 8],
    kind: [u8; 1],
}

impl SealContext {
    fn of(entry: &Entry) -> SealContext {
        SealContext {
            group: GROUP.to_be_bytes(),
            index: entry.index.to_be_bytes(),
            term: entry.term.to_be_bytes(),
            kind: [entry.entry_type as u8],
        }
    }

    fn parts(&self) -> [&[u8]; 4] {
        [&self.group, &self.index, &self.term, &self.kind]
    }
}
