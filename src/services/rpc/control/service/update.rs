//! Service updates and rollbacks.
//!
//! Only the service object changes here. The orchestrators observe the new spec and replace the
//! tasks.
//!
//! Every update and rollback sets `spec_version` to the version that the service had before it. A
//! client that has read a later version has therefore read the current spec.

use std::mem;
use std::sync::Arc;

use tonic::Response;

use super::ports::PortClaim;
use super::{
    check_added_networks, check_ingress_available, check_networks, check_not_revoked,
    check_secrets_and_configs, check_volume_options, claim_ports, missing_added_network, twins,
    warnings,
};
use crate::api::change::{ChangeKind, revision};
use crate::api::release::command;
use crate::api::types::update_service_request::Rollback;
use crate::api::types::*;
use crate::api::{stack, task, time};
use crate::services::controllers::orchestrator::jobs::run::{RunStatus, run_status};
use crate::services::controllers::orchestrator::jobs::schedule;
use crate::services::model::registries::{adopt_credential, record_credential};
use crate::services::model::restore;
use crate::services::model::rollout::earlier::EarlierReplicas;
use crate::services::model::rollout::status::{set_idle, start_run};
use crate::services::model::rollout::{self, status};
use crate::services::model::volumes::tasks::before_new_spec;
use crate::services::model::volumes::{options, pin, shares};
use crate::services::model::workload::{Goal, Phase, Workload};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::services::rpc::control::validate::{affinity, limits, release, service, variables};
use crate::services::rpc::control::{
    ControlService, fetch, known_enum, present, required, set_version,
};
use crate::storage::Tx;

/// A validated update request.
pub(crate) struct ServiceUpdate {
    pub id: String,
    pub version: Version,
    pub spec: ServiceSpec,
    /// Whether to restore the previous spec instead of storing `spec`.
    pub rollback: bool,
}

impl ControlService {
    pub(crate) async fn update_service(
        &self,
        request: UpdateServiceRequest,
    ) -> ControlResult<Response<UpdateServiceResponse>> {
        required(&request.service_id)?;
        let version = present(request.service_version)?;
        let spec = self.admit(request.spec).await?;
        let spec = service::checked(spec).await?;
        let rollback = known_enum::<Rollback>("rollback", request.rollback)?;
        let change = ServiceUpdate {
            id: request.service_id,
            version,
            spec,
            rollback: rollback == Rollback::Previous,
        };

        let control = self.clone();
        let write = async move {
            // A rollback claims the ports of the previous spec. Reading it outside the transaction
            // is safe: if the service changes meanwhile, the transaction's version check fails.
            let stored = control.store.view(|tx| tx.get::<Service>(&change.id))?;
            let new = match &stored {
                Some(stored) if change.rollback => stored.previous_spec(),
                _ => &change.spec,
            };
            if !change.rollback {
                let stored_spec = stored.as_deref().map(Service::spec);
                affinity::check(&change.id, new, stored_spec)?;
                variables::check_new_places(new, stored_spec)?;
            }

            let shared_paths = shares::find(new, control.options.share_probe).await;

            // Claim the ports before the transaction, because the port index may first have to load
            // all services.
            let claim =
                claim_ports(control.ports.clone(), &change.id, new.endpoint.as_ref()).await?;
            control
                .transact(|tx: &mut Tx| {
                    let is_rollback = change.rollback;
                    let old = tx.get::<Service>(&change.id)?;
                    shares::record(tx, &change.spec.annotations().name, &shared_paths)?;
                    let service = update(tx, change, &claim)?;
                    // Only a rollback may bring back a removed secret.
                    if !is_rollback && let Some(old) = old {
                        check_not_revoked(tx, service.spec(), old.spec())?;
                    }
                    Ok(service)
                })
                .await
                .map(|service| (service, stored))
        };
        let (service, old) = self.write(write).await?;

        let message = |service| UpdateServiceResponse { service };
        Ok(warnings::respond(self, service, old, rollback, message).await)
    }
}

