//! The task reaper: deletes tasks that nobody needs any more.
//!
//! Two kinds go: tasks that the manager wants removed, as soon as no agent holds them any longer; and the
//! oldest history of a slot that has more of it than the cluster (or the service's restart policy) wants
//! kept. Everything else is left alone. Reaping is bundled: a first change is followed
//! by a pass a quarter of a second later, or at once when a great deal has come together.
//!
//! A service that is removed leaves nothing behind, not even on nodes that are down: when they come back, they are
//! told to stop what is not theirs any more. One that only gives up slots leaves the tasks that failed there to be
//! looked at for a while.

mod pass;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::task::{self, ASSIGNED, COMPLETE, ORPHANED, REMOVE, SlotKey};
use crate::api::time;
use crate::api::types::{Cluster, Node, Service, Task, TaskState};
use crate::services::leader::bootstrap::default_cluster;
use crate::services::leader::reconcile::{Now, Reconciler, drive};
use crate::services::leader::{LeaderService, Ready, Term};
use crate::storage::{
    Action, AnyObject, By, EventBatch, Interest, ReadTx, Store, StoreError, Table,
};

const NAME: &str = "task-reaper";

/// How long changes are collected before a pass.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);

/// More entries than this are not kept waiting.
const BATCH_ENTRIES_MAX: usize = 1000;

/// Label of the cluster that says how long tasks are kept that failed in a slot which its service has given up,
/// such as `10m`.
pub const FAILED_TASK_RETENTION_LABEL: &str = "swarmmanager.failed-task-retention";

/// The same if the cluster does not say: time for a look at a service that was scaled down because it failed.
const REMOVED_KEPT: Duration = Duration::from_secs(5 * 60);

/// The leader service.
#[derive(Debug, Default)]
pub struct TaskReaper {}

impl LeaderService for TaskReaper {
    fn name(&self) -> &'static str {
        NAME
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        drive(term, ready, Reaper::default()).boxed()
    }
}

/// What the reaper knows between two passes. Bounded by the number of stored tasks.
#[derive(Debug)]
pub struct Reaper {
    /// Tasks kept per slot, the live one included; negative: all. 0 until a cluster object is seen.
    history_limit: i64,
    /// Slots that got a new task since the last pass.
    slots: BTreeSet<SlotKey>,
    /// Slots in which the last pass found tasks that still run beside each other. They are looked at
    /// again with the next pass, but do not hasten it.
    crowded: BTreeSet<SlotKey>,
    /// Tasks to delete outright.
    cleanup: BTreeSet<String>,
    /// How long failed tasks of slots are kept that were given up.
    removed_kept: Duration,
    /// Such tasks, and when their time is over.
    kept: BTreeSet<(Instant, String)>,
    /// Nodes that are down: nobody waits for them to stop the tasks of a service that was removed.
    down: BTreeSet<String>,
    /// Nodes that went down, and services that were removed: there may be tasks to delete.
    left: BTreeSet<Left>,
    /// The limit was lowered: slots have to be searched for those that are over it now.
    search: bool,
    due: Option<Instant>,
}

/// Where tasks may have been left behind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Left {
    OnNode(String),
    ByService(String),
}

/// One pass.
pub struct Pass {
    slots: BTreeSet<SlotKey>,
    cleanup: BTreeSet<String>,
    left: BTreeSet<Left>,
    search: bool,
    history_limit: i64,
    removed_kept: Duration,
    now: Now,
}

/// What a pass leaves behind.
pub struct Passed {
    crowded: BTreeSet<SlotKey>,
    kept: Vec<(Instant, String)>,
}

impl Default for Reaper {
    fn default() -> Reaper {
        Reaper {
            history_limit: 0,
            slots: BTreeSet::new(),
            crowded: BTreeSet::new(),
            cleanup: BTreeSet::new(),
            removed_kept: REMOVED_KEPT,
            kept: BTreeSet::new(),
            down: BTreeSet::new(),
            left: BTreeSet::new(),
            search: false,
            due: None,
        }
    }
}

impl Reconciler for Reaper {
    type Work = Pass;
    type Outcome = Passed;

