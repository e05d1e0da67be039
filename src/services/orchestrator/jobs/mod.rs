//! Replicated jobs: a number of tasks run to completion, so many at a time.
//!
//! Every slot of a job is to be completed once per iteration. The family keeps a [`JobProgress`] of each job, which
//! the changes of its tasks bring up to date slot by slot, so that a job costs the same for each of its
//! completions, however many there are. An update of the service begins a new iteration: what is left of the
//! old one is removed.
//!
//! Jobs with one task per node are looked after by [`super::global`].

mod progress;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tracing::{error, info};

use super::mode::{FamilyService, Orchestrator, Pass, Pending, ServiceMode};
use super::pass::{CREATIONS_MAX, Vacant, create_in_slot};
use super::stop::StopReason;
use super::task::{self, REMOVE};
use crate::api::types::service_spec::Mode;
use crate::api::types::{ReplicatedJob, Service, Task};
use crate::services::leader::reconcile::{each_in_batches, items, read};
use crate::storage::{Action, By, ReadTx, Store, StoreError};

pub use progress::{JobProgress, Slot, slot_of};

/// The leader service.
pub type JobOrchestrator = FamilyService<Jobs>;

/// The machine behind it.
pub type ReplicatedJobs = Orchestrator<Jobs>;

/// The family of replicated jobs, and how far each of them is. Bounded by the number of their tasks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Jobs {
    tallies: HashMap<String, JobProgress>,
}

impl ServiceMode for Jobs {
    const NAME: &'static str = "jobs-orchestrator";

    fn owns(service: &Service) -> bool {
        matches!(task::mode(service), Some(Mode::ReplicatedJob(_)))
    }

    /// What an agent does on its way to the end changes nothing for the slot.
    fn note_task(pending: &mut Pending, task: &Task, action: Action) {
        let moves_on = task::is_runnable(task) && !task::is_terminal(task);
        if task.job_iteration.is_some() && !(action == Action::Update && moves_on) {
            let slots = pending.slots.entry(task.service_id.clone()).or_default();
            slots.insert(task.slot);
            pending.services.insert(task.service_id.clone());
        }
    }

    fn forget(&mut self, service_id: &str) {
        self.tallies.remove(service_id);
    }

    async fn reconcile(
        store: &Store,
        pass: &mut Pass<Jobs>,
        service_id: &str,
    ) -> Result<bool, StoreError> {
        let changed = pass.pending.slots.remove(service_id).unwrap_or_default();
        let known = pass.family.tallies.remove(service_id);
        let service = store.view(|view| view.get::<Service>(service_id))?;
        let Some(service) = service else {
            return Ok(false);
        };
        let Some(Mode::ReplicatedJob(job)) = task::mode(&service) else {
            return Ok(false);
        };
        let iteration = task::iteration(&service).unwrap_or_default().index;
        let mut tally = match known.filter(|tally| tally.iteration() == iteration) {
            Some(mut tally) => {
                recount(store, pass, &service, &mut tally, changed).await?;
                tally
            }
            None => begin_iteration(store, pass, &service).await?,
        };
        let unfinished = fill(store, pass, &service, job, &mut tally).await?;
        pass.family.tallies.insert(service.id.clone(), tally);
        Ok(unfinished)
    }
}

/// Counts a job's slots, and removes what other iterations have left.
async fn begin_iteration(
    store: &Store,
    pass: &mut Pass<Jobs>,
    service: &Arc<Service>,
) -> Result<JobProgress, StoreError> {
    let iteration = task::iteration(service).unwrap_or_default().index;
    let id = service.id.clone();
    let (mut tally, outlived) = read(store, move |view| survey(view, id, iteration)).await?;
    if !outlived.is_empty() {
        info!(
            service = service.id,
            iteration,
            count = outlived.len(),
            "removing tasks of other iterations of a job"
        );
        each_in_batches(
            store,
            outlived,
            "remove a task of another iteration",
            |tx, id| task::raise_desired(tx, id, REMOVE, &StopReason::NextIteration),
        )
        .await?;
    }
    let unclear = tally.take_unclear();
    recount(store, pass, service, &mut tally, unclear).await?;
    Ok(tally)
}

/// Reads no more of a task than its states: what needs a closer look is left unclear.
fn survey(
    view: &ReadTx,
    service_id: String,
    iteration: u64,
) -> Result<(JobProgress, Vec<String>), StoreError> {
    let mut tally = JobProgress::new(iteration);
    let mut outlived = Vec::new();
    for (id, digest) in view.task_digests(By::ServiceId(service_id))? {
        if digest.job_iteration == Some(iteration) {
            tally.note(digest.slot, digest.desired_state, digest.state);
        } else if digest.desired_state < REMOVE {
            outlived.push(id.to_string());
        }
    }
    Ok((tally, outlived))
}

/// Looks at slots again.
async fn recount(
    store: &Store,
    pass: &mut Pass<Jobs>,
    service: &Arc<Service>,
    tally: &mut JobProgress,
    slots: BTreeSet<u64>,
) -> Result<(), StoreError> {
    if slots.is_empty() {
        return Ok(());
    }
    let service_id = service.id.clone();
    let tasks = read(store, move |view| {
        let in_slot = |slot| {
            let service_id = service_id.clone();
            let tasks = view.find::<Task>(By::Slot { service_id, slot })?;
            Ok::<_, StoreError>((slot, tasks))
        };
        slots
            .into_iter()
            .map(in_slot)
            .collect::<Result<BTreeMap<_, _>, _>>()
    });
    for (slot, tasks) in tasks.await? {
        tally.set(slot, slot_of(&tasks, service, &mut pass.history));
    }
    Ok(())
}

/// Creates tasks in the lowest free slots, as many as may run now. `true` if that is more than one pass
/// allows.
async fn fill(
    store: &Store,
    pass: &Pass<Jobs>,
    service: &Arc<Service>,
    job: &ReplicatedJob,
    tally: &mut JobProgress,
) -> Result<bool, StoreError> {
    let wanted = match tally.vacancies(job) {
        Ok(wanted) => wanted,
        Err(failure) => {
            error!(
                service = service.id,
                %failure,
                "the job is left alone; update it to begin a new iteration"
            );
            return Ok(false);
        }
    };
    if wanted == 0 {
        return Ok(false);
    }
    info!(
        service = service.id,
        count = wanted,
        "creating tasks of a job"
    );
    let mut batch = store.batch();
    let free = tally.free_slots(wanted.min(CREATIONS_MAX));
    let vacant = free.into_iter().map(|slot| Vacant {
        service_id: &service.id,
        slot,
    });
    let vacant: Vec<Vacant<'_>> = vacant.collect();
    let created = items(
        &mut batch,
        "create a task of a job",
        &vacant,
        |tx, vacant| create_in_slot(tx, service, vacant.slot, &pass.maker),
    );
    let created = created.await?;
    let any = created.iter().any(Option::is_some);
    for (vacant, created) in vacant.iter().zip(created) {
        tally.set(vacant.slot, created.map(|()| Slot::Active));
    }
    batch.commit().await?;
    Ok(any && wanted > CREATIONS_MAX)
}
