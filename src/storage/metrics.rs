//! Storage metrics, registered in the default Prometheus registry.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus::Histogram;

/// A latency histogram, or `None` if registration failed.
pub type LatencyHistogram = LazyLock<Option<Histogram>>;

/// Latency of transactions that wrote at least one change.
pub static TRANSACTIONS: LatencyHistogram = LazyLock::new(|| {
    registered(prometheus::register_histogram!(
        "swarm_store_write_tx_latency_seconds",
        "Time from the start of a transaction until it is committed and applied locally"
    ))
});

/// Logs and discards a registration error; a missing metric is not fatal.
pub fn registered<T>(metric: prometheus::Result<T>) -> Option<T> {
    metric
        .inspect_err(|error| tracing::warn!(%error, "cannot register metric"))
        .ok()
}

/// Records one duration.
pub fn observe(histogram: &LatencyHistogram, duration: Duration) {
    if let Some(histogram) = &**histogram {
        histogram.observe(duration.as_secs_f64());
    }
}
