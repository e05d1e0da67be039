//! Bulk loading of a snapshot's objects into a new database.
//!
//! The result is the same as if a [`Store`](super::Store) had created the objects, but costs much
//! less. Nothing reads the database yet, so no overlay, object cache or event is needed. And a
//! crash discards the database, so the writes bypass RocksDB's WAL. A snapshot lists the rows in
//! key order, so the table files do not overlap and RocksDB has no reason to rewrite them.
//!
//! RocksDB could also ingest table files that were written outside the database. Such files do not
//! name their column family, without which the repair in `db::repair` would lose their rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::bytes::Bytes;

use super::catch_up::KeptChanges;
use super::overlay::TxChange;
use super::summary::{DirtyRecords, Summary};
use super::tx::{ReplayError, name_key};
use crate::storage::StoreError;
use crate::storage::db::{Changes, Db};
use crate::storage::tables::keys::{Id, IndexKey, Key};
use crate::storage::tables::{Action, AnyObject, Table, rows};

/// The number of index entries that are sorted and written together, which takes about 6 MB.
/// RocksDB inserts adjacent keys much faster.
pub(in crate::storage) const INDEX_ENTRIES_PER_BATCH: usize = 1 << 15;

/// An estimate of what a row's key and seal add to its object.
const ROW_OVERHEAD_BYTES: usize = 128;

/// A writer that fills an empty database. Its writes are durable only after [`Db::flush`].
pub(in crate::storage) struct Loader {
    db: Arc<Db>,
    /// The raft index at which all rows count as written.
    index: u64,
    /// The index entries that are not written yet, with the IDs of their objects.
    index_entries: Vec<(IndexKey, Option<Id>)>,
    summary: Summary,
    dirty: DirtyRecords,
    /// The greatest row key of each table.
    last_rows: BTreeMap<Table, Key>,
    /// The kinds of the `Resource` objects.
    kinds: BTreeSet<String>,
    created: KeptChanges,
}

impl Loader {
    pub(in crate::storage) fn new(db: Db, index: u64) -> Loader {
        Loader {
            db: Arc::new(db),
            index,
            index_entries: Vec::new(),
            summary: Summary::default(),
            dirty: DirtyRecords::default(),
            last_rows: BTreeMap::new(),
            kinds: BTreeSet::new(),
            created: KeptChanges::default(),
        }
    }

    pub(in crate::storage) fn db(&self) -> &Db {
        &self.db
    }

    /// Validates and writes encoded objects. After an error, the database must be discarded.
    pub(in crate::storage) fn add(
        &mut self,
        objects: Vec<(Table, Bytes)>,
    ) -> Result<(), ReplayError> {
        let db = self.db.clone();
        let row_bytes = objects.iter().map(|it| it.1.len() + ROW_OVERHEAD_BYTES);
        let mut changes = db.changes_with_capacity(row_bytes.sum());
        for (table, payload) in objects {
            let object = AnyObject::decode(table, &payload)?;
            let change = TxChange::new(Action::Create, object, payload, None)?;
            self.check_name(&change.change.object)?;
            if !self.is_in_order(table, &change.row) {
                commit(std::mem::replace(&mut changes, db.changes()))?;
                self.check_id(table, &change.row)?;
            }

            rows::put(&mut changes, &change.row, self.index, &change.payload)?;
            self.summary.apply(&change, &mut self.dirty);
            self.kinds
                .extend(change.change.object.kind().map(str::to_owned));
            self.index_entries.extend(change.index);
            self.created
                .add_created(Arc::unwrap_or_clone(change.change).object);
        }

        // Of the summary, write only the name records now. Its other records are counts, which
        // change until the last object.
        if self.index_entries.len() >= INDEX_ENTRIES_PER_BATCH {
            self.put_index_entries(&mut changes);
            self.summary.write(&self.dirty.take_names(), &mut changes)?;
        }
        Ok(commit(changes)?)
    }

    /// Checks the kinds of the resources, and writes the remaining index entries and the counts.
    /// Returns the database, and its newest objects.
    pub(in crate::storage) fn finish(mut self) -> Result<(Arc<Db>, KeptChanges), ReplayError> {
        // SwarmKit sends the `Resource` objects before the extensions that register their kinds.
        let is_registered = |kind: &String| self.is_name_taken(Table::Extension, kind);
        if !self.kinds.iter().all(is_registered) {
            return Err(StoreError::NoKind.into());
        }

        let db = self.db.clone();
        let mut changes = db.changes();
        self.put_index_entries(&mut changes);
        self.summary.write(&self.dirty, &mut changes)?;
        commit(changes)?;
        Ok((self.db, self.created))
    }

    /// Rejects a name that the replay of a create would reject.
    fn check_name(&self, object: &AnyObject) -> Result<(), StoreError> {
        let table = object.table();
        if !table.has_unique_names() || object.is_history() {
            return Ok(());
        }

        let name = object.name().unwrap_or_default();
        let is_reserved = table == Table::Extension && Table::from_name(&name).is_some();
        if is_reserved || self.is_name_taken(table, &name) {
            return Err(StoreError::NameConflict);
        }
        Ok(())
    }

    fn is_name_taken(&self, table: Table, name: &str) -> bool {
        self.summary.name_owner(&name_key(table, name)).is_some()
    }

    /// Returns whether `row` follows all earlier rows of its table, so that its key must be new.
    fn is_in_order(&mut self, table: Table, row: &Key) -> bool {
        let is_greatest = self.last_rows.get(&table).is_none_or(|last| last < row);
        if is_greatest {
            self.last_rows.insert(table, row.clone());
        }
        is_greatest
    }

    /// Rejects a row whose key has already been committed.
    fn check_id(&self, table: Table, row: &Key) -> Result<(), StoreError> {
        match self.db.get(rows::family_of(table), row)? {
            Some(_) => Err(StoreError::Exist),
            None => Ok(()),
        }
    }

    fn put_index_entries(&mut self, changes: &mut Changes<'_>) {
        self.index_entries
            .sort_unstable_by(|(a, _), (b, _)| a.plain.cmp(&b.plain));
        for (key, owner) in self.index_entries.drain(..) {
            rows::put_index_entry(changes, key.as_ref(), owner.as_deref());
        }
    }
}

fn commit(changes: Changes<'_>) -> Result<(), StoreError> {
    Ok(changes.commit_without_wal()?)
}
