//! The rules of the scheduler and the enforcers: a task runs where its spec allows, and waits only
//! if there is no such place.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::host::{Host, Phase, host_ports, service_name, task_name, volume_mounts};
use super::super::{Hosts, Rule, Trace};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{
    COMMIT_TIME_MAX, Facts, Revision, is_active, is_open, is_serving, is_to_run, is_wanted,
    meets_constraints, runs_on, satisfies, share_slot,
};
use crate::api::task::time_in_state;
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::volume_spec::VolumeAvailability;
use crate::api::types::{Node, Resources, Task, TaskSpec, TaskState, VolumeAttachment};
use crate::services::model::facts::{Order, Succession};

/// Returns processors, memory and GPUs. Scripts reserve at most one GPU for a task.
fn amounts(resources: &Resources) -> [i64; 3] {
    [
        resources.nano_cpus,
        resources.memory_bytes,
        resources.generic.len() as i64,
    ]
}

/// Returns true if `others` leave enough of everything that `spec` reserves. A resource that it
/// does not reserve is no obstacle, even on an overcommitted node.
fn has_capacity(node: &Node, spec: &TaskSpec, others: &[&Task]) -> bool {
    let reserved = |spec: &TaskSpec| amounts(spec.resources().reservations());
    let capacity = amounts(node.description().resources());
    reserved(spec).into_iter().enumerate().all(|(kind, own)| {
        let used = others.iter().map(|other| reserved(other.spec())[kind]);
        own == 0 || own + used.sum::<i64>() <= capacity[kind]
    })
}

fn share_port(a: &Task, b: &Task) -> bool {
    host_ports(a).any(|port| host_ports(b).any(|other| other == port))
}

fn accepts(node: &Node, task: &Task) -> bool {
    is_open(node) && satisfies(node, task.spec()) && runs_on(node, task.spec())
}

/// Returns true if the node has room for a task beside all that it has now.
pub(crate) fn fits(node: &Node, task: &Task, facts: &Facts) -> bool {
    let others = Vec::from_iter(facts.active_on(&node.id));
    let replicas = others.iter().filter(|it| it.service_id == task.service_id);
    let replicas_max = task.spec().placement().max_replicas;
    has_capacity(node, task.spec(), &others)
        && !others.iter().any(|other| share_port(task, other))
        && (replicas_max == 0 || (replicas.count() as u64) < replicas_max)
}

/// Checks the node that the scheduler has just chosen for a task.
pub(super) fn judge_assignment(task: &Task, facts: &Facts, trace: &mut Trace) {
    let mut violate = |rule, what: &str| {
        trace.violate(
            rule,
            format!("{} on {} {what}", task_name(task), task.node_id),
        );
    };
    let Some(node) = facts
        .nodes
        .get(&task.node_id)
        .filter(|node| accepts(node, task))
    else {
        return violate(Rule::PlacedAsAsked, "is on an unsuitable node");
    };

    // Count slots, because a task and the successor that takes its place are one replica.
    let replicas = facts
        .active_on(&node.id)
        .filter(|it| it.service_id == task.service_id && is_wanted(it));
    let slots = BTreeSet::from_iter(replicas.map(|it| it.slot));
    if (1..slots.len() as u64).contains(&task.spec().placement().max_replicas) {
        violate(Rule::PlacedAsAsked, "exceeds the replicas per node");
    }

    for volume in task
        .volumes
        .iter()
        .filter_map(|it| facts.volumes.get(&it.id))
    {
        if volume.spec().availability() != VolumeAvailability::Active || volume.pending_delete {
            violate(Rule::PlacedAsAsked, "has a volume that is not active");
        }

        // Simulated nodes report no topology, as Engines do not, so the label `zone` stands in for
        // it. The scheduler rules out only a node that is known to be in another zone, and accepts
        // one without the label. See `is_accessible` in `model/csi/claims.rs`.
        let mut topologies = volume.volume_info().accessible_topology.iter();
        if topologies.any(|it| zone(node).is_some_and(|zone| *zone != it.segments["zone"])) {
            violate(Rule::PlacedAsAsked, "is outside the zone of its volume");
        }
    }

    if exceeds_volume_limit(task, node, facts) {
        violate(Rule::PlacedAsAsked, "exceeds the volumes per node");
    }
    if skips_its_turn(task, node, facts) {
        violate(Rule::TakesTurns, "could have waited for room");
    }
    if is_unevenly_spread(task, node, facts) {
        violate(Rule::Spreads, "had an emptier place");
    }
}

