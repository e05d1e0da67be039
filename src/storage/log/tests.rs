//! Tests of the raft log on real files.

use super::*;
use crate::storage::crypto::seal::Dek;
use crate::storage::db::{Db, meta};
use crate::storage::dir::state_dir::{self, StateDir};
use crate::storage::open::{RaftStoreOptions, RaftStores};
use crate::storage::testutil::ring;
use crate::testutil::scale::scaled;
use crate::testutil::syncs::assert_syncs;

/// Returns the log's owner. Its raft ID, 11, is also the vote in most hard states below.
fn identity() -> Identity {
    Identity {
        raft_id: 11,
        node_id: "node".into(),
        cluster_id: "cluster".into(),
        address: "127.0.0.1:2377".into(),
        created_unix_s: 1,
    }
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        index,
        term,
        data: format!("request {index} of term {term}")
            .into_bytes()
            .into(),
        ..Entry::default()
    }
}

fn entries(indexes: impl Iterator<Item = u64>, term: u64) -> Vec<Entry> {
    indexes.map(|index| entry(index, term)).collect()
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState {
        term,
        vote,
        commit,
        ..HardState::default()
    }
}

/// A state directory that tests can open repeatedly.
struct Fixture {
    temp: tempfile::TempDir,
    options: RaftStoreOptions,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            temp: tempfile::tempdir().unwrap(),
            options: RaftStoreOptions::default(),
        }
    }

    fn dir(&self) -> StateDir {
        StateDir::open(self.temp.path()).unwrap()
    }

    fn open(&self) -> RaftLog {
        RaftStores::open(&self.dir(), &ring(), &self.options)
            .unwrap()
            .log
    }

    /// Sets the applied index in RocksDB, which must be closed. A compacted log reopens only if the
    /// compacted entries count as applied.
    fn set_applied(&self, index: u64, term: u64) {
        let path = self.temp.path().join("raft/db/1");
        let db = Db::open(&path, &ring(), &self.options.db).unwrap();
        let mut changes = db.changes();
        changes
            .put_record(meta::APPLIED, &LogPosition { index, term })
            .unwrap();
        changes.commit().unwrap();
    }

    /// Creates a log with a member identity and entries 1 to `last` in term 1.
    fn log_with_entries(&self, last: u64) -> RaftLog {
        let mut log = self.open();
        log.claim(identity(), &hard_state(1, 11, 0), &[]).unwrap();
        log.append(&entries(1..=last, 1), None).unwrap();
        log
    }

    /// Opens the log without a database, and without the checks of a start.
    fn open_alone(&self, ring: &DekRing) -> Result<RaftLog, LogError> {
        let dir = self.dir();
        state_dir::create_dir(&dir.raft_log()).unwrap();
        let options = LogOptions {
            file_bytes: 4 << 10,
            purge_bytes: 4 << 10,
        };
        RaftLog::open(&dir, None, ring, &options)
    }

    /// Like [`Fixture::log_with_entries`], but without a database.
    fn log_alone(&self, last: u64) -> RaftLog {
        let mut log = self.open_alone(&ring()).unwrap();
        log.claim(identity(), &hard_state(1, 11, 0), &entries(1..=last, 1))
            .unwrap();
        log
    }
}

fn assert_entries(log: &RaftLog, expected: &[Entry]) {
    let (first, last) = (log.first_index(), log.last_index());
    let actual = log.entries(first, last + 1, u64::MAX).unwrap();
    assert_eq!(actual, expected);
    for entry in expected {
        assert_eq!(log.term(entry.index).unwrap(), entry.term);
    }
}

/// The next start would refuse entries that belong to no member.
#[test]
fn log_without_an_owner_accepts_no_entries() {
    let fixture = Fixture::new();
    let entry = Entry {
        index: 1,
        term: 1,
        ..Entry::default()
    };
    let error = fixture.open().append(&[entry], None).unwrap_err();
    assert!(matches!(error, LogError::Unclaimed { .. }), "{error}");
}

