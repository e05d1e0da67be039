//! The disruption budget of a service whose replicas form a cluster.
//!
//! Three etcd members survive the loss of one. With `swarmmanager.max-unavailable=1`, an update or a
//! drain therefore stops a member only while both others are *available*. A replica is available
//! once its task has run for the monitor period on a ready node. Merely running is not enough: a
//! member with a mistyped flag runs for a moment too.
//!
//! This module counts the replicas. [`slot`](super::slot) and [`drain`](super::drain) act on that.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use super::cluster::default_cluster;
use super::facts::{TaskFacts, was_evicted};
use super::filters::{Filter, Requirements};
pub use super::rollout::policy::budget_limit as limit;
use super::rollout::policy::{BUDGET_REPLICAS_MAX, changes_resolution_mode, configured_monitor};
use crate::api::admin::NodeDrain;
use crate::api::labels::MAX_UNAVAILABLE_LABEL;
use crate::api::naming::node_display_name;
use crate::api::task;
use crate::api::types::{Node, Service, Task};
use crate::storage::{By, Source, StoreError};

/// Returns true if the service has replicas, and a budget that lets all of them stop at once. That
/// is so if each etcd member is a service of its own, because a budget counts no other service.
pub(crate) fn is_ineffective(source: &impl Source, service: &Service) -> Result<bool, StoreError> {
    let Some(limit) = limit(service) else {
        return Ok(false);
    };
    let count = if task::is_global(service) {
        let tasks = source.find::<Task>(By::ServiceId(service.id.clone()))?;
        replicas(source, service, &tasks)?.len() as u64
    } else {
        task::replicas(service)
    };
    Ok((1..=limit).contains(&count))
}

/// The reason why stopping a task would violate its service's disruption budget.
#[derive(Debug, Clone)]
pub(crate) struct Shortage {
    /// One of the unavailable replicas, such as `etcd.2` or `etcd on node host2`.
    pub replica: String,
    pub monitor: Duration,
}

impl Shortage {
    /// Returns the reason why the disruption budget forbids stopping `task`: too many other
    /// replicas are unavailable. Returns `None` if the task must stop anyway, or if its replica has
    /// another available task.
    ///
    /// A drain gives the task's node as `vacated_id`, to ask whether all tasks there may stop. We read
    /// the tasks instead of their counts, since only they show uncommitted stops.
    pub(crate) fn without(
        source: &impl Source,
        service: &Service,
        task: &Task,
        vacated_id: Option<&str>,
        now: Timestamp,
    ) -> Result<Option<Shortage>, StoreError> {
        if limit(service).is_none() || (vacated_id.is_none() && must_leave(source, task)?) {
            return Ok(None);
        }
        let is_vacated = |other: &Task| vacated_id == Some(other.node_id.as_str());
        Shortage::without_all(source, service, task, is_vacated, now)
    }

    /// Returns a shortage if the budget forbids stopping `task` together with the tasks for which
    /// `stops_too` returns true.
    pub(crate) fn without_all(
        source: &impl Source,
        service: &Service,
        task: &Task,
        stops_too: impl Fn(&Task) -> bool,
        now: Timestamp,
    ) -> Result<Option<Shortage>, StoreError> {
        let Some(limit) = limit(service) else {
            return Ok(None);
        };
        // Waive the budget if the endpoint mode changes: no new task can start until all old ones
        // have stopped.
        if changes_resolution_mode(service) {
            return Ok(None);
        }

        // Begin with all other replicas, and strike off each that has an available task.
        let monitor = configured_monitor(service);
        let tasks = source.find::<Task>(By::ServiceId(service.id.clone()))?;
        let mut unavailable = replicas(source, service, &tasks)?;
        unavailable.remove(&slot_of(task));
        for other in tasks
            .iter()
            .filter(|other| other.id != task.id && task::is_serving(other))
        {
            let node = source.get::<Node>(&other.node_id)?;
            if task::time_in_state(other, now) >= monitor
                && node.is_some_and(|node| task::is_ready(&node))
                && !stops_too(other)
                && !must_leave(source, other)?
            {
                if slot_of(other) == slot_of(task) {
                    return Ok(None);
                }
                unavailable.remove(&slot_of(other));
            }
        }

        if (unavailable.len() as u64) < limit {
            return Ok(None);
        }
        let replica = unavailable.into_values().next();
        Ok(replica.map(|replica| Shortage { replica, monitor }))
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let replica = &self.replica;
        let monitor = humantime::format_duration(self.monitor);
        write!(
            f,
            "waiting until replica {replica} has run for {monitor} ({MAX_UNAVAILABLE_LABEL})"
        )
    }
}

