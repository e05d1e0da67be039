//! Tests of the RocksDB wrapper.

use super::*;
use crate::storage::crypto::seal::{Dek, SealError};
use crate::storage::dir::quarantine::copy_files;
use crate::storage::testutil::ring;
use crate::testutil::syncs::assert_syncs;

fn keys(rows: &mut Rows<'_>) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    while let Some((key, _)) = rows.next_row().unwrap() {
        keys.push(key.to_vec());
    }
    keys
}

fn put(db: &Db, family: ColumnFamily, key: &[u8], value: &[u8]) {
    let mut changes = db.changes();
    changes.put(family, key, value);
    changes.commit().unwrap();
}

#[test]
fn flush_succeeds_while_automatic_flushes_are_queued() {
    let temp = tempfile::tempdir().unwrap();
    let options = DbOptions {
        write_buffer_bytes: 8 << 20,
        ..DbOptions::default()
    };
    let db = Db::create(&temp.path().join("db"), &ring(), &options).unwrap();
    let larger_than_a_memtable = vec![1; 2 << 20];
    for _ in 0..5 {
        for _ in 0..3 {
            let mut changes = db.changes();
            changes.put(ColumnFamily::Obj, b"key", &larger_than_a_memtable);
            changes.put(ColumnFamily::Idx, b"key", b"");
            changes.commit().unwrap();
        }
        db.flush().unwrap();
        for name in [
            "rocksdb.num-immutable-mem-table",
            "rocksdb.num-entries-active-mem-table",
        ] {
            assert_eq!(db.property(ColumnFamily::Obj, name).unwrap(), Some(0));
        }
    }
}

/// A store releases a view with every write. If that made RocksDB rewrite the files of the last
/// level, a join would write the whole state once more.
#[test]
fn files_of_the_last_level_are_rewritten_only_on_request() {
    let temp = tempfile::tempdir().unwrap();
    let db = Db::create(&temp.path().join("db"), &ring(), &DbOptions::default()).unwrap();
    let db = Arc::new(db);
    let entries = || {
        db.db.wait_for_compact(&Default::default()).unwrap();
        let files = db.db.live_files().unwrap().into_iter();
        let files = files.filter(|file| file.column_family_name == ColumnFamily::Obj.name());
        files.map(|file| file.num_entries).sum::<u64>()
    };

    // The view keeps the old value in the table file.
    put(&db, ColumnFamily::Obj, b"key", b"old");
    let view = db.view();
    put(&db, ColumnFamily::Obj, b"key", b"new");
    db.flush().unwrap();
    put(&db, ColumnFamily::Task, b"later", b"");
    drop(view);
    assert_eq!(entries(), 2);

    db.flush_and_compact().unwrap();
    assert_eq!(entries(), 1);
}

/// Writes `index` to every family in one batch.
fn put_in_all_families(db: &Db, index: u8) {
    let mut changes = db.changes();
    for family in ColumnFamily::ALL {
        changes.put(family, &[0, index], b"");
    }
    changes.commit().unwrap();
}

/// Returns the number of `put_in_all_families` batches, and asserts that all families agree.
fn count_batches(db: Db) -> usize {
    let view = Arc::new(db).view();
    let found = ColumnFamily::ALL.map(|family| keys(&mut view.rows_with_prefix(family, &[0])));
    let expected: Vec<_> = (0..found[0].len())
        .map(|index| vec![0, index as u8])
        .collect();
    assert!(found.iter().all(|keys| *keys == expected), "{found:?}");
    expected.len()
}

#[test]
fn checkpoints_are_consistent_during_writes_and_flushes() {
    let temp = tempfile::tempdir().unwrap();
    let options = DbOptions {
        write_buffer_bytes: 8 << 20,
        ..DbOptions::default()
    };
    let db = Db::create(&temp.path().join("db"), &ring(), &options).unwrap();
    for round in 0..5 {
        let copy = temp.path().join(round.to_string());
        std::thread::scope(|scope| {
            scope.spawn(|| db.checkpoint(&copy).unwrap());
            scope.spawn(|| db.flush_and_compact().unwrap());
            for index in round * 20..(round + 1) * 20 {
                put_in_all_families(&db, index);
                put(&db, ColumnFamily::Obj, b"filler", &[1; 256 << 10]);
            }
        });
        let batches = count_batches(Db::open(&copy, &ring(), &options).unwrap());
        assert!(batches >= usize::from(round) * 20);
    }
}

