//! The treatment of errors from nodes and CSI drivers in an explanation.
//!
//! Such an error can quote any part of a spec, such as a password in a command. The operator may
//! see it, but a bug report must not. Every text of that origin therefore passes through [`Quoting`].

use crate::api::naming::short_task_name;
use crate::api::types::{Service, Task};
use crate::services::model::rollout::status::state_name;
use crate::services::model::tasks::failures::{self, Failures};
use crate::services::model::wait::{Cause, Wait};
use crate::services::model::workload::{Workload, phase_message};

const OMITTED: &str = "(omitted)";

/// The extent to which an explanation quotes the errors of nodes and CSI drivers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quoting {
    Full,
    /// Only what cannot come from a spec, such as an exit code.
    Redacted,
}

impl Quoting {
    pub(super) fn error(self, error: String) -> String {
        if self == Quoting::Full || error.is_empty() {
            return error;
        }
        failures::public_part(&error).unwrap_or(OMITTED).to_owned()
    }

    pub(super) fn failures(self, mut failures: Failures) -> Failures {
        failures.error = self.error(failures.error);
        failures
    }

    pub(super) fn wait(self, mut wait: Wait) -> Wait {
        if let Cause::ClusterVolume { why, .. } = &mut wait.cause {
            *why = self.error(std::mem::take(why));
        }
        wait
    }

    /// Describes the state of a service's update. `last_exit` is its task that exited last.
    pub(super) fn update_message(self, service: &Service, last_exit: Option<&Task>) -> String {
        if self == Quoting::Full {
            return phase_message(service).to_owned();
        }

        // The stored message has a task's error among its other words, so none of it is used.
        let mut message = state_name(service).unwrap_or_default().to_lowercase();
        if Workload::of(service).hold.is_some() {
            message += "; the release command has not succeeded";
        }
        if let Some(task) = last_exit {
            let name = short_task_name(task);
            let state = task.status().state().as_str_name();
            let error = self.error(failures::cause(task));
            message += &format!("; last exit: {name} ({}), {state}: {error}", task.id);
        }
        message
    }
}
