//! The legacy `Tasks` stream, which sends the full task list on every change.
//!
//! It carries no secrets or configs. Current agents use it only if `Assignments` is unavailable.

use std::collections::HashMap;
use std::sync::Arc;

use prost::Message as _;

use super::active::ActiveTerm;
use super::assignments::{Fingerprint, fingerprint};
use super::batching::BatchTimer;
use super::error::DispatcherError;
use super::feed::{Feed, FeedSender, feed};
use super::registry::session::OpenStream;
use super::writes::observed_state;
use crate::api::types::{Task, TaskState, TasksMessage};
use crate::storage::{Action, By, Change, Interest, RecvError, Subscription};

/// Starts a task stream for a session.
pub fn start(
    active: &Arc<ActiveTerm>,
    session: OpenStream,
) -> Result<Feed<TasksMessage>, DispatcherError> {
    let mut stream = TaskStream::watch(active, &session.node_id);
    let first = stream.read()?;
    let (feed_sender, feed) = feed();
    active
        .tracker
        .spawn(run(session, stream, first, feed_sender));
    Ok(feed)
}

async fn run(
    session: OpenStream,
    mut stream: TaskStream,
    first: TasksMessage,
    feed_sender: FeedSender<TasksMessage>,
) {
    let error = tokio::select! {
        biased;
        () = feed_sender.closed() => return,
        reason = session.ended() => reason.error(),
        error = stream.send_updates(first, &feed_sender) => error,
    };
    feed_sender.end(error);
}

struct TaskStream {
    active: Arc<ActiveTerm>,
    node_id: Arc<str>,
    events: Subscription,
    batching: BatchTimer,
    /// The tasks of the last message.
    sent: HashMap<String, Fingerprint>,
}

impl TaskStream {
    /// Subscribes to the node's tasks. Subscribing before reading ensures that no change is missed.
    fn watch(active: &Arc<ActiveTerm>, node_id: &Arc<str>) -> TaskStream {
        TaskStream {
            events: active
                .store
                .watch(&[Interest::TaskNode(node_id.to_string())]),
            batching: BatchTimer::new(active.settings.assignment_events_max),
            sent: HashMap::new(),
            node_id: Arc::clone(node_id),
            active: Arc::clone(active),
        }
    }

    /// Reads the node's assigned tasks and records them as sent.
    fn read(&mut self) -> Result<TasksMessage, DispatcherError> {
        let by_node = By::NodeId(self.node_id.to_string());
        let mut tasks = self.active.store.view(|tx| tx.find::<Task>(by_node))?;
        tasks.retain(|task| observed_state(task) >= TaskState::Assigned as i32);
        self.sent = tasks
            .iter()
            .map(|task| (task.id.clone(), fingerprint(&task.encode_to_vec())))
            .collect();
        Ok(TasksMessage {
            tasks: tasks.into_iter().map(Arc::unwrap_or_clone).collect(),
        })
    }

    async fn send_updates(
        &mut self,
        first: TasksMessage,
        feed_sender: &FeedSender<TasksMessage>,
    ) -> DispatcherError {
        // `run` handles a closed receiver.
        feed_sender.send(first).await;
        loop {
            let due = tokio::select! {
                biased;
                () = self.batching.due() => true,
                batch = self.events.recv() => match batch {
                    Ok(batch) => {
                        let relevant = batch.changes.iter().filter(|change| self.is_relevant(change));
                        let count = relevant.count();
                        let pacer = &self.active.pacer;
                        (0..count).fold(false, |due, _| self.batching.record_event(pacer) || due)
                    }
                    Err(RecvError::Lagged(_)) => {
                        self.events = TaskStream::watch(&self.active, &self.node_id).events;
                        true
                    }
                    Err(RecvError::Closed) => return DispatcherError::Stopped,
                },
            };
            if due {
                self.batching.reset();
                match self.read() {
                    Ok(message) => feed_sender.send(message).await,
                    Err(error) => return error,
                };
            }
        }
    }

    fn is_relevant(&self, change: &Change) -> bool {
        let Some(task) = change.get::<Task>() else {
            return false;
        };
        let sent = self.sent.get(&task.id);
        let is_on_node = task.node_id.as_str() == &*self.node_id && change.action != Action::Remove;
        let state = observed_state(task);
        if !is_on_node || state < TaskState::Assigned as i32 {
            return sent.is_some();
        }
        // Fingerprints omit the status, as the agent reports it. `ASSIGNED` is set by the manager.
        sent != Some(&fingerprint(&task.encode_to_vec())) || state == TaskState::Assigned as i32
    }
}
