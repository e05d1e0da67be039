//! The [`Schema`] of each table.

use std::borrow::Cow;

use super::object::Table;
use super::{KeySink, NameRule, Schema};
use crate::api::naming::{lower, runtime_name, task_name};
use crate::api::types::{
    Annotations, Cluster, Config, Extension, Network, Node, Resource, Secret, Service, Task, Volume,
};
use crate::storage::tables::keys::Index;
use crate::storage::{By, StoreError};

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

/// Nodes are named by hostname, which may collide and is absent until the node first connects.
impl Schema for Node {
    const NAMES: NameRule = NameRule::Shared;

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

    fn supports(by: &By) -> bool {
        matches!(by, By::Role(_) | By::Membership(_))
    }
}

/// The names of `Resource` objects are unique across all kinds.
impl Schema for Resource {
    fn annotations(&self) -> Option<&Annotations> {
        self.annotations.as_ref()
    }

    fn kind(&self) -> Option<&str> {
        Some(&self.kind)
    }

    fn add_extra_index_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        keys.text(Index::Kind, &self.kind);
        Ok(())
    }

    fn supports(by: &By) -> bool {
        matches!(by, By::Kind(_))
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

    fn supports(by: &By) -> bool {
        matches!(
            by,
            By::Runtime(_)
                | By::ReferencedNetwork(_)
                | By::ReferencedSecret(_)
                | By::ReferencedConfig(_)
        )
    }
}

/// Tasks outnumber all other objects and change several times each, so every index entry is costly.
/// Only fields that are set once and that the leader services look up are indexed; see
/// [`is_unindexed`] for the rest.
impl Schema for Task {
    const NAMES: NameRule = NameRule::Shared;

    fn name(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Owned(task_name(self)))
    }

    fn indexed_name(&self) -> Option<Cow<'_, str>> {
        let own_name = self.annotations.as_ref()?.name.as_str();
        (!own_name.is_empty()).then_some(own_name.into())
    }

    fn annotations(&self) -> Option<&Annotations> {
        self.annotations.as_ref()
    }

    fn add_extra_index_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        keys.service_slot(&self.service_id, self.slot);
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

    fn supports(by: &By) -> bool {
        matches!(
            by,
            By::Runtime(_)
                | By::ReferencedNetwork(_)
                | By::ReferencedSecret(_)
                | By::ReferencedConfig(_)
                | By::ServiceId(_)
                | By::NodeId(_)
                | By::Slot { .. }
                | By::DesiredState(_)
                | By::TaskState(_)
                | By::VolumeAttachment(_)
        )
    }
}

/// Returns the service name from which a task's name is derived, or `None` if the task has an
/// explicit name.
pub fn service_name(task: &Task) -> Option<&str> {
    match &task.annotations {
        Some(own) if !own.name.is_empty() => None,
        _ => Some(task.service_annotations().name.as_str()),
    }
}

/// Returns true if a selector has no on-disk index and is evaluated with [`task_matches`].
pub fn is_unindexed(table: Table, by: &By) -> bool {
    table == Table::Task
        && match by {
            By::NodeId(id) => id.is_empty(),
            By::Name(_)
            | By::Runtime(_)
            | By::ReferencedSecret(_)
            | By::ReferencedConfig(_)
            | By::DesiredState(_)
            | By::TaskState(_) => true,
            _ => false,
        }
}

/// Returns true if a task matches a selector for which [`is_unindexed`] holds.
pub fn task_matches(task: &Task, by: &By) -> bool {
    let container = task.spec().container();
    let (secrets, configs) = (&container.secrets, &container.configs);
    match by {
        By::NodeId(id) => task.node_id == *id,
        By::Name(name) => lower(&task_name(task)) == lower(name),
        By::DesiredState(state) => task.desired_state == *state as i32,
        By::TaskState(state) => task.status().state == *state as i32,
        By::Runtime(name) => runtime_name(task.spec()) == Some(lower(name)),
        By::ReferencedSecret(id) => secrets.iter().any(|secret| secret.secret_id == *id),
        By::ReferencedConfig(id) => configs.iter().any(|config| config.config_id == *id),
        _ => false,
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

    fn supports(by: &By) -> bool {
        matches!(by, By::VolumeGroup(_) | By::Driver(_))
    }
}
