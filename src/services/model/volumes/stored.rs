//! Reads and writes of [`LocalVolume`] records. There is one record per volume name and slot. It
//! lists, for each service, the nodes that hold a copy of the data.

use std::collections::{BTreeMap, BTreeSet};

use super::copy::{DataCopy, Role, Since};
use super::spec::{Policy, Replica};
use crate::api::admin::{LocalVolume, SharedDirectories, VolumeCopy, VolumeDevice};
use crate::api::types::Service;
use crate::services::model::cluster::default_cluster;
use crate::storage::{By, Query, ReadTx, Source, StoreError, Tx};

/// Maximum number of nodes that are recorded as having one replica's data in a volume. Beyond that,
/// the newest ones and the oldest one are kept.
const COPIES_PER_SERVICE_MAX: usize = 8;

/// Number of copies of removed services that one record keeps, beside the last copy on each node.
const REMOVED_COPIES_MAX: usize = 8;

/// Returns a service's volume affinity settings, including the cluster's default.
pub(crate) fn policy(source: &impl Source, service: &Service) -> Result<Policy, StoreError> {
    let cluster = default_cluster(source)?.unwrap_or_default();
    let name = &service.spec().annotations().name;
    let shared = source.record_or_default::<SharedDirectories>(name)?;
    Ok(Policy::new(service.spec(), &cluster, shared.paths))
}

/// Returns the record of a volume and slot, or an empty record if none is stored.
pub(crate) fn get(source: &impl Source, name: &str, slot: u64) -> Result<LocalVolume, StoreError> {
    let stored = source.get_record((name, slot))?;
    Ok(stored.unwrap_or_else(|| LocalVolume {
        name: name.to_owned(),
        slot,
        copies: Vec::new(),
    }))
}

/// Stores a volume's record, or deletes it if it lists no node with data.
pub(crate) fn put(tx: &mut Tx, volume: &LocalVolume) -> Result<(), StoreError> {
    let key = (volume.name.as_str(), volume.slot);
    if !volume.copies.is_empty() {
        return tx.put_record(volume, key);
    }

    // An undecodable record also reads as empty, but must not be deleted.
    if tx.get_record::<LocalVolume>(key)?.is_some() {
        tx.delete_record::<LocalVolume>(key)?;
        let others = |tx: &Tx| tx.find_records(Query::volumes_named(&volume.name));
        if tx.get_record::<VolumeDevice>(&volume.name)?.is_some() && others(tx)?.is_empty() {
            tx.delete_record::<VolumeDevice>(&volume.name)?;
        }
    }
    Ok(())
}

/// Returns the names of the services that are recorded as having written to the volume.
pub(crate) fn services(volume: &LocalVolume) -> BTreeSet<&str> {
    volume
        .copies
        .iter()
        .map(|copy| copy.service.as_str())
        .collect()
}

/// Returns the nodes on which a service has data in the volume, the current one first.
pub(crate) fn copies_of(volume: &LocalVolume, service: &str) -> Vec<DataCopy> {
    volume
        .copies
        .iter()
        .filter(|copy| copy.service == service)
        .map(|copy| copy.clone().into())
        .collect()
}

/// Replaces the list of nodes on which a service has data in the volume. `copies` has the current
/// node first, and later duplicates of a node are dropped. Returns true if the record has changed.
pub(crate) fn set_copies(
    volume: &mut LocalVolume,
    service: &str,
    mut copies: Vec<DataCopy>,
) -> bool {
    let mut nodes = BTreeSet::new();
    copies.retain(|copy| nodes.insert(copy.node_id.clone()));
    if copies.len() > COPIES_PER_SERVICE_MAX {
        copies.drain(COPIES_PER_SERVICE_MAX - 1..copies.len() - 1);
    }

    // Only the first node in the list ties the replica to it. The others have data that was left
    // behind.
    for (age, copy) in copies.iter_mut().enumerate() {
        copy.role = match (age, copy.role) {
            (0, Role::Left | Role::LeftByPin | Role::LeftByMove) => Role::Home,
            (1.., Role::Home | Role::TentativeHome) => Role::Left,
            (_, role) => role,
        };
    }
    if copies_of(volume, service) == copies {
        return false;
    }

    // Keep the service's position among the other services of the record.
    let position = volume
        .copies
        .iter()
        .position(|copy| copy.service == service);
    volume.copies.retain(|copy| copy.service != service);
    let position = position.unwrap_or(volume.copies.len());
    volume
        .copies
        .splice(position..position, copies.into_iter().map(Into::into));
    true
}

