//! The stored [`Proof`] of a service's spec.
//!
//! The record shares a row with the update history, and a new service has none. It describes one
//! version of the spec, so a rollback makes it stale, as does an update under a leader of release
//! 0.3 or of Docker. A record that is missing, stale or unreadable is rebuilt from the service.
//! That restarts nothing, because the record outdates no task.

use super::evidence::has_tried_later_spec;
use super::outdated::has_new_template;
use super::{records, status};
use crate::api::admin::stored_rollout::Proof;
use crate::api::admin::{StoredRollout, StoredUpdates};
use crate::api::task;
use crate::api::types::{Service, Task};
use crate::services::model::workload::{Phase, Workload};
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

/// Deletes a task. If it shows that the spec of its service has been tried, that is recorded.
///
/// A review records the same, but a second or more later. With a history limit of 1, a task that
/// exits at once is deleted sooner. The old release could then be restarted on data that the new
/// one has already changed.
pub(crate) fn delete_task(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    if let Some(service) = tx.get::<Service>(&task.service_id)?
        && service.previous_spec.is_some()
        && has_tried_later_spec(&service, task)
        && proof(&*tx, &service)? == Proof::Untried
    {
        set_proof(tx, &service, Proof::Tried)?;
    }
    tx.delete::<Task>(&task.id)
}

/// Makes a service look as it would in Docker if its last update changed nothing. Image updaters
/// such as Shepherd compare the previous spec with the spec, to learn whether they found a new image.
pub(crate) fn show_as_docker(
    source: &impl Source,
    service: &mut Service,
) -> Result<(), StoreError> {
    if is_repeated(source, service)? {
        service.previous_spec.clone_from(&service.spec);
    }
    status::show_as_docker(service);
    Ok(())
}

/// Returns true if the service's last update changed no setting.
pub(crate) fn is_repeated(source: &impl Source, service: &Service) -> Result<bool, StoreError> {
    Ok(current(&records::get(source, &service.id)?, service).is_repeated)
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
pub(super) fn edit(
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

fn has_tasks(source: &impl Source, service: &Service) -> bool {
    source.task_counts(&service.id).total() > 0
}
