//! Planning of task moves that improve the spread.
//!
//! On a copy of the scheduler's model, a task is removed from the service's most loaded node and
//! placed again by the normal rules. The move is kept only if, not counting the task itself, the
//! new node has a strictly lower [`score`] than the old one. This guarantees termination.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::SchedulerView;
use super::load::Load;
use super::placement::Candidates;
use super::state::State;
use crate::api::types::Task;
use crate::services::model::filters::Requirements;
use crate::services::model::filters::nodes::{NodeIndex, Nodes, TaskUsage};

/// One service's movable tasks, which are interchangeable.
#[derive(Debug)]
pub(crate) struct MovableTasks {
    /// One of the service's tasks, whose scheduling requirements stand for those of all.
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

impl SchedulerView {
    /// Plans up to `moves_max` moves, service by service. Returns `None` if no model is loaded.
    pub(crate) fn rebalance(
        &self,
        services: Vec<MovableTasks>,
        moves_max: usize,
    ) -> Option<Vec<Move>> {
        let mut state = self.copy()?;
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

        // Take a task off the most loaded node, then see where the scheduler would place it.
        let load = Load::of(&self.nodes, &service_id, &requirements.spread);
        let from = most_loaded(&self.nodes, &load, service)?;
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
        let better =
            best.filter(|(to, _)| score(&self.nodes, &load, *to) < score(&self.nodes, &load, from));
        let Some((to, placement)) = better else {
            // No node is better, so put the task back.
            let generic = self.nodes.info(from)?.select_generic(&requirements.generic);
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

/// Returns a node's sort key: the service's task counts first, then the node's total task count.
fn score(nodes: &Nodes, load: &Load, index: NodeIndex) -> ((Vec<i64>, i64), u32) {
    let active = nodes.info(index).map_or(0, |info| info.active_tasks());
    (load.score(index), active)
}

/// Returns the most loaded node that has a task which a rebalance may move.
fn most_loaded(nodes: &Nodes, load: &Load, movable: &MovableTasks) -> Option<NodeIndex> {
    movable
        .tasks_by_node
        .iter()
        .filter(|(_, tasks)| !tasks.is_empty())
        .filter_map(|(node_id, _)| nodes.find(node_id))
        .filter(|index| nodes.node_and_info(*index).is_some())
        .max_by_key(|index| (score(nodes, load, *index), *index))
}
