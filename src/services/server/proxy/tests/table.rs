//! The access matrix: every method against every kind of caller, through proxy and authorizer.

use std::time::SystemTime;

use http::{HeaderName, HeaderValue};
use tower::{ServiceExt as _, service_fn};

use super::*;
use crate::identity::auth::authorize::Authorized;
use crate::identity::pki::cert::Subject;
use crate::identity::pki::issue::NodeNames;
use crate::identity::{CertAndKey, Clock, PrivateKey};

/// The callers that a method accepts, from the lowest level of access to the highest.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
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
        _ if path.ends_with(".Backups/FindNewestBackup") => Access::Nodes,
        _ => Access::Managers,
    }
}

/// The certificate that a peer presents.
#[derive(Debug, Clone, Copy)]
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
) -> impl Service<Request<Body>, Response = Response<Body>, Error = !> + Clone {
    async fn accept(_request: Request<Body>) -> Result<Response<Body>, !> {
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
    manager: impl Service<Request<Body>, Response = Response<Body>, Error = !>,
    request: Request<Body>,
) -> Code {
    let response = manager.oneshot(request).await.unwrap();
    let status = Status::from_header_map(response.headers());
    status.expect("the response has a gRPC status").code()
}

const OUR_WORKER: PeerCert = PeerCert::Named("worker", WORKER, CLUSTER_ID);
const OUR_MANAGER: PeerCert = PeerCert::Named("manager", MANAGER, CLUSTER_ID);

/// Each RPC is open to anyone, to the nodes of the cluster, or to its managers only. That holds for
/// direct calls and for those that a manager forwards.
#[tokio::test]
async fn every_method_admits_only_its_allowed_callers() {
    use Access::{Anyone, Managers, Nodes};
    use PeerCert::{IncompleteSubject, Named, NoCert};

    // Build the authorization and proxy layers of a leader, around a service that answers every
    // call with `Ok`. They take the node with the ID "removed" for a removed one.
    let cluster = TestCluster::new();
    let node = cluster.node("node1", Role::Manager);
    let factory = RequestFactory { cluster };
    let group = FakeGroup::new(1);
    group.become_leader();
    let leader = layered_service(group, node.security.clone());

    // Calls every method as the TLS peer `peer`, which may claim to forward for `origin`. The
    // methods up to the level `granted` must accept the call, and all others must deny it. The
    // levels ascend from `Anyone` through `Nodes` to `Managers`.
    let check = async |peer: PeerCert, origin: Option<PeerCert>, granted: Access| {
        for method in roles::all() {
            let request = factory.request(method.path, peer, origin);
            let code = status_code(leader.clone(), request).await;
            let expected = if access_of(method.path) <= granted {
                Code::Ok
            } else {
                Code::PermissionDenied
            };
            assert_eq!(code, expected, "{peer:?} for {origin:?}: {}", method.path);
        }
    };

    // A truncated table of methods would make these checks prove nothing.
    assert!(roles::all().len() > 60, "{}", roles::all().len());

    // A node of this cluster has the rights of its role.
    check(OUR_WORKER, None, Nodes).await;
    check(OUR_MANAGER, None, Managers).await;

    // A peer without a role reaches only the methods that are open to anyone. `Named` is a
    // certificate with a node ID, a role and a cluster ID, and "swarm-ca" is not a node's role.
    check(NoCert, None, Anyone).await;
    check(IncompleteSubject, None, Anyone).await;
    check(Named("a", "swarm-ca", CLUSTER_ID), None, Anyone).await;

    // The same goes for a node of another cluster, and for one that has been removed.
    let foreign = |unit| Named("peer", unit, "another");
    let removed = |unit| Named("removed", unit, CLUSTER_ID);
    for unit in [WORKER, MANAGER] {
        check(foreign(unit), None, Anyone).await;
        check(removed(unit), None, Anyone).await;
    }

    // A call that a manager forwards has the rights of its origin.
    check(OUR_MANAGER, Some(OUR_WORKER), Nodes).await;
    check(OUR_MANAGER, Some(OUR_MANAGER), Managers).await;
    check(OUR_MANAGER, Some(NoCert), Anyone).await;
    check(OUR_MANAGER, Some(foreign(MANAGER)), Anyone).await;
    check(OUR_MANAGER, Some(removed(MANAGER)), Anyone).await;

    // No other peer may forward. A worker that claims to do so even loses its own rights.
    check(OUR_WORKER, Some(OUR_MANAGER), Anyone).await;
    check(OUR_WORKER, Some(OUR_WORKER), Anyone).await;
    check(NoCert, Some(OUR_MANAGER), Anyone).await;
    check(IncompleteSubject, Some(OUR_MANAGER), Anyone).await;
    check(foreign(MANAGER), Some(OUR_MANAGER), Anyone).await;
    check(removed(MANAGER), Some(OUR_MANAGER), Anyone).await;
}

#[tokio::test]
async fn follower_authorizes_a_forwarded_call_but_does_not_forward_it_again() {
    // Build the server of member 2, which follows member 1.
    let cluster = TestCluster::new();
    let node = cluster.node("node1", Role::Manager);
    let factory = RequestFactory { cluster };
    let group = FakeGroup::new(2);
    group.put_member(1, "127.0.0.1:1", true);
    group.set_leader(Some(1));
    let follower = layered_service(group, node.security.clone());

    // A manager forwards every method to it, once for a worker and once for a manager.
    for method in roles::all() {
        for (origin, granted) in [(OUR_WORKER, Access::Nodes), (OUR_MANAGER, Access::Managers)] {
            let request = factory.request(method.path, OUR_MANAGER, Some(origin));
            let code = status_code(follower.clone(), request).await;

            // The origin's rights are checked first. Then the follower refuses the methods that it
            // would have to forward, and serves the others itself.
            let expected = if access_of(method.path) > granted {
                Code::PermissionDenied
            } else if method.forward_remote {
                Code::ResourceExhausted
            } else {
                Code::Ok
            };
            assert_eq!(code, expected, "{origin:?}: {}", method.path);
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
