//! The RocksDB wrapper: snapshots, atomic write batches and range scans.
//!
//! RocksDB's write-ahead log (WAL) is on, but not synced on each write. A process crash loses
//! nothing; a power loss reverts to an earlier consistent state, from which the raft log is
//! replayed.
//!
//! The WAL is named `*.log`, so a cleanup job may delete it. Two rules make that harmless. All
//! column families are flushed atomically, so the table files alone are a consistent state. And
//! the raft log is compacted only up to the index that [`Db::flush_for_log_compaction`] returns, so
//! that log has every write that the table files lack.
//!
//! RocksDB can lose writes and keep later ones, for example if the older of two WAL files is
//! missing after a crash during a flush. So each batch puts a key with its own number and deletes
//! the previous batch's key. If a batch is lost and a later one is kept, two such keys remain. A
//! gap in the WAL is repaired by dropping the WAL, and a gap in the table files is corruption.
//!
//! Callers seal values with [`Db::sealer`]; ciphertext does not compress, so RocksDB compression is
//! enabled only for indexes.

pub(super) mod active;
mod error;
mod lease;
pub(super) mod manifest;
mod options;
pub(super) mod record_file;
pub(super) mod repair;
pub(super) mod table_file;
#[cfg(test)]
mod tests;
pub(super) mod view;

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BottommostLevelCompaction, Cache, CompactOptions, DB, FlushOptions, IteratorMode, PrefixRange,
    ReadOptions, WriteBatch, WriteOptions,
};
use serde::{Deserialize, Serialize};

use super::codec::{self, CodecError, Record};
use super::crypto::seal::{DekRing, IndexHasher, SealError, Sealer, new_salt};
use super::dir::files;
use super::dir::state_dir::{self, StateDirError};
use super::failure::FailureKind;
use super::log::LogPosition;
use error::rocksdb_error;
use lease::PathLease;
use options::{database_options, family_descriptors, read_only_options};

pub(crate) use error::DbError;
pub use options::DbOptions;
pub use view::{Row, Rows, View};

/// The pause between the attempts of a write that RocksDB has stalled.
const STALL_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(5);

/// Keys of the `meta` family.
pub mod meta {
    /// The position of the last applied entry.
    pub(crate) const APPLIED: &[u8] = b"applied";
    /// Members, removed raft IDs and the raft configuration at the applied index.
    pub(crate) const MEMBERSHIP: &[u8] = b"membership";
    /// The position of a raft snapshot that is installed here but not yet in the raft log.
    pub(crate) const INSTALLING: &[u8] = b"installing";
    /// [`super::Schema`]: how rows are laid out.
    pub(crate) const SCHEMA: &[u8] = b"schema";
    /// The number of objects in each table.
    pub(crate) const COUNTS: &[u8] = b"counts";
    /// The indexes of committed entries that were discarded as invalid.
    pub(crate) const DISCARDED: &[u8] = b"discarded";
    /// The prefix of a key that ends in the number of the last write batch, as a big-endian `u64`.
    pub(super) const BATCH: &[u8] = b"batch/";
    /// Random public salt of this database, raw bytes.
    pub(crate) const SALT: &[u8] = b"salt";
    /// The sealed key for index hashes.
    pub(crate) const INDEX_KEY: &[u8] = b"index-key";
}

/// The version of the linked RocksDB, which its C API does not tell.
pub(super) const ROCKSDB_VERSION: &str = "11.8.1";

/// The row and index format version, also called the *layout*. Increment it on every incompatible
/// change.
const SCHEMA_VERSION: u32 = 3;

/// A file with a copy of [`meta::SALT`]. Otherwise the loss of the one table file that holds the
/// salt would make every row unreadable.
const SALT_FILE: &str = "SALT";

/// The associated data of the sealed [`meta::INDEX_KEY`].
const INDEX_KEY_CONTEXT: [&[u8]; 2] = [b"meta", meta::INDEX_KEY];

/// A column family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ColumnFamily {
    /// Records that are not objects: applied index, membership, schema. Keys in [`meta`].
    Meta,
    /// Rows of all tables but tasks.
    Obj,
    /// Rows of tasks.
    Task,
    /// The unique name index of `Resource` objects.
    Uniq,
    /// All other index entries, plus the name records and task counts of `tables::auxiliary`.
    Idx,
}

impl ColumnFamily {
    pub const ALL: [ColumnFamily; 5] = [
        ColumnFamily::Meta,
        ColumnFamily::Obj,
        ColumnFamily::Task,
        ColumnFamily::Uniq,
        ColumnFamily::Idx,
    ];

    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The database's format version and origin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schema {
    pub version: u32,
    /// Version that created the database.
    pub created_by: String,
}

impl Record for Schema {
    const KIND: &'static str = "schema";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 256;
}

/// A live SST file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableFile {
    pub family: ColumnFamily,
    pub path: PathBuf,
    pub bytes: u64,
}

