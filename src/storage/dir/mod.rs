//! The state directory: its layout, atomic file writes, safety markers and quarantined copies.

pub(crate) mod ballast;
pub mod cached;
pub mod files;
pub(crate) mod quarantine;
pub mod remedy;
pub mod safety;
pub mod space;
pub mod staging;
pub mod state_dir;
