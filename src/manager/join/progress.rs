//! The last stages of joining, after the leader has let this manager into the raft group: the state comes in, and the
//! manager is registered. Both go on by themselves for as long as they take; here it is only told what is waited for.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::api::types::node_status::State;
use crate::api::types::{Node, NodeRole};
use crate::identity::enroll::join::JoinStage;
use crate::storage::Store;
use crate::storage::snapshot::Incoming;

/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A stage without progress is told after this time, and again each time it has passed.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// A manager that has just been let into the group.
pub struct Arrival {
    pub node_id: String,
    /// Where the others reach it.
    pub address: String,
    pub store: Store,
    pub incoming: Arc<Incoming>,
}

impl Arrival {
    /// Follows it until it is registered. The stage of the snapshot has begun.
    pub async fn follow(self) {
        self.wait(JoinStage::Snapshot, Arrival::has_state).await;
        JoinStage::Promotion.begin();
        self.wait(JoinStage::Promotion, Arrival::is_registered)
            .await;
        tracing::info!("joined: this manager has the state of the group and is registered");
    }

    async fn wait(&self, stage: JoinStage, is_done: impl Fn(&Arrival) -> bool) {
        let progress = || (self.incoming.progress(), self.store.applied());
        let mut last = (progress(), Instant::now());
        while !is_done(self) {
            tokio::time::sleep(LOOK_EVERY).await;
            if last.1.elapsed() < TELL_EVERY {
                continue;
            }
            let now = progress();
            match now == last.0 {
                true => tracing::error!(
                    "joining hangs at stage {stage}: nothing has come from the leader for {} s; the managers have to \
                     reach this one at {}, and it has to reach them. It goes on by itself once they do",
                    TELL_EVERY.as_secs(),
                    self.address
                ),
                false => tracing::info!("joining, stage {stage}: still under way"),
            }
            last = (now, Instant::now());
        }
    }

    /// Whether the state is there in which this node is a member.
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
