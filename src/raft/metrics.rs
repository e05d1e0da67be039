//! What tells of an unstable leader before anybody complains, in the default registry of metrics.

use std::sync::LazyLock;

use prometheus::IntCounter;

use crate::storage::metrics::{Spans, registered};

/// Terms with a leader that this member has seen begin.
pub static LEADERS: LazyLock<Option<IntCounter>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter!(
        "swarm_raft_leader_changes_total",
        "Times that a manager has taken the lead, as seen by this one"
    ))
});

/// Writes to the log, each with its sync.
pub static LOG_WRITES: Spans = LazyLock::new(|| {
    registered(prometheus::register_histogram!(
        "swarm_raft_log_write_seconds",
        "Time that a write to the raft log takes, until the disk has it"
    ))
});
