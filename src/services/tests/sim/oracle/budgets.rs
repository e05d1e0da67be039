//! The rule of `swarmmanager.max-unavailable`.

use super::super::host::task_name;
use super::super::{Hosts, Rule, Trace, process_of};
use super::facts::{COMMIT_TIME_MAX, Facts, is_serving, meets_constraints, replicas};
use crate::api::labels::MAX_UNAVAILABLE_LABEL;
use crate::api::time;
use crate::api::types::Task;
use crate::services::model::facts::reason_of;

/// Checks that the hosts have enough other containers for a serving task to be stopped on purpose.
pub(super) fn judge_stop(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    let Some(service) = facts.service_of(task) else {
        return;
    };
    let Some(limit) = service
        .spec()
        .annotations()
        .labels
        .get(MAX_UNAVAILABLE_LABEL)
    else {
        return;
    };
    let is_on_purpose = match reason_of(task) {
        Some(("update" | "rollback" | "rebalance", _)) => true,
        Some(("node-drained", _)) => facts.preparing_drains.contains(&task.node_id),
        _ => false,
    };
    let monitor = time::to_std_or_zero(service.spec().update().monitor.as_ref());
    // The managers cannot know of an exit that has not been reported.
    let is_available = |it: &Task| {
        let healthy_at = process_of(hosts, it).healthy_at;
        is_serving(it)
            && !facts.is_lost(&it.node_id)
            && healthy_at.is_some_and(|at| at.elapsed() + COMMIT_TIME_MAX >= monitor)
    };
    let keeps_slot =
        |it: &Task| is_available(it) || (is_serving(it) && facts.created(it) < facts.created(task));
    if !is_on_purpose || facts.slot_of(task).iter().any(|it| keeps_slot(it)) {
        return;
    }
    let nodes = facts
        .nodes
        .values()
        .filter(|it| meets_constraints(it, service));
    let scale = replicas(service).unwrap_or(nodes.count() as u64);
    let slots = facts.slots_of(&service.id);
    let left = slots.filter(|(_, tasks)| tasks.iter().any(|it| is_available(it)));
    let left = left.count() as u64;
    if left + limit.parse::<u64>().unwrap() < scale {
        let detail = format!("the stop of {} leaves {left} of {scale}", task_name(task));
        trace.violate(Rule::KeepsQuorum, detail);
    }
}
