//! Order-preserving encoding of row and index keys.
//!
//! A row key is (table, ID); an index key is (table, index, value, ID). Strings are escaped (`00`
//! becomes `00 FF`, terminated by `00 01`) and numbers are fixed-width big-endian, so byte order
//! equals logical order and every index lookup is a single range scan.
//!
//! Index keys have two forms. The *plain* form is used in memory, by transaction overlays and for
//! prefix lookups. The *disk* form replaces user-supplied strings with a keyed hash, so that they
//! cannot be read from the files; it supports only exact lookups.
//!
//! Notation, here and in other modules:
//!
//! * `T` is the table byte and `I` the index byte. `esc` is an escaped, terminated string.
//! * `hash16` is a hash of 16 bytes, and `id25` a generated ID of 25 bytes.
//! * `-> id` means that the ID is the entry's value, not part of its key.
//! * "Resource name" is the name index of `Resource` objects, "custom" is the user-defined index
//!   (`Annotations.indices`), and a "reference" names a network, secret, config or volume.
//!
//! ```text
//!                   disk form                      plain form, if different
//! row               T id
//! Resource name     T I hash16(name) -> id         T I esc(name)
//! string, custom    T I hash16(value) id           T I esc(value) id
//! number            T I u32be id
//! reference         T I (01 id25 | 02 hash16) id   T I esc(reference) id
//! service and slot  T I esc(service) u64be(slot) id
//! ```

use std::sync::Arc;

use super::table::Table;
use crate::api::ids::{ID_LEN, is_valid_id};
use crate::api::naming::HISTORY_ID_PREFIX;
use crate::storage::crypto::seal::{INDEX_HASH_BYTES, IndexHasher};
use crate::storage::db::ColumnFamily;

/// An encoded key. Reference-counted because overlays are cloned.
pub(crate) type Key = Arc<[u8]>;

/// An object's ID.
pub(crate) type Id = Arc<str>;

/// Length of the table byte and index byte that start an index key.
pub(crate) const INDEX_HEAD_BYTES: usize = 2;

/// Length of the slot number in a service and slot key.
pub(crate) const SLOT_BYTES: usize = 8;

const TYPICAL_KEY_COUNT: usize = 4;
const TYPICAL_KEY_BYTES: usize = 64;

const ESCAPE: u8 = 0x00;
const ESCAPED_ZERO: u8 = 0xff;
const END: u8 = 0x01;
/// Tag of a reference that is a generated ID and is stored unhashed.
const REFERENCE_CLEAR: u8 = 1;
/// Tag of a hashed reference.
const REFERENCE_HASHED: u8 = 2;

/// An index. The discriminant is stored in keys and must never change.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    strum_macros::IntoStaticStr,
    strum_macros::VariantArray,
    strum_macros::FromRepr,
)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum Index {
    Name = 1,
    Custom = 2,
    Role = 3,
    Membership = 4,
    Kind = 5,
    Runtime = 6,
    Network = 7,
    Secret = 8,
    Config = 9,
    /// Service and slot together; a prefix of it is the service alone.
    #[strum(serialize = "slot")]
    ServiceSlot = 10,
    #[strum(serialize = "nodeid")]
    Node = 11,
    DesiredState = 12,
    TaskState = 13,
    #[strum(serialize = "volumeattachment")]
    Volume = 14,
    VolumeGroup = 15,
    Driver = 16,
}

/// The on-disk representation of an index's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskEncoding {
    /// User-supplied strings.
    Hashed,
    /// Usually a generated ID, but possibly a user-supplied name.
    Reference,
    /// IDs and numbers only.
    Clear,
}

impl Index {
    pub const ALL: &[Index] = <Index as strum::VariantArray>::VARIANTS;

    pub(crate) fn disk_encoding(self) -> DiskEncoding {
        match self {
            Index::Name
            | Index::Custom
            | Index::Kind
            | Index::Runtime
            | Index::VolumeGroup
            | Index::Driver => DiskEncoding::Hashed,
            Index::Network | Index::Secret | Index::Config | Index::Volume => {
                DiskEncoding::Reference
            }
            Index::Role
            | Index::Membership
            | Index::ServiceSlot
            | Index::Node
            | Index::DesiredState
            | Index::TaskState => DiskEncoding::Clear,
        }
    }

