//! Offline inspection and integrity checks, used by `swarm-db`.
//!
//! An [`Inspection`] opens the database and the raft log read-only. If one part is corrupt, the
//! others remain available, and unreadable rows are always reported rather than skipped. Listings
//! contain only IDs, names and states, never secrets.
//!
//! There are three levels of checking: [`verify`] covers checksums and authentication tags,
//! [`check`] compares indexes with objects, and [`state_hash`] compares replicas with each other.

pub mod check;
mod entries;
mod listing;
mod lookup;
mod report;
pub(crate) mod state_hash;
mod stats;
pub mod verify;

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;

use tempfile::TempDir;

use super::crypto::seal::DekRing;
use super::db::{Db, View};
use super::dir::ballast;
use super::dir::remedy::shell_word;
use super::dir::state_dir::{StateDir, StateDirError, require_free};
use super::log::{LogPosition, Overlay, RESTORED_MARKER, RaftLog};
use super::membership::Membership;
use super::open::damaged::{self, Condition};
use super::open::{self, OpenError, RaftStoreOptions, ReadOnlyStores};
use super::records::RecordTable;
use super::snapshot::OutgoingSnapshot;
use super::tables::diff::diff_table;
use super::tables::keys::is_history_row;
use super::tables::rows;
use super::{AnyObject, Store, StoreError, Table};
use lookup::LookupError;
use verify::{ProgressFn, Verification};

pub use super::membership::GroupMember;
pub use super::tables::diff::{DiffSummary, Difference, Side};
pub use super::tables::keys::Index;
pub use entries::{EntryLine, MemberChange};
pub use listing::{ObjectLine, line};
pub use lookup::{Visitor, check_lookup, index_by_name};
pub use report::{DbReport, LogReport, MemberReport, Part, Report, StartupStatus};
pub use stats::Stats;

/// A state directory opened read-only.
pub struct Inspection {
    dir: StateDir,
    stores: ReadOnlyStores,
    ring: DekRing,
    /// Holds a repaired copy of the database. Declared after `stores`, which has it open.
    scratch: Option<TempDir>,
}

impl Inspection {
    /// Opens the raft data of a directory that no node is using.
    pub fn open(
        dir: StateDir,
        ring: &DekRing,
        options: &RaftStoreOptions,
    ) -> Result<Inspection, OpenError> {
        // Like a start, judge what is on the disk rather than in the page cache. This may fail on a
        // read-only mount, which has no failed writes to hide.
        let _ = super::log::evict_tail(&dir);

        let stores = ReadOnlyStores::open(&dir, ring, options)?;
        Ok(Inspection {
            dir,
            stores,
            ring: ring.clone(),
            scratch: None,
        })
    }

    /// Verifies the table files and loads the store, as a starting manager does. If either fails,
    /// [`Inspection::report`] calls the directory unusable from now on.
    pub fn verify_database(&mut self) {
        let (Ok(_), Ok(db)) = (&self.stores.status, &self.stores.db) else {
            return;
        };
        if let Err(error) = db.verify_tables() {
            self.stores.status = Err(error.into());
        } else if let Err(error) = self.store() {
            self.stores.status = Err(OpenError::Other(error.to_string()));
        }
    }

    /// Returns a warning if the raft log has entries that the database lacks, as after a power loss
    /// or the deletion of the WAL. Objects are read from the database alone.
    pub fn describe_lag(&self) -> Option<String> {
        let applied = self.stores.status.as_ref().ok()?.index;
        let last = self.stores.log.as_ref().ok()?.last_index();
        if last <= applied {
            return None;
        }
        let dir = shell_word(&self.dir.path().to_string_lossy());
        Some(format!(
            "the database ends at entry {applied} and the raft log at entry {last}, so the latest \
             changes are missing here; to include them, run `swarm-db backup {dir} DIR`, and name \
             the new backup instead"
        ))
    }

    /// Fails if a manager would have to wait for disk space before it could start.
    pub fn check_space(&self) -> Result<(), OpenError> {
        let needed = open::space_needed_to_open(&self.dir)?;
        let needed = needed.saturating_sub(ballast::held_bytes(&self.dir));
        Ok(require_free(self.dir.path(), needed)?)
    }

