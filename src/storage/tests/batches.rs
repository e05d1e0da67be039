//! Store batches, which split their changes into raft entries, and the entry size limit.

use std::sync::Arc;
use std::time::Duration;

use super::support::*;
use crate::api::types::*;
use crate::storage::store::proposal::{self, MAX_REQUEST_BYTES};
use crate::storage::testutil::TestStore;
use crate::storage::{
    Action, Interest, ProposeError, StoreError, StoreObject, Subscription, Table, Tx,
};

/// Builds a service whose encoding is slightly larger than `padding`.
fn padded_service(id: &str, padding: usize) -> Service {
    let mut service = service(id, id);
    let labels = [("padding".to_owned(), "x".repeat(padding))];
    let annotations = service.spec.as_mut().unwrap().annotations.as_mut();
    annotations.unwrap().labels = labels.into();
    service
}

/// Drains the queued event batches and returns each one's index and number of changes.
fn drain_events(events: &mut Subscription) -> Vec<(u64, usize)> {
    std::iter::from_fn(|| events.try_recv().unwrap())
        .map(|batch| (batch.index, batch.changes.len()))
        .collect()
}

#[tokio::test]
async fn many_creations_become_few_entries() {
    let store = TestStore::new();
    let mut events = store.watch(&[Interest::All]);
    let mut batch = store.batch();
    for number in 0..405 {
        let object = task(&format!("{number:03}"), "s", number);
        let created = batch
            .update::<_, StoreError>(|tx| tx.create(object.clone()))
            .await;
        created.unwrap();
    }
    batch.commit().await.unwrap();
    // A raft entry holds up to 200 changes and yields one event batch. The test store's index
    // advances by 3 per entry.
    assert_eq!(drain_events(&mut events), [(3, 200), (6, 200), (9, 5)]);
    assert_eq!(store.proposer().history().len(), 3);
    assert_eq!(store.len(Table::Task), 405);
}

#[tokio::test]
async fn large_changes_are_split_below_the_limit() {
    let store = TestStore::new();
    let mut batch = store.batch();
    for number in 0..100 {
        let object = padded_service(&format!("s{number:03}"), 100 << 10);
        let created = batch
            .update::<_, StoreError>(|tx| tx.create(object.clone()))
            .await;
        created.unwrap();
    }
    batch.commit().await.unwrap();
    let history = store.proposer().history();
    // 10,000 KiB do not fit in six entries of 1.5 MiB.
    assert!(history.len() >= 7, "{} entries", history.len());
    for (index, data) in &history {
        assert!(data.len() <= MAX_REQUEST_BYTES, "{index}: {}", data.len());
    }
    assert_eq!(store.len(Table::Service), 100);
}

/// If two entries gave an object the same version, a writer that read the object between them
/// could overwrite the second entry's change without a version conflict.
#[tokio::test]
async fn each_batch_entry_gets_a_new_version() {
    let store = TestStore::new();
    let mut batch = store.batch();
    let created = batch.update::<_, StoreError>(|tx| tx.create(padded_service("a", 0)));
    let created = created.await.unwrap();
    // Together these exceed one entry, so `c` starts a new entry.
    for (id, padding) in [("b", 1000 << 10), ("c", 700 << 10)] {
        let large = batch.update::<_, StoreError>(|tx| tx.create(padded_service(id, padding)));
        large.await.unwrap();
    }
    assert_eq!(store.proposer().history().len(), 1);
    let changed = batch.update::<_, StoreError>(|tx| {
        let service = tx.get::<Service>("a")?.ok_or(StoreError::NotExist)?;
        tx.update(Arc::unwrap_or_clone(service))
    });
    let changed = changed.await.unwrap();
    batch.commit().await.unwrap();
    assert_eq!(store.proposer().history().len(), 2);
    assert_ne!(changed.version(), created.version());
}

#[tokio::test]
async fn call_that_fits_alone_commits_although_the_open_part_has_written_its_row() {
    let store = TestStore::new();
    let mut batch = store.batch();
    let created = batch.update::<_, StoreError>(|tx| tx.create(padded_service("a", 900 << 10)));
    let created = created.await.unwrap();

    // Two versions of the row exceed one entry.
    let rewrite = |padding| {
        move |tx: &mut Tx| {
            let meta = tx.get::<Service>("a")?.ok_or(StoreError::NotExist)?.meta;
            tx.update(Service {
                meta,
                ..padded_service("a", padding)
            })
        }
    };
    let changed = batch.update(rewrite(1000 << 10)).await.unwrap();
    assert_ne!(changed.version(), created.version());

    // A call that does not fit alone fails, and costs the earlier calls nothing.
    let refusal = batch.update(rewrite(MAX_REQUEST_BYTES)).await;
    assert!(matches!(
        refusal,
        Err(StoreError::Propose(ProposeError::TooLarge(_)))
    ));
    batch.commit().await.unwrap();
    assert_eq!(store.proposer().history().len(), 2);
    let stored = store.view(|view| view.get::<Service>("a")).unwrap();
    assert_eq!(stored, Some(changed));
}

