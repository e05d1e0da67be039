//! Verification of derived data (indexes, names and counts) against the objects.
//!
//! One pass over the objects and one over the derived entries each yield a count and a sum of keyed
//! hashes per index. Equal sums almost certainly mean equal sets. Comparing sums keeps memory use
//! independent of the number of tasks. Only mismatching indexes are scanned again, to identify the
//! affected objects. Unreadable rows are reported and do not stop the check.
//!
//! The check is read-only and works on both live and offline databases.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::hash::{BuildHasher, RandomState};

use crate::storage::crypto::seal::INDEX_HASH_BYTES;
use crate::storage::db::{ColumnFamily, View};
use crate::storage::store::summary;
use crate::storage::tables::counts::{ServiceTasks, TableCounts};
use crate::storage::tables::keys::{self, DiskEncoding, Index, KeyRef, take_text};
use crate::storage::tables::{AnyObject, Table, auxiliary, rows};
use crate::storage::{Store, StoreError};

/// Maximum number of faults listed. Further ones are only counted.
pub(crate) const LISTED_FAULTS_MAX: usize = 100;

/// The result of a [`check`].
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// Readable objects by table, in table order.
    pub objects: TableCounts,
    pub index_entries: u64,
    /// The first `LISTED_FAULTS_MAX` faults.
    pub faults: Vec<Fault>,
    /// Total number of faults.
    pub fault_count: u64,
}

impl Report {
    pub fn is_clean(&self) -> bool {
        self.fault_count == 0
    }

    /// Counts a fault, and lists it unless the list is full.
    pub fn add(&mut self, table: Table, id: &str, place: &str, kind: FaultKind) {
        self.fault_count += 1;
        if self.faults.len() < LISTED_FAULTS_MAX {
            self.faults.push(Fault {
                table,
                id: id.to_owned(),
                place: place.to_owned(),
                kind,
            });
        }
    }
}

/// One inconsistency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub table: Table,
    /// The object's ID; empty if the fault concerns the table as a whole.
    pub id: String,
    /// The name of the index or record.
    pub place: String,
    pub kind: FaultKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultKind {
    /// An expected entry is absent.
    Missing,
    /// An entry has no corresponding object.
    Unexpected,
    /// An entry disagrees with the objects.
    Wrong,
    /// An entry cannot be read, with the reason.
    Unreadable(String),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}: {} ", self.table.name(), self.id, self.place)?;
        match &self.kind {
            FaultKind::Missing => f.write_str("is missing"),
            FaultKind::Unexpected => f.write_str("should not be there"),
            FaultKind::Wrong => f.write_str("is wrong"),
            FaultKind::Unreadable(reason) => write!(f, "is unreadable: {reason}"),
        }
    }
}

/// An order-independent checksum of one index or record kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Checksum {
    count: u64,
    /// The wrapping sum of the entries' hashes.
    hashes: u128,
}

/// The column family, the table number, and the number of the index or record kind.
type IndexId = (ColumnFamily, u8, u8);

fn index_id(family: ColumnFamily, key: &[u8]) -> IndexId {
    let byte_at = |index: usize| key.get(index).copied().unwrap_or_default();
    (family, byte_at(0), byte_at(1))
}

/// The name index of `Resource` objects. SwarmKit does not check their names on update, so two may
/// share a name, and the index may point to either or neither.
const RESOURCE_NAMES: IndexId = (ColumnFamily::Uniq, Table::Resource as u8, Index::Name as u8);

/// The derived data, either as computed from the objects or as stored.
#[derive(Clone, Default)]
struct DerivedData {
    /// Two 64-bit hashers, for a 128-bit hash. Both sides of a comparison must use the same ones.
    hashers: [RandomState; 2],
    checksums: HashMap<IndexId, Checksum>,
    service_tasks: BTreeMap<String, ServiceTasks>,
    /// Resource IDs by name index key.
    resource_names: BTreeMap<Vec<u8>, Vec<String>>,
    objects: TableCounts,
}

