//! The decisions of a scheduling pass in specific scenarios.
//!
//! The numbers given to `node` and `task` are the CPUs that the node has and the task reserves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{count_per_node, node, running, state, summarize, task};
use crate::api::task::{FAILED, SHUTDOWN};
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Platform, Service, Task, Version, node_status};
use crate::services::controllers::scheduler::commit::DecisionKind;
use crate::services::controllers::scheduler::state::State;
use crate::services::testutil::objects;

/// Runs a pass and returns the (task ID, node ID) of each placement.
fn placements(state: &mut State, now: Instant) -> Vec<(String, String)> {
    let (decisions, _) = state.pass(now);
    summarize(&decisions).0
}

/// Runs a pass and returns, by task ID, the newly written reasons for staying pending.
fn reasons(state: &mut State, now: Instant) -> BTreeMap<String, String> {
    summarize(&state.pass(now).0).1
}

#[test]
fn tasks_go_to_nodes_with_fewest_of_the_service_then_fewest_overall() {
    for version in [Some(Version { index: 1 }), None] {
        share_five_nodes(version);
    }
}

fn share_five_nodes(spec_version: Option<Version>) {
    let now = Instant::now();
    let ids = ["n1", "n2", "n3", "n4", "n5"];
    let mut state = state(ids.map(|id| node(id, 100, &[])).to_vec(), Vec::new());
    // Places `count` new tasks of a service. `batch` only makes their IDs unique.
    let place = |state: &mut State, service: &str, count: usize, batch: &str| {
        for number in 0..count {
            let id = format!("{service}-{batch}-{number:02}");
            let pending = Task {
                spec_version,
                ..task(&id, service, 1, &[])
            };
            state.observe_task(&pending, now);
        }
        placements(state, now)
    };
    let counts = |placed: &[(String, String)]| -> Vec<(String, usize)> {
        count_per_node(placed).into_iter().collect()
    };
    let expected = |nodes: &[(&str, usize)]| -> Vec<(String, usize)> {
        let nodes = nodes.iter();
        nodes
            .map(|(id, count)| ((*id).to_owned(), *count))
            .collect()
    };

    let first = place(&mut state, "one", 18, "a");
    let uneven = [("n1", 4), ("n2", 4), ("n3", 4), ("n4", 3), ("n5", 3)];
    assert_eq!(counts(&first), expected(&uneven));
    let second = place(&mut state, "two", 2, "a");
    assert_eq!(counts(&second), expected(&[("n4", 1), ("n5", 1)]));
    let third = place(&mut state, "one", 3, "b");
    assert_eq!(counts(&third), expected(&[("n1", 1), ("n4", 1), ("n5", 1)]));
    let fourth = place(&mut state, "two", 1, "b");
    assert_eq!(counts(&fourth), expected(&[("n2", 1)]));

    // After losing its tasks, n1 gets all four new tasks of "one", and one of the two of "two".
    for (task_id, node_id) in [first, second, third, fourth].concat() {
        if node_id == "n1" {
            state.forget(&task_id);
        }
    }
    let fifth = place(&mut state, "one", 4, "c");
    assert_eq!(counts(&fifth), expected(&[("n1", 4)]));
    let sixth = place(&mut state, "two", 2, "c");
    assert_eq!(counts(&sixth), expected(&[("n1", 1), ("n3", 1)]));
}

#[test]
fn unassigned_task_is_placed_again() {
    let now = Instant::now();
    let pending = || task("t", "web", 1, &[]);
    let mut state = state(vec![node("n1", 1, &[])], vec![pending()]);
    let on_node = [("t".to_owned(), "n1".to_owned())];
    assert_eq!(placements(&mut state, now), on_node);
    state.observe_task(&running(pending(), "n1"), now);
    assert!(state.observe_task(&pending(), now));
    // The node has room for only one task, so the first reservation must have been released.
    assert_eq!(placements(&mut state, now), on_node);
}