/// Returns the serving task that `new` is to replace in a start-first update, if only their
/// reservations can keep the two from running side by side.
fn start_first_predecessor<'a>(new: &Task, facts: &'a Facts) -> Option<&'a Task> {
    let mut tasks = facts.tasks_of(facts.service_of(new)?);
    let old = tasks.find(|it| {
        share_slot(it, new) && is_serving(it) && facts.created(it) < facts.created(new)
    })?;

    // With the same spec, or from a disturbed node, the replacement may be a move and no update. A
    // host port or a limit per node keeps the two tasks apart whatever room there is.
    let is_plain = old.spec != new.spec
        && host_ports(new).next().is_none()
        && new.spec().placement().max_replicas == 0
        && facts
            .revisions_of(old)
            .iter()
            .all(Revision::always_starts_first)
        && !facts.was_disturbed(&old.node_id, facts.created(old));
    is_plain.then_some(old)
}

/// Returns the task that has a node and is to take over from `old`.
fn placed_successor<'a>(old: &Task, facts: &'a Facts) -> Option<&'a Task> {
    let mut tasks = facts.tasks_of(facts.service_of(old)?);
    tasks.find(|it| {
        it.id != old.id
            && share_slot(it, old)
            && is_wanted(it)
            && is_active(it)
            && it.spec_version.unwrap_or_default().index
                >= old.spec_version.unwrap_or_default().index
    })
}

/// Returns true if a start-first task has taken its predecessor's place, although it would have fitted
/// beside that task once the successors that are starting had taken over.
fn skips_its_turn(task: &Task, node: &Node, facts: &Facts) -> bool {
    // The scheduler may not have seen a task that has only just come to serve.
    let has_long_served = |old: &Task| time_in_state(old, time::now()) > COMMIT_TIME_MAX;
    let is_leaving = |old: &Task| {
        placed_successor(old, facts).is_some_and(|new| {
            is_to_run(new) && start_first_predecessor(new, facts).is_some_and(|it| it.id == old.id)
        })
    };
    let mut others = Vec::from_iter(facts.active_on(&node.id).filter(|it| it.id != task.id));
    others.retain(|other| !is_leaving(other));

    // Nor may the scheduler have seen the room that a task has only just freed.
    Succession::of(task).is_some_and(|link| link.order == Order::StopFirst)
        && start_first_predecessor(task, facts).is_some_and(has_long_served)
        && facts
            .last_end_at
            .is_none_or(|at| at.elapsed() > COMMIT_TIME_MAX)
        && has_capacity(node, task.spec(), &others)
}

/// Returns true if a pending start-first task could take its predecessor's place, and nothing else
/// is about to free any room.
fn awaits_turn_in_vain(task: &Task, facts: &Facts) -> bool {
    let Some(old) = start_first_predecessor(task, facts) else {
        return false;
    };
    let node = &facts.nodes[&old.node_id];
    let others = Vec::from_iter(facts.active_on(&node.id).filter(|it| it.id != old.id));

    // A task that is stopping or has a placed successor will free room, and a node that is
    // reconnecting may bring some.
    let mut active = facts.tasks.values().filter(|it| is_active(it));
    accepts(node, task)
        && has_capacity(node, task.spec(), &others)
        && facts.nodes.keys().all(|id| facts.is_reporting(id))
        && active.all(|it| is_wanted(it) && placed_successor(it, facts).is_none())
}

