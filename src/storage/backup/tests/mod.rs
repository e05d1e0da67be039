//! Tests of backup, restore and retention.

mod without_database;

use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use super::write::SmallFile;
use super::*;
use crate::api::types::{Annotations, Node, NodeSpec};
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::DbError;
use crate::storage::dir::space::Allowance;
use crate::storage::dir::state_dir::{BACKUP_FILE, StateDir};
use crate::storage::inspect::check::check_store;
use crate::storage::log::RESTORED_MARKER;
use crate::storage::open::{RaftStoreOptions, RaftStores};
use crate::storage::testutil::{TestStore, ring};
use crate::storage::{StoreError, Table};
use crate::testutil::syncs::assert_syncs;

const NODE: &str = "node1";
const STATE_DIR: &str = "/srv/swarmd";

fn author() -> Author {
    Author::new(NODE, Path::new(STATE_DIR), Some(1))
}

fn ignore_progress() -> impl FnMut(Progress) -> ControlFlow<()> {
    |_| ControlFlow::Continue(())
}

fn source_info() -> SourceInfo {
    SourceInfo {
        cluster_id: "cluster1".into(),
        node_id: NODE.into(),
        raft_id: 7,
        epoch: 1,
        state_dir: STATE_DIR.into(),
        unlock_key_fingerprint: None,
        digests: Default::default(),
        created_at: jiff::Timestamp::now(),
        address: "127.0.0.1:1".into(),
        applied: 0,
        term: 9,
        locked: false,
    }
}

fn small_files() -> Vec<SmallFile> {
    let file = |path: &str, text: &str, mode| SmallFile {
        path: path.to_owned(),
        bytes: Zeroizing::new(text.as_bytes().to_vec()),
        mode,
    };
    vec![
        file("certificates/swarm-node.crt", "certificate", 0o644),
        file("certificates/swarm-node.key", "the secret node key", 0o600),
        file("raft/FORMAT", "swarm-manager raft data, format 1\n", 0o600),
        file("state.json", "[]", 0o600),
    ]
}

