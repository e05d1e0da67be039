//! Replicated services, which keep a given number of slots occupied.
//!
//! Outdated tasks are left to the [`updater`](super::updater). Restarts always use the current
//! spec.

mod pass;

use super::mode::{Pass, Pending, ServiceMode};
use super::reconciler::OrchestratorService;
use super::task::{self, REMOVE};
use crate::api::types::{Service, Task};
use crate::storage::{Action, Store, StoreError};

/// The leader service.
pub type ReplicatedOrchestrator = OrchestratorService<Services>;

/// The state machine of [`ReplicatedOrchestrator`].
#[cfg(test)]
pub type Replicated = super::reconciler::Orchestrator<Services>;

/// The replicated service mode.
#[derive(Debug, Default)]
pub struct Services;

impl ServiceMode for Services {
    const NAME: &'static str = "replicated-orchestrator";
    const CLEARS_OWNERLESS: bool = true;
    const MOVES: bool = true;

    fn owns(service: &Service) -> bool {
        task::is_replicated(service)
    }

    /// Recounts the service when a task that may have occupied a slot is deleted.
    fn note_task(pending: &mut Pending, task: &Task, action: Action) {
        let counted = task::is_runnable(task) || task.desired_state == REMOVE;
        if action == Action::Remove && counted {
            pending.services.insert(task.service_id.clone());
        }
    }

    async fn reconcile(
        store: &Store,
        pass: &mut Pass<Services>,
        service_id: &str,
    ) -> Result<bool, StoreError> {
        pass::reconcile(store, pass, service_id).await
    }
}
