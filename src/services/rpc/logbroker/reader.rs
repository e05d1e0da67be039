//! A client for service and task logs that survives leader changes.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::order::{self, Batches};
use super::positions::Positions;
use crate::api::time;
use crate::api::types::logs_client::LogsClient;
use crate::api::types::{
    LogMessage, LogSelector, LogSubscriptionOptions, SubscribeLogsMessage, SubscribeLogsRequest,
};

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long to retry subscribing before the reader fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// A reader of the logs of tasks, which it merges by time.
pub struct LogReader(Batches);

impl LogReader {
    /// Creates a reader on a manager's control socket. It subscribes on the first read.
    pub fn new(
        channel: Channel,
        selector: LogSelector,
        options: LogSubscriptionOptions,
    ) -> LogReader {
        LogReader::holding(order::HELD_BYTES_MAX, channel, selector, options)
    }

    /// Like [`LogReader::new`], with another limit on the lines that are held back for merging.
    pub(crate) fn holding(
        bytes_max: usize,
        channel: Channel,
        selector: LogSelector,
        options: LogSubscriptionOptions,
    ) -> LogReader {
        let follow = options.follow;
        let subscriber = Subscriber::new(channel, selector, options);
        let batches = stream::try_unfold(subscriber, |mut subscriber| async {
            Ok(subscriber.next().await?.map(|batch| (batch, subscriber)))
        });
        LogReader(order::by_time(batches.boxed(), follow, bytes_max))
    }

    /// Returns the next batch of lines, or `None` at the end of the logs.
    pub async fn next(&mut self) -> Result<Option<Vec<LogMessage>>, Status> {
        self.0.try_next().await
    }
}

/// A log subscription that is reopened when the leader changes. Lines that were delivered before
/// the change are recognised by their timestamps and skipped.
struct Subscriber {
    client: LogsClient<Channel>,
    selector: LogSelector,
    options: LogSubscriptionOptions,
    stream: Option<Streaming<SubscribeLogsMessage>>,
    /// The time at which the reader was created, in nanoseconds since 1970.
    started_ns: i128,
    /// Set once a stream has broken. Subscribing then retries any error, to outlast an election.
    was_interrupted: bool,
    /// How far each task's output has been returned to the caller.
    positions: Positions,
    /// The ID of `stream` in `positions`.
    stream_id: u64,
}

impl Subscriber {
    fn new(channel: Channel, selector: LogSelector, options: LogSubscriptionOptions) -> Subscriber {
        Subscriber {
            client: LogsClient::new(channel),
            selector,
            options,
            stream: None,
            was_interrupted: false,
            started_ns: time::timestamp_nanos(&time::now()),
            positions: Positions::default(),
            stream_id: 0,
        }
    }

    async fn next(&mut self) -> Result<Option<Vec<LogMessage>>, Status> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.stream = Some(self.subscribe().await?);
                continue;
            };

            match stream.message().await {
                Ok(Some(SubscribeLogsMessage { mut messages })) => {
                    messages
                        .retain(|message| self.positions.record_if_new(self.stream_id, message));
                    if !messages.is_empty() {
                        return Ok(Some(messages));
                    }
                }
                Ok(None) => return Ok(None),
                Err(status) if status.code() == Code::Unavailable => {
                    self.prepare_resubscribe();
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(status) => return Err(status),
            }
        }
    }

    async fn subscribe(&mut self) -> Result<Streaming<SubscribeLogsMessage>, Status> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let request = SubscribeLogsRequest {
                selector: Some(self.selector.clone()),
                options: Some(self.options.clone()),
            };
            match self.client.subscribe_logs(request).await {
                Err(status)
                    if (self.was_interrupted || status.code() == Code::Unavailable)
                        && Instant::now() < deadline => {}
                result => return Ok(result?.into_inner()),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Prepares the next subscription. When following, a `tail` option could skip lines written
    /// during the interruption, so it is replaced by `since` with the reader's start time.
    fn prepare_resubscribe(&mut self) {
        self.stream = None;
        self.was_interrupted = true;
        self.stream_id = self.positions.open_stream();

        // SwarmKit encodes "the last n lines" as a `tail` of -n - 1. If such lines were requested
        // and none has arrived, keep the option, so that they are requested again.
        let awaits_tail = self.options.tail < -1 && self.positions.is_empty();
        if self.options.follow && self.options.tail < 0 && !awaits_tail {
            let since = self.options.since.as_ref().map_or(0, time::timestamp_nanos);
            self.options.since = Some(time::timestamp_from_nanos(since.max(self.started_ns)));
            self.options.tail = 0;
        }
    }
}
