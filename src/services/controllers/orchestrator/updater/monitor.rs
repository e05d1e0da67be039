//! The monitor period of an update.
//!
//! A slot (one replica of the service) succeeds when a new task has run in it for the whole period,
//! and fails when a new task exits earlier. A task that the manager stops, for example to drain its
//! node, counts as neither; its replacement is monitored instead.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::services::model::tasks::lifecycle::SlotKey;

/// The new tasks that an update watches for early failures, and the result for each replica.
#[derive(Debug, Default)]
pub(crate) struct Monitor {
    /// The monitored tasks by ID. Each has its slot and its deadline: the end of its monitor
    /// period, or `None` until it is running.
    tasks: HashMap<String, (SlotKey, Option<Instant>)>,
    /// The deadline and ID of each monitored task that is running.
    by_deadline: BTreeSet<(Instant, String)>,
    /// Slots whose success or failure is final.
    decided_slots: HashSet<SlotKey>,
    failed_slots: HashSet<SlotKey>,
}

impl Monitor {
    /// Starts monitoring a task, unless its slot's result is final.
    pub(crate) fn add(&mut self, task_id: &str, slot: SlotKey) {
        if !self.decided_slots.contains(&slot) {
            self.tasks.entry(task_id.to_owned()).or_insert((slot, None));
        }
    }

    /// Records that a task is running and must keep running for `remaining`.
    pub(crate) fn record_running(&mut self, task_id: &str, remaining: Duration, now: Instant) {
        if let Some((_, deadline @ None)) = self.tasks.get_mut(task_id) {
            let end = now.checked_add(remaining).unwrap_or(now);
            *deadline = Some(end);
            self.by_deadline.insert((end, task_id.to_owned()));
        }
    }

    /// Cancels the timer of a task's monitor period, until the task is next recorded as running.
    pub(crate) fn suspend(&mut self, task_id: &str) {
        if let Some(slot) = self.remove(task_id) {
            self.add(task_id, slot);
        }
    }

    /// Records that a task has exited. Returns true if the exit counts as a failure of its slot.
    pub(crate) fn record_exit(&mut self, task_id: &str) -> bool {
        let Some(slot) = self.remove(task_id) else {
            return false;
        };
        if self.decided_slots.contains(&slot) {
            return false;
        }

        self.give_up(task_id, slot);
        true
    }

    /// Stops monitoring a task, and counts its slot as failed for the rest of the update.
    pub(crate) fn give_up(&mut self, task_id: &str, slot: SlotKey) {
        self.remove(task_id);
        self.failed_slots.insert(slot.clone());
        self.decided_slots.insert(slot);
    }

    pub(crate) fn has_failed(&self, slot: &SlotKey) -> bool {
        self.failed_slots.contains(slot)
    }

    /// Iterates over the IDs and slots of the tasks that are not running yet.
    pub(crate) fn starting(&self) -> impl Iterator<Item = (&String, &SlotKey)> {
        self.tasks
            .iter()
            .filter(|(_, (_, deadline))| deadline.is_none())
            .map(|(task_id, (slot, _))| (task_id, slot))
    }

    /// Returns the number of tasks that are not running yet.
    pub(crate) fn starting_count(&self) -> usize {
        self.tasks.len() - self.by_deadline.len()
    }

    /// Stops monitoring a task and returns its slot.
    pub(crate) fn remove(&mut self, task_id: &str) -> Option<SlotKey> {
        let (slot, deadline) = self.tasks.remove(task_id)?;
        if let Some(deadline) = deadline {
            self.by_deadline.remove(&(deadline, task_id.to_owned()));
        }
        Some(slot)
    }

    /// Counts a replica as successfully updated once its new task has outlasted the monitor period.
    pub(crate) fn record_successes(&mut self, now: Instant) {
        while let Some((end, task_id)) = self.by_deadline.first().cloned()
            && end <= now
        {
            let slot = self.remove(&task_id);
            self.decided_slots.extend(slot);
        }
    }

    /// Returns when the last monitor period ends, or `None` if a task is not running yet.
    pub(crate) fn finishes_at(&self, now: Instant) -> Option<Instant> {
        if self.starting_count() > 0 {
            return None;
        }
        Some(self.by_deadline.last().map_or(now, |(end, _)| *end))
    }

    pub(crate) fn task_ids(&self) -> impl Iterator<Item = &String> {
        self.tasks.keys()
    }

    /// Returns the number of slots that have a final result or a monitored task.
    pub(crate) fn slot_count(&self) -> usize {
        self.decided_slots.len() + self.tasks.len()
    }

    pub(crate) fn failed_slot_count(&self) -> usize {
        self.failed_slots.len()
    }
}
