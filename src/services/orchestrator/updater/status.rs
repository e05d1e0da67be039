//! Transitions of a service's `update_status`. Messages keep SwarmKit's wording as a prefix.
//!
//! Updating a service clears its status. If the status is missing when an update ends, a newer
//! update has superseded it and no outcome is written.

use prost_types::Timestamp;

use super::policy;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, UpdateStatus};

/// A transition of the update status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StatusChange {
    Begin,
    /// All slots were updated, with this many tolerated failures.
    Complete {
        failures: usize,
    },
    /// Stop and wait for the user, because this task failed.
    Pause {
        task_id: String,
    },
    /// Go back to the previous spec, because this task failed. Pause if there is none.
    RollBack {
        task_id: String,
    },
    /// Pause because the store rejected the write for a slot.
    PauseOnWriteError,
    /// Pause a rollback because this task failed. A rollback is never rolled back.
    PauseRollback {
        task_id: String,
    },
}

impl StatusChange {
    /// Returns the ID of the task whose failure ended the update.
    pub fn failed_task(&self) -> Option<&str> {
        match self {
            StatusChange::Begin
            | StatusChange::Complete { .. }
            | StatusChange::PauseOnWriteError => None,
            StatusChange::Pause { task_id }
            | StatusChange::RollBack { task_id }
            | StatusChange::PauseRollback { task_id } => Some(task_id),
        }
    }

    /// Applies the transition. Returns `false` if nothing changed.
    pub fn apply(&self, service: &mut Service, now: Timestamp) -> bool {
        if *self == StatusChange::Begin {
            let had_no_status = service.update_status.is_none();
            service.update_status.get_or_insert_with(|| UpdateStatus {
                state: UpdateState::Updating as i32,
                message: "update in progress".to_owned(),
                started_at: Some(now),
                ..UpdateStatus::default()
            });
            return had_no_status;
        }
        if policy::is_paused(service) {
            return false;
        }
        let rolling_back = policy::is_rolling_back(service);
        let Some(status) = &mut service.update_status else {
            return false;
        };
        match self {
            StatusChange::Begin => return false,
            StatusChange::Complete { failures } => {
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
                status.completed_at = Some(now);
            }
            StatusChange::PauseOnWriteError => {
                let message = "update paused: cannot store a new task; see the leader's log";
                pause(status, rolling_back, message);
            }
            StatusChange::Pause { task_id } => {
                let message = failure_message("update paused", task_id);
                pause(status, rolling_back, &message);
            }
            StatusChange::PauseRollback { task_id } => {
                pause(status, true, &failure_message("rollback paused", task_id));
            }
            StatusChange::RollBack { task_id } if service.previous_spec.is_none() => {
                let reason = failure_message("update paused", task_id);
                let message = format!(
                    "{reason}; cannot roll back service because no previous spec is available"
                );
                pause(status, rolling_back, &message);
            }
            StatusChange::RollBack { task_id } => {
                status.state = UpdateState::RollbackStarted as i32;
                status.message = failure_message("update rolled back", task_id);
                service.spec = service.previous_spec.take();
                service.spec_version = service.previous_spec_version.take();
            }
        }
        true
    }
}

fn failure_message(what: &str, task_id: &str) -> String {
    format!("{what} due to failure or early termination of task {task_id}")
}

fn pause(status: &mut UpdateStatus, rolling_back: bool, message: &str) {
    let state = if rolling_back {
        UpdateState::RollbackPaused
    } else {
        UpdateState::Paused
    };
    status.state = state as i32;
    status.message = message.to_owned();
}
