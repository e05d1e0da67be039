//! Commits that race with other changes to the store.

use std::sync::Arc;

use tokio::time::Instant;

use super::{node, state, task};
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Task};
use crate::services::leader::reconcile::{Now, Reconciler as _};
use crate::services::orchestrator::task::{ASSIGNED, PENDING, SHUTDOWN, observed_state};
use crate::services::scheduler::commit::{self, CommitResult};
use crate::services::scheduler::state::State;
use crate::services::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::testutil::objects;
use crate::storage::testutil::TestStore;
use crate::storage::{Interest, StoreError, StoreObject, Table, Tx};

async fn write<T: StoreObject>(store: &TestStore, object: T) {
    let written: Result<_, StoreError> = store
        .update(|tx: &mut Tx| {
            let Some(stored) = tx.get::<T>(object.id())? else {
                return tx.create(object);
            };
            let mut object = object;
            *object.meta_mut() = stored.meta().cloned();
            tx.update(object)
        })
        .await;
    written.expect("write");
}

async fn pass_and_commit(store: &TestStore, state: &mut State) -> Vec<(Arc<str>, CommitResult)> {
    let now = Now::system();
    let (decisions, _) = state.pass(now.instant);
    let written = commit::write(store.store(), decisions, now.wall).await;
    written.expect("commit")
}

fn settle(state: &mut State, written: Vec<(Arc<str>, CommitResult)>) {
    for (id, written) in written {
        if let CommitResult::Rejected(task) = written {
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

/// Creates one node and one pending task, in both the store and the scheduler's `State`.
async fn one_node_and_task() -> (TestStore, State) {
    let store = TestStore::new();
    write(&store, node("n1", 4, &[])).await;
    write(&store, objects::service("web")).await;
    write(&store, task("t", "web", 1, &[])).await;
    let state = state(vec![node("n1", 4, &[])], vec![task("t", "web", 1, &[])]);
    (store, state)
}

#[tokio::test]
async fn concurrently_changed_task_is_assigned_once() {
    let (store, mut state) = one_node_and_task().await;
    let mut events = store.watch(&[Interest::Table(Table::Task)]);
    let mut changed = Task::clone(&stored(&store, "t"));
    changed.status.as_mut().unwrap().message = "changed".to_owned();
    write(&store, changed).await;

    let written = pass_and_commit(&store, &mut state).await;
    settle(&mut state, written);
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
    write(&store, drained.clone()).await;

    let written = pass_and_commit(&store, &mut state).await;
    assert!(matches!(written[0].1, CommitResult::Rejected(Some(_))));
    settle(&mut state, written);
    assert_eq!(observed_state(&stored(&store, "t")), PENDING);
    assert!(
        state.debounce.due().is_some(),
        "it is tried again without another event"
    );

    // Once the scheduler sees the drain, it writes the reason to the task's status. It places the
    // task when the node is active again.
    state.observe_node(&Arc::new(drained), false);
    let written = pass_and_commit(&store, &mut state).await;
    settle(&mut state, written);
    let reason = "no suitable node (1 node not available for new tasks)";
    assert_eq!(stored(&store, "t").status.as_ref().unwrap().err, reason);
    let reactivated = node("n1", 4, &[]);
    write(&store, reactivated.clone()).await;
    state.observe_node(&Arc::new(reactivated), false);
    pass_and_commit(&store, &mut state).await;
    assert_eq!(observed_state(&stored(&store, "t")), ASSIGNED);
}

#[tokio::test]
async fn rejected_decisions_release_resources() {
    let (store, mut state) = one_node_and_task().await;
    write(&store, task("u", "web", 1, &[])).await;
    state.observe_task(&task("u", "web", 1, &[]), Instant::now());
    let mut withdrawn = Task::clone(&stored(&store, "t"));
    withdrawn.desired_state = SHUTDOWN;
    write(&store, withdrawn).await;
    let deleted: Result<(), StoreError> = store.update(|tx: &mut Tx| tx.delete::<Task>("u")).await;
    deleted.expect("delete");

    let written = pass_and_commit(&store, &mut state).await;
    assert!(
        written
            .iter()
            .all(|(_, written)| matches!(written, CommitResult::Rejected(_)))
    );
    settle(&mut state, written);
    let empty = super::state(vec![node("n1", 4, &[])], Vec::new());
    assert_eq!(state.nodes.counts(), empty.nodes.counts());
    assert!(state.queue.is_empty());
    assert_eq!(stored(&store, "t").node_id, "");
}

#[tokio::test]
async fn same_reason_is_written_once() {
    let store = TestStore::new();
    write(&store, objects::service("web")).await;
    write(&store, task("t", "web", 1, &[])).await;
    let mut first = state(Vec::new(), vec![task("t", "web", 1, &[])]);
    pass_and_commit(&store, &mut first).await;
    let explained = stored(&store, "t");
    assert_eq!(explained.status.as_ref().unwrap().err, "no suitable node");
    // A new leader derives the same reason and does not rewrite it.
    let mut second = state(Vec::new(), vec![Task::clone(&explained)]);
    pass_and_commit(&store, &mut second).await;
    assert_eq!(stored(&store, "t").version(), explained.version());
    assert!(
        store
            .view(|view| view.get::<Node>("n1"))
            .expect("read")
            .is_none()
    );
}

/// A new term can start before the previous term's load has finished.
#[tokio::test]
async fn old_term_does_not_affect_successor() {
    let (store, _) = one_node_and_task().await;
    let shared = SchedulerView::default();
    let mut old = SchedulerLoop::with_view(shared.clone());
    let mut new = SchedulerLoop::with_view(shared.clone());
    for scheduler in [&mut new, &mut old] {
        let loaded = store.view(|view| scheduler.load(view, Now::system()));
        loaded.expect("load");
    }
    drop(old);
    assert!(!shared.counts().is_empty());
    let pass = new.plan(Now::system()).expect("a task waits");
    assert_eq!(pass.decisions.len(), 1);
}
