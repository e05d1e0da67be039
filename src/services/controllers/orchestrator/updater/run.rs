//! The state machine of one update.
//!
//! A [`Run`] replaces a service's outdated tasks slot by slot. It issues [`Step`]s, tracks the new
//! tasks and decides the outcome, without I/O or reading a clock.
//!
//! The policy's parallelism limits how many slots are in progress. An *uncounted* slot is exempt:
//! nothing serves there, so updating it costs no availability. Its task has no node, or is on a
//! down node, or is an unavailable member of a service with a disruption budget. For example, the
//! update of `etcd.1` may be waiting until the crashed `etcd.3` is back, so `etcd.3` must not queue
//! behind it.
//!
//! A *cleanup run* begins if outdated or duplicate tasks are found after the update has ended. It
//! replaces or stops them without changing the update status.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::awaited::AwaitedTasks;
use super::metrics::{self, GaugeGuard};
use super::monitor::Monitor;
use super::slot::Progress;
use super::survey::Survey;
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
use crate::services::model::tasks::history::is_own_failure;
use crate::services::model::tasks::lifecycle::{SETTLING_TIME, SlotKey};
use crate::services::model::workload::Phase;
use crate::storage::Action;

/// Interval at which an update without progress logs a warning.
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Minimum duration of a rollback, which may have no task to replace. The `docker` CLI polls the
/// status, and version 20.10 reports a plain success unless it has seen the rollback in progress.
const ROLLBACK_TIME_MIN: Duration = Duration::from_secs(1);

/// A step of a rolling update, executed as one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    Status(StatusChange),
    /// Starts or continues the update of a slot, counted towards parallelism.
    Slot(SlotKey),
    /// Updates a slot without counting it towards parallelism.
    Uncounted(SlotKey),
    /// Finishes the update of a replica whose new task has run for long enough to count as
    /// available.
    Settled {
        slot: SlotKey,
        task_id: String,
    },
}

/// One update in progress.
#[derive(Debug)]
pub(crate) struct Run {
    /// The service as it was when the update began.
    pub service: Arc<Service>,
    policy: Policy,
    /// Number of slots to replace when the update began: the denominator of the failure ratio.
    total_slots: usize,

    /// The `UPDATING` status has not been written yet.
    begin_status_pending: bool,
    /// Whether a final update status is written. False if the service's update has already ended,
    /// and only leftover tasks are being replaced.
    pub writes_status: bool,

    queues: SlotQueues,
    /// The replica updates whose transactions are being executed.
    in_flight: Vec<Step>,
    awaited: AwaitedTasks,

    /// The end of the update delay of each recently finished slot, ascending. A slot counts towards
    /// parallelism until its delay ends.
    delay_ends: VecDeque<Instant>,
    monitor: Monitor,
    /// Whether a task with an old revision was created since the last scan for outdated slots, as
    /// when a stopped service is started. The update must not complete before the next scan.
    awaits_survey: bool,
    /// The earliest time at which the update may be reported as complete.
    earliest_end: Instant,
    /// The final status. Once it is set, no further slots are updated.
    outcome: Option<StatusChange>,
    finished: bool,
    stall: StallTimer,
    _running_gauge: GaugeGuard,
}

/// The replicas that a rolling update has yet to act on. The queues are served in field order.
#[derive(Debug)]
struct SlotQueues {
    /// Replicas whose update has begun, and that must be reconciled again.
    to_recheck: VecDeque<SlotKey>,
    /// Outdated slots that are exempt from the parallelism limit.
    uncounted: VecDeque<SlotKey>,
    /// Outdated slots that are waiting for free parallelism.
    not_started: VecDeque<SlotKey>,
}

impl SlotQueues {
    fn iter(&self) -> impl Iterator<Item = &SlotKey> {
        self.to_recheck
            .iter()
            .chain(&self.uncounted)
            .chain(&self.not_started)
    }

    fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Exempts a queued slot from the parallelism limit, so that it is updated at once.
    fn expedite(&mut self, slot: &SlotKey) {
        if let Some(position) = self.not_started.iter().position(|queued| queued == slot)
            && let Some(slot) = self.not_started.remove(position)
        {
            self.uncounted.push_back(slot);
        }
    }
}

