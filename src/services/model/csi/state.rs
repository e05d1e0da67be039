//! The state machine of a cluster volume's attachment to a node (its publish status), and the
//! transitions that components other than the CSI controller make.

use std::sync::Arc;

use super::stored;
use crate::api::admin::ClusterVolumeState;
use crate::api::task::{has_stopped, is_runnable};
use crate::api::types::volume_access_mode::Scope;
use crate::api::types::volume_publish_status::State;
use crate::api::types::{Node, NodeCsiInfo, Secret, Task, Volume, VolumePublishStatus};
use crate::api::versions::former_name;
use crate::services::model::csi::full_name;
use crate::storage::{By, Source, StoreError, Tx};

/// Maximum number of nodes with a stale mount in a volume's record.
const STALE_MOUNTS_MAX: usize = 16;

/// Returns the volume's publish status on a node.
pub(crate) fn status<'a>(volume: &'a Volume, node_id: &str) -> Option<&'a VolumePublishStatus> {
    volume
        .publish_status
        .iter()
        .find(|status| status.node_id == node_id)
}

/// Returns true if the volume has a publish status on the node, and that is in `state`.
pub(crate) fn is_in_state(volume: &Volume, node_id: &str, state: State) -> bool {
    status(volume, node_id).is_some_and(|status| status.state() == state)
}

pub(crate) fn status_mut<'a>(
    volume: &'a mut Volume,
    node_id: &str,
) -> Option<&'a mut VolumePublishStatus> {
    volume
        .publish_status
        .iter_mut()
        .find(|status| status.node_id == node_id)
}

/// Advances a publish status to `state` and clears its error. A status never moves backwards.
pub(crate) fn enter(status: &mut VolumePublishStatus, state: State) {
    if status.state() < state {
        status.set_state(state);
        status.message.clear();
    }
}

/// Returns true if the volume may be attached to only one node at a time.
pub(crate) fn is_single_node(volume: &Volume) -> bool {
    volume.spec().access_mode().scope() == Scope::SingleNode
}

/// Returns true if the plugin has created the volume.
pub(crate) fn is_created(volume: &Volume) -> bool {
    !volume.volume_info().volume_id.is_empty()
}

/// Returns the node's CSI information for a driver, whose name may omit `:latest`.
pub(crate) fn node_info<'a>(node: &'a Node, driver: &str) -> Option<&'a NodeCsiInfo> {
    let driver = full_name(driver);
    let mut reports = node.description().csi_info.iter();
    reports.find(|info| full_name(&info.plugin_name) == driver && !info.node_id.is_empty())
}

/// Returns the current version of a secret that a volume lists. A volume's spec cannot change, and a
/// revoked key would keep it from being mounted or detached.
pub(crate) fn current_secret(
    source: &impl Source,
    id: &str,
) -> Result<Option<Arc<Secret>>, StoreError> {
    let Some(listed) = source.get::<Secret>(id)? else {
        return Ok(None);
    };
    let current = match former_name(&listed.spec().annotations().labels) {
        Some(name) => source.find::<Secret>(By::Name(name.clone()))?.pop(),
        None => None,
    };
    Ok(current.or(Some(listed)))
}

/// Returns true if the task may use the volume, now or later, and so keeps it attached to its node.
/// That lasts until the task has stopped, unless it was told to stop and the volume is already
/// being detached. `claims::check` decides whether the task conflicts with another.
pub(crate) fn holds(task: &Task, volume: &Volume) -> bool {
    let is_on_node = |status: &VolumePublishStatus| status.state() < State::PendingUnpublish;
    task.volumes.iter().any(|used| used.id == volume.id)
        && !has_stopped(task)
        && (is_runnable(task) || status(volume, &task.node_id).is_some_and(is_on_node))
}

/// Returns the tasks that may use the volume now or later, and so keep it attached to their nodes.
pub(crate) fn holders(source: &impl Source, volume: &Volume) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut tasks = source.find::<Task>(By::VolumeAttachment(volume.id.clone()))?;
    tasks.retain(|task| holds(task, volume));
    Ok(tasks)
}

