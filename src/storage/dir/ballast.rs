//! A file that holds disk space for a start on a full disk.
//!
//! RocksDB and the raft log need free space to open. A manager that cannot start cannot delete
//! objects either, so it gives up this file instead, and creates it again once there is room.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate};

use super::state_dir::{self, StateDir, StateDirError};
use crate::storage::failure::FailureKind;

/// The name of the file in `raft/`.
pub(in crate::storage) const FILE_NAME: &str = "BALLAST";
/// Room for the database's WAL, which is flushed when it opens, and for the new files.
const BYTES: u64 = 32 << 20;
/// The free space that is needed to create the file, so that it does not itself stop writes.
pub(crate) const ROOM_BYTES: u64 = BYTES + (128 << 20);

fn path(state_dir: &Path) -> PathBuf {
    state_dir.join("raft").join(FILE_NAME)
}

/// Creates the file if there is room. The manager works without it, so a failure is only logged.
pub(crate) fn reserve(dir: &Path) {
    let path = path(dir);
    let exists = path.metadata().is_ok_and(|file| file.len() == BYTES);
    if exists || state_dir::free_bytes(dir).unwrap_or(0) < ROOM_BYTES {
        return;
    }
    let allocate = |file| Ok(fallocate(file, FallocateFlags::empty(), 0, BYTES)?);
    if let Err(error) = File::create(&path).and_then(allocate) {
        tracing::warn!(path = %path.display(), %error, "cannot reserve disk space");
        // A failed allocation may keep the blocks that it got, which are the last of a quota.
        let _ = fs::remove_file(&path);
    }
}

/// Fails unless `needed` bytes are free, even after giving up the file. RocksDB and raft-engine
/// write while they open, and may abort the process if the disk is full at that point.
pub(crate) fn require_space(dir: &StateDir, needed: u64) -> Result<(), StateDirError> {
    if lacks_space(dir, needed) && release(dir) {
        tracing::warn!("disk is full; using the space that was held for this start");
    }
    check_space(dir.path(), needed)
}

/// Fails unless `needed` bytes can be written to `dir`.
fn check_space(dir: &Path, needed: u64) -> Result<(), StateDirError> {
    state_dir::require_free(dir, needed)?;

    // Only an allocation reveals the quota of a user. The file has no name, so a crash leaves
    // nothing behind. A file system that supports neither call is taken to have room.
    let allocated = rustix::fs::open(
        dir,
        OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC,
        Mode::WUSR,
    )
    .and_then(|file| {
        let result = fallocate(&file, FallocateFlags::empty(), 0, needed);
        // XFS frees the blocks of a closed file only in the background.
        let _ = rustix::fs::ftruncate(&file, 0);
        result
    });
    match allocated.map_err(|errno| StateDirError::io("write to", dir, errno.into())) {
        Err(error) if error.kind() == FailureKind::NoSpace => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether the disk is known to be too full for `needed` more bytes.
pub(crate) fn lacks_space(dir: &StateDir, needed: u64) -> bool {
    check_space(dir.path(), needed).is_err_and(|error| error.kind() == FailureKind::NoSpace)
}

/// Returns the disk space that removing the file would free.
pub(crate) fn held_bytes(dir: &StateDir) -> u64 {
    path(dir.path()).metadata().map_or(0, |file| file.len())
}

/// Removes the file, and returns whether there was one.
pub(super) fn release(dir: &StateDir) -> bool {
    fs::remove_file(path(dir.path())).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_given_up_only_if_space_is_short() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        state_dir::create_dir(&dir.raft()).unwrap();

        // An interrupted allocation is completed.
        fs::write(path(dir.path()), "short").unwrap();
        reserve(dir.path());
        require_space(&dir, 1).unwrap();
        assert_eq!(held_bytes(&dir), BYTES);

        let error = require_space(&dir, 1 << 62).unwrap_err();
        assert_eq!(error.kind(), FailureKind::NoSpace);
        assert_eq!(held_bytes(&dir), 0);
    }
}
