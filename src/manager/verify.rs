//! Verification of a running manager's files, before another copy of the state is given up.
//!
//! A running manager never rereads most of its files, so their corruption would show only at its
//! next start. Corruption that is found here is recorded in the database. The manager then reports
//! the fault, transfers leadership and no longer counts towards the quorum of a removal. That
//! lasts until it restarts or installs a snapshot.

use std::sync::Arc;
use std::time::Duration;

use super::config::ManagerConfig;
use crate::identity::keys::key_file::{KeyFile, KeyFileError};
use crate::raft::{Verify, VerifyScope};
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::failure::FailureKind;
use crate::storage::recovery::ReadOnlyStores;
use crate::storage::{OpenError, RaftStoreOptions, Store};

/// Attempts to open the files. One may fail because the manager changes them meanwhile.
const OPEN_ATTEMPTS: usize = 3;
const OPEN_BACKOFF: Duration = Duration::from_millis(100);

/// Returns the callback that verifies the files of the manager that runs on `store`.
pub(super) fn verifier(config: &ManagerConfig, store: Store) -> Arc<Verify> {
    let (dir, key_file) = (config.state_dir.clone(), config.security.key_file().clone());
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

    use super::*;
    use crate::storage::testutil::TestStore;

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
}
