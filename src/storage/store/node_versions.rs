//! The versions of a node that have its current spec.
//!
//! A new leader marks every node as unknown, and then as ready. That must not fail the update of a
//! client that has read the node just before. Each manager notes such writes as it proposes or replays
//! them, so the next leader knows them too. They are kept only in memory, and a version that is not
//! known is outdated.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::api::types::{Meta, Node};
use crate::storage::{Action, Change, StoreObject as _};

/// By node ID: the version before an unbroken series of reports, and the metadata after it. That
/// metadata matches no stored node if the last transaction has failed.
#[derive(Default)]
pub(super) struct NodeVersions(Mutex<HashMap<String, (u64, Meta)>>);

impl NodeVersions {
    /// Returns the earliest version that is known to have the spec of the stored `node`.
    pub(super) fn first_with_spec(&self, node: &Node) -> u64 {
        match self.0.lock().get(&node.id) {
            Some((first, last)) if last == node.meta() => *first,
            _ => node.version(),
        }
    }

    /// Extends a node's series with a report. Any other write ends it.
    pub(super) fn observe(&self, node: &Node, change: &Change) {
        match change.old.as_ref().and_then(Node::from_any) {
            Some(old) if change.action == Action::Update && is_report(old, node) => {
                let series = (self.first_with_spec(old), *node.meta());
                self.0.lock().insert(node.id.clone(), series);
            }
            _ => drop(self.0.lock().remove(&node.id)),
        }
    }
}

/// Returns true if a write keeps the spec, and changes the node's status, description, certificate or
/// addresses. One that changes nothing outdates the version on purpose, as for the role of a pair.
fn is_report(old: &Node, new: &Node) -> bool {
    let [old_addresses, new_addresses] =
        [old, new].map(|node| node.attachments.iter().map(|it| &it.addresses));
    old.spec == new.spec
        && (old.status != new.status
            || old.description != new.description
            || old.certificate != new.certificate
            || old_addresses.ne(new_addresses))
}
