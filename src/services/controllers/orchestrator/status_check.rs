//! Status checks, which derive a service's status from its tasks where the updater does not.
//!
//! A check reads a service's tasks, and records one of these outcomes:
//!
//! - A paused update is complete, because its tasks have recovered.
//! - The current revision has been tried or has run successfully, which decides the rollback
//!   target.
//! - All tasks of a service have exited successfully.
//! - A job has failed and has no restarts left.
//!
//! While one of these outcomes is pending, the service is watched: its task events trigger another
//! check. Other services cost nothing while their tasks run.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;

use super::jobs::run::{RunStatus, run_status};
use crate::api::admin::stored_rollout::RevisionState;
use crate::api::task::{self, COMPLETE, FAILED, READY, REMOVE};
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::{read, update_in_batches};
use crate::services::model::rollout::health::{RevisionHealth, awaits_success_status};
use crate::services::model::rollout::status::{self, StatusChange, set_failed};
use crate::services::model::rollout::{is_in_progress, is_paused, stored, write_status};
use crate::services::model::tasks::failures::has_succeeded;
use crate::services::model::workload::{Goal, Phase, Workload};
use crate::storage::{ReadTx, Store, StoreError, StoreObject as _, Tx};

/// Debounce delay between an event and the status check that it triggers. The delay grows with the
/// number of tasks, which keeps a crash loop in a large service from occupying the leader.
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_PER_TASK: Duration = Duration::from_millis(1);

/// Maximum number of status checks per pass. A new leader checks every service, and that must not
/// delay task restarts.
const CHECKS_MAX: usize = 256;

/// The queue of pending status checks.
#[derive(Debug, Default)]
pub(super) struct StatusChecks {
    /// The services whose task events trigger a check of their status, by ID.
    watched: HashMap<String, Watch>,
    /// The due time and service ID of each pending check.
    by_time: BTreeSet<(Instant, String)>,
}

#[derive(Debug, Default)]
struct Watch {
    due: Option<Instant>,
    delay: Duration,
}

impl StatusChecks {
    pub(super) fn observe_service(&mut self, service: &Service, now: Instant) {
        if service.previous_spec.is_some()
            || is_paused(service)
            || self.watched.contains_key(&service.id)
        {
            self.schedule(&service.id, Duration::ZERO, now);
        }
    }

    pub(super) fn observe_task(&mut self, task: &Task, now: Instant) {
        let may_end_service =
            task::is_terminal(task) && (task.job_iteration.is_some() || has_succeeded(task));
        let is_evidence = task::observed_state(task) >= READY || !task::is_runnable(task);
        if may_end_service || (is_evidence && self.watched.contains_key(&task.service_id)) {
            self.schedule(&task.service_id, Duration::ZERO, now);
        }
    }

