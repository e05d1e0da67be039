//! Why something does not run: the service `swarmmanager.v1.Orchestration`.
//!
//! Every answer comes from one view of the store and from what the scheduler of the present term knows; the
//! filters and the placement are the scheduler's own. Nothing is written, but for the moves that somebody asks
//! for. Bounded: few explanations at a
//! time, one look at every node for each task that is explained, and lists that say what was left out.
//!
//! - [`task`]: what one task waits for
//! - [`service`]: the tasks of a service that wait, equal ones together
//! - [`simulate`]: where the tasks of a spec would go
//! - [`rebalance`]: which tasks would have to move for nodes to be used evenly, and the first steps
//! - [`text`]: reasons in words

mod rebalance;
mod service;
mod simulate;
mod task;
mod text;

use std::sync::Arc;

use prost::Message as _;
use prost_types::Timestamp;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::control::{self, ControlError, ControlResult, fetch, required};
use super::leader::bootstrap::default_cluster;
use super::leader::reconcile::Now;
use super::orchestrator::task::{IdSource, TaskMaker};
use super::orchestrator::updater::records;
use super::scheduler::SchedulerView;
use crate::api::admin::orchestration_server::{Orchestration, OrchestrationServer};
use crate::api::admin::{
    ExplainServiceRequest, ExplainServiceResponse, ExplainTaskRequest, ExplainTaskResponse,
    ListUpdatesRequest, ListUpdatesResponse, RebalanceRequest, RebalanceResponse,
    SimulateServiceRequest, SimulateServiceResponse,
};
use crate::api::types::{Resource, Service, ServiceSpec, Task};
use crate::storage::{ProposeError, ReadTx, Store, StoreError};

pub use text::amount;

/// Explanations that are worked on at a time; others wait for their turn.
const AT_ONCE: usize = 2;

/// Explains what the leader does. Cheap to clone.
#[derive(Clone)]
pub struct Explainer {
    store: Store,
    scheduler: SchedulerView,
    turns: Arc<Semaphore>,
}

/// What an explanation rests on.
struct ExplainContext<'a> {
    view: &'a ReadTx,
    scheduler: &'a SchedulerView,
    now: Timestamp,
}

impl ExplainContext<'_> {
    /// Makes tasks as the orchestrators would now.
    fn maker(&self) -> ControlResult<TaskMaker> {
        Ok(TaskMaker {
            cluster: default_cluster(self.view)?,
            ids: IdSource::default(),
            now: self.now,
        })
    }
}

impl Explainer {
    pub fn new(store: Store, scheduler: SchedulerView) -> Explainer {
        Explainer {
            store,
            scheduler,
            turns: Arc::new(Semaphore::new(AT_ONCE)),
        }
    }

    pub fn server(&self) -> OrchestrationServer<Explainer> {
        OrchestrationServer::new(self.clone())
    }

    pub async fn task(&self, request: ExplainTaskRequest) -> ControlResult<ExplainTaskResponse> {
        self.explain(move |ground| {
            let id = required(&request.task_id)?;
            let task = fetch::<Task>(ground.view, "task", id)?;
            Ok(ExplainTaskResponse {
                explanation: Some(task::explain(ground, &task)?),
            })
        })
        .await
    }

    pub async fn service(
        &self,
        request: ExplainServiceRequest,
    ) -> ControlResult<ExplainServiceResponse> {
        self.explain(move |ground| {
            let id = required(&request.service_id)?;
            let service = fetch::<Service>(ground.view, "service", id)?;
            service::explain(ground, &service)
        })
        .await
    }

    pub async fn simulate(
        &self,
        request: SimulateServiceRequest,
    ) -> ControlResult<SimulateServiceResponse> {
        let spec = ServiceSpec::decode(request.spec.as_slice());
        let spec = spec.map_err(|error| {
            ControlError::invalid(format!("the spec is not that of a service: {error}"))
        })?;
        control::check_service_spec(&spec)?;
        self.explain(move |ground| simulate::run(ground, spec))
            .await
    }

    pub async fn updates(&self, request: ListUpdatesRequest) -> ControlResult<ListUpdatesResponse> {
        self.explain(move |ground| {
            let id = required(&request.service_id)?;
            fetch::<Service>(ground.view, "service", id)?;
            let resource = ground.view.get::<Resource>(id)?;
            let updates = resource.as_deref().map(records::read);
            Ok(ListUpdatesResponse {
                updates: updates.unwrap_or_default(),
            })
        })
        .await
    }

    pub async fn rebalance(&self, request: RebalanceRequest) -> ControlResult<RebalanceResponse> {
        let planned = self.explain(move |ground| rebalance::plan(ground, &request));
        let (mut answer, beginnings) = planned.await?;
        let started = rebalance::begin(&self.store, beginnings).await?;
        answer.in_progress += started.len() as u64;
        answer.started = u32::try_from(started.len()).unwrap_or(u32::MAX);
        answer.moves.retain(|one| !started.contains(&one.task_id));
        Ok(answer)
    }

    /// Works on a thread that may block, when it is this call's turn.
    async fn explain<R: Send + 'static>(
        &self,
        f: impl FnOnce(&ExplainContext<'_>) -> ControlResult<R> + Send + 'static,
    ) -> ControlResult<R> {
        let interrupted = || ControlError::Internal("the explanation was interrupted".to_owned());
        let turn = self.turns.clone().acquire_owned().await;
        let turn = turn.map_err(|_| interrupted())?;
        let (store, scheduler) = (self.store.clone(), self.scheduler.clone());
        let work = move || {
            let _turn = turn;
            store.view(|view| {
                f(&ExplainContext {
                    view,
                    scheduler: &scheduler,
                    now: Now::system().wall,
                })
            })
        };
        let work = tokio::task::spawn_blocking(work);
        work.await.map_err(|_| interrupted())?
    }
}

#[tonic::async_trait]
impl Orchestration for Explainer {
    async fn explain_task(
        &self,
        request: Request<ExplainTaskRequest>,
    ) -> Result<Response<ExplainTaskResponse>, Status> {
        Ok(Response::new(self.task(request.into_inner()).await?))
    }

    async fn explain_service(
        &self,
        request: Request<ExplainServiceRequest>,
    ) -> Result<Response<ExplainServiceResponse>, Status> {
        Ok(Response::new(self.service(request.into_inner()).await?))
    }

    async fn simulate_service(
        &self,
        request: Request<SimulateServiceRequest>,
    ) -> Result<Response<SimulateServiceResponse>, Status> {
        Ok(Response::new(self.simulate(request.into_inner()).await?))
    }

    async fn list_updates(
        &self,
        request: Request<ListUpdatesRequest>,
    ) -> Result<Response<ListUpdatesResponse>, Status> {
        Ok(Response::new(self.updates(request.into_inner()).await?))
    }

    async fn rebalance(
        &self,
        request: Request<RebalanceRequest>,
    ) -> Result<Response<RebalanceResponse>, Status> {
        let answer = Explainer::rebalance(self, request.into_inner()).await?;
        Ok(Response::new(answer))
    }
}

/// This manager does not lead, or not yet: whoever asks again finds the one that does.
fn not_leading() -> ControlError {
    ControlError::Store(StoreError::Propose(ProposeError::NotLeader))
}
