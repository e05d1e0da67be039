//! Tests of opening the stores, and helpers that build and corrupt state directories.

mod corruption;
mod database;
mod inspection;
mod power;
mod salvaging;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft::eraftpb::{Entry, HardState};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::storage::crypto::seal::Dek;
use crate::storage::db::ColumnFamily;
use crate::storage::log::{Identity, LogPosition};
use crate::storage::testutil::{FullDisk, ring};

fn identity() -> Identity {
    Identity {
        raft_id: 11,
        node_id: "node".into(),
        cluster_id: "cluster".into(),
        address: "127.0.0.1:2377".into(),
        created_unix_s: 1,
    }
}

/// Returns options with small raft log files, so that a short log has several.
fn options() -> RaftStoreOptions {
    RaftStoreOptions {
        log: LogOptions {
            file_bytes: 8 << 10,
            purge_bytes: 24 << 10,
        },
        ..RaftStoreOptions::default()
    }
}

fn data(index: u64) -> Vec<u8> {
    format!("request {index} ").repeat(8).into_bytes()
}

fn entry(index: u64) -> Entry {
    Entry {
        index,
        term: 1,
        data: data(index).into(),
        ..Entry::default()
    }
}

fn key(index: u64) -> Vec<u8> {
    format!("row {index:06}").into_bytes()
}

/// Appends one entry and commits the one before it.
fn append(stores: &mut RaftStores, index: u64) {
    let state = HardState {
        term: 1,
        vote: 11,
        commit: index - 1,
        ..HardState::default()
    };
    stores.log.append(&[entry(index)], Some(&state)).unwrap();
}

/// Writes the row of one entry and the applied index, as the apply thread does.
fn apply(stores: &RaftStores, index: u64) {
    let key = key(index);
    let sealed = stores.db.sealer().seal(&[b"obj", &key], b"", &data(index));
    let mut changes = stores.db.changes();
    changes.put(ColumnFamily::Obj, &key, &sealed.unwrap());
    let applied = LogPosition { index, term: 1 };
    changes.put_record(meta::APPLIED, &applied).unwrap();
    changes.commit().unwrap();
}

fn open(path: &Path, options: &RaftStoreOptions) -> Result<RaftStores, OpenError> {
    RaftStores::open(&StateDir::open(path).unwrap(), &ring(), options)
}

/// Creates a member with `last` entries, all applied.
fn create_member(path: &Path, last: u64) -> RaftStores {
    let mut stores = open(path, &options()).unwrap();
    stores
        .log
        .claim(identity(), &HardState::default(), &[])
        .unwrap();
    for index in 1..=last {
        append(&mut stores, index);
        apply(&stores, index);
    }
    stores
}

/// Copies a directory, and retries if RocksDB's background work changed it meanwhile.
fn copy_dir(from: &Path, to: &Path) {
    for _ in 0..100 {
        let before = sizes_below(from);
        if before.is_none() {
            continue;
        }
        if copy_files(from, to).is_ok() && sizes_below(from) == before {
            return;
        }
        fs::remove_dir_all(to).unwrap();
    }
    panic!("{} keeps changing", from.display());
}

fn copy_files(from: &Path, to: &Path) -> std::io::Result<()> {
    state_dir::create_dir(to).unwrap();
    for item in fs::read_dir(from)? {
        let item = item?;
        let target = to.join(item.file_name());
        if item.path().is_dir() {
            copy_files(&item.path(), &target)?;
        } else {
            fs::copy(item.path(), target)?;
        }
    }
    Ok(())
}

/// Returns all file sizes, or `None` if a file disappeared during the walk.
fn sizes_below(path: &Path) -> Option<BTreeMap<PathBuf, u64>> {
    let mut sizes = BTreeMap::new();
    for item in fs::read_dir(path).ok()? {
        let path = item.ok()?.path();
        if path.is_dir() {
            sizes.append(&mut sizes_below(&path)?);
        } else {
            let bytes = fs::metadata(&path).ok()?.len();
            sizes.insert(path, bytes);
        }
    }
    Some(sizes)
}

fn files_below(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for item in fs::read_dir(path).unwrap() {
        let path = item.unwrap().path();
        if path.is_dir() {
            files.append(&mut files_below(&path));
        } else {
            files.insert(path.clone(), fs::read(&path).unwrap());
        }
    }
    files
}

