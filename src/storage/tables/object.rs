//! The ten stored object kinds.

use std::sync::Arc;

use super::Schema;
use crate::api::types::{
    Cluster, Config, Extension, Meta, Network, Node, Resource, Secret, Service, Task, Volume,
};

/// A table, numbered in SwarmKit's registration order. The number is the first byte of every row
/// and index key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum Table {
    Cluster = 1,
    Config = 2,
    Extension = 3,
    Network = 4,
    Node = 5,
    Resource = 6,
    Secret = 7,
    Service = 8,
    Task = 9,
    Volume = 10,
}

impl Table {
    /// All tables in registration order.
    pub const ALL: [Table; 10] = [
        Table::Cluster,
        Table::Config,
        Table::Extension,
        Table::Network,
        Table::Node,
        Table::Resource,
        Table::Secret,
        Table::Service,
        Table::Task,
        Table::Volume,
    ];

    /// Returns the name used by the Watch API and the tools.
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub fn from_name(name: &str) -> Option<Table> {
        Table::ALL.into_iter().find(|table| table.name() == name)
    }
}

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

macro_rules! store_objects {
    ($($kind:ident),+) => {
        /// A shared, immutable object of any kind.
        #[derive(Debug, Clone, PartialEq)]
        pub enum AnyObject { $($kind(Arc<$kind>)),+ }

        impl AnyObject {
            pub fn table(&self) -> Table {
                match self { $(AnyObject::$kind(_) => Table::$kind),+ }
            }
            pub fn id(&self) -> &str {
                match self { $(AnyObject::$kind(object) => &object.id),+ }
            }
            pub fn meta(&self) -> Option<&Meta> {
                match self { $(AnyObject::$kind(object) => object.meta.as_ref()),+ }
            }
            /// Returns the size of the struct, excluding heap allocations.
            pub(crate) fn inline_bytes(&self) -> usize {
                match self { $(AnyObject::$kind(_) => size_of::<$kind>()),+ }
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
