//! Safety state: the one-shot flags that a manager has used, and the epochs that it has left.
//!
//! It is stored in `safety/`, outside `raft/`, so that it survives the loss of the raft data.
//!
//! A *one-shot flag* can discard data and may be left in a systemd unit file, so it acts once and
//! is then ignored until an operator *rearms* it. An *epoch* identifies one raft history of a
//! cluster; `--force-new-cluster` starts a new one.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

use super::state_dir::{self, FILE_MODE, StateDir, StateDirError};

/// The file that holds the [`EpochHistory`].
const EPOCHS_FILE: &str = "epochs.json";
/// The number of most recent epochs that the history keeps.
const EPOCHS_MAX: usize = 16;

/// A `swarmd` flag that can discard data and therefore acts only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum OneShotFlag {
    /// `--force-new-cluster`.
    ForceNewCluster,
    /// `--rejoin`.
    Rejoin,
    /// `--accept-log-loss`.
    AcceptLogLoss,
}

/// The state of a [`OneShotFlag`]. No sequence of starts leads back to `Armed`, so a flag that
/// stays in a unit file never acts twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlagState {
    /// The flag acts when it is given.
    Armed,
    /// The flag has acted and was given at every start since. It is ignored.
    Used,
    /// The flag has acted and was omitted from a later start, or [`OneShotFlag::disarm`] was
    /// called. A start with the flag is refused, because a deliberate second use looks the same as
    /// an old unit file.
    Withdrawn,
}

impl FlagState {
    /// Returns the state after a start without the flag.
    pub(crate) fn after_omission(self) -> FlagState {
        match self {
            FlagState::Armed => FlagState::Armed,
            FlagState::Used | FlagState::Withdrawn => FlagState::Withdrawn,
        }
    }
}

impl OneShotFlag {
    /// Reads the state, which is encoded in the name of an empty file.
    pub(crate) fn state(self, dir: &StateDir) -> Result<FlagState, StateDirError> {
        let exists = |path: PathBuf| {
            path.try_exists()
                .map_err(|error| StateDirError::read(&path, error))
        };
        Ok(if exists(self.used_path(dir))? {
            FlagState::Used
        } else if exists(self.withdrawn_path(dir))? {
            FlagState::Withdrawn
        } else {
            FlagState::Armed
        })
    }

    /// Returns whether the flag has acted or was withdrawn since it was last armed.
    pub(crate) fn is_disarmed(self, dir: &StateDir) -> Result<bool, StateDirError> {
        Ok(self.state(dir)? != FlagState::Armed)
    }

    /// Durably records that the flag has acted.
    pub(crate) fn mark_used(self, dir: &StateDir) -> Result<(), StateDirError> {
        write(dir, &self.used_path(dir), b"")
    }

    /// Durably records a start without the flag. Only renames a file, so it works on a full disk.
    pub(crate) fn mark_omitted(self, dir: &StateDir) -> Result<(), StateDirError> {
        let state = self.state(dir)?;
        if state.after_omission() == state {
            return Ok(());
        }
        let path = self.used_path(dir);
        fs::rename(&path, self.withdrawn_path(dir))
            .map_err(|error| StateDirError::io("rename", &path, error))?;
        state_dir::sync_dir(&dir.safety())
    }

    /// Durably disarms a flag that has not acted.
    pub(crate) fn disarm(self, dir: &StateDir) -> Result<(), StateDirError> {
        write(dir, &self.withdrawn_path(dir), b"")
    }

    /// Lets the flag act once more. Only an operator's explicit command may cause this.
    pub fn rearm(self, dir: &StateDir) -> Result<(), StateDirError> {
        remove(dir, &self.withdrawn_path(dir))?;
        remove(dir, &self.used_path(dir))
    }

    /// Returns the command line that rearms the flag in the state directory `dir`.
    pub fn rearm_command(self, dir: &Path) -> String {
        format!("swarm-db rearm {} {}", dir.display(), self.name())
    }

    /// Returns the flag without its dashes, which is also the name of its file in `safety/`.
    fn name(self) -> &'static str {
        self.into()
    }

    fn withdrawn_path(self, dir: &StateDir) -> PathBuf {
        self.used_path(dir).with_extension("withdrawn")
    }

    fn used_path(self, dir: &StateDir) -> PathBuf {
        dir.safety().join(self.name())
    }
}

