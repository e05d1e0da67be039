//! Subscriptions to committed changes, live or from a past version.

pub mod events;
pub mod history;
