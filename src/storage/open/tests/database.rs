//! Missing, truncated, swapped and incompatible database files.

use super::*;
use crate::storage::db::Schema;

/// Lists the database files, relative to the state directory.
fn database_files(template: &Path) -> Vec<PathBuf> {
    let files = files_below(&template.join("raft/db/1")).into_keys();
    files
        .map(|path| path.strip_prefix(template).unwrap().to_owned())
        .collect()
}

/// Opens a corrupted copy of `template` and returns true if it opened. Asserts that either nothing
/// is lost or the error names a path and a remedy.
fn opens_after_corruption(
    template: &Path,
    last_index: u64,
    case: &str,
    corrupt: impl FnOnce(&Path),
) -> bool {
    let copy = TempDir::new().unwrap();
    copy_dir(template, copy.path());
    corrupt(copy.path());

    let outcome = catch_unwind(AssertUnwindSafe(|| open(copy.path(), &options())));
    match outcome.unwrap_or_else(|_| panic!("opening panicked: {case}")) {
        Ok(stores) => {
            println!("opened at {}: {case}", stores.applied.index);
            assert!(
                stores.applied.index >= stores.log.last_compacted().index,
                "{case}"
            );
            check_rows(&stores);
            check_log(&stores, last_index);
            true
        }
        Err(error) => {
            let text = error.to_string();
            assert!(
                text.contains("raft/db") || text.contains("/raft "),
                "{case}: {text}"
            );
            false
        }
    }
}

#[test]
fn missing_file_is_detected_or_harmless() {
    let template = TempDir::new().unwrap();
    let last_index = create_crash_image(template.path());
    let mut refused = 0;
    for file in database_files(template.path()) {
        let case = format!("{} is missing", file.display());
        let opened = opens_after_corruption(template.path(), last_index, &case, |copy| {
            fs::remove_file(copy.join(&file)).unwrap();
        });
        refused += u32::from(!opened);
        let extension = file.extension().unwrap_or_default();
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        if extension == "sst" || name == "CURRENT" || name.starts_with("MANIFEST") {
            assert!(!opened, "{case}");
        }
    }
    // At least `CURRENT`, the manifest and one SST file.
    assert!(refused >= 3, "{refused}");
}

#[test]
fn raft_log_covers_a_deleted_wal() {
    let temp = TempDir::new().unwrap();
    let delete_wal = || {
        for file in children(&temp.path().join("raft/db/1")).unwrap() {
            if file.extension() == Some("log".as_ref()) {
                fs::remove_file(file).unwrap();
            }
        }
    };

    // A new member has all its rows in the WAL.
    drop(create_member(temp.path(), 10));
    delete_wal();
    let mut stores = open(temp.path(), &options()).unwrap();
    assert_eq!(stores.applied.index, 0);
    check_log(&stores, 10);

    // A running member keeps writing to the deleted file, and then compacts its log.
    delete_wal();
    for index in 1..=10 {
        apply(&stores, index);
    }
    assert_eq!(stores.db.flush_for_log_compaction().unwrap(), 10);
    stores.log.compact(10).unwrap();
    append(&mut stores, 11);
    apply(&stores, 11);
    drop(stores);
    delete_wal();

    let stores = open(temp.path(), &options()).unwrap();
    assert_eq!(stores.applied.index, 10);
    check_rows(&stores);
    check_log(&stores, 11);
}

/// A power loss may truncate unsynced data.
#[test]
fn truncated_file_is_detected_or_replayed() {
    let template = TempDir::new().unwrap();
    let last_index = create_crash_image(template.path());
    for file in database_files(template.path()) {
        let bytes = fs::metadata(template.path().join(&file)).unwrap().len();
        for keep in [bytes / 2, bytes.saturating_sub(1)] {
            let case = format!("{} cut to {keep} of {bytes}", file.display());
            opens_after_corruption(template.path(), last_index, &case, |copy| {
                let cut = fs::OpenOptions::new().write(true).open(copy.join(&file));
                cut.unwrap().set_len(keep).unwrap();
            });
        }
    }
}

