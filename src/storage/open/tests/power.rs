//! Simulated power loss: the unsynced part of RocksDB's WAL may be lost, and the last write to the
//! raft log may be torn. That is all that can happen only if every sync is made, and in the right
//! order, so these tests assert that too.

use super::*;
use crate::testutil::scale::{is_quick, scaled};
use crate::testutil::syncs::assert_syncs;

/// The endings of the paths of the raft log, the watermark and RocksDB's WAL.
const LOG: &str = ".raftlog";
const MARK: &str = "raft/MARK";
const WAL: &str = ".log";

fn set_len(path: &Path, bytes: u64) {
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.set_len(bytes).unwrap();
}

/// Returns the relative path and length of RocksDB's newest WAL file.
fn newest_wal(path: &Path) -> (PathBuf, u64) {
    let files = fs::read_dir(path.join("raft/db/1")).unwrap();
    let paths = files.map(|file| file.unwrap().path());
    let newest = paths.filter(|path| path.extension().is_some_and(|e| e == "log"));
    let newest = newest.max().unwrap();
    let bytes = fs::metadata(&newest).unwrap().len();
    let name = newest.strip_prefix(path).unwrap().to_owned();
    (name, bytes)
}

#[test]
fn log_writes_are_synced_before_they_return() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 9);
    assert_syncs(&[LOG], || append(&mut stores, 10));
    let log = &mut stores.log;
    let mut state = log.hard_state();
    state.term += 1;
    assert_syncs(&[LOG], || log.append(&[], Some(&state))).unwrap();
    state.vote += 1;
    assert_syncs(&[LOG], || log.append(&[], Some(&state))).unwrap();
    assert_syncs(&[LOG], || log.set_marker("name", Some("text"))).unwrap();
    assert_syncs(&[LOG], || log.compact(5)).unwrap();
    state.commit += 1;
    log.append(&[], Some(&state)).unwrap();
    assert_syncs(&[LOG, MARK], || log.close()).unwrap();
}

/// A watermark beyond the end of the log would make the next start report lost entries.
#[test]
fn watermark_is_lowered_before_the_log_is_shortened() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 9);
    let log = &mut stores.log;
    log.append(&[10, 11, 12].map(entry), None).unwrap();
    assert_syncs(&[MARK], || log.update_watermark()).unwrap();
    assert_syncs(&[MARK, LOG], || log.append(&[entry(11)], None)).unwrap();
    log.update_watermark().unwrap();
    let snapshot = LogPosition { index: 10, term: 2 };
    assert_syncs(&[MARK, LOG], || log.reset(snapshot)).unwrap();
}

#[test]
fn replaced_file_is_synced_before_its_new_name() {
    let temp = TempDir::with_suffix("-parent").unwrap();
    let replace = || state_dir::write_atomic(&temp.path().join("file"), b"new", 0o600);
    assert_syncs(&[".tmp-file", "-parent"], replace).unwrap();
}

mod counted {
    use super::*;

