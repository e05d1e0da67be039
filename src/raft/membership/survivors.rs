//! Offline comparison of the survivors of a lost quorum.
//!
//! The best survivor has the most up-to-date log, as in an election: it holds every committed
//! entry that any survivor holds.

use serde::Serialize;

use super::quorum;
use crate::storage::inspect::{Inspection, LogReport, Part};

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
