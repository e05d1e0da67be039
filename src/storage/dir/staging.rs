//! All-or-nothing creation of a state directory, for a restore or an import.
//!
//! The target may be a mount point, so the state is built in a hidden directory inside it and then
//! moved up one level. If that directory is left behind, a node refuses to start and the next
//! attempt starts over.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::files;
use super::state_dir::{self, StateDir, StateDirError};

/// The top-level files and directories that are moved into place.
const ENTRY_NAMES: [&str; 5] = ["certificates", "state.json", "node.json", "safety", "raft"];
/// The entries that a `swarmd` in no cluster may have. They stay in place.
const IGNORED_NAMES: [&str; 3] = ["LOCK", "node.sock", "quarantine"];

/// A state directory in the making. Dropping it before [`Staging::commit`] removes all that it has
/// written.
#[derive(Debug)]
#[must_use]
pub struct Staging {
    target: PathBuf,
    path: PathBuf,
    created_target: bool,
    _lock: File,
    /// Keeps a node from starting in the target.
    _state_dir: StateDir,
}

impl Staging {
    /// Checks that `target` holds no state, except that of an interrupted attempt in `target/name`.
    pub fn check(target: &Path, name: &str) -> Result<(), StateDirError> {
        if target.is_file() {
            return Err(StateDirError::unsuitable(
                target,
                "is not a directory".to_owned(),
            ));
        }

        let was_interrupted = target.join(name).exists();
        for entry in files::children(target).map_err(|error| StateDirError::read(target, error))? {
            let found = entry.file_name().unwrap_or_default().to_string_lossy();
            if IGNORED_NAMES.contains(&&*found) {
                continue;
            }
            if !(was_interrupted && (found == name || ENTRY_NAMES.contains(&&*found))) {
                return Err(StateDirError::NotEmpty {
                    path: target.display().to_string(),
                    entry: found.into_owned(),
                });
            }
        }
        Ok(())
    }

    /// Creates and locks `target`, and gives it an empty subdirectory `name`.
    pub fn begin(target: &Path, name: &str) -> Result<Staging, StateDirError> {
        let created_target = !target.exists();
        state_dir::create_dir(target)?;
        let mut staging = Staging::begin_in(StateDir::open_shared(target)?, name)?;
        staging.created_target = created_target;
        Ok(staging)
    }

    /// Like [`Staging::begin`], for a target whose lock the caller already holds.
    pub(crate) fn begin_in(dir: StateDir, name: &str) -> Result<Staging, StateDirError> {
        let path = dir.path().to_owned();
        let target = path.as_path();
        let io_error = |operation| move |error| StateDirError::io(operation, target, error);

        // Check under the lock, because a concurrent restore may have filled the target meanwhile.
        state_dir::wait_until_unlocked(target);
        let lock = File::open(target).map_err(io_error("open"))?;
        let in_use = "is being written by another restore or import";
        lock.try_lock()
            .map_err(|_| StateDirError::unsuitable(target, in_use.to_owned()))?;
        Staging::check(target, name)?;

        let staging = Staging {
            target: target.to_owned(),
            path: target.join(name),
            created_target: false,
            _lock: lock,
            _state_dir: dir,
        };
        staging.clear().map_err(io_error("clear"))?;
        state_dir::create_dir(&staging.path)?;
        Ok(staging)
    }

    /// Returns the directory to build the state in.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Durably moves the state into place.
    pub fn commit(self) -> Result<(), StateDirError> {
        let move_up = || {
            for name in ENTRY_NAMES {
                files::if_exists(fs::rename(self.path.join(name), self.target.join(name)))?;
            }
            files::sync_directory(&self.target)?;
            files::remove_directory(&self.path)?;
            files::sync_directory(&self.target)
        };
        move_up().map_err(|error| StateDirError::io("write", &self.target, error))
    }

    /// Removes an unfinished attempt. The staging directory goes last, because its presence marks
    /// the other entries as unfinished.
    fn clear(&self) -> io::Result<()> {
        if !self.path.exists() {
            return Ok(());
        }
        for path in ENTRY_NAMES.map(|name| self.target.join(name)) {
            if path.is_file() {
                fs::remove_file(&path)?;
            }
            files::remove_directory(&path)?;
        }
        files::remove_directory(&self.path)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if self.clear().is_ok() && self.created_target {
            // This fails after a commit, because the directory is not empty.
            let _ = fs::remove_dir(&self.target);
        }
    }
}
