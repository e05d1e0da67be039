//! Offline verification of every checksum and authentication tag: the raft log's files and entries;
//! RocksDB's WALs, manifest and SST files; and the store's rows and records.
//!
//! This covers data that startup never reads, such as compacted entries, filter blocks and WAL
//! records after a corrupt one. It continues past errors, modifies nothing and holds at most one
//! raft log file in memory. [`super::check`] compares indexes with objects.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde::Serialize;

use crate::storage::db::{
    ColumnFamily, Db, DbError, TableFile, View, manifest, meta, record_file, table_file,
};
use crate::storage::dir::files::{children, total_file_bytes};
use crate::storage::dir::state_dir::{StateDir, StateDirError};
use crate::storage::log::{LogPosition, WatermarkFile, scan};
use crate::storage::open::ReadOnlyStores;
use crate::storage::tables::{auxiliary, rows};
use crate::storage::{OpenError, StoreError, open};

/// Maximum number of faults listed. Further ones are only counted.
pub(crate) const LISTED_FAULTS_MAX: usize = 1000;
/// Rows between two calls of the progress function.
const PROGRESS_ROWS: u64 = 4096;
const BAD_RECORD: &str = "a record does not match its checksum";

/// The result of a verification.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Verification {
    pub parts: Vec<PartSummary>,
    /// The first `LISTED_FAULTS_MAX` faults, and all faults in node files and backup files.
    pub faults: Vec<Fault>,
    /// Total number of faults.
    pub fault_count: u64,
    /// Harmless anomalies, such as a torn final write.
    pub notes: Vec<String>,
}

/// The amount of data verified in one part of the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PartSummary {
    pub part: Part,
    /// Number of intact batches, records, files, entries or rows.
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
    /// The files of a backup, which the caller compares with the backup's manifest.
    BackupFiles,
}

