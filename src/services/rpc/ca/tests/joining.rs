//! Root CA download, and certificate issuance and renewal, over the network.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use tokio::sync::Notify;
use tonic::service::Routes;

use super::*;
use crate::identity::JoinToken;
use crate::identity::auth::authorize::Authorizer;
use crate::identity::enroll::join;
use crate::identity::enroll::renewal::Renewer;
use crate::identity::enroll::start::{StartError, StartOptions, load_or_create};
use crate::identity::tls::connect::Address;
use crate::services::server::{Listener, bind_remote, serve};

/// A CA service with well-formed tokens, listening on a TCP port.
pub(super) struct ListeningCa {
    pub fixture: CaFixture,
    pub address: String,
    pub worker_token: String,
    pub manager_token: String,
    _stop: tokio_util::sync::DropGuard,
}

impl ListeningCa {
    pub(crate) async fn new() -> ListeningCa {
        let mut fixture = CaFixture::stopped().await;

        let token = || {
            let digest = fixture.cluster.root.digest();
            JoinToken::generate(digest, /* fips */ false)
                .unwrap()
                .as_str()
                .to_owned()
        };
        let tokens = JoinTokens {
            worker: token(),
            manager: token(),
        };
        let (worker_token, manager_token) = (tokens.worker.clone(), tokens.manager.clone());
        fixture
            .change_cluster(|cluster| root_mut(cluster).join_tokens = Some(tokens))
            .await;
        fixture.start().await;

        let listener = bind_remote("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        fixture.listen(listener, stop.clone());
        ListeningCa {
            fixture,
            address,
            worker_token,
            manager_token,
            _stop: stop.drop_guard(),
        }
    }

    /// Joins a node whose state directory is `dir`, or loads its identity if it has joined before.
    pub(crate) async fn join(
        &self,
        dir: &Path,
        token: &str,
    ) -> Result<Arc<SecurityConfig>, StartError> {
        let options = StartOptions {
            join_addr: Some(self.address.clone()),
            join_token: Some(token.to_owned()),
            ..StartOptions::new(dir)
        };
        tokio::time::timeout(TIMEOUT * 2, load_or_create(&options))
            .await
            .expect("the join ends in time")
    }

    /// Removes the CA key, so that requests stay pending.
    async fn remove_ca_key(&mut self) {
        self.fixture.stop().await;
        self.fixture
            .change_cluster(|cluster| root_mut(cluster).ca_key.clear())
            .await;
        self.fixture.start().await;
    }
}

impl CaFixture {
    fn listen(&self, listener: Listener, stop: CancellationToken) {
        self.listen_as(&self.manager.security, listener, stop);
    }

