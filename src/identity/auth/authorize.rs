//! The tower layer that authenticates and authorizes every request.
//!
//! Per-method rules come from the table in [`crate::api::roles`]. Error texts and the
//! order of checks match SwarmKit, because clients depend on them. An authorized request carries a
//! [`Caller`] extension. Control socket requests act as the local node and are always allowed.
//! Methods missing from the table are unreachable over the network. *Open* methods, which the table
//! marks `insecure`, also accept callers without a certificate.
//!
//! A manager may forward another node's request and describe the original caller in metadata. Only
//! managers are trusted to do so. Removed nodes are denied whether they call directly or through a
//! manager. Open methods treat them as anonymous. Calls that they began earlier end; see `recheck`.
//!
//! A certificate's subject names the node: the common name (CN) is the node ID, the organization
//! (O) is the cluster ID, and an organizational unit (OU) is the role.

use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::Service;

use super::audit::Audit;
use super::epoch::{self, METADATA_EPOCH};
use super::forwarded::{self, Forwarded};
use super::recheck::{self, Recheck};
use crate::api::roles::{self, MethodAuth, Role};
use crate::api::types::NodeRole;
use crate::identity::tls::SecurityConfig;
use crate::identity::tls::connect::Connection;

/// A check of whether a node ID was removed from the cluster. An error fails the request.
type RemovalCheck = dyn Fn(&str) -> Result<bool, Status> + Send + Sync;

/// A check that a gRPC method was called over a permitted connection. An error fails the request.
type PathCheck = dyn Fn(&str, &Caller, &Connection) -> Result<(), Status> + Send + Sync;

/// The authorization policy of a manager.
pub struct Authorizer {
    security: Arc<SecurityConfig>,
    is_removed: Box<RemovalCheck>,
    check_path: Box<PathCheck>,
    audit: Audit,
    /// This manager's recovery epoch: an ID of its raft group that each forced recovery replaces.
    epoch: u64,
}

impl Authorizer {
    /// Creates an authorizer for the cluster that `security` belongs to.
    pub fn new(
        security: Arc<SecurityConfig>,
        is_removed: impl Fn(&str) -> Result<bool, Status> + Send + Sync + 'static,
    ) -> Authorizer {
        Authorizer {
            security,
            is_removed: Box::new(is_removed),
            check_path: Box::new(|_, _, _| Ok(())),
            audit: Audit::default(),
            epoch: 0,
        }
    }

    /// Sets the recovery epoch. Requests that name another epoch are rejected, and the denial of a
    /// removed node includes this epoch.
    #[must_use]
    pub(crate) fn with_epoch(self, epoch: u64) -> Authorizer {
        Authorizer { epoch, ..self }
    }

    /// Sets a check that every call of an identified remote caller must also pass.
    #[must_use]
    pub(crate) fn with_path_check(
        self,
        check: impl Fn(&str, &Caller, &Connection) -> Result<(), Status> + Send + Sync + 'static,
    ) -> Authorizer {
        Authorizer {
            check_path: Box::new(check),
            ..self
        }
    }

    fn authorize_and_audit(
        &self,
        path: &str,
        connection: &Connection,
        headers: &HeaderMap,
    ) -> Result<Caller, Status> {
        let status = match self.authorize(path, connection, headers) {
            Err(status) if status.code() == Code::PermissionDenied => status,
            result => return result,
        };

        let reason = status.message();
        self.audit.log_denied(path, connection, headers, reason);
        Err(self.with_epoch_if_removal(status))
    }

    /// Adds the epoch to the denial of a removed node, which needs it to tell its own cluster from
    /// the other side of a split brain.
    fn with_epoch_if_removal(&self, mut status: Status) -> Status {
        if is_removal(&status) {
            status
                .metadata_mut()
                .insert(METADATA_EPOCH, self.epoch.into());
        }
        status
    }

    /// Returns the check that an authorized call must keep passing: neither its caller nor the
    /// manager that forwards it has been removed. Returns `None` if the call needs no such check.
    fn recheck_for(self: &Arc<Self>, method: &MethodAuth, caller: &Caller) -> Option<Recheck> {
        // Raft checks the sender of each message itself, and must not wait for reads of the store.
        if caller.local || caller.role.is_none() || method.is_raft_transport() {
            return None;
        }

        let authorizer = Arc::clone(self);
        let mut node_ids = vec![caller.node_id.clone()];
        node_ids.extend(caller.forwarded_by.clone());
        Some(Arc::new(move || {
            for node_id in &node_ids {
                if (authorizer.is_removed)(node_id)? {
                    return Err(authorizer.with_epoch_if_removal(removed_error(node_id)));
                }
            }
            Ok(())
        }))
    }