    fn name(&self) -> &'static str {
        NAME
    }

    fn interests(&self) -> Vec<Interest> {
        [Table::Task, Table::Cluster, Table::Node, Table::Service]
            .map(Interest::Table)
            .to_vec()
    }

    fn load(&mut self, view: &ReadTx, now: Now) -> Result<(), StoreError> {
        *self = Reaper::default();
        if let Some(cluster) = default_cluster(view)? {
            self.history_limit = history_limit(&cluster);
            self.removed_kept = removed_kept(&cluster);
        }
        view.each::<Node>(By::All, |node| self.note_node(node))?;
        self.left.clear();
        view.each::<Task>(By::DesiredState(TaskState::Remove), |task| {
            self.note_task(task)
        })?;
        view.each::<Task>(By::ServiceId(String::new()), |task| self.note_task(task))?;
        view.each::<Task>(By::TaskState(TaskState::Orphaned), |task| {
            self.note_task(task)
        })?;
        self.slots
            .append(&mut overfull_slots(view, self.history_limit)?);
        if !self.slots.is_empty() || !self.cleanup.is_empty() {
            self.due = Some(now.instant);
        }
        Ok(())
    }

    fn observe(&mut self, batch: &EventBatch, now: Now) {
        for change in &batch.changes {
            match (&change.object, change.action) {
                (AnyObject::Task(task), Action::Create) => {
                    self.slots.insert(created_in(task));
                    self.note_task(task);
                }
                (AnyObject::Task(task), Action::Update) => self.note_task(task),
                (AnyObject::Cluster(cluster), Action::Create | Action::Update) => {
                    self.set_limit(history_limit(cluster));
                    self.removed_kept = removed_kept(cluster);
                }
                (AnyObject::Node(node), Action::Create | Action::Update) => self.note_node(node),
                (AnyObject::Node(node), Action::Remove) => {
                    self.down.remove(&node.id);
                }
                (AnyObject::Service(service), Action::Remove) => self.note_removal(&service.id),
                _ => {}
            }
        }
        self.schedule(now);
    }

    fn next_due(&self) -> Option<Instant> {
        let kept = self.kept.first().map(|(until, _)| *until);
        self.due.into_iter().chain(kept).min()
    }

    fn plan(&mut self, now: Now) -> Option<Pass> {
        self.next_due().filter(|due| *due <= now.instant)?;
        self.due = None;
        while self
            .kept
            .first()
            .is_some_and(|(until, _)| *until <= now.instant)
        {
            self.cleanup
                .extend(self.kept.pop_first().map(|(_, task_id)| task_id));
        }
        let mut slots = std::mem::take(&mut self.slots);
        slots.append(&mut self.crowded);
        Some(Pass {
            slots,
            cleanup: std::mem::take(&mut self.cleanup),
            left: std::mem::take(&mut self.left),
            search: std::mem::take(&mut self.search),
            history_limit: self.history_limit,
            removed_kept: self.removed_kept,
            now,
        })
    }

    fn perform(store: Store, work: Pass) -> BoxFuture<'static, Result<Passed, StoreError>> {
        pass::run(store, work).boxed()
    }

    fn settle(&mut self, passed: Passed, _now: Now) {
        self.crowded = passed.crowded;
        self.kept.extend(passed.kept);
    }
}

impl Reaper {
    fn note_task(&mut self, task: &Task) {
        let abandoned = task.desired_state == REMOVE && self.down.contains(&task.node_id);
        if is_discarded(task) || abandoned {
            self.cleanup.insert(task.id.clone());
        } else if task::observed(task) >= ORPHANED {
            // Its node is gone, and perhaps its slot with it.
            self.slots.insert(created_in(task));
        }
    }

    fn note_node(&mut self, node: &Node) {
        if !task::is_down(node) {
            self.down.remove(&node.id);
        } else if self.down.insert(node.id.clone()) {
            self.left.insert(Left::OnNode(node.id.clone()));
        }
    }

