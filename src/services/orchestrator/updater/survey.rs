//! The scan that finds the slots an update must replace, and their order.

use std::collections::HashMap;
use std::sync::Arc;

use super::dirty::is_dirty;
use super::policy;
use super::slot::{Vacancy, vacancy};
use crate::api::types::{Node, Service, Task};
use crate::services::orchestrator::history::has_exited;
use crate::services::orchestrator::slots::without_successor;
use crate::services::orchestrator::task::{self, RUNNING, SlotKey};
use crate::storage::{ReadTx, StoreError};

/// The state of a service's slots relative to its spec.
#[derive(Debug)]
pub struct Survey {
    pub service: Arc<Service>,
    /// Slots to be replaced, in the order in which that should happen.
    pub dirty: Vec<SlotKey>,
    /// Outdated slots whose task is unschedulable.
    pub unplaced: Vec<SlotKey>,
    /// New tasks that are not running although their predecessor was stopped. These slots count
    /// towards parallelism.
    pub settling: Vec<(String, SlotKey)>,
    /// Up-to-date tasks that have no node yet.
    pub unscheduled: Vec<(String, SlotKey)>,
    /// Retained new tasks that have failed since the update began.
    pub failed: Vec<(String, SlotKey)>,
    /// Runnable tasks that match the spec.
    pub current: Vec<Arc<Task>>,
    /// Total number of slots.
    pub slots: usize,
}

/// The order in which slots are updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    /// No task is running, so no capacity is lost.
    Idle,
    Running,
    Unplaced,
}

/// Surveys a service. `slots` holds the occupants of each slot.
pub fn survey(
    view: &ReadTx,
    service: Arc<Service>,
    slots: Vec<Vec<Arc<Task>>>,
) -> Result<Survey, StoreError> {
    let mut found = Survey {
        service: Arc::clone(&service),
        dirty: Vec::new(),
        unplaced: Vec::new(),
        settling: Vec::new(),
        unscheduled: Vec::new(),
        failed: Vec::new(),
        current: Vec::new(),
        slots: slots.len(),
    };
    if policy::is_paused(&service) {
        return Ok(found);
    }
    let mut nodes: HashMap<String, Option<Arc<Node>>> = HashMap::new();
    let mut dirty = Vec::new();
    let mut vacant = Vec::new();
    for tasks in slots {
        let Some(first) = tasks.first() else {
            continue;
        };
        let key = SlotKey::of(first, &service);
        // During a move, only the old task counts.
        let tasks = without_successor(tasks);
        let is_current =
            |task: &&Arc<Task>| task::is_runnable(task) && !is_dirty(&service, task, None);
        found
            .current
            .extend(tasks.iter().filter(is_current).cloned());
        if let [only] = tasks.as_slice() {
            if !nodes.contains_key(&only.node_id) {
                let node = view.get::<Node>(&only.node_id)?;
                nodes.insert(only.node_id.clone(), node);
            }
            let node = nodes.get(&only.node_id).and_then(Option::as_deref);
            if !is_dirty(&service, only, node) {
                if task::observed(only) != RUNNING {
                    vacant.push((Arc::clone(only), key));
                }
                continue;
            }
        }
        dirty.push((priority(view, &tasks, &key)?, key));
    }
    dirty.sort();
    for (priority, key) in dirty {
        if priority == Priority::Unplaced {
            found.unplaced.push(key);
        } else {
            found.dirty.push(key);
        }
    }
    if !found.is_clean() || policy::is_in_progress(&service) {
        for (task, key) in vacant {
            found.note_vacant(view, &task, key)?;
        }
    }
    Ok(found)
}

impl Survey {
    /// Returns true if no slot is outdated.
    pub fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.unplaced.is_empty()
    }

    /// Records a slot whose task is up to date but not running.
    fn note_vacant(&mut self, view: &ReadTx, task: &Task, key: SlotKey) -> Result<(), StoreError> {
        if task::is_terminal(task) {
            self.note_ended(task);
            return Ok(());
        }
        match vacancy(view, &key)? {
            Vacancy::Cleared => self.settling.push((task.id.clone(), key)),
            Vacancy::Ended(last) => self.note_ended(&last),
            Vacancy::Other if !task::is_placed(task) => {
                self.unscheduled.push((task.id.clone(), key))
            }
            Vacancy::Other => {}
        }
        Ok(())
    }

    /// Records a failure if the task was created during this update.
    fn note_ended(&mut self, task: &Task) {
        let status = self.service.update_status.as_ref();
        let since = status.and_then(|status| status.started_at);
        let since = since.map(|since| (since.seconds, since.nanos));
        let is_new = since.is_some() && task::creation(task) >= since;
        if is_new && has_exited(task) && !is_dirty(&self.service, task, None) {
            self.failed
                .push((task.id.clone(), SlotKey::of(task, &self.service)));
        }
    }
}

fn priority(view: &ReadTx, tasks: &[Arc<Task>], key: &SlotKey) -> Result<Priority, StoreError> {
    if tasks.iter().any(|task| task::observed(task) == RUNNING) {
        return Ok(Priority::Running);
    }
    let placed = tasks.iter().any(|task| task::is_placed(task));
    Ok(if placed || vacancy(view, key)? == Vacancy::Cleared {
        Priority::Idle
    } else {
        Priority::Unplaced
    })
}
