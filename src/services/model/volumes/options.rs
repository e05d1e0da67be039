//! Warnings about a volume's driver and options, which an Engine ignores if it has that volume.
//!
//! Suppose that `db` has the plain volume `data` on node a, and an operator adds the options of an
//! NFS share. The Engine of a keeps the volume that it has, so the database runs on with its rows
//! and all seems well. But the spec now says that the data is shared, so nothing ties `db` to a.
//! After a drain, node b creates `data` with the options, and the database starts empty.
//!
//! We cannot tell that from a volume which the operator has removed and created again, because
//! Engines do not report their volumes. So placement follows the spec, and we only warn.
//!
//! No text has the value of an option, which may be a password.

use std::collections::{BTreeMap, BTreeSet};

use super::copy::DataCopy;
use super::spec::{VOLUMES_PER_TASK_MAX, expand, is_local_volume};
use crate::api::admin::LocalVolume;
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task;
use crate::api::types::{Mount, Node, Service, ServiceSpec, Task, TaskSpec, mount};
use crate::storage::{By, Query, Source, StoreError};

/// Maximum number of a service's slots whose volume names are examined.
const SLOTS_MAX: u64 = 16;

/// The name of a volume's driver, and the options for that driver.
type Settings<'a> = (&'a str, &'a BTreeMap<String, String>);

/// Warns if a create or update gives an existing volume another driver or other options. `old` is
/// the spec before an update.
pub(crate) fn describe_change(
    source: &impl Source,
    service: &Service,
    old: Option<&ServiceSpec>,
) -> Result<Option<String>, StoreError> {
    let spec = service.spec();
    let before = old.map(|old| settings_by_name(old.task()));
    let before = before.unwrap_or_default();

    // The old spec shows the settings of the volumes that the service had.
    let mut names = BTreeSet::new();
    for (name, settings) in settings_by_name(spec.task()) {
        if before.get(name).is_some_and(|old| *old != settings) {
            names.insert(name.to_owned());
        }
    }

    // Any other volume is known to exist without options if it has a home.
    let mut added = configured_mounts(spec.task());
    added.retain(|mount| !before.contains_key(mount.source.as_str()));
    let slots = 0..=task::replicas(service).clamp(1, SLOTS_MAX);
    let expanded = slots.flat_map(|slot| expand(&added, &service.id, spec.annotations(), slot));
    for name in expanded.flatten().collect::<BTreeSet<String>>() {
        if !home_node_ids(source, &name)?.is_empty() {
            names.insert(name);
        }
    }

    if names.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "service {} changes the driver or the options of volume {}, but a node that has the volume \
         keeps it and ignores the change, so a task on another node may not find the data; to \
         apply the change, give the volume a new name and copy the data there",
        spec.annotations().name,
        Vec::from_iter(names).join(", ")
    )))
}

/// Warns of each volume that has a home on `node`, and that a task there mounts with a driver or
/// options. The data is then probably still on that node, and will not follow the task.
pub(crate) fn describe_drain(source: &impl Source, node: &Node) -> Result<Vec<String>, StoreError> {
    // Name one task for each volume.
    let mut users = BTreeMap::new();
    for task in source.find::<Task>(By::NodeId(node.id.clone()))? {
        if !task::is_runnable(&task) || task::is_terminal(&task) {
            continue;
        }
        let mounts = configured_mounts(task.spec());
        let service = task.service_annotations();
        for name in expand(&mounts, &task.service_id, service, task.slot) {
            users.extend(name.map(|name| (name, short_task_name(&task))));
        }
    }

    let mut texts = Vec::new();
    for (name, user) in users {
        if home_node_ids(source, &name)?.contains(&node.id) {
            texts.push(format!(
                "{user} mounts volume {name} with a driver or options, but node {} had that volume \
                 before and ignores them. Its data stays on that node. If you have replaced the \
                 volume since, run `swarmctl volume release --node {} {name}`.",
                node_display_name(node),
                node.id
            ));
        }
    }
    Ok(texts)
}

fn named_volumes(spec: &TaskSpec) -> impl Iterator<Item = &Mount> {
    let mounts = spec.container().mounts.iter();
    mounts.filter(|mount| mount.r#type() == mount::Type::Volume && !mount.source.is_empty())
}

/// Returns the mounts of named volumes that have options, or another driver than `local`.
fn configured_mounts(spec: &TaskSpec) -> Vec<&Mount> {
    named_volumes(spec)
        .filter(|mount| !is_local_volume(mount))
        .take(VOLUMES_PER_TASK_MAX)
        .collect()
}

/// Returns the settings that the mounts of each named volume give it. A plain volume has none.
fn settings_by_name(spec: &TaskSpec) -> BTreeMap<&str, BTreeSet<Settings<'_>>> {
    let mut by_name: BTreeMap<&str, BTreeSet<Settings>> = BTreeMap::new();
    for mount in named_volumes(spec) {
        let settings = by_name.entry(&mount.source).or_default();
        if is_local_volume(mount) {
            continue;
        }

        let driver = mount.volume_options().driver_config();
        let name = match driver.name.as_str() {
            "" => "local",
            name => name,
        };
        settings.insert((name, &driver.options));
    }
    by_name
}

/// Returns the IDs of the nodes on which a stateful task has written to the plain volume `name`.
fn home_node_ids(source: &impl Source, name: &str) -> Result<BTreeSet<String>, StoreError> {
    let records = source.find_records(Query::<LocalVolume>::volumes_named(name))?;
    let copies = records.into_iter().flat_map(|stored| stored.record.copies);
    Ok(copies
        .map(DataCopy::from)
        .filter(|copy| !copy.is_hint())
        .map(|copy| copy.node_id)
        .collect())
}
