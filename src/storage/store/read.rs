//! Selector evaluation for views and transactions. Results are ordered by index key, then by ID.
//! [`By::ServiceId`] orders by ID alone, and [`By::Or`] concatenates the results of its selectors.
//!
//! A *plain* index key is one whose strings are not hashed. `T I value` is such a key without its
//! object ID: the table byte, the index byte and the indexed value. See [`keys`].

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use super::cache::{ObjectCache, Slots};
use super::overlay::{IndexState, Overlay, RowState};
use super::summary::Summary;
use crate::api::naming::lower;
use crate::runtime::Progress;
use crate::storage::db::{Db, View};
use crate::storage::journal::Journal;
use crate::storage::log::LogPosition;
use crate::storage::tables::intern::intern;
use crate::storage::tables::keys::{self, Id, Index, Key, LookupKeyBuilder};
use crate::storage::tables::{self, AnyObject, StoreObject, Table, check_selector, rows};
use crate::storage::{By, StoreError};

/// Number of rows fetched per multi-get during an index lookup.
const MULTI_GET_ROWS: usize = 128;
/// The number of rows in the first multi-get of a query, when their size is still unknown.
const FIRST_MULTI_GET_ROWS: usize = 16;
/// The size at which later multi-gets aim, judging by the largest row so far.
const MULTI_GET_BYTES: usize = 4 << 20;

/// Maximum number of rows that one lookup may add to the object cache, so that it cannot evict the
/// working set.
const CACHE_FILL_ROWS_MAX: usize = 2_000;

/// The approximate number of rows that a scan reads in the time of one lookup by ID.
const SCAN_ROWS_PER_LOOKUP: u64 = 4;

/// The reason why a scan ended early.
enum Halt {
    /// The callback needs no more rows.
    Break,
    Failed(StoreError),
}

impl From<StoreError> for Halt {
    fn from(error: StoreError) -> Halt {
        Halt::Failed(error)
    }
}

/// A callback for each object of a query. An error ends the query.
type Visitor<'a, E> = &'a mut dyn FnMut(AnyObject) -> Result<(), E>;

/// An immutable snapshot of the store at one applied index.
pub(crate) struct State {
    pub view: View,
    /// The last applied entry.
    pub applied: LogPosition,
    /// The names and counts of the objects, kept in memory.
    pub summary: Summary,
    pub cache: Arc<ObjectCache>,
    pub journal: Arc<Journal>,
    /// The values that have been derived from this database.
    pub slots: Arc<Slots>,
}

impl State {
    /// Loads the current state of a database: names and counts, but no objects.
    pub(crate) fn load(db: &Arc<Db>, cache_bytes: usize) -> Result<State, StoreError> {
        let view = db.view();
        Ok(State {
            applied: db.applied()?,
            summary: Summary::load(&view)?,
            view,
            cache: Arc::new(ObjectCache::new(cache_bytes)),
            journal: Arc::default(),
            slots: Arc::default(),
        })
    }

    /// Returns the state that follows this one, on a new snapshot of the same database.
    pub(super) fn next(&self, applied: LogPosition, summary: Summary) -> State {
        State {
            view: self.view.db().view(),
            applied,
            summary,
            cache: self.cache.clone(),
            journal: self.journal.clone(),
            slots: self.slots.clone(),
        }
    }

    fn get(&self, key: &[u8]) -> Result<Option<AnyObject>, StoreError> {
        if let Some(object) = self.cache.get(key, self.applied.index) {
            return Ok(Some(object));
        }
        match self.view.get(rows::family_of_row(key), key)? {
            Some(sealed) => self.decode_row(key, &sealed, true).map(Some),
            None => Ok(None),
        }
    }

