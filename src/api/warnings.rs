//! Warnings in the metadata of a successful response.

use tonic::metadata::{MetadataMap, MetadataValue};

const METADATA_WARNING: &str = "swarm-warning-bin";

/// Limits that keep the warnings well within the 16 KiB of headers that clients accept.
pub(crate) const WARNINGS_MAX: usize = 6;
const WARNING_BYTES_MAX: usize = 1000;

pub(crate) fn attach(metadata: &mut MetadataMap, warnings: &[String]) {
    for warning in warnings.iter().take(WARNINGS_MAX) {
        let bytes = &warning.as_bytes()[..warning.len().min(WARNING_BYTES_MAX)];
        metadata.append_bin(METADATA_WARNING, MetadataValue::from_bytes(bytes));
    }
}

/// Returns the warnings of a response.
pub fn read(metadata: &MetadataMap) -> Vec<String> {
    let values = metadata.get_all_bin(METADATA_WARNING).into_iter();
    let values = values.filter_map(|value| value.to_bytes().ok());
    values
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .collect()
}
