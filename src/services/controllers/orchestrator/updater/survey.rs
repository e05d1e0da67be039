//! The scan that finds the replicas which a rolling update must replace, and their order.
//!
//! A slot (one replica) is outdated if its task does not match the service's spec, or if it has
//! several tasks. An update's progress is not stored, so the scan also reconstructs it from the
//! tasks: which replacements are still starting, and which have failed. A new leader can thus
//! resume an update without exceeding its parallelism or forgetting its failures.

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

/// The state of a service's slots relative to its spec. The pairs are (task ID, slot).
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub service: Arc<Service>,
    /// Outdated slots, in the order in which to update them.
    pub outdated: Vec<SlotKey>,
    /// Outdated slots that are exempt from the parallelism limit, because they are unavailable
    /// anyway: the task is unscheduled or on a down node, or the service has a disruption budget
    /// and this replica is not running. These slots are not listed in `outdated`.
    pub uncounted: Vec<SlotKey>,
    /// Replacements that are not running yet, although the old task has been stopped. Their slots
    /// count towards the parallelism limit.
    pub starting: Vec<(String, SlotKey)>,
    /// Up-to-date tasks that have not been scheduled to a node, other than those in `starting`.
    pub up_to_date_unplaced: Vec<(String, SlotKey)>,
    /// Tasks of this update that failed before any task in their slot had run for the whole monitor
    /// period.
    pub failed: Vec<(String, SlotKey)>,
    /// Tasks that match the spec and have not been told to stop.
    pub up_to_date: Vec<Arc<Task>>,
    pub slot_count: usize,
    /// The time at which the service's tasks were scanned.
    now: Timestamp,
}

/// The order in which slots are updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// The slot already has a second task. It comes first so that it counts towards the update's
    /// parallelism before further slots are begun.
    Started,
    /// The replica has no running task, so updating it early loses no capacity.
    Idle,
    Running,
    /// The slot is updated at once, regardless of the parallelism limit; see [`Survey::uncounted`].
    Uncounted,
}

/// Scans a service for outdated slots. `slots` lists the tasks that currently occupy each slot. If
/// the update is paused or awaits its release command, or the service is stopped, the result is
/// empty.
pub(crate) fn survey(
    view: &ReadTx,
    service: Arc<Service>,
    slots: Vec<Vec<Arc<Task>>>,
    now: Timestamp,
) -> Result<Survey, StoreError> {
    let mut survey = Survey {
        service: Arc::clone(&service),
        slot_count: slots.len(),
        now,
        ..Survey::default()
    };
    if policy::blocks_replacement(&service) {
        return Ok(survey);
    }

    let mut outdated = Vec::new();
    let mut not_running = Vec::new();
    for tasks in slots {
        let Some(first) = tasks.first() else {
            continue;
        };
        let key = SlotKey::of(first, &service);
        for task in &tasks {
            if task::is_runnable(task) && !is_outdated(&service, task, None) {
                survey.up_to_date.push(Arc::clone(task));
            }
        }

        // A replica that is only moving to another node has two tasks, but needs no update.
        let tasks = without_move(view, &service, tasks)?;
        if policy::is_in_progress(&service) {
            for task in &tasks {
                survey.record_if_failed(view, task, &key)?;
            }
        }

        // A replica with one up-to-date task needs no update, unless that task failed for good
        // before this update began.
        if let [only] = tasks.as_slice()
            && !slot::is_outdated(view, &service, only)?
            && !is_retried(&service, only, now)
        {
            if task::observed_state(only) != RUNNING {
                not_running.push((Arc::clone(only), key));
            }
            continue;
        }
        outdated.push((priority(view, &service, &tasks, &key)?, key));
    }

    outdated.sort();
    for (priority, key) in outdated {
        if priority == Priority::Uncounted {
            survey.uncounted.push(key);
        } else {
            survey.outdated.push(key);
        }
    }

    // Classifying a task that is not running reads its slot, so do it only if an update needs it.
    if !survey.is_up_to_date() || policy::is_in_progress(&service) {
        for (task, key) in not_running {
            survey.record_not_running(view, &task, key)?;
        }
    }
    Ok(survey)
}

impl Survey {
    /// Returns true if no slot is outdated.
    pub(crate) fn is_up_to_date(&self) -> bool {
        self.outdated.is_empty() && self.uncounted.is_empty()
    }

