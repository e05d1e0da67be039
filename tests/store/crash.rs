//! Acknowledged writes survive SIGKILL.

use crate::member::{Member, create_node_key, service};
use crate::scale::scaled;
use rand::RngExt;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use swarm_manager::api::types::Service;
use swarm_manager::storage::crypto::seal::{Dek, DekRing};
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::inspect::check::check_store;
use swarm_manager::storage::{RaftStoreOptions, Table};

/// Environment variable with the child process's state directory.
const CHILD_DIR_VARIABLE: &str = "SWARM_TEST_CRASH_DIR";
const ENTRIES_MAX: u64 = 10_000;
/// Entries between raft log compactions and purges.
const COMPACT_EVERY: u64 = 50;

/// Returns options with raft log files small enough that every compaction purges some.
fn options() -> RaftStoreOptions {
    let mut options = RaftStoreOptions::default();
    (options.log.file_bytes, options.log.purge_bytes) = (4 << 10, 8 << 10);
    options
}

fn ring() -> DekRing {
    DekRing::single(Dek::from_bytes(&[9; 32]).expect("32 bytes"))
}

/// The child process entry point. Prints each acknowledged index.
fn writing_child(dir: &Path) {
    let dir = StateDir::open(dir).expect("open the directory");
    let mut member = Member::open_with(dir, &ring(), &options());
    let mut out = std::io::stdout().lock();
    for _ in 0..ENTRIES_MAX {
        let index = member.create_service();
        writeln!(out, "acknowledged {index}").expect("write to the parent");
        out.flush().expect("write to the parent");
        if index.is_multiple_of(COMPACT_EVERY) {
            member.stores.db.sync_wal().expect("sync RocksDB's WAL");
            member
                .stores
                .log
                .compact(index - COMPACT_EVERY / 2)
                .expect("compact the log");
            member.stores.log.purge().expect("purge log files");
            member
                .stores
                .log
                .update_watermark()
                .expect("update the watermark");
        }
    }
}

/// Kills a child after a random number of writes and returns its last acknowledged index.
fn write_and_kill(dir: &Path) -> u64 {
    let mut child = crate::child::rerun_test()
        .env(CHILD_DIR_VARIABLE, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("spawn the child");
    let kill_after = rand::rng().random_range(1..400);
    let (mut last_acknowledged, mut count) = (0, 0);
    let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    for line in lines.map_while(Result::ok) {
        // The first line starts with the test runner's own output.
        let Some((_, index)) = line.split_once("acknowledged ") else {
            continue;
        };
        last_acknowledged = index.trim().parse().expect("parse the index");
        count += 1;
        if count == kill_after {
            child.kill().expect("kill the child");
        }
    }
    child.wait().expect("wait for the child");
    last_acknowledged
}

#[test]
fn second_process_on_a_directory_is_rejected_at_once() {
    let temp = tempfile::tempdir().expect("create a directory");
    let dir = StateDir::open(temp.path()).expect("open the directory");
    create_node_key(&dir, None);
    let expected = format!("is in use by process {}", std::process::id());
    let measure_rejection = |_| {
        let start = std::time::Instant::now();
        let output = Command::new(env!("CARGO_BIN_EXE_swarm-db"))
            .arg("inspect")
            .arg(temp.path())
            .output()
            .expect("swarm-db runs");
        let elapsed = start.elapsed();
        assert_eq!(output.status.code(), Some(1));
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains(&expected), "{text}");
        assert_eq!(text.lines().count(), 1, "{text}");
        elapsed
    };
    // Take the best of several runs, since the machine may be loaded.
    let fastest = (0..5).map(measure_rejection).min().expect("five timings");
    assert!(fastest < std::time::Duration::from_secs(5), "{fastest:?}");
}

mod counted {
    use super::*;

    #[test]
    fn every_acknowledged_entry_survives_a_kill() {
        if let Some(dir) = std::env::var_os(CHILD_DIR_VARIABLE) {
            return writing_child(Path::new(&dir));
        }
        let temp = tempfile::tempdir().expect("create a directory");
        let mut acknowledged = 0;
        for round in 0..scaled(20).max(3) {
            let last_acknowledged = write_and_kill(temp.path());
            assert!(
                last_acknowledged > acknowledged,
                "round {round}: {last_acknowledged} after {acknowledged}"
            );
            acknowledged = last_acknowledged;
            let dir = StateDir::open(temp.path()).expect("open the directory");
            let member = Member::open_with(dir, &ring(), &options());
            assert!(member.stores.log.first_index() <= member.stores.applied.index + 1);
            assert!(member.stores.applied.index <= member.stores.log.last_index());
            assert!(member.store.applied() >= acknowledged, "round {round}");
            let report = check_store(&member.store).expect("check the store");
            assert!(report.is_clean(), "round {round}: {report:?}");
            member.store.view(|view| {
                // Every entry but the first creates a service.
                for index in 2..=acknowledged {
                    let expected = service(index);
                    let stored = view.get::<Service>(&expected.id).expect("read the service");
                    assert_eq!(stored.as_deref(), Some(&expected), "round {round}");
                }
            });
            assert_eq!(member.store.len(Table::Service), member.store.applied() - 1);
        }
    }
}