#[test]
fn table_files_are_consistent_without_the_wal_after_an_automatic_flush() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let options = DbOptions {
        write_buffer_bytes: 8 << 20,
        ..DbOptions::default()
    };
    let db = Db::create(&path, &ring(), &options).unwrap();

    // One family's memtable overflows, and the next write starts the flush.
    put_in_all_families(&db, 0);
    put(&db, ColumnFamily::Obj, b"filler", &vec![1; 2 << 20]);
    put_in_all_families(&db, 1);
    db.db.wait_for_compact(&Default::default()).unwrap();
    drop(db);

    remove_wal(&path).unwrap();
    assert_eq!(
        count_batches(Db::open(&path, &ring(), &options).unwrap()),
        1
    );
}

#[test]
fn flushed_index_omits_the_entries_in_the_wal() {
    let temp = tempfile::tempdir().unwrap();
    let db = Db::create(&temp.path().join("db"), &ring(), &DbOptions::default()).unwrap();
    let apply = |index| {
        let mut changes = db.changes();
        let position = LogPosition { index, term: 1 };
        changes.put_record(meta::APPLIED, &position).unwrap();
        changes.commit_synced().unwrap();
    };

    apply(4);
    assert_eq!(db.flush_for_log_compaction().unwrap(), 4);
    apply(5);
    assert_eq!(db.read_flushed_index().unwrap(), 4);
}

#[test]
fn crash_during_a_flush_needs_neither_wal_file() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let db = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    put_in_all_families(&db, 0);
    db.flush().unwrap();
    put_in_all_families(&db, 1);

    // A crash just before the second flush is recorded leaves the files from before that flush, and
    // the WAL that it has started.
    let image = temp.path().join("image");
    copy_files(&path, &image).unwrap();
    let old_wal = newest_wal_name(&path);
    db.flush().unwrap();
    put_in_all_families(&db, 2);
    let new_wal = newest_wal_name(&path);
    std::fs::copy(path.join(&new_wal), image.join(&new_wal)).unwrap();

    for (deleted, batches) in [
        (vec![], 3),
        (vec![&new_wal], 2),
        (vec![&old_wal], 1),
        (vec![&old_wal, &new_wal], 1),
    ] {
        let scratch = tempfile::tempdir().unwrap();
        let copy = scratch.path().join("db");
        copy_files(&image, &copy).unwrap();
        for name in &deleted {
            std::fs::remove_file(copy.join(name)).unwrap();
        }

        let read_only = Db::open_read_only(&copy, &ring(), &DbOptions::default()).unwrap();
        assert_eq!(count_batches(read_only), batches, "{deleted:?}");
        let db = Db::open(&copy, &ring(), &DbOptions::default()).unwrap();
        assert_eq!(count_batches(db), batches, "{deleted:?}");
    }
}

/// Returns the name of the newest WAL file.
fn newest_wal_name(database: &Path) -> std::ffi::OsString {
    let mut files = files::children(database).unwrap();
    files.retain(|file| file.extension() == Some("log".as_ref()));
    files.iter().max().unwrap().file_name().unwrap().to_owned()
}

/// Creates a database of 30 batches in `dir`, and returns its path. The families are flushed
/// separately, as versions before 0.7 did.
fn create_partly_flushed(dir: &Path) -> std::path::PathBuf {
    let (path, options) = (dir.join("db"), DbOptions::default());
    let mut db = Db::create(&path, &ring(), &options).unwrap();

    // Reopen RocksDB with the options of those versions. It must be closed first.
    db.db = DB::open_default(dir.join("placeholder")).unwrap();
    let mut old_options = database_options(&options);
    old_options.set_atomic_flush(false);
    old_options.set_track_and_verify_wals_in_manifest(true);
    let families = family_descriptors(&options, &db.cache, true);
    db.db = DB::open_cf_descriptors(&old_options, &path, families).unwrap();
    manifest::record_length(&path).unwrap();

    // Write 30 batches, and flush the families at different points.
    for index in 0..30 {
        put_in_all_families(&db, index);
        match index {
            // Batches 0 to 4 now exist only in SST files, which a truncated manifest may not list.
            4 => db.flush().unwrap(),
            9 => db.db.flush_cf(db.family(ColumnFamily::Obj)).unwrap(),
            19 => db.db.flush_cf(db.family(ColumnFamily::Meta)).unwrap(),
            _ => {}
        }
    }
    drop(db);
    path
}

