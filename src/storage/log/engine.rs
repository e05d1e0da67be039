//! Configuration of raft-engine, and maintenance of its files.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use raft_engine::env::FileSystem;
use raft_engine::{Config, Engine, ReadableSize, RecoveryMode, Version};

use super::error::{ADVICE_CORRUPT, ADVICE_DISK, LogError};
use super::scan::{self, Queue};
use crate::storage::dir::files::{if_exists, sync_and_evict};
use crate::storage::dir::state_dir::{self, StateDir, StateDirError};
use crate::storage::failure::FailureKind;

/// Sizes of the log's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// Size at which a log file is rotated.
    pub file_bytes: u64,
    /// Log size above which files with compacted entries are purged.
    pub purge_bytes: u64,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            file_bytes: 16 << 20,
            purge_bytes: 32 << 20,
        }
    }
}

/// Opens raft-engine on `engine_dir`, which is the log directory `dir` or, when read-only, a
/// directory of links to its files. Errors name `dir`. If raft-engine panics on corruption that
/// [`scan::scan`] missed, returns an error instead.
pub(crate) fn open_engine<F: FileSystem>(
    dir: &Path,
    engine_dir: &Path,
    files: F,
    options: &LogOptions,
) -> Result<Engine<F>, LogError> {
    let open_error = |reason, advice, kind| LogError::Engine {
        operation: "open",
        dir: dir.display().to_string(),
        reason,
        advice,
        kind,
    };

    let Some(path) = engine_dir.to_str() else {
        let reason = "its path is not valid UTF-8".to_owned();
        return Err(open_error(
            reason,
            "rename the directory",
            FailureKind::Inaccessible,
        ));
    };

    let config = Config {
        dir: path.to_owned(),
        // The format that `scan` parses.
        format_version: Version::V2,
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        // 0 disables compression, which is useless for encrypted entries.
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize(options.file_bytes),
        purge_threshold: ReadableSize(options.purge_bytes),
        recovery_threads: 2,
        // With recycling, a crash can leave gaps in the file numbers that look like lost files.
        enable_log_recycle: false,
        ..Config::default()
    };

    // raft-engine tries its lock only once.
    state_dir::wait_until_unlocked(&engine_dir.join("LOCK"));

    let opened = catch_unwind(AssertUnwindSafe(|| {
        Engine::open_with_file_system(config, Arc::new(files))
    }));
    let error = match opened {
        Ok(Ok(engine)) => return Ok(engine),
        Ok(Err(error)) => error,
        Err(_) => {
            let reason = "raft-engine panicked while reading its files";
            return Err(LogError::corrupt("open", dir, reason));
        }
    };

    let (reason, advice) = match &error {
        raft_engine::Error::Io(io) => (io.to_string(), ADVICE_DISK),
        // raft-engine has no error variant for this.
        other if other.to_string().contains("Failed to lock file") => {
            ("it is open already".to_owned(), "wait for it to be closed")
        }
        other => (other.to_string(), ADVICE_CORRUPT),
    };
    Err(open_error(
        reason,
        advice,
        FailureKind::of_raft_engine(&error),
    ))
}

/// Evicts the files that were last written from the page cache, so that a start sees only what is
/// on the disk. Call it before scanning the log.
///
/// When a sync fails, Linux keeps the unwritten pages in its cache and marks them clean. A restarted
/// manager would take that batch for durable and append after it. After the next reboot, the log
/// would have a hole in front of acknowledged entries.
pub(crate) fn evict_tail(dir: &StateDir) -> Result<(), StateDirError> {
    let log_dir = dir.raft_log();
    let mut paths = vec![dir.raft_watermark()];
    for queue in [Queue::Append, Queue::Rewrite] {
        let mut files =
            scan::list(&log_dir, queue).map_err(|error| StateDirError::read(&log_dir, error))?;
        paths.extend(files.pop().map(|file| file.path));
    }

    for path in paths {
        let file =
            if_exists(fs::File::open(&path)).map_err(|error| StateDirError::read(&path, error))?;
        let Some(file) = file else { continue };
        // The first sync may only report a write error that the previous process did not see.
        sync_and_evict(&file)
            .or_else(|_| sync_and_evict(&file))
            .map_err(|error| StateDirError::io("sync", &path, error))?;
    }
    Ok(())
}

/// Removes all log files but the newest of the append queue. Each queue loses its oldest file
/// first, as in raft-engine, so the log is valid after a crash at any point.
pub(crate) fn remove_all_but_newest(dir: &Path) -> io::Result<()> {
    let mut appended = scan::list(dir, Queue::Append)?;
    appended.pop();
    for file in appended.into_iter().chain(scan::list(dir, Queue::Rewrite)?) {
        fs::remove_file(&file.path)?;
        state_dir::sync_dir(dir).map_err(io::Error::other)?;
    }
    Ok(())
}