/// The time for which an update has made no progress, for its warnings and its deadline.
#[derive(Debug)]
struct StallTimer {
    /// Whether the update was waiting for a new task after its last state change.
    was_waiting: bool,
    /// The time of the last progress or the start of the wait, whichever is later.
    progressed_at: Instant,
    /// The time of the last stall warning or the last progress, whichever is later.
    warned_at: Instant,
    /// Counts the run in the metric of stalled updates, from a warning until the next progress.
    gauge: Option<GaugeGuard>,
}

impl StallTimer {
    fn new(now: Instant) -> StallTimer {
        StallTimer {
            was_waiting: false,
            progressed_at: now,
            warned_at: now,
            gauge: None,
        }
    }

    fn record_progress(&mut self, now: Instant) {
        self.progressed_at = now;
        self.warned_at = now;
        self.gauge = None;
    }

    fn record_warning(&mut self, now: Instant) {
        self.warned_at = now;
        self.gauge
            .get_or_insert_with(|| GaugeGuard::new(&metrics::STALLED));
    }

    fn next_warning(&self) -> Instant {
        self.warned_at + STALL_WARNING_INTERVAL
    }
}

impl Run {
    /// Starts a rolling update, or returns `None` if there is nothing to do or no task may be
    /// replaced, as in a paused update.
    ///
    /// `is_resumed` means that the update began earlier, such as under another leader. The number
    /// of replicas that were outdated then is unknown, so all are assumed to have been. A resumed
    /// update also counts the failures that the stored tasks show.
    pub(crate) fn begin(survey: Survey, is_resumed: bool, now: Now) -> Option<Run> {
        let in_progress = policy::is_in_progress(&survey.service);
        if policy::blocks_replacement(&survey.service) || (survey.is_up_to_date() && !in_progress) {
            return None;
        }

        let service = survey.service;
        let slots_to_update =
            survey.outdated.len() + survey.uncounted.len() + survey.starting.len();
        let policy = Policy::of(&service, slots_to_update);
        info!(
            service = service.id,
            name = service.spec().annotations().name,
            slots = slots_to_update,
            "updating"
        );

        let mut run = Run {
            total_slots: if is_resumed {
                survey.slot_count
            } else {
                slots_to_update
            },
            begin_status_pending: Phase::of(&service) == Phase::Pending,
            writes_status: Phase::of(&service) == Phase::Pending || in_progress,
            queues: SlotQueues {
                to_recheck: VecDeque::new(),
                uncounted: survey.uncounted.into(),
                not_started: survey.outdated.into(),
            },
            in_flight: Vec::new(),
            awaited: AwaitedTasks::default(),
            delay_ends: VecDeque::new(),
            monitor: Monitor::default(),
            earliest_end: if policy::is_rolling_back(&service) {
                now.instant + ROLLBACK_TIME_MIN
            } else {
                now.instant
            },
            awaits_survey: false,
            outcome: None,
            finished: false,
            stall: StallTimer::new(now.instant),
            _running_gauge: GaugeGuard::new(&metrics::RUNNING),
            service,
            policy,
        };

        // Adopt the replacements that are already in progress, so that they count towards the
        // parallelism limit and the failure ratio.
        for (task_id, slot) in survey.starting {
            run.awaited.add_counted(task_id, slot);
        }
        if is_resumed {
            for (task_id, slot) in survey.up_to_date_unplaced {
                run.awaited.add_uncounted(task_id, slot);
            }
            for (task_id, slot) in survey.failed {
                run.monitor.add(&task_id, slot);
                run.task_exited(&task_id);
            }
        }

        // Tasks that already have the new spec must also outlast the monitor period.
        run.monitor_existing(&survey.up_to_date, now);
        for task in &survey.up_to_date {
            let is_running = task::observed_state(task) == RUNNING;
            if is_resumed && is_running && task::time_in_state(task, now.wall) < SETTLING_TIME {
                run.await_settling(&task.id, SlotKey::of(task, &run.service), now.instant);
            }
        }
        Some(run)
    }

