//! Durable records of used one-shot flags.
//!
//! A recovery flag that stays in a unit file must not act twice. Each used flag is an empty file
//! in `safety/`. That directory is outside `raft/`, so it survives demotion and rejoin. Only a
//! start without the flag removes the record.

use std::path::PathBuf;
use std::{fmt, fs, io};

use super::state_dir::{self, FILE_MODE, StateDir, StateDirError};

/// A `swarmd` flag that can discard data and therefore acts only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OneShotFlag {
    /// `--force-new-cluster`.
    ForceNewCluster,
    /// `--rejoin`.
    Rejoin,
    /// `--accept-log-loss`.
    AcceptLogLoss,
}

impl OneShotFlag {
    /// Returns whether the flag has acted and has been given at every start since.
    pub fn is_used(self, dir: &StateDir) -> Result<bool, StateDirError> {
        let path = self.path(dir);
        path.try_exists()
            .map_err(|error| StateDirError::read(&path, error))
    }

    /// Durably records that the flag has acted.
    pub fn mark_used(self, dir: &StateDir) -> Result<(), StateDirError> {
        state_dir::create_dir(&dir.safety())?;
        state_dir::write_atomic(&self.path(dir), b"", FILE_MODE)
    }

    /// Lets the flag act again.
    pub fn rearm(self, dir: &StateDir) -> Result<(), StateDirError> {
        let path = self.path(dir);
        match fs::remove_file(&path) {
            Ok(()) => state_dir::sync_dir(&dir.safety()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(StateDirError::io("remove", &path, error)),
        }
    }

    fn name(self) -> &'static str {
        match self {
            OneShotFlag::ForceNewCluster => "force-new-cluster",
            OneShotFlag::Rejoin => "rejoin",
            OneShotFlag::AcceptLogLoss => "accept-log-loss",
        }
    }

    fn path(self, dir: &StateDir) -> PathBuf {
        dir.safety().join(self.name())
    }
}

impl fmt::Display for OneShotFlag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{}", self.name())
    }
}