/// Opens a copy of a database in which the file `changed` has other content, or is missing.
/// Returns the number of batches, and asserts that all families agree.
fn open_damaged(changed: &Path, content: Option<&[u8]>) -> Result<usize, FailureKind> {
    let scratch = tempfile::tempdir().unwrap();
    let copy = scratch.path().join("db");
    std::fs::create_dir(&copy).unwrap();
    for file in &files::children(changed.parent().unwrap()).unwrap() {
        let target = copy.join(file.file_name().unwrap());
        if file != changed {
            std::fs::copy(file, target).unwrap();
        } else if let Some(content) = content {
            std::fs::write(target, content).unwrap();
        }
    }

    let db = Db::open(&copy, &ring(), &DbOptions::default());
    db.map(count_batches).map_err(|error| error.kind())
}

#[test]
fn only_the_newest_wal_may_be_damaged_after_a_partial_flush() {
    let temp = tempfile::tempdir().unwrap();
    let path = create_partly_flushed(temp.path());
    let mut files = files::children(&path).unwrap();
    files.sort();

    // Delete each WAL file, cut it in half, and flip a bit in it.
    let wals = Vec::from_iter(
        files
            .iter()
            .filter(|file| file.extension() == Some("log".as_ref())),
    );
    // Each flush starts a new WAL file. Those left hold batches 5 to 9, 10 to 19 and 20 to 29.
    assert_eq!(wals.len(), 3);
    for wal in &wals {
        let mut content = std::fs::read(wal).unwrap();
        let middle = content.len() / 2;
        content[middle] ^= 1;
        let outcomes = [None, Some(&content[..middle]), Some(&content)]
            .map(|content| open_damaged(wal, content));
        if *wal == wals[2] {
            // Only the newest file is unsynced, and so can be affected by a power loss. Without it
            // 20 batches remain, and with its first half 25.
            assert_eq!(outcomes, [Ok(20), Ok(25), Ok(25)]);
        } else {
            assert_eq!(outcomes, [Err(FailureKind::Corruption); 3]);
        }
    }
}

#[test]
fn truncated_manifest_keeps_all_batches_or_none_after_a_partial_flush() {
    const ALL_BATCHES: usize = 30;
    const NO_BATCHES: usize = 0;
    let temp = tempfile::tempdir().unwrap();
    let path = create_partly_flushed(temp.path());

    // Cut the manifest at every 20th byte.
    let current = std::fs::read_to_string(path.join("CURRENT")).unwrap();
    let manifest = path.join(current.trim_end());
    let content = std::fs::read(&manifest).unwrap();
    for length in (0..content.len()).step_by(20) {
        let outcome = open_damaged(&manifest, Some(&content[..length]));
        // If the manifest still lists the first flush, the WAL supplies the other batches. If not,
        // the WAL has a gap and is dropped. An empty database is safe: the raft log either has all
        // entries, or shows that the database is too old. So is a refusal to open.
        assert!(
            matches!(outcome, Ok(NO_BATCHES | ALL_BATCHES) | Err(_)),
            "{length}: {outcome:?}"
        );
    }
}

