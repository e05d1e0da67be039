//! How far a job is: which slots of its current iteration are taken, and by what.
//!
//! Pure state, without store and time. A slot is taken once; a replacement of a failed task takes over its
//! slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::types::{ReplicatedJob, Service, Task};
use crate::services::orchestrator::history::RestartHistory;
use crate::services::orchestrator::task::{self, COMPLETE, FAILED, SlotKey};

/// What a slot is taken by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// A task that may still complete.
    Active,
    /// A task that has failed and must not be restarted.
    GivenUp,
    Complete,
}

/// Why nothing is done for a job.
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
    /// Slots that only have tasks which ended badly or were told to stop.
    unclear: BTreeSet<u64>,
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

    /// Notes a task of this iteration by its states.
    pub fn note(&mut self, slot: u64, desired: i32, observed: i32) {
        let state = if observed == COMPLETE {
            Slot::Complete
        } else if desired <= COMPLETE {
            Slot::Active
        } else {
            if !self.taken.contains_key(&slot) {
                self.unclear.insert(slot);
            }
            return;
        };
        self.unclear.remove(&slot);
        if self.taken.get(&slot).is_none_or(|known| *known < state) {
            self.set(slot, Some(state));
        }
    }

    /// Slots for which the states of their tasks say too little.
    pub fn take_unclear(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.unclear)
    }

    /// Notes what a slot is taken by now, or that it is free.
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

    /// How many tasks are to be created now.
    pub fn vacancies(&self, job: &ReplicatedJob) -> Result<u64, Underflow> {
        let (taken, total) = (self.taken.len() as u64, job.total_completions);
        let left = total.checked_sub(taken).ok_or(Underflow { taken, total })?;
        Ok(left.min(job.max_concurrent.saturating_sub(self.active)))
    }

    /// The lowest free slots.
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

/// What a slot of a job is taken by, judging by all of its tasks. A task that was told to stop, and did not
/// fail by itself, has left its slot.
pub fn slot_of(
    tasks: &[Arc<Task>],
    service: &Service,
    history: &mut RestartHistory,
) -> Option<Slot> {
    let current = || {
        tasks
            .iter()
            .filter(|task| !task::is_outlived(task, service))
    };
    if current().any(|task| task::observed(task) == COMPLETE) {
        return Some(Slot::Complete);
    }
    if current().any(|task| task::is_runnable(task)) {
        return Some(Slot::Active);
    }
    let last = current().max_by_key(|task| (task::creation(task), &task.id))?;
    let failed = task::observed(last) >= FAILED;
    let given_up = failed && !history.should_restart(last, &SlotKey::of(last, service), true);
    given_up.then_some(Slot::GivenUp)
}
