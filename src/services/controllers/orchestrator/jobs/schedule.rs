//! Scheduled jobs: the control loop that starts and ends their runs.
//!
//! A run is an iteration of the job, and the orchestrators create its tasks as for any other job.
//! Between runs the job is idle ([`Goal::Idle`]) and gets no tasks, not even on a new node. The
//! transaction that starts a run also stores its scheduled time (`ScheduleState::served`), so no
//! later leader starts a second run for that time.
//!
//! If scheduled times pass during an outage or during an earlier run, one run catches up on all of
//! them as soon as possible. A scheduled time is recorded as missed if it is more than
//! [`LATE_SECS_MAX`] overdue, or if the next scheduled time arrives while the earlier run is still
//! in progress. All times are in Unix seconds.
//!
//! After the clock is set back, a job skips the times for which it has already run, so that a
//! nightly job does not send its invoices twice. Doctor reports that wait, and [`resume`] ends it.
//!
//! A run that exceeds its deadline ends at once, and the orchestrators then stop its tasks. A job
//! with a deadline but no schedule is treated like one whose schedule is `never`.
//!
//! A task on a down node keeps its slot, since it may still be running. If only such tasks hold up a
//! run when the next one is due, the run ends as failed, so that one dead node does not end a nightly
//! backup for good. That is the only case in which two runs of a schedule may overlap.
//!
//! The same loop drives the jobs of [`release`] commands.

use std::collections::HashMap;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;
use tracing::info;

use super::release;
use super::run::{RunStatus, blocking_task, run_status};
use crate::api::admin::ScheduleState;
use crate::api::naming::short_task_name;
use crate::api::release::is_owned;
use crate::api::types::Service;
use crate::api::{task, time};
use crate::services::leader::reconcile::{Now, Reconciler, update_in_batches};
use crate::services::model::cron::{NEVER, Schedule};
use crate::services::model::rollout::status::{set_failed, set_idle, set_last_run, start_run};
use crate::services::model::workload::{Goal, Workload, last_run, run_deadline};
use crate::storage::{
    By, EventBatch, Interest, Query, ReadTx, Source as _, Store, StoreError, Table, Tx,
};

/// Maximum time by which a run may start late, like `startingDeadlineSeconds` in Kubernetes.
const LATE_SECS_MAX: i64 = 3600;

/// If the last run's scheduled time is further in the future than this, the clock must have been
/// wrong at that run. The schedule then continues from the present instead of waiting.
const AHEAD_SECS_MAX: i64 = 24 * 3600;

/// The wake-up time of a job that is examined on the next tick.
const NEXT_TICK: i64 = i64::MIN;

/// Whether cron schedules start job runs, or are ignored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Schedules {
    #[default]
    Fire,
    /// Only clients start runs. `swarmctl plan` needs this, or its simulation would never converge.
    Ignore,
}

/// The control loop for scheduled jobs. While there are any, it compares their wake-up times with
/// the wall clock on each full second, a *tick*, so that it follows changes of the clock.
#[derive(Default)]
pub(crate) struct JobTimer {
    schedules: Schedules,
    /// The time at which to examine each job, by service ID.
    wake_times: HashMap<String, i64>,
    next_tick: Option<Instant>,
    /// The wall clock at the last tick.
    last_tick: i64,
}

impl Reconciler for JobTimer {
    /// The IDs of the jobs to examine, the time, and whether their schedules count.
    type Work = (Vec<String>, Timestamp, Schedules);
    /// The new wake-up times, by service ID.
    type Outcome = Vec<(String, i64)>;
    const NAME: &'static str = "job-timer";

