//! Offline verification of every checksum and authentication tag: the raft log's files and entries;
//! RocksDB's WALs, manifest and SST files; and the store's rows and records.
//!
//! This covers data that startup never reads, such as compacted entries, filter blocks and WAL
//! records after a corrupt one. It continues past errors, modifies nothing and holds at most one
//! raft log file in memory. [`super::check`] compares indexes with objects.

mod record_file;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde::Serialize;

use crate::storage::db::table_file::{self, CorruptRegion};
use crate::storage::db::{ColumnFamily, Db, TableFile, View, meta};
use crate::storage::dir::files::total_file_bytes;
use crate::storage::dir::state_dir::{StateDir, StateDirError};
use crate::storage::log::{LogPosition, WatermarkFile, scan};
use crate::storage::recovery::ReadOnlyStores;
use crate::storage::tables::{records, rows};
use crate::storage::{OpenError, StoreError, recovery};

/// Maximum number of faults listed. Further ones are only counted.
pub(crate) const LISTED_FAULTS_MAX: usize = 1000;
/// Rows between two calls of the progress function.
const PROGRESS_ROWS: u64 = 4096;

/// The result of a verification.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Verification {
    pub parts: Vec<PartSummary>,
    /// The first `LISTED_FAULTS_MAX` faults, and all faults in [`Part::NodeFiles`].
    pub faults: Vec<Fault>,
    /// Total number of faults.
    pub fault_count: u64,
    /// Harmless anomalies, such as a torn final write.
    pub notes: Vec<String>,
    /// File offsets already reported, for deduplication.
    #[serde(skip)]
    reported_offsets: HashSet<(PathBuf, u64)>,
}

/// The amount of data verified in one part of the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PartSummary {
    pub part: Part,
    /// Number of intact batches, records, blocks, entries or rows.
    pub verified: u64,
    /// Bytes read.
    pub bytes: u64,
}

/// A part of a state directory, in the order of verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    LogFiles,
    LogEntries,
    WriteAheadLogs,
    Manifest,
    /// RocksDB's SST files.
    TableFiles,
    /// Whether RocksDB opens at all.
    Database,
    Rows,
    IndexEntries,
    /// The records of the `meta` column family, such as the applied index and the membership.
    LocalRecords,
    /// Certificates, keys and the manager list, which the caller checks.
    NodeFiles,
    /// The snapshot files of a Docker Engine, which the caller checks.
    Snapshots,
}

impl Part {
    pub fn name_and_unit(self) -> (&'static str, &'static str) {
        match self {
            Part::LogFiles => ("log files", "batches"),
            Part::LogEntries => ("log entries", "entries"),
            Part::WriteAheadLogs => ("write-ahead logs", "records"),
            Part::Manifest => ("manifest", "records"),
            Part::TableFiles => ("table files", "blocks"),
            Part::Database => ("database", "opened"),
            Part::Rows => ("objects", "rows"),
            Part::IndexEntries => ("indexes", "entries"),
            Part::Snapshots => ("snapshots", "files"),
            Part::NodeFiles => ("node files", "files"),
            Part::LocalRecords => ("local records", "records"),
        }
    }
}

/// One instance of corruption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Fault {
    pub part: Part,
    /// Empty if the fault is not in one file.
    pub file: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The error, naming the affected object if known.
    pub reason: String,
}

/// The progress of a verification.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    pub part: Part,
    pub done_bytes: u64,
    /// An estimate.
    pub total_bytes: u64,
}

impl Progress {
    fn new(part: Part, done_bytes: u64, total_bytes: u64) -> Progress {
        Progress {
            part,
            done_bytes,
            total_bytes,
        }
    }
}

/// A progress callback.
pub type ProgressFn<'a> = &'a mut dyn FnMut(Progress);

impl Verification {
    pub fn is_clean(&self) -> bool {
        self.fault_count == 0
    }

    /// Counts a fault and lists it, unless the list is full. `NodeFiles` faults are always listed.
    pub fn add_fault(
        &mut self,
        part: Part,
        file: &Path,
        offset: Option<u64>,
        reason: impl ToString,
    ) {
        self.fault_count += 1;
        if self.faults.len() < LISTED_FAULTS_MAX || matches!(part, Part::NodeFiles) {
            self.faults.push(Fault {
                part,
                file: file.display().to_string(),
                offset,
                reason: reason.to_string(),
            });
        }
    }

    fn add_corruption(&mut self, part: Part, file: &Path, corrupt: CorruptRegion) {
        self.reported_offsets
            .insert((file.to_owned(), corrupt.offset));
        self.add_fault(part, file, Some(corrupt.offset), corrupt.reason);
    }