    /// Monitors the up-to-date tasks that have not yet run for the monitor period, such as those
    /// created by a restart or by a previous leader.
    pub(crate) fn monitor_existing(&mut self, tasks: &[Arc<Task>], now: Now) {
        if !self.writes_status {
            return;
        }

        for task in tasks {
            let slot = SlotKey::of(task, &self.service);
            if task::is_terminal(task) {
                // Wait until the task is restarted, and monitor its replacement instead.
                self.awaited.add_exited(task.id.clone(), slot);
                continue;
            }

            let is_running = task::observed_state(task) == RUNNING;
            let time_running = task::time_in_state(task, now.wall);
            let remaining = self.policy.monitor.saturating_sub(time_running);
            if (is_running && remaining.is_zero()) || self.has_passed(task) {
                continue;
            }

            self.monitor.add(&task.id, slot);
            if is_running && !self.awaited.is_settling(&task.id) {
                self.monitor
                    .record_running(&task.id, remaining, now.instant);
            }
        }
    }

    /// Returns true if the stored task shows that its slot has outlasted the monitor period.
    fn has_passed(&self, task: &Task) -> bool {
        TaskFacts::longest_run(task) >= self.policy.monitor
    }

    /// Starts the short period for which a new task must stay running to count as available, unless
    /// it has begun. The task's monitor period cannot end before then.
    fn await_settling(&mut self, task_id: &str, slot: SlotKey, now: Instant) {
        self.monitor.suspend(task_id);
        self.awaited.begin_settling(task_id, slot, now);
    }

    /// Returns the step that finishes the next replica whose new task now counts as available.
    fn take_settled(&mut self, now: Instant) -> Option<Step> {
        let (task_id, task) = self.awaited.pop_settled(now)?;
        if task.was_uncounted {
            self.uncounted_task_started(now);
        }
        let slot = task.slot;
        Some(Step::Settled { slot, task_id })
    }

    /// Records an exit, and fails the run if the failure ratio is exceeded, unless the failure
    /// action is `continue`.
    fn task_exited(&mut self, task_id: &str) {
        if self.monitor.record_exit(task_id)
            && self.outcome.is_none()
            && self.policy.on_failure != FailureAction::Continue
            && self.exceeds_failure_ratio()
        {
            self.fail(task_id);
        }
    }

    fn exceeds_failure_ratio(&self) -> bool {
        let ratio = self.monitor.failed_slot_count() as f32 / self.slot_count() as f32;
        ratio > self.policy.max_failure_ratio
    }

    fn slot_count(&self) -> usize {
        self.total_slots.max(self.monitor.slot_count())
    }

    pub(crate) fn targets_spec_of(&self, service: &Service) -> bool {
        policy::same_target(&self.service, service)
    }

    /// Queues the `UPDATING` status again, and makes the run write a final status when it ends.
    /// This is needed if the stored status is missing, or would otherwise stay in progress forever.
    pub(crate) fn requeue_begin_status(&mut self) {
        self.begin_status_pending = true;
        self.writes_status = true;
    }

    /// Adds slots that became outdated later, for example on nodes that were paused.
    pub(crate) fn add_slots(&mut self, mut outdated: Vec<SlotKey>, mut uncounted: Vec<SlotKey>) {
        self.awaits_survey = false;

        let mut tracked: HashSet<&SlotKey> = self.queues.iter().collect();
        tracked.extend(self.awaited.iter().map(|(_, slot)| slot));
        let is_new = |slot: &SlotKey| !tracked.contains(slot) && !self.monitor.has_failed(slot);
        outdated.retain(is_new);
        uncounted.retain(is_new);

        self.queues.not_started.extend(outdated);
        self.queues.uncounted.extend(uncounted);
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.finished
    }

    /// Ends the update without writing a status, because the service was changed or removed.
    pub(crate) fn supersede(&mut self) {
        self.finished = true;
    }

