//! `swarm-db verify` detects corruption in any file, including data that startup never reads.

use crate::member::{Member, create_node_key, read_files};
use crate::scale::scaled;
use crate::tools::{EXIT_CORRUPT, assert_contains, path_text, stderr, stdout, swarm_db};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use swarm_manager::storage::RaftStoreOptions;
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::db::ColumnFamily;
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::inspect::Inspection;
use swarm_manager::storage::inspect::verify::{Part, Verification};

/// Creates a stopped member with SST files, a RocksDB WAL and a partly compacted raft log.
fn create_member(dir: &Path) -> DekRing {
    let dir = StateDir::open(dir).expect("open state dir");
    let ring = create_node_key(&dir, None);
    let mut member = Member::open(dir, &ring);
    for index in 1..=300 {
        member.create_service();
        match index {
            // Cover the bottom level too, which uses different compression.
            100 => member.stores.db.flush_and_compact().expect("compact db"),
            200 | 300 => member.stores.db.flush().expect("flush db"),
            _ => {}
        }
    }
    member.stores.log.compact(150).expect("compact log");
    for _ in 0..50 {
        member.create_service();
    }
    member
        .stores
        .log
        .update_watermark()
        .expect("update watermark");
    ring
}

fn verify(dir: &Path, ring: &DekRing) -> Result<Verification, String> {
    let dir = StateDir::open_shared(dir).map_err(|error| error.to_string())?;
    let inspection = Inspection::open(dir, ring, &RaftStoreOptions::default());
    let inspection = inspection.map_err(|error| error.to_string())?;
    inspection
        .verify(&mut |_, _, _| {})
        .map_err(|error| error.to_string())
}

/// Lists the checksummed files, each with its length in bytes less any preallocated zeros.
fn checksummed_files(dir: &Path) -> BTreeMap<PathBuf, usize> {
    let raft = dir.join("raft");
    let has_checksums = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let extension = path.extension().unwrap_or_default();
        ["sst", "log", "raftlog", "rewrite"].contains(&&*extension.to_string_lossy())
            || name.starts_with("MANIFEST")
    };
    let files = read_files(&raft).into_iter();
    files
        .filter(|(path, _)| has_checksums(path))
        .filter_map(|(path, content)| {
            let used_bytes = content.iter().rposition(|byte| *byte != 0)? + 1;
            Some((path, used_bytes))
        })
        .collect()
}

#[test]
fn intact_directory_verifies_every_part() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let ring = create_member(temp.path());
    let before = read_files(temp.path());
    let report = verify(temp.path(), &ring).expect("verify");
    assert!(report.is_clean() && report.notes.is_empty(), "{report:?}");
    let verified_count = |part| {
        let report = report.parts.iter().find(|summary| summary.part == part);
        report.map_or(0, |summary| summary.verified)
    };
    // Of 350 entries, 150 are compacted. Every entry but the first created a service.
    assert_eq!(verified_count(Part::LogEntries), 200);
    assert_eq!(verified_count(Part::Rows), 349);
    for part in [
        Part::LogFiles,
        Part::WriteAheadLogs,
        Part::Manifest,
        Part::TableFiles,
        Part::IndexEntries,
        Part::LocalRecords,
    ] {
        assert!(verified_count(part) > 0, "{part:?}: {report:?}");
    }
    let output = swarm_db(&["verify", path_text(temp.path()), "--index"]);
    assert!(output.status.success(), "{}", stderr(&output));
    let text = stdout(&output);
    assert!(text.contains("no corruption found\n"), "{text}");
    assert!(text.contains("indexes are consistent\n"), "{text}");
    assert_eq!(read_files(temp.path()), before);
}

