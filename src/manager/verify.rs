//! Verification of a running manager's files.
//!
//! A running manager never rereads most of its files, so their corruption could go unnoticed for
//! months. They are therefore verified on three occasions:
//!
//! - before another copy of the state is given up, as when another manager is removed;
//! - in the background after each start, so that a restart does not hide a known fault;
//! - before a start that follows a failed apply; it is refused if the database is corrupt.
//!
//! Corruption that a running manager finds is recorded in the database. The manager then reports
//! the fault, transfers leadership and no longer counts towards the quorum of a removal. It keeps
//! voting, because the others may need its vote until it is replaced.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::config::ManagerConfig;
use crate::identity::keys::key_file::{KeyFile, KeyFileError};
use crate::raft::{Verify, VerifyScope};
use crate::runtime::blocking;
use crate::storage::backup::throttle::IoThrottle;
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::Db;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::failure::FailureKind;
use crate::storage::open::ReadOnlyStores;
use crate::storage::{OpenError, RaftStoreOptions, Store};

/// Attempts to open the files. One may fail because the manager changes them meanwhile.
const OPEN_ATTEMPTS: usize = 3;
const OPEN_BACKOFF: Duration = Duration::from_millis(100);
/// The longest time for which a hanging disk may delay an abort.
const ABORT_MARKER_TIMEOUT: Duration = Duration::from_secs(2);

/// Verifies the table files of a manager that has just started, and records any corruption. This
/// runs in the background, so that a start takes no longer with a large database.
pub(super) async fn verify_after_start(store: Store, stop: CancellationToken) {
    blocking(move || {
        let db = store.db();
        let mut throttle = IoThrottle::new(store);
        for file in db.table_files().unwrap_or_default() {
            if stop.is_cancelled() {
                return;
            }
            if let Err(error) = db.verify_table(&file) {
                tracing::warn!(%error, "database verification failed");
            }
            throttle.pause();
        }
    })
    .await;
}

/// Has the next start verify the database. Called when the process is about to abort because it
/// cannot apply an entry. Other aborts, such as for a failed write to the raft log, must not cost a
/// manager with a harmless corrupt row its vote.
pub(super) fn prepare_abort(dir: &StateDir, store: &Store) {
    if let Some(error) = store.db().corruption() {
        tracing::error!(%error, "manager cannot continue");
    }

    // The disk may be the cause of the failure, so write the marker on a thread that can be
    // abandoned.
    let dir = dir.view();
    let (sender, receiver) = mpsc::channel();
    let _ = std::thread::Builder::new().spawn(move || {
        let _ = sender.send(Marker::Aborted.set(&dir, ""));
    });
    let _ = receiver.recv_timeout(ABORT_MARKER_TIMEOUT);
}

/// Verifies the table files if the previous run has aborted on a failed apply.
///
/// A committed entry that needs a corrupt row can never be applied. Without this check, the manager
/// would abort at that entry after every start, instead of refusing to start and naming a remedy.
pub(super) fn verify_after_abort(dir: &StateDir, db: &Db) -> Result<(), OpenError> {
    if Marker::Aborted.is_set(dir)? {
        tracing::info!("verifying the database after an abort");
        db.verify_tables()?;
        Marker::Aborted.clear(dir)?;
    }
    Ok(())
}

/// Returns the callback that verifies the files of the manager that runs on `store`.
pub(super) fn verifier(config: &ManagerConfig, store: Store) -> Arc<Verify> {
    let dir = config.state_dir.clone();
    let key_file = config.security.key_file().clone();
    Arc::new(move |scope| {
        verify_key_file(&key_file, &store)?;

        let applied = store.applied();
        let verified = store.db().flush_and_verify();
        verified.map_err(|error| error.to_string())?;

        verify_with_retries(&store, || {
            let ring = key_file.deks().ring();
            let ring = ring.map_err(|error| OpenError::Other(error.to_string()))?;
            open_read_only(&dir, &ring, scope, applied)
        })
    })
}

fn verify_key_file(key_file: &KeyFile, store: &Store) -> Result<(), String> {
    key_file.verify().map_err(|error| {
        // Other I/O errors, such as a lack of file descriptors, say nothing about the file.
        if error.is_missing() || !matches!(error, KeyFileError::File(_)) {
            store.db().record_corruption(&error);
        }
        error.to_string()
    })
}

