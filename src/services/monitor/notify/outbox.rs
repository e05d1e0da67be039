//! The queue of messages for one receiver. They are delivered in order, and at least once unless
//! the receiver keeps rejecting one, the queue overflows or the process ends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::receiver::{Receiver, Rejection, RetryAfter};
use crate::runtime::Backoff;

/// Maximum queued messages. A further one displaces the oldest.
pub(super) const MESSAGES_MAX: usize = 100;
/// Number of rejections after which a message is dropped, so that it does not block the later ones.
/// A single rejection is not enough, because it may come from a proxy whose backend is restarting.
const REJECTIONS_MAX: usize = 6;
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
pub(super) const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The longest pause for which a receiver can ask. A mistaken one must not silence the cluster.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

pub(super) struct Outbox {
    receiver: Box<dyn Receiver>,
    queue: Mutex<VecDeque<Arc<str>>>,
    pushed: Notify,
    /// The reason why the last attempt failed, if it did.
    error: Mutex<Option<String>>,
}

impl Outbox {
    pub(super) fn new(receiver: Box<dyn Receiver>) -> Outbox {
        Outbox {
            receiver,
            queue: Mutex::default(),
            pushed: Notify::new(),
            error: Mutex::default(),
        }
    }

    pub(super) fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.lock().is_empty()
    }

    pub(super) fn push(&self, message: Arc<str>) {
        let mut queue = self.queue.lock();
        if queue.len() == MESSAGES_MAX {
            queue.pop_front();
            let receiver = self.receiver.flag();
            tracing::warn!(receiver, "dropping the oldest notification");
        }
        queue.push_back(message);
        self.pushed.notify_one();
    }

    /// Delivers the queue until the future is dropped.
    pub(super) async fn run(&self) {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let mut rejections = 0;
        loop {
            let Some(message) = self.queue.lock().front().cloned() else {
                self.pushed.notified().await;
                continue;
            };

            if let Err(error) = self.send(&message).await {
                rejections += usize::from(error.is::<Rejection>());
                if rejections < REJECTIONS_MAX {
                    let asked = error.downcast_ref::<RetryAfter>().map(|it| it.delay);
                    let asked = asked.unwrap_or_default().min(RETRY_AFTER_MAX);
                    tokio::time::sleep(backoff.next_delay().max(asked)).await;
                    continue;
                }
                let receiver = self.receiver.flag();
                tracing::warn!(receiver, "dropping a rejected notification");
            }

            // A full queue may have dropped the message meanwhile, so it need not be at the front.
            self.queue
                .lock()
                .retain(|queued| !Arc::ptr_eq(queued, &message));
            backoff.reset();
            rejections = 0;
        }
    }

    /// Makes one attempt, and records its result.
    pub(super) async fn send(&self, message: &str) -> anyhow::Result<()> {
        let result = tokio::time::timeout(SEND_TIMEOUT, self.receiver.send(message))
            .await
            .unwrap_or_else(|_| Err(anyhow!("timed out after {SEND_TIMEOUT:?}")))
            .context(self.receiver.flag());

        // Log only a change of the error, and not every retry.
        let reason = result.as_ref().err().map(|error| format!("{error:#}"));
        let previous = std::mem::replace(&mut *self.error.lock(), reason.clone());
        if let Some(error) = &reason
            && previous.as_ref() != Some(error)
        {
            tracing::warn!(error, "cannot send notification");
        }
        result
    }
}
