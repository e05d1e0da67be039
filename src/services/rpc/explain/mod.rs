//! The `swarmmanager.v1.Orchestration` service: explains why tasks are not running, lists a
//! service's updates and rebalances services.
//!
//! Each response is computed from one store view and the leader's scheduler state, using the
//! scheduler's own filters. Only rebalancing writes to the store. The number of concurrent
//! requests and the length of each list in a response are limited.

mod convergence;
mod quoting;
mod rebalance;
mod service;
mod task;

use std::sync::Arc;

use prost_types::Timestamp;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::control::{ControlError, ControlResult, fetch, required};
use crate::api::admin::orchestration_server::{Orchestration, OrchestrationServer};
use crate::api::admin::{
    ExplainServiceRequest, ExplainServiceResponse, ExplainTaskRequest, ExplainTaskResponse,
    ExplainUpdatesRequest, ExplainUpdatesResponse, GetProgressRequest, ListUpdatesRequest,
    ListUpdatesResponse, RebalanceRequest, RebalanceResponse, ServiceProgress,
};
use crate::api::types::{Service, Task};
use crate::services::controllers::scheduler::SchedulerView;
use crate::services::leader::reconcile::Now;
use crate::services::model::cluster::default_cluster;
use crate::services::model::finder::Waits;
use crate::services::model::progress::{Nodes, Progress, TaskScan};
use crate::services::model::restore;
use crate::services::model::rollout::records;
use crate::services::model::tasks::lifecycle::{IdSource, TaskFactory};
use crate::services::model::workload::monitor_period;
use crate::storage::{ProposeError, ReadTx, Store, StoreError};
use quoting::Quoting;

const CONCURRENT_REQUESTS_MAX: usize = 2;

/// The gRPC service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Explainer {
    store: Store,
    scheduler: SchedulerView,
    permits: Arc<Semaphore>,
}

/// The state that one request is answered from.
struct ExplainContext<'a> {
    view: &'a ReadTx,
    scheduler: &'a SchedulerView,
    waits: Waits<'a>,
    now: Timestamp,
}

impl ExplainContext<'_> {
    /// Returns a task factory with the cluster's current defaults.
    fn factory(&self) -> ControlResult<TaskFactory> {
        Ok(TaskFactory {
            cluster: default_cluster(self.view)?,
            ids: IdSource::default(),
            now: self.now,
        })
    }

    fn progress(&self, service: &Service, nodes: &Nodes) -> ControlResult<(Progress, TaskScan)> {
        let progress = Progress::of(self.view, service, nodes)?;
        let stable_after = monitor_period(service);
        let scan = TaskScan::read(self.view, service, nodes, progress, stable_after, self.now)?;
        Ok((progress, scan))
    }
}

impl Explainer {
    pub(crate) fn new(store: Store, scheduler: SchedulerView) -> Explainer {
        Explainer {
            store,
            scheduler,
            permits: Arc::new(Semaphore::new(CONCURRENT_REQUESTS_MAX)),
        }
    }

    pub(crate) fn server(&self) -> OrchestrationServer<Explainer> {
        OrchestrationServer::new(self.clone())
    }

    /// Runs `handler` on the blocking pool, within the concurrency limit.
    async fn run_with_context<R: Send + 'static>(
        &self,
        handler: impl FnOnce(&ExplainContext<'_>) -> ControlResult<R> + Send + 'static,
    ) -> ControlResult<R> {
        let interrupted = || ControlError::Internal("the explanation was interrupted".to_owned());
        let permit = self.permits.clone().acquire_owned().await;
        let permit = permit.map_err(|_| interrupted())?;

        // The permit moves into the closure, because blocking work goes on even if the request is
        // cancelled.
        let store = self.store.clone();
        let scheduler = self.scheduler.clone();
        let work = move || {
            let _permit = permit;
            let now = Now::system().wall;
            let survey = |task: &Task| {
                let preassigned = Some(task.node_id.as_str()).filter(|id| !id.is_empty());
                scheduler.survey(&task.service_id, &scheduler.requirements(task), preassigned)
            };
            store.view(|view| {
                handler(&ExplainContext {
                    view,
                    scheduler: &scheduler,
                    waits: Waits::new(view, now).with_scheduler(&survey),
                    now,
                })
            })
        };
        crate::runtime::spawn_blocking(work)
            .await
            .map_err(|_| interrupted())?
    }
}

#[tonic::async_trait]
impl Orchestration for Explainer {
    async fn explain_task(
        &self,
        request: Request<ExplainTaskRequest>,
    ) -> Result<Response<ExplainTaskResponse>, Status> {
        let response = self.run_with_context(move |context| {
            let task = fetch::<Task>(context.view, required(&request.get_ref().task_id)?)?;
            let explanation = Some(task::explain(context, &Arc::new(task), Quoting::Full)?);
            Ok(ExplainTaskResponse { explanation })
        });
        Ok(Response::new(response.await?))
    }

    async fn explain_service(
        &self,
        request: Request<ExplainServiceRequest>,
    ) -> Result<Response<ExplainServiceResponse>, Status> {
        let response = self.run_with_context(move |context| {
            let id = required(&request.get_ref().service_id)?;
            service::explain(context, &fetch::<Service>(context.view, id)?, Quoting::Full)
        });
        Ok(Response::new(response.await?))
    }

    async fn explain_updates(
        &self,
        _request: Request<ExplainUpdatesRequest>,
    ) -> Result<Response<ExplainUpdatesResponse>, Status> {
        let response = self.run_with_context(service::explain_updates);
        Ok(Response::new(response.await?))
    }

    async fn get_progress(
        &self,
        request: Request<GetProgressRequest>,
    ) -> Result<Response<ServiceProgress>, Status> {
        let response = self.run_with_context(move |context| {
            let id = required(&request.get_ref().service_id)?;
            convergence::assess(context, &fetch::<Service>(context.view, id)?)
        });
        Ok(Response::new(response.await?))
    }

    async fn list_updates(
        &self,
        request: Request<ListUpdatesRequest>,
    ) -> Result<Response<ListUpdatesResponse>, Status> {
        let response = self.run_with_context(move |context| {
            let id = required(&request.get_ref().service_id)?;
            // Fails if the service does not exist.
            fetch::<Service>(context.view, id)?;
            let updates = records::get(context.view, id)?.updates;
            Ok(ListUpdatesResponse { updates })
        });
        Ok(Response::new(response.await?))
    }

    async fn rebalance(
        &self,
        request: Request<RebalanceRequest>,
    ) -> Result<Response<RebalanceResponse>, Status> {
        let plan =
            self.run_with_context(move |context| rebalance::plan(context, request.get_ref()));
        let (mut response, ready_moves) = plan.await?;
        let started = rebalance::begin(&self.store, ready_moves).await?;
        response.in_progress += started.len() as u64;
        response.started = u32::try_from(started.len()).unwrap_or(u32::MAX);
        let moves = &mut response.moves;
        moves.retain(|planned| !started.contains(&planned.task_id));
        Ok(Response::new(response))
    }
}

/// Returns the error for a manager whose scheduler is not running.
fn no_scheduler_error(view: &ReadTx) -> ControlError {
    if restore::is_paused(view) {
        return ControlError::precondition(restore::PAUSED);
    }
    ControlError::Store(StoreError::Propose(ProposeError::NotLeader))
}
