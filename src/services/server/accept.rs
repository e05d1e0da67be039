//! The listeners and their accept loop, with limits on handshakes and open connections.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader, Join, Take};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::control_socket::ControlSocket;
use super::errors::record_refusal;
use super::handshake_error;
use super::quota::{Holder, Permit, Quota};
use super::turn::{Admission, Backlog, in_turns};
use crate::api::roles::Role;
use crate::identity::SecurityConfig;
use crate::identity::origin::Origin;
use crate::identity::tls::RAFT_ALPN;
use crate::identity::tls::connect::{Connection, Io, enable_keepalive, limit_retransmission_delay};
use crate::runtime::processors;

/// Maximum connections waiting to be accepted. All nodes reconnect at once after a restart.
const BACKLOG: u32 = 4096;
/// Timeout for the TLS handshake, or for the first byte on the control socket.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent handshakes from the addresses of managers, and as many from all others.
const HANDSHAKES_MAX: usize = 4096;
/// Maximum concurrent handshakes of one address. Its further connections are closed.
pub(super) const HANDSHAKES_PER_ADDRESS: usize = 128;
/// Number of addresses of managers that a listener remembers.
const MANAGER_ADDRESSES_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();
/// Maximum bytes that a client may send during its handshake. It needs 2 KiB and its certificates.
pub(super) const HANDSHAKE_BYTES_MAX: u64 = 16 * 1024;
/// Maximum connections that have completed their handshake and wait to be served.
const ESTABLISHED_QUEUE_CAPACITY: usize = 64;
/// Delay after a failed accept, for example when out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The first byte of a TLS connection: a handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

/// The limits on the connections of one kind of client.
pub(crate) struct ConnectionLimits {
    /// Open connections, in total and of one node or anonymous address.
    total: usize,
    pub per_client: usize,
    /// Concurrent HTTP/2 streams of a connection.
    pub streams: u32,
    /// Size of the metadata of a request.
    pub header_bytes: u32,
    /// HTTP/2 flow control windows. The log streams of paused clients may fill half of
    /// `window_bytes`.
    pub stream_window_bytes: u32,
    pub window_bytes: u32,
    /// Whether the client is exempt from fair scheduling ([`in_turns`]) and from the limit on
    /// stream errors.
    pub is_trusted: bool,
    /// Time after which the client is told to reconnect.
    pub lifetime: Option<Duration>,
}

/// The limits for managers and the control socket. A follower forwards all its agents' calls over
/// one connection, so errors of individual agents must not close it.
pub(super) const MANAGER: ConnectionLimits = ConnectionLimits {
    total: 65_536,
    per_client: 256,
    streams: 65_536,
    header_bytes: 64 * 1024,
    stream_window_bytes: 256 * 1024,
    window_bytes: 16 << 20,
    is_trusted: true,
    lifetime: None,
};

/// The limits for workers. The stream limit exceeds the sum of the per-method call limits, so a
/// heartbeat never waits for a free stream.
pub(super) const WORKER: ConnectionLimits = ConnectionLimits {
    per_client: 8,
    streams: 1600,
    header_bytes: 4096,
    stream_window_bytes: 64 * 1024,
    window_bytes: 4 << 20,
    is_trusted: false,
    ..MANAGER
};

/// The limits for clients without a certificate. A joining node makes one call at a time, and no
/// call takes more than five seconds.
pub(super) const ANONYMOUS: ConnectionLimits = ConnectionLimits {
    total: 4096,
    per_client: 64,
    streams: 2,
    window_bytes: 64 * 1024,
    lifetime: Some(Duration::from_secs(10)),
    ..WORKER
};

/// An error binding a listener.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error(
        "failed to listen on remote API address: listen tcp {address}: bind: {}",
        .source.to_string().to_lowercase()
    )]
    Bind {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("cannot duplicate the listener: {0}")]
    Duplicate(#[from] io::Error),
}

/// Binds the remote port. Port 0 chooses a free one, see [`Listener::local_addr`].
pub async fn bind_remote(address: SocketAddr) -> Result<Listener, ServeError> {
    listen(address)
        .map(Listener::Remote)
        .map_err(|source| ServeError::Bind { address, source })
}

/// Listens on `address`. `[::]` means IPv4 and IPv6 regardless of `net.ipv6.bindv6only`, or IPv4
/// alone if the kernel has no IPv6.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else if address.ip() != Ipv6Addr::UNSPECIFIED {
        TcpSocket::new_v6()?
    } else if let Ok(socket) = TcpSocket::new_v6() {
        rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
        socket
    } else {
        return listen((Ipv4Addr::UNSPECIFIED, address.port()).into());
    };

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

    /// Returns a second handle to a remote listener's socket. Each connection is accepted by only
    /// one of the two handles.
    pub(crate) fn duplicate(&self) -> Result<Listener, ServeError> {
        let Listener::Remote(listener) = self else {
            return Err(io::Error::from(io::ErrorKind::Unsupported).into());
        };
        let fd = listener.as_fd().try_clone_to_owned()?;
        Ok(Listener::Remote(TcpListener::from_std(fd.into())?))
    }
}

