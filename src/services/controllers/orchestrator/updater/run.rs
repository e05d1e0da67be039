//! One update: which slot gets the next step, and how the update ends.
//!
//! A [`Run`] does no I/O and reads no clock. A *cleanup run* begins if outdated or duplicate tasks
//! are found after the update has ended. It replaces or stops them without changing the status.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::metrics::{self, GaugeGuard};
use super::slot::{Report, Slot, State};
use super::slots::Slots;
use super::step::{Outcome, Progress, Step};
use super::survey::{Found, Priority, Survey, Unstarted};
use crate::api::task::{self, RUNNING};
use crate::api::types::update_config::FailureAction;
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::Now;
use crate::services::model::budget;
use crate::services::model::facts::TaskFacts;
use crate::services::model::rollout::fallback::is_restarted_fallback;
use crate::services::model::rollout::is_outdated;
use crate::services::model::rollout::policy::{self, Policy};
use crate::services::model::rollout::status::StatusChange;
use crate::services::model::tasks::lifecycle::{SETTLING_TIME, SlotKey};
use crate::services::model::workload::Phase;
use crate::storage::{Action, ReadTx, StoreError};

/// Interval at which an update without progress logs a warning.
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum duration of a rollback, which may have no task to replace. The `docker` CLI polls the
/// status, and version 20.10 reports a plain success unless it has seen the rollback in progress.
const ROLLBACK_TIME_MIN: Duration = Duration::from_secs(1);

/// One update in progress.
#[derive(Debug)]
pub(super) struct Run {
    /// The service as it was when the update began.
    pub service: Arc<Service>,
    policy: Policy,
    slots: Slots,
    /// Number of slots to replace when the update began.
    total_slots: usize,
    /// The end of the update delay of each recently finished slot, ascending. A slot counts towards
    /// the parallelism until its delay ends.
    delay_ends: VecDeque<Instant>,
    /// The earliest time at which the update may be reported as complete.
    earliest_end: Instant,
    /// Whether a task with an old revision was created since the last scan, as when a stopped
    /// service is started. The update must not complete before the next scan.
    awaits_survey: bool,

    /// Whether the `UPDATING` status has yet to be written.
    is_begin_due: bool,
    /// False in a cleanup run.
    writes_status: bool,
    /// The final status. Once it is set, no further slots are updated.
    outcome: Option<StatusChange>,
    is_finished: bool,
    stall: StallTimer,
    _running_gauge: GaugeGuard,
}

/// The time for which an update has made no progress, for its warnings and its deadline.
#[derive(Debug)]
struct StallTimer {
    /// Whether the update was waiting for a new task after its last change.
    was_waiting: bool,
    /// The time of the last progress or the start of the wait, whichever is later.
    progressed_at: Instant,
    next_warning: Instant,
    /// Counts the run in the metric of stalled updates, from a warning until the next progress.
    gauge: Option<GaugeGuard>,
}

impl StallTimer {
    fn new(was_waiting: bool, now: Instant) -> StallTimer {
        StallTimer {
            was_waiting,
            progressed_at: now,
            next_warning: now + STALL_WARNING_INTERVAL,
            gauge: None,
        }
    }

    fn record_progress(&mut self, now: Instant) {
        *self = StallTimer::new(self.was_waiting, now);
    }
}

