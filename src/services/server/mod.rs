//! The gRPC servers on the remote port and the control socket.
//!
//! A request passes through authorization, then `limits`, then [`proxy`], which forwards
//! leader-only calls, and then reaches its service.
//!
//! Each handshake runs in its own task with a deadline, so a silent client delays no others.
//! Handshakes, connections, streams and shutdown time are all bounded. Managers, workers and
//! anonymous clients have separate [`quota`]s, so none of them can lock out the others.
//!
//! - [`accept`], `handshake_error`: the listeners, their handshakes and handshake failures.
//! - `turn`: fair use of the processors among clients.
//! - [`streaming`]: the long-lived streams of agents, and paged lists.
//! - [`control_socket`]: the socket file and its permissions.
//! - [`health`], [`metrics`], `errors`: health checks, RPC metrics and the length of errors.

pub(crate) mod accept;
pub(crate) mod control_socket;
pub(super) mod errors;
pub(super) mod handshake_error;
pub(crate) mod health;
pub(super) mod limits;
pub(super) mod metrics;
pub(crate) mod old_hosts;
pub mod proxy;
pub(crate) mod quota;
pub(crate) mod streaming;
#[cfg(test)]
mod tests;
pub(crate) mod turn;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tonic::service::Routes;
use tower::ServiceBuilder;
use tower::util::BoxCloneSyncService;

use crate::identity::SecurityConfig;
use crate::identity::auth::authorize::{Authorized, Authorizer};
use crate::runtime::sleep_until;
use crate::services::members::METADATA_RETRY_SAFE;
use crate::storage::{ProposeError, StoreError};
use accept::ConnectionLimits;
use limits::{Limited, trim_head};
use proxy::{Proxied, Proxy};
use turn::{StreamExecutor, in_turns};

pub(crate) use crate::api::roles::MESSAGE_BYTES_MAX;
pub use accept::{Listener, ServeError, bind_remote};

/// Size of the prefix of a gRPC message: a compression flag and the 32-bit length.
pub(super) const PREFIX_BYTES: usize = 5;
/// Time for the in-flight calls of a connection that has expired or whose server stops.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Like [`DRAIN_TIMEOUT`], for an [`InterimServer`]. It is short, because it delays a manager's
/// start.
const INTERIM_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// HTTP/2 ping interval. A connection is closed if a ping times out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// An untrusted connection is closed after this many of its streams had a protocol error.
const STREAM_ERRORS_MAX: usize = 1024;

/// A server for the time in which no manager runs. It has no store, so it knows of no removed
/// nodes and forwards nothing.
pub(crate) struct InterimServer {
    /// Cancelled by [`InterimServer::stop`].
    pub stopping: CancellationToken,
    serving: JoinHandle<()>,
}

impl InterimServer {
    /// Starts serving. `routes` gets the token that ends their streams.
    pub(crate) fn start(
        listener: Listener,
        security: Arc<SecurityConfig>,
        routes: impl FnOnce(&CancellationToken) -> Routes,
    ) -> Self {
        let stopping = CancellationToken::new();
        let authorizer = Arc::new(Authorizer::new(security.clone(), |_| Ok(false)));
        let routes = routes(&stopping);
        let stop = stopping.clone();
        let serving = tokio::spawn(serve(
            listener, security, authorizer, None, routes, None, stop,
        ));
        InterimServer { stopping, serving }
    }

    /// Finishes in-flight responses for a short time, and stops.
    pub(crate) async fn stop(mut self) {
        self.stopping.cancel();
        let _ = tokio::time::timeout(INTERIM_DRAIN_TIMEOUT, &mut self.serving).await;
        self.serving.abort();
    }
}

