//! The scan for unfinished work at the start of a leadership term.
//!
//! The previous leader may have failed between any two transactions, leaving replacements that were
//! never started, terminated tasks that were never replaced, or tasks of deleted services.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::census::SlotCensus;
use super::history::{RestartHistory, RestartRecord};
use super::mode::{Pending, ServiceMode};
use super::start::DelayedStart;
use super::task::{self, COMPLETE, READY, SlotKey};
use super::updater::slot::{Vacancy, vacancy_reason};
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::Now;
use crate::storage::{By, ReadTx, StoreError};

/// The unfinished work for one service mode.
#[derive(Debug, Default)]
pub struct UnfinishedWork {
    /// All services of the mode.
    pub services: HashSet<String>,
    pub pending: Pending,
    /// Replacement tasks that are held in the desired state `READY`.
    pub waiting: Vec<DelayedStart>,
    pub history: RestartHistory,
}

/// Scans the tasks of the services of mode `M`, and those without a service if `M` removes them.
pub fn find_unfinished_work<M: ServiceMode>(
    view: &ReadTx,
    now: Now,
    needs_repair: impl Fn(&Task) -> bool,
) -> Result<UnfinishedWork, StoreError> {
    let services: HashMap<String, _> = view
        .find::<Service>(By::All)?
        .into_iter()
        .map(|service| (service.id.clone(), service))
        .collect();
    let owned = services.values().filter(|service| M::owns(service));
    let mut unfinished = UnfinishedWork {
        services: owned.clone().map(|service| service.id.clone()).collect(),
        ..UnfinishedWork::default()
    };

    let mut waiting = Vec::new();
    let mut records: HashMap<SlotKey, Vec<RestartRecord>> = HashMap::new();
    let mut censuses: HashMap<&String, SlotCensus> = HashMap::new();
    let mut examine = |task: &Task| {
        let Some(service) = services.get(&task.service_id) else {
            if !task.service_id.is_empty() {
                unfinished.pending.ownerless.insert(task.id.clone());
            }
            return;
        };
        if !unfinished.services.contains(&service.id) {
            return;
        }
        if task::is_replicated(service) {
            censuses.entry(&service.id).or_default().add(service, task);
        }
        if let Some(record) = RestartRecord::of(task) {
            let key = SlotKey::of(task, service);
            records.entry(key).or_default().push(record);
        }
        if needs_repair(task) {
            unfinished.pending.tasks.insert(task.id.clone());
        }
        if task.desired_state == READY && task::observed_state(task) <= COMPLETE {
            let delay = task::start_delay(task).saturating_sub(task::time_in_state(task, now.wall));
            waiting.push((SlotKey::of(task, service), task.id.clone(), delay));
        }
    };
    if M::REMOVES_OWNERLESS_TASKS {
        view.each::<Task>(By::All, |task| examine(task))?;
    } else {
        for id in unfinished.services.clone() {
            view.each::<Task>(By::ServiceId(id), |task| examine(task))?;
        }
    }
    for service in owned {
        let slots = censuses
            .remove(&service.id)
            .and_then(|census| census.into_steady_slots(service));
        if slots.is_none_or(|slots| slots.len() as u64 != task::replicas(service)) {
            unfinished.pending.services.insert(service.id.clone());
        }
    }
    for (key, task_id, mut delay) in waiting {
        // The restart delay does not apply to a task that an update created.
        if vacancy_reason(view, &key)? == Vacancy::Stopped {
            delay = Duration::ZERO;
        }
        unfinished
            .waiting
            .push(DelayedStart::after(&task_id, delay));
    }
    for (key, records) in records {
        unfinished.history.rebuild(&key, records);
    }
    Ok(unfinished)
}
