//! Single objects of a stopped node, found by ID or through an index as a running manager finds them.
//!
//! An index that names an object which is not there, or cannot be read, is damage: the reason is handed out
//! in the place of the object.

use std::ops::ControlFlow;

use super::Inspection;
use super::check::entry_owner;
use crate::api::naming::lower;
use crate::api::types::{NodeRole, TaskState, node_spec};
use crate::storage::db::keys::{self, Index, ValueBuilder};
use crate::storage::db::{ColumnFamily, View, records, rows};
use crate::storage::tables::object::{AnyObject, Table};
use crate::storage::tables::{self, NameRule, check_selector};
use crate::storage::{By, StoreError};

/// Bytes of a slot's number behind the service in a key.
const SLOT_BYTES: usize = 8;

/// Why nothing can be looked up.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    #[error("there is no index {name}; the indexes are {known}")]
    NoIndex { name: String, known: String },
    #[error("table {table} has no index {index}")]
    NotOfTable {
        table: &'static str,
        index: &'static str,
    },
    #[error("{value:?} is no value of index {index}; it takes {wanted}")]
    Value {
        index: &'static str,
        value: String,
        wanted: &'static str,
    },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Calls for every object found, or for what is in its place.
pub trait Found: FnMut(Result<AnyObject, StoreError>) -> ControlFlow<()> {}
impl<F: FnMut(Result<AnyObject, StoreError>) -> ControlFlow<()>> Found for F {}

/// The index of this name.
pub fn index_of_name(name: &str) -> Result<Index, LookupError> {
    let found = Index::ALL.into_iter().find(|index| index.name() == name);
    found.ok_or_else(|| LookupError::NoIndex {
        name: name.to_owned(),
        known: Index::ALL.map(Index::name).join(", "),
    })
}

/// Whether a table can be asked for this value of an index, or for all its values.
pub fn check_lookup(table: Table, index: Index, value: Option<&str>) -> Result<(), LookupError> {
    selector_of(table, index, value).map(drop)
}

fn selector_of(table: Table, index: Index, value: Option<&str>) -> Result<By, LookupError> {
    let by = selector(index, value)?;
    check_selector(table, &by).map_err(|_| LookupError::NotOfTable {
        table: table.name(),
        index: index.name(),
    })?;
    Ok(by)
}

impl Inspection {
    /// The object with this ID, if there is one.
    pub fn object(&self, table: Table, id: &str) -> Result<Option<AnyObject>, StoreError> {
        let Some(view) = self.view() else {
            return Ok(None);
        };
        stored(&view, table, id)
    }

    /// Calls `f` with every object of this name, compared as names are.
    pub fn each_named(&self, table: Table, name: &str, f: impl Found) -> Result<(), LookupError> {
        self.each_in_index(table, Index::Name, Some(name), f)
    }

