//! Publishing of task logs to the manager's log broker.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::exec::{Executor, LogCursor, LogEntry};
use super::worker::Worker;
use crate::api::time;
use crate::api::types::log_broker_client::LogBrokerClient;
use crate::api::types::{
    LogContext, LogMessage, LogSelector, LogStream, LogSubscriptionOptions, PublishLogsMessage,
    SubscriptionMessage, Task,
};
use crate::runtime::blocking;

/// Interval between polls for new lines and new tasks, if a subscription has `follow` set.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum lines per message. A line has at most 16 KiB, so a message stays below the broker's
/// limit of 4 MiB.
const BATCH_LINES_MAX: usize = 128;

/// Serves one subscription, until its logs end or the broker closes the stream.
pub(super) async fn publish(
    mut client: LogBrokerClient<Channel>,
    worker: Worker,
    executor: Arc<dyn Executor>,
    subscription: SubscriptionMessage,
) {
    let (sender, batches) = mpsc::channel(1);
    let publisher = Publisher {
        subscription_id: subscription.id.clone(),
        selector: subscription.selector.unwrap_or_default(),
        options: subscription.options.unwrap_or_default(),
        sender,
    };
    let result = tokio::select! {
        sent = client.publish_logs(ReceiverStream::new(batches)) => sent.map(drop).map_err(Into::into),
        Err(error) = publisher.run(worker, executor) => Err(error),
    };
    if let Err(error) = result {
        tracing::debug!(subscription = subscription.id, %error, "log publishing ended");
    }
}

/// The reader of the logs that one subscription selects.
struct Publisher {
    subscription_id: String,
    selector: LogSelector,
    options: LogSubscriptionOptions,
    sender: mpsc::Sender<PublishLogsMessage>,
}

