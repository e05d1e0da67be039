//! The stored [`ClusterVolumeState`] records. Each has the ID of its volume.

use crate::api::admin::ClusterVolumeState;
use crate::api::types::{IndexEntry, Resource, Volume};
use crate::services::model::records::{self, Record};
use crate::storage::{By, Source, StoreError};

/// The custom index of the records by their owner.
pub(crate) const OWNER_INDEX: &str = "swarmmanager.volume-owner";

impl Record for ClusterVolumeState {
    const KIND: &'static str = "swarmmanager.cluster-volume";
    const TYPE_URL: &'static str = "type.googleapis.com/swarmmanager.v1.ClusterVolumeState";
    const DESCRIPTION: &'static str = "attachments and errors of cluster volumes";

    fn indices(&self) -> Vec<IndexEntry> {
        let entry = || IndexEntry {
            key: OWNER_INDEX.to_owned(),
            val: self.owner.clone(),
        };
        Vec::from_iter((!self.owner.is_empty()).then(entry))
    }
}

/// Returns the selector of the records whose owner is `replica`.
pub(crate) fn by_owner(replica: &str) -> By {
    By::Custom {
        index: OWNER_INDEX.to_owned(),
        value: replica.to_owned(),
    }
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