fn log_files(path: &Path) -> Vec<PathBuf> {
    let files = scan::list(&path.join("raft/log"), scan::Queue::Append).unwrap();
    files.into_iter().map(|file| file.path).collect()
}

/// Asserts that each row is either correct or fails to read.
fn check_rows(stores: &RaftStores) {
    for index in 1..=stores.applied.index {
        let key = key(index);
        let Ok(value) = stores.db.get(ColumnFamily::Obj, &key) else {
            continue;
        };
        let value = value.unwrap_or_else(|| panic!("row {index} is gone"));
        if let Ok(opened) = stores.db.sealer().open(&[b"obj", &key], 0, &value) {
            assert_eq!(opened.body, data(index), "row {index}");
        }
    }
}

/// Asserts that the log holds all entries after the applied index, up to `last`.
fn check_log(stores: &RaftStores, last: u64) {
    assert_eq!(stores.log.last_index(), last);
    for index in stores.applied.index + 1..=last {
        let entries = stores.log.entries(index, index + 1, 0).unwrap();
        assert_eq!(entries, [entry(index)]);
    }
}

fn flip_bits(path: &Path, offset: usize, mask: u8) {
    let mut content = fs::read(path).unwrap();
    content[offset] ^= mask;
    fs::write(path, content).unwrap();
}

#[test]
fn new_directory_is_initialized_and_reopens() {
    let temp = TempDir::new().unwrap();
    let stores = create_member(temp.path(), 3);
    for name in ["FORMAT", "MARK", "log", "db/ACTIVE", "db/1/CURRENT"] {
        assert!(temp.path().join("raft").join(name).exists(), "{name}");
    }
    drop(stores);
    let stores = open(temp.path(), &options()).unwrap();
    assert_eq!(stores.applied, LogPosition { index: 3, term: 1 });
    // A lagging commit index is raised to the applied one.
    assert_eq!(stores.log.hard_state().commit, 3);
    check_log(&stores, 3);
}

#[test]
fn purge_of_many_files_leaves_no_gap() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 2000);
    stores.db.sync_wal().unwrap();
    stores.log.compact(1990).unwrap();
    stores.log.purge().unwrap();
    let image = TempDir::new().unwrap();
    copy_dir(temp.path(), image.path());
    drop(stores);
    // The purge deleted all but the last few files.
    assert!(log_files(image.path()).len() < 4);
    check_log(&open(image.path(), &options()).unwrap(), 2000);
}

/// The first start may crash at any point before the log gets its member identity.
#[test]
fn interrupted_first_start_is_repeated() {
    let temp = TempDir::new().unwrap();
    drop(open(temp.path(), &options()).unwrap());
    for missing_file in ["db/ACTIVE", "FORMAT"] {
        let path = temp.path().join("raft").join(missing_file);
        fs::remove_file(&path).unwrap();
        if missing_file == "FORMAT" {
            fs::remove_dir_all(temp.path().join("raft/log")).unwrap();
            fs::remove_dir_all(temp.path().join("raft/db")).unwrap();
        }
        drop(open(temp.path(), &options()).unwrap());
        assert!(path.exists());
    }
    let stores = create_member(temp.path(), 1);
    check_log(&stores, 1);
}

/// Removes the entries `names` from `raft/` in a copy of `path`, and looks for entries in the rest.
fn is_empty_without(path: &Path, names: &[&str], ring: &DekRing) -> bool {
    let copy = TempDir::new().unwrap();
    copy_dir(path, copy.path());
    for name in names {
        let path = copy.path().join("raft").join(name);
        let removed = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        removed.unwrap();
    }
    holds_no_entry(&StateDir::open(copy.path()).unwrap(), ring)
}

#[test]
fn stores_of_a_refused_or_interrupted_start_hold_no_entry() {
    let temp = TempDir::new().unwrap();
    drop(open(temp.path(), &options()).unwrap());
    for missing in [&[][..], &["db/ACTIVE"], &["db"], &["db", "log"]] {
        assert!(
            is_empty_without(temp.path(), missing, &ring()),
            "{missing:?}"
        );
    }

    // With another key, nothing can be told about the database.
    let other_key = DekRing::single(Dek::generate().unwrap());
    assert!(!is_empty_without(temp.path(), &[], &other_key));

    // A joiner has an identity before it has an entry.
    drop(create_member(temp.path(), 0));
    assert!(is_empty_without(temp.path(), &[], &ring()));
}

