//! Disk-full handling: every operation fails cleanly and succeeds once space is freed.

use crate::member::{Member, append_request, create_node_key};
use crate::mounts::{SmallDisk, fill};
use crate::rotation::{SharedLog, assert_rotated, current_key, key_file};
use crate::scale::scaled;
use prost::Message as _;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};
use swarm_manager::api::raftpb::{ConfState, SnapshotMetadata};
use swarm_manager::api::types::store_action::Target;
use swarm_manager::api::types::{
    Annotations, Config, ConfigSpec, InternalRaftRequest, StoreAction,
};
use swarm_manager::api::types::{Snapshot, StoreActionKind, StoreSnapshot};
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::dek_rotation::{Phase, rotate};
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::inspect::check::check_store;
use swarm_manager::storage::snapshot::{Incoming, SnapshotError, Transfer};
use swarm_manager::storage::{CommittedEntry, Payload, RaftStoreOptions, Table};

/// The size of each config's incompressible data.
const OBJECT_BYTES: usize = 20_000;
/// Time allowed for RocksDB to recover after space is freed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns incompressible bytes.
fn random_bytes() -> Vec<u8> {
    static NOISE: LazyLock<Vec<u8>> =
        LazyLock::new(|| rand::random_iter().take(8 * OBJECT_BYTES).collect());
    let from = rand::random_range(0..NOISE.len() - OBJECT_BYTES);
    NOISE[from..][..OBJECT_BYTES].to_vec()
}

fn config(number: u64) -> Config {
    Config {
        id: format!("{number:025}"),
        spec: Some(ConfigSpec {
            annotations: Some(Annotations {
                name: number.to_string(),
                ..Annotations::default()
            }),
            data: random_bytes(),
            ..ConfigSpec::default()
        }),
        ..Config::default()
    }
}

/// Appends the next raft log entry, which creates a config.
fn append(member: &mut Member) -> Result<CommittedEntry, String> {
    let log = &mut member.stores.log;
    let index = log.last_index() + 1;
    let request = InternalRaftRequest {
        id: index,
        action: vec![StoreAction {
            action: StoreActionKind::StoreActionCreate as i32,
            target: Some(Target::Config(config(index))),
        }],
    };
    let data = request.encode_to_vec();
    append_request(log, data.clone())?;
    Ok(CommittedEntry {
        index,
        term: 1,
        payload: Payload::Request(data.into()),
    })
}

/// Appends and applies the next entry. The write counts as acknowledged once this returns.
fn write(member: &mut Member) -> Result<u64, String> {
    let entry = append(member)?;
    let index = entry.index;
    let result = member.store.apply(vec![entry]);
    result.map_err(|error| error.to_string())?;
    Ok(index)
}

fn open_member(path: &Path, ring: &DekRing) -> Member {
    let dir = StateDir::open(path).expect("the directory");
    let mut options = RaftStoreOptions::default();
    // Small sizes force frequent raft log file switches, flushes and purges.
    (options.log.file_bytes, options.log.purge_bytes) = (1 << 20, 2 << 20);
    options.db.write_buffer_bytes = 8 << 20;
    Member::open_with(dir, ring, &options)
}

/// Environment variable with the mount point of the disk that a child process fills.
const CHILD_DISK_VARIABLE: &str = "SWARM_TEST_FULL_DISK";

/// The child process entry point. Fills the disk, writes until an error, attempts maintenance and
/// aborts. Prints each acknowledged index.
fn child_that_fills_the_disk(disk: &Path) {
    let path = disk.join("state");
    let keys = key_file(&StateDir::open(&path).expect("the directory"));
    let mut member = open_member(&path, &keys.data_keys().expect("data keys"));
    let report = |index: u64| println!("acknowledged {index}");
    for _ in 0..rand::random_range(1..20) {
        report(write(&mut member).expect("a write with space left"));
    }
    fill(disk, rand::random_range(0..1 << 20));
    while let Ok(index) = write(&mut member) {
        report(index);
    }
    let first_kept = member.store.applied().saturating_sub(5);
    let _ = member.stores.log.compact(first_kept);
    let _ = member.stores.log.purge();
    let _ = member.stores.db.flush();
    let _ = member.stores.db.flush_and_compact();
    std::process::abort();
}

