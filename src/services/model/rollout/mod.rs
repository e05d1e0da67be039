//! The rollout of a service: the spec that it should run, and the one that last worked.
//!
//! A rollout has a [`Phase`], which `status` advances, and a *last good* spec, which is the target
//! of a rollback. The phase does not tell whether a spec is good: a paused release may recover, and
//! a completed one may never have had a task. Only its tasks can prove that (`evidence`), and
//! `stored` keeps the result, since old tasks are deleted. From these, `target` tells which spec a
//! slot should run.

pub(crate) mod dependencies;
pub(crate) mod evidence;
pub(crate) mod fallback;
pub(crate) mod hold;
pub(crate) mod outdated;
pub(crate) mod policy;
pub(crate) mod records;
pub(crate) mod status;
pub(crate) mod stored;
pub(crate) mod target;

use std::sync::Arc;

use prost_types::Timestamp;
use tracing::warn;

use super::volumes::tasks::before_new_spec;
use super::workload::Phase;
use crate::api::admin::stored_rollout::Proof;
use crate::api::naming::node_name;
use crate::api::task;
use crate::api::types::service_spec::Mode;
use crate::api::types::{Endpoint, Node, Service, Task};
use crate::storage::{By, StoreError, Tx};
use status::StatusChange;

pub(crate) use policy::{
    changes_resolution_mode, has_unfinished_update, is_in_progress, is_paused, is_rolling_back,
    is_start_first,
};
pub(crate) use stored::{may_roll_back, replace_spec};
pub(crate) use target::is_outdated;

/// Maximum number of nodes that an update's status message lists as skipped for being paused.
const SKIPPED_NODES_MAX: usize = 10;

/// Returns a task with the fields of the previous spec that decide whether it is outdated.
fn task_of_previous_spec(service: &Service) -> Task {
    let previous = service.previous_spec();
    Task {
        spec: previous.task.clone(),
        endpoint: Some(Endpoint {
            spec: previous.endpoint.clone(),
            ..Endpoint::default()
        }),
        ..Task::default()
    }
}

/// Begins the update if restarting `task` is the first use of a new spec. Otherwise restarts could
/// replace all outdated tasks before the service is surveyed. The survey would then find nothing to
/// update, and the new tasks would not be monitored.
pub(crate) fn begin_if_outdated(
    tx: &mut Tx,
    service: &Service,
    task: &Task,
    now: Timestamp,
) -> Result<(), StoreError> {
    let has_new_spec = Phase::of(service) == Phase::Pending && service.previous_spec.is_some();
    if has_new_spec && outdated::differs_on_any_node(service, task) {
        write_status(tx, service, &StatusChange::Begin, now)?;
    }
    Ok(())
}

/// Begins the update if a task is about to be created that the previous spec already called for, as
/// when a service is updated right after its creation. No task is outdated then, but clients wait
/// for an update status.
pub(crate) fn begin_if_tasks_were_pending(
    tx: &mut Tx,
    service: &Service,
    now: Timestamp,
) -> Result<(), StoreError> {
    let previous = service.previous_spec();
    let had_no_replicas =
        matches!(previous.mode, Some(Mode::Replicated(mode)) if mode.replicas == 0);
    if Phase::of(service) != Phase::Pending || had_no_replicas {
        return Ok(());
    }
    begin_if_outdated(tx, service, &task_of_previous_spec(service), now)
}

/// Applies a status change. Any change but `Begin` is also added to the service's update history,
/// and its message names the cause of the failure or else the paused nodes that were skipped.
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
                task = task.id,
                node = task.node_id,
                cause,
                "update failed"
            );
            Some(cause).filter(|cause| !cause.is_empty())
        }
        None => describe_skipped_nodes(before, |by| tx.find::<Task>(by), |id| tx.get::<Node>(id))?,
    };
    if let Some(detail) = detail {
        status::add_detail(&mut service, &detail);
    }
    records::append(tx, before, &service, change, failed_task.as_deref(), now)?;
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
    service: &Service,
    find_tasks: impl FnOnce(By) -> Result<Vec<Arc<Task>>, StoreError>,
    get_node: impl Fn(&str) -> Result<Option<Arc<Node>>, StoreError>,
) -> Result<Option<String>, StoreError> {
    if !task::is_global(service) || task::is_job(service) {
        return Ok(None);
    }
    let mut names = Vec::new();
    for task in find_tasks(By::ServiceId(service.id.clone()))? {
        if task::is_runnable(&task)
            && let Some(node) = get_node(&task.node_id)?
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
