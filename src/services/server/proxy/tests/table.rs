//! The access matrix: every method against every kind of caller, through proxy and authorizer.

use std::time::SystemTime;

use http::{HeaderName, HeaderValue};
use tower::{ServiceExt as _, service_fn};

use super::*;
use crate::identity::auth::authorize::Authorized;
use crate::identity::pki::cert::Subject;
use crate::identity::pki::issue::NodeNames;
use crate::identity::{CertAndKey, Clock, PrivateKey};

/// The callers that a method accepts.
#[derive(Clone, Copy)]
enum Access {
    Anyone,
    Nodes,
    Managers,
}

/// Restates SwarmKit's access rules independently of `api::roles`.
fn access_of(path: &str) -> Access {
    let path = path.trim_start_matches("/docker.swarmkit.v1.");
    match path.split('/').next() {
        Some("NodeCA") => Access::Anyone,
        Some("CA") if path.ends_with("/GetRootCACertificate") => Access::Anyone,
        Some("Dispatcher" | "ResourceAllocator" | "LogBroker") => Access::Nodes,
        _ if path.ends_with(".Nodes/WithdrawNode") => Access::Nodes,
        _ => Access::Managers,
    }
}

/// The certificate that a peer presents.
#[derive(Clone, Copy)]
enum PeerCert {
    NoCert,
    IncompleteSubject,
    /// Node ID, organizational unit, organization.
    Named(&'static str, &'static str, &'static str),
}

const WORKER: &str = "swarm-worker";
const MANAGER: &str = "swarm-manager";
/// Placeholder for the cluster ID.
const CLUSTER_ID: &str = "ours";

struct RequestFactory {
    cluster: TestCluster,
}

impl RequestFactory {
    fn organization<'a>(&'a self, name: &'a str) -> &'a str {
        match name {
            CLUSTER_ID => &self.cluster.id,
            other => other,
        }
    }

    fn connection(&self, peer: PeerCert) -> Connection {
        let subject = match peer {
            PeerCert::Named(node_id, unit, organization) => Some(Arc::new(Subject {
                node_id: node_id.into(),
                organization: self.organization(organization).into(),
                role: Role::from_organizational_unit(unit),
                units: vec![unit.into()],
            })),
            _ => None,
        };
        // A one-byte dummy stands in for the certificate.
        let chain: &[u8] = match peer {
            PeerCert::NoCert => &[],
            _ => &[0],
        };
        Connection {
            remote_addr: "192.0.2.9:4000".parse().ok(),
            local: false,
            chain: chain.iter().map(|byte| vec![*byte].into()).collect(),
            subject,
            origin: None,
            close: CancellationToken::new(),
        }
    }

    /// Builds a request, optionally forwarded on behalf of `origin`.
    fn request(
        &self,
        path: &'static str,
        peer: PeerCert,
        origin: Option<PeerCert>,
    ) -> Request<Body> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static(path);
        request.extensions_mut().insert(self.connection(peer));

        let Some(origin) = origin else {
            return request;
        };
        let (node_id, unit, organization) = match origin {
            PeerCert::Named(node_id, unit, organization) => (node_id, unit, organization),
            _ => ("", "", ""),
        };

        let organization = self.organization(organization);
        for (key, value) in [
            ("forwarded_cert", "true"),
            ("forwarded_cert_cn", node_id),
            ("forwarded_cert_org", organization),
            ("forwarded_cert_ou", unit),
            ("remote_addr", "198.51.100.1:7"),
            ("redirect", "198.51.100.1:7"),
        ] {
            // An anonymous caller has no OU header.
            if key != "forwarded_cert_ou" || !value.is_empty() {
                let value = HeaderValue::from_str(value).unwrap();
                let key = HeaderName::from_static(key);
                request.headers_mut().insert(key, value);
            }
        }
        request
    }
}

/// Builds the proxy and authorization layers around a service that accepts every request.
fn layered_service(
    group: Arc<FakeGroup>,
    security: Arc<SecurityConfig>,
) -> impl Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone {
    async fn accept(_request: Request<Body>) -> Result<Response<Body>, Infallible> {
        Ok(Status::ok("").into_http())
    }
    let lookup = LeaderLookup::new(group, Duration::from_millis(100), String::new);
    let proxy = Proxy::new(lookup, security.clone());
    let removed = |node_id: &str| Ok(node_id == "removed");
    let authorizer = Arc::new(Authorizer::new(security, removed));
    let inner = service_fn(accept);
    let proxy = Some(proxy);
    let inner = Proxied { proxy, inner };
    Authorized { authorizer, inner }
}

async fn status_code(
    manager: impl Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    request: Request<Body>,
) -> Code {
    let response = manager.oneshot(request).await.unwrap();
    let status = Status::from_header_map(response.headers());
    status.expect("the response has a gRPC status").code()
}

