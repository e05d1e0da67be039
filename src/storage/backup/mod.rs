//! Backups of a manager's state: written while it runs or while it is stopped, verified, restored.
//!
//! ```text
//! backup-<node ID>-<time>/
//!   BACKUP                     what it is, with the SHA-256 of every other file; written last
//!   certificates/  state.json  who the node is, with the keys of its data
//!   raft/FORMAT  raft/db/      the tables as they were at one log entry
//! ```
//!
//! A backup is laid out as a state directory without a log: what restores it starts as a group of its own
//! and needs none. It may be sealed with a passphrase (`cipher`); then every file is.
//!
//! Guarantees: a directory with the name above is a whole backup that was read back after it was written;
//! one that is being written ends in `.partial`, is never restored, and is removed by the next attempt. The
//! manager goes on writing meanwhile and is never left without the space that it needs. A restore checks
//! everything before it writes the first byte, and writes only into an empty directory.
//!
//! This room never asks for keys by itself and knows neither raft nor the key file's form: it is handed the
//! data keys that open the tables.

pub mod checkpoints;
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

pub use cipher::{Passphrase, PassphraseError};
pub use files::require_reserve;
pub use manifest::{FileEntry, Label, Manifest, ManifestMember};
pub use name::{BackupName, PARTIAL_SUFFIX};
pub use read::{Backup, Listed, Seen, list};
pub use restore::{Restored, restore};
pub use retention::{Claim, Pruned, prune, remove_partials};
pub(super) use write::look_into;
pub use write::{Facts, Plan, SmallFile, Written, prepare_directory, read_small_files, write};

/// Name of the file that makes a directory a backup.
pub const BACKUP_FILE: &str = "BACKUP";

/// Why a backup was not written, or cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot {attempt} {path}: {error}", path = path.display())]
    Io {
        attempt: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error(
        "there is no room for a backup in {dir}: {free_mib} MiB are free and {needed_mib} MiB are needed; \
         nothing was left behind, free some space or choose another directory"
    )]
    NoSpace {
        dir: String,
        free_mib: u64,
        needed_mib: u64,
    },
    #[error(
        "{path} is not a complete backup ({reason}); choose another one, `swarmctl backup ls` lists them",
        path = path.display()
    )]
    Incomplete { path: PathBuf, reason: String },
    #[error(
        "the backup {path} is damaged: {file}: {reason}; choose another one, `swarmctl backup ls` lists them",
        path = path.display()
    )]
    Damaged {
        path: PathBuf,
        file: String,
        reason: String,
    },
    #[error(
        "the backup {path} has format {found}{by}, this release reads format {known}; restore it with the \
         release that wrote it or a newer one",
        path = path.display()
    )]
    OtherFormat {
        path: PathBuf,
        found: u32,
        /// " (release 1.2.3)", as far as it is known.
        by: String,
        known: u32,
    },
    #[error(
        "the tables in backup {path} were written by database engine {found}, this release has {known}; restore \
         it with a release that has at least that",
        path = path.display()
    )]
    OtherEngine {
        path: PathBuf,
        found: String,
        known: String,
    },
    #[error("the backup {path} is sealed; give its passphrase", path = path.display())]
    NeedsPassphrase { path: PathBuf },
    #[error("the passphrase does not open the backup {path}", path = path.display())]
    WrongPassphrase { path: PathBuf },
    #[error("cannot {0}: the cryptographic library failed")]
    Crypto(&'static str),
    #[error(
        "{path} {reason}; a backup is restored into a directory that is empty or does not exist",
        path = path.display()
    )]
    Target { path: PathBuf, reason: String },
    #[error("the backup directory {path} {reason}; choose another one", path = path.display())]
    Directory { path: PathBuf, reason: &'static str },
    #[error("the backup was interrupted; nothing was left behind")]
    Cancelled,
    #[error("the data keys of the backup cannot be used: {0}")]
    Keys(String),
    #[error(transparent)]
    Dir(#[from] StateDirError),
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
    fn io(attempt: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
        let path = path.to_owned();
        move |error| BackupError::Io {
            attempt,
            path,
            error,
        }
    }

    fn damaged(backup: &Path, file: &str, reason: impl ToString) -> BackupError {
        BackupError::Damaged {
            path: backup.to_owned(),
            file: file.to_owned(),
            reason: reason.to_string(),
        }
    }

    /// Whether the disk that the backup was to go to is full.
    pub fn is_full(&self) -> bool {
        match self {
            BackupError::NoSpace { .. } => true,
            BackupError::Io { error, .. } => error.kind() == io::ErrorKind::StorageFull,
            _ => false,
        }
    }
}

/// What is being done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The tables are copied at one moment.
    Checkpoint,
    /// Files are written.
    Writing,
    /// Files are read again and compared.
    Verifying,
}

impl Step {
    pub fn name(self) -> &'static str {
        match self {
            Step::Checkpoint => "checkpoint",
            Step::Writing => "writing",
            Step::Verifying => "verifying",
        }
    }
}

/// How far it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    pub step: Step,
    pub bytes_done: u64,
    /// 0 while it is not known.
    pub bytes_total: u64,
}

/// Is told of progress at least once per step and MiB, and may end the work.
pub type Observer<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

fn tell(observe: Observer<'_>, progress: Progress) -> Result<(), BackupError> {
    match observe(progress) {
        ControlFlow::Continue(()) => Ok(()),
        ControlFlow::Break(()) => Err(BackupError::Cancelled),
    }
}
