//! One pass of the reaper: which tasks of a slot go, and their deletion.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

use super::{Left, Pass, Passed, is_discarded, overfull_slots, slot_limit, time_left};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{items, read};
use crate::services::orchestrator::history::RestartHistory;
use crate::services::orchestrator::task::{self, ASSIGNED, REMOVE, SlotKey};
use crate::storage::{By, ReadTx, Store, StoreError, Tx};

/// Slots of one service that are read from one view, before others get a turn.
const SLOTS_PER_VIEW: usize = 64;

/// Tasks per slot that are worth reading to learn of the slots of a global service at once. Reading them one by
/// one means to read all that is on each node.
const TASKS_PER_SLOT_MAX: usize = 64;

/// Deletes what is to be deleted. Each task is looked at again in the transaction that deletes it.
pub async fn run(store: Store, mut pass: Pass) -> Result<Passed, StoreError> {
    let mut crowded = BTreeSet::new();
    let mut history = Vec::new();
    let mut slots = std::mem::take(&mut pass.slots);
    let mut cleanup = std::mem::take(&mut pass.cleanup);
    for left in std::mem::take(&mut pass.left) {
        let by = match left {
            Left::OnNode(id) => By::NodeId(id),
            Left::ByService(id) => By::ServiceId(id),
        };
        let tasks = read(&store, move |view| view.task_digests(by)).await?;
        let removed = tasks
            .into_iter()
            .filter(|(_, task)| task.desired_state == REMOVE);
        cleanup.extend(removed.map(|(id, _)| id.to_string()));
    }
    if pass.search {
        let limit = pass.history_limit;
        slots.append(&mut read(&store, move |view| overfull_slots(view, limit)).await?);
    }
    let slots: Vec<SlotKey> = slots.into_iter().collect();
    let services = slots.chunk_by(|a, b| a.service_id == b.service_id);
    for slots in services.flat_map(|slots| slots.chunks(SLOTS_PER_VIEW)) {
        store.view(|view| -> Result<(), StoreError> {
            for (slot, verdict) in examine(view, slots, pass.history_limit)? {
                history.extend(verdict.delete);
                if verdict.running > 1 {
                    crowded.insert(slot.clone());
                }
            }
            Ok(())
        })?;
        tokio::task::yield_now().await;
    }

    let mut kept = Vec::new();
    let mut batch = store.batch();
    let cleanup: Vec<String> = cleanup.into_iter().collect();
    let left = items(&mut batch, "delete a task", &cleanup, |tx, id| {
        clean_up(tx, id, &pass)
    });
    for (id, left) in cleanup.iter().zip(left.await?) {
        if let Some(Some(left)) = left {
            kept.push((pass.now.instant + left, id.clone()));
        }
    }
    items(&mut batch, "delete a task", &history, |tx, id| {
        if tx.get::<Task>(id)?.is_some_and(|task| is_finished(&task)) {
            debug!(task = id, "deleting a task");
            tx.delete::<Task>(id)?;
        }
        Ok(())
    })
    .await?;
    batch.commit().await?;
    Ok(Passed { crowded, kept })
}

/// Deletes a task that is to be removed, unless an agent has it in its hands or somebody may still want to look at
/// it: then it says for how long.
fn clean_up(tx: &mut Tx, id: &str, pass: &Pass) -> Result<Option<Duration>, StoreError> {
    let Some(task) = tx.get::<Task>(id)? else {
        return Ok(None);
    };
    let has_service = tx.get::<Service>(&task.service_id)?.is_some();
    if is_discarded(&task) {
        let left = time_left(&task, pass.removed_kept, pass.now);
        if has_service && !left.is_zero() {
            return Ok(Some(left));
        }
    } else {
        let node = tx.get::<Node>(&task.node_id)?;
        let is_held = node.is_some_and(|node| !task::is_down(&node));
        if has_service || is_held || task.desired_state != REMOVE {
            return Ok(None);
        }
    }
    debug!(task = id, "deleting a task");
    tx.delete::<Task>(id)?;
    Ok(None)
}

