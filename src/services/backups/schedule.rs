//! The decision of when to make a scheduled backup.
//!
//! A backup is due once in each interval. Three kinds of change bring it forward, because an earlier
//! backup would restore a cluster that no longer fits its hosts or its operator: a rotation of keys,
//! a change of the layout, and a deploy. After a failure, only the retry delay counts, so that a
//! busy cluster does not run into the same full disk every few seconds.
//!
//! This module does no I/O and reads no clock. The module `scheduler` gathers the [`Facts`], and
//! carries out each [`Action`].

use std::time::{Duration, Instant};

/// The shortest pause between scheduled backups. If they take longer than their interval, a
/// requested backup would otherwise never get its turn.
const GAP_MIN: Duration = Duration::from_millis(250);
/// Time between a change and its backup. One act, such as a join, consists of several changes.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Delay after the first failure. It doubles with each further one.
const RETRY_MIN: Duration = Duration::from_secs(60);
/// Maximum retry delay, unless the backup interval is shorter.
const RETRY_MAX: Duration = Duration::from_secs(3600);

/// The state of the manager, and of its newest backup.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    /// Whether the manager has caught up with the cluster and, with autolock, has encrypted its key.
    pub has_joined: bool,
    /// Whether the cluster is paused after a restore.
    pub is_paused: bool,
    /// Whether the backup directory is on its mount, and has been listed there. It is false at
    /// least once after each change of the mount.
    pub is_mounted: bool,
    /// Whether the manager's state is known to differ from that of the majority.
    pub has_diverged: bool,
    /// The Unix time at which the newest complete backup began.
    pub newest_unix_s: Option<i64>,
    /// Whether the root CA or the unlock key has changed since that backup.
    pub have_keys_changed: bool,
    /// Whether the nodes or the places of their data have changed since that backup.
    pub has_layout_changed: bool,
    pub deploy: Deploy,
}

/// The state of the changes by clients that the newest backup lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deploy {
    /// There are none, or more are expected to follow; see the module `unsaved`.
    NotDue,
    Due,
    /// They call for a backup, but it would leave too little free space.
    ShortOfSpace,
}

/// One moment, on the monotonic clock and on the wall clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Now {
    pub instant: Instant,
    pub unix_s: i64,
}

/// The next step of the schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Make a backup, and report its [`Outcome`].
    BackUp(Cause),
    /// Ask again after this time, or as soon as the facts may have changed. `Duration::MAX` means
    /// that only a change of the facts ends the wait.
    Wait(Reason, Duration),
    /// End the schedule, because backups of a wrong state would displace the good ones. Both a
    /// rejoin and a forced recovery start a new schedule.
    Stop,
}

/// The reason for a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The newest backup is one interval old, or there is none.
    Interval,
    Retry,
    Keys,
    Layout,
    Deploy,
}

/// The reason for making no backup now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// A backup would lack objects, or give away the secrets.
    Joining,
    /// The operator may have restored the wrong backup, and a backup of that state would then pass
    /// for the newest.
    Paused,
    /// The backup would be written to an empty mount point.
    Mount,
    NotDue,
    /// The last attempt has failed.
    Backoff,
    /// A change was seen, and related ones may follow.
    Settling,
    /// Changes have caused too many backups; see [`Budget`].
    Budget,
    /// See [`Deploy::ShortOfSpace`].
    Space,
}

/// The result of an [`Action::BackUp`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Written,
    /// The backup was not written, because the mount has gone, or because another one is in
    /// progress and may make it unnecessary.
    Postponed,
    Failed,
}

/// The time of the next backup that no change brings forward.
#[derive(Debug, Clone, Copy)]
struct Timer {
    started: Instant,
    delay: Duration,
    due_unix_s: i64,
    /// [`Facts::newest_unix_s`] when the timer was started.
    newest_unix_s: Option<i64>,
}

impl Timer {
    /// Returns the time that is left. Either clock ends the wait, so a backward jump of the wall
    /// clock does not extend it.
    fn left(&self, now: Now) -> Duration {
        if now.unix_s > self.due_unix_s {
            return Duration::ZERO;
        }
        let elapsed = now.instant.saturating_duration_since(self.started);
        self.delay.saturating_sub(elapsed)
    }
}

