//! Recovery epochs.
//!
//! A forced recovery forks the history of a cluster, and each branch is an epoch. No epoch outranks
//! another: if the newer one won, one forced manager could overrule a healthy majority.

use crate::api::admin::{FormerMember, Predecessor};
use crate::api::types::RaftMember;

pub(crate) use crate::api::admin::Epoch;

/// The most predecessors, and the most former members, that an epoch lists. The oldest are dropped.
const LINEAGE_MAX: usize = 16;

/// Returns a random epoch ID. It is never 0, which denotes a group that Docker Engines created.
pub(crate) fn new_epoch_id() -> u64 {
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

    /// Returns the successor epoch `id`. `former` are the members that the recovery removes.
    #[must_use]
    pub(crate) fn fork(&self, id: u64, former: &[RaftMember]) -> Epoch {
        let mut predecessors = self.predecessors.clone();
        predecessors.push(Predecessor { id: self.id });
        predecessors.drain(..predecessors.len().saturating_sub(LINEAGE_MAX));

        let mut former_members = self.former_members.clone();
        former_members.retain(|old| former.iter().all(|new| new.addr != old.addr));
        former_members.extend(former.iter().map(|member| FormerMember {
            node_id: member.node_id.clone(),
            addr: member.addr.clone(),
        }));
        former_members.drain(..former_members.len().saturating_sub(LINEAGE_MAX));
        Epoch {
            id,
            predecessors,
            former_members,
        }
    }

    /// Returns whether this epoch is a backup that was started beside its live cluster.
    pub(crate) fn is_detached(&self) -> bool {
        self.predecessors.is_empty() && !self.former_members.is_empty()
    }

    /// Returns whether one or more forced recoveries lead from `epoch` to this one.
    pub(crate) fn succeeds(&self, epoch: u64) -> bool {
        self.predecessors.iter().any(|earlier| earlier.id == epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lineage_is_bounded() {
        let epoch = (1..100).fold(Epoch::new(0), |epoch, id| {
            let member = RaftMember {
                addr: format!("m:{id}"),
                ..Default::default()
            };
            epoch.fork(id, &[member])
        });
        assert_eq!(epoch.former_members.len(), LINEAGE_MAX);
        let succeeded = (0..=100).filter(|id| epoch.succeeds(*id));
        assert!(succeeded.eq(83..99));
    }
}