#[test]
fn writes_and_safety_options_survive_reopen() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let db = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    let hash = db.hasher().hash(b"n", b"web");
    let mut changes = db.changes();
    changes.put(ColumnFamily::Obj, b"key", b"value");
    changes
        .put_record(meta::APPLIED, &LogPosition { index: 4, term: 2 })
        .unwrap();
    changes.commit().unwrap();
    drop(db);

    let db = Db::open(&path, &ring(), &DbOptions::default()).unwrap();
    assert_eq!(db.applied().unwrap(), LogPosition { index: 4, term: 2 });
    assert_eq!(
        db.get(ColumnFamily::Obj, b"key").unwrap().unwrap(),
        b"value"
    );
    assert_eq!(db.get(ColumnFamily::Task, b"key").unwrap(), None);
    assert_eq!(db.hasher().hash(b"n", b"web"), hash);
    drop(db);
    // The safety options are visible only in RocksDB's OPTIONS file.
    let options = std::fs::read_dir(&path)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let options = options.filter(|path| path.to_string_lossy().contains("/OPTIONS-"));
    let options: Vec<_> = options
        .map(|path| std::fs::read_to_string(path).unwrap())
        .collect();
    assert!(!options.is_empty());
    for text in options {
        assert!(text.contains("track_and_verify_wals_in_manifest=false"));
        assert!(text.contains("atomic_flush=true") && text.contains("paranoid_checks=true"));
        assert!(text.contains(&format!("rocksdb_version={ROCKSDB_VERSION}\n")));
        // Each family has the pinned table format, and so has the default family.
        for pinned in [
            " format_version=5\n",
            " checksum=kXXH3\n",
            " compression=kNoCompression\n",
        ] {
            assert_eq!(text.matches(pinned).count(), 6, "{pinned}");
        }
        assert_eq!(text.matches("=kLZ4Compression").count(), 2);
    }
}

#[test]
fn view_does_not_change_and_scans_exact_ranges() {
    let temp = tempfile::tempdir().unwrap();
    let db = Arc::new(Db::create(&temp.path().join("db"), &ring(), &DbOptions::default()).unwrap());
    for key in [b"a".as_slice(), b"b", b"ba", b"b\xff", b"c"] {
        put(&db, ColumnFamily::Idx, key, b"");
    }
    let view = db.view();
    put(&db, ColumnFamily::Idx, b"bb", b"");
    drop(db);

    assert_eq!(view.get(ColumnFamily::Idx, b"bb").unwrap(), None);
    let mut rows = view.rows_with_prefix(ColumnFamily::Idx, b"b");
    assert_eq!(keys(&mut rows), [b"b".as_slice(), b"ba", b"b\xff"]);
    assert!(rows.next_row().unwrap().is_none());
    let mut rows = view.all_rows(ColumnFamily::Idx);
    rows.seek(b"b\0");
    assert_eq!(keys(&mut rows), [b"ba".as_slice(), b"b\xff", b"c"]);
    rows.seek(b"bb");
    assert_eq!(keys(&mut rows), [b"b\xff".as_slice(), b"c"]);
    let values = view
        .get_many(ColumnFamily::Idx, [b"a".as_slice(), b"x"])
        .unwrap();
    assert_eq!(values, [Some(Vec::new()), None]);
}

#[test]
fn wrong_key_is_rejected() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    drop(Db::create(&path, &ring(), &DbOptions::default()).unwrap());
    let other = DekRing::single(Dek::from_bytes(&[8; 32]).unwrap());
    let error = Db::open(&path, &other, &DbOptions::default()).unwrap_err();
    assert!(matches!(
        error,
        DbError::Sealed {
            error: SealError::UnknownKey { .. },
            ..
        }
    ));
}

#[test]
fn new_keys_reseal_the_index_key() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let db = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    let hash = db.hasher().hash(b"n", b"web");
    let new = Dek::from_bytes(&[8; 32]).unwrap();
    let both = DekRing::new(new.clone(), vec![ring().current().clone()]);
    db.set_keys(both).unwrap();
    drop(db);
    let db = Db::open(&path, &DekRing::single(new), &DbOptions::default()).unwrap();
    assert_eq!(db.hasher().hash(b"n", b"web"), hash);
}

#[test]
fn open_fails_if_database_is_in_use_or_missing() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let _db = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    assert!(Db::open(&path, &ring(), &DbOptions::default()).is_err());
    assert!(Db::open(&temp.path().join("none"), &ring(), &DbOptions::default()).is_err());
    assert!(!temp.path().join("none/CURRENT").exists());
}

