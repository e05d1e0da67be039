//! Disk usage by table, column family and file kind.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use serde::Serialize;

use super::entries;
use crate::storage::StoreError;
use crate::storage::db::{ColumnFamily, Db};
use crate::storage::dir::ballast;
use crate::storage::dir::files::total_file_bytes;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::log::{Overlay, RaftLog};
use crate::storage::open::{self, ReadOnlyStores};
use crate::storage::records::encoding::table_name_of_row;
use crate::storage::tables::{Table, rows};

/// Disk usage of a state directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Stats {
    /// The tables that have rows.
    pub tables: Vec<TableStats>,
    pub families: Vec<FamilyStats>,
    /// `None` if the raft log cannot be read.
    pub log: Option<LogStats>,
    pub files: Vec<FileStats>,
    pub reclaimable: Reclaimable,
    /// The largest objects, the largest first.
    pub largest: Vec<LargeObject>,
    /// Number of rows with a malformed header. Their plaintext size is not included.
    pub unreadable_rows: u64,
}

const LARGEST_OBJECTS_MAX: usize = 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LargeObject {
    pub table: &'static str,
    pub id: String,
    pub bytes: u64,
}

/// The rows of one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct TableStats {
    pub table: &'static str,
    pub rows: u64,
    /// Total plaintext size of the objects.
    pub live_bytes: u64,
    /// Size after compression and encryption, including keys, headers and authentication tags.
    pub sealed_bytes: u64,
    /// Bytes of the largest object.
    pub largest_bytes: u64,
}

/// Usage of one column family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct FamilyStats {
    pub family: &'static str,
    pub entries: u64,
    /// Uncompressed size of the live keys and values.
    pub live_bytes: u64,
    /// The number of SST files.
    pub table_files: u64,
    pub table_file_bytes: u64,
}

/// Usage of the raft log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct LogStats {
    pub first: u64,
    pub last: u64,
    pub entries: u64,
    /// Total size of the decrypted entries.
    pub entry_bytes: u64,
    /// Bytes of all files of the log.
    pub file_bytes: u64,
    /// The object changes that the entries contain, by table. Unchanged tables are omitted.
    pub changes: Vec<TableChanges>,
}

/// The changes to one table in the raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct TableChanges {
    pub table: &'static str,
    pub changes: u64,
    /// Total size of the changed objects.
    pub bytes: u64,
}

/// Usage of one kind of file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct FileStats {
    pub kind: &'static str,
    pub files: u64,
    pub bytes: u64,
}

/// Estimates of space that will be reclaimed automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Reclaimable {
    /// Obsolete rows in SST files, reclaimed by RocksDB compaction.
    pub table_file_bytes: u64,
    /// Compacted raft entries, reclaimed when the raft log is purged.
    pub log_file_bytes: u64,
    /// Unused databases, removed at the next start.
    pub leftover_bytes: u64,
}

/// Computes the statistics by streaming the raft log and all rows.
pub(crate) fn compute(dir: &StateDir, stores: &ReadOnlyStores) -> Result<Stats, StoreError> {
    let mut stats = Stats {
        log: stores.log.as_ref().ok().map(log_stats),
        files: file_stats(dir.path()),
        ..Stats::default()
    };
    if let Ok(db) = &stores.db {
        for table in Table::ALL {
            add_table_stats(db, table, &mut stats)?;
        }
        for family in ColumnFamily::ALL {
            stats.families.push(family_stats(db, family)?);
        }
    }

    stats.reclaimable = reclaimable(dir, &stats);
    Ok(stats)
}

fn log_stats(log: &RaftLog<Overlay>) -> LogStats {
    let mut stats = LogStats {
        first: log.first_index(),
        last: log.last_index(),
        file_bytes: log.size_bytes(),
        ..LogStats::default()
    };

    let mut changes: BTreeMap<_, TableChanges> = BTreeMap::new();
    for line in entries::lines(log, stats.first..=stats.last, 0) {
        stats.entries += 1;
        stats.entry_bytes += line.bytes as u64;
        for action in line
            .actions
            .iter()
            .filter(|action| !action.table.is_empty())
        {
            let totals = changes.entry(action.table).or_default();
            totals.table = action.table;
            totals.changes += 1;
            totals.bytes += action.bytes as u64;
        }
    }

    stats.changes.extend(changes.into_values());
    stats
}

fn reclaimable(dir: &StateDir, stats: &Stats) -> Reclaimable {
    let obsolete_bytes =
        |family: &FamilyStats| family.table_file_bytes.saturating_sub(family.live_bytes);
    let is_log_file = |files: &&FileStats| [LOG_FILES, REWRITTEN_LOG_FILES].contains(&files.kind);
    let log_files = stats.files.iter().filter(is_log_file);
    let log_file_bytes: u64 = log_files.map(|files| files.bytes).sum();
    let compacted_bytes = |log: &LogStats| log_file_bytes.saturating_sub(log.entry_bytes);

    let unused = open::unused_databases(dir);
    Reclaimable {
        table_file_bytes: stats.families.iter().map(obsolete_bytes).sum(),
        log_file_bytes: stats.log.as_ref().map_or(0, compacted_bytes),
        leftover_bytes: unused.iter().map(|path| total_file_bytes(path, "")).sum(),
    }
}

