//! The stored form of rows, index entries and the raft membership.
//!
//! A row is sealed with its column family and key as associated data. Its plaintext header holds
//! the raft index at which it was written and the payload length. An entry of a unique index holds
//! the ID of its object; other index entries have empty values. [`keys`] describes the keys.

use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::keys::{self, KeyRef};
use super::object::AnyObject;
use super::table::Table;
use crate::api::raftpb::ConfState;
use crate::api::types::RaftMember;
use crate::storage::StoreError;
use crate::storage::codec::{self, Record};
use crate::storage::crypto::seal::Sealer;
use crate::storage::db::view::prefix_end;
use crate::storage::db::{Changes, ColumnFamily, Db, Rows, View, meta};
use crate::storage::membership::Membership;

/// Size of a row header: u64be raft index and u32be payload length.
pub(crate) const HEADER_BYTES: usize = 12;

pub(crate) struct DecryptedRow {
    /// The index of the log entry that wrote the row.
    pub index: u64,
    /// The object's protobuf bytes.
    pub payload: Vec<u8>,
}

impl DecryptedRow {
    /// Decodes the object. `key` is the row's key, which determines the table.
    pub(crate) fn decode(&self, key: &[u8]) -> Result<AnyObject, StoreError> {
        let decode_error = |reason: String| {
            StoreError::corrupt(format!(
                "cannot decode {}: {reason}; {ADVICE}",
                describe(key)
            ))
        };
        let table = table_of(key).ok_or_else(|| decode_error("unknown table".into()))?;
        AnyObject::decode(table, &self.payload).map_err(|error| decode_error(error.to_string()))
    }
}

/// Returns the table of a row or index key.
pub(crate) fn table_of(key: &[u8]) -> Option<Table> {
    let number = key.first()?;
    Table::ALL.into_iter().find(|table| *table as u8 == *number)
}

/// The remedy for a corrupt record.
pub(crate) const ADVICE: &str = "stop the manager and run `swarm-db verify` on its state directory";

/// Returns the column family of a table's rows.
pub(crate) fn family_of(table: Table) -> ColumnFamily {
    match table {
        Table::Task => ColumnFamily::Task,
        _ => ColumnFamily::Obj,
    }
}

/// Returns the column family of a row key.
pub(crate) fn family_of_row(key: &[u8]) -> ColumnFamily {
    table_of(key).map_or(ColumnFamily::Obj, family_of)
}

/// Seals and writes a row. `index` is the raft index of the log entry that is being applied.
pub(crate) fn put(
    changes: &mut Changes<'_>,
    key: &[u8],
    index: u64,
    payload: &[u8],
) -> Result<(), StoreError> {
    let family = family_of_row(key);
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&index.to_be_bytes());
    // Requests are far smaller than 4 GiB, and so is every object in one.
    header[8..].copy_from_slice(&(payload.len() as u32).to_be_bytes());

    let context = [family.name().as_bytes(), key];
    let sealed = changes.db().sealer().seal(&context, &header, payload);
    let sealed = sealed.map_err(|error| {
        StoreError::inaccessible(format!("cannot seal {}: {error}", describe(key)))
    })?;
    changes.put(family, key, &sealed);
    Ok(())
}

/// Writes the index entry of the object `owner`, or deletes the entry if there is no owner.
pub(crate) fn put_index_entry(changes: &mut Changes<'_>, key: KeyRef<'_>, owner: Option<&str>) {
    if !key.has_disk_entry() {
        return;
    }
    let family = key.family();
    let disk_key = key.disk_form(changes.db().hasher());
    match owner {
        Some(owner) if key.is_unique() => changes.put(family, &disk_key, owner.as_bytes()),
        Some(_) => changes.put(family, &disk_key, &[]),
        None => changes.delete(family, &disk_key),
    }
}