    fn add_note(&mut self, path: &Path, note: &str) {
        self.notes.push(format!("{}: {note}", path.display()));
    }

    fn add_part(&mut self, part: Part, verified: u64, bytes: u64) {
        self.parts.push(PartSummary {
            part,
            verified,
            bytes,
        });
    }
}

/// Verifies the raft log and the active database. An error means that the directory itself cannot
/// be read.
pub(super) fn verify(
    dir: &StateDir,
    stores: &ReadOnlyStores,
    on_progress: ProgressFn<'_>,
) -> Result<Verification, OpenError> {
    let mut report = Verification::default();
    match recovery::missing_log_reason(dir) {
        Some(reason) => report.notes.push(reason.to_owned()),
        None => verify_log(dir, stores, &mut report, on_progress)?,
    }
    let active = recovery::active_database(dir)?;
    if let Some(path) = &active {
        let db = stores.db.as_ref().ok();
        let live = db.map(|db| db.table_files()).transpose()?;
        verify_database_files(path, live.as_deref(), &mut report, on_progress)
            .map_err(|error| StateDirError::read(path, error))?;
    }
    report.add_part(Part::Database, u64::from(stores.db.is_ok()), 0);
    match &stores.db {
        Ok(db) => verify_rows(db, &mut report, on_progress),
        Err(error) => {
            let path = active.unwrap_or_else(|| dir.raft_db());
            report.add_fault(Part::Database, &path, None, error);
        }
    }
    for path in recovery::unused_databases(dir) {
        let note = "a database that is no longer in use; the next start removes it";
        report.add_note(&path, note);
    }
    if let Err(error) = &stores.status
        && report.is_clean()
    {
        report.add_fault(Part::LogFiles, &dir.raft(), None, error);
    }
    Ok(report)
}

fn verify_log(
    state_dir: &StateDir,
    stores: &ReadOnlyStores,
    report: &mut Verification,
    on_progress: ProgressFn<'_>,
) -> Result<(), OpenError> {
    let dir = state_dir.raft_log();
    let total_bytes = total_file_bytes(&dir, "");
    let mut progress = |part, bytes| on_progress(Progress::new(part, bytes, total_bytes));
    let findings = scan::verify_all(&dir, |done| progress(Part::LogFiles, done))
        .map_err(|error| StateDirError::read(&dir, error))?;
    report.add_part(Part::LogFiles, findings.batches, findings.bytes);
    for scan::Corruption { location, reason } in findings.corruptions {
        let offset = Some(location.offset);
        report.add_fault(Part::LogFiles, &location.file, offset, reason);
    }
    for corruption in findings.torn_tails {
        let note = format!("{corruption}; nothing readable follows, so this is a torn write");
        report.notes.push(note);
    }
    verify_watermark(&state_dir.raft_watermark(), report);
    let (mut entry_count, mut bytes) = (0, 0);
    match &stores.log {
        Ok(log) => {
            for (_, entry) in log.read_each(log.first_index()..=log.last_index()) {
                match entry {
                    Ok(entry) => {
                        entry_count += 1;
                        bytes += entry.data.len() as u64;
                        progress(Part::LogEntries, bytes);
                    }
                    Err(error) => report.add_fault(Part::LogEntries, &dir, None, error),
                }
            }
        }
        Err(error) => report.add_fault(Part::LogEntries, &dir, None, error),
    }
    report.add_part(Part::LogEntries, entry_count, bytes);
    Ok(())
}

/// Verifies the watermark file, which records the durable end of the log in two slots.
fn verify_watermark(path: &Path, report: &mut Verification) {
    match WatermarkFile::corrupt_slots(path) {
        Ok(0) => {}
        Ok(1) => report.add_note(path, "one slot is corrupt; the other is valid"),
        Ok(_) => report.add_fault(Part::LogFiles, path, Some(0), "both slots are corrupt"),
        // The file is absent until the log has a member identity. If it is missing after that, the
        // node would not start, which `verify` reports from `stores.status`.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => report.add_fault(Part::LogFiles, path, None, error),
    }
}

