//! Detection of task log lines that a node sends again on a new gRPC stream.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use crate::api::time;
use crate::api::types::LogMessage;

/// Maximum number of tracked outputs. Duplicate lines in further outputs are not detected.
const POSITIONS_MAX: usize = 100_000;

/// The position in each output (a task's stdout or stderr), keyed by a hash of node, task and
/// output. The authenticated node ID is included so that a node cannot suppress the lines of
/// another node's tasks.
#[derive(Default)]
pub(super) struct Positions {
    outputs: HashMap<u64, Position>,
    last_stream_id: u64,
}

struct Position {
    /// The gRPC stream that last carried this output.
    stream_id: u64,
    /// The timestamp of the latest line, in nanoseconds.
    latest: i128,
    /// The value of `latest` when the stream `stream_id` took over. Lines up to this time are
    /// duplicates.
    resumed_at: i128,
}

impl Positions {
    /// Returns the ID for a new stream.
    pub(crate) fn open_stream(&mut self) -> u64 {
        self.last_stream_id += 1;
        self.last_stream_id
    }

    /// Records a line. Returns false if another stream has delivered it.
    pub(crate) fn record_if_new(&mut self, stream_id: u64, message: &LogMessage) -> bool {
        let (Some(context), Some(timestamp)) = (&message.context, &message.timestamp) else {
            return true;
        };

        let output = (&context.node_id, &context.task_id, message.stream);
        let key = self.outputs.hasher().hash_one(output);
        if self.outputs.len() >= POSITIONS_MAX && !self.outputs.contains_key(&key) {
            return true;
        }

        let position = self.outputs.entry(key).or_insert(Position {
            stream_id,
            latest: i128::MIN,
            resumed_at: i128::MIN,
        });
        if position.stream_id != stream_id {
            position.stream_id = stream_id;
            position.resumed_at = position.latest;
        }

        let line_time = time::timestamp_nanos(timestamp);
        let is_new = line_time > position.resumed_at;
        if is_new {
            position.latest = line_time;
        }
        is_new
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.outputs.is_empty()
    }
}
