//! Who belongs to the group: raft IDs, node IDs, addresses, and the IDs that may never return.
//!
//! The book follows the committed configuration changes in log order. It is pure: deciding what a change
//! means for the network or for the library is the caller's work. Processing a change twice has the
//! effect of processing it once, because a member replays its log after a crash.
//!
//! The quorum rule: how many members a group needs, and whether a change leaves it enough.
//!
//! Everybody who counts members asks here: the guards of promotion, demotion and removal, the texts about a lost
//! quorum, the tools. A change is allowed if, after it, a majority of the members can be reached now; a
//! newcomer counts as reachable once it was dialled.

pub mod bootstrap;
pub(super) mod conf_change;
pub(super) mod recovery;
pub(super) mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prost::Message as _;

use super::convert::ChangeKind;
use super::error::RaftError;
use crate::api::raftpb;
use crate::api::types::RaftMember;

/// The members and the removed IDs at one point of the log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Members {
    members: BTreeMap<u64, RaftMember>,
    removed: BTreeSet<u64>,
}

/// What a processed change did to the book.
#[derive(Debug, Clone, PartialEq)]
pub enum Outcome {
    Added(RaftMember),
    /// The member's address changed.
    Moved(RaftMember),
    Removed(u64),
    Unchanged,
}

impl Members {
    pub fn new(members: Vec<RaftMember>, removed: Vec<u64>) -> Members {
        let members = members.into_iter().map(|member| (member.raft_id, member));
        Members {
            members: members.collect(),
            removed: removed.into_iter().collect(),
        }
    }

    /// All members by raft ID.
    pub fn members(&self) -> impl Iterator<Item = &RaftMember> {
        self.members.values()
    }

    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    pub fn member(&self, raft_id: u64) -> Option<&RaftMember> {
        self.members.get(&raft_id)
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }

    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub fn is_removed(&self, raft_id: u64) -> bool {
        self.removed.contains(&raft_id)
    }

    /// Whether `raft_id` is the only member.
    pub fn is_alone(&self, raft_id: u64) -> bool {
        self.members.len() == 1 && self.members.contains_key(&raft_id)
    }

    /// The verdict that the change's proposer receives. The change is processed either way.
    pub fn validate(&self, kind: ChangeKind, change: &raftpb::ConfChange) -> Result<(), RaftError> {
        let id = change.node_id.unwrap_or_default();
        if self.is_removed(id) {
            return Err(RaftError::IdRemoved);
        }
        let known = self.members.contains_key(&id);
        match kind {
            ChangeKind::Add if known => Err(RaftError::IdExists),
            ChangeKind::Update | ChangeKind::Remove if !known => Err(RaftError::IdNotFound),
            ChangeKind::Remove => Ok(()),
            ChangeKind::Add | ChangeKind::Update => decode_member(change)
                .map(|_| ())
                .ok_or(RaftError::CannotUnmarshalConfig),
        }
    }

    /// Processes a committed change.
    pub fn process(&mut self, kind: ChangeKind, change: &raftpb::ConfChange) -> Outcome {
        let id = change.node_id.unwrap_or_default();
        if id == 0 {
            return Outcome::Unchanged;
        }
        match kind {
            ChangeKind::Remove => self.remove(id),
            ChangeKind::Add | ChangeKind::Update => match decode_member(change) {
                Some(member) if !self.is_removed(id) => self.put(kind, id, member),
                _ => Outcome::Unchanged,
            },
        }
    }

    fn put(&mut self, kind: ChangeKind, id: u64, mut member: RaftMember) -> Outcome {
        member.raft_id = id;
        member.status = None;
        match self.members.get(&id) {
            None if kind == ChangeKind::Update => Outcome::Unchanged,
            None => {
                self.members.insert(id, member.clone());
                Outcome::Added(member)
            }
            // An address never moves from one node to another under the same raft ID.
            Some(known) if kind == ChangeKind::Update && known.node_id != member.node_id => {
                Outcome::Unchanged
            }
            Some(known) if *known == member => Outcome::Unchanged,
            Some(_) => {
                self.members.insert(id, member.clone());
                Outcome::Moved(member)
            }
        }
    }

    /// The ID is struck off for ever, even if it never was a member.
    fn remove(&mut self, id: u64) -> Outcome {
        self.removed.insert(id);
        match self.members.remove(&id) {
            Some(_) => Outcome::Removed(id),
            None => Outcome::Unchanged,
        }
    }
}

fn decode_member(change: &raftpb::ConfChange) -> Option<RaftMember> {
    RaftMember::decode(change.context.as_deref().unwrap_or_default()).ok()
}

/// How many of so many members have to agree.
pub const fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// Members of a group, and how many of them can be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuorumStatus {
    pub members: usize,
    pub reachable: usize,
}

impl QuorumStatus {
    /// Counts members by whether they can be reached; who asks counts as reachable.
    pub fn of(members: impl IntoIterator<Item = bool>) -> QuorumStatus {
        let none = QuorumStatus {
            members: 0,
            reachable: 0,
        };
        members.into_iter().fold(none, QuorumStatus::with)
    }

    /// With one more member.
    #[must_use]
    pub fn with(self, reachable: bool) -> QuorumStatus {
        QuorumStatus {
            members: self.members + 1,
            reachable: self.reachable + usize::from(reachable),
        }
    }

    pub const fn needed(self) -> usize {
        quorum(self.members)
    }

    /// Whether the group can go on.
    pub const fn holds(self) -> bool {
        self.reachable >= self.needed()
    }
}

impl fmt::Display for QuorumStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let QuorumStatus { members, reachable } = self;
        write!(
            f,
            "{members} managers, {reachable} reachable, {} needed",
            self.needed()
        )
    }
}

