//! Node ranking, for one task at a time.
//!
//! Spread preferences arrange the nodes in a tree, with one level per label and one branch per
//! label value. Among the branches that can still accept a task, descend into the one with the
//! fewest tasks of the service. In the leaf, pick the best node that passes the filters.
//!
//! Nodes are ordered by recent failures of the service (if they reach a threshold), active tasks of
//! the service, total active tasks, and ID. A task is *active* while it is desired to run.
//!
//! [`Candidates`] yields the nodes in this order for one group of interchangeable tasks. While the
//! group is placed, a node's sort key changes only when it gets a task, and a node that the filters
//! reject stays rejected. Each node is thus evaluated once, plus once per task it receives.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;

use crate::services::model::filters::SpreadLabel;
use crate::services::model::filters::nodes::{NodeIndex, Nodes, Rank};

/// A node's sort key for one service. Lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    /// Recent failures of the service on the node, or 0 if they are below the threshold.
    failures: usize,
    service_tasks: u32,
    /// The node's total active tasks and ID.
    rank: Rank,
}

/// The service-specific inputs of a node's [`SortKey`].
#[derive(Debug, Clone)]
pub(crate) struct SortKeyInputs {
    pub service: Arc<str>,
    /// Recent failure counts of this service's revision, for the nodes that reach the threshold.
    pub faulty: HashMap<NodeIndex, usize>,
}

impl SortKeyInputs {
    /// Returns the nodes with these IDs, best first, but none on which the service keeps failing.
    pub(super) fn sort(&self, nodes: &Nodes, ids: &[String]) -> Vec<NodeIndex> {
        let keys = ids.iter().filter_map(|id| self.key(nodes, nodes.find(id)?));
        let sorted: BTreeSet<_> = keys.filter(|key| key.failures == 0).collect();
        sorted.iter().map(|key| key.rank.index).collect()
    }

    fn key(&self, nodes: &Nodes, index: NodeIndex) -> Option<SortKey> {
        Some(SortKey {
            failures: self.faulty.get(&index).copied().unwrap_or(0),
            service_tasks: nodes.service_tasks(&self.service, index),
            rank: nodes.rank_of(index)?,
        })
    }
}

/// A priority queue of nodes. Keys mostly arrive in order, because a node that has just received a
/// task usually sorts after all others. Only the exceptions go into a heap.
#[derive(Debug, Default)]
struct NodeQueue {
    in_order: VecDeque<SortKey>,
    out_of_order: BinaryHeap<Reverse<SortKey>>,
}

impl NodeQueue {
    fn push(&mut self, key: SortKey) {
        match self.in_order.back() {
            Some(last) if *last > key => self.out_of_order.push(Reverse(key)),
            _ => self.in_order.push_back(key),
        }
    }

    fn pop(&mut self) -> Option<SortKey> {
        let first = self.in_order.front();
        match self.out_of_order.peek() {
            Some(Reverse(other)) if first.is_none_or(|first| other <= first) => {
                self.out_of_order.pop().map(|Reverse(key)| key)
            }
            _ => self.in_order.pop_front(),
        }
    }
}

impl FromIterator<SortKey> for NodeQueue {
    fn from_iter<I: IntoIterator<Item = SortKey>>(keys: I) -> NodeQueue {
        let mut keys: Vec<SortKey> = keys.into_iter().collect();
        keys.sort_unstable();
        NodeQueue {
            in_order: keys.into(),
            out_of_order: BinaryHeap::new(),
        }
    }
}

/// An iterator over candidate nodes, best first. A node is yielded again only after
/// [`Candidates::requeue`].
#[derive(Debug)]
pub(crate) enum Candidates {
    Flat(Flat),
    Tree(Tree),
}

impl Candidates {
    pub(crate) fn new(
        key_inputs: SortKeyInputs,
        spread: &[SpreadLabel],
        nodes: &Nodes,
    ) -> Candidates {
        if spread.is_empty() {
            Candidates::Flat(Flat {
                key_inputs,
                cursor: None,
                with_service: None,
                faulty: NodeQueue::default(),
            })
        } else {
            Candidates::Tree(Tree::new(key_inputs, spread, nodes))
        }
    }