#[test]
fn appends_survive_reopen() {
    let fixture = Fixture::new();
    let mut log = fixture.open();
    assert_eq!(log.identity(), None);
    assert_eq!((log.first_index(), log.last_index()), (1, 0));
    log.claim(identity(), &hard_state(1, 11, 0), &entries(1..=1, 1))
        .unwrap();
    log.append(&entries(2..=9, 1), Some(&hard_state(2, 0, 5)))
        .unwrap();
    log.set_marker("forced", Some("at noon")).unwrap();
    drop(log);

    let mut log = fixture.open();
    assert_eq!(log.identity(), Some(&identity()));
    assert_eq!(log.hard_state(), hard_state(2, 0, 5));
    assert_eq!(log.marker("forced").unwrap().unwrap(), "at noon");
    assert_entries(&log, &entries(1..=9, 1));
    log.set_marker("forced", None).unwrap();
    assert_eq!(log.marker("forced").unwrap(), None);
    assert!(matches!(
        log.claim(identity(), &hard_state(1, 11, 0), &[]),
        Err(LogError::AlreadyClaimed { raft_id: 11, .. })
    ));
}

/// Writes three entries and an empty next file. Returns the directory and that file.
fn interrupt_file_switch(fixture: &mut Fixture) -> (PathBuf, PathBuf) {
    // Each file takes one batch.
    fixture.options.log.file_bytes = 100;
    drop(fixture.log_with_entries(3));
    let dir = fixture.temp.path().join("raft/log");
    let files = scan::list(&dir, scan::Queue::Append).unwrap();
    let next = files.last().unwrap().number + 1;
    let file = dir.join(format!("{next:016}.raftlog"));
    std::fs::write(&file, []).unwrap();
    (dir, file)
}

#[test]
fn corrupt_header_after_an_interrupted_file_switch_is_no_torn_write() {
    let mut fixture = Fixture::new();
    let (dir, file) = interrupt_file_switch(&mut fixture);
    fixture.options.log.file_bytes = 1 << 20;
    fixture.open().append(&[entry(4, 1)], None).unwrap();
    let mut content = std::fs::read(&file).unwrap();
    content[0] ^= 1;
    std::fs::write(&file, content).unwrap();

    let corruption = scan::scan(&dir, 0).unwrap().corruption.unwrap();
    assert_eq!(corruption.location, scan::Location { file, offset: 0 });
}

#[test]
fn log_reopens_after_an_interrupted_file_switch() {
    let mut fixture = Fixture::new();
    let (dir, _) = interrupt_file_switch(&mut fixture);
    assert_eq!(scan::verify_all(&dir, drop).unwrap().corruptions, []);

    for index in 4..=6 {
        fixture.open().append(&[entry(index, 1)], None).unwrap();
        assert_eq!(scan::scan(&dir, 0).unwrap(), scan::Scan::default());
    }
    assert_entries(&fixture.open(), &entries(1..=6, 1));
}

#[test]
fn size_limited_read_returns_at_least_one_entry() {
    let fixture = Fixture::new();
    let log = fixture.log_with_entries(9);
    assert_eq!(log.entries(3, 7, 0).unwrap(), entries(3..=3, 1));
    assert_eq!(log.entries(3, 7, u64::MAX).unwrap(), entries(3..=6, 1));
    assert_eq!(log.entries(3, 3, 0).unwrap(), []);
    // 200 bytes hold several of the nine entries, but not all.
    let limited = log.entries(1, 10, 200).unwrap();
    assert!((2..9).contains(&limited.len()), "{}", limited.len());
    assert!(matches!(
        log.entries(9, 11, 0),
        Err(LogError::Unavailable { index: 10, last: 9 })
    ));
}

#[test]
fn commit_index_write_is_deferred() {
    let fixture = Fixture::new();
    let mut log = fixture.log_with_entries(9);
    let size = log.engine.get_used_size();
    let file = scan::list(log.dir(), scan::Queue::Append)
        .unwrap()
        .remove(0);
    let modified_at = || file.path.metadata().unwrap().modified().unwrap();
    let modified_before = modified_at();
    log.append(&[], Some(&hard_state(1, 11, 7))).unwrap();
    assert_eq!(log.hard_state().commit, 7);
    assert_eq!(log.engine.get_used_size(), size);
    assert_eq!(modified_at(), modified_before);
    drop(log);
    let mut log = fixture.open();
    assert_eq!(log.hard_state(), hard_state(1, 11, 0));
    log.append(&[], Some(&hard_state(1, 11, 8))).unwrap();
    log.close().unwrap();
    drop(log);
    assert_eq!(fixture.open().hard_state().commit, 8);
}

