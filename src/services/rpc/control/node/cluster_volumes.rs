//! The cluster volumes in the requests of `swarmctl volume`.

use std::sync::Arc;

use crate::api::admin::{
    ClusterVolumeAttachment, ClusterVolumeSummary, ReleaseVolumeRequest, ReleaseVolumeResponse,
};
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task;
use crate::api::types::volume_publish_status::State;
use crate::api::types::{Node, Volume, VolumePublishStatus};
use crate::services::model::csi::{state, stored};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{By, ReadTx, StoreError, Tx};

/// Summarizes all cluster volumes, sorted by name.
pub(super) fn list(view: &ReadTx) -> Result<Vec<ClusterVolumeSummary>, StoreError> {
    let mut summaries = Vec::new();
    for volume in view.find::<Volume>(By::All)? {
        let spec = volume.spec();
        let state = if volume.pending_delete {
            "deleting"
        } else if state::is_created(&volume) {
            "created"
        } else {
            "creating"
        };
        summaries.push(ClusterVolumeSummary {
            name: spec.annotations().name.clone(),
            driver: spec.driver().name.clone(),
            availability: spec.availability().as_str_name().to_lowercase(),
            state: state.to_owned(),
            error: stored::get(view, &volume.id)?.error,
            attachments: volume.publish_status.iter().map(summarize).collect(),
        });
    }

    summaries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(summaries)
}

fn summarize(status: &VolumePublishStatus) -> ClusterVolumeAttachment {
    let state = match status.state() {
        State::PendingPublish => "attaching",
        State::Published => "attached",
        State::PendingNodeUnpublish => "unmounting",
        State::PendingUnpublish => "detaching",
    };
    ClusterVolumeAttachment {
        node_id: status.node_id.clone(),
        state: state.to_owned(),
        error: status.message.clone(),
    }
}

/// Has a volume detached without waiting for its nodes: those that are down, or the requested one
/// if it fails to unmount the volume. A detach that has already failed is skipped. Returns
/// `NotFound` if no such node has the volume.
pub(super) fn release(
    tx: &mut Tx,
    request: &ReleaseVolumeRequest,
) -> ControlResult<ReleaseVolumeResponse> {
    let volume = tx.find::<Volume>(By::Name(request.name.clone()))?.pop();
    let volume = volume.unwrap_or_default();

    // Select the nodes from which the volume may be taken. An objection is reported only if there
    // are none.
    let mut released = Vec::new();
    let mut refusal = ControlError::not_found("record of volume", &request.name);
    for status in &volume.publish_status {
        if !request.node_id.is_empty() && status.node_id != request.node_id {
            continue;
        }
        match find_objection(tx, &volume, status, request)? {
            None => released.push(status),
            Some(cause) => {
                let name = &request.name;
                refusal =
                    ControlError::precondition(format!("cannot release volume {name}: {cause}"));
            }
        }
    }
    if released.is_empty() {
        return Err(refusal);
    }

    // Each release writes the volume, so read it again for the next node.
    let mut response = ReleaseVolumeResponse::default();
    for status in released {
        let current = tx.get::<Volume>(&volume.id)?.ok_or(StoreError::NotExist)?;
        let current = Arc::unwrap_or_clone(current);
        let node_id = &status.node_id;
        if state::has_detach_failed(status) {
            state::skip_detach(tx, current, node_id)?;
            response.skipped_node_ids.push(node_id.clone());
        } else {
            state::release(tx, current, node_id)?;
            response.detached_node_ids.push(node_id.clone());
        }
    }
    Ok(response)
}

/// Returns the reason, with its remedy, why a volume must not be taken from a node.
fn find_objection(
    tx: &Tx,
    volume: &Volume,
    status: &VolumePublishStatus,
    request: &ReleaseVolumeRequest,
) -> Result<Option<String>, StoreError> {
    let Some(node) = tx.get::<Node>(&status.node_id)? else {
        return Ok(None);
    };

    let id = &node.id;
    let name = node_display_name(&node);
    let holders = state::holders(tx, volume)?;
    let mut kept = holders.iter().filter(|task| task::is_runnable(task));

    // A release is allowed once the node has unmounted the volume, or is down and keeps no task
    // that uses it. Otherwise the node must be named explicitly, and must already be unmounting.
    Ok(match status.state() {
        State::PendingUnpublish => None,
        _ if task::is_down(&node) => kept.find(|task| task.node_id == *id).map(|task| {
            format!(
                "task {} is kept on node {name}; release its local volumes first, or try again \
                 once it has been replaced",
                short_task_name(task)
            )
        }),
        State::PendingNodeUnpublish if request.node_id == *id => None,
        State::PendingNodeUnpublish => Some(format!(
            "node {name} is up and is unmounting it; to skip that, add --node {id}"
        )),
        State::PendingPublish | State::Published => Some(format!(
            "node {name} is up and uses it; drain that node or scale its services to 0"
        )),
    })
}