/// An open database. Thread-safe, but writers of rows must hold `Store::lock_applier`.
pub struct Db {
    db: DB,
    path: PathBuf,
    /// The failure of a WAL append. RocksDB answers a sync of that file with an error that hides
    /// the cause and stops all writes for good, so the database must be reopened.
    wal_error: OnceLock<DbError>,
    /// The number of the last write batch. Locked during a write.
    last_batch: Mutex<u64>,
    /// The first corruption that a read has found.
    corruption: OnceLock<String>,
    settings: Settings,
    /// The block cache, shared by all families. Kept to report its usage.
    cache: Cache,
    options: DbOptions,
    /// Removes a replaced database. Declared after `db`, so it runs after the files are closed.
    cleanup: DirCleanup,
    mode: OpenMode,
    /// Declared last, so that it is held until the files are closed and removed.
    _lease: Option<PathLease>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OpenMode {
    Create,
    /// Written without the WAL, which therefore needs no sync.
    CreateUnsynced,
    ReadWrite,
    ReadOnly(Wal),
    /// Writable, but never compacted. A repair only guesses the order of the table files, so a
    /// compaction could drop a deletion that is still needed.
    Repaired,
    /// Writable, but never compacted. The files of a checkpoint are hard links, which take no space
    /// until a compaction rewrites them.
    Scratch,
}

/// The treatment of the WAL by a read-only open.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wal {
    Replay,
    Ignore,
}

/// The result of [`Db::probe`]: a database that is known to open.
pub(super) struct Probed {
    path: PathBuf,
    /// The last entry that the opened database will have applied.
    pub applied: LogPosition,
    has_wal_gap: bool,
    lease: Option<PathLease>,
}

impl Probed {
    /// Opens the database for reading and writing.
    pub(super) fn open(self, ring: &DekRing, options: &DbOptions) -> Result<Db, DbError> {
        let path = &self.path;
        if self.has_wal_gap {
            tracing::warn!(path = %path.display(), "dropping the database's incomplete WAL");
            remove_wal(path)?;
        }

        let settings = |db: &DB| Settings::read(db, path, ring);
        let db = Db::open_in(OpenMode::ReadWrite, path, self.lease, options, settings)?;
        *db.last_batch.lock() = db.check_batches()?;

        if let Err(error) = manifest::record_length(path) {
            tracing::warn!(%error, "cannot record the length of the database's manifest");
        }
        db.write_salt_file()?;
        Ok(db)
    }
}

/// The settings that are chosen when a database is created and stored in its `meta` records.
struct Settings {
    schema: Schema,
    sealer: Arc<Sealer>,
    hasher: IndexHasher,
}

impl Settings {
    fn read(db: &DB, path: &Path, ring: &DekRing) -> Result<Settings, DbError> {
        let read = |key| required_meta(db, path, key);
        let schema: Schema = decode_record(path, meta::SCHEMA, &read(meta::SCHEMA)?)?;
        if schema.version != SCHEMA_VERSION {
            return Err(DbError::UnsupportedVersion {
                path: path.display().to_string(),
                found: schema.version,
                supported: SCHEMA_VERSION,
            });
        }

        let sealer = rows_sealer(path, ring, &read(meta::SALT)?)?;
        let wrong_length = |_| SealError::Format("wrong length".into());
        let index_key: [u8; IndexHasher::KEY_BYTES] = sealer
            .open(&INDEX_KEY_CONTEXT, 0, &read(meta::INDEX_KEY)?)
            .and_then(|opened| opened.body.try_into().map_err(wrong_length))
            .map_err(|error| seal_error(path, meta::INDEX_KEY, error))?;

        Ok(Settings {
            schema,
            sealer,
            hasher: IndexHasher::new(&index_key),
        })
    }

    /// Returns settings that open the rows of a database which has lost its own. They do not match
    /// its indexes.
    fn from_salt_file(path: &Path, ring: &DekRing) -> Option<Settings> {
        let salt = std::fs::read(path.join(SALT_FILE)).ok()?;
        Some(Settings {
            schema: Schema {
                version: SCHEMA_VERSION,
                created_by: "unknown".to_owned(),
            },
            sealer: rows_sealer(path, ring, &salt).ok()?,
            hasher: IndexHasher::new(&[0; IndexHasher::KEY_BYTES]),
        })
    }
}

/// A guard that removes a directory on drop, if one was set.
#[derive(Default)]
struct DirCleanup(OnceLock<PathBuf>);

impl Drop for DirCleanup {
    fn drop(&mut self) {
        // On failure, the next start retries the removal.
        if let Some(path) = self.0.get()
            && let Err(error) = files::remove_directory(path)
        {
            tracing::warn!(%error, path = %path.display(), "cannot remove replaced database");
        }
    }
}

impl Db {
    /// Durably creates an empty database. `path` must be absent or an empty directory.
    pub fn create(path: &Path, ring: &DekRing, options: &DbOptions) -> Result<Db, DbError> {
        let lease = PathLease::acquire(path);
        state_dir::create_dir(path)?;
        let db = Db::create_in(OpenMode::Create, path, lease, ring, options)?;
        db.write_salt_file()?;
        Ok(db)
    }

