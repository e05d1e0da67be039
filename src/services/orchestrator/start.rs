//! Starting prepared tasks.
//!
//! A replacement is *prepared*: stored with desired state READY, so that its agent can pull the
//! image. It is started only by [`try_start`], which checks the other tasks of the same replica
//! (its *slot*) in the same transaction. That check provides the stop-first guarantee for updates,
//! restarts, drains and scaling alike: a task does not start while another task of its slot may be
//! running on a node that is up. There is no timeout, since the agent kills a task after its grace
//! period and an unresponsive node is marked down.
//!
//! Until it is marked down, a node that misses heartbeats counts as up. Even the tasks that such a
//! node has not accepted block their slots, since it may have started them but not reported it.
//!
//! [`DelayedStarts`] decides when to try. Its size is bounded by the number of prepared tasks.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::time::Instant;

use super::eligibility::NodeRequirements;
use super::lifecycle::{self, SlotKey};
use super::rebalance;
use super::updater::{self, is_start_first};
use crate::api::task::{self, READY, was_evicted};
use crate::api::types::{Node, Service, Task};
use crate::api::{defaults, time};
use crate::storage::{By, StoreError, Tx};

/// Upper bound of a delay, which keeps deadlines within the range of the clock.
const DELAY_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// A request to try starting a task later.
#[derive(Debug, Clone)]
pub(crate) struct DelayedStart {
    pub task_id: String,
    pub until: StartCondition,
}

/// The condition that a start waits for.
#[derive(Debug, Clone)]
pub(crate) enum StartCondition {
    Elapsed(Duration),
    /// A change to one of these tasks, their nodes or their service.
    Changed(Vec<Arc<Task>>),
}

impl DelayedStart {
    pub(crate) fn after(task_id: &str, delay: Duration) -> DelayedStart {
        DelayedStart {
            task_id: task_id.to_owned(),
            until: StartCondition::Elapsed(delay),
        }
    }
}

/// Starts a task if it is still prepared, and returns `None`. If another task of its slot blocks
/// the start, returns when to try again.
pub(crate) fn try_start(
    tx: &mut Tx,
    id: &str,
    now: Timestamp,
) -> Result<Option<DelayedStart>, StoreError> {
    let task = tx.get::<Task>(id)?;
    let Some(task) = task.filter(|task| task.desired_state <= READY) else {
        return Ok(None);
    };
    if let Some(service) = tx.get::<Service>(&task.service_id)? {
        let slot = SlotKey::of(&task, &service).tasks(|by| tx.find::<Task>(by))?;
        if let Some(until) = blocked_until(tx, &service, &task, &slot, now)? {
            let task_id = task.id.clone();
            return Ok(Some(DelayedStart { task_id, until }));
        }
    }
    lifecycle::start_now(tx, id).map(|_| None)
}

/// Stores a new task, unless its `slot` is occupied by a runnable task (for a job, one of the
/// current iteration) or its job's run has ended. If an earlier task that is still stopping blocks
/// the start, the new task gets desired state READY and starts later.
pub(crate) fn create(
    tx: &mut Tx,
    service: &Service,
    mut task: Task,
    slot: &[Arc<Task>],
    now: Timestamp,
) -> Result<(), StoreError> {
    let is_occupant =
        |old: &Arc<Task>| task::is_runnable(old) && !task::is_stale_iteration(old, service);
    if slot.iter().any(is_occupant) || task::is_idle(service) {
        return Ok(());
    }
    if blocked_until(tx, service, &task, slot, now)?.is_some() {
        task.desired_state = READY;
    }
    updater::begin_if_tasks_were_pending(tx, service, now)?;
    tx.create(task).map(|_| ())
}

