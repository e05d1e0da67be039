//! Raft membership as stored in the state machine.

use crate::api::raftpb::ConfState;
use crate::api::types::RaftMember;

/// The raft group's membership at a log index.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Membership {
    /// Voters and learners, as raft-rs needs them.
    pub conf_state: ConfState,
    pub members: Vec<RaftMember>,
    /// Raft IDs that will never be used again.
    pub removed: Vec<u64>,
}
