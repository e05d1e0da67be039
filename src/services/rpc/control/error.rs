//! Control API errors and their gRPC status codes.
//!
//! Clients match on SwarmKit's codes and texts: to recognize `update out of sequence`, for example,
//! they check both. Most store errors therefore keep their text and SwarmKit's code, Unknown.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::api::validate::Invalid;
use crate::services::controllers::allocator::AllocError;
use crate::services::members::{METADATA_READ, METADATA_RETRY_SAFE, ReadFrom};
use crate::services::model::history::query::QueryError;
use crate::services::rpc::ca::change::ChangeError;
use crate::storage::{ProposeError, StoreError};

/// Metadata of an `update out of sequence` error: the version in the request.
pub const METADATA_VERSION_GIVEN: &str = "swarm-version-given";
/// Metadata of an `update out of sequence` error: the stored version.
pub const METADATA_VERSION_STORED: &str = "swarm-version-stored";
/// Metadata of an error that a limited client gets until its earlier work is done.
pub(crate) const METADATA_THROTTLED: &str = "swarm-throttled";

/// A failed Control request.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ControlError {
    /// The request lacks an ID, a version or a spec.
    #[error("invalid argument")]
    Incomplete,
    #[error("{0}")]
    InvalidArgument(String),
    #[error("{kind} {id} not found")]
    NotFound { kind: &'static str, id: String },
    #[error("{0}")]
    AlreadyExists(String),
    #[error("{0}")]
    FailedPrecondition(String),
    #[error("{0}")]
    PermissionDenied(String),
    #[error("{0}")]
    Unimplemented(String),
    #[error("{0}")]
    ResourceExhausted(String),
    #[error("{0}; try again")]
    Throttled(String),
    #[error("{0}")]
    Internal(String),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The error of a read from a follower's state, which may be stale.
    #[error(transparent)]
    LocalRead(Box<ControlError>),
}

/// The result of a Control handler.
pub(crate) type ControlResult<T> = Result<T, ControlError>;

impl ControlError {
    pub(crate) fn invalid(reason: impl Into<String>) -> ControlError {
        ControlError::InvalidArgument(reason.into())
    }

    pub(crate) fn precondition(reason: impl Into<String>) -> ControlError {
        ControlError::FailedPrecondition(reason.into())
    }

    pub(crate) fn internal(cause: impl ToString) -> ControlError {
        ControlError::Internal(cause.to_string())
    }

    pub(crate) fn not_found(kind: &'static str, id: impl Into<String>) -> ControlError {
        ControlError::NotFound {
            kind,
            id: id.into(),
        }
    }

    /// Returns whether the error may depend on the stored state, in which case a manager whose
    /// store is stale could return it wrongly.
    pub(super) fn depends_on_state(&self) -> bool {
        match self {
            ControlError::Internal(_) | ControlError::Unimplemented(_) => false,
            ControlError::Store(error) => !matches!(
                error,
                StoreError::Propose(_) | StoreError::Disk(..) | StoreError::Closed
            ),
            _ => true,
        }
    }

    pub(crate) fn code(&self) -> Code {
        match self {
            ControlError::Incomplete | ControlError::InvalidArgument(_) => Code::InvalidArgument,
            ControlError::NotFound { .. } => Code::NotFound,
            ControlError::AlreadyExists(_) => Code::AlreadyExists,
            ControlError::FailedPrecondition(_) => Code::FailedPrecondition,
            ControlError::PermissionDenied(_) => Code::PermissionDenied,
            ControlError::Unimplemented(_) => Code::Unimplemented,
            ControlError::ResourceExhausted(_) | ControlError::Throttled(_) => {
                Code::ResourceExhausted
            }
            ControlError::Internal(_) => Code::Internal,
            ControlError::LocalRead(error) => error.code(),
            // Store errors that SwarmKit does not have get specific codes.
            ControlError::Store(error) => match error {
                StoreError::Propose(ProposeError::Busy) | StoreError::Closed => Code::Unavailable,
                StoreError::Propose(ProposeError::DiskFull(_)) => Code::ResourceExhausted,
                StoreError::Disk(..) => Code::Internal,
                _ => Code::Unknown,
            },
        }
    }
}

impl From<Invalid> for ControlError {
    fn from(invalid: Invalid) -> Self {
        ControlError::InvalidArgument(invalid.0)
    }
}

impl From<AllocError> for ControlError {
    fn from(error: AllocError) -> Self {
        let message = error.to_string();
        match error {
            AllocError::DuplicateIngress(_) => ControlError::AlreadyExists(message),
            AllocError::SubnetsExhausted { .. } => ControlError::ResourceExhausted(message),
            _ => ControlError::InvalidArgument(message),
        }
    }
}

