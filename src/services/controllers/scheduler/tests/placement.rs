//! Placement in specific clusters, and in random ones compared with a brute-force model.
//!
//! The numbers given to `node` and `task` are the CPUs that the node has and the task reserves.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::{CPU, count_per_node, node, running, state, summarize, task};
use crate::api::types::{Node, Task};

/// A node of a random cluster.
#[derive(Debug, Clone)]
struct ModelNode {
    zone: u8,
    rack: u8,
    cpus: u8,
    /// Existing tasks of the service being placed, and of another service.
    own_tasks: u8,
    other_tasks: u8,
}

fn model_nodes() -> impl Strategy<Value = Vec<ModelNode>> {
    let model_node = (0u8..3, 0u8..3, 0u8..12, 0u8..5, 0u8..5).prop_map(
        |(zone, rack, cpus, own_tasks, other_tasks)| ModelNode {
            zone,
            rack,
            cpus,
            own_tasks,
            other_tasks,
        },
    );
    prop::collection::vec(model_node, 0..9)
}

const SPREAD_LABELS: [&str; 2] = ["node.labels.zone", "node.labels.rack"];

/// A naive implementation of the placement rules.
struct Model {
    /// The nodes with their IDs.
    nodes: Vec<(ModelNode, String)>,
}

impl Model {
    /// Returns whether the node has a free CPU. Every task reserves one.
    fn has_capacity(&self, index: usize) -> bool {
        let model_node = &self.nodes[index].0;
        model_node.own_tasks + model_node.other_tasks < model_node.cpus
    }

    /// Picks the node for the next task. The task spreads over the first `levels` of
    /// `SPREAD_LABELS`. The nodes in `among` have the same values for the first `depth` labels.
    fn best_node(&self, among: &[usize], levels: usize, depth: usize) -> Option<usize> {
        if depth == levels {
            let free = among
                .iter()
                .copied()
                .filter(|index| self.has_capacity(*index));
            return free.min_by_key(|index| {
                let (model_node, id) = &self.nodes[*index];
                (
                    model_node.own_tasks,
                    model_node.own_tasks + model_node.other_tasks,
                    id.clone(),
                )
            });
        }

        // Take the branch with the fewest tasks of the service, among those that have room.
        let mut branches: BTreeMap<u8, Vec<usize>> = BTreeMap::new();
        for index in among {
            let model_node = &self.nodes[*index].0;
            let label = if depth == 0 {
                model_node.zone
            } else {
                model_node.rack
            };
            branches.entry(label).or_default().push(*index);
        }

        let usable = branches.into_iter().filter_map(|(label, nodes)| {
            let best = self.best_node(&nodes, levels, depth + 1)?;
            let own_tasks: u32 = nodes
                .iter()
                .map(|index| u32::from(self.nodes[*index].0.own_tasks))
                .sum();
            Some(((own_tasks, label), best))
        });
        usable.min_by_key(|(key, _)| *key).map(|(_, best)| best)
    }

    fn place(&mut self, tasks: usize, levels: usize) -> Vec<String> {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        let mut placed = Vec::new();
        while placed.len() < tasks
            && let Some(index) = self.best_node(&all, levels, 0)
        {
            self.nodes[index].0.own_tasks += 1;
            placed.push(self.nodes[index].1.clone());
        }
        placed
    }
}