/// Fills the disk in each phase of a data key rotation. The data must stay readable and a retry
/// must finish.
#[test]
#[ignore = "needs root: make test-integration"]
fn key_rotation_resumes_after_full_disk() {
    const CONFIGS: u64 = 200;
    let temp = tempfile::tempdir().expect("a directory");
    let Some(disk) = SmallDisk::mount(temp.path(), "512m") else {
        return;
    };

    // Store the configs on the small disk, one per `write`. The `create_service` before them is
    // raft entry 1, which the fixture applies as the initial membership.
    let path = temp.path().join("state");
    let ring = create_node_key(&StateDir::open(&path).expect("a directory"), None);
    let mut member = open_member(&path, &ring);
    member.create_service();
    for _ in 0..CONFIGS {
        write(&mut member).expect("a write");
    }
    drop(member);

    let mut failures = 0;
    for phase in [
        Phase::Pending,
        Phase::Switched,
        Phase::Rows,
        Phase::Merging,
        Phase::Finishing,
    ] {
        // Open the stores with their current data key.
        let keys = key_file(&StateDir::open(&path).expect("the directory"));
        let old_key = current_key(&keys);
        let Member { stores, store, .. } =
            open_member(&path, &keys.data_keys().expect("data keys"));
        let log = SharedLog(Arc::new(Mutex::new(stores.log)));

        // Rotate the key, and fill the disk when the progress callback first reports the phase. A
        // rotation that fails stays due, and damages nothing.
        let mut has_filled_disk = false;
        let result = rotate(&keys, &store, &log, &mut |progress| {
            if progress.phase == phase && !has_filled_disk {
                disk.fill_leaving(0);
                has_filled_disk = true;
            }
            ControlFlow::Continue(())
        });
        if let Err(error) = result {
            failures += 1;
            assert!(keys.deks().rotation_due(), "{phase:?}: {error}");
        }
        assert!(
            check_store(&store).expect("check the store").is_clean(),
            "{phase:?}"
        );

        // With space again, a retry completes the rotation without reopening the stores. RocksDB
        // needs a moment to recover, so retries may fail until the deadline.
        disk.remove_filler();
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while keys.deks().rotation_due() {
            let retry = rotate(&keys, &store, &log, &mut |_| ControlFlow::Continue(()));
            if let Err(error) = retry {
                assert!(Instant::now() < deadline, "{phase:?}: {error}");
                std::thread::yield_now();
            }
        }

        // No config is lost. Close the stores, so that `assert_rotated` can check that the new key
        // opens them and the old key does not.
        assert_eq!(store.len(Table::Config), CONFIGS, "{phase:?}");
        drop((log, store, stores.db));
        assert_rotated(&path, &old_key);
    }

    // Not every phase has to fail, but most of the five must, or the test would prove little.
    assert!(
        failures >= 3,
        "only {failures} phases failed on the full disk"
    );
}

/// Number of configs in the test snapshot.
const SNAPSHOT_CONFIGS: u64 = 1000;

/// Sends the chunks of a snapshot at index 5000 and term 3, with ten configs in each.
fn send_chunks(incoming: &Incoming) -> Result<Transfer, SnapshotError> {
    let metadata = SnapshotMetadata {
        conf_state: Some(ConfState {
            voters: vec![0xabc],
            ..ConfState::default()
        }),
        index: Some(5000),
        term: Some(3),
    };
    let mut transfer = incoming.begin(&metadata)?;
    for first in (0..SNAPSHOT_CONFIGS).step_by(10) {
        let chunk = Snapshot {
            store: Some(StoreSnapshot {
                configs: (first..first + 10).map(config).collect(),
                ..StoreSnapshot::default()
            }),
            ..Snapshot::default()
        };
        transfer.push(chunk.encode_to_vec().into())?;
    }
    Ok(transfer)
}