#[test]
fn swapped_files_are_detected_or_harmless() {
    let template = TempDir::new().unwrap();
    let last_index = create_crash_image(template.path());
    let mut files = database_files(template.path());
    // A `.log` file is RocksDB's WAL.
    files.retain(|file| {
        matches!(
            file.extension().and_then(|e| e.to_str()),
            Some("sst" | "log")
        )
    });
    assert!(files.len() >= 3, "{files:?}");
    for pair in files.windows(2) {
        let case = format!("{} and {} exchanged", pair[0].display(), pair[1].display());
        opens_after_corruption(template.path(), last_index, &case, |copy| {
            let [one, other] = [copy.join(&pair[0]), copy.join(&pair[1])];
            let aside = copy.join("aside");
            fs::rename(&one, &aside).unwrap();
            fs::rename(&other, &one).unwrap();
            fs::rename(&aside, &other).unwrap();
        });
    }
}

#[test]
fn foreign_database_is_rejected() {
    let template = TempDir::new().unwrap();
    create_crash_image(template.path());
    let foreign = TempDir::new().unwrap();
    drop(create_member(foreign.path(), 20));
    let copy = TempDir::new().unwrap();
    copy_dir(template.path(), copy.path());
    fs::remove_dir_all(copy.path().join("raft/db/1")).unwrap();
    copy_dir(
        &foreign.path().join("raft/db/1"),
        &copy.path().join("raft/db/1"),
    );
    // The foreign database has applied 20 entries, and the raft log is compacted beyond that.
    let error = open(copy.path(), &options()).err().unwrap().to_string();
    assert!(error.contains("raft"), "{error}");
}

/// The database must not be mistaken for the remains of an interrupted first start.
#[test]
fn database_is_preserved_when_log_and_active_file_are_missing() {
    let temp = TempDir::new().unwrap();
    drop(create_member(temp.path(), 5));
    fs::remove_file(temp.path().join("raft/db/ACTIVE")).unwrap();
    fs::remove_dir_all(temp.path().join("raft/log")).unwrap();
    let error = open(temp.path(), &options()).err().unwrap().to_string();
    assert!(error.contains("ACTIVE"), "{error}");
    fs::write(temp.path().join("raft/db/ACTIVE"), "1\n").unwrap();
    let path = temp.path().join("raft/db/1");
    let db = Db::open(&path, &ring(), &DbOptions::default()).unwrap();
    assert_eq!(db.applied().unwrap().index, 5);
}

#[test]
fn unsupported_schema_is_rejected() {
    let temp = TempDir::new().unwrap();
    drop(create_member(temp.path(), 5));
    // The errors call schema versions layouts.
    for (version, expected) in [
        (2, "has layout 2, this version knows layout 3"),
        (
            4,
            "has layout 4, this version knows layout 3; start the version that wrote it",
        ),
    ] {
        let path = temp.path().join("raft/db/1");
        let db = Db::open(&path, &ring(), &DbOptions::default()).unwrap();
        let schema = Schema {
            version,
            created_by: "0.0.9".into(),
        };
        let mut changes = db.changes();
        changes.put_record(meta::SCHEMA, &schema).unwrap();
        changes.commit_synced().unwrap();
        drop(db);
        let error = open(temp.path(), &options()).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
        // Restore the schema, bypassing the version check.
        put_supported_schema(&path);
        assert!(open(temp.path(), &options()).is_ok());
    }
}

/// Writes a supported schema version directly through RocksDB.
fn put_supported_schema(path: &Path) {
    use crate::storage::codec;
    let schema = Schema {
        version: 3,
        created_by: "0.0.9".into(),
    };
    let names = std::iter::once("default").chain(ColumnFamily::ALL.map(ColumnFamily::name));
    let db = rocksdb::DB::open_cf(&rocksdb::Options::default(), path, names).unwrap();
    let family = db.cf_handle(ColumnFamily::Meta.name()).unwrap();
    let bytes = codec::encode(&schema).unwrap();
    db.put_cf(family, meta::SCHEMA, bytes).unwrap();
}
