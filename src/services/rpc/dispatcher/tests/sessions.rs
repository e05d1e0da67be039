//! Tests of registration and session streams.

use super::*;
use crate::services::rpc::dispatcher::active::REGISTRATIONS_MAX;
use crate::services::testutil::scaled;
use crate::storage::ProposeError;

const ONE_NODE: &[(&str, NodeState)] = &[("n1", NodeState::Unknown)];

#[tokio::test(start_paused = true)]
async fn follower_rejects_all_calls() {
    let mut harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let (session_id, _feed) = harness.register("n1").await;
    harness.step_down().await;
    let stopped = "dispatcher is stopped";
    assert_status(
        harness.session("n1", "", None).await,
        Code::Aborted,
        stopped,
    );
    assert_status(
        harness.heartbeat("n1", &session_id).await,
        Code::Aborted,
        stopped,
    );
    assert_status(
        harness.assignments("n1", &session_id).await,
        Code::Aborted,
        stopped,
    );
    assert_status(
        harness.report("n1", &session_id, vec![]).await,
        Code::Aborted,
        stopped,
    );
    assert_eq!(harness.dispatcher.registered_count(), None);
}

#[tokio::test(start_paused = true)]
async fn anonymous_caller_is_rejected() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    assert_status(
        harness.session("", "", None).await,
        Code::PermissionDenied,
        "Permission denied: unauthorized peer role: rpc error: code = PermissionDenied desc = \
         no client certificates in request",
    );
    // A request without a `Caller` has bypassed authorization, which is an internal error.
    let unidentified = Request::new(HeartbeatRequest::default());
    let status = harness
        .dispatcher
        .heartbeat(unidentified)
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::Internal);
}

#[tokio::test(start_paused = true)]
async fn each_registration_gets_new_session() {
    let harness = Harness::leading(without_rate_limit(), ONE_NODE).await;
    let (first, _feed) = harness.register("n1").await;
    let (second, _feed) = harness.register("n1").await;
    assert!(crate::api::ids::is_valid_id(&first) && first != second);
}

#[tokio::test(start_paused = true)]
async fn move_session_off_ends_sessions_forwarded_by_the_given_managers() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    // Returns true only if the node already has a session that "engine" does not forward.
    let try_move_session = || {
        harness
            .dispatcher
            .move_session_off("n1", &["engine".into()], seconds(90))
    };
    assert!(!try_move_session());
    // The rate limit of three registrations must not hold back a node that is being moved.
    for _ in 0..5 {
        let mut request = request_from("n1", SessionRequest::default());
        request
            .extensions_mut()
            .get_mut::<Caller>()
            .unwrap()
            .forwarded_by = Some("engine".into());
        let mut feed = harness
            .dispatcher
            .session(request)
            .await
            .unwrap()
            .into_inner();
        assert!(!try_move_session());
        read_to_end(&mut feed).await;
    }
    // Still within the 90 s of grace.
    tokio::time::sleep(seconds(80)).await;
    assert_ne!(harness.node_status("n1").0, NodeState::Down);
    let (session_id, _feed) = harness.register("n1").await;
    assert!(try_move_session());
    harness.heartbeat("n1", &session_id).await.unwrap();
    // The new session has the normal heartbeat timeout again.
    tokio::time::sleep(seconds(30)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
}

#[tokio::test(start_paused = true)]
async fn registrations_are_rate_limited() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    for _ in 0..3 {
        harness.register("n1").await;
    }
    let text = "node n1 exceeded rate limit count of registrations";
    assert_status(
        harness.session("n1", "", None).await,
        Code::Unavailable,
        text,
    );
    // The count resets after 8 s.
    tokio::time::sleep(millis(8100)).await;
    harness.register("n1").await;
    let counters = harness.dispatcher.counters();
    assert_eq!(counters.registrations.get(), 4);
    assert_eq!(counters.registrations_refused.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn unknown_node_is_rejected() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let session = harness.session("unknown", "", None).await;
    assert_status(session, Code::NotFound, "node not found");
    assert_eq!(harness.dispatcher.node_report("unknown"), None);
}