    /// Creates an empty database for [`Changes::commit_without_wal`], with no syncs but RocksDB's
    /// own. A flush makes its content durable, and the caller must sync the parent directory.
    pub(super) fn create_unsynced(
        path: &Path,
        ring: &DekRing,
        options: &DbOptions,
    ) -> Result<Db, DbError> {
        let lease = PathLease::acquire(path);
        state_dir::create_dir_unsynced(path)?;
        Db::create_in(OpenMode::CreateUnsynced, path, lease, ring, options)
    }

    /// Creates a database in an empty directory, and writes its first records.
    fn create_in(
        mode: OpenMode,
        path: &Path,
        lease: Option<PathLease>,
        ring: &DekRing,
        options: &DbOptions,
    ) -> Result<Db, DbError> {
        let salt = new_salt().map_err(|error| seal_error(path, meta::SALT, error))?;
        let sealer = rows_sealer(path, ring, &salt)?;
        let index_key_error = |error| seal_error(path, meta::INDEX_KEY, error);
        let index_key = IndexHasher::generate_key().map_err(index_key_error)?;
        let sealed_key = sealer.seal(&INDEX_KEY_CONTEXT, b"", &index_key[..]);
        let sealed_key = sealed_key.map_err(index_key_error)?;
        let settings = Settings {
            schema: Schema {
                version: SCHEMA_VERSION,
                created_by: env!("CARGO_PKG_VERSION").to_owned(),
            },
            sealer,
            hasher: IndexHasher::new(&index_key),
        };

        let db = Db::open_in(mode, path, lease, options, |_| Ok(settings))?;
        let mut changes = db.changes();
        changes.put(ColumnFamily::Meta, meta::SALT, &salt);
        changes.put(ColumnFamily::Meta, meta::INDEX_KEY, &sealed_key);
        changes.put_record(meta::SCHEMA, db.schema())?;
        changes.put_record(meta::APPLIED, &LogPosition::default())?;
        if mode == OpenMode::CreateUnsynced {
            changes.commit_without_wal()?;
        } else {
            changes.commit_synced()?;
        }
        Ok(db)
    }

    /// Opens an existing database for reading and writing.
    pub fn open(path: &Path, ring: &DekRing, options: &DbOptions) -> Result<Db, DbError> {
        Db::probe(path, ring, options)?.open(ring, options)
    }

    /// Opens a checkpoint for writes that will be discarded with it. It must not be opened again.
    pub(crate) fn open_scratch(path: &Path, ring: &DekRing) -> Result<Db, DbError> {
        let settings = |db: &DB| Settings::read(db, path, ring);
        let lease = PathLease::acquire(path);
        Db::open_in(
            OpenMode::Scratch,
            path,
            lease,
            &DbOptions::default(),
            settings,
        )
    }

    /// Checks that a database opens, without changing it. A writable open deletes the files that a
    /// damaged manifest or WAL does not lead to.
    pub(super) fn probe(
        path: &Path,
        ring: &DekRing,
        options: &DbOptions,
    ) -> Result<Probed, DbError> {
        let lease = PathLease::acquire(path);
        let db = Db::open_read_only(path, ring, options)?;
        db.check_batches()?;
        Ok(Probed {
            path: path.to_owned(),
            applied: db.applied()?,
            has_wal_gap: db.mode == OpenMode::ReadOnly(Wal::Ignore),
            lease,
        })
    }

    /// Opens the result of [`repair::repair_copy`], in which any record may be missing or outdated.
    pub(super) fn open_repaired(path: &Path, ring: &DekRing) -> Result<Db, DbError> {
        let settings = |db: &DB| match Settings::read(db, path, ring) {
            Err(error) if error.kind() == FailureKind::Corruption => {
                Settings::from_salt_file(path, ring).ok_or(error)
            }
            settings => settings,
        };
        let lease = PathLease::acquire(path);
        let db = Db::open_in(
            OpenMode::Repaired,
            path,
            lease,
            &DbOptions::default(),
            settings,
        )?;
        if db.applied().is_err() {
            let mut changes = db.changes();
            changes.put_record(meta::APPLIED, &LogPosition::default())?;
            changes.commit()?;
        }
        Ok(db)
    }

    /// Writes [`SALT_FILE`], unless it is intact. The database works without it.
    fn write_salt_file(&self) -> Result<(), DbError> {
        let salt = required_meta(&self.db, &self.path, meta::SALT)?;
        let file = self.path.join(SALT_FILE);
        if !std::fs::read(&file).is_ok_and(|stored| stored == salt)
            && let Err(error) = state_dir::write_atomic(&file, &salt, state_dir::FILE_MODE)
        {
            tracing::warn!(%error, "cannot store a copy of the database's salt");
        }
        Ok(())
    }

