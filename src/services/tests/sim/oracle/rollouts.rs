//! The invariants of updates and rollbacks, which hold after every commit.

use std::sync::Arc;
use std::time::Duration;

use super::super::clock::host_time;
use super::super::host::task_name;
use super::super::{Rule, Trace};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{
    COMMIT_TIME_MAX, Facts, Revision, has_platform, is_current, is_open, is_serving, is_wanted,
    replicas, share_slot,
};
use crate::api::labels::UPDATE_DEADLINE_LABEL;
use crate::api::task::is_job;
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::update_config::FailureAction;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, Task, TaskState};
use crate::services::model::facts::reason_of;
use crate::services::model::tasks::failures::has_succeeded;
use crate::services::model::tasks::lifecycle::SETTLING_TIME;
use crate::storage::{Action, AnyObject, EventBatch, StoreObject as _};

/// The longest time from the updater's reading of a node to the commit of its decision.
const DECISION_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Rollouts {
    /// The tasks that no longer serve, and for how long they did.
    past_runs: Vec<(Arc<Task>, Duration)>,
}

impl Rollouts {
    pub(super) fn judge(&mut self, batch: &EventBatch, facts: &Facts, trace: &mut Trace) {
        for change in &batch.changes {
            match &change.object {
                AnyObject::Task(task) if change.action == Action::Remove && is_serving(task) => {
                    self.past_runs.push((task.clone(), run_time(task)));
                }
                _ if change.action == Action::Remove => {}
                AnyObject::Task(task) if task.job_iteration.is_none() => {
                    if change.action == Action::Create {
                        judge_creation(task, facts, trace);
                    }

                    // An assignment clears the scheduler's error. Only a volume's attach can fail
                    // then.
                    if is_wanted(task)
                        && task.status().state() == TaskState::Assigned
                        && !task.status().err.is_empty()
                        && !task.status().err.starts_with("cannot attach")
                    {
                        trace.violate(Rule::NoStaleError, task_name(task));
                    }

                    if let Some(old) = change
                        .old::<Task>()
                        .filter(|old| is_serving(old) && !is_serving(task))
                    {
                        self.past_runs.push((task.clone(), run_time(old)));
                        judge_stop(task, facts, trace);
                    }
                }
                AnyObject::Service(service) if !is_job(service) => {
                    let was_complete = change.old::<Service>().is_some_and(|old| is_complete(old));
                    if is_complete(service) && !was_complete {
                        self.judge_completion(service, facts, trace);
                    }
                }
                _ => {}
            }
        }
    }

    /// Checks that each slot of a completed update has run the new spec for the monitor period.
    fn judge_completion(&self, service: &Service, facts: &Facts, trace: &mut Trace) {
        let config = match service.update_status().state() {
            UpdateState::Completed => service.spec().update(),
            _ => service.spec().rollback(),
        };
        let monitor = time::to_std_or_zero(config.monitor.as_ref());
        let continues = config.failure_action() == FailureAction::Continue;
        let tolerates_failure = continues || config.max_failure_ratio > 0.0;

        // A slot that missed the deadline has failed, even if its task has started since.
        let has_deadline = service
            .spec()
            .annotations()
            .labels
            .contains_key(UPDATE_DEADLINE_LABEL);
        if continues && has_deadline && service.update_status().message.contains(" failed") {
            return;
        }

        for task in facts.tasks.values() {
            if task.service_id != service.id || !is_wanted(task) || may_skip(task, service, facts) {
                continue;
            }

            // The failure ratio is judged with the pace of the update.
            let has_failed = |other: &Arc<Task>| is_current(other, service) && !is_serving(other);
            if tolerates_failure && facts.slot_of(task).iter().any(has_failed) {
                continue;
            }

            // A slot that has outlasted the monitor period stays successful, even after a crash.
            let has_passed = |(other, run): &(Arc<Task>, Duration)| {
                share_slot(task, other) && is_current(other, service) && *run >= monitor
            };
            // A change of the constraints that leaves a task in place has nothing to monitor.
            let was_kept = task.spec().placement != service.spec().task().placement;
            if !is_current(task, service) {
                trace.violate(
                    Rule::CompletesWhenDone,
                    format!("{} is outdated", task_name(task)),
                );
            } else if !was_kept
                && !slot_of(task, facts)
                    .any(|it| is_current(it, service) && run_time(it) >= monitor)
                && !self.past_runs.iter().any(has_passed)
            {
                trace.violate(
                    Rule::CompletesWhenDone,
                    format!("{} has not run for {monitor:?}", task_name(task)),
                );
            }
        }
    }
}

/// Lists the paused updates in which every replica has come to run the new spec after all. Only a
/// replicated service is judged, since its scale says how many tasks it needs. A task on a node
/// that takes no tasks may be about to move, or may have exited unreported.
pub(super) fn survey(facts: &Facts, backlog: &mut Backlog) {
    for (name, service) in &facts.services {
        let tasks = Vec::from_iter(facts.tasks_of(service).filter(|task| is_wanted(task)));
        let has_recovered = |task: &&Task| {
            is_serving(task)
                && task.spec_version == service.spec_version
                && facts.nodes.get(&task.node_id).is_some_and(|it| is_open(it))
        };
        if service.update_status().state() == UpdateState::Paused
            && replicas(service) == Some(tasks.len() as u64)
            && tasks.iter().all(has_recovered)
            && let Some(newest) = tasks.iter().max_by_key(|task| facts.created(task))
        {
            let monitor = time::to_std_or_zero(service.spec().update().monitor.as_ref());
            let text = format!("{name} stays paused with {}", task_name(newest));
            backlog.add(Rule::CompletesWhenDone, monitor + PROMPTLY, text);
        }
    }
}

