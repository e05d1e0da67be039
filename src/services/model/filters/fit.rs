//! The scheduler's filters, applied to one node as it is stored.

use std::sync::Arc;

use super::Requirements;
use super::nodes::{Nodes, TaskUsage};
use crate::api::task;
use crate::api::types::{Node, Task};
use crate::storage::{By, StoreError, Tx};

/// Returns true if `new` does not fit on the node of `old`, but will once `old` has stopped.
pub(crate) fn needs_place_of(tx: &Tx, new: &Task, old: &Task) -> Result<bool, StoreError> {
    let mut requirements = Requirements::of(new);
    // Only room on the node is in question.
    requirements.claims.clear();
    let node = tx.get::<Node>(&old.node_id)?;
    let Some(node) = node.filter(|node| requirements.static_rejection(node).is_none()) else {
        return Ok(false);
    };
    let mut nodes = Nodes::default();
    let index = nodes.set_node(&node);
    let add = |nodes: &mut Nodes, task: &Task| {
        let id: Arc<str> = task.id.as_str().into();
        let usage = TaskUsage::of(task.service_id.as_str().into(), task);
        nodes.add_task(index, &id, &usage, &task.assigned_generic_resources);
    };
    let fits = |nodes: &Nodes| {
        let result = requirements.run_filters(nodes, index, &new.service_id);
        matches!(result, Some((_, None)))
    };
    // Tasks that are stopping are about to make room.
    for other in tx.find::<Task>(By::NodeId(node.id.clone()))? {
        if other.id != old.id && task::is_runnable(&other) && !task::has_stopped(&other) {
            add(&mut nodes, &other);
        }
    }
    let fits_without_old = fits(&nodes);
    add(&mut nodes, old);
    Ok(fits_without_old && !fits(&nodes))
}
