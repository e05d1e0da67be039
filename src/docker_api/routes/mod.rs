//! The routing table and the request handlers.

mod lifecycle;
mod logs;
mod networks;
mod nodes;
pub(crate) mod response;
mod secrets;
mod services;
mod swarm;
mod system;
mod tasks;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use serde_json::json;
use tokio::sync::watch;
use tonic::Status;

use super::client::Client;
use super::error::{Error, Result};
use super::events::EventLog;
use super::lifecycle::Lifecycle;
use super::outages::Outages;
use super::registry;
use super::request::{ApiVersion, Call};
use super::state::LocalNode;
use crate::api::admin::Actor;
use response::{empty, json};

/// The time allowed for producing the response headers. Streamed bodies have no deadline.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(20);

/// The state shared by all requests, and the actor of one.
#[derive(Clone)]
pub(crate) struct Context {
    pub node: watch::Receiver<LocalNode>,
    pub lifecycle: Lifecycle,
    pub events: Arc<EventLog>,
    pub outages: Arc<Outages>,
    pub actor: Arc<Actor>,
}

impl Context {
    /// Returns a client of the local manager, or status 503 if this node is not a manager.
    pub(crate) fn client(&self) -> Result<Client> {
        Client::new(&self.node.borrow(), self.actor.clone())
    }

    /// Calls [`Client::lookup_credential`]. Only a manager has the cluster's logins.
    pub(crate) fn lookup_credential(&self, image: &str, sent: &str) -> Result<String> {
        match self.client() {
            Ok(client) => client.lookup_credential(image, sent),
            Err(_) => Ok(sent.to_owned()),
        }
    }
}

/// Checks the API version and runs the handler for the request's method and path.
pub(crate) async fn dispatch(cx: &Context, call: &Call) -> Result<Response> {
    let version = call.version;
    let min = ApiVersion::MIN;
    if version < min {
        // Clients this old cannot read JSON errors.
        let message = format!(
            "client version {version} is too old. Minimum supported API version is {min}, please \
             upgrade your client to a newer version\n"
        );
        return Ok((StatusCode::BAD_REQUEST, message).into_response());
    }

    let segments: Vec<&str> = call.path.split('/').skip(1).collect();
    let route_min = match segments[..] {
        ["secrets", ..] | ["networks", "prune"] => ApiVersion(1, 25),
        ["configs" | "distribution", ..] => ApiVersion(1, 30),
        ["volumes", ..] if call.method == http::Method::PUT => ApiVersion(1, 42),
        _ => min,
    };
    if version < route_min {
        let Call { method, path, .. } = call;
        return Err(Error::invalid(format!(
            "{method} {path} requires minimum API version {route_min}"
        )));
    }

    if let ("POST", ["swarm", verb @ ("init" | "join" | "leave" | "unlock")]) =
        (call.method.as_str(), &segments[..])
    {
        // These operations have their own timeouts.
        return Box::pin(lifecycle::serve(cx, call, verb)).await;
    }

    // Networks are removed asynchronously. Wait for that, so that a deploy right after `docker
    // stack rm` does not find the old ones.
    if let ("GET", ["networks"]) | ("POST", ["networks", "create"]) =
        (call.method.as_str(), &segments[..])
        && let Ok(client) = cx.client()
    {
        Box::pin(networks::await_removals(client, call)).await;
    }
    with_deadline(HEADERS_TIMEOUT, Box::pin(route(cx, call, &segments))).await
}

async fn with_deadline<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(limit, work).await;
    result.map_err(|_| Status::deadline_exceeded("context deadline exceeded"))?
}

