//! Forwarding of leader-only RPCs from followers to the leader.
//!
//! [`Proxied`] runs before authorization on both listeners and forwards the methods marked in
//! [`crate::api::roles`]. It never decodes messages, so all methods and stream types share one
//! path. Network calls carry the caller's identity in metadata, which the leader authorizes.
//! Control socket calls use this manager's identity.
//!
//! - A call is forwarded at most one hop, so it cannot loop.
//! - A call is retried only if it was not executed or is idempotent. Otherwise the caller is told
//!   that the outcome is unknown.
//! - A forwarded stream fails as soon as another leader is known.
//! - Waiting for a leader is bounded, and ends early if the quorum is lost.
//! - In-flight calls and buffered bytes are bounded, including incomplete requests on the leader.

mod body;
mod link;
mod lookup;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, Either};
use http::request::Parts;
use http::{HeaderMap, Request, Response};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use super::quota::{Holder, Permit, Quota};
use crate::api::roles::{self, MethodAuth, Role};
use crate::identity::SecurityConfig;
use crate::identity::auth::forwarded;
use crate::identity::tls::connect::Connection;
use crate::services::members::{METADATA_READ, METADATA_RETRY_SAFE, ReadFrom};
use body::RelayedBody;
use link::{LeaderLink, SendOutcome};

pub use lookup::{Group, NO_LEADER};
pub(crate) use lookup::{LeaderLookup, Route};

/// Total time a call may wait for a leader. Quorum loss fails sooner; this limit covers a new
/// leader that is slow to become ready.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(30);
/// Delay before a retry, cut short by a leadership change.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum attempts for a read that is interrupted by leadership loss.
const READ_ATTEMPTS_MAX: usize = 3;
/// Maximum in-flight forwarded calls, equal to the stream limit of one connection.
const FORWARDS_MAX: usize = 65_536;
/// The part of [`FORWARDS_MAX`] available to anonymous callers, which only need it to join.
const ANONYMOUS_FORWARDS_MAX: usize = 1024;

/// The [`METADATA_READ`] value with which a control socket client requests a local, possibly stale
/// read.
pub const READ_LOCAL: &str = ReadFrom::Local.as_str();

/// The forwarding state shared by a manager's listeners.
pub struct Proxy {
    leader: LeaderLookup,
    link: LeaderLink,
    /// A separate connection for task log streams, which stall when their client does. On `link`
    /// they would exhaust the HTTP/2 window and block heartbeats.
    log_link: LeaderLink,
    /// A separate connection for `List*` calls, whose large responses would delay heartbeats.
    list_link: LeaderLink,
    /// KiB of buffered requests from authenticated callers.
    buffered: Arc<Quota>,
    /// KiB of buffered requests from anonymous callers, which may never complete them.
    anonymous_buffered: Arc<Quota>,
    /// Calls being forwarded, in total and for anonymous callers.
    forwards: Arc<Quota>,
    anonymous_forwards: Arc<Quota>,
    /// Ends forwarded streams when cancelled.
    cancel_streams: CancellationToken,
}

impl Proxy {
    /// Creates a proxy that dials the leader with `security`.
    pub fn new(leader: LeaderLookup, security: Arc<SecurityConfig>) -> Arc<Proxy> {
        Arc::new(Proxy {
            log_link: LeaderLink::new(security.clone(), leader.clone()),
            list_link: LeaderLink::new(security.clone(), leader.clone()),
            link: LeaderLink::new(security, leader.clone()),
            leader,
            buffered: Quota::new(body::BUFFERED_KIB_MAX),
            anonymous_buffered: Quota::new(body::ANONYMOUS_KIB_MAX),
            forwards: Quota::new(FORWARDS_MAX),
            anonymous_forwards: Quota::new(ANONYMOUS_FORWARDS_MAX),
            cancel_streams: CancellationToken::new(),
        })
    }

    /// Ends forwarded streams, such as agent sessions, which would otherwise delay shutdown.
    pub(crate) fn end_streams(&self) {
        self.cancel_streams.cancel();
    }

