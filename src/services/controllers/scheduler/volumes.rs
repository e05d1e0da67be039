//! Volume affinity: the nodes on which a task can reach its volumes, given the current state of the
//! nodes. Also builds the error messages of tasks that wait for a volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::placement::SortKeyInputs;
use super::state::State;
use crate::api::naming::describe_volumes;
use crate::api::task;
use crate::api::types::Node;
use crate::services::model::csi::claims::{Cause, Obstacle};
use crate::services::model::filters::nodes::{NodeIndex, Nodes};
use crate::services::model::filters::{Filter, Requirements};
use crate::services::model::volumes::decision::{Decision, Home, list};

/// Maximum number of nodes that are examined for the error of a task that waits for a cluster
/// volume.
const EXAMINED_NODES_MAX: usize = 64;

/// The nodes on which a task's local volumes currently allow it to run.
pub(super) enum Target<'a> {
    /// The task may run on any node. Those with these IDs have one of its volumes, and win a tie.
    Any(&'a [String]),
    /// The task may run on any node but those on which another database has its files in `volume`.
    Without {
        volume: String,
        node_ids: BTreeSet<String>,
    },
    /// The task may run only on the node that has its data.
    Home(&'a Home),
    /// Only the node with this ID, to which an operator has pinned the service with a constraint.
    Pin(&'a str),
    /// The task can run on no node, because of this volume. `reason` is the task's error.
    None { volume: &'a str, reason: String },
}

fn first_volume(homes: &[Home]) -> &str {
    let mut volumes = homes.iter().flat_map(|home| &home.volumes);
    volumes.next().map_or("", String::as_str)
}

pub(super) fn target<'a>(
    state: &State,
    task_id: &str,
    decision: &'a Decision,
    requirements: &Requirements,
    inputs: &SortKeyInputs,
) -> Target<'a> {
    match decision {
        Decision::Anywhere { ties } => match state.volumes.taken_nodes(task_id) {
            Some((volume, node_ids)) => Target::Without { volume, node_ids },
            None => Target::Any(ties),
        },
        Decision::Require(home) => Target::Home(home),
        Decision::Pinned { node_id, leaves } => match state.volumes.taken_nodes(task_id) {
            Some((volume, node_ids)) if node_ids.contains(node_id) => Target::None {
                volume: first_volume(leaves),
                reason: format!(
                    "waiting for volume {volume} (another database has it on the node that its \
                     constraint names)"
                ),
            },
            _ => Target::Pin(node_id),
        },
        Decision::Prefer(homes) => {
            let taken = state.volumes.taken_nodes(task_id);
            let is_free = |home: &&Home| {
                taken
                    .as_ref()
                    .is_none_or(|it| !it.1.contains(&*home.node_id))
            };
            let mut free = homes.iter().filter(is_free);
            let home = free.find(|home| is_available(state, task_id, home, requirements, inputs));
            match (home, taken) {
                (Some(home), _) => Target::Home(home),
                (None, Some((volume, node_ids))) => Target::Without { volume, node_ids },
                (None, None) => Target::Any(&[]),
            }
        }
        Decision::Outdated { home, input } => Target::None {
            volume: input.volumes.first().map_or("", String::as_str),
            reason: format!("waiting for {home} (but it reads {input}); see `swarmctl doctor`"),
        },
        Decision::Conflict(homes) => Target::None {
            volume: first_volume(homes),
            reason: format!("waiting for {} (no node has all of the data)", list(homes)),
        },
        Decision::AwaitHome { service, volume } => Target::None {
            volume,
            reason: format!(
                "waiting for {} (service {service} has not started)",
                describe_volumes(&[volume])
            ),
        },
    }
}

/// Returns true if a task that prefers the node with its data should use that node, now or after a
/// short wait. It waits if the node is reconnecting, or if a cluster volume is not free yet. On a
/// node that lacks room, it waits if any task there is stopping, or if the task being replaced
/// holds that room. A node on which the revision keeps failing is not preferred.
fn is_available(
    state: &State,
    task_id: &str,
    home: &Home,
    requirements: &Requirements,
    inputs: &SortKeyInputs,
) -> bool {
    let Some((index, node)) = find(state, &home.node_id) else {
        return false;
    };
    if inputs.faulty.contains_key(&index) {
        return false;
    }

    match requirements.run_filters(&state.nodes, index, &inputs.service) {
        Some((_, None)) => true,
        Some((_, Some(Filter::Ready))) => unavailable_reason(node).is_none(),
        Some((_, Some(Filter::ClusterVolume))) => {
            let obstacle = obstacle(&state.nodes, index, requirements);
            obstacle.is_some_and(|obstacle| {
                !matches!(
                    obstacle.cause,
                    Cause::Limit | Cause::Topology | Cause::NoDriver
                )
            })
        }
        Some((_, Some(Filter::Resource | Filter::HostPort | Filter::MaxReplicas))) => {
            let old_id = state
                .predecessor_of(task_id)
                .map(|(succession, _)| &*succession.predecessor_id);
            state.stopping_on(index).next().is_some()
                || state
                    .room_without(index, &inputs.service, requirements, old_id)
                    .is_some()
        }
        _ => false,
    }
}

/// Returns the error message for a task whose data is on a node that `filter` rejects.
pub(super) fn waiting_reason(state: &State, home: &Home, filter: Option<Filter>) -> String {
    let cause = match (find(state, &home.node_id), filter) {
        (Some((_, node)), Some(Filter::Ready)) => {
            unavailable_reason(node).unwrap_or("the node is unreachable")
        }
        (Some(_), Some(filter)) => filter.text(),
        _ => "the node was removed",
    };

    let reason = format!("waiting for {home} ({cause})");
    match state.volumes.successor_of(home) {
        Some(new) => format!(
            "{reason}; if the new node of that name has the data: swarmctl node replace {} {}",
            home.node_id, new.id
        ),
        None => reason,
    }
}

/// Returns the error message for a task that would fit on the `rejected` nodes but cannot get its
/// cluster volumes there. Returns `None` if there are no such nodes.
pub(super) fn cluster_waiting_reason(
    nodes: &Nodes,
    rejected: impl Iterator<Item = NodeIndex>,
    requirements: &Requirements,
) -> Option<String> {
    let rejected = rejected.take(EXAMINED_NODES_MAX);
    let obstacle = rejected
        .filter_map(|index| obstacle(nodes, index, requirements))
        .min()?;

    let holder = nodes.find(&obstacle.node_id);
    let holder = holder.and_then(|index| nodes.node_and_info(index));
    Some(obstacle.describe(holder.map(|(node, _)| &**node)))
}

fn obstacle(nodes: &Nodes, index: NodeIndex, requirements: &Requirements) -> Option<Obstacle> {
    let (node, _) = nodes.node_and_info(index)?;
    nodes.reservations.choose(&requirements.claims, node).err()
}

/// Returns true if a node spreads the service as well as the node `best`, which had `best_tasks`
/// tasks of the service when it was chosen.
pub(super) fn is_tied(
    state: &State,
    index: NodeIndex,
    (best, best_tasks): (NodeIndex, u32),
    requirements: &Requirements,
    inputs: &SortKeyInputs,
) -> bool {
    let Some((node, _)) = state.nodes.node_and_info(index) else {
        return false;
    };
    let Some((best, _)) = state.nodes.node_and_info(best) else {
        return false;
    };

    !inputs.faulty.contains_key(&index)
        && state.nodes.service_tasks(&inputs.service, index) <= best_tasks
        && requirements
            .spread
            .iter()
            .all(|label| label.value(node) == label.value(best))
}

fn find<'a>(state: &'a State, node_id: &str) -> Option<(NodeIndex, &'a Arc<Node>)> {
    let index = state.nodes.find(node_id)?;
    Some((index, state.nodes.node_and_info(index)?.0))
}

/// Returns true if an active node is neither ready nor down, as after a leader change.
pub(super) fn is_reconnecting(node: &Node) -> bool {
    !task::is_ready(node) && unavailable_reason(node).is_none()
}

/// Returns why a node accepts no tasks, or `None` if it is available or merely reconnecting.
fn unavailable_reason(node: &Node) -> Option<&'static str> {
    if task::is_down(node) {
        Some("the node is down")
    } else if task::is_drained(node) {
        Some("the node is drained")
    } else {
        task::is_paused(node).then_some("the node is paused")
    }
}
