//! Tests of when the reaper runs a pass, and of which tasks it deletes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{BATCH_ENTRIES_MAX, BATCH_INTERVAL, Reaper, plan_slot};
use crate::api::task::{FAILED, REJECTED, RUNNING, SHUTDOWN};
use crate::api::types::{Service, Task, TaskState, TaskStatus};
use crate::services::leader::reconcile::{Now, Reconciler};
use crate::services::testutil::objects;
use crate::storage::testutil::TestStore;
use crate::storage::{Action, Change, EventBatch, StoreError, StoreObject, Tx};

fn create_event(task: Task) -> EventBatch {
    EventBatch {
        index: 1,
        changes: vec![Arc::new(Change {
            action: Action::Create,
            object: Task::into_any(Arc::new(task)),
            old: None,
        })],
    }
}

fn at(start: Instant, elapsed: Duration) -> Now {
    Now {
        instant: start + elapsed,
        ..Now::system()
    }
}

fn task(slot: u64, observed: i32, desired: i32) -> Task {
    Task {
        id: format!("task{slot}"),
        service_id: "web".to_owned(),
        slot,
        desired_state: desired,
        status: Some(TaskStatus {
            state: observed,
            ..TaskStatus::default()
        }),
        ..Task::default()
    }
}

#[test]
fn events_are_batched_for_one_interval() {
    let start = Instant::now();
    let mut reaper = Reaper::default();
    assert_eq!(reaper.next_due(), None);
    reaper.observe(
        &create_event(task(1, RUNNING, RUNNING)),
        at(start, Duration::ZERO),
    );
    // Later events do not postpone the pass.
    let later = at(start, Duration::from_millis(100));
    reaper.observe(&create_event(task(2, RUNNING, RUNNING)), later);
    assert_eq!(reaper.next_due(), Some(start + BATCH_INTERVAL));
    assert!(reaper.plan(later).is_none());
    let pass = reaper
        .plan(at(start, BATCH_INTERVAL))
        .expect("a pass is due");
    assert_eq!(pass.work.slots.len(), 2);
    assert_eq!(reaper.next_due(), None);
}

#[test]
fn exceeding_the_batch_limit_starts_a_pass_immediately() {
    let start = Instant::now();
    let mut reaper = Reaper::default();
    for slot in 0..BATCH_ENTRIES_MAX {
        reaper.observe(
            &create_event(task(slot as u64, RUNNING, RUNNING)),
            at(start, Duration::ZERO),
        );
    }
    assert_eq!(reaper.next_due(), Some(start + BATCH_INTERVAL));
    let now = at(start, Duration::from_millis(1));
    // One more slot exceeds the limit.
    reaper.observe(&create_event(task(9999, RUNNING, RUNNING)), now);
    assert_eq!(reaper.next_due(), Some(now.instant));
    let pass = reaper.plan(now).expect("a pass is due");
    assert_eq!(pass.work.slots.len(), BATCH_ENTRIES_MAX + 1);
    assert_eq!(reaper.next_due(), None);
}

#[tokio::test]
async fn zero_history_limit_deletes_exactly_the_finished_tasks() {
    let states = [
        TaskState::New,
        TaskState::Pending,
        TaskState::Assigned,
        TaskState::Accepted,
        TaskState::Preparing,
        TaskState::Ready,
        TaskState::Starting,
        TaskState::Running,
        TaskState::Complete,
        TaskState::Shutdown,
        TaskState::Failed,
        TaskState::Rejected,
    ];
    for desired in [RUNNING, SHUTDOWN] {
        for state in states {
            let store = TestStore::new();
            let service: Service = objects::service("web");
            let stored: Result<(), StoreError> = store
                .update(|tx: &mut Tx| {
                    tx.create(service)?;
                    tx.create(task(1, state as i32, desired)).map(|_| ())
                })
                .await;
            stored.expect("create the service and task");
            // The history limit is 0 until the cluster object is loaded.
            let mut reaper = Reaper::default();
            let now = Now::system();
            reaper.observe(&create_event(task(1, state as i32, desired)), now);
            let work = reaper
                .plan(at(now.instant, BATCH_INTERVAL))
                .expect("a pass is due");
            let result = Reaper::perform(store.store(), work)
                .await
                .expect("the pass succeeds");
            assert!(result.overlapping_slots.is_empty());

            let ended = state as i32 > RUNNING;
            let never_runs = desired == SHUTDOWN && (state as i32) < TaskState::Assigned as i32;
            let stored_task = store
                .view(|view| view.get::<Task>("task1"))
                .expect("read the task");
            assert_eq!(
                stored_task.is_none(),
                ended || never_runs,
                "{state:?}, desired {desired}"
            );
        }
    }
}

#[test]
fn repeated_rejections_are_deleted_before_tasks_that_ran() {
    let tasks = [(1, FAILED), (2, REJECTED), (3, REJECTED)].map(|(number, state)| {
        let mut task = task(number, state, SHUTDOWN);
        let status = task.status.get_or_insert_default();
        status.timestamp.get_or_insert_default().seconds = number as i64;
        Arc::new(task)
    });
    let plan = plan_slot(tasks.to_vec(), /* limit */ 2, |_| false);
    assert_eq!(plan.to_delete, ["task2"]);
}
