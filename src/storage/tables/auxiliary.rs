//! Auxiliary records in the column families `idx` and `meta`: names, counts and the indexes of raft
//! log entries that were discarded as invalid.
//!
//! In `idx`, the second key byte is an index number or a record kind, so index scans skip records.
//! Records that contain user-supplied strings are sealed. Index keys on disk hold hashed names, so
//! a *name record* keeps the originals. Below, `T` is the table byte and numbers are hexadecimal.
//!
//! ```text
//! names          T 81 created_at id  -> the object's unhashed name and custom index keys, sealed
//! service tasks  T 82 service_id     -> sealed ServiceTasks
//! ```
//!
//! The store reads name records only when it opens a database. Keying them by creation time makes
//! inserts sequential, which is several times faster than random inserts.

use super::counts::{DiscardedIndexes, ServiceTasks, TableCounts};
use super::keys::Key;
use super::object::AnyObject;
use super::rows::{ADVICE, id_of};
use super::table::Table;
use crate::storage::StoreError;
use crate::storage::codec::{self, Record};
use crate::storage::db::{Changes, ColumnFamily, Db, View, meta};

// The record kinds. Index numbers are lower.
const NAMES: u8 = 0x81;
const SERVICE_TASKS: u8 = 0x82;

/// Returns a record kind's name for reports.
pub(crate) fn kind_name(kind: u8) -> &'static str {
    match kind {
        NAMES => "names",
        SERVICE_TASKS => ServiceTasks::KIND,
        ..NAMES => "index entry",
        _ => "unknown record",
    }
}

/// Returns true if an `idx` key is a record rather than an index entry.
pub(crate) fn is_record(key: &[u8]) -> bool {
    key.get(1).is_some_and(|kind| *kind >= NAMES)
}

pub(crate) fn is_name_record(key: &[u8]) -> bool {
    key.get(1) == Some(&NAMES)
}

pub(crate) fn is_service_tasks_record(key: &[u8]) -> bool {
    key.get(1) == Some(&SERVICE_TASKS)
}

/// Returns the key prefixes of the sealed records in `idx`.
pub(crate) fn sealed_prefixes() -> impl Iterator<Item = [u8; 2]> {
    let names = Table::ALL.into_iter().map(|table| [table as u8, NAMES]);
    names.chain([[Table::Task as u8, SERVICE_TASKS]])
}

/// Size of the creation time in a name record's key.
const CREATED_AT_BYTES: usize = 8;
/// Format byte of a name record.
const NAMES_FORMAT: u8 = 1;

/// Returns the offset of the ID in a record key.
pub(crate) fn id_offset(kind: u8) -> usize {
    match kind {
        NAMES => 2 + CREATED_AT_BYTES,
        _ => 2,
    }
}

fn record_error(operation: &str, key: &[u8], error: impl ToString) -> StoreError {
    let kind = key.get(1).copied().unwrap_or_default();
    let id = String::from_utf8_lossy(key.get(id_offset(kind)..).unwrap_or_default());
    let kind = kind_name(kind);
    StoreError::corrupt(format!(
        "cannot {operation} the record {kind} of {id}: {}; {ADVICE}",
        error.to_string()
    ))
}

fn put_sealed(changes: &mut Changes<'_>, key: &[u8], bytes: &[u8]) -> Result<(), StoreError> {
    let sealed = changes.db().sealer().seal(&[b"idx", key], &[], bytes);
    let sealed = sealed.map_err(|error| record_error("seal", key, error))?;
    changes.put(ColumnFamily::Idx, key, &sealed);
    Ok(())
}

fn open_sealed(db: &Db, key: &[u8], sealed: &[u8]) -> Result<Vec<u8>, StoreError> {
    let opened = db.sealer().open(&[b"idx", key], 0, sealed);
    let opened = opened.map_err(|error| record_error("open", key, error))?;
    Ok(opened.body)
}

/// Returns the key of an object's name record.
pub(crate) fn names_key(object: &AnyObject) -> Vec<u8> {
    let created = object.meta().and_then(|meta| meta.created_at);
    let created = created.unwrap_or_default();
    // Truncation to 32 bits is harmless: the key only has to be reproducible.
    let created_at = [created.seconds as u32, created.nanos as u32].map(u32::to_be_bytes);
    let head = [object.table() as u8, NAMES];
    [&head, created_at.as_flattened(), object.id().as_bytes()].concat()
}

/// Writes an object's name record, or deletes it if `names` is empty.
pub(crate) fn put_names(
    changes: &mut Changes<'_>,
    key: &[u8],
    names: &[Key],
) -> Result<(), StoreError> {
    if names.is_empty() {
        changes.delete(ColumnFamily::Idx, key);
        return Ok(());
    }
    put_sealed(changes, key, &encode_names(names))
}

