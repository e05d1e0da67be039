//! The durability of the node's key file, and the changes of its keys on a rejoin or demotion.

use std::fs;

use crate::api::roles::Role;
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::testutil::TestCluster;
use crate::identity::{Kek, KeyFile, files};
use crate::testutil::syncs::assert_syncs;

#[test]
fn certificate_is_staged_durably_before_the_key_is_replaced() {
    let cluster = TestCluster::new();
    let node = cluster.node("node", Role::Manager);
    let key_file = node.security.key_file();
    let new = cluster.cert_and_key("node", Role::Manager);

    let order = [
        "swarm-node.crt",
        "certificates",
        "swarm-node.key",
        "certificates",
        "certificates",
    ];
    assert_syncs(&order, || {
        key_file.write(&new.certificate_pem, &new.key, None)
    })
    .unwrap();
    assert!(!files::is_accessible_to_others(&key_file.key_path()));
}

#[test]
fn verification_finds_a_lost_data_key_and_a_foreign_certificate() {
    let cluster = TestCluster::new();
    let node = cluster.node("node", Role::Manager);
    let key_file = node.security.key_file();
    let without_data_key = fs::read(key_file.key_path()).unwrap();
    key_file.ensure_dek().unwrap();
    key_file.verify().unwrap();

    fs::write(key_file.key_path(), without_data_key).unwrap();
    assert!(matches!(
        key_file.verify(),
        Err(KeyFileError::DekMismatch(_))
    ));

    let other = cluster.cert_and_key("node", Role::Manager);
    fs::write(key_file.certificate_path(), other.certificate_pem).unwrap();
    assert!(matches!(key_file.verify(), Err(KeyFileError::Mismatch(_))));
}

#[test]
fn rejoin_adopts_an_older_kek_and_demotion_erases_the_data_key() {
    let node = TestCluster::new().node("node", Role::Manager);
    let key_file = node.security.key_file();
    let data_key = key_file.ensure_dek().unwrap();
    key_file.follow_kek(Kek::new(&[1; 32], 20)).unwrap();

    let of_backup = Kek::new(&[2; 32], 10);
    key_file.adopt_kek(of_backup.clone()).unwrap();
    let reopened = KeyFile::new(key_file.dir(), of_backup);
    reopened.read().unwrap();
    assert_eq!(reopened.dek(), Some(data_key));

    key_file.clear_manager_keys().unwrap();
    let reopened = KeyFile::new(key_file.dir(), Kek::default());
    reopened.read().unwrap();
    assert_eq!(reopened.dek(), None);
}

#[test]
fn long_secret_is_refused_instead_of_truncated() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("passphrase");

    fs::write(&path, "x".repeat(4096)).unwrap();
    assert_eq!(files::read_secret(&path).unwrap().len(), 4096);

    fs::write(&path, "x".repeat(4097)).unwrap();
    assert!(files::read_secret(&path).is_err());
}
