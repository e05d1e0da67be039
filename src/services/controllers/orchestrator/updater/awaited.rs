//! The new tasks for which an update waits.
//!
//! | State     | The task                                        | Counts towards parallelism |
//! |-----------|-------------------------------------------------|----------------------------|
//! | counted   | is not running yet                              | yes                        |
//! | uncounted | is not running yet, in a slot that is exempt    | no                         |
//! | settling  | is running, but not yet for the settling time   | yes                        |
//! | exited    | has ended, and its restart has not been decided | no                         |
//!
//! A task normally begins as counted or uncounted, becomes settling when it runs, and is forgotten
//! once it has stayed up for the settling time. A task can be in several states at once, because
//! write results, store scans and events report on it independently. For example, a scan may find
//! that a counted task has exited before the event of that exit frees its share of the parallelism.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};

use tokio::time::Instant;

use crate::services::model::tasks::lifecycle::{SETTLING_TIME, SlotKey};

/// The new tasks for which one rolling update waits, by state and task ID.
#[derive(Debug, Default)]
pub(super) struct AwaitedTasks {
    counted: BTreeMap<String, SlotKey>,
    uncounted: HashMap<String, SlotKey>,
    exited: HashMap<String, SlotKey>,
    settling: HashMap<String, SettlingTask>,
    /// The time at which each newly running task counts as available, with its ID, earliest first.
    /// A task that exits is not removed from this queue.
    settling_ends: VecDeque<(Instant, String)>,
}

/// A task that is running, but not yet for long enough to count as available ([`SETTLING_TIME`]).
#[derive(Debug)]
pub(super) struct SettlingTask {
    pub slot: SlotKey,
    /// Whether the task started without counting towards parallelism.
    pub was_uncounted: bool,
}

impl AwaitedTasks {
    pub(super) fn add_counted(&mut self, task_id: String, slot: SlotKey) {
        self.counted.insert(task_id, slot);
    }

    pub(super) fn add_uncounted(&mut self, task_id: String, slot: SlotKey) {
        self.uncounted.insert(task_id, slot);
    }

    pub(super) fn add_exited(&mut self, task_id: String, slot: SlotKey) {
        self.exited.insert(task_id, slot);
    }

    /// Starts the period for which a task must stay running to count as available, unless it has
    /// begun.
    pub(super) fn begin_settling(&mut self, task_id: &str, slot: SlotKey, now: Instant) {
        self.counted.remove(task_id);
        let was_uncounted = self.uncounted.remove(task_id).is_some();
        if let Entry::Vacant(entry) = self.settling.entry(task_id.to_owned()) {
            entry.insert(SettlingTask {
                slot,
                was_uncounted,
            });
            let end = now + SETTLING_TIME;
            self.settling_ends.push_back((end, task_id.to_owned()));
        }
    }

    /// Removes the next task that has run for long enough to count as available, and returns it
    /// with its ID.
    pub(super) fn pop_settled(&mut self, now: Instant) -> Option<(String, SettlingTask)> {
        while self.next_settling_end()? <= now {
            let (_, task_id) = self.settling_ends.pop_front()?;
            if let Some(task) = self.settling.remove(&task_id) {
                return Some((task_id, task));
            }
        }
        None
    }

    pub(super) fn next_settling_end(&self) -> Option<Instant> {
        self.settling_ends.front().map(|(end, _)| *end)
    }

    /// Exempts one starting task from the parallelism limit. Returns false if no starting task
    /// counts towards the limit.
    pub(super) fn stop_counting_one(&mut self) -> bool {
        let Some((task_id, slot)) = self.counted.pop_first() else {
            return false;
        };
        self.uncounted.insert(task_id, slot);
        true
    }

    /// Stops counting a task towards the update's parallelism limit. Returns its replica, or `None`
    /// if it was not counted.
    pub(super) fn remove_counted_or_settling(&mut self, task_id: &str) -> Option<SlotKey> {
        let settling = self.settling.remove(task_id).map(|task| task.slot);
        let counted = self.counted.remove(task_id);
        counted.or(settling)
    }

    pub(super) fn remove_uncounted(&mut self, task_id: &str) -> Option<SlotKey> {
        self.uncounted.remove(task_id)
    }

    pub(super) fn remove_exited(&mut self, task_id: &str) {
        self.exited.remove(task_id);
    }

    /// Stops waiting for any task.
    pub(super) fn clear(&mut self) {
        self.counted.clear();
        self.uncounted.clear();
        self.exited.clear();
        self.settling.clear();
    }

    /// Returns true if the update is waiting for this task to reach the running state.
    pub(super) fn is_starting(&self, task_id: &str) -> bool {
        self.counted.contains_key(task_id) || self.uncounted.contains_key(task_id)
    }

    pub(super) fn is_settling(&self, task_id: &str) -> bool {
        self.settling.contains_key(task_id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns the number of starting tasks that count towards the parallelism limit.
    pub(super) fn counted_len(&self) -> usize {
        self.counted.len()
    }

    /// Returns the number of new tasks that count towards the update's parallelism limit.
    pub(super) fn used_parallelism(&self) -> usize {
        self.counted.len() + self.settling.len()
    }

    /// Iterates over the IDs and slots of the tasks in all states.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &SlotKey)> {
        let starting = self.counted.iter().chain(&self.uncounted);
        let settling = self
            .settling
            .iter()
            .map(|(task_id, task)| (task_id, &task.slot));
        starting.chain(&self.exited).chain(settling)
    }
}
