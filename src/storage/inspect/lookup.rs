//! Offline object lookup by ID or index. A dangling index entry or unreadable row is reported as an
//! error in place of the object.

use std::ops::ControlFlow;

use super::check::entry_owner;
use crate::api::types::{NodeRole, Task, TaskState, node_spec};
use crate::storage::db::{ColumnFamily, View};
use crate::storage::tables::keys::{self, Index};
use crate::storage::tables::{self, AnyObject, Table, auxiliary, check_selector, rows};
use crate::storage::{By, StoreError};

/// A lookup error.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    #[error("unknown index {name}; expected one of {valid_names}")]
    UnknownIndex { name: String, valid_names: String },
    #[error("table {table} has no index {index}")]
    UnsupportedIndex {
        table: &'static str,
        index: &'static str,
    },
    #[error("invalid value {value:?} for index {index}; expected {expected}")]
    Value {
        index: &'static str,
        value: String,
        expected: &'static str,
    },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A callback for each matching object or its read error.
pub trait Visitor: FnMut(Result<AnyObject, StoreError>) -> ControlFlow<()> {}
impl<F: FnMut(Result<AnyObject, StoreError>) -> ControlFlow<()>> Visitor for F {}

pub fn index_by_name(name: &str) -> Result<Index, LookupError> {
    let index = Index::ALL.iter().find(|index| index.name() == name);
    index.copied().ok_or_else(|| LookupError::UnknownIndex {
        name: name.to_owned(),
        valid_names: Index::ALL
            .iter()
            .map(|index| index.name())
            .collect::<Vec<_>>()
            .join(", "),
    })
}

/// Parses a lookup and checks that the table supports it. Needs no database.
pub fn check_lookup(table: Table, index: Index, value: Option<&str>) -> Result<By, LookupError> {
    let by = parse_selector(index, value)?;
    check_selector(table, &by).map_err(|_| LookupError::UnsupportedIndex {
        table: table.name(),
        index: index.name(),
    })?;
    Ok(by)
}

/// Calls `f` with each object in an index, optionally only those with `value`.
pub(crate) fn each_in_index(
    view: &View,
    table: Table,
    index: Index,
    value: Option<&str>,
    mut f: impl Visitor,
) -> Result<(), LookupError> {
    let by = check_lookup(table, index, value)?;

    // Some task selectors have no entries on disk, and need a scan of all tasks.
    if tables::is_unindexed(table, &by) {
        let is_selected = |task: &Task| value.is_none() || tables::task_matches(task, &by);
        let visit = |object: Result<AnyObject, StoreError>| match &object {
            Ok(AnyObject::Task(task)) if !is_selected(task) => ControlFlow::Continue(()),
            _ => f(object),
        };
        return Ok(each_object(view, Table::Task, |_| true, visit)?);
    }

    let unhashed = match value {
        Some(_) => by.key_prefix(table).ok_or(StoreError::InvalidFindBy)?,
        None => vec![table as u8, index as u8],
    };
    let is_unique = index == Index::Name && table.has_unique_names();

    // Only `Resource` names have entries in `Uniq`. Other unique names are in the name records.
    if is_unique && table != Table::Resource {
        let mut ids = Vec::new();
        auxiliary::each_name_record(view, table, |id, names| {
            // Encoded names are terminated, so one is never a prefix of another.
            if names.iter().any(|name| name.starts_with(&unhashed)) {
                ids.push(id.to_owned());
            }
        })?;
        for id in ids {
            if f(read_indexed(view, table, index, &id)).is_break() {
                break;
            }
        }
        return Ok(());
    }

    // Scan the index. Values are hashed on disk, so the wanted value must be hashed too.
    let prefix = match value {
        Some(_) => keys::disk_prefix(&unhashed, view.db().hasher()),
        None => unhashed,
    };
    let family = if is_unique {
        ColumnFamily::Uniq
    } else {
        ColumnFamily::Idx
    };

    let mut entries = view.rows_with_prefix(family, &prefix);
    while let Some((key, owner)) = entries.next_row().map_err(StoreError::from)? {
        let id = entry_owner(family, index as u8, key, owner);
        if f(read_indexed(view, table, index, &id)).is_break() {
            break;
        }
    }
    Ok(())
}

