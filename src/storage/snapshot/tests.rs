//! Snapshot round trips between state directories.

use std::fs;
use std::path::Path;

use prost::bytes::Bytes;
use tempfile::TempDir;

use super::decode::CHUNK_BYTES_MAX;
use super::error::load_error;
use super::incoming::RECEIVED;
use super::*;
use crate::api::types::{
    Annotations, Config, ConfigSpec, Extension, IndexEntry, Meta, RaftMember, Resource,
    StoreSnapshot, Task, Version,
};
use crate::storage::crypto::seal::{Dek, DekRing};
use crate::storage::db::{DbOptions, active};
use crate::storage::dir::files::children;
use crate::storage::dir::state_dir::{self, StateDir};
use crate::storage::inspect::check::check_store;
use crate::storage::log::Identity;
use crate::storage::open::{RaftStoreOptions, RaftStores};
use crate::storage::store::apply::{CommittedEntry, Payload};
use crate::storage::store::load::INDEX_ENTRIES_PER_BATCH;
use crate::storage::store::proposal;
use crate::storage::tables::{Action, Table};
use crate::storage::testutil::{FullDisk, TestStore, ring};
use crate::storage::{By, Gap, Interest, RecvError, Tx};
use crate::testutil::syncs::assert_syncs;

fn config(id: &str, bytes: usize) -> Config {
    Config {
        id: id.to_owned(),
        spec: Some(ConfigSpec {
            annotations: Some(Annotations {
                name: format!("name-{id}"),
                ..Default::default()
            }),
            data: vec![7; bytes],
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Creates a store with 400 tasks and 400 configs. One config is larger than a snapshot chunk.
async fn populated_store() -> TestStore {
    let store = TestStore::new();
    for round in 0..20 {
        let create = move |tx: &mut Tx| -> Result<(), StoreError> {
            for number in 0..20 {
                let bytes = if number == 3 && round == 4 {
                    400_000
                } else {
                    1000
                };
                tx.create(config(&format!("c{round:02}{number:02}"), bytes))?;
                tx.create(Task {
                    id: format!("t{round:02}{number:02}"),
                    service_id: "s".into(),
                    node_id: format!("n{number}"),
                    slot: number,
                    meta: Some(Meta {
                        version: Some(Version { index: 9 }),
                        ..Default::default()
                    }),
                    ..Default::default()
                })?;
            }
            Ok(())
        };
        store.update(create).await.unwrap();
    }
    store
}

/// Opens the raft data as a starting manager does, which finishes an install.
fn open_stores(dir: &StateDir) -> RaftStores {
    RaftStores::open(dir, &ring(), &RaftStoreOptions::default()).unwrap()
}

/// Creates a state directory with an empty database and a raft log that has a member identity.
fn empty_member() -> (TempDir, Arc<StateDir>) {
    let dir = tempfile::tempdir().unwrap();
    let state_dir = Arc::new(StateDir::open(dir.path().join("state")).unwrap());
    let mut stores = open_stores(&state_dir);
    let identity = Identity {
        raft_id: 5,
        node_id: "n".into(),
        cluster_id: "c".into(),
        address: "a:1".into(),
        created_unix_s: 0,
    };
    stores
        .log
        .claim(identity, &Default::default(), &[])
        .unwrap();
    (dir, state_dir)
}

/// Starts a member's store, and returns it with its receiver of snapshots.
fn start_receiver(state_dir: &Arc<StateDir>) -> (Store, Incoming) {
    let store = Store::open(open_stores(state_dir).db).unwrap();
    (store.clone(), Incoming::new(state_dir.clone(), store))
}

/// Transfers a snapshot, but does not install it.
fn transfer(incoming: &Incoming, outgoing: &OutgoingSnapshot) {
    let mut transfer = incoming.begin(&outgoing.metadata()).unwrap();
    let is_complete = outgoing.write(|chunk| transfer.push(chunk.into()).is_ok());
    assert!(is_complete.unwrap());
    transfer.finish().unwrap();
}

/// Starts a member, and transfers a snapshot to it.
fn receive(state_dir: &Arc<StateDir>, outgoing: &OutgoingSnapshot) -> Incoming {
    let (_, incoming) = start_receiver(state_dir);
    transfer(&incoming, outgoing);
    incoming
}

fn is_installed(incoming: &Incoming, index: u64, term: u64) -> bool {
    incoming.install(index, term).unwrap().is_some()
}

/// Returns whether no snapshot takes up space beside the member's first database.
fn has_no_remains(state_dir: &StateDir) -> bool {
    let first = active::database_path(state_dir, active::FIRST_NUMBER);
    let mut entries = children(&state_dir.raft_db()).unwrap();
    entries.sort();
    entries == [first, state_dir.raft_active()] && !state_dir.raft().join("incoming").exists()
}

// The database would otherwise use disk space until the next transfer, which may never come.
#[tokio::test]
async fn aborted_transfer_leaves_nothing() {
    let outgoing = OutgoingSnapshot::from_store(&*populated_store().await).unwrap();
    let (_dir, state_dir) = empty_member();
    let (_, incoming) = start_receiver(&state_dir);
    let mut transfer = incoming.begin(&outgoing.metadata()).unwrap();
    transfer.push(concat_chunks(&outgoing).0.into()).unwrap();
    assert!(!has_no_remains(&state_dir));

    drop(transfer);
    assert!(has_no_remains(&state_dir));
}

#[test]
fn snapshot_is_refused_only_while_the_disk_is_full() {
    let (dir, state_dir) = empty_member();
    let (_, incoming) = start_receiver(&state_dir);
    let mut transfer = incoming.begin(&Default::default()).unwrap();
    transfer.push(Default::default()).unwrap();

    let full = FullDisk::at(&state_dir.raft_db());
    let pushed = transfer.push(Default::default());
    assert!(matches!(pushed, Err(SnapshotError::Full)));

    // There is room again, although less than at the start of the first transfer.
    drop(full);
    drop(transfer);
    fs::write(dir.path().join("other"), vec![1; 4 << 20]).unwrap();
    let mut transfer = incoming.begin(&Default::default()).unwrap();
    transfer.push(Default::default()).unwrap();
}

/// A directory cannot be renamed to another disk.
#[test]
fn snapshot_is_installed_if_the_databases_have_a_disk_of_their_own() {
    let disk = tempfile::tempdir_in("/dev/shm").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let state_dir = Arc::new(StateDir::open(dir.path()).unwrap());
    fs::create_dir(state_dir.raft()).unwrap();
    std::os::unix::fs::symlink(disk.path(), state_dir.raft_db()).unwrap();

    let source = TestStore::new();
    apply_membership(&source);
    let incoming = receive(&state_dir, &OutgoingSnapshot::from_store(&source).unwrap());
    assert!(is_installed(&incoming, 1000, 3));
    assert!(disk.path().join("2/CURRENT").exists());
}

/// Creates a member that has received a snapshot at index 1000 and term 3.
async fn member_with_received_snapshot() -> (TempDir, Arc<StateDir>, Incoming) {
    let store = populated_store().await;
    apply_membership(&store);
    let outgoing = OutgoingSnapshot::from_store(&store).unwrap();
    let (dir, state_dir) = empty_member();
    let incoming = receive(&state_dir, &outgoing);
    (dir, state_dir, incoming)
}

/// After a power loss, the active database must be complete, and the log must not have dropped
/// entries for a snapshot that is gone.
#[tokio::test]
async fn install_syncs_the_database_then_its_name_then_the_log() {
    let (_dir, state_dir, incoming) = member_with_received_snapshot().await;
    let order = ["raft/db", ".tmp-ACTIVE", "raft/db", ".raftlog"];
    assert_syncs(&order, || {
        assert!(is_installed(&incoming, 1000, 3));
        drop(incoming);
        open_stores(&state_dir)
    });
}

/// RocksDB syncs its table files and its manifest. A power loss may take anything else.
#[tokio::test]
async fn activated_snapshot_is_complete_in_its_synced_files() {
    let source = populated_store().await;
    apply_membership(&source);
    let (_dir, state_dir) = empty_member();
    let (store, incoming) = start_receiver(&state_dir);
    transfer(&incoming, &OutgoingSnapshot::from_store(&source).unwrap());
    assert!(is_installed(&incoming, 1000, 3));

    // Copy the files while the database is open, because closing it would sync.
    let survivor = tempfile::tempdir().unwrap();
    for file in store.db().files_to_back_up().unwrap() {
        fs::copy(&file, survivor.path().join(file.file_name().unwrap())).unwrap();
    }

    let db = Db::open(survivor.path(), &ring(), &DbOptions::default()).unwrap();
    let store = Store::open(Arc::new(db)).unwrap();
    assert_eq!(store.applied(), 1000);
    let (configs, tasks) = objects_of(&store);
    assert_eq!((configs.len(), tasks.len()), (400, 400));
}

/// Returns the concatenated chunks and their count.
fn concat_chunks(outgoing: &OutgoingSnapshot) -> (Vec<u8>, usize) {
    let (mut encoded, mut count) = (Vec::new(), 0);
    outgoing
        .write(|chunk| {
            count += 1;
            encoded.extend(chunk);
            true
        })
        .unwrap();
    (encoded, count)
}

fn objects_of(store: &Store) -> (Vec<Arc<Config>>, Vec<Arc<Task>>) {
    store.view(|tx| {
        let configs = tx.find::<Config>(By::All).unwrap();
        let tasks = tx.find::<Task>(By::All).unwrap();
        (configs, tasks)
    })
}

/// Applies a membership entry, which moves the store to index 1000 and term 3.
fn apply_membership(store: &TestStore) -> Membership {
    let membership = Membership {
        conf_state: raftpb::ConfState {
            voters: vec![1, 5],
            ..Default::default()
        },
        members: vec![RaftMember {
            raft_id: 5,
            node_id: "n".into(),
            addr: "host.example:1".into(),
            status: None,
        }],
        removed: vec![3, 4],
    };
    let entry = CommittedEntry {
        index: 1000,
        term: 3,
        payload: Payload::Membership(membership.clone()),
    };
    store.apply(vec![entry]).unwrap();
    membership
}

#[tokio::test]
async fn snapshot_round_trips() {
    let store = populated_store().await;
    let membership = apply_membership(&store);
    let outgoing = OutgoingSnapshot::from_store(&store).unwrap();
    let metadata = outgoing.metadata();
    assert_eq!((metadata.index(), metadata.term()), (1000, 3));

    // The concatenated chunks form one message, as SwarmKit reads it.
    let (encoded, count) = concat_chunks(&outgoing);
    // The configs alone have 800 kB, which takes several chunks.
    assert!(count >= 3, "{count}");
    let message = Snapshot::decode(encoded.as_slice()).unwrap();
    let objects = message.store.unwrap();
    assert_eq!((objects.configs.len(), objects.tasks.len()), (400, 400));
    assert_eq!(message.membership.unwrap().removed, [3, 4]);

    let (_dir, state_dir) = empty_member();
    drop(receive(&state_dir, &outgoing));
    // A start deletes a snapshot that was received but not installed.
    assert_eq!(open_stores(&state_dir).applied.index, 0);
    assert!(has_no_remains(&state_dir));

    let incoming = receive(&state_dir, &outgoing);
    for file in children(&state_dir.raft_db().join(RECEIVED)).unwrap() {
        let (stored, name) = (fs::read(&file).unwrap(), b"name-c0000");
        let has_name = stored.windows(name.len()).any(|window| window == name);
        assert!(!has_name, "plaintext in {file:?}");
    }
    assert!(is_installed(&incoming, 1000, 3));
    drop(incoming);

    let stores = open_stores(&state_dir);
    assert_eq!((stores.applied.index, stores.applied.term), (1000, 3));
    assert_eq!(stores.log.first_index(), 1001);
    assert!(!state_dir.raft_db().join(RECEIVED).exists());
    let installed = Store::open(stores.db.clone()).unwrap();
    assert_eq!(installed.membership(), membership);
    assert_eq!(objects_of(&installed), objects_of(&store.store()));
    let by_name = installed.view(|tx| tx.find::<Config>(By::Name("name-c0403".into())));
    assert_eq!(by_name.unwrap().len(), 1);
    let by_node = installed.view(|tx| tx.find::<Task>(By::NodeId("n7".into())));
    assert_eq!(by_node.unwrap().len(), 20);
    assert!(check_store(&installed).unwrap().is_clean());
    drop((installed, stores));
    // The installed state survives another restart.
    let stores = open_stores(&state_dir);
    assert_eq!(stores.applied.index, 1000);
}

/// The number of chunks can exceed the raft index of the snapshot, as in a new cluster with one
/// large service.
#[tokio::test]
async fn large_snapshot_at_a_low_raft_index_is_installed() {
    let store = TestStore::new();
    let create = |tx: &mut Tx| -> Result<(), StoreError> {
        for number in 0..3 {
            tx.create(config(&format!("c{number}"), 400_000))?;
        }
        Ok(())
    };
    store.update(create).await.unwrap();
    let outgoing = OutgoingSnapshot::from_store(&store).unwrap();
    let metadata = outgoing.metadata();
    // The test store's index advances by 3 per entry.
    assert_eq!((metadata.index(), metadata.term()), (3, 1));
    let (_dir, state_dir) = empty_member();
    let incoming = receive(&state_dir, &outgoing);
    assert!(is_installed(&incoming, 3, 1));
    drop(incoming);
    let stores = open_stores(&state_dir);
    assert_eq!((stores.applied.index, stores.applied.term), (3, 1));
    let installed = Store::open(stores.db.clone()).unwrap();
    assert_eq!(objects_of(&installed), objects_of(&store.store()));
    assert!(check_store(&installed).unwrap().is_clean());
}

/// Builds a config without data.
fn named_config(id: &str, name: &str) -> Config {
    Config {
        id: id.into(),
        spec: Some(ConfigSpec {
            annotations: Some(Annotations {
                name: name.into(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Applies a log entry at `index` that creates these configs, and checks that it was valid.
fn apply_configs(store: &Store, index: u64, configs: &[Config]) {
    let payloads: Vec<Bytes> = configs.iter().map(|c| c.encode_to_vec().into()).collect();
    let changes = payloads.iter().map(|p| (Action::Create, Table::Config, p));
    let entry = CommittedEntry {
        index,
        term: 1,
        payload: Payload::Request(proposal::encode(0, 0, changes).into()),
    };
    store.apply(vec![entry]).unwrap();
    assert_eq!(store.discarded_indexes().unwrap().len(), 0);
}

/// A snapshot is installed into a store that is in use. An open view keeps reading the old state,
/// and a subscriber gets an error, because the snapshot has no events for the changes in it.
#[tokio::test]
async fn online_install_replaces_the_state_and_ends_subscriptions() {
    // The receiver has four configs, of which the snapshot keeps one and renames another.
    let (_dir, state_dir) = empty_member();
    let stores = open_stores(&state_dir);
    let old_db_path = stores.db.path().to_owned();
    let store = Store::open(stores.db).unwrap();
    let old = ["same", "other", "gone", "also-gone"].map(|id| named_config(id, id));
    apply_configs(&store, 5, &old);

    // The sender has three configs. The name "gone" now belongs to the config with the ID "new".
    let source = TestStore::new();
    let new = [
        named_config("same", "same"),
        named_config("other", "changed"),
        named_config("new", "gone"),
    ];
    apply_configs(&source, 5, &new);
    let membership = apply_membership(&source);

    // Transfer the sender's snapshot, which ends at that membership entry.
    let (snapshot_index, snapshot_term) = (1000, 3);
    let outgoing = OutgoingSnapshot::from_store(&source).unwrap();
    let incoming = Incoming::new(state_dir.clone(), store.clone());
    transfer(&incoming, &outgoing);

    // Subscribe, and install the snapshot while a view is open. That view still reads the old
    // database.
    let mut events = store.watch(&[Interest::Table(Table::Config)]);
    store.view(|before| {
        let installed = incoming.install(snapshot_index, snapshot_term);
        assert_eq!(installed.unwrap(), Some(membership));
        let gone = before.get::<Config>("gone").unwrap();
        assert_eq!(gone.unwrap().id, "gone");
        assert!(old_db_path.exists());
    });

    // The subscriber learns that it has missed the changes up to the snapshot's index.
    let error = events.try_recv().unwrap_err();
    assert_eq!(error, RecvError::Lagged(Gap::Snapshot(snapshot_index)));

    // New views see only the snapshot's objects.
    let named = store.view(|tx| tx.find::<Config>(By::Name("gone".into())));
    assert_eq!(named.unwrap()[0].id, "new");
    assert_eq!(store.applied(), snapshot_index);
    assert_eq!(store.len(Table::Config), new.len() as u64);
    assert!(check_store(&store).unwrap().is_clean());

    // With its last view closed, the old database is deleted.
    assert!(!old_db_path.exists(), "the old database should be removed");
    store.finish_install().unwrap();
}

#[test]
fn later_snapshot_replaces_one_that_is_not_installed() {
    let source = TestStore::new();
    apply_membership(&source);
    let (_dir, state_dir) = empty_member();
    let incoming = receive(&state_dir, &OutgoingSnapshot::from_store(&source).unwrap());

    let entry = CommittedEntry {
        index: 2000,
        term: 3,
        payload: Payload::Empty,
    };
    source.apply(vec![entry]).unwrap();
    transfer(&incoming, &OutgoingSnapshot::from_store(&source).unwrap());

    assert!(!is_installed(&incoming, 1000, 3));
    assert!(is_installed(&incoming, 2000, 3));
}

#[tokio::test]
async fn snapshot_that_is_damaged_before_its_install_changes_nothing() {
    for pattern in ["MANIFEST", "CURRENT", ".sst"] {
        let (_dir, state_dir, incoming) = member_with_received_snapshot().await;
        for file in children(&state_dir.raft_db().join(RECEIVED)).unwrap() {
            if file.to_string_lossy().contains(pattern) {
                let bytes = fs::read(&file).unwrap();
                fs::write(&file, &bytes[..bytes.len() / 2]).unwrap();
            }
        }

        assert!(!is_installed(&incoming, 1000, 3), "{pattern}");
        assert!(has_no_remains(&state_dir), "{pattern}");
        drop(incoming);
        assert_eq!(open_stores(&state_dir).applied.index, 0, "{pattern}");
    }
}

/// The rotation would end by dropping the key of the snapshot's rows.
#[test]
fn snapshot_is_discarded_if_the_data_key_changes_before_its_install() {
    let source = TestStore::new();
    apply_membership(&source);
    let outgoing = OutgoingSnapshot::from_store(&source).unwrap();
    let (_dir, state_dir) = empty_member();
    let (store, incoming) = start_receiver(&state_dir);
    transfer(&incoming, &outgoing);

    let rotating = DekRing::new(Dek::generate().unwrap(), vec![ring().current().clone()]);
    store.db().set_keys(rotating).unwrap();
    assert!(!is_installed(&incoming, 1000, 3));
    assert!(has_no_remains(&state_dir));

    transfer(&incoming, &outgoing);
    assert!(is_installed(&incoming, 1000, 3));
}

#[test]
fn start_deletes_what_an_interrupted_transfer_or_install_has_left() {
    let (_dir, state_dir) = empty_member();
    // Version 0.9 kept a snapshot in the file `accepted` until it was installed.
    for leftover in [
        "db/incoming.part/CURRENT",
        "db/incoming.received/CURRENT",
        "db/2/CURRENT",
        "incoming/accepted",
    ] {
        let file = state_dir.raft().join(leftover);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "half").unwrap();
    }

    assert_eq!(open_stores(&state_dir).applied.index, 0);
    assert!(has_no_remains(&state_dir));
}

/// Transfers an encoded snapshot in chunks of `bytes` bytes, with an empty chunk before each, and
/// installs it.
fn install_in_chunks(
    state_dir: &Arc<StateDir>,
    metadata: &raftpb::SnapshotMetadata,
    encoded: &[u8],
    bytes: usize,
) -> Result<(), SnapshotError> {
    let (_, incoming) = start_receiver(state_dir);
    let mut transfer = incoming.begin(metadata)?;
    for chunk in encoded.chunks(bytes) {
        transfer.push(Default::default())?;
        transfer.push(chunk.to_vec().into())?;
    }
    transfer.finish()?;
    assert!(is_installed(&incoming, metadata.index(), metadata.term()));
    Ok(())
}

// SwarmKit splits by size, even inside objects and varints.
#[tokio::test]
async fn chunks_may_be_split_anywhere() {
    let store = populated_store().await;
    let membership = apply_membership(&store);
    let outgoing = OutgoingSnapshot::from_store(&store).unwrap();
    let (bytes, _) = concat_chunks(&outgoing);
    // Re-encode as SwarmKit does, with all objects in one occurrence of the `store` field.
    let encoded = Snapshot::decode(bytes.as_slice()).unwrap().encode_to_vec();
    // Chunks smaller than one config, chunks of many objects, and one chunk for everything.
    for size in [997, 100_003, 4 * 1024 * 1024] {
        let (_dir, state_dir) = empty_member();
        install_in_chunks(&state_dir, &outgoing.metadata(), &encoded, size).unwrap();
        let stores = open_stores(&state_dir);
        assert_eq!(stores.applied.index, 1000, "chunk size {size}");
        let installed = Store::open(stores.db.clone()).unwrap();
        assert_eq!(installed.membership(), membership);
        assert_eq!(
            objects_of(&installed),
            objects_of(&store.store()),
            "chunk size {size}"
        );
    }
    // A truncated snapshot is not installed.
    for missing in [1, 50_000] {
        let (_dir, state_dir) = empty_member();
        let short = &encoded[..encoded.len() - missing];
        let result = install_in_chunks(&state_dir, &outgoing.metadata(), short, 100_003);
        assert!(matches!(result, Err(SnapshotError::Corrupt(_))));
        assert!(has_no_remains(&state_dir));
        let stores = open_stores(&state_dir);
        assert_eq!(stores.applied.index, 0, "{missing} bytes missing");
    }
}

/// SwarmKit encodes `Resource` objects before the extensions that register their kinds.
#[tokio::test]
async fn resources_may_come_before_their_extension() {
    let store = TestStore::new();
    let named = |name: &str| {
        Some(Annotations {
            name: name.into(),
            ..Default::default()
        })
    };
    let create = |tx: &mut Tx| -> Result<(), StoreError> {
        tx.create(Extension {
            id: "e".into(),
            annotations: named("kind"),
            ..Default::default()
        })?;
        tx.create(Resource {
            id: "r".into(),
            annotations: named("name"),
            kind: "kind".into(),
            ..Default::default()
        })?;
        Ok(())
    };
    store.update(create).await.unwrap();
    apply_membership(&store);
    let outgoing = OutgoingSnapshot::from_store(&store).unwrap();
    let (bytes, _) = concat_chunks(&outgoing);
    let encoded = Snapshot::decode(bytes.as_slice()).unwrap().encode_to_vec();
    for size in [20, encoded.len()] {
        let (_dir, state_dir) = empty_member();
        install_in_chunks(&state_dir, &outgoing.metadata(), &encoded, size).unwrap();
        let stores = open_stores(&state_dir);
        assert_eq!(stores.applied.index, 1000, "chunk size {size}");
        let installed = Store::open(stores.db.clone()).unwrap();
        let resource = installed.view(|tx| tx.get::<Resource>("r")).unwrap();
        assert_eq!(resource.unwrap().kind, "kind");
    }
}

/// Installs a snapshot of these objects. Returns `None` if it is discarded.
fn install_objects(objects: StoreSnapshot) -> Option<(TempDir, Store)> {
    let snapshot = Snapshot {
        store: Some(objects),
        ..Default::default()
    };
    let metadata = raftpb::SnapshotMetadata {
        index: Some(1000),
        term: Some(3),
        ..Default::default()
    };

    let (dir, state_dir) = empty_member();
    let result = install_in_chunks(
        &state_dir,
        &metadata,
        &snapshot.encode_to_vec(),
        CHUNK_BYTES,
    );
    assert!(matches!(result, Ok(()) | Err(SnapshotError::Corrupt(_))));

    let (store, _) = start_receiver(&state_dir);
    assert_eq!(store.applied(), if result.is_ok() { 1000 } else { 0 });
    result.ok().map(|()| (dir, store))
}

fn tasks(ids: &[&str]) -> StoreSnapshot {
    let task = |id: &&str| Task {
        id: (*id).to_owned(),
        service_id: "s".into(),
        ..Default::default()
    };
    StoreSnapshot {
        tasks: ids.iter().map(task).collect(),
        ..Default::default()
    }
}

#[test]
fn snapshot_with_an_object_that_the_store_would_reject_changes_nothing() {
    let named = |name: &str| {
        Some(Annotations {
            name: name.into(),
            ..Default::default()
        })
    };
    let namesake = Config {
        id: "b".into(),
        ..config("A", 10)
    };
    let same_name = StoreSnapshot {
        configs: vec![config("a", 10), namesake],
        ..Default::default()
    };
    let reserved_name = StoreSnapshot {
        extensions: vec![Extension {
            id: "e".into(),
            annotations: named("task"),
            ..Default::default()
        }],
        ..Default::default()
    };
    let unknown_kind = StoreSnapshot {
        resources: vec![Resource {
            id: "r".into(),
            annotations: named("name"),
            kind: "kind".into(),
            ..Default::default()
        }],
        ..Default::default()
    };

    for (fault, objects) in [
        ("adjacent duplicate", tasks(&["a", "a"])),
        ("distant duplicate", tasks(&["a", "b", "a"])),
        ("same name", same_name),
        ("reserved name", reserved_name),
        ("unknown kind", unknown_kind),
    ] {
        assert!(install_objects(objects).is_none(), "{fault}");
    }
}

#[test]
fn objects_may_come_in_any_order() {
    let (_dir, store) = install_objects(tasks(&["b", "c", "a"])).unwrap();
    assert_eq!(objects_of(&store).1.len(), 3);
    assert!(check_store(&store).unwrap().is_clean());
}

/// The loader writes index entries and name records in batches, and counts at the end.
#[test]
fn index_that_takes_several_batches_is_complete() {
    let mut first = config("a", 10);
    let annotations = first.spec.as_mut().unwrap().annotations.as_mut().unwrap();
    let entry = |number: usize| IndexEntry {
        key: "key".into(),
        val: number.to_string(),
    };
    annotations.indices = (0..INDEX_ENTRIES_PER_BATCH).map(entry).collect();

    // The second config ends in a later chunk than the first.
    let objects = StoreSnapshot {
        configs: vec![first, config("b", CHUNK_BYTES)],
        ..tasks(&["t"])
    };
    let (_dir, store) = install_objects(objects).unwrap();
    assert_eq!(store.len(Table::Config), 2);
    assert!(check_store(&store).unwrap().is_clean());
}

#[tokio::test]
async fn install_requires_matching_index_and_term() {
    let (_dir, _, incoming) = member_with_received_snapshot().await;
    assert!(!is_installed(&incoming, 999, 3));
    assert!(!is_installed(&incoming, 1000, 2));

    assert!(is_installed(&incoming, 1000, 3));
    assert!(!is_installed(&incoming, 1000, 3), "installed twice");
}

/// Returns the key and decrypted payload of every row.
fn payloads(db: &Arc<Db>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let view = db.view();
    let mut found = Vec::new();
    for family in [ColumnFamily::Obj, ColumnFamily::Task] {
        let mut stored = view.all_rows(family);
        while let Some((key, sealed)) = stored.next_row().unwrap() {
            found.push((key.to_vec(), rows::open(db, key, sealed).unwrap().payload));
        }
    }
    found
}

/// Appends unknown fields, as a newer version might write them.
fn append_unknown_fields(message: &mut Vec<u8>) {
    encode_key(15_999, WireType::LengthDelimited, message);
    encode_varint(6, message);
    message.extend(b"future");
    encode_key(15_998, WireType::Varint, message);
    encode_varint(77, message);
}

/// Encodes a config and a task with top-level and nested unknown fields, in non-canonical order.
fn objects_with_unknown_fields() -> [(Table, Bytes); 2] {
    let mut spec = ConfigSpec {
        data: b"data".to_vec(),
        ..Default::default()
    }
    .encode_to_vec();
    append_unknown_fields(&mut spec);
    let mut config = Vec::new();
    append_unknown_fields(&mut config);
    // Field 3 is `Config.spec`.
    encode_key(3, WireType::LengthDelimited, &mut config);
    encode_varint(spec.len() as u64, &mut config);
    config.extend(spec);
    config.extend(
        Config {
            id: "future-config".into(),
            ..Default::default()
        }
        .encode_to_vec(),
    );
    let mut task = Task {
        id: "future-task".into(),
        service_id: "s".into(),
        ..Default::default()
    }
    .encode_to_vec();
    append_unknown_fields(&mut task);
    [(Table::Config, config.into()), (Table::Task, task.into())]
}

#[tokio::test]
async fn unknown_fields_survive_byte_for_byte() {
    let store = populated_store().await;
    let objects = objects_with_unknown_fields();
    // Apply a create and an update, as if proposed by another manager.
    for (index, action) in [(900, Action::Create), (901, Action::Update)] {
        let bytes = objects
            .iter()
            .map(|(table, payload)| proposal::change_bytes(*table, payload.len()))
            .sum();
        let changes = objects
            .iter()
            .map(|(table, payload)| (action, *table, payload));
        let entry = CommittedEntry {
            index,
            term: 3,
            payload: Payload::Request(proposal::encode(0, bytes, changes).into()),
        };
        store.apply(vec![entry]).unwrap();
    }
    assert_eq!(store.discarded_indexes().unwrap().len(), 0);
    apply_membership(&store);
    let applied = payloads(&store.db());
    for (table, payload) in &objects {
        let is_row = |(key, stored): &&(Vec<u8>, Vec<u8>)| {
            key.first() == Some(&(*table as u8)) && stored == payload
        };
        assert_eq!(applied.iter().filter(is_row).count(), 1, "{table:?}");
    }
    let config = store
        .view(|tx| tx.get::<Config>("future-config"))
        .unwrap()
        .unwrap();
    assert_eq!(config.spec.as_ref().unwrap().data, b"data");

    let outgoing = OutgoingSnapshot::from_store(&store).unwrap();
    let (sent, _) = concat_chunks(&outgoing);
    let (_dir, state_dir) = empty_member();
    assert!(is_installed(&receive(&state_dir, &outgoing), 1000, 3));
    let stores = open_stores(&state_dir);
    assert_eq!(stores.applied.index, 1000);
    assert!(payloads(&stores.db) == applied, "rows differ");
    // A snapshot of the installed database has the same bytes.
    let again = OutgoingSnapshot::from_database(&stores.db).unwrap();
    assert!(concat_chunks(&again).0 == sent, "the snapshots differ");
}

#[test]
fn oversized_chunk_is_refused() {
    let (_dir, state_dir) = empty_member();
    let (_, incoming) = start_receiver(&state_dir);
    let mut transfer = incoming.begin(&Default::default()).unwrap();
    let error = transfer
        .push(vec![7; CHUNK_BYTES_MAX + 1].into())
        .unwrap_err();
    assert!(error.to_string().contains("chunk too large"), "{error}");
}

#[test]
fn only_an_invalid_object_makes_a_snapshot_corrupt() {
    use crate::storage::failure::FailureKind;
    let disk_error = |kind| load_error(StoreError::Disk(kind, String::new()).into());
    assert!(disk_error(FailureKind::NoSpace).is_disk_full());
    let local = disk_error(FailureKind::Corruption);
    assert!(matches!(local, SnapshotError::Store(_)) && !local.is_disk_full());

    let no_space = || state_dir::require_free(Path::new("/"), u64::MAX).unwrap_err();
    assert!(SnapshotError::Dir(no_space()).is_disk_full());
    assert!(SnapshotError::Db(no_space().into()).is_disk_full());

    let invalid = load_error(StoreError::Exist.into());
    assert!(matches!(invalid, SnapshotError::Corrupt(_)) && !invalid.is_disk_full());
}

#[tokio::test]
async fn snapshot_with_a_refused_chunk_or_a_corrupt_row_is_not_sent_in_full() {
    let store = TestStore::new();
    for id in ["a", "b", "c"] {
        let create = |tx: &mut Tx| tx.create(config(id, CHUNK_BYTES));
        store.update(create).await.unwrap();
    }

    // Each config has a chunk of its own.
    for refused in 1..=3 {
        let mut sent = 0;
        let is_complete = OutgoingSnapshot::from_store(&store).unwrap().write(|_| {
            sent += 1;
            sent != refused
        });
        assert!(!is_complete.unwrap(), "chunk {refused}");
        assert_eq!(sent, refused);
    }

    // The first key belongs to a table, and the second, which sorts before it, does not.
    let db = store.db();
    for key in [[Table::Config as u8, 0], [0, 0]] {
        let mut changes = db.changes();
        changes.put(ColumnFamily::Obj, &key, b"not sealed");
        changes.commit().unwrap();
        let written = OutgoingSnapshot::from_store(&store)
            .unwrap()
            .write(|_| true);
        assert!(matches!(written, Err(StoreError::Disk(..))), "{key:?}");
    }
}

#[cfg(feature = "failpoints")]
mod failpoints {
    use super::*;

    /// The rename of `ACTIVE`, the file that names the database in use, may reach the disk even if
    /// the following sync fails. The new database must therefore not be deleted.
    #[tokio::test]
    async fn active_database_is_kept_after_failed_sync() {
        if crate::testutil::child::passed_in_own_process() {
            return;
        }
        let (_dir, state_dir, incoming) = member_with_received_snapshot().await;
        let scenario = fail::FailScenario::setup();
        fail::cfg("snapshot::after_active", "return").unwrap();
        assert!(incoming.install(1000, 3).is_err());
        scenario.teardown();

        drop(incoming);
        assert_eq!(open_stores(&state_dir).applied.index, 1000);
    }
}
