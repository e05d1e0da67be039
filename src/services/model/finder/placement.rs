//! The remedies for an unschedulable task.

use std::sync::Arc;

use super::usage::usage_of;
use crate::api::constraint::unknown_key_warning;
use crate::api::naming::node_display_name;
use crate::api::types::{Node, Task, TaskSpec};
use crate::services::model::csi::claims::{Cause, Obstacle};
use crate::services::model::filters::nodes::{NodeIndex, Nodes};
use crate::services::model::filters::rejection::Reason;
use crate::services::model::filters::survey::{RejectionGroup, Survey};
use crate::services::model::filters::{Requirements, text};
use crate::services::model::remedy::{NodeRef, Quoted, Remedy, TaskRemedy};
use crate::services::model::volumes::class::writes_to_mount;
use crate::services::model::volumes::spec::Replica;

/// Maximum number of services that are considered for moving away, to make room for a task.
const MOVED_SERVICES_MAX: usize = 16;

fn add(nodes: &mut Nodes, index: NodeIndex, task: &Task) {
    let id: Arc<str> = task.id.as_str().into();
    nodes.add_task(
        index,
        &id,
        &usage_of(task),
        &task.assigned_generic_resources,
    );
    nodes.reservations.observe_task(&id, task);
}

fn fits(nodes: &Nodes, index: NodeIndex, task: &Task, needs: &Requirements) -> bool {
    matches!(
        needs.run_filters(nodes, index, &task.service_id),
        Some((_, None))
    )
}

/// Returns the node to which a task is bound: by its data, its constraints or its mode.
pub(super) fn only_node(nodes: &Nodes, task: &Task, needs: &Requirements) -> Option<Arc<Node>> {
    let all = nodes
        .ranking()
        .filter_map(|index| nodes.node_and_info(index));
    let mut allowed = all.map(|(node, _)| node).filter(|node| {
        (task.node_id.is_empty() || task.node_id == node.id)
            && needs.static_rejection(node).is_none()
    });
    let first = allowed.next()?;
    allowed.next().is_none().then(|| Arc::clone(first))
}

/// Suggests which services of the `holders` to move away so that `task` fits on its node. A service
/// qualifies only if it has no data there, and other nodes have room for its tasks.
pub(super) fn make_room(
    nodes: &Nodes,
    task: &Task,
    node: &Node,
    holders: &[&Arc<Task>],
) -> Option<Remedy> {
    let index = nodes.find(&node.id)?;
    nodes.ranking().find(|other| *other != index)?;
    let needs = Requirements::of(task);

    let mut service_ids: Vec<&str> = Vec::new();
    for holder in holders
        .iter()
        .filter(|holder| holder.service_id != task.service_id && is_movable(holder))
    {
        if service_ids.len() == MOVED_SERVICES_MAX {
            break;
        }
        if !service_ids.contains(&&*holder.service_id) {
            service_ids.push(&holder.service_id);
        }
    }

    // Simulate the moves on a copy of the nodes, one service at a time, until the task fits.
    let is_involved = |id: &str| id == task.service_id || service_ids.contains(&id);
    let mut nodes = nodes.copy(is_involved);
    let mut services = Vec::new();
    for id in &service_ids {
        let tasks: Vec<_> = holders
            .iter()
            .filter(|holder| holder.service_id == *id)
            .copied()
            .collect();
        let Some(moved) = move_away(nodes.copy(is_involved), index, &tasks) else {
            continue;
        };
        nodes = moved;
        services.push(tasks.first()?.service_annotations().name.clone());
        if fits(&nodes, index, task, &needs) {
            let node = NodeRef::from(node);
            return Some(Remedy::MoveAway { services, node });
        }
    }
    None
}

/// Returns true for a task of a replicated service that leaves no data behind when it moves.
fn is_movable(task: &Task) -> bool {
    task.slot != 0
        && task.job_iteration.is_none()
        && !writes_to_mount(task)
        && Replica::of_task(task).is_none()
}

/// Returns the nodes after `tasks` have left the node `from`, if all of them find another.
fn move_away(mut nodes: Nodes, from: NodeIndex, tasks: &[&Arc<Task>]) -> Option<Nodes> {
    for task in tasks {
        let needs = Requirements::of(task);
        let to = nodes
            .ranking()
            .find(|to| *to != from && fits(&nodes, *to, task, &needs))?;
        nodes.remove_task(from, &task.id, &usage_of(task));
        add(&mut nodes, to, task);
    }
    Some(nodes)
}