fn to_node(model_node: &ModelNode, id: &str) -> Node {
    let (zone, rack) = (model_node.zone.to_string(), model_node.rack.to_string());
    node(
        id,
        i64::from(model_node.cpus),
        &[("zone", &zone), ("rack", &rack)],
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn placement_matches_model(
        model_nodes in model_nodes(),
        tasks in 0usize..25,
        levels in 0usize..=2,
    ) {
        let nodes_with_ids: Vec<(ModelNode, String)> =
            model_nodes.into_iter().zip((0..).map(|number| format!("n{number}"))).collect();
        let mut all_tasks = Vec::new();
        for (model_node, id) in &nodes_with_ids {
            for number in 0..model_node.own_tasks {
                all_tasks.push(running(task(&format!("own-{id}-{number}"), "web", 1, &[]), id));
            }
            for number in 0..model_node.other_tasks {
                all_tasks.push(running(task(&format!("other-{id}-{number}"), "db", 1, &[]), id));
            }
        }
        for number in 0..tasks {
            all_tasks.push(task(&format!("new-{number:02}"), "web", 1, &SPREAD_LABELS[..levels]));
        }
        let nodes = nodes_with_ids.iter().map(|(model_node, id)| to_node(model_node, id)).collect();
        let (decisions, _) = state(nodes, all_tasks).pass(tokio::time::Instant::now());
        let (placed, reasons) = summarize(&decisions);
        let expected = Model { nodes: nodes_with_ids }.place(tasks, levels);
        let placed: Vec<String> = placed.into_iter().map(|(_, node_id)| node_id).collect();
        prop_assert_eq!(reasons.len(), tasks - expected.len());
        prop_assert_eq!(placed, expected);
    }
}

/// Runs a pass and counts the placements per node. Also checks that the result is the same if the
/// tasks have no spec version.
fn place_and_count(nodes: Vec<Node>, tasks: Vec<Task>) -> BTreeMap<String, usize> {
    let place = |tasks: Vec<Task>| {
        let (decisions, _) = state(nodes.clone(), tasks).pass(tokio::time::Instant::now());
        count_per_node(&summarize(&decisions).0)
    };
    let unversioned = tasks.iter().cloned().map(|task| Task {
        spec_version: None,
        ..task
    });
    let placed = place(unversioned.collect());
    assert_eq!(place(tasks), placed);
    placed
}

fn expected<const N: usize>(counts: [(&str, usize); N]) -> BTreeMap<String, usize> {
    counts
        .into_iter()
        .map(|(id, count)| (id.to_owned(), count))
        .collect()
}

/// Returns pending tasks of the service `web` that reserve nothing.
fn pending_tasks(count: usize, spread: &[&str]) -> Vec<Task> {
    (0..count)
        .map(|number| task(&format!("new{number:03}"), "web", 0, spread))
        .collect()
}

#[test]
fn new_tasks_even_out_an_existing_imbalance() {
    let mut tasks = pending_tasks(6, &[]);
    tasks.extend((0..5).map(|number| running(task(&format!("old{number}"), "web", 0, &[]), "n3")));
    let nodes = ["n1", "n2", "n3"].map(|id| node(id, 1, &[])).to_vec();
    assert_eq!(
        place_and_count(nodes, tasks),
        expected([("n1", 3), ("n2", 3)])
    );

    let mut tasks = pending_tasks(8, &["node.labels.zone"]);
    tasks.extend((0..10).map(|number| running(task(&format!("old{number}"), "web", 0, &[]), "n1")));
    let nodes = ["n1", "n2", "n3"]
        .map(|id| node(id, 1, &[("zone", id)]))
        .to_vec();
    assert_eq!(
        place_and_count(nodes, tasks),
        expected([("n2", 4), ("n3", 4)])
    );
}

#[test]
fn zones_get_equal_shares_whatever_their_size() {
    let zone = |id: &str| if id == "n1" { "az1" } else { "az2" };
    let nodes = ["n1", "n2", "n3", "n4", "n5"]
        .map(|id| node(id, 1, &[("az", zone(id))]))
        .to_vec();
    let tasks = pending_tasks(8, &["node.labels.az"]);
    let even = expected([("n1", 4), ("n2", 1), ("n3", 1), ("n4", 1), ("n5", 1)]);
    assert_eq!(place_and_count(nodes, tasks), even);
}

#[test]
fn overflow_from_a_full_zone_is_spread_over_racks() {
    let spread = ["node.labels.az", "node.labels.rack"];
    let node_in = |id, cpus, az, rack| node(id, cpus, &[("az", az), ("rack", rack)]);
    let nodes = vec![
        node_in("n1", 0, "az1", "r1"),
        node_in("n2", 5, "az1", "r2"),
        node_in("n3", 90, "az2", "r1"),
        node_in("n4", 90, "az2", "r1"),
        node_in("n5", 90, "az2", "r2"),
        node_in("n6", 90, "az2", "r2"),
    ];
    let tasks = (0..12)
        .map(|number| task(&format!("new{number:02}"), "web", 1, &spread))
        .collect();
    let placed = place_and_count(nodes, tasks);
    assert_eq!(placed.get("n1"), None);
    assert_eq!(placed.get("n2"), Some(&5));
    // The other 7 tasks go to the two racks of az2.
    let racks = (placed["n3"] + placed["n4"], placed["n5"] + placed["n6"]);
    assert_eq!(racks.0.max(racks.1), 4);
    assert_eq!(racks.0.min(racks.1), 3);
    assert!(placed["n3"].abs_diff(placed["n4"]) <= 1 && placed["n5"].abs_diff(placed["n6"]) <= 1);
}

#[test]
fn full_node_is_skipped_although_it_has_fewer_tasks() {
    let mut tasks = vec![running(task("a", "web", 1, &[]), "n1")];
    tasks.extend(["b", "c", "d"].map(|id| running(task(id, "web", 1, &[]), "n2")));
    tasks.extend(["e", "f"].map(|id| task(id, "web", 1, &[])));
    let nodes = vec![node("n1", 2, &[]), node("n2", 10, &[])];
    assert_eq!(
        place_and_count(nodes, tasks),
        expected([("n1", 1), ("n2", 1)])
    );
}

#[test]
fn spread_counts_existing_tasks_per_branch() {
    let spread = ["node.labels.dc", "node.labels.rack"];
    let node_in = |id, dc, rack| node(id, 1, &[("dc", dc), ("rack", rack)]);
    let nodes = vec![
        node_in("n1", "dc1", "r1"),
        node_in("n2", "dc1", "r2"),
        node_in("n3", "dc2", "r1"),
    ];
    let mut tasks = pending_tasks(2, &spread);
    for (number, node_id) in ["n1", "n1", "n1", "n2", "n3", "n3", "n3"]
        .iter()
        .enumerate()
    {
        let task = task(&format!("old{number}"), "web", 0, &spread);
        tasks.push(running(task, node_id));
    }
    // dc2 has three tasks against dc1's four, so it gets one. Then dc1 wins the tie, and r2 is its
    // emptier rack.
    assert_eq!(
        place_and_count(nodes, tasks),
        expected([("n2", 1), ("n3", 1)])
    );
}

mod counted {
    use super::*;

    #[test]
    fn large_clusters_are_filled_evenly() {
        let nodes = crate::testutil::scale::scaled(10_000);
        let tasks = nodes * 10;
        let all_tasks = (0..tasks).map(|number| {
            task(
                &format!("t{number:07}"),
                &format!("service{}", number % 20),
                1,
                &[],
            )
        });
        let all_nodes = (0..nodes)
            .map(|number| node(&format!("n{number:05}"), 1_000, &[]))
            .collect();
        let mut state = state(all_nodes, all_tasks.collect());
        let mut placed = Vec::new();
        loop {
            let (decisions, next_pass_at) = state.pass(tokio::time::Instant::now());
            placed.extend(summarize(&decisions).0);
            if next_pass_at.is_none() {
                break;
            }
        }
        assert_eq!(placed.len(), tasks);
        let counts = count_per_node(&placed);
        assert_eq!(counts.len(), nodes);
        assert!(counts.values().all(|count| *count == 10));
        let index = state.nodes.find("n00000").expect("the node exists");
        let info = state.nodes.info(index).expect("the node is tracked");
        // Ten tasks reserve one each of the node's 1,000 CPUs.
        assert_eq!(info.nano_cpus_left(), i128::from(990 * CPU));
    }
}