    /// Opens a database without modifying its directory, even on a read-only mount. A WAL with a
    /// gap is ignored.
    pub(crate) fn open_read_only(
        path: &Path,
        ring: &DekRing,
        options: &DbOptions,
    ) -> Result<Db, DbError> {
        let settings = |db: &DB| Settings::read(db, path, ring);
        let open = |wal| Db::open_in(OpenMode::ReadOnly(wal), path, None, options, settings);
        let db = open(Wal::Replay)?;

        // If the table files do not open on their own either, `check_batches` reports the gap.
        if matches!(db.read_last_batch(), Err(DbError::LostWrites(_)))
            && let Ok(flushed) = open(Wal::Ignore)
            && flushed.read_last_batch().is_ok()
        {
            return Ok(flushed);
        }
        Ok(db)
    }

    /// Opens or creates a database. `settings` runs once RocksDB is open, to read or initialize its
    /// settings. A writable database needs the `lease` of its path.
    fn open_in(
        mode: OpenMode,
        path: &Path,
        lease: Option<PathLease>,
        options: &DbOptions,
        settings: impl FnOnce(&DB) -> Result<Settings, DbError>,
    ) -> Result<Db, DbError> {
        let cache = Cache::new_lru_cache(options.block_cache_bytes);
        let db = open_rocksdb(mode, path, options, &cache)?;
        Ok(Db {
            settings: settings(&db)?,
            db,
            path: path.to_owned(),
            wal_error: OnceLock::new(),
            last_batch: Mutex::new(0),
            corruption: OnceLock::new(),
            cache,
            options: *options,
            cleanup: DirCleanup::default(),
            mode,
            _lease: lease,
        })
    }

    /// Returns the number of the last write batch. Fails if earlier batches have been lost.
    pub(super) fn check_batches(&self) -> Result<u64, DbError> {
        if let Some(file) = manifest::find_truncated(&self.path) {
            return Err(DbError::TruncatedManifest(file.display().to_string()));
        }
        self.read_last_batch()
    }

