//! The complete Docker API of a pair, which is a `swarmd` and the Docker Engine on its host. Swarm
//! routes are served by [`Api`] and the rest is forwarded to the Engine.
//!
//! Routing is per request, because clients reuse connections. Forwarding depends on neither quorum
//! nor the node's state. System, network and event routes combine the responses of [`Api`] and the
//! Engine.

mod backends;
mod events;
mod networks;
mod system;
mod upstream;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};

pub use upstream::Upstream;

use super::{Api, ApiVersion, Result};
use backends::Backends;

/// Returns a router that presents `api` and `engine` as one Docker Engine.
pub fn router(api: Api, engine: Upstream) -> Router {
    let backends = Arc::new(Backends { api, engine });
    Router::new().fallback(move |request: Request| async move {
        let mut response = route(&backends, request).await.into_response();
        system::clamp_version_header(response.headers_mut());
        response
    })
}

async fn route(backends: &Backends, request: Request) -> Result<Response> {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let (_, path) = ApiVersion::split_path(uri.path());
    let path = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let path = path.trim_start_matches('/');
    let (resource, rest) = path.split_once('/').unwrap_or((path, ""));
    match (method.as_str(), resource, rest) {
        ("POST", "services", _) => {
            let request = networks::resolve_local_targets(backends, request).await?;
            Ok(backends.api.handle(request).await)
        }
        (_, "swarm" | "nodes" | "services" | "tasks" | "secrets" | "configs", _) => {
            Ok(backends.api.handle(request).await)
        }
        ("GET" | "HEAD", "_ping", "") => system::ping(backends, request).await,
        ("GET", "version", "") => system::version(backends, &uri.to_string()).await,
        ("GET", "info", "") => system::info(backends, &uri.to_string()).await,
        ("GET", "events", "") => events::stream(backends, request).await,
        // `channel` succeeds only on a manager. On other nodes, the Engine alone serves networks.
        (_, "networks", _) if backends.api.state().channel().is_ok() => {
            networks::route(backends, rest, request).await
        }
        _ => backends.engine.forward(request).await,
    }
}
