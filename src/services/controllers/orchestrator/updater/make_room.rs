//! The fallback to stop-first for a slot whose old task is all that keeps the new one from a node.
//!
//! With start-first, the old task holds its host ports and reservations until the new one runs. If
//! no other node can take the new task, each would wait for the other forever.

use std::time::Duration;

use prost_types::Timestamp;

use super::slot;
use crate::api::task::{self, ASSIGNED, COMPLETE, PENDING, READY, RUNNING};
use crate::api::types::{Service, Task};
use crate::api::{defaults, time};
use crate::services::model::filters::fit::needs_place_of;
use crate::services::model::rollout::status;
use crate::services::model::tasks::lifecycle::SlotKey;
use crate::services::model::volumes::tasks::{Binding, binding};
use crate::storage::{StoreError, Tx};

/// Time from the creation of a new task to its first check, and the least between two checks.
pub(super) const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Time beyond its grace period that a task may take to be reported as stopped.
const STOP_MARGIN: Duration = Duration::from_secs(5);

/// Stops the predecessor of a new task that needs its place. Returns the time until the next check,
/// or `None` if the new task no longer waits for a node beside a predecessor.
pub(super) fn check(
    tx: &mut Tx,
    service: &Service,
    task_id: &str,
    now: Timestamp,
) -> Result<Option<Duration>, StoreError> {
    let new = tx.get::<Task>(task_id)?;
    let Some(new) = new.filter(|new| task::is_runnable(new) && !task::is_placed(new)) else {
        return Ok(None);
    };
    let mut others = SlotKey::of(&new, service).tasks(|by| tx.find::<Task>(by))?;
    others.retain(|other| task::is_runnable(other) && !task::has_stopped(other));
    let [old] = others.as_slice() else {
        return Ok(None);
    };
    let created_at = new.meta().created_at.unwrap_or_default();
    let waited = time::to_std_or_zero(Some(&time::between(&created_at, &now)));
    if may_get_room_elsewhere(tx, old, waited) && binding(&*tx, &new)? != Binding::Required {
        return Ok(Some(CHECK_INTERVAL_MIN));
    }
    let is_unschedulable = task::observed_state(&new) == PENDING && !new.status().err.is_empty();
    if !is_unschedulable || !needs_place_of(tx, &new, old)? || !may_use_node_of(tx, &new, old)? {
        return Ok(Some(waited.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)));
    }
    slot::shut_down(tx, service, &others, /* spare_one */ false)?;
    if let Some(service) = status::with_stop_first_note(service) {
        tx.update(service)?;
    }
    Ok(None)
}

/// Returns true while another replica is stopping, whose node the new task may then take.
fn may_get_room_elsewhere(tx: &Tx, old: &Task, waited: Duration) -> bool {
    let is_stopping = |desired: i32, observed: i32| {
        desired > COMPLETE && (ASSIGNED..=RUNNING).contains(&observed)
    };
    let grace = old.spec().container().stop_grace_period;
    let grace = time::to_std_or_zero(Some(&grace.unwrap_or(defaults::STOP_GRACE_PERIOD)));
    old.slot != 0
        && waited < grace.saturating_add(STOP_MARGIN)
        && tx.applied_task_counts(&old.service_id).sum(is_stopping) > 0
}

/// Returns false if the volumes of `new` keep it from the node of `old`.
fn may_use_node_of(tx: &Tx, new: &Task, old: &Task) -> Result<bool, StoreError> {
    let mut placed = new.clone();
    placed.node_id.clone_from(&old.node_id);
    placed.desired_state = READY;
    placed.status.get_or_insert_default().state = ASSIGNED;
    Ok(binding(tx, &placed)? != Binding::Misplaced)
}
