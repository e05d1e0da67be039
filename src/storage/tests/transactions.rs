//! Versioning, pipelining and failure of transactions.

use super::support::*;
use crate::api::types::store_action::Target;
use crate::api::types::*;
use crate::storage::db::ColumnFamily;
use crate::storage::tables::keys;
use crate::storage::testutil::TestStore;
use crate::storage::{Interest, ProposeError, StoreError, Table};

#[tokio::test]
async fn stale_version_is_rejected() {
    let store = TestStore::new();
    let first = store
        .update::<_, StoreError>(|tx| tx.create(service("a", "web")))
        .await
        .unwrap();
    let meta = first.meta.unwrap();
    assert!(meta.version.is_some());
    assert_eq!(meta.created_at, meta.updated_at);
    let second = store
        .update::<_, StoreError>(|tx| tx.update((*first).clone()))
        .await
        .unwrap();
    let stale = store
        .update::<_, StoreError>(|tx| tx.update((*first).clone()))
        .await;
    assert!(matches!(stale, Err(StoreError::SequenceConflict { .. })));
    store
        .update::<_, StoreError>(|tx| tx.update((*second).clone()))
        .await
        .unwrap();
}

/// The caller may set the creation time, but not the version or update time.
#[tokio::test]
async fn supplied_creation_time_is_kept() {
    let store = TestStore::new();
    let old_time = prost_types::Timestamp {
        seconds: 1_000_000_000,
        nanos: 7,
    };
    let input = Service {
        meta: Some(Meta {
            version: Some(Version { index: 99 }),
            created_at: Some(old_time),
            updated_at: Some(old_time),
        }),
        ..service("a", "web")
    };
    let created = create(&store, input).await;
    let first = created.meta.unwrap();
    assert_eq!(first.created_at, Some(old_time));
    assert!(first.updated_at.unwrap().seconds > old_time.seconds);
    assert_ne!(first.version, Some(Version { index: 99 }));
    // An update without a creation time keeps the stored one.
    let mut cleared = (*created).clone();
    let meta = cleared.meta.as_mut().unwrap();
    (meta.created_at, meta.updated_at) = (None, Some(old_time));
    let update = store.update::<_, StoreError>(|tx| tx.update(cleared));
    let second = update.await.unwrap().meta.unwrap();
    assert_eq!(second.created_at, Some(old_time));
    assert!(second.updated_at.unwrap().seconds > old_time.seconds);
    assert!(second.version.unwrap().index > first.version.unwrap().index);
}

#[tokio::test]
async fn failing_closure_changes_nothing() {
    let store = TestStore::new();
    let mut events = store.watch(&[Interest::All]);
    let outcome = store
        .update::<(), StoreError>(|tx| {
            tx.create(task("t", "s", 1))?;
            Err(StoreError::NoKind)
        })
        .await;
    assert!(matches!(outcome, Err(StoreError::NoKind)));
    assert_eq!(store.len(Table::Task), 0);
    assert!(events.try_recv().unwrap().is_none());
    assert!(store.proposer().history().is_empty());
}

#[tokio::test]
async fn transaction_sees_uncommitted_predecessor() {
    let store = TestStore::new();
    let create = start_uncommitted_create(&store, service("a", "web")).await;
    let change = tokio::spawn({
        let store = store.store();
        async move {
            store
                .update::<_, StoreError>(|tx| {
                    let service = tx.get::<Service>("a")?.ok_or(StoreError::NotExist)?;
                    tx.update((*service).clone())
                })
                .await
        }
    });
    while store.proposer().held_count() < 2 {
        tokio::task::yield_now().await;
    }
    assert_eq!(store.len(Table::Service), 0);
    store.release();
    create.await.unwrap().unwrap();
    let changed = change.await.unwrap().unwrap();
    let stored = store.view(|tx| tx.get::<Service>("a")).unwrap().unwrap();
    assert_eq!(stored, changed);
}

/// A rejected or read-only transaction returns only once the pending changes that it read are
/// committed. If those changes fail, so does the transaction.
#[tokio::test]
async fn read_only_results_wait_for_pending_transactions() {
    async fn conflict_and_read(
        store: &TestStore,
    ) -> (Result<(), StoreError>, Result<bool, StoreError>) {
        let duplicate =
            store.update::<_, StoreError>(|tx| tx.create(service("a", "web")).map(drop));
        let read = store.update::<_, StoreError>(|tx| Ok(tx.get::<Service>("a")?.is_some()));
        tokio::join!(duplicate, read)
    }
    let store = TestStore::new();
    let create = start_uncommitted_create(&store, service("a", "web")).await;
    let release = async {
        assert_eq!(store.len(Table::Service), 0);
        store.release();
    };
    // `biased` runs both transactions before the pending create commits.
    let ((duplicate, read), ()) = tokio::join!(biased; conflict_and_read(&store), release);
    create.await.unwrap().unwrap();
    assert!(
        matches!(duplicate, Err(StoreError::NameConflict)),
        "{duplicate:?}"
    );
    assert!(read.unwrap());
    assert_eq!(store.len(Table::Service), 1);

    let create = start_uncommitted_create(&store, service("b", "db")).await;
    let duplicate = async {
        let duplicate = store.update::<_, StoreError>(|tx| tx.create(service("b", "db")).map(drop));
        duplicate.await
    };
    let lose_leadership = async {
        store.lose_leadership();
    };
    let (duplicate, ()) = tokio::join!(biased; duplicate, lose_leadership);
    // The create was proposed, so its outcome is unknown (`LostLeadership`). The duplicate was not,
    // so it is safe to retry (`NotLeader`).
    let propose_error = |error: &StoreError| match error {
        StoreError::Propose(error) => error.clone(),
        error => panic!("{error}"),
    };
    let create_error = create.await.unwrap().unwrap_err();
    assert_eq!(propose_error(&create_error), ProposeError::LostLeadership);
    assert_eq!(
        propose_error(&duplicate.unwrap_err()),
        ProposeError::NotLeader
    );
}

