//! The task reaper, which deletes tasks that are no longer needed.
//!
//! It deletes tasks that are marked for removal (desired state REMOVE) once they have stopped. It
//! also deletes the oldest tasks of each slot (replica) that has more tasks than the cluster's
//! history limit. Deletions are collected and then made together in one pass.
//!
//! Tasks of a removed service are deleted even on down nodes, because an agent that reconnects
//! stops the tasks that are no longer assigned to it. The agent does not report those stops, so a
//! task that [writes to a mount](writes_to_mount) is kept: a later task may have to wait for
//! it. When scaling down removes a slot, its failed tasks are retained for a while for diagnosis.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use crate::api::labels::{self, FAILED_TASK_RETENTION_LABEL};
use crate::api::release;
use crate::api::task::{self, ORPHANED, REMOVE, SHUTDOWN};
use crate::api::types::{Cluster, Node, Service, Task, TaskState};
use crate::services::leader::reconcile::{Now, Reconciler, read, update_items};
use crate::services::leader::scan::{TaskLoader, load_alone};
use crate::services::model::cluster::default_cluster;
use crate::services::model::facts::TaskFacts;
use crate::services::model::rollout::stored::delete_task;
use crate::services::model::tasks::history::{RestartHistory, generation, is_own_failure};
use crate::services::model::tasks::lifecycle::{self, SlotKey};
use crate::services::model::volumes::class::writes_to_mount;
use crate::services::model::workload::{Goal, Workload, is_stale_iteration};
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, Store, StoreError, Table, Tx,
};

/// Time for which changes are collected before a pass.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);

/// Queue length above which a pass starts immediately.
const BATCH_ENTRIES_MAX: usize = 1000;

/// Maximum number of stopped tasks kept per slot so that a new leader can count the restarts
/// towards `max_attempts`.
pub(crate) const RETAINED_ATTEMPTS_MAX: u64 = 1_000;

/// Number of slots read per store view.
const SLOTS_PER_VIEW: usize = 64;

/// The assumed number of tasks on a node. It decides whether the slots of a global service are
/// cheaper to read through the service index or the node index.
const TASKS_PER_NODE_ESTIMATE: usize = 64;

/// The reaper's state between passes, bounded by the number of stored tasks.
#[derive(Debug, Default)]
pub(crate) struct Reaper {
    /// Number of tasks kept per slot, including the live one. A negative limit keeps all tasks.
    history_limit: i64,
    queued: QueuedWork,
    /// Slots that the last pass could not trim to the limit because several of their tasks were
    /// unfinished. The next pass checks them again, but they do not trigger one.
    overlapping_slots: BTreeSet<SlotKey>,
    failed_task_retention: Duration,
    /// The failed tasks that are kept for diagnosis, as (end of retention, task ID).
    retained: BTreeSet<(Instant, String)>,
    /// Whether a service was removed while a pass was running. The tasks that the pass decided to
    /// retain must then be checked again, because they may have belonged to that service.
    service_removed_during_pass: bool,
    down_nodes: BTreeSet<String>,
    /// The time of the next pass, or `None` if nothing is queued.
    due: Option<Instant>,
}

/// The work that has been collected for the next pass.
#[derive(Debug, Default)]
struct QueuedWork {
    /// Slots in which a task was created or orphaned, which may exceed the history limit.
    slots: BTreeSet<SlotKey>,
    /// Whether to check all slots, because the history limit was lowered.
    check_all_slots: bool,
    /// IDs of the tasks to consider for deletion regardless of the history limit.
    task_ids: BTreeSet<String>,
    /// Queries for the tasks of down nodes and removed services. Matching tasks that are marked for
    /// removal are considered for deletion.
    task_queries: Vec<By>,
}

/// The queued work and the retention settings for one round of task garbage collection.
pub struct Pass {
    work: QueuedWork,
    history_limit: i64,
    failed_task_retention: Duration,
    now: Now,
}

/// The work that a round of task garbage collection leaves for later: replicas with several
/// unfinished tasks, and failed tasks that are still retained.
pub struct PassResult {
    overlapping_slots: BTreeSet<SlotKey>,
    retained: Vec<(Instant, String)>,
}

impl TaskLoader for Reaper {
    type Partial = StoppedTasks;