/// A connection that has completed its handshake.
pub(crate) struct Accepted {
    pub transport: Box<dyn Io>,
    pub connection: Connection,
    pub limits: &'static ConnectionLimits,
    /// The runtime that polls the socket and should serve the connection.
    pub runtime: Handle,
    /// The connection's share of the connection quota.
    pub permit: Permit,
}

/// The state shared by the handshakes of one listener.
struct Acceptor {
    security: Arc<SecurityConfig>,
    /// The separate runtime that serves the connections on which managers send raft messages.
    raft_runtime: Option<Handle>,
    /// Closes every connection when cancelled.
    close_all: CancellationToken,
    handshakes_by_address: Arc<Quota>,
    admission: Admission,
    /// The addresses from which managers have connected. Their handshakes have a quota of their own
    /// and are not rate-limited, so that a flood of reconnecting nodes cannot block raft traffic.
    manager_addresses: Mutex<LruCache<IpAddr, ()>>,
    manager_handshakes: Arc<Quota>,
    /// Open connections by kind of client.
    managers: Arc<Quota>,
    workers: Arc<Quota>,
    anonymous: Arc<Quota>,
    established: mpsc::Sender<Accepted>,
}

/// Accepts connections until `stop` is cancelled, and yields each after its handshake. Cancelling
/// `close_all` closes the connections. The listener is closed once `tasks` have finished.
pub(super) fn incoming(
    tasks: &TaskTracker,
    listener: Listener,
    security: Arc<SecurityConfig>,
    raft_runtime: Option<Handle>,
    backlog: Backlog,
    close_all: CancellationToken,
    stop: CancellationToken,
) -> mpsc::Receiver<Accepted> {
    let (established, receiver) = mpsc::channel(ESTABLISHED_QUEUE_CAPACITY);
    let acceptor = Arc::new(Acceptor {
        security,
        raft_runtime,
        close_all,
        handshakes_by_address: handshake_quota(),
        admission: Admission::with_backlog(processors(), backlog),
        manager_addresses: Mutex::new(LruCache::new(MANAGER_ADDRESSES_MAX)),
        manager_handshakes: handshake_quota(),
        managers: Quota::new(MANAGER.total, MANAGER.per_client),
        workers: Quota::new(WORKER.total, WORKER.per_client),
        anonymous: Quota::new(ANONYMOUS.total, ANONYMOUS.per_client),
        established,
    });

    tasks.spawn(async move {
        tokio::select! {
            () = accept_loop(&listener, &acceptor) => {}
            () = stop.cancelled() => {}
            () = acceptor.established.closed() => {}
        }
    });
    receiver
}

