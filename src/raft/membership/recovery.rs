//! Forced recovery: turning one member, or a restored backup, into a group of one.
//!
//! The member takes a new raft ID and a new epoch (the ID of a raft history), and appends entries
//! that add the new ID and remove all old ones. The whole log is then marked committed. Entries
//! beyond the known commit index are kept, because they may have been acknowledged. All of this is
//! one atomic write.

use raft::eraftpb::Entry;
use raft_engine::env::FileSystem;

use super::Members;
use super::bootstrap::new_raft_id;
use super::epoch::new_epoch_id;
use crate::api::types::RaftMember;
use crate::raft::convert::{self, ChangeKind, ConvertError};
use crate::raft::storage::has_diverged_marker;
use crate::storage::Membership;
use crate::storage::inspect::Inspection;
use crate::storage::log::{Identity, LogError, LogPosition, RESTORED_MARKER, RaftLog};

/// A failed forced recovery. The log is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ForceError {
    /// The log has no member identity or no committed entry.
    #[error("no raft data to recover")]
    NoData,
    /// The log ends before the entry that added this member.
    #[error("this manager had not caught up after joining, so it lacks acknowledged writes")]
    Incomplete,
    /// A configuration change is malformed.
    #[error(transparent)]
    Entry(#[from] ConvertError),
    /// The log cannot be read or written.
    #[error(transparent)]
    Log(#[from] LogError),
}

/// The effect that a forced recovery would have.
#[derive(Debug)]
pub struct ForcePlan {
    /// The current identity of this member.
    pub identity: Identity,
    /// The last entry of the log.
    pub last: LogPosition,
    /// The voters and learners at the end of the log, including this member.
    pub members: Vec<RaftMember>,
    /// The number of entries beyond the known commit index.
    pub uncertain_entries: u64,
    /// Whether a consistency check found that this member's state differs from a majority's.
    pub is_diverged: bool,
    /// Whether the kept entries reach this member's admission, or come from a restored backup.
    is_complete: bool,
}

impl ForcePlan {
    /// Plans a recovery without writing. `membership` is the configuration at index `applied`.
    pub fn new<F: FileSystem>(
        log: &RaftLog<F>,
        membership: &Membership,
        applied: u64,
    ) -> Result<ForcePlan, ForceError> {
        let committed = log.hard_state().commit.max(applied);
        let identity = log.identity().ok_or(ForceError::NoData)?;
        if committed == 0 {
            return Err(ForceError::NoData);
        }
        let last = log.last_index().max(committed);

        // A joiner receives the group's log from the start. Until that log mentions the joiner, it
        // lacks writes that were acknowledged before the join.
        let members = members_at_end(log, membership, applied)?;
        let is_complete = members.member(identity.raft_id).is_some()
            || members.is_removed(identity.raft_id)
            || log.marker(RESTORED_MARKER)?.is_some();

        Ok(ForcePlan {
            identity: identity.clone(),
            last: LogPosition {
                index: last,
                term: log.term(last)?,
            },
            members: members.members().cloned().collect(),
            uncertain_entries: last - committed,
            is_diverged: has_diverged_marker(log)?,
            is_complete,
        })
    }

    /// Fails if the member stopped while it replayed its group's log. That prefix is a valid state,
    /// but may be arbitrarily old. [`ForcePlan::execute`] makes this check too.
    pub(crate) fn check_complete(&self) -> Result<(), ForceError> {
        if self.is_complete {
            Ok(())
        } else {
            Err(ForceError::Incomplete)
        }
    }

    /// Makes this manager, at `addr`, the only member of a new epoch. A `detached` epoch has no
    /// predecessors, so it does not fence the members of the original group.
    pub fn execute(&self, log: &mut RaftLog, addr: &str, detached: bool) -> Result<(), ForceError> {
        self.check_complete()?;

        // The new raft ID also ends the restrictions that are bound to the old one, such as a
        // fence.
        let old = &self.identity;
        let identity = Identity::new(new_raft_id(), &old.node_id, &old.cluster_id, addr);
        let own = RaftMember {
            raft_id: identity.raft_id,
            node_id: identity.node_id.clone(),
            addr: addr.to_owned(),
            status: None,
        };

        let mut epoch = log.epoch()?.fork(new_epoch_id(), &self.members);
        if detached {
            epoch.predecessors.clear();
        }

        // No quorum is left to commit the change of members, so write it as already committed.
        let mut hard_state = log.hard_state();
        let entries = fork_entries(&own, &self.members, self.last.index, hard_state.term);
        hard_state.commit = self.last.index + entries.len() as u64;
        Ok(log.fork(identity, &epoch, &entries, &hard_state)?)
    }
}

/// Returns whether a stopped manager was told that its state differs from the majority's.
pub fn is_diverged(dir: &Inspection) -> bool {
    dir.log()
        .is_ok_and(|log| matches!(has_diverged_marker(log), Ok(true)))
}

/// Returns whether a manager stopped before it had caught up with the group that it was joining.
/// Returns false if its data is unreadable.
pub fn is_incomplete(dir: &Inspection) -> bool {
    let (Ok(log), Some((applied, membership))) = (dir.log(), dir.applied_membership()) else {
        return false;
    };

    let result = ForcePlan::new(log, &membership, applied).and_then(|plan| plan.check_complete());
    matches!(result, Err(ForceError::NoData | ForceError::Incomplete))
}

/// Returns the entries after index `after` that replace the members `old` with `own`. The addition
/// comes first, because raft-rs rejects a configuration without voters.
pub(crate) fn fork_entries(
    own: &RaftMember,
    old: &[RaftMember],
    after: u64,
    term: u64,
) -> Vec<Entry> {
    let removals = old.iter().map(|member| (ChangeKind::Remove, member));
    let changes = std::iter::once((ChangeKind::Add, own)).chain(removals);
    changes
        .zip(after + 1..)
        .map(|((kind, member), index)| Entry {
            term,
            index,
            ..convert::conf_change_entry(&convert::conf_change(0, kind, member))
        })
        .collect()
}

/// Returns the configuration at the end of the log, given the `membership` at index `applied`.
pub(crate) fn members_at_end<F: FileSystem>(
    log: &RaftLog<F>,
    membership: &Membership,
    applied: u64,
) -> Result<Members, ForceError> {
    let mut members = Members::from(membership);
    for (_, entry) in log.read_each(applied + 1..=log.last_index()) {
        members.apply_entry(&entry?)?;
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::HardState;

    use super::*;
    use crate::api::raftpb::{ConfChange, ConfChangeType};
    use crate::raft::storage::LogStore as _;
    use crate::storage::dir::state_dir::StateDir;
    use crate::storage::{RaftStoreOptions, RaftStores, testutil};

    fn open(dir: &StateDir) -> RaftLog {
        RaftStores::open(dir, &testutil::ring(), &RaftStoreOptions::default())
            .unwrap()
            .log
    }

    /// Creates the log of member 2. In `changes`, `n` adds raft ID `n` and `-n` removes it.
    fn create_log(dir: &StateDir, changes: &[i64], commit: u64) -> RaftLog {
        let entry = |(id, index): (&i64, u64)| {
            let kind = if *id > 0 {
                ConfChangeType::ConfChangeAddNode
            } else {
                ConfChangeType::ConfChangeRemoveNode
            };
            let change = ConfChange {
                r#type: Some(kind as i32),
                node_id: Some(id.unsigned_abs()),
                ..Default::default()
            };
            Entry {
                term: 3,
                index,
                ..convert::conf_change_entry(&change)
            }
        };
        let entries: Vec<Entry> = changes.iter().zip(1..).map(entry).collect();

        let identity = Identity {
            raft_id: 2,
            node_id: "n2".into(),
            cluster_id: "c".into(),
            address: "a:1".into(),
            created_unix_s: 0,
        };

        let mut log = open(dir);
        log.claim(
            identity,
            &HardState {
                term: 3,
                commit,
                ..Default::default()
            },
            &entries,
        )
        .unwrap();
        log.update_watermark().unwrap();
        log
    }

    #[test]
    fn recovery_leaves_one_new_member_in_a_new_epoch() {
        let changes = [1, 2, 3, 4, -4, 5, -2, 6, -1];
        let no_members = Membership::default();
        for commit in [2, 5, 9] {
            let temp = tempfile::tempdir().unwrap();
            let dir = StateDir::open(temp.path()).unwrap();
            let mut log = create_log(&dir, &changes, commit);
            let plan = ForcePlan::new(&log, &no_members, 0).unwrap();
            assert_eq!(plan.uncertain_entries, 9 - commit);
            plan.execute(&mut log, "b:1", false).unwrap();
            drop(log);

            let log = open(&dir);
            assert_eq!(log.hard_state().commit, log.last_index());
            let members = members_at_end(&log, &no_members, 0).unwrap();
            let members = Vec::from_iter(members.members());
            let [only] = &members[..] else {
                panic!("{members:?}")
            };
            assert_ne!(only.raft_id, 2);
            assert_eq!(
                (only.raft_id, &*only.addr),
                (log.identity().unwrap().raft_id, "b:1")
            );
            assert!(log.epoch().unwrap().succeeds(0));
        }
    }

    #[test]
    fn log_that_ends_before_the_admission_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let mut log = create_log(&StateDir::open(temp.path()).unwrap(), &[1, 3], 2);
        let plan = ForcePlan::new(&log, &Membership::default(), 0).unwrap();
        let result = plan.execute(&mut log, "b:1", false);
        assert!(matches!(result, Err(ForceError::Incomplete)));
        assert_eq!(log.last_index(), 2);
    }

    #[test]
    fn divergence_mark_survives_a_restart_but_not_a_recovery() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        create_log(&dir, &[1, 2, 3], 3).mark_diverged().unwrap();

        let mut log = open(&dir);
        let plan = ForcePlan::new(&log, &Membership::default(), 0).unwrap();
        assert!(plan.is_diverged);

        plan.execute(&mut log, "b:1", false).unwrap();
        assert!(!log.is_marked_diverged().unwrap());
    }

    #[test]
    fn empty_log_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let plan = ForcePlan::new(&create_log(&dir, &[], 0), &Membership::default(), 0);
        assert!(matches!(plan, Err(ForceError::NoData)), "{plan:?}");
    }

    #[test]
    fn restored_backup_needs_no_admission_and_may_start_detached() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let mut log = create_log(&dir, &[1, 3], 2);
        log.set_marker(RESTORED_MARKER, Some("yes")).unwrap();

        let plan = ForcePlan::new(&log, &Membership::default(), 0).unwrap();
        plan.execute(&mut log, "b:1", /* detached */ true).unwrap();
        assert!(log.epoch().unwrap().is_detached());
    }

    #[test]
    fn lost_position_survives_a_restart_but_not_a_recovery() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let lost = LogPosition { index: 20, term: 4 };
        create_log(&dir, &[1, 2, 3], 3)
            .set_lost_position(lost)
            .unwrap();

        let mut log = open(&dir);
        assert_eq!(log.lost_position(), Ok(lost));
        log.set_lost_position(LogPosition::default()).unwrap();
        assert_eq!(log.lost_position(), Ok(LogPosition::default()));

        log.set_lost_position(lost).unwrap();
        let plan = ForcePlan::new(&log, &Membership::default(), 0).unwrap();
        plan.execute(&mut log, "b:1", false).unwrap();
        assert_eq!(log.lost_position(), Ok(LogPosition::default()));
    }
}
