//! The progress of an admitted manager, while it catches up and registers.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::types::node_status::State;
use crate::api::types::{Node, NodeRole};
use crate::identity::enroll::join::JoinStage;
use crate::runtime::blocking;
use crate::storage::Store;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::snapshot::Incoming;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The time without progress after which a join counts as hanging. In a migration, Docker's
/// managers may first have to elect a leader, which takes them up to 20 s.
const HANG_AFTER: Duration = Duration::from_secs(25);

/// The progress of a manager that was just admitted.
pub(crate) struct JoinProgress {
    pub node_id: String,
    pub raft_id: u64,
    /// The advertised address.
    pub address: String,
    pub store: Store,
    /// The receiver of the leader's snapshot.
    pub incoming: Arc<Incoming>,
    pub state_dir: Arc<StateDir>,
}

impl JoinProgress {
    /// Logs the remaining stages until the store lists this node as a ready manager. Clears
    /// [`Marker::JoinPending`] once it has caught up.
    pub(crate) async fn run(self) {
        self.log_stage(JoinStage::Snapshot, JoinProgress::is_member)
            .await;

        let dir = self.state_dir.clone();
        if let Err(error) = blocking(move || Marker::JoinPending.clear(&dir)).await {
            tracing::warn!(%error, "cannot record the end of the join");
        }

        JoinStage::Promotion.begin();
        self.log_stage(JoinStage::Promotion, JoinProgress::is_ready_manager)
            .await;
        tracing::info!("join completed");
    }

    async fn log_stage(&self, stage: JoinStage, is_done: impl Fn(&JoinProgress) -> bool) {
        let progress = || (self.incoming.progress(), self.store.applied());
        let mut last_progress = progress();
        let mut progressed_at = Instant::now();
        let mut last_logged = Instant::now();

        while !is_done(self) {
            tokio::time::sleep(POLL_INTERVAL).await;
            if last_logged.elapsed() < LOG_INTERVAL {
                continue;
            }

            let current = progress();
            if current != last_progress {
                progressed_at = Instant::now();
            }
            if progressed_at.elapsed() >= HANG_AFTER {
                tracing::error!(
                    "joining hangs at stage {stage}: no data from the leader for {} s; \
                     check the free disk space here, and connectivity in both directions between \
                     the managers and {}",
                    progressed_at.elapsed().as_secs(),
                    self.address
                )
            } else {
                tracing::info!("joining, stage {stage}: in progress")
            }
            last_progress = current;
            last_logged = Instant::now();
        }
    }

    /// Returns whether the applied raft membership includes this member. It then has every entry
    /// that was committed before it joined.
    fn is_member(&self) -> bool {
        let members = self.store.membership().members;
        members.iter().any(|member| member.raft_id == self.raft_id)
    }

    fn is_ready_manager(&self) -> bool {
        let node = self.store.view(|view| view.get::<Node>(&self.node_id));
        node.ok().flatten().is_some_and(|node| {
            let state = node.status.as_ref().map(|status| status.state);
            node.role == NodeRole::Manager as i32 && state == Some(State::Ready as i32)
        })
    }
}
