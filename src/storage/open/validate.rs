//! The consistency check between RocksDB, the raft log and the watermark, a file that records a
//! lower bound on the durable end of the log. The check performs no I/O.
//!
//! With A = applied index, T = last compacted index, L = last index and C = commit index:
//!
//! | Condition | Result |
//! |---|---|
//! | A < T | error: the database lost compacted entries |
//! | a snapshot install at A is unfinished | reset the log to A |
//! | L < max(A, C, watermark) | error: the log lost its tail |
//! | the term at A or at the watermark differs | error: the log has a different history |
//! | the watermark is unreadable, or the hard state has too low a term | error: records were lost |
//! | otherwise | start with commit = max(C, A), since C is persisted lazily |

use crate::storage::log::scan::Corruption;
use crate::storage::log::{LogPosition, Watermark};

/// The persisted state to validate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiskState {
    /// The last entry that the database has applied.
    pub applied: LogPosition,
    /// The position of an installed snapshot for which the log may not have been reset yet.
    pub installing: Option<LogPosition>,
    /// The last compacted entry of the log.
    pub truncated: LogPosition,
    /// The last entry of the log.
    pub last: LogPosition,
    /// Term of the log's entry at the applied index, if the log has it.
    pub term_at_applied: Option<u64>,
    pub hard_state_term: u64,
    pub commit: u64,
    /// The watermark, or the error from reading its file.
    pub watermark: Result<Watermark, String>,
    /// Term of the log's entry at the watermark, if the log has it.
    pub term_at_watermark: Option<u64>,
}

/// The action to take at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OpenAction {
    /// Start with this commit index.
    Start {
        commit: u64,
    },
    /// Reset the log to this position, then start.
    FinishInstall {
        at: LogPosition,
    },
    Refuse(ValidationError),
}

/// The reason raft data failed validation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValidationError {
    #[error("log file {0}")]
    Corruption(Corruption),
    #[error(
        "the log has lost its tail: it ends at entry {last}, but entry {expected} was \
         {evidence}"
    )]
    TailLost {
        last: u64,
        /// The highest index known to have existed.
        expected: u64,
        /// How that is known: the entry was "applied", "committed" or "written and synced".
        evidence: &'static str,
    },
    #[error(
        "the log holds entry {index} of term {log_term}, but {evidence} says term {expected_term}"
    )]
    TermMismatch {
        index: u64,
        log_term: u64,
        expected_term: u64,
        /// The source of `expected_term`: "the database" or "the watermark".
        evidence: &'static str,
    },
    #[error(
        "the log's term is {term}, but term {expected} was reached: its newest records are lost"
    )]
    TermLost { term: u64, expected: u64 },
    #[error("cannot read the log watermark ({0})")]
    NoWatermark(String),
    #[error(
        "the database ends at entry {applied}, but the log is compacted up to entry \
         {truncated}"
    )]
    DatabaseBehind { applied: u64, truncated: u64 },
    #[error("the log has no member identity, but data is present")]
    NoIdentity,
    #[error("raft/db/ACTIVE is missing or unreadable ({0}), but the log is in use")]
    NoDatabase(String),
    #[error(
        "it belongs to cluster {found}, but this node's certificate to cluster {expected}; use the \
         state directory of that cluster, or an empty one"
    )]
    OtherCluster { found: String, expected: String },
    #[error("raft/FORMAT {0}")]
    Format(String),
    #[error(
        "raft/FORMAT says format {found}, this version knows format {supported}; start the version \
         that wrote it"
    )]
    UnsupportedVersion { found: u32, supported: u32 },
}

/// Fails if the database lacks entries that the log no longer holds.
pub(crate) fn check_database_reaches_log(
    applied: LogPosition,
    truncated: LogPosition,
) -> Result<(), ValidationError> {
    if applied.index < truncated.index {
        return Err(ValidationError::DatabaseBehind {
            applied: applied.index,
            truncated: truncated.index,
        });
    }
    Ok(())
}

/// Chooses the startup action.
pub(crate) fn validate(disk: &DiskState) -> OpenAction {
    if let Err(rejection) = check_database_reaches_log(disk.applied, disk.truncated) {
        return OpenAction::Refuse(rejection);
    }
    if disk.installing == Some(disk.applied) && disk.truncated != disk.applied {
        return OpenAction::FinishInstall { at: disk.applied };
    }
    match find_loss(disk) {
        Some(rejection) => OpenAction::Refuse(rejection),
        None => OpenAction::Start {
            commit: disk.commit.max(disk.applied.index),
        },
    }
}

