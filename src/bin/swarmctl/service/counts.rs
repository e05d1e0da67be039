//! Task counts per service. Tasks on down nodes keep their last reported state, but do not count as
//! running.

use std::collections::{HashMap, HashSet};

use crate::{Context, resolve};
use swarm_manager::api::types::*;

/// Running and desired tasks, and those that a job has completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub running: u64,
    pub desired: u64,
    pub completed: u64,
}

/// Returns the IDs of down nodes.
pub async fn down_nodes(context: &mut Context) -> anyhow::Result<HashSet<String>> {
    let nodes = context.control.list_nodes(ListNodesRequest::default());
    let nodes = nodes.await?.into_inner().nodes.into_iter();
    let is_down = |node: &Node| {
        let status = node.status.as_ref();
        status.is_some_and(|status| status.state() == node_status::State::Down)
    };
    Ok(nodes.filter(is_down).map(|node| node.id).collect())
}

/// Returns the counts by service ID, excluding tasks on the nodes in `down`.
pub async fn of(
    context: &mut Context,
    services: Vec<String>,
    down: &HashSet<String>,
) -> anyhow::Result<HashMap<String, Counts>> {
    let request = ListServiceStatusesRequest { services };
    let statuses = context.control.list_service_statuses(request).await?;
    let statuses = statuses.into_inner().statuses.into_iter();
    let mut counts: HashMap<String, Counts> = statuses
        .map(|status| {
            let counts = Counts {
                running: status.running_tasks,
                desired: status.desired_tasks,
                completed: status.completed_tasks,
            };
            (status.service_id, counts)
        })
        .collect();
    if down.is_empty() {
        return Ok(counts);
    }
    let filters = list_tasks_request::Filters {
        node_ids: down.iter().cloned().collect(),
        ..Default::default()
    };
    for task in resolve::tasks(context, filters).await? {
        let status = task.status.as_ref();
        if status.is_some_and(|status| status.state() == TaskState::Running)
            && let Some(counts) = counts.get_mut(&task.service_id)
        {
            counts.running = counts.running.saturating_sub(1);
        }
    }
    Ok(counts)
}