    /// Records a slot whose task is up to date but not running.
    fn record_not_running(
        &mut self,
        view: &ReadTx,
        task: &Task,
        key: SlotKey,
    ) -> Result<(), StoreError> {
        if task::is_terminal(task) {
            return Ok(());
        }
        if self.fails_since_earlier_attempt(task) {
            self.starting.push((task.id.clone(), key));
            return Ok(());
        }

        match vacancy_reason(view, &key)? {
            Vacancy::Stopped => self.starting.push((task.id.clone(), key)),
            Vacancy::Lost | Vacancy::Unknown if !task::is_placed(task) => {
                self.up_to_date_unplaced.push((task.id.clone(), key))
            }
            // The slot's earlier tasks do not show why this task was created. If it dates from this
            // update and does not follow a failure, assume that the update stopped the old task.
            Vacancy::Unknown
                if self.is_from_this_update(task) && TaskFacts::failures(task).is_none() =>
            {
                self.starting.push((task.id.clone(), key))
            }
            Vacancy::Lost | Vacancy::Unknown | Vacancy::Terminated(_) => {}
        }
        Ok(())
    }

    /// Returns true if the update retries a paused one, and `task` restarts a replica that failed in
    /// that attempt.
    ///
    /// The retry waits for such a replica before it stops another. A client that repeats the same
    /// spec, such as an autoscaler, would otherwise give a bad release one good replica each time.
    /// A rollback does not wait, since it must not leave the bad release in place.
    fn fails_since_earlier_attempt(&self, task: &Task) -> bool {
        Phase::of(&self.service) == Phase::Updating
            && TaskFacts::failures(task).is_some()
            && !self.is_from_this_update(task)
    }

    /// Returns true if an update is in progress, and `task` was created since it began.
    fn is_from_this_update(&self, task: &Task) -> bool {
        let Some(&update_start) = started_at(&self.service) else {
            return false;
        };
        policy::is_in_progress(&self.service)
            && !time::precedes(task::creation_time(task), update_start, self.now)
    }

    /// Records a failure if `task` was created by this update and has exited, or if it is the
    /// restart of such a task.
    fn record_if_failed(
        &mut self,
        view: &ReadTx,
        task: &Arc<Task>,
        key: &SlotKey,
    ) -> Result<(), StoreError> {
        // Once a slot has run for the whole monitor period, its failures no longer fail the update.
        if TaskFacts::longest_run(task) >= Policy::of(&self.service, self.slot_count).monitor {
            return Ok(());
        }

        let mut failed = Arc::clone(task);
        if !is_own_failure(task) {
            if TaskFacts::failures(task).is_none() {
                return Ok(());
            }
            // `task` is a restart, so record the earlier task that failed. If that has been
            // deleted, record `task` in its place.
            if let Vacancy::Terminated(last) = vacancy_reason(view, key)? {
                failed = last;
            }
        }

        if self.is_from_this_update(&failed) && !is_outdated(&self.service, &failed, None) {
            self.failed.push((failed.id.clone(), key.clone()));
        }
        Ok(())
    }
}

/// Returns the position of an outdated slot in the update order.
fn priority(
    view: &ReadTx,
    service: &Service,
    tasks: &[Arc<Task>],
    key: &SlotKey,
) -> Result<Priority, StoreError> {
    // Under a disruption budget, an unavailable replica must not queue behind the others. The
    // replica that is being updated may be waiting until this one is available again.
    let is_up = |task: &Arc<Task>| {
        task::is_serving(task) || (is_restarted_fallback(task) && task::is_placed(task))
    };
    if budget::limit(service).is_some() && !tasks.iter().any(is_up) {
        return Ok(Priority::Uncounted);
    }

    // A task can wait indefinitely for the down node that has its volume. It must not block the
    // update of the other replicas.
    let mut placed = tasks.iter().filter(|task| task::is_placed(task));
    if let Some(only) = placed.next()
        && placed.next().is_none()
        && view
            .get::<Node>(&only.node_id)?
            .is_some_and(|node| task::is_down(&node))
    {
        return Ok(Priority::Uncounted);
    }

    if tasks.len() > 1 {
        return Ok(Priority::Started);
    }
    if let [only] = tasks {
        if task::observed_state(only) == RUNNING {
            return Ok(Priority::Running);
        }
        if task::is_placed(only) {
            return Ok(Priority::Idle);
        }
    }

    // The task is unscheduled. If a running task was stopped to make way for it, the slot is down
    // because of a replacement, so it still counts towards the parallelism limit.
    if vacancy_reason(view, key)? == Vacancy::Stopped {
        return Ok(Priority::Idle);
    }
    Ok(Priority::Uncounted)
}