    fn loads_tasks_in(desired: i32, observed: i32) -> bool {
        desired == SHUTDOWN || desired == REMOVE || observed == ORPHANED
    }

    fn begin_load(&mut self, view: &ReadTx, _now: Now) -> Result<StoppedTasks, StoreError> {
        *self = Reaper::default();
        let cluster = default_cluster(view)?.unwrap_or_default();
        self.history_limit = history_limit(&cluster);
        self.failed_task_retention = failed_task_retention(&cluster);

        view.each::<Node>(By::All, |node| self.observe_node(node))?;
        self.queued.task_queries.clear(); // The scan covers the tasks on down nodes.

        // Also examine the tasks without a service, such as network attachments.
        view.each::<Task>(By::ServiceId(String::new()), |task| {
            self.queue_for_task(task)
        })?;
        StoppedTasks::new(view)
    }

    fn load_task(&mut self, stopped: &mut StoppedTasks, task: &Arc<Task>, _now: Now) {
        if task.desired_state == REMOVE || task::observed_state(task) == ORPHANED {
            self.queue_for_task(task);
        }
        if task.desired_state == SHUTDOWN {
            stopped.add(task);
        }
    }

    fn finish_load(
        &mut self,
        stopped: StoppedTasks,
        _view: &ReadTx,
        now: Now,
    ) -> Result<(), StoreError> {
        let mut overfull = stopped.into_overfull_slots(self.history_limit);
        self.queued.slots.append(&mut overfull);
        if !self.queued.slots.is_empty() || !self.queued.task_ids.is_empty() {
            self.due = Some(now.instant);
        }
        Ok(())
    }
}

impl Reconciler for Reaper {
    type Work = Pass;
    type Outcome = PassResult;
    const NAME: &'static str = "task-reaper";

    fn interests(&self) -> Vec<Interest> {
        [Table::Task, Table::Cluster, Table::Node, Table::Service]
            .map(Interest::Table)
            .to_vec()
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        load_alone(self, view, now)
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            match (&change.object, change.action) {
                (AnyObject::Task(task), Action::Create) => {
                    self.queued.slots.insert(slot_key(task));
                    self.queue_for_task(task);
                }
                (AnyObject::Task(task), Action::Update) => self.queue_for_task(task),
                (AnyObject::Cluster(cluster), Action::Create | Action::Update) => {
                    self.set_history_limit(history_limit(cluster));
                    self.failed_task_retention = failed_task_retention(cluster);
                }
                (AnyObject::Node(node), Action::Create | Action::Update) => self.observe_node(node),
                (AnyObject::Node(node), Action::Remove) => {
                    self.down_nodes.remove(&node.id);
                }
                (AnyObject::Service(service), Action::Remove) => {
                    self.observe_service_removal(&service.id)
                }
                _ => {}
            }
        }

