//! Replacing one task: the old one is told to stop, a new one is prepared in its slot and waits its turn.
//!
//! Runs inside a store transaction and reads everything it depends on again. What
//! has to happen after the commit, the start of the replacement, is returned and not yet armed.

use std::time::Duration;

use tracing::warn;

use super::delays::{DelayedStart, OldTask};
use super::history::{RestartHistory, has_ended_by_itself};
use super::stop::StopReason;
use super::task::{self, COMPLETE, DELAY_LABEL, READY, SHUTDOWN, SlotKey, TaskMaker};
use super::updater::slot::still_running;
use crate::api::time;
use crate::api::types::service_spec::Mode;
use crate::api::types::{Node, Service, Task};
use crate::storage::{StoreError, Tx};

/// Label of a service whose tasks wait longer and longer when they fail again and again: for this long at most, such as
/// `5m`.
pub const DELAY_MAX_LABEL: &str = "swarmmanager.restart-delay-max";

/// A policy without a delay has it grow from here.
const DELAY_GROWS_FROM: Duration = Duration::from_millis(500);

/// What restarts need besides the store.
pub struct RestartContext<'a> {
    pub history: &'a mut RestartHistory,
    pub maker: &'a TaskMaker,
}

/// Replaces a task of this service that has ended or has to end. The write order is: the old task, then the
/// new one. `None` if the policy forbids a replacement; the old task is then only told to stop.
///
/// The caller has made sure that the task is not waiting for its own start.
pub fn restart(
    tx: &mut Tx,
    task: &Task,
    service: &Service,
    context: &mut RestartContext<'_>,
) -> Result<Option<DelayedStart>, StoreError> {
    if task.desired_state > COMPLETE {
        return Ok(None);
    }
    let why = StopReason::of_loss(tx, task)?;
    task::raise_desired(tx, &task.id, SHUTDOWN, &why)?;

    let node = if task.node_id.is_empty() {
        None
    } else {
        tx.get::<Node>(&task.node_id)?
    };
    // What has never been in an agent's hands is not restarted but placed anew.
    let untaken = task::is_untaken(task, node.as_deref());
    let key = SlotKey::of(task, service);
    let history = &mut context.history;
    if !untaken && !history.should_restart(task, &key, task::is_job(service)) {
        return Ok(None);
    }
    let Some(mut replacement) = replacement(task, service, context.maker) else {
        return Ok(None);
    };
    let growing = growing_delay(task, service);
    if let Some(delay) = growing {
        let labels = &mut replacement.annotations.get_or_insert_default().labels;
        let delay = humantime::format_duration(delay).to_string();
        labels.insert(DELAY_LABEL.to_owned(), delay);
    }
    let replacement = tx.create(replacement)?;

    let delay = growing.unwrap_or_else(|| task::restart_delay(task));
    let mut start = delayed_start(task, node.as_deref(), replacement.id.clone(), delay);
    if task.desired_state == READY {
        // It was waiting itself: whoever takes its place waits for the one that runs.
        start.old = still_running(tx, &key)?;
    }
    if has_ended_by_itself(task) {
        let key = SlotKey::of(&replacement, service);
        context.history.record(&replacement, key, context.maker.now);
    }
    Ok(Some(start))
}

/// The new task: of the service as it is now, in the same slot or on the same node.
fn replacement(task: &Task, service: &Service, maker: &TaskMaker) -> Option<Task> {
    let (slot, node_id) = match task::mode(service) {
        Some(Mode::Replicated(_) | Mode::ReplicatedJob(_)) => (task.slot, ""),
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => (0, task.node_id.as_str()),
        None => {
            warn!(
                service = service.id,
                task = task.id,
                "the service has no known mode; its task is not replaced"
            );
            return None;
        }
    };
    let mut new = maker.make(service, slot, node_id);
    new.desired_state = READY;
    Some(new)
}

/// How long the successor of a task that has failed waits, if its service lets that grow: twice as long as this one did,
/// unless this one has run for the longest wait.
fn growing_delay(task: &Task, service: &Service) -> Option<Duration> {
    let annotations = service.spec.as_ref()?.annotations.as_ref();
    let longest = time::labelled(annotations, DELAY_MAX_LABEL)?;
    if !has_ended_by_itself(task) || task::observed(task) == COMPLETE {
        return None;
    }
    let usual = task::restart_delay(task);
    let Some(last) = task::grown_delay(task) else {
        return Some(usual);
    };
    let created = task.meta.as_ref()?.created_at?;
    let lived = time::to_std(&time::between(&created, &task::status_time(task)?));
    if lived.unwrap_or_default().saturating_sub(last) >= longest {
        return Some(usual);
    }
    let twice = last.max(DELAY_GROWS_FROM).saturating_mul(2);
    Some(twice.min(longest).max(usual))
}

/// Tasks of a drained node, and those that their node has not taken up, move without delay; nobody waits for a node
/// that is silent to stop anything.
fn delayed_start(
    task: &Task,
    node: Option<&Node>,
    new_id: String,
    delay: Duration,
) -> DelayedStart {
    let untaken = task::is_untaken(task, node);
    let delay = if untaken || node.is_some_and(task::is_drained) {
        Duration::ZERO
    } else {
        delay
    };
    let waits = !untaken && !node.is_some_and(task::is_down) && !task::is_terminal(task);
    DelayedStart {
        task_id: new_id,
        delay,
        old: waits.then(|| OldTask {
            id: task.id.clone(),
            node_id: task.node_id.clone(),
        }),
    }
}
