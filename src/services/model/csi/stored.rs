//! The stored [`ClusterVolumeState`] records. Each has the ID of its volume.

use crate::api::admin::ClusterVolumeState;
use crate::api::types::Volume;
use crate::storage::{Source, StoreError};

/// Returns a volume's record, which is empty if none is stored.
pub(crate) fn get(source: &impl Source, volume_id: &str) -> Result<ClusterVolumeState, StoreError> {
    source.record_or_default(volume_id)
}

/// Returns the errors of the calls that are being retried for a volume.
pub(crate) fn errors<'a>(
    volume: &'a Volume,
    record: &'a ClusterVolumeState,
) -> impl Iterator<Item = &'a str> {
    let messages = volume.publish_status.iter().map(|status| &status.message);
    let errors = std::iter::once(&record.error).chain(messages);
    errors.map(String::as_str).filter(|error| !error.is_empty())
}
