//! Test doubles: an in-memory manager and its assignments.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tonic::transport::{Channel, Endpoint as TonicEndpoint};
use tonic::{Request, Response, Status, Streaming};

use super::connect::{DialError, Dialer};
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::dispatcher_server::{Dispatcher, DispatcherServer};
use crate::api::types::log_broker_server::{LogBroker, LogBrokerServer};
use crate::api::types::*;

/// A call received by a [`FakeManager`].
#[derive(Debug, PartialEq)]
pub(crate) enum Call {
    Session {
        id: String,
        description: Box<NodeDescription>,
    },
    /// Carries the session ID, as does `Assignments`.
    Heartbeat(String),
    Assignments(String),
    /// Carries the task IDs and their statuses.
    Statuses(Vec<(String, TaskStatus)>),
    ListenSubscriptions,
}

/// The response of a [`FakeManager`] to one kind of call.
#[derive(Clone, Default)]
pub(crate) enum Behavior {
    #[default]
    Succeed,
    Fail(Status),
    Hang,
}

type StreamSender<T> = mpsc::UnboundedSender<Result<T, Status>>;

#[derive(Default)]
struct State {
    session_count: u32,
    session: Behavior,
    heartbeat: Behavior,
    statuses: Behavior,
    /// The response to `ListenSubscriptions`. With `None`, it fails as `UNIMPLEMENTED`.
    logs: Option<Behavior>,
    heartbeat_period: Option<prost_types::Duration>,
    /// The open streams, newest last.
    session_streams: Vec<StreamSender<SessionMessage>>,
    assignment_streams: Vec<StreamSender<AssignmentsMessage>>,
    log_streams: Vec<StreamSender<SubscriptionMessage>>,
    /// Template of the first session message.
    first_session_message: SessionMessage,
    /// The first message of each assignment stream.
    first_assignments: Option<AssignmentsMessage>,
}

/// An in-memory dispatcher and log broker.
#[derive(Clone)]
pub(crate) struct FakeManager {
    state: Arc<Mutex<State>>,
    calls: mpsc::UnboundedSender<Call>,
    connections: mpsc::Sender<Result<DuplexStream, std::io::Error>>,
    dial_error: Arc<Mutex<Option<DialError>>>,
}

impl FakeManager {
    /// Starts a manager with no assignments and no log broker, and returns a receiver of its calls.
    pub(crate) fn start() -> (FakeManager, mpsc::UnboundedReceiver<Call>) {
        let (calls, call_receiver) = mpsc::unbounded_channel();
        let (connections, incoming) = mpsc::channel(1);
        let manager = FakeManager {
            state: Arc::default(),
            calls,
            connections,
            dial_error: Arc::default(),
        };
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(DispatcherServer::new(manager.clone()))
                .add_service(LogBrokerServer::new(manager.clone()))
                .serve_with_incoming(ReceiverStream::new(incoming)),
        );
        manager.set_first_assignments(Some(complete(Vec::new())));
        (manager, call_receiver)
    }

    pub(crate) fn set_session_behavior(&self, behavior: Behavior) {
        self.state.lock().session = behavior;
    }

    pub(crate) fn set_heartbeat_behavior(&self, behavior: Behavior) {
        self.state.lock().heartbeat = behavior;
    }

    pub(crate) fn set_statuses_behavior(&self, behavior: Behavior) {
        self.state.lock().statuses = behavior;
    }

    pub(crate) fn set_logs_behavior(&self, behavior: Option<Behavior>) {
        self.state.lock().logs = behavior;
    }

    pub(crate) fn set_heartbeat_period(&self, seconds: i64) {
        self.state.lock().heartbeat_period = Some(prost_types::Duration { seconds, nanos: 0 });
    }

    pub(crate) fn set_first_session_message(&self, message: SessionMessage) {
        self.state.lock().first_session_message = message;
    }

    pub(crate) fn set_first_assignments(&self, message: Option<AssignmentsMessage>) {
        self.state.lock().first_assignments = message;
    }

    /// Makes dials fail with `error` until it is cleared.
    pub(crate) fn set_dial_error(&self, error: Option<DialError>) {
        *self.dial_error.lock() = error;
    }

    /// Sends a message on the latest session stream.
    pub(crate) fn send_session(&self, message: Result<SessionMessage, Status>) {
        let state = self.state.lock();
        let _ = state.session_streams.last().unwrap().send(message);
    }

    /// Sends a message on the latest assignment stream.
    pub(crate) fn assign(&self, message: AssignmentsMessage) {
        let state = self.state.lock();
        let _ = state.assignment_streams.last().unwrap().send(Ok(message));
    }

    /// Closes the latest session stream without an error.
    pub(crate) fn close_session(&self) {
        self.state.lock().session_streams.pop();
    }

    async fn respond(behavior: Behavior) -> Result<(), Status> {
        match behavior {
            Behavior::Succeed => Ok(()),
            Behavior::Fail(status) => Err(status),
            Behavior::Hang => std::future::pending().await,
        }
    }

    fn record(&self, call: Call) {
        let _ = self.calls.send(call);
    }
}