    /// Identifies the caller of the gRPC method `path`. Fails with `PERMISSION_DENIED` if it lacks
    /// the required role, or `UNIMPLEMENTED` if the method is unknown.
    pub(crate) fn authorize(
        &self,
        path: &str,
        connection: &Connection,
        headers: &HeaderMap,
    ) -> Result<Caller, Status> {
        if connection.local {
            return Ok(self.local_caller());
        }

        epoch::check(headers, self.epoch)?;
        let method = roles::lookup(path).ok_or_else(|| Status::unimplemented(""))?;
        match self.identify(method, connection, headers) {
            // Open methods treat a caller that fails authentication as anonymous. `UNAVAILABLE`
            // means that the removal check could not run, so the caller should retry instead.
            Err(status) if method.insecure && status.code() != Code::Unavailable => {
                Ok(self.anonymous(connection, headers))
            }
            Err(status) => Err(status),
            Ok(caller) => (self.check_path)(path, &caller, connection).map(|()| caller),
        }
    }

    /// Authenticates the caller against the method's roles. Open methods accept any role.
    fn identify(
        &self,
        method: &MethodAuth,
        connection: &Connection,
        headers: &HeaderMap,
    ) -> Result<Caller, Status> {
        const ANY_ROLE: &[Role] = &[Role::Worker, Role::Manager];
        let roles = if method.insecure {
            ANY_ROLE
        } else {
            method.roles
        };

        match forwarded::read(headers) {
            Some(origin) => self.check_forwarded(origin, roles, connection),
            None => self
                .check_direct(roles, connection)
                .map_err(|inner| unauthorized("peer", inner)),
        }
    }

    /// Checks that the peer is a manager, and that the original caller has one of `roles`.
    fn check_forwarded(
        &self,
        origin: Forwarded,
        roles: &[Role],
        connection: &Connection,
    ) -> Result<Caller, Status> {
        let forwarder = self
            .check_direct(&[Role::Manager], connection)
            .map_err(|inner| unauthorized("forwarder", inner))?;

        // The forwarder only vouches for who called. That caller must still have an allowed role,
        // belong to this cluster, and not have been removed.
        if origin.node_id.is_empty() || origin.organization.is_empty() || origin.units.is_empty() {
            return Err(denied("missing information in forwarded request"));
        }
        let Some(role) = highest_role(&origin.units, roles) else {
            return Err(denied(format!(
                "unauthorized forwarded role, expecting: {}",
                role_list(roles)
            )));
        };

        let cluster_id = self.security.current().cluster_id().to_owned();
        if origin.organization != cluster_id {
            return Err(denied(format!(
                "organization mismatch, expecting: {cluster_id}"
            )));
        }
        if (self.is_removed)(&origin.node_id)? {
            return Err(removed_error(&origin.node_id));
        }

        Ok(Caller {
            node_id: origin.node_id,
            organization: origin.organization,
            role: Some(role),
            remote_addr: origin.remote_addr,
            forwarded_by: Some(forwarder.node_id),
            local: false,
        })
    }

    /// Checks that the peer's certificate has one of `roles` and belongs to a node of this cluster.
    fn check_direct(&self, roles: &[Role], connection: &Connection) -> Result<Caller, Status> {
        if !connection.has_certificate() {
            return Err(Status::permission_denied(
                "no client certificates in request",
            ));
        }
        let Some(subject) = &connection.subject else {
            return Err(Status::permission_denied(
                "no verified chains for remote certificate",
            ));
        };

        let Some(role) = highest_role(&subject.units, roles) else {
            return Err(denied(format!(
                "remote certificate not part of OUs: {}",
                role_list(roles)
            )));
        };
        if (self.is_removed)(&subject.node_id)? {
            return Err(removed_error(&subject.node_id));
        }
        let cluster_id = self.security.current().cluster_id().to_owned();
        if subject.organization != cluster_id {
            return Err(denied(format!(
                "remote certificate not part of organization: {cluster_id}"
            )));
        }

        Ok(Caller {
            node_id: subject.node_id.clone(),
            organization: cluster_id,
            role: Some(role),
            remote_addr: connection.remote_addr,
            forwarded_by: None,
            local: false,
        })
    }

