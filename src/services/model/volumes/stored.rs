//! The stored [`LocalVolume`] records.

use std::collections::{BTreeMap, BTreeSet};

use ring::digest::{SHA256, digest};

use super::copy::{DataCopy, Role, Since};
use super::spec::{Policy, Replica};
use crate::api::admin::LocalVolume;
use crate::api::ids::{ID_LEN, to_base36};
use crate::api::types::{Cluster, IndexEntry, Resource, Service};
use crate::services::model::cluster::DEFAULT_CLUSTER;
use crate::services::model::records::{self, Record};
use crate::storage::{By, ReadTx, Source, StoreError, Tx};

/// Maximum number of one service's copies in a record. The newest and the very first are kept.
const COPIES_PER_SERVICE_MAX: usize = 8;

/// The custom indexes of the records, by the names of their services and of their volume.
const SERVICE_INDEX: &str = "swarmmanager.volume-user";
const NAME_INDEX: &str = "swarmmanager.volume-name";

impl Record for LocalVolume {
    const KIND: &'static str = "swarmmanager.local-volume";
    const TYPE_URL: &'static str = "type.googleapis.com/swarmmanager.v1.LocalVolume";
    const DESCRIPTION: &'static str = "nodes that hold the data of local volumes";

    fn indices(&self) -> Vec<IndexEntry> {
        let entry = |key: &str, value: &str| IndexEntry {
            key: key.to_owned(),
            val: value.to_owned(),
        };
        let services = services(self).into_iter();
        let services = services.map(|service| entry(SERVICE_INDEX, service));
        services.chain([entry(NAME_INDEX, &self.name)]).collect()
    }
}

/// Returns a service's policy under the stored cluster settings.
pub(crate) fn policy(source: &impl Source, service: &Service) -> Result<Policy, StoreError> {
    let mut clusters = source.find::<Cluster>(By::Name(DEFAULT_CLUSTER.to_owned()))?;
    Ok(Policy::new(
        service.spec(),
        &clusters.pop().unwrap_or_default(),
    ))
}

/// Returns a record's ID. It is a hash, because the store ignores the case of names, and Engines do
/// not.
pub(super) fn record_id(key: &str) -> String {
    to_base36(digest(&SHA256, key.as_bytes()).as_ref(), ID_LEN)
}

/// Returns the record of a volume and slot, which has no copies if none is stored.
pub(crate) fn get(source: &impl Source, name: &str, slot: u64) -> Result<LocalVolume, StoreError> {
    let resource = source.get::<Resource>(&record_id(&format!("{name}/{slot}")))?;
    let stored = resource.and_then(|resource| records::read(&resource));
    Ok(stored.unwrap_or_else(|| LocalVolume {
        name: name.to_owned(),
        slot,
        copies: Vec::new(),
    }))
}

/// Stores a record, or deletes it if it has no copies.
pub(crate) fn put(tx: &mut Tx, volume: &LocalVolume) -> Result<(), StoreError> {
    let id = record_id(&format!("{}/{}", volume.name, volume.slot));
    if volume.copies.is_empty() {
        records::delete::<LocalVolume>(tx, &id)
    } else {
        records::put(tx, &id, volume)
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
    view.each::<Resource>(By::Kind(LocalVolume::KIND.to_owned()), |resource| {
        volumes.extend(records::read::<LocalVolume>(resource).filter(&matches));
    })?;
    volumes.sort_by(|a, b| (&a.name, a.slot).cmp(&(&b.name, b.slot)));
    Ok(volumes)
}

/// Returns the selector of a volume's records in all slots.
pub(super) fn by_name(volume: &str) -> By {
    By::Custom {
        index: NAME_INDEX.to_owned(),
        value: volume.to_owned(),
    }
}

fn by_service(service: &str) -> By {
    By::Custom {
        index: SERVICE_INDEX.to_owned(),
        value: service.to_owned(),
    }
}

/// Returns the records in which the service of this name has copies.
pub(super) fn of_service(
    source: &impl Source,
    service: &str,
) -> Result<Vec<LocalVolume>, StoreError> {
    let resources = source.find::<Resource>(by_service(service))?;
    Ok(Vec::from_iter(
        resources.iter().filter_map(|it| records::read(it)),
    ))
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
    view: &ReadTx,
    service: &Service,
) -> Result<BTreeMap<u64, SlotData>, StoreError> {
    let mut slots = BTreeMap::new();
    if Replica::of_service(service, 1).is_none() || !policy(view, service)?.is_recorded() {
        return Ok(slots);
    }
    let name = &service.spec().annotations().name;
    view.each::<Resource>(by_service(name), |resource| {
        if let Some(volume) = records::read::<LocalVolume>(resource)
            && let Some(copy) = copies_of(&volume, name).first()
            && let Some(replica) = Replica::of_service(service, volume.slot)
            && replica.writes(&volume.name)
        {
            let data = SlotData::of(copy);
            let strongest = slots.entry(volume.slot).or_insert(data);
            *strongest = data.min(*strongest);
        }
    })?;
    Ok(slots)
}
