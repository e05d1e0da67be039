//! Stored counts of tasks and objects, and the list of discarded log entries.
//!
//! The counts are written in the same batch as the objects that they describe.

use serde::{Deserialize, Serialize};

use super::schemas::service_name;
use super::table::Table;
use crate::api::naming::lower;
use crate::api::types::{Task, TaskState};
use crate::storage::codec::Record;

/// The most entries in `ServiceTasks::names`. A further name sets `names_overflowed`, and every
/// lookup by task name then has to read the service's tasks.
const SERVICE_NAMES_MAX: usize = 32;
/// A longer name also sets `names_overflowed`. Valid names have at most 63 bytes.
const SERVICE_NAME_BYTES_MAX: usize = 1024;

/// Task counts by desired and observed state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskCounts {
    /// Sorted (desired, observed, count) triples with non-zero counts.
    cells: Vec<(i32, i32, u64)>,
}

impl TaskCounts {
    pub fn total(&self) -> u64 {
        self.cells.iter().map(|(_, _, count)| count).sum()
    }

    /// Counts the tasks with this observed state.
    pub fn observed(&self, state: TaskState) -> u64 {
        self.sum(|_, observed| observed == state as i32)
    }

    /// Counts the tasks whose desired and observed states satisfy a predicate.
    pub fn sum(&self, predicate: impl Fn(i32, i32) -> bool) -> u64 {
        self.cells
            .iter()
            .filter(|(desired, observed, _)| predicate(*desired, *observed))
            .map(|(_, _, count)| count)
            .sum()
    }

    pub(crate) fn add(&mut self, task: &Task) {
        self.add_count(task.desired_state, task.status().state, 1);
    }

    pub(crate) fn remove(&mut self, task: &Task) {
        if let Ok(position) = self.find(task.desired_state, task.status().state) {
            self.cells[position].2 -= 1;
            if self.cells[position].2 == 0 {
                self.cells.remove(position);
            }
        }
    }

    pub(crate) fn add_all(&mut self, other: &TaskCounts) {
        for &(desired, observed, count) in &other.cells {
            self.add_count(desired, observed, count);
        }
    }

    fn add_count(&mut self, desired: i32, observed: i32, count: u64) {
        match self.find(desired, observed) {
            Ok(position) => self.cells[position].2 += count,
            Err(position) => self.cells.insert(position, (desired, observed, count)),
        }
    }

    /// Returns the position of a pair of states in `cells`, or the position at which to insert it.
    fn find(&self, desired: i32, observed: i32) -> Result<usize, usize> {
        self.cells
            .binary_search_by_key(&(desired, observed), |(d, o, _)| (*d, *o))
    }
}

/// A summary of one service's tasks. Sealed, because it contains names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceTasks {
    pub counts: TaskCounts,
    /// The lower-cased service names in the tasks, from which the task names derive. A name may
    /// remain after its last task is deleted.
    pub names: Vec<String>,
    /// True if `names` overflowed, so the tasks may have any name.
    pub names_overflowed: bool,
}

impl ServiceTasks {
    /// Counts a task and records the service name from which its name is derived.
    pub(crate) fn add(&mut self, task: &Task) {
        self.counts.add(task);

        let Some(name) = service_name(task).map(lower) else {
            return;
        };
        if self.names_overflowed || self.names.contains(&name) {
            return;
        }
        if self.names.len() < SERVICE_NAMES_MAX && name.len() <= SERVICE_NAME_BYTES_MAX {
            self.names.push(name);
        } else {
            self.names_overflowed = true;
        }
    }
}

impl Record for ServiceTasks {
    const KIND: &'static str = "service tasks";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 1 << 20;
}

/// Number of objects in each table, in table order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableCounts(pub [u64; 10]);

impl Record for TableCounts {
    const KIND: &'static str = "table counts";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 128;
}

impl TableCounts {
    /// Returns the number of objects in a table.
    pub fn of(&self, table: Table) -> u64 {
        self.0[table as usize - 1]
    }

    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    pub(crate) fn of_mut(&mut self, table: Table) -> &mut u64 {
        &mut self.0[table as usize - 1]
    }
}

/// The raft indexes of the latest committed entries that the store discarded as invalid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiscardedIndexes(pub Vec<u64>);

impl Record for DiscardedIndexes {
    const KIND: &'static str = "discarded entries";
    const VERSION: u8 = 1;
    const BYTES_MAX: usize = 16 << 10;
}

impl DiscardedIndexes {
    /// Each index takes at most 9 bytes, so the record stays within its limit.
    const MAX: usize = 1024;

    /// Adds an index, and forgets the oldest one if the list is full.
    pub(crate) fn record(&mut self, index: u64) {
        self.0.push(index);
        let excess = self.0.len().saturating_sub(DiscardedIndexes::MAX);
        self.0.drain(..excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::TaskStatus;
    use crate::storage::codec;

    fn task(desired: TaskState, observed: TaskState) -> Task {
        Task {
            desired_state: desired as i32,
            status: Some(TaskStatus {
                state: observed as i32,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn counts_track_adds_and_removes() {
        let running = task(TaskState::Running, TaskState::Running);
        let failed = task(TaskState::Shutdown, TaskState::Failed);
        let mut counts = TaskCounts::default();
        for task in [&running, &running, &failed] {
            counts.add(task);
        }
        assert_eq!(counts.observed(TaskState::Running), 2);
        assert_eq!(
            counts.sum(|desired, _| desired == TaskState::Shutdown as i32),
            1
        );
        let mut twice = counts.clone();
        twice.add_all(&counts);
        assert_eq!((counts.total(), twice.total()), (3, 6));
        for task in [&failed, &running, &running] {
            counts.remove(task);
        }
        assert_eq!(counts, TaskCounts::default());
        counts.remove(&running);
        assert_eq!(counts.total(), 0);
    }

    #[test]
    fn discarded_record_stays_within_its_size_limit() {
        let mut discarded = DiscardedIndexes::default();
        for index in 0..5000 {
            discarded.record(u64::MAX - 5000 + index);
        }
        assert_eq!(discarded.0.len(), DiscardedIndexes::MAX);
        assert_eq!(discarded.0.last(), Some(&(u64::MAX - 1)));
        codec::encode(&discarded).unwrap();
    }
}