#[test]
fn checkpoint_opens_read_only_and_stays_unchanged() {
    let temp = tempfile::tempdir().unwrap();
    let db = Db::create(&temp.path().join("db"), &ring(), &DbOptions::default()).unwrap();
    put(&db, ColumnFamily::Obj, b"key", b"value");
    let copy = temp.path().join("copy");
    db.checkpoint(&copy).unwrap();
    put(&db, ColumnFamily::Obj, b"key", b"later");

    let names = |path: &Path| {
        let mut names: Vec<_> = std::fs::read_dir(path)
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        names.sort();
        names
    };
    let before = names(&copy);
    let read_only = Db::open_read_only(&copy, &ring(), &DbOptions::default()).unwrap();
    assert_eq!(
        read_only.get(ColumnFamily::Obj, b"key").unwrap().unwrap(),
        b"value"
    );
    let mut changes = read_only.changes();
    changes.put(ColumnFamily::Obj, b"key", b"no");
    assert!(changes.commit().is_err());
    drop(read_only);
    assert_eq!(names(&copy), before);
}

// A demotion moves the database aside. After a quick promotion, a reader may still have it open.
#[test]
fn create_waits_for_previous_database_to_close() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let old = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    std::fs::rename(&path, temp.path().join("aside")).unwrap();
    let reader = std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(100));
        drop(old);
    });
    let new = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    put(&new, ColumnFamily::Obj, b"key", b"value");
    reader.join().unwrap();
}

/// Creates a database whose only SST file of objects has 1,000 rows, and returns that file too.
fn database_with_one_table(path: &Path) -> (Db, TableFile) {
    let db = Db::create(path, &ring(), &DbOptions::default()).unwrap();
    for number in 0..1000_u32 {
        put(&db, ColumnFamily::Obj, &number.to_be_bytes(), &[1; 100]);
    }
    db.flush().unwrap();
    let mut files = db.table_files().unwrap().into_iter();
    let file = files.find(|file| file.family == ColumnFamily::Obj).unwrap();
    (db, file)
}

// The open database has the index and the filter in its cache.
#[test]
fn corrupt_index_filter_or_footer_is_found_in_an_open_database() {
    let temp = tempfile::tempdir().unwrap();
    let (db, file) = database_with_one_table(&temp.path().join("db"));
    db.verify_tables().unwrap();
    let content = std::fs::read(&file.path).unwrap();
    let (tail, footer) = (content.len() - 4000, content.len() - 53);
    let flips = (tail..footer).step_by(100).chain(footer..content.len());
    // In the checksum type, this bit turns XXH3 into none.
    for (offset, bit) in flips.flat_map(|offset| [(offset, 0x04), (offset, 0x80)]) {
        let mut corrupt = content.clone();
        corrupt[offset] ^= bit;
        std::fs::write(&file.path, corrupt).unwrap();
        let kind = db.verify_table(&file).map_err(|error| error.kind());
        assert_eq!(kind, Err(FailureKind::Corruption), "{offset}, bit {bit}");
    }
}

#[test]
fn scan_resumes_right_after_each_corrupt_block() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let (db, file) = database_with_one_table(&path);
    drop(db);
    let mut content = std::fs::read(&file.path).unwrap();
    for offset in [50_000, 90_000] {
        content[offset] ^= 1;
    }
    std::fs::write(&file.path, content).unwrap();
    let db = Arc::new(Db::open_read_only(&path, &ring(), &DbOptions::default()).unwrap());
    let (mut rows, mut errors) = (0, 0);
    let view = db.view();
    let result = view.each_readable::<()>(ColumnFamily::Obj, &[], |row| {
        rows += u32::from(row.is_ok());
        errors += u32::from(row.is_err());
        Ok(())
    });
    assert_eq!((result, errors), (Ok(()), 2));
    // A block of 4 KiB holds fewer than 40 rows.
    assert!((920..1000).contains(&rows), "{rows}");
}

