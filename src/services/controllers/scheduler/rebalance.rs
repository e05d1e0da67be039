//! Planning of task moves that improve the spread.
//!
//! On a copy of the scheduler's model, a task is removed from the service's most loaded node and
//! placed again by the normal rules. The move is kept only if, not counting the task itself, the
//! new node has a strictly lower `SpreadScore` than the old one. This guarantees termination.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::SchedulerView;
use super::placement::Candidates;
use super::state::State;
use crate::api::types::Task;
use crate::services::model::filters::nodes::{NodeIndex, Nodes, TaskUsage};
use crate::services::model::filters::{Requirements, SpreadLabel};

/// One service's movable tasks, which are interchangeable.
#[derive(Debug)]
pub(crate) struct MovableTasks {
    /// A representative task.
    pub example: Task,
    /// Task IDs by node ID.
    pub tasks_by_node: BTreeMap<String, Vec<Arc<str>>>,
}

/// A planned move of a task. `from` and `to` are node IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Move {
    pub task_id: Arc<str>,
    pub from: Arc<str>,
    pub to: Arc<str>,
}

/// A node's load for a service, compared in order: the service's tasks in each enclosing branch of
/// the spread preferences (such as zone, then rack), the service's tasks on the node, and all tasks
/// on the node.
type SpreadScore = (Vec<u64>, u32, u32);

impl SchedulerView {
    /// Plans up to `moves_max` moves, service by service. Returns `None` if no model is loaded.
    pub(crate) fn rebalance(
        &self,
        services: Vec<MovableTasks>,
        moves_max: usize,
    ) -> Option<Vec<Move>> {
        let mut state = self.copy(|_| true)?;
        let now = Instant::now();
        let mut moves = Vec::new();
        for mut service in services {
            while moves.len() < moves_max
                && let Some(next) = state.next_move(&mut service, now)
            {
                moves.push(next);
            }
        }
        Some(moves)
    }
}

impl State {
    /// Makes the next move on this copy of the model, or returns `None` if none improves the
    /// spread.
    fn next_move(&mut self, service: &mut MovableTasks, now: Instant) -> Option<Move> {
        let example = &service.example;
        let service_id: Arc<str> = example.service_id.as_str().into();
        let requirements = Arc::new(Requirements::of(example));
        let from = Load::of(&self.nodes, &service_id, &requirements.spread).most_loaded(service)?;
        let from_id = Arc::clone(&self.nodes.info(from)?.id);
        let task_id = service.tasks_by_node.get_mut(&*from_id)?.pop()?;
        let usage = TaskUsage::of(Arc::clone(&service_id), example);
        self.nodes.remove_task(from, &task_id, &usage);

        let version = example.spec_version.map_or(0, |version| version.index);
        let key_inputs = self.sort_key_inputs(&service_id, version, now);
        let mut candidates = Candidates::new(key_inputs, &requirements.spread, &self.nodes);
        let mut rejections = vec![None; self.nodes.index_count()];
        let best = self.best_node(&mut candidates, &service_id, &requirements, &mut rejections);
        let load = Load::of(&self.nodes, &service_id, &requirements.spread);
        let better = best.filter(|(to, _)| load.score(*to) < load.score(from));
        let Some((to, placement)) = better else {
            // No node is better, so put the task back.
            let generic = self.nodes.select_generic(from, &requirements.generic);
            let generic = generic.unwrap_or_default();
            self.nodes.add_task(from, &task_id, &usage, &generic);
            return None;
        };
        self.nodes
            .add_task(to, &task_id, &usage, &placement.generic);
        Some(Move {
            task_id,
            from: from_id,
            to: placement.node_id,
        })
    }
}

/// The distribution of one service's tasks.
struct Load<'a> {
    nodes: &'a Nodes,
    service: &'a str,
    spread: &'a [SpreadLabel],
    /// Task counts by branch: a path of spread label values, such as `[zone, rack]`.
    by_branch: BTreeMap<Vec<String>, u64>,
}

impl<'a> Load<'a> {
    fn of(nodes: &'a Nodes, service: &'a str, spread: &'a [SpreadLabel]) -> Load<'a> {
        let mut by_branch = BTreeMap::new();
        for index in nodes.with_service(service) {
            for branch in branches_of(nodes, spread, index) {
                let count = u64::from(nodes.service_tasks(service, index));
                *by_branch.entry(branch).or_default() += count;
            }
        }
        Load {
            nodes,
            service,
            spread,
            by_branch,
        }
    }

    fn score(&self, index: NodeIndex) -> SpreadScore {
        let branches = branches_of(self.nodes, self.spread, index).into_iter();
        let counts = branches.map(|branch| self.by_branch.get(&branch).copied().unwrap_or(0));
        let service_tasks = self.nodes.service_tasks(self.service, index);
        let active = self.nodes.info(index).map_or(0, |info| info.active_tasks());
        (counts.collect(), service_tasks, active)
    }

    /// Returns the highest-scoring node that has a movable task.
    fn most_loaded(&self, movable: &MovableTasks) -> Option<NodeIndex> {
        movable
            .tasks_by_node
            .iter()
            .filter(|(_, tasks)| !tasks.is_empty())
            .filter_map(|(node_id, _)| self.nodes.find(node_id))
            .filter(|index| self.nodes.node_and_info(*index).is_some())
            .max_by_key(|index| (self.score(*index), *index))
    }
}

/// Returns the branches that contain a node, outermost first.
fn branches_of(nodes: &Nodes, spread: &[SpreadLabel], index: NodeIndex) -> Vec<Vec<String>> {
    let Some((node, _)) = nodes.node_and_info(index) else {
        return Vec::new();
    };
    let values = spread.iter().map(|label| label.value(node).to_owned());
    let values: Vec<String> = values.collect();
    let branches = (1..=values.len()).map(|depth| values[..depth].to_vec());
    branches.collect()
}
