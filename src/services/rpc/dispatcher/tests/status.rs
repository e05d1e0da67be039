//! Tests of task status reports: validation, batching and backpressure.

use super::*;
use crate::api::types::UpdateVolumeStatusRequest;
use crate::services::model::node_limits::ERROR_BYTES_MAX;
use crate::storage::ProposeError;

const NODES: &[(&str, NodeState)] = &[("n1", NodeState::Unknown), ("n2", NodeState::Unknown)];

/// Sleeps for longer than the writer's maximum batching delay.
async fn wait_for_flush() {
    tokio::time::sleep(millis(250)).await;
}

#[tokio::test(start_paused = true)]
async fn valid_reports_are_written_and_others_skipped() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    for id in ["t1", "t2"] {
        harness.create(task(id, "n1", TaskState::Assigned)).await;
    }
    harness
        .create(task("foreign", "n2", TaskState::Assigned))
        .await;
    let (session_id, _feed) = harness.register("n1").await;
    let without_status = TaskStatusUpdate {
        task_id: "t1".to_owned(),
        status: None,
    };
    let updates = vec![
        update("t1", TaskState::Running),
        update("t2", TaskState::Starting),
        update("no such task", TaskState::Running),
        without_status,
    ];
    harness.report("n1", &session_id, updates).await.unwrap();
    wait_for_flush().await;
    for (id, state) in [("t1", TaskState::Running), ("t2", TaskState::Starting)] {
        let status = harness.get::<Task>(id).status.clone().unwrap();
        assert_eq!(status.state(), state);
        assert_eq!(
            (status.message.as_str(), status.applied_by.as_str()),
            ("reported", LEADER)
        );
        assert!(status.applied_at.is_some());
    }

    // A task of another node fails the whole request.
    let updates = vec![
        update("t1", TaskState::Failed),
        update("foreign", TaskState::Running),
    ];
    assert_status(
        harness.report("n1", &session_id, updates).await,
        Code::PermissionDenied,
        "cannot update a task not assigned this node",
    );
    wait_for_flush().await;
    assert_eq!(harness.task_state("t1"), TaskState::Running);
    assert_eq!(harness.task_state("foreign"), TaskState::Assigned);

    // States never decrease.
    harness
        .report("n1", &session_id, vec![update("t1", TaskState::Shutdown)])
        .await
        .unwrap();
    wait_for_flush().await;
    harness
        .report("n1", &session_id, vec![update("t1", TaskState::Running)])
        .await
        .unwrap();
    wait_for_flush().await;
    assert_eq!(harness.task_state("t1"), TaskState::Shutdown);
}

#[tokio::test(start_paused = true)]
async fn repeated_reports_cost_no_write() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    let ids: Vec<String> = (0..1000).map(|number| format!("t{number}")).collect();
    let created = harness.store.update(|tx| {
        ids.iter()
            .try_for_each(|id| tx.create(task(id, "n1", TaskState::Assigned)).map(drop))
    });
    created
        .await
        .unwrap_or_else(|error: StoreError| panic!("{error}"));
    let (session_id, _feed) = harness.register("n1").await;
    let updates: Vec<_> = ids
        .iter()
        .map(|id| update(id, TaskState::Running))
        .collect();
    let before = harness.log_entry_count();
    harness
        .report("n1", &session_id, updates.clone())
        .await
        .unwrap();
    wait_for_flush().await;
    let entries = harness.log_entry_count() - before;
    assert!(
        (5..=6).contains(&entries),
        "1000 changes took {entries} log entries, at up to 200 per entry"
    );
    harness.report("n1", &session_id, updates).await.unwrap();
    wait_for_flush().await;
    assert_eq!(harness.log_entry_count() - before, entries);
    assert_eq!(harness.dispatcher.counters().task_reports.get(), 2000);
}

#[tokio::test(start_paused = true)]
async fn reports_need_the_current_session() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    harness.register("n1").await;
    let report = harness.report("n1", "x", vec![]).await;
    assert_status(report, Code::InvalidArgument, "session invalid");
    let request = UpdateVolumeStatusRequest::default();
    let report = harness
        .dispatcher
        .update_volume_status(request_from("n1", request))
        .await;
    assert_status(report, Code::InvalidArgument, "session invalid");
}

#[tokio::test(start_paused = true)]
async fn malformed_reports_are_rejected() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    harness.create(task("t1", "n1", TaskState::Assigned)).await;
    let (session_id, _feed) = harness.register("n1").await;
    let mut invalid = update("t1", TaskState::Running);
    // No `TaskState` has this number.
    invalid.status.as_mut().unwrap().state = 513;
    let updates = vec![update("t1", TaskState::Running), invalid];
    assert_status(
        harness.report("n1", &session_id, updates).await,
        Code::InvalidArgument,
        "status of task t1 has unknown state 513",
    );
    wait_for_flush().await;
    assert_eq!(harness.task_state("t1"), TaskState::Assigned);
}