#[test]
fn any_part_that_has_had_an_entry_keeps_the_stores_from_counting_as_empty() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 3);
    stores.db.flush().unwrap();
    stores.log.close().unwrap();
    drop(stores);

    for missing in [
        &[][..],
        &["db", "log"],
        &["db", "MARK"],
        &["db", "MARK", "FORMAT"],
        &["log", "MARK"],
        &["log", "MARK", "db/ACTIVE"],
        &["log", "MARK", "db/1/CURRENT"],
    ] {
        assert!(
            !is_empty_without(temp.path(), missing, &ring()),
            "{missing:?}"
        );
    }
}

/// After a split brain, the operator chooses a side by this time.
#[test]
fn only_a_new_entry_changes_the_time_of_the_last_write() {
    use std::time::{Duration, SystemTime};

    let temp = TempDir::new().unwrap();
    let mark = temp.path().join("raft/MARK");
    let last_write = || fs::metadata(&mark).unwrap().modified().unwrap();
    let day = |number: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(number * 86_400);
    let set_time = |path: &Path, time| fs::File::open(path).unwrap().set_modified(time).unwrap();

    // The process dies before the watermark has reported entry 10.
    let mut stores = create_member(temp.path(), 9);
    stores.log.update_watermark().unwrap();
    append(&mut stores, 10);
    drop(stores);
    set_time(&mark, day(1));
    for file in fs::read_dir(temp.path().join("raft/log")).unwrap() {
        set_time(&file.unwrap().path(), day(2));
    }

    for term in [2, 3] {
        let mut stores = open(temp.path(), &options()).unwrap();
        assert_eq!(last_write(), day(2));
        stores.log.update_watermark_in_background().unwrap();
        let mut hard_state = stores.log.hard_state();
        hard_state.term = term;
        stores.log.append(&[], Some(&hard_state)).unwrap();
        stores.log.close().unwrap();
        assert_eq!(last_write(), day(2));
    }

    let mut stores = open(temp.path(), &options()).unwrap();
    stores.log.append(&[entry(11)], None).unwrap();
    stores.log.update_watermark().unwrap();
    assert!(last_write() > day(3));
}

/// Dropping a torn write is safe, because it was never acknowledged.
#[test]
fn torn_last_write_is_dropped() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 9);
    stores.log.update_watermark().unwrap();
    append(&mut stores, 10);
    let location = scan::locate(stores.log.dir(), 10).unwrap();
    drop(stores);
    let full_len = fs::metadata(&location.file).unwrap().len();
    // Cut the last write near its start, further in, and one byte before its end.
    for cut in [location.offset + 1, location.offset + 20, full_len - 1] {
        let copy = TempDir::new().unwrap();
        copy_dir(temp.path(), copy.path());
        let file = copy
            .path()
            .join(location.file.strip_prefix(temp.path()).unwrap());
        let file = fs::OpenOptions::new().write(true).open(file).unwrap();
        file.set_len(cut).unwrap();
        check_log(&open(copy.path(), &options()).unwrap(), 9);
        // Append zeros, like space that was reserved but never written.
        file.set_len(cut + 5000).unwrap();
        check_log(&open(copy.path(), &options()).unwrap(), 9);
    }
}

