//! Reads every file of a stopped node's raft data and checks whatever vouches for it: the checksums of the
//! log's files, of the database's write-ahead logs, manifest and table files, and the seal of every entry,
//! row and record.
//!
//! Reaches what neither a start nor `inspect` reads: forgotten entries, filters, write-ahead logs behind a
//! broken record. Goes on behind what is broken, names every place, and changes nothing. Memory stays
//! bounded by one log file or one block. It does not compare indexes with objects; [`check`] does.
//!
//! [`check`]: super::check

mod record_file;
mod table_file;

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde::Serialize;

use super::Inspection;
use crate::storage::db::{Applied, ColumnFamily, Db, TableFile, View, meta, records, rows};
use crate::storage::log::{MarkFile, scan};
use crate::storage::state_dir::StateDirError;
use crate::storage::tables::object::Table;
use crate::storage::{OpenError, StoreError, recovery};
use table_file::Broken;

/// Faults that are named; more are only counted.
pub const FAULTS_NAMED_MAX: usize = 1000;
/// Rows between two calls of the progress function.
const PROGRESS_ROWS: u64 = 4096;

/// What was checked and what is wrong.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Verification {
    pub parts: Vec<PartSummary>,
    /// The first faults.
    pub faults: Vec<Fault>,
    /// Number of all faults.
    pub fault_count: u64,
    /// What is unusual and harmless, such as a write that was cut short by the node's end.
    pub notes: Vec<String>,
    /// Broken places that are among the faults.
    #[serde(skip)]
    places: HashSet<(PathBuf, u64)>,
}

/// One part of the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PartSummary {
    pub part: Part,
    /// Units whose checksum or seal matches: batches, records, blocks, entries or rows.
    pub whole: u64,
    /// Bytes read for it; of rows, as they are stored.
    pub bytes: u64,
}

/// The parts, in the order in which they are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    LogFiles,
    LogEntries,
    WriteAheadLogs,
    Manifest,
    TableFiles,
    Database,
    Rows,
    IndexEntries,
    LocalRecords,
    /// Certificates, keys and the manager list, which the caller checks.
    NodeFiles,
}

impl Part {
    /// What the part is called, and what is counted in it.
    pub fn names(self) -> (&'static str, &'static str) {
        match self {
            Part::LogFiles => ("files of the log", "batches"),
            Part::LogEntries => ("entries of the log", "entries"),
            Part::WriteAheadLogs => ("write-ahead logs", "records"),
            Part::Manifest => ("manifest", "records"),
            Part::TableFiles => ("table files", "blocks"),
            Part::Database => ("database", "opened"),
            Part::Rows => ("objects", "rows"),
            Part::IndexEntries => ("indexes", "entries"),
            Part::NodeFiles => ("node files", "files"),
            Part::LocalRecords => ("local records", "records"),
        }
    }
}

/// One thing that is broken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Fault {
    pub part: Part,
    /// Empty if the fault is not in one file.
    pub file: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// What is wrong, and of which object if that is known.
    pub reason: String,
}

/// How far a verification is.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    pub part: Part,
    pub done_bytes: u64,
    /// An estimate.
    pub total_bytes: u64,
}

/// Receives how far it is.
pub type Watcher<'a> = &'a mut dyn FnMut(Progress);

impl Verification {
    pub fn is_clean(&self) -> bool {
        self.fault_count == 0
    }

    fn fault(&mut self, part: Part, file: &Path, offset: Option<u64>, reason: impl ToString) {
        self.fault_count += 1;
        if self.faults.len() < FAULTS_NAMED_MAX {
            self.faults.push(Fault {
                part,
                file: file.display().to_string(),
                offset,
                reason: reason.to_string(),
            });
        }
    }

    fn broken(&mut self, part: Part, file: &Path, broken: Broken) {
        self.places.insert((file.to_owned(), broken.offset));
        self.fault(part, file, Some(broken.offset), broken.reason);
    }

    fn part(&mut self, part: Part, whole: u64, bytes: u64) {
        self.parts.push(PartSummary { part, whole, bytes });
    }
}

