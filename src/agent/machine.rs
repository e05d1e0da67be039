//! The task state machine, as pure functions.
//!
//! [`next_step`] chooses a step from the desired and the observed state, and [`apply_result`]
//! computes the status from the step's result. The state never moves backwards.

use prost_types::Timestamp;

use crate::agent::exec::TaskError;
use crate::api::types::{Task, TaskState, TaskStatus};

/// The next action for a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Wait for a new desired state.
    Pause,
    /// Move to this state and message without calling the controller.
    Advance(TaskState, &'static str),
    Prepare,
    Start,
    /// Wait for the task to exit.
    Wait,
    Shutdown,
}

/// Returns the next step from the observed `state` towards `desired`. Both are raw enum values, so
/// that states added by a later release are ordered correctly.
pub fn next_step(desired: i32, state: i32) -> Step {
    if desired >= TaskState::Shutdown as i32 {
        return if state < TaskState::Complete as i32 {
            Step::Shutdown
        } else {
            Step::Pause
        };
    }
    match TaskState::try_from(state) {
        _ if desired < state => Step::Pause,
        // These states have work in progress, even if they equal the desired state.
        Ok(TaskState::Preparing) => Step::Prepare,
        Ok(TaskState::Starting) => Step::Start,
        Ok(TaskState::Running) => Step::Wait,
        _ if desired == state => Step::Pause,
        Ok(TaskState::New | TaskState::Pending | TaskState::Assigned) => {
            Step::Advance(TaskState::Accepted, "accepted")
        }
        Ok(TaskState::Accepted) => Step::Advance(TaskState::Preparing, "preparing"),
        Ok(TaskState::Ready) => Step::Advance(TaskState::Starting, "starting"),
        _ => Step::Pause,
    }
}

/// The effect of a step on its task.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// The new status, without an updated timestamp.
    pub status: TaskStatus,
    /// Set if the step must be retried.
    pub retry: Option<Retry>,
}

/// The reason for retrying a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// The step was interrupted, which does not count as a failure.
    Cancelled,
    /// The step failed with [`TaskError::Temporary`].
    Temporary,
}

/// Returns the outcome of a step. `prior_failures` counts its preceding temporary failures.
pub fn apply_result(
    step: Step,
    before: &TaskStatus,
    result: Result<(), TaskError>,
    prior_failures: u32,
) -> Outcome {
    let result = match (step, result) {
        (Step::Prepare, Err(TaskError::AlreadyPrepared))
        | (Step::Start, Err(TaskError::AlreadyStarted)) => Ok(()),
        (_, result) => result,
    };
    let message = || strip_attempt_count(&before.message);
    let (status, retry) = match result {
        Ok(()) => (status_after_success(step, before), None),
        Err(TaskError::Cancelled) => (before.clone(), Some(Retry::Cancelled)),
        Err(TaskError::Temporary(reason)) => {
            let mut status = before.clone();
            status.message = format!("{}{ATTEMPT_PREFIX}{})", message(), prior_failures + 1);
            status.err = reason;
            (status, Some(Retry::Temporary))
        }
        Err(error) => (
            status_after_failure(before, message(), &error.to_string()),
            None,
        ),
    };
    Outcome { status, retry }
}

/// Start of the suffix that a status message has during retries.
const ATTEMPT_PREFIX: &str = " (attempt ";

fn strip_attempt_count(message: &str) -> &str {
    message
        .rfind(ATTEMPT_PREFIX)
        .map_or(message, |end| &message[..end])
}

fn status_after_success(step: Step, before: &TaskStatus) -> TaskStatus {
    let (state, message) = match step {
        Step::Pause => return before.clone(),
        Step::Advance(state, message) => (state, message),
        Step::Prepare => (TaskState::Ready, "prepared"),
        Step::Start => (TaskState::Running, "started"),
        Step::Wait => (TaskState::Complete, "finished"),
        Step::Shutdown => (TaskState::Shutdown, "shutdown"),
    };
    let mut status = before.clone();
    status.state = state as i32;
    status.message = message.to_owned();
    status.err.clear();
    status
}

/// Returns the `ACCEPTED` status, or `None` if the task is already in or past that state.
pub fn accepted_status(before: &TaskStatus) -> Option<TaskStatus> {
    (before.state < TaskState::Accepted as i32)
        .then(|| status_after_success(Step::Advance(TaskState::Accepted, "accepted"), before))
}

/// Returns the status after failing to create a controller, or `None` if the task is terminal.
pub fn controller_failed(before: &TaskStatus, reason: &str) -> Option<TaskStatus> {
    (before.state <= TaskState::Running as i32)
        .then(|| status_after_failure(before, "resolving controller failed", reason))
}