impl From<ChangeError> for ControlError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::CrossSign(_) | ChangeError::Generate(_) | ChangeError::EncryptKey(_) => {
                ControlError::internal(error)
            }
            _ => ControlError::invalid(error.to_string()),
        }
    }
}

impl From<QueryError> for ControlError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::Unanswerable(reason) => ControlError::FailedPrecondition(reason),
            QueryError::Store(error) => ControlError::Store(error),
        }
    }
}

impl From<ProposeError> for ControlError {
    fn from(error: ProposeError) -> Self {
        ControlError::Store(error.into())
    }
}

impl From<ControlError> for Status {
    fn from(error: ControlError) -> Self {
        let mut status = Status::new(error.code(), error.to_string());
        let metadata = status.metadata_mut();
        match error {
            ControlError::Store(StoreError::Propose(ProposeError::NotLeader)) => {
                metadata.insert(METADATA_RETRY_SAFE, MetadataValue::from_static("true"));
            }
            ControlError::LocalRead(_) => {
                let local = MetadataValue::from_static(ReadFrom::Local.as_str());
                metadata.insert(METADATA_READ, local);
            }
            ControlError::Throttled(_) => {
                metadata.insert(METADATA_THROTTLED, MetadataValue::from_static("true"));
            }
            ControlError::Store(StoreError::SequenceConflict { given, stored }) => {
                metadata.insert(METADATA_VERSION_GIVEN, given.into());
                metadata.insert(METADATA_VERSION_STORED, stored.into());
            }
            _ => {}
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the gRPC code and the message with which a client receives an error. Clients match on
    /// both, so they must not change.
    #[track_caller]
    fn assert_status(error: impl Into<ControlError>, code: Code, message: &str) {
        let status = Status::from(Into::<ControlError>::into(error));
        assert_eq!((status.code(), status.message()), (code, message));
    }

    #[test]
    fn control_errors_keep_the_codes_and_texts_that_clients_match() {
        let error = ControlError::not_found("node", "n1");
        assert_status(error, Code::NotFound, "node n1 not found");
        assert_status(
            ControlError::Incomplete,
            Code::InvalidArgument,
            "invalid argument",
        );

        // The other errors pass on their text unchanged.
        let text = || "reason".to_owned();
        for (error, code) in [
            (ControlError::invalid("reason"), Code::InvalidArgument),
            (Invalid::new("reason").into(), Code::InvalidArgument),
            (ControlError::AlreadyExists(text()), Code::AlreadyExists),
            (
                ControlError::precondition("reason"),
                Code::FailedPrecondition,
            ),
            (
                ControlError::ResourceExhausted(text()),
                Code::ResourceExhausted,
            ),
            (ControlError::Internal(text()), Code::Internal),
        ] {
            assert_status(error, code, "reason");
        }
    }

    #[test]
    fn store_errors_keep_the_codes_and_texts_that_clients_match() {
        // A conflict has the code `Unknown`, so only its text tells a client what has happened.
        let stale = StoreError::SequenceConflict {
            given: 3,
            stored: 6,
        };
        for (error, message) in [
            (stale, "update out of sequence"),
            (
                StoreError::NameConflict,
                "name conflicts with an existing object",
            ),
            (StoreError::NotExist, "object does not exist"),
            (StoreError::Exist, "object already exists"),
        ] {
            assert_status(ControlError::Store(error), Code::Unknown, message);
        }

        let corrupt = StoreError::corrupt("broken".into());
        assert_status(ControlError::Store(corrupt), Code::Internal, "broken");
    }

    #[test]
    fn raft_errors_keep_the_codes_and_texts_that_clients_match() {
        assert_status(
            ProposeError::LostLeadership,
            Code::Unknown,
            "raft: failed to process the request: node lost leader status",
        );
        assert_status(
            ProposeError::Stopped,
            Code::Unknown,
            "raft: failed to process the request: node is stopped",
        );
        assert_status(
            ProposeError::TooLarge(2_000_000),
            Code::Unknown,
            "raft: raft message is too large and can't be sent: 2000000 bytes, limit 1572864",
        );
        assert_status(
            ProposeError::Busy,
            Code::Unavailable,
            "too many writes are waiting for the disk; try again",
        );
        assert_status(
            ProposeError::DiskFull("x".into()),
            Code::ResourceExhausted,
            "writes are refused: x",
        );
    }

    #[test]
    fn version_conflict_reports_both_versions() {
        let conflict = StoreError::SequenceConflict {
            given: 3,
            stored: 6,
        };
        let status = Status::from(ControlError::from(conflict));
        let value = |key| status.metadata().get(key).and_then(|v| v.to_str().ok());
        assert_eq!(value(METADATA_VERSION_GIVEN), Some("3"));
        assert_eq!(value(METADATA_VERSION_STORED), Some("6"));
    }
}
