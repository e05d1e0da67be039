//! Cluster RPCs.

use std::time::SystemTime;

use prost_types::Duration;

use super::*;
use crate::identity::enroll::token::JoinToken;
use crate::identity::pki::root_ca::RootCa as GeneratedRootCa;
use crate::services::controllers::network_keys::rotate_if_due;

/// Returns a cluster with every confidential field set.
fn cluster() -> Cluster {
    let root = GeneratedRootCa::generate(SystemTime::now()).unwrap();
    let key = EncryptionKey {
        subsystem: "swarm-manager".into(),
        key: vec![1],
        ..Default::default()
    };
    Cluster {
        id: "c1".into(),
        spec: Some(ClusterSpec {
            annotations: labelled("default", &[("k", "v")]),
            ca_config: Some(CaConfig {
                signing_ca_cert: b"signing cert".to_vec(),
                signing_ca_key: b"signing key".to_vec(),
                ..Default::default()
            }),
            orchestration: Some(OrchestrationConfig {
                task_history_retention_limit: 5,
            }),
            ..Default::default()
        }),
        root_ca: Some(RootCa {
            ca_key: b"key".to_vec(),
            ca_cert: root.roots_pem().to_vec(),
            join_tokens: Some(JoinTokens {
                worker: "worker".into(),
                manager: "manager".into(),
            }),
            root_rotation: Some(RootRotation {
                ca_cert: b"next".to_vec(),
                ca_key: b"next key".to_vec(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        network_bootstrap_keys: vec![key.clone()],
        encryption_key_lamport_clock: 3,
        unlock_keys: vec![key],
        fips: false,
        ..Default::default()
    }
}

pub(crate) async fn get(env: &Fixture) -> Cluster {
    let request = Request::new(GetClusterRequest {
        cluster_id: "c1".into(),
    });
    ok(Control::get_cluster(&env.control, request).await)
        .cluster
        .unwrap()
}

/// Reads, changes and writes the spec, as a client would.
pub(crate) async fn update(
    env: &Fixture,
    rotation: KeyRotation,
    change: impl FnOnce(&mut ClusterSpec),
) -> Result<Cluster, String> {
    let cluster = get(env).await;
    let mut spec = cluster.spec.unwrap();
    change(&mut spec);
    let request = UpdateClusterRequest {
        cluster_id: "c1".into(),
        cluster_version: version_of(&cluster.meta),
        spec: Some(spec),
        rotation: Some(rotation),
    };
    let result = Control::update_cluster(&env.control, Request::new(request)).await;
    let outcome = status_text(&result);
    result
        .map(|response| response.into_inner().cluster.unwrap())
        .map_err(|_| outcome)
}

fn assert_redacted(cluster: &Cluster) {
    let ca_config = cluster
        .spec
        .as_ref()
        .unwrap()
        .ca_config
        .clone()
        .unwrap_or_default();
    assert_eq!(
        (
            ca_config.signing_ca_cert.len(),
            ca_config.signing_ca_key.len()
        ),
        (0, 0)
    );
    let root_ca = cluster.root_ca.as_ref().unwrap();
    assert!(root_ca.ca_key.is_empty() && !root_ca.ca_cert.is_empty());
    let rotation = root_ca.root_rotation.as_ref().unwrap();
    assert!(rotation.ca_key.is_empty() && !rotation.ca_cert.is_empty());
    assert!(root_ca.join_tokens.is_some(), "tokens are returned");
    assert!(cluster.unlock_keys.is_empty() && cluster.network_bootstrap_keys.is_empty());
    assert_eq!(cluster.encryption_key_lamport_clock, 0);
}

#[tokio::test]
async fn responses_are_redacted() {
    let env = Fixture::new();
    env.put([cluster()]).await;
    assert_redacted(&get(&env).await);
    let list = Request::new(ListClustersRequest::default());
    let clusters = ok(Control::list_clusters(&env.control, list).await).clusters;
    assert_eq!(clusters.len(), 1);
    assert_redacted(&clusters[0]);
    assert_redacted(&update(&env, KeyRotation::default(), |_| {}).await.unwrap());
}

#[tokio::test]
async fn network_defaults_are_shown_and_not_stored() {
    let env = Fixture::new();
    env.put([cluster()]).await;
    // The second iteration checks that an update has not stored the defaults.
    for _ in 0..2 {
        let returned = get(&env).await;
        assert_eq!(returned.default_address_pool, ["10.0.0.0/8"]);
        assert_eq!((returned.subnet_size, returned.vxlanudp_port), (24, 4789));
        let stored = env.get::<Cluster>("c1").unwrap();
        assert!(stored.default_address_pool.is_empty());
        assert_eq!((stored.subnet_size, stored.vxlanudp_port), (0, 0));
        update(&env, KeyRotation::default(), |_| {}).await.unwrap();
    }
    let custom = Cluster {
        id: "c1".into(),
        default_address_pool: strings(&["192.168.0.0/16"]),
        subnet_size: 28,
        vxlanudp_port: 5000,
        ..cluster()
    };
    let env = Fixture::new();
    env.put([custom]).await;
    let returned = get(&env).await;
    assert_eq!(returned.default_address_pool, ["192.168.0.0/16"]);
    assert_eq!((returned.subnet_size, returned.vxlanudp_port), (28, 5000));
}

#[tokio::test]
async fn clusters_are_filtered_by_name_id_and_label() {
    let env = Fixture::new();
    env.put([cluster()]).await;
    let list = async |f: fn(&mut list_clusters_request::Filters)| {
        let mut filters = list_clusters_request::Filters::default();
        f(&mut filters);
        let request = Request::new(ListClustersRequest {
            filters: Some(filters),
        });
        ok(Control::list_clusters(&env.control, request).await)
            .clusters
            .len()
    };
    assert_eq!(list(|_| {}).await, 1);
    assert_eq!(list(|f| f.names = strings(&["default"])).await, 1);
    assert_eq!(list(|f| f.names = strings(&["other"])).await, 0);
    assert_eq!(list(|f| f.name_prefixes = strings(&["def"])).await, 1);
    assert_eq!(list(|f| f.id_prefixes = strings(&["c"])).await, 1);
    assert_eq!(list(|f| f.labels = map(&[("k", "v")])).await, 1);
    assert_eq!(list(|f| f.labels = map(&[("k", "w")])).await, 0);
}

#[tokio::test]
async fn invalid_updates_are_rejected() {
    let env = Fixture::new();
    env.put([cluster()]).await;
    let stored = env.get::<Cluster>("c1").unwrap();
    let seconds = |seconds| Some(Duration { seconds, nanos: 0 });
    let expiry = |lifetime: i64| {
        move |spec: &mut ClusterSpec| {
            spec.ca_config.get_or_insert_default().node_cert_expiry = seconds(lifetime);
        }
    };
    let no_rotation = KeyRotation::default();
    let rejected = |text: &str| Err(text.to_owned());
    assert_eq!(
        update(&env, no_rotation, expiry(59 * 60)).await,
        rejected("InvalidArgument: minimum certificate expiry time is: 1h0m0s")
    );
    let heartbeat = |spec: &mut ClusterSpec| {
        spec.dispatcher = Some(DispatcherConfig {
            heartbeat_period: seconds(-1),
        });
    };
    assert_eq!(
        update(&env, no_rotation, heartbeat).await,
        rejected("InvalidArgument: heartbeat time period cannot be negative")
    );
    let rename = |spec: &mut ClusterSpec| spec.annotations = named("other");
    assert!(
        update(&env, no_rotation, rename)
            .await
            .unwrap_err()
            .starts_with("InvalidArgument: ")
    );
    assert_eq!(
        *env.get::<Cluster>("c1").unwrap(),
        *stored,
        "nothing has changed"
    );
    assert!(update(&env, no_rotation, expiry(3_600)).await.is_ok());
}

#[tokio::test]
async fn update_needs_id_spec_and_current_version() {
    let env = Fixture::new();
    env.put([cluster()]).await;
    let current = version_of(&env.get::<Cluster>("c1").unwrap().meta);
    let spec = || {
        let annotations = named("default");
        Some(ClusterSpec {
            annotations,
            ..Default::default()
        })
    };
    let stale = Some(Version { index: 98_765 });
    for (cluster_id, cluster_version, spec, expected) in [
        ("", current, spec(), "InvalidArgument: invalid argument"),
        ("c1", None, spec(), "InvalidArgument: invalid argument"),
        ("c1", current, None, "InvalidArgument: invalid argument"),
        ("c9", current, spec(), "NotFound: cluster c9 not found"),
        ("c1", stale, spec(), "Unknown: update out of sequence"),
        ("c1", current, spec(), "OK"),
    ] {
        let request = UpdateClusterRequest {
            cluster_id: cluster_id.into(),
            cluster_version,
            spec,
            rotation: None,
        };
        let result = Control::update_cluster(&env.control, Request::new(request)).await;
        assert_eq!(status_text(&result), expected);
    }
    let stored = env.get::<Cluster>("c1").unwrap();
    assert_eq!(stored.spec, spec(), "the whole spec is replaced");
}

#[tokio::test]
async fn key_rotations_do_not_outdate_a_version_but_other_updates_do() {
    const CONFLICT: &str = "Unknown: update out of sequence";
    let env = Fixture::new();
    env.put([cluster()]).await;
    let stored = || Cluster::clone(&env.get::<Cluster>("c1").unwrap());
    let rotate = async || {
        let rotated = rotate_if_due(&env.control.store, "c1", 0, std::time::Duration::MAX).await;
        assert!(rotated.unwrap().is_some());
    };
    let update = async |read: &Cluster| {
        let request = UpdateClusterRequest {
            cluster_id: "c1".into(),
            cluster_version: read.meta().version,
            spec: Some(ClusterSpec {
                annotations: named("default"),
                ..Default::default()
            }),
            rotation: None,
        };
        status_text(&Control::update_cluster(&env.control, Request::new(request)).await)
    };

    let read = stored();
    rotate().await;
    rotate().await;
    let keys = stored().network_bootstrap_keys;
    assert_eq!(update(&read).await, "OK");
    assert_eq!(stored().network_bootstrap_keys, keys);

    // A second client has read the same version, and would undo the first one's update.
    assert_eq!(update(&read).await, CONFLICT);
    rotate().await;
    assert_eq!(update(&read).await, CONFLICT);

    // A leader of an earlier version writes the cluster without any record.
    let read = stored();
    env.control
        .store
        .update(|tx| tx.update(read.clone()))
        .await
        .unwrap();
    rotate().await;
    assert_eq!(update(&read).await, CONFLICT);
}

#[tokio::test]
async fn update_fails_without_a_valid_root() {
    let env = Fixture::new();
    env.put([Cluster {
        root_ca: None,
        ..cluster()
    }])
    .await;
    let outcome = update(&env, KeyRotation::default(), |_| {})
        .await
        .unwrap_err();
    assert!(
        outcome.starts_with("Internal: cannot load the cluster's root certificate"),
        "{outcome}"
    );
}

#[tokio::test]
async fn join_tokens_rotate_independently() {
    let env = Fixture::new();
    env.put([cluster()]).await;
    let tokens = |cluster: Cluster| cluster.root_ca.unwrap().join_tokens.unwrap();
    // Rotates the worker token, the manager token, both or neither, and returns both tokens.
    let rotate = async |worker_join_token, manager_join_token| {
        // Unlock key rotation has no effect while autolock is off.
        let rotation = KeyRotation {
            worker_join_token,
            manager_join_token,
            manager_unlock_key: true,
        };
        tokens(update(&env, rotation, |_| {}).await.unwrap())
    };
    let before = rotate(false, false).await;
    assert_eq!(
        (before.worker.as_str(), before.manager.as_str()),
        ("worker", "manager")
    );
    let first = rotate(true, false).await;
    assert_ne!(first.worker, "worker");
    assert_eq!(first.manager, "manager");
    let second = rotate(false, true).await;
    assert_eq!(second.worker, first.worker);
    assert_ne!(second.manager, "manager");
    let third = rotate(true, true).await;
    assert_ne!(third.worker, second.worker);
    assert_ne!(third.manager, second.manager);
    let digest = crate::identity::pki::cert::sha256(&get(&env).await.root_ca.unwrap().ca_cert);
    for token in [third.worker, third.manager] {
        let token = JoinToken::parse(&token).unwrap();
        assert_eq!((token.digest, token.fips), (digest, false));
    }
    assert_eq!(env.get::<Cluster>("c1").unwrap().unlock_keys, []);
}

#[tokio::test]
async fn unlock_key_exists_only_with_autolock() {
    let env = Fixture::new();
    let other_subsystem_key = EncryptionKey {
        subsystem: "other".into(),
        key: vec![9],
        ..Default::default()
    };
    env.put([Cluster {
        unlock_keys: vec![other_subsystem_key.clone()],
        ..cluster()
    }])
    .await;
    let mut previous_key = None;
    // Successive updates: (autolock is on, rotation is requested, a new key is expected).
    for (autolock, manager_unlock_key, is_new) in [
        (false, true, false),
        (true, false, true),
        (true, false, false),
        (true, true, true),
        (false, true, false),
        (true, true, true),
    ] {
        let rotation = KeyRotation {
            manager_unlock_key,
            ..Default::default()
        };
        let returned = update(&env, rotation, |spec| {
            spec.encryption_config = Some(EncryptionConfig {
                auto_lock_managers: autolock,
            });
        });
        assert_redacted(&returned.await.unwrap());
        let stored = env.get::<Cluster>("c1").unwrap();
        assert!(stored.unlock_keys.contains(&other_subsystem_key));
        let key = crate::services::keys::autolock::current_unlock_key(&stored);
        assert_eq!(
            (key.is_some(), stored.unlock_keys.len()),
            (autolock, 1 + usize::from(autolock))
        );
        if autolock {
            assert_eq!(key != previous_key, is_new);
        }
        previous_key = key;
    }
}

#[tokio::test]
async fn update_purges_expired_revocations() {
    let env = Fixture::new();
    let revocation = |days: i64| {
        let seconds = crate::api::time::now().seconds + days * 86_400;
        BlacklistedCertificate {
            expiry: Some(prost_types::Timestamp { seconds, nanos: 0 }),
        }
    };
    // Days until each certificate expires. A revocation is kept for 7 days after the expiry.
    let list = [("old", -8), ("recent", -6), ("valid", 6)];
    let blacklisted = list.map(|(id, days)| (id.to_owned(), revocation(days)));
    env.put([Cluster {
        blacklisted_certificates: blacklisted.into(),
        ..cluster()
    }])
    .await;
    let returned = update(&env, KeyRotation::default(), |_| {}).await.unwrap();
    let remaining: Vec<&str> = returned
        .blacklisted_certificates
        .keys()
        .map(String::as_str)
        .collect();
    assert_eq!(remaining, ["recent", "valid"]);
}
