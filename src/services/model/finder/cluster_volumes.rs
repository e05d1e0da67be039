//! The reasons why a task waits for a cluster volume, and their remedies.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Found;
use crate::api::constraint::Constraint;
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task;
use crate::api::types::volume_publish_status::State;
use crate::api::types::{Node, Service, Task, Volume};
use crate::services::model::csi::claims::{self, Cause, Claim, Obstacle, User};
use crate::services::model::csi::{owners, state, stored};
use crate::services::model::facts::Succession;
use crate::services::model::remedy::{NodeRef, Remedy};
use crate::services::model::volumes::decision::Decision;
use crate::services::model::wait;
use crate::storage::{By, ReadTx, StoreError};

/// Returns a volume of an assigned task that is not attached to its node yet. The dispatcher
/// withholds the task until all its volumes are attached.
fn awaited_volume(view: &ReadTx, task: &Task) -> Result<Option<Arc<Volume>>, StoreError> {
    for attachment in &task.volumes {
        if let Some(volume) = view.get::<Volume>(&attachment.id)?
            && !state::is_in_state(&volume, &task.node_id, State::Published)
        {
            return Ok(Some(volume));
        }
    }
    Ok(None)
}

/// Explains why a task that has a node still waits for a cluster volume, if it does.
pub(super) fn of_assigned(view: &ReadTx, task: &Task) -> Result<Option<Found>, StoreError> {
    let Some(volume) = awaited_volume(view, task)? else {
        return Ok(None);
    };

    // A node that may have a stale mount must unmount the volume before it is attached again.
    if state::is_in_state(&volume, &task.node_id, State::PendingNodeUnpublish)
        && let Some(node) = view.get::<Node>(&task.node_id)?
    {
        let volume = name_of(&volume).to_owned();
        let node = NodeRef::from(&*node);
        let why = format!("{} must first unmount it", node.name);
        let read_log = Remedy::ReadEngineLog { node: node.clone() };
        let release = Remedy::ReleaseClusterVolume {
            volume: volume.clone(),
            node,
        };
        return Ok(Some(waits_for(&volume, why, vec![read_log, release])));
    }

    let why = match state::status(&volume, &task.node_id) {
        Some(status) if !status.message.is_empty() => status.message.clone(),
        _ => {
            let node = view.get::<Node>(&task.node_id)?;
            let name = node.map_or(task.node_id.clone(), |node| node_display_name(&node));
            format!("it is being attached to {name}")
        }
    };
    Ok(Some(waits_for(
        name_of(&volume),
        why,
        repair_driver(&volume),
    )))
}

/// Explains why a cluster volume makes a task unschedulable. Returns `None` if the cause lies with
/// the nodes, such as a missing driver, which the placement filters explain. `decision` has the
/// nodes that the task's local volumes allow.
pub(super) fn of_pending(
    view: &ReadTx,
    task: &Task,
    decision: &Decision,
) -> Result<Option<Found>, StoreError> {
    let claims = claims::of_task(task);
    if claims.is_empty() {
        return Ok(None);
    }

    let mut nodes = permitted_nodes(view, task)?;
    nodes.retain(|node| decision.allows(&node.id));
    for claim in &claims {
        // A replica that already owns a volume of the group waits for exactly that volume.
        let named = owners::own_member(view, claim, &claims)?.map(|own| Claim {
            source: name_of(&own).to_owned(),
            ..claim.clone()
        });
        let claim = named.as_ref().unwrap_or(claim);

        let candidates = claims::candidates(view, claim)?;
        if candidates.is_empty() {
            return Ok(Some(of_missing(claim)));
        }
        if let Some(wait) = closest_candidate(view, task, claim, candidates, &nodes)?
            && let Some(diagnosis) = wait.diagnose(view)?
        {
            return Ok(Some(diagnosis));
        }
    }
    Ok(None)
}

fn waits_for(volume: &str, why: String, remedies: Vec<Remedy>) -> Found {
    let cause = wait::Cause::ClusterVolume {
        volume: volume.to_owned(),
        why,
        is_on_down_node: matches!(remedies.first(), Some(Remedy::StartNode { .. })),
    };
    (cause, remedies)
}

fn of_missing(claim: &Claim) -> Found {
    let why = Obstacle::without_candidate(Cause::Missing, claim).why(None);
    waits_for(&claim.source, why, vec![create(claim)])
}