/// The state of a manager's schedule.
pub(super) struct Schedule {
    interval: Duration,
    /// The number of attempts in a row that have failed.
    failures: u32,
    /// Started by the first decision after each attempt.
    timer: Option<Timer>,
    /// The change whose backup waits for [`SETTLE_TIME`], with the end of that wait.
    settling: Option<(Cause, Instant)>,
    /// With a shared budget, a busy CI would delay the backup after a database has moved.
    layout_budget: Budget,
    deploy_budget: Budget,
}

impl Schedule {
    pub(super) fn new(interval: Duration) -> Schedule {
        Schedule {
            interval,
            failures: 0,
            timer: None,
            settling: None,
            layout_budget: Budget::default(),
            deploy_budget: Budget::default(),
        }
    }

    /// Returns the Unix time of the next backup, unless a change brings it forward.
    pub(super) fn next_unix_s(&self) -> Option<i64> {
        self.timer.map(|timer| timer.due_unix_s)
    }

    /// Decides what to do at `now`.
    pub(super) fn next(&mut self, facts: &Facts, now: Now) -> Action {
        if !facts.has_joined {
            return Action::Wait(Reason::Joining, Duration::MAX);
        }
        if facts.is_paused {
            return Action::Wait(Reason::Paused, Duration::MAX);
        }

        // Start afresh once the mount is back. Its loss explains any failures, and its newest backup
        // may be another than before.
        if !facts.is_mounted {
            self.failures = 0;
            self.timer = None;
            return Action::Wait(Reason::Mount, Duration::MAX);
        }

        // An operator's backup shows that the cause of the failures is gone.
        let has_new_backup = |timer: Timer| timer.newest_unix_s != facts.newest_unix_s;
        if self.failures > 0 && self.timer.is_some_and(has_new_backup) {
            self.failures = 0;
            self.timer = None;
        }

        let left = self.start_timer(facts, now).left(now);
        let action = match (self.failures, left) {
            (0, Duration::ZERO) => Action::BackUp(Cause::Interval),
            (0, _) => self.follow_changes(facts, now.instant, left),
            (_, Duration::ZERO) => Action::BackUp(Cause::Retry),
            (_, _) => Action::Wait(Reason::Backoff, left),
        };

        if facts.has_diverged && matches!(action, Action::BackUp(_)) {
            self.timer = None;
            return Action::Stop;
        }
        action
    }

    /// Notes the result of an [`Action::BackUp`].
    pub(super) fn record(&mut self, outcome: Outcome) {
        self.timer = None;
        self.settling = None;
        match outcome {
            Outcome::Written => self.failures = 0,
            Outcome::Postponed => {}
            Outcome::Failed => self.failures = self.failures.saturating_add(1),
        }
    }

    /// Returns the timer, after starting it unless it runs.
    fn start_timer(&mut self, facts: &Facts, now: Now) -> Timer {
        *self.timer.get_or_insert_with(|| {
            let newest_unix_s = facts.newest_unix_s;
            let mut delay = due_in(newest_unix_s, now.unix_s, self.interval, self.failures);
            if newest_unix_s.is_some() {
                delay = delay.max(GAP_MIN);
            }
            Timer {
                started: now.instant,
                delay,
                due_unix_s: now.unix_s.saturating_add_unsigned(delay.as_secs()),
                newest_unix_s,
            }
        })
    }

    /// Decides whether a change brings the backup forward, which is otherwise due in `left`.
    fn follow_changes(&mut self, facts: &Facts, now: Instant, left: Duration) -> Action {
        // A key rotation bypasses the budget: only an operator causes one, and doctor warns until
        // its backup is made.
        if self.settling.is_none() {
            if facts.have_keys_changed {
                self.settling = Some((Cause::Keys, now + SETTLE_TIME));
            } else if facts.has_layout_changed && self.layout_budget.try_spend(now) {
                self.settling = Some((Cause::Layout, now + SETTLE_TIME));
            }
        }

        if let Some((cause, settled)) = self.settling
            && now >= settled
        {
            return Action::BackUp(cause);
        }
        if facts.deploy == Deploy::Due && self.deploy_budget.try_spend(now) {
            return Action::BackUp(Cause::Deploy);
        }

        if let Some((_, settled)) = self.settling {
            Action::Wait(Reason::Settling, left.min(settled - now))
        } else if facts.has_layout_changed || facts.deploy == Deploy::Due {
            Action::Wait(Reason::Budget, left)
        } else if facts.deploy == Deploy::ShortOfSpace {
            Action::Wait(Reason::Space, left)
        } else {
            Action::Wait(Reason::NotDue, left)
        }
    }
}

