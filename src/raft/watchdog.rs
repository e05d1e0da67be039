//! Detection of a wedged applier, which has entries to apply but makes no progress, of a stalled
//! raft thread, which hangs in a write, and of a starved process, which hardly gets to run.

use std::ops::Range;
use std::time::{Duration, Instant};

/// The delay before a local fault causes another leadership transfer. The next leader may have the
/// same fault and transfer leadership back.
pub(crate) const TRANSFER_BACKOFF: Duration = Duration::from_secs(60);

/// The rate at which a [`StallDetector`] is polled. Polls are counted rather than timed, so that a
/// pause of the whole process is not mistaken for a stall.
pub(super) const POLLS_PER_ELECTION_TIMEOUT: u32 = 5;
/// Consecutive polls in one iteration after which a leader resigns even without a successor.
const POLLS_PER_ITERATION_MAX: u32 = 3 * POLLS_PER_ELECTION_TIMEOUT;

/// The delay after which a wakeup counts as late. A busy processor causes far shorter ones.
const LATE_WAKEUP: Duration = Duration::from_millis(500);
/// The late wakeups in a row that show starvation. A single pause, however long, causes only one.
const LATE_WAKEUPS_MAX: u32 = 3;

/// A detector for a process that runs only in short bursts, as on a host that thrashes.
///
/// A burst is enough to send heartbeats, so the followers would keep such a leader. But their calls
/// and the heartbeats of the nodes time out. Only the raft thread's sleep is measured, so that
/// neither a slow disk nor a heavy load counts.
#[derive(Default)]
pub(super) struct StarvationDetector {
    late_wakeups: u32,
}

impl StarvationDetector {
    /// Records a sleep that was to last until `deadline` at most.
    pub(crate) fn observe_sleep(&mut self, sleep: Range<Instant>, deadline: Instant) {
        // A sleep says nothing if an input ended it early, or if work was already due.
        if deadline <= sleep.start || sleep.end < deadline {
            return;
        }

        if sleep.end - deadline >= LATE_WAKEUP {
            self.late_wakeups = self.late_wakeups.saturating_add(1);
        } else {
            self.late_wakeups = 0;
        }
    }

    pub(crate) fn is_starved(&self) -> bool {
        self.late_wakeups >= LATE_WAKEUPS_MAX
    }
}

/// A detector for a raft thread that hangs in a write.
///
/// The thread sends no heartbeats, so peers elect a new leader. Another thread must tell the local
/// services that leadership has ended, or agents would stay connected to this manager while the new
/// leader marks their nodes down.
#[derive(Default)]
pub(super) struct StallDetector {
    polls_since_iteration: u32,
    resigned: bool,
}

impl StallDetector {
    pub(crate) fn begin_iteration(&mut self) {
        self.polls_since_iteration = 0;
    }

    /// Returns whether the current iteration has lasted from one poll to the next.
    pub(crate) fn is_stalled(&self) -> bool {
        self.polls_since_iteration > 1
    }

    /// Counts a poll, and returns whether the thread has stalled for too long to remain leader.
    pub(crate) fn poll(&mut self) -> bool {
        self.polls_since_iteration = self.polls_since_iteration.saturating_add(1);
        self.polls_since_iteration > POLLS_PER_ITERATION_MAX
    }

    /// Records that the end of leadership was announced on the raft thread's behalf.
    pub(crate) fn mark_resigned(&mut self) {
        self.resigned = true;
    }

    pub(crate) fn take_resigned(&mut self) -> bool {
        std::mem::take(&mut self.resigned)
    }
}

/// A detector for an applier that makes no progress. The raft thread keeps sending heartbeats, so
/// without a leadership transfer every write would wait forever.
pub(super) struct ApplyWatchdog {
    threshold: Duration,
    applied: u64,
    /// When the applier last advanced or was idle.
    last_progress: Instant,
    next_transfer: Instant,
    wedged: bool,
}

impl ApplyWatchdog {
    pub(crate) fn new(threshold: Duration, applied: u64, now: Instant) -> ApplyWatchdog {
        ApplyWatchdog {
            threshold,
            applied,
            last_progress: now,
            next_transfer: now,
            wedged: false,
        }
    }

    /// Records the last index dispatched to the applier and the last that it applied. Returns
    /// whether to transfer leadership now.
    pub(crate) fn observe(
        &mut self,
        dispatched: u64,
        applied: u64,
        can_transfer: bool,
        now: Instant,
    ) -> bool {
        if applied != self.applied || applied >= dispatched {
            self.applied = applied;
            self.last_progress = now;
        }
        self.wedged = now.duration_since(self.last_progress) >= self.threshold;

        let is_due = self.wedged && can_transfer && now >= self.next_transfer;
        if is_due {
            self.next_transfer = now + TRANSFER_BACKOFF;
        }
        is_due
    }

    pub(crate) fn is_wedged(&self) -> bool {
        self.wedged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_is_starved_only_while_it_keeps_waking_late() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut detector = StarvationDetector::default();
        let mut is_starved_after = |slept_millis| {
            detector.observe_sleep(start..at(slept_millis), at(100));
            detector.is_starved()
        };

        // Long pauses with a timely wakeup between them are only stalls.
        for slept_millis in [8000, 101, 8000, 101, 8000, 101] {
            assert!(!is_starved_after(slept_millis));
        }

        // Within a burst, messages end some sleeps early.
        for slept_millis in [980, 1, 980, 1] {
            assert!(!is_starved_after(slept_millis));
        }
        assert!(is_starved_after(980));
        assert!(!is_starved_after(101));
    }

    #[test]
    fn applier_is_wedged_only_with_pending_work_and_no_progress() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut watchdog = ApplyWatchdog::new(Duration::from_secs(30), 5, start);
        // The arguments are the dispatched index, the applied index, `can_transfer` and the time.
        assert!(!watchdog.observe(5, 5, true, at(100)), "idle");
        assert!(!watchdog.observe(9, 6, true, at(129)), "made progress");
        assert!(!watchdog.observe(9, 6, true, at(158)));
        assert!(!watchdog.is_wedged());
        assert!(!watchdog.observe(9, 6, false, at(159)), "follower");
        assert!(watchdog.is_wedged());
        assert!(watchdog.observe(9, 6, true, at(160)));
        assert!(!watchdog.observe(9, 6, true, at(219)), "backoff");
        assert!(watchdog.observe(9, 6, true, at(220)));
        assert!(!watchdog.observe(9, 9, true, at(221)));
        assert!(!watchdog.is_wedged());
    }
}
