//! The fence, which keeps the managers that a forced recovery has left behind from forming a
//! second cluster, and the advice for a *split brain* that has happened anyway: managers of one
//! cluster that run in different epochs.
//!
//! A manager that has no leader and reaches a manager of a successor epoch keeps its data, but
//! neither campaigns nor votes. The fence is stored, and time never lifts it: a successor that does
//! not respond may only be rebooting. It ends when the member finds a leader of its own epoch, or
//! takes a new raft ID in a rejoin or a forced recovery.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use super::epoch::Epoch;
use super::start_mode::{PeerReport, Removal};
use crate::api::admin::KeepReason;

/// The probe rounds that a member has to replace a lost leader before it acts on its peers'
/// reports. A side that was serving thus survives a failover.
const ELECTION_ROUNDS: u32 = 4;
/// The most epochs that a member remembers having served beside. The oldest are dropped.
const SERVED_BESIDE_MAX: usize = 16;

/// The manager that caused a fence, as it last responded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Successor {
    pub addr: String,
    pub epoch: u64,
    pub last_write_unix_s: Option<i64>,
    /// Whether it has the fenced manager's node ID. Versions before 0.7 did not store this.
    #[serde(default)]
    pub is_same_node: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum State {
    Lifted,
    Raised(Successor),
    /// The record was unreadable, and may have been that of a raised fence.
    Damaged,
}

/// The part of a fence that outlasts a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceRecord {
    /// The member that the record binds. The write that changes the raft ID thus lifts the fence.
    raft_id: u64,
    state: State,
    /// The successor epochs that the member has reached while it had a leader. They never fence it:
    /// otherwise one partitioned manager could stop a healthy majority at its next restart.
    served_beside: Vec<u64>,
}

impl FenceRecord {
    /// Returns the record of member `raft_id`, given the stored text, if there is any.
    pub(crate) fn decode(raft_id: u64, stored: Option<&str>) -> FenceRecord {
        let state = match stored.map(FenceRecord::parse) {
            Some(Some(record)) if record.raft_id == raft_id => return record,
            Some(None) => State::Damaged,
            Some(Some(_)) | None => State::Lifted,
        };
        FenceRecord {
            raft_id,
            state,
            served_beside: Vec::new(),
        }
    }

    fn parse(text: &str) -> Option<FenceRecord> {
        let (stored_checksum, json) = text.split_once(' ')?;
        if stored_checksum != checksum(json) {
            return None;
        }
        serde_json::from_str(json).ok()
    }

    /// Returns the text to store: a CRC-32 and JSON.
    pub(crate) fn encode(&self) -> String {
        let json = serde_json::to_string(self).unwrap_or_default();
        format!("{} {json}", checksum(&json))
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.state != State::Lifted
    }

    /// Returns the cause of a raised fence, unless the record was damaged.
    pub(crate) fn successor(&self) -> Option<&Successor> {
        match &self.state {
            State::Raised(successor) => Some(successor),
            State::Lifted | State::Damaged => None,
        }
    }
}

fn checksum(text: &str) -> String {
    format!("{:08x}", crc32fast::hash(text.as_bytes()))
}

/// The state of one member's fence. It advances with each round of probes, about once a second.
#[derive(Debug)]
pub(crate) struct Fence {
    epoch: Epoch,
    record: FenceRecord,
    /// The rounds left to replace a lost leader. A member that has just started has none.
    election_rounds: u32,
}

impl Fence {
    /// Creates the fence of a member that starts in `epoch`.
    pub(crate) fn new(epoch: Epoch, record: FenceRecord) -> Fence {
        Fence {
            epoch,
            record,
            election_rounds: 0,
        }
    }

    /// Records the outcome of a round. The caller must store [`Fence::record`] if it has changed.
    pub(crate) fn observe(&mut self, has_leader: bool, peers: &[PeerReport]) {
        // Look for a peer that has been recovered without this member, preferably one with a
        // leader.
        let record = &mut self.record;
        let successors = peers.iter().filter(|peer| {
            may_succeed(peer, &self.epoch) && !record.served_beside.contains(&peer.epoch.id)
        });
        let successor = successors.min_by_key(|peer| peer.leader.is_none());

        // A side that has a leader keeps serving, and the successors that it meets never fence it.
        if has_leader {
            self.election_rounds = ELECTION_ROUNDS;
            record.state = State::Lifted;
            let served_beside = &mut record.served_beside;
            for peer in peers.iter().filter(|peer| may_succeed(peer, &self.epoch)) {
                if !served_beside.contains(&peer.epoch.id) {
                    served_beside.push(peer.epoch.id);
                }
            }
            served_beside.drain(..served_beside.len().saturating_sub(SERVED_BESIDE_MAX));
            return;
        }

        // Leave time for an ordinary election before the fence prevents it.
        self.election_rounds = self.election_rounds.saturating_sub(1);
        if self.election_rounds == 0
            && let Some(peer) = successor
        {
            record.state = State::Raised(Successor {
                addr: peer.addr.clone(),
                epoch: peer.epoch.id,
                last_write_unix_s: peer.last_write_unix_s,
                is_same_node: peer.is_same_node,
            });
        }
    }

