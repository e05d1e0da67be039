//! Backup errors.

use std::io;
use std::path::{Path, PathBuf};

use crate::storage::db::{DbError, ROCKSDB_VERSION};
use crate::storage::dir::state_dir::StateDirError;
use crate::storage::failure::FailureKind;
use crate::storage::log::LogError;
use crate::storage::{OpenError, StoreError};

/// A backup or restore error.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("not enough space for a backup: {0} or choose another directory")]
    NoSpace(StateDirError),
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
        "the backup {path} has format {found}{written_by}, this version reads format {supported}; \
         restore it with the version that wrote it or a newer one"
    )]
    UnsupportedFormat {
        path: PathBuf,
        found: u32,
        /// " (version 1.2.3)", or empty if unknown.
        written_by: String,
        supported: u32,
    },
    #[error(
        "the backup {path} was written by RocksDB {found}, but this version has \
         {ROCKSDB_VERSION}; restore it with a newer version"
    )]
    NewerRocksDb { path: PathBuf, found: String },
    #[error("the backup {path} is encrypted; give its passphrase with --passphrase-file FILE")]
    NeedsPassphrase { path: PathBuf },
    #[error(
        "a passphrase was given, but {path} is not an encrypted backup, so it may have been forged; \
         restore an intact backup instead"
    )]
    NotSealed { path: PathBuf },
    #[error("the passphrase does not open the backup {path}")]
    WrongPassphrase { path: PathBuf },
    #[error("cannot {0}: the cryptographic library failed")]
    Crypto(&'static str),
    #[error("the backup directory {path} {reason}; choose another one")]
    InvalidBackupDir { path: PathBuf, reason: &'static str },
    #[error("the backup was interrupted; its files were removed")]
    Cancelled,
    /// The database of the running manager is corrupt. `state_dir` is quoted for a shell.
    #[error(
        "{cause}; stop swarmd, run `swarm-db verify {state_dir}`, and follow its advice or, if it \
         finds no fault, start swarmd again"
    )]
    CorruptSource { cause: String, state_dir: String },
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
        move |error| StateDirError::io(operation, &path, error).into()
    }

    pub(crate) fn corrupt(backup: &Path, file: &str, reason: impl ToString) -> BackupError {
        BackupError::Corrupt {
            path: backup.to_owned(),
            file: file.to_owned(),
            reason: reason.to_string(),
        }
    }

    /// Returns whether a file of the backup is damaged or missing.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            BackupError::Corrupt { .. } | BackupError::Incomplete { .. } => true,
            BackupError::StateDir(error) => error.kind() == FailureKind::Corruption,
            _ => false,
        }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            BackupError::NoSpace(_) => true,
            BackupError::Db(error) => error.kind() == FailureKind::NoSpace,
            BackupError::StateDir(error) => error.kind() == FailureKind::NoSpace,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn io_error_is_told_apart_by_its_remedy() {
        for (errno, is_damage, is_disk_full) in [
            (libc::EIO, true, false),
            (libc::ENOSPC, false, true),
            (libc::EACCES, false, false),
        ] {
            let cause = io::Error::from_raw_os_error(errno);
            let error = BackupError::io("read", Path::new("file"))(cause);
            assert_eq!(error.is_damage(), is_damage, "{error}");
            assert_eq!(error.is_disk_full(), is_disk_full, "{error}");
        }
    }
}
