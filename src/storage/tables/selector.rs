//! Selectors, which say what objects a query returns, and the tables that support each one.

use super::keys::{Index, LookupKeyBuilder};
use super::table::Table;
use crate::api::naming::{lower, runtime_name, task_name};
use crate::api::types::{NodeRole, Task, TaskState};
use crate::storage::StoreError;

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
    /// A user-defined index (`Annotations.indices`): `index` is its key.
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
    /// The `kind` field of a `Resource`.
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
    pub(in crate::storage) fn key_prefix(&self, table: Table) -> Option<Vec<u8>> {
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

/// Rejects selectors that the table does not support, including inside `Or`.
pub(crate) fn check_selector(table: Table, by: &By) -> Result<(), StoreError> {
    let is_supported = match by {
        By::Or(members) => members
            .iter()
            .all(|member| check_selector(table, member).is_ok()),
        By::All | By::IdPrefix(_) | By::Name(_) => true,
        By::Custom { .. } | By::CustomPrefix { .. } => true,
        By::NamePrefix(_) => table != Table::Extension,
        By::Role(_) | By::Membership(_) => table == Table::Node,
        By::Kind(_) => table == Table::Resource,
        By::Runtime(_)
        | By::ReferencedNetwork(_)
        | By::ReferencedSecret(_)
        | By::ReferencedConfig(_) => matches!(table, Table::Service | Table::Task),
        By::ServiceId(_)
        | By::NodeId(_)
        | By::Slot { .. }
        | By::DesiredState(_)
        | By::TaskState(_)
        | By::VolumeAttachment(_) => table == Table::Task,
        By::VolumeGroup(_) | By::Driver(_) => table == Table::Volume,
    };
    is_supported.then_some(()).ok_or(StoreError::InvalidFindBy)
}

/// Returns true if a selector has no on-disk index and is evaluated with [`task_matches`].
pub(crate) fn is_unindexed(table: Table, by: &By) -> bool {
    table == Table::Task
        && match by {
            // Unassigned tasks have no entry in the node index.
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
pub(crate) fn task_matches(task: &Task, by: &By) -> bool {
    let container = task.spec().container();
    let secrets = &container.secrets;
    let configs = &container.configs;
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
