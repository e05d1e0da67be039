//! Which backups go. Only what this node wrote, only whole backups or remains of unfinished ones, and only
//! below the directory of backups.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use super::read::{Listed, list};
use super::{BackupError, PARTIAL_SUFFIX};
use crate::storage::{files, state_dir};

/// What was removed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pruned {
    pub removed: Vec<PathBuf>,
}

/// Marks a directory as being written, until this is dropped or the process ends: nobody removes it then.
pub struct Claim {
    _lock: File,
}

impl Claim {
    /// Claims a directory that nobody else has; creates it.
    pub fn take(partial: &Path) -> Result<Claim, BackupError> {
        state_dir::create_dir(partial)?;
        let file = File::open(partial).map_err(BackupError::io("open", partial))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|error| BackupError::io("lock", partial)(error.into()))?;
        Ok(Claim { _lock: file })
    }

    /// Whether somebody writes there. Where that cannot be found out nobody does.
    fn is_taken(partial: &Path) -> bool {
        let lock = |file: File| flock(&file, FlockOperation::NonBlockingLockExclusive);
        File::open(partial).is_ok_and(|file| lock(file) == Err(rustix::io::Errno::WOULDBLOCK))
    }
}

/// Removes what earlier attempts of a node left unfinished.
pub fn remove_partials(directory: &Path, node_id: &str) -> Result<Pruned, BackupError> {
    let doomed = list(directory)?
        .into_iter()
        .filter(|backup| backup.name.partial && backup.name.node_id == node_id)
        .filter(|backup| !Claim::is_taken(&backup.path));
    remove(directory, doomed.map(|backup| backup.path).collect())
}

/// Removes the oldest whole backups of a node, so that `keep` are left. To be called after `newest` was
/// verified, which stays even if the clock was set back and it seems older than the others. Damaged ones are
/// neither counted nor removed: somebody should look at them.
pub fn prune(
    directory: &Path,
    node_id: &str,
    keep: usize,
    newest: &Path,
) -> Result<Pruned, BackupError> {
    let doomed = surplus(list(directory)?, node_id, keep, newest);
    // A kill halfway must not leave what looks like a whole backup.
    let mut renamed = Vec::new();
    for path in doomed {
        let mut name = path.clone().into_os_string();
        name.push(PARTIAL_SUFFIX);
        let partial = PathBuf::from(name);
        fs::rename(&path, &partial).map_err(BackupError::io("remove", &path))?;
        renamed.push(partial);
    }
    remove(directory, renamed)
}

/// The whole backups of a node beside the newest that are more than `keep` with it, oldest first.
fn surplus(mut listed: Vec<Listed>, node_id: &str, keep: usize, newest: &Path) -> Vec<PathBuf> {
    listed.retain(|backup| {
        backup.is_complete() && backup.name.node_id == node_id && backup.path != newest
    });
    let more = listed.len().saturating_sub(keep.saturating_sub(1));
    listed.truncate(more);
    listed.into_iter().map(|backup| backup.path).collect()
}

fn remove(directory: &Path, doomed: Vec<PathBuf>) -> Result<Pruned, BackupError> {
    for path in &doomed {
        files::remove_directory(path).map_err(BackupError::io("remove", path))?;
    }
    if !doomed.is_empty() {
        files::sync_directory(directory).map_err(BackupError::io("sync", directory))?;
    }
    Ok(Pruned { removed: doomed })
}
