//! The certificates that a stopped manager may issue.

use std::fs;
use std::path::Path;

use super::{Host, in_own_process};
use crate::api::pair;
use crate::api::roles::Role;
use crate::api::types::{Cluster, Node, NodeRole, RootCa};
use crate::identity::pki::issue::NodeNames;
use crate::identity::testutil::TestCluster;
use crate::identity::{CaPassphrases, Clock, Kek, KeyFile, tls};
use crate::manager::offline_renewal::{InvalidEngineCertificate, Renewal, renew_certificate};
use crate::storage::{Store, StoreError, Tx};

/// A time after which the first certificates have expired.
const YEAR_SECS: i64 = 365 * 86_400;

/// Returns a host whose store gives its node `role`, and pairs it with the node `engine`.
async fn host_with_role(role: NodeRole) -> Host {
    let host = Host::new().await;
    fill_store(&host, role, /* has_ca_key */ true).await;
    host
}

async fn fill_store(host: &Host, role: NodeRole, has_ca_key: bool) {
    let TestCluster { root, id } = host.authority();
    let ca_key = root.signing_pem().filter(|_| has_ca_key);
    let cluster = Cluster {
        id,
        root_ca: Some(RootCa {
            ca_cert: root.roots_pem().to_vec(),
            ca_key: ca_key.map(|(_, key)| key.to_vec()).unwrap_or_default(),
            ..RootCa::default()
        }),
        ..Cluster::default()
    };
    let mut node = Node {
        id: host.security.current().node_id().to_owned(),
        role: role as i32,
        ..Node::default()
    };
    let mut engine = Node {
        id: "engine".into(),
        ..Node::default()
    };
    pair::link(&mut node, &mut engine);

    let store = Store::open(host.open_stores().db).unwrap();
    let fill = move |tx: &mut Tx| -> Result<(), StoreError> {
        tx.create(cluster)?;
        tx.create(node).map(drop)
    };
    store.update(fill).await.unwrap();
    store.flush().unwrap();
}

/// Renews the certificates in the subdirectories `state` and `docker`, a year from now.
fn renew(parent: &Path) -> anyhow::Result<Renewal> {
    let clock = Clock::with_offset(YEAR_SECS);
    let engine = InvalidEngineCertificate::find(&parent.join("docker"), &clock);
    renew_certificate(
        &parent.join("state"),
        engine,
        &[],
        &CaPassphrases::default(),
        &clock,
    )
}

#[test]
fn demoted_manager_gets_no_certificate() {
    in_own_process(async {
        let host = host_with_role(NodeRole::Worker).await;
        drop(host.dir);

        let error = renew(host.temp.path()).unwrap_err().to_string();
        assert!(error.contains("was demoted or removed"), "{error}");
    });
}

#[test]
fn renewal_keeps_the_data_key_and_includes_only_the_paired_engine() {
    in_own_process(async {
        let host = host_with_role(NodeRole::Manager).await;
        let cluster = host.authority();
        let key_file = KeyFile::new(&host.dir.certificates(), Kek::default());
        drop(host.dir);

        let engine_dir = host.temp.path().join("docker/swarm/certificates");
        fs::create_dir_all(&engine_dir).unwrap();
        let engine_file = engine_dir.join("swarm-node.crt");
        for (node_id, role, is_renewed) in [
            ("stranger", Role::Worker, false),
            ("engine", Role::Manager, false),
            ("engine", Role::Worker, true),
        ] {
            let expired = cluster.cert_and_key(node_id, role).certificate_pem;
            fs::write(&engine_file, &expired).unwrap();
            let data_root = host.temp.path().join("docker");
            assert!(InvalidEngineCertificate::find(&data_root, &Clock::system()).is_none());

            let renewal = renew(host.temp.path()).unwrap();
            assert_eq!(renewal.includes_engine, is_renewed, "{node_id} {role:?}");
            assert_eq!(fs::read(&engine_file).unwrap() != expired, is_renewed);
        }

        let renewed = key_file.read().unwrap().certificate_pem;
        let next_year = Clock::with_offset(YEAR_SECS).now();
        let chain = cluster.root.verify(&renewed, next_year).unwrap();
        assert_eq!(
            chain.leaf().node_subject().unwrap().role,
            Some(Role::Manager)
        );
        assert_eq!(key_file.deks(), host.security.key_file().deks());
    });
}

#[test]
fn only_the_log_names_the_node_whose_certificate_is_unusable() {
    in_own_process(async {
        let host = Host::new().await;
        host.write_group(&[]);
        fill_store(&host, NodeRole::Manager, /* has_ca_key */ true).await;
        let certificate_path = host.security.key_file().certificate_path();
        let root_path = tls::root_path(&host.dir.certificates());
        let node_id = host.security.current().node_id().to_owned();
        let cluster = host.authority();
        let key = host.security.key_file().read().unwrap().key;
        drop(host.dir);

        // The log outranks a certificate for the right key. The root certificate is outdated too.
        let names = NodeNames {
            node_id: "stranger",
            role: Role::Worker,
            organization: &cluster.id,
        };
        let public_key = key.public_key_info().unwrap();
        let misnamed = cluster
            .root
            .issue_for_key(&public_key, names, Clock::system().now());
        fs::write(&certificate_path, misnamed.unwrap()).unwrap();
        fs::write(&root_path, TestCluster::new().root.roots_pem()).unwrap();
        assert_eq!(renew(host.temp.path()).unwrap().node_id, node_id);
        assert_eq!(fs::read(&root_path).unwrap(), cluster.root.roots_pem());

        let of_other_key = cluster.cert_and_key("stranger", Role::Manager);
        fs::write(&certificate_path, of_other_key.certificate_pem).unwrap();
        let renewal = renew(host.temp.path()).unwrap();
        assert_eq!((&renewal.node_id, renewal.before), (&node_id, None));

        fs::remove_file(&certificate_path).unwrap();
        assert_eq!(renew(host.temp.path()).unwrap().node_id, node_id);
    });
}

#[test]
fn key_stays_without_a_root_ca_key_or_a_node_id() {
    in_own_process(async {
        let host = Host::new().await;
        fill_store(&host, NodeRole::Manager, /* has_ca_key */ false).await;
        drop(host.dir);
        let key_file = host.security.key_file();
        let old_key = fs::read(key_file.key_path()).unwrap();

        let error = renew(host.temp.path()).unwrap_err().to_string();
        assert!(error.contains("external CA"), "{error}");

        fs::remove_file(key_file.certificate_path()).unwrap();
        let error = renew(host.temp.path()).unwrap_err().to_string();
        assert!(error.contains("has no identity"), "{error}");
        assert_eq!(fs::read(key_file.key_path()).unwrap(), old_key);
    });
}

#[test]
fn worker_gets_no_certificate() {
    let worker = TestCluster::new().node("worker", Role::Worker);
    let passphrases = CaPassphrases::default();
    let renewal = renew_certificate(worker.dir.path(), None, &[], &passphrases, &Clock::system());
    let error = renewal.unwrap_err().to_string();
    assert!(error.contains("is a worker"), "{error}");
}
