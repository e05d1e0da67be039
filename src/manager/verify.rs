//! Verification of a running manager's files, before another copy of the state is given up.
//!
//! A running manager never rereads most of its files, so their corruption would show only at its
//! next start. Corruption that is found here is recorded in the database. The manager then reports
//! the fault, transfers leadership and no longer counts towards the quorum of a removal.

use std::sync::Arc;

use super::config::ManagerConfig;
use crate::identity::keys::key_file::{KeyFile, KeyFileError};
use crate::raft::{Verify, VerifyScope};
use crate::storage::failure::FailureKind;
use crate::storage::recovery::ReadOnlyStores;
use crate::storage::state_dir::StateDir;
use crate::storage::{OpenError, RaftStoreOptions, Store};

/// Attempts to open the files. One may fail because the manager changes them meanwhile.
const OPEN_ATTEMPTS: usize = 3;

/// Returns the callback that verifies the files of the manager that runs on `store`.
pub(super) fn verifier(config: &ManagerConfig, store: Store) -> Arc<Verify> {
    let (dir, key_file) = (config.state_dir.clone(), config.security.key_file().clone());
    Arc::new(move |scope| {
        verify_key_file(&key_file, &store)?;
        let applied = store.applied();
        let verified = store.db().flush_and_verify();
        verified.map_err(|error| error.to_string())?;
        verify_start(&dir, &store, scope, applied).map_err(|error| error.to_string())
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

/// Checks that a start would accept the files, and find the database at index `flushed` or later.
fn verify_start(
    dir: &StateDir,
    store: &Store,
    scope: VerifyScope,
    flushed: u64,
) -> Result<(), OpenError> {
    // Opening the files read-only takes a temporary directory, which a container may lack.
    if let Err(error) = tempfile::tempdir() {
        tracing::warn!(%error, "no temporary directory; verified only the table files");
        return Ok(());
    }
    let open = || {
        let stores = ReadOnlyStores::open(dir, &store.data_keys(), &RaftStoreOptions::default())?;
        let applied = stores.db?.applied()?.index;
        if applied < flushed {
            let reason = format!("the database files end at entry {applied} instead of {flushed}");
            return Err(OpenError::Other(reason));
        }
        match scope {
            VerifyScope::StateMachine => Ok(()),
            VerifyScope::All => stores.log.and(stores.status).map(drop),
        }
    };
    let result = (1..OPEN_ATTEMPTS).fold(open(), |result, _| result.or_else(|_| open()));
    // Under load, every attempt may have failed spuriously.
    let is_idle = store.applied() == flushed;
    result.inspect_err(|error| {
        if is_idle && error.kind() == FailureKind::Corruption {
            store.db().record_corruption(error);
        }
    })
}