    /// Returns the index name used by tools and reports.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Returns the key of an object's row.
pub(crate) fn row(table: Table, id: &str) -> Vec<u8> {
    [&[table as u8], id.as_bytes()].concat()
}

/// Returns whether a row holds history; see [`HISTORY_ID_PREFIX`].
pub(crate) fn is_history_row(row: &[u8]) -> bool {
    let id = row.strip_prefix(&[Table::Resource as u8]);
    id.is_some_and(|id| id.starts_with(HISTORY_ID_PREFIX.as_bytes()))
}

/// A plain index key and the offset at which its ID starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IndexKey {
    /// `T I value`, followed by the ID unless the index is unique.
    pub plain: Key,
    /// Length of `T I value`.
    pub value_end: u32,
}

impl IndexKey {
    pub(crate) fn as_ref(&self) -> KeyRef<'_> {
        KeyRef {
            plain: &self.plain,
            value_end: self.value_end,
        }
    }
}

/// A borrowed [`IndexKey`], ordered by its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyRef<'a> {
    pub plain: &'a [u8],
    pub value_end: u32,
}

impl KeyRef<'_> {
    /// Returns true for keys of unique indexes, which omit the ID.
    pub(crate) fn is_unique(&self) -> bool {
        self.plain.len() == self.value_end as usize
    }

    /// Returns whether the key itself is written to disk. Unique names and task names are only in
    /// memory and in name records (see `auxiliary`). `Resource` objects are the exception: SwarmKit
    /// does not check their names on update, so two can share a name, and only the stored entry
    /// tells which of them a lookup finds.
    pub(crate) fn has_disk_entry(&self) -> bool {
        if self.is_unique() {
            self.plain.starts_with(&[Table::Resource as u8])
        } else {
            let task_names = [Table::Task as u8, Index::Name as u8];
            !self.plain.starts_with(&task_names)
        }
    }

    pub(crate) fn family(&self) -> ColumnFamily {
        if self.is_unique() {
            ColumnFamily::Uniq
        } else {
            ColumnFamily::Idx
        }
    }

    /// Converts the key to its disk form.
    pub(crate) fn disk_form(&self, hasher: &IndexHasher) -> Vec<u8> {
        let (value, id) = self.plain.split_at(self.value_end as usize);
        let mut key = disk_prefix(value, hasher);
        key.extend_from_slice(id);
        key
    }

    pub(crate) fn to_owned(self) -> IndexKey {
        IndexKey {
            plain: self.plain.into(),
            value_end: self.value_end,
        }
    }
}

/// The sorted, deduplicated index keys of one object. They share one buffer, because most are only
/// compared with the previous version's keys and then dropped.
#[derive(Debug, Default)]
pub(crate) struct KeyList {
    bytes: Vec<u8>,
    /// For each key: its start in `bytes`, the length of its `T I value`, and its end.
    spans: Vec<(u32, u32, u32)>,
}

impl KeyList {
    /// Creates an empty list with room for the keys of a typical object.
    pub(crate) fn preallocated() -> KeyList {
        KeyList {
            bytes: Vec::with_capacity(TYPICAL_KEY_COUNT * TYPICAL_KEY_BYTES),
            spans: Vec::with_capacity(TYPICAL_KEY_COUNT),
        }
    }

    /// Adds an entry. `value` appends the indexed value. `id` is `None` for a unique index.
    pub(crate) fn add(
        &mut self,
        table: Table,
        index: Index,
        id: Option<&str>,
        value: impl FnOnce(&mut Vec<u8>),
    ) {
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(&[table as u8, index as u8]);
        value(&mut self.bytes);
        let value_end = self.bytes.len() as u32 - start;
        self.bytes
            .extend_from_slice(id.unwrap_or_default().as_bytes());
        self.spans.push((start, value_end, self.bytes.len() as u32));
    }

    /// Sorts and deduplicates the entries.
    pub(crate) fn sort(&mut self) {
        let bytes = &self.bytes;
        let plain = |(start, _, end): &(u32, u32, u32)| &bytes[*start as usize..*end as usize];
        self.spans.sort_unstable_by(|a, b| plain(a).cmp(plain(b)));
        self.spans.dedup_by(|a, b| plain(a) == plain(b));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = KeyRef<'_>> {
        self.spans.iter().map(|&(start, value_end, end)| KeyRef {
            plain: &self.bytes[start as usize..end as usize],
            value_end,
        })
    }
}

