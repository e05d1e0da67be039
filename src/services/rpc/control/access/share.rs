//! The share of a manager that the clients of one limited listener get.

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

const SCANS_MAX: usize = 2;
/// The rate of what writes store, which can be far more than their requests hold.
const STORED_BYTES_PER_SECOND: usize = 2 * KIB * KIB;
/// The size at which a small task is counted, which makes 512 of them a second.
const TASK_BYTES_MIN: usize = 4 * KIB;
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
    /// Used instead of the common permits, so that no other client waits for these scans.
    pub scan_permits: Arc<Semaphore>,
    stored: Pace,
}

impl Share {
    /// Waits until the earlier writes are within the rate.
    pub(crate) async fn wait_for_pace(&self) -> ControlResult<()> {
        let waited = tokio::time::timeout(PACE_TIMEOUT, self.stored.wait()).await;
        waited.map_err(|_| {
            ControlError::Throttled(format!(
                "the writes of this listener exceed the limit of {STORED_BYTES_PER_SECOND} stored \
                 bytes per second"
            ))
        })
    }

    /// Charges for what a transaction stores, and for all tasks of the services that it writes.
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
