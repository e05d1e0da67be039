//! Raft metrics in the default Prometheus registry.

use std::sync::LazyLock;

use prometheus::IntCounter;

use crate::storage::metrics::{LatencyHistogram, histogram, registered};

/// The number of raft terms in which this member saw a leader.
pub(crate) static LEADER_CHANGES: LazyLock<Option<IntCounter>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter!(
        "swarm_raft_leader_changes_total",
        "Number of leader changes seen by this manager"
    ))
});

pub(crate) static LOG_WRITE_LATENCY: LatencyHistogram = LazyLock::new(|| {
    registered(prometheus::register_histogram!(
        "swarm_raft_log_write_seconds",
        "Latency of raft log writes, including fsync"
    ))
});

/// The number of times the raft log was compacted to drop a corrupt entry that was already applied.
pub(crate) static LOG_REPAIRS: LazyLock<Option<IntCounter>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter!(
        "swarm_raft_log_repairs_total",
        "Number of times a corrupt applied entry was dropped from the raft log"
    ))
});

pub(super) static SNAPSHOT_SEND_LATENCY: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_raft_snapshot_latency_seconds",
        "Time to send a snapshot to another manager",
    )
});

pub(super) static SNAPSHOT_BYTES: LazyLock<Option<IntCounter>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter!(
        "swarm_raft_snapshot_sent_bytes_total",
        "Size of the snapshots sent to other managers"
    ))
});

/// Registers the metrics, so that they are exported before their first use.
pub(crate) fn register() {
    for counter in [&LEADER_CHANGES, &LOG_REPAIRS, &SNAPSHOT_BYTES] {
        LazyLock::force(counter);
    }
    for histogram in [&LOG_WRITE_LATENCY, &SNAPSHOT_SEND_LATENCY] {
        LazyLock::force(histogram);
    }
}
