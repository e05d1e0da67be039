//! The scan for unfinished work at the start of a leadership term.
//!
//! The previous leader may have failed between any two transactions, leaving replacements that were
//! never started, terminated tasks that were never replaced, or tasks of deleted services.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::history::{RestartHistory, RestartRecord};
use super::lifecycle::SlotKey;
use super::mode::{Pending, ServiceMode};
use super::rebalance;
use super::start::DelayedStart;
use super::steady::SteadyCheck;
use super::updater::slot::{Vacancy, vacancy_reason};
use crate::api::task::{self, COMPLETE, READY};
use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::Now;
use crate::storage::{By, ReadTx, StoreError};

/// The unfinished work for one service mode.
#[derive(Debug, Default)]
pub(crate) struct UnfinishedWork {
    /// The IDs of all services of the mode.
    pub services: HashSet<String>,
    /// The services and tasks to reconcile.
    pub pending: Pending,
    /// The starts of replacement tasks that still have the desired state READY.
    pub delayed_starts: Vec<DelayedStart>,
    pub history: RestartHistory,
}

/// Scans the tasks of the services of mode `M`, and those without a service if `M` removes them.
/// `needs_repair` selects the tasks to queue in `pending.tasks`.
pub(crate) fn find_unfinished_work<M: ServiceMode>(
    view: &ReadTx,
    now: Now,
    needs_repair: impl Fn(&Task) -> bool,
) -> Result<UnfinishedWork, StoreError> {
    let all_services = view.find::<Service>(By::All)?;
    let services: HashMap<_, _> = all_services
        .iter()
        .map(|service| (&service.id, service))
        .collect();
    let own_services = all_services.iter().filter(|service| M::owns(service));
    let own_ids = own_services.clone().map(|service| service.id.clone());
    let mut unfinished = UnfinishedWork::default();
    unfinished.services.extend(own_ids);

    // The slot, ID and remaining start delay of each task with desired state READY.
    let mut unstarted = Vec::new();
    let mut restart_records: HashMap<SlotKey, Vec<RestartRecord>> = HashMap::new();
    let mut steady_checks: HashMap<&String, SteadyCheck> = HashMap::new();
    let mut examine = |task: &Task| {
        let Some(service) = services.get(&task.service_id) else {
            if !task.service_id.is_empty() {
                unfinished.pending.ownerless_tasks.insert(task.id.clone());
            }
            return;
        };
        if !unfinished.services.contains(&service.id) {
            return;
        }
        if task::is_replicated(service) {
            let check = steady_checks.entry(&service.id).or_default();
            check.add(service, task);
        }
        if let Some(record) = RestartRecord::of(task) {
            let key = SlotKey::of(task, service);
            restart_records.entry(key).or_default().push(record);
        }
        if needs_repair(task) {
            unfinished.pending.tasks.insert(task.id.clone());
        }
        let settling = rebalance::settling_delay(task);
        unfinished.delayed_starts.extend(settling);
        if task.desired_state == READY && task::observed_state(task) <= COMPLETE {
            let delay = task::start_delay(task).saturating_sub(task::time_in_state(task, now.wall));
            unstarted.push((SlotKey::of(task, service), task.id.clone(), delay));
        }
    };
    if M::REMOVES_OWNERLESS_TASKS {
        view.each::<Task>(By::All, |task| examine(task))?;
    } else {
        for id in unfinished.services.clone() {
            view.each::<Task>(By::ServiceId(id), |task| examine(task))?;
        }
    }
    // Queue every service, except replicated ones that have all their replicas and are steady,
    // which means that they need no other work (see `SteadyCheck`).
    for service in own_services {
        let check = steady_checks.remove(&service.id);
        let slots = check.and_then(|check| check.into_steady_slots(service));
        if slots.is_none_or(|slots| slots.len() as u64 != task::replicas(service)) {
            unfinished.pending.services.insert(service.id.clone());
        }
    }
    for (key, task_id, mut delay) in unstarted {
        // If the slot's previous task was told to stop, as in an update, its replacement is not a
        // restart and has no restart delay.
        if vacancy_reason(view, &key)? == Vacancy::Stopped {
            delay = Duration::ZERO;
        }
        let start = DelayedStart::after(&task_id, delay);
        unfinished.delayed_starts.push(start);
    }
    for (key, restart_records) in restart_records {
        unfinished.history.rebuild(&key, restart_records);
    }
    Ok(unfinished)
}
