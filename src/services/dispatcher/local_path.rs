//! The path from a paired Engine to the manager of its own host.
//!
//! That manager's advertised address may be translated, filtered or out of date, so the Engine is
//! given a local address instead. It stores the list and so finds the manager after any reboot.
//!
//! With autolock, this path is the only one. The Engine's key is not encrypted on disk, so without
//! that rule a locked host, or a copy of its disk, would get the tasks and secrets of a manager.

use std::net::SocketAddr;
use std::time::Duration;

use crate::api::pair;
use crate::api::types::{Node, NodeRole, Peer, WeightedPeer};
use crate::identity::Caller;

/// Extra time before an Engine that is turned away is marked down, in which an operator can unlock
/// a restarted manager.
pub(crate) const UNLOCK_GRACE: Duration = Duration::from_secs(120);
/// Delay before an Engine is turned away. It retries at once, because it has received a message.
pub(crate) const REDIRECT_DELAY: Duration = Duration::from_secs(1);
/// The weight of the managers on other hosts. The Engine prefers its own, but one message must
/// restore a positive weight to a manager whose session has ended. Without any positive weight, the
/// Engine may dial a frozen manager several times in a row.
const REMOTE_WEIGHT: i64 = 5;

/// The local path of one Engine.
pub(crate) struct LocalPath<'a> {
    engine_id: &'a str,
    pub manager_id: &'a str,
    /// `None` until the manager has reported it.
    addr: Option<SocketAddr>,
}

impl LocalPath<'_> {
    /// Returns the path of `node`, if it is an Engine that is paired with a manager.
    pub(crate) fn of(node: &Node) -> Option<LocalPath<'_>> {
        let is_manager = pair::effective_role(node) == NodeRole::Manager as i32;
        Some(LocalPath {
            engine_id: &node.id,
            manager_id: pair::hidden_swarmd_id(node).filter(|_| is_manager)?,
            addr: pair::local_addr(node),
        })
    }

    /// Returns whether a call that has reached the leader `leader_id` took this path.
    pub(crate) fn carries(&self, caller: &Caller, leader_id: &str) -> bool {
        let is_local = |from: SocketAddr| {
            from.ip().is_loopback() || self.addr.is_some_and(|addr| addr.ip() == from.ip())
        };
        caller.forwarded_by.as_deref().unwrap_or(leader_id) == self.manager_id
            && caller.remote_addr.is_some_and(is_local)
    }

    /// Replaces the advertised address of the Engine's manager with the local one. The new entry
    /// has the Engine's own ID, which keeps the Engine from using it for gossip.
    pub(crate) fn apply(&self, managers: &mut Vec<WeightedPeer>) {
        let Some(addr) = self.addr else {
            return;
        };
        managers.retain(|manager| manager.peer().node_id != self.manager_id);
        for manager in managers.iter_mut() {
            manager.weight = REMOTE_WEIGHT;
        }
        managers.push(WeightedPeer {
            peer: Some(Peer {
                node_id: self.engine_id.to_owned(),
                addr: addr.to_string(),
            }),
            weight: super::MANAGER_WEIGHT,
        });
    }
}