/// Returns the remedy for a claim that no volume matches.
pub(crate) fn create(claim: &Claim) -> Remedy {
    match claim.group() {
        Some(group) => Remedy::AddToGroup {
            group: group.to_owned(),
        },
        None => Remedy::CreateVolume {
            volume: claim.source.clone(),
        },
    }
}

/// Suggests reusing a volume of the claim's group that is still reserved for a removed service.
fn take_over(view: &ReadTx, claim: &Claim) -> Result<Option<Remedy>, StoreError> {
    for volume in claims::candidates(view, claim)? {
        let owner = stored::get(view, &volume.id)?.owner;
        if let Some(service) = owners::service_of(&owner)
            && view
                .find::<Service>(By::Name(service.to_owned()))?
                .is_empty()
        {
            return Ok(Some(Remedy::TakeOverMember {
                volume: name_of(&volume).to_owned(),
                service: service.to_owned(),
            }));
        }
    }
    Ok(None)
}

/// Returns the nodes that take tasks and meet the task's constraints.
fn permitted_nodes(view: &ReadTx, task: &Task) -> Result<Vec<Arc<Node>>, StoreError> {
    if !task.node_id.is_empty() {
        return Ok(view.get::<Node>(&task.node_id)?.into_iter().collect());
    }

    let constraints: Vec<Constraint> = task
        .spec()
        .placement()
        .constraints
        .iter()
        .filter_map(|text| Constraint::parse(text).ok())
        .collect();
    let mut nodes = view.find::<Node>(By::All)?;
    nodes.retain(|node| {
        !(task::is_down(node) || task::is_drained(node) || task::is_paused(node))
            && constraints
                .iter()
                .all(|constraint| constraint.matches(node))
    });
    Ok(nodes)
}

/// A volume that cannot serve a claim.
struct Candidate<'a> {
    claim: &'a Claim,
    volume: Arc<Volume>,
    obstacle: Obstacle,
    /// The node on which the volume is attached or in use, if that is why it is unavailable.
    holder: Option<Arc<Node>>,
}

impl Candidate<'_> {
    fn is_stranded(&self) -> bool {
        self.holder.as_deref().is_some_and(task::is_down)
    }

    /// Returns the sort key that picks the volume to report, in the scheduler's order. In a group,
    /// a volume on a down node comes first, because the other volumes are in use by their tasks.
    fn rank(&self) -> (bool, (bool, Cause)) {
        (!self.is_stranded(), self.obstacle.cause.rank_in_group())
    }

    fn diagnose(&self, view: &ReadTx) -> Result<Option<Found>, StoreError> {
        let name = name_of(&self.volume).to_owned();
        let mut obstacle = self.obstacle.clone();
        let remedies = match (obstacle.cause, &self.holder) {
            (Cause::Missing | Cause::Deleting, _) => vec![create(self.claim)],
            (Cause::Taken, _) => {
                let mut remedies = vec![create(self.claim)];
                remedies.extend(take_over(view, self.claim)?);
                remedies
            }
            (Cause::NotCreated, _) => repair_driver(&self.volume),
            (Cause::Drained | Cause::Paused, _) => vec![Remedy::ActivateVolume { volume: name }],
            (Cause::ReadOnly, _) => vec![Remedy::MountReadOnly { volume: name }],
            (Cause::Attached | Cause::InUse, Some(node)) => self.free_from(view, node)?,
            // The node was removed, so only the detach remains.
            (Cause::Attached | Cause::InUse, None) => {
                obstacle.node_id = "a removed node".to_owned();
                repair_driver(&self.volume)
            }
            (Cause::Limit | Cause::Topology | Cause::NoDriver, _) => return Ok(None),
        };

        let why = obstacle.why(self.holder.as_deref());
        Ok(Some(waits_for(&obstacle.volume, why, remedies)))
    }

    /// Returns the ways to get the volume away from the node or the task that has it.
    fn free_from(&self, view: &ReadTx, holder: &Node) -> Result<Vec<Remedy>, StoreError> {
        let volume = name_of(&self.volume).to_owned();
        let node = NodeRef::from(holder);
        let state = state::status(&self.volume, &holder.id).map(|status| status.state());
        let release = Remedy::ReleaseClusterVolume {
            volume: volume.clone(),
            node: node.clone(),
        };

        // The remedy depends on who must act: the driver, the node, or a task that uses the volume.
        if state == Some(State::PendingUnpublish) {
            return Ok(repair_driver(&self.volume));
        }
        if task::is_down(holder) {
            let start = Remedy::StartNode { node: node.clone() };
            return Ok(vec![start, Remedy::RemoveNode { node }, release]);
        }
        if state == Some(State::PendingNodeUnpublish) {
            return Ok(vec![Remedy::ReadEngineLog { node }, release]);
        }

        let mut users = state::holders(view, &self.volume)?;
        users.retain(|user| user.node_id == holder.id && task::is_runnable(user));
        Ok(vec![match users.first() {
            None => Remedy::ReadEngineLog { node },
            Some(_) if self.claim.group().is_some() => create(self.claim),
            Some(user) => Remedy::StopRival {
                task: short_task_name(user),
                volume,
            },
        }])
    }
}