async fn create_nodes(store: &TestStore, from: usize, to: usize) {
    for number in from..to {
        let node = Node {
            id: format!("id{number}"),
            spec: Some(NodeSpec {
                annotations: Some(Annotations {
                    name: format!("n{number}"),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        store
            .update(|tx| tx.create(node))
            .await
            .expect("the node is created");
    }
}

fn back_up(
    store: &TestStore,
    directory: &Path,
    passphrase: Option<&Passphrase>,
) -> Result<Backup, BackupError> {
    let staging = tempfile::tempdir().unwrap();
    let checkpoint = staging.path().join("1");
    store.checkpoint(&checkpoint)?;
    prepare_directory(directory)?;
    remove_partials(directory, NODE)?;
    let destination = Destination {
        directory,
        passphrase,
        manager: None,
        allowance: Allowance::Privileged,
    };
    write(
        &destination,
        &source_info(),
        &small_files(),
        &checkpoint,
        &ring(),
        &mut ignore_progress(),
        |_, _| Ok(()),
    )
}

/// Restores a backup and returns its applied index.
fn restore_to(
    path: &Path,
    passphrase: Option<&Passphrase>,
    target: &Path,
) -> Result<u64, BackupError> {
    let backup = Backup::open(path, passphrase)?;
    restore(&backup, target, &ring(), &mut ignore_progress())?.commit()?;
    Ok(backup.header.applied)
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn corrupt_database_is_not_backed_up() {
    let directory = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 200).await;
    store.db().flush().unwrap();
    let files = store.db().table_files().unwrap();
    let largest = files.iter().max_by_key(|file| file.bytes).unwrap();
    let mut content = fs::read(&largest.path).unwrap();
    // The middle of the file is in a data block, which opening the database does not read.
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(&largest.path, content).unwrap();

    let error = back_up(&store, directory.path(), None).unwrap_err();
    assert!(
        matches!(error, BackupError::Db(DbError::CorruptTable { .. })),
        "{error}"
    );
    assert!(list(directory.path()).unwrap().is_empty());
}

#[tokio::test]
async fn wiped_records_of_the_live_manifest_fail_the_backup() {
    for is_followed_by_writes in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let store = TestStore::new();
        store.db().flush().unwrap();
        let manifest = crate::storage::db::manifest::current(store.db().path()).unwrap();
        let intact_bytes = fs::read(&manifest).unwrap().len();
        create_nodes(&store, 0, 1).await;
        store.db().flush().unwrap();
        store.db().verify_manifest().unwrap();

        // Write in place, because a compaction may be appending to the file.
        let zeros = vec![0; fs::read(&manifest).unwrap().len() - intact_bytes];
        let file = fs::File::options().write(true).open(&manifest).unwrap();
        file.write_all_at(&zeros, intact_bytes as u64).unwrap();
        if is_followed_by_writes {
            create_nodes(&store, 1, 2).await;
        }

        store.db().verify_manifest().unwrap_err();
        let error = back_up(&store, directory.path(), None).unwrap_err();
        assert!(error.to_string().contains("MANIFEST-"), "{error}");
        assert!(list(directory.path()).unwrap().is_empty());
    }
}

#[test]
fn checkpoint_that_is_behind_the_store_is_not_backed_up() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    let checkpoint = temp.path().join("1");
    store.checkpoint(&checkpoint).unwrap();
    let destination = Destination {
        directory: temp.path(),
        passphrase: None,
        manager: None,
        allowance: Allowance::Privileged,
    };
    let source = SourceInfo {
        applied: store.applied() + 1,
        ..source_info()
    };

    let error = write(
        &destination,
        &source,
        &[],
        &checkpoint,
        &ring(),
        &mut ignore_progress(),
        |_, _| Ok(()),
    )
    .unwrap_err();
    assert!(
        matches!(error, BackupError::Db(DbError::Behind { .. })),
        "{error}"
    );
}

#[test]
fn lost_file_of_options_stops_no_backup() {
    let directory = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    // The second time, the option that is set to rewrite the file already has its value.
    for _ in 0..2 {
        for file in files_below(store.db().path()) {
            if file.to_string_lossy().contains("/OPTIONS-") {
                fs::remove_file(file).unwrap();
            }
        }
        back_up(&store, directory.path(), None).unwrap();
    }
}

#[test]
fn backup_on_the_disk_of_the_database_also_needs_room_for_its_checkpoint() {
    let store = TestStore::new();
    let temp = tempfile::tempdir().unwrap();
    let dir = StateDir::open(temp.path()).unwrap();

    // A sparse WAL as large as the free space: the backup alone would only just fail to fit.
    let free = dir.free_bytes().unwrap().min(1 << 43);
    let wal = fs::File::create(store.path().join("sparse.log")).unwrap();
    wal.set_len(free).unwrap();

    let missing =
        missing_space(store.db(), &dir, temp.path(), None, Allowance::Privileged).unwrap();
    let expected = (2 * free).saturating_sub(dir.free_bytes().unwrap());
    assert!(missing >= expected / 2, "{missing} of {expected} bytes");
}

/// Lists all files below a directory.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files
}

/// Flips a bit in place, so that the damage reaches every hard link of the file.
fn flip_bit(path: &Path) {
    let mut content = fs::read(path).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(path, content).unwrap();
}

#[tokio::test]
async fn damage_to_the_live_database_reaches_no_backup() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 5).await;
    let first = back_up(&store, temp.path(), None).unwrap();
    let second = back_up(&store, temp.path(), None).unwrap();
    mirror::update(temp.path(), &second.path, None, &mut ignore_progress()).unwrap();

    for table in store.db().table_files().unwrap() {
        flip_bit(&table.path);
    }

    first.verify(&mut ignore_progress()).unwrap();
    second.verify(&mut ignore_progress()).unwrap();
    for file in files_below(temp.path()) {
        assert_eq!(file.metadata().unwrap().nlink(), 1, "{file:?}");
    }
}

#[tokio::test]
async fn backup_has_unflushed_writes_but_no_log_or_empty_file() {
    let temp = tempfile::tempdir().unwrap();
    let directory = temp.path().join("backups");
    prepare_directory(&directory).unwrap();

    // Unlike a checkpoint of an idle store, a plain copy has its rows only in the WAL.
    let store = TestStore::new();
    create_nodes(&store, 0, 5).await;
    let copy = temp.path().join("copy");
    crate::storage::dir::quarantine::copy_files(store.db().path(), &copy).unwrap();
    let destination = Destination {
        directory: &directory,
        passphrase: None,
        manager: None,
        allowance: Allowance::Privileged,
    };
    let backup = write(
        &destination,
        &source_info(),
        &small_files(),
        &copy,
        &ring(),
        &mut ignore_progress(),
        |_, _| Ok(()),
    )
    .unwrap();
    mark_scheduled(&backup.path).unwrap();

    assert!(backup.manifest.files.iter().all(FileEntry::is_needed));
    for file in files_below(&directory) {
        assert_ne!(file.metadata().unwrap().len(), 0, "{file:?}");
        assert_ne!(file.extension().unwrap_or_default(), "log", "{file:?}");
    }
    let applied = restore_to(&backup.path, None, &temp.path().join("state")).unwrap();
    assert_eq!(applied, store.applied());
}

#[test]
fn wal_with_data_in_an_earlier_backup_is_needed() {
    let wal = FileEntry {
        path: "raft/db/1/000021.log".into(),
        bytes: 1,
        sha256: String::new(),
        mode: 0o600,
    };
    assert!(wal.is_needed());
}

