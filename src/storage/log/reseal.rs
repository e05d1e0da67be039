//! Rewriting the raft log for a data key rotation.
//!
//! Overwriting an entry truncates all later ones, so the log must be rewritten in one atomic batch.
//! A log that is too large for that is compacted first.
//!
//! The overwritten entries remain in the log files. The next start copies the log to a new file and
//! removes the others, so that nothing on disk is readable with the old key.

use std::path::Path;
use std::{fs, io};

use raft_engine::LogBatch;

use super::scan::{self, Queue};
use super::{LogError, LogOptions, RaftLog};
use crate::storage::crypto::seal::DekRing;
use crate::storage::failure::FailureKind;
use crate::storage::state_dir::{self, StateDir};

/// Maximum size of a rewrite while the manager runs. It takes about 100 ms on a slow disk.
pub const RESEAL_BYTES_MAX: u64 = 16 << 20;
/// Maximum size of a rewrite at startup. A larger log keeps its old files until they are purged or
/// a later start finds it smaller.
pub const STARTUP_REWRITE_BYTES_MAX: u64 = 64 << 20;

/// The marker that is set while the log files contain data sealed with a previous data key.
pub const RESEALED_MARKER: &str = "resealed";

/// Options that start a new file on every write.
const FILE_PER_WRITE: LogOptions = LogOptions {
    file_bytes: 1,
    purge_bytes: 1,
};

impl RaftLog {
    /// Switches to the ring's current key and durably reseals all entries. Returns their count, or
    /// `None` if they exceed 16 MiB, in which case only new entries use that key.
    ///
    /// To get below that limit, compacts to each index of `compact_to` in turn. The state machine
    /// must be synced up to those indexes.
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
        let (first, last) = (self.first_index(), self.last_index());
        let entries = self.entries(first, last + 1, bytes_max)?;
        if entries.len() as u64 != last + 1 - first {
            return Ok(None);
        }
        self.add_entries(&mut batch, &entries)?;
        self.write(batch, "rewrite")?;
        self.needs_purge = true;
        Ok(Some(entries.len() as u64))
    }

    /// Copies a closed log to a new file and removes the old files. Returns false, without changes,
    /// if the log is too large. Old files left by a crash are harmless.
    pub(in crate::storage) fn rewrite_files(
        dir: &StateDir,
        ring: &DekRing,
    ) -> Result<bool, LogError> {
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
        remove_all_but_newest(&path).map_err(|error| {
            LogError::disk(
                "remove old files of",
                &path,
                FailureKind::of_io(&error),
                error,
            )
        })?;
        Ok(true)
    }
}

/// Removes files oldest first, as raft-engine does, so the log is valid after a crash at any point.
fn remove_all_but_newest(dir: &Path) -> io::Result<()> {
    let mut appended = scan::list(dir, Queue::Append)?;
    appended.pop();
    for file in appended.into_iter().chain(scan::list(dir, Queue::Rewrite)?) {
        fs::remove_file(&file.path)?;
        state_dir::sync_dir(dir).map_err(io::Error::other)?;
    }
    Ok(())
}
