//! The raft log: sealed entries and plaintext metadata records, stored in raft-engine.
//!
//! [`RaftLog::append`] writes entries and hard state as one batch with one sync. **Every write is
//! synced.** A change to only the commit index is deferred to the next batch. As a result a crash
//! can tear only the last batch, which lets [`scan`] distinguish a torn write from corruption.
//!
//! A failed sync panics, because the page cache can no longer be trusted. A full disk is an
//! ordinary error: nothing was acknowledged and the append can be retried.
//!
//! Indexes are validated here because raft-engine panics on gaps.
//!
//! * The *truncated* position is that of the last compacted entry. The log starts after it.
//! * A new log is *claimed* by writing a member's identity to it.
//! * The *watermark* is a separate file that records how far the log was synced, so that startup
//!   can detect a lost tail.
//! * A *marker* is a named string stored in the log, such as `RESTORED_MARKER`.
//! * An *epoch* identifies one raft history of a cluster; `--force-new-cluster` starts a new one.
//!
//! Validation at startup, and the choice of a repair, are in `storage::open`.

mod block_cache;
mod engine;
mod error;
mod files;
mod metadata;
pub(crate) mod scan;
#[cfg(test)]
mod tests;
mod watermark;

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use prost::Message as _;
use raft::eraftpb::{Entry, HardState};
use raft_engine::env::FileSystem;
use raft_engine::{Command, Engine, LogBatch, MessageExt};

use super::codec::{self, CodecError, Record};
use super::crypto::seal::{DekRing, KeyId, Sealer, new_salt};
use super::dir::state_dir::StateDir;
use super::failure::FailureKind;
use crate::api::admin::Epoch;
use block_cache::CacheScope;
use engine::{open_engine, remove_all_but_newest};
use metadata::{HardStateRecord, key};

pub use engine::LogOptions;
pub(super) use engine::evict_tail;
pub(crate) use error::LogError;
pub(super) use files::Disk;
pub(crate) use files::Overlay;
pub use metadata::{Identity, LogPosition};
pub(crate) use metadata::{RESEALED_MARKER, RESTORED_MARKER};
pub(crate) use watermark::{Watermark, WatermarkFile};

/// raft-engine supports many raft groups; a manager has one.
const GROUP: u64 = 1;

/// The most entry data that [`RaftLog::reseal`] rewrites. That takes about 100 ms on a slow disk.
const RESEAL_BYTES_MAX: u64 = 16 << 20;
/// The most entry data that [`RaftLog::rewrite_files`] copies at startup. A larger log keeps its
/// old files until they are purged, or until a later start finds the log small enough.
pub(super) const STARTUP_REWRITE_BYTES_MAX: u64 = 64 << 20;
/// The amount of entry data that [`RaftLog::read_each`] reads at a time.
const READ_BATCH_BYTES: u64 = 1 << 20;

/// Options that start a new file on every write.
const FILE_PER_WRITE: LogOptions = LogOptions {
    file_bytes: 1,
    purge_bytes: 1,
};

/// The entry type adapter for raft-engine.
struct EntryFormat;