#[test]
fn locked_log_is_not_reported_as_corrupt() {
    let fixture = Fixture::new();
    let _log = fixture.log_with_entries(1);
    let (dir, options) = (fixture.dir(), LogOptions::default());
    let again = RaftLog::open(&dir, None, &ring(), &options);
    let error = again.err().unwrap().to_string();
    assert!(error.contains("is open already"), "{error}");
    assert!(!error.contains("corrupt"), "{error}");
}

#[test]
fn log_opens_although_its_last_lock_lingers() {
    let fixture = Fixture::new();
    drop(fixture.log_with_entries(1));
    let path = fixture.dir().raft_log().join("LOCK");

    // This stands for a child process that has inherited the lock, and has not started its program.
    let lock = std::fs::File::open(path).unwrap();
    lock.lock().unwrap();
    std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(100));
        lock.unlock().unwrap();
    });

    assert_eq!(fixture.open().last_index(), 1);
}

/// raft-engine would panic on such appends, so the wrapper must reject them.
#[test]
fn gaps_and_compacted_indexes_are_rejected() {
    let fixture = Fixture::new();
    let mut log = fixture.log_with_entries(9);
    log.compact(4).unwrap();
    for bad in [
        entries(11..=12, 1),
        entries(4..=5, 1),
        vec![entry(10, 1), entry(12, 1)],
        vec![entry(10, 1), entry(10, 1)],
    ] {
        let error = log.append(&bad, None).unwrap_err();
        assert!(
            matches!(
                error,
                LogError::Gap {
                    log_first: 5,
                    log_last: 9,
                    ..
                }
            ),
            "{error}"
        );
    }
    log.append(&entries(10..=10, 1), None).unwrap();
    assert_entries(&log, &entries(5..=10, 1));
}

#[test]
fn conflicting_append_truncates_suffix() {
    let fixture = Fixture::new();
    let mut log = fixture.log_with_entries(9);
    log.update_watermark().unwrap();
    log.append(&entries(6..=7, 2), Some(&hard_state(2, 0, 5)))
        .unwrap();
    let expected = [entries(1..=5, 1), entries(6..=7, 2)].concat();
    assert_entries(&log, &expected);
    // The watermark recorded index 9 as durable. That must not make the shorter log look corrupt.
    drop(log);
    let log = fixture.open();
    assert_entries(&log, &expected);
    assert_eq!(log.last(), LogPosition { index: 7, term: 2 });
}

#[test]
fn compaction_keeps_last_compacted_term() {
    let fixture = Fixture::new();
    let mut log = fixture.log_with_entries(9);
    log.compact(4).unwrap();
    log.compact(3).unwrap();
    let check = |log: &RaftLog| {
        assert_eq!(log.last_compacted(), LogPosition { index: 4, term: 1 });
        assert_eq!(log.term(4).unwrap(), 1);
        assert!(matches!(
            log.term(3),
            Err(LogError::Compacted { index: 3, first: 5 })
        ));
        assert!(matches!(
            log.entries(4, 6, 0),
            Err(LogError::Compacted { .. })
        ));
        assert_entries(log, &entries(5..=9, 1));
    };
    check(&log);
    drop(log);
    fixture.set_applied(4, 1);
    check(&fixture.open());
}

#[test]
fn fully_compacted_log_accepts_appends() {
    let fixture = Fixture::new();
    let mut log = fixture.log_with_entries(9);
    log.compact(9).unwrap();
    assert_eq!(
        (log.first_index(), log.last_index(), log.term(9).unwrap()),
        (10, 9, 1)
    );
    log.append(&entries(10..=11, 1), None).unwrap();
    assert_entries(&log, &entries(10..=11, 1));
    assert!(log.compact(12).is_err());
}

