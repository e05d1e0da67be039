//! The ways in which an Engine can fail to prepare a task, other than by a plain rejection.
//!
//! **A task can be stuck.** Since version 29.7, an Engine takes a timeout during a pull for a
//! temporary error. It then reports that error for ever, without pulling again. A task that has
//! reported PREPARING with an error for [`ERROR_TIME_MAX`] is therefore *abandoned*:
//!
//! 1. Its slot records the stop reason, but leaves its desired state alone.
//! 2. The dispatcher tells the task's agent to shut the task down.
//! 3. The agent's report of the shutdown is stored as a rejection, with the last error.
//!
//! From then on, updates, drains and restart policies see an ordinary rejection. A slow pull and a
//! wait for a volume report no error, and may take any time.
//!
//! **An Engine can reject a good task.** It interrupts its work on a task whenever the task changes,
//! as when it is told to start. With containerd's image store, it sometimes mistakes that
//! interruption for a failure. Such a [cancellation](is_cancellation) is not the task's fault.

use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use super::lifecycle::SlotKey;
use crate::api::task::{self, FAILED, REJECTED, RUNNING, SHUTDOWN};
use crate::api::time;
use crate::api::types::{Node, Service, Task, TaskStatus};
use crate::services::model::facts::{StopKind, TaskFacts};
use crate::storage::{Source, StoreError};

/// Time for which a task may report an error while it is being prepared.
const ERROR_TIME_MAX: Duration = Duration::from_secs(30);

/// Time in which a node that has connected reports the current states of its tasks.
const REPORT_TIME: Duration = Duration::from_secs(5);

/// The part of an Engine's error that shows that the Engine has interrupted its own work.
const CANCELLED_ERROR: &str = "context canceled";

/// Returns the time until a task whose preparation has met an error is abandoned, or `None` while
/// its node is not ready. The task may have started since that node's last report.
pub(crate) fn time_left(task: &Task, node: &Node, now: Timestamp) -> Option<Duration> {
    if !task::is_ready(node) {
        return None;
    }

    let ready_for = time::elapsed(node.meta().updated_at.unwrap_or_default(), now);
    let left = ERROR_TIME_MAX.saturating_sub(task::time_in_state(task, now));
    Some(left.max(REPORT_TIME.saturating_sub(ready_for)))
}

pub(crate) fn is_abandoned(task: &Task) -> bool {
    TaskFacts::stop(task) == Some(StopKind::Stuck)
}

/// Returns the task with the desired state that its agent gets.
pub(crate) fn for_agent(mut task: Arc<Task>) -> Arc<Task> {
    if task::is_runnable(&task) && is_abandoned(&task) {
        Arc::make_mut(&mut task).desired_state = SHUTDOWN;
    }
    task
}

/// Turns an agent's `report` of the shutdown of an abandoned task into a rejection, unless the task
/// has got as far as its start after all. The task then ends like any other that was rejected.
pub(crate) fn reject_if_abandoned(task: &mut Task, report: &mut TaskStatus) {
    if report.state != SHUTDOWN || task::observed_state(task) > task::READY || !is_abandoned(task) {
        return;
    }

    report.state = REJECTED;
    report.err.clone_from(&task.status().err);
    if task::is_runnable(task) {
        TaskFacts::edit(task, |facts| (facts.stop, facts.stop_detail) = (None, None));
    }
}

/// Returns true if `report` ends a task only because its Engine has interrupted its own work.
///
/// That is rare. If the slot's previous task has ended in the same way, the error has another cause,
/// and retrying it without a delay would be a tight loop.
pub(crate) fn is_cancellation(
    source: &impl Source,
    task: &Task,
    report: &TaskStatus,
) -> Result<bool, StoreError> {
    let is_cancelled = |status: &TaskStatus| {
        matches!(status.state, FAILED | REJECTED) && status.err.contains(CANCELLED_ERROR)
    };
    if task::observed_state(task) >= RUNNING || !is_cancelled(report) {
        return Ok(false);
    }
    let Some(service) = source.get::<Service>(&task.service_id)? else {
        return Ok(false);
    };

    let others = SlotKey::of(task, &service).tasks(source)?.into_iter();
    let others = others.filter(|other| other.id != task.id);
    let previous = others.max_by_key(|other| task::creation_key(other));
    Ok(previous.is_none_or(|previous| !is_cancelled(previous.status())))
}
