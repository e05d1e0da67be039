//! The parts of a task's lifecycle from which the rules of a `slot` are built.

pub(crate) mod delay;
pub(crate) mod eligibility;
pub mod failures;
pub(crate) mod history;
pub mod lifecycle;
pub(crate) mod slots;