/// The reason why a volume cannot be published on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Blocked {
    NotCreated,
    Deleting,
    /// The volume must first be detached from this node.
    Leaving,
    /// A single-node volume must first be detached from the node with this ID.
    Elsewhere(String),
}

/// Checks that the volume's state allows attaching it to the node. The volume's availability and
/// sharing mode are not checked.
pub(crate) fn can_publish(volume: &Volume, node_id: &str) -> Result<(), Blocked> {
    if volume.pending_delete {
        return Err(Blocked::Deleting);
    }
    if !is_created(volume) {
        return Err(Blocked::NotCreated);
    }
    if status(volume, node_id).is_some_and(|status| status.state() > State::Published) {
        return Err(Blocked::Leaving);
    }

    let mut statuses = volume.publish_status.iter();
    if is_single_node(volume)
        && let Some(other) = statuses.find(|status| status.node_id != node_id)
    {
        return Err(Blocked::Elsewhere(other.node_id.clone()));
    }
    Ok(())
}

pub(crate) fn pending_status(node_id: &str) -> VolumePublishStatus {
    VolumePublishStatus {
        node_id: node_id.to_owned(),
        state: State::PendingPublish.into(),
        ..VolumePublishStatus::default()
    }
}

/// Requests the attachment of the volume to a node, unless it has been requested already. A volume
/// stays attached only while a task uses it, so the same transaction must assign that task.
///
/// A node that may have a stale mount is first told to unmount the volume, or its Engine would
/// reuse that mount. The CSI controller then publishes the volume for the task.
pub(crate) fn request_publish(
    tx: &mut Tx,
    mut volume: Volume,
    node: &Node,
) -> Result<(), StoreError> {
    if can_publish(&volume, &node.id).is_err() {
        return Err(StoreError::Rule("the volume is not available on the node"));
    }
    if status(&volume, &node.id).is_some() {
        return Ok(());
    }

    let info = node_info(node, &volume.spec().driver().name);
    let info = info.ok_or(StoreError::Rule("the node lacks the volume's driver"))?;
    let mut record = stored::get(&*tx, &volume.id)?;
    record
        .csi_node_ids
        .insert(node.id.clone(), info.node_id.clone());

    let mut status = pending_status(&node.id);
    if may_have_stale_mount(&volume, &record, &node.id) {
        enter(&mut status, State::PendingNodeUnpublish);
    }

    tx.put_record(&record, &volume.id)?;
    volume.publish_status.push(status);
    tx.update(volume).map(drop)
}

/// Returns true if the node may still have the volume mounted from an earlier use. Such a mount has
/// cached the old contents of the disk, and would overwrite what other nodes have written since.
///
/// An earlier manager may have left a mount on any node, without a record. That matters only for a
/// single-node volume, since the others are made to be mounted on several nodes at once.
fn may_have_stale_mount(volume: &Volume, record: &ClusterVolumeState, node_id: &str) -> bool {
    record.stale_mount_node_ids.iter().any(|id| id == node_id)
        || (!record.is_always_unstaged && is_single_node(volume))
}

/// Applies a node's report that it has unmounted a volume. Ignores an unsolicited report.
pub(crate) fn confirm_unpublished(
    tx: &mut Tx,
    volume_id: &str,
    node_id: &str,
) -> Result<(), StoreError> {
    let Some(volume) = tx.get::<Volume>(volume_id)? else {
        return Ok(());
    };
    if !is_in_state(&volume, node_id, State::PendingNodeUnpublish) {
        return Ok(());
    }

    let mut record = stored::get(&*tx, volume_id)?;
    if record.stale_mount_node_ids.iter().any(|id| id == node_id) {
        record.stale_mount_node_ids.retain(|id| id != node_id);
        tx.put_record(&record, volume_id)?;
    }
    begin_detach(tx, Arc::unwrap_or_clone(volume), node_id)
}

