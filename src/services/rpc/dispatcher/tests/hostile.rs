//! Tests of the bounds on the size and rate of what a node stores.

use prost::Message as _;

use super::settings::{NODE_CHANGES_MAX, STATUS_REWRITES_MAX, WRITE_PERIOD};
use super::*;
use crate::services::model::node_limits::NAME_BYTES_MAX;
use crate::services::model::node_limits::tests::{
    DESCRIPTION_BYTES_MAX, STATUS_BYTES_MAX, huge_description, huge_status,
};

const NODES: &[(&str, NodeState)] = &[("n1", NodeState::Unknown), ("n2", NodeState::Unknown)];

fn report(task_id: &str, status: TaskStatus) -> TaskStatusUpdate {
    TaskStatusUpdate {
        task_id: task_id.into(),
        status: Some(status),
    }
}

/// Returns a report of the state RUNNING with `message`.
fn running(task_id: &str, message: &str) -> TaskStatusUpdate {
    let mut update = update(task_id, TaskState::Running);
    update.status.as_mut().unwrap().message = message.into();
    update
}

async fn report_and_flush(
    harness: &Harness,
    node_id: &str,
    session_id: &str,
    updates: Vec<TaskStatusUpdate>,
) {
    harness.report(node_id, session_id, updates).await.unwrap();
    tokio::time::sleep(millis(250)).await;
}

#[tokio::test(start_paused = true)]
async fn oversized_reports_are_truncated_and_keep_the_node_in_service() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    harness.create(task("t1", "n1", TaskState::Assigned)).await;
    let description = Some(huge_description((1000, 200)));
    let mut feed = harness.session("n1", "", description).await.unwrap();
    let session_id = next(&mut feed).await.session_id;
    let node = harness.get::<Node>("n1");
    assert_eq!(node.status().state(), NodeState::Ready);
    assert_eq!(node.description().hostname.len(), NAME_BYTES_MAX);
    assert!(node.description().encoded_len() <= DESCRIPTION_BYTES_MAX);

    let updates = vec![report("t1", huge_status((10, 240_000)))];
    report_and_flush(&harness, "n1", &session_id, updates).await;
    assert_eq!(harness.task_state("t1"), TaskState::Running);
    assert!(harness.get::<Task>("t1").status().encoded_len() <= STATUS_BYTES_MAX);
}

#[tokio::test(start_paused = true)]
async fn resuming_with_new_descriptions_is_rate_limited() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    let (session_id, _feed) = harness.register("n1").await;
    let before = harness.log_entry_count();
    for attempt in 0..3 * NODE_CHANGES_MAX {
        let description = description_of(&format!("host{attempt}"));
        if let Err(status) = harness.session("n1", &session_id, description).await {
            assert_eq!(status.code(), Code::Unavailable);
        }
        // Resuming without a change is always possible.
        harness.session("n1", &session_id, None).await.unwrap();
        tokio::time::sleep(millis(100)).await;
    }
    // The first registration counts too.
    assert_eq!(harness.log_entry_count() - before, NODE_CHANGES_MAX - 1);
    for _ in 0..WRITE_PERIOD.as_secs() {
        harness.heartbeat("n1", &session_id).await.unwrap();
        tokio::time::sleep(seconds(1)).await;
    }
    let resumed = harness
        .session("n1", &session_id, description_of("later"))
        .await;
    assert_eq!(next(&mut resumed.unwrap()).await.session_id, session_id);
}

