//! The routes of the roles `view` and `deploy`; see `docs/access.md`.
//!
//! A listener with one of these roles serves only the routes that [`Route::of`] lists. [`rebuild`]
//! bounds each request and [`load`] their number. [`engine`] and [`super::redact`] then limit what
//! is shown, and the Control service what is stored.

mod engine;
mod load;
mod rebuild;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::{Method, StatusCode};
use http_body_util::Limited;
use tokio::sync::OwnedSemaphorePermit;
use tower::ServiceExt as _;
use tracing::Instrument as _;

use super::error::{Error, Result};
use super::proxy::decode;
use super::request::decode_path;
use super::routes::response::json;
use crate::api::admin::Scope;
use crate::identity::auth::audit::Audit;
use crate::identity::origin::Origin;
use crate::services::server::quota::Pace;
use load::Places;

const WRITE_BYTES_PER_SECOND: usize = 512 << 10;
/// The size at which a small write is counted, which makes 32 of them a second.
const WRITE_BYTES_MIN: usize = 16 << 10;
/// Each new stream makes the leader read the tasks of a service, even if its client leaves at once.
const LOG_STREAMS_PER_SECOND: usize = 4;
/// Maximum size of an Engine's response, which is decoded in one piece.
const ENGINE_BYTES_MAX: usize = 16 << 20;

/// A kind of route that a limited role may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    Read,
    /// A read of the Engine's containers, images, volumes or plugins.
    EngineRead,
    Events,
    Logs,
    Registry,
    Write,
}

impl Route {
    /// Returns `None` if only `admin` may use the route.
    fn of(method: &Method, path: &str) -> Option<Route> {
        let segments: Vec<&str> = path.split('/').skip(1).collect();
        Some(match (method.as_str(), segments.as_slice()) {
            ("GET" | "HEAD", ["_ping"]) | ("GET", ["version" | "info" | "swarm"]) => Route::Read,
            ("GET", ["nodes" | "tasks"] | ["nodes" | "tasks", _]) => Route::Read,
            ("GET", [kind] | [kind, _]) if is_stack_object(kind) => Route::Read,
            ("GET", ["events"]) => Route::Events,
            ("GET", ["containers", "json"] | ["containers", _, "json"])
            | ("GET", ["images" | "plugins", .., "json"])
            | ("GET", ["plugins" | "volumes"] | ["volumes", _]) => Route::EngineRead,
            ("GET", ["services" | "tasks", _, "logs"]) => Route::Logs,
            ("GET", ["distribution", .., "json"]) => Route::Registry,
            ("POST", ["services" | "secrets" | "configs", _, "update"]) => Route::Write,
            ("POST", [kind, "create"]) | ("DELETE", [kind, _]) if is_stack_object(kind) => {
                Route::Write
            }
            _ => return None,
        })
    }

    fn is_granted(self, scope: &Scope) -> bool {
        match self {
            Route::Read | Route::EngineRead | Route::Events => true,
            Route::Logs | Route::Registry | Route::Write => !scope.stacks.is_empty(),
        }
    }
}

fn is_stack_object(kind: &str) -> bool {
    matches!(kind, "services" | "networks" | "secrets" | "configs")
}

/// Returns a router that serves the part of `router` that `scope` allows.
pub(super) fn restrict(router: Router, scope: Scope) -> Router {
    let listener = Arc::new(Restricted {
        router,
        scope,
        reads: Places::new("reads", 4),
        engine_reads: Places::new("reads of the Docker Engine", 2),
        writes: Places::new("writes", 2),
        registry_queries: Places::new("registry queries", 2),
        event_streams: Places::new("event streams", 32),
        log_streams: Places::new("log streams", 8),
        write_pace: Pace::new(WRITE_BYTES_PER_SECOND),
        log_pace: Pace::new(LOG_STREAMS_PER_SECOND),
        read_audit: Audit::default(),
        write_audit: Audit::default(),
    });
    Router::new().fallback(move |request: Request| listener.clone().serve(request))
}

/// The state of one limited listener.
struct Restricted {
    router: Router,
    scope: Scope,
    reads: Places,
    engine_reads: Places,
    writes: Places,
    registry_queries: Places,
    event_streams: Places,
    log_streams: Places,
    write_pace: Pace,
    log_pace: Pace,
    read_audit: Audit,
    /// Separate, so that a flood of refused reads hides no refused write.
    write_audit: Audit,
}

