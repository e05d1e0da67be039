//! Replacing credentials while they are in use.

use super::*;
use crate::identity::testutil::TestCluster;

#[tokio::test]
async fn subscribers_see_replacements() {
    let cluster = TestCluster::new();
    let node = cluster.node("node", Role::Worker);
    let mut changes = node.security.subscribe();
    let before = node.security.current();
    let promoted = cluster.cert_and_key("node", Role::Manager);
    node.security.replace_certificate(&promoted).unwrap();
    changes.changed().await.unwrap();
    assert_eq!(changes.borrow_and_update().role(), Role::Manager);
    assert_eq!(before.role(), Role::Worker, "snapshots are immutable");

    // Add a second root. The certificate still verifies against the first.
    let other = TestCluster::new();
    let both = [cluster.root.roots_pem(), other.root.roots_pem()].concat();
    let both = RootCa::from_roots(&both, node.security.clock().now()).unwrap();
    node.security.replace_root(both.clone()).unwrap();
    changes.changed().await.unwrap();
    let credentials = changes.borrow_and_update().clone();
    assert_eq!(
        credentials.role(),
        Role::Manager,
        "the renewed certificate is kept"
    );
    assert_eq!(credentials.tls_info().trust_root, both.roots_pem());
    let dir = node.dir.path().join("certificates");
    assert_eq!(std::fs::read(root_path(&dir)).unwrap(), both.roots_pem());
}

#[test]
fn root_or_certificate_of_another_cluster_is_rejected() {
    let node = TestCluster::new().node("node", Role::Worker);
    let before = node.security.current();
    let error = node
        .security
        .replace_root(TestCluster::new().root)
        .unwrap_err();
    let text = error.to_string();
    assert!(
        text.starts_with("new root CA does not match existing TLS credentials"),
        "{text}"
    );
    assert!(Arc::ptr_eq(&before, &node.security.current()));
    drop(node.security.subscribe());
    let cert_and_key = TestCluster::new().cert_and_key("node", Role::Worker);
    assert!(node.security.replace_certificate(&cert_and_key).is_err());
}

#[test]
fn certificate_without_common_name_is_rejected() {
    let cluster = TestCluster::new();
    let cert_and_key = cluster.cert_and_key_in_organization("", Role::Worker, &cluster.id);
    let dir = tempfile::tempdir().unwrap();
    let key_file = Arc::new(KeyFile::new(dir.path(), crate::identity::Kek::default()));
    let root = cluster.root.clone();
    let result = SecurityConfig::new(
        key_file,
        root,
        &cert_and_key,
        Clock::system(),
        Expiry::Enforce,
    );
    let error = result.unwrap_err().to_string();
    assert_eq!(error, "no valid subject names found for TLS configuration");
}