#[tokio::test]
async fn every_method_admits_only_its_allowed_callers() {
    use Code::{Ok, PermissionDenied as Denied};
    use PeerCert::{IncompleteSubject, Named, NoCert};
    let worker = Named("worker", WORKER, CLUSTER_ID);
    let manager = Named("manager", MANAGER, CLUSTER_ID);
    let removed = [WORKER, MANAGER].map(|unit| Named("removed", unit, CLUSTER_ID));
    let foreign = [WORKER, MANAGER].map(|unit| Named("peer", unit, "another"));

    // The codes for a caller that reaches only the `Access::Anyone` methods.
    let open_only = [Ok, Denied, Denied];
    // Columns: case name, the TLS peer, the caller for which it claims to forward, and the expected
    // codes for `Anyone`, `Nodes` and `Managers` methods. "Foreign" means from another cluster.
    let callers: [(&str, PeerCert, Option<PeerCert>, [Code; 3]); 20] = [
        // Direct calls.
        ("anonymous", NoCert, None, open_only),
        ("incomplete subject", IncompleteSubject, None, open_only),
        ("worker", worker, None, [Ok, Ok, Denied]),
        ("manager", manager, None, [Ok, Ok, Ok]),
        (
            "no role",
            Named("a", "swarm-ca", CLUSTER_ID),
            None,
            open_only,
        ),
        ("foreign worker", foreign[0], None, open_only),
        ("foreign manager", foreign[1], None, open_only),
        ("removed worker", removed[0], None, open_only),
        ("removed manager", removed[1], None, open_only),
        // A call that a manager forwards has the rights of its origin.
        (
            "forwarded for a worker",
            manager,
            Some(worker),
            [Ok, Ok, Denied],
        ),
        (
            "forwarded for a manager",
            manager,
            Some(manager),
            [Ok, Ok, Ok],
        ),
        ("forwarded for anonymous", manager, Some(NoCert), open_only),
        (
            "forwarded for a foreign manager",
            manager,
            Some(foreign[1]),
            open_only,
        ),
        (
            "forwarded for a removed manager",
            manager,
            Some(removed[1]),
            open_only,
        ),
        // No other peer may forward.
        (
            "worker forwarding for a manager",
            worker,
            Some(manager),
            open_only,
        ),
        (
            "worker forwarding for itself",
            worker,
            Some(worker),
            open_only,
        ),
        (
            "anonymous forwarding for a manager",
            NoCert,
            Some(manager),
            open_only,
        ),
        (
            "foreign manager forwarding for a manager",
            foreign[1],
            Some(manager),
            open_only,
        ),
        (
            "removed manager forwarding for a manager",
            removed[1],
            Some(manager),
            open_only,
        ),
        (
            "incomplete subject forwarding for a manager",
            IncompleteSubject,
            Some(manager),
            open_only,
        ),
    ];

    // Build the server of a leader, and that of a follower which would forward to it.
    let cluster = TestCluster::new();
    let node = cluster.node("node1", Role::Manager);
    let factory = RequestFactory { cluster };
    let group = FakeGroup::new(1);
    group.become_leader();
    let leader = layered_service(group, node.security.clone());
    let group = FakeGroup::new(2);
    group.put_member(1, "127.0.0.1:1", true);
    group.set_leader(Some(1));
    let follower = layered_service(group, node.security.clone());

    // Guards against a truncated method table, which would make the loop prove nothing.
    assert!(roles::all().len() > 60, "{}", roles::all().len());

    // The leader answers each caller of each method as the table says.
    for method in roles::all() {
        for (name, peer, origin, codes) in callers {
            let request = factory.request(method.path, peer, origin);
            let expected = codes[access_of(method.path) as usize];
            let code = status_code(leader.clone(), request).await;
            assert_eq!(code, expected, "{name}: {}", method.path);
        }

        // A follower authorizes a forwarded request too, but refuses to forward it a second time.
        for origin in [worker, manager] {
            let request = factory.request(method.path, manager, Some(origin));
            let code = status_code(follower.clone(), request).await;
            let is_manager = matches!(origin, Named(_, MANAGER, _));
            let expected = if !is_manager && matches!(access_of(method.path), Access::Managers) {
                Denied
            } else if method.forward_remote {
                Code::ResourceExhausted
            } else {
                Ok
            };
            assert_eq!(code, expected, "forwarded twice: {}", method.path);
        }
    }
}

#[tokio::test]
async fn expired_certificate_fails_handshake() {
    // Longer than the default certificate lifetime of 90 days.
    const LONG_AGO: Duration = Duration::from_secs(100 * 86_400);
    let (cluster, mut leader, _follower) = leader_and_follower().await;
    let key = PrivateKey::generate().unwrap();
    let names = NodeNames {
        node_id: "expired",
        role: Role::Manager,
        organization: &cluster.id,
    };
    let public = key.public_key_info().unwrap();
    let issued = cluster
        .root
        .issue_for_key(&public, names, SystemTime::now() - LONG_AGO);
    let pair = CertAndKey {
        certificate_pem: issued.unwrap(),
        key,
    };
    let expired = cluster.node_with(&pair, Clock::system());
    // With TLS 1.3, the rejection arrives after the client finishes the handshake.
    if let Ok(channel) = connect::connect_manager(&expired.security, &leader.address).await {
        let call = DispatcherClient::new(channel).heartbeat(heartbeat()).await;
        assert_ne!(call.unwrap_err().code(), Code::PermissionDenied);
    }
    assert!(leader.received.try_recv().is_err(), "no call was served");
}