impl Run {
    /// Starts an update, or returns `None` if there is nothing to do or no task may be replaced, as
    /// in a paused update.
    ///
    /// `is_resumed` means that the update began earlier, such as under another leader. The number
    /// of replicas that were outdated then is unknown, so all are assumed to have been.
    pub(super) fn begin(survey: Survey, is_resumed: bool, now: Now) -> Option<Run> {
        let (service, found) = (survey.service, survey.slots);
        let is_in_progress = policy::is_in_progress(&service);
        let has_work = is_in_progress || found.iter().any(|slot| slot.outdated.is_some());
        if policy::blocks_replacement(&service) || !has_work {
            return None;
        }

        let is_to_update = |slot: &&Found| {
            slot.outdated.is_some() || matches!(slot.unstarted, Some(Unstarted::Replacement(_)))
        };
        let count = found.iter().filter(is_to_update).count();
        let name = &service.spec().annotations().name;
        info!(service = service.id, name, slots = count, "updating");

        let is_pending = Phase::of(&service) == Phase::Pending;
        let mut earliest_end = now.instant;
        if policy::is_rolling_back(&service) {
            earliest_end += ROLLBACK_TIME_MIN;
        }
        let mut run = Run {
            policy: Policy::of(&service, count),
            service,
            slots: Slots::default(),
            total_slots: if is_resumed { survey.slot_count } else { count },
            delay_ends: VecDeque::new(),
            earliest_end,
            awaits_survey: false,
            is_begin_due: is_pending,
            writes_status: is_pending || is_in_progress,
            outcome: None,
            is_finished: false,
            stall: StallTimer::new(/* was_waiting */ false, now.instant),
            _running_gauge: GaugeGuard::new(&metrics::RUNNING),
        };

        run.queue(found.iter(), now.instant);
        for slot in &found {
            run.adopt(slot, is_resumed, now);
        }
        Some(run)
    }

    /// Takes over the work that is under way in a slot, so that it counts towards the parallelism
    /// and the failure ratio.
    fn adopt(&mut self, found: &Found, is_resumed: bool, now: Now) {
        self.edit(&found.key, now.instant, |slot| match &found.unstarted {
            Some(Unstarted::Replacement(id)) => slot.await_start(id, /* counts */ true),
            Some(Unstarted::Unplaced(id)) if is_resumed => slot.await_start(id, false),
            Some(Unstarted::Unplaced(_)) | None => {}
        });
        if is_resumed && let Some(task_id) = &found.failed_id {
            self.edit(&found.key, now.instant, Slot::record_failure);
            self.check_failure_ratio(task_id);
        }
        self.monitor_existing(found, now);

        let is_settling = |task: &&Arc<Task>| {
            task::is_serving(task) && task::time_in_state(task, now.wall) < SETTLING_TIME
        };
        if is_resumed && let Some(task) = found.new_tasks.iter().find(is_settling) {
            let settle = |slot: &mut Slot| slot.await_settling(&task.id, now.instant);
            self.edit(&found.key, now.instant, settle);
        }
    }

    /// Takes in a later scan, which may find more outdated slots, as on nodes that were paused.
    pub(super) fn observe_survey(&mut self, survey: &Survey, now: Now) {
        // Write the status anew in two cases. If it is missing, no final status could be written.
        // If it says "in progress" but this is a cleanup run, nothing would ever end that state.
        let would_stay_in_progress = policy::is_in_progress(&survey.service) && !self.writes_status;
        if Phase::of(&survey.service) == Phase::Pending || would_stay_in_progress {
            self.is_begin_due = true;
            self.writes_status = true;
        }

        for slot in &survey.slots {
            self.monitor_existing(slot, now);
        }

        // A slot whose new task has ended is left to the restart policy.
        let has_ended = |slot: &Found| slot.new_tasks.iter().any(|it| task::is_terminal(it));
        let is_monitoring = self.writes_status;
        let slots = survey.slots.iter();
        self.queue(
            slots.filter(|it| !(is_monitoring && has_ended(it))),
            now.instant,
        );
        self.awaits_survey = false;
    }

