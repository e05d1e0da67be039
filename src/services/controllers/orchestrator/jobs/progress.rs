//! Slot accounting for one iteration (run) of a replicated job.
//!
//! A job has one numbered slot per required completion. The replacement of a failed task takes
//! the same slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::task::{self, COMPLETE, FAILED};
use crate::api::types::{ReplicatedJob, Service, Task};
use crate::services::model::tasks::history::RestartHistory;
use crate::services::model::tasks::lifecycle::SlotKey;
use crate::services::model::workload::is_stale_iteration;

/// The state of a job's completion index (slot) that needs no new task. If several variants apply
/// to its tasks, the one listed last takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SlotState {
    /// A task that has failed and must not be restarted.
    Failed,
    Complete,
    /// A task that may still complete. It counts towards the concurrency even if a node that was
    /// down has meanwhile reported the completion of the task that it replaces.
    Active,
}

/// The error for a job with more occupied slots than its `total_completions`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{occupied} slots are occupied, but the job needs only {total} completions")]
pub(crate) struct TooManySlots {
    occupied: u64,
    total: u64,
}

/// The state of each completion index (slot) in one run of a replicated job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct JobProgress {
    iteration: u64,
    occupied: BTreeMap<u64, SlotState>,
    /// The number of the job's completion indexes that have a task in progress.
    active_count: u64,
    /// The index at which the search for a free completion index starts. All lower ones are
    /// occupied.
    occupied_below: u64,
    /// Slots with only failed or stopped tasks. The restart policy decides whether they are free.
    undecided: BTreeSet<u64>,
}

impl JobProgress {
    pub(crate) fn new(iteration: u64) -> JobProgress {
        JobProgress {
            iteration,
            ..JobProgress::default()
        }
    }

    pub(crate) fn iteration(&self) -> u64 {
        self.iteration
    }

    /// Records a task of this iteration, given its slot and its desired and observed states.
    pub(crate) fn record_task(&mut self, slot: u64, desired: i32, observed: i32) {
        let state = if observed == COMPLETE {
            SlotState::Complete
        } else if desired <= COMPLETE {
            SlotState::Active
        } else {
            if !self.occupied.contains_key(&slot) {
                self.undecided.insert(slot);
            }
            return;
        };

        self.undecided.remove(&slot);
        if self.occupied.get(&slot) < Some(&state) {
            self.set(slot, Some(state));
        }
    }

    /// Takes the job's completion indexes that have only failed or stopped tasks, so that the
    /// caller can apply the restart policy to them.
    pub(crate) fn take_undecided(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.undecided)
    }

    /// Sets the state of a job's completion index. `None` frees the index for a new task.
    pub(crate) fn set(&mut self, slot: u64, state: Option<SlotState>) {
        let before = match state {
            Some(state) => self.occupied.insert(slot, state),
            None => {
                self.occupied_below = self.occupied_below.min(slot);
                self.occupied.remove(&slot)
            }
        };
        self.active_count -= u64::from(before == Some(SlotState::Active));
        self.active_count += u64::from(state == Some(SlotState::Active));
    }

    /// Returns the number of tasks to create now.
    pub(crate) fn tasks_to_create(&self, job: &ReplicatedJob) -> Result<u64, TooManySlots> {
        let occupied = self.occupied.len() as u64;
        let total = job.total_completions;
        let remaining = total
            .checked_sub(occupied)
            .ok_or(TooManySlots { occupied, total })?;
        Ok(remaining.min(job.max_concurrent.saturating_sub(self.active_count)))
    }

    pub(crate) fn lowest_free_slots(&mut self, count: u64) -> Vec<u64> {
        while self.occupied.contains_key(&self.occupied_below) {
            self.occupied_below += 1;
        }
        (self.occupied_below..)
            .filter(|slot| !self.occupied.contains_key(slot))
            .take(count as usize)
            .collect()
    }
}

/// Returns the state of the slot that holds `tasks`, or `None` if it is free. A task that the
/// manager stopped frees its slot.
pub(crate) fn slot_state(
    tasks: &[Arc<Task>],
    service: &Service,
    history: &RestartHistory,
) -> Option<SlotState> {
    let current = || {
        tasks
            .iter()
            .filter(|task| !is_stale_iteration(task, service))
    };
    if current().any(|task| task::is_runnable(task) && task::observed_state(task) != COMPLETE) {
        return Some(SlotState::Active);
    }
    if current().any(|task| task::observed_state(task) == COMPLETE) {
        return Some(SlotState::Complete);
    }

    let last = current().max_by_key(|task| (task::creation_key(task), &task.id))?;
    let failed = task::observed_state(last) >= FAILED;
    let exhausted = failed && !history.should_refill(last, &SlotKey::of(last, service));
    exhausted.then_some(SlotState::Failed)
}
