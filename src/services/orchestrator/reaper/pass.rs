//! One pass of the reaper.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tracing::debug;

use super::{Pass, PassResult, is_discarded, overfull_slots, remaining_retention, slot_limit};
use crate::api::types::{Node, Service, Task};
use crate::services::leader::reconcile::{read, update_items};
use crate::services::orchestrator::history::RestartHistory;
use crate::services::orchestrator::task::{self, ASSIGNED, REMOVE, SlotKey};
use crate::storage::{By, ReadTx, Store, StoreError, Tx};

/// Number of slots read per store view.
const SLOTS_PER_VIEW: usize = 64;

/// The assumed number of tasks on a node. It decides whether the slots of a global service are
/// cheaper to read through the service index or the node index.
const TASKS_PER_NODE_ESTIMATE: usize = 64;

/// Runs one pass. Each task is rechecked in the transaction that deletes it.
pub async fn run(store: Store, mut pass: Pass) -> Result<PassResult, StoreError> {
    let mut overlapping = BTreeSet::new();
    let mut over_limit = Vec::new();
    let mut slots = std::mem::take(&mut pass.slots);
    let mut deletable = std::mem::take(&mut pass.deletable);
    for by in std::mem::take(&mut pass.to_scan) {
        deletable = read(&store, move |view| {
            view.each::<Task>(by, |task| {
                if task.desired_state == REMOVE {
                    deletable.insert(task.id.clone());
                }
            })?;
            Ok(deletable)
        })
        .await?;
    }
    if pass.check_all_slots {
        let limit = pass.history_limit;
        slots.append(&mut read(&store, move |view| overfull_slots(view, limit)).await?);
    }
    let slots: Vec<SlotKey> = slots.into_iter().collect();
    let services = slots.chunk_by(|a, b| a.service_id == b.service_id);
    for slots in services.flat_map(|slots| slots.chunks(SLOTS_PER_VIEW)) {
        for (slot, plan) in store.view(|view| plan_slots(view, slots, pass.history_limit))? {
            over_limit.extend(plan.delete);
            if plan.unfinished > 1 {
                overlapping.insert(slot.clone());
            }
        }

        tokio::task::yield_now().await;
    }

    let mut retained = Vec::new();
    let mut batch = store.batch();
    let deletable: Vec<String> = deletable.into_iter().collect();
    let remaining = update_items(&mut batch, "delete a task", &deletable, |tx, id| {
        delete_or_retain(tx, id, &pass)
    });
    for (id, remaining) in deletable.iter().zip(remaining.await?) {
        if let Some(Some(remaining)) = remaining {
            retained.push((pass.now.instant + remaining, id.clone()));
        }
    }
    update_items(&mut batch, "delete a task", &over_limit, |tx, id| {
        if tx.get::<Task>(id)?.is_some_and(|task| is_finished(&task)) {
            debug!(task = id, "deleting a task");
            tx.delete::<Task>(id)?;
        }
        Ok(())
    })
    .await?;
    batch.commit().await?;
    Ok(PassResult {
        overlapping,
        retained,
    })
}

/// Deletes a task if `is_discarded` holds, or if it is marked for removal and has lost both service
/// and node. Returns the remaining retention if a failed task is kept for diagnosis instead.
fn delete_or_retain(tx: &mut Tx, id: &str, pass: &Pass) -> Result<Option<Duration>, StoreError> {
    let Some(task) = tx.get::<Task>(id)? else {
        return Ok(None);
    };
    let has_service = tx.get::<Service>(&task.service_id)?.is_some();
    if is_discarded(&task) {
        let remaining = remaining_retention(&task, pass.failed_task_retention, pass.now);
        if has_service && !remaining.is_zero() {
            return Ok(Some(remaining));
        }
    } else {
        let node = tx.get::<Node>(&task.node_id)?;
        let node_is_up = node.is_some_and(|node| !task::is_down(&node));
        if has_service || node_is_up || task.desired_state != REMOVE {
            return Ok(None);
        }
    }
    debug!(task = id, "deleting a task");
    tx.delete::<Task>(id)?;
    Ok(None)
}

