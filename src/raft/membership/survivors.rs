//! Offline comparison of the managers that survive a loss of quorum.
//!
//! The best survivor has the most up-to-date log, as in an election: it holds every committed
//! entry that any survivor holds. It is recommended unless its database is corrupt and another
//! survivor's is intact.

use serde::Serialize;

use super::quorum;
use super::recovery::{ForceError, ForcePlan};
use crate::storage::inspect::{Inspection, Part};
use crate::storage::is_quarantined_copy;

/// The result of comparing survivors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RecoveryPlan {
    pub survivors: Vec<Survivor>,
    /// The reason why each directory that is not among the `survivors` cannot be used.
    pub unusable: Vec<String>,
    /// The index in `survivors` of the recommended one.
    pub start_from: usize,
    /// The number of voters in the best survivor's configuration.
    pub voters: usize,
    /// The number of those voters among the survivors.
    pub present: usize,
    /// The size of a quorum.
    pub needed: usize,
}

/// A summary of one state directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Survivor {
    pub state_dir: String,
    pub node_id: String,
    pub raft_id: u64,
    /// The index of the last log entry.
    pub last: u64,
    pub last_term: u64,
    /// The known commit index.
    pub commit: u64,
    /// The number of the best survivor's entries that a recovery from this one would lose.
    pub loses: u64,
    /// The corruption found in the database's table files, if any.
    pub corruption: Option<String>,
}

/// The reason why directories cannot be compared.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("no raft data found; name the state directories of all survivors")]
    Empty,
    #[error(
        "{dir} and {first_dir} belong to different recovery epochs; compare them with `swarm-db diff`"
    )]
    Epoch { dir: String, first_dir: String },
    #[error("cannot recover from {dir}: {reason}")]
    Unusable { dir: String, reason: String },
    #[error("{}", .0.join("\n"))]
    NoneUsable(Vec<String>),
    #[error(
        "{dir} is unusable, but may hold later entries than any usable directory. To keep them, \
         restore a `swarm-db backup` of it (try `--without-log` if that fails). To give them up, \
         plan again with only {}",
        usable.join(" ")
    )]
    UnusableIsLater { dir: String, usable: Vec<String> },
    #[error("{dir} belongs to cluster {found}, {first_dir} to cluster {first}")]
    Cluster {
        dir: String,
        found: String,
        first_dir: String,
        first: String,
    },
    #[error("{dir} and {other} are copies of one member, {raft_id:x}; name only one of them")]
    Duplicate {
        dir: String,
        other: String,
        raft_id: u64,
    },
}

