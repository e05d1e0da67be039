//! Tests that treat a backup as a set of files. Their backups have no real database.

use super::*;
use crate::storage::backup::cipher::{CHUNK_BYTES, Cipher};
use crate::storage::backup::damaged::DamagedBackup;
use crate::storage::backup::files::{Content, Original, Writer};
use crate::storage::backup::read::SCHEDULED_FILE;
use crate::storage::db::ROCKSDB_VERSION;
use crate::storage::dir::state_dir::RESTORE_STAGING;
use crate::storage::testutil::FullDisk;

const TABLE: &str = "raft/db/1/000007.sst";
const KEY: &[u8] = b"the secret node key";
const ROWS: &[u8] = &[7; 100];

fn passphrase() -> Passphrase {
    Passphrase::new(b"correct horse").unwrap()
}

/// Creates the scheduled backup of a day. It has the node's key, and a table file with `rows`.
fn create(directory: &Path, day: u8, rows: &[u8], passphrase: Option<&Passphrase>) -> Backup {
    let path = directory.join(format!("backup-{NODE}-202001{day:02}T000000-000"));
    fs::create_dir_all(path.join("certificates")).unwrap();
    fs::create_dir_all(path.join("raft/db/1")).unwrap();
    fs::write(path.join(SCHEDULED_FILE), "").unwrap();

    let cipher = passphrase.map(|passphrase| Cipher::create(passphrase).unwrap());
    let writer = Writer {
        root: &path,
        cipher: cipher.as_ref(),
        live_state_dir: None,
    };
    let originals = [(paths::KEY, KEY), (TABLE, rows)].map(|(path, bytes)| Original {
        path: path.to_owned(),
        mode: 0o600,
        content: Content::Bytes(bytes),
    });
    let files = writer.write(&originals, 0, &mut ignore_progress()).unwrap();

    let header = BackupHeader {
        product_version: "1.2.3".into(),
        database_version: ROCKSDB_VERSION.into(),
        cluster_id: "cluster1".into(),
        node_id: NODE.into(),
        created_unix_s: 1,
        applied: 1,
        bytes: (KEY.len() + rows.len()) as u64,
        digests: Default::default(),
    };
    let manifest = Manifest {
        raft_id: 7,
        epoch: 1,
        address: String::new(),
        applied_term: 1,
        term: 1,
        members: Vec::new(),
        objects: Default::default(),
        locked: false,
        unlock_key_fingerprint: None,
        locked_unix_s: None,
        ca_key_encrypted: false,
        files,
    };
    let text = manifest::encode(&header, None, &manifest, cipher.as_ref()).unwrap();
    fs::write(path.join(BACKUP_FILE), text).unwrap();
    Backup::open(&path, passphrase).unwrap()
}

/// The observer runs before each chunk is written, so it can damage the ones before.
#[test]
fn copy_that_differs_from_its_original_is_refused() {
    let rows = vec![7; 3 * CHUNK_BYTES];
    let damages: [fn(&mut Vec<u8>); 2] = [|bytes| bytes[CHUNK_BYTES] ^= 1, Vec::clear];
    let cipher = Cipher::create(&passphrase()).unwrap();
    for damage in damages {
        for cipher in [None, Some(&cipher)] {
            let temp = tempfile::tempdir().unwrap();
            let writer = Writer {
                root: temp.path(),
                cipher,
                live_state_dir: None,
            };
            let original = Original {
                path: "rows".to_owned(),
                mode: 0o600,
                content: Content::Bytes(&rows),
            };
            let mut observe = |progress: Progress| {
                if progress.step == Step::Writing && progress.bytes_done == rows.len() as u64 {
                    edit(&temp.path().join("rows"), damage);
                }
                ControlFlow::Continue(())
            };

            let error = writer.write(&[original], 0, &mut observe).unwrap_err();
            assert!(matches!(error, BackupError::Corrupt { .. }), "{error}");
        }
    }
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut content = fs::read(path).unwrap();
    change(&mut content);
    fs::write(path, content).unwrap();
}

