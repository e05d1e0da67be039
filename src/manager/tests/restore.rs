//! The pause of a cluster that starts from older state.

use super::{Host, in_own_process, stop, stored_cluster};
use crate::api::admin::{
    AwaitedVolume, LocalVolume, RestorePhase, RestoredNode, ScheduleState, StoredRemovedNode,
    VolumeCopy,
};
use crate::api::types::{Cluster, Node};
use crate::api::{pair, time};
use crate::manager::Manager;
use crate::manager::restore::begin_restore;
use crate::raft::RecoveryRequest;
use crate::services::model::restore;
use crate::storage::dir::safety::Marker;
use crate::storage::log::RESTORED_MARKER;
use crate::storage::testutil::TestStore;
use crate::storage::{Query, Source as _, StoreError, Tx};

/// Returns the phase in which a manager has started, and stops the manager.
async fn initial_phase(manager: Manager) -> RestorePhase {
    let phase = manager.store().view(restore::phase).unwrap();
    stop(manager).await;
    phase
}

#[test]
fn restored_cluster_starts_only_by_force_and_is_paused() {
    in_own_process(async {
        let host = Host::with_cluster().await;
        let mut stores = host.open_stores();
        stores
            .log
            .set_marker(RESTORED_MARKER, Some("backup"))
            .unwrap();
        drop(stores);

        let error = host.start(None).await.err().unwrap();
        assert!(error.awaits_recovery(), "{error}");

        let manager = host.start(Some(RecoveryRequest::Command)).await.unwrap();
        assert!(initial_phase(manager).await.is_paused());
        assert!(!Marker::PausePending.is_set(&host.dir).unwrap());
    });
}

#[test]
fn sole_manager_is_paused_by_the_flag_but_not_by_the_command() {
    in_own_process(async {
        let host = Host::with_cluster().await;

        let manager = host.start(Some(RecoveryRequest::Command)).await.unwrap();
        assert_eq!(initial_phase(manager).await, RestorePhase::Running);
        assert!(!Marker::ForceFlagUsed.is_set(&host.dir).unwrap());

        let manager = host.start(Some(RecoveryRequest::Flag)).await.unwrap();
        assert!(initial_phase(manager).await.is_paused());
        assert!(Marker::ForceFlagUsed.is_set(&host.dir).unwrap());
    });
}

#[test]
fn pause_that_a_crash_has_interrupted_is_made_up() {
    in_own_process(async {
        // A new cluster ignores the marker that an earlier one has left.
        let host = Host::new().await;
        Marker::PausePending.set(&host.dir, "").unwrap();
        assert_eq!(
            initial_phase(host.lead().await).await,
            RestorePhase::Running
        );

        // The time means that `swarmd` has chosen the backup, so only an operator may resume.
        Marker::PausePending.set(&host.dir, "1700000000").unwrap();
        let manager = host.start(None).await.unwrap();
        assert_eq!(initial_phase(manager).await, RestorePhase::Differs);
    });
}

#[tokio::test]
async fn restore_awaits_the_nodes_and_reuses_no_key_or_scheduled_time() {
    let test = TestStore::new();
    let store = test.store();
    let fill = |tx: &mut Tx| -> Result<(), StoreError> {
        tx.create(Cluster {
            id: "cluster".into(),
            ..Cluster::default()
        })?;
        tx.create(Node {
            id: "worker".into(),
            ..Node::default()
        })?;
        let of_earlier_restore = RestoredNode {
            node_id: "gone".into(),
            ..RestoredNode::default()
        };
        tx.put_record(&of_earlier_restore, "gone")?;
        tx.put_record(
            &ScheduleState {
                served: 1,
                ..ScheduleState::default()
            },
            "job",
        )
    };
    store.update(fill).await.unwrap();
    let started_at = time::now().seconds;

    begin_restore(&store, None).await.unwrap();

    assert_eq!(store.view(restore::phase).unwrap(), RestorePhase::Comparing);
    let nodes = store.view(restore::nodes).unwrap();
    assert_eq!(nodes.len(), 1);
    assert_eq!(nodes[0].node_id, "worker");
    assert!(nodes[0].is_awaited());

    let schedule = store.view(|view| view.record_or_default::<ScheduleState>("job"));
    assert!(schedule.unwrap().served >= started_at);
    assert!(!stored_cluster(&store).network_bootstrap_keys.is_empty());
}

#[tokio::test]
async fn restore_awaits_the_engine_of_a_pair_and_its_volumes_but_no_removed_node() {
    let store = TestStore::new();
    let fill = |tx: &mut Tx| -> Result<(), StoreError> {
        let [mut swarmd, mut engine] = ["swarmd", "engine"].map(|id| Node {
            id: id.into(),
            ..Node::default()
        });
        pair::link(&mut swarmd, &mut engine);
        tx.create(swarmd)?;
        tx.create(engine)?;
        tx.put_record(&StoredRemovedNode::default(), "removed")?;

        let copy = VolumeCopy {
            service: "db".into(),
            node_id: "engine".into(),
            ..VolumeCopy::default()
        };
        let volume = LocalVolume {
            name: "data".into(),
            slot: 1,
            copies: vec![copy],
        };
        tx.put_record(&volume, ("data", 1))
    };
    store.update(fill).await.unwrap();

    begin_restore(&store, Some("engine")).await.unwrap();

    let nodes = store.view(restore::nodes).unwrap();
    let nodes: Vec<_> = nodes
        .iter()
        .map(|node| (node.node_id.as_str(), node.was_removed))
        .collect();
    assert_eq!(nodes, [("engine", false), ("removed", true)]);
    let awaited = store.view(|view| view.find_records(Query::<AwaitedVolume>::all()));
    assert_eq!(awaited.unwrap()[0].record.key(), ("engine", "data"));
}
