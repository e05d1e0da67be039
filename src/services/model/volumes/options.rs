//! The guard against a new driver or new options for a volume, which an Engine ignores if it has
//! that volume.
//!
//! Suppose that `db` has the plain volume `data` on node a, and an operator adds the options of an
//! NFS share. The Engine of a would keep the volume that it has, so the database would run on with
//! its rows and all would seem well. But after a drain, node b would create `data` with the options,
//! and the database would start empty. So the change is refused while the volume has a home.
//!
//! No text has the value of an option, which may be a password.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::copy::home_of;
use super::decision::Home;
use super::directories::host_path;
use super::spec::{self, configured_mounts, expand, is_local_volume, named_volumes};
use super::stored;
use crate::api::admin::{LocalVolume, VolumeCopy};
use crate::api::task;
use crate::api::types::{Mount, Service, ServiceSpec, TaskSpec};
use crate::storage::dir::remedy::shell_word;
use crate::storage::{Query, Source, StoreError, Tx};

/// Maximum number of a service's slots whose volume names are examined.
const SLOTS_MAX: u64 = 16;

/// The name of a volume's driver, and the options for that driver.
type Settings<'a> = (&'a str, &'a BTreeMap<String, String>);

/// Returns the reason to refuse a create or update that gives a volume with a home another driver or
/// other options. `old` is the spec before an update.
pub(crate) fn obstacle(
    source: &impl Source,
    service: &Service,
    old: Option<&ServiceSpec>,
) -> Result<Option<String>, StoreError> {
    let spec = service.spec();
    let old_task = old.map(ServiceSpec::task);
    let before = old_task.map(settings_by_name).unwrap_or_default();
    let after = settings_by_name(spec.task());

    // A plain volume has its home under its name.
    let mut changed = Vec::new();
    for mount in configured_mounts(spec.task()) {
        let name = mount.source.as_str();
        if before.get(name) != after.get(name) && !binds_as_before(source, service, mount)? {
            changed.push((name, spec::Source::Volume(name)));
        }
    }

    // A volume with `o: bind` has it under its path, which the Engine would go on using.
    for mount in old_task.map(configured_mounts).unwrap_or_default() {
        let name = mount.source.as_str();
        let mut kept = named_volumes(spec.task()).filter(|new| new.source == name);
        if let Some(path) = host_path(mount)
            && kept.any(|new| host_path(new).map(Path::new) != Some(Path::new(path)))
        {
            changed.push((name, spec::Source::Directory(path)));
        }
    }

    for (name, place) in changed {
        let slots = 0..=task::replicas(service).clamp(1, SLOTS_MAX);
        let expanded =
            slots.flat_map(|slot| expand(&[place], &service.id, spec.annotations(), slot));
        for recorded in expanded.flatten().collect::<BTreeSet<String>>() {
            if let Some(home) = find_home(source, &recorded)? {
                return Ok(Some(format!(
                    "cannot give volume {name:.255} another driver or other options in service {}: \
                     its data is in {home}, whose Engine would ignore the change, so a task on \
                     another node would start empty; give the volume a new name and copy the data \
                     there, or stop its services, remove the volume on that node, and run `swarmctl \
                     volume release --node {} {}`",
                    spec.annotations().name,
                    home.node_id,
                    shell_word(&recorded)
                )));
            }
        }
    }
    Ok(None)
}

/// Records the homes of a removed service's volumes with `o: bind` under their names too. The Engine
/// keeps such a volume, and no spec says any longer which directory it stands for.
pub(crate) fn record_removal(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    let owner = &service.spec().annotations().name;
    for mount in configured_mounts(service.spec().task()) {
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
    let places = [
        spec::Source::Volume(&mount.source),
        spec::Source::Directory(host_path(mount)?),
    ];
    let names = expand(&places, &service.id, service.spec().annotations(), 1);
    Vec::from_iter(names.into_iter().flatten()).try_into().ok()
}

/// Warns if an update changes the driver or the options of a volume that has no home, such as the
/// address of an NFS server. The managers cannot tell which nodes have that volume.
pub(crate) fn describe_change(spec: &ServiceSpec, old: &ServiceSpec) -> Option<String> {
    let before = settings_by_name(old.task());
    let mut changed = settings_by_name(spec.task());
    changed.retain(|name, settings| before.get(name).is_some_and(|old| old != settings));
    if changed.is_empty() {
        return None;
    }

    Some(format!(
        "service {} changes the driver or the options of volume {}, but a node that has the volume \
         keeps it and ignores the change, so a task on another node may not find the data; to \
         apply the change, give the volume a new name and copy the data there",
        spec.annotations().name,
        Vec::from_iter(changed.into_keys()).join(", ")
    ))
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

/// Returns a node on which a stateful service has data that is recorded under `name`.
fn find_home(source: &impl Source, name: &str) -> Result<Option<Home>, StoreError> {
    let records = source.find_records(Query::<LocalVolume>::volumes_named(name))?;
    let mut copies = records.into_iter().flat_map(|stored| stored.record.copies);
    let home = copies.find(|copy| !copy.is_hint && !copy.left_behind && !copy.is_one_off);
    Ok(home.map(|copy| Home::new(name, &copy.into())))
}
