//! The jobs that execute release commands, such as a schema migration before a rollout.
//!
//! A service with a release command is the owner of a job that runs the command. A new revision
//! of the owner is *held*: it is not rolled out until the job has succeeded.
//!
//! The job's run begins once a revision is held and no task of an earlier run can still be running.
//! One transaction ends the run and either lifts the hold or pauses the update. A new leader thus
//! finds either the run or its result, and never repeats the command. In between, the job is
//! orchestrated like any other.

use prost_types::Timestamp;
use tracing::{info, warn};

use super::run::{RunStatus, run_status};
use crate::api::ids::{ID_LEN, to_base36};
use crate::api::release::{command, is_owned};
use crate::api::task;
use crate::api::time;
use crate::api::types::{Service, Version};
use crate::identity::pki::cert::sha256;
use crate::services::model::release::{self, spec};
use crate::services::model::rollout::dependencies::Readiness;
use crate::services::model::rollout::status::{StatusChange, set_failed, set_idle};
use crate::services::model::rollout::{self, status};
use crate::services::model::slot::{StopCause, stop_task};
use crate::services::model::workload::{Workload, iteration, last_run};
use crate::storage::{StoreError, Tx};

/// The way in which the run of a release command ends.
enum Outcome {
    Succeeded,
    Failed(String),
    Cancelled,
}

/// Returns true if the service's current or previous spec has a release command. The previous spec
/// counts so that the job, and with it the log of a failed command, survives a rollback.
pub(super) fn has_command(service: &Service) -> bool {
    let mut specs = service.spec.iter().chain(&service.previous_spec);
    specs.any(|spec| command(spec).is_some())
}

/// Reconciles a release command, given either its job or the service that owns the job. Returns
/// true if the caller must keep polling, because work may become due without a change to either.
pub(super) fn advance(tx: &mut Tx, service: &Service, now: Timestamp) -> Result<bool, StoreError> {
    if is_owned(service) {
        return advance_job(tx, service, now);
    }

    let Some(job) = release::job_of(&*tx, service)? else {
        begin_run_if_due(tx, service, None)?;
        return Ok(false);
    };

    // During a run, the timer polls the release command's job. Between runs, poll the service that
    // owns it: a node that was down can return with an old task, which must stop before the next
    // run begins.
    let needs_polling = advance(tx, &job, now)?;
    Ok(needs_polling && !Workload::of(&job).goal.has_tasks())
}

/// Starts, ends or deletes the job that runs a release command. Returns true if it must be polled.
fn advance_job(tx: &mut Tx, job: &Service, now: Timestamp) -> Result<bool, StoreError> {
    // Garbage-collect a job without an owner. A Docker leader removes only the service.
    let Some(owner) = release::owner_of(&*tx, job.spec().annotations())? else {
        tx.delete::<Service>(&job.id)?;
        return Ok(false);
    };

    if Workload::of(job).goal.has_tasks() {
        follow_run(tx, &owner, job, now)?;
        return Ok(true);
    }

    // The run has ended, but a task that exceeded the deadline may still be shutting down.
    if release::started_attempt(&*tx, job)?.is_some() {
        return Ok(true);
    }

    if has_command(&owner) {
        begin_run_if_due(tx, &owner, Some(job))?;
    } else {
        tx.delete::<Service>(&job.id)?;
    }
    Ok(false)
}

/// Starts a run if the owner waits for its release command. Reuses the `old` job, if there is one.
fn begin_run_if_due(tx: &mut Tx, owner: &Service, old: Option<&Service>) -> Result<(), StoreError> {
    if !Workload::of(owner).awaits_command() {
        return Ok(());
    }

    info!(
        service = owner.id,
        name = owner.spec().annotations().name,
        "preparing the release command"
    );

    let index = old.and_then(iteration).map_or(0, |last| last.index + 1);
    let mut job = old.cloned().unwrap_or_default();
    job.spec = Some(spec::for_run(owner));
    job.spec_version = Workload::of(owner).hold.map(|index| Version { index });
    status::set_run(&mut job, index, None);
    if old.is_some() {
        return tx.update(job).map(drop);
    }

    // A removed job may still have tasks, so its ID is not used again.
    let seed = format!("{}/{}", owner.id, tx.stamp().version);
    job.id = to_base36(&sha256(seed.as_bytes()), ID_LEN);
    tx.create(job).map(drop)
}

