//! The facts that an update keeps about one slot, and the [`State`] that follows from them.
//!
//! Scans, steps and task events only record facts here. [`Slot::classify`] alone turns them into a
//! state, so the three sources cannot disagree about what a slot is doing.

use std::time::Duration;

use tokio::time::Instant;

use super::step::Progress;
use crate::api::task::{self, RUNNING};
use crate::api::types::Task;
use crate::services::model::tasks::history::is_own_failure;
use crate::services::model::tasks::lifecycle::SETTLING_TIME;

/// The state of a slot; the [parent module](super) describes each. `counts` is false in a slot that
/// is exempt from the parallelism. [`Slots`](super::slots::Slots) relies on the order of the variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    Settling(Instant),
    Outdated,
    Due { counts: bool },
    Writing { counts: bool },
    Starting { counts: bool },
    Restarting,
    Monitored(Instant),
    Passed,
    Failed,
    Untouched,
}

impl State {
    /// Returns true if the slot uses up one unit of the parallelism.
    pub(super) fn counts(self) -> bool {
        match self {
            State::Due { counts } | State::Writing { counts } | State::Starting { counts } => {
                counts
            }
            State::Settling(_) => true,
            State::Outdated | State::Restarting | State::Monitored(_) => false,
            State::Passed | State::Failed | State::Untouched => false,
        }
    }
}

/// What an event says about a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    /// The task has yet to run, or has ended through no fault of its own and awaits its restart.
    Nothing,
    Running,
    /// `is_stopped` means that the orchestrator has already decided whether to restart the task.
    Failed {
        is_stopped: bool,
    },
    /// The task was told to stop, as for a drain. That is no failure.
    Stopped,
}

impl Report {
    pub(super) fn of(task: &Task) -> Report {
        let is_stopped = task.desired_state > RUNNING;
        if is_own_failure(task) {
            Report::Failed { is_stopped }
        } else if is_stopped {
            Report::Stopped
        } else if task::observed_state(task) == RUNNING {
            Report::Running
        } else {
            Report::Nothing
        }
    }
}

/// The facts about one slot.
#[derive(Debug, Default)]
pub(super) struct Slot {
    turn: Turn,
    /// The new task that must settle before the slot's turn is over.
    awaited: Option<NewTask>,
    /// The other new tasks that must run for the monitor period, or be restarted.
    watched: Vec<NewTask>,
    /// The result, which is kept here because the tasks that have shown it may be deleted.
    verdict: Option<Verdict>,
}

/// The slot's turn in the update, during which the updater makes steps in it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Turn {
    /// The turn is over, or the slot needs none.
    #[default]
    None,
    Queued,
    Begun {
        counts: bool,
    },
    Writing {
        counts: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Passed,
    Failed,
}

/// A task that has the service's spec.
#[derive(Debug)]
struct NewTask {
    id: String,
    /// The time until which the task must run: to settle if it is awaited, and otherwise to pass.
    /// `None` while it is not running.
    until: Option<Instant>,
    /// Whether the task can give its slot a verdict.
    is_monitored: bool,
}

/// Returns the end of a period. A period that overflows the clock is ignored.
fn end_of(period: Duration, now: Instant) -> Option<Instant> {
    now.checked_add(period).or(Some(now))
}

