//! Loading a [`RaftLog`] from disk. Validation and repair are done by `storage::recovery`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use raft_engine::env::FileSystem;
use raft_engine::{Command, Config, Engine, LogBatch, ReadableSize, RecoveryMode};

use super::block_cache::CacheScope;
use super::error::{ADVICE_CORRUPT, ADVICE_DISK};
use super::records::{self, HardStateRecord, Identity, LogPosition, key};
use super::{Disk, GROUP, LogError, LogOptions, RaftLog, WatermarkFile};
use crate::storage::codec;
use crate::storage::crypto::seal::{DekRing, Sealer, new_salt};
use crate::storage::failure::FailureKind;
use crate::storage::state_dir::StateDir;

impl RaftLog {
    /// Opens a log that is new or known to be intact, for writing.
    pub(in crate::storage) fn open(
        dir: &StateDir,
        watermark: Option<WatermarkFile>,
        ring: &DekRing,
        options: &LogOptions,
    ) -> Result<RaftLog, LogError> {
        let (path, applied) = (dir.raft_log(), LogPosition::default());
        RaftLog::open_with(dir, &path, Disk, watermark, ring, options, applied)
    }
}

impl<F: FileSystem> RaftLog<F> {
    /// Opens a log whose files have passed [`super::scan::scan`]. raft-engine opens `engine_dir`:
    /// the log directory or, when read-only, a directory of links to its files.
    pub(in crate::storage) fn open_with(
        dir: &StateDir,
        engine_dir: &Path,
        files: F,
        watermark: Option<WatermarkFile>,
        ring: &DekRing,
        options: &LogOptions,
        applied: LogPosition,
    ) -> Result<RaftLog<F>, LogError> {
        let (watermark_path, dir) = (dir.raft_watermark(), dir.raft_log());
        let engine = open_engine(&dir, engine_dir, files, options)?;
        let mut log = RaftLog {
            purge_bytes: options.purge_bytes,
            watermark_path,
            sealer: sealer(&dir, ring, &[])?,
            dir,
            engine,
            cache: CacheScope::new(),
            watermark,
            identity: None,
            truncated: LogPosition::default(),
            last: LogPosition::default(),
            applied_at_open: applied,
            hard_state: HardStateRecord::default(),
            commit_unwritten: false,
            // A purge may still be due from before the restart.
            needs_purge: true,
            salt: Vec::new(),
        };
        log.load(ring)?;
        Ok(log)
    }

    /// Loads the metadata records and the first and last index.
    fn load(&mut self, ring: &DekRing) -> Result<(), LogError> {
        self.identity = self.record::<Identity>(key::IDENTITY)?;
        if self.identity.is_none() {
            return self.init_unclaimed(ring);
        }
        let format: records::Format = self.required_record(key::FORMAT)?;
        if format.version != records::FORMAT_VERSION {
            let reason = format!(
                "it has format {}, this release knows format {}: start the release that wrote it",
                format.version,
                records::FORMAT_VERSION
            );
            return Err(self.open_error(FailureKind::Inaccessible, reason));
        }
        self.salt = self
            .engine
            .get(GROUP, key::SALT)
            .ok_or_else(|| self.missing_record_error(key::SALT))?;
        self.sealer = sealer(&self.dir, ring, &self.salt)?;
        self.hard_state = self.required_record(key::HARD_STATE)?;
        self.truncated = self.required_record(key::TRUNCATED)?;
        self.last = self.truncated;
        self.load_last_position()
    }

    /// Generates the salt of a log that has no member identity yet. Fails if the log holds data.
    fn init_unclaimed(&mut self, ring: &DekRing) -> Result<(), LogError> {
        let has_data = self.engine.last_index(GROUP).is_some()
            || self.engine.get(GROUP, key::HARD_STATE).is_some();
        if has_data {
            return Err(self.missing_record_error(key::IDENTITY));
        }
        let salt = new_salt().map_err(|error| LogError::Seal { index: 0, error })?;
        self.salt = salt.to_vec();
        self.sealer = sealer(&self.dir, ring, &salt)?;
        Ok(())
    }