    /// Cuts power repeatedly between writes, flushes, compactions and purges. Each restart must
    /// find all acknowledged entries and no gap between the database and the raft log.
    #[test]
    fn power_loss_never_requires_repair() {
        const SEED: u64 = 500;
        const RETAINED_ENTRIES: u64 = 10;
        let mut random = StdRng::seed_from_u64(SEED);
        let (mut torn, mut replayed) = (0, 0);

        // One member runs through all rounds. `last` is its last acknowledged entry, and
        // `synced_wal` has the name and length of RocksDB's WAL file when it was last synced.
        let temp = TempDir::new().unwrap();
        let mut last = 20;
        let mut stores = create_member(temp.path(), last);
        let mut synced_wal = (PathBuf::new(), 0);

        for round in 0..scaled(500) as u64 {
            // Write and acknowledge some entries.
            for _ in 0..random.random_range(1..50) {
                last += 1;
                append(&mut stores, last);
                apply(&stores, last);
            }

            // Then flush the database, compact the raft log, record the log's durable end, or do
            // none of these.
            match random.random_range(0..4) {
                0 => stores.db.flush().unwrap(),
                1 => {
                    // Compacted entries cannot be replayed, so their rows must be durable first.
                    // `assert_syncs` checks that the WAL file really is synced.
                    assert_syncs(&[WAL], || stores.db.sync_wal()).unwrap();
                    synced_wal = newest_wal(temp.path());
                    stores.log.compact(last - RETAINED_ENTRIES).unwrap();
                    stores.log.purge().unwrap();
                }
                2 => stores.log.update_watermark().unwrap(),
                _ => {}
            }

            // Simulate a power loss by copying the directory while one more entry is being written.
            // The original member goes on and applies that entry.
            append(&mut stores, last + 1);
            let location = scan::locate(stores.log.dir(), last + 1).unwrap();
            let copy = TempDir::new().unwrap();
            copy_dir(temp.path(), copy.path());
            apply(&stores, last + 1);

            // In the copy, keep only the first bytes of that entry's write to the raft log.
            let file = location.file.strip_prefix(temp.path()).unwrap();
            let written = random.random_range(0..200);
            set_len(&copy.path().join(file), location.offset + written);

            // Also drop a random amount of the unsynced tail of RocksDB's WAL. A file that is newer
            // than the last sync may lose everything.
            let (wal, wal_bytes) = newest_wal(copy.path());
            let synced_bytes = match &synced_wal {
                (name, bytes) if *name == wal => *bytes,
                _ => 0,
            };
            let kept_bytes = random.random_range(synced_bytes..=wal_bytes);
            set_len(&copy.path().join(wal), kept_bytes);

            // The copy opens with every acknowledged entry, with or without the torn one.
            let mut recovered = open(copy.path(), &options())
                .unwrap_or_else(|error| panic!("round {round}, {written} bytes: {error}"));
            let recovered_last = recovered.log.last_index();
            assert!(
                recovered_last == last || recovered_last == last + 1,
                "round {round}"
            );
            torn += u32::from(recovered_last == last);
            replayed += u32::from(recovered.applied.index < last);
            check_rows(&recovered);
            check_log(&recovered, recovered_last);

            // The recovered member can apply the rest of its log, and append to it.
            for index in recovered.applied.index + 1..=recovered_last {
                apply(&recovered, index);
            }
            append(&mut recovered, recovered_last + 1);

            // The original member has kept the entry during which the copy lost power.
            last += 1;
        }

        // The rounds must have included a torn entry, and a database that was behind the log.
        assert!(torn > 0 && replayed > 0, "{torn} torn, {replayed} replayed");
    }

    /// A truncated entry is dropped as torn, unless the watermark file has recorded it as durable. In
    /// that case startup fails and names its index.
    #[test]
    fn truncated_tail_is_dropped_or_reported() {
        let temp = TempDir::new().unwrap();
        let mut stores = create_member(temp.path(), 9);
        stores.log.update_watermark().unwrap();
        append(&mut stores, 10);
        let location = scan::locate(stores.log.dir(), 10).unwrap();
        let name = location.file.strip_prefix(temp.path()).unwrap();
        let step = if is_quick() { 7 } else { 1 };

        for watermark_covers_entry in [false, true] {
            if watermark_covers_entry {
                stores.log.update_watermark().unwrap();
            }
            let content = fs::read(&location.file).unwrap();
            let end = content.iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
            for cut in (1..=64).step_by(step) {
                let copy = TempDir::new().unwrap();
                copy_dir(temp.path(), copy.path());
                set_len(&copy.path().join(name), end - cut);
                match (open(copy.path(), &options()), watermark_covers_entry) {
                    (Ok(stores), false) => check_log(&stores, 9),
                    (Err(error), true) => {
                        let text = error.to_string();
                        assert!(text.contains("10") && text.contains("raft"), "{text}");
                    }
                    (Ok(_), true) => {
                        panic!("truncated by {cut} bytes, but the loss of entry 10 went undetected")
                    }
                    (Err(error), false) => panic!("truncated by {cut} bytes: {error}"),
                }
            }
        }
    }
}

/// After a failed sync, the page cache may hold entries that the disk lacks.
#[test]
fn start_syncs_the_tail_of_the_log() {
    let temp = TempDir::new().unwrap();
    drop(create_member(temp.path(), 3));
    assert_syncs(&["MARK", ".raftlog"], || open(temp.path(), &options())).unwrap();
}
