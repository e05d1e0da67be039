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
use super::settings::ASSIGNMENT_EVENTS_MAX;
use crate::api::presence;
use crate::api::types::{Task, TaskState, TasksMessage};
use crate::services::model::facts::without_internal_labels;
use crate::services::model::restore;
use crate::storage::{Action, By, Change, Interest, RecvError, Subscription};

/// Starts a task stream for a session.
pub(crate) fn start(
    active: &Arc<ActiveTerm>,
    session: OpenStream,
) -> Result<Feed<TasksMessage>, DispatcherError> {
    // Unlike the assignments stream, this one cannot hold back tasks after a restore.
    if active
        .store
        .view(|view| restore::concerns(view, &session.node_id))?
    {
        return Err(DispatcherError::Restored);
    }

    let mut stream = TaskStream {
        active: Arc::clone(active),
        node_id: Arc::clone(&session.node_id),
        sent: HashMap::new(),
    };
    // Subscribing before reading ensures that no change is missed.
    let events = stream.watch();
    let first = stream.next_message()?;

    let (feed_sender, feed) = feed();
    active.tracker.spawn(async move {
        let error = tokio::select! {
            biased;
            () = feed_sender.closed() => return,
            reason = session.ended() => reason.error(),
            Err(error) = stream.send_updates(first, events, &feed_sender) => error,
        };
        feed_sender.end(error);
    });
    Ok(feed)
}

struct TaskStream {
    active: Arc<ActiveTerm>,
    node_id: Arc<str>,
    /// The fingerprint of each task in the last message, by task ID.
    sent: HashMap<String, Fingerprint>,
}

impl TaskStream {
    fn watch(&self) -> Subscription {
        let interest = Interest::TaskNode(self.node_id.to_string());
        self.active.store.watch(&[interest])
    }

    /// Builds a message with the node's assigned tasks, and records them as sent.
    fn next_message(&mut self) -> Result<TasksMessage, DispatcherError> {
        let by_node = By::NodeId(self.node_id.to_string());
        let mut tasks = self.active.store.view(|tx| tx.find::<Task>(by_node))?;
        tasks.retain(|task| task.status().state >= TaskState::Assigned as i32);
        self.sent = tasks
            .iter()
            .map(|task| (task.id.clone(), fingerprint(&task.encode_to_vec())))
            .collect();

        let mut tasks: Vec<Task> = tasks
            .into_iter()
            .map(without_internal_labels)
            .map(Arc::unwrap_or_clone)
            .collect();
        tasks.iter_mut().for_each(presence::fill_task);
        Ok(TasksMessage { tasks })
    }

    async fn send_updates(
        &mut self,
        first: TasksMessage,
        mut events: Subscription,
        feed_sender: &FeedSender<TasksMessage>,
    ) -> Result<!, DispatcherError> {
        let mut batch_timer = BatchTimer::new(ASSIGNMENT_EVENTS_MAX);
        // A dropped receiver is not an error here: `start` detects it and ends the stream.
        feed_sender.send(first).await;

        // Every message has the node's whole task list, so events only decide when to send, and
        // lost events need no replay.
        loop {
            let should_send = tokio::select! {
                biased;
                () = batch_timer.wait_until_due() => true,
                batch = events.recv() => match batch {
                    Ok(batch) => batch.changes.iter().any(|change| {
                        self.is_relevant(change) && batch_timer.record_event(&self.active.pacer)
                    }),
                    Err(RecvError::Lagged(_)) => {
                        events = self.watch();
                        true
                    }
                    Err(RecvError::Closed) => return Err(DispatcherError::Stopped),
                },
            };
            if should_send {
                batch_timer.reset();
                feed_sender.send(self.next_message()?).await;
            }
        }
    }

    fn is_relevant(&self, change: &Change) -> bool {
        let Some(task) = change.get::<Task>() else {
            return false;
        };

        let sent = self.sent.get(&task.id);
        let is_on_node = task.node_id.as_str() == &*self.node_id && change.action != Action::Remove;
        let state = task.status().state;
        if !is_on_node || state < TaskState::Assigned as i32 {
            return sent.is_some();
        }

        // Fingerprints omit the status, because agents do not need the changes that they reported
        // themselves. The scheduler sets `ASSIGNED`, so a change in that state is always sent.
        sent != Some(&fingerprint(&task.encode_to_vec())) || state == TaskState::Assigned as i32
    }
}
