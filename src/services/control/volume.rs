//! Read-only volume RPCs. CSI volumes cannot be created or changed.

use std::sync::Arc;

use tonic::Response;

use super::list::filter::{NameFilters, Values, first_or_all, labels_match};
use super::{ControlResult, ControlService, fetch, required};
use crate::api::types::*;
use crate::storage::By;

impl ControlService {
    pub(super) async fn get_volume(
        &self,
        request: GetVolumeRequest,
    ) -> ControlResult<Response<GetVolumeResponse>> {
        let id = required(&request.volume_id)?;
        self.read(|tx| {
            let volume = Some(fetch::<Volume>(tx, "volume", id)?);
            Ok(GetVolumeResponse { volume })
        })
        .await
    }

    pub(super) async fn list_volumes(
        &self,
        request: ListVolumesRequest,
    ) -> ControlResult<Response<ListVolumesResponse>> {
        let has_filters = request.filters.is_some();
        let filters = request.filters.unwrap_or_default();
        let mut found = self.collector();
        self.list(move |tx| {
            let names =
                NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
            let (groups, drivers) = (
                Values::new(&filters.groups)?,
                Values::new(&filters.drivers)?,
            );
            let [by_name, by_name_prefix, by_id_prefix] = names.selectors();
            let by_group = groups.selector(By::VolumeGroup);
            let by_driver = drivers.selector(By::Driver);
            let by = first_or_all([by_name, by_id_prefix, by_group, by_driver, by_name_prefix]);
            for volume in tx.find::<Volume>(by)? {
                let spec = volume.spec.clone().unwrap_or_default();
                let annotations = spec.annotations.unwrap_or_default();
                let driver = spec.driver.as_ref();
                let matches = names.all_match(&volume.id, &annotations.name)
                    && groups.matches(&spec.group)
                    && driver.is_some_and(|driver| drivers.matches(&driver.name))
                    && labels_match(&filters.labels, Some(&annotations.labels));
                // A volume without a driver is listed only if `filters` is absent, not just empty.
                if !has_filters || matches {
                    found.push(Arc::unwrap_or_clone(volume))?;
                }
            }
            Ok(ListVolumesResponse {
                volumes: found.objects,
            })
        })
        .await
    }
}
