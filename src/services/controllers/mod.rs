//! The leader's control loops.
//!
//! No controller imports another. They communicate through the store, and the rules that they
//! share are in [`super::model`].

pub mod allocator;
pub(crate) mod csi;
pub(crate) mod network_keys;
pub mod orchestrator;
pub(crate) mod orphans;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod role_manager;
pub mod scheduler;
pub(crate) mod version_gc;
