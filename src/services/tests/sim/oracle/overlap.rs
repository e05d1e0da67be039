//! The rule that a task never starts beside its predecessor unless its spec asks for that.

use super::super::host::{service_name, task_name, volume_mounts};
use super::super::{Hosts, Rule, Trace, live_containers};
use super::facts::{Facts, Revision, is_wanted, replicas, share_slot};
use crate::api::types::Task;

pub(super) fn judge_start(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    // Jobs and release commands have their own rules for overlaps.
    if task.job_iteration.is_some() {
        return;
    }

    let others = live_containers(hosts).map(|container| &*container.task);
    let rivals: Vec<&Task> = others
        .filter(|other| other.id != task.id && must_exclude(task, other, facts))
        .collect();
    let Some(rival) = rivals.first() else {
        return;
    };

    // Start-first asks for an overlap, but not for a database or with the label `require`.
    let (older, newer) = by_age(task, rival, facts);
    let has_common_state = share_state(task, rival, facts);
    let allows_two = |revision: &Revision| {
        (revision.has_start_first() || facts.drained_start_first.contains(&older.id))
            && !(has_common_state && revision.has_one_writer())
    };

    // As on Docker, a start-first task does not wait for a stateless one that is being stopped.
    let is_leaving = |other: &Task| {
        !share_state(task, other, facts)
            && facts.tasks.get(&other.id).is_none_or(|it| !is_wanted(it))
    };

    // Even start-first allows only two tasks at once. If `task` itself is being stopped, its host
    // has started it late, and the others did not have to wait for it.
    let is_crowded = !is_leaving(task) && rivals.iter().filter(|it| !is_leaving(it)).count() > 1;

    if is_crowded || !facts.revisions_of(newer).iter().any(allows_two) {
        let kind = if has_common_state {
            "stateful"
        } else {
            "stateless"
        };
        let detail = format!(
            "{kind} {} started on {} while {} runs on {}",
            task_name(task),
            task.node_id,
            task_name(rival),
            rival.node_id
        );
        trace.violate(Rule::NoOverlap, detail);
    }
}

fn by_age<'a>(a: &'a Task, b: &'a Task, facts: &Facts) -> (&'a Task, &'a Task) {
    if facts.created(a) <= facts.created(b) {
        (a, b)
    } else {
        (b, a)
    }
}

/// Returns true if one task succeeds the other, and with stop-first has to wait for it.
fn must_exclude(a: &Task, b: &Task, facts: &Facts) -> bool {
    let (older, newer) = by_age(a, b, facts);

    // An operator who deletes a task leaves the managers nothing to wait for.
    if service_name(a) != service_name(b) || facts.deleted_tasks.contains(&older.id) {
        return false;
    }

    // A lost node cannot report that its task has ended, so a replacement on another node does not
    // wait. `data.rs` checks that a stateful task does not leave its data that way.
    if a.node_id != b.node_id && facts.was_lost(&older.node_id, facts.created(older)) {
        return false;
    }
    if is_given_up(older, facts) {
        return false;
    }

    // Data outlives its service and its slot. A single replica therefore also waits for a task of a
    // removed service with its name, or for a task that had another slot number.
    if share_state(older, newer, facts) {
        let is_single = |revision: &Revision| replicas(&revision.service) <= Some(1);
        return share_slot(a, b) || facts.revisions_of(older).iter().all(is_single);
    }

    // Without common data, a task waits only for its own slot, and not for a removed service.
    a.service_id == b.service_id && share_slot(a, b)
}

/// Returns true if the managers no longer have to wait for a task, even on its own node.
///
/// The removal of a node ends the wait. Restoring it resumes the wait only for a stateful task
/// whose slot has been waiting for that node all along. A long outage ends it for a task without a
/// writable mount.
fn is_given_up(task: &Task, facts: &Facts) -> bool {
    if facts.removed.get(&task.node_id) > Some(&facts.created(task)) {
        return !share_state(task, task, facts) || facts.superseded.contains(&task.id);
    }
    facts.is_abandoned(task)
}

/// Returns true if a volume has made both tasks stateful for as long as they have existed.
fn share_state(a: &Task, b: &Task, facts: &Facts) -> bool {
    let state_of = |task: &Task| {
        let mut mounts = volume_mounts(task.spec(), task.slot);
        mounts.retain(|mount| {
            facts
                .revisions_of(task)
                .iter()
                .all(|revision| revision.is_state(mount))
        });
        mounts
    };
    let of_b = state_of(b);
    state_of(a)
        .iter()
        .any(|mount| of_b.iter().any(|other| other.name == mount.name))
}
