//! Restoring a backup into an empty directory.
//!
//! The state is built in `.restoring` inside the target and then moved into place. A node refuses
//! to start while that name exists, so an interrupted restore is never used.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use super::error::BackupError;
use super::files::{create, require_free, sync_and_evict};
use super::progress::{Observer, ProgressMeter, Step};
use super::read::Backup;
use super::write::linked_rocksdb_version;
use crate::api::admin::Epoch;
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::{Db, DbOptions, active};
use crate::storage::dir::files;
use crate::storage::dir::state_dir::{self, StateDir};
use crate::storage::log::{Identity, LogOptions, RaftLog};

const STAGING: &str = ".restoring";
/// Present in the root of an otherwise empty file system.
const LOST_AND_FOUND: &str = "lost+found";
/// Space for an empty raft log and the working files of RocksDB and raft-engine.
const OVERHEAD_BYTES: u64 = 32 << 20;
/// The top-level entries of a restored directory.
const TOP_LEVEL_NAMES: [&str; 4] = ["certificates", "node.json", "state.json", "raft"];

/// Verifies a backup and restores it to an absent or empty directory. Cleans up on error.
/// `ring` must decrypt the backup's database. A manager starts from the restored directory only
/// by a forced recovery.
pub fn restore(
    backup: &Backup,
    target: &Path,
    ring: &DekRing,
    observe: Observer<'_>,
) -> Result<(), BackupError> {
    check_rocksdb_version(backup, ring)?;
    check_target(target)?;
    backup.verify(observe)?;
    let is_new_target = !target.exists();
    state_dir::create_dir(target)?;
    let staging = target.join(STAGING);
    fs::create_dir(&staging).map_err(BackupError::io("create", &staging))?;
    // Check again, since verification is slow. From here on, the staging directory keeps out other
    // restores and nodes.
    let result = check_empty(target, &[LOST_AND_FOUND, STAGING])
        .and_then(|()| fill_staging(backup, &staging, ring, observe))
        .and_then(|()| move_into_place(&staging, target));
    if result.is_err() {
        // Report the original error. If `.restoring` remains, nodes refuse to start here.
        let _ = files::remove_directory(&staging);
        if is_new_target {
            let _ = fs::remove_dir(target);
        }
    }
    result
}

/// Rejects a backup from a newer major version of RocksDB.
fn check_rocksdb_version(backup: &Backup, ring: &DekRing) -> Result<(), BackupError> {
    let found = &backup.header().database_version;
    let supported = linked_rocksdb_version(ring)?;
    let major = |version: &str| version.split('.').next()?.parse::<u32>().ok();
    match (major(found), major(&supported)) {
        (Some(backup_major), Some(linked_major)) if backup_major > linked_major => {
            Err(BackupError::NewerRocksDb {
                path: backup.path().to_owned(),
                found: found.clone(),
                supported,
            })
        }
        _ => Ok(()),
    }
}

/// Checks that the target is absent or empty.
fn check_target(target: &Path) -> Result<(), BackupError> {
    if target.join(STAGING).exists() {
        return Err(BackupError::InvalidRestoreTarget {
            path: target.to_owned(),
            reason: format!(
                "contains {STAGING} from an interrupted restore; remove it unless a restore \
                 is running"
            ),
        });
    }
    check_empty(target, &[LOST_AND_FOUND])
}

/// Checks that a directory contains only the allowed names.
fn check_empty(target: &Path, allowed: &[&str]) -> Result<(), BackupError> {
    let target_error = |reason: String| BackupError::InvalidRestoreTarget {
        path: target.to_owned(),
        reason,
    };
    let entries = match fs::read_dir(target) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
            return Err(target_error("is not a directory".into()));
        }
        other => other.map_err(BackupError::io("list", target))?,
    };
    for entry in entries {
        let name = entry.map_err(BackupError::io("list", target))?.file_name();
        if !allowed.iter().any(|allowed| name == *allowed) {
            let reason = format!("is not empty: it holds {}", name.display());
            return Err(target_error(reason));
        }
    }
    Ok(())
}

/// Builds the state directory in `staging`.
fn fill_staging(
    backup: &Backup,
    staging: &Path,
    ring: &DekRing,
    observe: Observer<'_>,
) -> Result<(), BackupError> {
    let target = files::parent_of(staging);
    require_free(target, backup.header().bytes + OVERHEAD_BYTES)?;
    state_dir::sync_dir(target)?;
    copy_files(backup, staging, observe)?;
    // This creates `LOCK`, which is removed below.
    let dir = StateDir::open(staging)?;
    create_log(backup, &dir, ring)?;
    drop(dir);
    let lock = staging.join("LOCK");
    fs::remove_file(&lock).map_err(BackupError::io("remove", &lock))
}

/// Durably copies the backup's files to `staging`, verifying each again.
fn copy_files(backup: &Backup, staging: &Path, observe: Observer<'_>) -> Result<(), BackupError> {
    let mut meter = ProgressMeter::new(observe, Step::Writing, backup.header().bytes);
    for (number, entry) in backup.manifest().files.iter().enumerate() {
        let path = staging.join(&entry.path);
        state_dir::create_dir(files::parent_of(&path))?;
        let mut file = create(&path, entry.mode)?;
        backup.read(number, &mut meter, |chunk| {
            file.write_all(chunk)
                .map_err(BackupError::io("write", &path))
        })?;
        sync_and_evict(&file).map_err(BackupError::io("sync", &path))?;
        state_dir::sync_dir(files::parent_of(&path))?;
    }
    Ok(())
}

/// Creates a raft log that starts after the applied index and is marked as restored.
fn create_log(backup: &Backup, dir: &StateDir, ring: &DekRing) -> Result<(), BackupError> {
    let (header, manifest) = (backup.header(), backup.manifest());
    let corrupt = |reason: String| BackupError::corrupt(backup.path(), "raft/db", reason);
    let path = active::database_path(dir, active::FIRST_NUMBER);
    let at = Db::open_read_only(&path, ring, &DbOptions::default())?.applied()?;
    if (at.index, at.term) != (header.applied, manifest.applied_term) {
        return Err(corrupt(format!(
            "the database ends at entry {} of term {}, not at entry {} of term {}",
            at.index, at.term, header.applied, manifest.applied_term
        )));
    }
    for path in [dir.raft_log(), dir.raft_incoming()] {
        state_dir::create_dir(&path)?;
    }
    let mut log = RaftLog::open(dir, None, ring, &LogOptions::default())?;
    let identity = Identity {
        raft_id: manifest.raft_id,
        node_id: header.node_id.clone(),
        cluster_id: header.cluster_id.clone(),
        address: manifest.address.clone(),
        created_unix_s: u64::try_from(header.created_unix_s).unwrap_or_default(),
    };
    let name = backup.path().file_name().unwrap_or_default();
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

/// Moves the staged files and directories into the target, rolling back on error.
fn move_into_place(staging: &Path, target: &Path) -> Result<(), BackupError> {
    let mut moved = Vec::new();
    for name in TOP_LEVEL_NAMES {
        let (from, to) = (staging.join(name), target.join(name));
        if !from.exists() {
            continue;
        }
        if let Err(error) = fs::rename(&from, &to) {
            for (from, to) in moved {
                let _ = fs::rename(to, from);
            }
            return Err(BackupError::io("rename to", &to)(error));
        }
        moved.push((from, to));
    }
    state_dir::sync_dir(target)?;
    fs::remove_dir(staging).map_err(BackupError::io("remove", staging))?;
    Ok(state_dir::sync_dir(target)?)
}
