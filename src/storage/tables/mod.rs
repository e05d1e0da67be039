//! Table schemas and the stored form of objects.
//!
//! [`AnyObject::index_keys`] is the single definition of what each index contains. Transactions,
//! snapshot installs, checks and tools all use it, so they cannot disagree.

pub(super) mod diff;
pub mod digest;
pub mod keys;
pub mod object;
pub(super) mod records;
pub(super) mod rows;
mod schemas;
pub(super) mod upgrade;

use std::borrow::Cow;

use prost::Message as _;

use super::StoreError;
use crate::api::naming::lower;
use crate::api::types::{self, Annotations, NodeRole, TaskState};
use keys::{Index, KeyList, LookupKeyBuilder};
use object::{AnyObject, StoreObject, Table};

pub use schemas::service_name;
pub(super) use schemas::{is_unindexed, task_matches};

/// A selector. Using it on a table that does not support it fails with `InvalidFindBy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum By {
    All,
    Or(Vec<By>),
    IdPrefix(String),
    /// Case-insensitive.
    Name(String),
    /// Case-insensitive.
    NamePrefix(String),
    Custom {
        index: String,
        value: String,
    },
    CustomPrefix {
        index: String,
        value: String,
    },
    /// The observed role (`node.role`), not the desired one.
    Role(NodeRole),
    /// A value of `node_spec::Membership`, not raft membership.
    Membership(i32),
    Kind(String),
    Runtime(String),
    ReferencedNetwork(String),
    ReferencedSecret(String),
    ReferencedConfig(String),
    ServiceId(String),
    NodeId(String),
    Slot {
        service_id: String,
        slot: u64,
    },
    DesiredState(TaskState),
    TaskState(TaskState),
    VolumeAttachment(String),
    VolumeGroup(String),
    Driver(String),
}

impl By {
    /// Returns the plain (unhashed) prefix of the matching index keys, or `None` if the selector
    /// does not correspond to one index.
    pub(super) fn key_prefix(&self, table: Table) -> Option<Vec<u8>> {
        let key = |index| LookupKeyBuilder::new(table, index);
        let text = |index, text: &str| key(index).text(text).bytes();
        Some(match self {
            By::Name(name) => text(Index::Name, &lower(name)),
            By::NamePrefix(prefix) => key(Index::Name).text_prefix(&lower(prefix)),
            By::Custom { index, value } => key(Index::Custom).text(index).text(value).bytes(),
            By::CustomPrefix { index, value } => key(Index::Custom).text(index).text_prefix(value),
            By::Role(role) => key(Index::Role).number(*role as i32).bytes(),
            By::Membership(membership) => key(Index::Membership).number(*membership).bytes(),
            By::Kind(kind) => text(Index::Kind, kind),
            By::Runtime(runtime) => text(Index::Runtime, &lower(runtime)),
            By::ReferencedNetwork(id) => text(Index::Network, id),
            By::ReferencedSecret(id) => text(Index::Secret, id),
            By::ReferencedConfig(id) => text(Index::Config, id),
            By::ServiceId(id) => text(Index::ServiceSlot, id),
            By::Slot { service_id, slot } => {
                key(Index::ServiceSlot).text(service_id).slot(*slot).bytes()
            }
            By::NodeId(id) => text(Index::Node, id),
            By::VolumeAttachment(id) => text(Index::Volume, id),
            By::VolumeGroup(group) => text(Index::VolumeGroup, group),
            By::Driver(driver) => text(Index::Driver, driver),
            By::All | By::Or(_) | By::IdPrefix(_) | By::DesiredState(_) | By::TaskState(_) => {
                return None;
            }
        })
    }
}

/// The uniqueness of names within a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameRule {
    /// Names are unique, ignoring case.
    Unique,
    /// Names may repeat.
    Shared,
}

/// The naming and indexing rules of one object kind.
pub trait Schema {
    const NAMES: NameRule = NameRule::Unique;

    /// Returns the name in its original case, or `None` if the object has none.
    fn name(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Borrowed(
            self.annotations().map_or("", |a| a.name.as_str()),
        ))
    }

    /// Returns the name to put in the name index, or `None` to leave the object out of it.
    fn indexed_name(&self) -> Option<Cow<'_, str>> {
        self.name()
    }

    fn annotations(&self) -> Option<&Annotations>;

    /// Returns the `kind` field of a `Resource`, or `None` for other objects.
    fn kind(&self) -> Option<&str> {
        None
    }

    /// Adds the entries of all indexes except `Index::Name` and `Index::Custom`.
    fn add_extra_index_keys(&self, _keys: &mut KeySink) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns true if the table supports this selector in addition to the common ones.
    fn supports(_by: &By) -> bool {
        false
    }
}

