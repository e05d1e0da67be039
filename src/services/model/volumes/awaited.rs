//! The volumes and directories whose data must be confirmed on a host that stands in for another.
//!
//! A host that restores a backup becomes the node that made it, and so the home of that node's
//! databases. A host also gets another node's homes by `swarmctl node replace`, and by joining again.
//! But the data may not be there, and the databases would start empty.
//!
//! Each such volume is therefore first recorded as *awaited*, and no task that mounts an awaited volume
//! is prepared. The host's `swarmd` then looks at the volumes, and the record of each one that has data
//! is deleted. If `swarmd` never gets to look, the tasks wait.
//!
//! ```text
//!               no data              `volume accept`
//!   Unchecked ──────────▶ Missing ◀──────────────────▶ Copied
//!       │                    │           no data          │
//!       │ data               │ `--allow-empty`            │ data
//!       └────────────────────┴──────▶ deleted ◀───────────┘
//! ```
//!
//! Only an operator makes `swarmd` look a second time, because the files that appear in a missing
//! volume may be the first half of a copy.

use std::collections::{BTreeMap, BTreeSet};

use super::class::names::depends_on_node;
use super::decision::Decision;
use super::spec::Replica;
use super::{pin, stored, tasks};
use crate::api::admin::awaited_volume::State;
use crate::api::admin::{AwaitedVolume, LocalVolume, VolumeDevice};
use crate::api::naming::node_display_name;
use crate::api::task;
use crate::api::types::{Node, Service, Task, TaskState};
use crate::services::model::facts::TaskFacts;
use crate::storage::{By, Query, ReadTx, Source, StoreError, Tx};

impl AwaitedVolume {
    pub(crate) fn key(&self) -> (&str, &str) {
        (&self.node_id, &self.name)
    }

    /// Completes a sentence that begins with the volume, as in "volume data is absent or empty".
    pub fn condition(&self) -> &'static str {
        match self.state() {
            State::Missing => "is absent or empty",
            State::Unchecked | State::Copied => "has yet to be checked",
        }
    }
}

/// Lists the volumes that a restored backup has on a node, as new records that block tasks until
/// the data is confirmed. Leaves out the volumes that already have such a record.
pub(crate) fn expected_on(view: &ReadTx, node_id: &str) -> Result<Vec<AwaitedVolume>, StoreError> {
    let mut services_by_volume = BTreeMap::new();
    view.each_record(Query::<LocalVolume>::all(), |stored| {
        for copy in stored.record.copies {
            if copy.node_id == node_id && !copy.left_behind {
                services_by_volume.insert(stored.record.name.clone(), copy.service);
            }
        }
    })?;

    // Also add the volumes that the node's tasks mount. Read-only users, global services and
    // services without volume affinity record no data location, but need their data too.
    for task in view.find::<Task>(By::NodeId(node_id.to_owned()))? {
        let state = task.status().state();
        if state >= TaskState::Starting
            && state != TaskState::Rejected
            && let Some(replica) = Replica::of_any_task(&task)
            && let Some(service) = view.get::<Service>(&task.service_id)?
        {
            // If the volume's location is recorded, ignore old tasks: the data may have moved to
            // another node since they ran.
            let policy = stored::policy(view, &service)?;
            let is_recorded = !replica.writable.is_empty() && policy.is_recorded();
            if task::is_runnable(&task) || TaskFacts::is_suspended(&task) || !is_recorded {
                for name in replica.volumes().filter(|name| policy.is_local(name)) {
                    let entry = services_by_volume.entry(name.clone());
                    entry.or_insert_with(|| replica.service.clone());
                }
            }
        }
    }

    let known = names_on(view, node_id)?;
    let mut records = Vec::new();
    for (name, service) in services_by_volume {
        if !known.contains(&name) && can_be_checked(view, &name)? {
            records.push(AwaitedVolume {
                name,
                service,
                node_id: node_id.to_owned(),
                ..AwaitedVolume::default()
            });
        }
    }
    Ok(records)
}

/// Returns false for a share that only a label makes local, and so does not have to be copied, and for a
/// name that the host would have to expand.
pub(crate) fn can_be_checked(source: &impl Source, name: &str) -> Result<bool, StoreError> {
    let device = source.get_record::<VolumeDevice>(name)?;
    Ok(device.is_none_or(|it| it.is_local) && !depends_on_node(name))
}

/// Returns the names of a node's volumes whose data has yet to be confirmed.
pub(crate) fn names_on(
    source: &impl Source,
    node_id: &str,
) -> Result<BTreeSet<String>, StoreError> {
    let found = source.find_records(Query::awaited_on(node_id))?;
    Ok(found.into_iter().map(|stored| stored.record.name).collect())
}

