//! The gRPC handlers, which identify the caller and delegate to the current leadership term.
//!
//! The node ID always comes from the caller's certificate, never from the request.

use std::sync::Arc;

use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::active::ActiveTerm;
use super::error::DispatcherError;
use super::feed::Feed;
use super::local_path::LocalPath;
use super::registry::inventory::Collector;
use super::registry::session::LiveSession;
use super::session::{self, Keys, Registration};
use super::settings::AGENT_TIMEOUT;
use super::writes::{NodeUpdate, TaskReport, supersedes};
use super::{Dispatcher, assignments, task_stream, volumes};
use crate::api::admin::RestoredNode;
use crate::api::types::dispatcher_server::Dispatcher as DispatcherApi;
use crate::api::types::update_task_status_request::TaskStatusUpdate;
use crate::api::types::{
    AssignmentsMessage, AssignmentsRequest, HeartbeatRequest, HeartbeatResponse, Node,
    SessionMessage, SessionRequest, Task, TaskState, TasksMessage, TasksRequest,
    UpdateTaskStatusRequest, UpdateTaskStatusResponse, UpdateVolumeStatusRequest,
    UpdateVolumeStatusResponse,
};
use crate::api::{pair, task, time};
use crate::identity::Caller;
use crate::services::model::node_limits::truncate_status;
use crate::services::model::restore;
use crate::services::server::quota::Holder;
use crate::storage::{ReadTx, Source as _};

impl Dispatcher {
    /// Returns the authenticated caller, which must have a node ID, and the current term.
    fn accept<T>(&self, request: &Request<T>) -> Result<(Caller, Arc<ActiveTerm>), Status> {
        let caller = Caller::of(request)?;
        if caller.node_id.is_empty() {
            return Err(DispatcherError::Anonymous.into());
        }
        Ok((caller, self.active()?))
    }
}

impl ActiveTerm {
    /// Returns the caller's session.
    fn session(&self, caller: &Caller, id: &str) -> Result<Arc<LiveSession>, DispatcherError> {
        self.registry.lock().session(&caller.node_id, id)
    }

    /// Adds status updates to the list of tasks that a node reports after a restore. Returns the
    /// updates about tasks that the store has on this node.
    fn collect_inventory(
        &self,
        session: &LiveSession,
        updates: Vec<TaskStatusUpdate>,
    ) -> Result<Vec<TaskStatusUpdate>, DispatcherError> {
        let mut collector = session.collector.lock();
        let Some(collector) = &mut *collector else {
            return Ok(updates);
        };

        let view = self.store.view(ReadTx::clone);
        let is_paused = restore::phase(&view)?.is_paused();
        let mut known = Vec::new();
        for update in updates {
            let task = view.get::<Task>(&update.task_id)?;
            if task.is_some_and(|task| task::is_placed(&task) && *task.node_id == *session.node_id)
            {
                collector.add_known(&update.task_id);
                known.push(update);
            } else if let Some(status) = &update.status
                && let Some(inventory) = collector.add_unknown(&update.task_id, status, is_paused)
            {
                self.writer.store_inventory(&session.node_id, inventory);
            }
        }
        Ok(known)
    }

