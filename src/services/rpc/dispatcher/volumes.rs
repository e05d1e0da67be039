//! The assignments of cluster volumes, and the reports that a node has unpublished one.
//!
//! A volume is sent while it is PUBLISHED on the node, and removed once it is
//! PENDING_NODE_UNPUBLISH. A removal carries the whole assignment: an Engine crashes on one that has
//! only the ID. Every stream repeats it, since a volume that is merely absent stays mounted.
//!
//! An Engine never unstages a volume that it has staged, so its file system would stay mounted
//! while the next node writes to the disk. It does unstage one that it does not know, and it
//! normalizes paths. The first report is therefore answered with a second removal, whose ID ends in
//! [`UNSTAGE_SUFFIX`]. Only the report on that one lets the volume leave the node.
//!
//! A released node gets both removals in PENDING_UNPUBLISH, once its tasks have stopped, since a
//! driver may refuse to detach a mounted disk. Its reports change no state.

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
    let (spec, info) = (volume.spec(), volume.volume_info());
    // An Engine has one client for each spelling of the name, and a new one skips staging.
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

/// Handles a node's report that it has unpublished the volume with `reported_id`. Ignores it
/// unless the node was to do so.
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
    let unpublished = &session.unpublished;
    if unstaged_id.is_none() {
        unpublished.send_if_modified(|ids| ids.insert(id.to_owned()));
        return Ok(());
    }
    // A report without the first answers an earlier stream, and the node has begun again.
    let is_finished = unpublished.send_if_modified(|ids| ids.remove(id));
    if is_finished && is_awaited {
        let node_id = Arc::clone(&session.node_id);
        active.writer.confirm_unpublished(node_id, id.to_owned());
    }
    Ok(())
}
