//! Write amplification and space reclamation.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use super::support::{annotations, create, service, task, typical_task};
use crate::api::types::*;
use crate::storage::db::ColumnFamily;
use crate::storage::testutil::TestStore;
use crate::storage::{By, Interest, StoreError, Table};

/// Returns the size of RocksDB's WAL files.
fn wal_bytes(database: &Path) -> u64 {
    let files = std::fs::read_dir(database).unwrap().flatten();
    let wal_files = files.filter(|file| file.path().extension().is_some_and(|e| e == "log"));
    wal_files.map(|file| file.metadata().unwrap().len()).sum()
}

/// Builds a task of about 700 bytes.
fn small_task(number: u64) -> Task {
    let mut task = typical_task(number);
    if let Some(task_spec::Runtime::Container(container)) =
        task.spec.as_mut().and_then(|spec| spec.runtime.as_mut())
    {
        container.env.truncate(8);
    }
    task
}

/// A status change of a small task writes less than 1 KiB each to the database and the raft log.
#[tokio::test]
async fn status_change_writes_less_than_one_kib() {
    const TASKS: u64 = 50;
    const CHANGES_PER_TASK: u64 = 20;
    let store = TestStore::new();
    for number in 0..TASKS {
        create(&store, small_task(number)).await;
    }
    let (wal_bytes_before, entries_before) =
        (wal_bytes(store.path()), store.proposer().history().len());
    for change in 0..CHANGES_PER_TASK {
        for number in 0..TASKS {
            let id = small_task(number).id;
            let updated = store.update::<_, StoreError>(|tx| {
                let task = tx.get::<Task>(&id)?.ok_or(StoreError::NotExist)?;
                let mut task = (*task).clone();
                task.status = Some(TaskStatus {
                    state: [TaskState::Running, TaskState::Starting][change as usize % 2] as i32,
                    message: "started".into(),
                    ..Default::default()
                });
                tx.update(task)
            });
            updated.await.unwrap();
        }
    }
    let changes = TASKS * CHANGES_PER_TASK;
    let db_bytes = (wal_bytes(store.path()) - wal_bytes_before) / changes;
    let history = store.proposer().history();
    let sealed = history[entries_before..].iter().map(|(_, data)| {
        let sealed = store.db().sealer().seal(&[b"entry"], b"", data);
        sealed.unwrap().len() as u64
    });
    let raft_log_bytes = sealed.sum::<u64>() / changes;
    println!("{db_bytes} bytes to RocksDB and {raft_log_bytes} to the raft log per change");
    assert!(
        db_bytes < 1024 && raft_log_bytes < 1024,
        "{db_bytes}, {raft_log_bytes}"
    );
}

