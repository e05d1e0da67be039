//! Network routes on a manager that also serves the API of its host's Docker Engine.
//!
//! The cluster decides which swarm-scoped networks exist: the Engine knows only those in use on
//! this host, and keeps a removed one until its last container stops. Local networks, and the
//! containers and peers of any network, come from the Engine.

use axum::extract::Request;
use axum::response::Response;
use http::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::backends::{Backends, array_elements};
use super::upstream::decode;
use crate::docker_api::models::Input;
use crate::docker_api::request::Call;
use crate::docker_api::routes::response::{created, json};
use crate::docker_api::{Error, Result};

/// The length of a network ID that the Engine has generated. Swarm IDs are shorter.
const LOCAL_ID_LEN: usize = 64;
/// Maximum number of networks in one list of a service spec that the Engine is asked about.
const LOCAL_LOOKUPS_MAX: usize = 64;

/// Serves `/networks/{rest}`.
pub(crate) async fn route(backends: &Backends, rest: &str, request: Request) -> Result<Response> {
    let uri = request.uri().to_string();
    let method = request.method().clone();
    match (method.as_str(), rest) {
        ("GET", "") => Ok(json(&list(backends, &uri).await?)),
        ("GET", _) => {
            let call = Call::read(request).await?;
            Ok(json(
                &inspect(backends, &uri, rest, call.param("scope")).await?,
            ))
        }
        ("POST", "create") => create(backends, request).await,
        ("POST", "prune") => Ok(json(&prune(backends, &uri).await?)),
        ("DELETE", _) if !is_local(&inspect(backends, &uri, rest, "").await?) => {
            Ok(backends.api.handle(request).await)
        }
        _ => backends.engine.forward(request).await,
    }
}

/// Replaces the Engine's IDs of `host` and `bridge` in a service spec with their names. Clients get
/// the Engine's IDs from `GET /networks`, but the cluster knows both networks by other IDs.
pub(crate) async fn resolve_local_targets(
    backends: &Backends,
    request: Request,
) -> Result<Request> {
    let (head, body) = request.into_parts();
    let mut spec = Call::read(Request::from_parts(head.clone(), body))
        .await?
        .json()?;

    // Look up only the targets that have the form of an Engine's network ID.
    for path in ["/TaskTemplate/Networks", "/Networks"] {
        let attachments = spec.pointer_mut(path).and_then(Value::as_array_mut);
        for attachment in attachments.into_iter().flatten().take(LOCAL_LOOKUPS_MAX) {
            let Some(Value::String(target)) = attachment.get_mut("Target") else {
                continue;
            };
            if target.len() == LOCAL_ID_LEN
                && target.bytes().all(|byte| byte.is_ascii_hexdigit())
                && let Ok(network) = backends.engine.get(&format!("/networks/{target}")).await
                && let Some(name @ ("host" | "bridge")) = network["Name"].as_str()
            {
                name.clone_into(target);
            }
        }
    }

    let body = if spec.is_null() {
        String::new()
    } else {
        spec.to_string()
    };
    Ok(Request::from_parts(head, body.into()))
}

async fn list(backends: &Backends, uri: &str) -> Result<Value> {
    let (cluster, engine) = tokio::join!(backends.swarm_get(uri), backends.engine.get(uri));
    let engine = engine?;
    match cluster {
        Ok(cluster) => Ok(array_elements(&cluster)
            .chain(array_elements(&engine).filter(is_local))
            .collect()),
        // Local containers must remain manageable without a quorum.
        Err(error) if error.status.is_server_error() => Ok(engine),
        Err(error) => Err(error),
    }
}

