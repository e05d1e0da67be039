//! The benchmark of the limited roles, on the binaries that the tests use.

#[path = "../../../benches/roles/scenario.rs"]
mod scenario;

mod slow {
    /// The limit on growth is for an optimised manager. One that falls behind the attack grows more.
    mod counted {
        mod exclusive {
            use crate::harness::swarmd::Swarmd;
            use crate::security::roles::scenario;

            #[test]
            #[ignore = "slow: make soak"]
            fn manager_outlasts_the_worst_of_view_and_deploy() {
                let outcome = scenario::run(Swarmd::prepare(&[]), Swarmd::prepare(&[]));
                assert!(outcome.growth_mb <= scenario::GROWTH_MB_MAX);
            }
        }
    }
}
