//! The versions of a node that differ only in its status, its description and its addresses.
//!
//! A new leader marks every node as unknown, and then as ready. That must not fail the update of a
//! client that has read the node just before. The leader remembers those writes only in memory, so a
//! version that it does not know is outdated.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::api::types::{Meta, Node, Version};
use crate::storage::{StoreError, StoreObject as _, Tx};

/// Maximum number of nodes that are remembered, since nothing removes the entry of a deleted one.
const NODES_MAX: usize = 50_000;

/// By node ID: the version before an unbroken series of such writes, and the metadata after it. Any
/// other write changes that metadata, and so ends the series.
#[derive(Default)]
struct Series(Mutex<HashMap<String, (u64, Meta)>>);

impl Series {
    /// Returns the earliest version that is known to have the spec of the stored `node`.
    fn first_version(&self, node: &Node) -> u64 {
        match self.0.lock().get(&node.id) {
            Some((first, last)) if last == node.meta() => *first,
            _ => node.version(),
        }
    }
}

/// Stores a node whose spec is unchanged. The transaction must not change that spec either, since all its
/// writes have the same metadata.
pub(crate) fn update_keeping_spec(tx: &mut Tx, node: Node) -> Result<(), StoreError> {
    let series = tx.memory::<Series>();
    let first = series.first_version(&node);
    let stored = tx.update(node)?;

    let mut series = series.0.lock();
    if series.len() >= NODES_MAX {
        series.clear();
    }
    series.insert(stored.id.clone(), (first, *stored.meta()));
    Ok(())
}

/// Returns the version that the stored `node` must have, given the one that a client has read.
pub(crate) fn expected(tx: &Tx, node: &Node, given: Version) -> Version {
    let first = tx.memory::<Series>().first_version(node);
    let index = node.version();
    if (first..=index).contains(&given.index) {
        Version { index }
    } else {
        given
    }
}
