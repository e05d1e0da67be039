//! Forwarding of leader-only RPCs from followers to the leader.
//!
//! [`Proxied`] runs behind authorization on both listeners and forwards the methods marked in
//! [`crate::api::roles`]. It never decodes messages, so all methods and stream types share one
//! path. Network calls carry the caller's identity in metadata, which the leader authorizes.
//! Control socket calls use this manager's identity, and name their actor in metadata.
//!
//! - A call is forwarded at most one hop, so it cannot loop.
//! - A call is retried only if it was not executed or is idempotent. Otherwise the caller is told
//!   that the outcome is unknown.
//! - The answer to a read, or its error, comes from a leader that a quorum has confirmed.
//! - A call that a leader rejects without effect, because it has just been replaced, goes to the
//!   next leader. That includes this manager's own calls.
//! - A forwarded stream fails as soon as another leader is known. Any other call gets the former
//!   leader's reply, unless that manager falls silent.
//! - Waiting for a leader is bounded, and ends early if the quorum is lost.
//! - Requests have passed the limits, and anonymous ones have a connection of their own.

mod body;
mod link;
mod lookup;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, Either};
use http::request::Parts;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tower::Service;

use super::turn::{Backlog, BacklogEntry};
use crate::api::roles::{self, MethodAuth};
use crate::identity::auth::{actor, forwarded};
use crate::identity::tls::connect::Connection;
use crate::identity::{Caller, SecurityConfig};
use crate::services::members::{METADATA_READ, METADATA_RETRY_SAFE, ReadFrom};
use body::RelayedBody;
use link::{LeaderLink, Repeat, SendOutcome, Tenure};
use lookup::Peer;

#[cfg(feature = "failpoints")]
pub(super) use body::call_with_failpoint;
pub use lookup::NO_LEADER;
pub(crate) use lookup::{LeaderLookup, Route};

/// Delay before a retry, cut short by a leadership change.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of times that this manager serves a call and finds that it has been deposed.
const LOCAL_ATTEMPTS_MAX: usize = 3;

/// The [`METADATA_READ`] value with which a control socket client requests a local, possibly stale
/// read.
pub const READ_LOCAL: &str = ReadFrom::Local.as_str();

/// The forwarding state shared by a manager's listeners.
pub struct Proxy {
    leader: LeaderLookup,
    /// The connection to the leader for most calls, including heartbeats.
    link: LeaderLink,
    /// A separate connection for task log streams, which stall when their client does. On `link`
    /// they would exhaust the HTTP/2 window and block heartbeats.
    log_link: LeaderLink,
    /// A separate connection for `List*` calls, whose large responses would delay heartbeats.
    list_link: LeaderLink,
    /// A separate connection for callers without a certificate, so that they cannot affect members.
    anonymous_link: LeaderLink,
    /// Ends forwarded streams when cancelled.
    cancel_streams: CancellationToken,
    pub(super) backlog: Backlog,
}

impl Proxy {
    /// Creates a proxy that dials the leader with `security`.
    pub fn new(leader: LeaderLookup, security: Arc<SecurityConfig>) -> Arc<Proxy> {
        Arc::new(Proxy {
            log_link: LeaderLink::new(security.clone(), leader.clone()),
            list_link: LeaderLink::new(security.clone(), leader.clone()),
            anonymous_link: LeaderLink::new(security.clone(), leader.clone()),
            link: LeaderLink::new(security, leader.clone()),
            leader,
            cancel_streams: CancellationToken::new(),
            backlog: Backlog::default(),
        })
    }

    /// Ends forwarded streams, such as agent sessions, which would otherwise delay shutdown.
    pub(crate) fn end_streams(&self) {
        self.cancel_streams.cancel();
    }

    /// Adds a session request to the backlog. Call it only once a leader is known: until then, a
    /// full backlog would delay the handshakes of the managers that must elect one.
    fn enter_backlog(&self, path: &str) -> Option<BacklogEntry> {
        is_session(path).then(|| self.backlog.enter())
    }

    fn link_for(&self, method: &MethodAuth, caller: Option<&Caller>) -> &LeaderLink {
        if caller.is_none_or(|caller| caller.role.is_none()) {
            &self.anonymous_link
        } else if matches!(rpc_name(method.path), "PublishLogs" | "SubscribeLogs") {
            &self.log_link
        } else if method.path.contains(".Control/List") {
            &self.list_link
        } else {
            &self.link
        }
    }

    /// Wraps the leader's response so that it cannot hang after a change of leader.
    fn relay(&self, method: &MethodAuth, response: Response<Body>, tenure: Tenure) -> Outcome {
        let stop = method.server_stream.then(|| self.cancel_streams.clone());
        Outcome::Response(response.map(|body| Body::new(RelayedBody::new(body, tenure, stop))))
    }
}