impl RecoveryPlan {
    /// Compares the directories of stopped managers, which must be distinct members of one epoch or
    /// of predecessors that it covers. Those that are unusable are skipped, unless a recovery would
    /// need one of them.
    pub fn of(directories: &[Inspection]) -> Result<RecoveryPlan, PlanError> {
        if directories.is_empty() {
            return Err(PlanError::Empty);
        }
        let mut survivors: Vec<&Inspection> = Vec::new();
        let mut summaries: Vec<Survivor> = Vec::new();
        let (mut skipped, mut skip_reasons) = (Vec::new(), Vec::new());
        let mut first: Option<(String, String)> = None;
        for survivor in directories {
            let report = survivor.report();
            let dir = report.state_dir;
            let unusable = |reason: String| PlanError::Unusable {
                dir: dir.clone(),
                reason,
            };
            let member = match &report.log {
                Part::Read(log) => log.member.clone(),
                Part::Unreadable(_) => None,
            };
            if let Some(member) = &member {
                let (first_dir, cluster) =
                    first.get_or_insert_with(|| (dir.clone(), member.cluster_id.clone()));
                if *cluster != member.cluster_id {
                    return Err(PlanError::Cluster {
                        dir,
                        found: member.cluster_id.clone(),
                        first_dir: first_dir.clone(),
                        first: cluster.clone(),
                    });
                }
            }
            let usable = match (report.log, member) {
                _ if !report.startup.usable => Err(report.startup.text),
                (Part::Unreadable(reason), _) => Err(reason),
                _ if is_incomplete(survivor) => {
                    Err("it had not caught up after joining".to_owned())
                }
                (_, None) => Err("no manager has used it".to_owned()),
                (Part::Read(log), Some(member)) => Ok((log, member)),
            };
            let (log, member) = match usable {
                Ok(usable) => usable,
                Err(reason) => {
                    skip_reasons.push(unusable(reason).to_string());
                    skipped.push(survivor);
                    continue;
                }
            };
            survivors.push(survivor);
            if let Some(other) = summaries
                .iter()
                .find(|survivor| survivor.raft_id == member.raft_id)
            {
                return Err(PlanError::Duplicate {
                    dir,
                    other: other.state_dir.clone(),
                    raft_id: member.raft_id,
                });
            }
            let corruption = survivor.table_corruption();
            let corruption = corruption.map_err(|error| unusable(error.to_string()))?;
            summaries.push(Survivor {
                state_dir: dir,
                node_id: member.node_id,
                raft_id: member.raft_id,
                last: log.last,
                last_term: log.last_term,
                commit: log.commit,
                loses: 0,
                corruption,
            });
        }
        // `max_by_key` returns the last maximum, so reverse to prefer the first survivor in a tie.
        let positions = (0..summaries.len()).rev();
        let log_end = |at: &usize| (summaries[*at].last_term, summaries[*at].last);
        let most_recent = positions.clone().max_by_key(log_end);
        let Some(most_recent) = most_recent else {
            return Err(PlanError::NoneUsable(skip_reasons));
        };
        let intact = positions.filter(|at| summaries[*at].corruption.is_none());
        let start_from = intact.max_by_key(log_end).unwrap_or(most_recent);
        let best = survivors[most_recent];
        if let Some(at) = survivors.iter().position(|dir| !is_comparable(dir, best)) {
            return Err(PlanError::Epoch {
                dir: summaries[at].state_dir.clone(),
                first_dir: summaries[most_recent].state_dir.clone(),
            });
        }
        let last = summaries[most_recent].last;
        for (survivor, inspection) in summaries.iter_mut().zip(&survivors) {
            survivor.loses =
                last.saturating_sub(last_common_index(best, inspection, last.min(survivor.last)));
        }
        let voters: Vec<u64> = match best.report().database {
            Part::Read(db) => {
                let voters = db.members.iter().filter(|member| member.voter);
                voters.map(|member| member.raft_id).collect()
            }
            Part::Unreadable(_) => Vec::new(),
        };
        // A restored backup or a quarantined copy cannot resume as the member that it came from.
        let present = summaries.iter().zip(&survivors);
        let present = present.filter(|(summary, survivor)| {
            let is_copy = survivor.is_backup() || is_quarantined_copy(survivor.dir().path());
            voters.contains(&summary.raft_id) && survivor.epoch() == best.epoch() && !is_copy
        });
        let plan = RecoveryPlan {
            present: present.count(),
            voters: voters.len(),
            needed: quorum(voters.len()),
            start_from,
            survivors: summaries,
            unusable: skip_reasons,
        };
        // Terms alone do not decide, because the directories may be from two sides of a split brain.
        let (term, index) = best.last_known_entry();
        let may_be_later = |dir: &&Inspection| {
            let (other_term, other_index) = dir.last_known_entry();
            other_term > term || other_index > index
        };
        match skipped.into_iter().find(may_be_later) {
            Some(dir) if !plan.has_quorum() => {
                let usable = plan.survivors.into_iter().map(|dir| dir.state_dir);
                Err(PlanError::UnusableIsLater {
                    dir: dir.report().state_dir,
                    usable: usable.collect(),
                })
            }
            _ => Ok(plan),
        }
    }

    /// Returns whether the survivors form a quorum and need no recovery.
    pub fn has_quorum(&self) -> bool {
        self.present >= self.needed
    }
}

/// Returns whether a manager stopped before it had caught up with the group that it was joining.
/// Returns false if its data is unreadable.
pub fn is_incomplete(dir: &Inspection) -> bool {
    let (Ok(log), Some((applied, membership))) = (dir.log(), dir.applied_membership()) else {
        return false;
    };
    let plan = ForcePlan::new(log, &membership, applied, false);
    let result = plan.and_then(|plan| plan.check_complete());
    matches!(result, Err(ForceError::NoData | ForceError::Incomplete))
}

/// Returns whether `dir` is in the epoch of `best`, or has a log that this epoch covers.
fn is_comparable(dir: &Inspection, best: &Inspection) -> bool {
    let epoch = best.log().ok().and_then(|log| log.epoch().ok());
    match (epoch, dir.epoch(), dir.log()) {
        (Some(epoch), Some(id), Ok(log)) => epoch.id == id || epoch.covers(id, log.last()),
        _ => false,
    }
}

/// Returns the last index, up to `last`, at which two logs match. Equal terms at an index imply
/// equal prefixes, which allows a binary search. Compacted entries are committed, so they match.
fn last_common_index(survivor: &Inspection, other: &Inspection, last: u64) -> u64 {
    let first = survivor.first_index().max(other.first_index());
    let (mut matching, mut differing) = (first.saturating_sub(1), last + 1);
    while matching + 1 < differing {
        let middle = matching + (differing - matching) / 2;
        let term = survivor.term_at(middle);
        if term.is_some() && term == other.term_at(middle) {
            matching = middle
        } else {
            differing = middle
        }
    }
    matching.min(last)
}
