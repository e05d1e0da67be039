//! Helpers for a task's lifecycle: creation, restart delays and limits, failures and replica
//! numbers.

pub(crate) mod delay;
pub(crate) mod draining;
pub(crate) mod eligibility;
pub mod failures;
pub(crate) mod history;
pub mod lifecycle;
pub(crate) mod preparation;
pub(crate) mod slots;