        self.schedule(now);
    }

    fn next_due(&self) -> Option<Instant> {
        let retained = self.retained.first().map(|(until, _)| *until);
        self.due.into_iter().chain(retained).min()
    }

    fn plan(&mut self, now: Now) -> Option<Pass> {
        if self.next_due()? > now.instant {
            return None;
        }
        self.due = None;
        self.service_removed_during_pass = false;

        // Queue the failed tasks whose retention has expired.
        while let Some((until, task_id)) = self.retained.first()
            && *until <= now.instant
        {
            self.queued.task_ids.insert(task_id.clone());
            self.retained.pop_first();
        }

        self.queued.slots.append(&mut self.overlapping_slots);
        Some(Pass {
            work: std::mem::take(&mut self.queued),
            history_limit: self.history_limit,
            failed_task_retention: self.failed_task_retention,
            now,
        })
    }

    /// Runs one pass. Each task is rechecked in the transaction that deletes it.
    async fn perform(store: Store, mut pass: Pass) -> Result<PassResult, StoreError> {
        let QueuedWork {
            mut slots,
            check_all_slots,
            mut task_ids,
            task_queries,
        } = std::mem::take(&mut pass.work);
        for by in task_queries {
            task_ids.extend(read(&store, move |view| ids_marked_for_removal(view, by)).await?);
        }

        if check_all_slots {
            let limit = pass.history_limit;
            slots.append(&mut read(&store, move |view| overfull_slots(view, limit)).await?);
        }

        // Select the tasks that exceed the history limit. These reads run on the async thread, so
        // yield after every few slots.
        let mut overlapping_slots = BTreeSet::new();
        let mut over_limit = Vec::new();
        let slots: Vec<SlotKey> = slots.into_iter().collect();
        let by_service = slots.chunk_by(|a, b| a.service_id == b.service_id);
        for slots in by_service.flat_map(|slots| slots.chunks(SLOTS_PER_VIEW)) {
            for (slot, plan) in store.view(|view| plan_slots(view, slots, pass.history_limit))? {
                over_limit.extend(plan.to_delete);
                if plan.unfinished_count > 1 {
                    overlapping_slots.insert(slot.clone());
                }
            }
            tokio::task::yield_now().await;
        }

        // Delete the tasks that are marked for removal, except failures that are still retained.
        let mut retained = Vec::new();
        let mut batch = store.batch();
        let task_ids: Vec<String> = task_ids.into_iter().collect();
        let remaining = update_items(&mut batch, "delete a task", &task_ids, |tx, id| {
            delete_or_retain(tx, id, &pass)
        })
        .await?;
        for (id, remaining) in task_ids.iter().zip(remaining) {
            if let Some(remaining) = remaining.flatten() {
                retained.push((pass.now.instant + remaining, id.clone()));
            }
        }

        // Delete the old tasks that exceed the history limit.
        update_items(&mut batch, "delete a task", &over_limit, |tx, id| {
            if let Some(task) = tx.get::<Task>(id)?
                && is_finished(&task)
            {
                debug!(task = id, "deleting a task");
                delete_task(tx, &task)?;
            }
            Ok(())
        })
        .await?;
        batch.commit().await?;

        Ok(PassResult {
            overlapping_slots,
            retained,
        })
    }

    fn settle(&mut self, result: PassResult, now: Now) {
        self.overlapping_slots = result.overlapping_slots;
        if self.service_removed_during_pass {
            self.queued
                .task_ids
                .extend(result.retained.into_iter().map(|(_, task_id)| task_id));
            self.schedule(now);
        } else {
            self.retained.extend(result.retained);
        }
    }
}

impl Reaper {
    fn queue_for_task(&mut self, task: &Task) {
        // A down node will never report that the task has stopped.
        let is_stuck_on_down_node =
            task.desired_state == REMOVE && self.down_nodes.contains(&task.node_id);
        if is_ready_for_deletion(task) || is_stuck_on_down_node {
            self.queued.task_ids.insert(task.id.clone());
        } else if task::observed_state(task) >= ORPHANED {
            // The task's node may have been removed. A global service's slot on a removed node
            // keeps no history.
            self.queued.slots.insert(slot_key(task));
        }
    }

    fn observe_node(&mut self, node: &Node) {
        if !task::is_down(node) {
            self.down_nodes.remove(&node.id);
        } else if self.down_nodes.insert(node.id.clone()) {
            self.queued.task_queries.push(By::NodeId(node.id.clone()));
        }
    }

    /// Queues the tasks that are kept only while their service exists: the retained failed tasks of
    /// all services, and this service's tasks that wait for a down node to stop them.
    fn observe_service_removal(&mut self, service_id: &str) {
        self.service_removed_during_pass = true;
        let retained = std::mem::take(&mut self.retained).into_iter();
        self.queued
            .task_ids
            .extend(retained.map(|(_, task_id)| task_id));

        if !self.down_nodes.is_empty() {
            self.queued
                .task_queries
                .push(By::ServiceId(service_id.to_owned()));
        }
    }

    fn set_history_limit(&mut self, limit: i64) {
        let unlimited_before = self.history_limit < 0;
        self.queued.check_all_slots |=
            limit >= 0 && (unlimited_before || limit < self.history_limit);
        self.history_limit = limit;
    }

    fn schedule(&mut self, now: Now) {
        let queued = &self.queued;
        let entries = queued.slots.len() + queued.task_ids.len() + queued.task_queries.len();
        if entries > BATCH_ENTRIES_MAX {
            self.due = Some(now.instant);
        } else if (entries > 0 || queued.check_all_slots) && self.due.is_none() {
            self.due = Some(now.instant + BATCH_INTERVAL);
        }
    }
}

