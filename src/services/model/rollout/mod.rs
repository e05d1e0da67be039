//! The rollout of a service: the revision that it should run, and the last revision that worked.
//!
//! A rollout has a [`Phase`], which `status` advances, and a last good spec, which is the rollback
//! target. The phase does not tell whether a revision works: a paused update may recover, and a
//! completed update may never have had a task. So `health` judges the revision by its tasks, and
//! `stored` keeps the result, since old tasks are deleted. From these, `target` decides which
//! revision a slot should run.

pub mod dependencies;
pub(crate) mod earlier;
pub(crate) mod fallback;
pub(crate) mod health;
pub(crate) mod hold;
pub(crate) mod outdated;
pub(crate) mod policy;
pub(crate) mod records;
pub(crate) mod revoked;
pub(crate) mod status;
pub(crate) mod stored;
pub(crate) mod target;

use prost_types::Timestamp;
use tracing::{info, warn};

use super::registries::adopt_credential;
use super::volumes::tasks::before_new_spec;
use super::workload::{Goal, Phase, Workload};
use crate::api::admin::stored_rollout::RevisionState;
use crate::api::change::{ChangeKind, normalize};
use crate::api::naming::node_name;
use crate::api::types::service_spec::Mode;
use crate::api::types::{Node, Service, ServiceSpec, Task};
use crate::api::{stack, task};
use crate::storage::{By, Source, StoreError, Tx};
use earlier::EarlierReplicas;
use health::{RevisionHealth, awaits_success_status};
use outdated::{has_new_template, task_of_previous_spec};
use status::StatusChange;

pub(crate) use policy::{
    changes_resolution_mode, has_unfinished_update, is_in_progress, is_paused, is_rolling_back,
    is_start_first,
};
pub(crate) use target::is_outdated;

/// Maximum number of nodes that an update's status message lists as skipped for being paused.
const SKIPPED_NODES_MAX: usize = 10;

/// Sets a service's spec, and stores the rollout record. The caller must store the service.
///
/// The old spec becomes the rollback target, unless the update changes no setting or the old spec
/// has never run successfully and there is an earlier target.
pub(crate) fn replace_spec(
    tx: &mut Tx,
    service: &mut Service,
    spec: ServiceSpec,
    now: Timestamp,
) -> Result<(), StoreError> {
    let change = ChangeKind::of(service.spec(), &spec);
    let is_repeated = change.keeps_settings();
    let old = Workload::of(service);
    let mut old_state = stored::revision_state(&*tx, service)?;
    let new_hold = hold::for_spec(tx, Some(&*service), &spec);
    let still_paused_service =
        stays_paused(service, &spec, change, new_hold).then(|| service.clone());

    // An update that changes no setting only retries a paused rollout. Any other begins a new one.
    if is_repeated {
        if !stack::is_stopped(&spec) {
            status::resume(service, now);
        }
    } else {
        if old_state.is_unconfirmed() {
            old_state = judge_outgoing_spec(tx, service, &spec, old_state, now)?;
        }

        // Keep monitoring the tasks of an unfinished rollout, even if the new spec replaces none.
        let is_unfinished = old_state.is_unconfirmed() || old.phase.is_unfinished_update();
        status::reset(service, is_unfinished, now);

        // The old spec becomes the rollback target, unless it is unproven and there is an earlier
        // one.
        if !old_state.is_unconfirmed() || service.previous_spec.is_none() {
            hold::keep_for_rollback(tx, service)?;
            service.previous_spec = service.spec.take();
            service.previous_spec_version = service.spec_version;
        }
    }

    // A later rollback must bring back neither old registry credentials nor a stop.
    if let Some(previous) = &mut service.previous_spec {
        adopt_credential(previous, &spec);
        stack::set_stopped(previous, false);
    }
    service.spec = Some(spec);
    service.spec_version = service.meta().version;

    match still_paused_service {
        Some(before) => status::restore(service, &before),
        None => status::set_hold(service, new_hold, now),
    }
    status::note_database(service);

    // Without a status, the `docker` CLI would wait for tasks that have already succeeded to run.
    if awaits_success_status(&*tx, service)
        && RevisionHealth::read(&*tx, service, now)?.has_succeeded
    {
        status::set_succeeded(service, now);
    }

    // Record whether the new revision is already known to work.
    let state = if is_repeated {
        old_state
    } else {
        judge_incoming_spec(service, change, old.goal, old_state)
    };
    stored::edit(tx, service, |rollout| {
        rollout.set_proof(state);
        rollout.is_repeated = is_repeated && change != ChangeKind::Stop;
    })
}

