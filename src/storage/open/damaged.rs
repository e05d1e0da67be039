//! Reading a database that may be damaged, through a repaired copy if necessary.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{OpenError, active_database, missing_database_error, read_watermark, unused_databases};
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::repair::repair_copy;
use crate::storage::db::{ColumnFamily, Db, DbError, DbOptions, manifest};
use crate::storage::dir::state_dir::StateDir;
use crate::storage::failure::FailureKind;
use crate::storage::tables::rows;

/// The condition of a database that [`open`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// The original, which is read-only.
    Intact,
    /// A copy with every write up to its applied index.
    Repaired,
    /// A copy that may lack any write. Rows may be missing or outdated, or have been deleted.
    Incomplete,
}

/// Opens the database of `dir`, or a repaired copy in the new directory `scratch`. Adds the damage
/// to `faults`. The original is only read.
pub(crate) fn open(
    dir: &StateDir,
    scratch: &Path,
    ring: &DekRing,
    faults: &mut Vec<String>,
) -> Result<(Arc<Db>, Condition), OpenError> {
    let path = find_database(dir, ring, faults)?;
    let damaged_manifest = manifest::find_damaged(&path);
    let open_verified = || -> Result<_, DbError> {
        let db = Db::open_read_only(&path, ring, &DbOptions::default())?;
        db.verify_tables()?;
        db.check_batches()?;
        Ok((db.applied()?, db))
    };

    // RocksDB takes damage to its manifest or WAL for the end of the file, and opens at an earlier
    // entry.
    let logged = read_watermark(dir).unwrap_or_default().last;
    let may_lack_files = match open_verified() {
        Ok((applied, db)) if damaged_manifest.is_none() && applied.index >= logged.index => {
            return Ok((Arc::new(db), Condition::Intact));
        }
        // The tables are sound, but the manifest is damaged or the database is behind the log.
        Ok(_) => false,
        Err(error) if error.kind() != FailureKind::Corruption => return Err(error.into()),
        Err(error) => {
            faults.push(error.to_string());
            // Unless a damaged manifest explains the error, a file may be missing.
            damaged_manifest.is_none()
        }
    };

    // Repair a copy. It counts as complete only if nothing suggests that a file or a write is
    // missing.
    let damaged_files = repair_copy(&path, scratch, family_of_row)?;
    faults.extend(
        damaged_manifest
            .iter()
            .chain(&damaged_files)
            .map(|file| describe(file)),
    );
    let db = Db::open_repaired(scratch, ring)?;
    let condition = if may_lack_files || !damaged_files.is_empty() || db.check_batches().is_err() {
        Condition::Incomplete
    } else {
        Condition::Repaired
    };
    Ok((Arc::new(db), condition))
}

fn describe(file: &Path) -> String {
    let state = if file.exists() { "damaged" } else { "missing" };
    format!("{} is {state}", file.display())
}

/// Returns the active database or, if `ACTIVE` names none, the one with the latest entry.
fn find_database(
    dir: &StateDir,
    ring: &DekRing,
    faults: &mut Vec<String>,
) -> Result<PathBuf, OpenError> {
    if let Ok(Some(path)) = active_database(dir)
        && path.is_dir()
    {
        return Ok(path);
    }

    let applied = |path: &PathBuf| {
        Db::probe(path, ring, &DbOptions::default()).map_or(0, |db| db.applied.index)
    };
    let latest = unused_databases(dir).into_iter().max_by_key(applied);
    let latest = latest.ok_or_else(|| missing_database_error(dir))?;
    faults.push(describe(&dir.raft_active()));
    Ok(latest)
}

/// Returns the column family of a key that looks like a row key: a table number and an ID. Index
/// keys return `None`, because a control byte follows their table number. Indexes are rebuilt
/// anyway.
fn family_of_row(key: &[u8]) -> Option<ColumnFamily> {
    let table = rows::table_of(key)?;
    let id = str::from_utf8(&key[1..]).ok()?;
    let is_id = !id.is_empty() && !id.contains(char::is_control);
    is_id.then(|| rows::family_of(table))
}
