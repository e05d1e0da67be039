//! The complete Docker API of a pair, which is a `swarmd` and the Docker Engine on its host. Swarm
//! routes are served by [`Api`] and the rest is forwarded to the Engine.
//!
//! Routing is per request, because clients reuse connections. Forwarding depends on neither quorum
//! nor the node's state. System, network, volume and event routes combine the responses of [`Api`]
//! and the Engine. [`standalone`] puts a second process in front, which shares the route table.

mod backends;
mod containers;
pub(crate) mod data_root;
pub mod engine_config;
mod events;
mod networks;
mod prune;
pub(crate) mod standalone;
mod system;
pub(super) mod table;
#[cfg(test)]
mod tests;
mod upstream;
mod volumes;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use http::HeaderValue;

pub(crate) use events::lines as event_lines;
pub use upstream::Upstream;
pub(super) use upstream::{decode, relay};

use super::{Api, Result};
use backends::Backends;
use table::Route;

/// The request header with the credential for a registry.
const AUTH_HEADER: &str = "x-registry-auth";

/// Returns a router that presents `api` and `engine` as one Docker Engine.
pub(crate) fn router(api: Api, engine: Upstream) -> Router {
    let backends = Backends {
        api,
        engine,
        engine_version: Default::default(),
    };
    into_router(move |request| {
        let backends = Backends {
            api: backends.api.acting_for(&request),
            ..backends.clone()
        };
        async move { route(&backends, request).await }
    })
}

fn into_router<F>(route: impl Fn(Request) -> F + Clone + Send + Sync + 'static) -> Router
where
    F: Future<Output = Result<Response>> + Send + 'static,
{
    Router::new().fallback(move |request: Request| async move { route(request).await })
}

async fn route(backends: &Backends, request: Request) -> Result<Response> {
    let uri = request.uri().clone();
    let route = Route::of(request.method(), &uri);
    if matches!(route, Route::Swarm | Route::ServiceWrite) {
        system::check_inactive(backends, request.method(), &uri).await?;
    }

    match route {
        Route::ServiceWrite => {
            let request = networks::resolve_local_targets(backends, request).await?;
            Ok(backends.api.handle(request).await)
        }
        Route::Swarm => Ok(backends.api.handle(request).await),
        Route::ContainerChange(name, action) => {
            containers::change(&backends.engine, &name, &action, request).await
        }
        Route::DigestLookup(image) => look_up_digest(backends, &image, request).await,
        Route::Ping => system::ping(backends, request).await,
        Route::Version => system::version(backends, &uri.to_string()).await,
        Route::Info => system::info(backends, &uri.to_string()).await,
        Route::Events => events::stream(backends, request).await,
        // `channel` succeeds only on a manager. On other nodes, the Engine alone serves networks.
        Route::Networks(rest) if backends.api.state().channel().is_ok() => {
            networks::route(backends, &rest, request).await
        }
        Route::Volumes(rest) => volumes::route(backends, &rest, request).await,
        Route::VolumePrune => prune::route(backends, request).await,
        Route::Networks(_) | Route::Engine => backends.engine.forward(request).await,
    }
}

/// Has the Engine look up an image, because only it is configured with private CAs and proxies.
async fn look_up_digest(backends: &Backends, image: &str, request: Request) -> Result<Response> {
    let result = forward_lookup(backends, image, request).await;
    if !result
        .as_ref()
        .is_ok_and(|response| response.status().is_success())
    {
        backends.api.context.outages.record_failure(image);
    }
    result
}

/// Forwards the lookup of an image, with the cluster's login if the client has sent none.
async fn forward_lookup(
    backends: &Backends,
    image: &str,
    mut request: Request,
) -> Result<Response> {
    let header = request.headers().get(AUTH_HEADER);
    let sent = header
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();

    let credential = backends.api.context.lookup_credential(image, sent)?;
    if credential != sent
        && let Ok(value) = HeaderValue::try_from(credential)
    {
        request.headers_mut().insert(AUTH_HEADER, value);
    }

    backends.engine.forward(request).await
}
