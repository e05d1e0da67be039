//! Health check scheduling and evaluation.
//!
//! The rules are Docker's: one success makes a task healthy, and `retries` consecutive failures
//! make it unhealthy. During the start period, failures before the first success are ignored.

use std::time::Duration;

use crate::api::time;
use crate::api::types::HealthConfig;

/// Docker's defaults.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(30);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_RETRIES: u32 = 3;

/// A health check with defaults applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HealthCheck {
    /// The program and arguments to run, which Docker calls the check's `Test`.
    pub(crate) test: Vec<String>,
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
    pub(crate) retries: u32,
    pub(crate) start_period: Duration,
    /// Interval during the start period, until the first success.
    pub(crate) start_interval: Duration,
}

impl HealthCheck {
    /// Parses a health config. Returns `None` if it is absent or disabled.
    pub(crate) fn of(config: Option<&HealthConfig>) -> Result<Option<HealthCheck>, String> {
        let Some(config) = config else {
            return Ok(None);
        };
        let test = match config.test.as_slice() {
            [] => return Ok(None),
            [kind, ..] if kind == "NONE" => return Ok(None),
            [kind, argv @ ..] if kind == "CMD" && !argv.is_empty() => argv.to_vec(),
            [kind, script] if kind == "CMD-SHELL" => {
                vec!["/bin/sh".to_owned(), "-c".to_owned(), script.clone()]
            }
            _ => {
                return Err(format!(
                    "health check {:?} is not of the form NONE, CMD with a program, or CMD-SHELL \
                     with one script",
                    config.test
                ));
            }
        };
        let nonzero_or = |duration: Option<&prost_types::Duration>, default| {
            match time::to_std_or_zero(duration) {
                Duration::ZERO => default,
                duration => duration,
            }
        };
        let interval = nonzero_or(config.interval.as_ref(), DEFAULT_INTERVAL);
        Ok(Some(HealthCheck {
            test,
            interval,
            timeout: nonzero_or(config.timeout.as_ref(), DEFAULT_TIMEOUT),
            retries: u32::try_from(config.retries)
                .ok()
                .filter(|retries| *retries > 0)
                .unwrap_or(DEFAULT_RETRIES),
            start_period: time::to_std_or_zero(config.start_period.as_ref()),
            start_interval: nonzero_or(config.start_interval.as_ref(), interval),
        }))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HealthState {
    Starting,
    Healthy,
    Unhealthy,
}

/// The health state machine of a task.
#[derive(Debug)]
pub(crate) struct HealthTracker<'a> {
    check: &'a HealthCheck,
    failures: u32,
    state: HealthState,
}

impl<'a> HealthTracker<'a> {
    pub(crate) fn new(check: &'a HealthCheck) -> Self {
        HealthTracker {
            check,
            failures: 0,
            state: HealthState::Starting,
        }
    }

    /// Records the result of a check. `uptime` is the task's uptime when the check began.
    pub(crate) fn observe(&mut self, success: bool, uptime: Duration) -> HealthState {
        if success {
            self.failures = 0;
            self.state = HealthState::Healthy;
        } else if self.state != HealthState::Starting || uptime >= self.check.start_period {
            self.failures += 1;
            if self.failures >= self.check.retries {
                self.state = HealthState::Unhealthy;
            }
        }
        self.state
    }

    /// Returns the number of consecutive failures, without those that the start period ignores.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns the delay before the next check.
    pub(crate) fn next_delay(&self, uptime: Duration) -> Duration {
        if self.state == HealthState::Starting && uptime < self.check.start_period {
            self.check.start_interval
        } else {
            self.check.interval
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    fn config(test: &[&str]) -> HealthConfig {
        HealthConfig {
            test: test.iter().map(|word| (*word).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn parses_none_cmd_and_cmd_shell() {
        assert_eq!(HealthCheck::of(None), Ok(None));
        assert_eq!(HealthCheck::of(Some(&config(&[]))), Ok(None));
        assert_eq!(HealthCheck::of(Some(&config(&["NONE"]))), Ok(None));
        let shell = HealthCheck::of(Some(&config(&["CMD-SHELL", "true && false"]))).unwrap();
        assert_eq!(shell.unwrap().test, ["/bin/sh", "-c", "true && false"]);
        let health = HealthCheck::of(Some(&config(&["CMD", "curl", "-f"])))
            .unwrap()
            .unwrap();
        assert_eq!(health.test, ["curl", "-f"]);
        assert_eq!(
            (health.interval, health.timeout, health.retries),
            (DEFAULT_INTERVAL, DEFAULT_TIMEOUT, DEFAULT_RETRIES)
        );
        for bad in [
            &["CMD"][..],
            &["curl"],
            &["CMD-SHELL"],
            &["CMD-SHELL", "a", "b"],
        ] {
            assert!(HealthCheck::of(Some(&config(bad))).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn start_period_ignores_failures_until_first_success() {
        let health = HealthCheck::of(Some(&HealthConfig {
            interval: seconds(10),
            retries: 2,
            start_period: seconds(60),
            start_interval: seconds(1),
            ..config(&["CMD", "check"])
        }))
        .unwrap()
        .unwrap();
        let secs = Duration::from_secs;
        let mut tracker = HealthTracker::new(&health);
        for n in 0..5 {
            assert_eq!(tracker.observe(false, secs(n)), HealthState::Starting);
            assert_eq!(tracker.next_delay(secs(n)), secs(1));
        }
        assert_eq!(tracker.observe(true, secs(6)), HealthState::Healthy);
        assert_eq!(tracker.next_delay(secs(6)), secs(10));
        assert_eq!(
            tracker.observe(false, secs(7)),
            HealthState::Healthy,
            "one failure is below the limit"
        );
        assert_eq!(tracker.observe(true, secs(8)), HealthState::Healthy);
        assert_eq!(tracker.observe(false, secs(9)), HealthState::Healthy);
        assert_eq!(tracker.observe(false, secs(10)), HealthState::Unhealthy);
        assert_eq!(tracker.failures(), 2);

        let mut after_start_period = HealthTracker::new(&health);
        assert_eq!(
            after_start_period.observe(false, secs(60)),
            HealthState::Starting
        );
        assert_eq!(
            after_start_period.observe(false, secs(61)),
            HealthState::Unhealthy
        );
    }
}
