//! Detection of split brain and of removal while a manager runs.
//!
//! An epoch is one raft history of a cluster; a forced recovery starts a successor. The monitor
//! probes the managers that raft has no contact with: unreachable members, members of earlier
//! epochs and callers from other epochs. It never touches data. If a successor epoch seems to cover
//! the local log (to hold all its committed entries), the manager restarts. Startup then repeats
//! the check while the log cannot grow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::api::admin::SplitBrainPeer;
use crate::identity::SecurityConfig;
use crate::manager::probe::{Responses, probe_all};
use crate::raft::membership::start_mode::{
    self, JoinTarget, LocalLog, PeerReport, RaftData, RecoveryRequest, Removal, StartError,
    StartFacts, StartMode,
};
use crate::raft::transport::handshake::PeerDirectory;
use crate::raft::{Handle, Status};
use crate::storage::dir::safety::EpochHistory;
use crate::storage::log::LogPosition;

/// The interval between probe rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Rounds between probes of former members, most of which never return.
const FORMER_MEMBER_ROUNDS: u64 = 5;
/// Leaderless rounds before probe results may stop the manager, so an election can finish first.
const LEADERLESS_ROUNDS: u64 = 4;
/// Rounds between repeated error messages while a split brain lasts.
const ALARM_LOG_ROUNDS: u64 = 60;

/// The way in which a manager has ceased to belong to its group. The manager then stops.
#[derive(Debug, Clone)]
pub enum MembershipLoss {
    /// The group removed this raft ID.
    MemberRemoved,
    /// The manager at this address reports that the cluster removed this node.
    NodeRemoved(String),
    /// The manager at this address belongs to a successor epoch that covers the local log.
    Superseded(String),
}

/// The peer monitor of a running manager.
pub struct PeerMonitor {
    pub security: Arc<SecurityConfig>,
    pub member: Handle,
    pub directory: Arc<PeerDirectory>,
    /// Addresses from `--join-addr` and `state.json`, probed while there is no leader.
    pub managers: Vec<String>,
    pub history: EpochHistory,
}

impl PeerMonitor {
    /// Updates peer addresses and the split-brain alarm until the manager must stop.
    pub async fn run(self) -> MembershipLoss {
        let (mut round, mut leaderless_rounds) = (0, 0);
        // Addresses reported by peers. They are used for raft only after a probe confirms them.
        let mut reported_addrs = Vec::new();
        loop {
            let targets = self.targets(round, std::mem::take(&mut reported_addrs));
            let hello = self.directory.hello();
            let Responses { peers, opaque } =
                probe_all(&self.security, hello, &targets, PROBE_TIMEOUT).await;
            // Opaque peers are running managers whose logs cannot be compared with ours.
            self.directory.set_opaque_peers(opaque);
            let epoch = self.directory.epoch().id;
            for peer in peers.iter().filter(|peer| peer.epoch.id == epoch) {
                if let Removal::Member(term_starts) = &peer.removal {
                    self.member.report_removed(term_starts.clone());
                }
                self.directory.record_address(peer.raft_id, &peer.addr);
                reported_addrs.extend_from_slice(&peer.peer_addrs);
            }
            let status = self.member.status();
            leaderless_rounds = if has_leader(&status) {
                0
            } else {
                leaderless_rounds + 1
            };
            if leaderless_rounds >= LEADERLESS_ROUNDS
                && let Some(loss) = self.reason_to_stop(&status, &peers)
            {
                return loss;
            }
            self.update_alarm(&peers, round);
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

    /// Runs the startup decision on the current state. Returns a reason to stop if a start would
    /// join a successor epoch, or would fail because the node was removed.
    fn reason_to_stop(&self, status: &Status, peers: &[PeerReport]) -> Option<MembershipLoss> {
        let log = LocalLog {
            epoch: self.directory.epoch().id,
            raft_id: status.raft_id,
            last: LogPosition {
                index: status.last,
                term: status.last_term,
            },
            ..LocalLog::default()
        };
        let facts = StartFacts {
            request: RecoveryRequest::None,
            data: RaftData::Intact(log),
            can_bootstrap: false,
            has_join_addr: false,
            history: &self.history,
            peers,
        };
        match start_mode::choose(&facts) {
            Ok(StartMode::Rejoin(JoinTarget::Peer { addr, .. })) => {
                Some(MembershipLoss::Superseded(addr))
            }
            Err(StartError::NodeRemoved(addr)) => Some(MembershipLoss::NodeRemoved(addr)),
            _ => None,
        }
    }

    fn update_alarm(&self, peers: &[PeerReport], round: u64) {
        let other_epoch_peers: Vec<_> = peers
            .iter()
            .filter(|peer| peer.epoch.id != self.directory.epoch().id)
            .map(|peer| SplitBrainPeer {
                addr: peer.addr.clone(),
                epoch: peer.epoch.id,
            })
            .collect();
        let previous = self.directory.split_brain();
        for peer in &other_epoch_peers {
            if !previous.contains(peer) || round.is_multiple_of(ALARM_LOG_ROUNDS) {
                tracing::error!(
                    addr = peer.addr,
                    epoch = format!("{:x}", peer.epoch),
                    remedy =
                        "restart the managers of one side with --rejoin --join-addr <other side>",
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
pub fn has_leader(status: &Status) -> bool {
    status.leader.is_some()
        && !status
            .members
            .iter()
            .any(|member| member.leader && !member.reachable)
}
