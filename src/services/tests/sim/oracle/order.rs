//! The rules of start order and of stopped services.
//!
//! A start is judged when the task is told to run, since the dependency may fail while that message
//! is on its way. That no dependency stops a task is part of [`Rule::StopsForAReason`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::super::host::task_name;
use super::super::{Hosts, Rule, Trace, process_of};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{
    COMMIT_TIME_MAX, Facts, Index, Slot, has_ended, is_active, is_serving, is_to_run, is_wanted,
};
use super::networks::may_have_lost_port;
use super::replacements::loses_mount;
use super::slots::restart_delay;
use crate::api::labels::AFTER_LABEL;
use crate::api::release::is_attempt;
use crate::api::task::is_job;
use crate::api::types::node_status::State;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, Task, TaskState};
use crate::services::model::facts::{StopKind, Succession, TaskFacts, reason_of};
use crate::services::model::tasks::lifecycle::SETTLING_TIME;
use crate::services::testutil::is_stopped;
use crate::storage::{Action, AnyObject, Change, EventBatch, StoreObject as _};

/// The longest time for which a restart or a move waits for a dependency.
const RESTART_WAIT: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct Order {
    /// The slots in which a task has been told to run since they were last stopped or removed.
    started: BTreeSet<Slot>,
    /// The last commit after which each service had a serving task, by name.
    served_at: BTreeMap<String, Index>,
}

impl Order {
    pub(super) fn judge(
        &mut self,
        batch: &EventBatch,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        for (name, service) in &facts.services {
            if facts.tasks_of(service).any(is_serving) {
                self.served_at.insert(name.clone(), facts.now);
            }
        }

        for change in &batch.changes {
            if let AnyObject::Task(task) = &change.object
                && change.action != Action::Remove
                && let Some(service) = facts.owner_of(task)
            {
                let old = change.old::<Task>();
                if is_to_run(task) && !old.is_some_and(|old| is_to_run(old)) {
                    self.judge_start(task, service, facts, hosts, trace);
                } else if !is_wanted(task) && old.is_some_and(|old| is_wanted(old)) {
                    self.judge_stop(task, service, facts, trace);
                }
            }
            if let AnyObject::Task(task) = &change.object
                && ends_slot(task, change, facts)
            {
                self.started.remove(&facts.life(task).slot);
            }
        }
    }

    fn judge_start(
        &mut self,
        task: &Task,
        service: &Service,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        if is_stopped(service) {
            trace.violate(Rule::StaysStopped, format!("{} starts", task_name(task)));
        }

        // A dependency that stops later in this commit was still ready at the decision. One that
        // needs the room of this service's old task cannot start first: both would wait forever.
        let age = facts.life(task).created_at.elapsed() + COMMIT_TIME_MAX;
        if self
            .wait_max(task, service, facts)
            .is_none_or(|limit| age < limit)
        {
            for name in dependencies(service, facts) {
                if !is_ready(name, facts, hosts)
                    && !stops_after(name, task, facts)
                    && !needs_room_of(name, service, facts)
                {
                    let detail = format!("{} starts before {name}", task_name(task));
                    trace.violate(Rule::StartsInOrder, detail);
                }
            }
        }

        self.started.insert(facts.life(task).slot.clone());
    }