/// Returns the volume that comes closest to satisfying the claim, with its obstacle. Returns `None`
/// if some candidate can satisfy the claim on one of `nodes`.
fn closest_candidate<'a>(
    view: &ReadTx,
    task: &Task,
    claim: &'a Claim,
    candidates: Vec<Arc<Volume>>,
    nodes: &[Arc<Node>],
) -> Result<Option<Candidate<'a>>, StoreError> {
    let mut waits = Vec::new();
    for volume in candidates {
        let record = stored::get(view, &volume.id)?;
        if owners::is_taken(&volume, &record.owner, claim) {
            waits.push(Candidate {
                claim,
                volume,
                obstacle: Obstacle::without_candidate(Cause::Taken, claim),
                holder: None,
            });
            continue;
        }

        let holders = state::holders(view, &volume)?;
        // The task's own predecessor is no obstacle: it is stopped once nothing else is in the way.
        let old_id = Succession::of(task).map(|link| link.predecessor_id);
        let is_held_for_task = matches!(holders.as_slice(), [only]
            if task::is_runnable(only) && old_id.as_deref() == Some(&only.id));

        let users: Vec<_> = holders
            .iter()
            .map(|task| User::of(task, &volume.id))
            .collect();
        let refusals = nodes
            .iter()
            .map(|node| claims::check(&volume, users.iter(), claim.is_writer, node).err());
        // Report the volume only if no node can mount it. A node that can yields `None`, which
        // sorts first.
        let Some(refusal @ (_, holder_id)) = refusals.min().flatten() else {
            return Ok(None);
        };
        if is_held_for_task && matches!(refusal.0, Cause::Attached | Cause::InUse) {
            return Ok(None);
        }

        let obstacle = Obstacle::new(&volume, refusal, &record.error);
        let holder = holder_id.map_or(Ok(None), |id| view.get(id))?;
        waits.push(Candidate {
            claim,
            volume,
            obstacle,
            holder,
        });
    }
    Ok(waits.into_iter().min_by_key(Candidate::rank))
}

/// Returns the remedies for a call to the volume's driver that fails or hangs.
pub(crate) fn repair_driver(volume: &Volume) -> Vec<Remedy> {
    let driver = volume.spec().driver().name.clone();
    let mut remedies = vec![Remedy::RepairDriver { driver }];

    let mut statuses = volume.publish_status.iter();
    let Some(failed) = statuses.find(|status| !status.message.is_empty()) else {
        return remedies;
    };
    let id = failed.node_id.clone();

    // The call may have failed because the node is outside the volume's zone.
    let keys: BTreeSet<_> = volume
        .volume_info()
        .accessible_topology
        .iter()
        .flat_map(|topology| topology.segments.keys().cloned())
        .collect();
    if !keys.is_empty() {
        remedies.push(Remedy::LabelTopology {
            id: id.clone(),
            keys: keys.into_iter().collect(),
        });
    }

    if state::has_detach_failed(failed) {
        let volume = name_of(volume).to_owned();
        remedies.extend([Remedy::UnmountDisk, Remedy::SkipDetach { volume, id }]);
    } else {
        remedies.push(Remedy::FollowDisk);
    }
    remedies
}

fn name_of(volume: &Volume) -> &str {
    &volume.spec().annotations().name
}