/// Unpatched, RocksDB 11.8 loops forever on this fault.
#[test]
fn manifest_record_with_the_type_of_a_recycled_log_is_found() {
    const HEADER_BYTES: usize = 7;
    let temp = tempfile::tempdir().expect("create temp dir");
    let ring = create_member(temp.path());
    let mut files = checksummed_files(temp.path()).into_keys();
    let manifest = files.find(|file| path_text(file).contains("MANIFEST"));
    let manifest = manifest.expect("find manifest");
    let mut content = fs::read(&manifest).expect("read manifest");
    // A record's header holds its checksum, its length and, in the last byte, its type.
    let second_record = HEADER_BYTES + usize::from(u16::from_le_bytes([content[4], content[5]]));
    content[second_record + HEADER_BYTES - 1] ^= 4;
    fs::write(&manifest, content).expect("write manifest");
    assert!(!verify(temp.path(), &ring).is_ok_and(|report| report.is_clean()));
}

#[test]
fn corrupt_applied_entry_is_reported_as_repairable_by_a_start() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let ring = create_member(temp.path());
    let log = temp.path().join("raft/log/0000000000000001.raftlog");
    let content = fs::read(&log).expect("read log");
    // A sealed entry starts with the ID of its data key. Find the 200th entry.
    let key_id = ring.current().id().expect("derive key ID").0;
    let mut entries = (0..content.len()).filter(|at| content[*at..].starts_with(&key_id));
    let entry = entries.nth(199).expect("find entry");
    // Starting the manager repairs a corrupt applied entry, but not the file header at offset 0.
    for (offset, advice) in [
        (entry, "start the manager as usual"),
        (0, "swarm-db salvage"),
    ] {
        let mut corrupt = content.clone();
        corrupt[offset] ^= 1;
        fs::write(&log, corrupt).expect("write log");
        let output = swarm_db(&["verify", path_text(temp.path())]);
        assert_eq!(
            output.status.code(),
            Some(EXIT_CORRUPT),
            "{}",
            stderr(&output)
        );
        let text = stdout(&output);
        assert_contains(&text, advice);
        assert_eq!(text.contains("swarm-db rejoin"), offset == 0, "{text}");
    }
}

#[test]
fn each_corrupt_file_is_reported() {
    let temp = tempfile::tempdir().expect("create temp dir");
    create_member(temp.path());
    let flip = |file: &Path, offset: usize| {
        let mut content = fs::read(file).expect("read file");
        content[offset] ^= 0x40;
        fs::write(file, content).expect("write file");
    };
    let files = checksummed_files(temp.path());
    let mut sst_files: Vec<_> = files
        .iter()
        .filter(|(file, _)| path_text(file).ends_with(".sst"))
        .collect();
    // The largest files hold objects.
    sst_files.sort_by_key(|(_, used_bytes)| **used_bytes);
    let [.., (first, _), (last, _)] = sst_files[..] else {
        panic!("fewer than two SST files");
    };
    for file in [first, last] {
        flip(file, 10);
    }
    let log = temp.path().join("raft/log/0000000000000001.raftlog");
    // Offset 2000 is in an early entry, which is compacted but still in the file.
    flip(&log, 2000);
    let output = swarm_db(&["verify", path_text(temp.path()), "--format", "json"]);
    assert_eq!(
        output.status.code(),
        Some(EXIT_CORRUPT),
        "{}",
        stderr(&output)
    );
    let text = stdout(&output);
    for file in [first, last, &log] {
        let name = file.file_name().expect("file name").to_string_lossy();
        assert!(text.contains(&*name), "{name} in {text}");
    }
    assert!(text.contains("\"clean\": false"), "{text}");
    let output = swarm_db(&["verify", path_text(temp.path())]);
    assert_contains(&stdout(&output), "swarm-db rejoin");
}

