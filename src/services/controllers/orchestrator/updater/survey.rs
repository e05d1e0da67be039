//! The scan of a service's slots, which reads the facts that no task event carries.
//!
//! A slot is outdated if its task does not match the service's spec, or if it has several tasks. An
//! update's progress is not stored, so the scan also reads what an earlier leader has left behind.
//! A new leader can thus resume an update without exceeding its parallelism or forgetting its
//! failures.

use std::sync::Arc;

use prost_types::Timestamp;

use crate::api::task::{self, RUNNING};
use crate::api::time;
use crate::api::types::{Node, Service, Task};
use crate::services::model::budget;
use crate::services::model::facts::TaskFacts;
use crate::services::model::rollout::fallback::is_restarted_fallback;
use crate::services::model::rollout::is_outdated;
use crate::services::model::rollout::policy::{self, Policy};
use crate::services::model::slot;
use crate::services::model::slot::update::{is_retried, without_move};
use crate::services::model::tasks::history::is_own_failure;
use crate::services::model::tasks::lifecycle::SlotKey;
use crate::services::model::tasks::slots::{Vacancy, vacancy_reason};
use crate::services::model::workload::{Phase, started_at};
use crate::storage::{ReadTx, StoreError};

/// The result of a scan.
#[derive(Debug)]
pub(super) struct Survey {
    pub service: Arc<Service>,
    /// Empty if the update is paused or awaits its release command, or the service is stopped.
    pub slots: Vec<Found>,
    pub slot_count: usize,
}

/// The stored facts about one slot.
#[derive(Debug)]
pub(super) struct Found {
    pub key: SlotKey,
    /// The slot's place in the update, if it is outdated.
    pub outdated: Option<Priority>,
    /// The tasks that match the spec and have not been told to stop.
    pub new_tasks: Vec<Arc<Task>>,
    /// The slot's only task, if that matches the spec and has yet to run.
    pub unstarted: Option<Unstarted>,
    /// The ID of a task of this update that failed before its slot had passed.
    pub failed_id: Option<String>,
}

/// The order in which outdated slots are updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Priority {
    /// The slot already has a second task. It comes first so that it counts towards the update's
    /// parallelism before further slots are begun.
    Started,
    /// The replica has no running task, so updating it early loses no capacity.
    Idle,
    Running,
    /// The slot is updated at once, regardless of the parallelism.
    Exempt,
}

/// A task that an update waits for, although it has not created it. Holds the task's ID.
#[derive(Debug)]
pub(super) enum Unstarted {
    /// The slot's old task was stopped for this one, so the slot counts towards the parallelism.
    Replacement(String),
    /// The task has no node, and no task was stopped for it.
    Unplaced(String),
}

/// Scans a service. `slots` lists the tasks that currently occupy each slot.
pub(super) fn survey(
    view: &ReadTx,
    service: Arc<Service>,
    mut slots: Vec<Vec<Arc<Task>>>,
    now: Timestamp,
) -> Result<Survey, StoreError> {
    let slot_count = slots.len();
    if policy::blocks_replacement(&service) {
        slots.clear();
    }
    let scan = Scan {
        view,
        service: &service,
        policy: Policy::of(&service, slot_count),
        is_in_progress: policy::is_in_progress(&service),
        now,
    };

    let mut found = Vec::new();
    let mut not_running = Vec::new();
    for tasks in slots {
        let Some(key) = tasks.first().map(|task| SlotKey::of(task, &service)) else {
            continue;
        };
        let mut new_tasks = tasks.clone();
        new_tasks.retain(|task| task::is_runnable(task) && !is_outdated(&service, task, None));

        // A replica that is only moving to another node has two tasks, but needs no update. Nor does
        // one with an up-to-date task, unless that task failed for good before this update began.
        let tasks = without_move(view, &service, tasks)?;
        let mut outdated = None;
        if let [only] = tasks.as_slice()
            && !slot::is_outdated(view, &service, only)?
            && !is_retried(&service, only, now)
        {
            if task::observed_state(only) < RUNNING {
                not_running.push((found.len(), Arc::clone(only)));
            }
        } else {
            outdated = Some(scan.priority(&tasks, &key)?);
        }

        found.push(Found {
            failed_id: scan.failed_id(&tasks, &key)?,
            unstarted: None,
            key,
            outdated,
            new_tasks,
        });
    }

    // The reason why a task is not running takes a read of its slot, so only an update asks for it.
    if scan.is_in_progress || found.iter().any(|slot| slot.outdated.is_some()) {
        for (position, task) in not_running {
            if let Some(slot) = found.get_mut(position) {
                slot.unstarted = scan.unstarted(&task, &slot.key)?;
            }
        }
    }
    Ok(Survey {
        service,
        slots: found,
        slot_count,
    })
}

