//! Starting prepared tasks.
//!
//! A replacement is *prepared*: stored with desired state READY, so that its agent can pull the
//! image. It is started only by [`try_start`], which checks its [`predecessors`] in the same
//! transaction. That provides the stop-first guarantee for updates, restarts, drains, evictions
//! and scaling alike.
//!
//! [`DelayedStarts`] decides when to try. Its size is bounded by the number of prepared tasks.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::failures::inherit_one_shot;
use super::lifecycle::{self, SlotKey, TaskFactory};
use super::predecessors;
use crate::api::release::is_attempt;
use crate::api::stack;
use crate::api::task::{self, READY};
use crate::api::types::{Service, Task};
use crate::services::model::facts::{TaskFacts, was_evicted};
use crate::services::model::release;
use crate::services::model::rollout;
use crate::services::model::rollout::target::{self, Occasion, Target};
use crate::services::model::workload::{Goal, Workload, is_stale_iteration};
use crate::storage::{StoreError, Tx};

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
    /// The end of the settling time of a task that runs beside the one that it replaces.
    Settled,
    /// A change to one of these tasks, their nodes or their service.
    Changed(Vec<Arc<Task>>),
    /// A change to one of the `blockers` of [`DelayedStarts`], or the end of `timeout`.
    Watched {
        blockers: Vec<String>,
        timeout: Option<Duration>,
    },
}

impl DelayedStart {
    pub(crate) fn after(task_id: &str, delay: Duration) -> DelayedStart {
        DelayedStart {
            task_id: task_id.to_owned(),
            until: StartCondition::Elapsed(delay),
        }
    }
}

/// The result of [`try_start`].
#[derive(Debug)]
pub(crate) enum StartOutcome {
    /// The task has been started, or is no longer prepared.
    Done,
    /// The task must be tried again.
    Blocked(DelayedStart),
    /// The task must not start on its node, and needs to be replaced.
    Refused,
}

/// Returns the outcome of a start that must be tried again once `until` is met.
pub(super) fn retry_at(task_id: &str, until: StartCondition) -> StartOutcome {
    let task_id = task_id.to_owned();
    StartOutcome::Blocked(DelayedStart { task_id, until })
}

/// Starts a task if it is still prepared and waits for no predecessor.
pub(crate) fn try_start(tx: &mut Tx, id: &str) -> Result<StartOutcome, StoreError> {
    let task = tx.get::<Task>(id)?;
    let Some(task) = task.filter(|task| task.desired_state <= READY) else {
        return Ok(StartOutcome::Done);
    };
    let Some(service) = tx.get::<Service>(&task.service_id)? else {
        return Ok(StartOutcome::Done);
    };
    if was_evicted(&task) {
        return Ok(StartOutcome::Refused);
    }
    if Workload::of(&service).goal == Goal::Stopped {
        return Ok(retry_at(id, StartCondition::Changed(vec![task])));
    }
    let mut blockers = predecessors::awaited(&*tx, &service, &task)?;
    if blockers.is_empty() && is_attempt(&task) {
        return start_attempt(tx, &service, task);
    }
    if blockers.is_empty() {
        return start(tx, id);
    }
    // The wait may end when the task gets a node.
    if task.node_id.is_empty() {
        blockers.push(task);
    }
    Ok(retry_at(id, StartCondition::Changed(blockers)))
}

fn start(tx: &mut Tx, id: &str) -> Result<StartOutcome, StoreError> {
    Ok(match lifecycle::start_now(tx, id)? {
        lifecycle::EditOutcome::Written => StartOutcome::Done,
        _ => StartOutcome::Refused,
    })
}

/// Starts an attempt of a release command once it has a node and the turn in its stack.
fn start_attempt(tx: &mut Tx, job: &Service, task: Arc<Task>) -> Result<StartOutcome, StoreError> {
    let task_id = task.id.clone();
    let until = if !release::needs_attempt(&*tx, job)? {
        // The run is about to be cancelled, unless another update calls for it again first.
        StartCondition::Elapsed(Duration::from_secs(1))
    } else if !task::is_placed(&task) {
        StartCondition::Changed(vec![task])
    } else if let Some(holder) = release::turn_holder(&*tx, job)? {
        StartCondition::Changed(vec![holder])
    } else {
        return start(tx, &task_id);
    };
    Ok(retry_at(&task_id, until))
}