/// Checks all derived data in a running store. Blocks the caller while it reads the entire store.
pub fn check_store(store: &Store) -> Result<Report, StoreError> {
    check(&store.db().view())
}

/// Checks all derived data in a database view against its objects.
pub fn check(view: &View) -> Result<Report, StoreError> {
    let empty = DerivedData::default();
    let mut report = Report::default();
    let expected = compute_expected(view, empty.clone(), &mut report)?;
    let actual = read_stored(view, empty, &mut report)?;

    compare_counts(&expected, &actual, &mut report);
    compare_service_tasks(&expected, &actual, &mut report);
    compare_resource_names(&expected, &actual, &mut report);

    // Scan an index again only if its checksum differs, to find the affected objects.
    let index_ids = expected.checksums.keys().chain(actual.checksums.keys());
    for index in HashSet::<&IndexId>::from_iter(index_ids) {
        if expected.checksums.get(index) != actual.checksums.get(index) {
            locate_faults(view, *index, &mut report)?;
        }
    }

    report.objects = expected.objects;
    Ok(report)
}

fn compute_expected(
    view: &View,
    mut data: DerivedData,
    report: &mut Report,
) -> Result<DerivedData, StoreError> {
    for table in Table::ALL {
        let mut stored = rows::scan(view, table);
        while let Some((key, sealed)) = stored.next_row()? {
            let outcome = rows::open_object(view.db(), key, sealed)
                .and_then(|object| data.add_object(view, &object));
            if let Err(error) = outcome {
                let id = String::from_utf8_lossy(&key[1..]);
                let kind = FaultKind::Unreadable(error.to_string());
                report.add(table, &id, "row", kind);
            }
        }
    }
    Ok(data)
}

/// Fills `data` with the counts and index entries as they are stored, for comparison with those
/// that are derived from the objects.
fn read_stored(
    view: &View,
    mut data: DerivedData,
    report: &mut Report,
) -> Result<DerivedData, StoreError> {
    data.objects = auxiliary::read_table_counts(view)?;

    for family in [ColumnFamily::Uniq, ColumnFamily::Idx] {
        let mut entries = view.rows_with_prefix(family, &[]);
        while let Some((key, value)) = entries.next_row()? {
            report.index_entries += u64::from(!auxiliary::is_record(key));

            // Resource names and the per-service task records are compared by content, so they are
            // kept apart from the ordinary entries.
            if index_id(family, key) == RESOURCE_NAMES {
                let owner = String::from_utf8_lossy(value).into_owned();
                let owners = data.resource_names.entry(key.to_vec()).or_default();
                owners.push(owner);
            } else if auxiliary::is_service_tasks_record(key) {
                let id = String::from_utf8_lossy(&key[2..]).into_owned();
                match auxiliary::open_service_tasks(view.db(), key, value) {
                    Ok(tasks) => drop(data.service_tasks.insert(id, tasks)),
                    Err(error) => {
                        let kind = FaultKind::Unreadable(error.to_string());
                        report.add(Table::Task, "", "service tasks", kind);
                    }
                }
            } else {
                data.add_entry(family, key, &decrypted_value(view, key, value));
            }
        }
    }
    Ok(data)
}

impl DerivedData {
    fn add_entry(&mut self, family: ColumnFamily, key: &[u8], value: &[u8]) {
        let hash = |hasher: &RandomState| u128::from(hasher.hash_one((key, value)));
        let [low, high] = self.hashers.each_ref().map(hash);
        let sum = self.checksums.entry(index_id(family, key)).or_default();
        sum.count += 1;
        sum.hashes = sum.hashes.wrapping_add(high << 64 | low);
    }

    /// Adds an object's derived entries.
    fn add_object(&mut self, view: &View, object: &AnyObject) -> Result<(), StoreError> {
        for (family, key, value) in derived_entries(view, object)? {
            if index_id(family, &key) == RESOURCE_NAMES {
                let owners = self.resource_names.entry(key).or_default();
                owners.push(object.id().to_owned());
            } else {
                self.add_entry(family, &key, &value);
            }
        }

        if let AnyObject::Task(task) = object {
            let service = task.service_id.clone();
            self.service_tasks.entry(service).or_default().add(task);
        }
        *self.objects.of_mut(object.table()) += 1;
        Ok(())
    }
}

