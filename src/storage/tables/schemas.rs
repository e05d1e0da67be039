//! The name and the index entries of each kind of object.

use std::borrow::Cow;

use super::keys::{Index, KeyList, put_number, put_slot, put_text};
use super::table::Table;
use crate::api::naming::{HISTORY_ID_PREFIX, lower, runtime_name, task_name};
use crate::api::types::{
    Annotations, Cluster, Config, Extension, Network, Node, Resource, Secret, Service, Task, Volume,
};
use crate::storage::StoreError;

/// The naming and indexing rules of one kind of object.
pub trait Schema {
    fn annotations(&self) -> Option<&Annotations>;

    /// Returns the name in its original case; it may be empty. Only a node can return `None`.
    fn name(&self) -> Option<Cow<'_, str>> {
        Some(self.annotations().map_or("", |a| a.name.as_str()).into())
    }

    /// Returns the name to put in the name index, or `None` to leave the object out of it.
    fn indexed_name(&self) -> Option<Cow<'_, str>> {
        self.name()
    }

    /// Adds the entries of all indexes except `Index::Name` and `Index::Custom`.
    fn add_extra_index_keys(&self, _keys: &mut KeySink) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Computes the index entries of the object with this table and ID.
pub(crate) fn index_keys(
    table: Table,
    id: &str,
    object: &impl Schema,
) -> Result<KeyList, StoreError> {
    if table == Table::Resource && id.starts_with(HISTORY_ID_PREFIX) {
        return Ok(KeyList::default());
    }

    let mut keys = KeyList::preallocated();
    if let Some(name) = object.indexed_name() {
        let id_in_key = (!table.has_unique_names()).then_some(id);
        keys.add(table, Index::Name, id_in_key, |value| {
            put_text(value, &lower(&name))
        });
    }

    let mut sink = KeySink { table, id, keys };
    for entry in object.annotations().iter().flat_map(|a| &a.indices) {
        sink.add(Index::Custom, |value| {
            put_text(value, &entry.key);
            put_text(value, &entry.val);
        });
    }
    object.add_extra_index_keys(&mut sink)?;

    sink.keys.sort();
    Ok(sink.keys)
}

/// A collector for one object's entries in non-unique indexes.
pub struct KeySink<'a> {
    table: Table,
    id: &'a str,
    keys: KeyList,
}

impl KeySink<'_> {
    fn add(&mut self, index: Index, write_value: impl FnOnce(&mut Vec<u8>)) {
        self.keys.add(self.table, index, Some(self.id), write_value);
    }

    fn text(&mut self, index: Index, text: &str) {
        self.add(index, |value| put_text(value, text));
    }

    fn number(&mut self, index: Index, number: i32) {
        self.add(index, |value| put_number(value, number));
    }
}

impl Schema for Cluster {
    fn annotations(&self) -> Option<&Annotations> {
        self.spec.as_ref()?.annotations.as_ref()
    }
}

impl Schema for Config {
    fn annotations(&self) -> Option<&Annotations> {
        self.spec.as_ref()?.annotations.as_ref()
    }
}

impl Schema for Extension {
    fn annotations(&self) -> Option<&Annotations> {
        self.annotations.as_ref()
    }
}

impl Schema for Network {
    fn annotations(&self) -> Option<&Annotations> {
        self.spec.as_ref()?.annotations.as_ref()
    }
}

/// Nodes are named by hostname, which is absent until the node first connects.
impl Schema for Node {
    fn name(&self) -> Option<Cow<'_, str>> {
        let description = self.description.as_ref()?;
        Some(Cow::Borrowed(&description.hostname))
    }

    fn annotations(&self) -> Option<&Annotations> {
        self.spec.as_ref()?.annotations.as_ref()
    }

    fn add_extra_index_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        // Index the current role, not the desired one.
        keys.number(Index::Role, self.role);
        keys.number(Index::Membership, self.spec().membership);
        Ok(())
    }
}

/// The name of a `Resource` is unique among all resources, whatever their `kind` field.
impl Schema for Resource {
    fn annotations(&self) -> Option<&Annotations> {
        self.annotations.as_ref()
    }

    fn add_extra_index_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        keys.text(Index::Kind, &self.kind);
        Ok(())
    }
}

impl Schema for Secret {
    fn annotations(&self) -> Option<&Annotations> {
        self.spec.as_ref()?.annotations.as_ref()
    }
}

impl Schema for Service {
    fn annotations(&self) -> Option<&Annotations> {
        self.spec.as_ref()?.annotations.as_ref()
    }

    fn add_extra_index_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        let spec = self.spec();
        // The deprecated service-level list applies only if the task spec lists no networks.
        let networks = match spec.task().networks.as_slice() {
            [] => &spec.networks[..],
            networks => networks,
        };
        for network in networks {
            keys.text(Index::Network, &network.target);
        }

        if let Some(runtime) = runtime_name(spec.task()) {
            keys.text(Index::Runtime, &runtime);
        }
        for secret in &spec.task().container().secrets {
            keys.text(Index::Secret, &secret.secret_id);
        }
        for config in &spec.task().container().configs {
            keys.text(Index::Config, &config.config_id);
        }
        Ok(())
    }
}

/// Tasks outnumber all other objects and change several times each, so every index entry is costly.
/// Only fields that are set once and that the leader services look up are indexed; see
/// `selector::is_unindexed` for the rest.
impl Schema for Task {
    fn name(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Owned(task_name(self)))
    }

    /// Only an explicit name is indexed. Most task names are derived; see [`service_name`].
    fn indexed_name(&self) -> Option<Cow<'_, str>> {
        let own_name = self.annotations.as_ref()?.name.as_str();
        (!own_name.is_empty()).then_some(own_name.into())
    }

    fn annotations(&self) -> Option<&Annotations> {
        self.annotations.as_ref()
    }

    fn add_extra_index_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        keys.add(Index::ServiceSlot, |value| {
            put_text(value, &self.service_id);
            put_slot(value, self.slot);
        });
        if !self.node_id.is_empty() {
            keys.text(Index::Node, &self.node_id);
        }
        for network in &self.spec().networks {
            keys.text(Index::Network, &network.target);
        }
        for volume in &self.volumes {
            keys.text(Index::Volume, &volume.id);
        }
        Ok(())
    }
}

/// Returns the service name from which a task's name is derived, or `None` if the task has an
/// explicit name.
pub(crate) fn service_name(task: &Task) -> Option<&str> {
    match &task.annotations {
        Some(own) if !own.name.is_empty() => None,
        _ => Some(task.service_annotations().name.as_str()),
    }
}

impl Schema for Volume {
    fn annotations(&self) -> Option<&Annotations> {
        self.spec.as_ref()?.annotations.as_ref()
    }

    fn add_extra_index_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        keys.text(Index::VolumeGroup, &self.spec().group);
        let driver = self.spec().driver.as_ref();
        let driver = driver.ok_or(StoreError::Rule("a volume needs a driver"))?;
        keys.text(Index::Driver, &driver.name);
        Ok(())
    }
}
