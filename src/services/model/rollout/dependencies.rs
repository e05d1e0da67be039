//! The services that must be ready before a task may start.
//!
//! `docker stack deploy` writes a stack's services in random order, so a dependency is looked up by
//! name whenever a task is about to start. If the dependency does not exist yet, the task waits.
//! A dependency is ready if one of its tasks has stayed running on a ready node, and has not been
//! told to stop. A service that runs once and exits, for example to create a bucket, stays ready
//! after it has finished.
//!
//! The length of the wait depends on its cost. The first task of a slot, a job's task and an update
//! whose old task still serves can wait for as long as it takes. A restart or a move waits only for
//! `RESTART_WAIT_MAX`, since a web server without its cache may be better than none. A rollback
//! does not wait.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost_types::Timestamp;

use super::policy::{has_unfinished_update, is_paused};
use crate::api::labels::AFTER_LABEL;
use crate::api::release::{command, is_attempt};
use crate::api::stack;
use crate::api::task;
use crate::api::time::{self, timestamp_nanos};
use crate::api::types::service_spec::Mode;
use crate::api::types::{Node, Service, Task, TaskState};
use crate::services::model::facts::{Succession, TaskFacts};
use crate::services::model::release;
use crate::services::model::tasks::failures::{CRASH_LOOP_FAILURES, seems_finished};
use crate::services::model::tasks::lifecycle::{SETTLING_TIME, SlotKey};
use crate::services::model::workload::{Goal, Phase, Workload};
use crate::storage::{By, Source, StoreError};

pub(crate) const RESTART_WAIT_MAX: Duration = Duration::from_secs(2 * 60);

/// Time that a node needs after registering to report the tasks that it no longer runs.
const REPORT_TIME: Duration = Duration::from_secs(3);

/// Polling interval for changes that trigger no event: a dependency has become stuck, or the
/// replacement of the dependency's task was cancelled.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of names after which the search for a cycle ends. A longer cycle is awaited, and
/// reported, like any dependency that does not become ready.
const SEARCHED_NAMES_MAX: usize = 256;

/// A dependency that is not ready.
#[derive(Debug, Clone)]
pub(crate) struct Awaited {
    pub name: String,
    pub state: State,
    /// The names or IDs of the services to watch. The wait can end when such a service changes, or
    /// when one of its tasks begins to run or finishes.
    pub watched: BTreeSet<String>,
    /// The time after which to check the dependency again, even if no watch event arrives.
    pub changes_in: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::Display)]
pub(crate) enum State {
    #[strum(serialize = "does not exist")]
    Missing,
    #[strum(serialize = "is stopped")]
    Stopped,
    #[strum(serialize = "has no replicas")]
    ScaledToZero,
    #[strum(serialize = "is not ready")]
    NotReady,
}

impl fmt::Display for Awaited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "waiting for {}, which {}", self.name, self.state)
    }
}

/// A dependency that is not awaited, because it would never become ready.
#[derive(Debug, Clone, strum_macros::Display)]
pub(crate) enum Ignored {
    #[strum(to_string = "does not wait for {name}, which is a job")]
    Job { name: String },
    #[strum(to_string = "does not wait for {name}, because the dependencies form a cycle")]
    Cycle { name: String },
}

/// The readiness of dependencies at one point in time, cached so that all tasks of a service share
/// one lookup.
pub(crate) struct Readiness {
    now: Timestamp,
    /// The time at which the leader loaded its state, if this is the leader's view.
    loaded_at: Option<Timestamp>,
    by_dependent: Mutex<HashMap<String, Option<Awaited>>>,
    /// A cache of whether a dependency has no task on its way to running, by the dependency's name.
    stuck: Mutex<HashMap<String, bool>>,
}

impl Readiness {
    pub(crate) fn at(now: Timestamp) -> Readiness {
        Readiness {
            now,
            loaded_at: None,
            by_dependent: Mutex::default(),
            stuck: Mutex::default(),
        }
    }

    /// Treats task statuses from before `loaded_at` as possibly stale for [`REPORT_TIME`]. A new
    /// leader may reconcile before its dispatcher has marked all nodes as unknown.
    pub(crate) fn after_load(self, loaded_at: Timestamp) -> Readiness {
        Readiness {
            loaded_at: Some(loaded_at),
            ..self
        }
    }

