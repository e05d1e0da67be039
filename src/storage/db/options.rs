//! RocksDB tuning: memory limits and column family options.

use std::path::Path;

use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBCompressionType, DBRecoveryMode, Env,
    LogLevel, Options,
};

use super::ColumnFamily;
use super::error::{DbError, rocksdb_error};

/// Memory and disk limits. No memory is allocated up front.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DbOptions {
    /// Total memtable size across column families.
    pub write_buffer_bytes: usize,
    /// Block cache size, including indexes and filters.
    pub block_cache_bytes: usize,
    /// Size of RocksDB's WAL at which the memtables are flushed. A start replays up to this much,
    /// and needs as much free disk space.
    pub wal_bytes: u64,
}

impl Default for DbOptions {
    fn default() -> DbOptions {
        DbOptions {
            write_buffer_bytes: 64 << 20,
            block_cache_bytes: 64 << 20,
            wal_bytes: 16 << 20,
        }
    }
}

/// RocksDB's default of 4 MiB suits larger databases.
const MANIFEST_PREALLOCATION_BYTES: usize = 64 << 10;

/// Builds the database-wide options.
pub(super) fn database_options(path: &Path, options: &DbOptions) -> Result<Options, DbError> {
    let mut db = wal_tracking_options(path)?;
    db.set_paranoid_checks(true);
    db.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    db.set_max_total_wal_size(options.wal_bytes);
    db.set_bytes_per_sync(WRITE_BACK_BYTES);
    db.set_wal_bytes_per_sync(WRITE_BACK_BYTES);
    db.set_db_write_buffer_size(options.write_buffer_bytes);
    // The WAL keeps the families consistent, so atomic flushes are not needed. With them, RocksDB
    // 7.8 built with assertions aborts if a flush, compaction or checkpoint overlaps an automatic
    // flush.
    db.set_atomic_flush(false);
    db.set_max_background_jobs(2);
    db.set_max_open_files(256);
    // Child processes must not keep a dead manager's files open.
    db.set_is_fd_close_on_exec(true);
    db.set_keep_log_file_num(3);
    db.set_max_log_file_size(4 << 20);
    // RocksDB 7.8 with assertions, as Debian builds it, aborts on the next message after its info
    // log hits a full disk. So log only the header; errors still reach the caller as statuses.
    db.set_log_level(LogLevel::Header);
    db.set_stats_dump_period_sec(0);
    db.set_stats_persist_period_sec(0);
    // Keep the manifest small; the default is 1 GiB.
    db.set_max_manifest_file_size(1 << 20);
    db.set_manifest_preallocation_size(MANIFEST_PREALLOCATION_BYTES);
    Ok(db)
}

/// Bytes appended to a file after which RocksDB starts writeback. Otherwise dirty pages accumulate
/// and stall the next sync, including the raft log's.
const WRITE_BACK_BYTES: u64 = 512 << 10;

/// An options file that enables WAL tracking in the manifest, which the Rust bindings cannot set.
/// Without it, RocksDB silently ignores a missing or truncated WAL that had been synced.
const WAL_TRACKING_OPTIONS: &str = "\
[Version]
  rocksdb_version=7.8.3
  options_file_version=1.1
[DBOptions]
  track_and_verify_wals_in_manifest=true
[CFOptions \"default\"]
";

/// Returns a function that wraps an I/O error on a temporary file. `path` is the database's path.
pub(super) fn temp_file_error(path: &Path) -> impl FnOnce(std::io::Error) -> DbError {
    move |error| {
        DbError::Files(format!(
            "cannot prepare the options of the database {}: {error}; is there space for temporary \
             files?",
            path.display()
        ))
    }
}

/// Loads [`WAL_TRACKING_OPTIONS`] through a temporary file.
fn wal_tracking_options(path: &Path) -> Result<Options, DbError> {
    let dir = tempfile::tempdir().map_err(temp_file_error(path))?;
    std::fs::write(dir.path().join("OPTIONS-000001"), WAL_TRACKING_OPTIONS)
        .map_err(temp_file_error(path))?;
    let load_error = |error| rocksdb_error("set the options of", path, error);
    let env = Env::new().map_err(load_error)?;
    let cache = Cache::new_lru_cache(0);
    let ignore_unknown_options = true;
    let loaded = Options::load_latest(dir.path(), env, ignore_unknown_options, cache);
    let (options, _families) = loaded.map_err(load_error)?;
    Ok(options)
}

pub(super) fn family_descriptors(
    options: &DbOptions,
    cache: &Cache,
) -> Vec<ColumnFamilyDescriptor> {
    let mut descriptors = vec![ColumnFamilyDescriptor::new(
        rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
        family_options(ColumnFamily::Meta, options, cache),
    )];
    descriptors.extend(ColumnFamily::ALL.map(|family| {
        ColumnFamilyDescriptor::new(family.name(), family_options(family, options, cache))
    }));
    descriptors
}

/// Fraction of a memtable used for its Bloom filter.
const MEMTABLE_FILTER_RATIO: f64 = 0.01;

fn family_options(family: ColumnFamily, options: &DbOptions, cache: &Cache) -> Options {
    let mut cf = Options::default();
    let buffer_bytes = match family {
        ColumnFamily::Meta => 1 << 20,
        // Only 8 MiB by default, because even an idle RocksDB preallocates a slightly larger WAL.
        _ => (options.write_buffer_bytes / 8).max(1 << 20),
    };
    cf.set_write_buffer_size(buffer_bytes);
    cf.set_max_write_buffer_number(3);
    // Small arena blocks keep an idle manager's memory use low.
    cf.set_arena_block_size(64 << 10);
    // Most transactional lookups are for absent keys, which the filter answers cheaply.
    cf.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    cf.set_memtable_whole_key_filtering(true);
    cf.set_level_compaction_dynamic_level_bytes(true);
    cf.set_target_file_size_base(8 << 20);
    // Keys are uniformly distributed, so each compaction of L0 rewrites all of L1. Compact rarely.
    cf.set_level_zero_file_num_compaction_trigger(8);
    cf.set_max_bytes_for_level_base(256 << 20);
    // Small records and ciphertext do not compress. Indexes are compressed at the bottom level.
    cf.set_compression_type(DBCompressionType::None);
    if matches!(family, ColumnFamily::Uniq | ColumnFamily::Idx) {
        cf.set_bottommost_compression_type(DBCompressionType::Lz4);
    }
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // A full (not block-based) filter with 10 bits per key.
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(true);
    table.set_format_version(5);
    cf.set_block_based_table_factory(&table);
    cf
}
