//! A single session with a manager, from registration to the first error.
//!
//! A session is one connection that carries the `Session` stream, heartbeats, the `Assignments`
//! stream, status reports and log subscriptions. A failure of any of them ends the session, and the
//! agent opens a new one. All state that outlives a session is in [`Context`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::connect::Connection;
use super::remotes::SharedRemotes;
use super::reporter::{ReportChannel, Reporter};
use super::view::ClusterView;
use super::worker::{AssignmentKind, Worker};
use crate::api::time;
use crate::api::types::assignments_message::Type;
use crate::api::types::dispatcher_client::DispatcherClient;
use crate::api::types::log_broker_client::LogBrokerClient;
use crate::api::types::{
    AssignmentsMessage, AssignmentsRequest, HeartbeatRequest, ListenSubscriptionsRequest,
    NodeDescription, SessionMessage, SessionRequest,
};
use crate::identity::auth::epoch;

/// Timeout for the first session message, which confirms the registration.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// Heartbeat period if the manager sends none.
const DEFAULT_HEARTBEAT_PERIOD: Duration = Duration::from_secs(5);
/// Lower bound on the period, so that a bad response cannot cause a busy loop.
const HEARTBEAT_PERIOD_MIN: Duration = Duration::from_millis(10);
/// Base delay before reopening the assignment stream after a gap (an out-of-sequence message). It
/// is doubled for each consecutive gap.
const GAP_DELAY: Duration = Duration::from_millis(100);
/// More gaps than this in a row end the session.
const GAPS_MAX: u32 = 3;
/// gRPC's maximum, because one message holds all of a node's tasks, secrets and configs.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

/// The agent state that sessions use.
pub(super) struct Context {
    pub(super) worker: Arc<Worker>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) remotes: SharedRemotes,
    pub(super) view: watch::Sender<ClusterView>,
    pub(super) description: watch::Receiver<NodeDescription>,
}

/// The reason a session ended.
pub(super) enum SessionEnd {
    /// The node description changed, and only a new registration can report that.
    NewDescription,
    Failed(String),
}

fn failure(reason: impl ToString) -> SessionEnd {
    SessionEnd::Failed(reason.to_string())
}

fn rpc_failure(event: &str, status: &Status) -> SessionEnd {
    failure(format!(
        "{event}: {} ({:?})",
        status.message(),
        status.code()
    ))
}

/// A registration that a manager has confirmed.
pub(super) struct Session {
    pub(super) id: String,
    client: DispatcherClient<Channel>,
    connection: Connection,
    messages: Streaming<SessionMessage>,
    /// The description sent at registration.
    description: NodeDescription,
}