#[tokio::test(start_paused = true)]
async fn long_error_is_truncated() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    harness.create(task("t1", "n1", TaskState::Assigned)).await;
    let (session_id, _feed) = harness.register("n1").await;
    let mut verbose = update("t1", TaskState::Rejected);
    let reason = format!("x{}", "é".repeat(ERROR_BYTES_MAX));
    verbose.status.as_mut().unwrap().err = reason.clone();
    harness
        .report("n1", &session_id, vec![verbose])
        .await
        .unwrap();
    wait_for_flush().await;
    let status = harness.get::<Task>("t1").status.clone().unwrap();
    assert_eq!(status.state(), TaskState::Rejected);
    // The limit falls inside a two-byte character, which is dropped whole.
    assert_eq!(status.err.len(), ERROR_BYTES_MAX - 1);
    assert!(reason.starts_with(&status.err));
}

#[tokio::test(start_paused = true)]
async fn full_queue_blocks_reporters() {
    let settings = Settings {
        queued_reports_max: 2,
        ..Default::default()
    };
    let harness = Harness::leading(settings, NODES).await;
    for id in ["t1", "t2", "t3", "t4", "t5"] {
        harness.create(task(id, "n1", TaskState::Assigned)).await;
    }
    let (session_id, _feed) = harness.register("n1").await;
    let report = |ids: &[&str]| {
        let updates = ids
            .iter()
            .map(|id| update(id, TaskState::Running))
            .collect();
        harness.report("n1", &session_id, updates)
    };
    harness.store.hold();
    report(&["t1"]).await.unwrap();
    // Let the writer take t1 and block on the held store. Then t2 and t3 fill the queue.
    tokio::time::sleep(millis(150)).await;
    report(&["t2", "t3"]).await.unwrap();
    // The next report fails after waiting for `AGENT_TIMEOUT`.
    let start = Instant::now();
    let status = report(&["t4"]).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(start.elapsed(), seconds(5));

    let (late, ()) = tokio::join!(report(&["t5"]), async {
        tokio::time::sleep(seconds(1)).await;
        harness.store.release();
    });
    late.unwrap();
    wait_for_flush().await;
    for (id, state) in [
        ("t1", TaskState::Running),
        ("t2", TaskState::Running),
        ("t3", TaskState::Running),
        ("t4", TaskState::Assigned),
        ("t5", TaskState::Running),
    ] {
        assert_eq!(harness.task_state(id), state, "{id}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_write_is_retried() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    let (session_id, _feed) = harness.register("n1").await;
    for (id, error) in [
        ("t1", ProposeError::Dropped),
        ("t2", ProposeError::DiskFull("no space".to_owned())),
    ] {
        harness.create(task(id, "n1", TaskState::Assigned)).await;
        harness.store.proposer().refuse(Some(error));
        harness
            .report("n1", &session_id, vec![update(id, TaskState::Running)])
            .await
            .unwrap();
        wait_for_flush().await;
        // A later report of a lower state must not replace the one that awaits the retry.
        harness
            .report("n1", &session_id, vec![update(id, TaskState::Starting)])
            .await
            .unwrap();
        tokio::time::sleep(seconds(3)).await;
        harness.store.proposer().refuse(None);
        tokio::time::sleep(seconds(1)).await;
        assert_eq!(harness.task_state(id), TaskState::Running);
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_task_does_not_block_others() {
    let harness = Harness::leading(Settings::default(), NODES).await;
    let mut large = task("large", "n1", TaskState::Assigned);
    large.annotations.get_or_insert_default().name = "x".repeat(1_570_000);
    harness.create(large).await;
    for id in ["t1", "t2"] {
        harness.create(task(id, "n1", TaskState::Assigned)).await;
    }
    let (session_id, _feed) = harness.register("n1").await;
    // The status is valid on its own, but takes the task beyond the 1.5 MiB of a log entry.
    let mut oversized = update("large", TaskState::Running);
    oversized.status.as_mut().unwrap().err = "x".repeat(ERROR_BYTES_MAX);
    let updates = vec![
        update("t1", TaskState::Running),
        oversized,
        update("t2", TaskState::Running),
    ];
    harness.report("n1", &session_id, updates).await.unwrap();
    wait_for_flush().await;
    assert_eq!(harness.task_state("t1"), TaskState::Running);
    assert_eq!(harness.task_state("t2"), TaskState::Running);
    assert_eq!(harness.task_state("large"), TaskState::Assigned);
}
