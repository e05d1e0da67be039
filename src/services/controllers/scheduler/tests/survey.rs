//! Tests of surveys, which say which nodes suit a task and why others do not.

use super::{node, running, state, task};
use crate::api::types::Node;
use crate::api::types::node_spec::Availability;
use crate::services::controllers::scheduler::state::State;
use crate::services::controllers::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::model::filters::rejection::{Reason, Resource};
use crate::services::model::filters::{Filter, Requirements};

/// Returns a scheduler with the given state, and its view.
fn scheduler_with(mut state: State) -> (SchedulerLoop, SchedulerView) {
    state.loaded = true;
    let shared_view = SchedulerView::default();
    let scheduler = SchedulerLoop::with_view(shared_view.clone());
    *scheduler.state.lock() = state;
    (scheduler, shared_view)
}

/// Returns nodes n1 to n8, with 1 to 8 CPUs. Even-numbered nodes have one CPU reserved; n8 is
/// drained.
fn cluster() -> State {
    let mut nodes: Vec<Node> = (1..=8)
        .map(|cpus| node(&format!("n{cpus}"), cpus, &[]))
        .collect();
    nodes[7].spec.get_or_insert_default().availability = Availability::Drain as i32;
    let tasks = (1..=4).map(|number| {
        let busy = task(&format!("t{number}"), "busy", 1, &[]);
        running(busy, &format!("n{}", number * 2))
    });
    state(nodes, tasks.collect())
}

#[test]
fn survey_evaluates_each_node_once_and_reports_shortages() {
    let (scheduler, shared_view) = scheduler_with(cluster());
    // The task reserves 4 CPUs, so it can run only on n5, n6 and n7.
    let pending = task("new", "web", 4, &[]);
    let requirements = Requirements::of(&pending);
    let survey = shared_view
        .survey("web", &requirements, None)
        .expect("the scheduler has loaded");
    assert_eq!(scheduler.state.lock().nodes.evaluations(), 8);
    assert_eq!((survey.nodes, survey.suitable), (8, 3));

    let [lacks_cpu, drained] = &survey.rejections[..] else {
        panic!("{survey:?}");
    };
    assert_eq!((lacks_cpu.filter, lacks_cpu.nodes), (Filter::Resource, 4));
    assert_eq!(lacks_cpu.reason, Reason::Resources(vec![Resource::Cpu]));
    // Smallest shortage first: n3 has 3 of 3 CPUs free, n4 has 3 of 4.
    let free = lacks_cpu.examples.iter().map(|example| {
        let cpus = example.shortages[0].free / i128::from(super::CPU);
        (example.node.id.as_str(), cpus)
    });
    let free: Vec<_> = free.collect();
    assert_eq!(free, [("n3", 3), ("n4", 3), ("n1", 1), ("n2", 1)]);
    assert_eq!((&drained.reason, drained.nodes), (&Reason::Drained, 1));

    let preassigned = shared_view
        .survey("web", &requirements, Some("n1"))
        .expect("the scheduler has loaded");
    assert_eq!((preassigned.nodes, preassigned.suitable), (1, 0));
    assert!(
        SchedulerView::default()
            .survey("web", &requirements, None)
            .is_none()
    );
}
