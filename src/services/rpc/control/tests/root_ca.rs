//! Root CA changes through `UpdateCluster`, with real servers as external CAs.

use std::time::SystemTime;

use super::clusters::{get, update};
use super::*;
use crate::api::roles::Role;
use crate::identity::keys::ca_key::Protection;
use crate::identity::pki::cert::{Certificate as X509, Expiry};
use crate::identity::pki::pem::normalize_bundle;
use crate::identity::pki::root_ca::RootCa as LoadedRootCa;
use crate::identity::testutil::authority::{Behavior, TestAuthority};
use crate::identity::testutil::openssl_ok;
use crate::identity::{CaPassphrases, Clock, Kek, KeyFile, PrivateKey};

type Pem = Vec<u8>;

/// Creates the cluster `c1`, whose root CA is the one that issued the manager's certificate.
async fn setup() -> Fixture {
    let env = Fixture::new();
    let (certificate, key) = env.issuer.root.signing_pem().unwrap();
    let root_ca = RootCa {
        ca_cert: certificate.to_vec(),
        ca_key: key.to_vec(),
        ca_cert_hash: env.issuer.root.digest_text(),
        join_tokens: Some(JoinTokens {
            worker: "worker".into(),
            manager: "manager".into(),
        }),
        last_forced_rotation: 5,
        ..Default::default()
    };
    let cluster = Cluster {
        id: "c1".into(),
        spec: Some(ClusterSpec {
            annotations: named("default"),
            ca_config: Some(CaConfig {
                force_rotate: 5,
                ..Default::default()
            }),
            ..Default::default()
        }),
        root_ca: Some(root_ca),
        ..Default::default()
    };
    env.put([cluster]).await;
    env
}

impl Fixture {
    fn root(&self) -> RootCa {
        let cluster = self.get::<Cluster>("c1").unwrap();
        cluster.root_ca.clone().unwrap()
    }

    /// Modifies the stored root CA without validation.
    async fn edit_stored_root(&self, change: impl FnOnce(&mut RootCa) + Send) {
        let changed: Result<_, StoreError> = self
            .store
            .update(|tx| {
                let mut cluster = Cluster::clone(&*tx.get::<Cluster>("c1")?.unwrap());
                change(cluster.root_ca.get_or_insert_default());
                tx.update(cluster).map(drop)
            })
            .await;
        changed.unwrap();
    }

    /// Updates the spec's signing certificate, key and external CAs, and returns the status text.
    async fn request_root(
        &self,
        certificate: &[u8],
        key: &[u8],
        external: &[ExternalCa],
    ) -> String {
        let change = |spec: &mut ClusterSpec| {
            let config = spec.ca_config.get_or_insert_default();
            config.signing_ca_cert = certificate.to_vec();
            config.signing_ca_key = key.to_vec();
            config.external_cas = external.to_vec();
        };
        match update(self, KeyRotation::default(), change).await {
            Ok(_) => "OK".to_owned(),
            Err(text) => text,
        }
    }

    /// Sets the `force_rotate` counter, initially 5. Changing it rotates to a generated root.
    async fn force_rotation(&self, force_rotate: u64) -> Result<Cluster, String> {
        let change = |spec: &mut ClusterSpec| {
            spec.ca_config.get_or_insert_default().force_rotate = force_rotate;
        };
        update(self, KeyRotation::default(), change).await
    }
}

/// Returns the certificate and key of a new root CA.
fn generate_root() -> (Pem, Pem) {
    let root = LoadedRootCa::generate(SystemTime::now()).unwrap();
    let (certificate, key) = root.signing_pem().unwrap();
    (certificate.to_vec(), key.to_vec())
}

/// Creates a self-signed certificate for `key`, valid for `days`, using OpenSSL.
fn certificate_for(key: &[u8], days: &str) -> Pem {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("key"), key).unwrap();
    let arguments = ["req", "-x509", "-new", "-key", "key", "-subj", "/CN=other"];
    openssl_ok(
        dir.path(),
        &[&arguments[..], &["-days", days, "-out", "cert"]].concat(),
    );
    std::fs::read(dir.path().join("cert")).unwrap()
}

fn external(url: &str, ca_cert: &[u8]) -> ExternalCa {
    ExternalCa {
        url: url.to_owned(),
        ca_cert: ca_cert.to_vec(),
        ..Default::default()
    }
}

