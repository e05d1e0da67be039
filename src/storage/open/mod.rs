//! The opening of the database and the raft log, which checks them against each other.
//!
//! Both RocksDB and raft-engine can lose data and still open cleanly. [`RaftStores::open`]
//! therefore scans the log files, compares the database, log and watermark (a file that records the
//! durable end of the log), and verifies every unapplied entry before raft starts. A mismatch is
//! reported with the file and index; it never causes a panic.
//! [`salvage`](super::salvage) rebuilds what is left.

pub(super) mod damaged;
mod empty;
mod read_only;
#[cfg(test)]
mod tests;
mod validate;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use raft_engine::env::FileSystem;

use super::crypto::seal::DekRing;
use super::db::active::{FIRST_NUMBER, database_path, read_active, set_active};
use super::db::{Db, DbError, DbOptions, Probed, meta};
use super::dir::ballast;
use super::dir::files::{children, if_exists, total_file_bytes};
use super::dir::state_dir::{self, Access, FILE_MODE, StateDir, StateDirError};
use super::log::scan::{self, Scan};
use super::log::{
    Disk, LogError, LogOptions, LogPosition, RESEALED_MARKER, RaftLog, STARTUP_REWRITE_BYTES_MAX,
    Watermark, WatermarkFile,
};
use super::snapshot;
use crate::storage::failure::FailureKind;
use validate::{DiskState, OpenAction, check_database_reaches_log, validate};

pub(crate) use empty::holds_no_entry;
pub(crate) use read_only::ReadOnlyStores;
pub(crate) use read_only::missing_log_reason;
pub(crate) use validate::ValidationError;

/// The text before the version number in the file `raft/FORMAT`.
const FORMAT_PREFIX: &str = "swarm-manager raft data, format ";
/// Disk space needed at startup: 9 MiB for RocksDB's WAL, 2 MiB of raft log, and small files.
pub(crate) const OPEN_BYTES_MIN: u64 = 16 << 20;
/// The current format version of `raft/`.
const FORMAT_VERSION: u32 = 1;

/// Options for [`RaftStores::open`].
#[derive(Debug, Clone, Default)]
pub struct RaftStoreOptions {
    pub db: DbOptions,
    pub log: LogOptions,
    /// The cluster ID from the node's certificate. Data from another cluster is rejected.
    pub cluster_id: Option<String>,
}

/// A validated database and raft log.
pub struct RaftStores {
    pub db: Arc<Db>,
    pub log: RaftLog,
    /// The last applied entry. Raft resumes after it.
    pub applied: LogPosition,
}

/// An error opening the database or the raft log.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Files(#[from] StateDirError),
    #[error(transparent)]
    Db(#[from] DbError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("the raft data in {dir} cannot be used: {rejection}")]
    Refused {
        dir: String,
        rejection: ValidationError,
    },
    /// A preformatted error from the database or the log.
    #[error("{0}")]
    Other(String),
}

impl OpenError {
    /// Returns whether the raft data is unusable, and has to be replaced or salvaged.
    pub fn is_corruption(&self) -> bool {
        self.kind() == FailureKind::Corruption
    }

    pub(crate) fn kind(&self) -> FailureKind {
        match self {
            OpenError::Files(error) => error.kind(),
            OpenError::Db(error) => error.kind(),
            OpenError::Log(error) => error.kind(),
            OpenError::Refused {
                rejection: ValidationError::UnsupportedVersion { .. },
                ..
            } => FailureKind::Inaccessible,
            OpenError::Refused { .. } | OpenError::Other(_) => FailureKind::Corruption,
        }
    }
}