impl Session {
    /// Registers with a manager, resuming the session `previous_id` if possible.
    pub(super) async fn register(
        context: &Context,
        connection: Connection,
        previous_id: &str,
    ) -> Result<Session, SessionEnd> {
        let client = DispatcherClient::new(connection.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let description = context.description.borrow().clone();
        let request = SessionRequest {
            description: Some(description.clone()),
            session_id: previous_id.to_owned(),
        };

        let opening = open(client.clone(), epoch::request(request, connection.epoch));
        let (first, messages) = tokio::time::timeout(REGISTRATION_TIMEOUT, opening)
            .await
            .unwrap_or_else(|_| Err(failure("session initiation timed out")))
            .inspect_err(|_| connection.record_failure(&context.remotes))?;

        let id = first.session_id.clone();
        handle_message(context, first);
        Ok(Session {
            id,
            client,
            connection,
            messages,
            description,
        })
    }

    /// Describes the manager for log messages.
    pub(super) fn target(&self) -> &str {
        self.connection.target()
    }

    pub(super) async fn run(self, context: &Context) -> SessionEnd {
        let (errors, mut report_errors) = mpsc::channel(1);
        let channel = ReportChannel {
            client: self.client.clone(),
            session_id: self.id.clone(),
            errors,
        };
        context
            .reporter
            .session_started(channel, context.worker.statuses());

        let reason = tokio::select! {
            reason = read_messages(context, self.messages) => reason,
            reason = send_heartbeats(self.client.clone(), self.id.clone()) => reason,
            reason = receive_assignments(context, self.client.clone(), self.id.clone()) => reason,
            reason = serve_log_subscriptions(context, self.connection.channel.clone()) => reason,
            reason = watch_description(context, &self.description) => reason,
            Some(status) = report_errors.recv() => {
                rpc_failure("cannot report task statuses", &status)
            }
        };

        context.reporter.session_ended();
        // A description change is not the manager's fault and does not count against it.
        if matches!(reason, SessionEnd::Failed(_)) {
            self.connection.record_failure(&context.remotes);
        }
        reason
    }
}

/// Opens the stream and waits for the message that confirms the registration.
async fn open(
    mut client: DispatcherClient<Channel>,
    request: tonic::Request<SessionRequest>,
) -> Result<(SessionMessage, Streaming<SessionMessage>), SessionEnd> {
    let open_failure = |status| rpc_failure("cannot open a session", &status);
    let response = client.session(request).await.map_err(open_failure)?;
    let mut messages = response.into_inner();
    match messages.message().await.map_err(open_failure)? {
        Some(first) if !first.session_id.is_empty() => Ok((first, messages)),
        Some(_) => Err(failure("manager sent no session ID")),
        None => Err(failure("manager closed the session during registration")),
    }
}

async fn read_messages(context: &Context, mut messages: Streaming<SessionMessage>) -> SessionEnd {
    loop {
        match messages.message().await {
            Ok(Some(message)) => handle_message(context, message),
            Ok(None) => return failure("the manager closed the session"),
            Err(status) => return rpc_failure("session ended", &status),
        }
    }
}

/// Applies a session message to the manager list and the view.
fn handle_message(context: &Context, message: SessionMessage) {
    context.remotes.replace(&message.managers);
    context.view.send_modify(|view| view.apply(message));
}

async fn send_heartbeats(mut client: DispatcherClient<Channel>, session_id: String) -> SessionEnd {
    loop {
        let request = HeartbeatRequest {
            session_id: session_id.clone(),
        };
        let response = tokio::time::timeout(HEARTBEAT_TIMEOUT, client.heartbeat(request)).await;
        let period = match response {
            Ok(Ok(response)) => response.into_inner().period,
            Ok(Err(status)) => return rpc_failure("heartbeat failed", &status),
            Err(_) => return failure("heartbeat timed out"),
        };

        let period = match time::to_std_or_zero(period.as_ref()) {
            Duration::ZERO => DEFAULT_HEARTBEAT_PERIOD,
            period => period.max(HEARTBEAT_PERIOD_MIN),
        };
        tokio::time::sleep(period).await;
    }
}

/// Passes assignments to the worker. After a gap, reopens the stream to get a complete set.
async fn receive_assignments(
    context: &Context,
    mut client: DispatcherClient<Channel>,
    session_id: String,
) -> SessionEnd {
    let mut consecutive_gaps = 0;
    loop {
        let request = AssignmentsRequest {
            session_id: session_id.clone(),
        };
        let mut stream = match client.assignments(request).await {
            Ok(stream) => stream.into_inner(),
            Err(status) => return rpc_failure("cannot open assignment stream", &status),
        };

        let mut sequence = GapDetector::default();
        loop {
            let message = match stream.message().await {
                Ok(Some(message)) => message,
                Ok(None) => return failure("manager closed the assignment stream"),
                Err(status) => return rpc_failure("assignment stream failed", &status),
            };
            let Some(kind) = sequence.check(&message) else {
                tracing::warn!(
                    applies_to = message.applies_to,
                    results_in = message.results_in,
                    "gap in assignment sequence; resynchronizing"
                );
                break;
            };
            context.worker.assign(kind, message.changes);
            consecutive_gaps = 0;
        }

        consecutive_gaps += 1;
        if consecutive_gaps > GAPS_MAX {
            return failure("too many gaps in the assignment sequence");
        }
        tokio::time::sleep(GAP_DELAY * 2u32.pow(consecutive_gaps)).await;
    }
}

/// Serves log subscriptions. A manager without a log broker is not an error.
async fn serve_log_subscriptions(context: &Context, channel: Channel) -> SessionEnd {
    let mut client = LogBrokerClient::new(channel);
    let request = ListenSubscriptionsRequest {};
    let mut subscriptions = match client.listen_subscriptions(request).await {
        Ok(stream) => stream.into_inner(),
        Err(status) if status.code() == Code::Unimplemented => return std::future::pending().await,
        Err(status) => return rpc_failure("cannot listen for log subscriptions", &status),
    };

    let mut publishers = HashMap::new();
    loop {
        match subscriptions.message().await {
            Ok(Some(subscription)) if subscription.close => {
                publishers.remove(&subscription.id);
            }
            Ok(Some(subscription)) => {
                let id = subscription.id.clone();
                let worker = context.worker.clone();
                let publishing = super::logs::publish(client.clone(), worker, subscription);
                publishers.insert(id, AbortOnDropHandle::new(tokio::spawn(publishing)));
            }
            Ok(None) => return failure("manager closed the log subscription stream"),
            Err(status) if status.code() == Code::Unimplemented => {
                return std::future::pending().await;
            }
            Err(status) => return rpc_failure("log subscription stream failed", &status),
        }
    }
}

/// Ends the session when the node description no longer equals `initial`.
async fn watch_description(context: &Context, initial: &NodeDescription) -> SessionEnd {
    let mut description = context.description.clone();
    if description.wait_for(|new| new != initial).await.is_ok() {
        return SessionEnd::NewDescription;
    }
    // The sender is gone, so the description is final.
    std::future::pending().await
}

/// The gap detector of an assignment stream. The stream starts with a complete set, and each later
/// message's `applies_to` must equal the previous `results_in`.
#[derive(Debug, Default)]
struct GapDetector {
    /// The last `results_in`, or `None` at the start and after a gap.
    last_results_in: Option<String>,
}

impl GapDetector {
    /// Returns the kind of the message, or `None` if it is out of sequence. Such a message must not
    /// be applied, and the stream must be reopened.
    fn check(&mut self, message: &AssignmentsMessage) -> Option<AssignmentKind> {
        let is_complete = message.r#type == Type::Complete as i32;
        let is_in_sequence = match &self.last_results_in {
            None => is_complete,
            Some(last_results_in) => *last_results_in == message.applies_to,
        };
        // An out-of-sequence complete set is accepted only if its `applies_to` is empty.
        let starts_new_sequence = is_complete && message.applies_to.is_empty();
        if !is_in_sequence && !starts_new_sequence {
            self.last_results_in = None;
            return None;
        }

        self.last_results_in = Some(message.results_in.clone());
        if is_complete {
            Some(AssignmentKind::Complete)
        } else {
            Some(AssignmentKind::Incremental)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: Type, applies_to: &str, results_in: &str) -> AssignmentsMessage {
        AssignmentsMessage {
            r#type: kind as i32,
            applies_to: applies_to.to_owned(),
            results_in: results_in.to_owned(),
            changes: Vec::new(),
        }
    }

    #[test]
    fn consecutive_messages_are_accepted() {
        let mut sequence = GapDetector::default();
        let complete = message(Type::Complete, "", "1");
        assert_eq!(sequence.check(&complete), Some(AssignmentKind::Complete));
        for n in 1..5 {
            let next = message(Type::Incremental, &n.to_string(), &(n + 1).to_string());
            assert_eq!(sequence.check(&next), Some(AssignmentKind::Incremental));
        }
        assert_eq!(
            sequence.check(&message(Type::Complete, "", "1")),
            Some(AssignmentKind::Complete)
        );
    }

    #[test]
    fn gap_requires_complete_set() {
        let mut sequence = GapDetector::default();
        assert_eq!(
            sequence.check(&message(Type::Incremental, "1", "2")),
            None,
            "a stream must start with a complete set"
        );
        assert_eq!(
            sequence.check(&message(Type::Complete, "", "1")),
            Some(AssignmentKind::Complete)
        );
        assert_eq!(sequence.check(&message(Type::Incremental, "2", "3")), None);
        assert_eq!(
            sequence.check(&message(Type::Incremental, "1", "2")),
            None,
            "only a complete set may follow a gap"
        );
        assert_eq!(
            sequence.check(&message(Type::Complete, "", "1")),
            Some(AssignmentKind::Complete)
        );
    }
}
