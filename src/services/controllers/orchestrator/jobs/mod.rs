//! Replicated jobs, which run a number of tasks to completion with limited concurrency.
//!
//! A job has one numbered *slot* per required completion, and each run of the job is an
//! *iteration*. Each slot must complete once per iteration. `JobProgress` is updated incrementally,
//! so the cost per completion does not depend on the size of the job. Updating a job that has no
//! schedule normally starts a new iteration and removes the tasks of the previous one.
//!
//! Global jobs are in `global`. The `schedule` module starts the iterations of cron-like jobs, and
//! `release` starts those of the jobs that run a release command before a rollout.

mod progress;
mod release;
pub(crate) mod run;
pub(crate) mod schedule;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use prost_types::Timestamp;
use tracing::{error, info};

use super::mode::{Pass, Pending, ServiceMode};
use super::pass::{CREATIONS_MAX, create_in_slots, suspend_tasks};
use super::reconciler::Orchestrator;
use crate::api::task::{self, READY, REMOVE};
use crate::api::types::service_spec::Mode;
use crate::api::types::{Cluster, Node, ReplicatedJob, Service, Task};
use crate::services::leader::reconcile::{read, update_in_batches};
use crate::services::model::rollout::is_outdated;
use crate::services::model::slot::{StopCause, stop_task};
use crate::services::model::workload::{Goal, Workload, iteration};
use crate::storage::{Action, Batch, By, ReadTx, Store, StoreError, Tx};

pub(super) use progress::slot_state;
use progress::{JobProgress, SlotState};

/// The control loop that runs replicated jobs.
pub(crate) type JobOrchestrator = Orchestrator<JobMode>;

/// The replicated job mode, with the progress of each job by service ID.
#[derive(Debug, Default)]
pub(crate) struct JobMode {
    progress: HashMap<String, JobProgress>,
    /// The spec version at which each scheduled job was last searched for outdated, unstarted
    /// tasks.
    checked_specs: HashMap<String, u64>,
}

impl ServiceMode for JobMode {
    const NAME: &'static str = "jobs-orchestrator";

    fn owns(service: &Service) -> bool {
        matches!(service.spec().mode, Some(Mode::ReplicatedJob(_)))
    }

    /// Queues the task's slot so that its state is recomputed. An update to a task that is still in
    /// progress cannot change that state, and is ignored.
    fn queue_for_task(pending: &mut Pending, task: &Task, action: Action) {
        let in_progress = task::is_runnable(task) && !task::is_terminal(task);
        if task.job_iteration.is_some() && !(action == Action::Update && in_progress) {
            let slots = pending.slots.entry(task.service_id.clone()).or_default();
            slots.insert(task.slot);
            pending.services.insert(task.service_id.clone());
        }
    }

    fn forget(&mut self, service_id: &str) {
        self.progress.remove(service_id);
        self.checked_specs.remove(service_id);
    }

    async fn reconcile(
        store: &Store,
        _batch: &mut Batch,
        pass: &mut Pass<JobMode>,
        service_id: &str,
    ) -> Result<(), StoreError> {
        let changed_slots = pass.pending.slots.remove(service_id).unwrap_or_default();
        let cached = pass.mode.progress.remove(service_id);
        let Some(service) = store.view(|view| view.get::<Service>(service_id))? else {
            return Ok(());
        };

        let Workload { mode, goal, .. } = Workload::of(&service);
        let job = match (&mode, goal) {
            (Some(Mode::ReplicatedJob(job)), Goal::Run | Goal::Held) => job,
            (Some(Mode::ReplicatedJob(_)), Goal::Idle | Goal::Stopped) => {
                return stop_unwanted_tasks(store, &service, pass.factory.now).await;
            }
            _ => return Ok(()),
        };

        // Updating a scheduled job starts no new iteration, so look for tasks of the old revision.
        // That scans all tasks, so do it only once per revision.
        let spec_version = service.spec_version.unwrap_or_default().index;
        if task::schedule(&service).is_some()
            && pass.mode.checked_specs.get(service_id) != Some(&spec_version)
        {
            stop_unwanted_tasks(store, &service, pass.factory.now).await?;
            pass.mode
                .checked_specs
                .insert(service.id.clone(), spec_version);
        }

        // Only a new iteration needs a full scan. Otherwise reread just the slots that changed.
        let iteration = iteration(&service).unwrap_or_default().index;
        let mut progress = match cached.filter(|progress| progress.iteration() == iteration) {
            Some(mut progress) => {
                refresh_slots(store, pass, &service, &mut progress, changed_slots).await?;
                progress
            }
            None => load_iteration(store, pass, &service).await?,
        };

        fill_slots(store, pass, &service, job, &mut progress).await?;
        pass.mode.progress.insert(service.id.clone(), progress);
        Ok(())
    }
}

