//! Making a group of one out of a member whose fellows are lost.
//!
//! The member's log gets entries that remove every other member, and they are taken for committed, with all
//! that the log held before: an entry whose outcome was not known is kept, because it may have been
//! acknowledged. Everything is one durable write, so a kill leaves the group as it was or a group of one;
//! doing it again changes nothing.
//!
//! A member that was restored from a backup becomes another one by the same step: it gets a raft ID that was
//! never used, and its old self is struck off with the others. Where the old group still lives, the two can
//! never be taken for each other.
//!
//! Which of several survivors a lost cluster is made anew from.
//!
//! The one whose log reaches furthest, as in an election: whatever a majority had acknowledged and any survivor
//! still holds, that one holds. Directories are compared and nothing is changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use prost::Message as _;
use raft::eraftpb::{Entry, EntryType, HardState};
use raft_engine::env::FileSystem;
use serde::Serialize;

use super::bootstrap::new_raft_id;
use super::quorum;
use crate::api::types::RaftMember;
use crate::api::{raftpb, time};
use crate::raft::convert::{self, ChangeKind};
use crate::storage::Membership;
use crate::storage::inspect::{Inspection, LogReport, Part};
use crate::storage::log::{Identity, LogError, RESTORED_MARKER, RaftLog};

/// Bytes of log entries read at a time.
const READ_BYTES: u64 = 1024 * 1024;

/// Why it was not done. Nothing is changed then.
#[derive(Debug, thiserror::Error)]
pub enum ForceError {
    #[error("there is no raft data here that a new cluster could be made of")]
    NoData,
    #[error("entry {index} of the raft log cannot be understood: {reason}")]
    Entry { index: u64, reason: String },
    #[error(transparent)]
    Log(#[from] LogError),
}

/// How it is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForceOptions<'a> {
    /// Where this member is reached from now on, `host:port`.
    pub addr: &'a str,
    /// Drop the entries whose outcome is not known instead of keeping them.
    pub discard_uncommitted: bool,
}

/// What was done.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forced {
    /// Raft IDs of the members that were struck off.
    pub removed: Vec<u64>,
    /// Entries of which it is not known whether they had been committed; they are kept unless they were to
    /// be discarded.
    pub uncertain: u64,
    /// Nothing had to be done.
    pub already: bool,
}

/// What would be done; nothing is changed by making one.
#[derive(Debug)]
pub struct ForcePlan {
    pub forced: Forced,
    /// This member.
    pub own: Identity,
    /// What is known of the present voters, by raft ID.
    pub members: BTreeMap<u64, RaftMember>,
    /// It was restored from a backup and becomes another member.
    restored: bool,
    entries: Vec<Entry>,
    hard_state: HardState,
}

/// Makes this member the only one. `membership` is that of the state machine, which has applied the log up to
/// `applied`.
pub fn force_new_cluster(
    log: &mut RaftLog,
    membership: &Membership,
    applied: u64,
    options: ForceOptions<'_>,
) -> Result<Forced, ForceError> {
    let plan = plan_force(log, membership, applied, options)?;
    let at = time::rfc3339_nano(&time::now());
    match plan.restored {
        true => log.refound(plan.own, &plan.entries, &plan.hard_state, &at)?,
        false => log.append_forced(&plan.entries, &plan.hard_state, &at)?,
    }
    Ok(plan.forced)
}