impl RaftStores {
    /// Opens or creates `raft/`, in time proportional to the log size. A new log has no identity
    /// until [`RaftLog::claim`].
    pub fn open(
        dir: &StateDir,
        ring: &DekRing,
        options: &RaftStoreOptions,
    ) -> Result<RaftStores, OpenError> {
        debug_assert_eq!(dir.access(), Access::Exclusive);
        let log_modified_at = super::log::files_modified_at(dir);
        snapshot::clear_incoming(dir)?;
        ballast::require_space(dir, space_needed_to_open(dir)?)?;
        prepare_raft_dir(dir)?;
        super::log::evict_tail(dir)?;

        // Read the database without changing it, to learn which log entries must be intact.
        let probed = match active_database(dir)? {
            Some(path) => Some(Db::probe(&path, ring, &options.db)?),
            None => None,
        };
        let applied = probed.as_ref().map(|db| db.applied).unwrap_or_default();
        prepare_log_files(dir, applied.index)?;
        let (mut log, watermark) = open_log(dir, ring, options, applied)?;

        // Refuse a database that has lost writes before opening it for writing. RocksDB would then
        // delete the files that its manifest no longer lists, and a salvage needs those.
        if dir.raft_active().exists() {
            check_database_reaches_log(applied, log.last_compacted())
                .map_err(|rejection| validation_error(dir, rejection))?;
        }
        let db = match probed {
            Some(probed) => open_db(dir, probed, ring, &options.db)?,
            // The watermark is created after the database, so it proves that a database existed.
            // That database's files must not be overwritten.
            None if log.identity().is_some() || dir.raft_watermark().exists() => {
                return Err(missing_database_error(dir));
            }
            None => Arc::new(create_db(dir, ring, options)?),
        };

        // Check that the log and the database belong together, and agree on what has been applied.
        check_owner(dir, &db, &log, &watermark, options)?;
        let applied = match log.identity() {
            Some(_) => reconcile(dir, &db, &mut log, watermark)?,
            None => LogPosition::default(),
        };

        let has_corrupt_files = drop_corrupt_entries(dir, &db, &mut log, applied.index)?;
        // Rewrite the log to get rid of corrupt files, or of files that were sealed with a previous
        // data key. The ring keeps older keys until a rotation is complete.
        if has_corrupt_files
            || (log.marker(RESEALED_MARKER)?.is_some() && ring.older_keys().is_empty())
        {
            log = rewrite_log_files(dir, log, ring, options)?;
        }

        if let Some(time) = log_modified_at {
            log.date_unreported_entries(time);
        }
        Ok(RaftStores { db, log, applied })
    }
}

/// Scans the log files and prepares them for raft-engine. Fails on corruption.
fn prepare_log_files(dir: &StateDir, applied: u64) -> Result<(), OpenError> {
    let log_scan = scan_log(dir, applied)?;
    if let Some(corruption) = log_scan.corruption {
        return Err(validation_error(
            dir,
            ValidationError::Corruption(corruption),
        ));
    }

    if let Some(torn) = log_scan.torn {
        tracing::info!(
            file = %torn.file.display(),
            offset = torn.offset,
            "dropping torn, unacknowledged write at the end of the raft log"
        );
    }
    for padding in log_scan.paddings {
        let file = &padding.location.file;
        let written = padding.write_to(file);
        written.map_err(|error| StateDirError::io("write", file, error))?;
    }

    // After an interrupted file switch, the name of the last file may not be durable yet.
    Ok(state_dir::sync_dir(&dir.raft_log())?)
}

/// Opens the log, and returns it with the watermark or the error from reading that file.
fn open_log(
    dir: &StateDir,
    ring: &DekRing,
    options: &RaftStoreOptions,
    applied: LogPosition,
) -> Result<(RaftLog, Result<Watermark, String>), OpenError> {
    let (watermark, file) = match WatermarkFile::open_writable(&dir.raft_watermark()) {
        Ok(file) => (Ok(file.watermark()), Some(file)),
        Err(error) if error.kind() == FailureKind::Corruption => (Err(error.to_string()), None),
        Err(error) => return Err(LogError::from(error).into()),
    };

    let log = RaftLog::open_with(
        dir,
        &dir.raft_log(),
        Disk,
        file,
        ring,
        &options.log,
        applied,
    )?;
    Ok((log, watermark))
}

/// Validates the log against the database, and finishes an interrupted snapshot install. Returns
/// the last applied entry.
fn reconcile(
    dir: &StateDir,
    db: &Db,
    log: &mut RaftLog,
    watermark: Result<Watermark, String>,
) -> Result<LogPosition, OpenError> {
    let disk = read_disk_state(db, log, watermark)?;
    match validate(&disk) {
        OpenAction::Start { commit } => {
            log.raise_commit(commit);
            if disk.installing.is_some() {
                db.finish_install()?;
            }
            let verified = log.verify(disk.applied.index + 1);
            verified.map_err(|(_, error)| error)?;
            Ok(disk.applied)
        }
        OpenAction::FinishInstall { at } => {
            tracing::info!(index = at.index, "finishing snapshot install");
            // After the reset, `validate` does not ask for another.
            log.reset(at)?;
            reconcile(dir, db, log, read_watermark(dir))
        }
        OpenAction::Refuse(rejection) => Err(validation_error(dir, rejection)),
    }
}

/// Drops the applied entries if the log files are corrupt, and returns whether it did. The entries
/// are kept if the database is corrupt too, because they may then be the last copy of a write.
fn drop_corrupt_entries(
    dir: &StateDir,
    db: &Db,
    log: &mut RaftLog,
    applied: u64,
) -> Result<bool, OpenError> {
    let findings = scan::verify_all(&dir.raft_log(), |_| {});
    let findings = findings.map_err(|error| StateDirError::read(&dir.raft_log(), error))?;
    let Some(corruption) = findings.corruptions.first() else {
        return Ok(false);
    };

    if let Err(error) = db.flush_and_verify() {
        tracing::error!(%corruption, %error, "keeping corrupt applied entries of the raft log");
        return Ok(false);
    }

    tracing::warn!(%corruption, "dropping corrupt applied entries of the raft log");
    log.compact(applied)?;
    Ok(true)
}

