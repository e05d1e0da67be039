//! The services' view of the raft group.
//!
//! Promotion and demotion only set a node's desired role, which the role manager then applies.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ipnet::IpNet;
use tokio::sync::watch;

use crate::api::naming::is_docker_engine;
use crate::api::pair;
use crate::api::types::raft_member_status::Reachability;
use crate::api::types::{ManagerStatus, Node};
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::connect_manager;
use crate::raft::transport::handshake::fetch_capabilities;
use crate::raft::{self, Handle, Leadership, MemberView, QuorumShortage, RaftError, Voter};
use crate::storage::ProposeError;

/// Maximum number of routes that are read. A router can have a million.
const ROUTES_MAX: usize = 1024;

/// The longest that an unresponsive manager delays [`Group::host_subnets`].
const SUBNETS_TIMEOUT: Duration = Duration::from_secs(1);

/// Response metadata of reads: `leader` or `local`, see [`ReadFrom`].
pub const METADATA_READ: &str = "swarm-read";
/// Response metadata of a write that a follower rejected before starting it. It is safe to retry on
/// the leader.
pub(crate) const METADATA_RETRY_SAFE: &str = "swarm-retry-safe";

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

/// The raft group as this manager sees it. Methods without a description are those of [`Handle`].
#[tonic::async_trait]
pub trait Group: Send + Sync + 'static {
    fn raft_id(&self) -> u64;

    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Returns all voters and learners, or `None` if this node is not a member.
    fn members(&self) -> Option<Vec<MemberView>>;

    /// Returns the source of the next read. A leader with peers first confirms its leadership, in
    /// a heartbeat round that concurrent readers share.
    async fn prepare_read(&self) -> Result<ReadFrom, ProposeError>;

    /// Returns the current subnets of the hosts of all managers that answer promptly.
    async fn host_subnets(&self, security: &Arc<SecurityConfig>) -> Vec<IpNet>;

    fn set_force_demotion(&self, node_id: &str, force: bool);

    fn is_demotion_forced(&self, node_id: &str) -> bool;

    async fn verify(&self) -> Result<(), RaftError>;

    async fn remove_member(&self, raft_id: u64) -> Result<(), RaftError>;

    async fn transfer_leadership(&self) -> Result<(), RaftError>;

    async fn mark_diverged(&self) -> bool;
}

#[tonic::async_trait]
impl Group for Handle {
    fn raft_id(&self) -> u64 {
        Handle::raft_id(self)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        Handle::leadership(self)
    }

    fn members(&self) -> Option<Vec<MemberView>> {
        let status = self.status();
        // The configuration may be newer than the status, which is published periodically.
        let configuration = self.configuration();

        let members = configuration.members().map(|member| {
            let view = status
                .members
                .iter()
                .find(|view| view.raft_id == member.raft_id);
            MemberView {
                raft_id: member.raft_id,
                node_id: member.node_id.clone(),
                addr: member.addr.clone(),
                leader: status.leader == Some(member.raft_id),
                learner: configuration.is_learner(member.raft_id),
                ..view.cloned().unwrap_or_default()
            }
        });
        self.is_running().then(|| members.collect())
    }

    async fn prepare_read(&self) -> Result<ReadFrom, ProposeError> {
        match self.confirm_leader().await {
            Ok(_) => Ok(ReadFrom::Leader),
            // A demoted leader stops its member while the last forwarded calls are still arriving.
            Err(ProposeError::LostLeadership | ProposeError::Stopped) => Ok(ReadFrom::Local),
            Err(error) => Err(error),
        }
    }

