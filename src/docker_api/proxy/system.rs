//! `/_ping`, `/version` and `/info`. The Engine answers them, and `swarmd` adds this node's swarm
//! state to `/_ping` and `/info`. While the Engine is down, `swarmd` answers alone.
//!
//! A client uses one API version for all routes, so the responses announce the Engine's. `swarmd`
//! serves any newer version than its own as well as it can, and thus never holds the Engine back.

use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use http::{HeaderValue, Method, StatusCode, Uri};
use serde_json::Value;

use super::backends::{Backends, array_elements};
use super::data_root::DataRoot;
use crate::docker_api::routes::response::json;
use crate::docker_api::{Error, NodeState, Result};

/// Every CLI command starts with a ping, so a hung Engine must not block it for long.
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// An Engine that starts serves nothing while it waits for its manager, which may be waiting for
/// `docker swarm unlock`. That command sends two of these requests first.
const LOCKED_TIMEOUT: Duration = Duration::from_millis(150);

/// Awaits a call to the Engine. While this node is locked, the Engine must first answer a ping
/// promptly. The call itself has no such limit, since `/info` is slow on a busy host.
async fn ask_engine<T>(backends: &Backends, call: impl Future<Output = Result<T>>) -> Result<T> {
    let engine = &backends.engine;
    if matches!(backends.api.state(), NodeState::Locked) {
        let ping = tokio::time::timeout(LOCKED_TIMEOUT, engine.stream("/_ping")).await;
        ping.map_err(|_| engine.unreachable("it may be waiting for `docker swarm unlock`"))??;
    }
    call.await
}

pub(crate) async fn ping(backends: &Backends, request: Request) -> Result<Response> {
    let method = request.method().clone();
    let forwarded = tokio::time::timeout(
        PING_TIMEOUT,
        ask_engine(backends, backends.engine.forward(request)),
    );
    let Ok(Ok(mut response)) = forwarded.await else {
        // A client keeps the version that it negotiates, so the Engine must accept it later.
        let mut response = backends.swarm_request(method, "/_ping").await?;
        if let Some(version) = backends.engine_version.lock().clone() {
            response.headers_mut().insert("api-version", version);
        }
        return Ok(response);
    };
    *backends.engine_version.lock() = response.headers().get("api-version").cloned();
    let state = HeaderValue::from_static(backends.api.state().swarm_header());
    response.headers_mut().insert("swarm", state);
    Ok(response)
}

pub(crate) async fn version(backends: &Backends, uri: &str) -> Result<Response> {
    let version = match ask_engine(backends, backends.engine.get(uri)).await {
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
            backends.swarm_get(uri).await?
        }
        result => result?,
    };
    Ok(json(&version))
}

pub(crate) async fn info(backends: &Backends, uri: &str) -> Result<Response> {
    let (swarmd_info, engine_info) = tokio::join!(
        backends.swarm_get(uri),
        ask_engine(backends, backends.engine.get(uri))
    );
    let mut swarmd_info = swarmd_info?;
    let mut swarm = swarmd_info["Swarm"].clone();

    if let Ok(info) = &engine_info
        && let Some(advice) = explain_missing_state(backends, info).await
    {
        let warning = Value::from(format!("WARNING: {advice}"));
        swarm["Warnings"] = array_elements(&swarm["Warnings"])
            .chain([warning])
            .collect();
    }

    let (mut info, extra_warnings) = match engine_info {
        Ok(info) => (info, array_elements(&swarm["Warnings"]).collect()),
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
            if let Some(config) = backends.engine.config().await {
                swarmd_info["DockerRootDir"] = config.data_root().into();
            }
            (swarmd_info, vec![warning(&error)])
        }
        Err(error) => return Err(error),
    };

    // The Engine is only a worker, so its own `Swarm` section would not show a manager.
    if let Some(info) = info.as_object_mut() {
        info.insert("Swarm".into(), swarm);
    }
    Ok(with_warnings(info, extra_warnings))
}

/// Rejects a swarm request if this node is inactive although its host belongs to a cluster: either
/// the Engine is a manager, or the state directory is missing. Docker's own message would advise
/// `docker swarm init` there.
pub(crate) async fn check_inactive(backends: &Backends, method: &Method, uri: &Uri) -> Result<()> {
    // The migration itself joins, and the proxy's probe must not wait for the Engine.
    let is_exempt = uri.path().contains("/swarm/") || method == Method::OPTIONS;
    if is_exempt || !matches!(backends.api.state(), NodeState::Inactive) {
        return Ok(());
    }
    match tokio::time::timeout(PING_TIMEOUT, backends.engine.get("/info")).await {
        Ok(Ok(info)) if info["Swarm"]["ControlAvailable"] == true => Err(Error::unavailable(
            "This node is not a swarm manager. Its Docker Engine is one, but swarmd has the Docker \
             socket. Run `swarmctl migrate` to move the swarm to swarmd, or `swarmd-pair disable` to \
             return the socket.",
        )),
        Ok(Ok(info)) => match explain_missing_state(backends, &info).await {
            Some(advice) => Err(Error::unavailable(format!(
                "This node is not a swarm manager. {advice}"
            ))),
            None => Ok(()),
        },
        _ => Ok(()),
    }
}

/// Returns the advice for an inactive node whose Engine, described by `info`, was paired before.
async fn explain_missing_state(backends: &Backends, info: &Value) -> Option<String> {
    let swarm = &info["Swarm"];
    if !matches!(backends.api.state(), NodeState::Inactive) || swarm["ControlAvailable"] == true {
        return None;
    }

    let state_dir = backends.api.state_dir.as_deref()?;
    let node_id = swarm["NodeID"].as_str().unwrap_or_default();
    DataRoot::of(info)
        .explain_missing_state(state_dir, node_id)
        .await
}

/// Returns an `/info` response with additional warnings.
pub(crate) fn with_warnings(mut info: Value, extra: impl IntoIterator<Item = Value>) -> Response {
    let warnings = array_elements(&info["Warnings"]).chain(extra).collect();
    if let Some(info) = info.as_object_mut() {
        info.insert("Warnings".into(), warnings);
    }
    json(&info)
}

pub(crate) fn warning(error: &Error) -> Value {
    format!("WARNING: {error}").into()
}
