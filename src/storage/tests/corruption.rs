//! Modified or swapped rows are reported on first read and never served.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};

use super::support::*;
use crate::api::types::*;
use crate::storage::crypto::seal::{Dek, DekRing};
use crate::storage::db::{ColumnFamily, meta};
use crate::storage::dek_rotation::{KeyHolder, LogKeys, Phase, RotationError, rotate};
use crate::storage::failure::FailureKind;
use crate::storage::tables::{auxiliary, keys, rows};
use crate::storage::testutil::{FullDisk, TestStore, ring};
use crate::storage::{AnyObject, By, Interest, Source, Store, StoreError, Table};

fn row(store: &TestStore, id: &str) -> Vec<u8> {
    let key = keys::row(Table::Service, id);
    store.db().get(ColumnFamily::Obj, &key).unwrap().unwrap()
}

fn put_row(store: &TestStore, id: &str, sealed: &[u8]) {
    let db = store.db();
    let mut changes = db.changes();
    changes.put(ColumnFamily::Obj, &keys::row(Table::Service, id), sealed);
    changes.commit().unwrap();
}

/// Creates services `a`, `b` and `c`, lets `tamper` modify their rows, and reopens the store.
async fn corrupted_store(tamper: impl FnOnce(&TestStore)) -> TestStore {
    let store = TestStore::new();
    for id in ["a", "b", "c"] {
        create(&store, service(id, &format!("name-{id}"))).await;
    }
    tamper(&store);
    store.reopen()
}

fn assert_unreadable(store: &TestStore, id: &str) {
    let expected = format!("the row of service {id}");
    let read = store.view(|tx| tx.get::<Service>(id));
    let listed = store.view(|tx| tx.find::<Service>(By::All));
    for error in [read.unwrap_err(), listed.unwrap_err()] {
        let StoreError::Disk(_, text) = error else {
            panic!("{error}");
        };
        assert!(text.contains(&expected), "{text}");
        assert!(text.contains("swarm-db verify"), "{text}");
    }
    let corruption = store.db().corruption().unwrap();
    assert!(corruption.contains(&expected), "{corruption}");
    assert!(
        store.db().flush_and_verify().is_err(),
        "known corruption fails it"
    );
    let report = store.check().unwrap();
    let found = report.faults.iter().any(|fault| fault.id == id);
    assert!(found && !report.is_clean(), "{report:?}");
}

#[tokio::test]
async fn verification_flushes_rows_and_reports_a_missing_table_file() {
    let store = TestStore::new();
    create(&store, service("a", "name-a")).await;
    let db = store.db();
    db.flush_and_verify().unwrap();
    let mut files = db.table_files().unwrap().into_iter();
    let file = files.find(|file| file.family == ColumnFamily::Obj).unwrap();

    std::fs::remove_file(&file.path).unwrap();
    assert!(db.flush_and_verify().is_err());
    let corruption = db.corruption().unwrap();
    assert!(corruption.contains("No such file"), "{corruption}");
}

#[tokio::test]
async fn swapped_rows_are_reported() {
    let store = corrupted_store(|store| {
        let (a, b) = (row(store, "a"), row(store, "b"));
        put_row(store, "a", &b);
        put_row(store, "b", &a);
    })
    .await;
    assert_unreadable(&store, "a");
    let read = store.view(|tx| tx.get::<Service>("b"));
    assert!(matches!(read, Err(StoreError::Disk(..))));
    // Other rows can still be read and written.
    assert!(store.view(|tx| tx.get::<Service>("c")).unwrap().is_some());
    create(&store, service("d", "name-d")).await;
    // A write that reads the corrupt row fails.
    let mut events = store.watch(&[Interest::All]);
    let deleted: Result<(), StoreError> = store.update(|tx| tx.delete::<Service>("a")).await;
    assert!(matches!(deleted, Err(StoreError::Disk(..))));
    assert!(events.try_recv().unwrap().is_none());
}

