//! `swarm-db verify` finds what is broken in any file, also in parts that no start reads.

use crate::member::{Member, files_below, node_key, scaled};
use crate::tools::{path, stderr, stdout, swarm_db};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use swarm_manager::storage::EngineOptions;
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::db::ColumnFamily;
use swarm_manager::storage::inspect::Inspection;
use swarm_manager::storage::inspect::verify::{Part, Verification};
use swarm_manager::storage::state_dir::StateDir;

/// A stopped member with table files, a write-ahead log and a log that has forgotten its beginning.
fn member(dir: &Path) -> DekRing {
    let dir = StateDir::open(dir).expect("a directory");
    let ring = node_key(&dir, None);
    let mut member = Member::open(dir, &ring);
    for index in 1..=300 {
        member.create();
        match index {
            // The lowest level of files is compressed in another way than the others.
            100 => member.engines.db.drop_replaced().expect("a merge"),
            200 | 300 => member.engines.db.flush().expect("a flush"),
            _ => {}
        }
    }
    member.engines.log.compact(150).expect("a compaction");
    for _ in 0..50 {
        member.create();
    }
    member.engines.log.mark().expect("a mark");
    ring
}

fn verify(dir: &Path, ring: &DekRing) -> Result<Verification, String> {
    let dir = StateDir::open_shared(dir).map_err(|error| error.to_string())?;
    let inspection = Inspection::open(dir, ring, &EngineOptions::default());
    let inspection = inspection.map_err(|error| error.to_string())?;
    inspection
        .verify(&mut |_| {})
        .map_err(|error| error.to_string())
}

/// The files that something vouches for, with the number of their bytes that hold anything.
fn vouched_for(dir: &Path) -> BTreeMap<PathBuf, usize> {
    let raft = dir.join("raft");
    let wanted = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let extension = path.extension().unwrap_or_default();
        ["sst", "log", "raftlog", "rewrite"].contains(&&*extension.to_string_lossy())
            || name.starts_with("MANIFEST")
    };
    let files = files_below(&raft).into_iter();
    files
        .filter(|(path, _)| wanted(path))
        .filter_map(|(path, content)| {
            // What is only reserved holds nothing.
            let used = content.iter().rposition(|byte| *byte != 0)? + 1;
            Some((path, used))
        })
        .collect()
}

#[test]
fn a_whole_directory_is_clean_and_every_part_is_read() {
    let temp = tempfile::tempdir().expect("a directory");
    let ring = member(temp.path());
    let before = files_below(temp.path());
    let found = verify(temp.path(), &ring).expect("a verification");
    assert!(found.is_clean() && found.notes.is_empty(), "{found:?}");
    let whole = |part| {
        let found = found.parts.iter().find(|summary| summary.part == part);
        found.map_or(0, |summary| summary.whole)
    };
    assert_eq!(whole(Part::LogEntries), 200);
    assert_eq!(whole(Part::Rows), 349);
    for part in [
        Part::LogFiles,
        Part::WriteAheadLogs,
        Part::Manifest,
        Part::TableFiles,
        Part::IndexEntries,
        Part::LocalRecords,
    ] {
        assert!(whole(part) > 0, "{part:?}: {found:?}");
    }
    let output = swarm_db(&["verify", path(temp.path()), "--index"]);
    assert!(output.status.success(), "{}", stderr(&output));
    let text = stdout(&output);
    assert!(text.contains("everything is whole\n"), "{text}");
    assert!(text.contains("everything adds up\n"), "{text}");
    assert_eq!(files_below(temp.path()), before);
}

