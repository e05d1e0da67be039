//! The shared connection to the leader.
//!
//! The connection is opened on demand and dropped when it breaks or the leader changes. A leader
//! change also limits the wait for in-flight calls, so a leader that vanished cannot block its
//! callers. After a period without a reachable leader, new calls use a new connection. TCP doubles
//! the delay between retransmissions, so the old one can stall for as long again as the link was
//! down.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use tokio::sync::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{Service as _, ServiceExt as _};

use super::lookup::{LeaderLookup, Peer};
use crate::identity::SecurityConfig;
use crate::identity::auth::epoch::METADATA_EPOCH;
use crate::identity::tls::connect::{connect_manager, root_cause};
use crate::runtime::STALL_TIMEOUT;

/// Time that any deposed leader is given to finish in-flight calls.
const DEPOSED_GRACE: Duration = Duration::from_millis(500);

/// Whether a call may be executed twice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeat {
    Safe,
    Unsafe,
}

/// The outcome of one forwarding attempt.
pub(crate) enum SendOutcome {
    /// Response headers arrived.
    Response(Response<Body>, Tenure),
    /// The request never reached the leader.
    NotDelivered(String),
    /// The request may have reached the leader, but no response arrived.
    Unknown(String),
}

/// The leadership of the manager to which a call was sent.
#[derive(Clone)]
pub(crate) struct Tenure {
    leader: LeaderLookup,
    raft_id: u64,
    deposed: CancellationToken,
}

impl Tenure {
    /// Waits until another member leads.
    pub(crate) async fn ended(&self) {
        self.deposed.cancelled().await;
    }

    /// Waits until another member leads, and this one can no longer be expected to reply.
    ///
    /// A leader that hands over still completes its calls, also while it stops or is removed, and
    /// only it knows whether a write has committed. So it is given up early only if it is silent.
    pub(crate) async fn abandoned(&self) {
        self.ended().await;
        tokio::time::sleep(DEPOSED_GRACE).await;
        let _ = tokio::time::timeout(STALL_TIMEOUT, self.leader.silent(self.raft_id)).await;
    }
}

#[derive(Clone)]
struct LeaderConnection {
    peer: Peer,
    channel: Channel,
    /// Cancelled when another member becomes the leader, or the link is dropped.
    deposed: CancellationToken,
    /// Cancelled when a call cannot be sent or there is no leader. The connection is then not
    /// reused.
    stale: CancellationToken,
    /// The value of [`LeaderLookup::outages_seen`] before the dial. The connection is not reused
    /// after a later outage.
    outages_seen: u64,
}

/// A connection that follows the current leader.
pub(crate) struct LeaderLink {
    security: Arc<SecurityConfig>,
    leader: LeaderLookup,
    connection: Mutex<Option<LeaderConnection>>,
    /// Cancels in-flight calls when the link is dropped.
    shutdown: DropGuard,
}

impl LeaderLink {
    pub(crate) fn new(security: Arc<SecurityConfig>, leader: LeaderLookup) -> LeaderLink {
        LeaderLink {
            security,
            leader,
            connection: Mutex::default(),
            shutdown: CancellationToken::new().drop_guard(),
        }
    }

    /// Sends one request to `peer`, the presumed leader. If that becomes unreachable, a call that
    /// is safe to repeat is given up, and any other keeps waiting for its outcome.
    pub(crate) async fn send(
        &self,
        peer: &Peer,
        mut request: Request<Body>,
        repeat: Repeat,
    ) -> SendOutcome {
        // After `--force-new-cluster`, the manager at this address may belong to another recovery
        // epoch. Sending ours lets it reject the call.
        if let Some(epoch) = self.security.epoch() {
            let headers = request.headers_mut();
            headers.entry(METADATA_EPOCH).or_insert(epoch.into());
        }

        let connection = match self.connection(peer).await {
            Ok(connection) => connection,
            Err(reason) => return SendOutcome::NotDelivered(reason),
        };

        // Race the call against the loss of the leader. An unreachable leader always moves later
        // calls to a new connection, but ends only a call that may be repeated.
        let tenure = Tenure {
            leader: self.leader.clone(),
            raft_id: peer.raft_id,
            deposed: connection.deposed,
        };
        let mut channel = connection.channel;
        let response = async { channel.ready().await?.call(request).await };
        let given_up = async {
            self.leader.unreachable(peer.raft_id).await;
            if repeat == Repeat::Unsafe {
                std::future::pending::<()>().await;
            }
        };
        let deposed = async {
            match repeat {
                Repeat::Safe => {
                    tenure.ended().await;
                    tokio::time::sleep(DEPOSED_GRACE).await;
                }
                Repeat::Unsafe => tenure.abandoned().await,
            }
        };
        let result = tokio::select! {
            result = response => result,
            () = given_up => {
                return SendOutcome::Unknown(format!("the leader {} is unreachable", peer.addr));
            }
            () = deposed => return SendOutcome::Unknown(peer.deposed_message()),
        };

        match result {
            Ok(response) => SendOutcome::Response(response, tenure),
            Err(error) => {
                let reason = format!(
                    "lost connection to the leader {}: {}",
                    peer.addr,
                    root_cause(&error)
                );
                if maybe_delivered(&error) {
                    SendOutcome::Unknown(reason)
                } else {
                    // Only this case discards the connection. Any caller can cause the other
                    // errors, as with a short deadline, and must not be able to force a redial.
                    connection.stale.cancel();
                    SendOutcome::NotDelivered(reason)
                }
            }
        }
    }