    /// Returns the dependency that keeps a prepared task from starting. `old_can_serve` means that
    /// the task belongs to an update, and that the old task can serve meanwhile. A release command
    /// has the dependencies of the service that it runs for.
    pub(crate) fn awaited_by(
        &self,
        source: &impl Source,
        service: &Service,
        task: &Task,
        old_can_serve: bool,
    ) -> Result<Option<Awaited>, StoreError> {
        let owner = release::owner_of(source, service.spec().annotations())?;
        let service = owner.as_deref().unwrap_or(service);
        if !stack::has_dependencies(service.spec()) {
            return Ok(None);
        }

        // Decide how much longer this task may wait. `None` means without limit.
        let time_left = if task.job_iteration.is_some() || TaskFacts::is_first(task) {
            None
        } else if Phase::of(service).is_unfinished_rollback() {
            Some(Duration::ZERO)
        } else if old_can_serve {
            None
        } else {
            Some(remaining(
                RESTART_WAIT_MAX,
                task.meta().created_at,
                self.now,
            ))
        };
        if time_left == Some(Duration::ZERO) {
            return Ok(None);
        }

        // Look up the dependencies once per service, and reuse the result for its other tasks.
        let mut by_dependent = self.by_dependent.lock();
        if !by_dependent.contains_key(&task.service_id) {
            let mut found = awaited(source, service, task, self)?;
            if let Some(found) = &mut found {
                found.watched.insert(service.id.clone());
            }
            by_dependent.insert(task.service_id.clone(), found);
        }

        let found = by_dependent.get(&task.service_id).cloned().flatten();
        Ok(found.map(|found| Awaited {
            changes_in: found.changes_in.into_iter().chain(time_left).min(),
            ..found
        }))
    }

    /// Returns true if no task of a dependency is on its way to running. For example, a database
    /// may be waiting for the drained node that has its data.
    pub(crate) fn is_stuck(
        &self,
        source: &impl Source,
        awaited: &Awaited,
    ) -> Result<bool, StoreError> {
        if let Some(&is_stuck) = self.stuck.lock().get(&awaited.name) {
            return Ok(is_stuck);
        }

        let Some(service) = source
            .find::<Service>(By::Name(awaited.name.clone()))?
            .pop()
        else {
            return Ok(true);
        };

        // Look for one task of the dependency that runs, or that nothing keeps from starting.
        let may_become_ready = source.any::<Task>(By::ServiceId(service.id.clone()), |task| {
            let is_lost = source
                .get::<Node>(&task.node_id)?
                .is_some_and(|node| task::is_down(&node));
            if is_lost || !task::is_runnable(&task) {
                return Ok(false);
            }

            if task::is_serving(&task) {
                return Ok(true);
            }

            let is_unschedulable = !task::is_placed(&task) && !task.status().err.is_empty();
            let is_crash_looping = TaskFacts::failures(&task) >= Some(CRASH_LOOP_FAILURES);
            if is_unschedulable || is_crash_looping {
                return Ok(false);
            }

            // The dependency may itself be waiting for another service.
            let blocker =
                self.awaited_by(source, &service, &task, /* old_can_serve */ false)?;
            Ok(blocker.is_none())
        })?;

        self.stuck
            .lock()
            .insert(awaited.name.clone(), !may_become_ready);
        Ok(!may_become_ready)
    }
}

/// Returns the first dependency of a service that is not ready for the `waiting` task.
fn awaited(
    source: &impl Source,
    service: &Service,
    waiting: &Task,
    at: &Readiness,
) -> Result<Option<Awaited>, StoreError> {
    for names in stack::dependency_candidates(service.spec()) {
        let mut awaited = Awaited {
            name: names[0].clone(),
            state: State::Missing,
            watched: BTreeSet::from(names.clone()),
            changes_in: None,
        };
        let Some(dependency) = resolve(source, service, &names)? else {
            return Ok(Some(awaited));
        };
        awaited
            .name
            .clone_from(&dependency.spec().annotations().name);

        let Workload { goal, mode, .. } = Workload::of(&dependency);
        awaited.state = match (goal, mode) {
            (Goal::Stopped, _) => State::Stopped,
            (_, Some(Mode::Replicated(mode))) if mode.replicas == 0 => State::ScaledToZero,
            (Goal::Run | Goal::Held | Goal::Idle, _) => {
                awaited.changes_in = ready_in(source, &dependency, waiting, at)?;
                State::NotReady
            }
        };

        // Avoid a deadlock: skip an unschedulable dependency that may need what this update frees.
        if awaited.changes_in.is_none() && may_make_room(service, &dependency) {
            let is_unschedulable =
                source.any::<Task>(By::ServiceId(dependency.id.clone()), |task| {
                    Ok(task::is_runnable(&task)
                        && !task::is_placed(&task)
                        && !task.status().err.is_empty())
                })?;
            if is_unschedulable {
                continue;
            }
            awaited.changes_in = Some(RECHECK_INTERVAL);
        }

        let is_ready = awaited.changes_in == Some(Duration::ZERO);
        if !is_ready && why_ignored(source, service, dependency, &mut awaited.watched)?.is_none() {
            return Ok(Some(awaited));
        }
    }
    Ok(None)
}

