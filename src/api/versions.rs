//! The labels that mark a superseded version of a secret or config, whose name has passed to a
//! newer object.

use std::collections::BTreeMap;

use super::labels::{REMOVED_LABEL, VERSION_OF_LABEL};
use super::types::{Annotations, IndexEntry};

/// The custom index of old versions by their former name.
pub(crate) const FORMER_NAME_INDEX: &str = VERSION_OF_LABEL;

/// Returns the name that an old version had, given its labels, or `None` for a current version.
pub fn former_name(labels: &BTreeMap<String, String>) -> Option<&String> {
    labels.get(VERSION_OF_LABEL)
}

/// Makes the version with this ID an old one, and renames it to `NAME.ID`.
pub(crate) fn mark_old(annotations: &mut Annotations, id: &str) {
    let name = former_name(&annotations.labels)
        .unwrap_or(&annotations.name)
        .clone();
    let key = VERSION_OF_LABEL.to_owned();
    // At most 64 characters, like any name.
    annotations.name = format!("{name:.51}.{id:.12}");
    annotations.labels.insert(key.clone(), name.clone());
    annotations.indices.push(IndexEntry { key, val: name });
}

/// Returns true for the labels of a version that was removed, and stays only for a rollback.
pub(crate) fn is_hidden(labels: &BTreeMap<String, String>) -> bool {
    labels.contains_key(REMOVED_LABEL)
}

/// Makes the version with this ID an old one that clients do not see.
pub(crate) fn mark_hidden(annotations: &mut Annotations, id: &str) {
    if former_name(&annotations.labels).is_none() {
        mark_old(annotations, id);
    }
    let labels = &mut annotations.labels;
    labels.insert(REMOVED_LABEL.to_owned(), true.to_string());
}
