//! Progress reporting for root CA rotations.

use std::collections::HashMap;

use super::rotation::Issuer;
use crate::api::types::issuance_status::State;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::{Cluster, Node};
use crate::api::{naming, pair};

/// The progress of a root rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Total number of nodes, including those that have already rotated.
    pub nodes: usize,
    /// Nodes whose certificate is not from the new root. The rotation ends when none remain.
    pub pending: Vec<PendingNode>,
}

/// A node that has not switched to the new root.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct PendingNode {
    pub node_id: String,
    /// The node's name, or its ID if it has none.
    pub hostname: String,
    /// An explanation that follows the node's name, such as "is queued for renewal".
    pub reason: String,
}

impl Progress {
    /// Returns the progress of the cluster's rotation, if one is running. `nodes` are as stored. A
    /// `swarmd` and its paired Engine count as one node, which is pending until both have renewed.
    pub fn of(cluster: &Cluster, nodes: &[Node]) -> Option<Progress> {
        let root = cluster.root_ca.as_ref()?;
        root.root_rotation.as_ref()?;
        let target = Issuer::desired(root);

        let by_id: HashMap<&str, &Node> = nodes.iter().map(|node| (&*node.id, node)).collect();
        let hosts = nodes.iter().filter(|node| pair::engine_id(node).is_none());
        let pending = hosts.clone().filter_map(|host| {
            let swarmd = pair::swarmd_id(host).and_then(|id| by_id.get(id).copied());
            let mut halves = [host].into_iter().chain(swarmd);
            Some(PendingNode {
                node_id: host.id.clone(),
                hostname: naming::node_display_name(host),
                reason: pending_reason(halves.find(|node| Issuer::of(node) != target)?),
            })
        });

        Some(Progress {
            nodes: hosts.count(),
            pending: pending.collect(),
        })
    }

    /// Returns the number of nodes that have switched to the new root.
    pub fn rotated(&self) -> usize {
        self.nodes - self.pending.len()
    }
}

/// Returns whether the node's Engine predates root rotation. Such a node never reports its issuer
/// and loses access when a rotation ends.
pub(crate) fn lacks_rotation_support(node: &Node) -> bool {
    let description = node.description.as_ref();
    description.is_some_and(|description| description.tls_info.is_none())
}

/// Explains why a node is pending, with a remedy if it needs one.
fn pending_reason(node: &Node) -> String {
    let state = node.status().state();
    if node.description.is_none() {
        return "has never registered; remove it if it is gone".to_owned();
    }
    if state != NodeState::Ready {
        let state = state.as_str_name();
        return format!("is {state}; start it, or remove it if it will not come back");
    }
    if lacks_rotation_support(node) {
        return "does not report its certificate issuer: its engine is too old".to_owned();
    }

    let status = node.certificate().status();
    match status.state() {
        State::Rotate => "was asked to renew its certificate".to_owned(),
        State::Renew | State::Pending => "is waiting for its certificate to be signed".to_owned(),
        State::Failed => format!("failed to renew its certificate: {}", status.err),
        State::Unknown | State::Issued => "is queued for renewal".to_owned(),
    }
}