#[test]
fn reset_restarts_log_after_snapshot() {
    // The log is empty, ends before the snapshot's index (50), or ends after it.
    for last in [0, 9, 60] {
        let fixture = Fixture::new();
        let mut log = fixture.log_with_entries(last);
        log.append(&[], Some(&hard_state(3, 12, 0))).unwrap();
        log.update_watermark().unwrap();
        let at = LogPosition { index: 50, term: 3 };
        log.reset(at).unwrap();
        assert_eq!((log.first_index(), log.last_index()), (51, 50));
        assert_eq!(log.term(50).unwrap(), 3);
        assert_eq!(log.hard_state(), hard_state(3, 12, 50));
        log.append(&entries(51..=52, 3), None).unwrap();
        assert_entries(&log, &entries(51..=52, 3));

        log.reset(LogPosition { index: 70, term: 4 }).unwrap();
        assert_eq!(log.hard_state(), hard_state(4, 0, 70));
        drop(log);
        fixture.set_applied(70, 4);
        let mut log = fixture.open();
        assert_eq!((log.first_index(), log.last_index()), (71, 70));
        assert_eq!(log.hard_state(), hard_state(4, 0, 70));
        log.append(&entries(71..=71, 4), None).unwrap();
        assert_entries(&log, &entries(71..=71, 4));
        assert!(matches!(
            log.entries(52, 53, 0),
            Err(LogError::Compacted { .. })
        ));
    }
}

#[test]
fn entry_moved_to_another_index_or_term_fails_authentication() {
    let fixture = Fixture::new();
    let log = fixture.log_with_entries(3);
    for (index, term) in [(4, 1), (3, 2)] {
        let mut moved = log.read_entry(3).unwrap();
        (moved.index, moved.term) = (index, term);
        let error = log.unseal(&mut moved).unwrap_err().to_string();
        assert!(
            error.contains(&format!("entry {index} cannot be read")),
            "{error}"
        );
        assert!(error.contains("authentication failed"), "{error}");
    }
}

#[test]
fn entries_are_sealed_on_disk() {
    let fixture = Fixture::new();
    let mut log = fixture.log_with_entries(9);
    let dir = log.dir().to_owned();
    log.close().unwrap();
    for file in scan::list(&dir, scan::Queue::Append).unwrap() {
        let content = std::fs::read(file.path).unwrap();
        assert!(!content.windows(8).any(|window| window == b"request "));
    }
}

/// The read limit bounds the size of raft messages, which carry the entries uncompressed.
#[test]
fn read_limit_uses_uncompressed_size() {
    let fixture = Fixture::new();
    let mut log = fixture.log_with_entries(1);
    let compressible = |index| Entry {
        data: vec![1; 500_000].into(),
        ..entry(index, 1)
    };
    let all: Vec<Entry> = (2..=20).map(compressible).collect();
    log.append(&all, None).unwrap();
    // Each entry holds 500,000 bytes, so two fit in 1 MiB and six in 3 MiB.
    for (bytes_max, count) in [(0, 1), (1 << 20, 2), (3 << 20, 6), (u64::MAX, 19)] {
        let found = log.entries(2, 21, bytes_max).unwrap();
        assert_eq!(found, all[..count], "{bytes_max} bytes");
    }
}

#[test]
fn purge_without_compaction_does_not_rewrite() {
    let mut fixture = Fixture::new();
    fixture.options.log = LogOptions {
        file_bytes: 16 << 10,
        purge_bytes: 32 << 10,
    };
    let mut log = fixture.log_with_entries(1);
    for first in (2..2002).step_by(50) {
        log.append(&entries(first..first + 50, 1), None).unwrap();
    }
    let files = scan::list(log.dir(), scan::Queue::Append).unwrap();
    assert!(files.len() > 5, "{} files", files.len());
    let rewritten = |log: &RaftLog| -> u64 {
        let files = scan::list(log.dir(), scan::Queue::Rewrite).unwrap();
        let sizes = files.iter().map(|file| file.path.metadata().unwrap().len());
        sizes.sum()
    };
    let before = rewritten(&log);
    for _ in 0..20 {
        log.purge().unwrap();
    }
    assert_eq!(rewritten(&log), before);
}

