//! Backup retention. Other nodes' backups and unrelated files are never removed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use super::read::{ListedBackup, list};
use super::{BackupError, PARTIAL_SUFFIX};
use crate::storage::{files, state_dir};

/// The backups that were removed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    pub removed: Vec<PathBuf>,
}

/// A lock that protects a partial backup from removal while it is being written.
pub struct PartialLock {
    _lock: File,
}

impl PartialLock {
    /// Creates the directory if needed and locks it. Fails if it is already locked.
    pub fn acquire(partial: &Path) -> Result<PartialLock, BackupError> {
        state_dir::create_dir(partial)?;
        let file = File::open(partial).map_err(BackupError::io("open", partial))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|error| BackupError::io("lock", partial)(error.into()))?;
        Ok(PartialLock { _lock: file })
    }

    /// Returns true if the directory is known to be locked.
    fn is_locked(partial: &Path) -> bool {
        let lock = |file: File| flock(&file, FlockOperation::NonBlockingLockExclusive);
        File::open(partial).is_ok_and(|file| lock(file) == Err(rustix::io::Errno::WOULDBLOCK))
    }
}

/// Removes a node's abandoned partial backups.
pub fn remove_partials(directory: &Path, node_id: &str) -> Result<Pruned, BackupError> {
    let to_remove = list(directory)?
        .into_iter()
        .filter(|backup| backup.name.partial && backup.name.node_id == node_id)
        .filter(|backup| !PartialLock::is_locked(&backup.path));
    remove(directory, to_remove.map(|backup| backup.path).collect())
}

/// Removes a node's oldest complete backups until `keep` remain.
///
/// The backup `newest` must have been verified. It is always kept, even if a clock change makes it
/// look older. Corrupt backups are neither counted nor removed, so that an operator can examine
/// them.
pub fn prune(
    directory: &Path,
    node_id: &str,
    keep: usize,
    newest: &Path,
) -> Result<Pruned, BackupError> {
    let to_remove = select_for_removal(list(directory)?, node_id, keep, newest);
    // Rename first, so that a crash cannot leave a half-deleted backup that looks complete.
    let mut renamed = Vec::new();
    for path in to_remove {
        let mut name = path.clone().into_os_string();
        name.push(PARTIAL_SUFFIX);
        let partial = PathBuf::from(name);
        fs::rename(&path, &partial).map_err(BackupError::io("remove", &path))?;
        renamed.push(partial);
    }
    remove(directory, renamed)
}

/// Selects the backups to remove, oldest first. `newest` counts toward `keep`.
fn select_for_removal(
    mut listed: Vec<ListedBackup>,
    node_id: &str,
    keep: usize,
    newest: &Path,
) -> Vec<PathBuf> {
    listed.retain(|backup| {
        backup.is_complete() && backup.name.node_id == node_id && backup.path != newest
    });
    let excess = listed.len().saturating_sub(keep.saturating_sub(1));
    listed.truncate(excess);
    listed.into_iter().map(|backup| backup.path).collect()
}

fn remove(directory: &Path, to_remove: Vec<PathBuf>) -> Result<Pruned, BackupError> {
    for path in &to_remove {
        files::remove_directory(path).map_err(BackupError::io("remove", path))?;
    }
    if !to_remove.is_empty() {
        files::sync_directory(directory).map_err(BackupError::io("sync", directory))?;
    }
    Ok(Pruned { removed: to_remove })
}