/// Returns the free space that a start needs, to flush the database's WAL (`*.log`).
pub(super) fn space_needed_to_open(dir: &StateDir) -> Result<u64, OpenError> {
    let unflushed = active_database(dir)?.map_or(0, |path| total_file_bytes(&path, ".log"));
    Ok(unflushed + OPEN_BYTES_MIN)
}

/// Copies the log to a new file and removes the others, which are corrupt or hold data sealed with
/// a previous key. Deferred to a later start if space is short or the log is too large.
fn rewrite_log_files(
    dir: &StateDir,
    mut log: RaftLog,
    ring: &DekRing,
    options: &RaftStoreOptions,
) -> Result<RaftLog, OpenError> {
    if dir.free_bytes()? < STARTUP_REWRITE_BYTES_MAX + OPEN_BYTES_MIN {
        return Ok(log);
    }
    // A corrupt entry cannot be copied, so wait for a start after it has been compacted.
    if let Err((_, error)) = log.verify(log.first_index()) {
        tracing::warn!(%error, "keeping the old raft log files");
        return Ok(log);
    }

    // Persist the reconciled commit index.
    log.close()?;
    drop(log);
    let rewritten = RaftLog::rewrite_files(dir, ring)?;

    let watermark = WatermarkFile::open_writable(&dir.raft_watermark()).map_err(LogError::from)?;
    let mut log = RaftLog::open(dir, Some(watermark), ring, &options.log)?;
    if rewritten && ring.older_keys().is_empty() {
        log.set_marker(RESEALED_MARKER, None)?;
        tracing::info!("removed the old raft log files");
    }
    Ok(log)
}

pub(super) fn read_watermark(dir: &StateDir) -> Result<Watermark, String> {
    WatermarkFile::read(&dir.raft_watermark()).map_err(|error| error.to_string())
}

/// Collects the positions that the database, the log and the watermark claim, for validation.
fn read_disk_state<F: FileSystem>(
    db: &Db,
    log: &RaftLog<F>,
    watermark: Result<Watermark, String>,
) -> Result<DiskState, OpenError> {
    let applied = db.applied()?;
    let term_at = |index: u64| {
        let is_in_log = (log.last_compacted().index..=log.last_index()).contains(&index);
        match is_in_log.then(|| log.term(index)).transpose() {
            // An entry before the last applied one need not be compared: if that one's term
            // matches, so do all earlier ones (raft's log matching property). Compaction later
            // drops the corrupt entry.
            Err(_) if index < applied.index => Ok(None),
            term => term,
        }
    };

    let hard_state = log.hard_state();
    Ok(DiskState {
        applied,
        installing: db.record(meta::INSTALLING)?,
        truncated: log.last_compacted(),
        last: log.last(),
        term_at_applied: term_at(applied.index)?,
        hard_state_term: hard_state.term,
        commit: hard_state.commit,
        term_at_watermark: match &watermark {
            Ok(watermark) => term_at(watermark.last.index)?,
            Err(_) => None,
        },
        watermark,
    })
}

/// Rejects data that has lost its member identity or belongs to another cluster.
fn check_owner<F: FileSystem>(
    dir: &StateDir,
    db: &Db,
    log: &RaftLog<F>,
    watermark: &Result<Watermark, String>,
    options: &RaftStoreOptions,
) -> Result<(), OpenError> {
    let Some(identity) = log.identity() else {
        let had_entries = watermark
            .as_ref()
            .is_ok_and(|watermark| watermark.last.index > 0);
        if had_entries || db.applied()?.index > 0 {
            return Err(validation_error(dir, ValidationError::NoIdentity));
        }
        return Ok(());
    };

    match &options.cluster_id {
        Some(expected) if *expected != identity.cluster_id => {
            let rejection = ValidationError::OtherCluster {
                found: identity.cluster_id.clone(),
                expected: expected.clone(),
            };
            Err(validation_error(dir, rejection))
        }
        _ => Ok(()),
    }
}

fn validation_error(dir: &StateDir, rejection: ValidationError) -> OpenError {
    OpenError::Refused {
        dir: dir.raft().display().to_string(),
        rejection,
    }
}

fn missing_database_error(dir: &StateDir) -> OpenError {
    validation_error(dir, ValidationError::NoDatabase("no such file".into()))
}