/// Returns the files that a salvage calls damaged, and what it has read of the table file.
fn extract(backup: &DamagedBackup) -> (Vec<String>, Option<Vec<u8>>) {
    let target = tempfile::tempdir().unwrap();
    let extracted = backup.extract(target.path()).unwrap();
    assert_eq!(*extracted.node_files[paths::KEY], KEY);
    assert!(
        !target.path().join(paths::KEY).exists(),
        "the key is on disk"
    );
    (extracted.damaged, fs::read(target.path().join(TABLE)).ok())
}

#[test]
fn salvage_names_a_damaged_file_and_keeps_its_other_bytes() {
    // The file has two chunks.
    let rows = vec![7; CHUNK_BYTES + 100];
    let mut flipped = rows.clone();
    flipped[5] ^= 1;

    for passphrase in [None, Some(passphrase())] {
        let temp = tempfile::tempdir().unwrap();
        let path = create(temp.path(), 1, &rows, passphrase.as_ref()).path;
        let backup = DamagedBackup::open(&path, passphrase.as_ref()).unwrap();
        let table = path.join(TABLE);
        let intact = (vec![], Some(rows.clone()));
        assert!(extract(&backup) == intact);

        edit(&table, |content| content.push(0));
        assert!(extract(&backup) == intact, "a byte after the end");

        edit(&table, |content| content[5] ^= 1);
        assert!(extract(&backup) == (vec![TABLE.into()], Some(flipped.clone())));

        fs::remove_file(&table).unwrap();
        assert!(extract(&backup) == (vec![TABLE.into()], None));
    }
}

#[test]
fn sealed_backup_with_a_damaged_manifest_still_needs_its_passphrase() {
    let temp = tempfile::tempdir().unwrap();
    let right = passphrase();
    let wrong = Passphrase::new(b"battery staple").unwrap();
    let path = create(temp.path(), 1, ROWS, Some(&right)).path;
    edit(&path.join(BACKUP_FILE), |content| content[0] = 0xff);

    let open = |passphrase| DamagedBackup::open(&path, passphrase);
    assert!(matches!(
        open(None),
        Err(BackupError::NeedsPassphrase { .. })
    ));
    assert!(matches!(
        open(Some(&wrong)),
        Err(BackupError::WrongPassphrase { .. })
    ));
    let backup = open(Some(&right)).unwrap();
    assert!(backup.is_sealed() && backup.description.is_none());
    assert_eq!(
        extract(&backup),
        (vec![BACKUP_FILE.into()], Some(ROWS.into()))
    );

    // Without the hashes, only the authentication reveals damage.
    edit(&path.join(TABLE), |content| content[5] ^= 1);
    assert_eq!(extract(&backup).0, [BACKUP_FILE, TABLE]);
}

#[test]
fn salvage_does_without_a_manifest_but_refuses_a_newer_one() {
    let temp = tempfile::tempdir().unwrap();
    let path = create(temp.path(), 1, ROWS, None).path;
    let manifest = path.join(BACKUP_FILE);

    let newer = read_manifest(&path).replace(ROCKSDB_VERSION, "999.0.0");
    forge_manifest(&path, newer.as_bytes());
    let opened = DamagedBackup::open(&path, None);
    assert!(matches!(opened, Err(BackupError::NewerRocksDb { .. })));

    fs::write(&manifest, "swarm-manager backup, format 2\n").unwrap();
    let opened = DamagedBackup::open(&path, None);
    assert!(matches!(opened, Err(BackupError::UnsupportedFormat { .. })));

    fs::remove_file(&manifest).unwrap();
    let backup = DamagedBackup::open(&path, None).unwrap();
    assert_eq!(
        extract(&backup),
        (vec![BACKUP_FILE.into()], Some(ROWS.into()))
    );
}

