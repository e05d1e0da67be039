//! Dialling managers: TCP with TLS, unix sockets in plain HTTP/2 or with TLS that verifies nothing.
//!
//! The name checked in a manager's certificate is its role or `swarm-ca`, never a host name. A channel reconnects by itself when its connection ends; each new connection shows
//! the credentials of that moment. Dialling is bounded by [`DIAL_TIMEOUT`], TLS included.
//!
//! What is known about the other end of a connection, before anything is asked over it.
//!
//! The accept loop builds one [`Connection`] per accepted connection; every request on it carries a
//! clone among its extensions.

use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::{SecurityConfig, TlsError};
use crate::api::time;
use crate::identity::clock::Clock;
use crate::identity::pki::cert::{CertError, Certificate, Subject};
use crate::identity::tls;

/// Longest wait for a connection.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Port of a manager's address that names none.
pub const DEFAULT_PORT: u16 = 2377;

/// Where a manager listens.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Address {
    /// `host:port`.
    Tcp(String),
    Unix(PathBuf),
}

impl Address {
    /// A TCP address; [`DEFAULT_PORT`] is added if the text has no port.
    pub fn tcp(text: &str) -> Address {
        let bare_v6 = text.parse::<std::net::Ipv6Addr>().is_ok();
        if bare_v6 {
            return Address::Tcp(format!("[{text}]:{DEFAULT_PORT}"));
        }
        let has_port = text
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if has_port {
            Address::Tcp(text.to_owned())
        } else {
            Address::Tcp(format!("{text}:{DEFAULT_PORT}"))
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => f.write_str(address),
            Address::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

/// The name that a server's certificate must carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerName {
    /// Any manager.
    Manager,
    /// A manager in its part as certificate authority, before this node has a certificate.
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

/// How a connection is protected.
#[derive(Clone, Debug)]
pub enum Protection {
    /// Not at all: our own control socket.
    Plain,
    Tls(Arc<ClientConfig>, PeerName),
}

impl Protection {
    /// This node's certificate and roots, towards a manager.
    pub fn node(security: &SecurityConfig) -> Protection {
        Protection::Tls(security.client_config(), PeerName::Manager)
    }

    /// TLS that verifies nothing: for a Docker Engine's control socket.
    pub fn unverified(clock: &Clock) -> Result<Protection, TlsError> {
        let config = tls::unverified_client_config(clock)?;
        Ok(Protection::Tls(Arc::new(config), PeerName::Manager))
    }
}

/// A manager that could not be reached.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot connect to {address}: {reason}")]
pub struct ConnectError {
    pub address: Address,
    reason: String,
    untrusted: bool,
    refused: bool,
}

impl ConnectError {
    fn new(address: &Address, error: &(dyn Error + 'static)) -> ConnectError {
        let refusal = tls_error(error);
        ConnectError {
            address: address.clone(),
            reason: match refusal {
                Some(refusal) => refusal_text(refusal),
                None => innermost(error),
            },
            untrusted: matches!(refusal, Some(rustls::Error::InvalidCertificate(_))),
            refused: is_refused(error),
        }
    }

    /// Whether the other system answered that nobody listens at the address: the process is not there.
    pub fn is_refused(&self) -> bool {
        self.refused
    }

    /// Whether the certificate of the other side was refused: it belongs to another cluster, say.
    pub fn is_untrusted(&self) -> bool {
        self.untrusted
    }
}

/// Connects now.
pub async fn connect(address: &Address, protection: Protection) -> Result<Channel, ConnectError> {
    let dialler = dialler(address.clone(), protection.clone());
    endpoint(&protection)
        .connect_with_connector(dialler)
        .await
        .map_err(|error| ConnectError::new(address, &error))
}

/// Connects at the first request.
pub fn connect_lazy(address: &Address, protection: Protection) -> Channel {
    let dialler = dialler(address.clone(), protection.clone());
    endpoint(&protection).connect_with_connector_lazy(dialler)
}

/// Connects to a manager over TCP with this node's certificate.
pub async fn connect_manager(
    security: &SecurityConfig,
    address: &str,
) -> Result<Channel, ConnectError> {
    connect(&Address::tcp(address), Protection::node(security)).await
}

/// The same, and `closed` is called whenever a connection of the channel has ended, for whatever reason. A
/// process that dies closes its connections at once, so this is the first thing that is known of it.
pub async fn connect_watched(
    security: &SecurityConfig,
    address: &str,
    closed: OnClose,
) -> Result<Channel, ConnectError> {
    let (address, protection) = (Address::tcp(address), Protection::node(security));
    let dialler = dialler(address.clone(), protection.clone());
    let watched = dialler.map_response(move |dialled: Dialled| {
        let inner = dialled.into_inner();
        let closed = closed.clone();
        let watched: Box<dyn Io> = Box::new(Watched { inner, closed });
        TokioIo::new(watched)
    });
    endpoint(&protection)
        .connect_with_connector(watched)
        .await
        .map_err(|error| ConnectError::new(&address, &error))
}

/// Connects to one of our control sockets.
pub async fn connect_control(path: &Path) -> Result<Channel, ConnectError> {
    connect(&Address::Unix(path.to_owned()), Protection::Plain).await
}

/// Unread bytes that all answers on a connection may have together. Calls of many share one: a few whose readers stand
/// still must not use it up. Each answer has its own limit, 2 MiB.
const CONNECTION_WINDOW_BYTES: u32 = 128 << 20;

/// Requests name the expected server, which peers neither check nor route by. The scheme says nothing
/// about TLS; that is the dialler's business.
fn endpoint(protection: &Protection) -> Endpoint {
    let origin = match protection {
        Protection::Tls(_, PeerName::Ca) => "http://swarm-ca",
        _ => "http://swarm-manager",
    };
    Endpoint::from_static(origin).initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

type Dialled = TokioIo<Box<dyn Io>>;

/// Is told that a connection has ended.
pub type OnClose = Arc<dyn Fn() + Send + Sync>;

/// A connection that tells when it is dropped; whoever uses it does that as soon as it is closed.
struct Watched {
    inner: Box<dyn Io>,
    closed: OnClose,
}

impl Drop for Watched {
    fn drop(&mut self) {
        (self.closed)();
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

fn dialler(
    address: Address,
    protection: Protection,
) -> impl tower::Service<
    http::Uri,
    Response = Dialled,
    Error = io::Error,
    Future = futures::future::BoxFuture<'static, io::Result<Dialled>>,
> + Send
+ Clone {
    tower::service_fn(move |_uri| {
        let dialling = dial(address.clone(), protection.clone());
        let bounded: futures::future::BoxFuture<'static, _> = Box::pin(async move {
            tokio::time::timeout(DIAL_TIMEOUT, dialling)
                .await
                .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no answer in 5 s"))?
        });
        bounded
    })
}

async fn dial(address: Address, protection: Protection) -> io::Result<Dialled> {
    let stream: Box<dyn Io> = match address {
        Address::Unix(path) => protect(UnixStream::connect(path).await?, protection).await?,
        Address::Tcp(address) => {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            keep_alive(&stream)?;
            protect(stream, protection).await?
        }
    };
    Ok(TokioIo::new(stream))
}

async fn protect(stream: impl Io + 'static, protection: Protection) -> io::Result<Box<dyn Io>> {
    match protection {
        Protection::Plain => Ok(Box::new(stream)),
        Protection::Tls(config, name) => {
            let name = ServerName::try_from(name.as_str()).map_err(io::Error::other)?;
            let stream = TlsConnector::from(config).connect(name, stream).await?;
            Ok(Box::new(stream))
        }
    }
}

/// Lets the system notice a peer that vanished without a word: first probe after a minute, then
/// every 15 s.
pub fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(60))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(15))?;
    Ok(())
}

/// The cause at the bottom, which says what happened.
fn innermost(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}

/// Whether the other system said that nobody listens.
fn is_refused(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(found) = cause {
        let kind = found.downcast_ref::<io::Error>().map(io::Error::kind);
        if kind == Some(io::ErrorKind::ConnectionRefused) {
            return true;
        }
        cause = found.source();
    }
    false
}

/// What a TLS error says. Whose time is over is told in words that can be compared with a clock.
fn refusal_text(refusal: &rustls::Error) -> String {
    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    let (time, end, limit) = match refusal {
        rustls::Error::InvalidCertificate(ExpiredContext { time, not_after }) => {
            (time, "after", not_after)
        }
        rustls::Error::InvalidCertificate(NotValidYetContext { time, not_before }) => {
            (time, "before", not_before)
        }
        other => return other.to_string(),
    };
    let text = |time: &UnixTime| {
        let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        time::rfc3339_secs(seconds)
    };
    format!(
        "its certificate is not valid {end} {}, and the clock here shows {}: set the clocks of both machines right",
        text(limit),
        text(time)
    )
}

/// The error of the TLS handshake among the causes, which I/O errors carry inside.
pub(crate) fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let mut cause = Some(error);
    while let Some(found) = cause {
        let inner = found
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        if let Some(refusal) = inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
            return Some(refusal);
        }
        cause = found.source();
    }
    None
}

