//! The [`Schema`] of each table.

use std::borrow::Cow;

use super::{KeySink, NameRule, Schema};
use crate::api::naming::task_name;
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

    fn add_table_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        // Index the effective role, not the desired one.
        keys.number(Index::Role, self.role);

        keys.number(Index::Membership, self.spec().membership);
        Ok(())
    }

    fn supports(by: &By) -> bool {
        matches!(by, By::Role(_) | By::Membership(_))
    }
}

/// Resource names are unique across all kinds.
impl Schema for Resource {
    fn annotations(&self) -> Option<&Annotations> {
        self.annotations.as_ref()
    }

    fn kind(&self) -> Option<&str> {
        Some(&self.kind)
    }

    fn add_table_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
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

    fn add_table_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        let spec = self.spec();
        // The deprecated service-level list applies only if the task's is empty.
        let networks = match spec.task().networks.as_slice() {
            [] => &spec.networks[..],
            networks => networks,
        };
        for network in networks {
            keys.text(Index::Network, &network.target);
        }
        keys.task_spec_references(spec.task());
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

impl Schema for Task {
    const NAMES: NameRule = NameRule::Shared;

    fn name(&self) -> Option<Cow<'_, str>> {
        Some(Cow::Owned(task_name(self)))
    }

    fn annotations(&self) -> Option<&Annotations> {
        self.annotations.as_ref()
    }

    fn add_table_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
        keys.service_slot(&self.service_id, self.slot);
        keys.text(Index::Node, &self.node_id);
        keys.number(Index::DesiredState, self.desired_state);
        keys.number(Index::TaskState, self.status().state);
        for network in &self.spec().networks {
            keys.text(Index::Network, &network.target);
        }
        keys.task_spec_references(self.spec());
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

/// Returns the service name from which a task's name is derived, or `None` if it has its own.
pub fn service_name(task: &Task) -> Option<&str> {
    match &task.annotations {
        Some(own) if !own.name.is_empty() => None,
        _ => Some(task.service_annotations().name.as_str()),
    }
}

impl Schema for Volume {
    fn annotations(&self) -> Option<&Annotations> {
        self.spec.as_ref()?.annotations.as_ref()
    }

    fn add_table_keys(&self, keys: &mut KeySink) -> Result<(), StoreError> {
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
