//! One client's subscription to task logs: each node's progress and the client's send buffer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::positions::Positions;
use crate::api::types::{LogMessage, SubscribeLogsMessage, SubscriptionMessage};

/// Bytes buffered per subscription. Publishers wait while the buffer is full.
pub(crate) const BUFFER_BYTES: usize = 1 << 20;
/// Time after which a client that does not read from a full buffer counts as *paused*.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(10);
/// Maximum number of paused clients; further ones are disconnected. The streams of each hold part
/// of the HTTP/2 windows of connections that also carry heartbeats and other clients' calls.
pub(crate) const PAUSED_CLIENTS_MAX: usize = 32;

/// A batch with its share of the buffer, or the end of the stream.
enum Item {
    Batch(SubscribeLogsMessage, OwnedSemaphorePermit),
    End(Result<(), Status>),
}

/// Whether a node may still publish logs (`Open`) or has finished.
#[derive(PartialEq)]
enum Progress {
    Open,
    Done,
    Failed(String),
}

/// The client's reading progress.
struct Reading {
    /// Time at which the client last read a batch.
    read_at: Instant,
    /// One of the [`PAUSED_CLIENTS_MAX`] permits, held while the client is not reading.
    pause: Option<OwnedSemaphorePermit>,
}

impl Reading {
    fn now() -> Reading {
        Reading {
            read_at: Instant::now(),
            pause: None,
        }
    }
}

/// The state shared by the nodes' `PublishLogs` calls and the task that ends the subscription
/// (`Broker::supervise`).
pub(crate) struct Subscription {
    /// The request as it is sent to nodes.
    pub message: SubscriptionMessage,
    /// Cancelled once the subscription has ended.
    pub ended: CancellationToken,
    /// Notified when a node finishes.
    pub node_finished: Notify,
    /// The latest line published per task, to drop the lines that a reconnecting node resends.
    pub(super) positions: Mutex<Positions>,
    nodes: Mutex<BTreeMap<String, Progress>>,
    /// Unbounded, so that the final status always fits. `buffer` limits the queued batches.
    queue: mpsc::UnboundedSender<Item>,
    /// One permit per free byte of [`BUFFER_BYTES`].
    buffer: Arc<Semaphore>,
    reading: Arc<Mutex<Reading>>,
    /// One permit per client that may still pause, shared by all subscriptions.
    pauses: Arc<Semaphore>,
}

impl Subscription {
    /// Returns a subscription without nodes, and the client's stream.
    pub(crate) fn new(
        message: SubscriptionMessage,
        pauses: Arc<Semaphore>,
    ) -> (
        Arc<Subscription>,
        BoxStream<'static, Result<SubscribeLogsMessage, Status>>,
    ) {
        let (queue, items) = mpsc::unbounded_channel();
        let reading = Arc::new(Mutex::new(Reading::now()));
        let subscription = Subscription {
            message,
            ended: CancellationToken::new(),
            node_finished: Notify::new(),
            positions: Mutex::default(),
            nodes: Mutex::default(),
            queue,
            buffer: Arc::new(Semaphore::new(BUFFER_BYTES)),
            reading: reading.clone(),
            pauses,
        };

        // Each read shows that the client is alive, and frees buffer space by dropping the batch's
        // permit.
        let stream = UnboundedReceiverStream::new(items).scan(reading, |reading, item| {
            *reading.lock() = Reading::now();
            std::future::ready(match item {
                Item::Batch(batch, _permit) => Some(Ok(batch)),
                Item::End(result) => result.err().map(Err),
            })
        });
        (Arc::new(subscription), stream.boxed())
    }

    /// Returns whether the client set `follow`, to keep receiving new lines.
    pub(crate) fn follows(&self) -> bool {
        matches!(&self.message.options, Some(options) if options.follow)
    }