    /// Returns the best remaining node.
    pub(crate) fn next(&mut self, nodes: &Nodes) -> Option<NodeIndex> {
        match self {
            Candidates::Flat(flat) => flat.next(nodes),
            Candidates::Tree(tree) => tree.next(),
        }
    }

    /// Requeues the last candidate after a task has been added to it.
    pub(crate) fn requeue(&mut self, nodes: &Nodes, index: NodeIndex) {
        match self {
            Candidates::Flat(flat) => flat.requeue(nodes, index),
            Candidates::Tree(tree) => tree.requeue(nodes, index),
        }
    }
}

/// The candidates of a group without spread preferences. Nodes without a task of the service rank
/// first, and are taken lazily from [`Nodes::ranking`] to avoid sorting all nodes.
#[derive(Debug)]
pub(crate) struct Flat {
    key_inputs: SortKeyInputs,
    /// The last node without a task of the service that was yielded.
    cursor: Option<Rank>,
    /// Nodes that have a task of the service. `None` until all nodes without one are used up.
    with_service: Option<NodeQueue>,
    /// The nodes on which the service keeps failing, which are tried after all others.
    faulty: NodeQueue,
}

impl Flat {
    fn next(&mut self, nodes: &Nodes) -> Option<NodeIndex> {
        if self.with_service.is_none() {
            if let Some(index) = self.next_without_service(nodes) {
                return Some(index);
            }
            self.queue_remaining_nodes(nodes);
        }

        let with_service = self.with_service.as_mut()?;
        let key = with_service.pop().or_else(|| self.faulty.pop())?;
        Some(key.rank.index)
    }

    fn next_without_service(&mut self, nodes: &Nodes) -> Option<NodeIndex> {
        let key_inputs = &self.key_inputs;
        let mut rest = nodes.ranked_after(self.cursor.as_ref());
        let rank = *rest.find(|Rank { index, .. }| {
            !key_inputs.faulty.contains_key(index)
                && nodes.service_tasks(&key_inputs.service, *index) == 0
        })?;
        self.cursor = Some(rank);
        Some(rank.index)
    }

    fn queue_remaining_nodes(&mut self, nodes: &Nodes) {
        let key_inputs = &self.key_inputs;
        let with_service = nodes
            .with_service(&key_inputs.service)
            .filter(|index| !key_inputs.faulty.contains_key(index))
            .filter_map(|index| key_inputs.key(nodes, index))
            .collect();
        self.with_service = Some(with_service);

        self.faulty = key_inputs
            .faulty
            .keys()
            .filter_map(|index| key_inputs.key(nodes, *index))
            .collect();
    }

    fn requeue(&mut self, nodes: &Nodes, index: NodeIndex) {
        let Some(with_service) = &mut self.with_service else {
            return; // `queue_remaining_nodes` will pick the node up.
        };
        if let Some(key) = self.key_inputs.key(nodes, index) {
            if key.failures > 0 {
                self.faulty.push(key);
            } else {
                with_service.push(key);
            }
        }
    }
}

/// Candidates grouped by their spread labels, one level per label.
#[derive(Debug)]
pub(crate) struct Tree {
    key_inputs: SortKeyInputs,
    /// The topology domains, such as zones and racks. Parents precede their children, and the first
    /// is the whole cluster.
    vertices: Vec<Vertex>,
    /// The position in `vertices` of each node's innermost topology domain.
    leaf_of: HashMap<NodeIndex, usize>,
}

/// A branch of the tree: the nodes that have the same values for the labels down to its level.
#[derive(Debug, Default)]
struct Vertex {
    parent: Option<usize>,
    label_value: String,
    /// The service's active tasks on all nodes in this topology domain, including nodes that are
    /// full.
    service_tasks: u64,
    /// The subdomains, such as a zone's racks, that may still accept a task, least loaded first.
    open_children: BTreeSet<ChildKey>,
    /// The candidate nodes, if this is an innermost topology domain.
    queue: NodeQueue,
}