/// Ends the job's run if it has an outcome. Also records when the command started, which is when
/// its deadline begins.
fn follow_run(
    tx: &mut Tx,
    owner: &Service,
    stored: &Service,
    now: Timestamp,
) -> Result<(), StoreError> {
    let mut job = stored.clone();
    let is_awaited = release::is_awaited(&job, owner);
    if is_awaited {
        // The owner may have been updated during the run, for example with a longer deadline.
        job.spec.get_or_insert_default().annotations = Some(spec::annotations(owner));
    }

    let is_running = release::started_attempt(&*tx, &job)?.is_some();
    // A failed task also proves a start: it can start and fail between two polls.
    if is_running
        || release::attempts(&*tx, &job)?
            .iter()
            .any(|attempt| task::has_failed(attempt))
    {
        status::set_last_run(&mut job, last_run(stored).unwrap_or(now));
    }

    // If the clock was set back, restart the deadline rather than risk killing a migration early.
    if last_run(&job).is_some_and(|started| time::is_future(started, now)) {
        status::set_last_run(&mut job, now);
    }

    // Decide whether the run is over. A command that is no longer needed is cancelled only if it is
    // not running.
    let status = run_status(&*tx, &job)?;
    let outcome = if !is_running && release::has_succeeded(&*tx, &job)? {
        Some(Outcome::Succeeded)
    } else if let RunStatus::Ended { failure } = status {
        Some(Outcome::Failed(failure))
    } else if !is_running && !is_awaited {
        Some(Outcome::Cancelled)
    } else if last_run(&job).is_none() {
        late_start(tx, owner, &job, now)?
    } else {
        overdue(&job, now)
    };
    if let Some(outcome) = outcome {
        end_run(tx, owner, &mut job, outcome, now)?;
    }

    if job != *stored {
        tx.update(job)?;
    }
    Ok(())
}

/// Returns a failure if the command has been unschedulable, or has waited for a dependency, for
/// longer than its service's update deadline. An update without a release command would fail in the
/// same way. Waiting for another service's command does not count, since that has its own deadline.
fn late_start(
    tx: &Tx,
    owner: &Service,
    job: &Service,
    now: Timestamp,
) -> Result<Option<Outcome>, StoreError> {
    // The first deployment of a service is not an update, so it has no deadline.
    if owner.previous_spec.is_none() {
        return Ok(None);
    }
    let Some(deadline) = rollout::policy::deadline(owner) else {
        return Ok(None);
    };

    let late = release::attempts(tx, job)?
        .into_iter()
        .find(|attempt| task::is_runnable(attempt) && task::time_in_state(attempt, now) > deadline);
    let Some(attempt) = late else {
        return Ok(None);
    };

    let cause = if !task::is_placed(&attempt) {
        attempt.status().err.clone()
    } else if attempt.desired_state == task::READY
        && release::turn_holder(tx, job)?.is_none()
        && let Some(awaited) =
            Readiness::at(now).awaited_by(tx, job, &attempt, /* old_can_serve */ true)?
    {
        awaited.to_string()
    } else {
        return Ok(None);
    };

    let deadline = humantime::format_duration(deadline);
    Ok(Some(Outcome::Failed(format!(
        "not started within the update deadline of {deadline}: {cause}"
    ))))
}

/// Returns a failure if the command has run for longer than its own deadline.
fn overdue(job: &Service, now: Timestamp) -> Option<Outcome> {
    let elapsed = time::elapsed(last_run(job)?, now);
    let deadline = spec::deadline(job.spec().annotations())?;
    if elapsed <= deadline {
        return None;
    }

    let deadline = humantime::format_duration(deadline);
    Some(Outcome::Failed(format!(
        "stopped at its deadline of {deadline}"
    )))
}

/// Ends a run. If the owner still waits for this run, success starts the owner's rollout, and
/// failure pauses it. Modifies `job` in memory only, so the caller must store it.
fn end_run(
    tx: &mut Tx,
    owner: &Service,
    job: &mut Service,
    outcome: Outcome,
    now: Timestamp,
) -> Result<(), StoreError> {
    for attempt in release::attempts(&*tx, job)? {
        if attempt.desired_state == task::READY {
            stop_task(tx, &attempt.id, StopCause::Cancelled)?;
        }
    }

    // The idle job keeps only what its logs need, so that it holds on to no secret or network.
    spec::retire(job.spec.get_or_insert_default());
    set_idle(job, now);

    match outcome {
        Outcome::Succeeded => {
            info!(
                service = owner.id,
                name = owner.spec().annotations().name,
                "the release command has succeeded"
            );
            rollout::hold::lift(tx, owner, job.spec_version.unwrap_or_default().index, now)?;
        }
        Outcome::Failed(cause) => {
            warn!(
                service = owner.id,
                name = owner.spec().annotations().name,
                cause,
                "the release command has failed"
            );
            set_failed(job, &cause, now);
            if release::is_awaited(job, owner) {
                rollout::write_status(tx, owner, &StatusChange::PauseHeld { cause }, now)?;
            }
        }
        Outcome::Cancelled => info!(
            service = owner.id,
            name = owner.spec().annotations().name,
            "cancelled the release command"
        ),
    }
    Ok(())
}