#[test]
fn only_empty_files_and_auxiliary_files_of_rocksdb_may_be_lost() {
    for (path, bytes, is_needed) in [
        ("raft/db/1/000021.log", 0, false),
        ("raft/db/1/LOCK", 1, false),
        ("raft/db/1/LOG.old.1", 1, false),
        ("raft/db/1/OPTIONS-000007", 1, false),
        ("certificates/LOG", 1, true),
    ] {
        let entry = FileEntry {
            path: path.into(),
            bytes,
            sha256: String::new(),
            mode: 0o600,
        };
        assert_eq!(entry.is_needed(), is_needed, "{path}");
    }
}

#[tokio::test]
async fn backup_round_trips() {
    let temp = tempfile::tempdir().unwrap();
    let (directory, target) = (temp.path().join("backups"), temp.path().join("state"));
    for passphrase in [None, Some(Passphrase::new(b"correct horse").unwrap())] {
        let store = TestStore::new();
        create_nodes(&store, 0, 20).await;
        let completed = back_up(&store, &directory, passphrase.as_ref()).unwrap();
        let applied_index = store.applied();
        // Later writes are not included.
        create_nodes(&store, 20, 25).await;
        assert_eq!(completed.header.applied, applied_index);
        assert_eq!(completed.manifest.objects["node"], 20);
        // The raft term comes from `source_info`.
        assert_eq!(completed.manifest.term, 9);
        assert!(completed.header.database_version.contains('.'));
        assert_eq!((mode(&directory), mode(&completed.path)), (0o700, 0o700));
        assert_eq!(mode(&completed.path.join("raft/db/ACTIVE")), 0o600);

        let listed = list(&directory).unwrap();
        assert_eq!(listed.len(), 1);
        let BackupStatus::Complete {
            header, manifest, ..
        } = &listed[0].status
        else {
            panic!("{listed:?}")
        };
        assert_eq!(**header, completed.header);
        // The manifest of a sealed backup cannot be listed without the passphrase.
        assert_eq!(manifest.is_some(), passphrase.is_none());

        let restored_index = restore_to(&completed.path, passphrase.as_ref(), &target).unwrap();
        assert_eq!(restored_index, applied_index);
        let names: Vec<_> = fs::read_dir(&target)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        // Only `certificates`, `raft`, `state.json` and, after a sealed backup, `safety`. No staging
        // directory is left.
        let expected = if passphrase.is_some() { 4 } else { 3 };
        assert_eq!(names.len(), expected, "{names:?}");
        assert_eq!(mode(&target.join("certificates/swarm-node.crt")), 0o644);
        let dir = StateDir::open(&target).unwrap();
        let stores = RaftStores::open(&dir, &ring(), &RaftStoreOptions::default()).unwrap();
        assert_eq!(stores.applied.index, applied_index);
        let hard_state = stores.log.hard_state();
        assert_eq!((hard_state.term, hard_state.vote), (9, 0));
        assert_eq!(hard_state.commit, applied_index);
        assert_eq!(stores.log.last_compacted().index, applied_index);
        assert!(stores.log.marker(RESTORED_MARKER).unwrap().is_some());
        assert_eq!(
            stores.log.identity().unwrap().raft_id,
            source_info().raft_id
        );
        assert_eq!(stores.log.epoch().unwrap().id, source_info().epoch);
        let restored_store = crate::storage::Store::open(stores.db.clone()).unwrap();
        assert_eq!(restored_store.len(Table::Node), 20);
        let node = restored_store.view(|tx| tx.get::<Node>("id7")).unwrap();
        assert_eq!(node.unwrap().id, "id7");
        assert!(check_store(&restored_store).unwrap().is_clean());
        drop((restored_store, stores, dir));
        fs::remove_dir_all(&target).unwrap();
        fs::remove_dir_all(&completed.path).unwrap();
    }
}