/// The sort key of a vertex among its siblings: its `service_tasks`, `label_value` and position in
/// [`Tree::vertices`].
type ChildKey = (u64, String, usize);

const ROOT: usize = 0;

impl Tree {
    fn new(key_inputs: SortKeyInputs, spread: &[SpreadLabel], nodes: &Nodes) -> Tree {
        let mut tree = Tree {
            key_inputs,
            vertices: vec![Vertex::default()],
            leaf_of: HashMap::new(),
        };

        let mut children: BTreeMap<(usize, &str), usize> = BTreeMap::new();
        for index in nodes.ranking() {
            let Some((node, _)) = nodes.node_and_info(index) else {
                continue;
            };
            let mut vertex = ROOT;
            for label in spread {
                let value = label.value(node);
                vertex = *children
                    .entry((vertex, value))
                    .or_insert_with(|| tree.add_child(vertex, value));
            }
            tree.add_node(nodes, vertex, index);
        }

        // The task counts are part of the sort keys, so link the vertices only once those are
        // final.
        for vertex in 1..tree.vertices.len() {
            tree.open(vertex);
        }
        tree
    }

    fn add_child(&mut self, parent: usize, label_value: &str) -> usize {
        self.vertices.push(Vertex {
            parent: Some(parent),
            label_value: label_value.to_owned(),
            ..Vertex::default()
        });
        self.vertices.len() - 1
    }

    fn add_node(&mut self, nodes: &Nodes, leaf: usize, index: NodeIndex) {
        let Some(key) = self.key_inputs.key(nodes, index) else {
            return;
        };
        let count = u64::from(key.service_tasks);
        self.vertices[leaf].queue.push(key);
        self.leaf_of.insert(index, leaf);

        let mut vertex = Some(leaf);
        while let Some(at) = vertex {
            self.vertices[at].service_tasks += count;
            vertex = self.vertices[at].parent;
        }
    }

    fn next(&mut self) -> Option<NodeIndex> {
        loop {
            let mut vertex = ROOT;
            while let Some((_, _, child)) = self.vertices[vertex].open_children.first() {
                vertex = *child;
            }
            if let Some(key) = self.vertices[vertex].queue.pop() {
                return Some(key.rank.index);
            }

            // This topology domain has no candidate nodes left. Exclude it, and search again from
            // the root.
            if vertex == ROOT {
                return None;
            }
            self.close(vertex);
        }
    }

    fn requeue(&mut self, nodes: &Nodes, index: NodeIndex) {
        let Some(leaf) = self.leaf_of.get(&index).copied() else {
            return;
        };
        if let Some(key) = self.key_inputs.key(nodes, index) {
            self.vertices[leaf].queue.push(key);
        }

        let mut vertex = Some(leaf);
        while let Some(at) = vertex {
            // The count is part of the vertex's key, so the vertex must be reinserted.
            self.close(at);
            self.vertices[at].service_tasks += 1;
            self.open(at);
            vertex = self.vertices[at].parent;
        }
    }

    /// Makes a topology domain a candidate within its parent. If it has no node left, the next
    /// search that reaches it excludes it again.
    fn open(&mut self, vertex: usize) {
        if let Some((parent, entry)) = self.entry(vertex) {
            self.vertices[parent].open_children.insert(entry);
        }
    }

    fn close(&mut self, vertex: usize) {
        if let Some((parent, entry)) = self.entry(vertex) {
            self.vertices[parent].open_children.remove(&entry);
        }
    }

    /// Returns a vertex's parent and its key among its siblings, or `None` for the root.
    fn entry(&self, vertex: usize) -> Option<(usize, ChildKey)> {
        let branch = &self.vertices[vertex];
        let entry = (branch.service_tasks, branch.label_value.clone(), vertex);
        Some((branch.parent?, entry))
    }
}