impl Publisher {
    async fn run(mut self, worker: Worker, executor: Arc<dyn Executor>) -> anyhow::Result<()> {
        let mut logs: BTreeMap<String, TaskLog> = BTreeMap::new();
        loop {
            let mut previous_logs = std::mem::take(&mut logs);
            let mut tasks = worker.tasks().await?;
            tasks.retain(|task| self.selects(task));
            let mut sent_lines = false;
            for task in tasks {
                let mut log = previous_logs
                    .remove(&task.id)
                    .unwrap_or_else(|| TaskLog::new(&*executor, &task, &self.options));
                let (messages, log) = blocking(move || (log.read(), log)).await;
                logs.insert(task.id.clone(), log);
                for batch in messages.chunks(BATCH_LINES_MAX) {
                    sent_lines = true;
                    self.send(batch.to_vec()).await?;
                }
            }
            // All lines of a task that appears later are new, so `tail` must not skip any.
            self.options.tail = 0;
            if sent_lines {
                continue;
            }
            if !self.options.follow {
                return self.send(Vec::new()).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn selects(&self, task: &Task) -> bool {
        self.selector.task_ids.contains(&task.id)
            || self.selector.service_ids.contains(&task.service_id)
            || self.selector.node_ids.contains(&task.node_id)
    }

    /// Sends a batch of lines. An empty batch closes the subscription.
    async fn send(&self, messages: Vec<LogMessage>) -> anyhow::Result<()> {
        let batch = PublishLogsMessage {
            subscription_id: self.subscription_id.clone(),
            close: messages.is_empty(),
            messages,
        };
        Ok(self.sender.send(batch).await?)
    }
}

/// One task's log, filtered by a subscription's options.
struct TaskLog {
    context: LogContext,
    /// `None` once the log has ended or failed.
    cursor: Option<Box<dyn LogCursor>>,
    /// `Some((cursor, n))` if only the last `n` lines are wanted. The first read takes this second
    /// cursor to find where those lines start.
    tail: Option<(Box<dyn LogCursor>, u64)>,
    lines_to_skip: u64,
    /// The wanted `LogStream` values. Empty means all.
    streams: Vec<i32>,
    /// Lines before this Unix time are omitted.
    since_ns: i128,
    /// Lines after this Unix time are omitted. Without `follow` it is the time of the request, so
    /// that a busy task cannot keep the stream open.
    until_ns: i128,
}

impl TaskLog {
    fn new(executor: &dyn Executor, task: &Task, options: &LogSubscriptionOptions) -> TaskLog {
        // A `tail` of `-n - 1` selects the last `n` lines, and a positive one skips that many.
        let tail_lines = u64::try_from(-1 - options.tail).ok();
        TaskLog {
            context: LogContext {
                service_id: task.service_id.clone(),
                node_id: task.node_id.clone(),
                task_id: task.id.clone(),
            },
            cursor: executor.log(&task.id),
            tail: tail_lines.and_then(|lines| Some((executor.log(&task.id)?, lines))),
            lines_to_skip: u64::try_from(options.tail).unwrap_or(0),
            streams: options.streams.clone(),
            since_ns: options
                .since
                .as_ref()
                .map_or(i128::MIN, time::timestamp_nanos),
            until_ns: if options.follow {
                i128::MAX
            } else {
                time::timestamp_nanos(&time::now())
            },
        }
    }

    /// Returns the next lines, or none if no more exist yet. An error becomes the log's last line.
    fn read(&mut self) -> Vec<LogMessage> {
        self.try_read().unwrap_or_else(|error| {
            self.cursor = None;
            vec![LogMessage {
                context: Some(self.context.clone()),
                timestamp: Some(time::now()),
                stream: LogStream::Stderr.into(),
                data: format!("swarmd: cannot read the task's log: {error}\n").into_bytes(),
                attrs: Vec::new(),
            }]
        })
    }

    fn try_read(&mut self) -> io::Result<Vec<LogMessage>> {
        if let Some((cursor, lines)) = self.tail.take() {
            self.seek_tail(cursor, lines)?;
        }
        let mut messages = Vec::new();
        while messages.is_empty()
            && let Some(cursor) = &mut self.cursor
        {
            let mut entries = cursor.read()?;
            match entries.last() {
                None => break,
                Some(last) if i128::from(last.time_ns) > self.until_ns => self.cursor = None,
                Some(_) => {}
            }
            entries.retain(|entry| self.matches(entry));
            let skipped = self.lines_to_skip.min(entries.len() as u64);
            self.lines_to_skip -= skipped;
            let remaining = entries.into_iter().skip(skipped as usize);
            messages.extend(remaining.map(|entry| self.message(entry)));
        }
        Ok(messages)
    }

    /// Moves `since_ns` past all but the last `lines` entries written so far.
    fn seek_tail(&mut self, mut cursor: Box<dyn LogCursor>, lines: u64) -> io::Result<()> {
        let now = time::timestamp_nanos(&time::now());
        let mut times = VecDeque::new();
        loop {
            let entries = cursor.read()?;
            let is_new = |entry: &LogEntry| i128::from(entry.time_ns) > now;
            if entries.first().is_none_or(is_new) {
                return Ok(());
            }
            let matching = entries.iter().filter(|entry| self.matches(entry));
            times.extend(matching.map(|entry| entry.time_ns));
            let excess = (times.len() as u64).saturating_sub(lines) as usize;
            if let Some(last_dropped) = times.drain(..excess).next_back() {
                self.since_ns = i128::from(last_dropped) + 1;
            }
        }
    }

    fn matches(&self, entry: &LogEntry) -> bool {
        (self.since_ns..=self.until_ns).contains(&entry.time_ns.into())
            && (self.streams.is_empty() || self.streams.contains(&entry.stream.into()))
    }

    fn message(&self, mut entry: LogEntry) -> LogMessage {
        if !entry.partial {
            entry.text.push(b'\n');
        }
        LogMessage {
            context: Some(self.context.clone()),
            timestamp: Some(time::timestamp_from_nanos(entry.time_ns.into())),
            stream: entry.stream.into(),
            data: entry.text,
            attrs: Vec::new(),
        }
    }
}