/// Returns the remedies for the most frequent reasons for which nodes were rejected. `only` is the
/// node to which the task is bound, if it can run on just one.
pub(super) fn remedies(survey: &Survey, spec: &TaskSpec, only: Option<&Node>) -> Vec<Remedy> {
    let groups = survey.rejections.iter().take(text::REASONS_MAX);
    groups
        .filter_map(|group| remedy(group, spec, only))
        .collect()
}

/// Says how to make the rejected nodes suitable. There is no remedy for nodes that lack the task's
/// data, since the task must not run there.
fn remedy(group: &RejectionGroup, spec: &TaskSpec, only: Option<&Node>) -> Option<Remedy> {
    let node = NodeRef::from(&*group.examples.first()?.node);
    Some(Remedy::Task(match &group.reason {
        Reason::Volume(_) => return None,
        Reason::Down | Reason::Unreachable => return Some(Remedy::StartNode { node }),
        Reason::Drained | Reason::Paused => return Some(Remedy::ActivateNode { node }),
        Reason::ClusterVolume(obstacle) => volume_remedy(obstacle, group)?,
        Reason::NoProcessExecutor => TaskRemedy::AddProcessExecutor,
        Reason::NoContainerExecutor => TaskRemedy::AddEngine,
        Reason::Resources(_) => {
            let amounts = text::required_amounts(group);
            match only.map(node_display_name) {
                Some(node) => TaskRemedy::FreeResources { amounts, node },
                None => TaskRemedy::AddResources { amounts },
            }
        }
        Reason::Plugin((_, name)) => TaskRemedy::InstallPlugin {
            plugin: name.clone(),
        },
        Reason::Constraint(position) => {
            let constraint = text::constraint(spec, *position).to_owned();
            if let Some(label) = text::required_label(&constraint) {
                return Some(Remedy::LabelNode { id: node.id, label });
            }
            match unknown_key_warning(&constraint) {
                Some(warning) => TaskRemedy::CorrectConstraint { warning },
                None => TaskRemedy::MeetConstraint { constraint },
            }
        }
        Reason::Platform(..) => TaskRemedy::ChangePlatform,
        Reason::HostPort(used) => TaskRemedy::FreeHostPort {
            port: text::port_text(used),
        },
        Reason::MaxReplicas(_) => TaskRemedy::RaiseReplicasPerNode,
    }))
}

/// Says how to make nodes suitable for a cluster volume. Problems of the volume itself are handled
/// in [`super::cluster_volumes`].
fn volume_remedy(obstacle: &Obstacle, group: &RejectionGroup) -> Option<TaskRemedy> {
    let volume = Quoted(obstacle.volume.clone());
    let plugin = obstacle.detail.clone();
    let outdated = group.examples.iter().find_map(|example| {
        let version = &example.node.description().engine().engine_version;
        lacks_csi(version).then(|| (node_display_name(&example.node), version.clone()))
    });

    Some(match (obstacle.cause, outdated) {
        (Cause::NoDriver, Some((node, version))) => TaskRemedy::UpgradeEngine {
            node,
            version,
            plugin,
        },
        (Cause::NoDriver, None) => TaskRemedy::InstallPlugin { plugin },
        (Cause::Limit, _) => TaskRemedy::SpreadVolumes,
        (Cause::Topology, _) => TaskRemedy::MeetTopology { volume },
        _ => return None,
    })
}

/// Returns true for the versions of Docker Engine that never report a CSI plugin.
fn lacks_csi(engine_version: &str) -> bool {
    let mut numbers = engine_version.split('.').map(str::parse::<u32>);
    let (Some(Ok(major)), Some(Ok(minor))) = (numbers.next(), numbers.next()) else {
        return false;
    };
    (1..23).contains(&major) || ((26, 1)..=(27, 3)).contains(&(major, minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_without_csi_are_recognized() {
        let lacking = ["20.10.24", "26.1.5+dfsg1", "27.3.1"];
        assert!(lacking.into_iter().all(lacks_csi));
        assert!(
            !["26.0.2", "27.4.0", "28.5.2", "dev", ""]
                .into_iter()
                .any(lacks_csi)
        );
    }
}
