//! The time for which a drained node keeps its running tasks, so that they can be
//! [replaced](super::slot) without an outage.
//!
//! `swarmctl node drain` stores a record, which is deleted once the node's replicas have stopped or
//! the cluster's deadline has passed. A drained node without a record loses all tasks at once. That
//! is how global tasks stop last, and how the deadline takes effect.
//!
//! If stopping the remaining tasks would exceed a [disruption budget](super::budget), the drain goes
//! on, and at its deadline it fails: the node gets its earlier availability back.
//!
//! A drain through the Docker API has no record, because scripts rely on its timing. For example, a
//! script drains a node, sleeps for 30 s and copies a directory away. If a task were still running
//! then, its later writes would be lost.

use std::time::Duration;

use prost_types::Timestamp;

use super::budget::Shortage;
use super::cluster::DEFAULT_CLUSTER;
use super::facts::{TaskFacts, was_evicted};
use crate::api::admin::NodeDrain;
use crate::api::labels::{self, DRAIN_DEADLINE_LABEL};
use crate::api::release::is_attempt;
use crate::api::task;
use crate::api::types::node_spec::Availability;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Cluster, Node, Service, Task};
use crate::storage::{By, Source, StoreError, Tx};

/// Gives a node's replicas time to move, if the node is drained. `drain` has the options, and
/// replaces any drain in progress.
pub(crate) fn begin(tx: &mut Tx, node_id: &str, mut drain: NodeDrain) -> Result<(), StoreError> {
    let now = tx.stamp().now;
    (drain.node_id, drain.started_unix_seconds) = (node_id.to_owned(), now.seconds);
    if is_over(&*tx, &drain, now)? && shortage(&*tx, &drain, now)?.is_none() {
        return cut_short(tx, node_id);
    }
    tx.put_record(&drain, node_id)
}

/// Ends the node's drain now, so that its remaining tasks stop.
pub(crate) fn cut_short(tx: &mut Tx, node_id: &str) -> Result<(), StoreError> {
    tx.delete_record::<NodeDrain>(node_id)
}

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

/// Returns true if the node has a record that is due for [`end`].
pub(crate) fn is_due(
    source: &impl Source,
    node_id: &str,
    now: Timestamp,
) -> Result<bool, StoreError> {
    let drain = source.get_record(node_id)?;
    drain.map_or(Ok(false), |drain| is_over(source, &drain, now))
}

/// Ends the node's drain, if that is due.
pub(crate) fn end(tx: &mut Tx, node_id: &str, now: Timestamp) -> Result<(), StoreError> {
    if !is_due(&*tx, node_id, now)? {
        return Ok(());
    }
    if let Some(drain) = in_progress(&*tx, node_id)?
        && let Some(Shortage { replica, .. }) = shortage(&*tx, &drain, now)?
        && let Some(node) = tx.get::<Node>(node_id)?
    {
        tracing::warn!(node = node_id, %replica, "drain failed: too few replicas are available");
        let mut node = Node::clone(&node);
        let earlier = if drain.was_paused {
            Availability::Pause
        } else {
            Availability::Active
        };
        node.spec.get_or_insert_default().set_availability(earlier);
        tx.update(node)?;
    }
    tx.delete_record::<NodeDrain>(node_id)
}

/// Returns the reason, if any, why the node's remaining tasks must not all stop now.
fn shortage(
    source: &impl Source,
    drain: &NodeDrain,
    now: Timestamp,
) -> Result<Option<Shortage>, StoreError> {
    let node_id = drain.node_id.as_str();
    for task in source.find::<Task>(By::NodeId(node_id.to_owned()))? {
        if !drain.force
            && task::is_serving(&task)
            && let Some(service) = source.get::<Service>(&task.service_id)?
            && let Some(found) = Shortage::without(source, &service, &task, Some(node_id), now)?
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

fn is_over(source: &impl Source, drain: &NodeDrain, now: Timestamp) -> Result<bool, StoreError> {
    let mut clusters = source.find::<Cluster>(By::Name(DEFAULT_CLUSTER.to_owned()))?;
    let cluster = clusters.pop().unwrap_or_default();
    let deadline = labels::deadline(cluster.spec().annotations(), DRAIN_DEADLINE_LABEL);
    // A clock that was set far back must not prolong the drain.
    let elapsed = Duration::from_secs(now.seconds.abs_diff(drain.started_unix_seconds));
    if deadline.is_none_or(|deadline| elapsed >= deadline)
        || !is_drained_and_up(source, &drain.node_id)?
    {
        return Ok(true);
    }
    let tasks = source.find::<Task>(By::NodeId(drain.node_id.clone()))?;
    Ok(tasks
        .iter()
        .all(|task| (task.slot == 0 && !is_attempt(task)) || task::has_stopped(task))
        && shortage(source, drain, now)?.is_none())
}

fn is_drained_and_up(source: &impl Source, node_id: &str) -> Result<bool, StoreError> {
    let node = source.get::<Node>(node_id)?;
    Ok(node.is_some_and(|node| task::is_drained(&node) && !task::is_down(&node)))
}
