//! Raft log errors.

use std::io;
use std::path::Path;

use super::scan::Corruption;
use crate::storage::codec::CodecError;
use crate::storage::crypto::seal::SealError;
use crate::storage::dir::state_dir::StateDirError;
use crate::storage::failure::FailureKind;

#[derive(Debug, Clone, thiserror::Error)]
pub enum LogError {
    /// The disk is full. The write was not acknowledged and may be retried.
    #[error("no space left for the raft log {dir} ({reason}); free space on its file system")]
    NoSpace { dir: String, reason: String },
    /// A failure in raft-engine or its files.
    #[error("cannot {operation} the raft log {dir}: {reason}; {advice}")]
    Engine {
        operation: &'static str,
        dir: String,
        reason: String,
        /// The remedy.
        advice: &'static str,
        kind: FailureKind,
    },
    #[error("raft log file {0}")]
    Corrupt(Corruption),
    #[error("the record {record} of the raft log {dir} is unreadable: {error}")]
    Record {
        record: String,
        dir: String,
        error: CodecError,
    },
    #[error("cannot seal entry {index} of the raft log: {error}")]
    Seal { index: u64, error: SealError },
    #[error("entry {index} is no longer in the raft log, which begins at {first}")]
    Compacted { index: u64, first: u64 },
    #[error("entry {index} is not in the raft log, which ends at {last}")]
    Unavailable { index: u64, last: u64 },
    #[error(
        "cannot append entries {first} to {last}: not contiguous with the raft log \
         ({log_first} to {log_last})"
    )]
    Gap {
        first: u64,
        last: u64,
        log_first: u64,
        log_last: u64,
    },
    #[error("raft log watermark: {reason}")]
    Watermark { reason: String, kind: FailureKind },
    /// The log already has an identity.
    #[error("the raft log {dir} already belongs to raft member {raft_id}")]
    AlreadyClaimed { dir: String, raft_id: u64 },
    #[error("the raft log {dir} has no member identity yet")]
    Unclaimed { dir: String },
}

impl LogError {
    /// Creates an error that advises checking the disk.
    pub(super) fn disk(
        operation: &'static str,
        dir: &Path,
        kind: FailureKind,
        reason: impl ToString,
    ) -> LogError {
        LogError::Engine {
            operation,
            dir: dir.display().to_string(),
            reason: reason.to_string(),
            advice: ADVICE_DISK,
            kind,
        }
    }

    /// Returns a function that wraps the I/O error of an operation on the log's files.
    pub(in crate::storage) fn io(
        operation: &'static str,
        dir: &Path,
    ) -> impl FnOnce(io::Error) -> LogError {
        move |error| LogError::disk(operation, dir, FailureKind::of_io(&error), error)
    }

    /// Creates an error for corruption whose file and offset are unknown.
    pub(super) fn corrupt(operation: &'static str, dir: &Path, reason: impl ToString) -> LogError {
        LogError::Engine {
            operation,
            dir: dir.display().to_string(),
            reason: reason.to_string(),
            advice: ADVICE_CORRUPT,
            kind: FailureKind::Corruption,
        }
    }

    pub(crate) fn kind(&self) -> FailureKind {
        match self {
            LogError::NoSpace { .. } => FailureKind::NoSpace,
            LogError::Engine { kind, .. } | LogError::Watermark { kind, .. } => *kind,
            LogError::Record { error, .. } => error.kind(),
            LogError::Corrupt(_) | LogError::Compacted { .. } | LogError::Unavailable { .. } => {
                FailureKind::Corruption
            }
            _ => FailureKind::Inaccessible,
        }
    }
}

/// Wraps an error of the watermark, the only file that the log does not leave to raft-engine.
impl From<StateDirError> for LogError {
    fn from(error: StateDirError) -> LogError {
        LogError::Watermark {
            reason: error.to_string(),
            kind: error.kind(),
        }
    }
}

pub(super) const ADVICE_CORRUPT: &str = "its files are corrupt";
pub(super) const ADVICE_DISK: &str = "check the disk and the file permissions";