#[tokio::test(start_paused = true)]
async fn revisions_are_rate_limited_but_new_states_are_not() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    harness.create(task("t1", "n1", TaskState::Running)).await;
    harness.create(task("t2", "n2", TaskState::Running)).await;
    let (first, _feed) = harness.register("n1").await;
    let (second, _feed) = harness.register("n2").await;
    let message = |id| harness.get::<Task>(id).status().message.clone();

    let flood = (1..=3 * STATUS_REWRITES_MAX).map(|number| running("t1", &number.to_string()));
    report_and_flush(&harness, "n1", &first, flood.collect()).await;
    assert_eq!(message("t1"), STATUS_REWRITES_MAX.to_string());
    let flood = (1..100).map(|number| running("t1", &number.to_string()));
    let completion = [update("t1", TaskState::Complete)];
    report_and_flush(&harness, "n1", &first, flood.chain(completion).collect()).await;
    assert_eq!(harness.task_state("t1"), TaskState::Complete);
    report_and_flush(&harness, "n2", &second, vec![running("t2", "other")]).await;
    assert_eq!(message("t2"), "other");
}

/// The Engine starts its tasks, reports them again to a new leader, and revises all after a restart.
#[tokio::test(start_paused = true)]
async fn engine_with_a_thousand_tasks_loses_no_report() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    let ids: Vec<String> = (0..1000).map(|number| format!("t{number}")).collect();
    let create = |tx: &mut crate::storage::Tx| {
        let mut tasks = ids.iter().map(|id| task(id, "n1", TaskState::Assigned));
        tasks.try_for_each(|task| tx.create(task).map(drop))
    };
    harness.store.update(create).await.unwrap();
    let (session_id, _feed) = harness.register("n1").await;
    for message in ["started", "started", "started", "restored"] {
        let updates = ids.iter().map(|id| running(id, message)).collect();
        report_and_flush(&harness, "n1", &session_id, updates).await;
        let is_stored = |id: &String| harness.get::<Task>(id).status().message == message;
        assert!(ids.iter().all(is_stored), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_cannot_report_a_task_before_it_is_assigned() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    harness.create(task("t1", "n1", TaskState::New)).await;
    let (session_id, _feed) = harness.register("n1").await;
    report_and_flush(&harness, "n1", &session_id, vec![running("t1", "")]).await;
    assert_eq!(harness.task_state("t1"), TaskState::New);
}

/// The input is decoded both as a registration and as a status report for a new task `t1`.
#[test]
fn fuzz_grpc_dispatcher() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().start_paused(true).build().unwrap();
    let harness = runtime.block_on(Harness::leading(without_rate_limit(), NODES));
    let mut description = huge_description((2, 8));
    description.hostname = "host".into();
    let registration = SessionRequest {
        description: Some(description),
        ..Default::default()
    };
    let reports = UpdateTaskStatusRequest {
        updates: vec![report("t1", huge_status((2, 8)))],
        ..Default::default()
    };
    let seeds = vec![registration.encode_to_vec(), reports.encode_to_vec()];
    crate::testutil::fuzz::run("grpc_dispatcher", seeds, move |input| {
        let description = SessionRequest::decode(input)
            .unwrap_or_default()
            .description;
        let updates = UpdateTaskStatusRequest::decode(input)
            .unwrap_or_default()
            .updates;
        runtime.block_on(async {
            harness.create(task("t1", "n1", TaskState::Running)).await;
            let mut feed = harness.session("n1", "", description).await.unwrap();
            let session_id = next(&mut feed).await.session_id;
            let _ = harness.report("n1", &session_id, updates).await;
            tokio::time::sleep(millis(250)).await;
            assert!(harness.get::<Node>("n1").description().encoded_len() <= DESCRIPTION_BYTES_MAX);
            assert!(harness.get::<Task>("t1").status().encoded_len() <= STATUS_BYTES_MAX);
            harness.delete::<Task>("t1").await;
        });
    });
}

#[tokio::test(start_paused = true)]
async fn repeated_reports_do_not_count_as_revisions() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    harness.create(task("t1", "n1", TaskState::Assigned)).await;
    let (session_id, _feed) = harness.register("n1").await;
    for (message, count) in [
        ("started", 1),
        ("started", STATUS_REWRITES_MAX),
        ("revised", 1),
    ] {
        let updates = vec![running("t1", message); count];
        report_and_flush(&harness, "n1", &session_id, updates).await;
        assert_eq!(harness.get::<Task>("t1").status().message, message);
    }
}
