//! The fence, and detection of split brain and of removal while a manager runs.
//!
//! An epoch is one raft history of a cluster; a forced recovery starts a successor. The monitor
//! probes the managers that raft has no contact with: unreachable members, members of earlier
//! epochs and callers from other epochs. It never touches raft data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::last_write;
use super::stored_fence::StoredFence;
use crate::api::admin::{KeepReason, SplitBrainPeer};
use crate::api::time;
use crate::identity::SecurityConfig;
use crate::manager::probe::probe_all;
use crate::raft::membership::fence::Side;
use crate::raft::membership::start_mode::{PeerReport, Removal, Responses, find_node_removal};
use crate::raft::transport::handshake::PeerDirectory;
use crate::raft::{Handle, MemberView, Status};
use crate::runtime::{blocking, sleep_aligned};
use crate::storage::dir::remedy::Remedy;
use crate::storage::dir::state_dir::StateDir;

/// The interval between probe rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// The rounds after a write in which its time is read from the watermark, which lags the log.
const WATERMARK_ROUNDS: u64 = 15;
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
    pub state_dir: Arc<StateDir>,
    pub stored: StoredFence,
}

impl PeerMonitor {
    /// Updates peer addresses, the fence and the split-brain alarm until a manager reports that the
    /// cluster has removed this node. Returns that manager's address.
    pub(crate) async fn run(mut self) -> String {
        let mut round = 0;
        self.directory.set_split_brain(self.other_epoch_peers(&[]));
        // Addresses reported by peers. They are used for raft only after a probe confirms them.
        let mut reported_addrs = Vec::new();
        let mut last_index = 0;
        let mut changed_in_round = 0;

        loop {
            // Keep the time of the last write current. In a split brain, the operator sees that
            // time for both sides.
            let index = self.member.status().last;
            if std::mem::replace(&mut last_index, index) != index {
                changed_in_round = round;
            }
            if round <= changed_in_round + WATERMARK_ROUNDS {
                let dir = self.state_dir.view();
                let written = blocking(move || last_write(&dir)).await;
                let written = written.map(|at| time::from_system(at).seconds);
                self.directory.set_last_write_unix_s(written);
            }

            let targets = self.targets(round, std::mem::take(&mut reported_addrs));
            let hello = self.directory.hello();
            let Responses { peers, opaque, .. } =
                probe_all(&self.security, hello, &targets, PROBE_TIMEOUT).await;
            // Opaque peers are running managers whose logs cannot be compared with ours.
            self.directory.set_opaque_peers(opaque);

            // Only managers of this epoch are trusted to report addresses and removals.
            let epoch = self.directory.epoch().id;
            for peer in peers.iter().filter(|peer| peer.epoch.id == epoch) {
                if peer.removal == Removal::Member {
                    self.member.report_removed();
                }
                self.directory.record_address(peer.raft_id, &peer.addr);
                reported_addrs.extend_from_slice(&peer.peer_addrs);
            }

            // Update the fence, which keeps this member out of elections if the cluster was
            // recovered without it. Only a member without a leader believes that its node was
            // removed.
            let fence = &mut self.stored.fence;
            fence.observe(has_leader(&self.member.status()), &peers);
            if fence.is_leaderless()
                && let Some(peer) = find_node_removal(Some(epoch), &peers)
            {
                return peer.addr.clone();
            }
            self.member.set_fenced(fence.record().is_raised());
            self.stored.save().await;

            self.update_alarm(&peers, round);
            round += 1;
            sleep_aligned(INTERVAL).await;
        }
    }

