//! Log compaction, file purging and updates of the watermark (a file that holds a lower bound on
//! the end of the log).
//!
//! An entry may be dropped only once its effect is durable in the state machine. A compaction
//! therefore has two steps: request a flush from the applier, then truncate the log.
//!
//! A *repair* drops all applied entries because one of them is unreadable; lagging peers then get a
//! snapshot. The disk may have corrupted the state machine too, so the applier first verifies it.
//!
//! While a repair is pending or the state machine is known to be corrupt, the log may hold the last
//! intact copy of a write. It is then compacted only if it exceeds its size limit.

use crate::raft::apply::ApplyTask;
use crate::raft::config::Retention;
use crate::raft::inbox::ApplyProgress;
use crate::raft::metrics::LOG_REPAIRS;
use crate::raft::storage::{DiskError, LogStore, LogView};
use crossbeam_channel::Receiver;
use std::time::{Duration, Instant};

/// The interval between size checks and between watermark updates.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between purges of log files.
const PURGE_INTERVAL: Duration = Duration::from_secs(60);
/// The minimum time between two verifications for a repair.
const REPAIR_BACKOFF: Duration = Duration::from_secs(2);
/// The retention of a log that exceeds its size limit. The counts are small because an entry can
/// hold 1.5 MiB.
const OVERSIZED_RETENTION: Retention = Retention {
    interval: 100,
    slow_follower_entries: 50,
};
/// The multiple of its size limit that the log may reach while a peer is catching up.
const CATCH_UP_SIZE_FACTOR: u64 = 4;

/// The highest indexes that can be compacted without forcing peers to take a snapshot.
#[derive(Debug, Clone, Copy)]
pub(super) struct PeerLimits {
    /// For reachable voters.
    pub followers: u64,
    /// For learners and peers that are receiving a snapshot. A snapshot is useless if the entries
    /// after it are dropped.
    pub catching_up: u64,
}

impl PeerLimits {
    pub(crate) const NONE: PeerLimits = PeerLimits {
        followers: u64::MAX,
        catching_up: u64::MAX,
    };
}

/// The cause of a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Interval,
    Size,
    /// An applied entry must go: a peer cannot process it, or it holds a replaced key. Nothing is
    /// kept, so lagging peers get a snapshot.
    UnwantedEntry,
}

/// A repair that waits for a successful verification of the state machine.
struct Repair {
    /// The error from reading the entry.
    reason: String,
    /// The receiver for the verification in flight; see [`ApplyTask::Verify`].
    verification: Option<Receiver<Result<u64, String>>>,
    /// The error of the last verification.
    last_error: Option<String>,
}

/// The compaction schedule.
pub(super) struct Compactor {
    log_bytes_max: u64,
    log_bytes: u64,
    /// The last index when `log_bytes` was measured, or `None` if files were purged since.
    measured_at_index: Option<u64>,
    /// The applied index when the last compaction started. Estimated after a restart.
    started_at_index: u64,
    /// A compaction to start regardless of the entry count.
    requested: Option<Cause>,
    /// The compaction that waits for the applier's flush.
    flushing: Option<Cause>,
    repair: Option<Repair>,
    last_repair: Option<String>,
    next_repair: Instant,
    next_poll: Instant,
    next_purge: Instant,
}

impl Compactor {
    /// Creates the schedule for a log that starts after index `truncated`.
    pub(crate) fn new(
        truncated: u64,
        retention: Retention,
        log_bytes_max: u64,
        now: Instant,
    ) -> Compactor {
        Compactor {
            log_bytes_max,
            log_bytes: 0,
            measured_at_index: None,
            started_at_index: if truncated == 0 {
                0
            } else {
                truncated.saturating_add(retention.slow_follower_entries)
            },
            requested: None,
            flushing: None,
            repair: None,
            last_repair: None,
            next_repair: now,
            next_poll: now,
            next_purge: now + PURGE_INTERVAL,
        }
    }

    /// Restarts the compaction interval after a snapshot at `index` replaced the log.
    pub(crate) fn on_log_reset(&mut self, index: u64, retention: Retention) {
        self.started_at_index = index.saturating_add(retention.slow_follower_entries);
        self.requested = None;
        self.flushing = None;
        self.repair = None;
    }

