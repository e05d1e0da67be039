//! The placement of many successors in one pass.

use super::*;
use crate::api::task::READY;
use crate::services::model::facts::{Order, Succession, TaskFacts, Trigger};
use crate::services::testutil::scaled;

#[test]
fn update_of_everything_fills_the_empty_nodes_without_trying_all_for_each_task() {
    let node_count = 2 * scaled(500).max(50);
    let task_count = 10 * node_count;
    for replicas in [1, 5, task_count] {
        let nodes = (0..node_count).map(|number| node(&format!("n{number}"), 1, &[]));
        let mut tasks = Vec::new();
        for number in 0..task_count {
            let (old_id, service) = (format!("old{number}"), format!("s{}", number / replicas));
            let node_id = format!("n{}", number % (node_count / 2));
            tasks.push(running(task(&old_id, &service, 0, &[]), &node_id));
            let mut new = task(&format!("new{number}"), &service, 0, &[]);
            new.desired_state = READY;
            let link = Succession::new(old_id, Trigger::Update, Order::StopFirst);
            TaskFacts::edit(&mut new, |facts| facts.succession = Some(link));
            tasks.push(new);
        }
        let mut state = state(nodes.collect(), tasks);
        let (placed, _) = summarize(&state.pass(Instant::now()).0);
        let counts = count_per_node(&placed);
        assert_eq!(Vec::from_iter(counts.into_values()), vec![10; node_count]);
        assert!(state.nodes.evaluations() < 2 * task_count as u64);
    }
}
