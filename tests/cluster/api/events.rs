//! `docker events` on a manager that catches up from a snapshot.

use std::collections::BTreeSet;

use axum::body::Body;
use http_body_util::BodyExt as _;
use serde_json::Value;
use swarm_manager::api::time;
use tokio::task::block_in_place;

use crate::harness::group::Group;
use crate::harness::members::{create_config, wait_compacted};
use crate::harness::network::Link;
use crate::harness::registers::docker_request;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, eventually};

const CONFIGS: &str = "filters=%7B%22type%22:%5B%22config%22%5D%7D";

async fn open_events(node: &Swarmd, query: &str) -> Body {
    let (socket, uri) = (node.docker_api_socket(), format!("/events?{query}"));
    let response = eventually("the Docker API answers", || async {
        let response = docker_request(&socket, "GET", &uri, None).await;
        response.map_err(|error| error.to_string())
    })
    .await;
    Body::new(response.into_body())
}

async fn assert_fails(events: Body) {
    let end = tokio::time::timeout(TIMEOUT, events.collect()).await;
    assert!(end.expect("the stream stays open").is_err());
}

/// Creates configs until the logs of both `managers` lack the first, and returns their events.
async fn outrun_log(group: &Group, managers: [usize; 2]) -> BTreeSet<String> {
    let missed_index = group.wait_status(managers[0]).await.commit_index;
    let mut expected = BTreeSet::new();
    for manager in managers {
        while group.wait_status(manager).await.first_index <= missed_index {
            assert!(expected.len() < 900, "the log is not compacted");
            let name = format!("new{}", expected.len());
            create_config(&group.nodes[managers[0]], &name).await;
            expected.insert(format!("create {name}"));
        }
    }
    expected
}

/// Lets a follower fall behind a snapshot, while it is stopped or only cut off.
async fn assert_differences_are_reported(is_restarted: bool) {
    let mut group = Group::start_with_docker_api(3).await;
    group.nodes[0].compact_often().await;
    for name in ["kept", "gone"] {
        create_config(&group.nodes[0], name).await;
    }
    let leader = group.wait_converged().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);

    group.network().set_links_of(follower, Link::Cut);
    if is_restarted {
        group.nodes[follower].kill();
    }
    let since = time::now();
    block_in_place(|| group.nodes[leader].ctl(&["config", "rm", "gone"]));
    let mut expected = outrun_log(&group, [leader, other]).await;
    expected.insert("remove gone".to_owned());
    if is_restarted {
        group.nodes[follower].spawn();
    }

    let early = open_events(&group.nodes[follower], CONFIGS).await;
    group.network().heal();
    assert_fails(early).await;

    // A last config marks the end of the events.
    create_config(&group.nodes[leader], "last").await;
    expected.insert("create last".to_owned());
    let query = format!("since={}.{:09}&{CONFIGS}", since.seconds, since.nanos);
    let mut events = open_events(&group.nodes[follower], &query).await;
    let mut seen = BTreeSet::new();
    while !seen.contains("create last") {
        let frame = tokio::time::timeout(TIMEOUT, events.frame()).await;
        let frame = frame.expect("an event is missing").unwrap().unwrap();
        for event in serde_json::Deserializer::from_slice(frame.data_ref().unwrap()).into_iter() {
            let event: Value = event.unwrap();
            let text = format!(
                "{} {}",
                event["Action"], event["Actor"]["Attributes"]["name"]
            );
            assert!(seen.insert(text.replace('"', "")), "{text} is repeated");
        }
    }
    assert_eq!(seen, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_that_was_cut_off_reports_the_differences() {
    assert_differences_are_reported(/* is_restarted */ false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_that_was_stopped_reports_the_differences() {
    assert_differences_are_reported(/* is_restarted */ true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn manager_that_replaces_another_ends_the_streams_that_would_miss_changes() {
    let group = Group::start_with_docker_api(1).await;
    group.nodes[0].compact_often().await;
    outrun_log(&group, [0, 0]).await;
    block_in_place(|| wait_compacted(&group.nodes[0]));

    let mut joiner = group.prepare();
    let (address, token) = (
        group.address(&group.nodes[0]),
        group.nodes[0].token("manager"),
    );
    let flags = ["--join-addr", &address, "--join-token", &token];
    joiner.flags.extend(flags.map(str::to_string));
    joiner.hold_at("join::Snapshot");
    joiner.spawn();

    let early = open_events(&joiner, CONFIGS).await;
    joiner.release();
    assert_fails(early).await;
}
