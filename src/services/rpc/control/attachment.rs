//! The `ResourceAllocator` service, which attaches standalone containers to swarm networks.
//!
//! An attachment is a task without a service, bound to the calling node. The Engine learns the
//! container's address when the dispatcher delivers that task.
//!
//! A node has an address of its own in each network that it uses, and an Engine rejects the task
//! unless it already knows that address. The task and the address reach the Engine on different
//! streams, in either order. The task therefore starts with the desired state ACCEPTED. The
//! allocator raises that to RUNNING once the node has its address and has accepted the task.

use tonic::{Request, Response, Status};

use super::{ControlError, ControlResult, ControlService, fetch, present, required};
use crate::api::types::resource_allocator_server::ResourceAllocator;
use crate::api::types::task_spec::Runtime;
use crate::api::types::*;
use crate::api::{ids, time};
use crate::identity::Caller;
use crate::services::controllers::allocator::parse_address;
use crate::services::model::node_limits::truncate_name;
use crate::storage::{By, Tx};

/// Maximum number of attachments per node, which bounds what one worker can add to the store.
pub(super) const NODE_ATTACHMENTS_MAX: usize = 1000;

#[tonic::async_trait]
impl ResourceAllocator for ControlService {
    async fn attach_network(
        &self,
        request: Request<AttachNetworkRequest>,
    ) -> Result<Response<AttachNetworkResponse>, Status> {
        let node_id = Caller::of(&request)?.node_id;
        let mut request = request.into_inner();
        truncate_name(&mut request.container_id);
        let attachment_id = self.update(|tx| attach(tx, node_id, request)).await?;
        Ok(Response::new(AttachNetworkResponse { attachment_id }))
    }

    async fn detach_network(
        &self,
        request: Request<DetachNetworkRequest>,
    ) -> Result<Response<DetachNetworkResponse>, Status> {
        let node_id = Caller::of(&request)?.node_id;
        let id = request.into_inner().attachment_id;
        self.update(move |tx| detach(tx, &node_id, &id)).await?;
        Ok(Response::new(DetachNetworkResponse {}))
    }
}

/// Creates the attachment task and returns its ID.
fn attach(tx: &mut Tx, node_id: String, request: AttachNetworkRequest) -> ControlResult<String> {
    let config = present(request.config)?;
    let target = required(&config.target)?;
    for address in &config.addresses {
        if !address.is_empty() && parse_address(address).is_none() {
            return Err(ControlError::invalid(format!(
                "invalid address {address:?}"
            )));
        }
    }

    // The target is a network's ID or, failing that, its name.
    let network = match tx.get::<Network>(target)? {
        None => tx.find::<Network>(By::Name(target.to_owned()))?.pop(),
        by_id => by_id,
    };
    let network = network.ok_or_else(|| ControlError::not_found("network", target))?;
    super::network::check_not_being_removed(&network)?;
    if !network.spec().attachable {
        return Err(ControlError::PermissionDenied(format!(
            "network {target} not manually attachable"
        )));
    }

    // The node may have been removed since the call was authorized, with its tasks orphaned.
    fetch::<Node>(tx, &node_id)?;

    // Limit the node's attachments, which are its tasks without a service.
    let tasks = tx.find::<Task>(By::NodeId(node_id.clone()))?;
    if tasks
        .iter()
        .filter(|task| task.service_id.is_empty())
        .count()
        >= NODE_ATTACHMENTS_MAX
    {
        return Err(ControlError::ResourceExhausted(format!(
            "cannot attach container: node {node_id} already has {NODE_ATTACHMENTS_MAX} attachments"
        )));
    }

    // The attachment is a task, so that it gets its address and reaches the node like any other.
    let task = tx.create(Task {
        id: ids::new_id(),
        node_id,
        spec: Some(Shared::new(TaskSpec {
            runtime: Some(Runtime::Attachment(NetworkAttachmentSpec {
                container_id: request.container_id,
            })),
            networks: vec![NetworkAttachmentConfig {
                target: network.id.clone(),
                addresses: config.addresses,
                ..Default::default()
            }],
            ..Default::default()
        })),
        status: Some(TaskStatus {
            state: TaskState::New as i32,
            timestamp: Some(time::now()),
            message: "created".to_owned(),
            ..Default::default()
        }),
        desired_state: TaskState::Accepted as i32,
        ..Default::default()
    })?;
    Ok(task.id.clone())
}

fn detach(tx: &mut Tx, node_id: &str, id: &str) -> ControlResult<()> {
    let task = tx.get::<Task>(required(id)?)?;
    // A worker must not be able to delete service tasks through this RPC.
    let task = task.filter(|task| task.service_id.is_empty());
    let task = task.ok_or_else(|| ControlError::not_found("attachment", id))?;
    if task.node_id != node_id {
        return Err(ControlError::PermissionDenied(format!(
            "attachment {id} doesn't belong to this node"
        )));
    }
    Ok(tx.delete::<Task>(id)?)
}
