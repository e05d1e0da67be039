//! Calls to the control API of the local manager.

use std::time::Duration;

use tonic::Status;
use tonic::transport::Channel;

use crate::api::types::control_client::ControlClient;
use crate::api::types::{GetNodeRequest, Node, UpdateNodeRequest};

pub(crate) const RPC_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn get_node(manager: &Channel, id: &str) -> Result<Node, Status> {
    let mut control = ControlClient::new(manager.clone());
    let response = control.get_node(GetNodeRequest { node_id: id.into() });
    Ok(response.await?.into_inner().node.unwrap_or_default())
}

/// Stores the spec of `node`. Fails if the node has changed since it was read.
pub(crate) async fn update_node(manager: &Channel, node: Node) -> Result<(), Status> {
    let request = UpdateNodeRequest {
        node_id: node.id,
        node_version: node.meta.and_then(|meta| meta.version),
        spec: node.spec,
    };
    let mut control = ControlClient::new(manager.clone());
    control.update_node(request).await.map(drop)
}