/// Returns the method if the leader must handle the request.
fn leader_only_method<B>(request: &Request<B>) -> Option<&'static MethodAuth> {
    let connection = request.extensions().get::<Connection>()?;
    let method = roles::lookup(request.uri().path())?;
    if !connection.local {
        return method.forward_remote.then_some(method);
    }

    let wants_local = request
        .headers()
        .get(METADATA_READ)
        .is_some_and(|value| value == READ_LOCAL);
    let is_local_read = wants_local && is_read(method.path);
    (method.forward_local && !is_local_read).then_some(method)
}

fn rpc_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn is_session(path: &str) -> bool {
    rpc_name(path) == "Session"
}

fn is_read(path: &str) -> bool {
    const VERBS: [&str; 4] = ["Get", "List", "Explain", "Check"];
    // The verb must be a whole word, so that `ListenSubscriptions` does not count as a list.
    let mut objects = VERBS
        .iter()
        .filter_map(|verb| rpc_name(path).strip_prefix(verb));
    objects.any(|object| object.starts_with(char::is_uppercase))
}

/// Returns whether the method is safe to execute twice.
fn is_idempotent(path: &str) -> bool {
    const IDEMPOTENT: &[&str] = &[
        "NodeCertificateStatus",
        "Heartbeat",
        // Task states only advance.
        "UpdateTaskStatus",
        // Joining again as an existing member returns the same response.
        "Join",
        // Streams that agents reopen after any failure.
        "ListenSubscriptions",
        "Session",
        "Assignments",
        // A second call counts the task moves of the first towards its parallelism limit, so it
        // starts no extra moves.
        "Rebalance",
        // A second call finds the drain of the first.
        "DrainNode",
    ];
    is_read(path) || IDEMPOTENT.contains(&rpc_name(path))
}

/// Returns the head of the request that forwards an incoming one to the leader.
fn forwarded_head(incoming: &Parts, connection: &Connection) -> Result<Parts, Status> {
    let mut head = incoming.clone();
    head.extensions.clear();

    if connection.local {
        forwarded::strip_metadata(&mut head.headers);
        head.headers.remove(METADATA_READ);
        let mut metadata = MetadataMap::from_headers(head.headers);
        actor::pass_on(&actor::of_local(connection, &metadata)?, &mut metadata);
        head.headers = metadata.into_headers();
    } else {
        forwarded::set_origin(&mut head.headers, connection)?;
    }
    Ok(head)
}

/// The leader's response, or the original request if it must be handled locally.
enum Outcome {
    Response(Response<Body>),
    Local(Request<Body>),
}

impl Proxy {
    /// Serves a unary call on the leader, which may be this manager. If this manager has been
    /// deposed, `inner` rejects a write, or answers a read from possibly stale local data. That
    /// response is discarded and the call is retried on the next leader.
    async fn call_on_leader(
        &self,
        method: &'static MethodAuth,
        request: Request<Body>,
        inner: &mut impl Service<Request<Body>, Response = Response<Body>, Error = !>,
    ) -> Result<Outcome, Status> {
        let (parts, incoming) = request.into_parts();
        let message = incoming.collect().await?.to_bytes();

        for _ in 0..LOCAL_ATTEMPTS_MAX {
            let request = body::request(parts.clone(), message.clone());
            let request = match self.forward(method, request).await? {
                Outcome::Local(request) => request,
                forwarded => return Ok(forwarded),
            };

            let term = self.leader.term();
            let Ok(response) = inner.call(request).await;
            if is_from_non_leader(&response) {
                continue;
            }

            // A service that sets this header has confirmed the leadership itself. Calls that need
            // no certificate are not confirmed: they must not cause raft messages, and can read
            // only the root certificate.
            let needs_confirmation = is_read(method.path)
                && !response.headers().contains_key(METADATA_READ)
                && !method.insecure;
            if !needs_confirmation || self.leader.confirm(term).await? == ReadFrom::Leader {
                return Ok(Outcome::Response(response));
            }
        }
        Err(Status::unavailable("leadership keeps changing; try again"))
    }

