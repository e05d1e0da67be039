//! Recovery epochs.
//!
//! A forced recovery forks the history of a cluster, and each branch is an epoch. Epochs are
//! compared for equality only: if the newer one won, one forced manager could overrule a healthy
//! majority.

use crate::api::admin::{ForkPoint, FormerMember};
use crate::api::types::RaftMember;
use crate::storage::log::LogPosition;

pub use crate::api::admin::Epoch;

/// Fork points kept per epoch. A member that missed more recoveries needs `--rejoin`.
const FORKS_MAX: usize = 16;
/// Former members kept per epoch.
const FORMER_MEMBERS_MAX: usize = 16;

/// Returns a random epoch ID. It is never 0, which denotes a group created by version 0.1.
pub fn new_epoch_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}

impl Epoch {
    /// Creates an epoch without predecessors.
    pub fn new(id: u64) -> Epoch {
        Epoch {
            id,
            ..Epoch::default()
        }
    }

    /// Returns a successor that keeps the log up to `at` and removes the `former` members.
    #[must_use]
    pub fn fork(&self, id: u64, at: LogPosition, former: &[RaftMember]) -> Epoch {
        let mut forks = self.forks.clone();
        forks.push(ForkPoint {
            epoch: self.id,
            index: at.index,
            term: at.term,
        });
        forks.drain(..forks.len().saturating_sub(FORKS_MAX));

        let mut former_members = self.former_members.clone();
        former_members.retain(|old| former.iter().all(|new| new.addr != old.addr));
        former_members.extend(former.iter().map(|member| FormerMember {
            node_id: member.node_id.clone(),
            addr: member.addr.clone(),
        }));
        former_members.drain(..former_members.len().saturating_sub(FORMER_MEMBERS_MAX));
        Epoch {
            id,
            forks,
            former_members,
        }
    }

    /// Returns whether this epoch descends from `epoch`, and a log of `epoch` that ends at `last`
    /// ends at or before the fork point.
    ///
    /// The term matters too: a shorter log of a later term holds entries that replaced the forced
    /// member's uncommitted tail.
    pub fn covers(&self, epoch: u64, last: LogPosition) -> bool {
        self.forks
            .iter()
            .any(|fork| fork.epoch == epoch && last.index <= fork.index && last.term <= fork.term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition { index, term }
    }

    #[test]
    fn successor_covers_logs_up_to_the_fork_point() {
        let second = Epoch::new(1).fork(2, at(10, 3), &[]);
        let third = second.fork(3, at(20, 5), &[]);
        for epoch in [&second, &third] {
            assert!(epoch.covers(1, at(10, 3)));
            assert!(epoch.covers(1, at(4, 2)));
            assert!(!epoch.covers(1, at(11, 3)));
            assert!(!epoch.covers(1, at(9, 4)));
        }
        assert!(third.covers(2, at(20, 5)));
        assert!(!second.covers(3, at(1, 1)));
    }

    #[test]
    fn lineage_is_bounded() {
        let epoch = (1..100).fold(Epoch::new(0), |epoch, id| {
            let member = RaftMember {
                addr: format!("m:{id}"),
                ..Default::default()
            };
            epoch.fork(id, at(id, 1), &[member])
        });
        assert_eq!(epoch.forks.len(), FORKS_MAX);
        assert_eq!(epoch.former_members.len(), FORMER_MEMBERS_MAX);
        assert!(epoch.covers(98, at(99, 1)));
    }
}
