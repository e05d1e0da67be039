//! What an update of the cluster means for its root CA: each row of the decision, with authorities outside of the
//! cluster that are real servers.

use std::time::SystemTime;

use super::clusters::{get, update};
use super::*;
use crate::api::roles::Role;
use crate::identity::keys::ca_key::Protection;
use crate::identity::pki::cert::Certificate as Parsed;
use crate::identity::pki::pem::normalize_bundle;
use crate::identity::pki::root_ca::RootCa as Loaded;
use crate::identity::testutil::authority::{Behavior, TestAuthority};
use crate::identity::testutil::openssl_ok;
use crate::identity::{CaPassphrases, Clock, Kek, KeyFile, PrivateKey};

type Pem = Vec<u8>;

/// A cluster whose root is the one that the manager has its certificate from.
async fn bed() -> Bed {
    let bed = Bed::new();
    let (certificate, key) = bed.authority.root.signing_pem().unwrap();
    let root_ca = RootCa {
        ca_cert: certificate.to_vec(),
        ca_key: key.to_vec(),
        ca_cert_hash: bed.authority.root.digest_text(),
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
    bed.put([cluster]).await;
    bed
}

impl Bed {
    fn root(&self) -> RootCa {
        let cluster = self.get::<Cluster>("c1").unwrap();
        cluster.root_ca.clone().unwrap()
    }

    /// Stores another root object, past all decisions.
    async fn set_root(&self, change: impl FnOnce(&mut RootCa) + Send) {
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

    /// Asks for a root with a key, signed by these authorities; returns what the client sees.
    async fn ask(&self, certificate: &[u8], key: &[u8], external: &[ExternalCa]) -> String {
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

    /// Asks for a new root.
    async fn force(&self, force_rotate: u64) -> Result<Cluster, String> {
        let change = |spec: &mut ClusterSpec| {
            spec.ca_config.get_or_insert_default().force_rotate = force_rotate;
        };
        update(self, KeyRotation::default(), change).await
    }
}

fn generated() -> (Pem, Pem) {
    let root = Loaded::generate(SystemTime::now()).unwrap();
    let (certificate, key) = root.signing_pem().unwrap();
    (certificate.to_vec(), key.to_vec())
}

/// Another self-signed certificate for a key, made by OpenSSL.
fn certificate_for(key: &[u8], days: &str) -> Pem {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("key"), key).unwrap();
    let arguments = ["req", "-x509", "-new", "-key", "key", "-subj", "/CN=other"];
    openssl_ok(
        dir.path(),
        &[&arguments[..], &["-days", days, "-out", "made"]].concat(),
    );
    std::fs::read(dir.path().join("made")).unwrap()
}

fn external(url: &str, ca_cert: &[u8]) -> ExternalCa {
    ExternalCa {
        url: url.to_owned(),
        ca_cert: ca_cert.to_vec(),
        ..Default::default()
    }
}

// Rows 1 and 7 to 12, and nothing is changed by them.
#[tokio::test]
async fn roots_that_are_refused() {
    let bed = bed().await;
    let ((one, one_key), (two, two_key)) = (generated(), generated());
    let present = bed.root();
    let same_key = certificate_for(&present.ca_key, "500");
    let nobody = [external("https://localhost:1/", &one)];
    for (certificate, key, outside, text) in [
        (
            &[][..],
            &one_key[..],
            &[][..],
            "the signing CA cert must also be provided",
        ),
        (
            b"garbage",
            &one_key,
            &[],
            "invalid desired CA certificate: ",
        ),
        (&one, &two_key, &[], "certificate key mismatch"),
        (
            &[&one[..], &two].concat(),
            &one_key,
            &[],
            "cannot contain multiple certificates",
        ),
        (
            &certificate_for(&one_key, "300"),
            &one_key,
            &[],
            "expires too soon",
        ),
        (
            &one,
            &[],
            &[],
            "reachable external CA corresponding to the desired CA certificate: none",
        ),
        (&one, &[], &nobody, "https://localhost:1/: no connection"),
        (
            &same_key,
            &present.ca_key,
            &[],
            "Cannot update to a cert with an identical key",
        ),
    ] {
        let seen = bed.ask(certificate, key, outside).await;
        assert!(
            seen.starts_with("InvalidArgument: ") && seen.contains(text),
            "{text}: {seen}"
        );
        assert_eq!(bed.root(), present);
    }
    let many = vec![external("https://ca/", b""); 17];
    let seen = bed.ask(&[], &[], &many).await;
    assert!(seen.contains("(maximum 16)"), "{seen}");
    // The same key in another form is the same key.
    let pkcs8 = PrivateKey::from_pem(&present.ca_key).unwrap();
    let pkcs8 = pkcs8.to_pkcs8().unwrap().to_block().encode();
    let seen = bed.ask(&same_key, pkcs8.as_bytes(), &[]).await;
    assert!(seen.contains("identical key"), "{seen}");
}

/// What the present root vouches for.
fn assert_vouched_for(root: &RootCa) {
    let first = |pem: &[u8]| Parsed::parse_bundle(pem).unwrap().swap_remove(0);
    let next = root.root_rotation.as_ref().unwrap();
    let (present, cross) = (first(&root.ca_cert), first(&next.cross_signed_ca_cert));
    assert!(cross.is_signed_by(&present));
    assert_eq!(cross.subject, first(&next.ca_cert).subject);
    assert_eq!(cross.public_key_info, first(&next.ca_cert).public_key_info);
}

// Rows 4, 6, 11, 13 and 14.
#[tokio::test]
async fn a_rotation_begins_changes_and_is_given_up() {
    let bed = bed().await;
    let present = bed.root();
    let shown = bed.force(6).await.unwrap();
    let begun = bed.root();
    assert_vouched_for(&begun);
    assert_eq!(begun.last_forced_rotation, 6);
    assert_eq!(
        (&begun.ca_cert, &begun.join_tokens),
        (&present.ca_cert, &present.join_tokens)
    );
    let shown = shown.root_ca.unwrap().root_rotation.unwrap();
    assert!(shown.ca_key.is_empty() && !shown.ca_cert.is_empty());

    // Whoever reads, changes something else and writes leaves the root alone, byte for byte.
    let expiry = |spec: &mut ClusterSpec| {
        spec.ca_config.get_or_insert_default().node_cert_expiry = Some(prost_types::Duration {
            seconds: 7200,
            nanos: 0,
        });
    };
    update(&bed, KeyRotation::default(), expiry).await.unwrap();
    assert_eq!(bed.root(), begun);

    // Another root takes its place; the present one vouches for that too.
    let (next, next_key) = generated();
    assert_eq!(bed.ask(&next, &next_key, &[]).await, "OK");
    let replaced = bed.root();
    assert_vouched_for(&replaced);
    let rotation = replaced.root_rotation.clone().unwrap();
    assert_eq!(
        (&rotation.ca_cert, &rotation.ca_key),
        (&normalize_bundle(&next), &next_key)
    );
    // The same once more, with the key in another form: only the key changes.
    let pkcs8 = PrivateKey::from_pem(&next_key).unwrap();
    let pkcs8 = pkcs8.to_pkcs8().unwrap().to_block().encode();
    assert_eq!(bed.ask(&next, pkcs8.as_bytes(), &[]).await, "OK");
    let rekeyed = bed.root().root_rotation.unwrap();
    assert_eq!(rekeyed.ca_key, pkcs8.as_bytes());
    assert_eq!(rekeyed.cross_signed_ca_cert, rotation.cross_signed_ca_cert);
    // No key is kept a second time.
    let spec = bed.get::<Cluster>("c1").unwrap().spec.clone().unwrap();
    assert!(spec.ca_config.unwrap().signing_ca_key.is_empty());

    // Back to the present root.
    assert_eq!(bed.ask(&present.ca_cert, &present.ca_key, &[]).await, "OK");
    let settled = RootCa {
        last_forced_rotation: 6,
        ..present.clone()
    };
    assert_eq!(bed.root(), settled);

    // The way without the key, which nobody but the cluster has.
    bed.force(7).await.unwrap();
    let cluster = get(&bed).await;
    let mut request = Request::new(UpdateClusterRequest {
        cluster_id: "c1".into(),
        cluster_version: version_of(&cluster.meta),
        spec: cluster.spec,
        rotation: None,
    });
    let yes = MetadataValue::from_static("true");
    request.metadata_mut().insert(METADATA_ABORT_ROTATION, yes);
    ok(Control::update_cluster(&bed.control, request).await);
    let settled = RootCa {
        last_forced_rotation: 7,
        ..settled
    };
    assert_eq!(bed.root(), settled);
    assert_eq!(bed.ask(&[], &[], &[]).await, "OK");
    assert_eq!(bed.root(), settled);
}

// A key under a passphrase vouches for the next root, whose key never enters the store in clear.
#[tokio::test]
async fn a_rotation_under_a_passphrase() {
    let mut bed = bed().await;
    let passphrases = Arc::new(CaPassphrases::new(b"word", b""));
    let pair = bed.authority.pair("manager", Role::Manager);
    let dir = tempfile::tempdir().unwrap();
    let key_file = Arc::new(KeyFile::new(dir.path(), Kek::default()));
    let (root, clock) = (bed.authority.root.clone(), Clock::system());
    let security = SecurityConfig::new(dir.path(), key_file, root, &pair, clock, false);
    let security = Arc::new(security.unwrap().with_ca_passphrases(passphrases.clone()));
    let options = ControlOptions::default();
    bed.control = ControlService::new(bed.store.store(), security, bed.group.clone(), options);
    let present = passphrases.protect(&bed.root().ca_key).unwrap();
    bed.set_root(|root| root.ca_key = present.to_vec()).await;

    let (given, given_key) = generated();
    bed.force(6).await.unwrap();
    let made = bed.root();
    assert_eq!(bed.ask(&given, &given_key, &[]).await, "OK");
    for root in [made, bed.root()] {
        assert_vouched_for(&root);
        assert_eq!(root.ca_key, *present);
        let key = root.root_rotation.unwrap().ca_key;
        assert_eq!(passphrases.protection(&key), Ok(Protection::Current));
    }
    let key = passphrases.open(&bed.root().root_rotation.unwrap().ca_key);
    let public = |key: &[u8]| PrivateKey::from_pem(key).unwrap().public_key_info();
    assert_eq!(public(&key.unwrap()), public(&given_key));
}

// Rows 2, 3 and 5, and what begins at a root without a key.
#[tokio::test]
async fn roots_whose_key_is_elsewhere() {
    let bed = bed().await;
    let present = bed.root();
    let server = TestAuthority::start(&bed.authority.root).await;
    let current = [external(&server.url, b"")];
    let (next, next_key) = generated();

    // The key may stay outside, if somebody signs.
    assert_eq!(bed.ask(&present.ca_cert, &[], &current).await, "OK");
    let keyless = bed.root();
    assert_eq!(
        (&keyless.ca_cert, keyless.ca_key.len()),
        (&present.ca_cert, 0)
    );
    let seen = bed.ask(&[], &[], &[]).await;
    assert!(
        seen.contains("corresponding to the current CA certificate: none"),
        "{seen}"
    );

    // Outside to outside is not possible: nobody could vouch.
    let other = Loaded::generate(SystemTime::now()).unwrap();
    let elsewhere = TestAuthority::start_for(&other, &bed.authority.root).await;
    let both = [
        current[0].clone(),
        external(&elsewhere.url, other.roots_pem()),
    ];
    let seen = bed.ask(other.roots_pem(), &[], &both).await;
    let text = "rotating from one external CA to a different external CA is not supported";
    assert_eq!(seen, format!("InvalidArgument: {text}"));
    assert_eq!(bed.root(), keyless);

    // Outside to a root of our own: the outside authority vouches.
    assert_eq!(bed.ask(&next, &next_key, &current).await, "OK");
    assert_vouched_for(&bed.root());
    bed.set_root(|root| *root = keyless.clone()).await;
    server.set(Behavior::Fails(500));
    let seen = bed.ask(&next, &next_key, &current).await;
    assert!(
        seen.starts_with(
            "Internal: unable to generate a cross-signed certificate for root rotation"
        ) && seen.contains("500"),
        "{seen}"
    );
    assert_eq!(bed.root(), keyless);

    // The key comes back.
    let seen = bed.ask(&present.ca_cert, &next_key, &[]).await;
    assert!(
        seen.starts_with("InvalidArgument: ") && seen.contains("mismatch"),
        "{seen}"
    );
    assert_eq!(bed.ask(&present.ca_cert, &present.ca_key, &[]).await, "OK");
    assert_eq!(bed.root(), present);

    // A rotation to a root whose key is elsewhere needs somebody who signs for it, as long as it lasts.
    bed.force(6).await.unwrap();
    bed.set_root(|root| root.root_rotation.as_mut().unwrap().ca_key.clear())
        .await;
    let seen = bed.force(6).await.unwrap_err();
    assert!(
        seen.contains("corresponding to the next CA certificate"),
        "{seen}"
    );
}

// A rotation that an old engine could not follow is refused and names it; if somebody insists it begins, and shows
// that it waits for this node.
#[tokio::test]
async fn a_rotation_waits_for_engines_that_are_too_old() {
    use crate::services::ca::progress::Progress;
    let bed = bed().await;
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
    bed.put([node("old", None), node("new", Some(NodeTlsInfo::default()))])
        .await;
    let before = bed.root();
    let seen = bed.force(6).await.unwrap_err();
    assert!(seen.starts_with("FailedPrecondition: "), "{seen}");
    assert!(
        seen.contains("host-of-old (old, engine 17.05.0-ce)"),
        "{seen}"
    );
    assert!(
        !seen.contains("host-of-new") && seen.contains("--force"),
        "{seen}"
    );
    assert_eq!(bed.root(), before);
    // Whatever else is changed goes through.
    assert_eq!(bed.ask(&[], &[], &[]).await, "OK");

    let cluster = get(&bed).await;
    let mut spec = cluster.spec.unwrap();
    spec.ca_config.get_or_insert_default().force_rotate = 6;
    let mut request = Request::new(UpdateClusterRequest {
        cluster_id: "c1".into(),
        cluster_version: version_of(&cluster.meta),
        spec: Some(spec),
        rotation: None,
    });
    let yes = MetadataValue::from_static("true");
    request.metadata_mut().insert(METADATA_FORCE, yes);
    ok(Control::update_cluster(&bed.control, request).await);
    let cluster = bed.get::<Cluster>("c1").unwrap();
    let nodes = ["old", "new"].map(|id| Node::clone(&bed.get::<Node>(id).unwrap()));
    let left = Progress::of(&cluster, &nodes).expect("a rotation").pending;
    assert!(left[0].reason.contains("too old"), "{left:?}");
    assert_eq!(left.len(), 2);
}