    async fn host_subnets(&self, security: &Arc<SecurityConfig>) -> Vec<IpNet> {
        let mut peers = self.status().members;
        peers.retain(|peer| peer.reachable && peer.raft_id != self.raft_id());

        let requests = join_all(peers.into_iter().map(move |peer| {
            tokio::time::timeout(SUBNETS_TIMEOUT, async move {
                let channel = connect_manager(security, &peer.addr).await.ok()?;
                Some(fetch_capabilities(channel).await.ok()??.host_subnets)
            })
        }));

        let answers = requests.await.into_iter();
        let subnets = answers.flat_map(|answer| answer.ok().flatten().unwrap_or_default());
        let subnets = subnets.filter_map(|subnet| subnet.parse().ok());
        subnets.chain(local_subnets()).collect()
    }

    fn set_force_demotion(&self, node_id: &str, force: bool) {
        Handle::set_force_demotion(self, node_id, force);
    }

    fn is_demotion_forced(&self, node_id: &str) -> bool {
        Handle::is_demotion_forced(self, node_id)
    }

    async fn verify(&self) -> Result<(), RaftError> {
        Handle::verify(self).await
    }

    async fn remove_member(&self, raft_id: u64) -> Result<(), RaftError> {
        Handle::remove_member(self, raft_id).await
    }

    async fn transfer_leadership(&self) -> Result<(), RaftError> {
        Handle::transfer_leadership(self).await
    }

    async fn mark_diverged(&self) -> bool {
        Handle::mark_diverged(self).await
    }
}

/// Checks that a quorum would remain after removing the member.
pub(crate) fn check_removal(members: &[MemberView], raft_id: u64) -> Result<(), QuorumShortage> {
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

/// Returns true while a migration or a revert is under way, given the nodes with the manager role.
///
/// Only then may another Docker Engine become a manager. An Engine that leads knows none of our
/// rules for data: after a drain, for example, it starts a database on an empty volume.
///
/// An Engine counts if it is a raft member, or if it is paired, because a revert promotes the
/// paired Engines before they join. One that has only just presented the manager token does not
/// count.
pub(super) fn is_migrating(managers: &[Arc<Node>], members: &[MemberView]) -> bool {
    managers.iter().any(|node| {
        is_docker_engine(node)
            && (of_node(members, &node.id).is_some() || pair::swarmd_id(node).is_some())
    })
}

/// Returns the member that runs on a node.
pub(super) fn of_node<'a>(members: &'a [MemberView], node_id: &str) -> Option<&'a MemberView> {
    members.iter().find(|member| member.node_id == node_id)
}

/// Fills in a node's manager status if it is a member.
pub(super) fn fill_manager_status(members: &[MemberView], node: &mut Node) {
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

/// Returns the subnets of this host's network interfaces and routes.
pub(crate) fn local_subnets() -> Vec<IpNet> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default().into_iter();
    let subnets = interfaces.filter_map(|interface| match interface.addr {
        if_addrs::IfAddr::V4(addr) => IpNet::new(addr.ip.into(), addr.prefixlen).ok(),
        if_addrs::IfAddr::V6(_) => None,
    });
    let mut subnets: Vec<IpNet> = subnets.map(|subnet| subnet.trunc()).collect();

    // Unlike `/proc/net/route`, this file covers every routing table, such as that of a VPN.
    if let Ok(file) = File::open("/proc/thread-self/net/fib_trie") {
        subnets.extend(routes(BufReader::new(file)).take(ROUTES_MAX));
    }

    subnets.sort_unstable();
    subnets.dedup();
    subnets
}

/// Yields the destinations in the kernel's listing of IPv4 routes, except for default routes.
fn routes(listing: impl BufRead) -> impl Iterator<Item = IpNet> {
    let mut address = String::new();
    listing
        .lines()
        .map_while(Result::ok)
        .filter_map(
            move |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["|--", leaf] => {
                    address = leaf.to_owned();
                    None
                }
                [length, _, "UNICAST", ..] if length != "/0" => {
                    format!("{address}{length}").parse().ok()
                }
                _ => None,
            },
        )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::testutil::group::members;

    #[test]
    fn manager_status_is_filled_in_for_members_only() {
        let mut node = Node {
            id: "n2".into(),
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