#[test]
fn reasons_are_counted_and_ordered() {
    let now = Instant::now();
    let mut down = node("n1", 8, &[]);
    down.status.get_or_insert_default().state = node_status::State::Down as i32;
    let mut paused = node("n2", 8, &[]);
    paused.spec.get_or_insert_default().availability = Availability::Pause as i32;
    let small = node("n3", 1, &[]);
    let mut state = state(
        vec![down, paused, small.clone()],
        vec![task("t", "web", 2, &[])],
    );
    let text =
        "no suitable node (2 nodes not available for new tasks; insufficient resources on 1 node)";
    assert_eq!(reasons(&mut state, now)["t"], text);

    // New tasks get the changed reason immediately, and existing ones after a delay.
    let mut drained = small;
    drained.spec.get_or_insert_default().availability = Availability::Drain as i32;
    state.observe_node(&Arc::new(drained));
    state.observe_task(&task("u", "web", 2, &[]), now);
    let all_unavailable = "no suitable node (3 nodes not available for new tasks)";
    let (decisions, next_pass_at) = state.pass(now);
    let immediate = summarize(&decisions).1;
    assert_eq!(immediate.keys().collect::<Vec<_>>(), ["u"]);
    assert_eq!(immediate["u"], all_unavailable);
    let later = next_pass_at.expect("a later pass should update the reason");
    assert!(later > now && later < now + Duration::from_secs(2));
    let delayed = reasons(&mut state, later);
    assert_eq!(delayed["t"], all_unavailable);
    assert!(reasons(&mut state, later + Duration::from_secs(9)).is_empty());
}

#[test]
fn transient_reason_is_corrected_on_new_tasks() {
    let now = Instant::now();
    let small = node("n1", 1, &[]);
    let mut state = state(vec![small.clone()], vec![task("t", "web", 2, &[])]);
    let original = reasons(&mut state, now)["t"].clone();
    let mut drained = small.clone();
    drained.spec.get_or_insert_default().availability = Availability::Drain as i32;
    state.observe_node(&Arc::new(drained));
    state.observe_task(&task("u", "web", 2, &[]), now);
    assert_ne!(reasons(&mut state, now)["u"], original);
    state.observe_node(&Arc::new(small));
    let (_, next_pass_at) = state.pass(now);
    let later = next_pass_at.expect("a later pass should update the reason");
    assert_eq!(reasons(&mut state, later)["u"], original);
}

#[test]
fn reason_texts_for_constraints_platforms_and_empty_cluster() {
    let reason = |change: &dyn Fn(&mut Task)| {
        let mut task = task("t", "web", 1, &[]);
        change(&mut task);
        let nodes = vec![node("n1", 1, &[]), node("n2", 1, &[]), node("n3", 1, &[])];
        reasons(&mut state(nodes, vec![task]), Instant::now())["t"].clone()
    };
    let placement = |task: &mut Task| {
        task.spec
            .as_mut()
            .unwrap()
            .placement
            .as_mut()
            .unwrap()
            .clone()
    };
    let constrained = reason(&|task| {
        let mut placement = placement(task);
        placement.constraints = vec!["node.labels.x == y".to_owned()];
        task.spec.as_mut().unwrap().placement = Some(placement);
    });
    assert_eq!(
        constrained,
        "no suitable node (scheduling constraints not satisfied on 3 nodes)"
    );
    let platform = reason(&|task| {
        let mut placement = placement(task);
        placement.platforms = vec![Platform {
            architecture: "amd64".to_owned(),
            os: "linux".to_owned(),
        }];
        task.spec.as_mut().unwrap().placement = Some(placement);
    });
    assert_eq!(
        platform,
        "no suitable node (unsupported platform on 3 nodes)"
    );
    let without_nodes = reasons(
        &mut state(Vec::new(), vec![task("t", "web", 1, &[])]),
        Instant::now(),
    );
    assert_eq!(without_nodes["t"], "no suitable node");
}

#[test]
fn tasks_of_removed_services_leave_the_queue() {
    let now = Instant::now();
    let mut state = state(Vec::new(), vec![task("t", "web", 1, &[])]);
    assert_eq!(reasons(&mut state, now)["t"], "no suitable node");
    assert!(!state.queue.is_empty());
    state.remove_service("web");
    assert!(state.pass(now).0.is_empty());
    assert!(state.queue.is_empty());
    // A task that never had a service waits for as long as it exists.
    let mut without_service = task("alone", "", 1, &[]);
    without_service.spec_version = None;
    state.observe_task(&without_service, now);
    state.pass(now);
    assert!(!state.queue.is_empty());
}