impl Inspection {
    /// Verifies everything below `raft/`. An error means that the directory itself cannot be read.
    pub fn verify(&self, watcher: Watcher<'_>) -> Result<Verification, OpenError> {
        let mut found = Verification::default();
        match recovery::without_log(self.dir()) {
            Some(what) => found.notes.push(what.to_owned()),
            None => self.verify_log(&mut found, watcher)?,
        }
        let active = self.active_database()?;
        let db = self.opened_database();
        if let Some(path) = &active {
            let table_files = db.map_or(Ok(Vec::new()), |db| db.table_files());
            verify_database_files(path, db.is_some(), &table_files?, &mut found, watcher)
                .map_err(|error| StateDirError::read(path, error))?;
        }
        match (db, self.database()) {
            (Some(db), _) => {
                found.part(Part::Database, 1, 0);
                verify_rows(db, &mut found, watcher);
            }
            // Its rows cannot be reached.
            (None, Err(error)) => {
                found.part(Part::Database, 0, 0);
                let path = active.unwrap_or_else(|| self.dir().raft_db());
                found.fault(Part::Database, &path, None, error);
            }
            (None, Ok(())) => {}
        }
        self.note_leftovers(&mut found);
        if let Some(refusal) = self.refusal()
            && found.is_clean()
        {
            found.fault(Part::LogFiles, &self.dir().raft(), None, refusal);
        }
        Ok(found)
    }

    fn verify_log(&self, found: &mut Verification, watcher: Watcher<'_>) -> Result<(), OpenError> {
        let dir = self.dir().raft_log();
        let total_bytes = file_bytes(&dir, |_| true);
        let mut progress = |part, done_bytes| {
            watcher(Progress {
                part,
                done_bytes,
                total_bytes,
            });
        };
        let walk = scan::walk(&dir, |done| progress(Part::LogFiles, done))
            .map_err(|error| StateDirError::read(&dir, error))?;
        found.part(Part::LogFiles, walk.batches, walk.bytes);
        for damage in walk.damages {
            let place = damage.place;
            found.fault(
                Part::LogFiles,
                &place.file,
                Some(place.offset),
                damage.reason,
            );
        }
        for damage in walk.unfinished {
            found.notes.push(format!(
                "{}, offset {}: {}; nothing readable follows, so this is a write that was under way when \
                 the node ended",
                damage.place.file.display(),
                damage.place.offset,
                damage.reason
            ));
        }
        self.verify_mark(found);
        let (mut entries, mut bytes) = (0, 0);
        let read = self.each_raw_entry(|entry| {
            match entry {
                Ok(entry) => {
                    entries += 1;
                    bytes += entry.data.len() as u64;
                    progress(Part::LogEntries, bytes);
                }
                Err(error) => found.fault(Part::LogEntries, &dir, None, error),
            }
            ControlFlow::Continue(())
        });
        if let Err(error) = read {
            found.fault(Part::LogEntries, &dir, None, error);
        }
        found.part(Part::LogEntries, entries, bytes);
        Ok(())
    }

