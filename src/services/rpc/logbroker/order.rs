//! Merging of the logs of several tasks by time, in bounded memory.
//!
//! Nodes send the logs of all their tasks at once, so lines are held back until it is likely that
//! no earlier one will come. The lines of one task always keep their order.

use std::collections::HashMap;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use crate::api::time;
use crate::api::types::LogMessage;

/// The default limit on the memory of the lines that are held back.
pub(super) const HELD_BYTES_MAX: usize = 8 << 20;
/// Time of silence after which lines no longer wait for a node that is slow or down.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// With `follow`, the time after the first line for which existing logs are collected and sorted.
/// Later lines are live output, and are forwarded at once.
const BACKLOG_TIME: Duration = Duration::from_secs(1);

pub(super) type Batches = BoxStream<'static, Result<Vec<LogMessage>, Status>>;

/// Sorts the lines of `source` by time. An error from `source` is returned after the earlier lines.
/// Beyond `held_bytes_max`, the earlier half of the held lines is released.
pub(super) fn by_time(source: Batches, follow: bool, held_bytes_max: usize) -> Batches {
    let merger = Merger {
        source,
        follow,
        held_bytes_max,
        backlog_end: None,
        held: Held::default(),
        end: None,
    };
    let batches = stream::try_unfold(merger, |mut merger| async {
        Ok(merger.next().await?.map(|batch| (batch, merger)))
    });
    batches.boxed()
}

struct Merger {
    source: Batches,
    follow: bool,
    held_bytes_max: usize,
    /// Set by the first line, with `follow`.
    backlog_end: Option<Instant>,
    held: Held,
    /// Set once `source` has ended.
    end: Option<Result<(), Status>>,
}

impl Merger {
    /// Returns the next batch of lines. Once the source has ended and all lines are released,
    /// returns its error, or `None` if it had none.
    async fn next(&mut self) -> Result<Option<Vec<LogMessage>>, Status> {
        while self.end.is_none() {
            // Wait for more lines, but only until a deadline if some are being held back.
            let item = if self.held.lines.is_empty() {
                self.source.next().await
            } else {
                let deadline = self.backlog_end.unwrap_or(Instant::now() + SILENCE_MAX);
                tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(deadline) => break,
                    item = self.source.next() => item,
                }
            };

            match item {
                Some(Ok(batch)) if self.is_live() => return Ok(Some(batch)),
                Some(Ok(batch)) => self.hold(batch),
                Some(Err(status)) => self.end = Some(Err(status)),
                None => self.end = Some(Ok(())),
            }

            // Over the memory limit, release the earliest lines without waiting.
            if self.held.bytes > self.held_bytes_max {
                return Ok(Some(self.held.release_down_to(self.held_bytes_max / 2)));
            }
        }

        // The source has ended, or the wait for earlier lines has timed out.
        if self.held.lines.is_empty() {
            return self.end.clone().transpose().map(|_| None);
        }
        Ok(Some(self.held.release_down_to(0)))
    }

    /// Returns whether the existing logs of a subscription with `follow` have been released.
    fn is_live(&self) -> bool {
        self.held.lines.is_empty() && self.backlog_end.is_some_and(|end| end <= Instant::now())
    }

    fn hold(&mut self, batch: Vec<LogMessage>) {
        if self.follow {
            self.backlog_end
                .get_or_insert(Instant::now() + BACKLOG_TIME);
        }
        for line in batch {
            self.held.push(line);
        }
    }
}

#[derive(Default)]
struct Held {
    /// Each line with its sort key: the latest time of its task so far, in nanoseconds. A clock
    /// that is set back thus reorders no lines of one task.
    lines: Vec<(i128, LogMessage)>,
    /// The last key of each task that has lines here, by ID.
    last_keys: HashMap<String, i128>,
    bytes: usize,
}

impl Held {
    fn push(&mut self, line: LogMessage) {
        let time = time::timestamp_nanos(&line.timestamp.unwrap_or_default());
        let task_id = line.context.as_ref().map(|context| context.task_id.clone());
        let last_key = self.last_keys.entry(task_id.unwrap_or_default());
        let key = last_key.or_insert(time);
        *key = time.max(*key);

        self.bytes += size(&line);
        self.lines.push((*key, line));
    }

