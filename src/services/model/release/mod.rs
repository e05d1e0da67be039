//! The job that runs a service's release command; see [`crate::api::release`].
//!
//! The service with the command is the job's owner, and each task of the job is one attempt to run
//! the command. An attempt is prepared like any replacement. It then waits until no other release
//! command of its stack is running, because two migrations usually change the same database.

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

/// Number of tasks above which a removed service is not searched for a running release command.
const JOB_TASKS_MAX: u64 = 16;

/// Returns the job that runs a service's release command.
pub(crate) fn job_of(
    source: &impl Source,
    owner: &Service,
) -> Result<Option<Arc<Service>>, StoreError> {
    let name = job_name(&owner.spec().annotations().name);
    let job = source.find::<Service>(By::Name(name))?.pop();
    Ok(job.filter(|job| owner_id(job.spec().annotations()) == Some(owner.id.as_str())))
}

/// Returns the service whose release command the job with these annotations runs.
pub(crate) fn owner_of(
    source: &impl Source,
    job: &Annotations,
) -> Result<Option<Arc<Service>>, StoreError> {
    owner_id(job).map_or(Ok(None), |id| source.get::<Service>(id))
}

/// Returns true if the service `owner` is waiting for the current run of its release command `job`.
/// A newer update, a rollback or a stop ends that wait.
pub(crate) fn is_awaited(job: &Service, owner: &Service) -> bool {
    let Workload { goal, hold, .. } = Workload::of(owner);
    goal == Goal::Held && hold == job.spec_version.map(|version| version.index)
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

/// Returns a task of any release command in the job's stack that may be running. The task of a
/// removed job counts until it has stopped, as when a stack is removed and deployed again.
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
    let mut ids: Vec<&str> = jobs.iter().map(|job| job.id.as_str()).collect();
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

/// Returns true if the job's run still needs an attempt. That can change while an attempt waits: a
/// down node may return, and report that an earlier attempt has succeeded.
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

/// Returns true if an attempt may be running. A cancelled attempt was never told to start, so there
/// is no need to wait for its node to confirm the end.
fn may_be_running(source: &impl Source, attempt: &Task) -> Result<bool, StoreError> {
    let node = source.get::<Node>(&attempt.node_id)?;
    Ok(lifecycle::may_be_running(attempt, node.as_deref())
        && TaskFacts::stop(attempt) != Some(StopKind::Cancelled))
}