#[test]
fn withdrawn_task_of_old_version_is_shut_down() {
    let now = Instant::now();
    // A withdrawn task is one that was told to stop before it was assigned.
    let mut withdrawn = task("t", "web", 1, &[]);
    withdrawn.desired_state = SHUTDOWN;
    let mut state = state(vec![node("n1", 8, &[])], vec![withdrawn]);
    // It is left alone until the service has a newer spec version than the task.
    assert!(state.pass(now).0.is_empty());
    let newer = Service {
        spec_version: Some(Version { index: 2 }),
        ..objects::service("web")
    };
    assert!(state.observe_service(&newer));
    let (decisions, _) = state.pass(now);
    assert!(matches!(decisions[0].kind, DecisionKind::ShutDown));
}

/// Places and fails `count` tasks in a row; `version` gives the spec version of the n-th task.
/// Returns the chosen nodes as one digit per task: "21" is n2, then n1.
fn place_and_fail(
    state: &mut State,
    now: Instant,
    count: usize,
    version: impl Fn(usize) -> u64,
) -> String {
    let mut sequence = String::new();
    for number in 0..count {
        let mut pending = task(&format!("t{number}"), "web", 1, &[]);
        pending.spec_version = Some(Version {
            index: version(number),
        });
        state.observe_task(&pending, now);
        let placed = placements(state, now);
        let node_id = placed[0].1.clone();
        fail(state, running(pending, &node_id), now);
        sequence += node_id.trim_start_matches('n');
    }
    sequence
}

fn fail(state: &mut State, mut task: Task, now: Instant) {
    state.observe_task(&task, now);
    task.status.get_or_insert_default().state = FAILED;
    state.observe_task(&task, now);
}

fn two_nodes_one_in_use() -> State {
    let nodes = vec![node("n1", 100, &[]), node("n2", 100, &[])];
    state(nodes, vec![running(task("first", "web", 1, &[]), "n1")])
}

#[test]
fn failing_node_ranks_last() {
    let now = Instant::now();
    let sequence = place_and_fail(&mut two_nodes_one_in_use(), now, 8, |_| 1);
    // The empty n2 is preferred until five tasks have failed on it.
    assert_eq!(sequence, "22222111");
    // The seventh task has a new service version, which resets the failure count of n2.
    let sequence = place_and_fail(&mut two_nodes_one_in_use(), now, 15, |number| {
        if number < 6 { 1 } else { 2 }
    });
    assert_eq!(sequence, "222221222221111");
    // Failures expire after five minutes.
    let mut state = two_nodes_one_in_use();
    assert_eq!(place_and_fail(&mut state, now, 6, |_| 1), "222221");
    let later = now + Duration::from_secs(5 * 60);
    assert_eq!(place_and_fail(&mut state, later, 3, |_| 1), "222");
}

#[test]
fn preassigned_failures_do_not_count() {
    let now = Instant::now();
    let mut state = two_nodes_one_in_use();
    for number in 0..9 {
        let mut preassigned = task(&format!("p{number}"), "web", 1, &[]);
        preassigned.node_id = "n2".to_owned();
        state.observe_task(&preassigned, now);
        state.pass(now);
        fail(&mut state, running(preassigned, "n2"), now);
    }
    // Despite nine failures, the empty n2 is still preferred.
    assert_eq!(place_and_fail(&mut state, now, 1, |_| 1), "2");
}

#[test]
fn evaluations_are_linear_in_nodes_and_tasks() {
    const NODES: usize = 1_000;
    const TASKS: usize = 10_000;
    let now = Instant::now();
    let nodes = (0..NODES).map(|number| node(&format!("n{number:04}"), 100, &[]));
    let mut state = state(nodes.collect(), Vec::new());
    for number in 0..TASKS {
        let mut task = task(&format!("t{number:05}"), "", 1, &[]);
        task.spec_version = None;
        state.observe_task(&task, now);
    }
    assert_eq!(placements(&mut state, now).len(), TASKS);
    let evaluations = state.nodes.evaluations();
    assert!(evaluations <= (NODES + TASKS) as u64, "{evaluations}");
}

