//! What the scheduler knows, for people who wonder about it.
//!
//! [`SchedulerView::survey`] asks every node once, with the scheduler's own filters, and groups the refusals.
//! [`SchedulerView::trial`] is a copy on which tasks can be placed for a try, with the scheduler's own pass.
//! Nothing here changes what is known, and the lock that passes need is held for one walk over the nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::SchedulerView;
use super::commit::CommitOutcome;
use super::nodes::Nodes;
use super::requirements::rejection::{Reason, Shortage};
use super::requirements::{Filter, Requirements};
use super::state::State;
use crate::api::types::{Node, Service, Task};

/// Nodes that are named for one reason.
pub const EXAMPLES_MAX: usize = 5;

/// What all nodes say to a task.
#[derive(Debug, Default)]
pub struct Survey {
    /// Nodes that were asked.
    pub nodes: u32,
    /// Those that would take it.
    pub suitable: u32,
    /// Why the others do not, most frequent reason first.
    pub refusals: Vec<Refusals>,
}

/// Nodes that refuse for the same reason.
#[derive(Debug)]
pub struct Refusals {
    pub filter: Filter,
    pub reason: Reason,
    pub nodes: u32,
    /// The first of them; where something is short, those that come closest.
    pub examples: Vec<Example>,
}

#[derive(Debug)]
pub struct Example {
    pub node: Arc<Node>,
    pub shortages: Vec<Shortage>,
}

impl Example {
    /// How far the node is from taking the task, resource by resource; fewer is closer.
    fn distance(&self) -> (Vec<i128>, &str) {
        let shortages = self.shortages.iter();
        let missing = shortages.map(|shortage| shortage.needed - shortage.free);
        (missing.collect(), &self.node.id)
    }
}

impl SchedulerView {
    /// Asks all nodes, or only the one that a task came with, whether they take a task of a service. `None`
    /// while nothing is known.
    pub fn survey(
        &self,
        service: &str,
        requirements: &Requirements,
        own_node: Option<&str>,
    ) -> Option<Survey> {
        let state = self.state();
        let state = state.lock();
        state.loaded.then(|| {
            let skip = |id: &str| own_node.is_some_and(|own| own != id);
            survey(&state.nodes, service, requirements, skip)
        })
    }

    /// A copy of what is known, to try out a service on. `None` while nothing is known.
    pub fn trial(&self, service: &Service) -> Option<Trial> {
        let known = self.state();
        let known = known.lock();
        let mut state = known.loaded.then(|| known.copy_for(&service.id))?;
        drop(known);
        state.observe_service(service, false);
        Some(Trial(state))
    }
}

/// A copy of the nodes and their accounts.
#[derive(Debug)]
pub struct Trial(State);

impl Trial {
    /// Places tasks as the scheduler would: task and node of those that find one. They stay on the copy.
    pub fn place(&mut self, tasks: &[Task], now: Instant) -> Vec<(Arc<str>, Arc<str>)> {
        for task in tasks {
            self.0.observe_task(task, now);
        }
        let (decisions, _) = self.0.pass(now);
        let placed = decisions
            .into_iter()
            .filter_map(|decision| match decision.verdict {
                CommitOutcome::Assign(placement) | CommitOutcome::Confirm(placement) => {
                    Some((decision.task_id, placement.node_id))
                }
                CommitOutcome::Explain { .. } | CommitOutcome::ShutDown => None,
            });
        placed.collect()
    }

    /// What the nodes that are not in `except` say to one more task.
    pub fn survey(
        &self,
        service: &str,
        requirements: &Requirements,
        except: &HashSet<Arc<str>>,
    ) -> Survey {
        survey(&self.0.nodes, service, requirements, |id| {
            except.contains(id)
        })
    }

    /// A node and the number of its tasks that are meant to run.
    pub fn node(&self, id: &str) -> Option<(&Arc<Node>, u32)> {
        let (node, account) = self.0.nodes.known(self.0.nodes.find(id)?)?;
        Some((node, account.active()))
    }

    /// IDs of all nodes, best first.
    pub fn node_ids(&self) -> impl Iterator<Item = &Arc<str>> {
        let nodes = &self.0.nodes;
        let known = nodes.ranking().filter_map(|rank| nodes.known(rank.2));
        known.map(|(_, account)| &account.id)
    }
}

fn survey(
    nodes: &Nodes,
    service: &str,
    requirements: &Requirements,
    skip: impl Fn(&str) -> bool,
) -> Survey {
    let mut survey = Survey::default();
    let mut groups: BTreeMap<Reason, Refusals> = BTreeMap::new();
    for (_, _, index) in nodes.ranking() {
        let account = nodes.account(*index).filter(|account| !skip(&account.id));
        let Some((account, refused)) =
            account.and_then(|_| nodes.ask(*index, service, requirements))
        else {
            continue;
        };
        survey.nodes += 1;
        let Some(filter) = refused else {
            survey.suitable += 1;
            continue;
        };
        let Some(node) = account.node() else {
            continue;
        };
        let (reason, shortages) = requirements.refusal(filter, node, account);
        let group = groups.entry(reason.clone()).or_insert_with(|| Refusals {
            filter,
            reason,
            nodes: 0,
            examples: Vec::new(),
        });
        group.nodes += 1;
        group.note(Example {
            node: Arc::clone(node),
            shortages,
        });
    }
    survey.refusals = groups.into_values().collect();
    // Stable: equal numbers stay in the order of the reasons.
    survey.refusals.sort_by_key(|group| Reverse(group.nodes));
    survey
}

impl Refusals {
    /// Keeps the closest nodes, in order.
    fn note(&mut self, example: Example) {
        let behind = |other: &Example| other.distance() <= example.distance();
        let at = self.examples.partition_point(behind);
        if at < EXAMPLES_MAX {
            self.examples.insert(at, example);
            self.examples.truncate(EXAMPLES_MAX);
        }
    }
}