/// Works out what [`force_new_cluster`] would do.
pub fn plan_force<F: FileSystem>(
    log: &RaftLog<F>,
    membership: &Membership,
    applied: u64,
    options: ForceOptions<'_>,
) -> Result<ForcePlan, ForceError> {
    if log.last_index().max(applied) == 0 {
        return Err(ForceError::NoData);
    }
    let stored = log.identity().cloned().ok_or(ForceError::NoData)?;
    let restored = log.marker(RESTORED_MARKER)?.is_some();
    let own = match restored {
        true => another_self(stored, membership, options.addr),
        false => stored,
    };
    let mut hard_state = log.hard_state();
    let known = hard_state.commit.max(applied);
    let last = log.last_index().max(known);
    let end = match options.discard_uncommitted {
        true => known,
        false => last,
    };
    let (voters, members) = members_at(log, membership, applied, end)?;
    let own_addr = members.get(&own.raft_id).map(|own| own.addr.as_str());
    let changes = changes(&voters, &own, own_addr, options.addr);
    let removed: Vec<u64> = voters
        .iter()
        .copied()
        .filter(|id| *id != own.raft_id)
        .collect();
    let mut entries: Vec<Entry> = changes.iter().map(convert::conf_change_entry).collect();
    if entries.is_empty() && end < last {
        // Something has to take the place of what is cut off.
        entries.push(Entry::default());
    }
    for (entry, index) in entries.iter_mut().zip(end + 1..) {
        (entry.term, entry.index) = (hard_state.term, index);
    }
    hard_state.commit = end + entries.len() as u64;
    Ok(ForcePlan {
        forced: Forced {
            removed,
            uncertain: last - known,
            already: entries.is_empty(),
        },
        own,
        restored,
        members,
        entries,
        hard_state,
    })
}

/// The same node as a member that never was.
fn another_self(stored: Identity, membership: &Membership, addr: &str) -> Identity {
    let members = membership.members.iter().map(|member| member.raft_id);
    let mut used: BTreeSet<u64> = members.chain(membership.removed.iter().copied()).collect();
    used.insert(stored.raft_id);
    let mut raft_id = new_raft_id();
    while used.contains(&raft_id) {
        raft_id = new_raft_id();
    }
    let created = SystemTime::now().duration_since(UNIX_EPOCH);
    Identity {
        raft_id,
        address: addr.to_owned(),
        created_unix_s: created.map_or(stored.created_unix_s, |since| since.as_secs()),
        ..stored
    }
}

/// The voters, and what is known of them, once the log is applied up to `end`.
fn members_at<F: FileSystem>(
    log: &RaftLog<F>,
    membership: &Membership,
    applied: u64,
    end: u64,
) -> Result<(BTreeSet<u64>, BTreeMap<u64, RaftMember>), ForceError> {
    let mut voters: BTreeSet<u64> = membership.conf_state.voters.iter().copied().collect();
    voters.extend(&membership.conf_state.learners);
    let known = membership.members.iter().cloned();
    let mut members: BTreeMap<u64, RaftMember> =
        known.map(|member| (member.raft_id, member)).collect();
    let mut next = applied + 1;
    while next <= end {
        let entries = log.entries(next, end + 1, READ_BYTES)?;
        let Some(last) = entries.last() else { break };
        next = last.index + 1;
        let changes = entries.iter().filter(|entry| {
            entry.get_entry_type() == EntryType::EntryConfChange && !entry.data.is_empty()
        });
        for entry in changes {
            let (kind, change) =
                convert::decode_conf_change(entry.index, &entry.data).map_err(|error| {
                    ForceError::Entry {
                        index: entry.index,
                        reason: error.to_string(),
                    }
                })?;
            let id = change.node_id.unwrap_or_default();
            match kind {
                ChangeKind::Add | ChangeKind::AddLearner => voters.insert(id),
                ChangeKind::Remove => voters.remove(&id),
                ChangeKind::Update => false,
            };
            let member = RaftMember::decode(change.context.as_deref().unwrap_or_default());
            match (kind, member) {
                (ChangeKind::Remove, _) => drop(members.remove(&id)),
                (_, Ok(member)) => drop(members.insert(id, member)),
                (_, Err(_)) => {}
            }
        }
    }
    members.retain(|id, _| voters.contains(id));
    Ok((voters, members))
}

