//! Read-only volume RPCs. CSI volumes cannot be created or changed.

use std::sync::Arc;

use tonic::{Request, Response};

use super::list::filter::{NameFilters, Values, first_or_all, labels_match};
use super::list::{Emit, Scan};
use super::{ControlResult, ControlService};
use crate::api::types::*;
use crate::storage::{By, ReadTx};

impl ControlService {
    pub(super) async fn get_volume(
        &self,
        request: GetVolumeRequest,
    ) -> ControlResult<Response<GetVolumeResponse>> {
        let respond = |volume| GetVolumeResponse { volume };
        self.read_object(&request.volume_id, respond).await
    }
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
