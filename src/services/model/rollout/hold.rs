//! Holds, which keep a revision from being rolled out until its release command has succeeded; see
//! [`crate::api::release`].
//!
//! A spec and its hold are stored in one transaction, so no leader sees the spec without the hold.
//! If a held spec becomes the previous spec, a rollback restores the hold along with it.

use prost_types::Timestamp;

use super::{records, status, stored};
use crate::api::admin::stored_rollout::RevisionState;
use crate::api::change::normalize;
use crate::api::release::command;
use crate::api::types::{Service, ServiceSpec};
use crate::services::model::workload::{Phase, Workload};
use crate::storage::{Source as _, StoreError, Tx};

/// Returns the number of the release command run for which the rollout of a new `spec` must wait,
/// or `None` if no command has to run. `old` is the service that is being updated, if any.
pub(crate) fn for_spec(tx: &Tx, old: Option<&Service>, spec: &ServiceSpec) -> Option<u64> {
    command(spec)?;

    // Only a change of the task template or of the command itself runs the command again.
    let inputs = |spec: &ServiceSpec| {
        let mut template = spec.task().clone();
        normalize(&mut template);
        (template, command(spec).cloned())
    };
    match old {
        Some(old) if inputs(old.spec()) == inputs(spec) => Workload::of(old).hold,
        _ => Some(tx.stamp().version),
    }
}

/// Records whether the spec that is about to become the previous one still awaits its release
/// command, so that a rollback to it waits too.
pub(super) fn keep_for_rollback(tx: &mut Tx, service: &Service) -> Result<(), StoreError> {
    if command(service.spec()).is_none() {
        return Ok(());
    }
    set_previous(tx, service, Workload::of(service).hold)
}

/// Makes a rolled-back service wait for the restored spec's release command, if that never
/// succeeded, and records whether the spec it left was waiting. `before` is the service before the
/// rollback.
pub(crate) fn follow_rollback(
    tx: &mut Tx,
    before: &Service,
    service: &mut Service,
    now: Timestamp,
) -> Result<(), StoreError> {
    status::set_hold(service, records::previous_hold(&*tx, before)?, now);
    keep_for_rollback(tx, before)
}

/// Unblocks the service's current or previous spec that was waiting for the release command run
/// `lifted`, which has succeeded.
pub(crate) fn lift(
    tx: &mut Tx,
    service: &Service,
    lifted: u64,
    now: Timestamp,
) -> Result<(), StoreError> {
    if records::previous_hold(&*tx, service)? == Some(lifted) {
        set_previous(tx, service, None)?;
    }

    let mut released = service.clone();
    status::clear_hold(&mut released);
    // The command may have changed the data in a way that the last good spec cannot read.
    if lifted > service.previous_spec_version.unwrap_or_default().index
        && stored::revision_state(&*tx, &released)? == RevisionState::Untried
    {
        stored::set_revision_state(tx, service, RevisionState::Tried)?;
    }

    if Workload::of(service).hold != Some(lifted) {
        return Ok(());
    }

    // Let the rollout proceed. A service without tasks gets no update status: its first tasks are
    // not an update, and clients must wait for them to run.
    if Phase::of(service).is_unfinished_rollback() {
        status::restart(&mut released, now);
    } else {
        status::reset(&mut released, tx.task_counts(&service.id).total() > 0, now);
    }
    tx.update(released).map(drop)
}

fn set_previous(tx: &mut Tx, service: &Service, hold: Option<u64>) -> Result<(), StoreError> {
    let mut stored = records::get(&*tx, &service.id)?;
    let hold = hold.unwrap_or_default();
    if stored.previous_hold == hold {
        return Ok(());
    }
    stored.previous_hold = hold;
    tx.put_record(&stored, &service.id)
}