#[test]
fn inspect_refuses_a_bad_bit_in_a_table_file_of_any_family() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let dir = StateDir::open(temp.path()).expect("open state dir");
    let ring = create_node_key(&dir, None);
    let mut member = Member::open(dir, &ring);
    for _ in 0..3 {
        member.create_service();
    }
    member.stores.db.flush().expect("flush db");
    drop(member);

    // RocksDB may rewrite a file until it closes, and may leave one behind that it does not use.
    let unused = verify(temp.path(), &ring).expect("verify").notes.concat();
    let mut tables: Vec<PathBuf> = read_files(&temp.path().join("raft/db"))
        .into_keys()
        .collect();
    tables.retain(|file| path_text(file).ends_with(".sst") && !unused.contains(path_text(file)));
    // The local records, the objects and the indexes each have a file.
    assert!(tables.len() >= 3, "{tables:?}");

    for table in tables {
        let intact = fs::read(&table).expect("read file");
        let mut corrupt = intact.clone();
        corrupt[10] ^= 1;
        fs::write(&table, corrupt).expect("write file");

        let output = swarm_db(&["inspect", path_text(temp.path())]);
        assert_eq!(output.status.code(), Some(EXIT_CORRUPT), "{table:?}");
        assert_contains(&stdout(&output), path_text(&table));
        assert_contains(&stdout(&output), "swarm-db salvage");
        fs::write(&table, intact).expect("write file");
    }
}

#[test]
fn row_stored_under_another_key_is_reported() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let ring = {
        let dir = StateDir::open(temp.path()).expect("open state dir");
        let ring = create_node_key(&dir, None);
        let mut member = Member::open(dir, &ring);
        for _ in 0..5 {
            member.create_service();
        }
        let db = &member.stores.db;
        let mut rows = Vec::new();
        let view = db.view();
        let mut stored = view.rows_with_prefix(ColumnFamily::Obj, &[]);
        while let Some((key, value)) = stored.next_row().expect("read row") {
            rows.push((key.to_vec(), value.to_vec()));
        }
        // Store the third row's value under the second row's key.
        let mut changes = db.changes();
        changes.put(ColumnFamily::Obj, &rows[1].0, &rows[2].1);
        changes.commit_synced().expect("commit");
        member
            .stores
            .log
            .update_watermark()
            .expect("update watermark");
        ring
    };
    let report = verify(temp.path(), &ring).expect("verify");
    assert_eq!(report.fault_count, 1, "{report:?}");
    assert!(
        report.faults[0].reason.contains("the row of service"),
        "{report:?}"
    );
}

mod counted {
    use super::*;

    #[test]
    fn flipped_bit_in_any_file_is_found() {
        let temp = tempfile::tempdir().expect("create temp dir");
        let ring = create_member(temp.path());
        let files = checksummed_files(temp.path());
        let has_file = |extension: &str| {
            files
                .keys()
                .any(|file| path_text(file).ends_with(extension))
        };
        assert!(has_file(".sst") && has_file(".log") && has_file(".raftlog"));
        let mut rng = StdRng::seed_from_u64(7);
        let mut flips_taken_for_torn_writes = 0;
        let rounds = scaled(50);
        for (file, used_bytes) in &files {
            let content = fs::read(file).expect("read file");
            for _ in 0..rounds {
                let offset = rng.random_range(0..*used_bytes);
                let mut corrupt = content.clone();
                corrupt[offset] ^= 1 << rng.random_range(0..8);
                fs::write(file, corrupt).expect("write file");
                let location = format!("{}, offset {offset} of {used_bytes}", file.display());
                match verify(temp.path(), &ring) {
                    Ok(report) if !report.is_clean() => {}
                    // A flip in a file's last write is indistinguishable from a torn write.
                    Ok(report) if !report.notes.is_empty() => flips_taken_for_torn_writes += 1,
                    Ok(report) => panic!("{location}: not found: {report:?}"),
                    Err(error) => assert!(error.contains("raft"), "{location}: {error}"),
                }
            }
            fs::write(file, content).expect("write file");
        }
        let flips = files.len() * rounds;
        // At most one flip in ten may pass as a torn write.
        assert!(
            flips_taken_for_torn_writes * 10 <= flips,
            "{flips_taken_for_torn_writes} of {flips} flips were taken for torn writes"
        );
        assert!(verify(temp.path(), &ring).expect("verify").is_clean());
    }
}
