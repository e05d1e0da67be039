//! Validation of specs.

pub(super) mod cluster;
mod container;
pub(super) mod service;