/// Returns true if the service's update frees a port or reserved resources that its dependency
/// asks for.
fn may_make_room(service: &Service, dependency: &Service) -> bool {
    let specs = [service.previous_spec(), service.spec(), dependency.spec()];
    let [old, new, wanted] = specs.map(|spec| spec.task().resources().reservations());
    let [old_ports, new_ports, wanted_ports] = specs.map(|spec| {
        spec.endpoint()
            .ports
            .iter()
            .map(|port| (port.protocol, port.published_port))
            .filter(|(_, number)| *number != 0)
            .collect::<BTreeSet<_>>()
    });

    has_unfinished_update(service)
        && ((wanted.nano_cpus > 0 && new.nano_cpus < old.nano_cpus)
            || (wanted.memory_bytes > 0 && new.memory_bytes < old.memory_bytes)
            || (!wanted.generic.is_empty() && new.generic != old.generic)
            || !(&old_ports - &new_ports).is_disjoint(&wanted_ports))
}

/// Returns the dependencies that a service does not wait for, because they are jobs or form a
/// cycle.
pub(crate) fn ignored(source: &impl Source, service: &Service) -> Result<Vec<Ignored>, StoreError> {
    let mut ignored = Vec::new();
    for names in stack::dependency_candidates(service.spec()) {
        if let Some(dependency) = resolve(source, service, &names)? {
            ignored.extend(why_ignored(
                source,
                service,
                dependency,
                &mut BTreeSet::from(names),
            )?);
        }
    }
    Ok(ignored)
}

