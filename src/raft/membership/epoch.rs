//! Recovery epochs.
//!
//! A forced recovery forks the history of a cluster, and each branch is an epoch. Epochs are
//! compared for equality only: if the newer one won, one forced manager could overrule a healthy
//! majority.

use std::cmp::Ordering;

use crate::api::admin::{ForkPoint, FormerMember};
use crate::api::types::RaftMember;
use crate::storage::log::LogPosition;

pub use crate::api::admin::Epoch;

/// Maximum fork points per epoch. Each is the last entry that a recovery kept. A member that missed
/// more recoveries than this needs `--rejoin`.
const FORKS_MAX: usize = 16;
/// Maximum former members (managers that a recovery removed) per epoch. The oldest are dropped.
const FORMER_MEMBERS_MAX: usize = 16;

/// Returns a random epoch ID. It is never 0, which denotes a group that Docker Engines created.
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

    /// Returns the successor epoch `id`, which keeps the log up to `at`. `commit` is the known
    /// commit index of that log, and `former` are the members that the recovery removes.
    #[must_use]
    pub fn fork(&self, id: u64, at: LogPosition, commit: u64, former: &[RaftMember]) -> Epoch {
        let mut forks = self.forks.clone();
        // This member may be a learner that knows the fork points but has not yet received their
        // entries. Drop those beyond its log.
        forks.retain(|fork| fork.index <= at.index);
        forks.push(ForkPoint {
            epoch: self.id,
            index: at.index,
            term: at.term,
            commit,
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

    /// Returns whether this epoch provably holds every committed entry of another log. That log
    /// belongs to `epoch` and ends at `last`.
    ///
    /// If the log ends in the fork point's term, both logs are prefixes of one leader's log. A log
    /// that ends in an earlier term may differ anywhere after the commit index, and a later leader
    /// may have committed the differing entries (Raft paper, figure 8).
    pub fn covers(&self, epoch: u64, last: LogPosition) -> bool {
        let mut forks = self.forks.iter().filter(|fork| fork.epoch == epoch);
        forks.any(|fork| match last.term.cmp(&fork.term) {
            Ordering::Less => last.index <= fork.commit,
            Ordering::Equal => last.index <= fork.index,
            Ordering::Greater => false,
        })
    }

    /// Returns whether this epoch was forked from `epoch` in raft term `term`.
    ///
    /// If a log that this epoch covers ends in that term, it is a prefix of this epoch's log and is
    /// safe to erase. If it ends in an earlier term, the caller keeps a copy of it, because
    /// [`Epoch::covers`] then relies on no member having lost synced writes.
    pub fn was_forked_in(&self, epoch: u64, term: u64) -> bool {
        self.forks
            .iter()
            .any(|fork| fork.epoch == epoch && fork.term == term)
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
        // Epoch 2 keeps the log of epoch 1 up to index 10 (term 3), with commit index 4.
        let second = Epoch::new(1).fork(2, at(10, 3), 4, &[]);
        let third = second.fork(3, at(20, 5), 20, &[]);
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
    fn uncommitted_tail_does_not_cover_an_earlier_term() {
        let successor = Epoch::new(1).fork(2, at(2, 3), 1, &[]);
        assert!(successor.covers(1, at(1, 1)));
        assert!(!successor.covers(1, at(2, 2)));
    }

    #[test]
    fn forced_learner_drops_fork_points_beyond_its_log() {
        let second = Epoch::new(1).fork(2, at(10, 3), 10, &[]);
        assert!(!second.fork(3, at(9, 3), 9, &[]).covers(1, at(10, 3)));
    }

    #[test]
    fn lineage_is_bounded() {
        let epoch = (1..100).fold(Epoch::new(0), |epoch, id| {
            let member = RaftMember {
                addr: format!("m:{id}"),
                ..Default::default()
            };
            epoch.fork(id, at(id, 1), id, &[member])
        });
        assert_eq!(epoch.forks.len(), FORKS_MAX);
        assert_eq!(epoch.former_members.len(), FORMER_MEMBERS_MAX);
        assert!(epoch.covers(98, at(99, 1)));
    }
}
