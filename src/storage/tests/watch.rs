//! Live, resumed and lagging subscriptions. The test store advances its index by 3 per transaction.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::support::*;
use crate::api::types::*;
use crate::storage::store::proposal::HistoryError;
use crate::storage::testutil::TestStore;
use crate::storage::watch::{Gap, QUEUE_CHANGES_MAX};
use crate::storage::{
    Action, AnyObject, By, CommittedEntry, EventBatch, Interest, Payload, RecvError, ResumeError,
    Store, StoreError, Table,
};

/// Returns a batch's index and object IDs.
fn summarize(batch: &EventBatch) -> (u64, Vec<String>) {
    let ids = batch.changes.iter();
    (
        batch.index,
        ids.map(|change| change.object.id().to_owned()).collect(),
    )
}

/// Creates a node and a service in one transaction.
async fn create_node_and_service(store: &Store, number: usize) {
    let created = store
        .update::<_, StoreError>(|tx| {
            tx.create(node(&format!("id{number}"), "host"))?;
            tx.create(service(&format!("id{number}"), &format!("name{number}")))
        })
        .await;
    created.unwrap();
}

#[tokio::test]
async fn resumed_watch_replays_then_goes_live() {
    let store = TestStore::new();
    for number in 0..5 {
        create_node_and_service(&store, number).await;
    }
    let nodes = [Interest::Table(Table::Node)];
    let services = [Interest::Table(Table::Service)];
    // The transactions have the indexes 3, 6, 9, 12 and 15.
    let mut node_events = store.watch_from(10, &nodes).await.unwrap();
    let mut service_events = store.watch_from(13, &services).await.unwrap();
    let ids = |id: &str| vec![id.to_owned()];
    let mut next = summarize(&node_events.recv().await.unwrap());
    assert_eq!(next, (12, ids("id3")));
    next = summarize(&node_events.recv().await.unwrap());
    assert_eq!(next, (15, ids("id4")));
    next = summarize(&service_events.recv().await.unwrap());
    assert_eq!(next, (15, ids("id4")));

    create_node_and_service(&store, 5).await;
    next = summarize(&node_events.recv().await.unwrap());
    assert_eq!(next, (18, ids("id5")));
    assert!(node_events.is_live());
    next = summarize(&service_events.recv().await.unwrap());
    assert_eq!(next, (18, ids("id5")));

    // The current version is valid even if the raft log is fully compacted.
    store.proposer().compact(18);
    let mut current_events = store.watch_from(18, &nodes).await.unwrap();
    create_node_and_service(&store, 6).await;
    next = summarize(&current_events.recv().await.unwrap());
    assert_eq!(next, (21, ids("id6")));

    let resume_error = |version| {
        let store = store.store();
        async move {
            match store.watch_from(version, &[Interest::All]).await {
                Err(ResumeError::History(error)) => error,
                Err(ResumeError::Live(error)) => panic!("{error}"),
                Ok(_) => panic!("version {version} was accepted"),
            }
        }
    };
    assert!(matches!(
        resume_error(5000).await,
        HistoryError::OutOfBounds
    ));
    assert!(matches!(resume_error(17).await, HistoryError::Compacted));
    let unversioned = TestStore::without_proposer();
    assert!(matches!(
        unversioned.watch_from(0, &[Interest::All]).await,
        Err(ResumeError::History(HistoryError::NoVersioning))
    ));
}

/// Replayed updates have no old object, removals carry the object's last state, and discarded
/// entries are skipped.
#[tokio::test]
async fn replay_contains_only_effective_changes() {
    let store = TestStore::new();
    let first = create(&store, service("a", "one")).await;
    let updated = store
        .update::<_, StoreError>(|tx| tx.update((*first).clone()))
        .await
        .unwrap();
    let removed: Result<(), StoreError> = store.update(|tx| tx.delete::<Service>("a")).await;
    removed.unwrap();
    let pending_create = start_uncommitted_create(&store, service("b", "two")).await;
    let mut old_leader_entries = store.lose_leadership();
    assert!(pending_create.await.unwrap().is_err());
    // Entry 10 takes the name (names ignore case) before the old leader's entry commits, so the
    // latter is discarded. Entry 10 is not added to the history, so it is not replayed either.
    let same_name = store_action::Target::Service(service("c", "TWO"));
    store.apply(vec![entry(10, [(CREATE, same_name)])]).unwrap();
    old_leader_entries[0].index = 12;
    store.proposer().add_to_history(old_leader_entries.clone());
    store.apply(old_leader_entries).unwrap();
    assert_eq!(store.discarded_indexes().unwrap().len(), 1);

    let mut events = store.watch_from(0, &[Interest::All]).await.unwrap();
    let create = events.recv().await.unwrap();
    assert_eq!(create.changes[0].action, Action::Create);
    assert_eq!(create.changes[0].get::<Service>(), Some(&first));
    let update = events.recv().await.unwrap();
    assert_eq!(update.changes[0].action, Action::Update);
    assert!(update.changes[0].old.is_none());
    let remove = events.recv().await.unwrap();
    assert_eq!(remove.changes[0].action, Action::Remove);
    assert_eq!(remove.changes[0].get::<Service>(), Some(&updated));
    assert!(events.is_live(), "the discarded entry must not be replayed");
}