async fn accept_loop(listener: &Listener, acceptor: &Arc<Acceptor>) {
    // Allow for both handshake quotas, so that a manager does not wait in the listen backlog behind
    // a flood of other clients.
    let handshakes = Arc::new(Semaphore::new(2 * HANDSHAKES_MAX));
    while let Ok(permit) = handshakes.clone().acquire_owned().await {
        let accepted = match listener {
            Listener::Remote(listener) => listener.accept().await.map(|(stream, address)| {
                // A dual-stack listener reports IPv4 clients as `::ffff:a.b.c.d`.
                let address = SocketAddr::new(address.ip().to_canonical(), address.port());
                let handshake = acceptor.clone().handshake_remote(stream, address);
                acceptor.spawn_handshake(handshake, permit, address.to_string());
            }),
            Listener::Control(socket) => socket.accept().await.map(|stream| {
                let handshake = acceptor.clone().handshake_control(stream);
                acceptor.spawn_handshake(handshake, permit, "the control socket".to_owned());
            }),
        };

        if let Err(error) = accepted {
            tracing::warn!(%error, "failed to accept connection");
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

impl Acceptor {
    /// Runs a handshake with a timeout, and queues the connection if it succeeds.
    fn spawn_handshake(
        &self,
        handshake: impl Future<Output = io::Result<Accepted>> + Send + 'static,
        permit: OwnedSemaphorePermit,
        from: String,
    ) {
        let established = self.established.clone();
        // Boxed, because each enclosing future would otherwise reserve space for a copy.
        let handshake = Box::pin(handshake);

        let task = async move {
            let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
            drop(permit);
            match result.map_err(io::Error::from).flatten() {
                // If the server has stopped, dropping the connection closes it.
                Ok(accepted) => drop(established.send(accepted).await),
                Err(error) => handshake_error::report(&error, &from),
            }
        };
        tokio::spawn(self.close_all.clone().run_until_cancelled_owned(task));
    }

    async fn handshake_remote(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
    ) -> io::Result<Accepted> {
        // Addresses from which a manager has connected have their own quota, so that a flood of
        // other handshakes cannot lock managers out.
        let holder = Holder::address(address.ip());
        let is_from_manager = self.manager_addresses.lock().contains(&address.ip());
        let handshakes = if is_from_manager {
            &self.manager_handshakes
        } else {
            &self.handshakes_by_address
        };
        let handshake_permit = acquire(handshakes, Some(&holder))?;
        let turns = handshake_permit.turns().unwrap_or_default();

        // Wait for the client's first byte before rate-limiting, since only then does the handshake
        // cost CPU time.
        stream.peek(&mut [0]).await?;
        if !is_from_manager && !self.admission.admit(&turns).await {
            record_refusal("connection", &holder, "too many handshakes are waiting");
            // Let the handshake time out. Closing it now would only make the client retry sooner.
            return std::future::pending().await;
        }

        stream.set_nodelay(true)?;
        enable_keepalive(&stream)?;
        limit_retransmission_delay(&stream);

        // Limit how much an unauthenticated client can send, and lift the limit after the
        // handshake.
        let tls = TlsAcceptor::from(self.security.server_config());
        let (reader, writer) = stream.into_split();
        let stream = tokio::io::join(reader.take(HANDSHAKE_BYTES_MAX), writer);
        let mut stream = in_turns(Some(turns), tls.accept(stream)).await?;
        stream.get_mut().0.reader_mut().set_limit(u64::MAX);

        // The role in the client's certificate determines the limits of the connection.
        let chain = stream.get_ref().1.peer_certificates().unwrap_or(&[]);
        let connection = Connection::remote(address, chain, self.close_all.child_token())
            .map_err(io::Error::other)?;
        let subject = connection.subject.as_deref();
        let node = subject.and_then(|node| Some((node.role?, node.node_id.clone())));
        let (limits, quota, holder) = match node {
            Some((Role::Manager, id)) => {
                self.manager_addresses.lock().put(address.ip(), ());
                (&MANAGER, &self.managers, Holder::Node(id))
            }
            Some((Role::Worker, id)) => (&WORKER, &self.workers, Holder::Node(id)),
            None => (&ANONYMOUS, &self.anonymous, holder),
        };
        let permit = acquire(quota, Some(&holder))?;

        // Raft connections move to their own runtime, so that they never wait behind nodes' calls.
        let protocol = stream.get_ref().1.alpn_protocol();
        let is_for_raft = limits.is_trusted && protocol == Some(RAFT_ALPN);
        let runtime = match &self.raft_runtime {
            Some(runtime) if is_for_raft => {
                move_socket(stream.get_mut().0, runtime)?;
                runtime.clone()
            }
            _ => Handle::current(),
        };

        let transport = Box::new(stream);
        Ok(Accepted {
            transport,
            connection,
            limits,
            runtime,
            permit,
        })
    }

    async fn handshake_control(self: Arc<Self>, stream: UnixStream) -> io::Result<Accepted> {
        let permit = acquire(&self.managers, None)?;
        let origin = Origin::of_peer(&stream, "control").await?;

        // Peek at the first byte to detect TLS. With a capacity of 1, later reads are unbuffered.
        let mut stream = BufReader::with_capacity(1, stream);
        let transport: Box<dyn Io> = if stream.fill_buf().await? == [TLS_HANDSHAKE] {
            let tls = TlsAcceptor::from(self.security.server_config());
            Box::new(tls.accept(stream).await?)
        } else {
            Box::new(stream)
        };

        let connection = Connection {
            origin: Some(Arc::new(origin)),
            ..Connection::local(self.close_all.child_token())
        };
        Ok(Accepted {
            transport,
            connection,
            limits: &MANAGER,
            runtime: Handle::current(),
            permit,
        })
    }
}

/// Registers a socket with `runtime`. Tokio keeps a socket with the runtime that accepted it,
/// wherever its task runs, so it would otherwise stall with that runtime's workers.
fn move_socket(
    socket: &mut Join<Take<OwnedReadHalf>, OwnedWriteHalf>,
    runtime: &Handle,
) -> io::Result<()> {
    let fd = socket.writer().as_ref().as_fd().try_clone_to_owned()?;
    let _entered = runtime.enter();
    let (reader, writer) = TcpStream::from_std(fd.into())?.into_split();
    *socket.reader_mut().get_mut() = reader;

    // Dropping the former writer would shut the connection down.
    std::mem::replace(socket.writer_mut(), writer).forget();
    Ok(())
}

/// Returns a limit on concurrent handshakes, in total and by address.
pub(crate) fn handshake_quota() -> Arc<Quota> {
    Quota::new(HANDSHAKES_MAX, HANDSHAKES_PER_ADDRESS)
}

/// Counts a connection against a quota, or records its refusal.
pub(crate) fn acquire(quota: &Arc<Quota>, holder: Option<&Holder>) -> io::Result<Permit> {
    const REASON: &str = "too many open connections";
    quota.try_acquire(holder.cloned(), 1).ok_or_else(|| {
        if let Some(holder) = holder {
            record_refusal("connection", holder, REASON);
        }
        io::Error::other(REASON)
    })
}