/// Returns true if the task is marked for removal and no agent runs it, or if it has terminated and
/// never belonged to a service.
fn is_ready_for_deletion(task: &Task) -> bool {
    let removed = task.desired_state == REMOVE && task::has_stopped(task);
    // A task without a service is a network attachment, which has no history to keep.
    removed || (task::is_terminal(task) && task.service_id.is_empty())
}

fn ids_marked_for_removal(view: &ReadTx, by: By) -> Result<Vec<String>, StoreError> {
    let mut ids = Vec::new();
    view.each::<Task>(by, |task| {
        if task.desired_state == REMOVE {
            ids.push(task.id.clone());
        }
    })?;
    Ok(ids)
}

/// Returns the slot key from the task's own fields, without reading its service. Unlike
/// [`SlotKey::of`], it includes the node ID even if the service is not global.
fn slot_key(task: &Task) -> SlotKey {
    SlotKey {
        service_id: task.service_id.clone(),
        slot: task.slot,
        node_id: task.node_id.clone(),
    }
}

fn history_limit(cluster: &Cluster) -> i64 {
    cluster.spec().orchestration().task_history_retention_limit
}

fn failed_task_retention(cluster: &Cluster) -> Duration {
    labels::duration(cluster.spec().annotations(), FAILED_TASK_RETENTION_LABEL).unwrap_or_default()
}

/// Returns how much longer to keep a task that is marked for removal. Only failed tasks of services
/// other than jobs are kept.
fn remaining_retention(task: &Task, retention: Duration, now: Now) -> Duration {
    if !task::has_failed(task) || task.job_iteration.is_some() || task.service_id.is_empty() {
        return Duration::ZERO;
    }
    retention.saturating_sub(task::time_in_state(task, now.wall))
}

/// Returns the number of tasks to keep per slot, or `None` for all. If restarts are limited, the
/// number is one more than `max_attempts` (capped at [`RETAINED_ATTEMPTS_MAX`]), so that a new
/// leader can count restarts.
fn slot_limit(service: &Service, history_limit: i64) -> Option<usize> {
    let limit = match service.spec().task().restart().max_attempts {
        0 => history_limit,
        attempts_max => attempts_max.min(RETAINED_ATTEMPTS_MAX) as i64 + 1,
    };
    usize::try_from(limit).ok()
}

/// The number of tasks in each slot that have been told to stop.
pub(crate) struct StoppedTasks {
    services: HashMap<String, Arc<Service>>,
    counts: BTreeMap<SlotKey, usize>,
}

impl StoppedTasks {
    fn new(view: &ReadTx) -> Result<StoppedTasks, StoreError> {
        let services = view.find::<Service>(By::All)?.into_iter();
        Ok(StoppedTasks {
            services: services
                .map(|service| (service.id.clone(), service))
                .collect(),
            counts: BTreeMap::new(),
        })
    }

    fn add(&mut self, task: &Task) {
        if let Some(service) = self.services.get(&task.service_id) {
            *self.counts.entry(SlotKey::of(task, service)).or_default() += 1;
        }
    }

    fn into_overfull_slots(mut self, history_limit: i64) -> BTreeSet<SlotKey> {
        // The limit includes the slot's live task, so `limit` stopped tasks already exceed it.
        self.counts.retain(|slot, count| {
            let service = self.services.get(&slot.service_id);
            let limit = service.and_then(|service| slot_limit(service, history_limit));
            limit.is_some_and(|limit| *count >= limit)
        });
        self.counts.into_keys().collect()
    }
}

/// Returns the slots that exceed their history limit.
fn overfull_slots(view: &ReadTx, history_limit: i64) -> Result<BTreeSet<SlotKey>, StoreError> {
    let mut stopped = StoppedTasks::new(view)?;
    view.each::<Task>(By::DesiredState(TaskState::Shutdown), |task| {
        stopped.add(task)
    })?;
    Ok(stopped.into_overfull_slots(history_limit))
}