/// Authenticates and decrypts a row.
pub(crate) fn open(db: &Db, key: &[u8], sealed: &[u8]) -> Result<DecryptedRow, StoreError> {
    let family = family_of_row(key);
    let corrupt = |reason: String| {
        // Only the latest version of a row proves corruption. A long-lived view may hold an older
        // version whose data key has since been rotated away.
        let latest = db.get(family, key);
        if latest.is_ok_and(|latest| latest.as_deref() == Some(sealed)) {
            db.record_corruption(&format!("{}: {reason}", describe(key)));
        }
        StoreError::corrupt(format!(
            "cannot read {} in {}: {reason}; {ADVICE}",
            describe(key),
            db.path().display()
        ))
    };

    // The key is authenticated too, so that a row cannot be passed off as another.
    let opened = db
        .sealer()
        .open(&[family.name().as_bytes(), key], HEADER_BYTES, sealed)
        .map_err(|error| corrupt(error.to_string()))?;

    // The header has the index of the entry that wrote the row, and the payload's length.
    let (index, length) = opened.header.split_at(8);
    let index = index.try_into().map_or(0, u64::from_be_bytes);
    let length = length.try_into().map_or(0, u32::from_be_bytes);
    if opened.body.len() != length as usize {
        return Err(corrupt("length does not match the header".into()));
    }
    Ok(DecryptedRow {
        index,
        payload: opened.body,
    })
}

/// Authenticates, decrypts and decodes a row.
pub(crate) fn open_object(db: &Db, key: &[u8], sealed: &[u8]) -> Result<AnyObject, StoreError> {
    open(db, key, sealed)?.decode(key)
}

/// Reads an object by ID, bypassing the store's object cache.
pub(crate) fn read_object(
    view: &View,
    table: Table,
    id: &str,
) -> Result<Option<AnyObject>, StoreError> {
    let key = keys::row(table, id);
    let sealed = view.get(family_of(table), &key)?;
    let object = sealed.map(|sealed| open_object(view.db(), &key, &sealed));
    object.transpose()
}

/// Iterates over the sealed rows of a table, in ID order.
pub(crate) fn scan(view: &View, table: Table) -> Rows<'_> {
    view.rows_with_prefix(family_of(table), &[table as u8])
}

/// Returns the payload length from a row's header, without authenticating it.
pub(crate) fn payload_len(sealed: &[u8]) -> Option<u64> {
    let peek = Sealer::peek(HEADER_BYTES, sealed).ok()?;
    let length = peek.header.get(8..)?.try_into().ok()?;
    Some(u64::from(u32::from_be_bytes(length)))
}

/// Looks up a value in an index and returns the rest of each matching key, in order. `value_prefix`
/// consists of the table byte, the index byte and the value, which must not be hashed yet.
pub(crate) fn index_suffixes(view: &View, value_prefix: &[u8]) -> Result<Vec<Vec<u8>>, StoreError> {
    let prefix = keys::disk_prefix(value_prefix, view.db().hasher());
    let mut rows = view.rows_with_prefix(ColumnFamily::Idx, &prefix);
    let mut suffixes = Vec::new();
    while let Some((key, _)) = rows.next_row()? {
        suffixes.push(key[prefix.len()..].to_vec());
    }
    Ok(suffixes)
}

/// Returns the distinct node IDs of all tasks, with one index seek per node.
pub(crate) fn task_node_ids(view: &View) -> Result<Vec<String>, StoreError> {
    let index = || keys::LookupKeyBuilder::new(Table::Task, keys::Index::Node);
    let prefix = index().bytes();
    let mut entries = view.rows_with_prefix(ColumnFamily::Idx, &prefix);
    let mut node_ids = Vec::new();
    while let Some((key, _)) = entries.next_row()? {
        if let Some((node_id, _)) = keys::take_text(&key[prefix.len()..])
            && let Some(next_node) = prefix_end(&index().text(&node_id).bytes())
        {
            entries.seek(&next_node);
            node_ids.push(node_id);
        }
    }
    Ok(node_ids)
}

