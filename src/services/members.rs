//! The services' view of Raft membership.
//!
//! Nothing here changes the group. Promotion and demotion only set a node's desired role, which the
//! role manager then applies.

use std::sync::Arc;

use futures::future::BoxFuture;
use ipnet::IpNet;

use crate::api::naming::is_docker_engine;
use crate::api::types::raft_member_status::Reachability;
use crate::api::types::{ManagerStatus, Node};
use crate::raft::{self, QuorumShortage, Voter};
use crate::storage::ProposeError;

/// Response metadata of reads: `leader` or `local`, see [`ReadFrom`].
pub const METADATA_READ: &str = "swarm-read";
/// Response metadata of a write that a follower rejected before starting it. It is safe to retry on
/// the leader.
pub const METADATA_RETRY_SAFE: &str = "swarm-retry-safe";

/// A Raft member as seen by this manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub raft_id: u64,
    pub node_id: String,
    /// The member's Raft address, `host:port`.
    pub addr: String,
    /// Whether this manager considers the member the leader.
    pub leader: bool,
    /// True for this manager itself and for members it has contact with.
    pub reachable: bool,
    /// The member reports a full disk, or corrupt or rolled-back data.
    pub faulty: bool,
    /// Whether the member is still catching up and so does not count towards the quorum.
    pub learner: bool,
}

/// The source of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFrom {
    /// The leader, after confirming its leadership. The result is current.
    Leader,
    /// A follower's local state, which may be stale.
    Local,
}

impl ReadFrom {
    pub const fn as_str(self) -> &'static str {
        match self {
            ReadFrom::Leader => "leader",
            ReadFrom::Local => "local",
        }
    }
}

/// The raft group as the Control API sees it.
pub trait MembershipView: Send + Sync + 'static {
    /// Returns all members, or `None` if this node is not a member.
    fn members(&self) -> Option<Vec<Member>>;

    /// Returns the source of the next read. A leader with peers first confirms its leadership, in
    /// a heartbeat round that concurrent readers share.
    fn prepare_read(&self) -> BoxFuture<'_, Result<ReadFrom, ProposeError>>;

    /// Returns the current subnets of the hosts of all managers that answer promptly.
    fn host_subnets(&self) -> BoxFuture<'_, Vec<IpNet>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Sets whether a node's demotion skips the quorum check and the verification of the remaining
    /// managers' data.
    fn set_force_demotion(&self, node_id: &str, force: bool);
}

/// Checks that a quorum would remain after removing the member.
pub fn check_removal(members: &[Member], raft_id: u64) -> Result<(), QuorumShortage> {
    let voters = members
        .iter()
        .filter(|member| !member.learner)
        .map(|member| Voter {
            raft_id: member.raft_id,
            reachable: member.reachable,
            faulty: member.faulty,
        });
    raft::check_removal(voters, raft_id)
}

/// Returns the ID of a Docker Engine among the `managers`. Such an Engine could become the leader,
/// so callers use this to refuse features that Engines do not support.
pub(super) fn find_engine_manager(managers: &[Arc<Node>]) -> Option<String> {
    let engine = managers.iter().find(|node| is_docker_engine(node))?;
    Some(engine.id.clone())
}

/// Returns the member that runs on a node.
pub(super) fn of_node<'a>(members: &'a [Member], node_id: &str) -> Option<&'a Member> {
    members.iter().find(|member| member.node_id == node_id)
}

/// Fills in a node's manager status if it is a member.
pub(super) fn fill_manager_status(members: &[Member], node: &mut Node) {
    if let Some(member) = of_node(members, &node.id) {
        // Tools count reachable managers to assess the quorum, so a learner must not count.
        let reachability = if member.learner {
            Reachability::Unknown
        } else if member.reachable {
            Reachability::Reachable
        } else {
            Reachability::Unreachable
        };
        node.manager_status = Some(ManagerStatus {
            raft_id: member.raft_id,
            addr: member.addr.clone(),
            leader: member.leader,
            reachability: reachability as i32,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one member per flag: `node1` (the leader), `node2` and so on.
    fn members(reachable: &[bool]) -> Vec<Member> {
        let member = |(index, reachable): (usize, &bool)| Member {
            raft_id: index as u64 + 1,
            node_id: format!("node{}", index + 1),
            addr: String::new(),
            leader: index == 0,
            faulty: false,
            learner: false,
            reachable: *reachable,
        };
        reachable.iter().enumerate().map(member).collect()
    }

    #[test]
    fn manager_status_is_filled_in_for_members_only() {
        let mut node = Node {
            id: "node2".into(),
            ..Default::default()
        };
        fill_manager_status(&members(&[true, false]), &mut node);
        let status = node.manager_status.clone().unwrap();
        assert_eq!((status.raft_id, status.leader), (2, false));
        assert_eq!(status.reachability, Reachability::Unreachable as i32);
        // A non-member is left as it is.
        node.id = "other".into();
        fill_manager_status(&[], &mut node);
        assert_eq!(node.manager_status, Some(status));
    }
}