/// Encodes a name record: a format byte, then u32be-length-prefixed keys. This bypasses `codec`
/// because an object's custom index keys can exceed the size limit of `codec`.
pub(crate) fn encode_names(names: &[Key]) -> Vec<u8> {
    let mut bytes = vec![NAMES_FORMAT];
    for name in names {
        bytes.extend_from_slice(&(name.len() as u32).to_be_bytes());
        bytes.extend_from_slice(name);
    }
    bytes
}

fn decode_names(bytes: &[u8]) -> Option<Vec<Key>> {
    let (&NAMES_FORMAT, mut rest) = bytes.split_first()? else {
        return None;
    };
    let mut names = Vec::new();
    while !rest.is_empty() {
        let (length, tail) = rest.split_first_chunk::<4>()?;
        let (name, tail) = tail.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        names.push(Key::from(name));
        rest = tail;
    }
    Some(names)
}

/// Calls `f` with the ID and the unhashed index keys of each object in `table` with a name record.
pub(crate) fn each_name_record(
    view: &View,
    table: Table,
    mut f: impl FnMut(&str, Vec<Key>),
) -> Result<(), StoreError> {
    let mut records = view.rows_with_prefix(ColumnFamily::Idx, &[table as u8, NAMES]);
    while let Some((key, sealed)) = records.next_row()? {
        let id = id_of(key.get(id_offset(NAMES)..).unwrap_or_default())?;
        f(id, open_names(view.db(), key, sealed)?);
    }
    Ok(())
}

/// Decrypts and decodes a name record.
pub(crate) fn open_names(db: &Db, key: &[u8], sealed: &[u8]) -> Result<Vec<Key>, StoreError> {
    decode_names(&open_sealed(db, key, sealed)?)
        .ok_or_else(|| record_error("read", key, "malformed name list"))
}

/// Checks that a record decodes, or that an index entry has an empty value.
pub(crate) fn verify(db: &Db, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
    match key.get(1) {
        Some(&NAMES) => open_names(db, key, value).map(drop),
        Some(&SERVICE_TASKS) => open_service_tasks(db, key, value).map(drop),
        _ if value.is_empty() => Ok(()),
        _ => Err(record_error("read", key, "unexpected value")),
    }
}

/// Decrypts and decodes the summary of a service's tasks.
pub(crate) fn open_service_tasks(
    db: &Db,
    key: &[u8],
    sealed: &[u8],
) -> Result<ServiceTasks, StoreError> {
    codec::decode(&open_sealed(db, key, sealed)?).map_err(|error| record_error("read", key, error))
}

/// Puts or removes the summary of a service's tasks.
pub(crate) fn put_service_tasks(
    changes: &mut Changes<'_>,
    service_id: &str,
    tasks: Option<&ServiceTasks>,
) -> Result<(), StoreError> {
    let key = [&[Table::Task as u8, SERVICE_TASKS], service_id.as_bytes()].concat();
    let Some(tasks) = tasks else {
        changes.delete(ColumnFamily::Idx, &key);
        return Ok(());
    };
    let bytes = codec::encode(tasks).map_err(|error| record_error("write", &key, error))?;
    put_sealed(changes, &key, &bytes)
}

/// Calls `f` with the ID and the summary of every service that has tasks.
pub(crate) fn each_service_tasks(
    view: &View,
    mut f: impl FnMut(&str, ServiceTasks),
) -> Result<(), StoreError> {
    let mut records = view.rows_with_prefix(ColumnFamily::Idx, &[Table::Task as u8, SERVICE_TASKS]);
    while let Some((key, sealed)) = records.next_row()? {
        let id = id_of(key.get(id_offset(SERVICE_TASKS)..).unwrap_or_default())?;
        f(id, open_service_tasks(view.db(), key, sealed)?);
    }
    Ok(())
}

/// Reads the object count of each table. All are zero in a new store.
pub(crate) fn read_table_counts(view: &View) -> Result<TableCounts, StoreError> {
    Ok(view.record(meta::COUNTS)?.unwrap_or_default())
}

/// Reads the log indexes of the raft entries that were discarded as invalid.
pub(crate) fn read_discarded_indexes(view: &View) -> Result<DiscardedIndexes, StoreError> {
    Ok(view.record(meta::DISCARDED)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_records_round_trip_and_reject_malformed_input() {
        let names: Vec<Key> = vec![
            Key::from(*b"a"),
            Key::from(*b""),
            // Too large for `codec`.
            Key::from(vec![7; 2 << 20]),
        ];
        let bytes = encode_names(&names);
        assert_eq!(decode_names(&bytes), Some(names));
        // A truncated key, a truncated length, an unknown format byte and no format byte.
        assert_eq!(decode_names(&bytes[..bytes.len() - 1]), None);
        assert_eq!(decode_names(&[NAMES_FORMAT, 0, 0, 0]), None);
        assert_eq!(decode_names(&[9]), None);
        assert_eq!(decode_names(&[]), None);
    }
}
