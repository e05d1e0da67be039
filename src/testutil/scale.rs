//! The counts of repeated and randomized tests, shared by all test programs.
//!
//! `SWARM_TEST_SCALE` is 0.1 by default and 1 in `make soak`, which runs the tests in modules named
//! `counted`. It must change only how much work a test does, never a limit or a pace.

fn scale() -> f64 {
    match std::env::var("SWARM_TEST_SCALE") {
        Ok(text) => text.parse().expect("SWARM_TEST_SCALE is a number"),
        Err(_) => 0.1,
    }
}

/// Multiplies a count by the scale. The result is at least 1.
pub(crate) fn scaled(full: usize) -> usize {
    ((full as f64 * scale()) as usize).max(1)
}

/// Returns `full` at full scale and `short` below it, for counts of which a tenth does not suit.
pub(crate) fn short_or_full<N>(short: N, full: N) -> N {
    if scale() < 1.0 { short } else { full }
}
