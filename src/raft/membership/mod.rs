//! The group's configuration and the quorum rule. See `docs/design/membership.md`.
//!
//! `transport::admission` adds a joining manager as a learner, and `learners` promotes it.

pub(crate) mod bootstrap;
pub(super) mod conf_change;
pub mod contact;
pub(crate) mod epoch;
pub(crate) mod fence;
pub(super) mod learners;
pub(crate) mod recovery;
pub(crate) mod start_mode;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};

use super::error::RaftError;
use crate::api::admin::{MemberStatus, StatusResponse};
use crate::api::raftpb;
use crate::api::types::RaftMember;
use crate::raft::convert::{ChangeKind, ConvertError, decode_conf_change};
use crate::storage::Membership;

/// The voters, learners and removed raft IDs at one log index.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Members {
    members: BTreeMap<u64, RaftMember>,
    /// The subset of `members` that does not vote.
    learners: BTreeSet<u64>,
    removed: BTreeSet<u64>,
}

impl From<&Membership> for Members {
    fn from(stored: &Membership) -> Members {
        Members {
            learners: stored.conf_state.learners.iter().copied().collect(),
            ..Members::new(stored.members.clone(), stored.removed.clone())
        }
    }
}

impl Members {
    /// Creates a configuration without learners.
    pub fn new(voters: Vec<RaftMember>, removed: Vec<u64>) -> Members {
        Members {
            members: voters
                .into_iter()
                .map(|member| (member.raft_id, member))
                .collect(),
            learners: BTreeSet::new(),
            removed: removed.into_iter().collect(),
        }
    }

    /// Returns the form that the state machine stores.
    pub(crate) fn to_membership(&self) -> Membership {
        Membership {
            conf_state: raftpb::ConfState {
                voters: self.voters().collect(),
                learners: self.learners().collect(),
                auto_leave: Some(false),
                ..Default::default()
            },
            members: self.members().cloned().collect(),
            removed: self.removed().collect(),
        }
    }

    /// Returns all voters and learners, ordered by raft ID.
    pub fn members(&self) -> impl Iterator<Item = &RaftMember> {
        self.members.values()
    }

    /// Returns the voters' raft IDs in ascending order.
    pub(crate) fn voters(&self) -> impl Iterator<Item = u64> {
        self.members
            .keys()
            .copied()
            .filter(|id| !self.is_learner(*id))
    }

    /// Returns the learners' raft IDs in ascending order.
    pub(crate) fn learners(&self) -> impl Iterator<Item = u64> {
        self.learners.iter().copied()
    }

    /// Returns the raft IDs that can never be used again.
    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    /// Returns the voter or learner with this raft ID.
    pub fn member(&self, raft_id: u64) -> Option<&RaftMember> {
        self.members.get(&raft_id)
    }

