//! All writes of a service's `update_status` and `job_status`. These fields store the [`Phase`],
//! the wait for a release command, and a job's current run. Messages keep SwarmKit's wording as a
//! prefix.
//!
//! An `UpdateService` call with new settings clears the status, unless a rollout is unfinished. If
//! the status is missing when an update ends, a newer one has superseded it and no outcome is
//! written.

use prost_types::Timestamp;

use super::revoked::revocation_reason;
use super::{policy, records};
use crate::api::network::find_port_conflict;
use crate::api::release::job_name;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{JobStatus, Service, UpdateStatus, Version};
use crate::api::{stack, task};
use crate::services::model::cron::{NEVER, Schedule};
use crate::services::model::registries::adopt_credential;
use crate::services::model::workload::{Goal, Phase, Workload, iteration, last_run};
use crate::storage::{By, StoreError, Tx};

/// The suffix of an update's status message if an old task had to stop earlier than usual.
const STOP_FIRST_NOTE: &str = "; old tasks stopped first where new ones needed their ports, addresses, volumes or room on a node";

/// The note in the status message of a database's update that does not honour start-first.
const DATABASE_NOTE: &str = "; a database server stops first, since two would corrupt its data";

/// The note in the status message of a start-first update that waits for another service's update
/// to free capacity on a node. That service's name follows.
const TURNS_NOTE: &str = "; taking turns for room on a node with service ";

/// A transition of the update status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StatusChange {
    Begin,
    /// All slots were updated, with this many tolerated failures.
    Complete {
        failures: usize,
        /// Whether every slot has failed, which `continue` or a failure ratio of 1 tolerates.
        has_failed: bool,
        /// Whether a task was seen to outlast the monitor period, and the failure ratio was kept.
        is_confirmed: bool,
    },
    /// Pause the update until a user acts, because this task failed.
    Pause {
        task_id: String,
    },
    /// Go back to the previous spec, because this task failed. Pause if that is impossible.
    RollBack {
        task_id: String,
    },
    /// Pause because the store rejected the write that replaces a task.
    PauseOnWriteError,
    /// Pause, whatever the failure action, because the release command has failed.
    PauseHeld {
        cause: String,
    },
    /// Pause a rollback because this task failed. A rollback is never rolled back.
    PauseRollback {
        task_id: String,
    },
}

impl StatusChange {
    /// Returns the ID of the task whose failure ended the update.
    pub(crate) fn failed_task(&self) -> Option<&str> {
        match self {
            StatusChange::Begin
            | StatusChange::Complete { .. }
            | StatusChange::PauseHeld { .. }
            | StatusChange::PauseOnWriteError => None,
            StatusChange::Pause { task_id }
            | StatusChange::RollBack { task_id }
            | StatusChange::PauseRollback { task_id } => Some(task_id),
        }
    }