/// Any object that the store accepted must be restorable.
#[tokio::test]
async fn the_largest_object_is_restored() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    let object = |bytes: usize| Node {
        id: "large".into(),
        certificate: Some(crate::api::types::Certificate {
            csr: rand::random_iter().take(bytes).collect(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let max = crate::storage::store::proposal::MAX_REQUEST_BYTES;
    let result = store.update::<_, StoreError>(|tx| tx.create(object(max)).map(drop));
    assert!(result.await.is_err());
    // Leave 200 bytes for the rest of the request.
    let large = object(max - 200);
    let created = store.update::<_, StoreError>(|tx| tx.create(large)).await;
    let created = created.unwrap();
    let completed = back_up(&store, &temp.path().join("backups"), None).unwrap();
    let target = temp.path().join("state");
    restore_to(&completed.path, None, &target).unwrap();
    let dir = StateDir::open(&target).unwrap();
    let stores = RaftStores::open(&dir, &ring(), &RaftStoreOptions::default()).unwrap();
    let found = crate::storage::Store::open(stores.db.clone()).unwrap();
    let found = found.view(|tx| tx.get::<Node>("large")).unwrap();
    assert_eq!(found, Some(created));
}

#[tokio::test]
async fn restore_error_names_the_corrupt_or_missing_file() {
    let temp = tempfile::tempdir().unwrap();
    let target = temp.path().join("state");
    for passphrase in [None, Some(Passphrase::new(b"correct horse").unwrap())] {
        let passphrase = passphrase.as_ref();
        let store = TestStore::new();
        create_nodes(&store, 0, 5).await;
        let directory = temp.path().join("b");
        let completed = back_up(&store, &directory, passphrase).unwrap();
        // Key derivation is slow, so test fewer files of the sealed backup.
        let is_tested = |entry: &&FileEntry| passphrase.is_none() || entry.path.ends_with(".key");
        for entry in completed.manifest.files.iter().filter(is_tested) {
            let path = completed.path.join(&entry.path);
            let original = fs::read(&path).unwrap();
            // Replaces the file's content, or deletes the file if `content` is `None`.
            let assert_rejected = |content: Option<&[u8]>| {
                fs::remove_file(&path).unwrap();
                if let Some(content) = content {
                    fs::write(&path, content).unwrap();
                }
                let error = restore_to(&completed.path, passphrase, &target).unwrap_err();
                assert!(
                    error.to_string().contains(&entry.path),
                    "{}: {error}",
                    entry.path
                );
                assert!(!target.exists());
                fs::write(&path, &original).unwrap();
            };
            if !original.is_empty() {
                let mut flipped = original.clone();
                flipped[original.len() / 2] ^= 4;
                assert_rejected(Some(&flipped));
                assert_rejected(Some(&original[..original.len() - 1]));
            }
            assert_rejected(Some(&[&original[..], b"x"].concat()));
            assert_rejected(None);
        }
        let manifest = completed.path.join(BACKUP_FILE);
        let text = fs::read(&manifest).unwrap();
        fs::remove_file(&manifest).unwrap();
        let error = restore_to(&completed.path, passphrase, &target).unwrap_err();
        assert!(matches!(error, BackupError::Incomplete { .. }), "{error}");
        fs::write(&manifest, &text[..text.len() / 2]).unwrap();
        let error = restore_to(&completed.path, passphrase, &target).unwrap_err();
        assert!(matches!(error, BackupError::Corrupt { .. }), "{error}");
        fs::write(&manifest, &text).unwrap();
        restore_to(&completed.path, passphrase, &target).unwrap();
        fs::remove_dir_all(&target).unwrap();
        fs::remove_dir_all(&directory).unwrap();
    }
}

#[tokio::test]
async fn sealed_backup_hides_data_and_rejects_foreign_files() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 3).await;
    let right = Passphrase::new(b"correct horse").unwrap();
    let wrong = Passphrase::new(b"battery staple").unwrap();
    let completed = back_up(&store, temp.path(), Some(&right)).unwrap();
    let key = completed.path.join("certificates/swarm-node.key");
    let sealed = fs::read(&key).unwrap();
    assert!(!sealed.windows(6).any(|bytes| bytes == b"secret"));
    assert!(matches!(
        Backup::open(&completed.path, Some(&wrong)),
        Err(BackupError::WrongPassphrase { .. })
    ));
    assert!(matches!(
        Backup::open(&completed.path, None),
        Err(BackupError::NeedsPassphrase { .. })
    ));
    // The same file from another backup fails, even with the same passphrase.
    let other = back_up(&store, temp.path(), Some(&right)).unwrap();
    fs::copy(other.path.join("certificates/swarm-node.key"), &key).unwrap();
    let error = Backup::open(&completed.path, Some(&right))
        .unwrap()
        .verify(&mut ignore_progress())
        .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("swarm-node.key: authentication failed"),
        "{error}"
    );
}

#[tokio::test]
async fn restore_requires_empty_directory_and_matching_data_key() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 1).await;
    let completed = back_up(&store, temp.path(), None).unwrap();
    let target = temp.path().join("state");
    fs::create_dir(&target).unwrap();
    fs::write(target.join("precious"), "data").unwrap();
    let error = restore_to(&completed.path, None, &target)
        .unwrap_err()
        .to_string();
    assert!(error.contains("precious"), "{error}");
    fs::remove_file(target.join("precious")).unwrap();
    fs::create_dir(target.join(".restoring")).unwrap();
    fs::write(target.join("node.json"), "moved before the interruption").unwrap();
    // A node refuses to start after an interrupted restore, and the next one starts over.
    let error = StateDir::open(&target).unwrap_err().to_string();
    assert!(error.contains(".restoring"), "{error}");
    // A directory with only `lost+found` counts as empty.
    fs::create_dir(target.join("lost+found")).unwrap();
    restore_to(&completed.path, None, &target).unwrap();
    assert!(!target.join("node.json").exists() && !target.join(".restoring").exists());
    // A restore fails with a data key other than the one that encrypts the backup.
    let other = DekRing::single(crate::storage::crypto::seal::Dek::generate().unwrap());
    let backup = Backup::open(&completed.path, None).unwrap();
    let second = temp.path().join("second");
    assert!(restore(&backup, &second, &other, &mut ignore_progress()).is_err());
    assert!(!second.exists());
}