/// Stores a task for the slot `key`, unless one of its tasks in `slot` is runnable (for a job, one
/// of the current iteration). If something blocks the start, such as an earlier task that is still
/// stopping, the new task gets desired state READY. Returns false if the slot should stay empty.
pub(crate) fn create(
    tx: &mut Tx,
    service: &Service,
    key: &SlotKey,
    slot: &[Arc<Task>],
    factory: &TaskFactory,
) -> Result<bool, StoreError> {
    let is_occupant = |old: &Arc<Task>| task::is_runnable(old) && !is_stale_iteration(old, service);
    if slot.iter().any(is_occupant) {
        return Ok(true);
    }
    let last = task::last_in_slot(slot);
    let task = match target::of(&*tx, service, Occasion::Vacancy(slot))? {
        Target::Current => Some(factory.new_task(service, key.slot, &key.node_id)),
        other => last.and_then(|last| other.successor(service, last, factory)),
    };
    let Some(mut task) = task else {
        return Ok(false);
    };
    if !predecessors::awaited_given_slot(&*tx, service, &task, slot)?.is_empty()
        || stack::has_dependencies(service.spec())
        || is_attempt(&task)
    {
        task.desired_state = READY;
        TaskFacts::edit(&mut task, |facts| facts.own_delay = Some(Duration::ZERO));
    }
    // An update may add a dependency while the task waits for something else.
    let is_unused = |old: &Arc<Task>| TaskFacts::is_suspended(old) || TaskFacts::is_first(old);
    if task.desired_state == READY && last.is_none_or(is_unused) {
        TaskFacts::edit(&mut task, |facts| facts.is_first = true);
    }
    if let Some(last) = last {
        inherit_one_shot(&mut task, last);
    }
    rollout::begin_if_tasks_were_pending(tx, service, factory.now)?;
    tx.create(task).map(|_| true)
}

/// A task whose start should be tried now.
#[derive(Debug)]
pub(crate) struct DueStart {
    pub task_id: String,
    /// The task failed or lost its node during its start delay, and must be replaced.
    pub needs_repair: bool,
    /// The attempt has waited for [`StartCondition::Settled`].
    pub has_settled: bool,
}

/// The task ID, which identifies a failed attempt in the log.
impl AsRef<str> for DueStart {
    fn as_ref(&self) -> &str {
        &self.task_id
    }
}

/// The schedule of start attempts.
#[derive(Debug, Default)]
pub(crate) struct DelayedStarts {
    by_task: BTreeMap<String, ScheduledStart>,
    /// The due time and task ID of each start that waits for a time.
    by_time: BTreeSet<(Instant, String)>,
    /// Pairs of a *blocker* (the ID of a task, node or service, or the name of a dependency) and
    /// the ID of a task whose start waits for that object to change.
    by_blocker: BTreeSet<(String, String)>,
    /// IDs of the objects that have changed since [`DelayedStarts::take_due`], or `None` if no
    /// start attempts are in flight. An attempt that read an object before its change may report it
    /// as a blocker. The event has already passed, so without this set the start would never retry.
    changed_during_pass: Option<HashSet<String>>,
}

#[derive(Debug, Default)]
struct ScheduledStart {
    /// `None` if the start waits only for a change to one of the `blockers`.
    due: Option<Instant>,
    blockers: Vec<String>,
    is_settling: bool,
    needs_repair: bool,
}

impl ScheduledStart {
    fn is_timed(&self) -> bool {
        self.due.is_some() && self.blockers.is_empty()
    }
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
            StartCondition::Elapsed(delay) => scheduled.due = Some(now + delay.min(DELAY_MAX)),
            StartCondition::Settled => {
                scheduled.due = Some(now + lifecycle::SETTLING_TIME);
                scheduled.is_settling = true;
            }
            StartCondition::Changed(tasks) => {
                for task in tasks {
                    scheduled
                        .blockers
                        .extend([&task.id, &task.node_id, &task.service_id].map(String::clone));
                }
            }
            StartCondition::Watched { blockers, timeout } => {
                scheduled.blockers = blockers;
                scheduled.due = timeout.map(|timeout| now + timeout.min(DELAY_MAX));
            }
        }
        for blocker in &scheduled.blockers {
            self.by_blocker.insert((blocker.clone(), id.clone()));
        }
        self.by_time
            .extend(scheduled.due.map(|due| (due, id.clone())));
        self.by_task.insert(id, scheduled);
    }

    /// Returns true if a start attempt is scheduled for a fixed time.
    pub(crate) fn has_due_time(&self, task_id: &str) -> bool {
        let start = self.by_task.get(task_id);
        start.is_some_and(ScheduledStart::is_timed)
    }

    /// Postpones the replacement of a task until its start delay ends. Returns `false` and does
    /// nothing if the task is not in a start delay.
    pub(crate) fn defer_repair(&mut self, task_id: &str) -> bool {
        let start = self.by_task.get_mut(task_id);
        let timed = start.filter(|start| start.is_timed() && !start.is_settling);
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
            let start = self.remove(&task_id).unwrap_or_default();
            due_starts.push(DueStart {
                task_id,
                needs_repair: start.needs_repair,
                has_settled: start.is_settling,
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
}
