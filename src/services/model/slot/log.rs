//! The debug log of the leader's decisions about slots.
//!
//! These events and the scheduler's have the target `decision`. A bug bundle includes them in full,
//! so they may hold names and IDs, but never a spec or an error from a node, which can quote a
//! variable. A decision is logged when it is made: if its transaction fails, it is logged again.

use std::collections::HashMap;

use tracing::{Level, debug};

use super::Change;
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::types::Task;
use crate::services::model::facts::StopKind;
use crate::services::model::wait::Cause;

/// Maximum number of tasks whose last reason to wait is remembered.
const REASONS_MAX: usize = 50_000;

/// Logs a change to a task of a slot.
pub(super) fn log_change(change: &Change) {
    let (task, reason): (&Task, _) = match change {
        Change::Create(task) => (task, None),
        Change::Admit(task)
        | Change::Abandon(task)
        | Change::Keep(task)
        | Change::Link(task, _)
        | Change::Start(task)
        | Change::Suspend(task) => (task, None),
        Change::Stop(task, reason, _)
        | Change::StopAsLast(task, reason)
        | Change::Remove(task, reason) => (task, Some(StopKind::from(reason))),
        // These only accompany one of the changes above.
        Change::UseAttempt | Change::BeginUpdate | Change::NoteEarlyStop => return,
    };
    log_task_change(task, change.into(), reason);
}

/// Logs that `task` undergoes `change`, such as "start". A stop has a `reason`.
pub(super) fn log_task_change(task: &Task, change: &'static str, reason: Option<StopKind>) {
    debug!(
        target: "decision",
        slot = short_task_name(task),
        task = task.id,
        change,
        reason = reason.map(|reason| reason.to_string()),
        state = task.status().state().as_str_name(),
        spec_version = task.spec_version.map(|version| version.index),
        "changing a slot"
    );
}

/// A log of the reasons for which tasks wait. A waiting task is examined after every change to the
/// objects that block it, so the log skips a reason that it has already given for that task.
#[derive(Debug, Default)]
pub(crate) struct WaitLog {
    /// The last reason by task ID. This stays empty unless decisions are logged.
    reasons: HashMap<String, String>,
}

impl WaitLog {
    /// Logs the [cause](super::Waiting::cause) of a task's wait, if it is new.
    pub(crate) fn record(&mut self, task: &Task, cause: Option<&Cause>) {
        if !tracing::enabled!(target: "decision", Level::DEBUG) {
            return;
        }
        let reason = wait_reason(cause);
        if self.reasons.get(&task.id) == Some(&reason) {
            return;
        }

        let slot = short_task_name(task);
        debug!(target: "decision", slot, task = task.id, reason, "task waits");

        // Forgetting the reasons only repeats one line for each task that still waits.
        if self.reasons.len() >= REASONS_MAX {
            self.reasons.clear();
        }
        self.reasons.insert(task.id.clone(), reason);
    }
}

/// Names the kind of a wait and the object that blocks the task.
fn wait_reason(cause: Option<&Cause>) -> String {
    let Some(cause) = cause else {
        return "progress of the allocator, the scheduler or its node".to_owned();
    };

    let kind: &str = cause.into();
    match cause {
        Cause::Predecessor { task, .. }
        | Cause::OtherReplica(task)
        | Cause::Turn(task)
        | Cause::Rival(task) => {
            format!("{kind}: task {}", task.id)
        }
        Cause::Budget(shortage) => format!("{kind}: {shortage}"),
        Cause::Dependency(awaited) => format!("{kind}: {awaited}"),
        Cause::AwaitedVolume(volume) => format!("{kind}: {}", volume.name),
        Cause::SilentHome(node) => format!("{kind}: {}", node_display_name(node)),
        _ => kind.to_owned(),
    }
}
