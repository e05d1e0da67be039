//! The files that exist while a plan runs.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::storage::dir::files::remove_directory;
use crate::storage::dir::state_dir::StateDir;

/// The two directories of a plan. Their names are fixed, so that a manager finds them after a crash.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct PlanFiles {
    /// `raft/plan` in the state directory.
    dir: PathBuf,
    /// Holds the socket of the copy's Docker API. It is beside the control socket, because the
    /// members of the control group cannot enter the state directory.
    pub socket_dir: PathBuf,
}

impl PlanFiles {
    pub(super) fn new(state_dir: &StateDir, control_socket: &Path) -> PlanFiles {
        PlanFiles {
            dir: state_dir.raft().join("plan"),
            socket_dir: control_socket.with_added_extension("plan"),
        }
    }

    /// Returns the directory of the checkpoint. RocksDB builds it under another name beside it.
    pub(crate) fn database(&self) -> PathBuf {
        self.dir.join("tables")
    }

    /// Creates both directories. Fails if one exists, since another user may have put it there.
    pub(super) fn create(&self) -> io::Result<()> {
        for dir in [&self.dir, &self.socket_dir] {
            let created = DirBuilder::new().mode(0o700).create(dir);
            created.map_err(|error| {
                let message = format!("cannot create {}: {error}", dir.display());
                io::Error::new(error.kind(), message)
            })?;
        }

        // The mode of the socket itself decides who may connect.
        fs::set_permissions(&self.socket_dir, Permissions::from_mode(0o711))
    }

    /// Removes both directories, if they exist.
    pub(crate) fn remove(&self) {
        for dir in [&self.socket_dir, &self.dir] {
            if let Err(error) = remove_directory(dir) {
                tracing::warn!(%error, path = %dir.display(), "cannot remove the files of a plan");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_private_and_no_existing_directory_is_used() {
        let temp = tempfile::tempdir().unwrap();
        let state_dir = StateDir::open(temp.path()).unwrap();
        fs::create_dir_all(state_dir.raft()).unwrap();
        let files = PlanFiles::new(&state_dir, &temp.path().join("control.sock"));

        fs::create_dir(&files.socket_dir).unwrap();
        assert_eq!(
            files.create().unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
        files.remove();
        assert!(!files.dir.exists() && !files.socket_dir.exists());

        files.create().unwrap();
        let mode = |dir: &Path| dir.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&files.dir), 0o700);
        assert_eq!(mode(&files.socket_dir), 0o711);
    }
}
