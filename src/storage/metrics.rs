//! Storage metrics, registered in the default Prometheus registry.

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use prometheus::Histogram;

/// A latency histogram, or `None` if registration failed.
pub(crate) type LatencyHistogram = LazyLock<Option<Histogram>>;

/// Defines a [`LatencyHistogram`] for each metric name and help text, and [`register`].
macro_rules! histograms {
    ($($histogram:ident = $name:literal, $help:literal;)+) => {
        $(#[doc = $help]
        pub(crate) static $histogram: LatencyHistogram = LazyLock::new(|| histogram($name, $help));)+

        /// Registers the metrics, so that they are exported before their first use.
        pub(crate) fn register() {
            $(LazyLock::force(&$histogram);)+
        }
    };
}

histograms! {
    TRANSACTIONS = "swarm_store_write_tx_latency_seconds",
        "Time from the start of a transaction until it is committed and applied locally";
    VIEWS = "swarm_store_read_tx_latency_seconds", "Duration of read transactions (sampled)";
    LOOKUPS = "swarm_store_lookup_latency_seconds", "Duration of lookups by ID (sampled)";
    BATCHES = "swarm_store_batch_latency_seconds",
        "Time from the start of a batch until it is committed";
    LOCK_WAITS = "swarm_store_lock_wait_seconds",
        "Time for which a writer waits for the writer lock and for room in the pipeline";
    LOCK_HOLDS = "swarm_store_memory_store_lock_duration_seconds",
        "Time for which the writer lock is held";
    PROPOSALS = "swarm_raft_transaction_latency_seconds",
        "Time from a proposal until it is applied locally";
    APPLIES = "swarm_raft_apply_seconds", "Time to apply a batch of committed entries";
}

/// One in this many reads is timed. Prime, so that a regular pattern of reads is sampled evenly.
const SAMPLE_PERIOD: u32 = 61;

/// Registers a histogram with the default buckets.
pub(crate) fn histogram(name: &str, help: &str) -> Option<Histogram> {
    registered(prometheus::register_histogram!(name, help))
}

/// Returns the metric, or logs why its registration failed. A missing metric is not fatal.
pub(crate) fn registered<T>(metric: prometheus::Result<T>) -> Option<T> {
    metric
        .inspect_err(|error| tracing::warn!(%error, "cannot register metric"))
        .ok()
}

pub(crate) fn observe(histogram: &LatencyHistogram, duration: Duration) {
    if let Some(histogram) = &**histogram {
        histogram.observe(duration.as_secs_f64());
    }
}

/// Runs `f` and records its duration.
pub(super) fn timed<R>(histogram: &LatencyHistogram, f: impl FnOnce() -> R) -> R {
    let start = Instant::now();
    let result = f();
    observe(histogram, start.elapsed());
    result
}

/// Runs `f` and occasionally records its duration. Timing every call would double the cost of a
/// cached read.
pub(super) fn time_occasionally<R>(histogram: &LatencyHistogram, f: impl FnOnce() -> R) -> R {
    thread_local!(static CALLS: Cell<u32> = const { Cell::new(0) });
    if CALLS.replace((CALLS.get() + 1) % SAMPLE_PERIOD) == 0 {
        timed(histogram, f)
    } else {
        f()
    }
}