    /// Returns the service after the transition, or `None` if the transition does not apply.
    pub(crate) fn apply(
        &self,
        tx: &Tx,
        before: &Service,
        now: Timestamp,
    ) -> Result<Option<Service>, StoreError> {
        // A pending update can only begin, and a paused one can only complete.
        let phase = Phase::of(before);
        let applies = match self {
            StatusChange::Begin => phase == Phase::Pending,
            StatusChange::Complete { .. } => phase != Phase::Pending,
            _ => phase != Phase::Pending && !phase.is_paused(),
        };
        if !applies {
            return Ok(None);
        }

        let rolling_back = phase.is_unfinished_rollback();
        let mut service = before.clone();
        let status = service.update_status.get_or_insert_default();

        // Every kind of pause sets the same state, which depends on whether this is a rollback.
        let (paused_state, pause_prefix) = if rolling_back {
            (UpdateState::RollbackPaused, "rollback paused")
        } else {
            (UpdateState::Paused, "update paused")
        };
        let mut pause_with = |message| {
            status.set_state(paused_state);
            status.message = message;
        };

        match self {
            StatusChange::Begin => {
                *status = begun(now);
                note_database(&mut service);
            }
            StatusChange::Complete { failures, .. } => {
                let (state, message) = if rolling_back {
                    (UpdateState::RollbackCompleted, "rollback completed")
                } else {
                    (UpdateState::Completed, "update completed")
                };
                status.state = state as i32;
                status.message = match failures {
                    0 => message.to_owned(),
                    1 => format!("{message}; 1 task failed"),
                    _ => format!("{message}; {failures} tasks failed"),
                };
                if policy::protects_database(before) {
                    status.message.push_str(DATABASE_NOTE);
                }
                if has_stop_first_note(before) {
                    status.message.push_str(STOP_FIRST_NOTE);
                }
                status.completed_at = Some(now);
            }
            StatusChange::PauseOnWriteError => pause_with(format!(
                "{pause_prefix}: cannot store a new task; see the leader's log"
            )),
            StatusChange::PauseHeld { cause } => {
                // A command that never started, as with a mistyped image, has no log.
                let logs = logs_command(before);
                pause_with(format!(
                    "{pause_prefix}: the release command failed: {cause}; if it ran, see `{logs}`"
                ))
            }
            StatusChange::Pause { task_id } => {
                pause_with(failure_message("update paused", task_id))
            }
            StatusChange::PauseRollback { task_id } => {
                pause_with(failure_message("rollback paused", task_id))
            }
            StatusChange::RollBack { task_id } => {
                if let Some(reason) = rollback_blocker(tx, before)? {
                    let failure = failure_message("update paused", task_id);
                    pause_with(format!(
                        "{failure}; cannot roll back service because {reason}"
                    ));
                } else {
                    status.state = UpdateState::RollbackStarted as i32;
                    status.message = failure_message("update rolled back", task_id);
                    swap_specs(&mut service);

                    // Forget the failed spec, unless the rollback changes the endpoint mode back:
                    // that change is detected by comparing the two specs.
                    if !policy::changes_resolution_mode(before) {
                        service.previous_spec = None;
                        service.previous_spec_version = None;
                    }
                }
            }
        }
        Ok(Some(service))
    }
}

/// Returns the status of an update that begins.
fn begun(now: Timestamp) -> UpdateStatus {
    UpdateStatus {
        state: UpdateState::Updating as i32,
        message: "update in progress".to_owned(),
        started_at: Some(now),
        completed_at: None,
    }
}

/// Says in the status of a rollout that has just begun why it stops first, if it is of a database.
pub(super) fn note_database(service: &mut Service) {
    if policy::is_in_progress(service)
        && policy::protects_database(service)
        && !service.update_status().message.contains(DATABASE_NOTE)
    {
        service.update_status.get_or_insert_default().message += DATABASE_NOTE;
    }
}

/// Sets the status to "updating" if `is_update`, and otherwise clears it.
pub(super) fn reset(service: &mut Service, is_update: bool, now: Timestamp) {
    service.update_status = is_update.then(|| begun(now));
}

/// Begins the service's update or rollback anew, and returns its status.
pub(super) fn restart(service: &mut Service, now: Timestamp) -> &mut UpdateStatus {
    let mut status = begun(now);
    if Phase::of(service).is_unfinished_rollback() {
        status.set_state(UpdateState::RollbackStarted);
        status.message = "rollback in progress".to_owned();
    }
    service.update_status.insert(status)
}

/// Gives the service the status that it had `before` a change.
pub(crate) fn restore(service: &mut Service, before: &Service) {
    service.update_status.clone_from(&before.update_status);
}

/// Appends `detail` to the message of the status.
pub(super) fn add_detail(service: &mut Service, detail: &str) {
    service.update_status.get_or_insert_default().message += &format!("; {detail}");
}

/// Makes the rollout wait for the release command run `hold`, or for none. Setting a run also
/// resumes a paused update, which retries a failed release command.
pub(crate) fn set_hold(service: &mut Service, hold: Option<u64>, now: Timestamp) {
    if !task::is_job(service) {
        service.job_status = hold.map(|index| job_status(index, None));
    }
    if Workload::of(service).hold.is_some() {
        let logs = logs_command(service);
        restart(service, now).message = format!("waiting for the release command; see `{logs}`");
    }
}

/// Removes the mark that the service awaits its release command, and keeps its update status.
pub(super) fn clear_hold(service: &mut Service) {
    if !task::is_job(service) {
        service.job_status = None;
    }
}