fn status_after_failure(before: &TaskStatus, message: &str, reason: &str) -> TaskStatus {
    let state = if before.state < TaskState::Starting as i32 {
        TaskState::Rejected
    } else {
        TaskState::Failed
    };
    TaskStatus {
        state: state as i32,
        message: message.to_owned(),
        err: reason.to_owned(),
        ..before.clone()
    }
}

/// Timestamps `after`. Returns `None` if it is unchanged from `before` or has an earlier state.
pub fn timestamp_if_changed(
    before: &TaskStatus,
    mut after: TaskStatus,
    now: Timestamp,
) -> Option<TaskStatus> {
    after.timestamp = before.timestamp;
    if after == *before || after.state < before.state {
        return None;
    }
    after.timestamp = Some(now);
    Some(after)
}

/// Returns whether `update` changes more than the task's metadata and status, and does not lower
/// its desired state.
pub fn should_apply(current: &Task, update: &Task) -> bool {
    let without_status = |task: &Task| Task {
        meta: None,
        status: None,
        ..task.clone()
    };
    current.id == update.id
        && update.desired_state >= current.desired_state
        && without_status(current) != without_status(update)
}

#[cfg(test)]
mod tests {
    use TaskState::*;

    use super::*;

    fn status(state: TaskState, message: &str) -> TaskStatus {
        TaskStatus {
            state: state as i32,
            message: message.to_owned(),
            ..Default::default()
        }
    }

    /// Rows are observed states and columns are desired states.
    #[test]
    fn next_step_follows_from_observed_and_desired_state() {
        const DESIRED: [TaskState; 5] = [Ready, Running, Complete, Shutdown, Remove];
        let accept = Step::Advance(Accepted, "accepted");
        let preparing = Step::Advance(Preparing, "preparing");
        let starting = Step::Advance(Starting, "starting");
        let (pause, stop) = (Step::Pause, Step::Shutdown);
        let table = [
            (New, [accept, accept, accept, stop, stop]),
            (Pending, [accept, accept, accept, stop, stop]),
            (Assigned, [accept, accept, accept, stop, stop]),
            (Accepted, [preparing, preparing, preparing, stop, stop]),
            (
                Preparing,
                [Step::Prepare, Step::Prepare, Step::Prepare, stop, stop],
            ),
            (Ready, [pause, starting, starting, stop, stop]),
            (Starting, [pause, Step::Start, Step::Start, stop, stop]),
            (Running, [pause, Step::Wait, Step::Wait, stop, stop]),
            (Complete, [pause; 5]),
            (Shutdown, [pause; 5]),
            (Failed, [pause; 5]),
            (Rejected, [pause; 5]),
            (Orphaned, [pause; 5]),
        ];
        for (state, steps) in table {
            for (desired, step) in DESIRED.into_iter().zip(steps) {
                assert_eq!(
                    next_step(desired as i32, state as i32),
                    step,
                    "{state:?}, desired {desired:?}"
                );
            }
        }
        // When desired equals observed, only in-progress states continue.
        assert_eq!(next_step(Accepted as i32, Accepted as i32), pause);
        assert_eq!(next_step(Assigned as i32, Assigned as i32), pause);
        assert_eq!(next_step(Preparing as i32, Preparing as i32), Step::Prepare);
        // An unknown state from a future release.
        assert_eq!(next_step(Running as i32, 300), pause);
    }

    #[test]
    fn success_advances_and_clears_error() {
        let mut before = status(Preparing, "preparing (attempt 3)");
        before.err = "registry is unreachable".to_owned();
        for result in [Ok(()), Err(TaskError::AlreadyPrepared)] {
            let outcome = apply_result(Step::Prepare, &before, result, 3);
            assert_eq!(outcome.status, status(Ready, "prepared"));
            assert_eq!(outcome.retry, None);
        }
        let outcome = apply_result(
            Step::Start,
            &status(Starting, "starting"),
            Err(TaskError::AlreadyStarted),
            0,
        );
        assert_eq!(outcome.status, status(Running, "started"));
        let outcome = apply_result(Step::Wait, &status(Running, "started"), Ok(()), 0);
        assert_eq!(outcome.status, status(Complete, "finished"));
        let outcome = apply_result(Step::Shutdown, &status(Running, "started"), Ok(()), 0);
        assert_eq!(outcome.status, status(Shutdown, "shutdown"));
    }

