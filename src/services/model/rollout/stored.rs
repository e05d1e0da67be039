//! The stored [`Proof`] of a service's spec, and its effect on the next update.
//!
//! The record shares a row with the update history, and a new service has none. It describes one
//! version of the spec, so a rollback makes it stale, as does an update under a leader of release
//! 0.3 or of Docker. A record that is missing, stale or unreadable is rebuilt from the service.
//! That restarts nothing, because the record outdates no task.

use prost_types::Timestamp;

use super::evidence::{Evidence, awaits_success_status};
use super::outdated::differs;
use super::{hold, records, status, task_of_previous_spec};
use crate::api::admin::stored_rollout::Proof;
use crate::api::admin::{StoredRollout, StoredUpdates};
use crate::api::change::ChangeKind;
use crate::api::types::{Service, ServiceSpec};
use crate::api::{stack, task};
use crate::services::model::registries::adopt_credential;
use crate::services::model::workload::{Goal, Phase, Workload};
use crate::storage::{Source, StoreError, Tx};

impl Proof {
    /// Returns true if the last good spec is the previous one.
    pub(crate) fn is_lacking(self) -> bool {
        matches!(self, Proof::Untried | Proof::Tried)
    }
}

/// Returns the proof of the service's spec. It is unknown for a job, and for a service that has yet
/// to get a task. Each update of those moves the target of a rollback, as in Docker.
pub(crate) fn proof(source: &impl Source, service: &Service) -> Result<Proof, StoreError> {
    let stored = records::get(source, &service.id)?;
    let proof = current(&stored, service).proof();
    // A held spec must not become the target of a rollback, even if it has a good one's template.
    if Workload::of(service).hold.is_some() && !proof.is_lacking() {
        return Ok(Proof::Untried);
    }
    if proof != Proof::Unknown || task::is_job(service) {
        return Ok(proof);
    }
    let has_failed = stored
        .updates
        .last()
        .is_some_and(|last| last.outcome == records::FAILED);
    Ok(match Phase::of(service) {
        Phase::Updating | Phase::Paused => Proof::Tried,
        Phase::Completed if has_failed => Proof::Tried,
        _ if !has_tasks(source, service) => Proof::Unknown,
        Phase::Pending if has_new_template(service) => Proof::Tried,
        // This includes the first spec and one that a rollback has restored: there is none better.
        _ => Proof::Good,
    })
}

pub(crate) fn set_proof(tx: &mut Tx, service: &Service, proof: Proof) -> Result<(), StoreError> {
    edit(tx, service, |rollout| rollout.set_proof(proof))
}

/// Returns true if a failure of the service's tasks may still call for its previous spec.
pub(crate) fn may_roll_back(tx: &Tx, service: &Service) -> Result<bool, StoreError> {
    Ok(Phase::of(service).is_unfinished_update()
        || (has_tasks(tx, service) && proof(tx, service)?.is_lacking()))
}

/// Sets the spec, and stores its rollout. The caller must store the service. The old spec becomes
/// the target of a rollback, unless it has the same settings or its tasks have not proven it.
pub(crate) fn replace_spec(
    tx: &mut Tx,
    service: &mut Service,
    spec: ServiceSpec,
    now: Timestamp,
) -> Result<(), StoreError> {
    let change = ChangeKind::of(service.spec(), &spec);
    let (is_repeated, old) = (change.keeps_settings(), Workload::of(service));
    let mut old_proof = proof(&*tx, service)?;
    let new_hold = hold::for_spec(tx, Some(&*service), &spec);
    let paused = hold::stays_paused(service, change, new_hold).then(|| service.clone());
    if is_repeated {
        if !stack::is_stopped(&spec) {
            status::resume(service, now);
        }
    } else {
        if old_proof.is_lacking() {
            old_proof = old_proof.max(Evidence::read(&*tx, service, now)?.proof);
        }
        // The new spec may outdate no task, and those of the unfinished rollout must be monitored.
        let is_unfinished = old_proof.is_lacking() || old.phase.is_unfinished_update();
        status::reset(service, is_unfinished, now);
        if !old_proof.is_lacking() || service.previous_spec.is_none() {
            hold::keep_for_rollback(tx, service)?;
            service.previous_spec = service.spec.take();
            service.previous_spec_version = service.spec_version;
        }
    }
    if let Some(previous) = &mut service.previous_spec {
        adopt_credential(previous, &spec);
        stack::set_stopped(previous, false);
    }
    service.spec = Some(spec);
    service.spec_version = service.meta().version;
    match paused {
        Some(before) => status::restore(service, &before),
        None => status::set_hold(service, new_hold, now),
    }
    if awaits_success_status(&*tx, service) && Evidence::read(&*tx, service, now)?.has_succeeded {
        status::set_succeeded(service, now);
    }
    let was_stopped = old.goal == Goal::Stopped;
    let proof = match old_proof {
        _ if is_repeated => old_proof,
        Proof::Unknown => Proof::Unknown,
        // The data of a stopped service may have been moved or converted for the new spec, so the
        // old spec must not start again.
        _ if was_stopped && change != ChangeKind::Scale && has_new_template(service) => {
            Proof::Tried
        }
        Proof::Good if has_new_template(service) => Proof::Untried,
        _ if has_new_template(service) => old_proof,
        // Ordinary scaling needs no write: a rebuild gives the same result while there are tasks.
        _ if Phase::of(service) == Phase::Pending && task::replicas(service) > 0 => Proof::Unknown,
        _ => Proof::Good,
    };
    edit(tx, service, |rollout| {
        rollout.set_proof(proof);
        rollout.is_repeated = is_repeated && change != ChangeKind::Stop;
    })
}

/// Makes a service look as it would in Docker if its last update changed nothing. Image updaters
/// such as Shepherd compare the previous spec with the spec, to learn whether they found a new image.
pub(crate) fn show_as_docker(
    source: &impl Source,
    service: &mut Service,
) -> Result<(), StoreError> {
    if current(&records::get(source, &service.id)?, service).is_repeated {
        service.previous_spec.clone_from(&service.spec);
    }
    status::show_as_docker(service);
    Ok(())
}

/// Returns the stored rollout if it describes the service's spec, and otherwise an empty one.
fn current(stored: &StoredUpdates, service: &Service) -> StoredRollout {
    let spec_version = service.spec_version.unwrap_or_default().index;
    let rollout = stored
        .rollout
        .filter(|rollout| rollout.spec_version == spec_version);
    rollout.unwrap_or(StoredRollout {
        spec_version,
        ..StoredRollout::default()
    })
}

/// Applies `change` to the rollout of the service's spec, and writes it if it differs.
fn edit(
    tx: &mut Tx,
    service: &Service,
    change: impl FnOnce(&mut StoredRollout),
) -> Result<(), StoreError> {
    let mut stored = records::get(&*tx, &service.id)?;
    let old = current(&stored, service);
    change(stored.rollout.insert(old));
    if stored.rollout == Some(old) {
        return Ok(());
    }
    tx.put_record(&stored, &service.id)
}

/// Returns true if the spec has another task template or endpoint than the previous one.
fn has_new_template(service: &Service) -> bool {
    service.previous_spec.is_some() && differs(service, &task_of_previous_spec(service), None)
}

fn has_tasks(source: &impl Source, service: &Service) -> bool {
    source.task_counts(&service.id).total() > 0
}
