//! Fallback tasks, which are created from an earlier revision than their service's current one, as
//! after a crash during an update to a mistyped image. [`target`](super::target) decides when.

use crate::api::network::is_ingress_port;
use crate::api::task;
use crate::api::types::{Endpoint, PortConfig, Task};
use crate::services::model::facts::{Origin, Succession, TaskFacts};

/// Returns true if the task was given an earlier spec instead of the service's.
pub(crate) fn is_fallback(task: &Task) -> bool {
    TaskFacts::origin(task) == Origin::EarlierSpec
}

/// Returns true for a live task that restarts an ended task with an earlier revision's spec. An
/// update treats it as running even before it has started, or else would stop it at once as
/// outdated.
pub(crate) fn is_restarted_fallback(task: &Task) -> bool {
    is_fallback(task)
        && task::is_runnable(task)
        && !task::is_terminal(task)
        && Succession::of(task).is_none()
}

/// Returns the part of the service's `allocated` endpoint that applies to a task. A task that was
/// restarted with an earlier spec gets no port that only the new spec publishes: the same update
/// may have added the password that protects that port.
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