/// The key of a replica: its number, or zero and the node ID for a global service.
type SlotId = (u64, Option<String>);

fn slot_of(task: &Task) -> SlotId {
    (task.slot, (task.slot == 0).then(|| task.node_id.clone()))
}

/// Returns the name of each replica that a service with these tasks should have.
fn replicas(
    source: &impl Source,
    service: &Service,
    tasks: &[Arc<Task>],
) -> Result<BTreeMap<SlotId, String>, StoreError> {
    if task::is_global(service) {
        return global_replicas(source, service, tasks);
    }

    let name = &service.spec().annotations().name;
    let mut replicas = BTreeMap::new();
    for task in tasks.iter().filter(|task| task::is_runnable(task)) {
        replicas.insert((task.slot, None), format!("{name}.{}", task.slot));
    }

    // A replica whose restart policy has given up has no runnable task, but still counts.
    let scale = task::replicas(service).min(BUDGET_REPLICAS_MAX);
    for slot in 1..=scale {
        if (replicas.len() as u64) < scale {
            replicas.insert((slot, None), format!("{name}.{slot}"));
        }
    }
    Ok(replicas)
}

/// Returns the name of each replica that a global service with these tasks should have.
///
/// A global service gets no task on a node that is drained, paused or down. That node counts all
/// the same, because the other members still need its vote. The exception is a drained or paused
/// node that has never had a task, such as a dedicated manager. Only the task history can tell us
/// that.
fn global_replicas(
    source: &impl Source,
    service: &Service,
    tasks: &[Arc<Task>],
) -> Result<BTreeMap<SlotId, String>, StoreError> {
    let name = &service.spec().annotations().name;
    let needs = Requirements::of_spec(service.spec().task());
    let filters = [
        Filter::Constraint,
        Filter::Executor,
        Filter::Platform,
        Filter::Plugin,
    ];
    let cluster = default_cluster(source)?.unwrap_or_default();
    let has_history = cluster.spec().orchestration().task_history_retention_limit != 0;

    let mut replicas = BTreeMap::new();
    for node in source.find::<Node>(By::All)? {
        let is_left_out = has_history
            && (task::is_paused(&node) || task::is_drained(&node))
            && tasks.iter().all(|task| task.node_id != node.id);
        if !is_left_out
            && filters
                .iter()
                .all(|filter| needs.passes_static(*filter, &node))
        {
            let name = format!("{name} on node {}", node_display_name(&node));
            replicas.insert((0, Some(node.id.clone())), name);
        }
    }
    Ok(replicas)
}

/// Returns true if a task is about to be stopped whatever the budget, as by Docker's drain.
fn must_leave(source: &impl Source, task: &Task) -> Result<bool, StoreError> {
    if was_evicted(task) || TaskFacts::is_released(task) {
        return Ok(true);
    }
    let node = source.get::<Node>(&task.node_id)?;
    if !node.is_some_and(|node| task::is_drained(&node)) {
        return Ok(false);
    }
    let drain = source.get_record::<NodeDrain>(task.node_id.as_str())?;
    Ok(drain.is_none_or(|drain| drain.force))
}