/// With a default in place of a lost record, the member could vote twice in one term.
#[test]
fn log_that_has_lost_a_record_does_not_open() {
    let rows: [(&str, u64, &[&[u8]]); 6] = [
        ("owner of a vote", 0, &[key::IDENTITY]),
        ("owner of entries", 3, &[key::IDENTITY, key::HARD_STATE]),
        ("format", 3, &[key::FORMAT]),
        ("salt", 3, &[key::SALT]),
        ("hard state", 3, &[key::HARD_STATE]),
        ("compaction point", 3, &[key::TRUNCATED]),
    ];
    for (lost, last, keys) in rows {
        let fixture = Fixture::new();
        let mut batch = LogBatch::default();
        for key in keys {
            batch.delete(GROUP, key.to_vec());
        }
        fixture.log_alone(last).write(batch, "damage").unwrap();

        let error = fixture.open_alone(&ring()).err().expect(lost);
        assert_eq!(error.kind(), FailureKind::Corruption, "{lost}: {error}");
    }
}

/// An operator replaces corrupt data, so another version's data must not count as corrupt.
#[test]
fn log_with_an_unreadable_record_is_corrupt_unless_another_version_wrote_it() {
    use FailureKind::{Corruption, Inaccessible};
    let format = metadata::Format {
        version: metadata::FORMAT_VERSION + 1,
        created_by: "a later version".into(),
    };
    let format = codec::encode(&format).unwrap();
    let version = HardStateRecord::VERSION;

    for (fault, key, bytes, expected) in [
        ("newer format", key::FORMAT, format, Inaccessible),
        (
            "newer record",
            key::HARD_STATE,
            vec![version + 1],
            Inaccessible,
        ),
        (
            "truncated record",
            key::HARD_STATE,
            vec![version],
            Corruption,
        ),
        ("truncated epoch", key::EPOCH, vec![0xff], Corruption),
    ] {
        let fixture = Fixture::new();
        let mut batch = LogBatch::default();
        batch.put(GROUP, key.to_vec(), bytes).unwrap();
        fixture.log_alone(0).write(batch, "damage").unwrap();

        let epoch = fixture.open_alone(&ring()).and_then(|log| log.epoch());
        assert_eq!(epoch.expect_err(fault).kind(), expected, "{fault}");
    }
}

#[test]
fn entries_must_continue_from_the_recorded_compaction_point() {
    let fixture = Fixture::new();
    let record_compaction = |log: RaftLog, index| {
        let mut batch = LogBatch::default();
        let position = LogPosition { index, term: 1 };
        log.put_record(&mut batch, key::TRUNCATED, &position)
            .unwrap();
        log.write(batch, "damage").unwrap();
    };

    // Entries up to that point are dropped.
    record_compaction(fixture.log_alone(9), 4);
    let log = fixture.open_alone(&ring()).unwrap();
    assert_entries(&log, &entries(5..=9, 1));

    // A gap after it is corruption.
    record_compaction(log, 3);
    let error = fixture.open_alone(&ring()).err().unwrap();
    assert_eq!(error.kind(), FailureKind::Corruption);
    assert!(error.to_string().contains("4 to 4 are missing"), "{error}");
}

#[test]
fn restored_log_is_claimed_after_its_watermark_and_never_lowers_the_term() {
    let at = LogPosition { index: 50, term: 3 };
    for (term, expected_term) in [(2, 3), (7, 7)] {
        let fixture = Fixture::new();
        let mut log = fixture.open_alone(&ring()).unwrap();
        let claim = || log.claim_restored(identity(), at, term, "backup");
        assert_syncs(&[".tmp-MARK", "raft", ".raftlog"], claim).unwrap();
        drop(log);

        let log = fixture.open_alone(&ring()).unwrap();
        assert_eq!(log.hard_state(), hard_state(expected_term, 0, at.index));
        assert_eq!((log.last_compacted(), log.last()), (at, at));
        assert_eq!(log.marker(RESTORED_MARKER).unwrap().unwrap(), "backup");
    }
}

