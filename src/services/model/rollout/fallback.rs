//! Restarts with the last good spec.
//!
//! After a deploy with a mistyped image, the old tasks run on. If they were restarted with the new
//! spec, the next crash or reboot would take the service down after all. So they are restarted with
//! their own spec, until a task of a later one has been ready. From then on the new release may have
//! run, and changed its data in a way that the old one cannot read.
//!
//! The secrets, configs, networks and registry credentials of the last good spec still exist, since
//! they are kept for a rollback. Its ingress ports are not kept, and may belong to another service.

use std::sync::Arc;

use super::evidence::has_tried_later_spec;
use super::outdated::is_always_outdated;
use super::policy::blocks_replacement;
use super::{has_unfinished_update, stored};
use crate::api::admin::stored_rollout::Proof;
use crate::api::labels::LAST_GOOD_LABEL;
use crate::api::network::is_ingress_port;
use crate::api::task;
use crate::api::types::{Endpoint, Node, PortConfig, Service, Task};
use crate::services::model::tasks::eligibility::is_eligible;
use crate::services::model::tasks::lifecycle::TaskFactory;
use crate::services::model::tasks::succession::Succession;
use crate::storage::{Source, StoreError};

/// Returns a task with the last good spec to follow `old`, or `None` if its `slot` is due for the
/// service's spec.
pub(crate) fn after(
    source: &impl Source,
    service: &Service,
    old: &Task,
    slot: &[Arc<Task>],
    factory: &TaskFactory,
) -> Result<Option<Task>, StoreError> {
    // Once the update has ended, its constraints would evict the new task too.
    if task::was_evicted(old) && !has_unfinished_update(service) {
        return Ok(None);
    }
    let last_good = last_good(source, service, slot)?.filter(|it| has_template(it, old));
    Ok(last_good.map(|it| build(&it, old, factory)))
}

/// Returns true if a restart would give the running task `old` the last good spec.
pub(crate) fn covers(
    source: &impl Source,
    service: &Service,
    old: &Task,
) -> Result<bool, StoreError> {
    Ok(last_good(source, service, &[])?.is_some_and(|it| has_template(&it, old)))
}

/// Like [`after`], for a slot whose tasks have all been stopped, as those of a global service are
/// when their node is down. The old task may have been deleted, but its successors tell of it.
pub(crate) fn refill(
    source: &impl Source,
    service: &Service,
    slot: &[Arc<Task>],
    factory: &TaskFactory,
) -> Result<Option<Task>, StoreError> {
    let Some(last) = task::last_in_slot(slot) else {
        return Ok(None);
    };
    let last_good = last_good(source, service, slot)?
        .filter(|it| has_template(it, last) || Succession::of(last).is_some());
    Ok(last_good.map(|it| build(&it, last, factory)))
}

/// Like [`after`], for a `rejected` task of a paused update, in a slot whose old task had to stop
/// early, as for a move to another node with a volume. The slot then gives up the new spec until the
/// next deploy, because each further attempt would stop the old spec again.
pub(crate) fn restore(
    source: &impl Source,
    service: &Service,
    rejected: &Task,
    slot: &[Arc<Task>],
    factory: &TaskFactory,
) -> Result<Option<Task>, StoreError> {
    if task::observed_state(rejected) != task::REJECTED
        || !blocks_replacement(service)
        || slot.iter().any(|task| task::is_runnable(task))
        || slot.iter().all(|task| Succession::of(task).is_none())
    {
        return Ok(None);
    }
    Ok(last_good(source, service, slot)?.map(|it| build(&it, rejected, factory)))
}

/// Returns true if the task was given the last good spec instead of the service's.
pub(crate) fn is_fallback(task: &Task) -> bool {
    task.annotations().labels.contains_key(LAST_GOOD_LABEL)
}

/// Returns true for a fallback that stands in for a task that has ended. An update treats it like a
/// running task even before it has started, or it would be stopped at once.
pub(crate) fn is_stand_in(task: &Task) -> bool {
    is_fallback(task)
        && task::is_runnable(task)
        && !task::is_terminal(task)
        && Succession::of(task).is_none()
}

