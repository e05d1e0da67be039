//! The fence, which keeps the managers that a forced recovery has left behind from forming a
//! second cluster.
//!
//! A manager that has no leader and reaches a manager of a successor epoch keeps its data, but
//! neither campaigns nor votes. It resumes if it finds a leader of its own or the successor goes
//! away.

use super::start_mode::PeerReport;

/// The probe rounds that a member has to replace a lost leader before it acts on its peers' reports.
/// A side that was serving thus survives a failover.
const ELECTION_ROUNDS: u32 = 4;
/// The probe rounds for which the fence outlasts the successor, which may only be restarting.
const HOLD_ROUNDS: u32 = 10;

/// Returns a peer in a successor of `epoch`, preferably one that has a leader.
pub(crate) fn find_successor(epoch: u64, peers: &[PeerReport]) -> Option<&PeerReport> {
    let successors = peers.iter().filter(|peer| peer.epoch.succeeds(epoch));
    successors.min_by_key(|peer| peer.leader.is_none())
}

/// The state of one member's fence. It advances with each round of probes, about once a second.
#[derive(Debug, Default)]
pub(crate) struct Fence {
    /// The rounds left to replace a lost leader. A member that has just started has none.
    election_rounds: u32,
    /// The rounds left until the fence is lifted.
    hold_rounds: u32,
}

impl Fence {
    /// Creates the fence of a member that starts.
    pub(crate) fn new(is_raised: bool) -> Fence {
        Fence {
            election_rounds: 0,
            hold_rounds: if is_raised { HOLD_ROUNDS } else { 0 },
        }
    }

    /// Records the outcome of a round.
    pub(crate) fn observe(&mut self, has_leader: bool, reaches_successor: bool) {
        if has_leader {
            (self.election_rounds, self.hold_rounds) = (ELECTION_ROUNDS, 0);
            return;
        }
        self.election_rounds = self.election_rounds.saturating_sub(1);
        self.hold_rounds = if reaches_successor && self.is_leaderless() {
            HOLD_ROUNDS
        } else {
            self.hold_rounds.saturating_sub(1)
        };
    }

    /// Returns whether the member has no leader, and is not merely between two.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.election_rounds == 0
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.hold_rounds > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is a round: `L` has a leader, `s` has none, and both reach a successor; `.`
    /// has no leader and reaches none. `#` marks the rounds after which the fence is raised.
    #[test]
    fn fence_spares_a_failover_and_outlasts_a_restart_of_the_successor() {
        for (is_raised, rounds, expected) in [
            (false, "..s..", "  ###"),
            (false, "LsssLssssL", "        # "),
            (true, "..........s", "######### #"),
            (true, "sL.", "#  "),
        ] {
            let mut fence = Fence::new(is_raised);
            let states = rounds.chars().map(|round| {
                fence.observe(round == 'L', round != '.');
                if fence.is_raised() { '#' } else { ' ' }
            });
            assert_eq!(String::from_iter(states), expected, "{rounds}");
        }
    }
}