#[test]
fn fork_durably_replaces_the_identity_the_epoch_and_the_tail() {
    let fixture = Fixture::new();
    let mut log = fixture.log_alone(9);
    log.set_marker(RESTORED_MARKER, Some("backup")).unwrap();
    log.update_watermark().unwrap();

    let successor = Identity {
        raft_id: 12,
        ..identity()
    };
    let epoch = Epoch::new(1).fork(2, &[]);
    let state = hard_state(2, 0, 6);
    let fork = || log.fork(successor.clone(), &epoch, &[entry(6, 2)], &state);
    assert_syncs(&["MARK", ".raftlog"], fork).unwrap();
    let watermark = WatermarkFile::read(&log.watermark_path).unwrap();
    assert_eq!(watermark.last, LogPosition { index: 5, term: 1 });

    let check = |log: RaftLog| {
        assert_eq!(log.identity(), Some(&successor));
        assert_eq!(log.epoch().unwrap(), epoch);
        assert_eq!(log.hard_state(), state);
        assert_eq!(log.marker(RESTORED_MARKER).unwrap(), None);
        assert_entries(&log, &[entries(1..=5, 1), vec![entry(6, 2)]].concat());
    };
    check(log);
    check(fixture.open_alone(&ring()).unwrap());
}

#[test]
fn new_identity_epoch_and_deferred_commit_index_survive_a_crash() {
    let fixture = Fixture::new();
    let mut log = fixture.log_alone(9);
    let successor = Identity {
        raft_id: 12,
        ..identity()
    };
    log.set_identity(successor.clone()).unwrap();
    assert_eq!(log.identity(), Some(&successor));
    log.set_epoch(&Epoch::new(7)).unwrap();

    // The commit index only rises, and is written with the next entry.
    log.raise_commit(7);
    log.raise_commit(6);
    log.append(&[], Some(&hard_state(1, 11, 7))).unwrap();
    log.append(&[entry(10, 1)], None).unwrap();
    drop(log);

    let log = fixture.open_alone(&ring()).unwrap();
    assert_eq!(log.identity(), Some(&successor));
    assert_eq!(log.epoch().unwrap(), Epoch::new(7));
    assert_eq!(log.hard_state(), hard_state(1, 11, 7));
}

#[test]
fn watermark_follows_the_log_but_never_gets_ahead_of_it() {
    let fixture = Fixture::new();
    let mut log = fixture.log_alone(5);
    let marked = |log: &RaftLog| log.watermark.as_ref().unwrap().watermark();
    log.update_watermark_in_background().unwrap();
    let at_five = Watermark {
        last: LogPosition { index: 5, term: 1 },
        hard_state_term: 1,
    };
    assert_eq!(marked(&log), at_five);

    // Replacing later entries, or resetting to a later snapshot, leaves it alone.
    log.append(&entries(6..=9, 1), None).unwrap();
    log.append(&[entry(8, 1)], None).unwrap();
    assert_eq!(marked(&log), at_five);
    log.reset(LogPosition { index: 50, term: 1 }).unwrap();
    assert_eq!(marked(&log), at_five);

    // Replacing only the last entry lowers it.
    log.append(&entries(51..=52, 1), None).unwrap();
    log.update_watermark().unwrap();
    log.append(&[entry(52, 2)], None).unwrap();
    assert_eq!(marked(&log).last, LogPosition { index: 51, term: 1 });

    // A snapshot at the same index may have another term.
    let snapshot = LogPosition { index: 51, term: 2 };
    log.reset(snapshot).unwrap();
    assert_eq!(marked(&log).last, snapshot);
}

#[test]
fn purge_removes_old_files_but_no_record_or_live_entry() {
    let fixture = Fixture::new();
    let mut log = fixture.log_alone(0);
    log.set_marker("name", Some("text")).unwrap();
    for first in (1..500).step_by(100) {
        log.append(&entries(first..first + 100, 1), None).unwrap();
    }
    log.purge().unwrap();

    log.compact(498).unwrap();
    log.append(&[], Some(&hard_state(1, 11, 500))).unwrap();
    let size = log.size_bytes();
    log.purge().unwrap();
    assert!(log.size_bytes() < size);
    drop(log);

    let log = fixture.open_alone(&ring()).unwrap();
    assert_eq!(log.hard_state(), hard_state(1, 11, 500));
    assert_eq!(log.marker("name").unwrap().unwrap(), "text");
    assert_entries(&log, &entries(499..=500, 1));
}

#[test]
fn entry_opens_neither_in_another_log_nor_with_another_type() {
    let fixtures = [Fixture::new(), Fixture::new()];
    let [log, other] = fixtures.each_ref().map(|fixture| fixture.log_alone(1));
    let sealed = log.read_entry(1).unwrap();
    log.unseal(&mut sealed.clone()).unwrap();

    assert!(other.unseal(&mut sealed.clone()).is_err());
    let mut retyped = Entry {
        entry_type: raft::eraftpb::EntryType::EntryConfChange,
        ..sealed
    };
    assert!(log.unseal(&mut retyped).is_err());
}