    /// Schedules a check after `wait` or the service's debounce delay, whichever is longer. Does
    /// nothing if an earlier check is already scheduled.
    pub(super) fn schedule(&mut self, service_id: &str, wait: Duration, now: Instant) {
        let watch = self.watched.entry(service_id.to_owned()).or_default();
        if let Some(time) = now.checked_add(wait.max(watch.delay).max(DELAY_MIN))
            && watch.due.is_none_or(|due| time < due)
        {
            if let Some(due) = watch.due.replace(time) {
                self.by_time.remove(&(due, service_id.to_owned()));
            }
            self.by_time.insert((time, service_id.to_owned()));
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.by_time.first().map(|(due, _)| *due)
    }

    pub(super) fn take_due(&mut self, now: Instant) -> Vec<StatusCheck> {
        let mut checks = Vec::new();
        while checks.len() < CHECKS_MAX
            && self.next_due().is_some_and(|due| due <= now)
            && let Some((_, service_id)) = self.by_time.pop_first()
        {
            self.watched.entry(service_id.clone()).or_default().due = None;
            checks.push(StatusCheck {
                service_id,
                ..StatusCheck::default()
            });
        }
        checks
    }

    pub(super) fn settle(&mut self, checks: Vec<StatusCheck>, now: Instant) {
        for check in checks {
            let watch = self.watched.entry(check.service_id.clone()).or_default();
            watch.delay = DELAY_PER_TASK * u32::try_from(check.task_count).unwrap_or(u32::MAX);

            match check.next {
                NextCheck::After(wait) => self.schedule(&check.service_id, wait, now),
                NextCheck::Never if watch.due.is_none() => {
                    self.watched.remove(&check.service_id);
                }
                NextCheck::Never | NextCheck::OnEvent => {}
            }
        }
    }
}

/// One status check of a service, with its results once it has been performed.
#[derive(Default)]
pub(crate) struct StatusCheck {
    service_id: String,
    task_count: u64,
    next: NextCheck,
}

/// The trigger of a service's next status check.
#[derive(Default)]
enum NextCheck {
    /// No status change is expected, so the service's tasks need not be watched.
    #[default]
    Never,
    OnEvent,
    /// Check the service's status again after this time, or on an earlier event.
    After(Duration),
}

/// A change to a service's status, with the version of the service from which it was derived.
struct StatusWrite(Arc<Service>, Outcome);

enum Outcome {
    RevisionState(RevisionState),
    Recovered,
    Succeeded,
    JobFailed(String),
}

/// The service ID, which identifies a failed write in the log.
impl AsRef<str> for StatusWrite {
    fn as_ref(&self) -> &str {
        &self.0.id
    }
}

/// Derives the status of each service from its tasks, and stores any change. The tasks are read
/// outside a transaction, so that a large service does not block other writers.
pub(super) async fn perform(
    store: &Store,
    mut checks: Vec<StatusCheck>,
    now: Timestamp,
) -> Result<Vec<StatusCheck>, StoreError> {
    if checks.is_empty() {
        return Ok(checks);
    }

    let (checks, writes) = read(store, move |view| {
        let mut writes = Vec::new();
        for check in &mut checks {
            if let Some(service) = view.get::<Service>(&check.service_id)? {
                let (outcome, next) = evaluate(view, &service, now)?;
                check.next = next;
                check.task_count = view.task_counts_of_service(&service.id).total();
                writes.extend(outcome.map(|outcome| StatusWrite(service, outcome)));
            }
        }
        Ok((checks, writes))
    })
    .await?;

    update_in_batches(store, writes, "record an outcome", move |tx, write| {
        record(tx, write, now)
    })
    .await?;
    Ok(checks)
}

/// Returns the status change that a service's tasks call for, if any, and when to check again.
fn evaluate(
    view: &ReadTx,
    service: &Service,
    now: Timestamp,
) -> Result<(Option<Outcome>, NextCheck), StoreError> {
    if Workload::of(service).goal == Goal::Stopped {
        return Ok((None, NextCheck::Never));
    }

    // A status change is not stored if the service has been modified meanwhile, so always check
    // again after proposing one.
    let soon = NextCheck::After(Duration::ZERO);
    if may_have_failed(view, service) {
        return Ok(match run_status(view, service)? {
            RunStatus::Ended { failure } if failure.is_empty() => (None, NextCheck::Never),
            RunStatus::Ended { failure } => (Some(Outcome::JobFailed(failure)), soon),
            _ => (None, soon),
        });
    }

    let state = stored::revision_state(view, service)?;
    // During an update, only the updater may mark the revision as good, which it does on
    // completion.
    let goal = if is_in_progress(service) {
        RevisionState::Tried
    } else {
        RevisionState::Good
    };

    // Read the tasks only if they could change the service's status.
    let is_below_goal = state.is_unconfirmed() && state < goal;
    let awaits_success = awaits_success_status(view, service);
    if !is_below_goal && !awaits_success && !is_paused(service) {
        return Ok((None, NextCheck::Never));
    }

    let health = RevisionHealth::read(view, service, now)?;
    let outcome = if is_paused(service) && health.is_complete {
        Outcome::Recovered
    } else if awaits_success && health.has_succeeded {
        Outcome::Succeeded
    } else if is_below_goal && health.state > state {
        Outcome::RevisionState(health.state.min(goal))
    } else {
        return Ok((
            None,
            health
                .changes_in
                .map_or(NextCheck::OnEvent, NextCheck::After),
        ));
    };
    Ok((Some(outcome), soon))
}

/// Returns true for a running job that has a failed task and no active task. Jobs with a schedule
/// or deadline are excluded, because the job timer records their results.
fn may_have_failed(view: &ReadTx, service: &Service) -> bool {
    let counts = view.task_counts_of_service(&service.id);
    let workload = Workload::of(service);
    (workload.phase == Phase::Running && !workload.is_timed)
        && counts.sum(|desired, state| desired < REMOVE && state >= FAILED) > 0
        && counts.sum(|desired, state| desired <= COMPLETE && state != COMPLETE) == 0
}

/// Stores a service's new status, unless the service has changed since that status was derived.
fn record(
    tx: &mut Tx,
    StatusWrite(checked, outcome): &StatusWrite,
    now: Timestamp,
) -> Result<(), StoreError> {
    let stored = tx.get::<Service>(&checked.id)?;
    if stored.is_none_or(|stored| stored.version() != checked.version()) {
        return Ok(());
    }

    let mut service = Service::clone(checked);
    match outcome {
        Outcome::RevisionState(state) => return stored::set_revision_state(tx, checked, *state),
        Outcome::Recovered => {
            let change = StatusChange::Complete {
                failures: 0,
                has_failed: false,
                is_confirmed: true,
            };
            return write_status(tx, checked, &change, now);
        }
        Outcome::Succeeded => status::set_succeeded(&mut service, now),
        Outcome::JobFailed(failure) => set_failed(&mut service, failure, now),
    }
    tx.update(service).map(drop)
}
