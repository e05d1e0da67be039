//! The channel from the tokio task that produces messages to a gRPC response stream.
//!
//! Every stream ends with an error. The error is stored outside the queue, so a slow reader neither
//! blocks the sender's exit nor misses the error.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use futures::{FutureExt as _, Stream};
use tokio::sync::mpsc;
use tonic::Status;

use super::error::DispatcherError;

/// Queue capacity. While the sender is blocked, events accumulate in its bounded store
/// subscription.
const QUEUED_MAX: usize = 2;

/// The sending half. Dropping it ends the stream with [`DispatcherError::Stopped`].
pub(crate) struct FeedSender<T> {
    /// Messages are boxed to save memory: the channel allocates 32 slots even for a smaller queue.
    queue: mpsc::Sender<Box<T>>,
    reason: Arc<OnceLock<DispatcherError>>,
}

/// The receiving half, which tonic polls as the response stream.
pub(crate) struct Feed<T> {
    queue: mpsc::Receiver<Box<T>>,
    reason: Arc<OnceLock<DispatcherError>>,
    ended: bool,
}

pub(crate) fn feed<T>() -> (FeedSender<T>, Feed<T>) {
    let (sender, receiver) = mpsc::channel(QUEUED_MAX);
    let reason = Arc::new(OnceLock::new());
    let feed_sender = FeedSender {
        queue: sender,
        reason: Arc::clone(&reason),
    };
    let feed = Feed {
        queue: receiver,
        reason,
        ended: false,
    };
    (feed_sender, feed)
}

impl<T> FeedSender<T> {
    /// Sends a message, waiting for capacity. Returns false if the receiver was dropped.
    pub(crate) fn send(&self, message: T) -> impl Future<Output = bool> {
        self.queue.send(Box::new(message)).map(|sent| sent.is_ok())
    }

    /// Waits until the receiver is dropped.
    pub(crate) async fn closed(&self) {
        self.queue.closed().await;
    }

    /// Ends the stream with an error.
    pub(crate) fn end(self, reason: DispatcherError) {
        // Cannot fail: this method consumes the only sender.
        let _ = self.reason.set(reason);
    }

    /// Ends the stream with an error, preceded by `last` if the queue has space.
    pub(crate) fn end_with(self, last: T, reason: DispatcherError) {
        // A reader with a full queue is too far behind to need the message.
        let _ = self.queue.try_send(Box::new(last));
        self.end(reason);
    }
}

impl<T> Stream for Feed<T> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        if let Some(message) = ready!(self.queue.poll_recv(cx)) {
            return Poll::Ready(Some(Ok(*message)));
        }

        self.ended = true;
        let reason = self.reason.get().unwrap_or(&DispatcherError::Stopped);
        Poll::Ready(Some(Err(reason.clone().into())))
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn slow_reader_receives_error() {
        let (feed_sender, feed) = feed();
        for message in 0..QUEUED_MAX {
            assert!(feed_sender.send(message).await);
        }
        // The queue is full, so this last message is dropped.
        feed_sender.end_with(99, DispatcherError::SessionInvalid);
        let read: Vec<Result<usize, Status>> = feed.collect().await;
        assert_eq!(read.len(), QUEUED_MAX + 1);
        assert_eq!(
            read[QUEUED_MAX].as_ref().unwrap_err().message(),
            "session invalid"
        );
    }

    #[tokio::test]
    async fn sender_detects_dropped_receiver() {
        let (feed_sender, feed) = feed::<u8>();
        drop(feed);
        feed_sender.closed().await;
        assert!(!feed_sender.send(1).await);
    }

    #[tokio::test]
    async fn dropped_sender_ends_stream_with_stopped() {
        let (feed_sender, mut feed) = feed::<u8>();
        drop(feed_sender);
        let status = feed.next().await.unwrap().unwrap_err();
        assert_eq!(status.message(), "dispatcher is stopped");
        assert!(feed.next().await.is_none());
    }
}