impl MessageExt for EntryFormat {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// The open raft log. Used by one thread. Only `RaftLog<Disk>` can be written.
pub struct RaftLog<F: FileSystem = Disk> {
    dir: PathBuf,
    engine: Engine<F>,
    /// Keeps raft-engine's block cache apart from that of other logs. Every `engine` call that
    /// reads entries must go through `cache.run`.
    cache: CacheScope,
    sealer: Sealer,
    watermark_path: PathBuf,
    /// `None` until the log is claimed, and when opened read-only.
    watermark: Option<WatermarkFile>,
    /// The size of the log files above which [`RaftLog::purge`] acts.
    purge_bytes: u64,
    identity: Option<Identity>,
    /// The last compacted entry.
    truncated: LogPosition,
    /// The last entry, or `truncated` if the log is empty.
    last: LogPosition,
    /// The last applied entry when the log was opened. It supplies that entry's term, which raft
    /// needs, if the entry is corrupt in the log.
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
    /// Opens a log whose files have passed [`scan::scan`]. raft-engine opens `engine_dir`: the log
    /// directory or, when read-only, a directory of links to its files. `applied` is the last entry
    /// that the database has applied.
    pub(super) fn open_with(
        dir: &StateDir,
        engine_dir: &Path,
        files: F,
        watermark: Option<WatermarkFile>,
        ring: &DekRing,
        options: &LogOptions,
        applied: LogPosition,
    ) -> Result<RaftLog<F>, LogError> {
        let watermark_path = dir.raft_watermark();
        let dir = dir.raft_log();
        let engine = open_engine(&dir, engine_dir, files, options)?;

        let mut log = RaftLog {
            purge_bytes: options.purge_bytes,
            watermark_path,
            sealer: sealer(&dir, ring, &[])?,
            dir,
            engine,
            cache: CacheScope::new(),
            watermark,
            identity: None,
            truncated: LogPosition::default(),
            last: LogPosition::default(),
            applied_at_open: applied,
            hard_state: HardStateRecord::default(),
            commit_unwritten: false,
            // A purge may still be due from before the restart.
            needs_purge: true,
            salt: Vec::new(),
        };
        log.load(ring)?;
        Ok(log)
    }

    /// Loads the metadata records and the first and last index.
    fn load(&mut self, ring: &DekRing) -> Result<(), LogError> {
        self.identity = self.record::<Identity>(key::IDENTITY)?;
        if self.identity.is_none() {
            return self.init_unclaimed(ring);
        }
        let format: metadata::Format = self.required_record(key::FORMAT)?;
        if format.version != metadata::FORMAT_VERSION {
            let reason = format!(
                "it has format {}, this version knows format {}: start the version that wrote it",
                format.version,
                metadata::FORMAT_VERSION
            );
            let kind = FailureKind::Inaccessible;
            return Err(LogError::disk("open", &self.dir, kind, reason));
        }

        self.salt = self
            .engine
            .get(GROUP, key::SALT)
            .ok_or_else(|| self.missing_record_error(key::SALT))?;
        self.sealer = sealer(&self.dir, ring, &self.salt)?;

        self.hard_state = self.required_record(key::HARD_STATE)?;
        self.truncated = self.required_record(key::TRUNCATED)?;
        self.last = self.truncated;
        self.load_last_position()
    }

    /// Generates the salt of a log that has no member identity yet. Fails if the log holds data.
    fn init_unclaimed(&mut self, ring: &DekRing) -> Result<(), LogError> {
        let has_data = self.engine.last_index(GROUP).is_some()
            || self.engine.get(GROUP, key::HARD_STATE).is_some();
        if has_data {
            return Err(self.missing_record_error(key::IDENTITY));
        }

        let salt = new_salt().map_err(|error| LogError::Seal { index: 0, error })?;
        self.salt = salt.to_vec();
        self.sealer = sealer(&self.dir, ring, &salt)?;
        Ok(())
    }

    /// Finds the last entry, and checks that the stored entries start right after `truncated`.
    fn load_last_position(&mut self) -> Result<(), LogError> {
        let first = self.first_index();
        let stored_first = self.engine.first_index(GROUP);
        if stored_first.is_some_and(|index| index < first) {
            // The recorded compaction point is authoritative; drop any entries up to it.
            let mut batch = LogBatch::default();
            batch.add_command(GROUP, Command::Compact { index: first });
            self.engine.write(&mut batch, true).map_err(|error| {
                let kind = FailureKind::of_raft_engine(&error);
                LogError::disk("open", &self.dir, kind, error)
            })?;
        }

        // An empty log ends at its compaction point. Any other must continue from there without a
        // gap.
        let (Some(lowest), Some(highest)) = (
            self.engine.first_index(GROUP),
            self.engine.last_index(GROUP),
        ) else {
            return Ok(());
        };
        if lowest != first {
            let reason = format!("entries {first} to {} are missing", lowest - 1);
            return Err(LogError::corrupt("open", &self.dir, reason));
        }

        self.last = LogPosition {
            index: highest,
            term: self.read_term(highest)?,
        };
        Ok(())
    }

