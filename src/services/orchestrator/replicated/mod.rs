//! Replicated services: as many slots are kept occupied as each service wants.
//!
//! Slots are counted, never tasks. Tasks of an older spec are left to the
//! [`updater`](super::updater); replacements of tasks that have failed are made of the current spec in any case.

mod pass;

use super::mode::{FamilyService, Orchestrator, Pass, Pending, ServiceMode};
use super::task::{self, REMOVE};
use crate::api::types::{Service, Task};
use crate::storage::{Action, Store, StoreError};

/// The leader service.
pub type ReplicatedOrchestrator = FamilyService<Services>;

/// The machine behind it.
pub type Replicated = Orchestrator<Services>;

/// The family of replicated services. What it needs to know is in the store.
#[derive(Debug, Default)]
pub struct Services;

impl ServiceMode for Services {
    const NAME: &'static str = "replicated-orchestrator";
    const CLEARS_OWNERLESS: bool = true;
    const MOVES: bool = true;

    fn owns(service: &Service) -> bool {
        task::is_replicated(service)
    }

    /// A live task that somebody deleted leaves a hole; one that was on its way out may have been counted
    /// until now.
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
