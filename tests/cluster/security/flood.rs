//! The flood benchmark, on the binaries that the tests use.

#[path = "../../../benches/flood/scenario.rs"]
mod scenario;

mod slow {
    use super::*;

    mod exclusive {
        use super::*;

        #[test]
        #[ignore = "slow: make test-slow"]
        fn managers_outlast_a_flood() {
            scenario::run();
        }
    }
}
