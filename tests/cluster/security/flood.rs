//! The flood benchmark, on the binaries that the tests use.

#[path = "../../../benches/flood/scenario.rs"]
mod scenario;

#[test]
#[ignore = "takes three minutes and all cores"]
fn managers_outlast_a_flood() {
    scenario::run();
}