/// Returns the ID of the object that has a value in a unique index. `value_prefix` is as in
/// [`index_suffixes`].
pub(crate) fn unique_owner(
    view: &View,
    value_prefix: &[u8],
) -> Result<Option<keys::Id>, StoreError> {
    let key = keys::disk_prefix(value_prefix, view.db().hasher());
    let id = view.get(ColumnFamily::Uniq, &key)?;
    id.map(|id| Ok(id_of(&id)?.into())).transpose()
}

/// Decodes an object ID: the end of a key, or the value of a unique index entry.
pub(crate) fn id_of(bytes: &[u8]) -> Result<&str, StoreError> {
    std::str::from_utf8(bytes)
        .map_err(|_| StoreError::corrupt(format!("key has an invalid ID: {bytes:02x?}; {ADVICE}")))
}

/// Describes a row key for error messages.
pub(crate) fn describe(key: &[u8]) -> String {
    let id = String::from_utf8_lossy(key.get(1..).unwrap_or_default());
    match table_of(key) {
        Some(table) => format!("the row of {} {id}", table.name()),
        None => format!("the row {key:02x?}"),
    }
}

/// The stored membership, with protobuf-encoded fields. Sealed, because addresses may hold host
/// names.
#[derive(Serialize, Deserialize)]
struct MembershipRecord {
    conf_state: Vec<u8>,
    members: Vec<Vec<u8>>,
    removed: Vec<u64>,
}

impl Record for MembershipRecord {
    const KIND: &'static str = "membership";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 1 << 20;
}

const MEMBERSHIP_CONTEXT: [&[u8]; 2] = [b"meta", meta::MEMBERSHIP];

/// Seals and writes the membership.
pub(crate) fn put_membership(
    changes: &mut Changes<'_>,
    membership: &Membership,
) -> Result<(), StoreError> {
    let disk_error =
        |error: String| StoreError::inaccessible(format!("cannot store the membership: {error}"));
    let record = MembershipRecord {
        conf_state: membership.conf_state.encode_to_vec(),
        members: membership
            .members
            .iter()
            .map(RaftMember::encode_to_vec)
            .collect(),
        removed: membership.removed.clone(),
    };

    let bytes = codec::encode(&record).map_err(|error| disk_error(error.to_string()))?;
    let sealed = changes.db().sealer().seal(&MEMBERSHIP_CONTEXT, &[], &bytes);
    let sealed = sealed.map_err(|error| disk_error(error.to_string()))?;
    changes.put(ColumnFamily::Meta, meta::MEMBERSHIP, &sealed);
    Ok(())
}

/// Reads the membership, which is empty in a new database.
pub(crate) fn read_membership(view: &View) -> Result<Membership, StoreError> {
    let db = view.db();
    let Some(sealed) = view.get(ColumnFamily::Meta, meta::MEMBERSHIP)? else {
        return Ok(Membership::default());
    };
    open_membership(db, &sealed).map_err(|error| {
        db.record_corruption(&format!("the membership: {error}"));
        let path = db.path().display();
        StoreError::corrupt(format!(
            "cannot read the membership in {path}: {error}; {ADVICE}"
        ))
    })
}

fn open_membership(db: &Db, sealed: &[u8]) -> Result<Membership, Box<dyn std::error::Error>> {
    let opened = db.sealer().open(&MEMBERSHIP_CONTEXT, 0, sealed)?;
    let record: MembershipRecord = codec::decode(&opened.body)?;
    let decode_member = |bytes: &Vec<u8>| RaftMember::decode(bytes.as_slice());
    let members: Result<_, _> = record.members.iter().map(decode_member).collect();
    Ok(Membership {
        conf_state: ConfState::decode(record.conf_state.as_slice())?,
        members: members?,
        removed: record.removed,
    })
}