#[test]
fn every_reader_refuses_a_damaged_key_or_a_newer_rocksdb() {
    let temp = tempfile::tempdir().unwrap();
    let mut backup = create(temp.path(), 1, ROWS, Some(&passphrase()));
    let dir = StateDir::open(temp.path().join("state")).unwrap();
    let errors = |backup: &Backup| {
        let copy = tempfile::tempdir().unwrap();
        let observe = &mut ignore_progress();
        [
            restore::check(backup, observe).unwrap_err(),
            restore::unseal(backup, copy.path(), observe).unwrap_err(),
            restore::restore_in(backup, &dir, &ring(), observe).unwrap_err(),
        ]
    };

    flip_bit(&backup.path.join(paths::KEY));
    for error in errors(&backup) {
        assert!(error.is_damage() && !error.is_disk_full(), "{error}");
    }

    backup.header.database_version = "999.0.0".into();
    for error in errors(&backup) {
        assert!(matches!(error, BackupError::NewerRocksDb { .. }), "{error}");
        assert!(!error.is_damage());
    }
}

#[test]
fn backup_that_cannot_fit_is_not_copied() {
    let temp = tempfile::tempdir().unwrap();
    let mut backup = create(temp.path(), 1, ROWS, None);
    // The sizes of the files bound the copy, so they count, whatever total the header claims.
    backup.manifest.files[0].bytes = u64::MAX;
    let observe = &mut ignore_progress();

    let restored = restore(&backup, &temp.path().join("state"), &ring(), observe);
    assert!(restored.unwrap_err().is_disk_full());
    let unsealed = restore::unseal(&backup, temp.path(), observe);
    assert!(unsealed.unwrap_err().is_disk_full());

    // A mirror must not fill Docker's disk.
    let swarm = temp.path().join("swarm");
    fs::create_dir(&swarm).unwrap();
    let _full = FullDisk::at(&swarm);
    let mirrored = mirror::update(&swarm, &backup.path, None, observe);
    assert!(mirrored.unwrap_err().is_disk_full());
}

#[test]
fn no_more_is_read_than_the_manifest_records_or_memory_allows() {
    let temp = tempfile::tempdir().unwrap();
    let mut backup = create(temp.path(), 1, ROWS, None);
    let error = |backup: &Backup, path| backup.read_small_file(path).unwrap_err().to_string();
    assert_eq!(*backup.read_node_files().unwrap()[paths::KEY], KEY);
    assert!(error(&backup, paths::ROOT).contains("not in the manifest"));

    backup.manifest.files[0].bytes = 1;
    assert!(error(&backup, paths::KEY).contains("longer than 1 bytes"));

    backup.manifest.files[0].bytes = read::SMALL_FILE_BYTES_MAX + 1;
    assert!(error(&backup, paths::KEY).contains("not in the manifest"));
}

#[test]
fn state_is_discarded_only_after_an_interrupted_restore() {
    let temp = tempfile::tempdir().unwrap();
    let [state, staging] = [paths::MANAGER_LIST, RESTORE_STAGING].map(|it| temp.path().join(it));
    fs::write(&state, "[]").unwrap();

    restore::discard_interrupted(temp.path()).unwrap();
    assert!(state.exists());

    fs::create_dir(&staging).unwrap();
    restore::discard_interrupted(temp.path()).unwrap();
    assert!(!state.exists() && !staging.exists());
}

#[test]
fn prune_leaves_a_backup_in_use_a_partial_one_and_a_link() {
    let temp = tempfile::tempdir().unwrap();
    let [in_use, partial, moved, expired, newest] =
        [1, 2, 3, 4, 5].map(|day| create(temp.path(), day, ROWS, None).path);
    fs::rename(&partial, partial.with_extension("partial")).unwrap();
    fs::rename(&moved, temp.path().join("archive")).unwrap();
    std::os::unix::fs::symlink("archive", &moved).unwrap();

    let pruned = prune(temp.path(), &author(), 1, DAY, &newest, &[in_use], &[]).unwrap();
    assert_eq!(pruned, [expired]);
}

