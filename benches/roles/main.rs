//! A manager with 1,000 services, while a `view` and a `deploy` client send their worst for 60 s.
//!
//! Goals: the manager grows by at most 150 MB, no write of `admin` takes over a second, and another
//! stack can still be restored from the history.

#![allow(clippy::unwrap_used)]

#[path = "../../tests/harness/mod.rs"]
mod harness;
mod scenario;

use std::time::Duration;

use harness::swarmd::Swarmd;

fn main() {
    let outcome = scenario::run(Swarmd::prepare_for_bench(), Swarmd::prepare_for_bench());
    assert!(outcome.growth_mb <= scenario::GROWTH_MB_MAX);
    assert!(outcome.slowest_write <= Duration::from_secs(1));
}