    fn interests(&self) -> Vec<Interest> {
        vec![Interest::Table(Table::Service)]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.next_tick = Some(now.instant);
        view.each::<Service>(By::All, |service| self.wake_if_timed(service))?;

        // Also visit each stored schedule state, to delete those whose job no longer exists.
        for id in view.record_ids(Query::<ScheduleState>::all())? {
            let service_id = ScheduleState::service_id(&id);
            self.wake_times.insert(service_id.to_owned(), NEXT_TICK);
        }
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, _now: Now) {
        for change in &batch.changes {
            for service in change.get::<Service>().into_iter().chain(change.old()) {
                self.wake_if_timed(service);
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        if self.wake_times.is_empty() {
            return None;
        }
        self.next_tick
    }

    fn plan(&mut self, now: Now) -> Option<Self::Work> {
        let fraction = Duration::from_nanos(now.wall.nanos.unsigned_abs().into());
        self.next_tick = Some(now.instant + Duration::from_secs(1).saturating_sub(fraction));

        // The wake-up times are wall-clock times, so recompute all of them if the clock went back.
        let was_set_back = now.wall.seconds < self.last_tick;
        self.last_tick = now.wall.seconds;
        let due = self
            .wake_times
            .extract_if(|_, time| was_set_back || *time <= now.wall.seconds);
        let mut ids: Vec<String> = due.map(|(id, _)| id).collect();
        ids.sort_unstable();
        (!ids.is_empty()).then_some((ids, now.wall, self.schedules))
    }

    async fn perform(
        store: Store,
        (ids, now, schedules): Self::Work,
    ) -> Result<Self::Outcome, StoreError> {
        let action = "examine a schedule";
        let results = update_in_batches(&store, ids, action, move |tx, id| {
            examine(tx, id, now, schedules)
        })
        .await?;

        let mut wake_times = Vec::new();
        for (id, result) in results {
            // A job whose transaction has failed is retried on the next tick.
            if let Some(time) = result.unwrap_or(Some(NEXT_TICK)) {
                wake_times.push((id, time));
            }
        }
        Ok(wake_times)
    }

    fn settle(&mut self, wake_times: Self::Outcome, _now: Now) {
        for (id, time) in wake_times {
            // A job that changed during the pass keeps its earlier wake-up time.
            self.wake_times.entry(id).or_insert(time);
        }
    }
}

impl JobTimer {
    pub(crate) fn new(schedules: Schedules) -> JobTimer {
        JobTimer {
            schedules,
            ..JobTimer::default()
        }
    }

    fn wake_if_timed(&mut self, service: &Service) {
        if Workload::of(service).is_timed || release::has_command(service) {
            self.wake_times.insert(service.id.clone(), NEXT_TICK);
        }
    }
}

/// Ends and starts the runs of a job. Returns when to examine the job again, or `None` to wait for
/// a change to it. Deletes the schedule state of a job that has no schedule or deadline any more.
fn examine(
    tx: &mut Tx,
    id: &str,
    now: Timestamp,
    schedules: Schedules,
) -> Result<Option<i64>, StoreError> {
    let stored = tx.get::<Service>(id)?.unwrap_or_default();

    // Release commands have their own rules. Pass on any service that is not a job, because a
    // service whose command was just removed still has a job to delete.
    if is_owned(&stored) || (stored.spec.is_some() && !task::is_job(&stored)) {
        return Ok(release::advance(tx, &stored, now)?.then_some(NEXT_TICK));
    }

    let Workload { goal, is_timed, .. } = Workload::of(&stored);
    if !is_timed {
        return tx.delete_record::<ScheduleState>(id).map(|()| None);
    }

    // Treat a stopped job as having no schedule. Starting it then counts as a schedule change, so
    // the times that passed while it was stopped are neither run nor reported as missed.
    let text = if goal == Goal::Stopped || schedules == Schedules::Ignore {
        NEVER
    } else {
        task::schedule(&stored).unwrap_or(NEVER)
    };

    // Continue from the present if the last run is dated far in the future, or if the schedule has
    // changed.
    let old_state = tx.record_or_default::<ScheduleState>(id)?;
    let mut state = old_state.clone();
    let mut service = Service::clone(&stored);
    if state.served > now.seconds.saturating_add(AHEAD_SECS_MAX) {
        state.served = now.seconds;
        state.missed = 0;
    }
    if state.schedule != text {
        state.schedule = text.to_owned();
        state.served = state.served.max(now.seconds);
    }

    let mut is_busy = end_run_if_over(tx, &mut service, &mut state, now)?;

    // The API validates schedules, so parsing fails only if a Docker manager stored the spec, or if
    // this host lacks the time zone.
    let next_time = match Schedule::parse(text) {
        Ok(schedule) => {
            if is_busy && due_time(&schedule, &state, now.seconds).is_some() {
                is_busy = !end_run_if_blocked(tx, &mut service, &mut state, now)?;
            }
            start_due_run(&schedule, &mut service, &mut state, is_busy, now.seconds)
        }
        Err(error) => {
            state.failure = error.to_string();
            None
        }
    };

    let is_idle = !is_busy && !Workload::of(&service).goal.has_tasks();
    if state != old_state {
        tx.put_record(&state, id)?;
    }
    if service != *stored {
        tx.update(service)?;
    }

    // This loop does not watch tasks, so it polls a job for as long as a run is in progress.
    Ok(if is_idle { next_time } else { Some(NEXT_TICK) })
}

/// Ends the job's run if its tasks have finished or its deadline has passed. Returns true if the
/// run still has active tasks, in which case the next run must wait.
fn end_run_if_over(
    tx: &Tx,
    job: &mut Service,
    state: &mut ScheduleState,
    now: Timestamp,
) -> Result<bool, StoreError> {
    match run_status(tx, job)? {
        RunStatus::Idle => return Ok(false),
        RunStatus::Ended { failure } => {
            end_run(job, state, failure, now);
            return Ok(false);
        }
        RunStatus::Running | RunStatus::Unplaced => {}
    }

    // If the clock was set back, the run's age is unknown, so restart its deadline.
    if time::is_future(time::from_unix(run_start(job, state)), now) {
        state.started = now.seconds;
        set_last_run(job, now);
    }

    if let Some(deadline) = exceeded_deadline(job, state, now.seconds) {
        let deadline = humantime::format_duration(deadline);
        let failure = format!("stopped at its deadline of {deadline}");
        end_run(job, state, failure, now);
    }
    Ok(true)
}

/// Ends the job's run if it waits only for tasks on down nodes, and returns true if it has done so.
/// The orchestrators remove those tasks when the next run begins.
fn end_run_if_blocked(
    tx: &Tx,
    job: &mut Service,
    state: &mut ScheduleState,
    now: Timestamp,
) -> Result<bool, StoreError> {
    // This is polled every second while a run is late, so read its tasks only if a node is down.
    if !tx.has_down_node()? {
        return Ok(false);
    }
    let Some(task) = blocking_task(tx, job)? else {
        return Ok(false);
    };

    let name = short_task_name(&task);
    let failure = format!("{name} was given up for the next run, because its node is down");
    end_run(job, state, failure, now);
    Ok(true)
}

/// Returns the latest scheduled time that has had no run, unless it is too far overdue.
fn due_time(schedule: &Schedule, state: &ScheduleState, now: i64) -> Option<i64> {
    schedule.last_in(state.served.max(now - LATE_SECS_MAX), now)
}

/// Continues a job's schedule from the present if its last run is dated in the future, as after the
/// clock was set back.
pub(crate) fn resume(tx: &mut Tx, job_id: &str, now: Timestamp) -> Result<(), StoreError> {
    let mut state = tx.record_or_default::<ScheduleState>(job_id)?;
    if time::is_future(time::from_unix(state.served), now) {
        state.served = now.seconds;
        state.missed = 0;
        tx.put_record(&state, job_id)?;
    }
    Ok(())
}

/// Returns the time from which the deadline of the job's run counts.
fn run_start(job: &Service, state: &ScheduleState) -> i64 {
    let requested = last_run(job).unwrap_or_default().seconds;
    requested.max(state.started)
}

/// Returns the job's deadline if a run is in progress and has exceeded it.
fn exceeded_deadline(job: &Service, state: &ScheduleState, now: i64) -> Option<Duration> {
    let elapsed = now.saturating_sub(run_start(job, state));
    let elapsed = Duration::from_secs(u64::try_from(elapsed).ok()?);
    run_deadline(job).filter(|deadline| Workload::of(job).goal.has_tasks() && elapsed > *deadline)
}

/// Makes the job idle. `failure` is empty if the run has succeeded.
fn end_run(job: &mut Service, state: &mut ScheduleState, failure: String, now: Timestamp) {
    if state.missed <= last_run(job).unwrap_or_default().seconds {
        state.missed = 0;
    }

    if failure.is_empty() {
        set_idle(job, now);
    } else {
        set_failed(job, &failure, now);
    }
    state.failure = failure;
}

/// Starts a run if one is due at `now`, and records the scheduled times that were missed. Returns
/// the next scheduled time to handle. `is_busy` means that an earlier run may still have tasks.
fn start_due_run(
    schedule: &Schedule,
    service: &mut Service,
    state: &mut ScheduleState,
    is_busy: bool,
    now: i64,
) -> Option<i64> {
    let first = schedule.next_after(state.served)?;

    match due_time(schedule, state, now) {
        Some(time) if !is_busy => {
            info!(
                service = service.id,
                name = service.spec().annotations().name,
                time,
                "starting a scheduled run"
            );
            state.served = time;
            state.started = now;
            start_run(
                service,
                Timestamp {
                    seconds: time,
                    nanos: 0,
                },
            );
        }
        // Several scheduled times have passed during the current run. Only the latest gets a run
        // later.
        Some(time) if time > first => {
            state.served = time - 1;
            state.missed = first;
        }
        // All the scheduled times that have passed are too far overdue to run.
        None if first <= now => {
            state.served = now;
            state.missed = first;
        }
        _ => return Some(first),
    }

    schedule.next_after(state.served)
}
