//! Debouncing of scheduling passes. A pass runs once changes have stopped for a quiet period or, if
//! they keep arriving, after a maximum delay.

use std::time::Duration;

use tokio::time::Instant;

/// The quiet period and the maximum delay. They can be short, since under load changes accumulate
/// anyway while the previous pass commits.
const QUIET_PERIOD: Duration = Duration::from_millis(2);
const DELAY_MAX: Duration = Duration::from_millis(20);

/// A timer that coalesces a burst of changes.
#[derive(Debug, Default)]
pub struct Debounce {
    /// The time of the first change since the last pass.
    first_change: Option<Instant>,
    due: Option<Instant>,
}

impl Debounce {
    pub(crate) fn record_change(&mut self, now: Instant) {
        let first_change = *self.first_change.get_or_insert(now);
        let is_overdue = now.duration_since(first_change) > DELAY_MAX;
        self.due = Some(if is_overdue { now } else { now + QUIET_PERIOD });
    }

    /// Returns when the next pass is due, or `None` if nothing has changed since the last one.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Resets the timer at the start of a pass. Returns how long it delayed the first change, if
    /// any.
    pub fn clear(&mut self) -> Option<Duration> {
        let Debounce { first_change, due } = std::mem::take(self);
        Some((due? - first_change?).min(DELAY_MAX + QUIET_PERIOD))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_change_waits_for_quiet_period() {
        let start = Instant::now();
        let mut debounce = Debounce::default();
        debounce.record_change(start);
        assert_eq!(debounce.due(), Some(start + QUIET_PERIOD));
        assert_eq!(debounce.clear(), Some(QUIET_PERIOD));
        assert_eq!(debounce.due(), None);
    }

    #[test]
    fn long_burst_is_bounded() {
        let start = Instant::now();
        let mut debounce = Debounce::default();
        let mut pass_at = None;
        for change in 0..60 {
            let now = start + change * QUIET_PERIOD / 2;
            if debounce.due().is_some_and(|due| due <= now) {
                pass_at = debounce.due();
                break;
            }
            debounce.record_change(now);
        }
        let waited = pass_at.expect("a pass should be due during the burst") - start;
        assert!(waited > DELAY_MAX, "{waited:?}");
        assert!(waited <= DELAY_MAX + QUIET_PERIOD, "{waited:?}");
    }
}
