//! The recent output of a process, in memory.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};

use crate::api::time;
use crate::api::types::{LogContext, LogMessage, LogStream};

/// The number of lines that are kept per task.
const LINES_MAX: usize = 1000;
/// Longer lines are split into several messages, as Docker does.
const LINE_BYTES_MAX: u64 = 16 * 1024;

/// The last [`LINES_MAX`] lines of a task. Their timestamps strictly increase, so a timestamp is
/// also a read position.
pub(in crate::agent) struct Output {
    pub(in crate::agent) context: LogContext,
    lines: Mutex<VecDeque<LogMessage>>,
}

impl Output {
    pub(in crate::agent) fn new(context: LogContext) -> Output {
        Output {
            context,
            lines: Mutex::default(),
        }
    }

    /// Appends the lines of `pipe` until it ends.
    pub(in crate::agent) async fn collect(
        &self,
        stream: LogStream,
        pipe: Option<impl AsyncRead + Unpin>,
    ) {
        let Some(pipe) = pipe else { return };
        let mut pipe = BufReader::new(pipe);
        loop {
            let mut line = Vec::new();
            let mut limited = (&mut pipe).take(LINE_BYTES_MAX);
            match limited.read_until(b'\n', &mut line).await {
                Ok(1..) => self.push(stream, line),
                Ok(0) | Err(_) => return,
            }
        }
    }

    fn push(&self, stream: LogStream, mut data: Vec<u8>) {
        // Only a part of a split line has no terminator.
        if !data.ends_with(b"\n") && (data.len() as u64) < LINE_BYTES_MAX {
            data.push(b'\n');
        }

        let mut lines = self.lines.lock();
        let earliest = lines.back().map_or(0, |last| time_ns(last) + 1);
        let now = time::timestamp_nanos(&time::now());
        if lines.len() == LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(LogMessage {
            context: Some(self.context.clone()),
            timestamp: Some(time::timestamp_from_nanos(now.max(earliest))),
            stream: stream.into(),
            data,
            attrs: Vec::new(),
        });
    }

    /// Returns the lines from the Unix time `position_ns` on, and advances that position.
    pub(in crate::agent) fn read(&self, position_ns: &mut i128) -> Vec<LogMessage> {
        let lines = self.lines.lock();
        let start = lines.partition_point(|line| time_ns(line) < *position_ns);
        let unread: Vec<LogMessage> = lines.range(start..).cloned().collect();
        if let Some(last) = unread.last() {
            *position_ns = time_ns(last) + 1;
        }
        unread
    }
}

fn time_ns(line: &LogMessage) -> i128 {
    line.timestamp.as_ref().map_or(0, time::timestamp_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn append(output: &Output, text: &str, position: &mut i128) -> Vec<String> {
        let pipe = Some(text.as_bytes());
        output.collect(LogStream::Stdout, pipe).await;
        let lines = output.read(position).into_iter();
        lines
            .map(|line| String::from_utf8(line.data).unwrap())
            .collect()
    }

    #[tokio::test]
    async fn lines_are_read_once_and_bounded() {
        let output = Output::new(LogContext::default());
        let position = &mut 0;
        assert_eq!(append(&output, "a\nb", position).await, ["a\n", "b\n"]);
        assert!(append(&output, "", position).await.is_empty());

        let part = "x".repeat(LINE_BYTES_MAX as usize);
        let lines = append(&output, &format!("{part}y\n"), position).await;
        assert_eq!(lines, [&part, "y\n"]);

        let numbers: Vec<String> = (0..2 * LINES_MAX).map(|n| format!("{n}\n")).collect();
        let lines = append(&output, &numbers.concat(), position).await;
        assert_eq!(lines, numbers[LINES_MAX..]);
    }
}
