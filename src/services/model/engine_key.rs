//! Autolock for the key of a manager's paired Engine, which is not encrypted on disk.
//!
//! With autolock on, that key is accepted only by the manager of its own host, over a local
//! connection, so a locked host or a copy of its disk can do nothing with it. Before the host stops
//! being a manager, its key is *retired*: the rule then holds for that key for good, and the Engine
//! is asked for a new one, which it can get only over the local connection.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use data_encoding::HEXLOWER;
use tonic::Status;

use super::cluster::default_cluster;
use crate::api::pair::{self, RetiredKeys};
use crate::api::time;
use crate::api::types::issuance_status::State;
use crate::api::types::{Node, NodeRole, node_status};
use crate::identity::Caller;
use crate::identity::auth::audit::{Audit, warn_limited};
use crate::identity::pki::cert::{Certificate, sha256};
use crate::identity::pki::issue::LEAF_BACKDATE;
use crate::identity::tls::connect::Connection;
use crate::storage::{Interest, Store, StoreError, StoreObject as _, Table, Tx};

pub(crate) const NOT_LOCAL: &str =
    "autolock is on, so only the manager of this host may serve it, once that runs unlocked";
const RETIRED: &str = "this key was on the disk of an autolocked manager; to replace it, run \
    `docker node promote` for this node, and `docker node demote` once it is ready";
/// The dispatcher answers this method with only the address of the Engine's own manager.
const SESSION_METHOD: &str = "/docker.swarmkit.v1.Dispatcher/Session";

const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an Engine to find its way to a new leader. Each wrong manager costs it a second.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for an Engine to fetch its new certificate, before its manager may stop.
const FETCH_TIME: Duration = Duration::from_secs(2);

/// The rate limit for logging that a manager's Engine has called another manager.
static REDIRECTS: LazyLock<Audit> = LazyLock::new(Audit::default);

/// If `node` is the Docker Engine on a manager's host, returns the node ID of that manager.
pub(crate) fn manager_of(node: &Node) -> Option<&str> {
    if pair::effective_role(node) != NodeRole::Manager as i32 {
        return None;
    }
    pair::hidden_swarmd_id(node)
}

/// Returns whether a call of `engine` to the manager `receiver_id` came through its own manager,
/// over a local connection.
pub(crate) fn is_local_call(engine: &Node, caller: &Caller, receiver_id: &str) -> bool {
    let is_local = |from: SocketAddr| {
        from.ip().is_loopback()
            || pair::local_addr(engine).is_some_and(|addr| addr.ip() == from.ip())
    };
    let first_hop = caller.forwarded_by.as_deref().unwrap_or(receiver_id);
    pair::swarmd_id(engine) == Some(first_hop) && caller.remote_addr.is_some_and(is_local)
}

/// Fails with `UNAVAILABLE` if autolock forbids the path by which a call has reached the manager
/// `receiver_id`. An Engine then tries another manager.
pub(crate) fn check_path(
    store: &Store,
    receiver_id: &str,
    method: &str,
    caller: &Caller,
    connection: &Connection,
) -> Result<(), Status> {
    if caller.role != Some(NodeRole::Worker) {
        return Ok(());
    }

    let unreadable =
        |error: StoreError| Status::unavailable(format!("cannot check autolock: {error}"));
    let node = store.view(|view| view.get::<Node>(&caller.node_id));
    let Some(node) = node.map_err(unreadable)? else {
        return Ok(());
    };

    // Find the rule, if any, that confines this caller to its own host. A retired key can be
    // detected only on a direct call, since a forwarded one lacks the caller's certificate.
    let reason = if caller.forwarded_by.is_none() && presents_retired_key(&node, connection) {
        RETIRED
    } else if manager_of(&node).is_some() && method != SESSION_METHOD {
        NOT_LOCAL
    } else {
        return Ok(());
    };
    if is_local_call(&node, caller, receiver_id) || !is_autolock_on(store).map_err(unreadable)? {
        return Ok(());
    }

    // The Engine of a manager tries the other managers whenever its own restarts, and during a
    // change of role. That needs no action, and a manager that is really locked says so itself.
    let (node_id, from) = (&node.id, caller.remote_addr);
    if manager_of(&node).is_none() {
        warn_limited!(
            node_id,
            node_id,
            ?from,
            method,
            reason,
            "call of a paired Engine refused"
        );
    } else if from.is_some_and(|from| is_foreign(store, &node, from.ip())) {
        warn_limited!(
            node_id,
            node_id,
            ?from,
            method,
            remedy = "if that is no address of its host, the key has been copied; demote and \
                      promote the node to replace it",
            "key of a manager's Engine used from another address"
        );
    } else if let Some(suppressed) = REDIRECTS.admit(node_id) {
        tracing::info!(
            suppressed,
            node_id,
            ?from,
            method,
            reason,
            "paired Engine must call its own manager"
        );
    }
    Err(Status::unavailable(reason))
}

