//! The rules of the orchestrators and the reaper: scale, restart policies and task history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::host::{service_name, task_name, volume_mounts};
use super::super::{Hosts, Rule, Trace, process_of};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{
    COMMIT_TIME_MAX, Facts, Revision, has_ended, has_platform, is_current, is_open, is_serving,
    is_unfinished, is_wanted, meets_constraints, replicas,
};
use crate::api::task::is_job;
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Node, Service, Task, TaskState};
use crate::services::model::facts::{TaskFacts, reason_of, was_interrupted};
use crate::services::model::workload::Workload;
use crate::services::testutil::{is_held, is_stopped};

#[derive(Default)]
pub(super) struct Restarts {
    /// The end of each replacement's restart delay, by task ID.
    delay_ends: BTreeMap<String, Instant>,
}

impl Restarts {
    /// Checks that the restart policy allows a task, if nothing but an exit can have caused it.
    pub(super) fn judge_creation(
        &mut self,
        task: &Task,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        let tasks = facts.slot_of(task);

        // `last` is the task before the new one. A slot's first task is no restart, and a removed
        // service has no policy to check.
        let ([.., last, _], Some(service)) = (tasks, facts.service_of(task)) else {
            return;
        };

        // The checks below assume that the new task restarts `last`. If a task of another spec has
        // ended after `last`, the new one may restart that task instead, under that task's policy.
        // For example, an old task serves on while its successors fail, and then exits itself.
        let ended_at = |it: &Task| facts.life(it).ended_at;
        if tasks.iter().any(|it| {
            it.spec_version != last.spec_version
                && matches!(reason_of(it), Some(("ended", _)))
                && ended_at(it) > ended_at(last)
        }) {
            return;
        }

        // Only the program's own exits use up attempts, and a new spec or run starts the count
        // again. An exit on a node that was down, drained or changed during the task's life may be
        // the node's doing, so it does not count either.
        let exited_at = |old: &Task| {
            let counts = old.spec_version == service.spec_version
                && old.job_iteration == task.job_iteration
                && matches!(reason_of(old), Some(("ended", _)))
                && !was_interrupted(old)
                && !facts.was_disturbed(&old.node_id, facts.created(old));
            process_of(hosts, old).exited_at.filter(|_| counts)
        };

        // An update gives a slot a task whatever the restart policy says. Even a paused update does
        // so for a replica that keeps failing, since the new spec may be the fix.
        let Some(last_exit) = exited_at(last).filter(|_| !is_unfinished(service)) else {
            return;
        };

        // The policy limits restarts. If a task and its start-first successor both exit before the
        // slot gets another task, they share one restart, and so count as one exit.
        let mut restart_positions = BTreeSet::new();
        for (position, old) in tasks.iter().enumerate().rev() {
            if restart_positions.len() as u64 > last.spec().restart().max_attempts {
                break;
            }
            if exited_at(old).is_some_and(|at| at.elapsed() < restart_window(last)) {
                let overlapping = tasks[position + 1..]
                    .iter()
                    .take_while(|later| Some(facts.life(later).created_at) < ended_at(old));
                restart_positions.insert(position + 1 + overlapping.count());
            }
        }
        let exits = restart_positions.len();
        if forbids_restart(last, exits) {
            let detail = format!("{} follows {exits} exits", task_name(task));
            trace.violate(Rule::RestartsAsAsked, detail);
        }

        // The new task must wait for the restart delay, unless it fills a vacant slot. A global
        // slot falls vacant if its node takes no tasks at the time of the exit, as during a pause,
        // and is filled at once when the node does again. The oracle has the time of a node's last
        // change but not its kind, so any change since the exit counts.
        if task.slot == 0 && facts.node_changed_at.get(&task.node_id) > Some(&last_exit) {
            return;
        }
        self.delay_ends
            .insert(task.id.clone(), last_exit + restart_delay(last));
    }

