//! Handshakes, and replacing credentials while they are in use.

use std::time::{Duration, SystemTime};

use rustls::crypto::SupportedKxGroup;
use rustls::crypto::aws_lc_rs::kx_group;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConnection, Connection, HandshakeKind, NamedGroup, ServerConnection};

use super::*;
use crate::identity::pki::cross_sign::cross_signed;
use crate::identity::pki::issue::{NodeNames, node_certificate};
use crate::identity::testutil::{TestCluster, block_writes};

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

#[test]
fn expired_mismatched_or_unsaved_replacement_is_not_used() {
    let cluster = TestCluster::new();
    let clock = Clock::system();
    let node = cluster.node_with(&cluster.cert_and_key("node", Role::Worker), clock.clone());
    let before = node.security.current();
    let renewed = cluster.cert_and_key("node", Role::Worker);

    // Certificates last 90 days.
    clock.set_offset(100 * 24 * 3600);
    assert!(node.security.replace_certificate(&renewed).is_err());
    assert!(node.security.replace_root(cluster.root.clone()).is_err());
    clock.set_offset(0);

    let key = PrivateKey::generate().unwrap();
    let mismatched = CertAndKey { key, ..renewed };
    assert!(node.security.replace_certificate(&mismatched).is_err());

    block_writes(&root_path(node.security.key_file().dir()));
    assert!(node.security.replace_root(cluster.root).is_err());
    assert!(Arc::ptr_eq(&before, &node.security.current()));
}

#[test]
fn unknown_unit_counts_as_a_worker() {
    let cluster = TestCluster::new();
    let mut credentials = credentials(&cluster, &cluster.cert_and_key("node", Role::Manager));
    credentials.subject.role = None;
    assert_eq!(credentials.role(), Role::Worker);
    assert_eq!(credentials.node_role(), NodeRole::Worker);
}

fn credentials(cluster: &TestCluster, pair: &CertAndKey) -> Credentials {
    let root = Arc::new(cluster.root.clone());
    Credentials::new(root, pair, &Clock::system(), Expiry::Enforce).unwrap()
}

fn leaf(pair: &CertAndKey) -> Certificate {
    Certificate::parse_bundle(&pair.certificate_pem)
        .unwrap()
        .swap_remove(0)
}

#[test]
fn intermediate_is_kept_only_for_a_bare_certificate_of_the_same_issuer() {
    let (old, new) = (TestCluster::new(), TestCluster::new());
    let cross = old.root.cross_sign(new.root.roots_pem()).unwrap();
    let mut current = new.cert_and_key("node", Role::Manager);
    current.certificate_pem.extend(&cross);
    let credentials = credentials(&old, &current);

    let bare = new.cert_and_key("node", Role::Manager).certificate_pem;
    let chained = [bare.clone(), cross].concat();
    let of_old_root = old.cert_and_key("node", Role::Manager).certificate_pem;
    for (row, renewed, expected) in [
        ("bare", &bare, &chained),
        ("chained", &chained, &chained),
        ("other issuer", &of_old_root, &of_old_root),
    ] {
        assert_eq!(&credentials.with_intermediates(renewed), expected, "{row}");
    }
}