/// Deletes a task if it [`is_ready_for_deletion`], or if it is marked for removal, its service is
/// gone and its node need not confirm the stop. If a failed task is kept for diagnosis instead,
/// returns how much longer to keep it.
fn delete_or_retain(tx: &mut Tx, id: &str, pass: &Pass) -> Result<Option<Duration>, StoreError> {
    let Some(task) = tx.get::<Task>(id)? else {
        return Ok(None);
    };

    let has_service = tx.get::<Service>(&task.service_id)?.is_some();
    if is_ready_for_deletion(&task) {
        let remaining = remaining_retention(&task, pass.failed_task_retention, pass.now);
        if has_service && !remaining.is_zero() {
            return Ok(Some(remaining));
        }
    } else {
        let node = tx.get::<Node>(&task.node_id)?;
        let awaits_report =
            node.is_some_and(|node| !task::is_down(&node) || writes_to_mount(&task));
        if has_service || awaits_report || task.desired_state != REMOVE {
            return Ok(None);
        }
    }

    debug!(task = id, "deleting a task");
    delete_task(tx, &task)?;
    Ok(None)
}

/// The tasks to delete from one slot.
#[derive(Default)]
struct ReapPlan {
    to_delete: Vec<String>,
    /// Number of tasks that were skipped only because they have not finished.
    unfinished_count: usize,
}

/// Plans the deletions for `slots`, which is a non-empty list of slots of one service.
fn plan_slots<'a>(
    view: &ReadTx,
    slots: &'a [SlotKey],
    history_limit: i64,
) -> Result<Vec<(&'a SlotKey, ReapPlan)>, StoreError> {
    let Some(service) = view.get::<Service>(&slots[0].service_id)? else {
        return Ok(Vec::new());
    };
    let Some(limit) = slot_limit(&service, history_limit) else {
        return Ok(Vec::new());
    };

    // Without stopped tasks there is nothing to delete, so the slots need not be read. A limit
    // below 2 is the exception: two running tasks in a slot already exceed it. Such a slot must be
    // added to `overlapping_slots` now, because a task that stops does not queue its slot.
    let is_stopped = |desired, observed| desired > task::COMPLETE || observed > task::RUNNING;
    if limit >= 2 && view.task_counts_of_service(&service.id).sum(is_stopped) == 0 {
        return Ok(Vec::new());
    }

    let mut plans = Vec::with_capacity(slots.len());
    for (slot, mut tasks) in slots.iter().zip(tasks_of_each_slot(view, &service, slots)?) {
        // Tasks of other job iterations are removed by the orchestrator.
        tasks.retain(|task| !is_stale_iteration(task, &service));

        // The slot of a removed node needs no history.
        let node_removed = task::is_global(&service) && view.get::<Node>(&slot.node_id)?.is_none();
        let limit = if node_removed { 0 } else { limit };

        let protected = protected_task_ids(&service, slot, &tasks, limit, node_removed);
        plans.push((
            slot,
            plan_slot(tasks, limit, |task| protected.contains(&task.id)),
        ));
    }
    Ok(plans)
}

/// Returns the IDs of the tasks in a slot that must be kept even beyond the history limit, because
/// later orchestration decisions depend on them.
fn protected_task_ids(
    service: &Service,
    slot: &SlotKey,
    tasks: &[Arc<Task>],
    limit: usize,
    node_removed: bool,
) -> BTreeSet<String> {
    let mut protected = counted_failures(tasks, limit);

    // Completed tasks are a job's record of progress. Suspended tasks reserve the slots of a
    // stopped service.
    let is_stopped = Workload::of(service).goal == Goal::Stopped;
    for task in tasks {
        if task::is_completed_job_task(task) || (is_stopped && TaskFacts::is_suspended(task)) {
            protected.insert(task.id.clone());
        }
    }
    if node_removed {
        return protected;
    }

    protected.extend(awaited_orphans(tasks));

    if let Some(last) = tasks.iter().max_by_key(|task| task::creation_key(task)) {
        // While a new revision waits for its release command, a restart copies the newest task.
        let is_template = release::command(service.spec()).is_some();
        // Keep a terminated task that must not be restarted, or its replica would get a new task.
        let occupies_slot =
            task::is_terminal(last) && !RestartHistory::default().should_restart(last, slot);
        if is_template
            || occupies_slot
            || TaskFacts::is_suspended(last)
            || last.job_iteration.is_some()
        {
            protected.insert(last.id.clone());
        }
    }
    protected
}

