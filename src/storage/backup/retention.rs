//! Backup retention. A manager removes only the scheduled backups that it has written.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

use super::cipher::Passphrase;
use super::error::BackupError;
use super::progress::Observer;
use super::read::{Author, Backup, ListedBackup, SCHEDULED_FILE, list};
use crate::storage::dir::{files, state_dir};
use crate::storage::external;

/// The content of [`SCHEDULED_FILE`], which is never read. A job that deletes empty files would
/// otherwise exempt every backup from retention.
const SCHEDULED_TEXT: &[u8] = b"swarmd made this backup on its schedule, and will delete it.\n";

/// The number of intact backups that are kept even if a new one then does not fit. With two, one
/// damaged file still leaves a backup.
const INTACT_BACKUPS_MIN: usize = 2;

/// A lock that protects a partial backup from removal while it is being written.
pub(crate) struct PartialLock {
    _lock: File,
}

impl PartialLock {
    /// Creates the directory if needed and locks it. Fails if it is already locked.
    pub(crate) fn acquire(partial: &Path) -> Result<PartialLock, BackupError> {
        state_dir::create_dir(partial)?;
        let file = File::open(partial).map_err(BackupError::io("open", partial))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|error| BackupError::io("lock", partial)(error.into()))?;
        Ok(PartialLock { _lock: file })
    }

    /// Returns true if the directory is known to be locked.
    fn is_locked(partial: &Path) -> bool {
        state_dir::wait_until_unlocked(partial);
        let lock = |file: File| flock(&file, FlockOperation::NonBlockingLockExclusive);
        File::open(partial).is_ok_and(|file| lock(file) == Err(rustix::io::Errno::WOULDBLOCK))
    }
}

/// Removes a node's partial backups that have no [`PartialLock`], and returns their paths.
pub(crate) fn remove_partials(
    directory: &Path,
    node_id: &str,
) -> Result<Vec<PathBuf>, BackupError> {
    let to_remove = list(directory)?
        .into_iter()
        .filter(|backup| backup.name.partial && backup.name.node_id == node_id)
        .filter(|backup| !PartialLock::is_locked(&backup.path));
    remove(directory, to_remove.map(|backup| backup.path).collect())
}

/// Durably marks a partial backup as scheduled. If it got its name first, a kill in between would
/// leave a backup that looks like an operator's, and never expires.
pub(crate) fn mark_scheduled(partial: &Path) -> Result<(), BackupError> {
    let mark = partial.join(SCHEDULED_FILE);
    external::file::write_synced(&mark, SCHEDULED_TEXT, state_dir::FILE_MODE)
        .map_err(BackupError::io("create", &mark))?;
    Ok(state_dir::sync_dir(partial)?)
}

/// Removes the node's oldest scheduled backups beyond the newest `keep`. Returns the removed paths.
/// A backup that an operator has made in the same directory, for example before an upgrade, stays
/// until the operator deletes it.
///
/// The first backup in each of the last `keep` intervals stays too. Otherwise a morning on which
/// seven nodes join, each followed by a backup, would displace the backups of the past week.
///
/// The backup `newest` must have been verified. It is always kept, even if a clock change makes it
/// look older. The backups `in_use` are left for a later call.
///
/// A backup that is known to be `damaged`, or whose manifest is unreadable, expires like any other,
/// but does not displace an intact one.
pub fn prune(
    directory: &Path,
    author: &Author,
    keep: usize,
    interval: Duration,
    newest: &Path,
    in_use: &[PathBuf],
    damaged: &[PathBuf],
) -> Result<Vec<PathBuf>, BackupError> {
    let mut backups = list_scheduled(directory, author)?;
    let is_intact =
        |backup: &&ListedBackup| backup.is_complete() && !damaged.contains(&backup.path);
    let intact = backups.iter().filter(is_intact).collect();

    let mut kept = select_kept(backups.iter().collect(), keep, interval, newest);
    kept.extend(select_kept(intact, keep, interval, newest));

    backups.retain(|backup| !kept.contains(&backup.path) && !in_use.contains(&backup.path));
    remove_finished(directory, backups)
}

