//! The state directory: its layout, atomic file writes, safety markers and quarantined copies.

pub mod files;
pub(crate) mod quarantine;
pub mod safety;
pub mod state_dir;
