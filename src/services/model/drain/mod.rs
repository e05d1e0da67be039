//! The time for which a drained node keeps its running tasks, so that they can be
//! [replaced](super::slot) without an outage.
//!
//! `swarmctl node drain` stores a record, which is deleted once the node's replicas have stopped or
//! the cluster's deadline has passed. A drained node without a record loses all tasks at once. That
//! is how global tasks stop last, and how the deadline takes effect.
//!
//! A drain is refused while the [disruption budget](super::budget) of one of the node's tasks is used
//! up, and `swarmctl` asks again. If a budget runs out later, the drain goes
//! on, and at its deadline it fails: the node gets its earlier availability back.
//!
//! A drain through the Docker API has no record, because scripts rely on its timing. For example, a
//! script drains a node, sleeps for 30 s and copies a directory away. If a task were still running
//! then, its later writes would be lost.

use std::time::Duration;

use prost_types::Timestamp;

use super::budget::Shortage;
use super::cluster::default_cluster;
use super::facts::{TaskFacts, was_evicted};
use crate::api::admin::NodeDrain;
use crate::api::labels::{self, DRAIN_DEADLINE_LABEL};
use crate::api::naming::node_display_name;
use crate::api::release::is_attempt;
use crate::api::task;
use crate::api::types::node_spec::Availability;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Node, Service, Task};
use crate::storage::{By, Source, StoreError, Tx};

/// A kind of `swarmctl node drain`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainMode {
    /// Each replica runs until its successor is ready.
    PrepareFirst,
    /// Replicas move start-first, whatever their update order.
    StartFirst,
    /// Like `PrepareFirst`, but `swarmmanager.max-unavailable` does not apply.
    IgnoreBudgets,
}

impl DrainMode {
    pub(crate) const ALL: [Self; 3] = [Self::PrepareFirst, Self::StartFirst, Self::IgnoreBudgets];

    /// Returns the request metadata whose presence selects this mode in `UpdateNode`. Without a mode
    /// all tasks stop at once, which matches SwarmKit.
    pub fn metadata_key(self) -> &'static str {
        match self {
            Self::PrepareFirst => "swarm-prepare-first",
            Self::StartFirst => "swarm-start-first",
            Self::IgnoreBudgets => "swarm-ignore-budgets",
        }
    }
}

/// The way in which a drain ends.
enum Outcome {
    Done,
    Failed(Shortage),
}

/// Returns the reason, if any, why a drain of this node must not begin yet. It would stop the node's
/// database at once, only to wait for a budget and perhaps fail. A member that is restarting counts
/// too, because the drain would keep it from returning.
pub(crate) fn obstacle(
    source: &impl Source,
    node: &Node,
    now: Timestamp,
) -> Result<Option<Shortage>, StoreError> {
    if task::is_down_drained_or_removed(Some(node)) {
        return Ok(None);
    }
    for task in source.find::<Task>(By::NodeId(node.id.clone()))? {
        if task::is_runnable(&task)
            && let Some(service) = source.get::<Service>(&task.service_id)?
            && let Some(found) = Shortage::without(source, &service, &task, None, now)?
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Gives a drained node's replicas time to move, and replaces any drain in progress. A drain that
/// fails restores the `earlier` availability.
pub(crate) fn begin(
    tx: &mut Tx,
    node_id: &str,
    mode: DrainMode,
    earlier: Availability,
) -> Result<(), StoreError> {
    let now = tx.stamp().now;
    // The mode is stored as flags, because a leader of release 0.4 reads `start_first`.
    let drain = NodeDrain {
        node_id: node_id.to_owned(),
        started_unix_seconds: now.seconds,
        start_first: mode == DrainMode::StartFirst,
        force: mode == DrainMode::IgnoreBudgets,
        was_paused: earlier == Availability::Pause,
    };
    match outcome(&*tx, &drain, now)? {
        Some(Outcome::Done) => cut_short(tx, node_id),
        _ => tx.put_record(&drain, node_id),
    }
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
    drain.map_or(Ok(false), |drain| {
        Ok(outcome(source, &drain, now)?.is_some())
    })
}

/// Ends the node's drain, if that is due.
pub(crate) fn end(tx: &mut Tx, node_id: &str, now: Timestamp) -> Result<(), StoreError> {
    if !is_due(&*tx, node_id, now)? {
        return Ok(());
    }
    if let Some(drain) = in_progress(&*tx, node_id)?
        && let Some(Outcome::Failed(Shortage { replica, .. })) = outcome(&*tx, &drain, now)?
        && let Some(node) = tx.get::<Node>(node_id)?
    {
        let name = node_display_name(&node);
        tracing::warn!(node = node_id, name, %replica, "drain failed: too few replicas are available");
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
    if drain.force {
        return Ok(None);
    }
    let node_id = drain.node_id.as_str();
    for task in source.find::<Task>(By::NodeId(node_id.to_owned()))? {
        if task::is_serving(&task)
            && let Some(service) = source.get::<Service>(&task.service_id)?
            && let Some(found) = Shortage::without(source, &service, &task, Some(node_id), now)?
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Returns `None` while the drain goes on.
fn outcome(
    source: &impl Source,
    drain: &NodeDrain,
    now: Timestamp,
) -> Result<Option<Outcome>, StoreError> {
    if !is_drained_and_up(source, &drain.node_id)? {
        return Ok(Some(Outcome::Done));
    }
    let cluster = default_cluster(source)?.unwrap_or_default();
    let deadline = labels::deadline(cluster.spec().annotations(), DRAIN_DEADLINE_LABEL);
    // A clock that was set far back must not prolong the drain.
    let elapsed = Duration::from_secs(now.seconds.abs_diff(drain.started_unix_seconds));
    if deadline.is_none_or(|deadline| elapsed >= deadline) {
        let shortage = shortage(source, drain, now)?;
        return Ok(Some(shortage.map_or(Outcome::Done, Outcome::Failed)));
    }
    let is_awaited = |it: &Task| (it.slot != 0 || is_attempt(it)) && !task::has_stopped(it);
    let is_moving =
        source.any::<Task>(By::NodeId(drain.node_id.clone()), |it| Ok(is_awaited(&it)))?;
    Ok((!is_moving && shortage(source, drain, now)?.is_none()).then_some(Outcome::Done))
}

fn is_drained_and_up(source: &impl Source, node_id: &str) -> Result<bool, StoreError> {
    let node = source.get::<Node>(node_id)?;
    Ok(node.is_some_and(|node| task::is_drained(&node) && !task::is_down(&node)))
}