    fn load_last_position(&mut self) -> Result<(), LogError> {
        let first = self.first_index();
        if self
            .engine
            .first_index(GROUP)
            .is_some_and(|index| index < first)
        {
            // The recorded compaction point is authoritative; drop any entries up to it.
            let mut batch = LogBatch::default();
            batch.add_command(GROUP, Command::Compact { index: first });
            self.engine.write(&mut batch, true).map_err(|error| {
                self.open_error(FailureKind::of_raft_engine(&error), error.to_string())
            })?;
        }
        let (Some(lowest), Some(highest)) = (
            self.engine.first_index(GROUP),
            self.engine.last_index(GROUP),
        ) else {
            return Ok(());
        };
        if lowest != first {
            let reason = format!("entries {first} to {} are missing", lowest - 1);
            return Err(LogError::corrupt("open", &self.dir, reason));
        }

        self.last = LogPosition {
            index: highest,
            term: self.read_term(highest)?,
        };
        Ok(())
    }

    fn required_record<R: codec::Record>(&self, key: &[u8]) -> Result<R, LogError> {
        self.record(key)?
            .ok_or_else(|| self.missing_record_error(key))
    }

    fn missing_record_error(&self, key: &[u8]) -> LogError {
        let reason = format!("its record {} is missing", String::from_utf8_lossy(key));
        LogError::corrupt("open", &self.dir, reason)
    }

    fn open_error(&self, kind: FailureKind, reason: String) -> LogError {
        LogError::disk("open", &self.dir, kind, reason)
    }

    /// Verifies the checksum and seal of every entry from index `from` on. On failure, returns the
    /// index of the first unreadable entry with the error.
    pub(in crate::storage) fn verify(&self, from: u64) -> Result<(), (u64, LogError)> {
        let mut next = from.max(self.first_index());
        while next <= self.last_index() {
            let entries = self
                .entries(next, self.last_index() + 1, VERIFY_BATCH_BYTES)
                .map_err(|error| (self.first_unreadable(next), error))?;
            next += entries.len() as u64;
        }
        Ok(())
    }

    /// Finds the first unreadable entry at or after `from`.
    fn first_unreadable(&self, from: u64) -> u64 {
        (from..=self.last_index())
            .find(|index| self.entries(*index, index + 1, 1).is_err())
            .unwrap_or(from)
    }
}

const ADVICE_LOCKED: &str = "wait for it to be closed";

const VERIFY_BATCH_BYTES: u64 = 4 << 20;

fn sealer(dir: &Path, ring: &DekRing, salt: &[u8]) -> Result<Sealer, LogError> {
    Sealer::new(ring.clone(), salt, "log").map_err(|error| {
        LogError::disk("derive the keys of", dir, FailureKind::Inaccessible, error)
    })
}

/// Opens raft-engine. If it panics on corruption that the scan missed, returns an error instead.
fn open_engine<F: FileSystem>(
    dir: &Path,
    engine_dir: &Path,
    files: F,
    options: &LogOptions,
) -> Result<Engine<F>, LogError> {
    let Some(path) = engine_dir.to_str() else {
        return Err(LogError::Engine {
            operation: "open",
            dir: dir.display().to_string(),
            reason: "its path is not valid UTF-8".into(),
            advice: "rename the directory",
            kind: FailureKind::Inaccessible,
        });
    };
    let config = Config {
        dir: path.to_owned(),
        recovery_mode: RecoveryMode::TolerateTailCorruption,
        // Entries are sealed and do not compress.
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize(options.file_bytes),
        purge_threshold: ReadableSize(options.purge_bytes),
        recovery_threads: 2,
        // With recycling, a crash can leave gaps in the file numbers that look like lost files.
        enable_log_recycle: false,
        ..Config::default()
    };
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
            ("it is open already".to_owned(), ADVICE_LOCKED)
        }
        other => (other.to_string(), ADVICE_CORRUPT),
    };
    Err(LogError::Engine {
        operation: "open",
        dir: dir.display().to_string(),
        reason,
        advice,
        kind: FailureKind::of_raft_engine(&error),
    })
}