    /// Nothing of a removed service is kept; what it gave up before may have to wait for no node any more.
    fn note_removal(&mut self, service_id: &str) {
        let kept = std::mem::take(&mut self.kept).into_iter();
        self.cleanup.extend(kept.map(|(_, task_id)| task_id));
        if !self.down.is_empty() {
            self.left.insert(Left::ByService(service_id.to_owned()));
        }
    }

    fn set_limit(&mut self, limit: i64) {
        let unlimited_before = self.history_limit < 0;
        self.search |= limit >= 0 && (unlimited_before || limit < self.history_limit);
        self.history_limit = limit;
    }

    fn schedule(&mut self, now: Now) {
        let entries = self.slots.len() + self.cleanup.len() + self.left.len();
        if entries > BATCH_ENTRIES_MAX {
            self.due = Some(now.instant);
        } else if (entries > 0 || self.search) && self.due.is_none() {
            self.due = Some(now.instant + BATCH_INTERVAL);
        }
    }
}

/// Whether a task is to be deleted and nobody holds it any longer.
fn is_discarded(task: &Task) -> bool {
    let state = task::observed(task);
    let held = (ASSIGNED..COMPLETE).contains(&state);
    let removed = task.desired_state == REMOVE && !held;
    // A task without a service is a network attachment, which has no history to keep.
    removed || (task::is_terminal(task) && task.service_id.is_empty())
}

/// The slot as the task itself names it.
fn created_in(task: &Task) -> SlotKey {
    SlotKey {
        service_id: task.service_id.clone(),
        slot: task.slot,
        node_id: task.node_id.clone(),
    }
}

fn history_limit(cluster: &Cluster) -> i64 {
    let orchestration = cluster
        .spec
        .as_ref()
        .and_then(|spec| spec.orchestration.as_ref());
    orchestration.map_or(0, |orchestration| {
        orchestration.task_history_retention_limit
    })
}

fn removed_kept(cluster: &Cluster) -> Duration {
    let spec = cluster.spec.as_ref();
    let annotations = spec.and_then(|spec| spec.annotations.as_ref());
    time::labelled(annotations, FAILED_TASK_RETENTION_LABEL).unwrap_or(REMOVED_KEPT)
}

/// How long a task to be removed is still to be looked at: it failed in a slot that its service has given up.
fn time_left(task: &Task, kept: Duration, now: Now) -> Duration {
    if !task::has_failed(task) || task.job_iteration.is_some() || task.service_id.is_empty() {
        return Duration::ZERO;
    }
    let since = task::status_time(task).unwrap_or_default();
    let passed = time::to_std(&time::between(&since, &now.wall)).unwrap_or_default();
    kept.saturating_sub(passed)
}

/// How many tasks a slot of this service may hold; `None`: any number. A service that limits restarts
/// needs one more than that, since a new leader counts them by their tasks.
fn slot_limit(service: &Service, history_limit: i64) -> Option<usize> {
    let spec = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
    let limit = match task::restart_attempts_max(spec) {
        0 => history_limit,
        attempts_max => i64::try_from(attempts_max)
            .unwrap_or(i64::MAX)
            .saturating_add(1),
    };
    usize::try_from(limit).ok()
}

/// Slots that hold more history than is wanted: left so by a leader before this one, or by a limit that has
/// been lowered since.
fn overfull_slots(view: &ReadTx, history_limit: i64) -> Result<BTreeSet<SlotKey>, StoreError> {
    let mut services: HashMap<String, Arc<Service>> = HashMap::new();
    view.each::<Service>(By::All, |service| {
        services.insert(service.id.clone(), Arc::clone(service));
    })?;
    let mut stopped: BTreeMap<SlotKey, usize> = BTreeMap::new();
    view.each::<Task>(By::DesiredState(TaskState::Shutdown), |task| {
        if let Some(service) = services.get(&task.service_id) {
            *stopped.entry(SlotKey::of(task, service)).or_default() += 1;
        }
    })?;
    // The live task of the slot comes on top of those that were stopped.
    stopped.retain(|slot, count| {
        let service = services.get(&slot.service_id);
        let limit = service.and_then(|service| slot_limit(service, history_limit));
        limit.is_some_and(|limit| *count >= limit)
    });
    Ok(stopped.into_keys().collect())
}