    /// Validates status updates. Skips those without a status or for a deleted task, so that the
    /// agent does not retry them forever. A task of another node fails the whole request. Also
    /// skips those that are already stored: an agent reports on all its tasks in every new session.
    ///
    /// A task has few states, so reports that advance its state are always stored. Reports that
    /// only rewrite the status within the same state are skipped beyond the node's rate limit.
    fn validate_reports(
        &self,
        node_id: &Arc<str>,
        updates: Vec<TaskStatusUpdate>,
    ) -> Result<Vec<TaskReport>, DispatcherError> {
        let holder = Some(Holder::Node(node_id.to_string()));
        self.store.view(|tx| {
            let mut reports = Vec::with_capacity(updates.len());
            for TaskStatusUpdate { task_id, status } in updates {
                let Some(mut status) = status else { continue };
                let Some(task) = tx.get::<Task>(&task_id)? else {
                    continue;
                };
                if task.node_id.as_str() != &**node_id {
                    return Err(DispatcherError::ForeignTask);
                }

                let state = status.state;
                let stored = task.status();
                if TaskState::try_from(state).is_err() {
                    return Err(DispatcherError::UnknownTaskState { task_id, state });
                }
                truncate_status(&mut status, &task);

                let is_rewrite = state == stored.state;
                let is_excess = is_rewrite && self.status_rewrites.blocked_until(&holder).is_some();
                // A node knows the task IDs of its network attachments before they are assigned,
                // but must not report on them until then.
                if is_excess || stored.state < task::ASSIGNED || !supersedes(&status, stored) {
                    continue;
                }

                self.status_rewrites.charge(&holder, is_rewrite.into());
                reports.push(TaskReport {
                    node_id: Arc::clone(node_id),
                    task_id,
                    status,
                });
            }
            Ok(reports)
        })
    }
}

/// Redirects an Engine to the manager on its own host, instead of opening a session.
async fn turn_away_engine(
    active: &ActiveTerm,
    caller: &Caller,
    path: &LocalPath<'_>,
    session_id: String,
) -> Feed<SessionMessage> {
    let store = &active.store;
    let id = caller.node_id.as_str();
    if *path.manager_id != *active.node_id && store.view(restore::is_paused) {
        let record =
            store.update(|tx| restore::edit_node(tx, id, |node| node.was_turned_away = true));
        let _ = tokio::time::timeout(AGENT_TIMEOUT, Box::pin(record)).await;
    }

    // An Engine that has had a session since its start is the original, and still has its
    // containers. It has picked the wrong manager, or its own is locked.
    if session_id.is_empty() {
        active.detect_copy(caller, path.manager_id);
    } else if !pair::is_retired(path.engine) {
        active.lock_out(id);
    }
    session::redirect(active, caller, path, session_id).await
}

#[tonic::async_trait]
impl DispatcherApi for Dispatcher {
    type SessionStream = Feed<SessionMessage>;
    type TasksStream = Feed<TasksMessage>;
    type AssignmentsStream = Feed<AssignmentsMessage>;

