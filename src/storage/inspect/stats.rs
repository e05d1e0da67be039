//! Where the space of a state directory goes: by table, by family, by kind of file, and what could be given
//! back.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use raft::eraftpb::{Entry, EntryType};
use serde::Serialize;

use super::Inspection;
use crate::storage::db::{ColumnFamily, Db, rows};
use crate::storage::store::proposal;
use crate::storage::tables::object::Table;
use crate::storage::{OpenError, StoreError};

/// The space of a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Stats {
    pub tables: Vec<TableStats>,
    pub families: Vec<FamilyStats>,
    /// `None` if the log cannot be read.
    pub log: Option<LogStats>,
    pub files: Vec<FileStats>,
    pub reclaimable: Reclaimable,
    /// The largest objects, the largest first.
    pub largest: Vec<LargeObject>,
    /// Rows that cannot be opened; their plain size is not known and not counted.
    pub unreadable_rows: u64,
}

/// Objects that are named for their size.
const LARGEST_MAX: usize = 10;

/// An object that takes much space.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LargeObject {
    pub table: &'static str,
    pub id: String,
    pub bytes: u64,
}

/// The rows of one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct TableStats {
    pub table: &'static str,
    pub rows: u64,
    /// Bytes of the objects.
    pub live_bytes: u64,
    /// Bytes of the rows as they are stored: key, header, seal, compressed where that helps.
    pub sealed_bytes: u64,
    /// Bytes of the largest object.
    pub largest_bytes: u64,
}

/// One family of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct FamilyStats {
    pub family: &'static str,
    pub entries: u64,
    /// Bytes of the keys and values that count, before compression.
    pub live_bytes: u64,
    pub table_files: u64,
    pub table_file_bytes: u64,
}

/// What the log holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LogStats {
    pub first: u64,
    pub last: u64,
    pub entries: u64,
    /// Bytes of the opened entries.
    pub entry_bytes: u64,
    /// Bytes of all files of the log.
    pub file_bytes: u64,
    /// What the entries change, without tables that they leave alone.
    pub changes: Vec<TableChanges>,
}

/// What the entries of the log change in one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct TableChanges {
    pub table: &'static str,
    pub changes: u64,
    /// Bytes of the objects in them.
    pub bytes: u64,
}

/// Files of one kind, below the whole state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct FileStats {
    pub kind: &'static str,
    pub files: u64,
    pub bytes: u64,
}

/// Bytes that no longer hold anything, by what gives them back. Estimates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct Reclaimable {
    /// Replaced rows and removed ones; merging of table files does it by itself.
    pub table_file_bytes: u64,
    /// Forgotten entries; the purge of the log does it by itself.
    pub log_file_bytes: u64,
    /// Databases that are no longer in use; the next start does it.
    pub leftover_bytes: u64,
}

impl Inspection {
    /// Counts. Reads every row once; holds one at a time.
    pub fn stats(&self) -> Result<Stats, OpenError> {
        let mut stats = Stats {
            tables: Vec::new(),
            families: Vec::new(),
            log: self.log_stats(),
            files: file_stats(self.dir().path()),
            reclaimable: Reclaimable::default(),
            largest: Vec::new(),
            unreadable_rows: 0,
        };
        if let Some(db) = self.opened_database() {
            let part = |error: StoreError| OpenError::Part(error.to_string());
            for table in Table::ALL {
                let rows = table_stats(db, table, &mut stats).map_err(part)?;
                stats.tables.push(rows);
            }
            for family in ColumnFamily::ALL {
                stats.families.push(family_stats(db, family).map_err(part)?);
            }
        }
        stats.reclaimable = self.reclaimable(&stats);
        Ok(stats)
    }

    fn log_stats(&self) -> Option<LogStats> {
        let range = self.entry_range().ok()?;
        let (mut entries, mut entry_bytes) = (0, 0);
        let mut changes = Table::ALL.map(|table| TableChanges {
            table: table.name(),
            changes: 0,
            bytes: 0,
        });
        let counted = self.each_raw_entry(|entry| {
            entries += 1;
            if let Ok(entry) = entry {
                entry_bytes += entry.data.len() as u64;
                count_changes(entry, &mut changes);
            }
            ControlFlow::Continue(())
        });
        counted.ok()?;
        let mut changes = changes.to_vec();
        changes.retain(|table| table.changes > 0);
        Some(LogStats {
            first: *range.start(),
            last: *range.end(),
            entries,
            entry_bytes,
            file_bytes: bytes_below(&self.dir().raft_log()),
            changes,
        })
    }

    fn reclaimable(&self, stats: &Stats) -> Reclaimable {
        let kind_bytes = |kind| {
            let found = stats.files.iter().find(|files| files.kind == kind);
            found.map_or(0, |files| files.bytes)
        };
        let replaced = stats
            .families
            .iter()
            .map(|family| family.table_file_bytes.saturating_sub(family.live_bytes))
            .sum();
        let unused = self.unused_databases();
        let log = stats.log.as_ref().map_or(0, |log| {
            let files = kind_bytes(LOG_FILES) + kind_bytes(REWRITTEN_LOG_FILES);
            files.saturating_sub(log.entry_bytes)
        });
        Reclaimable {
            table_file_bytes: replaced,
            log_file_bytes: log,
            leftover_bytes: unused.iter().map(|path| bytes_below(path)).sum(),
        }
    }
}

