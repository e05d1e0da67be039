//! The stored form of records. A record is the payload of a `Resource`, whose kind names the table.
//! SwarmKit requires an `Extension` for each kind, which the first write to a table creates.

use prost_reflect::{DynamicMessage, MessageDescriptor};
use prost_types::Any;

use super::schema::{Record, RecordTable, is_reserved};
use crate::api::ids;
use crate::api::types::{Annotations, Extension, IndexEntry, Resource};
use crate::api::unknown::{self, DESCRIPTORS};
use crate::storage::error::StoreError;
use crate::storage::tables::{AnyObject, StoreObject as _, Table};

/// The ID of the history's extension, and the label in which it has the salt of the history's IDs.
pub(in crate::storage) const HISTORY_EXTENSION_ID: &str = "history";
pub(in crate::storage) const SALT_LABEL: &str = "salt";

/// A record with the metadata of its row.
#[derive(Debug)]
pub struct Stored<R> {
    pub record: R,
    /// The result of [`Record::id_of`] for the record's key.
    pub id: String,
    /// The version of the transaction that last wrote the record.
    pub version: u64,
    /// Whether the row has entries in secondary indexes. Version 0.2 wrote none.
    pub is_indexed: bool,
}

impl<R: Record> Stored<R> {
    /// Returns the record that an object holds, if it is an `R` and can be decoded.
    pub fn of(object: &AnyObject) -> Option<Stored<R>> {
        let row = row_of::<R>(object)?;
        Some(Stored {
            record: R::decode(payload(row)).ok()?,
            id: row.id.clone(),
            version: row.version(),
            is_indexed: !row.annotations().indices.is_empty(),
        })
    }
}

/// Returns the object if it is a row of the table of `R`.
pub(in crate::storage) fn row_of<R: Record>(object: &AnyObject) -> Option<&Resource> {
    let row: &Resource = Resource::from_any(object)?;
    (RecordTable::of(object) == Some(R::TABLE)).then_some(row)
}

fn payload(row: &Resource) -> &[u8] {
    row.payload.as_ref().map_or(&[], |payload| &payload.value)
}

fn descriptor(table: RecordTable) -> Option<MessageDescriptor> {
    DESCRIPTORS.get_message_by_name(&table.message_name())
}

/// Decodes a record of any table, or says why that fails. Returns `None` for other objects.
pub fn decode_dynamic(object: &AnyObject) -> Option<Result<DynamicMessage, String>> {
    let row = Resource::from_any(object).filter(|row| is_reserved(&row.kind))?;
    let Some(message) = RecordTable::of(object).and_then(descriptor) else {
        return Some(Err(format!("this version has no table {}", row.kind)));
    };
    Some(DynamicMessage::decode(message, payload(row)).map_err(|error| error.to_string()))
}

/// Returns whether an object is a record or declares a table of records.
pub fn is_internal(object: &AnyObject) -> bool {
    match object {
        AnyObject::Extension(extension) => is_reserved(&extension.annotations().name),
        _ => object.kind().is_some_and(is_reserved),
    }
}

/// Returns the name of the table under which the tools show an object or a record.
pub fn table_name(object: &AnyObject) -> &'static str {
    match object {
        AnyObject::Extension(_) if is_internal(object) => "schema",
        _ => RecordTable::of(object).map_or(object.table().name(), RecordTable::name),
    }
}

/// Returns the [`table_name`] of a row of `table`. Calls `decode` only if the name depends on it.
pub(crate) fn table_name_of_row(
    table: Table,
    decode: impl FnOnce() -> Option<AnyObject>,
) -> &'static str {
    let object = table.encodes_records().then(decode).flatten();
    object.as_ref().map_or(table.name(), table_name)
}

/// Builds the extension that declares a table.
pub(in crate::storage) fn extension(table: RecordTable) -> Extension {
    let mut extension = Extension::default();
    let annotations = extension.annotations.insert(Annotations::default());
    annotations.name = table.kind();
    extension.description = table.description().to_owned();
    extension.id = if table == RecordTable::History {
        annotations.labels.insert(SALT_LABEL.into(), ids::new_id());
        HISTORY_EXTENSION_ID.to_owned()
    } else {
        ids::new_id()
    };
    extension
}

/// Builds the row of a record, with the unknown fields of the row that it replaces.
pub(in crate::storage) fn row<R: Record>(
    record: &R,
    id: String,
    old: Option<&Resource>,
) -> Result<Resource, StoreError> {
    let table = R::TABLE.name();
    let kind = R::TABLE.kind();
    let old = old.map(payload);

    let mut value = record.encode_to_vec();
    match old.map(|old| (old, R::decode(old))) {
        // A different length means that the old row has fields that this version does not know.
        Some((old, Ok(known))) if known.encoded_len() != old.len() => {
            let message = descriptor(R::TABLE).ok_or(StoreError::NoKind)?;
            value = unknown::carry_over(&message, R::ITEM_KEY_FIELDS, old, &value);
        }
        Some((_, Err(_))) if R::TABLE.is_irreplaceable() => {
            return Err(StoreError::Undecodable(format!("{table} record {id}")));
        }
        Some((_, Err(error))) => tracing::error!(table, id, %error, "replacing undecodable record"),
        _ => {}
    }

    // Wrap the record in a `Resource`. Its unique value goes into the name, so that the store's
    // check of names enforces the uniqueness.
    let entry = |(key, val): (&str, &str)| IndexEntry {
        key: key.to_owned(),
        val: val.to_owned(),
    };
    let message = R::STORED_AS.map_or_else(R::full_name, str::to_owned);
    let type_url = format!("type.googleapis.com/{message}");
    Ok(Resource {
        annotations: Some(Annotations {
            name: format!("{kind}.{}", record.unique_value().as_ref().unwrap_or(&id)),
            indices: record.index_entries().into_iter().map(entry).collect(),
            ..Default::default()
        }),
        id,
        meta: None,
        kind,
        payload: Some(Any { type_url, value }),
    })
}