    /// Adds a node. Returns false if it was already added.
    pub(crate) fn add_node(&self, node_id: &str) -> bool {
        let mut nodes = self.nodes.lock();
        !nodes.contains_key(node_id) && nodes.insert(node_id.to_owned(), Progress::Open).is_none()
    }

    /// Returns the IDs of all added nodes, including finished ones.
    pub(crate) fn nodes(&self) -> Vec<String> {
        self.nodes.lock().keys().cloned().collect()
    }

    pub(crate) fn expects_logs_from(&self, node_id: &str) -> bool {
        self.nodes.lock().get(node_id) == Some(&Progress::Open)
    }

    /// Records that a node has sent all its logs, or the reason why it failed. Only the first call
    /// per node counts. Does nothing with `follow`, because the node may reconnect and send more.
    pub(crate) fn finish_node(&self, node_id: &str, outcome: Result<(), &str>) {
        if !self.follows()
            && let Some(progress @ Progress::Open) = self.nodes.lock().get_mut(node_id)
        {
            *progress = match outcome {
                Ok(()) => Progress::Done,
                Err(reason) => Progress::Failed(format!("node {node_id} {reason}")),
            };
            self.node_finished.notify_one();
        }
    }

    /// Returns the failures of all nodes, or `None` until every node has finished.
    pub(crate) fn failures(&self) -> Option<Vec<String>> {
        let mut failures = Vec::new();
        for progress in self.nodes.lock().values() {
            match progress {
                Progress::Open => return None,
                Progress::Done => {}
                Progress::Failed(reason) => failures.push(reason.clone()),
            }
        }
        Some(failures)
    }

    /// Returns how long the client has been waiting for a batch.
    pub(crate) fn idle_time(&self) -> Duration {
        if self.buffer.available_permits() < BUFFER_BYTES {
            return Duration::ZERO;
        }
        self.reading.lock().read_at.elapsed()
    }

    /// Returns true if the client is reading, or is within the limit on clients that are not.
    fn may_wait_for_client(&self) -> bool {
        let mut reading = self.reading.lock();
        if reading.read_at.elapsed() < PAUSE_THRESHOLD {
            return true;
        }

        if reading.pause.is_none() {
            reading.pause = self.pauses.clone().try_acquire_owned().ok();
        }
        reading.pause.is_some()
    }

    /// Queues a batch once the buffer has space, however long the client pauses.
    pub(crate) async fn publish(&self, messages: Vec<LogMessage>) {
        let batch = SubscribeLogsMessage { messages };
        let bytes = size_of::<Item>()
            + batch.messages.capacity() * size_of::<LogMessage>()
            + batch.encoded_len();

        // A batch that is larger than the buffer takes all of it, or it would wait forever.
        let permit = self
            .buffer
            .clone()
            .acquire_many_owned(bytes.min(BUFFER_BYTES) as u32);
        tokio::pin!(permit);

        // Wake periodically to check that this client may stay paused. The same future is polled
        // each time, so it keeps its place in the queue.
        loop {
            match tokio::time::timeout(PAUSE_THRESHOLD, &mut permit).await {
                Ok(Ok(permit)) => {
                    // Fails if the client has disconnected, which `Broker::supervise` handles.
                    let _ = self.queue.send(Item::Batch(batch, permit));
                    return;
                }
                Ok(Err(_closed)) => return,
                Err(_) if self.may_wait_for_client() => {}
                Err(_) => {
                    return self.end(Err(Status::resource_exhausted(format!(
                        "log stream closed: the client read nothing for {PAUSE_THRESHOLD:?}, and \
                         {PAUSED_CLIENTS_MAX} other clients are paused already"
                    ))));
                }
            }
        }
    }

    /// Waits until the client has dropped its stream.
    pub(crate) async fn client_dropped(&self) {
        self.queue.closed().await;
    }

    /// Ends the client's stream after the queued batches. The first result wins.
    pub(crate) fn end(&self, result: Result<(), Status>) {
        let _ = self.queue.send(Item::End(result));
        self.buffer.close();
        self.ended.cancel();
    }
}
