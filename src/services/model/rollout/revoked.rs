//! The secrets and networks that a client has taken away from an earlier spec.
//!
//! An operator who removes a leaked secret relies on no new container getting it. The store keeps
//! the data for `docker service rollback`, but the managers never use it of their own accord: not for
//! a restart with the last good spec, and not for an automatic rollback.

use super::records;
use crate::api::network::attachments;
use crate::api::types::{Network, NetworkAttachmentConfig, Secret, Service, ServiceSpec, TaskSpec};
use crate::api::versions::is_hidden;
use crate::storage::{Source, StoreError};

/// Returns the reason why only an operator may bring back a service's previous spec, if any.
pub(crate) fn withdrawal_reason(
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

/// Returns the name of a removed secret that `template` needs. The secrets of the service's
/// `current` spec do not count, since only an operator can have brought a removed one back there.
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
        if secret.is_none_or(|it| is_hidden(&it.spec().annotations().labels))
            && granted.iter().all(|it| it.secret_id != reference.secret_id)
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
    for id in attachments.into_iter().map(|it| &it.target) {
        if source
            .get::<Network>(id)?
            .is_none_or(|it| it.pending_delete)
        {
            return Ok(Some(id.clone()));
        }
    }
    Ok(None)
}