#[test]
fn a_flipped_bit_in_any_file_is_found() {
    let temp = tempfile::tempdir().expect("a directory");
    let ring = member(temp.path());
    let files = vouched_for(temp.path());
    let kinds = |extension: &str| files.keys().any(|file| path(file).ends_with(extension));
    assert!(kinds(".sst") && kinds(".log") && kinds(".raftlog"));
    let mut rng = StdRng::seed_from_u64(7);
    let mut said_only = 0;
    let rounds = scaled(50);
    for (file, used) in &files {
        let content = fs::read(file).expect("a file");
        for _ in 0..rounds {
            let at = rng.random_range(0..*used);
            let mut damaged = content.clone();
            damaged[at] ^= 1 << rng.random_range(0..8);
            fs::write(file, damaged).expect("a write");
            let place = format!("{}, offset {at} of {used}", file.display());
            match verify(temp.path(), &ring) {
                Ok(found) if !found.is_clean() => {}
                // The last write of a file may be an unfinished one, of which nothing was lost.
                Ok(found) if !found.notes.is_empty() => said_only += 1,
                Ok(found) => panic!("{place}: not found: {found:?}"),
                Err(error) => assert!(error.contains("raft"), "{place}: {error}"),
            }
        }
        fs::write(file, content).expect("a write");
    }
    let all = files.len() as u64 * rounds;
    assert!(said_only * 10 <= all, "{said_only} of {all} only noted");
    assert!(
        verify(temp.path(), &ring)
            .expect("a verification")
            .is_clean()
    );
}

#[test]
fn damage_in_several_places_is_named_place_by_place() {
    let temp = tempfile::tempdir().expect("a directory");
    member(temp.path());
    let flip = |file: &Path, at: usize| {
        let mut content = fs::read(file).expect("a file");
        content[at] ^= 0x40;
        fs::write(file, content).expect("a write");
    };
    let files = vouched_for(temp.path());
    let mut tables: Vec<_> = files
        .iter()
        .filter(|(file, _)| path(file).ends_with(".sst"))
        .collect();
    // Those of objects are the largest.
    tables.sort_by_key(|(_, used)| **used);
    // Rows of two table files, and an entry of the log that is forgotten.
    let [.., (first, _), (last, _)] = tables[..] else {
        panic!("two table files");
    };
    for file in [first, last] {
        flip(file, 10);
    }
    let log = temp.path().join("raft/log/0000000000000001.raftlog");
    flip(&log, 2000);
    let output = swarm_db(&["verify", path(temp.path()), "--format", "json"]);
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    let text = stdout(&output);
    for file in [first, last, &log] {
        let name = file.file_name().expect("a name").to_string_lossy();
        assert!(text.contains(&*name), "{name} in {text}");
    }
    assert!(text.contains("\"clean\": false"), "{text}");
    let output = swarm_db(&["verify", path(temp.path())]);
    assert!(
        stdout(&output).contains("what to do"),
        "{}",
        stdout(&output)
    );
}

/// A row that a damaged disk or a person has put in the place of another.
// 01-A31 04-A21
#[test]
fn a_row_that_does_not_belong_is_found() {
    let temp = tempfile::tempdir().expect("a directory");
    let ring = {
        let dir = StateDir::open(temp.path()).expect("a directory");
        let ring = node_key(&dir, None);
        let mut member = Member::open(dir, &ring);
        for _ in 0..5 {
            member.create();
        }
        let db = &member.engines.db;
        let mut rows = Vec::new();
        let view = db.view();
        let mut stored = view.rows_with_prefix(ColumnFamily::Obj, &[]).expect("rows");
        while let Some((key, value)) = stored.next_row().expect("a row") {
            rows.push((key.to_vec(), value.to_vec()));
        }
        let mut changes = db.changes();
        changes.put(ColumnFamily::Obj, &rows[1].0, &rows[2].1);
        changes.commit_synced().expect("a write");
        member.engines.log.mark().expect("a mark");
        ring
    };
    let found = verify(temp.path(), &ring).expect("a verification");
    assert_eq!(found.fault_count, 1, "{found:?}");
    assert!(
        found.faults[0].reason.contains("the row of service"),
        "{found:?}"
    );
}