/// Typical number of index entries per object.
const TYPICAL_KEY_COUNT: usize = 4;

fn index_keys<T: StoreObject>(object: &T) -> Result<KeyList, StoreError> {
    let mut sink = KeySink {
        table: T::TABLE,
        id: object.id(),
        keys: KeyList::with_capacity(TYPICAL_KEY_COUNT),
    };
    if let Some(name) = object.indexed_name() {
        let id = match T::NAMES {
            NameRule::Unique => None,
            NameRule::Shared => Some(object.id()),
        };
        sink.keys.add(T::TABLE, Index::Name, id, |value| {
            keys::put_text(value, &lower(&name));
        });
    }
    for entry in object.annotations().iter().flat_map(|a| &a.indices) {
        sink.add(Index::Custom, |value| {
            keys::put_text(value, &entry.key);
            keys::put_text(value, &entry.val);
        });
    }
    object.add_extra_index_keys(&mut sink)?;
    sink.keys.sort();
    Ok(sink.keys)
}

/// A collector for one object's index entries.
pub struct KeySink<'a> {
    table: Table,
    id: &'a str,
    keys: KeyList,
}

impl KeySink<'_> {
    fn add(&mut self, index: Index, value: impl FnOnce(&mut Vec<u8>)) {
        self.keys.add(self.table, index, Some(self.id), value);
    }

    pub fn text(&mut self, index: Index, text: &str) {
        self.add(index, |value| keys::put_text(value, text));
    }

    pub fn number(&mut self, index: Index, number: i32) {
        self.add(index, |value| keys::put_number(value, number));
    }

    pub fn service_slot(&mut self, service_id: &str, slot: u64) {
        self.add(Index::ServiceSlot, |value| {
            keys::put_text(value, service_id);
            keys::put_slot(value, slot);
        });
    }
}

/// Implements the methods that forward to the [`Schema`] or protobuf type of each object kind.
macro_rules! forward_to_kinds {
    ($($kind:ident),+) => {
        impl AnyObject {
            /// Returns the object's name, labels and custom indexes.
            pub fn annotations(&self) -> Option<&Annotations> {
                match self { $(AnyObject::$kind(object) => Schema::annotations(&**object)),+ }
            }

            /// Computes all index entries of this object.
            pub(crate) fn index_keys(&self) -> Result<KeyList, StoreError> {
                match self { $(AnyObject::$kind(object) => index_keys(&**object)),+ }
            }

            /// Returns the name in its original case.
            pub fn name(&self) -> Option<Cow<'_, str>> {
                match self { $(AnyObject::$kind(object) => object.name()),+ }
            }

            /// Returns the `kind` field of a `Resource`, or `None` for other objects.
            pub fn kind(&self) -> Option<&str> {
                match self { $(AnyObject::$kind(object) => object.kind()),+ }
            }

            /// Decodes an object of a table.
            pub fn decode(table: Table, bytes: &[u8]) -> Result<AnyObject, prost::DecodeError> {
                Ok(match table {
                    $(Table::$kind => AnyObject::$kind(types::$kind::decode(bytes)?.into())),+
                })
            }

            pub fn encode(&self) -> Vec<u8> {
                match self { $(AnyObject::$kind(object) => object.encode_to_vec()),+ }
            }
        }

        impl Table {
            pub(crate) fn name_rule(self) -> NameRule {
                match self { $(Table::$kind => types::$kind::NAMES),+ }
            }

            fn supports(self, by: &By) -> bool {
                match self { $(Table::$kind => types::$kind::supports(by)),+ }
            }
        }
    };
}

forward_to_kinds!(
    Cluster, Config, Extension, Network, Node, Resource, Secret, Service, Task, Volume
);

/// Rejects selectors that the table does not support, including inside `Or`.
pub fn check_selector(table: Table, by: &By) -> Result<(), StoreError> {
    let supported = match by {
        By::All | By::IdPrefix(_) | By::Name(_) => true,
        By::Custom { .. } | By::CustomPrefix { .. } => true,
        By::NamePrefix(_) => table != Table::Extension,
        By::Or(members) => {
            return members
                .iter()
                .try_for_each(|member| check_selector(table, member));
        }
        other => table.supports(other),
    };
    supported.then_some(()).ok_or(StoreError::InvalidFindBy)
}