/// Returns true if the service's rollout is paused, and the `change` to `spec` must not retry it.
///
/// Scaling never does. Each step of an autoscaler would otherwise give a bad release one more of the
/// replicas that still serve, or repeat a half-applied migration. A failed release command is not
/// repeated for a stop or a start either.
fn stays_paused(
    service: &Service,
    spec: &ServiceSpec,
    change: ChangeKind,
    new_hold: Option<u64>,
) -> bool {
    let Workload { hold, phase, .. } = Workload::of(service);
    let is_forced = spec.task().force_update != service.spec().task().force_update;
    let is_retry = match change {
        ChangeKind::Scale => is_forced,
        ChangeKind::Stop => hold.is_none(),
        _ => true,
    };
    phase.is_paused() && new_hold == hold && !is_retry
}

/// Decides whether the service's unconfirmed spec counts as good, now that `next` is replacing it.
/// `recorded` is the state that is stored for the spec.
///
/// A revision that has served may have upgraded its data even within the monitor period, so a
/// rollback must not skip it.
fn judge_outgoing_spec(
    tx: &Tx,
    service: &Service,
    next: &ServiceSpec,
    recorded: RevisionState,
    now: Timestamp,
) -> Result<RevisionState, StoreError> {
    let health = RevisionHealth::read(tx, service, now)?;

    let mut from = service.spec().task().clone();
    let mut to = next.task().clone();
    normalize(&mut from);
    normalize(&mut to);
    let has_new_image = from.container().image != to.container().image;

    if (health.is_healthy && from != to) || (health.has_written && has_new_image) {
        return Ok(RevisionState::Good);
    }
    Ok(recorded.max(health.state))
}

/// Decides whether the revision that an update has just given to `service` starts out as known to
/// work, as possibly having run, or as untried.
fn judge_incoming_spec(
    service: &Service,
    change: ChangeKind,
    old_goal: Goal,
    old_state: RevisionState,
) -> RevisionState {
    if old_state == RevisionState::Unknown {
        return RevisionState::Unknown;
    }

    if has_new_template(service) {
        // The data of a stopped service may have been moved or converted for the new spec, so the
        // old spec must not start again.
        if old_goal == Goal::Stopped && change != ChangeKind::Scale {
            return RevisionState::Tried;
        }
        if old_state == RevisionState::Good {
            return RevisionState::Untried;
        }
        return old_state;
    }

    // The revision has the same tasks as the last good one, so it is good too. Ordinary scaling
    // saves the write: while the service has tasks, that state is derived without a record.
    if Phase::of(service) == Phase::Pending && task::replicas(service) > 0 {
        return RevisionState::Unknown;
    }
    RevisionState::Good
}

/// Returns true if replacing `task` is the first use of a new spec, and so must begin the update.
/// Otherwise restarts could replace all outdated tasks before the updater looks at the service. The
/// updater would then find nothing to update, and would not monitor the new tasks.
pub(crate) fn begins_by_replacing(service: &Service, task: &Task) -> bool {
    Phase::of(service) == Phase::Pending
        && service.previous_spec.is_some()
        && outdated::differs_on_any_node(service, task)
}

/// Returns true if filling an empty slot must begin the update. That happens if a service is
/// updated right after its creation, before the previous spec got its tasks. No task is outdated
/// then, but clients wait for an update status.
pub(crate) fn begins_with_new_task(service: &Service) -> bool {
    let mode = service.previous_spec().mode;
    Phase::of(service) == Phase::Pending
        && !matches!(mode, Some(Mode::Replicated(mode)) if mode.replicas == 0)
        && begins_by_replacing(service, &task_of_previous_spec(service))
}

