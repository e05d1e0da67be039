//! Helpers for the tests of all modules. The programs and the integration tests cannot see this
//! module, so they include the files that they need by path.

pub(crate) mod allocator;
pub(crate) mod child;
pub(crate) mod determinism;
pub(crate) mod fuzz;
pub(crate) mod golden;
#[path = "reference/page.rs"]
pub(crate) mod reference;
pub(crate) mod scale;
pub(crate) mod syncs;
mod tiers;
