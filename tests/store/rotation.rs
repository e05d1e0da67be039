//! Data key rotation with concurrent writes and a crash at every step.

use crate::member::{self, Member, create_node_key, files_containing, service};
use std::io::{BufRead, BufReader, Write};
use std::ops::ControlFlow;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use swarm_manager::api::types::Service;
use swarm_manager::identity::{Kek, KeyFile};
use swarm_manager::storage::crypto::seal::{Dek, DekRing, KeyId};
use swarm_manager::storage::dek_rotation::{
    LogKeys, Phase, RotationError, RotationProgress, rotate,
};
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::inspect::check::check_store;
use swarm_manager::storage::log::RaftLog;
use swarm_manager::storage::{RaftStoreOptions, RaftStores, Store};

/// Environment variable with the child process's state directory.
const CHILD_DIR_VARIABLE: &str = "SWARM_TEST_ROTATION_DIR";
/// Environment variable with the number of the progress callback, counted from 0, in which the
/// child process kills itself.
const CHILD_KILL_AT_VARIABLE: &str = "SWARM_TEST_ROTATION_KILL_AT";
/// Enough services that re-encrypting their rows takes more than one step.
const SERVICES: u64 = 300;

/// A raft log shared by the writer and the rotation.
#[derive(Clone)]
pub struct SharedLog(pub Arc<Mutex<RaftLog>>);

impl LogKeys for SharedLog {
    fn reseal(&self, ring: DekRing, durable: u64) -> Result<Option<u64>, RotationError> {
        let mut log = self.0.lock().expect("the lock is not poisoned");
        log.reseal(ring, &[durable])
            .map_err(|error| RotationError::Log(error.to_string()))
    }
}

/// Loads a directory's key file.
pub fn key_file(dir: &StateDir) -> KeyFile {
    let file = KeyFile::new(&dir.certificates(), Kek::default());
    let _ = file.read();
    assert!(file.dek().is_some(), "the key file lost its data key");
    file
}

/// The parts of a manager that a rotation works on.
struct Manager {
    keys: KeyFile,
    log: SharedLog,
    store: Store,
}

/// Creates a stopped member with `entry_count` applied entries, and returns its data key.
fn create_member(path: &Path, entry_count: u64) -> DekRing {
    let ring = create_node_key(
        &StateDir::open(path).expect("open the state directory"),
        None,
    );
    let dir = StateDir::open(path).expect("open the state directory");
    let mut member = Member::open(dir, &ring);
    for _ in 0..entry_count {
        member.create_service();
    }
    ring
}

fn open(path: &Path) -> Manager {
    let dir = StateDir::open(path).expect("open the state directory");
    let keys = key_file(&dir);
    let member = Member::open(dir, &keys.data_keys().expect("data keys"));
    let Member { stores, store, .. } = member;
    let log = SharedLog(Arc::new(Mutex::new(stores.log)));
    Manager { keys, log, store }
}

/// Maximum number of entries written during one rotation.
const WRITES_MAX: usize = 20;

/// Writes entries until `stop` is set or `WRITES_MAX` is reached. Passes each index to
/// `on_acknowledged`.
fn write_until(stop: &AtomicBool, log: &SharedLog, store: &Store, on_acknowledged: impl Fn(u64)) {
    for _ in 0..WRITES_MAX {
        if stop.load(Ordering::Acquire) {
            return;
        }
        let index = {
            let mut log = log.0.lock().expect("the lock is not poisoned");
            member::append_to(&mut log)
        };
        member::apply_to(store, index, member::request(index));
        on_acknowledged(index);
    }
}

/// Rotates the key while a writer runs.
fn rotate_with_writer(
    Manager { keys, log, store }: &Manager,
    on_acknowledged: impl Fn(u64) + Send,
    on_progress: &mut dyn FnMut(&RotationProgress) -> ControlFlow<()>,
) -> Result<RotationProgress, RotationError> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| write_until(&stop, log, store, on_acknowledged));
        let result = rotate(keys, store, log, on_progress);
        stop.store(true, Ordering::Release);
        result
    })
}