/// The inputs that the questions about each slot share.
struct Scan<'a> {
    view: &'a ReadTx,
    service: &'a Service,
    policy: Policy,
    is_in_progress: bool,
    now: Timestamp,
}

impl Scan<'_> {
    /// Returns the place of an outdated slot in the update.
    fn priority(&self, tasks: &[Arc<Task>], key: &SlotKey) -> Result<Priority, StoreError> {
        // Under a disruption budget, an unavailable replica must not queue behind the others. The
        // replica that is being updated may be waiting until this one is available again.
        let is_up = |task: &Arc<Task>| {
            task::is_serving(task) || (is_restarted_fallback(task) && task::is_placed(task))
        };
        if budget::limit(self.service).is_some() && !tasks.iter().any(is_up) {
            return Ok(Priority::Exempt);
        }

        // A task can wait indefinitely for the down node that has its volume. It must not block the
        // update of the other replicas.
        let mut placed = tasks.iter().filter(|task| task::is_placed(task));
        if let (Some(only), None) = (placed.next(), placed.next())
            && let Some(node) = self.view.get::<Node>(&only.node_id)?
            && task::is_down(&node)
        {
            return Ok(Priority::Exempt);
        }

        Ok(match tasks {
            [_, _, ..] => Priority::Started,
            [only] if task::observed_state(only) == RUNNING => Priority::Running,
            [only] if task::is_placed(only) => Priority::Idle,
            // The task is unscheduled. If a running task was stopped to make way for it, the slot is
            // down because of a replacement, so it still counts towards the parallelism.
            _ if vacancy_reason(self.view, key)? == Vacancy::Stopped => Priority::Idle,
            _ => Priority::Exempt,
        })
    }

    /// Returns whether and how an update waits for a slot's only task, which has yet to run.
    fn unstarted(&self, task: &Task, key: &SlotKey) -> Result<Option<Unstarted>, StoreError> {
        let id = task.id.clone();
        let follows_failure = TaskFacts::failures(task).is_some();

        // The retry of a paused update waits for a replica that failed in that attempt, before it
        // stops another. A client that repeats the same spec, such as an autoscaler, would otherwise
        // give a bad release one good replica each time. A rollback does not wait, since it must not
        // leave the bad release in place.
        let is_updating = Phase::of(self.service) == Phase::Updating;
        if is_updating && follows_failure && !self.is_from_this_update(task) {
            return Ok(Some(Unstarted::Replacement(id)));
        }

        Ok(match vacancy_reason(self.view, key)? {
            Vacancy::Stopped => Some(Unstarted::Replacement(id)),
            Vacancy::Lost | Vacancy::Unknown if !task::is_placed(task) => {
                Some(Unstarted::Unplaced(id))
            }
            // The slot's earlier tasks do not show why this task was created. If it dates from this
            // update and does not follow a failure, assume that the update stopped the old task.
            Vacancy::Unknown if self.is_from_this_update(task) && !follows_failure => {
                Some(Unstarted::Replacement(id))
            }
            Vacancy::Lost | Vacancy::Unknown | Vacancy::Terminated(_) => None,
        })
    }

    /// Returns the ID of a task of this update that has failed, and that is among the slot's `tasks`
    /// or was restarted as one of them.
    fn failed_id(&self, tasks: &[Arc<Task>], key: &SlotKey) -> Result<Option<String>, StoreError> {
        for task in tasks.iter().filter(|_| self.is_in_progress) {
            let is_restart = !is_own_failure(task);
            let has_passed = TaskFacts::longest_run(task) >= self.policy.monitor;
            if has_passed || (is_restart && TaskFacts::failures(task).is_none()) {
                continue;
            }

            // If the task that failed has been deleted, its restart stands for it.
            let mut failed = Arc::clone(task);
            if is_restart && let Vacancy::Terminated(last) = vacancy_reason(self.view, key)? {
                failed = last;
            }
            if self.is_from_this_update(&failed) && !is_outdated(self.service, &failed, None) {
                return Ok(Some(failed.id.clone()));
            }
        }
        Ok(None)
    }

    /// Returns true if an update is in progress, and `task` was created since it began.
    fn is_from_this_update(&self, task: &Task) -> bool {
        let created = task::creation_time(task);
        self.is_in_progress
            && started_at(self.service).is_some_and(|at| !time::precedes(created, *at, self.now))
    }
}
