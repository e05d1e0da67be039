//! The recognition of stores that were created, but never given an entry.
//!
//! A start creates its stores before it knows whether it may proceed, so a refused or interrupted
//! start leaves empty ones behind. Damaged stores can look empty too: a log may open as a shorter
//! one, and a database at an earlier entry. So every part must agree that it has nothing.

use std::io;
use std::path::{Path, PathBuf};

use super::{RaftStoreOptions, ReadOnlyStores, scan_log};
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::{Db, DbOptions};
use crate::storage::dir::files::children;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::log::WatermarkFile;
use crate::storage::snapshot::is_incoming;

/// Returns whether the watermark, the log and the databases of `dir` are all absent or empty.
/// Returns false if that is uncertain for any reason, such as damage, a wrong key or an I/O error.
pub(crate) fn holds_no_entry(dir: &StateDir, ring: &DekRing) -> bool {
    let databases_are_empty = || -> io::Result<bool> {
        let mut paths = list(&dir.raft_db())?;
        paths.retain(|path| !is_incoming(path));
        Ok(paths.iter().all(|path| is_empty_database(path, ring)))
    };
    is_empty_watermark(dir) && is_empty_log(dir, ring) && databases_are_empty().unwrap_or(false)
}

/// Lists a directory, which may be absent. Unlike [`children`], fails if that cannot be told.
fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    directory.try_exists()?;
    children(directory)
}

fn is_empty_watermark(dir: &StateDir) -> bool {
    let path = dir.raft_watermark();
    matches!(path.try_exists(), Ok(false))
        || WatermarkFile::read(&path).is_ok_and(|watermark| watermark.last.index == 0)
}

fn is_empty_log(dir: &StateDir, ring: &DekRing) -> bool {
    if list(&dir.raft_log()).is_ok_and(|files| files.is_empty()) {
        return true;
    }

    let is_readable = scan_log(dir, /* applied */ 0).is_ok_and(|scan| scan.corruption.is_none());
    let stores = ReadOnlyStores::open(dir, ring, &RaftStoreOptions::default());
    is_readable && stores.is_ok_and(|it| it.log.is_ok_and(|log| log.last_index() == 0))
}

/// Returns whether `path`, an entry of `raft/db`, has no applied entry.
fn is_empty_database(path: &Path, ring: &DekRing) -> bool {
    if path.is_file() {
        return true;
    }
    if let Ok(db) = Db::probe(path, ring, &DbOptions::default()) {
        return db.applied.index == 0;
    }

    // A database whose creation was interrupted does not open. Unlike a damaged one, it has no
    // table, and nothing in its write-ahead log.
    let may_hold_rows = |file: &Path| {
        let is_data = file
            .extension()
            .is_some_and(|it| it == "sst" || it == "log");
        is_data && !file.metadata().is_ok_and(|metadata| metadata.len() == 0)
    };
    list(path).is_ok_and(|files| !files.iter().any(|file| may_hold_rows(file)))
}
