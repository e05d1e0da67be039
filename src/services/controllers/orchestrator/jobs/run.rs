//! The status of a job's current run, as its tasks show it.

use std::collections::HashMap;
use std::sync::Arc;

use crate::api::naming::short_task_name;
use crate::api::task::{self, ASSIGNED, COMPLETE, FAILED, RUNNING};
use crate::api::types::service_spec::Mode;
use crate::api::types::{Node, Service, Task};
use crate::services::model::tasks::eligibility::{Eligibility, NodeRequirements};
use crate::services::model::tasks::failures;
use crate::services::model::tasks::lifecycle::{
    SlotKey, is_started_job_on_down_node, may_be_running,
};
use crate::services::model::workload::{Workload, is_stale_iteration};
use crate::storage::{By, Source, StoreError};

/// The status of a job's current run.
pub(crate) enum RunStatus {
    /// The job is idle, and none of its tasks may be running.
    Idle,
    /// A task may be running, or the orchestrator will create one.
    Running,
    /// No task is running, and some wait for a node.
    Unplaced,
    /// `failure` says why the run has failed, and is empty if every slot has completed.
    Ended { failure: String },
}

/// The task that determines each slot's result, by slot number and node ID.
type SlotResults<'a> = HashMap<(u64, String), &'a Arc<Task>>;

/// Returns the results of the current run. A slot's result is that of its completed task, or else
/// that of its newest task.
fn slot_results<'a>(job: &Service, tasks: &'a [Arc<Task>]) -> SlotResults<'a> {
    let mut current = Vec::from_iter(tasks.iter().filter(|task| !is_stale_iteration(task, job)));
    current.sort_by_key(|task| (task::is_completed_job_task(task), task::creation_key(task)));

    let mut slots = SlotResults::new();
    for task in current {
        let key = SlotKey::of(task, job);
        slots.insert((key.slot, key.node_id), task);
    }
    slots
}

/// Determines the status of a job's current run from its tasks.
pub(crate) fn run_status(source: &impl Source, job: &Service) -> Result<RunStatus, StoreError> {
    let workload = Workload::of(job);

    // Try the task counters first. This is polled every second, and a long run has many tasks.
    let is_on_node = |state: i32| (ASSIGNED..=RUNNING).contains(&state);
    let counts = source.task_counts(&job.id);
    if counts.sum(|desired, state| is_active(desired, state) && state >= ASSIGNED) > 0 {
        return Ok(RunStatus::Running);
    }
    if counts.sum(is_active) > 0 {
        return Ok(RunStatus::Unplaced);
    }
    if !workload.goal.has_tasks() && counts.sum(|_, state| is_on_node(state)) == 0 {
        return Ok(RunStatus::Idle);
    }

    let tasks = source.find::<Task>(By::ServiceId(job.id.clone()))?;
    for task in &tasks {
        if is_active(task.desired_state, task::observed_state(task))
            || may_be_running(task, source.get::<Node>(&task.node_id)?.as_deref())
        {
            return Ok(RunStatus::Running);
        }
    }

    if !workload.goal.has_tasks() {
        return Ok(RunStatus::Idle);
    }
    let slots = slot_results(job, &tasks);
    if !needs_no_new_task(source, job, &slots)? {
        return Ok(RunStatus::Running);
    }
    Ok(RunStatus::Ended {
        failure: describe_failure(job, slots),
    })
}

/// Returns a task on a down node, if only such tasks keep the job's run from going on: all other
/// slots have a result, or wait because these tasks use up the job's concurrency.
pub(super) fn blocking_task(
    source: &impl Source,
    job: &Service,
) -> Result<Option<Arc<Task>>, StoreError> {
    let mut blocking = Vec::new();
    let mut tasks = source.find::<Task>(By::ServiceId(job.id.clone()))?;
    tasks.sort_by_key(|task| task::creation_key(task));
    for task in &tasks {
        let node = source.get::<Node>(&task.node_id)?;
        let node = node.as_deref();
        if node.is_some_and(|node| is_started_job_on_down_node(task, node)) {
            blocking.push(task);
        } else if is_active(task.desired_state, task::observed_state(task))
            || may_be_running(task, node)
        {
            return Ok(None);
        }
    }

    let is_saturated = matches!(Workload::of(job).mode,
        Some(Mode::ReplicatedJob(mode)) if blocking.len() as u64 >= mode.max_concurrent);
    if !is_saturated && !needs_no_new_task(source, job, &slot_results(job, &tasks))? {
        return Ok(None);
    }
    Ok(blocking.first().map(|task| Arc::clone(task)))
}

/// Returns true if a task with these states has neither completed nor been told to stop.
fn is_active(desired: i32, state: i32) -> bool {
    desired <= COMPLETE && state != COMPLETE
}

/// Returns true if every slot of the run has completed or failed, or still has its task.
fn needs_no_new_task(
    source: &impl Source,
    job: &Service,
    slots: &SlotResults,
) -> Result<bool, StoreError> {
    // The orchestrator fills a slot again if its task was stopped without completing or failing.
    let is_filled = |slot: u64, node_id: &str| {
        let last = slots.get(&(slot, node_id.to_owned()));
        last.is_some_and(|task| {
            task::is_runnable(task) || matches!(task::observed_state(task), COMPLETE | FAILED..)
        })
    };

    if let Some(Mode::ReplicatedJob(mode)) = Workload::of(job).mode {
        return Ok(
            mode.max_concurrent == 0 || (0..mode.total_completions).all(|slot| is_filled(slot, ""))
        );
    }

    // A global job needs a result from each eligible node, including the nodes that have yet to
    // register with a new leader.
    let requirements = NodeRequirements::of(job);
    Ok(source.find::<Node>(By::All)?.iter().all(|node| {
        requirements.eligibility(node) != Eligibility::Eligible || is_filled(0, &node.id)
    }))
}

/// Returns why a finished run has failed, or an empty string if it has succeeded.
fn describe_failure(job: &Service, mut slots: SlotResults) -> String {
    let has_no_node = slots.is_empty() && task::is_global(job);

    // A stopped task does not fail a global job that has no schedule or deadline, because the job
    // gets another task when the drained or down node returns.
    let is_stop_final = Workload::of(job).is_timed || !task::is_global(job);
    slots.retain(|_, task| {
        !task::is_completed_job_task(task) && (task::has_failed(task) || is_stop_final)
    });

    match slots.into_values().min_by_key(|task| &task.id) {
        Some(task) if !task::has_failed(task) => format!("{} was stopped", short_task_name(task)),
        Some(task) => format!("{}: {}", short_task_name(task), failures::cause(task)),
        None if has_no_node => "no node is eligible".to_owned(),
        None => String::new(),
    }
}