#[tokio::test(start_paused = true)]
async fn concurrent_registrations_share_writes() {
    let ids: Vec<String> = (0..200).map(|number| format!("n{number}")).collect();
    let nodes: Vec<(&str, NodeState)> = ids
        .iter()
        .map(|id| (id.as_str(), NodeState::Unknown))
        .collect();
    let harness = Harness::leading(Settings::default(), &nodes).await;
    let before = harness.log_entry_count();
    let start = Instant::now();
    let registrations = ids.iter().map(|id| harness.register(id));
    let sessions = futures::future::join_all(registrations).await;
    assert!(start.elapsed() <= seconds(5));
    assert_eq!(sessions.len(), 200);
    assert_eq!(harness.dispatcher.registered_count(), Some(200));
    assert!(
        harness.log_entry_count() - before <= 4,
        "200 registrations should share a few log entries"
    );
}

#[tokio::test(start_paused = true)]
async fn first_message_is_complete() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let mut feed = harness
        .session("n1", "", description_of("host"))
        .await
        .unwrap();
    let message = next(&mut feed).await;
    let node = message.node.unwrap();
    let mut stored = Node::clone(&harness.get("n1"));
    crate::api::presence::fill_node(&mut stored);
    assert_eq!(node, stored);
    assert_eq!(node.status.unwrap().addr, "10.0.0.7");
    assert_eq!(message.managers, [manager(LEADER, "10.0.0.1:2377")]);
    assert_eq!(message.root_ca, b"the root");
    let cluster = harness.get::<Cluster>(CLUSTER);
    assert_eq!(
        message.network_bootstrap_keys,
        cluster.network_bootstrap_keys
    );
    // Three keys each for gossip and IPsec.
    assert_eq!(message.network_bootstrap_keys.len(), 6);
}

#[tokio::test(start_paused = true)]
async fn each_change_sends_complete_message() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let mut feed = harness.session("n1", "", None).await.unwrap();
    let mut expected = next(&mut feed).await;

    harness
        .change::<Node>("n1", |node| node.vxlanudp_port = 4789)
        .await;
    crate::api::presence::fill_node(expected.node.insert(Node::clone(&harness.get("n1"))));
    assert_eq!(next(&mut feed).await, expected);

    harness
        .managers
        .send_modify(|managers| managers.push(manager("m2", "10.0.0.2:2377")));
    expected.managers.push(manager("m2", "10.0.0.2:2377"));
    assert_eq!(next(&mut feed).await, expected);

    harness
        .change::<Cluster>(CLUSTER, |cluster| {
            cluster.root_ca.get_or_insert_default().ca_cert = b"another root".to_vec();
        })
        .await;
    expected.root_ca = b"another root".to_vec();
    assert_eq!(next(&mut feed).await, expected);

    harness
        .change::<Cluster>(CLUSTER, |cluster| {
            cluster.network_bootstrap_keys.rotate_left(1);
        })
        .await;
    expected.network_bootstrap_keys.rotate_left(1);
    assert_eq!(next(&mut feed).await, expected);

    // Irrelevant changes send no message.
    harness
        .change::<Cluster>(CLUSTER, |cluster| cluster.subnet_size = 24)
        .await;
    assert!(is_idle(&mut feed, seconds(2)).await);
}

#[tokio::test(start_paused = true)]
async fn empty_manager_list_is_never_sent() {
    let harness = Harness::new(Settings::default(), ONE_NODE).await;
    harness.managers.send_replace(Vec::new());
    let mut harness = harness;
    harness.lead().await;
    let publish_managers_later = async {
        tokio::time::sleep(seconds(1)).await;
        harness
            .managers
            .send_replace(vec![manager(LEADER, "10.0.0.1:2377")]);
    };
    let (mut feed, ()) = tokio::join!(
        async { harness.session("n1", "", None).await.unwrap() },
        publish_managers_later
    );
    assert_eq!(next(&mut feed).await.managers.len(), 1);
    harness.managers.send_replace(Vec::new());
    // A manager with an unspecified address is left out, so this list counts as empty too.
    harness
        .managers
        .send_replace(vec![manager("m2", "0.0.0.0:2377")]);
    assert!(is_idle(&mut feed, seconds(2)).await);
    harness
        .change::<Node>("n1", |node| node.vxlanudp_port = 4789)
        .await;
    assert_eq!(
        next(&mut feed).await.managers,
        [manager(LEADER, "10.0.0.1:2377")]
    );
    harness.managers.send_replace(Vec::new());
    let start = Instant::now();
    let session = harness.session("n1", "", None).await;
    assert_eq!(session.err().unwrap().code(), Code::Unavailable);
    assert!(start.elapsed() < seconds(10));
}