    fn required_record<R: Record>(&self, key: &[u8]) -> Result<R, LogError> {
        self.record(key)?
            .ok_or_else(|| self.missing_record_error(key))
    }

    fn missing_record_error(&self, key: &[u8]) -> LogError {
        let reason = format!("its record {} is missing", String::from_utf8_lossy(key));
        LogError::corrupt("open", &self.dir, reason)
    }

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
        super::dir::files::total_file_bytes(&self.dir, "")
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
        let mut bytes = 0;
        let mut count = 0;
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
        let opened = with_seal_context(entry, |context| self.sealer.open(context, 0, &entry.data))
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
        let entry = self.read_entry(self.last.index).ok()?;
        Some(Sealer::peek(0, &entry.data).ok()?.key_id)
    }

    /// Iterates over the indexes in `range`, each with its entry or the error from reading it.
    pub(crate) fn read_each(
        &self,
        range: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, Result<Entry, LogError>)> {
        let high = range.end().saturating_add(1);
        let mut batch = Vec::<Entry>::new().into_iter();
        let mut has_failed = false;
        range.map(move |index| {
            // After a failure, read the rest one by one. Later batches could fail too, and each
            // failure is slow, because it searches all log files for the entry's location.
            if batch.as_slice().is_empty() && !has_failed {
                let entries = self.entries(index, high, READ_BATCH_BYTES);
                has_failed = entries.is_err();
                batch = entries.unwrap_or_default().into_iter();
            }
            (index, batch.next().map_or_else(|| self.entry(index), Ok))
        })
    }

    fn entry(&self, index: u64) -> Result<Entry, LogError> {
        self.check_range(index, index + 1)?;
        let mut entry = self.read_entry(index)?;
        self.unseal(&mut entry)?;
        Ok(entry)
    }

    /// Verifies the checksum and seal of every entry from index `from` on. On failure, returns the
    /// index of the first unreadable entry with the error.
    pub(super) fn verify(&self, from: u64) -> Result<(), (u64, LogError)> {
        self.read_each(from.max(self.first_index())..=self.last_index())
            .try_for_each(|(index, entry)| entry.map(drop).map_err(|error| (index, error)))
    }

    /// Returns the recovery epoch, which is 0 if none has been stored.
    pub fn epoch(&self) -> Result<Epoch, LogError> {
        let bytes = self.engine.get(GROUP, key::EPOCH).unwrap_or_default();
        Epoch::decode(bytes.as_slice())
            .map_err(|error| LogError::corrupt("read the epoch of", &self.dir, error))
    }