/// Converts a plain `T I value` prefix to its disk form.
pub(crate) fn disk_prefix(value_prefix: &[u8], hasher: &IndexHasher) -> Vec<u8> {
    let (head, value) = value_prefix.split_at(INDEX_HEAD_BYTES.min(value_prefix.len()));
    let encoding = head
        .get(1)
        .and_then(|number| Index::from_repr(*number))
        .map_or(DiskEncoding::Hashed, Index::disk_encoding);

    let mut key = Vec::with_capacity(TYPICAL_KEY_BYTES);
    key.extend_from_slice(head);
    match encoding {
        DiskEncoding::Clear => key.extend_from_slice(value),
        DiskEncoding::Hashed => key.extend_from_slice(&hasher.hash(head, value)),
        DiskEncoding::Reference => match take_text(value) {
            Some((id, [])) if is_valid_id(&id) => {
                key.push(REFERENCE_CLEAR);
                key.extend_from_slice(id.as_bytes());
            }
            _ => {
                key.push(REFERENCE_HASHED);
                key.extend_from_slice(&hasher.hash(head, value));
            }
        },
    }
    key
}

/// Returns the length of the encoded reference at the start of `value`.
pub(crate) fn reference_len(value: &[u8]) -> usize {
    match value.first() {
        Some(&REFERENCE_CLEAR) => 1 + ID_LEN,
        _ => 1 + INDEX_HASH_BYTES,
    }
}

/// A builder for `T I value` lookup keys.
pub(crate) struct LookupKeyBuilder(Vec<u8>);

impl LookupKeyBuilder {
    pub(crate) fn new(table: Table, index: Index) -> LookupKeyBuilder {
        let mut bytes = Vec::with_capacity(TYPICAL_KEY_BYTES);
        bytes.extend_from_slice(&[table as u8, index as u8]);
        LookupKeyBuilder(bytes)
    }

    /// Appends a terminated string.
    pub(crate) fn text(mut self, text: &str) -> LookupKeyBuilder {
        put_text(&mut self.0, text);
        self
    }

    /// Appends an unterminated string and returns the result, for prefix scans.
    pub(crate) fn text_prefix(mut self, text: &str) -> Vec<u8> {
        escape(text.as_bytes(), &mut self.0);
        self.0
    }

    pub(crate) fn number(mut self, number: i32) -> LookupKeyBuilder {
        put_number(&mut self.0, number);
        self
    }

    pub(crate) fn slot(mut self, slot: u64) -> LookupKeyBuilder {
        put_slot(&mut self.0, slot);
        self
    }

    /// Returns the complete key for a unique index, or a key prefix otherwise.
    pub(crate) fn bytes(self) -> Vec<u8> {
        self.0
    }

    /// Appends an ID and returns the plain key for a non-unique index.
    pub(crate) fn with_id(mut self, id: &str) -> Key {
        self.0.extend_from_slice(id.as_bytes());
        self.0.into()
    }
}

/// Appends an escaped, terminated string.
pub(crate) fn put_text(value: &mut Vec<u8>, text: &str) {
    escape(text.as_bytes(), value);
    value.extend_from_slice(&[ESCAPE, END]);
}

/// Appends an enum value. Negative values, which are not expected, sort last.
pub(crate) fn put_number(value: &mut Vec<u8>, number: i32) {
    value.extend_from_slice(&number.to_be_bytes());
}

pub(crate) fn put_slot(value: &mut Vec<u8>, slot: u64) {
    value.extend_from_slice(&slot.to_be_bytes());
}

fn escape(text: &[u8], out: &mut Vec<u8>) {
    for (number, part) in text.split(|byte| *byte == ESCAPE).enumerate() {
        if number > 0 {
            out.extend_from_slice(&[ESCAPE, ESCAPED_ZERO]);
        }
        out.extend_from_slice(part);
    }
}