/// An entry's column family, key and decrypted value.
type Entry = (ColumnFamily, Vec<u8>, Vec<u8>);

/// Returns the index entries and the name record (see [`auxiliary`]) that an object should have.
fn derived_entries(view: &View, object: &AnyObject) -> Result<Vec<Entry>, StoreError> {
    let mut entries = Vec::new();
    for key in object.index_keys()?.iter().filter(KeyRef::has_disk_entry) {
        let disk = key.disk_form(view.db().hasher());
        let value = if key.is_unique() { object.id() } else { "" };
        entries.push((key.family(), disk, value.into()));
    }

    let names = summary::name_keys(object);
    if !names.is_empty() {
        let key = auxiliary::names_key(object);
        let value = auxiliary::encode_names(&names);
        entries.push((ColumnFamily::Idx, key, value));
    }
    Ok(entries)
}

fn compare_counts(expected: &DerivedData, actual: &DerivedData, report: &mut Report) {
    for table in Table::ALL {
        if expected.objects.of(table) != actual.objects.of(table) {
            report.add(table, "", "count", FaultKind::Wrong);
        }
    }
}

fn compare_service_tasks(expected: &DerivedData, actual: &DerivedData, report: &mut Report) {
    let mut fault = |id: &str, kind| report.add(Table::Service, id, "task summary", kind);
    for (id, tasks) in &expected.service_tasks {
        match actual.service_tasks.get(id) {
            None => fault(id, FaultKind::Missing),
            // The stored summary may also list names that no task uses any more.
            Some(stored)
                if stored.counts == tasks.counts
                    && (stored.names_overflowed
                        || tasks.names.iter().all(|name| stored.names.contains(name))) => {}
            Some(_) => fault(id, FaultKind::Wrong),
        }
    }

    for id in actual.service_tasks.keys() {
        if !expected.service_tasks.contains_key(id) {
            fault(id, FaultKind::Unexpected);
        }
    }
}

fn compare_resource_names(expected: &DerivedData, actual: &DerivedData, report: &mut Report) {
    for (name, owners) in &expected.resource_names {
        if owners.len() == 1 && !actual.resource_names.contains_key(name) {
            report.add(Table::Resource, &owners[0], "name", FaultKind::Missing);
        }
    }

    for (name, recorded) in &actual.resource_names {
        let owners = expected.resource_names.get(name);
        for id in recorded {
            if !owners.is_some_and(|owners| owners.contains(id)) {
                report.add(Table::Resource, id, "name", FaultKind::Unexpected);
            }
        }
    }
}

/// Compares one index with its objects, entry by entry, in both directions.
fn locate_faults(view: &View, index: IndexId, report: &mut Report) -> Result<(), StoreError> {
    let (family, table_number, kind) = index;
    let name = Index::from_repr(kind).map_or(auxiliary::kind_name(kind), Index::name);
    let Some(table) = rows::table_of(&[table_number]) else {
        let place = "index of an unknown table";
        report.add(Table::Cluster, "", place, FaultKind::Unexpected);
        return Ok(());
    };

    // Every entry that an object should have must be stored.
    let mut stored = rows::scan(view, table);
    while let Some((row, sealed)) = stored.next_row()? {
        let Ok(object) = rows::open_object(view.db(), row, sealed) else {
            continue;
        };
        for (family, key, value) in derived_entries(view, &object)? {
            if index_id(family, &key) != index {
                continue;
            }
            match view.get(family, &key)? {
                None => report.add(table, object.id(), name, FaultKind::Missing),
                Some(found) if decrypted_value(view, &key, &found) != value => {
                    report.add(table, object.id(), name, FaultKind::Wrong);
                }
                Some(_) => {}
            }
        }
    }

    // Every stored entry must belong to an object.
    let mut entries = view.rows_with_prefix(family, &[table_number, kind]);
    while let Some((key, value)) = entries.next_row()? {
        let id = entry_owner(family, kind, key, value);
        if !is_expected_entry(view, table, &id, family, key)? {
            report.add(table, &id, name, FaultKind::Unexpected);
        }
    }
    Ok(())
}

