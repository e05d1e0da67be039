//! The computation of when the next backup is due.

use std::time::Duration;

use tokio::time::Instant;

/// Delay after the first failure. It doubles with each further one.
const RETRY_MIN: Duration = Duration::from_secs(60);
/// Maximum retry delay, unless the backup interval is shorter.
const RETRY_MAX: Duration = Duration::from_secs(3600);

/// Returns the time until the next attempt, given the start of the latest complete backup and the
/// number of failures since then. Counting from the latest backup keeps the schedule across
/// restarts. A backward clock jump delays the attempt by at most one interval.
pub(crate) fn due_in(
    latest_backup_unix_s: Option<i64>,
    now_unix_s: i64,
    interval: Duration,
    failures: u32,
) -> Duration {
    if failures > 0 {
        let doubled = RETRY_MIN.saturating_mul(1 << (failures - 1).min(16));
        return doubled.min(RETRY_MAX).min(interval);
    }
    let Some(latest) = latest_backup_unix_s else {
        return Duration::ZERO;
    };
    match u64::try_from(now_unix_s.saturating_sub(latest)) {
        Ok(age) => interval.saturating_sub(Duration::from_secs(age)),
        Err(_) => interval,
    }
}

/// Number of backups that changes of the cluster may cause in a row.
const BURST: u32 = 20;
/// Time in which one more such backup is earned.
const REFILL: Duration = Duration::from_secs(15 * 60);

/// A limit on the backups that changes cause. Without it, a job that attaches a cluster volume every
/// minute would have each manager write, and `--backup-command` upload, a backup every minute.
#[derive(Default)]
pub(super) struct Budget {
    /// The time at which all spent backups have been earned again.
    full_at: Option<Instant>,
}

impl Budget {
    /// Spends one backup, unless none is left.
    pub(super) fn try_spend(&mut self, now: Instant) -> bool {
        let full_at = self.full_at.unwrap_or(now).max(now) + REFILL;
        let has_token = full_at <= now + BURST * REFILL;
        if has_token {
            self.full_at = Some(full_at);
        }
        has_token
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn constant_change_causes_four_backups_an_hour_after_the_burst() {
        let (mut budget, start) = (Budget::default(), Instant::now());
        let mut backups_in_hour = |hour: u32| {
            let times = (0..60u32).map(|minute| start + hour * HOUR + minute * HOUR / 60);
            times.filter(|time| budget.try_spend(*time)).count()
        };
        assert_eq!([0, 1, 2, 24].map(&mut backups_in_hour), [23, 4, 4, 23]);
    }

    #[test]
    fn next_backup_is_due_one_interval_after_latest() {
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
    fn failures_back_off_exponentially() {
        let delay = |failures| due_in(None, 0, 24 * HOUR, failures);
        assert_eq!(delay(1), RETRY_MIN);
        assert_eq!(delay(3), 4 * RETRY_MIN);
        assert_eq!(delay(u32::MAX), RETRY_MAX);
        let short_interval = Duration::from_secs(5);
        assert_eq!(due_in(None, 0, short_interval, 1), short_interval);
    }
}
