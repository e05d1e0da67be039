//! Rolling updates and rollbacks.
//!
//! After reconciling a service, the orchestrator passes its slots to [`UpdateResults::survey`].
//! Outdated slots start a [`Run`], which replaces them a few at a time, monitors the new tasks and
//! records the outcome in the service's `update_status`. In each orchestrator pass,
//! [`Updates::plan`] takes the due steps, [`UpdatePass::run`] executes them and [`Updates::settle`]
//! receives the results.
//!
//! Invariants:
//!
//! - No more slots are in progress than the policy allows, including those a previous leader began.
//! - A slot has at most one serving task and one candidate.
//! - An update completes only after its tasks have run for the monitor period, apart from the
//!   failures that the policy tolerates.
//! - Each step rereads its slot, so an update can be interrupted anywhere.
//! - A task event never causes a scan of the service's tasks.

mod dirty;
mod metrics;
mod policy;
pub mod records;
mod run;
pub mod slot;
mod status;
mod survey;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tokio::time::Instant;
use tracing::warn;

use super::delays::DelayedStart;
use super::task::TaskMaker;
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::{Now, each_in_batches, read};
use crate::storage::{Action, ReadTx, Store, StoreError, Tx};
use run::{Job, Run, TaskEvent};
use slot::Progress;
use status::StatusChange;
use survey::Survey;

pub use dirty::is_dirty;
pub use policy::{Policy, is_busy, is_rolling_back};

/// Maximum number of steps per pass, so that a large update does not delay restarts.
const JOBS_MAX: usize = 2_000;

/// All updates in progress.
#[derive(Debug, Default)]
pub struct Updates {
    runs: HashMap<String, Run>,
    by_time: BTreeSet<(Instant, String)>,
    due: HashMap<String, Instant>,
    /// Task events buffered during a pass, since they may refer to tasks that the pass creates.
    buffered: Option<BTreeMap<String, (String, TaskEvent)>>,
    /// No service has been surveyed since the last load, so updates in progress are inherited.
    taking_over: bool,
}

impl Updates {
    /// Rereads all tracked tasks after events or write results may have been lost. The caller must
    /// then survey every service again.
    pub fn reload(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.buffered = None;
        self.taking_over = true;
        let service_ids: Vec<String> = self.runs.keys().cloned().collect();
        for service_id in service_ids {
            let service = view.get::<Service>(&service_id)?;
            let Some(run) = self.runs.get_mut(&service_id) else {
                continue;
            };
            if service.is_none_or(|service| !run.is_for(&service)) {
                run.supersede();
            }
            run.requeue_in_flight();
            for task_id in run.task_ids() {
                let event = match view.get::<Task>(&task_id)? {
                    Some(task) => TaskEvent::of(&task, false),
                    None => TaskEvent::of(&Task::default(), true),
                };
                run.observe(&task_id, event, now.instant);
            }
            self.refresh(&service_id, now.instant);
        }
        Ok(())
    }

    /// Handles a task event.
    pub fn observe_task(&mut self, task: &Task, action: Action, now: Now) {
        let event = TaskEvent::of(task, action == Action::Remove);
        if !event.matters() {
            return;
        }
        if let Some(buffered) = &mut self.buffered {
            buffered.insert(task.id.clone(), (task.service_id.clone(), event));
        } else {
            self.deliver(&task.service_id, &task.id, event, now.instant);
        }
    }

    /// Returns the time at which [`Updates::plan`] next has work.
    pub fn next_due(&self) -> Option<Instant> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Takes the due steps. Must be followed by [`Updates::settle`] or [`Updates::reload`], even if
    /// there are none.
    pub fn plan(&mut self, now: Now) -> UpdatePass {
        let due = self
            .by_time
            .iter()
            .take_while(|(due, _)| *due <= now.instant);
        let due: Vec<String> = due.map(|(_, service_id)| service_id.clone()).collect();
        let mut items = Vec::new();
        for service_id in due {
            if items.len() >= JOBS_MAX {
                break;
            }
            let Some(run) = self.runs.get_mut(&service_id) else {
                continue;
            };
            let target = Arc::new(Target {
                service: Arc::clone(&run.service),
                start_first: run.policy.start_first,
            });
            let jobs = run.take(JOBS_MAX - items.len(), now.instant);
            items.extend(jobs.into_iter().map(|job| Item {
                target: Arc::clone(&target),
                job,
            }));
            self.refresh(&service_id, now.instant);
        }
        self.buffered = Some(BTreeMap::new());
        UpdatePass { items }
    }

    /// Applies the results of a pass.
    pub fn settle(&mut self, updated: UpdateResults, now: Now) {
        let mut touched = BTreeSet::new();
        for (item, outcome) in updated.outcomes {
            let service_id = &item.target.service.id;
            if let Some(run) = self.runs.get_mut(service_id) {
                match (item.job, outcome) {
                    (_, Some(Outcome::Superseded)) => run.supersede(),
                    (Job::Status(change), _) => run.status_written(&change),
                    (job, outcome) => {
                        run.job_done(
                            job,
                            outcome.as_ref().and_then(Outcome::progress),
                            now.instant,
                        );
                    }
                }
            }
            touched.insert(service_id.clone());
        }
        for service_id in &touched {
            if let Some(run) = self.runs.get_mut(service_id) {
                run.clear_in_flight();
            }
        }
        let taking_over = self.taking_over;
        self.taking_over &= updated.surveys.is_empty();
        for survey in updated.surveys {
            touched.insert(survey.service.id.clone());
            self.apply_survey(survey, taking_over, now.instant);
        }
        for service_id in touched {
            self.refresh(&service_id, now.instant);
        }
        for (task_id, (service_id, event)) in self.buffered.take().unwrap_or_default() {
            self.deliver(&service_id, &task_id, event, now.instant);
        }
    }

