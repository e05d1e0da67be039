//! The guard against a new driver or new options for a volume, which an Engine ignores if it has
//! that volume.
//!
//! Suppose that `db` has the plain volume `data` on node a, and an operator adds the options of an
//! NFS share. The Engine of a would keep the volume that it has, so the database would run on with
//! its rows and all would seem well. But after a drain, node b would create `data` with the options,
//! and the database would start empty. Likewise, after a new address for an NFS volume, node a would go
//! on writing to the old server. So a volume keeps its [device](device_of) for as long as its name.
//!
//! No text has the value of an option, which may be a password.

use std::collections::{BTreeMap, BTreeSet};

use super::class::names::{NAME_BYTES_MAX, Scope, Source as Name};
use super::class::{Affinity, DataMount, Place, device_of};
use super::copy::home_of;
use super::decision::Home;
use super::spec::VOLUMES_PER_TASK_MAX;
use super::stored;
use crate::api::admin::{LocalVolume, VolumeCopy, VolumeDevice};
use crate::api::naming::is_directory;
use crate::api::task;
use crate::api::types::{Mount, Service, ServiceSpec, mount};
use crate::services::model::remedy::volume_removal;
use crate::storage::dir::remedy::shell_word;
use crate::storage::records::hashed_id;
use crate::storage::{Query, Source, StoreError, Tx};

/// Maximum number of a service's slots whose volume names are examined.
const SLOTS_MAX: u64 = 16;

/// Returns the reason to refuse a create or update that gives a volume another device than the Engines
/// have. `old` is the spec before an update.
pub(crate) fn obstacle(
    source: &impl Source,
    service: &Service,
    old: Option<&ServiceSpec>,
) -> Result<Option<String>, StoreError> {
    let spec = service.spec();
    if Affinity::is_waived(spec) {
        return Ok(None);
    }

    let before = old.map(named_volumes).unwrap_or_default();
    let is_recorded = || Ok::<_, StoreError>(stored::policy(source, service)?.is_recorded());
    let mut changed = named_volumes(spec);
    changed.retain(|name, new| match before.get(name) {
        Some(old) => device_of(old) != device_of(new),
        None => !device_of(new).is_empty() || !new.readonly,
    });

    for (name, new) in changed.into_iter().take(VOLUMES_PER_TASK_MAX) {
        let old = before.get(name).copied();
        if old.is_none() && device_of(new).is_empty() {
            if drops_share(source, spec, new)? {
                return Ok(Some(format!(
                    "cannot mount volume {name:.255} without its driver and options in service {}: a node \
                     that never had the volume would create an empty one; give the options again, or \
                     create the volume as you want it on each node, and run `swarmctl volume release {}`",
                    spec.annotations().name,
                    shell_word(name)
                )));
            }
            continue;
        }

        let remedy = match find_copy(source, service, new, old)? {
            Found::Same => continue,
            Found::Other(home) => format!(
                "its data is in {home}, whose Engine would ignore the change, so a task on another \
                 node would start empty; give the volume a new name and copy the data there, or scale \
                 its services to 0, run `{}` on that node, and then `swarmctl volume release --node {} {}`",
                volume_removal(
                    home.volumes
                        .iter()
                        .find(|it| !is_directory(it))
                        .map_or(name, |it| it)
                ),
                home.node_id,
                shell_word(&home.volumes.concat()),
            ),
            Found::Nothing if old.is_none() && !had_other_device(source, new)? => continue,
            // The records show each node that has a local volume, so its old device is gone.
            Found::Nothing if old.is_some_and(is_local) && is_recorded()? => continue,
            Found::Nothing => format!(
                "a node that has the volume would ignore the change, so tasks on different nodes would \
                 use different files; give the volume a new name, or remove its services, run `{}` on \
                 each node, and then `swarmctl volume release {}`",
                volume_removal(name),
                shell_word(name)
            ),
        };
        return Ok(Some(format!(
            "cannot give volume {name:.255} another driver, type, device or address in service {}: {remedy}",
            spec.annotations().name
        )));
    }
    Ok(None)
}

/// Returns true if a new writable mount without options names a share's volume. A share has no home, so
/// the task may get a node without that volume. That is not so if the service has local data there.
fn drops_share(source: &impl Source, spec: &ServiceSpec, new: &Mount) -> Result<bool, StoreError> {
    if !had_other_device(source, new)? {
        return Ok(false);
    }
    let copies = stored::copies_of(
        &stored::get(source, &new.source, 1)?,
        &spec.annotations().name,
    );
    Ok(home_of(&copies).is_none())
}

/// Returns true if a service has mounted this volume from another share or plugin. No record says which
/// nodes have created it, and they keep it after `docker stack rm`.
fn had_other_device(source: &impl Source, new: &Mount) -> Result<bool, StoreError> {
    let earlier = source.get_record::<VolumeDevice>(&new.source)?;
    Ok(earlier.is_some_and(|it| !it.is_local && it.digest != hashed_id(&device_of(new))))
}

