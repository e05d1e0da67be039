//! Desired, running and completed task counts per service.
//!
//! A task on a down node keeps its last reported state, but does not count as running.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use tonic::Response;

use crate::api::types::list_service_statuses_response::ServiceStatus;
use crate::api::types::service_spec::Mode;
use crate::api::types::*;
use crate::services::control::ControlService;
use crate::services::control::error::ControlResult;
use crate::services::orchestrator::task::{COMPLETE, RUNNING};
use crate::storage::{By, ReadTx};

impl ControlService {
    /// Returns one status per requested ID, in order. An unknown service has zero desired tasks.
    pub(crate) async fn list_service_statuses(
        &self,
        request: ListServiceStatusesRequest,
    ) -> ControlResult<Response<ListServiceStatusesResponse>> {
        self.list(move |tx| {
            let mut cache: HashMap<&str, ServiceStatus> = HashMap::new();
            let mut statuses = Vec::with_capacity(request.services.len());
            for id in &request.services {
                let status = match cache.entry(id) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => entry.insert(status_of(tx, id)?),
                };
                statuses.push(status.clone());
            }
            Ok(ListServiceStatusesResponse { statuses })
        })
        .await
    }
}

/// Counts a service's tasks. Uses the store's counters, except for jobs, which count per iteration.
fn status_of(tx: &ReadTx, id: &str) -> ControlResult<ServiceStatus> {
    let on_down_nodes = tx.running_on_down_nodes()?;
    let on_down_nodes = |iteration| {
        on_down_nodes
            .get(&(id.to_owned(), iteration))
            .copied()
            .unwrap_or(0)
    };
    let service = tx.get::<Service>(id)?;
    let spec = service.as_ref().and_then(|service| service.spec.as_ref());
    let mode = spec.and_then(|spec| spec.mode.as_ref());
    let mut status = ServiceStatus {
        service_id: id.to_owned(),
        ..Default::default()
    };
    if matches!(mode, Some(Mode::ReplicatedJob(_) | Mode::GlobalJob(_))) {
        let job = service.as_ref().and_then(|service| service.job_status);
        let iteration = job.unwrap_or_default().job_iteration.unwrap_or_default();
        count_job(tx, &mut status, mode, iteration.index)?;
        status.running_tasks = status
            .running_tasks
            .saturating_sub(on_down_nodes(Some(iteration.index)));
        return Ok(status);
    }
    let tasks = tx.task_counts_of_service(id);
    status.running_tasks = tasks
        .observed(TaskState::Running)
        .saturating_sub(on_down_nodes(None));
    status.desired_tasks = match mode {
        Some(Mode::Replicated(mode)) => mode.replicas,
        Some(Mode::Global(_)) => {
            tasks.desired(TaskState::Running) + tasks.desired(TaskState::Ready)
        }
        _ => 0,
    };
    Ok(status)
}

/// Counts the tasks of a job's current iteration.
fn count_job(
    tx: &ReadTx,
    status: &mut ServiceStatus,
    mode: Option<&Mode>,
    iteration: u64,
) -> ControlResult<()> {
    let mut unfinished = 0;
    tx.each::<Task>(By::ServiceId(status.service_id.clone()), |task| {
        if task.job_iteration == Some(Version { index: iteration }) {
            let state = task.status().state;
            status.running_tasks += u64::from(state == RUNNING);
            status.completed_tasks += u64::from(state == COMPLETE);
            unfinished += u64::from(task.desired_state <= COMPLETE && state != COMPLETE);
        }
    })?;
    status.desired_tasks = match mode {
        Some(Mode::ReplicatedJob(mode)) => mode.max_concurrent,
        Some(Mode::GlobalJob(_)) => unfinished,
        _ => 0,
    };
    Ok(())
}
