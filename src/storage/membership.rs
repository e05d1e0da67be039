//! Raft membership as stored in the state machine.

use crate::api::raftpb::ConfState;
use crate::api::types::RaftMember;

/// The raft group's membership at a log index.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Membership {
    /// Voters and learners, as raft-rs needs them.
    pub conf_state: ConfState,
    pub members: Vec<RaftMember>,
    /// Raft IDs of removed members. They are never reused.
    pub removed: Vec<u64>,
}

/// A member of the raft group, as listed in backup manifests and reports.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct GroupMember {
    pub raft_id: u64,
    pub node_id: String,
    pub address: String,
    pub voter: bool,
}

impl GroupMember {
    pub(super) fn list(membership: &Membership) -> Vec<GroupMember> {
        let members = membership.members.iter().map(|member| GroupMember {
            raft_id: member.raft_id,
            node_id: member.node_id.clone(),
            address: member.addr.clone(),
            voter: membership.conf_state.voters.contains(&member.raft_id),
        });
        members.collect()
    }
}