fn logs_command(service: &Service) -> String {
    let job = job_name(&service.spec().annotations().name);
    format!("docker service logs {job}")
}

/// Marks a service whose tasks have all succeeded. The `docker` CLI would otherwise wait for them
/// to run.
pub(crate) fn set_succeeded(service: &mut Service, now: Timestamp) {
    complete(service, "all tasks have succeeded", now);
}

fn complete<'a>(service: &'a mut Service, message: &str, now: Timestamp) -> &'a mut UpdateStatus {
    service.update_status.insert(UpdateStatus {
        state: UpdateState::Completed as i32,
        message: message.to_owned(),
        started_at: Some(now),
        completed_at: Some(now),
    })
}

/// Gives a stopped service the status that clients see, which ends the `docker` CLI's wait for its
/// tasks. The stored status stays as it was, so that the rollout continues after a start.
pub(crate) fn show_if_stopped(service: &mut Service) {
    if Workload::of(service).goal == Goal::Stopped {
        let since = service.meta().updated_at.unwrap_or_default();
        complete(service, "service is stopped", since);
    }
}

/// Hides from clients the statuses that Docker would not have. The wait for a release command is
/// stored in `job_status`, so clients would mistake such a service for a job.
pub(super) fn show_as_docker(service: &mut Service) {
    clear_hold(service);
    if Phase::of(service) == Phase::Unchanged {
        service.update_status = None;
    }
}

/// Returns SwarmKit's name for the service's phase, such as `ROLLBACK_STARTED`, if it has one.
pub(crate) fn state_name(service: &Service) -> Option<&'static str> {
    let state = service.update_status().state();
    (state != UpdateState::Unknown).then(|| state.as_str_name())
}

/// Sets the status after an update that keeps the settings. A paused update or rollback is tried
/// again. The outcome of a finished one is cleared: the `docker` CLI would take `completed` for the
/// outcome of its own update, and report success for a service that is in a crash loop.
pub(super) fn resume(service: &mut Service, now: Timestamp) {
    if Phase::of(service).is_paused() {
        restart(service, now);
    } else if matches!(Phase::of(service), Phase::Completed | Phase::RolledBack) {
        let status = service.update_status.insert(UpdateStatus::default());
        status.message = "update changed nothing".to_owned();
    }
}

/// Begins a rollback that a client has requested. The service must have a previous spec.
pub(crate) fn roll_back(service: &mut Service, now: Timestamp) {
    swap_specs(service);
    // A job is rerun without the updater, so a rollback status would never be completed.
    service.update_status = (!task::is_job(service)).then(|| UpdateStatus {
        state: UpdateState::RollbackStarted as i32,
        message: "manually requested rollback".into(),
        ..begun(now)
    });
    note_database(service);
}

/// Exchanges the spec and the previous spec. Neither credentials, nor a stop, nor the addition of a
/// disruption budget are rolled back.
fn swap_specs(service: &mut Service) {
    std::mem::swap(&mut service.spec, &mut service.previous_spec);
    if let (Some(restored), Some(newer)) = (&mut service.spec, &mut service.previous_spec) {
        adopt_credential(restored, newer);
        policy::carry_over_budget(restored, newer);
        stack::set_stopped(restored, stack::is_stopped(newer));
        stack::set_stopped(newer, false);
    }

    service.previous_spec_version = service.spec_version;
    service.spec_version = service.meta().version;
}

/// Notes in the status message of an update in progress that an old task had to stop early. This is
/// idempotent.
pub(crate) fn note_early_stop(tx: &mut Tx, service_id: &str) -> Result<(), StoreError> {
    let stored = tx.get::<Service>(service_id)?.unwrap_or_default();
    if policy::is_in_progress(&stored) && !has_stop_first_note(&stored) {
        let mut service = Service::clone(&stored);
        service.update_status.get_or_insert_default().message += STOP_FIRST_NOTE;
        tx.update(service)?;
    }
    Ok(())
}

