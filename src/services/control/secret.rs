//! Secret RPCs. They never return secret data. The dispatcher delivers it to the nodes whose tasks
//! need it.

use std::sync::Arc;

use subtle::ConstantTimeEq;
use tonic::{Request, Response};
use zeroize::Zeroize;

use super::error::{ControlError, ControlResult};
use super::list::filter::{NameFilters, labels_match};
use super::list::{Emit, Scan};
use super::lookup::services_using;
use super::{ControlService, create_named, fetch_for_update, present, required, set_version};
use crate::api::types::*;
use crate::api::{ids, validate};
use crate::services::secret_driver::{SECRET_BYTES_LIMIT, SecretDrivers};
use crate::storage::{By, ReadTx, Tx};

impl ControlService {
    pub(super) async fn create_secret(
        &self,
        request: CreateSecretRequest,
    ) -> ControlResult<Response<CreateSecretResponse>> {
        let spec = present(request.spec)?;
        check_spec(&spec)?;
        if let Some(driver) = &spec.driver
            && let Err(error) = SecretDrivers::default().resolve(&driver.name)
        {
            return Err(ControlError::InvalidArgument(error.to_string()));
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
            let secret = tx.get::<Secret>(id)?;
            let secret = secret.ok_or_else(|| ControlError::not_found("secret", id))?;
            let secret = Some(without_data(&secret));
            Ok(GetSecretResponse { secret })
        })
        .await
    }

    pub(super) async fn update_secret(
        &self,
        request: UpdateSecretRequest,
    ) -> ControlResult<Response<UpdateSecretResponse>> {
        required(&request.secret_id)?;
        let version = present(request.secret_version)?;
        let mut spec = present(request.spec)?;

        let update = move |tx: &mut Tx| -> ControlResult<Arc<Secret>> {
            let mut secret = fetch_for_update::<Secret>(tx, &request.secret_id)?;
            let stored = secret.spec.get_or_insert_default();
            let same_name = stored.annotations().name == spec.annotations().name;
            // Clients cannot read the data, so an empty value means that it is unchanged.
            let same_data = spec.data.is_empty() || bool::from(stored.data.ct_eq(&spec.data));
            spec.data.zeroize();
            check_immutable("secret", same_name, same_data)?;
            stored.annotations.get_or_insert_default().labels =
                spec.annotations.unwrap_or_default().labels;
            set_version(&mut secret, version);
            Ok(tx.update(secret)?)
        };
        let secret = self.update(update).await?;
        let secret = Some(without_data(&secret));
        Ok(Response::new(UpdateSecretResponse { secret }))
    }

    pub(super) async fn remove_secret(
        &self,
        request: RemoveSecretRequest,
    ) -> ControlResult<Response<RemoveSecretResponse>> {
        let check_unused = |tx: &mut Tx, secret: &Secret| {
            let name = &secret.spec().annotations().name;
            let services = services_using(tx, By::ReferencedSecret, &secret.id)?;
            reject_in_use("secret", name, &services)?;
            reject_used_by_volume(tx, &secret.id, name)
        };
        self.remove_object(request.secret_id, check_unused).await?;
        Ok(Response::new(RemoveSecretResponse {}))
    }
}

impl Scan for ListSecretsRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Secret>,
    ) -> ControlResult<()> {
        let filters = request.into_inner().filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        tx.try_each(names.union(), |secret: Arc<Secret>| {
            let matches = labels_match(&filters.labels, &secret.spec().annotations().labels);
            if matches && !secret.internal {
                emit(without_data(&secret))?;
            }
            Ok(())
        })
    }
}

/// Rejects an update that changes the name or data of a secret or config.
pub(super) fn check_immutable(kind: &str, same_name: bool, same_data: bool) -> ControlResult<()> {
    let detail = match (same_name, same_data) {
        (true, true) => return Ok(()),
        (false, _) => "the name differs".to_owned(),
        (true, false) => format!("the data differs; use `swarmctl {kind} rotate`"),
    };
    Err(ControlError::invalid(format!(
        "only updates to Labels are allowed: {detail}"
    )))
}

/// Rejects the removal of a secret or config that is in use. `services` are those that use it.
pub(super) fn reject_in_use(
    kind: &str,
    name: &str,
    services: &[Arc<Service>],
) -> ControlResult<()> {
    if services.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = services
        .iter()
        .map(|service| service.spec().annotations().name.as_str())
        .collect();
    let plural = if names.len() == 1 { "" } else { "s" };
    Err(ControlError::InvalidArgument(format!(
        "{kind} '{name}' is in use by the following service{plural}: {}",
        names.join(", ")
    )))
}

fn reject_used_by_volume(tx: &Tx, id: &str, name: &str) -> ControlResult<()> {
    for volume in tx.find::<Volume>(By::All)? {
        let spec = volume.spec();
        if spec.secrets.iter().any(|secret| secret.secret == id) {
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

fn without_data(secret: &Secret) -> Secret {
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