    /// Checks that an update stops no task for a successor whose dependency has been away all
    /// along.
    fn judge_stop(&mut self, task: &Task, service: &Service, facts: &Facts, trace: &mut Trace) {
        let slot = facts.slot_of(task);

        // The stop causes no outage if the task was not running, or another task of its slot
        // serves.
        let was_only_server =
            task.status().state() == TaskState::Running && !slot.iter().any(|it| is_serving(it));

        // A task that must give up a port or a mount, or make room for the dependency itself, stops
        // without waiting. Another service may need what it holds. A rollback never waits, and a
        // successor that has been told to start is left to `judge_start`.
        match reason_of(task) {
            Some(("scale", _)) => _ = self.started.remove(&facts.life(task).slot),
            Some(("update", _)) if was_only_server && !may_have_lost_port(task, facts) => {
                for new in slot.iter().filter(|it| is_wanted(it) && !is_to_run(it)) {
                    for name in dependencies(service, facts) {
                        if self.served_at.get(name) < Some(&facts.created(new))
                            && !needs_room_of(name, service, facts)
                            && !loses_mount(task, new.spec())
                        {
                            let detail = format!("{} stops without {name}", task_name(task));
                            trace.violate(Rule::StartsInOrder, detail);
                        }
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns the time after which a task may start without its dependencies, if there is one.
    fn wait_max(&self, task: &Task, service: &Service, facts: &Facts) -> Option<Duration> {
        let is_first = !self.started.contains(&facts.life(task).slot);
        match service.update_status().state() {
            // Waiting causes no outage here, so it has no limit.
            _ if is_first || task.job_iteration.is_some() => None,
            // The start order never delays a rollback (docs/stacks.md, "Start services in order").
            UpdateState::RollbackStarted | UpdateState::RollbackPaused => Some(Duration::ZERO),
            // A web server without its cache may be better than none.
            _ => Some(RESTART_WAIT),
        }
    }

    /// Lists the tasks of stopped services, and the prepared tasks that have nothing to wait for.
    pub(super) fn survey(&self, facts: &Facts, hosts: &Hosts, backlog: &mut Backlog) {
        for task in facts
            .tasks
            .values()
            .filter(|it| is_wanted(it) && !has_ended(it))
        {
            let Some(service) = facts.owner_of(task) else {
                continue;
            };
            if is_stopped(service) && !may_outlast_stop(task, facts) {
                let text = format!("{} is not stopped", task_name(task));
                backlog.add(Rule::StaysStopped, PROMPTLY, text);
            }

            // Judge only a prepared task that nothing but the start order can be holding back.
            if is_to_run(task)
                || task.status().state() != TaskState::Ready
                || !(is_attempt(task) || names(service).next().is_some())
                || may_wait_for_task(task, facts)
                || !hosts[&task.node_id].has_session()
            {
                continue;
            }

            let age = facts.life(task).created_at.elapsed();
            if self
                .wait_max(task, service, facts)
                .is_some_and(|limit| age > limit)
                || are_dependencies_ready(service, facts, hosts)
            {
                let text = format!("{} waits for nothing", task_name(task));
                backlog.add(Rule::StartsInOrder, restart_delay(task) + PROMPTLY, text);
            }
        }
    }
}

/// Returns true if a task belongs to a run of a release command for which a stop has to wait.
///
/// A run lasts until its started attempt has ended, because that may yet succeed. If a drain is
/// stopping the attempt, its prepared replacement is therefore cancelled only afterwards.
/// [`Order::judge_start`] checks that the replacement does not start.
fn may_outlast_stop(task: &Task, facts: &Facts) -> bool {
    if !is_attempt(task) {
        return false;
    }
    if is_to_run(task) {
        return true;
    }

    // The stop does not wait for an attempt on a lost node, which can report no end. Nor does it
    // wait for a cancelled attempt: that was never told to start, and so cannot succeed.
    facts.tasks.values().any(|other| {
        other.service_id == task.service_id
            && other.job_iteration == task.job_iteration
            && !is_wanted(other)
            && is_active(other)
            && !facts.is_lost(&other.node_id)
            && TaskFacts::stop(other) != Some(StopKind::Cancelled)
    })
}

/// Returns true if a slot's next task is a first one: its service has just been stopped, or all its
/// tasks have been deleted, as with the node of a global service.
fn ends_slot(task: &Task, change: &Change, facts: &Facts) -> bool {
    if change.action == Action::Remove {
        let mut slot = facts.slot_of(task).iter().rev();
        return !slot.any(|it| facts.tasks.contains_key(&it.id));
    }
    TaskFacts::is_suspended(task)
        && change
            .old::<Task>()
            .is_some_and(|old| !TaskFacts::is_suspended(old))
}

/// Returns true if a task may have to wait for a predecessor, for another release command, or for
/// the replacement of a dependency. It errs towards true, so as not to repeat the leader's logic.
fn may_wait_for_task(task: &Task, facts: &Facts) -> bool {
    let mut others = facts
        .tasks
        .values()
        .filter(|it| it.id != task.id && is_active(it));
    others.any(|other| {
        // Any task that is stopping counts, because a predecessor need not be in the same slot. It
        // may be a removed service's task that writes to the same volume, or another replica with
        // the old endpoint mode; see `model::slot::predecessors`.
        !is_wanted(other)
            // A task of the same slot has to stop first, unless the service is start-first.
            || facts.life(other).slot == facts.life(task).slot
            // The release commands of a stack run one at a time, and scripts use one stack.
            || (is_attempt(task) && is_attempt(other) && is_to_run(other))
            // A release command does not rely on a dependency's task that is about to be replaced:
            // a migration would lose its database. Which service the successor has is not checked.
            || (is_attempt(task) && !is_serving(other) && Succession::of(other).is_some())
    })
}

/// Yields the names in a service's label. Scripts use full names, and one stack.
fn names(service: &Service) -> impl Iterator<Item = &str> {
    let list = service.spec().annotations().labels.get(AFTER_LABEL);
    list.into_iter().flat_map(|list| list.split(','))
}

/// Yields the dependencies that are neither jobs nor lead back to the service. The managers ignore
/// the others (`docs/stacks.md`, "Start services in order").
pub(crate) fn dependencies<'a>(
    service: &'a Service,
    facts: &'a Facts,
) -> impl Iterator<Item = &'a str> {
    let names_job = move |name: &str| facts.services.get(name).is_some_and(|it| is_job(it));
    names(service).filter(move |name| {
        let (mut reached, mut queue) = (BTreeSet::new(), vec![*name]);
        while let Some(next) = queue.pop() {
            if !names_job(next)
                && reached.insert(next)
                && let Some(next) = facts.services.get(next)
            {
                queue.extend(names(next));
            }
        }
        !names_job(name) && !reached.contains(service.spec().annotations().name.as_str())
    })
}

pub(super) fn are_dependencies_ready(service: &Service, facts: &Facts, hosts: &Hosts) -> bool {
    dependencies(service, facts).all(|name| is_ready(name, facts, hosts))
}

/// Returns true if a running task of the service is told to stop later in the commit of `started`.
fn stops_after(name: &str, started: &Task, facts: &Facts) -> bool {
    let service = facts.services.get(name);
    let mut tasks = service.into_iter().flat_map(|it| facts.tasks_of(it));
    tasks.any(|it| {
        !is_wanted(it)
            && it.status().state() == TaskState::Running
            && it.version() >= started.version()
    })
}

/// Returns true if a container of the service has settled, and the managers cannot know of its end.
/// They can know that no container has survived a power cut.
fn is_ready(name: &str, facts: &Facts, hosts: &Hosts) -> bool {
    let service = facts.services.get(name).filter(|it| !is_stopped(it));
    let mut tasks = service.into_iter().flat_map(|it| facts.tasks_of(it));
    tasks.any(|task| {
        let (node, healthy_at) = (
            facts.nodes.get(&task.node_id),
            process_of(hosts, task).healthy_at,
        );
        is_serving(task)
            && node.is_some_and(|node| node.status().state() == State::Ready)
            && healthy_at.is_some_and(|at| at.elapsed() >= SETTLING_TIME)
            && healthy_at > facts.cold_start_at
    })
}

/// Returns true if a dependency has no node, while an update changes what the service holds. For
/// example, port 80 moves from `web` to its new dependency `proxy`.
fn needs_room_of(name: &str, service: &Service, facts: &Facts) -> bool {
    let (old, new) = (service.previous_spec(), service.spec());
    let mut tasks = facts
        .services
        .get(name)
        .into_iter()
        .flat_map(|it| facts.tasks_of(it));
    service.previous_spec.is_some()
        && (old.endpoint != new.endpoint || old.task().resources != new.task().resources)
        && tasks.any(|it| is_wanted(it) && it.status().state() == TaskState::Pending)
}
