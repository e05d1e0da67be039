//! The refusal of a release command that cannot run, or that would endanger the service's data.

use crate::api::labels::{AFFINITY_LABEL, RELEASE_COMMAND_LABEL};
use crate::api::naming::describe_volumes;
use crate::api::release::{command, owner_id, owner_name};
use crate::api::types::task_spec::Runtime;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::{Service, ServiceSpec};
use crate::services::model::csi::claims;
use crate::services::model::release::spec::words;
use crate::services::model::volumes::class::{Affinity, DataUse, Writers};
use crate::services::model::volumes::spec::Replica;
use crate::services::model::volumes::stored;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{StoreError, Tx};

/// Checks that the release command is valid, and that the service can have one. Also refuses any
/// change to the internal job that runs a release command.
pub(super) fn check_spec(spec: &ServiceSpec, is_job: bool) -> ControlResult<()> {
    let name = &spec.annotations().name;
    if let Some(owner) = owner_id(spec.annotations()).and(owner_name(name)) {
        return Err(ControlError::invalid(format!(
            "cannot change job {name:.100}: it runs a release command; update service {owner:.100} \
             instead"
        )));
    }

    let Some(text) = command(spec) else {
        return Ok(());
    };
    let reason = if is_job {
        "a job has no rollout; remove the label, and make the command part of the job".to_owned()
    } else if matches!(spec.task().runtime, Some(Runtime::Generic(_))) {
        "the service has no container; remove the label".to_owned()
    } else if let Err(fault) = words(text) {
        format!("the command {fault}; give one such as `./manage.py migrate`, or remove the label")
    } else {
        return Ok(());
    };
    Err(refusal(&reason))
}

/// Checks that the command can use the service's volumes while an old task does.
pub(crate) fn check_volumes(tx: &Tx, service: &Service) -> ControlResult<()> {
    if command(service.spec()).is_some()
        && let Some(obstacle) = volume_obstacle(tx, service)?
    {
        return Err(refusal(&format!(
            "the command runs once, beside the old tasks, but {obstacle}; remove the label, and \
             run the command when the container starts"
        )));
    }
    Ok(())
}

/// Returns the reason why a release command could not use the service's volumes while the service's
/// own tasks are running.
fn volume_obstacle(tx: &Tx, service: &Service) -> Result<Option<String>, StoreError> {
    let spec = service.spec();
    let data = DataUse::of(spec);
    if let Some(mount) = data.mounts.iter().find(|mount| mount.is_per_slot()) {
        return Ok(Some(format!(
            "each slot has its own volume {:.100}",
            mount.source.text()
        )));
    }

    for claim in claims::claims(spec.task()) {
        let volumes = claims::candidates(tx, &claim)?;
        if volumes
            .iter()
            .any(|volume| claims::is_exclusive(volume, claim.is_writer))
        {
            return Ok(Some(format!(
                "cluster volume {:.100} is not shared",
                claim.source
            )));
        }
    }

    let policy = stored::policy(tx, service)?;
    if policy.label == Some(Affinity::Require) {
        return Ok(Some(format!(
            "{AFFINITY_LABEL}=require allows only one task on a volume"
        )));
    }

    if data.writers() == Writers::OneServer {
        return Ok(Some(
            "a database server allows only one task on its data".to_owned(),
        ));
    }

    // With start-first, the operator has already accepted two writers on a volume.
    if spec.update().order() == UpdateOrder::StartFirst {
        return Ok(None);
    }
    let stateful = Replica::of_service(service, 1).filter(|replica| replica.is_stateful(&policy));
    Ok(stateful.map(|replica| {
        let volumes = describe_volumes(&Vec::from_iter(replica.local_writable(&policy)));
        format!("only the update order start-first lets two tasks write to {volumes}")
    }))
}

fn refusal(reason: &str) -> ControlError {
    ControlError::invalid(format!("label {RELEASE_COMMAND_LABEL}: {reason}"))
}
