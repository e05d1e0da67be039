//! The results of the placement filters on all nodes for one task, grouped by reason.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::sync::Arc;

use super::nodes::Nodes;
use super::rejection::{Reason, Shortage};
use super::{Filter, Requirements};
use crate::api::types::Node;

/// Maximum example nodes per reason.
const EXAMPLES_MAX: usize = 5;

/// The filter results of all nodes for one task.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Number of nodes evaluated.
    pub nodes: u32,
    /// Number of nodes that pass all filters.
    pub suitable: u32,
    /// The rejected nodes, grouped by reason, with the largest group first.
    pub rejections: Vec<RejectionGroup>,
}

/// The nodes rejected for one reason.
#[derive(Debug)]
pub(crate) struct RejectionGroup {
    pub filter: Filter,
    pub reason: Reason,
    /// Number of nodes rejected for this reason.
    pub nodes: u32,
    /// A few of the rejected nodes: those that lack the least resources, then those with the lowest
    /// IDs.
    pub examples: Vec<ExampleNode>,
}

/// A rejected node. `shortages` is empty unless it was rejected for its resources.
#[derive(Debug)]
pub(crate) struct ExampleNode {
    pub node: Arc<Node>,
    pub shortages: Vec<Shortage>,
}

impl ExampleNode {
    /// Compares by the missing amount of each resource, and then by the node ID.
    fn rank(&self, other: &ExampleNode) -> Ordering {
        let missing = |shortage: &Shortage| shortage.needed - shortage.free;
        let [own, others] = [self, other].map(|it| it.shortages.iter().map(missing));
        own.cmp(others).then(self.node.id.cmp(&other.node.id))
    }
}

/// Runs a task's scheduling filters on all nodes, and groups the rejected nodes by reason. Leaves
/// out the nodes for whose ID `skip` returns true.
pub(crate) fn survey(
    nodes: &Nodes,
    service_id: &str,
    requirements: &Requirements,
    skip: impl Fn(&str) -> bool,
) -> Survey {
    let mut survey = Survey::default();
    let mut groups: BTreeMap<Reason, RejectionGroup> = BTreeMap::new();
    for index in nodes.ranking() {
        let known_node = nodes.node_and_info(index);
        let Some((node, info)) = known_node.filter(|(node, _)| !skip(&node.id)) else {
            continue;
        };

        survey.nodes += 1;
        let Some((_, Some(filter))) = requirements.run_filters(nodes, index, service_id) else {
            survey.suitable += 1;
            continue;
        };

        // Count the node under its detailed reason, such as the constraint that it fails.
        let (reason, shortages) =
            requirements.rejection_reason(filter, node, info, &nodes.reservations);
        let group = groups.entry(reason.clone()).or_insert(RejectionGroup {
            filter,
            reason,
            nodes: 0,
            examples: Vec::new(),
        });
        group.nodes += 1;
        group.add_example(ExampleNode {
            node: Arc::clone(node),
            shortages,
        });
    }

    survey.rejections = groups.into_values().collect();
    // The sort is stable, so ties stay in reason order.
    survey.rejections.sort_by_key(|group| Reverse(group.nodes));
    survey
}

impl RejectionGroup {
    /// Adds a rejected node to the examples, keeping only the few that lack the least resources.
    fn add_example(&mut self, example: ExampleNode) {
        let at = self
            .examples
            .partition_point(|other| other.rank(&example).is_le());
        if at < EXAMPLES_MAX {
            self.examples.insert(at, example);
            self.examples.truncate(EXAMPLES_MAX);
        }
    }
}
