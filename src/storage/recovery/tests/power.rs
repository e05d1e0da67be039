//! Power losses: what was synced is there, the rest of the database's own log may be gone, and the last write
//! to the raft log may be torn.

use super::*;
use crate::storage::tests::support::scaled;

fn set_len(path: &Path, bytes: u64) {
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.set_len(bytes).unwrap();
}

/// The newest write-ahead log below a state directory, and its length.
fn write_ahead(path: &Path) -> (PathBuf, u64) {
    let files = fs::read_dir(path.join("raft/db/1")).unwrap();
    let logs = files.map(|file| file.unwrap().path());
    let newest = logs.filter(|path| path.extension().is_some_and(|e| e == "log"));
    let newest = newest.max().unwrap();
    let bytes = fs::metadata(&newest).unwrap().len();
    let name = newest.strip_prefix(path).unwrap().to_owned();
    (name, bytes)
}

/// A member that writes, flushes, compacts and purges, and loses power again and again: each time it starts on
/// what is left, with everything that was acknowledged, and no gap between tables and log.
// P168 P024
#[test]
fn no_power_loss_needs_a_repair() {
    let temp = TempDir::new().unwrap();
    let mut engines = member(temp.path(), 20);
    let mut random = StdRng::seed_from_u64(500);
    let mut last = 20;
    let mut synced = (PathBuf::new(), 0);
    let (mut torn, mut replayed) = (0, 0);
    for round in 0..scaled(500) {
        for _ in 0..random.random_range(1..50) {
            last += 1;
            append(&mut engines, last);
            apply(&engines, last);
        }
        match random.random_range(0..4) {
            0 => engines.db.flush().unwrap(),
            1 => {
                engines.db.sync_wal().unwrap();
                synced = write_ahead(temp.path());
                engines.log.compact(last - 10).unwrap();
                engines.log.purge().unwrap();
            }
            2 => engines.log.mark().unwrap(),
            _ => {}
        }
        // This one is under way and acknowledged to nobody.
        append(&mut engines, last + 1);
        let place = scan::locate(engines.log.dir(), last + 1).unwrap();
        let copy = TempDir::new().unwrap();
        copy_dir(temp.path(), copy.path());
        apply(&engines, last + 1);

        let file = place.file.strip_prefix(temp.path()).unwrap();
        let written = random.random_range(0..200);
        set_len(&copy.path().join(file), place.offset + written);
        let (name, bytes) = write_ahead(copy.path());
        let least = if name == synced.0 { synced.1 } else { 0 };
        set_len(&copy.path().join(name), random.random_range(least..=bytes));

        let mut started = open(copy.path(), &options())
            .unwrap_or_else(|error| panic!("round {round}, {written} bytes: {error}"));
        let found = started.log.last_index();
        assert!(found == last || found == last + 1, "round {round}");
        torn += u32::from(found == last);
        replayed += u32::from(started.applied.index < last);
        check_rows(&started);
        check_log(&started, found);
        // It goes on as if nothing had happened.
        for index in started.applied.index + 1..=found {
            apply(&started, index);
        }
        append(&mut started, found + 1);
        last += 1;
    }
    assert!(torn > 0 && replayed > 0, "{torn} torn, {replayed} replayed");
}

/// The end of the log is cut by a few bytes: a write that nobody was told of is dropped, one that the mark
/// knows is missed by its number.
#[test]
fn a_log_cut_by_a_few_bytes_starts_or_names_what_is_lost() {
    let temp = TempDir::new().unwrap();
    let mut engines = member(temp.path(), 9);
    engines.log.mark().unwrap();
    append(&mut engines, 10);
    let place = scan::locate(engines.log.dir(), 10).unwrap();
    let name = place.file.strip_prefix(temp.path()).unwrap();
    for is_marked in [false, true] {
        if is_marked {
            engines.log.mark().unwrap();
        }
        let content = fs::read(&place.file).unwrap();
        let end = content.iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
        for cut in 1..=64 {
            let copy = TempDir::new().unwrap();
            copy_dir(temp.path(), copy.path());
            set_len(&copy.path().join(name), end - cut);
            match (open(copy.path(), &options()), is_marked) {
                (Ok(engines), false) => check_log(&engines, 9),
                (Err(error), true) => {
                    let text = error.to_string();
                    assert!(text.contains("10") && text.contains("raft"), "{text}");
                }
                (Ok(_), true) => panic!("{cut} bytes less, and nobody misses entry 10"),
                (Err(error), false) => panic!("{cut} bytes less: {error}"),
            }
        }
    }
}
