//! The grace of an Engine whose manager has failed, alone or with their host.

use std::ops::Range;

use super::local_path::{Host, connect, paired, paired_with};
use super::*;
use crate::api::labels::HEARTBEAT_GRACE_LABEL;
use crate::services::testutil::group::FakeGroup;

/// Asserts that `e2` is marked down within `expected` seconds from now.
async fn assert_down_after(harness: &Harness, expected: Range<u64>) {
    tokio::time::sleep(seconds(expected.start)).await;
    assert_ne!(harness.node_status("e2").0, NodeState::Down, "{expected:?}");
    tokio::time::sleep(seconds(expected.end - expected.start)).await;
    assert_eq!(harness.node_status("e2").0, NodeState::Down, "{expected:?}");
}

#[tokio::test(start_paused = true)]
async fn new_leader_waits_less_only_for_a_dead_host() {
    let harness = paired(Host::Silent, false).await;
    assert_down_after(&harness, 13..14).await;
    assert_eq!(harness.node_status("worker").0, NodeState::Unknown);

    assert_down_after(&paired(Host::Refuses, false).await, 10..11).await;
    assert_down_after(&paired(Host::Answers, false).await, 27..34).await;
}

#[tokio::test(start_paused = true)]
async fn slow_first_commit_does_not_shorten_the_wait() {
    let mut harness = paired(Host::Silent, false).await;
    connect(&harness, "10.0.0.2", None).await;
    harness.step_down().await;
    harness.store.hold();
    let (_term, mut serving) = harness.start_term();
    tokio::time::sleep(seconds(4)).await;
    assert!(serving.try_recv().is_err());
    harness.store.release();
    serving.await.unwrap();
    assert_down_after(&harness, 13..14).await;
}

