//! The rules for cluster volumes. [`crate::services::controllers::csi`] has their life cycle.
//!
//! - `state`, `stored`: the rules that all components share, and each volume's record.
//! - `claims`, `owners`, `reservations`: the scheduler's choice of a task's volumes.

pub(crate) mod claims;
pub(crate) mod owners;
pub(crate) mod reservations;
pub(crate) mod state;
pub(crate) mod stored;

use std::borrow::Cow;

pub(crate) const DEFAULT_TAG: &str = ":latest";

/// Returns a plugin's name as an Engine lists it: with `:latest`, unless it has a tag.
pub fn full_name(name: &str) -> Cow<'_, str> {
    // A colon before the last slash belongs to a registry's port.
    let last_part = name.rsplit('/').next().unwrap_or(name);
    if last_part.contains(':') {
        Cow::Borrowed(name)
    } else {
        Cow::Owned(format!("{name}{DEFAULT_TAG}"))
    }
}