/// Returns the time until the next attempt, given the start of the latest complete backup and the
/// number of failures since then. Counting from the latest backup keeps the schedule across
/// restarts. A backward clock jump delays the attempt by at most one interval.
fn due_in(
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
struct Budget {
    /// The time at which all spent backups have been earned again.
    full_at: Option<Instant>,
}

impl Budget {
    /// Spends one backup, unless none is left.
    fn try_spend(&mut self, now: Instant) -> bool {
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

    /// The Unix time at which each case begins.
    const START_UNIX_S: i64 = 1_000_000;

    /// The surroundings of a schedule. They begin with a backup that has just been made.
    struct Host {
        schedule: Schedule,
        facts: Facts,
        /// The result of each attempt.
        outcome: Outcome,
        now: Now,
    }

    /// Something that happens to the host.
    type Event = fn(&mut Host);

    const JOINING: Event = |host| host.facts.has_joined = false;
    const JOINED: Event = |host| host.facts.has_joined = true;
    const PAUSE: Event = |host| host.facts.is_paused = true;
    const RESUME: Event = |host| host.facts.is_paused = false;
    const UNMOUNT: Event = |host| host.facts.is_mounted = false;
    const MOUNT: Event = |host| host.facts.is_mounted = true;
    const DIVERGE: Event = |host| host.facts.has_diverged = true;
    const NO_BACKUP: Event = |host| host.facts.newest_unix_s = None;
    const OLD_BACKUP: Event = |host| host.facts.newest_unix_s = Some(START_UNIX_S - 3000);
    const ROTATE_KEYS: Event = |host| host.facts.have_keys_changed = true;
    const MOVE_DATA: Event = |host| host.facts.has_layout_changed = true;
    const DEPLOY: Event = |host| host.facts.deploy = Deploy::Due;
    const DEPLOY_ON_FULL_DISK: Event = |host| host.facts.deploy = Deploy::ShortOfSpace;
    const FAIL: Event = |host| host.outcome = Outcome::Failed;
    const BUSY: Event = |host| host.outcome = Outcome::Postponed;
    const SUCCEED: Event = |host| host.outcome = Outcome::Written;
    const CLOCK_BACK: Event = |host| host.now.unix_s -= 86_400;
    const CLOCK_FORWARD: Event = |host| host.now.unix_s += 86_400;
    const SPEND_LAYOUT_BUDGET: Event = |host| spend(&mut host.schedule.layout_budget, host.now);
    const SPEND_DEPLOY_BUDGET: Event = |host| spend(&mut host.schedule.deploy_budget, host.now);
    /// A backup, such as one that an operator has requested.
    const BACK_UP: Event = |host| {
        host.facts.newest_unix_s = Some(host.now.unix_s);
        host.facts.have_keys_changed = false;
        host.facts.has_layout_changed = false;
        host.facts.deploy = Deploy::NotDue;
    };

    /// The name of a case, its events with their times in seconds, and each change of the action
    /// in the first 4,000 seconds. The interval is an hour.
    type Case = (&'static str, &'static [(u64, Event)], &'static str);

    #[rustfmt::skip]
    const CASES: &[Case] = &[
        ("quiet cluster", &[],
         "0 NotDue, 3600 BackUp(Interval), 3600 NotDue"),
        ("first start", &[(0, NO_BACKUP)],
         "0 BackUp(Interval), 0 NotDue, 3600 BackUp(Interval), 3600 NotDue"),
        ("restart keeps the schedule", &[(0, OLD_BACKUP)],
         "0 NotDue, 600 BackUp(Interval), 600 NotDue"),
        ("requested backup does not replace a scheduled one", &[(1000, BACK_UP)],
         "0 NotDue, 3600 BackUp(Interval), 3600 NotDue"),
        ("clock is set back", &[(10, CLOCK_BACK)],
         "0 NotDue, 3600 BackUp(Interval), 3600 NotDue"),
        ("clock is set forward", &[(500, CLOCK_FORWARD)],
         "0 NotDue, 500 BackUp(Interval), 500 NotDue"),

        ("join", &[(0, NO_BACKUP), (0, JOINING), (500, JOINED)],
         "0 Joining, 500 BackUp(Interval), 500 NotDue"),
        ("restore", &[(0, PAUSE), (10, ROTATE_KEYS), (10, DEPLOY), (3700, RESUME)],
         "0 Paused, 3700 BackUp(Deploy), 3700 NotDue"),
        ("diverged state", &[(10, DIVERGE)],
         "0 NotDue, 3600 Stop"),
        ("diverged state with a deploy", &[(10, DIVERGE), (20, DEPLOY)],
         "0 NotDue, 20 Stop"),

        ("late mount keeps the schedule", &[(0, UNMOUNT), (0, NO_BACKUP), (20, OLD_BACKUP), (20, MOUNT)],
         "0 Mount, 20 NotDue, 600 BackUp(Interval), 600 NotDue"),
        ("backup that was due follows the mount", &[(10, UNMOUNT), (3700, MOUNT)],
         "0 NotDue, 10 Mount, 3700 NotDue, 3701 BackUp(Interval), 3701 NotDue"),
        ("deploy follows the mount", &[(10, UNMOUNT), (20, DEPLOY), (500, MOUNT)],
         "0 NotDue, 10 Mount, 500 BackUp(Deploy), 500 NotDue"),
        ("mount without backups gets one", &[(490, UNMOUNT), (500, NO_BACKUP), (500, MOUNT)],
         "0 NotDue, 490 Mount, 500 BackUp(Interval), 500 NotDue"),
        ("mount ends a backoff", &[(0, FAIL), (500, DEPLOY), (510, UNMOUNT), (520, SUCCEED), (520, MOUNT)],
         "0 NotDue, 500 BackUp(Deploy), 500 Backoff, 510 Mount, 520 BackUp(Deploy), 520 NotDue"),

        ("key rotation", &[(500, ROTATE_KEYS)],
         "0 NotDue, 500 Settling, 503 BackUp(Keys), 503 NotDue"),
        ("changes of the layout share a backup", &[(500, MOVE_DATA), (502, MOVE_DATA)],
         "0 NotDue, 500 Settling, 503 BackUp(Layout), 503 NotDue"),
        ("deploy", &[(500, DEPLOY)],
         "0 NotDue, 500 BackUp(Deploy), 500 NotDue"),
        ("deploy saves a change that is settling", &[(500, MOVE_DATA), (501, DEPLOY)],
         "0 NotDue, 500 Settling, 501 BackUp(Deploy), 501 NotDue"),
        ("deploy waits for space", &[(10, DEPLOY_ON_FULL_DISK), (500, DEPLOY)],
         "0 NotDue, 10 Space, 500 BackUp(Deploy), 500 NotDue"),
        ("interval does not wait for space", &[(10, DEPLOY_ON_FULL_DISK)],
         "0 NotDue, 10 Space, 3600 BackUp(Interval), 3600 NotDue"),

        ("layout waits for its budget", &[(0, SPEND_LAYOUT_BUDGET), (10, MOVE_DATA)],
         "0 NotDue, 10 Budget, 900 Settling, 903 BackUp(Layout), 903 NotDue"),
        ("deploy waits for its budget", &[(0, SPEND_DEPLOY_BUDGET), (10, DEPLOY)],
         "0 NotDue, 10 Budget, 900 BackUp(Deploy), 900 NotDue"),
        ("busy CI does not delay the layout", &[(0, SPEND_DEPLOY_BUDGET), (500, MOVE_DATA)],
         "0 NotDue, 500 Settling, 503 BackUp(Layout), 503 NotDue"),
        ("keys need no budget", &[(0, SPEND_LAYOUT_BUDGET), (10, MOVE_DATA), (500, ROTATE_KEYS)],
         "0 NotDue, 10 Budget, 500 Settling, 503 BackUp(Keys), 503 NotDue"),

        ("retries back off", &[(0, FAIL), (500, DEPLOY), (600, SUCCEED)],
         "0 NotDue, 500 BackUp(Deploy), 500 Backoff, 560 BackUp(Retry), 560 Backoff, \
          680 BackUp(Retry), 680 NotDue"),
        ("changes do not shorten a backoff",
         &[(0, FAIL), (500, DEPLOY), (510, SUCCEED), (510, ROTATE_KEYS), (510, MOVE_DATA)],
         "0 NotDue, 500 BackUp(Deploy), 500 Backoff, 560 BackUp(Retry), 560 NotDue"),
        ("requested backup ends the retries", &[(0, FAIL), (500, DEPLOY), (510, BACK_UP)],
         "0 NotDue, 500 BackUp(Deploy), 500 Backoff, 510 NotDue"),
        ("backup in progress is no failure", &[(0, BUSY), (500, DEPLOY), (501, BACK_UP)],
         "0 NotDue, 500 BackUp(Deploy), 501 NotDue"),
    ];

    fn spend(budget: &mut Budget, now: Now) {
        for _ in 0..BURST {
            assert!(budget.try_spend(now.instant));
        }
    }

    impl Host {
        fn new(interval: Duration) -> Host {
            Host {
                schedule: Schedule::new(interval),
                facts: Facts {
                    has_joined: true,
                    is_paused: false,
                    is_mounted: true,
                    has_diverged: false,
                    newest_unix_s: Some(START_UNIX_S),
                    have_keys_changed: false,
                    has_layout_changed: false,
                    deploy: Deploy::NotDue,
                },
                outcome: Outcome::Written,
                now: Now {
                    instant: Instant::now(),
                    unix_s: START_UNIX_S,
                },
            }
        }

        /// Asks the schedule, and makes the backup that it calls for.
        fn step(&mut self) -> Action {
            let action = self.schedule.next(&self.facts, self.now);
            if let Action::BackUp(_) = action {
                self.schedule.record(self.outcome);
                if self.outcome == Outcome::Written {
                    BACK_UP(self);
                }
            }
            action
        }

        fn advance(&mut self, seconds: u32) {
            self.now.instant += Duration::from_secs(seconds.into());
            self.now.unix_s += i64::from(seconds);
        }
    }

    /// Runs a case in steps of one second, and returns its trace.
    fn trace(events: &[(u64, Event)]) -> String {
        let mut host = Host::new(HOUR);
        let mut lines = Vec::new();
        let mut previous = String::new();
        for second in 0..4000 {
            for (_, event) in events.iter().filter(|(time, _)| *time == second) {
                event(&mut host);
            }

            // The scheduler asks again right after an attempt, unless that was postponed.
            let mut actions = vec![host.step()];
            if matches!(actions[0], Action::BackUp(_)) && host.outcome != Outcome::Postponed {
                actions.push(host.step());
            }

            for action in actions {
                let text = match action {
                    Action::Wait(reason, _) => format!("{reason:?}"),
                    action => format!("{action:?}"),
                };
                if text != previous {
                    lines.push(format!("{second} {text}"));
                }
                if action == Action::Stop {
                    return lines.join(", ");
                }
                previous = text;
            }
            host.advance(1);
        }
        lines.join(", ")
    }

    #[test]
    fn each_reason_for_a_backup_and_for_waiting() {
        for (name, events, expected) in CASES {
            assert_eq!(trace(events), *expected, "{name}");
        }
    }

    #[test]
    fn wait_ends_at_the_next_deadline() {
        let mut host = Host::new(HOUR);
        assert_eq!(host.step(), Action::Wait(Reason::NotDue, HOUR));
        assert_eq!(host.schedule.next_unix_s(), Some(START_UNIX_S + 3600));

        MOVE_DATA(&mut host);
        assert_eq!(host.step(), Action::Wait(Reason::Settling, SETTLE_TIME));

        DIVERGE(&mut host);
        host.advance(3);
        assert_eq!(host.step(), Action::Stop);
        assert_eq!(host.schedule.next_unix_s(), None);
    }

    #[test]
    fn backups_that_outlast_their_interval_leave_a_gap() {
        let mut host = Host::new(Duration::from_secs(1));
        host.advance(5);
        assert_eq!(host.step(), Action::Wait(Reason::NotDue, GAP_MIN));
        host.now.instant += GAP_MIN;
        assert_eq!(host.step(), Action::BackUp(Cause::Interval));
    }

    #[test]
    fn longest_interval_does_not_overflow() {
        let mut host = Host::new(Duration::MAX);
        assert_eq!(host.step(), Action::Wait(Reason::NotDue, Duration::MAX));
    }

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