/// A second restore starts while the first is still copying. It must fail without damaging the
/// first.
#[tokio::test]
async fn concurrent_restore_is_rejected_harmlessly() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 3).await;
    let completed = back_up(&store, &temp.path().join("backups"), None).unwrap();
    let target = temp.path().join("state");
    let backup = Backup::open(&completed.path, None).unwrap();
    let mut other = None;
    let mut restore_concurrently = |_| {
        other.get_or_insert_with(|| restore_to(&completed.path, None, &target).unwrap_err());
        ControlFlow::Continue(())
    };
    let staging = restore(&backup, &target, &ring(), &mut restore_concurrently).unwrap();
    let error = other.unwrap().to_string();
    assert!(error.contains("another restore"), "{error}");

    staging.commit().unwrap();
    let dir = StateDir::open(&target).unwrap();
    let stores = RaftStores::open(&dir, &ring(), &RaftStoreOptions::default()).unwrap();
    assert_eq!(stores.applied.index, store.applied());
}

/// The files are verified only as they are copied, so a crash must not leave any of them in place.
#[tokio::test]
async fn unfinished_restore_is_confined_to_its_staging_directory() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 3).await;
    let backup = back_up(&store, &temp.path().join("backups"), None).unwrap();
    let target = temp.path().join("state");

    let mut last_progress = None;
    let mut check_target = |progress: Progress| {
        let entries = crate::storage::dir::files::children(&target).unwrap();
        assert!(matches!(&entries[..], [only] if only.ends_with(".restoring")));
        assert_eq!(progress.step, Step::Writing, "each file is read once");
        last_progress = Some(progress);
        ControlFlow::Continue(())
    };
    drop(restore(&backup, &target, &ring(), &mut check_target).unwrap());
    assert_eq!(last_progress.unwrap().bytes_done, backup.header.bytes);
    assert!(!target.exists());
}

#[tokio::test]
async fn interrupted_backup_is_unusable_and_cleaned_up() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 3).await;
    let staging = tempfile::tempdir().unwrap();
    let checkpoint = staging.path().join("1");
    store.checkpoint(&checkpoint).unwrap();
    let destination = Destination {
        directory: temp.path(),
        passphrase: None,
        manager: None,
        allowance: Allowance::Privileged,
    };
    for cancel_at in [Step::Writing, Step::Verifying] {
        let mut stop = |progress: Progress| {
            if progress.step == cancel_at {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        let result = write(
            &destination,
            &source_info(),
            &small_files(),
            &checkpoint,
            &ring(),
            &mut stop,
            |_, _| Ok(()),
        );
        assert!(matches!(result, Err(BackupError::Cancelled)));
        assert!(list(temp.path()).unwrap().is_empty());
    }
    // Simulate the remains of a crash.
    let leftover = temp.path().join("backup-node1-20200101T000000-000.partial");
    let foreign = temp.path().join("backup-node2-20200101T000000-000.partial");
    for path in [&leftover, &foreign] {
        fs::create_dir(path).unwrap();
        fs::write(path.join("file"), "half").unwrap();
    }
    let error = Backup::open(&leftover, None).err().unwrap().to_string();
    assert!(error.contains("never finished"), "{error}");
    // A locked partial backup is still being written, so it is kept.
    let lock = PartialLock::acquire(&leftover).unwrap();
    assert!(PartialLock::acquire(&leftover).is_err());
    back_up(&store, temp.path(), None).unwrap();
    assert!(leftover.exists());
    drop(lock);
    back_up(&store, temp.path(), None).unwrap();
    // Another node's partial backup is left alone.
    assert!(!leftover.exists() && foreign.exists());
}

/// A panic at a failpoint leaves the same files as a crash.
#[cfg(feature = "failpoints")]
#[tokio::test]
async fn crash_at_any_step_leaves_no_complete_backup() {
    if crate::testutil::child::passed_in_own_process() {
        return;
    }
    let scenario = fail::FailScenario::setup();
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 3).await;
    for point in [
        "backup::after_file",
        "backup::before_manifest",
        "backup::after_manifest",
        "backup::before_rename",
    ] {
        fail::cfg(point, "panic").unwrap();
        let killed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            back_up(&store, temp.path(), None)
        }));
        assert!(killed.is_err(), "{point}");
        fail::remove(point);
        let listed = list(temp.path()).unwrap();
        assert_eq!(listed.len(), 1, "{point}");
        assert!(!listed[0].is_complete(), "{point}");
        assert!(Backup::open(&listed[0].path, None).is_err(), "{point}");
    }
    back_up(&store, temp.path(), None).unwrap();
    let listed = list(temp.path()).unwrap();
    assert!(listed.len() == 1 && listed[0].is_complete());
    scenario.teardown();
}

const DAY: std::time::Duration = std::time::Duration::from_secs(24 * 3600);