/// Returns the last applied entry, or the start of the log if there is no database.
pub(super) fn applied_position(db: Option<&Arc<Db>>) -> Result<LogPosition, DbError> {
    db.map_or(Ok(LogPosition::default()), |db| db.applied())
}

pub(super) fn scan_log(dir: &StateDir, applied: u64) -> Result<Scan, OpenError> {
    scan::scan(&dir.raft_log(), applied)
        .map_err(|error| StateDirError::read(&dir.raft_log(), error).into())
}

/// Initializes an empty `raft/`, or checks the format of an existing one.
fn prepare_raft_dir(dir: &StateDir) -> Result<(), OpenError> {
    for path in [dir.raft_log(), dir.raft_db()] {
        state_dir::create_dir(&path)?;
    }
    if dir.raft_format().exists() {
        return check_format(dir);
    }

    for path in [dir.raft_log(), dir.raft_db()] {
        let entries = children(&path).map_err(|error| StateDirError::read(&path, error))?;
        if !entries.is_empty() {
            let rejection = ValidationError::Format("is missing, but data is present".into());
            return Err(validation_error(dir, rejection));
        }
    }
    state_dir::write_atomic(&dir.raft_format(), format_text().as_bytes(), FILE_MODE)?;
    Ok(())
}

/// Returns the contents of `FORMAT`.
pub(crate) fn format_text() -> String {
    format!("{FORMAT_PREFIX}{FORMAT_VERSION}\n")
}

/// Rejects an unsupported format version.
fn check_format(dir: &StateDir) -> Result<(), OpenError> {
    let path = dir.raft_format();
    let text = if_exists(fs::read(&path)).map_err(|error| StateDirError::read(&path, error))?;
    check_format_text(text.as_deref()).map_err(|reason| validation_error(dir, reason))
}

/// Checks the contents of `FORMAT`, which are `None` if the file is missing.
pub(crate) fn check_format_text(text: Option<&[u8]>) -> Result<(), ValidationError> {
    let text = text.ok_or_else(|| ValidationError::Format("is missing".into()))?;
    let text = String::from_utf8_lossy(text);
    let version = text.trim_end().strip_prefix(FORMAT_PREFIX);
    match version.and_then(|number| number.parse::<u32>().ok()) {
        Some(FORMAT_VERSION) => Ok(()),
        Some(found) => Err(ValidationError::UnsupportedVersion {
            found,
            supported: FORMAT_VERSION,
        }),
        None => Err(ValidationError::Format("is unreadable".into())),
    }
}

/// Returns the path of the active database, or `None` if the `ACTIVE` file, which names it, is
/// missing.
pub(super) fn active_database(dir: &StateDir) -> Result<Option<PathBuf>, OpenError> {
    let number = read_active(dir).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => {
            validation_error(dir, ValidationError::NoDatabase(error.to_string()))
        }
        _ => StateDirError::read(&dir.raft_active(), error).into(),
    })?;
    Ok(number.map(|number| database_path(dir, number)))
}

/// Lists the databases that were replaced, or left by an interrupted snapshot install.
pub(super) fn unused_databases(dir: &StateDir) -> Vec<PathBuf> {
    let active = active_database(dir).ok().flatten();
    let mut paths = children(&dir.raft_db()).unwrap_or_default();
    paths.retain(|path| path.is_dir() && Some(path) != active.as_ref());
    paths.sort();
    paths
}

/// Opens the active database and removes any others left by an interrupted install.
fn open_db(
    dir: &StateDir,
    probed: Probed,
    ring: &DekRing,
    options: &DbOptions,
) -> Result<Arc<Db>, OpenError> {
    let db = probed.open(ring, options)?;
    remove_databases_except(dir, Some(db.path()))?;
    Ok(Arc::new(db))
}

/// Creates the first database, removing partial attempts.
fn create_db(dir: &StateDir, ring: &DekRing, options: &RaftStoreOptions) -> Result<Db, OpenError> {
    remove_databases_except(dir, None)?;
    let db = Db::create(&database_path(dir, FIRST_NUMBER), ring, &options.db)?;
    // The raft log cannot replay the salt and the index key, so they must not be only in the WAL.
    db.flush()?;
    set_active(dir, FIRST_NUMBER)?;
    Ok(db)
}

fn remove_databases_except(dir: &StateDir, keep: Option<&Path>) -> Result<(), OpenError> {
    let root = dir.raft_db();
    for path in children(&root).map_err(|error| StateDirError::read(&root, error))? {
        if path.is_dir() && Some(path.as_path()) != keep {
            fs::remove_dir_all(&path).map_err(|error| StateDirError::io("remove", &path, error))?;
        }
    }
    Ok(())
}