    /// Decrypts and decodes a row, and caches it if `fill_cache` is set.
    fn decode_row(
        &self,
        key: &[u8],
        sealed: &[u8],
        fill_cache: bool,
    ) -> Result<AnyObject, StoreError> {
        let db = self.view.db();
        let row = rows::open(db, key, sealed)?;
        let mut object = row
            .decode(key)
            .inspect_err(|error| db.record_corruption(error))?;

        let bytes = row.payload.len();
        intern(&mut object, bytes);
        if fill_cache {
            self.cache.share_spec(&mut object);
            self.cache
                .fill(key, &object, bytes, row.index, self.applied.index);
        }
        Ok(object)
    }
}

/// A state combined with unapplied changes.
pub(crate) struct Reader<'a> {
    pub state: &'a State,
    /// The changes of the pending transactions, then the reading transaction's own, which take
    /// precedence.
    pub overlays: [&'a Overlay; 2],
}

impl Reader<'_> {
    pub(crate) fn get(&self, table: Table, id: &str) -> Result<Option<AnyObject>, StoreError> {
        Progress::report();
        let key = keys::row(table, id);
        match self.overlay_row(&key) {
            Some(row) => Ok(row.stored.clone()),
            None => self.state.get(&key),
        }
    }

    pub(crate) fn exists(&self, table: Table, id: &str) -> Result<bool, StoreError> {
        let key = keys::row(table, id);
        match self.overlay_row(&key) {
            Some(row) => Ok(row.stored.is_some()),
            None if !self.state.summary.may_contain(table, &key) => Ok(false),
            None => Ok(self.state.view.get(rows::family_of(table), &key)?.is_some()),
        }
    }

    pub(crate) fn get_as<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError> {
        let object = self.get(T::TABLE, id)?;
        Ok(object.as_ref().and_then(T::from_any).cloned())
    }

    pub(crate) fn find<T: StoreObject>(&self, by: &By) -> Result<Vec<Arc<T>>, StoreError> {
        let mut results = Vec::new();
        self.each(by, |object| results.push(object))?;
        Ok(results)
    }

    /// Calls `f` with every matching object, in order.
    pub(crate) fn each<T: StoreObject>(
        &self,
        by: &By,
        mut f: impl FnMut(Arc<T>),
    ) -> Result<(), StoreError> {
        self.try_each(by, |object| {
            f(object);
            Ok(())
        })
    }

    /// Calls `f` with every matching object, in order, until it fails.
    pub(crate) fn try_each<T: StoreObject, E: From<StoreError>>(
        &self,
        by: &By,
        mut f: impl FnMut(Arc<T>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.each_object(T::TABLE, by, &mut |any: AnyObject| {
            let object = T::from_any(&any).cloned();
            // If the object is not cached, `f` then has the only reference and can avoid a copy.
            drop(any);
            object.map_or(Ok(()), &mut f)
        })
    }

    /// Like [`Reader::try_each`], for a table that is chosen at run time.
    pub(crate) fn each_object<E: From<StoreError>>(
        &self,
        table: Table,
        by: &By,
        f: Visitor<'_, E>,
    ) -> Result<(), E> {
        check_selector(table, by)?;
        let visit = &mut |object: AnyObject| {
            Progress::report();
            f(object)
        };

        match by {
            By::All => self.each_row(table, "", visit),
            By::IdPrefix(prefix) => self.each_row(table, prefix, visit),
            _ if tables::is_unindexed(table, by) => self.filter_tasks(by, visit),
            _ => self.each_with_id(table, &self.ids(table, by)?, visit),
        }
    }

    /// Calls `test` with the matching objects until it returns true.
    pub(crate) fn any<T: StoreObject>(
        &self,
        by: &By,
        mut test: impl FnMut(Arc<T>) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        let result = self.try_each::<T, Halt>(by, |object| {
            if test(object)? {
                Err(Halt::Break)
            } else {
                Ok(())
            }
        });
        match result {
            Ok(()) => Ok(false),
            Err(Halt::Break) => Ok(true),
            Err(Halt::Failed(error)) => Err(error),
        }
    }

    fn each_with_id<E: From<StoreError>>(
        &self,
        table: Table,
        ids: &[Id],
        f: Visitor<'_, E>,
    ) -> Result<(), E> {
        let fill_cache = ids.len() <= CACHE_FILL_ROWS_MAX;
        let rows_max = match table {
            // Each of these can take a megabyte.
            Table::Config | Table::Secret => 1,
            _ => MULTI_GET_ROWS,
        };

        let mut chunk_rows = rows_max.min(FIRST_MULTI_GET_ROWS);
        let mut largest_row = 1;
        let mut remaining = ids;
        while !remaining.is_empty() {
            let (chunk, rest) = remaining.split_at(chunk_rows.min(remaining.len()));
            let (objects, row_bytes) = self.multi_get(table, chunk, fill_cache)?;
            remaining = rest;
            largest_row = largest_row.max(row_bytes);
            chunk_rows = (MULTI_GET_BYTES / largest_row).clamp(1, rows_max);

            // Skip dangling index entries; `swarm-db verify --index` reports them as corruption.
            objects.into_iter().flatten().try_for_each(&mut *f)?;
        }
        Ok(())
    }

    /// Evaluates a task selector that has no index, in ID order.
    fn filter_tasks<E: From<StoreError>>(&self, by: &By, f: Visitor<'_, E>) -> Result<(), E> {
        let visit = &mut |object: AnyObject| match &object {
            AnyObject::Task(task) if tables::task_matches(task, by) => f(object),
            _ => Ok(()),
        };

        match *by {
            By::DesiredState(state) => {
                self.each_task_in_states(&|desired, _| desired == state as i32, visit)
            }
            By::TaskState(state) => {
                self.each_task_in_states(&|_, observed| observed == state as i32, visit)
            }
            By::Name(ref name) => {
                let candidates = self.ids(Table::Task, &By::NamePrefix(name.clone()))?;
                self.each_with_id(Table::Task, &candidates, visit)
            }
            _ => self.each_row(Table::Task, "", visit),
        }
    }

    /// Calls `f`, in ID order, with each task whose desired and observed states satisfy `matches`.
    /// The per-service counts determine which services to read.
    pub(crate) fn each_task_in_states<E: From<StoreError>>(
        &self,
        matches: &dyn Fn(i32, i32) -> bool,
        f: Visitor<'_, E>,
    ) -> Result<(), E> {
        let visit = &mut |object: AnyObject| {
            Progress::report();
            match &object {
                AnyObject::Task(task) if matches(task.desired_state, task.status().state) => {
                    f(object)
                }
                _ => Ok(()),
            }
        };

        // If the matching services have many of the tasks, one scan is faster than lookups by ID.
        let summary = &self.state.summary;
        let services: Vec<_> = summary
            .task_counts_by_service()
            .filter(|(_, counts)| counts.sum(matches) > 0)
            .collect();
        let candidates: u64 = services.iter().map(|(_, counts)| counts.total()).sum();
        if candidates * SCAN_ROWS_PER_LOOKUP > summary.count(Table::Task) {
            return self.each_row(Table::Task, "", visit);
        }

        let ids = self.candidate_tasks(services.iter().map(|(id, _)| *id))?;
        self.each_with_id(Table::Task, &ids, visit)
    }

    /// Returns the sorted IDs of the services' tasks and of all tasks with unapplied changes.
    /// Callers choose the services from the summary, which does not reflect those changes.
    fn candidate_tasks<'s>(
        &self,
        service_ids: impl Iterator<Item = &'s str>,
    ) -> Result<Vec<Id>, StoreError> {
        let mut ids = Vec::new();
        for id in service_ids {
            ids.extend(self.ids(Table::Task, &By::ServiceId(id.to_owned()))?);
        }
        for overlay in self.overlays {
            for (key, _) in overlay.rows_with_prefix(&[Table::Task as u8]) {
                ids.push(rows::id_of(&key[1..])?.into());
            }
        }

        ids.sort();
        ids.dedup();
        Ok(ids)
    }

    /// Fetches objects in the order of `ids`, with one multi-get for all cache misses. Also returns
    /// the size of the largest row that was read from the database.
    fn multi_get(
        &self,
        table: Table,
        ids: &[Id],
        fill_cache: bool,
    ) -> Result<(Vec<Option<AnyObject>>, usize), StoreError> {
        // Look in the pending changes first, since they are newer than both the cache and the disk.
        let mut results = vec![None; ids.len()];
        let mut cache_misses = Vec::new();
        for (position, id) in ids.iter().enumerate() {
            let key = keys::row(table, id);
            if let Some(row) = self.overlay_row(&key) {
                results[position].clone_from(&row.stored);
            } else if let Some(object) = self.state.cache.get(&key, self.state.applied.index) {
                results[position] = Some(object);
            } else {
                cache_misses.push((key, position));
            }
        }
        if cache_misses.is_empty() {
            return Ok((results, 0));
        }

        // Read the rest in key order, and put each object back at its requested position.
        cache_misses.sort_unstable();
        let keys = cache_misses.iter().map(|(key, _)| key.as_slice());
        let stored = self.state.view.get_many(rows::family_of(table), keys)?;
        let largest_row = stored.iter().flatten().map(Vec::len).max();
        for ((key, position), sealed) in cache_misses.iter().zip(stored) {
            let object = sealed.map(|sealed| self.state.decode_row(key, &sealed, fill_cache));
            results[*position] = object.transpose()?;
        }
        Ok((results, largest_row.unwrap_or(0)))
    }

    /// Returns the keys of a table's rows that have unapplied changes. A key may be repeated.
    pub(crate) fn unapplied_rows(&self, table: Table) -> Vec<Key> {
        let prefix = [table as u8];
        let overlays = self.overlays.iter();
        let rows = overlays.flat_map(|overlay| overlay.rows_with_prefix(&prefix));
        rows.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the newest overlay entry for a row.
    fn overlay_row(&self, key: &[u8]) -> Option<&RowState> {
        let overlays = self.overlays.iter().rev();
        overlays.flat_map(|overlay| overlay.rows.get(key)).next()
    }

    pub(crate) fn count(&self, table: Table, by: &By) -> Result<usize, StoreError> {
        check_selector(table, by)?;
        if matches!(by, By::All) && self.overlays.iter().all(|overlay| overlay.is_empty()) {
            return Ok(self.state.summary.count(table) as usize);
        }
        Ok(self.ids(table, by)?.len())
    }

    /// Returns the ID of the object that has a unique value, given as plain `T I value`.
    pub(crate) fn unique_owner(&self, value: &[u8]) -> Result<Option<Id>, StoreError> {
        for overlay in self.overlays.iter().rev() {
            if let Some(entry) = overlay.index.get(value) {
                return Ok(entry.owner.clone());
            }
        }

        // Unique names are in memory. `Resource` objects can share a name, so they need the index
        // on disk.
        match rows::table_of(value) {
            Some(Table::Resource) => rows::unique_owner(&self.state.view, value),
            _ => Ok(self.state.summary.name_owner(value).cloned()),
        }
    }

    /// Returns the matching IDs in order, without duplicates. The selector must be valid.
    pub(crate) fn ids(&self, table: Table, by: &By) -> Result<Vec<Id>, StoreError> {
        if tables::is_unindexed(table, by) {
            return self.unindexed_ids(by);
        }

        let prefix = || by.key_prefix(table).ok_or(StoreError::InvalidFindBy);
        match by {
            By::All => self.row_ids(table, ""),
            By::IdPrefix(prefix) => self.row_ids(table, prefix),
            By::Or(selectors) => {
                let mut ids = Vec::new();
                let mut seen = HashSet::new();
                for selector in selectors {
                    let selected = self.ids(table, selector)?.into_iter();
                    ids.extend(selected.filter(|id| seen.insert(id.clone())));
                }
                Ok(ids)
            }
            By::Name(_) if table.has_unique_names() => {
                Ok(self.unique_owner(&prefix()?)?.into_iter().collect())
            }
            By::NamePrefix(name) => {
                let mut entries = self.entries_with_prefix(&prefix()?);

                // Most tasks store no name, but derive it from their service's.
                if table == Table::Task {
                    entries.append(&mut self.derived_names(&lower(name))?);
                }
                Ok(entries.into_values().collect())
            }
            // The summary has all custom entries, and is much faster than a scan of RocksDB.
            By::Custom { .. } | By::CustomPrefix { .. } => {
                let entries = self.entries_with_prefix(&prefix()?);
                Ok(dedup_ids(entries.into_values().collect()))
            }
            By::ServiceId(_) => {
                // The index is ordered by slot before ID, so sort again.
                let mut ids = self.ids_with_value(by, prefix()?, keys::SLOT_BYTES)?;
                ids.sort_unstable();
                Ok(ids)
            }
            _ => self.ids_with_value(by, prefix()?, 0),
        }
    }

    fn unindexed_ids(&self, by: &By) -> Result<Vec<Id>, StoreError> {
        let mut ids = Vec::new();
        self.filter_tasks::<StoreError>(by, &mut |task| {
            ids.push(task.id().into());
            Ok(())
        })?;
        Ok(ids)
    }

    /// Returns the IDs of the objects that an index lists under one value. `value` is the unhashed
    /// key prefix: table, index and value. In each key, the ID starts `skip_bytes` after it.
    fn ids_with_value(
        &self,
        by: &By,
        value: Vec<u8>,
        skip_bytes: usize,
    ) -> Result<Vec<Id>, StoreError> {
        let id_of =
            |suffix: &[u8]| rows::id_of(suffix.get(skip_bytes..).unwrap_or_default()).map(Id::from);

        let stored = match by {
            // Each slot of a new service is looked up, and even an empty scan of RocksDB is slow.
            By::ServiceId(service_id) | By::Slot { service_id, .. }
                if !self.state.summary.has_tasks(service_id) =>
            {
                Vec::new()
            }
            _ => rows::index_suffixes(&self.state.view, &value)?,
        };
        let stored = stored.iter().map(Vec::as_slice);

        // Apply the overlay's changes to the stored keys. An entry without an owner is a deletion.
        let mut changed = self.overlay_index(&value).peekable();
        if changed.peek().is_none() {
            return stored.map(id_of).collect();
        }

        let mut suffixes: BTreeSet<&[u8]> = stored.collect();
        for (key, entry) in changed {
            let suffix = &key[value.len()..];
            match entry.owner {
                Some(_) => suffixes.insert(suffix),
                None => suffixes.remove(suffix),
            };
        }
        suffixes.into_iter().map(id_of).collect()
    }

    /// Returns the name and custom index entries whose plain key starts with `prefix`.
    fn entries_with_prefix(&self, prefix: &[u8]) -> BTreeMap<Key, Id> {
        let mut entries = BTreeMap::new();
        for (key, owner) in self.state.summary.entries_with_prefix(prefix) {
            entries.insert(key.clone(), owner.clone());
        }
        for (key, entry) in self.overlay_index(prefix) {
            match &entry.owner {
                Some(owner) => entries.insert(key.clone(), owner.clone()),
                None => entries.remove(key),
            };
        }
        entries
    }

    /// Iterates over the overlay index entries under `prefix`, older overlay first.
    fn overlay_index(&self, prefix: &[u8]) -> impl Iterator<Item = (&Key, &IndexState)> {
        let overlays = self.overlays.iter();
        overlays.flat_map(move |overlay| overlay.index_with_prefix(prefix))
    }

    /// Computes the name entries of the tasks whose derived name (such as `service.slot.id`) starts
    /// with `prefix`.
    fn derived_names(&self, prefix: &str) -> Result<BTreeMap<Key, Id>, StoreError> {
        let mut entries = BTreeMap::new();
        let services = self.state.summary.services_for_name_prefix(prefix);
        let ids = self.candidate_tasks(services.iter().map(|id| &**id))?;
        self.each_with_id::<StoreError>(Table::Task, &ids, &mut |task| {
            let name = lower(&task.name().unwrap_or_default());
            if name.starts_with(prefix) {
                let key = LookupKeyBuilder::new(Table::Task, Index::Name).text(&name);
                entries.insert(key.with_id(task.id()), task.id().into());
            }
            Ok(())
        })?;
        Ok(entries)
    }

    /// Returns whether any ID in a table starts with `id_prefix`. Decodes no object.
    pub(crate) fn has_id_prefix(&self, table: Table, id_prefix: &str) -> Result<bool, StoreError> {
        match self.merge_rows(table, id_prefix, |_, _| Err(Halt::Break)) {
            Ok(()) => Ok(false),
            Err(Halt::Break) => Ok(true),
            Err(Halt::Failed(error)) => Err(error),
        }
    }

    /// Returns the IDs in a table that start with `id_prefix`, in order.
    fn row_ids(&self, table: Table, id_prefix: &str) -> Result<Vec<Id>, StoreError> {
        let mut ids = Vec::new();
        self.merge_rows::<StoreError>(table, id_prefix, |key, _| {
            ids.push(Id::from(rows::id_of(&key[1..])?));
            Ok(())
        })?;
        Ok(ids)
    }

    /// Calls `f` with every object of a table whose ID starts with `id_prefix`, in ID order.
    fn each_row<E: From<StoreError>>(
        &self,
        table: Table,
        id_prefix: &str,
        f: Visitor<'_, E>,
    ) -> Result<(), E> {
        let fill_cache = scan_fills_cache(table);
        self.merge_rows(table, id_prefix, |key, row| match row {
            MergedRow::Changed(object) => f(object.clone()),
            MergedRow::Stored(sealed) => {
                match self.state.cache.get(key, self.state.applied.index) {
                    Some(object) => f(object),
                    None => f(self.state.decode_row(key, sealed, fill_cache)?),
                }
            }
        })
    }

    /// Merges stored rows with overlay rows, in key order.
    fn merge_rows<E: From<StoreError>>(
        &self,
        table: Table,
        id_prefix: &str,
        mut f: impl FnMut(&[u8], MergedRow<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let prefix = keys::row(table, id_prefix);
        // Collecting is cheap, because overlays hold only the pending changes.
        let mut changed = BTreeMap::new();
        for overlay in self.overlays {
            changed.extend(overlay.rows_with_prefix(&prefix));
        }
        let mut changed = changed.into_iter().peekable();

        let family = rows::family_of(table);
        let mut stored = self
            .state
            .view
            .scan_prefix(family, &prefix, scan_fills_cache(table));
        loop {
            let next_stored = stored.next_row().map_err(StoreError::from)?;

            // Visit the changed rows up to the next stored key, or all of them if there is none.
            let is_next = |key: &[u8]| next_stored.is_none_or(|(stored_key, _)| key <= stored_key);
            let mut last_changed_key = None;
            while let Some((key, row)) = changed.next_if(|(key, _)| is_next(key)) {
                last_changed_key = Some(&**key);
                if let Some(object) = &row.stored {
                    f(key, MergedRow::Changed(object))?;
                }
            }

            match next_stored {
                None => return Ok(()),
                // The overlay replaces or deletes this row.
                Some((key, _)) if last_changed_key == Some(key) => {}
                Some((key, sealed)) => f(key, MergedRow::Stored(sealed))?,
            }
        }
    }
}

/// Returns false for tables that can be so large that a scan would evict the working set.
fn scan_fills_cache(table: Table) -> bool {
    !matches!(
        table,
        Table::Task | Table::Secret | Table::Config | Table::Resource
    )
}

/// A row produced by [`Reader::merge_rows`].
enum MergedRow<'a> {
    /// An object from an overlay.
    Changed(&'a AnyObject),
    /// A sealed row from the database.
    Stored(&'a [u8]),
}

/// Removes repeated IDs and keeps the order of first occurrence.
fn dedup_ids(mut ids: Vec<Id>) -> Vec<Id> {
    let mut unique = HashSet::new();
    ids.retain(|id| unique.insert(id.clone()));
    ids
}
