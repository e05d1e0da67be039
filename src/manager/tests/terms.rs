//! The work of a new leader.

use super::{Host, in_own_process, stop, stored_cluster, update_cluster, wait_until};
use crate::api::types::Network;
use crate::identity::keys::ca_key::Protection;
use crate::manager::Manager;
use crate::services::keys::autolock::current_unlock_key;
use crate::storage::By;

#[test]
fn new_leader_rotates_the_kek_and_keeps_the_settings() {
    in_own_process(async {
        let mut host = Host::new().await;
        host.set_passphrases("old", "").await;
        let manager = host.lead().await;
        update_cluster(manager.store(), |cluster| {
            let spec = cluster.spec.get_or_insert_default();
            let orchestration = spec.orchestration.get_or_insert_default();
            orchestration.task_history_retention_limit = 42;
        })
        .await;
        let before = stored_cluster(manager.store());
        stop(manager).await;

        host.set_passphrases("new", "old").await;
        let manager = host.lead().await;
        wait_until("the CA key is encrypted again", || {
            stored_cluster(manager.store()).root_ca().ca_key != before.root_ca().ca_key
        })
        .await;
        let after = stored_cluster(manager.store());
        stop(manager).await;

        let passphrases = host.security.ca_passphrases();
        let old_key = before.root_ca().ca_key.as_slice();
        let new_key = after.root_ca().ca_key.as_slice();
        assert_eq!(passphrases.protection(old_key), Ok(Protection::Previous));
        assert_eq!(passphrases.protection(new_key), Ok(Protection::Current));
        assert_eq!(
            passphrases.open(new_key).unwrap().as_slice(),
            passphrases.open(old_key).unwrap().as_slice()
        );
        assert_eq!(after.spec, before.spec);
        assert_eq!(after.root_ca().join_tokens, before.root_ca().join_tokens);
    });
}

#[test]
fn first_leader_removes_the_ca_key_file_and_starts_its_services() {
    in_own_process(async {
        let host = Host::new().await;
        let pending_key = host.dir.certificates().join(".swarm-root-ca.pending");
        assert!(pending_key.exists());

        let manager = host.lead().await;
        wait_until("the ingress network is allocated", || {
            let by = By::Name("ingress".to_owned());
            let networks = manager.store().view(|view| view.find::<Network>(by));
            networks.unwrap()[0].driver_state.is_some()
        })
        .await;
        stop(manager).await;

        assert!(!pending_key.exists());
    });
}

#[test]
fn autolock_locks_the_key_file_with_the_stored_key() {
    in_own_process(async {
        let host = Host::new().await;
        let mut config = host.config();
        config.autolock = true;

        let manager = Box::pin(Manager::start(config, None)).await.unwrap();
        let key_file = host.security.key_file();
        wait_until("the key file is locked", || key_file.kek().key().is_some()).await;
        let cluster = stored_cluster(manager.store());
        stop(manager).await;

        let unlock_key = current_unlock_key(&cluster).unwrap();
        assert_eq!(key_file.kek().key(), Some(unlock_key.as_bytes()));
    });
}
