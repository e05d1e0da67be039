//! The state machine of one update.
//!
//! A run issues steps within the policy's parallelism, tracks the new tasks and decides the
//! outcome. It does no I/O and reads no clock.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

use super::dirty::is_dirty;
use super::metrics::{self, GaugeGuard};
use super::monitor::Monitor;
use super::policy::{self, Policy};
use super::slot::Progress;
use super::status::StatusChange;
use super::survey::Survey;
use crate::api::types::update_config::FailureAction;
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::Now;
use crate::services::orchestrator::history::has_exited;
use crate::services::orchestrator::task::{self, RUNNING, SlotKey};
use crate::storage::Action;

/// Interval at which an update without progress logs a warning.
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Number of failed tasks after which a slot's failure is final, with failure action `continue`.
const CONTINUE_ATTEMPTS: usize = 3;

/// A step of a run, executed as one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Status(StatusChange),
    /// Starts or continues the update of a slot, counted towards parallelism.
    Slot(SlotKey),
    /// Updates a slot whose task is unschedulable, without counting it towards parallelism.
    Unplaced(SlotKey),
    /// Rechecks a slot whose new task terminated and may have been restarted.
    FollowRestart(SlotKey),
}

/// One update in progress.
#[derive(Debug)]
pub struct Run {
    /// The service as it was when the run began.
    pub service: Arc<Service>,
    pub policy: Policy,
    /// Number of slots to replace when the update began; the base of the failure ratio.
    total_slots: usize,

    /// The `UPDATING` status has not been written yet.
    begin_status_pending: bool,
    /// The run writes a final status. False when it only cleans up after a completed update.
    pub writes_status: bool,
    not_started: VecDeque<SlotKey>,
    /// Slots whose task is unschedulable. Nothing runs there, so they do not count towards
    /// parallelism.
    unplaced: VecDeque<SlotKey>,
    /// Slots in progress that need another step.
    recheck: VecDeque<SlotKey>,
    /// Steps that are being executed.
    in_flight: Vec<Step>,
    /// Slots in progress, by the ID of the new task that is not running yet.
    awaited: BTreeMap<String, SlotKey>,
    /// Like `awaited`, but not counted towards parallelism: restarts and the new tasks of
    /// `unplaced` slots.
    uncounted: HashMap<String, SlotKey>,
    /// Terminated new tasks whose restart has not been decided yet.
    exited: HashMap<String, SlotKey>,
    /// Slots whose new task terminated and has since been restarted or denied a restart.
    restarts_to_follow: VecDeque<SlotKey>,
    /// The end of the update delay of each finished slot, ascending.
    delays: VecDeque<Instant>,
    monitor: Monitor,
    /// The final status. Once it is set, no further slots are updated.
    outcome: Option<StatusChange>,
    finished: bool,
    progressed_at: Instant,
    warned_at: Instant,
    stalled: Option<GaugeGuard>,
    _running: GaugeGuard,
}

impl Run {
    /// Starts a run, or returns `None` if there is nothing to do. A run that is `taken_over` from
    /// another leader assumes that all slots were outdated, and counts the recorded failures.
    pub fn begin(survey: Survey, taken_over: bool, now: Now) -> Option<Run> {
        let in_progress = policy::is_in_progress(&survey.service);
        if policy::blocks_replacement(&survey.service) || (survey.is_clean() && !in_progress) {
            return None;
        }
        let service = survey.service;
        let slots_to_update = survey.dirty.len() + survey.unplaced.len() + survey.starting.len();
        let policy = Policy::of(&service, slots_to_update);
        info!(service = service.id, slots = slots_to_update, "updating");
        let mut run = Run {
            total_slots: if taken_over {
                survey.slot_count
            } else {
                slots_to_update
            },
            begin_status_pending: service.update_status.is_none(),
            writes_status: service.update_status.is_none() || in_progress,
            not_started: survey.dirty.into(),
            unplaced: survey.unplaced.into(),
            recheck: VecDeque::new(),
            in_flight: Vec::new(),
            awaited: BTreeMap::new(),
            uncounted: HashMap::new(),
            exited: HashMap::new(),
            restarts_to_follow: VecDeque::new(),
            delays: VecDeque::new(),
            monitor: Monitor::new(match policy.on_failure {
                FailureAction::Continue => CONTINUE_ATTEMPTS,
                FailureAction::Pause | FailureAction::Rollback => 1,
            }),
            outcome: None,
            finished: false,
            progressed_at: now.instant,
            warned_at: now.instant,
            stalled: None,
            _running: GaugeGuard::new(&metrics::RUNNING),
            service,
            policy,
        };
        run.awaited.extend(survey.starting);
        if taken_over {
            run.uncounted.extend(survey.current_unplaced);
            for (task_id, slot) in survey.failed {
                run.monitor.add(&task_id, slot);
                run.task_exited(&task_id);
            }
        }
        run.monitor_existing(&survey.current, now);
        Some(run)
    }

