//! Volume routes on a node that also serves the API of its host's Docker Engine.
//!
//! Local volumes come from the Engine, and take precedence over a cluster volume of the same name.
//! They remain manageable while the cluster cannot answer.

use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use http::{Method, StatusCode};
use serde_json::{Value, json};

use super::backends::{Backends, array_elements};
use crate::api::types::Volume;
use crate::docker_api::models::{Input, is_cluster_volume};
use crate::docker_api::request::Call;
use crate::docker_api::routes::response::{json, no_content};
use crate::docker_api::{Error, Result};
use crate::runtime::STALL_TIMEOUT;

/// Time after which a request that the Engine can answer goes on without the cluster.
const CLUSTER_TIMEOUT: Duration = STALL_TIMEOUT;

/// The kind of volume that a create request asks for.
pub(super) enum Wanted {
    Local,
    Cluster,
}

/// Serves `/volumes/{rest}`.
pub(super) async fn route(backends: &Backends, rest: &str, request: Request) -> Result<Response> {
    let uri = request.uri().to_string();
    match (request.method().as_str(), rest) {
        ("GET", "") => list(backends, &uri).await,
        ("GET", _) => Ok(json(&inspect(backends, &uri).await?)),
        ("POST", _) => match read_create(request).await? {
            (Wanted::Local, request) => backends.engine.forward(request).await,
            (Wanted::Cluster, request) => Ok(backends.api.handle(request).await),
        },
        _ => remove(backends, rest, request).await,
    }
}

/// Reads a create request, and returns a copy of it.
pub(super) async fn read_create(request: Request) -> Result<(Wanted, Request)> {
    let (head, body) = request.into_parts();
    let call = Call::read(Request::from_parts(head.clone(), body)).await?;
    // The Engine reports a malformed body in its own words.
    let body = call.json().unwrap_or_default();
    let wanted = if is_cluster_volume(Input::new(&body, call.version)) {
        Wanted::Cluster
    } else {
        Wanted::Local
    };
    Ok((wanted, Request::from_parts(head, call.into_body().into())))
}

async fn ask_cluster(backends: &Backends, uri: &str) -> Result<Value> {
    let result = tokio::time::timeout(CLUSTER_TIMEOUT, backends.swarm_get(uri)).await;
    result.map_err(|_| Error::unavailable("the cluster does not respond; see `swarmctl doctor`"))?
}

async fn list(backends: &Backends, uri: &str) -> Result<Response> {
    let (cluster, engine) = tokio::join!(ask_cluster(backends, uri), backends.engine.get(uri));
    let engine = engine?;
    let cluster = match cluster {
        Ok(cluster) => cluster,
        Err(error) => return Ok(without_cluster(&engine, &error)),
    };
    let local = array_elements(&engine["Volumes"]).filter(is_local);
    let volumes = Value::from_iter(local.chain(array_elements(&cluster["Volumes"])));
    Ok(json(
        &json!({ "Volumes": volumes, "Warnings": engine["Warnings"] }),
    ))
}

/// Returns the Engine's list with a warning that gives the `cause` of the missing cluster volumes.
pub(super) fn without_cluster(engine: &Value, cause: &Error) -> Response {
    let warning = format!("cannot list cluster volumes: {cause}").into();
    let warnings = Value::from_iter(array_elements(&engine["Warnings"]).chain([warning]));
    json(&json!({ "Volumes": engine["Volumes"], "Warnings": warnings }))
}

async fn inspect(backends: &Backends, uri: &str) -> Result<Value> {
    let engine = backends.engine.get(uri).await;
    if engine.as_ref().is_ok_and(is_local) {
        return engine;
    }
    match (ask_cluster(backends, uri).await, engine) {
        // Compose creates a local volume only after the Engine's 404.
        (Err(error), engine) if error.status.is_server_error() => engine,
        (Err(_), Err(engine)) if engine.status != StatusCode::NOT_FOUND => Err(engine),
        (cluster, _) => cluster,
    }
}

async fn remove(backends: &Backends, name: &str, request: Request) -> Result<Response> {
    let uri = request.uri().to_string();
    let path = request.uri().path().to_owned();
    let call = Call::read(request).await?;
    let request = super::upstream::request(Method::DELETE, &uri, Default::default())?;

    // Without `force`, a local volume takes precedence over a cluster volume of the same name.
    let local = backends.engine.get(&path).await;
    let is_absent = match &local {
        Ok(volume) => !is_local(volume),
        Err(error) => error.status == StatusCode::NOT_FOUND,
    };
    if !call.flag("force") {
        return if is_absent {
            Ok(backends.api.handle(request).await)
        } else {
            backends.engine.forward(request).await
        };
    }

    // With `force`, both are removed.
    if !is_absent {
        let response = backends.engine.forward(request).await?;
        if !response.status().is_success() {
            return Ok(response);
        }
    }

    // If a local volume has matched, remove a cluster volume only if it has exactly this name.
    match ask_cluster(backends, &path).await {
        Ok(volume) if is_absent || volume["Name"] == name => {
            backends.swarm_request(Method::DELETE, &uri).await
        }
        Err(error) if error.status.is_server_error() && is_stored(backends, name).await => {
            let message = format!("cannot remove cluster volume {name}: {error}");
            Err(Error::new(error.status, message))
        }
        // Scripts remove local volumes that may not exist, and must go on working without a quorum.
        _ => Ok(no_content()),
    }
}

/// Returns true if this manager's own copy of the store has a volume with this name or ID.
async fn is_stored(backends: &Backends, reference: &str) -> bool {
    let Ok(client) = backends.api.context.client() else {
        return false;
    };
    let listed = tokio::time::timeout(CLUSTER_TIMEOUT, client.stale_volumes()).await;
    let is_meant =
        |volume: &Volume| volume.id == reference || volume.spec().annotations().name == reference;
    matches!(listed, Ok(Ok(volumes)) if volumes.iter().any(is_meant))
}

/// Returns false for a cluster volume, which an Engine knows while it is a manager in a migration.
fn is_local(volume: &Value) -> bool {
    volume["ClusterVolume"].is_null()
}