/// Decodes the escaped, terminated string at the start of `bytes`, and returns it with the rest.
pub(crate) fn take_text(mut bytes: &[u8]) -> Option<(String, &[u8])> {
    let mut text = Vec::with_capacity(bytes.len());
    loop {
        match *bytes.split_off_first()? {
            ESCAPE => match *bytes.split_off_first()? {
                END => return Some((String::from_utf8(text).ok()?, bytes)),
                ESCAPED_ZERO => text.push(ESCAPE),
                _ => return None,
            },
            byte => text.push(byte),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::storage::db::view::prefix_end;

    fn hasher() -> IndexHasher {
        IndexHasher::new(&[7; IndexHasher::KEY_BYTES])
    }

    fn key(table: Table, index: Index, text: &str, id: Option<&str>) -> IndexKey {
        let mut list = KeyList::default();
        list.add(table, index, id, |value| put_text(value, text));
        list.iter().next().unwrap().to_owned()
    }

    fn name(text: &str, id: &str) -> IndexKey {
        key(Table::Node, Index::Name, text, Some(id))
    }

    #[test]
    fn disk_form_hides_user_strings() {
        let disk = name("secret-host", "id1").as_ref().disk_form(&hasher());
        // `T I`, the hash and the ID.
        assert_eq!(disk.len(), 2 + 16 + 3);
        assert!(disk.ends_with(b"id1"));
        assert!(!disk.windows(6).any(|w| w == b"secret"));

        let id = "0123456789abcdefghijklmno";
        let reference = |target: &str| {
            let key = key(Table::Service, Index::Network, target, Some("s"));
            key.as_ref().disk_form(&hasher())
        };
        assert!(reference(id).windows(25).any(|w| w == id.as_bytes()));
        // `T I`, the tag, the hash and the ID.
        assert_eq!(reference("my-network").len(), 2 + 1 + 16 + 1);
        for target in [id, "my-network"] {
            assert_eq!(
                reference(target).len(),
                2 + reference_len(&reference(target)[2..]) + 1
            );
        }
    }

    #[test]
    fn equal_values_of_different_tables_hash_differently() {
        let disk_key = |table| {
            key(table, Index::Name, "a", None)
                .as_ref()
                .disk_form(&hasher())
        };
        assert_ne!(disk_key(Table::Secret)[2..], disk_key(Table::Config)[2..]);
    }

    #[test]
    fn lists_are_sorted_and_hold_each_entry_once() {
        let mut list = KeyList::default();
        for text in ["b", "a", "b", "ab"] {
            list.add(Table::Task, Index::Node, Some("t"), |value| {
                put_text(value, text)
            });
        }
        list.sort();
        let texts: Vec<_> = list
            .iter()
            .map(|key| take_text(&key.plain[2..]).unwrap().0)
            .collect();
        assert_eq!(texts, ["a", "ab", "b"]);
        assert!(list.iter().all(|key| !key.is_unique()));
    }

    #[test]
    fn prefix_end_follows_all_keys_with_the_prefix() {
        assert_eq!(prefix_end(&[1, 2]), Some(vec![1, 3]));
        assert_eq!(prefix_end(&[1, 0xff]), Some(vec![2]));
        assert_eq!(prefix_end(&[0xff]), None);
        assert_eq!(prefix_end(&[]), None);
    }

    proptest! {
        /// Keys sort by (text, id) and round-trip, even with zero bytes.
        #[test]
        fn order_and_round_trip(
            a in "[\\x00\\x01a-cé\u{10ffff}]{0,6}", b in "[\\x00\\x01a-cé\u{10ffff}]{0,6}",
            x in "[a-c]{0,3}", y in "[a-c]{0,3}",
        ) {
            let (first, second) = (name(&a, &x), name(&b, &y));
            prop_assert_eq!(
                first.plain.cmp(&second.plain),
                (a.as_bytes(), x.as_bytes()).cmp(&(b.as_bytes(), y.as_bytes()))
            );
            let (text, id) = take_text(&first.plain[INDEX_HEAD_BYTES..]).unwrap();
            prop_assert_eq!(text, a.clone());
            prop_assert_eq!(id, x.as_bytes());
            let value = &first.plain[..first.value_end as usize];
            prop_assert_eq!(value == &second.plain[..second.value_end as usize], a == b);
        }

        #[test]
        fn a_prefix_of_a_text_is_a_prefix_of_its_key(text in "[\\x00a-c]{0,6}", cut in 0usize..7) {
            let cut = cut.min(text.len());
            let prefix = LookupKeyBuilder::new(Table::Node, Index::Name).text_prefix(&text[..cut]);
            prop_assert!(name(&text, "id").plain.starts_with(&prefix));
        }
    }
}
