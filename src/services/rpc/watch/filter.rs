//! Validation and evaluation of the entries of a watch request.

use std::collections::HashSet;

use tonic::Status;

use crate::api::types::WatchActionKind;
use crate::api::types::select_by::By;
use crate::api::types::watch_request::WatchEntry;
use crate::storage::{Action, AnyObject, Change, Interest, Table};

const ALL_ACTIONS: i32 = WatchActionKind::WatchActionCreate as i32
    | WatchActionKind::WatchActionUpdate as i32
    | WatchActionKind::WatchActionRemove as i32;

/// Returns the bit of an action in a watch entry's mask.
pub(crate) fn action_bit(action: Action) -> i32 {
    match action {
        Action::Create => WatchActionKind::WatchActionCreate as i32,
        Action::Update => WatchActionKind::WatchActionUpdate as i32,
        Action::Remove => WatchActionKind::WatchActionRemove as i32,
    }
}

/// A validated watch entry. A change matches if its object (after an update, the new version) meets
/// every condition.
pub(crate) struct Filter {
    table: Table,
    action_mask: i32,
    conditions: Vec<By>,
}

impl Filter {
    /// Validates an entry. A kind that is not built in selects `Resource` objects of that kind.
    pub(crate) fn new(entry: WatchEntry) -> Result<Filter, Status> {
        if entry.kind.is_empty() {
            return Err(Status::invalid_argument("no kind of object specified"));
        }

        let table = Table::from_name(&entry.kind).unwrap_or(Table::Resource);
        let mut conditions: Vec<By> = entry
            .filters
            .into_iter()
            .filter_map(|filter| filter.by)
            .collect();

        // Each condition must apply to this kind, and no two may constrain the same property.
        let mut constrained_properties = HashSet::new();
        for condition in &conditions {
            let property = constrained_property(table, condition).ok_or_else(|| {
                Status::invalid_argument(format!("unsupported filter for kind {}", entry.kind))
            })?;
            if !constrained_properties.insert(property) {
                return Err(Status::invalid_argument("conflicting filters specified"));
            }
        }
        if entry.action & ALL_ACTIONS == 0 {
            return Err(Status::invalid_argument("unrecognized action"));
        }

        // All custom kinds share one table, so the kind becomes another condition.
        if table == Table::Resource {
            conditions.push(By::Kind(entry.kind));
        }
        Ok(Filter {
            table,
            action_mask: entry.action,
            conditions,
        })
    }

    /// Returns the store events to subscribe to: a superset of the matching changes.
    pub(crate) fn interest(&self) -> Interest {
        let narrower = self
            .conditions
            .iter()
            .find_map(|condition| match condition {
                By::Id(id) => Some(Interest::Object(self.table, id.clone())),
                By::NodeId(id) => Some(Interest::TaskNode(id.clone())),
                By::ServiceId(id) => Some(Interest::TaskService(id.clone())),
                By::Slot(slot) => Some(Interest::TaskService(slot.service_id.clone())),
                _ => None,
            });
        narrower.unwrap_or(Interest::Table(self.table))
    }

    pub(crate) fn matches(&self, change: &Change) -> bool {
        change.object.table() == self.table
            && !change.object.is_history()
            && self.action_mask & action_bit(change.action) != 0
            && self
                .conditions
                .iter()
                .all(|condition| is_met(condition, &change.object))
    }
}

/// Returns the property that a condition constrains, or `None` if the table lacks it.
fn constrained_property(table: Table, condition: &By) -> Option<&'static str> {
    Some(match (table, condition) {
        (_, By::Id(_) | By::IdPrefix(_)) => "id",
        (_, By::Name(_) | By::NamePrefix(_)) => "name",
        (_, By::Custom(_) | By::CustomPrefix(_)) => "custom",
        (Table::Node, By::Role(_)) => "role",
        (Table::Node, By::Membership(_)) => "membership",
        (Table::Task, By::ServiceId(_) | By::Slot(_)) => "service",
        (Table::Task, By::NodeId(_)) => "node",
        (Table::Task, By::DesiredState(_)) => "desired state",
        _ => return None,
    })
}

fn is_met(condition: &By, object: &AnyObject) -> bool {
    let annotations = object.annotations().into_iter();
    let mut indices = annotations.flat_map(|annotations| &annotations.indices);

    match (condition, object) {
        (By::Id(id), _) => object.id() == id,
        (By::IdPrefix(prefix), _) => object.id().starts_with(prefix),
        (By::Name(requested), _) => object.name().is_some_and(|name| name == *requested),
        (By::NamePrefix(prefix), _) => object.name().is_some_and(|name| name.starts_with(prefix)),
        (By::Custom(by), _) => indices.any(|entry| entry.key == by.index && entry.val == by.value),
        (By::CustomPrefix(by), _) => {
            indices.any(|entry| entry.key == by.index && entry.val.starts_with(&by.value))
        }
        (By::Kind(kind), AnyObject::Resource(resource)) => resource.kind == *kind,
        (By::Role(role), AnyObject::Node(node)) => node.role == *role,
        (By::Membership(membership), AnyObject::Node(node)) => {
            node.spec().membership == *membership
        }
        (By::ServiceId(id), AnyObject::Task(task)) => task.service_id == *id,
        (By::NodeId(id), AnyObject::Task(task)) => task.node_id == *id,
        (By::Slot(by), AnyObject::Task(task)) => {
            task.service_id == by.service_id && task.slot == by.slot
        }
        (By::DesiredState(state), AnyObject::Task(task)) => task.desired_state == *state,
        _ => false,
    }
}
