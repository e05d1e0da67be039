//! Exclusive use of a database path within this process.
//!
//! After a node leaves a cluster and quickly joins again, readers may still hold the old database
//! although its directory has been moved or erased. RocksDB deletes obsolete files by path when it
//! closes, so a new database must not use that path until the old one has closed. RocksDB's own
//! lock does not help, because RocksDB touches the directory before it takes that lock.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

static LEASED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
static RELEASED: Condvar = Condvar::new();

/// A guard that reserves a path until it is dropped.
pub(super) struct PathLease(PathBuf);

impl PathLease {
    /// Waits for the path to be released and reserves it. Returns `None` on timeout, in which case
    /// RocksDB's lock rejects the open.
    pub(crate) fn acquire(path: &Path) -> Option<PathLease> {
        let mut leased = LEASED.lock();
        RELEASED.wait_while_for(&mut leased, |leased| leased.contains(path), RELEASE_TIMEOUT);
        leased
            .insert(path.to_owned())
            .then(|| PathLease(path.to_owned()))
    }
}

impl Drop for PathLease {
    fn drop(&mut self) {
        LEASED.lock().remove(&self.0);
        RELEASED.notify_all();
    }
}
