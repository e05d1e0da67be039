//! The counts of repeated and randomized tests, shared by all test programs.
//!
//! The tests in modules named `counted` run at three values of `SWARM_TEST_SCALE`: 0.01 in
//! `make test`, 0.1 in `make test-integration` and 1 in `make soak`. The scale must change only how
//! much work a test does, never a limit or a pace.

#![allow(dead_code, reason = "each test program uses a part of this module")]

const QUICK_SCALE: f64 = 0.01;
const INTEGRATION_SCALE: f64 = 0.1;

fn scale() -> f64 {
    match std::env::var("SWARM_TEST_SCALE") {
        Ok(text) => text.parse().expect("SWARM_TEST_SCALE is a number"),
        Err(_) => QUICK_SCALE,
    }
}

/// Returns whether the scale is below that of `make test-integration`.
pub(crate) fn is_quick() -> bool {
    scale() < INTEGRATION_SCALE
}

/// Multiplies a count by the scale. The result is at least 1.
pub(crate) fn scaled(full: usize) -> usize {
    ((full as f64 * scale()) as usize).max(1)
}

/// Returns `full` at full scale and `short` below it, for counts that `scaled` does not suit.
pub(crate) fn short_or_full<N>(short: N, full: N) -> N {
    if scale() < 1.0 { short } else { full }
}

/// Returns the number of seeds for a simulation: `full` in `make soak`, `short` in
/// `make test-integration`, and a few in `make test`.
pub(crate) fn seed_count(short: u64, full: u64) -> u64 {
    if is_quick() {
        short.div_ceil(16)
    } else {
        short_or_full(short, full)
    }
}
