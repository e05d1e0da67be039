//! Read-only queries on the scheduler's model of the cluster, for explanations.
//!
//! [`SchedulerView::survey`] checks which nodes could take a task: it runs the filters on every
//! node and groups the rejections by reason. It holds the scheduler's lock for only one traversal
//! of the nodes.

use tokio::time::Instant;

use super::SchedulerView;
use super::volumes::{Target, target};
use crate::api::types::Task;
use crate::services::model::filters::Requirements;
use crate::services::model::filters::survey::{Survey, survey};
use crate::services::model::volumes::decision::Decision;

impl SchedulerView {
    /// Returns a task's requirements, including the node to which a volume binds it now.
    pub(crate) fn requirements(&self, task: &Task) -> Requirements {
        let mut requirements = Requirements::of(task);

        let state = self.state();
        let state = state.lock();
        let decision = state.volumes.decide(task);
        let version = task.spec_version.map_or(0, |version| version.index);
        let inputs =
            state.sort_key_inputs(&task.service_id.as_str().into(), version, Instant::now());

        requirements.volume = match target(&state, &task.id, &decision, &requirements, &inputs) {
            Target::Any(_) | Target::Without { .. } | Target::Pin(_) => None,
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
}