    /// Returns the number of voters and learners.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(crate) fn is_voter(&self, raft_id: u64) -> bool {
        self.members.contains_key(&raft_id) && !self.is_learner(raft_id)
    }

    pub(crate) fn is_learner(&self, raft_id: u64) -> bool {
        self.learners.contains(&raft_id)
    }

    pub(crate) fn is_removed(&self, raft_id: u64) -> bool {
        self.removed.contains(&raft_id)
    }

    /// Returns whether `raft_id` is the only voter. There may be learners.
    pub(crate) fn is_sole_voter(&self, raft_id: u64) -> bool {
        self.voters().eq([raft_id])
    }

    /// Checks whether a change may be proposed.
    pub fn validate(&self, kind: ChangeKind, raft_id: u64) -> Result<(), RaftError> {
        if self.is_removed(raft_id) {
            return Err(RaftError::IdRemoved);
        }

        let exists = self.members.contains_key(&raft_id);
        match kind {
            ChangeKind::AddLearner if exists => Err(RaftError::IdExists),
            ChangeKind::Add if self.is_voter(raft_id) => Err(RaftError::IdExists),
            ChangeKind::Update | ChangeKind::Remove if !exists => Err(RaftError::IdNotFound),
            ChangeKind::Remove if self.is_sole_voter(raft_id) => Err(RaftError::CannotRemoveMember),
            _ => Ok(()),
        }
    }

    /// Applies `entry` if it is a configuration change, and then returns the new membership.
    pub(crate) fn apply_entry(
        &mut self,
        entry: &Entry,
    ) -> Result<Option<Membership>, ConvertError> {
        if entry.entry_type == EntryType::EntryNormal || entry.data.is_empty() {
            return Ok(None);
        }
        let (kind, change) = decode_conf_change(entry.index, &entry.data)?;
        self.apply_change(kind, &change);
        Ok(Some(self.to_membership()))
    }

    /// Applies a committed change, idempotently. `Add` adds a voter or promotes a learner. Returns
    /// whether the set of voters or learners changed.
    pub(crate) fn apply_change(&mut self, kind: ChangeKind, change: &raftpb::ConfChange) -> bool {
        let raft_id = change.node_id();
        if raft_id == raft::INVALID_ID || self.is_removed(raft_id) {
            return false;
        }

        if kind == ChangeKind::Remove {
            self.removed.insert(raft_id);
            self.learners.remove(&raft_id);
            return self.members.remove(&raft_id).is_some();
        }

        let Ok(member) = RaftMember::decode(change.context()) else {
            return false;
        };
        let member = RaftMember {
            raft_id,
            status: None,
            ..member
        };

        // Add a voter or a learner, promote a learner, or update an address. Changes that fit no
        // case are ignored.
        let is_reconfigured = match (self.members.get(&raft_id), kind) {
            (None, ChangeKind::Add) => true,
            (None, ChangeKind::AddLearner) => self.learners.insert(raft_id),
            (Some(_), ChangeKind::Add) if self.is_learner(raft_id) => {
                self.learners.remove(&raft_id)
            }
            // Only the address changes: a raft ID never moves to another node.
            (Some(old), _) if old.node_id == member.node_id => false,
            _ => return false,
        };
        self.members.insert(raft_id, member);
        is_reconfigured
    }
}

/// Returns the size of a majority of `voters`.
pub const fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// The number of voters, of reachable voters, and of voters needed for a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub struct QuorumStatus {
    pub voters: usize,
    pub reachable: usize,
    pub needed: usize,
}

impl QuorumStatus {
    /// Counts voters, given whether each is reachable.
    pub fn of(voters: impl IntoIterator<Item = bool>) -> QuorumStatus {
        let voters: Vec<bool> = voters.into_iter().collect();
        QuorumStatus {
            voters: voters.len(),
            reachable: voters.iter().filter(|reachable| **reachable).count(),
            needed: quorum(voters.len()),
        }
    }

    /// Returns whether a quorum is reachable.
    pub const fn has_quorum(self) -> bool {
        self.reachable >= self.needed
    }
}

/// Returns whether the group can rely on a voter to store entries and, if needed, to lead.
pub fn is_healthy(voter: &MemberStatus) -> bool {
    voter.reachable && !voter.stalled && !voter.damaged
}

/// Returns how many more managers may fail. The result is negative if the healthy voters are no
/// quorum.
pub fn failure_tolerance(status: &StatusResponse) -> i64 {
    let voters = status.members.iter().filter(|member| !member.learner);
    let needed = quorum(voters.clone().count());
    let healthy = voters.filter(|voter| is_healthy(voter)).count();
    healthy as i64 - needed as i64
}

impl From<&StatusResponse> for QuorumStatus {
    fn from(status: &StatusResponse) -> QuorumStatus {
        let voters = status.members.iter().filter(|member| !member.learner);
        QuorumStatus::of(voters.map(|voter| voter.reachable))
    }
}

impl fmt::Display for QuorumStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} reachable, {} needed",
            self.reachable, self.voters, self.needed
        )
    }
}

/// A voter as seen by [`check_removal`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Voter {
    pub raft_id: u64,
    pub reachable: bool,
    /// Whether the voter reports a full disk, or corrupt, diverged or rolled-back data.
    pub faulty: bool,
}

/// A removal that would leave no quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct QuorumShortage {
    /// The remaining voters that count towards the quorum.
    pub reachable: usize,
    /// The remaining voters that are reachable, but do not count because they are faulty.
    pub faulty: usize,
    /// The size of a quorum after the removal.
    pub needed: usize,
}

