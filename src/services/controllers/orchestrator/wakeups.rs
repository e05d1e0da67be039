//! The orchestrator's queue of blocked tasks.
//!
//! A task that cannot advance is requeued by a trigger ([`Wake`]): a timer, or a change to the
//! object that blocks it. Waking a task too early is harmless. Each task has at most one entry.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::services::model::slot::Wake;
use crate::services::model::tasks::lifecycle::SETTLING_TIME;

/// Upper bound of a delay, which keeps deadlines within the range of the clock.
const DELAY_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

pub(super) const AT_ONCE: Wake = Wake::After(Duration::ZERO);

/// A task whose replica should be reconciled now.
#[derive(Debug)]
pub(crate) struct DueTask {
    pub id: String,
    /// Whether the task was woken because it has been running for [`SETTLING_TIME`].
    pub has_settled: bool,
}

/// The task ID, which identifies a failed step in the log.
impl AsRef<str> for DueTask {
    fn as_ref(&self) -> &str {
        &self.id
    }
}

#[derive(Debug, Default)]
pub(super) struct Wakeups {
    /// The event for which each blocked task waits, and the time at which its timer expires, if
    /// any.
    by_task: HashMap<String, (Wake, Option<Instant>)>,
    /// The due time and ID of each task that waits for a time.
    by_time: BTreeSet<(Instant, String)>,
    /// Pairs of an object's ID or name, and the ID of a task that waits for it to change.
    by_object: BTreeSet<(String, String)>,
    /// The objects that have changed during the current pass, or `None` between passes. A step that
    /// read an object before its change may ask to wait for it, and would otherwise wait forever.
    changed_during_pass: Option<HashSet<String>>,
}

impl Wakeups {
    /// Sets when the task with this ID is next reconciled, replacing any earlier trigger.
    pub(super) fn schedule(&mut self, id: String, wake: Wake, now: Instant) {
        self.cancel(&id);

        let timeout = match &wake {
            Wake::After(delay) => Some(*delay),
            Wake::Settled => Some(SETTLING_TIME),
            Wake::OnChange(objects, timeout) => {
                let pairs = objects.iter().map(|object| (object.clone(), id.clone()));
                self.by_object.extend(pairs);
                *timeout
            }
        };

        let due = timeout.map(|timeout| now + timeout.min(DELAY_MAX));
        self.by_time.extend(due.map(|due| (due, id.clone())));
        self.by_task.insert(id, (wake, due));
    }

    /// Wakes the tasks that wait for a change to the `object` with this ID or name.
    pub(super) fn notify(&mut self, object: &str, now: Instant) {
        if let Some(changed) = &mut self.changed_during_pass {
            changed.insert(object.to_owned());
        }

        let waiting: Vec<_> = self
            .by_object
            .range((object.to_owned(), String::new())..)
            .take_while(|(blocker, _)| blocker == object)
            .cloned()
            .collect();
        for (_, id) in waiting {
            self.schedule(id, AT_ONCE, now);
        }
    }

    /// Removes a task from the queue, and returns the trigger that it was waiting for.
    pub(super) fn cancel(&mut self, id: &str) -> Option<Wake> {
        let (wake, due) = self.by_task.remove(id)?;
        if let Some(due) = due {
            self.by_time.remove(&(due, id.to_owned()));
        }
        if let Wake::OnChange(objects, _) = &wake {
            for object in objects {
                self.by_object.remove(&(object.clone(), id.to_owned()));
            }
        }
        Some(wake)
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Dequeues the tasks that are due, oldest first, and starts recording object changes for
    /// [`Wakeups::settle`]. `has_others` means that the pass also advances tasks from other queues,
    /// so changes must be recorded even if no task is due.
    pub(super) fn take_due(&mut self, has_others: bool, now: Instant) -> Vec<DueTask> {
        let mut tasks = Vec::new();
        while let Some((_, id)) = self.by_time.first().filter(|(due, _)| *due <= now).cloned() {
            let has_settled = matches!(self.cancel(&id), Some(Wake::Settled));
            tasks.push(DueTask { id, has_settled });
        }
        self.changed_during_pass = (has_others || !tasks.is_empty()).then(HashSet::new);
        tasks
    }

    /// Requeues the tasks that a pass found blocked. A task whose blocking object changed during
    /// the pass is due at once.
    pub(super) fn settle(&mut self, waits: Vec<(String, Wake)>, now: Instant) {
        for (id, wake) in waits {
            self.schedule(id, wake, now);
        }
        for object in self.changed_during_pass.take().unwrap_or_default() {
            self.notify(&object, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn on(objects: [&str; 2]) -> Wake {
        Wake::OnChange(objects.map(str::to_owned).into(), None)
    }

    fn take_due(wakeups: &mut Wakeups, now: Instant) -> Vec<String> {
        Vec::from_iter(wakeups.take_due(false, now).into_iter().map(|due| due.id))
    }

    #[test]
    fn task_is_due_after_its_latest_delay() {
        let (mut wakeups, now) = (Wakeups::default(), Instant::now());
        wakeups.schedule("new".into(), Wake::After(SECOND), now);
        wakeups.schedule("new".into(), Wake::After(5 * SECOND), now);
        // An extreme delay must not overflow the clock.
        wakeups.schedule("never".into(), Wake::After(Duration::MAX), now);
        assert!(take_due(&mut wakeups, now + 4 * SECOND).is_empty());
        assert_eq!(take_due(&mut wakeups, now + 5 * SECOND), ["new"]);
        wakeups.cancel("never");
        assert_eq!(wakeups.next_due(), None);
    }

    #[test]
    fn task_wakes_only_when_one_of_its_objects_changes() {
        let (mut wakeups, now) = (Wakeups::default(), Instant::now());
        wakeups.schedule("first".into(), on(["old1", "node1"]), now);
        wakeups.schedule("second".into(), on(["old2", "node1"]), now);
        wakeups.notify("node2", now);
        assert_eq!(wakeups.next_due(), None);
        wakeups.notify("old1", now);
        assert_eq!(take_due(&mut wakeups, now), ["first"]);
        wakeups.notify("node1", now);
        assert_eq!(take_due(&mut wakeups, now), ["second"]);
        assert!(wakeups.by_object.is_empty());
    }

    #[test]
    fn change_during_the_pass_wakes_the_task() {
        let (mut wakeups, now) = (Wakeups::default(), Instant::now());
        wakeups.schedule("new".into(), AT_ONCE, now);
        assert_eq!(take_due(&mut wakeups, now), ["new"]);
        wakeups.notify("old", now);
        wakeups.settle(vec![("new".into(), on(["old", "node"]))], now);
        assert_eq!(take_due(&mut wakeups, now), ["new"]);
        wakeups.settle(vec![("new".into(), on(["old", "node"]))], now);
        assert_eq!(wakeups.next_due(), None);
    }
}
