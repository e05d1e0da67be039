//! Slot occupancy and scale-down order for replicated services.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::task::{self, REMOVE, RUNNING};
use crate::api::types::Task;

/// The tasks of a service by slot number.
#[derive(Debug, Default)]
pub struct Slots {
    /// Slots that count as a replica, with their [`occupants`].
    pub occupied: BTreeMap<u64, Vec<Arc<Task>>>,
    /// Slots that do not count as a replica, with their old tasks.
    pub unused: BTreeMap<u64, Vec<Arc<Task>>>,
}

/// Groups tasks by slot. A stopped task keeps its slot occupied if `may_restart` returns false for
/// it. `refill`, which a rollback sets, frees such slots too.
pub fn group(
    tasks: Vec<Arc<Task>>,
    refill: bool,
    mut may_restart: impl FnMut(&Task) -> bool,
) -> Slots {
    let mut by_slot: BTreeMap<u64, Vec<Arc<Task>>> = BTreeMap::new();
    for task in tasks {
        by_slot.entry(task.slot).or_default().push(task);
    }
    let mut slots = Slots::default();
    for (slot, tasks) in by_slot {
        match occupants(tasks, |last| !refill && !may_restart(last)) {
            Ok(tasks) => slots.occupied.insert(slot, tasks),
            Err(history) => slots.unused.insert(slot, history),
        };
    }
    slots
}

/// Returns the tasks that occupy a slot: the runnable ones, or else the last one if `keeps_slot`
/// returns true for it. For a free slot, returns its history as `Err`.
pub fn occupants(
    tasks: Vec<Arc<Task>>,
    keeps_slot: impl FnOnce(&Task) -> bool,
) -> Result<Vec<Arc<Task>>, Vec<Arc<Task>>> {
    let (live, history): (Vec<_>, Vec<_>) =
        tasks.into_iter().partition(|task| task::is_runnable(task));
    if !live.is_empty() {
        return Ok(live);
    }
    // A task marked for removal does not count: its deletion would leave a replica missing.
    let last = history
        .iter()
        .filter(|task| task.desired_state < REMOVE)
        .max_by_key(|task| task::slot_order_key(task));
    match last.cloned() {
        Some(last) if keeps_slot(&last) => Ok(vec![last]),
        _ => Err(history),
    }
}

/// Sorts slots so that scaling down removes from the end. The order takes a slot from each node in
/// turn, running slots first, so the fullest nodes lose the most. Slots without a node or with
/// several tasks come last.
pub fn by_keep_priority(occupied: &BTreeMap<u64, Vec<Arc<Task>>>) -> Vec<u64> {
    let mut order: Vec<(u64, &[Arc<Task>])> = occupied
        .iter()
        .map(|(slot, tasks)| (*slot, tasks.as_slice()))
        .collect();
    // Stable, so ties stay in ascending order of slots; `false` sorts first.
    order.sort_by_key(|(_, tasks)| {
        !tasks
            .iter()
            .any(|task| task::observed_state(task) == RUNNING)
    });

    let mut seen_on_node: HashMap<&str, u64> = HashMap::new();
    let mut ranked: Vec<(u64, u64)> = Vec::with_capacity(order.len());
    for (slot, tasks) in order {
        let rank = match tasks {
            [only] if !only.node_id.is_empty() => {
                let seen = seen_on_node.entry(&only.node_id).or_default();
                *seen += 1;
                *seen
            }
            _ => u64::MAX,
        };
        ranked.push((rank, slot));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, slot)| slot).collect()
}

/// Returns the unoccupied slot numbers, ascending from 1.
pub fn free_slots(occupied: &BTreeMap<u64, Vec<Arc<Task>>>) -> impl Iterator<Item = u64> {
    (1u64..).filter(|slot| !occupied.contains_key(slot))
}

/// Label that [`super::rebalance`] sets on a new task. Its value is the ID of the task being moved.
pub(super) const MOVED_TASK_LABEL: &str = "swarmmanager.moved-task";

/// Returns the ID of the task that this one replaces in a rebalance move.
pub(crate) fn moved_task_id(task: &Task) -> Option<&String> {
    task.annotations.as_ref()?.labels.get(MOVED_TASK_LABEL)
}

/// Drops the new task of an unfinished rebalance move from a slot's tasks.
pub fn without_move_target(tasks: Vec<Arc<Task>>) -> Vec<Arc<Task>> {
    let is_move_target = |new: &Arc<Task>| {
        let old = moved_task_id(new);
        old.is_some_and(|old| tasks.iter().any(|task| task.id == *old))
    };
    match tasks.iter().position(is_move_target) {
        Some(at) if tasks.len() == 2 => vec![Arc::clone(&tasks[1 - at])],
        _ => tasks,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::TaskStatus;
    use crate::services::orchestrator::task::{COMPLETE, FAILED, NEW, SHUTDOWN};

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
        let slots = group(tasks(), false, |_| true);
        assert_eq!(ids(&slots.occupied), [(1, vec!["a2"])]);
        assert_eq!(ids(&slots.unused), [(2, vec!["b1"]), (3, vec!["c1"])]);
        // A task that may not restart occupies its slot, unless it is being removed or `refill` is
        // set.
        let slots = group(tasks(), false, |_| false);
        assert_eq!(ids(&slots.occupied), [(1, vec!["a2"]), (2, vec!["b1"])]);
        assert_eq!(ids(&slots.unused), [(3, vec!["c1"])]);
        let slots = group(tasks(), true, |_| false);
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
            let slots = group(tasks.to_vec(), false, |_| true);
            let mut kept: Vec<u64> = by_keep_priority(&slots.occupied)
                .into_iter()
                .take(count)
                .collect();
            kept.sort_unstable();
            kept
        };
        assert_eq!(keep(&all, 6), [1, 2, 3, 4, 5, 6]);
        assert_eq!(keep(&all[..6], 4), [1, 2, 3, 4]);
        assert_eq!(keep(&all[..4], 2), [2, 4]);
    }

    #[test]
    fn the_order_is_stable_and_running_comes_first() {
        let tasks = vec![
            task("a", 1, "n1", NEW, RUNNING),
            task("b", 2, "n1", RUNNING, RUNNING),
            task("c", 3, "n2", COMPLETE, RUNNING),
            task("d1", 4, "n2", RUNNING, RUNNING),
            task("d2", 4, "n3", RUNNING, RUNNING),
        ];
        let slots = group(tasks, false, |_| true);
        // The best slot of each node (2, 3), the second of `n1` (1), then the slot with two tasks.
        assert_eq!(by_keep_priority(&slots.occupied), [2, 3, 1, 4]);
    }

    #[test]
    fn free_slots_start_with_the_gaps() {
        let tasks = vec![
            task("a", 1, "", NEW, RUNNING),
            task("c", 3, "", NEW, RUNNING),
        ];
        let slots = group(tasks, false, |_| true);
        let free: Vec<u64> = free_slots(&slots.occupied).take(3).collect();
        assert_eq!(free, [2, 4, 5]);
    }
}
