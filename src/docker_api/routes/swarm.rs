//! Handlers that read and update the cluster object.

use axum::response::Response;
use serde_json::json;

use super::response::{empty, json};
use crate::api::types::ca_client::CaClient;
use crate::api::types::*;
use crate::docker_api::client::Client;
use crate::docker_api::error::Result;
use crate::docker_api::models::{Swarm, merge_cluster_spec, read_body};
use crate::docker_api::request::Call;
use crate::identity::UnlockKey;

pub(crate) async fn inspect(client: Client) -> Result<Response> {
    Ok(json(&Swarm(client.cluster().await?)))
}

pub(crate) async fn update(client: Client, call: &Call) -> Result<Response> {
    let version = call.object_version("swarm")?;
    let rotation = KeyRotation {
        worker_join_token: call.strict_flag("rotateWorkerToken")?,
        manager_join_token: call.strict_flag("rotateManagerToken")?,
        manager_unlock_key: call.strict_flag("rotateManagerUnlockKey")?,
    };
    let cluster = client.cluster().await?;
    let mut spec = cluster.spec.unwrap_or_default();
    read_body(call, |input| merge_cluster_spec(&mut spec, input))?;
    let request = UpdateClusterRequest {
        cluster_id: cluster.id,
        cluster_version: Some(version),
        spec: Some(spec),
        rotation: Some(rotation),
    };
    client.control().update_cluster(request).await?;
    Ok(empty())
}

pub(crate) async fn unlock_key(client: Client) -> Result<Response> {
    let response = CaClient::new(client.channel())
        .get_unlock_key(GetUnlockKeyRequest {})
        .await?;
    let key = UnlockKey::from_bytes(&response.get_ref().unlock_key).map(|key| key.text());
    Ok(json(
        &json!({ "UnlockKey": key.unwrap_or_default().as_str() }),
    ))
}