    pub(crate) fn awaits_applier(&self) -> bool {
        self.flushing.is_some() || self.repair.is_some()
    }

    /// Describes the last corruption that was repaired since the member started.
    pub(crate) fn last_repair(&self) -> Option<&str> {
        self.last_repair.as_deref()
    }

    /// Describes a repair that has failed so far.
    pub(crate) fn repair_error(&self) -> Option<String> {
        let repair = self.repair.as_ref()?;
        let reason = &repair.reason;
        let error = repair.last_error.as_ref()?;
        Some(format!("cannot repair the raft log ({reason}): {error}"))
    }

    /// Schedules a repair, unless one is pending. `reason` is the error from reading the entry.
    pub(crate) fn request_repair(&mut self, reason: String) {
        self.repair.get_or_insert_with(|| {
            tracing::error!(reason, "corrupt applied entry; repairing the raft log");
            Repair {
                reason,
                verification: None,
                last_error: None,
            }
        });
    }

    /// Advances a pending repair. The caller must send the returned task to the applier.
    pub(crate) fn poll_repair<L: LogStore>(
        &mut self,
        log: &mut LogView<L>,
        now: Instant,
    ) -> Result<Option<ApplyTask>, DiskError> {
        if now < self.next_repair {
            return Ok(None);
        }
        let Some(repair) = &mut self.repair else {
            return Ok(None);
        };

        // The state machine must be intact before the log's copy of its writes is dropped.
        let Some(verification) = &repair.verification else {
            let (reply, verification) = crossbeam_channel::bounded(1);
            repair.verification = Some(verification);
            return Ok(Some(ApplyTask::Verify(reply)));
        };
        let Ok(result) = verification.try_recv() else {
            return Ok(None);
        };
        repair.verification = None;
        self.next_repair = now + REPAIR_BACKOFF;

        // Drop the applied entries, and with them the corrupt ones. A failed verification is
        // retried after the backoff, and logged only when its error changes.
        match result {
            Ok(applied) => {
                self.last_repair = self.repair.take().map(|repair| repair.reason);
                if let Some(counter) = &*LOG_REPAIRS {
                    counter.inc();
                }
                self.drop_through(log, applied, now)?;
            }
            Err(error) if repair.last_error.as_ref() != Some(&error) => {
                tracing::error!(error, "raft log repair deferred");
                repair.last_error = Some(error);
            }
            Err(_) => {}
        }
        Ok(None)
    }

    /// Schedules dropping all applied entries. Does nothing if another compaction is already
    /// requested or in progress.
    pub(crate) fn request_drop_applied(&mut self) {
        if self.flushing.is_none() {
            self.requested.get_or_insert(Cause::UnwantedEntry);
        }
    }

    /// Runs the periodic work. Call it once per poll.
    pub(crate) fn tick<L: LogStore>(
        &mut self,
        log: &mut LogView<L>,
        now: Instant,
    ) -> Result<(), DiskError> {
        if now >= self.next_poll {
            self.next_poll = now + POLL_INTERVAL;
            let last = log.log().last_index();
            if self.measured_at_index.replace(last) != Some(last) {
                self.log_bytes = log.log().size_bytes();
            }
            // The watermark only helps to detect corruption, so a failed update is not fatal.
            if let Err(error) = log.log_mut().update_watermark() {
                tracing::warn!(%error, "cannot update the raft log watermark");
            }
        }

        if now >= self.next_purge {
            // Compact already above 3/8 of the limit. An idle member has no new entries to trigger
            // a compaction, so it would otherwise keep up to `log_bytes_max` of obsolete entries.
            if self.log_bytes > self.log_bytes_max / 8 * 3 {
                self.requested.get_or_insert(Cause::Size);
            }
            self.purge(log, now)?;
        }
        Ok(())
    }

