//! The tasks that may run on while their node is being [drained](crate::services::model::drain).

use std::collections::BTreeSet;

use crate::api::admin::NodeDrain;
use crate::api::release::is_attempt;
use crate::api::task;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Node, Task};
use crate::services::model::facts::{TaskFacts, was_evicted};
use crate::storage::{By, Source, StoreError};

/// Returns the node's drain, if the node is drained and may still have running tasks.
pub(crate) fn in_progress(
    source: &impl Source,
    node_id: &str,
) -> Result<Option<NodeDrain>, StoreError> {
    match source.get_record(node_id)? {
        Some(drain) if is_drained_and_up(source, node_id)? => Ok(Some(drain)),
        _ => Ok(None),
    }
}

/// Returns true if a task may run on for now although its node is drained. A job's task would have
/// to start over anyway, and a replica with the restart condition `none` gets no successor. A
/// release command is given the time to finish, since a migration may not survive an interruption.
pub(crate) fn spares(source: &impl Source, task: &Task) -> Result<bool, StoreError> {
    Ok(task::is_serving(task)
        && (task.job_iteration.is_none() || is_attempt(task))
        && (task.slot == 0 || task::restart_condition(task) != RestartCondition::None)
        && !was_evicted(task)
        && !TaskFacts::is_released(task)
        && in_progress(source, &task.node_id)?.is_some())
}

/// Returns true if the node's drain must fail rather than stop a replica that cannot move.
pub(crate) fn must_move(source: &impl Source, node_id: &str) -> Result<bool, StoreError> {
    Ok(in_progress(source, node_id)?.is_some_and(|drain| drain.must_move))
}

/// Returns true if the tasks with the `stranded_ids`, which no other node can take, should serve on.
/// They do while another replica of their node awaits its successor, or a release command runs there.
pub(crate) fn keeps_stranded(
    source: &impl Source,
    node_id: &str,
    stranded_ids: &BTreeSet<String>,
) -> Result<bool, StoreError> {
    source.any::<Task>(By::NodeId(node_id.to_owned()), |task| {
        Ok(is_awaited(&task) && !stranded_ids.contains(&task.id) && spares(source, &task)?)
    })
}

/// Returns true for a task of a replica or of a release command that has not stopped yet. A drain
/// stops the node's global tasks only after all such tasks.
pub(crate) fn is_awaited(task: &Task) -> bool {
    (task.slot != 0 || is_attempt(task)) && !task::has_stopped(task)
}

pub(crate) fn is_drained_and_up(source: &impl Source, node_id: &str) -> Result<bool, StoreError> {
    let node = source.get::<Node>(node_id)?;
    Ok(node.is_some_and(|node| task::is_drained(&node) && !task::is_down(&node)))
}
