//! Secret RPCs. They never return secret data. The dispatcher delivers it to the nodes whose tasks
//! need it.

use std::sync::Arc;

use tonic::{Request, Response};

use super::error::{ControlError, ControlResult};
use super::list::filter::NameFilters;
use super::list::{Emit, Scan, stacks};
use super::validate::{labels, variables};
use super::{ControlService, METADATA_ROTATE, create_named, present, required, versions};
use crate::api::types::*;
use crate::api::{ids, validate};
use crate::services::plugins::PluginType;
use crate::services::rpc::secret_driver::SECRET_BYTES_LIMIT;
use crate::storage::{By, ReadTx, Tx};

impl ControlService {
    pub(super) async fn create_secret(
        &self,
        request: CreateSecretRequest,
    ) -> ControlResult<Response<CreateSecretResponse>> {
        let spec = self.admit(request.spec).await?;
        check_spec(&spec)?;
        if let Some(driver) = &spec.driver {
            let kind = PluginType::SecretProvider;
            let socket = self.plugins.resolve(&driver.name, kind).await;
            socket.map_err(|error| ControlError::InvalidArgument(error.to_string()))?;
        }

        let secret = Secret {
            id: ids::new_id(),
            spec: Some(spec),
            ..Default::default()
        };
        let secret = self.update(|tx| create_named(tx, secret)).await?;
        let secret = Some(without_data(&secret));
        Ok(Response::new(CreateSecretResponse { secret }))
    }

    pub(super) async fn get_secret(
        &self,
        request: GetSecretRequest,
    ) -> ControlResult<Response<GetSecretResponse>> {
        let id = required(&request.secret_id)?;
        self.read(|tx| {
            let secret = versions::fetch::<Secret>(tx, id)?;
            let secret = Some(without_data(&secret));
            Ok(GetSecretResponse { secret })
        })
        .await
    }

    pub(super) async fn update_secret(
        &self,
        request: Request<UpdateSecretRequest>,
    ) -> ControlResult<Response<UpdateSecretResponse>> {
        let is_rotation = request.metadata().contains_key(METADATA_ROTATE);
        let request = request.into_inner();
        required(&request.secret_id)?;
        let version = present(request.secret_version)?;
        let requested = Secret {
            id: request.secret_id,
            spec: Some(SecretSpec {
                driver: None,
                ..self.admit(request.spec).await?
            }),
            ..Default::default()
        };

        // Check the secret's users only for its owner, since that error names them. Any other
        // client is refused later, when the transaction is authorized.
        let scope = self.actor.scope.as_ref();
        let is_owner = scope.is_none_or(|scope| scope.owns(requested.spec().annotations()));
        let update = move |tx: &mut Tx| -> ControlResult<Arc<Secret>> {
            let old_id = requested.id.clone();
            let secret = versions::update(tx, requested, version, is_rotation)?;
            if is_owner && secret.id != old_id {
                let old =
                    versions::old_versions::<Secret>(&*tx, &secret.spec().annotations().name)?;
                variables::check_rotation(tx, &old, &secret)?;
            }
            Ok(secret)
        };

        let secret = self.update(update).await?;
        let secret = Some(without_data(&secret));
        Ok(Response::new(UpdateSecretResponse { secret }))
    }

    pub(super) async fn remove_secret(
        &self,
        request: RemoveSecretRequest,
    ) -> ControlResult<Response<RemoveSecretResponse>> {
        required(&request.secret_id)?;
        let remove = move |tx: &mut Tx| {
            let secret = versions::fetch::<Secret>(&*tx, &request.secret_id)?;
            reject_used_by_volume(tx, &secret)?;
            versions::remove(tx, secret)
        };
        self.update(remove).await?;
        Ok(Response::new(RemoveSecretResponse {}))
    }
}

versions::versioned!(Secret, By::ReferencedSecret, check_spec);

impl Scan for ListSecretsRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Secret>,
    ) -> ControlResult<()> {
        let filters = request.into_inner().filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        let by = stacks::narrow::<Secret>(tx, names.union(), &filters.labels)?;
        tx.try_each(by, |secret: Arc<Secret>| {
            let matches = versions::is_listed(&filters.labels, &secret.spec().annotations().labels);
            if matches && !secret.internal {
                emit(without_data(&secret))?;
            }
            Ok(())
        })
    }
}

/// Fails if a volume lists the secret or one of its old versions.
fn reject_used_by_volume(tx: &Tx, secret: &Secret) -> ControlResult<()> {
    let name = &secret.spec().annotations().name;
    let old = versions::old_versions::<Secret>(tx, name)?;
    let is_version = |id: &String| *id == secret.id || old.iter().any(|old| old.id == *id);
    for volume in tx.find::<Volume>(By::All)? {
        let spec = volume.spec();
        if spec.secrets.iter().any(|listed| is_version(&listed.secret)) {
            return Err(ControlError::InvalidArgument(format!(
                "secret '{name}' is in use by the following volume: {}",
                spec.annotations().name
            )));
        }
    }
    Ok(())
}

fn check_spec(spec: &SecretSpec) -> ControlResult<()> {
    validate::secret_name(&spec.annotations().name)?;
    labels::check_data(spec.annotations())?;
    if let Some(driver) = &spec.driver {
        if driver.name.is_empty() {
            return Err(ControlError::invalid("secret driver must have a name"));
        }
        return Ok(());
    }
    if spec.data.is_empty() || spec.data.len() >= SECRET_BYTES_LIMIT {
        return Err(ControlError::InvalidArgument(format!(
            "secret data must be larger than 0 and less than {SECRET_BYTES_LIMIT} bytes"
        )));
    }
    Ok(())
}

pub(crate) fn without_data(secret: &Secret) -> Secret {
    let spec = secret.spec.as_ref().map(|spec| SecretSpec {
        annotations: spec.annotations.clone(),
        data: Vec::new(),
        templating: spec.templating.clone(),
        driver: spec.driver.clone(),
    });
    Secret {
        id: secret.id.clone(),
        meta: secret.meta,
        spec,
        internal: secret.internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spec_needs_a_named_driver_or_data_below_500_kib() {
        let spec = |bytes: usize, driver: Option<&str>| SecretSpec {
            annotations: Some(Annotations {
                name: "name".into(),
                ..Default::default()
            }),
            data: vec![0; bytes],
            driver: driver.map(|name| Driver {
                name: name.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        for (spec, valid) in [
            (spec(0, None), false),
            (spec(1, None), true),
            (spec(511_999, None), true),
            (spec(512_000, None), false),
            (spec(0, Some("")), false),
            (spec(7, Some("")), false),
            (spec(0, Some("vault")), true),
        ] {
            assert_eq!(check_spec(&spec).is_ok(), valid);
        }
    }
}