/// Creates a scheduled backup for each day and hour, such as `02T13`.
async fn backups_at(directory: &Path, times: &[&str]) -> Vec<PathBuf> {
    let store = TestStore::new();
    create_nodes(&store, 0, 1).await;
    let create = |time| {
        let path = directory.join(format!("backup-{NODE}-202001{time}0000-000"));
        fs::rename(back_up(&store, directory, None).unwrap().path, &path).unwrap();
        fs::write(path.join(super::read::SCHEDULED_FILE), "").unwrap();
        path
    };
    times.iter().map(create).collect()
}

#[tokio::test]
async fn prune_keeps_the_backups_of_an_operator() {
    let temp = tempfile::tempdir().unwrap();
    let all = backups_at(temp.path(), &["01T03", "02T03", "03T03"]).await;
    fs::remove_file(all[0].join(super::read::SCHEDULED_FILE)).unwrap();
    let pruned = prune(temp.path(), &author(), 1, DAY, &all[2], &[], &[]).unwrap();
    assert_eq!(pruned, all[1..2]);
}

#[tokio::test]
async fn burst_of_backups_does_not_displace_those_of_earlier_days() {
    let temp = tempfile::tempdir().unwrap();
    let times = ["01T03", "02T03", "03T03", "03T09", "03T10", "03T11"];
    let all = backups_at(temp.path(), &times).await;
    let pruned = prune(temp.path(), &author(), 2, DAY, &all[5], &[], &[]).unwrap();
    assert_eq!(pruned, [all[0].clone(), all[3].clone()]);
}

#[tokio::test]
async fn prune_removes_oldest_backups_of_the_node() {
    let temp = tempfile::tempdir().unwrap();
    let completed = backups_at(temp.path(), &["01T03", "02T03", "03T03", "04T03"]).await;
    let foreign = temp.path().join("notes.txt");
    fs::write(&foreign, "mine").unwrap();
    let other = temp.path().join("backup-node2-20200101T000000-000");
    fs::create_dir(&other).unwrap();
    fs::copy(completed[0].join(BACKUP_FILE), other.join(BACKUP_FILE)).unwrap();
    fs::write(other.join(super::read::SCHEDULED_FILE), "").unwrap();
    // A backup without a readable manifest must not stay for ever.
    fs::write(completed[1].join(BACKUP_FILE), "nonsense").unwrap();
    let pruned = prune(temp.path(), &author(), 2, DAY, &completed[3], &[], &[]).unwrap();
    assert_eq!(pruned, completed[..2]);
    let exists: Vec<bool> = completed.iter().map(|path| path.exists()).collect();
    assert_eq!(exists, [false, false, true, true]);
    assert!(foreign.exists() && other.exists());
    assert_eq!(
        prune(temp.path(), &author(), 2, DAY, &completed[3], &[], &[]).unwrap(),
        Vec::<PathBuf>::new()
    );
    // The backup passed as the newest is kept even if its name is older, as after a clock change.
    prune(temp.path(), &author(), 0, DAY, &completed[2], &[], &[]).unwrap();
    assert!(completed[2].exists() && !completed[3].exists());
}

#[tokio::test]
async fn damaged_backups_do_not_displace_intact_ones() {
    let temp = tempfile::tempdir().unwrap();
    let times = ["01T03", "02T03", "03T03", "04T03", "05T03", "06T03"];
    let all = backups_at(temp.path(), &times).await;
    fs::write(all[3].join(BACKUP_FILE), "nonsense").unwrap();

    let pruned = prune(temp.path(), &author(), 3, DAY, &all[5], &[], &all[4..5]).unwrap();
    assert_eq!(pruned, all[..1]);
}

#[tokio::test]
async fn pruning_for_space_keeps_two_backups_that_verify() {
    let temp = tempfile::tempdir().unwrap();
    let times = ["01T03", "02T03", "03T03", "04T03", "05T03", "06T03"];
    let all = backups_at(temp.path(), &times).await;
    fs::remove_file(all[0].join(super::read::SCHEDULED_FILE)).unwrap();
    flip_bit(&all[5].join("raft/db/1/CURRENT"));
    let free = |bytes, in_use: &[PathBuf]| {
        prune_for_space(
            temp.path(),
            &author(),
            bytes,
            None,
            in_use,
            &mut ignore_progress(),
        )
        .unwrap()
    };

    assert!(
        free(1 << 30, &[]).is_empty(),
        "no backup is given up in vain"
    );
    assert_eq!(free(1, &[]), all[1..2]);
    assert!(free(1, &all[2..3]).is_empty());
    assert_eq!(free(1, &[]), all[2..3]);
    assert!(free(1, &[]).is_empty());
}

/// Returns the JSON document in the manifest file of a backup.
fn read_manifest(backup: &Path) -> String {
    let text = fs::read_to_string(backup.join(BACKUP_FILE)).unwrap();
    text.splitn(3, '\n').nth(2).unwrap().to_owned()
}

