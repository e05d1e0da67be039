//! Resolution of the names, IDs and ID prefixes that `swarmctl` and `docker` print and accept.

use std::ops::ControlFlow;

use anyhow::bail;

use swarm_manager::api::ids::has_id_prefix;
use swarm_manager::api::naming::{lower, short_task_name};
use swarm_manager::api::pair;
use swarm_manager::api::types::{Node, Task};
use swarm_manager::note;
use swarm_manager::storage::inspect::{Index, Inspection};
use swarm_manager::storage::{AnyObject, StoreError, StoreObject as _, Table};

/// The error for a reference that names no object.
#[derive(Debug, thiserror::Error)]
#[error("{kind} {reference} not found; list objects with `swarm-db ls`")]
struct NotFound {
    kind: &'static str,
    reference: String,
}

/// The objects that a reference may name.
#[derive(Default)]
pub struct Matches {
    objects: Vec<AnyObject>,
    /// The error of a row that could not be read, and so may be another match.
    read_error: Option<StoreError>,
}

impl Matches {
    pub fn add(&mut self, row: Result<AnyObject, StoreError>) -> ControlFlow<()> {
        match row {
            Ok(object) => self.objects.push(object),
            Err(error) => self.read_error = Some(error),
        }
        ControlFlow::Continue(())
    }

    /// Reads a whole table for the objects that are wanted.
    fn scan(
        inspection: &Inspection,
        table: Table,
        is_wanted: impl Fn(&AnyObject) -> bool,
    ) -> Result<Matches, StoreError> {
        let mut matches = Matches::default();
        inspection.each_object(table, |row| match row {
            Ok(object) if !is_wanted(&object) => ControlFlow::Continue(()),
            row => matches.add(row),
        })?;
        Ok(matches)
    }

    /// Returns the only match. `kind` and `reference` are for the error.
    pub fn single(mut self, kind: &'static str, reference: &str) -> anyhow::Result<AnyObject> {
        if self.objects.len() > 1 {
            let ids: Vec<&str> = self.objects.iter().map(AnyObject::id).collect();
            let ids = crate::print::join_first(10, ids.into_iter().map(str::to_owned));
            bail!("{kind} {reference} is ambiguous; use an ID: {ids}");
        }

        match (self.objects.pop(), self.read_error) {
            (Some(object), None) => Ok(object),
            (Some(object), Some(error)) => {
                note!("warning: a row that may match too cannot be read: {error}");
                Ok(object)
            }
            (None, Some(error)) => bail!("{kind} {reference} cannot be read: {error}"),
            (None, None) => bail!(NotFound {
                kind,
                reference: reference.to_owned(),
            }),
        }
    }
}

/// Finds an object by its ID, its name or an ID prefix, in that order. A slot such as `shop_db.1`
/// names its newest task, and a hostname names the Engine's node of a pair.
pub fn object(inspection: &Inspection, table: Table, reference: &str) -> anyhow::Result<AnyObject> {
    if let Some(object) = inspection.object(table, reference)? {
        return Ok(object);
    }
    if table == Table::Node {
        return host(inspection, reference);
    }

    let mut matches = Matches::default();
    inspection.each_named(table, reference, |row| matches.add(row))?;
    if !matches.objects.is_empty() || matches.read_error.is_some() {
        return matches.single(table.name(), reference);
    }

    let mut matches = Matches::scan(inspection, table, |object| {
        has_id_prefix(object.id(), reference) || is_task_named(object, reference)
    })?;
    if table == Table::Task && reference.contains('.') {
        let newest = matches.objects.drain(..).max_by_key(|task| {
            let created_at = task.meta().and_then(|meta| meta.created_at);
            created_at.map(|time| (time.seconds, time.nanos))
        });
        matches.objects.extend(newest);
    }
    matches.single(table.name(), reference)
}

/// Returns whether an object is a task whose name is `name`, either without the task's ID, as in
/// `docker service ps`, or with a prefix of it, as in `docker service logs`.
pub fn is_task_named(object: &AnyObject, name: &str) -> bool {
    Task::from_any(object).is_some_and(|task| {
        let name = lower(name);
        let short_name = lower(&short_task_name(task));
        let has_id = |(start, id)| start == short_name && has_id_prefix(&task.id, id);
        name == short_name || name.rsplit_once('.').is_some_and(has_id)
    })
}

/// Finds the node that stands for a host, which in a pair is the Engine's.
pub fn host(inspection: &Inspection, reference: &str) -> anyhow::Result<AnyObject> {
    let mut matches = Matches::scan(inspection, Table::Node, |object| {
        Node::from_any(object).is_some_and(|node| pair::names_host(reference, node))
    })?;

    // A full ID is never ambiguous, whichever hostnames other nodes have chosen.
    if matches.objects.iter().any(|node| has_node(node, reference)) {
        matches.objects.retain(|node| has_node(node, reference));
    }

    let swarmd_ids: Vec<String> = matches.objects.iter().filter_map(swarmd_id).collect();
    matches
        .objects
        .retain(|node| !swarmd_ids.iter().any(|id| id == node.id()));
    matches.single(Table::Node.name(), reference)
}

fn swarmd_id(host: &AnyObject) -> Option<String> {
    pair::swarmd_id(Node::from_any(host)?).map(str::to_owned)
}

fn has_node(host: &AnyObject, id: &str) -> bool {
    host.id() == id || swarmd_id(host).as_deref() == Some(id)
}

/// Returns the values to look up in an index of `table`, given the `--value` that a user wrote. If
/// the index refers to other objects, that may be any reference to one, and must name one.
pub fn index_values(
    inspection: &Inspection,
    table: Table,
    index: Index,
    value: &str,
) -> anyhow::Result<Vec<String>> {
    match resolve_value(inspection, index, value) {
        // Tasks can outlive their service or node, whose ID is then known only to the index.
        Err(error) if error.is::<NotFound>() => {
            let mut is_indexed = false;
            let lookup = inspection.each_in_index(table, index, Some(value), |_| {
                is_indexed = true;
                ControlFlow::Break(())
            });
            if lookup.is_ok() && is_indexed {
                return Ok(vec![value.to_owned()]);
            }
            Err(error)
        }
        result => result,
    }
}

fn resolve_value(
    inspection: &Inspection,
    index: Index,
    value: &str,
) -> anyhow::Result<Vec<String>> {
    let id = |table: Table, reference: &str| {
        object(inspection, table, reference).map(|object| object.id().to_owned())
    };

    let resolved = match index {
        Index::Node => {
            let host = host(inspection, value)?;
            let ids = [Some(host.id().to_owned()), swarmd_id(&host)];
            return Ok(ids.into_iter().flatten().collect());
        }
        Index::ServiceSlot => match value.rsplit_once(['/', '.']) {
            Some((service, slot)) => format!("{}/{slot}", id(Table::Service, service)?),
            None => id(Table::Service, value)?,
        },
        Index::Network => id(Table::Network, value)?,
        Index::Secret => id(Table::Secret, value)?,
        Index::Config => id(Table::Config, value)?,
        Index::Volume => id(Table::Volume, value)?,
        _ => value.to_owned(),
    };
    Ok(vec![resolved])
}
