//! The accept loop, with limits on handshakes and open connections.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::quota::{Holder, Permit, Quota};
use super::{Listener, handshake_error};
use crate::identity::SecurityConfig;
use crate::identity::tls::connect::Io;
use crate::identity::tls::connect::{Connection, enable_keepalive};

/// Timeout for the TLS handshake, or for the first byte on the control socket.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent handshakes. Further connections wait in the listen backlog.
const HANDSHAKES_MAX: usize = 1024;
/// Maximum concurrent handshakes per client IP address. Further connections are closed.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 256;
/// Maximum open connections that are authenticated or local.
const AUTHENTICATED_MAX: usize = 65_536;
/// Maximum open connections without a certificate. A joining node needs one briefly.
const ANONYMOUS_MAX: usize = 4096;
const ESTABLISHED_QUEUE_CAPACITY: usize = 64;
/// Delay after a failed accept, for example when out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The first byte of a TLS connection: a handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

/// A connection that has completed its handshake.
pub struct Accepted {
    pub transport: Box<dyn Io>,
    pub connection: Connection,
    /// The connection's share of the connection quota.
    pub permit: Permit,
}

/// The state shared by the handshakes of one listener.
struct Acceptor {
    security: Arc<SecurityConfig>,
    /// Closes every connection when cancelled.
    close_all: CancellationToken,
    handshakes: Arc<Semaphore>,
    handshakes_per_address: Mutex<HashMap<IpAddr, usize>>,
    authenticated: Arc<Quota>,
    anonymous: Arc<Quota>,
    established: mpsc::Sender<Accepted>,
}

/// Yields established connections until `stop` is cancelled. Cancelling `close_all` closes them.
pub fn incoming(
    listener: Listener,
    security: Arc<SecurityConfig>,
    close_all: CancellationToken,
    stop: CancellationToken,
) -> mpsc::Receiver<Accepted> {
    let (established, receiver) = mpsc::channel(ESTABLISHED_QUEUE_CAPACITY);
    let acceptor = Arc::new(Acceptor {
        security,
        close_all,
        handshakes: Arc::new(Semaphore::new(HANDSHAKES_MAX)),
        handshakes_per_address: Mutex::default(),
        authenticated: Quota::new(AUTHENTICATED_MAX),
        anonymous: Quota::new(ANONYMOUS_MAX),
        established,
    });
    tokio::spawn(async move {
        tokio::select! {
            () = accept_loop(&listener, &acceptor) => {}
            () = stop.cancelled() => {}
            () = acceptor.established.closed() => {}
        }
    });
    receiver
}

async fn accept_loop(listener: &Listener, acceptor: &Arc<Acceptor>) {
    loop {
        let Ok(permit) = acceptor.handshakes.clone().acquire_owned().await else {
            return;
        };
        let accepted = match listener {
            Listener::Remote(listener) => listener
                .accept()
                .await
                .map(|(stream, address)| acceptor.spawn_remote_handshake(stream, address, permit)),
            Listener::Control(socket) => socket
                .accept()
                .await
                .map(|stream| acceptor.spawn_control_handshake(stream, permit)),
        };
        if let Err(error) = accepted {
            tracing::warn!(%error, "failed to accept connection");
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

/// A permit for one handshake from an address.
struct AddressPermit {
    acceptor: Arc<Acceptor>,
    address: IpAddr,
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut counts = self.acceptor.handshakes_per_address.lock();
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

impl Acceptor {
    fn reserve_handshake(self: &Arc<Self>, address: IpAddr) -> Option<AddressPermit> {
        let mut counts = self.handshakes_per_address.lock();
        let count = counts.entry(address).or_insert(0);
        if *count >= HANDSHAKES_PER_ADDRESS_MAX {
            return None;
        }
        *count += 1;
        drop(counts);
        Some(AddressPermit {
            acceptor: self.clone(),
            address,
        })
    }

    fn spawn_remote_handshake(
        self: &Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        permit: OwnedSemaphorePermit,
    ) {
        // A dual-stack listener reports IPv4 clients as `::ffff:a.b.c.d`.
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let Some(address_permit) = self.reserve_handshake(address.ip()) else {
            tracing::debug!(%address, "too many concurrent handshakes from this address");
            return;
        };
        let acceptor = self.clone();
        tokio::spawn(async move {
            let established = acceptor
                .with_timeout(acceptor.handshake_remote(stream, address))
                .await;
            drop((address_permit, permit));
            acceptor.enqueue(established, &address).await;
        });
    }

    fn spawn_control_handshake(self: &Arc<Self>, stream: UnixStream, permit: OwnedSemaphorePermit) {
        let acceptor = self.clone();
        tokio::spawn(async move {
            let established = acceptor
                .with_timeout(acceptor.handshake_control(stream))
                .await;
            drop(permit);
            acceptor.enqueue(established, &"the control socket").await;
        });
    }

    async fn with_timeout(
        &self,
        handshake: impl Future<Output = io::Result<Accepted>>,
    ) -> io::Result<Accepted> {
        tokio::select! {
            result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => {
                result.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
            }
            () = self.close_all.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    async fn enqueue(
        &self,
        established: io::Result<Accepted>,
        from: &(dyn std::fmt::Display + Sync),
    ) {
        match established {
            // If the server has stopped, dropping the connection closes it.
            Ok(accepted) => drop(self.established.send(accepted).await),
            Err(error) if handshake_error::record_if_certificate_error(&error, from) => {}
            Err(error) => tracing::debug!(%from, %error, "handshake failed"),
        }
    }

    async fn handshake_remote(
        &self,
        stream: TcpStream,
        address: SocketAddr,
    ) -> io::Result<Accepted> {
        stream.set_nodelay(true)?;
        enable_keepalive(&stream)?;
        let tls = TlsAcceptor::from(self.security.server_config());
        let stream = tls.accept(stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or(&[]);
        let connection = Connection::remote(address, chain, self.close_all.child_token())
            .map_err(io::Error::other)?;
        let quota = if connection.has_certificate() {
            &self.authenticated
        } else {
            &self.anonymous
        };
        let permit = acquire(quota, Holder::of(&connection))?;
        let transport = Box::new(stream);
        Ok(Accepted {
            transport,
            connection,
            permit,
        })
    }

    async fn handshake_control(&self, stream: UnixStream) -> io::Result<Accepted> {
        let permit = acquire(&self.authenticated, None)?;
        // Peek at the first byte to detect TLS. With a capacity of 1, later reads are unbuffered.
        let mut stream = BufReader::with_capacity(1, stream);
        let transport: Box<dyn Io> = if stream.fill_buf().await? == [TLS_HANDSHAKE] {
            let tls = TlsAcceptor::from(self.security.server_config());
            Box::new(tls.accept(stream).await?)
        } else {
            Box::new(stream)
        };
        let connection = Connection::local(self.close_all.child_token());
        Ok(Accepted {
            transport,
            connection,
            permit,
        })
    }
}

fn acquire(quota: &Arc<Quota>, holder: Option<Holder>) -> io::Result<Permit> {
    let permit = quota.try_acquire(holder, 1);
    permit.ok_or_else(|| io::Error::other("too many open connections"))
}