/// Returns the matching volumes with the current names of their nodes, sorted by name. Those of a
/// removed node are left out. Their records stay, because a removal can be undone.
pub(crate) fn list(
    source: &impl Source,
    query: Query<AwaitedVolume>,
) -> Result<Vec<AwaitedVolume>, StoreError> {
    let mut volumes = Vec::new();
    for stored in source.find_records(query)? {
        if let Some(node) = source.get::<Node>(&stored.record.node_id)? {
            volumes.push(AwaitedVolume {
                node_name: node_display_name(&node),
                ..stored.record
            });
        }
    }
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(volumes)
}

/// Returns all volumes whose data has yet to be confirmed after a restore, each with the name of a
/// service that mounts it now. That name is empty if there is none, as when the service has been
/// removed since the backup.
pub(crate) fn list_with_users(view: &ReadTx) -> Result<Vec<AwaitedVolume>, StoreError> {
    let mut volumes = list(view, Query::all())?;
    if volumes.is_empty() {
        return Ok(volumes);
    }

    // Find the services that mount each volume, according to their specs.
    let mut users_by_volume: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut services_with_slot_volumes = BTreeSet::new();
    view.each::<Service>(By::All, |service| {
        let Some(replica) = Replica::of_service(service, 1) else {
            return;
        };
        for name in replica.mounted() {
            let users = users_by_volume.entry(name.clone()).or_default();
            users.insert(replica.service.clone());
        }
        if Replica::of_service(service, 2).is_some_and(|next| next.volumes().ne(replica.volumes()))
        {
            services_with_slot_volumes.insert(replica.service);
        }
    })?;

    // Also count the volumes of tasks that wait to start. That finds the user of a per-replica
    // volume even after its service has been deployed again under another name.
    let is_waiting =
        |desired: i32, observed: i32| desired <= task::COMPLETE && observed <= task::READY;
    view.each_task_in_states(is_waiting, |task| {
        if let Some(replica) = unstarted_replica(task) {
            for name in replica.mounted() {
                let users = users_by_volume.entry(name.clone()).or_default();
                users.insert(replica.service.clone());
            }
        }
    })?;

    // A name such as `data-{{.Task.Slot}}` was expanded only for the first slot, so such a service
    // keeps all the volumes that were recorded for it.
    for volume in &mut volumes {
        let users = users_by_volume.get(&volume.name);
        if !services_with_slot_volumes.contains(&volume.service)
            && !users.is_some_and(|users| users.contains(&volume.service))
        {
            volume.service = users.and_then(BTreeSet::first).cloned().unwrap_or_default();
        }
    }
    Ok(volumes)
}

/// Returns true if the task has yet to start, and mounts a local volume with one of these names.
pub(crate) fn would_mount(task: &Task, names: &BTreeSet<String>) -> bool {
    !names.is_empty()
        && unstarted_replica(task)
            .is_some_and(|replica| replica.mounted().any(|name| names.contains(name)))
}

/// Returns a volume that keeps the task from being prepared. Even a container that only reads and
/// never starts would create the volume, and fill it with the files of its image.
pub(crate) fn of_task(
    source: &impl Source,
    task: &Task,
) -> Result<Option<AwaitedVolume>, StoreError> {
    let Some(replica) = unstarted_replica(task) else {
        return Ok(None);
    };
    for name in replica.mounted() {
        for volume in list(source, Query::awaited_named(name))? {
            if may_belong_on(source, task, &volume.node_id)? {
                return Ok(Some(volume));
            }
        }
    }
    Ok(None)
}

fn unstarted_replica(task: &Task) -> Option<Replica> {
    if !task::is_runnable(task) || task.status().state() >= TaskState::Starting {
        return None;
    }
    Replica::of_any_task(task)
}

/// Returns true if the task has its data on the node, or could be placed there. A database on a
/// surviving worker does not wait just because its volume has the same name.
pub(crate) fn may_belong_on(
    source: &impl Source,
    task: &Task,
    node_id: &str,
) -> Result<bool, StoreError> {
    if !task.node_id.is_empty() {
        return Ok(task.node_id == node_id);
    }

    let is_home = match tasks::own_decision(source, task)? {
        bound @ (Decision::Require(_) | Decision::Pinned { .. }) => {
            return Ok(bound.allows(node_id));
        }
        Decision::Prefer(homes) => homes.first().is_some_and(|home| home.node_id == node_id),
        Decision::Anywhere { .. }
        | Decision::Conflict(_)
        | Decision::Outdated { .. }
        | Decision::AwaitHome { .. } => false,
    };

    let constraints = &task.spec().placement().constraints;
    let node = source.get::<Node>(node_id)?;
    Ok(is_home || node.is_some_and(|node| pin::admits(constraints, &node)))
}

/// Lets tasks mount a volume on a node, by deleting the record that blocks them, if any.
pub(crate) fn end(tx: &mut Tx, node_id: &str, name: &str) -> Result<(), StoreError> {
    tx.delete_record::<AwaitedVolume>((node_id, name))
}
