//! Gauges of service updates, in the default Prometheus registry.

use std::sync::LazyLock;

use prometheus::IntGauge;

use crate::storage::metrics::registered;

/// A gauge, unless it could not be registered.
pub(crate) type Gauge = LazyLock<Option<IntGauge>>;

pub(crate) static RUNNING: Gauge = LazyLock::new(|| {
    registered(prometheus::register_int_gauge!(
        "swarm_manager_updates_running",
        "Service updates and rollbacks in progress (leader)"
    ))
});

pub(crate) static STALLED: Gauge = LazyLock::new(|| {
    registered(prometheus::register_int_gauge!(
        "swarm_manager_updates_stalled",
        "Updates whose new tasks have not started for a minute (leader)"
    ))
});

/// A guard that increments a gauge when created and decrements it when dropped.
#[derive(Debug)]
pub(crate) struct GaugeGuard(&'static Gauge);

impl GaugeGuard {
    pub(crate) fn new(gauge: &'static Gauge) -> GaugeGuard {
        gauge.iter().for_each(IntGauge::inc);
        GaugeGuard(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.iter().for_each(IntGauge::dec);
    }
}
