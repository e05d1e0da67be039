//! Read-only queries on the scheduler's model of the cluster, for explanations and dry runs.
//!
//! [`SchedulerView::survey`] checks which nodes could take a task: it runs the filters on every
//! node and groups the rejections by reason. [`SchedulerView::copy_for_dry_run`] copies the model
//! so that tasks can be placed on the copy by the real scheduling code. Both hold the scheduler's
//! lock for only one traversal of the nodes.

use std::sync::Arc;

use tokio::time::Instant;

use super::SchedulerView;
use super::commit::DecisionKind;
use super::state::State;
use super::volumes::{Target, target};
use crate::api::types::{Node, Service, Task};
use crate::services::model::filters::Requirements;
use crate::services::model::filters::survey::{Survey, survey};
use crate::services::model::volumes::decision::Decision;

impl SchedulerView {
    /// Returns a task's requirements, including the node to which a volume binds it now.
    pub(crate) fn requirements(&self, task: &Task) -> Requirements {
        let (state, mut requirements) = (self.state(), Requirements::of(task));
        let state = state.lock();
        let decision = state.volumes.decide(task);
        let version = task.spec_version.map_or(0, |version| version.index);
        let inputs =
            state.sort_key_inputs(&task.service_id.as_str().into(), version, Instant::now());
        requirements.volume = match target(&state, &task.id, &decision, &requirements, &inputs) {
            Target::Any(_) | Target::Pin(_) => None,
            Target::Home(home) => Some((home.volumes.join(" "), Some(home.node_id.clone()))),
            Target::None { volume, .. } => Some((volume.to_owned(), None)),
        };
        requirements
    }

    /// Decides where a task, or its replacement, may run because of its volumes.
    pub(crate) fn decide(&self, task: &Task) -> Decision {
        self.state().lock().volumes.decide(task)
    }

    /// Evaluates all nodes, or only `preassigned_node` if it is given. Returns `None` if no model
    /// is loaded.
    pub(crate) fn survey(
        &self,
        service_id: &str,
        requirements: &Requirements,
        preassigned_node: Option<&str>,
    ) -> Option<Survey> {
        let state = self.state();
        let state = state.lock();
        state.loaded.then(|| {
            let skip = |id: &str| preassigned_node.is_some_and(|only| only != id);
            survey(&state.nodes, service_id, requirements, skip)
        })
    }

    /// Copies the model for a dry run of `service`. Returns `None` if no model is loaded.
    pub(crate) fn copy_for_dry_run(&self, service: &Service) -> Option<DryRunModel> {
        let mut state = self.copy(|id| id == service.id)?;
        state.observe_service(service);
        Some(DryRunModel(state))
    }
}

/// A copy of the model for a dry run.
#[derive(Debug)]
pub(crate) struct DryRunModel(State);

impl DryRunModel {
    /// Places tasks on the copy and returns (task ID, node ID) for those that fit.
    pub(crate) fn place(&mut self, tasks: &[Task], now: Instant) -> Vec<(Arc<str>, Arc<str>)> {
        for task in tasks {
            self.0.observe_task(task, now);
        }
        let (decisions, _) = self.0.pass(now);
        let placed = decisions
            .into_iter()
            .filter_map(|decision| match decision.kind {
                DecisionKind::Assign(placement) | DecisionKind::Confirm(placement) => {
                    Some((decision.task_id, placement.node_id))
                }
                _ => None,
            });
        placed.collect()
    }

    /// Evaluates the nodes for one more task. Leaves out a node if `skip` returns true for its ID.
    pub(crate) fn survey(
        &self,
        service_id: &str,
        requirements: &Requirements,
        skip: impl Fn(&str) -> bool,
    ) -> Survey {
        survey(&self.0.nodes, service_id, requirements, skip)
    }

    /// Returns a node and its number of active tasks.
    pub(crate) fn node(&self, id: &str) -> Option<(&Arc<Node>, u32)> {
        let (node, info) = self.0.nodes.node_and_info(self.0.nodes.find(id)?)?;
        Some((node, info.active_tasks()))
    }

    /// Iterates over the node IDs, those with the fewest active tasks first.
    pub(crate) fn node_ids(&self) -> impl Iterator<Item = &Arc<str>> {
        let nodes = &self.0.nodes;
        let ranking = nodes.ranking();
        ranking.filter_map(|index| Some(&nodes.info(index)?.id))
    }
}
