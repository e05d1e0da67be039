//! Subscriptions to committed changes.

pub mod events;
pub mod history;
