//! When the next backup is due: a pure function of what is there and of the clock.

use std::time::Duration;

/// Pause after the first failure; doubles with every further one.
const RETRY_MIN: Duration = Duration::from_secs(60);
/// Longest pause after a failure, unless the interval is shorter.
const RETRY_MAX: Duration = Duration::from_secs(3600);

/// Time until the next attempt. `newest_unix_s` is when the newest whole backup was begun; `failures` counts
/// the attempts since then that failed. A start of the program changes nothing: what is due is read from the
/// backups themselves. A clock that was set back delays the next one by no more than one interval.
pub fn due_in(
    newest_unix_s: Option<i64>,
    now_unix_s: i64,
    interval: Duration,
    failures: u32,
) -> Duration {
    if failures > 0 {
        let doubled = RETRY_MIN.saturating_mul(1 << (failures - 1).min(16));
        return doubled.min(RETRY_MAX).min(interval);
    }
    let Some(newest) = newest_unix_s else {
        return Duration::ZERO;
    };
    match u64::try_from(now_unix_s.saturating_sub(newest)) {
        Ok(age) => interval.saturating_sub(Duration::from_secs(age)),
        Err(_) => interval,
    }
}

/// What is left of a wait until `due_unix_s` that began at `begun_unix_s` and has lasted for `waited`. A clock that is
/// set forward shortens it, one that is set back does not prolong it.
pub fn left(due_unix_s: i64, begun_unix_s: i64, now_unix_s: i64, waited: Duration) -> Duration {
    let until_due = |from: i64| {
        let seconds = u64::try_from(due_unix_s.saturating_sub(from)).unwrap_or(0);
        Duration::from_secs(seconds)
    };
    until_due(now_unix_s).min(until_due(begun_unix_s).saturating_sub(waited))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn the_newest_backup_says_when_the_next_is_due() {
        assert_eq!(due_in(None, 1_000_000, HOUR, 0), Duration::ZERO);
        assert_eq!(
            due_in(Some(1_000_000), 1_000_600, HOUR, 0),
            HOUR - Duration::from_secs(600)
        );
        assert_eq!(due_in(Some(1_000_000), 1_900_000, HOUR, 0), Duration::ZERO);
        // The clock was set back.
        assert_eq!(due_in(Some(1_000_000), 10, HOUR, 0), HOUR);
    }

    #[test]
    fn a_wait_outlasts_no_clock_that_is_set_back() {
        let begun = 1_900_000_000;
        let due = begun + 3600;
        let half = HOUR / 2;
        assert_eq!(left(due, begun, begun, Duration::ZERO), HOUR);
        assert_eq!(left(due, begun, begun + 1800, half), half);
        // Forward, and back by years.
        assert_eq!(left(due, begun, due + 5, half), Duration::ZERO);
        assert_eq!(left(due, begun, 1_700_000_000, half), half);
        assert_eq!(left(due, begun, 1_700_000_000, HOUR), Duration::ZERO);
    }

    #[test]
    fn failures_are_repeated_with_growing_pauses() {
        let pause = |failures| due_in(None, 0, 24 * HOUR, failures);
        assert_eq!(pause(1), RETRY_MIN);
        assert_eq!(pause(3), 4 * RETRY_MIN);
        assert_eq!(pause(u32::MAX), RETRY_MAX);
        let often = Duration::from_secs(5);
        assert_eq!(due_in(None, 0, often, 1), often);
    }
}
