//! Online and offline backups, their verification and restore.
//!
//! ```text
//! backup-<node ID>-<time>/
//!   BACKUP                     manifest with every file's SHA-256; written last
//!   certificates/, state.json  the node's identity and data keys
//!   raft/FORMAT, raft/db/      a checkpoint of the database
//! ```
//!
//! A backup is a state directory without a raft log; a restored manager starts as a new
//! single-member group and needs none. With a passphrase, every file is encrypted.
//!
//! A backup is written under a `.partial` name and renamed only after it has been read back and
//! verified. Partial backups are never restored, and the next attempt removes them. The manager
//! keeps serving writes during a backup, which fails rather than fill the manager's disk. A restore
//! verifies everything first and writes only to an empty directory.
//!
//! Callers supply the data keys; this module does not parse key files.

pub(crate) mod checkpoints;
mod cipher;
mod files;
mod manifest;
mod name;
mod read;
pub mod restore;
mod retention;
#[cfg(test)]
mod tests;
pub mod throttle;
pub mod write;

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use super::db::DbError;
use super::log::LogError;
use super::state_dir::StateDirError;
use super::{OpenError, StoreError};

pub(crate) use super::state_dir::BACKUP_FILE;
pub(crate) use cipher::Passphrase;
pub(crate) use files::require_reserve;
pub use manifest::{BackupHeader, FileEntry, Manifest};
pub(crate) use name::BackupName;
pub use read::{Backup, list};
pub(crate) use read::{BackupStatus, ListedBackup};
pub use restore::restore;
pub use retention::prune;
pub(crate) use retention::{PartialLock, remove_partials};
pub(super) use write::read_checkpoint_info;
pub(crate) use write::{CompletedBackup, read_small_files};
pub use write::{Plan, SourceInfo, prepare_directory, write};

/// A backup or restore error.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot {operation} {path}: {error}")]
    Io {
        operation: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error(
        "not enough space for a backup in {dir}: {free_mib} MiB are free and {needed_mib} \
         MiB are needed; free some space or choose another directory"
    )]
    NoSpace {
        dir: String,
        free_mib: u64,
        needed_mib: u64,
    },
    #[error("{path} is not a complete backup ({reason}); choose another from `swarmctl backup ls`")]
    Incomplete { path: PathBuf, reason: String },
    #[error(
        "the backup {path} is corrupt: {file}: {reason}; choose another from `swarmctl \
         backup ls`"
    )]
    Corrupt {
        path: PathBuf,
        file: String,
        reason: String,
    },
    #[error(
        "the backup {path} has format {found}{written_by}, this release reads format {supported}; \
         restore it with the release that wrote it or a newer one"
    )]
    UnsupportedFormat {
        path: PathBuf,
        found: u32,
        /// " (release 1.2.3)", or empty if unknown.
        written_by: String,
        supported: u32,
    },
    #[error(
        "the backup {path} was written by RocksDB {found}, but this release has {supported}; \
         restore it with a newer release"
    )]
    NewerRocksDb {
        path: PathBuf,
        found: String,
        supported: String,
    },
    #[error("the backup {path} is sealed; give its passphrase")]
    NeedsPassphrase { path: PathBuf },
    #[error("the passphrase does not open the backup {path}")]
    WrongPassphrase { path: PathBuf },
    #[error("cannot {0}: the cryptographic library failed")]
    Crypto(&'static str),
    #[error("{path} {reason}; the restore target must be empty or absent")]
    InvalidRestoreTarget { path: PathBuf, reason: String },
    #[error("the backup directory {path} {reason}; choose another one")]
    InvalidBackupDir { path: PathBuf, reason: &'static str },
    #[error("the backup was interrupted; its files were removed")]
    Cancelled,
    #[error("the data keys of the backup cannot be used: {0}")]
    Keys(String),
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    #[error(transparent)]
    Db(#[from] DbError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl BackupError {
    pub(crate) fn io(
        operation: &'static str,
        path: &Path,
    ) -> impl FnOnce(io::Error) -> BackupError {
        let path = path.to_owned();
        move |error| BackupError::Io {
            operation,
            path,
            error,
        }
    }

    fn corrupt(backup: &Path, file: &str, reason: impl ToString) -> BackupError {
        BackupError::Corrupt {
            path: backup.to_owned(),
            file: file.to_owned(),
            reason: reason.to_string(),
        }
    }

    pub fn is_disk_full(&self) -> bool {
        match self {
            BackupError::NoSpace { .. } => true,
            BackupError::Io { error, .. } => error.kind() == io::ErrorKind::StorageFull,
            _ => false,
        }
    }
}

/// A phase of a backup or restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Step {
    /// Checkpointing the database.
    Checkpoint,
    /// Writing files.
    Writing,
    /// Reading files back and checking their hashes.
    Verifying,
}

impl Step {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The progress of the current step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    pub step: Step,
    pub bytes_done: u64,
    /// 0 if unknown.
    pub bytes_total: u64,
}

/// A callback invoked at least once per step and once per MiB. It can cancel the operation.
pub type Observer<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;