/// Returns true if `from` is none of the known addresses of a paired Engine's host.
fn is_foreign(store: &Store, engine: &Node, from: IpAddr) -> bool {
    let manager_id = pair::swarmd_id(engine).unwrap_or_default();
    let manager = store.view(|view| view.get::<Node>(manager_id));
    let manager = manager.ok().flatten().unwrap_or_default();
    let advertised = manager.manager_status.as_ref().map_or("", |it| &it.addr);

    let from = from.to_canonical();
    let is_same = |addr: &str| {
        addr.parse() == Ok(from) || addr.parse().is_ok_and(|addr: SocketAddr| addr.ip() == from)
    };
    let known = [
        engine.status().addr.as_str(),
        &manager.status().addr,
        advertised,
    ];
    !from.is_loopback() && !known.into_iter().any(is_same)
}

/// Returns true if an Engine that no longer belongs to a manager still has its retired key, as after
/// a demotion while its host was locked. With autolock on, no manager serves that Engine.
pub(crate) fn is_shut_out(engine: &Node) -> bool {
    manager_of(engine).is_none() && pair::retired_keys(engine).is_some() && !has_new_key(engine)
}

fn is_autolock_on(store: &Store) -> Result<bool, StoreError> {
    let cluster = store.view(default_cluster)?.unwrap_or_default();
    Ok(cluster.spec().encryption_config().auto_lock_managers)
}

fn presents_retired_key(node: &Node, connection: &Connection) -> bool {
    let (Some(retired), Some(leaf)) = (pair::retired_keys(node), connection.chain.first()) else {
        return false;
    };
    Certificate::from_der(leaf)
        .ok()
        .is_none_or(|leaf| is_retired(&retired, &leaf))
}

fn is_retired(retired: &RetiredKeys, certificate: &Certificate) -> bool {
    certificate.not_before < retired.not_before || fingerprint(certificate) == retired.fingerprint
}

/// Returns the SHA-256 hash of a certificate's public key, in hexadecimal.
pub(super) fn fingerprint(certificate: &Certificate) -> String {
    HEXLOWER.encode(&sha256(&certificate.public_key_info))
}

/// Returns the last certificate that was issued to a node, unless it is being renewed.
pub(super) fn issued_certificate(node: &Node) -> Option<Certificate> {
    let chain = Certificate::parse_bundle(&node.certificate().certificate).ok()?;
    chain.into_iter().next()
}

/// Returns the `notBefore` time of a certificate that is issued now, in Unix seconds.
pub(super) fn next_not_before() -> i64 {
    time::now().seconds / 60 * 60 - LEAF_BACKDATE.as_secs() as i64
}

/// The outcome of rotating the TLS key of the Docker Engine on a manager's host.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Replacement {
    /// The Engine has a new key, or needs none.
    Done,
    /// The host is down or locked. Its Engine's key is no longer accepted over the network, and the
    /// Engine has not got a new key.
    HostAway,
    /// The Engine is up, but has no new key yet.
    Pending,
}

