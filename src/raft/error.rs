//! Errors of the raft module.

use super::storage::DiskError;

/// An error from a membership operation or from the member itself. The texts that start with
/// "raft:" or "membership:" are SwarmKit's and must not change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RaftError {
    /// The node has not finished joining, or was removed or stopped.
    #[error("raft: node is not yet part of a raft cluster")]
    NoRaftMember,
    /// A leader-only request reached a follower.
    #[error("raft: failed to process the request: node lost leader status")]
    LostLeadership,
    /// The removal would leave no reachable quorum.
    #[error("raft: member cannot be removed, because removing it may result in loss of quorum")]
    CannotRemoveMember,
    #[error("raft: no elected cluster leader")]
    NoClusterLeader,
    /// The caller's raft ID was removed. A manager that receives this error stops.
    #[error("raft: member was removed from the cluster")]
    MemberRemoved,
    #[error("membership: can't add node to cluster, node id is a duplicate")]
    IdExists,
    #[error("membership: node was removed during cluster lifetime")]
    IdRemoved,
    #[error("membership: member not found in cluster list")]
    IdNotFound,
    /// A copy of the state could not be verified, so no other may be given up for it.
    #[error("cannot verify the data of a remaining manager: {0}")]
    Unverified(String),
    /// The member stopped in order to reopen its data, after an unusable snapshot or a full disk.
    #[error("the raft member must be restarted")]
    RestartRequired,
    /// The member failed with a [`Fatal`] error or a panic.
    #[error("the raft member has stopped: {0}")]
    Stopped(String),
    #[error("cannot start the raft member: {0}")]
    Start(String),
}

/// A condition that stops the raft loop or the applier.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fatal {
    /// The raft log could not be read or written.
    #[error("raft log: {0}")]
    Log(String),
    /// The state machine rejected a committed entry or could not be written.
    #[error("cannot write the store after entry {applied}: {reason}")]
    Apply { applied: u64, reason: String },
    /// Skipping a committed entry would make this member's state diverge from the group's.
    #[error(
        "committed log entry {index} of term {term} cannot be processed: {reason}; \
         this manager is probably older than another one in the group: upgrade it"
    )]
    UnsupportedEntry {
        index: u64,
        term: u64,
        reason: String,
    },
    /// An invariant of raft-rs or of the raft loop was violated.
    #[error("consensus: {0}")]
    Internal(String),
    /// Not a failure: the group removed this member.
    #[error("{}", RaftError::MemberRemoved)]
    Removed,
    /// Not a failure: see [`RaftError::RestartRequired`].
    #[error("{}", RaftError::RestartRequired)]
    RestartRequired,
    /// The applier found that the raft thread has exited, or vice versa.
    #[error("the {0} thread has exited")]
    ThreadGone(&'static str),
}

impl From<raft::Error> for Fatal {
    fn from(error: raft::Error) -> Self {
        Fatal::Internal(error.to_string())
    }
}

impl From<DiskError> for Fatal {
    fn from(error: DiskError) -> Self {
        Fatal::Log(error.to_string())
    }
}