    /// Returns the identity of an anonymous caller. A forwarded address is trusted only from a
    /// manager, and is used only to rate-limit token guessing.
    fn anonymous(&self, connection: &Connection, headers: &HeaderMap) -> Caller {
        let forwarder = self.check_direct(&[Role::Manager], connection).ok();
        let origin = if forwarder.is_some() {
            forwarded::read(headers)
        } else {
            None
        };

        Caller {
            remote_addr: match &origin {
                Some(origin) => origin.remote_addr,
                None => connection.remote_addr,
            },
            forwarded_by: origin.and(forwarder).map(|manager| manager.node_id),
            ..Caller::default()
        }
    }

    /// Returns the identity of control socket callers.
    fn local_caller(&self) -> Caller {
        let credentials = self.security.current();
        Caller {
            node_id: credentials.node_id().to_owned(),
            organization: credentials.cluster_id().to_owned(),
            role: Some(credentials.node_role()),
            remote_addr: None,
            forwarded_by: None,
            local: true,
        }
    }
}

/// Returns the most privileged role in `accepted` that is among a certificate's OUs (`units`).
fn highest_role(units: &[String], accepted: &[Role]) -> Option<NodeRole> {
    let has = |role: Role| {
        accepted.contains(&role) && units.iter().any(|unit| unit == role.organizational_unit())
    };
    if has(Role::Manager) {
        Some(NodeRole::Manager)
    } else if has(Role::Worker) {
        Some(NodeRole::Worker)
    } else {
        None
    }
}

fn denied(text: impl AsRef<str>) -> Status {
    Status::permission_denied(format!("Permission denied: {}", text.as_ref()))
}

/// Wraps the denial of a peer or forwarder in SwarmKit's text, which nests it as grpc-go does.
/// Other errors are unchanged.
fn unauthorized(party: &str, inner: Status) -> Status {
    if inner.code() != Code::PermissionDenied {
        return inner;
    }
    denied(format!(
        "unauthorized {party} role: rpc error: code = PermissionDenied desc = {}",
        inner.message()
    ))
}

fn removed_error(node_id: &str) -> Status {
    denied(format!("node {node_id} {REMOVED_SUFFIX}"))
}

/// The end of SwarmKit's error text for a removed node.
const REMOVED_SUFFIX: &str = "was removed from swarm";

fn is_removal(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && status.message().ends_with(REMOVED_SUFFIX)
}

/// If `status` reports that the caller was removed, returns the reporting manager's recovery epoch,
/// or 0 if it sent none.
pub(crate) fn removal_epoch(status: &Status) -> Option<u64> {
    let header = status.metadata().get(METADATA_EPOCH);
    let epoch = header.and_then(|value| value.to_str().ok()?.parse().ok());
    is_removal(status).then_some(epoch.unwrap_or_default())
}

/// Formats roles like a Go slice: `[a b]`.
fn role_list(roles: &[Role]) -> String {
    let units = roles.iter().map(|role| role.organizational_unit());
    format!("[{}]", units.collect::<Vec<_>>().join(" "))
}

/// A service that applies an [`Authorizer`] before it calls `inner`.
#[derive(Clone)]
pub(crate) struct Authorized<S> {
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) inner: S,
}

impl<S> Service<Request<Body>> for Authorized<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let result = match request.extensions().get::<Connection>() {
            Some(connection) => {
                self.authorizer
                    .authorize_and_audit(path, connection, request.headers())
            }
            None => Err(Status::permission_denied("request is not using TLS")),
        };
        let caller = match result {
            Ok(caller) => caller,
            Err(status) => {
                tracing::debug!(path, code = ?status.code(), "{}", status.message());
                return Box::pin(ready(Ok(status.into_http())));
            }
        };

        let method = roles::lookup(path);
        let check = method.and_then(|method| self.authorizer.recheck_for(method, &caller));
        request.extensions_mut().insert(caller);
        let (Some(method), Some(check)) = (method, check) else {
            return Box::pin(self.inner.call(request));
        };

        // The caller may be removed while the call is open.
        let request = request.map(|body| recheck::request(body, check.clone()));
        let response = self.inner.call(request);
        Box::pin(async move {
            let response = response.await?;
            Ok(response.map(|body| recheck::response(body, method, check)))
        })
    }
}