/// What is to become of a slot's history.
#[derive(Debug, Default, PartialEq, Eq)]
struct ReapPlan {
    delete: Vec<String>,
    /// Tasks met on the way that have to stay for now.
    running: usize,
}

/// Judges slots of one service.
fn examine<'a>(
    view: &ReadTx,
    slots: &'a [SlotKey],
    history_limit: i64,
) -> Result<Vec<(&'a SlotKey, ReapPlan)>, StoreError> {
    let service = match slots.first() {
        Some(slot) => view.get::<Service>(&slot.service_id)?,
        None => None,
    };
    let Some(service) = service else {
        return Ok(Vec::new());
    };
    let Some(limit) = slot_limit(&service, history_limit) else {
        return Ok(Vec::new());
    };
    let mut verdicts = Vec::with_capacity(slots.len());
    for (slot, mut tasks) in slots.iter().zip(tasks_of(view, &service, slots)?) {
        // What other iterations of a job have left goes as a whole.
        tasks.retain(|task| !task::is_outlived(task, &service));
        // Nothing will ever follow a task of a node that is gone.
        let is_over = task::is_by_node(&service) && view.get::<Node>(&slot.node_id)?.is_none();
        let limit = if is_over { 0 } else { limit };
        let last = tasks.iter().max_by_key(|task| task::creation(task));
        let last = last.map(|task| task.id.clone());
        // Completed tasks of a job are its result, and the last one tells why there is no other. A task that has
        // ended and must not be restarted holds its slot: without it, it would be run once more.
        let is_kept = |task: &Task| {
            let is_last = !is_over && last.as_ref() == Some(&task.id);
            let holds = || {
                let may_restart = RestartHistory::default().should_restart(task, slot, false);
                task::is_terminal(task) && !may_restart
            };
            task::is_done(task) || (is_last && (task.job_iteration.is_some() || holds()))
        };
        verdicts.push((slot, judge(tasks, limit, is_kept)));
    }
    Ok(verdicts)
}

/// The tasks in each of these slots of one service.
fn tasks_of(
    view: &ReadTx,
    service: &Service,
    slots: &[SlotKey],
) -> Result<Vec<Vec<Arc<Task>>>, StoreError> {
    let mut found = Vec::with_capacity(slots.len());
    if !task::is_by_node(service) {
        for slot in slots {
            found.push(view.find::<Task>(By::Slot {
                service_id: slot.service_id.clone(),
                slot: slot.slot,
            })?);
        }
        return Ok(found);
    }
    let of_service = view.tasks_of_service(&service.id).total();
    let mut by_node: HashMap<String, Vec<Arc<Task>>> = HashMap::new();
    let together = of_service <= (slots.len() * TASKS_PER_SLOT_MAX) as u64;
    if together {
        for task in view.find::<Task>(By::ServiceId(service.id.clone()))? {
            by_node.entry(task.node_id.clone()).or_default().push(task);
        }
    }
    for slot in slots {
        let mut tasks = if together {
            by_node.remove(&slot.node_id).unwrap_or_default()
        } else {
            view.find::<Task>(By::NodeId(slot.node_id.clone()))?
        };
        tasks.retain(|task| task.service_id == service.id);
        found.push(tasks);
    }
    Ok(found)
}

/// Picks the oldest finished tasks until no more than `limit` are left. What `is_kept` stays in any case.
fn judge(mut tasks: Vec<Arc<Task>>, limit: usize, is_kept: impl Fn(&Task) -> bool) -> ReapPlan {
    let mut verdict = ReapPlan::default();
    let mut left = tasks.len();
    tasks.sort_by_key(|task| task::age(task));
    for task in tasks {
        if left <= limit {
            break;
        }
        if is_kept(&task) {
            continue;
        }
        if is_finished(&task) {
            verdict.delete.push(task.id.clone());
            left -= 1;
        } else {
            verdict.running += 1;
        }
    }
    verdict
}

/// Whether a task has ended or will never run.
fn is_finished(task: &Task) -> bool {
    let never_runs = task::observed(task) < ASSIGNED && !task::is_runnable(task);
    task::is_terminal(task) || never_runs
}