/// Stops the tasks that a job or a stopped service no longer needs:
///
/// - all tasks of a stopped service;
/// - the tasks that remain after a job's run has ended, for example at its deadline;
/// - the unstarted tasks of a scheduled job that have an old revision. Updating such a job starts
///   no new run, so a task that cannot start would otherwise block the schedule forever.
pub(super) async fn stop_unwanted_tasks(
    store: &Store,
    service: &Arc<Service>,
    now: Timestamp,
) -> Result<(), StoreError> {
    match Workload::of(service).goal {
        Goal::Stopped => return suspend_tasks(store, service, now).await,
        Goal::Run | Goal::Held if task::schedule(service).is_none() => return Ok(()),
        Goal::Run | Goal::Held | Goal::Idle => {}
    }

    let job = Arc::clone(service);
    let task_ids = read(store, move |view| {
        let mut task_ids = Vec::new();
        view.each::<Task>(By::ServiceId(job.id.clone()), |task| {
            if is_unwanted(task, &job) {
                task_ids.push(task.id.clone());
            }
        })?;
        Ok(task_ids)
    })
    .await?;

    update_in_batches(store, task_ids, "stop a task of a job", |tx, id| {
        stop_if_unwanted(tx, id, service)
    })
    .await?;
    Ok(())
}

fn is_unwanted(task: &Task, job: &Service) -> bool {
    if !task::is_runnable(task) || task::is_terminal(task) {
        return false;
    }

    // `job` may be stale. Leave a task alone if it belongs to a run that started after the read.
    if task.job_iteration.unwrap_or_default().index > iteration(job).unwrap_or_default().index {
        return false;
    }

    !Workload::of(job).goal.has_tasks()
        || (task::observed_state(task) <= READY && is_outdated(job, task, None))
}

fn stop_if_unwanted(tx: &mut Tx, id: &str, job: &Service) -> Result<(), StoreError> {
    let Some(task) = tx.get::<Task>(id)?.filter(|task| is_unwanted(task, job)) else {
        return Ok(());
    };

    if !Workload::of(job).goal.has_tasks() {
        return stop_task(tx, id, StopCause::Deadline);
    }

    if !task::is_placed(&task) {
        return tx.delete::<Task>(id);
    }

    // A disconnected node may have started the task without reporting that yet, so leave it alone.
    let node = tx.get::<Node>(&task.node_id)?;
    if node.is_some_and(|node| task::is_ready(&node)) {
        stop_task(tx, id, StopCause::Unwanted)?;
    }
    Ok(())
}

/// Loads the progress of the current iteration, and marks expired tasks for removal.
async fn load_iteration(
    store: &Store,
    pass: &mut Pass<JobMode>,
    service: &Arc<Service>,
) -> Result<JobProgress, StoreError> {
    let iteration = iteration(service).unwrap_or_default().index;
    let job = Arc::clone(service);
    let cluster = pass.factory.cluster.clone();
    let (mut progress, stale_task_ids) =
        read(store, move |view| scan(view, &job, cluster.as_deref())).await?;

    if !stale_task_ids.is_empty() {
        info!(
            service = service.id,
            name = service.spec().annotations().name,
            iteration,
            count = stale_task_ids.len(),
            "removing tasks of other iterations of a job"
        );
        let action = "remove a task of another iteration";
        update_in_batches(store, stale_task_ids, action, |tx, id| {
            stop_task(tx, id, StopCause::EarlierRun)
        })
        .await?;
    }

    // If all tasks of a slot were stopped without completing, the restart policy decides whether
    // the slot gets another task.
    let undecided_slots = progress.take_undecided();
    refresh_slots(store, pass, service, &mut progress, undecided_slots).await?;
    Ok(progress)
}