    /// Monitors the up-to-date tasks that have not yet run for the monitor period, such as those
    /// created by a restart or by a previous leader.
    pub fn monitor_existing(&mut self, tasks: &[Arc<Task>], now: Now) {
        if !self.writes_status {
            return;
        }
        for task in tasks {
            let slot = SlotKey::of(task, &self.service);
            if task::is_terminal(task) {
                // Wait for its restart, which is then monitored.
                self.exited.insert(task.id.clone(), slot);
                continue;
            }
            let is_running = task::observed_state(task) == RUNNING;
            let time_running = task::time_in_state(task, now.wall);
            let remaining = self.policy.monitor.saturating_sub(time_running);
            if is_running && remaining.is_zero() && !self.monitor.is_retrying(&slot) {
                continue;
            }
            self.monitor.add(&task.id, slot);
            if is_running {
                self.monitor
                    .record_running(&task.id, remaining, now.instant);
            }
        }
    }

    /// Records an exit. Exceeding the failure ratio fails the run, unless the action is `continue`.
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
        let slots = self.total_slots.max(self.monitor.slot_count());
        self.monitor.failed_slot_count() as f32 / slots as f32 > self.policy.max_failure_ratio
    }

    pub fn targets_spec_of(&self, service: &Service) -> bool {
        policy::same_target(&self.service, service)
    }

    /// Queues the `UPDATING` status again, since `UpdateService` clears it even for the same spec.
    pub fn requeue_begin_status(&mut self) {
        self.begin_status_pending = true;
        self.writes_status = true;
    }

    /// Adds slots that became outdated later, for example on nodes that were paused.
    pub fn add_slots(&mut self, mut dirty: Vec<SlotKey>, mut unplaced: Vec<SlotKey>) {
        let tracked = self.awaited.values().chain(self.uncounted.values());
        let tracked = tracked
            .chain(self.exited.values())
            .chain(&self.restarts_to_follow);
        let tracked = tracked.chain(&self.recheck).chain(&self.unplaced);
        let tracked: HashSet<&SlotKey> = tracked.chain(&self.not_started).collect();
        let is_new = |slot: &SlotKey| !tracked.contains(slot) && !self.monitor.has_failed(slot);
        dirty.retain(is_new);
        unplaced.retain(is_new);
        self.not_started.extend(dirty);
        self.unplaced.extend(unplaced);
    }

    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Ends the run without a status, because the service was changed or removed.
    pub fn supersede(&mut self) {
        self.finished = true;
    }

    /// Returns when [`Run::take_steps`] next has work. `None` while steps are in flight.
    pub fn next_due(&self, now: Instant) -> Option<Instant> {
        if !self.in_flight.is_empty() {
            return None;
        }
        let due_now = self.outcome.is_some()
            || self.begin_status_pending
            || !self.recheck.is_empty()
            || !self.unplaced.is_empty()
            || !self.restarts_to_follow.is_empty()
            || (!self.not_started.is_empty() && self.free_parallelism() > 0);
        if due_now {
            return Some(now);
        }
        let delay_expiry = self.delays.front().copied();
        let stall_warning =
            Some(self.warned_at + STALL_WARNING_INTERVAL).filter(|_| self.may_stall());
        let monitor_end = self.monitor.finishes_at(now);
        let completion = monitor_end.filter(|_| self.all_slots_done());
        let times = [delay_expiry, stall_warning, completion];
        times.into_iter().flatten().min()
    }

    /// Returns up to `steps_max` steps to execute now, and marks the slot steps as in flight.
    pub fn take_steps(&mut self, steps_max: usize, now: Instant) -> Vec<Step> {
        self.tick(now);
        if let Some(outcome) = &self.outcome {
            return vec![Step::Status(outcome.clone())];
        }
        let mut steps = Vec::new();
        if self.begin_status_pending {
            steps.push(Step::Status(StatusChange::Begin));
        }
        while steps.len() < steps_max {
            let step = if let Some(slot) = self.recheck.pop_front() {
                Step::Slot(slot)
            } else if let Some(slot) = self.unplaced.pop_front() {
                Step::Unplaced(slot)
            } else if let Some(slot) = self.restarts_to_follow.pop_front() {
                Step::FollowRestart(slot)
            } else if self.free_parallelism() > 0
                && let Some(slot) = self.not_started.pop_front()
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
    pub fn status_written(&mut self, change: &StatusChange) {
        if *change == StatusChange::Begin {
            self.begin_status_pending = false;
        } else {
            self.finished = true;
        }
    }

    /// Handles the completion of a slot step. `progress` is `None` if its write failed.
    pub fn step_done(&mut self, step: Step, progress: Option<&Progress>, now: Instant) {
        let (slot, counts_towards_parallelism) = match step {
            Step::Slot(slot) => (slot, true),
            Step::Unplaced(slot) | Step::FollowRestart(slot) => (slot, false),
            Step::Status(_) => return,
        };
        match progress {
            Some(Progress::Waiting { task_id, created }) => {
                if *created {
                    self.monitor.add(task_id, slot.clone());
                }
                if counts_towards_parallelism {
                    self.awaited.insert(task_id.clone(), slot);
                } else {
                    self.uncounted.insert(task_id.clone(), slot);
                }
                return;
            }
            Some(Progress::Terminated { task_id }) => self.follow_restart(task_id, slot, false),
            Some(Progress::Done) => {}
            None => {
                self.outcome.get_or_insert(StatusChange::PauseOnWriteError);
            }
        }
        if counts_towards_parallelism {
            self.finish_slot(now);
        }
    }

    pub fn clear_in_flight(&mut self) {
        self.in_flight = Vec::new();
    }

    /// Requeues the issued steps, whose outcome is unknown.
    pub fn requeue_in_flight(&mut self) {
        for step in std::mem::take(&mut self.in_flight) {
            match step {
                Step::Slot(slot) => self.recheck.push_back(slot),
                Step::Unplaced(slot) => self.unplaced.push_back(slot),
                Step::FollowRestart(slot) => self.restarts_to_follow.push_back(slot),
                Step::Status(_) => {}
            }
        }
    }

    /// Returns the IDs of all tracked tasks.
    pub fn task_ids(&self) -> BTreeSet<String> {
        let waited_for = self.awaited.keys().chain(self.uncounted.keys());
        let waited_for = waited_for.chain(self.exited.keys());
        self.monitor.task_ids().chain(waited_for).cloned().collect()
    }

    /// Handles an event for a task of the service.
    pub fn observe(&mut self, task: &Task, action: Action, now: Instant) {
        let task_id = task.id.as_str();
        let deleted = action == Action::Remove;
        let exited = !deleted && has_exited(task);
        let is_running = !deleted && task::observed_state(task) == RUNNING;
        let replaced = deleted || task.desired_state > RUNNING;
        self.monitor.tick(now);
        if action == Action::Create && self.writes_status && !is_dirty(&self.service, task, None) {
            self.monitor.add(task_id, SlotKey::of(task, &self.service));
        }
        if exited {
            self.task_exited(task_id);
        } else if replaced {
            self.monitor.remove(task_id);
        } else if is_running {
            self.monitor
                .record_running(task_id, self.policy.monitor, now);
        }
        if self.outcome.is_some() || !(exited || is_running || replaced) {
            return;
        }
        if replaced && let Some(slot) = self.exited.remove(task_id) {
            self.restarts_to_follow.push_back(slot);
        } else if let Some(slot) = self.awaited.remove(task_id) {
            if exited {
                self.follow_restart(task_id, slot, replaced);
                self.finish_slot(now);
            } else if is_running && !self.policy.start_first {
                self.finish_slot(now);
            } else {
                // Stop the old task, or follow the task that replaced this one.
                self.recheck.push_back(slot);
            }
        } else if let Some(slot) = self.uncounted.remove(task_id) {
            self.record_progress(now);
            if exited {
                self.follow_restart(task_id, slot, replaced);
            } else if is_running {
                self.uncounted_task_started(slot, now);
            } else {
                self.unplaced.push_back(slot);
            }
        } else if exited {
            self.follow_restart(task_id, SlotKey::of(task, &self.service), replaced);
        }
    }

    /// Tracks a slot whose new task terminated, so that the old task is stopped once the restarted
    /// one runs. A slot without attempts left is not tracked; a cleanup run handles it after the
    /// final status is written.
    fn follow_restart(&mut self, task_id: &str, slot: SlotKey, replaced: bool) {
        let should_follow = if self.writes_status {
            self.monitor.is_retrying(&slot)
        } else {
            self.policy.start_first
        };
        if !should_follow {
            return;
        }
        if replaced {
            self.restarts_to_follow.push_back(slot);
        } else {
            self.exited.insert(task_id.to_owned(), slot);
        }
    }

    fn uncounted_task_started(&mut self, slot: SlotKey, now: Instant) {
        // The task that started may have taken the resources that a task in `counted` needs, which
        // would then wait forever. Stop counting one such task, so that the update keeps going.
        if !self.not_started.is_empty()
            && let Some((task_id, slot)) = self.awaited.pop_first()
        {
            self.uncounted.insert(task_id, slot);
            self.finish_slot(now);
        }
        if self.policy.start_first {
            self.recheck.push_back(slot);
        }
    }

    fn fail(&mut self, task_id: &str) {
        let task_id = task_id.to_owned();
        info!(
            service = self.service.id,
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

    fn finish_slot(&mut self, now: Instant) {
        self.record_progress(now);
        if !self.policy.delay.is_zero() {
            // A delay that overflows the clock is ignored.
            self.delays.extend(now.checked_add(self.policy.delay));
        }
    }

    fn record_progress(&mut self, now: Instant) {
        self.progressed_at = now;
        self.warned_at = now;
        self.stalled = None;
    }

    fn is_waiting_for_task(&self) -> bool {
        !(self.awaited.is_empty() && self.uncounted.is_empty() && self.exited.is_empty())
    }

    /// Returns true if completion depends on a task that has yet to start.
    fn may_stall(&self) -> bool {
        self.is_waiting_for_task() || self.monitor.starting_count() > 0
    }

    fn free_parallelism(&self) -> usize {
        let busy =
            self.in_flight.len() + self.recheck.len() + self.awaited.len() + self.delays.len();
        self.policy.parallelism.saturating_sub(busy)
    }

    /// Returns true if no slot is queued, in progress or waiting out the update delay.
    fn all_slots_done(&self) -> bool {
        self.not_started.is_empty()
            && self.unplaced.is_empty()
            && self.restarts_to_follow.is_empty()
            && self.recheck.is_empty()
            && self.in_flight.is_empty()
            && !self.is_waiting_for_task()
            && self.delays.is_empty()
    }

    fn tick(&mut self, now: Instant) {
        while self.delays.front().is_some_and(|end| *end <= now) {
            self.delays.pop_front();
        }
        self.monitor.tick(now);
        if self.may_stall() && now >= self.warned_at + STALL_WARNING_INTERVAL {
            self.warn_stalled(now);
        }
        if self.outcome.is_some() || !self.all_slots_done() {
            return;
        }
        if self.monitor.finishes_at(now).is_none_or(|end| end > now) {
            return;
        }
        if !self.writes_status {
            self.finished = true;
        } else if self.exceeds_failure_ratio()
            && let Some(task_id) = self.monitor.failed_task().cloned()
        {
            self.fail(&task_id);
        } else {
            let failures = self.monitor.failed_slot_count();
            self.outcome = Some(StatusChange::Complete { failures });
        }
    }

    fn warn_stalled(&mut self, now: Instant) {
        self.warned_at = now;
        self.stalled
            .get_or_insert_with(|| GaugeGuard::new(&metrics::STALLED));
        warn!(
            service = self.service.id,
            waiting_s = now.duration_since(self.progressed_at).as_secs(),
            tasks = self.monitor.starting_count().max(self.awaited.len()),
            "update is waiting for new tasks to start; see `swarmctl service explain`"
        );
    }
}
