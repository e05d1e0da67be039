//! Validation of specs.

pub(super) mod affinity;
pub(super) mod cluster;
mod container;
pub(super) mod disk;
pub(super) mod labels;
pub(super) mod limits;
pub(super) mod managers;
pub(crate) mod release;
pub(super) mod service;
pub(super) mod size;
pub(super) mod variables;
pub(super) mod volume;