/// Checks that a slot gets a second task only as a successor: a prepared one, or one that starts
/// first.
fn judge_creation(task: &Task, facts: &Facts, trace: &mut Trace) {
    let wanted = Vec::from_iter(slot_of(task, facts).filter(|other| is_wanted(other)));
    let has_start_first = wanted
        .iter()
        .flat_map(|other| facts.revisions_of(other))
        .any(Revision::has_start_first);
    let count = wanted.len();
    let is_prepared = task.desired_state == TaskState::Ready as i32;
    if count > 1 + usize::from(has_start_first || is_prepared) {
        trace.violate(
            Rule::TasksPerSlot,
            format!("{} is one of {count}", task_name(task)),
        );
    }
}

/// Checks that start-first stops a slot's last serving task only for one that has settled.
fn judge_stop(task: &Task, facts: &Facts, trace: &mut Trace) {
    // A task with a volume, a port or another scarce thing may have to make room for its successor.
    let starts_first = |revision: &Revision| {
        let spec = revision.service.spec();
        revision.always_starts_first()
            && spec.endpoint().ports.is_empty()
            && spec.task().placement().max_replicas == 0
            && spec.task().resources().reservations().memory_bytes == 0
            && spec.task().resources().reservations().generic.is_empty()
    };

    // An older task that still serves, as in a rollback, need not settle again.
    let takes_over = |other: &Task| {
        is_serving(other)
            && (run_time(other) >= SETTLING_TIME || facts.created(other) < facts.created(task))
    };

    // A one-off command that has succeeded replaces the old task without ever serving.
    if task.status().state() == TaskState::Running
        && matches!(reason_of(task), Some(("update" | "rollback", _)))
        && facts.revisions_of(task).iter().all(starts_first)
        && !slot_of(task, facts).any(|other| takes_over(other) || has_succeeded(other))
        && !slot_of(task, facts).any(|other| needs_cpus_of(other, task, facts))
    {
        trace.violate(
            Rule::SettlesFirst,
            format!("{} was stopped", task_name(task)),
        );
    }
}

/// Returns true if `new` is prepared on the node of `old`, and fits there only once `old` has stopped.
fn needs_cpus_of(new: &Task, old: &Task, facts: &Facts) -> bool {
    let Some(node) = facts.nodes.get(&old.node_id) else {
        return false;
    };

    let cpus = |task: &Task| task.spec().resources().reservations().nano_cpus;
    let mut free = node.description().resources().nano_cpus;
    // Another prepared task may share the place of its own predecessor.
    let mut shared = 0;
    for other in facts.tasks.values() {
        let is_active =
            (TaskState::Assigned..=TaskState::Running).contains(&other.status().state());
        if other.node_id == node.id && other.id != new.id && is_wanted(other) && is_active {
            free -= cpus(other);
            if other.desired_state == TaskState::Ready as i32 {
                let mut partners = facts.active_on(&node.id).filter(|it| is_wanted(it));
                let partner = partners.find(|it| it.id != other.id && share_slot(it, other));
                shared += partner.map_or(0, |it| cpus(it).min(cpus(other)));
            }
        }
    }

    // The scheduler has decided by the room that the node had at the assignment.
    let has_left_since = |it: &Arc<Task>| {
        it.node_id == node.id
            && it.id != old.id
            && cpus(it) > 0
            && !is_wanted(it)
            && (it.version() > facts.life(new).assigned || left_during_assignment(it, new, facts))
    };
    let may_have_grown = cpus(new) > 0
        && (facts.was_disturbed(&node.id, facts.created(new))
            || facts.slots.values().flatten().any(has_left_since));

    is_wanted(new)
        && new.status().state() == TaskState::Ready
        && new.node_id == old.node_id
        && cpus(new) <= free + shared
        && (cpus(new) + cpus(old) > free || may_have_grown)
}

/// Returns true if `other` may have been told to stop between the scheduler's decision about `new`
/// and its commit. A stop by an update is no excuse, since the scheduler must foresee it.
fn left_during_assignment(other: &Task, new: &Task, facts: &Facts) -> bool {
    let Some(stop_requested_at) = facts.life(other).stop_requested_at else {
        return false;
    };
    let Some(assigned_at) = facts.life(new).assigned_at else {
        return false;
    };
    stop_requested_at > facts.life(new).created_at
        && assigned_at <= stop_requested_at + COMMIT_TIME_MAX
        && !matches!(reason_of(other), Some(("update" | "rollback", _)))
}

fn slot_of<'a>(task: &'a Task, facts: &'a Facts) -> impl Iterator<Item = &'a Task> {
    let tasks = facts.tasks.values().map(|other| &**other);
    tasks.filter(move |other| other.service_id == task.service_id && share_slot(task, other))
}

/// Returns true if an update may complete without this task of a global service.
fn may_skip(task: &Task, service: &Service, facts: &Facts) -> bool {
    // An update skips the nodes that are not active or lack the platform. The updater may not have
    // seen that such a node has just changed.
    task.slot == 0
        && facts.nodes.get(&task.node_id).is_none_or(|node| {
            node.spec().availability() != Availability::Active
                || !has_platform(node, service)
                || facts.node_changed_at[&node.id].elapsed() < DECISION_TIME
        })
}

fn is_complete(service: &Service) -> bool {
    matches!(
        service.update_status().state(),
        UpdateState::Completed | UpdateState::RollbackCompleted
    )
}

/// Returns the time since a serving task became healthy, or zero for any other.
fn run_time(task: &Task) -> Duration {
    let since = task.status().timestamp.filter(|_| is_serving(task));
    time::to_std_or_zero(
        since
            .map(|since| time::between(&since, &host_time()))
            .as_ref(),
    )
}