    fn verify_mark(&self, found: &mut Verification) {
        let path = self.dir().raft_mark();
        // A log that no member has used has no mark; what is missing otherwise, the verdict says.
        match MarkFile::broken_slots(&path) {
            Ok(0) => {}
            Ok(1) => found.notes.push(format!(
                "{}: one of its two halves is broken; the other one holds",
                path.display()
            )),
            Ok(_) => found.fault(
                Part::LogFiles,
                &path,
                Some(0),
                "both of its halves are broken",
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => found.fault(Part::LogFiles, &path, None, error),
        }
    }

    /// Names what no start needs any more.
    fn note_leftovers(&self, found: &mut Verification) {
        for path in self.unused_databases() {
            found.notes.push(format!(
                "{}: a database that is no longer in use; the next start removes it",
                path.display()
            ));
        }
    }
}

/// Checks what the database's own files vouch for. `is_open`: `live` lists the table files in use.
fn verify_database_files(
    path: &Path,
    is_open: bool,
    live: &[TableFile],
    found: &mut Verification,
    watcher: Watcher<'_>,
) -> io::Result<()> {
    let in_use = |file: &Path| !is_open || live.iter().any(|live| live.path == file);
    verify_write_ahead(path, found, watcher)?;
    verify_manifest(path, found)?;
    let (mut blocks, mut bytes) = (0, 0);
    let total_bytes = file_bytes(path, |name| name.ends_with(".sst"));
    for file in files_of(path, "sst")? {
        if !in_use(&file) {
            found.notes.push(format!(
                "{}: a table file that is no longer in use",
                file.display()
            ));
            continue;
        }
        match table_file::verify(&file) {
            Ok((whole, broken)) => {
                blocks += whole;
                for broken in broken {
                    found.broken(Part::TableFiles, &file, broken);
                }
            }
            Err(error) => found.fault(Part::TableFiles, &file, None, error),
        }
        bytes += fs::metadata(&file)?.len();
        watcher(Progress {
            part: Part::TableFiles,
            done_bytes: bytes,
            total_bytes,
        });
    }
    found.part(Part::TableFiles, blocks, bytes);
    Ok(())
}

fn verify_write_ahead(
    path: &Path,
    found: &mut Verification,
    watcher: Watcher<'_>,
) -> io::Result<()> {
    let files = files_of(path, "log")?;
    let (mut records, mut bytes) = (0, 0);
    let total_bytes = file_bytes(path, |name| name.ends_with(".log"));
    for (position, file) in files.iter().enumerate() {
        let walk = record_file::walk(file)?;
        (records, bytes) = (records + walk.records, bytes + walk.bytes);
        for broken in walk.damages {
            found.broken(Part::WriteAheadLogs, file, broken);
        }
        match walk.end {
            Some(broken) if position + 1 < files.len() => {
                found.broken(Part::WriteAheadLogs, file, broken);
            }
            Some(broken) => found.notes.push(format!(
                "{}, offset {}: {}; nothing readable follows, so this is a write that was under way when \
                 the machine ended, and the log makes up for it",
                file.display(),
                broken.offset,
                broken.reason
            )),
            None => {}
        }
        watcher(Progress {
            part: Part::WriteAheadLogs,
            done_bytes: bytes,
            total_bytes,
        });
    }
    found.part(Part::WriteAheadLogs, records, bytes);
    Ok(())
}

/// The manifest that `CURRENT` names lists the table files; what is cut off it is missing.
fn verify_manifest(path: &Path, found: &mut Verification) -> io::Result<()> {
    let current = path.join("CURRENT");
    let name = match fs::read_to_string(&current) {
        Ok(name) => name,
        Err(error) => {
            found.fault(Part::Manifest, &current, None, error);
            return Ok(());
        }
    };
    let name = name.trim_end();
    let is_name = name.strip_prefix("MANIFEST-").is_some_and(|digits| {
        !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
    });
    if !is_name {
        found.fault(Part::Manifest, &current, Some(0), "it names no manifest");
        return Ok(());
    }
    let manifest = path.join(name);
    match record_file::walk(&manifest) {
        Ok(walk) => {
            found.part(Part::Manifest, walk.records, walk.bytes);
            for broken in walk.damages.into_iter().chain(walk.end) {
                found.broken(Part::Manifest, &manifest, broken);
            }
        }
        Err(error) => found.fault(Part::Manifest, &manifest, None, error),
    }
    Ok(())
}

/// Reads every block of every table file and opens everything that is sealed.
fn verify_rows(db: &Arc<Db>, found: &mut Verification, watcher: Watcher<'_>) {
    let view = db.view();
    let files = db.table_files().unwrap_or_default();
    for (part, families) in [
        (Part::Rows, &[ColumnFamily::Obj, ColumnFamily::Task][..]),
        (
            Part::IndexEntries,
            &[ColumnFamily::Uniq, ColumnFamily::Idx][..],
        ),
        (Part::LocalRecords, &[ColumnFamily::Meta][..]),
    ] {
        let total_bytes = files
            .iter()
            .filter(|file| families.contains(&file.family))
            .map(|file| file.bytes)
            .sum();
        let mut reader = Reader {
            part,
            whole: 0,
            broken: 0,
            bytes: 0,
            total_bytes,
            seen: HashSet::new(),
        };
        for family in families {
            let starts = files
                .iter()
                .filter(|file| file.family == *family)
                .map(|file| file.first_key.clone());
            reader.family(&view, *family, starts.collect(), found, watcher);
        }
        if part == Part::Rows {
            reader.count(&view, found);
        }
        found.part(part, reader.whole, reader.bytes);
    }
    if let Err(error) = local_records(&view) {
        found.fault(Part::LocalRecords, db.path(), None, error);
    }
}

/// Reads the rows of one part.
struct Reader {
    part: Part,
    whole: u64,
    /// Rows that were reached and cannot be opened.
    broken: u64,
    bytes: u64,
    total_bytes: u64,
    /// What was said of broken blocks; one of them may be met several times.
    seen: HashSet<String>,
}

impl Reader {
    /// Reads a family. Behind a broken block it goes on with the next one, or, if the file does not say where
    /// that begins, with the next file, which begins with one of `starts`.
    fn family(
        &mut self,
        view: &View,
        family: ColumnFamily,
        mut starts: Vec<Vec<u8>>,
        found: &mut Verification,
        watcher: Watcher<'_>,
    ) {
        starts.sort_unstable();
        starts.dedup();
        let path = view.db().path();
        let mut stored = match view.all_rows(family) {
            Ok(stored) => stored,
            Err(error) => return found.fault(self.part, path, None, error),
        };
        let mut last = Vec::new();
        loop {
            match stored.next_row() {
                Ok(Some((key, value))) => {
                    last.clear();
                    last.extend_from_slice(key);
                    self.row(view, family, key, value, found, watcher);
                }
                Ok(None) => return,
                Err(error) => {
                    let text = error.to_string();
                    let (file, offset) = place_in(&text);
                    let behind = match (&file, offset) {
                        (Some(file), Some(offset)) => table_file::end_of_block(file, offset),
                        _ => None,
                    };
                    let place = file.clone().zip(offset);
                    let is_known = place.is_some_and(|place| found.places.contains(&place));
                    if self.seen.insert(text.clone()) && !is_known {
                        let file = file.unwrap_or_else(|| path.to_owned());
                        found.fault(self.part, &file, offset, text);
                    }
                    let behind = behind.filter(|behind| *behind > last);
                    let next_file = || starts.iter().find(|start| **start > last).cloned();
                    let Some(next) = behind.or_else(next_file) else {
                        return;
                    };
                    stored.seek(&next);
                    last = next;
                }
            }
        }
    }

