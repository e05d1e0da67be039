//! The host directories that are on network storage, and so give a task no home.
//!
//! In most small swarms, a share that a manager has mounted is on every node. A replica that binds
//! `/mnt/nfs/wiki` should then fail over as it does with Docker.
//!
//! The leader looks at its own mount table when a client sends a spec, and when its term begins, as
//! after an upgrade or a migration. It stores what it finds, and neither answer is taken back. A
//! directory stays shared under a leader that has yet to mount the share. And a directory that has
//! a home stays local, since the data is on that node whatever is mounted there later.

use std::collections::BTreeSet;
use std::path::Path;

use super::class::names::Source;
use super::class::{DataUse, Place};
use super::copy::home_of;
use super::spec::{VOLUMES_PER_TASK_MAX, tracked_mounts};
use super::stored;
use crate::api::admin::SharedDirectories;
use crate::api::types::{Service, ServiceSpec};
use crate::runtime::blocking;
use crate::storage::external::network;
use crate::storage::{By, Source as _, Store, StoreError, Tx};

/// Maximum number of paths that are recorded for a service. The oldest are dropped first.
const PATHS_MAX: usize = 4 * VOLUMES_PER_TASK_MAX;

const SERVICES_PER_TRANSACTION: usize = 16;

/// A function that returns those of the paths which this host has on network storage. It blocks.
pub type Probe = fn(Vec<String>) -> Vec<String>;

/// The probe that reads this host's mount table, and waits briefly for an idle automounter.
pub const THIS_HOST: Probe = network::select_paths;

/// Returns the directories of a spec that this host has on network storage.
pub async fn find(spec: &ServiceSpec, probe: Probe) -> Vec<String> {
    let paths = fixed_paths(spec);
    if paths.is_empty() {
        return paths;
    }
    blocking(move || probe(paths)).await
}

/// Returns the directories of a spec. For a template such as `/mnt/nfs/db{{.Task.Slot}}`, that is
/// the directory which holds them all.
fn fixed_paths(spec: &ServiceSpec) -> Vec<String> {
    let fixed_path = |source: Source<'_>| {
        let Source::Directory(path) = source else {
            return None;
        };
        match path.split_once("{{") {
            Some((start, _)) => source.name(start.rsplit_once('/')?.0.to_owned()),
            None => source.name(path.to_owned()),
        }
    };
    let mounts = tracked_mounts(&DataUse::of(spec).mounts).into_iter();
    let local = mounts.filter(|it| it.place == Place::Local);
    local.filter_map(|it| fixed_path(it.source)).collect()
}

/// Records that the directories which [`find`] has returned for a service are shared, except those
/// in which the service has a home.
pub(crate) fn record(tx: &mut Tx, service: &str, found: &[String]) -> Result<(), StoreError> {
    if found.is_empty() {
        return Ok(());
    }

    let mut with_homes = stored::of_service(&*tx, service)?;
    with_homes.retain(|volume| home_of(&stored::copies_of(volume, service)).is_some());

    let old = tx.record_or_default::<SharedDirectories>(service)?.paths;
    let mut paths = old.clone();
    for path in found {
        let mut homes = with_homes.iter();
        let is_local = homes.any(|volume| Path::new(&volume.name).starts_with(path));
        if !is_local && !paths.contains(path) {
            paths.push(path.clone());
        }
    }
    if paths == old {
        return Ok(());
    }

    paths.drain(..paths.len().saturating_sub(PATHS_MAX));
    let record = SharedDirectories {
        service: service.to_owned(),
        paths,
    };
    tx.put_record(&record, service)
}

/// Records the shared directories of all services. A leader does that before its scheduler gives
/// homes to the tasks that Docker or an earlier version has started.
pub(crate) async fn record_all(store: &Store, probe: Probe) -> Result<(), StoreError> {
    let reader = store.clone();
    let search = move || -> Result<Vec<(String, Vec<String>)>, StoreError> {
        let mut found = Vec::new();
        reader.view(|view| {
            view.each::<Service>(By::All, |service| {
                let specs = service.spec.iter().chain(&service.previous_spec);
                let paths: Vec<String> = specs.flat_map(fixed_paths).collect();
                if !paths.is_empty() {
                    found.push((service.spec().annotations().name.clone(), paths));
                }
            })
        })?;

        // Ask for all paths at once, since each call reads the mount table.
        let all = found.iter().flat_map(|(_, paths)| paths.clone());
        let shared = BTreeSet::from_iter(probe(all.collect()));
        for (_, paths) in &mut found {
            paths.retain(|path| shared.contains(path));
        }
        found.retain(|(_, paths)| !paths.is_empty());
        Ok(found)
    };

    for chunk in blocking(search).await?.chunks(SERVICES_PER_TRANSACTION) {
        let record_chunk = |tx: &mut Tx| {
            let mut services = chunk.iter();
            services.try_for_each(|(service, paths)| record(tx, service, paths))
        };
        store.update(record_chunk).await?;
    }
    Ok(())
}
