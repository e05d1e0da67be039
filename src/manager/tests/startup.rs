//! The checks that keep a start from splitting a cluster or using the wrong data.

use std::sync::Arc;

use super::{Host, in_own_process, stop, stop_member, stored_cluster};
use crate::manager::recovery::is_fenced;
use crate::manager::recovery::stored_fence::StoredFence;
use crate::manager::startup::start_member;
use crate::manager::{Manager, ManagerError};
use crate::raft::RecoveryRequest;
use crate::raft::membership::epoch::Epoch;
use crate::raft::membership::start_mode::PeerReport;
use crate::storage::dir::files::TEMP_PREFIX;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;

#[test]
fn unfinished_join_never_creates_a_cluster() {
    in_own_process(async {
        let host = Host::new().await;

        // The first start begins a join. The second would otherwise be free to create a cluster.
        let mut raft_ids = Vec::new();
        for can_bootstrap in [false, true] {
            let mut config = host.config();
            config.can_bootstrap = can_bootstrap;
            config.stop.cancel();
            let error = Box::pin(Manager::start(config, None)).await.err().unwrap();
            assert!(matches!(error, ManagerError::Join(_)), "{error}");

            let stores = host.open_stores();
            assert_eq!(stores.log.last_index(), 0);
            raft_ids.push(stores.log.identity().unwrap().raft_id);
        }

        // With another ID, the leader would add a second member.
        assert_eq!(raft_ids[0], raft_ids[1]);
    });
}

#[test]
fn raft_data_of_another_node_or_cluster_is_refused() {
    in_own_process(async {
        let host = Host::with_cluster().await;
        let own = host.open_stores().log.identity().cloned().unwrap();
        let mut of_other_node = own.clone();
        of_other_node.node_id = "stranger".to_owned();
        let mut of_other_cluster = own;
        of_other_cluster.cluster_id = "stranger".to_owned();

        for identity in [of_other_node, of_other_cluster] {
            host.open_stores().log.set_identity(identity).unwrap();
            let error = host.start(None).await.err().unwrap();
            assert!(error.to_string().contains("stranger"), "{error}");
        }
    });
}

#[test]
fn fence_holds_until_a_forced_recovery_begins_a_new_epoch() {
    in_own_process(async {
        let host = Host::with_cluster().await;
        let old_epoch = host.security.epoch().unwrap();
        Marker::Fence.set(&host.dir, "").unwrap();

        let config = host.config();
        let started = Box::pin(start_member(&config, None)).await.unwrap();
        assert!(started.member.is_fenced());
        let old_raft_id = started.member.raft_id();
        let old_cluster = stored_cluster(&started.store);
        stop_member(started).await;

        let manager = host.start(Some(RecoveryRequest::Command)).await.unwrap();
        assert!(!manager.member().is_fenced());
        assert_ne!(manager.member().raft_id(), old_raft_id);
        assert_eq!(stored_cluster(manager.store()).root_ca, old_cluster.root_ca);
        stop(manager).await;

        let new_epoch = host.open_stores().log.epoch().unwrap();
        assert!(new_epoch.succeeds(old_epoch));
        assert_eq!(host.security.epoch(), Some(new_epoch.id));
    });
}

#[tokio::test]
async fn fence_is_stored_and_an_unreadable_one_counts_as_raised() {
    const RAFT_ID: u64 = 7;
    let temp = tempfile::tempdir().unwrap();
    let dir = Arc::new(StateDir::open(temp.path()).unwrap());
    let mut stored = StoredFence::load(dir.clone(), Epoch::new(1), RAFT_ID);
    assert!(!is_fenced(&dir, RAFT_ID));

    let recovered = PeerReport {
        epoch: Epoch::new(1).fork(2, &[]),
        ..PeerReport::default()
    };
    stored.fence.observe(/* has_leader */ false, &[recovered]);
    stored.save().await;
    assert!(is_fenced(&dir, RAFT_ID));

    stored.fence.observe(/* has_leader */ true, &[]);
    stored.save().await;
    assert!(!is_fenced(&dir, RAFT_ID));

    std::fs::write(Marker::Fence.path(&dir), b"\xff is not UTF-8").unwrap();
    assert!(is_fenced(&dir, RAFT_ID));
}

#[tokio::test]
async fn fence_is_raised_and_lifted_even_if_its_record_cannot_be_written() {
    const RAFT_ID: u64 = 7;
    let temp = tempfile::tempdir().unwrap();
    let dir = Arc::new(StateDir::open(temp.path()).unwrap());
    let mut stored = StoredFence::load(dir.clone(), Epoch::new(1), RAFT_ID);

    // A write fails on this dangling link, and removes it.
    let fail_next_write = || {
        std::fs::create_dir_all(dir.safety()).unwrap();
        let temp_file = dir.safety().join(format!("{TEMP_PREFIX}fence"));
        std::os::unix::fs::symlink("missing/file", temp_file).unwrap();
    };
    let text = || Marker::Fence.read(&dir).unwrap();

    let recovered = PeerReport {
        epoch: Epoch::new(1).fork(2, &[]),
        ..PeerReport::default()
    };
    stored.fence.observe(/* has_leader */ false, &[recovered]);
    fail_next_write();
    stored.save().await;
    assert_eq!(text().as_deref(), Some(""));

    stored.save().await;
    assert_eq!(text(), Some(stored.fence.record().encode()));

    stored.fence.observe(/* has_leader */ true, &[]);
    fail_next_write();
    stored.save().await;
    assert_eq!(text(), None);
}
