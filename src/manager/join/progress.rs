//! Progress logging for an admitted manager, while it catches up and registers.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::types::node_status::State;
use crate::api::types::{Node, NodeRole};
use crate::identity::enroll::join::JoinStage;
use crate::storage::Store;
use crate::storage::snapshot::Incoming;

/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of a manager that was just admitted.
pub struct JoinProgress {
    pub node_id: String,
    /// The advertised address.
    pub address: String,
    pub store: Store,
    pub incoming: Arc<Incoming>,
}

impl JoinProgress {
    /// Logs the remaining stages until the manager is registered.
    pub async fn follow(self) {
        self.wait(JoinStage::Snapshot, JoinProgress::has_state)
            .await;
        JoinStage::Promotion.begin();
        self.wait(JoinStage::Promotion, JoinProgress::is_registered)
            .await;
        tracing::info!("join completed");
    }

    async fn wait(&self, stage: JoinStage, is_done: impl Fn(&JoinProgress) -> bool) {
        let progress = || (self.incoming.progress(), self.store.applied());
        let mut last = (progress(), Instant::now());
        while !is_done(self) {
            tokio::time::sleep(POLL_INTERVAL).await;
            if last.1.elapsed() < LOG_INTERVAL {
                continue;
            }
            let now = progress();
            if now == last.0 {
                tracing::error!(
                    "joining hangs at stage {stage}: no data from the leader for {} s; \
                     check connectivity in both directions between the managers and {}",
                    LOG_INTERVAL.as_secs(),
                    self.address
                )
            } else {
                tracing::info!("joining, stage {stage}: in progress")
            }
            last = (now, Instant::now());
        }
    }

    /// Returns whether the applied configuration includes this node.
    fn has_state(&self) -> bool {
        let members = self.store.membership().members;
        members.iter().any(|member| member.node_id == self.node_id)
    }

    fn is_registered(&self) -> bool {
        let node = self.store.view(|view| view.get::<Node>(&self.node_id));
        node.ok().flatten().is_some_and(|node| {
            let state = node.status.as_ref().map(|status| status.state);
            node.role == NodeRole::Manager as i32 && state == Some(State::Ready as i32)
        })
    }
}
