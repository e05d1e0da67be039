//! Publishing of task logs to the manager's log broker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendError;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::worker::Worker;
use crate::api::time;
use crate::api::types::log_broker_client::LogBrokerClient;
use crate::api::types::{
    LogContext, LogMessage, LogSelector, LogSubscriptionOptions, PublishLogsMessage,
    SubscriptionMessage,
};

/// Interval between polls for new lines and new tasks, if a subscription has `follow` set.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum lines per message. A line has at most 16 KiB, so a message stays below the broker's
/// limit of 4 MiB.
const BATCH_LINES_MAX: usize = 128;

/// Serves one subscription, until its logs end or the broker closes the stream.
pub(super) async fn publish(
    mut client: LogBrokerClient<Channel>,
    worker: Arc<Worker>,
    subscription: SubscriptionMessage,
) {
    let (sender, batches) = mpsc::channel(1);
    tokio::select! {
        result = client.publish_logs(ReceiverStream::new(batches)) => {
            if let Err(error) = result {
                tracing::debug!(subscription = subscription.id, %error, "log publishing ended");
            }
        }
        Err(_) = send_lines(&worker, &subscription, sender) => {}
    }
}

/// Sends the selected lines in batches. Without `follow`, an empty batch then closes the
/// subscription.
async fn send_lines(
    worker: &Worker,
    subscription: &SubscriptionMessage,
    sender: mpsc::Sender<PublishLogsMessage>,
) -> Result<(), SendError<PublishLogsMessage>> {
    let selector = subscription.selector.clone().unwrap_or_default();
    let mut options = subscription.options.clone().unwrap_or_default();
    let since_ns = options.since.as_ref().map_or(0, time::timestamp_nanos);
    let batch = |lines: &[LogMessage]| PublishLogsMessage {
        subscription_id: subscription.id.clone(),
        messages: lines.to_vec(),
        close: lines.is_empty(),
    };

    // The read position in each task's output.
    let mut positions = BTreeMap::new();
    loop {
        // Poll the selected tasks. The positions are rebuilt each round, which forgets removed
        // tasks.
        let mut outputs = worker.outputs();
        outputs.retain(|output| selects(&selector, &output.context));
        let previous = std::mem::take(&mut positions);
        for output in outputs {
            let task_id = output.context.task_id.clone();
            let mut position = previous.get(&task_id).copied().unwrap_or(since_ns);
            let lines = filter(output.read(&mut position), &options);
            positions.insert(task_id, position);
            for lines in lines.chunks(BATCH_LINES_MAX) {
                sender.send(batch(lines)).await?;
            }
        }

        if !options.follow {
            return sender.send(batch(&[])).await;
        }
        // All further lines are new, so `tail` must not skip any.
        options.tail = 0;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn selects(selector: &LogSelector, task: &LogContext) -> bool {
    selector.task_ids.contains(&task.task_id)
        || selector.service_ids.contains(&task.service_id)
        || selector.node_ids.contains(&task.node_id)
}

/// Applies the options `streams` and `tail`.
fn filter(mut lines: Vec<LogMessage>, options: &LogSubscriptionOptions) -> Vec<LogMessage> {
    lines.retain(|line| options.streams.is_empty() || options.streams.contains(&line.stream));
    // A `tail` of `-n - 1` selects the last `n` lines, and a positive one skips that many.
    let skipped = match usize::try_from(-1 - options.tail) {
        Ok(kept) => lines.len().saturating_sub(kept),
        Err(_) => usize::try_from(options.tail).unwrap_or(0),
    };
    lines.split_off(skipped.min(lines.len()))
}