    /// Returns the number of the last write batch. Fails if there is a gap before it.
    fn read_last_batch(&self) -> Result<u64, DbError> {
        let mut options = ReadOptions::default();
        options.set_iterate_range(PrefixRange(meta::BATCH));
        let family = self.family(ColumnFamily::Meta);
        let mut numbers = Vec::new();
        let rows = self
            .db
            .iterator_cf_opt(family, options, IteratorMode::Start);
        for row in rows {
            let (key, _) = row.map_err(|error| self.read_error("scan", error))?;
            numbers.extend(key.last_chunk().copied().map(u64::from_be_bytes));
        }

        if numbers.len() > 1 {
            return Err(DbError::LostWrites(self.path.display().to_string()));
        }
        Ok(numbers.pop().unwrap_or(0))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self.mode, OpenMode::ReadOnly(_))
    }

    /// Deletes the [`meta::INSTALLING`] record. Call it once the raft log is durably reset.
    pub(super) fn finish_install(&self) -> Result<(), DbError> {
        let mut changes = self.changes();
        changes.delete(ColumnFamily::Meta, meta::INSTALLING);
        changes.commit_synced()
    }

    /// Returns the schema with which the database was created.
    pub(crate) fn schema(&self) -> &Schema {
        &self.settings.schema
    }

    /// Describes the corruption that a read has found since the database was opened, if any.
    pub(crate) fn corruption(&self) -> Option<String> {
        let reason = self.corruption.get()?;
        Some(format!(
            "database is corrupt ({reason}); stop this manager and run `swarm-db rejoin` on its \
             state directory, or `swarm-db salvage` if no other manager is healthy"
        ))
    }

    /// Records corruption that a read has found, so that the manager reports it and stops leading.
    pub(crate) fn record_corruption(&self, error: &impl fmt::Display) {
        if self.corruption.set(error.to_string()).is_ok() && !self.is_read_only() {
            tracing::error!(%error, "database is corrupt");
        }
    }

    /// Wraps the error of a read, and records it if it shows corruption.
    fn read_error(&self, operation: &str, error: rocksdb::Error) -> DbError {
        if FailureKind::of_rocksdb(error.as_ref()) == FailureKind::Corruption {
            self.record_corruption(&error);
        }
        rocksdb_error(operation, &self.path, error)
    }

    pub fn options(&self) -> DbOptions {
        self.options
    }

    /// Schedules the files for removal once the last reference is dropped.
    pub(crate) fn remove_when_closed(&self) {
        self.cleanup.0.get_or_init(|| self.path.clone());
    }

    /// Returns the sealer for this database's rows.
    pub(crate) fn sealer(&self) -> &Arc<Sealer> {
        &self.settings.sealer
    }

    /// Returns the hasher for this database's index keys.
    pub(crate) fn hasher(&self) -> &IndexHasher {
        &self.settings.hasher
    }

    /// Switches to the ring's current key and durably reseals the key for index hashes. The caller
    /// must reseal the rows.
    pub(crate) fn set_keys(&self, ring: DekRing) -> Result<(), DbError> {
        let sealer = self.sealer();
        let sealed = required_meta(&self.db, &self.path, meta::INDEX_KEY)?;
        let reseal = || {
            let index_key = sealer.open(&INDEX_KEY_CONTEXT, 0, &sealed)?.body;
            sealer.set_keys(ring)?;
            sealer.seal(&INDEX_KEY_CONTEXT, b"", &index_key)
        };

        let resealed = reseal().map_err(|error| seal_error(&self.path, meta::INDEX_KEY, error))?;
        let mut changes = self.changes();
        changes.put(ColumnFamily::Meta, meta::INDEX_KEY, &resealed);
        changes.commit_synced()
    }

    /// Flushes and compacts the database, which removes overwritten values from the SST and WAL
    /// files. Does not compact `uniq`, which has no sealed values. Slow for large databases.
    pub fn flush_and_compact(&self) -> Result<(), DbError> {
        self.flush()?;
        let mut options = CompactOptions::default();
        // Allow automatic compactions to run concurrently.
        options.set_exclusive_manual_compaction(false);
        // The files of the last level may hold values that a view needed when they were written.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let unbounded = None::<&[u8]>;
        for family in ColumnFamily::ALL {
            if family != ColumnFamily::Uniq {
                self.db
                    .compact_range_cf_opt(self.family(family), unbounded, unbounded, &options);
            }
        }
        Ok(())
    }

    /// Rewrites the files that hold a range of keys, without the deleted and overwritten values
    /// that no view needs.
    pub(super) fn rewrite(&self, family: ColumnFamily, keys: Range<&[u8]>) -> Result<(), DbError> {
        self.flush()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db.compact_range_cf_opt(
            self.family(family),
            Some(keys.start),
            Some(keys.end),
            &options,
        );
        Ok(())
    }

    /// Reads the latest value of a key.
    pub fn get(&self, family: ColumnFamily, key: &[u8]) -> Result<Option<Vec<u8>>, DbError> {
        self.db
            .get_cf(self.family(family), key)
            .map_err(|error| self.read_error("read from", error))
    }

    /// Reads the latest version of a `meta` record.
    pub fn record<R: Record>(&self, key: &[u8]) -> Result<Option<R>, DbError> {
        self.get(ColumnFamily::Meta, key)?
            .map(|bytes| decode_record(&self.path, key, &bytes))
            .transpose()
    }

    /// Returns the last applied entry.
    pub fn applied(&self) -> Result<LogPosition, DbError> {
        let bytes = required_meta(&self.db, &self.path, meta::APPLIED)?;
        decode_record(&self.path, meta::APPLIED, &bytes)
    }

    /// Takes a RocksDB snapshot. It pins obsolete files, so do not hold it for long.
    pub fn view(self: &Arc<Self>) -> View {
        View::new(self.clone())
    }

    /// Starts a batch of changes.
    pub fn changes(&self) -> Changes<'_> {
        self.changes_with_capacity(0)
    }

    /// Like [`Db::changes`], for about `bytes` of keys and values.
    pub(super) fn changes_with_capacity(&self, bytes: usize) -> Changes<'_> {
        Changes {
            db: self,
            batch: WriteBatch::with_capacity_bytes(bytes),
        }
    }

    /// Fails if an earlier append to the WAL has failed; see `wal_error`.
    fn check_wal(&self) -> Result<(), DbError> {
        self.wal_error.get().cloned().map_or(Ok(()), Err)
    }

    /// Makes everything written so far durable.
    pub fn sync_wal(&self) -> Result<(), DbError> {
        fail::fail_point!("db::sync_wal", |_| Err(DbError::Files(
            "injected failure of a database sync".into()
        )));
        self.check_wal()?;
        self.db
            .flush_wal(true)
            .map_err(|error| rocksdb_error("sync", &self.path, error))
    }

    /// Atomically writes all unflushed changes of all families to SST files.
    pub fn flush(&self) -> Result<(), DbError> {
        self.check_wal()?;
        let families = ColumnFamily::ALL.map(|family| self.family(family));
        self.db
            .flush_cfs_opt(&families, &FlushOptions::default())
            .map_err(|error| rocksdb_error("flush", &self.path, error))
    }

    /// Flushes the database if the disk has room for that. Returns an index up to which all entries
    /// are in the table files, so that the raft log can drop them.
    ///
    /// A failed flush would stop all writes. On a nearly full disk the raft log therefore keeps the
    /// entries since RocksDB's last flush, which [`DbOptions::wal_bytes`] limits.
    pub fn flush_for_log_compaction(&self) -> Result<u64, DbError> {
        let wal_bytes = files::total_file_bytes(&self.path, ".log");
        if state_dir::free_bytes(&self.path).is_ok_and(|free| free < 2 * wal_bytes) {
            tracing::warn!("skipping a flush of the database for lack of space");
            return self.read_flushed_index();
        }

        let applied = self.applied()?;
        self.flush()?;
        Ok(applied.index)
    }

    /// Reads the applied index from the table files alone.
    fn read_flushed_index(&self) -> Result<u64, DbError> {
        let mode = OpenMode::ReadOnly(Wal::Ignore);
        let tables = open_rocksdb(mode, &self.path, &self.options, &self.cache)?;
        let bytes = required_meta(&tables, &self.path, meta::APPLIED)?;
        let applied: LogPosition = decode_record(&self.path, meta::APPLIED, &bytes)?;
        Ok(applied.index)
    }

    /// Creates a checkpoint in the new directory `target`, using hard links where possible. Fails
    /// if the manifest is damaged, because the checkpoint would then open as an earlier state.
    pub fn checkpoint(&self, target: &Path) -> Result<(), DbError> {
        self.check_wal()?;
        let create = || Checkpoint::new(&self.db)?.create_checkpoint(target);

        // RocksDB fails if it cannot copy its file of options, which is never read. Setting an
        // option writes that file again, and the default family holds no data.
        let mut created = create();
        if created
            .as_ref()
            .is_err_and(|error| FailureKind::of_rocksdb(error.as_ref()) == FailureKind::Corruption)
            && self
                .db
                .set_options(&[("disable_auto_compactions", "true")])
                .is_ok()
        {
            created = create();
        }
        created.map_err(|error| rocksdb_error("copy", &self.path, error))?;

        require_complete_manifest(target)
    }

    /// Checks that the manifest on the disk leads to the table files in use, without writing
    /// anything.
    pub(crate) fn verify_manifest(&self) -> Result<(), DbError> {
        const RETRIES: usize = 10;
        const BACKOFF: Duration = Duration::from_millis(100);

        // A flush or a compaction can change the files in the middle of an attempt.
        for _ in 0..RETRIES {
            if self.verify_manifest_once().is_ok() {
                return Ok(());
            }
            std::thread::sleep(BACKOFF);
        }
        self.verify_manifest_once()
    }

    fn verify_manifest_once(&self) -> Result<(), DbError> {
        require_complete_manifest(&self.path)?;

        let names = |db: &DB| -> Result<BTreeSet<String>, DbError> {
            let files = db
                .live_files()
                .map_err(|error| rocksdb_error("list the files of", &self.path, error))?;
            Ok(files.into_iter().map(|file| file.name).collect())
        };
        let mode = OpenMode::ReadOnly(Wal::Ignore);
        let stored = open_rocksdb(mode, &self.path, &self.options, &self.cache)?;
        if names(&stored)? != names(&self.db)? {
            return Err(DbError::LostWrites(self.path.display().to_string()));
        }
        Ok(())
    }

    /// Returns an integer property, such as `rocksdb.estimate-num-keys`.
    pub fn property(&self, family: ColumnFamily, name: &str) -> Result<Option<u64>, DbError> {
        self.db
            .property_int_value_cf(self.family(family), name)
            .map_err(|error| rocksdb_error("query", &self.path, error))
    }

    /// Returns false only if no SST file of a family records a deletion. Any file could otherwise hold
    /// the deleted value.
    pub(super) fn may_have_deletions(&self, family: ColumnFamily) -> bool {
        // The list of live files has the counts of only 20 files. This property reads those of all.
        let name = rocksdb::properties::AGGREGATED_TABLE_PROPERTIES;
        let totals = self.db.property_value_cf(self.family(family), name);
        let totals = totals.ok().flatten().unwrap_or_default();
        !totals.split("; ").any(|it| it == "# deletions=0")
    }

    /// Lists the live SST files.
    pub fn table_files(&self) -> Result<Vec<TableFile>, DbError> {
        let files = self.db.live_files();
        let files = files.map_err(|error| rocksdb_error("list the files of", &self.path, error))?;
        let files = files.into_iter().filter_map(|file| {
            let has_name = |family: &ColumnFamily| family.name() == file.column_family_name;
            Some(TableFile {
                family: ColumnFamily::ALL.into_iter().find(has_name)?,
                path: self.path.join(file.name.trim_start_matches('/')),
                bytes: file.size as u64,
            })
        });
        Ok(files.collect())
    }

    /// Lists the files that make up a flushed database, sorted by name. RocksDB recreates all
    /// others. The copy of the salt is included so that a damaged backup can be salvaged.
    pub(super) fn files_to_back_up(&self) -> Result<Vec<PathBuf>, DbError> {
        let current = self.path.join("CURRENT");
        let manifest =
            manifest::current(&self.path).map_err(|error| StateDirError::read(&current, error))?;

        let mut paths = vec![current, manifest, self.path.join(SALT_FILE)];
        paths.extend(self.table_files()?.into_iter().map(|file| file.path));
        paths.sort();
        Ok(paths)
    }

    /// Checks every block checksum of an SST file, and records any corruption. A file that a
    /// compaction has deleted meanwhile passes.
    pub(crate) fn verify_table(&self, file: &TableFile) -> Result<(), DbError> {
        let Err(error) = table_file::verify(&file.path) else {
            return Ok(());
        };
        if !self.table_files()?.contains(file) {
            return Ok(());
        }
        if error.kind() == FailureKind::Corruption {
            self.record_corruption(&error);
        }
        Err(error)
    }

    /// Reads all SST files to find corruption that no other read has met yet.
    pub(crate) fn verify_tables(&self) -> Result<(), DbError> {
        let files = self.table_files()?;
        files.iter().try_for_each(|file| self.verify_table(file))
    }

    /// Flushes the database, so that no row depends on the WAL or the raft log, and verifies the
    /// SST files. Also fails on corruption that is already known.
    pub(crate) fn flush_and_verify(&self) -> Result<(), DbError> {
        if let Some(corruption) = self.corruption() {
            return Err(DbError::Files(corruption));
        }
        self.flush()?;
        self.verify_tables()
    }

    /// Returns the block cache usage in bytes.
    pub fn block_cache_bytes(&self) -> usize {
        self.cache.get_usage()
    }

    /// Returns the memory of all memtables in bytes, including those that await their flush.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        let size = |family| self.property(family, "rocksdb.size-all-mem-tables").ok()?;
        ColumnFamily::ALL.into_iter().filter_map(size).sum()
    }

    /// Compacts the database if deleted or replaced rows take a large share of its files, and
    /// returns whether it did. May read every row to find out. Gives up if `cancelled` returns true
    /// or disk space is short.
    pub(crate) fn reclaim_space(
        self: &Arc<Self>,
        cancelled: &dyn Fn() -> bool,
    ) -> Result<bool, DbError> {
        const GARBAGE_BYTES_MIN: u64 = 16 << 20;
        let file_bytes = files::total_file_bytes(&self.path, ".sst")
            + files::total_file_bytes(&self.path, ".log");

        let mut live_bytes = 0;
        for family in ColumnFamily::ALL {
            let view = self.view();
            let mut rows = view.all_rows(family);
            while let Some((key, value)) = rows.next_row()? {
                live_bytes += (key.len() + value.len()) as u64;
                // The garbage must be at least half of the live data, plus `GARBAGE_BYTES_MIN`.
                if file_bytes < live_bytes + live_bytes / 2 + GARBAGE_BYTES_MIN || cancelled() {
                    return Ok(false);
                }
            }
        }

        // The compaction writes the live rows before it deletes anything.
        if state_dir::require_free(&self.path, live_bytes + GARBAGE_BYTES_MIN).is_err() {
            return Ok(false);
        }
        self.flush_and_compact()?;
        Ok(true)
    }

    fn family(&self, family: ColumnFamily) -> &rocksdb::ColumnFamily {
        let handle = self.db.cf_handle(family.name());
        handle.expect("a database opens only if it has every family")
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        if !matches!(
            self.mode,
            OpenMode::ReadOnly(_) | OpenMode::Scratch | OpenMode::CreateUnsynced
        ) && let Err(error) = self.sync_wal()
        {
            tracing::warn!(%error, "cannot sync database on close");
        }
        self.db.cancel_all_background_work(true);
    }
}

