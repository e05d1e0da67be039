//! The Unix sockets and TLS ports that serve the Docker API.

mod http2;
mod setting;
mod tls;

use std::io;
use std::mem::ManuallyDrop;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use setting::{ListenAddress, ListenerSetting};
pub use tls::TlsFiles;

use super::proxy::Upstream;
use super::routes::response::with_version_headers;
use super::{escape, metrics};
use crate::identity::auth::audit::warn_limited;
use crate::identity::files::{PUBLIC_DIR_MODE, ensure_dir};
use crate::identity::origin::Origin;
use crate::services::server::control_socket::{ControlSocket, ControlSocketError};
use crate::storage::dir::files::parent_of;
use http2::Protocol;

/// Maximum open connections. Further clients wait in the listen backlog.
const MAX_CONNECTIONS: usize = 8192;
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 429 Too Many Requests\r\nConnection: close\r\n\r\n\
    too many connections to this listener\n";
/// Time after which a connection that has sent no complete request head is closed. It exceeds the
/// clients' own idle timeouts, so that clients close first. Streamed responses and upgraded
/// connections are not affected.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Time for which a listener that has stopped accepting serves the requests in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
/// Time for a client that has just connected to a draining listener to send its request.
const DRAIN_DELAY: Duration = Duration::from_secs(1);

/// The routes of a listener, and the state that its connections share.
struct Server {
    name: String,
    router: Router,
    /// The Engine that gets the connections which begin with the HTTP/2 preface.
    http2_engine: Option<Upstream>,
    /// Closes each connection after its current request. Handlers find it in the extensions of a
    /// request.
    draining: CancellationToken,
    /// Runs the upgraded connections. Handlers find it in the extensions of a request.
    tunnels: TaskTracker,
    /// Counts only identified clients, so that TLS handshakes cannot use it up.
    connections: Semaphore,
    buffer_bytes: usize,
    runtime: Handle,
}

impl Server {
    fn new(
        name: String,
        router: Router,
        http2_engine: Option<Upstream>,
        capacity: &Capacity,
    ) -> Arc<Server> {
        Arc::new(Server {
            name,
            router,
            http2_engine,
            draining: CancellationToken::new(),
            tunnels: TaskTracker::new(),
            connections: Semaphore::new(capacity.connections),
            buffer_bytes: capacity.buffer_bytes,
            runtime: match &capacity.runtime {
                Some(runtime) => runtime.handle().clone(),
                None => Handle::current(),
            },
        })
    }
}

/// A listening socket. Its file is never removed: if a container mounts the path while it is
/// missing, the Engine creates a directory there.
pub(crate) struct Listener {
    socket: Socket,
    /// See [`Listener::pass_http2_to`].
    http2_engine: Option<Upstream>,
}

enum Socket {
    /// Never dropped, because dropping a `ControlSocket` removes its file.
    Bound(ManuallyDrop<ControlSocket>),
    Inherited(UnixListener),
    Tls(TcpListener, Arc<tls::Acceptor>),
}

impl From<ControlSocket> for Listener {
    fn from(socket: ControlSocket) -> Listener {
        Listener::new(Socket::Bound(ManuallyDrop::new(socket)))
    }
}

impl Listener {
    fn new(socket: Socket) -> Listener {
        Listener {
            socket,
            http2_engine: None,
        }
    }

    /// Binds `path` with mode 0660 and holds it until exit. Fails if another process serves it.
    /// A missing directory is open to all, so that the group can reach the socket.
    pub(crate) fn bind(path: &Path, group: u32) -> Result<Listener, ControlSocketError> {
        ensure_dir(parent_of(path), PUBLIC_DIR_MODE)?;
        ControlSocket::bind(path, Some(group)).map(Listener::from)
    }

    /// Adopts a socket passed by systemd (socket activation).
    pub(crate) fn inherit(socket: std::os::unix::net::UnixListener) -> io::Result<Listener> {
        socket.set_nonblocking(true)?;
        Ok(Listener::new(Socket::Inherited(UnixListener::from_std(
            socket,
        )?)))
    }

    /// Binds `HOST:PORT` for clients with a certificate. Fails if one of the files is invalid.
    pub(crate) fn bind_tls(address: &str, files: TlsFiles) -> anyhow::Result<Listener> {
        let acceptor = Arc::new(tls::Acceptor::new(files)?);
        let socket = std::net::TcpListener::bind(address)?;
        socket.set_nonblocking(true)?;
        Ok(Listener::new(Socket::Tls(
            TcpListener::from_std(socket)?,
            acceptor,
        )))
    }

    /// Passes the connections that begin with the HTTP/2 preface to `engine`, instead of refusing
    /// them. They bypass the router, so this is only for a listener with the role `admin`.
    ///
    /// A TLS port still refuses them, as an Engine's does unless HTTP/2 was agreed in the handshake.
    pub(crate) fn pass_http2_to(&mut self, engine: Upstream) {
        match self.socket {
            Socket::Bound(_) | Socket::Inherited(_) => self.http2_engine = Some(engine),
            Socket::Tls(..) => {}
        }
    }