    /// Removes and returns the earliest lines, until the others take at most `bytes_max`.
    fn release_down_to(&mut self, bytes_max: usize) -> Vec<LogMessage> {
        self.lines.sort_by_key(|(key, _)| *key);
        let mut count = 0;
        for (_, line) in &self.lines {
            if self.bytes <= bytes_max {
                break;
            }
            self.bytes -= size(line);
            count += 1;
        }

        let released = self.lines.drain(..count).map(|(_, line)| line).collect();
        let first_key = self.lines.first().map_or(i128::MAX, |(key, _)| *key);
        self.last_keys.retain(|_, key| *key >= first_key);
        released
    }
}

/// Estimates the memory of a line that is held back.
fn size(line: &LogMessage) -> usize {
    size_of::<(i128, LogMessage)>() + size_of_val(line.attrs.as_slice()) + line.encoded_len()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::TryStreamExt as _;
    use prost_types::Timestamp;

    use super::*;
    use crate::api::types::LogContext;

    fn line(task: &str, seconds: i64) -> LogMessage {
        LogMessage {
            context: Some(LogContext {
                task_id: task.into(),
                ..Default::default()
            }),
            timestamp: Some(Timestamp { seconds, nanos: 0 }),
            data: format!("{task}{seconds}").into(),
            ..Default::default()
        }
    }

    /// Sends each line, such as `a7`, or `error` after its delay in milliseconds. Returns the
    /// batches with their times.
    async fn merge(follow: bool, items: &[(u64, &'static str)]) -> Vec<String> {
        let source = stream::iter(items.to_vec()).then(|(delay, item)| async move {
            tokio::time::sleep(Duration::from_millis(delay)).await;
            let seconds = item[1..].parse().map_err(|_| Status::unknown(item))?;
            Ok(vec![line(&item[..1], seconds)])
        });
        let started = Instant::now();
        let batches = by_time(source.boxed(), follow, HELD_BYTES_MAX).map(|batch| {
            let mut text = started.elapsed().as_millis().to_string();
            match batch {
                Ok(lines) => text.extend(
                    lines
                        .iter()
                        .map(|line| format!(" {}", String::from_utf8_lossy(&line.data))),
                ),
                Err(status) => text += &format!(" {}", status.message()),
            }
            text
        });
        batches.collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_are_merged_by_time_and_each_keeps_its_order() {
        let items = [(0, "c5"), (0, "c1"), (0, "a2"), (2000, "b3"), (0, "a7")];
        assert_eq!(merge(false, &items).await, ["2000 a2 b3 c5 c1 a7"]);
    }

    #[tokio::test(start_paused = true)]
    async fn lines_wait_neither_for_a_silent_node_nor_for_its_error() {
        let items = [(0, "b2"), (0, "a1"), (60_000, "c0"), (0, "error")];
        let expected = ["3000 a1 b2", "60000 c0", "60000 error"];
        assert_eq!(merge(false, &items).await, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_existing_lines_are_held_back_when_following() {
        let items = [(500, "b2"), (900, "a1"), (900, "a3"), (10, "b4")];
        assert_eq!(
            merge(true, &items).await,
            ["1500 a1 b2", "2300 a3", "2310 b4"]
        );
    }

    mod integration {
        use super::*;

        #[tokio::test(start_paused = true)]
        #[ignore = "heavy: make test-integration"]
        async fn long_logs_are_merged_in_bounded_memory() {
            const LINE_BYTES: usize = 64 << 10;
            let received = Arc::new(AtomicUsize::new(0));
            let counter = received.clone();
            // Task b arrives 20 lines late.
            let source = stream::iter(0..1000).map(move |n| {
                counter.fetch_add(2, Ordering::Relaxed);
                let mut lines = vec![line("a", n + 20), line("b", n)];
                for line in &mut lines {
                    line.data.resize(LINE_BYTES, 0);
                }
                Ok(lines)
            });
            let (mut batches, mut times) =
                (by_time(source.boxed(), false, HELD_BYTES_MAX), Vec::new());
            while let Some(batch) = batches.try_next().await.unwrap() {
                let held = received.load(Ordering::Relaxed) - times.len();
                assert!(held <= HELD_BYTES_MAX / LINE_BYTES + 2, "{held}");
                times.extend(batch.iter().map(|line| line.timestamp.unwrap().seconds));
            }
            assert!(times.len() == 2000 && times.is_sorted());
        }
    }
}
