//! Rolling updates and rollbacks.
//!
//! A *slot* is one replica of a service, or one node of a global service. A task or its slot is
//! *outdated* if the task does not match the service's spec. An update proceeds as follows:
//!
//! - After reconciling a service, the orchestrator has it *surveyed*, that is, scanned for outdated
//!   slots ([`UpdateResults::survey`]).
//! - Outdated slots start a [`Run`], the state machine of one update. It replaces them a few at a
//!   time, monitors the new tasks and records the outcome as the service's [`Phase`].
//! - A run acts through *steps* of one transaction each. In each orchestrator pass,
//!   [`Updates::plan`] takes the steps that are due, `execute` performs them and
//!   [`Updates::settle`] passes their results to the runs.
//!
//! Invariants:
//!
//! - No more slots are in progress than the policy allows, including those a previous leader began.
//! - A slot has at most one old task that is still running and one new task that is starting.
//! - A new task replaces the old one, and frees its slot's share of the parallelism, only once it
//!   has *settled*: stayed running for `SETTLING_TIME` on a node that is ready.
//! - A slot that has outlasted the monitor period no longer fails the update, under any leader.
//! - An update completes only after its tasks have run for the monitor period, apart from the
//!   failures that the policy tolerates.
//! - Each step rereads its slot, so an update can be interrupted anywhere.
//! - A run handles a task event without scanning the service's tasks.

mod awaited;
pub(crate) mod metrics;
mod monitor;
mod run;
mod slot;
mod survey;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use prost_types::Timestamp;
use tokio::time::Instant;

use crate::api::task::{self, RUNNING};
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::{Now, read_tasks, update_in_batches};
use crate::services::model::rollout::{is_in_progress, policy, write_status};
use crate::services::model::tasks::lifecycle::TaskFactory;
use crate::services::model::workload::Phase;
use crate::storage::{Action, By, ReadTx, Store, StoreError, Tx};
use run::{Run, Step};
use slot::Progress;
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

        for (service_id, run) in &mut self.runs {
            let service = view.get::<Service>(service_id)?;
            if service.is_none_or(|service| !run.targets_spec_of(&service)) {
                run.supersede();
            }
            run.requeue_in_flight(now.instant);

            // Replay the current state of each tracked task in place of the events that were lost.
            for id in run.task_ids() {
                match view.get::<Task>(&id)? {
                    Some(task) => run.observe(&task, Action::Update, now.instant),
                    None => {
                        let deleted = Task {
                            id,
                            ..Task::default()
                        };
                        run.observe(&deleted, Action::Remove, now.instant);
                    }
                }
            }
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
                run.clear_in_flight();
                match (step, outcome) {
                    (_, Some(Outcome::Superseded)) => run.supersede(),
                    (Step::Status(change), _) => run.status_written(&change),
                    (step, Some(Outcome::Slot(progress))) => {
                        run.step_done(step, Some(&progress), now.instant)
                    }
                    (step, _) => run.step_done(step, None, now.instant),
                }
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
            && !run.is_finished()
            && run.targets_spec_of(&survey.service)
        {
            // Have the update write the service's status anew in two cases. If the status is
            // missing, no final status could be written. If it says "in progress" but this update
            // would write no final status, nothing would ever end that state.
            let would_stay_in_progress =
                policy::is_in_progress(&survey.service) && !run.writes_status;
            if Phase::of(&survey.service) == Phase::Pending || would_stay_in_progress {
                run.requeue_begin_status();
            }

            run.monitor_existing(&survey.up_to_date, now);
            run.add_slots(survey.outdated, survey.uncounted);
            return;
        }

        let is_resumed = was_in_progress && policy::is_in_progress(&survey.service);
        match Run::begin(survey, is_resumed, now) {
            Some(run) => self.runs.insert(service_id, run),
            None => self.runs.remove(&service_id),
        };
    }

    fn forward_to_run(&mut self, task: &Task, action: Action, now: Instant) {
        if let Some(run) = self.runs.get_mut(&task.service_id) {
            run.observe(task, action, now);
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

#[derive(Debug)]
enum Outcome {
    StatusWritten,
    Slot(Progress),
    /// The service has been changed or removed since this rolling update began.
    Superseded,
}

/// Executes the writes of rolling updates. The orchestrator calls this before it restarts tasks and
/// scales services, so that tasks created after a rollback use the restored spec.
pub(super) async fn execute(
    store: &Store,
    steps: Vec<PlannedStep>,
    factory: &TaskFactory,
) -> Result<UpdateResults, StoreError> {
    let outcomes = update_in_batches(store, steps, "update a service", |tx, step| {
        perform(tx, step, factory)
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

fn perform(
    tx: &mut Tx,
    planned: &PlannedStep,
    factory: &TaskFactory,
) -> Result<Outcome, StoreError> {
    let service = tx.get::<Service>(&planned.service.id)?;
    let Some(service) = service.filter(|service| policy::same_target(service, &planned.service))
    else {
        return Ok(Outcome::Superseded);
    };

    match &planned.step {
        Step::Slot(slot) | Step::Uncounted(slot) => {
            slot::advance(tx, &service, slot, None, factory).map(Outcome::Slot)
        }
        Step::Settled { slot, task_id } => {
            let settled = Some(task_id.as_str());
            slot::advance(tx, &service, slot, settled, factory).map(Outcome::Slot)
        }
        Step::Status(change) => {
            write_status(tx, &service, change, factory.now).map(|()| Outcome::StatusWritten)
        }
    }
}
