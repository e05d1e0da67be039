//! The cost of an ordinary deploy. Every row is replicated, synced, encrypted and shown to each
//! control loop, so the number of rows decides how fast many small services converge.

use std::collections::BTreeMap;

use super::script::ScriptRunner;
use crate::api::task::is_placed;
use crate::api::types::{Task, TaskState};
use crate::storage::{By, Interest};

/// Three services with six tasks, a network, a secret and a published port.
const STACK: &str = "\
network app
deploy web stack=app replicas=3 network=app secret=one publish=80
deploy worker stack=app replicas=2 network=app
deploy cache stack=app replicas=1 network=app";

/// A feature that a stack does not use must not add to these numbers.
#[test]
fn deploy_of_a_small_stack_writes_few_rows() {
    let mut runner = ScriptRunner::new();
    runner.execute("cluster hosts=3").unwrap();
    let store = runner.sim.managers.store.store();
    let mut events = store.watch(&[Interest::All]);

    runner.execute(STACK).unwrap();
    // Long enough for whatever is written after a monitor period or by a periodic check.
    runner.execute("wait 2m").unwrap();

    let running = store.view(|view| view.task_totals().observed(TaskState::Running));
    assert_eq!(running, 6);
    let mut rows: BTreeMap<&str, usize> = BTreeMap::new();
    while let Some(batch) = events.try_recv().unwrap() {
        for change in batch.changes {
            *rows.entry(change.object.table().name()).or_default() += 1;
        }
    }
    println!("rows written: {rows:?}");
    let limits = BTreeMap::from([
        // The history declares its kind on first use, and has a record of each request.
        ("extension", 1),
        ("resource", 5),
        ("secret", 1),
        // Each is created, and then gets its addresses.
        ("network", 2),
        ("service", 3 * 2),
        // Each is attached to the network.
        ("node", 3),
        // Each is created, allocated and assigned, and its host reports three states.
        ("task", 6 * 6),
    ]);
    for (table, count) in &rows {
        let limit = limits.get(table).unwrap_or(&0);
        assert!(count <= limit, "{table} in {rows:?}");
    }
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn only_a_burst_of_services_is_placed_in_batches() {
        let mut runner = ScriptRunner::new();
        runner.execute("cluster hosts=3").unwrap();
        let store = runner.sim.managers.store.store();
        let placed = || {
            let tasks = store.view(|view| view.find::<Task>(By::All)).unwrap();
            tasks.iter().filter(|task| is_placed(task)).count()
        };
        // Returns the number of tasks that still lack a node shortly after another deploy.
        let mut service_count = 0;
        let mut deploy = |runner: &mut ScriptRunner| {
            service_count += 1;
            let script = format!("deploy s{service_count} replicas=1\nwait 25ms");
            runner.execute(&script).unwrap();
            service_count - placed()
        };

        let waiting: Vec<usize> = (0..130).map(|_| deploy(&mut runner)).collect();
        assert_eq!(waiting[..99], [0; 99]);
        // A burst that goes on is placed every half second.
        let largest_batch = waiting.iter().max().unwrap();
        assert!((15..=22).contains(largest_batch), "{waiting:?}");
        // Its last services do not wait that long.
        runner.execute("wait 50ms").unwrap();
        assert_eq!(placed(), 130);

        runner.execute("wait 1s").unwrap();
        assert_eq!(deploy(&mut runner), 0);
    }
}