    fn link_for(&self, method: &MethodAuth) -> &LeaderLink {
        match rpc_name(method.path) {
            "PublishLogs" | "SubscribeLogs" => &self.log_link,
            _ if method.path.contains(".Control/List") => &self.list_link,
            _ => &self.link,
        }
    }

    /// Wraps the leader's response so that it holds `permits` and fails if the leader changes.
    fn relay(
        &self,
        method: &MethodAuth,
        response: Response<Body>,
        leader_changed: CancellationToken,
        permits: CallPermits,
    ) -> Outcome {
        let stop = if method.server_stream {
            self.cancel_streams.clone()
        } else {
            // A unary response is about to complete anyway.
            CancellationToken::new()
        };
        Outcome::Response(
            response.map(|body| Body::new(RelayedBody::new(body, leader_changed, stop, permits))),
        )
    }

    fn acquire_permits(&self, connection: &Connection) -> Result<CallPermits, Status> {
        let acquire = |quota: &Arc<Quota>| {
            quota.try_acquire(Holder::of(connection), 1).ok_or_else(|| {
                Status::resource_exhausted(
                    "too many calls are being forwarded to the leader; try again",
                )
            })
        };
        let anonymous = if is_authenticated(connection) {
            None
        } else {
            Some(acquire(&self.anonymous_forwards)?)
        };
        Ok(CallPermits {
            _total: acquire(&self.forwards)?,
            _anonymous: anonymous,
        })
    }

    /// Returns the buffer quota that applies to the caller.
    fn buffer_quota(&self, caller: Option<&Connection>) -> &Arc<Quota> {
        if caller.is_some_and(is_authenticated) {
            &self.buffered
        } else {
            &self.anonymous_buffered
        }
    }
}

fn is_authenticated(connection: &Connection) -> bool {
    connection.local || connection.has_certificate()
}

/// The permits of an in-flight call.
struct CallPermits {
    _total: Permit,
    _anonymous: Option<Permit>,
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

fn is_read(path: &str) -> bool {
    let name = rpc_name(path);
    name.starts_with("Get") || name.starts_with("List")
}

/// Returns whether the method is safe to execute twice.
fn is_idempotent(path: &str) -> bool {
    const IDEMPOTENT: [&str; 11] = [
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
        // Read-only.
        "ExplainTask",
        "ExplainService",
        "SimulateService",
        // Task moves that the first call started count towards the second call's parallelism limit.
        "Rebalance",
    ];
    is_read(path) || IDEMPOTENT.contains(&rpc_name(path))
}

/// An incoming call and the headers to forward it with.
struct Call {
    method: &'static MethodAuth,
    parts: Parts,
    outgoing: HeaderMap,
}

impl Call {
    fn new(
        method: &'static MethodAuth,
        parts: Parts,
        connection: &Connection,
    ) -> Result<Call, Status> {
        let mut outgoing = parts.headers.clone();
        if connection.local {
            forwarded::strip_metadata(&mut outgoing);
            outgoing.remove(METADATA_READ);
        } else {
            forwarded::set_origin(&mut outgoing, connection)?;
        }
        Ok(Call {
            method,
            parts,
            outgoing,
        })
    }

    /// Builds the request to the leader.
    fn outgoing(&self, body: Body) -> Request<Body> {
        let mut request = Request::new(body);
        *request.method_mut() = self.parts.method.clone();
        *request.uri_mut() = self.parts.uri.clone();
        *request.version_mut() = http::Version::HTTP_2;
        *request.headers_mut() = self.outgoing.clone();
        request
    }
}

/// The leader's response, or the original request if it must be handled locally.
enum Outcome {
    Response(Response<Body>),
    Local(Request<Body>),
}

impl Proxy {
    /// Forwards a call. Returns `Outcome::Local` instead if this manager is or becomes the leader.
    async fn forward(
        &self,
        method: &'static MethodAuth,
        request: Request<Body>,
    ) -> Result<Outcome, Status> {
        let deadline = Instant::now() + LEADER_WAIT_MAX;
        let Route::Leader(peer) = self.leader.route(method.path, deadline).await? else {
            return Ok(Outcome::Local(request));
        };
        let connection = request.extensions().get::<Connection>().cloned();
        let connection =
            connection.ok_or_else(|| Status::internal("request has no connection information"))?;
        let permits = self.acquire_permits(&connection)?;
        let (parts, incoming) = request.into_parts();
        let call = Call::new(method, parts, &connection)?;
        if method.client_stream {
            return self.forward_stream(call, incoming, peer, permits).await;
        }
        let quota = self.buffer_quota(Some(&connection));
        let (message, buffered) = body::buffer(&call.parts, incoming, quota).await?;
        let result = self
            .forward_with_retries(call, message, Route::Leader(peer), deadline, permits)
            .await;
        drop(buffered);
        result
    }

