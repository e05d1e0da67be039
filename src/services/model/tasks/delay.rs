//! The delay between the creation of a task and its start.
//!
//! The delay is chosen once and stored in the task, and it counts from the task's creation. A new
//! leader and `explain` therefore arrive at the same time as the leader that created the task.

use std::time::Duration;

use prost_types::Timestamp;

use super::history::{has_exited, is_own_failure};
use super::lifecycle::{SlotKey, TaskFactory, is_unaccepted_on_disconnected_node};
use super::slots::{Vacancy, vacancy_reason};
use crate::api::labels::{self, DELAY_MAX_LABEL};
use crate::api::task::{self, COMPLETE, READY};
use crate::api::time;
use crate::api::types::{Node, Service, Task};
use crate::services::model::cluster::{GRACE_PERIODS_MIN, heartbeat_period};
use crate::services::model::facts::{Interruption, TaskFacts, has_retry_left, start_delay};
use crate::storage::{Source, StoreError};

/// Minimum delay that the backoff doubles. Without it, a zero delay would never grow.
const BACKOFF_BASE: Duration = Duration::from_millis(500);

/// Returns the remaining start delay of a task in the slot `key`.
pub(crate) fn left(
    source: &impl Source,
    key: &SlotKey,
    task: &Task,
    now: Timestamp,
) -> Result<Duration, StoreError> {
    // Earlier versions and Docker do not store every delay. If the previous task was told to stop,
    // as in an update, this task is not a restart and has no delay.
    if task.desired_state != READY
        || (TaskFacts::own_delay(task).is_none()
            && vacancy_reason(source, key)? == Vacancy::Stopped)
    {
        return Ok(Duration::ZERO);
    }

    let age = time::elapsed(task::creation_time(task), now);
    Ok(start_delay(task).saturating_sub(age))
}

/// Returns the delay of the task that restarts `old`, which was on `node`.
pub(crate) fn after(
    old: &Task,
    node: Option<&Node>,
    service: &Service,
    factory: &TaskFactory,
) -> Duration {
    if is_retried_at_once(old)
        || is_unaccepted_on_disconnected_node(old, node)
        || node.is_some_and(task::is_drained)
    {
        return Duration::ZERO;
    }
    next_backoff(old, service)
        .or_else(|| after_node_failure(old, node?, factory))
        .unwrap_or_else(|| task::restart_delay(old))
}

/// Returns true if the task ended before its program ran, and its node may be at fault. Such a task
/// is retried without a delay.
pub(crate) fn is_retried_at_once(task: &Task) -> bool {
    has_retry_left(task) || TaskFacts::interruption(task) == Some(Interruption::BeforeStart)
}

/// Returns the restart delay for the replacement of a failed task, or `None` if the service does
/// not enable backoff or the task did not fail. The delay doubles with each failure. It returns to
/// the policy's delay once a task has run for as long as the maximum delay.
fn next_backoff(task: &Task, service: &Service) -> Option<Duration> {
    let delay_max = labels::duration(service.spec().annotations(), DELAY_MAX_LABEL)?;
    if !is_own_failure(task) || task::observed_state(task) == COMPLETE {
        return None;
    }

    let policy_delay = task::restart_delay(task);
    if TaskFacts::failures(task).is_none() || lifetime(task) >= delay_max {
        return Some(policy_delay);
    }
    let doubled = start_delay(task).max(BACKOFF_BASE).saturating_mul(2);
    Some(doubled.min(delay_max).max(policy_delay))
}

/// Returns the rest of the restart delay of a task that was lost with its node, or `None` for any
/// other task. The delay counts from the node's last heartbeat. That time is not stored, so this
/// subtracts the shortest silence after which a node is marked down.
fn after_node_failure(task: &Task, node: &Node, factory: &TaskFactory) -> Option<Duration> {
    let silent_for = heartbeat_period(factory.cluster.as_deref()?) * GRACE_PERIODS_MIN;
    let is_lost = task::is_down(node) && !has_exited(task);
    is_lost.then(|| task::restart_delay(task).saturating_sub(silent_for))
}

/// Estimates how long a task ran, from the end of its restart delay to its last status.
pub(crate) fn lifetime(task: &Task) -> Duration {
    let ended = task::status_time(task).unwrap_or_default();
    time::elapsed(task::creation_time(task), ended).saturating_sub(start_delay(task))
}