    /// Serves connections until the future is dropped. `name` is the listener's name in the history.
    pub(crate) async fn serve(self, name: String, router: Router, capacity: Capacity) -> ! {
        let server = Server::new(name, router, self.http2_engine.clone(), &capacity);
        self.accept_all(&server, &mut JoinSet::new()).await
    }

    /// Like [`Listener::serve`], until `stop` completes. If systemd holds the socket, leaves new
    /// clients to the next process, and lets open requests and streams finish.
    pub(crate) async fn serve_until(self, name: String, router: Router, stop: impl Future) {
        let server = Server::new(name, router, self.http2_engine.clone(), &Capacity::full());
        let mut connections = JoinSet::new();
        tokio::select! {
            never = self.accept_all(&server, &mut connections) => match never {},
            _ = stop => {}
        }

        let Socket::Inherited(socket) = self.socket else {
            return;
        };
        drop(socket);

        tracing::info!("waiting for open streams to finish");
        let drained = async {
            tokio::time::sleep(DRAIN_DELAY).await;
            server.draining.cancel();
            while connections.join_next().await.is_some() {}
            server.tunnels.close();
            server.tunnels.wait().await;
        };
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::warn!("closing streams that have not finished");
        }
    }

    async fn accept_all(&self, server: &Arc<Server>, connections: &mut JoinSet<()>) -> ! {
        loop {
            tokio::select! {
                Some(_) = connections.join_next() => {}
                served = self.accept(server), if connections.len() < MAX_CONNECTIONS => {
                    connections.spawn_on(served, &server.runtime);
                }
            }
        }
    }

    /// Waits for a connection, and returns the future that serves it.
    async fn accept(&self, server: &Arc<Server>) -> BoxFuture<'static, ()> {
        let unix = |stream| serve_peer(stream, server.clone()).boxed();
        loop {
            let accepted = match &self.socket {
                Socket::Bound(socket) => socket.accept().await.map(unix),
                Socket::Inherited(socket) => socket.accept().await.map(|(stream, _)| unix(stream)),
                Socket::Tls(socket, acceptor) => socket
                    .accept()
                    .await
                    .map(|(stream, _)| serve_tls(stream, acceptor.clone(), server.clone()).boxed()),
            };
            match accepted {
                Ok(served) => return served,
                Err(error) => tracing::warn!(%error, "cannot accept Docker API connection"),
            }
            tokio::time::sleep(ACCEPT_BACKOFF).await;
        }
    }
}

/// The share of the process that the clients of one listener get.
pub(crate) struct Capacity {
    connections: usize,
    /// Bounds the request head, and the buffer of a streamed body.
    buffer_bytes: usize,
    /// The runtime of the connections, if it is not the caller's.
    runtime: Option<Runtime>,
}

impl Capacity {
    /// Returns the capacity for the role `admin`.
    pub(crate) fn full() -> Capacity {
        Capacity {
            connections: MAX_CONNECTIONS,
            buffer_bytes: 1 << 20,
            runtime: None,
        }
    }

    /// Returns the capacity for a limited role. It has a thread of its own, so that parsing its
    /// requests and encoding its responses delays no heartbeat and no other listener.
    pub(crate) fn limited() -> io::Result<Capacity> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(16)
            .thread_name("limited-api")
            .enable_all()
            .build()?;
        Ok(Capacity {
            connections: 128,
            buffer_bytes: 16 << 10,
            runtime: Some(runtime),
        })
    }
}