    /// Forwards a client stream, which cannot be retried.
    async fn forward_stream(
        &self,
        call: Call,
        incoming: Body,
        peer: lookup::Peer,
        permits: CallPermits,
    ) -> Result<Outcome, Status> {
        match self
            .link_for(call.method)
            .send(&peer, call.outgoing(incoming))
            .await
        {
            SendOutcome::Response(response, leader_changed) => {
                Ok(self.relay(call.method, response, leader_changed, permits))
            }
            SendOutcome::NotDelivered(reason) | SendOutcome::Unknown(reason) => {
                Err(Status::unavailable(reason))
            }
        }
    }

    /// Forwards a buffered request, retrying while that is safe.
    async fn forward_with_retries(
        &self,
        call: Call,
        message: Bytes,
        mut route: Route,
        deadline: Instant,
        permits: CallPermits,
    ) -> Result<Outcome, Status> {
        let path = call.method.path;
        loop {
            let peer = match route {
                Route::Local => {
                    let body = body::from_bytes(message);
                    return Ok(Outcome::Local(Request::from_parts(call.parts, body)));
                }
                Route::Leader(peer) => peer,
            };
            let request = call.outgoing(body::from_bytes(message.clone()));
            let mut changes = self.leader.changes();
            let reason = match self.link_for(call.method).send(&peer, request).await {
                SendOutcome::Response(response, _)
                    if is_unimplemented_by_engine(path, &response) =>
                {
                    return Err(Status::unimplemented(format!(
                        "{} is unavailable while a Docker Engine ({}) is the leader; finish the \
                         migration with `swarmctl migrate run`",
                        rpc_name(path),
                        peer.addr
                    )));
                }
                SendOutcome::Response(response, leader_changed)
                    if !is_from_non_leader(&response) =>
                {
                    return Ok(self.relay(call.method, response, leader_changed, permits));
                }
                SendOutcome::Response(..) => {
                    format!("manager {} is no longer the leader", peer.addr)
                }
                SendOutcome::NotDelivered(reason) => reason,
                SendOutcome::Unknown(reason) if is_idempotent(path) => reason,
                SendOutcome::Unknown(reason) => {
                    return Err(Status::unavailable(format!(
                        "{reason}; the outcome of {} is not known: check before retrying",
                        rpc_name(path)
                    )));
                }
            };
            if Instant::now() + RETRY_DELAY >= deadline {
                return Err(Status::unavailable(reason));
            }
            tracing::debug!(path, reason, "retrying forwarded call");
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(RETRY_DELAY) => {}
            }
            route = self.leader.route(path, deadline).await?;
        }
    }
}

/// Returns whether the target was not the leader and did nothing: it would have had to forward
/// again, could not propose the write, or served a local read.
fn is_from_non_leader(response: &Response<Body>) -> bool {
    if response.headers().contains_key(METADATA_RETRY_SAFE) || is_local_read_response(response) {
        return true;
    }
    Status::from_header_map(response.headers()).is_some_and(|status| {
        status.code() == Code::ResourceExhausted
            && status
                .message()
                .starts_with(forwarded::REDIRECT_ERROR_PREFIX)
    })
}

/// Returns whether the target is a Docker Engine that lacks one of our own services.
fn is_unimplemented_by_engine(path: &str, response: &Response<Body>) -> bool {
    path.starts_with("/swarmmanager.")
        && Status::from_header_map(response.headers()).is_some_and(|status| {
            status.code() == Code::Unimplemented && status.message().starts_with("unknown service")
        })
}

