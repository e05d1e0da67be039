//! Detection of secrets and networks that an earlier revision needs, but a client has removed.
//!
//! An operator who removes a leaked secret relies on no new container getting it. The store keeps
//! the data for `docker service rollback`, but the managers never use it of their own accord: not for
//! a restart with the last good spec, and not for an automatic rollback.

use super::records;
use crate::api::network::attachments;
use crate::api::types::{Network, NetworkAttachmentConfig, Secret, Service, ServiceSpec, TaskSpec};
use crate::api::versions::is_hidden;
use crate::storage::{Source, StoreError};

/// Returns why the service must not be rolled back automatically, if its previous spec comes from a
/// restored backup or needs a removed object.
pub(crate) fn revocation_reason(
    source: &impl Source,
    service: &Service,
) -> Result<Option<String>, StoreError> {
    let previous = service.previous_spec();
    if records::is_barred(source, &service.id, service.previous_spec_version)? {
        return Ok(Some(
            "the previous spec comes from a restored backup".to_owned(),
        ));
    }
    if let Some(name) = revoked_secret(source, previous.task(), service.spec())? {
        return Ok(Some(format!("secret {name} was removed")));
    }
    let network = removed_network(source, attachments(previous))?;
    Ok(network.map(|id| format!("network {id} no longer exists")))
}

/// Returns the name of a removed secret that `template` needs. A secret that the service's
/// `current` spec uses too does not count, since an operator must have restored it on purpose.
pub(crate) fn revoked_secret<'a>(
    source: &impl Source,
    template: &'a TaskSpec,
    current: &ServiceSpec,
) -> Result<Option<&'a str>, StoreError> {
    let granted = &current.task().container().secrets;
    if template.container().secrets == *granted {
        return Ok(None);
    }

    for reference in &template.container().secrets {
        let secret = source.get::<Secret>(&reference.secret_id)?;
        if secret.is_none_or(|secret| is_hidden(&secret.spec().annotations().labels))
            && granted
                .iter()
                .all(|other| other.secret_id != reference.secret_id)
        {
            return Ok(Some(&reference.secret_name));
        }
    }
    Ok(None)
}

/// Returns the ID of a network of an earlier spec that a client has removed since.
pub(crate) fn removed_network<'a>(
    source: &impl Source,
    attachments: impl IntoIterator<Item = &'a NetworkAttachmentConfig>,
) -> Result<Option<String>, StoreError> {
    for attachment in attachments {
        let id = &attachment.target;
        if source
            .get::<Network>(id)?
            .is_none_or(|network| network.pending_delete)
        {
            return Ok(Some(id.clone()));
        }
    }
    Ok(None)
}