    /// Returns the addresses to probe in this round.
    fn targets(&self, round: u64, reported_addrs: Vec<String>) -> BTreeSet<String> {
        let status = self.member.status();
        let has_leader = has_leader(&status);

        // Probe the managers that are known to be in other epochs, or whose logs are unknown.
        let mut targets = self.directory.take_other_epoch_addrs();
        targets.extend(
            self.directory
                .split_brain()
                .into_iter()
                .map(|peer| peer.addr),
        );
        targets.extend(self.directory.opaque_peers().into_keys());

        // Former members may return, so check on them occasionally. Without a leader, try every
        // known address.
        if round.is_multiple_of(FORMER_MEMBER_ROUNDS) {
            let former = &self.directory.epoch().former_members;
            targets.extend(former.iter().map(|member| member.addr.clone()));
        }
        if !has_leader {
            targets.extend(self.managers.iter().cloned().chain(reported_addrs));
        }

        // Members that raft already reaches need no probe while there is a leader.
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

    /// Describes the managers in other epochs. The recovered manager that caused a stored fence is
    /// listed even while it is unreachable.
    fn other_epoch_peers(&self, peers: &[PeerReport]) -> Vec<SplitBrainPeer> {
        let fence = &self.stored.fence;
        let own = self.directory.epoch();
        let mut others: Vec<_> = peers
            .iter()
            .filter(|peer| peer.epoch.id != own.id)
            .collect();
        // Put the best manager to rejoin through first: one that has a leader, in a successor
        // epoch.
        others.sort_by_key(|peer| (peer.leader.is_none(), !peer.epoch.succeeds(own.id)));

        // A side has a leader if any of its members reports one.
        let is_led = |epoch: u64| {
            let mut members = peers.iter().filter(|peer| peer.epoch.id == epoch);
            members.any(|peer| peer.leader.is_some())
        };
        let own_side = Side {
            epoch: own,
            has_leader: !fence.is_leaderless() || is_led(own.id),
        };

        // Compare each peer's side with ours, to tell the operator which one to keep.
        let describe = |peer: &PeerReport| {
            let side = Side {
                epoch: &peer.epoch,
                has_leader: is_led(peer.epoch.id),
            };
            let mut described = SplitBrainPeer {
                addr: peer.addr.clone(),
                epoch: peer.epoch.id,
                last_write_unix_s: peer.last_write_unix_s,
                is_same_node: peer.is_same_node,
                keep_reason: KeepReason::Unknown.into(),
                ..SplitBrainPeer::default()
            };
            if peer.removal != Removal::Node {
                let (order, reason) = side.compare(own_side);
                described.keep = order.is_gt();
                described.set_keep_reason(reason);
                described.left_behind = !side.has_leader && own.succeeds(peer.epoch.id);
            }
            described
        };
        let mut others: Vec<SplitBrainPeer> = others.into_iter().map(describe).collect();

        // Add the cause of the fence if no manager of its epoch has answered.
        if let Some(successor) = fence.record().successor()
            && others.iter().all(|peer| peer.epoch != successor.epoch)
        {
            others.push(SplitBrainPeer {
                addr: successor.addr.clone(),
                epoch: successor.epoch,
                last_write_unix_s: successor.last_write_unix_s,
                is_same_node: successor.is_same_node,
                keep: true,
                keep_reason: KeepReason::Recovered.into(),
                unreachable: true,
                left_behind: false,
            });
        }
        others
    }

    fn update_alarm(&self, peers: &[PeerReport], round: u64) {
        let other_epoch_peers = self.other_epoch_peers(peers);
        let previous = self.directory.split_brain();
        let can_rejoin = other_epoch_peers.iter().all(|peer| !peer.is_same_node);

        // Log each peer when it first appears, and then periodically.
        for peer in &other_epoch_peers {
            let is_new = previous.iter().all(|known| known.addr != peer.addr);
            if is_new || round.is_multiple_of(ALARM_LOG_ROUNDS) {
                let fenced = self.member.is_fenced();
                let remedy = if fenced && can_rejoin && !peer.left_behind {
                    Remedy::Rejoin(Some(&peer.addr)).advice(self.state_dir.path())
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

/// Returns whether the member is in contact with a leader or, if it leads, with a quorum.
pub(crate) fn has_leader(status: &Status) -> bool {
    if status.is_leader {
        return MemberView::is_quorum(&status.members, |member| member.reachable);
    }
    status.leader.is_some()
        && !status
            .members
            .iter()
            .any(|member| member.leader && !member.reachable)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::RaftMember;
    use crate::identity::testutil::TestCluster;
    use crate::raft::membership::epoch::Epoch;
    use crate::raft::{Config, NoPeers};
    use crate::storage::testutil::ring;
    use crate::storage::{RaftStoreOptions, RaftStores, Store};

    /// Returns the monitor of a sole member in epoch 2, which has succeeded epoch 1.
    fn recovered_monitor(path: &Path) -> PeerMonitor {
        let dir = Arc::new(StateDir::open(path).unwrap());
        let mut stores = RaftStores::open(&dir, &ring(), &RaftStoreOptions::default()).unwrap();
        let raft_id = crate::raft::bootstrap(&mut stores.log, "own", "cluster", "own:1").unwrap();
        let store = Store::open(stores.db).unwrap();
        let config = Config::new(raft_id, path.to_owned());
        let member = crate::raft::start(config, stores.log, store, Box::new(NoPeers)).unwrap();

        let former = RaftMember {
            addr: "former:1".into(),
            ..RaftMember::default()
        };
        let epoch = Epoch::new(1).fork(2, &[former]);
        let node = TestCluster::new().node("own", Role::Manager);
        PeerMonitor {
            security: node.security.clone(),
            member,
            directory: Arc::new(PeerDirectory::new(epoch.clone(), raft_id, "own:1".into())),
            managers: Vec::new(),
            state_dir: dir.clone(),
            stored: StoredFence::load(dir, epoch, raft_id),
        }
    }

    /// A former member that returns with a quorum of its own calls nobody in the new epoch.
    #[tokio::test]
    async fn former_members_are_probed_from_time_to_time() {
        let temp = tempfile::tempdir().unwrap();
        let monitor = recovered_monitor(temp.path());
        let mut probing_rounds = vec![0, 1, FORMER_MEMBER_ROUNDS];
        probing_rounds.retain(|round| monitor.targets(*round, Vec::new()).contains("former:1"));
        monitor.member.stop().await.unwrap();

        assert_eq!(probing_rounds, [0, FORMER_MEMBER_ROUNDS]);
    }

    #[tokio::test]
    async fn alarm_names_the_side_to_keep() {
        let temp = tempfile::tempdir().unwrap();
        let mut monitor = recovered_monitor(temp.path());
        monitor.member.stop().await.unwrap();

        let peer = |epoch, leader| PeerReport {
            epoch: Epoch::new(epoch),
            leader,
            ..PeerReport::default()
        };
        let advice = |monitor: &PeerMonitor, peers: &[PeerReport]| {
            let others = monitor.other_epoch_peers(peers).into_iter();
            let advice = others.map(|other| match (other.keep, other.left_behind) {
                (true, false) => "keep",
                (false, false) => "give up",
                (false, true) => "left behind",
                (true, true) => panic!("{other:?}"),
            });
            advice.collect::<Vec<_>>()
        };

        // This member has no leader, but another member of either side may report one.
        let old_leader = peer(1, Some(1));
        assert_eq!(advice(&monitor, &[peer(1, None)]), ["left behind"]);
        assert_eq!(
            advice(&monitor, &[peer(1, None), old_leader.clone()]),
            ["keep", "keep"]
        );
        assert_eq!(
            advice(&monitor, &[peer(2, Some(1)), old_leader.clone()]),
            ["give up"]
        );

        // A manager that has removed this node tells too little for a comparison.
        let denying = PeerReport {
            removal: Removal::Node,
            ..peer(1, None)
        };
        assert_eq!(advice(&monitor, &[denying]), ["give up"]);

        monitor.stored.fence.observe(/* has_leader */ true, &[]);
        assert_eq!(advice(&monitor, &[old_leader]), ["give up"]);
    }

    #[test]
    fn leader_counts_only_while_it_or_its_quorum_is_reachable() {
        // The first member leads, if any does.
        for (label, is_leader, leader, reachable, expected) in [
            ("leader", true, Some(1), [true, true, false], true),
            ("lone leader", true, Some(1), [true, false, false], false),
            ("follower", false, Some(1), [true, true, false], true),
            ("cut off", false, Some(1), [false, true, true], false),
            ("election", false, None, [true, true, true], false),
        ] {
            let members = (1..).zip(reachable).map(|(raft_id, reachable)| MemberView {
                leader: leader == Some(raft_id),
                reachable,
                ..MemberView::default()
            });
            let status = Status {
                is_leader,
                leader,
                members: members.collect(),
                ..Status::default()
            };
            assert_eq!(has_leader(&status), expected, "{label}");
        }
    }
}
