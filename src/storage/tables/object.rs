//! The ten stored object kinds.

use std::borrow::Cow;
use std::sync::Arc;

use prost::Message as _;

use super::keys::KeyList;
use super::schemas::{Schema, index_keys};
use super::table::Table;
use crate::api::naming::HISTORY_ID_PREFIX;
use crate::api::types::{
    Annotations, Cluster, Config, Extension, Meta, Network, Node, Resource, Secret, Service, Task,
    TaskSpec, Volume,
};
use crate::storage::StoreError;

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Action {
    Create,
    Update,
    Remove,
}

/// An object that can be stored.
pub trait StoreObject:
    Schema + prost::Message + Default + Clone + PartialEq + Send + Sync + 'static
{
    const TABLE: Table;
    /// The memory of an object without its strings and lists, if it shares no task spec.
    const BASE_BYTES: usize = size_of::<Self>()
        + match Self::TABLE {
            Table::Task | Table::Service => size_of::<TaskSpec>(),
            _ => 0,
        };

    fn id(&self) -> &str;
    fn meta(&self) -> Option<&Meta>;
    fn meta_mut(&mut self) -> &mut Option<Meta>;
    fn into_any(object: Arc<Self>) -> AnyObject;
    fn from_any(any: &AnyObject) -> Option<&Arc<Self>>;

    /// Returns the version for optimistic concurrency control, or 0 if never stored.
    fn version(&self) -> u64 {
        self.meta()
            .and_then(|meta| meta.version.as_ref())
            .map_or(0, |version| version.index)
    }
}

/// Defines [`AnyObject`] and implements [`StoreObject`] for the protobuf type of each table.
macro_rules! store_objects {
    ($($kind:ident),+) => {
        /// A shared, immutable object of any kind.
        #[derive(Debug, Clone, PartialEq)]
        pub enum AnyObject { $($kind(Arc<$kind>)),+ }

        impl AnyObject {
            /// Decodes an object of a table.
            pub fn decode(table: Table, bytes: &[u8]) -> Result<AnyObject, prost::DecodeError> {
                Ok(match table {
                    $(Table::$kind => AnyObject::$kind($kind::decode(bytes)?.into())),+
                })
            }
            pub fn encode(&self) -> Vec<u8> {
                match self { $(AnyObject::$kind(object) => object.encode_to_vec()),+ }
            }
            pub fn table(&self) -> Table {
                match self { $(AnyObject::$kind(_) => Table::$kind),+ }
            }
            pub fn id(&self) -> &str {
                match self { $(AnyObject::$kind(object) => &object.id),+ }
            }
            pub fn meta(&self) -> Option<&Meta> {
                match self { $(AnyObject::$kind(object) => object.meta.as_ref()),+ }
            }
            /// Returns the object's name, labels and custom indexes.
            pub fn annotations(&self) -> Option<&Annotations> {
                match self { $(AnyObject::$kind(object) => Schema::annotations(&**object)),+ }
            }
            /// Returns the name in its original case.
            pub fn name(&self) -> Option<Cow<'_, str>> {
                match self { $(AnyObject::$kind(object) => object.name()),+ }
            }
            /// Returns the `kind` field of a `Resource`, or `None` for other objects.
            pub fn kind(&self) -> Option<&str> {
                Some(Resource::from_any(self)?.kind.as_str())
            }
            /// Computes all index entries of this object.
            pub(crate) fn index_keys(&self) -> Result<KeyList, StoreError> {
                match self {
                    $(AnyObject::$kind(object) => index_keys(Table::$kind, &object.id, &**object)),+
                }
            }
            /// Returns [`StoreObject::BASE_BYTES`].
            pub(crate) fn base_bytes(&self) -> usize {
                match self { $(AnyObject::$kind(_) => $kind::BASE_BYTES),+ }
            }
        }

        $(impl StoreObject for $kind {
            const TABLE: Table = Table::$kind;
            fn id(&self) -> &str { &self.id }
            fn meta(&self) -> Option<&Meta> { self.meta.as_ref() }
            fn meta_mut(&mut self) -> &mut Option<Meta> { &mut self.meta }
            fn into_any(object: Arc<Self>) -> AnyObject { AnyObject::$kind(object) }
            fn from_any(any: &AnyObject) -> Option<&Arc<Self>> {
                match any { AnyObject::$kind(object) => Some(object), _ => None }
            }
        })+
    };
}

store_objects!(
    Cluster, Config, Extension, Network, Node, Resource, Secret, Service, Task, Volume
);

impl AnyObject {
    /// Returns whether this is a row of the history; see [`HISTORY_ID_PREFIX`].
    pub fn is_history(&self) -> bool {
        matches!(self, AnyObject::Resource(row) if row.id.starts_with(HISTORY_ID_PREFIX))
    }

    /// Returns the data of a secret, config or history row, which may be large and confidential.
    pub(crate) fn data_mut(&mut self) -> Option<&mut Vec<u8>> {
        let is_history = self.is_history();
        Some(match self {
            AnyObject::Secret(secret) => &mut Arc::make_mut(secret).spec.as_mut()?.data,
            AnyObject::Config(config) => &mut Arc::make_mut(config).spec.as_mut()?.data,
            AnyObject::Resource(row) if is_history => {
                &mut Arc::make_mut(row).payload.as_mut()?.value
            }
            _ => return None,
        })
    }
}