#[tokio::test]
async fn failed_apply_changes_nothing_and_can_be_retried() {
    let store = TestStore::new();
    let outcome: Result<(), StoreError> = store
        .update(|tx| tx.create(service("corrupt", "corrupt")).map(drop))
        .await;
    outcome.unwrap();
    // A corrupt row makes the second entry fail with a disk error.
    let db = store.db();
    let mut changes = db.changes();
    changes.put(
        ColumnFamily::Obj,
        &keys::row(Table::Service, "corrupt"),
        b"?",
    );
    changes.commit().unwrap();
    drop(db);
    let store = store.reopen();

    let pending_create = start_uncommitted_create(&store, service("a", "web")).await;
    let mut entries = store.proposer().take_held();
    let local_entry = entries[0].clone();
    let corrupt = Target::Service(service("corrupt", "corrupt"));
    entries.push(entry(local_entry.index + 1, [(REMOVE, corrupt)]));
    assert!(matches!(store.apply(entries), Err(StoreError::Disk(..))));
    // The local transaction is still pending.
    assert_eq!(store.pending_tx_count(), 1);
    store.end_term(ProposeError::DiskFull("full".into()));
    assert!(matches!(
        pending_create.await.unwrap(),
        Err(StoreError::Propose(ProposeError::DiskFull(_)))
    ));
    assert_eq!(store.view(|tx| tx.get::<Service>("a")).unwrap(), None);

    // Without the entry that reads the corrupt row, the retry succeeds.
    store.apply(vec![local_entry]).unwrap();
    store.release();
    // Lead again, in raft term 3.
    store.lead(3);
    let updated = store
        .update::<_, StoreError>(|tx| {
            let stored = tx.get::<Service>("a")?.ok_or(StoreError::NotExist)?;
            tx.update((*stored).clone())
        })
        .await
        .unwrap();
    assert_eq!(
        store.view(|tx| tx.get::<Service>("a")).unwrap(),
        Some(updated)
    );
    assert_eq!(store.pending_tx_count(), 0);
}

#[tokio::test]
async fn only_the_owner_changes_the_desired_state_of_a_task() {
    let store = TestStore::new();
    let stopped = Task {
        desired_state: TaskState::Shutdown as i32,
        ..(*create(&store, task("t", "s", 1)).await).clone()
    };

    let updated = store.update(|tx| tx.update(stopped.clone())).await;
    assert!(matches!(updated, Err(StoreError::Rule(_))));
    store.update(|tx| tx.overwrite(stopped)).await.unwrap();
}

#[tokio::test]
async fn refused_proposal_is_safe_to_retry_and_invisible_to_later_transactions() {
    let store = TestStore::new();
    let pending = start_uncommitted_create(&store, service("p", "pending")).await;
    store.proposer().refuse(Some(ProposeError::LostLeadership));
    let refused = store.update(|tx| tx.create(service("a", "web"))).await;
    assert!(matches!(
        refused,
        Err(StoreError::Propose(ProposeError::NotLeader))
    ));
    assert_eq!(store.pending_tx_count(), 1);

    // The pending transaction stays visible.
    let visible = store.dry_run(|tx| {
        let visible = ["a", "p"].map(|id| tx.exists::<Service>(id).unwrap());
        store.release();
        visible
    });
    assert_eq!(visible.await.unwrap(), [false, true]);
    pending.await.unwrap().unwrap();
}

#[tokio::test]
async fn closed_store_fails_pending_and_new_transactions_and_subscriptions() {
    let store = TestStore::new();
    let earlier = store.watch(&[Interest::All]);
    let pending = start_uncommitted_create(&store, service("a", "web")).await;
    store.close();

    assert_eq!(store.pending_tx_count(), 0);
    let error = pending.await.unwrap().unwrap_err();
    assert!(matches!(error, StoreError::Propose(ProposeError::Stopped)));
    let read = store.update(|tx| tx.get::<Service>("a")).await;
    assert!(matches!(read, Err(StoreError::Closed)));
    for mut events in [earlier, store.watch(&[Interest::All])] {
        assert_eq!(
            events.try_recv().unwrap_err(),
            crate::storage::RecvError::Closed
        );
    }
}