    /// Returns when the update next has work, or `None` if its writes are in flight or nothing is
    /// scheduled.
    pub(crate) fn next_due(&self, now: Instant) -> Option<Instant> {
        if !self.in_flight.is_empty() {
            return None;
        }

        let due_now = self.outcome.is_some()
            || self.begin_status_pending
            || !self.queues.to_recheck.is_empty()
            || !self.queues.uncounted.is_empty()
            || (!self.queues.not_started.is_empty() && self.free_parallelism() > 0);
        if due_now {
            return Some(now);
        }

        // Nothing can be done now, so wake up for the earliest timer.
        let delay_expiry = self.delay_ends.front().copied();
        let stall_warning = if self.may_stall() {
            Some(self.stall.next_warning())
        } else {
            None
        };
        let completion = if self.all_slots_done() {
            self.monitor_end(now)
        } else {
            None
        };
        let settling_end = self.awaited.next_settling_end();

        let times = [
            delay_expiry,
            stall_warning,
            self.deadline(),
            completion,
            settling_end,
        ];
        times.into_iter().flatten().min()
    }

    /// Returns up to `steps_max` steps to execute now, and marks the slot steps as in flight.
    pub(crate) fn take_steps(&mut self, steps_max: usize, now: Instant) -> Vec<Step> {
        self.tick(now);
        if let Some(outcome) = &self.outcome {
            return vec![Step::Status(outcome.clone())];
        }

        let mut steps = Vec::new();
        if self.begin_status_pending {
            steps.push(Step::Status(StatusChange::Begin));
        }

        // Continue the slots that are in progress before beginning new ones.
        while steps.len() < steps_max {
            let step = if let Some(step) = self.take_settled(now) {
                step
            } else if let Some(slot) = self.queues.to_recheck.pop_front() {
                Step::Slot(slot)
            } else if let Some(slot) = self.queues.uncounted.pop_front() {
                Step::Uncounted(slot)
            } else if self.free_parallelism() > 0
                && let Some(slot) = self.queues.not_started.pop_front()
            {
                Step::Slot(slot)
            } else {
                break;
            };
            self.in_flight.push(step.clone());
            steps.push(step);
        }
        steps
    }

    /// Notes that the service's update status was written. Any but the initial status ends the
    /// update.
    pub(crate) fn status_written(&mut self, change: &StatusChange) {
        if *change == StatusChange::Begin {
            self.begin_status_pending = false;
        } else {
            self.finished = true;
        }
    }

    /// Handles the result of a transaction that updates one replica. `progress` is `None` if it
    /// failed.
    pub(crate) fn step_done(&mut self, step: Step, progress: Option<&Progress>, now: Instant) {
        let (slot, counts_towards_parallelism) = match step {
            Step::Slot(slot) => (slot, true),
            Step::Settled { slot, task_id } => {
                let remaining = self.policy.monitor.saturating_sub(SETTLING_TIME);
                self.monitor.record_running(&task_id, remaining, now);
                (slot, true)
            }
            Step::Uncounted(slot) => (slot, false),
            Step::Status(_) => return,
        };

        match progress {
            Some(Progress::Waiting { task_id, created }) => {
                if *created {
                    self.monitor.add(task_id, slot.clone());
                }
                if counts_towards_parallelism {
                    self.awaited.add_counted(task_id.clone(), slot);
                } else {
                    self.awaited.add_uncounted(task_id.clone(), slot);
                }
                return;
            }
            Some(Progress::Settling { task_id }) => return self.await_settling(task_id, slot, now),
            Some(Progress::Done) => {}
            None => {
                self.outcome.get_or_insert(StatusChange::PauseOnWriteError);
            }
        }

        if counts_towards_parallelism {
            self.finish_slot(now);
        }
    }

    pub(crate) fn clear_in_flight(&mut self) {
        self.in_flight = Vec::new();
    }

    /// Requeues the steps in flight, for when their results have been lost.
    pub(crate) fn requeue_in_flight(&mut self, now: Instant) {
        for step in std::mem::take(&mut self.in_flight) {
            match step {
                Step::Slot(slot) => self.queues.to_recheck.push_back(slot),
                Step::Settled { slot, task_id } => self.await_settling(&task_id, slot, now),
                Step::Uncounted(slot) => self.queues.uncounted.push_back(slot),
                Step::Status(_) => {}
            }
        }
    }