/// The changes that leave this member alone, at its present address.
fn changes(
    voters: &BTreeSet<u64>,
    own: &Identity,
    own_addr: Option<&str>,
    addr: &str,
) -> Vec<raftpb::ConfChange> {
    let change =
        |kind: raftpb::ConfChangeType, raft_id: u64, context: Option<Vec<u8>>| raftpb::ConfChange {
            id: Some(0),
            r#type: Some(kind as i32),
            node_id: Some(raft_id),
            context,
        };
    let member = RaftMember {
        raft_id: own.raft_id,
        node_id: own.node_id.clone(),
        addr: addr.to_owned(),
        status: None,
    };
    let others = voters.iter().filter(|id| **id != own.raft_id);
    let removals = others.map(|id| change(raftpb::ConfChangeType::ConfChangeRemoveNode, *id, None));
    let own_change = match voters.contains(&own.raft_id) {
        false => Some(raftpb::ConfChangeType::ConfChangeAddNode),
        true if own_addr != Some(addr) => Some(raftpb::ConfChangeType::ConfChangeUpdateNode),
        true => None,
    };
    let own_change = own_change.map(|kind| change(kind, own.raft_id, Some(member.encode_to_vec())));
    // First: no group is ever without a member.
    own_change.into_iter().chain(removals).collect()
}

/// What the comparison says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RecoveryPlan {
    pub survivors: Vec<Survivor>,
    /// Place of the one to start from.
    pub start_from: usize,
    /// Voters of the group as that one knows it, how many of them are here, and how many are needed to go on
    /// without a recovery.
    pub voters: usize,
    pub present: usize,
    pub needed: usize,
}

/// One directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Survivor {
    pub state_dir: String,
    pub node_id: String,
    pub raft_id: u64,
    pub last: u64,
    pub last_term: u64,
    /// Highest entry that it knows to be committed.
    pub commit: u64,
    /// Entries that would be lost if the cluster were made from this one.
    pub loses: u64,
}

/// Why directories cannot be compared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("no directory was given: name the state directories of all survivors")]
    Nothing,
    #[error("{dir} cannot be started from: {reason}")]
    Unusable { dir: String, reason: String },
    #[error("{dir} belongs to cluster {found}, {first_dir} to cluster {first}")]
    Cluster {
        dir: String,
        found: String,
        first_dir: String,
        first: String,
    },
    #[error(
        "{dir} and {other} are of one member, {raft_id:x}: name one of them, the original or its copy"
    )]
    Twice {
        dir: String,
        other: String,
        raft_id: u64,
    },
}

impl RecoveryPlan {
    /// Compares the directories of stopped managers.
    pub fn of(survivors: &[Inspection]) -> Result<RecoveryPlan, PlanError> {
        let mut found: Vec<Survivor> = Vec::with_capacity(survivors.len());
        let mut first: Option<(String, String)> = None;
        for survivor in survivors {
            let report = survivor.report();
            let dir = report.state_dir;
            let unusable = |reason: String| PlanError::Unusable {
                dir: dir.clone(),
                reason,
            };
            let log = match report.log {
                Part::Read(log) if report.verdict.usable => log,
                _ => return Err(unusable(report.verdict.text)),
            };
            let LogReport { member, .. } = log;
            let member = member.ok_or_else(|| unusable("no manager has used it".to_owned()))?;
            let (first_dir, cluster) =
                first.get_or_insert_with(|| (dir.clone(), member.cluster_id.clone()));
            if *cluster != member.cluster_id {
                return Err(PlanError::Cluster {
                    dir,
                    found: member.cluster_id,
                    first_dir: first_dir.clone(),
                    first: cluster.clone(),
                });
            }
            if let Some(other) = found.iter().find(|one| one.raft_id == member.raft_id) {
                return Err(PlanError::Twice {
                    dir,
                    other: other.state_dir.clone(),
                    raft_id: member.raft_id,
                });
            }
            found.push(Survivor {
                state_dir: dir,
                node_id: member.node_id,
                raft_id: member.raft_id,
                last: log.last,
                last_term: log.last_term,
                commit: log.commit,
                loses: 0,
            });
        }
        // Of equals the first one.
        let furthest = (0..found.len()).rev();
        let furthest = furthest.max_by_key(|at| (found[*at].last_term, found[*at].last));
        let start_from = furthest.ok_or(PlanError::Nothing)?;
        let best = &survivors[start_from];
        let last = found[start_from].last;
        for (one, inspection) in found.iter_mut().zip(survivors) {
            one.loses = last.saturating_sub(common(best, inspection, last.min(one.last)));
        }
        let voters: Vec<u64> = match best.report().database {
            Part::Read(db) => {
                let voters = db.members.iter().filter(|member| member.voter);
                voters.map(|member| member.raft_id).collect()
            }
            Part::Unreadable(_) => Vec::new(),
        };
        let present = found.iter().filter(|one| voters.contains(&one.raft_id));
        Ok(RecoveryPlan {
            present: present.count(),
            voters: voters.len(),
            needed: quorum(voters.len()),
            start_from,
            survivors: found,
        })
    }