    /// Checks that a restart has waited for its delay. An update or a rollback may cut that short.
    pub(super) fn judge_start(&self, task: &Task, facts: &Facts, trace: &mut Trace) {
        if self.delay_ends.get(&task.id) > Some(&Instant::now())
            && facts.revisions_of(task).len() == 1
        {
            let detail = format!("{} started within its restart delay", task_name(task));
            trace.violate(Rule::RestartsAsAsked, detail);
        }
    }
}

pub(super) fn restart_delay(task: &Task) -> Duration {
    let delay = task.spec().restart().delay.as_ref().and_then(time::to_std);
    delay.unwrap_or(Duration::from_secs(5))
}

fn restart_window(task: &Task) -> Duration {
    let window = task.spec().restart().window.as_ref().and_then(time::to_std);
    window.unwrap_or(Duration::MAX)
}

/// Returns true if the restart policy leaves a slot empty after so many exits, of which `last` was
/// the last.
fn forbids_restart(last: &Task, exits: usize) -> bool {
    last.spec()
        .restart
        .is_some_and(|policy| match policy.condition() {
            RestartCondition::None => true,
            RestartCondition::OnFailure if last.status().state() == TaskState::Complete => true,
            _ => (1..exits as u64).contains(&policy.max_attempts),
        })
}

/// Returns true if a slot has a task, or its restart policy may have left it empty.
pub(super) fn is_served(tasks: &[Arc<Task>], facts: &Facts) -> bool {
    let exits = tasks
        .iter()
        .filter(|it| has_ended(it) && it.status().state() != TaskState::Shutdown);
    let may_be_last = |last: &Task| {
        // Each task that was created within the window may count as a restart. Each restart follows
        // one exit, and the exit of `last` is one more.
        let end = last.status().timestamp.unwrap_or_default();
        let restarts = tasks.iter().filter(|it| {
            let age = time::between(&it.meta().created_at.unwrap_or_default(), &end);
            time::to_std_or_zero(Some(&age)) <= restart_window(last)
        });
        forbids_restart(last, exits.clone().count().min(restarts.count() + 1))
    };
    let mut stored = tasks
        .iter()
        .rev()
        .filter(|it| facts.tasks.contains_key(&it.id));
    stored.any(|task| is_wanted(task) || may_be_last(task))
}

/// Checks that there was a reason to stop or delete a task that was serving.
pub(super) fn judge_stop(task: &Task, facts: &Facts, trace: &mut Trace) {
    let Some(service) = facts.service_of(task) else {
        return;
    };
    let revisions = facts.revisions_of(task);
    let is_outdated = |it: &Revision| {
        !is_current(task, &it.service)
            || it.service.spec().task().placement != task.spec().placement
    };

    let served = facts
        .slots_of(&service.id)
        .filter(|(_, tasks)| is_served(tasks, facts));
    let served = served.count() as u64;
    let is_surplus = |it: &Revision| replicas(&it.service).is_some_and(|scale| scale <= served);

    // A bound task could be replaced only on its own node, so a lost link must not restart it.
    //
    // The oracle judges only the simplest case. A later spec can free the task, by a label or a
    // pin, so any later spec excuses the stop. So does a second volume, although the managers bind
    // that task just the same (`volumes::tasks::binding`). In both cases `data.rs` still checks
    // that the replacement finds its data.
    let is_bound = matches!(revisions, [only] if only.requires_data()
        && matches!(volume_mounts(task.spec(), task.slot).as_slice(), [it] if only.is_state(it)));
    // The leader may have decided just before the node changed again.
    let node_may = |is_cause: fn(&Node) -> bool| {
        facts.nodes.get(&task.node_id).is_none_or(|node| {
            is_cause(node) || facts.node_changed_at[&node.id].elapsed() < COMMIT_TIME_MAX
        })
    };
    let node = facts.nodes.get(&task.node_id);
    let is_drained = node.is_some_and(|it| it.spec().availability() == Availability::Drain);

    let has_reason = match reason_of(task) {
        // Scaling down needs a spec with no more replicas than the other slots provide.
        Some(("scale", _)) => {
            revisions.len() > 1
                && revisions.iter().any(is_surplus)
                && !spares_idle_slot(task, facts)
        }
        // Only a task with a mount can have to stop for a volume.
        Some(("volume" | "cluster-volume", _)) => !task.spec().container().mounts.is_empty(),
        Some(("stopped", _)) => is_stopped(service),
        // A rebalance moves only tasks that existed at the request, and none away from its data.
        Some(("rebalance", _)) => facts.last_rebalance > facts.created(task) && !is_bound,
        Some(("node-down", _)) => {
            // A drain stops even a bound task, and does so on a down node too.
            node_may(|it| it.status().state() == State::Down) && (!is_bound || is_drained)
        }
        Some(("node-drained", _)) => node_may(|it| it.spec().availability() == Availability::Drain),
        _ => {
            // An operator has deleted the task, its node has evicted it, an update has outdated it,
            // or it is the surplus one of two tasks that serve.
            facts.deleted_tasks.contains(&task.id)
                || facts.was_disturbed(&task.node_id, facts.created(task))
                || revisions.iter().any(is_outdated)
                || facts
                    .slot_of(task)
                    .iter()
                    .any(|it| it.id != task.id && is_serving(it))
        }
    };
    if !has_reason {
        let detail = format!("{}: {:?}", task_name(task), reason_of(task));
        trace.violate(Rule::StopsForAReason, detail);
    }
}

