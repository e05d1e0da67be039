//! The path from a paired Engine to the manager of its own host.
//!
//! That manager's advertised address may be translated, filtered or out of date, so the Engine is
//! given a local address instead. It stores the list and so finds the manager after any reboot.
//!
//! With autolock, this path is the only one; see [`engine_key`].

use std::net::SocketAddr;
use std::time::Duration;

use crate::api::pair;
use crate::api::types::{Node, Peer, WeightedPeer, issuance_status};
use crate::identity::Caller;
use crate::services::model::engine_key;

/// Delay before an Engine is redirected to its local manager. The redirect is a session message, so
/// the Engine retries without its usual backoff.
pub(crate) const REDIRECT_DELAY: Duration = Duration::from_secs(1);
/// The weight of the managers on other hosts. The Engine prefers its own, but one message must
/// restore a positive weight to a manager whose session has ended. Without any positive weight, the
/// Engine may dial a frozen manager several times in a row.
const REMOTE_WEIGHT: i64 = 5;

/// The local path of one Engine.
pub(crate) struct LocalPath<'a> {
    pub engine: &'a Node,
    pub manager_id: &'a str,
    /// `None` until the manager has reported it.
    addr: Option<SocketAddr>,
}

impl LocalPath<'_> {
    /// Returns the path of `node`, if it is an Engine that is paired with a manager.
    pub(crate) fn of(node: &Node) -> Option<LocalPath<'_>> {
        Some(LocalPath {
            engine: node,
            manager_id: engine_key::manager_of(node)?,
            addr: pair::local_addr(node),
        })
    }

    /// Returns whether a call that has reached the leader `leader_id` took this path.
    pub(crate) fn carries(&self, caller: &Caller, leader_id: &str) -> bool {
        engine_key::is_local_call(self.engine, caller, leader_id)
    }

    /// Returns whether the Engine has been asked to renew its certificate, and can take this path.
    pub(crate) fn is_needed_for_renewal(&self) -> bool {
        let state = self.engine.certificate().status().state();
        state == issuance_status::State::Rotate && self.addr.is_some()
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
                node_id: self.engine.id.clone(),
                addr: addr.to_string(),
            }),
            weight: super::MANAGER_WEIGHT,
        });
    }
}