    /// Returns the connection to `peer`, dialing if needed. Concurrent callers share one dial.
    async fn connection(&self, peer: &Peer) -> Result<LeaderConnection, String> {
        let mut slot = self.connection.lock().await;
        let outages_seen = self.leader.outages_seen();
        if let Some(connection) = &*slot
            && connection.peer == *peer
            && !connection.deposed.is_cancelled()
            && !connection.stale.is_cancelled()
            && connection.outages_seen == outages_seen
        {
            return Ok(connection.clone());
        }

        // The dial holds the lock, so dialing an unresponsive old leader would block calls to the
        // new leader. Abort the dial as soon as `peer` is not the leader.
        let channel = tokio::select! {
            biased;
            () = leadership_lost(&self.leader, peer.raft_id) => return Err(peer.deposed_message()),
            connected = connect_manager(&self.security, &peer.addr) => {
                connected.map_err(|error| error.to_string())?
            }
        };

        let connection = LeaderConnection {
            peer: peer.clone(),
            channel,
            deposed: self.shutdown.token().child_token(),
            stale: CancellationToken::new(),
            outages_seen,
        };

        // Cancel the old connection's calls only if the leader changed. Otherwise they may succeed.
        if let Some(old) = slot.replace(connection.clone())
            && old.peer != connection.peer
        {
            old.deposed.cancel();
        }

        tokio::spawn(watch_leader(
            self.leader.clone(),
            connection.peer.raft_id,
            connection.deposed.clone(),
            connection.stale.clone(),
        ));
        Ok(connection)
    }
}

/// Waits until `raft_id` is no longer the known leader.
async fn leadership_lost(leader: &LeaderLookup, raft_id: u64) {
    let mut changes = leader.changes();
    while leader.leader() == Some(raft_id) && changes.changed().await.is_ok() {}
}

/// Cancels `deposed` when another member leads. While there is no leader it cancels only `stale`,
/// since the same member may be re-elected.
async fn watch_leader(
    leader: LeaderLookup,
    raft_id: u64,
    deposed: CancellationToken,
    stale: CancellationToken,
) {
    let mut changes = leader.changes();
    loop {
        match leader.leader() {
            Some(current) if current != raft_id => break,
            Some(_) => {}
            None => stale.cancel(),
        }
        let Some(Ok(())) = deposed.run_until_cancelled(changes.changed()).await else {
            break;
        };
    }
    deposed.cancel();
}

/// Returns whether the leader may have received a failed request. It has not if the dial failed,
/// the connection closed before the write, or a graceful GOAWAY excluded the stream.
fn maybe_delivered(error: &(dyn Error + 'static)) -> bool {
    // h2 reports this error only for streams above the GOAWAY's last stream ID, which the server
    // has not processed.
    let is_excluded = |error: &h2::Error| {
        error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
    };

    !std::iter::successors(Some(error), |&error| error.source()).any(|cause| {
        cause.is::<tonic::ConnectError>()
            || cause.downcast_ref().is_some_and(hyper::Error::is_canceled)
            || cause.downcast_ref().is_some_and(is_excluded)
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const PREFACE_BYTES: usize = 24;
    const HEADERS_FRAME_TYPE: u8 = 1;
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    /// GOAWAY with last stream ID 0 and `NO_ERROR`.
    const GO_AWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

    #[tokio::test]
    async fn request_excluded_by_goaway_is_not_delivered() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let leader = tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await.unwrap();
            connection.write_all(&SETTINGS).await.unwrap();
            let mut preface = [0; PREFACE_BYTES];
            connection.read_exact(&mut preface).await.unwrap();
            loop {
                // An HTTP/2 frame header starts with a 3-byte length and the frame type.
                let mut head = [0; 9];
                connection.read_exact(&mut head).await.unwrap();
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                let mut payload = vec![0; length as usize];
                connection.read_exact(&mut payload).await.unwrap();
                if head[3] == HEADERS_FRAME_TYPE {
                    connection.write_all(&GO_AWAY).await.unwrap();
                    return connection;
                }
            }
        });
        let endpoint = tonic::transport::Endpoint::from_shared(address).unwrap();
        let mut channel = endpoint.connect().await.unwrap();
        let request = Request::post("/any").body(Body::empty()).unwrap();
        let response = channel.ready().await.unwrap().call(request).await;
        let error = response.expect_err("no response");
        assert!(!maybe_delivered(&error), "{}", root_cause(&error));
        drop(leader.await.unwrap());
    }
}
