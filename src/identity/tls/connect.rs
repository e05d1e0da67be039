//! Dialing managers over TCP or Unix sockets, and peer information for accepted connections.
//!
//! A manager's certificate is verified against `swarm-manager` or `swarm-ca`, never a host name.
//! Channels reconnect automatically and present the current credentials each time.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;
use std::{fmt, io};

use futures::TryFutureExt as _;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use super::{SecurityConfig, TlsError};
use crate::api::time;
use crate::identity::clock::Clock;
use crate::identity::origin::Origin;
use crate::identity::pki::cert::{CertError, Certificate, Subject};
use crate::identity::tls;

/// Timeout for connecting, including the TLS handshake.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time in which a host must accept a connection for raft messages. It allows for one lost
/// attempt, which TCP repeats after a second. The first election after a start waits this long for
/// a manager whose host is off.
const RAFT_ACCEPT_TIMEOUT: Duration = Duration::from_millis(1200);
/// The largest TCP segment between managers. With its headers it fits an MTU of 1,280, the least
/// that IPv6 allows. A host whose MTU exceeds the network's would otherwise exchange heartbeats but
/// lose every large write, and look healthy while it blocks the cluster.
const MANAGER_SEGMENT_BYTES: libc::c_int = 1200;
/// Default port of a manager's remote API.
pub(crate) const DEFAULT_PORT: u16 = 2377;

/// The reason why a running manager cannot start serving.
///
/// Such a manager responds to every connection with a fatal TLS alert, so that its peers do not
/// take it for lost. It cannot complete a handshake, because it has not read its TLS key. If it
/// presented a temporary certificate instead, a joining node would assume a different cluster and
/// give up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotServing {
    /// Sent as the alert `access_denied`.
    #[error("the manager is locked")]
    Locked = 49,
    /// Sent as an alert number that TLS does not assign.
    #[error("the manager is waiting for disk space")]
    DiskFull = 224,
}

impl NotServing {
    /// Returns the TLS record: alert (21), TLS 1.2 (3, 3), length (0, 2), fatal (2), the number.
    pub(crate) fn alert(self) -> [u8; 7] {
        [21, 3, 3, 0, 2, 2, self as u8]
    }

    fn from_tls_error(error: &rustls::Error) -> Option<NotServing> {
        [NotServing::Locked, NotServing::DiskFull]
            .into_iter()
            .find(|reason| *error == rustls::Error::AlertReceived((*reason as u8).into()))
    }
}

/// The address of a manager.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Address {
    /// `host:port`.
    Tcp(String),
    /// A TCP address, and the local address to connect from.
    TcpFrom(SocketAddrV4, Ipv4Addr),
    Unix(PathBuf),
}

