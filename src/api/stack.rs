//! The labels that order and stop the services of a stack.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use super::labels::{AFTER_LABEL, STOPPED_LABEL};
use super::naming::STACK_LABEL;
use super::release;
use super::task::is_job;
use super::types::{Service, ServiceSpec, Task};

/// Maximum number of names in [`AFTER_LABEL`].
pub(crate) const DEPENDENCIES_MAX: usize = 16;

/// Returns the name of the service's stack.
pub fn name(spec: &ServiceSpec) -> Option<&str> {
    let name = spec.annotations().labels.get(STACK_LABEL)?;
    Some(name.as_str()).filter(|name| !name.is_empty())
}

pub(crate) fn has_dependencies(spec: &ServiceSpec) -> bool {
    spec.annotations().labels.contains_key(AFTER_LABEL)
}

/// Returns true if the task's service had dependencies when the task was created, or if it runs a
/// release command, which has those of its owner.
pub(crate) fn may_have_dependencies(task: &Task) -> bool {
    task.service_annotations().labels.contains_key(AFTER_LABEL) || release::is_attempt(task)
}

/// Returns the names in [`AFTER_LABEL`] as they are written.
pub(crate) fn dependency_names(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let list = spec.annotations().labels.get(AFTER_LABEL);
    list.into_iter()
        .flat_map(|list| list.split(',').map(str::trim))
}

/// Returns the two names that each dependency may have, in order of precedence. In the stack
/// `shop`, `db` stands for `shop_db`, or else for a service `db` with that stack's label.
pub(crate) fn dependency_candidates(spec: &ServiceSpec) -> Vec<[String; 2]> {
    let Some(stack) = name(spec) else {
        return Vec::new();
    };
    let names = dependency_names(spec).take(DEPENDENCIES_MAX);
    names
        .map(|name| [format!("{stack}_{name}"), name.to_owned()])
        .collect()
}

pub fn is_stopped(spec: &ServiceSpec) -> bool {
    let value = spec.annotations().labels.get(STOPPED_LABEL);
    value.is_some_and(|value| value == "true")
}

pub fn set_stopped(spec: &mut ServiceSpec, is_stopped: bool) {
    if is_stopped {
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert(STOPPED_LABEL.to_owned(), true.to_string());
    } else if let Some(annotations) = &mut spec.annotations {
        annotations.labels.remove(STOPPED_LABEL);
    }
}

/// Groups the services of one stack in the order in which to stop them.
///
/// A service needs everything that its dependencies need, and itself. Sorting by the number of
/// needed services therefore puts dependents first, and keeps the members of a cycle together.
/// Services with a release command, and their dependents, precede all others: a running migration
/// needs its database even if no label says so.
pub fn stop_order(services: &[Service]) -> Vec<Vec<&Service>> {
    let servers = services.iter().filter(|service| !is_job(service));
    let by_name: HashMap<&String, &Service> = servers
        .map(|it| (&it.spec().annotations().name, it))
        .collect();
    let mut groups: BTreeMap<_, Vec<&Service>> = BTreeMap::new();
    for service in services {
        let (mut needed, mut queue) = (HashSet::from([&service.id]), vec![service]);
        let mut has_command = false;
        while let Some(next) = queue.pop() {
            has_command |= release::command(next.spec()).is_some();
            for names in dependency_candidates(next.spec()) {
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
