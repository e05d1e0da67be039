//! The scan that finds the slots an update must replace, and their order.

use std::collections::hash_map::{Entry, HashMap};
use std::sync::Arc;

use super::dirty::is_dirty;
use super::policy;
use super::slot::{Vacancy, vacancy_reason};
use crate::api::failures::Failures;
use crate::api::types::{Node, Service, Task};
use crate::services::orchestrator::history::has_exited;
use crate::services::orchestrator::slots::without_move_target;
use crate::services::orchestrator::task::{self, RUNNING, SlotKey};
use crate::storage::{ReadTx, StoreError};

/// The state of a service's slots relative to its spec.
#[derive(Debug, Default)]
pub struct Survey {
    pub service: Arc<Service>,
    /// Slots to be replaced, in the order in which that should happen.
    pub dirty: Vec<SlotKey>,
    /// Outdated slots whose task the scheduler has not assigned. They are not listed in `dirty`.
    pub unplaced: Vec<SlotKey>,
    /// New tasks that are not running although their predecessor was stopped. These slots count
    /// towards parallelism.
    pub starting: Vec<(String, SlotKey)>,
    /// Up-to-date tasks that the scheduler has not assigned, other than those in `starting`.
    pub current_unplaced: Vec<(String, SlotKey)>,
    /// New tasks that have exited since the update began. The store does not record how long they
    /// ran, so this includes exits after the monitor period.
    pub failed: Vec<(String, SlotKey)>,
    /// Runnable tasks that match the spec.
    pub current: Vec<Arc<Task>>,
    pub slot_count: usize,
}

/// The order in which slots are updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// The slot already has a second task, which must count towards parallelism.
    Started,
    /// No task is running, so no capacity is lost.
    Idle,
    Running,
    Unplaced,
}

/// Surveys a service. `slots` holds the occupants of each slot. If a pause blocks replacement, the
/// survey lists nothing.
pub fn survey(
    view: &ReadTx,
    service: Arc<Service>,
    slots: Vec<Vec<Arc<Task>>>,
) -> Result<Survey, StoreError> {
    let mut survey = Survey {
        service: Arc::clone(&service),
        slot_count: slots.len(),
        ..Survey::default()
    };
    if policy::blocks_replacement(&service) {
        return Ok(survey);
    }
    let mut nodes: HashMap<String, Option<Arc<Node>>> = HashMap::new();
    let mut dirty = Vec::new();
    let mut not_running = Vec::new();
    for tasks in slots {
        let Some(first) = tasks.first() else {
            continue;
        };
        let key = SlotKey::of(first, &service);
        // During a rebalance move, only the old task counts.
        let tasks = without_move_target(tasks);
        if policy::is_in_progress(&service) {
            for task in &tasks {
                survey.record_if_failed(view, task, &key)?;
            }
        }
        let is_current =
            |task: &&Arc<Task>| task::is_runnable(task) && !is_dirty(&service, task, None);
        survey
            .current
            .extend(tasks.iter().filter(is_current).cloned());
        if let [only] = tasks.as_slice() {
            let node = match nodes.entry(only.node_id.clone()) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(view.get::<Node>(&only.node_id)?),
            };
            if !is_dirty(&service, only, node.as_deref()) {
                if task::observed_state(only) != RUNNING {
                    not_running.push((Arc::clone(only), key));
                }
                continue;
            }
        }
        dirty.push((priority(view, &tasks, &key)?, key));
    }
    dirty.sort();
    for (priority, key) in dirty {
        if priority == Priority::Unplaced {
            survey.unplaced.push(key);
        } else {
            survey.dirty.push(key);
        }
    }
    if !survey.is_clean() || policy::is_in_progress(&service) {
        for (task, key) in not_running {
            survey.record_not_running(view, &task, key)?;
        }
    }
    Ok(survey)
}

impl Survey {
    /// Returns true if no slot is outdated.
    pub fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.unplaced.is_empty()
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
        match vacancy_reason(view, &key)? {
            Vacancy::Stopped => self.starting.push((task.id.clone(), key)),
            Vacancy::Other if !task::is_placed(task) => {
                self.current_unplaced.push((task.id.clone(), key))
            }
            Vacancy::Other | Vacancy::Terminated(_) => {}
        }
        Ok(())
    }

    /// Records a failure if a task of this update has exited, or replaces one that exited.
    fn record_if_failed(
        &mut self,
        view: &ReadTx,
        task: &Arc<Task>,
        key: &SlotKey,
    ) -> Result<(), StoreError> {
        let mut failed = Arc::clone(task);
        if !has_exited(task) {
            if Failures::before(task).is_none() {
                return Ok(());
            }
            // If the failed task has been reaped, its replacement represents it.
            if let Vacancy::Terminated(last) = vacancy_reason(view, key)? {
                failed = last;
            }
        }
        let started = self.service.update_status().started_at;
        let is_new =
            started.is_some_and(|at| task::creation_key(&failed) >= Some((at.seconds, at.nanos)));
        if is_new && !is_dirty(&self.service, &failed, None) {
            self.failed.push((failed.id.clone(), key.clone()));
        }
        Ok(())
    }
}

fn priority(view: &ReadTx, tasks: &[Arc<Task>], key: &SlotKey) -> Result<Priority, StoreError> {
    Ok(match tasks {
        [_, _, ..] => Priority::Started,
        [only] if task::observed_state(only) == RUNNING => Priority::Running,
        [only] if task::is_placed(only) => Priority::Idle,
        _ if vacancy_reason(view, key)? == Vacancy::Stopped => Priority::Idle,
        _ => Priority::Unplaced,
    })
}