#[tokio::test]
async fn invalid_roots_are_rejected() {
    let env = setup().await;
    let original = env.root();
    let ((cert, key), (other_cert, other_key)) = (generate_root(), generate_root());

    // Checks that a request for a new root is refused for `reason`, and leaves the root as it was.
    let refuse = async |cert: &[u8], key: &[u8], external_cas: &[ExternalCa], reason: &str| {
        let outcome = env.request_root(cert, key, external_cas).await;
        assert!(outcome.starts_with("InvalidArgument: "), "{outcome}");
        assert!(outcome.contains(reason), "{reason}: {outcome}");
        assert_eq!(env.root(), original);
    };

    // A key needs exactly one certificate, which must be well-formed and match it.
    refuse(&[], &key, &[], "the signing CA cert must also be provided").await;
    refuse(b"garbage", &key, &[], "invalid desired CA certificate: ").await;
    refuse(&cert, &other_key, &[], "certificate key mismatch").await;
    let two_certs = [&cert[..], &other_cert].concat();
    refuse(
        &two_certs,
        &key,
        &[],
        "cannot contain multiple certificates",
    )
    .await;

    // A root must be valid for at least a year.
    let short_lived = certificate_for(&key, /* days */ "300");
    refuse(&short_lived, &key, &[], "expires too soon").await;

    // A root without its key needs an external CA that answers.
    let reason = "reachable external CA corresponding to the desired CA certificate: none";
    refuse(&cert, &[], &[], reason).await;
    let unreachable = [external("https://localhost:1/", &cert)];
    refuse(
        &cert,
        &[],
        &unreachable,
        "https://localhost:1/: cannot connect",
    )
    .await;

    // A cluster can have at most 16 external CAs.
    let too_many = vec![external("https://ca/", b""); 17];
    refuse(&[], &[], &too_many, "(maximum 16)").await;

    // A new root needs a new key. The current key is also recognized in another encoding.
    let reissued = certificate_for(&original.ca_key, /* days */ "500");
    let reason = "Cannot update to a cert with an identical key";
    refuse(&reissued, &original.ca_key, &[], reason).await;
    let pkcs8 = PrivateKey::from_pem(&original.ca_key).unwrap();
    let pkcs8 = pkcs8.to_pkcs8().unwrap().to_block().encode();
    refuse(&reissued, pkcs8.as_bytes(), &[], reason).await;
}

/// Asserts that the current root has cross-signed the next one.
fn assert_cross_signed(root: &RootCa) {
    let first = |pem: &[u8]| X509::parse_bundle(pem).unwrap().swap_remove(0);
    let next = root.root_rotation.as_ref().unwrap();
    let (original, cross) = (first(&root.ca_cert), first(&next.cross_signed_ca_cert));
    assert!(cross.is_signed_by(&original));
    assert_eq!(cross.subject, first(&next.ca_cert).subject);
    assert_eq!(cross.public_key_info, first(&next.ca_cert).public_key_info);
}

#[tokio::test]
async fn forced_rotation_starts_with_a_cross_signed_root() {
    let env = setup().await;
    let original = env.root();

    // Raising the counter `force_rotate` from 5 begins a rotation. The current root and the join
    // tokens stay for now.
    let returned = env.force_rotation(6).await.unwrap();
    let started = env.root();
    assert_cross_signed(&started);
    assert_eq!(started.last_forced_rotation, 6);
    assert_eq!(
        (&started.ca_cert, &started.join_tokens),
        (&original.ca_cert, &original.join_tokens)
    );

    // The response has the next root, but not its key.
    let returned = returned.root_ca.unwrap().root_rotation.unwrap();
    assert!(returned.ca_key.is_empty() && !returned.ca_cert.is_empty());

    // An unrelated update leaves the root unchanged.
    let expiry = |spec: &mut ClusterSpec| {
        spec.ca_config.get_or_insert_default().node_cert_expiry = Some(prost_types::Duration {
            seconds: 7200,
            nanos: 0,
        });
    };
    update(&env, KeyRotation::default(), expiry).await.unwrap();
    assert_eq!(env.root(), started);
}

#[tokio::test]
async fn rotation_can_be_retargeted_and_cancelled() {
    let env = setup().await;
    let original = env.root();
    env.force_rotation(6).await.unwrap();

    // A new target replaces the rotation in progress.
    let (next, next_key) = generate_root();
    assert_eq!(env.request_root(&next, &next_key, &[]).await, "OK");
    let replaced = env.root();
    assert_cross_signed(&replaced);
    let rotation = replaced.root_rotation.clone().unwrap();
    assert_eq!(
        (&rotation.ca_cert, &rotation.ca_key),
        (&normalize_bundle(&next), &next_key)
    );

    // The same target with a re-encoded key changes only the key.
    let pkcs8 = PrivateKey::from_pem(&next_key).unwrap();
    let pkcs8 = pkcs8.to_pkcs8().unwrap().to_block().encode();
    assert_eq!(env.request_root(&next, pkcs8.as_bytes(), &[]).await, "OK");
    let reencoded = env.root().root_rotation.unwrap();
    assert_eq!(reencoded.ca_key, pkcs8.as_bytes());
    assert_eq!(
        reencoded.cross_signed_ca_cert,
        rotation.cross_signed_ca_cert
    );

    // The key is not also stored in the spec.
    let spec = env.get::<Cluster>("c1").unwrap().spec.clone().unwrap();
    assert!(spec.ca_config.unwrap().signing_ca_key.is_empty());

    // Requesting the current root cancels the rotation. Only the raised counter remains of it.
    assert_eq!(
        env.request_root(&original.ca_cert, &original.ca_key, &[])
            .await,
        "OK"
    );
    let expected = RootCa {
        last_forced_rotation: 6,
        ..original
    };
    assert_eq!(env.root(), expected);

    // A cancelled rotation does not prevent the next one.
    env.force_rotation(7).await.unwrap();
    assert_cross_signed(&env.root());
    assert_eq!(env.root().last_forced_rotation, 7);
}