#[test]
fn space_is_not_reclaimed_without_room_for_the_compaction() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let db = Arc::new(Db::create(&path, &ring(), &DbOptions::default()).unwrap());
    let mut changes = db.changes();
    let applied = LogPosition { index: 1, term: 1 };
    changes.put_record(meta::APPLIED, &applied).unwrap();
    changes.commit_synced().unwrap();

    // A sparse file counts as garbage.
    let garbage = std::fs::File::create(path.join("sparse.log")).unwrap();
    garbage.set_len(32 << 20).unwrap();

    // The disk fills up during the scan of the rows, after the files were measured.
    let full = std::cell::OnceCell::new();
    let cancelled = || {
        full.get_or_init(|| crate::storage::testutil::FullDisk::at(&path));
        false
    };
    assert!(!db.reclaim_space(&cancelled).unwrap());

    drop(full);
    assert!(db.reclaim_space(&|| false).unwrap());
}

fn set_applied(db: &Db, index: u64) {
    let mut changes = db.changes();
    let position = LogPosition { index, term: 1 };
    changes.put_record(meta::APPLIED, &position).unwrap();
    changes.commit().unwrap();
}

#[test]
fn log_keeps_the_unflushed_entries_if_the_disk_has_no_room_for_a_flush() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let db = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    set_applied(&db, 4);
    assert_eq!(db.flush_for_log_compaction().unwrap(), 4);
    set_applied(&db, 5);

    // A sparse file stands for a WAL that is as large as the free space.
    let wal = std::fs::File::create(path.join("sparse.log")).unwrap();
    wal.set_len(state_dir::free_bytes(&path).unwrap()).unwrap();
    assert_eq!(db.flush_for_log_compaction().unwrap(), 4);
    assert_eq!(db.read_flushed_index().unwrap(), 4);
}

#[test]
fn nothing_is_written_after_a_failed_append_to_the_wal() {
    let temp = tempfile::tempdir().unwrap();
    let db = Db::create(&temp.path().join("db"), &ring(), &DbOptions::default()).unwrap();

    // Only RocksDB creates its errors, and this one names the path that does not open.
    let fail_in = |file: &str| {
        let path = temp.path().join(format!("{file}: "));
        let open = |_: &DB, _| DB::open_for_read_only(&Default::default(), path, false).map(drop);
        db.changes().write(open).unwrap_err();
    };
    fail_in("000009.sst");
    put(&db, ColumnFamily::Obj, b"key", b"value");
    assert_eq!(
        db.check_batches().unwrap(),
        2,
        "a failed batch has no number"
    );

    fail_in("000009.log");
    assert!(db.changes().commit().is_err());
    assert!(db.sync_wal().is_err());
    assert!(db.flush().is_err());
    assert!(db.checkpoint(&temp.path().join("copy")).is_err());
}

#[test]
fn lost_batch_in_the_table_files_is_corruption() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let db = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    *db.last_batch.lock() += 1;
    put(&db, ColumnFamily::Obj, b"key", b"after the gap");
    db.flush().unwrap();
    drop(db);

    let probed = Db::probe(&path, &ring(), &DbOptions::default());
    let error = probed.err().unwrap();
    assert!(matches!(error, DbError::LostWrites(_)), "{error}");
    assert_eq!(error.kind(), FailureKind::Corruption);
}

#[test]
fn writes_that_the_raft_log_cannot_repeat_are_synced() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let create = || Db::create(&path, &ring(), &DbOptions::default());
    let db = assert_syncs(&[".log", SALT_FILE, "db"], create).unwrap();
    assert_syncs(&[".log"], || db.set_keys(ring())).unwrap();
    put(&db, ColumnFamily::Meta, meta::INSTALLING, b"");
    assert_syncs(&[".log"], || db.finish_install()).unwrap();
    assert_eq!(db.get(ColumnFamily::Meta, meta::INSTALLING).unwrap(), None);

    put(&db, ColumnFamily::Obj, b"key", b"value");
    assert_syncs(&[".log"], || drop(db));
    assert_syncs(&["db"], || remove_wal(&path)).unwrap();
}