/// Returns a task's share of its service's `allocated` endpoint. A fallback gets no port that only
/// the new spec publishes: the same update may have added the password that protects that port.
pub(crate) fn endpoint_of(task: &Task, allocated: Endpoint) -> Endpoint {
    if !is_fallback(task) || task.endpoint().spec == allocated.spec {
        return allocated;
    }
    let allocation = |port: &PortConfig| {
        // The allocated ports are in the order of their spec.
        let mut pairs = allocated.spec().ports.iter().zip(&allocated.ports);
        match pairs.find(|(requested, _)| *requested == port) {
            Some((_, given)) => Some(given.clone()),
            None => (!is_ingress_port(port)).then(|| port.clone()),
        }
    };
    Endpoint {
        spec: task.endpoint().spec.clone(),
        ports: task
            .endpoint()
            .spec()
            .ports
            .iter()
            .filter_map(allocation)
            .collect(),
        virtual_ips: allocated.virtual_ips.clone(),
    }
}

/// Returns the service with the last good task template and endpoint, if no later spec has been tried.
fn last_good(
    source: &impl Source,
    service: &Service,
    slot: &[Arc<Task>],
) -> Result<Option<Service>, StoreError> {
    let Some(previous) = &service.previous_spec else {
        return Ok(None);
    };
    // The proof is stored a moment after a task has become ready, so the slot may know better.
    if previous.endpoint().mode != service.spec().endpoint().mode
        || slot.iter().any(|task| has_tried_later_spec(service, task))
        || stored::proof(source, service)? != Proof::Untried
    {
        return Ok(None);
    }
    let mut last_good = service.clone();
    last_good.spec_version = service.previous_spec_version;
    let spec = last_good.spec.get_or_insert_default();
    spec.task.clone_from(&previous.task);
    spec.endpoint.clone_from(&previous.endpoint);
    if let Some(endpoint) = &mut spec.endpoint {
        let current = &service.spec().endpoint().ports;
        endpoint
            .ports
            .retain(|port| !is_ingress_port(port) || current.contains(port));
    }
    // A global task cannot move, so it would wait forever on a node that only the new spec allows.
    if let Some(any) = slot.first().filter(|_| task::is_global(service)) {
        let node = source.get::<Node>(&any.node_id)?;
        if !node.is_some_and(|node| is_eligible(&last_good, &node)) {
            return Ok(None);
        }
    }
    Ok(Some(last_good))
}

/// Returns true if the task has the template of `last_good`, and was not made from a later spec.
fn has_template(last_good: &Service, task: &Task) -> bool {
    let version = last_good.spec_version.unwrap_or_default();
    let template = Task {
        spec: task.spec.clone(),
        ..Task::default()
    };
    task.spec_version.unwrap_or_default().index <= version.index
        && !is_always_outdated(last_good, &template)
}

fn build(last_good: &Service, old: &Task, factory: &TaskFactory) -> Task {
    let mut task = factory.successor(last_good, old);
    let labels = &mut task.annotations.get_or_insert_default().labels;
    labels.insert(LAST_GOOD_LABEL.to_owned(), String::new());
    task
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::services::testutil::World;

    #[test]
    fn fallback_gets_no_port_that_only_the_new_spec_publishes() {
        let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
        let script = "service web port='host:80'\nadvance 10s\n\
                      update web constraint='node.id==typo' port=none\nupdate web port='host:81'\n\
                      report web.1a failed\n---\n";
        goldenscript::generate(&mut world, script).expect("run the script");
        world.advance(Duration::from_secs(10));
        let tasks = world.tasks();
        let serving = tasks.iter().filter(|task| task::is_serving(task));
        let ports = serving.flat_map(|task| &task.endpoint().ports);
        assert_eq!(Vec::from_iter(ports.map(|port| port.published_port)), [80]);
    }
}
