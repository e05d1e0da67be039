//! Replicated services, which keep a given number of slots occupied.
//!
//! Outdated tasks are left to the [`updater`](super::updater). Restarts always use the current
//! spec.

mod pass;

use std::collections::HashMap;
use std::ops::Range;

use super::mode::{Pass, Pending, ServiceMode};
use super::reconciler::Orchestrator;
use super::task::{self, REMOVE};
use crate::api::types::{Service, Task};
use crate::storage::{Action, Batch, Store, StoreError};

/// The control loop that orchestrates replicated services.
pub type ReplicatedOrchestrator = Orchestrator<ReplicatedMode>;

#[derive(Debug, Default)]
pub struct ReplicatedMode {
    /// Scale-ups that take several passes, by service ID.
    scale_ups: HashMap<String, ScaleUp>,
}

/// The remainder of a large scale-up. It saves rereading the service's tasks in every pass.
#[derive(Debug)]
struct ScaleUp {
    /// The version of the service object for which the slots were chosen.
    service_version: u64,
    empty_slots: Range<u64>,
}

impl ServiceMode for ReplicatedMode {
    const NAME: &'static str = "replicated-orchestrator";
    const REMOVES_OWNERLESS_TASKS: bool = true;
    const SUPPORTS_REBALANCE: bool = true;

    fn owns(service: &Service) -> bool {
        task::is_replicated(service)
    }

    /// Queues the service for reconciliation if a deleted task may have occupied one of its slots.
    fn queue_for_task(pending: &mut Pending, task: &Task, action: Action) {
        let occupied_slot = task::is_runnable(task) || task.desired_state == REMOVE;
        if action == Action::Remove && occupied_slot {
            pending.services.insert(task.service_id.clone());
        }
    }

    fn forget(&mut self, service_id: &str) {
        self.scale_ups.remove(service_id);
    }

    async fn reconcile(
        store: &Store,
        batch: &mut Batch,
        pass: &mut Pass<ReplicatedMode>,
        service_id: &str,
    ) -> Result<bool, StoreError> {
        pass::reconcile(store, batch, pass, service_id).await
    }
}
