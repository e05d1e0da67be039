//! The spec with which a task is restarted during an update.

use std::time::Duration;

use super::super::host::task_name;
use super::super::{Hosts, Rule, Trace, process_of};
use super::facts::{Facts, is_open, is_serving, is_wanted, meets_constraints, satisfies};
use super::replacements::loses_mount;
use crate::api::labels::MAX_UNAVAILABLE_LABEL;
use crate::api::release::is_attempt;
use crate::api::time;
use crate::api::types::Task;
use crate::api::types::node_spec::Availability;
use crate::api::types::update_status::UpdateState;
use crate::services::model::facts::reason_of;
use crate::services::model::workload::Workload;
use crate::services::testutil::is_held;

/// The time within which a leader records that a spec has been tried.
const NOTED_AFTER: Duration = Duration::from_secs(3);

/// Checks that no task gets an older spec than one that is known to have run in its slot, or to
/// have been running in any slot for long enough that the leader must have noted it.
pub(super) fn judge_creation(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    // A rollback to a spec that is still held runs the command of that older spec.
    let hold = facts.owner_of(task).and_then(|it| Workload::of(it).hold);
    if is_attempt(task) && hold == Some(version(task)) {
        return;
    }

    // A service with a disruption budget is clustered, like etcd: each replica is a member with its
    // own data. A member that has outlasted a failing start-first successor still serves from that
    // data, so a drain takes nothing back by moving it with its own spec.
    let has_budget = task
        .service_annotations()
        .labels
        .contains_key(MAX_UNAVAILABLE_LABEL);
    let is_moved = |old: &Task| {
        let node = facts.nodes.get(&old.node_id);
        is_serving(old)
            && version(old) == version(task)
            && node.is_some_and(|it| it.spec().availability() == Availability::Drain)
    };
    if has_budget && facts.slot_of(task).iter().any(|old| is_moved(old)) {
        return;
    }

    // While a spec is held, a slot keeps the image that it had, whatever the other slots run. So
    // does a member, until the update reaches it.
    let is_held = facts.service_of(task).is_some_and(is_held);
    let mut earlier = facts.slot_of(task).iter().filter(|it| it.id != task.id);
    let keeps_image = (is_held || has_budget) && earlier.any(|it| image(it) == image(task));

    // A newer spec that has run may have changed the data, which the older one could then misread.
    // In other slots, only another image counts: a higher version alone may come from scaling,
    // which runs no new code.
    let is_noted = |other: &Task| {
        let applied_at = other.status().applied_at.unwrap_or_default();
        !keeps_image
            && image(other) != image(task)
            && facts.term_length() > NOTED_AFTER
            && time::now().seconds - applied_at.seconds > NOTED_AFTER.as_secs() as i64
    };
    let stored = facts.tasks.values();
    let noted = stored.filter(|it| it.service_id == task.service_id && is_noted(it));

    // A newer task counts only if its stored state shows that it has run: it serves, or it has
    // exited by itself. A task that the managers have stopped, as for a drain or a down node, may
    // have changed the data too. But its host may never have reported the start, and the state
    // `Shutdown` does not show whether there was one (see `has_tried_later_spec`).
    //
    // The managers then rely on a status check, which comes a second or more after a report, to
    // have recorded the spec as tried. The oracle does not track those checks, so it excuses every
    // such task, even one that the managers had time to note.
    for other in facts.slot_of(task).iter().chain(noted) {
        if version(other) > version(task)
            && (is_serving(other) || matches!(reason_of(other), Some(("ended", _))))
            && process_of(hosts, other).healthy_at.is_some()
        {
            let detail = format!("{} is older than {}", task_name(task), task_name(other));
            trace.violate(Rule::FallsBack, detail);
        }
    }
}

/// Checks that a replica which has ended keeps its image, if every later image was missing.
pub(super) fn judge_stop(task: &Task, facts: &Facts, trace: &mut Trace) {
    let Some(service) = facts.service_of(task) else {
        return;
    };
    let previous = service.previous_spec();
    let previous_version = service.previous_spec_version.unwrap_or_default().index;

    // Judge only a task that ended by itself, and that the default policy always restarts. A global
    // task is not restarted on a node that takes no tasks or no longer meets the constraints.
    let has_place = task.slot > 0
        || facts.nodes.get(&task.node_id).is_some_and(|node| {
            is_open(node) && satisfies(node, task.spec()) && meets_constraints(node, service)
        });

    // Jobs have no last good spec to return to.
    let needs_restart = has_place
        && task.job_iteration.is_none()
        && task.spec().restart.is_none()
        && matches!(reason_of(task), Some(("ended", _)));

    // An image that cannot be pulled has certainly not touched the data.
    let tasks = facts.all_tasks_of(&service.id);
    let mut later = tasks.filter(|it| version(it) > previous_version);
    let state = service.update_status().state();
    let is_update_untried = matches!(state, UpdateState::Updating | UpdateState::Paused)
        && service.spec().task().container().image == "missing"
        && later.all(|it| image(it) == "missing");

    // Only the service's previous spec is restarted, and no older one. It cannot return if that
    // would mix two endpoint modes, hand out a revoked secret, or write to a volume that another
    // service may have been given since.
    let can_return = task.spec == previous.task
        && service.spec().endpoint().mode == previous.endpoint().mode
        && !facts.needs_removed_secret(task.spec())
        && !loses_mount(task, service.spec().task());

    let is_due = needs_restart && is_update_untried && can_return;
    let mut slot = facts.slot_of(task).iter();
    if is_due && !slot.any(|it| is_wanted(it) && image(it) == image(task)) {
        trace.violate(
            Rule::FallsBack,
            format!("{} was not restarted", task_name(task)),
        );
    }
}

fn version(task: &Task) -> u64 {
    task.spec_version.unwrap_or_default().index
}

fn image(task: &Task) -> &str {
    &task.spec().container().image
}