/// Calls `open` until it succeeds. Records corruption if every attempt reports the same one; a race
/// with the manager's writes names another file or index each time.
fn verify_with_retries(
    store: &Store,
    open: impl Fn() -> Result<(), OpenError>,
) -> Result<(), String> {
    let mut errors = Vec::new();
    for _ in 0..OPEN_ATTEMPTS {
        let Err(error) = open() else { return Ok(()) };
        errors.push((error.kind(), error.to_string()));
        std::thread::sleep(OPEN_BACKOFF);
    }

    errors.dedup();
    if let [(FailureKind::Corruption, reason)] = &errors[..] {
        store.db().record_corruption(reason);
    }
    Err(errors.pop().map(|(_, reason)| reason).unwrap_or_default())
}

/// Checks that a start would accept the files, and find the database at index `flushed` or later.
fn open_read_only(
    dir: &StateDir,
    ring: &DekRing,
    scope: VerifyScope,
    flushed: u64,
) -> Result<(), OpenError> {
    let stores = ReadOnlyStores::open(dir, ring, &RaftStoreOptions::default())?;
    let applied = stores.db?.applied()?.index;
    if applied < flushed {
        let reason = format!("the database files end at entry {applied} instead of {flushed}");
        return Err(OpenError::Other(reason));
    }

    match (scope, stores.log) {
        (VerifyScope::StateMachine, _) => Ok(()),
        // `status` repeats this error, but as corruption.
        (VerifyScope::All, Err(error)) if error.kind() != FailureKind::Corruption => Err(error),
        (VerifyScope::All, _) => stores.status.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::fs;

    use rustix::io::Errno;

    use super::*;
    use crate::api::roles::Role;
    use crate::identity::testutil::TestCluster;
    use crate::storage::RaftStores;
    use crate::storage::dir::state_dir::StateDirError;
    use crate::storage::testutil::{TestStore, ring};

    #[test]
    fn only_a_repeated_error_is_recorded_as_corruption() {
        let store = TestStore::new();
        // Fails with each of `errors` in turn, and then succeeds.
        let verify = |errors: &[&str]| {
            let attempt = Cell::new(0);
            verify_with_retries(&store, || {
                let error = errors.get(attempt.replace(attempt.get() + 1));
                error.map_or(Ok(()), |error| Err(OpenError::Other(error.to_string())))
            })
        };
        assert_eq!(verify(&["a", "a"]), Ok(()));
        assert_eq!(verify(&["a", "a", "b"]), Err("b".into()));
        assert_eq!(store.db().corruption(), None);
        assert_eq!(verify(&["a", "a", "a"]), Err("a".into()));
        assert!(store.db().corruption().is_some());
    }

    #[test]
    fn files_that_lack_a_flushed_write_fail_the_check() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        drop(RaftStores::open(&dir, &ring(), &RaftStoreOptions::default()).unwrap());

        open_read_only(&dir, &ring(), VerifyScope::StateMachine, 0).unwrap();
        let error = open_read_only(&dir, &ring(), VerifyScope::StateMachine, 1).unwrap_err();
        assert!(error.to_string().contains("instead of 1"), "{error}");
    }

    #[test]
    fn lost_log_fails_only_the_check_of_all_files() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let mut stores = RaftStores::open(&dir, &ring(), &RaftStoreOptions::default()).unwrap();
        crate::raft::bootstrap(&mut stores.log, "own", "cluster", "own:1").unwrap();
        stores.log.close().unwrap();
        drop(stores);
        fs::remove_dir_all(dir.raft_log()).unwrap();

        open_read_only(&dir, &ring(), VerifyScope::StateMachine, 0).unwrap();
        let error = open_read_only(&dir, &ring(), VerifyScope::All, 0).unwrap_err();
        assert!(error.is_corruption(), "{error}");
    }

    #[test]
    fn fault_of_the_host_is_not_recorded_as_corruption() {
        let store = TestStore::new();
        let no_descriptors = || StateDirError::io("read", store.path(), Errno::MFILE.into());
        assert!(verify_with_retries(&store, || Err(no_descriptors().into())).is_err());

        // The key file cannot be read, which says nothing about its content.
        let node = TestCluster::new().node("own", Role::Manager);
        let key_file = node.security.key_file();
        fs::remove_file(key_file.key_path()).unwrap();
        fs::create_dir(key_file.key_path()).unwrap();
        assert!(verify_key_file(key_file, &store).is_err());
        assert_eq!(store.db().corruption(), None);

        fs::remove_dir(key_file.key_path()).unwrap();
        fs::write(key_file.key_path(), "garbage").unwrap();
        assert!(verify_key_file(key_file, &store).is_err());
        assert!(store.db().corruption().is_some());
    }
}
