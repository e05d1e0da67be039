//! The rollout of a service: the spec that it should run, and the one that last worked.
//!
//! A rollout has a [`Phase`], which `status` advances, and a *last good* spec, which is the target
//! of a rollback. The phase does not tell whether a spec is good: a paused release may recover, and
//! a completed one may never have had a task. Only its tasks can prove that (`evidence`), and
//! `stored` keeps the result, since old tasks are deleted. From these, `target` tells which spec a
//! slot should run.

pub mod dependencies;
pub(crate) mod earlier;
pub(crate) mod evidence;
pub(crate) mod fallback;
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
use crate::api::admin::stored_rollout::Proof;
use crate::api::change::{ChangeKind, normalize};
use crate::api::naming::node_name;
use crate::api::types::service_spec::Mode;
use crate::api::types::{Node, Service, ServiceSpec, Task};
use crate::api::{stack, task};
use crate::storage::{By, Source, StoreError, Tx};
use earlier::EarlierReplicas;
use evidence::{Evidence, awaits_success_status};
use outdated::{has_new_template, task_of_previous_spec};
use status::StatusChange;

pub(crate) use policy::{
    changes_resolution_mode, has_unfinished_update, is_in_progress, is_paused, is_rolling_back,
    is_start_first,
};
pub(crate) use target::is_outdated;

/// Maximum number of nodes that an update's status message lists as skipped for being paused.
const SKIPPED_NODES_MAX: usize = 10;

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
    let mut old_proof = stored::proof(&*tx, service)?;
    let new_hold = hold::for_spec(tx, Some(&*service), &spec);
    let paused = hold::stays_paused(service, change, new_hold).then(|| service.clone());
    if is_repeated {
        if !stack::is_stopped(&spec) {
            status::resume(service, now);
        }
    } else {
        if old_proof.is_lacking() {
            let evidence = Evidence::read(&*tx, service, now)?;
            let mut templates = [service.spec().task().clone(), spec.task().clone()];
            templates.iter_mut().for_each(normalize);
            let [from, to] = &templates;
            let has_new_image = from.container().image != to.container().image;
            old_proof =
                if (evidence.is_healthy && from != to) || (evidence.has_written && has_new_image) {
                    Proof::Good
                } else {
                    old_proof.max(evidence.proof)
                };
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
    stored::edit(tx, service, |rollout| {
        rollout.set_proof(proof);
        rollout.is_repeated = is_repeated && change != ChangeKind::Stop;
    })
}

/// Returns true if replacing `task` is the first use of a new spec, and so must begin the update.
/// Otherwise restarts could replace all outdated tasks before the service is surveyed. The survey
/// would then find nothing to update, and the new tasks would not be monitored.
pub(crate) fn begins_by_replacing(service: &Service, task: &Task) -> bool {
    Phase::of(service) == Phase::Pending
        && service.previous_spec.is_some()
        && outdated::differs_on_any_node(service, task)
}

/// Returns true if a new task must begin the update, because the previous spec already called for
/// it. That happens if a service is updated right after its creation. No task is outdated then, but
/// clients wait for an update status.
pub(crate) fn begins_with_new_task(service: &Service) -> bool {
    let mode = service.previous_spec().mode;
    Phase::of(service) == Phase::Pending
        && !matches!(mode, Some(Mode::Replicated(mode)) if mode.replicas == 0)
        && begins_by_replacing(service, &task_of_previous_spec(service))
}

/// Applies a status change. Any change but `Begin` is also added to the service's update history,
/// and its message names the cause of the failure or else the paused nodes that were skipped. It
/// also names the replicas that are left on an earlier release.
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
    before_new_spec(tx, before, service.spec(), now)?;

    let failed_task = match change.failed_task() {
        Some(task_id) => tx.get::<Task>(task_id)?,
        None => None,
    };
    let detail = match &failed_task {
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
        None => describe_skipped_nodes(&*tx, before)?,
    };
    let is_clean = detail.is_none() && matches!(change, StatusChange::Complete { failures: 0, .. });
    if let Some(detail) = detail {
        status::add_detail(&mut service, &detail);
    }
    if !is_clean
        && !is_rolling_back(&service)
        && let Some(earlier) = EarlierReplicas::read(&*tx, &service)?
    {
        status::add_detail(&mut service, &format!("left {earlier}"));
    }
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
    let failed_task = failed_task.as_deref();
    records::append(tx, before, &service, has_failed, failed_task, now)?;
    if is_rolling_back(&service) {
        hold::follow_rollback(tx, before, &mut service, now)?;
    }
    if let StatusChange::Complete {
        is_proven: true, ..
    } = change
    {
        stored::set_proof(tx, &service, Proof::Good)?;
    }
    let service = tx.update(service)?;
    crate::services::model::history::record_rollback(tx, before, service)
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
