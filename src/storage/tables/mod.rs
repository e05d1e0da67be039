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

use super::StoreError;
use crate::api::naming::lower;
use crate::api::types::{Annotations, NodeRole, TaskState};
use keys::{Index, KeyList};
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

/// Evaluates `$body` with `$object` bound to the concrete object inside an [`AnyObject`].
macro_rules! with_object {
    ($any:expr, $object:ident => $body:expr) => {
        match $any {
            AnyObject::Cluster($object) => $body,
            AnyObject::Config($object) => $body,
            AnyObject::Extension($object) => $body,
            AnyObject::Network($object) => $body,
            AnyObject::Node($object) => $body,
            AnyObject::Resource($object) => $body,
            AnyObject::Secret($object) => $body,
            AnyObject::Service($object) => $body,
            AnyObject::Task($object) => $body,
            AnyObject::Volume($object) => $body,
        }
    };
}

/// Evaluates `$body` with `$kind` as an alias for the type of a table's objects.
macro_rules! with_table {
    ($table:expr, $kind:ident => $body:expr) => {{
        use crate::api::types;
        match $table {
            Table::Cluster => {
                type $kind = types::Cluster;
                $body
            }
            Table::Config => {
                type $kind = types::Config;
                $body
            }
            Table::Extension => {
                type $kind = types::Extension;
                $body
            }
            Table::Network => {
                type $kind = types::Network;
                $body
            }
            Table::Node => {
                type $kind = types::Node;
                $body
            }
            Table::Resource => {
                type $kind = types::Resource;
                $body
            }
            Table::Secret => {
                type $kind = types::Secret;
                $body
            }
            Table::Service => {
                type $kind = types::Service;
                $body
            }
            Table::Task => {
                type $kind = types::Task;
                $body
            }
            Table::Volume => {
                type $kind = types::Volume;
                $body
            }
        }
    }};
}

impl AnyObject {
    /// Returns the object's name, labels and custom indexes.
    pub fn annotations(&self) -> Option<&Annotations> {
        with_object!(self, object => Schema::annotations(object.as_ref()))
    }

    /// Computes all index entries of this object.
    pub(crate) fn index_keys(&self) -> Result<KeyList, StoreError> {
        with_object!(self, object => index_keys(object.as_ref()))
    }

    /// Returns the name in its original case.
    pub fn name(&self) -> Option<Cow<'_, str>> {
        with_object!(self, object => object.name())
    }

    /// Returns the lower-cased name used for comparison.
    pub(crate) fn lower_name(&self) -> Option<String> {
        self.name().map(|name| lower(&name))
    }

    /// Returns the `kind` field of a `Resource`, or `None` for other objects.
    pub fn kind(&self) -> Option<&str> {
        with_object!(self, object => object.kind())
    }

    /// Decodes an object of a table.
    pub fn decode(table: Table, bytes: &[u8]) -> Result<AnyObject, prost::DecodeError> {
        with_table!(table, Kind => {
            let object = <Kind as prost::Message>::decode(bytes)?;
            Ok(Kind::into_any(std::sync::Arc::new(object)))
        })
    }

    pub fn encode(&self) -> Vec<u8> {
        with_object!(self, object => prost::Message::encode_to_vec(object.as_ref()))
    }
}

/// Returns a table's name uniqueness rule.
pub fn name_rule(table: Table) -> NameRule {
    with_table!(table, Kind => Kind::NAMES)
}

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
        other => with_table!(table, Kind => Kind::supports(other)),
    };
    supported.then_some(()).ok_or(StoreError::InvalidFindBy)
}