/// Returns what `task` must wait for because of the other tasks in its `slot`, if anything.
fn blocked_until(
    tx: &Tx,
    service: &Service,
    task: &Task,
    slot: &[Arc<Task>],
    now: Timestamp,
) -> Result<Option<StartCondition>, StoreError> {
    if updater::changes_resolution_mode(service) && updater::is_in_progress(service) {
        let requirements = NodeRequirements::of(service);
        for other in tx.find::<Task>(By::ServiceId(service.id.clone()))? {
            if other.endpoint().spec().mode == task.endpoint().spec().mode {
                continue;
            }
            let node = tx.get::<Node>(&other.node_id)?;
            let node = node.as_deref();
            // A restart can precede the update's first step. The update may skip a paused node.
            let will_stop = !task::is_runnable(&other)
                || (updater::is_outdated(service, &other, node)
                    && node.is_some_and(|node| requirements.can_create_on(node)));
            if will_stop && task::may_be_running(&other, node) {
                return Ok(Some(StartCondition::Changed(vec![other])));
            }
        }
    }
    let mut running = Vec::new();
    let mut eviction_grace = Duration::ZERO;
    for other in slot {
        if other.id == task.id || other.job_iteration != task.job_iteration {
            continue;
        }
        eviction_grace = eviction_grace.max(remaining_eviction_grace(other, now));
        if task::may_be_running(other, tx.get::<Node>(&other.node_id)?.as_deref()) {
            running.push(Arc::clone(other));
        }
    }
    // With the update order start-first, one other task may be running. That does not apply to the
    // new task of a rebalance move: it gets here only if the move itself is stop-first.
    let may_overlap = is_start_first(service) && !rebalance::is_in_progress(task);
    if running.len() > usize::from(may_overlap) {
        return Ok(Some(StartCondition::Changed(running)));
    }
    let must_wait = !may_overlap && !eviction_grace.is_zero();
    Ok(must_wait.then_some(StartCondition::Elapsed(eviction_grace)))
}

/// Returns how much longer an evicted container may take to stop. The constraint enforcer marks an
/// evicted task REJECTED while its container still runs. That state is final, so the agent's report
/// of the actual stop is never stored, and the whole stop grace period has to be waited out.
fn remaining_eviction_grace(task: &Task, now: Timestamp) -> Duration {
    let has_container = task.status().runtime_status.is_some();
    if !was_evicted(task) || !has_container {
        return Duration::ZERO;
    }
    let grace = task.spec().container().stop_grace_period;
    time::to_std_or_zero(Some(&grace.unwrap_or(defaults::STOP_GRACE_PERIOD)))
        .saturating_sub(task::time_in_state(task, now))
}

/// A task whose start should be tried now.
#[derive(Debug)]
pub(crate) struct DueStart {
    pub task_id: String,
    /// The task failed or lost its node during its start delay, and must be replaced.
    pub needs_repair: bool,
}

/// The schedule of start attempts.
#[derive(Debug, Default)]
pub(crate) struct DelayedStarts {
    by_task: BTreeMap<String, ScheduledStart>,
    /// The due time and task ID of each start that waits for a time.
    by_time: BTreeSet<(Instant, String)>,
    /// Pairs of a *blocker* (the ID of a task, node or service) and the ID of a task whose start
    /// waits for that object to change.
    by_blocker: BTreeSet<(String, String)>,
    /// IDs of the objects that have changed since [`DelayedStarts::take_due`], or `None` if no
    /// start attempts are in flight. An attempt that read an object before its change may report it
    /// as a blocker. The event has already passed, so without this set the start would never retry.
    changed_during_pass: Option<HashSet<String>>,
}

#[derive(Debug, Default)]
struct ScheduledStart {
    /// `None` if the start waits for a change to one of the `blockers` instead.
    due: Option<Instant>,
    blockers: Vec<String>,
    needs_repair: bool,
}

