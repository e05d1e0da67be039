//! Slot occupancy and scale-down order for replicated services.
//!
//! A slot is a replica number. It holds that replica's current task and the stopped ones that
//! preceded it. A task is runnable until it is told to stop.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use super::failures::has_succeeded;
use super::history::RestartHistory;
use super::lifecycle::{self, SlotKey};
use crate::api::task::{self, ORPHANED, RUNNING, SHUTDOWN};
use crate::api::types::{Node, Service, Task, TaskState};
use crate::services::model::facts::TaskFacts;
use crate::services::model::volumes::stored::SlotData;
use crate::services::model::workload::Phase;
use crate::storage::{Source, StoreError};

/// The tasks of a service by slot number.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    /// The replica numbers in use, each with its live tasks or else its last task.
    pub occupied: BTreeMap<u64, Vec<Arc<Task>>>,
    /// The replica numbers that are free for reuse, with their old tasks.
    pub unused: BTreeMap<u64, Vec<Arc<Task>>>,
}

/// Groups a service's tasks by replica number. `keeps_slot` decides whether a replica whose last
/// task has stopped still counts towards the service's scale.
pub(crate) fn group(tasks: Vec<Arc<Task>>, mut keeps_slot: impl FnMut(&Task) -> bool) -> Slots {
    let mut slots = Slots::default();
    for (slot, tasks) in lifecycle::group_by(tasks, |task| task.slot) {
        let occupants = occupants(&tasks, &mut keeps_slot);
        if occupants.is_empty() {
            slots.unused.insert(slot, tasks);
        } else {
            slots.occupied.insert(slot, occupants);
        }
    }
    slots
}

/// Returns those of a slot's `tasks` that occupy it: the runnable ones or, if there are none, the
/// newest task if `keeps_slot` returns true for it. The result is empty for a free slot.
pub(crate) fn occupants(
    tasks: &[Arc<Task>],
    keeps_slot: impl FnOnce(&Task) -> bool,
) -> Vec<Arc<Task>> {
    let mut occupants = tasks.to_vec();
    occupants.retain(|task| task::is_runnable(task));
    if occupants.is_empty() {
        // `last_in_slot` skips tasks that are marked for removal. If such a task counted as a
        // replica, the service would be one short once the task is deleted.
        let last = task::last_in_slot(tasks).filter(|last| keeps_slot(last));
        occupants.extend(last.cloned());
    }
    occupants
}

/// Returns true if `last`, the newest task of a slot in which all were told to stop, keeps the slot
/// from being refilled. It does if the restart policy forbids a replacement, except during a
/// rollback, which refills such slots unless their task has succeeded.
pub(crate) fn keeps_slot(last: &Task, service: &Service, history: &RestartHistory) -> bool {
    let is_refilled = Phase::of(service) == Phase::RollingBack && !has_succeeded(last);
    !is_refilled && !history.should_refill(last, &SlotKey::of(last, service))
}

/// Returns true if a slot has had no new task since its service was stopped.
pub(crate) fn is_suspended_slot(tasks: &[Arc<Task>]) -> bool {
    task::last_in_slot(tasks).is_some_and(|last| TaskFacts::is_suspended(last))
}

/// Returns the slot numbers with those most worth keeping first, so that scaling down removes from
/// the end. The order takes one slot from each node in turn, so the nodes with the most slots lose
/// the most. Within a node, slots with a running task come first. Slots without a started container
/// follow all others, because after a deploy with a mistyped image theirs may never start. Slots
/// without a node come last of all.
pub(crate) fn by_keep_priority(occupied: &BTreeMap<u64, Vec<Arc<Task>>>) -> Vec<u64> {
    let is_running = |task: &Arc<Task>| task::observed_state(task) == RUNNING;
    let (running, not_running): (Vec<_>, Vec<_>) = occupied
        .iter()
        .partition(|(_, tasks)| tasks.iter().any(is_running));

    // A slot's rank is its position among the slots of its node.
    let mut slots_per_node: HashMap<&str, u64> = HashMap::new();
    let mut ranked = Vec::new();
    for (slot, tasks) in running.into_iter().chain(not_running) {
        let started = tasks.iter().filter(|task| {
            matches!(
                task.status().state(),
                TaskState::Starting | TaskState::Running
            )
        });
        let rank = match started.min_by_key(|task| task::creation_key(task)) {
            Some(oldest) => {
                let count = slots_per_node.entry(&oldest.node_id).or_default();
                *count += 1;
                *count
            }
            None if tasks.iter().any(|task| !task.node_id.is_empty()) => u64::MAX - 1,
            None => u64::MAX,
        };
        ranked.push((rank, *slot));
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, slot)| slot).collect()
}