/// Returns true if a task brings a further volume to a node that has all that its plugin allows.
fn exceeds_volume_limit(task: &Task, node: &Node, facts: &Facts) -> bool {
    let driver = |id: &str| {
        facts
            .volumes
            .get(id)
            .map(|it| it.spec().driver().name.clone())
    };
    let plugins = &node.description().csi_info;
    let limit = plugins.first().map_or(0, |it| it.max_volumes_per_node) as usize;
    let exceeds = |own: &VolumeAttachment| {
        let others = facts.active_on(&node.id).filter(|it| it.id != task.id);
        let ids = others.flat_map(|it| &it.volumes).map(|it| it.id.as_str());
        let ids = BTreeSet::from_iter(ids.filter(|id| driver(id) == driver(&own.id)));
        !ids.contains(own.id.as_str()) && (1..=ids.len()).contains(&limit)
    };

    // A volume from before the limit may still be attached.
    let is_new = |own: &&VolumeAttachment| {
        let mut earlier = facts
            .slots
            .values()
            .flatten()
            .filter(|it| it.id != task.id && it.node_id == node.id);
        !earlier.any(|it| it.volumes.iter().any(|used| used.id == own.id))
    };

    // The scheduler may not have seen a limit that the node has only just reported.
    facts.node_changed_at[&node.id].elapsed() > COMMIT_TIME_MAX
        && task.volumes.iter().filter(is_new).any(exceeds)
}

fn zone(node: &Node) -> Option<&String> {
    node.spec().annotations().labels.get("zone")
}

/// Returns true if a new replica has gone to a node, or with a preference to a zone, that had more
/// replicas than another. Replacements, data and failures can all justify that, and are left out. A
/// global task has no choice of node, and the spread of jobs is not checked.
fn is_unevenly_spread(task: &Task, chosen: &Node, facts: &Facts) -> bool {
    let is_plain =
        |tasks: &[Arc<Task>]| matches!(tasks, [only] if is_wanted(only) && only.spec == task.spec);
    // The scheduler may not have seen a very recent change of a node, or end of a task.
    let is_recent = |at: &Instant| at.elapsed() < COMMIT_TIME_MAX;
    if task.slot == 0
        || task.job_iteration.is_some()
        || !task.spec().container().mounts.is_empty()
        || !facts
            .slots_of(&task.service_id)
            .all(|(_, tasks)| is_plain(tasks))
        || facts.node_changed_at.values().any(is_recent)
        || facts.last_end_at.as_ref().is_some_and(is_recent)
    {
        return false;
    }

    let has_preference = !task.spec().placement().preferences.is_empty();
    let place = |node: &Node| {
        if has_preference {
            zone(node).cloned()
        } else {
            Some(node.id.clone())
        }
    };
    let mut counts = BTreeMap::<_, usize>::new();
    for node in facts.nodes.values() {
        let replicas = facts
            .active_on(&node.id)
            .filter(|it| it.service_id == task.service_id);
        *counts.entry(place(node)).or_default() += replicas.count();
    }

    // The counts include the new replica, so a difference of one was a tie.
    facts.nodes.values().any(|node| {
        counts[&place(node)] + 1 < counts[&place(chosen)]
            && accepts(node, task)
            && fits(node, task, facts)
    })
}

/// Checks that no container is told to start while another task has its host port.
pub(super) fn judge_ports(host: &Host, facts: &Facts, trace: &mut Trace) {
    // The port of a task that the managers have given up counts as free, even if it still runs.
    for new in &host.containers {
        if matches!(new.phase, Phase::Preparing | Phase::Prepared)
            && new.task.desired_state >= TaskState::Running as i32
            && !new.must_stop()
            && let Some(holder) = host
                .live_containers()
                .find(|it| share_port(&it.task, &new.task))
            && facts.is_still_active(&holder.task)
        {
            let (new, holder) = (task_name(&new.task), task_name(&holder.task));
            trace.violate(Rule::FitsItsHost, format!("{new} needs a port of {holder}"));
        }
    }
}

/// Checks that the processes on a host leave a new one what it has reserved.
pub(super) fn judge_start(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    // The node may have shrunk since the assignment.
    if facts.was_disturbed(&task.node_id, facts.created(task)) {
        return;
    }

    let others = hosts[&task.node_id].live_containers().map(|it| &*it.task);
    let others = Vec::from_iter(others.filter(|it| it.id != task.id && facts.is_still_active(it)));
    let gpus = &task.assigned_generic_resources;
    let mut taken_gpus = others.iter().flat_map(|it| &it.assigned_generic_resources);
    if !has_capacity(&facts.nodes[&task.node_id], task.spec(), &others)
        || gpus.len() != task.spec().resources().reservations().generic.len()
        || taken_gpus.any(|gpu| gpus.contains(gpu))
    {
        let detail = format!(
            "{} lacks its reservations on {}",
            task_name(task),
            task.node_id
        );
        trace.violate(Rule::FitsItsHost, detail);
    }
}

