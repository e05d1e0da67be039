//! Storage metrics, registered in the default Prometheus registry.

use std::cell::Cell;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use prometheus::Histogram;

/// A latency histogram, or `None` if registration failed.
pub type LatencyHistogram = LazyLock<Option<Histogram>>;

/// Latency of transactions that wrote at least one change.
pub static TRANSACTIONS: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_store_write_tx_latency_seconds",
        "Time from the start of a transaction until it is committed and applied locally",
    )
});

pub(super) static VIEWS: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_store_read_tx_latency_seconds",
        "Duration of read transactions (sampled)",
    )
});

pub(super) static LOOKUPS: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_store_lookup_latency_seconds",
        "Duration of lookups by ID (sampled)",
    )
});

pub(super) static BATCHES: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_store_batch_latency_seconds",
        "Time from the start of a batch until it is committed",
    )
});

pub(super) static LOCK_HOLDS: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_store_memory_store_lock_duration_seconds",
        "Time for which the writer lock is held",
    )
});

pub(super) static PROPOSALS: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_raft_transaction_latency_seconds",
        "Time from a proposal until it is applied locally",
    )
});

pub(super) static APPLIES: LatencyHistogram = LazyLock::new(|| {
    histogram(
        "swarm_raft_apply_seconds",
        "Time to apply a batch of committed entries",
    )
});

/// One in this many reads is timed. Prime, so that a regular pattern of reads is sampled evenly.
const SAMPLE_PERIOD: u32 = 61;

/// Registers the metrics, so that they are exported before their first use.
pub(crate) fn register() {
    for metric in [
        &TRANSACTIONS,
        &VIEWS,
        &LOOKUPS,
        &BATCHES,
        &LOCK_HOLDS,
        &PROPOSALS,
        &APPLIES,
    ] {
        LazyLock::force(metric);
    }
}

/// Registers a histogram with the default buckets.
pub(crate) fn histogram(name: &str, help: &str) -> Option<Histogram> {
    registered(prometheus::register_histogram!(name, help))
}

/// Returns the metric, or logs why its registration failed. A missing metric is not fatal.
pub fn registered<T>(metric: prometheus::Result<T>) -> Option<T> {
    metric
        .inspect_err(|error| tracing::warn!(%error, "cannot register metric"))
        .ok()
}

pub fn observe(histogram: &LatencyHistogram, duration: Duration) {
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
