//! Every method against every kind of caller, through proxy and authorizer as they stand before all services.

use std::time::SystemTime;

use http::{HeaderName, HeaderValue};
use tower::{ServiceExt as _, service_fn};

use super::*;
use crate::identity::auth::authorize::AuthorizeLayer;
use crate::identity::pki::cert::Subject;
use crate::identity::pki::issue::NodeNames;
use crate::identity::{Clock, NodePair, PrivateKey};

/// To whom a method is open.
#[derive(Clone, Copy)]
enum OpenTo {
    Everybody,
    Nodes,
    Managers,
}

/// The table of spec 02 section 10.2, written down a second time: the one in use is generated.
fn open_to(path: &str) -> OpenTo {
    let path = path.trim_start_matches("/docker.swarmkit.v1.");
    match path.split('/').next() {
        Some("NodeCA") => OpenTo::Everybody,
        Some("CA") if path.ends_with("/GetRootCACertificate") => OpenTo::Everybody,
        Some("Dispatcher" | "ResourceAllocator" | "LogBroker") => OpenTo::Nodes,
        _ => OpenTo::Managers,
    }
}

/// What is known of the other end of a connection.
#[derive(Clone, Copy)]
enum Shows {
    Nothing,
    /// A certificate that lacks names.
    Nameless,
    /// Node ID, organizational unit, organization.
    Names(&'static str, &'static str, &'static str),
}

const WORKER: &str = "swarm-worker";
const MANAGER: &str = "swarm-manager";
/// Stands for the ID of the cluster.
const OURS: &str = "ours";

struct Table {
    cluster: TestCluster,
}

impl Table {
    fn organization<'a>(&'a self, name: &'a str) -> &'a str {
        match name {
            OURS => &self.cluster.id,
            other => other,
        }
    }

    fn connection(&self, shows: Shows) -> Connection {
        let subject = match shows {
            Shows::Names(node_id, unit, organization) => Some(Arc::new(Subject {
                node_id: node_id.into(),
                organization: self.organization(organization).into(),
                role: Role::from_unit(unit),
                units: vec![unit.into()],
            })),
            _ => None,
        };
        let chain: &[u8] = match shows {
            Shows::Nothing => &[],
            _ => &[0],
        };
        Connection {
            remote_addr: "192.0.2.9:4000".parse().ok(),
            local: false,
            chain: chain.iter().map(|byte| vec![*byte].into()).collect(),
            subject,
            close: CancellationToken::new(),
        }
    }