    #[test]
    fn fatal_error_rejects_task_before_starting_and_fails_it_later() {
        let fatal = || Err(TaskError::fatal("no such thing"));
        let outcome = apply_result(Step::Prepare, &status(Preparing, "preparing"), fatal(), 0);
        assert_eq!(
            (outcome.status.state, outcome.status.message.as_str()),
            (Rejected as i32, "preparing")
        );
        assert_eq!(outcome.status.err, "no such thing");

        let outcome = apply_result(Step::Start, &status(Starting, "starting"), fatal(), 0);
        assert_eq!(outcome.status.state, Failed as i32);
        assert_eq!(outcome.status.message, "starting");

        let exit = TaskError::Exit {
            code: 1,
            cause: None,
        };
        let outcome = apply_result(Step::Wait, &status(Running, "started"), Err(exit), 0);
        assert_eq!(outcome.status.state, Failed as i32);
        assert_eq!(outcome.status.message, "started");
        assert_eq!(outcome.status.err, "task: non-zero exit (1)");

        // An "already" error counts as success only for its own step.
        let outcome = apply_result(
            Step::Wait,
            &status(Running, "started"),
            Err(TaskError::AlreadyStarted),
            0,
        );
        assert_eq!(outcome.status.state, Failed as i32);
    }

    #[test]
    fn temporary_errors_count_their_attempts() {
        let before = status(Preparing, "preparing");
        let temporary = || Err(TaskError::temporary("away"));
        let first = apply_result(Step::Prepare, &before, temporary(), 0);
        assert_eq!(first.retry, Some(Retry::Temporary));
        assert_eq!(first.status.message, "preparing (attempt 1)");
        assert_eq!(first.status.err, "away");
        let second = apply_result(Step::Prepare, &first.status, temporary(), 1);
        assert_eq!(second.status.message, "preparing (attempt 2)");
        let end = apply_result(
            Step::Prepare,
            &second.status,
            Err(TaskError::fatal("gone")),
            2,
        );
        assert_eq!(end.status.state, Rejected as i32);
        assert_eq!(end.status.message, "preparing");

        let cancelled = apply_result(Step::Prepare, &before, Err(TaskError::Cancelled), 0);
        assert_eq!(cancelled.retry, Some(Retry::Cancelled));
        assert_eq!(cancelled.status, before);
    }

    #[test]
    fn controller_failure_rejects_or_fails_task() {
        for (state, expected) in [
            (Assigned, Some(Rejected)),
            (Ready, Some(Rejected)),
            (Starting, Some(Failed)),
            (Running, Some(Failed)),
            (Complete, None),
            (Failed, None),
        ] {
            let after = controller_failed(&status(state, "x"), "no driver");
            assert_eq!(
                after.as_ref().map(|after| after.state),
                expected.map(|state| state as i32),
                "{state:?}"
            );
            if let Some(after) = after {
                assert_eq!(after.message, "resolving controller failed");
                assert_eq!(after.err, "no driver");
            }
        }
        assert!(accepted_status(&status(Accepted, "accepted")).is_none());
        assert_eq!(
            accepted_status(&status(Assigned, "scheduler assigned task to node")),
            Some(status(Accepted, "accepted"))
        );
    }

    #[test]
    fn timestamp_changes_only_with_status() {
        let now = |seconds| Timestamp { seconds, nanos: 0 };
        let mut before = status(Running, "started");
        before.timestamp = Some(now(1));
        assert_eq!(timestamp_if_changed(&before, before.clone(), now(2)), None);
        let mut changed = before.clone();
        changed.err = "x".to_owned();
        let timestamped = timestamp_if_changed(&before, changed, now(2)).unwrap();
        assert_eq!(timestamped.timestamp, Some(now(2)));
        assert_eq!(
            timestamp_if_changed(&before, status(Starting, "starting"), now(2)),
            None,
            "the state must not move backwards"
        );
    }

    #[test]
    fn should_apply_ignores_status_and_lower_desired_state() {
        let task = |desired: TaskState, slot| Task {
            id: "t".to_owned(),
            desired_state: desired as i32,
            slot,
            ..Default::default()
        };
        let current = task(Running, 1);
        let mut only_status_changed = current.clone();
        only_status_changed.status = Some(status(Running, "started"));
        only_status_changed.meta = Some(Default::default());
        assert!(!should_apply(&current, &only_status_changed));
        assert!(should_apply(&current, &task(Shutdown, 1)));
        assert!(should_apply(&current, &task(Running, 2)));
        assert!(
            !should_apply(&task(Shutdown, 1), &task(Running, 1)),
            "the desired state must not move backwards"
        );
        let other = Task {
            id: "u".to_owned(),
            ..task(Shutdown, 1)
        };
        assert!(!should_apply(&current, &other));
    }
}
