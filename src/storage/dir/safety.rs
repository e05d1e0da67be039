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
    /// The node has yet to finish a join, and must not create a cluster. The value is a
    /// [`PendingJoin`].
    JoinPending,
    /// `--backup-command` has yet to succeed. The text is the path of the backup.
    BackupCommand,
    /// The directories that backups were written to, one per line.
    BackupDirectories,
    /// Those of the directories that were the `backup-dir`, one per line.
    OwnBackupDirectories,
    /// The swarm directory of the paired Engine, which holds a copy of the newest backup.
    BackupMirror,
    /// Backups may still need unlock keys that the state no longer does. The text is those keys,
    /// sealed.
    EarlierUnlockKeys,
    /// The state comes from an encrypted backup, and no passphrase has been configured since. The
    /// manager makes no unencrypted backup meanwhile.
    SealBackups,
    /// The manager has learned that a forced recovery left it behind, and stays out of elections.
    /// The text is the record of that fence.
    Fence,
    /// The raft data is older than the nodes, and the cluster must be paused before it serves them.
    /// The value is a [`PendingPause`].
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
    pub(crate) fn set(self, dir: &StateDir, text: &str) -> Result<(), StateDirError> {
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
            Marker::OwnBackupDirectories => "own-backup-directories",
            Marker::BackupMirror => "backup-mirror",
            Marker::EarlierUnlockKeys => "earlier-unlock-keys",
            Marker::SealBackups => "seal-backups",
            Marker::Fence => "fence",
            Marker::PausePending => "pause-pending",
        })
    }
}

/// The value of [`Marker::JoinPending`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PendingJoin {
    /// The manager to join through, as `HOST:PORT`, if `swarm-db rejoin` was given one.
    pub addr: Option<String>,
}

impl PendingJoin {
    /// Returns the value, or `None` if the marker is not set.
    pub(crate) fn read(dir: &StateDir) -> Result<Option<PendingJoin>, StateDirError> {
        let text = Marker::JoinPending.read(dir)?;
        Ok(text.map(|text| PendingJoin {
            addr: (!text.is_empty()).then_some(text),
        }))
    }

    /// Durably sets the marker to this value.
    pub(crate) fn write(&self, dir: &StateDir) -> Result<(), StateDirError> {
        Marker::JoinPending.set(dir, self.addr.as_deref().unwrap_or_default())
    }
}

/// The value of [`Marker::PausePending`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PendingPause {
    /// The Unix time of the backup, if `swarmd` has taken it from Docker's swarm directory by
    /// itself. The operator may have a newer backup, so only the operator ends such a pause.
    pub archive_unix_s: Option<i64>,
}

impl PendingPause {
    /// Returns the value, or `None` if the marker is not set. A marker without a valid time still
    /// pauses the cluster.
    pub(crate) fn read(dir: &StateDir) -> Result<Option<PendingPause>, StateDirError> {
        let text = Marker::PausePending.read(dir)?;
        Ok(text.map(|text| PendingPause {
            archive_unix_s: text.parse().ok(),
        }))
    }

    /// Durably sets the marker to this value.
    pub fn write(&self, dir: &StateDir) -> Result<(), StateDirError> {
        let text = self.archive_unix_s.map(|time| time.to_string());
        Marker::PausePending.set(dir, &text.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Earlier versions read and write the same files.
    #[test]
    fn typed_markers_keep_their_text() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let file = |name: &str| fs::read_to_string(dir.safety().join(name)).unwrap();
        assert_eq!(PendingJoin::read(&dir).unwrap(), None);
        assert_eq!(PendingPause::read(&dir).unwrap(), None);

        for (addr, text) in [(None, ""), (Some("m2:2377".to_owned()), "m2:2377")] {
            let join = PendingJoin { addr };
            join.write(&dir).unwrap();
            assert_eq!(file("join-pending"), text);
            assert_eq!(PendingJoin::read(&dir).unwrap(), Some(join));
        }

        for (archive_unix_s, text) in [(None, ""), (Some(1_700_000_000), "1700000000")] {
            let pause = PendingPause { archive_unix_s };
            pause.write(&dir).unwrap();
            assert_eq!(file("pause-pending"), text);
            assert_eq!(PendingPause::read(&dir).unwrap(), Some(pause));
        }

        Marker::PausePending.set(&dir, "garbled").unwrap();
        assert!(PendingPause::read(&dir).unwrap().is_some());
    }
}
