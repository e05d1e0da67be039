//! The distribution of one service's tasks, for comparing a task's node with the others.

use std::collections::BTreeMap;

use crate::services::model::filters::SpreadLabel;
use crate::services::model::filters::nodes::{HashMap, NodeIndex, Nodes};

/// The number of a service's tasks on each node and in each topology domain.
#[derive(Default)]
pub(super) struct Load {
    by_node: HashMap<NodeIndex, i64>,
    /// The service's task count in each branch, by branch number. A branch is a topology domain,
    /// such as one zone or one rack in that zone.
    by_branch: HashMap<usize, i64>,
    /// The topology domains that contain each node, outermost first.
    branches: HashMap<NodeIndex, Vec<usize>>,
}

impl Load {
    pub(super) fn of(nodes: &Nodes, service: &str, spread: &[SpreadLabel]) -> Load {
        let mut load = Load::default();

        // Number the topology domains. Each is identified by its parent domain and its own label
        // value.
        if !spread.is_empty() {
            let mut numbers = BTreeMap::new();
            for index in nodes.ranking().chain(nodes.with_service(service)) {
                let Some((node, _)) = nodes.node_and_info(index) else {
                    continue;
                };

                let mut path: Vec<usize> = Vec::new();
                for label in spread {
                    let key = (path.last().copied(), label.value(node));
                    let next = numbers.len();
                    path.push(*numbers.entry(key).or_insert(next));
                }
                load.branches.insert(index, path);
            }
        }

        for index in nodes.with_service(service) {
            load.add(index, nodes.service_tasks(service, index).into());
        }
        load
    }

    /// Counts more tasks on a node, or fewer if `count` is negative.
    pub(super) fn add(&mut self, index: NodeIndex, count: i64) {
        *self.by_node.entry(index).or_default() += count;
        for branch in self.branches.get(&index).into_iter().flatten() {
            *self.by_branch.entry(*branch).or_default() += count;
        }
    }

    pub(super) fn on_node(&self, index: NodeIndex) -> i64 {
        self.by_node.get(&index).copied().unwrap_or(0)
    }

    /// Returns the service's task count in each topology domain of a node, outermost first, and on
    /// the node itself. Lower is better.
    pub(super) fn score(&self, index: NodeIndex) -> (Vec<i64>, i64) {
        let branches = self.branches.get(&index).into_iter().flatten();
        let counts = branches.map(|branch| self.by_branch.get(branch).copied().unwrap_or(0));
        (counts.collect(), self.on_node(index))
    }
}
