//! The stored [`RevisionState`]: whether a service's current revision has run successfully.
//!
//! The record shares a row with the update history, and a new service has no record. It applies to
//! one spec version, so it becomes stale after a rollback, and after an update by a leader that
//! does not maintain it (Docker or version 0.3). If the record is missing, stale or unreadable, the
//! state is derived from the service. That restarts no task, because the record has no influence on
//! which tasks are outdated.

use super::health::has_tried_later_spec;
use super::outdated::has_new_template;
use super::{records, status};
use crate::api::admin::stored_rollout::RevisionState;
use crate::api::admin::{StoredRollout, StoredUpdates};
use crate::api::task;
use crate::api::types::{Service, Task};
use crate::services::model::workload::{Phase, Workload};
use crate::storage::{Source, StoreError, Tx};

impl RevisionState {
    /// Returns true if the current revision has yet to run successfully, so that the previous spec
    /// is still the last good one.
    pub(crate) fn is_unconfirmed(self) -> bool {
        matches!(self, RevisionState::Untried | RevisionState::Tried)
    }
}

/// Returns whether the current revision has run successfully, which decides the rollback target.
///
/// The state is `Unknown` for a job, and for a service that has yet to get a task. For those, every
/// update makes the replaced spec the rollback target, as in Docker.
pub(crate) fn revision_state(
    source: &impl Source,
    service: &Service,
) -> Result<RevisionState, StoreError> {
    let stored = records::get(source, &service.id)?;
    let state = current(&stored, service).proof();

    // A revision that waits for its release command must not become the rollback target, even if it
    // has the task template of a good revision.
    if Workload::of(service).hold.is_some() && !state.is_unconfirmed() {
        return Ok(RevisionState::Untried);
    }
    if state != RevisionState::Unknown || task::is_job(service) {
        return Ok(state);
    }

    // There is no valid record, so derive the state from the update status.
    let has_failed = stored
        .updates
        .last()
        .is_some_and(|last| last.outcome == records::FAILED);
    let phase = Phase::of(service);
    if phase.is_unfinished_update() || (phase == Phase::Completed && has_failed) {
        return Ok(RevisionState::Tried);
    }
    if !has_tasks(source, service) {
        return Ok(RevisionState::Unknown);
    }
    if phase == Phase::Pending && has_new_template(service) {
        return Ok(RevisionState::Tried);
    }

    // The first revision and a revision that a rollback has restored count as good too, because
    // there is no better rollback target.
    Ok(RevisionState::Good)
}

pub(crate) fn set_revision_state(
    tx: &mut Tx,
    service: &Service,
    state: RevisionState,
) -> Result<(), StoreError> {
    edit(tx, service, |rollout| rollout.set_proof(state))
}

/// Deletes a task. If the task shows that the service's new revision may have run, the revision is
/// first recorded as tried.
///
/// The orchestrator's background check records the same, but a second or more later. With a history
/// limit of 1, a task that exits at once is deleted sooner. The old revision could then be
/// restarted on data that the new revision has already changed.
pub(crate) fn delete_task(tx: &mut Tx, task: &Task) -> Result<(), StoreError> {
    if let Some(service) = tx.get::<Service>(&task.service_id)?
        && service.previous_spec.is_some()
        && has_tried_later_spec(&service, task)
        && revision_state(&*tx, &service)? == RevisionState::Untried
    {
        set_revision_state(tx, &service, RevisionState::Tried)?;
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

/// Returns the stored rollout record, or an empty one if the record is for another spec version.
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

/// Applies `change` to the rollout record of the current revision. Skips the write if nothing
/// changes.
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