/// Returns true if the object exists and either should have this entry or is unreadable.
fn is_expected_entry(
    view: &View,
    table: Table,
    id: &str,
    family: ColumnFamily,
    key: &[u8],
) -> Result<bool, StoreError> {
    let row = keys::row(table, id);
    let Some(sealed) = view.get(rows::family_of(table), &row)? else {
        return Ok(false);
    };

    // An unreadable row is already reported; do not also blame its entries.
    let Ok(object) = rows::open_object(view.db(), &row, &sealed) else {
        return Ok(true);
    };
    let mut entries = derived_entries(view, &object)?.into_iter();
    Ok(entries.any(|(entry_family, entry_key, _)| entry_family == family && entry_key == key))
}

/// Decrypts a stored value for comparison with [`derived_entries`]. An unreadable name record
/// counts as empty, which matches no object.
fn decrypted_value(view: &View, key: &[u8], value: &[u8]) -> Vec<u8> {
    if !auxiliary::is_name_record(key) {
        return value.to_vec();
    }
    auxiliary::open_names(view.db(), key, value)
        .map_or(Vec::new(), |names| auxiliary::encode_names(&names))
}

/// Returns the ID of the object that an entry belongs to. `kind` is the number of its index or
/// record kind.
pub(super) fn entry_owner(family: ColumnFamily, kind: u8, key: &[u8], value: &[u8]) -> String {
    let id = match family {
        ColumnFamily::Uniq => value,
        _ => key.get(id_offset(kind, key)..).unwrap_or_default(),
    };
    String::from_utf8_lossy(id).into_owned()
}