/// Replaces that document, with a valid checksum.
fn forge_manifest(backup: &Path, document: &[u8]) {
    let digest = ring::digest::digest(&ring::digest::SHA256, document);
    let checksum = data_encoding::HEXLOWER.encode(digest.as_ref());
    let header = format!("swarm-manager backup, format 1\nsha256 {checksum}\n");
    fs::write(
        backup.join(BACKUP_FILE),
        [header.as_bytes(), document].concat(),
    )
    .unwrap();
}

#[test]
fn edited_manifest_cannot_make_files_executable_or_writable() {
    let temp = tempfile::tempdir().unwrap();
    let completed = back_up(&TestStore::new(), &temp.path().join("backups"), None).unwrap();
    let [original, forged] = [0o644, 0o4777].map(|mode| format!("\"mode\": {mode}"));
    let document = read_manifest(&completed.path);
    assert!(document.contains(&original));
    forge_manifest(
        &completed.path,
        document.replace(&original, &forged).as_bytes(),
    );
    let target = temp.path().join("state");
    restore_to(&completed.path, None, &target).unwrap();
    let metadata = fs::metadata(target.join("certificates/swarm-node.crt")).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o7777, 0o644);
}

/// The input is the manifest of a real backup, which is restored if it is accepted.
#[test]
fn fuzz_backup() {
    let temp = tempfile::tempdir().unwrap();
    let completed = back_up(&TestStore::new(), &temp.path().join("backups"), None).unwrap();
    let seeds = vec![read_manifest(&completed.path).into_bytes()];
    crate::testutil::fuzz::run("backup", seeds, move |document| {
        forge_manifest(&completed.path, document);
        let target = temp.path().join("state");
        if restore_to(&completed.path, None, &target).is_ok() {
            fs::remove_dir_all(&target).unwrap();
        }
        assert_eq!(
            fs::read_dir(temp.path()).unwrap().count(),
            1,
            "files were left behind"
        );
    });
}

#[tokio::test]
async fn backup_holds_no_remains_of_a_deleted_or_overwritten_object() {
    use crate::api::types::{Config, Secret, Service};
    use crate::storage::db::ColumnFamily;
    use crate::storage::tables::keys;

    type Write = fn(&mut crate::storage::Tx) -> Result<(), crate::storage::StoreError>;
    let cases: [(Table, Write); 3] = [
        (Table::Secret, |tx| tx.delete::<Secret>("id")),
        (Table::Config, |tx| tx.delete::<Config>("id")),
        (Table::Service, |tx| {
            let mut service = std::sync::Arc::unwrap_or_clone(tx.get::<Service>("id")?.unwrap());
            service.pending_delete = true;
            tx.update(service).map(drop)
        }),
    ];
    for (table, write) in cases {
        for is_compacted in [false, true] {
            let (store, dir) = (TestStore::new(), tempfile::tempdir().unwrap());
            create_one_of_each(&store).await;
            if is_compacted {
                store.db().flush_and_compact().unwrap();
            }

            let row = store.db().get(ColumnFamily::Obj, &keys::row(table, "id"));
            let sealed = row.unwrap().unwrap();
            let is_held_by_a_backup = |name: &str| {
                let backup = back_up(&store, &dir.path().join(name), None).unwrap();
                backup.manifest.files.iter().any(|file| {
                    let bytes = fs::read(backup.path.join(&file.path)).unwrap();
                    bytes.windows(sealed.len()).any(|window| window == sealed)
                })
            };
            assert!(is_held_by_a_backup("before"));
            store.update(write).await.unwrap();
            assert!(!is_held_by_a_backup("after"), "{table:?} {is_compacted}");
        }
    }
}

/// Creates a config, a secret and a service with the ID `id`.
async fn create_one_of_each(store: &TestStore) {
    use crate::api::types::{Config, Secret, Service};

    let create = |tx: &mut crate::storage::Tx| {
        let id = || "id".to_owned();
        tx.create(Config {
            id: id(),
            ..Default::default()
        })?;
        tx.create(Secret {
            id: id(),
            ..Default::default()
        })?;
        tx.create(Service {
            id: id(),
            ..Default::default()
        })
        .map(drop)
    };
    store.update(create).await.unwrap();
}