/// Verifies RocksDB's file checksums. Covers only the SST files in `live` if the database could be
/// opened, and all of them otherwise.
fn verify_database_files(
    path: &Path,
    live: Option<&[TableFile]>,
    report: &mut Verification,
    on_progress: ProgressFn<'_>,
) -> io::Result<()> {
    let in_use = |file: &Path| live.is_none_or(|live| live.iter().any(|live| live.path == file));
    verify_wals(path, report, on_progress)?;
    verify_manifest(path, report)?;
    let (mut blocks, mut bytes) = (0, 0);
    let total_bytes = total_file_bytes(path, ".sst");
    for file in files_with_extension(path, "sst")? {
        if !in_use(&file) {
            report.add_note(&file, "a table file that is no longer in use");
            continue;
        }
        match table_file::verify(&file) {
            Ok(result) => {
                blocks += result.intact_blocks;
                for corrupt in result.corruptions {
                    report.add_corruption(Part::TableFiles, &file, corrupt);
                }
            }
            Err(error) => report.add_fault(Part::TableFiles, &file, None, error),
        }
        bytes += fs::metadata(&file)?.len();
        on_progress(Progress::new(Part::TableFiles, bytes, total_bytes));
    }
    report.add_part(Part::TableFiles, blocks, bytes);
    Ok(())
}

fn verify_wals(
    path: &Path,
    report: &mut Verification,
    on_progress: ProgressFn<'_>,
) -> io::Result<()> {
    let files = files_with_extension(path, "log")?;
    let (mut records, mut bytes) = (0, 0);
    let total_bytes = total_file_bytes(path, ".log");
    for (position, file) in files.iter().enumerate() {
        let findings = record_file::verify(file)?;
        (records, bytes) = (records + findings.records, bytes + findings.bytes);
        for corrupt in findings.corruptions {
            report.add_corruption(Part::WriteAheadLogs, file, corrupt);
        }
        match findings.torn_tail {
            // Only the newest file can end in a torn write.
            Some(corrupt) if position + 1 < files.len() => {
                report.add_corruption(Part::WriteAheadLogs, file, corrupt);
            }
            Some(corrupt) => report.notes.push(format!(
                "{}, offset {}: {}; nothing readable follows, so this is a torn write that \
                 log replay will repair",
                file.display(),
                corrupt.offset,
                corrupt.reason
            )),
            None => {}
        }
        on_progress(Progress::new(Part::WriteAheadLogs, bytes, total_bytes));
    }
    report.add_part(Part::WriteAheadLogs, records, bytes);
    Ok(())
}

/// Verifies RocksDB's current manifest. A torn tail is a fault here, because it loses SST files.
fn verify_manifest(path: &Path, report: &mut Verification) -> io::Result<()> {
    let current = path.join("CURRENT");
    let name = match fs::read_to_string(&current) {
        Ok(name) => name,
        Err(error) => {
            report.add_fault(Part::Manifest, &current, None, error);
            return Ok(());
        }
    };
    let name = name.trim_end();
    let is_valid_name = name.strip_prefix("MANIFEST-").is_some_and(|digits| {
        !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
    });
    if !is_valid_name {
        report.add_fault(Part::Manifest, &current, Some(0), "invalid manifest name");
        return Ok(());
    }
    let manifest = path.join(name);
    match record_file::verify(&manifest) {
        Ok(findings) => {
            report.add_part(Part::Manifest, findings.records, findings.bytes);
            for corrupt in findings.corruptions.into_iter().chain(findings.torn_tail) {
                report.add_corruption(Part::Manifest, &manifest, corrupt);
            }
        }
        Err(error) => report.add_fault(Part::Manifest, &manifest, None, error),
    }
    Ok(())
}

/// Reads and authenticates every row and record.
fn verify_rows(db: &Arc<Db>, report: &mut Verification, on_progress: ProgressFn<'_>) {
    let view = db.view();
    let files = db.table_files().unwrap_or_default();
    let parts: [(Part, &[ColumnFamily]); 3] = [
        (Part::Rows, &[ColumnFamily::Obj, ColumnFamily::Task]),
        (Part::IndexEntries, &[ColumnFamily::Uniq, ColumnFamily::Idx]),
        (Part::LocalRecords, &[ColumnFamily::Meta]),
    ];
    for (part, families) in parts {
        let part_files = files.iter().filter(|file| families.contains(&file.family));
        let total_bytes = part_files.map(|file| file.bytes).sum();
        let mut verifier = RowVerifier {
            part,
            verified: 0,
            corrupt: 0,
            bytes: 0,
            total_bytes,
            reported_errors: HashSet::new(),
            view: &view,
            report: &mut *report,
            on_progress: &mut *on_progress,
        };
        for family in families {
            verifier.verify_family(*family, &files);
        }
        if part == Part::Rows {
            verifier.check_row_count();
        }
        let (verified, bytes) = (verifier.verified, verifier.bytes);
        report.add_part(part, verified, bytes);
    }
    if let Err(error) = verify_local_records(&view) {
        report.add_fault(Part::LocalRecords, db.path(), None, error);
    }
}

