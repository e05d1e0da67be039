//! Detection of a *burst*: hundreds of services that are created in quick succession, as when a
//! script deploys all stacks of a cluster.
//!
//! A control loop that kept up with a burst would make one pass for every few services. Each task
//! would then cost its node an assignment message and, on an overlay, a write of the whole node
//! object. So during a burst the loops collect their work for longer. The deploy of one stack is
//! too small to count as a burst, and never waits for more work.

use std::time::Duration;

use tokio::time::Instant;

use crate::storage::{Action, EventBatch, Table};

/// Minimum number of services that must be created in quick succession to count as a burst.
const SERVICES_MIN: usize = 100;
/// Maximum time between two service creations of the same burst.
const GAP_MAX: Duration = Duration::from_millis(250);
/// Time without a new service after which a postponed pass runs. It is shorter than [`GAP_MAX`],
/// because it adds to the latency of the last services of a burst.
const QUIET_PERIOD: Duration = Duration::from_millis(40);

/// A counter of the services that were recently created in quick succession.
#[derive(Default)]
pub(super) struct Burst {
    service_count: usize,
    last_created_at: Option<Instant>,
}

impl Burst {
    pub(super) fn observe(&mut self, batch: &EventBatch, now: Instant) {
        for change in &batch.changes {
            if change.action != Action::Create || change.object.table() != Table::Service {
                continue;
            }

            if self.last_created_at.is_some_and(|at| at + GAP_MAX < now) {
                self.service_count = 0;
            }
            self.service_count += 1;
            self.last_created_at = Some(now);
        }
    }

    /// Postpones a pass from `earliest` until the burst pauses, but not beyond `latest`.
    pub(super) fn postpone(&self, earliest: Instant, latest: Instant) -> Instant {
        match self.last_created_at {
            Some(at) if self.service_count >= SERVICES_MIN => {
                (at + QUIET_PERIOD).min(latest).max(earliest)
            }
            _ => earliest,
        }
    }
}
