//! The markers in `safety/`. They are outside `raft/`, so that they outlive the raft data.

use std::fs;
use std::path::PathBuf;

use super::files::if_exists;
use super::state_dir::{self, FILE_MODE, StateDir, StateDirError};

/// A small file that records a fact about a node across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Marker {
    /// The manager has aborted on a failed apply. The next start first verifies the database.
    Aborted,
    /// `--force-new-cluster` has been dealt with, and was given at every start since. The flag is
    /// ignored, because it may have been left in a unit file.
    ForceFlagUsed,
    /// The node has yet to finish a join, and must not create a cluster. The text is the address
    /// that `swarm-db rejoin` was given, if any.
    JoinPending,
    /// `--backup-command` has yet to succeed. The text is the path of the backup.
    BackupCommand,
    /// The directories that backups were written to, one per line.
    BackupDirectories,
    /// The swarm directory of the paired Engine, which holds a copy of the newest backup.
    BackupMirror,
    /// The state comes from an encrypted backup, and no passphrase has been configured since. The
    /// manager makes no unencrypted backup meanwhile.
    SealBackups,
    /// The manager has learned that a forced recovery left it behind, and stays out of elections.
    /// The text is the record of that fence.
    Fence,
    /// The raft data is older than the nodes, and the cluster must be paused before it serves them.
    /// If `swarmd` has chosen the backup by itself, the text is the Unix time of that backup.
    PausePending,
}

impl Marker {
    /// Returns the marker's text, or `None` if it is not set.
    pub(crate) fn read(self, dir: &StateDir) -> Result<Option<String>, StateDirError> {
        let path = self.path(dir);
        if_exists(fs::read_to_string(&path)).map_err(|error| StateDirError::read(&path, error))
    }

    pub(crate) fn is_set(self, dir: &StateDir) -> Result<bool, StateDirError> {
        Ok(self.read(dir)?.is_some())
    }

    /// Durably sets the marker.
    pub fn set(self, dir: &StateDir, text: &str) -> Result<(), StateDirError> {
        state_dir::create_dir(&dir.safety())?;
        state_dir::write_atomic(&self.path(dir), text.as_bytes(), FILE_MODE)
    }

    /// Durably removes the marker, if it is set. Works on a full disk.
    pub(crate) fn clear(self, dir: &StateDir) -> Result<(), StateDirError> {
        let path = self.path(dir);
        if !path.exists() {
            return Ok(());
        }
        fs::remove_file(&path).map_err(|error| StateDirError::io("remove", &path, error))?;
        state_dir::sync_dir(&dir.safety())
    }

    pub(crate) fn path(self, dir: &StateDir) -> PathBuf {
        dir.safety().join(match self {
            Marker::Aborted => "aborted",
            Marker::ForceFlagUsed => "force-new-cluster",
            Marker::JoinPending => "join-pending",
            Marker::BackupCommand => "backup-command",
            Marker::BackupDirectories => "backup-directories",
            Marker::BackupMirror => "backup-mirror",
            Marker::SealBackups => "seal-backups",
            Marker::Fence => "fence",
            Marker::PausePending => "pause-pending",
        })
    }
}
