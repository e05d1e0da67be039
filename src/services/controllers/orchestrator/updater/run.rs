//! The state machine of one update.
//!
//! A [`Run`] replaces a service's outdated tasks slot by slot, where a *slot* is one replica. It
//! issues [`Step`]s, tracks the new tasks and decides the outcome, without I/O or reading a clock.
//!
//! The policy's parallelism limits how many slots are in progress. An *uncounted* slot is exempt:
//! nothing serves there, so updating it costs no availability. Its task has no node, or is on a
//! down node, or is an unavailable member of a service with a disruption budget. For example, the
//! update of `etcd.1` may be waiting until the crashed `etcd.3` is back, so `etcd.3` must not queue
//! behind it.
//!
//! A *cleanup run* begins if outdated or duplicate tasks are found after the update has ended. It
//! replaces or stops them without changing the update status.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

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

/// A step of a run, executed as one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    Status(StatusChange),
    /// Starts or continues the update of a slot, counted towards parallelism.
    Slot(SlotKey),
    /// Updates a slot without counting it towards parallelism.
    Uncounted(SlotKey),
    /// Finishes a slot whose new task has been running for the settling time.
    Settled {
        slot: SlotKey,
        task_id: String,
    },
}

/// One update in progress.
#[derive(Debug)]
pub(crate) struct Run {
    /// The service as it was when the run began.
    pub service: Arc<Service>,
    policy: Policy,
    /// Number of slots to replace when the update began: the denominator of the failure ratio.
    total_slots: usize,

    /// The `UPDATING` status has not been written yet.
    begin_status_pending: bool,
    /// Whether the run writes a final status. False for a cleanup run.
    pub writes_status: bool,

    /// Outdated slots that are waiting for free parallelism.
    slots_not_started: VecDeque<SlotKey>,
    /// Uncounted slots that need a step.
    uncounted_slots: VecDeque<SlotKey>,
    /// Slots in progress that need another step.
    slots_to_recheck: VecDeque<SlotKey>,
    /// Slot steps that are being executed.
    in_flight: Vec<Step>,

    /// New tasks that are not running yet and count towards parallelism. Like the next two maps, it
    /// maps a task's ID to its slot.
    counted_tasks: BTreeMap<String, SlotKey>,
    /// New tasks that are not running yet and do not count towards parallelism: restarted tasks and
    /// those of uncounted slots.
    uncounted_tasks: HashMap<String, SlotKey>,
    /// New tasks that have terminated and whose restart has not been decided yet.
    exited_tasks: HashMap<String, SlotKey>,
    /// New tasks that are running but have not settled. They count towards parallelism.
    settling_tasks: HashMap<String, SettlingTask>,
    /// The end of the settling time and the ID of each such task, ascending. An entry outlives a
    /// task that exits.
    settling_ends: VecDeque<(Instant, String)>,

    /// The end of the update delay of each recently finished slot, ascending. A slot counts towards
    /// parallelism until its delay ends.
    delay_ends: VecDeque<Instant>,
    monitor: Monitor,
    /// Whether a task has been created with an earlier spec since the last survey, as after the
    /// start of a stopped service. The run must not complete before it knows that slot.
    awaits_survey: bool,
    /// The time before which the run does not complete.
    earliest_end: Instant,
    /// The final status. Once it is set, no further slots are updated.
    outcome: Option<StatusChange>,
    finished: bool,
    /// Whether the run was waiting for a task after the last change.
    was_waiting: bool,
    /// The time of the last progress or the start of the wait, whichever is later.
    progressed_at: Instant,
    /// The time of the last stall warning or the last progress, whichever is later.
    warned_at: Instant,
    /// Counts this run in the metric of stalled updates, from a warning until the next progress.
    stalled_gauge: Option<GaugeGuard>,
    _running_gauge: GaugeGuard,
}

#[derive(Debug)]
struct SettlingTask {
    slot: SlotKey,
    /// Whether the task started without counting towards parallelism.
    was_uncounted: bool,
}