/// Adds the rows of a table to `all`, each record under the name of its own table.
fn add_table_stats(db: &Arc<Db>, table: Table, all: &mut Stats) -> Result<(), StoreError> {
    let mut tables: BTreeMap<_, TableStats> = BTreeMap::new();
    let view = db.view();
    let mut cursor = rows::scan(&view, table);
    while let Some((key, sealed)) = cursor.next_row()? {
        let name = table_name_of_row(table, || rows::open_object(db, key, sealed).ok());
        let stats = tables.entry(name).or_default();
        stats.table = name;
        stats.rows += 1;
        stats.sealed_bytes += (key.len() + sealed.len()) as u64;

        match rows::payload_len(sealed) {
            Some(bytes) => {
                stats.live_bytes += bytes;
                stats.largest_bytes = stats.largest_bytes.max(bytes);
                record_if_large(&mut all.largest, name, key, bytes);
            }
            None => all.unreadable_rows += 1,
        }
    }

    all.tables.extend(tables.into_values());
    Ok(())
}

fn record_if_large(largest: &mut Vec<LargeObject>, table: &'static str, key: &[u8], bytes: u64) {
    let position = largest.partition_point(|other| other.bytes >= bytes);
    if position < LARGEST_OBJECTS_MAX {
        let object = LargeObject {
            table,
            id: String::from_utf8_lossy(key.get(1..).unwrap_or_default()).into_owned(),
            bytes,
        };
        largest.insert(position, object);
        largest.truncate(LARGEST_OBJECTS_MAX);
    }
}

fn family_stats(db: &Arc<Db>, family: ColumnFamily) -> Result<FamilyStats, StoreError> {
    let files = db.table_files()?;
    let family_files = files.iter().filter(|file| file.family == family);
    let mut stats = FamilyStats {
        family: family.name(),
        entries: 0,
        live_bytes: 0,
        table_files: family_files.clone().count() as u64,
        table_file_bytes: family_files.map(|file| file.bytes).sum(),
    };

    let view = db.view();
    let mut cursor = view.all_rows(family);
    while let Some((key, value)) = cursor.next_row()? {
        stats.entries += 1;
        stats.live_bytes += (key.len() + value.len()) as u64;
    }
    Ok(stats)
}

const LOG_FILES: &str = "log files";
const REWRITTEN_LOG_FILES: &str = "rewritten log files";

/// Classifies a file by its path relative to the state directory.
fn kind_of(path: &Path) -> &'static str {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let ends = |suffix: &str| name.ends_with(suffix);
    let is_below = |dir: &str| path.components().any(|part| part.as_os_str() == dir);

    if path.starts_with("quarantine") {
        "quarantined data"
    } else if is_below("certificates") {
        "certificates and keys"
    } else if name == ballast::FILE_NAME {
        "ballast (reserved for a full disk)"
    } else if path
        .parent()
        .is_some_and(crate::storage::snapshot::is_incoming)
    {
        "incoming snapshots"
    } else if ends(".raftlog") {
        LOG_FILES
    } else if ends(".rewrite") {
        REWRITTEN_LOG_FILES
    } else if ends(".sst") {
        "table files"
    } else if ends(".log") {
        "write-ahead logs"
    } else if name.starts_with("MANIFEST-") || name.starts_with("OPTIONS-") {
        "manifests and options"
    } else if name.starts_with("LOG") && is_below("db") {
        "RocksDB info logs"
    } else {
        "other"
    }
}

/// Measures the files below `root`, the largest kind first. Skips unreadable entries and symlinks.
fn file_stats(root: &Path) -> Vec<FileStats> {
    let mut kinds = BTreeMap::<_, (u64, u64)>::new();
    let mut directories = vec![root.to_owned()];
    while let Some(dir) = directories.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => directories.push(path),
                Ok(metadata) if metadata.is_file() => {
                    let kind = kind_of(path.strip_prefix(root).unwrap_or(&path));
                    let (files, bytes) = kinds.entry(kind).or_default();
                    *files += 1;
                    *bytes += metadata.len();
                }
                _ => {}
            }
        }
    }

    let mut kinds: Vec<FileStats> = kinds
        .into_iter()
        .map(|(kind, (files, bytes))| FileStats { kind, files, bytes })
        .collect();
    kinds.sort_by_key(|stats| std::cmp::Reverse(stats.bytes));
    kinds
}
