//! Writing the whole log again: under another data key, and into a new file.
//!
//! Entries that are written over take everything behind them with them, so the log can only be written
//! again as a whole: as one batch, which a crash leaves out or leaves whole. A log that is too long for
//! that is shortened first.
//!
//! What was written over still stands in the log's files. The next start moves the log into a new file and
//! removes the others ([`RaftLog::leave_old_files`]), so that nothing remains that an exchanged key opens.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use raft_engine::LogBatch;

use super::scan::{self, Queue};
use super::{ADVICE_DISK, Disk, LogError, LogOptions, RaftLog};
use crate::storage::crypto::seal::DekRing;
use crate::storage::state_dir::{self, StateDir};

/// Bytes of entries written again as one batch: a tenth of a second of a slow disk.
pub const RESEAL_BYTES_MAX: u64 = 16 << 20;
/// The same at a start, when nobody waits for the log's writes. A longer log keeps its old files until a
/// later start finds it shorter, or until they are purged.
pub const RENEW_BYTES_MAX: u64 = 64 << 20;

/// The files of the log hold what was sealed with a data key that has been exchanged.
pub const RESEALED_MARKER: &str = "resealed";

/// Every write begins a new file.
const FILE_PER_WRITE: LogOptions = LogOptions {
    file_bytes: 1,
    purge_bytes: 1,
};

impl RaftLog {
    /// Seals from now on with the ring's current key, and seals the entries of the log anew, durably. If
    /// they are more than [`RESEAL_BYTES_MAX`], those up to the first of `forget` that is enough are
    /// forgotten; whoever calls this knows that the state machine holds their effect durably. Returns the
    /// number of entries; `None` if they are too many nevertheless.
    pub fn reseal(&mut self, ring: DekRing, forget: &[u64]) -> Result<Option<u64>, LogError> {
        self.sealer
            .set_keys(ring)
            .map_err(|error| LogError::Seal { index: 0, error })?;
        let keep_all = self.truncated.index;
        for target in std::iter::once(keep_all).chain(forget.iter().copied()) {
            self.compact(target.min(self.last.index))?;
            let mut batch = LogBatch::default();
            self.put_marker(&mut batch, RESEALED_MARKER, "")?;
            if let Some(entries) = self.write_again(batch, RESEAL_BYTES_MAX)? {
                return Ok(Some(entries));
            }
        }
        Ok(None)
    }

    /// Adds all entries to a batch and writes it, durably; returns their number. `None`, and nothing is
    /// written, if they have more than `bytes_max` bytes.
    fn write_again(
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
        self.write(batch, "write the entries again of")?;
        self.has_forgotten = true;
        Ok(Some(entries.len() as u64))
    }

    /// Writes everything that the log holds into a new file and removes all others. The log must not be
    /// open. False if it is too long for that; then nothing has changed. A kill leaves some of the old files
    /// beside the new one, which any opening understands.
    pub(in crate::storage) fn leave_old_files(
        dir: &StateDir,
        ring: &DekRing,
    ) -> Result<bool, LogError> {
        let path = dir.raft_log();
        let files = Arc::new(Disk);
        let mut log = RaftLog::open_with(dir, &path, files, None, ring, &FILE_PER_WRITE)?;
        let records = log.all_records()?;
        if log.write_again(records, RENEW_BYTES_MAX)?.is_none() {
            return Ok(false);
        }
        drop(log);
        remove_all_but_newest(&path).map_err(|error| LogError::Engine {
            attempt: "remove old files of",
            dir: path.display().to_string(),
            reason: error.to_string(),
            advice: ADVICE_DISK,
        })?;
        Ok(true)
    }
}

/// From the oldest on, as the engine itself removes them: what is left is a log at any moment.
fn remove_all_but_newest(dir: &Path) -> io::Result<()> {
    let mut appended = scan::list(dir, Queue::Append)?;
    appended.pop();
    for file in appended.into_iter().chain(scan::list(dir, Queue::Rewrite)?) {
        fs::remove_file(&file.path)?;
        state_dir::sync_dir(dir).map_err(io::Error::other)?;
    }
    Ok(())
}
