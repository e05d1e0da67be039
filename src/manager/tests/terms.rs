//! The work of a new leader.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{Host, TIMEOUT, in_own_process, stop, stored_cluster, update_cluster, wait_until};
use crate::api::types::Network;
use crate::identity::keys::ca_key::Protection;
use crate::manager::Manager;
use crate::manager::startup::start_member;
use crate::manager::terms::{self, LeaderTermContext};
use crate::manager::wiring::Services;
use crate::runtime::TaskSet;
use crate::services::bootstrap::BootstrapConfig;
use crate::services::keys::autolock::current_unlock_key;
use crate::services::keys::root_key::RootKeyService;
use crate::services::leader::{Term, background, run_term};
use crate::services::rpc::admin::consistency::ConsistencyCheck;
use crate::services::server::health::Liveness;
use crate::services::testutil::group::FakeGroup;
use crate::storage::By;
use crate::storage::inspect::state_hash::StateHashes;
use crate::storage::testutil::TestStore;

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

#[test]
fn services_stop_when_their_manager_loses_leadership() {
    in_own_process(async {
        let host = Host::new().await;
        let config = host.config();
        let started = Box::pin(start_member(&config, None)).await.unwrap();
        let member = started.member.clone();
        let store = started.store.clone();

        // The only service passes on the token that tells it to stop.
        let (sender, mut tokens) = mpsc::unbounded_channel();
        let service = background("test", move |term| {
            sender.send(term.cancel).unwrap();
            async {}
        });
        let mut tasks = TaskSet::default();
        let context = LeaderTermContext {
            member: member.clone(),
            store: store.clone(),
            security: host.security.clone(),
            root_key: RootKeyService::new(store.clone(), host.security.clone()),
            bootstrap: BootstrapConfig {
                credentials: host.security.current(),
                availability: config.availability,
                network: config.network,
                heartbeat_ticks: config.heartbeat_ticks,
                election_ticks: config.election_ticks,
                ca_passphrases: host.security.ca_passphrases().clone(),
                unlock_key: None,
            },
            services: vec![service],
            state_dir: host.dir.path().to_owned(),
            liveness: Liveness::start(member.clone(), store.clone(), &mut tasks),
        };
        tasks.spawn("leader services", |stop| terms::run(context, stop));
        let token = tokio::time::timeout(TIMEOUT, tokens.recv()).await;
        let token = token.unwrap().unwrap();
        assert!(!token.is_cancelled());

        // Even a sole manager steps down once it is marked as diverged.
        assert!(member.mark_diverged().await);
        wait_until("the service is told to stop", || token.is_cancelled()).await;

        tasks.shutdown().await;
        member.stop().await.unwrap();
        store.close();
    });
}

#[test]
fn leader_begins_to_compare_the_states_within_two_minutes() {
    in_own_process(async {
        let host = Host::new().await;
        let config = host.config();
        let started = Box::pin(start_member(&config, None)).await.unwrap();

        // Take the service from a real manager, but give it two members to compare.
        let store = TestStore::new();
        let mut tasks = TaskSet::default();
        let mut services = Services::start(&config, &started, &mut tasks);
        services.admin.consistency = ConsistencyCheck::new(
            FakeGroup::of(&[true, true]),
            host.security.clone(),
            StateHashes::start(&store, &mut tasks),
        );
        let mut leader_services = services.leader_services();
        leader_services.retain(|service| service.name() == "consistency");

        // A comparison begins with an entry that marks the state to hash.
        let term = Term {
            raft_term: 1,
            store: store.store(),
            cluster_id: String::new(),
            node_id: String::new(),
            cancel: CancellationToken::new(),
        };
        let applied_before = store.applied();
        let run_in_virtual_time = move || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            let runtime = builder.enable_all().start_paused(true).build().unwrap();
            runtime.block_on(async {
                let running = run_term(&term, &leader_services);
                let _ = tokio::time::timeout(Duration::from_secs(120), running).await;
            });
        };
        crate::runtime::blocking(run_in_virtual_time).await;
        assert!(store.applied() > applied_before);

        tasks.shutdown().await;
        started.member.stop().await.unwrap();
        started.store.close();
    });
}