#[test]
fn pruning_for_space_removes_nothing_if_cancelled_or_in_vain() {
    let temp = tempfile::tempdir().unwrap();
    let rows = [7; 10_000];
    let [oldest, ..] = [1, 2, 3].map(|day| create(temp.path(), day, &rows, None).path);
    let free = |observe: Observer<'_>| {
        prune_for_space(
            temp.path(),
            &author(),
            rows.len() as u64,
            None,
            &[],
            observe,
        )
    };

    let cancelled = free(&mut |_| ControlFlow::Break(()));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)));

    // Removing a file that has another link frees nothing.
    let link = temp.path().join("link");
    fs::hard_link(oldest.join(TABLE), &link).unwrap();
    assert!(free(&mut ignore_progress()).unwrap().is_empty());

    fs::remove_file(link).unwrap();
    assert_eq!(free(&mut ignore_progress()).unwrap(), [oldest]);
}

#[test]
fn mirror_is_the_newest_finished_copy_and_has_no_links() {
    let temp = tempfile::tempdir().unwrap();
    let swarm = temp.path().join("swarm");
    let backup = create(temp.path(), 4, ROWS, None).path;
    std::os::unix::fs::symlink(BACKUP_FILE, backup.join("link")).unwrap();
    let update = || mirror::update(&swarm, &backup, None, &mut ignore_progress());

    // Only the Engine may create its directory.
    update().unwrap_err();
    assert!(!swarm.exists());

    // Archives have been unpacked on top of each other.
    let directory = swarm.join("swarmd-backup");
    let [_, newest, partial] = [1, 2, 3].map(|day| create(&directory, day, ROWS, None).path);
    fs::rename(&partial, partial.with_extension("partial")).unwrap();
    assert_eq!(mirror::find(&swarm).unwrap().unwrap().path, newest);

    update().unwrap();
    let copies = Vec::from_iter(list(&directory).unwrap().into_iter().map(|it| it.path));
    assert_eq!(copies, [directory.join(backup.file_name().unwrap())]);
    assert!(!copies[0].join("link").exists());
}

#[test]
fn mirror_with_a_miswritten_manifest_is_discarded() {
    let temp = tempfile::tempdir().unwrap();
    let backup = create(temp.path(), 1, ROWS, None).path;
    let directory = temp.path().join("swarmd-backup");
    let partial = directory
        .join(backup.file_name().unwrap())
        .with_extension("partial");
    let mut miswrite = |_| {
        if partial.join(BACKUP_FILE).exists() {
            fs::write(partial.join(BACKUP_FILE), "nonsense").unwrap();
        }
        ControlFlow::Continue(())
    };

    let error = mirror::update(temp.path(), &backup, None, &mut miswrite).unwrap_err();
    assert!(error.to_string().contains("contents differ"), "{error}");
    assert!(list(&directory).unwrap().is_empty());
}

/// A worker's disk must not hold the cluster's keys.
#[test]
fn removal_of_the_mirror_leaves_the_files_of_docker() {
    let temp = tempfile::tempdir().unwrap();
    let dir = StateDir::open(temp.path().join("state")).unwrap();
    let swarm = temp.path().join("swarm");
    create(&swarm.join("swarmd-backup"), 1, ROWS, None);
    assert!(mirror::is_unused(&swarm));
    fs::write(swarm.join("docker-state.json"), "{}").unwrap();

    // The mirror is in the directory that was recorded last.
    for swarm_dir in [temp.path(), &swarm] {
        mirror::set_swarm_dir(&dir, swarm_dir).unwrap();
    }
    mirror::remove(&dir);
    assert!(mirror::find(&swarm).unwrap().is_none());
    assert_eq!(mirror::swarm_dir(&dir).unwrap(), None);
    assert!(!mirror::is_unused(&swarm));
}
