//! The stored [`ClusterVolumeState`] records. Each has the ID of its volume.

use crate::api::admin::ClusterVolumeState;
use crate::api::types::{Resource, Volume};
use crate::services::records::{self, Record};
use crate::storage::{Source, StoreError};

impl Record for ClusterVolumeState {
    const KIND: &'static str = "swarmmanager.cluster-volume";
    const TYPE_URL: &'static str = "type.googleapis.com/swarmmanager.v1.ClusterVolumeState";
    const DESCRIPTION: &'static str = "attachments and errors of cluster volumes";
}

/// Returns a volume's record, which is empty if none is stored.
pub(crate) fn get(source: &impl Source, volume_id: &str) -> Result<ClusterVolumeState, StoreError> {
    let resource = source.get::<Resource>(volume_id)?;
    let stored = resource.and_then(|resource| records::read(&resource));
    Ok(stored.unwrap_or_default())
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
