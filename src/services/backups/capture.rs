//! The state that a running manager puts into a backup.
//!
//! The database and the key file come from the disk, so they are checked, and a backup fails if
//! either is damaged. All other files come from memory; see [`crate::storage::dir::cached`]. All
//! functions block.

use std::path::Path;

use zeroize::Zeroizing;

use crate::identity::SecurityConfig;
use crate::identity::files::PUBLIC_FILE_MODE;
use crate::identity::keys::key_file::VerifiedKey;
use crate::storage::Store;
use crate::storage::backup::write::SmallFile;
use crate::storage::backup::{BackupError, paths};
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::cached::Repairs;
use crate::storage::dir::state_dir::{FILE_MODE, StateDir};
use crate::storage::open::format_text;

/// The keys and files that belong to a checkpoint.
pub(super) struct Capture {
    /// An index that the checkpoint must have applied.
    pub applied: u64,
    pub ring: DekRing,
    /// The fingerprint of the unlock key that encrypts the key file, if one does.
    pub unlock_key_fingerprint: Option<String>,
    pub small_files: Vec<SmallFile>,
}

/// Takes a checkpoint in the new directory `checkpoint`. Rewrites the manager's damaged files, and
/// adds them to `repairs`.
pub(super) fn take(
    store: &Store,
    dir: &StateDir,
    security: &SecurityConfig,
    checkpoint: &Path,
    repairs: &mut Repairs,
) -> Result<Capture, BackupError> {
    // Hold the lock of the key file throughout. A concurrent key rotation could otherwise leave
    // data that the saved keys cannot decrypt.
    let captured = security
        .key_file()
        .with_verified_key(|key| -> Result<Capture, BackupError> {
            let ring = key
                .deks
                .ring()
                .map_err(|error| BackupError::Keys(error.to_string()))?;
            let applied = store.applied();
            store.checkpoint(checkpoint)?;
            fail::fail_point!("backup::after_checkpoint");

            Ok(Capture {
                applied,
                ring,
                unlock_key_fingerprint: key.kek.fingerprint(),
                small_files: small_files(dir, security, &key, repairs),
            })
        });
    captured.map_err(|error| BackupError::Keys(error.to_string()))?
}

/// Returns the files outside the database. They are sorted by path, because the salvage of an
/// encrypted backup without a manifest relies on that order.
fn small_files(
    dir: &StateDir,
    security: &SecurityConfig,
    key: &VerifiedKey<'_>,
    repairs: &mut Repairs,
) -> Vec<SmallFile> {
    let mut files = Vec::new();
    let mut add = |path: &str, bytes: Vec<u8>, mode| {
        files.push(SmallFile {
            path: path.to_owned(),
            bytes: Zeroizing::new(bytes),
            mode,
        });
    };

    let certificate_path = security.key_file().certificate_path();
    repairs.repair(&certificate_path, key.certificate_pem, PUBLIC_FILE_MODE);
    add(
        paths::CERTIFICATE,
        key.certificate_pem.to_vec(),
        PUBLIC_FILE_MODE,
    );
    add(paths::KEY, key.key_pem.to_vec(), FILE_MODE);
    add(paths::ROOT, security.repair_root(repairs), PUBLIC_FILE_MODE);

    if let Some(settings) = dir.settings().repair(repairs) {
        add(paths::SETTINGS, settings, FILE_MODE);
    }

    let format = format_text().into_bytes();
    repairs.repair(&dir.raft_format(), &format, FILE_MODE);
    add(paths::FORMAT, format, FILE_MODE);

    if let Some(managers) = dir.manager_list().repair(repairs) {
        add(paths::MANAGER_LIST, managers, FILE_MODE);
    }
    files
}
