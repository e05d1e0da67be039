//! Forced recovery beside other managers, and the monitor that finds a recovery elsewhere.

use std::sync::Arc;
use std::time::Duration;

use tonic::Status;

use super::fake_peer::{FakePeer, PEER_ID};
use super::{EPOCH, Host, OWN_ID, TIMEOUT, in_own_process, listen, stop, stop_member, wait_until};
use crate::api::admin::LogEnd;
use crate::identity::tls::connect::connect_manager;
use crate::manager::ManagerError;
use crate::manager::recovery::monitor::PeerMonitor;
use crate::manager::recovery::stored_fence::StoredFence;
use crate::manager::recovery::{Preview, is_fenced};
use crate::manager::startup::{StartedMember, start_member};
use crate::raft::membership::bootstrap::initial_log;
use crate::raft::membership::epoch::Epoch;
use crate::raft::membership::start_mode::StartError;
use crate::raft::transport::handshake::{PeerDirectory, fetch_capabilities};
use crate::raft::{Config, Handle, NoPeers, RaftError, RecoveryRequest};
use crate::services::model::restore;
use crate::storage::Store;
use crate::storage::dir::safety::Marker;
use crate::storage::log::RESTORED_MARKER;

/// Starts the member with a recovery request. A short tick shortens the wait for the peers.
async fn force(
    host: &Host,
    request: RecoveryRequest,
    managers: &[&FakePeer],
) -> Result<StartedMember, ManagerError> {
    let mut config = host.config();
    config.raft_tick = Duration::from_millis(10);
    config.managers = managers.iter().map(|peer| peer.addr.clone()).collect();
    Box::pin(start_member(&config, Some(request))).await
}

/// Requests a recovery that must be refused, and returns the error.
async fn refusal(host: &Host, request: RecoveryRequest) -> ManagerError {
    force(host, request, &[]).await.err().unwrap()
}

#[test]
fn recovery_is_not_forced_beside_a_leader() {
    in_own_process(async {
        let host = Host::new().await;
        let leader = FakePeer::start(&host).await;
        host.write_group(&[leader.member(PEER_ID)]);

        let error = refusal(&host, RecoveryRequest::Command).await;
        assert!(
            matches!(error, ManagerError::Start(StartError::ClusterAlive(_))),
            "{error}"
        );

        // The flag may have been left in a unit file, so the manager resumes.
        let started = force(&host, RecoveryRequest::Flag, &[]).await.unwrap();
        assert_eq!(started.member.raft_id(), OWN_ID);
        assert!(started.cold_start.is_none());
        stop_member(started).await;
        assert!(Marker::ForceFlagUsed.is_set(&host.dir).unwrap());
    });
}

#[test]
fn engines_prevent_a_recovery_only_with_a_quorum_of_members() {
    in_own_process(async {
        let host = Host::new().await;
        let first = FakePeer::engine(&host).await;
        let second = FakePeer::engine(&host).await;
        host.write_group(&[first.member(1), second.member(2)]);

        let error = refusal(&host, RecoveryRequest::Flag).await;
        assert!(
            matches!(error, ManagerError::Start(StartError::EngineQuorum(_))),
            "{error}"
        );

        // The second Engine is lost, and the first also responds at another address.
        second.script().capabilities = Err(Status::unavailable("lost"));
        let alias = FakePeer::engine(&host).await;
        let started = force(&host, RecoveryRequest::Flag, &[&alias])
            .await
            .unwrap();

        // The survivor of a larger group has the current state, which needs no pause.
        assert!(started.member.leadership().borrow().term().is_some());
        assert!(started.directory.epoch().succeeds(EPOCH));
        assert!(started.cold_start.is_some());
        assert!(!started.store.view(restore::is_paused));
        stop_member(started).await;
    });
}