/// Returns the service in the stack of `dependent` that has the first of these names.
fn resolve(
    source: &impl Source,
    dependent: &Service,
    names: &[String],
) -> Result<Option<Arc<Service>>, StoreError> {
    for name in names {
        if let Some(found) = source.find::<Service>(By::Name(name.clone()))?.pop()
            && found.spec().annotations().name == *name
            && stack::name(found.spec()) == stack::name(dependent.spec())
        {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Checks whether `dependency` is a job or leads back to `service`. Adds the names on which the
/// answer depends to `searched`.
fn why_ignored(
    source: &impl Source,
    service: &Service,
    dependency: Arc<Service>,
    searched: &mut BTreeSet<String>,
) -> Result<Option<Ignored>, StoreError> {
    let name = dependency.spec().annotations().name.clone();
    if task::is_job(&dependency) {
        return Ok(Some(Ignored::Job { name }));
    }

    let mut queue = vec![dependency];
    while let Some(next) = queue.pop() {
        if next.id == service.id {
            return Ok(Some(Ignored::Cycle { name }));
        }
        for names in stack::dependency_candidates(next.spec()) {
            if searched.len() < SEARCHED_NAMES_MAX
                && names.iter().any(|name| !searched.contains(name))
            {
                queue
                    .extend(resolve(source, service, &names)?.filter(|found| !task::is_job(found)));
                searched.extend(names);
            }
        }
    }
    Ok(None)
}

/// Returns the minimum time until the dependency `service` is ready, or `None` if one of its tasks
/// must start first.
///
/// A release command does not rely on a task that is about to be replaced. Otherwise a deploy that
/// also brings a new database image would stop the database in the middle of the migration.
fn ready_in(
    source: &impl Source,
    service: &Service,
    waiting: &Task,
    at: &Readiness,
) -> Result<Option<Duration>, StoreError> {
    let counts = source.task_counts(&service.id);
    if counts.observed(TaskState::Running) + counts.observed(TaskState::Complete) == 0 {
        return Ok(None);
    }

    // Find the task that will count as ready soonest. A finished one-off command already does, if
    // it is the last task of its replica.
    let mut least: Option<Duration> = None;
    source.any::<Task>(By::ServiceId(service.id.clone()), |task| {
        let slot = || SlotKey::of(&task, service).tasks(source);
        let time = if seems_finished(&task) {
            let is_last = task::last_in_slot(&slot()?).is_some_and(|last| last.id == task.id);
            is_last.then_some(Duration::ZERO)
        } else if !task::is_serving(&task) {
            None
        } else if is_attempt(waiting)
            && !is_paused(service)
            && has_placed_successor(&task, &slot()?)
        {
            Some(RECHECK_INTERVAL)
        } else {
            let node = source.get::<Node>(&task.node_id)?;
            node.map(|node| settles_in(&task, &node, at))
        };

        // One ready task is enough, and ends the scan.
        least = least.into_iter().chain(time).min();
        Ok(least == Some(Duration::ZERO))
    })?;
    Ok(least)
}

fn has_placed_successor(old: &Task, slot: &[Arc<Task>]) -> bool {
    slot.iter().any(|new| {
        task::is_runnable(new)
            && task::is_placed(new)
            && Succession::of(new).is_some_and(|link| link.predecessor_id == old.id)
    })
}

/// Returns the least time until a running task can be relied on.
///
/// After a power cut, the store still shows the database as running when its node registers, and
/// the report of its end follows a moment later. A status from before the node's last change
/// therefore counts only once the node has had time to correct it.
fn settles_in(task: &Task, node: &Node, at: &Readiness) -> Duration {
    if !task::is_ready(node) {
        return REPORT_TIME;
    }

    let reported_at = task::status_time(task);
    let mut wait = remaining(SETTLING_TIME, reported_at, at.now);
    for changed_at in [node.meta().updated_at, at.loaded_at] {
        let times = [changed_at, reported_at, Some(at.now)];
        if !times.is_sorted_by_key(|time| time.as_ref().map(timestamp_nanos)) {
            wait = wait.max(remaining(REPORT_TIME, changed_at, at.now));
        }
    }
    wait
}

/// Returns the rest of a `period` that began at `start`.
fn remaining(period: Duration, start: Option<Timestamp>, now: Timestamp) -> Duration {
    period.saturating_sub(time::elapsed(start.unwrap_or_default(), now))
}

/// Returns true if the task's service had dependencies when the task was created, or if the task
/// runs a release command, which inherits the dependencies of its service.
pub(crate) fn may_have_dependencies(task: &Task) -> bool {
    task.service_annotations().labels.contains_key(AFTER_LABEL) || is_attempt(task)
}

/// Groups the services of one stack in the order in which to stop them.
///
/// A service needs everything that its dependencies need, and itself. Sorting by the number of
/// needed services therefore puts dependents first, and keeps the members of a cycle together.
/// Services with a release command, and their dependents, precede all others: a running migration
/// needs its database even if no label says so.
pub fn stop_order(services: &[Service]) -> Vec<Vec<&Service>> {
    let by_name: HashMap<&String, &Service> = services
        .iter()
        .filter(|service| !task::is_job(service))
        .map(|service| (&service.spec().annotations().name, service))
        .collect();

    let mut groups: BTreeMap<_, Vec<&Service>> = BTreeMap::new();
    for service in services {
        // Collect the service's transitive dependencies.
        let mut needed = BTreeSet::from([&service.id]);
        let mut queue = vec![service];
        let mut has_command = false;
        while let Some(next) = queue.pop() {
            has_command |= command(next.spec()).is_some();
            for names in stack::dependency_candidates(next.spec()) {
                if let Some(dependency) = names.iter().find_map(|name| by_name.get(name).copied())
                    && needed.insert(&dependency.id)
                {
                    queue.push(dependency);
                }
            }
        }

        groups
            .entry(Reverse((has_command, needed.len())))
            .or_default()
            .push(service);
    }
    groups.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::labels::RELEASE_COMMAND_LABEL;
    use crate::api::naming::STACK_LABEL;

    fn service(name: &str, labels: &[(&str, &str)]) -> Service {
        let mut service = Service {
            id: name.to_owned(),
            ..Service::default()
        };
        let annotations = service
            .spec
            .get_or_insert_default()
            .annotations
            .get_or_insert_default();
        annotations.name = format!("shop_{name}");
        for (key, value) in labels.iter().chain(&[(STACK_LABEL, "shop")]) {
            annotations
                .labels
                .insert(key.to_string(), value.to_string());
        }
        service
    }

    fn order(services: &[Service]) -> Vec<String> {
        let groups = stop_order(services).into_iter();
        groups
            .map(|group| Vec::from_iter(group.iter().map(|it| it.id.as_str())).join(" "))
            .collect()
    }

    #[test]
    fn service_with_a_release_command_stops_before_unrelated_ones() {
        let services = [
            service("db", &[]),
            service("web", &[(RELEASE_COMMAND_LABEL, "migrate")]),
            service("proxy", &[(AFTER_LABEL, "web")]),
        ];
        assert_eq!(order(&services), ["proxy", "web", "db"]);
    }

    #[test]
    fn dependents_stop_first_and_a_cycle_stops_together() {
        let services = [
            service("db", &[]),
            service("a", &[(AFTER_LABEL, "b, shop_db")]),
            service("proxy", &[(AFTER_LABEL, "a,missing")]),
            service("b", &[(AFTER_LABEL, "a")]),
        ];
        assert_eq!(order(&services), ["proxy", "a b", "db"]);
    }
}
