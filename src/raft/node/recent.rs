//! The elections and the slowest log write of the last minutes, from which an operator can tell
//! whether a disk is what keeps deposing leaders.

use std::time::{Duration, Instant};

/// The number of minutes that are remembered, including the current one.
pub(crate) const RECENT_MINUTES: usize = 15;
const MINUTE: Duration = Duration::from_secs(60);
/// A disk is slow if [`SLOW_WRITES`] writes in a row take this long.
const SLOW_WRITE: Duration = Duration::from_secs(2);
/// More than one, because a single stall is harmless and must raise no alarm.
const SLOW_WRITES: u32 = 3;

#[derive(Clone, Copy, Default)]
struct Minute {
    elections: u32,
    slowest_write: Duration,
}

pub(super) struct Recent {
    /// The newest first.
    minutes: [Minute; RECENT_MINUTES],
    next_minute: Instant,
    slow_writes_in_a_row: u32,
}

impl Recent {
    pub(crate) fn new(now: Instant) -> Recent {
        Recent {
            minutes: Default::default(),
            next_minute: now + MINUTE,
            slow_writes_in_a_row: 0,
        }
    }

    /// Forgets the oldest minute if a new one has begun.
    pub(crate) fn advance(&mut self, now: Instant) {
        if now >= self.next_minute {
            self.next_minute = now + MINUTE;
            self.minutes.rotate_right(1);
            self.minutes[0] = Minute::default();
        }
    }

    pub(crate) fn record_election(&mut self) {
        self.minutes[0].elections += 1;
    }

    pub(crate) fn record_write(&mut self, took: Duration) {
        self.minutes[0].slowest_write = self.minutes[0].slowest_write.max(took);
        if took >= SLOW_WRITE {
            self.slow_writes_in_a_row = self.slow_writes_in_a_row.saturating_add(1);
        } else {
            self.slow_writes_in_a_row = 0;
        }
    }

    /// Returns whether the last writes were all slow. A fast write ends that, and so does a long
    /// time without any write.
    pub(crate) fn is_disk_slow(&self) -> bool {
        self.slow_writes_in_a_row >= SLOW_WRITES && self.slowest_write() >= SLOW_WRITE
    }

    pub(crate) fn elections(&self) -> u32 {
        self.minutes.iter().map(|minute| minute.elections).sum()
    }

    pub(crate) fn slowest_write(&self) -> Duration {
        let writes = self.minutes.iter().map(|minute| minute.slowest_write);
        writes.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_slow_only_while_every_write_is() {
        let mut recent = Recent::new(Instant::now());
        for seconds in [8, 0, 8, 8] {
            recent.record_write(Duration::from_secs(seconds));
            assert!(!recent.is_disk_slow());
        }

        recent.record_write(Duration::from_secs(8));
        assert!(recent.is_disk_slow());
        recent.record_write(Duration::from_millis(5));
        assert!(!recent.is_disk_slow());
    }

    #[test]
    fn old_minutes_are_forgotten() {
        let start = Instant::now();
        let mut recent = Recent::new(start);
        // Each minute has one election, and a faster write than the minute before.
        for minute in 1..=20 {
            recent.advance(start + MINUTE * minute);
            recent.record_election();
            recent.record_write(MINUTE / minute);
        }
        assert_eq!(recent.elections(), 15);
        assert_eq!(recent.slowest_write(), MINUTE / 6);
    }
}
