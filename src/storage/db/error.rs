//! Database errors.

use std::path::Path;

use rocksdb::ErrorKind;

use crate::storage::codec::CodecError;
use crate::storage::crypto::seal::SealError;
use crate::storage::dir::state_dir::StateDirError;
use crate::storage::failure::FailureKind;

/// A database error, with the operation, path and remedy.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DbError {
    #[error("cannot {operation} the database {path}: {reason}; {advice}")]
    RocksDb {
        operation: String,
        path: String,
        reason: String,
        /// The remedy to suggest to the operator.
        advice: &'static str,
        kind: FailureKind,
    },
    #[error("cannot read the record {record} of the database {path}: {error}")]
    Record {
        record: String,
        path: String,
        error: CodecError,
    },
    #[error("cannot open the record {record} of the database {path}: {error}")]
    Sealed {
        record: String,
        path: String,
        error: SealError,
    },
    #[error("the database {path} has no record {record}; {ADVICE_CORRUPT}")]
    MissingRecord { path: String, record: String },
    #[error("the database {0} has lost some writes, but holds later ones; {ADVICE_CORRUPT}")]
    LostWrites(String),
    #[error("the database file {0} is corrupt: its last records are missing or unreadable")]
    TruncatedManifest(String),
    #[error("the files of the database {path} end at entry {found} instead of {expected}")]
    Behind {
        path: String,
        found: u64,
        expected: u64,
    },
    #[error("the database file {path} is corrupt: {reason}")]
    CorruptTable { path: String, reason: String },
    #[error(
        "the database {path} has layout {found}, this version knows layout {supported}; start the \
         version that wrote it"
    )]
    UnsupportedVersion {
        path: String,
        found: u32,
        supported: u32,
    },
    /// A failed file operation outside RocksDB, such as creating a directory.
    #[error("{0}")]
    Files(String),
    /// Such an operation that found the disk full.
    #[error("{0}")]
    NoSpace(String),
}

impl DbError {
    pub(crate) fn kind(&self) -> FailureKind {
        match self {
            DbError::RocksDb { kind, .. } => *kind,
            DbError::Record { error, .. } => error.kind(),
            DbError::Sealed { .. }
            | DbError::MissingRecord { .. }
            | DbError::LostWrites(_)
            | DbError::TruncatedManifest(_)
            | DbError::Behind { .. }
            | DbError::CorruptTable { .. } => FailureKind::Corruption,
            DbError::NoSpace(_) => FailureKind::NoSpace,
            DbError::UnsupportedVersion { .. } | DbError::Files(_) => FailureKind::Inaccessible,
        }
    }
}

impl From<StateDirError> for DbError {
    fn from(error: StateDirError) -> DbError {
        match error.kind() {
            FailureKind::NoSpace => DbError::NoSpace(error.to_string()),
            _ => DbError::Files(error.to_string()),
        }
    }
}

const ADVICE_CORRUPT: &str = "its files are corrupt";
const ADVICE_FULL: &str = "free space on the file system";
const ADVICE_IO: &str = "check the disk and the file permissions";
const ADVICE_RETRY: &str = "try again";

/// Wraps a RocksDB error with the operation, path and remedy.
pub(super) fn rocksdb_error(operation: &str, path: &Path, error: rocksdb::Error) -> DbError {
    let kind = FailureKind::of_rocksdb(error.as_ref());
    let advice = match kind {
        FailureKind::NoSpace => ADVICE_FULL,
        _ if error.kind() == ErrorKind::IOError => ADVICE_IO,
        FailureKind::Corruption => ADVICE_CORRUPT,
        FailureKind::Inaccessible => ADVICE_RETRY,
    };
    DbError::RocksDb {
        operation: operation.to_owned(),
        path: path.display().to_string(),
        reason: error.into_string(),
        advice,
        kind,
    }
}