#[tokio::test]
async fn entries_that_are_applied_together_are_delivered_in_order() {
    let leader = TestStore::new();
    for id in ["a", "b", "c"] {
        create(&leader, service(id, id)).await;
    }
    let history = leader.proposer().history();

    let follower = TestStore::without_proposer();
    let mut subscription = follower.watch(&[Interest::All]);
    let entries = history.iter().map(|(index, data)| CommittedEntry {
        index: *index,
        term: 1,
        payload: Payload::Request(data.clone().into()),
    });
    follower.apply(entries.collect()).unwrap();

    for (index, _) in &history {
        assert_eq!(subscription.try_recv().unwrap().unwrap().index, *index);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_history_is_replayed_without_gap() {
    let store = TestStore::new();
    let write = |store: Store, from: u64, count: u64| async move {
        for number in from..from + count {
            create(&store, task(&format!("{number:06}"), "s", number)).await;
        }
    };
    write(store.store(), 0, 3000).await;
    let more = tokio::spawn(write(store.store(), 3000, 500));
    let mut events = store.watch_from(0, &[Interest::All]).await.unwrap();
    for number in 0..3500 {
        let batch = events.recv().await.unwrap();
        assert_eq!(
            summarize(&batch),
            ((number + 1) * 3, vec![format!("{number:06}")])
        );
    }
    more.await.unwrap();
    assert!(events.is_live());
}

#[tokio::test]
async fn only_the_slow_subscriber_lags() {
    let store = TestStore::new();
    let mut never_read = store.watch(&[Interest::All]);
    let mut task_events = store.watch(&[Interest::Table(Table::Task)]);
    let mut node_events = store.watch(&[Interest::Table(Table::Node)]);
    let transactions = QUEUE_CHANGES_MAX / 100 + 1;
    for number in 0..transactions {
        let written: Result<(), StoreError> = store
            .update(|tx| {
                for slot in 0..100 {
                    tx.create(task(&format!("{number}-{slot}"), "s", slot))?;
                }
                Ok(())
            })
            .await;
        written.unwrap();
        assert_eq!(task_events.recv().await.unwrap().changes.len(), 100);
    }
    // The last transaction overflowed the queue. Every later `recv` repeats the error.
    let overflow_index = transactions as u64 * 3;
    assert_eq!(
        never_read.recv().await.unwrap_err(),
        RecvError::Lagged(Gap::Overflow(overflow_index))
    );
    assert_eq!(
        never_read.recv().await.unwrap_err(),
        RecvError::Lagged(Gap::Overflow(overflow_index))
    );
    assert!(node_events.try_recv().unwrap().is_none());
    let new_node = create(&store, node("n", "host")).await;
    let batch = node_events.recv().await.unwrap();
    assert_eq!(batch.changes[0].get::<Node>(), Some(&Arc::clone(&new_node)));
}

mod counted {
    use super::*;

    /// `view_and_watch` is atomic: even under concurrent writes, every change is either in the view
    /// or in the events that follow it, and never in both.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn view_plus_events_equals_final_state() {
        const TASKS: u64 = 97;
        const SUBSCRIBERS_MAX: usize = 50;
        let store = TestStore::new();
        let transactions = scaled(10_000) as u64;

        // A writer cycles through the tasks. It creates a task that is missing, and otherwise
        // updates its slot, or deletes it in every fifth transaction. `TASKS` is not a multiple of
        // five, so the deletions hit different tasks in each cycle.
        let writer = tokio::spawn({
            let store = store.store();
            async move {
                for number in 0..transactions {
                    let id = format!("{:03}", number % TASKS);
                    let changed = store.update::<_, StoreError>(|tx| {
                        match (tx.get::<Task>(&id)?, number % 5) {
                            (None, _) => tx.create(task(&id, "s", number)).map(drop),
                            (Some(_), 0) => tx.delete::<Task>(&id),
                            (Some(old), _) => {
                                let slot = number;
                                tx.update(Task {
                                    slot,
                                    ..(*old).clone()
                                })
                                .map(drop)
                            }
                        }
                    });
                    changed.await.unwrap();
                }
            }
        });

        // Subscribe at various points while the writer runs. Each subscriber starts with the raft
        // index and the tasks of its view.
        let mut subscribers = Vec::new();
        while !writer.is_finished() && subscribers.len() < SUBSCRIBERS_MAX {
            let (state, events) = store.view_and_watch(&[Interest::Table(Table::Task)], |tx| {
                let tasks = tx.find::<Task>(By::All).unwrap().into_iter();
                let tasks: BTreeMap<_, _> = tasks.map(|task| (task.id.clone(), task)).collect();
                (tx.applied(), tasks)
            });
            subscribers.push((state, events));

            // Let the writer advance before the next subscription.
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
        }

        // The final state is the reference.
        writer.await.unwrap();
        let tasks = store.view(|tx| tx.find::<Task>(By::All)).unwrap();
        let expected: BTreeMap<_, _> = tasks
            .into_iter()
            .map(|task| (task.id.clone(), task))
            .collect();

        // Each subscriber reaches the final state by applying its events to its own view.
        for ((view_index, mut state), mut events) in subscribers {
            let mut last_index = view_index;
            while let Some(batch) = events.try_recv().unwrap() {
                // No batch repeats a change that the subscriber has already seen.
                assert!(
                    batch.index > last_index,
                    "{} after {last_index}",
                    batch.index
                );
                last_index = batch.index;
                for change in &batch.changes {
                    let AnyObject::Task(task) = &change.object else {
                        panic!("expected a task change");
                    };
                    let before = match change.action {
                        Action::Remove => state.remove(&task.id),
                        _ => state.insert(task.id.clone(), task.clone()),
                    };

                    // Only a creation concerns an unknown task, and an update carries the version
                    // that the subscriber had.
                    assert_eq!(before.is_some(), change.action != Action::Create);
                    if change.action == Action::Update {
                        assert_eq!(change.old::<Task>(), before.as_ref());
                    }
                }
            }
            assert_eq!(state, expected);
        }
    }
}
