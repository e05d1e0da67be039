//! What an update has to do: which slots, and in which order.

use std::collections::HashMap;
use std::sync::Arc;

use super::dirty::is_dirty;
use super::policy;
use super::slot::{Vacancy, vacancy};
use crate::api::types::{Node, Service, Task};
use crate::services::orchestrator::history::has_ended_by_itself;
use crate::services::orchestrator::rebalance::without_successor;
use crate::services::orchestrator::task::{self, RUNNING, SlotKey};
use crate::storage::{ReadTx, StoreError};

/// What one look at a service has shown.
#[derive(Debug)]
pub struct Survey {
    pub service: Arc<Service>,
    /// Slots to be replaced, in the order in which that should happen.
    pub dirty: Vec<SlotKey>,
    /// Slots to be replaced whose task no node takes.
    pub unplaced: Vec<SlotKey>,
    /// Slots that were cleared for a task which does not run yet, with that task. They are as much under way
    /// as if this run had begun them: taking more than the rest would take too much.
    pub settling: Vec<(String, SlotKey)>,
    /// Slots whose task is as it should be, if only a node took it.
    pub adrift: Vec<(String, SlotKey)>,
    /// New tasks that have failed since the update began, as far as that still shows.
    pub failed: Vec<String>,
    /// All slots that were looked at.
    pub slots: usize,
}

/// When a slot's turn is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Turn {
    /// Nothing runs there that could be lost.
    First,
    Running,
    /// No node takes its task.
    Any,
}

/// Looks at the slots of a service: for each the tasks that make it count.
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
        adrift: Vec::new(),
        failed: Vec::new(),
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
        // The old task tells whether there is anything to update.
        let tasks = without_successor(tasks);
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
        dirty.push((turn(view, &tasks, &key)?, key));
    }
    dirty.sort();
    for (turn, key) in dirty {
        if turn == Turn::Any {
            found.unplaced.push(key);
        } else {
            found.dirty.push(key);
        }
    }
    if !found.is_clean() || policy::is_under_way(&service) {
        for (task, key) in vacant {
            found.note_vacant(view, &task, key)?;
        }
    }
    Ok(found)
}

impl Survey {
    /// Whether nothing is to be replaced.
    pub fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.unplaced.is_empty()
    }

    /// Notes a slot whose task is as it should be, but does not run.
    fn note_vacant(&mut self, view: &ReadTx, task: &Task, key: SlotKey) -> Result<(), StoreError> {
        if task::is_terminal(task) {
            self.note_ended(task);
            return Ok(());
        }
        match vacancy(view, &key)? {
            Vacancy::Cleared => self.settling.push((task.id.clone(), key)),
            Vacancy::Ended(last) => self.note_ended(&last),
            Vacancy::Other if !task::is_placed(task) => self.adrift.push((task.id.clone(), key)),
            Vacancy::Other => {}
        }
        Ok(())
    }

    /// Notes a task that has ended by itself, if this update has created it.
    fn note_ended(&mut self, task: &Task) {
        let status = self.service.update_status.as_ref();
        let since = status.and_then(|status| status.started_at);
        let since = since.map(|since| (since.seconds, since.nanos));
        let is_new = since.is_some() && task::creation(task) >= since;
        if is_new && has_ended_by_itself(task) && !is_dirty(&self.service, task, None) {
            self.failed.push(task.id.clone());
        }
    }
}

fn turn(view: &ReadTx, tasks: &[Arc<Task>], key: &SlotKey) -> Result<Turn, StoreError> {
    if tasks.iter().any(|task| task::observed(task) == RUNNING) {
        return Ok(Turn::Running);
    }
    let placed = tasks.iter().any(|task| task::is_placed(task));
    Ok(if placed || vacancy(view, key)? == Vacancy::Cleared {
        Turn::First
    } else {
        Turn::Any
    })
}