/// The tasks to delete from one slot.
#[derive(Debug, Default, PartialEq, Eq)]
struct ReapPlan {
    delete: Vec<String>,
    /// Number of tasks that were skipped only because they have not finished.
    unfinished: usize,
}

/// Plans the deletions for slots of one service.
fn plan_slots<'a>(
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
    // Without stopped tasks there is nothing to delete. With a limit below 2, the slots are read
    // anyway: two running tasks can exceed the limit, and their slot must be checked again later.
    let is_stopped = |desired, observed| desired > task::COMPLETE || observed > task::RUNNING;
    if limit >= 2 && view.task_counts_of_service(&service.id).sum(is_stopped) == 0 {
        return Ok(Vec::new());
    }
    let mut plans = Vec::with_capacity(slots.len());
    for (slot, mut tasks) in slots.iter().zip(tasks_of_each_slot(view, &service, slots)?) {
        // Tasks of other job iterations are removed by the orchestrator.
        tasks.retain(|task| !task::is_stale_iteration(task, &service));
        // The slot of a removed node needs no history.
        let node_removed = task::is_global(&service) && view.get::<Node>(&slot.node_id)?.is_none();
        let limit = if node_removed { 0 } else { limit };
        let last = tasks.iter().max_by_key(|task| task::creation_key(task));
        let last = last.map(|task| task.id.clone());
        // Keep a job's completed tasks and its last attempt. Also keep a terminated task that must
        // not be restarted: without it, the slot would be filled again.
        let is_kept = |task: &Task| {
            let is_last = !node_removed && last.as_ref() == Some(&task.id);
            let occupies_slot = || {
                let may_restart = RestartHistory::default().should_restart(task, slot);
                task::is_terminal(task) && !may_restart
            };
            task::is_completed_job_task(task)
                || (is_last && (task.job_iteration.is_some() || occupies_slot()))
        };
        plans.push((slot, plan_slot(tasks, limit, is_kept)));
    }
    Ok(plans)
}

fn tasks_of_each_slot(
    view: &ReadTx,
    service: &Service,
    slots: &[SlotKey],
) -> Result<Vec<Vec<Arc<Task>>>, StoreError> {
    let service_tasks = view.task_counts_of_service(&service.id).total();
    if task::is_global(service) && service_tasks <= (slots.len() * TASKS_PER_NODE_ESTIMATE) as u64 {
        let mut by_node: HashMap<String, Vec<Arc<Task>>> = HashMap::new();
        for task in view.find::<Task>(By::ServiceId(service.id.clone()))? {
            by_node.entry(task.node_id.clone()).or_default().push(task);
        }
        let tasks = slots.iter().map(|slot| by_node.remove(&slot.node_id));
        return Ok(tasks.map(Option::unwrap_or_default).collect());
    }
    let tasks = slots.iter().cloned().map(|mut slot| {
        // The keys were built without the service, so even a replica's key may name a node.
        if !task::is_global(service) {
            slot.node_id.clear();
        }
        slot.tasks(|by| view.find(by))
    });
    tasks.collect()
}

/// Picks finished tasks to delete, oldest first, until `limit` remain. `is_kept` exempts a task.
fn plan_slot(mut tasks: Vec<Arc<Task>>, limit: usize, is_kept: impl Fn(&Task) -> bool) -> ReapPlan {
    let mut plan = ReapPlan::default();
    let mut remaining = tasks.len();
    tasks.sort_by_key(|task| task::status_time_key(task));
    for task in tasks {
        if remaining <= limit {
            break;
        }
        if is_kept(&task) {
            continue;
        }
        if is_finished(&task) {
            plan.delete.push(task.id.clone());
            remaining -= 1;
        } else {
            plan.unfinished += 1;
        }
    }
    plan
}

/// Returns true if the task has terminated or will never run.
fn is_finished(task: &Task) -> bool {
    let never_runs = task::observed_state(task) < ASSIGNED && !task::is_runnable(task);
    task::is_terminal(task) || never_runs
}
