//! The cluster mounts of a task, and the conditions under which a volume can serve one on a node.
//!
//! The scheduler checks them against its [model](super::reservations) when it chooses a node, and
//! against the store in the transaction that assigns the task.

use std::sync::Arc;

use super::state::{self, Blocked};
use crate::api::naming::node_display_name;
use crate::api::task;
use crate::api::types::volume_access_mode::Sharing;
use crate::api::types::volume_publish_status::State;
use crate::api::types::volume_spec::VolumeAvailability;
use crate::api::types::{
    Node, NodeCsiInfo, Task, TaskSpec, Topology, Volume, VolumeAttachment, VolumePublishStatus,
    mount,
};
use crate::services::model::csi::full_name;
use crate::storage::{By, Source, StoreError, Tx};

/// The beginning of a mount's source that names a group instead of a volume.
pub(crate) const GROUP_PREFIX: &str = "group:";

/// A mount of a cluster volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    pub source: String,
    pub target: String,
    pub is_writer: bool,
    /// For a mount of a group, the name of the replica, such as `db.1`, which can come to
    /// [own](super::owners) one of the group's volumes.
    pub replica: Option<String>,
}

impl Claim {
    /// Returns the name of the volume group, if the mount's source has the form `group:NAME`.
    pub(crate) fn group(&self) -> Option<&str> {
        self.source.strip_prefix(GROUP_PREFIX)
    }
}

/// Returns a spec's cluster mounts, in order.
pub(crate) fn claims(spec: &TaskSpec) -> Vec<Claim> {
    spec.container()
        .mounts
        .iter()
        .filter(|mount| mount.r#type() == mount::Type::Cluster)
        .map(|mount| Claim {
            source: mount.source.clone(),
            target: mount.target.clone(),
            is_writer: !mount.readonly,
            replica: None,
        })
        .collect()
}

/// Returns a task's mounts of cluster volumes, in order. A mount of a volume group also gets the
/// name of the task's replica, unless the task belongs to a job.
pub(crate) fn of_task(task: &Task) -> Vec<Claim> {
    let mut claims = claims(task.spec());
    let service = &task.service_annotations().name;
    if task.job_iteration.is_none() && !service.is_empty() {
        for claim in claims.iter_mut().filter(|claim| claim.group().is_some()) {
            claim.replica = Some(match task.slot {
                0 => format!("{service}.{}", task.node_id),
                slot => format!("{service}.{slot}"),
            });
        }
    }
    claims
}

/// Returns the volume that a claim names, or the members of its group.
pub(crate) fn candidates(
    source: &impl Source,
    claim: &Claim,
) -> Result<Vec<Arc<Volume>>, StoreError> {
    source.find::<Volume>(match claim.group() {
        Some(group) => By::VolumeGroup(group.to_owned()),
        None => By::Name(claim.source.clone()),
    })
}

/// The reason why a volume cannot serve a claim on a node. If nodes have different ones,
/// the first in this order is reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// No volume has the name, or the group has no members.
    #[default]
    Missing,
    NotCreated,
    Drained,
    Paused,
    /// The claim writes, and the volume's sharing is `readonly`.
    ReadOnly,
    /// The volume must first be detached from a node.
    Attached,
    /// Another task uses the volume, and the volume's sharing mode forbids this further mount.
    InUse,
    /// The node has as many volumes as the driver allows.
    Limit,
    Topology,
    NoDriver,
    Deleting,
    /// The volume is in a group, and is reserved for another replica.
    Taken,
}

impl Cause {
    /// Returns the sort key that picks which volume's cause to report for a group. Volumes that
    /// other tasks use come last, because they explain the wait least.
    pub(crate) fn rank_in_group(self) -> (bool, Cause) {
        (matches!(self, Cause::InUse | Cause::Taken), self)
    }
}

/// The reason why a task cannot mount a cluster volume, with the volume and node concerned.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Obstacle {
    pub cause: Cause,
    /// The volume's name. If no volume exists for the mount, or all belong to other replicas, this
    /// is the mount's source as written in the spec.
    pub volume: String,
    /// For [`Cause::Attached`] and [`Cause::InUse`], the node that has the volume.
    pub node_id: String,
    /// The name of the CSI driver if the node lacks it. Otherwise the last error of the driver call
    /// that the task waits for, if any.
    pub detail: String,
}

impl Obstacle {
    /// Describes why a volume cannot serve a claim. `create_error` is the error in its record.
    pub(crate) fn new(
        volume: &Volume,
        (cause, node_id): Refusal<'_>,
        create_error: &str,
    ) -> Obstacle {
        let status = node_id.and_then(|node_id| state::status(volume, node_id));
        let detail = match (cause, status) {
            (Cause::NotCreated, _) => create_error.to_owned(),
            (Cause::NoDriver, _) => full_name(&volume.spec().driver().name).into_owned(),
            (Cause::Attached, Some(status)) => status.message.clone(),
            _ => String::new(),
        };
        Obstacle {
            cause,
            volume: volume.spec().annotations().name.clone(),
            node_id: node_id.unwrap_or_default().to_owned(),
            detail,
        }
    }