/// With autolock on, waits until the Engine that is paired with `manager` has registered with this
/// leader or is down, for at most [`SESSION_TIMEOUT`]. `term_start` is the applied index at which
/// the leadership term began.
///
/// A key should be retired only after that. Other managers send an Engine without a session to its
/// own manager, but refuse a retired key outright. The Engine then tries managers at random, with a
/// growing delay, and may be marked down before it finds its own. The demotion of a leader always
/// comes at such a moment, because it begins with a transfer of leadership.
pub(crate) async fn wait_for_session(
    store: &Store,
    manager: &Node,
    term_start: u64,
) -> Result<(), StoreError> {
    let Some(engine_id) = pair::engine_id(manager) else {
        return Ok(());
    };
    if !is_autolock_on(store)? {
        return Ok(());
    }

    // Every leader first marks the nodes as unknown, so a ready node that has not been written in
    // this term shows only a session with an earlier leader.
    let is_settled = |engine: &Node| match engine.status().state() {
        node_status::State::Ready => engine.version() > term_start,
        node_status::State::Down => true,
        node_status::State::Unknown | node_status::State::Disconnected => false,
    };
    let settled = wait_for_engine(store, engine_id, is_settled);
    tokio::time::timeout(SESSION_TIMEOUT, settled)
        .await
        .unwrap_or(Ok(()))
}

/// Retires the key of the Engine that is paired with `manager`, if autolock is on. Waits for its
/// replacement if the manager `is_reachable`.
pub(crate) async fn replace(
    store: &Store,
    manager: &Node,
    is_reachable: bool,
) -> Result<Replacement, StoreError> {
    let Some(engine_id) = pair::engine_id(manager) else {
        return Ok(Replacement::Done);
    };
    if !is_autolock_on(store)? {
        return Ok(Replacement::Done);
    }

    let Some(engine) = store.update(|tx: &mut Tx| retire(tx, engine_id)).await? else {
        return Ok(Replacement::Done);
    };
    if !is_reachable || engine.status().state() == node_status::State::Down {
        warn_limited!(
            engine_id,
            node_id = engine_id,
            remedy = RETIRED,
            "retired the key of an absent Engine"
        );
        return Ok(Replacement::HostAway);
    }

    let replaced = wait_for_engine(store, engine_id, has_new_key);
    match tokio::time::timeout(REPLACEMENT_TIMEOUT, replaced).await {
        Ok(result) => result?,
        Err(_) => return Ok(Replacement::Pending),
    }
    tokio::time::sleep(FETCH_TIME).await;
    Ok(Replacement::Done)
}

/// Retires the keys that an Engine has had so far, and asks it to renew its certificate. Returns
/// `None` if it is not the Engine of a manager.
fn retire(tx: &mut Tx, engine_id: &str) -> Result<Option<Arc<Node>>, StoreError> {
    let Some(stored) = tx
        .get::<Node>(engine_id)?
        .filter(|node| manager_of(node).is_some())
    else {
        return Ok(None);
    };

    let retired = match issued_certificate(&stored) {
        Some(current) => RetiredKeys {
            not_before: current.not_before,
            fingerprint: fingerprint(&current),
        },
        // A renewal is under way, and its certificate will begin no earlier than this.
        None => RetiredKeys {
            not_before: next_not_before(),
            ..pair::retired_keys(&stored).unwrap_or_default()
        },
    };

    let mut engine = Node::clone(&stored);
    pair::set_retired_keys(engine.spec.get_or_insert_default(), Some(retired));
    let status = engine
        .certificate
        .get_or_insert_default()
        .status
        .get_or_insert_default();
    if !matches!(status.state(), State::Renew | State::Pending) {
        status.set_state(State::Rotate);
    }

    if engine == *stored {
        return Ok(Some(stored));
    }
    tx.update(engine).map(Some)
}

