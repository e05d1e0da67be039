//! Snapshot errors.

use std::io;
use std::path::Path;

use crate::storage::StoreError;
use crate::storage::db::DbError;
use crate::storage::dir::state_dir::StateDirError;
use crate::storage::failure::FailureKind;
use crate::storage::store::tx::ReplayError;

/// An error receiving or installing a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("not enough disk space for the incoming snapshot")]
    Full,
    #[error("the incoming snapshot is corrupt: {0}")]
    Corrupt(String),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Db(#[from] DbError),
    #[error(transparent)]
    Dir(#[from] StateDirError),
}

impl SnapshotError {
    pub fn is_disk_full(&self) -> bool {
        self.kind() == FailureKind::NoSpace
    }

    pub(super) fn kind(&self) -> FailureKind {
        match self {
            SnapshotError::Full => FailureKind::NoSpace,
            SnapshotError::Corrupt(_) => FailureKind::Corruption,
            SnapshotError::Store(StoreError::Disk(kind, _)) => *kind,
            SnapshotError::Store(_) => FailureKind::Inaccessible,
            SnapshotError::Db(error) => error.kind(),
            SnapshotError::Dir(error) => error.kind(),
        }
    }
}

pub(crate) fn corrupt(reason: impl ToString) -> SnapshotError {
    SnapshotError::Corrupt(reason.to_string())
}

/// Converts an error of the loader. A fault of this manager's disk may pass. Any other error means
/// an invalid object, which no retry would load, so the snapshot counts as corrupt.
pub(super) fn load_error(error: ReplayError) -> SnapshotError {
    match error {
        ReplayError::Store(error @ StoreError::Disk(..)) => error.into(),
        error => corrupt(format!("invalid object: {error}")),
    }
}

pub(crate) fn file_error(
    operation: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> SnapshotError {
    move |error| StateDirError::io(operation, path, error).into()
}
