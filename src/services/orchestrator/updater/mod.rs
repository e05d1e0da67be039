//! Rolling updates and rollbacks of the services of one orchestrator.
//!
//! An orchestrator that finds tasks of an older spec does not replace them itself. It shows the slots of
//! each service that it has reconciled to [`Updated::survey`], and the rest happens here: so many slots
//! at a time as the service allows, a watch over the new tasks, and a pause or a way back when too many of
//! them fail. What the user sees of it is the service's `update_status`.
//!
//! [`Updates`] lives in the orchestrator's state machine and is told of every task. With each pass it sends
//! an [`UpdatePass`] along:
//!
//! 1. `plan`: [`Updates::plan`] gives the pass what is due (`next_due` says when).
//! 2. `perform`: first [`UpdatePass::run`]; then, for every service that was reconciled and its slots,
//!    [`Updated::survey`]. The starts in [`Updated::starts`] are treated like those of restarts.
//! 3. `settle`: [`Updates::settle`] takes the [`Updated`] back.
//!
//! Guarantees: never more slots under way than the policy allows, counting those that a previous leader
//! had begun; a slot is looked at again by the transaction that changes it, so that an update may be
//! interrupted anywhere and goes on from what is stored. Never looks at all tasks of a service because of
//! one of them. Bounded by the number of stored tasks of services that are being updated.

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

/// Slots that one pass works on, of all services together. The rest is left to the next pass, so that a
/// very large update does not keep restarts waiting.
const JOBS_MAX: usize = 2_000;

/// All updates under way.
#[derive(Debug, Default)]
pub struct Updates {
    runs: HashMap<String, Run>,
    by_time: BTreeSet<(Instant, String)>,
    due: HashMap<String, Instant>,
    /// What was heard of tasks since a pass began, which may have to do with what the pass does.
    heard: Option<BTreeMap<String, (String, TaskEvent)>>,
    /// Nothing has been surveyed since the state was loaded: what is under way was begun before.
    taking_over: bool,
}

impl Updates {
    /// Learns anew from a view, after events or writes may have been lost, what became of the tasks that it
    /// has an eye on. Every service is to be surveyed again afterwards.
    pub fn reload(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        self.heard = None;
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
            run.forget_outcome();
            for task_id in run.task_ids() {
                let news = match view.get::<Task>(&task_id)? {
                    Some(task) => TaskEvent::of(&task, false),
                    None => TaskEvent::of(&Task::default(), true),
                };
                run.observe(&task_id, news, now.instant);
            }
            self.refresh(&service_id, now.instant);
        }
        Ok(())
    }

    /// Hears of a change of any task.
    pub fn observe_task(&mut self, task: &Task, action: Action, now: Now) {
        let news = TaskEvent::of(task, action == Action::Remove);
        if !news.matters() {
            return;
        }
        if let Some(heard) = &mut self.heard {
            heard.insert(task.id.clone(), (task.service_id.clone(), news));
        } else {
            self.tell(&task.service_id, &task.id, news, now.instant);
        }
    }

    /// When [`Updates::plan`] has something to do.
    pub fn next_due(&self) -> Option<Instant> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Takes what is due. The pass must come back through [`Updates::settle`], even if it is empty, or
    /// [`Updates::reload`] be called.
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
            let order = Arc::new(Order {
                service: Arc::clone(&run.service),
                start_first: run.policy.start_first,
            });
            let jobs = run.take(JOBS_MAX - items.len(), now.instant);
            items.extend(jobs.into_iter().map(|job| Item {
                order: Arc::clone(&order),
                job,
            }));
            self.refresh(&service_id, now.instant);
        }
        self.heard = Some(BTreeMap::new());
        UpdatePass { items }
    }

    /// Hears what came of a pass.
    pub fn settle(&mut self, updated: Updated, now: Now) {
        let mut touched = BTreeSet::new();
        for (item, outcome) in updated.outcomes {
            let service_id = &item.order.service.id;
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
                run.all_returned();
            }
        }
        let taking_over = self.taking_over;
        self.taking_over &= updated.surveys.is_empty();
        for survey in updated.surveys {
            touched.insert(survey.service.id.clone());
            self.consider(survey, taking_over, now.instant);
        }
        for service_id in touched {
            self.refresh(&service_id, now.instant);
        }
        for (task_id, (service_id, news)) in self.heard.take().unwrap_or_default() {
            self.tell(&service_id, &task_id, news, now.instant);
        }
    }

    /// Begins a run, unless one for the same spec is under way.
    fn consider(&mut self, survey: Survey, taking_over: bool, now: Instant) {
        let service_id = survey.service.id.clone();
        if let Some(run) = self.runs.get_mut(&service_id)
            && !run.is_over()
            && run.is_for(&survey.service)
        {
            if survey.service.update_status.is_none() {
                run.announce_again();
            }
            run.take_in(survey.dirty);
            return;
        }
        let taken_over = taking_over && policy::is_under_way(&survey.service);
        match Run::begin(survey, taken_over, now) {
            Some(run) => self.runs.insert(service_id, run),
            None => self.runs.remove(&service_id),
        };
    }

    fn tell(&mut self, service_id: &str, task_id: &str, news: TaskEvent, now: Instant) {
        if let Some(run) = self.runs.get_mut(service_id) {
            run.observe(task_id, news, now);
            self.refresh(service_id, now);
        }
    }

    /// Notes when a run is due next, or that it is over.
    fn refresh(&mut self, service_id: &str, now: Instant) {
        if let Some(due) = self.due.remove(service_id) {
            self.by_time.remove(&(due, service_id.to_owned()));
        }
        if self.runs.get(service_id).is_some_and(Run::is_over) {
            self.runs.remove(service_id);
        }
        let run = self.runs.get(service_id);
        if let Some(due) = run.and_then(|run| run.next_due(now)) {
            self.due.insert(service_id.to_owned(), due);
            self.by_time.insert((due, service_id.to_owned()));
        }
    }
}