#[tokio::test]
async fn rotation_can_be_aborted_without_the_root_key() {
    let env = setup().await;
    let original = env.root();
    env.force_rotation(6).await.unwrap();
    assert!(env.root().root_rotation.is_some());

    // Abort with an update that has `METADATA_ABORT_ROTATION`, and leaves the spec as it is.
    let cluster = get(&env).await;
    let mut request = Request::new(UpdateClusterRequest {
        cluster_id: "c1".into(),
        cluster_version: version_of(&cluster.meta),
        spec: cluster.spec,
        rotation: None,
    });
    let flag = MetadataValue::from_static("true");
    request.metadata_mut().insert(METADATA_ABORT_ROTATION, flag);
    ok(Control::update_cluster(&env.control, request).await);

    // Only the raised counter remains of the rotation.
    let expected = RootCa {
        last_forced_rotation: 6,
        ..original
    };
    assert_eq!(env.root(), expected);

    // A later update does not start the aborted rotation again.
    assert_eq!(env.request_root(&[], &[], &[]).await, "OK");
    assert_eq!(env.root(), expected);
}

#[tokio::test]
async fn rotation_encrypts_the_new_key_with_the_passphrase() {
    let mut env = setup().await;
    let passphrases = Arc::new(CaPassphrases::new(b"word", b""));
    let issued = env.issuer.cert_and_key("manager", Role::Manager);
    let dir = tempfile::tempdir().unwrap();
    let key_file = Arc::new(KeyFile::new(dir.path(), Kek::default()));
    let (root, clock) = (env.issuer.root.clone(), Clock::system());
    let security = SecurityConfig::new(key_file, root, &issued, clock, Expiry::Enforce);
    let security = Arc::new(security.unwrap().with_ca_passphrases(passphrases.clone()));
    let options = ControlOptions::default();
    env.control = ControlService::new(env.store.store(), security, env.group.clone(), options);
    let original = passphrases.protect(&env.root().ca_key).unwrap();
    env.edit_stored_root(|root| root.ca_key = original.to_vec())
        .await;

    let (supplied, supplied_key) = generate_root();
    env.force_rotation(6).await.unwrap();
    let rotated = env.root();
    assert_eq!(env.request_root(&supplied, &supplied_key, &[]).await, "OK");
    for root in [rotated, env.root()] {
        assert_cross_signed(&root);
        assert_eq!(root.ca_key, *original);
        let key = root.root_rotation.unwrap().ca_key;
        assert_eq!(passphrases.protection(&key), Ok(Protection::Current));
    }
    let key = passphrases.open(&env.root().root_rotation.unwrap().ca_key);
    let public = |key: &[u8]| PrivateKey::from_pem(key).unwrap().public_key_info();
    assert_eq!(public(&key.unwrap()), public(&supplied_key));
}

/// Removes the root's key from the store, which is allowed because an external CA signs for that
/// root. Returns that CA's server, and its entry in the cluster's spec.
async fn hand_key_to_external_ca(env: &Fixture) -> (TestAuthority, [ExternalCa; 1]) {
    let server = TestAuthority::start(&env.issuer.root).await;
    let current = [external(&server.url, b"")];
    let cert = env.root().ca_cert;
    assert_eq!(env.request_root(&cert, &[], &current).await, "OK");
    assert_eq!(env.root().ca_cert, cert);
    assert!(env.root().ca_key.is_empty());
    (server, current)
}

#[tokio::test]
async fn root_without_a_key_needs_an_external_ca() {
    let env = setup().await;
    let original = env.root();
    let (_server, _) = hand_key_to_external_ca(&env).await;

    // An update that drops the external CA is refused.
    let outcome = env.request_root(&[], &[], &[]).await;
    assert!(
        outcome.contains("corresponding to the current CA certificate: none"),
        "{outcome}"
    );

    // The external CA can go once the key is stored again, and only the matching key is accepted.
    let (_, other_key) = generate_root();
    let outcome = env.request_root(&original.ca_cert, &other_key, &[]).await;
    assert!(
        outcome.starts_with("InvalidArgument: ") && outcome.contains("mismatch"),
        "{outcome}"
    );
    assert_eq!(
        env.request_root(&original.ca_cert, &original.ca_key, &[])
            .await,
        "OK"
    );
    assert_eq!(env.root(), original);
}

