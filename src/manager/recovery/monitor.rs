//! The fence, and detection of split brain and of removal while a manager runs.
//!
//! An epoch is one raft history of a cluster; a forced recovery starts a successor. The monitor
//! probes the managers that raft has no contact with: unreachable members, members of earlier
//! epochs and callers from other epochs. It never touches data.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::api::admin::SplitBrainPeer;
use crate::identity::SecurityConfig;
use crate::manager::probe::probe_all;
use crate::raft::membership::fence::{Fence, find_successor};
use crate::raft::membership::start_mode::{PeerReport, Removal, Responses, find_node_removal};
use crate::raft::transport::handshake::PeerDirectory;
use crate::raft::{Handle, Status};
use crate::storage::dir::remedy::Remedy;

/// The interval between probe rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Rounds between probes of former members, most of which never return.
const FORMER_MEMBER_ROUNDS: u64 = 5;
/// Rounds between repeated error messages while a split brain lasts.
const ALARM_LOG_ROUNDS: u64 = 60;

/// The peer monitor of a running manager.
pub(crate) struct PeerMonitor {
    pub security: Arc<SecurityConfig>,
    pub member: Handle,
    pub directory: Arc<PeerDirectory>,
    /// Addresses from `--join-addr` and `state.json`, probed while there is no leader.
    pub managers: Vec<String>,
    pub state_dir: PathBuf,
}

impl PeerMonitor {
    /// Updates peer addresses, the fence and the split-brain alarm until a manager reports that the
    /// cluster has removed this node. Returns that manager's address.
    pub(crate) async fn run(self) -> String {
        let (mut round, mut fence) = (0, Fence::new(self.member.is_fenced()));
        // Addresses reported by peers. They are used for raft only after a probe confirms them.
        let mut reported_addrs = Vec::new();
        loop {
            let targets = self.targets(round, std::mem::take(&mut reported_addrs));
            let hello = self.directory.hello();
            let Responses { peers, opaque, .. } =
                probe_all(&self.security, hello, &targets, PROBE_TIMEOUT).await;
            // Opaque peers are running managers whose logs cannot be compared with ours.
            self.directory.set_opaque_peers(opaque);
            let epoch = self.directory.epoch().id;
            for peer in peers.iter().filter(|peer| peer.epoch.id == epoch) {
                if peer.removal == Removal::Member {
                    self.member.report_removed();
                }
                self.directory.record_address(peer.raft_id, &peer.addr);
                reported_addrs.extend_from_slice(&peer.peer_addrs);
            }
            // A peer that has removed this node reveals only the ID of its epoch.
            let may_be_successor = |peer: &&PeerReport| {
                peer.removal == Removal::Node
                    && peer.epoch.id != epoch
                    && !self.directory.epoch().succeeds(peer.epoch.id)
            };
            let successor = find_successor(epoch, &peers).or(peers.iter().find(may_be_successor));
            fence.observe(has_leader(&self.member.status()), successor.is_some());
            if fence.is_leaderless()
                && let Some(peer) = find_node_removal(Some(epoch), &peers)
            {
                return peer.addr.clone();
            }
            self.member.set_fenced(fence.is_raised());
            // The alarm names the successor for as long as the fence stands.
            if successor.is_some() || !fence.is_raised() {
                self.update_alarm(&peers, round);
            }
            round += 1;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns the addresses to probe in this round.
    fn targets(&self, round: u64, reported_addrs: Vec<String>) -> BTreeSet<String> {
        let status = self.member.status();
        let has_leader = has_leader(&status);
        let mut targets = self.directory.take_other_epoch_addrs();
        targets.extend(
            self.directory
                .split_brain()
                .into_iter()
                .map(|peer| peer.addr),
        );
        targets.extend(self.directory.opaque_peers().into_keys());
        if round.is_multiple_of(FORMER_MEMBER_ROUNDS) {
            let former = &self.directory.epoch().former_members;
            targets.extend(former.iter().map(|member| member.addr.clone()));
        }
        if !has_leader {
            targets.extend(self.managers.iter().cloned().chain(reported_addrs));
        }
        for member in &status.members {
            if member.reachable && has_leader {
                targets.remove(&member.addr);
            } else {
                targets.insert(member.addr.clone());
            }
        }
        targets.remove(&self.directory.hello().addr);
        targets
    }

    fn update_alarm(&self, peers: &[PeerReport], round: u64) {
        let own = self.directory.epoch();
        let mut others: Vec<_> = peers
            .iter()
            .filter(|peer| peer.epoch.id != own.id)
            .collect();
        // The first one is the manager to rejoin through.
        others.sort_by_key(|peer| (peer.leader.is_none(), !peer.epoch.succeeds(own.id)));
        let other_epoch_peers = Vec::from_iter(others.into_iter().map(|peer| SplitBrainPeer {
            addr: peer.addr.clone(),
            epoch: peer.epoch.id,
            left_behind: peer.leader.is_none() && own.succeeds(peer.epoch.id),
        }));
        let previous = self.directory.split_brain();
        for peer in &other_epoch_peers {
            if !previous.contains(peer) || round.is_multiple_of(ALARM_LOG_ROUNDS) {
                let fenced = self.member.is_fenced();
                let remedy = if fenced && !peer.left_behind {
                    Remedy::Rejoin(Some(&peer.addr)).advice(&self.state_dir)
                } else {
                    "run `swarmctl cluster status`".to_owned()
                };
                let epoch = format!("{:x}", peer.epoch);
                tracing::error!(
                    addr = peer.addr,
                    epoch,
                    fenced,
                    remedy,
                    "split brain detected"
                );
            }
        }
        if other_epoch_peers.is_empty() && !previous.is_empty() {
            tracing::info!("split-brain alarm cleared");
        }
        self.directory.set_split_brain(other_epoch_peers);
    }
}

/// Returns whether the member is in contact with a leader.
pub(crate) fn has_leader(status: &Status) -> bool {
    status.leader.is_some()
        && !status
            .members
            .iter()
            .any(|member| member.leader && !member.reachable)
}
