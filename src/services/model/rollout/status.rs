//! Transitions of a service's `update_status`. Messages keep SwarmKit's wording as a prefix.
//!
//! An `UpdateService` call with new settings clears the status, unless a rollout is unfinished. If
//! the status is missing when an update ends, a newer one has superseded it and no outcome is
//! written.

use prost_types::Timestamp;

use super::{hold, policy};
use crate::api::network::{attachments, find_port_conflict};
use crate::api::release::job_name;
use crate::api::rollout::Phase;
use crate::api::stack;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Network, Service, UpdateStatus};
use crate::services::model::registries::adopt_credential;
use crate::storage::{By, StoreError, Tx};

/// The end of the message of an update in which an old task had to stop earlier than usual.
const STOP_FIRST_NOTE: &str = "; old tasks stopped first where new ones needed their ports, addresses, volumes or room on a node";

/// A transition of the update status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StatusChange {
    Begin,
    /// All slots were updated, with this many tolerated failures.
    Complete {
        failures: usize,
        /// Whether every slot has failed, which a failure ratio of 1 tolerates.
        has_failed: bool,
        /// Whether a task was seen to outlast the monitor period.
        is_proven: bool,
    },
    /// Stop and wait for the user, because this task failed.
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
        let paused = if rolling_back {
            "rollback paused"
        } else {
            "update paused"
        };
        let mut pause = |message: String| {
            status.set_state(if rolling_back {
                UpdateState::RollbackPaused
            } else {
                UpdateState::Paused
            });
            status.message = message;
        };
        match self {
            StatusChange::Begin => *status = begun(now),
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
                if has_stop_first_note(before) {
                    status.message.push_str(STOP_FIRST_NOTE);
                }
                status.completed_at = Some(now);
            }
            StatusChange::PauseOnWriteError => pause(format!(
                "{paused}: cannot store a new task; see the leader's log"
            )),
            StatusChange::PauseHeld { cause } => {
                // A command that never started, as with a mistyped image, has no log.
                let logs = logs_command(before);
                pause(format!(
                    "{paused}: the release command failed: {cause}; if it ran, see `{logs}`"
                ))
            }
            StatusChange::Pause { task_id } => pause(failure_message("update paused", task_id)),
            StatusChange::PauseRollback { task_id } => {
                pause(failure_message("rollback paused", task_id))
            }
            StatusChange::RollBack { task_id } => {
                if let Some(reason) = rollback_blocker(tx, before)? {
                    let failure = failure_message("update paused", task_id);
                    pause(format!(
                        "{failure}; cannot roll back service because {reason}"
                    ));
                } else {
                    status.state = UpdateState::RollbackStarted as i32;
                    status.message = failure_message("update rolled back", task_id);
                    swap_specs(&mut service);
                    // A rollback that changes the mode again needs the failed spec to show that.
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
pub(super) fn begun(now: Timestamp) -> UpdateStatus {
    UpdateStatus {
        state: UpdateState::Updating as i32,
        message: "update in progress".to_owned(),
        started_at: Some(now),
        completed_at: None,
    }
}

/// Returns the status with which the service's update or rollback begins anew.
pub(super) fn restarted(service: &Service, now: Timestamp) -> UpdateStatus {
    if !Phase::of(service).is_unfinished_rollback() {
        return begun(now);
    }
    UpdateStatus {
        state: UpdateState::RollbackStarted as i32,
        message: "rollback in progress".to_owned(),
        ..begun(now)
    }
}

/// Returns the status of a service that waits for its release command.
pub(super) fn held(service: &Service, now: Timestamp) -> UpdateStatus {
    let logs = logs_command(service);
    UpdateStatus {
        message: format!("waiting for the release command; see `{logs}`"),
        ..restarted(service, now)
    }
}

fn logs_command(service: &Service) -> String {
    let job = job_name(&service.spec().annotations().name);
    format!("docker service logs {job}")
}

/// Returns the status of a service whose tasks have all succeeded. The `docker` CLI would otherwise
/// wait for them to run.
pub(crate) fn succeeded(now: Timestamp) -> UpdateStatus {
    UpdateStatus {
        state: UpdateState::Completed as i32,
        message: "all tasks have succeeded".to_owned(),
        started_at: Some(now),
        completed_at: Some(now),
    }
}

/// Gives a stopped service the status that clients see, which ends the `docker` CLI's wait for its
/// tasks. The stored status stays as it was, so that the rollout continues after a start.
pub(crate) fn show_if_stopped(service: &mut Service) {
    if stack::is_stopped(service.spec()) {
        service.update_status = Some(UpdateStatus {
            message: "service is stopped".to_owned(),
            ..succeeded(service.meta().updated_at.unwrap_or_default())
        });
    }
}

/// Sets the status after an update that keeps the settings. A paused update or rollback is tried
/// again. The outcome of a finished one is cleared: the `docker` CLI would take `completed` for the
/// outcome of its own update, and report success for a service that is in a crash loop.
pub(super) fn resume(service: &mut Service, now: Timestamp) {
    service.update_status = Some(match Phase::of(service) {
        Phase::Paused | Phase::RollbackPaused => restarted(service, now),
        Phase::Completed | Phase::RolledBack => UpdateStatus {
            message: "update changed nothing".to_owned(),
            ..UpdateStatus::default()
        },
        _ => return,
    });
}

/// Exchanges the spec and the previous spec. Neither credentials nor a stop are rolled back.
pub(crate) fn swap_specs(service: &mut Service) {
    std::mem::swap(&mut service.spec, &mut service.previous_spec);
    if let (Some(restored), Some(newer)) = (&mut service.spec, &mut service.previous_spec) {
        adopt_credential(restored, newer);
        stack::set_stopped(restored, stack::is_stopped(newer));
        stack::set_stopped(newer, false);
    }
    service.previous_spec_version = service.spec_version;
    service.spec_version = service.meta().version;
}

/// Returns the service with a status that says that a slot has stopped first, or `None` if it says
/// so already or the update has ended.
pub(crate) fn with_stop_first_note(service: &Service) -> Option<Service> {
    if !policy::is_in_progress(service) || has_stop_first_note(service) {
        return None;
    }
    let mut service = service.clone();
    let status = service.update_status.as_mut()?;
    status.message.push_str(STOP_FIRST_NOTE);
    Some(service)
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
    if hold::previous(tx, service)?.is_some() {
        return Ok(Some(
            "the previous spec's release command has not succeeded".to_owned(),
        ));
    }
    for network in attachments(previous) {
        if !tx.exists::<Network>(&network.target)? {
            return Ok(Some(format!("network {} no longer exists", network.target)));
        }
    }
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