impl Slot {
    /// Returns the slot's one state. The first rule that applies decides.
    pub(super) fn classify(&self) -> State {
        match (self.turn, &self.awaited) {
            (Turn::Queued, _) => return State::Outdated,
            (Turn::Writing { counts }, _) => return State::Writing { counts },
            (Turn::Begun { counts }, None) => return State::Due { counts },
            (Turn::Begun { counts }, Some(task)) => {
                return task
                    .until
                    .map_or(State::Starting { counts }, State::Settling);
            }
            (Turn::None, _) => {}
        }

        if self.is_waiting() {
            return State::Restarting;
        }
        let monitor_end = self.watched.iter().filter_map(|task| task.until).max();
        match (monitor_end, self.verdict) {
            (Some(until), _) => State::Monitored(until),
            (None, Some(Verdict::Passed)) => State::Passed,
            (None, Some(Verdict::Failed)) => State::Failed,
            (None, None) => State::Untouched,
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.verdict == Some(Verdict::Failed)
    }

    /// Returns true if the slot has a verdict, or a task that will give it one.
    pub(super) fn is_judged(&self) -> bool {
        self.verdict.is_some() || self.tasks().any(|task| task.is_monitored)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waits_for().next().is_some()
    }

    /// Iterates over the IDs of the tasks that have yet to start or settle.
    pub(super) fn waits_for(&self) -> impl Iterator<Item = &String> {
        let unstarted = self.watched.iter().filter(|it| it.until.is_none());
        self.awaited.iter().chain(unstarted).map(|task| &task.id)
    }

    pub(super) fn awaits(&self, task_id: &str) -> bool {
        self.awaited.as_ref().is_some_and(|task| task.id == task_id)
    }

    pub(super) fn task_ids(&self) -> impl Iterator<Item = &String> {
        self.tasks().map(|task| &task.id)
    }

    fn tasks(&self) -> impl Iterator<Item = &NewTask> {
        self.awaited.iter().chain(&self.watched)
    }

    fn task_mut(&mut self, task_id: &str) -> Option<&mut NewTask> {
        let mut tasks = self.awaited.iter_mut().chain(&mut self.watched);
        tasks.find(|task| task.id == task_id)
    }

    /// Keeps the update from completing until this task runs or is told to stop.
    pub(super) fn watch(&mut self, task_id: &str) {
        if self.task_mut(task_id).is_none() {
            self.watched.push(NewTask {
                id: task_id.to_owned(),
                until: None,
                is_monitored: false,
            });
        }
    }

    /// Lets the slot pass if a task has outlasted the monitor period.
    pub(super) fn record_time(&mut self, now: Instant) {
        let has_outlasted = |task: &mut NewTask| task.until.is_some_and(|end| end <= now);
        if self.watched.extract_if(.., has_outlasted).count() > 0 {
            self.verdict.get_or_insert(Verdict::Passed);
        }
    }

    /// Gives an outdated slot a turn, unless it has one or has failed. An exempt turn begins at once.
    pub(super) fn queue(&mut self, counts: bool) {
        if self.turn == Turn::None && !self.has_failed() {
            self.turn = if counts {
                Turn::Queued
            } else {
                Turn::Begun { counts }
            };
        }
    }

    /// Lets the slot's turn begin or go on without counting towards the parallelism.
    pub(super) fn exempt(&mut self) {
        self.turn = Turn::Begun { counts: false };
    }

    /// Makes the slot's turn last until this task has started and settled.
    pub(super) fn await_start(&mut self, task_id: &str, counts: bool) {
        self.awaited = None;
        self.watch(task_id);
        let task = self.watched.extract_if(.., |it| it.id == task_id).next();
        self.awaited = task.map(|task| NewTask {
            until: None,
            ..task
        });
        self.turn = Turn::Begun { counts };
    }

    /// Makes the slot's turn last until this running task has settled, counted from `now`.
    pub(super) fn await_settling(&mut self, task_id: &str, now: Instant) {
        self.await_start(task_id, /* counts */ true);
        self.record(task_id, Report::Running, SETTLING_TIME, now);
    }

    /// Lets a task give the slot its verdict, unless it has one.
    pub(super) fn monitor(&mut self, task_id: &str) {
        if self.verdict.is_none() {
            self.watch(task_id);
            if let Some(task) = self.task_mut(task_id) {
                task.is_monitored = true;
            }
        }
    }

    /// Records what is known of a task. A task that begins to run must do so for `monitor`.
    pub(super) fn record(
        &mut self,
        task_id: &str,
        report: Report,
        monitor: Duration,
        now: Instant,
    ) {
        let is_awaited = self.awaits(task_id);
        let Some(task) = self.task_mut(task_id) else {
            return;
        };

        match report {
            Report::Running if task.until.is_none() => {
                task.until = end_of(if is_awaited { SETTLING_TIME } else { monitor }, now);
            }
            Report::Running | Report::Nothing => {}
            Report::Stopped => self.forget(task_id),
            Report::Failed { is_stopped } => {
                if task.is_monitored {
                    self.record_failure();
                }
                self.forget(task_id);

                // A failure ends the slot's turn. But a task that had failed before the update
                // reached its slot says nothing about this update, so that turn goes on.
                if is_awaited && (!is_stopped || self.has_failed()) {
                    self.turn = Turn::None;
                }
            }
        }
    }

    /// Counts the slot as failed for the rest of the update, unless it has passed.
    pub(super) fn record_failure(&mut self) {
        self.verdict.get_or_insert(Verdict::Failed);
    }

    /// Drops a task. If it was awaited, the slot is due for a step that finds its successor.
    pub(super) fn forget(&mut self, task_id: &str) {
        if self.awaits(task_id) {
            let counts = self.classify().counts();
            self.turn = Turn::Begun { counts };
            self.awaited = None;
        }
        self.watched.retain(|task| task.id != task_id);
    }

    /// Counts the slot as failed, and stops waiting for its tasks.
    pub(super) fn give_up(&mut self) {
        self.verdict = Some(Verdict::Failed);
        self.watched.retain(|task| task.until.is_some());
        if self.awaited.take().is_some() {
            self.turn = Turn::None;
        }
    }

    /// Returns true if the slot's turn has begun without counting towards the parallelism.
    pub(super) fn is_exempt(&self) -> bool {
        self.turn == Turn::Begun { counts: false }
    }

    /// Records that a step is being written. Returns the ID of the task that has settled, if any.
    pub(super) fn begin_step(&mut self) -> Option<String> {
        let counts = self.classify() != State::Due { counts: false };
        self.turn = Turn::Writing { counts };
        self.awaited.as_ref().map(|task| task.id.clone())
    }

    /// Records the result of a step. A task that has settled begins the rest of its monitor period.
    pub(super) fn end_step(&mut self, progress: &Progress, monitor: Duration, now: Instant) {
        let counts = self.classify().counts();
        if let Some(settled) = self.awaited.take().filter(|task| task.is_monitored) {
            let until = end_of(monitor.saturating_sub(SETTLING_TIME), now);
            self.watched.push(NewTask { until, ..settled });
        }

        match progress {
            Progress::Done => self.turn = Turn::None,
            Progress::Created(task_id) => {
                self.monitor(task_id);
                self.await_start(task_id, counts);
            }
            Progress::Starting(task_id) => self.await_start(task_id, counts),
            Progress::Settling(task_id) => self.await_settling(task_id, now),
        }
    }

    /// Has a step repeated whose result was lost, if one was being written.
    pub(super) fn repeat_step(&mut self, now: Instant) {
        if let Turn::Writing { counts } = self.turn {
            self.turn = Turn::Begun { counts };
            if let Some(task) = &mut self.awaited {
                task.until = end_of(SETTLING_TIME, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MONITOR: Duration = Duration::from_secs(5);
    const EXIT: Report = Report::Failed { is_stopped: false };

    /// Returns a slot whose turn has created the task `new`, which runs since `now`.
    fn settling(now: Instant) -> Slot {
        let mut slot = Slot::default();
        slot.queue(true);
        assert_eq!(slot.begin_step(), None);
        slot.end_step(&Progress::Created("new".into()), MONITOR, now);
        assert_eq!(slot.classify(), State::Starting { counts: true });
        slot.record("new", Report::Running, MONITOR, now);
        slot
    }

    #[test]
    fn slot_passes_after_the_monitor_period_and_then_cannot_fail() {
        let now = Instant::now();
        let mut slot = settling(now);
        assert_eq!(slot.classify(), State::Settling(now + SETTLING_TIME));
        assert_eq!(slot.begin_step().as_deref(), Some("new"));
        slot.end_step(&Progress::Done, MONITOR, now + SETTLING_TIME);
        assert_eq!(slot.classify(), State::Monitored(now + MONITOR));

        slot.record_time(now + MONITOR);
        slot.monitor("new");
        slot.record("new", EXIT, MONITOR, now + MONITOR);
        assert_eq!(slot.classify(), State::Passed);
    }

    #[test]
    fn failure_outlasts_its_task_and_gets_no_second_turn() {
        let now = Instant::now();
        let mut slot = settling(now);
        slot.record("new", EXIT, MONITOR, now);
        slot.record("new", Report::Stopped, MONITOR, now);
        slot.monitor("restart");
        slot.queue(true);
        assert_eq!(slot.classify(), State::Failed);
    }

    #[test]
    fn task_that_cannot_settle_never_passes() {
        let now = Instant::now();
        let mut slot = settling(now);
        slot.record_time(now + 2 * MONITOR);
        slot.record("new", EXIT, MONITOR, now + 2 * MONITOR);
        assert_eq!(slot.classify(), State::Failed);
    }

    #[test]
    fn stopped_task_is_no_failure_and_its_slot_keeps_counting() {
        let now = Instant::now();
        let mut slot = settling(now);
        slot.record("new", Report::Stopped, MONITOR, now);
        assert_eq!(slot.classify(), State::Due { counts: true });
        assert!(!slot.is_judged());
    }
}