    /// Queues the outdated slots by their priority.
    fn queue<'a>(&mut self, found: impl Iterator<Item = &'a Found>, now: Instant) {
        let outdated = found.filter_map(|it| Some((it.outdated?, &it.key)));
        let mut outdated = Vec::from_iter(outdated);
        outdated.sort();

        for (priority, key) in outdated {
            self.edit(key, now, |slot| slot.queue(priority != Priority::Exempt));
        }
    }

    /// Monitors a slot's new tasks that have not yet run for the monitor period, such as those
    /// created by a restart or by a previous leader.
    fn monitor_existing(&mut self, found: &Found, now: Now) {
        if !self.writes_status {
            return;
        }

        for task in &found.new_tasks {
            if task::is_terminal(task) {
                // Wait until the task is restarted, and monitor its replacement instead.
                self.edit(&found.key, now.instant, |slot| slot.watch(&task.id));
                continue;
            }

            let is_running = task::observed_state(task) == RUNNING;
            let time_running = task::time_in_state(task, now.wall);
            let remaining = self.policy.monitor.saturating_sub(time_running);
            if (is_running && remaining.is_zero()) || self.has_passed(task) {
                continue;
            }
            self.edit(&found.key, now.instant, |slot| {
                slot.monitor(&task.id);
                if is_running && !slot.awaits(&task.id) {
                    slot.record(&task.id, Report::Running, remaining, now.instant);
                }
            });
        }
    }

    /// Returns true if the stored task shows that its slot has outlasted the monitor period.
    fn has_passed(&self, task: &Task) -> bool {
        TaskFacts::longest_run(task) >= self.policy.monitor
    }

    /// Records an event in the slot of its task.
    pub(super) fn observe_task(&mut self, task: &Task, action: Action, now: Instant) {
        let key = SlotKey::of(task, &self.service);
        let monitor = self.policy.monitor;
        if action == Action::Remove {
            return self.edit(&key, now, |slot| slot.forget(&task.id));
        }
        self.awaits_survey |= action == Action::Create && is_restarted_fallback(task);

        // Monitor each new task of this revision, and each that fails: its report may have come so
        // late that a scan took it to have outlasted its monitor period.
        let report = Report::of(task);
        let is_news = action == Action::Create || report == Report::Failed { is_stopped: false };
        let needs_monitor = is_news && self.writes_status && !self.has_passed(task);
        let has_spec = needs_monitor && !is_outdated(&self.service, task, None);

        // Under a disruption budget, update a replica at once when it goes down. The slot in
        // progress may be waiting for that replica to become available again.
        let goes_down = matches!(report, Report::Failed { .. })
            || (report == Report::Stopped && task::observed_state(task) == RUNNING);
        let is_urgent = goes_down && budget::limit(&self.service).is_some();

        let failures = self.slots.tally().failed;
        self.edit(&key, now, |slot| {
            if is_urgent && slot.classify() == State::Outdated {
                slot.exempt();
            }
            if has_spec || (needs_monitor && slot.awaits(&task.id)) {
                slot.monitor(&task.id);
            }
            slot.record(&task.id, report, monitor, now);
        });
        if self.slots.tally().failed > failures {
            self.check_failure_ratio(&task.id);
        }
    }

    /// Records the result of a step, which is `None` if the store rejected its write.
    pub(super) fn observe_step(&mut self, step: Step, outcome: Option<Outcome>, now: Instant) {
        let monitor = self.policy.monitor;
        match (step, outcome) {
            (_, Some(Outcome::Superseded)) => self.is_finished = true,
            (Step::Status(StatusChange::Begin), _) => self.is_begin_due = false,
            (Step::Status(_), _) => self.is_finished = true,
            (Step::Slot { key, .. }, Some(Outcome::Slot(progress))) => {
                self.edit(&key, now, |slot| slot.end_step(&progress, monitor, now));
            }
            (Step::Slot { key, .. }, _) => {
                self.outcome.get_or_insert(StatusChange::PauseOnWriteError);
                self.edit(&key, now, |slot| {
                    slot.end_step(&Progress::Done, monitor, now)
                });
            }
        }
    }

    /// Rereads the tracked tasks after events or the results of steps may have been lost.
    pub(super) fn reload(&mut self, view: &ReadTx, now: Instant) -> Result<(), StoreError> {
        let service = view.get::<Service>(&self.service.id)?;
        self.is_finished |= service.is_none_or(|service| !self.continues_with(&service));

        for key in self.slots.unfinished() {
            let mut task_ids = Vec::new();
            self.edit(&key, now, |slot| {
                slot.repeat_step(now);
                task_ids.extend(slot.task_ids().cloned());
            });

            for id in task_ids {
                match view.get::<Task>(&id)? {
                    Some(task) => self.observe_task(&task, Action::Update, now),
                    None => self.edit(&key, now, |slot| slot.forget(&id)),
                }
            }
        }
        Ok(())
    }

    /// Records facts about a slot. If the slot thereby stops counting towards the parallelism, the
    /// update delay begins. That is progress, and so is the end of an exempt slot's task.
    fn edit(&mut self, key: &SlotKey, now: Instant, record: impl FnOnce(&mut Slot)) {
        let (before, after) = self.slots.edit(key, now, record);
        if before.counts() && !after.counts() {
            self.stall.record_progress(now);
            if !self.policy.delay.is_zero() {
                // A delay that overflows the clock is ignored.
                self.delay_ends.extend(now.checked_add(self.policy.delay));
            }
        } else if before == (State::Starting { counts: false })
            && !matches!(after, State::Starting { .. } | State::Settling(_))
        {
            self.stall.record_progress(now);
        }
    }

    pub(super) fn is_finished(&self) -> bool {
        self.is_finished
    }

    /// Returns true if the update is unfinished, and still valid for this version of its service.
    pub(super) fn continues_with(&self, service: &Service) -> bool {
        !self.is_finished && policy::same_target(&self.service, service)
    }

    /// Returns when the update next has work, or `None` if its steps are being written or nothing
    /// is scheduled.
    pub(super) fn next_due(&self, now: Instant) -> Option<Instant> {
        let is_writing = |counts| self.slots.first(State::Writing { counts }).is_some();
        if is_writing(true) || is_writing(false) {
            return None;
        }
        if self.outcome.is_some() || self.is_begin_due || self.next_slot(0).is_some() {
            return Some(now);
        }

        let times = [
            self.slots.next_to_settle().map(|(until, _)| until),
            self.delay_ends.front().copied(),
            self.is_waiting().then_some(self.stall.next_warning),
            self.deadline(),
            self.completion(now),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns up to `steps_max` steps to execute now.
    pub(super) fn take_steps(&mut self, steps_max: usize, now: Instant) -> Vec<Step> {
        self.tick(now);
        if let Some(outcome) = &self.outcome {
            return vec![Step::Status(outcome.clone())];
        }

        let begin = self
            .is_begin_due
            .then_some(Step::Status(StatusChange::Begin));
        let mut steps = Vec::from_iter(begin);
        let mut exempt_steps = 0;
        while steps.len() < steps_max {
            let settled = self.slots.next_to_settle().filter(|(at, _)| *at <= now);
            let settled = settled.map(|(_, key)| key);
            let Some(key) = settled.or_else(|| self.next_slot(exempt_steps)).cloned() else {
                break;
            };

            let (mut was_exempt, mut settled_id) = (false, None);
            self.edit(&key, now, |slot| {
                was_exempt = slot.is_exempt();
                settled_id = slot.begin_step();
            });
            if was_exempt && settled_id.is_some() {
                self.exempt_one_more(now);
            } else if was_exempt {
                exempt_steps += 1;
            }
            steps.push(Step::Slot { key, settled_id });
        }
        steps
    }

    /// Returns the next slot that is due, or else an outdated one if the parallelism allows it.
    /// `exempt_steps` are about to be written, and count for that long.
    fn next_slot(&self, exempt_steps: usize) -> Option<&SlotKey> {
        let used = self.slots.tally().counted + self.delay_ends.len() + exempt_steps;
        let outdated = self.slots.first(State::Outdated);
        let due = |counts| self.slots.first(State::Due { counts });
        let due = due(true).or_else(|| due(false));
        due.or(outdated.filter(|_| used < self.policy.parallelism))
    }

    /// Exempts one starting slot, after the task of an exempt slot has settled. That task may have
    /// taken the resources that the other needs, which would then block the update forever.
    fn exempt_one_more(&mut self, now: Instant) {
        if self.slots.first(State::Outdated).is_some()
            && let Some(key) = self.slots.first(State::Starting { counts: true }).cloned()
        {
            self.edit(&key, now, Slot::exempt);
        }
    }

    /// Expires delays, handles a stall, and ends the update if all is done.
    fn tick(&mut self, now: Instant) {
        while self.delay_ends.pop_front_if(|end| *end <= now).is_some() {}
        if self.is_waiting() && now >= self.stall.next_warning {
            self.warn_stalled(now);
        }
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.give_up_waiting(now);
        }

        if self.outcome.is_some() || self.completion(now).is_none_or(|end| end > now) {
            return;
        }
        if !self.writes_status {
            self.is_finished = true;
            return;
        }
        let tally = self.slots.tally();
        self.outcome = Some(StatusChange::Complete {
            failures: tally.failed,
            has_failed: tally.failed > 0 && tally.failed >= self.slot_count(),
            is_confirmed: tally.judged > tally.failed && !self.exceeds_failure_ratio(),
        });
    }

    /// Returns when the update completes, if only monitor periods are left to wait for.
    fn completion(&self, now: Instant) -> Option<Instant> {
        let end = self.slots.monitor_end(now)?.max(self.earliest_end);
        (self.delay_ends.is_empty() && !self.awaits_survey).then_some(end)
    }

    /// Fails the update if the slot that `task_id` has just failed is one too many.
    fn check_failure_ratio(&mut self, task_id: &str) {
        if self.outcome.is_none()
            && self.policy.on_failure != FailureAction::Continue
            && self.exceeds_failure_ratio()
        {
            self.fail(task_id.to_owned());
        }
    }

    fn exceeds_failure_ratio(&self) -> bool {
        let ratio = self.slots.tally().failed as f32 / self.slot_count() as f32;
        ratio > self.policy.max_failure_ratio
    }

    fn slot_count(&self) -> usize {
        self.total_slots.max(self.slots.tally().judged)
    }

    /// Applies the failure action, and names this task as the cause.
    fn fail(&mut self, task_id: String) {
        info!(
            service = self.service.id,
            name = self.service.spec().annotations().name,
            failures = self.slots.tally().failed,
            slots = self.total_slots,
            "too many new tasks have failed"
        );

        self.outcome = Some(match self.policy.on_failure {
            FailureAction::Rollback if policy::is_rolling_back(&self.service) => {
                StatusChange::PauseRollback { task_id }
            }
            FailureAction::Rollback => StatusChange::RollBack { task_id },
            FailureAction::Pause | FailureAction::Continue => StatusChange::Pause { task_id },
        });
    }

    /// Returns true if completion depends on a task that has yet to start or settle.
    fn is_waiting(&self) -> bool {
        !self.slots.waiting().is_empty()
    }

    /// Resets the stall timer unless the update was already waiting for a task. Must be called
    /// after every change, so that neither the update delay nor the monitor period counts as a
    /// stall.
    pub(super) fn track_wait(&mut self, now: Instant) {
        if !self.stall.was_waiting {
            self.stall.record_progress(now);
        }
        self.stall.was_waiting = self.is_waiting();
    }

    /// Returns the time at which the update fails unless it makes progress.
    fn deadline(&self) -> Option<Instant> {
        if !self.writes_status || self.outcome.is_some() || !self.is_waiting() {
            return None;
        }
        let deadline = policy::deadline(&self.service)?;
        self.stall.progressed_at.checked_add(deadline)
    }

    /// Applies the failure action to the tasks that have not started by the deadline. With
    /// `continue`, their slots have failed, and the next ones begin without the update delay.
    fn give_up_waiting(&mut self, now: Instant) {
        let overdue = self.slots.waiting().clone();
        let slots = overdue.iter().filter_map(|key| self.slots.get(key));
        if self.policy.on_failure != FailureAction::Continue
            && let Some(task_id) = slots.flat_map(Slot::waits_for).min().cloned()
        {
            return self.fail(task_id);
        }

        for key in &overdue {
            self.slots.edit(key, now, Slot::give_up);
        }
        self.stall.record_progress(now);
    }

    fn warn_stalled(&mut self, now: Instant) {
        self.stall.next_warning = now + STALL_WARNING_INTERVAL;
        let gauge = &mut self.stall.gauge;
        gauge.get_or_insert_with(|| GaugeGuard::new(&metrics::STALLED));
        warn!(
            service = self.service.id,
            name = self.service.spec().annotations().name,
            waiting_s = now.duration_since(self.stall.progressed_at).as_secs(),
            tasks = self.slots.waiting().len(),
            "update is waiting for new tasks to start; see `swarmctl service explain`"
        );
    }
}
