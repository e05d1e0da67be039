//! Rolling updates and rollbacks.
//!
//! A *slot* is one replica of a service, or one node of a global service. An update gives each
//! outdated slot a *turn*, a few at a time, and then monitors its new task. Each slot is in exactly
//! one [`State`](slot::State):
//!
//! ```text
//!          parallelism allows        the step leaves          the task
//!  Outdated ────────────────▶ Writing ──────────────▶ Starting ───────▶ Settling
//!     │                        ▲ │ ▲    a new task       │       runs    │  │
//!     └─ exempt ─▶ Due ────────┘ │ └─────────────────────│───────────────┘  │
//!                   ▲            │     after 0.5 s       │                  │
//!                   └────────────│───────────────────────┴──────────────────┘
//!                                │ the turn is over        the task is stopped
//!               the task runs    ▼
//!  Restarting ─────────────▶ Monitored ──────────────▶ Passed
//!                                     after the monitor period
//!
//!  Starting, Settling, Restarting, Monitored ─── the task fails ───▶ Failed
//! ```
//!
//! | State | The slot | Counts towards the parallelism |
//! |---|---|---|
//! | `Outdated` | waits for its turn | No |
//! | `Due` | needs a step: it is exempt, or its new task was stopped, as by a drain | Unless exempt |
//! | `Writing` | has a step under way, which is one transaction | Unless exempt |
//! | `Starting` | has a new task that is not running yet | Unless exempt |
//! | `Settling` | has a new task that must stay up for half a second, on a ready node | Yes |
//! | `Restarting` | has got a new task outside its turn, as by a restart, a move or scaling | No |
//! | `Monitored` | has a new task that must stay up for the rest of the monitor period | No |
//! | `Passed` | has outlasted that period, and can no longer fail the update | No |
//! | `Failed` | has had a new task that exited or was rejected before then | No |
//! | `Untouched` | has needed nothing | No |
//!
//! A slot is *exempt* if nothing serves there, so that updating it costs no availability: its task
//! has no node, is on a down node, or is an unavailable member of a service with a disruption
//! budget. For example, the update of `etcd.1` may be waiting until the crashed `etcd.3` is back,
//! so `etcd.3` must not queue behind it.
//!
//! # How an update ends
//!
//! It completes once every slot is `Passed`, `Failed` or `Untouched`. It pauses for one of three
//! reasons, and for the first two its status names the task:
//!
//! 1. **Too many slots have failed:** a larger share of those to update than `max_failure_ratio`,
//!    so by default a single slot. A slot counts as failed even if its restart runs, or it gets a
//!    turn later.
//! 2. **The deadline has passed.** With the label `swarmmanager.update-deadline`, the update has
//!    waited that long for a task to start or settle, and no slot's turn has ended meanwhile.
//! 3. **The store has rejected a step.**
//!
//! In the first two cases, the failure action `continue` goes on instead, and `rollback` rolls back.
//! A rollback is never rolled back: it pauses. So does an update whose rollback is blocked. The status
//! does not tell the first two cases apart, but the task that it names has failed only in the first.
//! A failed release command pauses its service before the update begins,
//! which is the work of [`jobs`](super::jobs).
//!
//! # The parts
//!
//! Three sources record facts in a [`Slot`](slot::Slot), which is then classified again: the
//! [`survey`] that follows each reconciliation of the service, the result of a [`step`], and task
//! events. An event carries its task, so it costs no read. A [`Run`] chooses the next steps from the
//! states of its [`slots`]. In each pass of the orchestrator, [`Updates::plan`] takes the steps that
//! are due, [`execute`] performs them, and [`Updates::settle`] hands back their results.
//!
//! Each step rereads its slot, so an update can be interrupted anywhere. A new leader learns from
//! its survey which slots were starting, and which have passed or failed.

pub(crate) mod metrics;
mod run;
mod slot;
mod slots;
mod step;
mod survey;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use prost_types::Timestamp;
use tokio::time::Instant;

use crate::api::task::{self, RUNNING};
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::{Now, read_tasks, update_in_batches};
use crate::services::model::rollout::is_in_progress;
use crate::services::model::tasks::lifecycle::TaskFactory;
use crate::storage::{Action, By, ReadTx, Store, StoreError};
use run::Run;
use step::{Outcome, Step};
use survey::Survey;