impl Address {
    /// Creates a TCP address, adding [`DEFAULT_PORT`] if `text` has no port.
    pub fn tcp(text: &str) -> Address {
        // A bare IPv6 address has colons, but no port.
        if text.parse::<std::net::Ipv6Addr>().is_ok() {
            return Address::Tcp(format!("[{text}]:{DEFAULT_PORT}"));
        }

        Address::Tcp(match text.rsplit_once(':') {
            Some((_, port)) if port.parse::<u16>().is_ok() => text.to_owned(),
            _ => format!("{text}:{DEFAULT_PORT}"),
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => f.write_str(address),
            Address::TcpFrom(address, _) => address.fmt(f),
            Address::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

/// The name that a server's certificate must carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerName {
    /// Any manager.
    Manager,
    /// A manager acting as CA for a node that has no certificate yet.
    Ca,
}

impl PeerName {
    fn as_str(self) -> &'static str {
        match self {
            PeerName::Manager => "swarm-manager",
            PeerName::Ca => crate::identity::pki::issue::CA_NAME,
        }
    }
}

#[derive(Clone, Debug)]
pub enum TransportSecurity {
    /// No TLS, for the local control socket.
    Plain,
    Tls(Arc<ClientConfig>, PeerName),
}

impl TransportSecurity {
    /// Returns mutual TLS with this node's credentials.
    pub fn node(security: &SecurityConfig) -> TransportSecurity {
        TransportSecurity::Tls(security.client_config(), PeerName::Manager)
    }

    /// Returns TLS without server verification, for downloading the root CA and for the local
    /// control socket of a Docker Engine.
    pub fn unverified(clock: &Clock) -> Result<TransportSecurity, TlsError> {
        let config = tls::unverified_client_config(clock)?;
        Ok(TransportSecurity::Tls(Arc::new(config), PeerName::Manager))
    }
}

#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot connect to {address}: {reason}")]
pub struct ConnectError {
    pub address: Address,
    reason: String,
    untrusted: bool,
    refused: bool,
    timed_out: bool,
    not_serving: Option<NotServing>,
}

impl ConnectError {
    fn new(address: &Address, error: &(dyn Error + 'static)) -> ConnectError {
        let tls_failure = tls_error(error);
        let has_kind = |kind: io::ErrorKind| {
            causes(error)
                .filter_map(|cause| cause.downcast_ref::<io::Error>())
                .any(|cause| cause.kind() == kind)
        };

        ConnectError {
            address: address.clone(),
            reason: match tls_failure {
                Some(tls_failure) => describe_tls_error(tls_failure),
                None => root_cause(error),
            },
            untrusted: matches!(tls_failure, Some(rustls::Error::InvalidCertificate(_))),
            not_serving: tls_failure.and_then(NotServing::from_tls_error),
            refused: has_kind(io::ErrorKind::ConnectionRefused),
            timed_out: has_kind(io::ErrorKind::TimedOut),
        }
    }

    /// Returns whether the connection was refused, which means that the process is not running.
    pub(crate) fn is_refused(&self) -> bool {
        self.refused
    }

    pub(crate) fn is_timeout(&self) -> bool {
        self.timed_out
    }

    /// Returns the reason that the manager gave for not serving. It is not authenticated.
    pub(crate) fn not_serving(&self) -> Option<NotServing> {
        self.not_serving
    }

    /// Returns whether this node rejected the server's certificate, such as another cluster's.
    pub(crate) fn is_untrusted(&self) -> bool {
        self.untrusted
    }
}

/// The settings of an outgoing TCP connection.
#[derive(Clone, Copy)]
struct TcpOptions {
    /// The time in which the host must accept the connection.
    accept_timeout: Duration,
    /// The largest segment in both directions, or `None` for what the MTU allows.
    segment_bytes: Option<libc::c_int>,
}

pub async fn connect(
    address: &Address,
    transport: TransportSecurity,
) -> Result<Channel, ConnectError> {
    let options = TcpOptions {
        accept_timeout: DIAL_TIMEOUT,
        segment_bytes: None,
    };
    open(address, transport, options, None).await
}

/// Connects to a manager over TCP with this node's certificate, and with small packets.
pub(crate) async fn connect_manager(
    security: &SecurityConfig,
    address: &str,
) -> Result<Channel, ConnectError> {
    let options = TcpOptions {
        accept_timeout: DIAL_TIMEOUT,
        segment_bytes: Some(MANAGER_SEGMENT_BYTES),
    };
    let transport = TransportSecurity::node(security);
    open(&Address::tcp(address), transport, options, None).await
}

/// Connects like [`connect_manager`], for raft messages. Calls `on_close` whenever a connection
/// ends, which is the earliest sign that the remote process has died.
pub(crate) async fn connect_raft(
    security: &SecurityConfig,
    address: &str,
    on_close: OnClose,
) -> Result<Channel, ConnectError> {
    let mut config = ClientConfig::clone(&security.client_config());
    config.alpn_protocols.insert(0, tls::RAFT_ALPN.to_vec());
    let transport = TransportSecurity::Tls(Arc::new(config), PeerName::Manager);

    let options = TcpOptions {
        accept_timeout: RAFT_ACCEPT_TIMEOUT,
        segment_bytes: Some(MANAGER_SEGMENT_BYTES),
    };
    open(&Address::tcp(address), transport, options, Some(on_close)).await
}

/// Returns the identity that the server at `address` claims, without verifying it. Has no timeout.
pub(crate) async fn claimed_subject(address: &str) -> Result<Subject, ConnectError> {
    let address = Address::tcp(address);
    let handshake = async {
        let config = tls::unverified_client_config(&Clock::system())?;
        let name = ServerName::try_from(PeerName::Manager.as_str())?;
        let stream = TcpStream::connect(address.to_string()).await?;
        let stream = TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await?;

        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default();
        let leaf = chain.first().ok_or(CertError::NoCertificates)?;
        anyhow::Ok(Certificate::from_der(leaf)?.node_subject()?)
    };

    handshake
        .await
        .map_err(|error| ConnectError::new(&address, &*error))
}

/// Returns a channel to a `swarmd` control socket, which connects at its first call. A failure to
/// connect, as when the process is paused for longer than a handshake may take, fails only that
/// call.
pub(crate) fn control_channel(path: &Path) -> Channel {
    let path = path.to_owned();
    let dial = move |_: http::Uri| UnixStream::connect(path.clone()).map_ok(TokioIo::new);
    endpoint(&TransportSecurity::Plain).connect_with_connector_lazy(tower::service_fn(dial))
}

/// HTTP/2 connection window. Many calls share a connection, each with a 2 MiB stream window, so the
/// connection window must be large enough that a few stalled readers cannot exhaust it.
const CONNECTION_WINDOW_BYTES: u32 = 128 << 20;

/// Builds the endpoint. Servers ignore the URI's host, and the scheme is `http` because the dialer
/// adds TLS.
fn endpoint(transport: &TransportSecurity) -> Endpoint {
    let origin = match transport {
        TransportSecurity::Tls(_, PeerName::Ca) => "http://swarm-ca",
        _ => "http://swarm-manager",
    };
    Endpoint::from_static(origin)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // Responses to cancelled calls count as errors, and must not end a shared connection.
        .http2_max_local_error_reset_streams(None)
}

/// A byte stream of any kind: TCP or Unix, with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

pub(crate) type OnClose = Arc<dyn Fn() + Send + Sync>;

/// Invokes a callback on drop.
struct NotifyOnClose(OnClose);

impl Drop for NotifyOnClose {
    fn drop(&mut self) {
        (self.0)();
    }
}

async fn open(
    address: &Address,
    transport: TransportSecurity,
    options: TcpOptions,
    on_close: Option<OnClose>,
) -> Result<Channel, ConnectError> {
    let endpoint = endpoint(&transport);
    let target = address.clone();
    let dialer = tower::service_fn(move |_: http::Uri| {
        let dialing = dial(target.clone(), transport.clone(), options);
        let on_close = on_close.clone();
        async move {
            let mut inner = within(DIAL_TIMEOUT, dialing).await?;
            if let Some(on_close) = on_close {
                // The stream owns the guard, and hyper drops it as soon as the connection closes.
                let guard = NotifyOnClose(on_close);
                inner = Box::new(InspectReader::new(inner, move |_: &[u8]| {
                    let _owned = &guard;
                }));
            }
            io::Result::Ok(TokioIo::new(inner))
        }
    });

    let channel = endpoint.connect_with_connector(dialer).await;
    channel.map_err(|error| ConnectError::new(address, &error))
}

async fn within<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(limit, step).await.map_err(|_| {
        let message = format!("timed out after {} s", limit.as_secs_f32());
        io::Error::new(io::ErrorKind::TimedOut, message)
    })?
}

/// Tries each address of a host for up to `accept_timeout`. Name resolution does not count towards
/// that timeout.
async fn connect_tcp(address: &str, options: TcpOptions) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for resolved in tokio::net::lookup_host(address).await? {
        match connect_socket(resolved, options).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

async fn connect_socket(address: SocketAddr, options: TcpOptions) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    // The first packet announces the limit, so it also binds the other end.
    if let Some(bytes) = options.segment_bytes
        && let Err(error) = set_tcp_option(socket.as_fd(), libc::TCP_MAXSEG, bytes)
    {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| tracing::warn!(%error, "cannot limit the size of TCP segments"));
    }

    within(options.accept_timeout, socket.connect(address)).await
}

async fn dial(
    address: Address,
    transport: TransportSecurity,
    options: TcpOptions,
) -> io::Result<Box<dyn Io>> {
    let stream = match address {
        Address::Unix(path) => return wrap_tls(UnixStream::connect(path).await?, transport).await,
        Address::Tcp(address) => connect_tcp(&address, options).await?,
        Address::TcpFrom(address, source) => {
            let socket = TcpSocket::new_v4()?;
            socket.bind((source, 0).into())?;
            within(options.accept_timeout, socket.connect(address.into())).await?
        }
    };

    stream.set_nodelay(true)?;
    enable_keepalive(&stream)?;
    limit_retransmission_delay(&stream);
    wrap_tls(stream, transport).await
}

async fn wrap_tls(
    stream: impl Io + 'static,
    transport: TransportSecurity,
) -> io::Result<Box<dyn Io>> {
    match transport {
        TransportSecurity::Plain => Ok(Box::new(stream)),
        TransportSecurity::Tls(config, name) => {
            let name = ServerName::try_from(name.as_str()).map_err(io::Error::other)?;
            let stream = TlsConnector::from(config).connect(name, stream).await?;
            Ok(Box::new(stream))
        }
    }
}

/// Returns whether the host of a TCP `address` neither accepts nor refuses a connection for
/// `limit`. Its kernel does one or the other even if the process at that address is frozen or has
/// exited. A local error, such as a lack of file descriptors, says nothing about the host and
/// returns false.
pub(crate) async fn is_host_silent(address: &str, limit: Duration) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable};
    let is_unreachable =
        |error: io::Error| matches!(error.kind(), HostUnreachable | NetworkUnreachable);

    let connect = || TcpStream::connect(address);
    let answer = async {
        while connect().await.is_err_and(is_unreachable) {
            tokio::time::sleep(limit / 10).await;
        }
    };
    tokio::time::timeout(limit, answer).await.is_err()
}