/// Builds a service, network, secret and task that have index entries for `name`. The IDs of the
/// first three are `number` with the prefix `s`, `n` and `x`.
fn indexed_objects(number: u64, name: &str) -> (Service, Network, Secret, Task) {
    let mut service = service(&format!("s{number}"), name);
    let spec = service.spec.get_or_insert_default();
    spec.annotations.get_or_insert_default().indices = vec![IndexEntry {
        key: "team".into(),
        val: name.into(),
    }];
    let network = Network {
        id: format!("n{number}"),
        spec: Some(NetworkSpec {
            annotations: annotations(name),
            ..Default::default()
        }),
        ..Default::default()
    };
    let secret = Secret {
        id: format!("x{number}"),
        spec: Some(SecretSpec {
            annotations: annotations(name),
            data: vec![1; 500],
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut task = typical_task(number);
    task.service_id = service.id.clone();
    task.service_annotations = annotations(name).map(Shared::new);
    (service, network, secret, task)
}

/// Deleted objects leave no row, index entry or cache entry.
#[tokio::test]
async fn deleted_objects_use_no_space() {
    const PER_KIND: u64 = 20;
    let store = TestStore::new();
    for cycle in 0..5 {
        // Create objects of four kinds. Each cycle gives the same IDs other names, so an index
        // entry that is left over would not be overwritten.
        let mut batch = store.batch();
        for number in 0..PER_KIND {
            let name = format!("service-{cycle}-{number}");
            let (service, network, secret, task) = indexed_objects(number, &name);
            let created = batch.update::<_, StoreError>(|tx| {
                tx.create(service.clone())?;
                tx.create(network.clone())?;
                tx.create(secret.clone())?;
                tx.create(task.clone()).map(drop)
            });
            created.await.unwrap();
        }
        batch.commit().await.unwrap();

        // At least three quarters of the `4 * PER_KIND` objects are cached, so the check for an
        // empty cache below is meaningful.
        let (cached_count, _) = store.cached_objects();
        assert!(cached_count as u64 >= 3 * PER_KIND);

        // Delete them all, by the IDs that `indexed_objects` gave them.
        let removed = store.update::<_, StoreError>(|tx| {
            for number in 0..PER_KIND {
                tx.delete::<Service>(&format!("s{number}"))?;
                tx.delete::<Network>(&format!("n{number}"))?;
                tx.delete::<Secret>(&format!("x{number}"))?;
                tx.delete::<Task>(&typical_task(number).id)?;
            }
            Ok(())
        });
        removed.await.unwrap();

        // The tables, the cache and the name index are empty.
        assert!(Table::ALL.into_iter().all(|table| store.len(table) == 0));
        let (cached_count, cached_bytes) = store.cached_objects();
        assert_eq!(cached_count, 0);
        assert_eq!(cached_bytes, 0);
        let prefix = By::NamePrefix(String::new());
        assert_eq!(store.view(|tx| tx.count::<Service>(prefix)).unwrap(), 0);

        // No row is left in the column families of the objects, or in those of their indexes.
        let view = store.db().view();
        for family in [
            ColumnFamily::Obj,
            ColumnFamily::Task,
            ColumnFamily::Uniq,
            ColumnFamily::Idx,
        ] {
            let has_rows = view.all_rows(family).next_row().unwrap().is_some();
            assert!(
                !has_rows,
                "{} still has rows in cycle {cycle}",
                family.name()
            );
        }
    }
}

/// A task without networks is indexed only by slot and by node, whatever its state.
#[tokio::test]
async fn task_has_two_index_entries() {
    let store = TestStore::new();
    let mut task = typical_task(1);
    task.node_id = "node".into();
    task.spec.get_or_insert_default().networks.clear();
    create(&store, task).await;
    let report = crate::storage::inspect::check::check(&store.db().view()).unwrap();
    assert_eq!(report.index_entries, 2);
}

/// The memory of a service's tasks must not grow with their number times the size of their spec.
#[tokio::test]
async fn large_tasks_share_each_spec_however_they_are_read() {
    // The tasks of one size fit into the object cache, and those of the other do not.
    for bytes in [10_000, 70_000] {
        let store = TestStore::new();
        let mut events = store.watch(&[Interest::All]);
        let mut tasks: Vec<Arc<Task>> = Vec::new();
        for slot in 0..40 {
            // An update is under way, so there are two specs.
            let container = ContainerSpec {
                env: vec!["x".repeat(bytes), (slot % 2).to_string()],
                ..ContainerSpec::default()
            };
            let mut new = task(&format!("t{slot}"), "s", slot);
            new.spec = Some(Shared::new(TaskSpec {
                runtime: Some(task_spec::Runtime::Container(container)),
                ..TaskSpec::default()
            }));
            store.update(|tx| tx.create(new)).await.unwrap();

            let batch = events.recv().await.unwrap();
            tasks.extend(batch.changes[0].get::<Task>().cloned());
        }

        for by in [By::All, By::ServiceId("s".into())] {
            tasks.extend(store.view(|view| view.find::<Task>(by)).unwrap());
        }
        let copies = tasks.iter().map(|task| std::ptr::from_ref(task.spec()));
        let copies = BTreeSet::from_iter(copies);
        assert_eq!((tasks.len(), copies.len()), (120, 2), "{bytes} bytes");
    }
}
