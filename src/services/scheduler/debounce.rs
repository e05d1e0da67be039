//! When to schedule: soon after the last change of a burst, and never long after the first.

use std::time::Duration;

use tokio::time::Instant;

/// Quiet time after a change before a pass, and how long a burst is waited out.
const QUIET: Duration = Duration::from_millis(50);
const BURST_MAX: Duration = Duration::from_secs(1);

/// The same for a leader that is eager to help.
const EAGER_QUIET: Duration = Duration::from_millis(2);
const EAGER_BURST_MAX: Duration = Duration::from_millis(20);

/// Collects changes into bursts.
#[derive(Debug)]
pub struct Debounce {
    quiet: Duration,
    burst_max: Duration,
    /// First change of the burst, and when the burst ends as far as is known.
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
    /// Hardly waits when there is little to do. When there is much, changes collect by themselves while the
    /// decisions of the pass before are written.
    pub fn eager() -> Debounce {
        Debounce {
            quiet: EAGER_QUIET,
            burst_max: EAGER_BURST_MAX,
            burst: None,
        }
    }

    /// The same without any changes.
    pub fn afresh(&self) -> Debounce {
        Debounce {
            burst: None,
            ..*self
        }
    }

    /// Something has changed.
    pub fn changed(&mut self, now: Instant) {
        self.burst = Some(match self.burst {
            None => (now, now + self.quiet),
            Some((first, _)) if now.duration_since(first) > self.burst_max => (first, now),
            Some((first, _)) => (first, now + self.quiet),
        });
    }

    /// Do not wait: there is more to do.
    pub fn at_once(&mut self, now: Instant) {
        self.burst = Some((now, now));
    }

    /// When the next pass is due.
    pub fn due(&self) -> Option<Instant> {
        self.burst.map(|(_, due)| due)
    }

    /// A pass has begun.
    pub fn clear(&mut self) {
        self.burst = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_change_waits_for_quiet() {
        let start = Instant::now();
        let mut debounce = Debounce::default();
        debounce.changed(start);
        assert_eq!(debounce.due(), Some(start + QUIET));
        debounce.clear();
        assert_eq!(debounce.due(), None);
    }

    #[test]
    fn a_long_burst_is_cut() {
        let start = Instant::now();
        let mut debounce = Debounce::default();
        let mut fired = None;
        for change in 0..60 {
            let now = start + change * Duration::from_millis(20);
            if debounce.due().is_some_and(|due| due <= now) {
                fired = debounce.due();
                break;
            }
            debounce.changed(now);
        }
        let waited = fired.expect("a pass during the burst") - start;
        assert!(waited > BURST_MAX, "{waited:?}");
        assert!(waited <= BURST_MAX + QUIET, "{waited:?}");
    }
}
