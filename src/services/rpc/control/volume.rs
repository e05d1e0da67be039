//! The RPCs for cluster volumes. They only store the intent; [`crate::services::controllers::csi`] calls the
//! plugin, which need not be installed yet.

use std::sync::Arc;

use tonic::{Request, Response};

use super::list::filter::{NameFilters, Values, first_or_all, labels_match};
use super::list::{Emit, Scan};
use super::validate::volume::{check_spec, check_update};
use super::{
    ControlError, ControlResult, ControlService, create_named, fetch, required, set_version,
    versions,
};
use crate::api::ids;
use crate::api::types::*;
use crate::services::model::csi::{owners, state, stored};
use crate::storage::{By, ReadTx, Tx};

impl ControlService {
    pub(super) async fn create_volume(
        &self,
        request: CreateVolumeRequest,
    ) -> ControlResult<Response<CreateVolumeResponse>> {
        let mut spec = field(request.spec, "spec")?;
        check_spec(&spec)?;

        let create = move |tx: &mut Tx| {
            resolve_secrets(tx, &mut spec.secrets)?;
            let volume = Volume {
                id: ids::new_id(),
                spec: Some(spec),
                ..Default::default()
            };
            create_named(tx, volume)
        };
        let volume = Some(Arc::unwrap_or_clone(self.update(create).await?));
        Ok(Response::new(CreateVolumeResponse { volume }))
    }

    pub(super) async fn update_volume(
        &self,
        request: UpdateVolumeRequest,
    ) -> ControlResult<Response<UpdateVolumeResponse>> {
        let id = Some(request.volume_id).filter(|id| !id.is_empty());
        let id = field(id, "VolumeID")?;
        let spec = field(request.spec, "Spec")?;
        let version = field(request.volume_version, "VolumeVersion")?;

        let update = move |tx: &mut Tx| {
            let mut volume: Volume = fetch(tx, &id)?;
            check_update(volume.spec(), &spec)?;
            set_version(&mut volume, version);
            let stored = volume.spec.get_or_insert_default();
            stored.availability = spec.availability;
            stored.annotations.get_or_insert_default().labels = spec.annotations().labels.clone();
            Ok(tx.update(volume)?)
        };
        let volume = Some(Arc::unwrap_or_clone(self.update(update).await?));
        Ok(Response::new(UpdateVolumeResponse { volume }))
    }

    pub(super) async fn remove_volume(
        &self,
        request: RemoveVolumeRequest,
    ) -> ControlResult<Response<RemoveVolumeResponse>> {
        required(&request.volume_id)?;
        let remove = move |tx: &mut Tx| {
            let mut volume: Volume = fetch(tx, &request.volume_id)?;
            if request.force {
                return Ok(state::delete(tx, &volume.id)?);
            }

            check_unmounted(tx, &volume)?;
            if !volume.publish_status.is_empty() || !state::holders(&*tx, &volume)?.is_empty() {
                return Err(ControlError::precondition("volume is still in use"));
            }

            if !volume.pending_delete {
                volume.pending_delete = true;
                tx.update(volume)?;
            }
            Ok(())
        };
        self.update(remove).await?;
        Ok(Response::new(RemoveVolumeResponse {}))
    }

    pub(super) async fn get_volume(
        &self,
        request: GetVolumeRequest,
    ) -> ControlResult<Response<GetVolumeResponse>> {
        let respond = |volume| GetVolumeResponse { volume };
        self.read_object(&request.volume_id, respond).await
    }
}

/// Returns a field of a request, or SwarmKit's error if it is missing.
fn field<T>(value: Option<T>, name: &str) -> ControlResult<T> {
    value.ok_or_else(|| ControlError::invalid(format!("{name} must not be empty")))
}

/// Fails if the volume may have a disk that a service mounts, even one without tasks. A create
/// whose outcome is unknown counts, since it may adopt an existing disk of that name.
fn check_unmounted(tx: &Tx, volume: &Volume) -> ControlResult<()> {
    let record = stored::get(tx, &volume.id)?;
    let may_have_disk = state::is_created(volume) || record.may_exist;
    if !may_have_disk || volume.pending_delete {
        return Ok(());
    }

    for service in tx.find::<Service>(By::All)? {
        if !owners::tied_claims(&service, volume, &record.owner).is_empty() {
            let name = &service.spec().annotations().name;
            return Err(ControlError::precondition(format!(
                "volume is still in use by service {name}; to delete its data, first remove that \
                 mount or run `docker service rm {name}`"
            )));
        }
    }
    Ok(())
}

/// Replaces the names of secrets with their IDs.
fn resolve_secrets(tx: &Tx, secrets: &mut [VolumeSecret]) -> ControlResult<()> {
    let mut missing = Vec::new();
    for VolumeSecret { secret: given, .. } in secrets {
        let id = match tx.find::<Secret>(By::Name(given.clone()))?.pop() {
            Some(named) if !tx.exists::<Secret>(given)? => named.id.clone(),
            _ => given.clone(),
        };
        match versions::fetch::<Secret>(tx, &id) {
            Ok(secret) if secret.spec().driver.is_some() => {
                return Err(ControlError::invalid(format!(
                    "cannot give secret {given} to a volume: its plugin serves only tasks; use a \
                     secret without a driver"
                )));
            }
            Ok(secret) if !secret.internal => *given = id,
            Ok(_) | Err(ControlError::NotFound { .. }) => missing.push(given.clone()),
            Err(error) => return Err(error),
        }
    }

    if missing.is_empty() {
        return Ok(());
    }
    let plural = if missing.len() == 1 { "" } else { "s" };
    Err(ControlError::invalid(format!(
        "secret{plural} not found: {}",
        missing.join(", ")
    )))
}

impl Scan for ListVolumesRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Volume>,
    ) -> ControlResult<()> {
        let has_filters = request.get_ref().filters.is_some();
        let filters = request.into_inner().filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        let groups = Values::new(&filters.groups)?;
        let drivers = Values::new(&filters.drivers)?;

        // Narrow the scan with the first index that has a filter. All filters are applied below.
        let [by_name, by_name_prefix, by_id_prefix] = names.selectors();
        let by_group = groups.selector(By::VolumeGroup);
        let by_driver = drivers.selector(By::Driver);
        let by = first_or_all([by_name, by_id_prefix, by_group, by_driver, by_name_prefix]);

        for volume in tx.find::<Volume>(by)? {
            let spec = volume.spec();
            let is_match = names.all_match(&volume.id, &spec.annotations().name)
                && groups.matches(&spec.group)
                && spec.driver.is_some()
                && drivers.matches(&spec.driver().name)
                && labels_match(&filters.labels, &spec.annotations().labels);
            // A volume without a driver never matches, even if all filters are empty. It is listed
            // only if the request has no `filters` message at all.
            if !has_filters || is_match {
                emit(Arc::unwrap_or_clone(volume))?;
            }
        }
        Ok(())
    }
}