#[tokio::test(start_paused = true)]
async fn engine_of_a_follower_has_time_to_reconnect_unless_its_host_is_dead() {
    // Three periods, and then the probe or `RECONNECT_TIME`.
    for (host, expected) in [
        (Host::Refuses, 13..18),
        (Host::Silent, 16..21),
        (Host::Answers, 33..37),
    ] {
        let harness = paired(host, false).await;
        let _manager = harness.register("m2").await;
        connect(&harness, "127.0.0.1", Some("m2")).await;
        assert_down_after(&harness, expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn engine_that_registers_during_the_probe_stays_ready() {
    let harness = paired(Host::Silent, false).await;
    tokio::time::sleep(seconds(12)).await;
    connect(&harness, "10.0.0.2", None).await;
    tokio::time::sleep(seconds(5)).await;
    assert_eq!(harness.node_status("e2").0, NodeState::Ready);
}

#[tokio::test(start_paused = true)]
async fn host_of_a_manager_that_sends_heartbeats_is_not_silent() {
    let harness = paired(Host::Silent, false).await;
    let (session_id, _feed) = harness.register("m2").await;
    for _ in 0..5 {
        tokio::time::sleep(seconds(5)).await;
        harness.heartbeat("m2", &session_id).await.unwrap();
    }
    assert_eq!(harness.node_status("e2").0, NodeState::Unknown);
}

#[tokio::test(start_paused = true)]
async fn grace_label_applies_to_a_silent_host() {
    let harness = paired(Host::Silent, false).await;
    let label = |node: &mut Node| {
        let spec = node.spec.get_or_insert_default();
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        labels.insert(HEARTBEAT_GRACE_LABEL.to_owned(), "1m".to_owned());
    };
    harness.change("e2", label).await;
    assert_down_after(&harness, 87..94).await;
}

#[tokio::test(start_paused = true)]
async fn engine_that_waits_for_an_unlock_keeps_its_grace_on_a_host_that_seems_dead() {
    for host in [Host::Silent, Host::Refuses] {
        let harness = paired(host, true).await;
        connect(&harness, "10.0.0.2", None).await;
        assert_down_after(&harness, 145..154).await;
    }
}

#[tokio::test(start_paused = true)]
async fn longer_period_applies_to_a_silent_host() {
    let mut harness = paired(Host::Silent, false).await;
    harness.step_down().await;
    let slow = |cluster: &mut Cluster| {
        cluster.spec.get_or_insert_default().dispatcher = Some(DispatcherConfig {
            heartbeat_period: Some(crate::api::time::from_std(seconds(60))),
        });
    };
    harness.change(CLUSTER, slow).await;
    harness.lead().await;
    assert_down_after(&harness, 123..130).await;
}

fn begin_cold_start(harness: &Harness) {
    let cold_start = &harness.dispatcher.settings.cold_start;
    cold_start.begin(tokio::time::Instant::now(), harness.store.applied());
}

#[tokio::test(start_paused = true)]
async fn cold_start_gives_every_host_two_minutes_to_boot() {
    for host in [Host::Silent, Host::Refuses, Host::Answers] {
        let mut harness = paired(host, false).await;
        begin_cold_start(&harness);
        tokio::time::sleep(seconds(60)).await;
        assert_eq!(harness.node_status("e2").0, NodeState::Unknown);
        harness.step_down().await;
        harness.lead().await;
        assert_down_after(&harness, 59..61).await;
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_has_registered_since_a_cold_start_has_the_ordinary_deadlines() {
    for (has_new_leader, expected) in [(false, 13..17), (true, 13..14)] {
        let mut harness = paired(Host::Silent, false).await;
        begin_cold_start(&harness);
        let _worker = harness.register("worker").await;
        connect(&harness, "10.0.0.2", None).await;
        if has_new_leader {
            harness.step_down().await;
            harness.lead().await;
        }
        assert_down_after(&harness, expected).await;
        assert_eq!(harness.node_status("m2").0, NodeState::Unknown);
    }
}

#[tokio::test(start_paused = true)]
async fn forced_recovery_waits_for_workers_but_not_for_the_hosts_of_lost_managers() {
    let mut settings = without_rate_limit();
    settings.cold_start = ColdStart::after_recovery(vec!["m2".to_owned()]);
    let harness = paired_with(settings, Host::Silent, false).await;
    harness
        .managers
        .send_modify(|managers| managers.truncate(1));
    begin_cold_start(&harness);
    assert_down_after(&harness, 26..34).await;
    assert_eq!(harness.node_status("m2").0, NodeState::Down);
    tokio::time::sleep(seconds(85)).await;
    assert_eq!(harness.node_status("worker").0, NodeState::Unknown);
    tokio::time::sleep(seconds(2)).await;
    assert_eq!(harness.node_status("worker").0, NodeState::Down);
}

#[tokio::test(start_paused = true)]
async fn leader_that_its_followers_cannot_reach_marks_no_node_down() {
    use crate::api::admin::{CapabilitiesResponse, RaftHealth};

    let report = CapabilitiesResponse {
        health: Some(RaftHealth {
            unreachable_voters: vec![1],
            ..RaftHealth::default()
        }),
        ..CapabilitiesResponse::default()
    };
    let group = FakeGroup::of(&[true; 3]);
    for follower in &mut group.members.lock().as_mut().unwrap()[1..] {
        follower.capabilities = Some(report.clone().into());
    }

    let mut settings = without_rate_limit();
    settings.group = Some(group);
    let harness = paired_with(settings, Host::Silent, false).await;
    let _worker = harness.register("worker").await;
    tokio::time::sleep(seconds(60)).await;
    assert_eq!(harness.node_status("worker").0, NodeState::Ready);
}

#[tokio::test(start_paused = true)]
async fn leader_that_is_cut_off_marks_no_node_down() {
    let group = FakeGroup::of(&[true, false, false]);
    let mut settings = without_rate_limit();
    settings.group = Some(group.clone());
    let harness = paired_with(settings, Host::Silent, false).await;
    let _worker = harness.register("worker").await;
    tokio::time::sleep(seconds(24)).await;
    assert_eq!(harness.node_status("e2").0, NodeState::Unknown);
    group.put_member(3, "10.0.0.3:2377", true);
    tokio::time::sleep(seconds(15)).await;
    assert_eq!(harness.node_status("worker").0, NodeState::Ready);
    tokio::time::sleep(seconds(20)).await;
    assert_eq!(harness.node_status("worker").0, NodeState::Down);
}
