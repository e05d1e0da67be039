//! The loop that ends [drains](drain). The orchestrators then stop what is left on the node.

use std::collections::BTreeSet;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;

use crate::api::admin::NodeDrain;
use crate::services::leader::reconcile::{Now, Reconciler, read, update_in_batches};
use crate::services::model::drain;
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
    next_check: Option<Instant>,
}

impl Reconciler for DrainTimer {
    type Work = (BTreeSet<String>, Timestamp);
    type Outcome = ();
    const NAME: &'static str = "drain-timer";

    fn interests(&self) -> Vec<Interest> {
        vec![Interest::Records(RecordTable::Drain)]
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        let drains = view.find_records(Query::<NodeDrain>::all())?;
        self.node_ids = drains.into_iter().map(|it| it.record.node_id).collect();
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
        }
    }

    fn next_due(&self) -> Option<Instant> {
        self.next_check.filter(|_| !self.node_ids.is_empty())
    }

    fn plan(&mut self, now: Now) -> Option<Self::Work> {
        self.next_due().filter(|due| *due <= now.instant)?;
        Some((self.node_ids.clone(), now.wall))
    }

    async fn perform(store: Store, (node_ids, now): Self::Work) -> Result<(), StoreError> {
        let due = read(&store, move |view| {
            let mut due = Vec::new();
            for node_id in node_ids {
                if drain::is_due(view, &node_id, now)? {
                    due.push(node_id);
                }
            }
            Ok(due)
        });
        let end = update_in_batches(&store, due.await?, "end a drain", move |tx, id: &String| {
            drain::end(tx, id, now)
        });
        end.await.map(drop)
    }

    fn settle(&mut self, (): (), now: Now) {
        self.next_check = Some(now.instant + CHECK_INTERVAL);
    }
}