    /// Returns whether the raft data is unusable because of corruption, rather than for a reason
    /// such as missing permissions or a newer format.
    pub fn is_corrupt(&self) -> bool {
        let ReadOnlyStores {
            db, log, status, ..
        } = &self.stores;
        let errors = [db.as_ref().err(), log.as_ref().err(), status.as_ref().err()];
        status.is_err() && errors.into_iter().flatten().all(OpenError::is_corruption)
    }

    /// If a manager cannot start because the database is damaged, reads from a temporary, repaired
    /// copy from now on. Returns warnings that name the damaged files.
    pub fn read_past_damage(&mut self) -> Vec<String> {
        let mut warnings = Vec::new();
        let Err(refusal) = self.stores.status.as_ref().map_err(ToString::to_string) else {
            return warnings;
        };

        if let Err(error) = self.open_repaired(&mut warnings) {
            warnings.push(error.to_string());
        }
        warnings.retain(|warning| *warning != refusal);
        warnings
    }

    fn open_repaired(&mut self, warnings: &mut Vec<String>) -> Result<(), OpenError> {
        let scratch = TempDir::with_prefix("swarm-db-")
            .map_err(|error| StateDirError::io("write to", &std::env::temp_dir(), error))?;
        let path = self.scratch.insert(scratch).path().join("repaired");
        let (db, condition) = damaged::open(&self.dir, &path, &self.ring, warnings)?;
        if condition == Condition::Incomplete {
            warnings.push("the objects shown may be incomplete or outdated".to_owned());
        }
        self.stores.db = Ok(db);
        Ok(())
    }

    pub fn report(&self) -> Report {
        report::build(&self.dir, &self.stores)
    }

    /// Returns whether this is a backup, or a restored backup that was never started.
    pub fn is_backup(&self) -> bool {
        let is_restored = |log: &RaftLog<_>| matches!(log.marker(RESTORED_MARKER), Ok(Some(_)));
        open::missing_log_reason(&self.dir).is_some() || self.log().is_ok_and(is_restored)
    }