/// Drops the copies of removed services beyond [`REMOVED_COPIES_MAX`]. A launcher that makes a
/// service for each run would otherwise fill the record.
///
/// Hints and the copies of one-off commands go first, and the oldest of them first. The last copy on
/// a node stays, and so does the last home there, so that a new service still finds that data.
pub(super) fn trim_removed(
    source: &impl Source,
    volume: &mut LocalVolume,
) -> Result<(), StoreError> {
    if volume.copies.len() <= REMOVED_COPIES_MAX {
        return Ok(());
    }
    let is_home = |copy: &VolumeCopy| !copy.is_hint && !copy.is_one_off;

    let mut removed = Vec::new();
    for copies in volume.copies.chunk_by(|a, b| a.service == b.service) {
        if source.count::<Service>(By::Name(copies[0].service.clone()))? == 0 {
            removed.push(copies);
        }
    }
    removed.sort_by_key(|copies| copies.iter().any(is_home));

    // A service's copies go together, or an older one would become its current one.
    let mut remaining: usize = removed.iter().map(|copies| copies.len()).sum();
    let mut dropped = BTreeSet::new();
    for copies in removed {
        let is_needless = |copy: &VolumeCopy| {
            volume.copies.iter().rev().any(|other| {
                other.node_id == copy.node_id
                    && other.service != copy.service
                    && (is_home(other) || !is_home(copy))
                    && !dropped.contains(&other.service)
            })
        };
        if remaining <= REMOVED_COPIES_MAX || !copies.iter().all(is_needless) {
            continue;
        }
        remaining -= copies.len();
        dropped.insert(copies[0].service.clone());
    }

    volume
        .copies
        .retain(|copy| !dropped.contains(&copy.service));
    Ok(())
}

/// Returns those of the selected records for which `matches` is true, sorted by name and slot.
pub(crate) fn list(
    view: &ReadTx,
    query: Query<LocalVolume>,
    matches: impl Fn(&LocalVolume) -> bool,
) -> Result<Vec<LocalVolume>, StoreError> {
    let mut volumes = Vec::new();
    view.each_record(query, |stored| {
        if matches(&stored.record) {
            volumes.push(stored.record);
        }
    })?;
    volumes.sort_by(|a, b| (&a.name, a.slot).cmp(&(&b.name, b.slot)));
    Ok(volumes)
}

/// Returns the records of the local volumes to which the service of this name has written.
pub(crate) fn of_service(
    source: &impl Source,
    service: &str,
) -> Result<Vec<LocalVolume>, StoreError> {
    let found = source.find_records(Query::volumes_of(service))?;
    Ok(found.into_iter().map(|stored| stored.record).collect())
}

/// The kind of data that a slot has, which decides the slots that run after scaling. The highest
/// priority sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SlotData {
    Home,
    /// Data whose node version 0.2 recorded, and whose replica has not run since. That version
    /// scaled down in any order, so even a replica with a low number may have stale data. A home in
    /// a volume that the service no longer mounts ranks the same.
    RetiredHome,
    Hint,
}

impl SlotData {
    pub(super) fn of(copy: &DataCopy) -> SlotData {
        if copy.is_hint() {
            SlotData::Hint
        } else if copy.since == Since::Retired {
            SlotData::RetiredHome
        } else {
            SlotData::Home
        }
    }
}

/// Returns the slots in which a replicated service has written to a volume that it still mounts, or has
/// a home in one that it has replaced with another.
pub(crate) fn slots_with_data(
    view: &impl Source,
    service: &Service,
) -> Result<BTreeMap<u64, SlotData>, StoreError> {
    let mut slots = BTreeMap::new();
    if Replica::of_service(service, 1).is_none() {
        return Ok(slots);
    }
    let policy = policy(view, service)?;
    if !policy.is_recorded() {
        return Ok(slots);
    }

    let name = &service.spec().annotations().name;
    for volume in of_service(view, name)? {
        if let Some(copy) = copies_of(&volume, name).first()
            && let Some(replica) = Replica::of_service(service, volume.slot)
        {
            let data = if replica.keeps(&volume.name, &policy) {
                SlotData::of(copy)
            } else if !copy.is_hint() && replica.is_stateful(&policy) {
                SlotData::RetiredHome
            } else {
                continue;
            };
            let strongest = slots.entry(volume.slot).or_insert(data);
            *strongest = data.min(*strongest);
        }
    }
    Ok(slots)
}
