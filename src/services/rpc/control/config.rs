//! Config RPCs. Unlike secrets, configs are returned with their data.

use std::sync::Arc;

use tonic::{Request, Response};

use super::error::{ControlError, ControlResult};
use super::list::filter::NameFilters;
use super::list::{Emit, Scan, stacks};
use super::validate::labels;
use super::{ControlService, METADATA_ROTATE, create_named, present, required, versions};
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
        let spec = self.admit(request.spec).await?;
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
        let id = required(&request.config_id)?;
        self.read(|tx| {
            let config = Some(Arc::unwrap_or_clone(versions::fetch::<Config>(tx, id)?));
            Ok(GetConfigResponse { config })
        })
        .await
    }

    pub(super) async fn update_config(
        &self,
        request: Request<UpdateConfigRequest>,
    ) -> ControlResult<Response<UpdateConfigResponse>> {
        let is_rotation = request.metadata().contains_key(METADATA_ROTATE);
        let request = request.into_inner();
        required(&request.config_id)?;
        let version = present(request.config_version)?;
        let requested = Config {
            id: request.config_id,
            spec: Some(self.admit(request.spec).await?),
            ..Default::default()
        };

        let config = self
            .update(move |tx: &mut Tx| versions::update(tx, requested, version, is_rotation))
            .await?;
        let config = Some(Arc::unwrap_or_clone(config));
        Ok(Response::new(UpdateConfigResponse { config }))
    }

    pub(super) async fn remove_config(
        &self,
        request: RemoveConfigRequest,
    ) -> ControlResult<Response<RemoveConfigResponse>> {
        required(&request.config_id)?;
        let remove = move |tx: &mut Tx| -> ControlResult<()> {
            let config = versions::fetch::<Config>(&*tx, &request.config_id)?;
            versions::remove(tx, config)
        };
        self.update(remove).await?;
        Ok(Response::new(RemoveConfigResponse {}))
    }
}

versions::versioned!(Config, By::ReferencedConfig, check_spec);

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

        let by = stacks::narrow::<Config>(tx, names.union(), &filters.labels)?;
        tx.try_each(by, |config: Arc<Config>| {
            if versions::is_listed(&filters.labels, &config.spec().annotations().labels) {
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
    labels::check_data(spec.annotations())?;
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