impl fmt::Display for QuorumShortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "without it {} managers are reachable, {} are needed",
            self.reachable, self.needed
        )?;
        match self.faulty {
            0 => Ok(()),
            faulty => write!(
                f,
                ", not counting {faulty} with a full disk or corrupt data; see `swarmctl cluster \
                 status`"
            ),
        }
    }
}

/// Checks that a reachable quorum remains without `raft_id`.
///
/// A removed voter gives up its data, which may be the last intact copy. Faulty voters therefore do
/// not count, with one exception: a voter that is itself down or faulty can be replaced as long as
/// a healthy voter remains.
pub(crate) fn check_removal(
    voters: impl IntoIterator<Item = Voter>,
    raft_id: u64,
) -> Result<(), QuorumShortage> {
    let (removed, remaining): (Vec<_>, Vec<_>) = voters
        .into_iter()
        .partition(|voter| voter.raft_id == raft_id);

    let is_healthy = |voter: &Voter| voter.reachable && !voter.faulty;
    let counts_faulty = !removed.iter().any(is_healthy) && remaining.iter().any(is_healthy);
    let reachable = remaining.iter().filter(|voter| voter.reachable);
    let (faulty, counted): (Vec<&Voter>, Vec<_>) =
        reachable.partition(|voter| voter.faulty && !counts_faulty);

    let needed = quorum(remaining.len());
    if counted.len() >= needed {
        return Ok(());
    }
    Err(QuorumShortage {
        reachable: counted.len(),
        faulty: faulty.len(),
        needed,
    })
}

#[cfg(test)]
mod tests {
    use super::ChangeKind::{Add, AddLearner, Remove, Update};
    use super::*;
    use crate::raft::convert::conf_change;

    fn member(raft_id: u64, node_id: &str, addr: &str) -> RaftMember {
        RaftMember {
            raft_id,
            node_id: node_id.into(),
            addr: addr.into(),
            status: None,
        }
    }

    #[test]
    fn changes_are_idempotent() {
        let (old, moved) = (member(1, "n", "a:1"), member(1, "n", "b:1"));
        let mut members = Members::default();
        let other = member(1, "other", "c:1");
        // Each change, whether it reconfigures the group, and the member and its vote afterwards.
        for (kind, member, reconfigures, stored, is_voter) in [
            (Update, &old, false, None, false),
            (AddLearner, &old, true, Some(&old), false),
            (Update, &moved, false, Some(&moved), false),
            (Add, &moved, true, Some(&moved), true),
            (AddLearner, &moved, false, Some(&moved), true),
            (Update, &other, false, Some(&moved), true),
            (Remove, &moved, true, None, false),
            (Add, &old, false, None, false),
        ] {
            let change = conf_change(0, kind, member);
            assert_eq!(members.apply_change(kind, &change), reconfigures);
            assert!(!members.apply_change(kind, &change));
            assert_eq!((members.member(1), members.is_voter(1)), (stored, is_voter));
            assert_eq!(Members::from(&members.to_membership()), members);
        }
    }

    #[test]
    fn invalid_changes_are_rejected() {
        // Raft ID 1 is a voter, 2 a learner, 3 removed and 4 unknown.
        let mut members = Members::new(vec![member(1, "voter", "a:1")], vec![3]);
        members.apply_change(
            AddLearner,
            &conf_change(0, AddLearner, &member(2, "learner", "b:1")),
        );
        for (kind, raft_id, expected) in [
            (Add, 1, Err(RaftError::IdExists)),
            (Remove, 1, Err(RaftError::CannotRemoveMember)),
            (AddLearner, 2, Err(RaftError::IdExists)),
            (Add, 2, Ok(())),
            (Remove, 2, Ok(())),
            (AddLearner, 3, Err(RaftError::IdRemoved)),
            (Update, 4, Err(RaftError::IdNotFound)),
            (Remove, 4, Err(RaftError::IdNotFound)),
        ] {
            assert_eq!(
                members.validate(kind, raft_id),
                expected,
                "{kind:?} {raft_id}"
            );
        }
    }

    fn voter(raft_id: u64, reachable: bool) -> Voter {
        Voter {
            raft_id,
            reachable,
            faulty: false,
        }
    }

