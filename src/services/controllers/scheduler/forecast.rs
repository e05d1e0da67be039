//! A dry run of a node drain, which schedules the replacement tasks on a private cluster model.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::commit::DecisionKind;
use super::state::State;
use crate::api::task::{ASSIGNED, COMPLETE, RUNNING};
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Service, Task, Volume, node_status};
use crate::services::model::csi::reservations::Reservations;
use crate::services::model::filters::Requirements;
use crate::services::model::volumes::homes::Homes;
use crate::storage::{By, ReadTx, StoreError};

/// The cluster as it would be once a drained node is empty, and all stopping tasks have ended.
pub(crate) struct Forecast {
    state: State,
    /// The scheduler's error for each unschedulable replacement, by task ID.
    unplaced: BTreeMap<String, String>,
}

impl Forecast {
    /// Schedules `successors`, the replacements for the tasks on the node `drained`.
    pub(crate) fn new(
        view: &ReadTx,
        drained: &Node,
        successors: &[Task],
    ) -> Result<Forecast, StoreError> {
        let now = Instant::now();
        let mut state = State::default();
        state.volumes = Homes::read(view)?;
        state.nodes.reservations = Reservations::read(view)?;

        // Assume that the drained node has detached its cluster volumes.
        for mut volume in view.find::<Volume>(By::All)? {
            let attachments = &mut Arc::make_mut(&mut volume).publish_status;
            attachments.retain(|status| status.node_id != drained.id);
            state.nodes.reservations.observe_volume(&volume);
        }

        view.each::<Node>(By::All, |node| {
            state.observe_node(node);
        })?;
        let mut node = drained.clone();
        let spec = node.spec.get_or_insert_default();
        spec.set_availability(Availability::Drain);
        state.observe_node(&Arc::new(node));

        // Reading all tasks takes seconds in a large cluster. Skip that unless a placement depends
        // on the other tasks, for example through a resource reservation or a host port.
        if successors
            .iter()
            .any(|task| Requirements::of(task).depends_on_usage())
        {
            let holds_room =
                |desired, observed| desired <= COMPLETE && (ASSIGNED..=RUNNING).contains(&observed);
            view.each_task_in_states(holds_room, |task| {
                if task.node_id != drained.id {
                    state.observe_task(task, now);
                }
            })?;
        }

        let mut unplaced = BTreeMap::new();
        for task in successors {
            if let Some(service) = view.get::<Service>(&task.service_id)? {
                state.observe_service(&service);
            }
            state.observe_task(task, now);
            unplaced.insert(task.id.clone(), "no suitable node".to_owned());
        }

        let mut forecast = Forecast { state, unplaced };
        forecast.place();
        Ok(forecast)
    }

    /// Returns the scheduler's error for each unschedulable replacement, by task ID.
    pub(crate) fn unplaced(&self) -> &BTreeMap<String, String> {
        &self.unplaced
    }

    /// Marks these nodes as ready and active in the model. Returns the task ID and node ID of each
    /// replacement that becomes schedulable as a result.
    pub(crate) fn bring_back(&mut self, nodes: &[Arc<Node>]) -> Vec<(String, String)> {
        for node in nodes {
            let mut node = Node::clone(node);
            let status = node.status.get_or_insert_default();
            status.set_state(node_status::State::Ready);
            let spec = node.spec.get_or_insert_default();
            spec.set_availability(Availability::Active);
            self.state.observe_node(&Arc::new(node));
        }
        self.place()
    }

    /// Runs the scheduler until it places no more tasks. Returns the task ID and node ID of each
    /// placement.
    fn place(&mut self) -> Vec<(String, String)> {
        let mut placed = Vec::new();
        loop {
            let unplaced_before = self.unplaced.len();
            let (decisions, _) = self.state.pass(Instant::now());
            for decision in decisions {
                let task_id = decision.task_id.to_string();
                match decision.kind {
                    DecisionKind::Assign(placement) => {
                        self.unplaced.remove(&task_id);
                        placed.push((task_id, placement.node_id.to_string()));
                    }
                    DecisionKind::KeepPending { reason, .. } => {
                        self.unplaced
                            .entry(task_id)
                            .and_modify(|error| *error = reason);
                    }
                    _ => {}
                }
            }

            if self.unplaced.len() == unplaced_before {
                return placed;
            }
        }
    }
}