/// Returns the first evidence that the log is incomplete or has a different history.
fn find_loss(disk: &DiskState) -> Option<ValidationError> {
    let watermark = match &disk.watermark {
        Ok(watermark) => watermark,
        Err(reason) => return Some(ValidationError::NoWatermark(reason.clone())),
    };

    // The log must reach the highest index that is known to have existed.
    let (expected, evidence) = [
        (disk.applied.index, "applied"),
        (disk.commit, "committed"),
        (watermark.last.index, "written and synced"),
    ]
    .into_iter()
    .max_by_key(|(index, _)| *index)?;
    if disk.last.index < expected {
        return Some(ValidationError::TailLost {
            last: disk.last.index,
            expected,
            evidence,
        });
    }

    // An entry with the same index but another term belongs to a different history.
    let comparisons = [
        (disk.term_at_applied, disk.applied, "the database"),
        (disk.term_at_watermark, watermark.last, "the watermark"),
    ];
    for (log_term, expected, evidence) in comparisons {
        if let Some(log_term) = log_term
            && log_term != expected.term
        {
            return Some(ValidationError::TermMismatch {
                index: expected.index,
                log_term,
                expected_term: expected.term,
                evidence,
            });
        }
    }

    // The term must not have gone back either, or this member could vote twice in one term.
    let expected = watermark.hard_state_term.max(disk.last.term);
    (disk.hard_state_term < expected).then_some(ValidationError::TermLost {
        term: disk.hard_state_term,
        expected,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(index: u64, term: u64) -> LogPosition {
        LogPosition { index, term }
    }

    /// Log of entries 11..=20 of term 2, applied up to 15, committed 18, watermark at 19.
    fn healthy() -> DiskState {
        DiskState {
            applied: LogPosition { index: 15, term: 2 },
            installing: None,
            truncated: position(10, 1),
            last: position(20, 2),
            term_at_applied: Some(2),
            hard_state_term: 3,
            commit: 18,
            watermark: Ok(Watermark {
                last: position(19, 2),
                hard_state_term: 3,
            }),
            term_at_watermark: Some(2),
        }
    }

    fn error_after(change: impl FnOnce(&mut DiskState)) -> ValidationError {
        let mut disk = healthy();
        change(&mut disk);
        match validate(&disk) {
            OpenAction::Refuse(rejection) => rejection,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn lagging_commit_index_is_raised_to_the_applied_one() {
        assert_eq!(validate(&healthy()), OpenAction::Start { commit: 18 });
        let lagging = DiskState {
            commit: 3,
            ..healthy()
        };
        assert_eq!(validate(&lagging), OpenAction::Start { commit: 15 });
    }

    #[test]
    fn lost_tail_is_detected_from_any_source() {
        let tail_lost = |expected, evidence| ValidationError::TailLost {
            last: 20,
            expected,
            evidence,
        };
        assert_eq!(
            error_after(|disk| disk.applied.index = 21),
            tail_lost(21, "applied")
        );
        assert_eq!(
            error_after(|disk| disk.commit = 22),
            tail_lost(22, "committed")
        );
        let error = error_after(|disk| {
            disk.watermark = Ok(Watermark {
                last: position(23, 2),
                hard_state_term: 3,
            });
        });
        assert_eq!(error, tail_lost(23, "written and synced"));
    }

    #[test]
    fn term_mismatch_lost_term_and_missing_watermark_are_rejected() {
        assert!(matches!(
            error_after(|disk| disk.term_at_applied = Some(1)),
            ValidationError::TermMismatch {
                index: 15,
                log_term: 1,
                expected_term: 2,
                ..
            }
        ));
        assert!(matches!(
            error_after(|disk| disk.term_at_watermark = Some(3)),
            ValidationError::TermMismatch {
                index: 19,
                log_term: 3,
                ..
            }
        ));
        assert!(matches!(
            error_after(|disk| disk.hard_state_term = 2),
            ValidationError::TermLost {
                term: 2,
                expected: 3
            }
        ));
        assert_eq!(
            error_after(|disk| disk.last.term = 4),
            ValidationError::TermLost {
                term: 3,
                expected: 4
            }
        );
        assert!(matches!(
            error_after(|disk| disk.watermark = Err("gone".into())),
            ValidationError::NoWatermark(_)
        ));
    }

    #[test]
    fn database_behind_compacted_log_is_unrecoverable() {
        let rejection = error_after(|disk| disk.applied = LogPosition { index: 9, term: 1 });
        assert_eq!(
            rejection,
            ValidationError::DatabaseBehind {
                applied: 9,
                truncated: 10
            }
        );
    }

    #[test]
    fn log_is_reset_only_for_an_unfinished_snapshot_install() {
        let snapshot = LogPosition { index: 50, term: 4 };
        let mut disk = DiskState {
            applied: snapshot,
            installing: Some(snapshot),
            term_at_applied: None,
            ..healthy()
        };
        assert_eq!(
            validate(&disk),
            OpenAction::FinishInstall {
                at: position(50, 4)
            }
        );
        disk.installing = Some(LogPosition { index: 49, term: 4 });
        assert!(matches!(
            validate(&disk),
            OpenAction::Refuse(ValidationError::TailLost { .. })
        ));
        // Once the log has been reset there is nothing left to finish.
        disk.installing = Some(snapshot);
        (disk.truncated, disk.last) = (position(50, 4), position(50, 4));
        (disk.hard_state_term, disk.term_at_applied) = (4, Some(4));
        assert_eq!(validate(&disk), OpenAction::Start { commit: 50 });
    }

    #[test]
    fn fully_compacted_log_is_valid() {
        let disk = DiskState {
            applied: LogPosition { index: 20, term: 2 },
            truncated: position(20, 2),
            term_at_applied: Some(2),
            term_at_watermark: None,
            ..healthy()
        };
        assert_eq!(validate(&disk), OpenAction::Start { commit: 20 });
    }
}
