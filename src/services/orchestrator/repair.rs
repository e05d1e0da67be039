//! The scan for unfinished work at the start of a term.
//!
//! The previous leader may have failed between any two transactions, leaving replacements that were
//! never started, terminated tasks that were never replaced, or tasks of deleted services.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use super::history::{RestartHistory, RestartRecord};
use super::start::DelayedStart;
use super::task::{self, COMPLETE, READY, SlotKey};
use super::updater::slot::{Vacancy, vacancy};

use crate::api::types::{Service, Task};
use crate::services::leader::reconcile::Now;
use crate::storage::{By, ReadTx, StoreError};

/// The unfinished work for one service mode.
#[derive(Debug, Default)]
pub struct Findings {
    /// All services of the mode.
    pub services: BTreeSet<String>,
    /// Tasks whose service does not exist.
    pub ownerless: BTreeSet<String>,
    /// Tasks that need repair.
    pub to_fix: BTreeSet<String>,
    /// Replacements that wait for their start.
    pub waiting: Vec<DelayedStart>,
    pub history: RestartHistory,
}

/// Scans the tasks of the services that satisfy `is_related`. With `ownerless`, also finds tasks
/// without a service.
pub fn check_tasks(
    view: &ReadTx,
    now: Now,
    is_related: impl Fn(&Service) -> bool,
    ownerless: bool,
    needs_fix: impl Fn(&Task) -> bool,
) -> Result<Findings, StoreError> {
    let services: HashMap<String, _> = view
        .find::<Service>(By::All)?
        .into_iter()
        .map(|service| (service.id.clone(), service))
        .collect();
    let related = services.values().filter(|service| is_related(service));
    let mut findings = Findings {
        services: related.map(|service| service.id.clone()).collect(),
        ..Findings::default()
    };

    let mut waiting = Vec::new();
    let mut traces: HashMap<SlotKey, Vec<RestartRecord>> = HashMap::new();
    let mut examine = |findings: &mut Findings, task: &Task| {
        let Some(service) = services.get(&task.service_id) else {
            if !task.service_id.is_empty() {
                findings.ownerless.insert(task.id.clone());
            }
            return;
        };
        if !findings.services.contains(&service.id) {
            return;
        }
        if let Some(trace) = RestartRecord::of(task) {
            let key = SlotKey::of(task, service);
            traces.entry(key).or_default().push(trace);
        }
        if needs_fix(task) {
            findings.to_fix.insert(task.id.clone());
        }
        if task.desired_state == READY && task::observed(task) <= COMPLETE {
            let delay = task::own_delay(task).saturating_sub(task::time_in_state(task, now.wall));
            waiting.push((SlotKey::of(task, service), task.id.clone(), delay));
        }
    };
    if ownerless {
        view.each::<Task>(By::All, |task| examine(&mut findings, task))?;
    } else {
        for id in findings.services.clone() {
            view.each::<Task>(By::ServiceId(id), |task| examine(&mut findings, task))?;
        }
    }
    for (key, task_id, mut delay) in waiting {
        // The restart delay does not apply to a task that an update created.
        if vacancy(view, &key)? == Vacancy::Cleared {
            delay = Duration::ZERO;
        }
        findings.waiting.push(DelayedStart::after(&task_id, delay));
    }
    for (key, traces) in traces {
        findings.history.rebuild(&key, traces);
    }
    Ok(findings)
}
