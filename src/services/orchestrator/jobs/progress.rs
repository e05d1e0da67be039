//! Slot accounting for one iteration of a replicated job. A restarted task keeps its slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::types::{ReplicatedJob, Service, Task};
use crate::services::orchestrator::history::RestartHistory;
use crate::services::orchestrator::task::{self, COMPLETE, FAILED, SlotKey};

/// The state of an occupied slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// A task that may still complete.
    Active,
    /// A task that has failed and must not be restarted.
    Failed,
    Complete,
}

/// The error for a job with more occupied slots than completions.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("underflow: {taken} slots are taken, but the job has only {total}")]
pub struct Underflow {
    taken: u64,
    total: u64,
}

/// The slots of one iteration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JobProgress {
    iteration: u64,
    taken: BTreeMap<u64, Slot>,
    active: u64,
    /// Every slot below is taken.
    full_below: u64,
    /// Slots that have only failed or stopped tasks.
    undecided: BTreeSet<u64>,
}

impl JobProgress {
    pub fn new(iteration: u64) -> JobProgress {
        JobProgress {
            iteration,
            ..JobProgress::default()
        }
    }

    pub fn iteration(&self) -> u64 {
        self.iteration
    }

    /// Records a task of this iteration.
    pub fn note(&mut self, slot: u64, desired: i32, observed: i32) {
        let state = if observed == COMPLETE {
            Slot::Complete
        } else if desired <= COMPLETE {
            Slot::Active
        } else {
            if !self.taken.contains_key(&slot) {
                self.undecided.insert(slot);
            }
            return;
        };
        self.undecided.remove(&slot);
        if self.taken.get(&slot).is_none_or(|known| *known < state) {
            self.set(slot, Some(state));
        }
    }

    /// Takes the slots whose state depends on the restart policy; see [`slot_of`].
    pub fn take_undecided(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.undecided)
    }

    /// Sets the state of a slot. `None` frees it.
    pub fn set(&mut self, slot: u64, state: Option<Slot>) {
        let before = match state {
            Some(state) => self.taken.insert(slot, state),
            None => {
                self.full_below = self.full_below.min(slot);
                self.taken.remove(&slot)
            }
        };
        self.active -= u64::from(before == Some(Slot::Active));
        self.active += u64::from(state == Some(Slot::Active));
    }

    /// Returns the number of tasks to create now.
    pub fn vacancies(&self, job: &ReplicatedJob) -> Result<u64, Underflow> {
        let (taken, total) = (self.taken.len() as u64, job.total_completions);
        let left = total.checked_sub(taken).ok_or(Underflow { taken, total })?;
        Ok(left.min(job.max_concurrent.saturating_sub(self.active)))
    }

    /// Returns the `count` lowest free slots.
    pub fn free_slots(&mut self, count: u64) -> Vec<u64> {
        while self.taken.contains_key(&self.full_below) {
            self.full_below += 1;
        }
        let mut free = Vec::new();
        let mut next = self.full_below;
        let mut taken = self.taken.range(next..).map(|(slot, _)| *slot).peekable();
        while (free.len() as u64) < count {
            if taken.next_if_eq(&next).is_none() {
                free.push(next);
            }
            next += 1;
        }
        free
    }
}

/// Returns the state of the slot that holds `tasks`, or `None` if it is free. A task that the
/// manager stopped frees its slot.
pub fn slot_of(
    tasks: &[Arc<Task>],
    service: &Service,
    history: &mut RestartHistory,
) -> Option<Slot> {
    let current = || {
        tasks
            .iter()
            .filter(|task| !task::is_stale_iteration(task, service))
    };
    if current().any(|task| task::observed(task) == COMPLETE) {
        return Some(Slot::Complete);
    }
    if current().any(|task| task::is_runnable(task)) {
        return Some(Slot::Active);
    }
    let last = current().max_by_key(|task| (task::creation(task), &task.id))?;
    let failed = task::observed(last) >= FAILED;
    let exhausted = failed && !history.should_restart(last, &SlotKey::of(last, service), true);
    exhausted.then_some(Slot::Failed)
}
