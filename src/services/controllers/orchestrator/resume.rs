//! The scan for unfinished work at the start of a leadership term.
//!
//! The previous leader may have failed between any two transactions, leaving replacements that were
//! never started, terminated tasks that were never replaced, or tasks of deleted services.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::mode::{Pending, ServiceMode};
use super::steady::SteadyCheck;
use crate::api::task::{self, READY};
use crate::api::types::{Service, Task};
use crate::services::model::tasks::history::{RestartHistory, RestartRecord};
use crate::services::model::tasks::lifecycle::SlotKey;
use crate::storage::{By, ReadTx, StoreError};

/// The unfinished work for one service mode.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedWork {
    /// The IDs of all services that this orchestrator manages.
    pub services: HashSet<String>,
    /// The services and tasks to reconcile.
    pub pending: Pending,
    /// The IDs of the tasks that have the desired state READY.
    pub prepared_ids: Vec<String>,
    pub history: RestartHistory,
}

/// A search for the unfinished work of one service mode. It needs the tasks of the mode's services,
/// and those of deleted services if the mode removes them.
pub(crate) struct WorkSearch {
    unfinished: UnfinishedWork,
    /// Every service by ID, with `None` for those that another orchestrator manages.
    services: HashMap<String, Option<OwnService>>,
    restart_records: HashMap<SlotKey, Vec<RestartRecord>>,
}

struct OwnService {
    service: Arc<Service>,
    /// The check whether the service needs reconciling. `None` unless it is replicated and has a
    /// task.
    steady_check: Option<SteadyCheck>,
}

impl WorkSearch {
    pub(super) fn new<M: ServiceMode>(view: &ReadTx) -> Result<WorkSearch, StoreError> {
        let mut unfinished = UnfinishedWork::default();
        let mut services = HashMap::new();
        view.each::<Service>(By::All, |service| {
            let own = M::owns(service).then(|| OwnService {
                service: Arc::clone(service),
                steady_check: None,
            });
            if own.is_some() {
                unfinished.services.insert(service.id.clone());
            }
            services.insert(service.id.clone(), own);
        })?;

        Ok(WorkSearch {
            unfinished,
            services,
            restart_records: HashMap::new(),
        })
    }

    /// Returns the IDs of the services that this orchestrator manages.
    pub(super) fn service_ids(&self) -> Vec<String> {
        self.unfinished.services.iter().cloned().collect()
    }

    /// Examines a task. `needs_restart` selects the tasks to queue in `pending.tasks`.
    pub(super) fn add(&mut self, task: &Task, needs_restart: impl Fn(&Task) -> bool) {
        let unfinished = &mut self.unfinished;
        let Some(own) = self.services.get_mut(&task.service_id) else {
            if !task.service_id.is_empty() {
                unfinished.pending.ownerless_tasks.insert(task.id.clone());
            }
            return;
        };
        let Some(OwnService {
            service,
            steady_check,
        }) = own
        else {
            return;
        };

        if task::is_replicated(service) {
            steady_check.get_or_insert_default().add(service, task);
        }
        if let Some(record) = RestartRecord::of(task) {
            let key = SlotKey::of(task, service);
            self.restart_records.entry(key).or_default().push(record);
        }

        if needs_restart(task) {
            unfinished.pending.tasks.insert(task.id.clone());
        }
        if task.desired_state == READY {
            unfinished.prepared_ids.push(task.id.clone());
        }
    }

    pub(super) fn finish(self) -> UnfinishedWork {
        let mut unfinished = self.unfinished;

        // Queue every service, except replicated ones that have all their replicas and are steady,
        // which means that they need no other work (see `SteadyCheck`).
        for OwnService {
            service,
            steady_check,
        } in self.services.into_values().flatten()
        {
            let slots = steady_check.and_then(|check| check.into_steady_slots(&service));
            if slots.is_none_or(|slots| slots.len() as u64 != task::replicas(&service)) {
                unfinished.pending.services.insert(service.id.clone());
            }
        }

        for (key, restart_records) in self.restart_records {
            unfinished.history.rebuild(&key, restart_records);
        }
        unfinished
    }
}