impl Restricted {
    async fn serve(self: Arc<Self>, request: Request) -> Response {
        let attempt = Attempt::of(&request);
        let (route, place) = match self.admit(&attempt).await {
            Ok(admitted) => admitted,
            Err(error) => return self.logged(&attempt, Err(error)),
        };

        // The request runs as a task of its own. Otherwise a client could free its concurrency
        // permit by hanging up, while the manager still works for it.
        let work = async move {
            let result = self.forward(route, request).await;
            let response = self.logged(&attempt, result);
            match route {
                // A reader of logs may pause. One of events may not: an Engine delays each event,
                // and the operation that causes it, for a subscriber that has fallen behind.
                Route::Logs => load::hold_while_open(response, place),
                _ => load::hold_until_read(response, place),
            }
        };
        let response = tokio::spawn(work.in_current_span()).await;
        response
            .map_err(|_| Error::internal("the request was interrupted"))
            .into_response()
    }

    /// Checks the route, and waits for a place among the requests of its kind.
    async fn admit(&self, attempt: &Attempt) -> Result<(Route, OwnedSemaphorePermit)> {
        let Attempt { method, path, .. } = attempt;
        let Some(route) = Route::of(method, path).filter(|route| route.is_granted(&self.scope))
        else {
            let role = self.scope.role();
            return Err(Error::forbidden(format!(
                "role {role} may not use {method} {path:.100}"
            )));
        };
        let places = match route {
            Route::Read => &self.reads,
            Route::EngineRead => &self.engine_reads,
            Route::Events => &self.event_streams,
            Route::Logs => &self.log_streams,
            Route::Registry => &self.registry_queries,
            Route::Write => &self.writes,
        };
        Ok((route, places.take().await?))
    }

    async fn forward(&self, route: Route, request: Request) -> Result<Response> {
        // The request gets this listener's role, and cannot name another user.
        let (mut head, body) = request.into_parts();
        let mut origin = head.extensions.remove::<Origin>().unwrap_or_default();
        origin.actor.scope = Some(self.scope.clone());
        origin.may_delegate = false;
        let mut request = rebuild::head(&head)?;
        request.extensions_mut().insert(origin);

        // Rate-limit writes by their size, and log requests by their number.
        if route == Route::Write {
            let body = rebuild::body(body).await?;
            self.write_pace.charge(body.len().max(WRITE_BYTES_MIN));
            self.write_pace.wait().await;
            *request.body_mut() = body.into();
        } else if route == Route::Logs {
            self.log_pace.charge(1);
            self.log_pace.wait().await;
        }

        // The Engine knows nothing of roles, so filter its objects and events on the way back.
        let respond = async {
            let Ok(response) = self.router.clone().oneshot(request).await;
            match route {
                Route::EngineRead => {
                    let response = response.map(|b| Body::new(Limited::new(b, ENGINE_BYTES_MAX)));
                    let mut objects = decode(response).await?;
                    engine::ENGINE_FIELDS.apply(&mut objects);
                    Ok(json(&objects))
                }
                Route::Events if response.status().is_success() => {
                    Ok(response.map(engine::shown_events))
                }
                _ => Ok(response),
            }
        };

        let response = tokio::time::timeout(load::RESPONSE_TIMEOUT, respond).await;
        response.map_err(|_| {
            Error::unavailable(match route {
                Route::Write => {
                    "the write timed out, and may still take effect; inspect its object"
                }
                _ => "the manager or its Docker Engine does not respond",
            })
        })?
    }

    /// Returns the response, and logs it if it is a refusal or a failed write.
    fn logged(&self, attempt: &Attempt, result: Result<Response>) -> Response {
        let response = result.into_response();
        let Some(Error { status, message }) = response.extensions().get::<Error>() else {
            return response;
        };
        let audit = match *status {
            _ if !attempt.method.is_safe() => &self.write_audit,
            StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS => &self.read_audit,
            _ => return response,
        };
        let user = &attempt.origin.actor.user;
        let listener = &attempt.origin.actor.listener;
        let method = format!("{:.10}", attempt.method.as_str());
        let path = format!("{:.100}", attempt.path);
        let error = format!("{message:.250}");
        if let Some(suppressed) = audit.admit((user, &method, &path, &error)) {
            tracing::info!(target: "audit", method, path, user, listener, error, suppressed, "request refused");
        }
        response
    }
}

/// The facts about a request that outlive it, for the log.
struct Attempt {
    method: Method,
    path: String,
    origin: Origin,
}

impl Attempt {
    fn of(request: &Request) -> Attempt {
        Attempt {
            method: request.method().clone(),
            path: decode_path(request.uri()).1,
            origin: request
                .extensions()
                .get::<Origin>()
                .cloned()
                .unwrap_or_default(),
        }
    }
}
