//! The gRPC servers on the remote port and the control socket.
//!
//! A request passes through [`proxy`], which forwards leader-only calls, then through
//! authorization, and then reaches its service.
//!
//! Each handshake runs in its own task with a deadline, so a silent client delays no others.
//! Handshakes, connections, streams and shutdown time are all bounded. Authenticated and anonymous
//! clients have separate [`quota`]s, so anonymous ones cannot lock out cluster members.
//!
//! - [`accept`], [`stream`]: the accept loop and established connections.
//! - [`control_socket`]: the socket file and its permissions.
//! - [`health`], [`metrics`]: health checks and RPC metrics.

pub(crate) mod accept;
pub(crate) mod control_socket;
mod handshake_error;
pub(crate) mod health;
mod metrics;
mod oversized;
pub mod proxy;
pub(crate) mod quota;
pub(crate) mod stream;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::Server;
use tower::util::MapResponseLayer;

use crate::identity::SecurityConfig;
use crate::identity::auth::authorize::{AuthorizeLayer, Authorizer};
use crate::storage::StoreError;
use control_socket::ControlSocket;
use proxy::{Proxy, ProxyLayer};

/// Maximum size of a request message, for all services.
pub const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Time that shutdown waits for in-flight calls before closing connections.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
/// Time allowed for forcibly closed connections to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of connections waiting to be accepted.
const BACKLOG: u32 = 1024;
/// HTTP/2 ping interval. A connection is closed if a ping times out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum streams per connection. A follower forwards thousands of agents over one.
const STREAMS_MAX: u32 = 65_536;
/// HTTP/2 flow control windows.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Maximum metadata size of a request, far above what forwarding adds.
const HEADER_BYTES_MAX: u32 = 64 * 1024;

/// An error binding or serving a listener.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("missing or invalid listen address {address}: {source}")]
    Bind {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("only the remote listener can be duplicated")]
    NotRemote,
    #[error("serving {name} failed: {source}")]
    Serve {
        name: String,
        source: tonic::transport::Error,
    },
}

/// Binds the remote port. Port 0 chooses a free one, see [`Listener::local_addr`].
pub async fn bind_remote(address: SocketAddr) -> Result<Listener, ServeError> {
    let listener = if address.ip() == Ipv6Addr::UNSPECIFIED {
        bind_dual_stack(address).await
    } else {
        TcpListener::bind(address).await
    };
    listener
        .map(Listener::Remote)
        .map_err(|source| ServeError::Bind { address, source })
}

/// Listens on IPv4 and IPv6 regardless of `net.ipv6.bindv6only`, or on IPv4 alone if the kernel
/// has no IPv6.
async fn bind_dual_stack(address: SocketAddr) -> io::Result<TcpListener> {
    let Ok(socket) = TcpSocket::new_v6() else {
        return TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await;
    };
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// A bound remote port or control socket.
pub enum Listener {
    Remote(TcpListener),
    Control(ControlSocket),
}

impl Listener {
    /// Returns the bound address of a remote listener.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        match self {
            Listener::Remote(listener) => listener.local_addr().ok(),
            Listener::Control(_) => None,
        }
    }

    /// Duplicates a remote listener. Each connection is accepted by one of the two.
    pub(crate) fn duplicate(&self) -> Result<Listener, ServeError> {
        let Listener::Remote(listener) = self else {
            return Err(ServeError::NotRemote);
        };
        let address = listener.local_addr();
        let bind = |source| match &address {
            Ok(address) => ServeError::Bind {
                address: *address,
                source,
            },
            Err(_) => ServeError::NotRemote,
        };
        let fd = listener.as_fd().try_clone_to_owned().map_err(bind)?;
        TcpListener::from_std(std::net::TcpListener::from(fd))
            .map(Listener::Remote)
            .map_err(bind)
    }

    fn name(&self) -> String {
        match self {
            Listener::Remote(listener) => match listener.local_addr() {
                Ok(address) => address.to_string(),
                Err(_) => "the remote port".to_owned(),
            },
            Listener::Control(socket) => socket.path().display().to_string(),
        }
    }
}

/// Stops a server, aborting it after `timeout`.
pub async fn shutdown(
    serving: JoinHandle<Result<(), ServeError>>,
    stop: &CancellationToken,
    timeout: Duration,
) {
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
) -> Result<(), ServeError> {
    let name = listener.name();
    let close_all = CancellationToken::new();
    let incoming = accept::incoming(listener, security, close_all.child_token(), stop.clone());
    let serving = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(Some(STREAMS_MAX))
        .initial_stream_window_size(Some(STREAM_WINDOW_BYTES))
        .initial_connection_window_size(Some(CONNECTION_WINDOW_BYTES))
        .http2_max_header_list_size(Some(HEADER_BYTES_MAX))
        .layer(tower::layer::layer_fn(metrics::Measured))
        .layer(MapResponseLayer::new(oversized::map_status))
        .layer(ProxyLayer::new(proxy))
        .layer(AuthorizeLayer::new(authorizer))
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
    let deadline = async {
        stop.cancelled().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
        tracing::warn!(name, "drain timed out; closing connections");
        close_all.cancel();
        tokio::time::sleep(CLOSE_TIMEOUT).await;
    };
    let result = tokio::select! {
        result = serving => result,
        () = deadline => Ok(()),
    };
    close_all.cancel();
    result.map_err(|source| ServeError::Serve { name, source })
}

/// Maps a store error to a gRPC status.
pub(super) fn store_status(error: StoreError) -> Status {
    match error {
        StoreError::Propose(error) => Status::unavailable(error.to_string()),
        StoreError::Closed => Status::unavailable(error.to_string()),
        error => Status::internal(error.to_string()),
    }
}