impl fmt::Display for OneShotFlag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{}", self.name())
    }
}

/// The recovery epochs that a manager has been a member of. The manager returns to an earlier epoch
/// only on an operator's command, however often a rejoin is interrupted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochHistory {
    /// Distinct epoch IDs, with the current one last.
    epochs: Vec<u64>,
    /// The address through which the manager last joined.
    join_addr: Option<String>,
    /// The raft ID under which the manager last ran. It must not be used with another raft log.
    last_raft_id: Option<u64>,
}

impl EpochHistory {
    /// Reads the history. A malformed file counts as empty, so that it cannot prevent a start.
    pub fn load(dir: &StateDir) -> Result<EpochHistory, StateDirError> {
        let path = dir.safety().join(EPOCHS_FILE);
        match fs::read(&path) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).unwrap_or_else(|error| {
                tracing::warn!(path = %path.display(), %error, "ignoring malformed epoch history");
                EpochHistory::default()
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(EpochHistory::default()),
            Err(error) => Err(StateDirError::read(&path, error)),
        }
    }

    /// Durably makes `epoch` the current one, and returns the new history.
    pub(crate) fn record_epoch(
        dir: &StateDir,
        epoch: u64,
        join_addr: Option<&str>,
    ) -> Result<EpochHistory, StateDirError> {
        EpochHistory::update(dir, |history| history.enter(epoch, join_addr))
    }

    /// Durably records that the manager runs in `epoch` as `raft_id`, and returns the new history.
    pub(crate) fn record_start(
        dir: &StateDir,
        epoch: u64,
        raft_id: u64,
    ) -> Result<EpochHistory, StateDirError> {
        EpochHistory::update(dir, |history| {
            history.enter(epoch, None);
            history.last_raft_id = Some(raft_id);
        })
    }

    fn update(
        dir: &StateDir,
        change: impl FnOnce(&mut EpochHistory),
    ) -> Result<EpochHistory, StateDirError> {
        let stored = EpochHistory::load(dir)?;
        let mut history = stored.clone();
        change(&mut history);
        if history != stored {
            let path = dir.safety().join(EPOCHS_FILE);
            let bytes = serde_json::to_vec(&history)
                .map_err(|error| StateDirError::io("write", &path, error.into()))?;
            write(dir, &path, &bytes)?;
        }
        Ok(history)
    }

    /// Erases the history of a node that is no longer a manager, so that it can be promoted in any
    /// epoch.
    pub(crate) fn erase(dir: &StateDir) -> Result<(), StateDirError> {
        remove(dir, &dir.safety().join(EPOCHS_FILE))
    }

    /// Makes `epoch` the current one.
    pub(crate) fn enter(&mut self, epoch: u64, join_addr: Option<&str>) {
        self.epochs.retain(|id| *id != epoch);
        self.epochs.push(epoch);
        self.epochs
            .drain(..self.epochs.len().saturating_sub(EPOCHS_MAX));
        if let Some(addr) = join_addr {
            self.join_addr = Some(addr.to_owned());
        }
    }

    pub(crate) fn current(&self) -> Option<u64> {
        self.epochs.last().copied()
    }

    /// Returns whether the manager has left `epoch` for another one.
    pub(crate) fn has_left(&self, epoch: u64) -> bool {
        self.epochs.contains(&epoch) && self.current() != Some(epoch)
    }

    pub(crate) fn last_raft_id(&self) -> Option<u64> {
        self.last_raft_id
    }

    pub(crate) fn join_addr(&self) -> Option<&String> {
        self.join_addr.as_ref()
    }
}

/// Durably writes a file in `safety/`.
fn write(dir: &StateDir, path: &Path, content: &[u8]) -> Result<(), StateDirError> {
    state_dir::create_dir(&dir.safety())?;
    state_dir::write_atomic(path, content, FILE_MODE)
}

/// Durably removes a file in `safety/`, if it exists.
fn remove(dir: &StateDir, path: &Path) -> Result<(), StateDirError> {
    if !path.exists() {
        return Ok(());
    }
    fs::remove_file(path).map_err(|error| StateDirError::io("remove", path, error))?;
    state_dir::sync_dir(&dir.safety())
}