    /// Returns the text of a marker, or `None` if the marker is not set.
    pub(crate) fn marker(&self, name: &str) -> Result<Option<String>, LogError> {
        let marker: Option<metadata::Marker> = self.record(&marker_key(name))?;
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

impl RaftLog<Overlay> {
    /// Applies a [`RaftLog::reset`] in memory only, so that a log opened read-only looks as it
    /// would after the next start.
    pub(super) fn simulate_reset(&mut self, at: LogPosition) {
        self.hard_state = self.hard_state.after_reset(at);
        self.truncated = at;
        self.last = at;
    }
}

impl RaftLog {
    /// Opens a log that is new or known to be intact, for writing.
    pub(super) fn open(
        dir: &StateDir,
        watermark: Option<WatermarkFile>,
        ring: &DekRing,
        options: &LogOptions,
    ) -> Result<RaftLog, LogError> {
        let path = dir.raft_log();
        let applied = LogPosition::default();
        RaftLog::open_with(dir, &path, Disk, watermark, ring, options, applied)
    }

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

    /// Atomically initializes the log for a restored backup whose last entry is `at`. Sets the
    /// [`RESTORED_MARKER`], and the current term to at least `term`.
    pub(crate) fn claim_restored(
        &mut self,
        identity: Identity,
        at: LogPosition,
        term: u64,
        backup_name: &str,
    ) -> Result<(), LogError> {
        let hard_state = HardState {
            term: term.max(at.term),
            commit: at.index,
            ..HardState::default()
        };
        self.claim_after(identity, at, &hard_state, &[], Some(backup_name))
    }

    /// Writes the first records of a log that starts after `at`, as one durable batch.
    fn claim_after(
        &mut self,
        identity: Identity,
        at: LogPosition,
        hard_state: &HardState,
        entries: &[Entry],
        restored_from: Option<&str>,
    ) -> Result<(), LogError> {
        if let Some(owner) = &self.identity {
            return Err(LogError::AlreadyClaimed {
                dir: self.dir.display().to_string(),
                raft_id: owner.raft_id,
            });
        }

        // Create the watermark first, because a claimed log without one is refused at the next
        // start.
        self.watermark = Some(WatermarkFile::create(
            &self.watermark_path,
            Watermark::default(),
        )?);
        self.truncated = at;
        self.last = at;

        // With a single batch, a crash leaves the log either unclaimed or complete.
        let mut batch = LogBatch::default();
        self.put(&mut batch, key::SALT, self.salt.clone())?;
        let format = metadata::Format {
            version: metadata::FORMAT_VERSION,
            created_by: env!("CARGO_PKG_VERSION").to_owned(),
        };
        self.put_record(&mut batch, key::FORMAT, &format)?;
        self.put_record(&mut batch, key::IDENTITY, &identity)?;
        self.put_record(&mut batch, key::TRUNCATED, &self.truncated)?;
        let hard_state = HardStateRecord::of(hard_state);
        self.put_record(&mut batch, key::HARD_STATE, &hard_state)?;
        if let Some(backup_name) = restored_from {
            self.put_marker(&mut batch, RESTORED_MARKER, backup_name)?;
        }
        let last = self.add_entries(&mut batch, entries)?;
        self.write(batch, "write the first records of")?;

        self.identity = Some(identity);
        self.last = last.unwrap_or(self.last);
        self.hard_state = hard_state;
        Ok(())
    }

    /// Durably sets the epoch of a log that already has an identity.
    pub(crate) fn set_epoch(&mut self, epoch: &Epoch) -> Result<(), LogError> {
        let mut batch = LogBatch::default();
        self.put(&mut batch, key::EPOCH, epoch.encode_to_vec())?;
        self.write(batch, "write the epoch of")
    }

    /// Starts a new epoch under a new identity, as one durable batch. `entries` overwrite the log
    /// from their first index on. Removes the `RESTORED_MARKER`.
    pub(crate) fn fork(
        &mut self,
        identity: Identity,
        epoch: &Epoch,
        entries: &[Entry],
        hard_state: &HardState,
    ) -> Result<(), LogError> {
        let hard_state = HardStateRecord::of(hard_state);
        let mut batch = LogBatch::default();
        self.put_record(&mut batch, key::IDENTITY, &identity)?;
        let last = self.add_entries(&mut batch, entries)?;
        self.put_record(&mut batch, key::HARD_STATE, &hard_state)?;
        batch.delete(GROUP, marker_key(RESTORED_MARKER));
        self.put(&mut batch, key::EPOCH, epoch.encode_to_vec())?;

        if let Some(first) = entries.first() {
            self.lower_watermark(first.index - 1)?;
        }
        self.write(batch, "start a new epoch in")?;

        self.identity = Some(identity);
        self.last = last.unwrap_or(self.last);
        self.hard_state = hard_state;
        self.commit_unwritten = false;
        Ok(())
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
    pub(crate) fn set_marker(&mut self, name: &str, text: Option<&str>) -> Result<(), LogError> {
        let mut batch = LogBatch::default();
        match text {
            Some(text) => self.put_marker(&mut batch, name, text)?,
            None => batch.delete(GROUP, marker_key(name)),
        }
        self.write(batch, "write a marker of")
    }

    /// Writes entries and hard state in one synced batch. `entries` overwrite the log from their
    /// first index on. If only the commit index changed, the write is deferred to the next batch.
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

        // Raft needs the term and the vote to be durable, but can learn the commit index again.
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

        // The new entries may replace a suffix of the log. If the watermark still covered that
        // suffix, the next start would report its entries as lost.
        if let Some(first) = entries.first()
            && first.index <= self.last.index
        {
            self.lower_watermark(first.index - 1)?;
        }
        self.write(batch, "append to")?;
        fail::fail_point!("log::after_entries", !entries.is_empty(), |_| Ok(()));

        self.last = last.unwrap_or(self.last);
        self.hard_state = next;
        self.commit_unwritten = false;
        Ok(())
    }

    /// Durably discards entries up to and including `index`. The caller must have flushed the
    /// state machine up to it.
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

        // The watermark must never exceed the log, so it is lowered before the entries go.
        if let Some(watermark) = self.watermark.as_ref().map(WatermarkFile::watermark)
            && watermark.last.index >= at.index
        {
            self.set_watermark(Watermark {
                last: at,
                ..watermark
            })?;
        }
        self.write(batch, "reset")?;

        self.truncated = at;
        self.last = at;
        self.hard_state = hard_state;
        self.commit_unwritten = false;
        self.needs_purge = true;
        Ok(())
    }

    /// Reclaims the disk space of compacted entries. Call it after compaction and every minute.
    ///
    /// Takes `&mut self` because a read must not overlap it: raft-engine 0.4.2 would look for
    /// entries in the files that it has removed (tikv/raft-engine#370).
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
        let reverse = false;
        self.engine
            .scan_raw_messages(GROUP, None, None, reverse, |key, value| {
                if key != key::HARD_STATE {
                    result = batch.put(GROUP, key.to_vec(), value.to_vec());
                }
                result.is_ok()
            })
            .and(result)
            .map_err(|error| self.engine_error("read from", &error))?;
        Ok(batch)
    }

