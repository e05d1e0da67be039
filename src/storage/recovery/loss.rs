//! Recovery from a corrupt raft log with `--accept-log-loss`. Allowed only for a cluster's sole
//! manager. Corrupt files are copied before they are truncated, and the loss is reported.

use std::fs::{self, File, OpenOptions};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use raft::eraftpb::Entry;

use super::{OpenError, ValidationError};
use crate::storage::dir::files::if_exists;
use crate::storage::dir::quarantine::CORRUPT_LOG_PREFIX;
use crate::storage::dir::state_dir::{self, StateDirError};
use crate::storage::log::scan::{self, Corruption, Queue};
use crate::storage::log::{LogError, LogPosition, RaftLog};

/// Exclusive upper bound on the number of preserved copies of corrupt logs.
const COPIES_MAX: u32 = 10_000;

/// A report of discarded log entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogLoss {
    /// The problems found, in order.
    pub reasons: Vec<String>,
    /// The first and last index known to be lost. Later entries may be lost as well.
    pub entries: Option<(u64, u64)>,
    /// The directory that holds a copy of the corrupt log files.
    pub copy_dir: Option<PathBuf>,
}

impl fmt::Display for LogLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.entries {
            Some((first, last)) => {
                let count = last - first + 1;
                write!(f, "{count} log entries are lost ({first} to {last})")?;
            }
            None => write!(f, "no log entry is known to be lost")?,
        }
        write!(f, ": {}", self.reasons.join("; "))?;
        match &self.copy_dir {
            Some(path) => write!(f, "; the corrupt files are kept in {}", path.display()),
            None => Ok(()),
        }
    }
}

impl LogLoss {
    fn record_lost(&mut self, first: u64, last: u64) {
        if first > last {
            return;
        }
        let (known_first, known_last) = self.entries.unwrap_or((first, last));
        self.entries = Some((known_first.min(first), known_last.max(last)));
    }

    /// Copies the log files, then truncates the log at the corruption so that it can be opened.
    pub(super) fn truncate_at(
        &mut self,
        log_dir: &Path,
        corruption: &Corruption,
    ) -> Result<(), OpenError> {
        // Copy only once: on later calls, the files are already truncated.
        if self.copy_dir.is_none() {
            self.copy_dir = Some(copy_log_files(log_dir)?);
        }
        self.reasons
            .push(ValidationError::Corruption(corruption.clone()).to_string());
        truncate_files(log_dir, corruption).map_err(LogError::io("truncate", log_dir))?;
        Ok(())
    }

    /// Resolves a validation error by resetting the log, hard state or watermark (the recorded end
    /// of the log).
    pub(super) fn repair(
        &mut self,
        log: &mut RaftLog,
        applied: LogPosition,
        rejection: &ValidationError,
    ) -> Result<(), OpenError> {
        self.reasons.push(rejection.to_string());
        match *rejection {
            ValidationError::TailLost { last, expected, .. } => {
                self.record_lost(last.max(applied.index) + 1, expected);
                if last < applied.index {
                    log.reset(applied)?;
                }
                let state = log.hard_state();
                log.force_hard_state(state.term, state.vote, state.commit.min(log.last_index()))?;
            }
            ValidationError::TermMismatch { index, .. } if index == applied.index => {
                log.reset(applied)?
            }
            ValidationError::TermLost { expected, .. } => {
                // The vote in the lost term is unknown; 0 means no vote.
                log.force_hard_state(expected, 0, log.hard_state().commit)?;
            }
            _ => {}
        }
        log.replace_watermark()?;
        Ok(())
    }

    /// Discards the unreadable entry `index` and all later ones.
    pub(super) fn discard_from(
        &mut self,
        log: &mut RaftLog,
        applied: LogPosition,
        index: u64,
        error: &LogError,
    ) -> Result<(), OpenError> {
        self.reasons.push(error.to_string());
        self.record_lost(index, log.last_index());
        if index == applied.index + 1 {
            // All unapplied entries are lost, so restart the log after the applied one. The append
            // below would read the term of the applied entry, which may be unreadable too.
            return Ok(log.reset(applied)?);
        }
        // Overwriting entry `index` with an empty entry also truncates the later ones.
        let mut empty = Entry::default();
        (empty.index, empty.term) = (index, log.hard_state().term);
        log.append(&[empty], None)?;
        let state = log.hard_state();
        log.force_hard_state(state.term, state.vote, state.commit.min(index))?;
        Ok(())
    }
}

/// Copies the log files to a new sibling directory.
fn copy_log_files(log_dir: &Path) -> Result<PathBuf, OpenError> {
    let parent = log_dir.parent().unwrap_or(log_dir);
    let copy_dir = (1..COPIES_MAX)
        .map(|number| parent.join(format!("{CORRUPT_LOG_PREFIX}{number}")))
        .find(|path| !path.exists())
        .ok_or_else(|| {
            StateDirError::unsuitable(parent, format!("already holds {COPIES_MAX} corrupt logs"))
        })?;
    state_dir::create_dir(&copy_dir)?;
    let copy = || -> io::Result<()> {
        for file in scan::list_all(log_dir)? {
            let target = copy_dir.join(file.path.file_name().unwrap_or_default());
            fs::copy(&file.path, &target)?;
            File::open(&target)?.sync_all()?;
        }
        Ok(())
    };
    copy().map_err(|error| StateDirError::io("copy", log_dir, error))?;
    state_dir::sync_dir(&copy_dir)?;
    Ok(copy_dir)
}

/// Truncates the corrupt file at the error and removes all later files of its [`Queue`].
fn truncate_files(log_dir: &Path, corruption: &Corruption) -> io::Result<()> {
    let corrupt = &corruption.location.file;
    let queue = match corrupt.extension().and_then(|extension| extension.to_str()) {
        Some("rewrite") => Queue::Rewrite,
        _ => Queue::Append,
    };
    for file in scan::list(log_dir, queue)? {
        // File numbers are zero-padded, so the paths of one queue sort numerically.
        if file.path > *corrupt {
            fs::remove_file(&file.path)?;
        }
    }
    if let Some(file) = if_exists(OpenOptions::new().write(true).open(corrupt))? {
        file.set_len(corruption.location.offset)?;
        file.sync_all()?;
    }
    File::open(log_dir)?.sync_all()
}
