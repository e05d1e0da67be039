//! Commits of scheduling decisions that race with other changes to the store.

use std::sync::Arc;

use tokio::time::Instant;

use super::{node, state, task};
use crate::api::task::{ASSIGNED, PENDING, SHUTDOWN, observed_state};
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Task};
use crate::services::controllers::scheduler::commit::{self, CommitResult};
use crate::services::controllers::scheduler::state::State;
use crate::services::controllers::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::leader::reconcile::{Now, Reconciler as _};
use crate::services::testutil::objects;
use crate::storage::testutil::TestStore;
use crate::storage::{Interest, StoreError, StoreObject, Table, Tx};

async fn upsert<T: StoreObject>(store: &TestStore, object: T) {
    let result: Result<_, StoreError> = store
        .update(|tx: &mut Tx| {
            let Some(stored) = tx.get::<T>(object.id())? else {
                return tx.create(object);
            };
            let mut object = object;
            *object.meta_mut() = stored.meta().cloned();
            tx.overwrite(object)
        })
        .await;
    result.expect("write");
}

async fn schedule_and_commit(
    store: &TestStore,
    state: &mut State,
) -> Vec<(Arc<str>, CommitResult)> {
    let now = Now::system();
    let (decisions, _) = state.pass(now.instant);
    let results = commit::write(store.store(), decisions, now.wall).await;
    results.expect("commit")
}

fn undo_rejected(state: &mut State, results: Vec<(Arc<str>, CommitResult)>) {
    for (id, result) in results {
        if let CommitResult::Rejected(task) = result {
            state.undo_decision(&id, task.as_deref(), Instant::now());
        }
    }
}

fn stored(store: &TestStore, id: &str) -> Arc<Task> {
    store
        .view(|view| view.get::<Task>(id))
        .expect("read")
        .expect("task")
}

/// Creates node `n1` with 4 CPUs and a pending task `t` that reserves 1 CPU, in both the store and
/// the scheduler's `State`.
async fn one_node_and_task() -> (TestStore, State) {
    let store = TestStore::new();
    upsert(&store, node("n1", 4, &[])).await;
    upsert(&store, objects::service("web")).await;
    upsert(&store, task("t", "web", 1, &[])).await;
    let state = state(vec![node("n1", 4, &[])], vec![task("t", "web", 1, &[])]);
    (store, state)
}

#[tokio::test]
async fn concurrently_changed_task_is_assigned_once() {
    let (store, mut state) = one_node_and_task().await;
    let mut events = store.watch(&[Interest::Table(Table::Task)]);
    let mut changed = Task::clone(&stored(&store, "t"));
    changed.status.as_mut().unwrap().message = "changed".to_owned();
    upsert(&store, changed).await;

    let results = schedule_and_commit(&store, &mut state).await;
    undo_rejected(&mut state, results);
    while let Some(batch) = events.try_recv().expect("events") {
        for change in &batch.changes {
            state.observe(change, Instant::now());
        }
    }
    assert_eq!(stored(&store, "t").node_id, "n1");
    assert!(state.pass(Instant::now()).0.is_empty());
    let counts = state.nodes.counts();
    assert!(
        counts.contains(&"service web on Some(\"n1\"): 1".to_owned()),
        "{counts:?}"
    );
}

#[tokio::test]
async fn decision_for_drained_node_is_rejected() {
    let (store, mut state) = one_node_and_task().await;
    let mut drained = node("n1", 4, &[]);
    drained.spec.get_or_insert_default().availability = Availability::Drain as i32;
    upsert(&store, drained.clone()).await;

    let results = schedule_and_commit(&store, &mut state).await;
    assert!(matches!(results[0].1, CommitResult::Rejected(Some(_))));
    undo_rejected(&mut state, results);
    assert_eq!(observed_state(&stored(&store, "t")), PENDING);
    assert!(
        state.debounce.due().is_some(),
        "the task must be retried without waiting for another event"
    );

    // Once the scheduler sees the drain, it writes the reason to the task's status. It places the
    // task when the node is active again.
    state.observe_node(&Arc::new(drained));
    let results = schedule_and_commit(&store, &mut state).await;
    undo_rejected(&mut state, results);
    let reason = "no suitable node (1 node not available for new tasks)";
    assert_eq!(stored(&store, "t").status.as_ref().unwrap().err, reason);
    let reactivated = node("n1", 4, &[]);
    upsert(&store, reactivated.clone()).await;
    state.observe_node(&Arc::new(reactivated));
    schedule_and_commit(&store, &mut state).await;
    assert_eq!(observed_state(&stored(&store, "t")), ASSIGNED);
}

#[tokio::test]
async fn rejected_decisions_release_resources() {
    // The scheduler does not know yet that `t` was told to stop and `u` was deleted.
    let (store, mut state) = one_node_and_task().await;
    upsert(&store, task("u", "web", 1, &[])).await;
    state.observe_task(&task("u", "web", 1, &[]), Instant::now());
    let mut withdrawn = Task::clone(&stored(&store, "t"));
    withdrawn.desired_state = SHUTDOWN;
    upsert(&store, withdrawn).await;
    let deleted: Result<(), StoreError> = store.update(|tx: &mut Tx| tx.delete::<Task>("u")).await;
    deleted.expect("delete");

    let results = schedule_and_commit(&store, &mut state).await;
    assert!(
        results
            .iter()
            .all(|(_, result)| matches!(result, CommitResult::Rejected(_)))
    );
    undo_rejected(&mut state, results);
    let empty = super::state(vec![node("n1", 4, &[])], Vec::new());
    assert_eq!(state.nodes.counts(), empty.nodes.counts());
    assert!(state.queue.is_empty());
    assert_eq!(stored(&store, "t").node_id, "");
}

#[tokio::test]
async fn same_pending_reason_is_written_once() {
    let store = TestStore::new();
    upsert(&store, objects::service("web")).await;
    upsert(&store, task("t", "web", 1, &[])).await;
    let mut old_leader = state(Vec::new(), vec![task("t", "web", 1, &[])]);
    schedule_and_commit(&store, &mut old_leader).await;
    let explained = stored(&store, "t");
    assert_eq!(explained.status.as_ref().unwrap().err, "no suitable node");
    // A new leader derives the same reason and does not rewrite it.
    let mut new_leader = state(Vec::new(), vec![Task::clone(&explained)]);
    schedule_and_commit(&store, &mut new_leader).await;
    assert_eq!(stored(&store, "t").version(), explained.version());
    assert!(
        store
            .view(|view| view.get::<Node>("n1"))
            .expect("read")
            .is_none()
    );
}

/// A leadership term can start while the previous one's scheduler is still loading its state.
#[tokio::test]
async fn old_leadership_term_does_not_affect_successor() {
    let (store, _) = one_node_and_task().await;
    let shared = SchedulerView::default();
    // `shared` shows the state of the scheduler that was created last.
    let mut old = SchedulerLoop::with_view(shared.clone());
    let mut new = SchedulerLoop::with_view(shared.clone());
    for scheduler in [&mut new, &mut old] {
        let loaded = store.view(|view| scheduler.load(view, Now::system()));
        loaded.expect("load");
    }
    drop(old);
    assert!(!shared.counts().is_empty());
    let pass = new
        .plan(Now::system())
        .expect("the pending task is planned");
    assert_eq!(pass.decisions.len(), 1);
}
