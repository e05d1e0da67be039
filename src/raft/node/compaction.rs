//! What the raft thread does beside consensus: keeping the log short, marking how far it reaches.
//!
//! How long the raft log is kept.
//!
//! The log exists to bring followers up to date and to replay what the object store lost in a crash.
//! Once the object store holds an entry durably, and no follower is likely to need it, it may go. Here
//! is only the arithmetic; the raft thread acts on it.

use std::time::{Duration, Instant};

use raft::StateRole;

use super::Node;
use super::inbox::Progress;
use crate::api::types::RaftConfig;
use crate::raft::apply::Task;
use crate::raft::error::Fatal;
use crate::raft::storage::{DiskError, LogStore};

/// Time between two looks at the log's size, and between two marks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time between two purges of log files.
const PURGE_EVERY: Duration = Duration::from_secs(60);

/// State of the upkeep.
pub(crate) struct Upkeep {
    pub life: LogLife,
    /// Bytes of log above which it is compacted early.
    pub log_bytes_max: u64,
    next_look: Instant,
    next_purge: Instant,
    above_ceiling: bool,
    /// Something was written since the last mark.
    unmarked: bool,
}

impl Upkeep {
    pub fn new(life: LogLife, log_bytes_max: u64) -> Upkeep {
        let now = Instant::now();
        Upkeep {
            life,
            log_bytes_max,
            next_look: now,
            next_purge: now + PURGE_EVERY,
            above_ceiling: false,
            unmarked: true,
        }
    }

    /// The log was written.
    pub fn wrote(&mut self) {
        self.unmarked = true;
    }

    pub fn waits_for_sync(&self) -> bool {
        self.life.is_waiting()
    }
}

impl<L: LogStore> Node<L> {
    /// Once per tick.
    pub(super) fn keep_up(&mut self, now: Instant) -> Result<(), Fatal> {
        self.look_at_space(now);
        if now >= self.upkeep.next_look {
            self.upkeep.next_look = now + LOOK_EVERY;
            let size = self.raw.store().log().size_bytes();
            self.upkeep.above_ceiling = size > self.upkeep.log_bytes_max;
            self.mark();
        }
        if now >= self.upkeep.next_purge {
            self.purge(now)?;
        }
        Ok(())
    }

    /// Marks how far the log reaches. The mark only helps to notice damage, so a failure can wait.
    fn mark(&mut self) {
        if !self.upkeep.unmarked {
            return;
        }
        match self.raw.mut_store().log_mut().mark() {
            Ok(()) => self.upkeep.unmarked = false,
            Err(error) => tracing::warn!(%error, "cannot mark the end of the raft log"),
        }
    }

    /// Starts a compaction when one is due, and finishes it once the state machine is durable.
    pub(crate) fn compact(&mut self, progress: &Progress) -> Result<(), Fatal> {
        let retention = progress.retention;
        let first = self.raw.store().log().first_index();
        let above = self.upkeep.above_ceiling;
        if let Some(target) = self.upkeep.life.synced(progress.synced, retention, first) {
            let target = match above {
                true => target,
                false => target.min(self.sent_to_all()),
            };
            if target >= first {
                let compacted = self.raw.mut_store().compact(target);
                check(compacted)?;
                tracing::debug!(target, "raft log compacted");
                self.purge(Instant::now())?;
            }
        }
        if self.upkeep.life.start(progress.applied, retention, above) {
            self.send_task(Task::Sync)?;
        }
        Ok(())
    }

    /// The last entry that no member within reach has yet to be sent. One that is given the whole state needs what was
    /// written meanwhile: without it that state would be of no use, and the next one neither.
    fn sent_to_all(&self) -> u64 {
        let raft = &self.raw.raft;
        let members = raft.prs().iter().filter(|(id, progress)| {
            let is_active = self.outbox.is_active(**id);
            raft.state == StateRole::Leader && is_active.unwrap_or(progress.recent_active)
        });
        let sent = members.map(|(_, progress)| progress.next_idx.saturating_sub(1));
        sent.min().unwrap_or(u64::MAX)
    }

    fn purge(&mut self, now: Instant) -> Result<(), Fatal> {
        self.upkeep.next_purge = now + PURGE_EVERY;
        let purged = self.raw.mut_store().log_mut().purge();
        check(purged)
    }
}

/// A full disk can wait: the same is tried again later. Anything else ends the member.
fn check(result: Result<(), DiskError>) -> Result<(), Fatal> {
    match result {
        Ok(()) => Ok(()),
        Err(DiskError::Full(reason)) => {
            tracing::warn!(%reason, "upkeep of the raft log postponed");
            Ok(())
        }
        Err(DiskError::Broken(reason)) => Err(Fatal::Log(reason)),
    }
}