    /// Builds the reason for a mount whose volumes do not exist, or all belong to other replicas.
    pub(crate) fn without_candidate(cause: Cause, claim: &Claim) -> Obstacle {
        Obstacle {
            cause,
            volume: claim.source.clone(),
            ..Obstacle::default()
        }
    }

    /// Returns the status error of a task that waits for a volume. `node` is the node on which the
    /// volume is attached or in use.
    pub(crate) fn describe(&self, node: Option<&Node>) -> String {
        format!("waiting for volume {} ({})", self.volume, self.why(node))
    }

    /// Says why the volume cannot be mounted, in a clause such as "it is being created".
    pub(crate) fn why(&self, node: Option<&Node>) -> String {
        let place = match node {
            Some(node) if task::is_down(node) => {
                format!("{}, which is down", node_display_name(node))
            }
            Some(node) => node_display_name(node),
            None => self.node_id.clone(),
        };

        match self.cause {
            Cause::NotCreated | Cause::Attached if !self.detail.is_empty() => self.detail.clone(),
            Cause::Missing if self.volume.starts_with(GROUP_PREFIX) => {
                "the group has no volumes".to_owned()
            }
            Cause::Missing => "it does not exist".to_owned(),
            Cause::NotCreated => "it is being created".to_owned(),
            Cause::Drained => "it is drained".to_owned(),
            Cause::Paused => "it is paused".to_owned(),
            Cause::ReadOnly => "it can only be mounted read-only".to_owned(),
            Cause::Attached => format!("it is attached to {place}"),
            Cause::InUse => format!("it is in use on {place}"),
            Cause::Limit => "suitable nodes are at the driver's limit of volumes".to_owned(),
            Cause::Topology => "it is not accessible from a suitable node".to_owned(),
            Cause::NoDriver => format!("suitable nodes lack the plugin {}", self.detail),
            Cause::Deleting => "it is being removed".to_owned(),
            Cause::Taken => "its volumes belong to other replicas".to_owned(),
        }
    }
}

/// A use of a volume by a task that is placed and has not stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct User {
    pub node_id: Arc<str>,
    pub is_writer: bool,
    pub is_runnable: bool,
}

impl User {
    pub(crate) fn of(task: &Task, volume_id: &str) -> User {
        let is_read_only = |attachment: &VolumeAttachment| {
            let mut mounts = task.spec().container().mounts.iter();
            mounts.any(|mount| mount.target == attachment.target && mount.readonly)
        };
        let mut attachments = task
            .volumes
            .iter()
            .filter(|attachment| attachment.id == volume_id);
        User {
            node_id: task.node_id.as_str().into(),
            is_writer: !attachments.all(is_read_only),
            is_runnable: task::is_runnable(task),
        }
    }

    /// Returns true if this task could use the volume at the same time as a new task on `node`.
    /// That ends once the task was told to stop and the volume has been detached from its node.
    /// [`state::holds`] ends earlier, when the detach begins, although the task can still write.
    fn counts_on(&self, node: &Node, volume: &Volume) -> bool {
        self.is_runnable
            || *self.node_id == node.id
            || state::status(volume, &self.node_id).is_some()
    }
}

/// The reason why a volume cannot be mounted and, if it is attached or in use, the ID of the node
/// where it is.
pub(crate) type Refusal<'a> = (Cause, Option<&'a str>);

/// Checks whether a volume can serve one more mount on a node, ignoring the node's limit on
/// attached volumes. Returns the node's CSI information for the volume's driver.
pub(crate) fn check<'a, 'n>(
    volume: &'a Volume,
    users: impl Iterator<Item = &'a User> + Clone,
    is_writer: bool,
    node: &'n Node,
) -> Result<&'n NodeCsiInfo, Refusal<'a>> {
    if let Some(cause) = unavailable_reason(volume, is_writer) {
        return Err((cause, None));
    }

    // The node must have the volume's driver, and lie within the volume's topology.
    let info = state::node_info(node, &volume.spec().driver().name);
    let info = info.ok_or((Cause::NoDriver, None))?;
    if !is_accessible(volume, node, info) {
        return Err((Cause::Topology, None));
    }

    // An unshared volume allows no other task, and a one-writer volume no other writer.
    if is_exclusive(volume, is_writer) {
        let is_unshared = volume.spec().access_mode().sharing() == Sharing::None;
        let mut rivals = users.clone().filter(|user| is_unshared || user.is_writer);
        if let Some(rival) = rivals.find(|user| user.counts_on(node, volume)) {
            return Err((Cause::InUse, Some(&rival.node_id)));
        }
    }

    // The volume may first have to be detached, from this node or from another.
    if let Err(blocked) = state::can_publish(volume, &node.id) {
        let holder = match &blocked {
            Blocked::Elsewhere(node_id) => node_id,
            _ => &node.id,
        };
        let holder = state::status(volume, holder).map(|status| status.node_id.as_str());
        return Err((Cause::Attached, holder));
    }

    // A single-node volume may also be promised to a task on another node. Until that placement is
    // committed, the volume's attachments do not show it.
    if state::is_single_node(volume)
        && let Some(user) = users
            .filter(|user| user.is_runnable)
            .find(|user| *user.node_id != node.id)
    {
        return Err((Cause::Attached, Some(&user.node_id)));
    }
    Ok(info)
}

