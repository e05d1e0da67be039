//! Handlers for `/secrets` and `/configs`.

use axum::response::Response;
use serde_json::json;

use super::response::{array, created, empty, no_content};
use crate::api::types::*;
use crate::docker_api::client::Client;
use crate::docker_api::error::{Error, Result};
use crate::docker_api::filters::Filters;
use crate::docker_api::models::decode_body;
use crate::docker_api::request::Call;

pub(crate) async fn list_secrets(client: Client, call: &Call) -> Result<Response> {
    let filters = Filters::of(call, &["id", "name", "names", "label"])?;
    let grpc_filters = list_secrets_request::Filters {
        names: filters.get("names").to_vec(),
        id_prefixes: filters.get("id").to_vec(),
        name_prefixes: filters.get("name").to_vec(),
        labels: filters.labels(),
    };
    let filters = Some(grpc_filters);
    array(client.pages(ListSecretsRequest { filters }).await?).await
}

pub(crate) async fn create_secret(client: Client, call: &Call) -> Result<Response> {
    let spec: SecretSpec = decode_body(call)?;
    check_templating_supported(call, "secret", spec.templating.as_ref())?;
    let request = CreateSecretRequest { spec: Some(spec) };
    let response = client.control().create_secret(request).await?;
    let secret = response.into_inner().secret;
    Ok(created(&json!({ "ID": secret.unwrap_or_default().id })))
}

pub(crate) async fn update_secret(
    client: Client,
    call: &Call,
    reference: &str,
) -> Result<Response> {
    let request = UpdateSecretRequest {
        secret_version: Some(call.object_version("secret")?),
        spec: Some(decode_body(call)?),
        secret_id: client.owned(client.secret(reference).await?)?.id,
    };
    client.control().update_secret(request).await?;
    Ok(empty())
}

pub(crate) async fn remove_secret(client: Client, reference: &str) -> Result<Response> {
    let secret_id = client.owned(client.secret(reference).await?)?.id;
    client
        .control()
        .remove_secret(RemoveSecretRequest { secret_id })
        .await?;
    Ok(no_content())
}

pub(crate) async fn list_configs(client: Client, call: &Call) -> Result<Response> {
    let filters = Filters::of(call, &["id", "name", "label"])?;
    let grpc_filters = list_configs_request::Filters {
        names: Vec::new(),
        id_prefixes: filters.get("id").to_vec(),
        name_prefixes: filters.get("name").to_vec(),
        labels: filters.labels(),
    };
    let filters = Some(grpc_filters);
    array(client.pages(ListConfigsRequest { filters }).await?).await
}

pub(crate) async fn create_config(client: Client, call: &Call) -> Result<Response> {
    let spec: ConfigSpec = decode_body(call)?;
    check_templating_supported(call, "config", spec.templating.as_ref())?;
    let request = CreateConfigRequest { spec: Some(spec) };
    let response = client.control().create_config(request).await?;
    let config = response.into_inner().config;
    Ok(created(&json!({ "ID": config.unwrap_or_default().id })))
}

pub(crate) async fn update_config(
    client: Client,
    call: &Call,
    reference: &str,
) -> Result<Response> {
    let request = UpdateConfigRequest {
        config_version: Some(call.object_version("config")?),
        spec: Some(decode_body(call)?),
        config_id: client.owned(client.config(reference).await?)?.id,
    };
    client.control().update_config(request).await?;
    Ok(empty())
}

pub(crate) async fn remove_config(client: Client, reference: &str) -> Result<Response> {
    let config_id = client.owned(client.config(reference).await?)?.id;
    client
        .control()
        .remove_config(RemoveConfigRequest { config_id })
        .await?;
    Ok(no_content())
}

fn check_templating_supported(call: &Call, kind: &str, templating: Option<&Driver>) -> Result<()> {
    if templating.is_some() && !call.version.at_least(37) {
        return Err(Error::invalid(format!(
            "{kind} templating is not supported on the specified API version: {}",
            call.version
        )));
    }
    Ok(())
}