/// Reorders replicas so that a scale-down keeps those with local data, lowest number first. Scaling
/// up adds replicas in the same order, so the most recently used data returns.
pub(crate) fn homes_first(mut slots: Vec<u64>, data: &BTreeMap<u64, SlotData>) -> Vec<u64> {
    slots.sort_by_key(|slot| match data.get(slot) {
        Some(SlotData::Home | SlotData::RetiredHome) => *slot,
        Some(SlotData::Hint) | None => u64::MAX,
    });
    slots
}

/// Returns `count` free slots in ascending order. It chooses those that ran when the service was
/// stopped, then those with data, and then empty ones.
pub(crate) fn to_fill(slots: &Slots, data: &BTreeMap<u64, SlotData>, count: usize) -> Vec<u64> {
    let suspended: BTreeSet<u64> = slots
        .unused
        .iter()
        .filter(|(_, tasks)| is_suspended_slot(tasks))
        .map(|(slot, _)| *slot)
        .collect();
    let mut known = suspended.clone();
    known.extend(
        data.keys()
            .copied()
            .filter(|slot| !slots.occupied.contains_key(slot)),
    );

    let mut preferred: Vec<u64> = known.iter().copied().collect();
    preferred.sort_by_key(|slot| {
        (
            !suspended.contains(slot),
            !data.contains_key(slot),
            data.get(slot),
        )
    });

    let empty = free_slots(&slots.occupied).filter(|slot| !known.contains(slot));
    let mut slots: Vec<u64> = preferred.into_iter().chain(empty).take(count).collect();
    slots.sort_unstable();
    slots
}

/// Returns the unoccupied slot numbers, ascending from 1.
pub(crate) fn free_slots(occupied: &BTreeMap<u64, Vec<Arc<Task>>>) -> impl Iterator<Item = u64> {
    (1u64..).filter(|slot| !occupied.contains_key(slot))
}

/// The reason why a slot's previous task no longer runs.
#[derive(Debug, PartialEq)]
pub(crate) enum Vacancy {
    /// The previous task was told to stop by an update or a user, and may still be stopping.
    Stopped,
    /// The previous task exited or failed.
    Terminated(Arc<Task>),
    /// The previous task is orphaned, or its node is down, drained or removed.
    Lost,
    /// No previous task is stored: there was none, or the history limit is too low to keep it.
    Unknown,
}