/// Applies an update or a rollback to the stored service, and returns the result.
pub(crate) fn update(
    tx: &mut Tx,
    mut change: ServiceUpdate,
    ports: &PortClaim,
) -> ControlResult<Arc<Service>> {
    check_networks(tx, &change.spec)?;
    let mut service = fetch::<Service>(tx, &change.id)?;
    let old_spec = service.spec.clone().unwrap_or_default();

    // A rollback with nothing to undo becomes an update that only renews the registry credentials.
    if change.rollback && has_nothing_to_undo(tx, &service)? {
        let sent = mem::replace(&mut change.spec, old_spec.clone());
        adopt_credential(&mut change.spec, &sent);
        change.rollback = false;
    }

    // Validate the request against the stored service.
    let new_spec = if change.rollback {
        service.previous_spec()
    } else {
        &change.spec
    };
    if new_spec.endpoint != old_spec.endpoint {
        ports.check(tx)?;
    }
    check_network_migration(&old_spec, &change.spec)?;
    check_secrets_and_configs(tx, &change.spec)?;
    check_immutable_fields(&old_spec, &change.spec)?;

    // Install the new spec. The steps below compare the result with the service as it was before.
    let version = expected_version(&service, change.version);
    let old_service = tx.get::<Service>(&service.id)?.unwrap_or_default();
    let keeps_run = !change.rollback && ChangeKind::of(&old_spec, &change.spec) == ChangeKind::Stop;

    // If the new spec drops a constraint that moved the service away from its data, that move may
    // have to be undone.
    before_new_spec(tx, &service, new_spec, time::now())?;
    if change.rollback {
        install_previous_spec(tx, &mut service, &old_service, &old_spec, &change.spec)?;
    } else {
        check_added_networks(tx, &change.spec, &old_spec)?;
        rollout::replace_spec(tx, &mut service, change.spec, time::now())?;
        check_volume_options(tx, &service, Some(&old_spec))?;
        if replaces_tasks(&old_spec, service.spec()) {
            twins::check_named(&service)?;
        }
    }

    // For a job, the update may also start a run or change the schedule.
    if task::schedule(&service).is_none() && task::schedule(&old_service).is_none() {
        rerun_unscheduled_job(&mut service, &old_service, keeps_run);
    } else {
        update_scheduled_job(tx, &mut service, &old_service, change.rollback)?;
    }

    // Check that the release command can share the volumes, except for scaling and rollbacks that
    // run no command: those must stay possible.
    let is_new_revision =
        || !change.rollback && ChangeKind::of(&old_spec, service.spec()) == ChangeKind::Revision;
    let hold = Workload::of(&service).hold;
    if command(service.spec()).is_some() && (hold.is_some() || is_new_revision()) {
        release::check_volumes(tx, &service)?;
    }
    limits::check(tx, service.spec(), Some(&old_spec))?;
    check_ingress_available(tx, service.spec())?;

    // Bring the records of the service's volumes and registry credentials in line with the new
    // spec.
    pin::record(tx, &service, Some(&old_spec))?;
    options::record_devices(tx, service.spec())?;
    if change.rollback {
        pin::check_return(tx, &service)?;
    }
    restore::data::apply_pin(tx, &service)?;
    restore::data::bar_specs_if_awaiting(tx, &service)?;
    record_credential(tx, &service, Some(&old_service))?;

    // The store rejects the write if the service has changed since this version.
    set_version(&mut service, version);
    Ok(tx.update(service)?)
}

/// Returns true if an update forces a restart, or changes the template of the tasks.
fn replaces_tasks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let (was, is) = (revision(old), revision(new));
    old.task().force_update != new.task().force_update
        || (was.task, was.endpoint) != (is.task, is.endpoint)
}

/// Rolls `service` back from the spec `old`. Only the registry credentials are taken from `sent`,
/// the spec in the request.
fn install_previous_spec(
    tx: &mut Tx,
    service: &mut Service,
    before: &Service,
    old: &ServiceSpec,
    sent: &ServiceSpec,
) -> ControlResult<()> {
    roll_back(service)?;
    rollout::hold::follow_rollback(tx, before, service, time::now())?;
    adopt_credential(service.spec.get_or_insert_default(), sent);

    // Objects that the previous spec references may have been removed.
    check_secrets_and_configs(tx, service.spec())?;
    check_networks(tx, service.spec())?;
    if let Some(id) = missing_added_network(tx, service.spec(), old)? {
        return Err(ControlError::invalid(format!(
            "cannot roll back: network {id} no longer exists"
        )));
    }
    Ok(())
}

/// Starts a new run of a job after an update, unless the update only stops or starts the job
/// (`keeps_run`). Does nothing for a service that is not a job.
fn rerun_unscheduled_job(service: &mut Service, before: &Service, keeps_run: bool) {
    if !keeps_run {
        start_run(service, time::now());
        return;
    }

    // The run continues, and the time for which it was stopped must not use up its deadline.
    let Workload { goal, is_timed, .. } = Workload::of(service);
    if is_timed && Workload::of(before).goal == Goal::Stopped && goal == Goal::Run {
        status::set_last_run(service, time::now());
    }
}