/// Applies a status change. Any change but `Begin` is also added to the service's update history,
/// and its message names the cause of the failure or else the paused nodes that were skipped.
/// Unless the update has completed cleanly or is being rolled back, the message also names the
/// replicas that are left on an earlier revision.
pub(crate) fn write_status(
    tx: &mut Tx,
    before: &Service,
    change: &StatusChange,
    now: Timestamp,
) -> Result<(), StoreError> {
    let Some(mut service) = change.apply(tx, before, now)? else {
        return Ok(());
    };
    if *change == StatusChange::Begin {
        return tx.update(service).map(drop);
    }

    // An automatic rollback may have to undo the move of a stateful task.
    before_new_spec(tx, before, service.spec(), now)?;

    let failed_task = match change.failed_task() {
        Some(task_id) => tx.get::<Task>(task_id)?,
        None => None,
    };
    let failed_task = failed_task.as_deref();
    add_status_details(tx, before, &mut service, change, failed_task)?;

    let state = status::state_name(&service)
        .unwrap_or_default()
        .to_lowercase();
    info!(
        service = service.id,
        name = service.spec().annotations().name,
        state,
        "update status changed"
    );

    let has_failed = matches!(change, StatusChange::Complete { has_failed, .. } if *has_failed);
    records::append(tx, before, &service, has_failed, failed_task, now)?;

    // A rollback may have to wait for the release command of the spec that it restores.
    if is_rolling_back(&service) {
        hold::follow_rollback(tx, before, &mut service, now)?;
    }
    if let StatusChange::Complete {
        is_confirmed: true, ..
    } = change
    {
        stored::set_revision_state(tx, &service, RevisionState::Good)?;
    }

    let service = tx.update(service)?;
    crate::services::model::history::record_rollback(tx, before, service)
}

/// Extends the status message with the cause of the failure or the skipped nodes, and with the
/// replicas that remain outdated. A failure is also logged.
fn add_status_details(
    tx: &Tx,
    before: &Service,
    service: &mut Service,
    change: &StatusChange,
    failed_task: Option<&Task>,
) -> Result<(), StoreError> {
    let detail = match failed_task {
        Some(task) => {
            let cause = records::failure_cause(task);
            warn!(
                service = service.id,
                name = service.spec().annotations().name,
                task = task.id,
                node = task.node_id,
                cause,
                "update failed"
            );
            Some(cause).filter(|cause| !cause.is_empty())
        }
        None => describe_skipped_nodes(tx, before)?,
    };
    if let Some(detail) = &detail {
        status::add_detail(service, detail);
    }

    let is_clean = detail.is_none() && matches!(change, StatusChange::Complete { failures: 0, .. });
    if !is_clean
        && !is_rolling_back(service)
        && let Some(earlier) = EarlierReplicas::read(tx, service)?
    {
        status::add_detail(service, &format!("left {earlier}"));
    }
    Ok(())
}

/// Lists the nodes that a global service's update skipped because their availability is `pause`.
pub(crate) fn describe_skipped_nodes(
    source: &impl Source,
    service: &Service,
) -> Result<Option<String>, StoreError> {
    if !matches!(Workload::of(service).mode, Some(Mode::Global(_))) {
        return Ok(None);
    }

    let mut names = Vec::new();
    for task in source.find::<Task>(By::ServiceId(service.id.clone()))? {
        if task::is_runnable(&task)
            && let Some(node) = source.get::<Node>(&task.node_id)?
            && task::is_paused(&node)
            && is_outdated(service, &task, Some(&node))
        {
            names.push(node_name(&node));
        }
    }

    names.sort();
    names.dedup();
    if names.len() > SKIPPED_NODES_MAX {
        let omitted = names.split_off(SKIPPED_NODES_MAX).len();
        names.push(format!("{omitted} more"));
    }
    Ok((!names.is_empty()).then(|| format!("skipped paused nodes: {}", names.join(", "))))
}