/// The authorized identity behind a request, placed into the request's extensions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    /// Certificate CN; this node's own ID on the control socket; empty for an anonymous caller.
    pub node_id: String,
    /// Certificate O (the cluster ID), empty for an anonymous caller.
    pub organization: String,
    /// Role from the certificate's OU; `None` for an anonymous caller.
    pub role: Option<NodeRole>,
    /// The original caller's address; `None` on the control socket.
    pub remote_addr: Option<SocketAddr>,
    /// Node ID of the manager that forwarded this call, if one did.
    pub forwarded_by: Option<String>,
    /// True on the control socket.
    pub local: bool,
}

impl Caller {
    /// Returns the caller that the authorization layer attached to `request`.
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Caller, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        caller.ok_or_else(|| Status::internal("request has no caller identity"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;
    use std::time::Duration;

    use bytes::Bytes;
    use http::HeaderValue;
    use http_body::Frame;
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::identity::pki::cert::Subject;
    use crate::identity::testutil::{TestCluster, TestNode};

    const SESSION: &str = "/docker.swarmkit.v1.Dispatcher/Session";
    const LIST_NODES: &str = "/docker.swarmkit.v1.Control/ListNodes";
    const WATCH: &str = "/docker.swarmkit.v1.Watch/Watch";
    const ISSUE: &str = "/docker.swarmkit.v1.NodeCA/IssueNodeCertificate";
    const ADDRESS: &str = "192.0.2.9:4000";

    struct Fixture {
        cluster: TestCluster,
        _node: TestNode,
        authorizer: Authorizer,
    }

    impl Fixture {
        fn new() -> Fixture {
            let cluster = TestCluster::new();
            let node = cluster.node("this", Role::Manager);
            let is_removed = |node_id: &str| match node_id {
                "unreadable" => Err(Status::unavailable("read error")),
                _ => Ok(node_id == "removed"),
            };
            let authorizer = Authorizer::new(node.security.clone(), is_removed);
            Fixture {
                cluster,
                _node: node,
                authorizer,
            }
        }

        /// Returns a connection whose verified certificate has this CN, OU and O.
        fn connection(&self, node_id: &str, unit: &str, organization: &str) -> Connection {
            let subject = Subject {
                node_id: node_id.into(),
                organization: organization.into(),
                role: Role::from_organizational_unit(unit),
                units: vec![unit.into()],
            };
            Connection {
                origin: None,
                remote_addr: Some(ADDRESS.parse().unwrap()),
                local: false,
                chain: Arc::from([vec![0u8].into()]),
                subject: Some(Arc::new(subject)),
                close: CancellationToken::new(),
            }
        }

        fn worker(&self) -> Connection {
            self.connection("worker", "swarm-worker", &self.cluster.id)
        }

        fn manager(&self) -> Connection {
            self.connection("manager", "swarm-manager", &self.cluster.id)
        }

        fn unauthenticated(&self) -> Connection {
            Connection {
                local: false,
                remote_addr: Some(ADDRESS.parse().unwrap()),
                ..Connection::local(CancellationToken::new())
            }
        }

        fn forwarded_headers(&self, node_id: &str, unit: &str) -> HeaderMap {
            forwarded_headers(node_id, &self.cluster.id, unit)
        }

        fn denial_message(
            &self,
            path: &str,
            connection: &Connection,
            headers: &HeaderMap,
        ) -> String {
            let status = self.authorizer.authorize(path, connection, headers);
            let status = status.unwrap_err();
            assert_eq!(status.code(), Code::PermissionDenied);
            status.message().to_owned()
        }
    }

    fn forwarded_headers(node_id: &str, organization: &str, unit: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let value = |text: &str| HeaderValue::from_str(text).unwrap();
        headers.insert("forwarded_cert", value("true"));
        headers.insert("forwarded_cert_cn", value(node_id));
        headers.insert("forwarded_cert_org", value(organization));
        if !unit.is_empty() {
            headers.insert("forwarded_cert_ou", value(unit));
        }
        headers.insert("remote_addr", value("198.51.100.1:7"));
        headers
    }

    #[test]
    fn failed_removal_check_fails_the_request() {
        let fixture = Fixture::new();
        let connection = fixture.connection("unreadable", "swarm-worker", &fixture.cluster.id);
        let path = "/docker.swarmkit.v1.Dispatcher/Heartbeat";
        let result = fixture
            .authorizer
            .authorize(path, &connection, &HeaderMap::new());
        assert_eq!(result.unwrap_err().code(), Code::Unavailable);
    }

    #[test]
    fn direct_caller_is_checked_against_its_certificate() {
        let fixture = Fixture::new();
        let no_headers = HeaderMap::new();
        let caller = fixture
            .authorizer
            .authorize(SESSION, &fixture.worker(), &no_headers)
            .unwrap();
        assert_eq!(caller.node_id, "worker");
        assert_eq!(caller.role, Some(NodeRole::Worker));
        assert_eq!(caller.organization, fixture.cluster.id);
        assert_eq!(caller.remote_addr, ADDRESS.parse().ok());
        assert_eq!((caller.forwarded_by, caller.local), (None, false));
        assert!(
            fixture
                .authorizer
                .authorize(LIST_NODES, &fixture.manager(), &no_headers)
                .is_ok()
        );

        let prefix =
            "Permission denied: unauthorized peer role: rpc error: code = PermissionDenied desc = ";
        for (connection, inner) in [
        (
            fixture.unauthenticated(),
            "no client certificates in request".to_owned(),
        ),
        (
            Connection {
                subject: None,
                ..fixture.worker()
            },
            "no verified chains for remote certificate".to_owned(),
        ),
        (
            fixture.connection("other", "swarm-ca", &fixture.cluster.id),
            "Permission denied: remote certificate not part of OUs: [swarm-worker swarm-manager]"
                .to_owned(),
        ),
        (
            fixture.connection("removed", "swarm-worker", &fixture.cluster.id),
            "Permission denied: node removed was removed from swarm".to_owned(),
        ),
        (
            fixture.connection("worker", "swarm-worker", "another"),
            format!(
                "Permission denied: remote certificate not part of organization: {}",
                fixture.cluster.id
            ),
        ),
    ] {
        assert_eq!(
            fixture.denial_message(SESSION, &connection, &no_headers),
            format!("{prefix}{inner}")
        );
    }
    }

    #[test]
    fn forwarded_caller_is_checked_against_the_metadata() {
        let fixture = Fixture::new();
        let headers = fixture.forwarded_headers("worker", "swarm-worker");
        let caller = fixture
            .authorizer
            .authorize(SESSION, &fixture.manager(), &headers)
            .unwrap();
        assert_eq!(caller.node_id, "worker");
        assert_eq!(caller.role, Some(NodeRole::Worker));
        assert_eq!(caller.remote_addr, "198.51.100.1:7".parse().ok());
        assert_eq!(caller.forwarded_by.as_deref(), Some("manager"));

        let manager = fixture.manager();
        assert_eq!(
            fixture.denial_message(SESSION, &fixture.worker(), &headers),
            "Permission denied: unauthorized forwarder role: rpc error: code = PermissionDenied desc = \
         Permission denied: remote certificate not part of OUs: [swarm-manager]"
        );
        assert_eq!(
            fixture.denial_message(LIST_NODES, &manager, &headers),
            "Permission denied: unauthorized forwarded role, expecting: [swarm-manager]"
        );
        for blank in [
            fixture.forwarded_headers("", "swarm-worker"),
            fixture.forwarded_headers("worker", ""),
            forwarded_headers("worker", "", "swarm-worker"),
        ] {
            assert_eq!(
                fixture.denial_message(SESSION, &manager, &blank),
                "Permission denied: missing information in forwarded request"
            );
        }
        assert_eq!(
            fixture.denial_message(
                SESSION,
                &manager,
                &forwarded_headers("worker", "another", "swarm-worker")
            ),
            format!(
                "Permission denied: organization mismatch, expecting: {}",
                fixture.cluster.id
            )
        );
        assert_eq!(
            fixture.denial_message(
                SESSION,
                &manager,
                &fixture.forwarded_headers("removed", "swarm-worker")
            ),
            "Permission denied: node removed was removed from swarm"
        );
    }

    #[test]
    fn open_methods_identify_members_and_accept_anonymous_callers() {
        let fixture = Fixture::new();
        let no_headers = HeaderMap::new();
        let call = |connection: &Connection, headers: &HeaderMap| {
            fixture
                .authorizer
                .authorize(ISSUE, connection, headers)
                .unwrap()
        };
        assert_eq!(call(&fixture.worker(), &no_headers).node_id, "worker");
        let headers = fixture.forwarded_headers("worker", "swarm-worker");
        assert_eq!(call(&fixture.manager(), &headers).node_id, "worker");

        let anonymous = |caller: Caller| caller.role.is_none() && caller.node_id.is_empty();
        // A forwarded anonymous call must not inherit the manager's identity.
        let blank = forwarded_headers("", "", "");
        let caller = call(&fixture.manager(), &blank);
        assert_eq!(caller.remote_addr, "198.51.100.1:7".parse().ok());
        assert_eq!(caller.forwarded_by.as_deref(), Some("manager"));
        assert!(anonymous(caller));
        for (connection, headers) in [
            (fixture.unauthenticated(), &no_headers),
            (
                fixture.connection("removed", "swarm-worker", &fixture.cluster.id),
                &no_headers,
            ),
            (
                fixture.connection("worker", "swarm-worker", "another"),
                &no_headers,
            ),
            // Forwarded names and addresses are trusted only from managers.
            (fixture.worker(), &headers),
            (fixture.unauthenticated(), &headers),
        ] {
            let caller = call(&connection, headers);
            assert_eq!(caller.remote_addr, ADDRESS.parse().ok());
            assert_eq!(caller.forwarded_by, None);
            assert!(anonymous(caller));
        }
    }

    #[test]
    fn control_socket_acts_as_local_node() {
        let fixture = Fixture::new();
        let local = Connection::local(CancellationToken::new());
        for path in [SESSION, LIST_NODES, ISSUE, "/anything"] {
            let headers = fixture.forwarded_headers("worker", "swarm-worker");
            let caller = fixture
                .authorizer
                .authorize(path, &local, &headers)
                .unwrap();
            assert_eq!(caller.node_id, "this");
            assert_eq!(caller.role, Some(NodeRole::Manager));
            assert!(caller.local);
        }
        let unknown =
            fixture
                .authorizer
                .authorize("/anything", &fixture.manager(), &HeaderMap::new());
        assert_eq!(unknown.unwrap_err().code(), Code::Unimplemented);
    }

    #[test]
    fn caller_of_another_epoch_is_refused_even_by_an_open_method() {
        let fixture = Fixture::new();
        let manager = fixture.manager();
        let authorizer = fixture.authorizer.with_epoch(7);

        for (named, expected) in [
            (None, None),
            (Some(7), None),
            (Some(8), Some(Code::Unavailable)),
        ] {
            let headers = epoch::request((), named).metadata().clone().into_headers();
            for path in [SESSION, ISSUE] {
                let refusal = authorizer.authorize(path, &manager, &headers).err();
                assert_eq!(refusal.map(|status| status.code()), expected, "{named:?}");
            }
        }
    }

    #[test]
    fn open_method_skips_neither_the_path_check_nor_a_failed_removal_check() {
        let fixture = Fixture::new();
        let worker = fixture.worker();
        let unreadable = fixture.connection("unreadable", "swarm-worker", &fixture.cluster.id);
        let authorizer = fixture
            .authorizer
            .with_path_check(|_, _, _| Err(Status::permission_denied("wrong path")));

        for path in [SESSION, ISSUE] {
            let result = authorizer.authorize(path, &worker, &HeaderMap::new());
            assert_eq!(result.unwrap_err().message(), "wrong path");
            let result = authorizer.authorize(path, &unreadable, &HeaderMap::new());
            assert_eq!(result.unwrap_err().code(), Code::Unavailable);
        }
    }

    /// One direction of an open call: what is sent, and what comes out of the authorization layer.
    struct Pipe {
        sender: mpsc::UnboundedSender<Result<Frame<Bytes>, Status>>,
        body: Body,
    }

    impl Pipe {
        fn new() -> Pipe {
            let (sender, receiver) = mpsc::unbounded_channel();
            let body = Body::new(StreamBody::new(UnboundedReceiverStream::new(receiver)));
            Pipe { sender, body }
        }

        /// Sends a frame, and returns the status code that arrives instead, if any.
        async fn pass(&mut self) -> Result<(), Code> {
            self.sender.send(Ok(Frame::data("key".into()))).unwrap();
            receive(&mut self.body).await
        }
    }

    async fn receive(body: &mut Body) -> Result<(), Code> {
        let frame = body
            .frame()
            .await
            .unwrap()
            .map_err(|status| status.code())?;
        match frame.trailers_ref() {
            Some(trailers) => Err(Status::from_header_map(trailers).unwrap().code()),
            None => Ok(()),
        }
    }

    /// A call that the node `manager` forwards for the node `origin`.
    struct OpenCall {
        request: Pipe,
        response: Pipe,
        removed: Arc<OnceLock<String>>,
    }

    impl OpenCall {
        async fn start(path: &str) -> OpenCall {
            let fixture = Fixture::new();
            let removed = Arc::new(OnceLock::<String>::new());
            let shared = removed.clone();
            let is_removed = move |node_id: &str| Ok(shared.get().is_some_and(|id| id == node_id));
            let security = fixture.authorizer.security.clone();
            let authorizer = Arc::new(Authorizer::new(security, is_removed));

            let mut request = Pipe::new();
            let mut response = Pipe::new();
            let mut sent = Request::post(path)
                .body(std::mem::take(&mut request.body))
                .unwrap();
            *sent.headers_mut() = fixture.forwarded_headers("origin", "swarm-manager");
            sent.extensions_mut().insert(fixture.manager());

            let inner = tower::service_fn(|received: Request<Body>| {
                request.body = received.into_body();
                let body = std::mem::take(&mut response.body);
                ready(Ok::<_, !>(Response::new(body)))
            });
            let Ok(answer) = Authorized { authorizer, inner }.call(sent).await;
            response.body = answer.into_body();
            OpenCall {
                request,
                response,
                removed,
            }
        }

        fn remove(&self, node_id: &str) {
            self.removed.set(node_id.to_owned()).unwrap();
        }
    }

    #[tokio::test]
    async fn open_stream_ends_when_its_caller_or_forwarder_is_removed() {
        let streams = roles::all()
            .iter()
            .filter(|method| method.server_stream && !method.is_raft_transport());
        for MethodAuth { path, .. } in streams {
            for (removed, expected) in [
                ("origin", Err(Code::PermissionDenied)),
                ("manager", Err(Code::PermissionDenied)),
                ("bystander", Ok(())),
            ] {
                let mut call = OpenCall::start(path).await;
                assert_eq!(call.request.pass().await, Ok(()), "{path}");
                assert_eq!(call.response.pass().await, Ok(()), "{path}");

                call.remove(removed);
                assert_eq!(call.request.pass().await, expected, "{path} {removed}");
                assert_eq!(call.response.pass().await, expected, "{path} {removed}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_watch_of_a_removed_manager_ends() {
        let mut call = OpenCall::start(WATCH).await;
        let minute = Duration::from_secs(60);
        let next = tokio::time::timeout(minute, receive(&mut call.response.body)).await;
        assert!(next.is_err(), "{next:?}");

        call.remove("origin");
        let next = tokio::time::timeout(minute, receive(&mut call.response.body)).await;
        assert_eq!(next, Ok(Err(Code::PermissionDenied)));
        assert!(call.response.sender.is_closed());
    }

    #[tokio::test]
    async fn request_that_is_finished_after_the_removal_is_denied() {
        let mut call = OpenCall::start("/docker.swarmkit.v1.CA/GetUnlockKey").await;
        assert_eq!(call.request.pass().await, Ok(()));

        call.remove("origin");
        drop(call.request.sender);
        assert_eq!(
            receive(&mut call.request.body).await,
            Err(Code::PermissionDenied)
        );
    }

    #[tokio::test]
    async fn node_that_removes_itself_gets_the_answer() {
        let mut call = OpenCall::start("/swarmmanager.v1.Nodes/WithdrawNode").await;
        call.remove("origin");
        assert_eq!(call.response.pass().await, Ok(()));
    }

    #[tokio::test]
    async fn denied_request_never_reaches_its_handler() {
        let fixture = Fixture::new();
        let rows = [
            ("manager", Some(fixture.manager()), None),
            (
                "worker",
                Some(fixture.worker()),
                Some(Code::PermissionDenied),
            ),
            ("unknown connection", None, Some(Code::PermissionDenied)),
        ];
        let authorizer = Arc::new(fixture.authorizer);

        for (row, connection, expected) in rows {
            let mut request = Request::post(LIST_NODES).body(Body::empty()).unwrap();
            if let Some(connection) = connection {
                request.extensions_mut().insert(connection);
            }

            let mut was_handled = false;
            let inner = tower::service_fn(|_: Request<Body>| {
                was_handled = true;
                ready(Ok::<_, !>(Response::new(Body::empty())))
            });
            let authorizer = authorizer.clone();
            let Ok(response) = Authorized { authorizer, inner }.call(request).await;

            let denial = Status::from_header_map(response.headers());
            assert_eq!(denial.map(|status| status.code()), expected, "{row}");
            assert_eq!(was_handled, expected.is_none(), "{row}");
        }
    }

    #[test]
    fn removed_or_foreign_manager_cannot_forward() {
        let fixture = Fixture::new();
        let headers = fixture.forwarded_headers("worker", "swarm-worker");
        for (node_id, cluster_id) in [
            ("removed", fixture.cluster.id.as_str()),
            ("manager", "another"),
        ] {
            let forwarder = fixture.connection(node_id, "swarm-manager", cluster_id);
            let message = fixture.denial_message(SESSION, &forwarder, &headers);
            assert!(message.contains("unauthorized forwarder"), "{message}");
        }
    }

    // A node gives up its state when it learns of its removal, so no other error may look like one.
    #[test]
    fn only_a_removal_is_reported_with_the_epoch() {
        let fixture = Fixture::new();
        let removed = fixture.connection("removed", "swarm-manager", &fixture.cluster.id);
        let worker = fixture.worker();
        let authorizer = fixture.authorizer.with_epoch(7);

        for (row, connection, expected) in [("removed", removed, Some(7)), ("worker", worker, None)]
        {
            let result = authorizer.authorize_and_audit(LIST_NODES, &connection, &HeaderMap::new());
            let status = result.unwrap_err();
            assert_eq!(removal_epoch(&status), expected, "{row}");
            let names_epoch = status.metadata().contains_key(METADATA_EPOCH);
            assert_eq!(names_epoch, expected.is_some(), "{row}");
        }

        let without_epoch = removed_error("node");
        assert_eq!(removal_epoch(&without_epoch), Some(0));
        let other_code = Status::unavailable(without_epoch.message());
        assert_eq!(removal_epoch(&other_code), None);
    }

    #[test]
    fn open_call_is_rechecked_unless_local_anonymous_or_raft() {
        let authorizer = Arc::new(Fixture::new().authorizer.with_epoch(7));
        let watch = roles::lookup(WATCH).unwrap();
        let raft = roles::all()
            .iter()
            .find(|it| it.is_raft_transport())
            .unwrap();
        let manager = |node_id: &str| Caller {
            node_id: node_id.into(),
            role: Some(NodeRole::Manager),
            ..Caller::default()
        };
        let recheck = |method: &MethodAuth, caller: Caller| {
            authorizer.recheck_for(method, &caller).map(|check| check())
        };

        let removal = recheck(watch, manager("removed")).unwrap().unwrap_err();
        assert_eq!(removal_epoch(&removal), Some(7));
        let unreadable = recheck(watch, manager("unreadable")).unwrap().unwrap_err();
        assert_eq!(unreadable.code(), Code::Unavailable);

        for (row, method, caller) in [
            (
                "local",
                watch,
                Caller {
                    local: true,
                    ..manager("removed")
                },
            ),
            ("anonymous", watch, Caller::default()),
            ("raft", raft, manager("removed")),
        ] {
            assert!(recheck(method, caller).is_none(), "{row}");
        }
    }

    #[tokio::test]
    async fn stream_that_ends_by_itself_keeps_its_status() {
        let mut call = OpenCall::start(SESSION).await;
        call.remove("origin");

        let mut trailers = HeaderMap::new();
        Status::not_found("").add_header(&mut trailers).unwrap();
        call.response
            .sender
            .send(Ok(Frame::trailers(trailers)))
            .unwrap();
        assert_eq!(receive(&mut call.response.body).await, Err(Code::NotFound));
    }
}