/// A dialer that maps addresses to fake managers.
#[derive(Default)]
pub(crate) struct FakeDialer(pub(crate) BTreeMap<String, FakeManager>);

impl Dialer for FakeDialer {
    fn dial(&self, addr: &str) -> BoxFuture<'static, Result<Channel, DialError>> {
        let manager = self.0.get(addr).cloned();
        Box::pin(async move {
            let manager =
                manager.ok_or_else(|| DialError::Failed("connection refused".to_owned()))?;
            if let Some(error) = manager.dial_error.lock().clone() {
                return Err(error);
            }
            Ok(manager.channel().await)
        })
    }
}

impl FakeManager {
    pub(crate) async fn channel(&self) -> Channel {
        let connections = self.connections.clone();
        let connector = tower::service_fn(move |_: http::Uri| {
            let connections = connections.clone();
            async move {
                let (client_io, server_io) = tokio::io::duplex(1 << 16);
                let refused = |_| std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
                connections.send(Ok(server_io)).await.map_err(refused)?;
                Ok::<_, std::io::Error>(hyper_util::rt::TokioIo::new(client_io))
            }
        });
        TonicEndpoint::from_static("http://manager")
            .connect_with_connector(connector)
            .await
            .unwrap()
    }
}

fn stream<T>() -> (StreamSender<T>, UnboundedReceiverStream<Result<T, Status>>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (sender, UnboundedReceiverStream::new(receiver))
}

#[tonic::async_trait]
impl Dispatcher for FakeManager {
    type SessionStream = UnboundedReceiverStream<Result<SessionMessage, Status>>;
    type TasksStream = UnboundedReceiverStream<Result<TasksMessage, Status>>;
    type AssignmentsStream = UnboundedReceiverStream<Result<AssignmentsMessage, Status>>;

    async fn session(
        &self,
        request: Request<SessionRequest>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let request = request.into_inner();
        self.record(Call::Session {
            id: request.session_id.clone(),
            description: Box::new(request.description.unwrap_or_default()),
        });
        let behavior = self.state.lock().session.clone();
        Self::respond(behavior).await?;
        let mut state = self.state.lock();
        state.session_count += 1;
        let session_id = match request.session_id.as_str() {
            "" => format!("session-{}", state.session_count),
            previous_id => previous_id.to_owned(),
        };
        let (sender, receiver) = stream();
        let first = SessionMessage {
            session_id,
            ..state.first_session_message.clone()
        };
        let _ = sender.send(Ok(first));
        state.session_streams.push(sender);
        Ok(Response::new(receiver))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        self.record(Call::Heartbeat(request.into_inner().session_id));
        let (behavior, period) = {
            let state = self.state.lock();
            (state.heartbeat.clone(), state.heartbeat_period)
        };
        Self::respond(behavior).await?;
        Ok(Response::new(HeartbeatResponse { period }))
    }