/// The last write may have been acknowledged before the watermark or the database recorded it.
#[test]
fn corrupt_last_write_is_not_taken_for_torn() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 9);
    let entry = Entry {
        index: 10,
        term: stores.log.last().term,
        data: rand::random_iter().take(4000).collect::<Vec<u8>>().into(),
        ..Entry::default()
    };
    stores.log.append(&[entry], None).unwrap();
    let log_dir = stores.log.dir().to_owned();
    let location = scan::locate(&log_dir, 10).unwrap();
    drop(stores);
    let intact = fs::read(&location.file).unwrap();
    let start = location.offset as usize;
    let is_corrupt_after = |change: &dyn Fn(&mut [u8])| {
        let mut content = intact.clone();
        change(&mut content);
        fs::write(&location.file, content).unwrap();
        let found = scan::scan(&log_dir, 9).unwrap();
        assert_ne!(found.corruption.is_some(), found.torn.is_some());
        let verified = scan::verify_all(&log_dir, |_| {}).unwrap();
        assert_eq!(verified.corruptions.is_empty(), found.torn.is_some());
        found.corruption.is_some()
    };
    // A write that lacks any one of its sectors is torn.
    for sector in (start / 512 * 512..intact.len()).step_by(512) {
        let range = sector.max(start)..(sector + 512).min(intact.len());
        if intact[range.clone()].iter().any(|byte| *byte != 0) {
            assert!(!is_corrupt_after(&|content| content[range.clone()].fill(0)));
        }
    }
    // The length, the compression type, the entries and the items.
    for offset in [start + 4, start + 7, start + 2000, intact.len() - 8] {
        assert!(is_corrupt_after(&|content| content[offset] ^= 1));
    }
}

#[test]
fn preallocated_space_is_not_reported_as_torn() {
    let temp = TempDir::new().unwrap();
    let stores = create_member(temp.path(), 9);
    let log_dir = stores.log.dir().to_owned();
    let location = scan::locate(&log_dir, 9).unwrap();
    drop(stores);
    let file = fs::OpenOptions::new().write(true).open(location.file);
    let file = file.unwrap();
    file.set_len(file.metadata().unwrap().len() + 5000).unwrap();
    assert!(scan::scan(&log_dir, 0).unwrap().torn.is_none());
    file.set_len(location.offset + 20).unwrap();
    assert!(scan::scan(&log_dir, 0).unwrap().torn.is_some());
}

