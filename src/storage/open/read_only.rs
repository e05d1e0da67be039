//! Read-only access to a node's raft data, even on a read-only mount.
//!
//! RocksDB has a read-only mode. raft-engine does not, so it opens a temporary directory of
//! symlinks to the log files, and [`Overlay`] keeps its writes in memory. The database and raft log
//! open independently: if one fails, the other can still be inspected.

use std::io;
use std::os::unix::fs::symlink;
use std::sync::Arc;

use tempfile::TempDir;

use super::validate::{OpenAction, validate};
use super::{
    OpenError, RaftStoreOptions, ValidationError, active_database, check_format,
    missing_database_error, read_disk_state, validation_error,
};
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::Db;
use crate::storage::dir::state_dir::{StateDir, StateDirError, is_backup};
use crate::storage::log::scan;
use crate::storage::log::{LogPosition, Overlay, RaftLog, Watermark};

/// The read-only database and log, and the predicted outcome of starting the node.
pub(crate) struct ReadOnlyStores {
    pub db: Result<Arc<Db>, OpenError>,
    pub log: Result<RaftLog<Overlay>, OpenError>,
    /// The last applied entry if the node would start, or the error if it would not.
    pub status: Result<LogPosition, OpenError>,
    /// Holds the symlinks to the raft log files.
    _scratch: TempDir,
}

impl ReadOnlyStores {
    /// Opens the raft data of a directory. If a node is using it, any part may fail spuriously.
    pub(crate) fn open(
        dir: &StateDir,
        ring: &DekRing,
        options: &RaftStoreOptions,
    ) -> Result<ReadOnlyStores, OpenError> {
        if !dir.raft().is_dir() {
            return Err(OpenError::Files(StateDirError::Missing {
                path: dir.raft().display().to_string(),
            }));
        }
        check_format(dir)?;

        // Open each part separately and keep its error, so that the intact parts can still be
        // inspected.
        let scratch = TempDir::with_prefix("swarm-db-")
            .map_err(|error| StateDirError::io("copy", &std::env::temp_dir(), error))?;
        let db = open_db(dir, ring, options);
        let (log, status) = match missing_log_reason(dir) {
            Some(reason) => {
                let status = match &db {
                    Ok(db) => db.applied().map_err(OpenError::Db),
                    Err(error) => Err(OpenError::Other(error.to_string())),
                };
                (Err(OpenError::Other(reason.into())), status)
            }
            None => {
                let applied = super::applied_position(db.as_ref().ok()).unwrap_or_default();
                // Read first, because a running node advances it beyond the log opened here.
                let watermark = super::read_watermark(dir);
                let mut log = open_log(dir, ring, options, &scratch, applied);
                let status = check_startup(dir, &db, &mut log, watermark, options, applied.index);
                (log, status)
            }
        };

        Ok(ReadOnlyStores {
            db,
            log,
            status,
            _scratch: scratch,
        })
    }
}

fn open_db(
    dir: &StateDir,
    ring: &DekRing,
    options: &RaftStoreOptions,
) -> Result<Arc<Db>, OpenError> {
    let path = active_database(dir)?.ok_or_else(|| missing_database_error(dir))?;
    Ok(Arc::new(Db::open_read_only(&path, ring, &options.db)?))
}

/// Opens the log through links in `scratch`, so that the original directory stays untouched.
fn open_log(
    dir: &StateDir,
    ring: &DekRing,
    options: &RaftStoreOptions,
    scratch: &TempDir,
    applied: LogPosition,
) -> Result<RaftLog<Overlay>, OpenError> {
    let links = scratch.path().join("log");
    let create_links = || -> io::Result<()> {
        std::fs::create_dir(&links)?;
        for file in scan::list_all(&dir.raft_log())? {
            let name = file.path.file_name().unwrap_or_default();
            symlink(&file.path, links.join(name))?;
        }

        for padding in scan::scan(&links, applied.index)?.paddings {
            // Startup would append an empty batch to this file (see `Padding`). Do so in a copy.
            let link = &padding.location.file;
            let content = std::fs::read(link)?;
            std::fs::remove_file(link)?;
            std::fs::write(link, content)?;
            padding.write_to(link)?;
        }
        Ok(())
    };
    create_links().map_err(|error| StateDirError::io("copy", &dir.raft_log(), error))?;

    let log = RaftLog::open_with(dir, &links, Overlay, None, ring, &options.log, applied)?;
    Ok(log)
}

/// Explains why the directory has no raft log, if it is a backup.
pub(crate) fn missing_log_reason(dir: &StateDir) -> Option<&'static str> {
    is_backup(dir.path())
        .then_some("a backup, which has no log; use `swarm-db restore` to create a state directory")
}

/// Runs the startup checks and applies any resulting log reset in memory.
fn check_startup(
    dir: &StateDir,
    db: &Result<Arc<Db>, OpenError>,
    log: &mut Result<RaftLog<Overlay>, OpenError>,
    watermark: Result<Watermark, String>,
    options: &RaftStoreOptions,
    applied: u64,
) -> Result<LogPosition, OpenError> {
    if let Some(corruption) = super::scan_log(dir, applied)?.corruption {
        let rejection = ValidationError::Corruption(corruption);
        return Err(validation_error(dir, rejection));
    }

    let copy_error = |error: &OpenError| OpenError::Other(error.to_string());
    let log = log.as_mut().map_err(|error| copy_error(error))?;
    let db = db.as_ref().map_err(copy_error)?;
    db.check_batches()?;
    super::check_owner(dir, db, log, &watermark, options)?;

    let disk = read_disk_state(db, log, watermark)?;
    match validate(&disk) {
        OpenAction::Start { .. } => {}
        // A snapshot installation was interrupted, so the log's entries are obsolete.
        OpenAction::FinishInstall { at } => log.simulate_reset(at),
        OpenAction::Refuse(rejection) => return Err(validation_error(dir, rejection)),
    }

    // A start would apply the remaining entries, so they must be readable.
    log.verify(disk.applied.index + 1)
        .map_err(|(_, error)| OpenError::Log(error))?;
    Ok(disk.applied)
}