impl Run {
    /// Starts a run, or returns `None` if there is nothing to do.
    ///
    /// `is_resumed` means that the update began earlier, such as under another leader. The number
    /// of slots that were outdated then is unknown, so the run assumes that all were. A
    /// resumed run also counts the failures that the survey found.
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
            slots_not_started: survey.outdated.into(),
            uncounted_slots: survey.uncounted.into(),
            slots_to_recheck: VecDeque::new(),
            in_flight: Vec::new(),
            counted_tasks: BTreeMap::new(),
            uncounted_tasks: HashMap::new(),
            exited_tasks: HashMap::new(),
            settling_tasks: HashMap::new(),
            settling_ends: VecDeque::new(),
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
            was_waiting: false,
            progressed_at: now.instant,
            warned_at: now.instant,
            stalled_gauge: None,
            _running_gauge: GaugeGuard::new(&metrics::RUNNING),
            service,
            policy,
        };
        run.counted_tasks.extend(survey.starting);
        if is_resumed {
            run.uncounted_tasks.extend(survey.up_to_date_unplaced);
            for (task_id, slot) in survey.failed {
                run.monitor.add(&task_id, slot);
                run.task_exited(&task_id);
            }
        }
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
                // Wait for its restart, which is then monitored.
                self.exited_tasks.insert(task.id.clone(), slot);
                continue;
            }
            let is_running = task::observed_state(task) == RUNNING;
            let time_running = task::time_in_state(task, now.wall);
            let remaining = self.policy.monitor.saturating_sub(time_running);
            if (is_running && remaining.is_zero()) || self.has_passed(task) {
                continue;
            }
            self.monitor.add(&task.id, slot);
            if is_running && !self.settling_tasks.contains_key(&task.id) {
                self.monitor
                    .record_running(&task.id, remaining, now.instant);
            }
        }
    }

    /// Returns true if the stored task shows that its slot has outlasted the monitor period.
    fn has_passed(&self, task: &Task) -> bool {
        TaskFacts::longest_run(task) >= self.policy.monitor
    }

    /// Starts the settling time of a running task, unless it has begun. Its monitor period cannot
    /// end before it has settled.
    fn await_settling(&mut self, task_id: &str, slot: SlotKey, now: Instant) {
        self.monitor.suspend(task_id);
        self.counted_tasks.remove(task_id);
        let was_uncounted = self.uncounted_tasks.remove(task_id).is_some();
        if let Entry::Vacant(entry) = self.settling_tasks.entry(task_id.to_owned()) {
            entry.insert(SettlingTask {
                slot,
                was_uncounted,
            });
            let end = now + SETTLING_TIME;
            self.settling_ends.push_back((end, task_id.to_owned()));
        }
    }

    /// Returns the step for the next task whose settling time has ended.
    fn take_settled(&mut self, now: Instant) -> Option<Step> {
        while self.settling_ends.front()?.0 <= now {
            let (_, task_id) = self.settling_ends.pop_front()?;
            if let Some(task) = self.settling_tasks.remove(&task_id) {
                if task.was_uncounted {
                    self.uncounted_task_started(now);
                }
                let slot = task.slot;
                return Some(Step::Settled { slot, task_id });
            }
        }
        None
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

    /// Queues the `UPDATING` status again, and turns a cleanup run into one that writes a status.
    /// For example, an `UpdateService` call clears the status even if it does not change the spec.
    pub(crate) fn requeue_begin_status(&mut self) {
        self.begin_status_pending = true;
        self.writes_status = true;
    }

    /// Adds slots that became outdated later, for example on nodes that were paused.
    pub(crate) fn add_slots(&mut self, mut outdated: Vec<SlotKey>, mut uncounted: Vec<SlotKey>) {
        self.awaits_survey = false;
        let tracked: HashSet<&SlotKey> = (self.awaited_tasks().map(|(_, slot)| slot))
            .chain(&self.slots_to_recheck)
            .chain(&self.uncounted_slots)
            .chain(&self.slots_not_started)
            .collect();
        let is_new = |slot: &SlotKey| !tracked.contains(slot) && !self.monitor.has_failed(slot);
        outdated.retain(is_new);
        uncounted.retain(is_new);
        self.slots_not_started.extend(outdated);
        self.uncounted_slots.extend(uncounted);
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.finished
    }

    /// Ends the run without a status, because the service was changed or removed.
    pub(crate) fn supersede(&mut self) {
        self.finished = true;
    }

    /// Returns when [`Run::take_steps`] next has work, or `None` if steps are in flight or nothing
    /// is scheduled.
    pub(crate) fn next_due(&self, now: Instant) -> Option<Instant> {
        if !self.in_flight.is_empty() {
            return None;
        }
        let due_now = self.outcome.is_some()
            || self.begin_status_pending
            || !self.slots_to_recheck.is_empty()
            || !self.uncounted_slots.is_empty()
            || (!self.slots_not_started.is_empty() && self.free_parallelism() > 0);
        if due_now {
            return Some(now);
        }
        let delay_expiry = self.delay_ends.front().copied();
        let stall_warning =
            Some(self.warned_at + STALL_WARNING_INTERVAL).filter(|_| self.may_stall());
        let monitor_end = self.monitor_end(now);
        let completion = monitor_end.filter(|_| self.all_slots_done());
        let settling_end = self.settling_ends.front().map(|(end, _)| *end);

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
        while steps.len() < steps_max {
            let step = if let Some(step) = self.take_settled(now) {
                step
            } else if let Some(slot) = self.slots_to_recheck.pop_front() {
                Step::Slot(slot)
            } else if let Some(slot) = self.uncounted_slots.pop_front() {
                Step::Uncounted(slot)
            } else if self.free_parallelism() > 0
                && let Some(slot) = self.slots_not_started.pop_front()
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

    /// Handles the completion of a status step.
    pub(crate) fn status_written(&mut self, change: &StatusChange) {
        if *change == StatusChange::Begin {
            self.begin_status_pending = false;
        } else {
            self.finished = true;
        }
    }

    /// Handles the completion of a slot step. `progress` is `None` if its write failed.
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
                    self.counted_tasks.insert(task_id.clone(), slot);
                } else {
                    self.uncounted_tasks.insert(task_id.clone(), slot);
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
                Step::Slot(slot) => self.slots_to_recheck.push_back(slot),
                Step::Settled { slot, task_id } => self.await_settling(&task_id, slot, now),
                Step::Uncounted(slot) => self.uncounted_slots.push_back(slot),
                Step::Status(_) => {}
            }
        }
    }

    /// Returns the IDs of all tracked tasks.
    pub(crate) fn task_ids(&self) -> BTreeSet<String> {
        let awaited = self.awaited_tasks().map(|(task_id, _)| task_id);
        self.monitor.task_ids().chain(awaited).cloned().collect()
    }

    /// Handles an event for a task of the service.
    pub(crate) fn observe(&mut self, task: &Task, action: Action, now: Instant) {
        let task_id = task.id.as_str();
        self.awaits_survey |= action == Action::Create && is_restarted_fallback(task);
        let deleted = action == Action::Remove;
        let exited = !deleted && is_own_failure(task);
        let is_running = !deleted && task::observed_state(task) == RUNNING;
        // The task was told to stop or deleted. For a task that exited, this means that the
        // orchestrator has decided whether to restart it.
        let is_stopped = deleted || task.desired_state > RUNNING;
        self.monitor.record_successes(now);
        let is_awaited = self.counted_tasks.contains_key(task_id)
            || self.uncounted_tasks.contains_key(task_id)
            || self.settling_tasks.contains_key(task_id);
        let slot = SlotKey::of(task, &self.service);
        // A replica that ends goes first, because the slot in progress may be waiting for it.
        if (exited || (is_running && is_stopped))
            && budget::limit(&self.service).is_some()
            && let Some(position) = self.slots_not_started.iter().position(|it| *it == slot)
        {
            self.uncounted_slots
                .extend(self.slots_not_started.remove(position));
        }
        // An exit may be reported so late that the task seemed to have outlasted its period.
        let is_candidate = action == Action::Create || (exited && !is_stopped);
        if is_candidate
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
        if self.outcome.is_some() || !(exited || is_running || is_stopped) {
            return;
        }
        if is_running && !is_stopped {
            if is_awaited {
                self.await_settling(task_id, slot, now);
            }
            return;
        }
        let settling = self.settling_tasks.remove(task_id).map(|task| task.slot);
        if is_stopped {
            self.exited_tasks.remove(task_id);
        }
        // A task that had failed before the run reached its slot does not decide that slot.
        let exited = exited && (!is_stopped || self.monitor.has_failed(&slot));
        if let Some(slot) = self.counted_tasks.remove(task_id).or(settling) {
            if exited {
                self.finish_slot(now);
            } else {
                // The next step finds the task that replaced this one.
                self.slots_to_recheck.push_back(slot);
            }
        } else if let Some(slot) = self.uncounted_tasks.remove(task_id) {
            self.record_progress(now);
            self.uncounted_slots.extend((!exited).then_some(slot));
        }
    }

    fn uncounted_task_started(&mut self, now: Instant) {
        // The task that started may have taken the resources that a task in `counted_tasks` needs,
        // which would then wait forever. Stop counting one such task, so that the update goes on.
        if !self.slots_not_started.is_empty()
            && let Some((task_id, slot)) = self.counted_tasks.pop_first()
        {
            self.uncounted_tasks.insert(task_id, slot);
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
        self.record_progress(now);
        if !self.policy.delay.is_zero() {
            // A delay that overflows the clock is ignored.
            self.delay_ends.extend(now.checked_add(self.policy.delay));
        }
    }

    /// Notes the start of a wait for a task. Must be called after every change, so that neither the
    /// update delay nor the monitor period counts as time without progress.
    pub(crate) fn track_wait(&mut self, now: Instant) {
        if !self.was_waiting {
            self.record_progress(now);
        }
        // A task on a node that is not ready starts to settle again and again, in a single wait.
        let is_settled_step = |step: &Step| matches!(step, Step::Settled { .. });
        self.was_waiting = self.may_stall() || self.in_flight.iter().any(is_settled_step);
    }

    /// Returns the time at which the update fails unless it makes progress.
    fn deadline(&self) -> Option<Instant> {
        if !self.writes_status || self.outcome.is_some() || !self.may_stall() {
            return None;
        }
        self.progressed_at
            .checked_add(policy::deadline(&self.service)?)
    }

    /// Applies the failure action to the tasks that have not started by the deadline. With
    /// `continue`, their slots have failed and the next ones begin.
    fn give_up_waiting(&mut self, now: Instant) {
        let overdue = self.awaited_tasks().chain(self.monitor.starting());
        let overdue: BTreeMap<String, SlotKey> = overdue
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
        self.counted_tasks.clear();
        self.uncounted_tasks.clear();
        self.exited_tasks.clear();
        self.settling_tasks.clear();
        self.record_progress(now);
    }

    fn record_progress(&mut self, now: Instant) {
        self.progressed_at = now;
        self.warned_at = now;
        self.stalled_gauge = None;
    }

    /// Iterates over the IDs and slots of the new tasks whose start or restart the run awaits.
    fn awaited_tasks(&self) -> impl Iterator<Item = (&String, &SlotKey)> {
        let starting = self.counted_tasks.iter().chain(&self.uncounted_tasks);
        let settling = self.settling_tasks.iter();
        let settling = settling.map(|(task_id, task)| (task_id, &task.slot));
        starting.chain(&self.exited_tasks).chain(settling)
    }

    /// Returns true if completion depends on a task that has yet to start.
    fn may_stall(&self) -> bool {
        self.awaited_tasks().next().is_some() || self.monitor.starting_count() > 0
    }

    fn free_parallelism(&self) -> usize {
        let busy = self.in_flight.len()
            + self.slots_to_recheck.len()
            + self.counted_tasks.len()
            + self.settling_tasks.len()
            + self.delay_ends.len();
        self.policy.parallelism.saturating_sub(busy)
    }

    /// Returns when monitoring ends, or `None` if a task is not running yet.
    fn monitor_end(&self, now: Instant) -> Option<Instant> {
        Some(self.monitor.finishes_at(now)?.max(self.earliest_end))
    }

    /// Returns true if no slot is queued, in progress or waiting out the update delay.
    fn all_slots_done(&self) -> bool {
        self.slots_not_started.is_empty()
            && self.uncounted_slots.is_empty()
            && self.slots_to_recheck.is_empty()
            && self.in_flight.is_empty()
            && self.awaited_tasks().next().is_none()
            && self.delay_ends.is_empty()
            && !self.awaits_survey
    }

    /// Expires delays and monitor periods, handles a stall, and ends the run if all is done.
    fn tick(&mut self, now: Instant) {
        while self.delay_ends.front().is_some_and(|end| *end <= now) {
            self.delay_ends.pop_front();
        }
        self.monitor.record_successes(now);
        if self.may_stall() && now >= self.warned_at + STALL_WARNING_INTERVAL {
            self.warn_stalled(now);
        }
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.give_up_waiting(now);
        }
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
                is_proven: self.monitor.slot_count() > failures && !self.exceeds_failure_ratio(),
            });
        }
    }

    fn warn_stalled(&mut self, now: Instant) {
        self.warned_at = now;
        self.stalled_gauge
            .get_or_insert_with(|| GaugeGuard::new(&metrics::STALLED));
        warn!(
            service = self.service.id,
            name = self.service.spec().annotations().name,
            waiting_s = now.duration_since(self.progressed_at).as_secs(),
            tasks = self.monitor.starting_count().max(self.counted_tasks.len()),
            "update is waiting for new tasks to start; see `swarmctl service explain`"
        );
    }
}
