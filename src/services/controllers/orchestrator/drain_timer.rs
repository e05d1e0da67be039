//! The control loop that updates the status of each node drain, and ends the drain when it is
//! finished or times out. The orchestrators then stop the tasks that remain on the node.

use std::collections::BTreeSet;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;

use crate::api::admin::drain_status::State;
use crate::api::admin::{DrainStatus, NodeDrain};
use crate::services::leader::reconcile::{Now, Reconciler, read, update_in_batches};
use crate::services::model::drain::status::{self, Review};
use crate::storage::{
    EventBatch, Interest, Query, ReadTx, RecordTable, Source as _, Store, StoreError,
};

/// Time between two checks of the drains in progress. Drains are rare and short, so polling costs
/// less than following every task event.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct DrainTimer {
    /// The IDs of the nodes that have a drain record.
    node_ids: BTreeSet<String>,
    /// The IDs of the nodes whose drain status is still running, or is stale and must be cleaned
    /// up.
    unfinished_ids: BTreeSet<String>,
    next_check: Option<Instant>,
}

impl Reconciler for DrainTimer {
    type Work = (BTreeSet<String>, Timestamp);
    type Outcome = ();
    const NAME: &'static str = "drain-timer";

    fn interests(&self) -> Vec<Interest> {
        vec![
            Interest::Records(RecordTable::Drain),
            Interest::Records(RecordTable::DrainStatus),
        ]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        let drains = view.find_records(Query::<NodeDrain>::all())?;
        self.node_ids = drains
            .into_iter()
            .map(|drain| drain.record.node_id)
            .collect();

        self.unfinished_ids.clear();
        for stored in view.find_records(Query::<DrainStatus>::all())? {
            let node_id = stored.record.node_id;
            if status::get(view, &node_id)?.is_none_or(|status| status.state() == State::Running) {
                self.unfinished_ids.insert(node_id);
            }
        }

        self.next_check = Some(now.instant);
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            let (old, new) = change.records::<NodeDrain>();
            if let Some(drain) = new {
                self.node_ids.insert(drain.record.node_id);
                self.next_check = self.next_check.max(Some(now.instant));
            } else if let Some(ended) = old {
                self.node_ids.remove(&ended.record.node_id);
            }

            let (old, new) = change.records::<DrainStatus>();
            if let Some(running) = new.filter(|status| status.record.state() == State::Running) {
                self.unfinished_ids.insert(running.record.node_id);
                self.next_check = self.next_check.max(Some(now.instant));
            } else if let Some(ended) = old {
                self.unfinished_ids.remove(&ended.record.node_id);
            }
        }
    }

    fn next_due(&self) -> Option<Instant> {
        if self.node_ids.is_empty() && self.unfinished_ids.is_empty() {
            return None;
        }
        self.next_check
    }

    fn plan(&mut self, now: Now) -> Option<Self::Work> {
        if self.next_due()? > now.instant {
            return None;
        }
        Some((&self.node_ids | &self.unfinished_ids, now.wall))
    }

    async fn perform(store: Store, (node_ids, now): Self::Work) -> Result<(), StoreError> {
        let due = read(&store, move |view| {
            let mut due = Vec::new();
            for node_id in node_ids {
                due.extend(Review::of(view, &node_id, now)?);
            }
            Ok(due)
        })
        .await?;

        update_in_batches(&store, due, "advance a drain", move |tx, review| {
            review.apply(tx, now)
        })
        .await?;
        Ok(())
    }

    fn settle(&mut self, (): (), now: Now) {
        self.next_check = Some(now.instant + CHECK_INTERVAL);
    }
}