/// Notes in the status message of an update in progress that it waits for the service `holder_id`
/// to free capacity on a node. `None` removes the note.
pub(crate) fn note_turns(
    tx: &mut Tx,
    service_id: &str,
    holder_id: Option<&str>,
) -> Result<(), StoreError> {
    let stored = tx.get::<Service>(service_id)?.unwrap_or_default();
    let old_message = &stored.update_status().message;

    // Replace the earlier note, if any. The stop-first note must remain the suffix.
    let mut message = old_message.trim_end_matches(STOP_FIRST_NOTE).to_owned();
    if let Some(start) = message.find(TURNS_NOTE) {
        message.truncate(start);
    }
    if let Some(holder_id) = holder_id
        && let Some(holder) = tx.get::<Service>(holder_id)?
    {
        message += TURNS_NOTE;
        message += &holder.spec().annotations().name;
    }
    if has_stop_first_note(&stored) {
        message += STOP_FIRST_NOTE;
    }

    if policy::is_in_progress(&stored) && message != *old_message {
        let mut service = Service::clone(&stored);
        service.update_status.get_or_insert_default().message = message;
        tx.update(service)?;
    }
    Ok(())
}

fn has_stop_first_note(service: &Service) -> bool {
    service.update_status().message.ends_with(STOP_FIRST_NOTE)
}

/// Returns the reason why the previous spec cannot be restored, if there is one.
fn rollback_blocker(tx: &Tx, service: &Service) -> Result<Option<String>, StoreError> {
    let Some(previous) = &service.previous_spec else {
        return Ok(Some("no previous spec is available".to_owned()));
    };

    // Only the operator may decide to run an old migration on the newer schema.
    if records::previous_hold(tx, service)?.is_some() {
        return Ok(Some(
            "the previous spec's release command has not succeeded".to_owned(),
        ));
    }
    if let Some(reason) = revocation_reason(tx, service)? {
        return Ok(Some(reason));
    }

    // Another service may have published one of the previous spec's ports in the meantime.
    if previous.endpoint == service.spec().endpoint {
        return Ok(None);
    }
    let services = tx.find::<Service>(By::All)?;
    let mut others = services.iter().filter(|other| other.id != service.id);
    Ok(others.find_map(|other| {
        let port = find_port_conflict(&previous.endpoint().ports, other)?.published_port;
        let owner = &other.spec().annotations().name;
        Some(format!("port {port} is in use by service {owner}"))
    }))
}

fn failure_message(outcome: &str, task_id: &str) -> String {
    format!("{outcome} due to failure or early termination of task {task_id}")
}

/// Begins an iteration of a job. `time` is `None` if the run has yet to start.
pub(crate) fn set_run(job: &mut Service, iteration: u64, time: Option<Timestamp>) {
    job.job_status = Some(job_status(iteration, time));
    job.update_status = None;
}

/// Starts the next iteration for `time` if the service is a job.
pub(crate) fn start_run(service: &mut Service, time: Timestamp) {
    if service.job_status.is_some()
        && let Some(last) = iteration(service)
    {
        set_run(service, last.index + 1, Some(time));
    }
}

/// Sets the time of a job's current run, from which its deadline counts.
pub(crate) fn set_last_run(job: &mut Service, time: Timestamp) {
    job.job_status.get_or_insert_default().last_execution = Some(time);
}

/// Makes a job wait for its next run; see [`Phase::Idle`].
pub(crate) fn set_idle(job: &mut Service, now: Timestamp) {
    let schedule = Schedule::parse(task::schedule(job).unwrap_or(NEVER));
    let message = if schedule.is_ok_and(|schedule| schedule.is_never()) {
        "no run is scheduled"
    } else {
        "waiting for the next scheduled run"
    };
    complete(job, message, now).started_at = last_run(job).or(Some(now));
}

/// Marks a job's run as failed, so that a client that waits for the run exits with an error.
pub(crate) fn set_failed(job: &mut Service, failure: &str, now: Timestamp) {
    set_idle(job, now);
    let status = job.update_status.get_or_insert_default();
    status.set_state(UpdateState::Paused);
    status.message = format!("the last run failed; {failure}");
}

fn job_status(index: u64, last_execution: Option<Timestamp>) -> JobStatus {
    JobStatus {
        job_iteration: Some(Version { index }),
        last_execution,
    }
}