/// Classifies a slot by its newest task that was assigned to a node and has been told to stop.
pub(crate) fn vacancy_reason(source: &impl Source, key: &SlotKey) -> Result<Vacancy, StoreError> {
    let tasks = key.tasks(source)?;
    let placed = tasks
        .into_iter()
        .filter(|task| !task::is_runnable(task) && task::is_placed(task));
    let Some(last) = placed.max_by_key(|task| task::creation_key(task)) else {
        return Ok(Vacancy::Unknown);
    };

    let state = task::observed_state(&last);
    if state == ORPHANED
        || task::is_down_drained_or_removed(source.get::<Node>(&last.node_id)?.as_deref())
    {
        return Ok(Vacancy::Lost);
    }
    Ok(if state <= RUNNING || state == SHUTDOWN {
        Vacancy::Stopped
    } else {
        Vacancy::Terminated(last)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::task::{COMPLETE, FAILED, NEW, REMOVE, SHUTDOWN};
    use crate::api::types::update_status::UpdateState;
    use crate::api::types::{RestartPolicy, Service, TaskStatus};
    use crate::services::model::tasks::history::RestartHistory;

    const STARTING: i32 = crate::api::types::TaskState::Starting as i32;

    fn task(id: &str, slot: u64, node_id: &str, observed: i32, desired: i32) -> Arc<Task> {
        Arc::new(Task {
            id: id.to_owned(),
            slot,
            node_id: node_id.to_owned(),
            desired_state: desired,
            status: Some(TaskStatus {
                state: observed,
                ..TaskStatus::default()
            }),
            ..Task::default()
        })
    }

    fn ids(slots: &BTreeMap<u64, Vec<Arc<Task>>>) -> Vec<(u64, Vec<&str>)> {
        let slots = slots.iter();
        slots
            .map(|(slot, tasks)| (*slot, tasks.iter().map(|task| task.id.as_str()).collect()))
            .collect()
    }

    #[test]
    fn live_tasks_hold_their_slot_and_history_does_not() {
        let tasks = || {
            vec![
                task("a1", 1, "n", FAILED, SHUTDOWN),
                task("a2", 1, "n", NEW, RUNNING),
                task("b1", 2, "n", FAILED, SHUTDOWN),
                task("c1", 3, "n", RUNNING, REMOVE),
            ]
        };
        let slots = group(tasks(), |_| false);
        assert_eq!(ids(&slots.occupied), [(1, vec!["a2"])]);
        assert_eq!(ids(&slots.unused), [(2, vec!["b1"]), (3, vec!["c1"])]);
        // A stopped task can keep its slot, unless it is being removed.
        let slots = group(tasks(), |_| true);
        assert_eq!(ids(&slots.occupied), [(1, vec!["a2"]), (2, vec!["b1"])]);
        assert_eq!(ids(&slots.unused), [(3, vec!["c1"])]);
        // `RestartPolicy::default()` never restarts, so a stopped task normally keeps its slot.
        // While the service is rolled back, the task frees it.
        let mut service = Service::default();
        let status = service.update_status.get_or_insert_default();
        status.set_state(UpdateState::RollbackStarted);
        let history = RestartHistory::default();
        let slots = group(tasks(), |last| {
            let mut last = last.clone();
            last.spec.get_or_insert_default().restart = Some(RestartPolicy::default());
            assert!(keeps_slot(&last, &Service::default(), &history));
            keeps_slot(&last, &service, &history)
        });
        assert_eq!(ids(&slots.occupied), [(1, vec!["a2"])]);
    }

    #[test]
    fn scale_down_starts_with_the_fullest_nodes() {
        let all = [
            task("task1", 1, "node1", STARTING, RUNNING),
            task("task2", 2, "node2", RUNNING, RUNNING),
            task("task3", 3, "node2", RUNNING, RUNNING),
            task("task4", 4, "node3", RUNNING, RUNNING),
            task("task5", 5, "node3", RUNNING, RUNNING),
            task("task6", 6, "node3", RUNNING, RUNNING),
            task("task7", 7, "", NEW, RUNNING),
        ];
        let keep = |tasks: &[Arc<Task>], count: usize| -> Vec<u64> {
            let slots = group(tasks.to_vec(), |_| false);
            let mut kept: Vec<u64> = by_keep_priority(&slots.occupied)
                .into_iter()
                .take(count)
                .collect();
            kept.sort_unstable();
            kept
        };
        // The slot without a node goes first, then those of `node3`, which has the most.
        assert_eq!(keep(&all, 6), [1, 2, 3, 4, 5, 6]);
        assert_eq!(keep(&all[..6], 4), [1, 2, 3, 4]);
        // Among slots that are the first on their node, the one that is not running goes first.
        assert_eq!(keep(&all[..4], 2), [2, 4]);
    }

    #[test]
    fn keep_priority_prefers_running_slots_and_alternates_between_nodes() {
        let tasks = vec![
            task("a", 1, "n1", NEW, RUNNING),
            task("b", 2, "n1", RUNNING, RUNNING),
            task("c", 3, "n2", COMPLETE, RUNNING),
            task("d1", 4, "n2", RUNNING, RUNNING),
            task("d2", 4, "n3", RUNNING, RUNNING),
        ];
        let slots = group(tasks, |_| false);
        // The best slot of each node (2, 4), then those without a started container.
        assert_eq!(by_keep_priority(&slots.occupied), [2, 4, 1, 3]);
    }

    #[test]
    fn slot_without_a_node_is_removed_before_one_that_is_starting() {
        let tasks = vec![
            task("a", 1, "", task::ASSIGNED, task::ASSIGNED),
            task("b", 2, "n1", task::ASSIGNED, task::ASSIGNED),
        ];
        assert_eq!(by_keep_priority(&group(tasks, |_| false).occupied), [2, 1]);
    }

    #[test]
    fn free_slots_start_with_the_gaps() {
        let tasks = vec![
            task("a", 1, "", NEW, RUNNING),
            task("c", 3, "", NEW, RUNNING),
        ];
        let slots = group(tasks, |_| false);
        let free: Vec<u64> = free_slots(&slots.occupied).take(3).collect();
        assert_eq!(free, [2, 4, 5]);
    }
}
