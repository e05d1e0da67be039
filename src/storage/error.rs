//! Store errors. API clients see these messages verbatim.

use super::db::DbError;
use super::failure::FailureKind;

/// Maximum encoded request size: 1.5 MiB, as in SwarmKit.
pub(crate) const MAX_REQUEST_BYTES: usize = 1_572_864;

/// A read or transaction error. The messages of the variants from `Exist` through `NoKind` match
/// SwarmKit's and must not change.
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
    /// A `Resource` object whose kind is not registered as an `Extension`.
    #[error("object kind is unregistered")]
    NoKind,
    /// A table-specific rule was violated, such as the immutability of extensions.
    #[error("{0}")]
    Rule(&'static str),
    /// A write would replace or disregard the named irreplaceable record.
    #[error("cannot use {0}: it cannot be decoded; run the version that wrote it")]
    Undecodable(String),
    /// The transaction could not be replicated; the outcome may be unknown (see [`ProposeError`]).
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// An I/O error or a corrupt record, with its classification and message.
    #[error("{1}")]
    Disk(FailureKind, String),
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    pub(crate) fn corrupt(message: String) -> StoreError {
        StoreError::Disk(FailureKind::Corruption, message)
    }

    pub(crate) fn is_refused_for_space(&self) -> bool {
        matches!(self, StoreError::Propose(ProposeError::DiskFull(_)))
    }

    pub(crate) fn inaccessible(message: String) -> StoreError {
        StoreError::Disk(FailureKind::Inaccessible, message)
    }
}

impl From<DbError> for StoreError {
    fn from(error: DbError) -> StoreError {
        StoreError::Disk(error.kind(), error.to_string())
    }
}

/// The reason a proposal failed or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("raft: failed to process the request: node is stopped")]
    Stopped,
    /// Leadership was lost. The proposal may still commit.
    #[error("raft: failed to process the request: node lost leader status")]
    LostLeadership,
    /// This member is not the leader and nothing was proposed. Safe to retry elsewhere.
    #[error("raft: failed to process the request: node lost leader status")]
    NotLeader,
    #[error(
        "raft: raft message is too large and can't be sent: {0} bytes, limit {MAX_REQUEST_BYTES}"
    )]
    TooLarge(usize),
    /// raft-rs dropped the proposal: there is no leader, or a leadership transfer is in progress.
    #[error("raft proposal dropped")]
    Dropped,
    /// The raft thread's proposal queue is full; nothing was queued.
    #[error("too many writes are waiting for the disk; try again")]
    Busy,
    /// The disk is nearly full. Writes are rejected to protect the raft log; reads still work.
    #[error("writes are refused: {0}")]
    DiskFull(String),
}
