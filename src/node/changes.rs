//! Reactions to changes of this node's role, certificate status and root CA.
//!
//! Role changes are level-triggered: certificate renewal is requested for as long as the desired
//! role differs from the certificate's.

use std::sync::Arc;

use futures::StreamExt as _;
use tokio_util::sync::CancellationToken;

use crate::agent::view::{NodeChange, NodeChanges};
use crate::api::roles::Role;
use crate::api::types::NodeRole;
use crate::identity::enroll::renewal::RenewalTrigger;
use crate::identity::{RootCa, SecurityConfig};

/// Applies the changes that the agent receives from the managers.
pub(crate) struct ChangeHandler {
    pub security: Arc<SecurityConfig>,
    pub renew: RenewalTrigger,
}

impl ChangeHandler {
    /// Runs until the agent stops or `cancel` fires.
    pub(crate) async fn run(self, mut changes: NodeChanges, cancel: CancellationToken) {
        let mut credentials = self.security.subscribe();
        let mut desired = None;
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                change = changes.next() => match change {
                    None => return,
                    Some(change) => self.apply(change, &mut desired),
                },
                changed = credentials.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.reconcile_role(desired);
                }
            }
        }
    }

    fn apply(&self, change: NodeChange, desired: &mut Option<Role>) {
        match change {
            NodeChange::RenewalRequested => self.renew.request(),
            NodeChange::RootCa(roots) => self.update_roots(&roots),
            NodeChange::DesiredRole(role) => {
                *desired = Some(role_of(role));
                self.reconcile_role(*desired);
            }
            // The CA now issues certificates with this role, so retry a pending renewal at once.
            NodeChange::Role(role) => {
                if self.renew.expected_role() == Some(role_of(role)) {
                    self.renew.request();
                }
            }
        }
    }

    /// Starts renewals if the certificate's role differs from `desired`, or stops them if not.
    fn reconcile_role(&self, desired: Option<Role>) {
        let Some(desired) = desired else {
            return;
        };
        if desired == self.security.current().role() {
            self.renew.clear_expected_role();
        } else if self.renew.expected_role() != Some(desired) {
            tracing::info!(role = desired.organizational_unit(), "desired role changed");
            self.renew.expect_role(desired);
        }
    }

    fn update_roots(&self, roots: &[u8]) {
        let current = self.security.current();
        if current.root().roots_pem() == roots {
            return;
        }

        let replace = || {
            let root = RootCa::from_roots(roots, self.security.clock().now())?;
            anyhow::Ok(self.security.replace_root(root)?)
        };
        match replace() {
            Ok(()) => tracing::info!("updated root certificates"),
            Err(error) => tracing::error!(%error, "cannot update root certificates"),
        }
    }
}

fn role_of(role: NodeRole) -> Role {
    match role {
        NodeRole::Worker => Role::Worker,
        NodeRole::Manager => Role::Manager,
    }
}
