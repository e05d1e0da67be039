//! Subscriptions to committed changes.

pub mod events;
