//! The in-memory part of the store: counts, and ordered names for prefix lookups.
//!
//! On-disk index keys are hashed, so prefix lookups must be served from memory. The maps share
//! structure between clones, which gives every published state its own consistent copy cheaply.
//! Most task names are *derived* from the service name, slot and ID, so for tasks only explicit
//! names and service names are kept; the reader filters candidates by their full name.
//!
//! The summary is stored in small records written atomically with the changes: one per named
//! object, one per service with tasks and one for the table counts. Opening a store reads only
//! these, so startup time does not depend on the number of tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use imbl::{OrdMap, OrdSet};
use prost_types::Timestamp;

use super::cache::IdBloomFilter;
use super::overlay::TxChange;
use crate::api::task::is_down;
use crate::api::types::{Node, Task, TaskState};
use crate::storage::StoreError;
use crate::storage::db::{Changes, View, meta};
use crate::storage::tables::counts::{ServiceTasks, TableCounts, TaskCounts};
use crate::storage::tables::keys::{self, Id, Index, Key};
use crate::storage::tables::{self, Action, AnyObject, StoreObject, Table, auxiliary};
use crate::storage::watch::Change;

/// Numbers of tasks last reported running on a down node, by service ID and job iteration.
pub(crate) type RunningOnDownNodes = BTreeMap<(String, Option<u64>), u64>;

/// The names and counts at one applied index.
#[derive(Clone, Default)]
pub(crate) struct Summary {
    /// The name keys (see [`is_name_key`]) of all objects, with their IDs. Excludes derived task
    /// names.
    names: OrdMap<Key, Id>,
    /// (lower-cased service name, service ID) for tasks with derived names. May contain stale
    /// entries.
    service_names: OrdSet<(Id, Id)>,
    /// Services whose tasks carry too many service names to track. Every prefix lookup checks them.
    names_overflowed: OrdSet<Id>,
    service_tasks: OrdMap<Id, Arc<ServiceTasks>>,
    /// The removed services that still have tasks.
    removed_services: OrdSet<Id>,
    task_totals: TaskCounts,
    counts: TableCounts,
    /// Sorted. Filled on first use, and shared by later states until a node goes down or a down
    /// node changes.
    pub(super) down_node_ids: Arc<OnceLock<Vec<String>>>,
    /// Like `down_node_ids`, and also reset when a task on a down node changes.
    pub(super) running_on_down_nodes: Arc<OnceLock<RunningOnDownNodes>>,
    /// The row keys of the tables with unique names. Shared by all states, since it only grows.
    id_filter: Arc<IdBloomFilter>,
}

/// The summary records that must be rewritten along with the applied changes.
#[derive(Default)]
pub(crate) struct DirtyRecords {
    /// The services whose task summary has changed.
    services: BTreeSet<Id>,
    /// Name record keys and their new contents. An empty list deletes the record.
    names: BTreeMap<Vec<u8>, Vec<Key>>,
    counts_changed: bool,
}

impl DirtyRecords {
    /// Splits off the name records.
    pub(super) fn take_names(&mut self) -> DirtyRecords {
        DirtyRecords {
            names: std::mem::take(&mut self.names),
            ..DirtyRecords::default()
        }
    }
}

impl Summary {
    /// Returns the number of objects in a table.
    pub(crate) fn count(&self, table: Table) -> u64 {
        self.counts.of(table)
    }

    /// Returns false if the row is definitely absent.
    pub(crate) fn may_contain(&self, table: Table, row: &[u8]) -> bool {
        !table.has_unique_names() || keys::is_history_row(row) || self.id_filter.may_contain(row)
    }

    /// Returns the cluster's task counts by state.
    pub(crate) fn task_totals(&self) -> &TaskCounts {
        &self.task_totals
    }

    /// Returns the task counts of every service ID that tasks refer to.
    pub(crate) fn task_counts_by_service(&self) -> impl Iterator<Item = (&str, &TaskCounts)> {
        self.service_tasks
            .iter()
            .map(|(id, tasks)| (&**id, &tasks.counts))
    }

    pub(crate) fn task_counts_of_service(&self, service_id: &str) -> TaskCounts {
        self.service_tasks
            .get(service_id)
            .map(|tasks| tasks.counts.clone())
            .unwrap_or_default()
    }

    pub(crate) fn has_tasks(&self, service_id: &str) -> bool {
        self.service_tasks.contains_key(service_id)
    }

    /// Returns the IDs of the removed services that still have tasks.
    pub(crate) fn removed_service_ids(&self) -> impl Iterator<Item = &str> {
        self.removed_services.iter().map(|id| &**id)
    }