    async fn update_task_status(
        &self,
        request: Request<UpdateTaskStatusRequest>,
    ) -> Result<Response<UpdateTaskStatusResponse>, Status> {
        let behavior = self.state.lock().statuses.clone();
        let updates = request.into_inner().updates;
        self.record(Call::Statuses(
            updates
                .into_iter()
                .map(|update| (update.task_id, update.status.unwrap_or_default()))
                .collect(),
        ));
        Self::respond(behavior).await?;
        Ok(Response::new(UpdateTaskStatusResponse {}))
    }

    async fn update_volume_status(
        &self,
        _request: Request<UpdateVolumeStatusRequest>,
    ) -> Result<Response<UpdateVolumeStatusResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn tasks(
        &self,
        _request: Request<TasksRequest>,
    ) -> Result<Response<Self::TasksStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn assignments(
        &self,
        request: Request<AssignmentsRequest>,
    ) -> Result<Response<Self::AssignmentsStream>, Status> {
        self.record(Call::Assignments(request.into_inner().session_id));
        let (sender, receiver) = stream();
        let mut state = self.state.lock();
        if let Some(message) = state.first_assignments.clone() {
            let _ = sender.send(Ok(message));
        }
        state.assignment_streams.push(sender);
        Ok(Response::new(receiver))
    }
}

#[tonic::async_trait]
impl LogBroker for FakeManager {
    type ListenSubscriptionsStream = UnboundedReceiverStream<Result<SubscriptionMessage, Status>>;

    async fn listen_subscriptions(
        &self,
        _request: Request<ListenSubscriptionsRequest>,
    ) -> Result<Response<Self::ListenSubscriptionsStream>, Status> {
        self.record(Call::ListenSubscriptions);
        let behavior = self.state.lock().logs.clone();
        match behavior {
            None => Err(Status::unimplemented("no log broker")),
            Some(behavior) => {
                Self::respond(behavior).await?;
                let (sender, receiver) = stream();
                self.state.lock().log_streams.push(sender);
                Ok(Response::new(receiver))
            }
        }
    }

    async fn publish_logs(
        &self,
        _request: Request<Streaming<PublishLogsMessage>>,
    ) -> Result<Response<PublishLogsResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

/// Returns a change that adds or updates a task with these container labels.
pub(crate) fn update(id: &str, desired: TaskState, labels: &[(&str, &str)]) -> AssignmentChange {
    let labels = labels.iter();
    let container = ContainerSpec {
        labels: labels
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect(),
        ..Default::default()
    };
    let task = Task {
        id: id.to_owned(),
        desired_state: desired as i32,
        status: Some(TaskStatus {
            state: TaskState::Assigned as i32,
            ..Default::default()
        }),
        spec: Some(Shared::new(TaskSpec {
            runtime: Some(task_spec::Runtime::Container(container)),
            ..Default::default()
        })),
        ..Default::default()
    };
    change(assignment::Item::Task(task), AssignmentAction::Update)
}

/// Returns a change that removes a task.
pub(crate) fn remove(id: &str) -> AssignmentChange {
    let task = Task {
        id: id.to_owned(),
        ..Default::default()
    };
    change(assignment::Item::Task(task), AssignmentAction::Remove)
}

fn change(item: assignment::Item, action: AssignmentAction) -> AssignmentChange {
    AssignmentChange {
        assignment: Some(Assignment { item: Some(item) }),
        action: action as i32,
    }
}

/// Returns a complete assignment set with sequence number 1.
pub(crate) fn complete(changes: Vec<AssignmentChange>) -> AssignmentsMessage {
    AssignmentsMessage {
        r#type: assignments_message::Type::Complete as i32,
        applies_to: String::new(),
        results_in: "1".to_owned(),
        changes,
    }
}

/// Returns the incremental message that follows sequence number `from`.
pub(crate) fn incremental(from: u32, changes: Vec<AssignmentChange>) -> AssignmentsMessage {
    AssignmentsMessage {
        r#type: assignments_message::Type::Incremental as i32,
        applies_to: from.to_string(),
        results_in: (from + 1).to_string(),
        changes,
    }
}