    async fn session(
        &self,
        request: Request<SessionRequest>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let received_at = Instant::now();
        self.wait_for_start().await;
        let (mut caller, active) = self.accept(&request)?;
        let request = request.into_inner();

        let store = &active.store;
        let id = caller.node_id.as_str();
        let node = store
            .view(|tx| tx.get::<Node>(id))
            .map_err(DispatcherError::from)?;
        let restored = store
            .view(|view| view.get_record::<RestoredNode>(id))
            .map_err(DispatcherError::from)?;

        // During a restore, record a node that the backup lacks, so that the operator learns of it.
        if node.is_none() && store.view(restore::is_paused) {
            let ip = caller.remote_addr.map(|addr| addr.ip());
            let record = store.update(|tx| restore::record_unknown_node(tx, id, ip));
            // The agent calls again, so a write that fails is repeated.
            let _ = tokio::time::timeout(AGENT_TIMEOUT, Box::pin(record)).await;
        }

        // With autolock, the Engine on a manager's host is served only through that manager.
        if let Some(path) = node.as_deref().and_then(LocalPath::of) {
            if path.carries(&caller, &active.node_id) {
                // The address of a local connection says nothing about the host.
                caller.remote_addr = None;
            } else if active.cluster_info.borrow().autolock {
                let redirect = turn_away_engine(&active, &caller, &path, request.session_id).await;
                return Ok(Response::new(redirect));
            }
        }

        // An agent without an earlier session has just started, and has no keys to replace.
        let keys = match &restored {
            Some(node) if !node.has_keys && !request.session_id.is_empty() => Keys::OfLostCluster,
            _ => Keys::Current,
        };
        let registration = {
            let managers = active.managers.borrow();
            let manager_id = node.as_deref().and_then(pair::swarmd_id);
            Registration::new(
                &caller,
                manager_id,
                request.session_id,
                request.description,
                &managers,
            )
        };

        // A node of a restored cluster also gets a collector, which lists the tasks that it
        // reports.
        let session = active.open_session(registration, received_at).await?;
        *session.collector.lock() = restored.map(Collector::new);
        let stream = session.open_stream();
        Ok(Response::new(session::start(&active, stream, keys).await?))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let (caller, active) = self.accept(&request)?;
        let mut period = active.jittered_period();
        let deadline = active.heartbeat_deadline(period);

        let session_id = &request.get_ref().session_id;
        let session = active.with_registry(|registry| {
            // A node that missed a heartbeat was stored as disconnected, so mark it ready again.
            if let Some(late_node) = registry.heartbeat(&caller.node_id, session_id, deadline)? {
                active.writer.update_node(late_node, NodeUpdate::ready());
            }

            // Once a second host with this identity has gone, clear the warning in the node's
            // status.
            if registry.forget_silent_copy(&caller.node_id, Instant::now()) {
                let node_id = caller.node_id.as_str().into();
                active.writer.update_node(node_id, NodeUpdate::ready());
            }
            registry.session(&caller.node_id, session_id)
        })?;

        // After a restore, heartbeats also tell when the node has finished reporting its tasks.
        if let Some(collector) = &mut *session.collector.lock() {
            if let Some(inventory) = collector.record_heartbeat() {
                active.writer.store_inventory(&session.node_id, inventory);
            }
            period = collector.heartbeat_period(period);
        }
        Ok(Response::new(HeartbeatResponse {
            period: Some(time::from_std(period)),
        }))
    }

    async fn update_task_status(
        &self,
        request: Request<UpdateTaskStatusRequest>,
    ) -> Result<Response<UpdateTaskStatusResponse>, Status> {
        let (caller, active) = self.accept(&request)?;
        let request = request.into_inner();
        let session = active.session(&caller, &request.session_id)?;

        let report_count = request.updates.len();
        let updates = active.collect_inventory(&session, request.updates)?;
        let reports = active.validate_reports(&session.node_id, updates)?;

        // Makes the end of the term wait for this call.
        let _tracked = active.tracker.token();
        tokio::select! {
            biased;
            reason = session.ended() => return Err(reason.error().into()),
            queued = active.writer.report_tasks(reports) => queued?,
        }
        active.counters.task_reports.add(report_count);
        Ok(Response::new(UpdateTaskStatusResponse {}))
    }

    async fn update_volume_status(
        &self,
        request: Request<UpdateVolumeStatusRequest>,
    ) -> Result<Response<UpdateVolumeStatusResponse>, Status> {
        let (caller, active) = self.accept(&request)?;
        let request = request.into_inner();
        let session = active.session(&caller, &request.session_id)?;
        for update in request.updates.iter().filter(|update| update.unpublished) {
            volumes::report(&active, &session, &update.id).map_err(DispatcherError::from)?;
        }
        Ok(Response::new(UpdateVolumeStatusResponse {}))
    }

    async fn tasks(
        &self,
        request: Request<TasksRequest>,
    ) -> Result<Response<Self::TasksStream>, Status> {
        let (caller, active) = self.accept(&request)?;
        let session = active.session(&caller, &request.get_ref().session_id)?;
        let stream = session.open_stream();
        Ok(Response::new(task_stream::start(&active, stream)?))
    }

    async fn assignments(
        &self,
        request: Request<AssignmentsRequest>,
    ) -> Result<Response<Self::AssignmentsStream>, Status> {
        let (caller, active) = self.accept(&request)?;
        let session = active.session(&caller, &request.get_ref().session_id)?;
        let stream = session.open_stream();
        Ok(Response::new(assignments::start(&active, stream).await?))
    }
}
