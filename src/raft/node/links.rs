//! The probes that tell whether this member's links carry large messages.
//!
//! A follower sends only small messages, so it would look healthy behind a wrong MTU, and then
//! block all writes when it is elected. A leader looks healthy too if the large writes that its
//! followers forward never reach it. The links are therefore probed:
//!
//! * after a start, when a new network configuration takes effect;
//! * after a resignation, if entries did not cross them;
//! * on a follower, when a forwarded call is slow;
//! * on the leader, when a follower has lost a probe to it.
//!
//! The probes of a link end once one has arrived, so a healthy cluster spends no traffic on them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::raft::membership::{Members, QuorumStatus};
use crate::raft::transport::Outbox;

/// The interval between the probes of a link.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The lost probes that make a link suspect. A stall of 8 s can cost two.
const LOST_PROBES_MAX: u32 = 3;

/// The result of probing the link to one voter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    Untested {
        lost_probes: u32,
    },
    Working,
    /// Large messages were lost, and no probe has arrived since.
    Suspect,
}

/// The links to the other voters.
pub(super) struct Links {
    own_id: u64,
    links: BTreeMap<u64, Link>,
    next_probe: Instant,
}

impl Links {
    pub(crate) fn new(own_id: u64, now: Instant) -> Links {
        Links {
            own_id,
            links: BTreeMap::new(),
            next_probe: now + PROBE_INTERVAL,
        }
    }

    /// Probes the links that are not known to work, if that is due.
    pub(crate) fn poll(&mut self, members: &Members, outbox: &mut dyn Outbox, now: Instant) {
        if now < self.next_probe {
            return;
        }

        self.links.retain(|id, _| members.is_voter(*id));
        for raft_id in members.voters().filter(|id| *id != self.own_id) {
            let untested = Link::Untested { lost_probes: 0 };
            if *self.links.entry(raft_id).or_insert(untested) != Link::Working {
                outbox.probe_link(raft_id);
                self.next_probe = now + PROBE_INTERVAL;
            }
        }
    }

    /// Makes the next poll probe the working links again.
    pub(crate) fn retest(&mut self) {
        self.links.retain(|_, link| *link != Link::Working);
    }

    /// Returns the voters to which a large message was lost, with no probe arriving since.
    pub(crate) fn doubtful(&self) -> Vec<u64> {
        let mut voters = Vec::new();
        for (raft_id, link) in &self.links {
            if matches!(link, Link::Suspect | Link::Untested { lost_probes: 1.. }) {
                voters.push(*raft_id);
            }
        }
        voters
    }

    pub(crate) fn is_suspect(&self, raft_id: u64) -> bool {
        self.links.get(&raft_id) == Some(&Link::Suspect)
    }

    /// Records that a voter stored no entries before this member resigned as leader.
    pub(crate) fn suspect(&mut self, raft_id: u64) {
        self.links.insert(raft_id, Link::Suspect);
    }

    pub(crate) fn record_probe_arrived(&mut self, raft_id: u64) {
        self.links.insert(raft_id, Link::Working);
    }

    pub(crate) fn record_probe_lost(&mut self, raft_id: u64) {
        if let Some(Link::Untested { lost_probes }) = self.links.get_mut(&raft_id) {
            *lost_probes += 1;
            if *lost_probes >= LOST_PROBES_MAX {
                self.suspect(raft_id);
            }
        }
    }

    /// Returns whether this member's own link seems to lose large messages.
    pub(crate) fn is_lossy(&self, members: &Members, outbox: &dyn Outbox) -> bool {
        // If large messages reach a quorum, the fault is at the other end of the remaining links.
        if QuorumStatus::of(members.voters().map(|id| !self.is_suspect(id))).has_quorum() {
            return false;
        }

        // No probe reaches a peer that is down, but that says nothing about the link.
        members
            .voters()
            .any(|id| self.is_suspect(id) && outbox.is_reachable(id) != Some(false))
    }
}