/// Returns true if scaling down has stopped `task` and kept a slot in which nothing has started.
/// Only data can justify that.
fn spares_idle_slot(task: &Task, facts: &Facts) -> bool {
    // The orchestrator may have chosen before the most recent reports.
    let is_settled = |task: &Arc<Task>| {
        let written_at = task.meta().updated_at.unwrap_or_default();
        time::now().seconds - written_at.seconds > 2
    };
    let is_idle = |tasks: &[Arc<Task>]| {
        let states = tasks
            .iter()
            .filter(|it| is_wanted(it))
            .map(|it| it.status().state());
        tasks.iter().all(is_settled)
            && states
                .max()
                .is_some_and(|state| state < TaskState::Starting)
    };

    let has_no_data = |it: &Revision| it.service.spec().task().container().mounts.is_empty();
    let served = facts
        .slots_of(&task.service_id)
        .filter(|(_, tasks)| is_served(tasks, facts));
    // Until the scale is reached, a later commit may remove the idle slot too. A task that has only
    // just come to serve may have looked idle itself.
    facts.service_of(task).and_then(replicas) == Some(served.count() as u64)
        && time::now().seconds - task.status().applied_at.unwrap_or_default().seconds > 2
        && facts.revisions_of(task).iter().all(has_no_data)
        && facts
            .slots_of(&task.service_id)
            .any(|(_, tasks)| is_idle(tasks))
}

/// Lists the services that are not at their scale, and the ended tasks that await a restart or
/// deletion.
pub(super) fn survey(facts: &Facts, backlog: &mut Backlog) {
    for service in facts.services.values().filter(|it| !is_job(it)) {
        if !is_stopped(service) {
            survey_scale(service, facts, backlog);
        }
        survey_history(service, facts, backlog);
    }

    for task in facts.tasks.values().filter(|task| has_ended(task)) {
        // A job's completed task is never told to stop, because it is the record of the completion.
        let is_result =
            task.job_iteration.is_some() && task.status().state() == TaskState::Complete;
        if facts.service_of(task).is_none() {
            let text = format!("{} outlives its service", task_name(task));
            backlog.add(Rule::CleansUp, PROMPTLY, text);
        } else if is_wanted(task) && !is_result {
            let text = format!("the end of {} is ignored", task_name(task));
            backlog.add(Rule::RestartsAsAsked, restart_delay(task) + PROMPTLY, text);
        }
    }
}