/// A key file in memory.
struct MemoryKeys(DekRing);

impl KeyHolder for MemoryKeys {
    fn begin(&self) -> Result<DekRing, RotationError> {
        Ok(self.0.clone())
    }

    fn finish(&self) -> Result<(), RotationError> {
        Ok(())
    }
}

/// A stand-in for the raft log that has nothing to reseal.
struct NoLog;

impl LogKeys for NoLog {
    fn reseal(&self, _: DekRing, _: u64) -> Result<Option<u64>, RotationError> {
        Ok(Some(0))
    }
}

#[tokio::test]
async fn key_rotation_reports_and_skips_corrupt_rows() {
    let store = corrupted_store(|store| {
        let mut sealed = row(store, "b");
        let last = sealed.len() - 1;
        sealed[last] ^= 1;
        put_row(store, "b", &sealed);
    })
    .await;
    let new = Dek::generate().unwrap();
    let new_and_old_keys = DekRing::new(new, vec![ring().current().clone()]);
    let progress = rotate(&MemoryKeys(new_and_old_keys), &store, &NoLog, &mut |_| {
        ControlFlow::Continue(())
    });
    let progress = progress.unwrap();
    assert_eq!(progress.corrupt, 1);
    assert!(
        progress.corrupt_objects[0].contains("service b"),
        "{progress:?}"
    );
    for id in ["a", "c"] {
        assert!(store.view(|tx| tx.get::<Service>(id)).unwrap().is_some());
    }
    assert_unreadable(&store, "b");
}

#[tokio::test]
async fn view_that_outlives_its_data_key_is_not_corruption() {
    let store = corrupted_store(|_| {}).await;
    let old_view = store.view(|tx| tx.clone());
    // A rotation keeps the previous key in memory, so it takes two to drop the view's key.
    for _ in 0..2 {
        let previous = store.db().sealer().keys().current().clone();
        let keys = MemoryKeys(DekRing::new(Dek::generate().unwrap(), vec![previous]));
        rotate(&keys, &store, &NoLog, &mut |_| ControlFlow::Continue(())).unwrap();
    }
    assert!(old_view.get::<Service>("a").is_err());
    assert_eq!(store.db().corruption(), None);
}

/// An empty membership or a missing name would let the manager go on with the wrong state.
#[tokio::test]
async fn store_with_a_corrupt_membership_or_summary_does_not_open() {
    let store = TestStore::new();
    let stored = create(&store, service("a", "name-a")).await;
    let names = auxiliary::names_key(&AnyObject::Service(stored));
    let service_tasks = auxiliary::sealed_prefixes().last().unwrap();
    let db = store.db();

    for (family, key) in [
        (ColumnFamily::Meta, meta::MEMBERSHIP),
        (ColumnFamily::Meta, meta::COUNTS),
        (ColumnFamily::Idx, &names),
        (ColumnFamily::Idx, &service_tasks),
    ] {
        Store::open(db.clone()).unwrap();
        let mut changes = db.changes();
        changes.put(family, key, &[]);
        changes.commit().unwrap();

        let error = Store::open(db.clone()).err().unwrap();
        assert!(
            matches!(error, StoreError::Disk(FailureKind::Corruption, _)),
            "{error}"
        );
        let mut changes = db.changes();
        changes.delete(family, key);
        changes.commit().unwrap();
    }
    assert!(db.corruption().unwrap().contains("the membership"));

    // An index entry has no value.
    let index_entry = [Table::Task as u8, keys::Index::Node as u8];
    assert!(auxiliary::verify(&db, &index_entry, b"value").is_err());
}