/// Maximum number of steps per pass, so that a large update does not delay restarts.
const STEPS_MAX: usize = 2_000;

/// All updates in progress.
#[derive(Debug, Default)]
pub(crate) struct Updates {
    /// The state machine of each rolling update, by service ID.
    runs: HashMap<String, Run>,
    /// The time at which each rolling update next has work, by service ID.
    due_times: HashMap<String, Instant>,
    /// The next due time and the service ID of each rolling update, earliest first.
    by_time: BTreeSet<(Instant, String)>,
    /// The task events that arrive while the orchestrator is writing, or `None` at other times.
    /// They are held back because they may concern new tasks, of which an update learns only from
    /// the results of those writes.
    buffered_events: Option<Vec<(Arc<Task>, Action)>>,
    /// Services whose update was in progress at the last reload, and that have not been scanned for
    /// outdated tasks since. That update is resumed, as after a leader change.
    to_resume: BTreeSet<String>,
}

impl Updates {
    /// Returns the IDs of the services that are being updated.
    pub(crate) fn service_ids(&self) -> impl Iterator<Item = &String> {
        self.runs.keys()
    }

    /// Rereads all tracked tasks after events or write results may have been lost. The caller must
    /// then survey every service that is being updated or may have outdated tasks.
    pub(crate) fn reload(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.buffered_events = None;
        self.to_resume.clear();
        view.each::<Service>(By::All, |service| {
            if is_in_progress(service) {
                self.to_resume.insert(service.id.clone());
            }
        })?;

        for run in self.runs.values_mut() {
            run.reload(view, now.instant)?;
        }
        let service_ids: Vec<String> = self.runs.keys().cloned().collect();
        for service_id in service_ids {
            self.reschedule(&service_id, now.instant);
        }
        Ok(())
    }

    /// Passes a task event to its service's rolling update, ignoring changes to tasks still
    /// starting.
    pub(crate) fn observe_task(&mut self, task: &Arc<Task>, action: Action, now: Now) {
        let is_starting = task::observed_state(task) < RUNNING && task.desired_state <= RUNNING;
        if action == Action::Update && is_starting {
            return;
        }

        if let Some(buffered_events) = &mut self.buffered_events {
            buffered_events.push((Arc::clone(task), action));
        } else {
            self.forward_to_run(task, action, now.instant);
        }
    }

    /// Drops the update of a removed or stopped service.
    pub(crate) fn cancel(&mut self, service_id: &str) {
        self.runs.remove(service_id);
        self.unschedule(service_id);
    }

    fn unschedule(&mut self, service_id: &str) {
        if let Some(due) = self.due_times.remove(service_id) {
            self.by_time.remove(&(due, service_id.to_owned()));
        }
    }

    /// Returns the time at which [`Updates::plan`] next has work.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Takes the writes that rolling updates have due at `now`. Must be followed by
    /// [`Updates::settle`] or [`Updates::reload`], even if there are none.
    pub(crate) fn plan(&mut self, now: Now) -> Vec<PlannedStep> {
        let due_runs: Vec<_> = self
            .by_time
            .iter()
            .take_while(|(due, _)| *due <= now.instant)
            .cloned()
            .collect();

        let mut planned_steps = Vec::new();
        for (_, service_id) in due_runs {
            if planned_steps.len() >= STEPS_MAX {
                break;
            }
            let Some(run) = self.runs.get_mut(&service_id) else {
                continue;
            };

            let steps = run.take_steps(STEPS_MAX - planned_steps.len(), now.instant);
            planned_steps.extend(steps.into_iter().map(|step| PlannedStep {
                service: Arc::clone(&run.service),
                step,
            }));
            self.reschedule(&service_id, now.instant);
        }

        self.buffered_events = Some(Vec::new());
        planned_steps
    }