/// Applied entries between two compactions when the cluster object does not say.
pub const SNAPSHOT_INTERVAL: u64 = 10_000;
/// Entries kept for followers that are slightly behind.
pub const SLOW_FOLLOWER_ENTRIES: u64 = 500;
/// Entries between two compactions while the log is above its ceiling. Few, because an entry may have
/// 1.5 MiB: a batch of many changes fills the log with few entries.
const CEILING_INTERVAL: u64 = 100;
/// Entries that are kept for slow followers then.
const CEILING_SLOW_ENTRIES: u64 = 50;

/// The settings in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Applied entries between two compactions; 0 leaves compaction to the size ceiling.
    pub interval: u64,
    /// Newest applied entries that are kept.
    pub slow: u64,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention {
            interval: SNAPSHOT_INTERVAL,
            slow: SLOW_FOLLOWER_ENTRIES,
        }
    }
}

impl From<&RaftConfig> for Retention {
    /// A count of 0 for slow followers means the default, an interval of 0 means "never".
    fn from(config: &RaftConfig) -> Retention {
        let slow = match config.log_entries_for_slow_followers {
            0 => SLOW_FOLLOWER_ENTRIES,
            entries => entries,
        };
        Retention {
            interval: config.snapshot_interval,
            slow,
        }
    }
}

/// When to compact, and up to where.
#[derive(Debug)]
pub struct LogLife {
    /// Applied index at which the last compaction was started.
    started_at: u64,
    /// The state machine has been asked to become durable.
    waiting: bool,
    /// The log was above its ceiling at that time.
    above_ceiling: bool,
}

impl LogLife {
    /// The life of a log whose entries up to `truncated` are gone. They were dropped when the state
    /// machine was a slow follower's share further.
    pub fn new(truncated: u64, retention: Retention) -> LogLife {
        let started_at = match truncated {
            0 => 0,
            index => index + retention.slow,
        };
        LogLife {
            started_at,
            waiting: false,
            above_ceiling: false,
        }
    }

    /// Whether to start a compaction now: to have the state machine synced, that is.
    pub fn start(&mut self, applied: u64, retention: Retention, above_ceiling: bool) -> bool {
        let interval = match (retention.interval, above_ceiling) {
            (0, false) => return false,
            (0, true) => CEILING_INTERVAL,
            (interval, true) => interval.min(CEILING_INTERVAL),
            (interval, false) => interval,
        };
        let due = applied.saturating_sub(self.started_at) >= interval;
        if self.waiting || !due {
            return false;
        }
        self.started_at = applied;
        self.waiting = true;
        self.above_ceiling = above_ceiling;
        true
    }

    /// Whether a compaction is under way.
    pub fn is_waiting(&self) -> bool {
        self.waiting
    }

    /// The last entry to drop, now that the state machine is durable up to `synced`.
    pub fn synced(&mut self, synced: u64, retention: Retention, first_index: u64) -> Option<u64> {
        if !self.waiting || synced < self.started_at {
            return None;
        }
        self.waiting = false;
        let slow = match self.above_ceiling {
            true => retention.slow.min(CEILING_SLOW_ENTRIES),
            false => retention.slow,
        };
        let target = synced.checked_sub(slow)?;
        (target >= first_index).then_some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NINE: Retention = Retention {
        interval: 9,
        slow: 2,
    };

    #[test]
    fn zeros_in_the_cluster_object() {
        let config = RaftConfig::default();
        let retention = Retention::from(&config);
        assert_eq!((retention.interval, retention.slow), (0, 500));
    }

    #[test]
    fn compaction_comes_once_per_interval() {
        let mut life = LogLife::new(0, NINE);
        assert!(!life.start(8, NINE, false));
        assert!(life.start(9, NINE, false));
        assert!(!life.start(20, NINE, false), "one at a time");
        assert_eq!(life.synced(8, NINE, 1), None, "not durable that far");
        assert_eq!(life.synced(20, NINE, 1), Some(18));
        assert!(!life.start(17, NINE, false));
        assert!(life.start(18, NINE, false));
    }

    #[test]
    fn a_restart_continues_the_count() {
        let mut life = LogLife::new(18, NINE);
        assert!(!life.start(28, NINE, false));
        assert!(life.start(29, NINE, false));
    }

    #[test]
    fn nothing_to_drop() {
        let mut life = LogLife::new(0, NINE);
        let wide = Retention {
            interval: 9,
            slow: 500,
        };
        assert!(life.start(9, wide, false));
        assert_eq!(life.synced(9, wide, 1), None);
        assert!(life.start(18, wide, false), "the next one is not blocked");
    }

    #[test]
    fn the_ceiling_overrules_interval_zero() {
        let never = Retention {
            interval: 0,
            slow: 500,
        };
        let mut life = LogLife::new(0, never);
        assert!(!life.start(1_000_000, never, false));
        assert!(life.start(1_000_000, never, true));
        assert_eq!(life.synced(1_000_000, never, 1), Some(999_950));
        assert!(!life.start(1_000_099, never, true));
        assert!(life.start(1_000_100, never, true));
    }
}