    /// Calls `f` with every object that an index of the table holds, or those with one value. The order is
    /// that of the index on disk, where what people wrote is hashed.
    pub fn each_in_index(
        &self,
        table: Table,
        index: Index,
        value: Option<&str>,
        mut f: impl Found,
    ) -> Result<(), LookupError> {
        let by = selector_of(table, index, value)?;
        let Some(view) = self.view() else {
            return Ok(());
        };
        let plain = match value {
            Some(_) => plain_value(table, index, &by),
            None => vec![table as u8, index as u8],
        };
        let is_unique = index == Index::Name && tables::names(table) == NameRule::Unique;
        if is_unique && table != Table::Resource {
            for id in named(&view, table, &plain, value.is_some())? {
                if f(indexed(&view, table, index, &id)).is_break() {
                    break;
                }
            }
            return Ok(());
        }
        let prefix = match value {
            Some(_) => keys::disk_prefix(&plain, view.db().hasher()),
            None => plain,
        };
        let family = if is_unique {
            ColumnFamily::Uniq
        } else {
            ColumnFamily::Idx
        };
        let mut entries = view
            .rows_with_prefix(family, &prefix)
            .map_err(StoreError::from)?;
        while let Some((key, owner)) = entries.next_row().map_err(StoreError::from)? {
            let id = match (is_unique, value) {
                (true, _) => rows::id_of(owner)?.to_owned(),
                (false, None) => entry_owner(family, index as u8, key, owner),
                (false, Some(_)) => {
                    let skip = match by {
                        By::ServiceId(_) => SLOT_BYTES,
                        _ => 0,
                    };
                    rows::id_of(key.get(prefix.len() + skip..).unwrap_or_default())?.to_owned()
                }
            };
            if f(indexed(&view, table, index, &id)).is_break() {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn view(&self) -> Option<View> {
        self.opened_database().map(|db| db.view())
    }
}

/// IDs of the objects whose recorded names begin with a plain key, or are exactly that.
fn named(view: &View, table: Table, plain: &[u8], exact: bool) -> Result<Vec<String>, StoreError> {
    let mut found = Vec::new();
    records::each_names(view, table, |id, names| {
        let wanted = names.iter().any(|name| match exact {
            true => name.as_ref() == plain,
            false => name.starts_with(plain),
        });
        if wanted {
            found.push(id.to_owned());
        }
        Ok(())
    })?;
    Ok(found)
}

/// The object that an index names.
fn indexed(view: &View, table: Table, index: Index, id: &str) -> Result<AnyObject, StoreError> {
    stored(view, table, id)?.ok_or_else(|| {
        StoreError::Disk(format!(
            "index {} names {} {id}, which is not there; {}",
            index.name(),
            table.name(),
            rows::ADVICE
        ))
    })
}

fn stored(view: &View, table: Table, id: &str) -> Result<Option<AnyObject>, StoreError> {
    let key = keys::row(table, id);
    let Some(sealed) = view.get(rows::family_of(table), &key)? else {
        return Ok(None);
    };
    let row = rows::open(view.db(), &key, &sealed)?;
    row.decode(&key).map(Some)
}

/// The selector of an index and a value as a person writes it; of any value if none is given.
fn selector(index: Index, value: Option<&str>) -> Result<By, LookupError> {
    let text = || value.unwrap_or_default().to_owned();
    let wrong = |wanted| LookupError::Value {
        index: index.name(),
        value: text(),
        wanted,
    };
    let state = || match value {
        None => Ok(TaskState::New),
        Some(name) => TaskState::from_str_name(&name.to_uppercase())
            .ok_or_else(|| wrong("a state, such as RUNNING")),
    };
    Ok(match index {
        Index::Name => By::Name(text()),
        Index::Custom => {
            let (index, value) = match value {
                None => ("", ""),
                Some(pair) => pair.split_once('=').ok_or_else(|| wrong("KEY=VALUE"))?,
            };
            By::Custom {
                index: index.to_owned(),
                value: value.to_owned(),
            }
        }
        Index::Role => By::Role(match value {
            None => NodeRole::Worker,
            Some(name) => NodeRole::from_str_name(&name.to_uppercase())
                .ok_or_else(|| wrong("WORKER or MANAGER"))?,
        }),
        Index::Membership => By::Membership(match value {
            None => 0,
            Some(name) => node_spec::Membership::from_str_name(&name.to_uppercase())
                .map(|membership| membership as i32)
                .ok_or_else(|| wrong("PENDING or ACCEPTED"))?,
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
                    .map_err(|_| wrong("SERVICE-ID or SERVICE-ID/NUMBER"))?,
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

/// The plain `T I value` that a selector of one index stands for.
fn plain_value(table: Table, index: Index, by: &By) -> Vec<u8> {
    let value = ValueBuilder::new(table, index);
    let value = match by {
        By::Name(text) | By::Runtime(text) => value.text(&lower(text)),
        By::Custom { index, value: text } => value.text(index).text(text),
        By::Role(role) => value.number(*role as i32),
        By::Membership(number) => value.number(*number),
        By::DesiredState(state) | By::TaskState(state) => value.number(*state as i32),
        By::Slot { service_id, slot } => value.text(service_id).slot(*slot),
        By::Kind(text)
        | By::ReferencedNetwork(text)
        | By::ReferencedSecret(text)
        | By::ReferencedConfig(text)
        | By::ServiceId(text)
        | By::NodeId(text)
        | By::VolumeAttachment(text)
        | By::VolumeGroup(text)
        | By::Driver(text) => value.text(text),
        // No index answers these.
        By::All | By::Or(_) | By::IdPrefix(_) | By::NamePrefix(_) | By::CustomPrefix { .. } => {
            value
        }
    };
    value.bytes()
}