#[test]
#[ignore = "needs root: make test-integration"]
fn snapshot_that_meets_a_full_disk_changes_nothing_and_can_be_sent_again() {
    let temp = tempfile::tempdir().expect("a directory");
    let Some(disk) = SmallDisk::mount(temp.path(), "256m") else {
        return;
    };
    let path = temp.path().join("state");
    let ring = create_node_key(&StateDir::open(&path).expect("a directory"), None);
    let Member {
        stores: _stores,
        store,
        dir,
    } = open_member(&path, &ring);
    let incoming = Incoming::new(Arc::new(dir), store.clone());
    let free_space = |stage: &str| {
        assert_eq!(store.len(Table::Config), 0, "{stage}");
        for remains in ["incoming.part", "incoming.received", "2"] {
            assert!(!path.join("raft/db").join(remains).exists(), "{stage}");
        }
        disk.remove_filler();
    };

    // Leave the 96 MiB that a manager keeps free, plus half of the 20 MB of configs.
    disk.fill_leaving((96 + 10) << 20);
    assert!(matches!(send_chunks(&incoming), Err(SnapshotError::Full)));
    let retry = incoming.begin(&SnapshotMetadata::default());
    assert!(matches!(retry, Err(SnapshotError::Full)), "no more space");
    free_space("chunks");

    // Another program fills the disk for a moment, and keeps some of it.
    let mut transfer = send_chunks(&incoming).expect("space was freed");
    disk.fill_leaving(0);
    assert!(matches!(
        transfer.push(Default::default()),
        Err(SnapshotError::Full)
    ));
    drop(transfer);
    free_space("other program");
    disk.fill_leaving(180 << 20);

    // A transfer writes no WAL, so it learns of a full disk only from a flush.
    let transfer = send_chunks(&incoming).expect("space was freed");
    disk.fill_leaving(0);
    let error = transfer.finish().expect_err("no space");
    assert!(error.is_disk_full(), "{error}");
    free_space("flush");

    let receive = || send_chunks(&incoming).and_then(Transfer::finish);
    receive().expect("space was freed");
    disk.fill_leaving(0);
    assert!(incoming.install(5000, 3).expect("no fault").is_none());
    free_space("install");

    receive().expect("space was freed");
    assert!(incoming.install(5000, 3).expect("no fault").is_some());
    assert_eq!(store.len(Table::Config), SNAPSHOT_CONFIGS);
    assert!(check_store(&store).expect("check the store").is_clean());
}

#[test]
#[ignore = "needs root: make test-integration"]
fn log_accepts_appends_after_space_is_freed() {
    let temp = tempfile::tempdir().expect("a directory");
    let Some(disk) = SmallDisk::mount(temp.path(), "96m") else {
        return;
    };
    let path = temp.path().join("state");
    let ring = create_node_key(&StateDir::open(&path).expect("a directory"), None);
    let mut member = open_member(&path, &ring);
    member.create_service();
    disk.fill_leaving(0);
    let error = loop {
        if let Err(error) = append(&mut member) {
            break error;
        }
    };
    assert!(error.contains("no space left"), "{error}");
    let last = member.stores.log.last_index();
    disk.remove_filler();
    let next = append(&mut member).expect("space was freed").index;
    assert_eq!(next, last + 1);
    let entries = member.stores.log.entries(1, next + 1, u64::MAX);
    assert_eq!(entries.expect("entries").len() as u64, next);
}

mod counted {
    use super::*;

    #[test]
    #[ignore = "needs root: make test-integration"]
    fn crash_on_full_disk_loses_no_acknowledged_write() {
        if let Some(disk) = std::env::var_os(CHILD_DISK_VARIABLE) {
            return child_that_fills_the_disk(Path::new(&disk));
        }
        let temp = tempfile::tempdir().expect("a directory");
        let Some(disk) = SmallDisk::mount(temp.path(), "96m") else {
            return;
        };
        let path = temp.path().join("state");
        let ring = create_node_key(&StateDir::open(&path).expect("a directory"), None);
        open_member(&path, &ring).create_service();
        for round in 0..scaled(200) {
            let child = crate::child::rerun_test()
                .env(CHILD_DISK_VARIABLE, temp.path())
                .output()
                .expect("a child");
            let stdout = String::from_utf8_lossy(&child.stdout);
            let indexes = stdout.lines().filter_map(|line| {
                let (_, index) = line.split_once("acknowledged ")?;
                index.trim().parse::<u64>().ok()
            });
            let acknowledged = indexes.max().expect("the child acknowledged no write");
            disk.remove_filler();
            let member = open_member(&path, &ring);
            assert!(member.store.applied() >= acknowledged, "round {round}");
            let report = check_store(&member.store).expect("check the store");
            assert!(report.is_clean(), "round {round}: {report:?}");
            // Every entry but the first creates a config.
            assert_eq!(member.store.len(Table::Config), member.store.applied() - 1);
            // Stop before the data itself fills the disk.
            if member.store.len(Table::Config) > 1500 {
                break;
            }
        }
    }
}