    /// Serves the CA on `listener` with the given credentials.
    pub(crate) fn listen_as(
        &self,
        security: &Arc<SecurityConfig>,
        listener: Listener,
        stop: CancellationToken,
    ) {
        let routes =
            Routes::new(self.service.ca_server()).add_service(self.service.node_ca_server());
        let security = security.clone();
        let removed = crate::services::rpc::control::removed_node_predicate(&self.store);
        let authorizer = Arc::new(Authorizer::new(security.clone(), removed));
        tokio::spawn(serve(
            listener, security, authorizer, None, routes, None, stop,
        ));
    }
}

#[tokio::test]
async fn worker_joins_and_persists_identity() {
    let server = ListeningCa::new().await;
    let dir = tempfile::tempdir().unwrap();
    let security = server.join(dir.path(), &server.worker_token).await.unwrap();
    let credentials = security.current();
    assert_eq!(credentials.role(), Role::Worker);
    assert_eq!(credentials.cluster_id(), server.fixture.cluster.id);
    assert_eq!(security.key_file().dek(), None);
    let roots = server.fixture.cluster.root.roots_pem();
    assert_eq!(credentials.tls_info().trust_root, roots);
    assert_eq!(
        server.fixture.node(credentials.node_id()).role(),
        NodeRole::Worker
    );

    // The identity is on disk: neither token nor manager is needed again.
    let restarted = server.join(dir.path(), "ignored").await.unwrap();
    assert_eq!(restarted.current().node_id(), credentials.node_id());
}

#[tokio::test]
async fn joining_manager_fetches_unlock_key() {
    let server = ListeningCa::new().await;
    let lock = |cluster: &mut Cluster| {
        let spec = cluster.spec.get_or_insert_default();
        spec.encryption_config = Some(EncryptionConfig {
            auto_lock_managers: true,
        });
        cluster.unlock_keys = vec![EncryptionKey {
            subsystem: "swarm-manager".into(),
            key: b"unlock".to_vec(),
            ..Default::default()
        }];
    };
    server.fixture.change_cluster(lock).await;
    let dir = tempfile::tempdir().unwrap();
    let security = server
        .join(dir.path(), &server.manager_token)
        .await
        .unwrap();
    assert_eq!(security.current().role(), Role::Manager);
    let text = std::fs::read_to_string(security.key_file().key_path()).unwrap();
    assert!(
        text.starts_with("-----BEGIN ENCRYPTED PRIVATE KEY-----\n"),
        "{text}"
    );
    assert_eq!(security.key_file().kek().key(), Some(&b"unlock"[..]));
}

#[tokio::test]
async fn token_of_another_cluster_is_rejected() {
    let server = ListeningCa::new().await;
    let other = TestCluster::new();
    let token = JoinToken::generate(other.root.digest(), /* fips */ false).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let start = tokio::time::Instant::now();
    let error = server
        .join(dir.path(), token.as_str())
        .await
        .unwrap_err()
        .to_string();
    assert!(start.elapsed() < Duration::from_secs(2), "must not retry");
    for root in [&other.root, &server.fixture.cluster.root] {
        let digest = root.digest_text().replace("sha256:", "");
        assert!(error.contains(&digest), "{error}");
    }
    assert!(
        error.contains("remote CA does not match fingerprint"),
        "{error}"
    );
    assert!(!dir.path().join("certificates/swarm-root-ca.crt").exists());
}

#[tokio::test]
async fn failed_join_does_not_block_joining_another_cluster() {
    let (first, second) = (ListeningCa::new().await, ListeningCa::new().await);
    let dir = tempfile::tempdir().unwrap();
    let digest = first.fixture.cluster.root.digest();
    let wrong_secret = JoinToken::generate(digest, /* fips */ false).unwrap();
    first
        .join(dir.path(), wrong_secret.as_str())
        .await
        .unwrap_err();
    assert!(dir.path().join("certificates/swarm-root-ca.crt").exists());
    let joined = second.join(dir.path(), &second.worker_token).await.unwrap();
    assert_eq!(joined.current().cluster_id(), second.fixture.cluster.id);
}

// Certificates are backdated, so a small skew is tolerated. A large one fails immediately and
// reports both times.
#[tokio::test]
async fn join_tolerates_only_small_clock_skew() {
    let server = ListeningCa::new().await;
    const MINUTE: i64 = 60;
    // Certificates last 90 days. The "20" in the messages is the start of a year.
    for (offset_secs, expected_error) in [
        (-3 * MINUTE, None),
        (30 * MINUTE, None),
        (-24 * 60 * MINUTE, Some("not valid before 20")),
        (100 * 24 * 60 * MINUTE, Some("not valid after 20")),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let options = StartOptions {
            join_addr: Some(server.address.clone()),
            join_token: Some(server.worker_token.clone()),
            clock: Clock::with_offset(offset_secs),
            ..StartOptions::new(dir.path())
        };
        let start = std::time::Instant::now();
        let joined = load_or_create(&options).await;
        match (joined, expected_error) {
            (Ok(_), None) => {}
            (Err(error), Some(text)) => {
                let error = error.to_string();
                assert!(error.contains(text), "{error}");
                assert!(error.contains("local time is 20"), "{error}");
                assert!(start.elapsed() < Duration::from_secs(5), "must not retry");
            }
            (joined, _) => panic!("{offset_secs} s: {joined:?}"),
        }
    }
}

#[tokio::test]
async fn changed_root_bundle_invalidates_old_digest() {
    let server = ListeningCa::new().await;
    let both = [
        server.fixture.cluster.root.roots_pem(),
        TestCluster::new().root.roots_pem(),
    ]
    .concat();
    let stored = both.clone();
    server
        .fixture
        .change_cluster(|cluster| root_mut(cluster).ca_cert = stored)
        .await;
    let clock = Clock::system();
    let manager = Address::tcp(&server.address);
    let old = server.fixture.cluster.root.digest();
    let error = join::download_root(&manager, Some(old), &clock)
        .await
        .unwrap_err();
    assert!(
        matches!(error, join::JoinError::Fingerprint { .. }),
        "{error}"
    );
    let new = crate::identity::pki::cert::sha256(&both);
    let roots = join::download_root(&manager, Some(&new), &clock)
        .await
        .unwrap();
    assert_eq!(roots.roots_pem(), both);
}

#[tokio::test]
async fn renewal_of_deleted_node_reports_reason() {
    let server = ListeningCa::new().await;
    let dir = tempfile::tempdir().unwrap();
    let security = server.join(dir.path(), &server.worker_token).await.unwrap();
    let node_id = security.current().node_id().to_owned();
    let removed_id = node_id.clone();
    server
        .fixture
        .store
        .update(move |tx| tx.delete::<Node>(&removed_id))
        .await
        .unwrap();
    let manager = Address::tcp(&server.address);
    let credential = join::JoinCredential::Certificate(security.clone());
    let root = security.current().root().clone();
    let error = join::obtain_certificate(&manager, &root, &credential, security.clock()).await;
    let error = error.unwrap_err().to_string();
    let expected = format!("node {node_id} not found when attempting to renew certificate");
    assert!(error.contains(&expected), "{error}");
}

/// A manager that is unreachable on the second dial.
struct FailsSecondDial {
    address: Address,
    dials: AtomicU32,
    failed: Notify,
}

impl join::Managers for FailsSecondDial {
    fn pick(&self, _scope: join::Scope) -> Option<Address> {
        if self.dials.fetch_add(1, Ordering::Relaxed) != 1 {
            return Some(self.address.clone());
        }
        self.failed.notify_one();
        Some(Address::Unix("/nobody/listens/here".into()))
    }
}

#[tokio::test]
async fn retried_join_creates_one_node() {
    let mut server = ListeningCa::new().await;
    let managers = Arc::new(FailsSecondDial {
        address: Address::tcp(&server.address),
        dials: AtomicU32::new(0),
        failed: Notify::new(),
    });
    let credential = join::JoinCredential::Token {
        token: server.worker_token.clone(),
        availability: 0,
    };
    server.remove_ca_key().await;
    let fixture = &mut server.fixture;
    let mut nodes = fixture.store.watch(&[Interest::Table(Table::Node)]);
    let (source, trusted) = (managers.clone(), fixture.cluster.root.clone());
    let joining = tokio::spawn(async move {
        join::obtain_certificate(&*source, &trusted, &credential, &Clock::system()).await
    });
    // Interrupt the join once its node object exists, so that it dials again.
    nodes.recv().await.unwrap();
    fixture.stop().await;
    managers.failed.notified().await;

    let key = fixture.cluster.root.signing_pem().unwrap().1.to_vec();
    fixture
        .change_cluster(|cluster| root_mut(cluster).ca_key = key)
        .await;
    fixture.start().await;
    let joined = tokio::time::timeout(TIMEOUT, joining).await.unwrap();
    joined.unwrap().unwrap();
    assert_eq!(fixture.store.len(Table::Node), 1);
}

#[tokio::test]
async fn join_fails_if_node_is_removed_while_pending() {
    let mut server = ListeningCa::new().await;
    server.remove_ca_key().await;
    let store = &server.fixture.store;
    let mut nodes = store.watch(&[Interest::Table(Table::Node)]);
    let removing = async {
        let created = nodes.recv().await.unwrap();
        let node_id = created.changes[0].get::<Node>().unwrap().id.clone();
        let removed = store.update(|tx| tx.delete::<Node>(&node_id)).await;
        removed.unwrap();
        node_id
    };
    let dir = tempfile::tempdir().unwrap();
    let joining = server.join(dir.path(), &server.worker_token);
    let (joined, node_id) = tokio::join!(joining, removing);
    let error = joined.unwrap_err().to_string();
    assert!(
        error.contains(&format!("node {node_id} not found")),
        "{error}"
    );
}

#[tokio::test]
async fn member_renews_certificate() {
    let server = ListeningCa::new().await;
    let dir = tempfile::tempdir().unwrap();
    let security = server.join(dir.path(), &server.worker_token).await.unwrap();
    let before = security.key_file().read().unwrap();
    let managers = Arc::new(Address::tcp(&server.address));
    let renewer = Renewer::new(security.clone(), managers);
    let mut status = renewer.status();
    let cancel = CancellationToken::new();
    renewer.trigger().request();
    let running = tokio::spawn(renewer.run(cancel.clone()));
    let renewed = status.wait_for(|status| status.renewed == 1);
    tokio::time::timeout(TIMEOUT, renewed)
        .await
        .unwrap()
        .unwrap();
    let after = security.key_file().read().unwrap();
    assert_ne!(before.key, after.key);
    assert_ne!(before.certificate_pem, after.certificate_pem);
    cancel.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn renewal_repeats_until_expected_role_is_issued() {
    let server = ListeningCa::new().await;
    let dir = tempfile::tempdir().unwrap();
    let security = server.join(dir.path(), &server.worker_token).await.unwrap();
    let managers = Arc::new(Address::tcp(&server.address));
    let renewer = Renewer::new(security.clone(), managers);
    let (mut status, trigger) = (renewer.status(), renewer.trigger());
    let cancel = CancellationToken::new();
    trigger.expect_role(Role::Manager);
    let running = tokio::spawn(renewer.run(cancel.clone()));
    let failed = status.wait_for(|status| status.failures == 2);
    let failed = tokio::time::timeout(TIMEOUT, failed)
        .await
        .unwrap()
        .unwrap();
    let error = failed.error.clone().unwrap().to_string();
    assert!(
        error.contains("has not issued a swarm-manager certificate yet"),
        "{error}"
    );
    drop(failed);
    assert_eq!(security.current().role(), Role::Worker);

    let promote = |node: &mut Node| node.role = NodeRole::Manager as i32;
    let fixture = &server.fixture;
    fixture
        .change_node(security.current().node_id(), promote)
        .await;
    let mut credentials = security.subscribe();
    let manager = credentials.wait_for(|credentials| credentials.role() == Role::Manager);
    tokio::time::timeout(TIMEOUT, manager)
        .await
        .unwrap()
        .unwrap();
    let recovered = status.wait_for(|status| status.failures == 0);
    tokio::time::timeout(TIMEOUT, recovered)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(trigger.expected_role(), None);
    cancel.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn manager_renews_through_control_socket() {
    let server = ListeningCa::new().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let socket = crate::services::server::control_socket::ControlSocket::bind(&path, None);
    let stop = CancellationToken::new();
    let fixture = &server.fixture;
    fixture.listen(Listener::Control(socket.unwrap()), stop.clone());
    let manager_node = Node {
        id: "manager".into(),
        role: NodeRole::Manager as i32,
        ..Default::default()
    };
    fixture
        .store
        .update(|tx| tx.create(manager_node))
        .await
        .unwrap();
    let security = fixture.manager.security.clone();
    let credential = join::JoinCredential::Certificate(security.clone());
    let root = security.current().root().clone();
    let manager = Address::Unix(path);
    let obtained = join::obtain_certificate(&manager, &root, &credential, security.clock()).await;
    let obtained = obtained.unwrap();
    let leaf = X509::parse_bundle(&obtained.cert_and_key.certificate_pem)
        .unwrap()
        .swap_remove(0);
    assert_eq!(
        (leaf.common_name.as_str(), leaf.units[0].as_str()),
        ("manager", "swarm-manager")
    );
    stop.cancel();
}