/// Returns true if a task of another iteration must be marked for removal. A scheduled job keeps
/// the finished or stopped tasks of as many runs as the cluster's history limit, the current one
/// included.
pub(super) fn is_expired(task: &Task, service: &Service, cluster: Option<&Cluster>) -> bool {
    let limit = cluster.map_or(0, |cluster| {
        cluster.spec().orchestration().task_history_retention_limit
    });

    let current = iteration(service).unwrap_or_default().index;
    let age = current.saturating_sub(task.job_iteration.unwrap_or_default().index);
    let is_kept = task::schedule(service).is_some()
        && (task::is_terminal(task) || !task::is_runnable(task))
        && !u64::try_from(limit).is_ok_and(|limit| age >= limit);
    task.desired_state < REMOVE && !is_kept
}

/// Builds the progress of the current iteration. Also returns the IDs of the expired tasks.
fn scan(
    view: &ReadTx,
    service: &Service,
    cluster: Option<&Cluster>,
) -> Result<(JobProgress, Vec<String>), StoreError> {
    let iteration = iteration(service).unwrap_or_default().index;
    let mut progress = JobProgress::new(iteration);
    let mut stale_task_ids = Vec::new();
    view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
        if task.job_iteration.map(|version| version.index) == Some(iteration) {
            progress.record_task(task.slot, task.desired_state, task.status().state);
        } else if is_expired(task, service, cluster) {
            stale_task_ids.push(task.id.clone());
        }
    })?;
    Ok((progress, stale_task_ids))
}

/// Rereads the tasks of these completion indexes of a job, and records whether each index is
/// active, complete, failed or free.
async fn refresh_slots(
    store: &Store,
    pass: &mut Pass<JobMode>,
    service: &Arc<Service>,
    progress: &mut JobProgress,
    slots: BTreeSet<u64>,
) -> Result<(), StoreError> {
    if slots.is_empty() {
        return Ok(());
    }

    let service_id = service.id.clone();
    let tasks = read(store, move |view| {
        let mut tasks = Vec::new();
        for slot in slots {
            let service_id = service_id.clone();
            tasks.push((slot, view.find::<Task>(By::Slot { service_id, slot })?));
        }
        Ok(tasks)
    })
    .await?;

    for (slot, tasks) in tasks {
        progress.set(slot, slot_state(&tasks, service, &pass.history));
    }
    Ok(())
}

/// Creates tasks in the lowest free slots, up to the concurrency limit.
async fn fill_slots(
    store: &Store,
    pass: &mut Pass<JobMode>,
    service: &Arc<Service>,
    job: &ReplicatedJob,
    progress: &mut JobProgress,
) -> Result<(), StoreError> {
    let count = match progress.tasks_to_create(job) {
        Ok(0) => return Ok(()),
        Ok(count) => count,
        Err(error) => {
            error!(
                service = service.id, name = service.spec().annotations().name,
                %error,
                "skipping inconsistent job; update it to start a new iteration"
            );
            return Ok(());
        }
    };

    info!(
        service = service.id,
        name = service.spec().annotations().name,
        count,
        "creating tasks of a job"
    );

    let mut batch = store.batch();
    let free = progress.lowest_free_slots(count.min(CREATIONS_MAX));
    let filled = create_in_slots(&mut batch, service, &free, &pass.factory).await?;
    if !filled.is_empty() && count > CREATIONS_MAX {
        pass.pending.services.insert(service.id.clone());
    }

    for slot in filled {
        progress.set(slot, Some(SlotState::Active));
    }
    batch.commit().await
}