#[test]
fn unreadable_entry_is_reported_without_hiding_the_others() {
    let fixture = Fixture::new();
    let mut log = fixture.log_alone(1);
    let mut batch = LogBatch::default();
    let unsealed = [entry(2, 1)];
    batch.add_entries::<EntryFormat>(GROUP, &unsealed).unwrap();
    log.write(batch, "damage").unwrap();
    log.last.index = 2;
    log.append(&[entry(3, 1)], None).unwrap();

    let read = Vec::from_iter(log.read_each(1..=4).map(|(_, entry)| entry.ok()));
    assert_eq!(read, [Some(entry(1, 1)), None, Some(entry(3, 1)), None]);
    let (index, error) = log.verify(0).unwrap_err();
    assert_eq!((index, error.kind()), (2, FailureKind::Corruption));
    log.verify(3).unwrap();
}

#[test]
fn reseal_rewrites_all_entries_or_none() {
    let fixture = Fixture::new();
    let mut log = fixture.log_alone(9);
    let new = Dek::generate().unwrap();
    let both = DekRing::new(new.clone(), vec![ring().current().clone()]);

    // Rewriting only the entries that fit into a batch would truncate the others.
    assert_eq!(log.rewrite_entries(LogBatch::default(), 200).unwrap(), None);
    assert_entries(&log, &entries(1..=9, 1));

    // A log that fits is not compacted.
    assert_eq!(log.reseal(both, &[5]).unwrap(), Some(9));
    assert_eq!(log.last_entry_key_id(), new.id().ok());
    drop(log);
    let log = fixture.open_alone(&DekRing::single(new)).unwrap();
    assert_entries(&log, &entries(1..=9, 1));
    assert!(log.marker(RESEALED_MARKER).unwrap().is_some());
}

#[test]
fn log_that_is_too_large_to_rewrite_is_kept_or_compacted_as_little_as_possible() {
    let fixture = Fixture::new();
    let mut log = fixture.log_alone(1);
    let large = Entry {
        data: vec![0; STARTUP_REWRITE_BYTES_MAX as usize].into(),
        ..entry(2, 1)
    };
    log.append(&[large, entry(3, 1)], None).unwrap();
    assert_eq!(log.reseal(ring(), &[]).unwrap(), None);
    drop(log);
    assert!(!RaftLog::rewrite_files(&fixture.dir(), &ring()).unwrap());

    let mut log = fixture.open_alone(&ring()).unwrap();
    assert_eq!((log.first_index(), log.last_index()), (1, 3));
    assert_eq!(log.reseal(ring(), &[2, 3]).unwrap(), Some(1));
    assert_entries(&log, &[entry(3, 1)]);
}

/// A gap in the file numbers would look like a lost file.
#[test]
fn old_files_are_removed_durably_one_at_a_time() {
    let temp = tempfile::TempDir::with_suffix("-log").unwrap();
    let newest = "0000000000000002.raftlog";
    for name in [
        "0000000000000001.raftlog",
        "0000000000000001.rewrite",
        newest,
    ] {
        std::fs::write(temp.path().join(name), "").unwrap();
    }

    assert_syncs(&["-log", "-log"], || remove_all_but_newest(temp.path())).unwrap();
    let left = crate::storage::dir::files::children(temp.path()).unwrap();
    assert_eq!(left, [temp.path().join(newest)]);
}

fn resident_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    kib.unwrap().parse::<u64>().unwrap() << 10
}

#[cfg(feature = "failpoints")]
mod failpoints {
    use super::*;