#[test]
fn blocked_group_reevaluates_only_changed_nodes() {
    // Every task reserves 2 CPUs and every node has 1, so the tasks fit nowhere.
    const NODES: usize = 100;
    const UPDATES: usize = 10_000;
    let now = Instant::now();
    let nodes: Vec<Node> = (0..NODES)
        .map(|number| node(&format!("n{number:03}"), 1, &[]))
        .collect();
    let pending = (0..1_000).map(|number| task(&format!("t{number:04}"), "web", 2, &[]));
    let mut state = state(nodes.clone(), pending.collect());
    state.pass(now);
    let before = state.nodes.evaluations();
    assert_eq!(before, NODES as u64);
    for number in 0..UPDATES {
        let mut changed = nodes[number % NODES].clone();
        changed.description.get_or_insert_default().hostname = format!("host{number}");
        state.observe_node(&Arc::new(changed));
        state.pass(now);
    }
    let evaluations = state.nodes.evaluations() - before;
    assert_eq!(evaluations, UPDATES as u64);
}

#[test]
fn terminated_task_releases_everything() {
    use crate::api::generic;
    use crate::api::types::port_config::PublishMode;
    use crate::api::types::{Endpoint, PortConfig};
    let now = Instant::now();
    let mut gpu_node = node("n1", 8, &[]);
    let resources = gpu_node.description.as_mut().unwrap().resources.as_mut();
    let resources = resources.unwrap();
    resources.memory_bytes = 100;
    resources.generic = generic::parse("gpu=a,gpu=b,disk=5");
    let mut holder = running(task("holder", "web", 3, &[]), "n1");
    let reserved = holder.spec.as_mut().unwrap().resources.as_mut().unwrap();
    reserved.reservations.as_mut().unwrap().memory_bytes = 40;
    holder.assigned_generic_resources =
        vec![generic::named("gpu", "a"), generic::discrete("disk", 2)];
    holder.endpoint = Some(Endpoint {
        ports: vec![PortConfig {
            published_port: 80,
            publish_mode: PublishMode::Host as i32,
            ..PortConfig::default()
        }],
        ..Endpoint::default()
    });
    let mut state = state(vec![gpu_node], Vec::new());
    let empty = state.nodes.counts();
    state.observe_task(&holder, now);
    let while_running = state.nodes.counts();
    // The node has 5 of its 8 CPUs and 60 of its 100 bytes of memory left.
    assert!(
        while_running[0].contains("cpus=5000000000 memory=60 "),
        "{while_running:?}"
    );

    // A task that was told to stop no longer counts as active, but still holds its resources.
    holder.desired_state = SHUTDOWN;
    state.observe_task(&holder, now);
    let stopping = state.nodes.counts();
    let without_active = |line: &String| line.split(" active=").next().map(str::to_owned);
    assert_eq!(
        without_active(&stopping[0]),
        without_active(&while_running[0])
    );
    assert!(while_running[0].ends_with("active=1") && stopping[0].ends_with("active=0"));
    holder.status.get_or_insert_default().state = SHUTDOWN;
    state.observe_task(&holder, now);
    assert_eq!(state.nodes.counts(), empty);
}

#[test]
fn named_resources_are_assigned_once() {
    use crate::api::generic;
    let now = Instant::now();
    let mut gpu_node = node("n1", 8, &[]);
    gpu_node
        .description
        .as_mut()
        .unwrap()
        .resources
        .as_mut()
        .unwrap()
        .generic = generic::parse("gpu=a,gpu=b");
    let requesting = |id: &str, amount| {
        let mut task = task(id, "web", 1, &[]);
        let resources = task.spec.as_mut().unwrap().resources.as_mut().unwrap();
        resources.reservations.as_mut().unwrap().generic = vec![generic::discrete("gpu", amount)];
        task
    };
    let mut holder = running(requesting("holder", 1), "n1");
    holder.assigned_generic_resources = vec![generic::named("gpu", "b")];
    let mut state = state(
        vec![gpu_node],
        vec![holder, requesting("t", 1), requesting("u", 1)],
    );
    let (decisions, _) = state.pass(now);
    let DecisionKind::Assign(placement) = &decisions[0].kind else {
        panic!("{decisions:?}");
    };
    assert_eq!(placement.generic, [generic::named("gpu", "a")]);
    let text = "no suitable node (insufficient resources on 1 node)";
    assert_eq!(summarize(&decisions).1["u"], text);
    state.forget("holder");
    let (decisions, _) = state.pass(now);
    let DecisionKind::Assign(placement) = &decisions[0].kind else {
        panic!("{decisions:?}");
    };
    assert_eq!(placement.generic, [generic::named("gpu", "b")]);
}
