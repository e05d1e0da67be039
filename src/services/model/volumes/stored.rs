//! The stored [`LocalVolume`] records.

use std::collections::{BTreeMap, BTreeSet};

use super::copy::{DataCopy, Role, Since};
use super::spec::{Policy, Replica};
use crate::api::admin::LocalVolume;
use crate::api::types::Service;
use crate::services::model::cluster::default_cluster;
use crate::storage::{Query, ReadTx, Source, StoreError, Tx};

/// Maximum number of one service's copies in a record. The newest and the very first are kept.
const COPIES_PER_SERVICE_MAX: usize = 8;

/// Returns a service's policy under the stored cluster settings.
pub(crate) fn policy(source: &impl Source, service: &Service) -> Result<Policy, StoreError> {
    let cluster = default_cluster(source)?.unwrap_or_default();
    Ok(Policy::new(service.spec(), &cluster))
}

/// Returns the record of a volume and slot, which has no copies if none is stored.
pub(crate) fn get(source: &impl Source, name: &str, slot: u64) -> Result<LocalVolume, StoreError> {
    let stored = source.get_record((name, slot))?;
    Ok(stored.unwrap_or_else(|| LocalVolume {
        name: name.to_owned(),
        slot,
        copies: Vec::new(),
    }))
}

/// Stores a record, or deletes it if it has no copies.
pub(crate) fn put(tx: &mut Tx, volume: &LocalVolume) -> Result<(), StoreError> {
    let key = (volume.name.as_str(), volume.slot);
    if volume.copies.is_empty() {
        // A record that cannot be decoded also reads as having no copies, but must stay.
        let old = tx.get_record::<LocalVolume>(key)?;
        old.map_or(Ok(()), |_| tx.delete_record::<LocalVolume>(key))
    } else {
        tx.put_record(volume, key)
    }
}

/// Returns the names of the services that have copies in a record.
pub(crate) fn services(volume: &LocalVolume) -> BTreeSet<&str> {
    volume
        .copies
        .iter()
        .map(|copy| copy.service.as_str())
        .collect()
}

/// Returns a service's copies, the current one first.
pub(crate) fn copies_of(volume: &LocalVolume, service: &str) -> Vec<DataCopy> {
    let copies = volume.copies.iter();
    copies
        .filter(|copy| copy.service == service)
        .map(|copy| copy.clone().into())
        .collect()
}

/// Replaces a service's copies. The first becomes the current one, and of several on one node the
/// first is kept. Returns true if the record has changed.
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
    for (age, copy) in copies.iter_mut().enumerate() {
        copy.role = match (age, copy.role) {
            (0, Role::Left | Role::LeftByPin) => Role::Home,
            (1.., Role::Home | Role::TentativeHome) => Role::Left,
            (_, role) => role,
        };
    }
    if copies_of(volume, service) == copies {
        return false;
    }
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

/// Returns the records for which `matches` is true, sorted by name and slot.
pub(crate) fn list(
    view: &ReadTx,
    matches: impl Fn(&LocalVolume) -> bool,
) -> Result<Vec<LocalVolume>, StoreError> {
    let mut volumes = Vec::new();
    view.each_record(Query::<LocalVolume>::all(), |stored| {
        volumes.extend(Some(stored.record).filter(&matches));
    })?;
    volumes.sort_by(|a, b| (&a.name, a.slot).cmp(&(&b.name, b.slot)));
    Ok(volumes)
}

/// Returns the records in which the service of this name has copies.
pub(crate) fn of_service(
    source: &impl Source,
    service: &str,
) -> Result<Vec<LocalVolume>, StoreError> {
    let found = source.find_records(Query::volumes_of(service))?;
    Ok(found.into_iter().map(|stored| stored.record).collect())
}

/// The claim of a slot to be among those that run. The strongest sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SlotData {
    Home,
    /// A home that release 0.2 recorded, and whose slot has not run since. That release removed
    /// slots in any order, so a lower slot may hold retired data.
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

/// Returns the slots in which a replicated service has written to a volume that it still mounts.
pub(crate) fn slots_with_data(
    view: &impl Source,
    service: &Service,
) -> Result<BTreeMap<u64, SlotData>, StoreError> {
    let mut slots = BTreeMap::new();
    if Replica::of_service(service, 1).is_none() || !policy(view, service)?.is_recorded() {
        return Ok(slots);
    }
    let name = &service.spec().annotations().name;
    for volume in of_service(view, name)? {
        if let Some(copy) = copies_of(&volume, name).first()
            && let Some(replica) = Replica::of_service(service, volume.slot)
            && replica.writes(&volume.name)
        {
            let data = SlotData::of(copy);
            let strongest = slots.entry(volume.slot).or_insert(data);
            *strongest = data.min(*strongest);
        }
    }
    Ok(slots)
}
