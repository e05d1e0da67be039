//! The connection to the leader, and one request over it.
//!
//! All calls share one connection, which is made when the first of them needs it and given up when it
//! breaks or another member leads. What is still under way on it is then cut: a leader that is gone
//! without a word must not hold its callers. After the leader was out of sight new calls get a new connection: the
//! system may take minutes to try again over one that was interrupted.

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
use crate::identity::tls::connect::connect_manager;

/// How long calls may still be answered by a manager that does not lead any more.
const LAST_ANSWERS_TIME: Duration = Duration::from_millis(500);

/// What became of one try.
pub enum Sent {
    /// The answer has begun. The token fires when the manager no longer leads.
    Answered(Response<Body>, CancellationToken),
    /// The request never reached the leader.
    NotDelivered(String),
    /// The request may have reached the leader, whose answer did not come.
    Unknown(String),
}

/// An open connection.
#[derive(Clone)]
struct Open {
    peer: Peer,
    channel: Channel,
    cut: CancellationToken,
    /// Fires when the leader is out of sight.
    doubt: CancellationToken,
}

/// Connects to whoever leads.
pub struct LeaderLink {
    security: Arc<SecurityConfig>,
    leader: LeaderLookup,
    open: Mutex<Option<Open>>,
    /// Ends what is under way when the link is dropped.
    end: CancellationToken,
    _end_all: DropGuard,
}

impl LeaderLink {
    pub fn new(security: Arc<SecurityConfig>, leader: LeaderLookup) -> LeaderLink {
        let end = CancellationToken::new();
        let end_all = end.clone().drop_guard();
        LeaderLink {
            security,
            leader,
            open: Mutex::default(),
            end,
            _end_all: end_all,
        }
    }

    /// Sends one request to this leader.
    pub async fn send(&self, peer: &Peer, request: Request<Body>) -> Sent {
        let open = match self.open(peer).await {
            Ok(open) => open,
            Err(reason) => return Sent::NotDelivered(reason),
        };
        let mut channel = open.channel.clone();
        let answer = async {
            match channel.ready().await {
                Ok(ready) => ready.call(request).await,
                Err(error) => Err(error),
            }
        };
        let result = tokio::select! {
            result = answer => result,
            () = after_a_moment(&open.cut) => {
                return Sent::Unknown(format!("manager {} does not lead any more", peer.addr));
            }
        };
        match result {
            Ok(response) => Sent::Answered(response, open.cut),
            Err(error) => {
                self.give_up(&open).await;
                let reason = format!(
                    "the connection to the leader {} broke: {}",
                    peer.addr,
                    cause(&error)
                );
                match was_delivered(&error) {
                    true => Sent::Unknown(reason),
                    false => Sent::NotDelivered(reason),
                }
            }
        }
    }

    /// The connection to this leader; callers that come meanwhile wait for the same attempt.
    async fn open(&self, peer: &Peer) -> Result<Open, String> {
        let mut slot = self.open.lock().await;
        if let Some(open) = &*slot
            && open.peer == *peer
            && !open.cut.is_cancelled()
            && !open.doubt.is_cancelled()
        {
            return Ok(open.clone());
        }
        // Everybody waits for this attempt, also those who come for the next leader; and whoever has waited may
        // come for the one before, whose machine may not answer at all.
        let channel = tokio::select! {
            biased;
            () = lost_the_lead(&self.leader, peer.raft_id) => {
                return Err(format!("manager {} does not lead any more", peer.addr));
            }
            connected = connect_manager(&self.security, &peer.addr) => {
                connected.map_err(|error| error.to_string())?
            }
        };
        let open = Open {
            peer: peer.clone(),
            channel,
            cut: self.end.child_token(),
            doubt: CancellationToken::new(),
        };
        // What is under way to the same leader may still be answered.
        if let Some(old) = slot.replace(open.clone())
            && old.peer != open.peer
        {
            old.cut.cancel();
        }
        tokio::spawn(cut_when_deposed(
            self.leader.clone(),
            open.peer.raft_id,
            open.cut.clone(),
            open.doubt.clone(),
        ));
        Ok(open)
    }

    /// Forgets a connection that broke, unless it has a successor. Other calls on it notice by themselves.
    async fn give_up(&self, broken: &Open) {
        let mut slot = self.open.lock().await;
        let is_last = !broken.doubt.is_cancelled();
        if is_last && slot.as_ref().is_some_and(|open| open.peer == broken.peer) {
            *slot = None;
        }
    }
}

/// A leader that hands over answers the calls it still has, that it did them or not; it is given a moment.
async fn after_a_moment(cut: &CancellationToken) {
    cut.cancelled().await;
    tokio::time::sleep(LAST_ANSWERS_TIME).await;
}

/// Returns as soon as this member is not known to lead.
async fn lost_the_lead(leader: &LeaderLookup, raft_id: u64) {
    let mut changes = leader.changes();
    while leader.leader() == Some(raft_id) && changes.changed().await.is_ok() {}
}

/// Cuts a connection when somebody else is known to lead. A group that is between two leaders may well
/// elect the same one again: then there is only `doubt`.
async fn cut_when_deposed(
    leader: LeaderLookup,
    raft_id: u64,
    cut: CancellationToken,
    doubt: CancellationToken,
) {
    let mut changes = leader.changes();
    loop {
        match leader.leader() {
            Some(now) if now != raft_id => {
                cut.cancel();
                return;
            }
            Some(_) => {}
            None => doubt.cancel(),
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() {
                cut.cancel();
                return;
            },
            () = cut.cancelled() => return,
        }
    }
}

/// What is behind an error, which by itself says little more than that there was one.
fn cause(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Whether a request that failed may have been read by the leader. It certainly was not if there was no
/// connection, if the connection ended before the request was written, or if a leader that stops said that it
/// came too late.
fn was_delivered(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(found) = cause {
        if found.is::<tonic::ConnectError>() {
            return false;
        }
        if let Some(error) = found.downcast_ref::<hyper::Error>()
            && error.is_canceled()
        {
            return false;
        }
        // Only streams behind the last one that was read fail in this way; the others are answered or break off.
        if let Some(error) = found.downcast_ref::<h2::Error>()
            && error.is_go_away()
            && error.is_remote()
            && error.reason() == Some(h2::Reason::NO_ERROR)
        {
            return false;
        }
        cause = found.source();
    }
    true
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const PREFACE_BYTES: usize = 24;
    const HEADERS: u8 = 1;
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    /// Nothing was read, and nothing is wrong.
    const GO_AWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

    // An orderly stop: the request was on its way when the leader took no more.
    #[tokio::test]
    async fn a_request_that_came_too_late_was_not_read() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let leader = tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await.unwrap();
            connection.write_all(&SETTINGS).await.unwrap();
            let mut preface = [0; PREFACE_BYTES];
            connection.read_exact(&mut preface).await.unwrap();
            loop {
                let mut head = [0; 9];
                connection.read_exact(&mut head).await.unwrap();
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                let mut payload = vec![0; length as usize];
                connection.read_exact(&mut payload).await.unwrap();
                if head[3] == HEADERS {
                    connection.write_all(&GO_AWAY).await.unwrap();
                    return connection;
                }
            }
        });
        let endpoint = tonic::transport::Endpoint::from_shared(address).unwrap();
        let mut channel = endpoint.connect().await.unwrap();
        let request = Request::post("/any").body(Body::empty()).unwrap();
        let answer = channel.ready().await.unwrap().call(request).await;
        let error = answer.expect_err("no answer");
        assert!(!was_delivered(&error), "{}", cause(&error));
        drop(leader.await.unwrap());
    }
}