    /// Applies a change and marks the affected records dirty.
    pub(crate) fn apply(&mut self, change: &TxChange, dirty: &mut DirtyRecords) {
        let table = change.table();
        let action = change.change.action;
        let count = self.counts.of_mut(table);
        match action {
            Action::Create => *count += 1,
            Action::Remove => *count = count.saturating_sub(1),
            Action::Update => {}
        }
        dirty.counts_changed |= action != Action::Update;

        if action == Action::Create
            && table.has_unique_names()
            && !keys::is_history_row(&change.row)
        {
            self.id_filter.add(&change.row);
        }

        // Invalidate the caches about down nodes. The next reader fills them again.
        let mut node_versions = change.change.versions().filter_map(Node::from_any);
        if node_versions.any(|node| is_down(node)) {
            self.down_node_ids = Arc::default();
            self.running_on_down_nodes = Arc::default();
        }
        let mut versions = change.change.versions();
        if versions.any(|object| self.may_run_on_down_node(object)) {
            self.running_on_down_nodes = Arc::default();
        }

        self.apply_names(change, dirty);
        if table == Table::Task {
            self.apply_task(&change.change, dirty);
        }

        // Track the services that have been removed but still have tasks.
        if let AnyObject::Service(service) = &change.change.object {
            let id = service.id.as_str();
            if action == Action::Remove && self.has_tasks(id) {
                self.removed_services.insert(Id::from(id));
            } else {
                self.removed_services.remove(id);
            }
        }
    }

    /// Returns whether `object` is a running task whose node is down. Until `down_node_ids` is
    /// filled, every node counts as down.
    fn may_run_on_down_node(&self, object: &AnyObject) -> bool {
        let AnyObject::Task(task) = object else {
            return false;
        };
        let down = self.down_node_ids.get();
        task.status().state() == TaskState::Running
            && down.is_none_or(|ids| ids.binary_search(&task.node_id).is_ok())
    }

    /// Updates the in-memory name index, and marks the object's name record for writing.
    fn apply_names(&mut self, change: &TxChange, dirty: &mut DirtyRecords) {
        let object = &change.change.object;
        let mut changed = false;
        for (key, owner) in &change.index {
            if !is_name_key(&key.plain) {
                continue;
            }
            changed |= match owner {
                Some(owner) => {
                    self.names.insert(key.plain.clone(), owner.clone());
                    true
                }
                None => self.names.remove(&key.plain).is_some(),
            };
        }

        // The record's key includes the creation time, so a new creation time moves the record.
        let old = change.change.old.as_ref();
        let moved = old.filter(|old| created_at(old) != created_at(object));
        if let Some(old) = moved {
            dirty.names.insert(auxiliary::names_key(old), Vec::new());
        }

        // The record holds all of the object's names. An empty list deletes it.
        if changed || moved.is_some() {
            let keys = match change.change.action {
                Action::Remove => Vec::new(),
                // A create lists all of the object's index entries.
                Action::Create => {
                    let keys = change.index.iter().map(|(key, _)| &key.plain);
                    keys.filter(|key| is_name_key(key)).cloned().collect()
                }
                Action::Update => name_keys(object),
            };
            dirty.names.insert(auxiliary::names_key(object), keys);
        }
    }

    /// Moves a task between the counts by state, both cluster-wide and for its service.
    fn apply_task(&mut self, change: &Change, dirty: &mut DirtyRecords) {
        let (old, new) = match change.action {
            Action::Create | Action::Update => (change.old::<Task>(), change.get::<Task>()),
            Action::Remove => (change.get::<Task>(), None),
        };
        if let (Some(old), Some(new)) = (old, new)
            && same_summary(old, new)
        {
            return;
        }

        if let Some(old) = old {
            self.task_totals.remove(old);
        }
        if let Some(new) = new {
            self.task_totals.add(new);
        }

        // The service is almost always unchanged, so one edit suffices.
        match (old, new) {
            (Some(old), Some(new)) if old.service_id == new.service_id => {
                self.edit_service(&new.service_id, dirty, |tasks| {
                    tasks.counts.remove(old);
                    tasks.add(new);
                });
            }
            (old, new) => {
                if let Some(old) = old {
                    self.edit_service(&old.service_id, dirty, |tasks| tasks.counts.remove(old));
                }
                if let Some(new) = new {
                    self.edit_service(&new.service_id, dirty, |tasks| tasks.add(new));
                }
            }
        }
    }

    /// Edits the summary of a service's tasks, and removes it if no task is left.
    fn edit_service(
        &mut self,
        service_id: &str,
        dirty: &mut DirtyRecords,
        edit: impl FnOnce(&mut ServiceTasks),
    ) {
        let id = Id::from(service_id);
        let tasks = self.service_tasks.entry(id.clone()).or_default();
        let name_count = tasks.names.len();
        edit(Arc::make_mut(tasks));
        let edited = Arc::clone(tasks);

        if edited.counts.total() == 0 {
            for name in &edited.names {
                self.service_names
                    .remove(&(Id::from(name.as_str()), id.clone()));
            }
            self.names_overflowed.remove(&id);
            self.removed_services.remove(&id);
            self.service_tasks.remove(&id);
        } else if edited.names.len() != name_count || edited.names_overflowed {
            self.index_names(&id, &edited);
        }
        dirty.services.insert(id);
    }

