//! The cost of a service update is linear in its task count.

use std::time::Duration;

use crate::api::defaults::update_config;
use crate::api::task;
use crate::api::types::service_spec::Mode;
use crate::api::types::{ReplicatedService, UpdateConfig};
use crate::services::testutil::World;
use crate::services::testutil::objects::service;

const NODES: usize = 10;

/// Returns this thread's CPU time.
fn cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("schedstat");
    let nanos = text.split_whitespace().next().expect("first field");
    Duration::from_nanos(nanos.parse().expect("nanoseconds"))
}

/// Measures the CPU time to replace all tasks of a service at once.
fn cost_of_update(replicas: u64) -> Duration {
    let nodes: [String; NODES] = std::array::from_fn(|number| format!("n{number}"));
    let mut world = World::with_nodes(&nodes, /* history_limit */ 1);
    let mut web = service("web");
    let spec = web.spec.get_or_insert_default();
    spec.mode = Some(Mode::Replicated(ReplicatedService { replicas }));
    spec.update = Some(UpdateConfig {
        parallelism: 0,
        ..update_config()
    });
    world.put(web);
    world.advance(Duration::from_secs(1));

    let before = cpu_time();
    world.update_service_spec("web", |spec| {
        spec.task.get_or_insert_default().force_update = 1;
    });
    world.advance(Duration::from_secs(10));
    let cost = cpu_time() - before;

    let tasks = world.tasks();
    let updated = tasks.iter().filter(|task| {
        let spec = task.spec.as_ref();
        task::observed_state(task) == task::RUNNING
            && spec.is_some_and(|spec| spec.force_update == 1)
    });
    assert_eq!(updated.count() as u64, replicas);
    cost
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn update_cost_is_linear() {
        let small = cost_of_update(300);
        let large = cost_of_update(1_200);
        // Linear growth gives a factor of 4, and quadratic growth 16.
        assert!(large < small * 8, "{small:?}, {large:?}");
    }
}
