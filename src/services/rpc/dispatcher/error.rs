//! Dispatcher errors and their gRPC codes.
//!
//! Messages that also exist in SwarmKit must not change, because agents compare them.

use tonic::{Code, Status};

use super::registry::duplicate_node::Duplicate;
use crate::storage::StoreError;

/// SwarmKit's error text for a status report about another node's task.
pub(crate) const FOREIGN_TASK: &str = "cannot update a task not assigned this node";

/// The error that fails a call or ends a stream. `Display` is the wire message.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DispatcherError {
    /// Not the leader, not yet ready, or stopping.
    #[error("dispatcher is stopped")]
    Stopped,
    /// Ends a session stream when the dispatcher stops.
    #[error("node must disconnect")]
    MustDisconnect,
    /// The node has no session, for example because its heartbeat expired.
    #[error("node not registered")]
    NotRegistered,
    /// The session ID is empty or outdated.
    #[error("session invalid")]
    SessionInvalid,
    /// The caller's node is not in the store.
    #[error("node not found")]
    NodeNotFound,
    #[error("node {0} exceeded rate limit count of registrations")]
    TooManyRegistrations(String),
    #[error("{FOREIGN_TASK}")]
    ForeignTask,
    /// The caller has no certificate. Repeats the authorization layer's check, as defence in depth.
    #[error(
        "Permission denied: unauthorized peer role: rpc error: code = PermissionDenied desc = \
         no client certificates in request"
    )]
    Anonymous,
    #[error("status of task {task_id} has unknown state {state}")]
    UnknownTaskState { task_id: String, state: i32 },
    /// Holds a description of the write that timed out.
    #[error("timed out writing {0}: the manager is busy; try again")]
    Busy(String),
    #[error("manager addresses are not known yet; try again")]
    ManagersUnknown,
    #[error("{}", crate::services::model::engine_key::NOT_LOCAL)]
    NotLocal,
    #[error("node has a session at another address; try again")]
    SessionElsewhere,
    #[error("node is {0}; run `swarmctl doctor` on a manager")]
    Copied(Duplicate),
    #[error("the Tasks stream cannot serve a restored cluster; use the Assignments stream")]
    Restored,
    #[error("store error: {0}")]
    Store(#[from] StoreError),
    #[error("cannot decode a queued task: {0}")]
    Decode(#[from] prost::DecodeError),
}

impl From<DispatcherError> for Status {
    fn from(error: DispatcherError) -> Status {
        let code = match error {
            DispatcherError::Stopped | DispatcherError::MustDisconnect => Code::Aborted,
            DispatcherError::NotRegistered | DispatcherError::NodeNotFound => Code::NotFound,
            DispatcherError::SessionInvalid | DispatcherError::UnknownTaskState { .. } => {
                Code::InvalidArgument
            }
            DispatcherError::TooManyRegistrations(_)
            | DispatcherError::Busy(_)
            | DispatcherError::NotLocal
            | DispatcherError::Restored
            | DispatcherError::SessionElsewhere
            | DispatcherError::Copied(_)
            | DispatcherError::ManagersUnknown => Code::Unavailable,
            DispatcherError::ForeignTask | DispatcherError::Anonymous => Code::PermissionDenied,
            DispatcherError::Store(StoreError::Closed) => Code::Aborted,
            DispatcherError::Store(_) | DispatcherError::Decode(_) => Code::Internal,
        };
        Status::new(code, error.to_string())
    }
}