#[tokio::test(start_paused = true)]
async fn stopping_sends_final_message_and_ends_calls() {
    let mut harness = Harness::leading(
        Settings::default(),
        &[("n1", NodeState::Unknown), ("n2", NodeState::Unknown)],
    )
    .await;
    let (session_id, mut feed) = harness.register("n1").await;
    let mut assignments = harness.assignments("n1", &session_id).await.unwrap();
    next(&mut assignments).await;

    harness.store.hold();
    let dispatcher = harness.dispatcher.clone();
    let waiting = tokio::spawn(async move {
        dispatcher
            .session(request_from("n2", SessionRequest::default()))
            .await
            .map(drop)
    });
    tokio::time::sleep(seconds(1)).await;
    assert!(!waiting.is_finished());

    let start = Instant::now();
    harness.step_down().await;
    let waited = tokio::time::timeout(seconds(1), waiting)
        .await
        .unwrap()
        .unwrap();
    assert_status(waited, Code::Aborted, "dispatcher is stopped");
    let (last, status) = read_to_end(&mut feed).await;
    assert_eq!(
        (status.code(), status.message()),
        (Code::Aborted, "node must disconnect")
    );
    assert_eq!(last.len(), 1);
    assert_eq!(last[0].session_id, session_id);
    assert!(last[0].node.is_some() && !last[0].managers.is_empty());
    let (_, status) = read_to_end(&mut assignments).await;
    assert_eq!(status.code(), Code::Aborted);
    assert!(start.elapsed() <= seconds(1));
}

#[tokio::test(start_paused = true)]
async fn replacing_session_ends_its_streams() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let (old, mut session) = harness.register("n1").await;
    let mut assignments = harness.assignments("n1", &old).await.unwrap();
    next(&mut assignments).await;
    let (new, _feed) = harness.register("n1").await;
    for status in [
        read_to_end(&mut session).await.1,
        read_to_end(&mut assignments).await.1,
    ] {
        let invalid = (Code::InvalidArgument, "session invalid");
        assert_eq!((status.code(), status.message()), invalid);
    }
    assert_status(
        harness.heartbeat("n1", &old).await,
        Code::InvalidArgument,
        "session invalid",
    );
    assert_status(
        harness.assignments("n1", &old).await,
        Code::InvalidArgument,
        "session invalid",
    );
    harness.heartbeat("n1", &new).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn session_is_invalid_in_next_leadership_term() {
    let mut harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let (session_id, _feed) = harness.register("n1").await;
    harness.step_down().await;
    harness.lead().await;
    assert_status(
        harness.heartbeat("n1", &session_id).await,
        Code::InvalidArgument,
        "session invalid",
    );
    let mut feed = harness.session("n1", &session_id, None).await.unwrap();
    assert_ne!(next(&mut feed).await.session_id, session_id);
}

#[tokio::test(start_paused = true)]
async fn two_leadership_terms_cannot_run_at_once() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let (second, loaded) = harness.start_term();
    let error = second.task.await.unwrap().unwrap_err();
    assert_eq!(error.to_string(), "dispatcher is already running");
    assert!(loaded.await.is_err());
    harness.register("n1").await;
}

#[tokio::test(start_paused = true)]
async fn leadership_term_fails_without_cluster_object() {
    let harness = Harness::new(Settings::default(), ONE_NODE).await;
    harness.delete::<Cluster>(CLUSTER).await;
    let (running_term, loaded) = harness.start_term();
    let error = running_term.task.await.unwrap().unwrap_err();
    assert_eq!(error.to_string(), "cluster c1 not found");
    assert!(loaded.await.is_err());
}

#[tokio::test(start_paused = true)]
async fn aborted_leadership_term_ends_sessions() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    let (session_id, mut feed) = harness.register("n1").await;
    harness.running_term.as_ref().unwrap().task.abort();
    let (_, status) = read_to_end(&mut feed).await;
    assert_eq!(status.message(), "node must disconnect");
    assert_status(
        harness.heartbeat("n1", &session_id).await,
        Code::Aborted,
        "dispatcher is stopped",
    );
}

#[tokio::test(start_paused = true)]
async fn node_expires_after_abandoned_registration() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    harness.store.hold();
    let session = harness.session("n1", "", None);
    assert!(tokio::time::timeout(seconds(1), session).await.is_err());
    harness.store.release();
    tokio::time::sleep(seconds(1)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Ready);
    // Three heartbeat periods of 5 s, with 10% of jitter, take at most 16.5 s.
    tokio::time::sleep(seconds(17)).await;
    assert_eq!(harness.node_status("n1").0, NodeState::Down);
}