/// What all work for one service needs to know.
#[derive(Debug)]
struct Order {
    service: Arc<Service>,
    start_first: bool,
}

/// One transaction.
#[derive(Debug)]
struct Item {
    order: Arc<Order>,
    job: Job,
}

impl AsRef<str> for Item {
    fn as_ref(&self) -> &str {
        &self.order.service.id
    }
}

/// What is due, on its way through a pass.
#[derive(Debug, Default)]
pub struct UpdatePass {
    items: Vec<Item>,
}

/// What a pass has done, and what it has seen.
#[derive(Debug, Default)]
pub struct Updated {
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
    /// Does what is due. Comes before restarts and reconciliation, which then see a service that has been
    /// rolled back as it is.
    pub async fn run(self, store: &Store, maker: &TaskMaker) -> Result<Updated, StoreError> {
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
        Ok(Updated {
            starts,
            outcomes,
            surveys: Vec::new(),
        })
    }
}

impl Updated {
    /// Looks at a service that has just been reconciled, and at its slots: for each the tasks that make it
    /// count (those that are meant to run, or else the last one that has ended for good). A task that is
    /// not up to date makes an update begin, or go on.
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
    let order = &item.order;
    let service = tx.get::<Service>(&order.service.id)?;
    let Some(service) = service.filter(|service| service.spec == order.service.spec) else {
        return Ok(Outcome::Superseded);
    };
    match &item.job {
        Job::Slot(slot) | Job::Unplaced(slot) => {
            let progress = slot::advance(tx, &service, slot, order.start_first, maker)?;
            Ok(Outcome::Slot(progress))
        }
        Job::Followed(slot) => {
            let progress = slot::follow(tx, &service, slot, order.start_first)?;
            Ok(Outcome::Slot(progress))
        }
        Job::Status(change) => {
            let before = service;
            let mut service = Service::clone(&before);
            if change.apply(&mut service, maker.now) {
                let culprit = match change.culprit() {
                    Some(task_id) => tx.get::<Task>(task_id)?,
                    None => None,
                };
                if change.culprit().is_some() {
                    tell_why(&service, culprit.as_deref());
                }
                if *change != StatusChange::Begin {
                    records::note(tx, &before, &service, culprit.as_deref(), maker.now)?;
                }
                tx.update(service)?;
            }
            Ok(Outcome::Written)
        }
    }
}

/// Leaves in the log what an update has failed for: the task itself may be forgotten when somebody asks.
fn tell_why(service: &Service, task: Option<&Task>) {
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