async fn route(cx: &Context, call: &Call, segments: &[&str]) -> Result<Response> {
    let client = cx.client();
    match (call.method.as_str(), segments) {
        ("OPTIONS", _) => Ok(empty()),
        ("GET" | "HEAD", ["_ping"]) => Ok(system::ping(cx, call)),
        ("GET", ["version"]) => Ok(system::version()),
        ("GET", ["info"]) => system::info(cx).await,
        ("GET", ["events"]) => system::events(cx, call),
        ("GET", ["distribution", image @ .., "json"]) => {
            let image = image.join("/");
            let lookup = async {
                let auth = cx.lookup_credential(&image, call.header("x-registry-auth"))?;
                registry::inspect(&image, &auth).await
            };
            let manifest = lookup
                .await
                .inspect_err(|_| cx.outages.record_failure(&image));
            Ok(json(&manifest?))
        }

        ("GET", ["networks"] | ["networks", ""]) => networks::list(client.ok(), call).await,
        (_, [.., ""]) => Err(page_not_found()),
        ("GET", ["networks", id @ ..]) => networks::inspect(client.ok(), call, &id.join("/")).await,
        ("POST", ["networks", "create"]) => networks::create(client, call).await,
        ("POST", ["networks", "prune"]) => networks::prune(client.ok(), call).await,
        ("DELETE", ["networks", id @ ..]) => networks::remove(client.ok(), &id.join("/")).await,

        ("GET", ["swarm"]) => swarm::inspect(client?).await,
        ("GET", ["swarm", "unlockkey"]) => swarm::unlock_key(client?).await,
        ("POST", ["swarm", "update"]) => swarm::update(client?, call).await,

        ("GET", ["nodes"]) => nodes::list(client?, call).await,
        ("GET", ["nodes", id]) => Ok(json(&client?.node(id).await?)),
        ("POST", ["nodes", id, "update"]) => nodes::update(client?, call, id).await,
        ("DELETE", ["nodes", id]) => nodes::remove(client?, call, id).await,

        ("GET", ["services"]) => services::list(client?, call).await,
        ("GET", ["services", id]) => services::inspect(client?, call, id).await,
        ("GET", ["services", id, "logs"]) => logs::of_service(client?, call, id).await,
        ("POST", ["services", "create"]) => services::create(client?, &cx.outages, call).await,
        ("POST", ["services", id, "update"]) => {
            services::update(client?, &cx.outages, call, id).await
        }
        ("DELETE", ["services", id]) => services::remove(client?, id).await,

        ("GET", ["tasks"]) => tasks::list(client?, call).await,
        ("GET", ["tasks", id]) => Ok(json(&client?.task(id).await?)),
        ("GET", ["tasks", id, "logs"]) => logs::of_task(client?, call, id).await,

        ("GET", ["secrets"]) => secrets::list_secrets(client?, call).await,
        ("GET", ["secrets", id]) => Ok(json(&client?.secret(id).await?)),
        ("POST", ["secrets", "create"]) => secrets::create_secret(client?, call).await,
        ("POST", ["secrets", id, "update"]) => secrets::update_secret(client?, call, id).await,
        ("DELETE", ["secrets", id]) => secrets::remove_secret(client?, id).await,

        ("GET", ["configs"]) => secrets::list_configs(client?, call).await,
        ("GET", ["configs", id]) => Ok(json(&client?.config(id).await?)),
        ("POST", ["configs", "create"]) => secrets::create_config(client?, call).await,
        ("POST", ["configs", id, "update"]) => secrets::update_config(client?, call, id).await,
        ("DELETE", ["configs", id]) => secrets::remove_config(client?, id).await,

        ("GET", ["volumes"]) => volumes::list(client.ok(), call).await,
        ("GET", ["volumes", id]) => volumes::inspect(client.ok(), call, id).await,
        ("POST", ["volumes", "create"]) => volumes::create(client, call).await,
        ("PUT", ["volumes", id]) => volumes::update(client?, call, id).await,
        ("DELETE", ["volumes", id]) => volumes::remove(client.ok(), call, id).await,

        _ => stub_engine_route(call, segments),
    }
}

/// Serves the routes that need a container runtime. Lists are empty and lookups fail with status
/// 404, because dashboards and `docker inspect` stop at any other error. Other operations get 501.
fn stub_engine_route(call: &Call, segments: &[&str]) -> Result<Response> {
    let missing = |message: String| Err(Error::not_found(message));
    match (call.method.as_str(), segments) {
        ("GET", ["containers" | "images", "json"] | ["plugins"]) => Ok(json(&json!([]))),
        ("GET", ["system", "df"]) => Ok(json(&json!({
            "LayersSize": 0, "Images": [], "Containers": [], "Volumes": [], "BuildCache": [],
        }))),
        ("GET", ["containers", name, "json"]) => missing(format!("No such container: {name}")),
        ("GET", ["images", name @ .., "json"]) => {
            missing(format!("No such image: {}", name.join("/")))
        }
        ("GET", ["plugins", name @ .., "json"]) => {
            missing(format!("plugin {:?} not found", name.join("/")))
        }
        (_, ["containers" | "images" | "plugins" | "volumes" | "exec", ..])
        | ("POST", ["build" | "commit" | "session" | "grpc" | "auth", ..])
        | ("POST", ["networks", _, "connect" | "disconnect"]) => Err(Error::needs_engine(
            &format!("{} {}", call.method, call.path),
        )),
        _ => Err(page_not_found()),
    }
}

fn page_not_found() -> Error {
    Error::not_found("page not found")
}