/// Returns whether a connection to a TCP `address` is refused within `limit`.
pub(crate) async fn is_refused(address: &str, limit: Duration) -> bool {
    let connected = tokio::time::timeout(limit, TcpStream::connect(address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Enables TCP keepalive: the first probe after 60 s, then every 15 s.
pub(crate) fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(15))?;
    Ok(())
}

/// Makes TCP retransmit at least every 3 s, and so give up a silent peer after about 40 s. Kernels
/// before Linux 6.15 reject the option, and keep doubling the delay.
///
/// A forwarded write cannot be repeated on another connection. If the link drops twice for 8 s, the
/// doubled delays can miss the break in between, and the client times out.
pub(crate) fn limit_retransmission_delay(stream: &TcpStream) {
    const TCP_RTO_MAX_MS: libc::c_int = 44;
    let _ = set_tcp_option(stream.as_fd(), TCP_RTO_MAX_MS, 3000);
}

/// Sets an integer option for which rustix has no function.
fn set_tcp_option(
    socket: BorrowedFd<'_>,
    option: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    // SAFETY: `socket` keeps the descriptor open, and the pointer and the length describe `value`,
    // which outlives the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            option,
            (&raw const value).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Returns the innermost cause, since transport errors are uninformative on their own.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}

/// Describes a TLS error, with readable timestamps for validity errors.
fn describe_tls_error(tls_failure: &rustls::Error) -> String {
    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    let (time, relation, limit) = match tls_failure {
        rustls::Error::InvalidCertificate(ExpiredContext { time, not_after }) => {
            (time, "after", not_after)
        }
        rustls::Error::InvalidCertificate(NotValidYetContext { time, not_before }) => {
            (time, "before", not_before)
        }
        other => {
            return NotServing::from_tls_error(other)
                .map_or_else(|| other.to_string(), |reason| reason.to_string());
        }
    };

    let text = |time: &UnixTime| time::rfc3339_secs(time.as_secs().try_into().unwrap_or(i64::MAX));
    format!(
        "server certificate is not valid {relation} {} (local time is {}); check the clocks of \
         both machines",
        text(limit),
        text(time)
    )
}

/// Finds the rustls error wrapped by an I/O error in the source chain.
pub(crate) fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    causes(error).find_map(|cause| {
        // An HTTP client wraps the I/O error of the handshake in another.
        let inner: &(dyn Error + 'static) = cause.downcast_ref::<io::Error>()?.get_ref()?;
        inner.downcast_ref().or_else(|| tls_error(inner))
    })
}

/// Returns true if a connection has failed because the peer's certificate is not trusted.
pub(crate) fn is_untrusted(error: &(dyn Error + 'static)) -> bool {
    matches!(tls_error(error), Some(rustls::Error::InvalidCertificate(_)))
}

/// The peer of an accepted connection, attached to each request as an extension. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Peer address; `None` on the control socket.
    pub remote_addr: Option<SocketAddr>,
    /// True on the control socket.
    pub local: bool,
    /// The peer's certificates, leaf first, as verified during the handshake. Empty if anonymous.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// Identity in the leaf certificate, if present and complete.
    pub subject: Option<Arc<Subject>>,
    /// The client process; `None` on the remote port.
    pub origin: Option<Arc<Origin>>,
    /// Closes this connection when cancelled.
    pub close: CancellationToken,
}

impl Connection {
    /// Describes a control socket connection.
    pub(crate) fn local(close: CancellationToken) -> Connection {
        Connection {
            remote_addr: None,
            local: true,
            chain: Arc::from([]),
            subject: None,
            origin: None,
            close,
        }
    }

    /// Describes a network connection whose `chain` has been verified.
    pub fn remote(
        remote_addr: SocketAddr,
        chain: &[CertificateDer<'_>],
        close: CancellationToken,
    ) -> Result<Connection, CertError> {
        let subject = match chain.first() {
            None => None,
            Some(leaf) => Certificate::from_der(leaf)?.node_subject().ok(),
        };
        Ok(Connection {
            remote_addr: Some(remote_addr),
            local: false,
            chain: chain.iter().map(|der| der.clone().into_owned()).collect(),
            subject: subject.map(Arc::new),
            origin: None,
            close,
        })
    }

    pub(crate) fn has_certificate(&self) -> bool {
        !self.chain.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_port_is_added() {
        for (text, address) in [
            ("10.0.0.1", "10.0.0.1:2377"),
            ("10.0.0.1:99", "10.0.0.1:99"),
            ("manager.example", "manager.example:2377"),
            ("manager.example:1", "manager.example:1"),
            ("fd00::1", "[fd00::1]:2377"),
            ("[fd00::1]:7", "[fd00::1]:7"),
            ("[fd00::1]", "[fd00::1]:2377"),
        ] {
            assert_eq!(Address::tcp(text), Address::Tcp(address.into()), "{text}");
        }
    }

    // Only a refused connection shows that the process has exited.
    #[tokio::test]
    async fn refused_connection_is_distinguished() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let resetting = listener.local_addr().unwrap();
        tokio::spawn(async move { drop(listener.accept().await) });

        // This socket never listens. A closed listener would not do: it still accepts connections
        // while the child process of another test has a copy of it, between fork and exec.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let refusing = socket.local_addr().unwrap();

        let clock = Clock::system();
        for (address, refused) in [(resetting, false), (refusing, true)] {
            let address = Address::tcp(&address.to_string());
            let transport = TransportSecurity::unverified(&clock).unwrap();
            let error = connect(&address, transport).await.unwrap_err();
            assert_eq!(error.is_refused(), refused, "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn raft_connection_gives_up_early_on_a_silent_host() {
        // The kernel ignores connection attempts while the backlog is full.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let _queued = std::net::TcpStream::connect(&address).unwrap();

        let cluster = crate::identity::testutil::TestCluster::new();
        let node = cluster.node("one", crate::api::roles::Role::Manager);
        let start = tokio::time::Instant::now();
        let result = connect_raft(&node.security, &address, Arc::new(|| ())).await;
        assert!(result.unwrap_err().is_timeout());
        assert_eq!(start.elapsed().as_secs(), 1);
    }

    #[tokio::test]
    async fn host_answers_for_a_frozen_or_exited_process() {
        // Like that of a frozen process, this listener accepts no connection.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert!(!is_host_silent(&address, DIAL_TIMEOUT).await);
        drop(listener);
        assert!(!is_host_silent(&address, DIAL_TIMEOUT).await);
    }

    // A manager that is merely locked must be taken neither for lost nor for another cluster's.
    #[tokio::test]
    async fn alert_of_a_manager_that_is_not_serving_is_recognized() {
        use tokio::io::AsyncWriteExt as _;

        for reason in [NotServing::Locked, NotServing::DiskFull] {
            let (client, mut server) = tokio::io::duplex(4096);
            server.write_all(&reason.alert()).await.unwrap();
            let transport = TransportSecurity::unverified(&Clock::system()).unwrap();
            let failure = wrap_tls(client, transport).await.err().unwrap();

            let error = ConnectError::new(&Address::tcp("manager"), &failure);
            assert_eq!(error.not_serving(), Some(reason));
            assert!(!error.is_refused() && !error.is_untrusted(), "{error:?}");
        }
    }
}
