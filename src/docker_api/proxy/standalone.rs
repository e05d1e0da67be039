//! `swarmd proxy`: the Docker socket of a pair, in a process that outlives the manager.
//!
//! The proxy has no state. The Engine's routes go straight to the Engine, and all others to the
//! manager, which merges the Engine's part in. While the manager is down or hung, swarm routes fail
//! with status 503 and merged routes get the Engine's answer.

use std::path::PathBuf;
use std::task::{Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::{StreamExt as _, stream};
use http::{HeaderValue, Method};
use tokio_util::sync::CancellationToken;

use super::prune;
use super::table::Route;
use super::upstream::{self, Upstream};
use super::volumes::{self, Wanted};
use super::{AUTH_HEADER, containers, into_router, system};
use crate::docker_api::request::decode_path;
use crate::docker_api::{Error, Result, USER_HEADER};
use crate::identity::origin::Origin;
use crate::runtime::STALL_TIMEOUT;

/// Time after which a manager that has not answered a probe counts as hung.
const PROBE_TIMEOUT: Duration = STALL_TIMEOUT;
/// Shorter, because every CLI command starts with a ping, and the CLI waits only two seconds.
const PING_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a router that presents the Engine and the manager at these sockets as one Docker Engine.
pub(crate) fn router(engine: PathBuf, manager: PathBuf) -> Router {
    let proxy = Proxy {
        engine: Upstream::engine(engine),
        manager: Upstream::manager(manager),
    };
    into_router(move |request| {
        let proxy = proxy.clone();
        end_events_on_drain(request, move |request| proxy.route(request))
    })
}

/// Serves `request` with `route`, and aborts a stream of events once the listener drains. Unlike
/// other streams, it would never finish, and its client can resume it at the next process.
async fn end_events_on_drain<F>(
    request: Request,
    route: impl FnOnce(Request) -> F,
) -> Result<Response>
where
    F: Future<Output = Result<Response>>,
{
    let is_events = decode_path(request.uri()).1.trim_start_matches('/') == "events";
    let draining = request.extensions().get::<CancellationToken>().cloned();
    let response = route(request).await?;
    match draining {
        Some(draining) if is_events && response.status().is_success() => {
            Ok(response.map(|body| abort_on(draining.cancelled_owned(), body)))
        }
        _ => Ok(response),
    }
}

/// Passes a stream of events on, and fails it once `signal` completes. After a regular end,
/// `docker events` would report success, although it has missed events.
fn abort_on(signal: impl Future<Output = ()> + Send + 'static, events: Body) -> Body {
    let mut events = events.into_data_stream().take_until(Box::pin(signal));
    Body::from_stream(stream::poll_fn(move |context| {
        let next = ready!(events.poll_next_unpin(context));
        if events.take_result().is_some() {
            return Poll::Ready(Some(Err(axum::Error::new("the client must reconnect"))));
        }
        Poll::Ready(next)
    }))
}

#[derive(Clone)]
struct Proxy {
    engine: Upstream,
    manager: Upstream,
}

impl Proxy {
    async fn route(self, mut request: Request) -> Result<Response> {
        // Requests for the Engine alone must work whatever the manager's state, so they skip the
        // probe.
        let route = Route::of(request.method(), request.uri());
        let timeout = match route {
            Route::Engine => return self.engine.forward(request).await,
            Route::ContainerChange(name, action) => {
                return containers::change(&self.engine, &name, &action, request).await;
            }
            Route::Ping => PING_PROBE_TIMEOUT,
            _ => PROBE_TIMEOUT,
        };

        // A write that was sent to a hung manager could take effect long after it has failed.
        if let Err(error) = self.probe(timeout).await {
            return self.route_without_manager(route, request, error).await;
        }

        // The manager believes this header, so a value from the client must never reach it.
        let origin = request.extensions().get::<Origin>();
        let user = origin.and_then(|origin| HeaderValue::from_str(&origin.actor.user).ok());
        let user = user.unwrap_or(HeaderValue::from_static("unknown"));
        request.headers_mut().insert(USER_HEADER, user);

        // Forwarding consumes the request, so keep what is needed to repeat a read if the manager
        // is lost meanwhile.
        let method = request.method().clone();
        let uri = request.uri().to_string();
        let credential = request.headers().get(AUTH_HEADER).cloned();
        let response = tokio::select! {
            response = self.manager.forward(request) => response,
            error = self.manager_lost(timeout) => Err(error),
        };

        match response {
            // A read has no body, and can be repeated.
            Err(error) if method.is_safe() => {
                let mut request = upstream::request(method, &uri, Body::empty())?;
                if let Some(credential) = credential {
                    request.headers_mut().insert(AUTH_HEADER, credential);
                }
                self.route_without_manager(route, request, error).await
            }
            response => response,
        }
    }

    /// Serves as much of a request as the Engine can alone, so that local containers stay
    /// manageable.
    async fn route_without_manager(
        self,
        route: Route,
        request: Request,
        cause: Error,
    ) -> Result<Response> {
        let error = Error::unavailable(format!("{cause}; see `systemctl status swarmd`"));
        let uri = request.uri().to_string();

        match route {
            Route::Swarm | Route::ServiceWrite => Err(error),
            Route::Info => {
                let info = self.engine.get(&uri).await?;
                Ok(system::with_warnings(info, [system::warning(&error)]))
            }
            // The client must reconnect once the manager is back, or it would miss swarm events.
            Route::Events => {
                let response = self.engine.forward(request).await?;
                Ok(response.map(|body| abort_on(self.manager_back(), body)))
            }
            Route::Volumes(rest) => match (request.method().as_str(), rest.as_str()) {
                ("GET", "") => {
                    let local = self.engine.get(&uri).await?;
                    Ok(volumes::without_cluster(&local, &error))
                }
                ("POST", _) => match volumes::read_create(request).await? {
                    (Wanted::Local, request) => self.engine.forward(request).await,
                    (Wanted::Cluster, _) => Err(error),
                },
                _ => self.engine.forward(request).await,
            },
            Route::VolumePrune => prune::guard(&self.engine, request, async |_| Err(error)).await,
            Route::Engine
            | Route::ContainerChange(..)
            | Route::DigestLookup(_)
            | Route::Ping
            | Route::Version
            | Route::Networks(_) => self.engine.forward(request).await,
        }
    }

    /// Sends a request that the manager answers in any state, without asking the Engine.
    async fn probe(&self, timeout: Duration) -> Result<()> {
        let request = upstream::request(Method::OPTIONS, "/swarm", Body::empty())?;
        let response = tokio::time::timeout(timeout, self.manager.forward(request)).await;
        let hung = |_| self.manager.unreachable("it does not respond");
        response.map_err(hung)?.map(drop)
    }

    /// Waits until a probe fails.
    async fn manager_lost(&self, timeout: Duration) -> Error {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if let Err(error) = self.probe(timeout).await {
                return error;
            }
        }
    }

    async fn manager_back(self) {
        while self.probe(PROBE_TIMEOUT).await.is_err() {
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn draining_ends_only_streams_of_events() {
        for (uri, ends) in [
            ("/v1.41/events?since=1", true),
            ("/containers/events/logs", false),
        ] {
            let draining = CancellationToken::new();
            let request = Request::builder().uri(uri).extension(draining.clone());
            let request = request.body(Body::empty()).unwrap();
            let endless = Body::from_stream(futures::stream::pending::<std::io::Result<String>>());
            let route = |_: Request| std::future::ready(Ok(Response::new(endless)));
            let response = end_events_on_drain(request, route).await.unwrap();
            let mut body = response.into_body().into_data_stream();
            assert!(body.next().now_or_never().is_none(), "{uri}");
            draining.cancel();
            let next = body.next().now_or_never();
            assert_eq!(matches!(next, Some(Some(Err(_)))), ends, "{uri}");
        }
    }

    #[tokio::test]
    async fn events_that_end_before_the_signal_end_regularly() {
        let body = abort_on(std::future::pending(), Body::from("event\n"));
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        assert_eq!(bytes, "event\n");
    }
}
