//! The distribution of one service's tasks, for comparing a task's node with the others.

use std::collections::BTreeMap;

use crate::services::model::filters::SpreadLabel;
use crate::services::model::filters::nodes::{HashMap, NodeIndex, Nodes};

/// A service's task counts.
pub(super) struct Load<'a> {
    spread: &'a [SpreadLabel],
    by_node: HashMap<NodeIndex, i64>,
    /// By branch: a path of spread label values, such as `[zone, rack]`.
    by_branch: BTreeMap<Vec<String>, i64>,
}

impl<'a> Load<'a> {
    pub(super) fn of(nodes: &Nodes, service: &str, spread: &'a [SpreadLabel]) -> Load<'a> {
        let mut load = Load {
            spread,
            by_node: HashMap::default(),
            by_branch: BTreeMap::new(),
        };
        for index in nodes.with_service(service) {
            load.add(nodes, index, nodes.service_tasks(service, index).into());
        }
        load
    }

    /// Counts more tasks on a node, or fewer if `count` is negative.
    pub(super) fn add(&mut self, nodes: &Nodes, index: NodeIndex, count: i64) {
        *self.by_node.entry(index).or_default() += count;
        for branch in self.branches_of(nodes, index) {
            *self.by_branch.entry(branch).or_default() += count;
        }
    }

    pub(super) fn on_node(&self, index: NodeIndex) -> i64 {
        self.by_node.get(&index).copied().unwrap_or(0)
    }

    /// Returns the counts in each branch that contains a node, and on the node. Lower is better.
    pub(super) fn score(&self, nodes: &Nodes, index: NodeIndex) -> (Vec<i64>, i64) {
        let branches = self.branches_of(nodes, index).into_iter();
        let counts = branches.map(|branch| self.by_branch.get(&branch).copied().unwrap_or(0));
        (counts.collect(), self.on_node(index))
    }

    /// Returns the branches that contain a node, outermost first.
    fn branches_of(&self, nodes: &Nodes, index: NodeIndex) -> Vec<Vec<String>> {
        let Some((node, _)) = nodes.node_and_info(index) else {
            return Vec::new();
        };
        let values = self.spread.iter().map(|label| label.value(node).to_owned());
        let values: Vec<String> = values.collect();
        let branches = (1..=values.len()).map(|depth| values[..depth].to_vec());
        branches.collect()
    }
}