/// Returns the reason why the volume cannot serve such a mount on any node.
fn unavailable_reason(volume: &Volume, is_writer: bool) -> Option<Cause> {
    if volume.pending_delete {
        return Some(Cause::Deleting);
    }

    let spec = volume.spec();
    match spec.availability() {
        VolumeAvailability::Drain => Some(Cause::Drained),
        VolumeAvailability::Pause => Some(Cause::Paused),
        VolumeAvailability::Active if !state::is_created(volume) => Some(Cause::NotCreated),
        VolumeAvailability::Active => {
            let is_read_only = spec.access_mode().sharing() == Sharing::ReadOnly;
            (is_writer && is_read_only).then_some(Cause::ReadOnly)
        }
    }
}

/// Returns true if the volume's sharing mode can make this mount conflict with other tasks.
pub(crate) fn is_exclusive(volume: &Volume, is_writer: bool) -> bool {
    match volume.spec().access_mode().sharing() {
        Sharing::None => true,
        Sharing::OneWriter => is_writer,
        Sharing::ReadOnly | Sharing::All => false,
    }
}

/// Returns true if the node lies within one of the volume's topologies. An Engine drops the
/// topology that its plugin reports, so a node label can stand for a segment.
fn is_accessible(volume: &Volume, node: &Node, info: &NodeCsiInfo) -> bool {
    let value_of = |key: &str| {
        let reported = info.accessible_topology.as_ref();
        let reported = reported.and_then(|topology| topology.segments.get(key));
        reported.or_else(|| node.spec().annotations().labels.get(key))
    };
    let contains_node = |topology: &Topology| {
        let mut segments = topology.segments.iter();
        segments.all(|(key, value)| value_of(key).is_none_or(|actual| actual == value))
    };
    let topologies = &volume.volume_info().accessible_topology;
    topologies.is_empty() || topologies.iter().any(contains_node)
}

/// Returns true if the volumes that were chosen for `claims` can still serve them on the node.
/// `in_place_of` is the ID of a task on that node that will stop first.
pub(crate) fn can_reserve(
    source: &impl Source,
    claims: &[Claim],
    chosen: &[VolumeAttachment],
    node: &Node,
    in_place_of: Option<&str>,
) -> Result<bool, StoreError> {
    for (claim, attachment) in claims.iter().zip(chosen) {
        let Some(volume) = source.get::<Volume>(&attachment.id)? else {
            return Ok(false);
        };

        // Read the users only if they can conflict. A shared volume can have thousands of tasks.
        let mut users = Vec::new();
        if is_exclusive(&volume, claim.is_writer) {
            let tasks = source.find::<Task>(By::VolumeAttachment(volume.id.clone()))?;
            let others = tasks
                .iter()
                .filter(|task| Some(task.id.as_str()) != in_place_of);
            let live = others.filter(|task| !task::has_stopped(task));
            users.extend(live.map(|task| User::of(task, &volume.id)));
        }

        if check(&volume, users.iter(), claim.is_writer, node).is_err() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the error of a failed attach that a task with these volumes waits for on the node, or
/// an empty string.
pub(crate) fn attach_error(
    source: &impl Source,
    chosen: &[VolumeAttachment],
    node_id: &str,
) -> Result<String, StoreError> {
    for attachment in chosen {
        if let Some(volume) = source.get::<Volume>(&attachment.id)?
            && let Some(status) = state::status(&volume, node_id)
            && has_failed_attach(status)
        {
            return Ok(status.message.clone());
        }
    }
    Ok(String::new())
}

pub(crate) fn has_failed_attach(status: &VolumePublishStatus) -> bool {
    status.state() == State::PendingPublish && !status.message.is_empty()
}

/// Requests the attachment of the volumes of a task that is being assigned to the node.
pub(crate) fn reserve(
    tx: &mut Tx,
    chosen: &[VolumeAttachment],
    node: &Node,
) -> Result<(), StoreError> {
    for attachment in chosen {
        let volume = tx.get::<Volume>(&attachment.id)?;
        let volume = volume.ok_or(StoreError::NotExist)?;
        if state::status(&volume, &node.id).is_none() {
            state::request_publish(tx, Arc::unwrap_or_clone(volume), node)?;
        }
    }
    Ok(())
}