fn has_new_key(engine: &Node) -> bool {
    let retired = pair::retired_keys(engine).unwrap_or_default();
    issued_certificate(engine).is_some_and(|issued| !is_retired(&retired, &issued))
}

/// Waits until an Engine's node meets `condition`, or has been removed.
async fn wait_for_engine(
    store: &Store,
    engine_id: &str,
    condition: impl Fn(&Node) -> bool,
) -> Result<(), StoreError> {
    let interests = [Interest::Object(Table::Node, engine_id.to_owned())];
    loop {
        let (engine, mut events) =
            store.view_and_watch(&interests, |view| view.get::<Node>(engine_id));
        if engine?.is_none_or(|engine| condition(&engine)) {
            return Ok(());
        }
        events.recv().await.map_err(|_| StoreError::Closed)?;
    }
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject as _;

    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::Cluster;
    use crate::identity::auth::authorize::Authorizer;
    use crate::identity::testutil::TestCluster;
    use crate::storage::testutil::TestStore;

    const METHODS: [&str; 5] = [
        "/docker.swarmkit.v1.Dispatcher/Heartbeat",
        "/docker.swarmkit.v1.Dispatcher/Assignments",
        "/docker.swarmkit.v1.LogBroker/ListenSubscriptions",
        "/docker.swarmkit.v1.NodeCA/IssueNodeCertificate",
        "/docker.swarmkit.v1.ResourceAllocator/AttachNetwork",
    ];

    /// An autolocked cluster in which the Engine `e2` is paired with the manager `m2`.
    struct Fixture {
        store: TestStore,
        issuer: TestCluster,
        manager: Node,
    }

    impl Fixture {
        async fn new() -> Fixture {
            let [mut manager, mut engine] = ["m2", "e2"].map(|id| Node {
                id: id.into(),
                ..Default::default()
            });
            manager.set_role(NodeRole::Manager);
            pair::link(&mut manager, &mut engine);
            let mut cluster = Cluster {
                id: "c".into(),
                ..Default::default()
            };
            let spec = cluster.spec.get_or_insert_default();
            spec.annotations.get_or_insert_default().name = "default".into();
            spec.encryption_config
                .get_or_insert_default()
                .auto_lock_managers = true;
            let store = TestStore::new();
            store.update(|tx| tx.create(cluster)).await.unwrap();
            store.update(|tx| tx.create(engine)).await.unwrap();
            Fixture {
                store,
                issuer: TestCluster::new(),
                manager,
            }
        }

        async fn edit_engine(&self, edit: impl FnOnce(&mut Node) + Send) {
            let update = |tx: &mut Tx| {
                let mut engine = Node::clone(&tx.get::<Node>("e2").unwrap().unwrap());
                edit(&mut engine);
                tx.update(engine)
            };
            self.store.update(update).await.unwrap();
        }

        async fn renew(&self) -> CertificateDer<'static> {
            let pem = self
                .issuer
                .cert_and_key("e2", Role::Worker)
                .certificate_pem
                .clone();
            let certificate = CertificateDer::from_pem_slice(&pem).unwrap();
            self.edit_engine(|engine| engine.certificate.get_or_insert_default().certificate = pem)
                .await;
            certificate
        }

        fn admits(&self, key: &CertificateDer, from: &str, to: &'static str, method: &str) -> bool {
            let store = self.store.store();
            let security = self.issuer.node(to, Role::Manager).security;
            let authorizer = Authorizer::new(security, |_| Ok(false)).with_path_check(
                move |method, caller, connection| {
                    check_path(&store, to, method, caller, connection)
                },
            );
            let from = SocketAddr::new(from.parse().unwrap(), 1);
            let connection =
                Connection::remote(from, std::slice::from_ref(key), Default::default());
            authorizer
                .authorize(method, &connection.unwrap(), &Default::default())
                .is_ok()
        }
    }

    #[tokio::test]
    async fn key_of_a_managers_engine_works_only_on_its_host() {
        let fixture = Fixture::new().await;
        let key = fixture.renew().await;
        for method in METHODS {
            assert!(fixture.admits(&key, "127.0.0.1", "m2", method), "{method}");
            assert!(!fixture.admits(&key, "10.0.0.9", "m2", method), "{method}");
            assert!(!fixture.admits(&key, "127.0.0.1", "m1", method), "{method}");
        }
    }

    #[tokio::test]
    async fn only_an_unknown_address_is_foreign() {
        let fixture = Fixture::new().await;
        let store = fixture.store.store();
        let mut engine = Node::clone(&store.view(|view| view.get::<Node>("e2")).unwrap().unwrap());
        engine.status.get_or_insert_default().addr = "10.0.0.2".into();
        let mut manager = fixture.manager.clone();
        manager.status.get_or_insert_default().addr = "10.0.1.2".into();
        manager.manager_status.get_or_insert_default().addr = "10.0.2.2:2377".into();
        store.update(|tx| tx.create(manager)).await.unwrap();

        for (from, expected) in [
            ("10.0.0.2", false),
            ("::ffff:10.0.0.2", false),
            ("10.0.1.2", false),
            ("10.0.2.2", false),
            ("127.0.0.1", false),
            ("10.0.0.9", true),
        ] {
            assert_eq!(
                is_foreign(&store, &engine, from.parse().unwrap()),
                expected,
                "{from}"
            );
        }
    }

    #[tokio::test]
    async fn engine_that_was_demoted_while_away_is_shut_out_until_it_has_a_new_key() {
        let fixture = Fixture::new().await;
        let store = fixture.store.store();
        let check = || is_shut_out(&store.view(|view| view.get::<Node>("e2")).unwrap().unwrap());
        fixture.renew().await;
        replace(&store, &fixture.manager, false).await.unwrap();
        assert!(!check());

        fixture.edit_engine(pair::unlink).await;
        assert!(check());
        fixture.renew().await;
        assert!(!check());
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_waits_for_the_engines_session() {
        use node_status::State::{Down, Ready, Unknown};

        let fixture = Fixture::new().await;
        let store = fixture.store.store();
        let set_state = |state| {
            fixture
                .edit_engine(move |engine| engine.status.get_or_insert_default().set_state(state))
        };
        set_state(Ready).await;
        let term_start = store.applied();

        for (case, state, waits) in [
            ("ready in an earlier term", None, true),
            ("not registered yet", Some(Unknown), true),
            ("registered", Some(Ready), false),
            ("down", Some(Down), false),
        ] {
            if let Some(state) = state {
                set_state(state).await;
            }
            let started = tokio::time::Instant::now();
            wait_for_session(&store, &fixture.manager, term_start)
                .await
                .unwrap();
            assert_eq!(started.elapsed() >= SESSION_TIMEOUT, waits, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retired_key_stays_refused_and_its_replacement_works() {
        let fixture = Fixture::new().await;
        let (store, manager) = (fixture.store.store(), &fixture.manager);
        let stolen = fixture.renew().await;
        assert_eq!(
            replace(&store, manager, false).await.unwrap(),
            Replacement::HostAway
        );
        assert_eq!(
            replace(&store, manager, true).await.unwrap(),
            Replacement::Pending
        );
        let (outcome, new) = tokio::join!(replace(&store, manager, true), fixture.renew());
        assert_eq!(outcome.unwrap(), Replacement::Done);

        fixture.edit_engine(pair::unlink).await;
        let update_by_client = |engine: &mut Node| {
            let mut spec = Default::default();
            pair::preserve_record(engine, &mut spec);
            engine.spec = Some(spec);
        };
        fixture.edit_engine(update_by_client).await;
        for method in METHODS.into_iter().chain([SESSION_METHOD]) {
            assert!(
                !fixture.admits(&stolen, "10.0.0.9", "m1", method),
                "{method}"
            );
            assert!(fixture.admits(&new, "10.0.0.2", "m1", method), "{method}");
        }
    }
}
