//! Restoring a backup into an empty directory.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use super::error::BackupError;
use super::files::{create, require_free};
use super::progress::{Observer, ProgressMeter, Step};
use super::read::Backup;
use crate::api::admin::Epoch;
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::{Db, DbOptions, ROCKSDB_VERSION, active};
use crate::storage::dir::files;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::staging::Staging;
use crate::storage::dir::state_dir::{self, RESTORE_STAGING, StateDir};
use crate::storage::log::{Identity, LogOptions, LogPosition, RaftLog};

/// Space for an empty raft log and the working files of RocksDB and raft-engine.
const OVERHEAD_BYTES: u64 = 32 << 20;

/// Restores a backup inside `target`, an absent or empty directory, and verifies each file as it is
/// copied. The caller must commit the result. `ring` must decrypt the backup's database. A manager
/// starts from the restored directory only by a forced recovery.
pub fn restore(
    backup: &Backup,
    target: &Path,
    ring: &DekRing,
    observe: Observer<'_>,
) -> Result<Staging, BackupError> {
    Staging::check(target, RESTORE_STAGING)?;
    check_rocksdb_version(backup)?;

    // If a file turns out to be damaged, dropping `staging` removes the files copied so far.
    let staging = Staging::begin(target, RESTORE_STAGING)?;
    fill(staging, backup, ring, observe)
}

/// Fails if [`restore`] would refuse the backup. Reads all its files, and writes nothing.
pub fn check(backup: &Backup, observe: Observer<'_>) -> Result<(), BackupError> {
    check_rocksdb_version(backup)?;
    backup.verify(observe)
}

/// Like [`restore`], for the directory of a running `swarmd` that is in no cluster.
pub(crate) fn restore_in(
    backup: &Backup,
    dir: &StateDir,
    ring: &DekRing,
    observe: Observer<'_>,
) -> Result<Staging, BackupError> {
    check_rocksdb_version(backup)?;
    let staging = Staging::begin_in(dir.view(), RESTORE_STAGING)?;
    fill(staging, backup, ring, observe)
}

/// Removes what an interrupted restore has left in `target`, if anything.
pub(crate) fn discard_interrupted(target: &Path) -> Result<(), BackupError> {
    if target.join(RESTORE_STAGING).exists() {
        drop(Staging::begin(target, RESTORE_STAGING)?);
        tracing::warn!("discarded an interrupted restore");
    }
    Ok(())
}

/// Builds a state directory from `backup` in `staging`.
fn fill(
    staging: Staging,
    backup: &Backup,
    ring: &DekRing,
    observe: Observer<'_>,
) -> Result<Staging, BackupError> {
    let bytes = backup.manifest.needed_bytes();
    require_free(staging.path(), bytes.saturating_add(OVERHEAD_BYTES))?;
    copy_files(backup, staging.path(), observe)?;

    let dir = StateDir::open(staging.path())?;
    create_log(backup, &dir, ring)?;
    if backup.is_sealed() {
        Marker::SealBackups.set(&dir, "")?;
    }
    Ok(staging)
}

/// Does [`check`], and meanwhile decrypts `raft/` into the empty directory `target`.
///
/// The node's keys are left out, so a killed process leaves only rows that nothing can decrypt.
pub(crate) fn unseal(
    backup: &Backup,
    target: &Path,
    observe: Observer<'_>,
) -> Result<(), BackupError> {
    check_rocksdb_version(backup)?;
    let bytes = backup.manifest.needed_bytes();
    require_free(target, bytes)?;

    let mut meter = ProgressMeter::new(observe, Step::Writing, bytes);
    for (number, entry) in backup.manifest.needed_files() {
        if entry.path.starts_with("raft/") {
            copy_file(backup, number, &target.join(&entry.path), &mut meter)?;
        } else {
            backup.read(number, &mut meter, |_| Ok(()))?;
        }
    }
    Ok(())
}

/// Rejects a backup from a newer major version of RocksDB.
pub(super) fn check_rocksdb_version(backup: &Backup) -> Result<(), BackupError> {
    let found = backup.header.database_version.clone();
    let major = |version: &str| version.split('.').next()?.parse::<u32>().ok();
    if major(&found) > major(ROCKSDB_VERSION) {
        let path = backup.path.clone();
        return Err(BackupError::NewerRocksDb { path, found });
    }
    Ok(())
}

/// Durably copies the backup's files to `staging`, verifying each.
fn copy_files(backup: &Backup, staging: &Path, observe: Observer<'_>) -> Result<(), BackupError> {
    let mut meter = ProgressMeter::new(observe, Step::Writing, backup.manifest.needed_bytes());
    for (number, entry) in backup.manifest.needed_files() {
        let path = staging.join(&entry.path);
        let file = copy_file(backup, number, &path, &mut meter)?;
        files::sync_and_evict(&file).map_err(BackupError::io("sync", &path))?;
        state_dir::sync_dir(files::parent_of(&path))?;
    }
    Ok(())
}

/// Verifies `manifest.files[number]` while copying it to the new file `path`, which is not synced.
fn copy_file(
    backup: &Backup,
    number: usize,
    path: &Path,
    meter: &mut ProgressMeter<'_>,
) -> Result<File, BackupError> {
    state_dir::create_dir(files::parent_of(path))?;
    // The manifest may have been edited, so it can only grant read access.
    let mode = state_dir::FILE_MODE | (backup.manifest.files[number].mode & 0o044);
    let mut file = create(path, mode)?;

    backup.read(number, meter, |chunk| {
        file.write_all(chunk)
            .map_err(BackupError::io("write", path))
    })?;
    Ok(file)
}

/// Fails unless the manifest has the position `at`, at which the backup's database ends.
pub(crate) fn check_position(backup: &Backup, at: LogPosition) -> Result<(), BackupError> {
    let index = backup.header.applied;
    let term = backup.manifest.applied_term;
    if (at.index, at.term) != (index, term) {
        let reason = format!(
            "the database ends at entry {} of term {}, not at entry {index} of term {term}",
            at.index, at.term
        );
        return Err(BackupError::corrupt(&backup.path, "raft/db", reason));
    }
    Ok(())
}

/// Creates a raft log that starts after the applied index and is marked as restored.
fn create_log(backup: &Backup, dir: &StateDir, ring: &DekRing) -> Result<(), BackupError> {
    let header = &backup.header;
    let manifest = &backup.manifest;

    let path = active::database_path(dir, active::FIRST_NUMBER);
    let at = Db::open_read_only(&path, ring, &DbOptions::default())?.applied()?;
    check_position(backup, at)?;

    // Create an empty log with the identity and epoch of the member that made the backup.
    state_dir::create_dir(&dir.raft_log())?;
    let mut log = RaftLog::open(dir, None, ring, &LogOptions::default())?;
    let identity = Identity {
        raft_id: manifest.raft_id,
        node_id: header.node_id.clone(),
        cluster_id: header.cluster_id.clone(),
        address: manifest.address.clone(),
        created_unix_s: u64::try_from(header.created_unix_s).unwrap_or_default(),
    };
    let name = backup.path.file_name().unwrap_or_default();
    let origin = format!("the backup {}", name.to_string_lossy());
    log.claim_restored(identity, at, manifest.term, &origin)?;
    log.set_epoch(&Epoch {
        id: manifest.epoch,
        ..Epoch::default()
    })?;

    drop(log);
    state_dir::sync_dir(&dir.raft_log())?;
    state_dir::sync_dir(&dir.raft())?;
    Ok(())
}