    /// Adds a service's names to `service_names` and `names_overflowed`.
    fn index_names(&mut self, id: &Id, tasks: &ServiceTasks) {
        for name in &tasks.names {
            self.service_names
                .insert((Id::from(name.as_str()), id.clone()));
        }
        if tasks.names_overflowed {
            self.names_overflowed.insert(id.clone());
        }
    }

    /// Returns the ID of the object that has a unique name, given as a plain index key.
    pub(crate) fn name_owner(&self, value: &[u8]) -> Option<&Id> {
        self.names.get(value)
    }

    /// Iterates over the name and custom index entries whose plain key starts with `prefix`.
    pub(crate) fn entries_with_prefix(&self, prefix: &[u8]) -> impl Iterator<Item = (&Key, &Id)> {
        let start = (Bound::Included(prefix), Bound::Unbounded);
        let entries = self.names.range::<_, [u8]>(start);
        entries.take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// Returns the services whose tasks may have a derived name starting with the lower-case
    /// `prefix`.
    pub(crate) fn services_for_name_prefix(&self, prefix: &str) -> Vec<Id> {
        let mut service_ids: Vec<Id> = self.names_overflowed.iter().cloned().collect();
        let starting_at = |name: &str| self.service_names.range((Id::from(name), Id::from(""))..);

        // Either the service's name starts with the prefix ...
        let entries = starting_at(prefix).take_while(|(name, _)| name.starts_with(prefix));
        service_ids.extend(entries.map(|(_, id)| id.clone()));

        // ... or the prefix starts with the service's name and a dot.
        for (dot, _) in prefix.match_indices('.') {
            let name = &prefix[..dot];
            let entries = starting_at(name).take_while(|(other, _)| other.as_ref() == name);
            service_ids.extend(entries.map(|(_, id)| id.clone()));
        }

        service_ids.sort_unstable();
        service_ids.dedup();
        service_ids
    }

    /// Loads the summary from its records.
    pub(crate) fn load(view: &View) -> Result<Summary, StoreError> {
        let mut summary = Summary {
            counts: auxiliary::read_table_counts(view)?,
            ..Summary::default()
        };

        // Rebuild the name index, and note which services exist.
        let mut service_ids = BTreeSet::new();
        for table in Table::ALL {
            auxiliary::each_name_record(view, table, |id, names| {
                if table.has_unique_names() {
                    summary.id_filter.add(&keys::row(table, id));
                }
                let owner = Id::from(id);
                if table == Table::Service {
                    service_ids.insert(owner.clone());
                }
                for key in names {
                    summary.names.insert(key, owner.clone());
                }
            })?;
        }

        // Add up the task counts. Those of an unknown service show that it was removed before its
        // tasks.
        auxiliary::each_service_tasks(view, |id, tasks| {
            let id = Id::from(id);
            summary.task_totals.add_all(&tasks.counts);
            summary.index_names(&id, &tasks);
            if !id.is_empty() && !service_ids.contains(&id) {
                summary.removed_services.insert(id.clone());
            }
            summary.service_tasks.insert(id, Arc::new(tasks));
        })?;
        Ok(summary)
    }

    /// Writes the dirty records.
    pub(crate) fn write(
        &self,
        dirty: &DirtyRecords,
        changes: &mut Changes<'_>,
    ) -> Result<(), StoreError> {
        for (record, keys) in &dirty.names {
            auxiliary::put_names(changes, record, keys)?;
        }
        for service in &dirty.services {
            let tasks = self.service_tasks.get(service).map(Arc::as_ref);
            auxiliary::put_service_tasks(changes, service, tasks)?;
        }
        if dirty.counts_changed {
            changes.put_record(meta::COUNTS, &self.counts)?;
        }
        Ok(())
    }
}

fn created_at(object: &AnyObject) -> Option<&Timestamp> {
    object.meta()?.created_at.as_ref()
}

/// Returns true if a task update does not affect the summary.
fn same_summary(old: &Task, new: &Task) -> bool {
    old.desired_state == new.desired_state
        && old.status().state == new.status().state
        && old.service_id == new.service_id
        && tables::service_name(old) == tables::service_name(new)
}

/// Returns true for a *name key*: a plain (unhashed) key of the name index or the custom index.
/// These are the two indexes that support prefix lookups.
fn is_name_key(plain: &[u8]) -> bool {
    let index = plain.get(1).copied().and_then(Index::from_repr);
    matches!(index, Some(Index::Name | Index::Custom))
}

/// Returns an object's name keys, which are the contents of its name record.
pub(crate) fn name_keys(object: &AnyObject) -> Vec<Key> {
    // This cannot fail for a stored object, because storing it computed the same keys.
    let keys = object.index_keys().unwrap_or_default();
    keys.iter()
        .filter(|key| is_name_key(key.plain))
        .map(|key| key.plain.into())
        .collect()
}