    #[test]
    fn full_disk_rejects_appends_until_space_returns() {
        if crate::testutil::child::passed_in_own_process() {
            return;
        }
        let scenario = fail::FailScenario::setup();
        let fixture = Fixture::new();
        let mut log = fixture.log_with_entries(9);
        for failpoint in [
            "log::write::no_space",
            "log::write::quota",
            "log::write::short",
        ] {
            fail::cfg(failpoint, "return").unwrap();
            let last = log.last_index();
            for _ in 0..3 {
                let error = log
                    .append(&entries(last + 1..=last + 3, 1), None)
                    .unwrap_err();
                assert!(matches!(error, LogError::NoSpace { .. }), "{error}");
                assert_eq!(log.last_index(), last);
                assert_entries(&log, &entries(1..=last, 1));
            }
            fail::remove(failpoint);
            log.append(&entries(last + 1..=last + 2, 1), None).unwrap();
        }
        drop(log);
        assert_entries(&fixture.open(), &entries(1..=15, 1));
        scenario.teardown();
    }

    #[test]
    fn failed_sync_panics_before_acknowledging() {
        if crate::testutil::child::passed_in_own_process() {
            return;
        }
        let scenario = fail::FailScenario::setup();
        let fixture = Fixture::new();
        let mut log = fixture.log_with_entries(9);
        fail::cfg("log::sync", "return").unwrap();
        let appended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            log.append(&entries(10..=10, 1), None)
        }));
        let panic = appended.expect_err("the append returned");
        let text = panic.downcast_ref::<String>().unwrap();
        assert!(
            text.contains(".raftlog: injected sync error; check the disk"),
            "{text}"
        );
        scenario.teardown();
    }
}

/// raft-engine's per-thread block cache must not serve one log's entry to another log.
#[test]
fn logs_with_the_same_layout_return_their_own_entries() {
    for term in [1, 2] {
        let fixture = Fixture::new();
        let mut log = fixture.open();
        log.claim(identity(), &hard_state(term, 0, 0), &entries(1..=2, term))
            .unwrap();
        assert_eq!(log.term(1).unwrap(), term);
        assert_eq!(log.entries(1, 3, u64::MAX).unwrap(), entries(1..=2, term));
    }
}

mod counted {
    use super::*;

    #[test]
    fn purging_bounds_the_directory() {
        let mut fixture = Fixture::new();
        // Smaller than the defaults, because these entries are far smaller than real ones.
        fixture.options.log = LogOptions {
            file_bytes: 1 << 20,
            purge_bytes: 4 << 20,
        };
        let mut log = fixture.log_with_entries(1);
        let total = scaled(1_000_000) as u64;
        // Twice `purge_bytes`, because the log keeps growing between purges.
        let bound = 8 << 20;
        let mut next = 2;
        while next < total {
            log.append(&entries(next..next + 500, 1), None).unwrap();
            next += 500;
            // Every 10,000 entries; `next` starts at 2.
            if next % 10_000 == 2 {
                log.compact(next - 500).unwrap();
                log.purge().unwrap();
            }
            assert!(
                log.size_bytes() < bound,
                "{} bytes at entry {next}",
                log.size_bytes()
            );
        }
        let compacted = log.last_compacted();
        drop(log);
        fixture.set_applied(compacted.index, compacted.term);
        let log = fixture.open();
        assert_eq!(log.last_compacted(), compacted);
        assert_eq!(log.last_index(), next - 1);
        assert_eq!(log.identity(), Some(&identity()));
    }

    /// Per-entry overhead must stay small even when entries carry almost no data.
    #[test]
    fn tiny_entries_need_little_memory() {
        if crate::testutil::child::passed_in_own_process() {
            return;
        }
        let total = scaled(2_000_000) as u64;
        let allowed_bytes = scaled(300) as u64 * (1 << 20);
        let fixture = Fixture::new();
        let mut log = fixture.log_with_entries(1);
        let before = resident_bytes();
        let tiny = |index| Entry {
            index,
            term: 1,
            data: vec![1].into(),
            ..Entry::default()
        };
        for first in (2..total).step_by(1000) {
            let run: Vec<Entry> = (first..first + 1000).map(tiny).collect();
            log.append(&run, None).unwrap();
        }
        let growth = resident_bytes().saturating_sub(before);
        println!("{total} entries take {} KiB of memory", growth >> 10);
        assert!(
            growth < allowed_bytes,
            "{growth} bytes, {allowed_bytes} allowed"
        );
        // The entries that a compaction keeps are still readable.
        let last = log.last_index();
        log.compact(last - 500).unwrap();
        assert_eq!(
            log.entries(last - 499, last + 1, u64::MAX).unwrap().len(),
            500
        );
    }
}
