//! Which tasks would run elsewhere if they were placed now.
//!
//! On a copy of what is known, one task after the other is taken from the node that the scheduler's rule likes least
//! among those that run the service, and placed anew by that same rule. It is a move only if the new place is truly
//! better: fewer tasks of the service in its branch of the preferences, or else on the node, or else fewer tasks at
//! all. Each move makes the whole more even, so there is an end to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::SchedulerView;
use super::nodes::{Hold, NodeIndex, Nodes};
use super::placement::Candidates;
use super::requirements::{Requirements, SpreadLabel};
use super::state::State;
use crate::api::types::Task;

/// The tasks of a service that may move. They are interchangeable.
#[derive(Debug)]
pub struct Movable {
    /// One of them, placed as a new one would be.
    pub example: Arc<Task>,
    /// All of them, by node.
    pub tasks: BTreeMap<String, Vec<Arc<str>>>,
}

/// A task that would get another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    pub task_id: Arc<str>,
    pub from: Arc<str>,
    pub to: Arc<str>,
}

/// How crowded a node is for a service: tasks of the service in each branch that it belongs to, on the node, and all
/// tasks there.
type SpreadScore = (Vec<u64>, u32, u32);

impl SchedulerView {
    /// Plans moves for these services, one service after the other. `None` while nothing is known.
    pub fn rebalance(&self, services: Vec<Movable>, moves_max: usize) -> Option<Vec<Move>> {
        let known = self.state();
        let known = known.lock();
        let mut state = known.loaded.then(|| known.copy())?;
        drop(known);
        let now = Instant::now();
        let mut moves = Vec::new();
        for mut service in services {
            while moves.len() < moves_max
                && let Some(found) = state.next_move(&mut service, now)
            {
                moves.push(found);
            }
        }
        Some(moves)
    }
}

impl State {
    fn next_move(&mut self, service: &mut Movable, now: Instant) -> Option<Move> {
        let example = Arc::clone(&service.example);
        let id: Arc<str> = example.service_id.as_str().into();
        let requirements = Requirements::of(&example);
        let from = self.most_crowded(service, &id, &requirements.spread)?;
        let from_id = Arc::clone(&self.nodes.account(from)?.id);
        let task_id = service.tasks.get_mut(&*from_id)?.pop()?;
        let hold = Hold::of(Arc::clone(&id), &example);
        self.nodes.remove(from, &task_id, &hold);

        let version = example.spec_version.map_or(0, |version| version.index);
        let ranking = self.ranking(&id, version, now);
        let mut candidates = Candidates::new(ranking, &requirements.spread, &self.nodes);
        let mut found = None;
        while let Some(index) = candidates.next(&self.nodes) {
            let asked = self.nodes.ask(index, &id, &requirements);
            let takes = asked.is_some_and(|(_, refused)| refused.is_none());
            if takes && let Some(generic) = self.nodes.claim(index, &requirements.generic) {
                found = Some((index, generic));
                break;
            }
        }
        let branches = Branches::count(&self.nodes, &id, &requirements.spread);
        let crowd = |index| branches.crowd(&self.nodes, &id, &requirements.spread, index);
        let better = found.filter(|(to, _)| *to != from && crowd(*to) < crowd(from));
        let Some((to, generic)) = better else {
            let generic = self.nodes.claim(from, &requirements.generic);
            let generic = generic.unwrap_or_default();
            self.nodes.add(from, &task_id, &hold, &generic);
            return None;
        };
        self.nodes.add(to, &task_id, &hold, &generic);
        Some(Move {
            task_id,
            from: from_id,
            to: Arc::clone(&self.nodes.account(to)?.id),
        })
    }

    /// The most crowded node with a task that may move.
    fn most_crowded(
        &self,
        service: &Movable,
        id: &str,
        spread: &[SpreadLabel],
    ) -> Option<NodeIndex> {
        let branches = Branches::count(&self.nodes, id, spread);
        let nodes = service.tasks.iter().filter_map(|(node_id, tasks)| {
            let index = self.nodes.find(node_id)?;
            self.nodes.known(index)?;
            let may_move = !tasks.is_empty();
            may_move.then(|| (branches.crowd(&self.nodes, id, spread, index), index))
        });
        nodes.max().map(|(_, index)| index)
    }
}

/// Tasks of a service by branch: the values of the labels down to it.
struct Branches(BTreeMap<Vec<String>, u64>);

impl Branches {
    fn count(nodes: &Nodes, service: &str, spread: &[SpreadLabel]) -> Branches {
        let mut counts = BTreeMap::new();
        if !spread.is_empty() {
            for index in nodes.with_service(service) {
                for branch in branches_of(nodes, spread, index) {
                    let count = u64::from(nodes.of_service(service, index));
                    *counts.entry(branch).or_default() += count;
                }
            }
        }
        Branches(counts)
    }

    fn crowd(
        &self,
        nodes: &Nodes,
        service: &str,
        spread: &[SpreadLabel],
        index: NodeIndex,
    ) -> SpreadScore {
        let branches = branches_of(nodes, spread, index).into_iter();
        let counts = branches.map(|branch| self.0.get(&branch).copied().unwrap_or(0));
        let active = nodes.account(index).map_or(0, |account| account.active());
        (counts.collect(), nodes.of_service(service, index), active)
    }
}

/// The branches that a node belongs to, from the top.
fn branches_of(nodes: &Nodes, spread: &[SpreadLabel], index: NodeIndex) -> Vec<Vec<String>> {
    let Some((node, _)) = nodes.known(index) else {
        return Vec::new();
    };
    let values = spread.iter().map(|label| label.value(node).to_owned());
    let values: Vec<String> = values.collect();
    let branches = (1..=values.len()).map(|depth| values[..depth].to_vec());
    branches.collect()
}
