//! Scheduled jobs: the control loop that starts and ends their runs.
//!
//! A *run* is an iteration of the job, and the orchestrators create its tasks as for any other.
//! Between runs the job is *idle* ([`Goal::Idle`]) and gets no tasks, not even on a new node. A
//! run starts in the transaction that records the time which it *serves*, so no leader serves that
//! time again.
//!
//! A time that passes during an outage or an earlier run is served as soon as possible, by one run
//! for all such times. It is *missed* if it becomes [`LATE_SECS_MAX`] old first, or if the next time
//! comes while the earlier run still continues. All times are in Unix seconds.
//!
//! After the clock was set back, a job waits for the first time that it has not served, so that a
//! nightly job does not send its invoices twice. Doctor reports that wait, and [`resume`] ends it.
//!
//! A run that exceeds its deadline ends at once, and the orchestrators then stop its tasks. A job
//! with a deadline but no schedule is treated like one whose schedule is `never`.
//!
//! The same loop drives the jobs of [`release`] commands.

use std::collections::HashMap;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;
use tracing::info;

use super::release;
use super::run::{RunStatus, run_status};
use crate::api::admin::ScheduleState;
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

const LATE_SECS_MAX: i64 = 3600;

/// If the last served time is further ahead of the clock, the clock was wrong then. The schedule
/// continues from the present instead of waiting for that time.
const AHEAD_SECS_MAX: i64 = 24 * 3600;

/// The wake-up time of a job that is examined on the next tick.
const NEXT_TICK: i64 = i64::MIN;

/// The treatment of the times in a job's schedule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Schedules {
    #[default]
    Fire,
    /// Only requests start runs. A plan would otherwise never come to rest.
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
        self.next_tick.filter(|_| !self.wake_times.is_empty())
    }

    fn plan(&mut self, now: Now) -> Option<Self::Work> {
        let fraction = Duration::from_nanos(now.wall.nanos.unsigned_abs().into());
        self.next_tick = Some(now.instant + Duration::from_secs(1).saturating_sub(fraction));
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
        });
        let mut wake_times = Vec::new();
        for (id, result) in results.await? {
            wake_times.extend(result.unwrap_or(Some(NEXT_TICK)).map(|time| (id, time)));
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

/// Ends and starts the runs of a job. Returns when to examine it again, or `None` if only after it
/// has changed. Deletes the record of a service that is removed or no longer timed.
fn examine(
    tx: &mut Tx,
    id: &str,
    now: Timestamp,
    schedules: Schedules,
) -> Result<Option<i64>, StoreError> {
    let stored = tx.get::<Service>(id)?.unwrap_or_default();
    // A service that has just lost its release command still has the job.
    if is_owned(&stored) || (stored.spec.is_some() && !task::is_job(&stored)) {
        return Ok(release::advance(tx, &stored, now)?.then_some(NEXT_TICK));
    }
    let Workload { goal, is_timed, .. } = Workload::of(&stored);
    if !is_timed {
        return tx.delete_record::<ScheduleState>(id).map(|()| None);
    }
    // A start then changes the schedule, so the times that have passed are not missed.
    let text = if goal == Goal::Stopped || schedules == Schedules::Ignore {
        NEVER
    } else {
        task::schedule(&stored).unwrap_or(NEVER)
    };
    let old_state = tx.record_or_default::<ScheduleState>(id)?;
    let (mut service, mut state) = (Service::clone(&stored), old_state.clone());
    if state.served > now.seconds.saturating_add(AHEAD_SECS_MAX) {
        (state.served, state.missed) = (now.seconds, 0);
    }
    if state.schedule != text {
        state.schedule = text.to_owned();
        state.served = state.served.max(now.seconds);
    }
    let is_busy = match run_status(&*tx, &service)? {
        RunStatus::Idle => false,
        RunStatus::Ended { failure } => {
            end_run(&mut service, &mut state, failure, now);
            false
        }
        RunStatus::Running | RunStatus::Unplaced => {
            // If the clock was set back, the deadline begins again.
            if time::is_future(time::from_unix(run_start(&service, &state)), now) {
                state.started = now.seconds;
                set_last_run(&mut service, now);
            }
            if let Some(deadline) = exceeded_deadline(&service, &state, now.seconds) {
                let deadline = humantime::format_duration(deadline);
                let failure = format!("stopped at its deadline of {deadline}");
                end_run(&mut service, &mut state, failure, now);
            }
            true
        }
    };
    // A schedule is invalid only if it was stored by an Engine, or this host lacks its zone.
    let next_time = match Schedule::parse(text) {
        Ok(schedule) => serve(&schedule, &mut service, &mut state, is_busy, now.seconds),
        Err(error) => {
            state.failure = error.to_string();
            None
        }
    };
    let is_resting = !is_busy && !Workload::of(&service).goal.has_tasks();
    if state != old_state {
        tx.put_record(&state, id)?;
    }
    if service != *stored {
        tx.update(service)?;
    }
    Ok(if is_resting {
        next_time
    } else {
        Some(NEXT_TICK)
    })
}

/// Lets a schedule that has served times in the future continue from the present.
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

/// Serves or misses the times up to `now`. Returns the first time that remains. `is_busy` means
/// that an earlier run may still have tasks.
fn serve(
    schedule: &Schedule,
    service: &mut Service,
    state: &mut ScheduleState,
    is_busy: bool,
    now: i64,
) -> Option<i64> {
    let first = schedule.next_after(state.served)?;
    match schedule.last_in(state.served.max(now - LATE_SECS_MAX), now) {
        Some(time) if !is_busy => {
            info!(
                service = service.id,
                name = service.spec().annotations().name,
                time,
                "starting a scheduled run"
            );
            (state.served, state.started) = (time, now);
            let (seconds, nanos) = (time, 0);
            start_run(service, Timestamp { seconds, nanos });
        }
        // The latest time keeps waiting for the current run.
        Some(time) if time > first => (state.served, state.missed) = (time - 1, first),
        None if first <= now => (state.served, state.missed) = (now, first),
        _ => return Some(first),
    }
    schedule.next_after(state.served)
}