    /// Returns whether the member has had no leader since it started, or for longer than an
    /// election takes.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.election_rounds == 0
    }

    pub(crate) fn record(&self) -> &FenceRecord {
        &self.record
    }
}

/// Returns whether `peer` is in a successor of `epoch`, or hides a history in which it might be.
fn may_succeed(peer: &PeerReport, epoch: &Epoch) -> bool {
    // A peer that has removed this node reveals only the ID of its epoch.
    if peer.removal == Removal::Node {
        return peer.epoch.id != epoch.id && !epoch.succeeds(peer.epoch.id);
    }
    peer.epoch.succeeds(epoch.id)
}

/// One side of a split brain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Side<'a> {
    pub epoch: &'a Epoch,
    pub has_leader: bool,
}

impl Side<'_> {
    /// Compares this side with another. Operators are advised to keep the greater one.
    ///
    /// Both sides must come to the same answer, and keep it while the managers rejoin one by one.
    /// So the numbers of writes and of members play no part.
    pub(crate) fn compare(self, other: Side<'_>) -> (Ordering, KeepReason) {
        let merits = |side: Side<'_>, rival: Side<'_>| {
            [
                (!side.epoch.is_detached(), KeepReason::Original),
                (side.has_leader, KeepReason::Leader),
                (side.epoch.succeeds(rival.epoch.id), KeepReason::Recovered),
            ]
        };

        let pairs = merits(self, other).into_iter().zip(merits(other, self));
        pairs
            .map(|((own, reason), (theirs, _))| (own.cmp(&theirs), reason))
            .find(|(order, _)| order.is_ne())
            .unwrap_or((self.epoch.id.cmp(&other.epoch.id), KeepReason::EpochId))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAFT_ID: u64 = 5;

    fn start(stored: Option<&str>) -> Fence {
        let epoch = Epoch::new(6).fork(7, &[]);
        Fence::new(epoch, FenceRecord::decode(RAFT_ID, stored))
    }

    fn peer(kind: char) -> Option<PeerReport> {
        let (epoch, removal) = match kind {
            's' => (Epoch::new(7).fork(8, &[]), Removal::None),
            't' => (Epoch::new(7).fork(9, &[]), Removal::None),
            'u' => (Epoch::new(10), Removal::None),
            'd' => (Epoch::new(8), Removal::Node),
            'p' => (Epoch::new(6), Removal::Node),
            _ => return None,
        };
        Some(PeerReport {
            epoch,
            removal,
            ..PeerReport::default()
        })
    }

    /// Each character is a round, in upper case if the member has a leader. It reaches successor
    /// `s` or `t`, an unrelated epoch `u`, a successor `d` or predecessor `p` that denies the
    /// probe, or no peer (`n`). `|` is a restart. `#` marks the rounds after which the fence is
    /// raised.
    #[test]
    fn only_a_leader_lifts_the_fence() {
        for (rounds, expected) in [
            ("nsnnnnnnnnnnnn|nN|n", " ###############   "),
            ("NsssNssssN", "        # "),
            ("Sssssss|sdt", "          #"),
            ("sS|s", "#   "),
            ("upd", "  #"),
        ] {
            let mut fence = start(None);
            let states = rounds.chars().map(|round| {
                if round == '|' {
                    fence = start(Some(&fence.record().encode()));
                }
                let peer = peer(round.to_ascii_lowercase());
                fence.observe(round.is_uppercase(), peer.as_slice());
                if fence.record().is_raised() { '#' } else { ' ' }
            });
            assert_eq!(String::from_iter(states), expected, "{rounds}");
        }
    }

    #[test]
    fn damaged_record_is_a_fence() {
        let text = start(None).record().encode();
        for at in 0..text.len() {
            let mut flipped = text.clone().into_bytes();
            flipped[at] ^= 1;
            for damaged in [&text[..at], str::from_utf8(&flipped).unwrap()] {
                assert!(start(Some(damaged)).record().is_raised(), "{damaged}");
            }
        }
    }

    #[test]
    fn new_raft_id_is_not_fenced() {
        let mut fence = start(None);
        fence.observe(false, peer('s').as_slice());
        let text = fence.record().encode();
        assert!(!FenceRecord::decode(RAFT_ID + 1, Some(&text)).is_raised());
    }

    #[test]
    fn both_sides_name_the_same_side_to_keep() {
        let original = Epoch::new(7);
        let [recovered, sibling, mut drill] =
            [2, 3, 9].map(|id| original.fork(id, &[Default::default()]));
        drill.predecessors.clear();
        let side = |epoch, has_leader| Side { epoch, has_leader };
        for (kept, discarded, reason) in [
            (
                side(&original, false),
                side(&drill, true),
                KeepReason::Original,
            ),
            (
                side(&original, true),
                side(&recovered, false),
                KeepReason::Leader,
            ),
            (
                side(&recovered, true),
                side(&original, true),
                KeepReason::Recovered,
            ),
            (
                side(&sibling, true),
                side(&recovered, true),
                KeepReason::EpochId,
            ),
        ] {
            assert_eq!(kept.compare(discarded), (Ordering::Greater, reason));
            assert_eq!(discarded.compare(kept), (Ordering::Less, reason));
        }
    }
}