/// Sets the status of a job that has or had a schedule. An update runs such a job only with
/// `--force`.
fn update_scheduled_job(
    tx: &mut Tx,
    job: &mut Service,
    before: &Service,
    is_rollback: bool,
) -> ControlResult<()> {
    status::restore(job, before);

    let Workload { goal, phase, .. } = Workload::of(job);
    if !is_rollback && job.spec().task().force_update > before.spec().task().force_update {
        force_run(tx, job)?;
        schedule::resume(tx, &job.id, time::now())?;
    } else if phase != Phase::Running || goal == Goal::Stopped {
        // A client that waits for this update must not see the failure of an earlier run.
        set_idle(job, time::now());
    }
    Ok(())
}

/// Returns true if a rollback only repeats the service's last update, which changed nothing.
///
/// Docker has no `stack rollback`, so scripts roll back every service of a stack. If the last deploy
/// has left the database as it was, that must not take it back to the revision that it had months
/// ago. A deploy that has retried a failed update can still be rolled back.
fn has_nothing_to_undo(tx: &Tx, service: &Service) -> ControlResult<bool> {
    if !rollout::stored::is_repeated(tx, service)? || Workload::of(service).hold.is_some() {
        return Ok(false);
    }
    if service.previous_spec.is_none() {
        return Ok(true);
    }
    if stack::name(service.spec()).is_none()
        || rollout::has_unfinished_update(service)
        || Phase::of(service) == Phase::Failed
    {
        return Ok(false);
    }

    // With the failure action `continue`, an update completes even if it has replaced no task.
    let has_failed = rollout::stored::revision_state(tx, service)?.is_unconfirmed()
        && EarlierReplicas::read(tx, service)?.is_some();
    Ok(!has_failed)
}

/// Rejects changes to the deprecated `ServiceSpec.networks` unless the task spec's networks change
/// too, as they do when the networks are moved there.
fn check_network_migration(old: &ServiceSpec, new: &ServiceSpec) -> ControlResult<()> {
    if old.networks != new.networks && old.task().networks == new.task().networks {
        return Err(ControlError::Unimplemented(
            "networks must be migrated to TaskSpec before being changed".into(),
        ));
    }
    Ok(())
}

/// Rejects changes to the mode or the name.
fn check_immutable_fields(old: &ServiceSpec, new: &ServiceSpec) -> ControlResult<()> {
    let kind = |spec: &ServiceSpec| spec.mode.as_ref().map(mem::discriminant);
    if kind(old) != kind(new) {
        return Err(ControlError::Unimplemented(
            "service mode change is not allowed".into(),
        ));
    }
    if old.annotations().name != new.annotations().name {
        return Err(ControlError::Unimplemented(
            "renaming services is not supported".into(),
        ));
    }
    Ok(())
}

/// Returns the version that the stored service must have, given the one that the client has read.
///
/// The managers' own writes, such as of a status, must not make an update fail. It is enough that
/// the client has read the current spec.
fn expected_version(service: &Service, given: Version) -> Version {
    let stored = service.meta().version.unwrap_or_default();
    let before_spec = service.spec_version.unwrap_or(stored);
    let has_read_spec = before_spec.index < given.index && given.index <= stored.index;
    if has_read_spec { stored } else { given }
}

/// Starts a run of a scheduled job, unless one is in progress. A run that only waits for a node
/// continues instead, with the new spec.
fn force_run(tx: &Tx, job: &mut Service) -> ControlResult<()> {
    if Workload::of(job).goal == Goal::Stopped {
        return Err(ControlError::precondition(format!(
            "cannot run job {}: it is stopped; {}",
            job.spec().annotations().name,
            warnings::start_remedy(job)
        )));
    }

    match run_status(tx, job)? {
        RunStatus::Idle | RunStatus::Ended { .. } => start_run(job, time::now()),
        RunStatus::Unplaced if Workload::of(job).goal.has_tasks() => {}
        RunStatus::Unplaced | RunStatus::Running => {
            return Err(ControlError::precondition(format!(
                "cannot run job {0}: its last run has not ended; see `docker service ps {0}`",
                job.spec().annotations().name
            )));
        }
    }
    Ok(())
}

/// Swaps the current and previous specs, and marks the rollback as started, except for a job.
pub(in crate::services) fn roll_back(service: &mut Service) -> ControlResult<()> {
    if service.previous_spec.is_none() {
        return Err(ControlError::FailedPrecondition(format!(
            "service {} does not have a previous spec",
            service.id
        )));
    }
    status::roll_back(service, time::now());
    Ok(())
}