    /// Returns the IDs of all tracked tasks.
    pub(crate) fn task_ids(&self) -> BTreeSet<String> {
        let awaited = self.awaited.iter().map(|(task_id, _)| task_id);
        self.monitor.task_ids().chain(awaited).cloned().collect()
    }

    /// Handles an event for a task of the service.
    pub(crate) fn observe(&mut self, task: &Task, action: Action, now: Instant) {
        let task_id = task.id.as_str();
        if action == Action::Create && is_restarted_fallback(task) {
            self.awaits_survey = true;
        }

        let deleted = action == Action::Remove;
        let exited = !deleted && is_own_failure(task);
        let is_running = !deleted && task::observed_state(task) == RUNNING;
        // The task was told to stop or deleted. For a task that exited, this means that the
        // orchestrator has decided whether to restart it.
        let is_stopped = deleted || task.desired_state > RUNNING;

        self.monitor.record_successes(now);
        let is_awaited = self.awaited.is_starting(task_id) || self.awaited.is_settling(task_id);
        let slot = SlotKey::of(task, &self.service);

        // Under a disruption budget, update a replica at once when it goes down. The slot in
        // progress may be waiting for that replica to become available again.
        if (exited || (is_running && is_stopped)) && budget::limit(&self.service).is_some() {
            self.queues.expedite(&slot);
        }

        // Monitor each new task of this revision. Also resume monitoring a task that has exited:
        // the report may have come so late that the task seemed to have survived its monitor
        // period.
        let may_need_monitoring = action == Action::Create || (exited && !is_stopped);
        if may_need_monitoring
            && self.writes_status
            && !self.has_passed(task)
            && (is_awaited || !is_outdated(&self.service, task, None))
        {
            self.monitor.add(task_id, slot.clone());
        }

        if exited {
            self.task_exited(task_id);
        } else if is_stopped {
            self.monitor.remove(task_id);
        } else if is_running {
            self.monitor
                .record_running(task_id, self.policy.monitor, now);
        }

        // The code below advances the replica's update. That applies only if the update has no
        // final status yet, and the task has started or ended.
        if self.outcome.is_some() || !(exited || is_running || is_stopped) {
            return;
        }
        if is_running && !is_stopped {
            if is_awaited {
                self.await_settling(task_id, slot, now);
            }
            return;
        }

        if is_stopped {
            self.awaited.remove_exited(task_id);
        }

        // A new task that fails ends the update of its slot. But a task that had failed before the
        // update reached its slot says nothing about this update, so that slot is retried.
        let decides_slot = exited && (!is_stopped || self.monitor.has_failed(&slot));
        if let Some(slot) = self.awaited.remove_counted_or_settling(task_id) {
            if decides_slot {
                self.finish_slot(now);
            } else {
                // Reconcile the replica again, to find the task that has replaced this one.
                self.queues.to_recheck.push_back(slot);
            }
        } else if let Some(slot) = self.awaited.remove_uncounted(task_id) {
            self.stall.record_progress(now);
            if !decides_slot {
                self.queues.uncounted.push_back(slot);
            }
        }
    }

    fn uncounted_task_started(&mut self, now: Instant) {
        // A task that is exempt from the parallelism limit may have taken the resources that
        // another new task needs. That task would block the update forever, so exempt one waiting
        // task too.
        if !self.queues.not_started.is_empty() && self.awaited.stop_counting_one() {
            self.finish_slot(now);
        }
    }

