//! Tests that surveys (which nodes suit a task, and why others do not) and dry runs of placement
//! agree with the scheduler.

use tokio::time::Instant;

use super::{node, running, state, summarize, task};
use crate::api::types::Node;
use crate::api::types::node_spec::Availability;
use crate::services::controllers::scheduler::state::State;
use crate::services::controllers::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::model::filters::rejection::{Reason, Resource};
use crate::services::model::filters::{Filter, Requirements};
use crate::services::testutil::objects;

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

#[test]
fn dry_run_matches_scheduler_without_side_effects() {
    let (_scheduler, shared_view) = scheduler_with(cluster());
    let before = shared_view.counts();
    let service = objects::service("web");
    // At 2 CPUs each, these are more tasks than the cluster can hold.
    let tasks: Vec<_> = (0..30)
        .map(|number| task(&format!("new{number:02}"), "web", 2, &["node.labels.zone"]))
        .collect();
    let mut dry_run = shared_view
        .copy_for_dry_run(&service)
        .expect("the scheduler has loaded");
    let now = Instant::now();
    let dry_run_placements: Vec<(String, String)> = dry_run
        .place(&tasks, now)
        .into_iter()
        .map(|(task, node)| (task.to_string(), node.to_string()))
        .collect();
    assert_eq!(shared_view.counts(), before);
    let after_dry_run = dry_run.survey("web", &Requirements::of(&tasks[0]), |_| false);
    assert_eq!((after_dry_run.nodes, after_dry_run.suitable), (8, 0));

    let mut real = cluster();
    real.observe_service(&service);
    for task in &tasks {
        real.observe_task(task, now);
    }
    let (decisions, _) = real.pass(now);
    let (placed, _) = summarize(&decisions);
    assert!(!placed.is_empty() && placed.len() < tasks.len());
    assert_eq!(dry_run_placements, placed);
}