/// Records the devices of a spec's volumes on shares and of plugins, until `volume release` forgets them.
pub(crate) fn record_devices(tx: &mut Tx, spec: &ServiceSpec) -> Result<(), StoreError> {
    for (name, mount) in named_volumes(spec).into_iter().take(VOLUMES_PER_TASK_MAX) {
        let place = DataMount::of(mount).map(|it| it.place);
        if !matches!(place, Some(Place::Shared | Place::Managed)) || name.len() > NAME_BYTES_MAX {
            continue;
        }
        let record = VolumeDevice {
            name: name.to_owned(),
            digest: hashed_id(&device_of(mount)),
            is_local: false,
        };
        if tx.get_record::<VolumeDevice>(name)?.as_ref() != Some(&record) {
            tx.put_record(&record, name)?;
        }
    }
    Ok(())
}

/// The result of the search for a node whose Engine has a volume.
enum Found {
    /// The volume has the wanted device there.
    Same,
    Other(Home),
    Nothing,
}

/// Searches the records for a volume that is mounted as `new`, and was mounted as `old` before an
/// update. Without `old`, only a home counts.
fn find_copy(
    source: &impl Source,
    service: &Service,
    new: &Mount,
    old: Option<&Mount>,
) -> Result<Found, StoreError> {
    // A volume with `o: bind` has its home under its path.
    let path = old.and_then(DataMount::of).map(|it| it.source);
    let place = path.unwrap_or(Name::Volume(&new.source));
    let slots = 0..=task::replicas(service).clamp(1, SLOTS_MAX);
    let names = slots.flat_map(|slot| Scope::of_service(service, slot).names(&[place]));

    let mut found = Found::Nothing;
    for name in names.flatten().collect::<BTreeSet<String>>() {
        let records = source.find_records(Query::<LocalVolume>::volumes_named(&name))?;
        let mut copies = records.into_iter().flat_map(|stored| stored.record.copies);
        let counts =
            |it: &VolumeCopy| !it.left_behind && (old.is_some() || !(it.is_hint || it.is_one_off));
        let Some(copy) = copies.find(counts) else {
            continue;
        };

        let device = source.get_record::<VolumeDevice>(&name)?;
        let digest = device.map_or_else(|| hashed_id(""), |it| it.digest);
        let is_same = !is_directory(&name) && digest == hashed_id(&device_of(new));
        if !is_same && !binds_as_before(source, service, new)? {
            return Ok(Found::Other(Home::new(&name, &copy.into())));
        }
        found = Found::Same;
    }
    Ok(found)
}

fn is_local(mount: &Mount) -> bool {
    DataMount::of(mount).is_some_and(|it| it.place == Place::Local)
}

/// Returns a mount of each named volume. Of several, that is one with a device.
fn named_volumes(spec: &ServiceSpec) -> BTreeMap<&str, &Mount> {
    let mut mounts = Vec::from_iter(&spec.task().container().mounts);
    mounts.retain(|it| it.r#type() == mount::Type::Volume && !it.source.is_empty());
    mounts.sort_by_cached_key(|mount| device_of(mount));
    mounts
        .into_iter()
        .map(|it| (it.source.as_str(), it))
        .collect()
}

/// Records the devices of a removed service's volumes, and the homes of those with `o: bind` under their
/// names too. The Engine keeps such a volume, and no spec says any longer which directory it stands for.
pub(crate) fn record_removal(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    record_devices(tx, service.spec())?;
    let owner = &service.spec().annotations().name;
    for mount in named_volumes(service.spec())
        .into_values()
        .take(VOLUMES_PER_TASK_MAX)
    {
        let Some([name, path]) = name_and_path(service, mount) else {
            continue;
        };
        let mut copies = stored::copies_of(&stored::get(&*tx, &path, 1)?, owner);
        copies.truncate(1);
        if home_of(&copies).is_some() {
            let mut volume = stored::get(&*tx, &name, 1)?;
            stored::set_copies(&mut volume, owner, copies);
            stored::trim_removed(&*tx, &mut volume)?;
            stored::put(tx, &volume)?;
        }
    }
    Ok(())
}

/// Returns true if a volume with `o: bind` has the same home under its name and under its path, as
/// when a removed stack is deployed again unchanged.
fn binds_as_before(
    source: &impl Source,
    service: &Service,
    mount: &Mount,
) -> Result<bool, StoreError> {
    let Some([name, path]) = name_and_path(service, mount) else {
        return Ok(false);
    };
    let named = stored::get(source, &name, 1)?.copies;
    let bound = stored::get(source, &path, 1)?.copies;
    let is_alias = |copy: &VolumeCopy| {
        bound
            .iter()
            .any(|it| (&it.service, &it.node_id) == (&copy.service, &copy.node_id))
    };
    Ok(!named.is_empty() && named.iter().all(is_alias))
}

/// Returns the name and the path of the first replica's volume with `o: bind`.
fn name_and_path(service: &Service, mount: &Mount) -> Option<[String; 2]> {
    let data = DataMount::of(mount)?;
    let names = Scope::of_service(service, 1).names(&[data.bound_as()?, data.source]);
    let names = Vec::from_iter(names.into_iter().flatten());
    names.try_into().ok()
}
