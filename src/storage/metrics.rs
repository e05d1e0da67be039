//! How long writes take, in the default registry of metrics.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus::Histogram;

/// Spans of time, unless they could not be registered.
pub type Spans = LazyLock<Option<Histogram>>;

/// Transactions that changed something.
pub static TRANSACTIONS: Spans = LazyLock::new(|| {
    registered(prometheus::register_histogram!(
        "swarm_store_write_tx_latency_seconds",
        "Time that a transaction takes, until it is committed by the group and applied here"
    ))
});

/// A metric that is missing harms nobody.
pub fn registered<T>(metric: prometheus::Result<T>) -> Option<T> {
    metric
        .inspect_err(|error| tracing::warn!(%error, "a metric will be missing"))
        .ok()
}

/// Counts one more span.
pub fn observe(spans: &Spans, span: Duration) {
    if let Some(spans) = &**spans {
        spans.observe(span.as_secs_f64());
    }
}