    /// Forwards a call, retrying while that is safe. Returns `Outcome::Local` instead if this
    /// manager is or becomes the leader.
    async fn forward(
        &self,
        method: &'static MethodAuth,
        request: Request<Body>,
    ) -> Result<Outcome, Status> {
        let path = method.path;
        let deadline = self.leader.deadline();
        let Route::Leader(mut peer) = self.leader.route(path, deadline).await? else {
            return Ok(Outcome::Local(request));
        };

        let (parts, incoming) = request.into_parts();
        let Some(connection) = parts.extensions.get::<Connection>() else {
            return Err(Status::internal("request has no connection information"));
        };
        let head = forwarded_head(&parts, connection)?;
        let link = self.link_for(method, parts.extensions.get());

        // A client stream cannot be retried.
        if method.client_stream {
            let request = Request::from_parts(head, incoming);
            return match link.send(&peer, request, Repeat::Unsafe).await {
                SendOutcome::Response(response, tenure) => Ok(self.relay(method, response, tenure)),
                SendOutcome::NotDelivered(reason) | SendOutcome::Unknown(reason) => {
                    Err(Status::unavailable(reason))
                }
            };
        }

        // Buffer the request, so that it can be sent again.
        let message = incoming.collect().await?.to_bytes();
        let repeat = if is_idempotent(path) {
            Repeat::Safe
        } else {
            Repeat::Unsafe
        };
        loop {
            // Subscribe before sending, so that a leader change during the call ends the retry
            // delay.
            let mut changes = self.leader.changes();
            let request = body::request(head.clone(), message.clone());
            let entry = self.enter_backlog(path);
            let outcome = link.send(&peer, request, repeat).await;
            drop(entry);

            // Retry if the call certainly had no effect, or if repeating it does no harm.
            let reason = match outcome {
                SendOutcome::Response(response, _) if is_from_non_leader(&response) => {
                    peer.deposed_message()
                }
                SendOutcome::Response(response, tenure) => {
                    check_engine_support(path, &peer, &response)?;
                    return Ok(self.relay(method, response, tenure));
                }
                SendOutcome::NotDelivered(reason) => reason,
                SendOutcome::Unknown(reason) if repeat == Repeat::Safe => reason,
                SendOutcome::Unknown(reason) => {
                    return Err(Status::unavailable(format!(
                        "{reason}; the outcome of {} is not known: check before retrying",
                        rpc_name(path)
                    )));
                }
            };

            // Wait briefly for a new leader, which may be this manager.
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(Status::unavailable(reason));
            }
            tracing::debug!(path, reason, "retrying forwarded call");
            let _ = tokio::time::timeout(RETRY_DELAY, changes.changed()).await;
            peer = match self.leader.route(path, deadline).await? {
                Route::Leader(peer) => peer,
                Route::Local => return Ok(Outcome::Local(body::request(parts, message))),
            };
        }
    }
}

/// Returns whether a response shows that its sender was not the leader and changed nothing: the
/// sender could not propose the write, served a local read, or refused to forward the call again.
fn is_from_non_leader(response: &Response<Body>) -> bool {
    if response.headers().contains_key(METADATA_RETRY_SAFE) || is_local_read_response(response) {
        return true;
    }
    Status::from_header_map(response.headers())
        .is_some_and(|status| forwarded::is_second_redirect(&status))
}

/// Fails with a clearer error if a call to a `swarmmanager.*` service, which SwarmKit does not
/// have, reached a leader that is a Docker Engine.
fn check_engine_support(path: &str, peer: &Peer, response: &Response<Body>) -> Result<(), Status> {
    if path.starts_with("/swarmmanager.")
        && let Some(status) = Status::from_header_map(response.headers())
        && status.code() == Code::Unimplemented
        && status.message().starts_with("unknown service")
    {
        return Err(Status::unimplemented(format!(
            "{} is unavailable while a Docker Engine ({}) is the leader; finish the migration \
             with `swarmctl migrate`",
            rpc_name(path),
            peer.addr
        )));
    }
    Ok(())
}

/// Returns whether the response is a local, possibly stale read.
fn is_local_read_response(response: &Response<Body>) -> bool {
    let from = response.headers().get(METADATA_READ);
    from.is_some_and(|from| from == READ_LOCAL)
}

/// A service that applies a [`Proxy`] before it calls `inner`. With `None`, all calls are local.
#[derive(Clone)]
pub(crate) struct Proxied<S> {
    pub(super) proxy: Option<Arc<Proxy>>,
    pub(super) inner: S,
}

impl<S> Service<Request<Body>> for Proxied<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (Some(proxy), Some(method)) = (&self.proxy, leader_only_method(&request)) else {
            return Either::Left(self.inner.call(request));
        };

        // Even on the leader, a unary call may have to follow a change of leader, and session
        // requests must be counted in the backlog.
        let is_stream = !is_read(method.path) && (method.client_stream || method.server_stream);
        if proxy.leader.is_leader() && is_stream && !is_session(method.path) {
            return Either::Left(self.inner.call(request));
        }

        let proxy = proxy.clone();
        // Take the service that was polled ready and leave a clone.
        let fresh = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, fresh);

        Either::Right(Box::pin(async move {
            let outcome = if is_stream {
                proxy.forward(method, request).await
            } else {
                proxy.call_on_leader(method, request, &mut inner).await
            };
            match outcome {
                Ok(Outcome::Response(response)) => Ok(response),
                Ok(Outcome::Local(request)) => {
                    let _entry = proxy.enter_backlog(method.path);
                    inner.call(request).await
                }
                Err(status) => {
                    let path = method.path;
                    let code = status.code();
                    tracing::debug!(path, ?code, "{}", status.message());
                    Ok(status.into_http())
                }
            }
        }))
    }
}