/// Returns the paths of those `backups`, given oldest first, that the rules of [`prune`] keep.
fn select_kept(
    mut backups: Vec<&ListedBackup>,
    keep: usize,
    interval: Duration,
    newest: &Path,
) -> BTreeSet<PathBuf> {
    let interval_of = |backup: &ListedBackup| {
        backup.name.started_at.as_second().unsigned_abs() / interval.as_secs().max(1)
    };
    let current = backups.last().map_or(0, |backup| interval_of(backup));

    // Keep the newest `keep` backups, of which `newest` is one.
    let mut kept = BTreeSet::from([newest.to_owned()]);
    backups.retain(|backup| backup.path != newest);
    for backup in backups.iter().rev().take(keep.saturating_sub(1)) {
        kept.insert(backup.path.clone());
    }

    // Keep the first backup of each recent interval.
    let mut intervals = BTreeSet::new();
    for backup in backups {
        let is_first = intervals.insert(interval_of(backup));
        let is_recent = current.saturating_sub(interval_of(backup)) < keep as u64;
        if is_first && is_recent {
            kept.insert(backup.path.clone());
        }
    }
    kept
}

/// Frees `bytes` by removing the node's oldest scheduled backups, and returns their paths. The
/// caller must have verified the database that it is about to back up.
///
/// The newest two backups that pass verification stay, as do all later ones and those `in_use`.
/// Nothing is removed if the rest would not free enough.
pub(crate) fn prune_for_space(
    directory: &Path,
    author: &Author,
    bytes: u64,
    passphrase: Option<&Passphrase>,
    in_use: &[PathBuf],
    observe: Observer<'_>,
) -> Result<Vec<PathBuf>, BackupError> {
    // Work back from the newest backup until enough have passed verification. Only older ones
    // remain candidates.
    let mut candidates = list_scheduled(directory, author)?;
    let mut intact = 0;
    while intact < INTACT_BACKUPS_MIN
        && let Some(newest) = candidates.pop()
    {
        match Backup::open(&newest.path, passphrase).and_then(|backup| backup.verify(observe)) {
            Ok(()) => intact += 1,
            Err(BackupError::Cancelled) => return Err(BackupError::Cancelled),
            Err(error) => tracing::warn!(%error, "cannot verify an earlier backup"),
        }
    }
    candidates.retain(|backup| !in_use.contains(&backup.path));

    // Select the oldest until they free enough. Files that are shared through hard links free
    // nothing.
    let mut to_remove = Vec::new();
    let mut freed = 0;
    for backup in candidates {
        if freed >= bytes {
            break;
        }
        freed += unshared_bytes(&backup.path);
        to_remove.push(backup);
    }
    if freed < bytes {
        return Ok(Vec::new());
    }

    remove_finished(directory, to_remove)
}

/// Returns the disk space that removing `path` is sure to free. Backups before version 0.7 have
/// hard links, which are not counted.
fn unshared_bytes(path: &Path) -> u64 {
    let Ok(metadata) = path.symlink_metadata() else {
        return 0;
    };
    if metadata.is_dir() {
        let children = files::children(path).unwrap_or_default();
        children.iter().map(|child| unshared_bytes(child)).sum()
    } else if metadata.nlink() == 1 {
        metadata.len()
    } else {
        0
    }
}

/// Lists a node's finished scheduled backups, oldest first. Some may be damaged.
fn list_scheduled(directory: &Path, author: &Author) -> Result<Vec<ListedBackup>, BackupError> {
    let mut backups = list(directory)?;
    backups.retain(|backup| backup.is_scheduled && author.has_written(backup));
    Ok(backups)
}

/// Removes backups such that a crash cannot leave a half-deleted one that looks complete.
pub(crate) fn remove_finished(
    directory: &Path,
    backups: Vec<ListedBackup>,
) -> Result<Vec<PathBuf>, BackupError> {
    // Mark them all as partial before any file is deleted.
    let mut renamed = Vec::new();
    for backup in &backups {
        let partial = directory.join(backup.name.partial().to_string());
        fs::rename(&backup.path, &partial).map_err(BackupError::io("remove", &backup.path))?;
        renamed.push(partial);
    }

    remove(directory, renamed)?;
    Ok(backups.into_iter().map(|backup| backup.path).collect())
}

fn remove(directory: &Path, to_remove: Vec<PathBuf>) -> Result<Vec<PathBuf>, BackupError> {
    for path in &to_remove {
        crate::runtime::Progress::report();
        files::remove_directory(path).map_err(BackupError::io("remove", path))?;
    }
    if !to_remove.is_empty() {
        files::sync_directory(directory).map_err(BackupError::io("sync", directory))?;
    }
    Ok(to_remove)
}