    /// Durably advances the watermark to the end of the log.
    pub fn update_watermark(&mut self) -> Result<(), LogError> {
        self.set_watermark(self.watermark_at_end())
    }

    /// Advances the watermark without waiting for the disk. Call it about once a second.
    pub(crate) fn update_watermark_in_background(&mut self) -> Result<(), LogError> {
        let watermark = self.watermark_at_end();
        match &mut self.watermark {
            Some(file) => Ok(file.advance(watermark)?),
            None => Ok(()),
        }
    }

    /// Dates the entries that lie beyond the watermark after a crash. The watermark would otherwise
    /// give them the time of this start. `written_at` comes from [`files_modified_at`].
    pub(super) fn date_unreported_entries(&mut self, written_at: SystemTime) {
        if let Some(file) = &mut self.watermark {
            file.date_entries(self.last.index, written_at);
        }
    }

    fn watermark_at_end(&self) -> Watermark {
        Watermark {
            last: self.last,
            hard_state_term: self.hard_state.term,
        }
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

    /// Raises the commit index in memory; it is written with the next batch.
    pub(super) fn raise_commit(&mut self, commit: u64) {
        if commit > self.hard_state.commit {
            self.hard_state.commit = commit;
            self.commit_unwritten = true;
        }
    }

    /// Switches to the ring's current key and durably reseals all entries. Returns their count, or
    /// `None` if they exceed 16 MiB, in which case only new entries use that key.
    ///
    /// Overwriting an entry truncates all later ones, so the entries must be rewritten in one
    /// atomic batch. To get below the limit, compacts to each index of `compact_to` in turn. The
    /// state machine must be flushed up to those indexes.
    ///
    /// The overwritten entries remain in the log files until the next start, which sees the
    /// `RESEALED_MARKER` and calls `rewrite_files`.
    pub fn reseal(&mut self, ring: DekRing, compact_to: &[u64]) -> Result<Option<u64>, LogError> {
        self.sealer
            .set_keys(ring)
            .map_err(|error| LogError::Seal { index: 0, error })?;

        let keep_all = self.truncated.index;
        for target in std::iter::once(keep_all).chain(compact_to.iter().copied()) {
            self.compact(target.min(self.last.index))?;
            let mut batch = LogBatch::default();
            self.put_marker(&mut batch, RESEALED_MARKER, "")?;
            if let Some(entries) = self.rewrite_entries(batch, RESEAL_BYTES_MAX)? {
                return Ok(Some(entries));
            }
        }
        Ok(None)
    }

    /// Rewrites all entries as part of `batch` and returns their count. Writes nothing and returns
    /// `None` if they exceed `bytes_max`.
    fn rewrite_entries(
        &mut self,
        mut batch: LogBatch,
        bytes_max: u64,
    ) -> Result<Option<u64>, LogError> {
        let first = self.first_index();
        let last = self.last_index();
        let entries = self.entries(first, last + 1, bytes_max)?;
        if entries.len() as u64 != last + 1 - first {
            return Ok(None);
        }

        self.add_entries(&mut batch, &entries)?;
        self.write(batch, "rewrite")?;
        self.needs_purge = true;
        Ok(Some(entries.len() as u64))
    }

    /// Copies a closed log to a new file and removes the old files, so that nothing on disk is
    /// readable with a previous data key. Returns false, without changes, if the log is too large.
    /// Old files left by a crash are harmless.
    pub(super) fn rewrite_files(dir: &StateDir, ring: &DekRing) -> Result<bool, LogError> {
        let path = dir.raft_log();
        let mut log = RaftLog::open(dir, None, ring, &FILE_PER_WRITE)?;
        let records = log.all_records()?;
        if log
            .rewrite_entries(records, STARTUP_REWRITE_BYTES_MAX)?
            .is_none()
        {
            return Ok(false);
        }

        drop(log);
        remove_all_but_newest(&path).map_err(LogError::io("remove old files of", &path))?;
        Ok(true)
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
            Some(file) => Ok(file.write(watermark)?),
            None => Ok(()),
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

        // raft-engine would panic on a gap.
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
        let index = entry.index;
        let data = with_seal_context(entry, |context| self.sealer.seal(context, b"", &entry.data))
            .map_err(|error| LogError::Seal { index, error })?;
        Ok(Entry {
            entry_type: entry.entry_type,
            term: entry.term,
            index,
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

    fn put_marker(&self, batch: &mut LogBatch, name: &str, text: &str) -> Result<(), LogError> {
        self.put_record(batch, &marker_key(name), &metadata::Marker(text.to_owned()))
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
            raft_engine::Error::Io(io) if FailureKind::of_io(io) == FailureKind::NoSpace => {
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

/// Returns the time at which a file of the log was last modified. If the watermark lags behind the
/// log, the process died within a second of its last entry, so this is that entry's time.
pub(crate) fn files_modified_at(dir: &StateDir) -> Option<SystemTime> {
    let files = std::fs::read_dir(dir.raft_log()).ok()?.flatten();
    let metadata = files.filter_map(|file| file.metadata().ok());
    // The lock file is empty, and is created anew by each start.
    let written = metadata.filter(|metadata| metadata.len() > 0);
    written
        .filter_map(|metadata| metadata.modified().ok())
        .max()
}

fn sealer(dir: &Path, ring: &DekRing, salt: &[u8]) -> Result<Sealer, LogError> {
    Sealer::new(ring.clone(), salt, "log").map_err(|error| {
        LogError::disk("derive the keys of", dir, FailureKind::Inaccessible, error)
    })
}

/// Calls `f` with the associated data that binds an entry's sealed data to its position and type.
fn with_seal_context<T>(entry: &Entry, f: impl FnOnce(&[&[u8]]) -> T) -> T {
    let [group, index, term] = [GROUP, entry.index, entry.term].map(u64::to_be_bytes);
    f(&[&group, &index, &term, &[entry.entry_type as u8]])
}