#[test]
fn watermark_detects_lost_unapplied_tail() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 5);
    append(&mut stores, 6);
    stores.log.update_watermark().unwrap();
    let location = scan::locate(stores.log.dir(), 6).unwrap();
    drop(stores);
    let file = fs::OpenOptions::new()
        .write(true)
        .open(&location.file)
        .unwrap();
    file.set_len(location.offset).unwrap();
    let error = open(temp.path(), &options()).err().unwrap();
    assert!(
        matches!(
            &error,
            OpenError::Refused {
                rejection: ValidationError::TailLost {
                    last: 5,
                    expected: 6,
                    ..
                },
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn data_of_another_cluster_or_format_is_rejected() {
    let temp = TempDir::new().unwrap();
    drop(create_member(temp.path(), 2));
    let other = RaftStoreOptions {
        cluster_id: Some("another".into()),
        ..options()
    };
    let error = open(temp.path(), &other).err().unwrap().to_string();
    assert!(error.contains("belongs to cluster cluster"), "{error}");
    let same = RaftStoreOptions {
        cluster_id: Some("cluster".into()),
        ..options()
    };
    drop(open(temp.path(), &same).unwrap());
    for text in ["swarm-manager raft data, format 2\n", "?"] {
        fs::write(temp.path().join("raft/FORMAT"), text).unwrap();
        let error = open(temp.path(), &options()).err().unwrap();
        assert!(
            matches!(
                &error,
                OpenError::Refused {
                    rejection: ValidationError::Format(_)
                        | ValidationError::UnsupportedVersion { found: 2, .. },
                    ..
                }
            ),
            "{error}"
        );
    }
}

/// The remedy for corruption replaces the data, so no other failure may be taken for it.
#[test]
fn only_damage_counts_as_corruption() {
    let refused = |rejection| OpenError::Refused {
        dir: "raft".into(),
        rejection,
    };
    let newer = ValidationError::UnsupportedVersion {
        found: 2,
        supported: 1,
    };
    let of_files = |kind: io::ErrorKind| StateDirError::read(Path::new("raft"), kind.into()).into();

    for (error, is_corruption) in [
        (refused(ValidationError::NoIdentity), true),
        (refused(newer), false),
        (of_files(io::ErrorKind::StorageFull), false),
        (of_files(io::ErrorKind::PermissionDenied), false),
    ] {
        assert_eq!(error.is_corruption(), is_corruption, "{error}");
    }
}

/// Otherwise the node would start as a new member, and overwrite what is left.
#[test]
fn any_trace_of_a_member_prevents_a_first_start() {
    let template = TempDir::new().unwrap();
    let mut stores = create_member(template.path(), 1);
    stores.log.update_watermark().unwrap();
    drop(stores);

    for (lost, expected) in [
        (&["FORMAT", "MARK", "log"][..], "FORMAT is missing"),
        (&["FORMAT", "MARK", "db"], "FORMAT is missing"),
        (&["MARK", "log"], "no member identity"),
        (&["MARK", "db/ACTIVE"], "ACTIVE is missing"),
    ] {
        let copy = TempDir::new().unwrap();
        copy_dir(template.path(), copy.path());
        for name in lost {
            let path = copy.path().join("raft").join(name);
            fs::remove_file(&path)
                .or_else(|_| fs::remove_dir_all(&path))
                .unwrap();
        }

        let error = open(copy.path(), &options()).err().unwrap().to_string();
        assert!(error.contains(expected), "without {lost:?}: {error}");
    }
}

#[test]
fn watermark_that_cannot_be_reached_is_not_corruption() {
    let temp = TempDir::new().unwrap();
    drop(create_member(temp.path(), 1));
    let dir = StateDir::open(temp.path()).unwrap();
    let open_log = || open_log(&dir, &ring(), &options(), LogPosition::default());

    // The validation refuses a lost watermark later.
    fs::remove_file(dir.raft_watermark()).unwrap();
    open_log().unwrap().1.unwrap_err();

    fs::create_dir(dir.raft_watermark()).unwrap();
    assert!(!open_log().err().unwrap().is_corruption());
}

/// The marker has a later start remove the files that a previous data key can decrypt.
#[test]
fn resealed_log_stays_marked_while_the_disk_is_full_or_a_previous_key_is_in_use() {
    let temp = TempDir::new().unwrap();
    let path = temp.path().join("state");
    let RaftStores { mut log, .. } = create_member(&path, 1);
    log.set_marker(RESEALED_MARKER, Some("")).unwrap();
    let dir = StateDir::open_shared(&path).unwrap();
    let rewrite = |log, ring: &DekRing| rewrite_log_files(&dir, log, ring, &options()).unwrap();
    let is_marked = |log: &RaftLog| log.marker(RESEALED_MARKER).unwrap().is_some();

    let full = FullDisk::at(&path);
    log = rewrite(log, &ring());
    assert!(is_marked(&log));
    drop(full);

    let rotating = DekRing::new(ring().current().clone(), vec![Dek::generate().unwrap()]);
    log = rewrite(log, &rotating);
    assert!(is_marked(&log));

    assert!(!is_marked(&rewrite(log, &ring())));
}

#[test]
fn watermark_alone_reveals_a_lost_log() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 0);
    append(&mut stores, 1);
    stores.log.update_watermark().unwrap();
    drop(stores);
    fs::remove_dir_all(temp.path().join("raft/log")).unwrap();

    let error = open(temp.path(), &options()).err().unwrap().to_string();
    assert!(error.contains("no member identity"), "{error}");
}

#[test]
fn lost_and_found_in_log_and_database_directories_is_ignored() {
    let temp = TempDir::new().unwrap();
    let paths = ["raft/log/lost+found", "raft/db/lost+found"].map(|path| temp.path().join(path));
    drop(StateDir::open(temp.path()).unwrap());
    for path in &paths {
        fs::create_dir_all(path).unwrap();
    }
    drop(create_member(temp.path(), 3));
    assert_eq!(open(temp.path(), &options()).unwrap().applied.index, 3);
    assert!(paths.iter().all(|path| path.exists()));
}

/// Simulates a member with 9 entries that crashed after installing a snapshot in the database but
/// before resetting the log.
fn create_interrupted_installation(path: &Path, snapshot: LogPosition) {
    let stores = create_member(path, 9);
    let mut changes = stores.db.changes();
    changes.put_record(meta::APPLIED, &snapshot).unwrap();
    changes.put_record(meta::INSTALLING, &snapshot).unwrap();
    changes.commit_synced().unwrap();
}

#[test]
fn interrupted_snapshot_installation_is_finished() {
    let temp = TempDir::new().unwrap();
    create_interrupted_installation(temp.path(), LogPosition { index: 40, term: 3 });
    let mut stores = open(temp.path(), &options()).unwrap();
    assert_eq!(
        stores.log.last_compacted(),
        LogPosition { index: 40, term: 3 }
    );
    assert_eq!(
        stores.db.record::<LogPosition>(meta::INSTALLING).unwrap(),
        None
    );
    stores
        .log
        .append(
            &[Entry {
                term: 3,
                ..entry(41)
            }],
            None,
        )
        .unwrap();
    drop(stores);
    assert_eq!(open(temp.path(), &options()).unwrap().log.last_index(), 41);
}

/// Old log entries are hidden even if they extend past the snapshot.
#[test]
fn read_only_open_shows_an_interrupted_snapshot_installation_as_finished() {
    for index in [6, 40] {
        let temp = TempDir::new().unwrap();
        create_interrupted_installation(temp.path(), LogPosition { index, term: 3 });
        let dir = StateDir::open_shared(temp.path()).unwrap();
        let stores = ReadOnlyStores::open(&dir, &ring(), &options()).unwrap();
        assert_eq!(stores.status.as_ref().unwrap().index, index);
        let log = stores.log.as_ref().unwrap();
        assert_eq!(log.last(), LogPosition { index, term: 3 });
        assert_eq!(
            (log.first_index(), log.hard_state().commit),
            (index + 1, index)
        );
    }
}

/// Creates the state directory that a crash leaves, with several raft log files, a compacted log
/// prefix, rows in both SST files and RocksDB's WAL, and unapplied entries. Returns the last index.
fn create_crash_image(path: &Path) -> u64 {
    let mut stores = create_member(path, 150);
    stores.db.flush().unwrap();
    for index in 151..=220 {
        append(&mut stores, index);
        apply(&stores, index);
    }
    stores.db.sync_wal().unwrap();
    stores.log.compact(100).unwrap();
    stores.log.purge().unwrap();
    for index in 221..=300 {
        append(&mut stores, index);
        apply(&stores, index);
    }
    for index in 301..=310 {
        append(&mut stores, index);
    }
    stores.log.update_watermark().unwrap();
    let image = TempDir::new().unwrap();
    copy_dir(path, image.path());
    drop(stores);
    fs::remove_dir_all(path.join("raft")).unwrap();
    copy_dir(&image.path().join("raft"), &path.join("raft"));
    310
}

#[test]
fn read_only_open_modifies_no_file() {
    let temp = TempDir::new().unwrap();
    let last = create_crash_image(temp.path());
    let before = files_below(temp.path());
    let dir = StateDir::open_shared(temp.path()).unwrap();
    let stores = ReadOnlyStores::open(&dir, &ring(), &options()).unwrap();
    assert_eq!(stores.status.as_ref().unwrap().index, 300);
    let log = stores.log.as_ref().unwrap();
    assert_eq!((log.last_compacted().index, log.last_index()), (100, last));
    assert_eq!(log.entries(301, 302, 0).unwrap(), [entry(301)]);
    assert!(
        stores
            .db
            .as_ref()
            .unwrap()
            .get(ColumnFamily::Obj, &key(300))
            .unwrap()
            .is_some()
    );
    drop(stores);
    drop(dir);
    assert!(files_below(temp.path()) == before);
}

#[test]
fn read_only_open_reports_the_startup_error() {
    let temp = TempDir::new().unwrap();
    let stores = create_member(temp.path(), 30);
    let location = scan::locate(stores.log.dir(), 21).unwrap();
    drop(stores);
    // Corrupt the length in the batch's header.
    flip_bits(&location.file, location.offset as usize + 3, 1);
    let startup_error = open(temp.path(), &options()).err().unwrap().to_string();
    let before = files_below(temp.path());
    let dir = StateDir::open_shared(temp.path()).unwrap();
    let stores = ReadOnlyStores::open(&dir, &ring(), &options()).unwrap();
    assert_eq!(
        stores.status.as_ref().unwrap_err().to_string(),
        startup_error
    );
    assert!(stores.db.is_ok());
    drop(stores);
    assert!(files_below(temp.path()) == before);
}