/// Calls `f` with each object in a table whose row key `is_wanted`, in ID order.
pub(crate) fn each_object(
    view: &View,
    table: Table,
    is_wanted: impl Fn(&[u8]) -> bool,
    mut f: impl Visitor,
) -> Result<(), StoreError> {
    let mut cursor = rows::scan(view, table);
    while let Some((key, sealed)) = cursor.next_row()? {
        if is_wanted(key) && f(rows::open_object(view.db(), key, sealed)).is_break() {
            break;
        }
    }
    Ok(())
}

/// Reads the object that an index entry refers to.
fn read_indexed(
    view: &View,
    table: Table,
    index: Index,
    id: &str,
) -> Result<AnyObject, StoreError> {
    rows::read_object(view, table, id)?.ok_or_else(|| {
        StoreError::corrupt(format!(
            "index {} refers to missing {} {id}; {}",
            index.name(),
            table.name(),
            rows::ADVICE
        ))
    })
}

/// Parses a command-line index value into a selector. Without a value, the selector has an
/// arbitrary one and only identifies the index.
fn parse_selector(index: Index, value: Option<&str>) -> Result<By, LookupError> {
    let text = || value.unwrap_or_default().to_owned();
    let invalid = |expected| LookupError::Value {
        index: index.name(),
        value: text(),
        expected,
    };
    let state = || match value {
        None => Ok(TaskState::New),
        Some(name) => TaskState::from_str_name(&name.to_uppercase())
            .ok_or_else(|| invalid("a state, such as RUNNING")),
    };

    Ok(match index {
        Index::Name => By::Name(text()),
        Index::Custom => {
            let (index, value) = match value {
                None => ("", ""),
                Some(pair) => pair.split_once('=').ok_or_else(|| invalid("KEY=VALUE"))?,
            };
            By::Custom {
                index: index.to_owned(),
                value: value.to_owned(),
            }
        }
        Index::Role => By::Role(match value {
            None => NodeRole::Worker,
            Some(name) => NodeRole::from_str_name(&name.to_uppercase())
                .ok_or_else(|| invalid("WORKER or MANAGER"))?,
        }),
        Index::Membership => By::Membership(match value {
            None => 0,
            Some(name) => node_spec::Membership::from_str_name(&name.to_uppercase())
                .map(|membership| membership as i32)
                .ok_or_else(|| invalid("PENDING or ACCEPTED"))?,
        }),
        Index::Kind => By::Kind(text()),
        Index::Runtime => By::Runtime(text()),
        Index::Network => By::ReferencedNetwork(text()),
        Index::Secret => By::ReferencedSecret(text()),
        Index::Config => By::ReferencedConfig(text()),
        Index::ServiceSlot => match value.and_then(|text| text.split_once('/')) {
            None => By::ServiceId(text()),
            Some((service, slot)) => By::Slot {
                service_id: service.to_owned(),
                slot: slot
                    .parse()
                    .map_err(|_| invalid("SERVICE or SERVICE.NUMBER"))?,
            },
        },
        Index::Node => By::NodeId(text()),
        Index::DesiredState => By::DesiredState(state()?),
        Index::TaskState => By::TaskState(state()?),
        Index::Volume => By::VolumeAttachment(text()),
        Index::VolumeGroup => By::VolumeGroup(text()),
        Index::Driver => By::Driver(text()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::tests::support::{create, task};
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn entry_without_its_object_is_reported_in_its_place() {
        let store = TestStore::on_tmpfs();
        for (id, service, node) in [("a", "web", "n1"), ("b", "web", "n1"), ("c", "db", "n2")] {
            let task = Task {
                node_id: node.into(),
                ..task(id, service, 1)
            };
            create(&store, task).await;
        }
        let db = store.db();
        let mut changes = db.changes();
        changes.delete(ColumnFamily::Task, &keys::row(Table::Task, "a"));
        changes.commit().unwrap();

        for (index, value) in [(Index::ServiceSlot, "web/1"), (Index::Node, "n1")] {
            let mut found = Vec::new();
            let visit = |object: Result<AnyObject, StoreError>| {
                found.push(object.map_or_else(|error| error.to_string(), |it| it.id().to_owned()));
                ControlFlow::Continue(())
            };
            each_in_index(&db.view(), Table::Task, index, Some(value), visit).unwrap();

            assert!(found[0].contains("refers to missing task a"), "{found:?}");
            assert_eq!(found[1..], ["b"], "{value}");
        }
    }
}