    /// Tells each rolling update the results of its writes, and which outdated replicas were found.
    pub(crate) fn settle(&mut self, update_results: UpdateResults, now: Now) {
        let mut changed_services = BTreeSet::new();
        for (PlannedStep { service, step }, outcome) in update_results.outcomes {
            let service_id = &service.id;
            if let Some(run) = self.runs.get_mut(service_id) {
                run.observe_step(step, outcome, now.instant);
            }
            changed_services.insert(service_id.clone());
        }

        for survey in update_results.surveys {
            changed_services.insert(survey.service.id.clone());
            self.apply_survey(survey, now);
        }

        for service_id in changed_services {
            self.reschedule(&service_id, now.instant);
        }

        // The updates now know the tasks that were just created, so deliver the buffered task
        // events.
        for (task, action) in self.buffered_events.take().unwrap_or_default() {
            self.forward_to_run(&task, action, now.instant);
        }
    }

    /// Adds the outdated slots that a scan found to the service's running update, if that targets
    /// the same spec. Otherwise starts a new update if one is needed.
    fn apply_survey(&mut self, survey: Survey, now: Now) {
        let service_id = survey.service.id.clone();
        let was_in_progress = self.to_resume.remove(&service_id);

        if let Some(run) = self.runs.get_mut(&service_id)
            && run.continues_with(&survey.service)
        {
            return run.observe_survey(&survey, now);
        }

        let is_resumed = was_in_progress && is_in_progress(&survey.service);
        match Run::begin(survey, is_resumed, now) {
            Some(run) => self.runs.insert(service_id, run),
            None => self.runs.remove(&service_id),
        };
    }

    fn forward_to_run(&mut self, task: &Task, action: Action, now: Instant) {
        if let Some(run) = self.runs.get_mut(&task.service_id) {
            run.observe_task(task, action, now);
            self.reschedule(&task.service_id, now);
        }
    }

    /// Recomputes when a service's rolling update next has work, or drops the update if it has
    /// finished.
    fn reschedule(&mut self, service_id: &str, now: Instant) {
        self.unschedule(service_id);
        if self.runs.get(service_id).is_some_and(Run::is_finished) {
            self.runs.remove(service_id);
        }

        let Some(run) = self.runs.get_mut(service_id) else {
            return;
        };
        run.track_wait(now);
        if let Some(due) = run.next_due(now) {
            self.due_times.insert(service_id.to_owned(), due);
            self.by_time.insert((due, service_id.to_owned()));
        }
    }
}

/// One transaction of an update, with the service as it was when the update began.
#[derive(Debug)]
pub(crate) struct PlannedStep {
    service: Arc<Service>,
    step: Step,
}

/// The service ID, which identifies a failed step in the log.
impl AsRef<str> for PlannedStep {
    fn as_ref(&self) -> &str {
        &self.service.id
    }
}

/// The results of one pass for the updater: the outcomes of its writes, and the outdated slots
/// found.
#[derive(Debug, Default)]
pub(crate) struct UpdateResults {
    /// Each step with its outcome, which is `None` if the store rejected its write.
    outcomes: Vec<(PlannedStep, Option<Outcome>)>,
    surveys: Vec<Survey>,
}

/// Executes the writes of rolling updates. The orchestrator calls this before it restarts tasks and
/// scales services, so that tasks created after a rollback use the restored spec.
pub(super) async fn execute(
    store: &Store,
    steps: Vec<PlannedStep>,
    factory: &TaskFactory,
) -> Result<UpdateResults, StoreError> {
    let outcomes = update_in_batches(store, steps, "update a service", |tx, planned| {
        step::perform(tx, &planned.service, &planned.step, factory)
    })
    .await?;
    Ok(UpdateResults {
        outcomes,
        surveys: Vec::new(),
    })
}

impl UpdateResults {
    /// Checks a reconciled service for outdated tasks. `slots` has one entry per slot, with the
    /// tasks that currently occupy it.
    pub(crate) async fn survey(
        &mut self,
        store: &Store,
        service: &Arc<Service>,
        slots: Vec<Vec<Arc<Task>>>,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let surveyed = Arc::clone(service);
        let survey = read_tasks(store, &service.id, move |view| {
            survey::survey(view, surveyed, slots, now)
        })
        .await?;
        self.surveys.push(survey);
        Ok(())
    }
}
