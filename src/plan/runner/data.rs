//! Warnings about data that a service would no longer see after the action.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::changes::list;
use super::journal::serves;
use crate::api::admin::{DataLeft, ServicePlan};
use crate::api::naming::{is_directory, node_display_name};
use crate::api::types::{Node, Service, ServiceSpec, Task};
use crate::services::model::volumes::class::DataUse;
use crate::services::model::volumes::copy::home_of;
use crate::services::model::volumes::spec::Replica;
use crate::services::model::volumes::stored;
use crate::storage::{By, ReadTx, StoreError};

/// A volume's name and a node's ID.
type Place = (String, String);

/// Warns of the data that a service leaves behind, finds at another path, or loses.
pub(super) fn describe(
    plan: &mut ServicePlan,
    service_id: &str,
    before: &ReadTx,
    after: &ReadTx,
) -> Result<(), StoreError> {
    describe_left(plan, service_id, before, after)?;

    // Some risks show in the specs alone.
    if let Some(old) = before.get::<Service>(service_id)?
        && let Some(new) = after.get::<Service>(service_id)?
    {
        let moves = changed_targets(old.spec(), new.spec());
        if !moves.is_empty() {
            plan.warnings
                .push(format!("must look for its data {}", list(moves)));
        }
    }

    // The others depend on which tasks were replaced.
    let targets = lost_anonymous_volumes(service_id, before, after)?;
    if !targets.is_empty() {
        plan.warnings.push(format!(
            "loses the data in its anonymous volume at {}",
            list(targets)
        ));
    }
    Ok(())
}

/// Returns a phrase for each volume or directory with data that `new` mounts only at another path.
/// A database that still uses the old path would start empty, and write into its container.
fn changed_targets(old: &ServiceSpec, new: &ServiceSpec) -> Vec<String> {
    let mut new_targets: BTreeMap<&str, BTreeSet<&Path>> = BTreeMap::new();
    for mount in &new.task().container().mounts {
        let targets = new_targets.entry(mount.source.as_str()).or_default();
        targets.insert(Path::new(&mount.target));
    }

    let mut phrases = Vec::new();
    for mount in DataUse::of(old).written().map(|it| it.mount) {
        if let Some(targets) = new_targets.get(mount.source.as_str())
            && !targets.contains(&Path::new(&mount.target))
            && let Some(target) = targets.first()
        {
            phrases.push(format!(
                "at {} instead of {}",
                target.display(),
                mount.target
            ));
        }
    }
    phrases
}

/// Returns the targets of the anonymous volumes whose tasks no longer serve. Each new task gets an
/// empty volume, and the Engine deletes the old volume with its container.
fn lost_anonymous_volumes(
    service_id: &str,
    before: &ReadTx,
    after: &ReadTx,
) -> Result<BTreeSet<String>, StoreError> {
    let mut targets = BTreeSet::new();
    for old in before.find::<Task>(By::ServiceId(service_id.to_owned()))? {
        if !serves(before, &old)? {
            continue;
        }
        if let Some(current) = after.get::<Task>(&old.id)?
            && serves(after, &current)?
        {
            continue;
        }
        let mounts = DataUse::of_task(&old).mounts.into_iter();
        let emptied = mounts.filter(|it| it.is_emptied() && !it.mount.readonly);
        targets.extend(emptied.map(|it| it.mount.target.clone()));
    }
    Ok(targets)
}

/// Adds the data that a service leaves behind to its plan, and says what it starts with instead.
fn describe_left(
    plan: &mut ServicePlan,
    service_id: &str,
    before: &ReadTx,
    after: &ReadTx,
) -> Result<(), StoreError> {
    // Data is left behind where the service wrote to a volume on a node, and no longer does.
    let old_places = places(before, service_id)?;
    let new_places = places(after, service_id)?;
    for place @ (volume, node_id) in old_places.keys() {
        if !new_places.contains_key(place) {
            let node = before.get::<Node>(node_id)?;
            plan.data_left.push(DataLeft {
                volume: volume.clone(),
                node: node.map_or("a removed node".to_owned(), |node| node_display_name(&node)),
            });
        }
    }
    if plan.data_left.is_empty() {
        return Ok(());
    }

    // At each new place, the service finds either a copy from earlier or an empty volume.
    let mut starts = BTreeSet::new();
    for (place @ (volume, node_id), slot) in &new_places {
        if old_places.contains_key(place) {
            continue;
        }
        let copies = stored::get(before, volume, *slot)?.copies;
        if copies.iter().any(|copy| copy.node_id == *node_id) {
            starts.insert(format!("the earlier data in {volume}"));
        } else if is_directory(volume) {
            starts.insert(format!("whatever is in {volume}"));
        } else {
            starts.insert("a new volume".to_owned());
        }
    }

    let left = plan
        .data_left
        .iter()
        .map(|left| format!("{} on {}", left.volume, left.node));
    let mut warning = format!("its data stays in {}", list(left));
    if !starts.is_empty() {
        warning = format!("starts with {}; {warning}", list(starts));
    }
    plan.warnings.push(warning);
    Ok(())
}

/// Returns the volumes that a service writes to, each with one of the slots that do. A replica that
/// does not run still has its home: a database that waits for its node has left nothing behind.
fn places(view: &ReadTx, service_id: &str) -> Result<BTreeMap<Place, u64>, StoreError> {
    let mut places = BTreeMap::new();
    let Some(service) = view.get::<Service>(service_id)? else {
        return Ok(places);
    };

    let policy = stored::policy(view, &service)?;
    for task in view.find::<Task>(By::ServiceId(service.id.clone()))? {
        if serves(view, &task)?
            && let Some(replica) = Replica::of_any_task(&task)
        {
            for volume in replica.local_writable(&policy) {
                places.insert((volume.clone(), task.node_id.clone()), task.slot);
            }
        }
    }

    // Add the recorded nodes of the volumes, which cover the replicas that do not run.
    if !policy.is_recorded() {
        return Ok(places);
    }
    let name = &service.spec().annotations().name;
    for volume in stored::of_service(view, name)? {
        if let Some(copy) = home_of(&stored::copies_of(&volume, name))
            && Replica::of_service(&service, volume.slot)
                .is_some_and(|replica| replica.keeps(&volume.name, &policy))
        {
            places.insert((volume.name.clone(), copy.node_id.clone()), volume.slot);
        }
    }
    Ok(places)
}
