//! A check that a replicated service needs no work other than scaling up.
//!
//! Such a service is called *steady*, and most services are. The check keeps only each task's slot
//! (replica number), whereas a full reconciliation holds all of the service's tasks in memory.

use crate::api::task;
use crate::api::types::{Service, Task};
use crate::services::model::rollout::{is_in_progress, is_outdated};
use crate::services::model::workload::{Goal, Workload};

/// A summary of a service's tasks, which tells whether it needs any work other than scaling up. The
/// tasks can be added in any order.
#[derive(Debug, Default)]
pub(crate) struct SteadyCheck {
    /// The replica number of each task that has not been told to stop.
    runnable_slots: Vec<u64>,
    /// The replica number of each task that has been told to stop.
    stopped_slots: Vec<u64>,
    has_outdated_task: bool,
}

impl SteadyCheck {
    pub(crate) fn add(&mut self, service: &Service, task: &Task) {
        if task::is_runnable(task) {
            self.runnable_slots.push(task.slot);
            self.has_outdated_task = self.has_outdated_task || is_outdated(service, task, None);
        } else {
            self.stopped_slots.push(task.slot);
        }
    }

    /// Returns the occupied slots in ascending order, or `None` if the service is not steady. It is
    /// steady if it is not stopped, no update is in progress, the slots do not outnumber the
    /// replicas, and every slot with tasks has exactly one runnable task, which matches the
    /// service's spec.
    pub(crate) fn into_steady_slots(self, service: &Service) -> Option<Vec<u64>> {
        let mut slots = self.runnable_slots;
        slots.sort_unstable();

        let has_runnable_task = |slot| slots.binary_search(slot).is_ok();
        let is_steady = !self.has_outdated_task
            && !is_in_progress(service)
            && Workload::of(service).goal != Goal::Stopped
            && slots.len() as u64 <= task::replicas(service)
            && slots.is_sorted_by(|a, b| a < b) // No slot has two runnable tasks.
            && self.stopped_slots.iter().all(has_runnable_task);
        is_steady.then_some(slots)
    }
}