#[test]
fn existing_database_is_not_created_again_and_repairs_its_copy_of_the_salt() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    drop(Db::create(&path, &ring(), &DbOptions::default()).unwrap());
    let salt = std::fs::read(path.join(SALT_FILE)).unwrap();
    std::fs::write(path.join(SALT_FILE), "damaged").unwrap();

    assert!(Db::create(&path, &ring(), &DbOptions::default()).is_err());
    drop(Db::open(&path, &ring(), &DbOptions::default()).unwrap());
    assert_eq!(std::fs::read(path.join(SALT_FILE)).unwrap(), salt);
}

#[test]
fn table_file_is_corrupt_only_if_it_is_in_use_and_damaged() {
    let temp = tempfile::tempdir().unwrap();
    let db = Db::create(&temp.path().join("db"), &ring(), &DbOptions::default()).unwrap();
    db.flush().unwrap();
    let file = db.table_files().unwrap().remove(0);

    let compacted = TableFile {
        path: temp.path().join("deleted.sst"),
        ..file.clone()
    };
    db.verify_table(&compacted).unwrap();

    // A link to itself fails to open with an error that says nothing about the data.
    std::fs::remove_file(&file.path).unwrap();
    std::os::unix::fs::symlink(&file.path, &file.path).unwrap();
    let error = db.verify_table(&file).unwrap_err();
    assert_eq!(error.kind(), FailureKind::Inaccessible);
    assert_eq!(db.corruption(), None);
}

#[test]
fn manifest_that_lacks_the_last_flush_fails_verification() {
    let temp = tempfile::tempdir().unwrap();
    let db = Db::create(&temp.path().join("db"), &ring(), &DbOptions::default()).unwrap();
    let manifest = manifest::current(db.path()).unwrap();
    let before_flush = std::fs::read(&manifest).unwrap();
    db.flush().unwrap();
    db.verify_manifest().unwrap();

    std::fs::write(&manifest, before_flush).unwrap();
    let error = db.verify_manifest_once().unwrap_err();
    assert!(matches!(error, DbError::LostWrites(_)), "{error}");
}

/// Without an applied index, a salvage replays the whole raft log.
#[test]
fn only_a_repaired_database_opens_without_its_applied_index() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("db");
    let db = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
    put(&db, ColumnFamily::Meta, meta::APPLIED, b"");
    drop(db);

    let error = Db::open(&path, &ring(), &DbOptions::default()).unwrap_err();
    assert_eq!(error.kind(), FailureKind::Corruption);
    let db = Db::open_repaired(&path, &ring()).unwrap();
    assert_eq!(db.applied().unwrap(), LogPosition::default());

    // The copy of the salt must not make another version's rows look readable.
    let newer = Schema {
        version: SCHEMA_VERSION + 1,
        ..db.schema().clone()
    };
    put(
        &db,
        ColumnFamily::Meta,
        meta::SCHEMA,
        &codec::encode(&newer).unwrap(),
    );
    drop(db);
    let error = Db::open_repaired(&path, &ring()).unwrap_err();
    assert_eq!(error.kind(), FailureKind::Inaccessible);
}

#[test]
fn one_deletion_is_found_among_more_files_than_rocksdb_counts() {
    const FILES: u8 = 30;
    for deleted in [None, Some(0), Some(FILES / 2), Some(FILES - 1)] {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("db");
        let db = Db::create(&path, &ring(), &DbOptions::default()).unwrap();
        let manual = [
            ("disable_auto_compactions", "true"),
            ("level0_stop_writes_trigger", "99"),
        ];
        db.db
            .set_options_cf(db.family(ColumnFamily::Obj), &manual)
            .unwrap();
        for key in 0..FILES {
            let mut changes = db.changes();
            if deleted == Some(key) {
                changes.delete(ColumnFamily::Obj, &[key]);
            } else {
                changes.put(ColumnFamily::Obj, &[key], b"");
            }
            changes.commit().unwrap();
            db.flush().unwrap();
        }
        drop(db);

        let db = Db::open_read_only(&path, &ring(), &DbOptions::default()).unwrap();
        assert_eq!(
            db.may_have_deletions(ColumnFamily::Obj),
            deleted.is_some(),
            "{deleted:?}"
        );
    }
}
