//! What people are told is what the scheduler does.

use std::collections::HashSet;

use tokio::time::Instant;

use super::{node, running, state, task, told};
use crate::api::types::Node;
use crate::api::types::node_spec::Availability;
use crate::services::scheduler::requirements::rejection::{Reason, Resource};
use crate::services::scheduler::requirements::{Filter, Requirements};
use crate::services::scheduler::state::State;
use crate::services::scheduler::{SchedulerView, Scheduling};
use crate::services::testutil::objects;

/// A scheduler that knows this, and what it lets others see.
fn knowing(mut state: State) -> (Scheduling, SchedulerView) {
    state.loaded = true;
    let knowledge = SchedulerView::default();
    let scheduling = Scheduling::sharing(knowledge.clone());
    *scheduling.state.lock() = state;
    (scheduling, knowledge)
}

/// Nodes with 1 to 8 processors, of which the even ones run something that takes one.
fn cluster() -> State {
    let mut nodes: Vec<Node> = (1..=8)
        .map(|cpus| node(&format!("n{cpus}"), cpus, &[]))
        .collect();
    nodes[7].spec.get_or_insert_default().availability = Availability::Drain as i32;
    let tasks = (1..=4).map(|half| {
        let busy = task(&format!("t{half}"), "busy", 1, &[]);
        running(busy, &format!("n{}", half * 2))
    });
    state(nodes, tasks.collect())
}

#[test]
fn every_node_is_asked_once_and_told_by_how_much_it_misses() {
    let (scheduling, knowledge) = knowing(cluster());
    let wanted = task("new", "web", 4, &[]);
    let requirements = Requirements::of(&wanted);
    let survey = knowledge
        .survey("web", &requirements, None)
        .expect("loaded");
    assert_eq!(scheduling.state.lock().nodes.asked(), 8);
    assert_eq!((survey.nodes, survey.suitable), (8, 3));

    let [short, drained] = &survey.refusals[..] else {
        panic!("{survey:?}");
    };
    assert_eq!((short.filter, short.nodes), (Filter::Resource, 4));
    assert_eq!(short.reason, Reason::Resources(vec![Resource::Cpu]));
    // The closest first: n3 has all of its 3, n4 has 3 of 4 left.
    let free = short.examples.iter().map(|example| {
        let cpus = example.shortages[0].free / i128::from(super::CPU);
        (example.node.id.as_str(), cpus)
    });
    let free: Vec<_> = free.collect();
    assert_eq!(free, [("n3", 3), ("n4", 3), ("n1", 1), ("n2", 1)]);
    assert_eq!((&drained.reason, drained.nodes), (&Reason::Drained, 1));

    let own = knowledge
        .survey("web", &requirements, Some("n1"))
        .expect("loaded");
    assert_eq!((own.nodes, own.suitable), (1, 0));
    assert!(
        SchedulerView::default()
            .survey("web", &requirements, None)
            .is_none()
    );
}

#[test]
fn a_trial_places_like_the_scheduler_and_leaves_no_trace() {
    let (_scheduling, knowledge) = knowing(cluster());
    let before = knowledge.counts();
    let service = objects::service("web");
    let tasks: Vec<_> = (0..30)
        .map(|number| task(&format!("new{number:02}"), "web", 2, &["node.labels.zone"]))
        .collect();
    let mut trial = knowledge.trial(&service).expect("loaded");
    let now = Instant::now();
    let tried: Vec<(String, String)> = trial
        .place(&tasks, now)
        .into_iter()
        .map(|(task, node)| (task.to_string(), node.to_string()))
        .collect();
    assert_eq!(knowledge.counts(), before);
    let left = trial.survey("web", &Requirements::of(&tasks[0]), &HashSet::new());
    assert_eq!((left.nodes, left.suitable), (8, 0));

    let mut real = cluster();
    real.observe_service(&service, false);
    for task in &tasks {
        real.observe_task(task, now);
    }
    let (decisions, _) = real.pass(now);
    let (placed, _) = told(&decisions);
    assert!(!placed.is_empty() && placed.len() < tasks.len());
    assert_eq!(tried, placed);
}
