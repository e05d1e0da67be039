//! The managers' view of this node and the cluster, as received in session messages.
//!
//! The view is level-triggered: a subscriber gets the difference between the state it last saw and
//! the current one, and may miss intermediate states.

use std::sync::Arc;

use futures::stream::{BoxStream, StreamExt as _};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;

use crate::api::types::issuance_status::State as IssuanceState;
use crate::api::types::{Certificate, Node, NodeRole, SessionMessage};

/// The latest session state. It is empty before the first session.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ClusterView {
    /// This node's object.
    pub node: Option<Arc<Node>>,
    /// PEM of the roots to trust, exactly as sent; empty while unknown.
    pub root_ca: Arc<Vec<u8>>,
}

impl ClusterView {
    /// Applies the fields that `message` sets.
    pub(crate) fn apply(&mut self, message: SessionMessage) {
        if let Some(node) = message.node {
            self.node = Some(Arc::new(node));
        }
        if !message.root_ca.is_empty() && *self.root_ca != message.root_ca {
            self.root_ca = Arc::new(message.root_ca);
        }
    }

    /// Returns the role that the operator has requested.
    fn desired_role(&self) -> Option<NodeRole> {
        let spec = self.node.as_ref()?.spec.as_ref()?;
        NodeRole::try_from(spec.desired_role).ok()
    }

    /// Returns the role for which the CA will issue certificates.
    fn role(&self) -> Option<NodeRole> {
        NodeRole::try_from(self.node.as_ref()?.role).ok()
    }

    /// Returns whether the managers have requested a certificate renewal.
    fn renewal_requested(&self) -> bool {
        self.certificate()
            .and_then(|certificate| certificate.status.as_ref())
            .is_some_and(|status| status.state == IssuanceState::Rotate as i32)
    }

    fn certificate(&self) -> Option<&Certificate> {
        self.node.as_ref()?.certificate.as_ref()
    }
}

/// A change that the node must act on.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum NodeChange {
    /// The desired role changed.
    DesiredRole(NodeRole),
    /// The role for which the CA issues certificates changed, so the certificate must be renewed.
    Role(NodeRole),
    /// The managers requested a certificate renewal.
    RenewalRequested,
    /// The trusted root certificates changed to this PEM bundle.
    RootCa(Arc<Vec<u8>>),
}

/// Returns the changes between two views. If `before` is empty, every value set in `after` is a
/// change.
fn changes(before: &ClusterView, after: &ClusterView) -> Vec<NodeChange> {
    let mut changes = Vec::new();
    if !after.root_ca.is_empty() && after.root_ca != before.root_ca {
        changes.push(NodeChange::RootCa(after.root_ca.clone()));
    }

    if let Some(role) = after.desired_role()
        && before.desired_role() != Some(role)
    {
        changes.push(NodeChange::DesiredRole(role));
    }
    if let Some(role) = after.role()
        && before.role() != Some(role)
    {
        changes.push(NodeChange::Role(role));
    }

    // Compare the whole certificate, not just its state. A subscriber may miss the issuance between
    // two renewal requests, and then sees the state `ROTATE` both before and after.
    if after.renewal_requested() && after.certificate() != before.certificate() {
        changes.push(NodeChange::RenewalRequested);
    }
    changes
}

/// A stream of [`NodeChange`]s, which ends once the agent has stopped.
pub(crate) type NodeChanges = BoxStream<'static, NodeChange>;

/// Returns the changes of `view`, starting with its current state.
pub(super) fn follow(view: watch::Receiver<ClusterView>) -> NodeChanges {
    let mut latest = ClusterView::default();
    let changes = WatchStream::new(view).flat_map(move |current| {
        let before = std::mem::replace(&mut latest, current);
        futures::stream::iter(changes(&before, &latest))
    });
    changes.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{Certificate, IssuanceStatus, NodeSpec};

    fn node(desired: NodeRole, role: NodeRole) -> Node {
        Node {
            id: "n".to_owned(),
            spec: Some(NodeSpec {
                desired_role: desired as i32,
                ..Default::default()
            }),
            role: role as i32,
            ..Default::default()
        }
    }

    fn message(node: Node) -> SessionMessage {
        SessionMessage {
            node: Some(node),
            root_ca: b"root".to_vec(),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn each_change_is_reported_once() {
        let sender = watch::Sender::new(ClusterView::default());
        let mut changes = follow(sender.subscribe());
        let worker = node(NodeRole::Worker, NodeRole::Worker);
        sender.send_modify(|view| view.apply(message(worker.clone())));
        assert_eq!(
            changes.next().await,
            Some(NodeChange::RootCa(Arc::new(b"root".to_vec())))
        );
        assert_eq!(
            changes.next().await,
            Some(NodeChange::DesiredRole(NodeRole::Worker))
        );
        assert_eq!(
            changes.next().await,
            Some(NodeChange::Role(NodeRole::Worker))
        );

        let mut promoted = node(NodeRole::Manager, NodeRole::Worker);
        promoted.certificate = Some(Certificate {
            status: Some(IssuanceStatus {
                state: IssuanceState::Rotate as i32,
                ..Default::default()
            }),
            ..Default::default()
        });
        sender.send_modify(|view| view.apply(message(promoted)));
        assert_eq!(
            changes.next().await,
            Some(NodeChange::DesiredRole(NodeRole::Manager))
        );
        assert_eq!(changes.next().await, Some(NodeChange::RenewalRequested));
        drop(sender);
        assert_eq!(changes.next().await, None);
    }
}