    /// Starts a compaction if one is due. On true, the caller must have the applier flush.
    /// `is_corrupt` tells whether the state machine is known to be corrupt.
    pub(crate) fn start(&mut self, progress: &ApplyProgress, is_corrupt: bool) -> bool {
        // Beside a corrupt state machine, the log may hold the last intact copy of a write.
        let is_held = is_corrupt || self.repair.is_some();
        let is_oversized = self.log_bytes > self.log_bytes_max;
        if self.flushing.is_some() || (is_held && !is_oversized) {
            return false;
        }

        let new_entries = progress.applied.saturating_sub(self.started_at_index);
        let interval = progress.retention.interval;
        let is_due = interval != 0 && new_entries >= interval;
        let scheduled = if is_oversized {
            (is_due || new_entries >= OVERSIZED_RETENTION.interval).then_some(Cause::Size)
        } else {
            is_due.then_some(Cause::Interval)
        };

        self.flushing = self.requested.take().or(scheduled);
        if self.flushing.is_some() {
            self.started_at_index = progress.applied;
        }
        self.flushing.is_some()
    }

    /// Truncates the log once the applier's flush has finished.
    pub(crate) fn finish<L: LogStore>(
        &mut self,
        log: &mut LogView<L>,
        progress: &ApplyProgress,
        limits: PeerLimits,
        now: Instant,
    ) -> Result<(), DiskError> {
        match self.take_target(progress, limits) {
            Some(index) => self.drop_through(log, index, now),
            None => Ok(()),
        }
    }

    fn drop_through<L: LogStore>(
        &mut self,
        log: &mut LogView<L>,
        index: u64,
        now: Instant,
    ) -> Result<(), DiskError> {
        if index >= log.log().first_index() {
            postpone_if_full(log.compact(index))?;
            tracing::debug!(index, "compacted raft log");
            self.purge(log, now)?;
        }
        Ok(())
    }

    /// Returns the last index to drop, if the applier's flush has finished.
    fn take_target(&mut self, progress: &ApplyProgress, limits: PeerLimits) -> Option<u64> {
        if progress.flush_finished_for < self.started_at_index {
            return None;
        }

        let keep = match self.flushing.take()? {
            Cause::UnwantedEntry => return Some(progress.flushed),
            Cause::Size => progress
                .retention
                .slow_follower_entries
                .min(OVERSIZED_RETENTION.slow_follower_entries),
            Cause::Interval => progress.retention.slow_follower_entries,
        };

        // Keep the entries that peers still need, unless the log has grown too large for that.
        let mut target = progress.flushed.checked_sub(keep)?;
        if self.log_bytes <= self.log_bytes_max {
            target = target.min(limits.followers);
        }
        if self.log_bytes <= self.log_bytes_max.saturating_mul(CATCH_UP_SIZE_FACTOR) {
            target = target.min(limits.catching_up);
        }
        Some(target)
    }

    fn purge<L: LogStore>(&mut self, log: &mut LogView<L>, now: Instant) -> Result<(), DiskError> {
        self.measured_at_index = None;
        self.next_purge = now + PURGE_INTERVAL;
        postpone_if_full(log.purge())
    }
}

