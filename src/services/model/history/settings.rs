//! The limits of the history.

use std::time::Duration;

use crate::api::labels::{
    self, HISTORY_BYTES_LABEL, HISTORY_RETENTION_LABEL, HISTORY_SECRET_RETENTION_LABEL,
    HISTORY_SPECS_LABEL,
};
use crate::api::types::{Annotations, Cluster};
use crate::storage::Table;

/// The cluster's limits on the size and age of the history.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Settings {
    pub specs: u64,
    pub bytes: u64,
    pub retention: Duration,
    pub secret_retention: Duration,
}

impl Settings {
    /// Reads the limits, with defaults for missing or invalid labels.
    pub(crate) fn of(cluster: Option<&Cluster>) -> Settings {
        let unset = Annotations::default();
        let annotations = cluster.map_or(&unset, |cluster| cluster.spec().annotations());
        let duration = |label| labels::duration(annotations, label).unwrap_or_default();
        Settings {
            specs: labels::number(annotations, HISTORY_SPECS_LABEL),
            bytes: labels::number(annotations, HISTORY_BYTES_LABEL),
            retention: duration(HISTORY_RETENTION_LABEL),
            secret_retention: duration(HISTORY_SECRET_RETENTION_LABEL),
        }
    }
}

/// Returns whether the retained data of this kind of object expires after `secret_retention`.
pub(crate) fn is_confidential(kind: &str) -> bool {
    kind != Table::Config.name()
}
