//! Limits on the load that the clients of a `view` or `deploy` listener can put on a manager.
//!
//! All clients of one listener have one [`Share`]: a number of concurrent lists, and a rate of
//! writes. A CI job that deploys in a loop thus uses up the share of its own listener, and leaves
//! room for the operator and for other listeners.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::fields::KIB;
use super::totals::Tasks;
use crate::api::types::Service;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::services::server::quota::Pace;
use crate::storage::{Action, Tx};

/// The number of list requests of one listener that may read the store at once.
const SCANS_MAX: usize = 2;
/// The rate at which one listener may add to the store. A limit on the size of requests would not
/// do: a request of 1 KiB for 1,000 replicas makes the leader store 1,000 tasks.
const STORED_BYTES_PER_SECOND: usize = 2 * KIB * KIB;
/// The least that one task is charged, because even a tiny task must be scheduled and started. A
/// listener can thus create at most 512 tasks a second on average.
const TASK_BYTES_MIN: usize = 4 * KIB;
/// The longest that a write is delayed before it is refused.
const PACE_TIMEOUT: Duration = Duration::from_secs(15);

/// The shares by the name of their listener.
#[derive(Clone, Default)]
pub(crate) struct Shares(Arc<Mutex<HashMap<String, Arc<Share>>>>);

impl Shares {
    pub(crate) fn of(&self, listener: &str) -> Arc<Share> {
        let new = || Share {
            scan_permits: Arc::new(Semaphore::new(SCANS_MAX)),
            stored: Pace::new(STORED_BYTES_PER_SECOND),
        };
        let mut shares = self.0.lock();
        let share = shares.entry(listener.to_owned());
        share.or_insert_with(|| Arc::new(new())).clone()
    }
}

pub(crate) struct Share {
    /// The permits for this listener's lists. They replace the manager's common permits, so that
    /// these lists cannot keep those of other clients waiting.
    pub scan_permits: Arc<Semaphore>,
    stored: Pace,
}

impl Share {
    /// Delays a write while the listener's earlier writes exceed its rate. Fails with `Throttled`
    /// after [`PACE_TIMEOUT`].
    pub(crate) async fn wait_for_pace(&self) -> ControlResult<()> {
        let waited = tokio::time::timeout(PACE_TIMEOUT, self.stored.wait()).await;
        waited.map_err(|_| {
            ControlError::Throttled(format!(
                "the writes of this listener exceed the limit of {STORED_BYTES_PER_SECOND} stored \
                 bytes per second"
            ))
        })
    }

    /// Counts a transaction against the listener's rate. A created or updated service also counts
    /// with all of its tasks, which the orchestrator may have to write as a result.
    pub(crate) fn charge(&self, tx: &Tx) {
        self.stored.charge(tx.request_bytes());
        for change in tx.changed() {
            if change.action != Action::Remove
                && let Some(service) = change.get::<Service>()
            {
                let Tasks { count, bytes_each } = Tasks::of(service.spec());
                self.stored.charge(count * bytes_each.max(TASK_BYTES_MIN));
            }
        }
    }
}
