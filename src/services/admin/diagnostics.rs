//! Warnings about the raft group, shown in `cluster status` and in no-leader errors.

use std::sync::Arc;

use prost_types::Timestamp;

use crate::api::time;
use crate::api::types::{Node, NodeRole};
use crate::raft::membership::start_mode::OpaquePeer;
use crate::raft::transport::handshake::PeerDirectory;
use crate::raft::{Handle, MemberView};
use crate::services::bootstrap::default_cluster;
use crate::services::keys::kek_rotation::autolock_enabled;
use crate::services::members::{Group, check_removal};
use crate::storage::Store;
use crate::storage::dir::remedy::Remedy;

/// The seconds after which a demotion counts as deferred although enough managers are reachable.
/// It normally takes less than one.
const DEMOTION_SECS_MAX: i64 = 5;

// The monitoring checks recognize warnings by the following texts.

/// The start of the warning about a split brain: managers of this cluster that a forced recovery
/// has separated into two raft groups.
pub const SPLIT_BRAIN_PREFIX: &str = "split brain";
/// The end of the warning about an unreachable manager in an autolocked cluster.
pub const UNREACHABLE_SUFFIX: &str = "unreachable; start it, then run `swarmctl unlock` there";
/// The end of the warning about a locked manager.
pub const LOCKED_SUFFIX: &str = "is locked; run `swarmctl unlock` there";
/// The end of the warning about a manager that cannot start because its disk is full.
pub const DISK_FULL_SUFFIX: &str = "is waiting for disk space; free some there";
/// The end of the warning about a manager with which mutual TLS fails.
pub const UNTRUSTED_SUFFIX: &str = "is running, but TLS fails because a certificate has expired or \
    predates a root CA rotation; compare `swarmctl cluster status` there";

/// A view of the raft group that warns of a split brain, faulty or locked managers and deferred
/// demotions.
#[derive(Clone)]
pub struct Diagnostics {
    /// The local member.
    pub member: Handle,
    /// The local store, for the autolock setting and the desired roles.
    pub store: Store,
    /// The handshake results of other managers, which reveal a split brain.
    pub peers: Arc<PeerDirectory>,
    /// The state directory, which the recovery commands name.
    pub state_dir: std::path::PathBuf,
}

impl Diagnostics {
    fn autolock_enabled(&self) -> bool {
        matches!(self.store.view(default_cluster), Ok(Some(cluster)) if autolock_enabled(&cluster))
    }
}

/// Describes the demotions that wait because the remaining managers would have no quorum.
fn deferred_demotions(store: &Store, members: &[MemberView], now: Timestamp) -> Vec<String> {
    // Without a leader, the lost quorum is the problem to report.
    if !members.iter().any(|member| member.leader) {
        return Vec::new();
    }
    let describe = |member: &MemberView| {
        let node = store.view(|tx| tx.get::<Node>(&member.node_id)).ok()??;
        if node.spec().desired_role() != NodeRole::Worker {
            return None;
        }
        let cause = match check_removal(members, member.raft_id) {
            Err(shortage) => format!("{shortage}; start or repair the others, add a manager"),
            // The leader's check is stricter: it counts only the voters that have caught up.
            Ok(()) if now.seconds - node.meta().updated_at?.seconds > DEMOTION_SECS_MAX => {
                "a remaining manager is still catching up, or has not verified its data (see the \
                 leader's log); wait"
                    .into()
            }
            Ok(()) => return None,
        };
        Some(format!(
            "demotion of manager {0} is deferred: {cause}, or cancel with `swarmctl node promote \
             {0}`",
            member.node_id
        ))
    };
    members.iter().filter_map(describe).collect()
}

impl Diagnostics {
    /// Returns the members' known faults, each with its remedy.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let split_peers = self.peers.split_brain();
        let other_side: Vec<_> = split_peers.iter().map(|peer| peer.addr.clone()).collect();
        if let Some(other) = split_peers.iter().find(|peer| !peer.left_behind) {
            let addr = &other.addr;
            let rejoin = Remedy::Rejoin(Some(addr)).advice(&self.state_dir);
            warnings.push(if self.member.is_fenced() {
                format!(
                    "{SPLIT_BRAIN_PREFIX}: this manager is fenced, because the cluster was \
                     recovered at {addr}; {rejoin}"
                )
            } else {
                format!(
                    "{SPLIT_BRAIN_PREFIX}: a forced recovery left a separate copy of this cluster \
                     at {addr}. To discard this side, on each of its managers: {rejoin}"
                )
            });
        } else if let Some(addr) = other_side.first() {
            warnings.push(format!(
                "{SPLIT_BRAIN_PREFIX}: a forced recovery left the manager at {addr} behind; \
                 `swarmctl cluster status` there shows how to rejoin"
            ));
        }
        let status = self.member.status();
        let mut failed_handshakes = self.peers.opaque_peers();
        for member in &status.members {
            let handshake_failure = failed_handshakes.remove(&member.addr);
            let fault = if member.raft_id == status.raft_id {
                status.storage_error.as_deref()
            } else if member.reachable {
                member.capabilities.as_ref().map(|peer| peer.fault.as_str())
            } else if handshake_failure == Some(OpaquePeer::Locked) {
                Some(LOCKED_SUFFIX)
            } else if handshake_failure == Some(OpaquePeer::DiskFull) {
                Some(DISK_FULL_SUFFIX)
            } else if handshake_failure == Some(OpaquePeer::Untrusted) {
                Some(UNTRUSTED_SUFFIX)
            } else if !other_side.contains(&member.addr) && self.autolock_enabled() {
                Some(UNREACHABLE_SUFFIX)
            } else {
                None
            };
            if let Some(fault) = fault.filter(|fault| !fault.is_empty()) {
                warnings.push(format!(
                    "manager {} at {}: {fault}",
                    member.node_id, member.addr
                ));
            }
        }
        // The remaining addresses are not members as far as this manager knows. They may be the
        // other side of a split brain, or members that joined after it lost contact.
        for (addr, peer) in failed_handshakes {
            if peer == OpaquePeer::Untrusted {
                warnings.push(format!("manager at {addr}: {UNTRUSTED_SUFFIX}"));
            }
        }
        let members = self.member.members().unwrap_or_default();
        warnings.extend(deferred_demotions(&self.store, &members, time::now()));
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Tx;
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn demotion_is_reported_while_it_would_cost_the_quorum() {
        let store = TestStore::new();
        let now = time::now();
        for (id, role) in [("m1", NodeRole::Manager), ("m2", NodeRole::Worker)] {
            let mut node = Node {
                id: id.into(),
                ..Default::default()
            };
            node.spec.get_or_insert_default().set_desired_role(role);
            store.update(|tx: &mut Tx| tx.create(node)).await.unwrap();
        }
        let mut members = [1, 2, 3].map(|raft_id| MemberView {
            raft_id,
            node_id: format!("m{raft_id}"),
            addr: String::new(),
            leader: raft_id == 1,
            reachable: true,
            faulty: false,
            ..MemberView::default()
        });
        assert!(deferred_demotions(&store, &members, now).is_empty());

        let later = Timestamp {
            seconds: now.seconds + 60,
            ..now
        };
        let warnings = deferred_demotions(&store, &members, later);
        assert!(warnings[0].contains("catching up"), "{warnings:?}");

        members[2].reachable = false;
        let warnings = deferred_demotions(&store, &members, now);
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].starts_with("demotion of manager m2 is deferred"));

        members[0].leader = false;
        assert!(deferred_demotions(&store, &members, now).is_empty());
    }
}