/// Returns whether the response is a local, possibly stale read.
fn is_local_read_response(response: &Response<Body>) -> bool {
    let from = response.headers().get(METADATA_READ);
    from.is_some_and(|from| from == READ_LOCAL)
}

/// A service that applies a [`Proxy`] before it calls `inner`. With `None`, all calls are local.
#[derive(Clone)]
pub struct Proxied<S> {
    pub(super) proxy: Option<Arc<Proxy>>,
    pub(super) inner: S,
}

impl<S> Service<Request<Body>> for Proxied<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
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
        let is_leader = proxy.leader.is_leader();
        let is_leader_write = is_leader && !is_read(method.path);
        if is_leader_write && !needs_buffering(method, request.extensions().get()) {
            return Either::Left(self.inner.call(request));
        }
        let proxy = proxy.clone();
        // Take the service that was polled ready and leave a clone.
        let fresh = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, fresh);
        if is_leader_write {
            return Either::Right(Box::pin(buffer_and_call(proxy, method, request, inner)));
        }
        if is_leader {
            return Either::Right(Box::pin(read_on_leader(proxy, method, request, inner)));
        }
        Either::Right(Box::pin(async move {
            match proxy.forward(method, request).await {
                Ok(Outcome::Response(response)) => Ok(response),
                Ok(Outcome::Local(request)) => inner.call(request).await,
                Err(status) => Ok(error_response(method, status)),
            }
        }))
    }
}

/// Returns whether a request served by this manager must be buffered under a quota, so that many
/// incomplete requests cannot exhaust memory. Managers are trusted, except on methods that need no
/// certificate, which a removed manager can still call. Unauthorized callers are rejected before
/// their body is read.
fn needs_buffering(method: &MethodAuth, caller: Option<&Connection>) -> bool {
    let Some(caller) = caller.filter(|caller| !caller.local) else {
        return false;
    };
    let role = caller.subject.as_ref().and_then(|subject| subject.role);
    let is_trusted = role == Some(Role::Manager) && !method.insecure;
    !is_trusted && !method.client_stream && method.allows(role)
}

/// Buffers the entire request, then calls the local service.
async fn buffer_and_call<S>(
    proxy: Arc<Proxy>,
    method: &'static MethodAuth,
    request: Request<Body>,
    mut inner: S,
) -> Result<Response<Body>, S::Error>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    let (parts, incoming) = request.into_parts();
    let quota = proxy.buffer_quota(parts.extensions.get());
    let message = match body::buffer(&parts, incoming, quota).await {
        // The permit is released here: the service bounds its own memory.
        Ok((message, _permit)) => message,
        Err(status) => return Ok(error_response(method, status)),
    };
    let request = Request::from_parts(parts, body::from_bytes(message));
    inner.call(request).await
}

/// Serves a read on the leader. If leadership is lost meanwhile, retries on the next leader, so
/// that only clients that opt in see stale data.
async fn read_on_leader<S>(
    proxy: Arc<Proxy>,
    method: &'static MethodAuth,
    request: Request<Body>,
    mut inner: S,
) -> Result<Response<Body>, S::Error>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    let (parts, incoming) = request.into_parts();
    let quota = proxy.buffer_quota(parts.extensions.get());
    let (message, _permit) = match body::buffer(&parts, incoming, quota).await {
        Ok(buffered) => buffered,
        Err(status) => return Ok(error_response(method, status)),
    };
    for _ in 0..READ_ATTEMPTS_MAX {
        let request = Request::from_parts(parts.clone(), body::from_bytes(message.clone()));
        let response = match proxy.forward(method, request).await {
            Ok(Outcome::Response(response)) => return Ok(response),
            Ok(Outcome::Local(request)) => inner.call(request).await?,
            Err(status) => return Ok(error_response(method, status)),
        };
        if !is_local_read_response(&response) {
            return Ok(response);
        }
    }
    let status = Status::unavailable("leadership keeps changing; try again");
    Ok(error_response(method, status))
}

fn error_response(method: &MethodAuth, status: Status) -> Response<Body> {
    tracing::debug!(path = method.path, code = ?status.code(), "{}", status.message());
    status.into_http()
}