/// Lists the tasks that should have left their node, or should have got one.
///
/// A pending task may be waiting for the node that has its data, or for a cluster volume, although
/// it fits elsewhere. Even a task that only reads a volume follows its writer. This check does not
/// work out which mounts tie a task to a node, and so leaves out every pending task with a mount.
pub(super) fn survey(facts: &Facts, backlog: &mut Backlog) {
    for task in facts.tasks.values().filter(|task| is_wanted(task)) {
        if is_active(task) {
            if let Some((delay, reason)) = reason_to_leave(task, facts) {
                let text = format!("{} stays although {reason}", task_name(task));
                backlog.add(Rule::LeavesWhenDue, delay + PROMPTLY, text);
            }
        } else if task.status().state() == TaskState::Pending
            && task.spec().container().mounts.is_empty()
        {
            if awaits_turn_in_vain(task, facts) {
                let text = format!("{} waits for room that nothing frees", task_name(task));
                backlog.add(Rule::TakesTurns, PROMPTLY, text);
            }

            // A task must not stay pending while a node has room for it. A global task can only use
            // its own node. Only tasks with the current spec are judged, because an update may be
            // about to replace the others.
            let nodes = facts.nodes.values();
            let mut nodes = nodes.filter(|node| task.node_id.is_empty() || task.node_id == node.id);
            let service = facts.services.get(service_name(task));
            if service.is_some_and(|service| service.spec().task == task.spec)
                && let Some(node) =
                    nodes.find(|node| accepts(node, task) && fits(node, task, facts))
            {
                let text = format!("{} is pending but fits on {}", task_name(task), node.id);
                backlog.add(Rule::PlacedAsAsked, PROMPTLY, text);
            }
        }
    }
}

/// Returns the time within which a task must be told to stop, and the reason.
fn reason_to_leave(task: &Task, facts: &Facts) -> Option<(Duration, &'static str)> {
    // A replacement is replaced in turn only after its restart delay.
    let delay = super::slots::restart_delay(task);
    let (Some(service), Some(node)) = (facts.service_of(task), facts.nodes.get(&task.node_id))
    else {
        return Some((delay, "its service or node is removed"));
    };

    // A job's task that has started may still be running on a down node, so only a drain moves it.
    if facts.is_lost(&node.id) && super::jobs::has_started(task) {
        let is_drained = node.spec().availability() == Availability::Drain;
        return is_drained.then_some((delay, "its node is down and drained"));
    }

    // A task stays on a down node that has its data, because it could run nowhere else. For a task
    // with a cluster volume, this check is more tolerant than the managers. They do replace that
    // task, although its replacement must wait until the down node gives up the volume. The script
    // `disk_lost_node` checks that.
    if facts.is_lost(&node.id) {
        let mounts = volume_mounts(task.spec(), task.slot);
        let has_data = mounts.iter().any(|mount| mount.is_writable)
            && facts.revisions_of(task).iter().any(|it| it.requires_data());
        return (!has_data && task.volumes.is_empty()).then_some((delay, "its node is down"));
    }

    // Only running tasks count towards the node's capacity, because a prepared successor may share
    // the reservation of its predecessor.
    let is_running = |task: &&Task| is_wanted(task) && task.status().state() == TaskState::Running;
    let others = facts
        .active_on(&node.id)
        .filter(is_running)
        .filter(|it| it.id != task.id);
    let mut volumes = task
        .volumes
        .iter()
        .filter_map(|it| facts.volumes.get(&it.id));

    // An update's new constraints evict no task by themselves, since they may be mistyped.
    if !satisfies(node, task.spec()) && !meets_constraints(node, service) {
        Some((delay, "its node breaks its constraints"))
    } else if is_running(&task) && !has_capacity(node, task.spec(), &Vec::from_iter(others)) {
        Some((delay, "its node is too small"))
    } else if volumes.any(|it| it.spec().availability() == VolumeAvailability::Drain) {
        Some((delay, "its volume is drained"))
    } else if node.spec().availability() == Availability::Drain {
        Some((
            facts.drain_deadline(&node.id).max(delay),
            "its node is drained",
        ))
    } else {
        None
    }
}
