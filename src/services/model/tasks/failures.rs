//! The causes of task exits, and the failure count of a crash loop.
//!
//! When the orchestrator restarts a task, it stores the count and the last error in the facts of
//! the replacement task, so both survive leader changes and the deletion of old tasks.

use std::fmt;
use std::time::Duration;

use crate::api::task;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::task_status::RuntimeStatus;
use crate::api::types::{Task, TaskState};
use crate::services::model::facts::{TaskFacts, was_interrupted};

/// Number of consecutive failures that counts as a crash loop.
pub const CRASH_LOOP_FAILURES: u64 = 3;
/// Time for which a task must run to end a crash loop.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(5 * 60);

/// Maximum length of an error that is copied into another object.
const ERROR_CHARS_MAX: usize = 1_000;

/// The beginning of an Engine's error for a container that has exited; `CODE)` follows.
const EXIT_ERROR: &str = "task: non-zero exit (";

/// A task that has run for this long is taken for a server, which is not meant to exit.
const SERVER_RUN_MIN: Duration = Duration::from_secs(5 * 60);

/// The consecutive failures that preceded a task in its slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failures {
    /// Number of failures, at least 1.
    pub count: u64,
    /// The error of the most recent failure.
    pub error: String,
}

impl Failures {
    /// Returns the failures that preceded `task`, or `None` once `task` has reached `RUNNING`.
    pub fn of_predecessors_until_running(task: &Task) -> Option<Failures> {
        let state = task.status.as_ref()?.state;
        if state >= TaskState::Running as i32 {
            return None;
        }
        Failures::before(task)
    }

    /// Returns the failures that preceded `task`, whatever its state.
    pub(crate) fn before(task: &Task) -> Option<Failures> {
        let count = TaskFacts::failures(task)?;
        let error = TaskFacts::last_error(task)?.into_owned();
        Some(Failures { count, error })
    }

    /// Returns the failures up to and including a task that has exited.
    pub(crate) fn up_to_and_including(task: &Task) -> Failures {
        Failures {
            count: Failures::before(task).map_or(1, |earlier| earlier.count.saturating_add(1)),
            error: cause(task),
        }
    }

    /// Stores the failure count and the last error in the labels of a replacement task.
    pub(crate) fn record(self, replacement: &mut Task) {
        TaskFacts::edit(replacement, |facts| {
            facts.failures = Some(self.count);
            facts.last_error = Some(self.error.into());
        });
    }
}

impl fmt::Display for Failures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            1 => write!(f, "failed once: {}", self.error),
            count => write!(f, "failed {count} times, last: {}", self.error),
        }
    }
}

/// Returns a task's error with its exit code, or an empty string if it has neither. Exit code 0
/// counts as an error too, unless the task belongs to a job.
pub fn cause(task: &Task) -> String {
    if was_interrupted(task) && task::observed_state(task) != task::REJECTED {
        return "ended with a restart of its Engine".to_owned();
    }

    let status = task.status();
    let error: String = status.err.chars().take(ERROR_CHARS_MAX).collect();
    if error.is_empty() && status.state() == TaskState::Complete && task.job_iteration.is_none() {
        // An Engine stops an unhealthy container, but reports no error if the container then exits
        // with code 0.
        let hint = if task::has_health_check(task) {
            ", possibly after failing its health check"
        } else {
            ""
        };
        return format!("exited with code 0{hint}");
    }

    match &status.runtime_status {
        Some(RuntimeStatus::Container(container))
            if container.exit_code != 0 && !error.contains("exit") =>
        {
            format!("{error} (exit code {})", container.exit_code)
                .trim_start()
                .to_owned()
        }
        _ => error,
    }
}

/// Reduces a task's error to the part that is safe to show without the task's spec, or else
/// replaces it with `placeholder`. A node's error can quote any part of the spec, such as a command
/// or the options of a mount, so only known errors are shown.
pub(crate) fn redact_error(task: &mut Task, placeholder: &str) {
    let is_note = TaskFacts::note(task).as_deref() == Some(&task.status().err);
    // The scheduler's note and any error before the assignment come from a manager, and are safe.
    if let Some(status) = &mut task.status
        && status.state >= task::ASSIGNED
        && !status.err.is_empty()
        && !is_note
    {
        status.err = public_part(&status.err).unwrap_or(placeholder).to_owned();
    }
}

/// Returns a form of a node's error that quotes nothing from the task's spec, if one is known.
pub(crate) fn public_part(error: &str) -> Option<&str> {
    if error.starts_with(EXIT_ERROR) {
        return error.find(')').map(|end| &error[..=end]);
    }
    if task::is_full_disk(error) {
        return Some(task::FULL_DISK);
    }
    task::broken_layer(error)
        .or_else(|| task::is_missing_image(error).then_some(task::MISSING_IMAGE))
}

/// Returns true if the task [`seems_finished`], and is known to be a one-off command or a job.
///
/// A server that is stopped as unhealthy may exit with code 0 too, which an Engine reports in the
/// same way, and we cannot see a health check that is part of the image. Since servers also use the
/// restart condition `on-failure`, such a task succeeds only if its predecessor ended likewise.
pub(crate) fn has_succeeded(task: &Task) -> bool {
    seems_finished(task)
        && (task.job_iteration.is_some()
            || task::restart_condition(task) == RestartCondition::None
            || TaskFacts::is_one_shot(task))
}

/// Returns true if the task has exited with code 0, and nothing suggests that it was meant to run
/// on. That is enough to raise no alarm, but not to complete an update.
pub(crate) fn seems_finished(task: &Task) -> bool {
    let may_exit = || match task::restart_condition(task) {
        RestartCondition::None => true,
        RestartCondition::OnFailure => TaskFacts::longest_run(task) < SERVER_RUN_MIN,
        RestartCondition::Any => false,
    };
    task::is_completed_job_task(task) || (has_exited_cleanly(task) && may_exit())
}

/// Marks a new task with the restart condition `on-failure` as a one-off command, if the `previous`
/// task of its slot had no health check and exited by itself with code 0. The mark survives a
/// failure, so a migration that needs a second attempt still succeeds.
pub(crate) fn inherit_one_shot(task: &mut Task, previous: &Task) {
    let is_command = has_exited_cleanly(previous)
        || (TaskFacts::is_one_shot(previous) && task::observed_state(previous) != task::RUNNING);
    if is_command && task::restart_condition(task) == RestartCondition::OnFailure {
        TaskFacts::edit(task, |facts| facts.is_one_shot = true);
    }
}

fn has_exited_cleanly(task: &Task) -> bool {
    task::observed_state(task) == task::COMPLETE
        && !was_interrupted(task)
        && !task::has_health_check(task)
}
