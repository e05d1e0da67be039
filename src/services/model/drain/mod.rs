//! The time for which a drained node keeps its running tasks, so that they can be
//! [replaced](super::slot) without an outage.
//!
//! `swarmctl node drain` stores a record, which is deleted once the node's replicas have stopped or
//! the cluster's deadline has passed. A drained node without a record loses all tasks at once. That
//! is how global tasks stop last, and how the deadline takes effect.
//!
//! The node's tasks stop in this order:
//!
//! 1. Each replica that can move stops when its successor is ready.
//! 2. The replicas that no other node can take stop together with the last one that moves. A database
//!    thus serves while another node pulls the image of its web server.
//! 3. Global tasks stop when no replica is left.
//!
//! A drain is refused while the [disruption budget](super::budget) of one of the node's tasks is used
//! up, and `swarmctl` asks again. If a budget runs out later, the drain goes on, and at its deadline
//! it is *undone*: the node gets its earlier availability back. So is a start-first drain in which a
//! replica turns out to be unable to move. A second record has the drain's `status` for clients.
//!
//! A drain through the Docker API has no record, because scripts rely on its timing. For example, a
//! script drains a node, sleeps for 30 s and copies a directory away. If a task were still running
//! then, its later writes would be lost.

pub(crate) mod status;

use std::time::Duration;

use prost_types::Timestamp;

use super::budget::Shortage;
use super::cluster::default_cluster;
use super::tasks::draining::{in_progress, is_awaited, is_drained_and_up, spares};
use crate::api::admin::NodeDrain;
use crate::api::labels::{self, DRAIN_DEADLINE_LABEL};
use crate::api::naming::{is_desired_manager, node_display_name, short_task_name};
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Service, Task};
use crate::api::{pair, task, time};
use crate::storage::{By, Source, StoreError, Tx};

/// The options that the operator has chosen for a node's drain.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options {
    pub start_first: bool,
    pub force: bool,
    pub must_move: bool,
}

/// The way in which a drain ends.
enum Outcome {
    Done,
    /// The drain must be undone. Holds the reason and the remedy.
    Failed(String),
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
    options: Options,
    earlier: Availability,
) -> Result<(), StoreError> {
    let now = tx.stamp().now;
    let drain = NodeDrain {
        node_id: node_id.to_owned(),
        started_unix_seconds: now.seconds,
        start_first: options.start_first,
        force: options.force,
        must_move: options.must_move,
        was_paused: earlier == Availability::Pause,
    };

    // If no replica has to move, or the deadline is zero, the remaining tasks stop at once.
    match outcome(&*tx, &drain, now)? {
        Some(Outcome::Done) => cut_short(tx, node_id),
        _ => tx.put_record(&drain, node_id),
    }
}

/// Lets the node's drain, if one is in progress, stop tasks even if that violates a disruption
/// budget or they cannot move to another node.
pub(crate) fn force(tx: &mut Tx, node_id: &str) -> Result<(), StoreError> {
    let Some(mut drain) = in_progress(&*tx, node_id)? else {
        return Ok(());
    };
    drain.force = true;
    drain.must_move = false;
    tx.put_record(&drain, node_id)
}

/// Ends the node's drain now, so that its remaining tasks stop.
pub(crate) fn cut_short(tx: &mut Tx, node_id: &str) -> Result<(), StoreError> {
    tx.delete_record::<NodeDrain>(node_id)
}

/// Returns the time for which a drain keeps tasks running.
pub(crate) fn deadline(source: &impl Source) -> Result<Duration, StoreError> {
    let cluster = default_cluster(source)?.unwrap_or_default();
    let deadline = labels::deadline(cluster.spec().annotations(), DRAIN_DEADLINE_LABEL);
    Ok(deadline.unwrap_or_default())
}

/// Returns the shell command that removes a down node. A manager must be demoted first.
pub(crate) fn removal_command(source: &impl Source, node: &Node) -> Result<String, StoreError> {
    let id = node.id.as_str();
    let role_holder = source.get::<Node>(pair::swarmd_id(node).unwrap_or(id))?;
    if role_holder.is_some_and(|it| is_desired_manager(&it)) {
        return Ok(format!(
            "swarmctl node demote {id} && swarmctl node rm {id}"
        ));
    }
    Ok(format!("swarmctl node rm {id}"))
}

/// Ends a drain that has failed, and gives its node the earlier availability back.
fn undo(tx: &mut Tx, drain: &NodeDrain) -> Result<(), StoreError> {
    if let Some(node) = tx.get::<Node>(&drain.node_id)? {
        let name = node_display_name(&node);
        tracing::warn!(
            node = drain.node_id,
            name,
            "drain failed: a replica cannot be spared"
        );
        let mut node = Node::clone(&node);
        let earlier = if drain.was_paused {
            Availability::Pause
        } else {
            Availability::Active
        };
        node.spec.get_or_insert_default().set_availability(earlier);
        tx.update(node)?;
    }
    tx.delete_record::<NodeDrain>(drain.node_id.as_str())
}

/// Returns the disruption budget violation, if any, that stopping all remaining tasks of the
/// drained node would cause. A forced drain ignores budgets.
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

/// Decides whether a drain has finished or failed. Returns `None` if it is still in progress.
fn outcome(
    source: &impl Source,
    drain: &NodeDrain,
    now: Timestamp,
) -> Result<Option<Outcome>, StoreError> {
    if !is_drained_and_up(source, &drain.node_id)? {
        return Ok(Some(Outcome::Done));
    }
    let elapsed = time::elapsed(time::from_unix(drain.started_unix_seconds), now);
    if elapsed >= deadline(source)? {
        return outcome_at_deadline(source, drain, now).map(Some);
    }
    let is_moving =
        source.any::<Task>(By::NodeId(drain.node_id.clone()), |it| Ok(is_awaited(&it)))?;
    Ok((!is_moving && shortage(source, drain, now)?.is_none()).then_some(Outcome::Done))
}

fn outcome_at_deadline(
    source: &impl Source,
    drain: &NodeDrain,
    now: Timestamp,
) -> Result<Outcome, StoreError> {
    const REMEDY: &str =
        "allow more time with `swarmctl cluster update --drain-deadline 10m`, or add --force";

    if let Some(shortage) = shortage(source, drain, now)? {
        return Ok(Outcome::Failed(format!(
            "at its deadline the drain was still {shortage}; repeat the command once all replicas \
             run, {REMEDY}"
        )));
    }

    if drain.must_move {
        for task in source.find::<Task>(By::NodeId(drain.node_id.clone()))? {
            if task.slot != 0 && spares(source, &task)? {
                return Ok(Outcome::Failed(format!(
                    "{} had no running replacement at the drain's deadline; {REMEDY}",
                    short_task_name(&task)
                )));
            }
        }
    }
    Ok(Outcome::Done)
}
