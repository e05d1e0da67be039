//! A client for Docker secret plugins (`secretprovider`).
//!
//! A secret's *driver* is the name of such a plugin. A secret with a driver has no stored value.
//! The leader fetches the value from the plugin in order to send it to a node.

use std::time::Duration;

use bytes::Bytes;
use http::header;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::UnixStream;
use tokio_util::task::AbortOnDropHandle;

use crate::api::naming::task_name;
use crate::api::types::{SecretSpec, Task};
use crate::services::plugins::{PluginType, Plugins, ResolveError};

/// Exclusive upper bound on the size of a secret's value.
pub(crate) const SECRET_BYTES_LIMIT: usize = 500 * 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// A failure to find or call a plugin.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DriverError {
    #[error(transparent)]
    Unreachable(#[from] ResolveError),
    #[error("plugin did not respond within {REQUEST_TIMEOUT:?}")]
    Timeout,
    #[error("plugin failed: {0}")]
    Failed(String),
}

fn failed(error: impl ToString) -> DriverError {
    DriverError::Failed(error.to_string())
}

/// A secret's value as returned by a plugin.
pub(crate) struct SecretValue {
    pub data: Vec<u8>,
    /// Whether the value is valid for the requesting task only.
    pub task_specific: bool,
}

#[derive(Default, serde::Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PluginResponse {
    /// The secret in base64.
    value: Option<String>,
    err: Option<String>,
    do_not_reuse: bool,
}

/// Fetches the value of a secret for a task.
pub(crate) async fn fetch(
    plugins: &Plugins,
    secret: &SecretSpec,
    task: &Task,
) -> Result<SecretValue, DriverError> {
    let stream = plugins.connect(&secret.driver().name, PluginType::SecretProvider);
    let call = post(stream.await?, request_body(secret, task));
    let response = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
    let response = response.map_err(|_| DriverError::Timeout)??;
    let data = data_encoding::BASE64
        .decode(response.value.unwrap_or_default().as_bytes())
        .map_err(failed)?;
    if !(1..SECRET_BYTES_LIMIT).contains(&data.len()) {
        return Err(failed(format!(
            "secret data must be larger than 0 and less than {SECRET_BYTES_LIMIT} bytes"
        )));
    }
    Ok(SecretValue {
        data,
        task_specific: response.do_not_reuse,
    })
}

/// Builds the JSON request that tells a secret plugin which task wants which secret.
fn request_body(secret: &SecretSpec, task: &Task) -> String {
    let secret = secret.annotations();
    let service = task.service_annotations();
    let container = task.spec().container();
    let endpoint = task.endpoint().spec.as_ref().map(|spec| {
        let ports = spec.ports.iter().map(|port| {
            json!({
                "Name": port.name,
                "Protocol": port.protocol,
                "TargetPort": port.target_port,
                "PublishedPort": port.published_port,
                "PublishMode": port.publish_mode,
            })
        });
        json!({ "Mode": spec.mode, "Ports": ports.collect::<Vec<_>>() })
    });
    json!({
        "SecretName": secret.name,
        "SecretLabels": secret.labels,
        "ServiceHostname": container.hostname,
        "ServiceID": task.service_id,
        "ServiceName": service.name,
        "ServiceLabels": service.labels,
        "ServiceEndpointSpec": endpoint,
        "TaskID": task.id,
        "TaskName": task_name(task),
        "TaskImage": container.image,
        "NodeID": task.node_id,
    })
    .to_string()
}

/// Calls a plugin's `GetSecret` over its socket.
async fn post(stream: UnixStream, body: String) -> Result<PluginResponse, DriverError> {
    // The connection makes progress only while a task drives it. That task ends with this call.
    let stream = TokioIo::new(stream);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream)
        .await
        .map_err(failed)?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

    let request = http::Request::post("/SecretProvider.GetSecret")
        .header(header::HOST, "plugin")
        .header(header::ACCEPT, MEDIA_TYPE)
        .header(header::CONTENT_TYPE, MEDIA_TYPE)
        .body(Full::new(Bytes::from(body)))
        .map_err(failed)?;
    let (head, body) = sender
        .send_request(request)
        .await
        .map_err(failed)?
        .into_parts();

    // Twice the limit leaves room for base64 and the surrounding JSON.
    let body = Limited::new(body, 2 * SECRET_BYTES_LIMIT)
        .collect()
        .await
        .map_err(failed)?;

    // Prefer the plugin's own error message, whatever the HTTP status.
    match serde_json::from_slice(&body.to_bytes()) {
        Ok(PluginResponse {
            err: Some(error), ..
        }) if !error.is_empty() => Err(failed(error)),
        Ok(response) if head.status.is_success() => Ok(response),
        // The parse error is omitted, because it could quote the secret.
        _ => Err(failed(format!(
            "invalid response with status {}",
            head.status
        ))),
    }
}