// Any key can cross-sign the root, and so extend a bundle that verifies without the extension.
#[test]
fn own_bundle_lends_no_trust_to_a_foreign_ca_or_a_node() {
    let (cluster, foreign) = (TestCluster::new(), TestCluster::new());
    let (certificate, key) = foreign.root.signing_pem().unwrap();
    let foreign_ca = CertAndKey {
        certificate_pem: certificate.to_vec(),
        key: PrivateKey::from_pem(key).unwrap(),
    };
    let worker = cluster.cert_and_key("worker", Role::Worker);

    for (row, forger) in [("foreign CA", foreign_ca), ("worker", worker)] {
        let (issuer, signer) = (leaf(&forger), forger.key.signer().unwrap());
        let root = &cluster.root.roots().certificates()[0];
        let cross = cross_signed(root, &issuer, &signer).unwrap();
        let mut own = cluster.cert_and_key("node", Role::Manager);
        own.certificate_pem
            .extend(pem::encode_certificates([&cross.der[..], &issuer.der[..]]));
        let verifier = credentials(&cluster, &own).client_verifier;

        let names = NodeNames {
            node_id: "forged",
            role: Role::Manager,
            organization: &cluster.id,
        };
        let (key, lifetime) = (
            own.key.public_key_info().unwrap(),
            Duration::from_secs(3600),
        );
        let forged = node_certificate(&issuer, &signer, &key, names, lifetime, SystemTime::now());

        let accepts = |peer: Certificate| {
            verifier
                .verify_client_cert(&peer.der.into(), &[], UnixTime::now())
                .is_ok()
        };
        assert!(accepts(leaf(&own)), "{row}");
        assert!(!accepts(forged.unwrap()), "{row}");
    }
}

/// Connects to a server that must be a manager, in memory. Returns the negotiated key exchange, and
/// whether the client had to send a second hello.
fn handshake(
    client: &Arc<ClientConfig>,
    server: &Arc<ServerConfig>,
) -> Result<(NamedGroup, HandshakeKind), rustls::Error> {
    let name = ServerName::try_from("swarm-manager").unwrap();
    let mut sender = Connection::from(ClientConnection::new(client.clone(), name)?);
    let mut receiver = Connection::from(ServerConnection::new(server.clone())?);

    while sender.wants_write() {
        let mut bytes = Vec::new();
        sender.write_tls(&mut bytes).unwrap();
        let mut unread = bytes.as_slice();
        while !unread.is_empty() {
            receiver.read_tls(&mut unread).unwrap();
            receiver.process_new_packets()?;
        }
        if !sender.wants_write() {
            std::mem::swap(&mut sender, &mut receiver);
        }
    }
    assert!(!sender.is_handshaking() && !receiver.is_handshaking());

    let group = sender.negotiated_key_exchange_group().unwrap();
    Ok((group.name(), sender.handshake_kind().unwrap()))
}

/// Returns the configurations of a peer that accepts every certificate, and presents the one of
/// `pair` whether or not it has the key.
fn peer(
    cluster: &TestCluster,
    pair: &CertAndKey,
    version: &'static rustls::SupportedProtocolVersion,
) -> (Arc<ClientConfig>, Arc<ServerConfig>) {
    peer_with_groups(cluster, pair, version, &PROVIDER.kx_groups)
}

/// Like [`peer`], for a peer that has only the key exchanges `groups`.
fn peer_with_groups(
    cluster: &TestCluster,
    pair: &CertAndKey,
    version: &'static rustls::SupportedProtocolVersion,
    groups: &[&'static dyn SupportedKxGroup],
) -> (Arc<ClientConfig>, Arc<ServerConfig>) {
    let provider = Arc::new(CryptoProvider {
        kx_groups: groups.to_vec(),
        ..crypto_provider()
    });
    let mut credentials = credentials(cluster, &cluster.cert_and_key("peer", Role::Manager));
    let key = PROVIDER
        .key_provider
        .load_private_key(to_rustls_key(&pair.key))
        .unwrap();
    credentials.key = Arc::new(CertifiedKey::new(vec![leaf(pair).der.into()], key));
    let resolver = Arc::new(CurrentCredentials(ArcSwap::from_pointee(credentials)));

    let client = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[version])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer))
        .with_client_cert_resolver(resolver.clone());
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    (Arc::new(client), Arc::new(server))
}

#[test]
fn managers_agree_on_the_post_quantum_hybrid_in_one_round_trip() {
    let cluster = TestCluster::new();
    let [client, server] = ["one", "two"].map(|id| cluster.node(id, Role::Manager));

    let negotiated = handshake(
        &client.security.client_config(),
        &server.security.server_config(),
    );
    assert_eq!(
        negotiated,
        Ok((NamedGroup::X25519MLKEM768, HandshakeKind::Full))
    );
}