#[tokio::test]
async fn root_without_a_key_rotates_only_to_a_root_with_one() {
    let env = setup().await;
    let (server, current) = hand_key_to_external_ca(&env).await;
    let keyless = env.root();

    // Rotation between two external CAs is not supported.
    let other = LoadedRootCa::generate(SystemTime::now()).unwrap();
    let other_server = TestAuthority::start_trusting(&other, &env.issuer.root).await;
    let both = [
        current[0].clone(),
        external(&other_server.url, other.roots_pem()),
    ];
    let outcome = env.request_root(other.roots_pem(), &[], &both).await;
    let expected_text = "rotating from one external CA to a different external CA is not supported";
    assert_eq!(outcome, format!("InvalidArgument: {expected_text}"));
    assert_eq!(env.root(), keyless);

    // In a rotation to a root with a key, the external CA cross-signs the new root.
    let (next, next_key) = generate_root();
    assert_eq!(env.request_root(&next, &next_key, &current).await, "OK");
    assert_cross_signed(&env.root());

    // Undo that rotation. If the external CA fails, it does not begin again.
    env.edit_stored_root(|root| *root = keyless.clone()).await;
    server.set_behavior(Behavior::Fails(500));
    let outcome = env.request_root(&next, &next_key, &current).await;
    assert!(
        outcome.starts_with(
            "Internal: unable to generate a cross-signed certificate for root rotation"
        ) && outcome.contains("500"),
        "{outcome}"
    );
    assert_eq!(env.root(), keyless);
}

#[tokio::test]
async fn rotation_to_a_root_without_a_key_needs_an_external_ca_throughout() {
    // A rotation is in progress, and the store lacks the key of its root.
    let env = setup().await;
    env.force_rotation(6).await.unwrap();
    env.edit_stored_root(|root| root.root_rotation.as_mut().unwrap().ca_key.clear())
        .await;

    // Even an update that changes nothing is refused, since it names no external CA for that root.
    let outcome = env.force_rotation(6).await.unwrap_err();
    assert!(
        outcome.contains("corresponding to the next CA certificate"),
        "{outcome}"
    );
}

#[tokio::test]
async fn rotation_with_old_engines_requires_force() {
    use crate::services::rpc::ca::progress::Progress;
    let env = setup().await;
    let node = |id: &str, tls_info| Node {
        id: id.into(),
        description: Some(NodeDescription {
            hostname: format!("host-of-{id}"),
            engine: Some(EngineDescription {
                engine_version: "17.05.0-ce".into(),
                ..Default::default()
            }),
            tls_info,
            ..Default::default()
        }),
        status: Some(NodeStatus {
            state: node_status::State::Ready as i32,
            ..Default::default()
        }),
        ..Default::default()
    };
    // An Engine counts as old if it reports no TLS info.
    env.put([node("old", None), node("new", Some(NodeTlsInfo::default()))])
        .await;
    let before = env.root();
    let outcome = env.force_rotation(6).await.unwrap_err();
    assert!(outcome.starts_with("FailedPrecondition: "), "{outcome}");
    assert!(
        outcome.contains("host-of-old (old, engine 17.05.0-ce)"),
        "{outcome}"
    );
    assert!(
        !outcome.contains("host-of-new") && outcome.contains("--force"),
        "{outcome}"
    );
    assert_eq!(env.root(), before);
    // Other updates still succeed.
    assert_eq!(env.request_root(&[], &[], &[]).await, "OK");

    let cluster = get(&env).await;
    let mut spec = cluster.spec.unwrap();
    spec.ca_config.get_or_insert_default().force_rotate = 6;
    let mut request = Request::new(UpdateClusterRequest {
        cluster_id: "c1".into(),
        cluster_version: version_of(&cluster.meta),
        spec: Some(spec),
        rotation: None,
    });
    let flag = MetadataValue::from_static("true");
    request.metadata_mut().insert(METADATA_FORCE, flag);
    ok(Control::update_cluster(&env.control, request).await);
    let cluster = env.get::<Cluster>("c1").unwrap();
    let nodes = ["old", "new"].map(|id| Node::clone(&env.get::<Node>(id).unwrap()));
    let pending = Progress::of(&cluster, &nodes)
        .expect("a rotation is in progress")
        .pending;
    assert!(pending[0].reason.contains("too old"), "{pending:?}");
    assert_eq!(pending.len(), 2);
}
