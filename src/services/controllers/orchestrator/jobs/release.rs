//! The runs of the jobs that execute release commands.
//!
//! A run begins when its owner is held and no earlier attempt may still be running. It ends in the
//! transaction that lifts the hold or pauses the update. A new leader thus finds either the run or
//! its result, and repeats nothing. In between, the job is orchestrated like any other.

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
use crate::services::model::slot::{Dismissal, dismiss};
use crate::services::model::workload::{Workload, iteration, last_run};
use crate::storage::{StoreError, Tx};

/// The way in which a run ends.
enum Outcome {
    Succeeded,
    Failed(String),
    Cancelled,
}

/// Returns true if the service may own a job. The previous spec counts, so that the log of a failed
/// command outlasts a rollback.
pub(super) fn has_command(service: &Service) -> bool {
    let mut specs = service.spec.iter().chain(&service.previous_spec);
    specs.any(|spec| command(spec).is_some())
}

/// Takes the next step for an owned job or its owner. Returns true if another step may become due
/// without a change to either.
pub(super) fn advance(tx: &mut Tx, service: &Service, now: Timestamp) -> Result<bool, StoreError> {
    if !is_owned(service) {
        match release::job_of(&*tx, service)? {
            // During a run, the job is examined on every tick itself. Between runs it may not be,
            // although a node that was down can return with an attempt that must end first.
            Some(job) => return Ok(advance(tx, &job, now)? && !Workload::of(&job).goal.has_tasks()),
            None => begin_run_if_due(tx, service, None)?,
        }
        return Ok(false);
    }
    let job = service;
    // An earlier release removes a service without its job.
    let Some(owner) = release::owner_of(&*tx, job.spec().annotations())? else {
        return tx.delete::<Service>(&job.id).map(|()| false);
    };
    if Workload::of(job).goal.has_tasks() {
        return follow_run(tx, &owner, job, now).map(|()| true);
    }
    // An attempt that has exceeded the deadline takes a while to stop.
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

/// Ends a run if it is over. Otherwise notes its start, from which the deadline counts.
fn follow_run(
    tx: &mut Tx,
    owner: &Service,
    stored: &Service,
    now: Timestamp,
) -> Result<(), StoreError> {
    let mut job = stored.clone();
    let is_awaited = release::is_awaited(&job, owner);
    if is_awaited {
        // An update that inherits the hold may extend the deadline.
        job.spec.get_or_insert_default().annotations = Some(spec::annotations(owner));
    }
    let is_running = release::started_attempt(&*tx, &job)?.is_some();
    // An attempt can start and fail between two ticks.
    if is_running
        || release::attempts(&*tx, &job)?
            .iter()
            .any(|it| task::has_failed(it))
    {
        status::set_last_run(&mut job, last_run(stored).unwrap_or(now));
    }
    // If the clock was set back, the deadline begins again. A migration must not be killed for that.
    if last_run(&job).is_some_and(|started| time::is_future(started, now)) {
        status::set_last_run(&mut job, now);
    }
    let outcome = match run_status(&*tx, &job)? {
        _ if !is_running && release::has_succeeded(&*tx, &job)? => Some(Outcome::Succeeded),
        RunStatus::Ended { failure } => Some(Outcome::Failed(failure)),
        _ if !is_running && !is_awaited => Some(Outcome::Cancelled),
        _ if last_run(&job).is_none() => late_start(tx, owner, &job, now)?,
        _ => overdue(&job, now),
    };
    if let Some(outcome) = outcome {
        end_run(tx, owner, &mut job, outcome, now)?;
    }
    if job != *stored {
        tx.update(job)?;
    }
    Ok(())
}

/// Fails a run that has lacked a node or a dependency for the owner's update deadline, as the
/// update would have failed without a command. The wait for another command has that command's
/// deadline.
fn late_start(
    tx: &Tx,
    owner: &Service,
    job: &Service,
    now: Timestamp,
) -> Result<Option<Outcome>, StoreError> {
    let is_update = owner.previous_spec.is_some();
    let Some(deadline) = rollout::policy::deadline(owner).filter(|_| is_update) else {
        return Ok(None);
    };
    let mut attempts = release::attempts(tx, job)?.into_iter();
    let late = attempts.find(|it| task::is_runnable(it) && task::time_in_state(it, now) > deadline);
    let Some(attempt) = late else {
        return Ok(None);
    };
    let cause = if !task::is_placed(&attempt) {
        attempt.status().err.clone()
    } else if attempt.desired_state == task::READY
        && release::turn_holder(tx, job)?.is_none()
        && let Some(awaited) =
            Readiness::at(now).awaited_by(tx, job, &attempt, /* is_covered */ true)?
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

fn overdue(job: &Service, now: Timestamp) -> Option<Outcome> {
    let elapsed = time::elapsed(last_run(job)?, now);
    let deadline = spec::deadline(job.spec().annotations()).filter(|it| elapsed > *it)?;
    let deadline = humantime::format_duration(deadline);
    Some(Outcome::Failed(format!(
        "stopped at its deadline of {deadline}"
    )))
}

/// Gives the outcome to the owner and to the job, which the caller must store.
fn end_run(
    tx: &mut Tx,
    owner: &Service,
    job: &mut Service,
    outcome: Outcome,
    now: Timestamp,
) -> Result<(), StoreError> {
    for attempt in release::attempts(&*tx, job)? {
        if attempt.desired_state == task::READY {
            dismiss(tx, &attempt.id, Dismissal::Cancelled)?;
        }
    }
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
