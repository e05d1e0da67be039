//! RocksDB tuning: memory limits, column family options and the table format.

use rocksdb::{
    BlockBasedOptions, Cache, ChecksumType, ColumnFamilyDescriptor, DBCompressionType,
    DBRecoveryMode, LogLevel, Options,
};

use super::ColumnFamily;

// The format of SST files is pinned, because RocksDB's defaults change and an earlier version cannot
// read a later format. The only compression is LZ4. To change any of these, change `raft/FORMAT`.
pub(super) const TABLE_FORMAT_VERSION: i32 = 5;
pub(super) const TABLE_CHECKSUM: ChecksumType = ChecksumType::XXH3;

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
    /// Whether a write to a file waits for the writeback of earlier ones. That slows RocksDB down,
    /// but keeps it from queueing whole table files on a disk that a raft log needs too.
    pub waits_for_write_back: bool,
    /// Whether the rows of one table can be rewritten without those of the others. A compaction
    /// then splits the newest files of objects by table, and puts them on a level of their own.
    pub separates_tables: bool,
}

impl Default for DbOptions {
    fn default() -> DbOptions {
        DbOptions {
            write_buffer_bytes: 64 << 20,
            block_cache_bytes: 64 << 20,
            wal_bytes: 16 << 20,
            waits_for_write_back: false,
            separates_tables: false,
        }
    }
}

/// RocksDB's default of 4 MiB suits larger databases.
const MANIFEST_PREALLOCATION_BYTES: usize = 64 << 10;

/// Builds the database-wide options.
pub(super) fn database_options(options: &DbOptions) -> Options {
    let mut db = Options::default();
    // Without this, the table files of different families are consistent only with the WAL.
    db.set_atomic_flush(true);
    db.set_paranoid_checks(true);
    db.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    db.set_max_total_wal_size(options.wal_bytes);
    db.set_bytes_per_sync(WRITE_BACK_BYTES);
    db.set_wal_bytes_per_sync(WRITE_BACK_BYTES);
    db.set_db_write_buffer_size(options.write_buffer_bytes);
    db.set_max_background_jobs(2);
    db.set_max_open_files(256);
    // Child processes must not keep a dead manager's files open.
    db.set_is_fd_close_on_exec(true);
    db.set_keep_log_file_num(3);
    db.set_max_log_file_size(4 << 20);
    // Failed flushes and compactions, and write stalls.
    db.set_log_level(LogLevel::Warn);
    db.set_stats_dump_period_sec(0);
    db.set_stats_persist_period_sec(0);
    // Keep the manifest small; the default is 1 GiB.
    db.set_max_manifest_file_size(1 << 20);
    db.set_manifest_preallocation_size(MANIFEST_PREALLOCATION_BYTES);
    // Only an abandoned snapshot transfer leaves writes that are in neither the WAL nor a table.
    db = with_option(db, "avoid_flush_during_shutdown=true");
    if options.waits_for_write_back {
        db = with_option(db, "strict_bytes_per_sync=true");
    }
    db
}

/// Sets an option for which RocksDB's C API has no setter.
fn with_option(mut options: Options, setting: &str) -> Options {
    let changed = options.get_options_from_string(setting);
    changed.expect("the linked RocksDB has this option")
}

/// Builds the database-wide options for a read-only open.
pub(super) fn read_only_options(options: &DbOptions) -> Options {
    let mut db = database_options(options);
    // Versions before 0.7 flushed the families separately, and listed in the manifest the WAL files
    // without which the families disagree. This option checks that those files are complete. A
    // writable open replays them and clears the list, because the raft log covers any later WAL.
    // Without the option, a read-only open would try to clear the list too, and crash.
    db.set_track_and_verify_wals_in_manifest(true);
    db
}

/// Bytes appended to a file after which RocksDB starts writeback. Otherwise dirty pages accumulate
/// and stall the next sync, including the raft log's.
const WRITE_BACK_BYTES: u64 = 512 << 10;

pub(super) fn family_descriptors(
    options: &DbOptions,
    cache: &Cache,
    auto_compact: bool,
) -> Vec<ColumnFamilyDescriptor> {
    let describe = |name: &str, family: ColumnFamily| {
        let mut options = family_options(family, options, cache);
        options.set_disable_auto_compactions(!auto_compact);
        ColumnFamilyDescriptor::new(name, options)
    };

    let mut descriptors = vec![describe(
        rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
        ColumnFamily::Meta,
    )];
    descriptors.extend(ColumnFamily::ALL.map(|family| describe(family.name(), family)));
    descriptors
}

/// Fraction of a memtable used for its Bloom filter.
const MEMTABLE_FILTER_RATIO: f64 = 0.01;

fn family_options(family: ColumnFamily, options: &DbOptions, cache: &Cache) -> Options {
    // As soon as no view needs them, RocksDB would rewrite the files that have nothing below them,
    // such as all those of an installed snapshot, in case they hold dead values. Leave that to the
    // ordinary compactions, unless none comes within a day.
    let mut cf = with_option(Options::default(), "bottommost_file_compaction_delay=86400");

    if options.separates_tables && family == ColumnFamily::Obj {
        // The first byte of a row's key is its table.
        let partitioner = "sst_partitioner_factory={id=SstPartitionerFixedPrefixFactory;length=1}";
        cf = with_option(cf, partitioner);
        cf.set_level_compaction_dynamic_level_bytes(false);
    }

    // Only 8 MiB by default, because even an idle RocksDB preallocates a slightly larger WAL. No
    // family gets less, since one full memtable flushes all families.
    cf.set_write_buffer_size((options.write_buffer_bytes / 8).max(1 << 20));
    cf.set_max_write_buffer_number(3);
    // Small arena blocks keep an idle manager's memory use low.
    cf.set_arena_block_size(64 << 10);
    // Most transactional lookups are for absent keys, which the filter answers cheaply.
    cf.set_memtable_prefix_bloom_ratio(MEMTABLE_FILTER_RATIO);
    cf.set_memtable_whole_key_filtering(true);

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
    table.set_format_version(TABLE_FORMAT_VERSION);
    table.set_checksum_type(TABLE_CHECKSUM);
    cf.set_block_based_table_factory(&table);
    cf
}