    /// Compares the number of rows with the recorded one: a broken block hides what lies around it, also in
    /// other files.
    fn count(&self, view: &View, found: &mut Verification) {
        // A record that cannot be read is a fault of the local records.
        let Ok(counts) = records::table_counts(view) else {
            return;
        };
        let recorded: u64 = counts.0.iter().sum();
        let read = self.whole + self.broken;
        if read != recorded {
            let reason = format!("{read} rows could be reached, {recorded} should be there");
            found.fault(self.part, view.db().path(), None, reason);
        }
    }

    fn row(
        &mut self,
        view: &View,
        family: ColumnFamily,
        key: &[u8],
        value: &[u8],
        found: &mut Verification,
        watcher: Watcher<'_>,
    ) {
        match verify_row(view, family, key, value) {
            Ok(()) => self.whole += 1,
            Err(error) => {
                self.broken += 1;
                found.fault(self.part, view.db().path(), None, error);
            }
        }
        self.bytes += (key.len() + value.len()) as u64;
        if self.whole.is_multiple_of(PROGRESS_ROWS) {
            watcher(Progress {
                part: self.part,
                done_bytes: self.bytes,
                total_bytes: self.total_bytes.max(self.bytes),
            });
        }
    }
}

/// Opens one row of any family.
fn verify_row(
    view: &View,
    family: ColumnFamily,
    key: &[u8],
    value: &[u8],
) -> Result<(), StoreError> {
    match family {
        ColumnFamily::Obj | ColumnFamily::Task => {
            let object = rows::open(view.db(), key, value)?.decode(key)?;
            let is_own = Table::ALL
                .into_iter()
                .any(|table| table == object.table() && rows::family_of(table) == family)
                && key.get(1..) == Some(object.id().as_bytes());
            match is_own {
                true => Ok(()),
                false => Err(StoreError::Disk(format!(
                    "{} holds another object, {}; {}",
                    rows::describe(key),
                    object.id(),
                    rows::ADVICE
                ))),
            }
        }
        ColumnFamily::Uniq => rows::id_of(value).map(drop),
        ColumnFamily::Idx => records::verify(view.db(), key, value),
        // Each kind is read by its name afterwards.
        ColumnFamily::Meta => Ok(()),
    }
}

fn local_records(view: &View) -> Result<(), StoreError> {
    view.db().applied()?;
    rows::read_membership(view)?;
    records::table_counts(view)?;
    records::discarded(view)?;
    view.record::<Applied>(meta::INSTALLING)?;
    Ok(())
}

/// The file and offset that the engine names in an error.
fn place_in(text: &str) -> (Option<PathBuf>, Option<u64>) {
    let Some((_, rest)) = text.split_once(" in /") else {
        return (None, None);
    };
    let Some((file, rest)) = rest.split_once(" offset ") else {
        return (None, None);
    };
    let digits = rest.split(|c: char| !c.is_ascii_digit()).next();
    let offset = digits.and_then(|digits| digits.parse().ok());
    (Some(Path::new("/").join(file)), offset)
}

/// The files with an extension, by name.
fn files_of(path: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        if file.extension().is_some_and(|found| found == extension) {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

/// Bytes of the files whose name is wanted.
fn file_bytes(path: &Path, wanted: impl Fn(&str) -> bool) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let wanted = entries.filter(|entry| wanted(&entry.file_name().to_string_lossy()));
    wanted
        .filter_map(|entry| entry.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}
