//! The assignments of cluster volumes, and the reports that a node has unpublished one.
//!
//! In CSI, a node first *stages* a volume, which mounts the disk on the host. It then *publishes*
//! the volume at the path that containers use. Both must be undone before the disk can move.
//!
//! The dispatcher assigns a volume to a node while the volume is PUBLISHED there. In
//! PENDING_NODE_UNPUBLISH, it sends a removal instead. The removal carries the whole assignment,
//! because an Engine crashes if it gets only the ID. Every new stream of assignments repeats the
//! removal, because an Engine does not unmount a volume that is merely missing from the list.
//!
//! One removal is not enough. When told to remove `v1`, an Engine unpublishes the volume but leaves
//! it staged, so the file system would stay mounted while the next node writes to the disk. An
//! Engine does unstage a volume whose ID it does not know. After the report for `v1`, we therefore
//! send a second removal, for `v1/` (see [`UNSTAGE_SUFFIX`]). That ID is unknown to the Engine, but
//! leads to the same directory. Only the report for `v1/` lets the volume leave the node.
//!
//! A volume can also be [released](state::release) from a node, and then enters PENDING_UNPUBLISH
//! without the node's reports. If that node is still connected, it gets both removals once its
//! tasks have stopped, because a driver may refuse to detach a mounted disk. Its reports do not
//! change the volume's state.

use std::sync::Arc;

use super::active::ActiveTerm;
use super::registry::session::LiveSession;
use crate::api::types::volume_publish_status::State;
use crate::api::types::{Driver, Node, Volume, VolumeAssignment};
use crate::services::model::csi::{full_name, state};
use crate::storage::{ReadTx, StoreError};

pub(super) const UNSTAGE_SUFFIX: &str = "/";

/// The last thing that a stream has told its node to do with a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Publish,
    Unpublish,
    Unstage,
}

/// Returns the first step for a volume on the node, and its assignment. Returns `None` if the node
/// has nothing to do with it. `can_unmount` is the result of [`state::can_unmount_released`].
pub(super) fn assignment(
    volume: &Volume,
    node: &Node,
    can_unmount: bool,
) -> Option<(Step, VolumeAssignment)> {
    let status = state::status(volume, &node.id)?;
    let step = match status.state() {
        State::Published => Step::Publish,
        State::PendingNodeUnpublish => Step::Unpublish,
        State::PendingUnpublish if can_unmount => Step::Unpublish,
        State::PendingPublish | State::PendingUnpublish => return None,
    };
    let spec = volume.spec();
    let info = volume.volume_info();

    // Spell the driver's name as the node does. For `csi` instead of `csi:latest`, an Engine would
    // create a second client of the plugin, and a new client skips staging.
    let name = match state::node_info(node, &spec.driver().name) {
        Some(reported) => reported.plugin_name.clone(),
        None => full_name(&spec.driver().name).into_owned(),
    };

    let assignment = VolumeAssignment {
        id: volume.id.clone(),
        volume_id: info.volume_id.clone(),
        driver: Some(Driver {
            name,
            options: spec.driver().options.clone(),
        }),
        volume_context: info.volume_context.clone(),
        publish_context: status.publish_context.clone(),
        access_mode: Some(spec.access_mode().clone()),
        secrets: spec.secrets.clone(),
    };
    Some((step, assignment))
}

/// Handles a node's report that it has unpublished the volume with `reported_id`. Ignores the
/// report if the node is not supposed to give up that volume.
pub(super) fn report(
    active: &ActiveTerm,
    session: &LiveSession,
    reported_id: &str,
) -> Result<(), StoreError> {
    let unstaged_id = reported_id.strip_suffix(UNSTAGE_SUFFIX);
    let id = unstaged_id.unwrap_or(reported_id);
    let view = active.store.view(ReadTx::clone);
    let Some(volume) = view.get::<Volume>(id)? else {
        return Ok(());
    };

    let is_awaited = state::is_in_state(&volume, &session.node_id, State::PendingNodeUnpublish);
    if !is_awaited && !state::can_unmount_released(&view, id, &session.node_id)? {
        return Ok(());
    }

    // The first of the two removals is confirmed. This wakes the assignments stream to send the
    // second, which unstages the volume.
    let unpublished = &session.unpublished;
    if unstaged_id.is_none() {
        unpublished.send_if_modified(|ids| ids.insert(id.to_owned()));
        return Ok(());
    }

    // A report for `v1/` counts only after one for `v1`. Otherwise it is a late answer to an
    // earlier stream, and the current stream has started again with the first removal.
    let is_finished = unpublished.send_if_modified(|ids| ids.remove(id));
    if is_finished && is_awaited {
        let node_id = Arc::clone(&session.node_id);
        active.writer.confirm_unpublished(node_id, id.to_owned());
    }
    Ok(())
}