/// The child process entry point. Prints each acknowledged index and kills itself at the configured
/// progress callback.
fn rotating_child(dir: &Path) {
    let kill_at: u64 = std::env::var(CHILD_KILL_AT_VARIABLE)
        .expect("the parent passes a callback number")
        .parse()
        .expect("the parent passes a callback number");
    let manager = open(dir);
    let report = |text: String| {
        let mut out = std::io::stdout().lock();
        writeln!(out, "{text}").expect("write to the parent");
        out.flush().expect("write to the parent");
    };
    let mut callbacks = 0;
    let result = rotate_with_writer(
        &manager,
        |index| report(format!("acknowledged {index}")),
        &mut |progress| {
            if callbacks == kill_at {
                report(format!("killed {}", progress.phase.name()));
                let pid = rustix::process::getpid();
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
            callbacks += 1;
            ControlFlow::Continue(())
        },
    );
    result.expect("rotation succeeds");
}

/// Runs a child process. Returns the last entry that it acknowledged, and the phase in which it was
/// killed, which is `None` if the rotation completed first.
fn rotate_and_kill(dir: &Path, kill_at: u64) -> (Option<u64>, Option<String>) {
    let mut child = crate::child::rerun_test()
        .env(CHILD_DIR_VARIABLE, dir)
        .env(CHILD_KILL_AT_VARIABLE, kill_at.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("spawn the child");
    let (mut last, mut phase) = (None, None);
    let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    for line in lines.map_while(Result::ok) {
        if let Some((_, index)) = line.split_once("acknowledged ") {
            last = index.trim().parse().ok();
        }
        if let Some((_, name)) = line.split_once("killed ") {
            phase = Some(name.trim().to_owned());
        }
    }
    child.wait().expect("wait for the child");
    (last, phase)
}

pub fn current_key(keys: &KeyFile) -> DekRing {
    let dek = keys.dek().expect("a data key");
    DekRing::single(Dek::from_bytes(dek.as_bytes()).expect("32 bytes"))
}

fn key_id(ring: &DekRing) -> KeyId {
    ring.current().id().expect("a key ID")
}

/// Asserts that the store is consistent and holds the services created by raft entries 2 to `last`.
/// Entry 1 creates no service.
fn check_services(store: &Store, last: u64, context: &str) {
    assert!(store.applied() >= last, "{context}");
    store.view(|view| {
        for index in 2..=last {
            let expected = service(index);
            let stored = view
                .get::<Service>(&expected.id)
                .expect("the row is readable");
            assert_eq!(stored.as_deref(), Some(&expected), "{context}");
        }
    });
    let report = check_store(store).expect("the check runs");
    assert!(report.is_clean(), "{context}: {report:?}");
}

fn open_stores(
    path: &Path,
    ring: &DekRing,
) -> Result<RaftStores, swarm_manager::storage::OpenError> {
    let dir = StateDir::open(path).expect("open the state directory");
    RaftStores::open(&dir, ring, &RaftStoreOptions::default())
}

/// Asserts that the rotation is complete and nothing on disk uses the old key.
pub fn assert_rotated(path: &Path, old_key: &DekRing) {
    let keys = key_file(&StateDir::open(path).expect("open the state directory"));
    let deks = keys.deks();
    assert!(deks.pending.is_none() && !deks.needs_rotation);
    let new_key = current_key(&keys);
    assert_ne!(key_id(&new_key), key_id(old_key));
    assert!(
        open_stores(path, old_key).is_err(),
        "the old key still opens it"
    );
    let stores = open_stores(path, &new_key).expect("the new key opens everything");
    let (first, last) = (stores.log.first_index(), stores.log.last_index());
    let entries = stores.log.entries(first, last + 1, u64::MAX);
    assert_eq!(entries.expect("entries").len() as u64, last + 1 - first);
    let store = Store::open(stores.db.clone()).expect("open the store");
    assert!(check_store(&store).expect("the check runs").is_clean());
    drop((stores, store));
    // A sealed record starts with a format byte (1 for uncompressed, 2 for LZ4) and its key ID.
    for format in [1, 2] {
        let mut prefix = vec![format];
        prefix.extend_from_slice(&key_id(old_key).0);
        // The open above removed the old raft log files.
        let files = files_containing(&path.join("raft"), &prefix);
        assert!(files.is_empty(), "sealed with the old key: {files:?}");
    }
}

#[test]
fn rotation_survives_a_crash_at_every_step() {
    if let Some(dir) = std::env::var_os(CHILD_DIR_VARIABLE) {
        return rotating_child(Path::new(&dir));
    }
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_member(temp.path(), SERVICES);
    let mut phases = Vec::new();
    let mut last = SERVICES;
    for kill_at in 0.. {
        assert!(kill_at < 100, "the rotation never finishes");
        let old_key = current_key(&key_file(
            &StateDir::open(temp.path()).expect("open the state directory"),
        ));
        let (acknowledged, phase) = rotate_and_kill(temp.path(), kill_at);
        last = acknowledged.unwrap_or(last);
        let context = format!("callback {kill_at}, {phase:?}");
        let manager = open(temp.path());
        check_services(&manager.store, last, &context);
        // A restart resumes the rotation.
        if manager.keys.deks().rotation_due() {
            let result = rotate_with_writer(&manager, |_| {}, &mut |_| ControlFlow::Continue(()));
            let result = result.expect("rotation succeeds");
            assert_eq!((result.phase, result.corrupt), (Phase::Done, 0));
            last = manager.store.applied();
        }
        check_services(&manager.store, last, &context);
        drop(manager);
        assert_rotated(temp.path(), &old_key);
        match phase {
            Some(phase) => phases.push(phase),
            None => break,
        }
    }
    for expected in [
        "pending",
        "switched",
        "rows",
        "merging",
        "finishing",
        "done",
    ] {
        assert!(phases.iter().any(|phase| phase == expected), "{phases:?}");
    }
}

/// Store views stay readable, whether they were opened before or during the rotation.
#[test]
fn rows_are_readable_throughout_a_rotation() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let old_key = create_member(temp.path(), 50);
    // Reopen to empty the cache.
    let manager = open(temp.path());
    let store = manager.store.clone();
    let first_service = service(2);
    store.view(|old_view| {
        let result = rotate_with_writer(&manager, |_| {}, &mut |progress| {
            store.view(|view| {
                for index in 2..=50 {
                    let expected = service(index);
                    let stored = view
                        .get::<Service>(&expected.id)
                        .expect("the row is readable");
                    assert_eq!(stored.as_deref(), Some(&expected), "{progress:?}");
                }
            });
            ControlFlow::Continue(())
        });
        let result = result.expect("rotation succeeds");
        assert!(result.rows_resealed >= 50 && result.rows_seen >= result.rows_resealed);
        assert!(result.entries >= 50);
        // This view predates the rotation.
        let stored = old_view
            .get::<Service>(&first_service.id)
            .expect("the row is readable");
        assert_eq!(stored.as_deref(), Some(&first_service));
    });
    drop((manager, store));
    assert!(open_stores(temp.path(), &old_key).is_err());
    let reopened = open(temp.path());
    assert!(reopened.keys.deks().pending.is_none());
    // Entry 51 is the first one written during the rotation.
    check_services(&reopened.store, 51, "reopened");
}

/// The data stays readable, and the retry uses the same pending key.
#[test]
fn unwritable_key_file_delays_rotation() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let old_key = create_member(temp.path(), 50);
    let manager = open(temp.path());
    let certificates = temp.path().join("certificates");
    let file = certificates.join("swarm-node.key");
    let content = || std::fs::read(&file).expect("the key file");
    let before = content();
    // The key file is written through a temporary file. A directory at that path blocks the write.
    let obstacle = certificates.join(".tmp-swarm-node.key");
    let block = || std::fs::create_dir(&obstacle).expect("create the obstacle");
    let unblock = || std::fs::remove_dir(&obstacle).expect("remove the obstacle");
    let assert_key_file_error = |result: Result<RotationProgress, RotationError>| {
        let error = result.expect_err("the key file is unwritable");
        assert!(matches!(error, RotationError::KeyFile(_)), "{error}");
        assert!(error.to_string().contains("swarm-node.key"), "{error}");
        check_services(&manager.store, 50, "refused");
    };

    block();
    assert_key_file_error(rotate(
        &manager.keys,
        &manager.store,
        &manager.log,
        &mut |_| ControlFlow::Continue(()),
    ));
    assert_eq!(content(), before);
    assert!(!manager.keys.deks().rotation_due());
    unblock();

    // Now fail only the final key file update.
    assert_key_file_error(rotate(
        &manager.keys,
        &manager.store,
        &manager.log,
        &mut |progress| {
            if progress.phase == Phase::Finishing {
                block();
            }
            ControlFlow::Continue(())
        },
    ));
    let pending = manager.keys.deks().ring().expect("both keys");
    assert_ne!(key_id(&pending), key_id(&old_key));
    unblock();

    let result = rotate_with_writer(&manager, |_| {}, &mut |_| ControlFlow::Continue(()));
    let result = result.expect("rotation succeeds");
    assert_eq!(
        (result.phase, result.key),
        (Phase::Done, Some(key_id(&pending)))
    );
    check_services(&manager.store, 50, "done");
    drop(manager);
    assert_rotated(temp.path(), &old_key);
}