/// The other end of a connection. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Connection {
    /// Address of the other end; `None` on the control socket.
    pub remote_addr: Option<SocketAddr>,
    /// True on the control socket.
    pub local: bool,
    /// The certificates that the other end presented, DER, leaf first. They verified against the
    /// trusted roots when the connection was made. Empty for anonymous callers.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// Names in the leaf; absent without certificate or if a name is missing from it.
    pub subject: Option<Arc<Subject>>,
    /// Closes this connection when cancelled.
    pub close: CancellationToken,
}

impl Connection {
    /// A connection on the control socket.
    pub fn local(close: CancellationToken) -> Connection {
        Connection {
            remote_addr: None,
            local: true,
            chain: Arc::from([]),
            subject: None,
            close,
        }
    }

    /// A connection over the network with the certificates that were presented and verified.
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
            close,
        })
    }

    /// Whether a certificate was presented.
    pub fn has_certificate(&self) -> bool {
        !self.chain.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_port_is_added() {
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

    // What a closed port says is told apart from every other failure: it alone means that a process has ended.
    #[tokio::test]
    async fn a_closed_port_refuses() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let accepting = tokio::spawn(async move { drop(listener.accept().await) });
        let clock = Clock::system();
        let address = Address::tcp(&address);
        for refused in [false, true] {
            let protection = Protection::unverified(&clock).unwrap();
            let error = connect(&address, protection).await.unwrap_err();
            assert_eq!(error.is_refused(), refused, "{error}");
            // The first one was cut off in the handshake.
            accepting.abort();
            while !accepting.is_finished() {
                tokio::task::yield_now().await;
            }
        }
    }
}
