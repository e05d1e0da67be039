//! The rule of `swarmmanager.max-unavailable`.

use super::super::host::task_name;
use super::super::{Hosts, Rule, Trace, process_of};
use super::facts::{COMMIT_TIME_MAX, Facts, is_serving, meets_constraints, replicas};
use crate::api::labels::MAX_UNAVAILABLE_LABEL;
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Task};
use crate::services::model::facts::reason_of;

/// Checks that the hosts have enough other containers for a serving task to be stopped on purpose.
pub(super) fn judge_stop(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    // Docker's drain, a forced drain, scaling and evictions ignore the budget: the operator has
    // asked for the stop regardless, or the task cannot stay.
    let is_on_purpose = match reason_of(task) {
        Some(("update" | "rollback" | "rebalance", _)) => true,
        Some(("node-drained", _)) => facts
            .preparing_drains
            .get(&task.node_id)
            .is_some_and(|it| !it.force),
        _ => false,
    };

    // The stop costs the group nothing if another task of the slot goes on as its member.
    let is_available = |it: &Task| has_run(it, facts, hosts) && !facts.is_lost(&it.node_id);

    // An older task that still serves is that member even within its monitor period: the stopped
    // task was only its successor.
    let keeps_slot =
        |it: &Task| is_available(it) || (is_serving(it) && facts.created(it) < facts.created(task));

    // A drained or paused node that never had a task of a global service is no member. It may be a
    // dedicated manager.
    let is_member = |node: &Node| {
        let mut slots = facts.slots_of(&task.service_id);
        node.spec().availability() == Availability::Active
            || slots.any(|(slot, _)| slot.node_id == node.id)
    };

    // A drain that has found the node down does not wait, even if the node returns at that moment.
    let changed_at = facts.node_changed_at.get(&task.node_id);
    let has_just_returned = facts.was_lost(&task.node_id, facts.created(task))
        && matches!(reason_of(task), Some(("node-drained", _)))
        && changed_at.is_some_and(|at| at.elapsed() <= COMMIT_TIME_MAX);

    // A task on a lost node is no available member, so its stop costs nothing either.
    if is_on_purpose
        && !has_just_returned
        && !facts.is_lost(&task.node_id)
        && is_used_up(task, facts, is_available, is_member)
        && !facts.slot_of(task).iter().any(|it| keeps_slot(it))
    {
        trace.violate(Rule::KeepsQuorum, task_name(task));
    }
}

/// Returns true if a successor may be waiting for the other replicas. To err towards true, it
/// counts every eligible node as a member, and a replica as available only on a node that is
/// reporting. A slot in which nothing serves has no member to lose, and never waits.
pub(super) fn may_defer(new: &Task, facts: &Facts, hosts: &Hosts) -> bool {
    let is_available = |it: &Task| has_run(it, facts, hosts) && facts.is_reporting(&it.node_id);
    is_used_up(new, facts, is_available, |_| true)
        && facts.slot_of(new).iter().any(|it| is_serving(it))
}

/// Returns true if a task's container became healthy a monitor period ago, and no end was reported.
fn has_run(task: &Task, facts: &Facts, hosts: &Hosts) -> bool {
    let monitor = facts
        .service_of(task)
        .and_then(|it| it.spec().update().monitor);
    let monitor = time::to_std_or_zero(monitor.as_ref());
    let healthy_at = process_of(hosts, task).healthy_at;
    is_serving(task) && healthy_at.is_some_and(|at| at.elapsed() >= monitor)
}

/// Returns true if the task's service has a budget, and cannot do without the task's slot.
fn is_used_up(
    task: &Task,
    facts: &Facts,
    is_available: impl Fn(&Task) -> bool,
    is_member: impl Fn(&Node) -> bool,
) -> bool {
    let Some(service) = facts.service_of(task) else {
        return false;
    };
    let labels = &service.spec().annotations().labels;
    let Some(limit) = labels.get(MAX_UNAVAILABLE_LABEL) else {
        return false;
    };

    let nodes = facts
        .nodes
        .values()
        .filter(|it| meets_constraints(it, service) && is_member(it));
    let scale = replicas(service).unwrap_or(nodes.count() as u64);
    let others = facts.slots_of(&service.id).filter(|(slot, tasks)| {
        **slot != facts.life(task).slot && tasks.iter().any(|it| is_available(it))
    });
    others.count() as u64 + limit.parse::<u64>().unwrap() < scale
}