impl DelayedStarts {
    /// Schedules a start attempt, replacing any earlier one for the task.
    pub(crate) fn schedule(&mut self, start: DelayedStart, now: Instant) {
        let id = start.task_id;
        let mut scheduled = ScheduledStart {
            needs_repair: self.remove(&id).is_some_and(|old| old.needs_repair),
            ..ScheduledStart::default()
        };
        match start.until {
            StartCondition::Elapsed(delay) => {
                let due = now + delay.min(DELAY_MAX);
                self.by_time.insert((due, id.clone()));
                scheduled.due = Some(due);
            }
            StartCondition::Changed(tasks) => {
                for task in tasks {
                    for blocker in [&task.id, &task.node_id, &task.service_id] {
                        self.by_blocker.insert((blocker.clone(), id.clone()));
                        scheduled.blockers.push(blocker.clone());
                    }
                }
            }
        }
        self.by_task.insert(id, scheduled);
    }

    /// Returns true if a start attempt is scheduled for a fixed time.
    pub(crate) fn has_due_time(&self, task_id: &str) -> bool {
        let start = self.by_task.get(task_id);
        start.is_some_and(|start| start.due.is_some())
    }

    /// Postpones the replacement of a task until its start delay ends. Returns `false` and does
    /// nothing if the task is not in a start delay.
    pub(crate) fn defer_repair(&mut self, task_id: &str) -> bool {
        let start = self.by_task.get_mut(task_id);
        let timed = start.filter(|start| start.due.is_some());
        timed.map(|start| start.needs_repair = true).is_some()
    }

    /// Retries the starts that are blocked on the task, node or service `object_id`.
    pub(crate) fn retry_blocked_on(&mut self, object_id: &str, now: Instant) {
        if let Some(changed) = &mut self.changed_during_pass {
            changed.insert(object_id.to_owned());
        }
        let blocked: Vec<DelayedStart> = self
            .by_blocker
            .range((object_id.to_owned(), String::new())..)
            .take_while(|(blocker, _)| blocker == object_id)
            .map(|(_, task_id)| DelayedStart::after(task_id, Duration::ZERO))
            .collect();
        for start in blocked {
            self.schedule(start, now);
        }
    }

    /// Drops the start attempt of a deleted task.
    pub(crate) fn cancel(&mut self, task_id: &str) {
        self.remove(task_id);
    }

    /// Returns the time of the next start attempt.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Takes the start attempts that are due, oldest first. Their results go to
    /// [`DelayedStarts::settle`].
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<DueStart> {
        let mut due_starts = Vec::new();
        while let Some((_, task_id)) = self.by_time.first().filter(|(due, _)| *due <= now).cloned()
        {
            let needs_repair = self.remove(&task_id).unwrap_or_default().needs_repair;
            due_starts.push(DueStart {
                task_id,
                needs_repair,
            });
        }
        self.changed_during_pass = (!due_starts.is_empty()).then(HashSet::new);
        due_starts
    }

    /// Ends an orchestrator pass by scheduling the start attempts that it deferred. Those whose
    /// blocker changed during the pass are due at once.
    pub(crate) fn settle(&mut self, deferred: Vec<DelayedStart>, now: Instant) {
        for start in deferred {
            self.schedule(start, now);
        }
        for object_id in self.changed_during_pass.take().unwrap_or_default() {
            self.retry_blocked_on(&object_id, now);
        }
    }