#[test]
fn recovering_manager_announces_its_log_and_yields_to_a_longer_one() {
    in_own_process(async {
        let host = Host::new().await;
        let rival = FakePeer::start(&host).await;
        host.write_group(&[rival.member(PEER_ID)]);

        // The rival opens its data until it has seen the end of this manager's log.
        rival.report(|rival| (rival.raft_id, rival.recovering) = (0, Some(LogEnd::default())));
        let compete = async {
            let announced = loop {
                if let Ok(channel) = connect_manager(&host.security, &host.addr()).await
                    && let Ok(Some(announced)) = fetch_capabilities(channel).await
                    && announced.raft_id == OWN_ID
                {
                    break announced;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            };
            rival.report(|rival| rival.recovering = Some(LogEnd { term: 1, index: 3 }));
            announced
        };
        let both = async { tokio::join!(force(&host, RecoveryRequest::Command, &[]), compete) };
        let (started, announced) = tokio::time::timeout(TIMEOUT, both).await.unwrap();

        assert_eq!(announced.recovering, Some(LogEnd { term: 1, index: 2 }));
        assert_eq!(announced.last_index, 0);
        let error = started.err().unwrap();
        assert!(
            matches!(error, ManagerError::Start(StartError::Rival(_))),
            "{error}"
        );
    });
}

#[test]
fn backup_runs_beside_its_cluster_only_detached_and_at_a_new_address() {
    in_own_process(async {
        let mut host = Host::new().await;
        let leader = FakePeer::start(&host).await;
        host.write_group(&[leader.member(PEER_ID)]);
        let mut stores = host.open_stores();
        stores.log.set_marker(RESTORED_MARKER, Some("")).unwrap();
        drop(stores);

        let error = refusal(&host, RecoveryRequest::Command).await;
        assert!(error.to_string().contains("runs this cluster"), "{error}");

        host.remote = listen().await;
        let started = force(&host, RecoveryRequest::Command, &[]).await.unwrap();
        assert!(started.directory.epoch().is_detached());
        assert!(started.store.view(restore::is_paused));
        assert!(started.cold_start.is_some());
        stop_member(started).await;
    });
}

#[test]
fn start_is_refused_beside_its_original_and_fenced_beside_a_successor() {
    in_own_process(async {
        let mut host = Host::new().await;
        let peer = FakePeer::start(&host).await;
        host.write_group(&[peer.member(PEER_ID)]);

        // The state directory was copied to another host.
        host.remote = listen().await;
        peer.report(|peer| peer.raft_id = OWN_ID);
        assert!(host.start(None).await.err().unwrap().is_copy());

        peer.report(|peer| (peer.epoch, peer.leader) = (Some(successor()), 0));
        let started = Box::pin(start_member(&host.config(), None)).await.unwrap();
        assert!(started.member.is_fenced() && is_fenced(&host.dir, OWN_ID));
        assert!(started.cold_start.is_some());
        stop_member(started).await;

        // An operator who wants to recover this manager too is warned.
        let mut preview = read_preview(&host).unwrap();
        assert!(!preview.to_string().contains("data differed"));
        preview.plan.is_diverged = true;
        let preview = preview.to_string();
        assert!(preview.contains("data differed"), "{preview}");
        let warning = format!("already recovered at {}", peer.addr);
        assert!(preview.contains(&warning), "{preview}");
        assert!(
            preview.contains("Managers to remove: 1\n  node peer1"),
            "{preview}"
        );
    });
}

#[tokio::test]
async fn log_that_ends_before_the_admission_has_no_preview() {
    let host = Host::new().await;
    let mut founder = host.member(PEER_ID);
    founder.node_id = "founder".to_owned();
    let (hard_state, entries) = initial_log(&[founder]);
    host.write_log(&hard_state, &entries);

    let error = read_preview(&host).unwrap_err().to_string();
    assert!(error.contains("had not caught up"), "{error}");
}

/// The first manager of a cluster rejoins, and has so far received only the entry that added its
/// former self. That log looks like a group of one, which the flag would pause.
#[test]
fn refused_recovery_leaves_no_marker() {
    in_own_process(async {
        let host = Host::new().await;
        let (hard_state, entries) = initial_log(&[host.member(PEER_ID)]);
        host.write_log(&hard_state, &entries);

        let error = refusal(&host, RecoveryRequest::Flag).await.to_string();
        assert!(error.contains("had not caught up"), "{error}");
        for marker in [Marker::PausePending, Marker::ForceFlagUsed] {
            assert!(!marker.is_set(&host.dir).unwrap(), "{marker:?}");
        }
    });
}

fn read_preview(host: &Host) -> Result<Preview, ManagerError> {
    Preview::read(&host.dir, &host.security.key_file().data_keys().unwrap())
}

fn successor() -> Epoch {
    Epoch::new(EPOCH).fork(EPOCH + 1, &[])
}

/// Returns a new monitor of `member`, which knows the address of `peer`.
fn monitor(host: &Host, member: &Handle, peer: &FakePeer) -> PeerMonitor {
    PeerMonitor {
        security: host.security.clone(),
        member: member.clone(),
        directory: Arc::new(PeerDirectory::new(Epoch::new(EPOCH), OWN_ID, host.addr())),
        managers: vec![peer.addr.clone()],
        state_dir: host.dir.clone(),
        stored: StoredFence::load(host.dir.clone(), Epoch::new(EPOCH), OWN_ID),
    }
}

#[test]
fn monitor_believes_a_removal_only_in_its_own_epoch() {
    in_own_process(async {
        let host = Host::new().await;
        let peer = FakePeer::start(&host).await;
        host.write_group(&[peer.member(PEER_ID)]);
        let stores = host.open_stores();
        let store = Store::open(stores.db).unwrap();
        let config = Config::new(OWN_ID, host.dir.path().to_owned());
        let member = crate::raft::start(config, stores.log, store, Box::new(NoPeers)).unwrap();

        // A recovery lists all former members as removed. They keep their data, behind a fence.
        peer.report(|peer| (peer.epoch, peer.caller_removed) = (Some(successor()), true));
        let first = monitor(&host, &member, &peer);
        let directory = first.directory.clone();
        tokio::select! {
            addr = first.run() => panic!("removed by {addr}"),
            () = wait_until("the alarm is raised", || !directory.split_brain().is_empty()) => {}
        }
        assert!(member.is_running() && member.is_fenced() && is_fenced(&host.dir, OWN_ID));
        assert!(directory.split_brain()[0].keep);
        assert_eq!(directory.announced_addr(PEER_ID), None);

        // The node is removed from the cluster. The stored fence keeps the alarm raised meanwhile.
        peer.script().denies_callers = true;
        let second = monitor(&host, &member, &peer);
        let directory = second.directory.clone();
        let reported_by = tokio::time::timeout(TIMEOUT, second.run()).await.unwrap();
        assert_eq!(reported_by, peer.addr);
        assert!(directory.split_brain()[0].unreachable);
        assert!(member.is_running());

        // The member is removed from its group.
        peer.script().denies_callers = false;
        peer.report(|peer| peer.caller_removed = true);
        let third = monitor(&host, &member, &peer);
        let directory = third.directory.clone();
        tokio::select! {
            addr = third.run() => panic!("removed by {addr}"),
            () = wait_until("the member ends", || !member.is_running()) => {}
        }
        assert!(matches!(
            member.ended().await,
            Err(RaftError::MemberRemoved)
        ));
        assert_eq!(directory.announced_addr(PEER_ID).unwrap(), peer.addr);
    });
}

/// A node gives up its raft data if its manager ends with [`ManagerError::Removed`].
#[test]
fn manager_ends_as_removed_only_if_its_member_was() {
    in_own_process(async {
        let host = Host::new().await;
        let peer = FakePeer::start(&host).await;
        host.write_group(&[peer.member(PEER_ID)]);

        let manager = host.start(None).await.unwrap();
        manager.member().stop().await.unwrap();
        let error = manager.ended().await;
        assert!(matches!(error, ManagerError::Ended(..)), "{error}");
        stop(manager).await;

        let manager = host.start(None).await.unwrap();
        manager.member().report_removed();
        let error = tokio::time::timeout(TIMEOUT, manager.ended())
            .await
            .unwrap();
        assert!(matches!(error, ManagerError::Removed), "{error}");
        assert!(manager.stop().await.is_err());
    });
}
