//! Dispatcher counters for metrics.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::storage::metrics::{LatencyHistogram, histogram};

pub(super) static SCHEDULING_DELAY: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_dispatcher_scheduling_delay_seconds",
        "Time from the creation of a task until it is reported as running",
    )
});

/// Totals since the process started, across leadership terms.
#[derive(Default)]
pub(crate) struct Counters {
    /// Accepted registrations and resumed sessions.
    pub registrations: Counter,
    /// Registrations rejected by the rate limit.
    pub registrations_refused: Counter,
    /// Nodes marked down after a heartbeat timeout.
    pub heartbeat_timeouts: Counter,
    /// Accepted task status reports.
    pub task_reports: Counter,
    /// The encoded size of the assignment messages sent.
    pub assignment_bytes: Counter,
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, count: usize) {
        self.0.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