#[tokio::test]
async fn request_size_limit_is_enforced() {
    let store = TestStore::new();
    let update = |padding| {
        store.update::<_, StoreError>(move |tx| tx.create(padded_service("large", padding)))
    };
    // Measure the encoding overhead.
    let small = update(1 << 20).await.unwrap();
    let (_, data) = store.proposer().history().pop().unwrap();
    let overhead = data.len() - (1 << 20);
    let deleted: Result<(), StoreError> = store.update(|tx| tx.delete::<Service>("large")).await;
    deleted.unwrap();
    assert!(small.meta.is_some());

    let mut events = store.watch(&[Interest::All]);
    // Timestamps vary in encoded length, so probe a range around the limit.
    let (mut largest_accepted, mut rejections) = (0, 0);
    for padding in MAX_REQUEST_BYTES - overhead - 16..MAX_REQUEST_BYTES - overhead + 17 {
        match update(padding).await {
            Ok(_) => {
                let (_, data) = store.proposer().history().pop().unwrap();
                assert!(data.len() <= MAX_REQUEST_BYTES);
                largest_accepted = largest_accepted.max(data.len());
                let deleted: Result<(), StoreError> =
                    store.update(|tx| tx.delete::<Service>("large")).await;
                deleted.unwrap();
                assert_eq!(drain_events(&mut events).len(), 2);
            }
            Err(StoreError::Propose(ProposeError::TooLarge(_))) => {
                rejections += 1;
                assert_eq!(store.len(Table::Service), 0);
                assert!(events.try_recv().unwrap().is_none());
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(
        largest_accepted >= MAX_REQUEST_BYTES - 2,
        "{largest_accepted} bytes passed"
    );
    // About 16 probes exceed the limit; the exact number depends on the timestamps.
    assert!(rejections >= 8, "{rejections} were refused");
}

#[test]
fn computed_request_size_is_exact() {
    // Payload sizes whose length prefixes take one, two and three bytes.
    for payload in [0usize, 1, 127, 128, 300, 70_000] {
        let bytes = proposal::REQUEST_ID_BYTES + proposal::change_bytes(Table::Service, payload);
        let data = vec![0; payload].into();
        let changes = [(Action::Create, Table::Service, &data)];
        // The request ID `1 << 63` has the longest varint encoding.
        let encoded = proposal::encode(1 << 63, bytes, changes.into_iter());
        assert_eq!(encoded.len(), bytes);
    }
}

#[tokio::test]
async fn committed_entries_survive_a_later_failure() {
    let store = TestStore::new();
    let mut events = store.watch(&[Interest::All]);
    let mut batch = store.batch();
    // The first 200 changes fill an entry; the next 8 are never proposed.
    for number in 1..=209 {
        let result = batch
            .update::<(), StoreError>(|tx| {
                if number == 209 {
                    // Any error will do.
                    return Err(StoreError::NoKind);
                }
                tx.create(task(&format!("{number:03}"), "s", number))
                    .map(drop)
            })
            .await;
        match number {
            209 => assert!(matches!(result, Err(StoreError::NoKind))),
            _ => result.unwrap(),
        }
    }
    drop(batch);
    assert_eq!(store.len(Table::Task), 200);
    assert_eq!(drain_events(&mut events), [(3, 200)]);
    // The writer lock is free and the dropped batch's unproposed changes are never written.
    create(&store, task("after", "s", 1)).await;
    assert_eq!(store.len(Table::Task), 201);
    assert_eq!(drain_events(&mut events), [(6, 1)]);
}

#[tokio::test]
async fn failed_batch_call_is_rolled_back() {
    let store = TestStore::new();
    let mut batch = store.batch();
    let first = batch
        .update::<_, StoreError>(|tx| tx.create(service("a", "a")))
        .await;
    first.unwrap();
    let failed = batch
        .update::<(), StoreError>(|tx| {
            tx.create(service("b", "b"))?;
            tx.create(service("c", "c"))?;
            assert!(tx.get::<Service>("b")?.is_some());
            tx.delete::<Service>("a")?;
            Err(StoreError::NoKind)
        })
        .await;
    assert!(matches!(failed, Err(StoreError::NoKind)));
    let after = batch
        .update::<_, StoreError>(|tx| {
            assert!(tx.get::<Service>("b")?.is_none());
            // The names that the failed call used are free again.
            tx.create(service("d", "B"))
        })
        .await;
    after.unwrap();
    batch.commit().await.unwrap();
    assert_eq!(ids::<Service>(&store, crate::storage::By::All), ["a", "d"]);
}

#[tokio::test]
async fn batch_stays_failed_after_commit_error() {
    let store = TestStore::new();
    store.proposer().refuse(Some(ProposeError::Dropped));
    let mut batch = store.batch();
    let mut failed = 0;
    for number in 0..450 {
        let object = task(&format!("{number:03}"), "s", number);
        let created = batch
            .update::<_, StoreError>(|tx| tx.create(object.clone()))
            .await;
        if number == 250 {
            store.proposer().refuse(None);
        }
        failed += u64::from(created.is_err());
    }
    // The first entry is refused at about call 200. Later calls fail even once refusals stop.
    assert!(failed >= 249, "{failed}");
    assert!(matches!(
        batch.commit().await,
        Err(StoreError::Propose(ProposeError::Dropped))
    ));
    assert_eq!(store.len(Table::Task), 0);
    assert!(store.proposer().history().is_empty());
}

/// A batch's owner may be busy elsewhere, for example calling an external CA.
#[tokio::test]
async fn idle_batch_does_not_delay_other_writers() {
    let store = TestStore::new();
    store.hold();
    let mut batch = store.batch();
    let first = batch.update::<_, StoreError>(|tx| tx.create(task("a", "s", 1)));
    first.await.unwrap();
    // Another writer proposes the batch's changes before its own transaction; both apply together.
    let other = tokio::spawn({
        let store = store.store();
        async move {
            let create = store.update::<_, StoreError>(|tx| tx.create(task("b", "s", 2)));
            create.await
        }
    });
    while store.proposer().held_count() < 2 {
        tokio::task::yield_now().await;
    }
    store.release();
    let result = tokio::time::timeout(Duration::from_secs(10), other).await;
    result
        .expect("the writer must not wait for the batch")
        .unwrap()
        .unwrap();
    batch.commit().await.unwrap();
    assert_eq!(store.len(Table::Task), 2);
}

/// After a full disk the leader resumes in the same raft term, but its pending writes are gone.
/// A batch that has read one of them must fail with the same error.
#[tokio::test]
async fn batch_fails_with_the_transactions_it_depends_on() {
    let store = TestStore::new();
    let pending = start_uncommitted_create(&store, service("a", "web")).await;
    let mut batch = store.batch();
    let changed = batch.update::<_, StoreError>(|tx| {
        let service = tx.get::<Service>("a")?.ok_or(StoreError::NotExist)?;
        tx.update(Arc::unwrap_or_clone(service))
    });
    changed.await.unwrap();
    store.end_term(ProposeError::DiskFull("full".into()));
    assert!(pending.await.unwrap().is_err());
    assert_eq!(store.proposer().take_held().len(), 1);
    store.release();
    store.lead(1);
    // The error must not be lost leadership: a control loop would then wait for its leadership term
    // to end, although the term continues.
    assert!(matches!(
        batch.commit().await,
        Err(StoreError::Propose(ProposeError::DiskFull(_)))
    ));
    assert!(store.proposer().history().is_empty());
    assert!(store.check().unwrap().is_clean());
}

#[tokio::test]
async fn open_part_is_proposed_before_another_batch_writes_unless_its_own_was_dropped() {
    let store = TestStore::new();
    let [mut first, mut second] = [store.batch(), store.batch()];
    first
        .update(|tx| tx.create(service("a", "a")))
        .await
        .unwrap();
    second
        .update(|tx| tx.create(service("b", "b")))
        .await
        .unwrap();
    assert_eq!(ids::<Service>(&store, crate::storage::By::All), ["a"]);

    // A dropped batch leaves the part of another alone.
    drop(first);
    second.commit().await.unwrap();
    assert_eq!(store.len(Table::Service), 2);
}

#[tokio::test]
async fn batch_fails_if_a_proposed_part_is_lost() {
    let store = TestStore::new();
    store.hold();
    let mut batch = store.batch();
    batch
        .update(|tx| tx.create(service("a", "a")))
        .await
        .unwrap();

    let lose = async {
        store.wait_for_proposal().await;
        store.lose_leadership();
    };
    let (committed, ()) = tokio::join!(batch.commit(), lose);
    assert!(matches!(
        committed,
        Err(StoreError::Propose(ProposeError::LostLeadership))
    ));
}
