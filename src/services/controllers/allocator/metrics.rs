//! Allocator metrics, in the default registry.

use std::sync::LazyLock;

use prometheus::{IntCounter, IntCounterVec};

use crate::storage::metrics::registered;

pub(crate) static FAILURES: LazyLock<Option<IntCounterVec>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter_vec!(
        "swarm_allocator_failures_total",
        "Failed attempts to allocate a network, service, task or node",
        &["reason"]
    ))
});

pub(crate) static AUDIT_REPAIRS: LazyLock<Option<IntCounter>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter!(
        "swarm_allocator_audit_repairs_total",
        "Audits that found the allocator's state to differ from the store"
    ))
});