/// Why a member must stay: too few reachable ones would remain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("without it {reachable} managers are reachable, {needed} are needed")]
pub struct Shortage {
    /// Reachable members without the one in question.
    pub reachable: usize,
    /// How many of them the group needs.
    pub needed: usize,
}

/// Whether enough reachable members remain without `raft_id`. `members` are all members, each
/// with whether it can be reached; who asks counts as reachable.
pub fn check_removal(
    members: impl IntoIterator<Item = (u64, bool)>,
    raft_id: u64,
) -> Result<(), Shortage> {
    let rest = members.into_iter().filter(|(id, _)| *id != raft_id);
    let rest = QuorumStatus::of(rest.map(|(_, reachable)| reachable));
    match rest.holds() {
        true => Ok(()),
        false => Err(Shortage {
            reachable: rest.reachable,
            needed: rest.needed(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(raft_id: u64, addr: &str) -> RaftMember {
        RaftMember {
            raft_id,
            node_id: format!("node{raft_id}"),
            addr: addr.into(),
            status: None,
        }
    }

    fn change(id: u64, addr: &str) -> raftpb::ConfChange {
        raftpb::ConfChange {
            node_id: Some(id),
            context: Some(member(id, addr).encode_to_vec()),
            ..Default::default()
        }
    }

    #[test]
    fn changes_are_idempotent() {
        let mut book = Members::default();
        let add = change(1, "a:1");
        assert_eq!(
            book.process(ChangeKind::Add, &add),
            Outcome::Added(member(1, "a:1"))
        );
        assert_eq!(book.process(ChangeKind::Add, &add), Outcome::Unchanged);
        let update = change(1, "b:1");
        assert_eq!(
            book.process(ChangeKind::Update, &update),
            Outcome::Moved(member(1, "b:1"))
        );
        assert_eq!(
            book.process(ChangeKind::Update, &update),
            Outcome::Unchanged
        );
        assert_eq!(book.process(ChangeKind::Remove, &add), Outcome::Removed(1));
        assert_eq!(book.process(ChangeKind::Remove, &add), Outcome::Unchanged);
        assert!(book.is_empty() && book.is_removed(1));
    }

    #[test]
    fn a_removed_id_never_returns() {
        let mut book = Members::new(Vec::new(), vec![1]);
        assert_eq!(
            book.validate(ChangeKind::Add, &change(1, "a:1")),
            Err(RaftError::IdRemoved)
        );
        book.process(ChangeKind::Add, &change(1, "a:1"));
        assert!(book.is_empty());
    }

    #[test]
    fn verdicts() {
        let book = Members::new(vec![member(1, "a:1")], Vec::new());
        let verdict = |kind, change: &raftpb::ConfChange| book.validate(kind, change);
        assert_eq!(
            verdict(ChangeKind::Add, &change(1, "a:1")),
            Err(RaftError::IdExists)
        );
        for kind in [ChangeKind::Update, ChangeKind::Remove] {
            assert_eq!(verdict(kind, &change(2, "b:1")), Err(RaftError::IdNotFound));
        }
        let mut garbled = change(2, "b:1");
        garbled.context = Some(vec![0xff]);
        assert_eq!(
            verdict(ChangeKind::Add, &garbled),
            Err(RaftError::CannotUnmarshalConfig)
        );
        assert_eq!(verdict(ChangeKind::Add, &change(2, "b:1")), Ok(()));
    }

    #[test]
    fn an_update_for_another_node_changes_nothing() {
        let mut book = Members::new(vec![member(1, "a:1")], Vec::new());
        let mut foreign = member(1, "b:1");
        foreign.node_id = "other".into();
        let mut update = change(1, "b:1");
        update.context = Some(foreign.encode_to_vec());
        assert_eq!(
            book.process(ChangeKind::Update, &update),
            Outcome::Unchanged
        );
        assert_eq!(book.member(1), Some(&member(1, "a:1")));
    }

    #[test]
    fn quorum_rule() {
        // (members, down, removed, allowed).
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
            let members = (1..=count).map(|id| (id, !down.contains(&id)));
            let verdict = check_removal(members, removed);
            assert_eq!(
                verdict.is_ok(),
                allowed,
                "{count} members, {down:?} down, removing {removed}: {verdict:?}"
            );
        }
        let shortage = check_removal([(1, true), (2, false), (3, true)], 3).unwrap_err();
        assert_eq!((shortage.reachable, shortage.needed), (1, 2));
    }

    // The rule is exact, for removals and for additions: a majority of those who are members afterwards can be
    // reached.
    #[test]
    fn a_majority_remains_after_every_change_that_is_allowed() {
        for count in 1..=7u64 {
            for up in 1..=count {
                let members = || (1..=count).map(|id| (id, id <= up));
                let tally = QuorumStatus::of(members().map(|(_, reachable)| reachable));
                for removed in 1..=count {
                    let (rest, rest_up) = (count - 1, up - u64::from(removed <= up));
                    let majority = rest > 0 && 2 * rest_up > rest;
                    let verdict = check_removal(members(), removed);
                    assert_eq!(
                        verdict.is_ok(),
                        majority,
                        "{count}, {up} up, without {removed}"
                    );
                }
                for newcomer in [false, true] {
                    let majority = 2 * (up + u64::from(newcomer)) > count + 1;
                    let verdict = tally.with(newcomer).holds();
                    assert_eq!(verdict, majority, "{count}, {up} up, {newcomer}");
                    // Whoever was dialled never costs a group its quorum, with however many down.
                    assert!(verdict || !newcomer || !tally.holds());
                }
            }
        }
        let after = QuorumStatus::of([true, true, false]).with(true);
        assert_eq!(after.to_string(), "4 managers, 3 reachable, 3 needed");
    }
}
