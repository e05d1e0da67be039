//! Debouncing of scheduling passes. A pass runs after a quiet period, or after a maximum delay.

use std::time::Duration;

use tokio::time::Instant;

/// SwarmKit's quiet period and maximum delay, which simulations use.
const QUIET: Duration = Duration::from_millis(50);
const BURST_MAX: Duration = Duration::from_secs(1);

/// The shorter values that the scheduler uses in production.
const EAGER_QUIET: Duration = Duration::from_millis(2);
const EAGER_BURST_MAX: Duration = Duration::from_millis(20);

/// A timer that coalesces a burst of changes.
#[derive(Debug)]
pub struct Debounce {
    quiet: Duration,
    burst_max: Duration,
    /// The time of the burst's first change, and the time at which the next pass is due.
    burst: Option<(Instant, Instant)>,
}

impl Default for Debounce {
    fn default() -> Debounce {
        Debounce {
            quiet: QUIET,
            burst_max: BURST_MAX,
            burst: None,
        }
    }
}

impl Debounce {
    /// Returns a low-latency timer. Under load, changes accumulate anyway while the previous pass
    /// commits.
    pub fn eager() -> Debounce {
        Debounce {
            quiet: EAGER_QUIET,
            burst_max: EAGER_BURST_MAX,
            burst: None,
        }
    }

    /// Returns an idle timer with the same settings.
    pub fn new_idle(&self) -> Debounce {
        Debounce {
            burst: None,
            ..*self
        }
    }

    pub fn record_change(&mut self, now: Instant) {
        self.burst = Some(match self.burst {
            None => (now, now + self.quiet),
            Some((first, _)) if now.duration_since(first) > self.burst_max => (first, now),
            Some((first, _)) => (first, now + self.quiet),
        });
    }

    /// Returns when the next pass is due.
    pub fn due(&self) -> Option<Instant> {
        self.burst.map(|(_, due)| due)
    }

    /// Resets the timer at the start of a pass.
    pub fn clear(&mut self) {
        self.burst = None;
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
        assert_eq!(debounce.due(), Some(start + QUIET));
        debounce.clear();
        assert_eq!(debounce.due(), None);
    }

    #[test]
    fn long_burst_is_bounded() {
        let start = Instant::now();
        let mut debounce = Debounce::default();
        let mut fired = None;
        for change in 0..60 {
            let now = start + change * Duration::from_millis(20);
            if debounce.due().is_some_and(|due| due <= now) {
                fired = debounce.due();
                break;
            }
            debounce.record_change(now);
        }
        let waited = fired.expect("a pass should be due during the burst") - start;
        assert!(waited > BURST_MAX, "{waited:?}");
        assert!(waited <= BURST_MAX + QUIET, "{waited:?}");
    }
}