    fn fail(&mut self, task_id: &str) {
        let task_id = task_id.to_owned();
        info!(
            service = self.service.id,
            name = self.service.spec().annotations().name,
            failures = self.monitor.failed_slot_count(),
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

    /// Starts the update delay after a slot that counted towards parallelism.
    fn finish_slot(&mut self, now: Instant) {
        self.stall.record_progress(now);
        if !self.policy.delay.is_zero() {
            // A delay that overflows the clock is ignored.
            self.delay_ends.extend(now.checked_add(self.policy.delay));
        }
    }

    /// Resets the stall timer unless the update was already waiting for a task. Must be called
    /// after every change, so that neither the update delay nor the monitor period counts as a
    /// stall.
    pub(crate) fn track_wait(&mut self, now: Instant) {
        if !self.stall.was_waiting {
            self.stall.record_progress(now);
        }

        // On a node that is not ready, the wait for a new task to count as available starts over
        // until the node reconnects. Those repetitions are not progress, so they must not reset the
        // stall timer.
        let is_confirming = self
            .in_flight
            .iter()
            .any(|step| matches!(step, Step::Settled { .. }));
        self.stall.was_waiting = self.may_stall() || is_confirming;
    }

    /// Returns the time at which the update fails unless it makes progress.
    fn deadline(&self) -> Option<Instant> {
        if !self.writes_status || self.outcome.is_some() || !self.may_stall() {
            return None;
        }
        self.stall
            .progressed_at
            .checked_add(policy::deadline(&self.service)?)
    }

    /// Applies the failure action to the tasks that have not started by the deadline. With
    /// `continue`, their slots have failed and the next ones begin.
    fn give_up_waiting(&mut self, now: Instant) {
        let overdue: BTreeMap<String, SlotKey> = self
            .awaited
            .iter()
            .chain(self.monitor.starting())
            .map(|(task_id, slot)| (task_id.clone(), slot.clone()))
            .collect();

        if self.policy.on_failure != FailureAction::Continue
            && let Some(task_id) = overdue.keys().next()
        {
            return self.fail(task_id);
        }

        for (task_id, slot) in overdue {
            self.monitor.give_up(&task_id, slot);
        }
        self.awaited.clear();
        self.stall.record_progress(now);
    }

    /// Returns true if completion depends on a task that has yet to start.
    fn may_stall(&self) -> bool {
        !self.awaited.is_empty() || self.monitor.starting_count() > 0
    }

    fn free_parallelism(&self) -> usize {
        let busy = self.in_flight.len()
            + self.queues.to_recheck.len()
            + self.awaited.used_parallelism()
            + self.delay_ends.len();
        self.policy.parallelism.saturating_sub(busy)
    }

    /// Returns when monitoring ends, or `None` if a task is not running yet.
    fn monitor_end(&self, now: Instant) -> Option<Instant> {
        Some(self.monitor.finishes_at(now)?.max(self.earliest_end))
    }

    /// Returns true if no slot is queued, in progress or waiting out the update delay.
    fn all_slots_done(&self) -> bool {
        self.queues.is_empty()
            && self.in_flight.is_empty()
            && self.awaited.is_empty()
            && self.delay_ends.is_empty()
            && !self.awaits_survey
    }

    /// Expires delays and monitor periods, handles a stall, and ends the run if all is done.
    fn tick(&mut self, now: Instant) {
        while self.delay_ends.front().is_some_and(|end| *end <= now) {
            self.delay_ends.pop_front();
        }
        self.monitor.record_successes(now);

        if self.may_stall() && now >= self.stall.next_warning() {
            self.warn_stalled(now);
        }
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.give_up_waiting(now);
        }

        // The update ends once every replica is done and the last monitor period is over.
        if self.outcome.is_some() || !self.all_slots_done() {
            return;
        }
        if self.monitor_end(now).is_none_or(|end| end > now) {
            return;
        }

        if !self.writes_status {
            self.finished = true;
        } else {
            let failures = self.monitor.failed_slot_count();
            let has_failed = failures > 0 && failures >= self.slot_count();
            self.outcome = Some(StatusChange::Complete {
                failures,
                has_failed,
                is_confirmed: self.monitor.slot_count() > failures && !self.exceeds_failure_ratio(),
            });
        }
    }

    fn warn_stalled(&mut self, now: Instant) {
        self.stall.record_warning(now);
        warn!(
            service = self.service.id,
            name = self.service.spec().annotations().name,
            waiting_s = now.duration_since(self.stall.progressed_at).as_secs(),
            tasks = self
                .monitor
                .starting_count()
                .max(self.awaited.counted_len()),
            "update is waiting for new tasks to start; see `swarmctl service explain`"
        );
    }
}
