//! Store errors. API clients see these messages verbatim.

use super::ProposeError;
use super::db::DbError;

/// A read or transaction error. The first six messages match SwarmKit's and must not change.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// Create with an ID that is already present.
    #[error("object already exists")]
    Exist,
    /// Update or delete of an unknown ID.
    #[error("object does not exist")]
    NotExist,
    /// Create or update whose lower-cased name belongs to another object.
    #[error("name conflicts with an existing object")]
    NameConflict,
    /// A selector that the table does not support.
    #[error("invalid find argument type")]
    InvalidFindBy,
    /// Update with a stale `meta.version`.
    #[error("update out of sequence")]
    SequenceConflict { given: u64, stored: u64 },
    /// A resource whose kind has no extension.
    #[error("object kind is unregistered")]
    NoKind,
    /// A table-specific rule was violated, such as the immutability of extensions.
    #[error("{0}")]
    Rule(&'static str),
    /// The transaction could not be replicated; the outcome may be unknown (see [`ProposeError`]).
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// An I/O error or a corrupt record.
    #[error("{0}")]
    Disk(String),
    /// The store has been closed.
    #[error("the store is closed")]
    Closed,
}

impl From<DbError> for StoreError {
    fn from(error: DbError) -> StoreError {
        StoreError::Disk(error.to_string())
    }
}