/// Returns the IDs of the failed tasks from which a new leader counts a slot's restarts towards
/// `max_attempts`. Tasks that used no attempt, as after a reboot, must not displace these.
fn counted_failures(tasks: &[Arc<Task>], limit: usize) -> BTreeSet<String> {
    let last = tasks.iter().max_by_key(|task| task::creation_key(task));
    let Some(last) = last.filter(|last| last.spec().restart().max_attempts > 0) else {
        return BTreeSet::new();
    };

    let mut failures = tasks.to_vec();
    failures.retain(|task| is_own_failure(task) && generation(task) == generation(last));
    failures.sort_by_key(|task| task::creation_key(task));
    let count = limit.saturating_sub(usize::from(!is_own_failure(last)));
    failures
        .iter()
        .rev()
        .take(count)
        .map(|task| task.id.clone())
        .collect()
}

/// Returns the IDs of a slot's orphaned tasks that write to a mount. If their removed node is
/// restored, they may still be running, and a replacement must wait for them. They no longer matter
/// once a later task has been assigned to another node.
fn awaited_orphans(tasks: &[Arc<Task>]) -> Vec<String> {
    let placed = tasks.iter().filter(|task| task::is_placed(task));
    let Some(last) = placed.max_by_key(|task| task::creation_key(task)) else {
        return Vec::new();
    };

    let orphans = tasks.iter().filter(|task| {
        task.node_id == last.node_id
            && task::observed_state(task) == ORPHANED
            && writes_to_mount(task)
    });
    orphans.map(|task| task.id.clone()).collect()
}

/// Returns the tasks of each of `slots`, in the same order.
fn tasks_of_each_slot(
    view: &ReadTx,
    service: &Service,
    slots: &[SlotKey],
) -> Result<Vec<Vec<Arc<Task>>>, StoreError> {
    let service_tasks = view.task_counts_of_service(&service.id).total();
    if task::is_global(service) && service_tasks <= (slots.len() * TASKS_PER_NODE_ESTIMATE) as u64 {
        let tasks = view.find::<Task>(By::ServiceId(service.id.clone()))?;
        let mut by_node = lifecycle::group_by(tasks, |task| task.node_id.clone());
        let tasks = slots.iter().map(|slot| by_node.remove(&slot.node_id));
        return Ok(tasks.map(Option::unwrap_or_default).collect());
    }

    let tasks = slots.iter().cloned().map(|mut slot| {
        // `slot_key` sets the node ID for every task, but only a global service's slots have one.
        if !task::is_global(service) {
            slot.node_id.clear();
        }
        slot.tasks(view)
    });
    tasks.collect()
}

/// Picks finished tasks to delete until `limit` remain: surplus rejected tasks first, and then the
/// oldest. `must_keep` exempts a task.
fn plan_slot(
    mut tasks: Vec<Arc<Task>>,
    limit: usize,
    must_keep: impl Fn(&Task) -> bool,
) -> ReapPlan {
    let mut plan = ReapPlan::default();
    let mut remaining = tasks.len();

    // Delete rejected tasks first, except the newest. After a mistyped image, they would otherwise
    // displace the tasks that ran, and with them their logs. This does not apply with
    // `max_attempts`, where rejected tasks count as restarts.
    let is_rejection = |task: &Task| {
        task::observed_state(task) == task::REJECTED && task.spec().restart().max_attempts == 0
    };
    let rejections = tasks.iter().filter(|task| is_rejection(task));
    let newest = rejections.map(|task| task::status_time_key(task)).max();
    tasks.sort_by_key(|task| {
        let time = task::status_time_key(task);
        (!is_rejection(task) || Some(time) == newest, time)
    });

    for task in tasks {
        if remaining <= limit {
            break;
        }
        if must_keep(&task) {
            continue;
        }
        if is_finished(&task) {
            plan.to_delete.push(task.id.clone());
            remaining -= 1;
        } else {
            plan.unfinished_count += 1;
        }
    }
    plan
}

/// Returns true if the task has terminated or will never run.
fn is_finished(task: &Task) -> bool {
    task::is_terminal(task) || (task::has_stopped(task) && !task::is_runnable(task))
}