/// Returns the local network with exactly this name or ID, or else the cluster's network. If the
/// Engine also knows the cluster's network, returns the Engine's copy, which lists containers and
/// peers. If the cluster cannot answer, falls back to the Engine's answer.
async fn inspect(backends: &Backends, uri: &str, reference: &str, scope: &str) -> Result<Value> {
    let engine = backends.engine.get(uri).await;
    // With `scope=swarm`, the client wants an ID to put in a service spec. That must be the
    // cluster's ID, even for `host` and `bridge`, which also exist locally.
    if let Ok(network) = &engine
        && is_local(network)
        && scope != "swarm"
        && (network["Name"] == reference || network["Id"] == reference)
    {
        return engine;
    }

    match (backends.swarm_get(uri).await, engine) {
        (Ok(cluster), Ok(mut engine)) if cluster["Id"] == engine["Id"] => {
            // Only the leader knows the address usage of the whole cluster.
            if let (Some(status), Some(engine)) = (cluster.get("Status"), engine.as_object_mut()) {
                engine.insert("Status".into(), status.clone());
            }
            Ok(engine)
        }
        (Ok(cluster), _) => Ok(cluster),
        (Err(error), Ok(engine)) if is_local(&engine) || error.status.is_server_error() => {
            Ok(engine)
        }
        (Err(error), Err(engine)) if error.status == StatusCode::NOT_FOUND => Err(engine),
        // The cluster cannot answer, as without a quorum. Return the Engine's error, normally a
        // 404, because Compose creates a local network only after that status.
        (Err(error), Err(engine)) if error.status.is_server_error() && scope != "swarm" => {
            Err(engine)
        }
        (Err(error), _) => Err(error),
    }
}

async fn create(backends: &Backends, request: Request) -> Result<Response> {
    let uri = request.uri().to_string();
    let call = Call::read(request).await?;
    let body = call.json()?;
    let field = |key: &'static str| -> Result<String> {
        Input::new(&body, call.version).field(key).decode()
    };
    let name = field("Name")?;
    let driver = field("Driver")?;
    let is_swarm = driver == "overlay" || field("Scope")? == "swarm";

    // Each backend rejects only duplicates of its own networks, so check the other one here.
    let lookup = format!("/networks/{}", utf8_percent_encode(&name, NON_ALPHANUMERIC));
    let existing = if is_swarm {
        backends.engine.get(&lookup).await.ok().filter(is_local)
    } else {
        backends.swarm_get(&lookup).await.ok()
    };
    if existing.is_some_and(|network| network["Name"] == name) {
        let message = format!("network with name {name} already exists");
        return Err(Error::new(StatusCode::CONFLICT, message));
    }

    let request = super::upstream::request(Method::POST, &uri, body.to_string().into())?;
    if is_swarm {
        return Ok(backends.api.handle(request).await);
    }
    match decode(backends.engine.forward(request).await?).await {
        Ok(network) => Ok(created(&network)),
        // The Engine is a worker, and says so if the driver turns out to have global scope.
        Err(error) if error.message.contains("from a worker node") => {
            Err(unsupported_plugin(backends, &driver).await)
        }
        Err(error) => Err(error),
    }
}

/// Returns the error for a multi-host network with the plugin `driver`. Docker supports managed
/// plugins, and refuses the others with the same words.
async fn unsupported_plugin(backends: &Backends, driver: &str) -> Error {
    const REMEDY: &str = "swarmd allocates only overlay networks; use --driver overlay";
    let lookup = format!(
        "/plugins/{}/json",
        utf8_percent_encode(driver, NON_ALPHANUMERIC)
    );
    match backends.engine.get(&lookup).await {
        Ok(_) => Error::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("cannot create a multi-host network with plugin {driver}: {REMEDY}"),
        ),
        Err(_) => Error::invalid(format!(
            "rpc error: code = InvalidArgument desc = legacy plugin {driver} of type \
             NetworkDriver is not supported in swarm mode: {REMEDY}"
        )),
    }
}

async fn prune(backends: &Backends, uri: &str) -> Result<Value> {
    const KEY: &str = "NetworksDeleted";
    let engine = backends.engine.post(uri, None).await?;
    let cluster = decode(backends.swarm_request(Method::POST, uri).await?).await?;
    let deleted: Vec<Value> = array_elements(&cluster[KEY])
        .chain(array_elements(&engine[KEY]))
        .collect();
    Ok(serde_json::json!({ KEY: (!deleted.is_empty()).then_some(deleted) }))
}

fn is_local(network: &Value) -> bool {
    network["Scope"] != "swarm"
}