#[tokio::test]
async fn authentic_row_with_a_wrong_length_or_an_undecodable_object_is_reported() {
    let key = keys::row(Table::Service, "b");
    let with_wrong_length = |store: &TestStore| {
        let header = [1; rows::HEADER_BYTES];
        let sealed = store.db().sealer().seal(&[b"obj", &key], &header, b"");
        put_row(store, "b", &sealed.unwrap());
    };
    let undecodable = |store: &TestStore| {
        let db = store.db();
        let mut changes = db.changes();
        rows::put(&mut changes, &key, 1, &[0xff]).unwrap();
        changes.commit().unwrap();
    };

    for tamper in [&with_wrong_length as &dyn Fn(&TestStore), &undecodable] {
        let store = TestStore::new();
        tamper(&store);
        store.refresh_view();
        // A search must not take the row for one that does not match.
        let any = store.view(|tx| tx.any::<Service>(By::All, |_| Ok(false)));
        assert!(any.is_err());
        assert_unreadable(&store, "b");
    }
}

/// A key file in memory that notes when the old key is dropped.
struct WatchedKeys {
    ring: DekRing,
    is_finished: AtomicBool,
}

impl WatchedKeys {
    fn new() -> WatchedKeys {
        WatchedKeys {
            ring: DekRing::new(Dek::generate().unwrap(), vec![ring().current().clone()]),
            is_finished: AtomicBool::new(false),
        }
    }
}

impl KeyHolder for WatchedKeys {
    fn begin(&self) -> Result<DekRing, RotationError> {
        Ok(self.ring.clone())
    }

    fn finish(&self) -> Result<(), RotationError> {
        self.is_finished.store(true, Ordering::Relaxed);
        Ok(())
    }
}

#[test]
fn rotation_keeps_the_old_key_if_it_is_cancelled_or_the_disk_is_full() {
    let store = TestStore::new();
    let keys = WatchedKeys::new();
    for phase in [
        Phase::Pending,
        Phase::Switched,
        Phase::Rows,
        Phase::Merging,
        Phase::Finishing,
    ] {
        let cancelled = rotate(&keys, &store, &NoLog, &mut |progress| {
            if progress.phase == phase {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        });
        assert!(
            matches!(cancelled, Err(RotationError::Interrupted)),
            "{phase:?}"
        );
    }

    // Each of these phases stops before it writes, and so before it reports progress again.
    for phase in [Phase::Pending, Phase::Rows, Phase::Merging] {
        let mut full = None;
        let stopped = rotate(&keys, &store, &NoLog, &mut |progress| {
            assert!(full.is_none(), "{phase:?} has gone on");
            full = (progress.phase == phase).then(|| FullDisk::at(store.path()));
            ControlFlow::Continue(())
        });
        assert!(
            matches!(stopped, Err(RotationError::NoSpace(_))),
            "{phase:?}"
        );
    }
    assert!(!keys.is_finished.load(Ordering::Relaxed));
}

/// A raft log that is too large to be resealed.
struct LargeLog;

impl LogKeys for LargeLog {
    fn reseal(&self, _: DekRing, _: u64) -> Result<Option<u64>, RotationError> {
        Ok(None)
    }
}

#[test]
fn rotation_waits_until_the_log_is_resealed() {
    let store = TestStore::new();
    let mut phases = Vec::new();
    let result = rotate(&WatchedKeys::new(), &store, &LargeLog, &mut |progress| {
        phases.push(progress.phase);
        if phases.len() == 2 {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    });
    assert!(matches!(result, Err(RotationError::Interrupted)));
    assert_eq!(phases, [Phase::Pending, Phase::Pending]);
}

mod counted {
    use super::*;

    #[tokio::test]
    async fn any_modified_byte_is_detected() {
        let row_len = {
            let store = TestStore::new();
            create(&store, service("a", "name-a")).await;
            row(&store, "a").len()
        };
        // Test about `scaled(100) as u64` evenly spaced offsets.
        for offset in (0..row_len).step_by((row_len / scaled(100)).max(1)) {
            let store = corrupted_store(|store| {
                let mut sealed = row(store, "a");
                let offset = offset.min(sealed.len() - 1);
                sealed[offset] ^= 0x10;
                put_row(store, "a", &sealed);
            })
            .await;
            assert_unreadable(&store, "a");
        }
    }
}