impl fmt::Debug for Db {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Db({})", self.path.display())
    }
}

/// An atomic write batch.
pub struct Changes<'a> {
    db: &'a Db,
    batch: WriteBatch,
}

impl<'a> Changes<'a> {
    pub(crate) fn db(&self) -> &'a Db {
        self.db
    }

    pub fn put(&mut self, family: ColumnFamily, key: &[u8], value: &[u8]) {
        self.batch.put_cf(self.db.family(family), key, value);
    }

    pub(crate) fn delete(&mut self, family: ColumnFamily, key: &[u8]) {
        self.batch.delete_cf(self.db.family(family), key);
    }

    /// Encodes a record and puts it into the `meta` family.
    pub(crate) fn put_record<R: Record>(&mut self, key: &[u8], record: &R) -> Result<(), DbError> {
        let bytes =
            codec::encode(record).map_err(|error| record_error(&self.db.path, key, error))?;
        self.put(ColumnFamily::Meta, key, &bytes);
        Ok(())
    }

    pub fn is_empty(&self) -> bool {
        self.batch.is_empty()
    }

    /// Writes the batch. It survives a process crash, and a power loss after the next sync.
    pub fn commit(self) -> Result<(), DbError> {
        self.write(|db, batch| db.write_opt(batch, &WriteOptions::default()))
    }

    /// Writes the batch, and makes it and everything before it durable.
    pub fn commit_synced(self) -> Result<(), DbError> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.write(|db, batch| db.write_opt(batch, &options))
    }

    /// Writes the batch to the memtables alone. Any crash before the next flush loses it.
    pub(super) fn commit_without_wal(self) -> Result<(), DbError> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);

        // RocksDB stalls a write until a flush has made room, even if that flush has failed on a
        // full disk. A new attempt returns that failure instead, so wait out a stall here.
        options.set_no_slowdown(true);
        self.write(|db, batch| {
            loop {
                match db.write_opt(WriteBatch::from_data(batch.data()), &options) {
                    Err(error) if error.kind() == rocksdb::ErrorKind::Incomplete => {
                        std::thread::sleep(STALL_POLL_INTERVAL);
                    }
                    result => return result,
                }
            }
        })
    }

    fn write(
        mut self,
        write_batch: impl FnOnce(&rocksdb::DB, WriteBatch) -> Result<(), rocksdb::Error>,
    ) -> Result<(), DbError> {
        fail::fail_point!("db::write", |_| Err(DbError::Files(
            "injected failure of a database write".into()
        )));
        fail::fail_point!("db::before_write");

        // Replace the previous batch's key, so that `check_batches` can detect a lost batch.
        let mut last_batch = self.db.last_batch.lock();
        let batch_key = |number: u64| [meta::BATCH, &number.to_be_bytes()].concat();
        self.delete(ColumnFamily::Meta, &batch_key(*last_batch));
        self.put(ColumnFamily::Meta, &batch_key(*last_batch + 1), b"");

        self.db.check_wal()?;
        if let Err(error) = write_batch(&self.db.db, self.batch) {
            // RocksDB names the file in its message, and WAL files end in `.log`.
            let in_wal = error.as_ref().contains(".log: ");
            let error = rocksdb_error("write to", &self.db.path, error);
            if in_wal {
                self.db.wal_error.get_or_init(|| error.clone());
            }
            return Err(error);
        }

        *last_batch += 1;
        fail::fail_point!("db::after_write");
        Ok(())
    }
}