impl Drop for Capacity {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which is not allowed within another.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

async fn serve_peer(stream: UnixStream, server: Arc<Server>) {
    match Origin::of_peer(&stream, &server.name).await {
        // Boxed, so that a connection which never gets this far stays small.
        Ok(origin) => Box::pin(serve_connection(stream, origin, server)).await,
        Err(error) => tracing::warn!(%error, "cannot identify Docker API client"),
    }
}

async fn serve_tls(stream: TcpStream, tls: Arc<tls::Acceptor>, server: Arc<Server>) {
    let listener = server.name.clone();
    let from = stream.peer_addr().ok().map(|address| address.ip());
    match tls.accept(stream).await {
        Ok((stream, user)) => {
            let mut origin = Origin::default();
            (origin.actor.user, origin.actor.listener) = (user, listener);
            Box::pin(serve_connection(stream, origin, server)).await;
        }
        // Any host can cause this, so it must not fill the log.
        Err(error) => match tls::remedy(&error) {
            Some(remedy) => {
                warn_limited!(from, %error, listener, ?from, remedy, "client certificate refused")
            }
            None => tracing::debug!(%error, listener, "Docker API handshake failed"),
        },
    }
}

async fn serve_connection(
    mut stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    origin: Origin,
    server: Arc<Server>,
) {
    let Ok(_counted) = server.connections.try_acquire() else {
        warn_limited!(
            &server.name,
            listener = server.name,
            "too many Docker API connections"
        );
        let _ = tokio::time::timeout(ACCEPT_BACKOFF, stream.write_all(TOO_MANY_CONNECTIONS)).await;
        return;
    };

    // A client that has sent nothing is as idle as one between two requests.
    let detected = tokio::select! {
        biased;
        detected = http2::detect(stream) => detected,
        () = tokio::time::sleep(IDLE_TIMEOUT) => return,
        () = server.draining.cancelled() => return,
    };

    let result = match detected {
        Ok((Protocol::Http1, stream)) => serve_http1(stream, origin, &server).await,
        Ok((Protocol::Http2, stream)) => http2::serve(stream, server.http2_engine.as_ref()).await,
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        tracing::debug!(%error, "Docker API connection failed");
    }
}

async fn serve_http1(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    origin: Origin,
    server: &Server,
) -> io::Result<()> {
    // Handlers find the caller and the server's shutdown state in each request's extensions.
    let router = server.router.clone();
    let tunnels = server.tunnels.clone();
    let draining = server.draining.clone();
    let service = service_fn(move |mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(draining.clone());
        request.extensions_mut().insert(origin.clone());
        request.extensions_mut().insert(tunnels.clone());
        metrics::observe(router.clone(), request.map(Body::new)).map_ok(with_version_headers)
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .title_case_headers(true)
        .max_buf_size(server.buffer_bytes)
        .serve_connection(TokioIo::new(escape::request_lines(stream)), service);

    // At shutdown, let the current request finish.
    let mut connection = pin!(connection.with_upgrades());
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = server.draining.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    result.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_timeout_closes_connections_but_spares_streams() {
        let slow = || async {
            Body::from_stream(futures::stream::once(async {
                tokio::time::sleep(IDLE_TIMEOUT * 2).await;
                io::Result::Ok("late")
            }))
        };
        for (request, is_served) in [
            ("", false),
            ("GET /", false),
            ("GET / HTTP/1.1\r\n\r\n", true),
        ] {
            let (mut client, server) = tokio::io::duplex(1024);
            tokio::spawn(serve_connection(
                server,
                Origin::default(),
                Server::new(
                    String::new(),
                    Router::new().fallback(slow),
                    None,
                    &Capacity::full(),
                ),
            ));
            client.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            let closed =
                tokio::time::timeout(IDLE_TIMEOUT * 4, client.read_to_string(&mut response));
            closed.await.expect(request).unwrap();
            assert_eq!(response.contains("late"), is_served, "{response}");
        }
    }

    /// Sends `request` in pieces of one byte, and returns all that the server answers.
    async fn exchange(request: &[u8], http2_engine: Option<Upstream>) -> String {
        let router = Router::new().fallback(|| async { "routed" });
        let server = Server::new(String::new(), router, http2_engine, &Capacity::full());
        let (client, stream) = tokio::io::duplex(1);
        tokio::spawn(serve_connection(stream, Origin::default(), server));

        let (mut reader, mut writer) = tokio::io::split(client);
        let mut response = String::new();
        let (_, read) = tokio::join!(
            writer.write_all(request),
            reader.read_to_string(&mut response)
        );
        read.unwrap();
        response
    }

    #[tokio::test]
    async fn only_http2_is_passed_to_the_engine_and_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        let socket = UnixListener::bind(&path).unwrap();
        let engine = Some(Upstream::engine(path));

        // The quotes and the hash sign would be escaped in a request line.
        let frames = [&http2::PREFACE[..], b"\0\0\0\x04 \"#\"\n"].concat();
        let echo = async {
            let (mut stream, _) = socket.accept().await.unwrap();
            let mut received = vec![0; frames.len()];
            stream.read_exact(&mut received).await.unwrap();
            stream.write_all(&received).await.unwrap();
        };
        let (response, ()) = tokio::join!(exchange(&frames, engine.clone()), echo);
        assert_eq!(response.as_bytes(), frames);

        // The first is shorter than the preface, and the second begins like it.
        for request in ["GET / HTTP/1.0\r\n\r\n", "PRI * HTTP/1.0\r\n\r\n"] {
            let response = exchange(request.as_bytes(), engine.clone()).await;
            assert!(response.ends_with("routed"), "{request}: {response}");
        }
    }

    #[tokio::test]
    async fn http2_without_an_engine_gets_an_http1_error() {
        let response = exchange(http2::PREFACE, None).await;
        assert!(response.starts_with("HTTP/1.1 505 "), "{response}");

        let stopped = Upstream::engine("/nonexistent".into());
        let response = exchange(http2::PREFACE, Some(stopped)).await;
        assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
        assert!(
            response.contains("cannot reach the Docker Engine"),
            "{response}"
        );
    }
}
