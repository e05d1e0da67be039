//! All-or-nothing creation of an imported state directory.
//!
//! The target may be a mount point, so the state is built in `.importing` inside it and then moved
//! up one level. If `.importing` is left behind, a node refuses to start and the next import
//! starts over.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use swarm_manager::storage::dir::{files, state_dir};

const STAGING_DIR: &str = ".importing";
/// The top-level files and directories that an import creates.
const ENTRY_NAMES: [&str; 4] = ["certificates", "state.json", "node.json", "raft"];

/// An import in progress. Dropping it before [`Staging::commit`] removes all that it has written.
pub struct Staging {
    target: PathBuf,
    created_target: bool,
    _lock: File,
}

impl Staging {
    /// Checks that `target` is absent, empty or left by an interrupted import.
    pub fn check(target: &Path) -> anyhow::Result<()> {
        let entries = match fs::read_dir(target) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.with_context(|| format!("cannot list {}", target.display()))?,
        };
        let was_interrupted = target.join(STAGING_DIR).exists();
        for entry in entries {
            let name = entry?.file_name();
            let is_from_import =
                name == STAGING_DIR || ENTRY_NAMES.iter().any(|known| name == *known);
            ensure!(
                name == "lost+found" || (was_interrupted && is_from_import),
                "{} is not empty (it contains {}); move it away, or choose another directory",
                target.display(),
                name.display()
            );
        }
        Ok(())
    }

    /// Creates and locks `target`, and removes the remains of an interrupted import.
    pub fn begin(target: &Path) -> anyhow::Result<Staging> {
        let created_target = !target.exists();
        state_dir::create_dir(target)?;
        let lock =
            File::open(target).with_context(|| format!("cannot open {}", target.display()))?;
        lock.try_lock()
            .with_context(|| format!("another import is writing to {}", target.display()))?;
        Staging::check(target)?;
        let staging = Staging {
            target: target.to_owned(),
            created_target,
            _lock: lock,
        };
        staging
            .clear()
            .with_context(|| format!("cannot clear {}", target.display()))?;
        state_dir::create_dir(&staging.path())?;
        Ok(staging)
    }

    /// Returns the directory to build the state in.
    pub fn path(&self) -> PathBuf {
        self.target.join(STAGING_DIR)
    }

    /// Durably moves the state into place.
    pub fn commit(self) -> io::Result<()> {
        for name in ENTRY_NAMES
            .iter()
            .filter(|name| self.path().join(name).exists())
        {
            fs::rename(self.path().join(name), self.target.join(name))?;
        }
        files::sync_directory(&self.target)?;
        files::remove_directory(&self.path())?;
        files::sync_directory(&self.target)
    }

    /// Removes an unfinished import. `.importing` goes last: it marks the rest as unfinished.
    fn clear(&self) -> io::Result<()> {
        if !self.path().exists() {
            return Ok(());
        }
        for path in ENTRY_NAMES.map(|name| self.target.join(name)) {
            if path.is_file() {
                fs::remove_file(&path)?;
            }
            files::remove_directory(&path)?;
        }
        files::remove_directory(&self.path())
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