/// Opens or creates the RocksDB instance at `path`.
fn open_rocksdb(
    mode: OpenMode,
    path: &Path,
    options: &DbOptions,
    cache: &Cache,
) -> Result<DB, DbError> {
    const FAIL_IF_WAL_EXISTS: bool = false;
    let auto_compact = !matches!(mode, OpenMode::Repaired | OpenMode::Scratch);
    let families = family_descriptors(options, cache, auto_compact);

    match mode {
        OpenMode::Create | OpenMode::CreateUnsynced => {
            let mut db_options = database_options(options);
            db_options.create_if_missing(true);
            db_options.create_missing_column_families(true);
            db_options.set_error_if_exists(true);
            DB::open_cf_descriptors(&db_options, path, families)
                .map_err(|error| rocksdb_error("create", path, error))
        }
        OpenMode::ReadWrite | OpenMode::Repaired | OpenMode::Scratch => {
            DB::open_cf_descriptors(&database_options(options), path, families)
                .map_err(|error| rocksdb_error("open", path, error))
        }
        OpenMode::ReadOnly(wal) => {
            let mut db_options = read_only_options(options);
            if wal == Wal::Ignore {
                // RocksDB replays every WAL file that it finds, and the parent directory has none.
                db_options.set_wal_dir(files::parent_of(path));
            }
            DB::open_cf_descriptors_read_only(&db_options, path, families, FAIL_IF_WAL_EXISTS)
                .map_err(|error| rocksdb_error("open", path, error))
        }
    }
}