    #[test]
    fn healthy_voter_is_not_removed_in_favour_of_faulty_ones() {
        let faulty = |raft_id| Voter {
            faulty: true,
            ..voter(raft_id, true)
        };
        let shortage = check_removal([voter(1, true), faulty(2)], 1).unwrap_err();
        assert_eq!((shortage.reachable, shortage.faulty), (0, 1));
        assert!(check_removal([voter(1, false), faulty(2), faulty(3)], 1).is_err());
        // A voter that is faulty or down can still be replaced.
        assert_eq!(
            check_removal([voter(1, true), faulty(2), faulty(3)], 3),
            Ok(())
        );
        assert_eq!(
            check_removal([voter(1, true), faulty(2), voter(3, false)], 3),
            Ok(())
        );
    }

    #[test]
    fn removal_needs_a_reachable_quorum() {
        // Group size, unreachable members, member to remove, and whether that is allowed.
        let cases: [(u64, &[u64], u64, bool); 10] = [
            (3, &[2, 3], 2, false),
            (3, &[2, 3], 1, false),
            (3, &[2], 2, true),
            (3, &[2], 3, false),
            (3, &[], 2, true),
            (2, &[], 1, true),
            (2, &[], 2, true),
            (1, &[], 1, false),
            (5, &[5], 4, true),
            (5, &[4, 5], 3, false),
        ];
        for (count, down, removed, allowed) in cases {
            let members = (1..=count).map(|id| voter(id, !down.contains(&id)));
            let result = check_removal(members, removed);
            assert_eq!(
                result.is_ok(),
                allowed,
                "{count} members, {down:?} down, removing {removed}: {result:?}"
            );
        }
        let shortage =
            check_removal([voter(1, true), voter(2, false), voter(3, true)], 3).unwrap_err();
        assert_eq!((shortage.reachable, shortage.needed), (1, 2));
    }

    #[test]
    fn allowed_changes_leave_a_reachable_majority() {
        for count in 1..=7u64 {
            for up in 1..=count {
                let members = || (1..=count).map(|id| voter(id, id <= up));
                let status = QuorumStatus::of(members().map(|voter| voter.reachable));
                for removed in 1..=count {
                    let (remaining, remaining_up) = (count - 1, up - u64::from(removed <= up));
                    let majority = remaining > 0 && 2 * remaining_up > remaining;
                    let result = check_removal(members(), removed);
                    assert_eq!(
                        result.is_ok(),
                        majority,
                        "{count}, {up} up, without {removed}"
                    );
                }
                for joiner_is_up in [false, true] {
                    let majority = 2 * (up + u64::from(joiner_is_up)) > count + 1;
                    let voters = members().map(|voter| voter.reachable);
                    let result = QuorumStatus::of(voters.chain([joiner_is_up])).has_quorum();
                    assert_eq!(result, majority, "{count}, {up} up, {joiner_is_up}");
                    // Adding a reachable voter never costs the quorum.
                    assert!(result || !joiner_is_up || !status.has_quorum());
                }
            }
        }
        let after = QuorumStatus::of([true, true, false, true]);
        assert_eq!(after.to_string(), "3 of 4 reachable, 3 needed");
    }

    #[test]
    fn change_without_a_raft_id_or_a_readable_member_is_ignored() {
        let unreadable = raftpb::ConfChange {
            context: Some(vec![0xff]),
            ..conf_change(0, Add, &member(1, "n", "a:1"))
        };
        for change in [conf_change(0, Add, &member(0, "n", "a:1")), unreadable] {
            let mut members = Members::default();
            assert!(!members.apply_change(Add, &change));
            assert!(members.is_empty());
        }
    }

    #[test]
    fn only_healthy_voters_add_to_the_failure_tolerance() {
        let healthy = MemberStatus {
            reachable: true,
            ..MemberStatus::default()
        };
        let rows: [(_, fn(&mut MemberStatus), _); 5] = [
            ("healthy", |_| {}, 1),
            ("unreachable", |third| third.reachable = false, 0),
            ("stalled", |third| third.stalled = true, 0),
            ("damaged", |third| third.damaged = true, 0),
            ("learner", |third| third.learner = true, 0),
        ];
        for (case, change, tolerance) in rows {
            let mut status = StatusResponse {
                members: vec![healthy.clone(); 3],
                ..StatusResponse::default()
            };
            change(&mut status.members[2]);
            assert_eq!(failure_tolerance(&status), tolerance, "{case}");
        }
    }
}