    /// Starts a run, unless one is in progress for the same spec.
    fn apply_survey(&mut self, survey: Survey, taking_over: bool, now: Instant) {
        let service_id = survey.service.id.clone();
        if let Some(run) = self.runs.get_mut(&service_id)
            && !run.is_finished()
            && run.is_for(&survey.service)
        {
            if survey.service.update_status.is_none() {
                run.announce_again();
            }
            run.add_slots(survey.dirty);
            return;
        }
        let taken_over = taking_over && policy::is_in_progress(&survey.service);
        match Run::begin(survey, taken_over, now) {
            Some(run) => self.runs.insert(service_id, run),
            None => self.runs.remove(&service_id),
        };
    }

    fn deliver(&mut self, service_id: &str, task_id: &str, event: TaskEvent, now: Instant) {
        if let Some(run) = self.runs.get_mut(service_id) {
            run.observe(task_id, event, now);
            self.refresh(service_id, now);
        }
    }

    /// Reschedules a run, or removes it if it has finished.
    fn refresh(&mut self, service_id: &str, now: Instant) {
        if let Some(due) = self.due.remove(service_id) {
            self.by_time.remove(&(due, service_id.to_owned()));
        }
        if self.runs.get(service_id).is_some_and(Run::is_finished) {
            self.runs.remove(service_id);
        }
        let run = self.runs.get(service_id);
        if let Some(due) = run.and_then(|run| run.next_due(now)) {
            self.due.insert(service_id.to_owned(), due);
            self.by_time.insert((due, service_id.to_owned()));
        }
    }
}

/// The parameters shared by the steps of one run.
#[derive(Debug)]
struct Target {
    service: Arc<Service>,
    start_first: bool,
}

/// One transaction.
#[derive(Debug)]
struct Item {
    target: Arc<Target>,
    job: Job,
}

impl AsRef<str> for Item {
    fn as_ref(&self) -> &str {
        &self.target.service.id
    }
}

/// The update steps of one pass.
#[derive(Debug, Default)]
pub struct UpdatePass {
    items: Vec<Item>,
}

/// The step results and surveys of one pass.
#[derive(Debug, Default)]
pub struct UpdateResults {
    /// Replacements that were created and now wait for their predecessors.
    pub starts: Vec<DelayedStart>,
    outcomes: Vec<(Item, Option<Outcome>)>,
    surveys: Vec<Survey>,
}

#[derive(Debug)]
enum Outcome {
    Written,
    Slot(Progress),
    /// The service has changed or gone since the run began.
    Superseded,
}

impl Outcome {
    fn progress(&self) -> Option<&Progress> {
        match self {
            Outcome::Slot(progress) => Some(progress),
            Outcome::Written | Outcome::Superseded => None,
        }
    }
}

impl UpdatePass {
    /// Executes the steps. Runs before restarts and scaling, so that these see the result of a
    /// rollback.
    pub async fn run(self, store: &Store, maker: &TaskMaker) -> Result<UpdateResults, StoreError> {
        let mut outcomes = each_in_batches(store, self.items, "update a service", |tx, item| {
            perform(tx, item, maker)
        })
        .await?;
        let mut starts = Vec::new();
        for (_, outcome) in &mut outcomes {
            if let Some(Outcome::Slot(Progress::Awaits { start, .. })) = outcome {
                starts.extend(start.take());
            }
        }
        Ok(UpdateResults {
            starts,
            outcomes,
            surveys: Vec::new(),
        })
    }
}

impl UpdateResults {
    /// Checks a reconciled service for outdated tasks. `slots` holds the occupants of each slot.
    pub async fn survey(
        &mut self,
        store: &Store,
        service: &Arc<Service>,
        slots: Vec<Vec<Arc<Task>>>,
    ) -> Result<(), StoreError> {
        let service = Arc::clone(service);
        let survey = read(store, move |view| survey::survey(view, service, slots)).await?;
        self.surveys.push(survey);
        Ok(())
    }
}

fn perform(tx: &mut Tx, item: &Item, maker: &TaskMaker) -> Result<Outcome, StoreError> {
    let target = &item.target;
    let service = tx.get::<Service>(&target.service.id)?;
    let Some(service) = service.filter(|service| service.spec == target.service.spec) else {
        return Ok(Outcome::Superseded);
    };
    match &item.job {
        Job::Slot(slot) | Job::Unplaced(slot) => {
            let progress = slot::advance(tx, &service, slot, target.start_first, maker)?;
            Ok(Outcome::Slot(progress))
        }
        Job::Followed(slot) => {
            let progress = slot::follow(tx, &service, slot, target.start_first)?;
            Ok(Outcome::Slot(progress))
        }
        Job::Status(change) => {
            let before = service;
            let mut service = Service::clone(&before);
            if change.apply(&mut service, maker.now) {
                let failed_task = match change.failed_task() {
                    Some(task_id) => tx.get::<Task>(task_id)?,
                    None => None,
                };
                if change.failed_task().is_some() {
                    log_failure(&service, failed_task.as_deref());
                }
                if *change != StatusChange::Begin {
                    records::note(tx, &before, &service, failed_task.as_deref(), maker.now)?;
                }
                tx.update(service)?;
            }
            Ok(Outcome::Written)
        }
    }
}

/// Logs the failure that ended an update, since the task may be reaped before it is inspected.
fn log_failure(service: &Service, task: Option<&Task>) {
    let update = service.update_status.clone().unwrap_or_default();
    let status = task.and_then(|task| task.status.clone());
    let status = status.unwrap_or_default();
    warn!(
        service = service.id,
        node = task.map_or("", |task| &task.node_id),
        state = status.state().as_str_name(),
        reason = status.err,
        "{}",
        update.message
    );
}