fn survey_scale(service: &Service, facts: &Facts, backlog: &mut Backlog) {
    let name = &service.spec().annotations().name;
    let served = facts
        .slots_of(&service.id)
        .filter(|(_, tasks)| is_served(tasks, facts));
    let served = Vec::from_iter(served.map(|(slot, _)| slot));

    // A held spec gets no task, so until its command succeeds only the old slots stay filled.
    let kept = facts
        .tasks_of(service)
        .filter(|it| is_held(service) && outlasts_hold(it, service, facts));
    let kept = BTreeSet::from_iter(kept.map(|task| &facts.life(task).slot));

    // A global service needs a task on each node that can run it.
    let Some(scale) = replicas(service) else {
        for node in facts.nodes.values() {
            if !served.iter().any(|slot| slot.node_id == node.id)
                && (!is_held(service) || kept.iter().any(|slot| slot.node_id == node.id))
                && is_open(node)
                && meets_constraints(node, service)
                && has_platform(node, service)
            {
                backlog.add(
                    Rule::KeepsScale,
                    PROMPTLY,
                    format!("{name} has no task on {}", node.id),
                );
            }
        }
        return;
    };

    let wanted = facts.tasks_of(service).filter(|task| is_wanted(task));
    let slots = BTreeSet::from_iter(wanted.map(|task| task.slot));
    let scale_min = if is_held(service) {
        kept.len().min(scale as usize)
    } else {
        scale as usize
    };
    if slots.len() > scale as usize || served.len() < scale_min {
        backlog.add(
            Rule::KeepsScale,
            PROMPTLY,
            format!("{name} has {slots:?} of {scale} slots"),
        );
    }
}

/// Returns true if the slot of a task must stay filled while its service is held. It need not if
/// the task is from a former revision, or if the hold began during a stop, as for an offline
/// migration.
fn outlasts_hold(task: &Task, service: &Service, facts: &Facts) -> bool {
    // A task from before the previous spec, as on a node that was down for several deploys, may
    // have code for a former schema. The version alone does not show that, since scaling raises it
    // too.
    let version = task.spec_version.unwrap_or_default().index;
    let is_former = version < service.previous_spec_version.unwrap_or_default().index
        && task.spec != service.previous_spec().task;
    let mut changes = facts.revisions_of(task).windows(2);

    // Without its secret or network, the old spec cannot run either.
    task.desired_state != TaskState::Remove as i32
        && !is_former
        && !facts.needs_removed_secret(task.spec())
        && task.spec().networks.iter().all(|it| {
            let network = facts.networks.get(&it.target);
            network.is_some_and(|it| !it.pending_delete)
        })
        && !changes.any(|it| {
            is_stopped(&it[0].service)
                && Workload::of(&it[0].service).hold != Workload::of(&it[1].service).hold
        })
}

/// Lists the slots that keep more ended tasks than the history limit allows.
fn survey_history(service: &Service, facts: &Facts, backlog: &mut Backlog) {
    let mut counts = BTreeMap::<_, u64>::new();
    for task in facts.tasks_of(service) {
        // A slot is trimmed when it gets a task, so those that end later can stay.
        let trimmed_at = facts
            .slot_of(task)
            .last()
            .map(|it| facts.life(it).created_at);

        // The tasks that a stop has marked stay until the slot is filled again.
        let last = facts.slot_of(task).last();
        let is_suspended =
            TaskFacts::is_suspended(task) && last.is_some_and(|it| TaskFacts::is_suspended(it));

        // An orphan can stay beyond the limit: if its node is restored, it may still be writing to
        // a mount, and its replacement must wait for it.
        if has_ended(task)
            && facts.life(task).ended_at < trimmed_at
            && task.desired_state == TaskState::Shutdown as i32
            && !facts.orphaned.contains(&task.id)
            && !is_suspended
        {
            let count = counts.entry(&facts.life(task).slot).or_default();
            *count += 1;

            // A new leader counts the restart attempts from the stored tasks, so the first run and
            // each restart stay.
            let attempts = task.spec().restart().max_attempts;
            let runs_max = attempts + 1;
            let limit = facts.history_limit.max(runs_max);

            // The reaper deletes in batches, so a slot that restarts without delay is constantly
            // above the exact limit. The check therefore tolerates one more task. The reaper's unit
            // tests check exactly which tasks it deletes, and `tests/many_tasks.rs` bounds the
            // excess in a crash loop.
            if *count > limit + 1 {
                let text = format!("{} keeps too many tasks", service_name(task));
                backlog.add(Rule::CleansUp, PROMPTLY, text);
            }
        }
    }
}