/// Serves `routes` until `stop` is cancelled, then drains calls for up to [`DRAIN_TIMEOUT`]. When
/// it returns, the listener is closed, so its address can be bound again. The raft connections of
/// other managers are served on `raft_runtime`, if there is one.
pub async fn serve(
    listener: Listener,
    security: Arc<SecurityConfig>,
    authorizer: Arc<Authorizer>,
    proxy: Option<Arc<Proxy>>,
    routes: Routes,
    raft_runtime: Option<Handle>,
    stop: CancellationToken,
) {
    let close_all = CancellationToken::new();
    // Connections run in their own tasks, which must also end if this one is aborted.
    let _close_on_abort = close_all.clone().drop_guard();

    // Build the layers from the inside out. A request passes metrics, authorization, limits and the
    // proxy, in that order.
    let backlog = proxy.as_ref().map(|proxy| proxy.backlog.clone());
    let inner = routes.prepare();
    #[cfg(feature = "failpoints")]
    let inner =
        tower::service_fn(move |request| proxy::call_with_failpoint(inner.clone(), request));
    let inner = Limited::new(BoxCloneSyncService::new(Proxied { proxy, inner }));
    let service = ServiceBuilder::new()
        .layer_fn(metrics::MetricsService)
        .map_response(errors::truncate_status)
        .service(Authorized { authorizer, inner });

    let tasks = TaskTracker::new();
    let mut incoming = accept::incoming(
        &tasks,
        listener,
        security,
        raft_runtime,
        backlog.unwrap_or_default(),
        close_all.child_token(),
        stop.clone(),
    );

    while let Some(accepted) = stop.run_until_cancelled(incoming.recv()).await.flatten() {
        let connection = accepted.connection;
        let limits = accepted.limits;
        let stop = stop.clone();
        let close = connection.close.clone();

        // Unlike a tower layer, this runs before the request is queued for fair scheduling, so a
        // waiting request has already been trimmed.
        let service = TowerToHyperService::new(service.clone());
        let service = service_fn(move |mut request: http::Request<Incoming>| {
            if !limits.is_trusted {
                trim_head(&mut request);
            }
            request.extensions_mut().insert(connection.clone());
            hyper::service::Service::call(&service, request.map(Body::new))
        });

        // Serve each connection in its own task. The work of an untrusted client takes turns, so
        // that it cannot crowd out others.
        let serve_connection = async move {
            let transport = TokioIo::new(accepted.transport);
            let turns = if limits.is_trusted {
                None
            } else {
                accepted.permit.turns()
            };
            let server = http2_server(limits, StreamExecutor(turns.clone()));
            let mut serving = pin!(server.serve_connection(transport, service));

            // When the server stops or the connection expires, let the calls in flight finish.
            let expiry = limits.lifetime.map(|life| Instant::now() + life);
            let drained = async {
                tokio::select! {
                    result = &mut serving => return Ok(result),
                    () = stop.cancelled() => {}
                    () = sleep_until(expiry) => {}
                }
                serving.as_mut().graceful_shutdown();
                tokio::time::timeout(DRAIN_TIMEOUT, serving).await
            };
            let drained = pin!(drained);
            match close.run_until_cancelled(in_turns(turns, drained)).await {
                Some(Ok(Err(error))) => tracing::debug!(%error, "connection failed"),
                Some(Err(_)) => tracing::debug!("drain timed out; closing connection"),
                _ => {}
            }
            drop(accepted.permit);
        };
        tasks.spawn_on(serve_connection, &accepted.runtime);
    }

    drop(incoming);
    tasks.close();
    tasks.wait().await;
}

fn http2_server(
    limits: &ConnectionLimits,
    executor: StreamExecutor,
) -> http2::Builder<StreamExecutor> {
    let mut server = http2::Builder::new(executor);
    server
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(limits.streams)
        .initial_stream_window_size(limits.stream_window_bytes)
        .initial_connection_window_size(limits.window_bytes)
        .max_header_list_size(limits.header_bytes)
        // All calls may be cancelled together, as when the agents behind a follower time out.
        .max_pending_accept_reset_streams(limits.streams as usize)
        .max_local_error_reset_streams((!limits.is_trusted).then_some(STREAM_ERRORS_MAX))
        // gRPC does not use `Date`, and each new value takes a slot in the HPACK header table.
        .auto_date_header(false);
    server
}

/// Maps a store error to a gRPC status.
pub(super) fn store_status(error: StoreError) -> Status {
    match error {
        StoreError::Propose(ProposeError::NotLeader) => {
            let mut status = Status::unavailable(error.to_string());
            let yes = MetadataValue::from_static("true");
            status.metadata_mut().insert(METADATA_RETRY_SAFE, yes);
            status
        }
        StoreError::Propose(error) => Status::unavailable(error.to_string()),
        StoreError::Closed => Status::unavailable(error.to_string()),
        error => Status::internal(error.to_string()),
    }
}