#[test]
fn peer_without_the_hybrid_gets_a_classical_key_exchange() {
    use kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};

    let cluster = TestCluster::new();
    let node = cluster.node("node", Role::Manager);
    let pair = cluster.cert_and_key("peer", Role::Manager);

    // Go offers its groups in this order.
    let with_hybrid = [X25519MLKEM768, X25519, SECP256R1, SECP384R1];
    let engine = [X25519, SECP256R1, SECP384R1];
    let ring = rustls::crypto::ring::DEFAULT_KX_GROUPS;
    for (row, version, groups, expected) in [
        (
            "Engine 29",
            &TLS13,
            &with_hybrid[..],
            NamedGroup::X25519MLKEM768,
        ),
        ("older Engine", &TLS13, &engine[..], NamedGroup::secp384r1),
        ("no hybrid in rustls", &TLS13, ring, NamedGroup::secp384r1),
        ("TLS 1.2", &TLS12, &with_hybrid[..], NamedGroup::secp384r1),
        ("only X25519", &TLS13, &[X25519][..], NamedGroup::X25519),
        (
            "only P-256",
            &TLS13,
            &[SECP256R1][..],
            NamedGroup::secp256r1,
        ),
    ] {
        let (client, server) = peer_with_groups(&cluster, &pair, version, groups);
        let (called, _) = handshake(&client, &node.security.server_config()).expect(row);
        let (served, _) = handshake(&node.security.client_config(), &server).expect(row);
        assert_eq!([called, served], [expected; 2], "{row}");
    }
}

#[test]
fn peer_must_hold_the_key_of_its_certificate_and_only_a_manager_may_serve() {
    let cluster = TestCluster::new();
    let node = cluster.node("node", Role::Manager);
    let manager = cluster.cert_and_key("manager", Role::Manager);
    let worker = cluster.cert_and_key("worker", Role::Worker);
    let copied = CertAndKey {
        key: worker.key.clone(),
        ..manager.clone()
    };

    for version in [&TLS12, &TLS13] {
        for (row, pair, may_call, may_serve) in [
            ("manager", &manager, true, true),
            ("worker", &worker, true, false),
            ("copied certificate", &copied, false, false),
        ] {
            let (client, server) = peer(&cluster, pair, version);
            let called = handshake(&client, &node.security.server_config());
            assert_eq!(called.is_ok(), may_call, "{row}, {version:?}: {called:?}");
            let served = handshake(&node.security.client_config(), &server);
            assert_eq!(served.is_ok(), may_serve, "{row}, {version:?}: {served:?}");
        }
    }
}

#[test]
fn earlier_session_does_not_admit_a_peer_whose_root_is_no_longer_trusted() {
    let (old, new) = (TestCluster::new(), TestCluster::new());
    let both = [old.root.roots_pem(), new.root.roots_pem()].concat();
    let both = RootCa::from_roots(&both, SystemTime::now()).unwrap();

    for version in [&TLS12, &TLS13] {
        let node = new.node("node", Role::Manager);
        let (client, server) = peer(&old, &old.cert_and_key("peer", Role::Manager), version);
        for (root, is_trusted) in [(&both, true), (&new.root, false)] {
            node.security.replace_root(root.clone()).unwrap();
            let called = handshake(&client, &node.security.server_config());
            assert_eq!(called.is_ok(), is_trusted, "{version:?}: {called:?}");
            let served = handshake(&node.security.client_config(), &server);
            assert_eq!(served.is_ok(), is_trusted, "{version:?}: {served:?}");
        }
    }
}

#[test]
fn damaged_root_file_is_rewritten_from_memory() {
    let cluster = TestCluster::new();
    let node = cluster.node("node", Role::Manager);
    let path = root_path(node.security.key_file().dir());
    std::fs::write(&path, "garbage").unwrap();

    let roots = node.security.repair_root(&mut Repairs::default());
    assert_eq!(roots, cluster.root.roots_pem());
    assert_eq!(std::fs::read(&path).unwrap(), roots);
}
