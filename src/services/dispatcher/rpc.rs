//! The gRPC handlers, which identify the caller and delegate to the current leadership term.
//!
//! The node ID always comes from the caller's certificate, never from the request.

use std::sync::Arc;

use prost::Message as _;
use tonic::{Request, Response, Status};

use super::active::ActiveTerm;
use super::counters::add;
use super::error::DispatcherError;
use super::feed::Feed;
use super::registry::session::OpenStream;
use super::session::{self, Registration};
use super::settings::{STATUS_BYTES_MAX, STATUS_TEXT_BYTES_MAX};
use super::writes::{NodeUpdate, TaskReport};
use super::{Dispatcher, assignments, task_stream};
use crate::api::time;
use crate::api::types::dispatcher_server::Dispatcher as DispatcherApi;
use crate::api::types::update_task_status_request::TaskStatusUpdate;
use crate::api::types::{
    AssignmentsMessage, AssignmentsRequest, HeartbeatRequest, HeartbeatResponse, SessionMessage,
    SessionRequest, Task, TaskState, TaskStatus, TasksMessage, TasksRequest,
    UpdateTaskStatusRequest, UpdateTaskStatusResponse, UpdateVolumeStatusRequest,
    UpdateVolumeStatusResponse,
};
use crate::identity::Caller;

/// Returns the authenticated caller, which must have a node ID.
fn caller<T>(request: &Request<T>) -> Result<Caller, Status> {
    let caller = Caller::of(request)?;
    if caller.node_id.is_empty() {
        return Err(DispatcherError::Anonymous.into());
    }
    Ok(caller)
}

impl ActiveTerm {
    /// Reserves a stream in the caller's session.
    fn open_stream(&self, node_id: &str, session_id: &str) -> Result<OpenStream, DispatcherError> {
        let session = self.registry.lock().session(node_id, session_id)?;
        session.open_stream(self.settings.session_streams_max)
    }

    /// Validates status updates. Skips those without a status or for a deleted task, so that the
    /// agent does not retry them forever. A task of another node fails the whole request.
    fn validate_reports(
        &self,
        node_id: &Arc<str>,
        updates: Vec<TaskStatusUpdate>,
    ) -> Result<Vec<TaskReport>, DispatcherError> {
        self.store.view(|tx| {
            let mut reports = Vec::with_capacity(updates.len());
            for TaskStatusUpdate { task_id, status } in updates {
                let Some(mut status) = status else { continue };
                truncate_messages(&mut status);
                check_status(&task_id, &status)?;
                let Some(task) = tx.get::<Task>(&task_id)? else {
                    continue;
                };
                if task.node_id.as_str() != &**node_id {
                    return Err(DispatcherError::ForeignTask);
                }
                reports.push(TaskReport {
                    node_id: Arc::clone(node_id),
                    task_id,
                    status,
                });
            }
            Ok(reports)
        })
    }

    async fn update_task_status(
        &self,
        node_id: &str,
        request: UpdateTaskStatusRequest,
    ) -> Result<(), DispatcherError> {
        let session = self.registry.lock().session(node_id, &request.session_id)?;
        let reports = self.validate_reports(&session.node_id, request.updates)?;
        let count = reports.len();
        let queued = async {
            tokio::select! {
                biased;
                reason = session.ended() => Err(reason.error()),
                queued = self.writer.report_tasks(reports) => queued,
            }
        };
        self.tracker.track_future(queued).await?;
        add(&self.counters.task_reports, count);
        Ok(())
    }
}

/// Truncates the messages of an oversized status, which may quote the task's spec. Rejecting it
/// would end the node's session, and the agent would resend it in every new session.
fn truncate_messages(status: &mut TaskStatus) {
    if status.encoded_len() <= STATUS_BYTES_MAX {
        return;
    }
    for text in [&mut status.message, &mut status.err] {
        text.truncate(text.floor_char_boundary(STATUS_TEXT_BYTES_MAX));
    }
}

fn check_status(task_id: &str, status: &TaskStatus) -> Result<(), DispatcherError> {
    if TaskState::try_from(status.state).is_err() {
        return Err(DispatcherError::UnknownTaskState {
            task_id: task_id.to_owned(),
            state: status.state,
        });
    }
    let bytes = status.encoded_len();
    if bytes > STATUS_BYTES_MAX {
        return Err(DispatcherError::TooLarge {
            what: format!("status of task {task_id}"),
            bytes,
            bytes_max: STATUS_BYTES_MAX,
        });
    }
    Ok(())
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
        let caller = caller(&request)?;
        let active = self.active()?;
        let request = request.into_inner();
        let registration = {
            let managers = active.managers.borrow();
            Registration::new(&caller, request.session_id, request.description, &managers)?
        };
        let session = active.open_session(registration).await?;
        let stream = session.open_stream(active.settings.session_streams_max)?;
        Ok(Response::new(session::start(&active, stream).await?))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let caller = caller(&request)?;
        let active = self.active()?;
        let period = active.jittered_period();
        let deadline = active.heartbeat_deadline(period);
        let session_id = &request.get_ref().session_id;
        active.with_registry(|registry| -> Result<(), DispatcherError> {
            if let Some(late_node) = registry.heartbeat(&caller.node_id, session_id, deadline)? {
                active.writer.update_node(late_node, NodeUpdate::ready());
            }
            Ok(())
        })?;
        add(&active.counters.heartbeats, 1);
        Ok(Response::new(HeartbeatResponse {
            period: Some(time::from_std(period)),
        }))
    }

    async fn update_task_status(
        &self,
        request: Request<UpdateTaskStatusRequest>,
    ) -> Result<Response<UpdateTaskStatusResponse>, Status> {
        let caller = caller(&request)?;
        let active = self.active()?;
        let request = request.into_inner();
        active.update_task_status(&caller.node_id, request).await?;
        Ok(Response::new(UpdateTaskStatusResponse {}))
    }

    async fn update_volume_status(
        &self,
        request: Request<UpdateVolumeStatusRequest>,
    ) -> Result<Response<UpdateVolumeStatusResponse>, Status> {
        let caller = caller(&request)?;
        let active = self.active()?;
        let session_id = &request.get_ref().session_id;
        active
            .registry
            .lock()
            .session(&caller.node_id, session_id)?;
        Err(DispatcherError::VolumesUnsupported.into())
    }

    async fn tasks(
        &self,
        request: Request<TasksRequest>,
    ) -> Result<Response<Self::TasksStream>, Status> {
        let caller = caller(&request)?;
        let active = self.active()?;
        let stream = active.open_stream(&caller.node_id, &request.get_ref().session_id)?;
        Ok(Response::new(task_stream::start(&active, stream)?))
    }

    async fn assignments(
        &self,
        request: Request<AssignmentsRequest>,
    ) -> Result<Response<Self::AssignmentsStream>, Status> {
        let caller = caller(&request)?;
        let active = self.active()?;
        let stream = active.open_stream(&caller.node_id, &request.get_ref().session_id)?;
        Ok(Response::new(assignments::start(&active, stream).await?))
    }
}