fn postpone_if_full(result: Result<(), DiskError>) -> Result<(), DiskError> {
    if let Err(DiskError::Full(reason)) = &result {
        tracing::warn!(%reason, "raft log compaction postponed");
        return Ok(());
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::testutil::MemLog;

    const RETENTION: Retention = Retention {
        interval: 9,
        slow_follower_entries: 2,
    };
    const LOG_BYTES_MAX: u64 = 1000;

    fn compactor(truncated: u64) -> Compactor {
        Compactor::new(truncated, RETENTION, LOG_BYTES_MAX, Instant::now())
    }

    /// Returns the progress of an applier that has applied and flushed up to `index`.
    fn at(index: u64) -> ApplyProgress {
        ApplyProgress {
            applied: index,
            flush_finished_for: index,
            flushed: index,
            retention: RETENTION,
            ..ApplyProgress::default()
        }
    }

    #[test]
    fn compacts_once_per_interval_after_a_flush() {
        let mut compactor = compactor(0);
        assert!(!compactor.start(&at(8), false));
        assert!(compactor.start(&at(9), false));
        assert!(!compactor.start(&at(20), false), "one at a time");
        assert_eq!(compactor.take_target(&at(8), PeerLimits::NONE), None);
        assert_eq!(compactor.take_target(&at(20), PeerLimits::NONE), Some(18));
        // The interval counts from index 9, where the last compaction started.
        assert!(!compactor.start(&at(17), false));
        assert!(compactor.start(&at(18), false));
    }

    #[test]
    fn entries_that_a_flush_has_missed_are_kept() {
        let mut compactor = compactor(0);
        let progress = ApplyProgress {
            flushed: 5,
            ..at(9)
        };
        assert!(compactor.start(&progress, false));
        assert_eq!(compactor.take_target(&progress, PeerLimits::NONE), Some(3));
        assert!(compactor.start(&at(18), false), "the schedule goes on");
    }

    #[test]
    fn restart_continues_the_count() {
        // Truncated at 18 with 2 entries kept: the last compaction ran at 20, the next is at 29.
        assert!(!compactor(18).start(&at(28), false));
        assert!(compactor(18).start(&at(29), false));
    }

    #[test]
    fn size_limit_overrides_interval_zero() {
        let retention = Retention {
            interval: 0,
            slow_follower_entries: 500,
        };
        let progress = ApplyProgress {
            retention,
            ..at(1000)
        };
        let mut compactor = compactor(0);
        assert!(!compactor.start(&progress, false));
        // An oversized log keeps the 50 entries of `OVERSIZED_RETENTION`, not 500.
        compactor.log_bytes = LOG_BYTES_MAX + 1;
        assert!(compactor.start(&progress, false));
        assert_eq!(
            compactor.take_target(&progress, PeerLimits::NONE),
            Some(950)
        );
    }

    #[test]
    fn corruption_holds_the_log_up_to_its_size_limit() {
        let mut compactor = compactor(0);
        assert!(!compactor.start(&at(100), /* is_corrupt */ true));
        compactor.request_repair("entry 2 is corrupt".into());
        assert!(!compactor.start(&at(100), false));
        compactor.log_bytes = LOG_BYTES_MAX + 1;
        assert!(compactor.start(&at(100), false));
    }

    #[test]
    fn lagging_peers_hold_the_log_only_up_to_a_size() {
        let limits = PeerLimits {
            followers: 10,
            catching_up: 20,
        };
        // 4 is `CATCH_UP_SIZE_FACTOR`. Above that size, only the last 2 of 100 entries are kept.
        for (bytes, target) in [
            (LOG_BYTES_MAX, 10),
            (4 * LOG_BYTES_MAX, 20),
            (4 * LOG_BYTES_MAX + 1, 98),
        ] {
            let mut compactor = compactor(0);
            compactor.log_bytes = bytes;
            assert!(compactor.start(&at(100), false));
            assert_eq!(compactor.take_target(&at(100), limits), Some(target));
        }
    }

    #[test]
    fn only_a_full_disk_postpones_a_compaction() {
        let broken = DiskError::Broken("I/O error".into());
        for (write_error, result, first_index) in [
            (None, Ok(()), 8),
            (Some(DiskError::Full("full".into())), Ok(()), 1),
            (Some(broken.clone()), Err(broken), 1),
        ] {
            let stored = MemLog::with_terms(&[1; 9]);
            stored.0.with(|log| log.write_error = write_error);
            let mut log = LogView::new(stored.clone(), 9, &Default::default());

            let mut compactor = compactor(0);
            assert!(compactor.start(&at(9), false));
            let finished = compactor.finish(&mut log, &at(9), PeerLimits::NONE, Instant::now());
            assert_eq!((finished, stored.first_index()), (result, first_index));
        }
    }

    #[test]
    fn repair_keeps_the_log_until_a_verification_succeeds() {
        let mut log = LogView::new(MemLog::with_terms(&[1; 9]), 7, &Default::default());
        let mut compactor = compactor(0);
        compactor.request_repair("entry 2 is corrupt".into());

        let mut now = Instant::now();
        let failed = || Err("bad block".to_owned());
        for (verified, first_index) in [(failed(), 1), (failed(), 1), (Ok(7), 8)] {
            let Ok(Some(ApplyTask::Verify(reply))) = compactor.poll_repair(&mut log, now) else {
                panic!("no verification was requested");
            };
            assert!(compactor.poll_repair(&mut log, now).unwrap().is_none());
            assert_eq!(log.log().first_index(), 1);

            reply.send(verified.clone()).unwrap();
            compactor.poll_repair(&mut log, now).unwrap();
            assert_eq!(log.log().first_index(), first_index);
            assert_eq!(compactor.repair_error().is_some(), verified.is_err());

            assert!(compactor.poll_repair(&mut log, now).unwrap().is_none());
            now += REPAIR_BACKOFF;
        }
    }
}
