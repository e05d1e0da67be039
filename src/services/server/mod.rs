//! The gRPC servers on the remote port and the control socket.
//!
//! A request passes through [`proxy`], which forwards leader-only calls, then through
//! authorization, and then reaches its service.
//!
//! Each handshake runs in its own task with a deadline, so a silent client delays no others.
//! Handshakes, connections, streams and shutdown time are all bounded. Authenticated and anonymous
//! clients have separate [`quota`]s, so anonymous ones cannot lock out cluster members.
//!
//! - [`accept`], `handshake_error`: the listeners, their handshakes and handshake failures.
//! - [`streaming`]: the long-lived streams of agents, and paged lists.
//! - [`control_socket`]: the socket file and its permissions.
//! - [`health`], [`metrics`], `message_size`: health checks, RPC metrics and the size limit.

pub(crate) mod accept;
pub(crate) mod control_socket;
mod handshake_error;
pub(crate) mod health;
mod message_size;
mod metrics;
pub mod proxy;
pub(crate) mod quota;
pub(crate) mod streaming;
#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::{ServiceBuilder, ServiceExt as _};

use crate::identity::SecurityConfig;
use crate::identity::auth::authorize::{Authorized, Authorizer};
use crate::storage::StoreError;
use proxy::{Proxied, Proxy};

pub use accept::{Listener, ServeError, bind_remote};
pub(crate) use message_size::MESSAGE_BYTES_MAX;
pub(super) use message_size::PREFIX_BYTES;

/// Time that shutdown waits for in-flight calls before closing connections.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// HTTP/2 ping interval. A connection is closed if a ping times out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum streams per connection. A follower forwards all its agents over one connection.
const STREAMS_MAX: u32 = 65_536;
/// A connection is closed if more requests than this are cancelled before the server accepts them.
/// Many agents behind one follower may time out together.
const PENDING_RESETS_MAX: usize = 1024;
/// HTTP/2 flow control windows. The log streams of paused clients may fill half of a connection's.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Maximum metadata size of a request, far above what forwarding adds.
const HEADER_BYTES_MAX: u32 = 64 * 1024;

/// Stops the task that runs [`serve`], aborting it after `timeout`.
pub async fn shutdown(serving: JoinHandle<()>, stop: &CancellationToken, timeout: Duration) {
    stop.cancel();
    let abort = serving.abort_handle();
    if tokio::time::timeout(timeout, serving).await.is_err() {
        abort.abort();
    }
}

/// Serves `routes` until `stop` is cancelled, then drains calls for up to [`DRAIN_TIMEOUT`].
pub async fn serve(
    listener: Listener,
    security: Arc<SecurityConfig>,
    authorizer: Arc<Authorizer>,
    proxy: Option<Arc<Proxy>>,
    routes: Routes,
    stop: CancellationToken,
) {
    let name = listener.name();
    let close_all = CancellationToken::new();
    // Connections run in their own tasks, which must also end if this one is aborted.
    let _close_on_abort = close_all.clone().drop_guard();
    let inner = routes.prepare();
    let inner = Authorized { authorizer, inner };
    let service = ServiceBuilder::new()
        .layer_fn(metrics::MetricsService)
        .map_response(message_size::map_status)
        .service(Proxied { proxy, inner });
    let connections = TaskTracker::new();
    let mut incoming = accept::incoming(listener, security, close_all.child_token(), stop.clone());
    while let Some(accepted) = stop.run_until_cancelled(incoming.recv()).await.flatten() {
        let connection = accepted.connection;
        let (stop, close) = (stop.clone(), connection.close.clone());
        let service = service
            .clone()
            .map_request(move |mut request: http::Request<Incoming>| {
                request.extensions_mut().insert(connection.clone());
                request.map(Body::new)
            });
        connections.spawn(async move {
            let service = TowerToHyperService::new(service);
            let mut serving =
                pin!(http2_server().serve_connection(TokioIo::new(accepted.transport), service));
            let drained = async {
                if let Some(result) = stop.run_until_cancelled(&mut serving).await {
                    return result;
                }
                serving.as_mut().graceful_shutdown();
                serving.await
            };
            if let Some(Err(error)) = close.run_until_cancelled(drained).await {
                tracing::debug!(%error, "connection failed");
            }
            drop(accepted.permit);
        });
    }
    drop(incoming);
    connections.close();
    if tokio::time::timeout(DRAIN_TIMEOUT, connections.wait())
        .await
        .is_err()
    {
        tracing::warn!(name, "drain timed out; closing connections");
    }
    close_all.cancel();
    connections.wait().await;
}

fn http2_server() -> http2::Builder<TokioExecutor> {
    let mut server = http2::Builder::new(TokioExecutor::new());
    server
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        // gRPC does not use `Date`, and each new value takes a slot in the HPACK header table.
        .auto_date_header(false);
    server
}

/// Maps a store error to a gRPC status.
pub(super) fn store_status(error: StoreError) -> Status {
    match error {
        StoreError::Propose(error) => Status::unavailable(error.to_string()),
        StoreError::Closed => Status::unavailable(error.to_string()),
        error => Status::internal(error.to_string()),
    }
}