    fn remove(&mut self, task_id: &str) -> Option<ScheduledStart> {
        let mut scheduled = self.by_task.remove(task_id)?;
        if let Some(due) = scheduled.due {
            self.by_time.remove(&(due, task_id.to_owned()));
        }
        for blocker in scheduled.blockers.drain(..) {
            self.by_blocker.remove(&(blocker, task_id.to_owned()));
        }
        Some(scheduled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::task_status::RuntimeStatus;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a start of `task_id` that waits for the task `old_id` on `node_id`.
    fn blocked(task_id: &str, old_id: &str, node_id: &str) -> DelayedStart {
        let old = Task {
            id: old_id.to_owned(),
            node_id: node_id.to_owned(),
            ..Task::default()
        };
        DelayedStart {
            task_id: task_id.to_owned(),
            until: StartCondition::Changed(vec![Arc::new(old)]),
        }
    }

    fn take_due_ids(delays: &mut DelayedStarts, now: Instant) -> Vec<String> {
        delays
            .take_due(now)
            .into_iter()
            .map(|due| due.task_id)
            .collect()
    }

    #[test]
    fn start_is_due_after_its_delay() {
        let now = Instant::now();
        let mut delays = DelayedStarts::default();
        delays.schedule(DelayedStart::after("new", 5 * SECOND), now);
        assert_eq!(delays.next_due(), Some(now + 5 * SECOND));
        assert!(take_due_ids(&mut delays, now + 4 * SECOND).is_empty());
        assert_eq!(take_due_ids(&mut delays, now + 5 * SECOND), ["new"]);
        assert_eq!(delays.next_due(), None);
    }

    #[test]
    fn blocked_start_is_retried_only_when_a_blocker_changes() {
        let now = Instant::now();
        let mut delays = DelayedStarts::default();
        delays.schedule(blocked("first", "old1", "node1"), now);
        delays.schedule(blocked("second", "old2", "node1"), now);
        assert_eq!(delays.next_due(), None);
        delays.retry_blocked_on("old1", now);
        assert_eq!(take_due_ids(&mut delays, now), ["first"]);
        delays.retry_blocked_on("node2", now);
        assert!(take_due_ids(&mut delays, now).is_empty());
        delays.retry_blocked_on("node1", now);
        assert_eq!(take_due_ids(&mut delays, now), ["second"]);
        assert!(delays.by_blocker.is_empty());
    }

    #[test]
    fn blocker_that_changes_during_the_attempt_wakes_the_start() {
        let now = Instant::now();
        let mut delays = DelayedStarts::default();
        delays.schedule(DelayedStart::after("new", Duration::ZERO), now);
        assert_eq!(take_due_ids(&mut delays, now), ["new"]);
        delays.retry_blocked_on("old", now);
        delays.settle(vec![blocked("new", "old", "node")], now);
        assert_eq!(take_due_ids(&mut delays, now), ["new"]);
        delays.settle(vec![blocked("new", "old", "node")], now);
        assert_eq!(delays.next_due(), None);
    }

    #[test]
    fn repair_is_deferred_until_the_delay_ends() {
        let now = Instant::now();
        let mut delays = DelayedStarts::default();
        delays.schedule(DelayedStart::after("new", SECOND), now);
        assert!(delays.defer_repair("new"));
        assert!(!delays.defer_repair("other"));
        let due = delays.take_due(now + SECOND);
        assert!(due.len() == 1 && due[0].needs_repair);
    }

    #[test]
    fn start_can_be_rescheduled_and_cancelled() {
        let now = Instant::now();
        let mut delays = DelayedStarts::default();
        delays.schedule(DelayedStart::after("new", SECOND), now);
        delays.schedule(DelayedStart::after("new", 3 * SECOND), now);
        assert!(take_due_ids(&mut delays, now + 2 * SECOND).is_empty());
        delays.cancel("new");
        assert!(!delays.has_due_time("new"));
        assert!(take_due_ids(&mut delays, now + 100 * SECOND).is_empty());
        // An extreme delay must not overflow the clock.
        delays.schedule(DelayedStart::after("never", Duration::MAX), now);
        assert!(delays.next_due().is_some());
    }

    #[test]
    fn evicted_container_gets_its_grace_period() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let mut task = Task::default();
        let status = task.status.get_or_insert_default();
        status.state = task::REJECTED;
        status.message = task::EVICTED_MESSAGE.to_owned();
        status.applied_at = Some(at(100));
        // A task without a container has nothing to stop.
        assert_eq!(remaining_eviction_grace(&task, at(104)), Duration::ZERO);
        task.status.get_or_insert_default().runtime_status =
            Some(RuntimeStatus::Container(Default::default()));
        // Four seconds of the default 10 s grace period have passed.
        assert_eq!(remaining_eviction_grace(&task, at(104)), 6 * SECOND);
        assert_eq!(remaining_eviction_grace(&task, at(111)), Duration::ZERO);
    }
}