#[tokio::test]
async fn backup_does_not_rewrite_older_configs_for_a_deleted_secret() {
    use crate::api::types::{Config, Secret};
    use crate::storage::db::ColumnFamily;

    let (store, dir) = (TestStore::new(), tempfile::tempdir().unwrap());
    let config = Config {
        id: "a".into(),
        ..Default::default()
    };
    store.update(|tx| tx.create(config)).await.unwrap();
    store.db().flush_and_compact().unwrap();
    let mut files = store.db().table_files().unwrap();
    files.retain(|file| file.family == ColumnFamily::Obj);
    let older = files[0].path.file_name().unwrap().to_str().unwrap();

    // The newest file now begins before that config, and ends after it.
    let mut earlier = Config {
        id: "0".into(),
        ..Default::default()
    };
    earlier
        .spec
        .get_or_insert_default()
        .annotations
        .get_or_insert_default()
        .name = "other".into();
    store.update(|tx| tx.create(earlier)).await.unwrap();
    let secret = Secret {
        id: "s".into(),
        ..Default::default()
    };
    store.update(|tx| tx.create(secret)).await.unwrap();
    store.update(|tx| tx.delete::<Secret>("s")).await.unwrap();

    let backup = back_up(&store, dir.path(), None).unwrap();
    let copied = &backup.manifest.files;
    assert!(
        copied.iter().any(|file| file.path.ends_with(older)),
        "{copied:?}"
    );
}

#[tokio::test]
async fn mirror_is_replaced_only_by_a_complete_and_intact_copy() {
    let backups = tempfile::tempdir().unwrap();
    let swarm = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    let passphrase = Passphrase::new(b"correct horse").unwrap();
    let assert_mirror_is = |expected: &Backup| {
        let path = mirror::find(swarm.path()).unwrap().unwrap().path;
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
        let copy = Backup::open(&path, Some(&passphrase)).unwrap();
        copy.verify(&mut ignore_progress()).unwrap();
        assert_eq!(copy.header, expected.header);
        assert_eq!(copy.is_sealed(), expected.is_sealed());
    };
    create_nodes(&store, 0, 1).await;
    let first = back_up(&store, backups.path(), None).unwrap();
    let update = |backup: &Backup, observe: Observer<'_>| {
        mirror::update(swarm.path(), &backup.path, Some(&passphrase), observe)
    };
    update(&first, &mut ignore_progress()).unwrap();
    create_nodes(&store, 1, 2).await;
    let second = back_up(&store, backups.path(), Some(&passphrase)).unwrap();
    update(&second, &mut |_| ControlFlow::Break(())).unwrap_err();
    assert_mirror_is(&first);

    let damaged = second.path.join("raft/db/1/CURRENT");
    flip_bit(&damaged);
    update(&second, &mut ignore_progress()).unwrap_err();
    assert_mirror_is(&first);

    flip_bit(&damaged);
    update(&second, &mut ignore_progress()).unwrap();
    assert_mirror_is(&second);
}

#[tokio::test]
async fn backup_and_restore_sync_their_files_before_their_names() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 1).await;

    let directory = temp.path().join("backups");
    let order = [
        "swarm-node.key",
        ".sst",
        "raft/db/1",
        "certificates",
        BACKUP_FILE,
        "backups",
    ];
    let backup = assert_syncs(&order, || back_up(&store, &directory, None)).unwrap();

    let target = temp.path().join("state");
    let order = [
        "swarm-node.key",
        "certificates",
        ".sst",
        "raft/db/1",
        "raft/log",
        "raft",
        "state",
    ];
    assert_syncs(&order, || restore_to(&backup.path, None, &target)).unwrap();
}

#[tokio::test]
async fn restore_refuses_a_database_at_another_index_or_of_a_newer_rocksdb() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 1).await;
    let mut backup = back_up(&store, &temp.path().join("backups"), None).unwrap();
    let target = temp.path().join("state");

    backup.manifest.applied_term += 1;
    let error = restore(&backup, &target, &ring(), &mut ignore_progress()).unwrap_err();
    assert!(error.to_string().contains("ends at entry"), "{error}");
    backup.manifest.applied_term -= 1;

    backup.header.applied += 1;
    let error = restore(&backup, &target, &ring(), &mut ignore_progress()).unwrap_err();
    assert!(error.to_string().contains("ends at entry"), "{error}");

    backup.header.database_version = "999.0.0".to_owned();
    let error = restore(&backup, &target, &ring(), &mut ignore_progress()).unwrap_err();
    assert!(matches!(error, BackupError::NewerRocksDb { .. }), "{error}");
    assert!(!target.exists());
}

#[tokio::test]
async fn mirror_is_written_and_removed_durably() {
    let temp = tempfile::tempdir().unwrap();
    let store = TestStore::new();
    create_nodes(&store, 0, 1).await;
    let backup = back_up(&store, &temp.path().join("backups"), None).unwrap();
    let swarm = temp.path().join("swarm");
    fs::create_dir(&swarm).unwrap();

    let order = [BACKUP_FILE, ".partial", "swarmd-backup"];
    assert_syncs(&order, || {
        mirror::update(&swarm, &backup.path, None, &mut ignore_progress())
    })
    .unwrap();

    // A demoted manager must not keep the cluster's keys.
    let dir = StateDir::open(temp.path().join("state")).unwrap();
    mirror::set_swarm_dir(&dir, &swarm).unwrap();
    assert_syncs(&["swarm", "safety"], || mirror::remove_from(&dir, &swarm)).unwrap();
    assert_eq!(fs::read_dir(&swarm).unwrap().count(), 0);
}
