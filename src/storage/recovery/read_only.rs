//! Looks at the raft data of a stopped node without changing a byte.
//!
//! RocksDB is opened read-only, with its own messages in a temporary directory. The log engine has no
//! such mode; it works in a temporary directory of links, through a file system that keeps every change
//! in memory. Both work on a read-only mount. What one of them cannot open is an error of that part only:
//! the other is still there to be looked at.

use std::io;
use std::os::unix::fs::symlink;
use std::sync::Arc;

use tempfile::TempDir;

use super::validate::{RecoveryAction, judge};
use super::{
    EngineOptions, OpenError, ValidationError, active_database, read_format, refused, see,
};
use crate::storage::backup::BACKUP_FILE;
use crate::storage::backup::checkpoints::is_checkpoint;
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::{Applied, Db};
use crate::storage::log::scan::{self, Queue};
use crate::storage::log::{MarkFile, Overlay, RaftLog};
use crate::storage::state_dir::{StateDir, StateDirError};

/// What could be opened, and what a start of the node would say.
pub struct ReadOnlyEngines {
    pub db: Result<Arc<Db>, OpenError>,
    pub log: Result<RaftLog<Overlay>, OpenError>,
    /// The last applied entry if the node would start, else why it would not.
    pub verdict: Result<Applied, OpenError>,
    /// Holds links and messages of the engines while they are open.
    _scratch: TempDir,
}

impl ReadOnlyEngines {
    /// Opens the raft data of a directory that no node is using.
    pub fn open(
        dir: &StateDir,
        ring: &DekRing,
        options: &EngineOptions,
    ) -> Result<ReadOnlyEngines, OpenError> {
        if !dir.raft().is_dir() {
            return Err(OpenError::Files(StateDirError::Missing {
                path: dir.raft().display().to_string(),
            }));
        }
        read_format(dir)?;
        let scratch = tempfile::Builder::new()
            .prefix("swarm-db-")
            .tempdir()
            .map_err(|error| StateDirError::copy(&std::env::temp_dir(), error))?;
        let db = open_db(dir, ring, options, &scratch);
        let (log, verdict) = match without_log(dir) {
            Some(what) => verdict_of_tables(what, &db),
            None => {
                let mut log = open_log(dir, ring, options, &scratch);
                let verdict = verdict(dir, &db, &mut log, options);
                (log, verdict)
            }
        };
        Ok(ReadOnlyEngines {
            db,
            log,
            verdict,
            _scratch: scratch,
        })
    }
}

fn open_db(
    dir: &StateDir,
    ring: &DekRing,
    options: &EngineOptions,
    scratch: &TempDir,
) -> Result<Arc<Db>, OpenError> {
    let path = active_database(dir)?
        .ok_or_else(|| refused(dir, ValidationError::NoDatabase("no such file".into())))?;
    let db = Db::open_read_only(&path, ring, &options.db, scratch.path())?;
    Ok(Arc::new(db))
}

fn open_log(
    dir: &StateDir,
    ring: &DekRing,
    options: &EngineOptions,
    scratch: &TempDir,
) -> Result<RaftLog<Overlay>, OpenError> {
    let links = scratch.path().join("log");
    let link = || -> io::Result<()> {
        std::fs::create_dir(&links)?;
        for queue in [Queue::Append, Queue::Rewrite] {
            for file in scan::list(&dir.raft_log(), queue)? {
                symlink(
                    &file.path,
                    links.join(file.path.file_name().unwrap_or_default()),
                )?;
            }
        }
        Ok(())
    };
    link().map_err(|error| StateDirError::copy(&dir.raft_log(), error))?;
    let overlay = Arc::new(Overlay);
    Ok(RaftLog::open_with(
        dir,
        &links,
        overlay,
        None,
        ring,
        &options.log,
    )?)
}

/// What a directory is that is laid out as a state directory, but has no log; `None` if it should have one.
pub fn without_log(dir: &StateDir) -> Option<&'static str> {
    if dir.path().join(BACKUP_FILE).exists() {
        return Some(
            "a backup, which has no log; `swarm-db restore` makes a state directory of it",
        );
    }
    is_checkpoint(dir.path()).then_some(
        "a checkpoint, which has no log; `swarm-db backup` makes a backup of it, which can be restored",
    )
}

fn verdict_of_tables(
    no_log: &'static str,
    db: &Result<Arc<Db>, OpenError>,
) -> (
    Result<RaftLog<Overlay>, OpenError>,
    Result<Applied, OpenError>,
) {
    let verdict = match db {
        Ok(db) => db.applied().map_err(OpenError::Db),
        Err(error) => Err(OpenError::Part(error.to_string())),
    };
    (Err(OpenError::Part(no_log.into())), verdict)
}

/// What a start would say. Shows the log as it would be then.
fn verdict(
    dir: &StateDir,
    db: &Result<Arc<Db>, OpenError>,
    log: &mut Result<RaftLog<Overlay>, OpenError>,
    options: &EngineOptions,
) -> Result<Applied, OpenError> {
    let found = super::scan_log(dir)?;
    if let Some(damage) = found.damage {
        return Err(refused(dir, ValidationError::Damage(damage)));
    }
    let part = |error: &OpenError| OpenError::Part(error.to_string());
    let log = log.as_mut().map_err(|error| part(error))?;
    let db = db.as_ref().map_err(part)?;
    let mark = MarkFile::open(&dir.raft_mark(), false)
        .map(|file| file.mark())
        .map_err(|error| error.to_string());
    super::check_owner(dir, db, log, &mark, options)?;
    let seen = see(db, log, mark, options)?;
    match judge(&seen) {
        RecoveryAction::Start { .. } => {}
        // What it holds belongs to the state that was replaced.
        RecoveryAction::FinishInstall { at } => log.show_reset(at),
        RecoveryAction::Refuse(refusal) => return Err(refused(dir, refusal)),
    }
    log.verify(seen.applied.index + 1)
        .map_err(|(_, error)| OpenError::Log(error))?;
    Ok(seen.applied)
}