/// Returns the offset of the ID in an `idx` key.
fn id_offset(kind: u8, key: &[u8]) -> usize {
    let Some(index) = Index::from_repr(kind) else {
        return auxiliary::id_offset(kind);
    };
    let value = key.get(keys::INDEX_HEAD_BYTES..).unwrap_or_default();
    let text_bytes = || take_text(value).map_or(0, |(_, rest)| value.len() - rest.len());
    keys::INDEX_HEAD_BYTES
        + match (index.disk_encoding(), index) {
            (DiskEncoding::Hashed, _) => INDEX_HASH_BYTES,
            (DiskEncoding::Reference, _) => keys::reference_len(value),
            (DiskEncoding::Clear, Index::ServiceSlot) => text_bytes() + keys::SLOT_BYTES,
            (DiskEncoding::Clear, Index::Node) => text_bytes(),
            (DiskEncoding::Clear, _) => size_of::<i32>(),
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{Extension, Resource};
    use crate::storage::db::meta;
    use crate::storage::tests::support::{annotations, create, service, task};
    use crate::storage::testutil::TestStore;

    /// Creates the service `s`, its task `t` and the resource `r`.
    async fn create_store() -> TestStore {
        let store = TestStore::on_tmpfs();
        create(&store, service("s", "web")).await;
        create(&store, task("t", "s", 1)).await;
        let extension = Extension {
            id: "e".into(),
            annotations: annotations("kind"),
            ..Extension::default()
        };
        create(&store, extension).await;
        let resource = Resource {
            id: "r".into(),
            kind: "kind".into(),
            annotations: annotations("name"),
            ..Resource::default()
        };
        create(&store, resource).await;
        store
    }

    /// Returns the first key of a table in `family` that `is_wanted`.
    fn find_key(
        store: &Store,
        family: ColumnFamily,
        table: Table,
        is_wanted: fn(&[u8]) -> bool,
    ) -> Vec<u8> {
        let view = store.db().view();
        let mut entries = view.rows_with_prefix(family, &[table as u8]);
        loop {
            let (key, _) = entries.next_row().unwrap().unwrap();
            if is_wanted(key) {
                return key.to_vec();
            }
        }
    }

    /// Returns the faults that are found while `key` has this value, or is deleted.
    fn faults_with(store: &Store, family: ColumnFamily, key: &[u8], value: Option<&str>) -> String {
        let db = store.db();
        let set = |value: Option<&[u8]>| {
            let mut changes = db.changes();
            match value {
                Some(value) => changes.put(family, key, value),
                None => changes.delete(family, key),
            }
            changes.commit().unwrap();
        };

        let original = db.get(family, key).unwrap();
        set(value.map(str::as_bytes));
        let report = check_store(store).unwrap();
        set(original.as_deref());
        Vec::from_iter(report.faults.iter().map(Fault::to_string)).join("; ")
    }

    #[tokio::test]
    async fn each_damaged_entry_is_reported_with_its_object() {
        use ColumnFamily::{Idx, Meta, Obj, Uniq};
        let store = create_store().await;
        assert!(store.check().unwrap().is_clean());
        let is_slot = |key: &[u8]| key[1] == Index::ServiceSlot as u8;
        let slot = find_key(&store, Idx, Table::Task, is_slot);
        let dangling = [&slot[..], b"2"].concat();
        let mut other_slot = slot.clone();
        other_slot[slot.len() - 2] += 1;
        let summary = find_key(&store, Idx, Table::Task, auxiliary::is_service_tasks_record);
        let names = find_key(&store, Idx, Table::Service, auxiliary::is_name_record);
        let name = find_key(&store, Uniq, Table::Resource, |_| true);
        let row = keys::row(Table::Service, "s");

        for (family, key, value, fault) in [
            (Idx, &slot[..], None, "task t: slot is missing"),
            (Idx, &slot, Some("?"), "task t: slot is wrong"),
            (Idx, &dangling, Some(""), "task t2: slot should not be"),
            (Idx, &other_slot, Some(""), "task t: slot should not be"),
            (Idx, &[99, 1], Some(""), "index of an unknown table"),
            (Idx, &names, Some("?"), "service s: names is wrong"),
            (Idx, &summary, None, "service s: task summary is missing"),
            (Idx, &summary, Some("?"), "service tasks is unreadable"),
            (Uniq, &name, None, "resource r: name is missing"),
            (Uniq, &name, Some("x"), "resource x: name should not be"),
            (Meta, meta::COUNTS, None, "task : count is wrong"),
            (Obj, &row, Some("?"), "service s: row is unreadable"),
        ] {
            let found = faults_with(&store, family, key, value);
            assert!(found.contains(fault), "expected {fault}, found: {found}");
        }
    }

    #[test]
    fn task_summary_needs_exact_counts_and_all_names() {
        let mut tasks = ServiceTasks::default();
        tasks.add(&task("t", "s", 1));
        let with = |tasks: ServiceTasks| DerivedData {
            service_tasks: BTreeMap::from([("s".to_owned(), tasks)]),
            ..DerivedData::default()
        };

        type Change = fn(&mut ServiceTasks);
        let changes: [(&str, Change, bool); 4] = [
            ("another count", |it| it.add(&task("u", "s", 2)), false),
            ("a lost name", |it| it.names.clear(), false),
            ("an unused name", |it| it.names.push("old".into()), true),
            (
                "an overflow",
                |it| it.names_overflowed = it.names.pop().is_some(),
                true,
            ),
        ];
        for (case, change, is_clean) in changes {
            let mut stored = tasks.clone();
            change(&mut stored);
            let mut report = Report::default();
            compare_service_tasks(&with(tasks.clone()), &with(stored), &mut report);
            assert_eq!(report.is_clean(), is_clean, "{case}");
        }

        // A service without tasks has no summary.
        let mut report = Report::default();
        compare_service_tasks(&DerivedData::default(), &with(tasks), &mut report);
        assert_eq!(report.faults[0].kind, FaultKind::Unexpected);
    }
}