    /// A request that says for whom it is passed on, if it is.
    fn request(&self, path: &'static str, shows: Shows, told: Option<Shows>) -> Request<Body> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = http::Uri::from_static(path);
        request.extensions_mut().insert(self.connection(shows));
        let Some(told) = told else {
            return request;
        };
        let (node_id, unit, organization) = match told {
            Shows::Names(node_id, unit, organization) => (node_id, unit, organization),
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
            // A stranger has no unit, and then there is no such key.
            if key != "forwarded_cert_ou" || !value.is_empty() {
                let value = HeaderValue::from_str(value).unwrap();
                let key = HeaderName::from_static(key);
                request.headers_mut().insert(key, value);
            }
        }
        request
    }
}

/// A manager whose services answer everything that reaches them.
fn manager(
    group: Arc<FakeGroup>,
    security: Arc<SecurityConfig>,
) -> impl Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone {
    async fn reached(_request: Request<Body>) -> Result<Response<Body>, Infallible> {
        Ok(Status::ok("").into_http())
    }
    let lookup = LeaderLookup::new(group, Duration::from_millis(100), str::to_owned);
    let proxy = Proxy::new(lookup, security.clone());
    let removed = |node_id: &str| node_id == "removed";
    let authorizer = Arc::new(Authorizer::new(security, removed));
    let services = AuthorizeLayer::new(authorizer).layer(service_fn(reached));
    ProxyLayer::new(Some(proxy)).layer(services)
}

async fn answer(
    manager: impl Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    request: Request<Body>,
) -> Code {
    let response = manager.oneshot(request).await.unwrap();
    let status = Status::from_header_map(response.headers());
    status.expect("a status").code()
}

// 02 section 10.2, 01-A23, 02-A8, 02-A9, 02-A15, 02-A16, 05-A1
#[tokio::test]
async fn every_method_and_every_caller() {
    use Code::{Ok, PermissionDenied as No};
    use Shows::{Nameless, Names, Nothing};
    let worker = Names("worker", WORKER, OURS);
    let manager = Names("manager", MANAGER, OURS);
    let removed = [WORKER, MANAGER].map(|unit| Names("removed", unit, OURS));
    let foreign = [WORKER, MANAGER].map(|unit| Names("peer", unit, "another"));
    // Whoever is not recognised may do what is open to everybody, and nothing else.
    let stranger = [Ok, No, No];
    // The caller, for whom it says that it calls, and the codes for what is open to everybody, nodes, managers.
    let callers: [(&str, Shows, Option<Shows>, [Code; 3]); 20] = [
        ("nobody", Nothing, None, stranger),
        ("no names", Nameless, None, stranger),
        ("worker", worker, None, [Ok, Ok, No]),
        ("manager", manager, None, [Ok, Ok, Ok]),
        ("no role", Names("a", "swarm-ca", OURS), None, stranger),
        ("foreign worker", foreign[0], None, stranger),
        ("foreign manager", foreign[1], None, stranger),
        ("removed worker", removed[0], None, stranger),
        ("removed manager", removed[1], None, stranger),
        ("for a worker", manager, Some(worker), [Ok, Ok, No]),
        ("for a manager", manager, Some(manager), [Ok, Ok, Ok]),
        ("for nobody", manager, Some(Nothing), stranger),
        ("for a foreigner", manager, Some(foreign[1]), stranger),
        ("for a removed one", manager, Some(removed[1]), stranger),
        ("worker for a manager", worker, Some(manager), stranger),
        ("worker for itself", worker, Some(worker), stranger),
        ("nobody for a manager", Nothing, Some(manager), stranger),
        (
            "foreigner for a manager",
            foreign[1],
            Some(manager),
            stranger,
        ),
        (
            "removed one for a manager",
            removed[1],
            Some(manager),
            stranger,
        ),
        ("no names for a manager", Nameless, Some(manager), stranger),
    ];
    let cluster = TestCluster::new();
    let node = cluster.node("node1", Role::Manager);
    let table = Table { cluster };
    let group = FakeGroup::new(1);
    group.leads();
    let leader = self::manager(group, node.security.clone());
    let group = FakeGroup::new(2);
    group.knows(1, "127.0.0.1:1", true);
    group.leader_is(Some(1));
    let follower = self::manager(group, node.security.clone());

    assert!(roles::all().len() > 60, "{}", roles::all().len());
    for method in roles::all() {
        for (who, shows, told, codes) in callers {
            let request = table.request(method.path, shows, told);
            let expected = codes[open_to(method.path) as usize];
            let answered = answer(leader.clone(), request).await;
            assert_eq!(answered, expected, "{who}: {}", method.path);
        }
        // What one manager has passed on no other passes on again.
        for told in [worker, manager] {
            let request = table.request(method.path, manager, Some(told));
            let answered = answer(follower.clone(), request).await;
            let is_manager = matches!(told, Names(_, MANAGER, _));
            let expected = match method.leader_remote {
                true => Code::ResourceExhausted,
                false if is_manager => Ok,
                false => No,
            };
            assert_eq!(answered, expected, "passed on twice: {}", method.path);
        }
    }
}

// The remaining kind of caller: it gets no connection over which it could call anything.
#[tokio::test]
async fn an_expired_certificate_opens_no_connection() {
    const LONG_AGO: Duration = Duration::from_secs(100 * 86_400);
    let (cluster, mut leader, _follower) = pair().await;
    let key = PrivateKey::generate().unwrap();
    let names = NodeNames {
        node_id: "late",
        role: Role::Manager,
        organization: &cluster.id,
    };
    let public = key.public_key_info().unwrap();
    let issued = cluster
        .root
        .issue_for_key(&public, names, SystemTime::now() - LONG_AGO);
    let pair = NodePair {
        certificate_pem: issued.unwrap(),
        key,
    };
    let late = cluster.node_with(&pair, Clock::system());
    // Under TLS 1.3 the refusal arrives after the client has finished its part.
    if let Ok(channel) = connect::connect_manager(&late.security, &leader.address).await {
        let call = DispatcherClient::new(channel).heartbeat(heartbeat()).await;
        assert_ne!(call.unwrap_err().code(), Code::PermissionDenied);
    }
    assert!(leader.seen.try_recv().is_err(), "no call was served");
}