/// Force-detaches the volume from a node, without waiting for the node to unmount it. The node's
/// tasks that use the volume must have been told to stop, or it is attached there again.
pub(crate) fn release(tx: &mut Tx, volume: Volume, node_id: &str) -> Result<(), StoreError> {
    if let Some(status) = status(&volume, node_id) {
        let mut record = stored::get(&*tx, &volume.id)?;
        note_stale_mount(&mut record, status);
        if was_sent(status) {
            record.released_node_ids.push(node_id.to_owned());
        }
        tx.put_record(&record, &volume.id)?;
    }
    begin_detach(tx, volume, node_id)
}

/// Returns true if the driver has failed to detach the volume from the node of this status.
pub(crate) fn has_detach_failed(status: &VolumePublishStatus) -> bool {
    status.state() == State::PendingUnpublish && !status.message.is_empty()
}

/// Completes a pending detach by removing the node's publish status. A status in any other state
/// belongs to a later attachment, and stays.
pub(crate) fn end_detach(volume: &mut Volume, record: &mut ClusterVolumeState, node_id: &str) {
    if is_in_state(volume, node_id, State::PendingUnpublish) {
        volume
            .publish_status
            .retain(|status| status.node_id != node_id);
        record.csi_node_ids.remove(node_id);
        record.released_node_ids.retain(|id| id != node_id);
    }
}

/// Completes a pending detach without calling the driver. A driver that has refused to attach a
/// disk, as to a node in another zone, may refuse forever to detach it from there.
pub(crate) fn skip_detach(
    tx: &mut Tx,
    mut volume: Volume,
    node_id: &str,
) -> Result<(), StoreError> {
    let mut record = stored::get(&*tx, &volume.id)?;
    end_detach(&mut volume, &mut record, node_id);
    tx.put_record(&record, &volume.id)?;
    tx.update(volume).map(drop)
}

/// Returns true if a node from which the volume was force-detached can now unmount it, because its
/// agent has reported the end of every task that used the volume there.
pub(crate) fn can_unmount_released(
    source: &impl Source,
    volume_id: &str,
    node_id: &str,
) -> Result<bool, StoreError> {
    let released = stored::get(source, volume_id)?.released_node_ids;
    if !released.iter().any(|id| id == node_id) {
        return Ok(false);
    }
    let tasks = source.find::<Task>(By::VolumeAttachment(volume_id.to_owned()))?;
    let mut on_node = tasks.iter().filter(|task| task.node_id == node_id);
    Ok(on_node.all(|task| has_stopped(task)))
}

/// Returns true if the node may have mounted the volume, and the detach has not begun.
fn was_sent(status: &VolumePublishStatus) -> bool {
    [State::Published, State::PendingNodeUnpublish].contains(&status.state())
}

/// Records that a node may be left with a stale mount, because the volume is about to be detached
/// without an unmount.
pub(crate) fn note_stale_mount(record: &mut ClusterVolumeState, status: &VolumePublishStatus) {
    let ids = &mut record.stale_mount_node_ids;
    if was_sent(status) && !ids.contains(&status.node_id) {
        ids.push(status.node_id.clone());
        if ids.len() > STALE_MOUNTS_MAX {
            ids.remove(0);
        }
    }
}

fn begin_detach(tx: &mut Tx, mut volume: Volume, node_id: &str) -> Result<(), StoreError> {
    let Some(status) = status_mut(&mut volume, node_id) else {
        return Ok(());
    };
    enter(status, State::PendingUnpublish);
    tx.update(volume).map(drop)
}

/// Deletes a volume's object and record. Its disk and attachments are left as they are.
pub(crate) fn delete(tx: &mut Tx, volume_id: &str) -> Result<(), StoreError> {
    tx.delete::<Volume>(volume_id)?;
    tx.delete_record::<ClusterVolumeState>(volume_id)
}