/// A verifier for the rows of one part.
struct RowVerifier<'a> {
    view: &'a View,
    report: &'a mut Verification,
    on_progress: ProgressFn<'a>,
    part: Part,
    verified: u64,
    /// Number of rows that were read but failed verification.
    corrupt: u64,
    bytes: u64,
    total_bytes: u64,
    /// Errors already reported, since one corrupt block can be hit repeatedly.
    reported_errors: HashSet<String>,
}

impl RowVerifier<'_> {
    /// Verifies a column family. After a corrupt block, resumes at the next block or, failing that,
    /// at the next file's first key.
    fn verify_family(&mut self, family: ColumnFamily, files: &[TableFile]) {
        let mut cursor = self.view.all_rows(family);
        let mut last_key = Vec::new();
        loop {
            match cursor.next_row() {
                Ok(Some((key, value))) => {
                    key.clone_into(&mut last_key);
                    self.check_row(family, key, value);
                }
                Ok(None) => return,
                Err(error) => {
                    let next_block = self.report_read_error(error.to_string());
                    let next_file = files
                        .iter()
                        .filter(|file| file.family == family && file.first_key > last_key)
                        .map(|file| file.first_key.clone())
                        .min();
                    let Some(next) = next_block.filter(|key| *key > last_key).or(next_file) else {
                        return;
                    };
                    cursor.seek(&next);
                    last_key = next;
                }
            }
        }
    }

    /// Reports an error once. If the error names a block, returns the first key after that block.
    fn report_read_error(&mut self, text: String) -> Option<Vec<u8>> {
        let is_new = self.reported_errors.insert(text.clone());
        let Some((file, offset)) = parse_location(&text) else {
            if is_new {
                self.add_fault(text);
            }
            return None;
        };
        let location = (file.clone(), offset);
        if is_new && !self.report.reported_offsets.contains(&location) {
            self.report.add_fault(self.part, &file, Some(offset), text);
        }
        table_file::key_after_block(&file, offset)
    }

    fn add_fault(&mut self, reason: impl ToString) {
        let path = self.view.db().path();
        self.report.add_fault(self.part, path, None, reason);
    }

    /// Checks the row count against the recorded one. Skipping a corrupt block also skips the rows
    /// that other files hold in its key range.
    fn check_row_count(&mut self) {
        // An unreadable count is reported with the local records.
        let Ok(counts) = records::read_table_counts(self.view) else {
            return;
        };
        let recorded: u64 = counts.0.iter().sum();
        let read = self.verified + self.corrupt;
        if read != recorded {
            self.add_fault(format!("found {read} rows, expected {recorded}"));
        }
    }

    fn check_row(&mut self, family: ColumnFamily, key: &[u8], value: &[u8]) {
        match verify_row(self.view, family, key, value) {
            Ok(()) => self.verified += 1,
            Err(error) => {
                self.corrupt += 1;
                self.add_fault(error);
            }
        }
        self.bytes += (key.len() + value.len()) as u64;
        if self.verified.is_multiple_of(PROGRESS_ROWS) {
            let total_bytes = self.total_bytes.max(self.bytes);
            (self.on_progress)(Progress::new(self.part, self.bytes, total_bytes));
        }
    }
}

/// Verifies one row of any column family.
fn verify_row(
    view: &View,
    family: ColumnFamily,
    key: &[u8],
    value: &[u8],
) -> Result<(), StoreError> {
    match family {
        ColumnFamily::Obj | ColumnFamily::Task => {
            let object = rows::open_object(view.db(), key, value)?;
            let id = object.id();
            if rows::family_of(object.table()) == family && key.get(1..) == Some(id.as_bytes()) {
                return Ok(());
            }
            let row = rows::describe(key);
            let message = format!("{row} holds another object, {id}; {}", rows::ADVICE);
            Err(StoreError::corrupt(message))
        }
        ColumnFamily::Uniq => rows::id_of(value).map(drop),
        ColumnFamily::Idx => records::verify(view.db(), key, value),
        // Verified by `verify_local_records`.
        ColumnFamily::Meta => Ok(()),
    }
}

fn verify_local_records(view: &View) -> Result<(), StoreError> {
    view.db().applied()?;
    rows::read_membership(view)?;
    records::read_table_counts(view)?;
    records::read_discarded_indexes(view)?;
    view.record::<LogPosition>(meta::INSTALLING)?;
    Ok(())
}

/// Extracts the file and offset from a RocksDB error message.
fn parse_location(text: &str) -> Option<(PathBuf, u64)> {
    let (file, rest) = text.split_once(" in /")?.1.split_once(" offset ")?;
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    Some((Path::new("/").join(file), digits.parse().ok()?))
}

/// Lists the files with an extension, sorted by name.
fn files_with_extension(path: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let files = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
    let mut files = files.collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|actual| actual == extension));
    files.sort();
    Ok(files)
}