#[tokio::test(start_paused = true)]
async fn abandoned_registration_does_not_replace_newer_session() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    harness.store.proposer().refuse(Some(ProposeError::Busy));
    let abandoned = harness.session("n1", "", None);
    assert!(tokio::time::timeout(seconds(1), abandoned).await.is_err());
    // The abandoned registration and the new one are committed in the same write.
    let (session, ()) = tokio::join!(harness.session("n1", "", None), async {
        tokio::time::sleep(seconds(1)).await;
        harness.store.proposer().refuse(None);
    });
    let mut feed = session.unwrap();
    let session_id = next(&mut feed).await.session_id;
    assert!(is_idle(&mut feed, seconds(1)).await);
    harness.heartbeat("n1", &session_id).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn blocked_registration_times_out() {
    let harness = Harness::leading(Settings::default(), ONE_NODE).await;
    harness.store.hold();
    let start = Instant::now();
    let status = harness.session("n1", "", None).await.err().unwrap();
    assert_eq!(status.code(), Code::Unavailable);
    assert!(start.elapsed() <= seconds(5), "agents time out after 5 s");
    harness.store.release();
}

#[tokio::test(start_paused = true)]
async fn session_waits_for_a_new_leader_to_load() {
    let harness = Harness::new(Settings::default(), ONE_NODE).await;
    let start = Instant::now();
    let (session, _term) = tokio::join!(harness.session("n1", "", None), async {
        tokio::time::sleep(seconds(2)).await;
        harness.start_term()
    });
    assert!(start.elapsed() < millis(2500));
    let session_id = next(&mut session.unwrap()).await.session_id;
    harness.heartbeat("n1", &session_id).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn node_that_gets_no_turn_to_register_is_not_marked_down() {
    let nodes = [("n1", NodeState::Ready), ("silent", NodeState::Ready)];
    let harness = Harness::leading(Settings::default(), &nodes).await;
    let permits = Arc::clone(&harness.dispatcher.active().unwrap().registration_permits);
    let all_turns = permits.acquire_many(REGISTRATIONS_MAX as u32).await;
    for _ in 0..5 {
        let start = Instant::now();
        let status = harness.session("n1", "", None).await.err().unwrap();
        assert_eq!(status.code(), Code::Unavailable);
        assert!(start.elapsed() < seconds(5), "agents time out after 5 s");
        // The longest backoff of an agent.
        tokio::time::sleep(seconds(8)).await;
    }
    assert_eq!(harness.node_status("silent").0, NodeState::Down);
    assert_eq!(harness.node_status("n1").0, NodeState::Unknown);
    drop(all_turns);
    harness.register("n1").await;
}

mod counted {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn single_registration_is_written_promptly() {
        let harness = Harness::leading(without_rate_limit(), ONE_NODE).await;
        for _ in 0..scaled(1000) {
            let start = Instant::now();
            harness.register("n1").await;
            // Twice the maximum batching delay.
            assert!(start.elapsed() <= millis(200), "{:?}", start.elapsed());
            tokio::time::sleep(seconds(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_cluster_registers_after_leader_change() {
        let count = scaled(10_000);
        let ids: Vec<String> = (0..count).map(|number| format!("n{number}")).collect();
        let nodes: Vec<(&str, NodeState)> = ids
            .iter()
            .map(|id| (id.as_str(), NodeState::Ready))
            .collect();
        let mut harness = Harness::new(Settings::default(), &nodes).await;
        let start = Instant::now();
        harness.lead().await;
        let sessions = futures::future::join_all(ids.iter().map(|id| harness.register(id))).await;
        let reconnects = sessions
            .iter()
            .zip(&ids)
            .map(async |((session_id, _), id)| {
                harness.heartbeat(id, session_id).await.unwrap();
                let mut assignments = harness.assignments(id, session_id).await.unwrap();
                next(&mut assignments).await;
                assignments
            });
        let assignments = futures::future::join_all(reconnects).await;
        assert!(start.elapsed() <= seconds(15), "{:?}", start.elapsed());
        assert_eq!(assignments.len(), count);
        assert_eq!(harness.dispatcher.registered_count(), Some(count));
    }
}
