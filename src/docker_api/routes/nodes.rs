//! Handlers for `/nodes`.

use axum::response::Response;

use super::response::{array, empty, retain};
use crate::api::types::*;
use crate::docker_api::client::Client;
use crate::docker_api::error::Result;
use crate::docker_api::filters::Filters;
use crate::docker_api::models::{MEMBERSHIP, ROLE, decode_body};
use crate::docker_api::request::Call;

pub(crate) async fn list(client: Client, call: &Call) -> Result<Response> {
    let filters = Filters::of(
        call,
        &["id", "name", "label", "node.label", "role", "membership"],
    )?;
    let roles = filters.enum_numbers("role", |name| ROLE.value(name))?;
    let memberships = filters.enum_numbers("membership", |name| MEMBERSHIP.value(name))?;
    let nodes = client.pages(ListNodesRequest::default()).await?;
    let nodes = retain(nodes, move |node| {
        let spec = node.spec();
        let description = node.description();
        filters.unset_or_any("id", |prefix| node.id.starts_with(prefix))
            && filters.unset_or_any("name", |prefix| description.hostname.starts_with(prefix))
            && filters.labels_match("label", &description.engine().labels)
            && filters.labels_match("node.label", &spec.annotations().labels)
            && (roles.is_empty() || roles.contains(&node.role))
            && (memberships.is_empty() || memberships.contains(&spec.membership))
    });
    array(nodes).await
}

pub(crate) async fn update(client: Client, call: &Call, reference: &str) -> Result<Response> {
    let version = call.object_version("node")?;
    let mut spec: NodeSpec = decode_body(call)?;
    let node = client.node(reference).await?;
    // Docker's JSON has no `membership` or `annotations.indices`, so keep the stored values.
    let stored = node.spec.unwrap_or_default();
    spec.membership = stored.membership;
    spec.annotations.get_or_insert_default().indices =
        stored.annotations.unwrap_or_default().indices;
    let request = UpdateNodeRequest {
        node_id: node.id,
        node_version: Some(version),
        spec: Some(spec),
    };
    client.control().update_node(request).await?;
    Ok(empty())
}

pub(crate) async fn remove(client: Client, call: &Call, reference: &str) -> Result<Response> {
    let request = RemoveNodeRequest {
        node_id: client.node(reference).await?.id,
        force: call.flag("force"),
    };
    client.control().remove_node(request).await?;
    Ok(empty())
}