/// Fails unless the manifest of the database at `path` passes [`manifest::is_complete`].
fn require_complete_manifest(path: &Path) -> Result<(), DbError> {
    let file = manifest::current(path)
        .map_err(|error| StateDirError::read(&path.join("CURRENT"), error))?;
    if !manifest::is_complete(&file).map_err(|error| StateDirError::read(&file, error))? {
        return Err(DbError::TruncatedManifest(file.display().to_string()));
    }
    Ok(())
}

/// Deletes the WAL of a closed database, which reverts it to its last flush.
pub(super) fn remove_wal(path: &Path) -> Result<(), StateDirError> {
    for file in files::children(path).map_err(|error| StateDirError::read(path, error))? {
        if file.extension().is_some_and(|extension| extension == "log") {
            std::fs::remove_file(&file)
                .map_err(|error| StateDirError::io("remove", &file, error))?;
        }
    }
    state_dir::sync_dir(path)
}

/// Reads a `meta` value that every database has.
fn required_meta(db: &DB, path: &Path, key: &[u8]) -> Result<Vec<u8>, DbError> {
    let missing = || DbError::MissingRecord {
        path: path.display().to_string(),
        record: String::from_utf8_lossy(key).into_owned(),
    };
    let family = db.cf_handle(ColumnFamily::Meta.name());
    db.get_cf(family.ok_or_else(missing)?, key)
        .map_err(|error| rocksdb_error("read from", path, error))?
        .ok_or_else(missing)
}

fn decode_record<R: Record>(path: &Path, key: &[u8], bytes: &[u8]) -> Result<R, DbError> {
    codec::decode(bytes).map_err(|error| record_error(path, key, error))
}

fn record_error(path: &Path, key: &[u8], error: CodecError) -> DbError {
    DbError::Record {
        record: String::from_utf8_lossy(key).into_owned(),
        path: path.display().to_string(),
        error,
    }
}

fn rows_sealer(path: &Path, ring: &DekRing, salt: &[u8]) -> Result<Arc<Sealer>, DbError> {
    let sealer = Sealer::new(ring.clone(), salt, "rows").map(Arc::new);
    sealer.map_err(|error| seal_error(path, meta::SALT, error))
}

fn seal_error(path: &Path, key: &[u8], error: SealError) -> DbError {
    DbError::Sealed {
        record: String::from_utf8_lossy(key).into_owned(),
        path: path.display().to_string(),
        error,
    }
}
