//! Desired, running and completed task counts per service.
//!
//! A task on a down node keeps its last reported state, but does not count as running.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use tonic::Response;

use crate::api::task::{COMPLETE, RUNNING, is_job};
use crate::api::types::list_service_statuses_response::ServiceStatus;
use crate::api::types::service_spec::Mode;
use crate::api::types::*;
use crate::services::control::ControlService;
use crate::services::control::error::ControlResult;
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

/// Counts a service's tasks. Uses the store's counters, except for a job, whose tasks are scanned
/// because only those of its current iteration (run) count.
fn status_of(tx: &ReadTx, id: &str) -> ControlResult<ServiceStatus> {
    let service = tx.get::<Service>(id)?.unwrap_or_default();
    let counts = tx.task_counts_of_service(id);
    let iteration = is_job(&service).then(|| service.job_status().job_iteration().index);
    let (mut running, mut completed, mut unfinished) = (0, 0, 0);
    if let Some(index) = iteration {
        tx.each::<Task>(By::ServiceId(id.to_owned()), |task| {
            if task.job_iteration == Some(Version { index }) {
                let state = task.status().state;
                running += u64::from(state == RUNNING);
                completed += u64::from(state == COMPLETE);
                unfinished += u64::from(task.desired_state <= COMPLETE && state != COMPLETE);
            }
        })?;
    } else {
        running = counts.observed(TaskState::Running);
    }
    // The counts of running tasks on down nodes are keyed by service ID and job iteration.
    let on_down_nodes = tx.running_on_down_nodes()?.get(&(id.to_owned(), iteration));
    Ok(ServiceStatus {
        service_id: id.to_owned(),
        running_tasks: running.saturating_sub(on_down_nodes.copied().unwrap_or(0)),
        completed_tasks: completed,
        desired_tasks: match &service.spec().mode {
            Some(Mode::Replicated(mode)) => mode.replicas,
            Some(Mode::Global(_)) => {
                counts.desired(TaskState::Running) + counts.desired(TaskState::Ready)
            }
            Some(Mode::ReplicatedJob(mode)) => mode.max_concurrent,
            Some(Mode::GlobalJob(_)) => unfinished,
            None => 0,
        },
    })
}
