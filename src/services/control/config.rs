//! Config RPCs. Unlike secrets, configs are returned with their data.

use std::sync::Arc;

use tonic::{Request, Response};

use super::error::{ControlError, ControlResult};
use super::list::filter::{NameFilters, labels_match};
use super::list::{Emit, Scan};
use super::lookup::services_using;
use super::secret::{check_immutable, reject_in_use};
use super::{ControlService, create_named, fetch_for_update, present, required, set_version};
use crate::api::types::*;
use crate::api::{ids, validate};
use crate::storage::{By, ReadTx, Tx};

/// Exclusive upper bound on the size of a config's data.
const CONFIG_BYTES_LIMIT: usize = 1000 * 1024;

impl ControlService {
    pub(super) async fn create_config(
        &self,
        request: CreateConfigRequest,
    ) -> ControlResult<Response<CreateConfigResponse>> {
        let spec = present(request.spec)?;
        check_spec(&spec)?;

        let config = Config {
            id: ids::new_id(),
            spec: Some(spec),
            ..Default::default()
        };
        let config = self.update(|tx| create_named(tx, config)).await?;
        let config = Some(Arc::unwrap_or_clone(config));
        Ok(Response::new(CreateConfigResponse { config }))
    }

    pub(super) async fn get_config(
        &self,
        request: GetConfigRequest,
    ) -> ControlResult<Response<GetConfigResponse>> {
        let respond = |config| GetConfigResponse { config };
        self.read_object(&request.config_id, respond).await
    }

    pub(super) async fn update_config(
        &self,
        request: UpdateConfigRequest,
    ) -> ControlResult<Response<UpdateConfigResponse>> {
        required(&request.config_id)?;
        let version = present(request.config_version)?;
        let spec = present(request.spec)?;

        let update = move |tx: &mut Tx| -> ControlResult<Arc<Config>> {
            let mut config = fetch_for_update::<Config>(tx, &request.config_id)?;
            let stored = config.spec.get_or_insert_default();
            let same_name = stored.annotations().name == spec.annotations().name;
            let same_data = spec.data.is_empty() || stored.data == spec.data;
            check_immutable("config", same_name, same_data)?;
            stored.annotations.get_or_insert_default().labels =
                spec.annotations.unwrap_or_default().labels;
            set_version(&mut config, version);
            Ok(tx.update(config)?)
        };
        let config = self.update(update).await?;
        let config = Some(Arc::unwrap_or_clone(config));
        Ok(Response::new(UpdateConfigResponse { config }))
    }

    pub(super) async fn remove_config(
        &self,
        request: RemoveConfigRequest,
    ) -> ControlResult<Response<RemoveConfigResponse>> {
        let check_unused = |tx: &mut Tx, config: &Config| {
            let services = services_using(tx, By::ReferencedConfig, &config.id)?;
            reject_in_use("config", &config.spec().annotations().name, &services)
        };
        self.remove_object(request.config_id, check_unused).await?;
        Ok(Response::new(RemoveConfigResponse {}))
    }
}

impl Scan for ListConfigsRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Config>,
    ) -> ControlResult<()> {
        let omit_data = request.metadata().contains_key(super::METADATA_OMIT_DATA);
        let filters = request.into_inner().filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        tx.try_each(names.union(), |config: Arc<Config>| {
            if labels_match(&filters.labels, &config.spec().annotations().labels) {
                let mut config = Arc::unwrap_or_clone(config);
                if omit_data {
                    config.spec.get_or_insert_default().data = Vec::new();
                }
                emit(config)?;
            }
            Ok(())
        })
    }
}

fn check_spec(spec: &ConfigSpec) -> ControlResult<()> {
    validate::secret_name(&spec.annotations().name)?;
    if spec.data.is_empty() || spec.data.len() >= CONFIG_BYTES_LIMIT {
        return Err(ControlError::InvalidArgument(format!(
            "config data must be larger than 0 and less than {CONFIG_BYTES_LIMIT} bytes"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_size_limits() {
        for (bytes, valid) in [(0, false), (1, true), (1_023_999, true), (1_024_000, false)] {
            let spec = ConfigSpec {
                annotations: Some(Annotations {
                    name: "name".into(),
                    ..Default::default()
                }),
                data: vec![0; bytes],
                ..Default::default()
            };
            assert_eq!(check_spec(&spec).is_ok(), valid, "{bytes}");
        }
    }
}