fn count_changes(entry: Entry, changes: &mut [TableChanges]) {
    if entry.get_entry_type() != EntryType::EntryNormal || entry.data.is_empty() {
        return;
    }
    let Ok(request) = proposal::decode(entry.data) else {
        return;
    };
    for (table, payload) in request.actions.iter().filter_map(|a| a.target.as_ref()) {
        let counted = changes
            .iter_mut()
            .find(|counted| counted.table == table.name());
        if let Some(counted) = counted {
            counted.changes += 1;
            counted.bytes += payload.len() as u64;
        }
    }
}

/// Counts the rows of a table, and notes the largest of them and those that cannot be read.
fn table_stats(db: &Arc<Db>, table: Table, all: &mut Stats) -> Result<TableStats, StoreError> {
    let mut stats = TableStats {
        table: table.name(),
        rows: 0,
        live_bytes: 0,
        sealed_bytes: 0,
        largest_bytes: 0,
    };
    let view = db.view();
    let mut stored = view.rows_with_prefix(rows::family_of(table), &[table as u8])?;
    while let Some((key, sealed)) = stored.next_row()? {
        stats.rows += 1;
        stats.sealed_bytes += (key.len() + sealed.len()) as u64;
        match rows::plain_bytes(sealed) {
            Some(bytes) => {
                stats.live_bytes += bytes;
                stats.largest_bytes = stats.largest_bytes.max(bytes);
                note_large(&mut all.largest, table, key, bytes);
            }
            None => all.unreadable_rows += 1,
        }
    }
    Ok(stats)
}

fn note_large(largest: &mut Vec<LargeObject>, table: Table, key: &[u8], bytes: u64) {
    let place = largest.partition_point(|other| other.bytes >= bytes);
    if place < LARGEST_MAX {
        let object = LargeObject {
            table: table.name(),
            id: String::from_utf8_lossy(key.get(1..).unwrap_or_default()).into_owned(),
            bytes,
        };
        largest.insert(place, object);
        largest.truncate(LARGEST_MAX);
    }
}

fn family_stats(db: &Arc<Db>, family: ColumnFamily) -> Result<FamilyStats, StoreError> {
    let files = db.table_files()?;
    let own = files.iter().filter(|file| file.family == family);
    let mut stats = FamilyStats {
        family: family.name(),
        entries: 0,
        live_bytes: 0,
        table_files: own.clone().count() as u64,
        table_file_bytes: own.map(|file| file.bytes).sum(),
    };
    let view = db.view();
    let mut stored = view.all_rows(family)?;
    while let Some((key, value)) = stored.next_row()? {
        stats.entries += 1;
        stats.live_bytes += (key.len() + value.len()) as u64;
    }
    Ok(stats)
}

const LOG_FILES: &str = "log files";
const REWRITTEN_LOG_FILES: &str = "rewritten log files";
const OTHER_FILES: &str = "other";

/// What a file is, by its name.
fn kind_of(path: &Path) -> &'static str {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let ends = |suffix: &str| name.ends_with(suffix);
    let is_below = |dir: &str| path.components().any(|part| part.as_os_str() == dir);
    match () {
        () if is_below("certificates") => "certificates and keys",
        () if is_below("worker") => "worker",
        () if is_below("incoming") => "incoming snapshots",
        // Second names of table files in use, and files that only they hold on to.
        () if is_below("checkpoints") => "checkpoints",
        () if ends(".raftlog") => LOG_FILES,
        () if ends(".rewrite") => REWRITTEN_LOG_FILES,
        () if ends(".sst") => "table files",
        () if ends(".log") => "write-ahead logs",
        () if name.starts_with("MANIFEST-") || name.starts_with("OPTIONS-") => {
            "manifests and options"
        }
        () if name.starts_with("LOG") && is_below("db") => "messages of the database",
        () => OTHER_FILES,
    }
}

/// Files that are counted, and levels of directories that are entered; a state directory has far fewer.
const FILES_MAX: usize = 1_000_000;

fn file_stats(dir: &Path) -> Vec<FileStats> {
    let mut kinds: Vec<FileStats> = Vec::new();
    let mut seen = 0;
    each_file(dir, dir, &mut seen, &mut |path, bytes| {
        let kind = kind_of(path);
        match kinds.iter_mut().find(|stats| stats.kind == kind) {
            Some(stats) => {
                stats.files += 1;
                stats.bytes += bytes;
            }
            None => kinds.push(FileStats {
                kind,
                files: 1,
                bytes,
            }),
        }
    });
    kinds.sort_by_key(|stats| std::cmp::Reverse(stats.bytes));
    kinds
}

fn bytes_below(dir: &Path) -> u64 {
    let (mut bytes, mut seen) = (0, 0);
    each_file(dir, dir, &mut seen, &mut |_, more| bytes += more);
    bytes
}

/// Calls `f` with the path below `root` and the size of every file. What vanishes or cannot be listed is
/// left out; links are not followed.
fn each_file(root: &Path, dir: &Path, seen: &mut usize, f: &mut impl FnMut(&Path, u64)) {
    let entries = fs::read_dir(dir).into_iter().flatten();
    for entry in entries.flatten() {
        *seen += 1;
        if *seen > FILES_MAX {
            return;
        }
        let path: PathBuf = entry.path();
        let metadata: io::Result<fs::Metadata> = entry.metadata();
        match metadata {
            Ok(metadata) if metadata.is_dir() => each_file(root, &path, seen, f),
            Ok(metadata) if metadata.is_file() => {
                f(path.strip_prefix(root).unwrap_or(&path), metadata.len());
            }
            _ => {}
        }
    }
}
