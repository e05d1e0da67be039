//! The job that runs a service's release command; see [`crate::api::release`].
//!
//! Each of its tasks is an *attempt*. An attempt is prepared like any replacement, and then waits
//! for its *turn*, because two migrations of one stack usually change the same database.

pub(crate) mod spec;

use std::sync::Arc;

use super::facts::{StopKind, TaskFacts};
use super::tasks::lifecycle;
use super::workload::{Goal, Workload, is_stale_iteration};
use crate::api::naming::STACK_LABEL;
use crate::api::release::{STACK_INDEX, is_attempt, job_name, owner_id};
use crate::api::task;
use crate::api::types::{Annotations, Node, Service, Task};
use crate::storage::{By, Source, StoreError};

/// Number of tasks above which a removed service is not searched for attempts.
const JOB_TASKS_MAX: u64 = 16;

/// Returns the job that a service owns.
pub(crate) fn job_of(
    source: &impl Source,
    owner: &Service,
) -> Result<Option<Arc<Service>>, StoreError> {
    let name = job_name(&owner.spec().annotations().name);
    let job = source.find::<Service>(By::Name(name))?.pop();
    Ok(job.filter(|job| owner_id(job.spec().annotations()) == Some(owner.id.as_str())))
}

/// Returns the owner of the job with these annotations.
pub(crate) fn owner_of(
    source: &impl Source,
    job: &Annotations,
) -> Result<Option<Arc<Service>>, StoreError> {
    owner_id(job).map_or(Ok(None), |id| source.get::<Service>(id))
}

/// Returns true if the owner waits for the job's current run. A newer update, a rollback or a stop
/// ends that.
pub(crate) fn is_awaited(job: &Service, owner: &Service) -> bool {
    let Workload { goal, hold, .. } = Workload::of(owner);
    goal == Goal::Held && hold == job.spec_version.map(|it| it.index)
}

/// Returns the attempts of the job's current run.
pub(crate) fn attempts(source: &impl Source, job: &Service) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut tasks = source.find::<Task>(By::ServiceId(job.id.clone()))?;
    tasks.retain(|task| !is_stale_iteration(task, job));
    Ok(tasks)
}

/// Returns the job's attempt that has been told to start, and is not known to have ended.
pub(crate) fn started_attempt(
    source: &impl Source,
    job: &Service,
) -> Result<Option<Arc<Task>>, StoreError> {
    for task in attempts(source, job)? {
        if may_be_running(source, &task)? {
            return Ok(Some(task));
        }
    }
    Ok(None)
}

/// Returns the attempt that has the turn in the job's stack. That of a removed job keeps it until
/// it has stopped, as when a stack is removed and deployed again.
pub(crate) fn turn_holder(
    source: &impl Source,
    job: &Service,
) -> Result<Option<Arc<Task>>, StoreError> {
    let Some(stack) = job.spec().annotations().labels.get(STACK_LABEL) else {
        return Ok(None);
    };
    let jobs = source.find::<Service>(By::Custom {
        index: STACK_INDEX.to_owned(),
        value: stack.clone(),
    })?;
    let mut ids = Vec::from_iter(jobs.iter().map(|job| job.id.as_str()));
    for id in source.removed_service_ids() {
        if source.task_counts(id).total() <= JOB_TASKS_MAX {
            ids.push(id);
        }
    }
    for id in ids {
        for task in source.find::<Task>(By::ServiceId(id.to_owned()))? {
            if is_attempt(&task)
                && task.service_annotations().labels.get(STACK_LABEL) == Some(stack)
                && may_be_running(source, &task)?
            {
                return Ok(Some(task));
            }
        }
    }
    Ok(None)
}

/// Returns true if the job's run needs another attempt. A node that was given up may yet report
/// that an earlier one has succeeded.
pub(crate) fn needs_attempt(source: &impl Source, job: &Service) -> Result<bool, StoreError> {
    let owner = owner_of(source, job.spec().annotations())?;
    Ok(owner.is_some_and(|owner| is_awaited(job, &owner))
        && Workload::of(job).goal.has_tasks()
        && !has_succeeded(source, job)?)
}

/// Returns true if an attempt of the job's current run has succeeded.
pub(crate) fn has_succeeded(source: &impl Source, job: &Service) -> Result<bool, StoreError> {
    Ok(attempts(source, job)?
        .iter()
        .any(|task| task::is_completed_job_task(task)))
}

/// A cancelled attempt was never told to start, so nothing need wait for its node to confirm its
/// end.
fn may_be_running(source: &impl Source, attempt: &Task) -> Result<bool, StoreError> {
    let node = source.get::<Node>(&attempt.node_id)?;
    Ok(lifecycle::may_be_running(attempt, node.as_deref())
        && TaskFacts::stop(attempt) != Some(StopKind::Cancelled))
}
