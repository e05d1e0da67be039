//! Tests of node states and task orphaning.
//!
//! By default the heartbeat period is 4.5 to 5.5 s. A silent node is down after three periods (at
//! most 16.5 s), or after six (27 to 33 s) if it has not registered with the current leader. A
//! registered node may be shown as disconnected after 7.5 s of silence.

use super::*;
use crate::api::labels::HEARTBEAT_GRACE_LABEL;
use crate::storage::ProposeError;

const UNKNOWN_MESSAGE: &str =
    r#"Node moved to "unknown" state due to leadership change in cluster"#;
const UNKNOWN_TIMEOUT_MESSAGE: &str = r#"heartbeat failure for node in "unknown" state"#;

/// Returns a config with a heartbeat period of 100 ms.
fn short_period() -> Option<DispatcherConfig> {
    Some(DispatcherConfig {
        heartbeat_period: Some(prost_types::Duration {
            seconds: 0,
            nanos: 100_000_000,
        }),
    })
}

#[tokio::test(start_paused = true)]
async fn silent_node_is_disconnected_then_down() {
    let mut harness = Harness::new(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    harness
        .change::<Cluster>(CLUSTER, |cluster| {
            cluster.spec.get_or_insert_default().dispatcher = short_period();
        })
        .await;
    harness.lead().await;
    let (session_id, mut feed) = harness.register("n1").await;
    assert_eq!(harness.node_status("n1"), (NodeState::Ready, String::new()));
    let registered = tokio::time::Instant::now();
    tokio::time::sleep(millis(110)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Ready);
    // The node is disconnected before it is down.
    while harness.node_status("n1").0 == NodeState::Ready {
        tokio::time::sleep(millis(5)).await;
    }
    let late = (NodeState::Disconnected, "heartbeat missed".to_owned());
    assert_eq!(harness.node_status("n1"), late);
    tokio::time::sleep_until(registered + millis(500)).await;
    let down = (NodeState::Down, "heartbeat failure".to_owned());
    assert_eq!(harness.node_status("n1"), down);

    let heartbeat = harness.heartbeat("n1", &session_id).await;
    assert_status(heartbeat, Code::NotFound, "node not registered");
    let (_, status) = read_to_end(&mut feed).await;
    assert_eq!(status.message(), "node not registered");
    assert_eq!(harness.dispatcher.counters().heartbeat_timeouts.get(), 1);
}

/// Returns a new leader whose nodes are estimated to take 6 s to register.
async fn leading_a_large_cluster() -> Harness {
    let ids = Vec::from_iter((0..2_000).map(|number| format!("n{number}")));
    let nodes = Vec::from_iter(ids.iter().map(|id| (id.as_str(), NodeState::Unknown)));
    Harness::leading(Settings::default(), &nodes).await
}

#[tokio::test(start_paused = true)]
async fn slow_registrations_delay_expiry_within_a_limit() {
    let harness = leading_a_large_cluster().await;
    let (silent, absent) = ("n0", "n1999");
    let is_down = |node_id| harness.node_status(node_id).0 == NodeState::Down;
    // The reconnect window ends after 30 s, although nodes go on registering. The grace of 15 s
    // follows.
    for number in 0..10 {
        assert!(!is_down(silent) && !is_down(absent), "before n{number}");
        harness.register(&format!("n{number}")).await;
        tokio::time::sleep(millis(4_700)).await;
    }
    assert!(is_down(silent) && is_down(absent));
}

#[tokio::test(start_paused = true)]
async fn no_heartbeat_counts_as_missed_while_a_large_cluster_registers() {
    let harness = leading_a_large_cluster().await;
    let _session = harness.register("n1").await;
    tokio::time::sleep(seconds(18)).await;
    assert_ne!(harness.node_status("n1").0, NodeState::Down);
    tokio::time::sleep(seconds(5)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_keep_node_ready() {
    let harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    let (session_id, _feed) = harness.register("n1").await;
    for _ in 0..100 {
        let period = harness.heartbeat("n1", &session_id).await.unwrap();
        assert!(period >= millis(4500) && period < millis(5500));
        tokio::time::sleep(period).await;
        assert_eq!(harness.node_status("n1").0, NodeState::Ready);
    }
    // A late node is ready again after its next heartbeat.
    while harness.node_status("n1").0 == NodeState::Ready {
        tokio::time::sleep(millis(100)).await;
    }
    assert_eq!(harness.node_status("n1").0, NodeState::Disconnected);
    harness.heartbeat("n1", &session_id).await.unwrap();
    tokio::time::sleep(millis(500)).await;
    assert_eq!(harness.node_status("n1"), (NodeState::Ready, String::new()));
}

#[tokio::test(start_paused = true)]
async fn new_period_applies_from_next_heartbeat() {
    let harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    let (session_id, _feed) = harness.register("n1").await;
    harness
        .change::<Cluster>(CLUSTER, |cluster| {
            cluster.spec.get_or_insert_default().dispatcher = short_period();
        })
        .await;
    tokio::time::sleep(millis(1)).await;
    let period = harness.heartbeat("n1", &session_id).await.unwrap();
    // 100 ms plus up to 10% of jitter.
    assert!(period < millis(110), "{period:?}");
}

#[tokio::test(start_paused = true)]
async fn longer_period_does_not_mark_nodes_late() {
    let harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    let (session_id, _feed) = harness.register("n1").await;
    let mut period = harness.heartbeat("n1", &session_id).await.unwrap();
    harness
        .change::<Cluster>(CLUSTER, |cluster| {
            cluster.spec.get_or_insert_default().dispatcher = Some(DispatcherConfig {
                heartbeat_period: Some(prost_types::Duration {
                    seconds: 60,
                    nanos: 0,
                }),
            });
        })
        .await;
    for _ in 0..4 {
        let next = tokio::time::Instant::now() + period;
        while tokio::time::Instant::now() < next {
            tokio::time::sleep(millis(500)).await;
            assert_eq!(harness.node_status("n1").0, NodeState::Ready);
        }
        period = harness.heartbeat("n1", &session_id).await.unwrap();
    }
    assert!(period > seconds(50), "{period:?}");
}

#[tokio::test(start_paused = true)]
async fn grace_label_delays_down_state_on_every_outage() {
    let nodes = [
        ("with-grace", NodeState::Unknown),
        ("plain", NodeState::Unknown),
    ];
    let harness = Harness::leading(Settings::default(), &nodes).await;
    harness
        .change::<Node>("with-grace", |node| {
            let spec = node.spec.get_or_insert_default();
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(HEARTBEAT_GRACE_LABEL.to_owned(), "2m".to_owned());
        })
        .await;
    // 90 s of silence exceeds the normal timeout, but not the label's two extra minutes.
    for _ in 0..2 {
        let (_, _with_grace) = harness.register("with-grace").await;
        let (_, _plain) = harness.register("plain").await;
        assert_eq!(harness.node_status("with-grace").0, NodeState::Ready);
        tokio::time::sleep(seconds(90)).await;
        // Disconnected nodes receive no new tasks.
        assert_eq!(harness.node_status("with-grace").0, NodeState::Disconnected);
        assert_eq!(harness.node_status("plain").0, NodeState::Down);
    }
    tokio::time::sleep(seconds(60)).await;
    assert_eq!(harness.node_status("with-grace").0, NodeState::Down);
}

#[tokio::test(start_paused = true)]
async fn new_leader_marks_nodes_unknown_unless_down() {
    let nodes = [
        ("down", NodeState::Down),
        ("ready", NodeState::Ready),
        ("silent", NodeState::Disconnected),
        ("unknown", NodeState::Unknown),
    ];
    let harness = Harness::leading(Settings::default(), &nodes).await;
    let unknown = (NodeState::Unknown, UNKNOWN_MESSAGE.to_owned());
    for id in ["ready", "silent", "unknown"] {
        assert_eq!(harness.node_status(id), unknown);
    }
    assert_eq!(
        harness.node_status("down"),
        (NodeState::Down, String::new())
    );

    // The node is known but has no session.
    let heartbeat = harness.heartbeat("ready", "").await;
    assert_status(heartbeat, Code::InvalidArgument, "session invalid");
    let heartbeat = harness.heartbeat("down", "").await;
    assert_status(heartbeat, Code::NotFound, "node not registered");

    let (session_id, _feed) = harness.register("ready").await;
    let (_, _feed) = harness.register("unknown").await;
    for id in ["ready", "unknown"] {
        assert_eq!(harness.node_status(id), (NodeState::Ready, String::new()));
    }
    let send_heartbeats_for = async |duration_s| {
        for _ in 0..duration_s {
            harness.heartbeat("ready", &session_id).await.unwrap();
            tokio::time::sleep(seconds(1)).await;
        }
    };
    // 26 s is less than six periods, and 34 s is more.
    send_heartbeats_for(26).await;
    assert_eq!(harness.node_status("silent"), unknown);
    send_heartbeats_for(8).await;
    let down = (NodeState::Down, UNKNOWN_TIMEOUT_MESSAGE.to_owned());
    assert_eq!(harness.node_status("silent"), down);
    assert_eq!(harness.node_status("ready").0, NodeState::Ready);
    let down = (NodeState::Down, "heartbeat failure".to_owned());
    assert_eq!(harness.node_status("unknown"), down);
}

#[tokio::test(start_paused = true)]
async fn new_leader_allows_time_to_reconnect_despite_a_short_period() {
    let mut harness = Harness::new(Settings::default(), &[("n1", NodeState::Ready)]).await;
    harness
        .change::<Cluster>(CLUSTER, |cluster| {
            cluster.spec.get_or_insert_default().dispatcher = short_period();
        })
        .await;
    harness.lead().await;
    // `RECONNECT_TIME` is 20 s.
    tokio::time::sleep(seconds(18)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Unknown);
    tokio::time::sleep(seconds(3)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
}

#[tokio::test(start_paused = true)]
async fn node_behind_a_hung_follower_has_time_to_reconnect() {
    let nodes = ["hung", "alive", "n1", "n2"].map(|id| (id, NodeState::Unknown));
    let harness = Harness::leading(Settings::default(), &nodes).await;
    let _hung = harness.register("hung").await;
    let (session_id, _feed) = harness.register("alive").await;
    tokio::time::sleep(seconds(5)).await;
    for (node_id, forwarder) in [("n1", "hung"), ("n2", "alive")] {
        let mut request = request_from(node_id, SessionRequest::default());
        let caller = request.extensions_mut().get_mut::<Caller>().unwrap();
        caller.forwarded_by = Some(forwarder.to_owned());
        harness.dispatcher.session(request).await.unwrap();
    }
    // n1 and n2 stay silent for 30 s. Only n1 gets the extra 20 s of `RECONNECT_TIME`, because the
    // follower that forwards its calls is silent too.
    for _ in 0..6 {
        harness.heartbeat("alive", &session_id).await.unwrap();
        tokio::time::sleep(seconds(5)).await;
    }
    assert_eq!(harness.node_status("n1").0, NodeState::Disconnected);
    assert_eq!(harness.node_status("n2").0, NodeState::Down);
    tokio::time::sleep(seconds(8)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
}

#[tokio::test(start_paused = true)]
async fn calls_fail_until_nodes_are_marked_unknown() {
    let mut harness = Harness::new(Settings::default(), &[("n1", NodeState::Ready)]).await;
    // Keep the write that marks the nodes as unknown from committing.
    harness.store.hold();
    let (running_term, mut loaded) = harness.start_term();
    tokio::time::sleep(seconds(10)).await;
    assert!(loaded.try_recv().is_err());
    let session = harness.session("n1", "", None).await;
    assert_status(session, Code::Aborted, "dispatcher is stopped");
    harness.store.release();
    loaded.await.unwrap();
    harness.running_term = Some(running_term);
    harness.register("n1").await;
    assert_eq!(harness.node_status("n1").0, NodeState::Ready);
}

#[tokio::test(start_paused = true)]
async fn manager_stall_does_not_expire_nodes() {
    let harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    let (session_id, _feed) = harness.register("n1").await;
    // Simulate a one-minute stall: unlike `sleep`, `advance` moves the clock in one jump.
    tokio::time::advance(seconds(60)).await;
    tokio::time::sleep(seconds(5)).await;
    harness.heartbeat("n1", &session_id).await.unwrap();
    assert_eq!(harness.node_status("n1").0, NodeState::Ready);
    tokio::time::sleep(seconds(17)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
}

#[tokio::test(start_paused = true)]
async fn resumed_session_keeps_id_and_skips_rate_limit() {
    let harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    let first = harness.session("n1", "", description_of("old")).await;
    let session_id = next(&mut first.unwrap()).await.session_id;
    for number in 0..10 {
        let hostname = format!("host-{number}");
        let mut feed = harness
            .session("n1", &session_id, description_of(&hostname))
            .await
            .unwrap();
        let message = next(&mut feed).await;
        assert_eq!(message.session_id, session_id);
        let description = message.node.unwrap().description.unwrap();
        assert_eq!(description.hostname, hostname);
    }
    let description = harness.get::<Node>("n1").description.clone();
    assert_eq!(description, description_of("host-9"));
    let report = harness.dispatcher.node_report("n1").unwrap();
    assert!(report.registered);
}

#[tokio::test(start_paused = true)]
async fn tasks_of_down_node_are_orphaned() {
    let settings = Settings {
        orphan_tasks_after: seconds(1),
        ..Default::default()
    };
    let harness = Harness::leading(settings, &[("n1", NodeState::Unknown)]).await;
    let states = [
        ("pending", TaskState::Pending),
        ("assigned", TaskState::Assigned),
        ("running", TaskState::Running),
        ("complete", TaskState::Complete),
        ("rejected", TaskState::Rejected),
    ];
    for (id, state) in states {
        harness.create(task(id, "n1", state)).await;
    }
    harness
        .create(task("elsewhere", "n2", TaskState::Running))
        .await;
    let (_, _feed) = harness.register("n1").await;
    tokio::time::sleep(seconds(17)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
    tokio::time::sleep(seconds(2)).await;
    for (id, state) in states {
        let orphaned = ["assigned", "running"].contains(&id);
        let expected = if orphaned { TaskState::Orphaned } else { state };
        assert_eq!(harness.task_state(id), expected, "{id}");
    }
    assert_eq!(harness.task_state("elsewhere"), TaskState::Running);
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
    assert_eq!(
        harness.dispatcher.node_report("n1").unwrap().deadline_in,
        None
    );
    harness.register("n1").await;
    assert_eq!(harness.node_status("n1").0, NodeState::Ready);
}

#[tokio::test(start_paused = true)]
async fn returning_node_keeps_tasks() {
    let settings = Settings {
        orphan_tasks_after: seconds(30),
        ..Default::default()
    };
    let harness = Harness::leading(settings, &[("n1", NodeState::Unknown)]).await;
    harness.create(task("t1", "n1", TaskState::Running)).await;
    let (_, feed) = harness.register("n1").await;
    drop(feed);
    tokio::time::sleep(seconds(40)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
    let (session_id, _feed) = harness.register("n1").await;
    for _ in 0..10 {
        tokio::time::sleep(seconds(10)).await;
        harness.heartbeat("n1", &session_id).await.unwrap();
    }
    assert_eq!(harness.task_state("t1"), TaskState::Running);
}

#[tokio::test(start_paused = true)]
async fn leader_change_does_not_restart_the_orphaning_delay() {
    // A store without a proposer keeps the `updated_at` set below instead of overwriting it.
    let mut harness =
        Harness::with_store(TestStore::without_proposer(), Settings::default(), &[]).await;
    let mut down = node("n1", NodeState::Down);
    // Tasks are orphaned after a day.
    let almost_a_day_ago = std::time::SystemTime::now() - (seconds(86_400) - seconds(60));
    down.meta.get_or_insert_default().updated_at =
        Some(crate::api::time::from_system(almost_a_day_ago));
    harness.create(down).await;
    harness.create(task("t1", "n1", TaskState::Running)).await;
    harness.lead().await;
    let remaining = harness
        .dispatcher
        .node_report("n1")
        .unwrap()
        .deadline_in
        .unwrap();
    assert!(
        remaining <= seconds(60) && remaining > seconds(30),
        "{remaining:?}"
    );
    tokio::time::sleep(seconds(62)).await;
    assert_eq!(harness.task_state("t1"), TaskState::Orphaned);
}

#[tokio::test(start_paused = true)]
async fn node_removal_ends_session() {
    let harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    let (session_id, mut feed) = harness.register("n1").await;
    harness.delete::<Node>("n1").await;
    let (_, status) = read_to_end(&mut feed).await;
    assert_eq!(
        (status.code(), status.message()),
        (Code::NotFound, "node not registered")
    );
    assert_status(
        harness.heartbeat("n1", &session_id).await,
        Code::NotFound,
        "node not registered",
    );
    assert_status(
        harness.session("n1", "", None).await,
        Code::NotFound,
        "node not found",
    );
    assert_eq!(harness.dispatcher.node_report("n1"), None);
}

#[tokio::test(start_paused = true)]
async fn busy_raft_delays_writes_without_loss() {
    let harness = Harness::leading(Settings::default(), &[("n1", NodeState::Unknown)]).await;
    harness.create(task("t1", "n1", TaskState::Running)).await;
    let (session_id, _feed) = harness.register("n1").await;
    harness.store.proposer().refuse(Some(ProposeError::Busy));
    harness
        .report("n1", &session_id, vec![update("t1", TaskState::Failed)])
        .await
        .unwrap();
    tokio::time::sleep(seconds(2)).await;
    assert_eq!(harness.task_state("t1"), TaskState::Running);
    harness.store.proposer().refuse(None);
    tokio::time::sleep(seconds(1)).await;
    assert_eq!(harness.task_state("t1"), TaskState::Failed);
}

#[tokio::test(start_paused = true)]
async fn local_agent_uses_manager_address() {
    let harness = Harness::leading(Settings::default(), &[(LEADER, NodeState::Unknown)]).await;
    let mut request = request_from(LEADER, SessionRequest::default());
    let caller = request.extensions_mut().get_mut::<Caller>().unwrap();
    caller.remote_addr = None;
    caller.local = true;
    harness.dispatcher.session(request).await.unwrap();
    let status = harness.get::<Node>(LEADER).status.clone().unwrap();
    assert_eq!(status.addr, "10.0.0.1");
}
