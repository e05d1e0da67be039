//! A check that a replicated service needs no work other than scaling up.
//!
//! Such a service is called *steady*, and most services are. The check keeps a few bytes per
//! task, whereas a full reconciliation holds all of the service's tasks in memory.

use super::task;
use super::updater::{is_dirty, is_in_progress};
use crate::api::types::{Service, Task};

/// The slot numbers of a service's tasks, collected in any order.
#[derive(Debug, Default)]
pub struct SlotCensus {
    runnable: Vec<u64>,
    stopped: Vec<u64>,
    has_outdated_task: bool,
}

impl SlotCensus {
    pub fn add(&mut self, service: &Service, task: &Task) {
        if task::is_runnable(task) {
            self.runnable.push(task.slot);
            self.has_outdated_task = self.has_outdated_task || is_dirty(service, task, None);
        } else {
            self.stopped.push(task.slot);
        }
    }

    /// Returns the occupied slots in ascending order, provided that no update is in progress, the
    /// slots do not outnumber the replicas, and every slot with tasks has exactly one runnable
    /// task, which is up to date.
    pub fn into_steady_slots(self, service: &Service) -> Option<Vec<u64>> {
        let mut slots = self.runnable;
        slots.sort_unstable();
        let is_steady = !self.has_outdated_task
            && !is_in_progress(service)
            && slots.len() as u64 <= task::replicas(service)
            && slots.is_sorted_by(|a, b| a < b) // No slot has two runnable tasks.
            && self
                .stopped
                .iter()
                .all(|slot| slots.binary_search(slot).is_ok());
        is_steady.then_some(slots)
    }
}