    /// Whether the group can go on by itself, without losing anything.
    pub fn has_quorum(&self) -> bool {
        self.present >= self.needed
    }
}

/// The last entry that two logs have in common, up to `last`. Where both have an entry of the same term they are
/// the same up to there; what either has dropped was committed, and the other has it or had it.
fn common(one: &Inspection, other: &Inspection, last: u64) -> u64 {
    let first = one.first_index().max(other.first_index());
    let (mut same, mut beyond) = (first.saturating_sub(1), last + 1);
    while same + 1 < beyond {
        let middle = same + (beyond - same) / 2;
        let term = one.term_at(middle);
        match term.is_some() && term == other.term_at(middle) {
            true => same = middle,
            false => beyond = middle,
        }
    }
    same.min(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::recovery::{EngineOptions, Engines};
    use crate::storage::state_dir::StateDir;

    fn own() -> Identity {
        Identity {
            raft_id: 2,
            node_id: "n2".into(),
            cluster_id: "c".into(),
            address: "a:1".into(),
            created_unix_s: 0,
        }
    }

    fn kinds(voters: &[u64], own_addr: Option<&str>) -> Vec<(i32, u64)> {
        let voters = voters.iter().copied().collect();
        changes(&voters, &own(), own_addr, "a:1")
            .iter()
            .map(|change| (change.r#type(), change.node_id()))
            .map(|(kind, id)| (kind as i32, id))
            .collect()
    }

    #[test]
    fn only_this_member_is_left() {
        let (add, remove, update) = (0, 1, 2);
        assert_eq!(kinds(&[1, 2, 3], Some("a:1")), [(remove, 1), (remove, 3)]);
        assert_eq!(kinds(&[1, 3], None), [(add, 2), (remove, 1), (remove, 3)]);
        assert_eq!(kinds(&[2], Some("b:1")), [(update, 2)]);
        assert_eq!(kinds(&[2], Some("a:1")), []);
    }

    // 03-A18 and 03-A19 "from a restored backup" (the log)
    #[test]
    fn a_restored_member_becomes_another_one_in_one_step() {
        use crate::api::raftpb::ConfState;
        use crate::storage::log::{FORCED_MARKER, LogPosition};

        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let ring = crate::storage::testutil::ring();
        let mut log = Engines::open(&dir, &ring, &EngineOptions::default())
            .unwrap()
            .log;
        let at = LogPosition { index: 10, term: 4 };
        log.claim_restored(own(), at, 6, "a backup").unwrap();
        let membership = Membership {
            conf_state: ConfState {
                voters: vec![1, 2],
                ..Default::default()
            },
            members: Vec::new(),
            removed: vec![3],
        };
        let options = ForceOptions {
            addr: "b:1",
            discard_uncommitted: false,
        };
        let forced = force_new_cluster(&mut log, &membership, 10, options).unwrap();
        assert_eq!((forced.removed, forced.uncertain), (vec![1, 2], 0));
        let another = log.identity().cloned().unwrap();
        assert!(![1, 2, 3].contains(&another.raft_id));
        assert_eq!(
            (another.node_id.as_str(), another.address.as_str()),
            ("n2", "b:1")
        );
        assert_eq!(log.marker(RESTORED_MARKER).unwrap(), None);
        assert!(log.marker(FORCED_MARKER).unwrap().is_some());
        let state = log.hard_state();
        assert_eq!((state.term, state.commit), (6, 13));
        let entries = log.entries(11, 14, u64::MAX).unwrap();
        let ids: Vec<u64> = entries
            .iter()
            .map(|entry| convert::decode_conf_change(entry.index, &entry.data).unwrap())
            .map(|(_, change)| change.node_id())
            .collect();
        assert_eq!(ids, [another.raft_id, 1, 2]);
        // Once is enough.
        let again = force_new_cluster(&mut log, &membership, 10, options).unwrap();
        assert!(again.already);
        assert_eq!(log.identity(), Some(&another));
    }

    /// A log of member 2 in term 3: members 1 and 3 and itself were added, 4 came and went, then requests
    /// follow, of which those from `commit + 1` on have an unknown outcome.
    fn log(dir: &StateDir, requests: u64, commit: u64) -> RaftLog {
        let ring = crate::storage::testutil::ring();
        let options = EngineOptions::default();
        let mut log = Engines::open(dir, &ring, &options).unwrap().log;
        let member = |raft_id: u64| RaftMember {
            raft_id,
            node_id: format!("n{raft_id}"),
            addr: "a:1".into(),
            status: None,
        };
        let change = |kind: raftpb::ConfChangeType, raft_id: u64| {
            convert::conf_change_entry(&raftpb::ConfChange {
                id: Some(1),
                r#type: Some(kind as i32),
                node_id: Some(raft_id),
                context: Some(member(raft_id).encode_to_vec()),
            })
        };
        let add = raftpb::ConfChangeType::ConfChangeAddNode;
        let mut entries: Vec<Entry> = [1, 2, 3, 4].map(|id| change(add, id)).into();
        entries.push(change(raftpb::ConfChangeType::ConfChangeRemoveNode, 4));
        entries.extend((0..requests).map(|at| Entry {
            data: vec![at as u8; 8].into(),
            ..Entry::default()
        }));
        for (entry, index) in entries.iter_mut().zip(1..) {
            (entry.term, entry.index) = (3, index);
        }
        let hard_state = HardState {
            term: 3,
            commit,
            ..HardState::default()
        };
        log.claim(own(), &hard_state, &entries).unwrap();
        log.mark().unwrap();
        log
    }

    fn force(log: &mut RaftLog, discard_uncommitted: bool) -> Forced {
        let options = ForceOptions {
            addr: "a:1",
            discard_uncommitted,
        };
        force_new_cluster(log, &Membership::default(), 0, options).unwrap()
    }

    // The log only, a member that was removed before, an uncommitted tail, repeated, killed before
    // and after the one write.
    #[test]
    fn a_whole_log_is_made_a_group_of_one() {
        for (discard, last) in [(false, 12), (true, 10)] {
            let temp = tempfile::tempdir().unwrap();
            let dir = StateDir::open(temp.path()).unwrap();
            let mut log = log(&dir, 5, 8);
            let wanted = Forced {
                removed: vec![1, 3],
                uncertain: 2,
                already: false,
            };
            assert_eq!(force(&mut log, discard), wanted);
            let wanted = |log: &RaftLog| {
                assert_eq!(log.last_index(), last);
                assert_eq!((log.hard_state().commit, log.hard_state().term), (last, 3));
                let tail = log.entries(last - 1, last + 1, READ_BYTES).unwrap();
                let struck: Vec<_> = tail
                    .iter()
                    .map(|entry| convert::decode_conf_change(entry.index, &entry.data).unwrap())
                    .map(|(kind, change)| (kind, change.node_id()))
                    .collect();
                assert_eq!(struck, [(ChangeKind::Remove, 1), (ChangeKind::Remove, 3)]);
            };
            wanted(&log);
            // A second time there is nothing to do; nor at the next opening, which finds all in order.
            for _ in 0..2 {
                let again = force(&mut log, discard);
                assert_eq!((again.already, again.uncertain), (true, 0));
                wanted(&log);
                drop(log);
                let ring = crate::storage::testutil::ring();
                log = Engines::open(&dir, &ring, &EngineOptions::default())
                    .unwrap()
                    .log;
            }
        }
    }

    #[test]
    fn a_tail_is_cut_even_if_nobody_is_struck_off() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let mut log = log(&dir, 5, 8);
        let membership = Membership {
            members: vec![RaftMember {
                raft_id: 2,
                addr: "a:1".into(),
                ..Default::default()
            }],
            conf_state: raftpb::ConfState {
                voters: vec![2],
                ..Default::default()
            },
            ..Default::default()
        };
        let options = ForceOptions {
            addr: "a:1",
            discard_uncommitted: true,
        };
        let plan = plan_force(&log, &membership, 6, options).unwrap();
        assert_eq!((plan.forced.uncertain, plan.forced.already), (2, false));
        assert_eq!(log.last_index(), 10, "a plan changes nothing");
        force_new_cluster(&mut log, &membership, 6, options).unwrap();
        assert_eq!(log.last_index(), 9);
        let tail = log.entries(9, 10, READ_BYTES).unwrap();
        assert!(tail[0].data.is_empty());
    }

    #[test]
    fn an_empty_state_is_no_cluster() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let ring = crate::storage::testutil::ring();
        let options = EngineOptions::default();
        let mut log = Engines::open(&dir, &ring, &options).unwrap().log;
        log.claim(own(), &HardState::default(), &[]).unwrap();
        let options = ForceOptions {
            addr: "a:1",
            discard_uncommitted: false,
        };
        let refused = force_new_cluster(&mut log, &Membership::default(), 0, options);
        assert!(matches!(refused, Err(ForceError::NoData)), "{refused:?}");
    }

    // The log ends with changes of the group, of which the hard state on the disk knows some to be committed.
    #[test]
    fn changes_at_the_end_of_the_log_leave_exactly_one_member() {
        let everything = std::env::var("SWARM_TEST_SCALE").is_ok_and(|scale| scale == "1");
        for case in 0..16 * 5 * 2u64 {
            let (kinds, commit, discard) = (case % 16, 5 + case / 16 % 5, case / 80 == 1);
            if !everything && !(case % 16 + commit).is_multiple_of(4) {
                continue;
            }
            let temp = tempfile::tempdir().unwrap();
            let dir = StateDir::open(temp.path()).unwrap();
            let mut log = log(&dir, 0, 5);
            let tail = (0..4u64).map(|at| {
                let (kind, raft_id) = match kinds >> at & 1 {
                    0 => (raftpb::ConfChangeType::ConfChangeAddNode, 10 + at),
                    _ => (
                        raftpb::ConfChangeType::ConfChangeRemoveNode,
                        [1, 3, 2, 10][at as usize],
                    ),
                };
                let mut entry = convert::conf_change_entry(&raftpb::ConfChange {
                    id: Some(9),
                    r#type: Some(kind as i32),
                    node_id: Some(raft_id),
                    context: None,
                });
                (entry.term, entry.index) = (3, 6 + at);
                entry
            });
            let mut hard_state = log.hard_state();
            hard_state.commit = commit;
            log.append(&tail.collect::<Vec<_>>(), Some(&hard_state))
                .unwrap();
            force(&mut log, discard);
            let (last, commit) = (log.last_index(), log.hard_state().commit);
            assert_eq!(commit, last, "case {case}");
            let (voters, _) = members_at(&log, &Membership::default(), 0, last).unwrap();
            assert_eq!(voters, BTreeSet::from([2]), "case {case}");
        }
    }
}