    /// Returns problems that do not prevent a start. Reads the whole raft log.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let (Ok(log), Ok(_)) = (&self.stores.log, &self.stores.status)
            && let Err((index, _)) = log.verify(log.first_index())
        {
            warnings.push(format!(
                "log entry {index} is corrupt, but already applied; see `swarm-db verify`"
            ));
        }
        warnings
    }

    /// Returns the ID of the recovery epoch, if the log is readable.
    pub fn epoch(&self) -> Option<u64> {
        Some(self.stores.log.as_ref().ok()?.epoch().ok()?.id)
    }

    pub fn dir(&self) -> &StateDir {
        &self.dir
    }

    /// Returns the last entry that the database has applied, if that is readable.
    pub(crate) fn applied(&self) -> Option<LogPosition> {
        self.stores.db.as_ref().ok()?.applied().ok()
    }

    /// Returns the applied index with the raft membership at that index, if they are readable.
    pub(crate) fn applied_membership(&self) -> Option<(u64, Membership)> {
        let db = self.stores.db.as_ref().ok()?;
        Some((
            db.applied().ok()?.index,
            rows::read_membership(&db.view()).ok()?,
        ))
    }

    pub(crate) fn log(&self) -> Result<&RaftLog<Overlay>, OpenError> {
        let log = self.stores.log.as_ref();
        log.map_err(|error| OpenError::Other(error.to_string()))
    }

    fn view(&self) -> Result<View, StoreError> {
        Ok(self.require_database()?.view())
    }

    /// Returns the log's index range, which may be empty.
    pub fn entry_range(&self) -> Result<RangeInclusive<u64>, OpenError> {
        let log = self.log()?;
        Ok(log.first_index()..=log.last_index())
    }

    /// Iterates over the retained entries in `range`, in order.
    pub fn entries(
        &self,
        range: RangeInclusive<u64>,
    ) -> Result<impl Iterator<Item = EntryLine>, OpenError> {
        let applied = open::applied_position(self.stores.db.as_ref().ok());
        let applied = applied.unwrap_or_default().index;
        Ok(entries::lines(self.log()?, range, applied))
    }

    /// Describes the first corruption in the raft log's files, if any.
    pub fn log_corruption(&self) -> Result<Option<String>, OpenError> {
        let applied = self.stores.status.as_ref().map_or(0, |at| at.index);
        let corruption = open::scan_log(&self.dir, applied)?.corruption;
        Ok(corruption.map(|corruption| corruption.to_string()))
    }

    /// Returns the error with which the database failed to open, if it did.
    pub fn check_database_open(&self) -> Result<(), StoreError> {
        self.require_database().map(drop)
    }

    fn require_database(&self) -> Result<&Arc<Db>, StoreError> {
        let db = self.stores.db.as_ref();
        db.map_err(|error| StoreError::corrupt(error.to_string()))
    }

    /// Opens the database as a store, which can only be read.
    pub(crate) fn store(&self) -> Result<Store, StoreError> {
        Store::open(self.require_database()?.clone())
    }

    /// Returns a snapshot for export in SwarmKit's format.
    pub fn snapshot(&self) -> Result<OutgoingSnapshot, StoreError> {
        OutgoingSnapshot::from_database(self.require_database()?)
    }

    /// Streams a table's objects, or their read errors, to `f` in ID order. Returns an error if the
    /// scan itself fails.
    pub fn each_object(&self, table: Table, f: impl Visitor) -> Result<(), StoreError> {
        lookup::each_object(&self.view()?, table, |_| true, f)
    }

    /// Streams the rows that may hold records of `table`, like [`Inspection::each_object`]. The
    /// scan needs no index. History rows are numerous, so they are decrypted only if `table` is the
    /// history.
    pub fn each_record_row(&self, table: RecordTable, f: impl Visitor) -> Result<(), StoreError> {
        let is_wanted = |key: &[u8]| is_history_row(key) == (table == RecordTable::History);
        lookup::each_object(&self.view()?, Table::Resource, is_wanted, f)
    }

    /// Reads an object by ID.
    pub fn object(&self, table: Table, id: &str) -> Result<Option<AnyObject>, StoreError> {
        rows::read_object(&self.view()?, table, id)
    }

    /// Calls `f` with each object that has this name, ignoring case.
    pub fn each_named(&self, table: Table, name: &str, f: impl Visitor) -> Result<(), LookupError> {
        self.each_in_index(table, Index::Name, Some(name), f)
    }

    /// Calls `f` with each object in an index, optionally only those with `value`. Results are in
    /// on-disk order, which is arbitrary for hashed values.
    pub fn each_in_index(
        &self,
        table: Table,
        index: Index,
        value: Option<&str>,
        f: impl Visitor,
    ) -> Result<(), LookupError> {
        lookup::each_in_index(&self.view()?, table, index, value, f)
    }

    /// Computes the disk usage by streaming the raft log and all rows.
    pub fn stats(&self) -> Result<Stats, OpenError> {
        stats::compute(&self.dir, &self.stores).map_err(|error| OpenError::Other(error.to_string()))
    }

    /// Verifies all checksums and authentication tags. An error means that the directory itself
    /// cannot be read.
    pub fn verify(&self, on_progress: ProgressFn<'_>) -> Result<Verification, OpenError> {
        verify::verify(&self.dir, &self.stores, on_progress)
    }

    /// Checks the indexes against the rows.
    pub fn check(&self) -> Result<check::Report, StoreError> {
        check::check(&self.view()?)
    }

    /// Counts a table's rows, including unreadable ones.
    pub fn count(&self, table: Table) -> Result<u64, StoreError> {
        let view = self.view()?;
        let mut cursor = rows::scan(&view, table);
        let mut count = 0;
        while cursor.next_row()?.is_some() {
            count += 1;
        }
        Ok(count)
    }
}

/// Calls `f` with each difference between the objects of two directories, in table and ID order,
/// until it breaks. Returns a summary of each table that has rows and was compared in full.
pub fn diff(
    first: &Inspection,
    second: &Inspection,
    mut f: impl FnMut(Table, Difference) -> ControlFlow<()>,
) -> Result<Vec<DiffSummary>, StoreError> {
    let first = first.view()?;
    let second = second.view()?;
    let summaries = Table::ALL
        .into_iter()
        .map(|table| diff_table(table, &first, &second, &mut f));
    let summaries: Result<Vec<_>, _> = summaries.map_while(Result::transpose).collect();
    Ok(summaries?.concat())
}
