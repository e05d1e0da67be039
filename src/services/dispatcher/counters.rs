//! Dispatcher counters for metrics and inspection.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::storage::metrics::{LatencyHistogram, histogram};

pub(super) static SCHEDULING_DELAY: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_dispatcher_scheduling_delay_seconds",
        "Time from the creation of a task until it is reported as running",
    )
});

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),+ $(,)?) => {
        /// Totals since the process started, across leadership terms.
        #[derive(Debug, Default)]
        pub struct Counters { $($(#[$doc])* pub(super) $name: AtomicU64),+ }

        /// A snapshot of the counters.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct Totals { $($(#[$doc])* pub $name: u64),+ }

        impl Counters {
            /// Reads all counters. The snapshot is not atomic.
            pub fn totals(&self) -> Totals {
                Totals { $($name: self.$name.load(Ordering::Relaxed)),+ }
            }
        }
    };
}

counters!(
    /// Accepted registrations and resumed sessions.
    registrations,
    /// Registrations rejected by the rate limit.
    registrations_refused,
    /// Nodes marked down after a heartbeat timeout.
    heartbeat_timeouts,
    /// Accepted heartbeats.
    heartbeats,
    /// Accepted task status reports.
    task_reports,
    /// Batches of status updates written to the store.
    batches,
    /// Objects in those batches.
    batch_objects,
    /// Time spent writing those batches, in microseconds.
    batch_micros,
    /// Assignment messages sent.
    assignment_messages,
    /// Changes in those messages.
    assignment_changes,
    /// The encoded size of those messages.
    assignment_bytes,
);

impl Counters {
    pub(super) fn record_batch(&self, objects: usize, elapsed: Duration) {
        add(&self.batches, 1);
        add(&self.batch_objects, objects);
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.batch_micros.fetch_add(micros, Ordering::Relaxed);
    }
}

pub(super) fn add(counter: &AtomicU64, count: usize) {
    counter.fetch_add(count as u64, Ordering::Relaxed);
}