impl Part {
    pub fn name_and_unit(self) -> (&'static str, &'static str) {
        match self {
            Part::LogFiles => ("log files", "batches"),
            Part::LogEntries => ("log entries", "entries"),
            Part::WriteAheadLogs => ("write-ahead logs", "records"),
            Part::Manifest => ("manifest", "records"),
            Part::TableFiles => ("table files", "files"),
            Part::Database => ("database", "opened"),
            Part::Rows => ("objects", "rows"),
            Part::IndexEntries => ("indexes", "entries"),
            Part::Snapshots => ("snapshots", "files"),
            Part::BackupFiles => ("backup files", "files"),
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

/// A progress callback. It gets the part, the bytes read and an estimate of their total.
pub type ProgressFn<'a> = &'a mut dyn FnMut(Part, u64, u64);

impl Verification {
    pub fn is_clean(&self) -> bool {
        self.fault_count == 0
    }

    /// Counts a fault and lists it, unless the list is full. The caller's faults are always listed.
    pub fn add_fault(
        &mut self,
        part: Part,
        file: &Path,
        offset: Option<u64>,
        reason: impl ToString,
    ) {
        self.fault_count += 1;
        if self.faults.len() < LISTED_FAULTS_MAX
            || matches!(part, Part::NodeFiles | Part::BackupFiles)
        {
            self.faults.push(Fault {
                part,
                file: file.display().to_string(),
                offset,
                reason: reason.to_string(),
            });
        }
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
    match open::missing_log_reason(dir) {
        Some(reason) => report.notes.push(reason.to_owned()),
        None => verify_log(dir, stores, &mut report, on_progress)?,
    }

    // If `ACTIVE` is unreadable or names no directory, that is reported below as a failure to open.
    let active = open::active_database(dir).unwrap_or_default();
    if let Some(path) = &active {
        let db = stores.db.as_ref().ok();
        let live = db.map(|db| db.table_files()).transpose()?;
        verify_database_files(path, live.as_deref(), &mut report, on_progress)
            .map_err(|error| StateDirError::read(path, error))?;
    }

    // With the files checked, read the rows in them.
    report.add_part(Part::Database, u64::from(stores.db.is_ok()), 0);
    match &stores.db {
        Ok(db) => verify_rows(db, &mut report, on_progress),
        Err(error) => {
            let path = active.unwrap_or_else(|| dir.raft_db());
            report.add_fault(Part::Database, &path, None, error);
        }
    }

    if stores.db.is_ok() {
        for path in open::unused_databases(dir) {
            let note = "a database that is no longer in use; the next start removes it";
            report.add_note(&path, note);
        }
    }

    // A start can be refused although every checksum matches, for example if the log lost its tail.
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
    let mut progress = |part, bytes| on_progress(part, bytes, total_bytes);

    // Check the files' checksums first, which works even if the log cannot be opened.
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

    // Then read each entry, which also decrypts and authenticates it.
    let mut entry_count = 0;
    let mut bytes = 0;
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

    let mut intact = 0;
    let mut bytes = 0;
    let total_bytes = total_file_bytes(path, ".sst");
    for file in files_with_extension(path, "sst")? {
        if !in_use(&file) {
            report.add_note(&file, "a table file that is no longer in use");
            continue;
        }
        match table_file::verify(&file) {
            Ok(()) => intact += 1,
            Err(DbError::CorruptTable { reason, .. }) => {
                report.add_fault(Part::TableFiles, &file, None, reason)
            }
            Err(error) => report.add_fault(Part::TableFiles, &file, None, error),
        }

        bytes += fs::metadata(&file)?.len();
        on_progress(Part::TableFiles, bytes, total_bytes);
    }
    report.add_part(Part::TableFiles, intact, bytes);
    Ok(())
}

fn verify_wals(
    path: &Path,
    report: &mut Verification,
    on_progress: ProgressFn<'_>,
) -> io::Result<()> {
    let files = files_with_extension(path, "log")?;
    let total_bytes = total_file_bytes(path, ".log");

    let mut records = 0;
    let mut bytes = 0;
    for (position, file) in files.iter().enumerate() {
        let findings = record_file::verify(file)?;
        records += findings.records;
        bytes += findings.bytes;
        for offset in findings.corruptions {
            report.add_fault(Part::WriteAheadLogs, file, Some(offset), BAD_RECORD);
        }

        match findings.torn_tail {
            // Only the newest file can end in a torn write.
            Some(offset) if position + 1 < files.len() => {
                report.add_fault(Part::WriteAheadLogs, file, Some(offset), BAD_RECORD);
            }
            Some(offset) => report.notes.push(format!(
                "{}, offset {offset}: {BAD_RECORD}; nothing readable follows, so this is a torn \
                 write that log replay will repair",
                file.display(),
            )),
            None => {}
        }
        on_progress(Part::WriteAheadLogs, bytes, total_bytes);
    }
    report.add_part(Part::WriteAheadLogs, records, bytes);
    Ok(())
}

/// Verifies RocksDB's current manifest. A torn tail is a fault here, because it loses SST files.
fn verify_manifest(path: &Path, report: &mut Verification) -> io::Result<()> {
    let manifest = match manifest::current(path) {
        Ok(manifest) => manifest,
        Err(error) => {
            report.add_fault(Part::Manifest, &path.join("CURRENT"), None, error);
            return Ok(());
        }
    };

    match record_file::verify(&manifest) {
        Ok(findings) => {
            report.add_part(Part::Manifest, findings.records, findings.bytes);
            for offset in findings.corruptions.into_iter().chain(findings.torn_tail) {
                report.add_fault(Part::Manifest, &manifest, Some(offset), BAD_RECORD);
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
        let total_bytes: u64 = part_files.map(|file| file.bytes).sum();

        // Keep going past unreadable rows, so that the report shows the extent of the damage.
        let mut read = 0_u64;
        let mut verified = 0;
        let mut bytes = 0;
        for &family in families {
            let Ok(()) = view.each_readable::<!>(family, &[], |row| {
                let result = row.map_err(StoreError::from).and_then(|(key, value)| {
                    read += 1;
                    bytes += (key.len() + value.len()) as u64;
                    verify_row(&view, family, key, value)
                });
                match result {
                    Ok(()) => verified += 1,
                    Err(error) => report.add_fault(part, db.path(), None, error),
                }
                if read.is_multiple_of(PROGRESS_ROWS) {
                    on_progress(part, bytes, total_bytes.max(bytes));
                }
                Ok(())
            });
        }

        // Skipping a corrupt block also skips the rows that other files hold in its key range. An
        // unreadable count is reported with the local records.
        if part == Part::Rows
            && let Ok(counts) = auxiliary::read_table_counts(&view)
            && read != counts.total()
        {
            let reason = format!("found {read} rows, expected {}", counts.total());
            report.add_fault(part, db.path(), None, reason);
        }
        report.add_part(part, verified, bytes);
    }

    if let Err(error) = verify_local_records(&view) {
        report.add_fault(Part::LocalRecords, db.path(), None, error);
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
        ColumnFamily::Idx => auxiliary::verify(view.db(), key, value),
        // Verified by `verify_local_records`.
        ColumnFamily::Meta => Ok(()),
    }
}

fn verify_local_records(view: &View) -> Result<(), StoreError> {
    view.db().applied()?;
    rows::read_membership(view)?;
    auxiliary::read_table_counts(view)?;
    auxiliary::read_discarded_indexes(view)?;
    view.record::<LogPosition>(meta::INSTALLING)?;
    Ok(())
}

/// Lists the files with an extension, sorted by name.
fn files_with_extension(path: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut files = children(path)?;
    files.retain(|file| file.extension().is_some_and(|actual| actual == extension));
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::storage::Table;
    use crate::storage::log::Watermark;
    use crate::storage::tables::keys;
    use crate::storage::tests::support::service;
    use crate::storage::testutil::TestStore;

    /// Returns the numbers of faults and of notes that `verify` reports.
    fn count_findings(verify: impl FnOnce(&mut Verification)) -> (u64, usize) {
        let mut report = Verification::default();
        verify(&mut report);
        (report.fault_count, report.notes.len())
    }

    const CLEAN: (u64, usize) = (0, 0);
    const NOTE: (u64, usize) = (0, 1);
    const FAULT: (u64, usize) = (1, 0);

    #[test]
    fn watermark_is_a_fault_only_without_an_intact_slot() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("MARK");
        let findings = || count_findings(|report| verify_watermark(&path, report));
        assert_eq!(findings(), CLEAN, "a new log has no watermark");

        WatermarkFile::create(&path, Watermark::default()).unwrap();
        assert_eq!(findings(), CLEAN);

        let mut content = fs::read(&path).unwrap();
        for (offset, expected) in [(0, NOTE), (content.len() / 2, FAULT)] {
            content[offset] ^= 1;
            fs::write(&path, &content).unwrap();
            assert_eq!(findings(), expected, "slot at {offset}");
        }
    }

    #[test]
    fn only_the_newest_wal_may_end_in_a_torn_write() {
        // A WAL and a manifest have the same format.
        let store = TestStore::on_tmpfs();
        let intact = fs::read(manifest::current(store.path()).unwrap()).unwrap();
        let torn = &intact[..intact.len() - 1];
        let mut flipped = intact.clone();
        flipped[0] ^= 1;

        for (file, content, expected) in [
            ("000003.log", &intact[..], CLEAN),
            ("000003.log", torn, NOTE),
            ("000003.log", &flipped, FAULT),
            ("000002.log", torn, FAULT),
            ("MANIFEST-000001", torn, FAULT),
            ("CURRENT", b"MANIFEST-000009\n", FAULT),
        ] {
            let temp = tempfile::tempdir().unwrap();
            for name in ["MANIFEST-000001", "000002.log", "000003.log"] {
                fs::write(temp.path().join(name), &intact).unwrap();
            }
            fs::write(temp.path().join("CURRENT"), "MANIFEST-000001\n").unwrap();
            fs::write(temp.path().join(file), content).unwrap();

            let findings = count_findings(|report| {
                verify_database_files(temp.path(), None, report, &mut |_, _, _| {}).unwrap();
            });
            assert_eq!(findings, expected, "{file} of {} bytes", content.len());
        }
    }

    #[test]
    fn each_invalid_row_and_record_is_a_fault() {
        let store = TestStore::on_tmpfs();
        let db = store.db();
        let mut changes = db.changes();
        let payload = service("b", "web").encode_to_vec();
        rows::put(&mut changes, &keys::row(Table::Service, "a"), 1, &payload).unwrap();
        changes.put(ColumnFamily::Uniq, &[1, 1], &[0xff]);
        changes.put(ColumnFamily::Idx, &[1, 1], b"?");
        changes.put(ColumnFamily::Meta, meta::MEMBERSHIP, b"?");
        changes.commit().unwrap();

        let mut report = Verification::default();
        verify_rows(&db, &mut report, &mut |_, _, _| {});
        let expected = [
            "holds another object, b",
            "found 1 rows, expected 0",
            "invalid ID",
            "unexpected value",
            "cannot read the membership",
        ];
        assert_eq!(report.faults.len(), expected.len(), "{report:?}");
        for (fault, reason) in report.faults.iter().zip(expected) {
            assert!(fault.reason.contains(reason), "{fault:?}");
        }
    }
}
