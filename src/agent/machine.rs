//! The task state machine, as pure functions.
//!
//! [`next`] chooses an action from the desired and the observed state, and [`finish`] computes the
//! status from the result of a step. The state never moves backwards.

use crate::api::types::{TaskState, TaskStatus};

/// The failure of a step. The text is reported in the task status.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum TaskError {
    #[error("task: non-zero exit ({0})")]
    Exit(i32),
    #[error("{0}")]
    Fatal(String),
}

impl TaskError {
    /// Fails unless the exit code is 0.
    pub(super) fn check_exit(code: i32) -> Result<(), TaskError> {
        match code {
            0 => Ok(()),
            code => Err(TaskError::Exit(code)),
        }
    }
}

/// A part of a task's life that its executor performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Prepare,
    Start,
    /// Wait for the task to exit.
    Wait,
    Shutdown,
}

/// The next action for a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Wait for a new desired state.
    Pause,
    /// Move to this state and message without calling the executor.
    Enter(TaskState, &'static str),
    Perform(Step),
}

/// Returns the next action from the observed `state` towards `desired`. Both are raw enum values,
/// so that states added by a later version are ordered correctly.
pub(super) fn next(desired: i32, state: i32) -> Next {
    if desired >= TaskState::Shutdown as i32 {
        return if state < TaskState::Complete as i32 {
            Next::Perform(Step::Shutdown)
        } else {
            Next::Pause
        };
    }

    match TaskState::try_from(state) {
        _ if desired < state => Next::Pause,
        // These states have work in progress, even if they equal the desired state.
        Ok(TaskState::Preparing) => Next::Perform(Step::Prepare),
        Ok(TaskState::Starting) => Next::Perform(Step::Start),
        Ok(TaskState::Running) => Next::Perform(Step::Wait),
        _ if desired == state => Next::Pause,
        Ok(TaskState::New | TaskState::Pending | TaskState::Assigned) => {
            Next::Enter(TaskState::Accepted, "accepted")
        }
        Ok(TaskState::Accepted) => Next::Enter(TaskState::Preparing, "preparing"),
        Ok(TaskState::Ready) => Next::Enter(TaskState::Starting, "starting"),
        _ => Next::Pause,
    }
}

/// Moves to `state` and clears the error.
pub(super) fn enter(status: &mut TaskStatus, state: TaskState, message: &str) {
    status.set_state(state);
    status.message = message.to_owned();
    status.err.clear();
}

/// Applies the result of a step. A failure rejects a task that was not yet starting.
pub(super) fn finish(status: &mut TaskStatus, step: Step, result: &Result<(), TaskError>) {
    match (step, result) {
        (Step::Prepare, Ok(())) => enter(status, TaskState::Ready, "prepared"),
        (Step::Start, Ok(())) => enter(status, TaskState::Running, "started"),
        (Step::Wait, Ok(())) => enter(status, TaskState::Complete, "finished"),
        (Step::Shutdown, Ok(())) => enter(status, TaskState::Shutdown, "shutdown"),
        (_, Err(error)) => {
            status.err = error.to_string();
            if status.state < TaskState::Starting as i32 {
                status.set_state(TaskState::Rejected);
            } else {
                status.set_state(TaskState::Failed);
            }
        }
    }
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
        let accept = Next::Enter(Accepted, "accepted");
        let preparing = Next::Enter(Preparing, "preparing");
        let starting = Next::Enter(Starting, "starting");
        let (pause, stop) = (Next::Pause, Next::Perform(Step::Shutdown));
        let [prepare, start, wait] = [Step::Prepare, Step::Start, Step::Wait].map(Next::Perform);
        let table = [
            (New, [accept, accept, accept, stop, stop]),
            (Pending, [accept, accept, accept, stop, stop]),
            (Assigned, [accept, accept, accept, stop, stop]),
            (Accepted, [preparing, preparing, preparing, stop, stop]),
            (Preparing, [prepare, prepare, prepare, stop, stop]),
            (Ready, [pause, starting, starting, stop, stop]),
            (Starting, [pause, start, start, stop, stop]),
            (Running, [pause, wait, wait, stop, stop]),
            (Complete, [pause; 5]),
            (Shutdown, [pause; 5]),
            (Failed, [pause; 5]),
            (Rejected, [pause; 5]),
            (Orphaned, [pause; 5]),
        ];
        for (state, steps) in table {
            for (desired, step) in DESIRED.into_iter().zip(steps) {
                assert_eq!(
                    next(desired as i32, state as i32),
                    step,
                    "{state:?}, desired {desired:?}"
                );
            }
        }
        // When desired equals observed, only in-progress states continue.
        assert_eq!(next(Accepted as i32, Accepted as i32), pause);
        assert_eq!(next(Assigned as i32, Assigned as i32), pause);
        assert_eq!(next(Preparing as i32, Preparing as i32), prepare);
        // An unknown state from a future version.
        assert_eq!(next(Running as i32, 300), pause);
    }

    fn after(mut status: TaskStatus, step: Step, result: Result<(), TaskError>) -> TaskStatus {
        finish(&mut status, step, &result);
        status
    }

    #[test]
    fn success_advances_and_clears_error() {
        for (state, step, expected) in [
            (Preparing, Step::Prepare, status(Ready, "prepared")),
            (Starting, Step::Start, status(Running, "started")),
            (Running, Step::Wait, status(Complete, "finished")),
            (Running, Step::Shutdown, status(Shutdown, "shutdown")),
        ] {
            let mut before = status(state, "");
            before.err = "no suitable node".to_owned();
            assert_eq!(after(before, step, Ok(())), expected);
        }
    }

    #[test]
    fn error_rejects_task_before_starting_and_fails_it_later() {
        for (state, step, expected) in [
            (Preparing, Step::Prepare, Rejected),
            (Starting, Step::Start, Failed),
            (Running, Step::Wait, Failed),
        ] {
            let status = after(status(state, "kept"), step, Err(TaskError::Exit(1)));
            assert_eq!((status.state(), &*status.message), (expected, "kept"));
            assert_eq!(status.err, "task: non-zero exit (1)");
        }
    }
}
